//! A single statement whose commit loses a conflict is executed again by its server (specs/adr/0314).

use super::arena::Arena;
use super::checks;
use super::raw_client::RawClient;
use crate::server::compile_module;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, bail, ensure};
use std::time::Duration;

checks!("statement_retries":
    the_client_gets_the_last_answer,
    what_must_not_be_done_twice,
    a_held_cursor_makes_no_noise,
    a_held_cursor_goes_with_its_transaction,
    after_a_block_that_has_failed,
    several_in_one_pipeline,
    closed_before_the_sync,
    prepared_by_sql_and_bound_by_a_driver,
    errors_of_the_second_execution,
    a_background_worker_is_no_client,
    the_loser_is_told_what_and_who,
    no_other_row_is_named,
    many_rows_from_all_nodes,
    one_table_from_all_nodes,
);

const WITHIN: Duration = Duration::from_secs(60);

/// A table of this name. Who updates it waits afterwards for whoever has its gate.
fn table(a: &Arena, name: &str) -> Result<()> {
    let sql = format!(
        "CREATE TABLE {name} (id int PRIMARY KEY, n int CHECK (n < 1000));
         CREATE TABLE {name}_gate (); CREATE TABLE {name}_log (id int);
         CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN IF current_setting('test.gate', true) = 'on' THEN PERFORM FROM {name}_gate; END IF; RETURN NULL; END $$;
         CREATE TRIGGER gate AFTER UPDATE ON {name} FOR EACH ROW EXECUTE FUNCTION {name}()"
    );
    a.run(1, &sql).map(drop)
}

/// A client of node 1 that waits for no other node's rows.
fn client(a: &Arena) -> Result<Session> {
    let session = a.on(1)?.patience(WITHIN);
    session.run("SET multimaster.row_locks = off; SET test.gate = on")?;
    Ok(session)
}

/// Runs `work`, which updates the row 1 of a [`table`] on node 1, until it loses against `winner`: who does is drawn by lot.
fn loses<R: Send>(
    a: &Arena,
    name: &str,
    winner: &str,
    mut work: impl FnMut() -> R + Send,
) -> Result<R> {
    for _ in 0..40 {
        a.run(
            1,
            &format!(
                "DELETE FROM {name}_log; DELETE FROM {name}; INSERT INTO {name} VALUES (1, 0), (2, 0);
                 DROP TABLE IF EXISTS {name}_made"
            ),
        )?;
        if let Some(answer) = meet(a, name, winner, &mut work)? {
            return Ok(answer);
        }
    }
    bail!("{winner} never wins")
}

/// Before `work` comes to its commit, node 2 has announced `winner`, which wants that row, too. `None` if that has lost.
fn meet<R: Send>(
    a: &Arena,
    name: &str,
    winner: &str,
    work: impl FnOnce() -> R + Send,
) -> Result<Option<R>> {
    let gate = super::failing::admin(a, 1)?;
    gate.run(&format!("BEGIN; LOCK {name}_gate"))?;
    let (watcher, other) = (a.on(1)?, a.by_votes(2)?.patience(WITHIN));
    other.run(&format!("SET application_name = winner; BEGIN; {winner}"))?;
    let waits = |what: &str| {
        let query = format!("SELECT count(*) FROM pg_locks WHERE NOT granted AND {what}");
        until(what, WITHIN, || Ok((watcher.one(&query)? != "0").then_some(())))
    };
    std::thread::scope(|scope| {
        let loser = scope.spawn(work);
        let at_gate = waits(&format!("relation = '{name}_gate'::regclass"));
        let won = scope.spawn(move || other.run("COMMIT"));
        let behind = at_gate.and_then(|()| {
            waits(&format!("(locktype = 'transactionid' OR relation = '{name}'::regclass)"))
        });
        gate.run("ROLLBACK")?;
        behind?;
        let answer = loser.join().expect("no panic in a client");
        match won.join().expect("no panic in a client") {
            Ok(_) => Ok(Some(answer)),
            Err(error) if error.state == "40001" => Ok(None),
            Err(error) => Err(error.into()),
        }
    })
}

