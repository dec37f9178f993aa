//! Rows, by PostgreSQL's logical replication: the old side publishes, the new one subscribes.

use super::gate;
use super::identity;
use super::sides::{FOREIGN, PRIVATE, Sides, TABLES};
use super::steps::Facts;
use super::trust;
use crate::progress::Step;
use crate::sql::{Node, Session};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

/// How often to look how far the copy is.
const LOOK: Duration = Duration::from_secs(1);
/// How often to look whether a change has arrived.
const LOOK_CLOSELY: Duration = Duration::from_millis(10);
/// So often the new side may fail to take rows before somebody has to look why.
const FAILURES: i64 = 5;
/// A table's slot is dropped a moment before it counts as copied: for so many looks at most.
const WITHOUT_SLOT: u32 = 10;
/// Who lets go of a slot may notice only when the connection is given up.
const LET_GO_WITHIN: Duration = Duration::from_secs(70);

const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = '2s';";
const CREATE: &str = "CREATE TABLE IF NOT EXISTS mtm_move.moment (number bigint PRIMARY KEY); \
     CREATE TABLE mtm_move.identity (relation text PRIMARY KEY, was \"char\" NOT NULL); \
     ALTER TABLE mtm_move.identity ENABLE ROW LEVEL SECURITY; \
     CREATE PUBLICATION mtm_move FOR TABLE ONLY mtm_move.moment;";
/// Rows of a published table that has no key can be changed only if the whole old row is logged.
const KEYLESS: &str = "c.relreplident <> 'f' AND NOT EXISTS (SELECT FROM pg_catalog.pg_index AS i \
     WHERE i.indrelid = c.oid AND i.indimmediate AND i.indisvalid \
     AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)";
const UNPUBLISHED: &str = "NOT EXISTS (SELECT FROM pg_catalog.pg_publication_rel AS r \
     JOIN pg_catalog.pg_publication AS p ON p.oid = r.prpubid WHERE p.pubname = 'mtm_move' AND r.prrelid = c.oid)";
const RESTORE: &str = "DO $do$ DECLARE t record; BEGIN \
     FOR t IN SELECT pg_catalog.to_regclass(relation) AS relation, CASE was WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END AS was \
       FROM mtm_move.identity WHERE pg_catalog.to_regclass(relation) IS NOT NULL LOOP \
       EXECUTE pg_catalog.format('ALTER TABLE %s REPLICA IDENTITY %s', t.relation, t.was); \
     END LOOP; END $do$; \
     DROP PUBLICATION IF EXISTS mtm_move; DROP TABLE mtm_move.identity;";

const USABLE_SLOTS: &str = "SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE wal_status IS DISTINCT FROM 'lost'";
const SUBSCRIPTION: &str = "(SELECT s.oid FROM pg_catalog.pg_subscription AS s JOIN pg_catalog.pg_database AS d \
     ON d.oid = s.subdbid WHERE s.subname = 'mtm_move' AND d.datname = pg_catalog.current_database())";

/// Which tables are keyless: with `c` and `n` as in [`TABLES`].
pub(super) fn keyless() -> String {
    format!("{TABLES} AND ({KEYLESS})")
}

/// Tables that the new side does not get yet.
pub(super) fn unpublished() -> String {
    format!("{TABLES} AND {UNPUBLISHED}")
}

/// Publishes the tables that are not published yet.
fn add_tables() -> String {
    format!(
        "DO $do$ DECLARE t record; BEGIN \
           FOR t IN SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) AS name, c.relreplident AS was, \
             {KEYLESS} AS keyless FROM {} ORDER BY c.oid LOOP \
             IF t.keyless THEN \
               INSERT INTO mtm_move.identity VALUES (t.name, t.was) ON CONFLICT DO NOTHING; \
               EXECUTE 'ALTER TABLE ' || t.name || ' REPLICA IDENTITY FULL'; \
             END IF; \
             EXECUTE 'ALTER PUBLICATION mtm_move ADD TABLE ONLY ' || t.name; \
           END LOOP; END $do$;",
        unpublished()
    )
}

