//! Queries run as a table's owner: our own, which nobody has asked for: whether the nodes have the same rows.
//!
//! Whoever plans or runs a query runs what the table's owner has written: in the predicates and
//! expressions of its indexes, in constraints, statistics and types, and whatever is called from there.
//! So that is done with the owner's rights, out of which nothing gets: as the server does when a
//! superuser's VACUUM comes upon the same functions. Moreover nothing can be written meanwhile: in sessions of
//! ours that would stay on this node, and with a superuser as the owner it could be anything.
//!
//! An index with a predicate is no way to the rows: if that calls a function of a user's, which may have had another
//! answer when a row came, the server takes the index for complete although the row is not in it. And what
//! such a function sets while a question is read or planned is taken back before that runs: it would change the answer.

use super::query_as_user;
use super::shared_caches::{self, Turn};
use crate::ddl::watched::{self, Repair};
use crate::pg::bgworker::{Fixed, fix_settings};
use crate::pg::compat::Checked;
use crate::pg::deadline::Deadline;
use crate::pg::parse::{self, elements};
use crate::pg::rights::{self, User};
use crate::pg::shmem::health::Values;
use crate::pg::{catalog, next_hook, proc, session};
use crate::report;
use core::cell::Cell;
use core::ffi::{CStr, c_char, c_int};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// Names are the server's own, and values are written and read in the same way on all nodes.
const SETTINGS: [(&CStr, &CStr); 11] = [
    (c"search_path", c"pg_catalog, pg_temp"),
    (c"standard_conforming_strings", c"on"),
    (c"DateStyle", c"ISO, YMD"),
    (c"IntervalStyle", c"postgres"),
    (c"TimeZone", c"UTC"),
    (c"extra_float_digits", c"1"),
    (c"bytea_output", c"hex"),
    (c"array_nulls", c"on"),
    (c"lc_monetary", c"C"),
    (c"xmloption", c"content"),
    // The planner would call functions of checks, and of other owners' partition keys.
    (c"constraint_exclusion", c"off"),
];
/// So many of them say what the words of a function mean.
const OF_NAMES: usize = 2;

static mut PREVIOUS: pg_sys::get_relation_info_hook_type = None;
static mut PREVIOUS_PLANNER: pg_sys::planner_hook_type = None;

thread_local! {
    /// Whether this process answers such a question.
    static READS: Cell<bool> = const { Cell::new(false) };
}

/// Installs the hooks.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::get_relation_info_hook;
        pg_sys::get_relation_info_hook = Some(relation_info);
        PREVIOUS_PLANNER = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(planner);
    }
}

/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn planner(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the server's arguments.
    let plan = || unsafe { next_hook::plan(PREVIOUS_PLANNER, query, text, options, params) };
    if READS.get() { keeping_settings(plan) } else { plan() }
}

/// Runs `work`, and takes back what it has set.
fn keeping_settings<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: the level is ended below, or by the abort of the transaction.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    let result = work();
    // SAFETY: the level from above.
    unsafe { pg_sys::AtEOXact_GUC(false, level) };
    result
}

/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn relation_info(
    root: *mut pg_sys::PlannerInfo,
    relation: Oid,
    inherits: bool,
    info: *mut pg_sys::RelOptInfo,
) {
    // SAFETY: the server's arguments.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(root, relation, inherits, info);
        }
        if READS.get() {
            leave_out_partial(info);
        }
    }
}

/// Takes indexes with a predicate out of what the planner knows of a table.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn leave_out_partial(info: *mut pg_sys::RelOptInfo) {
    let cache = pg_sys::SysCacheIdentifier::INDEXRELID as i32;
    // SAFETY: a list of the indexes that the planner has just opened and closed, and which stay locked.
    unsafe {
        for index in elements::<pg_sys::IndexOptInfo>((*info).indexlist) {
            let row = pg_sys::SearchSysCache1(cache, (*index).indexoid.into());
            if row.is_null() {
                continue;
            }
            let column = pg_sys::Anum_pg_index_indpred as i32;
            if !pg_sys::heap_attisnull(row, column, core::ptr::null_mut()) {
                (*info).indexlist = pg_sys::list_delete_ptr((*info).indexlist, index.cast());
            }
            pg_sys::ReleaseSysCache(row);
        }
    }
}

/// A question to a table.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    /// The table.
    pub table: Oid,
    /// A query on it, and on nothing else.
    pub query: &'a CStr,
    /// The values in it.
    pub values: Values,
}

