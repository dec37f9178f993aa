//! What every node does by itself, in several transactions: building an index and taking one out of
//! use. The steps are the server's own (`DefineIndex` and `index_drop` with CONCURRENTLY).

use super::super::{applying, context, permission_checks};
use super::roles::{self, Roles};
use super::{detach, duplicates, lenience};
use crate::ddl::permission_checks::{Right, check};
use crate::pg::index_state::IndexState;
use crate::pg::parse::{c_text, elements, look_up, parse_one, tag};
use crate::pg::{lockwait, proc, rights, session, shmem, sqlrun, xact};
use mtm_logrep::ddl::{Flags, Message, Statement};
use pgrx::pg_sys::{self, NodeTag};
use pgrx::{PgSqlErrorCode, ereport};
use std::cell::{Cell, RefCell};
use std::ffi::CStr;

/// How often to look whether a replicated step has arrived, in microseconds.
const LOOK_US: u64 = 10_000;
/// For how long a valid index may be one to which that step has not happened yet, in microseconds.
const ARRIVES_US: u64 = 1_000_000;

/// A step of another node's statement, and whose it is.
type Origin = (Statement, Roles);

thread_local! {
    /// What waits for [`complete`].
    static LENIENT: Cell<Option<(pg_sys::Oid, Option<Origin>)>> = const { Cell::new(None) };
    /// What this session says to be complete.
    static NOTED: RefCell<Vec<pg_sys::Oid>> = const { RefCell::new(Vec::new()) };
    /// Who had the names in the step when its origin began with it here.
    static ROLES: Cell<Option<Roles>> = const { Cell::new(None) };
}

/// Does this node's part of a peer's statement. Outside a transaction, in a session of that peer's,
/// which stays connected as long as the statement runs.
pub(crate) fn perform(payload: &[u8]) {
    session::leave_last_connections();
    let message = Message::decode(payload);
    if matches!(message, Ok(Message::End)) {
        return transaction(complete);
    }
    let Ok(Message::Statement(statement)) = message else {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "not a step of a statement");
    };
    ROLES.set(ROLES.get().or_else(|| transaction(|| Roles::named_in(&statement))));
    if statement.text.is_empty() {
        return;
    }
    let text = c_text(&statement.text);
    // What the origin has replicated before is committed here in a moment.
    while let Some((step, table, partition)) = transaction(|| read_detach(&text)) {
        match step {
            detach::Step::Finalize => return detach::hold_for_others(statement, table, partition),
            detach::Step::Leave if detach::wait_for_queries(table, partition) => return,
            detach::Step::Leave => pause(),
        }
    }
    let look = || {
        let (step, index) = transaction(|| read(&text));
        let found =
            index.and_then(|index| Some((index, transaction(|| IndexState::of(index))?.valid)));
        (step == NodeTag::T_DropStmt, found)
    };
    let mut since = proc::now();
    let (index, is_drop, table, roles) = loop {
        match look() {
            (true, None) => return,
            (_, None) => since = proc::now(),
            (_, Some((_, true))) if proc::now().since(since) < ARRIVES_US || !serves() => {}
            (is_drop, Some((index, valid))) => {
                let table = lock_table(index);
                // Whoever had the lock may have completed it, or given its name to another one.
                let is_same = look().1 == Some((index, valid));
                if is_same && !valid {
                    // The one of that name here may be somebody else's.
                    let right = if is_drop { Right::Drop } else { Right::Rebuild };
                    let roles = transaction(|| {
                        let roles = roles_of(&statement);
                        check(index, right, context::role(&statement.current_user));
                        roles
                    });
                    break (index, is_drop, table, roles);
                }
                unlock(table, pg_sys::ShareUpdateExclusiveLock);
                // Something has rebuilt it here meanwhile. The last step copes with a valid one.
                if is_same {
                    return;
                }
            }
        }
        pause();
    };
    if is_drop {
        retire(index, table);
    } else {
        let is_lenient = statement.flags.has(Flags::LENIENT);
        build_locked(index, table, Some((statement, roles)), is_lenient);
    }
}

/// The roles of a step, which have its names until the transaction ends.
fn roles_of(step: &Statement) -> Roles {
    // A node that was catching up may not have had them then.
    let roles = ROLES.get().or_else(|| Roles::named_in(step)).unwrap_or_else(|| roles::renamed());
    // A renaming that is over on the origin may have been only prepared here.
    roles.lock();
    roles.require(Roles::named_in(step));
    roles
}

fn pause() {
    proc::wait(None, Some(LOOK_US));
    proc::check_interrupts();
}

/// Whether this node has caught up with the others.
fn serves() -> bool {
    shmem::node(|state| state.node().is_some_and(|node| node.serves()))
}

