//! A statement finds what a client was told of on another node before, whatever reads (specs/adr/0123).

use super::arena::Arena;
use super::checks;
use crate::cluster::{Cluster, Kind};
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("fresh_reads":
    queries,
    parameters,
    prepared_statements,
    changes_of_rows,
    inserted_rows,
    one_snapshot_of_a_transaction,
    serializable_transactions,
    tables_copied_out,
    stable_functions,
    queries_given_as_text,
    checks_of_domains,
    lists_of_values,
    commits_of_prepared_transactions,
    validated_constraints,
    locks_without_waiting,
    locks_of_an_acknowledged_commit_are_free,
    so_they_are_for_an_older_snapshot,
    statistics,
    cursors,
    explained_queries,
    tables_from_queries,
    blocks_of_code,
    later_queries_of_one_snapshot,
    parents_of_foreign_keys,
    write_skew_after_copy,
    write_skew_after_a_procedures_commit,
    after_a_failed_import,
    snapshots_of_slots,
    rows_that_were_heard_of,
    nobody_waits_for_what_is_not_decided,
    nobody_waits_for_paused_commits,
    only_readers_of_its_keys_wait,
);

/// So often each kind of statement reads right after a commit elsewhere. If nobody waits, about one in five is
/// too early.
const ROUNDS: i32 = 50;

/// Commits on node 1, and reads on node 2 as soon as that is acknowledged.
fn fresh(a: &Arena, table: &str, read: impl Fn(&Session, i32) -> Result<String>) -> Result<()> {
    a.run(1, &format!("CREATE TABLE {table}(id int PRIMARY KEY, v int)"))?;
    a.run(1, &format!("INSERT INTO {table} VALUES (1, 0)"))?;
    let (writer, reader) = (a.on(1)?, a.on(2)?);
    for v in 1..=ROUNDS {
        writer.run(&format!("UPDATE {table} SET v = {v} WHERE id = 1"))?;
        let found = read(&reader, v)?;
        ensure!(found == v.to_string(), "found {found} after {v} had been acknowledged");
    }
    Ok(())
}

fn queries(a: &Arena) -> Result<()> {
    fresh(a, "fr_query", |on, _| Ok(on.one("SELECT v FROM fr_query WHERE id = 1")?))
}

fn parameters(a: &Arena) -> Result<()> {
    fresh(a, "fr_parameter", |on, v| {
        let changed = on.execute("UPDATE fr_parameter SET v = v WHERE v = $1", &[&v])?;
        Ok(if changed == 1 { v.to_string() } else { "nothing".into() })
    })
}

fn prepared_statements(a: &Arena) -> Result<()> {
    fresh(a, "fr_prepared", |on, v| {
        if v == 1 {
            on.run("PREPARE fr_prepared AS SELECT v FROM fr_prepared WHERE id = $1")?;
        }
        Ok(on.one("EXECUTE fr_prepared(1)")?)
    })
}

fn changes_of_rows(a: &Arena) -> Result<()> {
    fresh(a, "fr_change", |on, v| {
        let update = format!("UPDATE fr_change SET v = v WHERE v = {v} RETURNING v");
        let rows = on.run(&update)?;
        Ok(if rows.is_empty() { "nothing".into() } else { v.to_string() })
    })
}

/// An INSERT waits for nobody, unless it reads its table or meets a key that is just being deleted.
fn inserted_rows(a: &Arena) -> Result<()> {
    fresh(a, "fr_insert", |on, v| {
        a.run(1, "DELETE FROM fr_insert WHERE id = 2")?;
        on.run("INSERT INTO fr_insert VALUES (2, 0)")?;
        a.run(1, &format!("UPDATE fr_insert SET v = {v} WHERE id = 2"))?;
        Ok(on.one(&format!(
            "INSERT INTO fr_insert SELECT -{v}, v FROM fr_insert WHERE id = 2 RETURNING v"
        ))?)
    })
}

