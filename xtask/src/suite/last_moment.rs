//! What can still fail in COMMIT fails before the members decide; what other servers commit, they
//! commit afterwards.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::host::{client, major};
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::thread::sleep;
use std::time::{Duration, Instant};

checks!("last_moment":
    temporary_tables_that_cannot_be_emptied,
    temporary_tables_are_emptied_and_dropped_once,
    notifications_arrive_once,
    deferred_triggers_and_held_cursors,
    a_foreign_server_commits_after_the_decision,
    a_foreign_server_that_is_the_cluster,
    a_foreign_server_that_fails_is_named,
    a_procedure_ends_at_a_timeout_that_comes_then,
    a_foreign_server_is_alone_in_the_transaction,
    a_client_that_goes_while_a_foreign_server_commits,
    no_setting_ends_what_is_decided,
    a_role_that_ends_with_the_statement,
    a_name_that_others_want,
);

/// One session goes on, the row is nowhere, and the server has not restarted.
fn temporary_tables_that_cannot_be_emptied(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_kept(i int PRIMARY KEY)")?;
    let session = a.on(1)?;
    let started = session.one("SELECT pg_postmaster_start_time()")?;
    session.run(
        "BEGIN;
         CREATE TEMP TABLE ta(i int PRIMARY KEY) ON COMMIT DELETE ROWS;
         CREATE TEMP TABLE tb(i int REFERENCES ta);
         INSERT INTO l_kept VALUES (1)",
    )?;
    let error = session.refused("COMMIT")?;
    ensure!(error.state == "0A000", "{error}");
    ensure!(error.message == "unsupported ON COMMIT and foreign key combination", "{error}");
    ensure!(error.detail.contains("\"tb\" references \"ta\""), "{}", error.detail);
    a.expect("SELECT count(*) FROM l_kept", "0")?;
    session.run("INSERT INTO l_kept VALUES (2)")?;
    a.expect("SELECT i FROM l_kept", "2")?;
    ensure!(session.one("SELECT pg_postmaster_start_time()")? == started, "the server restarted");
    Ok(())
}

fn temporary_tables_are_emptied_and_dropped_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_temp(i int PRIMARY KEY)")?;
    let session = a.on(2)?;
    session.run("CREATE TEMP TABLE emptied(i int) ON COMMIT DELETE ROWS")?;
    for i in 1..=3 {
        session.run(&format!(
            "BEGIN; CREATE TEMP TABLE gone(i int PRIMARY KEY) ON COMMIT DROP;
             CREATE TEMP TABLE too(i int REFERENCES gone DEFERRABLE INITIALLY DEFERRED)
                 ON COMMIT DROP;
             INSERT INTO too VALUES (1); INSERT INTO gone VALUES (1);
             INSERT INTO emptied VALUES (1); INSERT INTO l_temp VALUES ({i}); COMMIT"
        ))?;
        ensure!(session.one("SELECT count(*) FROM emptied")? == "0", "rows are left");
        ensure!(session.one("SELECT to_regclass('gone') IS NULL")? == "t", "the table is left");
    }
    a.expect("SELECT count(*) FROM l_temp", "3")
}

fn notifications_arrive_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_notify(i int PRIMARY KEY)")?;
    let session = a.on(1)?;
    session.run("LISTEN l_channel")?;
    session.run("BEGIN; INSERT INTO l_notify VALUES (1); NOTIFY l_channel, 'one'; COMMIT")?;
    session.run("SELECT 1")?;
    let heard = session.notifications();
    ensure!(heard == [("l_channel".to_owned(), "one".to_owned())], "heard {heard:?}");
    Ok(())
}

fn deferred_triggers_and_held_cursors(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE l_deferred(i int PRIMARY KEY, n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
         INSERT INTO l_deferred VALUES (1, 1)",
    )?;
    let session = a.on(3)?;
    session.run("BEGIN; INSERT INTO l_deferred VALUES (2, 1)")?;
    let error = session.refused("COMMIT")?;
    ensure!(error.state == "23505", "{error}");
    session.run(
        "BEGIN; INSERT INTO l_deferred VALUES (3, 3);
         DECLARE l_held CURSOR WITH HOLD FOR SELECT 1 / (i - 3) FROM l_deferred ORDER BY i",
    )?;
    let error = session.refused("COMMIT")?;
    ensure!(error.state == "22012", "{error}");
    a.expect("SELECT i FROM l_deferred", "1")
}

/// A table `name` in another database of node 1, and a foreign table of this name for it on all.
fn far_table(a: &Arena, name: &str, columns: &str) -> Result<Session> {
    let node = a.cluster.node(1)?;
    let postgres = node.connect_as("postgres", "xtask")?;
    if postgres.one("SELECT count(*) FROM pg_database WHERE datname = 'l_far'")? == "0" {
        postgres.run("CREATE DATABASE l_far")?;
        a.run(
            1,
            &format!(
                "CREATE EXTENSION IF NOT EXISTS postgres_fdw;
                 CREATE SERVER l_far FOREIGN DATA WRAPPER postgres_fdw
                     OPTIONS (host '127.0.0.1', port '{}', dbname 'l_far');
                 CREATE USER MAPPING FOR PUBLIC SERVER l_far OPTIONS (user 'mtm')",
                node.port
            ),
        )?;
    }
    let far = node.connect_as("l_far", "xtask")?;
    far.run(&format!("CREATE TABLE {name}({columns})"))?;
    a.run(1, &format!("CREATE FOREIGN TABLE {name}(t text) SERVER l_far"))?;
    Ok(far)
}

