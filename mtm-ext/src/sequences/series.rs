//! Warns of a position between the values that a sequence reaches from its start. One server would go on from there in
//! steps, as for odd and even numbers. Nodes keep to those values: their shares are made of them.

use super::definitions::Record;
use super::is_whole;
use crate::pg::catalog::qualified_name;
use crate::pg::encoding::as_utf8;
use crate::report;
use mtm_core::sequence::Position;
use pgrx::pg_sys::Oid;

/// A user has moved a sequence there.
pub(super) fn warn_if_left(sequence: Oid, Record { user, share }: Record, at: Position) {
    let Position { last: value, called } = at;
    // A dump of a sequence that is used up has its limit.
    let is_used_up = called && !user.cycle && value == user.later(user.min, user.max);
    if user.in_series(value) == Some(value) || is_used_up || share.stride() == 1 || is_whole(&user)
    {
        return;
    }
    let name = as_utf8(&qualified_name(sequence));
    let restart = if called { "" } else { " RESTART" };
    report::warning(
        format!("sequence {name} does not go on in steps from {value}"),
        &format!(
            "In a cluster its values differ from its start, {}, by multiples of {}.",
            user.start,
            user.increment.unsigned_abs()
        ),
        &format!(
            "If the remainder matters, use ALTER SEQUENCE {name} START WITH {value}{restart}."
        ),
    );
}
