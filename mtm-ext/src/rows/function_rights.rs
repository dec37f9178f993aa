//! Rights and `search_path` of functions: as whom those of tables are called where rows are applied, and where they
//! look for what they name without a schema.
//!
//! Expressions of indexes call users' functions. On the origin these have the rights and the `search_path` of
//! whoever writes a row; here they have the rights of the table's owner, who has asked for nothing. If he who
//! writes could choose the path, or put a function of his into one of its schemas, that would run as the owner.
//! So the database's `search_path` counts, but only those of its schemas in which nobody can create anything, or
//! has, who could not act as the owner anyway.
//!
//! A function that then does not find what it names is called with the whole path after all, but as a role that
//! may do nothing; and other roles' functions that it finds so are not called (`found_functions`).
//!
//! Whatever such a function sets for its session would hold for rows of others, and for as long as the process
//! lives. So all settings are taken back after it, and the locks that it took for its session are released.

use super::custom_settings::on_peer;
use super::function_timeout::{self, Work};
use super::namesakes::{self, Namesake};
use super::needy_tables;
use super::shared_caches::{self, Turn};
use crate::pg::parse::{bytes, c_text, elements, quoted};
use crate::pg::rights::{self, User};
use crate::pg::{catalog, compat, role_settings, xact};
use core::cell::{Cell, OnceCell};
use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use pgrx::{pg_guard, pg_sys};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ffi::CString;

/// Only what the server has itself. Temporary objects come last: nobody else has made them, but names must not
/// mean something else because of them.
const PLAIN: &CStr = c"pg_catalog, pg_temp";

/// The database's path for an owner.
struct Path {
    /// Which changes it knows of.
    changes: u64,
    whole: CString,
    /// What he can rely on.
    safe: CString,
    /// The rest.
    open: Vec<pg_sys::Oid>,
    /// What others have there, once somebody has asked.
    namesakes: OnceCell<Vec<Namesake>>,
}

thread_local! {
    /// Whether this process' own path is [`PLAIN`].
    static IS_PLAIN: Cell<bool> = const { Cell::new(false) };
    /// What was found for owners.
    static KNOWN: RefCell<HashMap<pg_sys::Oid, Path>> = RefCell::new(HashMap::new());
    /// The table whose functions may be called now, or were last, if its owner's path lacks something.
    static LAST: Cell<Option<pg_sys::Oid>> = const { Cell::new(None) };
    /// Whether functions of users may be called now; after an ERROR, whether they could.
    static CALLS: Cell<bool> = const { Cell::new(false) };
    /// Whose they are, or were; 0 for those of a statement.
    static TABLE: Cell<pg_sys::Oid> = const { Cell::new(pg_sys::InvalidOid) };
    /// Whether that table's owner passes forced policies only as long as nothing can run a query.
    static PASSES: Cell<bool> = const { Cell::new(false) };
    /// Tables for which one has really been called, that may answer differently on each node.
    static HAVE_CALLED: RefCell<BTreeSet<u32>> = const { RefCell::new(BTreeSet::new()) };
    /// Whether the last call of one for this row has ended with an ERROR.
    static HAS_RAISED: Cell<bool> = const { Cell::new(false) };
    /// Whether functions were to be called that this process leaves to others.
    static LEFT: Cell<bool> = const { Cell::new(false) };
}

/// All settings as they are. What is set from here on holds until [`Self::restore`], or the end of a transaction
/// that fails.
#[derive(Debug)]
#[must_use]
pub(crate) struct Settings {
    level: i32,
    calls: bool,
    table: pg_sys::Oid,
    passes: bool,
    work: function_timeout::Before,
    /// `session_user`, where that is the nodes' superuser and not who has given a statement.
    session: Option<pg_sys::Oid>,
}

impl Settings {
    /// Before users' functions are called, within a transaction.
    pub(crate) fn keep() -> Self {
        super::large_objects::functions_begin();
        // SAFETY: counts a level up, which `restore` ends, or the abort of the transaction.
        let level = unsafe { pg_sys::NewGUCNestLevel() };
        Self {
            level,
            calls: CALLS.get(),
            table: TABLE.get(),
            passes: PASSES.get(),
            work: function_timeout::current(),
            session: (xact::is_applying() && !crate::ddl::applies_statement())
                .then(rights::session_role),
        }
    }