/// The table of this name, with its schema and quoted as in SQL, locked until the transaction ends. An
/// ERROR if there is none.
pub fn find(name: &CStr) -> Oid {
    let look = || {
        // SAFETY: the input function of `regclass` takes a C string, and returns the number of a relation.
        let found: Option<Oid> = unsafe {
            let name = pg_sys::Datum::from(name.as_ptr());
            pgrx::direct_function_call(pg_sys::regclassin, &[Some(name)])
        };
        found.unwrap_or(pg_sys::InvalidOid)
    };
    let mut found = look();
    loop {
        // SAFETY: the lock of a reader, inside a transaction. Afterwards this process knows what has become
        // of the name while it waited.
        unsafe { pg_sys::LockRelationOid(found, pg_sys::AccessShareLock as i32) };
        match look() {
            same if same == found => return found,
            other => found = other,
        }
    }
}

/// An ERROR unless the transaction's snapshot shows this table under the name that it has now. Otherwise another one's
/// rows would pass for those of the table that had the name.
pub fn require_same_name(table: Oid) {
    /// `pg_class` and `pg_namespace`, each with its index by OID.
    const CATALOGS: [(u32, u32); 2] = [(1259, 2662), (2615, 2685)];
    // SAFETY: inside a transaction; the snapshot is given back. Rows of both catalogs begin with an OID and a name, and
    // one of `pg_class` has its schema next.
    let is_same = unsafe {
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetTransactionSnapshot());
        let schema = pg_sys::get_rel_namespace(table);
        let had = |(catalog, index): (u32, u32), object: Oid, name: *const c_char| {
            catalog::scan(catalog.into(), Some(index.into()), [(1, object)], snapshot, |row| {
                let class = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_class>();
                !name.is_null()
                    && CStr::from_ptr((&raw const (*class).relname).cast()) == CStr::from_ptr(name)
                    && (catalog != CATALOGS[0].0 || (*class).relnamespace == schema)
            })
        };
        let is_same = had(CATALOGS[0], table, pg_sys::get_rel_name(table))
            && had(CATALOGS[1], schema, pg_sys::get_namespace_name(schema));
        pg_sys::UnregisterSnapshot(snapshot);
        is_same
    };
    if !is_same {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE;
        report::error(code, "the table that had this name is gone", "", "Try again.");
    }
}

/// All rows that answer a question, as COPY writes them. Many are for a cursor.
pub fn rows(question: Question<'_>) -> Vec<u8> {
    let mut rows = Vec::new();
    as_owner(question.table, |asker| {
        // SAFETY: connected to the server's programming interface, until whose end the plan is there.
        unsafe {
            let plan = plan(question, asker, pg_sys::CURSOR_OPT_PARALLEL_OK);
            let none = core::ptr::null_mut();
            if pg_sys::SPI_execute_plan(plan, none, core::ptr::null(), false, 0) < 0 {
                refuse("could not read the table");
            }
            query_as_user::take_rows(&mut rows, false);
        }
    });
    rows
}

/// Executes statements that repair an object on this node, as its owner: its triggers, rules, checks and types are his.
/// They may change the rows of `table`, and of no other.
pub fn repair(owner: User, table: Option<Oid>, statements: &[u8]) {
    const WORKERS: &CStr = c"max_parallel_maintenance_workers";
    let text = parse::c_text(statements);
    // SAFETY: a cache look-up.
    let is_view =
        |table| unsafe { pg_sys::get_rel_relkind(table) } as u8 == pg_sys::RELKIND_MATVIEW;
    // REFRESH reads no value of ours, and its query may write times and money as sessions do.
    let settings = if table.is_some_and(is_view) { &SETTINGS[..OF_NAMES] } else { &SETTINGS };
    // While the log can still name who repairs.
    crate::transaction::writes_past_cluster::writes();
    in_session_of(owner, settings, || {
        // Foreign keys and triggers have done their work on the other nodes.
        set(c"session_replication_role", c"replica", pg_sys::GucContext::PGC_SUSET);
        // Only this process knows what the owner's functions must not do.
        let _alone = (!rights::is_superuser(owner.role())).then(|| {
            set(WORKERS, c"0", pg_sys::GucContext::PGC_USERSET);
            fix_settings(&[WORKERS])
        });
        shared_caches::begin(Turn { owner: owner.role(), is_needy: false });
        let steps = if table.is_some() { parse::split(&text) } else { vec![text] };
        for step in steps {
            let (repair, mut rows) = (Repair { text: step.as_ptr(), table }, 0);
            // What a trigger sets must not change how the next text is read.
            keeping_settings(|| {
                watched::repairing(repair, || rows = rights::acting_as(owner, || execute(&step)))
            });
            // A row that is to be deleted and inserted must not come back if a client has deleted it meanwhile.
            if rows == 0 {
                break;
            }
        }
    });
}

