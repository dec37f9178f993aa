//! Two nodes want different things: exactly one wins, the other is told, nothing is overwritten.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::cut::stop_at_rest;
use crate::cluster::Kind;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

checks!("conflicts":
    update_update,
    update_update_three_nodes,
    insert_insert_same_key,
    duplicate_key_after_commit,
    update_delete,
    delete_delete,
    unique_constraint_between_nodes,
    detail_names_node_and_gid,
    retry_succeeds,
    no_lost_updates,
    conflict_with_a_lock_holder,
    opposite_order_on_two_nodes,
    deadlock_is_resolved_at_once,
    three_node_deadlock,
    unannounced_transaction_in_the_cycle,
    hot_rows_on_three_nodes,
    circle_through_clients_of_two_nodes,
    bank_transfers,
    sum_is_constant_in_every_snapshot,
    cancel_while_committing,
    nobody_loses_against_what_is_committed,
    while_all_workers_are_busy,
);

/// Prepares both transactions up to COMMIT, commits them at the same moment.
pub(super) fn race(a: &Arena, one: &str, two: &str) -> Result<[Result<(), SqlError>; 2]> {
    timed_race(a, one, two).map(|(outcomes, _)| outcomes)
}

/// As [`race`]; also how long it took until both were told, without what comes before COMMIT.
fn timed_race(a: &Arena, one: &str, two: &str) -> Result<([Result<(), SqlError>; 2], Duration)> {
    let (first, second) = (a.by_votes(1)?, a.by_votes(2)?);
    first.run(&format!("BEGIN; {one}"))?;
    second.run(&format!("BEGIN; {two}"))?;
    let start = Instant::now();
    let (x, y) = Arena::both(|| first.run("COMMIT").map(drop), || second.run("COMMIT").map(drop));
    Ok(([x, y], start.elapsed()))
}

fn retryable_losers(outcomes: &[Result<(), SqlError>]) -> Result<()> {
    for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
        ensure!(is_retryable(error), "the loser got {error}");
    }
    Ok(())
}

fn winners(outcomes: &[Result<(), SqlError>]) -> usize {
    outcomes.iter().filter(|outcome| outcome.is_ok()).count()
}

/// Whoever was told "committed" must be seen, whoever was told "no" must not. In READ COMMITTED
/// two updates may also both succeed, one after the other, or both fail; never is one lost.
fn update_update(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_uu(id int PRIMARY KEY, v int); INSERT INTO x_uu SELECT g, 0 FROM generate_series(1, 30) g")?;
    let mut decided = 0;
    for id in 1..=30 {
        let update = format!("UPDATE x_uu SET v = v + 1 WHERE id = {id}");
        let outcomes = race(a, &update, &update)?;
        retryable_losers(&outcomes)?;
        ensure!(winners(&outcomes) < 2, "both won on row {id} although each had seen 0");
        decided += winners(&outcomes);
        a.expect(&format!("SELECT v FROM x_uu WHERE id = {id}"), &winners(&outcomes).to_string())?;
    }
    ensure!(decided >= 20, "only {decided} of 30 conflicts had a winner");
    Ok(())
}

fn update_update_three_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_uu3(id int PRIMARY KEY, v int); INSERT INTO x_uu3 SELECT g, 0 FROM generate_series(1, 20) g")?;
    for id in 1..=20 {
        let sessions: Vec<Session> =
            a.ids().into_iter().map(|node| a.by_votes(node)).collect::<Result<_>>()?;
        for session in &sessions {
            session.run(&format!("BEGIN; UPDATE x_uu3 SET v = v + 1 WHERE id = {id}"))?;
        }
        let outcomes: Vec<Result<(), SqlError>> = std::thread::scope(|scope| {
            let threads: Vec<_> =
                sessions.iter().map(|s| scope.spawn(|| s.run("COMMIT").map(drop))).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        retryable_losers(&outcomes)?;
        ensure!(winners(&outcomes) < 2, "{} winners on row {id}", winners(&outcomes));
        a.expect(&format!("SELECT v FROM x_uu3 WHERE id = {id}"), &winners(&outcomes).to_string())?;
    }
    Ok(())
}

fn insert_insert_same_key(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_ii(id int PRIMARY KEY, node int)")?;
    for id in 1..=20 {
        let outcomes = race(
            a,
            &format!("INSERT INTO x_ii VALUES ({id}, 1)"),
            &format!("INSERT INTO x_ii VALUES ({id}, 2)"),
        )?;
        for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
            ensure!(is_retryable(error) || error.state == "23505", "the loser got {error}");
        }
        ensure!(winners(&outcomes) < 2, "key {id} was inserted twice");
        let expected = match (&outcomes[0], &outcomes[1]) {
            (Ok(()), _) => "1",
            (_, Ok(())) => "2",
            _ => "",
        };
        a.expect(&format!("SELECT node FROM x_ii WHERE id = {id}"), expected)?;
    }
    Ok(())
}

