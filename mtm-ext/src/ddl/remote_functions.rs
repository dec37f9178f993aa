//! `multimaster.remote_functions`: a query that calls one of them is executed on every node, and
//! what it does to rows here is not sent.
//!
//! The query must be nothing but the call: whatever else ran on every node could write something else on each. Its
//! arguments are computed here, once, and what that writes is sent as usual. Then every node, also this one, calls the
//! function with these values. What a function assigns from an expression, without a query, is not seen: then its
//! effects travel as those of any function.

use super::statement_stack::{self, Running};
use super::{
    adjustments, capture, captured, context, deferred_triggers, emit, mark_replicable,
    side_effects, temporary_dependencies, touched_relations,
};
use crate::guc;
use crate::pg::compat;
use crate::pg::parse::{bytes, c_text, elements, literal, parse_one, qualified, quoted, tag};
use crate::pg::{next_hook, rights, sys, xact};
use crate::report;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::{CStr, c_void};

static mut PREVIOUS: pg_sys::ExecutorRun_hook_type = None;

/// Installs the hook.
pub(super) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::ExecutorRun_hook;
        pg_sys::ExecutorRun_hook = Some(run);
    }
}

compat::executor_run_hook!(run, run_everywhere);

/// A plain frame, so that errors of the query pass through it as they are.
#[inline]
unsafe fn run_everywhere(desc: *mut pg_sys::QueryDesc, mut wanted: compat::Wanted) {
    // SAFETY: the server's arguments.
    unsafe {
        let is_of_origin = super::within_extension() && super::extension_triggers::skips(desc);
        if is_of_origin
            || super::watched::are_watched()
                && !super::within_sent_query()
                && side_effects::skips(desc)
        {
            // Begins and ends without a row.
            wanted.direction = pg_sys::ScanDirection::NoMovementScanDirection;
            // What a WITH has not changed by the end of the query, the server would change then.
            (*(*desc).estate).es_auxmodifytables = core::ptr::null_mut();
        }
        if !(*(*desc).plannedstmt).resultRelations.is_null() {
            super::own_objects::check_query((*desc).plannedstmt);
        }
        if deferred_triggers::may_be_left() {
            deferred_triggers::check_query(desc);
        }
        // Asked before every query, so it copies nothing.
        let has_remote = sys::is_text(&guc::REMOTE_FUNCTIONS);
        let runs = wanted.direction != pg_sys::ScanDirection::NoMovementScanDirection;
        let begun =
            if has_remote && runs { before(desc) } else { Begun { number: 0, query: desc } };
        next_hook::run(PREVIOUS, begun.query, wanted);
        if begun.number != 0 {
            let rows = (*(*begun.query).estate).es_processed;
            if wanted.count != 0 && rows == wanted.count {
                // The other nodes run it to its end.
                (*begun.query).dest = pg_sys::None_Receiver;
                let rest = compat::Wanted { count: 0, once: false, ..wanted };
                next_hook::run(PREVIOUS, begun.query, rest);
            }
            after(desc, begun, rows);
        }
    }
}

/// What is about to run.
#[derive(Clone, Copy)]
#[repr(C)]
struct Begun {
    /// Its number in [`statement_stack`]; 0 if it is the query as it was given.
    number: u64,
    /// That query, or the call with the values of its arguments.
    query: *mut pg_sys::QueryDesc,
}

/// Sends the call to the other nodes if the query calls a listed function.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before(desc: *mut pg_sys::QueryDesc) -> Begun {
    // Within a statement about an extension the other nodes come to the call by themselves.
    // SAFETY: the server's argument.
    if !super::replicates() || super::within_extension() || !unsafe { calls_listed(desc) } {
        return Begun { number: 0, query: desc };
    }
    // SAFETY: the server's argument.
    if unsafe { (*desc).already_executed } {
        refuse("A query that calls it cannot be fetched in parts.");
    }
    // Of what is written during the call no row travels.
    let stores = [pg_sys::CommandDest::DestIntoRel, pg_sys::CommandDest::DestTransientRel];
    // SAFETY: as above; a query that runs has somebody who takes its rows.
    if stores.contains(&unsafe { (*(*desc).dest).mydest }) && super::session::compared().is_some() {
        refuse("Its result would be stored on this node only.");
    }
    // SAFETY: as above.
    let call = unsafe { only_call((*(*desc).plannedstmt).planTree) };
    let Some((call, column)) = call else {
        refuse("The query does something else as well.");
    };
    // SAFETY: as above.
    let (arguments, text) = unsafe {
        refuse_chosen_types(call);
        let arguments = arguments(call, desc);
        // Names of time zones and rounded numbers would be read as something else.
        let values: Vec<_> = context::with_settings(&context::PLAIN, || {
            arguments.iter().map(|argument| argument.literal()).collect()
        });
        let has_null =
            |value: &Vec<u8>| value.windows(5).any(|part| part == b"{NULL" || part == b",NULL");
        if !pg_sys::Array_nulls && values.iter().any(has_null) {
            refuse("With array_nulls off, other nodes would read NULL in an array as a text.");
        }
        (arguments, call_text(call, values))
    };
    rights::require_plpgsql(rights::User::current().role());
    arguments.iter().for_each(|argument| rights::require_type_name(argument.of));
    let body = [b"BEGIN EXECUTE ", &literal(&text)[..], b"; END"].concat();
    let text = [b"DO LANGUAGE plpgsql ", &literal(&body)[..]].concat();
    let identity = context::identity();
    let (transaction_time, statement_time) = context::times();
    mark_replicable();
    emit(&Message::Statement(Statement {
        rows: Rows::None,
        flags: Flags::FIRE_TRIGGERS,
        transaction_time,
        statement_time,
        session_user: identity.session_user,
        current_user: identity.current_user,
        security_context: identity.security_context,
        text,
        settings: context::settings_of_call(),
    }));
    deferred_triggers::call_begins();
    let touched = touched_relations::mark();
    let number =
        statement_stack::begin(Running { everywhere: true, touched, ..Running::default() });
    // SAFETY: as above.
    Begun { number, query: unsafe { prepared(call, &column, &arguments, desc) } }
}

