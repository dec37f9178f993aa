//! The log that is kept for absent nodes: warned about early, and bounded if so set.
//!
//! A node that is away keeps the others' log from being recycled, through its slot on each of them.
//! At the limit an absent node's slot is dropped: a full disk would stop those who work. A member,
//! a node that is receiving, or one that is just joining, is never cut off. The slot `mtm_self`, which keeps what this node's
//! own restart reads, has no limit: it moves every few seconds.

use crate::pg::spi::Spi;
use crate::pg::{proc, shmem, sqlrun};
use crate::{cluster, guc, health, machine, report};
use mtm_core::{Instant, NodeId, NodeSet};
use std::collections::BTreeMap;

/// How often to look.
const LOOK_US: u64 = 1_000_000;
/// Parts of the limit at which to warn, in percent.
const WARNINGS: [u64; 3] = [50, 80, 100];
/// For less than this part of it nobody is cut off, in percent.
const WORTH_FREEING: u64 = 10;
const MB: u64 = 1 << 20;

/// Who has a connection and was not heard for so long stands still: its system answers for it.
const STANDS_STILL_US: u64 = 60_000_000;

/// What was said about each node.
pub struct Watch {
    next: Instant,
    warned: BTreeMap<NodeId, u64>,
    /// Since when nodes are not heard.
    unheard: BTreeMap<NodeId, Instant>,
}

/// A slot of a peer.
struct Kept {
    node: NodeId,
    active: bool,
    bytes: u64,
}

impl Watch {
    /// Nothing was said yet.
    pub const fn new() -> Self {
        Self { next: Instant(0), warned: BTreeMap::new(), unheard: BTreeMap::new() }
    }

    /// Compares what is kept with the limit.
    pub fn look(&mut self, me: NodeId) {
        // 0 has never kept anybody in the cluster, so it means none, as -1 does.
        let limit_mb = u64::try_from(guc::MAX_RETAINED_WAL.get()).ok().filter(|mb| *mb > 0);
        let now = proc::now();
        let Some(limit_mb) = limit_mb.filter(|_| now >= self.next) else { return };
        self.next = now.plus_us(LOOK_US);
        let mut all = kept();
        all.retain(|kept| kept.node != me);
        let of_others = all.iter().filter(|kept| !may_cut_off(kept.node) && !is_joining(kept.node));
        let anyway = of_others.map(|kept| kept.bytes).max().unwrap_or(0);
        for kept in all {
            self.judge(&kept, limit_mb * MB, anyway);
        }
    }

    /// Whether the node receives nothing, whatever its connection says.
    fn stands_still(&mut self, node: NodeId) -> bool {
        if cluster::is_linked(node) {
            self.unheard.remove(&node);
            return false;
        }
        let now = proc::now();
        now.since(*self.unheard.entry(node).or_insert(now)) >= STANDS_STILL_US
    }

    /// So many bytes are kept `anyway` for members, as since the begin of a transaction that is still open.
    fn judge(&mut self, kept: &Kept, limit: u64, anyway: u64) {
        let receives = !self.stands_still(kept.node) && kept.active;
        let level = WARNINGS.into_iter().filter(|part| kept.bytes >= limit / 100 * part).max();
        let level = level.unwrap_or(0);
        let before = self.warned.insert(kept.node, level).unwrap_or(0);
        let frees = kept.bytes.saturating_sub(anyway) >= limit / 100 * WORTH_FREEING;
        if level >= 100 && !receives && frees && may_cut_off(kept.node) {
            self.warned.remove(&kept.node);
            return cut_off(kept, limit);
        }
        // One that receives is only a little behind in most cases; PostgreSQL lets go of log late.
        if level > before && (level >= 100 || !receives) {
            let start = "Start that node, or raise the limit. At the limit an absent node is cut off and \
                 has to be replaced.";
            let (what, hint) = match receives {
                true => ("is behind", start),
                false if is_joining(kept.node) => (
                    "is being added",
                    "There is no limit for it. Let it join, or give it up with mtm.drop_node().",
                ),
                false if level >= 100 && !frees => (
                    "is absent",
                    "To cut it off would free little: members keep as much, perhaps for a transaction that is \
                     still open. Start that node before that ends.",
                ),
                false => ("is absent", start),
            };
            report::warning(
                format!(
                    "node {} {what}: {} MB of write-ahead log are kept for it, {level} % of \
                     multimaster.max_retained_wal ({} MB)",
                    kept.node,
                    kept.bytes / MB,
                    limit / MB
                ),
                "",
                hint,
            );
        }
    }
}

/// Whether the node is neither a member nor heard nor about to become one.
fn may_cut_off(node: NodeId) -> bool {
    let members = machine::look(|node| {
        let membership = node.membership();
        let wanted = membership.wanted().map_or(NodeSet::EMPTY, |w| w.generation.members);
        membership.current().generation.members.union(wanted)
    });
    let member = members.is_none_or(|members| members.contains(node));
    !member && !is_joining(node) && !cluster::is_linked(node)
}

fn is_joining(node: NodeId) -> bool {
    shmem::header().joining_set().contains(node)
}

fn cut_off(kept: &Kept, limit: u64) {
    let name = format!("mtm_slot_{}", kept.node);
    let dropped = crate::pg::bgworker::catching(|| {
        sqlrun::in_transaction(|| {
            Spi::connect(|client| {
                let end = "SELECT pg_catalog.pg_terminate_backend(active_pid, 5000) \
                    FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text AND active";
                client.select(end, None, &[name.as_str().into()])?;
                let sql = "SELECT pg_catalog.pg_drop_replication_slot($1::text::pg_catalog.name)";
                client.select(sql, None, &[name.as_str().into()]).map(drop)
            })
        })
    });
    if let Err(caught) = dropped {
        // It has come back at this very moment.
        crate::transaction::prepared::abort();
        pgrx::log!("multimaster: could not drop slot \"{name}\": {}", caught.message);
        return;
    }
    report::warning(
        format!(
            "node {} is cut off: {} MB of write-ahead log were kept for it, and \
             multimaster.max_retained_wal is {} MB",
            kept.node,
            kept.bytes / MB,
            limit / MB
        ),
        "",
        &format!("It cannot catch up any more: {}.", health::replacement(kept.node)),
    );
}

/// What the slots of all peers keep. Slots that keep nothing any more are left out.
fn kept() -> Vec<Kept> {
    let known = shmem::header().configured_nodes().union(shmem::header().joining_set());
    sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let sql = "SELECT pg_catalog.int4in(pg_catalog.textout(pg_catalog.substr(slot_name::text, 10))), active, \
                    pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_insert_lsn(), \
                    restart_lsn)::int8 \
                FROM pg_catalog.pg_replication_slots \
                WHERE plugin = 'multimaster' AND slot_name ~ '^mtm_slot_[0-9]+$' \
                AND restart_lsn IS NOT NULL";
            let rows = client.select(sql, None, &[]).expect("a plain query");
            rows.filter_map(|row| {
                let id = row.get::<i32>(1).ok()??;
                let node = NodeId::new(u8::try_from(id).ok()?)?;
                let active = row.get::<bool>(2).ok()??;
                let bytes = u64::try_from(row.get::<i64>(3).ok()??).unwrap_or(0);
                known.contains(node).then_some(Kept { node, active, bytes })
            })
            .collect()
        })
    })
}