fn duplicate_key_after_commit(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_dup(id int PRIMARY KEY); INSERT INTO x_dup VALUES (1)")?;
    for id in a.ids() {
        let error = a.on(id)?.refused("INSERT INTO x_dup VALUES (1)")?;
        ensure!(error.state == "23505", "{error}");
    }
    Ok(())
}

fn update_delete(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_ud(id int PRIMARY KEY, v int); INSERT INTO x_ud SELECT g, 0 FROM generate_series(1, 20) g")?;
    for id in 1..=20 {
        let outcomes = race(
            a,
            &format!("UPDATE x_ud SET v = 1 WHERE id = {id}"),
            &format!("DELETE FROM x_ud WHERE id = {id}"),
        )?;
        retryable_losers(&outcomes)?;
        ensure!(winners(&outcomes) < 2, "row {id} was updated and deleted");
        let expected = match (&outcomes[0], &outcomes[1]) {
            (Ok(()), _) => "1",
            (_, Ok(())) => "",
            _ => "0",
        };
        a.expect(&format!("SELECT v FROM x_ud WHERE id = {id}"), expected)?;
    }
    Ok(())
}

fn delete_delete(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE x_dd(id int PRIMARY KEY); INSERT INTO x_dd SELECT generate_series(1, 20)",
    )?;
    for id in 1..=20 {
        let delete = format!("DELETE FROM x_dd WHERE id = {id}");
        let outcomes = race(a, &delete, &delete)?;
        retryable_losers(&outcomes)?;
        ensure!(winners(&outcomes) < 2, "row {id} was deleted twice");
        let expected = 1 - winners(&outcomes);
        a.expect(&format!("SELECT count(*) FROM x_dd WHERE id = {id}"), &expected.to_string())?;
    }
    Ok(())
}

fn unique_constraint_between_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_uni(id int PRIMARY KEY, email text UNIQUE)")?;
    for id in 1..=10 {
        let (one, two) = (id * 2, id * 2 + 1);
        let outcomes = race(
            a,
            &format!("INSERT INTO x_uni VALUES ({one}, 'mail{id}')"),
            &format!("INSERT INTO x_uni VALUES ({two}, 'mail{id}')"),
        )?;
        for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
            ensure!(is_retryable(error) || error.state == "23505", "the loser got {error}");
        }
        a.expect(
            &format!("SELECT count(*) FROM x_uni WHERE email = 'mail{id}'"),
            &winners(&outcomes).to_string(),
        )?;
    }
    Ok(())
}

/// One conflict for sure: node 2 has committed what node 1, with an older snapshot, still changes.
fn detail_names_node_and_gid(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_detail(id int PRIMARY KEY, v int); INSERT INTO x_detail SELECT g, 0 FROM generate_series(1, 50) g")?;
    for id in 1..=50 {
        let update = format!("UPDATE x_detail SET v = v + 1 WHERE id = {id}");
        for error in race(a, &update, &update)?.into_iter().filter_map(Result::err) {
            if error.state == "40001" {
                ensure!(error.detail.contains("node"), "no node in DETAIL: {error}");
                ensure!(error.detail.contains("MTM-"), "no gid in DETAIL: {error}");
                return Ok(());
            }
        }
    }
    anyhow::bail!("50 conflicts and not one 40001")
}

