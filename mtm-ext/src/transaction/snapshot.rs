//! Readers wait for what this node has promised to commit (specs/adr/0123), and their snapshots show it.
//!
//! The server takes a statement's snapshot before it calls any hook. So the snapshot is brought up to date in
//! place, before anything is read with it: whoever holds it has the new contents. Its `xmin` stays as it
//! was. It is only a shortcut for "ended before", so an older one is as right, and the heap in which the server
//! orders snapshots by it stays in order.
//!
//! A query waits only for what changes its own rows. Before a function or a scan with [`runtime_keys`] reads others with
//! the same snapshot, that comes to show more of what was promised when it was taken.

use super::partial_snapshots::{self, Partial};
use super::{runtime_keys, statement_hooks, values_lists};
use crate::guc;
use crate::pg::callbacks::Postponed;
use crate::pg::parse::{cells, is_explain_analyze, look_up, written_relations};
use crate::pg::{callbacks, catalog, next_hook, rights, shmem, sqlrun, timeouts, unguarded};
use crate::rows::lookups::{self, Places};
use core::cell::{Cell, RefCell};
use core::ffi::{CStr, c_int};
use core::sync::atomic::Ordering;
use mtm_node::reach::{Reach, Reads};
use mtm_node::snapshot::Contents;
use pgrx::pg_sys::{self, NodeTag, TransactionId};

/// Something reads with this snapshot: it stays what it is, also for functions that read with that of the
/// query that calls them. A copy begins with 0, and the server uses the field in its own variables only.
const USED: u64 = u64::MAX;
/// The first query with this snapshot names nothing to wait for. It prepares its functions, and has not read yet.
const BEGINS: u64 = USED - 1;
/// It is one of the [`partial_snapshots`].
const PARTIAL: u64 = USED - 2;
/// Nothing has read with it, and its statement is going to run a query with a copy. The planner may read before that.
const ORIGINAL: u64 = USED - 3;
/// Copies of this snapshot stay what it is. They keep its `speculativeToken`, which only dirty snapshots use.
const WITH_COPIES: u32 = u32::MAX;
/// The server's functions that read tables which no plan names, with the snapshot of their caller, or hand that on.
pub(crate) const READERS: [u32; 12] = [
    pg_sys::F_QUERY_TO_XML,
    pg_sys::F_QUERY_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_TABLE_TO_XML,
    pg_sys::F_TABLE_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_SCHEMA_TO_XML,
    pg_sys::F_SCHEMA_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_DATABASE_TO_XML,
    pg_sys::F_DATABASE_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_TS_STAT_TEXT,
    pg_sys::F_TS_STAT_TEXT_TEXT,
    pg_sys::F_TS_REWRITE_TSQUERY_TEXT,
    pg_sys::F_PG_EXPORT_SNAPSHOT,
];
/// Those that look for a large object.
const OF_LARGE_OBJECTS: [u32; 6] = [
    pg_sys::F_LO_PUT,
    pg_sys::F_LO_UNLINK,
    pg_sys::F_LO_OPEN,
    pg_sys::F_LO_GET_OID.to_u32(),
    pg_sys::F_LO_GET_OID_INT8_INT4,
    pg_sys::F_LO_EXPORT,
];
/// Any table.
pub const ALL: u64 = u64::MAX;

static mut PREVIOUS: pg_sys::ExecutorStart_hook_type = None;

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::pg_sys;

    unsafe extern "C-unwind" {
        /// `storage/predicate.h`.
        pub(super) fn ReleasePredicateLocks(is_commit: bool, is_read_only_safe: bool);
        /// `storage/predicate.h`.
        pub(super) fn GetSerializableTransactionSnapshot(
            snapshot: pg_sys::Snapshot,
        ) -> pg_sys::Snapshot;
    }
}

thread_local! {
    /// So many promises had been given when this process looked last, and nothing was left of them; and when the client's
    /// statement had begun.
    static KNOWN: Cell<(u64, pg_sys::TimestampTz)> = const { Cell::new((0, 0)) };
    /// The transaction whose one snapshot stays as it is.
    static SETTLED: Cell<u32> = const { Cell::new(0) };
    /// The one that has prepared a function which [`reads_directly`]. PL/pgSQL does not prepare it again for later statements.
    static DIRECT: Cell<u32> = const { Cell::new(0) };
    /// How often one was prepared that [`may_read`].
    static PREPARED: Cell<u64> = const { Cell::new(0) };
}

