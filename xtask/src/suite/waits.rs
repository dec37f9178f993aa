//! Nobody stands still: circles of waiting end at once, and sessions wait for other nodes no longer
//! than their timeouts say.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::raw_client::RawClient;
use super::row_waits::{table, while_shows};
use crate::cluster::Kind;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

checks!("waits":
    catalog_wanted_exclusively,
    index_build_and_schema_change,
    opposite_orders_of_one_node,
    equal_rows_of_one_node,
    lock_timeout_counts_on_other_nodes,
    lock_timeout_is_for_locks_only,
    a_late_answer_is_no_lock,
    statement_timeout_ends_a_commit,
    also_one_that_describes_a_view,
    also_the_last_one_of_a_procedure,
    but_only_as_the_server_counts,
);

/// Two transactions of node 1 that meet on the other nodes only, and there in different orders: on node
/// 2 the second one waits for the first one, on node 3 the other way round.
fn opposite_orders_of_one_node(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_order(id int PRIMARY KEY);
        CREATE FUNCTION w_meet(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE SET multimaster.advisory_locks = off AS $$ BEGIN
            IF current_setting('session_replication_role') = 'replica' THEN
                PERFORM pg_advisory_xact_lock(id);
                PERFORM pg_advisory_xact_lock(4711);
            END IF;
            RETURN id;
        END $$;
        CREATE INDEX ON w_order(w_meet(id))",
    )?;
    let mut there = 0;
    // Both have waited at their gates, and for long enough to give way at once. Whether both do is drawn by lot.
    for round in 0..40 {
        if there >= 3 {
            break;
        }
        let ids = [2 * round + 1, 2 * round + 2];
        // Who comes second on which node.
        let later = [(2, ids[1]), (3, ids[0])];
        let gates = later.map(|(node, id)| {
            let gate = a.on(node)?;
            gate.run(&format!("SELECT pg_advisory_lock({id})"))?;
            anyhow::Ok(gate)
        });
        let gates = gates.into_iter().collect::<Result<Vec<_>>>()?;
        let insert = |id: i32| {
            let session = a.on(1)?.patience(Duration::from_secs(20));
            session.run("SET multimaster.statement_retries = 0")?;
            anyhow::Ok(session.run(&format!("INSERT INTO w_order VALUES ({id})")).map(drop))
        };
        let (outcomes, time) = std::thread::scope(|scope| {
            let threads = ids.map(|id| scope.spawn(move || insert(id)));
            for (node, id) in later {
                // On one server nobody meets anybody, and the row is there.
                let first = format!(
                    "SELECT EXISTS (SELECT FROM pg_locks WHERE objid = 4711 AND granted) \
                     OR EXISTS (SELECT FROM w_order WHERE id = {id})"
                );
                until("the first one is there", Duration::from_secs(20), || {
                    Ok((a.on(node)?.one(&first)? == "t").then_some(()))
                })?;
            }
            let start = Instant::now();
            drop(gates);
            let outcomes = threads.map(|thread| thread.join().expect("no panic in a client"));
            anyhow::Ok((outcomes, start.elapsed()))
        })?;
        ensure!(time < Duration::from_secs(5), "it took {time:?}");
        let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
        for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
            ensure!(is_retryable(error), "{error}");
        }
        let won = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        there += won;
    }
    ensure!(there >= 3, "only {there} went on");
    a.expect("SELECT count(*) FROM w_order", &there.to_string())
}

/// A queue without a key, emptied by several sessions of one node.
fn equal_rows_of_one_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_queue(job text); INSERT INTO w_queue SELECT 'same' FROM generate_series(1, 200)")?;
    let take = "DELETE FROM w_queue WHERE ctid = (SELECT ctid FROM w_queue LIMIT 1 FOR UPDATE SKIP LOCKED)";
    let work = || -> Result<()> {
        let session = a.on(1)?.patience(Duration::from_secs(20));
        for _ in 0..50 {
            while let Err(error) = session.run(take) {
                ensure!(is_retryable(&error), "{error}");
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a worker"))
    })?;
    a.expect("SELECT count(*) FROM w_queue", "0")
}

/// A session on node 2 that reads the table and does nothing more.
fn reader(a: &Arena, table: &str) -> Result<Session> {
    let reader = a.on(2)?;
    reader.run(&format!("BEGIN; SELECT count(*) FROM {table}"))?;
    Ok(reader)
}

/// How `statement` ends in a session of node 1 with this setting, and how long that takes.
fn with(a: &Arena, setting: &str, statement: &str) -> Result<(Result<(), SqlError>, Duration)> {
    let session = a.on(1)?.patience(Duration::from_secs(30));
    session.run(&format!("SET {setting}"))?;
    let start = Instant::now();
    let outcome = session.run(statement).map(drop);
    Ok((outcome, start.elapsed()))
}

fn refusal(outcome: &Result<(), SqlError>) -> String {
    outcome.as_ref().err().map_or_else(|| "done".into(), |e| format!("{}: {}", e.state, e.message))
}

