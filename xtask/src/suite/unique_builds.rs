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
    equal_nulls_that_no_build_has_seen,
    rows_move_during_the_search,
    cursors_of_the_search_end_with_it,
);

/// Whether a node has a session that builds an index for another one.
pub(super) const BUILDS: &str = "EXISTS (SELECT FROM pg_stat_activity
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

fn duplicates_that_no_build_has_seen(a: &Arena) -> Result<()> {
    after_validation(a, "ub_late", &prepare(a, "ub_late")?, "500")
}

fn equal_nulls_that_no_build_has_seen(a: &Arena) -> Result<()> {
    let create = prepare(a, "ub_nulls")?.replace("WHERE v <> 0", "NULLS NOT DISTINCT");
    after_validation(a, "ub_nulls", &create, "NULL::int")
}

/// All nodes have validated their index, and two take the same value from each other.
fn after_validation(a: &Arena, table: &str, create: &str, value: &str) -> Result<()> {
    let has_validated = format!(
        "SELECT count(*) = 1 FROM pg_stat_progress_create_index JOIN pg_stat_activity USING (pid)
         WHERE relid = '{table}'::regclass AND phase = 'index validation: scanning table'"
    );
    let held = writer(a, 2, &format!("DELETE FROM {table} WHERE id = 1"))?;
    let ended = during(a, 1, create, move || {
        comes_true(a, 1, &has_validated)?;
        let last = a.by_votes(1)?;
        last.run(&format!("BEGIN; INSERT INTO {table} VALUES (101, {value})"))?;
        // A HOT update: the entry does not point to the version that counts.
        last.run(&format!("UPDATE {table} SET v = v WHERE id = 101"))?;
        held.run("COMMIT")?;
        comes_true(a, 1, &format!("{has_validated} AND wait_event = 'virtualxid'"))?;
        a.by_votes(3)?.run(&format!("INSERT INTO {table} VALUES (102, -{value})"))?;
        last.run("COMMIT")?;
        Ok(())
    })?;
    has_failed(a, table, &ended)?;
    fails(&a.on(2)?, &format!("REINDEX INDEX CONCURRENTLY {table}_v"), "23505")?;
    a.run(3, &format!("DROP TABLE {table}")).map(drop)
}

fn cursors_of_the_search_end_with_it(a: &Arena) -> Result<()> {
    let create = prepare(a, "ub_cursors")?.replace("abs", "ub_fetched");
    a.run(
        1,
        "CREATE FUNCTION ub_fetched(v int) RETURNS int IMMUTABLE LANGUAGE plpgsql
           AS 'DECLARE c refcursor; BEGIN OPEN c FOR SELECT v; FETCH c INTO v; RETURN v; END'",
    )?;
    let writes = "INSERT INTO ub_cursors VALUES (101, 7); DELETE FROM ub_cursors WHERE id = 101";
    behind_the_others(a, "ub_cursors", &create, writes)??;
    a.expect(&state("ub_cursors", "indisvalid"), "t")?;
    a.run(3, "DROP TABLE ub_cursors; DROP FUNCTION ub_fetched").map(drop)
}

/// Neither versions of one row are duplicates, nor nulls. The index's function stops the search at one row.
fn rows_move_during_the_search(a: &Arena) -> Result<()> {
    let create = prepare(a, "ub_moved")?.replace("abs", "ub_gate");
    a.run(
        1,
        "CREATE FUNCTION ub_gate(v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           WHILE v = 50 AND EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'ub_gate') LOOP
             PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
           END LOOP;
           RETURN CASE WHEN v < 98 THEN v END;
         END $$",
    )?;
    // Room for new versions before the old ones, where the index meets them first.
    a.run(1, "DELETE FROM ub_moved WHERE id < 40")?;
    a.run(1, "VACUUM (INDEX_CLEANUP ON) ub_moved")?;
    let held = writer(a, 2, "DELETE FROM ub_moved WHERE id = 40")?;
    let builder =
        "SELECT count(*) = 1 FROM pg_stat_progress_create_index JOIN pg_stat_activity USING (pid)
         WHERE relid = 'ub_moved'::regclass AND wait_event =";
    during(a, 1, &create, move || {
        comes_true(a, 1, &state("ub_moved", "indisready"))?;
        let gate = a.on(1)?;
        gate.run("SET application_name = ub_gate")?;
        held.run(
            "INSERT INTO ub_moved VALUES (101, 41); DELETE FROM ub_moved WHERE id = 101; COMMIT",
        )?;
        comes_true(a, 1, &format!("{builder} 'PgSleep'"))?;
        a.run(1, "UPDATE ub_moved SET id = -id WHERE id IN (60, 99); UPDATE ub_moved SET v = v WHERE id = 61")?;
        let open = writer(
            a,
            1,
            "UPDATE ub_moved SET id = -id WHERE v = 55; UPDATE ub_moved SET id = 555 WHERE v = 55",
        )?;
        drop(gate);
        comes_true(a, 1, &format!("{builder} 'transactionid'"))?;
        open.run("COMMIT")?;
        Ok(())
    })??;
    a.expect(&state("ub_moved", "indisvalid"), "t")?;
    a.run(3, "DROP TABLE ub_moved; DROP FUNCTION ub_gate").map(drop)
}