    /// Until they are restored, functions take this role for the session's: one with its owner's rights may ask so whom
    /// it serves.
    fn serve(&self, role: pg_sys::Oid) {
        if self.session.is_some() && !leaves_functions() {
            rights::set_session_role(role);
        }
    }

    /// Takes back what has been set since, also within levels that have begun later.
    pub(crate) fn restore(self) {
        // While it is still known whose functions are to blame.
        super::large_objects::check_functions();
        if TABLE.get() != pg_sys::InvalidOid && !crate::ddl::applies_statement() {
            xact::check_left_behind();
        }
        // SAFETY: the level was begun by `keep` in this transaction, and is ended once.
        unsafe { pg_sys::AtEOXact_GUC(false, self.level) }
        on_peer::level_ended(self.level);
        if let Some(role) = self.session {
            rights::set_session_role(role);
        }
        CALLS.set(self.calls);
        TABLE.set(self.table);
        PASSES.set(self.passes);
        function_timeout::resume(self.work);
    }
}

/// Whether this process leaves functions of users to others.
static LEAVES: AtomicBool = AtomicBool::new(false);

/// From now on this process calls no functions of users, or does again: everybody waits for a receiver, and nobody knows
/// how long they take.
pub(crate) fn leave_functions(leaves: bool) {
    LEAVES.store(leaves, Relaxed);
}

/// Whether it does.
pub(crate) fn leaves_functions() -> bool {
    LEAVES.load(Relaxed)
}

/// Before functions of users are called: an ERROR where they are left to others.
pub(crate) fn refuse_left() {
    if leaves_functions() {
        LEFT.set(true);
        crate::pg::bgworker::leave_to_worker();
    }
}

/// As long as it lives, functions are [left](leave_functions) in any process.
pub(super) struct Refused(bool);

impl Refused {
    pub(super) fn begin() -> Self {
        Self(LEAVES.swap(true, Relaxed))
    }
}

impl Drop for Refused {
    fn drop(&mut self) {
        leave_functions(self.0);
    }
}

/// After an ERROR: whether it was that one.
pub(crate) fn has_left_functions() -> bool {
    LEFT.take()
}

/// A transaction begins: nothing has been called in it.
pub(crate) fn forget_calls() {
    function_timeout::forget();
    needy_tables::begin();
    calls_ended();
}

/// What fails from here on is no function's fault, until others may be called.
pub(crate) fn calls_ended() {
    CALLS.set(false);
    TABLE.set(pg_sys::InvalidOid);
    PASSES.set(false);
    HAS_RAISED.set(false);
}

/// The call of a user's function ends, perhaps with an ERROR.
pub(crate) fn note_end(raises: bool) {
    HAS_RAISED.set(raises);
}

/// After an ERROR while a row was applied: whether it has come out of such a call, and so says what its author likes.
pub(crate) fn has_raised() -> bool {
    HAS_RAISED.get()
}

/// Runs `work`, in which functions of users may be called.
pub(crate) fn calling<R>(work: impl FnOnce() -> R) -> R {
    let (before, under_way) = (CALLS.replace(true), function_timeout::current());
    function_timeout::begin(Work::Search, core::ptr::null_mut());
    let result = work();
    function_timeout::resume(under_way);
    CALLS.set(before);
    result
}

/// After an ERROR while a transaction was applied: whether a function of a user may have raised it, with whatever
/// SQLSTATE he likes.
pub(crate) fn may_be_of_user() -> bool {
    CALLS.get()
}

/// Likewise: the table whose function that would be, or 0. No other one's indexes are to blame.
pub(crate) fn called_for() -> u32 {
    TABLE.get().to_u32()
}

/// Such a function is called now.
pub(crate) fn note_call() {
    if called_for() != 0 {
        HAVE_CALLED.with_borrow_mut(|tables| tables.insert(called_for()));
    }
}