/// One of pg_cron looks like it, and lacks what a second execution needs.
fn a_background_worker_is_no_client(a: &Arena) -> Result<()> {
    table(a, "str_job")?;
    let (source, library) = (a.cluster.dir.join("job.c"), a.cluster.node(1)?.data.join("job.so"));
    std::fs::write(&source, include_str!("job.c"))?;
    std::fs::copy(compile_module(&source)?, &library)?;
    let session = client(a)?;
    session.run("CREATE FUNCTION pg_temp.run_job(text) RETURNS void LANGUAGE c AS './job.so'")?;
    let job = "SELECT pg_temp.run_job('UPDATE str_job SET n = n + 1 WHERE id = 1')";
    let ended = loses(a, "str_job", "UPDATE str_job SET n = 10", || session.run(job));
    let alone = ended.and_then(|ended| Ok(ended.and_then(|_| session.run(job))?));
    std::fs::remove_file(library)?;
    alone?;
    a.expect("SELECT n FROM str_job WHERE id = 1", "11")
}

fn the_client_gets_the_last_answer(a: &Arena) -> Result<()> {
    table(a, "str_answer")?;
    let session = client(a)?;
    let winner = "UPDATE str_answer SET n = 10; DELETE FROM str_answer WHERE id = 2";

    let update = "UPDATE str_answer SET n = n + 1 RETURNING id, n";
    let said = loses(a, "str_answer", winner, || session.transcript(update))??;
    ensure!(said == ["1|11", "(1 rows)"], "{said:?}");
    let update = "UPDATE str_answer SET n = n + $1 WHERE $2 = 'text'";
    let changed = loses(a, "str_answer", winner, || session.execute(update, &[&2, &"text"]))??;
    ensure!(changed == 1, "{changed} rows");
    a.expect("TABLE str_answer", "1,12")?;
    let update = "WITH u AS (UPDATE str_answer SET n = n + $1 RETURNING n) SELECT n FROM u";
    let returned = loses(a, "str_answer", winner, || session.integers(update, &[&3]))??;
    ensure!(returned == [13], "{returned:?}");

    a.run(
        1,
        "CREATE FUNCTION str_add() RETURNS int LANGUAGE sql AS 'UPDATE str_answer SET n = n + 4 WHERE id = 1 RETURNING n';
         CREATE PROCEDURE str_adds(INOUT n int) LANGUAGE plpgsql AS 'BEGIN n := str_add(); END'",
    )?;
    session.run("PREPARE adds AS SELECT str_add(); LISTEN str")?;
    for (sql, answer) in [
        ("SELECT str_add()", "14"),
        ("EXECUTE adds", "14"),
        ("CALL str_adds(0)", "14"),
        ("CREATE TABLE str_answer_made AS SELECT str_add()", ""),
    ] {
        let said = loses(a, "str_answer", winner, || session.one(sql))??;
        ensure!(said == answer, "{sql}: {said}");
        a.expect("TABLE str_answer", "1,14")?;
    }
    a.expect("TABLE str_answer_made", "14")?;
    let notify =
        "DO 'BEGIN PERFORM pg_advisory_xact_lock(314), pg_notify(''str'', str_add()::text); END'";
    loses(a, "str_answer", winner, || session.run(notify))??;
    session.run("SELECT")?;
    // Those that have won said 4.
    let mut heard = session.notifications();
    heard.retain(|(_, payload)| payload != "4");
    ensure!(heard.len() == 1 && heard[0].1 == "14", "{heard:?}");
    Ok(())
}