/// Returns how many rows the last statement has changed.
fn execute(text: &CStr) -> u64 {
    // SAFETY: inside a transaction, whose abort disconnects after an error. The server executes the text in place.
    unsafe {
        pg_sys::SPI_connect();
        if pg_sys::SPI_execute(text.as_ptr(), false, 0) < 0 {
            pgrx::error!("a repair cannot begin or end transactions, nor copy rows");
        }
        let rows = pg_sys::SPI_processed;
        pg_sys::SPI_finish();
        rows
    }
}

/// Runs `work` as the owner of a table, connected to the server's programming interface. The table is locked
/// until the transaction ends, so that it keeps its owner. `work` is told who asks.
pub(super) fn as_owner<R>(table: Oid, work: impl FnOnce(User) -> R) -> R {
    let asker = User::current();
    let _deadline = Deadline::begin();
    let _only_reads = OnlyReads::begin();
    let owner = User::of_owner(table).past_policies();
    in_session_of(owner, &SETTINGS, || {
        shared_caches::begin(Turn { owner: owner.role(), is_needy: false });
        rights::acting_as(owner, || {
            // SAFETY: inside a transaction, whose abort disconnects after an error.
            unsafe { pg_sys::SPI_connect() };
            let result = work(asker);
            // SAFETY: connected above.
            unsafe { pg_sys::SPI_finish() };
            result
        })
    })
}

/// As [`with`]. In a superuser's session the owner is `session_user` meanwhile: a function with another role's rights may ask
/// so whom it serves.
fn in_session_of<R>(owner: User, settings: &[(&CStr, &CStr)], work: impl FnOnce() -> R) -> R {
    let (user, session) = (User::current(), rights::session_role());
    // After an error the server would make the superuser the current user, also within a function that is another role's; and
    // older ones would forget a SET ROLE. A worker has no former value to get back.
    let lends = user.security_context() == 0
        && user.role() == session
        && !proc::is_background_worker()
        && session::login().superuser
        && rights::is_superuser(session)
        && !rights::is_superuser(owner.role());
    if !lends {
        return with(settings, work);
    }
    // SAFETY: a catalog look-up inside a transaction: a copy, or an ERROR.
    let name = unsafe { CStr::from_ptr(pg_sys::GetUserNameFromId(owner.role(), false)) };
    let result = with(settings, || {
        set(c"session_authorization", name, pg_sys::GucContext::PGC_USERSET);
        // The server makes the session's user the current one.
        user.resume();
        work()
    });
    user.resume();
    result
}

/// Runs `work` under the settings of all questions. What it changes of any setting is taken back.
pub(super) fn with_settings<R>(work: impl FnOnce() -> R) -> R {
    with(&SETTINGS, work)
}

fn with<R>(settings: &[(&CStr, &CStr)], work: impl FnOnce() -> R) -> R {
    let result = keeping_settings(|| {
        for (name, value) in settings {
            set(name, value, pg_sys::GucContext::PGC_USERSET);
        }
        work()
    });
    if !crate::pg::xact::is_applying() && rights::acting_for().is_none() {
        // The session's own queries would not find an index whose expression is of the other kind.
        shared_caches::between_statements();
    }
    result
}

/// Sets something until [`with_settings`] ends.
fn set(name: &CStr, value: &CStr, context: pg_sys::GucContext::Type) {
    let (source, action) = (pg_sys::GucSource::PGC_S_SESSION, pg_sys::GucAction::GUC_ACTION_SAVE);
    // SAFETY: the server copies the value.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value.as_ptr(),
            context,
            source,
            action,
            true,
            0,
            false,
        )
    };
}

/// While it lives, the transaction may write nothing, and no function can take that back: version 15 would let
/// RESET do it.
struct OnlyReads {
    before: bool,
    read: bool,
    _fixed: Fixed,
}

impl OnlyReads {
    fn begin() -> Self {
        let fixed = fix_settings(&[c"transaction_read_only"]);
        // SAFETY: a variable of this process, which the server sets anew for each transaction.
        let before = unsafe { (&raw mut pg_sys::XactReadOnly).replace(true) };
        Self { before, read: READS.replace(true), _fixed: fixed }
    }
}

