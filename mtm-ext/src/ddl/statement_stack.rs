//! The stack of statements that this session executes, and what is to be done after each.
//!
//! An error leaves a statement without a word: nothing of ours is unwound, since errors of the
//! server pass through our hooks untouched. So what a statement began is kept here and not in the
//! hooks, and is forgotten with the (sub)transaction in which it began.

use super::captured::{Captured, Name};
use super::effects::{Effect, Effects};
use super::writes_in_rewrites::Rewrites;
use super::{changed_objects, session, touched_relations};
use crate::pg::xact;
use pgrx::pg_sys::{self, panic::CaughtError};
use std::cell::{Cell, RefCell};

/// What is known of a statement or query while it runs.
#[derive(Debug, Default)]
pub(super) struct Running {
    /// What its capture leaves to be said.
    pub(super) captured: Option<Captured>,
    /// Whether it is nobody else's business unless the server reports an effect.
    pub(super) may_be_idle: bool,
    /// The statement, if it is a DROP that is not announced yet.
    pub(super) pending_drop: Option<*const pg_sys::Node>,
    /// That was for the other nodes, and not for a session that writes past them.
    pub(super) is_of_origin: bool,
    /// Whether the server has derived it from the statement around it.
    pub(super) is_part: bool,
    /// What it has done so far, and its parts.
    pub(super) effects: Effects,
    /// The object that was locked for getting another name.
    pub(super) renamed: Option<(pg_sys::Oid, pg_sys::Oid)>,
    /// The table that is locked while it alters one of its indexes.
    pub(super) indexed: Option<pg_sys::Oid>,
    /// Whether it is this session's user's DETACH PARTITION ... CONCURRENTLY, or FINALIZE.
    pub(super) detaches_in_steps: bool,
    /// Columns to which it gives a default.
    pub(super) defaults: Vec<Vec<u8>>,
    /// Whether it adds one whose default is more than a literal.
    pub(super) computes_default: bool,
    /// Tables whose identity columns it copies.
    pub(super) copied: Vec<pg_sys::Oid>,
    /// Local tables that it may make common to all nodes.
    pub(super) local: Vec<super::local_tables::AtStake>,
    /// Whether it changes a security label.
    pub(super) relabels: bool,
    /// Whether the value that it adds to an enum type is there already.
    pub(super) known_value: bool,
    /// Where what it makes begins, for [`super::generated_names`].
    pub(super) made: usize,
    /// The same for [`touched_relations`], of a remote call: what came before is for the statement around it to announce.
    pub(super) touched: usize,
    /// Its number, if what it does to objects is compared between nodes by [`super::changed_objects`].
    pub(super) compared: Option<usize>,
    /// The number of the transaction's command with which it began.
    pub(super) command: pg_sys::CommandId,
    /// The tables that it rewrites.
    pub(super) rewrites: Rewrites,
    /// Whether it creates or updates an extension.
    pub(super) of_extension: bool,
    /// Whether that is ours, whose script mends on each node what is wrong there.
    pub(super) updates_us: bool,
    /// Whether it is a statement of such a one's script for which event triggers fire.
    pub(super) fires_in_script: bool,
    /// Its address, if it is a query within such a statement whose rows travel.
    pub(super) sent_query: Option<usize>,
    /// Every node executes it by itself: what it does here is not sent.
    pub(super) everywhere: bool,
    /// What the server refused while the capture looked at it. The server says so itself when it
    /// comes to that, with all details; if it does not, this is raised in the end.
    pub(super) refused: Option<CaughtError>,
}

struct Entry {
    number: u64,
    /// Nest level of the transaction in which it began.
    level: i32,
    running: Running,
}

thread_local! {
    static RUNNING: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
    static LAST: Cell<u64> = const { Cell::new(0) };
}

