//! Nobody waits for what one server would not have locked: that makes deadlocks which applications do not know. Each
//! check passes there, too (`--plain`).

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::on_the_side::owner;
use super::row_waits::{table, while_waits, while_waits_here};
use super::value_waits::{fails, follows, passes};
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("needless_waits":
    a_deleted_row_leaves_its_key_free,
    an_old_snapshot_is_refused_at_once,
    a_duplicate_asks_for_no_more_values,
    do_nothing_keeps_no_value_while_it_waits,
    an_upsert_frees_a_row_that_it_does_not_meet,
    an_upsert_that_changes_nothing_only_locks,
    who_only_locks_rows_commits_beside_a_new_index,
    who_waits_to_change_a_key_has_no_weaker_lock,
    who_waits_for_a_locker_has_no_new_value,
    who_sets_a_key_back_lets_its_holders_commit,
    keys_that_the_server_hashes_alike,
    a_compressed_value_that_stays_is_no_new_key,
    one_that_is_given_again_is_a_new_key,
    a_key_that_is_set_to_what_it_is_stays,
    a_generated_key_stays_while_its_source_changes,
    a_key_that_is_set_back_is_a_new_one,
    values_are_taken_in_the_order_of_indexes,
    an_upsert_that_waits_has_no_later_value,
    a_row_that_no_longer_matches_is_only_locked,
    a_merge_keeps_no_lock_of_an_action_that_it_does_not_take,
    an_update_passes_who_waits_for_a_foreign_key_alone,
);

/// Who wants the whole row has waited for an update, too, which is over.
fn an_update_passes_who_waits_for_a_foreign_key_alone(a: &Arena) -> Result<()> {
    table(a, "nw_passed")?;
    let update = "UPDATE nw_passed SET v = v + 1 WHERE id = 1";
    for node in [1, 3] {
        let (child, earlier) = (a.on(1)?, a.on(node)?);
        child.run("BEGIN; SELECT FROM nw_passed WHERE id = 1 FOR KEY SHARE")?;
        earlier.run(&format!("BEGIN; {update}"))?;
        while_waits(a, 2, &a.on(2)?, "SELECT FROM nw_passed WHERE id = 1 FOR UPDATE", || {
            earlier.run("COMMIT")?;
            let later = a.run(3, &format!("SET LOCAL lock_timeout = '10s'; {update}"));
            child.run("COMMIT")?;
            later.map(drop)
        })??;
    }
    Ok(())
}

/// A session on node 1 that may not wait, and one in a transaction on node 2.
fn sessions(a: &Arena) -> Result<(Session, Session)> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SET lock_timeout = '500ms'")?;
    two.run("BEGIN")?;
    Ok((one, two))
}

fn a_deleted_row_leaves_its_key_free(a: &Arena) -> Result<()> {
    table(a, "nw_gone")?;
    for sql in [
        "DELETE FROM nw_gone WHERE id = 1",
        "UPDATE nw_gone SET v = 1 WHERE id = 1",
        "SELECT FROM nw_gone WHERE id = 1 FOR SHARE",
    ] {
        let (one, two) = sessions(a)?;
        one.run("BEGIN; DELETE FROM nw_gone WHERE id = 1")?;
        while_waits(a, 2, &two, sql, || Ok(one.run("COMMIT").map(drop)?))??;
        one.run("INSERT INTO nw_gone VALUES (1, 0)")?;
        two.run("COMMIT")?;
    }
    Ok(())
}

fn an_old_snapshot_is_refused_at_once(a: &Arena) -> Result<()> {
    table(a, "nw_old")?;
    for how in ["", "NOWAIT", "SKIP LOCKED"] {
        let (one, two) = sessions(a)?;
        one.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE nw_old")?;
        two.run("UPDATE nw_old SET v = 1; COMMIT; BEGIN; UPDATE nw_old SET v = 2")?;
        // Waits until the first of the two has arrived.
        a.run(1, "TABLE nw_old")?;
        fails(&one, &format!("TABLE nw_old FOR UPDATE {how}"), "40001")?;
    }
    Ok(())
}