/// Installs the hook. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
    }
}

/// A plain frame, so that errors of the server pass through it as they are.
unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        let mut later = Places::default();
        let is_first =
            flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0 && before_query(desc, &mut later);
        if is_first {
            (*(*desc).snapshot).snapXactCompletionCount = BEGINS;
        }
        let prepared = PREPARED.get();
        next_hook::start(PREVIOUS, desc, flags);
        if is_first && (*(*desc).snapshot).snapXactCompletionCount == BEGINS {
            (*(*desc).snapshot).snapXactCompletionCount = USED;
            before_first_row(desc);
        }
        if (*(*desc).plannedstmt).parallelModeNeeded {
            before_workers(desc, PREPARED.get() != prepared);
        }
        if later != Places::default() && is_partial((*desc).snapshot) {
            runtime_keys::watch(desc, &mut later);
        }
    }
}

/// Whether a snapshot may lack something that was promised. One of the statement that has looked last may be older than
/// that look.
fn has_news() -> bool {
    let (promises, statement) = KNOWN.get();
    shmem::header().promises.load(Ordering::Acquire) != promises || statement == statement_start()
}

fn statement_start() -> pg_sys::TimestampTz {
    // SAFETY: reads a variable of this process.
    unsafe { unguarded::GetCurrentStatementStartTimestamp() }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before_first_row(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: a query that has been started, and is the first with its snapshot.
    unsafe {
        if values_lists::call(&*desc, may_read) {
            bring_up_to_date((*desc).snapshot, false, &Reads::NO_ROWS);
        }
    }
}

/// Functions cannot wait beside parallel workers. The plan does not name those of domains, which it has `prepared`.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before_workers(desc: *mut pg_sys::QueryDesc, prepared: bool) {
    // SAFETY: a query that has been started.
    unsafe {
        if is_partial((*desc).snapshot) && (prepared || names_functions((*desc).plannedstmt)) {
            show_more((*desc).snapshot, &Reads::ALL);
        }
    }
}

/// Whether it has to [`show_more`] for other rows.
///
/// # Safety
/// Null, or a snapshot that the server holds.
pub(super) unsafe fn is_partial(snapshot: pg_sys::Snapshot) -> bool {
    // SAFETY: the caller's promise.
    unsafe { snapshot.as_ref() }.is_some_and(|one| one.snapXactCompletionCount == PARTIAL)
}

/// Whether a function that the plan does not name may read tables. A user's then belongs to the check of a domain.
fn may_read(function: pg_sys::Oid) -> bool {
    function.to_u32() >= pg_sys::FirstNormalObjectId
        || READERS.contains(&function.to_u32())
        // For who restores to there.
        || function.to_u32() == pg_sys::F_PG_CREATE_RESTORE_POINT
        || OF_LARGE_OBJECTS.contains(&function.to_u32())
}

/// Whether it may do so without a query, which would wait itself; or tells what the snapshot shows.
fn reads_directly(function: pg_sys::Oid) -> bool {
    [pg_sys::F_PG_CURRENT_SNAPSHOT, pg_sys::F_TXID_CURRENT_SNAPSHOT].contains(&function.to_u32())
        || may_read(function)
        && rights::author(function).is_some_and(|author| author.is_in_c)
        // SAFETY: a cache look-up of a function that exists.
        && unsafe { pg_sys::func_volatile(function) } as u8 != pg_sys::PROVOLATILE_IMMUTABLE
}

/// Returns whether the query may yet have to wait for more tables, by the functions that it prepares. Some scans may be left
/// for `later`.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before_query(desc: *mut pg_sys::QueryDesc, later: &mut Places) -> bool {
    // SAFETY: a query that is about to begin.
    unsafe {
        (callbacks::callbacks().query_starts)(&|| {
            statement_hooks::about_query((*desc).plannedstmt)
        });
        // With another one to compare it is a new one, also in a transaction that keeps its first.
        let keeps = statement_hooks::keeps_its_snapshot() && (*desc).crosscheck_snapshot.is_null();
        if keeps && SETTLED.get() == statement_hooks::transaction() {
            await_locks(&*desc);
        }
        before((*desc).snapshot, keeps, || read_by(&*desc, later))
            && !names_functions((*desc).plannedstmt)
    }
}