/// Ends the call, in whose place the server takes the query for executed, with so many rows.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn after(desc: *mut pg_sys::QueryDesc, begun: Begun, rows: u64) {
    // SAFETY: `before` has begun it, and it has run; the query is still open.
    unsafe {
        pg_sys::ExecutorFinish(begun.query);
        pg_sys::ExecutorEnd(begun.query);
        pg_sys::FreeQueryDesc(begun.query);
        (*(*desc).estate).es_processed = rows;
        (*desc).already_executed = true;
        let portal = pg_sys::ActivePortal.as_ref();
        // Cursors, also those of functions' loops, are listed in `pg_cursors`. A simple query is not, and Bind's has no name.
        let is_clients = |portal: &pg_sys::PortalData| {
            portal.queryDesc == desc && (!portal.visible || *portal.name == 0)
        };
        deferred_triggers::call_ends(portal.is_some_and(is_clients));
    }
    if let Some(running) = statement_stack::end(begun.number) {
        capture::after(captured::Captured::End);
        let touched = touched_relations::take_since(running.touched);
        touched_relations::unnoted(|| xact::keeping_locks(|| adjustments::make(&touched, false)));
    }
}

fn refuse(why: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot execute a function of \"multimaster.remote_functions\" on all nodes from here",
        why,
        "Call it as SELECT function(arguments).",
    )
}

/// The setting's entries, each with its schema first if it has one.
fn names() -> Vec<Vec<Vec<u8>>> {
    let list = guc::REMOTE_FUNCTIONS.get();
    let list = list.as_ref().map(|list| list.to_bytes()).unwrap_or_default();
    let unquoted = |mut part: &[u8]| {
        while let [b'"', rest @ ..] | [rest @ .., b'"'] = part {
            part = rest;
        }
        part.to_vec()
    };
    let parts = |entry: &[u8]| entry.split(|byte| *byte == b'.').map(unquoted).collect();
    let entries = list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    entries.filter(|entry| !entry.is_empty()).map(parts).collect()
}

/// Whether this function is in the list, by its name alone or with its schema.
pub(super) fn is_listed(function: pg_sys::Oid) -> bool {
    let names = names();
    if names.is_empty() {
        return false;
    }
    // SAFETY: cache look-ups that return copies or NULL.
    let (schema, name) = unsafe {
        let schema = pg_sys::get_namespace_name(pg_sys::get_func_namespace(function));
        (bytes(schema), bytes(pg_sys::get_func_name(function)))
    };
    let full = [schema, name];
    names.iter().any(|listed| listed[..] == full || listed[..] == full[1..])
}

unsafe fn calls_listed(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: a query that is being executed has a plan.
    unsafe {
        (*desc).operation == pg_sys::CmdType::CMD_SELECT
            && plan_calls((*(*desc).plannedstmt).planTree)
    }
}

