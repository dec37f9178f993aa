//! A unique index that is built CONCURRENTLY: what a statement could write is not refused at its COMMIT by a node that
//! is further, and no index becomes valid over duplicates.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, during, writer};
use super::value_waits::fails;
use crate::session::SqlError;
use anyhow::{Result, ensure};

checks!("unique_builds":
    duplicates_that_go_again,
    duplicates_that_stay,
    duplicates_that_no_build_has_seen,
);

/// Whether a node has a session that builds an index for another one.
const BUILDS: &str = "EXISTS (SELECT FROM pg_stat_activity
     WHERE query LIKE '%CALL %mtm_index_step%' AND pid <> pg_backend_pid())";

/// Makes a table, and returns the statement for its index.
fn prepare(a: &Arena, table: &str) -> Result<String> {
    a.run(1, &format!("CREATE TABLE {table}(id int PRIMARY KEY, v int); INSERT INTO {table} SELECT g, g FROM generate_series(1, 100) g"))?;
    Ok(format!("CREATE UNIQUE INDEX CONCURRENTLY {table}_v ON {table}(abs(v)) WHERE v <> 0"))
}

fn state(table: &str, column: &str) -> String {
    format!("SELECT {column} FROM pg_index WHERE indexrelid = to_regclass('{table}_v')")
}

/// Gives the statement on node 1, and `writes` on node 2 when only the two others have built the index.
fn behind_the_others(
    a: &Arena,
    table: &str,
    statement: &str,
    writes: &str,
) -> Result<Result<(), SqlError>> {
    let held = writer(a, 2, &format!("UPDATE {table} SET v = 0 WHERE id <= 2"))?;
    during(a, 1, statement, move || {
        [1, 3].into_iter().try_for_each(|id| comes_true(a, id, &state(table, "indisready")))?;
        comes_true(a, 2, &format!("SELECT {BUILDS}"))?;
        held.run(writes)?;
        held.run("COMMIT")?;
        Ok(())
    })
}

fn has_failed(a: &Arena, table: &str, ended: &Result<(), SqlError>) -> Result<()> {
    ensure!(ended.as_ref().is_err_and(|error| error.state == "23505"), "{ended:?}");
    a.expect(&state(table, "indisvalid"), "f")
}

fn duplicates_that_go_again(a: &Arena) -> Result<()> {
    let writes = |table: &str| {
        format!(
            "INSERT INTO {table} VALUES (101, 7); DELETE FROM {table} WHERE id = 101;
             UPDATE {table} SET v = 17 - v WHERE id IN (8, 9)"
        )
    };
    let create = prepare(a, "ub_again")?;
    behind_the_others(a, "ub_again", &create, &writes("ub_again"))??;

    let create = prepare(a, "ub_repair")?;
    a.run(1, "INSERT INTO ub_repair VALUES (101, 7)")?;
    fails(&a.on(1)?, &create, "23505")?;
    a.ids().into_iter().try_for_each(|id| comes_true(a, id, &format!("SELECT NOT {BUILDS}")))?;
    a.run(1, "DELETE FROM ub_repair WHERE id = 101")?;
    let repair = "REINDEX INDEX CONCURRENTLY ub_repair_v";
    behind_the_others(a, "ub_repair", repair, &writes("ub_repair"))??;

    for table in ["ub_again", "ub_repair"] {
        a.expect(&state(table, "indisvalid"), "t")?;
        for id in a.ids() {
            fails(&a.on(id)?, &format!("INSERT INTO {table} VALUES (101, 8)"), "23505")?;
        }
    }
    Ok(())
}

/// As on one server, it is the index that gives way to who has written before it was there.
fn duplicates_that_stay(a: &Arena) -> Result<()> {
    let create = prepare(a, "ub_stay")?;
    let writes = "INSERT INTO ub_stay VALUES (101, 7) ON CONFLICT DO NOTHING";
    has_failed(a, "ub_stay", &behind_the_others(a, "ub_stay", &create, writes)?)?;
    a.expect("SELECT count(*) FROM ub_stay WHERE v = 7", "2")?;
    a.run(3, "DROP TABLE ub_stay").map(drop)
}

/// All nodes have validated their index, and two take the same value from each other.
fn duplicates_that_no_build_has_seen(a: &Arena) -> Result<()> {
    let create = prepare(a, "ub_late")?;
    let has_validated =
        "SELECT count(*) = 1 FROM pg_stat_progress_create_index JOIN pg_stat_activity USING (pid)
         WHERE relid = 'ub_late'::regclass AND phase = 'index validation: scanning table'";
    let held = writer(a, 2, "DELETE FROM ub_late WHERE id = 1")?;
    let ended = during(a, 1, &create, move || {
        comes_true(a, 1, has_validated)?;
        let last = a.by_votes(1)?;
        last.run("BEGIN; INSERT INTO ub_late VALUES (101, 500)")?;
        held.run("COMMIT")?;
        comes_true(a, 1, &format!("{has_validated} AND wait_event = 'virtualxid'"))?;
        a.by_votes(3)?.run("INSERT INTO ub_late VALUES (102, -500)")?;
        last.run("COMMIT")?;
        Ok(())
    })?;
    has_failed(a, "ub_late", &ended)?;
    fails(&a.on(2)?, "REINDEX INDEX CONCURRENTLY ub_late_v", "23505")?;
    a.run(3, "DROP TABLE ub_late").map(drop)
}
