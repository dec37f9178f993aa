//! Rows that come by logical replication from another server, and whoever else keeps a replication
//! origin: each row once, on all nodes, and the progress is right after a crash.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::failing::{admin, said_since};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("moving_in":
    a_session_with_an_origin_writes,
    progress_survives_a_crash,
    a_subscription_fills_all_nodes,
    what_others_commit_is_not_pulled_again,
    no_subscription_truncates_on_one_node,
    no_origin_passes_for_a_peer,
);

const PATIENCE: Duration = Duration::from_secs(60);

fn a_session_with_an_origin_writes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE m_etl(i int PRIMARY KEY)")?;
    for id in a.ids() {
        let session = a.on(id)?;
        session.run(&format!("SELECT pg_replication_origin_create('m_etl_{id}')"))?;
        session.run(&format!("SELECT pg_replication_origin_session_setup('m_etl_{id}')"))?;
        session.run(&format!("INSERT INTO m_etl VALUES ({id})"))?;
        session.run(&format!("BEGIN; INSERT INTO m_etl VALUES (10 + {id}); ROLLBACK"))?;
        ensure!(
            session.one("SELECT pg_replication_origin_session_is_setup()")? == "t",
            "it is gone"
        );
        session.run(&format!("INSERT INTO m_etl VALUES (20 + {id})"))?;
    }
    a.expect("SELECT count(*), sum(i) FROM m_etl", "6,72")
}

fn progress_survives_a_crash(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE m_progress(i int PRIMARY KEY)")?;
    let session = a.on(2)?;
    session.run("SELECT pg_replication_origin_create('m_progress')")?;
    session.run("SELECT pg_replication_origin_session_setup('m_progress')")?;
    for i in 1..=3 {
        session.run(&format!(
            "BEGIN; SELECT pg_replication_origin_xact_setup('0/{i}00', now());
             INSERT INTO m_progress VALUES ({i}); COMMIT"
        ))?;
    }
    drop(session);
    a.cluster.node(2)?.kill()?;
    a.cluster.node(2)?.start()?;
    a.cluster.wait_online()?;
    let progress = a.ask(2, "SELECT pg_replication_origin_progress('m_progress', true)")?;
    ensure!(progress == "0/300", "the progress is {progress}");
    a.expect("SELECT count(*) FROM m_progress", "3")
}