/// Publishes all tables of the old side.
pub(super) fn publish(sides: &Sides) -> Result<()> {
    // Somebody may have made the schema since both sides were looked at.
    let schema = format!(
        "CREATE SCHEMA IF NOT EXISTS mtm_move; DO $do$ DECLARE other text := ({FOREIGN}); BEGIN \
           IF other IS NOT NULL THEN RAISE EXCEPTION '%', other; END IF; END $do$;"
    );
    let number = identity::shared_with(&sides.new)?;
    let sql = format!("{BEGIN} {schema} {number} {CREATE} {PRIVATE} {} COMMIT;", add_tables());
    sides.old.ask(&sql, &[]).map(drop).context(
        "the old side's tables could not be published, and nothing was changed there; run this again",
    )
}

/// Tables that were created on both sides meanwhile belong to the move, too.
pub(super) fn add(sides: &Sides) -> Result<()> {
    trust::no_stored_role(sides)?;
    trust::no_forced_policy(sides)?;
    let count = format!("SELECT pg_catalog.count(*) FROM {}", unpublished());
    if sides.old.one(&count, &[])? != "0" {
        let sql = format!("{BEGIN} {} COMMIT;", add_tables());
        sides.old.ask(&sql, &[]).context("new tables could not be published")?;
    }
    // An earlier run may have been interrupted before this.
    let refresh = "ALTER SUBSCRIPTION mtm_move REFRESH PUBLICATION";
    sides.new.ask(refresh, &[]).map(drop).context("the new side could not ask for new tables")
}

/// Leaves the old side's tables as they were.
pub(super) fn unpublish(sides: &Sides, facts: Facts) -> Result<()> {
    let rest = match facts {
        // Changes that arrive here from the other side are seen by its table.
        Facts { returns: true, .. } => "",
        // Who refuses writes goes on doing so.
        Facts { closed: true, .. } => "DROP TABLE mtm_move.moment;",
        Facts { .. } => {
            gate::take_down(&sides.old)?;
            "DROP SCHEMA mtm_move CASCADE;"
        }
    };
    let sql = format!("{BEGIN} {RESTORE} {rest} COMMIT;");
    sides
        .old
        .ask(&sql, &[])
        .map(drop)
        .context("the publication could not be taken away; run this again")
}

/// Lets the new side copy all tables and follow.
pub(super) fn subscribe(sides: &Sides) -> Result<()> {
    trust::no_stored_role(sides)?;
    trust::no_forced_policy(sides)?;
    let step = Step::begin("subscribing, when transactions that write on the old side have ended");
    let sql = format!(
        "CREATE SUBSCRIPTION mtm_move CONNECTION :'from' PUBLICATION mtm_move WITH (slot_name = '{}')",
        sides.slot
    );
    sides.new.ask(&sql, &[("from", &sides.from)]).context(
        "the new side could not subscribe; its server connects as --from says, and needs the password there",
    )?;
    step.end();
    Ok(())
}

/// Makes a subscription that does nothing yet, to a side that has the same rows. The slot comes last, so that
/// whoever finds one finds the subscription, too.
pub(super) fn subscribe_later(sides: &Sides) -> Result<()> {
    trust::no_stored_role(sides)?;
    let sql = format!(
        "CREATE SUBSCRIPTION mtm_move CONNECTION :'from' PUBLICATION mtm_move \
         WITH (slot_name = '{}', create_slot = false, copy_data = false, enabled = false)",
        sides.slot
    );
    sides.new.ask(&sql, &[("from", &sides.from)]).context(
        "the old side could not subscribe; its server connects as --to says, and --from needs a superuser",
    )?;
    let slot = "SELECT pg_catalog.pg_create_logical_replication_slot(:'slot', 'pgoutput')";
    sides
        .old
        .ask(slot, &[("slot", &sides.slot)])
        .map(drop)
        .context("the new side could not keep its log")
}