fn retry_succeeds(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_retry(id int PRIMARY KEY, v int); INSERT INTO x_retry VALUES (1, 0)")?;
    let update = "UPDATE x_retry SET v = v + 1 WHERE id = 1";
    for _ in 0..10 {
        let before: usize = a.same("SELECT v FROM x_retry")?.parse()?;
        let outcomes = race(a, update, update)?;
        for (id, outcome) in [1, 2].into_iter().zip(&outcomes) {
            if outcome.is_err() {
                a.run(id, update)?;
            }
        }
        a.expect("SELECT v FROM x_retry", &(before + 2).to_string())?;
    }
    Ok(())
}

/// Adds to counters from all nodes, retrying; what was acknowledged is the sum.
fn no_lost_updates(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_count(id int PRIMARY KEY, v int); INSERT INTO x_count SELECT g, 0 FROM generate_series(1, 5) g")?;
    let done = AtomicU64::new(0);
    storm(a, 2, Duration::from_secs(4), |session, n| {
        let answer = session.run(&format!("UPDATE x_count SET v = v + 1 WHERE id = {}", n % 5 + 1));
        if answer.is_ok() {
            done.fetch_add(1, Ordering::Relaxed);
        }
        answer.map(drop)
    })?;
    let done = done.load(Ordering::Relaxed);
    ensure!(done > 0, "nothing was committed");
    a.expect("SELECT sum(v) FROM x_count", &done.to_string())
}

/// Runs `work` in `clients` sessions per node for `time`; only retryable errors are allowed.
fn storm(
    a: &Arena,
    clients: usize,
    time: Duration,
    work: impl Fn(&Session, usize) -> Result<(), SqlError> + Sync,
) -> Result<()> {
    let work = &work;
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for client in 0..clients {
            for id in a.ids() {
                threads.push(scope.spawn(move || -> Result<()> {
                    let session = a.by_votes(id)?;
                    let start = Instant::now();
                    let mut n = client * 7 + id;
                    while start.elapsed() < time {
                        n += 1;
                        if let Err(error) = work(&session, n) {
                            ensure!(is_retryable(&error), "node {id}: {error}");
                            // A failed transaction block has to be left; outside of one this only warns.
                            session.run("ROLLBACK")?;
                        }
                    }
                    Ok(())
                }));
            }
        }
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a writer"))
    })
}

/// Node 2 holds the row without committing; the transaction of node 1 waits for it or loses, and
/// it is not applied half.
fn conflict_with_a_lock_holder(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_hold(id int PRIMARY KEY, v int); INSERT INTO x_hold VALUES (1, 0)")?;
    let (holder, writer) = (a.by_votes(2)?, a.by_votes(1)?);
    holder.run("BEGIN; SELECT * FROM x_hold FOR UPDATE")?;
    let (written, ()) = Arena::both(
        || writer.run("UPDATE x_hold SET v = v + 1").map(drop),
        || {
            // The holder goes on as soon as somebody waits for it, or after a while.
            let watcher = a.on(2).expect("node 2 answers");
            let start = Instant::now();
            let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
            while start.elapsed() < Duration::from_secs(2)
                && watcher.one(waiting).is_ok_and(|n| n == "0")
            {}
            let _ = holder.run("ROLLBACK");
        },
    );
    let expected = match written {
        Ok(()) => "1",
        Err(error) => {
            ensure!(is_retryable(&error), "{error}");
            "0"
        }
    };
    a.expect("SELECT v FROM x_hold", expected)
}

/// Rows 1 then 2 here, 2 then 1 there: without detection both would wait for ever.
fn opposite_order_on_two_nodes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE x_opp(id int PRIMARY KEY, v int); INSERT INTO x_opp VALUES (1, 0), (2, 0)",
    )?;
    let mut won = 0;
    for _ in 0..20 {
        let outcomes = race(
            a,
            "UPDATE x_opp SET v = v + 1 WHERE id = 1; UPDATE x_opp SET v = v + 1 WHERE id = 2",
            "UPDATE x_opp SET v = v + 1 WHERE id = 2; UPDATE x_opp SET v = v + 1 WHERE id = 1",
        )?;
        retryable_losers(&outcomes)?;
        won += winners(&outcomes);
        a.expect(
            "SELECT v = {} FROM x_opp WHERE id = 1".replace("{}", &won.to_string()).as_str(),
            "t",
        )?;
    }
    ensure!(won >= 10, "only {won} of 20 deadlocks had a winner");
    Ok(())
}