/// A query goes on with an older snapshot. With NOWAIT, SKIP LOCKED or a short `lock_timeout` it must still meet no lock of an
/// acknowledged transaction.
///
/// # Safety
/// It is about to run.
unsafe fn await_locks(query: &pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    unsafe {
        if let Some(tables) = of_impatient(&*query.plannedstmt) {
            await_ends(&tables);
        } else if !lookups::waits_for_locks(query) {
            await_ends(&lookups::read_by(query, None));
        }
    }
}

/// Waits as a reader of these rows, for somebody who finds them by no snapshot.
fn await_ends(rows: &Reads) {
    if has_news() && is_clients() {
        (callbacks::callbacks().await_promised)(rows, &mut || (), None);
    }
}

/// Whether what is about to read is neither a query of ours, nor in a process of ours.
fn is_clients() -> bool {
    !sqlrun::is_own() && statement_hooks::serves_client()
}

/// Before a utility statement. What runs a query passes the other hook, with the snapshot that this one has.
///
/// # Safety
/// Within the utility hook, with its argument.
pub(super) unsafe fn before_utility(statement: *const pg_sys::Node) {
    // SAFETY: the caller's promise; the tag says what the node is.
    unsafe {
        let keeps = statement_hooks::keeps_its_snapshot();
        let reads = match (*statement).type_ {
            NodeTag::T_VariableSetStmt => {
                let name = (*statement.cast::<pg_sys::VariableSetStmt>()).name;
                // One that came from another session stays what it is. Within a savepoint the statement fails, and the
                // transaction goes on.
                if !name.is_null()
                    && CStr::from_ptr(name) == c"TRANSACTION SNAPSHOT"
                    && !pg_sys::IsSubTransaction()
                {
                    SETTLED.set(statement_hooks::transaction());
                }
                None
            }
            NodeTag::T_TransactionStmt => None,
            NodeTag::T_VacuumStmt => {
                await_ends(&Reads::ALL);
                keeps.then_some(Reads::ALL)
            }
            NodeTag::T_FetchStmt => {
                let cursor =
                    pg_sys::GetPortalByName((*statement.cast::<pg_sys::FetchStmt>()).portalname);
                // The query of one that has failed is gone.
                let ready =
                    cursor.as_ref().filter(|one| one.status == pg_sys::PortalStatus::PORTAL_READY);
                if let Some(query) = ready.and_then(|one| one.queryDesc.as_ref()) {
                    await_locks(query);
                }
                keeps.then_some(Reads::ALL)
            }
            // The only snapshot of a transaction cannot be taken again once that has written something.
            _ if keeps => Some(Reads::ALL),
            NodeTag::T_CopyStmt => {
                let copy = &*statement.cast::<pg_sys::CopyStmt>();
                match copy.is_from && !has_short_lock_timeout() {
                    true => (!copy.relation.is_null() && calls_functions(look_up(copy.relation)))
                        .then_some(Reads::NO_ROWS),
                    false => Some(Reads::ALL),
                }
            }
            // Their arguments are computed without a query.
            NodeTag::T_CallStmt => Some(Reads::NO_ROWS),
            _ if executed(statement).is_some_and(|one| !one.params.is_null()) => {
                Some(Reads::NO_ROWS)
            }
            // It has a copy for each query of a rule, and another one than the arguments of an EXECUTE.
            _ => is_explain_analyze(statement).then_some(Reads::ALL),
        };
        if !unguarded::ActiveSnapshotSet() {
            return;
        }
        let snapshot = unguarded::GetActiveSnapshot();
        if !keeps
            && copies_its_snapshot(statement)
            && (*snapshot).snapXactCompletionCount < ORIGINAL
        {
            (*snapshot).snapXactCompletionCount = ORIGINAL;
        }
        if reads.is_some() {
            before(snapshot, keeps, || reads);
        }
    }
}

/// Whether the server calls PushCopiedSnapshot for it, after planning.
///
/// # Safety
/// A utility statement.
unsafe fn copies_its_snapshot(statement: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; the tag says what the node is.
    unsafe {
        match (*statement).type_ {
            NodeTag::T_CopyStmt => !(*statement.cast::<pg_sys::CopyStmt>()).is_from,
            NodeTag::T_CreateTableAsStmt => executed(statement).is_none(),
            NodeTag::T_RefreshMatViewStmt => true,
            _ => is_explain_analyze(statement),
        }
    }
}

