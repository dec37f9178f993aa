//! Asks other nodes for an entry that a unique index or an exclusion constraint is about to get.
//!
//! A row that is in its way may be given up by another node's transaction, which has locked that row and not its values.

use super::row_names::{Table, hidden};
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{compat, lockwait, memory, proc, row_lockers, xact};
use mtm_node::lock_manager::{Purpose, Row, Span, Strength};
use pgrx::pg_sys::{self, Datum, ItemPointerData, Oid};

/// The values of a row for one of its table's indexes.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    pub(super) table: pg_sys::Relation,
    pub(super) index: pg_sys::Relation,
    pub(super) about: &'a pg_sys::IndexInfo,
    pub(super) values: &'a [Datum],
    pub(super) nulls: &'a [bool],
    /// The version that the row replaces.
    pub(super) replaces: Option<ItemPointerData>,
}

/// A row that an entry meets.
#[derive(Clone, Copy, Debug)]
struct Met {
    name: Option<Row>,
    /// Who is inserting or deleting it on this node.
    writer: Option<pg_sys::TransactionId>,
    /// Not 0 while an ON CONFLICT tries it out.
    attempt: u32,
}

/// Whether an index keeps rows apart.
///
/// # Safety
/// It is open.
pub(super) unsafe fn excludes_rows(index: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*(*index).rd_index).indisunique || (*(*index).rd_index).indisexclusion }
}

