//! However a user wraps what every node executes, all nodes do the same.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::{role, session_of};
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::session::Session;
use anyhow::{Context, Result, ensure};

checks!("callers":
    another_name_at_commit,
    fetched_in_part,
    triggers_left_for_later,
    no_worker_gets_a_temporary_schema,
    temporary_objects_are_altered_here,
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

/// `current_schema()` makes the one that stands first on the path.
fn no_worker_gets_a_temporary_schema(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE cal_where(id int PRIMARY KEY)")?;
    let refused = a.on(1)?.refused("SET search_path = pg_temp, public; ALTER TABLE cal_where ADD c name DEFAULT current_schema()")?;
    ensure!(refused.state == "0A000" && refused.message.contains("temporary"), "{refused}");
    // The path alone does no harm.
    a.run(
        1,
        "SET search_path = pg_temp, public; ALTER TABLE cal_where ADD c int DEFAULT 1 CHECK (c > 0), ADD n serial;
         CREATE INDEX ON cal_where(c); CREATE TABLE public.cal_like(LIKE cal_where INCLUDING ALL); GRANT SELECT ON cal_like TO PUBLIC;
         CREATE VIEW public.cal_view AS TABLE cal_like; CREATE SCHEMA cal_with CREATE TABLE t(); ALTER TABLE cal_like RENAME TO cal_alike;
         CREATE FUNCTION public.cal_one() RETURNS int LANGUAGE sql AS 'SELECT 1'; DROP TABLE cal_alike CASCADE",
    )
    .map(drop)
}

fn temporary_objects_are_altered_here(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE TEMP TABLE t(a int, b int); CREATE STATISTICS pg_temp.s ON a, b FROM t;
         CREATE TEXT SEARCH CONFIGURATION pg_temp.c (COPY = simple); CREATE TEXT SEARCH DICTIONARY pg_temp.d (TEMPLATE = simple);
         CREATE COLLATION pg_temp.o FROM \"C\"; CREATE DOMAIN pg_temp.m int CONSTRAINT k CHECK (true)",
    )?;
    for statement in [
        "ALTER STATISTICS pg_temp.s SET STATISTICS 5",
        "ALTER TEXT SEARCH CONFIGURATION pg_temp.c DROP MAPPING FOR word",
        "ALTER TEXT SEARCH DICTIONARY pg_temp.d (accept = false)",
        "ALTER COLLATION pg_temp.o REFRESH VERSION",
        "COMMENT ON CONSTRAINT k ON DOMAIN pg_temp.m IS 'mine'",
    ] {
        session.run(statement).context(statement)?;
    }
    Ok(())
}
