//! Why this node stays out of its cluster by itself: a set of reasons in shared memory.
//!
//! Whoever finds something broken sets its reason, and only whoever set it clears it;
//! `mtm-campaigner` turns "any reason" into the machine's `Withdrawn`, so that two causes cannot
//! take each other back. Refusals that are this node's own fault are counted here;
//! `mtm-health` judges them.

use crate::machine;
use crate::pg::bgworker::Caught;
pub use crate::pg::shmem::health::{Cause, Refusals, Standing, Suspect};
use crate::pg::shmem::health::{Health, LONGEST_QUERY};
use crate::pg::shmem::{self, Text};
use crate::pg::{compat, proc, sqlrun};
use crate::rows::Suspicious;
use core::sync::atomic::Ordering;
use mtm_core::NodeId;

/// Why the referee is of no help just now; empty if it is, or there is none.
pub fn about_referee() -> String {
    different_referees()
        .unwrap_or_else(|| shmem::health(|health| health.referee).as_str().to_owned())
}

/// What to say if each of the two nodes could get a grant.
pub fn different_referees() -> Option<String> {
    let header = shmem::header();
    let peers = header.peers_set();
    let peer = peers.lowest().filter(|_| peers.len() == 1)?;
    let [ours, theirs] =
        [&header.referee, &shmem::peer(peer).referee].map(|name| name.load(Ordering::Acquire));
    (ours != theirs && ours != 0 && theirs != 0).then(|| {
        format!("node {peer} has another referee; let multimaster.referee_connstring name the same database on both")
    })
}

/// Notes why the referee is of no help; `true` if that is new.
pub fn note_referee(why: &str) -> bool {
    let text = Text::new(why);
    shmem::health(|health| {
        let old = core::mem::replace(&mut health.referee, text);
        old.as_str() != text.as_str()
    })
}

/// A few refusals of the same kind are no accident.
pub const FEW_REFUSALS: u32 = 3;
/// Refusals further apart than this have nothing to do with each other.
pub const TOGETHER_US: u64 = 20_000_000;

