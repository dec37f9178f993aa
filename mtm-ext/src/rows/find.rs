//! Finding the row that a change is about.
//!
//! The search sees what no snapshot would: rows being inserted, changed or deleted by transactions
//! in progress. The answer depends on how these end, so each is waited for and the search repeated.
//! Where rows are known by all their values, equal ones are interchangeable: one that nobody holds is
//! taken, and only if there is none is somebody waited for.

use core::ptr;

use pgrx::pg_sys;

use super::exact_text::distinct_text;
use super::target::{self, Target};
use super::{keyless_scan, types};
use crate::pg::catalog::{key_index, key_numbers};
use crate::pg::row_lockers;
use crate::pg::{compat, xact};

/// What became of a search.
#[derive(Clone, Copy, Debug)]
pub(super) enum Match {
    /// There is no such row.
    None,
    /// A row that can be changed.
    Free,
    /// Rows that count only if somebody commits or rolls back; where the first one is, and the
    /// transaction to wait for.
    Held(pg_sys::ItemPointerData, pg_sys::TransactionId),
}

/// How rows of an open table are found.
pub(super) enum Finder {
    /// By the index of the replica identity or the primary key.
    Index(Box<IndexFinder>),
    /// Among the rows that another index finds by some of the columns.
    Among(Box<IndexFinder>),
    /// By looking at every row.
    Scan,
    /// The same for these columns of a replica identity. DROP INDEX CONCURRENTLY takes its index out of use before it waits
    /// for those who have written.
    LostKey(Vec<usize>),
}

pub(super) struct IndexFinder {
    index: pg_sys::Relation,
    scan: pg_sys::IndexScanDesc,
    /// PostgreSQL keeps a pointer to it, and tells in it which transactions it has met.
    dirty: Box<pg_sys::SnapshotData>,
    keys: Vec<pg_sys::ScanKeyData>,
    /// Places in the row of the columns looked for.
    columns: Vec<usize>,
    /// Blocks that searches among several rows have looked at.
    blocks: i64,
    memory: ScanMemory,
}

/// The memory in which a scan was opened. What an index notes of a page, it notes on the way, and
/// frees with the scan: that must not be in the memory of a single row.
#[derive(Clone, Copy)]
pub(super) struct ScanMemory(pg_sys::MemoryContext);

impl ScanMemory {
    /// That of this moment.
    pub(super) fn current() -> Self {
        // SAFETY: a plain variable of this process.
        Self(unsafe { pg_sys::CurrentMemoryContext })
    }

    /// Lets the scan go on in it.
    ///
    /// # Safety
    /// It is still there.
    pub(super) unsafe fn within<T>(self, work: impl FnOnce() -> T) -> T {
        // SAFETY: the caller's promise; after an error PostgreSQL chooses its memory anew.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(self.0);
            let result = work();
            pg_sys::MemoryContextSwitchTo(before);
            result
        }
    }
}

impl Finder {
    /// # Safety
    /// `rel` is open under `lock` and stays so; the current memory context lives as long as the finder.
    pub(super) unsafe fn open(rel: pg_sys::Relation, lock: i32, target: &Target) -> Self {
        // SAFETY: the caller's promise.
        unsafe {
            let index = key_index(rel);
            let has_lost_key = !target.keys.is_empty()
                && (*(*rel).rd_rel).relreplident as u8 == pg_sys::REPLICA_IDENTITY_INDEX
                && pg_sys::RelationGetReplicaIndex(rel) == pg_sys::InvalidOid;
            if has_lost_key {
                return Self::LostKey(
                    target.keys.iter().map(|key| target.columns[*key].at).collect(),
                );
            }
            if index == pg_sys::InvalidOid || target.keys.is_empty() {
                let found = useful_index(rel, lock, target);
                return found.map_or(Self::Scan, |index| Self::Among(Box::new(index)));
            }
            let index = pg_sys::index_open(index, lock);
            Self::Index(Box::new(IndexFinder::open(rel, index, |_| true)))
        }
    }

    /// Whether the columns of a key are enough to find a row.
    pub(super) const fn wants_key_only(&self) -> bool {
        matches!(self, Self::Index(_) | Self::LostKey(_))
    }