/// Whether a side was closed.
pub(super) fn refuses(side: &Node) -> Result<bool> {
    let refuses = "SELECT pg_catalog.to_regprocedure('mtm_move.refuse()') IS NOT NULL";
    Ok(side.one(refuses, &[])? == "t")
}

/// Takes the move's own things away from the new side.
pub(super) fn forget(sides: &Sides, closed: bool) -> Result<()> {
    // A side that refuses writes takes them again only when the other one refuses them.
    let stays = !closed && refuses(&sides.new)?;
    if !stays {
        gate::take_down(&sides.new).context(
            "the move's triggers could not be taken away; after --back neither side takes writes until they are. End the \
             transactions that read there, and run this again",
        )?;
    }
    let what = if stays { "DROP TABLE mtm_move.moment" } else { "DROP SCHEMA mtm_move CASCADE" };
    let sql = format!("DROP PUBLICATION IF EXISTS mtm_move; {what}");
    sides.new.ask(&sql, &[]).map(drop).context("the new side still has the schema mtm_move")
}

/// Ends the subscription. The slot stays.
pub(super) fn unsubscribe(sides: &Sides) -> Result<()> {
    let sql = "ALTER SUBSCRIPTION mtm_move DISABLE; ALTER SUBSCRIPTION mtm_move SET (slot_name = NONE); \
         DROP SUBSCRIPTION mtm_move";
    sides.new.ask(sql, &[]).map(drop).context("the subscription could not be taken away")
}

/// Drops the slot, so that the old side does not keep its log any more.
pub(super) fn let_go(sides: &Sides) -> Result<()> {
    let drop_it = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) \
         FROM pg_catalog.pg_replication_slots WHERE slot_name = :'slot' AND NOT active";
    let left =
        "SELECT pg_catalog.count(*) FROM pg_catalog.pg_replication_slots WHERE slot_name = :'slot'";
    let begun = Instant::now();
    loop {
        // Somebody may take it in between.
        let dropped = sides.old.ask(drop_it, &[("slot", &sides.slot)]);
        if sides.old.one(left, &[("slot", &sides.slot)])? == "0" {
            return Ok(());
        }
        ensure!(
            begun.elapsed() < LET_GO_WITHIN,
            "the old side keeps its log for somebody who uses the slot {}: another node of the new side has the \
             subscription mtm_move, or another move goes on{}",
            sides.slot,
            dropped.map_or_else(|error| format!(" ({error:#})"), |_| String::new())
        );
        std::thread::sleep(LOOK);
    }
}

/// Slots for copies of tables. Their subscription drops them, unless its server is lost; nothing says whose they are.
pub(super) fn slots_of_copies(side: &Node) -> Result<Vec<String>> {
    let slots = "SELECT slot_name FROM pg_catalog.pg_replication_slots \
         WHERE database = pg_catalog.current_database() AND slot_name ~ '^pg_[0-9]+_sync_' ORDER BY 1";
    Ok(side.ask(slots, &[])?.concat())
}