/// After an ERROR with any SQLSTATE: whether functions of that table may have raised it, or brought it about by their answers.
pub(crate) fn may_be_to_blame() -> bool {
    HAVE_CALLED.with_borrow(|tables| tables.contains(&called_for())) && !super::error::is_missing()
}

/// The same as [`may_be_of_user`], and it is no error of this node or its rows: then the function is what fails.
pub(crate) fn may_have_failed(sqlstate: &[u8; 5]) -> bool {
    // Integrity, rolled back, resources, not available, operator's intervention, system, damaged.
    const OTHERS: [&[u8]; 8] = [b"23", b"40", b"53", b"55", b"57", b"58", b"XX001", b"XX002"];
    may_be_of_user() && !OTHERS.iter().any(|class| sqlstate.starts_with(class))
}

/// Releases what functions of tables have locked for their session, which has no end here. With such a lock the
/// server could refuse to prepare what this node has promised to commit.
pub(crate) fn release_locks() {
    // SAFETY: releases advisory locks of this process, of which it takes none itself.
    unsafe { pg_sys::LockReleaseSession(pg_sys::USER_LOCKMETHOD as u16) }
}

/// How often roles, schemas or the owner of the database have changed.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// From now on this process finds nothing without its schema, unless it calls functions of a table.
pub(crate) fn begin() {
    if !IS_PLAIN.replace(true) {
        crate::pg::bgworker::set_config(c"search_path", PLAIN);
    }
}

/// Before functions of a table are called: takes the path that they need and the writer's custom settings, until these
/// settings are restored. Returns as whom to call them.
///
/// # Safety
/// Inside a transaction; the table is open.
pub(crate) unsafe fn caller(table: pg_sys::Relation, until: &Settings) -> User {
    CALLS.set(true);
    // Where functions are left to others, none of this table takes part in a row.
    if !leaves_functions() {
        role_settings::follow_database();
        function_timeout::begin(Work::Row, table);
        on_peer::set(until.level);
    }
    // SAFETY: the caller's promise.
    let (relid, owner) = unsafe { ((*table).rd_id, (*(*table).rd_rel).relowner) };
    TABLE.set(relid);
    let needy = needy_tables::meet(relid, owner);
    shared_caches::begin(Turn { owner, is_needy: needy });
    with_path(owner, |path| {
        LAST.set((!path.open.is_empty()).then_some(relid));
        set(if needy { &path.whole } else { &path.safe });
    });
    let user = if needy { User::nobody() } else { User::confined(owner) };
    until.serve(user.role());
    user
}

/// Takes the path that the owner of a table can rely on, until what it returns is restored.
pub(crate) fn adopt(table: pg_sys::Oid, work: Work) -> Settings {
    role_settings::follow_database();
    let (before, owner) = (Settings::keep(), User::of_owner(table).role());
    CALLS.set(true);
    TABLE.set(table);
    PASSES.set(false);
    function_timeout::begin(work, core::ptr::null_mut());
    LAST.set(None);
    shared_caches::begin(Turn { owner, is_needy: false });
    with_path(owner, |path| set(&path.safe));
    before.serve(owner);
    before
}

/// Who puts rows into indexes. The server names the value of a duplicate only to whom no policy binds, and that is how
/// a row is found in which nodes differ.
pub(crate) fn to_see_duplicates(caller: User) -> User {
    PASSES.set(!shared_caches::may_be_called());
    if PASSES.get() { caller.past_policies() } else { caller }
}

/// A function of the server that may run queries is prepared: these would see all behind other owners' views.
pub(crate) fn may_run_queries() {
    if PASSES.get() {
        rights::force_policies(true);
    }
}

/// Calls functions of a table, in a process that applies rows.
///
/// # Safety
/// Inside a transaction; the table is open.
pub(crate) unsafe fn call<R>(table: pg_sys::Relation, work: impl FnOnce() -> R) -> R {
    refuse_left();
    let before = Settings::keep();
    // SAFETY: the caller's promise.
    let caller = unsafe { caller(table, &before) };
    function_timeout::search();
    let result = rights::acting_as(caller, work);
    before.restore();
    result
}