/// The conflict is known when both are announced: far below deadlock_timeout (1 s).
fn deadlock_is_resolved_at_once(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE x_fast(id int PRIMARY KEY, v int); INSERT INTO x_fast VALUES (1, 0), (2, 0)",
    )?;
    let mut times = Vec::new();
    for _ in 0..20 {
        let (outcomes, time) = timed_race(
            a,
            "UPDATE x_fast SET v = v + 1 WHERE id = 1; UPDATE x_fast SET v = v + 1 WHERE id = 2",
            "UPDATE x_fast SET v = v + 1 WHERE id = 2; UPDATE x_fast SET v = v + 1 WHERE id = 1",
        )?;
        times.push(time);
        retryable_losers(&outcomes)?;
    }
    times.sort_unstable();
    ensure!(times[10] < Duration::from_millis(100), "median {:?}", times[10]);
    // A busy machine may stall one of them.
    ensure!(
        times[18] < Duration::from_millis(900),
        "slowest {:?}: that looks like a timeout",
        &times[18..]
    );
    Ok(())
}

fn three_node_deadlock(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_ring(id int PRIMARY KEY, v int); INSERT INTO x_ring VALUES (1, 0), (2, 0), (3, 0)")?;
    let mut won = 0;
    for _ in 0..10 {
        let sessions: Vec<Session> =
            a.ids().into_iter().map(|id| a.by_votes(id)).collect::<Result<_>>()?;
        for (session, id) in sessions.iter().zip(1..) {
            let next = id % 3 + 1;
            session.run(&format!("BEGIN; UPDATE x_ring SET v = v + 1 WHERE id = {id}; UPDATE x_ring SET v = v + 1 WHERE id = {next}"))?;
        }
        let start = Instant::now();
        let outcomes: Vec<Result<(), SqlError>> = std::thread::scope(|scope| {
            let threads: Vec<_> =
                sessions.iter().map(|s| scope.spawn(|| s.run("COMMIT").map(drop))).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        ensure!(start.elapsed() < Duration::from_secs(2), "it took {:?}", start.elapsed());
        retryable_losers(&outcomes)?;
        won += winners(&outcomes);
        a.expect("SELECT sum(v) FROM x_ring", &(2 * won).to_string())?;
    }
    ensure!(won > 0, "nobody ever won");
    Ok(())
}

/// The apply of T1 on node 2 waits for L, which is not committing but waits for a row of T2 on
/// node 2; T2 waits for the vote of node 1, where its apply waits for T1.
fn unannounced_transaction_in_the_cycle(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_chain(id int PRIMARY KEY, v int); INSERT INTO x_chain VALUES (1, 0), (2, 0), (3, 0)")?;
    for _ in 0..5 {
        let (t1, t2, l) = (a.by_votes(1)?, a.by_votes(2)?, a.by_votes(2)?);
        t1.run("BEGIN; UPDATE x_chain SET v = v + 1 WHERE id IN (1, 3)")?;
        t2.run("BEGIN; UPDATE x_chain SET v = v + 1 WHERE id IN (2, 3)")?;
        l.run("BEGIN; UPDATE x_chain SET v = v + 1 WHERE id = 1")?;
        let start = Instant::now();
        let (first, (second, third)) = Arena::both(
            || t1.run("COMMIT").map(drop),
            || {
                Arena::both(
                    || t2.run("COMMIT").map(drop),
                    || l.run("UPDATE x_chain SET v = v + 1 WHERE id = 2; COMMIT").map(drop),
                )
            },
        );
        ensure!(start.elapsed() < Duration::from_secs(10), "it took {:?}", start.elapsed());
        retryable_losers(&[first, second, third])?;
        drop((t1, t2, l));
        a.same("SELECT string_agg(v::text, ' ' ORDER BY id) FROM x_chain")?;
    }
    Ok(())
}

/// A load on few rows from all nodes goes on: every second something is committed.
fn hot_rows_on_three_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_hot(id int PRIMARY KEY, v int); INSERT INTO x_hot SELECT g, 0 FROM generate_series(1, 100) g")?;
    let seconds: Vec<AtomicU64> = (0..6).map(|_| AtomicU64::new(0)).collect();
    let start = Instant::now();
    storm(a, 4, Duration::from_secs(5), |session, n| {
        let row = (n * 7919) % 100 + 1;
        let answer = session.run(&format!("UPDATE x_hot SET v = v + 1 WHERE id = {row}"));
        if answer.is_ok() {
            let second = usize::try_from(start.elapsed().as_secs()).unwrap_or(5).min(5);
            seconds[second].fetch_add(1, Ordering::Relaxed);
        }
        answer.map(drop)
    })?;
    let each: Vec<u64> = seconds.iter().map(|n| n.load(Ordering::Relaxed)).collect();
    // A busy machine may take one of them.
    let idle = each[..5].iter().filter(|n| **n == 0).count();
    ensure!(idle <= 1, "commits per second: {each:?}");
    let total: u64 = each.iter().sum();
    a.expect("SELECT sum(v) FROM x_hot", &total.to_string())
}

/// Two transactions of node 3 that do not conflict. On node 1 the second one waits for a client that
/// waits for the first one, on node 2 the first one for a client that waits for the second one: no
/// server sees the circle.
fn circle_through_clients_of_two_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_circle(id int PRIMARY KEY, v int); INSERT INTO x_circle SELECT g, 0 FROM generate_series(1, 4) g")?;
    let update = |id: i32| format!("UPDATE x_circle SET v = v + 1 WHERE id = {id}");
    let sessions = [1, 2, 3, 3]
        .map(|node| a.by_votes(node).map(|session| session.patience(Duration::from_secs(20))));
    let [one, two, first, second] = sessions;
    let (one, two, first, second) = (one?, two?, first?, second?);
    one.run(&format!("BEGIN; {}", update(3)))?;
    two.run(&format!("BEGIN; {}", update(4)))?;
    first.run(&format!("BEGIN; {}; {}", update(1), update(4)))?;
    second.run(&format!("BEGIN; {}; {}", update(2), update(3)))?;
    let commit = |session: &Session| session.run("COMMIT").map(drop);
    let blocked =
        "SELECT (SELECT count(*) FROM pg_prepared_xacts) || ' prepared, ' || count(*) || ' waiting'
        FROM pg_stat_activity WHERE backend_type LIKE 'mtm-%' AND wait_event_type = 'Lock'";
    let outcomes = std::thread::scope(|scope| {
        let others = [scope.spawn(|| commit(&first)), scope.spawn(|| commit(&second))];
        for id in [1, 2] {
            until("one is prepared, the other one waits", Duration::from_secs(20), || {
                Ok((a.on(id)?.one(blocked)? == "1 prepared, 1 waiting").then_some(()))
            })?;
        }
        let own = |session: &Session, id: i32| {
            session.run(&update(id)).and_then(|_| session.run("COMMIT")).map(drop)
        };
        let (x, y) = Arena::both(|| own(&one, 1), || own(&two, 2));
        let others = others.map(|thread| thread.join().expect("no panic in a client"));
        anyhow::Ok(others.into_iter().chain([x, y]).collect::<Vec<_>>())
    })?;
    retryable_losers(&outcomes)?;
    // Each of them has updated two rows.
    a.expect("SELECT sum(v) FROM x_circle", &(2 * winners(&outcomes)).to_string())
}