fn a_duplicate_asks_for_no_more_values(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE nw_twice(id int PRIMARY KEY, u int UNIQUE); INSERT INTO nw_twice VALUES (1, 1)")?;
    let (one, two) = sessions(a)?;
    two.run("INSERT INTO nw_twice VALUES (2, 2)")?;
    fails(&one, "INSERT INTO nw_twice VALUES (1, 2)", "23505")
}

fn do_nothing_keeps_no_value_while_it_waits(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE nw_both(id int PRIMARY KEY, u int UNIQUE)")?;
    let (one, two) = sessions(a)?;
    one.run("BEGIN; INSERT INTO nw_both VALUES (1, 1)")?;
    let meanwhile = || {
        // The other one may get the key first, for a moment.
        let outcome = one.run("SET lock_timeout = 0; INSERT INTO nw_both VALUES (2, 2)");
        Ok(one.run("COMMIT").and(outcome).map(drop)?)
    };
    while_waits(
        a,
        2,
        &two,
        "INSERT INTO nw_both VALUES (2, 1) ON CONFLICT DO NOTHING",
        meanwhile,
    )??;
    two.run("COMMIT")?;
    a.expect("TABLE nw_both ORDER BY 1", "1,1;2,2")
}

fn an_upsert_frees_a_row_that_it_does_not_meet(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE nw_met(id int PRIMARY KEY, u int UNIQUE, v int); INSERT INTO nw_met VALUES (1, 1)")?;
    let (one, two) = sessions(a)?;
    one.run("BEGIN; UPDATE nw_met SET u = 2")?;
    let upsert = "INSERT INTO nw_met VALUES (2, 1) ON CONFLICT (u) DO UPDATE SET v = 1";
    while_waits(a, 2, &two, upsert, || Ok(one.run("COMMIT").map(drop)?))??;
    one.run("DELETE FROM nw_met")?;
    two.run("COMMIT")?;
    a.expect("TABLE nw_met", "2,1,~")
}

fn an_upsert_that_changes_nothing_only_locks(a: &Arena) -> Result<()> {
    table(a, "nw_same")?;
    let (one, two) = sessions(a)?;
    let insert = "INSERT INTO nw_same VALUES (1, 0) ON CONFLICT (id) DO";
    two.run(&format!("{insert} UPDATE SET v = 1 WHERE nw_same.v <> 0"))?;
    one.run(&format!("{insert} NOTHING"))?;
    fails(&one, "TABLE nw_same FOR SHARE NOWAIT", "55P03")?;
    two.run(&format!("{insert} UPDATE SET v = 1 WHERE nw_same.v = 0"))?;
    fails(&one, &format!("{insert} NOTHING"), "55P03")
}

/// With a domain the table's structure is compared, too.
fn who_only_locks_rows_commits_beside_a_new_index(a: &Arena) -> Result<()> {
    let one = owner(a, "nw_builder")?;
    one.run(
        "CREATE DOMAIN d AS int; CREATE TABLE held(id d PRIMARY KEY, v int); INSERT INTO held VALUES (1, 0);
         CREATE TABLE log(id int PRIMARY KEY)",
    )?;
    one.run("BEGIN; CREATE INDEX ON held(v)")?;
    let two = a.on(2)?;
    two.run("SET lock_timeout = '10s'; SET ROLE nw_builder; SET search_path = nw_builder")?;
    two.run("SELECT FROM held FOR UPDATE; INSERT INTO log VALUES (1)")?;
    one.run("COMMIT")?;
    two.run("SELECT FROM held FOR UPDATE; UPDATE held SET v = 1")?;
    a.expect("SET enable_seqscan = off; SELECT id FROM nw_builder.held WHERE v = 1", "1")
}

