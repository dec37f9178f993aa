//! A statement that has its row from all other nodes may still wait for one of its own, or pass the row by. Other nodes
//! then wait for just what its server has locked. Each check passes on one server, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::{table, while_waits, while_waits_here};
use super::value_waits::fails;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("local_waits":
    a_row_that_no_longer_matches_stays_locked,
    the_first_row_of_a_skipped_pair_stays_locked,
    a_deleted_row_leaves_its_key_free,
    an_upsert_whose_row_is_deleted_has_its_value,
    a_wrong_upsert_waits_for_nobody,
    what_a_trigger_has_done_instead_stays_locked,
    who_is_waited_for_goes_first,
    a_subquery_that_runs_again_locks_again,
    a_row_that_is_deleted_after_a_wait_stays_locked,
    a_join_locks_its_rows_one_after_the_other,
    who_is_waited_for_takes_a_row_again,
    a_generated_key_that_stays_needs_no_wait,
    who_goes_with_the_holder_passes_a_sleeper,
    and_who_stands_in_line_for_that_holder,
    a_row_is_locked_by_the_key_that_it_got_meanwhile,
    who_waits_for_a_value_has_his_row,
    a_row_that_is_met_twice_needs_no_wait,
);

fn a_join_locks_its_rows_one_after_the_other(a: &Arena) -> Result<()> {
    table(a, "lw_joined")?;
    let join =
        "SELECT x.v, y.v FROM lw_joined x, lw_joined y WHERE (x.id, y.id) = (1, 2) FOR UPDATE";
    let row = |id| format!("SELECT FROM lw_joined WHERE id = {id} FOR UPDATE NOWAIT");
    for (held, node) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        let (holder, joiner) = (a.on(node)?, a.on(1)?);
        holder.run("UPDATE lw_joined SET v = 0")?;
        holder.run(&format!("BEGIN; UPDATE lw_joined SET v = 7 WHERE id = {held}"))?;
        joiner.run("BEGIN")?;
        let waits = if node == 1 { while_waits_here } else { while_waits };
        let got = waits(a, 1, &joiner, join, || {
            let looked = [1, 3].into_iter().try_for_each(|other| match held {
                1 => a.run(other, &row(2)).map(drop),
                _ => fails(&a.on(other)?, &row(1), "55P03"),
            });
            holder.run("COMMIT")?;
            looked
        })??;
        ensure!(flat(&got) == if held == 1 { "7,0" } else { "0,7" }, "{}", flat(&got));
        fails(&holder, &row(1), "55P03")?;
        fails(&holder, &row(2), "55P03")?;
        joiner.run("ROLLBACK")?;
    }
    // What it has locked before it skips a pair stays locked.
    let (holder, joiner) = (a.on(2)?, a.on(1)?);
    holder.run(&format!("BEGIN; {}", row(2)))?;
    ensure!(joiner.run(&format!("BEGIN; {join} SKIP LOCKED"))?.is_empty());
    fails(&a.on(3)?, &row(1), "55P03")
}