fn what_must_not_be_done_twice(a: &Arena) -> Result<()> {
    table(a, "str_once")?;
    a.run(
        1,
        "CREATE SEQUENCE str_once_seq MINVALUE -100000 START 1; CREATE TABLE str_once_c (id int);
         CREATE FUNCTION str_fetches(k refcursor, OUT i int) LANGUAGE plpgsql AS 'BEGIN FETCH k INTO i; END';
         CREATE FUNCTION str_in_c() RETURNS trigger LANGUAGE c AS '$libdir/autoinc', 'autoinc';
         CREATE TRIGGER in_c BEFORE INSERT ON str_once_c FOR EACH ROW EXECUTE FUNCTION str_in_c(id, str_once_seq)",
    )?;
    let update = "UPDATE str_once SET n = n + 1 WHERE id = 1";
    let log = "INSERT INTO str_once_log VALUES (1)";
    let cursor = "DECLARE held CURSOR WITH HOLD FOR SELECT generate_series(1, 1000)";
    for (before, sql) in [
        ("SET multimaster.statement_retries = 0", update.to_owned()),
        ("", format!("{log}; {update}")),
        ("", format!("BEGIN; {update}; COMMIT")),
        ("", format!("DO 'BEGIN RAISE NOTICE ''seen''; {update}; END'")),
        ("", format!("DO 'BEGIN {log}; COMMIT; {update}; END'")),
        ("", format!("{update} RETURNING repeat('x', 100000)")),
        ("", format!("{update} AND pg_try_advisory_lock_shared(315)")),
        ("SELECT nextval('str_once_seq')", format!("{update} AND lastval() > 0")),
        (cursor, format!("DO 'DECLARE k refcursor = ''held''; BEGIN MOVE k; {update}; END'")),
        (cursor, format!("{update} AND str_fetches('held') > 0")),
        (
            "",
            format!("{update} AND nextval('str_once_seq') + setval('str_once_seq', 1, false) > 0"),
        ),
        (
            "",
            format!(
                "DO 'DECLARE was int8; BEGIN
                   BEGIN SELECT last_value INTO was FROM str_once_seq; RAISE no_data_found;
                   EXCEPTION WHEN no_data_found THEN END;
                   PERFORM setval(''str_once_seq'', was - 1); {update}; END'"
            ),
        ),
        (
            "",
            format!(
                "{update} AND (SELECT count(pg_cancel_backend(pid)) = 0 FROM pg_stat_activity WHERE pid = 0)"
            ),
        ),
        ("", format!("DO 'BEGIN COPY str_once TO ''/dev/null''; {update}; END'")),
        ("", format!("WITH logged AS (INSERT INTO str_once_c VALUES (1)) {update}")),
        (
            "SET multimaster.advisory_locks = off",
            format!("{update} AND pg_try_advisory_lock_shared(316)"),
        ),
    ] {
        let session = client(a)?;
        session.run(before)?;
        let refused = loses(a, "str_once", "UPDATE str_once SET n = 0 WHERE id = 1", || {
            session.refused(&sql)
        })??;
        ensure!(refused.state == "40001", "{sql}: {refused}");
        ensure!(session.transcript("SELECT 1")? == ["1", "(1 rows)"], "the session goes on");
        let logged = if sql.contains("COMMIT; ") { "0,1" } else { "0,0" };
        a.expect("SELECT sum(n), (SELECT count(*) FROM str_once_log) FROM str_once", logged)?;
    }
    Ok(())
}

/// And when it is closed, statements with triggers are repeated again.
fn a_held_cursor_makes_no_noise(a: &Arena) -> Result<()> {
    table(a, "str_quiet")?;
    let (session, update) = (client(a)?, "UPDATE str_quiet SET n = n + 1 WHERE id = 1");
    session.run("DECLARE held CURSOR WITH HOLD FOR SELECT")?;
    session.run(update)?;
    let notices = session.notices();
    ensure!(notices.is_empty(), "{notices:?}");
    session.run("CLOSE held")?;
    loses(a, "str_quiet", "UPDATE str_quiet SET n = 10 WHERE id = 1", || session.run(update))??;
    a.expect("SELECT n FROM str_quiet WHERE id = 1", "11")
}