/// Changes the list, and tells the session what follows from it.
fn change<R>(work: impl FnOnce(&mut Vec<Entry>) -> R) -> R {
    RUNNING.with_borrow_mut(|all| {
        let result = work(all);
        let sent_query = all.iter().any(|entry| entry.running.sent_query.is_some());
        let is_sent_extension = |Entry { running, .. }: &Entry| {
            running.of_extension && matches!(running.captured, Some(Captured::End))
        };
        session::set_within(session::Within {
            everywhere: all.iter().any(|entry| entry.running.everywhere),
            extension: all.iter().any(|entry| entry.running.of_extension),
            announced_extension: all.iter().enumerate().any(|(at, Entry { running, .. })| {
                running.of_extension && !running.updates_us && (running.is_of_origin || at == 0)
            }),
            script_statement: all.iter().any(|entry| entry.running.fires_in_script),
            sent_extension: all.iter().any(is_sent_extension),
            sent_query,
            compared: all.iter().rev().find_map(|entry| entry.running.compared),
        });
        let is_captured =
            |entry: &Entry| entry.running.is_of_origin && entry.running.captured.is_some();
        crate::pg::session::set_capturing(all.iter().any(is_captured));
        result
    })
}

/// A statement begins. Returns its number, which is never 0.
pub(super) fn begin(running: Running) -> u64 {
    let number = LAST.get() + 1;
    LAST.set(number);
    change(|all| all.push(Entry { number, level: xact::nest_level(), running }));
    number
}

/// The innermost statement has an effect: announces it, if it has waited for that.
pub(super) fn announce() {
    let pending = RUNNING.with_borrow_mut(|all| {
        let at = all.iter().rposition(|entry| !entry.running.is_part)?;
        // In a subtransaction of one of its functions the announcement could be rolled back alone.
        let entry = all.get_mut(at).filter(|entry| entry.level == xact::nest_level())?;
        let captured = entry.running.captured.take_if(|it| matches!(it, Captured::Pending(_)))?;
        Some((at, captured, entry.running.pending_drop.take()))
    });
    let Some((at, Captured::Pending(announcement), drop)) = pending else { return };
    let (captured, number) = (announcement.write(), changed_objects::statements());
    change(|all| {
        (all[at].running.captured, all[at].running.compared) = (Some(captured), Some(number))
    });
    if let Some(drop) = drop {
        // SAFETY: it is running, and has dropped nothing yet.
        unsafe { changed_objects::note_losing_names(drop, number) };
    }
}

/// What we do around a statement of an event trigger. While this exists, nothing is the first effect of the one that has fired it.
pub(super) struct OwnWork(u64);

impl OwnWork {
    pub(super) fn begin() -> Option<Self> {
        let is_pending = RUNNING.with_borrow(|all| {
            all.last()
                .is_some_and(|entry| matches!(entry.running.captured, Some(Captured::Pending(_))))
        });
        is_pending.then(|| Self(begin(Running::default())))
    }
}

impl Drop for OwnWork {
    fn drop(&mut self) {
        end(self.0);
    }
}

/// Notes an effect of the innermost statement, and of those of which that is a part. Returns why the whole statement
/// was not announced, if so, unless the effect is to drop what that statement has made for itself.
pub(super) fn note(effect: Effect) -> Option<Captured> {
    RUNNING.with_borrow_mut(|all| {
        for Entry { running, .. } in all.iter_mut().rev() {
            running.effects.0.push(effect);
            if !running.is_part {
                let captured = running.captured.as_ref();
                let stays =
                    captured.filter(|it| matches!(it, Captured::Skipped | Captured::Temporary(_)));
                return stays.filter(|_| !running.effects.drops_its_own(effect)).cloned();
            }
        }
        None
    })
}

/// Runs `work` with the rewrites of the statements that the user has given, or his functions: the outermost first.
pub(super) fn with_rewrites<R>(work: impl FnOnce(&mut [&mut Rewrites]) -> R) -> R {
    RUNNING.with_borrow_mut(|all| {
        let all = all.iter_mut().map(|entry| &mut entry.running);
        let whole = all.filter(|running| running.is_of_origin && !running.is_part);
        work(&mut whole.map(|running| &mut running.rewrites).collect::<Vec<_>>())
    })
}

/// Takes from the running statements those of their invalid indexes that are not so any more.
pub(super) fn take_rebuilt(is_valid: impl Fn(&Name) -> bool) -> Vec<Name> {
    let mut rebuilt = Vec::new();
    each_invalid(|list| rebuilt.extend_from_slice(list));
    // The process may end in there, and its rollback needs the stack.
    rebuilt.retain(is_valid);
    each_invalid(|list| list.retain(|name| !rebuilt.contains(name)));
    rebuilt
}

