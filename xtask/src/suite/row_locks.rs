//! SELECT ... FOR UPDATE and its weaker kinds hold on all nodes, for transactions that write.

use super::arena::{Arena, is_retryable};
use super::checks;
use crate::session::SqlError;
use anyhow::{Result, ensure};

checks!("row_locks":
    ten_places_are_ten_tickets,
    which_locks_conflict,
    write_skew_through_shared_locks,
    a_lock_of_a_rolled_back_savepoint,
    locks_in_functions_views_and_partitions,
    locks_in_triggers_of_a_cascade,
    locked_and_then_changed,
    who_only_reads_is_not_asked,
    many_locks,
);

/// Both lock, then both write something of their own and commit at the same moment.
fn race(a: &Arena, one: &str, two: &str) -> Result<[Result<(), SqlError>; 2]> {
    let (first, second) = (a.by_votes(1)?, a.by_votes(2)?);
    first.run(&format!("BEGIN; {one}; INSERT INTO k_mine(node) VALUES (1)"))?;
    second.run(&format!("BEGIN; {two}; INSERT INTO k_mine(node) VALUES (2)"))?;
    let (x, y) = Arena::both(|| first.run("COMMIT").map(drop), || second.run("COMMIT").map(drop));
    for error in [&x, &y].into_iter().filter_map(|outcome| outcome.as_ref().err()) {
        ensure!(is_retryable(error), "the loser got {error}");
    }
    Ok([x, y])
}

fn winners(outcomes: &[Result<(), SqlError>]) -> usize {
    outcomes.iter().filter(|outcome| outcome.is_ok()).count()
}

fn tables(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE IF NOT EXISTS k_mine(id bigserial PRIMARY KEY, node int);
         CREATE TABLE IF NOT EXISTS k_row(id int PRIMARY KEY, n int);
         INSERT INTO k_row SELECT g, 0 FROM generate_series(1, 20) g ON CONFLICT DO NOTHING",
    )?;
    Ok(())
}

fn ten_places_are_ten_tickets(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_event(id int PRIMARY KEY, places int); INSERT INTO k_event VALUES (1, 10);
         CREATE TABLE k_ticket(id bigserial PRIMARY KEY, event int);
         INSERT INTO k_ticket(event) SELECT 1 FROM generate_series(1, 9)",
    )?;
    let (one, two) = (a.by_votes(1)?, a.by_votes(2)?);
    for session in [&one, &two] {
        session.run("BEGIN; SELECT places FROM k_event WHERE id = 1 FOR UPDATE")?;
    }
    for session in [&one, &two] {
        session.run(
            "INSERT INTO k_ticket(event) SELECT 1 FROM k_event
             WHERE places > (SELECT count(*) FROM k_ticket)",
        )?;
    }
    let outcomes = Arena::both(|| one.run("COMMIT"), || two.run("COMMIT"));
    for error in [outcomes.0.err(), outcomes.1.err()].into_iter().flatten() {
        ensure!(error.state == "40001", "the loser got {error}");
    }
    let sold = a.same("SELECT count(*) FROM k_ticket")?;
    ensure!(sold == "10" || sold == "9", "{sold} tickets were sold");
    Ok(())
}

/// The table of the manual, between nodes.
fn which_locks_conflict(a: &Arena) -> Result<()> {
    const STRENGTHS: [&str; 4] = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"];
    tables(a)?;
    for (i, one) in STRENGTHS.iter().enumerate() {
        for (j, two) in STRENGTHS.iter().enumerate() {
            let lock = |how| format!("SELECT n FROM k_row WHERE id = 1 FOR {how}");
            let outcomes = race(a, &lock(one), &lock(two))?;
            let conflict = i + j >= 3;
            ensure!(
                (winners(&outcomes) < 2) == conflict,
                "{one} and {two}: {} of two were committed",
                winners(&outcomes)
            );
        }
    }
    let outcomes = race(
        a,
        "SELECT n FROM k_row WHERE id = 1 FOR SHARE",
        "UPDATE k_row SET n = n + 1 WHERE id = 1",
    )?;
    ensure!(winners(&outcomes) < 2, "a row was changed that another node had locked FOR SHARE");
    Ok(())
}

/// Each reads what the other writes, and says so.
fn write_skew_through_shared_locks(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_doctor(id int PRIMARY KEY, on_call bool);
         INSERT INTO k_doctor VALUES (1, true), (2, true)",
    )?;
    let (one, two) = (a.by_votes(1)?, a.by_votes(2)?);
    for (id, session) in [(1, &one), (2, &two)] {
        session.run("BEGIN; SELECT id FROM k_doctor WHERE on_call FOR SHARE")?;
        session.run(&format!("UPDATE k_doctor SET on_call = false WHERE id = {id}"))?;
    }
    let outcomes = Arena::both(|| one.run("COMMIT"), || two.run("COMMIT"));
    for error in [outcomes.0.err(), outcomes.1.err()].into_iter().flatten() {
        ensure!(is_retryable(&error), "the loser got {error}");
    }
    let left = a.same("SELECT count(*) FROM k_doctor WHERE on_call")?;
    ensure!(left != "0", "nobody is on call");
    Ok(())
}

fn a_lock_of_a_rolled_back_savepoint(a: &Arena) -> Result<()> {
    tables(a)?;
    let lock = "SAVEPOINT s; SELECT n FROM k_row WHERE id = 2 FOR UPDATE; ROLLBACK TO s";
    let outcomes = race(a, lock, "UPDATE k_row SET n = 1 WHERE id = 2")?;
    ensure!(winners(&outcomes) == 2, "a lock that was given back has made a transaction fail");
    Ok(())
}

