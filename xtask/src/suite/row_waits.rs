//! A statement waits for rows that transactions of other nodes have (`multimaster.row_locks`), and goes on
//! with what it finds then, as on one server. Each check passes there, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::value_waits::{after, are_duplicates, passes};
use crate::session::{Rows, Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("row_waits":
    update_goes_on_with_the_newest_row,
    condition_is_checked_again,
    deleted_row_is_gone,
    rolled_back_savepoint_frees_its_rows,
    repeatable_read_is_refused_by_the_statement,
    lock_clauses_wait_skip_and_refuse,
    skipped_rows_are_not_kept,
    lock_timeout_and_cancel_end_the_wait,
    one_of_a_deadlock_gives_way,
    deadlock_through_a_commit,
    stronger_lock_on_ones_own_row,
    schema_change_of_who_is_waited_for,
    a_hot_row_refuses_nobody,
    partitions_and_functions,
    a_hot_counter_refuses_nobody,
    upsert_goes_on_with_the_newest_row,
    upsert_by_another_index_than_the_key,
    equal_values_wait_for_each_other,
    do_nothing_waits_and_locks_nothing,
    rows_with_values_of_their_own_ask_nobody,
    new_rows_of_partitions_and_triggers,
    lock_table_keeps_all_others_out,
    merge_locks_what_it_changes,
    foreign_keys_wait_on_both_sides,
    shared_locks_pass_who_waits,
    rows_without_a_key,
    a_hot_row_without_a_key_refuses_nobody,
    a_row_that_changed_while_its_table_was_one_nodes,
    a_row_whose_key_has_changed_meanwhile,
    a_change_of_a_key_that_is_rolled_back,
    a_savepoint_frees_a_row_without_a_key,
    keys_without_a_hash_function,
    rows_with_a_unique_index_only,
    keys_of_enums,
    a_value_that_is_reached_on_many_ways,
    a_child_keeps_no_update_of_its_parent_waiting,
    a_job_that_has_just_moved_is_skipped,
);

/// For checks that tell by this limit which rows use up a place.
pub(super) const FEW_PLACES: &str = "SET multimaster.max_row_locks = 256";

pub(super) fn table(a: &Arena, name: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id int PRIMARY KEY, v int);
             INSERT INTO {name} SELECT g, 0 FROM generate_series(1, 10) g"
        ),
    )?;
    Ok(())
}

