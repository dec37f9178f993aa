//! Rows and their locks go to other nodes under names. Who gives a schema or a value of an enum another one waits for them.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("renames":
    by_who_becomes_the_owner_meanwhile,
    beside_a_locked_row,
    of_a_type_that_gets_other_fields,
    of_a_value_under_an_old_snapshot,
    of_a_value_beside_a_refresh,
    of_what_takes_its_types_along,
    constraints_of_domains,
);

const SOON: Duration = Duration::from_secs(60);

/// `55P03` shows that a statement has waited.
pub(super) fn gives_up(session: &Session, statement: &str) -> Result<()> {
    session.run("SET lock_timeout = '300ms'")?;
    let error = session.refused(statement)?;
    ensure!(error.state == "55P03", "{statement}: {error}");
    Ok(())
}

/// Waits until a session on node 1 waits for a lock of this kind.
fn waits_for(a: &Arena, process: &str, kind: &str) -> Result<()> {
    let query = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {process}");
    until(&format!("it waits for a lock of kind {kind}"), Duration::from_secs(20), || {
        Ok((a.ask(1, &query)? == kind).then_some(()))
    })
}

/// Otherwise the name could go to another schema, and the open transaction's rows into a table of somebody else.
fn by_who_becomes_the_owner_meanwhile(a: &Arena) -> Result<()> {
    let writer = owner(a, "rn_eve")?;
    a.run(1, "CREATE ROLE rn_heir LOGIN; GRANT CREATE ON DATABASE mtm TO rn_heir")?;
    writer.run("CREATE TABLE t(k text PRIMARY KEY)")?;
    writer.run("BEGIN; INSERT INTO t VALUES ('planted')")?;
    let (renamer, giver) = (session_of(a, 1, "rn_heir")?.patience(SOON), a.on(1)?);
    let process = renamer.one("SELECT pg_backend_pid()")?;
    // Renaming a role stops his statements between our look at the owner and the server's.
    giver.run(
        "BEGIN; ALTER SCHEMA rn_eve OWNER TO rn_heir;
         ALTER ROLE rn_heir RENAME TO rn_other; ALTER ROLE rn_other RENAME TO rn_heir",
    )?;
    let (renamed, committed) = Arena::both(
        move || renamer.run("ALTER SCHEMA rn_eve RENAME TO rn_new"),
        || {
            let stopped = waits_for(a, &process, "object");
            giver.run("COMMIT")?;
            let waited = stopped.and_then(|()| waits_for(a, &process, "relation"));
            let committed = writer.run("COMMIT");
            waited.and_then(|()| Ok(committed?))
        },
    );
    committed?;
    renamed?;
    a.expect("TABLE rn_new.t", "planted")?;
    a.run(1, "DROP OWNED BY rn_heir CASCADE").map(drop)
}

/// The other nodes would look for the key in whatever table has that name then, and say whether it is there.
fn beside_a_locked_row(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA rn_locked; CREATE TYPE rn_key AS ENUM ('a');
         CREATE TABLE rn_locked.t(k rn_key PRIMARY KEY); INSERT INTO rn_locked.t VALUES ('a');
         CREATE TABLE rn_written(id int PRIMARY KEY)",
    )?;
    let locker = a.on(1)?;
    locker.run("BEGIN; SELECT FROM rn_locked.t FOR UPDATE; INSERT INTO rn_written VALUES (1)")?;
    let renames = [
        "ALTER SCHEMA rn_locked RENAME TO rn_free",
        "ALTER TYPE rn_key RENAME VALUE 'a' TO 'b'",
        "ALTER TYPE rn_key RENAME TO rn_other_key",
    ];
    for rename in renames {
        gives_up(&a.on(1)?, rename)?;
        gives_up(&a.on(2)?, rename)?;
    }
    locker.run("COMMIT")?;
    a.run(2, &renames.join("; "))?;
    a.expect("TABLE rn_free.t", "b")
}

