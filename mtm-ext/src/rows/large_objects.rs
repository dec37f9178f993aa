//! Large objects are on all nodes (specs/adr/0308).
//!
//! The server keeps them in catalogs, whose rows are not decoded, and drivers write them through a protocol message
//! that no planner sees. So the object access hook tells which objects are made and dropped, and that a function is
//! called which may write pages. At the commit the log leads to the pages themselves, and they are written into the
//! transaction as messages, among those about schema changes.

use crate::ddl::{self, watched};
use crate::pg::catalog::{OBJECTS, PAGES};
use crate::pg::rights::{self, User};
use crate::pg::{catalog, compat, parse, session, shmem, wal, walscan, xact};
use crate::transaction::wal_records::LogRecord;
use crate::transaction::{notify, statement_hooks, upserts, writes_past_cluster};
use crate::{guc, report};
use core::cell::{Cell, RefCell};
use core::ptr::null_mut;
use mtm_core::{Lsn, MAX_NODES};
use mtm_logrep::large_objects::{self, Change, Deed};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};
use pgrx::{PgSqlErrorCode, ereport, varlena};
use std::collections::{BTreeMap, BTreeSet};

/// The index of `pg_largeobject_metadata`.
const OBJECTS_BY_OID: Oid = Oid::from_u32(2996);

/// A message takes no more when it has so many bytes.
const MESSAGE_BYTES: usize = 64 * 1024;

/// What the running transaction has done.
#[derive(Default)]
struct Noted {
    /// By which transaction.
    by: u32,
    /// Where the log ended before it could write a page.
    since: Option<Lsn>,
    /// The objects that it has made, each with the depth of the subtransaction to which it belongs.
    made: Vec<(u32, u32)>,
    /// Those that it has dropped on all nodes, perhaps in a part that was rolled back.
    dropped: BTreeSet<u32>,
    /// From where on the log may have pages of a function that each node calls by itself.
    unseen: Option<Lsn>,
    /// Numbers that an ordinary role has chosen, perhaps in a part that was rolled back.
    chosen: BTreeSet<u32>,
    /// It is another node's, and has made a call ready that reads an object.
    reads: bool,
}

thread_local! {
    /// The last number that this process has taken from the server's counter: what that gives next is behind it.
    static LAST_NUMBER: Cell<Option<u32>> = const { Cell::new(None) };
    /// Whether the transaction that is being committed has an object whose number an ordinary role has chosen.
    static HAS_CHOSEN: Cell<bool> = const { Cell::new(false) };
    static NOTED: RefCell<Noted> = RefCell::default();
    /// Whether this process is doing what another node's transaction has done.
    static APPLIES: Cell<bool> = const { Cell::new(false) };
    /// Where the log ended before the running transaction wrote, once this process has made a call ready that may write
    /// pages. The hook is not called for each call: an expression can outlive its transaction.
    static BEFORE: Cell<Option<Lsn>> = const { Cell::new(None) };
    /// Whether it has made such a call ready in a function that each node calls by itself.
    static WATCHES: Cell<bool> = const { Cell::new(false) };
}

fn noted<R>(work: impl FnOnce(&mut Noted) -> R) -> R {
    let by = statement_hooks::transaction();
    NOTED.with_borrow_mut(|noted| {
        if noted.by != by {
            *noted = Noted { by, ..Noted::default() };
        }
        work(noted)
    })
}

/// Whether all nodes know large objects of others: their library, and the update of the extension that keeps those of
/// before apart.
fn are_known() -> bool {
    // SAFETY: look-ups in the catalog inside a transaction. The function came with the same version.
    session::writes(Protocol::THIRD)
        && unsafe {
            let arguments = [pg_sys::TEXTOID, pg_sys::TEXTOID];
            rights::mtm_function(c"notify", &arguments) != pg_sys::InvalidOid
        }
}

/// Whether what is done to this object stays on this node.
pub fn stays_here(object: Oid) -> bool {
    !are_known() || ddl::is_object_here(PAGES, object)
}

/// Whether there is such an object. It may be this transaction's.
fn exists(object: Oid) -> bool {
    // SAFETY: inside a transaction; nothing of the row is read.
    unsafe { catalog::scan(OBJECTS, Some(OBJECTS_BY_OID), [(1, object)], null_mut(), |_| true) }
}