/// Runs a statement that waits, and meanwhile what ends its wait.
pub(super) fn while_waits(
    a: &Arena,
    node: usize,
    session: &Session,
    sql: &str,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<Result<Rows, SqlError>> {
    while_shows(a, (node, "wait_event_type = 'Lock'"), session, sql, meanwhile)
}

/// The same for a statement that waits for a session of its own node. Before that its proxies may wait for a moment, to
/// pass those of that session.
pub(super) fn while_waits_here(
    a: &Arena,
    node: usize,
    session: &Session,
    sql: &str,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<Result<Rows, SqlError>> {
    while_shows(a, (node, "pg_blocking_pids(pid) <> '{}'"), session, sql, meanwhile)
}

/// The same with a condition on its row in `pg_stat_activity`.
pub(super) fn while_shows(
    a: &Arena,
    (node, condition): (usize, &str),
    session: &Session,
    sql: &str,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<Result<Rows, SqlError>> {
    let backend = session.backend()?;
    std::thread::scope(|scope| {
        let statement = scope.spawn(|| session.run(sql));
        let query = format!("SELECT {condition} FROM pg_stat_activity WHERE pid = {backend}");
        let waits =
            until(&format!("the statement shows {condition}"), Duration::from_secs(20), || {
                ensure!(!statement.is_finished(), "{sql} does not wait");
                Ok((a.ask(node, &query)? == "t").then_some(()))
            });
        // Also if that failed: the statement is to end.
        let ended = meanwhile();
        let outcome = statement.join().expect("no panic");
        waits?;
        ended?;
        Ok(outcome)
    })
}

fn update_goes_on_with_the_newest_row(a: &Arena) -> Result<()> {
    table(a, "rw_newest")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for id in 1..=10 {
        let update = format!("UPDATE rw_newest SET v = v + 1 WHERE id = {id} RETURNING v");
        one.run(&format!("BEGIN; {update}"))?;
        let got = while_waits(a, 2, &two, &update, || Ok(one.run("COMMIT").map(drop)?))??;
        ensure!(flat(&got) == "2", "row {id}: {}", flat(&got));
    }
    a.expect("SELECT sum(v) FROM rw_newest", "20")
}

fn condition_is_checked_again(a: &Arena) -> Result<()> {
    table(a, "rw_again")?;
    let (one, two) = (a.on(1)?, a.on(3)?);
    one.run("BEGIN; UPDATE rw_again SET v = 7 WHERE id = 1")?;
    let update = "UPDATE rw_again SET v = 8 WHERE id = 1 AND v = 0 RETURNING v";
    let got = while_waits(a, 3, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(got.is_empty(), "it changed the row to {}", flat(&got));
    one.run("BEGIN; UPDATE rw_again SET v = 9 WHERE id = 2")?;
    let update = "UPDATE rw_again SET v = 8 WHERE id = 2 AND v = 0 RETURNING v";
    let got = while_waits(a, 3, &two, update, || Ok(one.run("ROLLBACK").map(drop)?))??;
    ensure!(flat(&got) == "8", "what was rolled back counted");
    a.expect("SELECT v FROM rw_again WHERE id < 3 ORDER BY id", "7;8")
}

fn deleted_row_is_gone(a: &Arena) -> Result<()> {
    table(a, "rw_gone")?;
    let (one, two) = (a.on(2)?, a.on(1)?);
    one.run("BEGIN; DELETE FROM rw_gone WHERE id = 1")?;
    let update = "UPDATE rw_gone SET v = 8 WHERE id = 1 RETURNING v";
    let got = while_waits(a, 1, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(got.is_empty(), "it changed a deleted row");
    a.expect("SELECT count(*) FROM rw_gone", "9")
}

fn rolled_back_savepoint_frees_its_rows(a: &Arena) -> Result<()> {
    table(a, "rw_save")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE rw_save SET v = 1 WHERE id = 1; SAVEPOINT s")?;
    one.run("UPDATE rw_save SET v = 1 WHERE id = 2; ROLLBACK TO s")?;
    two.run("UPDATE rw_save SET v = v + 5 WHERE id = 2")?;
    let update = "UPDATE rw_save SET v = v + 5 WHERE id = 1";
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    a.expect("SELECT v FROM rw_save WHERE id < 3 ORDER BY id", "6;5")
}

fn repeatable_read_is_refused_by_the_statement(a: &Arena) -> Result<()> {
    table(a, "rw_repeat")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE rw_repeat SET v = 1 WHERE id = 1")?;
    two.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM rw_repeat")?;
    let update = "UPDATE rw_repeat SET v = 2 WHERE id = 1";
    let refused = while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))?;
    let state = refused.err().map(|error| error.state);
    ensure!(state.as_deref() == Some("40001"), "{state:?}");
    two.run("ROLLBACK")?;
    Ok(())
}

fn lock_clauses_wait_skip_and_refuse(a: &Arena) -> Result<()> {
    table(a, "rw_clause")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; SELECT * FROM rw_clause WHERE id = 1 FOR UPDATE")?;
    let select = "SELECT id FROM rw_clause WHERE id < 3 ORDER BY id FOR UPDATE";
    let error = two.refused(&format!("{select} NOWAIT"))?;
    ensure!(error.state == "55P03", "{error}");
    let free = flat(&two.run(&format!("{select} SKIP LOCKED"))?);
    ensure!(free == "2", "not skipped: {free}");
    let all = while_waits(a, 2, &two, select, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&all) == "1;2", "{}", flat(&all));
    // Weaker ones go together.
    one.run("BEGIN; SELECT * FROM rw_clause WHERE id = 3 FOR SHARE")?;
    two.run("SELECT * FROM rw_clause WHERE id = 3 FOR SHARE NOWAIT")?;
    let update = "UPDATE rw_clause SET v = 1 WHERE id = 3";
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    Ok(())
}

fn lock_timeout_and_cancel_end_the_wait(a: &Arena) -> Result<()> {
    table(a, "rw_limit")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let update = "UPDATE rw_limit SET v = 2 WHERE id = 1";
    one.run("BEGIN; UPDATE rw_limit SET v = 1 WHERE id = 1")?;
    let error = two.refused(&format!("SET lock_timeout = '200ms'; {update}"))?;
    ensure!(error.state == "55P03", "{error}");
    two.run("RESET lock_timeout")?;
    let error = two.refused(&format!("SET statement_timeout = '300ms'; {update}"))?;
    ensure!(error.state == "57014", "{error}");
    two.run("RESET statement_timeout")?;
    let canceller = two.canceller();
    let outcome = while_waits(a, 2, &two, update, || canceller.cancel())?;
    let state = outcome.err().map(|error| error.state);
    ensure!(state.as_deref() == Some("57014"), "{state:?}");
    one.run("COMMIT")?;
    two.run(update)?;
    a.expect("SELECT v FROM rw_limit WHERE id = 1", "2")
}

fn one_of_a_deadlock_gives_way(a: &Arena) -> Result<()> {
    table(a, "rw_dead")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let update = |id: u32| format!("UPDATE rw_dead SET v = v + 1 WHERE id = {id}");
    one.run(&format!("BEGIN; {}", update(1)))?;
    two.run(&format!("BEGIN; {}", update(2)))?;
    let (x, y) = Arena::both(|| one.run(&update(2)), || two.run(&update(1)));
    let errors: Vec<_> = [x.err(), y.err()].into_iter().flatten().collect();
    ensure!(errors.len() == 1 && errors[0].state == "40P01", "{errors:?}");
    one.run("COMMIT")?;
    two.run("COMMIT")?;
    a.expect("SELECT sum(v) FROM rw_dead", "2")
}

/// One waits for a row, and the other one's commit for a value that the first one has inserted: who gives a value
/// with COPY asks nobody for it.
fn deadlock_through_a_commit(a: &Arena) -> Result<()> {
    table(a, "rw_through")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; UPDATE rw_through SET v = 2 WHERE id = 1")?;
    one.run("BEGIN; INSERT INTO rw_through VALUES (100, 1)")?;
    // One server has them wait for each other from here on.
    let (x, y) = Arena::both(
        || one.run("UPDATE rw_through SET v = 1 WHERE id = 1; COMMIT"),
        || two.copy_in("COPY rw_through FROM STDIN", "100\t2\n").and_then(|_| two.run("COMMIT")),
    );
    for error in [&x, &y].into_iter().filter_map(|outcome| outcome.as_ref().err()) {
        ensure!(["40P01", "40001"].contains(&error.state.as_str()), "{error}");
    }
    ensure!(x.is_ok() != y.is_ok(), "{x:?}, {y:?}");
    let winner = if x.is_ok() { "1;1" } else { "2;2" };
    a.expect("SELECT v FROM rw_through WHERE id IN (1, 100) ORDER BY id", winner)
}

fn stronger_lock_on_ones_own_row(a: &Arena) -> Result<()> {
    table(a, "rw_stronger")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (id, first) in [(1, "UPDATE rw_stronger SET v = 1"), (2, "SELECT FROM rw_stronger")] {
        let share = if id == 2 { "FOR SHARE" } else { "" };
        one.run(&format!("BEGIN; {first} WHERE id = {id} {share}"))?;
        let update = format!("UPDATE rw_stronger SET v = 2 WHERE id = {id} RETURNING v");
        let got = while_waits(a, 2, &two, &update, || {
            one.run(&format!("DELETE FROM rw_stronger WHERE id = {id}"))?;
            Ok(one.run("COMMIT").map(drop)?)
        })??;
        ensure!(got.is_empty(), "it changed a deleted row");
    }
    a.expect("SELECT count(*) FROM rw_stronger", "8")
}

fn schema_change_of_who_is_waited_for(a: &Arena) -> Result<()> {
    table(a, "rw_schema")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE rw_schema SET v = v + 1 WHERE id = 1")?;
    let mut altered = Ok(());
    let update = "UPDATE rw_schema SET v = v + 1 WHERE id = 1";
    let updated = while_waits(a, 2, &two, update, || {
        altered = one.run("ALTER TABLE rw_schema ADD COLUMN w int; COMMIT").map(drop);
        Ok(one.run("ROLLBACK").map(drop)?)
    })?
    .map(drop);
    for error in [&altered, &updated].into_iter().filter_map(|outcome| outcome.as_ref().err()) {
        ensure!(["40P01", "40001"].contains(&error.state.as_str()), "{error}");
    }
    let changed = usize::from(altered.is_ok()) + usize::from(updated.is_ok());
    ensure!(changed > 0, "both were refused: {altered:?}, {updated:?}");
    a.expect("SELECT v FROM rw_schema WHERE id = 1", &changed.to_string())
}

/// Nine clients on three nodes execute 40 statements each, about half of them for row 1 and the others for 1 to 5.
pub(super) fn crowd(a: &Arena, statement: impl Fn(usize) -> String + Sync) -> Result<()> {
    let all = |client: usize| -> Result<()> {
        let session = a.on(1 + client % 3)?;
        for at in 0..40 {
            let id = if at % 2 == 0 { 1 } else { 1 + (at + client) % 5 };
            session.run(&statement(id))?;
        }
        Ok(())
    };
    let all = &all;
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..9).map(|client| scope.spawn(move || all(client))).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("no panic"))
    })
}

