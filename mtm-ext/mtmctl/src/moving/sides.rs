//! Both sides of a move, and how far it is.

use super::steps::{Facts, Wish};
use crate::progress::Step;
use crate::sql::{Node, Session};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What an application has made; conditions follow.
macro_rules! made {
    () => {
        "pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace \
         WHERE n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'mtm', 'mtm_move') AND NOT EXISTS ( \
           SELECT FROM pg_catalog.pg_depend AS d WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass \
           AND d.objid = c.oid AND d.deptype = 'e')"
    };
}
/// Tables with rows that an application has made; conditions may follow.
pub(super) const TABLES: &str = concat!(made!(), " AND c.relkind = 'r' AND c.relpersistence = 'p'");
/// Whatever rows can be written through.
pub(super) const WRITABLE: &str =
    concat!(made!(), " AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'");

/// What has the move's name and is neither ours nor a superuser's: a trigger or a rule on it would run as we do.
pub(super) const FOREIGN: &str = "SELECT pg_catalog.format('%s belongs to %s', what, owner::regrole) FROM ( \
       SELECT 1, 'schema mtm_move', nspowner FROM pg_namespace WHERE nspname = 'mtm_move' \
       UNION ALL SELECT 2, c.oid::regclass::text, c.relowner FROM pg_class AS c \
         JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE n.nspname = 'mtm_move' \
       UNION ALL SELECT 2, p.oid::regprocedure::text, p.proowner FROM pg_proc AS p \
         JOIN pg_namespace AS n ON n.oid = p.pronamespace WHERE n.nspname = 'mtm_move' \
       UNION ALL SELECT 3, 'publication mtm_move', pubowner FROM pg_publication WHERE pubname = 'mtm_move' \
       UNION ALL SELECT 3, 'subscription mtm_move', s.subowner FROM pg_subscription AS s \
         JOIN pg_database AS d ON d.oid = s.subdbid WHERE s.subname = 'mtm_move' AND d.datname = current_database() \
     ) AS named(rank, what, owner) JOIN pg_roles AS r ON r.oid = owner \
     WHERE NOT r.rolsuper AND r.rolname <> current_user ORDER BY rank LIMIT 1";

/// Takes away what default privileges have given on the move's own things, in the transaction that makes them.
pub(super) const PRIVATE: &str = "DO $do$ DECLARE given text; BEGIN \
     FOR given IN SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', what, \
         CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END) \
       FROM (SELECT 'SCHEMA mtm_move', nspowner, nspacl FROM pg_namespace WHERE nspname = 'mtm_move' \
         UNION ALL SELECT format('TABLE mtm_move.%I', relname), relowner, relacl FROM pg_class \
           WHERE relnamespace = 'mtm_move'::regnamespace) AS own(what, owner, acl) \
       CROSS JOIN aclexplode(acl) WHERE grantee <> owner LOOP \
       EXECUTE given; \
     END LOOP; END $do$;";

/// Of the old side: published, kept, invalidated, closed, returns, follows.
const OLD: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_publication WHERE pubname = 'mtm_move'), \
     EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = :'slot'), \
     EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = :'slot' AND wal_status = 'lost'), \
     EXISTS (SELECT FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace \
       WHERE n.nspname = 'mtm_move' AND p.proname = 'refuse'), \
     pg_catalog.count(s.subname) > 0, pg_catalog.count(s.subname) FILTER (WHERE s.subenabled) > 0 \
     FROM pg_catalog.pg_database AS d LEFT JOIN pg_catalog.pg_subscription AS s \
     ON s.subdbid = d.oid AND s.subname = 'mtm_move' WHERE d.datname = pg_catalog.current_database()";
/// Of the new side: loaded, subscribed, copied.
const NEW: &str = "SELECT EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace \
       WHERE n.nspname = 'mtm_move' AND c.relname = 'moment'), \
     pg_catalog.count(DISTINCT s.oid) > 0, \
     pg_catalog.count(DISTINCT s.oid) > 0 AND pg_catalog.count(r.srrelid) FILTER (WHERE r.srsubstate <> 'r') = 0 \
     FROM pg_catalog.pg_subscription AS s LEFT JOIN pg_catalog.pg_subscription_rel AS r ON r.srsubid = s.oid \
     WHERE s.subname = 'mtm_move' AND s.subdbid = ( \
       SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())";

/// Two numbers that nobody else uses, we hope.
const LOCK: &str = "SELECT pg_catalog.pg_try_advisory_lock(1836346733, 320)";
/// A killed run lets go a moment later.
const LOCKED_WITHIN: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(200);
const BUSY: &str = "SELECT pg_catalog.count(*) FROM pg_catalog.pg_stat_activity \
     WHERE datname = pg_catalog.current_database() AND application_name = 'mtmctl' AND state <> 'idle' \
     AND usename = session_user AND pid <> pg_catalog.pg_backend_pid()";

