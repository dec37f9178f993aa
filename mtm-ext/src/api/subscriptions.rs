//! A copy of a server has its subscriptions, in all databases. Whichever comes first gets the publisher's slot, and the other one
//! never gets the changes that it takes from there.

use super::members::Member;
use crate::pg::conn::Conn;
use crate::pg::spi::Spi;
use crate::report;
use std::collections::BTreeMap;

/// Those that are enabled, for people, and whether they are of this database.
const ENABLED: &str = "SELECT pg_catalog.format('\"%s\" of database \"%s\"', subname, datname) AS name, \
       datname = pg_catalog.current_database() AS is_here \
     FROM pg_catalog.pg_subscription JOIN pg_catalog.pg_database d ON d.oid = subdbid WHERE subenabled ORDER BY 1";

/// Each of them, and what a copy has in common with it.
const PULLING: &str = "SELECT subname, ROW(system_identifier, s.oid, subconninfo, subslotname) \
     FROM pg_catalog.pg_subscription s, pg_catalog.pg_control_system() WHERE subenabled";

/// Disables all on a copy of a node, and returns whether it has any. It must stay a copy until that is committed: nothing
/// else keeps their workers from the slots.
pub(super) fn disable_on_copy() -> bool {
    let ask = format!(
        "SELECT CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_subscription) THEN ARRAY(SELECT name FROM ({ENABLED}) s) END"
    );
    let enabled = Spi::get_one::<Vec<String>>(&ask).unwrap_or_else(|error| pgrx::error!("{error}"));
    let Some(enabled) = enabled else { return false };
    // ALTER SUBSCRIPTION reaches those of this database only.
    super::init_steps::run_plain(
        "UPDATE pg_catalog.pg_subscription SET subenabled = false WHERE subenabled",
    );
    enabled.iter().for_each(|one| warn(&format!("disabled subscription {one}")));
    true
}

/// Before a copy becomes a node: what it says itself reaches only its log.
pub(super) fn warn_of(new: &mut Member) {
    let others = new.run(&format!("SELECT name FROM ({ENABLED}) s WHERE NOT is_here"), &[]);
    for one in others.into_iter().flatten().flatten() {
        warn(&format!("subscription {one} is disabled on node {}", new.id));
    }
}

fn warn(message: &str) {
    report::warning(
        message,
        "Its slot on the publisher is that of the node from which the server was copied.",
        "Enable it only if that node is gone. Otherwise give it slot_name = NONE, and drop it.",
    );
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
