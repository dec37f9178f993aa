//! A node that replays more slowly than the members write. On many cores that is the rule; here an index makes it so.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::failover::{BACK_WITHIN, all_is_well, all_online, go_on_without};
use super::load::{Plan, under_load};
use crate::cluster::Kind;
use crate::process::own_memory;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("catching_up":
    who_replays_slowly_gains_on_the_writers,
    who_is_included_keeps_its_stream,
    what_was_missed_waits_on_the_donor,
    who_lacks_little_but_is_slow_stays_out,
    an_open_transaction_makes_another_node_the_donor,
);

/// Says how long the index takes. A custom setting would travel with the rows.
const PAUSE: &str = "vacuum_cost_delay";
/// 4 kB of log, in a table without a key: one process replays that.
const WIDE: &str = "INSERT INTO up_wide VALUES (repeat('x', 1900)), (repeat('y', 1900))";
/// Transactions of so many bytes are replayed in parallel.
const FOR_WORKERS: u32 = 1500;

fn configure(a: &Arena, id: usize, name: &str, value: &str) -> Result<()> {
    a.cluster.node(id)?.configure(&[(name.to_owned(), value.to_owned())])
}

fn set_longest_delay(a: &Arena, to: &str) -> Result<()> {
    for id in a.ids() {
        configure(a, id, "multimaster.max_catchup_delay", to)?;
        admin(a, id)?.run("SELECT pg_reload_conf()")?;
    }
    Ok(())
}

/// Kills node 3 and does `work`, which starts it again. Until that is done it takes `ms` for each row of `table`.
fn slowly<R>(a: &Arena, table: &str, ms: u32, work: impl FnOnce() -> Result<R>) -> Result<R> {
    a.run(
        1,
        &format!(
            "CREATE TABLE IF NOT EXISTS up_wide(filling text);
             CREATE TABLE {table}(id int PRIMARY KEY, filling text);
             CREATE FUNCTION {table}(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
               PERFORM pg_sleep_for(current_setting('{PAUSE}')::interval); RETURN id; END $$;
             CREATE INDEX ON {table} ({table}(id))"
        ),
    )?;
    a.cluster.node(3)?.kill()?;
    configure(a, 3, PAUSE, &ms.to_string())?;
    go_on_without(a, 3)?;
    let result = work();
    configure(a, 3, PAUSE, "0")?;
    admin(a, 3)?.run("SELECT pg_reload_conf()")?;
    let result = result?;
    all_is_well(a, table)?;
    Ok(result)
}

/// So many transactions of one row with so many `bytes`.
fn commit_each(a: &Arena, table: &str, n: u32, bytes: u32) -> Result<()> {
    a.on(1)?.patience(BACK_WITHIN).run(&format!(
        "DO $$ BEGIN FOR id IN 1..{n} LOOP
           INSERT INTO {table} VALUES (id, repeat('x', {bytes})); COMMIT; END LOOP; END $$"
    ))?;
    Ok(())
}

fn who_replays_slowly_gains_on_the_writers(a: &Arena) -> Result<()> {
    const DELAYS: &str =
        "SELECT count(*) FROM mtm.node_health() WHERE problem ~ 'so that node 3 can catch up'";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    set_longest_delay(a, "500ms")?;
    let plan = Plan { before: WIDE, clients: 1, ..Plan::new("up_gains", &[1, 2]) };
    let gains = slowly(a, "up_gains", 40, || {
        under_load(a, &plan, |load| {
            load.goes_on(&[1, 2], 300, BACK_WITHIN)?;
            a.cluster.node(3)?.start()?;
            for id in [1, 2] {
                until(&format!("node {id} delays its commits"), BACK_WITHIN, || {
                    Ok((a.ask(id, DELAYS)? == "1").then_some(()))
                })?;
            }
            let (three, mut seen) = (admin(a, 3)?, Vec::<(Instant, u64)>::new());
            until("node 3 lacks less than 2 s before", BACK_WITHIN, || {
                let left: u64 = three.one("SELECT bytes_to_go FROM mtm.recovery")?.parse()?;
                let before = seen.iter().rfind(|(at, _)| at.elapsed() > Duration::from_secs(2));
                let gains = before.is_some_and(|(_, before)| left < *before);
                seen.push((Instant::now(), left));
                Ok(gains.then_some(()))
            })?;
            load.goes_on(&[1, 2], 5, BACK_WITHIN)
        })
    });
    set_longest_delay(a, "20ms")?;
    gains?.0.witness.check(a, "up_gains")?;
    a.expect(DELAYS, "0")
}

/// Its donor is in the new generation first. A new stream would read old log again while all commits wait.
fn who_is_included_keeps_its_stream(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let donors = [a.cluster.node(1)?, a.cluster.node(2)?];
    let from = donors.map(|donor| std::fs::metadata(&donor.log).map_or(0, |log| log.len()));
    // It enters that generation when what is under way is done, and something mostly is.
    let plan =
        Plan { clients: 1, pause: Duration::from_millis(110), ..Plan::new("up_keeps", &[1]) };
    slowly(a, "up_keeps", 100, || {
        under_load(a, &plan, |load| {
            load.goes_on(&[1], 3, BACK_WITHIN)?;
            a.cluster.node(3)?.start()?;
            all_online(a)
        })
    })?;
    let begun = "START_REPLICATION SLOT \"mtm_slot_3\"";
    let mut streams = 0;
    for (donor, from) in donors.into_iter().zip(from) {
        let log = std::fs::read(&donor.log)?;
        let text = String::from_utf8_lossy(&log[usize::try_from(from)?..]);
        let is_replay = |line: &&str| line.contains(begun) && line.contains("'recovery'");
        let pids = text.lines().filter(is_replay).filter_map(|line| line.split(['[', ']']).nth(1));
        streams += pids.collect::<std::collections::BTreeSet<_>>().len();
    }
    ensure!(streams == 1, "node 3 has replayed from {streams} streams");
    Ok(())
}

/// A few kB of log, and six seconds of work. All commits would wait for that.
fn who_lacks_little_but_is_slow_stays_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let replayed = slowly(a, "up_little", 100, || {
        commit_each(a, "up_little", 60, 0)?;
        let one = admin(a, 1)?;
        a.cluster.node(3)?.start()?;
        until("node 3 is a member", BACK_WITHIN, || {
            Ok((one.one("SELECT 3 = ANY (gen_members) FROM mtm.status()")? == "t").then_some(()))
        })?;
        Ok(admin(a, 3)?.one("SELECT count(*) FROM up_little")?.parse::<u32>()?)
    })?;
    ensure!(replayed >= 40, "it was included with {replayed} of 60 rows");
    Ok(())
}

