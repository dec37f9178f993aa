//! The slots in which nodes keep WAL for each other, and what other readers of the WAL get.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online};
use super::failover::GO_ON_WITHIN;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::host::client;
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("node_slots":
    nobody_skips_what_a_node_has_missed,
    other_readers_get_no_statements,
);

/// As somebody tries whose disk fills up.
fn nobody_skips_what_a_node_has_missed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ns_missed(id int PRIMARY KEY)")?;
    a.cluster.node(3)?.kill()?;
    let skip = || -> Result<Vec<Option<String>>> {
        let insert = || Ok(a.run(1, "INSERT INTO ns_missed VALUES (1)").ok());
        until("the others go on", GO_ON_WITHIN, insert)?;
        let mut states = Vec::new();
        for id in [1, 2] {
            let session = admin(a, id)?;
            session.run("CHECKPOINT")?;
            for call in [
                "pg_replication_slot_advance('mtm_slot_3', pg_current_wal_lsn())",
                "pg_logical_slot_get_binary_changes('mtm_slot_3', NULL, NULL)",
            ] {
                states.push(session.run(&format!("SELECT {call}")).err().map(|error| error.state));
            }
            // Last: a walsender says its error before it lets the slot go.
            let end = session.one("SELECT pg_current_wal_lsn()")?;
            let drained = client("pg_recvlogical")
                .args(["--start", "--no-loop", "--slot=mtm_slot_3", "--file=-", "--endpos", &end])
                .args(["--dbname", &a.cluster.node(id)?.conninfo()])
                .output()?;
            let said = String::from_utf8_lossy(&drained.stderr);
            ensure!(said.contains("cannot advance"), "pg_recvlogical: {said}");
        }
        Ok(states)
    };
    let states = skip();
    a.cluster.node(3)?.start()?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM ns_missed", "1")?;
    let states = states?;
    ensure!(states.iter().all(|state| state.as_deref() == Some("42939")), "{states:?}");
    Ok(())
}

/// On one server decoding shows nothing of the catalogs, where passwords are.
fn other_readers_get_no_statements(a: &Arena) -> Result<()> {
    let reader = owner(a, "ns_reader")?;
    a.run(1, "ALTER ROLE ns_reader REPLICATION")?;
    reader.run("SELECT pg_create_logical_replication_slot('ns_reader', 'test_decoding', true)")?;
    a.run(
        1,
        "CREATE TABLE ns_read(v text); INSERT INTO ns_read SELECT 'a row' FROM generate_series(1, 2000);
         CREATE FOREIGN DATA WRAPPER ns_secret OPTIONS (password 'a secret'); DROP FOREIGN DATA WRAPPER ns_secret;
         SELECT pg_logical_emit_message(true, 'mtmx', 'of a user')",
    )?;
    a.run(1, "CHECKPOINT")?;
    reader.run("SET logical_decoding_work_mem = '64kB'")?;
    for streams in ["off", "on"] {
        let seen = reader.one(&format!(
            "SELECT concat(bool_or(line ~ 'prefix: mtmx'), bool_or(line ~ 'a secret|prefix: mtm[-,]'))
               FROM pg_logical_slot_peek_binary_changes('ns_reader', NULL, NULL, 'stream-changes', '{streams}'),
                    encode(data, 'escape') AS line"
        ))?;
        ensure!(seen == "tf", "streaming {streams}: {seen}");
    }
    // His function, in a superuser's session.
    reader.run(
        "CREATE FUNCTION peeks() RETURNS bool SECURITY DEFINER RETURN (SELECT bool_or(encode(data, 'escape') ~ 'a secret')
           FROM pg_logical_slot_peek_binary_changes('ns_copy', NULL, NULL));",
    )?;
    reader.run("SELECT pg_copy_logical_replication_slot('ns_reader', 'ns_copy', false)")?;
    let seen = a.ask(1, "SELECT ns_reader.peeks()");
    reader.run("SELECT pg_drop_replication_slot('ns_copy')")?;
    ensure!(seen? == "f", "his function has seen the secret");
    reader.run("SELECT pg_drop_replication_slot('ns_reader')")?;
    if a.cluster.kind == Kind::Multimaster {
        let ours = "SELECT pg_create_logical_replication_slot('ns_ours', 'multimaster', true)";
        ensure!(reader.refused(ours)?.state == "42501");
    }
    Ok(())
}