impl Drop for OnlyReads {
    fn drop(&mut self) {
        // SAFETY: the value from above.
        unsafe { pg_sys::XactReadOnly = self.before };
        READS.set(self.read);
    }
}

/// A plan for a question.
///
/// # Safety
/// Within [`as_owner`].
pub(super) unsafe fn plan(question: Question<'_>, asker: User, options: u32) -> pg_sys::SPIPlanPtr {
    let Question { table, query, values } = question;
    // SAFETY: the caller's promise; without parameters none are read. This only reads the query: functions
    // are called for its constants, and otherwise not before it is planned.
    let prepare = || unsafe {
        let none = core::ptr::null_mut();
        pg_sys::SPI_prepare_cursor(query.as_ptr(), 0, none, options as c_int)
    };
    let plan = match values {
        Values::Ours => rights::acting_as(asker.past_policies(), prepare),
        Values::OfIndex(of) if of != [table, User::current().role()].map(Oid::to_u32) => {
            refuse("the table of this name is another one now, or has another owner")
        }
        Values::OfColumns | Values::OfIndex(_) => keeping_settings(prepare),
    };
    // SAFETY: the plan has just been prepared.
    unsafe {
        if plan.is_null() {
            refuse("could not read the table");
        }
        if names_another(plan, table) {
            refuse("the table was renamed meanwhile");
        }
        if super::users_casts::are_in(plan) {
            let code = PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE;
            report::error(code, "the table of this name has other columns now", "", "Try again.");
        }
        allow_access(plan);
        // Row security is settled: neither a superuser nor an owner who reads like this is kept from any row.
        // Otherwise the server would read the query again, for the other one of them.
        for source in elements::<pg_sys::CachedPlanSource>(pg_sys::SPI_plan_get_plan_sources(plan))
        {
            (*source).dependsOnRLS = false;
            // Functions can read the plan's copy of the text, whose values may be of a table that had this name before.
            (*source).query_string.cast_mut().write_bytes(b' ', query.count_bytes());
        }
        plan
    }
}

pub(super) fn refuse(why: &str) -> ! {
    report::error(PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE, why, "", "Try again.")
}

/// Whether a question names something else than this table. The lock does not keep its schema from being renamed, and
/// then its name is another table's or a view's, whose owner must not get the rights of this one's.
///
/// # Safety
/// A plan that has just been prepared.
pub(super) unsafe fn names_another(plan: pg_sys::SPIPlanPtr, table: Oid) -> bool {
    let is_other = |one: &Oid| *one != table && one.to_u32() >= pg_sys::FirstNormalObjectId;
    // SAFETY: the caller's promise.
    unsafe { named(plan) }.iter().any(is_other)
}

/// All relations that a query depends on, also views, of which its tree has nothing but their queries.
///
/// # Safety
/// A plan that has just been prepared.
unsafe fn named(plan: pg_sys::SPIPlanPtr) -> Vec<Oid> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise: a list of OIDs, or null.
    unsafe {
        for source in elements::<pg_sys::CachedPlanSource>(pg_sys::SPI_plan_get_plan_sources(plan))
        {
            let list = (*source).relationOids;
            let number = pg_sys::list_length(list) as usize;
            found.extend((0..number).map(|i| (*(*list).elements.add(i)).oid_value));
        }
    }
    found
}

/// The tables that a query reads.
///
/// # Safety
/// A plan that has just been prepared.
unsafe fn relations(plan: pg_sys::SPIPlanPtr) -> Vec<Checked> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise; lists hold what they are said to.
    unsafe {
        for source in elements::<pg_sys::CachedPlanSource>(pg_sys::SPI_plan_get_plan_sources(plan))
        {
            for query in elements::<pg_sys::Query>((*source).query_list) {
                for entry in elements::<pg_sys::RangeTblEntry>((*query).rtable) {
                    if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION {
                        found.push(Checked { query, entry });
                    }
                }
            }
        }
    }
    found
}

/// Asks for the rights to read and lock a table no matter who runs the question: what its owner may not do
/// himself, statements of others can bring about.
///
/// # Safety
/// A plan that has just been prepared.
pub(super) unsafe fn allow_access(plan: pg_sys::SPIPlanPtr) {
    // SAFETY: the caller's promise.
    unsafe {
        for relation in relations(plan) {
            relation.check_role(Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID));
        }
    }
}