/// A migration gives up when its `lock_timeout` says so, and readers of all nodes go on.
fn lock_timeout_counts_on_other_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_lock(id int PRIMARY KEY)")?;
    let open = reader(a, "w_lock")?;
    let change = "ALTER TABLE w_lock ADD COLUMN n int";
    let (outcome, time) = with(a, "lock_timeout = '500ms'", change)?;
    let refused = refusal(&outcome);
    ensure!(refused == "55P03: canceling statement due to lock timeout", "{refused}");
    let range = Duration::from_millis(450)..Duration::from_secs(5);
    ensure!(range.contains(&time), "it took {time:?}");
    until("readers go on", Duration::from_secs(5), || {
        for id in a.ids() {
            a.run(id, "SET lock_timeout = '1s'; SELECT count(*) FROM w_lock")?;
        }
        Ok(Some(()))
    })?;
    open.run("COMMIT")?;
    let columns =
        "SELECT count(*) FROM pg_attribute WHERE attrelid = 'w_lock'::regclass AND attnum > 0";
    a.expect(columns, "1")?;
    with(a, "lock_timeout = '5s'", change)?.0?;
    a.expect(columns, "2")
}

/// What takes long without waiting for a lock is no lock's fault.
fn lock_timeout_is_for_locks_only(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_large(id int PRIMARY KEY, t text)")?;
    let insert = "INSERT INTO w_large SELECT g, repeat('x', 200) FROM generate_series(1, 50000) g";
    with(a, "lock_timeout = '20ms'", insert)?.0?;
    a.expect("SELECT count(*) FROM w_large", "50000")
}

/// `statement_timeout` counts from the statement's begin to its answer, COMMIT included.
fn statement_timeout_ends_a_commit(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_statement(id int PRIMARY KEY)")?;
    let open = reader(a, "w_statement")?;
    let change = "ALTER TABLE w_statement ADD COLUMN n int";
    for statement in [change.to_owned(), format!("BEGIN; {change}; COMMIT")] {
        let (outcome, time) = with(a, "statement_timeout = '500ms'", &statement)?;
        let refused = refusal(&outcome);
        ensure!(refused == "57014: canceling statement due to statement timeout", "{refused}");
        let range = Duration::from_millis(450)..Duration::from_secs(5);
        ensure!(range.contains(&time), "it took {time:?}");
    }
    open.run("COMMIT")?;
    with(a, "statement_timeout = '20s'", change)?.0?;
    a.expect("SELECT count(n) FROM w_statement", "0")
}

/// The server does that by a query, after it has stopped its own clock.
fn also_one_that_describes_a_view(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE VIEW w_described AS SELECT 1 AS n")?;
    let (writer, reader) = (a.by_votes(1)?.patience(Duration::from_secs(20)), a.on(2)?);
    writer.run("BEGIN; CREATE OR REPLACE VIEW w_described AS SELECT 2 AS n")?;
    reader.run("BEGIN; TABLE w_described")?;
    writer.run("SET LOCAL statement_timeout = '500ms'")?;
    let refused = writer.refused("COMMIT")?;
    ensure!(refused.state == "57014", "{refused}");
    reader.run("COMMIT")?;
    a.expect("TABLE w_described", "1")
}

/// Who waits for a catalog exclusively keeps the streams from reading it, and would wait for ever for
/// a schema change that can only be committed when it is read.
fn catalog_wanted_exclusively(a: &Arena) -> Result<()> {
    let writer = a.on(1)?;
    // A query keeps its lock on the catalog; the schema change alone does not.
    writer
        .run("BEGIN; CREATE TABLE w_catalog(id int PRIMARY KEY); SELECT FROM pg_class LIMIT 1")?;
    // In its own database it would need the catalog, too.
    let (vacuum, watcher) = (a.on(1)?, a.cluster.node(1)?.connect_as("postgres", "xtask")?);
    let pid = vacuum.backend()?;
    let (wanted, made) = Arena::both(
        || vacuum.run("VACUUM FULL pg_catalog.pg_class"),
        || -> Result<()> {
            let query = format!("SELECT count(*) FROM pg_locks WHERE pid = {pid} AND NOT granted");
            until("it waits", Duration::from_secs(20), || {
                Ok((watcher.one(&query)? == "1").then_some(()))
            })?;
            Ok(writer.run("COMMIT").map(drop)?)
        },
    );
    made?;
    if let Err(error) = wanted {
        ensure!(error.state == "57014", "{error}");
    }
    a.expect("SELECT count(*) FROM w_catalog", "0")
}