fn a_hot_row_refuses_nobody(a: &Arena) -> Result<()> {
    table(a, "rw_hot")?;
    crowd(a, |id| format!("UPDATE rw_hot SET v = v + 1 WHERE id = {id}"))?;
    a.expect("SELECT sum(v) FROM rw_hot", "360")
}

fn partitions_and_functions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_parts(id int, region text, v int, PRIMARY KEY (id, region))
             PARTITION BY LIST (region);
         CREATE TABLE rw_north PARTITION OF rw_parts FOR VALUES IN ('north');
         CREATE TABLE rw_south PARTITION OF rw_parts FOR VALUES IN ('south');
         INSERT INTO rw_parts SELECT g, 'north', 0 FROM generate_series(1, 3) g;
         INSERT INTO rw_parts SELECT g, 'south', 0 FROM generate_series(1, 3) g;
         CREATE FUNCTION rw_add(which int) RETURNS int LANGUAGE plpgsql AS $$
         DECLARE got int;
         BEGIN
             UPDATE rw_parts SET v = v + 1 WHERE id = which AND region = 'south' RETURNING v INTO got;
             RETURN got;
         EXCEPTION WHEN lock_not_available THEN RETURN -1;
         END $$",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE rw_parts SET v = 10 WHERE id = 1")?;
    let got = while_waits(a, 2, &two, "SELECT rw_add(1)", || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "11", "{}", flat(&got));
    // A row that goes to another partition.
    one.run(
        "BEGIN; UPDATE rw_parts SET region = 'south', id = 4 WHERE id = 2 AND region = 'north'",
    )?;
    two.run("SET lock_timeout = '300ms'")?;
    let north = two.refused("UPDATE rw_parts SET v = 5 WHERE id = 2 AND region = 'north'")?;
    ensure!(north.state == "55P03", "{north}");
    two.run("UPDATE rw_parts SET v = 5 WHERE id = 2 AND region = 'south'")?;
    one.run("COMMIT")?;
    a.same("SELECT * FROM rw_parts ORDER BY id, region").map(drop)
}

