//! The server's hooks for logins, statements and queries. What may pass, `hook/access.rs` says.

use super::{single_statement, snapshot, upserts, writer_gate};
use crate::locks::{advisory, taken_row};
use crate::pg::callbacks::{self, About};
use crate::pg::compat::{self, Port};
use crate::pg::parse::cells;
use crate::pg::session::{self, Login};
use crate::pg::{next_hook, proc, rights, sys, timeouts, xact};
use core::cell::Cell;
use core::ffi::{CStr, c_char, c_int};
use pgrx::pg_sys::{self, NodeTag};

static mut PREVIOUS_LOGIN: Option<sys::ClientAuthentication> = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;
static mut PREVIOUS_RUN: pg_sys::ExecutorRun_hook_type = None;
static mut PREVIOUS_STARTUP: pg_sys::shmem_startup_hook_type = None;

thread_local! {
    /// Whether this session's event triggers are to fire after its login. Until then they do not.
    static QUIET: Cell<Option<bool>> = const { Cell::new(None) };
    /// The innermost query that runs, and its [`rows_wanted`].
    static RUNNING: Cell<(*const pg_sys::QueryDesc, u64)> = const { Cell::new((core::ptr::null(), 0)) };
}

/// Functions of schema `mtm` that look at the cluster and at nothing else. They take no arguments.
const LOOKING: [&CStr; 10] = [
    c"status",
    c"nodes",
    c"nodes_until_1_5",
    c"generation_history",
    c"unfinished",
    c"recovery_progress",
    c"health",
    c"node_health",
    c"accepts_clients",
    c"metrics",
];

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`, after all others of
/// ours, so that these come first.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS_LOGIN = sys::ClientAuthentication_hook;
        sys::ClientAuthentication_hook = Some(authenticated);
        PREVIOUS_UTILITY = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
        PREVIOUS_RUN = pg_sys::ExecutorRun_hook;
        pg_sys::ExecutorRun_hook = Some(run);
        PREVIOUS_STARTUP = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(startup);
    }
    snapshot::init();
}

/// Before the first client can come, it is known whether this node belongs to a cluster.
#[pgrx::pg_guard]
extern "C-unwind" fn startup() {
    // SAFETY: called by the postmaster after shared memory exists, or by a server in single-user
    // mode, which is no node.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP {
            crate::ffi::pg_guard_ffi_boundary(|| previous());
        }
        if pg_sys::IsPostmasterEnvironment {
            (callbacks::callbacks().load_config)();
        }
    }
}

// The hooks themselves are plain frames, without anything to drop: errors of the server and of other
// hooks pass through them as they are. What we do ourselves stands in guarded functions.

unsafe extern "C-unwind" fn authenticated(port: *mut Port, status: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        if let Some(previous) = PREVIOUS_LOGIN {
            previous(port, status);
        }
        check_login(port, status);
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check_login(port: *mut Port, status: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        if status != pg_sys::STATUS_OK as c_int {
            return;
        }
        let name = text(Port::application_name(port));
        let login = login(Port::user_name(port));
        session::begin(login);
        // Some of them are there while no node is online. What a user's event trigger does when somebody logs in
        // is not for them.
        if session::is_of_nodes(&name) && login.superuser {
            QUIET.set(Some(compat::fire_event_triggers(false)));
            crate::pg::role_settings::before_login();
            // Users' functions run in these sessions, and could log in as the nodes.
            compat::lend_scram_keys(false);
            // With a missing one the owner of the database would lock administrators out.
            crate::pg::bgworker::set_config(c"local_preload_libraries", c"");
            // A stream, or a comparison of all tables, may be one transaction for very long.
            timeouts::unlimited_transactions();
        }
        if !pg_sys::am_walsender {
            let database = Port::database_name(port);
            (callbacks::callbacks().login)(&name, &|| database_oid(database));
        }
    }
}

/// # Safety
/// While a client logs in, as [`database_oid`].
unsafe fn login(name: *const c_char) -> Login {
    // SAFETY: the caller's promise; the server looks for the same rows a moment later.
    unsafe {
        let role = pg_sys::get_role_oid(name, true);
        let superuser = rights::is_superuser(role);
        Login { superuser, reserved: superuser || compat::may_take_reserved(role) }
    }
}

/// The session has logged in: from now on its event triggers are its user's.
fn logged_in() {
    if let Some(before) = QUIET.take() {
        compat::fire_event_triggers(before);
    }
}

/// Text of a C string; empty for null.
unsafe fn text(chars: *const c_char) -> String {
    if chars.is_null() {
        return String::new();
    }
    // SAFETY: the caller's C string.
    unsafe { CStr::from_ptr(chars) }.to_string_lossy().into_owned()
}

/// Number of the database of this name; 0 if there is none.
///
/// # Safety
/// While a client logs in: in the transaction in which the server looks up its role.
unsafe fn database_oid(name: *const c_char) -> u32 {
    // SAFETY: as the server itself finds the database a moment later: no catalogs but the shared
    // ones are open yet, and their indexes only if they came from the relation cache's file.
    unsafe {
        let mut key = pg_sys::ScanKeyData::default();
        pg_sys::ScanKeyInit(
            &raw mut key,
            pg_sys::Anum_pg_database_datname as i16,
            pg_sys::BTEqualStrategyNumber as u16,
            pg_sys::Oid::from(pg_sys::F_NAMEEQ),
            pg_sys::Datum::from(name),
        );
        let lock = pg_sys::AccessShareLock as i32;
        let relation = pg_sys::table_open(pg_sys::DatabaseRelationId, lock);
        let scan = pg_sys::systable_beginscan(
            relation,
            pg_sys::Oid::from(pg_sys::DatabaseNameIndexId),
            pg_sys::criticalSharedRelcachesBuilt,
            core::ptr::null_mut(),
            1,
            &raw mut key,
        );
        let tuple = pg_sys::systable_getnext(scan);
        let oid = match tuple.is_null() {
            true => 0,
            false => {
                let row = pg_sys::heap_tuple_get_struct::<pg_sys::FormData_pg_database>(tuple);
                (*row).oid.to_u32()
            }
        };
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(relation, lock);
        oid
    }
}

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        check_statement(call.pstmt);
        if (*(*call.pstmt).utilityStmt).type_ == NodeTag::T_DiscardStmt {
            advisory::discards();
        }
        next_hook::utility(PREVIOUS_UTILITY, call);
    }
    advisory::statement_ended();
    timeouts::statement_ended();
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check_statement(pstmt: *const pg_sys::PlannedStmt) {
    logged_in();
    // SAFETY: the server's argument.
    (callbacks::callbacks().statement)(&|| unsafe { about_statement((*pstmt).utilityStmt) });
    // SAFETY: as above.
    unsafe {
        single_statement::runs(pstmt);
        let stmt = (*pstmt).utilityStmt;
        if (*stmt).type_ == NodeTag::T_CopyStmt && (*stmt.cast::<pg_sys::CopyStmt>()).is_from {
            writer_gate::pass();
        }
        snapshot::before_utility((*pstmt).utilityStmt);
        if matches!(about_statement((*pstmt).utilityStmt), About::Data) {
            upserts::statement_begins((*(*pstmt).utilityStmt).type_);
        }
    }
}

/// What a utility statement is about; what runs a query passes [`run`], too.
unsafe fn about_statement(stmt: *const pg_sys::Node) -> About {
    // SAFETY: a utility statement.
    match unsafe { (*stmt).type_ } {
        NodeTag::T_TransactionStmt | NodeTag::T_VariableSetStmt | NodeTag::T_VariableShowStmt => {
            About::Session
        }
        NodeTag::T_DiscardStmt
        | NodeTag::T_PrepareStmt
        | NodeTag::T_ExecuteStmt
        | NodeTag::T_DeallocateStmt
        | NodeTag::T_DeclareCursorStmt
        | NodeTag::T_ClosePortalStmt
        | NodeTag::T_ExplainStmt
        | NodeTag::T_UnlistenStmt => About::Cluster,
        _ => About::Data,
    }
}

compat::executor_run_hook!(run, run_checked);

#[inline]
unsafe fn run_checked(desc: *mut pg_sys::QueryDesc, wanted: compat::Wanted) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        let afterwards = check_query((*desc).plannedstmt);
        let outer = RUNNING.replace((desc, wanted.count));
        taken_row::explaining(desc, || next_hook::run(PREVIOUS_RUN, desc, wanted));
        RUNNING.set(outer);
        upserts::query_ends(afterwards);
    }
    advisory::statement_ended();
    timeouts::statement_ended();
}

/// How many rows this query is being run for, if that is known: 0 for all, or those that a cursor fetches at once.
pub fn rows_wanted(query: &pg_sys::QueryDesc) -> Option<u64> {
    let (running, count) = RUNNING.get();
    core::ptr::eq(running, query).then_some(count)
}

/// Returns what [`upserts::query_ends`] needs.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check_query(plan: *const pg_sys::PlannedStmt) -> bool {
    logged_in();
    // SAFETY: the server's argument.
    (callbacks::callbacks().statement)(&|| unsafe { about_query(plan) });
    // SAFETY: as above.
    unsafe {
        if !only_reads(plan) {
            writer_gate::pass();
        }
        single_statement::runs(plan);
        upserts::query_begins(plan)
    }
}

/// What a query is about.
///
/// # Safety
/// A plan that is about to run.
pub(super) unsafe fn about_query(plan: *const pg_sys::PlannedStmt) -> About {
    // SAFETY: the caller's promise.
    if unsafe { only_looks(plan) } { About::Cluster } else { About::Data }
}

/// Whether a plan neither changes nor locks rows; its functions may.
///
/// # Safety
/// A plan.
unsafe fn only_reads(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise.
    let plan = unsafe { &*plan };
    plan.commandType == pg_sys::CmdType::CMD_SELECT
        && !plan.hasModifyingCTE
        && plan.rowMarks.is_null()
}

/// Whether a plan does nothing but look at the cluster through the functions and views of schema
/// `mtm`; catalogs and built-in functions may help.
pub(super) unsafe fn only_looks(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: a plan that is about to run, in a transaction; its lists hold what they are said to.
    unsafe {
        if !only_reads(plan) {
            return false;
        }
        let schema = pg_sys::get_namespace_oid(c"mtm".as_ptr(), true);
        if schema == pg_sys::InvalidOid {
            return false;
        }
        // The planner notes all functions it met that are not built in, by the hashes under which
        // the system caches know them.
        let looking = LOOKING.map(|name| function_hash(name, schema));
        let mut called = cells((*plan).invalItems)
            .map(|cell| cell.ptr_value.cast::<pg_sys::PlanInvalItem>())
            .filter(|item| (**item).cacheId == pg_sys::SysCacheIdentifier::PROCOID as i32)
            .peekable();
        called.peek().is_some()
            && called.all(|item| looking.contains(&Some((*item).hashValue)))
            && cells((*plan).relationOids).all(|cell| is_view_or_catalog(cell.oid_value, schema))
    }
}

/// Under which hash the system cache knows a function of this name without arguments.
unsafe fn function_hash(name: &CStr, schema: pg_sys::Oid) -> Option<u32> {
    // SAFETY: syscache lookups inside a transaction.
    unsafe {
        let function = rights::function(schema, name, &[]);
        let none = pg_sys::Datum::from(0);
        (function != pg_sys::InvalidOid).then(|| {
            let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
            pg_sys::GetSysCacheHashValue(cache, pg_sys::Datum::from(function), none, none, none)
        })
    }
}

unsafe fn is_view_or_catalog(relation: pg_sys::Oid, schema: pg_sys::Oid) -> bool {
    // SAFETY: syscache lookups inside a transaction.
    unsafe {
        let place = pg_sys::get_rel_namespace(relation);
        let is_view = || pg_sys::get_rel_relkind(relation) as u8 == pg_sys::RELKIND_VIEW;
        place == pg_sys::Oid::from(pg_sys::PG_CATALOG_NAMESPACE) || (place == schema && is_view())
    }
}

/// Whether this process serves a client, or somebody else's background worker: not one of ours,
/// not a parallel worker, not a node's walsender.
pub fn serves_client() -> bool {
    if !xact::is_ordinary_process() {
        return false;
    }
    // SAFETY: null or this worker's description, which lives as long as the process.
    unsafe {
        let worker = pg_sys::MyBgworkerEntry;
        worker.is_null() || CStr::from_ptr((*worker).bgw_library_name.as_ptr()) != c"multimaster"
    }
}

/// Whether this session is in a transaction block.
pub fn in_transaction_block() -> bool {
    // SAFETY: reads the state of this process' transaction.
    unsafe { pg_sys::IsTransactionBlock() }
}

/// Whether all statements of this transaction see what the first one saw.
pub fn keeps_its_snapshot() -> bool {
    // SAFETY: a plain variable of this process.
    unsafe { pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ as c_int }
}

/// A number that this process' transaction does not share with its other ones, for long.
pub fn transaction() -> u32 {
    if proc::my_procno() == proc::NO_PROC {
        return 0;
    }
    // SAFETY: our own PGPROC; only we change the field.
    unsafe { compat::virtual_transaction(pg_sys::MyProc) }.1
}
