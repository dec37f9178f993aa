//! Scans of tables without key: finding rows that no index leads to, for transactions that change many of them.
//!
//! Whoever looks for each row from the table's beginning looks at every row for every change. So a
//! transaction remembers the rows it has passed by a hash of their values, and goes on where it was:
//! it reads the table about twice, however many rows it changes and in whatever order.
//!
//! What is remembered is where to look, never an answer: rows may have changed since, and those that
//! others have moved are found when the table is read once more.

use crate::pg::{compat, xact};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use pgrx::pg_sys;

use super::find::{self, Match};
use super::types;

/// Rows remembered at a time, about 60 MB. Behind that a table is read again now and then, unless
/// its rows are changed in the order in which they lie.
const MOST: usize = 2_000_000;
/// Blocks read before what was read is looked through.
const STRETCH: u32 = 32;
/// Values longer than this count by their length only, as long as that tells rows apart: they may have to
/// be fetched from elsewhere.
const LONG: usize = 1024;
/// So many rows with the same hash are looked through one by one.
const ALIKE: u32 = 16;
/// No row.
const END: u32 = u32::MAX;

thread_local! {
    /// By table, for the transaction that is being applied.
    static TABLES: RefCell<HashMap<u32, Passed>> = RefCell::new(HashMap::new());
}

/// What a transaction has seen of a table.
#[derive(Default)]
struct Passed {
    /// The table's file. Another one has other rows.
    file: u32,
    /// Columns that make a row's hash.
    columns: Vec<usize>,
    /// Whether rows are remembered; one search alone is quicker without.
    remembers: bool,
    /// The first block that was not read.
    next: u32,
    /// By hash, the row remembered last.
    heads: HashMap<Hash, u32>,
    rows: Vec<Row>,
    /// Hashes that many rows have in common whose long values may differ: these count in full.
    unclear: HashSet<u32>,
}

/// A hash of a row, and of its long values if they count.
type Hash = (u32, Option<u32>);

struct Row {
    tid: pg_sys::ItemPointerData,
    /// The row of the same hash that was remembered before.
    before: u32,
    /// How many of the same hash there were when it was remembered.
    number: u32,
}

/// The transaction is over, or has made tables anew.
pub(super) fn forget() {
    TABLES.with_borrow_mut(HashMap::clear);
}

/// Whether rows of this table are remembered.
pub(super) fn is_known(rel: pg_sys::Relation) -> bool {
    // SAFETY: an open table.
    let table = unsafe { (*rel).rd_id.to_u32() };
    TABLES.with_borrow(|tables| tables.get(&table).is_some_and(|passed| passed.remembers))
}

/// The transaction has written the row in this slot; it may be looked for as well.
///
/// # Safety
/// The slot is of the open table, and its row has just been stored.
pub(super) unsafe fn written(rel: pg_sys::Relation, slot: *mut pg_sys::TupleTableSlot) {
    if !is_known(rel) {
        return;
    }
    // SAFETY: the caller's promise.
    unsafe {
        let table = (*rel).rd_id.to_u32();
        let Some(mut passed) = TABLES.with_borrow_mut(|tables| tables.remove(&table)) else {
            return;
        };
        // To make room now would lose the stretch that is at hand. Who needs this row reads the table again.
        if passed.rows.len() < MOST {
            let hash = passed.hash(slot);
            passed.remember(hash, (*slot).tts_tid);
        }
        TABLES.with_borrow_mut(|tables| tables.insert(table, passed));
    }
}

/// A row that equals `wanted` in the compared columns, put into `found`. One that nobody else holds
/// is preferred: equal rows are interchangeable.
///
/// # Safety
/// Both slots are of the open table.
pub(super) unsafe fn next(
    rel: pg_sys::Relation,
    wanted: *mut pg_sys::TupleTableSlot,
    found: *mut pg_sys::TupleTableSlot,
    compared: &[usize],
) -> Match {
    // SAFETY: the caller's promise. While it is searched the entry is out of the map, so that an
    // ERROR leaves nothing half done.
    unsafe {
        let (table, file) = ((*rel).rd_id.to_u32(), compat::file_number(rel));
        let passed = TABLES.with_borrow_mut(|tables| tables.remove(&table));
        let mut passed = passed
            .filter(|passed| passed.file == file && passed.columns == compared)
            .unwrap_or_else(|| Passed { file, columns: compared.to_vec(), ..Passed::default() });
        let answer = if passed.remembers {
            passed.find(rel, wanted, found)
        } else {
            let fork = pg_sys::ForkNumber::MAIN_FORKNUM;
            super::search_budget::spend_pages(|| {
                pg_sys::RelationGetNumberOfBlocksInFork(rel, fork)
            });
            find::scan(rel, wanted, found, compared)
        };
        passed.remembers = true;
        TABLES.with_borrow_mut(|tables| tables.insert(table, passed));
        answer
    }
}