fn a_hot_counter_refuses_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_counter(name text PRIMARY KEY, n int);
         CREATE TABLE rw_counted(id bigserial PRIMARY KEY, name text UNIQUE, n int)",
    )?;
    for table in ["rw_counter", "rw_counted"] {
        crowd(a, |id| {
            format!(
                "INSERT INTO {table}(name, n) VALUES ('page {id}', 1)
                 ON CONFLICT (name) DO UPDATE SET n = {table}.n + 1"
            )
        })?;
        a.expect(&format!("SELECT count(*), sum(n) FROM {table}"), "5,360")?;
    }
    Ok(())
}

fn upsert_goes_on_with_the_newest_row(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_upsert(id int PRIMARY KEY, v int)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    // The row is new, is there, is new to the end; a statement's snapshot does not see what it waits for.
    for (id, end, expected) in [(1, "COMMIT", "2"), (1, "COMMIT", "4"), (2, "ROLLBACK", "1")] {
        let upsert = format!(
            "INSERT INTO rw_upsert VALUES ({id}, 1)
             ON CONFLICT (id) DO UPDATE SET v = rw_upsert.v + 1 RETURNING v"
        );
        one.run(&format!("BEGIN; {upsert}"))?;
        let got = while_waits(a, 2, &two, &upsert, || Ok(one.run(end).map(drop)?))??;
        ensure!(flat(&got) == expected, "row {id} after {end}: {}", flat(&got));
    }
    // It is locked, too, when the condition is false.
    one.run(
        "BEGIN; INSERT INTO rw_upsert VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET v = 0 WHERE false",
    )?;
    let update = "UPDATE rw_upsert SET v = v + 1 WHERE id = 1";
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    a.expect("SELECT v FROM rw_upsert ORDER BY id", "5;1")
}

fn upsert_by_another_index_than_the_key(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_named(id int PRIMARY KEY, name text UNIQUE, v int);
         INSERT INTO rw_named VALUES (1, 'x', 0)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let update = "UPDATE rw_named SET v = v + 1 WHERE id = 1 RETURNING v";
    let upsert = "INSERT INTO rw_named VALUES (7, 'x', 1)
                  ON CONFLICT (name) DO UPDATE SET v = rw_named.v + 1 RETURNING v";
    one.run(&format!("BEGIN; {update}"))?;
    let got = while_waits(a, 2, &two, upsert, || {
        // Who waits for the row does not have its name.
        one.run(upsert)?;
        Ok(one.run("COMMIT").map(drop)?)
    })??;
    ensure!(flat(&got) == "3", "upsert: {}", flat(&got));
    one.run(&format!("BEGIN; {upsert}"))?;
    let got = while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "5", "update: {}", flat(&got));
    // 7 was never inserted, so it is free.
    one.run(&format!("BEGIN; {upsert}"))?;
    two.run("SET lock_timeout = '5s'; INSERT INTO rw_named VALUES (7, 'y', 0)")?;
    one.run("COMMIT")?;
    a.expect("SELECT id, name, v FROM rw_named ORDER BY id", "1,x,6;7,y,0")
}

fn equal_values_wait_for_each_other(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_equal(id int PRIMARY KEY, mail text UNIQUE, raw text,
             made text GENERATED ALWAYS AS (lower(raw)) STORED UNIQUE);
         CREATE UNIQUE INDEX ON rw_equal (lower(mail)) WHERE raw IS NULL",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (first, second) in [
        ("1, 'a', NULL", "1, 'b', NULL"),
        ("2, 'c', 'c'", "3, 'c', 'd'"),
        ("4, 'E', NULL", "5, 'e', NULL"),
        ("6, NULL, 'F'", "7, NULL, 'f'"),
    ] {
        for end in ["ROLLBACK", "COMMIT"] {
            let insert = |row: &str| format!("INSERT INTO rw_equal VALUES ({row})");
            one.run(&format!("BEGIN; {}", insert(first)))?;
            let outcome =
                while_waits(a, 2, &two, &insert(second), || Ok(one.run(end).map(drop)?))?;
            let state = outcome.err().map(|error| error.state);
            let expected = (end == "COMMIT").then_some("23505");
            ensure!(state.as_deref() == expected, "{second} after {end}: {state:?}");
            two.run("DELETE FROM rw_equal")?;
        }
    }
    // Nulls, and rows that the partial index has not, are no equal values.
    one.run("BEGIN; INSERT INTO rw_equal VALUES (1, 'G', 'x'), (2, NULL, NULL)")?;
    two.run("SET lock_timeout = '5s'; INSERT INTO rw_equal VALUES (3, 'g', 'y'), (4, NULL, NULL)")?;
    one.run("COMMIT")?;
    a.expect("SELECT count(*) FROM rw_equal", "4")
}