impl Entry<'_> {
    /// Locks its names. Nobody is asked if the server is going to refuse it, though the row that is in its way may yet go.
    /// That is looked for with [`Policy::Uncontested`], before a wait; with the others the caller has seen to such rows.
    ///
    /// # Safety
    /// Table and index are open, there is a value for each column of the index, and no page is locked.
    pub(super) unsafe fn lock(&self, names: &[Row], strength: Strength, mut policy: Policy) -> Got {
        let mut all = Got::Row;
        for name in names {
            let lock = |policy| (callbacks().lock_row)(*name, (strength, Purpose::Change), policy);
            let mut got = lock(policy);
            if got == Got::Busy && policy == Policy::Uncontested {
                // SAFETY: the caller's promise.
                let next = match unsafe { self.stays_taken() } {
                    true => {
                        all = Got::Needless;
                        Policy::Unasked
                    }
                    false => Policy::Wait,
                };
                (got, policy) = (lock(next), next);
            }
            match got {
                Got::Row => {}
                // There is a limit for the spans of one key, and others can still be asked for.
                Got::Enough if name.span != Span::ALL => break,
                Got::Enough | Got::Busy => return got,
                asked => all = asked,
            }
        }
        all
    }

    /// Whether a row is in its way also when whoever is changing that has ended. Its names are not locked meanwhile, since
    /// he may want them again.
    ///
    /// # Safety
    /// As [`Self::lock`].
    unsafe fn stays_taken(&self) -> bool {
        // SAFETY: the caller's promise.
        let is_immediate = unsafe { (*(*self.index).rd_index).indimmediate };
        let mut checked = None;
        // SAFETY: the same.
        while let Some(met) = unsafe { self.met() } {
            match (met.writer.filter(|_| is_immediate), met.name) {
                // SAFETY: only waits.
                (Some(writer), _) if met.attempt != 0 => unsafe {
                    pg_sys::SpeculativeInsertionWait(writer, met.attempt);
                },
                (Some(writer), _) => lockwait::wait_for_transaction(writer),
                (None, Some(name)) if checked.is_none() || is_immediate && checked != met.name => {
                    let had = (callbacks().rows_locked)();
                    (callbacks().lock_row)(name, (Strength::Share, Purpose::Check), Policy::Wait);
                    (callbacks().free_rows)(had);
                    checked = met.name;
                }
                // Until a deferred check, this transaction may yet take it out of the way.
                _ => return is_immediate,
            }
            proc::check_interrupts();
        }
        false
    }

    /// The first row that the index has in its way, committed or not.
    ///
    /// # Safety
    /// As [`Self::lock`].
    unsafe fn met(&self) -> Option<Met> {
        let mut dirty = xact::dirty_snapshot();
        // SAFETY: the caller's promise. The scan and the slot end here; the scan writes into the snapshot. What the keys'
        // functions keep goes with a memory of their own.
        unsafe {
            if !self.about.ii_ReadyForInserts {
                return None;
            }
            memory::in_scratch(|| {
                let mut keys = self.keys()?;
                let (snapshot, count) = (&raw mut dirty, keys.len());
                let scan = compat::begin_index_scan(self.table, self.index, snapshot, count);
                pg_sys::index_rescan(
                    scan,
                    keys.as_mut_ptr(),
                    count as i32,
                    core::ptr::null_mut(),
                    0,
                );
                let slot = pg_sys::table_slot_create(self.table, core::ptr::null_mut());
                let mut met = None;
                let forward = pg_sys::ScanDirection::ForwardScanDirection;
                while met.is_none() && pg_sys::index_getnext_slot(scan, forward, slot) {
                    let is_old = self
                        .replaces
                        .is_some_and(|old| row_lockers::is_same_place(old, (*slot).tts_tid));
                    if !is_old && (!(*scan).xs_recheck || self.is_met_by(slot, &mut keys)) {
                        let mut writers = [(*snapshot).xmin, (*snapshot).xmax].into_iter();
                        let writer = writers.find(|one| *one != pg_sys::InvalidTransactionId);
                        // Its large values may be gone with it at any moment.
                        let is_new = (*snapshot).xmin != pg_sys::InvalidTransactionId;
                        let name = (!is_new).then(|| Table::describe(self.table).name(slot));
                        let (name, attempt) = (name.flatten(), (*snapshot).speculativeToken);
                        met = Some(Met { name, writer, attempt });
                    }
                }
                pg_sys::index_endscan(scan);
                pg_sys::ExecDropSingleTupleTableSlot(slot);
                met
            })
        }
    }

    /// What finds the entries that it meets; `None` for a unique index of another kind than a B-tree.
    ///
    /// # Safety
    /// As [`Self::lock`].
    unsafe fn keys(&self) -> Option<Vec<pg_sys::ScanKeyData>> {
        // SAFETY: the caller's promise; an index has a family, a type and a collation for each column.
        let key = |at: usize| unsafe {
            let index = &*self.index;
            let (strategy, function) = if !self.about.ii_ExclusionOps.is_null() {
                (*self.about.ii_ExclusionStrats.add(at), *self.about.ii_ExclusionProcs.add(at))
            } else if (*index.rd_rel).relam == pg_sys::BTREE_AM_OID {
                let (family, of) = (*index.rd_opfamily.add(at), *index.rd_opcintype.add(at));
                let equal = pg_sys::BTEqualStrategyNumber as u16;
                let operator = pg_sys::get_opfamily_member(family, of, of, equal.cast_signed());
                (equal, pg_sys::get_opcode(operator))
            } else {
                return None;
            };
            let null = pg_sys::SK_ISNULL | pg_sys::SK_SEARCHNULL;
            let mut key = pg_sys::ScanKeyData::default();
            pg_sys::ScanKeyEntryInitialize(
                &raw mut key,
                if self.nulls[at] { null.cast_signed() } else { 0 },
                at as i16 + 1,
                strategy,
                Oid::INVALID,
                *index.rd_indcollation.add(at),
                function,
                self.values[at],
            );
            Some(key)
        };
        (0..self.about.ii_NumIndexKeyAttrs as usize).map(key).collect()
    }

    /// For an index that is not sure of what it has found. Its expressions are not computed for that: the server's own check
    /// follows.
    ///
    /// # Safety
    /// The slot has a row of the table, and these are the entry's keys.
    unsafe fn is_met_by(
        &self,
        row: *mut pg_sys::TupleTableSlot,
        keys: &mut [pg_sys::ScanKeyData],
    ) -> bool {
        // SAFETY: the caller's promise; each function takes two values of its column.
        unsafe {
            pg_sys::slot_getallattrs(row);
            keys.iter_mut().zip(self.about.ii_IndexAttrNumbers).all(|(key, number)| {
                hidden(row, number.into()).is_some_and(|value| {
                    let (function, collation) = (&raw mut key.sk_func, key.sk_collation);
                    pg_sys::FunctionCall2Coll(function, collation, value, key.sk_argument).value()
                        != 0
                })
            })
        }
    }
}