fn locks_in_functions_views_and_partitions(a: &Arena) -> Result<()> {
    tables(a)?;
    a.run(
        1,
        "CREATE FUNCTION k_lock(int) RETURNS void LANGUAGE plpgsql AS
             $$ BEGIN PERFORM n FROM k_row WHERE id = $1 FOR UPDATE; END $$;
         CREATE VIEW k_view AS SELECT * FROM k_row;
         CREATE TABLE k_parted(id int PRIMARY KEY, n int) PARTITION BY HASH (id);
         CREATE TABLE k_parted_0 PARTITION OF k_parted FOR VALUES WITH (MODULUS 2, REMAINDER 0);
         CREATE TABLE k_parted_1 PARTITION OF k_parted FOR VALUES WITH (MODULUS 2, REMAINDER 1);
         INSERT INTO k_parted SELECT g, 0 FROM generate_series(1, 10) g;
         CREATE TABLE k_keyless(id int, t text);
         INSERT INTO k_keyless VALUES (1, 'a'), (2, 'b'), (3, NULL)",
    )?;
    for lock in [
        "SELECT k_lock(3)",
        "SELECT n FROM k_view WHERE id = 4 FOR UPDATE",
        "WITH x AS (SELECT n FROM k_row WHERE id = 5 FOR UPDATE) SELECT count(*) FROM x",
        "SELECT n FROM k_parted WHERE id = 6 FOR UPDATE",
        "SELECT n FROM k_parted ORDER BY id LIMIT 1 FOR UPDATE",
        "SELECT t FROM k_keyless WHERE id = 3 FOR UPDATE",
        "DECLARE c CURSOR FOR SELECT n FROM k_row ORDER BY id FOR UPDATE; FETCH 2 FROM c",
    ] {
        let outcomes = race(a, lock, lock)?;
        ensure!(winners(&outcomes) < 2, "both were committed: {lock}");
    }
    let first =
        |id: i32| format!("SELECT n FROM k_row WHERE id >= {id} ORDER BY id LIMIT 1 FOR UPDATE");
    let outcomes = race(a, &first(7), &first(8))?;
    ensure!(winners(&outcomes) == 2, "more rows were locked than the query returned");
    Ok(())
}

fn locked_and_then_changed(a: &Arena) -> Result<()> {
    tables(a)?;
    a.run(
        2,
        "BEGIN;
         INSERT INTO k_row VALUES (100, 0);
         SELECT n FROM k_row WHERE id = 100 FOR UPDATE;
         UPDATE k_row SET id = 101 WHERE id = 100;
         SELECT n FROM k_row WHERE id IN (10, 101) FOR UPDATE;
         UPDATE k_row SET n = 7 WHERE id = 101;
         DELETE FROM k_row WHERE id = 10;
         ALTER TABLE k_row ADD COLUMN more int DEFAULT 5;
         SELECT n FROM k_row WHERE id IN (11, 101) FOR SHARE;
         ALTER TABLE k_row DROP COLUMN more;
         COMMIT",
    )?;
    a.expect("SELECT id, n FROM k_row WHERE id IN (10, 100, 101)", "101,7")
}

fn who_only_reads_is_not_asked(a: &Arena) -> Result<()> {
    tables(a)?;
    let (one, two) = (a.by_votes(1)?, a.by_votes(2)?);
    for session in [&one, &two] {
        session.run("BEGIN; SELECT n FROM k_row WHERE id = 12 FOR UPDATE")?;
    }
    one.run("COMMIT")?;
    two.run("COMMIT")?;
    Ok(())
}

/// So many that they leave before the transaction is announced.
fn many_locks(a: &Arena) -> Result<()> {
    tables(a)?;
    a.run(1, "CREATE TABLE l_many(id int PRIMARY KEY, n int); INSERT INTO l_many SELECT g, 0 FROM generate_series(1, 50000) g")?;
    let all = "SELECT count(*) FROM (SELECT 1 FROM l_many FOR UPDATE) x";
    let outcomes = race(a, all, "UPDATE l_many SET n = 1 WHERE id = 40000")?;
    ensure!(winners(&outcomes) < 2, "both were committed");
    a.run(3, &format!("BEGIN; {all}; UPDATE l_many SET n = 2 WHERE id = 1; COMMIT"))?;
    a.expect("SELECT n FROM l_many WHERE id = 1", "2")
}

/// Such a trigger runs within a foreign key's query, and PERFORM begins as those do.
fn locks_in_triggers_of_a_cascade(a: &Arena) -> Result<()> {
    tables(a)?;
    a.run(
        1,
        "CREATE TABLE k_above(id int PRIMARY KEY); INSERT INTO k_above VALUES (1);
         CREATE TABLE k_below(id int PRIMARY KEY REFERENCES k_above ON DELETE CASCADE);
         INSERT INTO k_below VALUES (1);
         CREATE FUNCTION k_cascades() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN PERFORM 1 FROM k_row WHERE id = 1 FOR UPDATE; RETURN OLD; END';
         CREATE TRIGGER locks BEFORE DELETE ON k_below FOR EACH ROW EXECUTE FUNCTION k_cascades()",
    )?;
    let (cascade, holder) = (a.by_votes(1)?, a.by_votes(2)?);
    holder.run("BEGIN; SELECT FROM k_row WHERE id = 1 FOR UPDATE")?;
    let refused = cascade.refused("SET lock_timeout = '500ms'; DELETE FROM k_above")?;
    ensure!(refused.state == "55P03" || is_retryable(&refused), "{refused}");
    Ok(())
}
