//! Are the rows of both sides equal? Snapshots are taken while writers wait, and read while they go on.

use super::hold::Hold;
use super::names;
use super::rows::Follower;
use super::sides::{Sides, TABLES};
use crate::progress::Step;
use crate::sql::{Node, Session};
use anyhow::{Context, Result, bail, ensure};
use std::time::Duration;

/// How long writers wait for the last change.
pub(super) const ARRIVES_WITHIN: Duration = Duration::from_secs(2);
/// The same row is the same text on both sides. A transaction sees what its first query sees.
const BEGIN: &str = "SET client_min_messages = warning; SET timezone = 'UTC'; \
     SET datestyle = 'ISO, YMD'; SET intervalstyle = 'postgres'; SET extra_float_digits = 1; \
     SET bytea_output = 'hex'; SET lc_monetary = 'C'; BEGIN ISOLATION LEVEL REPEATABLE READ";

const NAME: &str = "pg_catalog.format('%I.%I', n.nspname, c.relname)";
/// Columns that were added on both sides may be in another order.
const COLUMNS: &str = "(SELECT pg_catalog.string_agg(pg_catalog.quote_ident(a.attname), ', ' ORDER BY a.attname) \
     FROM pg_catalog.pg_attribute AS a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped)";

/// Compares count and checksum of every table.
///
/// # Errors
/// With the tables that differ.
pub(super) fn run(sides: &Sides, follower: &mut Follower) -> Result<()> {
    let list = format!("SELECT {NAME}, {COLUMNS}, c.relowner FROM {TABLES} ORDER BY 3, 1");
    let tables = sides.old.ask(&list, &[])?;
    let open = |side: &Node| -> Result<Session> {
        let mut session = side.session()?;
        session.ask(BEGIN)?;
        Ok(session)
    };
    let mut keepers = [open(&sides.old)?, open(&sides.new)?];
    let hold = Hold::begin(&sides.old)?;
    let arrived = follower.catch_up(ARRIVES_WITHIN)?;
    let export = |keeper: &mut Session| -> Result<String> {
        Ok(keeper.ask("SELECT pg_catalog.pg_export_snapshot()")?.concat().concat())
    };
    let of_old = export(&mut keepers[0]).context("could not ask the old side")?;
    let of_new = export(&mut keepers[1]).context("could not ask the new side")?;
    let stood = hold.release()?;
    ensure!(
        arrived.is_some(),
        "the new side is too far behind; the old one goes on. Run this again"
    );
    println!("writers waited for {:.1} s, and go on", stood.as_secs_f64());

    let step = Step::begin("comparing all tables");
    let share = |side: &Node, snapshot: &str| -> Result<Session> {
        let is_name = snapshot.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        ensure!(is_name, "unexpected name of a snapshot");
        let mut session = open(side)?;
        session.ask(&format!("SET TRANSACTION SNAPSHOT '{snapshot}'"))?;
        Ok(session)
    };
    let (mut differ, mut sessions) = (Vec::new(), None);
    for (i, row) in tables.iter().enumerate() {
        let [table, columns, owner] = row.as_slice() else { bail!("unexpected answer") };
        // A session keeps functions as their first caller has had them compiled, so each owner gets his own.
        let his = match sessions.take().filter(|(of, _, _)| *of == owner) {
            Some(his) => his,
            None => (owner, share(&sides.old, &of_old)?, share(&sides.new, &of_new)?),
        };
        let (_, old, new) = sessions.insert(his);
        step.say(&format!("{table}, {} of {}", i + 1, tables.len()));
        let (table, columns) = (names::checked(table)?, names::checked(columns)?);
        let [one, other] = both(old, new, |side| digest(side, table, columns));
        let (one, other) = (one.context("on the old side")?, other.context("on the new side")?);
        if one != other {
            let rows = |digest: &[Vec<String>]| {
                digest.first().and_then(|row| row.first()).cloned().unwrap_or_default()
            };
            differ.push(format!("{table}: {} and {} rows", rows(&one), rows(&other)));
        }
    }
    if !differ.is_empty() {
        differ.sort_unstable();
        bail!(
            "these tables differ, so the old side goes on. Did somebody write on the new side? Give up with --cancel, \
             and move into an empty database:\n  {}",
            differ.join("\n  ")
        );
    }
    step.end();
    Ok(())
}

type Answer = Result<Vec<Vec<String>>>;

/// Rows in any order have the same sum.
///
/// Planning the query calls functions of the table's indexes. So it is done in a function of the table's owner,
/// where no other role can be taken. The view is ours, and shows all rows whatever he may see. Nothing that his
/// functions set or make is left for the next statement.
fn digest(side: &mut Session, table: &str, columns: &str) -> Answer {
    // The owner of what the view has got: by now the name may be another relation's.
    let owner = side.ask(&format!(
        "SAVEPOINT digest; \
         CREATE TEMPORARY VIEW mtm_digest AS SELECT count(*), \
           sum(hashtextextended(ROW({columns})::text COLLATE \"C\", 0)) FROM ONLY {table}; \
         SELECT DISTINCT c.relowner::regrole FROM pg_rewrite AS r \
           JOIN pg_depend AS d ON (d.classid, d.objid) = (r.tableoid, r.oid) \
           JOIN pg_class AS c ON (c.tableoid, c.oid) = (d.refclassid, d.refobjid) \
           WHERE r.ev_class = 'pg_temp.mtm_digest'::regclass AND c.relkind = 'r'"
    ))?;
    let owner = owner.concat();
    let [owner] = owner.as_slice() else { bail!("table {table} was replaced meanwhile") };
    let owner = names::checked(owner)?;
    side.ask(&format!(
        "GRANT SELECT ON pg_temp.mtm_digest TO {owner}; \
         CREATE FUNCTION pg_temp.mtm_digest(OUT bigint, OUT numeric) LANGUAGE sql SECURITY DEFINER \
           AS 'TABLE pg_temp.mtm_digest'; \
         ALTER FUNCTION pg_temp.mtm_digest() OWNER TO {owner}; \
         SET LOCAL transaction_read_only = on; \
         SELECT * FROM pg_temp.mtm_digest(); \
         ROLLBACK TO digest; RELEASE digest"
    ))
}

/// Asks both at the same time.
fn both(
    old: &mut Session,
    new: &mut Session,
    ask: impl Fn(&mut Session) -> Answer + Sync,
) -> [Answer; 2] {
    std::thread::scope(|scope| {
        let old = scope.spawn(|| ask(old));
        let new = ask(new);
        [old.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), new]
    })
}