/// Peers must not wait with the inner transaction for the outer one, which is decided and waits for it.
fn a_foreign_server_that_is_the_cluster(a: &Arena) -> Result<()> {
    let tables = format!(
        "CREATE EXTENSION IF NOT EXISTS postgres_fdw; CREATE TABLE l_near(id int PRIMARY KEY);
         CREATE SERVER l_loop FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{}', dbname '{DATABASE}');
         CREATE USER MAPPING FOR PUBLIC SERVER l_loop OPTIONS (user 'mtm');
         CREATE FOREIGN TABLE l_loop(id int) SERVER l_loop OPTIONS (table_name 'l_near')",
        a.cluster.node(2)?.port
    );
    a.run(1, &tables)?;
    a.run(1, "BEGIN; CREATE TABLE l_outer(); INSERT INTO l_loop VALUES (1); COMMIT")?;
    a.expect("TABLE l_near", "1")
}

fn a_foreign_server_commits_after_the_decision(a: &Arena) -> Result<()> {
    let far = far_table(a, "l_log", "t text")?;
    a.run(1, "CREATE TABLE l_here(i int PRIMARY KEY, n int); INSERT INTO l_here VALUES (1, 0)")?;
    for round in 1..=5 {
        let (one, two) = (a.by_votes(1)?, a.by_votes(2)?);
        for (node, session) in [(1, &one), (2, &two)] {
            session.run(&format!(
                "BEGIN; UPDATE l_here SET n = {round} WHERE i = 1;
                 INSERT INTO l_log VALUES ('{round}: {node}')"
            ))?;
        }
        let outcomes = Arena::both(|| one.run("COMMIT").is_ok(), || two.run("COMMIT").is_ok());
        let told = usize::from(outcomes.0) + usize::from(outcomes.1);
        let wrote = far.one(&format!("SELECT count(*) FROM l_log WHERE t LIKE '{round}:%'"))?;
        ensure!(wrote == told.to_string(), "{told} were committed, {wrote} on the foreign server");
    }
    Ok(())
}

fn a_foreign_server_that_fails_is_named(a: &Arena) -> Result<()> {
    let columns = "t text UNIQUE DEFERRABLE INITIALLY DEFERRED";
    let far = far_table(a, "l_strict", columns)?;
    a.run(1, "CREATE TABLE l_lasting(i int PRIMARY KEY)")?;
    let session = a.on(2)?;
    session.run(
        "BEGIN; INSERT INTO l_lasting VALUES (1); INSERT INTO l_strict VALUES ('a'), ('a'); COMMIT",
    )?;
    let notices = session.notices().join("\n");
    ensure!(notices.contains("l_far"), "nobody names the server: {notices}");
    a.expect("SELECT i FROM l_lasting", "1")?;
    // The session goes on, here and there.
    session.run(
        "BEGIN; INSERT INTO l_lasting VALUES (2); INSERT INTO l_strict VALUES ('b'); COMMIT",
    )?;
    ensure!(far.one("SELECT string_agg(t, ',') FROM l_strict")? == "b", "rows differ there");
    a.expect("SELECT count(*) FROM l_lasting", "2")
}

/// It is too late for that commit, and the clock rings only once.
fn a_procedure_ends_at_a_timeout_that_comes_then(a: &Arena) -> Result<()> {
    far_table(a, "l_archive", "t text")?.run(
        "CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM pg_sleep(1); RETURN NULL; END$$;
         CREATE CONSTRAINT TRIGGER dawdle AFTER INSERT ON l_archive INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION dawdle()",
    )?;
    a.run(1, "CREATE TABLE l_batches(i int PRIMARY KEY)")?;
    let session = a.on(1)?;
    session.run("SET statement_timeout = '500ms'")?;
    let refused = session.refused(
        "DO $$BEGIN FOR i IN 1..2 LOOP INSERT INTO l_archive VALUES (i); INSERT INTO l_batches VALUES (i); COMMIT; END LOOP; END$$",
    )?;
    ensure!(refused.state == "57014", "{refused}");
    a.expect("SELECT count(*) FROM l_batches WHERE i = 2", "0")
}

/// Without a part in the cluster it is as on one server.
fn a_foreign_server_is_alone_in_the_transaction(a: &Arena) -> Result<()> {
    let far = far_table(a, "l_alone", "t text UNIQUE DEFERRABLE INITIALLY DEFERRED")?;
    let session = a.on(1)?;
    session.run("BEGIN; INSERT INTO l_alone VALUES ('a'), ('a')")?;
    let error = session.refused("COMMIT")?;
    ensure!(error.state == "23505", "{error}");
    session.run("INSERT INTO l_alone VALUES ('b')")?;
    ensure!(far.one("SELECT string_agg(t, ',') FROM l_alone")? == "b", "rows differ there");
    Ok(())
}