fn do_nothing_waits_and_locks_nothing(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_nothing(id int PRIMARY KEY, v int)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let insert = |id: u32| {
        format!("INSERT INTO rw_nothing VALUES ({id}, 0) ON CONFLICT DO NOTHING RETURNING id")
    };
    for (id, end, expected) in [(1, "COMMIT", ""), (2, "ROLLBACK", "2")] {
        one.run(&format!("BEGIN; {}", insert(id)))?;
        let got = while_waits(a, 2, &two, &insert(id), || Ok(one.run(end).map(drop)?))??;
        ensure!(flat(&got) == expected, "row {id} after {end}: {}", flat(&got));
    }
    one.run("BEGIN; UPDATE rw_nothing SET v = 2 WHERE id = 1")?;
    while_waits(a, 2, &two, &insert(1), || Ok(one.run("COMMIT").map(drop)?))??;
    one.run("BEGIN; DELETE FROM rw_nothing WHERE id = 1")?;
    let got = while_waits(a, 2, &two, &insert(1), || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "1", "it met a deleted row");
    one.run(&format!("BEGIN; {}", insert(1)))?;
    two.run("SET lock_timeout = '5s'; UPDATE rw_nothing SET v = 1 WHERE id = 1")?;
    one.run("COMMIT")?;
    a.expect("SELECT id, v FROM rw_nothing ORDER BY id", "1,1;2,0")
}

/// Nobody asks for more than some rows of a transaction: those with such values are not among them.
fn rows_with_values_of_their_own_ask_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_identity(id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v int);
         CREATE TABLE rw_serial(id serial PRIMARY KEY, mail text UNIQUE, v int);
         CREATE TABLE rw_uuid(id uuid PRIMARY KEY DEFAULT gen_random_uuid(), v int);
         CREATE SEQUENCE rw_numbers;
         CREATE TABLE rw_order(number text PRIMARY KEY, v int);
         CREATE TABLE rw_chosen(id int PRIMARY KEY, v int)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(FEW_PLACES)?;
    let rows = vec!["(1)"; 300].join(", ");
    for (id, insert) in [
        (1, "INSERT INTO rw_identity(v) SELECT g FROM generate_series(1, 300) g".to_owned()),
        (2, format!("INSERT INTO rw_serial(v) VALUES {rows}")),
        (3, "INSERT INTO rw_uuid(v) SELECT g FROM generate_series(1, 300) g ORDER BY g".to_owned()),
        (
            4,
            "INSERT INTO rw_order SELECT 'order ' || nextval('rw_numbers'), g
             FROM generate_series(1, 300) g"
                .to_owned(),
        ),
    ] {
        one.run(&format!("BEGIN; {insert}; INSERT INTO rw_chosen VALUES ({id}, 1)"))?;
        let chosen = format!("INSERT INTO rw_chosen VALUES ({id}, 2)");
        let outcome = while_waits(a, 2, &two, &chosen, || Ok(one.run("COMMIT").map(drop)?))?;
        let state = outcome.err().map(|error| error.state);
        ensure!(state.as_deref() == Some("23505"), "{insert}: {state:?}");
    }
    a.expect("SELECT count(*), sum(v) FROM rw_chosen", "4,4")
}

fn new_rows_of_partitions_and_triggers(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_split(id int, region text DEFAULT 'north', v int, PRIMARY KEY (id, region))
             PARTITION BY LIST (region);
         CREATE TABLE rw_split_north PARTITION OF rw_split FOR VALUES IN ('north');
         CREATE TABLE rw_split_south(v int, gone int, region text NOT NULL, id int NOT NULL);
         ALTER TABLE rw_split_south DROP COLUMN gone;
         ALTER TABLE rw_split ATTACH PARTITION rw_split_south FOR VALUES IN ('south');
         INSERT INTO rw_split VALUES (1, 'south', 1);
         CREATE FUNCTION rw_tenfold() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN NEW.v := 10 * NEW.v; RETURN NEW; END $$;
         CREATE TRIGGER tenfold BEFORE INSERT ON rw_split FOR EACH ROW EXECUTE FUNCTION rw_tenfold()",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE rw_split SET v = v + 1 WHERE id = 1")?;
    let upsert = "INSERT INTO rw_split VALUES (1, 'south', 3)
                  ON CONFLICT (id, region) DO UPDATE SET v = rw_split.v + excluded.v RETURNING v";
    let got = while_waits(a, 2, &two, upsert, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "32", "{}", flat(&got));
    one.run("BEGIN; INSERT INTO rw_split(v, id) VALUES (1, 2)")?;
    two.run("SET lock_timeout = '5s'; INSERT INTO rw_split VALUES (2, 'south', 2)")?;
    two.run("RESET lock_timeout")?;
    let insert = "INSERT INTO rw_split_north VALUES (2, 'north', 3)";
    let outcome = while_waits(a, 2, &two, insert, || Ok(one.run("COMMIT").map(drop)?))?;
    let state = outcome.err().map(|error| error.state);
    ensure!(state.as_deref() == Some("23505"), "{state:?}");
    a.expect(
        "SELECT id, region, v FROM rw_split ORDER BY id, region",
        "1,south,32;2,north,10;2,south,20",
    )
}