/// A function is about to be called, whoever calls it.
pub fn called(function: Oid) {
    // lo_creat, lo_create; lo_from_bytea, lo_import without and with an OID; lowrite, lo_put, lo_truncate,
    // lo_truncate64. The server's functions have the same numbers for ever.
    let (makes, writes) = match function.to_u32() {
        957 | 715 => (true, false),
        3457 | 764 | 767 => (true, true),
        955 | 3460 | 1004 | 3172 => (false, true),
        // lo_unlink
        964 => (false, false),
        // lo_open, and lo_get without and with a part
        952 | 3458 | 3459 if xact::is_applying() => return noted(|noted| noted.reads = true),
        _ => return,
    };
    watched::refuse_before_cluster("large objects");
    crate::transaction::single_statement::calls_writer();
    if writes || !makes {
        upserts::check();
    }
    if writes && is_watched() {
        // It may never come to a call: an expression is made ready for a table without rows, too.
        WATCHES.set(true);
        if xact::is_autovacuum() {
            BEFORE.set(BEFORE.get().or_else(|| Some(wal::inserted())));
        }
        return functions_begin();
    }
    if writes
        && writes_past_cluster::is_past()
        && (User::current().security_context() & pg_sys::SECURITY_RESTRICTED_OPERATION != 0
            || !writes_past_cluster::may_write() && User::current().role() != rights::outer_role())
    {
        // At the commit nobody knows any more that the function ran as its owner, or as a table's.
        writes_past_cluster::writes();
    }
    // A driver's call is no statement.
    statement_begins();
    crate::pg::timeouts::statement_ended();
    if writes {
        pages_are_written();
    }
    if makes && ddl::replicates() && guc::LARGE_OBJECTS.get() {
        ddl::lock_holders::lock_defaults_of_large_objects();
        choose_own_number();
    }
}

/// Before pages may be written, also by a superuser's query.
pub(crate) fn pages_are_written() {
    if ddl::replicates() || writes_past_cluster::is_past() {
        noted(|noted| {
            noted.since.get_or_insert_with(wal::inserted);
        });
        BEFORE.set(BEFORE.get().or_else(|| Some(wal::inserted())));
    }
}

/// A statement begins, perhaps long after the last one.
pub fn statement_begins() {
    if BEFORE.get().is_some() && xact::full_xid().is_none() {
        BEFORE.set(Some(wal::inserted()));
    }
}

/// Whether a function that runs now is one that each node calls by itself: see [`watched`].
fn is_watched() -> bool {
    watched::are_watched() && session::is_in_cluster()
}

/// Before such functions.
pub(crate) fn functions_begin() {
    if WATCHES.get() && is_watched() {
        noted(|noted| {
            noted.unseen.get_or_insert_with(wal::inserted);
        });
    }
}

/// After such functions: an ERROR if they have written to an object that all nodes have.
pub(crate) fn check_functions() {
    let Some(since) = unseen() else { return };
    let mut written = BTreeSet::new();
    // SAFETY: inside a transaction; the catalog is closed as it was opened, and the rows are its own. The server's
    // functions keep their lock on it to the end.
    unsafe {
        let table = pg_sys::table_open(PAGES, pg_sys::AccessShareLock as i32);
        if pg_sys::CheckRelationLockedByMe(table, pg_sys::RowExclusiveLock as i32, true) {
            for block in blocks(since, compat::file_of(table)) {
                each_row(table, block, |row| {
                    if ours(row) != (false, false) {
                        written.insert(name(row).0);
                    }
                });
            }
        }
        pg_sys::table_close(table, pg_sys::AccessShareLock as i32);
    }
    let mut written = written.into_iter().map(Oid::from_u32);
    if let Some(object) = written.find(|object| exists(*object) && !stays_here(*object)) {
        refuse(object);
    }
    // Not sooner: a function may catch an error, and keep what it has written before.
    pass_over();
}

/// From where on the log may have their pages, if they may write at all.
fn unseen() -> Option<Lsn> {
    NOTED.with_borrow(|noted| noted.unseen)?;
    noted(|noted| noted.unseen)
}

/// What has been written since [`check_functions`] is not theirs.
pub(super) fn pass_over() {
    if unseen().is_some() {
        noted(|noted| noted.unseen = Some(wal::inserted()));
    }
}

