//! What a statement does decides whether it travels, and not what its names had found a moment before.

use super::arena::Arena;
use super::checks;
use super::schema_races::{all_commit, race, random, reset};
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("first_effect":
    announces_what_the_server_finds,
    nothing_travels_without_one,
    no_bound_travels_as_an_expression,
    nothing_is_refused_without_one,
    event_triggers_come_before_it,
    what_was_not_announced,
    what_the_server_does_not_report,
    roles_from_another_database,
    several_roles_from_another_database,
);

/// Executes a statement that has to wait, and `meanwhile`, which ends that wait. Returns the statement's error.
fn beside(
    a: &Arena,
    session: Session,
    statement: &str,
    meanwhile: impl FnOnce() -> Result<()> + Send,
) -> Result<Option<SqlError>> {
    session.run("SET multimaster.statement_retries = 0")?;
    let waits =
        format!("SELECT pg_blocking_pids({}) <> '{{}}'", session.one("SELECT pg_backend_pid()")?);
    let (ended, other) = Arena::both(
        move || session.patience(Duration::from_secs(60)).run(statement),
        || {
            until("it waits", Duration::from_secs(30), || {
                Ok((a.ask(1, &waits)? == "t").then_some(()))
            })?;
            meanwhile()
        },
    );
    other.map(|()| ended.err())
}