fn lock_table_keeps_all_others_out(a: &Arena) -> Result<()> {
    table(a, "rw_whole")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let lock = |mode: &str| format!("BEGIN; LOCK TABLE rw_whole IN {mode} MODE");
    // Writers are waited for, and so are others that lock it.
    two.run("SET lock_timeout = '300ms'")?;
    for holds in ["BEGIN; UPDATE rw_whole SET v = 1 WHERE id = 1", &lock("SHARE ROW EXCLUSIVE")] {
        one.run(holds)?;
        let error = two.refused(&lock("EXCLUSIVE"))?;
        ensure!(error.state == "55P03", "after {holds}: {error}");
        two.run("ROLLBACK")?;
        one.run("COMMIT")?;
    }
    one.run(&lock("SHARE"))?;
    // The limit counts while other nodes are asked for their writers, also if there are none.
    two.run("SET lock_timeout = '10s'")?;
    two.run(&format!("{}; COMMIT", lock("SHARE")))?;
    two.run("SET lock_timeout = '300ms'")?;
    one.run("LOCK TABLE rw_whole IN SHARE ROW EXCLUSIVE MODE")?;
    let error = two.refused(&lock("SHARE"))?;
    ensure!(error.state == "55P03", "{error}");
    two.run("ROLLBACK")?;
    let error = two.refused("BEGIN; LOCK TABLE rw_whole NOWAIT")?;
    ensure!(error.state == "55P03", "{error}");
    two.run("ROLLBACK")?;
    one.run("COMMIT")?;
    // What such locks are for: nobody sees the table between another's look and change.
    crowd(a, |_| {
        "BEGIN; LOCK TABLE rw_whole IN EXCLUSIVE MODE;
         INSERT INTO rw_whole SELECT max(id) + 1, 1 FROM rw_whole; COMMIT"
            .to_owned()
    })?;
    a.expect("SELECT count(*), max(id) FROM rw_whole", "370,370")
}

/// Who may only read rows can MERGE with them, and must not keep others from changing them.
fn merge_locks_what_it_changes(a: &Arena) -> Result<()> {
    table(a, "rw_merge")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let merge =
        "BEGIN; MERGE INTO rw_merge t USING (VALUES (1)) s(id) ON t.id = s.id WHEN MATCHED THEN";
    let update = "UPDATE rw_merge SET v = v + 1 WHERE id = 1";
    one.run(&format!("{merge} DO NOTHING"))?;
    two.run(&format!("SET lock_timeout = '5s'; {update}"))?;
    one.run("COMMIT")?;
    one.run(&format!("{merge} UPDATE SET v = v + 1"))?;
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    a.expect("SELECT v FROM rw_merge WHERE id = 1", "3")
}