/// Transfers in random order between few accounts: money is neither made nor lost.
fn bank_transfers(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_bank(id int PRIMARY KEY, v int CHECK (v >= 0)); INSERT INTO x_bank SELECT g, 1000 FROM generate_series(1, 20) g")?;
    storm(a, 2, Duration::from_secs(4), |session, n| {
        let (from, to) = ((n * 13) % 20 + 1, (n * 29 + 7) % 20 + 1);
        session.run(&format!(
            "BEGIN; UPDATE x_bank SET v = v - 1 WHERE id = {from}; UPDATE x_bank SET v = v + 1 WHERE id = {to}; COMMIT"
        ))?;
        Ok(())
    })?;
    a.expect("SELECT sum(v) FROM x_bank", "20000")
}

/// Readers never see half a transfer, on any node, while transfers go on.
fn sum_is_constant_in_every_snapshot(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_sum(id int PRIMARY KEY, v int); INSERT INTO x_sum SELECT g, 100 FROM generate_series(1, 50) g")?;
    storm(a, 2, Duration::from_secs(4), |session, n| {
        if n % 2 == 0 {
            let sum = session.one("SELECT sum(v) FROM x_sum")?;
            assert_eq!(sum, "5000", "a reader saw half a transfer");
            return Ok(());
        }
        let (from, to) = ((n * 13) % 50 + 1, (n * 29 + 7) % 50 + 1);
        session.run(&format!(
            "BEGIN; UPDATE x_sum SET v = v - 1 WHERE id = {from}; UPDATE x_sum SET v = v + 1 WHERE id = {to}; COMMIT"
        ))?;
        Ok(())
    })?;
    a.expect("SELECT sum(v) FROM x_sum", "5000")
}