fn one_snapshot_of_a_transaction(a: &Arena) -> Result<()> {
    fresh(a, "fr_repeat", |on, v| {
        on.run("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
        if v % 2 == 0 {
            on.run("SELECT 1")?;
        }
        let found = on.one("SELECT v FROM fr_repeat WHERE id = 1")?;
        let again = on.one("SELECT v FROM fr_repeat WHERE id = 1")?;
        on.run("COMMIT")?;
        ensure!(found == again, "first {found}, then {again}");
        Ok(found)
    })
}

fn serializable_transactions(a: &Arena) -> Result<()> {
    fresh(a, "fr_serializable", |on, v| {
        let mode = ["", "READ ONLY", "READ ONLY DEFERRABLE"][v as usize % 3];
        on.run(&format!("BEGIN ISOLATION LEVEL SERIALIZABLE {mode}"))?;
        let found = on.one("SELECT v FROM fr_serializable WHERE id = 1")?;
        on.run("COMMIT")?;
        Ok(found)
    })
}

fn tables_copied_out(a: &Arena) -> Result<()> {
    let file = format!("{}/fr_copy", a.ask(2, "SHOW data_directory")?);
    fresh(a, "fr_copy", |on, v| {
        let from = ["fr_copy", "(SELECT * FROM fr_copy)"][v as usize % 2];
        on.run(&format!("COPY {from} TO '{file}' (FORMAT csv)"))?;
        let row = on.one("SELECT pg_read_file('fr_copy')")?;
        Ok(row.trim().trim_start_matches("1,").to_owned())
    })
}

fn stable_functions(a: &Arena) -> Result<()> {
    fresh(a, "fr_stable", |on, v| {
        if v == 1 {
            on.run(
                "CREATE FUNCTION fr_sql() RETURNS int LANGUAGE sql STABLE
                     AS 'SELECT v FROM fr_stable WHERE id = 1';
                 CREATE FUNCTION fr_plpgsql() RETURNS int LANGUAGE plpgsql STABLE
                     AS 'BEGIN RETURN (SELECT v FROM fr_stable WHERE id = 1); END'",
            )?;
        }
        let function = ["fr_sql()", "fr_plpgsql()"][v as usize % 2];
        Ok(on.one(&format!("SELECT {function}"))?)
    })
}

fn queries_given_as_text(a: &Arena) -> Result<()> {
    let words = "SELECT word FROM ts_stat('SELECT v::text::tsvector FROM fr_words')";
    fresh(a, "fr_words", |on, _| Ok(on.one(words)?))?;
    fresh(a, "fr_xml", |on, v| {
        let call = ["query_to_xml('TABLE fr_xml'", "table_to_xml('fr_xml'"][v as usize % 2];
        Ok(on.one(&format!("SELECT substring({call}, true, true, '')::text, '<v>(.*)</v>')"))?)
    })
}

/// No plan names their functions.
fn checks_of_domains(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION fr_code() RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN v FROM fr_codes; END';
         CREATE DOMAIN fr_known AS int CHECK (VALUE = fr_code())",
    )?;
    fresh(a, "fr_codes", |on, v| Ok(on.one(&format!("SELECT {v}::fr_known"))?))
}

/// The server prepares the functions of each row only when it gets there.
fn lists_of_values(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION fr_last() RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN v FROM fr_listed; END';
         CREATE DOMAIN fr_newest AS int CHECK (VALUE = fr_last())",
    )?;
    fresh(a, "fr_listed", |on, v| {
        Ok(on.one(&format!(
            "SELECT (SELECT max(v) FROM (VALUES (0), ({v}::fr_newest)) AS list(v))"
        ))?)
    })?;
    let text = "substring(table_to_xml('fr_listed_xml', true, true, '')::text, '<v>(.*)</v>')";
    fresh(a, "fr_listed_xml", |on, _| Ok(on.one(&format!("VALUES (''), ({text}) OFFSET 1"))?))
}

/// The rows are not those of the transaction that is promised. Its client waits for nobody here, like one who has only
/// read them.
fn commits_of_prepared_transactions(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_second(id int PRIMARY KEY)")?;
    let (writer, reader) = (a.on(1)?, a.on(2)?);
    writer.run("SET multimaster.wait_peer_commits = off")?;
    for id in 1..=ROUNDS {
        writer.run(&format!(
            "BEGIN; INSERT INTO fr_second VALUES ({id}); PREPARE TRANSACTION 'fr_{id}'"
        ))?;
        writer.run(&format!("COMMIT PREPARED 'fr_{id}'"))?;
        let found = reader.one("SELECT count(*) FROM fr_second")?;
        ensure!(found == id.to_string(), "found {found} rows of {id}");
    }
    Ok(())
}