fn who_waits_to_change_a_key_has_no_weaker_lock(a: &Arena) -> Result<()> {
    table(a, "nw_rekeyed")?;
    let (refers, undone, waits) = (a.on(1)?, a.on(1)?, a.on(1)?);
    refers.run("BEGIN; SELECT FROM nw_rekeyed WHERE id = 1 FOR KEY SHARE")?;
    undone.run("BEGIN; UPDATE nw_rekeyed SET v = 1 WHERE id = 1")?;
    let (waiter, holder) = (waits.backend()?, refers.backend()?);
    let is_behind = format!("SELECT {holder} = ANY (pg_blocking_pids({waiter}))");
    while_waits(a, 1, &waits, "UPDATE nw_rekeyed SET id = 20 WHERE id = 1", || {
        undone.run("ROLLBACK")?;
        until("it waits for the key", Duration::from_secs(20), || {
            Ok((a.ask(1, &is_behind)? == "t").then_some(()))
        })?;
        Ok(refers.run("UPDATE nw_rekeyed SET v = 2 WHERE id = 1; COMMIT").map(drop)?)
    })??;
    a.expect("SELECT v FROM nw_rekeyed WHERE id = 20", "2")
}

fn who_waits_for_a_locker_has_no_new_value(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE nw_behind(id int PRIMARY KEY, u int UNIQUE, v int)")?;
    for (change, other) in [
        ("id = 2", "UPDATE nw_behind SET v = 1 WHERE id = 2"),
        ("u = 77", "INSERT INTO nw_behind VALUES (3, 77)"),
    ] {
        a.run(1, "DELETE FROM nw_behind; INSERT INTO nw_behind VALUES (1, 1), (2, 2)")?;
        let ((one, two), locker) = (sessions(a)?, a.on(2)?);
        locker.run("BEGIN; SELECT FROM nw_behind WHERE id = 1 FOR KEY SHARE")?;
        let update = format!("UPDATE nw_behind SET {change} WHERE id = 1");
        let outcome = while_waits_here(a, 2, &two, &update, || {
            let passed = one.run(other);
            locker.run("COMMIT")?;
            Ok(passed.map(drop)?)
        })?;
        ensure!(outcome.as_ref().is_err_and(|error| error.state == "23505"), "{outcome:?}");
    }
    Ok(())
}

/// Only the second look finds that a key changes; meanwhile sessions of both nodes have come to refer to the row.
fn who_sets_a_key_back_lets_its_holders_commit(a: &Arena) -> Result<()> {
    table(a, "nw_gate")?;
    a.run(
        1,
        "CREATE TABLE nw_again(id int PRIMARY KEY, u int UNIQUE); INSERT INTO nw_again VALUES (1, 5);
         CREATE FUNCTION nw_five(u int) RETURNS int LANGUAGE plpgsql AS
           'BEGIN PERFORM FROM nw_gate WHERE id = 1 AND u = 6 FOR SHARE; RETURN 5; END'",
    )?;
    let (far, two) = (a.on(1)?, a.on(2)?);
    let (gate, other, near) = (a.on(2)?, a.on(2)?, a.on(2)?);
    gate.run("BEGIN; SELECT FROM nw_gate WHERE id = 1 FOR UPDATE")?;
    other.run("BEGIN; UPDATE nw_again SET u = 6")?;
    let (waiter, keeper, holder) = (two.backend()?, gate.backend()?, near.backend()?);
    let waits = |backend: i32, is_for_it: bool| {
        let query = format!(
            "SELECT wait_event_type = 'Lock' AND ({backend} = ANY (pg_blocking_pids(pid))) = {is_for_it}
               FROM pg_stat_activity WHERE pid = {waiter}"
        );
        comes_true(a, 2, &query)
    };
    while_waits_here(a, 2, &two, "BEGIN; UPDATE nw_again SET u = nw_five(u)", move || {
        other.run("COMMIT")?;
        waits(keeper, true)?;
        near.run("BEGIN; SELECT FROM nw_again FOR KEY SHARE")?;
        far.run(
            "BEGIN; SELECT FROM nw_again FOR KEY SHARE; UPDATE nw_gate SET v = 1 WHERE id = 2",
        )?;
        gate.run("COMMIT")?;
        waits(keeper, false)?;
        near.run("COMMIT")?;
        waits(holder, false)?;
        Ok(far.run("COMMIT").map(drop)?)
    })??;
    Ok(two.run("COMMIT").map(drop)?)
}