fn refuse(object: Oid) -> ! {
    watched::refuse(&format!("large object {}", object.to_u32()))
}

/// Before the first page of another node's transaction: whether a call that was made ready has come to read one. Those in
/// `ALTER COLUMN ... USING` do not.
fn has_read() -> bool {
    // The server's functions keep their lock on the catalog to the end.
    noted(|noted| core::mem::take(&mut noted.reads)) && xact::has_row_lock(PAGES)
}

/// Pages come with the commit. What a function has made of them before, for an index, may be wrong here.
fn refuse_late_pages(object: Oid) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot write a large object in a transaction in which an index reads one",
        &format!(
            "Other nodes get the contents of large object {} only after the rows.",
            object.to_u32()
        ),
        "Commit the large object first. Restore a dump without --single-transaction.",
    )
}

/// Lets the server choose a number next that no other node chooses: each has those with one remainder. If somebody
/// here takes it first, two nodes may choose the same one, and one of the two transactions is refused.
fn choose_own_number() {
    let Some(me) = shmem::header().me() else { return };
    let nodes = u32::from(MAX_NODES);
    let mine = u32::from(me.get()) % nodes;
    // SAFETY: takes numbers from the server's counter, which it may leave unused. A standby has none to give.
    unsafe {
        if pg_sys::RecoveryInProgress() {
            return;
        }
        loop {
            let last = pg_sys::GetNewObjectId().to_u32();
            LAST_NUMBER.set(Some(last));
            if last.wrapping_add(1) % nodes == mine {
                return;
            }
        }
    }
}

/// Whether the number of a new object is none that the server has just chosen.
fn is_chosen(object: Oid) -> bool {
    LAST_NUMBER.get().is_none_or(|before| {
        // SAFETY: takes a number from the server's counter.
        let now = unsafe { pg_sys::GetNewObjectId() }.to_u32();
        object.to_u32().wrapping_sub(before) > now.wrapping_sub(before)
    })
}

/// An ERROR if an ordinary role has chosen a number and a node is away. That may have an object of its own with it, which
/// would have to make way for his.
pub fn refuse_chosen() {
    if HAS_CHOSEN.get() && shmem::other_members() != shmem::header().peers_set() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot choose the number of a large object while a node is away",
            "That node may have a large object of its own with this number.",
            "Let the server choose one, or try again when all nodes are online.",
        );
    }
}

/// A large object was made, perhaps by a function that has other rights than its caller.
pub fn made(object: Oid, has_own_rights: fn() -> bool) {
    if APPLIES.get() || !session::is_in_cluster() {
        return;
    }
    // SAFETY: a variable of the session. Each node executes scripts of extensions by itself.
    let in_script = unsafe { pg_sys::creating_extension } || ddl::within_extension();
    if guc::LARGE_OBJECTS.get() && !in_script && ddl::replicates() && are_known() {
        if is_chosen(object) && !crate::pg::sqlrun::is_superuser() {
            noted(|noted| noted.chosen.insert(object.to_u32()));
        }
        noted(|noted| noted.made.push((notify::depth(), object.to_u32())));
        // SAFETY: a catalog look-up that returns a copy.
        let owner = unsafe { parse::bytes(pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false)) };
        write(&[Change { object: object.to_u32(), deed: Deed::Created(owner) }]);
        // The same query may make more.
        return choose_own_number();
    }
    let may_keep = || {
        crate::pg::sqlrun::is_superuser() && has_own_rights() && !ddl::trigger_calls::has_diverged()
    };
    if is_watched() && !may_keep() {
        refuse(object);
    }
    if writes_past_cluster::is_past() {
        // Its number stays free on the other nodes.
        writes_past_cluster::writes();
    }
    ddl::keep_object_here(PAGES, object);
    if ddl::replicates() {
        warn();
    }
}

fn warn() {
    thread_local!(static TOLD: Cell<bool> = const { Cell::new(false) });
    if !TOLD.replace(true) {
        report::warning(
            "this large object is on this node only",
            "",
            "New ones are on all nodes if multimaster.large_objects is on, all nodes run the same release and the \
             extension is updated.",
        );
    }
}