/// That keeps no writer out, and reads without a query.
fn validated_constraints(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE fr_valid(id int PRIMARY KEY, v int); INSERT INTO fr_valid VALUES (1, 0)",
    )?;
    let (writer, checker) = (a.on(1)?, a.by_votes(2)?);
    for v in 1..=ROUNDS {
        writer
            .run(&format!("ALTER TABLE fr_valid ADD CONSTRAINT c{v} CHECK (v >= {v}) NOT VALID"))?;
        checker.run("BEGIN; TABLE fr_valid")?;
        writer.run(&format!("UPDATE fr_valid SET v = {v}"))?;
        checker.run(&format!("ALTER TABLE fr_valid VALIDATE CONSTRAINT c{v}; ROLLBACK"))?;
    }
    Ok(())
}

fn statistics(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_counted(id serial PRIMARY KEY) WITH (autovacuum_enabled = off)")?;
    let (writer, counter) = (a.on(1)?, a.on(2)?);
    for round in 1..=ROUNDS {
        writer.run("INSERT INTO fr_counted SELECT FROM generate_series(1, 1000)")?;
        counter.run("ANALYZE fr_counted")?;
        let rows = counter.one("SELECT reltuples FROM pg_class WHERE relname = 'fr_counted'")?;
        ensure!(rows == format!("{round}000"), "{rows} rows in round {round}");
    }
    Ok(())
}

/// What is acknowledged has no locks any more.
fn locks_without_waiting(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_nowait(id int PRIMARY KEY) WITH (autovacuum_enabled = off)")?;
    let (writer, locker) = (a.on(1)?, a.on(2)?);
    // Without the way to other nodes it comes sooner.
    locker.run("SET multimaster.row_locks = off")?;
    for id in 0..4 * ROUNDS {
        locker.run("BEGIN")?;
        writer.run(&format!("INSERT INTO fr_nowait VALUES ({id})"))?;
        locker.run("LOCK fr_nowait NOWAIT; COMMIT")?;
    }
    Ok(())
}

fn cursors(a: &Arena) -> Result<()> {
    fresh(a, "fr_cursor", |on, _| {
        on.run("BEGIN; DECLARE fr_c CURSOR FOR SELECT v FROM fr_cursor WHERE id = 1")?;
        let found = on.one("FETCH fr_c")?;
        on.run("COMMIT")?;
        Ok(found)
    })
}

fn explained_queries(a: &Arena) -> Result<()> {
    fresh(a, "fr_explain", |on, v| {
        let explain = "EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF)";
        let plan = on.run(&format!("{explain} SELECT * FROM fr_explain WHERE v = {v}"))?;
        let plan = super::arena::flat(&plan);
        Ok(if plan.contains("rows=1") { v.to_string() } else { plan })
    })
}

fn tables_from_queries(a: &Arena) -> Result<()> {
    fresh(a, "fr_as", |on, _| {
        on.run("CREATE TEMP TABLE fr_temp AS SELECT v FROM fr_as WHERE id = 1")?;
        let found = on.one("SELECT v FROM fr_temp")?;
        on.run("DROP TABLE fr_temp")?;
        Ok(found)
    })
}

fn blocks_of_code(a: &Arena) -> Result<()> {
    fresh(a, "fr_do", |on, v| {
        on.run(&format!(
            "DO $$ BEGIN ASSERT (SELECT v FROM fr_do WHERE id = 1) = {v}, 'old'; END $$"
        ))?;
        Ok(v.to_string())
    })
}