/// What a step does to a partition, if it does, with the partitioned table and the partition.
fn read_detach(text: &CStr) -> Option<(detach::Step, pg_sys::Oid, pg_sys::Oid)> {
    // SAFETY: the text outlives the tree, which is the parser's.
    unsafe {
        let (step, table, partition) = detach::read((*parse_one(text)?).stmt)?;
        Some((step, look_up(table), look_up(partition)))
    }
}

/// What a step is and which index it is about.
fn read(text: &CStr) -> (NodeTag, Option<pg_sys::Oid>) {
    // SAFETY: the text outlives the tree, which is the parser's.
    unsafe {
        parse_one(text).map_or((NodeTag::T_Invalid, None), |raw| {
            let stmt = (*raw).stmt;
            (tag(stmt), target(stmt))
        })
    }
}

/// Runs `body` between two transactions of a statement that must not be in a transaction block.
pub(super) fn between_transactions(body: impl FnOnce()) {
    // SAFETY: as the server does in the middle of such a statement.
    unsafe {
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
        pg_sys::CommitTransactionCommand();
        body();
        pg_sys::StartTransactionCommand();
    }
}

pub(super) fn transaction<R>(body: impl FnOnce() -> R) -> R {
    xact::begin();
    let result = body();
    xact::commit();
    result
}

/// Builds an invalid index beside those who write. Afterwards it is complete and stays so, and still
/// invalid. Until [`forget_complete`] or an ERROR, others know that it is. If it `is_lenient`, that takes [`complete`].
pub(super) fn build(index: pg_sys::Oid, is_lenient: bool) {
    let table = lock_table(index);
    // It may have got another owner during the wait.
    transaction(|| check(index, Right::Reindex, rights::User::current().role()));
    build_locked(index, table, None, is_lenient);
}

/// The same, and gives back the lock on its table.
fn build_locked(
    index: pg_sys::Oid,
    table: pg_sys::LockRelId,
    origin: Option<Origin>,
    is_lenient: bool,
) {
    // Another statement may be about to make valid what it has built: that must not be emptied.
    let (is_built, is_doubtful) = transaction(|| {
        let (state, is_doubtful) = (keep_name(index), lenience::is_granted(index));
        (state.valid || state.ready && (is_doubtful || is_complete(index)), is_doubtful)
    });
    let is_lenient = is_lenient && !is_built && !is_doubtful;
    let oldest = match is_built {
        // SAFETY: inside a transaction.
        true => transaction(|| unsafe { (*pg_sys::GetTransactionSnapshot()).xmin }),
        false => fill(index, table, origin.as_ref(), is_lenient),
    };
    if is_lenient {
        transaction(|| await_writers(table.relId));
        LENIENT.set(Some((index, origin)));
    } else {
        if is_doubtful {
            transaction(|| enforce(index, origin.as_ref()));
        }
        transaction(|| note_complete(index));
    }
    unlock(table, pg_sys::ShareUpdateExclusiveLock);
    // SAFETY: in a transaction without a snapshot, so that nobody waits for this one meanwhile.
    transaction(|| unsafe { pg_sys::WaitForOlderSnapshots(oldest, false) });
}

/// Waits for those who may have written while the index lacked rows: other nodes must be lenient until they commit.
pub(super) fn await_writers(table: pg_sys::Oid) {
    // SAFETY: no catalog is being read. Who builds another index would wait for that snapshot.
    unsafe { pg_sys::InvalidateCatalogSnapshot() };
    let table = pg_sys::LockRelId { relId: table, dbId: xact::my_database().into() };
    wait_for_lockers(&table, pg_sys::ShareLock);
}

/// All nodes have built the index that this session has left lenient, if any. Inside a transaction.
pub(super) fn complete() {
    if let Some((index, origin)) = LENIENT.take() {
        enforce(index, origin.as_ref());
        note_complete(index);
        lenience::forget();
    }
}

/// From now on a unique index refuses duplicates; an ERROR if it has some. Inside a transaction.
pub(super) fn enforce(index: pg_sys::Oid, origin: Option<&Origin>) {
    if !lenience::end(index) {
        return;
    }
    let table = table_of(index);
    // SAFETY: inside a transaction any OID can be locked, also one that is gone by then.
    unsafe { pg_sys::LockRelationOid(table, pg_sys::AccessShareLock.cast_signed()) };
    if !keep_name(index).ready {
        dropped_meanwhile();
    }
    // SAFETY: both are locked, and it is ready.
    with_settings(origin, || unsafe { duplicates::refuse(table, index) });
}

/// With a snapshot, and with the settings of `origin`, if any: expressions may read them.
fn with_settings(origin: Option<&Origin>, body: impl FnOnce()) {
    let Some((origin, roles)) = origin else { return sqlrun::with_snapshot(body) };
    applying::as_schema_change(|| {
        crate::rows::large_objects::functions_begin();
        context::within(&roles.put_into(origin), false, || {
            // Not locked: who renames them would wait for the whole build.
            roles.require(Some(Roles::current()));
            sqlrun::with_snapshot(body);
        });
    });
}

