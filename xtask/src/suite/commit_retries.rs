//! A commit that is under way when a node leaves is tried again by its server (specs/adr/0309).

use super::arena::Arena;
use super::checks;
use super::failover::all_online;
use crate::session::SqlError;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

checks!("commit_retries": clients_do_not_notice_a_lost_node, nor_one_that_returns_slowly);

const WITHIN: Duration = Duration::from_secs(60);

/// Transactions of each kind, and the SQLSTATE of those that cannot be tried again.
const TRANSACTIONS: [(&str, &str); 7] = [
    ("INSERT INTO cr_log VALUES (1, 'no key tells that it is there twice')", ""),
    ("UPDATE cr_counter SET n = n + 1", ""),
    (
        "INSERT INTO cr_log VALUES (3, ''); SAVEPOINT a; INSERT INTO cr_log VALUES (30, ''); ROLLBACK TO a;
         SAVEPOINT b; INSERT INTO cr_log SELECT 3, string_agg(md5(g::text), '') FROM generate_series(1, 500) g",
        "",
    ),
    ("CREATE TABLE cr_new (id int PRIMARY KEY); INSERT INTO cr_new VALUES (4); NOTIFY cr", ""),
    ("SET multimaster.commit_retries = 0; INSERT INTO cr_log VALUES (5, '')", "40001"),
    // Its rows are gone from the walsenders, unless these have begun anew.
    ("INSERT INTO cr_large SELECT 6, repeat('x', 100) FROM generate_series(1, 2000)", "40001"),
    ("INSERT INTO cr_large SELECT 7, repeat('x', 100) FROM generate_series(1, 30000)", "40001"),
];

fn clients_do_not_notice_a_lost_node(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cr_log (kind int, v text); CREATE TABLE cr_large (LIKE cr_log);
         CREATE TABLE cr_counter (id int PRIMARY KEY, n int); INSERT INTO cr_counter VALUES (1, 0);
         CREATE TABLE cr_gate (id int)",
    )?;
    let answers = commit_while_node_3_is_lost(a)?;
    let mut large = 0;
    for ((sql, state), answer) in TRANSACTIONS.iter().zip(&answers) {
        match answer {
            Err(error) => ensure!(error.state == *state, "{sql}: {error}"),
            Ok(()) if sql.contains("cr_large") => {
                large += if sql.contains("30000") { 30000 } else { 2000 }
            }
            Ok(()) => ensure!(state.is_empty(), "{sql} was tried again"),
        }
    }
    // The origin finds both names of each in its log, and the lost node has promised none or the first.
    a.cluster.node(1)?.kill()?;
    for id in [1, 3] {
        a.cluster.node(id)?.start()?;
    }
    all_online(a)?;
    a.expect("SELECT string_agg(kind::text, ' ' ORDER BY kind) FROM cr_log", "1 3 3")?;
    a.expect("SELECT n, (SELECT sum(id) FROM cr_new) FROM cr_counter", "1,4")?;
    a.expect("SELECT count(*) FROM cr_large", &large.to_string())
}

/// What the clients of node 1 are told. Node 3 does not vote, since a lock there is in the way of all of them.
fn commit_while_node_3_is_lost(a: &Arena) -> Result<Vec<Result<(), SqlError>>> {
    let mut clients = Vec::new();
    for (sql, _) in TRANSACTIONS {
        let client = a.on(1)?.patience(WITHIN);
        client.run(&format!("BEGIN; INSERT INTO cr_gate VALUES (1); {sql}"))?;
        clients.push(client);
    }
    let holder = super::failing::admin(a, 3)?;
    holder.run("BEGIN; LOCK cr_gate")?;
    let waiting =
        "SELECT count(*) FROM pg_locks WHERE relation = 'cr_gate'::regclass AND NOT granted";
    std::thread::scope(|scope| {
        let mut commits = Vec::new();
        // One after the other, so that none goes with a group.
        let waited = clients.into_iter().try_for_each(|client| {
            commits.push(scope.spawn(move || client.run("COMMIT").map(drop)));
            until("it waits on node 3", WITHIN, || {
                Ok((holder.one(waiting)? == commits.len().to_string()).then_some(()))
            })
        });
        // Killed one after the other, the holder would let go while a worker can still vote.
        a.cluster.node(3)?.freeze();
        a.cluster.node(3)?.kill()?;
        let answers = commits.into_iter().map(|one| one.join().expect("no panic in a client"));
        let answers = answers.collect();
        waited.map(|()| answers)
    })
}

/// What is under way when a node joins is settled when that one is online, or left out again. All other commits wait
/// for that, too.
fn nor_one_that_returns_slowly(a: &Arena) -> Result<()> {
    let three = a.cluster.node(3)?;
    a.run(
        1,
        &format!(
            "CREATE FUNCTION cr_slow(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
               PERFORM pg_sleep(8) WHERE current_setting('port') = '{}'; RETURN n; END $$;
             CREATE TABLE cr_missed(id int PRIMARY KEY); CREATE INDEX ON cr_missed(cr_slow(id));
             CREATE TABLE cr_under_way(id int PRIMARY KEY)",
            three.port
        ),
    )?;
    three.kill()?;
    super::failover::go_on_without(a, 3)?;
    // So little log is missing that it tries after a minute, slow as it is. It is given up after ten seconds.
    for id in 0..10 {
        a.run(1, &format!("INSERT INTO cr_missed VALUES ({id})"))?;
    }
    let (client, holder) = (a.on(1)?.patience(3 * WITHIN), super::failing::admin(a, 2)?);
    holder.run("BEGIN; LOCK cr_under_way")?;
    let (committed, joined) = Arena::both(
        || client.run("BEGIN; INSERT INTO cr_under_way VALUES (1); COMMIT"),
        move || {
            let says =
                |query| until(query, 2 * WITHIN, || Ok((holder.one(query)? == "t").then_some(())));
            let waits = says("SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)");
            let began = Instant::now();
            three.start()?;
            waits.and_then(|()| says("SELECT 3 = ANY (gen_members) FROM mtm.status()"))?;
            ensure!(
                began.elapsed() > WITHIN / 2,
                "node 3 has asked before it had replayed anything"
            );
            Ok(())
        },
    );
    super::failing::all_are_online(a)?;
    joined?;
    committed?;
    a.expect("TABLE cr_under_way", "1")?;
    a.run(1, "DROP TABLE cr_missed").map(drop)
}