/// The EXECUTE that a statement is, or makes a table of.
///
/// # Safety
/// Null, or an analyzed utility statement that outlives the result.
unsafe fn executed<'a>(statement: *const pg_sys::Node) -> Option<&'a pg_sys::ExecuteStmt> {
    // SAFETY: the caller's promise; the tag says what the node is.
    unsafe {
        match statement.as_ref()?.type_ {
            NodeTag::T_ExecuteStmt => Some(&*statement.cast()),
            NodeTag::T_CreateTableAsStmt => {
                let query = (*statement.cast::<pg_sys::CreateTableAsStmt>()).query;
                executed((*query.cast::<pg_sys::Query>()).utilityStmt)
            }
            _ => None,
        }
    }
}

/// Before a function is called. One that a driver calls without a query may be the first thing in its
/// transaction, and write. So may one in an expression of PL/pgSQL after COMMIT.
pub(crate) fn before_function(function: pg_sys::Oid) {
    // SAFETY: variables of this process; the server holds the active snapshot.
    unsafe {
        if !unguarded::ActiveSnapshotSet() {
            return;
        }
        let reads_object = OF_LARGE_OBJECTS.contains(&function.to_u32());
        // No query asks whether this node serves, and an object may have been opened while it did.
        if (reads_object || function.to_u32() == pg_sys::F_LOREAD) && pg_sys::ActivePortal.is_null()
        {
            (callbacks::callbacks().query_starts)(&|| callbacks::About::Data);
        }
        let (snapshot, keeps) =
            (unguarded::GetActiveSnapshot(), statement_hooks::keeps_its_snapshot());
        if keeps && SETTLED.get() != statement_hooks::transaction()
            || (keeps || reads_object) && pg_sys::ActivePortal.is_null()
        {
            before(snapshot, keeps, || Some(Reads::ALL));
        } else if (*snapshot).snapXactCompletionCount == BEGINS && may_read(function) {
            (*snapshot).snapXactCompletionCount = USED;
            bring_up_to_date(snapshot, false, &Reads::NO_ROWS);
        }
        PREPARED.set(PREPARED.get() + u64::from(may_read(function)));
        if !keeps && reads_directly(function) {
            DIRECT.set(statement_hooks::transaction());
            if matches!((*snapshot).snapXactCompletionCount, PARTIAL | ORIGINAL) {
                before(snapshot, false, || Some(Reads::ALL));
            }
        }
    }
}

/// Returns whether a statement's snapshot may lack something, and is left so since there are no `rows`.
///
/// # Safety
/// Something is about to read with this snapshot, which the server holds until then; `keeps` says that it is the
/// only one of its transaction.
unsafe fn before(
    snapshot: pg_sys::Snapshot,
    keeps: bool,
    rows: impl FnOnce() -> Option<Reads>,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        if snapshot.is_null()
            || (*snapshot).snapshot_type != pg_sys::SnapshotType::SNAPSHOT_MVCC
            || !(*snapshot).copied
            || (*snapshot).speculativeToken == WITH_COPIES
        {
            return false;
        }
        if (*snapshot).snapXactCompletionCount == PARTIAL {
            rows().inspect(|rows| show_more(snapshot, rows));
            return false;
        }
        if (*snapshot).snapXactCompletionCount == ORIGINAL {
            // Copies could not come to show more in step with it. Our own queries decide nothing for them.
            if is_clients() {
                if may_lack(snapshot) {
                    bring_up_to_date(snapshot, false, &Reads::ALL);
                }
                (*snapshot).speculativeToken = WITH_COPIES;
            }
            return false;
        }
        if core::mem::replace(&mut (*snapshot).snapXactCompletionCount, USED) >= BEGINS {
            return false;
        }
        if !keeps {
            if may_lack(snapshot) {
                let Some(rows) = rows() else { return true };
                bring_up_to_date(snapshot, false, &rows);
            }
            return false;
        }
        // A subscriber copies tables with the snapshot of its slot: what comes later it gets from there.
        if SETTLED.get() != statement_hooks::transaction() && !pg_sys::am_walsender {
            if may_lack(snapshot) {
                bring_up_to_date(snapshot, true, &Reads::ALL);
            }
            // Not before: a wait that is cancelled within a savepoint has settled nothing.
            SETTLED.set(statement_hooks::transaction());
        }
        false
    }
}