/// The server looks for its client meanwhile, and may not end the transaction: it is decided.
fn a_client_that_goes_while_a_foreign_server_commits(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let far = far_table(a, "l_slow", "t text")?;
    far.run(
        "CREATE FUNCTION l_wait() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN PERFORM pg_sleep(2); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER l_wait AFTER INSERT ON l_slow DEFERRABLE INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION l_wait()",
    )?;
    a.run(1, "CREATE TABLE l_left(i int PRIMARY KEY)")?;
    let port = a.cluster.node(1)?.port.to_string();
    let mut psql = client("psql")
        .args(["-h", "127.0.0.1", "-p", &port, "-U", DATABASE, "-c"])
        .arg("BEGIN; INSERT INTO l_left VALUES (1); INSERT INTO l_slow VALUES ('a'); COMMIT")
        .env("PGOPTIONS", "-c client_connection_check_interval=100")
        .spawn()?;
    let waits = "SELECT count(*) FROM pg_stat_activity
                 WHERE datname = 'l_far' AND state = 'active' AND query LIKE 'COMMIT%'";
    let begun = (0..200).any(|_| {
        sleep(Duration::from_millis(50));
        far.one(waits).is_ok_and(|n| n == "1")
    });
    psql.kill()?;
    psql.wait()?;
    ensure!(begun, "the foreign server was not told to commit");
    until("the transaction is committed", Duration::from_secs(30), || {
        a.expect("SELECT i FROM l_left", "1").map(Some)
    })?;
    // Time for a server that fails over it to end its sessions.
    sleep(Duration::from_secs(1));
    // This session would have ended with the server.
    ensure!(far.one("SELECT count(*) FROM l_slow")? == "1", "not committed there");
    a.expect("SELECT i FROM l_left", "1")
}

/// A foreign server is slow, and then fails with words that not every client can be sent.
fn no_setting_ends_what_is_decided(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    far_table(a, "l_euro", "t text")?.run(
        "CREATE FUNCTION l_euro() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN PERFORM pg_sleep(new.t::int); RAISE '%', chr(8364); END $$;
         CREATE CONSTRAINT TRIGGER l_euro AFTER INSERT ON l_euro DEFERRABLE INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION l_euro()",
    )?;
    a.run(1, "CREATE TABLE l_set(i serial PRIMARY KEY)")?;
    let mut settings = vec![("client_encoding = LATIN1", 0), ("exit_on_error = on", 0)];
    settings.extend((major() >= 17).then_some(("transaction_timeout = '5s'", 6)));
    for (setting, seconds) in &settings {
        let session = a.on(2)?;
        session.run(&format!("SET {setting}"))?;
        let sql = format!(
            "BEGIN; NOTIFY l_set; INSERT INTO l_set DEFAULT VALUES; INSERT INTO l_euro VALUES ({seconds}); COMMIT"
        );
        session.run(&sql).context(*setting)?;
    }
    a.expect("SELECT count(*) FROM l_set", &settings.len().to_string())
}

/// The check of a parameter sets it, so he has the right to COMMIT PREPARED when he says so, and no longer.
fn a_role_that_ends_with_the_statement(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE l_group; CREATE ROLE l_member IN ROLE l_group;
         CREATE DOMAIN l_role AS text CHECK (set_config('role', VALUE, true) IS NOT NULL)",
    )?;
    let session = a.on(1)?;
    session.run("SET SESSION AUTHORIZATION l_member; SET ROLE l_group")?;
    session.run("BEGIN; PREPARE TRANSACTION 'l_role'")?;
    session.run("RESET ROLE")?;
    let domain = session.one("SELECT 'l_role'::regtype::oid")?.parse()?;
    session.execute_with_text("COMMIT PREPARED 'l_role'", domain, "l_group")?;
    a.expect("SELECT count(*) FROM pg_prepared_xacts WHERE gid = 'l_role'", "0")
}

/// Names are the whole server's. Nobody gets one between the members' decision and the server's PREPARE.
fn a_name_that_others_want(a: &Arena) -> Result<()> {
    let prepares = |session: &Session| -> Result<bool> {
        match session.run("BEGIN; PREPARE TRANSACTION 'l_name'") {
            Ok(_) => Ok(session.run("ROLLBACK PREPARED 'l_name'").map(|_| true)?),
            Err(error) if error.state == "42710" => Ok(false),
            Err(error) => Err(error.into()),
        }
    };
    let (ours, other) = (a.on(1)?, a.cluster.node(1)?.connect_as("postgres", "xtask")?);
    std::thread::scope(|scope| {
        let rounds = scope.spawn(|| {
            let (begun, mut won) = (Instant::now(), 0);
            while won < 600 && begun.elapsed() < Duration::from_secs(15) {
                won += i32::from(prepares(&ours)?);
            }
            ensure!(won > 0, "the name was never free");
            Ok(())
        });
        while !rounds.is_finished() {
            prepares(&other)?;
        }
        rounds.join().expect("no panic in a client")
    })
}
