//! Asks for the first rows of a statement before one is taken, in an order that all nodes share (specs/adr/0318).
//!
//! Rows lie in another order on each node, so equal statements that took them as they come would deadlock.

use super::turns;
use super::versions::Reader;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{proc, timeouts};
use crate::transaction::statement_hooks;
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::itemptr::item_pointer_get_both;
use pgrx::pg_sys::{self, ItemPointerData, TransactionId, XLTW_Oper};

/// So often a statement begins anew, before it takes its rows as they come.
const ROUNDS: u64 = 8;
/// And so often after a long wait for its first row, which all rivals begin and end together.
const LONG_WAITS: u64 = 64;
/// For so long it waits while it has none of them, in microseconds: enough for a rival to get all of his.
const UNBURDENED_US: u64 = 100_000;
/// And while it has some, which the holder may want next: enough for a rival to step back.
const BURDENED_US: u64 = 10_000;
/// So often it looks whether a holder on this node has ended. The server's own wait for that has no limit.
const LOOK_US: u64 = 1_000;

/// A row that a statement is going to lock at least so.
#[derive(Clone, Copy, Debug)]
pub(super) struct Coming {
    pub(super) table: pg_sys::Relation,
    pub(super) place: ItemPointerData,
    pub(super) strength: Strength,
    pub(super) purpose: Purpose,
    /// What the server would wait to do.
    pub(super) operation: XLTW_Oper::Type,
}

impl PartialEq for Coming {
    fn eq(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|row| (row.table, item_pointer_get_both(row.place)));
        one == other
    }
}

/// Lends the reader of a table.
pub(super) type Readers<'a> = &'a dyn Fn(pg_sys::Relation, &mut dyn FnMut(&Reader));

/// Gets all these rows, which are in the order of the plan, or none. The transaction `had` so many before.
///
/// # Safety
/// The readers' query has read them. Within [`crate::pg::whole_errors::pass`].
pub(super) unsafe fn lock_all(rows: &[Coming], had: u32, readers: Readers<'_>) {
    // SAFETY: the caller's promise.
    let name = |at: usize| unsafe { rows[at].name(readers) };
    // SAFETY: the same.
    let lock = |at: usize, policy| unsafe { rows[at].lock(readers, policy) };
    // Rows without a key get other names while it waits.
    let by_name = || {
        let mut order: Vec<_> =
            (0..rows.len()).filter_map(|at| name(at).map(|row| (row.table, row.key, at))).collect();
        order.sort_unstable();
        order.into_iter().map(|(.., at)| at).collect::<Vec<_>>()
    };
    let mut order = by_name();
    let (&[mut awaited, _, ..], Some(&first)) = (&order[..], order.iter().min()) else { return };
    let step_back = || (callbacks().free_rows)(had);
    let (mut rounds, mut long_waits) = (0, 0);
    while rounds < ROUNDS && long_waits < LONG_WAITS {
        // The statement is going to fail, and waits for no row behind that one.
        if statement_hooks::keeps_its_snapshot() && (0..rows.len()).any(|at| name(at).is_none()) {
            return;
        }
        if lock(awaited, briefly(UNBURDENED_US)).is_err() {
            step_back();
            // It may take long. That is for the row at which one server would wait, with those that it would have.
            let waited = match lock(first, Policy::Ask) {
                Ok(()) => return step_back(),
                Err(Held::Elsewhere) => lock(first, Policy::Wait),
                here => here,
            };
            (awaited, long_waits) = (first, long_waits + 1);
            if let Err(Held::Here(holder)) = waited {
                step_back();
                let Coming { table, place, operation, .. } = rows[first];
                // SAFETY: the caller's promise.
                unsafe { turns::await_holder(holder, table, place, operation) };
                continue;
            }
        } else {
            rounds += 1;
        }
        // Of two rivals only the one steps back who wants an earlier row than he has.
        let mut policy = Policy::Ask;
        let busy = order.iter().find(|at| {
            if **at == awaited {
                policy = briefly(BURDENED_US);
            }
            lock(**at, policy).is_err()
        });
        let Some(busy) = busy else { return (callbacks().preclaim_rows)(had) };
        step_back();
        awaited = *busy;
        order = by_name();
    }
}

/// These waits come before the one for which `lock_timeout` counts, and add little to it.
fn briefly(most_us: u64) -> Policy {
    Policy::Briefly(timeouts::lock_us().map_or(most_us, |us| most_us.min(us / (2 * ROUNDS))))
}

/// Where another transaction has a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Held {
    Here(TransactionId),
    Elsewhere,
}

impl Coming {
    /// Whether other nodes may have rows of its table.
    pub(super) fn is_contested(self, readers: Readers<'_>) -> bool {
        let mut table = 0;
        readers(self.table, &mut |reader| table = reader.table.name);
        (callbacks().is_contested)(table, self.strength)
    }

    /// `None` if it has none, or the server is not going to take it.
    ///
    /// # Safety
    /// As [`lock_all`].
    unsafe fn name(self, readers: Readers<'_>) -> Option<Row> {
        let mut name = None;
        // SAFETY: the caller's promise.
        readers(self.table, &mut |reader| unsafe {
            name = reader.name(self.place).filter(|_| !reader.is_lost(self.place, self.strength));
        });
        name
    }

    /// Locks it on all nodes, but not in the server: that could not be taken back.
    ///
    /// # Safety
    /// As [`lock_all`].
    unsafe fn lock(self, readers: Readers<'_>, policy: Policy) -> Result<(), Held> {
        // SAFETY: the caller's promise.
        let current = || unsafe { self.name(readers) };
        let mut wanted = current();
        while let Some(name) = wanted {
            let (had, mut outcome) = ((callbacks().rows_locked)(), None);
            // SAFETY: the same.
            readers(self.table, &mut |reader| unsafe {
                let is_lost = || reader.is_lost(self.place, self.strength);
                let how = (self.strength, self.purpose);
                if (callbacks().lock_row_unless)(name, how, policy, &is_lost) == Got::Busy {
                    outcome = Some(Err(Held::Elsewhere));
                } else if let Some(holder) = self.lasting_holder(reader, policy) {
                    outcome = Some(Err(Held::Here(holder)));
                } else if !is_lost()
                    && reader.committed(self.place).is_none_or(|(_, now)| now == name)
                {
                    outcome = Some(Ok(()));
                }
            });
            if let Some(outcome) = outcome {
                return outcome;
            }
            (callbacks().free_rows)(had);
            proc::check_interrupts();
            wanted = current().filter(|now| *now != name);
        }
        Ok(())
    }

    /// Who on this node still has it after a moment. Mostly that is who commits another node's transaction here.
    ///
    /// # Safety
    /// The reader's query has read it.
    unsafe fn lasting_holder(self, reader: &Reader, policy: Policy) -> Option<TransactionId> {
        let patience =
            if policy == Policy::Wait { briefly(UNBURDENED_US) } else { policy }.patience_us();
        let until = proc::now().plus_us(patience.unwrap_or(0));
        // SAFETY: the caller's promise.
        let holder = || unsafe { reader.holder(reader.committed(self.place)?.0, self.strength) };
        loop {
            let holder = holder()?;
            if proc::now() >= until {
                return Some(holder);
            }
            proc::wait(None, Some(LOOK_US));
            proc::check_interrupts();
        }
    }
}
