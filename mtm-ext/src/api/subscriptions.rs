//! A copy of a server has its subscriptions, in all databases. Whichever comes first gets the publisher's slot, and the other one
//! never gets the changes that it takes from there.

use super::init_steps::run_plain;
use super::members::await_that;
use crate::pg::conn::Conn;
use crate::pg::spi::Spi;
use crate::report;
use std::collections::BTreeMap;

/// ALTER SUBSCRIPTION reaches those of this database only.
const DISABLE: &str = "WITH disabled AS (UPDATE pg_catalog.pg_subscription SET subenabled = false \
       WHERE subenabled RETURNING subname, subdbid) \
     SELECT pg_catalog.array_agg(pg_catalog.format('\"%s\" of database \"%s\"', subname, datname) ORDER BY datname, subname) \
     FROM disabled JOIN pg_catalog.pg_database d ON d.oid = subdbid";

const END_WORKERS: &str = "SELECT pg_catalog.count(pg_catalog.pg_terminate_backend(pid)) \
     FROM pg_catalog.pg_stat_activity WHERE backend_type ~ '^logical replication .*worker$'";

/// Each one that is enabled, and what a copy has in common with it.
const PULLING: &str = "SELECT subname, ROW(system_identifier, s.oid, subconninfo, subslotname) \
     FROM pg_catalog.pg_subscription s, pg_catalog.pg_control_system() WHERE subenabled";

/// Before a copy of a node stops being one, which is what keeps their workers from the slots until then.
pub(super) fn disable_on_copy() {
    // New workers wait for this, and then find that they are disabled. Those that have read the catalog already are ended.
    run_plain("LOCK pg_catalog.pg_subscription");
    let disabled = Spi::get_one::<Vec<String>>(DISABLE);
    for one in disabled.unwrap_or_else(|error| pgrx::error!("{error}")).unwrap_or_default() {
        report::warning(
            format!("disabled subscription {one}"),
            "Its slot on the publisher is that of the node from which this server was copied.",
            "Enable it only if that node is gone. Otherwise give it slot_name = NONE, and drop it.",
        );
    }
    await_that("the workers of subscriptions end", "Try again.", || {
        run_plain("SELECT pg_catalog.pg_stat_clear_snapshot()");
        Spi::get_one::<i64>(END_WORKERS).unwrap_or_else(|error| pgrx::error!("{error}")) == Some(0)
    });
}

/// One node pulls the rows of a subscription for all, so a new one has no use for those of the cluster's database.
pub(super) fn drop_here() {
    const DROP: &str = "DO $$ DECLARE name text; BEGIN \
         FOR name IN SELECT subname FROM pg_catalog.pg_subscription WHERE subdbid = \
           (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) LOOP \
         EXECUTE pg_catalog.format('ALTER SUBSCRIPTION %I DISABLE', name); \
         EXECUTE pg_catalog.format('ALTER SUBSCRIPTION %I SET (slot_name = NONE)', name); \
         EXECUTE pg_catalog.format('DROP SUBSCRIPTION %I', name); \
         END LOOP; END $$";
    Spi::run(DROP).expect("only this server's own");
}

/// What is wrong with those of servers that are to become nodes.
pub(super) fn problems<'a>(nodes: impl Iterator<Item = (usize, &'a mut Conn)>) -> Vec<String> {
    let (mut first, mut lines) = (BTreeMap::new(), Vec::new());
    for (id, conn) in nodes {
        let rows = conn.query(PULLING, &[]).unwrap_or_else(|error| {
            lines.push(format!("node {id}: {error}"));
            Vec::new()
        });
        for row in rows {
            let [Some(name), Some(slot)] = &row[..] else { continue };
            let other = *first.entry(slot.clone()).or_insert(id);
            if other != id {
                lines.push(format!(
                    "node {other} and node {id} both pull from the slot of subscription \"{name}\"; \
                     on one of them disable it, give it slot_name = NONE, and drop it"
                ));
            }
        }
    }
    lines
}