/// Waits until all tables are copied, or the move's slot is lost. The servers go on without this.
pub(super) fn await_copy(sides: &Sides) -> Result<()> {
    let size = format!(
        "SELECT coalesce(sum(pg_catalog.pg_table_size(c.oid)), 0)::bigint / 1024 FROM {TABLES}"
    );
    let left = format!(
        "SELECT pg_catalog.count(*) FROM pg_catalog.pg_subscription_rel \
         WHERE srsubid = {SUBSCRIPTION} AND srsubstate <> 'r'"
    );
    let failures = format!(
        "SELECT coalesce(sum(apply_error_count + sync_error_count), 0)::bigint \
         FROM pg_catalog.pg_stat_subscription_stats WHERE subid = {SUBSCRIPTION}"
    );
    let step = Step::begin("copying rows (the servers go on when this is interrupted)");
    let all = number(&sides.old, &size)?;
    // Servers before 15, which only the way back leads to, do not count them.
    let failed = || number(&sides.new, &failures).unwrap_or_default();
    let before = failed();
    let (mut stuck, mut looks) = (None, 0);
    while number(&sides.new, &left)? > 0 {
        let slots = sides.old.ask(USABLE_SLOTS, &[])?.concat();
        if !slots.contains(&sides.slot) {
            return Ok(());
        }
        let table = without_slot(sides, &slots)?;
        looks = if table.is_some() && table == stuck { looks + 1 } else { 0 };
        stuck = table;
        ensure!(
            looks < WITHOUT_SLOT,
            "the connection was lost just when the copy of {} ended, or that has outlasted max_slot_wal_keep_size, and \
             PostgreSQL cannot go on from there. Give up with --cancel, and begin anew with an empty database",
            stuck.unwrap_or_default()
        );
        let done = number(&sides.new, &size)?.min(all);
        step.reach(u64::try_from(done)?, u64::try_from(all)?);
        ensure!(
            failed() < before + FAILURES,
            "the new side fails to take rows, and tries again and again; its server's log says why. Mend that and \
             run this again, or give up with --cancel"
        );
        std::thread::sleep(LOOK);
    }
    step.end();
    Ok(())
}

/// A table that still needs the slot of its copy, which is gone. The server tries that for ever, and does not count
/// it as a failure.
fn without_slot(sides: &Sides, slots: &[String]) -> Result<Option<String>> {
    let needs = format!(
        "SELECT pg_catalog.format('pg_%s_sync_%s_', srsubid, srrelid), srrelid::pg_catalog.regclass \
         FROM pg_catalog.pg_subscription_rel WHERE srsubid = {SUBSCRIPTION} AND srsubstate = 'f' ORDER BY srrelid"
    );
    Ok(sides.new.ask(&needs, &[])?.into_iter().find_map(|row| {
        let [start, table] = <[String; 2]>::try_from(row).ok()?;
        (!slots.iter().any(|slot| slot.starts_with(&start))).then_some(table)
    }))
}

fn number(side: &Node, sql: &str) -> Result<i64> {
    side.one(sql, &[])?.parse().context("unexpected answer")
}

/// Sessions that see how far the new side is behind.
#[derive(Debug)]
pub(super) struct Follower {
    old: Session,
    pub(super) new: Session,
}

impl Follower {
    pub(super) fn open(sides: &Sides) -> Result<Self> {
        let mut all = Self { old: sides.old.session()?, new: sides.new.session()? };
        // The new side gets only what is on the old one's disk.
        all.old.ask("SET synchronous_commit = on").context("could not ask the old side")?;
        all.new.ask("SELECT").context("could not ask the new side")?;
        Ok(all)
    }

    /// Waits until the new side has everything that was committed on the old one before. Changes arrive in
    /// the order of their commits, so one that is made now is the last of them. `None` if that takes longer
    /// than `limit`.
    pub(super) fn catch_up(&mut self, limit: Duration) -> Result<Option<Duration>> {
        // Who may write all data on the new side could put a number there that he can foresee.
        let mark =
            "INSERT INTO mtm_move.moment VALUES ((random() * 2 ^ 52)::bigint) RETURNING number";
        let begun = Instant::now();
        let rows = self.old.ask(mark).context("could not ask the old side")?;
        let mark: u64 = first(rows).parse().context("unexpected answer")?;
        let arrived = format!("SELECT count(*) FROM mtm_move.moment WHERE number = {mark}");
        loop {
            if first(self.new.ask(&arrived).context("could not ask the new side")?) == "1" {
                return Ok(Some(begun.elapsed()));
            }
            if begun.elapsed() > limit {
                return Ok(None);
            }
            std::thread::sleep(LOOK_CLOSELY);
        }
    }
}

fn first(rows: Vec<Vec<String>>) -> String {
    rows.into_iter().flatten().next().unwrap_or_default()
}