fn foreign_keys_wait_on_both_sides(a: &Arena) -> Result<()> {
    table(a, "rw_parent")?;
    a.run(1, "CREATE TABLE rw_child(id serial PRIMARY KEY, parent int REFERENCES rw_parent)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let commit = || Ok(one.run("COMMIT").map(drop)?);
    for (first, second) in [
        ("INSERT INTO rw_child(parent) VALUES (1)", "DELETE FROM rw_parent WHERE id = 1"),
        ("INSERT INTO rw_child(parent) VALUES (2)", "UPDATE rw_parent SET id = 22 WHERE id = 2"),
        ("DELETE FROM rw_parent WHERE id = 3", "INSERT INTO rw_child(parent) VALUES (3)"),
        ("UPDATE rw_parent SET id = 44 WHERE id = 4", "INSERT INTO rw_child(parent) VALUES (4)"),
    ] {
        one.run(&format!("BEGIN; {first}"))?;
        two.run("BEGIN")?;
        let state = while_waits(a, 2, &two, second, commit)?.err().map(|error| error.state);
        ensure!(state.as_deref() == Some("23503"), "{second} after {first}: {state:?}");
        two.run("ROLLBACK")?;
    }
    // What leaves the key alone goes on beside it.
    one.run("BEGIN; INSERT INTO rw_child(parent) VALUES (5)")?;
    two.run("UPDATE rw_parent SET v = 1 WHERE id = 5; INSERT INTO rw_child(parent) VALUES (5)")?;
    two.run("SET lock_timeout = '10s'; UPDATE rw_parent SET id = 5, v = 2 WHERE id = 5")?;
    commit()?;
    a.expect("SELECT parent FROM rw_child ORDER BY 1", "1;2;5;5")
}

fn shared_locks_pass_who_waits(a: &Arena) -> Result<()> {
    table(a, "rw_pass")?;
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    for (id, how) in [(1, "SHARE"), (2, "KEY SHARE")] {
        let lock = format!("BEGIN; SELECT FROM rw_pass WHERE id = {id} FOR {how}");
        one.run(&lock)?;
        while_waits(a, 2, &two, &format!("DELETE FROM rw_pass WHERE id = {id}"), || {
            let passed = three.run(&format!("SET lock_timeout = '5s'; {lock}"));
            one.run("COMMIT")?;
            let left = three.one(&format!("SELECT count(*) FROM rw_pass WHERE id = {id}"));
            three.run("COMMIT")?;
            passed?;
            ensure!(left? == "1", "a locked row was deleted");
            Ok(())
        })??;
    }
    a.expect("SELECT count(*) FROM rw_pass", "8")
}

/// A foreign key's lock stays with the row when another node changes its other columns.
fn rows_with_a_unique_index_only(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_unique(id int UNIQUE, v int); CREATE TABLE rw_refers(id int REFERENCES rw_unique(id));
         INSERT INTO rw_unique VALUES (1, 0), (NULL, 1), (NULL, 2)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; INSERT INTO rw_refers VALUES (1); DELETE FROM rw_unique WHERE v = 1")?;
    two.run("SET lock_timeout = '10s'; BEGIN; UPDATE rw_unique SET v = 5 WHERE v <> 1")?;
    let delete = "DELETE FROM rw_unique WHERE id = 1";
    while_waits(a, 2, &two, delete, || Ok(one.run("ROLLBACK").map(drop)?))??;
    two.run("COMMIT")?;
    a.expect("SELECT v FROM rw_unique ORDER BY v", "1;5")
}

fn rows_without_a_key(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_keyless(name text, v int); INSERT INTO rw_keyless VALUES ('a', 0), ('b', 0)")?;
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    let update = "UPDATE rw_keyless SET v = v + 1 WHERE name = 'a' RETURNING v";
    one.run(&format!("BEGIN; {update}"))?;
    three.run("UPDATE rw_keyless SET v = 7 WHERE name = 'b'")?;
    two.run("BEGIN")?;
    let got = while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "2", "the second got {}", flat(&got));
    // The third one has never seen the row for which the second one asked at first.
    let got = while_waits(a, 3, &three, update, || Ok(two.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "3", "the third got {}", flat(&got));
    a.expect("SELECT v FROM rw_keyless ORDER BY name", "3;7")
}

/// Within BEGIN, so that the server repeats nothing.
fn a_hot_row_without_a_key_refuses_nobody(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_single(v int); INSERT INTO rw_single VALUES (0)")?;
    let add = "UPDATE rw_single SET v = v + 1";
    crowd(a, |id| match id {
        1 => format!("BEGIN; {add}; COMMIT"),
        2 | 3 => format!("BEGIN; SELECT FROM rw_single FOR UPDATE; {add}; COMMIT"),
        _ => format!("BEGIN; {add} + 1; {add} - 3; {add}; COMMIT"),
    })?;
    a.expect("SELECT v FROM rw_single", "360")
}

/// Nobody is asked for it then, but who has waited beside its holder must have it by its new values.
fn a_row_that_changed_while_its_table_was_one_nodes(a: &Arena) -> Result<()> {
    for (table, takes) in [
        ("rw_alone1", "SELECT FROM rw_alone1 FOR UPDATE"),
        ("rw_alone2", "UPDATE rw_alone2 SET v = v"),
    ] {
        a.run(1, &format!("CREATE TABLE {table}(v int); INSERT INTO {table} VALUES (0)"))?;
        let (first, beside, other) = (a.on(3)?, a.on(3)?, a.on(1)?);
        let add = format!("UPDATE {table} SET v = v + 1");
        let ends = |session: &Session| Ok(session.run(&format!("{add}; COMMIT")).map(drop)?);
        first.run(&format!("BEGIN; SELECT FROM {table} FOR UPDATE"))?;
        while_waits(a, 3, &beside, &format!("BEGIN; {takes}"), || ends(&first))??;
        let refused = other.refused(&format!("SELECT FROM {table} FOR UPDATE NOWAIT"))?;
        ensure!(refused.state == "55P03", "{takes}: {refused}");
        while_waits(a, 1, &other, &format!("BEGIN; {add}"), || ends(&beside))??;
        other.run("COMMIT")?;
        a.expect(&format!("TABLE {table}"), "3")?;
    }
    Ok(())
}

/// The third one knows it by its new key only.
fn a_row_whose_key_has_changed_meanwhile(a: &Arena) -> Result<()> {
    table(a, "rw_renamed")?;
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    one.run("UPDATE rw_renamed SET v = 1 WHERE id = 1")?;
    one.run("BEGIN; UPDATE rw_renamed SET id = 11 WHERE id = 1")?;
    let update = "BEGIN; UPDATE rw_renamed SET v = v + 1 WHERE v > 0";
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    while_waits(a, 3, &three, update, || Ok(two.run("COMMIT").map(drop)?))??;
    three.run("COMMIT")?;
    a.expect("SELECT v FROM rw_renamed WHERE id = 11", "3")
}

fn a_change_of_a_key_that_is_rolled_back(a: &Arena) -> Result<()> {
    table(a, "rw_back")?;
    let (one, beside, two, three) = (a.on(1)?, a.on(1)?, a.on(2)?, a.on(3)?);
    three.run("BEGIN; UPDATE rw_back SET v = 1 WHERE id = 2")?;
    one.run("BEGIN; UPDATE rw_back SET id = 11 WHERE id = 1")?;
    let update = "BEGIN; UPDATE rw_back SET v = v + 1 WHERE id = 1";
    while_waits(a, 1, &beside, update, || Ok(one.run("ROLLBACK").map(drop)?))??;
    while_waits(a, 2, &two, update, || Ok(beside.run("COMMIT").map(drop)?))??;
    two.run("COMMIT")?;
    three.run("COMMIT")?;
    a.expect("SELECT v FROM rw_back WHERE id = 1", "2")
}

fn a_savepoint_frees_a_row_without_a_key(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_part(v int); INSERT INTO rw_part VALUES (0), (100)")?;
    let (one, beside, three) = (a.on(1)?, a.on(1)?, a.on(3)?);
    three.run("BEGIN; UPDATE rw_part SET v = 101 WHERE v = 100")?;
    one.run("BEGIN; SAVEPOINT s; SELECT FROM rw_part WHERE v = 0 FOR UPDATE")?;
    let update = "SET lock_timeout = '10s'; UPDATE rw_part SET v = 1 WHERE v = 0";
    while_waits(a, 1, &beside, update, || Ok(one.run("ROLLBACK TO s").map(drop)?))??;
    one.run("COMMIT")?;
    three.run("COMMIT")?;
    a.expect("SELECT v FROM rw_part ORDER BY v", "1;101")
}

fn keys_without_a_hash_function(a: &Arena) -> Result<()> {
    for (at, kind) in ["varbit", "money", "tsvector"].into_iter().enumerate() {
        let insert = |key| format!("INSERT INTO rw_unhashed{at} VALUES ('{key}', 0)");
        a.run(1, &format!("CREATE TABLE rw_unhashed{at}(k {kind} PRIMARY KEY, v int)"))?;
        passes(a, &insert("0"), &insert("10"))?;
        are_duplicates(a, &[(&insert("1"), &insert("1"))])?;
        let update = format!("UPDATE rw_unhashed{at} SET v = v + 1 WHERE k = '1' RETURNING v");
        let got = after(a, &update, &update)?;
        ensure!(got == "2", "{kind}: {got}");
    }
    Ok(())
}

fn keys_of_enums(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE rw_kind AS ENUM ('a'); CREATE TABLE rw_kinds(kind rw_kind PRIMARY KEY, v int);
         INSERT INTO rw_kinds VALUES ('a', 0)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let update = "UPDATE rw_kinds SET v = v + 1 RETURNING v";
    one.run(&format!("BEGIN; {update}"))?;
    let got = while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(flat(&got) == "2", "{}", flat(&got));
    Ok(())
}

/// Whether it comes from a sequence is looked for in the plan, which has 2^40 ways to it.
fn a_value_that_is_reached_on_many_ways(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_ways(id bigint PRIMARY KEY)")?;
    let first = "SELECT g::bigint AS x FROM generate_series(1, 1) g".to_owned();
    let query =
        (0..40).fold(first, |below, _| format!("SELECT x + x AS x FROM ({below} OFFSET 0) s"));
    a.run(1, &format!("INSERT INTO rw_ways {query}"))?;
    a.expect("SELECT id = 1::bigint << 40 FROM rw_ways", "t")
}

/// Also where other nodes find the parent by all its values.
fn a_child_keeps_no_update_of_its_parent_waiting(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rw_namesake(name text UNIQUE, v int); INSERT INTO rw_namesake VALUES ('a', 0);
         CREATE TABLE rw_naming(id int PRIMARY KEY, name text REFERENCES rw_namesake(name))",
    )?;
    let child = a.on(1)?;
    child.run("BEGIN; INSERT INTO rw_naming VALUES (1, 'a')")?;
    a.run(2, "SET lock_timeout = '5s'; UPDATE rw_namesake SET v = 1")?;
    child.run("COMMIT")?;
    a.expect("SELECT v FROM rw_namesake JOIN rw_naming USING (name)", "1")
}

