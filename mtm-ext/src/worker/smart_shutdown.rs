//! Smart shutdown: a server that was asked to stop when its clients have gone: SIGTERM, as containers and `pg_ctl
//! stop -m smart` send it.
//!
//! To the postmaster the sessions that other nodes have here are clients like any other, and they stay for
//! months, as those of `mtmctl serve` do. So they are ended when nobody else is left. Until then the node is a member and serves its clients.

use crate::pg::conn::MARK;
use crate::pg::spi::Spi;
use crate::pg::sqlrun;
use mtm_node::protocol::WATCHER_MARK;

/// The line of `postmaster.pid` that says what the server is doing, as `pg_ctl` reads it.
const STATUS_LINE: usize = 7;

/// Ends the other nodes' sessions if the server waits for nothing else.
pub fn look() {
    if !is_stopping() {
        return;
    }
    let ended = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let rows = client
                .select(END, Some(1), &[MARK.into(), WATCHER_MARK.into()])
                .expect("a plain query");
            rows.first().get_one::<i64>().ok().flatten().unwrap_or(0)
        })
    });
    if ended > 0 {
        pgrx::log!(
            "multimaster: the last client has gone; {ended} sessions of other nodes are ended"
        );
    }
}

/// Whether the server was asked to stop, in whatever way.
pub fn is_stopping() -> bool {
    let file = std::fs::read_to_string(sqlrun::data_directory().join("postmaster.pid"));
    file.is_ok_and(|text| {
        text.lines().nth(STATUS_LINE).is_some_and(|line| line.trim() == "stopping")
    })
}

const END: &str = "WITH session AS MATERIALIZED (SELECT pid, (application_name IN ('mtm_dmq', 'mtm_receiver', \
     'mtm_check') OR pg_catalog.starts_with(query, $1)) \
     AND NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE oid = usesysid AND NOT rolsuper) \
     OR pg_catalog.starts_with(query, $2) AS is_of_node \
     FROM pg_catalog.pg_stat_activity WHERE backend_type = 'client backend') \
     SELECT pg_catalog.count(pg_catalog.pg_terminate_backend(pid)) FROM session \
     WHERE NOT EXISTS (SELECT FROM session WHERE NOT is_of_node)";