/// Puts all rows into the index. Snapshots that are older than what it returns may see others.
fn fill(
    index: pg_sys::Oid,
    table: pg_sys::LockRelId,
    origin: Option<&Origin>,
    is_lenient: bool,
) -> pg_sys::TransactionId {
    let is_new = transaction(|| prepare(index));
    // Who writes knows of the index from here on, and who has read a former one is done with it.
    let others = if is_new { pg_sys::ShareLock } else { pg_sys::AccessExclusiveLock };
    transaction(|| wait_for_lockers(&table, others));
    transaction(|| {
        with_settings(origin, || {
            empty(index);
            // SAFETY: invalid and not kept up to date by anybody; the table is locked.
            unsafe { pg_sys::index_concurrently_build(table.relId, index) };
        });
        if is_lenient {
            lenience::grant(index);
        }
    });
    transaction(|| wait_for_lockers(&table, pg_sys::ShareLock));
    let mut oldest = pg_sys::TransactionId::from(0);
    transaction(|| {
        with_settings(origin, || {
            // SAFETY: the snapshot is taken after the wait, is active, and is given back here.
            unsafe {
                let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetTransactionSnapshot());
                pg_sys::PushActiveSnapshot(snapshot);
                pg_sys::validate_index(table.relId, index, snapshot);
                oldest = (*snapshot).xmin;
                pg_sys::PopActiveSnapshot();
                pg_sys::UnregisterSnapshot(snapshot);
            }
        });
    });
    oldest
}

/// Until this transaction ends nobody renames the index, drops it or makes it valid. Returns what it is like.
pub(super) fn keep_name(index: pg_sys::Oid) -> IndexState {
    // SAFETY: a lock of this transaction, which keeps no reader or writer waiting.
    unsafe { pg_sys::LockRelationOid(index, pg_sys::ShareUpdateExclusiveLock as i32) };
    IndexState::of(index).unwrap_or_else(|| dropped_meanwhile())
}

/// The ERROR for an index that another session has dropped in the middle of this statement.
pub(super) fn dropped_meanwhile() -> ! {
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "the index was dropped meanwhile"
    );
}

/// Takes an invalid index out of use beside those who read and write, and gives back the lock on its table.
fn retire(index: pg_sys::Oid, table: pg_sys::LockRelId) {
    transaction(|| wait_for_lockers(&table, pg_sys::AccessExclusiveLock));
    // SAFETY: invalid, and no query that has begun before uses it.
    let set_dead = || unsafe { pg_sys::index_concurrently_set_dead(table.relId, index) };
    transaction(|| sqlrun::with_snapshot(set_dead));
    transaction(|| wait_for_lockers(&table, pg_sys::AccessExclusiveLock));
    unlock(table, pg_sys::ShareUpdateExclusiveLock);
}

/// Keeps other changes away from the index's table until [`unlock`], or until an ERROR.
fn lock_table(index: pg_sys::Oid) -> pg_sys::LockRelId {
    let table = transaction(|| table_of(index));
    // SAFETY: a variable of this process.
    let mut id = pg_sys::LockRelId { relId: table, dbId: unsafe { pg_sys::MyDatabaseId } };
    let mode = pg_sys::ShareUpdateExclusiveLock as i32;
    // SAFETY: a lock of the session, which needs a transaction while it waits.
    transaction(|| unsafe { pg_sys::LockRelationIdForSession(&raw mut id, mode) });
    id
}

/// The table of an index that need not be locked.
pub(super) fn table_of(index: pg_sys::Oid) -> pg_sys::Oid {
    // SAFETY: a catalog look-up.
    match unsafe { pg_sys::IndexGetRelation(index, true) } {
        pg_sys::InvalidOid => dropped_meanwhile(),
        table => table,
    }
}

fn unlock(mut table: pg_sys::LockRelId, mode: u32) {
    // SAFETY: taken by `lock_table`.
    transaction(|| unsafe {
        pg_sys::UnlockRelationIdForSession(&raw mut table, mode as i32);
    });
}

/// Waits for all transactions that hold a lock on the table that conflicts with `mode`. Nobody waits
/// for this process meanwhile.
pub(super) fn wait_for_lockers(table: &pg_sys::LockRelId, mode: u32) {
    // SAFETY: inside a transaction without a snapshot.
    unsafe { pg_sys::WaitForLockers(lockwait::tag_of(table.relId), mode as i32, false) };
}