/// Who waits for a released savepoint sleeps through the rollback of the one around it, as in retries of PL/pgSQL.
fn who_is_waited_for_takes_a_row_again(a: &Arena) -> Result<()> {
    table(a, "lw_again")?;
    let update = "UPDATE lw_again SET v = v + 1 WHERE id = 1";
    let upsert =
        "INSERT INTO lw_again VALUES (11, 1) ON CONFLICT (id) DO UPDATE SET v = lw_again.v + 1";
    for (sql, id) in [(update, 1), (upsert, 11)] {
        let (holder, sleeper, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
        let waits = format!(
            "SELECT wait_event_type FROM pg_stat_activity WHERE pid = {}",
            other.backend()?
        );
        let whole = format!("BEGIN; {sql}; COMMIT");
        holder.run(&format!("BEGIN; SAVEPOINT a; SAVEPOINT b; {sql}; RELEASE b"))?;
        while_waits_here(a, 1, &sleeper, &whole, || {
            holder.run("ROLLBACK TO a")?;
            std::thread::scope(|scope| {
                let third = scope.spawn(|| other.run(&whole));
                let stands =
                    until("the third one waits or has passed", Duration::from_secs(20), || {
                        Ok((third.is_finished() || a.ask(2, &waits)? == "Lock").then_some(()))
                    });
                let again = holder.run(sql);
                holder.run("COMMIT").and(again)?;
                third.join().expect("no panic")?;
                stands
            })
        })??;
        a.expect(&format!("SELECT v FROM lw_again WHERE id = {id}"), "3")?;
    }
    Ok(())
}

fn a_row_that_no_longer_matches_stays_locked(a: &Arena) -> Result<()> {
    table(a, "lw_job")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; DECLARE jobs CURSOR FOR SELECT id FROM lw_job WHERE v = 0 ORDER BY id FOR UPDATE SKIP LOCKED")?;
    one.run("UPDATE lw_job SET v = 1 WHERE id = 1")?;
    ensure!(two.one("FETCH jobs")? == "2", "the first job is taken");
    fails(&one, "SELECT FROM lw_job WHERE id = 1 FOR UPDATE NOWAIT", "55P03")
}

fn the_first_row_of_a_skipped_pair_stays_locked(a: &Arena) -> Result<()> {
    table(a, "lw_pair")?;
    let (one, holder, two) = (a.on(1)?, a.on(2)?, a.on(2)?);
    holder.run("BEGIN; SELECT FROM lw_pair WHERE id = 1 FOR SHARE; SELECT FROM lw_pair WHERE id = 2 FOR UPDATE")?;
    two.run(
        "BEGIN; SELECT FROM lw_pair x, lw_pair y WHERE (x.id, y.id) = (1, 2) FOR SHARE SKIP LOCKED",
    )?;
    holder.run("COMMIT")?;
    one.run("SELECT FROM lw_pair WHERE id = 2 FOR UPDATE NOWAIT")?;
    fails(&one, "SELECT FROM lw_pair WHERE id = 1 FOR UPDATE NOWAIT", "55P03")
}

fn a_deleted_row_leaves_its_key_free(a: &Arena) -> Result<()> {
    table(a, "lw_gone")?;
    let (lock, delete) =
        ("SELECT FROM lw_gone WHERE id = 1 FOR UPDATE", "DELETE FROM lw_gone WHERE id = 1");
    let within = format!("WITH gone AS ({delete} RETURNING id) TABLE gone");
    for sql in [lock, delete, "UPDATE lw_gone SET v = 1 WHERE id = 1", &within] {
        let (holder, waiter) = (a.on(1)?, a.on(1)?);
        holder.run(&format!("BEGIN; {lock}"))?;
        waiter.run("BEGIN")?;
        while_waits(a, 1, &waiter, sql, || {
            Ok(holder.run(&format!("{delete}; COMMIT")).map(drop)?)
        })??;
        a.run(2, "SET LOCAL lock_timeout = '5s'; INSERT INTO lw_gone VALUES (1, 0)")?;
    }
    Ok(())
}

fn an_upsert_whose_row_is_deleted_has_its_value(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lw_once(id int PRIMARY KEY, k int UNIQUE, n int); INSERT INTO lw_once VALUES (1, 7, 0)")?;
    let upsert = |id| {
        format!(
            "BEGIN; INSERT INTO lw_once VALUES ({id}, 7, 0) ON CONFLICT (k) DO UPDATE SET n = 1"
        )
    };
    let (holder, one, two) = (a.on(1)?, a.on(1)?, a.on(2)?);
    holder.run("BEGIN; TABLE lw_once FOR UPDATE")?;
    while_waits(a, 1, &one, &upsert(2), || {
        Ok(holder.run("DELETE FROM lw_once; COMMIT").map(drop)?)
    })??;
    while_waits(a, 2, &two, &upsert(3), || Ok(one.run("COMMIT").map(drop)?))??;
    two.run("COMMIT")?;
    a.expect("TABLE lw_once", "2,7,1")
}

fn a_wrong_upsert_waits_for_nobody(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lw_wrong(id int PRIMARY KEY, k int UNIQUE); INSERT INTO lw_wrong VALUES (1, 7)")?;
    let holder = a.on(1)?;
    holder.run("BEGIN; TABLE lw_wrong FOR UPDATE")?;
    let upsert = "SET lock_timeout = '2s'; INSERT INTO lw_wrong VALUES (NULL, 7) ON CONFLICT (k) DO UPDATE SET k = 8";
    fails(&a.on(1)?, upsert, "23502")
}

fn what_a_trigger_has_done_instead_stays_locked(a: &Arena) -> Result<()> {
    table(a, "lw_full")?;
    a.run(
        1,
        "CREATE FUNCTION lw_full() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM lw_full; RETURN NULL; END';
         CREATE TRIGGER empties BEFORE UPDATE ON lw_full FOR EACH ROW WHEN (NEW.v = 2) EXECUTE FUNCTION lw_full()",
    )?;
    let (first, second, count) =
        (a.on(1)?, a.on(1)?, "BEGIN; UPDATE lw_full SET v = v + 1 WHERE id = 1");
    first.run(count)?;
    while_waits(a, 1, &second, count, || Ok(first.run("COMMIT").map(drop)?))??;
    fails(&a.on(2)?, "TABLE lw_full FOR UPDATE NOWAIT", "55P03")
}

/// As who inserts a child and counts it in its parent, which somebody wants to lock and a third one to update.
fn who_is_waited_for_goes_first(a: &Arena) -> Result<()> {
    table(a, "lw_parent")?;
    let (child, locker, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
    let waits =
        format!("SELECT wait_event_type FROM pg_stat_activity WHERE pid = {}", other.backend()?);
    let count = "UPDATE lw_parent SET v = v + 1 WHERE id = 1; COMMIT";
    child.run("BEGIN; TABLE lw_parent FOR KEY SHARE")?;
    other.run("BEGIN")?;
    while_waits(a, 1, &locker, "SELECT FROM lw_parent WHERE id = 1 FOR UPDATE", || {
        std::thread::scope(|scope| {
            let third = scope.spawn(|| other.run(count));
            until("the third one waits or has passed", Duration::from_secs(20), || {
                Ok((third.is_finished() || a.ask(2, &waits)? == "Lock").then_some(()))
            })?;
            child.run(count)?;
            Ok(third.join().expect("no panic").map(drop)?)
        })
    })??;
    a.expect("SELECT sum(v) FROM lw_parent", "2")
}

/// After a wait the server makes a second plan for the newest version, with the subqueries that depend on it.
fn a_subquery_that_runs_again_locks_again(a: &Arena) -> Result<()> {
    table(a, "lw_jobs")?;
    table(a, "lw_worker")?;
    let next =
        "(SELECT id FROM lw_jobs j WHERE j.id > w.v ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)";
    let takes = [
        format!("UPDATE lw_worker w SET v = {next} WHERE id = 1 RETURNING v"),
        format!("SELECT {next} FROM lw_worker w WHERE id = 1 FOR UPDATE"),
        // The first look has no use for the other subquery.
        format!(
            "UPDATE lw_worker w SET v = coalesce({next}, (SELECT max(id) FROM lw_jobs)) WHERE id = 1 RETURNING v"
        ),
        "WITH j AS MATERIALIZED (SELECT id FROM lw_jobs ORDER BY id FOR UPDATE SKIP LOCKED)
         UPDATE lw_worker w SET v = (SELECT id FROM j WHERE j.id > w.v LIMIT 1) WHERE id = 1 RETURNING v"
            .to_owned(),
        format!(
            "MERGE INTO lw_worker w USING (VALUES (1)) s(id) ON w.id = s.id AND {next} > 0
               WHEN MATCHED THEN UPDATE SET v = {next};
             SELECT v FROM lw_worker WHERE id = 1"
        ),
    ];
    for (take, node) in takes.iter().flat_map(|take| [(take, 1), (take, 2)]) {
        let (holder, other, two) = (a.on(1)?, a.on(node)?, a.on(2)?);
        holder.run("UPDATE lw_worker SET v = 0")?;
        holder.run("BEGIN; SELECT FROM lw_jobs WHERE id = 5 FOR UPDATE")?;
        other.run("BEGIN; UPDATE lw_worker SET v = 4")?;
        two.run("BEGIN")?;
        let got = while_waits(a, 2, &two, take, || Ok(other.run("COMMIT").map(drop)?))??;
        ensure!(flat(&got) == "6", "{take}: job {}", flat(&got));
        fails(&holder, "SELECT FROM lw_jobs WHERE id = 6 FOR UPDATE NOWAIT", "55P03")?;
        two.run("ROLLBACK")?;
    }
    // One copy serves all rows.
    let (holder, other, two) = (a.on(1)?, a.on(1)?, a.on(2)?);
    holder.run("UPDATE lw_worker SET v = 0")?;
    holder.run("BEGIN; SELECT FROM lw_jobs WHERE id IN (5, 7) FOR UPDATE")?;
    other.run("BEGIN; UPDATE lw_worker SET v = 2 + 2 * id WHERE id <= 2")?;
    let take = format!("UPDATE lw_worker w SET v = {next} WHERE id <= 2");
    while_waits(a, 2, &two, &take, || Ok(other.run("COMMIT").map(drop)?))??;
    holder.run("ROLLBACK")?;
    a.expect("SELECT v FROM lw_worker WHERE id <= 2 ORDER BY id", "6;8")?;
    // Beside a holder who is in nobody's way there is no second look, which would run the other subquery and fail.
    let holder = a.on(2)?;
    holder.run("BEGIN; SELECT FROM lw_worker FOR KEY SHARE")?;
    a.run(2, &format!("UPDATE lw_worker w SET v = coalesce({next}, (SELECT id FROM lw_jobs))"))
        .map(drop)
}

fn a_row_that_is_deleted_after_a_wait_stays_locked(a: &Arena) -> Result<()> {
    table(a, "lw_late")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; UPDATE lw_late SET v = 1 WHERE id = 1")?;
    let delete = "BEGIN; WITH gone AS (DELETE FROM lw_late WHERE id = 1) SELECT";
    while_waits(a, 2, &two, delete, || Ok(one.run("COMMIT").map(drop)?))??;
    fails(&one, "SELECT FROM lw_late WHERE id = 1 FOR KEY SHARE NOWAIT", "55P03")?;
    fails(
        &one,
        "SET lock_timeout = 1; INSERT INTO lw_late VALUES (1) ON CONFLICT DO NOTHING",
        "55P03",
    )
}

/// As a new child beside somebody who waits to lock its parent. The holder may come to wait for that child's transaction.
fn who_goes_with_the_holder_passes_a_sleeper(a: &Arena) -> Result<()> {
    table(a, "lw_passed")?;
    a.run(1, "ALTER TABLE lw_passed ADD u int UNIQUE")?;
    let merge = |action| {
        format!(
            "MERGE INTO lw_passed USING (SELECT) s ON id = 1 WHEN MATCHED {action}; SELECT v FROM lw_passed WHERE id = 1"
        )
    };
    let lock = |how| format!("SELECT v FROM lw_passed WHERE id = 1 FOR {how}");
    let update = |id| format!("UPDATE lw_passed SET v = v + 1 WHERE id = {id} RETURNING v");
    for (held, wanted, passes, found) in [
        (lock("KEY SHARE"), lock("UPDATE"), update(1), "1"),
        (lock("SHARE"), update(1), lock("SHARE NOWAIT"), "2"),
        (
            update(1),
            "UPDATE lw_passed SET u = 1 WHERE id = 1 RETURNING v".into(),
            lock("KEY SHARE"),
            "3",
        ),
        (update(1), merge("THEN UPDATE SET u = 2"), lock("KEY SHARE"), "4"),
        (lock("SHARE"), merge("THEN UPDATE SET v = 5"), lock("SHARE NOWAIT"), "5"),
        (
            update(1),
            "DELETE FROM lw_passed WHERE id = 1 RETURNING v".into(),
            lock("KEY SHARE"),
            "6",
        ),
    ] {
        let (holder, sleeper, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
        let (first, second) = (holder.backend()?, sleeper.backend()?);
        let waits_again = format!(
            "SELECT wait_event_type = 'Lock' AND {first} <> ALL (pg_blocking_pids(pid))
             FROM pg_stat_activity WHERE pid = {second}"
        );
        holder.run(&format!("BEGIN; {held}"))?;
        sleeper.run("BEGIN")?;
        let got = while_waits_here(a, 1, &sleeper, &wanted, || {
            let passed = other
                .run(&format!("BEGIN; SET LOCAL lock_timeout = '5s'; {passes}; {}", update(2)));
            holder.run("COMMIT").and(passed)?;
            let waits =
                until("the sleeper waits for who has passed", Duration::from_secs(20), || {
                    Ok((a.ask(1, &waits_again)? == "t").then_some(()))
                });
            other.run("COMMIT")?;
            waits
        })??;
        ensure!(flat(&got) == found, "{wanted}: {}", flat(&got));
        fails(&other, &lock("SHARE NOWAIT"), "55P03")?;
        sleeper.run("COMMIT")?;
    }
    Ok(())
}

/// That one is of the holder's node, and hears from other nodes only of somebody who waits before him.
fn and_who_stands_in_line_for_that_holder(a: &Arena) -> Result<()> {
    table(a, "lw_line")?;
    let (holder, first, second, child) = (a.on(1)?, a.on(2)?, a.on(1)?, a.on(3)?);
    let update = "UPDATE lw_line SET v = v + 1 WHERE id = 1";
    holder.run(&format!("BEGIN; {update}"))?;
    child.run("SET lock_timeout = '5s'")?;
    while_waits(a, 2, &first, update, || {
        let deleted = while_waits(a, 1, &second, "DELETE FROM lw_line WHERE id = 1", || {
            let passed = child.run("SELECT FROM lw_line WHERE id = 1 FOR KEY SHARE");
            Ok(holder.run("COMMIT").and(passed).map(drop)?)
        });
        Ok(deleted?.map(drop)?)
    })??;
    a.expect("SELECT count(*) FROM lw_line WHERE id = 1", "0")
}

fn a_row_is_locked_by_the_key_that_it_got_meanwhile(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lw_moved(id int PRIMARY KEY, v int, u int UNIQUE); INSERT INTO lw_moved VALUES (1, 0)",
    )?;
    for sql in [
        "TABLE lw_moved FOR UPDATE",
        "UPDATE lw_moved SET v = 1",
        "UPDATE lw_moved SET u = id",
        "UPDATE lw_moved SET id = id + 10",
        "MERGE INTO lw_moved USING (SELECT) s ON true WHEN MATCHED THEN UPDATE SET v = 2",
        "MERGE INTO lw_moved USING (SELECT) s ON true WHEN MATCHED THEN UPDATE SET u = u",
        "MERGE INTO lw_moved USING (SELECT) s ON true WHEN MATCHED THEN UPDATE SET u = id, v = 0",
        "MERGE INTO lw_moved USING (SELECT) s ON true WHEN MATCHED AND v >= 0 THEN DELETE",
        "DELETE FROM lw_moved",
    ] {
        let (holder, waiter, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
        let old = holder.one("BEGIN; SELECT id FROM lw_moved FOR UPDATE")?;
        waiter.run("BEGIN")?;
        while_waits_here(a, 1, &waiter, sql, || {
            Ok(holder.run("UPDATE lw_moved SET id = id + 1, v = -1; COMMIT").map(drop)?)
        })??;
        fails(&other, "TABLE lw_moved FOR SHARE NOWAIT", "55P03").context(sql)?;
        other.run(&format!(
            "BEGIN; SET LOCAL lock_timeout = '5s'; INSERT INTO lw_moved VALUES ({old}); ROLLBACK"
        )).context(sql)?;
        waiter.run("COMMIT")?;
    }
    Ok(())
}

/// A session of his node would give it another key meanwhile, by which he has not asked for it.
fn who_waits_for_a_value_has_his_row(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lw_value(id int PRIMARY KEY, name text); CREATE UNIQUE INDEX ON lw_value(lower(name));
         INSERT INTO lw_value VALUES (1, 'a')",
    )?;
    for sql in [
        "UPDATE lw_value SET id = 5",
        "UPDATE lw_value SET name = 'B'",
        "MERGE INTO lw_value USING (SELECT) s ON true WHEN MATCHED THEN UPDATE SET id = 5",
    ] {
        let (holder, waiter, near) = (a.on(3)?, a.on(1)?, a.on(1)?);
        holder.run("BEGIN; INSERT INTO lw_value VALUES (5, 'b')")?;
        while_waits(a, 1, &waiter, &format!("BEGIN; {sql}; ROLLBACK"), || {
            let looked = fails(&near, "TABLE lw_value FOR SHARE NOWAIT", "55P03");
            holder.run("ROLLBACK")?;
            looked.context(sql)
        })??;
    }
    Ok(())
}

/// The first change has kept its keys, and the second one is not made.
fn a_row_that_is_met_twice_needs_no_wait(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lw_twice(id int PRIMARY KEY, u int UNIQUE); INSERT INTO lw_twice VALUES (1, 0)")?;
    let (refers, changes) = (a.on(1)?, a.on(1)?);
    refers.run("BEGIN; TABLE lw_twice FOR KEY SHARE")?;
    changes.run("SET lock_timeout = '5s'")?;
    changes.run("UPDATE lw_twice SET u = n FROM (VALUES (0), (5)) s(n)")?;
    let merge = "MERGE INTO lw_twice USING (VALUES (1), (1)) s(n) ON id = n WHEN MATCHED THEN UPDATE SET u = u";
    fails(&changes, merge, "21000")
}

fn a_generated_key_that_stays_needs_no_wait(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lw_lower(id int PRIMARY KEY, name text, key text GENERATED ALWAYS AS (lower(name)) STORED UNIQUE);
         INSERT INTO lw_lower VALUES (1, 'a')",
    )?;
    let holder = a.on(1)?;
    holder.run("BEGIN; TABLE lw_lower FOR KEY SHARE")?;
    a.run(1, "BEGIN; SET LOCAL lock_timeout = '5s'; UPDATE lw_lower SET name = 'A'; ROLLBACK")
        .map(drop)
}
