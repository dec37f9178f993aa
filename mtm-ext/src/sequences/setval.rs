//! `setval()` for all nodes.

use super::definitions::{Record, definition, recorded};
use super::{
    Superuser, is_permanent_sequence, last_value, locked_record, own_rows, series, standing_at,
};
use crate::ddl::{emit_about, emit_bound, mark_replicable, replicates};
use crate::guc;
use crate::pg::catalog::names;
use crate::pg::{lockwait, xact};
use crate::transaction::{single_statement, writes_past_cluster};
use core::cell::{Cell, RefCell};
use mtm_core::sequence::Position;
use mtm_logrep::ddl::Message;
use pgrx::pg_sys;
use std::collections::BTreeMap;

thread_local! {
    /// To where this session has set sequences back, of which the others do not know. No rollback undoes that: the same
    /// call once more would look like one that moves nothing. The server, too, keeps an entry for each sequence used.
    static UNTOLD: RefCell<BTreeMap<u32, Position>> = const { RefCell::new(BTreeMap::new()) };
    /// Those of which the present transaction tells them, each with the nest level to which its last call belongs.
    static TELLS: RefCell<BTreeMap<u32, i32>> = const { RefCell::new(BTreeMap::new()) };
    /// A part of that was rolled back, and its locks are gone.
    static HAS_LOST_LOCKS: Cell<bool> = const { Cell::new(false) };
}

/// A subtransaction ends.
pub(crate) fn part_ended(rolled_back: bool) {
    HAS_LOST_LOCKS.set(HAS_LOST_LOCKS.get() || rolled_back);
    TELLS.with_borrow_mut(|all| {
        all.retain(|_, level| !rolled_back || *level < xact::nest_level());
        all.values_mut().for_each(|level| *level = (*level).min(xact::nest_level() - 1));
    });
}

pub(super) fn transaction_ended(committed: bool) {
    HAS_LOST_LOCKS.set(false);
    let told = TELLS.take();
    if committed {
        for sequence in told.into_keys() {
            UNTOLD.with_borrow_mut(|all| all.remove(&sequence));
        }
    }
}

/// Checks permission and limits, and sets what `currval()` returns.
fn native_setval(relid: pg_sys::Oid, to: Position) {
    let args = [relid.into(), to.last.into(), to.called.into()];
    // SAFETY: the server's function with its three arguments, none NULL; it returns a bigint.
    unsafe {
        pgrx::direct_function_call::<i64>(pg_sys::setval3_oid, &args.map(Some::<pg_sys::Datum>))
    };
}

/// What `setval()` is directed to.
#[pgrx::pg_extern(name = "setval")]
fn mtm_setval2(sequence: pg_sys::Oid, value: i64) -> i64 {
    crate::pg::rights::require_call(pg_sys::F_SETVAL_REGCLASS_INT8.into());
    setval(sequence, Position { last: value, called: true })
}

/// What `setval()` with three arguments is directed to.
#[pgrx::pg_extern(name = "setval")]
fn mtm_setval3(sequence: pg_sys::Oid, value: i64, is_called: bool) -> i64 {
    crate::pg::rights::require_call(pg_sys::F_SETVAL_REGCLASS_INT8_BOOL.into());
    setval(sequence, Position { last: value, called: is_called })
}

fn setval(sequence: pg_sys::Oid, at: Position) -> i64 {
    if writes_past_cluster::is_past() && is_permanent_sequence(sequence) {
        crate::ddl::watched::refuse_in_repair("the position of a sequence");
        writes_past_cluster::writes();
    }
    crate::ddl::watched::check_setval();
    if may_have_looked_at(sequence)
        && !(replicates() && is_permanent_sequence(sequence) && is_forward(sequence, at))
    {
        // No rollback takes it back, so a second execution would see something else.
        single_statement::not_again();
    }
    if replicates() && is_permanent_sequence(sequence) {
        if let Some(record) = set_everywhere(sequence, at) {
            series::warn_if_left(sequence, record, at);
        }
    } else {
        native_setval(sequence, within_catalog(sequence, at));
    }
    at.last
}

/// Whether this transaction may have read a sequence or drawn from it, by the lock that stays of that.
fn may_have_looked_at(sequence: pg_sys::Oid) -> bool {
    let holds =
        |mode: u32| lockwait::holds((pg_sys::RelationRelationId, sequence), mode.cast_signed());
    HAS_LOST_LOCKS.get() || holds(pg_sys::AccessShareLock) || holds(pg_sys::RowExclusiveLock)
}

/// Whether it is as if others had drawn values.
fn is_forward(sequence: pg_sys::Oid, to: Position) -> bool {
    let now = last_value::read(sequence);
    to == now || to.called && definition(sequence).later(now.last, to.last) == to.last
}

/// Returns the record that it went by.
fn set_everywhere(sequence: pg_sys::Oid, mut at: Position) -> Option<Record> {
    let before = last_value::row(sequence);
    let record = locked_record(sequence);
    let (row_for, own) = (own_rows(sequence, record), definition(sequence));
    let untold = UNTOLD.with_borrow_mut(|all| all.remove(&sequence.to_u32()));
    let is_repeated = untold == Some(at) && before == row_for(at);
    // Open transactions of other nodes may have drawn values that this node cannot know of, so nobody is set back.
    let moves_on = guc::MONOTONIC_SEQUENCES.get()
        && !own.cycle
        && !is_repeated
        && before.is_reached(&own, at, row_for(at).own);
    let stored = within_catalog(sequence, at);
    // Between these two steps the node may stand in another one's share: nothing must keep it there.
    xact::hold_interrupts();
    native_setval(sequence, stored);
    last_value::set(sequence, |now| {
        // All go behind what others have drawn from there.
        if now.whole() != stored {
            at = now.whole();
        }
        row_for(at)
    });
    xact::resume_interrupts();
    if !moves_on {
        UNTOLD.with_borrow_mut(|all| all.insert(sequence.to_u32(), at));
        TELLS.with_borrow_mut(|all| all.insert(sequence.to_u32(), xact::nest_level()));
    }
    let _superuser = Superuser::begin();
    let (schema, name) = names(sequence);
    let floor = |last| Message::Floor { schema, name, last, strict: false };
    match own.used_up_to(at) {
        _ if !moves_on => emit_about(sequence, &standing_at(sequence, at)),
        Some(last) if at.called => emit_about(sequence, &floor(last)),
        Some(last) => emit_bound(sequence, &floor(last)),
        None => return record,
    }
    mark_replicable();
    record
}

/// The node's part of a long cycle begins a few values behind the user's: those may be set as well.
fn within_catalog(sequence: pg_sys::Oid, at: Position) -> Position {
    if !is_permanent_sequence(sequence) {
        return at;
    }
    let catalog = definition(sequence);
    if !catalog.cycle || (catalog.min..=catalog.max).contains(&at.last) {
        return at;
    }
    let _superuser = Superuser::begin();
    match recorded(sequence) {
        Some(Record { user, .. }) if (user.min..=user.max).contains(&at.last) => {
            Position { last: at.last.clamp(catalog.min, catalog.max), ..at }
        }
        _ => at,
    }
}