/// Statements before one Sync are one transaction: to repeat one would lose the others.
fn several_in_one_pipeline(a: &Arena) -> Result<()> {
    table(a, "str_piped")?;
    let (update, log) =
        ("UPDATE str_piped SET n = n + 1 WHERE id = 1", "INSERT INTO str_piped_log VALUES (1)");
    let node = a.cluster.node(1)?;
    let script = a.cluster.dir.join("pipeline.sql");
    for (first, second) in [(update, log), (log, update)] {
        std::fs::write(&script, format!("\\startpipeline\n{first};\n{second};\n\\endpipeline\n"))?;
        let mut pgbench = crate::host::client("pgbench");
        pgbench.args(["-n", "-t", "1", "-M", "extended", "-f"]).arg(&script).arg(node.conninfo());
        pgbench.env("PGOPTIONS", "-c multimaster.row_locks=off -c test.gate=on");
        let output =
            loses(a, "str_piped", "UPDATE str_piped SET n = 0 WHERE id = 1", || pgbench.output())??;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(
            said.contains("processed: 0/1"),
            "{said}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        a.expect("SELECT sum(n), (SELECT count(*) FROM str_piped_log) FROM str_piped", "0,0")?;
    }
    Ok(())
}

/// As sqlx does with each portal.
fn closed_before_the_sync(a: &Arena) -> Result<()> {
    table(a, "str_closed")?;
    let settings = ["multimaster.row_locks", "off", "test.gate", "on"];
    let mut client = RawClient::connect(a.cluster.node(1)?.port, &settings, WITHIN)?;
    let mut update = || -> Result<String> {
        for (kind, body) in [
            (b'P', &b"s\0UPDATE str_closed SET n = n + 1 RETURNING n\0\0\0"[..]),
            (b'B', b"\0s\0\0\0\0\0\0\0"),
            (b'E', &[0; 5]),
            (b'C', b"P\0"),
            (b'C', b"Ss\0"),
            (b'S', b""),
        ] {
            client.send(Some(kind), body)?;
        }
        let mut kinds = String::new();
        while !kinds.ends_with('Z') {
            kinds.push(client.next()?.0.into());
        }
        Ok(kinds)
    };
    let winner = "UPDATE str_closed SET n = 10; DELETE FROM str_closed WHERE id = 2";
    let answers = [loses(a, "str_closed", winner, &mut update)??, update()?];
    ensure!(answers == ["12DC33Z"; 2], "{answers:?}");
    a.expect("TABLE str_closed", "1,12")
}

fn errors_of_the_second_execution(a: &Arena) -> Result<()> {
    table(a, "str_errors")?;
    let session = client(a)?;
    let fails = |winner: &str, sql: &str| -> Result<SqlError> {
        let said = loses(a, "str_errors", winner, || session.integers(sql, &[]))?;
        said.err().ok_or_else(|| anyhow::anyhow!("{sql} has not failed"))
    };
    let winner = "UPDATE str_errors SET n = 999";
    let error = fails(winner, "UPDATE str_errors SET n = n + 1 RETURNING n")?;
    ensure!(error.state == "23514" && !error.is_ours, "{error}");
    session.run("SET statement_timeout = '5s'")?;
    let error =
        fails(winner, "UPDATE str_errors SET n = n WHERE pg_sleep(n) IS NOT NULL RETURNING n")?;
    ensure!(error.state == "57014", "{error}");
    session.run("RESET statement_timeout")?;
    let winner = "ALTER TABLE str_errors ADD more int; UPDATE str_errors SET n = 1";
    let error = fails(winner, "UPDATE str_errors SET n = 5 RETURNING *")?;
    ensure!(error.state == "40001" && error.detail.contains("other columns"), "{error}");
    ensure!(
        session.transcript("UPDATE str_errors SET n = n")? == ["(2 rows)"],
        "the session goes on"
    );
    a.expect("SELECT sum(n) FROM str_errors", "2")
}

/// What is not repeated says why it is refused.
fn the_loser_is_told_what_and_who(a: &Arena) -> Result<()> {
    table(a, "str_told")?;
    a.run(1, "CREATE ROLE str_blind; GRANT UPDATE ON str_told TO str_blind; GRANT SELECT ON str_told_gate TO str_blind")?;
    let (update, insert) = ("UPDATE str_told SET n = 1", "INSERT INTO str_told VALUES (7, 0)");
    for (sql, winner, what) in [
        (
            update,
            "UPDATE str_told SET n = 2 WHERE id = 1",
            "the row (id)=(1) of table \"str_told\"",
        ),
        (
            &format!("{insert}; {update} WHERE id = 1"),
            insert,
            "the row (id)=(7) of table \"str_told\"",
        ),
        (
            &format!("SET ROLE str_blind; {update}"),
            "DELETE FROM str_told",
            "the row (id) of table \"str_told\"",
        ),
        (update, "ALTER TABLE str_told ADD more int", "table \"str_told\""),
    ] {
        // The name comes from the other node, and nobody waits long for it.
        let detail = until("the application is named", WITHIN, || {
            a.run(1, "ALTER TABLE str_told DROP IF EXISTS more")?;
            let session = client(a)?;
            let refused =
                loses(a, "str_told", winner, || session.refused(&format!("SELECT; {sql}")))??;
            Ok(refused
                .detail
                .contains("from application \"winner\" of node 2.")
                .then_some(refused.detail))
        })?;
        ensure!(detail.starts_with(&format!("Both want {what}. ")), "{sql}: {detail}");
    }
    Ok(())
}

/// A worker that is refused names its row after the abort. By then its place may be that of a dead row with other columns.
fn no_other_row_is_named(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE str_held (id int PRIMARY KEY, v int); INSERT INTO str_held VALUES (1, 0);
         CREATE FUNCTION str_waits(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM pg_advisory_xact_lock(317); RETURN $1; END $$",
    )?;
    let (holder, watcher) = (super::failing::admin(a, 1)?, a.on(1)?);
    let (loser, winner) = (a.by_votes(1)?.patience(WITHIN), a.by_votes(2)?.patience(WITHIN));
    for session in [&loser, &winner] {
        session.run("SET multimaster.advisory_locks = off")?;
    }
    for _ in 0..40 {
        a.run(1, "DROP TABLE IF EXISTS str_dead; CREATE TABLE str_dead (id int) WITH (autovacuum_enabled = off)")?;
        a.run(2, "BEGIN; ALTER TABLE str_dead ADD x int8; INSERT INTO str_dead VALUES (0, 4242); ROLLBACK")?;
        a.run(1, "ALTER TABLE str_dead ADD k timestamp PRIMARY KEY; CREATE INDEX ON str_dead (str_waits(id))")?;
        holder.run("BEGIN; SELECT FROM str_held FOR UPDATE")?;
        let (_, answer) = Arena::both(
            || winner.run("SELECT pg_advisory_xact_lock(317); UPDATE str_held SET v = 1"),
            || {
                let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'";
                let waits = until("it is announced", WITHIN, || {
                    Ok((watcher.one(waits)? != "0").then_some(()))
                });
                let answer =
                    loser.run("TRUNCATE str_dead; INSERT INTO str_dead VALUES (1, '2030-01-01')");
                holder.run("ROLLBACK")?;
                waits.map(|()| answer)
            },
        );
        if let Err(error) = answer? {
            ensure!(error.state == "40001" && !error.detail.contains("004242"), "{error}");
            return Ok(());
        }
    }
    bail!("it never loses")
}

/// Each node runs what `sql` gives for the rounds, all at the same time.
fn from_all_nodes(a: &Arena, rounds: usize, sql: impl Fn(usize) -> String) -> Result<()> {
    let sessions = a.ids().into_iter().map(|id| a.on(id)).collect::<Result<Vec<_>>>()?;
    for session in &sessions {
        // What a client has been told of is not repeated. And who is to lose five times in a row is a matter of luck.
        session.run("SET client_min_messages = warning; SET multimaster.statement_retries = 20")?;
    }
    (0..rounds).try_for_each(|round| {
        let sql = sql(round);
        std::thread::scope(|scope| {
            let clients: Vec<_> =
                sessions.iter().map(|one| scope.spawn(|| one.run(&sql))).collect();
            clients
                .into_iter()
                .try_for_each(|one| Ok(one.join().expect("no panic in a client").map(drop)?))
        })
    })
}

/// More than are waited for.
fn many_rows_from_all_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE str_many (id int PRIMARY KEY, n int); INSERT INTO str_many SELECT g, 0 FROM generate_series(1, 3000) g")?;
    // Each node begins with rows of its own, so that the rest meet at COMMIT.
    let update = "UPDATE str_many SET n = n + 1 FROM (SELECT id FROM str_many WHERE id > 1000 OR id % 3 = inet_server_port() % 3
        ORDER BY id OFFSET 0) wanted WHERE wanted.id = str_many.id";
    from_all_nodes(a, 5, |_| update.to_owned())?;
    a.expect("SELECT n, count(*) FROM str_many GROUP BY n ORDER BY n", "5,1000;15,2000")
}