    /// Closes what is open; locks stay.
    ///
    /// # Safety
    /// Opened in this transaction.
    pub(super) unsafe fn close(self) {
        if let Self::Index(finder) | Self::Among(finder) = self {
            // SAFETY: opened by `open`.
            unsafe {
                pg_sys::index_endscan(finder.scan);
                pg_sys::index_close(finder.index, pg_sys::NoLock as i32);
            }
        }
    }

    /// A row that equals `wanted`, put into `found`, and the transaction in progress that must end
    /// before it is known to count; then only its place may be in `found`.
    ///
    /// # Safety
    /// Both slots are of the table.
    pub(super) unsafe fn next(
        &mut self,
        rel: pg_sys::Relation,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
        compared: &[usize],
    ) -> Option<Option<pg_sys::TransactionId>> {
        // SAFETY: the caller's promise.
        let answer = unsafe {
            match self {
                Self::Index(finder) => {
                    let (hit, busy) = finder.next(wanted, found);
                    return hit.then_some(busy);
                }
                Self::Among(finder) if !finder.is_slow(rel) => {
                    finder.among(wanted, found, compared)
                }
                Self::Among(_) | Self::Scan => keyless_scan::next(rel, wanted, found, compared),
                Self::LostKey(key) => keyless_scan::next(rel, wanted, found, key),
            }
        };
        match answer {
            Match::None => None,
            Match::Free => Some(None),
            Match::Held(tid, xid) => {
                // SAFETY: a slot of the table.
                unsafe { (*found).tts_tid = tid };
                Some(Some(xid))
            }
        }
    }
}

impl IndexFinder {
    /// Looks for those of the index's columns that are columns of the table and wanted.
    ///
    /// # Safety
    /// As [`Finder::open`]; `index` is open: that of a key, or a B-tree whose first column is one of these.
    unsafe fn open(
        rel: pg_sys::Relation,
        index: pg_sys::Relation,
        wanted: impl Fn(usize) -> bool,
    ) -> Self {
        // SAFETY: an open index has rd_index, and one operator class and family for each column.
        unsafe {
            let attnums = key_numbers((*index).rd_index);
            let count = attnums.len();
            let mut dirty = Box::new(xact::dirty_snapshot());
            let (mut keys, mut columns) = (Vec::with_capacity(count), Vec::with_capacity(count));
            for (i, attnum) in attnums.iter().enumerate() {
                if *attnum <= 0 || !wanted((*attnum - 1) as usize) {
                    continue;
                }
                let mut key = pg_sys::ScanKeyData::default();
                let (family, class) = (*(*index).rd_opfamily.add(i), *(*index).rd_opcintype.add(i));
                let equal = compat::equal_strategy(index, i);
                let operator = pg_sys::get_opfamily_member(family, class, class, equal as i16);
                let function = pg_sys::get_opcode(operator);
                let none = pg_sys::Datum::from(0);
                let number = (i + 1) as i16;
                pg_sys::ScanKeyInit(&mut key, number, equal, function, none);
                key.sk_collation = *(*index).rd_indcollation.add(i);
                keys.push(key);
                columns.push((*attnum - 1) as usize);
            }
            let scan = compat::begin_index_scan(rel, index, &mut *dirty, keys.len());
            let memory = ScanMemory::current();
            Self { index, scan, dirty, keys, columns, blocks: 0, memory }
        }
    }

    /// Looks from the beginning for rows with the key of `wanted`.
    ///
    /// # Safety
    /// As [`Finder::next`].
    unsafe fn begin(&mut self, wanted: *mut pg_sys::TupleTableSlot) {
        // SAFETY: values of the key columns are in the slot; the keys are copied by the rescan.
        unsafe {
            for (key, at) in self.keys.iter_mut().zip(&self.columns) {
                key.sk_argument = *(*wanted).tts_values.add(*at);
                let null = *(*wanted).tts_isnull.add(*at);
                key.sk_flags = if null { IS_NULL } else { 0 };
            }
            let count = self.keys.len() as i32;
            let keys = self.keys.as_mut_ptr();
            self.memory.within(|| pg_sys::index_rescan(self.scan, keys, count, ptr::null_mut(), 0));
        }
    }

