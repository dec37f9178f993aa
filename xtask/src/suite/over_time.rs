//! What is forgotten, by users or by us, does not pile up without a word.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, said_since};
use super::failover::{all_online, go_on_without};
use crate::cluster::Kind;
use crate::server::Server;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("over_time":
    old_prepared_transactions_are_named,
    dropped_tables_are_forgotten,
    refusals_and_recoveries_leave_no_memory,
);

const PATIENCE: Duration = Duration::from_secs(60);

/// Nobody waits five minutes here: the time in the transaction's file is put back.
fn old_prepared_transactions_are_named(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ot_prepared(id int PRIMARY KEY)")?;
    for (id, age) in ["old", "young"].iter().enumerate() {
        let prepare = format!("PREPARE TRANSACTION 'user-ot-{age}'");
        a.run(1, &format!("BEGIN; INSERT INTO ot_prepared VALUES ({id}); {prepare}"))?;
    }
    let named = "SELECT node_id, level, problem FROM mtm.health() WHERE problem LIKE 'prepared transactions%'";
    ensure!(a.ask(1, named)?.is_empty(), "said too early: {}", a.ask(1, named)?);

    let xid = "SELECT transaction FROM pg_prepared_xacts WHERE gid = 'user-ot-old'";
    let xid: u32 = a.ask(3, xid)?.parse()?;
    let three = a.cluster.node(3)?;
    three.stop()?;
    let aged = put_back(three, xid);
    three.start()?;
    all_online(a)?;
    aged?;
    let said = until("mtm.health() names it", PATIENCE, || {
        Ok(Some(a.ask(1, named)?).filter(|said| !said.is_empty()))
    });
    a.run(1, "ROLLBACK PREPARED 'user-ot-old'")?;
    a.run(1, "ROLLBACK PREPARED 'user-ot-young'")?;
    let said = said?;
    let expected = "3,warning,prepared transactions are older than five minutes: user-ot-old";
    ensure!(said == expected, "{said}");
    until("it says so no more", PATIENCE, || Ok(a.ask(1, named)?.is_empty().then_some(())))
}

/// Makes a prepared transaction of a stopped server six minutes older.
fn put_back(server: &Server, xid: u32) -> Result<()> {
    /// Behind the magic number, the length, the transaction and the database.
    const PREPARED_AT: std::ops::Range<usize> = 16..24;
    let files = std::fs::read_dir(server.data.join("pg_twophase"))?;
    let mut files = files.flatten().map(|entry| entry.path());
    // Since version 17 the epoch stands before the number.
    let file = files.find(|file| file.to_string_lossy().ends_with(&format!("{xid:08X}")));
    let file = file.context("the transaction has no file")?;
    let mut bytes = std::fs::read(&file)?;
    let at = i64::from_ne_bytes(bytes[PREPARED_AT].try_into()?);
    bytes[PREPARED_AT].copy_from_slice(&(at - 360_000_000).to_ne_bytes());
    let end = bytes.len() - 4;
    let sum = crc32c(&bytes[..end]);
    bytes[end..].copy_from_slice(&sum.to_ne_bytes());
    Ok(std::fs::write(file, bytes)?)
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |sum: u32, _| (sum >> 1) ^ ((sum & 1) * 0x82F6_3B78);
    !bytes.iter().fold(!0, |sum, byte| (0..8).fold(sum ^ u32::from(*byte), shift))
}

/// Who sends or applies rows has a memory context for each table that it remembers.
fn dropped_tables_are_forgotten(a: &Arena) -> Result<()> {
    const ROUNDS: usize = 6;
    const TABLES: usize = 20;
    /// They look for dropped tables when they remember 64. The server lists no more than 100 contexts.
    const MOST: usize = 90;
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // Its processes remember no tables of other checks then, with which they would look later.
    let one = a.cluster.node(1)?;
    one.stop()?;
    one.start()?;
    all_online(a)?;
    for (origin, context, processes) in [
        (1, "mtm send plan", "backend_type = 'walsender' AND application_name = 'mtm_receiver'"),
        (2, "mtm apply target", "backend_type LIKE 'mtm-logrep-receiver%'"),
    ] {
        let session = a.on(origin)?.patience(PATIENCE);
        for round in 0..ROUNDS {
            let names: Vec<_> =
                (0..TABLES).map(|n| format!("ot_gone_{origin}_{round}_{n}")).collect();
            let make =
                |name| format!("CREATE TABLE {name}(id int); INSERT INTO {name} VALUES (1);");
            session.run(&names.iter().map(make).collect::<String>())?;
            session.run(&format!("DROP TABLE {}", names.join(", ")))?;
        }
        let pids = a.run(1, &format!("SELECT pid FROM pg_stat_activity WHERE {processes}"))?;
        let mut most = 0;
        for pid in pids.into_iter().flatten().flatten() {
            most = most.max(contexts(a, &pid, context)?);
        }
        ensure!((1..=MOST).contains(&most), "a process has {most} contexts \"{context}\"");
    }
    Ok(())
}

fn refusals_and_recoveries_leave_no_memory(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let one = a.cluster.node(1)?;
    one.stop()?;
    go_on_without(a, 1)?;
    a.run(2, "CREATE TABLE ot_differs(id int PRIMARY KEY)")?;
    one.start()?;
    all_online(a)?;
    let most = |context| -> Result<usize> {
        let appliers =
            "SELECT pid FROM pg_stat_activity WHERE backend_type LIKE 'mtm-logrep-receiver%'";
        let mut pids = a.run(1, appliers)?.into_iter().flatten().flatten();
        pids.try_fold(0, |most, pid| Ok(most.max(contexts(a, &pid, context)?)))
    };
    let appliers = most("mtm applier")?;
    ensure!(appliers == 1, "a process has {appliers} appliers");
    admin(a, 1)?.run("ALTER TABLE ot_differs ADD more int")?;
    let session = a.on(2)?;
    for _ in 0..40 {
        session.refused("INSERT INTO ot_differs VALUES (1)")?;
    }
    let targets = most("mtm apply target")?;
    admin(a, 1)?.run("ALTER TABLE ot_differs DROP more")?;
    ensure!(targets < 10, "a process remembers {targets} tables");
    a.run(2, "DROP TABLE ot_differs").map(drop)
}

/// How many memory contexts of this name a process of node 1 has; none if it has ended.
fn contexts(a: &Arena, pid: &str, name: &str) -> Result<usize> {
    let one = a.cluster.node(1)?;
    let from = std::fs::metadata(&one.log)?.len();
    a.run(1, &format!("SELECT pg_log_backend_memory_contexts({pid})"))?;
    let runs = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
    until(&format!("process {pid} has logged its memory"), PATIENCE, || {
        let is_done = said_since(one, from, "Grand total")? > 0 || a.ask(1, &runs)? == "0";
        Ok(is_done.then_some(()))
    })?;
    said_since(one, from, name)
}