/// The first query reads another table.
fn later_queries_of_one_snapshot(a: &Arena) -> Result<()> {
    fresh(a, "fr_later", |on, v| {
        if v == 1 {
            on.run(
                "CREATE TABLE fr_first(id int PRIMARY KEY);
                 CREATE FUNCTION fr_second() RETURNS int LANGUAGE plpgsql STABLE AS
                     'BEGIN PERFORM FROM fr_first; RETURN (SELECT v FROM fr_later); END';
                 CREATE TEMP TABLE fr_checked(v int CHECK (v = fr_second()));
                 CREATE TEMP TABLE fr_ruled(v int);
                 CREATE RULE fr_rule AS ON INSERT TO fr_ruled DO ALSO SELECT v FROM fr_later",
            )?;
        }
        match v % 4 {
            0 => {
                on.run(&format!("DO $$ BEGIN ASSERT fr_second() = {v}, 'old'; END $$")).map(drop)?
            }
            1 => on.run(&format!("INSERT INTO fr_checked VALUES ({v})")).map(drop)?,
            2 => on.copy_in("COPY fr_checked FROM STDIN", &format!("{v}\n")).map(drop)?,
            _ => return Ok(on.one("INSERT INTO fr_ruled VALUES (1)")?),
        }
        Ok(v.to_string())
    })
}

/// A serializable transaction that has written is not begun anew for its first query.
fn write_skew_after_copy(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE fr_left(id int PRIMARY KEY); CREATE TABLE fr_right(id int PRIMARY KEY)",
    )?;
    let (first, second) = (a.on(2)?, a.on(2)?);
    first.run("BEGIN ISOLATION LEVEL SERIALIZABLE")?;
    first.copy_in("COPY fr_left FROM STDIN", "1\n")?;
    second.run("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT count(*) FROM fr_left")?;
    // Node 2 promises something meanwhile.
    a.run(1, "CREATE TABLE fr_meanwhile(id int PRIMARY KEY)")?;
    first.run("SELECT count(*) FROM fr_right")?;
    let ends = [second.run("INSERT INTO fr_right VALUES (1); COMMIT"), first.run("COMMIT")];
    let refused: Vec<_> = ends.into_iter().filter_map(Result::err).map(|end| end.state).collect();
    ensure!(refused == ["40001"], "each has missed the other one's row; refused: {refused:?}");
    Ok(())
}

/// An expression of PL/pgSQL passes no hook of the executor, and may take the transaction's number.
fn write_skew_after_a_procedures_commit(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_one(id int PRIMARY KEY); CREATE TABLE fr_two(id int PRIMARY KEY)")?;
    let (first, second, gate) = (a.on(2)?, a.on(2)?, a.on(2)?);
    gate.run("SELECT pg_advisory_lock(7001), pg_advisory_lock(7002)")?;
    first.run("SET default_transaction_isolation = serializable")?;
    let code = "DO $$ DECLARE x text; BEGIN COMMIT; x := pg_current_xact_id();
                  x := pg_advisory_xact_lock(7002);
                  PERFORM count(*) FROM fr_two; INSERT INTO fr_one VALUES (1);
                  PERFORM pg_advisory_xact_lock(7001); END $$";
    let other = "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT count(*) FROM fr_one;
                 INSERT INTO fr_two VALUES (1); COMMIT";
    let mut ends = Vec::new();
    let end = super::row_waits::while_waits(a, 2, &first, code, || {
        // Node 2 promises something meanwhile.
        a.run(1, "CREATE TABLE fr_between(id int PRIMARY KEY)")?;
        gate.run("SELECT pg_advisory_unlock(7002)")?;
        let has_written = "SELECT EXISTS (SELECT FROM pg_locks WHERE objid = 7001 AND NOT granted)";
        let written = super::concurrently::comes_true(a, 2, has_written);
        ends.push(second.run(other));
        gate.run("SELECT pg_advisory_unlock(7001)")?;
        written
    })?;
    let refused = ends.into_iter().chain([end]).filter_map(Result::err).map(|end| end.state);
    let refused: Vec<_> = refused.collect();
    ensure!(refused == ["40001"], "each has missed the other one's row; refused: {refused:?}");
    Ok(())
}