/// A large object is about to be dropped.
pub fn dropped(object: Oid) {
    // DROP OWNED does it on all nodes, and calls no function.
    if !APPLIES.get() && !ddl::drops_owned() && is_watched() && !stays_here(object) {
        refuse(object);
    }
    let replicates = ddl::replicates();
    if APPLIES.get() || !replicates && !writes_past_cluster::is_past() {
        return;
    }
    if stays_here(object) {
        return;
    }
    if !replicates {
        return writes_past_cluster::writes();
    }
    noted(|noted| noted.dropped.insert(object.to_u32()));
    write(&[Change { object: object.to_u32(), deed: Deed::Dropped }]);
}

/// Writes a message into the current (sub)transaction, to which the other nodes must agree from now on.
fn write(changes: &[Change]) {
    LogRecord::Ddl(&large_objects::encode(changes)).write();
    xact::mark_replicable();
}

/// A subtransaction ends.
pub fn part_ended(rolled_back: bool) {
    NOTED.with_borrow_mut(|Noted { made, .. }| {
        if made.is_empty() {
            return;
        }
        let depth = notify::depth();
        if rolled_back {
            while made.pop_if(|(at, _)| *at >= depth).is_some() {}
        } else {
            let its = made.iter_mut().rev().take_while(|(at, _)| *at >= depth);
            its.for_each(|(at, _)| *at = depth - 1);
        }
    });
}

/// At the end of a session's transaction: says what has become of the pages that it has written.
pub fn announce() {
    if let Some(before) = BEFORE.get().filter(|_| xact::is_autovacuum()) {
        // Nobody says there when functions begin, and nothing else writes pages.
        noted(|noted| noted.unseen = Some(before));
    }
    check_functions();
    HAS_CHOSEN.set(NOTED.with_borrow(|noted| {
        noted.by == statement_hooks::transaction()
            && noted.made.iter().any(|(_, one)| noted.chosen.contains(one))
    }));
    if let Some(before) = BEFORE.get() {
        BEFORE.set(Some(wal::inserted()));
        if xact::full_xid().is_some() && xact::has_row_lock(PAGES) {
            noted(|noted| noted.since = Some(before));
        }
    }
    if NOTED.with_borrow(|noted| noted.since.is_none()) {
        return;
    }
    let Noted { since: Some(since), made, dropped, .. } = noted(core::mem::take) else { return };
    let counts = ddl::replicates() || writes_past_cluster::is_past();
    if xact::full_xid().is_none() || !counts || !are_known() {
        return;
    }
    let made: BTreeSet<u32> = made.into_iter().map(|(_, object)| object).collect();
    // SAFETY: inside a transaction; the catalog is closed as it was opened, and locked to the end as by the server's
    // own functions.
    unsafe {
        let table = pg_sys::table_open(PAGES, pg_sys::RowExclusiveLock as i32);
        announce_pages(table, since, &made, &dropped);
        pg_sys::table_close(table, pg_sys::NoLock as i32);
    }
}

/// What has become of a page.
#[derive(Clone, Copy, Default)]
struct Page {
    /// It was there before this transaction.
    was: bool,
    /// It is there now, as this transaction has written it.
    is: bool,
}

/// Says it, where the objects are on all nodes. This transaction has `made` some, and `dropped` some.
///
/// # Safety
/// `table` is the open catalog of pages.
unsafe fn announce_pages(
    table: pg_sys::Relation,
    since: Lsn,
    made: &BTreeSet<u32>,
    dropped: &BTreeSet<u32>,
) {
    // SAFETY: the caller's promise.
    let blocks = blocks(since, unsafe { compat::file_of(table) });
    let mut pages: BTreeMap<(u32, i32), Page> = BTreeMap::new();
    let mut gone = None;
    for block in &blocks {
        // SAFETY: the caller's promise; the rows are the catalog's.
        unsafe {
            each_row(table, *block, |row| {
                match ours(row) {
                    (true, false) => pages.entry(name(row)).or_default().is = true,
                    (false, true) => pages.entry(name(row)).or_default().was = true,
                    // Only this transaction has seen it, but perhaps in the function of an index.
                    (true, true) if dropped.contains(&name(row).0) => gone = Some(name(row).0),
                    _ => {}
                }
            });
        }
    }
    let objects: BTreeSet<u32> = pages.keys().map(|(object, _)| *object).collect();
    let written: BTreeSet<u32> =
        pages.iter().filter(|(_, page)| page.is).map(|((object, _), _)| *object).collect();
    let travelling =
        objects.into_iter().filter(|object| travels(*object, written.contains(object)));
    let travelling = travelling.collect::<BTreeSet<_>>();
    pages.retain(|(object, _), page| {
        // Elsewhere an object that was made anew has lost its pages already.
        page.was &= !made.contains(object);
        travelling.contains(object)
    });
    if writes_past_cluster::is_past() {
        if !pages.is_empty() {
            writes_past_cluster::writes();
        }
        return;
    }
    let mut changes = Changes::default();
    for block in &blocks {
        // SAFETY: as above.
        unsafe {
            each_row(table, *block, |row| {
                let (object, number) = name(row);
                let Some(page) =
                    pages.get(&(object, number)).filter(|_| ours(row) == (true, false))
                else {
                    return;
                };
                let data = data(table, row);
                let deed = match page.was {
                    true => Deed::Changed(number, data),
                    false => Deed::Added(number, data),
                };
                changes.add(object, deed);
            });
        }
    }
    for ((object, number), _) in pages.iter().filter(|(_, page)| page.was && !page.is) {
        changes.add(*object, Deed::Removed(*number));
    }
    if let Some(object) = gone {
        changes.add(object, Deed::Written);
    }
    changes.write();
}