fn of_a_value_under_an_old_snapshot(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TYPE rn_mood AS ENUM ('good', 'bad')")?;
    let (renamer, writer) = (a.on(1)?, a.on(1)?);
    renamer.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    writer.run("CREATE TABLE rn_late(id int PRIMARY KEY, moods rn_mood[])")?;
    writer.run("BEGIN; INSERT INTO rn_late VALUES (1, '{good}')")?;
    gives_up(&renamer, "ALTER TYPE rn_mood RENAME VALUE 'good' TO 'fine'")?;
    writer.run("COMMIT")?;
    a.expect("SELECT moods FROM rn_late", "{good}")
}

fn of_a_value_beside_a_refresh(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE rn_color AS ENUM ('red'); CREATE TABLE rn_source(id int PRIMARY KEY);
         CREATE MATERIALIZED VIEW rn_view AS SELECT id, 'red'::rn_color FROM rn_source;
         CREATE UNIQUE INDEX ON rn_view(id); INSERT INTO rn_source VALUES (1)",
    )?;
    let refresher = a.on(1)?;
    refresher.run("BEGIN; REFRESH MATERIALIZED VIEW CONCURRENTLY rn_view")?;
    gives_up(&a.on(1)?, "ALTER TYPE rn_color RENAME VALUE 'red' TO 'blue'")?;
    refresher.run("COMMIT")?;
    a.expect("TABLE rn_view", "1,red")
}

/// The name means another type when the server looks it up. Its values must not be written with the old fields meanwhile.
fn of_a_type_that_gets_other_fields(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE rn_unused AS (x int, y int); CREATE TYPE rn_used AS (x int, y int);
         CREATE TABLE rn_pairs(id int PRIMARY KEY, pair rn_used)",
    )?;
    let (renamer, changer) = (a.on(1)?, a.on(1)?.patience(SOON));
    let process = changer.one("SELECT pg_backend_pid()")?;
    renamer.run(
        "BEGIN; ALTER TYPE rn_unused RENAME TO rn_former; ALTER TYPE rn_used RENAME TO rn_unused",
    )?;
    let (changer, renamed) = Arena::both(
        move || {
            changer
                .run("BEGIN; ALTER TYPE rn_unused DROP ATTRIBUTE x, ADD ATTRIBUTE z int")
                .map(|_| changer)
        },
        || {
            let waited = waits_for(a, &process, "relation");
            renamer.run("COMMIT")?;
            waited
        },
    );
    renamed?;
    let (changer, writer) = (changer?, a.on(1)?);
    gives_up(&writer, "BEGIN; INSERT INTO rn_pairs VALUES (1, NULL)")?;
    changer.run("COMMIT")?;
    Ok(())
}

fn constraints_of_domains(a: &Arena) -> Result<()> {
    for domain in ["rn_plain", "public.rn_qualified", "pg_temp.rn_temporary"] {
        let session = a.on(1)?;
        session
            .run(&format!("CREATE DOMAIN {domain} int CONSTRAINT rn_before CHECK (VALUE > 0)"))?;
        session.run(&format!("ALTER DOMAIN {domain} RENAME CONSTRAINT rn_before TO rn_after"))?;
        session.run(&format!("COMMENT ON CONSTRAINT rn_after ON DOMAIN {domain} IS 'renamed'"))?;
        session.run("DISCARD TEMP")?;
    }
    a.expect("SELECT count(*) FROM pg_constraint WHERE conname = 'rn_after'", "2")
}

/// A relation has a type of its name, and an extension moves with all of its own.
fn of_what_takes_its_types_along(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA rn_there; CREATE SCHEMA rn_here; CREATE EXTENSION isn SCHEMA rn_here;
         CREATE TABLE rn_street(n int); CREATE VIEW rn_town AS SELECT 1 AS n;
         CREATE TABLE rn_address(id serial PRIMARY KEY, street rn_street[], town rn_town, book rn_here.isbn)",
    )?;
    for rename in [
        "ALTER TABLE rn_street RENAME TO rn_road",
        "ALTER VIEW rn_town SET SCHEMA rn_there",
        "ALTER EXTENSION isn SET SCHEMA rn_there",
    ] {
        super::value_waits::follows(a, "INSERT INTO rn_address DEFAULT VALUES", rename)?;
    }
    a.expect("SELECT count(*) FROM rn_address", "3")?;
    a.run(1, "DROP TABLE rn_address; DROP SCHEMA rn_here, rn_there CASCADE").map(drop)
}