/// Whether a snapshot may lack something that was promised, and can be brought up to date.
///
/// # Safety
/// As [`before`].
unsafe fn may_lack(snapshot: pg_sys::Snapshot) -> bool {
    // SAFETY: the caller's promise.
    has_news()
        && is_clients()
        && unsafe { !unguarded::IsInParallelMode() && !(*snapshot).takenDuringRecovery }
}

/// # Safety
/// It [`may_lack`] something, and nothing was read with it yet.
unsafe fn bring_up_to_date(snapshot: pg_sys::Snapshot, keeps: bool, rows: &Reads) {
    // SAFETY: the caller's promise.
    unsafe {
        let rows = if partial_snapshots::has_room(snapshot) { rows } else { &Reads::ALL };
        // The server itself waits for a snapshot that is safe: not under a lock. It counts if it is the one that was
        // taken with the list of what is promised.
        let defers = keeps && is_serializable() && pg_sys::XactDeferrable && pg_sys::XactReadOnly;
        let fresh = RefCell::new(None);
        let mut take = || *fresh.borrow_mut() = Some(latest(keeps && !defers));
        let is_safe = || {
            let (safe, ..) = latest(true);
            fresh.borrow().as_ref().is_some_and(|(taken, ..)| {
                // Below the same end transactions can only have ended.
                (safe.end, safe.running.len()) == (taken.end, taken.running.len())
            })
        };
        let is_safe = defers.then_some::<&dyn Fn() -> bool>(&is_safe);
        // A function may catch a cancel of this wait, and read again.
        let mark = (*snapshot).snapXactCompletionCount;
        if mark == USED {
            (*snapshot).snapXactCompletionCount = 0;
        }
        let waited = (callbacks::callbacks().await_promised)(rows, &mut take, is_safe);
        (*snapshot).snapXactCompletionCount = mark;
        let Some((waited, (mut contents, mut overflowed, next))) = waited.zip(fresh.take()) else {
            return;
        };
        if let Some(known) = waited.known {
            KNOWN.set((known, statement_start()));
        }
        let mut ended = waited.numbers;
        ended.retain(|xid| is_committed(*xid));
        show(&mut contents, &mut overflowed, &ended, next);
        renew(snapshot, &contents, overflowed);
        if keeps {
            let first = pg_sys::GetTransactionSnapshot();
            renew(first, &contents, overflowed);
            if unguarded::ActiveSnapshotSet() && unguarded::GetActiveSnapshot() != snapshot {
                renew(unguarded::GetActiveSnapshot(), &contents, overflowed);
            }
        } else if let Some(postponed) = waited.postponed.filter(|_| *rows != Reads::ALL) {
            partial_snapshots::note(snapshot, Partial { postponed, next });
            (*snapshot).snapXactCompletionCount = PARTIAL;
        }
    }
}

/// These rows are about to be read with a snapshot, too. What it comes to show for that has changed none that were read
/// before, so no query that runs with it notices.
///
/// # Safety
/// As [`before`]; it is [`PARTIAL`].
pub(super) unsafe fn show_more(snapshot: pg_sys::Snapshot, rows: &Reads) {
    if !is_clients() {
        return;
    }
    let Partial { postponed, next } = &*partial_snapshots::of(snapshot);
    // One that has ended has not noted its keys for an index that was made since.
    let is_due = |(_, xid, changed): &(_, u32, Reach)| rows.meet(changed) || !is_running(*xid);
    let (due, later): (Vec<_>, Vec<_>) = postponed.all.iter().copied().partition(is_due);
    if due.is_empty() {
        return;
    }
    let mut ended: Vec<u32> = due.iter().map(|(_, xid, _)| *xid).collect();
    (callbacks::callbacks().await_postponed)(&Postponed { all: due, ..*postponed });
    // What is not decided by now stays hidden for good.
    ended.retain(|xid| is_committed(*xid));
    // SAFETY: the caller's promise.
    unsafe {
        let (mut contents, mut overflowed) = (contents(&*snapshot), (*snapshot).suboverflowed);
        show(&mut contents, &mut overflowed, &ended, *next);
        renew(snapshot, &contents, overflowed);
        if later.is_empty() {
            (*snapshot).snapXactCompletionCount = USED;
        }
    }
    let postponed = Postponed { all: later, ..*postponed };
    partial_snapshots::note(snapshot, Partial { postponed, next: *next });
}