/// A cancel during COMMIT: either it came too late and the row is everywhere, or it is nowhere.
///
/// Any server that logs how long the statement took looks for a cancel once more behind that line, and reports
/// as failed what is committed. That moment is short: hardly any cancel meets it.
fn cancel_while_committing(a: &Arena) -> Result<()> {
    const FEW: usize = 5;
    let mut met = 0;
    a.run(1, "CREATE TABLE x_cancel(id int PRIMARY KEY)")?;
    for id in 1..=60 {
        // A late cancel hits whatever its session does then: no session is used twice.
        let session = a.on(1)?;
        let canceller = session.canceller();
        // Whatever the server logs about the commit must not take the cancel for its own.
        session.run("SET log_min_duration_statement = 0")?;
        session.run(&format!("BEGIN; INSERT INTO x_cancel VALUES ({id})"))?;
        let (outcome, _) = Arena::both(
            || session.run("COMMIT").map(drop),
            || {
                // From "before it began" to "when it is long over".
                std::thread::sleep(Duration::from_micros(100 * (id % 20)));
                canceller.cancel()
            },
        );
        let there = match outcome {
            Ok(()) => "1",
            Err(error) => {
                ensure!(["57014", "40001"].contains(&error.state.as_str()), "{error}");
                "0"
            }
        };
        super::compare::nothing_prepared(a)?;
        let rows = format!("SELECT count(*) FROM x_cancel WHERE id = {id}");
        let warned = |notice: &String| notice.contains("canceling the wait for other nodes");
        if session.notices().iter().any(warned) {
            // It is committed, and the others were not waited for.
            until("every node has what was committed", Duration::from_secs(20), || {
                a.expect(&rows, there).map(Some)
            })?;
        } else if a.same(&rows)? != there {
            ensure!(there == "0", "row {id} is gone, but its commit was acknowledged");
            met += 1;
        }
    }
    ensure!(met <= FEW, "{met} of 60 commits were reported as canceled");
    Ok(())
}

/// A session stands still while its commit is decided, and keeps its locks. Who builds on that commit elsewhere waits
/// for them. If the two were taken for rivals, it would lose every other time.
fn nobody_loses_against_what_is_committed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // Slots of other checks would keep the decision from leaving without the session.
    let own = Arena::new(a.cluster.another("after", &[])?);
    own.run(
        1,
        "CREATE TABLE x_after(id int PRIMARY KEY, v int); INSERT INTO x_after VALUES (1, 0)",
    )?;
    let mut rounds = 0;
    for _ in 0..10 {
        while !follows_a_stopped_commit(&own, rounds * 2)? {
            rounds += 1;
            ensure!(rounds < 20, "no decision leaves while its session stands still");
        }
        rounds += 1;
    }
    own.expect("SELECT v FROM x_after", &(rounds * 2).to_string())?;
    own.cluster.destroy()
}

