//! What writers of a cluster pass before each statement: specs/adr/0320.
//!
//! A table that is locked on one node stops the commits of the others, but not their statements; and a schema change
//! of that table loses against them. At the gate they wait before they have written anything.

use super::hold::{LETS_FOLLOWER_PASS, REFUSAL, trigger};
use super::names;
use super::sides::{PRIVATE, WRITABLE, is_node};
use crate::progress::Step;
use crate::sql::{Node, Session};
use anyhow::{Context, Result};
use std::time::{Duration, Instant};

/// How long one table's writers may win against its schema change.
const WINS_WITHIN: Duration = Duration::from_secs(60);
/// Applications work between two tries.
const PAUSE: Duration = Duration::from_millis(200);

/// Makes writers of this node wait at the gate, when those who have passed it have ended. Not `pg_dump`.
pub(super) const LOCK: &str = "LOCK TABLE mtm_move.gate IN EXCLUSIVE MODE";
/// Refuses all who come from now on. It cannot commit while anybody who has passed goes on, on any node: they have
/// a lock on the view. Unlike a row, it is seen whatever snapshot a writer has.
pub(super) const CLOSE: &str = "CREATE OR REPLACE VIEW mtm_move.state AS SELECT true AS moved";

const NAME: &str = "SELECT pg_catalog.format('%I.%I', n.nspname, c.relname)";
const TRIGGER: &str = "SELECT FROM pg_catalog.pg_trigger AS t WHERE t.tgrelid = c.oid \
     AND t.tgfoid = pg_catalog.to_regprocedure('mtm_move.pass()')";

/// Tables whose writers do not come to the gate.
pub(super) fn unguarded() -> String {
    format!(
        "{NAME} FROM {WRITABLE} AND NOT EXISTS ({TRIGGER} AND t.tgenabled = 'A') ORDER BY c.oid"
    )
}

/// Leads the writers of all tables through the gate, which is open. An ordinary server needs none.
pub(super) fn put_up(side: &Node) -> Result<()> {
    if !is_node(side)? {
        return Ok(());
    }
    let step = Step::begin("preparing the cluster's tables");
    if !is_there(side)? {
        let create = format!(
            "BEGIN; CREATE TABLE mtm_move.gate (nothing int PRIMARY KEY); \
             CREATE VIEW mtm_move.state AS SELECT false AS moved; \
             CREATE FUNCTION mtm_move.pass() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER \
               SET search_path = pg_catalog, pg_temp AS $f$ BEGIN {LETS_FOLLOWER_PASS}; \
               PERFORM FROM mtm_move.gate FOR KEY SHARE; \
               IF (SELECT moved FROM mtm_move.state) THEN {REFUSAL}; END IF; \
               RETURN NULL; END $f$; \
             REVOKE EXECUTE ON FUNCTION mtm_move.pass() FROM PUBLIC; {PRIVATE} COMMIT"
        );
        side.ask(&create, &[]).context("the cluster could not be prepared; run this again")?;
    }
    one_by_one(side, &unguarded(), |table| trigger("CREATE OR REPLACE", table, "pass"))?;
    step.end();
    Ok(())
}

/// Takes the triggers away, so that dropping the schema needs no table of the application.
pub(super) fn take_down(side: &Node) -> Result<()> {
    if !is_there(side)? {
        return Ok(());
    }
    let guarded = format!("{NAME} FROM {WRITABLE} AND EXISTS ({TRIGGER}) ORDER BY c.oid");
    one_by_one(side, &guarded, |table| format!("DROP TRIGGER IF EXISTS mtm_moved ON {table}"))
}

fn is_there(side: &Node) -> Result<bool> {
    Ok(side.one("SELECT pg_catalog.to_regprocedure('mtm_move.pass()') IS NOT NULL", &[])? == "t")
}

/// Changes the tables that a query names, each in a transaction of its own: that has few writers to win against.
fn one_by_one(side: &Node, tables: &str, change: impl Fn(&str) -> String) -> Result<()> {
    let mut since = Instant::now();
    'again: loop {
        let mut session: Session = side.session()?;
        session.ask("SET lock_timeout = '900ms'")?;
        for table in session.ask(tables)?.concat() {
            match session.ask(&change(names::checked(&table)?)) {
                Ok(_) => since = Instant::now(),
                Err(error) if since.elapsed() > WINS_WITHIN => {
                    return Err(error.context(format!(
                        "table {table} is too busy for a schema change; run this again at a quieter time"
                    )));
                }
                Err(_) => {
                    std::thread::sleep(PAUSE);
                    continue 'again;
                }
            }
        }
        return Ok(());
    }
}