/// The old server is another database of node 1: it has no part in the cluster.
fn a_subscription_fills_all_nodes(a: &Arena) -> Result<()> {
    let node = a.cluster.node(1)?;
    node.connect_as("postgres", "xtask")?.run("CREATE DATABASE m_old")?;
    let old = node.connect_as("m_old", "xtask")?;
    old.run(
        "CREATE TABLE m_moved(id int PRIMARY KEY, t text);
         INSERT INTO m_moved SELECT g, 'before' FROM generate_series(1, 1000) g;
         CREATE PUBLICATION m_moved FOR TABLE m_moved",
    )?;
    // Making it in CREATE SUBSCRIPTION would wait for that statement itself, on the same server.
    old.run("SELECT pg_create_logical_replication_slot('m_moved', 'pgoutput')")?;
    a.run(1, "CREATE TABLE m_moved(id int PRIMARY KEY, t text)")?;
    a.run(
        1,
        &format!(
            "CREATE SUBSCRIPTION m_moved CONNECTION 'host=127.0.0.1 port={} dbname=m_old user=mtm'
             PUBLICATION m_moved WITH (create_slot = false)",
            node.port
        ),
    )?;
    let arrives = |what: &str, rows: &str| {
        until(what, PATIENCE, || {
            let found =
                a.same("SELECT count(*), count(*) FILTER (WHERE t = 'after') FROM m_moved")?;
            Ok((found == rows).then_some(()))
        })
    };
    arrives("the old rows are everywhere", "1000,0")?;
    old.run("INSERT INTO m_moved VALUES (1001, 'after')")?;
    old.run("UPDATE m_moved SET t = 'after' WHERE id <= 10; DELETE FROM m_moved WHERE id = 11")?;
    arrives("changes are everywhere", "1000,11")?;
    let warnings = said_since(node, 0, "recovered_progress\" has no primary key")?;
    ensure!(warnings == 0, "users are asked to change our table");
    drop(old);
    node.kill()?;
    node.start()?;
    a.cluster.wait_online()?;
    let old = node.connect_as("m_old", "xtask")?;
    old.run("INSERT INTO m_moved VALUES (1002, 'after')")?;
    arrives("changes are everywhere after a crash", "1001,12")?;
    let keeper = a.on(2)?;
    keeper.run(
        "CREATE FUNCTION pg_temp.f() RETURNS int RETURN 1;
         CREATE TABLE m_kept (id int REFERENCES m_moved DEFAULT pg_temp.f())",
    )?;
    keeper.run("INSERT INTO m_kept DEFAULT VALUES")?;
    keeper.run("DISCARD TEMP")?;
    let errors =
        "(SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subname = 'm_moved')";
    let before = a.ask(1, errors)?;
    // No statement, and no lock of a writer, shows this on the subscriber.
    old.run("TRUNCATE m_moved")?;
    comes_true(a, 1, &format!("SELECT {errors} > {before} OR NOT EXISTS (TABLE m_moved)"))?;
    ensure!(keeper.one("SELECT count(*) FROM m_kept")? == "1", "another node's table was emptied");
    admin(a, 2)?.run("DROP TABLE m_kept")?;
    arrives("it is empty everywhere", "0,0")?;
    old.run("INSERT INTO m_moved VALUES (1)")?;
    arrives("a row is everywhere", "1,0")?;
    admin(a, 2)?.run(
        "CREATE UNLOGGED TABLE m_kept (id int REFERENCES m_moved); INSERT INTO m_kept VALUES (1)",
    )?;
    let two = a.cluster.node(2)?;
    let since = std::fs::metadata(&two.log)?.len();
    two.stop()?;
    // After a statement a worker knows that it replays.
    until("the others go on", PATIENCE, || {
        Ok(a.run(1, "COMMENT ON TABLE m_moved IS 'moved'").ok())
    })?;
    old.run("TRUNCATE m_moved")?;
    comes_true(a, 1, "SELECT NOT EXISTS (TABLE m_moved)")?;
    two.start()?;
    let is_kept = until("node 2 has tried it", PATIENCE, || {
        let is_kept = admin(a, 2)?.one("SELECT count(*) FROM m_kept")? == "1";
        Ok((!is_kept || said_since(two, since, "could not truncate")? > 0).then_some(is_kept))
    })?;
    admin(a, 2)?.run("DROP TABLE m_kept")?;
    a.cluster.wait_online()?;
    ensure!(is_kept, "a returning node's own table was emptied");
    a.run(1, "ALTER SUBSCRIPTION m_moved DISABLE")?;
    a.run(1, "ALTER SUBSCRIPTION m_moved SET (slot_name = NONE); DROP SUBSCRIPTION m_moved")?;
    until("the slot is free", PATIENCE, || {
        Ok(old.run("SELECT pg_drop_replication_slot('m_moved')").ok())
    })?;
    Ok(())
}

/// The subscriber dies before the last vote, and the others commit without it. The publisher is a database of node 2.
fn what_others_commit_is_not_pulled_again(a: &Arena) -> Result<()> {
    let (node, publisher) = (a.cluster.node(1)?, a.cluster.node(2)?);
    publisher.connect_as("postgres", "xtask")?.run("CREATE DATABASE m_source")?;
    let source = publisher.connect_as("m_source", "xtask")?.patience(PATIENCE);
    let tables = "CREATE TABLE m_once(v int); CREATE TABLE m_both(id int PRIMARY KEY, v int)";
    source.run(&format!(
        "{tables}; INSERT INTO m_both VALUES (1, 0); CREATE PUBLICATION m_once FOR ALL TABLES"
    ))?;
    a.run(1, tables)?;
    // The server's workers write all the same.
    a.run(1, "CREATE ROLE m_puller SUPERUSER LOGIN; ALTER ROLE m_puller SET default_transaction_read_only = on")?;
    let puller = a.on(1)?.patience(PATIENCE);
    puller.run("SET ROLE m_puller")?;
    puller.run(&format!(
        "CREATE SUBSCRIPTION m_once CONNECTION 'host=127.0.0.1 port={} dbname=m_source user=mtm'
             PUBLICATION m_once WITH (copy_data = false)",
        publisher.port
    ))?;
    let gate = admin(a, 3)?;
    gate.run("BEGIN; LOCK m_once")?;
    source.run("INSERT INTO m_once VALUES (1)")?;
    let is_prepared = "SELECT count(*) > 0 FROM pg_prepared_xacts";
    comes_true(a, 2, is_prepared)?;
    comes_true(
        a,
        3,
        "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'm_once'::regclass AND NOT granted",
    )?;
    node.freeze();
    gate.run("ROLLBACK")?;
    until("the others go on", PATIENCE, || {
        Ok(a.run(2, "INSERT INTO m_both VALUES (1, 0) ON CONFLICT DO NOTHING").ok())
    })?;
    node.kill()?;
    // The subscriber lacks this row when it starts.
    source.run("UPDATE m_both SET v = 1")?;
    source.run("INSERT INTO m_once VALUES (2)")?;
    node.start()?;
    a.cluster.wait_online()?;
    until("the last row is there", PATIENCE, || {
        Ok((a.ask(1, "SELECT max(v) FROM m_once")? == "2").then_some(()))
    })?;
    a.run(1, "DROP SUBSCRIPTION m_once")?;
    a.run(1, "DROP ROLE m_puller")?;
    let forged =
        "SET ROLE pg_write_all_data; INSERT INTO mtm.recovered_progress VALUES ('pg_1', 1)";
    ensure!(a.on(1)?.refused(forged)?.state == "42501");
    a.expect("SELECT count(*), (SELECT v FROM m_both) FROM m_once", "2,1")
}