    /// Puts the next row of the index into the slot.
    ///
    /// # Safety
    /// After [`Self::begin`].
    unsafe fn fetch(&mut self, found: *mut pg_sys::TupleTableSlot) -> bool {
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        // SAFETY: the caller's promise.
        unsafe {
            while self.memory.within(|| pg_sys::index_getnext_slot(self.scan, forward, found)) {
                // The GiST of a key WITHOUT OVERLAPS does not tell all values apart, such as multiranges or addresses.
                if !(*self.scan).xs_recheck || self.has_key(found) {
                    return true;
                }
            }
        }
        false
    }

    /// Whether a row really has the values that are looked for.
    ///
    /// # Safety
    /// After [`Self::begin`]; the slot has a row of the table.
    unsafe fn has_key(&mut self, row: *mut pg_sys::TupleTableSlot) -> bool {
        // SAFETY: the caller's promise; each key has the equality of its column, which gets no NULL.
        unsafe {
            pg_sys::slot_getallattrs(row);
            self.keys.iter_mut().zip(&self.columns).all(|(key, at)| {
                let (is_null, wants_null) = (*(*row).tts_isnull.add(*at), key.sk_flags == IS_NULL);
                if is_null || wants_null {
                    return is_null == wants_null;
                }
                let value = *(*row).tts_values.add(*at);
                pg_sys::FunctionCall2Coll(
                    &raw mut key.sk_func,
                    key.sk_collation,
                    value,
                    key.sk_argument,
                )
                .value()
                    != 0
            })
        }
    }

    /// A match, and who must end before it is known to count. A version that is being made comes last: KEY SHARE can
    /// have the one before it without waiting.
    ///
    /// # Safety
    /// As [`Finder::next`].
    unsafe fn next(
        &mut self,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
    ) -> (bool, Option<pg_sys::TransactionId>) {
        // SAFETY: the caller's promise.
        unsafe {
            self.begin(wanted);
            let mut is_new = false;
            while self.fetch(found) {
                if self.dirty.xmin == pg_sys::InvalidTransactionId {
                    return (true, busy(&self.dirty));
                }
                is_new = true;
            }
            // The scan has gone past it, and the slot has lost it.
            self.begin(wanted);
            (is_new && self.fetch(found), busy(&self.dirty))
        }
    }

    /// A match with the same in all compared columns.
    ///
    /// # Safety
    /// As [`Finder::next`].
    unsafe fn among(
        &mut self,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
        compared: &[usize],
    ) -> Match {
        // SAFETY: the caller's promise.
        unsafe {
            let before = blocks_looked_at();
            self.begin(wanted);
            let mut answer = Match::None;
            while !matches!(answer, Match::Free) && self.fetch(found) {
                if same(wanted, found, compared) {
                    answer = answer.or(state(&self.dirty, found));
                }
            }
            self.blocks += blocks_looked_at() - before;
            answer
        }
    }

    /// Whether the index has cost more than reading the whole table does: it finds many rows of
    /// which few are meant, or many that this transaction has deleted.
    unsafe fn is_slow(&self, rel: pg_sys::Relation) -> bool {
        const ALWAYS_GOOD: i64 = 1000;
        if keyless_scan::is_known(rel) {
            return true;
        }
        let main = pg_sys::ForkNumber::MAIN_FORKNUM;
        // SAFETY: an open table.
        self.blocks > ALWAYS_GOOD
            && self.blocks > unsafe { pg_sys::RelationGetNumberOfBlocksInFork(rel, main) }.into()
    }
}

/// How many blocks this process has looked at.
fn blocks_looked_at() -> i64 {
    // SAFETY: counters of this process.
    unsafe { pg_sys::pgBufferUsage.shared_blks_hit + pg_sys::pgBufferUsage.shared_blks_read }
}

impl Match {
    /// The better one of two: a free row, then the one that was found first.
    pub(super) const fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, other) | (_, other @ Self::Free) => other,
            (first, _) => first,
        }
    }
}