/// As instances of an application do that start together.
fn one_table_from_all_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE str_columns (id int PRIMARY KEY)")?;
    from_all_nodes(a, 5, |round| {
        format!("ALTER TABLE str_columns ADD IF NOT EXISTS c{round} int")
    })?;
    a.expect("SELECT relnatts FROM pg_class WHERE relname = 'str_columns'", "6")
}

/// The server knows such a statement by the whole text in which its PREPARE stood.
fn prepared_by_sql_and_bound_by_a_driver(a: &Arena) -> Result<()> {
    table(a, "str_bound")?;
    let session = client(a)?;
    let replace = "DO $$ BEGIN EXECUTE (
        SELECT format('INSERT INTO str_bound_log VALUES (1); DEALLOCATE %1$I; PREPARE %1$I AS %2$s', name, statement)
          FROM pg_prepared_statements WHERE statement LIKE 'UPDATE%'); END $$";
    let update = || session.execute_after("UPDATE str_bound SET n = n + 1", replace);
    let answer = loses(a, "str_bound", "UPDATE str_bound SET n = 10", update)?;
    ensure!(answer.as_ref().is_err_and(|error| error.state == "40001"), "{answer:?}");
    a.expect("SELECT count(*) FROM str_bound_log", "1")
}

/// It would show rows that were never committed, and have the name that the client's next try needs.
fn a_held_cursor_goes_with_its_transaction(a: &Arena) -> Result<()> {
    table(a, "str_gone")?;
    let session = client(a)?;
    session.run("DECLARE older CURSOR WITH HOLD FOR SELECT 1")?;
    let transaction = "CLOSE ALL; DECLARE older CURSOR WITH HOLD FOR SELECT 1; COMMIT;
                       BEGIN; UPDATE str_gone SET n = 1 WHERE id = 1;
                       DECLARE newer CURSOR WITH HOLD FOR TABLE str_gone; COMMIT";
    let lost = loses(a, "str_gone", "UPDATE str_gone SET n = 10", || session.run(transaction))?;
    ensure!(lost.is_err_and(|error| error.state == "40001"), "it has not lost");
    session.refused("DECLARE older CURSOR WITH HOLD FOR SELECT 2")?;
    let left = session.one("SELECT string_agg(name, ' ') FROM pg_cursors")?;
    ensure!(left == "older", "the session has these cursors: {left}");
    Ok(())
}

/// With a pool that is somebody else's statement.
fn after_a_block_that_has_failed(a: &Arena) -> Result<()> {
    table(a, "str_next")?;
    let session = client(a)?;
    let work = || -> Result<_> {
        session.refused("BEGIN; SELECT 1 / 0")?;
        session.run("ROLLBACK")?;
        Ok(session.run("UPDATE str_next SET n = n + 1 WHERE id = 1")?)
    };
    loses(a, "str_next", "UPDATE str_next SET n = 10", work)??;
    a.expect("SELECT n FROM str_next WHERE id = 1", "11")
}
