//! Redirected calls: `setval()`, `pg_notify()` and advisory locks act on every node: calls are directed to our own
//! functions when they are planned. So are those of `pg_logical_emit_message()`, which other nodes would obey.
//! The same walk finds what asks how far a sequence is.
//!
//! The planner puts the bodies of simple SQL functions into the query after that, so functions with such
//! calls are kept whole: then their bodies are planned by themselves. Where an expression
//! is evaluated without the planner, `setval()` is refused and the others warn (`object_access`). Calls
//! in the arguments of CALL are exchanged: no other such expression passes a hook between its analysis and its evaluation.

use super::script_rows;
use crate::locks::advisory;
use crate::pg::callbacks::callbacks;
use crate::pg::compat::{expression_tree_walker, query_tree_walker};
use crate::pg::{next_hook, session, xact};
use crate::report;
use crate::sequences::position_view;
use crate::transaction::{log_messages, notify};
use pgrx::pg_sys::{self, NodeTag};
use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::{c_char, c_int, c_void};

static mut PREVIOUS: pg_sys::planner_hook_type = None;

/// Installs the hook.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(planner);
        PREVIOUS_NEEDS = pg_sys::needs_fmgr_hook;
        pg_sys::needs_fmgr_hook = Some(keep_whole);
    }
}

/// OID of the language SQL, fixed for ever.
const SQL: u32 = 14;

static mut PREVIOUS_NEEDS: pg_sys::needs_fmgr_hook_type = None;

/// Whether a function must not be put into a query: it is in SQL and has such a call, or it is to
/// be executed on every node. The server asks for every function that is not built in.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn keep_whole(function: pg_sys::Oid) -> bool {
    crate::transaction::single_statement::looks_up(function);
    if super::retry_without_functions::is_silent(function)
        || super::replay_timeout::is_timed(function)
        || super::compiled_functions::is_watched(function)
        || super::lent_schema::is_watched(function)
        || super::trigger_calls::is_watched(function)
    {
        return true;
    }
    // SAFETY: set once at load.
    if let Some(previous) = unsafe { PREVIOUS_NEEDS } {
        // SAFETY: the server's argument; the boundary turns its errors into panics.
        if unsafe { crate::ffi::pg_guard_ffi_boundary(|| previous(function)) } {
            return true;
        }
    }
    if !redirects() && !notify::concerns() {
        return false;
    }
    if redirects() && super::remote_functions::is_listed(function) {
        return true;
    }
    let key = pg_sys::Datum::from(function);
    // SAFETY: a cache look-up, released below.
    let row = unsafe { pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, key) };
    if row.is_null() {
        return false;
    }
    // SAFETY: a row of pg_proc has this layout.
    let language = unsafe { (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>()).prolang };
    let calls = language == pg_sys::Oid::from(SQL)
        && (has_call(&attribute(row, pg_sys::Anum_pg_proc_prosrc).to_ascii_lowercase())
            || has_parsed_call(&attribute(row, pg_sys::Anum_pg_proc_prosqlbody)));
    // SAFETY: taken above.
    unsafe { pg_sys::ReleaseSysCache(row) };
    calls
}

/// By whole words: a function that is kept whole for a column such as `advisory_level` would use no index.
fn has_call(source: &str) -> bool {
    source.split(|one: char| !one.is_ascii_alphanumeric() && one != '_').any(|word| match word {
        "setval" | "pg_notify" | "pg_logical_emit_message" => true,
        // These and `pg_sequence` show sequences as they were defined, and how far they are.
        "sequences" => source.contains("information_schema"),
        _ => ["pg_advisory_", "pg_try_advisory_", "pg_sequence"]
            .iter()
            .any(|start| word.starts_with(start)),
    })
}

/// The same of a body that was parsed when the function was made.
fn has_parsed_call(body: &str) -> bool {
    body.split(":funcid ").skip(1).any(|rest| {
        let function = rest.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        [
            pg_sys::F_SETVAL_REGCLASS_INT8,
            pg_sys::F_SETVAL_REGCLASS_INT8_BOOL,
            pg_sys::F_PG_NOTIFY,
            pg_sys::F_PG_SEQUENCE_LAST_VALUE,
        ]
        .contains(&function)
            || advisory::takes(function)
            || log_messages::is_writer(function.into())
    })
}