fn keys_that_the_server_hashes_alike(a: &Arena) -> Result<()> {
    for (kind, mine, other) in [
        ("bigint", "(1::bigint << 32) + 2", "(2::bigint << 32) + 1"),
        ("numeric", "5", "-5"),
        ("timestamptz", "'infinity'", "'2000-01-01 00:35:47.483648+00'"),
    ] {
        a.run(
            1,
            &format!("DROP TABLE IF EXISTS nw_alike; CREATE TABLE nw_alike(id {kind} PRIMARY KEY)"),
        )?;
        for sql in ["INSERT INTO nw_alike VALUES", "DELETE FROM nw_alike WHERE id ="] {
            let (one, two) = sessions(a)?;
            two.run(&format!("{sql} ({other})"))?;
            one.run(&format!("{sql} ({mine})"))?;
            fails(&one, &format!("{sql} ({other})"), "55P03")?;
            two.run("COMMIT")?;
        }
    }
    Ok(())
}

/// Other nodes get it uncompressed, and the server compares the bytes of what is unique.
fn a_compressed_value_that_stays_is_no_new_key(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nw_page(id int PRIMARY KEY, url text UNIQUE, v int);
         CREATE TABLE nw_visit(id int PRIMARY KEY REFERENCES nw_page);
         INSERT INTO nw_page VALUES (1, repeat('x', 3000), 0)",
    )?;
    passes(a, "INSERT INTO nw_visit VALUES (1)", "UPDATE nw_page SET v = 1")?;
    a.expect("SELECT length(url), v FROM nw_page", "3000,1")
}

/// A row with a unique column, from which another one is generated; and what inserts a child of it.
fn parent(a: &Arena, name: &str) -> Result<String> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id int PRIMARY KEY, mail text UNIQUE, n int,
                                 low text GENERATED ALWAYS AS (lower(mail)) STORED);
             CREATE TABLE {name}_child(id serial PRIMARY KEY, parent int REFERENCES {name});
             INSERT INTO {name} VALUES (1, 'a', 0)"
        ),
    )?;
    Ok(format!("INSERT INTO {name}_child(parent) VALUES (1)"))
}

/// Both ways in which applications save all columns of that row.
fn saves(table: &str, mail: &str) -> [String; 2] {
    let set = format!("SET mail = '{mail}', n = n + 1");
    [
        format!("UPDATE {table} {set}"),
        format!("MERGE INTO {table} USING (SELECT) s ON id = 1 WHEN MATCHED THEN UPDATE {set}"),
    ]
}

fn a_key_that_is_set_to_what_it_is_stays(a: &Arena) -> Result<()> {
    let child = parent(a, "nw_saved")?;
    for change in
        ["SELECT", "ALTER TABLE nw_saved DROP CONSTRAINT nw_saved_mail_key, ADD UNIQUE (low)"]
    {
        a.run(1, change)?;
        for save in saves("nw_saved", "a") {
            passes(a, &child, &save)?;
        }
        for save in saves("nw_saved", "b") {
            follows(a, &child, &save)?;
            a.run(1, "UPDATE nw_saved SET mail = 'a'")?;
        }
    }
    Ok(())
}

/// It was no new one by the version that the statement had read before its wait.
fn a_key_that_is_set_back_is_a_new_one(a: &Arena) -> Result<()> {
    let child = parent(a, "nw_stale")?;
    for save in saves("nw_stale", "a") {
        let (one, two) = sessions(a)?;
        one.run("BEGIN; UPDATE nw_stale SET mail = 'b'")?;
        while_waits(a, 2, &two, &save, || Ok(one.run("COMMIT").map(drop)?))??;
        one.run("BEGIN")?;
        fails(&one, &child, "55P03")?;
        two.run("COMMIT")?;
    }
    Ok(())
}