/// Where a database is, and where it goes.
#[derive(Debug)]
pub(super) struct Sides {
    pub(super) old: Node,
    pub(super) new: Node,
    /// How the new side's server reaches the old one.
    pub(super) from: String,
    /// How the old side's server reaches the new one.
    to: String,
    /// The old side's replication slot: one for each of its databases.
    pub(super) slot: String,
    /// Where PostgreSQL's programs are.
    pub(super) programs: PathBuf,
    /// What ordinary roles have written may run as a superuser.
    pub(super) trusted: bool,
    /// Data that cannot come along may stay behind.
    pub(super) leaves_behind: bool,
}

impl Sides {
    /// # Errors
    /// When the old side does not answer.
    pub(super) fn open(programs: &Path, from: &str, to: &str, trusted: bool) -> Result<Self> {
        let side = |conninfo| Node::new(programs, &impatient(conninfo)).for_application();
        let (old, new) = (side(from), side(to));
        let oid =
            "SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()";
        let oid = old.one(oid, &[]).context("could not ask the old side")?;
        let slot = format!("mtm_move_{}", oid.parse::<u32>().context("unexpected answer")?);
        let (from, to, programs) = (from.to_owned(), to.to_owned(), programs.to_owned());
        Ok(Self { old, new, from, to, slot, programs, trusted, leaves_behind: false })
    }

    /// The same two for a move in the other direction.
    pub(super) fn reversed(&self) -> Result<Self> {
        Self::open(&self.programs, &self.to, &self.from, self.trusted)
    }

    /// Keeps others from moving the same database for as long as the session lives, and lets end what an
    /// interrupted run has begun: a server goes on with a statement whose client is gone.
    pub(super) fn alone(&self) -> Result<Session> {
        let begun = Instant::now();
        let mut session = self.old.session()?;
        while session.ask(LOCK).context("could not ask the old side")? != [["t"]] {
            ensure!(
                begun.elapsed() < LOCKED_WITHIN,
                "somebody else is moving this database just now"
            );
            std::thread::sleep(LOOK);
        }
        for side in [&self.old, &self.new] {
            // Who gives up may have lost the new side; everybody else hears of it soon.
            let mut step = None;
            while side.one(BUSY, &[]).is_ok_and(|busy| busy != "0") {
                step.get_or_insert_with(|| {
                    Step::begin("waiting for what an earlier run has begun")
                });
                std::thread::sleep(LOOK);
            }
            if let Some(step) = step {
                step.end();
            }
        }
        Ok(session)
    }

    /// What both sides have. Who gives up may have lost the new side.
    pub(super) fn look(&self, wish: Wish) -> Result<Facts> {
        // In one statement: what is found is what was found to be ours.
        let ask = |side: &Node, facts: &str| {
            side.ask(
                &format!("SELECT *, ({FOREIGN}) FROM ({facts}) AS facts"),
                &[("slot", &self.slot)],
            )
        };
        let old = ask(&self.old, OLD).context("could not ask the old side")?;
        let new = ask(&self.new, NEW).context("could not ask the new side");
        let new = match new {
            Err(error) if wish == Wish::Cancel => {
                eprintln!(
                    "mtmctl: warning: what the new side has of the move stays there: {error:#}"
                );
                Vec::new()
            }
            new => new?,
        };
        for (side, row, facts) in [("old", old.concat(), 6), ("new", new.concat(), 3)] {
            let foreign = row.get(facts..).unwrap_or_default().concat();
            ensure!(
                foreign.is_empty(),
                "on the {side} side {foreign}. If that role has begun this move, go on as it; otherwise drop or \
                 rename what it has made"
            );
        }
        let [published, kept, invalidated, closed, returns, follows] = answers(&old);
        let [loaded, subscribed, copied] = answers(&new);
        Ok(Facts {
            loaded,
            published,
            kept,
            invalidated,
            subscribed,
            copied,
            closed,
            returns,
            follows,
        })
    }
}

/// Whether this is a node of a cluster, or was one.
pub(super) fn is_node(side: &Node) -> Result<bool> {
    side.has_extension()
}

/// Whether a side is asked as a superuser.
pub(super) fn is_superuser(side: &Node) -> Result<bool> {
    Ok(side.one("SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user", &[])?
        == "t")
}

/// The answers in the first row.
fn answers<const N: usize>(rows: &[Vec<String>]) -> [bool; N] {
    let field = |i: usize| rows.first().and_then(|row| row.get(i));
    std::array::from_fn(|i| field(i).is_some_and(|field| field == "t"))
}

/// A server that is cut off is given up within seconds. What the user says about that counts.
pub(super) fn impatient(conninfo: &str) -> String {
    if conninfo.contains("://") || !conninfo.contains('=') {
        return conninfo.to_owned();
    }
    format!(
        "keepalives_idle=5 keepalives_interval=2 keepalives_count=3 tcp_user_timeout=10000 {conninfo}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_list_of_words_stays_as_it_is() {
        assert!(impatient("host=a dbname=b").ends_with("=10000 host=a dbname=b"));
        for same in ["mydb", "", "postgresql://a/b?sslmode=require"] {
            assert_eq!(impatient(same), same);
        }
    }

    #[test]
    fn a_missing_answer_is_no() {
        let row = ["t", "f"].map(str::to_owned).to_vec();
        assert_eq!(answers::<3>(&[row]), [true, false, false]);
        assert_eq!(answers::<3>(&[]), [false; 3]);
    }
}
