//! Composite values travel field by field. Whatever adds or drops a field keeps writers away, and no check of a new
//! field's domain runs with the rights of a table's owner.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, during};
use super::failing::admin;
use super::on_the_side::owner;
use super::renames::gives_up;
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("moved_fields":
    by_a_cascade,
    by_a_view_whose_name_changes_its_meaning,
    between_two_applied_rows,
);

/// Keys that are written meanwhile could be equal afterwards.
fn by_a_cascade(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let eve = owner(a, "mf_cascade")?;
    eve.run("CREATE DOMAIN d AS int")?;
    a.run(1, "CREATE TYPE mf_pair AS (a int, b mf_cascade.d); CREATE TABLE mf_keys(k mf_pair PRIMARY KEY)")?;
    eve.run("BEGIN; DROP DOMAIN d CASCADE")?;
    gives_up(&a.on(1)?, "BEGIN; LOCK mf_keys IN ROW EXCLUSIVE MODE")?;
    Ok(eve.run("COMMIT").map(drop)?)
}

/// Its function changes the path when all looks at the statement are over.
fn by_a_view_whose_name_changes_its_meaning(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let eve = owner(a, "mf_view")?;
    eve.run(
        "CREATE VIEW v AS SELECT;
         CREATE FUNCTION turns() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
           IF nextval('pg_temp.calls') > 1 THEN SET search_path = mf_view; END IF; RETURN true; END $$;
         CREATE DOMAIN turn AS int CHECK (turns())",
    )?;
    a.run(1, "CREATE SCHEMA mf_other AUTHORIZATION mf_view; CREATE TABLE mf_viewed(id int PRIMARY KEY, x mf_view.v)")?;
    eve.run("CREATE TEMP SEQUENCE calls; SET search_path = mf_other")?;
    eve.run(
        "BEGIN; CREATE OR REPLACE VIEW v AS SELECT 1 AS a WHERE '{1}'::mf_view.turn[] IS NOT NULL",
    )?;
    eve.run("SELECT a FROM mf_view.v")?;
    gives_up(&a.on(1)?, "BEGIN; LOCK mf_viewed IN ROW EXCLUSIVE MODE")?;
    Ok(eve.run("ROLLBACK; DROP DOMAIN mf_view.turn").map(drop)?)
}

/// Without any lock: the field is added on one node, by hand.
fn between_two_applied_rows(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "mf_late")?.run(
        "CREATE TYPE empty AS ();
         CREATE FUNCTION tells() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RAISE 'run as %', current_user; END $$;
         CREATE DOMAIN d AS int CHECK (tells())",
    )?;
    a.run(1, "CREATE TABLE mf_rows(id int PRIMARY KEY, x mf_late.empty[]); CREATE TABLE mf_stop(id int PRIMARY KEY)")?;
    a.same("SELECT count(*) FROM mf_stop")?;
    let two = admin(a, 2)?;
    two.run("BEGIN; LOCK mf_stop")?;
    let writes = "SET multimaster.row_locks = off; INSERT INTO mf_rows VALUES (1, '{()}');
         INSERT INTO mf_stop VALUES (1); INSERT INTO mf_rows VALUES (2, '{()}')";
    let ended = during(a, 1, writes, move || {
        // The receiver waits there first, for a moment; then a worker begins anew, and would know the field.
        comes_true(
            a,
            2,
            "SELECT count(*) > 0 FROM pg_locks JOIN pg_stat_activity USING (pid)
             WHERE relation = 'mf_stop'::regclass AND NOT granted AND backend_type ~ 'dynworker'",
        )?;
        Ok(two.run("ALTER TYPE mf_late.empty ADD ATTRIBUTE a mf_late.d; COMMIT").map(drop)?)
    })?;
    admin(a, 2)?.run("ALTER TYPE mf_late.empty DROP ATTRIBUTE a")?;
    a.run(1, "DROP TABLE mf_rows; DROP TYPE mf_late.empty, mf_late.d")?;
    let said = format!("{ended:?}");
    ensure!(ended.is_err_and(|error| error.state == "40001") && !said.contains("run as"), "{said}");
    Ok(())
}