/// [`Contents::show`], in what a snapshot says that this transaction holds.
unsafe fn show(contents: &mut Contents, overflowed: &mut bool, committed: &[u32], next: u32) {
    if committed.is_empty() {
        return;
    }
    // SAFETY: the server knows the parents of all numbers from that snapshot's `xmin` on.
    unsafe {
        let top = |xid| pg_sys::SubTransGetTopmostTransaction(TransactionId::from(xid));
        contents.show(committed, next, |xid| top(xid).into_inner());
        // Parallel workers and other sessions copy a snapshot into the room that the server has for one.
        *overflowed |= contents.parts.len() > pg_sys::GetMaxSnapshotSubxidCount() as usize;
    }
    if *overflowed {
        contents.parts.clear();
    }
}

fn is_serializable() -> bool {
    // SAFETY: a variable of this process' transaction.
    unsafe { pg_sys::XactIsoLevel == pg_sys::XACT_SERIALIZABLE as c_int }
}

/// Whether whoever looks sees what the transaction has written. One that still runs must never be shown: the
/// server would take it for rolled back.
fn is_committed(xid: u32) -> bool {
    // SAFETY: a look-up in the commit log, behind that in shared memory as everywhere in the server.
    !is_running(xid) && unsafe { pg_sys::TransactionIdDidCommit(xid.into()) }
}

fn is_running(xid: u32) -> bool {
    // SAFETY: a look-up in shared memory.
    unsafe { pg_sys::TransactionIdIsInProgress(xid.into()) }
}

/// What a snapshot says that is taken now, whether it does not know all subtransactions, and the first number
/// that no transaction had just before.
unsafe fn latest(keeps: bool) -> (Contents, bool, u32) {
    // SAFETY: in a transaction with a snapshot, which has read nothing yet if it `keeps` its only one. The
    // server's own variable is copied at once.
    unsafe {
        let next = pg_sys::ReadNextTransactionId().into_inner();
        pg_sys::InvalidateCatalogSnapshot();
        let fresh = match keeps && is_serializable() {
            true => begin_again(),
            false => pg_sys::GetLatestSnapshot(),
        };
        (contents(&*fresh), (*fresh).suboverflowed, next)
    }
}

/// What one of the server's MVCC snapshots says.
unsafe fn contents(snapshot: &pg_sys::SnapshotData) -> Contents {
    let numbers = |from: *const TransactionId, n: usize| match n {
        0 => Vec::new(),
        n => {
            // SAFETY: its arrays hold as much as it says.
            unsafe { core::slice::from_raw_parts(from, n) }.iter().map(|x| x.into_inner()).collect()
        }
    };
    let parts = if snapshot.suboverflowed { 0 } else { snapshot.subxcnt as usize };
    Contents {
        end: snapshot.xmax.into_inner(),
        running: numbers(snapshot.xip, snapshot.xcnt as usize),
        parts: numbers(snapshot.subxip, parts),
    }
}

/// The first snapshot of a serializable transaction, once more: as GetSafeSnapshot in predicate.c does when its
/// first one was not safe.
unsafe fn begin_again() -> pg_sys::Snapshot {
    static mut OURS: Option<pg_sys::SnapshotData> = None;
    // SAFETY: nothing was read yet in this transaction, which has no predicate locks. The variable is this
    // process', as the server's own for that is.
    unsafe {
        let ours = (&raw mut OURS).as_mut().expect("a variable").get_or_insert_default();
        server::ReleasePredicateLocks(false, false);
        server::GetSerializableTransactionSnapshot(ours)
    }
}