/// Changes on their way into the log.
#[derive(Default)]
struct Changes {
    waiting: Vec<Change>,
    bytes: usize,
}

impl Changes {
    fn add(&mut self, object: u32, deed: Deed) {
        self.bytes += match &deed {
            Deed::Added(_, data) | Deed::Changed(_, data) => data.len(),
            _ => size_of::<Change>(),
        };
        self.waiting.push(Change { object, deed });
        if self.bytes >= MESSAGE_BYTES {
            self.write();
        }
    }

    fn write(&mut self) {
        if !self.waiting.is_empty() {
            write(&core::mem::take(&mut self.waiting));
            self.bytes = 0;
        }
    }
}

/// Where this transaction has written pages.
fn blocks(since: Lsn, file: compat::File) -> BTreeSet<u32> {
    let until = wal::inserted();
    walscan::flush_before(until);
    walscan::blocks_written(since, until, file).unwrap_or_else(|error| {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "could not find what the transaction has written to large objects",
            &error.to_string(),
            "Write large objects in shorter transactions, or raise max_slot_wal_keep_size.",
        )
    })
}

/// Whether all nodes are to get pages of this object. If another transaction drops it, one of the two waits.
fn travels(object: u32, has_new_pages: bool) -> bool {
    let oid = Oid::from_u32(object);
    // SAFETY: inside a transaction, to the end of which the lock stays.
    unsafe { pg_sys::LockDatabaseObject(PAGES, oid, 0, pg_sys::AccessShareLock as i32) };
    if exists(oid) {
        return !ddl::is_object_here(PAGES, oid);
    }
    if has_new_pages {
        // On one server its new pages would stay for ever.
        report::error(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!("could not serialize access: large object {object} was dropped meanwhile"),
            "",
            "Retry the transaction.",
        );
    }
    false
}

/// Runs `each` with all rows of a block, whoever can see them.
///
/// # Safety
/// `table` is open and has the block; `each` keeps nothing of a row.
unsafe fn each_row(table: pg_sys::Relation, block: u32, mut each: impl FnMut(pg_sys::HeapTuple)) {
    let forward = pg_sys::ScanDirection::ForwardScanDirection;
    // SAFETY: the caller's promise. A scan that is not synchronized with others may be of a part of the table. The
    // server's snapshot for all rows is a constant.
    unsafe {
        let all = &raw mut pg_sys::SnapshotAnyData;
        let scan = pg_sys::table_beginscan_strat(table, all, 0, null_mut(), false, false);
        pg_sys::heap_setscanlimits(scan, block, 1);
        loop {
            let row = pg_sys::heap_getnext(scan, forward);
            if row.is_null() {
                break;
            }
            each(row);
        }
        pg_sys::table_endscan(scan);
    }
}

