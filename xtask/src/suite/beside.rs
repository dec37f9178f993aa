//! What stands beside a node works as beside any server: standbys, other people's slots, subscribers, and
//! whoever stops it.

use super::arena::Arena;
use super::balancing::{becomes, serve};
use super::checks;
use super::failover::{all_online, go_on_without};
use crate::artefacts::stage_mtmctl;
use crate::cluster::Kind;
use crate::host::{client, major};
use crate::server::{Life, Server};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::process::Stdio;
use std::time::Duration;

checks!("beside":
    its_standby_is_synchronous,
    limits_hold_for_others_slots,
    a_reader_loses_its_slot_too,
    stops_when_the_last_client_has_gone,
    stops_though_a_lost_node_reads_nothing,
    publishes_users_tables,
);

const SOON: Duration = Duration::from_secs(20);

/// Sets something on node 1, which has it when this returns.
fn set(a: &Arena, name: &str, value: &str) -> Result<()> {
    let session = a.on(1)?;
    session.run(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    session.run("SELECT pg_reload_conf()")?;
    until(&format!("{name} is {value}"), SOON, || {
        Ok((a.ask(1, &format!("SHOW {name}"))? == value).then_some(()))
    })
}

fn reset(a: &Arena, name: &str) -> Result<()> {
    let session = a.on(1)?;
    session.run(&format!("ALTER SYSTEM RESET {name}"))?;
    session.run("SELECT pg_reload_conf()").map(drop).map_err(Into::into)
}

/// With values that would match the other nodes' streams as well.
fn its_standby_is_synchronous(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE beside_rows(id serial PRIMARY KEY, v text)")?;
    let port = a.cluster.free_ports(1)?;
    let standby = Server::new(9, &a.cluster.dir.join("beside"), port);
    standby.clone_from(a.cluster.node(1)?, "beside")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    standby.start()?;
    let seen = ["*", "ANY 1 (*)", "FIRST 1 (mtm_receiver, *)", "beside"]
        .into_iter()
        .try_for_each(|names| waits_for(a, &standby, names).context(names))
        .and_then(|()| one_is_missing(a));
    standby.thaw();
    let reset = reset(a, "synchronous_standby_names");
    standby.discard()?;
    std::fs::remove_dir_all(a.cluster.dir.join("beside"))?;
    seen.and(reset)
}

/// That is said, and stops no change of all nodes' sequences, for which all writers would wait.
fn one_is_missing(a: &Arena) -> Result<()> {
    const SAYS: &str =
        "SELECT count(*) FROM mtm.node_health() WHERE problem ~ 'wait for a standby'";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    ensure!(a.ask(1, SAYS)? == "0", "it misses the standby that is there");
    set(a, "synchronous_standby_names", "ANY 2 (*)")?;
    a.run(1, "CHECKPOINT")?;
    until("the second standby is missed", SOON, || Ok((a.ask(1, SAYS)? == "1").then_some(())))?;
    a.run(2, "BEGIN; SELECT nextval('beside_rows_id_seq') FROM generate_series(1, 100); ROLLBACK")?;
    Ok(a.on(2)?.patience(SOON).run("SELECT mtm.alter_sequences()").map(drop)?)
}

fn waits_for(a: &Arena, standby: &Server, names: &str) -> Result<()> {
    set(a, "synchronous_standby_names", names)?;
    // Commits wait once the checkpointer has read the setting.
    a.run(1, "CHECKPOINT")?;
    let who = "SELECT string_agg(DISTINCT application_name, ',') FROM pg_stat_replication \
               WHERE sync_state <> 'async'";
    until("the standby, and nobody else, is synchronous", SOON, || {
        Ok((a.ask(1, who)? == "beside").then_some(()))
    })?;
    a.run(1, "TRUNCATE beside_rows; INSERT INTO beside_rows(v) VALUES ('with it')")?;
    standby.freeze();
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let session = a.on(1)?.patience(2 * SOON);
    let (written, seen) = Arena::both(
        || session.run("INSERT INTO beside_rows(v) VALUES ('waits')"),
        || {
            let seen = until("the commit waits for the standby", SOON, || {
                Ok((a.ask(1, waiting)? == "1").then_some(()))
            });
            // Other nodes' clients do not wait for it: this node does its part for them.
            let others = match a.cluster.kind {
                Kind::Multimaster => {
                    let reads = "INSERT INTO beside_rows(v) SELECT count(*) FROM beside_rows";
                    a.run(2, reads).map(drop)
                }
                _ => Ok(()),
            };
            standby.thaw();
            seen.and(others)
        },
    );
    seen?;
    written?;
    a.expect("SELECT count(*) FROM beside_rows WHERE v = 'waits'", "1")
}

/// What the administrator has set holds for them, and never for the nodes' own slots.
fn limits_hold_for_others_slots(a: &Arena) -> Result<()> {
    let is_node = a.cluster.kind == Kind::Multimaster;
    set(a, "max_slot_wal_keep_size", "32MB")?;
    a.run(
        1,
        "SELECT pg_create_physical_replication_slot('b_forgotten', true);
         SELECT pg_create_logical_replication_slot('mtm_slot_debezium', 'test_decoding')",
    )?;
    if is_node {
        a.cluster.node(3)?.stop()?;
    }
    let seen = are_given_up(a, is_node);
    if is_node {
        a.cluster.node(3)?.start()?;
        all_online(a)?;
    }
    a.run(
        1,
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
         WHERE slot_name IN ('b_forgotten', 'mtm_slot_debezium')",
    )?;
    reset(a, "max_slot_wal_keep_size")?;
    seen
}

fn are_given_up(a: &Arena, is_node: bool) -> Result<()> {
    for _ in 0..5 {
        a.run(1, "SELECT pg_logical_emit_message(false, 'b', 'b'), pg_switch_wal()")?;
    }
    a.run(1, "CHECKPOINT")?;
    let lost = "SELECT string_agg(slot_name, ',' ORDER BY slot_name) FROM pg_replication_slots \
                WHERE wal_status = 'lost'";
    until("the forgotten slots are given up", SOON, || {
        Ok((a.ask(1, lost)? == "b_forgotten,mtm_slot_debezium").then_some(()))
    })?;
    if is_node {
        let kept = "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn) > 64 * 1024 * 1024 \
                    FROM pg_replication_slots WHERE slot_name = 'mtm_slot_3'";
        ensure!(a.ask(1, kept)? == "t", "node 3 is cut off");
    }
    Ok(())
}

/// A slot that is read from keeps log, too, here for an open transaction. Its reader is ended first.
fn a_reader_loses_its_slot_too(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE b_open(id int PRIMARY KEY)")?;
    a.run(1, "SELECT pg_create_logical_replication_slot('b_read', 'test_decoding')")?;
    let mut reader = client("pg_recvlogical")
        .args([
            "-d",
            &a.cluster.node(1)?.conninfo(),
            "-S",
            "b_read",
            "--start",
            "--no-loop",
            "-f",
            "-",
        ])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let is = |what: &str| {
        let slot = format!("SELECT {what} FROM pg_replication_slots WHERE slot_name = 'b_read'");
        until(&format!("the slot is {what}"), 3 * SOON, || {
            Ok((a.ask(1, &slot)? == "t").then_some(()))
        })
    };
    let seen = (|| -> Result<()> {
        is("active")?;
        let open = a.on(1)?;
        open.run("BEGIN; INSERT INTO b_open VALUES (1)")?;
        set(a, "max_slot_wal_keep_size", "32MB")?;
        for _ in 0..5 {
            a.run(1, "SELECT pg_logical_emit_message(false, 'b', 'b'), pg_switch_wal()")?;
        }
        a.run(1, "CHECKPOINT")?;
        is("wal_status = 'lost' AND NOT active")?;
        until("its reader has ended", SOON, || Ok(reader.try_wait()?))?;
        // The nodes' own slots were as far behind.
        open.run("COMMIT")?;
        a.expect("SELECT count(*) FROM b_open", "1")
    })();
    // It has ended already, unless the check fails.
    let _ = reader.kill();
    reader.wait()?;
    reset(a, "max_slot_wal_keep_size")?;
    is("NOT active")?;
    a.run(1, "SELECT pg_drop_replication_slot('b_read')")?;
    seen
}

/// Containers are stopped so, with SIGTERM.
fn stops_when_the_last_client_has_gone(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let three = a.cluster.node(3)?;
    a.run(1, "CREATE TABLE b_stops(id int PRIMARY KEY); CREATE TABLE b_waits(id int PRIMARY KEY)")?;
    a.run(1, "CREATE ROLE b_last LOGIN; GRANT INSERT ON b_stops TO b_last")?;
    let client = super::no_more_rights::session_of(a, 3, "b_last")?;
    // No name makes it a node's.
    client.run("SET application_name = mtm_dmq; BEGIN; INSERT INTO b_stops VALUES (1)")?;
    // For this one nodes have more sessions with each other.
    let other = a.on(1)?;
    other.run("BEGIN; ALTER TABLE b_waits ADD v int")?;
    let health =
        a.ask(3, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'mtm-health'")?.parse()?;
    // Nor are the sessions of a balancer's helper clients.
    let (tool, port) =
        (stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?, a.cluster.free_ports(1)?);
    let _serves = serve(&tool, three, port)?;
    becomes(port, "/online", 200)?;
    let postmaster = three.postmaster().context("node 3 does not run")?;
    kill(Pid::from_raw(postmaster), Signal::SIGTERM)?;
    until("new clients are refused", SOON, || Ok(three.connect().is_err().then_some(())))?;
    let mut sleeps = std::collections::BTreeSet::new();
    until("the node has looked who is left", SOON, || {
        sleeps.extend(crate::process::sleep_number(health));
        Ok((sleeps.len() > 3).then_some(()))
    })?;
    let is_led_away = becomes(port, "/online?draining=404", 404);
    client.run("INSERT INTO b_stops VALUES (2); COMMIT")?;
    ensure!(a.ask(1, "SELECT count(*) FROM b_stops")? == "2", "the last client was not served");
    drop(client);
    let stopped =
        until("node 3 has stopped", SOON, || Ok((three.life() == Life::Stopped).then_some(())));
    // It may have lost its transaction with the node.
    let _ = other.run("ROLLBACK");
    drop(other);
    three.stop()?;
    three.start()?;
    all_online(a)?;
    stopped.and(is_led_away)
}

/// A server that shuts down waits until its walsenders have sent everything, and heard that it has arrived.
fn stops_though_a_lost_node_reads_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (one, three) = (a.cluster.node(1)?, a.cluster.node(3)?);
    a.run(1, "CREATE TABLE b_unread(id int PRIMARY KEY, v text); ALTER TABLE b_unread ALTER v SET STORAGE EXTERNAL")?;
    three.freeze();
    let stopped = go_on_without(a, 3).and_then(|()| {
        // More than the sockets take.
        a.run(
            1,
            "INSERT INTO b_unread SELECT g, repeat('x', 1000000) FROM generate_series(1, 12) AS g",
        )?;
        one.stop()
    });
    three.thaw();
    one.stop()?;
    one.start()?;
    all_online(a)?;
    a.run(1, "DROP TABLE b_unread")?;
    stopped
}

/// `FOR ALL TABLES` means those of users: no subscriber has ours.
fn publishes_users_tables(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE beside_serial(id serial PRIMARY KEY, v text); CREATE PUBLICATION b_all FOR ALL TABLES")?;
    a.run(1, "SELECT pg_create_logical_replication_slot('b_all', 'pgoutput')")?;
    let published = "SELECT count(*) FILTER (WHERE schemaname = 'mtm'), count(*) FILTER (WHERE tablename = 'beside_serial') \
                     FROM pg_publication_tables WHERE pubname = 'b_all'";
    ensure!(a.ask(1, published)? == "0,1", "published are {}", a.ask(1, published)?);
    if major() >= 16 {
        // As subscribers of these versions ask.
        let asked = "SELECT count(*) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                     JOIN (SELECT (pg_get_publication_tables(VARIADIC array_agg(pubname::text))).* \
                           FROM pg_publication WHERE pubname = 'b_all') AS gpt ON gpt.relid = c.oid \
                     WHERE n.nspname = 'mtm'";
        ensure!(a.ask(1, asked)? == "0", "subscribers are told of our tables");
    }
    // Each of these changes what we note of sequences and of tables without a key.
    a.run(
        1,
        "CREATE TABLE b_next(id serial, v text); ALTER SEQUENCE beside_serial_id_seq INCREMENT 3;
         INSERT INTO beside_serial(v) VALUES ('a row'); ALTER TABLE b_next ADD PRIMARY KEY (id);
         DROP TABLE b_next; CREATE TABLE b_last(id serial)",
    )?;
    let sent = "SELECT count(*) FILTER (WHERE data LIKE '%beside_serial%') > 0, \
                count(*) FILTER (WHERE data LIKE '%sequence_definitions%' OR data LIKE '%full_identities%') \
                FROM (SELECT encode(data, 'escape') AS data FROM pg_logical_slot_get_binary_changes('b_all', NULL, NULL, \
                'proto_version', '1', 'publication_names', 'b_all')) AS s";
    let sent = a.ask(1, sent)?;
    a.run(
        1,
        "SELECT pg_drop_replication_slot('b_all'); DROP PUBLICATION b_all; DROP TABLE b_last",
    )?;
    ensure!(sent == "t,0", "subscribers get {sent}");
    Ok(())
}