/// After an error while rows were applied: whether they may be taken if the same is tried again at once, because
/// a function has not found what it names.
pub(crate) fn is_worth_another_try(sqlstate: &[u8; 5]) -> bool {
    let Some(table) = LAST.take().filter(|last| *last == TABLE.get()) else { return false };
    // A function, a table or another object does not exist.
    let is_missing = matches!(sqlstate, b"42883" | b"42P01" | b"42704");
    (is_missing || sqlstate == b"42501") && needy_tables::failed(table, is_missing)
}

/// An object on an owner's whole path that may be found in the place of another one, of a role that `is_foreign`.
pub(super) fn namesake(
    owner: pg_sys::Oid,
    is_foreign: impl Fn(pg_sys::Oid) -> bool,
) -> Option<Namesake> {
    with_path(owner, |path| {
        let all = path.namesakes.get_or_init(|| {
            let before_catalog =
                names(path.whole.to_bytes()).iter().skip(1).any(|name| name == b"pg_catalog");
            namesakes::find(&path.open, &others(owner), before_catalog)
        });
        all.iter().copied().find(|one| is_foreign(one.owner))
    })
}

/// Grows with all that a [`Path`] depends on.
fn changes() -> u64 {
    CHANGES.load(Relaxed) + role_settings::changes()
}

fn with_path<R>(owner: pg_sys::Oid, work: impl FnOnce(&Path) -> R) -> R {
    let changes = changes();
    KNOWN.with_borrow_mut(|known| {
        if known.get(&owner).is_none_or(|path| path.changes != changes) {
            register();
            known.insert(owner, Path::of(owner));
        }
        work(&known[&owner])
    })
}

/// The path that is in force.
pub(crate) fn current() -> &'static CStr {
    // SAFETY: the variable of a setting, a C string that lives until the setting changes.
    unsafe { CStr::from_ptr(pg_sys::namespace_search_path) }
}

fn set(path: &CStr) {
    if current() == path {
        return;
    }
    // SAFETY: within the level of some `Settings`, at which nothing else is set; both are C strings.
    unsafe {
        pg_sys::set_config_option(
            c"search_path".as_ptr(),
            path.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            0,
            false,
        )
    };
}

impl Path {
    fn of(owner: pg_sys::Oid) -> Self {
        // Whatever changes from here on makes it look again.
        let changes = changes();
        let given = if IS_PLAIN.get() {
            role_settings::path_of_database()
        } else {
            // SAFETY: the setting exists; its value is a C string that is copied at once.
            unsafe { bytes(pg_sys::GetConfigOptionResetString(c"search_path".as_ptr())) }
        };
        let others = others(owner);
        let in_use = in_use(&others);
        let (mut whole, mut safe, mut open) = (Vec::new(), Vec::new(), Vec::new());
        for name in names(&given) {
            let name = match &name[..] {
                // SAFETY: null if the role is gone; a copy.
                b"$user" => unsafe { bytes(pg_sys::GetUserNameFromId(owner, true)) },
                b"pg_temp" => continue,
                _ => name,
            };
            // SAFETY: a catalog look-up.
            let schema = unsafe { pg_sys::get_namespace_oid(c_text(&name).as_ptr(), true) };
            // Its session creates in a temporary one without any right to it.
            // SAFETY: likewise.
            let is_temporary = || unsafe { pg_sys::isAnyTempNamespace(schema) };
            if schema == pg_sys::InvalidOid
                || is_temporary()
                || whole.contains(&(quoted(&name), schema))
            {
                continue;
            }
            whole.push((quoted(&name), schema));
            // Who owns it can give himself the right again.
            // SAFETY: the schema exists.
            let creates = |role: &_| unsafe {
                compat::may_create_in_schema(schema, *role)
                    || compat::is_owner_of_schema(schema, *role)
            };
            if !in_use.iter().any(creates) && !namesakes::has_objects_of(schema, &others) {
                safe.push((quoted(&name), schema));
            } else {
                open.push(schema);
            }
        }
        let path = |found: Vec<(Vec<u8>, pg_sys::Oid)>, role| {
            // SAFETY: catalog look-ups of schemas that exist.
            let may_use_any =
                found.iter().any(|(_, schema)| unsafe { compat::may_use_schema(*schema, role) });
            let mut schemas: Vec<_> = found.into_iter().map(|(name, _)| name).collect();
            // In the first place `current_schema()` would make it, and the transaction could not be prepared.
            if !may_use_any {
                schemas.insert(0, b"pg_catalog".to_vec());
            }
            schemas.push(b"pg_temp".to_vec());
            c_text(&schemas.join(&b", "[..]))
        };
        let (whole, safe) = (path(whole, User::nobody().role()), path(safe, owner));
        Self { changes, whole, safe, open, namesakes: OnceCell::new() }
    }
}

