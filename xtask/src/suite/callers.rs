//! However a user wraps what every node executes, all nodes do the same.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::{role, session_of};
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::session::Session;
use anyhow::{Result, ensure};

checks!("callers":
    another_name_at_commit,
    fetched_in_part,
    triggers_left_for_later,
);

/// A session of a new role, whose function `f` every node executes.
fn caller(a: &Arena, name: &str, objects: &str) -> Result<Session> {
    owner(a, name)?.run(objects)?;
    a.run(1, &format!("ALTER ROLE {name} SET multimaster.remote_functions = '{name}.f'"))?;
    session_of(a, 1, name)
}

/// In another database, where roles are changed for all nodes.
fn another_name_at_commit(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "cal_name")?;
    let conninfo = format!("{} user=cal_name dbname=postgres", a.cluster.node(1)?.conninfo());
    let begin =
        "BEGIN; ALTER ROLE cal_name SET work_mem = '7MB'; SET LOCAL application_name = mtm_admin";
    let session = Session::open(&conninfo)?;
    session.run(&format!("{begin}; COMMIT"))?;
    a.expect("SELECT rolconfig FROM pg_roles WHERE rolname = 'cal_name'", "{work_mem=7MB}")?;
    let refused = session.refused(&format!("{begin}; PREPARE TRANSACTION 'user-cal'"))?;
    ensure!(refused.state == "0A000", "{refused}");
    Ok(())
}

/// The function is not called, or runs to its end.
fn fetched_in_part(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = caller(
        a,
        "cal_part",
        "CREATE TABLE t(id int PRIMARY KEY);
         CREATE FUNCTION put(i int) RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (i) RETURNING id';
         CREATE FUNCTION f(i int) RETURNS SETOF int LANGUAGE sql AS 'SELECT put(i + g) FROM generate_series(0, 2) g'",
    )?;
    session.run("BEGIN; DECLARE c CURSOR FOR SELECT f(10); FETCH 0 FROM c; COMMIT")?;
    session.run(
        "BEGIN; DECLARE c SCROLL CURSOR FOR SELECT * FROM f(20); FETCH PRIOR FROM c; COMMIT",
    )?;
    a.expect("SELECT count(*) FROM cal_part.t", "0")?;
    session.run("BEGIN; DECLARE c CURSOR FOR SELECT f(30)")?;
    ensure!(session.run("FETCH 2 FROM c")?.len() == 2, "two rows were asked for");
    session.run("COMMIT; DO $$ DECLARE i int; BEGIN SELECT f(40) INTO i; ASSERT i = 40; END $$")?;
    a.expect("SELECT count(*) FROM cal_part.t", "6")
}

/// What they write is there once on each node, or the transaction is refused.
fn triggers_left_for_later(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = caller(
        a,
        "cal_late",
        "CREATE TABLE t(id int PRIMARY KEY); CREATE TABLE audit(id int);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF NEW.id > 0 THEN INSERT INTO cal_late.audit VALUES (NEW.id); END IF; RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER note AFTER INSERT ON t DEFERRABLE FOR EACH ROW EXECUTE FUNCTION note();
         CREATE FUNCTION f(what text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE what; END $$",
    )?;
    let deferring = |sql: &str| format!("BEGIN; SET CONSTRAINTS ALL DEFERRED; {sql}; COMMIT");
    for sql in [
        "SELECT f('INSERT INTO t VALUES (1)')",
        // The caller's own wait for COMMIT.
        "INSERT INTO t VALUES (2); SELECT f('SELECT 1')",
        // These write nothing.
        "INSERT INTO t VALUES (-1); SELECT f('INSERT INTO t VALUES (-2)')",
    ] {
        session.run(&deferring(sql))?;
    }
    a.expect("SELECT id FROM cal_late.audit ORDER BY id", "1;2")?;
    for sql in [
        "INSERT INTO t VALUES (-3); SELECT f('INSERT INTO t VALUES (3)')",
        "INSERT INTO t VALUES (4); SELECT f('SET CONSTRAINTS ALL IMMEDIATE')",
    ] {
        let refused = session.refused(&deferring(sql))?;
        ensure!(refused.state == "0A000", "{sql}: {refused}");
        session.run("ROLLBACK")?;
    }
    a.expect("SELECT id FROM cal_late.audit ORDER BY id", "1;2")
}