impl Passed {
    fn remember(&mut self, hash: Hash, tid: pg_sys::ItemPointerData) {
        let place = self.rows.len() as u32;
        let before = self.heads.insert(hash, place).unwrap_or(END);
        let number = self.rows.get(before as usize).map_or(0, |row| row.number) + 1;
        self.rows.push(Row { tid, before, number });
    }

    /// # Safety
    /// The slot holds a row of the table.
    unsafe fn hash(&self, slot: *mut pg_sys::TupleTableSlot) -> Hash {
        // SAFETY: the caller's promise.
        unsafe {
            let short = hash(slot, &self.columns, false);
            let counts = self.unclear.contains(&short);
            (short, counts.then(|| hash(slot, &self.columns, true)))
        }
    }

    /// The hash of the row that is looked for. If too many rows have it, their long values count from now on.
    ///
    /// # Safety
    /// As [`next`].
    unsafe fn hash_wanted(
        &mut self,
        rel: pg_sys::Relation,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
    ) -> Hash {
        // SAFETY: the caller's promise; a place without a visible row needs not be remembered.
        unsafe {
            let hash = self.hash(wanted);
            let head = self.heads.get(&hash).copied().unwrap_or(END);
            let alike = self.rows.get(head as usize).map_or(0, |row| row.number);
            if hash.1.is_some() || alike <= ALIKE || !has_long(wanted, &self.columns) {
                return hash;
            }
            self.heads.remove(&hash);
            self.unclear.insert(hash.0);
            let mut at = head;
            while at != END {
                pgrx::check_for_interrupts!();
                let Row { mut tid, before, .. } = self.rows[at as usize];
                let mut dirty = xact::dirty_snapshot();
                if pg_sys::table_tuple_fetch_row_version(rel, &mut tid, &mut dirty, found) {
                    let hash = self.hash(found);
                    // In its place: the number of rows does not grow.
                    let next = self.heads.insert(hash, at).unwrap_or(END);
                    let number = self.rows.get(next as usize).map_or(0, |row| row.number) + 1;
                    self.rows[at as usize] = Row { tid, before: next, number };
                }
                at = before;
            }
            self.hash(wanted)
        }
    }

    /// # Safety
    /// As [`next`].
    unsafe fn find(
        &mut self,
        rel: pg_sys::Relation,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
    ) -> Match {
        // SAFETY: the caller's promise.
        unsafe {
            let mut held = Match::None;
            let mut again = self.next > 0;
            loop {
                let hash = self.hash_wanted(rel, wanted, found);
                match self.look(rel, wanted, found, hash) {
                    Match::Free => return Match::Free,
                    Match::None => {}
                    other => held = other,
                }
                if self.read_on(rel, found) {
                    continue;
                }
                if !matches!(held, Match::None) || !again {
                    return held;
                }
                // Others may have moved the row behind our back: once from the beginning.
                again = false;
                self.next = 0;
                self.heads.clear();
                self.rows.clear();
            }
        }
    }

    /// Looks for the row among those remembered.
    ///
    /// # Safety
    /// As [`next`].
    unsafe fn look(
        &mut self,
        rel: pg_sys::Relation,
        wanted: *mut pg_sys::TupleTableSlot,
        found: *mut pg_sys::TupleTableSlot,
        hash: Hash,
    ) -> Match {
        let mut held = Match::None;
        let mut later = END;
        let mut at = self.heads.get(&hash).copied().unwrap_or(END);
        while at != END {
            let Row { mut tid, before, .. } = self.rows[at as usize];
            let mut dirty = xact::dirty_snapshot();
            // SAFETY: the caller's promise; a place without a visible row is an answer, too.
            let answer = unsafe {
                match pg_sys::table_tuple_fetch_row_version(rel, &mut tid, &mut dirty, found) {
                    true if find::same(wanted, found, &self.columns) => {
                        Some(find::state(&dirty, found))
                    }
                    true => Some(Match::None),
                    false => None,
                }
            };
            match answer {
                Some(Match::Free) => return Match::Free,
                // It is gone, or not there yet: whoever needs it reads the table again.
                None if later == END => drop(self.heads.insert(hash, before)),
                None => self.rows[later as usize].before = before,
                Some(answer) => {
                    if matches!(held, Match::None) {
                        held = answer;
                    }
                    later = at;
                }
            }
            at = before;
        }
        held
    }

