//! Whether both sides belong to one move: each has its number, as the comment on the schema `mtm_move`.

use super::sides::Sides;
use super::steps::{Facts, Wish};
use crate::sql::Node;
use anyhow::{Result, ensure};
use std::hash::{BuildHasher, RandomState};

const NUMBER: &str =
    "SELECT obj_description(oid, 'pg_namespace') FROM pg_namespace WHERE nspname = 'mtm_move'";
const RECEIVES: &str = "SELECT count(*) > 0 FROM pg_stat_subscription AS w JOIN pg_stat_activity AS a USING (pid) \
     WHERE w.subname = 'mtm_move' AND a.datname = current_database() AND w.received_lsn IS NOT NULL";

/// `None` if the side has nothing of a move.
fn number(side: &Node) -> Result<Option<u64>> {
    Ok(side.ask(NUMBER, &[])?.concat().concat().parse().ok())
}

/// The statement that gives a side the number of the other one, or a new one.
pub(super) fn shared_with(other: &Node) -> Result<String> {
    let number = number(other)?.unwrap_or_else(|| RandomState::new().hash_one(()));
    Ok(format!("COMMENT ON SCHEMA mtm_move IS '{number}';"))
}

/// # Errors
/// When the new side has its rows from somewhere else.
pub(super) fn require_same(sides: &Sides, facts: Facts, wish: Wish) -> Result<()> {
    if !facts.loaded {
        ensure!(
            !(facts.closed && facts.follows) || wish == Wish::Cancel,
            "--from follows another side than --to; if that one is lost, drop the subscription mtm_move by hand"
        );
        return Ok(());
    }
    let is_other = match (number(&sides.old)?, number(&sides.new)?) {
        (Some(old), Some(new)) => old != new,
        _ => !facts.published && sides.new.one(RECEIVES, &[])? == "t",
    };
    ensure!(!is_other, "--to belongs to another move than --from; nothing was changed");
    Ok(())
}
