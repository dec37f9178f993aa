//! A statement is looked at before the server locks its objects. If these are dropped meanwhile, it ends as on one server.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use crate::cluster::Kind;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("dropped_meanwhile":
    between_two_look_ups,
    an_index_that_is_being_named,
);

const MAKE: &str = "CREATE TABLE dm_table(id serial, v int); CREATE INDEX dm_index ON dm_table(v)";
/// Within a transaction a session hears of a drop with the first look-up that its caches cannot answer. These fill them
/// more and more.
const LOOK_UPS: [&str; 3] = [
    "SELECT FROM unnest(NAMES) r",
    "SELECT r::text FROM unnest(NAMES) r",
    "SELECT r::text, pg_get_indexdef(r) FROM unnest(NAMES) r",
];
const NAMES: &str = "'{dm_table,dm_index,dm_table_id_seq}'::regclass[]";

fn between_two_look_ups(a: &Arena) -> Result<()> {
    let (late, other, mut wrong) = (a.on(1)?, a.on(1)?, Vec::new());
    for (statement, expected) in [
        ("DROP INDEX dm_index", "42704"),
        ("ALTER INDEX dm_index RENAME TO dm_other", "42P01"),
        ("ALTER SEQUENCE IF EXISTS dm_table_id_seq INCREMENT 5", ""),
        ("ALTER TABLE dm_table SET LOGGED", "42P01"),
        ("ALTER TABLE IF EXISTS dm_table ADD CHECK (v > 0)", ""),
        ("TRUNCATE dm_table", "42P01"),
    ] {
        for look_up in LOOK_UPS {
            other.run(MAKE)?;
            // Then it has all else in its caches.
            let _tried = late.run(&format!("BEGIN; {statement}"));
            late.run("ROLLBACK")?;
            late.run(&format!("BEGIN; {}", look_up.replace("NAMES", NAMES)))?;
            other.run("DROP TABLE dm_table")?;
            let ended = late.run(statement);
            late.run("ROLLBACK")?;
            if ended.as_ref().err().map_or("", |error| &error.state) != expected {
                wrong.push(format!("{statement}, after {look_up}: {ended:?}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// The statement has found it, and stands still at the only row of `pg_class` that is not in its caches.
fn an_index_that_is_being_named(a: &Arena) -> Result<()> {
    const DROP: &str = "DROP INDEX CONCURRENTLY dm_named_v";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (late, other) = (a.on(1)?, admin(a, 1)?);
    late.run("CREATE TABLE dm_named(v int)")?;
    let waits =
        format!("SELECT pg_blocking_pids({}) <> '{{}}'", late.one("SELECT pg_backend_pid()")?);
    other.run("CREATE INDEX dm_named_v ON dm_named(v)")?;
    late.refused(&format!("BEGIN; {DROP}"))?;
    late.run("ROLLBACK")?;
    other.run("ALTER INDEX dm_named_v SET (fillfactor = 50)")?;
    late.run("SELECT 'dm_named_v'::regclass::oid")?;
    other.run("BEGIN; DROP INDEX dm_named_v; LOCK pg_class")?;
    let commits = move || {
        until("it waits", Duration::from_secs(30), || {
            Ok((other.one(&waits)? == "t").then_some(()))
        })?;
        anyhow::Ok(other.run("COMMIT")?)
    };
    let (error, committed) = Arena::both(|| late.refused(DROP), commits);
    committed?;
    let error = error?;
    ensure!(error.state == "42704", "{error}");
    Ok(())
}