fn each_invalid(work: impl FnMut(&mut Vec<Name>)) {
    RUNNING.with_borrow_mut(|all| {
        let lists = all.iter_mut().filter_map(|entry| match entry.running.captured.as_mut()? {
            Captured::Repaired(invalid) => Some(invalid),
            Captured::Maintained(before) => Some(&mut before.invalid),
            _ => None,
        });
        lists.for_each(work);
    });
}

/// The table of the `CLUSTER ... USING` that is running.
pub(super) fn clustered() -> Option<pg_sys::Oid> {
    RUNNING.with_borrow(|all| match all.last()?.running.captured.as_ref()? {
        Captured::Maintained(before) => before.marks.as_ref().map(|(table, _)| *table),
        _ => None,
    })
}

/// Before a statement: it may be an event trigger's, which must not settle the tables of the one that has fired it.
pub(super) fn keep_relabeled() {
    let tables = super::local_tables::take_relabeled();
    RUNNING.with_borrow_mut(|all| {
        if let Some(entry) = all.iter_mut().rfind(|entry| entry.running.relabels) {
            entry.running.local.extend(tables);
        }
    });
}

/// The tables whose identity columns the innermost statement copies, and the one that it has made.
pub(super) fn copied_identities() -> Option<(Vec<pg_sys::Oid>, pg_sys::Oid)> {
    RUNNING.with_borrow(|all| {
        let running = &all.last().filter(|entry| !entry.running.copied.is_empty())?.running;
        Some((running.copied.clone(), running.effects.new_table()?))
    })
}

/// [`Running::detaches_in_steps`] of the innermost one.
pub(super) fn detaches_in_steps() -> bool {
    RUNNING.with_borrow(|all| all.last().is_some_and(|entry| entry.running.detaches_in_steps))
}

/// Whether none is running.
pub(super) fn is_empty() -> bool {
    RUNNING.with_borrow(Vec::is_empty)
}

/// Whether a statement is running whose rewritten rows are sent.
pub(super) fn sends_rewritten_rows() -> bool {
    with_rewrites(|all| all.iter().any(|rewrites| rewrites.are_sent))
}

/// The statement has ended well; nothing if the transaction in which it began is over.
pub(super) fn end(number: u64) -> Option<Running> {
    let is_unreported = change(|all| {
        let at = all.iter().rposition(|entry| entry.number == number)?;
        all.truncate(at + 1);
        let running = &mut all[at].running;
        let is_pending = matches!(running.captured, Some(Captured::Pending(_)));
        let is_idle = running.may_be_idle && running.effects.0.is_empty();
        if is_idle && (running.refused.take().is_some() || is_pending) {
            (running.captured, running.compared) = (Some(Captured::Skipped), None);
        }
        Some(is_pending && !is_idle)
    })?;
    if is_unreported {
        announce();
    }
    change(|all| all.pop().map(|entry| entry.running))
}

/// A query has ended well. Returns whether it was one whose rows travel from within a statement about an extension.
pub(super) fn end_sent_query(address: usize) -> bool {
    change(|all| all.pop_if(|entry| entry.running.sent_query == Some(address)).is_some())
}

/// The running transaction is committed or prepared. Nobody has asked for what was touched if its changes do not travel.
pub(crate) fn transaction_ended() {
    if is_empty() {
        touched_relations::forget(0);
    }
}

/// The running transaction is being rolled back.
pub(crate) fn rolled_back() {
    change(Vec::clear);
    touched_relations::forget(0);
    changed_objects::forget(0);
}

/// The running subtransaction ends; what it began belongs to its parent if it is committed.
pub(crate) fn subtransaction_ended(committed: bool) {
    let level = xact::nest_level();
    if committed {
        changed_objects::hand_up(level);
        return touched_relations::hand_up(level);
    }
    change(|all| all.retain(|entry| entry.level < level));
    touched_relations::forget(level);
    changed_objects::forget(level);
}