/// Gives an invalid index the state that one has that was just created. Returns whether it was.
fn prepare(index: pg_sys::Oid) -> bool {
    let state = IndexState::of(index).unwrap_or_else(|| dropped_meanwhile());
    if state.live && !state.ready {
        return true;
    }
    let cache = pg_sys::SysCacheIdentifier::INDEXRELID as i32;
    // SAFETY: as `index_set_state_flags` changes the same columns of a copy of the row.
    unsafe {
        let lock = pg_sys::RowExclusiveLock as i32;
        let catalog = pg_sys::table_open(pg_sys::IndexRelationId, lock);
        let row = pg_sys::SearchSysCacheCopy(cache, index.into(), NONE, NONE, NONE);
        let form = &mut *pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_index>();
        (form.indisvalid, form.indisready, form.indislive) = (false, false, true);
        sqlrun::with_snapshot(|| pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row));
        pg_sys::table_close(catalog, lock);
        pg_sys::CacheInvalidateRelcacheByRelid(pg_sys::IndexGetRelation(index, false));
    }
    false
}

const NONE: pg_sys::Datum = pg_sys::Datum::null();

/// Removes what an earlier attempt has left in the index's file.
fn empty(index: pg_sys::Oid) {
    let lock = pg_sys::RowExclusiveLock as i32;
    // SAFETY: nobody reads or writes an index in this state; the build begins with an empty file.
    unsafe {
        let relation = pg_sys::index_open(index, lock);
        let fork = pg_sys::ForkNumber::MAIN_FORKNUM;
        if pg_sys::RelationGetNumberOfBlocksInFork(relation, fork) > 0 {
            pg_sys::RelationTruncate(relation, 0);
        }
        pg_sys::index_close(relation, lock);
    }
}

/// The lock that says that an index is complete here: shared by the sessions that have built it, as long
/// as they are connected.
fn completeness(index: pg_sys::Oid) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        // SAFETY: a variable of this process.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: index.to_u32(),
        locktag_field3: 0,
        // Users' own advisory locks have 1 or 2 here.
        locktag_field4: 3,
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
    }
}

pub(super) fn note_complete(index: pg_sys::Oid) {
    let (tag, mode) = (completeness(index), pg_sys::ShareLock as i32);
    // SAFETY: a lock of the session, which nobody excludes for longer than a moment.
    unsafe { pg_sys::LockAcquire(&raw const tag, mode, true, false) };
    NOTED.with_borrow_mut(|noted| noted.push(index));
}

/// After an ERROR, which such locks would outlast.
pub(super) fn forget_all_complete() {
    NOTED.take().into_iter().for_each(forget_complete);
    LENIENT.take();
    lenience::forget();
}

pub(super) fn forget_complete(index: pg_sys::Oid) {
    NOTED.with_borrow_mut(|noted| noted.retain(|noted| *noted != index));
    let (tag, mode) = (completeness(index), pg_sys::ShareLock as i32);
    // SAFETY: taken by `note_complete`.
    unsafe { pg_sys::LockRelease(&raw const tag, mode, true) };
}

/// Waits until nobody says any more that it is complete.
pub(super) fn await_forgotten(index: pg_sys::Oid) {
    let (tag, mode) = (completeness(index), pg_sys::ExclusiveLock as i32);
    // SAFETY: inside a transaction; given back at once.
    unsafe {
        pg_sys::LockAcquire(&raw const tag, mode, false, false);
        pg_sys::LockRelease(&raw const tag, mode, false);
    }
}

/// Whether a session of the statement's origin has built this index here.
pub(super) fn is_complete(index: pg_sys::Oid) -> bool {
    let (tag, mode) = (completeness(index), pg_sys::ExclusiveLock as i32);
    // SAFETY: does not wait; given back at once.
    unsafe {
        let got = pg_sys::LockAcquire(&raw const tag, mode, false, true);
        if got == pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL {
            return true;
        }
        pg_sys::LockRelease(&raw const tag, mode, false);
    }
    false
}

/// The index that a step is about, if it exists.
///
/// # Safety
/// `stmt` is a statement of the parser.
pub(super) unsafe fn target(stmt: *const pg_sys::Node) -> Option<pg_sys::Oid> {
    // SAFETY: read as what its tag says.
    let name = unsafe {
        match tag(stmt) {
            NodeTag::T_ReindexStmt => (*stmt.cast::<pg_sys::ReindexStmt>()).relation,
            NodeTag::T_DropStmt => {
                let objects = (*stmt.cast::<pg_sys::DropStmt>()).objects;
                let [names] = elements::<pg_sys::List>(objects)[..] else { return None };
                pg_sys::makeRangeVarFromNameList(names)
            }
            _ => return None,
        }
    };
    // SAFETY: the parser's name.
    let index = unsafe { permission_checks::named(name) };
    (index != pg_sys::InvalidOid).then_some(index)
}