/// Who waits for a value has none of a later index yet, be that the key.
fn values_are_taken_in_the_order_of_indexes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nw_order(name int UNIQUE, id int); ALTER TABLE nw_order ADD PRIMARY KEY (id)",
    )?;
    let (one, two) = sessions(a)?;
    one.run("BEGIN; INSERT INTO nw_order VALUES (1, 1)")?;
    let second = while_waits(a, 2, &two, "INSERT INTO nw_order VALUES (1, 2)", || {
        let outcome = one.run("UPDATE nw_order SET id = 2");
        Ok(one.run("COMMIT").and(outcome).map(drop)?)
    })?;
    ensure!(second.as_ref().is_err_and(|error| error.state == "23505"), "{second:?}");
    Ok(())
}

/// Who loses a compare-and-set has changed nothing for which an insert would wait.
fn a_row_that_no_longer_matches_is_only_locked(a: &Arena) -> Result<()> {
    table(a, "nw_lost")?;
    for (id, form) in (1..).zip(["{}", "WITH w AS ({}) SELECT"]) {
        let sql =
            form.replace("{}", &format!("UPDATE nw_lost SET v = 1 WHERE id = {id} AND v = 0"));
        let (one, two) = sessions(a)?;
        one.run(&format!("BEGIN; {sql}"))?;
        while_waits(a, 2, &two, &sql, || Ok(one.run("COMMIT").map(drop)?))??;
        one.run(&format!("INSERT INTO nw_lost VALUES ({id}) ON CONFLICT DO NOTHING"))?;
        fails(&one, &format!("INSERT INTO nw_lost VALUES ({id})"), "23505")?;
        fails(&one, &format!("SELECT FROM nw_lost WHERE id = {id} FOR SHARE NOWAIT"), "55P03")?;
        two.run(&format!("UPDATE nw_lost SET v = 2 WHERE id = {id}"))?;
        fails(&one, &format!("INSERT INTO nw_lost VALUES ({id}) ON CONFLICT DO NOTHING"), "55P03")?;
    }
    Ok(())
}

/// While it waits for the key it has not the value that it is about, and the other way round.
fn an_upsert_that_waits_has_no_later_value(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE nw_upsert(id int PRIMARY KEY, mail text UNIQUE)")?;
    for action in ["NOTHING", "UPDATE SET mail = excluded.mail"] {
        for row in ["(1, 'b')", "(2, 'a')"] {
            a.run(1, "DELETE FROM nw_upsert")?;
            let (one, two) = sessions(a)?;
            one.run("BEGIN; INSERT INTO nw_upsert VALUES (1, 'a')")?;
            let upsert =
                format!("INSERT INTO nw_upsert VALUES {row} ON CONFLICT (mail) DO {action}");
            let second = while_waits(a, 2, &two, &upsert, || {
                let outcome = one.run("INSERT INTO nw_upsert VALUES (2, 'b')");
                Ok(one.run("COMMIT").and(outcome).map(drop)?)
            })?;
            // It may look again behind the key, and meet the newer row.
            let is_duplicate = |error: &SqlError| row == "(1, 'b')" && error.state == "23505";
            ensure!(second.as_ref().err().is_none_or(is_duplicate), "{upsert}: {second:?}");
            two.run("ROLLBACK")?;
        }
    }
    Ok(())
}

/// The server does not look into the old value, and locks the row as for a new one.
fn one_that_is_given_again_is_a_new_key(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nw_given(id int PRIMARY KEY, url text UNIQUE); CREATE TABLE nw_giver(id int REFERENCES nw_given);
         INSERT INTO nw_given VALUES (1, repeat('x', 5000))",
    )?;
    let (saves, refers) =
        ("UPDATE nw_given SET url = repeat('x', 5000)", "INSERT INTO nw_giver VALUES (1)");
    follows(a, saves, refers)?;
    follows(a, refers, saves)
}

