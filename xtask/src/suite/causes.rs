//! Whoever sees a transaction sees all that this one had seen (specs/adr/0123).

use super::arena::{Arena, flat};
use super::checks;
use super::failing::admin;
use super::row_waits::while_waits;
use crate::process::sleep_number;
use crate::server::compile_module;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::mpsc::Sender;
use std::thread::Scope;
use std::time::{Duration, Instant};

checks!("causes":
    no_effect_without_its_cause,
    nor_in_an_older_snapshot_of_the_statement,
    nor_in_a_deferred_snapshot,
    nor_on_the_inner_side_of_a_join,
    explain_analyze_has_one_snapshot,
    what_is_read_before_the_query_has_its_snapshot,
    other_commits_wake_no_reader,
    a_new_table_takes_rows_where_it_is_seen,
    no_effect_without_its_schema_change,
    the_origin_shows_a_schema_change_first,
    a_large_object_is_dropped_everywhere,
    a_remote_function_finds_the_rows,
    a_parent_that_only_a_query_finds,
    a_table_of_a_prepared_transaction,
    the_list_of_large_objects,
    a_restore_point_is_behind_it,
    a_subscriber_gets_the_cause_first,
    one_of_another_database_holds_up_nobody,
);

/// At most so long a process is stopped: well below the time after which its node is left out.
const STANDS_STILL: Duration = Duration::from_millis(700);
const PATIENCE: Duration = Duration::from_secs(20);
/// A process may have been stopped just after its commit.
const ROUNDS: usize = 5;

/// Makes a table with a cause and an effect. Returns a query for both.
fn table(a: &Arena, table: &str) -> Result<String> {
    a.run(1, &format!("CREATE TABLE {table}(k text PRIMARY KEY, v int)"))?;
    a.run(1, &format!("INSERT INTO {table} VALUES ('x', 0), ('y', 0)"))?;
    Ok(format!("SELECT v FROM {table} ORDER BY k"))
}

/// Stops the processes that apply something there, unless it `is_over` first.
fn stop_appliers(node: &Session, is_over: impl Fn() -> bool) -> Result<Vec<Pid>> {
    let working = "SELECT pid FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND backend_type LIKE 'mtm%'";
    let mut stopped = Vec::new();
    while stopped.is_empty() && !is_over() {
        for row in node.run(working)? {
            let pid = row[0].as_deref().context("a pid")?.parse().map(Pid::from_raw)?;
            kill(pid, Signal::SIGSTOP)?;
            stopped.push(pid);
        }
    }
    Ok(stopped)
}

/// They go on when the result is dropped, or their time is over.
fn resume_later<'s>(scope: &'s Scope<'s, '_>, stopped: Vec<Pid>) -> Sender<()> {
    let (stands_still, over) = std::sync::mpsc::channel();
    scope.spawn(move || {
        let _ = over.recv_timeout(STANDS_STILL);
        stopped.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))
    });
    stands_still
}

/// Runs `read` while a process of node 3 stands still between its promise and the commit of x, which node 2 has seen and
/// copied to y.
fn with_cause_behind<R>(a: &Arena, table: &str, read: impl Fn() -> Result<R>) -> Result<R> {
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    let x = format!("SELECT v FROM {table} WHERE k = 'x'");
    let cause = format!("UPDATE {table} SET v = v + 1 WHERE k = 'x'");
    for _ in 0..400 {
        let before = two.one(&x)?;
        let caught = std::thread::scope(|scope| {
            let cause = scope.spawn(|| one.run(&cause));
            let stopped = stop_appliers(&three, || cause.is_finished())?;
            let is_any = !stopped.is_empty();
            // One that was stopped with a lock of the server keeps everybody waiting.
            let stands_still = resume_later(scope, stopped);
            // If it is decided, node 3 has promised it.
            let seen = two.one(&x)?;
            let found = (is_any && seen != before).then(|| {
                two.run(&format!("UPDATE {table} SET v = {seen} WHERE k = 'y'"))?;
                read()
            });
            drop(stands_still);
            cause.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            found.transpose()
        })?;
        if let Some(found) = caught {
            return Ok(found);
        }
    }
    bail!("no process was caught between its promise and the commit")
}