/// Two updates of a row that has the value `before`; `false` if the first one took too long for an early decision.
fn follows_a_stopped_commit(a: &Arena, before: u32) -> Result<bool> {
    const UPDATE: &str = "BEGIN; UPDATE x_after SET v = v + 1 WHERE id = 1; COMMIT";
    const WITHIN: Duration = Duration::from_secs(20);
    let waits = |node: usize, how_long: &str| -> Result<bool> {
        let query = format!("SELECT FROM pg_locks WHERE waitstart < now() - interval '{how_long}'");
        Ok(!a.run(node, &query)?.is_empty())
    };
    let (first, second, holder) = (a.by_votes(1)?, a.by_votes(2)?, a.by_votes(3)?);
    let pid = first.backend()?;
    let goes_on = || kill(Pid::from_raw(pid), Signal::SIGCONT);
    holder.run("BEGIN; SELECT FROM x_after FOR UPDATE")?;
    let follow = || -> Result<bool> {
        until("node 3 cannot vote", WITHIN, || Ok(waits(3, "0")?.then_some(())))?;
        stop_at_rest(a, 1, [pid])?;
        holder.run("ROLLBACK")?;
        let is_seen =
            || Ok((a.ask(2, "SELECT v FROM x_after")? != before.to_string()).then_some(()));
        if until("node 2 has the commit", WITHIN / 10, is_seen).is_err() {
            return Ok(false);
        }
        std::thread::scope(|scope| {
            let follower = scope.spawn(|| second.run(UPDATE));
            let waited = until("the second one waits on node 1", WITHIN, || {
                Ok((follower.is_finished() || waits(1, "50 ms")?).then_some(()))
            });
            goes_on()?;
            follower.join().expect("no panic")?;
            waited.map(|()| true)
        })
    };
    let (committed, (followed, _)) = Arena::both(|| first.run(UPDATE), || (follow(), goes_on()));
    committed?;
    let followed = followed?;
    if !followed {
        second.run(UPDATE)?;
    }
    Ok(followed)
}

/// On two nodes the only worker waits for a session whose own transaction waits for the other node's worker.
fn while_all_workers_are_busy(a: &Arena) -> Result<()> {
    const WITHIN: Duration = Duration::from_secs(20);
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // A third node would end most of these circles.
    let set = [("multimaster.max_workers", "1")];
    let own = Arena::new(a.cluster.beside("busy", Kind::Multimaster, 2, &set)?);
    own.run(
        1,
        "CREATE TABLE x_busy(id int PRIMARY KEY, v int, pad text); ALTER TABLE x_busy ALTER pad SET STORAGE EXTERNAL;
         INSERT INTO x_busy VALUES (1, 0), (2, 0), (3, 0), (4, 0)",
    )?;
    let update = |node: usize, row: usize| -> Result<Session> {
        let session = own.by_votes(node)?.patience(WITHIN);
        // Those that are to queue are too large for the receiver itself.
        let pad = "CASE WHEN id > 2 THEN repeat('x', 9000) END";
        session
            .run(&format!("BEGIN; UPDATE x_busy SET v = v + 1, pad = {pad} WHERE id = {row}"))?;
        Ok(session)
    };
    let commit = |[one, two]: &[Session; 2]| -> [Result<(), SqlError>; 2] {
        Arena::both(|| one.run("COMMIT").map(drop), || two.run("COMMIT").map(drop)).into()
    };
    let (holders, rivals) = ([update(1, 1)?, update(2, 2)?], [update(2, 1)?, update(1, 2)?]);
    let commit_holders = || -> Result<_> {
        let waits = "SELECT count(*) FROM pg_locks WHERE waitstart < now() - interval '50 ms'";
        until("both workers wait", WITHIN, || {
            Ok((own.ask(1, waits)? == "1" && own.ask(2, waits)? == "1").then_some(()))
        })?;
        let queued = [update(1, 3)?, update(2, 4)?];
        let (queued, held) = Arena::both(
            || commit(&queued),
            || {
                until("two more wait for them", WITHIN, || {
                    let known = |node| own.ask(node, "SELECT count(*) FROM mtm.undecided");
                    Ok((known(1)? == "4" && known(2)? == "4").then_some(()))
                })
                .map(|()| commit(&holders))
            },
        );
        Ok(queued.into_iter().chain(held?))
    };
    let (first, second) = Arena::both(|| commit(&rivals), commit_holders);
    let outcomes: Vec<_> = first.into_iter().chain(second?).collect();
    retryable_losers(&outcomes)?;
    own.expect("SELECT sum(v) FROM x_busy", &winners(&outcomes).to_string())?;
    own.cluster.destroy()
}