/// An index build and a schema change on node 3 wait for a writer on node 2, and the schema change for
/// the index build. The writer's rows, when they come to node 3, must not wait for either.
fn index_build_and_schema_change(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_index(id int PRIMARY KEY, v int); INSERT INTO w_index VALUES (1, 1)")?;
    let writer = a.on(2)?;
    writer.run("BEGIN; UPDATE w_index SET v = 2")?;
    let (builder, changer) = (a.on(3)?, a.on(3)?);
    let waits = |node: usize, what: &str, query: &str| {
        until(what, Duration::from_secs(20), || Ok((a.ask(node, query)? != "0").then_some(())))
    };
    std::thread::scope(|scope| -> Result<()> {
        let built =
            scope.spawn(|| builder.run("CREATE INDEX CONCURRENTLY w_index_v ON w_index(v)"));
        waits(
            2,
            "the build waits for the writer",
            "SELECT count(*) FROM pg_locks WHERE locktype = 'virtualxid' AND NOT granted",
        )?;
        let changed = scope.spawn(|| changer.run("ALTER TABLE w_index ADD COLUMN w int"));
        waits(
            2,
            "the schema change waits, too",
            "SELECT greatest(count(*) - 1, 0) FROM pg_locks WHERE NOT granted",
        )?;
        writer.run("COMMIT")?;
        for ended in [built.join(), changed.join()] {
            let ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            if let Err(error) = ended {
                ensure!(is_retryable(&error), "{error}");
            }
        }
        Ok(())
    })?;
    a.run(1, "UPDATE w_index SET v = 3")?;
    a.expect("SELECT v FROM w_index", "3")
}

/// Monitors take the wait event `Lock` for contention, and so do checks.
fn a_late_answer_is_no_lock(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let patient = [("multimaster.heartbeat_recv_timeout", "60s")];
    let own = Arena::new(a.cluster.another("late", &patient)?);
    table(&own, "w_late")?;
    let (session, slow) = (own.on(1)?, own.cluster.node(3)?);
    for takes in ["SELECT FROM w_late FOR UPDATE", "SELECT pg_advisory_xact_lock(1)", "LOCK w_late"]
    {
        // The session has its proxies, and the table is not its node's alone.
        session.run("BEGIN; LOCK w_late; COMMIT")?;
        own.run(3, "UPDATE w_late SET v = v + 1")?;
        own.same("SELECT sum(v) FROM w_late")?;
        session.run("BEGIN")?;
        slow.freeze();
        let waits = "wait_event_type = 'Extension' AND query_start < now() - interval '200 ms'";
        while_shows(&own, (1, waits), &session, takes, || {
            slow.thaw();
            Ok(())
        })??;
        session.run("COMMIT")?;
    }
    own.cluster.destroy()
}

fn also_the_last_one_of_a_procedure(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "w_procedure")?;
    let (holder, client) = (super::failing::admin(a, 2)?, a.by_votes(1)?);
    holder.run("BEGIN; LOCK w_procedure")?;
    client.run("SET statement_timeout = '500ms'")?;
    for end in ["COMMIT", "ROLLBACK"] {
        let code = format!("DO $$ BEGIN {end}; INSERT INTO w_procedure VALUES (11); END $$");
        let ended = client.execute(&code, &[]);
        ensure!(ended.as_ref().is_err_and(|error| error.state == "57014"), "{code}: {ended:?}");
    }
    Ok(())
}

/// Its clock does not run between statements, nor after it has rung; a statement does not change its own limit.
fn but_only_as_the_server_counts(a: &Arena) -> Result<()> {
    // Too many for the votes to be there at the first look.
    const WRITE: &str = "INSERT INTO w_counted SELECT generate_series(1, 2000)";
    a.run(1, "CREATE TABLE w_counted(id int)")?;
    let session = a.on(1)?;
    for (limit, script) in [
        (
            "2s",
            format!(
                "SET statement_timeout = 0; {WRITE}; SELECT pg_sleep(2); SET statement_timeout = '2s'"
            ),
        ),
        ("60s", format!("DO $$ BEGIN SET LOCAL statement_timeout = 1; {WRITE}; END $$")),
        (
            "1s",
            format!(
                "DO $$ BEGIN PERFORM pg_sleep(60); EXCEPTION WHEN query_canceled THEN {WRITE}; END $$"
            ),
        ),
    ] {
        session.run(&format!("SET statement_timeout = '{limit}'"))?;
        session.run(&script)?;
    }
    session.run("SET statement_timeout = '1s'")?;
    let holder = a.cluster.node(a.ids().len())?.connect_as(crate::server::DATABASE, "mtm_admin")?;
    if a.cluster.kind == Kind::Multimaster {
        holder.run("BEGIN; LOCK w_counted")?;
        let held = "BEGIN; INSERT INTO w_counted VALUES (0); DECLARE c CURSOR WITH HOLD FOR SELECT; COMMIT";
        super::value_waits::fails(&session, held, "57014")?;
        holder.run("ROLLBACK")?;
    }
    let (port, patience) = (a.cluster.node(1)?.port, Duration::from_secs(20));
    let mut client = RawClient::connect(port, &["statement_timeout", "5s"], patience)?;
    client.send(Some(b'P'), format!("\0{WRITE}\0\0\0").as_bytes())?;
    for (kind, body) in [(b'B', &[0; 8][..]), (b'E', &[0; 5]), (b'H', b"")] {
        client.send(Some(kind), body)?;
    }
    client.until(b'C')?;
    std::thread::sleep(Duration::from_secs(5));
    client.send(Some(b'S'), b"")?;
    client.until(b'Z')?;
    a.expect("SELECT count(*) FROM w_counted", "8000")
}