/// Whether a part of the plan computes such a call as a column, or reads from it.
unsafe fn plan_calls(plan: *mut pg_sys::Plan) -> bool {
    if plan.is_null() {
        return false;
    }
    let none = core::ptr::null_mut();
    // SAFETY: a plan of the planner; its parts are plans or NULL.
    unsafe {
        let columns = (*plan).targetlist.cast::<pg_sys::Node>();
        if !columns.is_null() && is_call(columns, none) {
            return true;
        }
        if tag(plan) == NodeTag::T_FunctionScan {
            let functions = (*plan.cast::<pg_sys::FunctionScan>()).functions;
            let functions = elements::<pg_sys::RangeTblFunction>(functions);
            if functions.into_iter().any(|function| is_call((*function).funcexpr, none)) {
                return true;
            }
        }
        plan_calls((*plan).lefttree) || plan_calls((*plan).righttree)
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_call(node: *mut pg_sys::Node, context: *mut c_void) -> bool {
    // SAFETY: NULL or a node of the plan.
    unsafe {
        match tag(node) {
            NodeTag::T_Invalid => return false,
            NodeTag::T_FuncExpr if is_listed((*node.cast::<pg_sys::FuncExpr>()).funcid) => {
                return true;
            }
            _ => {}
        }
        crate::ffi::pg_guard_ffi_boundary(|| compat::expression_tree_walker(node, is_call, context))
    }
}

/// The listed function's call, if the query is nothing else, and the name of its column.
unsafe fn only_call(plan: *mut pg_sys::Plan) -> Option<(*mut pg_sys::FuncExpr, Vec<u8>)> {
    // SAFETY: a plan of the planner, read as what its tag says.
    unsafe {
        let [column] = elements::<pg_sys::TargetEntry>((*plan).targetlist)[..] else {
            return None;
        };
        let below = (*plan).lefttree;
        let call = match tag(plan) {
            NodeTag::T_Result if is_one_row(plan) => (*column).expr.cast::<pg_sys::Node>(),
            // It returns a set.
            NodeTag::T_ProjectSet
                if tag(below) == NodeTag::T_Result
                    && is_one_row(below)
                    && (*below).targetlist.is_null() =>
            {
                (*column).expr.cast()
            }
            NodeTag::T_FunctionScan => scanned(&*plan.cast(), (*column).expr.cast())?,
            _ => return None,
        };
        let call = call.cast::<pg_sys::FuncExpr>();
        let plain = tag(call) == NodeTag::T_FuncExpr
            && (*call).funcformat == pg_sys::CoercionForm::COERCE_EXPLICIT_CALL
            && is_listed((*call).funcid);
        plain.then(|| (call, bytes((*column).resname)))
    }
}

/// Whether this computes one row, out of nothing and under no condition.
unsafe fn is_one_row(plan: *const pg_sys::Plan) -> bool {
    // SAFETY: a plan of this kind.
    unsafe {
        (*plan).lefttree.is_null()
            && (*plan).qual.is_null()
            && (*plan.cast::<pg_sys::Result>()).resconstantqual.is_null()
    }
}

/// What `SELECT * FROM function(arguments)` calls, if the function returns a single column.
unsafe fn scanned(
    scan: &pg_sys::FunctionScan,
    column: *const pg_sys::Var,
) -> Option<*mut pg_sys::Node> {
    // SAFETY: functions of a scan; the column is read as what its tag says.
    unsafe {
        let [function] = elements::<pg_sys::RangeTblFunction>(scan.functions)[..] else {
            return None;
        };
        let call = (*function).funcexpr;
        let is_all = scan.scan.plan.qual.is_null()
            && !scan.funcordinality
            && tag(column) == NodeTag::T_Var
            && (*column).varattno == 1
            && (*column).vartype == pg_sys::exprType(call);
        is_all.then_some(call)
    }
}

/// Types travel by name, and each node checks the domains that it finds there: what their functions write stays on it. A
/// superuser has vouched for the types that the function names, not for those that its caller chooses.
unsafe fn refuse_chosen_types(call: *const pg_sys::FuncExpr) {
    let (mut types, mut count) = (core::ptr::null_mut(), 0);
    // SAFETY: the function exists, and the server returns an array of so many types. Arguments are expressions.
    let has_own = unsafe {
        pg_sys::get_func_signature((*call).funcid, &raw mut types, &raw mut count);
        let named = core::slice::from_raw_parts(types, count.unsigned_abs() as usize);
        let given =
            elements::<pg_sys::Node>((*call).args).into_iter().map(|one| pg_sys::exprType(one));
        given.filter(|of| !named.contains(of)).any(|of| of.to_u32() >= pg_sys::FirstNormalObjectId)
    };
    if has_own {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot pass a user-defined type to a polymorphic function of \"multimaster.remote_functions\"",
            "Every node would run the checks of its domains by itself.",
            "Cast the argument to a built-in type.",
        );
    }
}

/// The value of an argument.
struct Argument {
    value: pg_sys::Datum,
    null: bool,
    of: pg_sys::Oid,
}

/// Computes the arguments of a call.
unsafe fn arguments(
    call: *const pg_sys::FuncExpr,
    desc: *const pg_sys::QueryDesc,
) -> Vec<Argument> {
    // SAFETY: expressions without columns, of a query that is about to run.
    unsafe {
        let context = pg_sys::CreateExprContext((*desc).estate);
        let compute = |argument: *mut pg_sys::Expr| {
            let state = pg_sys::ExecInitExpr(argument, (*desc).planstate);
            let mut null = false;
            let evaluate = (*state).evalfunc.expect("an initialised expression has a function");
            let value =
                crate::ffi::pg_guard_ffi_boundary(|| evaluate(state, context, &raw mut null));
            Argument { value, null, of: pg_sys::exprType(argument.cast()) }
        };
        elements::<pg_sys::Expr>((*call).args).into_iter().map(compute).collect()
    }
}

/// `SELECT schema.function(...)` with these arguments.
unsafe fn call_text(call: *const pg_sys::FuncExpr, mut arguments: Vec<Vec<u8>>) -> Vec<u8> {
    // SAFETY: the function exists.
    unsafe {
        let function = (*call).funcid;
        let schema = bytes(pg_sys::get_namespace_name(pg_sys::get_func_namespace(function)));
        let name = qualified(&[schema, bytes(pg_sys::get_func_name(function))]);
        if (*call).funcvariadic
            && let Some(last) = arguments.last_mut()
        {
            *last = [b"VARIADIC ", &last[..]].concat();
        }
        [b"SELECT ", &name[..], b"(", &arguments.join(&b", "[..]), b")"].concat()
    }
}

/// The call with these values, ready to run in the place of the query.
unsafe fn prepared(
    call: *const pg_sys::FuncExpr,
    column: &[u8],
    arguments: &[Argument],
    desc: *const pg_sys::QueryDesc,
) -> *mut pg_sys::QueryDesc {
    let types: Vec<_> = arguments.iter().map(|argument| argument.of).collect();
    let (count, none) = (arguments.len() as i32, core::ptr::null_mut());
    // SAFETY: the text lives as long as the query. Each step takes what the one before returns; there are as many
    // parameters as types. The rows go where those of the query were to go.
    unsafe {
        let places = (1..=count).map(|i| format!("${i}").into_bytes()).collect();
        let text = [&call_text(call, places)[..], b" AS ", &quoted(column)].concat();
        let text = pg_sys::pstrdup(c_text(&text).as_ptr());
        let raw = parse_one(CStr::from_ptr(text)).expect("one statement");
        let queries =
            pg_sys::pg_analyze_and_rewrite_fixedparams(raw, text, types.as_ptr(), count, none);
        let target = elements::<pg_sys::Query>(queries)[0].read().targetList;
        let found = (*elements::<pg_sys::TargetEntry>(target)[0]).expr.cast::<pg_sys::FuncExpr>();
        // Rows of another type would be read as this one's.
        if (*found).xpr.type_ != NodeTag::T_FuncExpr || (*found).funcid != (*call).funcid {
            report::error(
                PgSqlErrorCode::ERRCODE_AMBIGUOUS_FUNCTION,
                "the name of a remote function means another one now",
                "",
                "Prepare the statement anew.",
            );
        }
        // Without the values: the planner would call some functions itself.
        let plans = pg_sys::pg_plan_queries(queries, text, 0, core::ptr::null_mut());
        let params = pg_sys::makeParamList(count);
        let places = (*params).params.as_mut_slice(arguments.len());
        for (place, Argument { value, null, of }) in places.iter_mut().zip(arguments) {
            *place =
                pg_sys::ParamExternData { value: *value, isnull: *null, pflags: 0, ptype: *of };
        }
        let query = pg_sys::CreateQueryDesc(
            elements::<pg_sys::PlannedStmt>(plans)[0],
            text,
            (*desc).snapshot,
            core::ptr::null_mut(),
            (*desc).dest,
            params,
            core::ptr::null_mut(),
            0,
        );
        pg_sys::ExecutorStart(query, 0);
        query
    }
}

impl Argument {
    /// As a literal of its type.
    unsafe fn literal(&self) -> Vec<u8> {
        // Said to have no length: "character" and "bit" would mean a length of one.
        let flags = (pg_sys::FORMAT_TYPE_FORCE_QUALIFY | pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN) as u16;
        // SAFETY: the type of an expression exists and has an output function.
        unsafe {
            let name = bytes(pg_sys::format_type_extended(self.of, -1, flags));
            if self.null {
                return [b"NULL::", &name[..]].concat();
            }
            let text = crate::rows::whole_text(self.of, self.value).to_bytes();
            let mut named = crate::rows::named_objects(self.of, text).into_iter();
            if named.any(|(class, object)| temporary_dependencies::is_temporary(class, object)) {
                refuse("An argument names a temporary object, which other nodes do not have.");
            }
            [&literal(text)[..], b"::", &name[..]].concat()
        }
    }
}