/// Sets a cause; the first text of a cause stays.
pub fn set(cause: Cause, why: &str) {
    let standing = Standing {
        since: proc::now(),
        since_text: Text::new(&sqlrun::time_of_day()),
        why: Text::new(why),
    };
    let new = shmem::health(|health| {
        let place = &mut health.standing[cause as usize];
        let new = place.is_none();
        place.get_or_insert(standing);
        publish(health);
        new
    });
    if new {
        pgrx::log!("multimaster: this node leaves the cluster by itself: {why}");
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
}

/// At the start: what a restart does not change, as it was kept on disk.
pub fn load(kind: &str, why: &str) {
    let cause = match kind {
        "differs" => Cause::Differs,
        "dropped" => Cause::Dropped,
        "put-back" => Cause::PutBack,
        _ => Cause::LogLost,
    };
    let shown = mtm_node::older_reasons::stored(why);
    if shown != why {
        pgrx::log!("multimaster: this node has left the cluster: {why}");
    }
    set(cause, &shown);
}

/// Clears a cause.
pub fn clear(cause: Cause) {
    let old = shmem::health(|health| {
        let old = health.standing[cause as usize].take();
        publish(health);
        old
    });
    if let Some(old) = old {
        let why = old.why.as_str();
        pgrx::log!("multimaster: this node may come back, no longer true is: {why}");
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
}

/// What to do about a node that cannot come back as it is.
pub fn replacement(node: NodeId) -> String {
    format!("replace it with \"mtmctl join --replace {node}\" on its server")
}

/// The same for this node, whose number is known once its configuration was read.
pub fn replacement_here() -> String {
    shmem::header().me().map_or_else(String::new, replacement)
}

/// Clears everything: what was wrong concerned a cluster that this server has left.
pub fn reset() {
    shmem::health(|health| {
        *health = Health::fit();
        publish(health);
    });
}

/// Under the lock.
fn publish(health: &Health) {
    let unfit = health.standing.iter().any(Option::is_some);
    shmem::header().unfit.store(u32::from(unfit), Ordering::Release);
}

/// Whether any cause holds.
pub fn is_unfit() -> bool {
    shmem::header().unfit.load(Ordering::Acquire) != 0
}

/// The cause that holds, if it does.
pub fn standing(cause: Cause) -> Option<Standing> {
    shmem::health(|health| health.standing[cause as usize])
}

/// What is wrong, since when, and what to do; empty if nothing is.
pub fn text() -> String {
    let standing = shmem::health(|health| health.standing);
    let all: Vec<String> = standing
        .iter()
        .flatten()
        .map(|s| format!("{} (since {})", s.why.as_str(), s.since_text.as_str()))
        .collect();
    all.join("; ")
}

/// Whether a refusal with this SQLSTATE says something about this node rather than about the
/// transaction: resources, input and output, administrators, internal errors.
///
/// A missing or doubled file (58P01, 58P02) is mostly one that a statement names: an extension or
/// a library that is not installed here.
fn is_own_fault(sqlstate: [u8; 5]) -> bool {
    match &sqlstate[..2] {
        b"53" | b"XX" => true,
        b"58" => &sqlstate != b"58P01" && &sqlstate != b"58P02",
        b"57" => &sqlstate != b"57014",
        // Also said of rows that are too large for an index.
        b"54" => &sqlstate == b"54000" && compat::is_out_of_transactions(),
        _ => false,
    }
}

/// No apply worker could be started.
pub const NO_WORKERS: [u8; 5] = *b"53000";

/// A transaction of another node was refused here. What may be of a user's function or value says nothing about this node:
/// it is a reason to look, and no more.
pub fn refused(caught: &Caught, may_be_of_user: bool) {
    if !is_own_fault(caught.sqlstate) {
        return;
    }
    let now = proc::now();
    let why = Text::new(&caught.message);
    let recent = shmem::health(|health| {
        let refusals = &mut health.refusals;
        if now.since(refusals.last) > TOGETHER_US {
            refusals.recent = 0;
            refusals.in_a_row = 0;
        }
        refusals.recent = refusals.recent.saturating_add(1);
        refusals.last = now;
        if !may_be_of_user {
            if refusals.in_a_row == 0 {
                refusals.row_began = now;
            }
            refusals.in_a_row = refusals.in_a_row.saturating_add(1);
            refusals.sqlstate = caught.sqlstate;
            refusals.why = why;
        }
        refusals.recent
    });
    let header = shmem::header();
    header.refuses.store(1, Ordering::Release);
    if recent >= FEW_REFUSALS {
        proc::wake(header.health.load(Ordering::Acquire));
    }
}

/// A transaction of another node was prepared here. One load when nothing is wrong.
pub fn prepared() {
    let header = shmem::header();
    if header.refuses.load(Ordering::Relaxed) != 0 {
        let over = shmem::health(|health| {
            // Small transactions need no worker.
            let over = health.refusals.sqlstate != NO_WORKERS;
            if over {
                health.refusals.in_a_row = 0;
            }
            over
        });
        if over {
            header.refuses.store(0, Ordering::Release);
        }
    }
}

/// A transaction was refused for a row that is missing here, or is here and should not be.
/// `text` is what was said of it.
pub fn suspect(text: &str, row: &Suspicious) {
    // Half a query may look for another row.
    if row.query.len() > LONGEST_QUERY {
        return;
    }
    let now = proc::now();
    let query = Text::<LONGEST_QUERY>::new(&row.query);
    shmem::health(|health| {
        let known = |s: &&mut Option<Suspect>| {
            s.as_ref().is_some_and(|s| s.query.as_str() == query.as_str())
        };
        let place = match health.suspects.iter_mut().find(known) {
            Some(place) => place,
            None => {
                let oldest = |s: &&mut Option<Suspect>| s.as_ref().map_or(0, |s| s.last.0);
                let Some(place) = health.suspects.iter_mut().min_by_key(oldest) else { return };
                *place = None;
                place
            }
        };
        let fresh = Suspect {
            table: Text::new(&row.table),
            columns: Text::new(&row.columns),
            text: Text::new(text),
            refused: 0,
            last: now,
            query,
            values: row.values,
        };
        let suspect = place.get_or_insert(fresh);
        if now.since(suspect.last) > TOGETHER_US {
            *suspect = fresh;
        }
        suspect.refused = suspect.refused.saturating_add(1);
        suspect.last = now;
    });
}

/// Whether the others are a majority without this node.
pub fn others_suffice() -> bool {
    machine::look(|node| {
        let membership = node.membership();
        let others = membership.clique().without(membership.node());
        membership.current().generation.configured.has_majority(others)
    })
    .unwrap_or(false)
}