/// A text attribute of a row of `pg_proc`; empty for NULL.
fn attribute(row: pg_sys::HeapTuple, number: u32) -> String {
    let mut null = false;
    // SAFETY: an attribute of that catalog, of type text or pg_node_tree, which are the same
    // bytes; the copy is ours.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
        let value = pg_sys::SysCacheGetAttr(cache, row, number as i16, &raw mut null);
        if null {
            return String::new();
        }
        let text = pg_sys::text_to_cstring(value.cast_mut_ptr());
        std::ffi::CStr::from_ptr(text).to_string_lossy().into_owned()
    }
}

/// A plain frame: errors of the planner pass through it as they are.
unsafe extern "C-unwind" fn planner(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the server's arguments; planning may scribble on its query.
    unsafe {
        let draws = script_rows::is_in_script().then(|| script_rows::draws(query));
        let all = redirects();
        if all || notify::concerns() {
            redirect(query.cast(), (&raw const all).cast_mut().cast());
        }
        let plan = next_hook::plan(PREVIOUS, query, text, allowed(options), params);
        if let Some(draws) = draws {
            script_rows::planned(plan, draws);
        }
        plan
    }
}

/// The same statement; of a CALL, with our functions in its arguments.
///
/// # Safety
/// The arguments of a utility hook. A plain frame: errors of the server pass through it.
pub(super) unsafe fn in_arguments(mut call: next_hook::Utility) -> next_hook::Utility {
    // SAFETY: the node is read as what its tag says. A tree that is not read-only may be scribbled on.
    unsafe {
        if (*(*call.pstmt).utilityStmt).type_ == NodeTag::T_CallStmt && redirects() {
            if core::mem::take(&mut call.read_only_tree) {
                call.pstmt = copy(call.pstmt);
            }
            let stmt = (*call.pstmt).utilityStmt.cast::<pg_sys::CallStmt>();
            redirect_argument((*stmt).funcexpr.cast(), core::ptr::null_mut());
        }
    }
    call
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn copy(pstmt: *mut pg_sys::PlannedStmt) -> *mut pg_sys::PlannedStmt {
    // SAFETY: a tree of the server, which would make the same copy in the same memory before it executes it.
    unsafe { pg_sys::copyObjectImpl(pstmt.cast()).cast() }
}

/// A plain frame within the server's walker.
unsafe extern "C-unwind" fn redirect_argument(node: *mut pg_sys::Node, none: *mut c_void) -> bool {
    // SAFETY: null or a node, read as what its tag says.
    unsafe {
        if !node.is_null() && (*node).type_ == NodeTag::T_FuncExpr {
            redirect_call(node.cast(), true);
        }
        expression_tree_walker(node, redirect_argument, none)
    }
}

/// [`advisory::exchange`], with a warning for a key that is another one on each node.
///
/// # Safety
/// As that.
unsafe fn redirect_lock(call: *mut pg_sys::FuncExpr) {
    // SAFETY: the caller's promise.
    unsafe {
        if advisory::takes((*call).funcid.to_u32()) {
            if counts_with_oid((*call).args.cast(), core::ptr::null_mut()) {
                warn_of_oid();
            }
            advisory::exchange(call);
        }
    }
}

/// Whether an expression makes an integer of an OID. A plain frame within the server's walker.
unsafe extern "C-unwind" fn counts_with_oid(node: *mut pg_sys::Node, none: *mut c_void) -> bool {
    // SAFETY: null or a node, read as what its tag says.
    unsafe {
        let is_cast = match node.as_ref().map(|node| node.type_) {
            Some(NodeTag::T_FuncExpr) => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                call.funcid == pg_sys::F_INT8_OID
                    && is_local_oid((*(*call.args).elements).ptr_value.cast())
            }
            Some(NodeTag::T_RelabelType) => {
                let cast = &*node.cast::<pg_sys::RelabelType>();
                cast.resulttype == pg_sys::INT4OID && is_local_oid(cast.arg)
            }
            _ => false,
        };
        is_cast || expression_tree_walker(node, counts_with_oid, none)
    }
}

