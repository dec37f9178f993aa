//! What PL/pgSQL keeps of a function for the life of a process, such as the types of its variables. It finds them with the
//! path and the settings of whoever calls first, and a worker serves one role after the other. So what was compiled for
//! one is compiled anew for the next, as if each had a session of his own. The other trusted languages have an interpreter
//! for each role: see [`super::interpreters`].

use super::applying::{self, Execution};
use super::retry_without_functions::{Kind, kind};
use super::{describe, skip_statement, trigger_calls, watched};
use crate::pg::compat::server::{PLPGSQL_USE_COUNT, PLPGSQL_XMIN};
use crate::pg::parse::bytes;
use crate::pg::{catalog, rights, spi, xact};
use crate::report;
use crate::rows::{found_functions, function_rights, shared_caches};
use crate::transaction::statement_hooks;
use core::cell::{Cell, RefCell};
use core::ffi::{c_ulong, c_void};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, FmgrHookEventType, Oid};
use std::collections::HashMap;

/// For whom a function is called.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Caller {
    /// Whose statement it is.
    session: Oid,
    /// Whose table it is, also when its functions have the rights of nobody.
    owner: Option<Oid>,
    /// Whose table is compared, or repaired.
    acting_for: Option<Oid>,
    rights: Oid,
}

/// A function as PL/pgSQL keeps it, which never frees that, and for whom it was called: `None` is a session's own user.
type Compiled = (*mut c_void, Option<Caller>);

thread_local! {
    static COMPILED: RefCell<HashMap<Oid, Vec<Compiled>>> = RefCell::new(HashMap::new());
    /// Those of the calls that are under way. When one ends, the server may have another user than when it began.
    static CALLERS: RefCell<Vec<Option<Caller>>> = const { RefCell::new(Vec::new()) };
    /// For each of them the function, and whether its caller reads past policies that are forced on owners.
    static CALLS: RefCell<Vec<(Oid, bool)>> = const { RefCell::new(Vec::new()) };
    /// A transaction, and for whom each place has called a function in SQL last in it.
    static PLANNED: RefCell<(u32, HashMap<usize, Option<Caller>>)> = RefCell::default();
    /// The address of PL/pgSQL's handler.
    static HANDLER: Cell<usize> = const { Cell::new(0) };
}

static mut PREVIOUS: pg_sys::fmgr_hook_type = None;

/// Installs the hook.
pub(super) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::fmgr_hook;
        pg_sys::fmgr_hook = Some(hook);
    }
}

/// Whether this process calls functions for several roles. A session does once it has compared tables.
fn is_shared() -> bool {
    xact::is_applying() || rights::has_acted_for_others()
}

/// Whether the server has to tell of calls of this function, and so must not put its body into an expression.
pub(super) fn is_watched(function: Oid) -> bool {
    if !is_shared() {
        return false;
    }
    match kind(function) {
        Kind::Server => false,
        Kind::Sql { .. } => {
            // A statement of ours may read past forced policies, which ends where a call is told of.
            let is_ours = rights::User::current().is_confined_past_policies();
            Caller::current().is_some()
                && !shared_caches::may_inline(applying::running() && !is_ours)
        }
        Kind::Other => true,
    }
}

/// Whether a function runs that was called for somebody else than the session's own user.
pub(super) fn is_within_call() -> bool {
    CALLERS.with_borrow(|callers| callers.iter().any(Option::is_some))
}

/// The owners of the SECURITY DEFINER functions that are running, in a process that calls functions for others.
pub(super) fn definers() -> Vec<Oid> {
    let definer = |(function, _): (Oid, bool)| {
        let (class, column) = (pg_sys::ProcedureRelationId, |number: u32| move |_| number as i16);
        let read = |number| describe::read(class, function, column(number), pg_sys::Datum::value);
        let owner = read(pg_sys::Anum_pg_proc_proowner)?;
        (read(pg_sys::Anum_pg_proc_prosecdef)? != 0).then(|| Oid::from(owner as u32))
    };
    CALLS.with_borrow(Clone::clone).into_iter().filter_map(definer).collect()
}

impl Caller {
    fn current() -> Option<Self> {
        let acting_for = rights::acting_for();
        (xact::is_applying() || acting_for.is_some()).then(|| Self {
            session: rights::outer_role(),
            owner: shared_caches::owner(),
            acting_for,
            rights: rights::User::current().role(),
        })
    }
}