/// Until a reader of node 3 waits for a commit, or `is_answered`.
fn has_its_snapshot(
    a: &Arena,
    reader: impl std::fmt::Display,
    is_answered: impl Fn() -> bool,
) -> Result<()> {
    let waits = format!("SELECT wait_event_type FROM pg_stat_activity WHERE pid = {reader}");
    until("the reader waits or is answered", PATIENCE, || {
        Ok((a.ask(3, &waits)? == "Extension" || is_answered()).then_some(()))
    })
}

/// A reader of node 3 finds the newest x in each row of its answer.
fn finds_cause(a: &Arena, table: &str, reader: &Session, query: &str) -> Result<()> {
    let pid = reader.backend()?;
    for _ in 0..ROUNDS {
        let found = std::thread::scope(|scope| {
            let read = with_cause_behind(a, table, || {
                let read = scope.spawn(|| reader.run(query));
                has_its_snapshot(a, pid, || read.is_finished())?;
                Ok(read)
            })?;
            anyhow::Ok(read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })?;
        let (found, x) = (flat(&found), a.same(&format!("SELECT v FROM {table} WHERE k = 'x'"))?);
        ensure!(found.split(';').all(|value| value == x), "{query} shows {found} after {x}");
    }
    Ok(())
}

fn no_effect_without_its_cause(a: &Arena) -> Result<()> {
    finds_cause(a, "ca_plain", &a.on(3)?, &table(a, "ca_plain")?)
}

/// The effect is read before anybody knows that the cause will be.
fn nor_on_the_inner_side_of_a_join(a: &Arena) -> Result<()> {
    table(a, "ca_inner")?;
    let reader = a.on(3)?;
    reader.run("SET jit = off; SET enable_seqscan = off")?;
    let each = "SELECT (SELECT v FROM ca_inner WHERE k = key) FROM unnest('{y, x, y}'::text[]) key";
    finds_cause(a, "ca_inner", &reader, each)
}

/// Each commit would cost as much more as readers wait.
fn other_commits_wake_no_reader(a: &Arena) -> Result<()> {
    /// A reader who waits looks by himself every 20 ms, and sleeps a few times for other reasons.
    const LOOK_MS: u128 = 10;
    const OTHERS: u128 = 20;
    let (both, reader, writer) = (table(a, "ca_woken")?, a.on(3)?, a.on(2)?);
    table(a, "ca_others")?;
    reader.run(&both)?;
    let pid = reader.one("SELECT pg_backend_pid()")?.parse()?;
    let sleeps = || until("the reader sleeps", PATIENCE, || Ok(sleep_number(pid)));
    for _ in 0..ROUNDS {
        let (before, begun) = (sleeps()?, Instant::now());
        let commits = std::thread::scope(|scope| {
            let (read, commits) = with_cause_behind(a, "ca_woken", || {
                let (read, mut commits) = (scope.spawn(|| reader.run(&both)), 0);
                while !read.is_finished() && commits < 200 {
                    writer.run("UPDATE ca_others SET v = v + 1 WHERE k = 'x'")?;
                    commits += 1;
                }
                Ok((read, commits))
            })?;
            read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            anyhow::Ok(commits)
        })?;
        let (slept, ms) = (sleeps()? - before, begun.elapsed().as_millis());
        let is_few = u128::from(slept) <= OTHERS + ms / LOOK_MS;
        ensure!(is_few, "he woke {slept} times in {ms} ms, beside {commits} commits");
    }
    Ok(())
}

/// A function has waited with a snapshot of its own, before that of the statement is used.
fn nor_in_an_older_snapshot_of_the_statement(a: &Arena) -> Result<()> {
    let (both, reader) = (table(a, "ca_older")?, a.on(3)?);
    reader.run(
        "CREATE FUNCTION ca_two() RETURNS int LANGUAGE plpgsql AS 'BEGIN PERFORM 1; RETURN 2; END'",
    )?;
    reader.run(&format!("PREPARE ca_older AS {both} LIMIT $1"))?;
    finds_cause(a, "ca_older", &reader, "EXECUTE ca_older(ca_two())")
}

/// The server takes another one by itself, long after the statement began, if one turns out to be unsafe.
fn nor_in_a_deferred_snapshot(a: &Arena) -> Result<()> {
    const BEGIN: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE";
    let both = format!("{BEGIN} READ ONLY DEFERRABLE; {}", table(a, "ca_deferred")?);
    a.run(1, "CREATE TABLE ca_pivot(id serial PRIMARY KEY)")?;
    let add = "INSERT INTO ca_pivot DEFAULT VALUES";
    for _ in 0..ROUNDS {
        let reader = a.on(3)?;
        let pid = reader.backend()?;
        let waits_for = |session: &Session| {
            let waits = format!(
                "SELECT {} = ANY (pg_safe_snapshot_blocking_pids({pid}))",
                session.backend()?
            );
            until("the reader waits", PATIENCE, || Ok((a.ask(3, &waits)? == "t").then_some(())))
        };
        let found = std::thread::scope(|scope| {
            // The first keeps the server's snapshot waiting, the pivot that which takes its place.
            let (first, pivot) = (a.on(3)?, a.on(3)?);
            first.run(&format!("{BEGIN}; SELECT"))?;
            let read = scope.spawn(|| reader.run(&both));
            waits_for(&first)?;
            pivot.run(&format!("{BEGIN}; TABLE ca_pivot"))?;
            a.run(3, &format!("{BEGIN}; {add}; COMMIT"))?;
            pivot.run(add)?;
            a.run(1, add)?;
            first.run("COMMIT")?;
            waits_for(&pivot)?;
            with_cause_behind(a, "ca_deferred", || {
                pivot.run("COMMIT")?;
                has_its_snapshot(a, pid, || read.is_finished())
            })?;
            anyhow::Ok(read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })?;
        ensure!(found[0] == found[1], "node 3 shows x and y as {}", flat(&found));
    }
    Ok(())
}

/// Waits until a query has rows.
fn answer(a: &Arena, node: usize, query: &str) -> Result<String> {
    until(query, PATIENCE, || Ok(Some(a.ask(node, query)?).filter(|rows| !rows.is_empty())))
}

/// Stops the processes of an answer until the result is dropped, or their time is over.
fn stop<'s>(scope: &'s Scope<'s, '_>, pids: &str) -> Result<Sender<()>> {
    let pids =
        pids.split(';').map(|pid| pid.parse().map(Pid::from_raw)).collect::<Result<Vec<_>, _>>()?;
    pids.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
    Ok(resume_later(scope, pids))
}

/// Runs `work` when node 2 shows a change, while node 3 stands still between its promise and the commit.
fn with_commit_behind(a: &Arena, change: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    a.run(1, "DROP TABLE IF EXISTS ca_gate; CREATE TABLE ca_gate(id int PRIMARY KEY)")?;
    std::thread::scope(|scope| {
        let (one, two, three) = (a.on(1)?, admin(a, 2)?, admin(a, 3)?);
        // So many rows are prepared there.
        one.run(&format!("BEGIN; INSERT INTO ca_gate SELECT generate_series(1, 2000); {change}"))?;
        two.run("BEGIN; LOCK ca_gate")?;
        three.run("BEGIN; LOCK ca_gate")?;
        let cause = scope.spawn(move || one.run("COMMIT"));
        let workers = "SELECT pid FROM pg_stat_activity WHERE backend_type ~ 'dynworker'";
        let pid = answer(a, 3, &format!("{workers} AND wait_event = 'relation'"))?;
        three.run("ROLLBACK")?;
        answer(a, 3, "SELECT gid FROM pg_prepared_xacts")?;
        answer(a, 3, &format!("{workers} AND pid = {pid} AND wait_event_type = 'Extension'"))?;
        let stands_still = stop(scope, &pid)?;
        two.run("ROLLBACK")?;
        answer(a, 2, "TABLE ca_gate LIMIT 1")?;
        work()?;
        drop(stands_still);
        cause.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(())
    })
}

fn a_new_table_takes_rows_where_it_is_seen(a: &Arena) -> Result<()> {
    with_commit_behind(a, "CREATE TABLE ca_new(id int PRIMARY KEY)", || {
        a.run(2, "BEGIN; INSERT INTO ca_new VALUES (1); COMMIT").map(drop)
    })
}

fn no_effect_without_its_schema_change(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ca_whole(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE ca_counts(n int PRIMARY KEY);
         CREATE TABLE ca_part(id int PRIMARY KEY); INSERT INTO ca_part VALUES (1)",
    )?;
    for (change, count) in [
        ("ALTER TABLE ca_whole ATTACH PARTITION ca_part DEFAULT", "SELECT count(*) FROM ca_whole"),
        ("CREATE FUNCTION ca_count() RETURNS int RETURN 2", "SELECT ca_count()"),
    ] {
        with_commit_behind(a, change, || {
            a.run(2, &format!("INSERT INTO ca_counts {count}"))?;
            let is_same = a.ask(3, &format!("SELECT max(n) = ({count}) FROM ca_counts"))?;
            ensure!(is_same == "t", "node 3 shows an effect without {change}");
            Ok(())
        })?;
    }
    Ok(())
}

/// A statement after which a session stands still in its next commit, when that is visible.
pub(super) fn slow_commits(a: &Arena) -> Result<String> {
    let source = a.cluster.dir.join("slow_commit.c");
    std::fs::write(&source, include_str!("slow_commit.c"))?;
    Ok(format!("LOAD '{}'", compile_module(&source)?.display()))
}

/// Also to those who have the catalog's row in their caches, as the worker that applies the next change.
fn the_origin_shows_a_schema_change_first(a: &Arena) -> Result<()> {
    let load = slow_commits(a)?;
    a.run(1, "CREATE TABLE ca_cached(id int PRIMARY KEY)")?;
    let may = "SELECT has_table_privilege('public', 'ca_cached', 'SELECT')";
    let (writer, cached) = (a.on(2)?, a.on(2)?);
    ensure!(cached.one(may)? == "f", "everybody may read a new table");
    writer.run(&load)?;
    let (granted, shown) = Arena::both(
        || writer.run("GRANT SELECT ON ca_cached TO PUBLIC"),
        || {
            answer(a, 1, &format!("SELECT 1 WHERE ({may})"))?;
            anyhow::Ok(cached.one(may)?)
        },
    );
    granted?;
    ensure!(shown? == "t", "node 1 shows a change that its origin does not");
    Ok(())
}

fn a_large_object_is_dropped_everywhere(a: &Arena) -> Result<()> {
    with_commit_behind(a, "SELECT lo_from_bytea(74242, 'x')", || {
        a.run(2, "SELECT lo_unlink(74242)").map(drop)
    })?;
    a.expect("SELECT count(*) FROM pg_largeobject_metadata WHERE oid = 74242", "0")
}

fn a_remote_function_finds_the_rows(a: &Arena) -> Result<()> {
    let all = table(a, "ca_remote")?;
    a.run(1, "CREATE FUNCTION ca_adds() RETURNS void LANGUAGE sql AS 'UPDATE public.ca_remote SET v = v + 1'")?;
    let two = a.on(2)?;
    two.run("SET multimaster.remote_functions = 'public.ca_adds'")?;
    with_commit_behind(a, "INSERT INTO ca_remote VALUES ('z', 0)", || {
        Ok(two.run("SELECT ca_adds()").map(drop)?)
    })?;
    a.expect(&all, "1;1;1")
}

fn a_parent_that_only_a_query_finds(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE ca_word AS ENUM ('one'); CREATE FUNCTION ca_number(ca_word) RETURNS int IMMUTABLE RETURN 1;
         CREATE CAST (ca_word AS int) WITH FUNCTION ca_number AS IMPLICIT;
         CREATE TABLE ca_up(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE ca_up_all PARTITION OF ca_up DEFAULT;
         CREATE TABLE ca_down(up ca_word PRIMARY KEY REFERENCES ca_up)",
    )?;
    with_commit_behind(a, "INSERT INTO ca_up VALUES (1)", || {
        a.run(2, "BEGIN; INSERT INTO ca_down VALUES ('one'); COMMIT").map(drop)
    })
}

/// No lock holds up the vote for a `COMMIT PREPARED`. So node 2 gets it late, and node 3 the decision.
fn a_table_of_a_prepared_transaction(a: &Arena) -> Result<()> {
    a.run(1, "BEGIN; CREATE TABLE ca_prepared(id int PRIMARY KEY); PREPARE TRANSACTION 'user-ca'")?;
    let stream = |to| {
        answer(
            a,
            1,
            &format!(
                "SELECT active_pid FROM pg_replication_slots WHERE active AND slot_name ~ '{to}$'"
            ),
        )
    };
    let serves = |node, call| {
        answer(
            a,
            node,
            &format!(
                "SELECT pid FROM pg_stat_activity WHERE query LIKE '/* multimaster */ CALL mtm.{call},%'"
            ),
        )
    };
    let to_three = [stream(3)?, serves(1, "line_serve(3")?, serves(3, "dmq_receive(1")?].join(";");
    std::thread::scope(|scope| {
        let is_late = stop(scope, &stream(2)?)?;
        let cause = scope.spawn(|| a.run(1, "COMMIT PREPARED 'user-ca'"));
        answer(a, 3, "SELECT count(*) FROM pg_prepared_xacts HAVING count(*) <> 1")?;
        let stands_still = stop(scope, &to_three)?;
        drop(is_late);
        answer(a, 2, "SELECT oid FROM pg_class WHERE relname = 'ca_prepared'")?;
        a.run(2, "BEGIN; INSERT INTO ca_prepared VALUES (1); COMMIT")?;
        drop(stands_still);
        cause.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(drop)
    })
}

fn the_list_of_large_objects(a: &Arena) -> Result<()> {
    let count = "SELECT count(*) FROM pg_largeobject_metadata";
    with_commit_behind(a, "SELECT lo_create(0)", || {
        ensure!(a.ask(2, count)? == a.ask(3, count)?, "node 3 lacks it");
        Ok(())
    })
}

fn a_restore_point_is_behind_it(a: &Arena) -> Result<()> {
    with_commit_behind(a, "", || {
        a.run(3, "SELECT pg_create_restore_point('ca')")?;
        ensure!(a.run(3, "TABLE pg_prepared_xacts")?.is_empty(), "the commit comes after it");
        Ok(())
    })
}

fn a_subscriber_gets_the_cause_first(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ca_events(id int PRIMARY KEY)")?;
    let reader = a.on(3)?;
    reader
        .run("SELECT pg_create_logical_replication_slot('suite_causes', 'test_decoding', true)")?;
    let add = |id| format!("INSERT INTO ca_events VALUES ({id})");
    for (node, id) in [(2, 1), (3, 3)] {
        with_commit_behind(a, &add(id), || a.run(node, &add(id + 1)).map(drop))?;
    }
    // Decoding reads what is durable.
    reader.run("TABLE ca_events; CHECKPOINT")?;
    let events = reader.run(
        "SELECT right(encode(data, 'escape'), 1) FROM pg_logical_slot_get_binary_changes('suite_causes', NULL, NULL)
         WHERE data LIKE 'table public.ca_events%'",
    )?;
    ensure!(flat(&events) == "1;2;3;4", "the order is {}", flat(&events));
    Ok(())
}

fn one_of_another_database_holds_up_nobody(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ca_apart(id serial PRIMARY KEY)")?;
    let reader = a.cluster.node(3)?.connect_as("postgres", "xtask")?;
    reader
        .run("SELECT pg_create_logical_replication_slot('suite_apart', 'test_decoding', true)")?;
    for writer in [a.on(2)?, a.on(3)?] {
        until("a commit overtakes one that stands still", 4 * PATIENCE, || {
            let mut has_overtaken = false;
            let round = with_commit_behind(a, "SELECT", || {
                let behind = || reader.one("SELECT gid FROM pg_prepared_xacts ORDER BY prepared");
                let before = behind()?;
                writer.run("INSERT INTO ca_apart VALUES (DEFAULT)")?;
                has_overtaken = !before.is_empty() && behind()? == before;
                Ok(())
            });
            // An error is no reason to try again.
            Ok((has_overtaken || round.is_err()).then_some(round))
        })??;
    }
    Ok(())
}

/// The server makes a copy of it for each query of a rule.
fn explain_analyze_has_one_snapshot(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ex_read(v int PRIMARY KEY); INSERT INTO ex_read VALUES (0); CREATE TABLE ex_seen(v int);
         CREATE VIEW ex_twice AS TABLE ex_read; CREATE RULE twice AS ON INSERT TO ex_twice DO INSTEAD (
             INSERT INTO ex_seen SELECT v FROM ex_read, pg_advisory_xact_lock(7701);
             INSERT INTO ex_seen TABLE ex_read)",
    )?;
    let (reader, gate) = (a.on(2)?, a.on(2)?);
    reader.run("PREPARE twice(int) AS INSERT INTO ex_twice VALUES ($1)")?;
    for statement in ["INSERT INTO ex_twice VALUES (0)", "EXECUTE twice(0)"] {
        gate.run("BEGIN; SELECT pg_advisory_xact_lock(7701)")?;
        while_waits(a, 2, &reader, &format!("EXPLAIN ANALYZE {statement}"), || {
            a.run(1, "UPDATE ex_read SET v = v + 1")?;
            Ok(gate.run("COMMIT").map(drop)?)
        })??;
    }
    a.expect("SELECT array_agg(v ORDER BY v) FROM ex_seen", "{0,0,1,1}")
}