    /// Reads the next stretch of the table; false if there is none.
    ///
    /// # Safety
    /// As [`next`].
    unsafe fn read_on(&mut self, rel: pg_sys::Relation, slot: *mut pg_sys::TupleTableSlot) -> bool {
        // SAFETY: the caller's promise; the scan ends here.
        unsafe {
            let main = pg_sys::ForkNumber::MAIN_FORKNUM;
            let blocks = pg_sys::RelationGetNumberOfBlocksInFork(rel, main);
            if self.next >= blocks {
                return false;
            }
            // Not within a stretch: nobody has looked among its first rows yet.
            if self.rows.len() >= MOST {
                self.heads.clear();
                self.rows.clear();
            }
            let end = self.next.saturating_add(STRETCH).min(blocks);
            let (mut first, mut last) = (place(self.next, 1), place(end - 1, u16::MAX));
            let mut dirty = xact::dirty_snapshot();
            let scan = pg_sys::table_beginscan_tidrange(rel, &mut dirty, &mut first, &mut last);
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            while pg_sys::table_scan_getnextslot_tidrange(scan, forward, slot) {
                let hash = self.hash(slot);
                self.remember(hash, (*slot).tts_tid);
            }
            pg_sys::table_endscan(scan);
            self.next = end;
            true
        }
    }
}

const fn place(block: u32, offset: u16) -> pg_sys::ItemPointerData {
    let ip_blkid = pg_sys::BlockIdData { bi_hi: (block >> 16) as u16, bi_lo: block as u16 };
    pg_sys::ItemPointerData { ip_blkid, ip_posid: offset }
}

/// Whether a value of a row is long.
///
/// # Safety
/// The slot holds a row, all values of which were fetched.
unsafe fn has_long(slot: *mut pg_sys::TupleTableSlot, columns: &[usize]) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let attributes = types::attributes((*slot).tts_tupleDescriptor);
        columns.iter().any(|&at| {
            let (value, att) = (*(*slot).tts_values.add(at), &attributes[at]);
            !*(*slot).tts_isnull.add(at)
                && att.attlen == -1
                && pg_sys::toast_raw_datum_size(value) > LONG
        })
    }
}

/// A number that rows have in common which look the same in these columns. Long values count by their length,
/// or `in_full`.
///
/// # Safety
/// The slot holds a row.
unsafe fn hash(slot: *mut pg_sys::TupleTableSlot, columns: &[usize], in_full: bool) -> u32 {
    // SAFETY: all values are fetched first.
    unsafe {
        pg_sys::slot_getallattrs(slot);
        let attributes = types::attributes((*slot).tts_tupleDescriptor);
        let mut hash = 0u64;
        for &at in columns {
            let (value, att) = (*(*slot).tts_values.add(at), &attributes[at]);
            let one = if *(*slot).tts_isnull.add(at) {
                1
            } else if types::has_many_forms(att) {
                super::function_rights::refuse_left();
                types::with_texts(att.atttypid, [value], types::text, |[text]| {
                    let text = pg_sys::Datum::from(text.as_ptr());
                    compat::datum_image_hash(text, false, -2).into()
                })
            } else if att.attbyval {
                types::as_read(value, att.attlen).value() as u64
            } else if !in_full && att.attlen == -1 && pg_sys::toast_raw_datum_size(value) > LONG {
                pg_sys::toast_raw_datum_size(value) as u64
            } else {
                compat::datum_image_hash(value, false, i32::from(att.attlen)).into()
            };
            hash = (hash.rotate_left(5) ^ one).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        }
        (hash >> 32) as u32
    }
}
