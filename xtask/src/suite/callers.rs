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