/// The schemas in a value of `search_path`.
fn names(path: &[u8]) -> Vec<Vec<u8>> {
    let mut path = c_text(path).into_bytes_with_nul();
    let mut names = core::ptr::null_mut();
    // SAFETY: the function writes into our copy, into which the names point; the server has accepted the value.
    unsafe {
        let separator = b',' as core::ffi::c_char;
        pg_sys::SplitIdentifierString(path.as_mut_ptr().cast(), separator, &raw mut names);
        elements::<core::ffi::c_char>(names).into_iter().map(|name| bytes(name)).collect()
    }
}

/// Roles that cannot act as this one. Also the server's own: what a member has made as one of them outlasts his membership.
fn others(owner: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    let mut found = catalog::roles();
    // SAFETY: inside a transaction; catalog look-ups.
    found.retain(|role| unsafe { !pg_sys::has_privs_of_role(*role, owner) });
    found
}

/// Those of them as which somebody may act now: the server's own ones only by a member, who need not inherit from them.
fn in_use(others: &[pg_sys::Oid]) -> Vec<pg_sys::Oid> {
    let (mut users, own): (Vec<_>, Vec<_>) =
        others.iter().copied().partition(|role| role.to_u32() >= pg_sys::FirstNormalObjectId);
    // SAFETY: inside a transaction; catalog look-ups.
    let is_member = |user, role| unsafe { pg_sys::is_member_of_role_nosuper(user, role) };
    // In this order: the server remembers the roles of one member at a time.
    let roles_of = |user| own.iter().copied().filter(move |role| is_member(user, *role));
    let used: BTreeSet<u32> =
        users.iter().copied().flat_map(roles_of).map(pg_sys::Oid::to_u32).collect();
    // Who becomes that one does so through the owner of the database: if he is trusted, so are they.
    let is_trusted = |role: &u32| {
        *role == pg_sys::ROLE_PG_DATABASE_OWNER && !others.contains(&rights::owner_of_database())
    };
    users.extend(used.into_iter().filter(|role| !is_trusted(role)).map(pg_sys::Oid::from));
    users
}

fn register() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if REGISTERED.swap(true, Relaxed) {
        return;
    }
    use pg_sys::SysCacheIdentifier as Cache;
    let rights = [Cache::AUTHMEMROLEMEM, Cache::AUTHOID, Cache::DATABASEOID, Cache::NAMESPACEOID];
    // What is made in a schema may become visible long after the right to make it has gone.
    let objects = [
        Cache::PROCOID,
        Cache::OPEROID,
        Cache::TYPEOID,
        Cache::RELNAMENSP,
        Cache::COLLOID,
        Cache::TSCONFIGOID,
        Cache::TSDICTOID,
    ];
    for cache in rights.into_iter().chain(objects) {
        // SAFETY: the callback lives as long as the process and touches only a counter and a flag.
        unsafe {
            let none = pg_sys::Datum::from(0);
            pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(changed), none);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn changed(_arg: pg_sys::Datum, cache: i32, hash: u32) {
    if hash == 0 && shared_caches::is_forgetting() {
        return;
    }
    CHANGES.fetch_add(1, Relaxed);
    if cache == pg_sys::SysCacheIdentifier::PROCOID as i32 {
        needy_tables::function_changed();
    }
}