/// Whether this transaction has written a row, and whether it has removed or replaced it. What was rolled back with a
/// subtransaction does not count.
///
/// # Safety
/// A row of a page that is pinned.
unsafe fn ours(row: pg_sys::HeapTuple) -> (bool, bool) {
    // SAFETY: the caller's promise. Nobody else changes what is ours in its header while we are running, and the
    // fields are numbers.
    unsafe {
        let header = (*row).t_data;
        let mask = u32::from((*header).t_infomask);
        let fields = (*header).t_choice.t_heap;
        let is_ours = |xid| pg_sys::TransactionIdIsCurrentTransactionId(xid);
        let written = catalog::is_written_now(row);
        let is_multi = mask & pg_sys::HEAP_XMAX_IS_MULTI != 0;
        let only_locked = mask & pg_sys::HEAP_XMAX_LOCK_ONLY != 0
            || !is_multi && mask & pg_sys::HEAP_LOCK_MASK == pg_sys::HEAP_XMAX_EXCL_LOCK;
        let removed = match mask & pg_sys::HEAP_XMAX_INVALID != 0 || only_locked {
            true => false,
            false if is_multi => is_ours(pg_sys::HeapTupleGetUpdateXid(header)),
            false => is_ours(fields.t_xmax),
        };
        (written, removed)
    }
}

/// The object and the number of a page.
///
/// # Safety
/// A row of the catalog of pages.
unsafe fn name(row: pg_sys::HeapTuple) -> (u32, i32) {
    // SAFETY: the caller's promise: it begins with these two, which are never NULL.
    let [object, page] = unsafe { *pg_sys::GETSTRUCT(row).cast::<[u32; 2]>() };
    (object, page.cast_signed())
}

/// The bytes of a page.
///
/// # Safety
/// A row of the catalog of pages, which is open.
unsafe fn data(table: pg_sys::Relation, row: pg_sys::HeapTuple) -> Vec<u8> {
    let (mut values, mut nulls) = ([pg_sys::Datum::from(0); 3], [true; 3]);
    // SAFETY: the caller's promise: it has three columns, the last one of type bytea and never NULL.
    unsafe {
        pg_sys::heap_deform_tuple(row, (*table).rd_att, values.as_mut_ptr(), nulls.as_mut_ptr());
        let stored = values[2].cast_mut_ptr::<pg_sys::varlena>();
        let plain = pg_sys::pg_detoast_datum_packed(stored);
        let bytes = varlena::varlena_to_byte_slice(plain).to_vec();
        if plain != stored {
            pg_sys::pfree(plain.cast());
        }
        bytes
    }
}

/// Does what another node's transaction has done to objects, with a snapshot. `rows::Applier` writes their pages next.
pub fn apply(payload: &[u8]) {
    struct Applying;
    impl Drop for Applying {
        fn drop(&mut self) {
            APPLIES.set(false);
        }
    }
    let changes = large_objects::decode(payload).unwrap_or_else(|error| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unreadable list of changes of large objects: {error}")
        );
    });
    // Whoever recovers from this node needs it.
    LogRecord::Ddl(payload).write();
    APPLIES.set(true);
    let _applying = Applying;
    let mut locked = None;
    for Change { object, deed } in &changes {
        let object = Oid::from_u32(*object);
        match deed {
            Deed::Created(owner) => make(object, owner),
            // A statement such as DROP OWNED has done so already.
            Deed::Dropped if !exists(object) => {}
            Deed::Dropped if ddl::is_object_here(PAGES, object) => {}
            Deed::Dropped => call(pg_sys::F_LO_UNLINK, object),
            _ if !ddl::replays() && has_read() => refuse_late_pages(object),
            Deed::Written => {}
            _ if locked.replace(object) == Some(object) => {}
            _ => prepare_writing(object),
        }
    }
}

/// Before another node's pages of an object are written. Its number may mean somebody else's object here: the update of
/// the extension gives no label to one of a transaction that is prepared meanwhile.
fn prepare_writing(object: Oid) {
    // Who drops the object here waits, or is waited for.
    // SAFETY: as in `travels`.
    unsafe { pg_sys::LockDatabaseObject(PAGES, object, 0, pg_sys::AccessShareLock as i32) };
    if !ddl::is_object_here(PAGES, object) {
        return;
    }
    if ddl::replays() {
        return make_way(object);
    }
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("large object {} is not the same one on all nodes", object.to_u32()),
        "A node has an object of its own with this number.",
        "Write to a copy: SELECT lo_from_bytea(0, lo_get(...)).",
    )
}