/// A plain frame: errors of other hooks pass through it as they are.
unsafe extern "C-unwind" fn hook(
    event: FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    argument: *mut pg_sys::Datum,
) {
    let begins = event == FmgrHookEventType::FHET_START;
    // SAFETY: set once at load; the server's arguments. Nothing can fail between a begin and its end that is not reported.
    unsafe {
        if !begins {
            trigger_calls::call_ends(function);
        }
        if !begins && is_shared() {
            call_ends(function);
            function_rights::note_end(event == FmgrHookEventType::FHET_ABORT);
        }
        if begins && is_shared() {
            may_begin(function);
        }
        if let Some(previous) = PREVIOUS {
            previous(event, function, argument);
        }
        if begins && is_shared() {
            call_begins(function);
        }
        if begins && super::within_extension() {
            trigger_calls::call_begins(function);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn may_begin(function: *const pg_sys::FmgrInfo) {
    // Also where nobody has foreseen a call: for the cast of a key, or while a query is planned.
    function_rights::refuse_left();
    // SAFETY: the server's argument.
    let function = unsafe { (*function).fn_oid };
    refuse_unconfined(function);
    found_functions::check(function, CALLERS.with_borrow(Vec::is_empty));
    super::interpreters::check_function(function);
    refuse_other_syntax(function);
}

/// A worker is a superuser until it acts for somebody. A call that nobody has foreseen is not to get these rights.
fn refuse_unconfined(function: Oid) {
    let is_confined =
        || rights::User::current().security_context() & pg_sys::SECURITY_RESTRICTED_OPERATION != 0;
    if xact::is_applying()
        && !applying::running()
        && !is_confined()
        && rights::author(function).is_some_and(|author| !author.is_superuser)
    {
        // SAFETY: a look-up inside a transaction; a copy.
        let name = unsafe { bytes(pg_sys::format_procedure_qualified(function)) };
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!(
                "cannot call function {} with the rights of a node",
                String::from_utf8_lossy(&name)
            ),
            "It belongs to an ordinary role.",
            "Read it, and give it to a superuser with ALTER FUNCTION ... OWNER TO.",
        );
    }
}

/// From version 18 on, the text of a function in SQL is parsed once in a process, and the server does not say where that is
/// kept. So no caller may choose what its backslashes mean. After a statement's functions the process ends.
fn refuse_other_syntax(function: Oid) {
    if pg_sys::PG_VERSION_NUM < 180_000 || applying::running() || Caller::current().is_none() {
        return;
    }
    // SAFETY: a setting of this process, which exists; its value is copied at once.
    let is_changed = unsafe {
        !pg_sys::standard_conforming_strings
            && bytes(pg_sys::GetConfigOptionResetString(c"standard_conforming_strings".as_ptr()))
                == b"on"
    };
    if is_changed && matches!(kind(function), Kind::Sql { .. }) {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot call a function in SQL for another node with standard_conforming_strings turned off",
            "This process serves other roles, too.",
            "Write E'...' where backslashes are escapes.",
        );
    }
}

fn is_plpgsql(function: &pg_sys::FmgrInfo) -> bool {
    function.fn_addr.is_some_and(|address| address as usize == HANDLER.get())
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn call_begins(function: *mut pg_sys::FmgrInfo) {
    find_handler();
    // SAFETY: the server's argument.
    let (function, caller) = (unsafe { &mut *function }, Caller::current());
    if is_plpgsql(function) {
        compile_anew(function, caller);
    } else {
        plan_anew(function, caller);
    }
    if caller.is_some() {
        shared_caches::called();
        note_call();
    }
    CALLERS.with_borrow_mut(|callers| callers.push(caller));
    // Our queries see all rows of a table. A user's function would also see all behind other owners' views.
    let is_unforced = caller.is_some() && rights::force_policies(true);
    CALLS.with_borrow_mut(|all| all.push((function.fn_oid, is_unforced)));
}

fn compile_anew(function: &mut pg_sys::FmgrInfo, caller: Option<Caller>) {
    COMPILED.with_borrow_mut(|all| {
        let known = all.entry(function.fn_oid).or_default();
        // SAFETY: each of them is what the handler has left in a call.
        known.retain(|(compiled, whose)| *whose == caller || !unsafe { outdate(*compiled) });
        // What the last call from this place has left may since have failed to compile for somebody else.
        if !known.contains(&(function.fn_extra, caller)) {
            function.fn_extra = core::ptr::null_mut();
        }
    });
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn call_ends(function: *mut pg_sys::FmgrInfo) {
    // SAFETY: the server's argument.
    let function = unsafe { &*function };
    if CALLS.with_borrow_mut(Vec::pop).is_some_and(|(_, is_unforced)| is_unforced) {
        rights::force_policies(false);
    }
    // Without one it has begun before this process was shared.
    let compiled = (function.fn_extra, CALLERS.with_borrow_mut(Vec::pop).flatten());
    if is_plpgsql(function) && !function.fn_extra.is_null() {
        COMPILED.with_borrow_mut(|all| {
            let known = all.entry(function.fn_oid).or_default();
            if !known.contains(&compiled) {
                known.push(compiled);
            }
        });
    }
}

/// A function in SQL keeps its plan at the place from which it is called, until the transaction ends. Some of these places
/// are the whole process', as that of a type's comparison.
fn plan_anew(function: &mut pg_sys::FmgrInfo, caller: Option<Caller>) {
    if function.fn_retset || !matches!(kind(function.fn_oid), Kind::Sql { .. }) {
        return;
    }
    let (place, transaction) =
        (core::ptr::from_mut(function).addr(), statement_hooks::transaction());
    PLANNED.with_borrow_mut(|(of, places)| {
        if core::mem::replace(of, transaction) != transaction {
            places.clear();
        }
        if places.insert(place, caller).is_some_and(|before| before != caller) {
            function.fn_extra = core::ptr::null_mut();
        }
    });
}

fn find_handler() {
    if HANDLER.get() != 0 {
        return;
    }
    let (library, name) = (c"$libdir/plpgsql", c"plpgsql_call_handler");
    // SAFETY: C strings; every server has this library.
    let handler = unsafe {
        pg_sys::load_external_function(library.as_ptr(), name.as_ptr(), true, core::ptr::null_mut())
    };
    HANDLER.set(handler as usize);
}

/// Makes PL/pgSQL take the function for one that was replaced since. Not while it runs: then the call comes from within,
/// as it may in one session.
///
/// # Safety
/// A `PLpgSQL_function`.
unsafe fn outdate(compiled: *mut c_void) -> bool {
    // SAFETY: the caller's promise; the server's header says where these fields are.
    unsafe {
        let is_idle = compiled.byte_add(PLPGSQL_USE_COUNT).cast::<c_ulong>().read() == 0;
        if is_idle {
            let version = compiled.byte_add(PLPGSQL_XMIN).cast::<pg_sys::TransactionId>();
            version.write(pg_sys::InvalidTransactionId);
        }
        is_idle
    }
}

/// A function is about to be called.
pub(super) fn called(function: Oid) {
    if !is_shared() {
        return;
    }
    if function.to_u32() < pg_sys::FirstGenbkiObjectId {
        return built_in(function);
    }
    // Nobody tells of the calls of an extension's function in C either.
    if !applying::running() && kind(function) == Kind::Server {
        built_in(function);
    }
    if Caller::current().is_some() {
        refuse_validator(function);
        super::dblink::check_call(function);
    }
    if function.to_u32() >= pg_sys::FirstNormalObjectId
        && xact::is_applying()
        && applying::execution() != Execution::Nothing
        && !sets_missing_value(function)
    {
        // Whatever it leaves here is not for the next user.
        applying::note_session();
    }
}

/// Whether it is our own that follows most ADD COLUMN. It leaves nothing, and only superusers write functions in C.
fn sets_missing_value(function: Oid) -> bool {
    // SAFETY: a cache look-up inside a transaction; NULL or a copy.
    let name = unsafe { bytes(pg_sys::get_func_name(function)) };
    name == b"set_missing_value" && kind(function) == Kind::Server
}

/// An index reaches any of the server's functions through the check of a domain. Questions of ours have none of his.
fn built_in(function: Oid) {
    let is_users = (xact::is_applying() || watched::is_repairing()) && !spi::is_running();
    // SAFETY: a cache look-up inside a transaction.
    if is_users && unsafe { pg_sys::func_volatile(function) } as u8 != pg_sys::PROVOLATILE_IMMUTABLE
    {
        shared_caches::may_call();
        function_rights::may_run_queries();
        note_call();
    }
}

/// A language's validator compiles any function with its caller's path, and nobody is told where that is kept. The server
/// does not report its own call of it.
fn refuse_validator(function: Oid) {
    const LANGUAGES: u32 = 2612;
    /// `lanvalidator`.
    const VALIDATOR: i16 = 8;
    // SAFETY: look-ups inside a transaction; the column has OIDs.
    let is_validator = unsafe {
        pg_sys::get_func_rettype(function) == pg_sys::VOIDOID
            && catalog::scan(
                LANGUAGES.into(),
                None,
                [(VALIDATOR, function)],
                core::ptr::null_mut(),
                |_| true,
            )
    };
    if is_validator {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot call the validator of a language for another node",
            "This process serves other roles, too.",
            "",
        );
    }
}

/// For those who look for the cause of a failure afterwards.
fn note_call() {
    function_rights::note_call();
    skip_statement::note_call();
}