/// A scan key that finds nulls.
const IS_NULL: i32 = (pg_sys::SK_ISNULL | pg_sys::SK_SEARCHNULL) as i32;

/// An index that leads to few rows with the same values: it has all rows, and begins with a column
/// that is sent. A unique one is the best, then the one with the most columns. One with a predicate may lack rows
/// even if that is always true now: a function in it may have had another answer.
///
/// # Safety
/// As [`Finder::open`].
unsafe fn useful_index(rel: pg_sys::Relation, lock: i32, target: &Target) -> Option<IndexFinder> {
    let sent = |at: usize| target.columns.iter().any(|column| column.at == at);
    let mut best: Option<((bool, usize), pg_sys::Oid)> = None;
    // SAFETY: a list of OIDs of indexes of an open table; an index has indnkeyatts key columns.
    unsafe {
        let indexes = pg_sys::RelationGetIndexList(rel);
        for i in 0..pg_sys::list_length(indexes) as usize {
            let oid = (*(*indexes).elements.add(i)).oid_value;
            let index = pg_sys::index_open(oid, lock);
            let form = (*index).rd_index;
            let columns = key_numbers(form);
            let usable = |attnum: &&i16| **attnum > 0 && sent((**attnum - 1) as usize);
            let value = ((*form).indisunique, columns.iter().filter(usable).count());
            if (*form).indisvalid
                && (*(*index).rd_rel).relam == pg_sys::BTREE_AM_OID
                && !target::has(index, pg_sys::Anum_pg_index_indpred)
                && columns.first().is_some_and(|first| usable(&first))
                && best.is_none_or(|(found, _)| value > found)
            {
                best = Some((value, oid));
            }
            pg_sys::index_close(index, pg_sys::NoLock as i32);
        }
        pg_sys::list_free(indexes);
        best.map(|(_, oid)| IndexFinder::open(rel, pg_sys::index_open(oid, lock), sent))
    }
}

/// The transaction in progress that the last row looked at belongs to.
fn busy(dirty: &pg_sys::SnapshotData) -> Option<pg_sys::TransactionId> {
    let invalid = pg_sys::InvalidTransactionId;
    [dirty.xmin, dirty.xmax].into_iter().find(|xid| *xid != invalid)
}

/// Whether the row just found can be changed, or who holds it.
///
/// # Safety
/// The slot holds a row that the snapshot has just let through.
pub(super) unsafe fn state(
    dirty: &pg_sys::SnapshotData,
    found: *mut pg_sys::TupleTableSlot,
) -> Match {
    // SAFETY: the caller's promise.
    unsafe {
        match busy(dirty).or_else(|| passed_over_for(found)) {
            Some(xid) => Match::Held((*found).tts_tid, xid),
            None => Match::Free,
        }
    }
}

/// The transaction in progress for whose sake a search passes over the row in the slot.
///
/// # Safety
/// As [`holder`].
unsafe fn passed_over_for(slot: *mut pg_sys::TupleTableSlot) -> Option<pg_sys::TransactionId> {
    // SAFETY: the caller's promise.
    unsafe { holder(slot, pg_sys::LockTupleMode::LockTupleNoKeyExclusive) }
}

/// Whether a search passes over the row in the slot, if there is another one.
///
/// # Safety
/// As [`holder`].
pub(super) unsafe fn is_passed_over(slot: *mut pg_sys::TupleTableSlot) -> bool {
    // SAFETY: the caller's promise.
    unsafe { passed_over_for(slot) }.is_some()
}

/// A row that equals `wanted` in the compared columns, by looking at every row.
///
/// # Safety
/// As [`Finder::next`].
pub(super) unsafe fn scan(
    rel: pg_sys::Relation,
    wanted: *mut pg_sys::TupleTableSlot,
    found: *mut pg_sys::TupleTableSlot,
    compared: &[usize],
) -> Match {
    // SAFETY: the scan ends here; by then the slot is empty, or has fetched its row itself.
    unsafe {
        let mut dirty = xact::dirty_snapshot();
        let scan = pg_sys::table_beginscan(rel, &mut dirty, 0, ptr::null_mut());
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        let mut answer = Match::None;
        while !matches!(answer, Match::Free) && pg_sys::table_scan_getnextslot(scan, forward, found)
        {
            if same(wanted, found, compared) {
                answer = answer.or(state(&dirty, found));
            }
        }
        if matches!(answer, Match::Free) {
            // The slot points into the scan. The row stays in its place while that has the page pinned.
            let (mut tid, any) = ((*found).tts_tid, &raw mut pg_sys::SnapshotAnyData);
            let is_there = pg_sys::table_tuple_fetch_row_version(rel, &mut tid, any, found);
            assert!(is_there, "a row has gone from a pinned page");
            pg_sys::slot_getallattrs(found);
        }
        pg_sys::table_endscan(scan);
        answer
    }
}