/// Makes an object as its owner, whose default privileges it gets.
fn make(object: Oid, owner: &[u8]) {
    if ddl::replays() && exists(object) && ddl::is_object_here(PAGES, object) {
        make_way(object);
    }
    let name = parse::c_text(owner);
    // SAFETY: a catalog look-up inside a transaction; an ERROR if there is no such role.
    let owner = unsafe { pg_sys::get_role_oid(name.as_ptr(), false) };
    rights::acting_as(User::confined(owner), || {
        ddl::lock_holders::lock_defaults_of_large_objects();
        call(pg_sys::F_LO_CREATE, object);
    });
}

/// Gives an object of this node another number, with all that the catalogs say of it: the others have committed an object
/// with its number, and nobody can refuse that any more.
fn make_way(object: Oid) {
    // pg_description, pg_seclabel, pg_init_privs; pg_depend; pg_shdepend: each has an index that begins with these columns.
    const ABOUT: [(u32, u32); 3] = [(2609, 2675), (3596, 3597), (3394, 3395)];
    const DEPENDS: (u32, u32) = (2608, 2673);
    const ROLES: (u32, u32) = (1214, 1232);
    const PAGES_BY_OBJECT: u32 = 2683;
    // SAFETY: inside a transaction, to the end of which the locks stay. The catalogs have these columns, all of type oid.
    let free = unsafe {
        pg_sys::LockDatabaseObject(PAGES, object, 0, pg_sys::AccessExclusiveLock as i32);
        let objects = pg_sys::table_open(OBJECTS, pg_sys::RowExclusiveLock as i32);
        choose_own_number();
        let free = pg_sys::GetNewOidWithIndex(objects, OBJECTS_BY_OID, 1);
        pg_sys::table_close(objects, pg_sys::NoLock as i32);
        renumber((OBJECTS.to_u32(), OBJECTS_BY_OID.to_u32()), [(1, object)], 1, free);
        renumber((PAGES.to_u32(), PAGES_BY_OBJECT), [(1, object)], 1, free);
        for catalog in ABOUT {
            renumber(catalog, [(1, object), (2, PAGES)], 1, free);
        }
        renumber(DEPENDS, [(1, PAGES), (2, object)], 2, free);
        renumber(ROLES, [(1, pg_sys::MyDatabaseId), (2, PAGES), (3, object)], 3, free);
        pg_sys::CommandCounterIncrement();
        free
    };
    report::warning(
        format!(
            "multimaster: large object {}, which is on this node only, has the number {} now",
            object.to_u32(),
            free.to_u32()
        ),
        "While this node was away, the others have made a large object with its number.",
        "Change what refers to it on this node.",
    );
}

/// Puts `to` into a column of those rows of a catalog that its index finds for these keys.
///
/// # Safety
/// Inside a transaction; the column is one of the keys, and of type oid.
unsafe fn renumber<const N: usize>(
    (catalog, index): (u32, u32),
    keys: [(i16, Oid); N],
    mut column: i32,
    to: Oid,
) {
    let (catalog, index) = (Oid::from_u32(catalog), Oid::from_u32(index));
    let (mut value, mut is_null) = (pg_sys::Datum::from(to), false);
    // SAFETY: the caller's promise. Each row is a copy, which takes the place of the old one and is not found again.
    unsafe {
        let table = pg_sys::table_open(catalog, pg_sys::RowExclusiveLock as i32);
        catalog::scan(catalog, Some(index), keys, null_mut(), |row| {
            let row = pg_sys::heap_modify_tuple_by_cols(
                row,
                (*table).rd_att,
                1,
                &raw mut column,
                &raw mut value,
                &raw mut is_null,
            );
            pg_sys::CatalogTupleUpdate(table, &raw mut (*row).t_self, row);
            pg_sys::heap_freetuple(row);
            false
        });
        pg_sys::table_close(table, pg_sys::NoLock as i32);
    }
}

/// Calls one of the server's functions that have an object as their only argument, and lets what follows see what it
/// has done.
fn call(function: u32, object: Oid) {
    // SAFETY: inside a transaction with a snapshot; such a function, whose result is a number.
    unsafe {
        let object = pg_sys::Datum::from(object);
        pg_sys::OidFunctionCall1Coll(Oid::from_u32(function), pg_sys::InvalidOid, object);
        pg_sys::CommandCounterIncrement();
    }
}
