//! A node that crashes while it keeps a small transaction open applies it again from its promise. Names in it may mean
//! nothing by then.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::failover::{GO_ON_WITHIN, all_is_well};
use crate::cluster::Kind;
use crate::process::{self, State};
use crate::session::Session;
use crate::wait::promptly;
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

checks!("applied_again":
    after_its_sequence_is_renamed,
    after_what_it_names_is_renamed,
    only_what_comes_out_the_same,
);

/// Stops the process that keeps a transaction open, in its sleep. There is none if that is prepared.
fn stop_keeper(node: &Session) -> Result<()> {
    const KEEPS: &str = "FROM pg_stat_activity WHERE backend_xid IS NOT NULL
                          AND backend_type LIKE 'mtm-logrep%' AND wait_event_type = 'Extension'";
    for row in node.run(&format!("SELECT pid {KEEPS}"))? {
        let pid = Pid::from_raw(row[0].as_deref().context("a pid")?.parse()?);
        kill(pid, Signal::SIGSTOP)?;
        promptly("it stands still", GO_ON_WITHIN, || {
            Ok((process::state(pid.as_raw()) == Some(State::Frozen)).then_some(()))
        })?;
        if node.one(&format!("SELECT count(*) {KEEPS} AND pid = {pid}"))? == "0" {
            kill(pid, Signal::SIGCONT)?;
        }
    }
    Ok(())
}

/// Node 1 commits `write`. Node 2 has promised that, commits `rename` first, and crashes.
fn overtaken_before_a_crash(a: &Arena, write: &str, rename: &str) -> Result<()> {
    a.run(1, "CREATE TABLE IF NOT EXISTS aa_gate(id int PRIMARY KEY); DELETE FROM aa_gate")?;
    let (writer, renamer, holder) = (a.by_votes(1)?, a.by_votes(2)?, a.by_votes(3)?);
    let (one, two) = (admin(a, 1)?, admin(a, 2)?);
    let gate = "INSERT INTO aa_gate VALUES (1)";
    renamer.run(&format!("BEGIN; {rename}"))?;
    writer.run(&format!("SET lock_timeout = '20s'; BEGIN; {write}; {gate}"))?;
    holder.run(&format!("BEGIN; {gate}"))?;
    let (committed, stopped) = Arena::both(
        || writer.run("COMMIT"),
        || {
            let promised = "SELECT count(*) FROM mtm.undecided WHERE waits_for_nodes = '{3}'";
            let look = || Ok((one.one(promised)? == "1").then_some(()));
            let stopped = promptly("node 2 has promised", GO_ON_WITHIN, look)
                .and_then(|()| stop_keeper(&two));
            holder.run("ROLLBACK")?;
            stopped
        },
    );
    let renamed = renamer.run("COMMIT");
    let node = a.cluster.node(2)?;
    node.freeze();
    node.kill()?;
    node.start()?;
    stopped?;
    committed?;
    renamed?;
    all_is_well(a, "aa_gate")
}

/// The transaction tells how far the sequence is, for which nobody waits for a lock.
fn after_its_sequence_is_renamed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE SEQUENCE aa_old; CREATE TABLE aa_drawn(id bigint PRIMARY KEY)")?;
    let write = "SET LOCAL multimaster.monotonic_sequences = on;
                 INSERT INTO aa_drawn VALUES (nextval('aa_old'))";
    overtaken_before_a_crash(a, write, "ALTER SEQUENCE aa_old RENAME TO aa_new")?;
    a.expect("SELECT count(*) FROM aa_drawn", "1")
}

fn after_what_it_names_is_renamed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE aa_before(); CREATE TABLE aa_names(id int PRIMARY KEY, name regclass)")?;
    let write = "INSERT INTO aa_names VALUES (1, 'aa_before')";
    overtaken_before_a_crash(a, write, "ALTER TABLE aa_before RENAME TO aa_after")?;
    a.expect("SELECT name::text FROM aa_names", "aa_after")
}

/// All else is prepared at once.
fn only_what_comes_out_the_same(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TYPE aa_pair AS (n int, kinds regtype[]); CREATE TABLE aa_plain(id int)")?;
    a.run(1, "CREATE TABLE aa_nested(pair aa_pair); CREATE TABLE aa_rights(rights aclitem[])")?;
    let two = admin(a, 2)?;
    two.run("SELECT pg_create_logical_replication_slot('aa_log', 'test_decoding', true)")?;
    let promises = "SELECT count(*) FROM pg_logical_slot_get_binary_changes('aa_log', NULL, NULL)
                     WHERE data LIKE '%prefix: mtm-open%'";
    for (sql, kept_open) in [
        ("INSERT INTO aa_plain VALUES (1)", true),
        ("INSERT INTO aa_nested VALUES ('(1,{int4})')", false),
        ("INSERT INTO aa_rights VALUES ('{mtm=r/mtm}')", false),
        ("TRUNCATE aa_plain", false),
    ] {
        a.run(1, sql)?;
        ensure!((two.one(promises)? != "0") == kept_open, "{sql}: kept open is not {kept_open}");
    }
    Ok(two.run("SELECT pg_drop_replication_slot('aa_log')").map(drop)?)
}