/// As under drivers that make a savepoint before each statement.
fn after_a_failed_import(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE fr_import(id int PRIMARY KEY, v int); INSERT INTO fr_import VALUES (1, 0)",
    )?;
    let (writer, reader) = (a.on(1)?, a.on(2)?);
    for v in 1..=ROUNDS {
        reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SAVEPOINT s")?;
        reader.refused("SET TRANSACTION SNAPSHOT '00000003-0000001B-1'")?;
        reader.run("ROLLBACK TO s")?;
        writer.run(&format!("UPDATE fr_import SET v = {v} WHERE id = 1"))?;
        let found = reader.one("SELECT v FROM fr_import")?;
        ensure!(found == v.to_string(), "found {found} after {v} had been acknowledged");
        reader.run("COMMIT")?;
    }
    Ok(())
}

/// What a subscriber copies and what its slot sends do not overlap.
fn snapshots_of_slots(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_slot(id int PRIMARY KEY)")?;
    let mut psql = crate::host::client("psql");
    psql.arg(format!("{} replication=database", a.cluster.node(2)?.conninfo()));
    let writes = format!(
        "\\! psql -Xq '{}' -c 'INSERT INTO fr_slot VALUES (1)'",
        a.cluster.node(1)?.conninfo()
    );
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1"]);
    for command in [
        "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ",
        "CREATE_REPLICATION_SLOT fr_slot TEMPORARY LOGICAL pgoutput (SNAPSHOT 'use')",
        &writes,
        "SELECT 'copied: ' || count(*) FROM fr_slot",
    ] {
        psql.args(["-c", command]);
    }
    let said = crate::server::said_by(psql, "psql")?;
    ensure!(said.contains("copied: 0"), "{said}");
    a.expect("SELECT count(*) FROM fr_slot", "1")
}

fn parents_of_foreign_keys(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_parent(id int PRIMARY KEY)")?;
    a.run(1, "CREATE TABLE fr_child(id int PRIMARY KEY REFERENCES fr_parent)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for id in 1..=ROUNDS {
        one.run(&format!("INSERT INTO fr_parent VALUES ({id})"))?;
        two.run(&format!("INSERT INTO fr_child VALUES ({id})"))?;
    }
    Ok(())
}

/// Whoever hears of a row on one node finds it on another one, before the client that wrote it is answered.
fn rows_that_were_heard_of(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_heard(id int PRIMARY KEY)")?;
    let (writer, ear, reader) = (a.on(1)?, a.on(2)?, a.on(3)?);
    ear.run("LISTEN fr_heard")?;
    for id in 1..=ROUNDS {
        let write = format!("BEGIN; INSERT INTO fr_heard VALUES ({id}); NOTIFY fr_heard; COMMIT");
        let found = std::thread::scope(|scope| {
            let commit = scope.spawn(|| writer.run(&write));
            // Without a pause: a moment later all nodes show it.
            let begun = Instant::now();
            while ear.notifications().is_empty() {
                ensure!(begun.elapsed().as_secs() < 20, "node 2 does not hear of row {id}");
            }
            let found = reader.one(&format!("SELECT count(*) FROM fr_heard WHERE id = {id}"));
            commit.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(found?)
        })?;
        ensure!(found == "1", "node 3 does not show row {id} of which node 2 has heard");
    }
    Ok(())
}

/// Somebody holds a row on node 3 of which the other nodes do not know. So a commit cannot be decided, and node 2
/// has promised it.
fn nobody_waits_for_what_is_not_decided(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_held(id int PRIMARY KEY, v int)")?;
    a.run(1, "INSERT INTO fr_held VALUES (1, 0)")?;
    let holder = a.cluster.node(3)?.connect_as(DATABASE, "mtm_admin")?;
    holder.run("BEGIN; SELECT * FROM fr_held FOR UPDATE")?;
    let (writer, reader) = (a.on(1)?, a.on(2)?);
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| writer.run("UPDATE fr_held SET v = 1"));
        let promised = "SELECT count(*) FROM mtm.undecided WHERE waits_for = 'the outcome'";
        let waits = until("node 2 has promised it", Duration::from_secs(20), || {
            Ok((a.ask(2, promised)? != "0").then_some(()))
        });
        let found = waits.and_then(|()| Ok(reader.one("SELECT v FROM fr_held")?));
        let is_open = !commit.is_finished();
        holder.run("ROLLBACK")?;
        commit.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        ensure!(found? == "0" && is_open, "the reader waited for the commit");
        Ok(())
    })?;
    a.expect("SELECT v FROM fr_held", "1")
}