/// Whether it gives an OID that may differ between nodes, as those of the server's own objects do not.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_local_oid(expression: *mut pg_sys::Expr) -> bool {
    // SAFETY: an analysed expression, read as what its tag says.
    unsafe {
        let mut inner = expression;
        while (*inner).type_ == NodeTag::T_RelabelType {
            inner = (*inner.cast::<pg_sys::RelabelType>()).arg;
        }
        let is_built_in = (*inner).type_ == NodeTag::T_Const
            && (*inner.cast::<pg_sys::Const>()).constvalue.value()
                < pg_sys::FirstGenbkiObjectId as usize;
        !is_built_in
            && matches!(pg_sys::exprType(expression.cast()), pg_sys::OIDOID | pg_sys::REGCLASSOID)
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn warn_of_oid() {
    if (callbacks().advisory_locks_travel)() && is_first_warning("an OID") {
        report::warning(
            "an advisory lock with an OID in its key may not exclude other nodes",
            "A table has another OID on each node.",
            "Use hashtext() of its name.",
        );
    }
}

fn is_first_warning(about: &'static str) -> bool {
    thread_local!(static WARNED: RefCell<HashSet<&'static str>> = RefCell::default());
    WARNED.with_borrow_mut(|warned| warned.insert(about))
}

/// The server prepares a call. A warning, once in a session, if that would lock or notify here only, where ours would reach
/// all nodes. No error: such statements have worked with earlier releases, and it may never come to the call.
pub(super) fn warn_of_missed(function: pg_sys::Oid) {
    let what = match function.to_u32() {
        pg_sys::F_PG_NOTIFY if notify::travels() && notify::ours() != pg_sys::InvalidOid => {
            "pg_notify()"
        }
        other if advisory::is_exchanged(other) && (callbacks().advisory_locks_travel)() => {
            "an advisory lock"
        }
        _ => return,
    };
    if is_first_warning(what) {
        report::warning(
            format!("{what} in this place acts on this node only"),
            "Only calls in queries and in arguments of CALL reach other nodes.",
            "Put the call into a function in PL/pgSQL.",
        );
    }
}

/// No parallel plans where functions are watched: only this process knows what they must not do.
#[pgrx::pg_guard]
extern "C-unwind" fn allowed(options: c_int) -> c_int {
    match super::watched::are_watched() {
        true => options & !pg_sys::CURSOR_OPT_PARALLEL_OK.cast_signed(),
        false => options,
    }
}

/// Also where it is to act on this node only, or every node runs it: the plan is kept for other times, so our function
/// looks at that when it is called.
#[pgrx::pg_guard]
extern "C-unwind" fn redirects() -> bool {
    session::is_in_cluster() && xact::is_ordinary_process()
}

/// Puts our function in the place of the server's: of all, or of those for notifications and messages only, as the bool in `context` says. A
/// plain frame within the server's walker.
unsafe extern "C-unwind" fn redirect(node: *mut pg_sys::Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: a node of the query, read as what its tag says, and the bool of `planner`.
    unsafe {
        match (*node).type_ {
            NodeTag::T_Query => {
                query_tree_walker(node.cast(), redirect, context, 0);
                position_view::replace_sequences(node.cast());
                return false;
            }
            NodeTag::T_FuncExpr => redirect_call(node.cast(), *context.cast::<bool>()),
            _ => {}
        }
        expression_tree_walker(node, redirect, context)
    }
}

/// The same of one call. A plain frame.
///
/// # Safety
/// It may be scribbled on.
unsafe fn redirect_call(call: *mut pg_sys::FuncExpr, all: bool) {
    // SAFETY: the caller's promise; our function has the same arguments and result as the server's.
    unsafe {
        if all {
            redirect_lock(call);
        }
        let ours = match (*call).funcid.to_u32() {
            pg_sys::F_PG_NOTIFY => notify::ours(),
            pg_sys::F_SETVAL_REGCLASS_INT8 if all => our_setval(2),
            pg_sys::F_SETVAL_REGCLASS_INT8_BOOL if all => our_setval(3),
            pg_sys::F_PG_SEQUENCE_LAST_VALUE => position_view::ours(),
            _ if log_messages::is_writer((*call).funcid) => log_messages::ours((*call).funcid),
            _ => pg_sys::InvalidOid,
        };
        if ours != pg_sys::InvalidOid {
            (*call).funcid = ours;
        }
    }
}

/// Our function with that many arguments, if the extension is there.
#[pgrx::pg_guard]
extern "C-unwind" fn our_setval(arguments: usize) -> pg_sys::Oid {
    let types = [pg_sys::REGCLASSOID, pg_sys::INT8OID, pg_sys::BOOLOID];
    // SAFETY: builds a list of two names; a missing function or schema gives no OID.
    unsafe {
        let names = [c"mtm", c"setval"].map(|name| pg_sys::makeString(name.as_ptr().cast_mut()));
        let list = pg_sys::lappend(core::ptr::null_mut(), names[0].cast());
        let list = pg_sys::lappend(list, names[1].cast());
        pg_sys::LookupFuncName(list, arguments as c_int, types.as_ptr(), true)
    }
}