/// Gives a snapshot contents that say the same of all that was read with it.
unsafe fn renew(snapshot: pg_sys::Snapshot, contents: &Contents, overflowed: bool) {
    // SAFETY: a copy that snapmgr.c has made, of this process: nobody looks at it beside us. What it points to
    // lives as long as the transaction.
    unsafe {
        let old = &mut *snapshot;
        let room = |old: *mut TransactionId, had: usize, numbers: &[u32]| {
            if numbers.is_empty() {
                return old;
            }
            let to = if numbers.len() <= had {
                old
            } else {
                let size = size_of_val(numbers);
                pg_sys::MemoryContextAlloc(pg_sys::TopTransactionContext, size).cast()
            };
            for (i, xid) in numbers.iter().enumerate() {
                to.add(i).write(TransactionId::from(*xid));
            }
            to
        };
        old.xip = room(old.xip, old.xcnt as usize, &contents.running);
        let had = if old.suboverflowed { 0 } else { old.subxcnt as usize };
        old.subxip = room(old.subxip, had, &contents.parts);
        old.xcnt = contents.running.len() as u32;
        old.subxcnt = contents.parts.len() as i32;
        old.suboverflowed = overflowed;
        old.xmax = TransactionId::from(contents.end);
    }
}

/// What a query waits for. `None` for who looks at the cluster or at catalogs.
unsafe fn read_by(query: &pg_sys::QueryDesc, later: &mut Places) -> Option<Reads> {
    // SAFETY: a query that is about to begin; the tables that it changes are locked.
    unsafe {
        let (plan, calls) = (&*query.plannedstmt, names_functions(query.plannedstmt));
        let reads =
            if calls { !statement_hooks::only_looks(plan) } else { lookups::names_data(plan) };
        if !reads && !shares_its_snapshot(query) {
            return None;
        }
        if DIRECT.get() == statement_hooks::transaction()
            && (calls || written_relations(plan).any(calls_functions))
        {
            return Some(Reads::ALL);
        }
        of_impatient(plan).or_else(|| {
            Some(lookups::read_by(query, runtime_keys::can_wait(plan).then_some(later)))
        })
    }
}

/// What a plan waits for that writes or locks with a short `lock_timeout`.
///
/// # Safety
/// It is about to run; the tables that it changes are locked.
unsafe fn of_impatient(plan: &pg_sys::PlannedStmt) -> Option<Reads> {
    let locks = !plan.resultRelations.is_null() || !plan.rowMarks.is_null();
    // SAFETY: the caller's promise.
    (locks && has_short_lock_timeout()).then(|| unsafe {
        // No plan names the partitions into which its rows go.
        if written_relations(plan).any(is_partitioned) {
            Reads::ALL
        } else {
            lookups::named_by(plan)
        }
    })
}

/// Whether it could end a wait for the locks of an acknowledged transaction, which stay until a lost origin is left out.
pub(crate) fn has_short_lock_timeout() -> bool {
    let settled_us = 2_000 * u64::from(guc::HEARTBEAT_RECV_TIMEOUT.get().unsigned_abs());
    timeouts::lock_us().is_some_and(|us| us < settled_us)
}

/// Whether a plan calls functions that are not built in.
unsafe fn names_functions(plan: *const pg_sys::PlannedStmt) -> bool {
    let functions = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: a plan that is about to run; its lists hold what they are said to.
    unsafe {
        cells((*plan).invalItems)
            .any(|cell| (*cell.ptr_value.cast::<pg_sys::PlanInvalItem>()).cacheId == functions)
    }
}

/// Whether other queries, which are not in its plan, may read with the snapshot of this one.
unsafe fn shares_its_snapshot(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: a query that is about to begin; its lists hold what they are said to.
    unsafe {
        let plan = &*(*desc).plannedstmt;
        // One of several that a rule has made.
        if !plan.canSetTag
            || pg_sys::ActivePortal
                .as_ref()
                .is_some_and(|portal| pg_sys::list_length(portal.stmts) > 1)
        {
            return true;
        }
        // All queries of a STABLE function have one snapshot; these neither write nor lock.
        let (text, clients) = ((*desc).sourceText, pg_sys::debug_query_string);
        plan.rowMarks.is_null()
            && text != clients
            && (text.is_null()
                || clients.is_null()
                || CStr::from_ptr(text) != CStr::from_ptr(clients))
    }
}

fn is_partitioned(table: pg_sys::Oid) -> bool {
    catalog::class(table, |class| class.relkind as u8) == Some(pg_sys::RELKIND_PARTITIONED_TABLE)
}

/// Whether a table has rules, checks or triggers, or partitions that may have some.
fn calls_functions(table: pg_sys::Oid) -> bool {
    let calls = catalog::class(table, |class| {
        class.relhasrules
            || class.relhastriggers
            || class.relchecks > 0
            || class.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
    });
    calls == Some(true)
}