fn a_generated_key_stays_while_its_source_changes(a: &Arena) -> Result<()> {
    a.run(
        1,
        r#"CREATE TABLE nw_doc(id int PRIMARY KEY, doc jsonb, name text GENERATED ALWAYS AS (doc ->> 'name') STORED UNIQUE);
           CREATE TABLE nw_note(id int REFERENCES nw_doc); INSERT INTO nw_doc VALUES (1, '{"name": "x"}')"#,
    )?;
    let adds = |key| format!("UPDATE nw_doc SET doc = doc || jsonb_build_object('{key}', 1)");
    let refers = "INSERT INTO nw_note VALUES (1)";
    passes(a, refers, &adds("a"))?;
    passes(a, &adds("b"), refers)?;
    follows(a, &adds("c"), &adds("d"))?;
    follows(a, refers, &adds("name"))?;
    // A row that no longer matches after the wait is only locked.
    let (first, second) = (a.on(1)?, a.on(2)?);
    first.run(&format!("BEGIN; {}", adds("e")))?;
    let passed =
        format!("BEGIN; WITH u AS ({} WHERE NOT doc ? 'e' RETURNING id) TABLE u", adds("f"));
    while_waits(a, 2, &second, &passed, || Ok(first.run("COMMIT").map(drop)?))??;
    a.run(
        3,
        "SET LOCAL lock_timeout = '10s'; INSERT INTO nw_doc VALUES (1) ON CONFLICT DO NOTHING",
    )?;
    // Behind a holder of its own node, too, a wait can be given up.
    let behind = a.on(2)?;
    fails(&behind, &format!("SET LOCAL lock_timeout = '50ms'; {}", adds("g")), "55P03")?;
    second.run("COMMIT")?;
    a.expect("SELECT name, (SELECT count(*) FROM jsonb_object_keys(doc)) FROM nw_doc", "1,6")
}

fn a_merge_keeps_no_lock_of_an_action_that_it_does_not_take(a: &Arena) -> Result<()> {
    table(a, "nw_stock")?;
    let (first, merger, third) = (a.on(1)?, a.on(2)?, a.on(3)?);
    third.run("SET lock_timeout = '10s'")?;
    for (id, action) in [(1, "DELETE"), (2, "UPDATE SET v = 9")] {
        first.run(&format!("BEGIN; UPDATE nw_stock SET v = 5 WHERE id = {id}"))?;
        let merge = format!(
            "BEGIN; MERGE INTO nw_stock USING (SELECT) s ON id = {id} WHEN MATCHED AND v = 0 THEN {action}"
        );
        while_waits(a, 2, &merger, &merge, || Ok(first.run("COMMIT").map(drop)?))??;
        third.run(&format!("SELECT FROM nw_stock WHERE id = {id} FOR KEY SHARE"))?;
        third.run(&format!("INSERT INTO nw_stock VALUES ({id}, 0) ON CONFLICT DO NOTHING"))?;
        fails(&third, &format!("SELECT FROM nw_stock WHERE id = {id} FOR SHARE NOWAIT"), "55P03")?;
        merger.run("COMMIT")?;
    }
    // It still does what the newest version calls for.
    let merge =
        "MERGE INTO nw_stock USING (SELECT) s ON id = 3 WHEN MATCHED AND v >= 0 THEN DELETE";
    first.run("BEGIN; UPDATE nw_stock SET v = 5 WHERE id = 3")?;
    merger.run("BEGIN")?;
    // And before who has come later.
    std::thread::scope(|scope| {
        let mut later = None;
        while_waits(a, 2, &merger, merge, || {
            let backend = third.backend()?;
            later = Some(
                scope.spawn(|| third.run("UPDATE nw_stock SET v = 7 WHERE id = 3 RETURNING v")),
            );
            comes_true(
                a,
                3,
                &format!(
                    "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = {backend}"
                ),
            )?;
            Ok(first.run("COMMIT").map(drop)?)
        })??;
        fails(&first, "SELECT FROM nw_stock WHERE id = 3 FOR KEY SHARE NOWAIT", "55P03")?;
        merger.run("COMMIT")?;
        let changed = later.map(|later| later.join().expect("no panic in a client")).transpose()?;
        ensure!(changed.is_some_and(|rows| rows.is_empty()), "the update has come first");
        Ok(())
    })?;
    a.expect("SELECT count(*), sum(v) FROM nw_stock", "9,10")
}