/// Each has what is there before, a statement, and what happens between the look at that and its execution.
fn overtaken(a: &Arena, state: &str, cases: &[[&str; 3]]) -> Result<()> {
    reset(a)?;
    a.run(
        1,
        "CREATE TABLE sr.gate (a int);
         CREATE FUNCTION sr.waits() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('application_name') = 'sr_waits' THEN PERFORM FROM sr.gate; END IF; END $$;
         CREATE EVENT TRIGGER sr_waits ON ddl_command_start EXECUTE FUNCTION sr.waits()",
    )?;
    let mut wrong = Vec::new();
    for [before, statement, meanwhile] in cases {
        let (session, gate) = (a.on(1)?, a.on(1)?);
        session.run(&format!(
            "SET search_path = sr, pg_temp; {before}; SET application_name = sr_waits"
        ))?;
        gate.run("BEGIN; LOCK sr.gate")?;
        let changes = move || {
            a.run(1, &format!("SET search_path = sr; {meanwhile}"))?;
            Ok(gate.run("ROLLBACK").map(drop)?)
        };
        let error =
            beside(a, session, statement, changes).with_context(|| statement.to_string())?;
        if error.as_ref().map_or("", |error| &error.state) != state {
            wrong.push(format!("{statement}: {error:?}"));
        }
    }
    wrong.extend(random::compare(a).err().map(|error| error.to_string()));
    reset(a)?;
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

fn announces_what_the_server_finds(a: &Arena) -> Result<()> {
    let cases = [
        ["", "DROP FUNCTION IF EXISTS f", "CREATE FUNCTION f() RETURNS int RETURN 1"],
        ["", "DROP TYPE IF EXISTS e", "CREATE TYPE e AS ENUM ()"],
        ["", "DROP TABLE IF EXISTS t", "CREATE TABLE t (a serial PRIMARY KEY)"],
        ["", "ALTER SEQUENCE IF EXISTS s RENAME TO r", "CREATE SEQUENCE s"],
        ["CREATE SCHEMA sr_other", "CREATE SCHEMA IF NOT EXISTS sr_other", "DROP SCHEMA sr_other"],
        [
            "CREATE TABLE u (a int)",
            "CREATE TABLE IF NOT EXISTS u (b serial UNIQUE)",
            "DROP TABLE u",
        ],
        [
            "CREATE TABLE v (a int)",
            "CREATE TABLE IF NOT EXISTS v AS SELECT random()",
            "DROP TABLE v",
        ],
    ];
    overtaken(a, "", &cases)
}

fn nothing_travels_without_one(a: &Arena) -> Result<()> {
    let collation = "CREATE COLLATION IF NOT EXISTS c FROM \"C\"";
    let schema = "CREATE SCHEMA IF NOT EXISTS AUTHORIZATION sr_one";
    all_commit(
        a,
        &[
            race(collation, collation, "DROP COLLATION c"),
            race(schema, schema, "DROP SCHEMA sr_one"),
            race(
                "CREATE TABLE t (a int, b int)",
                "ALTER STATISTICS IF EXISTS s SET STATISTICS 5",
                "CREATE STATISTICS s ON a, b FROM t",
            ),
        ],
    )
}

/// A node that comes back would compute its own.
fn no_bound_travels_as_an_expression(a: &Arena) -> Result<()> {
    let case = [
        "CREATE TABLE p (a date) PARTITION BY LIST (a); CREATE TABLE p1 (a int)",
        "CREATE TABLE IF NOT EXISTS p1 PARTITION OF p FOR VALUES IN (clock_timestamp())",
        "DROP TABLE p1",
    ];
    overtaken(a, "40001", &[case])
}

fn nothing_is_refused_without_one(a: &Arena) -> Result<()> {
    reset(a)?;
    let session = a.on(1)?;
    session.run("CREATE TABLE sr.t (a int); SET ROLE sr_one")?;
    session.run("CREATE TEMP TABLE his (a int)")?;
    for (rest, state) in [
        ("(LIKE his INCLUDING ALL)", "0A000"),
        ("(a, b) AS SELECT 1", "42601"),
        ("AS SELECT his FROM his", "42501"),
        ("(a no_such_type)", "42704"),
        ("AS EXECUTE gone", "26000"),
    ] {
        session.run(&format!("CREATE TABLE IF NOT EXISTS sr.t {rest}")).context(rest)?;
        let error = session.refused(&format!("CREATE TABLE IF NOT EXISTS sr.u {rest}"))?;
        ensure!(error.state == state, "{rest}: {error}");
    }
    session.run("DISCARD ALL")?;
    random::compare(a)?;
    reset(a)
}

fn event_triggers_come_before_it(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(
        1,
        "CREATE TABLE sr.t (a int); CREATE VIEW sr.v AS TABLE sr.t;
         CREATE FUNCTION sr.makes_way() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
           BEGIN PERFORM lo_create(0); RAISE 'undone'; EXCEPTION WHEN raise_exception THEN END;
           CREATE TABLE sr.audit (id serial); ALTER SEQUENCE sr.audit_id_seq RESTART;
           INSERT INTO sr.t VALUES (1); DROP VIEW IF EXISTS sr.v; END $$;
         CREATE EVENT TRIGGER sr_way ON ddl_command_start WHEN TAG IN ('DROP TABLE') EXECUTE FUNCTION sr.makes_way()",
    )?;
    a.run(2, "DROP TABLE sr.t")?;
    a.expect("SELECT to_regclass('sr.t') IS NULL", "t")?;
    random::compare(a)?;
    reset(a)
}

/// It was about something temporary, and must not act on its node alone.
fn what_was_not_announced(a: &Arena) -> Result<()> {
    let cases = [
        ["CREATE TEMP TABLE t (a int)", "ALTER TABLE t DROP a", "CREATE TABLE t (a int)"],
        ["CREATE TEMP TABLE u (a int)", "CREATE INDEX ON u (a)", "CREATE TABLE u (a int)"],
        // Its list has been announced without this one.
        ["CREATE TABLE g (a int)", "DROP OWNED BY sr_one", "GRANT SELECT ON g TO sr_one"],
    ];
    overtaken(a, "40001", &cases)
}

fn what_the_server_does_not_report(a: &Arena) -> Result<()> {
    let cases = [
        ["", "ALTER TABLE IF EXISTS t ENABLE ROW LEVEL SECURITY", "CREATE TABLE t (a int)"],
        ["CREATE TEMP TABLE u (a int)", "GRANT SELECT ON u TO PUBLIC", "CREATE TABLE u (a int)"],
        ["CREATE TEMP TABLE v (a int)", "COMMENT ON COLUMN v.a IS 'one'", "CREATE TABLE v (a int)"],
    ];
    overtaken(a, "40001", &cases)
}

fn roles_from_another_database(a: &Arena) -> Result<()> {
    reset(a)?;
    let session = a.cluster.node(1)?.connect_as("template1", "psql")?;
    let other = a.on(1)?;
    other.run("BEGIN; CREATE ROLE sr_three; LOCK pg_auth_members IN SHARE MODE")?;
    let commits = move || Ok(other.run("COMMIT").map(drop)?);
    let error = beside(a, session, "DROP ROLE IF EXISTS sr_three", commits)?;
    a.same("SELECT to_regrole('sr_three') IS NULL")?;
    ensure!(error.as_ref().is_none_or(|error| error.state == "40001"), "{error:?}");
    reset(a)
}

fn several_roles_from_another_database(a: &Arena) -> Result<()> {
    reset(a)?;
    let session = a.cluster.node(1)?.connect_as("template1", "psql")?;
    session.run("BEGIN; DROP ROLE IF EXISTS sr_one, sr_three")?;
    a.run(2, "CREATE ROLE sr_three")?;
    session.run("COMMIT")?;
    a.expect("SELECT to_regrole('sr_one') IS NULL, to_regrole('sr_three') IS NULL", "t,f")?;
    reset(a)
}