/// Until the node of this session has promised a transaction.
pub(super) fn await_promise(reader: &Session) -> Result<()> {
    let promised = "SELECT count(*) FROM mtm.undecided WHERE waits_for = 'the outcome'";
    until("the node has promised it", Duration::from_secs(20), || {
        Ok((reader.one(promised)? != "0").then_some(()))
    })
}

/// Node 2 has promised a transaction whose origin stands still: for all it knows, its client has been told.
/// It must change table `n`.
pub(super) fn while_promised(
    cluster: &Cluster,
    writer: &Session,
    change: &str,
    ask: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let holder = cluster.node(3)?.connect_as(DATABASE, "mtm_admin")?;
    holder.run("BEGIN; SELECT FROM n FOR UPDATE")?;
    let ask = || {
        await_promise(&cluster.session(2)?)?;
        cluster.node(1)?.freeze();
        ask()
    };
    let (committed, asked) = Arena::both(
        || writer.run(change),
        || {
            let asked = ask();
            cluster.node(1)?.thaw();
            holder.run("ROLLBACK")?;
            asked
        },
    );
    asked?;
    Ok(committed.map(drop)?)
}

fn only_readers_of_its_keys_wait(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let patient = [("multimaster.heartbeat_recv_timeout", "120000")];
    let cluster = a.cluster.beside("keys", Kind::Multimaster, 3, &patient)?;
    let (writer, reader) =
        (cluster.session(1)?.patience(Duration::from_secs(100)), cluster.session(2)?);
    writer.run(
        "CREATE TABLE n (v int, id int PRIMARY KEY); INSERT INTO n SELECT 0, g FROM generate_series(1, 5) g;
         CREATE TABLE t (id varchar, part int, v int, PRIMARY KEY (part, id)); INSERT INTO t VALUES ('a', 1, 0), ('b', 1, 0)",
    )?;
    reader.run("SET plan_cache_mode = force_generic_plan; SET multimaster.row_locks = off")?;
    let by_parameter = |id: i64| reader.integers("SELECT v FROM n WHERE id = $1::bigint", &[&id]);
    let change = "UPDATE n SET id = 6 WHERE id = 1; DELETE FROM n WHERE id = 2; INSERT INTO n VALUES (0, -7);
                  UPDATE t SET v = 1 WHERE id = 'a'";
    let ask = || {
        for scans in [
            "SET enable_indexscan = off; SET enable_bitmapscan = off",
            "RESET enable_indexscan; SET enable_seqscan = off",
        ] {
            reader.run(&format!("{scans}; SET statement_timeout = '20s'"))?;
            for free in [
                "SELECT v FROM n WHERE id = 3",
                "SELECT v FROM t WHERE id = 'b' LIMIT 1",
                "BEGIN; UPDATE n SET v = 1 WHERE id = 3; DELETE FROM n WHERE id = 4; ROLLBACK",
            ] {
                reader.run(free).context(free)?;
            }
            by_parameter(3)?;
            reader.run("SET statement_timeout = '100ms'")?;
            ensure!(by_parameter(-7).is_err_and(|error| error.state == "57014"), "a new key");
            for waits in [
                "SELECT v FROM n WHERE id = 1::smallint",
                "SELECT v FROM n WHERE id = 2",
                "SELECT v FROM n WHERE id = 6",
                "SELECT v FROM t WHERE id = 'a'",
                "SELECT v FROM t WHERE part = 1",
                "SELECT id FROM n WHERE v = 3",
                "SELECT v FROM n WHERE id > 3",
                "SELECT v FROM n WHERE id = 3 FOR UPDATE SKIP LOCKED",
                "SELECT (SELECT count(*) FROM n) FROM n WHERE id = 3",
            ] {
                ensure!(reader.refused(waits)?.state == "57014", "{waits}");
            }
            // Not even this may be too slow.
            until("no limit", Duration::from_secs(20), || {
                Ok(reader.run("RESET statement_timeout").ok())
            })?;
        }
        anyhow::Ok(())
    };
    while_promised(&cluster, &writer, change, ask)?;
    writer.run("SELECT lo_create(70000)")?;
    while_promised(&cluster, &writer, "UPDATE n SET v = 2; SELECT lo_put(70000, 0, 'x')", || {
        // The plan would list a constant among its tables.
        for waits in ["lo_get((SELECT 70000))", "lo_open((SELECT 70000), 262144)"] {
            let refused =
                reader.refused(&format!("SET statement_timeout = '100ms'; SELECT {waits}"))?;
            ensure!(refused.state == "57014", "{waits}: {refused}");
        }
        Ok(())
    })?;
    drop((writer, reader));
    cluster.destroy()
}