/// Whether two rows look the same in these columns.
///
/// # Safety
/// Both slots are of one table; `a` is virtual.
pub(super) unsafe fn same(
    a: *mut pg_sys::TupleTableSlot,
    b: *mut pg_sys::TupleTableSlot,
    columns: &[usize],
) -> bool {
    // SAFETY: all values of `b` are fetched first.
    unsafe {
        pg_sys::slot_getallattrs(b);
        let attributes = types::attributes((*a).tts_tupleDescriptor);
        // Texts are dear: they are made when nothing else tells the rows apart.
        let mut unclear = Vec::new();
        let alike = columns.iter().all(|&at| {
            let nulls = (*(*a).tts_isnull.add(at), *(*b).tts_isnull.add(at));
            let att = &attributes[at];
            match nulls {
                (true, true) => true,
                (false, false) => {
                    let values = [*(*a).tts_values.add(at), *(*b).tts_values.add(at)];
                    if types::are_identical(att, values) {
                        return true;
                    }
                    let may_be = types::has_many_forms(att);
                    if may_be {
                        unclear.push((att.atttypid, values));
                    }
                    may_be
                }
                _ => false,
            }
        });
        alike
            && unclear.into_iter().all(|(typid, values)| {
                // A small value can have a huge text, and everybody waits for a receiver.
                super::function_rights::refuse_left();
                types::with_texts(typid, values, distinct_text, |[a, b]| a == b)
            })
    }
}

/// A transaction in progress whose lock on the row in `slot` conflicts with `mode`.
///
/// # Safety
/// The slot holds a row on a page it has pinned.
pub(super) unsafe fn holder(
    slot: *mut pg_sys::TupleTableSlot,
    mode: pg_sys::LockTupleMode::Type,
) -> Option<pg_sys::TransactionId> {
    // SAFETY: a table's slot is a buffer slot. Its header may change while we read it: the answer
    // is advice only, whoever waits looks again.
    unsafe {
        let tuple = (*slot.cast::<pg_sys::BufferHeapTupleTableSlot>()).base.tuple;
        row_lockers::find(&(*tuple).t_data.read_volatile(), |xid, how| {
            excludes(how, mode) && in_progress(xid)
        })
    }
}

/// Whether a member's lock does not go together with ours.
const fn excludes(
    status: pg_sys::MultiXactStatus::Type,
    ours: pg_sys::LockTupleMode::Type,
) -> bool {
    use pg_sys::LockTupleMode::{LockTupleExclusive, LockTupleKeyShare, LockTupleShare};
    use pg_sys::MultiXactStatus::{
        MultiXactStatusForKeyShare, MultiXactStatusForShare, MultiXactStatusForUpdate,
        MultiXactStatusUpdate,
    };
    #[allow(non_upper_case_globals, reason = "PostgreSQL's names")]
    match ours {
        LockTupleExclusive => true,
        LockTupleKeyShare => {
            matches!(status, MultiXactStatusForUpdate | MultiXactStatusUpdate)
        }
        LockTupleShare => !matches!(status, MultiXactStatusForKeyShare | MultiXactStatusForShare),
        _ => status != MultiXactStatusForKeyShare,
    }
}

fn in_progress(xid: pg_sys::TransactionId) -> bool {
    // SAFETY: both only look at shared memory.
    unsafe {
        !pg_sys::TransactionIdIsCurrentTransactionId(xid) && pg_sys::TransactionIdIsInProgress(xid)
    }
}