/// Neither in two phases, nor under the administrators' name.
fn no_subscription_truncates_on_one_node(a: &Arena) -> Result<()> {
    if a.cluster.kind != crate::cluster::Kind::Multimaster {
        return Ok(());
    }
    let publisher = a.cluster.node(2)?;
    publisher.connect_as("postgres", "xtask")?.run("CREATE DATABASE m_empties")?;
    let source = publisher.connect_as("m_empties", "xtask")?;
    source.run(
        "CREATE TABLE m_stays(id int PRIMARY KEY); CREATE PUBLICATION m_stays FOR ALL TABLES",
    )?;
    a.run(
        1,
        "CREATE ROLE m_empties LOGIN; CREATE TABLE m_stays(id int PRIMARY KEY); INSERT INTO m_stays VALUES (1);
         ALTER TABLE m_stays OWNER TO m_empties",
    )?;
    let no_password = if crate::host::major() >= 16 { ", password_required = false" } else { "" };
    for (two_phase, name) in [(true, "other"), (false, "mtm_admin")] {
        a.run(
            1,
            &format!(
                "ALTER ROLE m_empties SUPERUSER; ALTER ROLE m_empties SET application_name = {name}"
            ),
        )?;
        let session = a.on(1)?.patience(PATIENCE);
        session.run(&format!(
            "CREATE SUBSCRIPTION m_stays CONNECTION '{} dbname=m_empties' PUBLICATION m_stays
             WITH (copy_data = false, enabled = false, two_phase = {two_phase}{no_password})",
            publisher.conninfo()
        ))?;
        session.run("ALTER SUBSCRIPTION m_stays OWNER TO m_empties")?;
        session.run("ALTER ROLE m_empties NOSUPERUSER")?;
        session.run("ALTER SUBSCRIPTION m_stays ENABLE")?;
        source.run("BEGIN; TRUNCATE m_stays; PREPARE TRANSACTION 'm_stays'")?;
        source.run("COMMIT PREPARED 'm_stays'")?;
        let has_tried = "SELECT apply_error_count > 0 OR NOT EXISTS (TABLE m_stays)
                           FROM pg_stat_subscription_stats WHERE subname = 'm_stays'";
        until("the subscription has tried", PATIENCE, || {
            Ok((a.ask(1, has_tried)? == "t").then_some(()))
        })?;
        session.run("DROP SUBSCRIPTION m_stays")?;
        a.expect("SELECT count(*) FROM m_stays", "1")?;
    }
    a.run(1, "DROP TABLE m_stays; DROP ROLE m_empties").map(drop)
}

/// Its rows would be sent to nobody. Who may create subscriptions can count up to such a number.
fn no_origin_passes_for_a_peer(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE m_high(i int PRIMARY KEY)")?;
    admin(a, 1)?.run("INSERT INTO pg_replication_origin VALUES (65282, 'm_high')")?;
    let session = a.on(1)?;
    session.run("SELECT pg_replication_origin_session_setup('m_high')")?;
    let refused = session.refused("INSERT INTO m_high VALUES (1)")?;
    ensure!(refused.state == "54000", "{refused}");
    session.run(
        "SELECT pg_replication_origin_session_reset(), pg_replication_origin_drop('m_high')",
    )?;
    session.run("INSERT INTO m_high VALUES (2)")?;
    a.expect("TABLE m_high", "2")
}