/// The planner computes an immutable function, and EXECUTE its arguments. Half a transaction divides by zero.
fn what_is_read_before_the_query_has_its_snapshot(a: &Arena) -> Result<()> {
    let query = "SELECT 1 / (early_value() = v)::int FROM early_read";
    a.run(
        1,
        &format!(
            "CREATE TABLE early_read(v int PRIMARY KEY); INSERT INTO early_read VALUES (0);
             SELECT lo_from_bytea(770201, '\\x00');
             CREATE FUNCTION early_value() RETURNS int LANGUAGE plpgsql IMMUTABLE AS
                 'BEGIN RETURN v FROM public.early_read, pg_advisory_xact_lock(7702); END';
             CREATE MATERIALIZED VIEW early_view AS {query} WITH NO DATA"
        ),
    )?;
    let (reader, gate) = (a.on(2)?, a.on(2)?);
    reader.run(
        "PREPARE compared(bytea, text) AS SELECT 1 / (get_byte($1, 0) = v)::int FROM early_read;
         PREPARE same(text, text) AS SELECT 1 / ($1 = pg_current_snapshot()::text)::int FROM early_read",
    )?;
    for statement in [
        format!("COPY ({query}) TO '/dev/null'"),
        format!("CREATE TEMP TABLE early_own AS {query}"),
        format!("CREATE TABLE early_copy AS {query}"),
        "REFRESH MATERIALIZED VIEW early_view".into(),
        "EXECUTE compared(lo_get(770201), pg_advisory_xact_lock(7702))".into(),
        "CREATE TEMP TABLE early_same AS EXECUTE same(pg_current_snapshot(), pg_advisory_xact_lock(7702))".into(),
    ] {
        gate.run("BEGIN; SELECT pg_advisory_xact_lock(7702)")?;
        while_waits(a, 2, &reader, &statement, || {
            a.run(
                1,
                "UPDATE early_read SET v = v + 1 RETURNING lo_put(770201, 0, set_byte('0', 0, v))",
            )?;
            Ok(gate.run("COMMIT").map(drop)?)
        })?
        .context(statement)?;
    }
    a.run(1, "DROP MATERIALIZED VIEW early_view; SELECT lo_unlink(770201)").map(drop)
}