/// The donor's stream begins anew while its commits wait, and reads from where the oldest open transaction began.
fn an_open_transaction_makes_another_node_the_donor(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    const IS_SHORT: &str = "SELECT pg_current_wal_lsn() - max(restart_lsn) < 1e7 FROM pg_replication_slots \
                            WHERE slot_type = 'logical'";
    const IS_OLDER: &str = "SELECT backend_start < (SELECT max(since) FROM mtm.generations) FROM pg_stat_activity \
                            JOIN pg_replication_slots ON active_pid = pid WHERE slot_name = 'mtm_slot_3'";
    for id in [1, 2] {
        until("its streams would begin lately", BACK_WITHIN, || {
            admin(a, id)?.run("CHECKPOINT")?;
            Ok((a.ask(id, IS_SHORT)? == "t").then_some(()))
        })?;
    }
    slowly(a, "up_open", 100, || {
        commit_each(a, "up_open", 100, 0)?;
        a.cluster.node(3)?.start()?;
        let donor = until("node 3 has a donor", BACK_WITHIN, || {
            Ok(Some(
                admin(a, 3)?
                    .one("SELECT id FROM mtm.nodes() WHERE receiver_mode = 'recovery'")?
                    .parse()?,
            ))
        })?;
        let (job, boss) = (a.on(donor)?, admin(a, donor)?);
        job.run("BEGIN; INSERT INTO up_open VALUES (0)")?;
        for _ in 0..10 {
            boss.run("SELECT pg_logical_emit_message(false, 'a check', ''), pg_switch_wal()")?;
        }
        all_online(a)?;
        job.run("COMMIT")?;
        ensure!(
            boss.one(IS_OLDER)? == "t",
            "the stream of node {donor} began when node 3 was a member"
        );
        Ok(())
    })?;
    a.expect("SELECT count(*) FROM up_open", "101")
}

/// While workers are busy, the receiver takes no more of the stream than it has room for.
fn what_was_missed_waits_on_the_donor(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let most = slowly(a, "up_waits", 20, || {
        commit_each(a, "up_waits", 2_000, FOR_WORKERS)?;
        a.run(1, "INSERT INTO up_wide SELECT repeat('x', 1900) FROM generate_series(1, 40000)")?;
        a.cluster.node(3)?.start()?;
        let (three, mut most) = (admin(a, 3)?, 0);
        until("node 3 has replayed some", BACK_WITHIN, || {
            let pid = three.one("SELECT receiver_pid FROM mtm.recovery")?.parse()?;
            most = most.max(own_memory(pid).context("no receiver")?);
            Ok((three.one("SELECT count(*) > 600 FROM up_waits")? == "t").then_some(most))
        })
    })?;
    ensure!(most < 32 << 20, "the receiver has taken {} MB", most >> 20);
    a.run(1, "TRUNCATE up_wide").map(drop)
}