/// Workers of one node skip each other's jobs. That uses up none of their 256 places.
fn skipped_rows_are_not_kept(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE rw_jobs(id int PRIMARY KEY); INSERT INTO rw_jobs SELECT generate_series(1, 400)")?;
    let take = "BEGIN; SELECT min(id) FROM (SELECT id FROM rw_jobs ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED) AS taken";
    let workers = [a.on(1)?, a.on(1)?, a.on(1)?, a.on(2)?];
    for (worker, first) in workers.iter().zip(["1", "101", "201", "301"]) {
        worker.run(FEW_PLACES)?;
        let got = worker.one(take)?;
        ensure!(got == first, "from job {got} on instead of {first}");
    }
    workers[0].run("ROLLBACK")?;
    let got = a.on(3)?.one(take)?;
    ensure!(got == "1", "from job {got} on instead of the first");
    Ok(())
}

/// The cursor stands for the time that a statement takes to ask other nodes, which one server does not need.
fn a_job_that_has_just_moved_is_skipped(a: &Arena) -> Result<()> {
    if a.cluster.kind != crate::cluster::Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE rw_staged(id int, done bool, PRIMARY KEY (id, done)) PARTITION BY LIST (done);
         CREATE TABLE rw_staged_open PARTITION OF rw_staged FOR VALUES IN (false);
         CREATE TABLE rw_staged_done PARTITION OF rw_staged DEFAULT;
         INSERT INTO rw_staged VALUES (1, false), (2, false)",
    )?;
    let worker = a.on(2)?;
    worker.run("BEGIN; DECLARE jobs CURSOR FOR SELECT id FROM rw_staged ORDER BY id FOR UPDATE SKIP LOCKED")?;
    a.run(1, "UPDATE rw_staged SET done = true WHERE id = 1")?;
    a.expect("SELECT id FROM rw_staged_done", "1")?;
    ensure!(worker.one("FETCH jobs")? == "2", "the first job is done");
    Ok(())
}
