//! `mtm.metrics()`: numbers for monitoring, named as Prometheus wants them.

use super::checking::continuous;
use crate::counters::{CLASSES_MS, ENDS, PHASES};
use crate::pg::spi::Spi;
use crate::pg::{shmem, sqlrun};
use crate::{cluster, machine};
use core::sync::atomic::Ordering;
use pgrx::prelude::*;

/// What is known by views.
const VIEWS: &str = "SELECT 'mtm_retained_wal_bytes', format('node=\"%s\"', substr(slot_name, 10)), \
       pg_wal_lsn_diff(pg_current_wal_insert_lsn(), restart_lsn)::float8 FROM pg_replication_slots \
       WHERE slot_name ~ '^mtm_slot_[0-9]+$' AND restart_lsn IS NOT NULL \
     UNION ALL SELECT 'mtm_recovery_lag_bytes', '', coalesce(max(bytes_to_go), 0)::float8 FROM mtm.recovery \
     UNION ALL SELECT 'mtm_undecided_transactions', '', count(*) FROM mtm.undecided \
     UNION ALL SELECT 'mtm_undecided_older_transactions', format('seconds=\"%s\"', s), \
       count(*) FILTER (WHERE age > make_interval(secs => s)) \
       FROM unnest(ARRAY[1, 10, 60, 600]) AS s LEFT JOIN mtm.undecided ON true GROUP BY s \
     UNION ALL SELECT 'mtm_undecided_oldest_seconds', '', \
       coalesce(extract(epoch FROM max(age)), 0)::float8 FROM mtm.undecided";

type Metric = (String, String, f64);

/// Numbers of this node since its server started, each with its labels.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn metrics()
-> TableIterator<'static, (name!(name, String), name!(labels, String), name!(value, f64))> {
    super::require_preload();
    let mut all = Vec::new();
    let mut add = |name: &str, labels: String, value: f64| {
        all.push((name.to_owned(), labels, value));
    };
    let header = shmem::header();
    let Some(me) = header.me() else { return TableIterator::new(all) };
    let plain = String::new;
    let look = machine::look(|node| {
        let membership = node.membership();
        let generation = membership.current().generation;
        let serves = cluster::may_announce(node);
        let hears: Vec<_> = header
            .configured_nodes()
            .iter()
            .map(|node| (node, membership.heard_by(node)))
            .collect();
        (generation.num.0, generation.members, membership.members_online(), serves, hears)
    });
    let (num, members, online, serves, hears) = look.unwrap_or_default();
    add("mtm_online", plain(), f64::from(u8::from(serves)));
    add("mtm_draining", plain(), f64::from(u8::from(super::clients::is_draining())));
    add("mtm_generation", plain(), num as f64);
    add("mtm_nodes", plain(), header.configured_nodes().len() as f64);
    add("mtm_members", plain(), members.len() as f64);
    add("mtm_members_online", plain(), online.len() as f64);
    for node in header.configured_nodes() {
        let is_online = u8::from(online.contains(node));
        add("mtm_node_online", format!("node=\"{node}\""), f64::from(is_online));
        if let Some(build) = super::status::build(node) {
            add("mtm_build_info", format!("node=\"{node}\",build=\"{build}\""), 1.0);
        }
    }
    for (node, heard) in hears {
        for other in header.configured_nodes().without(node) {
            let label = format!("node=\"{node}\",other=\"{other}\"");
            add("mtm_hears", label, f64::from(u8::from(heard.contains(other))));
        }
    }
    for node in header.configured_nodes().without(me) {
        let (peer, label) = (shmem::peer(node), format!("node=\"{node}\""));
        let end = peer.log_end.load(Ordering::Acquire);
        let lag = end.saturating_sub(peer.received_lsn.load(Ordering::Acquire));
        add("mtm_connected", label.clone(), f64::from(u8::from(cluster::is_linked(node))));
        add("mtm_receive_lag_bytes", label, lag as f64);
    }
    let counters = shmem::counters();
    for (outcome, name) in ENDS {
        let label = format!("outcome=\"{name}\"");
        add("mtm_transactions_total", label, counters.count(outcome) as f64);
    }
    for winner in header.configured_nodes().without(me) {
        let label = format!("winner=\"{winner}\"");
        add("mtm_conflicts_lost_total", label, counters.lost_to(winner) as f64);
    }
    if let Some(free) = sqlrun::free_for_log() {
        add("mtm_wal_free_bytes", plain(), free as f64);
    }
    for (phase, name) in PHASES {
        let waits = counters.waits(phase);
        let up_to = waits.up_to();
        let ends = CLASSES_MS.iter().map(|ms| (*ms as f64 / 1000.0).to_string());
        for (end, count) in ends.chain(["+Inf".to_owned()]).zip(&up_to) {
            let label = format!("phase=\"{name}\",le=\"{end}\"");
            add("mtm_commit_wait_seconds_bucket", label, *count as f64);
        }
        let label = format!("phase=\"{name}\"");
        add("mtm_commit_wait_seconds_sum", label.clone(), waits.seconds());
        let count = up_to.last().copied().unwrap_or(0);
        add("mtm_commit_wait_seconds_count", label, count as f64);
    }
    for (name, value) in continuous::numbers() {
        all.push((name.to_owned(), plain(), value));
    }
    all.extend(from_views());
    TableIterator::new(all)
}

fn from_views() -> Vec<Metric> {
    let read = || {
        Spi::connect(|client| {
            let rows = client.select(VIEWS, None, &[])?;
            let metric = |row: spi::SpiHeapTupleData<'_>| {
                Some((row.get(1).ok()??, row.get(2).ok()??, row.get(3).ok()??))
            };
            Ok::<_, spi::Error>(rows.filter_map(metric).collect())
        })
    };
    sqlrun::with_own_views(read).unwrap_or_default()
}