/// Commits of node 1 stand still for snapshots of all nodes. Node 2 has promised one that is decided.
fn nobody_waits_for_paused_commits(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE fr_paused(id int PRIMARY KEY, v int)")?;
    a.run(1, "INSERT INTO fr_paused VALUES (1, 0)")?;
    let (writer, reader, asks) = (a.on(1)?, a.on(2)?, a.on(1)?);
    for v in 1..=20 {
        let paused = asks.one("SELECT mtm.pause_commits(7, 1000) IS NOT NULL")? == "t";
        let (found, in_time) = std::thread::scope(|scope| {
            let commit = scope.spawn(|| writer.run(&format!("UPDATE fr_paused SET v = {v}")));
            let promised = "SELECT count(*) FROM mtm.undecided WHERE waits_for = 'the outcome'";
            let waits = until("node 2 has promised it", Duration::from_secs(20), || {
                Ok((commit.is_finished() || a.ask(2, promised)? != "0").then_some(()))
            });
            let found = waits.and_then(|()| Ok(reader.one("SELECT v FROM fr_paused")?));
            let in_time = asks.one("SELECT mtm.resume_commits() IS NOT NULL");
            commit.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            anyhow::Ok((found?, in_time? == "t"))
        })?;
        // Otherwise the pause was over before the reader was answered, perhaps because it waited for that.
        if paused && in_time {
            ensure!(found == (v - 1).to_string(), "found {found} while {v} was not committed");
            return Ok(());
        }
    }
    anyhow::bail!("readers are answered when commits go on")
}

fn locks_of_an_acknowledged_commit_are_free(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE fr_job(id int PRIMARY KEY); INSERT INTO fr_job VALUES (1);
         CREATE TABLE fr_step(id serial PRIMARY KEY, job int REFERENCES fr_job)",
    )?;
    let (writer, taker) = (a.on(1)?, a.on(2)?);
    // So many rows are prepared on a peer, which takes longer to end.
    let writes =
        |job| format!("INSERT INTO fr_step(job) SELECT {job} FROM generate_series(1, 500)");
    for sql in [writes("1"), format!("SELECT FROM fr_job FOR SHARE; {}", writes("NULL"))] {
        for _ in 0..ROUNDS {
            writer.run(&sql)?;
            ensure!(
                taker.run("TABLE fr_job FOR UPDATE SKIP LOCKED")?.len() == 1,
                "skipped after {sql}"
            );
        }
    }
    Ok(())
}

fn so_they_are_for_an_older_snapshot(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE fr_task(id int PRIMARY KEY); INSERT INTO fr_task VALUES (1);
         CREATE TABLE fr_try(id serial PRIMARY KEY, task int REFERENCES fr_task)",
    )?;
    let (writer, taker) = (a.on(1)?, a.on(2)?);
    let (take, impatient) = ("TABLE fr_task FOR UPDATE", "BEGIN; SET LOCAL lock_timeout = 1");
    let older = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT";
    for (begin, take) in [
        (&format!("BEGIN; {older}"), &format!("{take} NOWAIT")[..]),
        (&format!("BEGIN; DECLARE tasks CURSOR FOR {take} NOWAIT"), "FETCH tasks"),
        (&format!("{impatient}; {older}"), take),
        (&format!("{impatient}; DECLARE tasks CURSOR FOR {take}"), "FETCH tasks"),
    ] {
        for _ in 0..ROUNDS {
            taker.run(begin)?;
            writer.run("INSERT INTO fr_try(task) SELECT 1 FROM generate_series(1, 500)")?;
            taker.run(&format!("{take}; COMMIT")).context(begin.to_owned())?;
        }
    }
    Ok(())
}
