//! Large transactions go through with bounded memory while small ones keep committing.

use super::arena::Arena;
use super::checks;
use super::failing::all_are_online;
use super::failover::all_online;
use crate::cluster::Kind;
use crate::process;
use crate::server::DATABASE;
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

checks!("large":
    half_a_million_rows,
    new_rows_are_stored_together,
    rows_stored_together_are_checked,
    rows_stored_together_are_replayed,
    walsenders_read_on,
    small_commits_go_on_meanwhile,
    spilled_transaction,
    spilled_and_rolled_back,
    large_update_and_delete,
    copy_a_million,
    large_values_are_not_kept,
    large_value_is_replayed,
);

/// Whoever sends, receives or applies a large value gives back what that has needed. An array is read by a
/// function, from a buffer of its own.
fn large_values_are_not_kept(a: &Arena) -> Result<()> {
    // Larger than anything that the C library keeps for later.
    const BYTES: u64 = 40_000_000;
    a.run(
        1,
        "CREATE TABLE l_value(id int PRIMARY KEY, v text, a text[]);
         ALTER TABLE l_value ALTER v SET STORAGE EXTERNAL, ALTER a SET STORAGE EXTERNAL",
    )?;
    let ours = "SELECT pid, backend_type FROM pg_stat_activity WHERE backend_type LIKE 'mtm-logrep-receiver%' \
                OR backend_type = 'walsender' AND application_name = 'mtm_receiver'";
    let memory = || -> Result<BTreeMap<(i32, String), u64>> {
        let mut all = BTreeMap::new();
        for row in a.run(1, ours)?.into_iter().chain(a.run(2, ours)?) {
            let [Some(pid), Some(kind)] = &row[..] else { continue };
            let pid = pid.parse()?;
            all.extend(process::own_memory(pid).map(|bytes| ((pid, kind.clone()), bytes)));
        }
        Ok(all)
    };
    let before = memory()?;
    let session = a.on(1)?.patience(Duration::from_secs(120));
    let value = format!("repeat('0123456789', {})", BYTES / 10);
    session.run(&format!("INSERT INTO l_value VALUES (1, {value}, NULL)"))?;
    session.run(&format!("INSERT INTO l_value VALUES (2, NULL, ARRAY[{value}])"))?;
    a.expect(&format!("SELECT count(*) FROM l_value WHERE coalesce(v, a[1]) = {value}"), "2")?;
    session.run("DELETE FROM l_value; INSERT INTO l_value VALUES (3, 'small')")?;
    until("all have given memory back", Duration::from_secs(20), || {
        for (process, now) in memory()? {
            let before = before.get(&process).copied().unwrap_or(0);
            ensure!(now < before + BYTES * 3 / 4, "{process:?} has {now} bytes, {before} before");
        }
        Ok(Some(()))
    })
}

/// It reaches a node that was away, too.
fn large_value_is_replayed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE l_replayed(id int PRIMARY KEY, v text)")?;
    a.cluster.node(3)?.stop()?;
    let value = "(SELECT string_agg(md5(g::text), '') FROM generate_series(1, 40000) g)";
    let insert = format!("INSERT INTO l_replayed VALUES (1, {value}) ON CONFLICT DO NOTHING");
    let written =
        until("the others go on", Duration::from_secs(60), || a.run(1, &insert).map(Some));
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    written?;
    a.expect(&format!("SELECT v = {value} FROM l_replayed"), "t")
}

fn half_a_million_rows(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_half(id int PRIMARY KEY, v text)")?;
    a.on(2)?
        .patience(Duration::from_secs(180))
        .run("INSERT INTO l_half SELECT g, 'row ' || g FROM generate_series(1, 500000) g")?;
    a.expect("SELECT count(*), sum(id) FROM l_half", "500000,125000250000")
}

/// A record for each row would be as much log as the origin has, which each stream reads.
fn new_rows_are_stored_together(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE l_together(id int)")?;
    let place = |node| -> Result<u64> {
        Ok(a.ask(node, "SELECT pg_current_wal_insert_lsn() - '0/0'")?.parse()?)
    };
    let mut written = Vec::new();
    // Autovacuum writes to the same log.
    for _ in 0..3 {
        let before = (place(1)?, place(2)?);
        a.run(1, "INSERT INTO l_together SELECT generate_series(1, 50000)")?;
        a.expect("SELECT count(*), sum(id) FROM l_together", "50000,1250025000")?;
        let (origin, peer) = (place(1)? - before.0, place(2)? - before.1);
        if peer * 2 < origin {
            return Ok(());
        }
        written.push((origin, peer));
        a.run(1, "TRUNCATE l_together")?;
    }
    bail!("bytes that the origin and a peer have written: {written:?}")
}

/// Each of them has its index entries, and its checks against rows that its origin does not know yet.
fn rows_stored_together_are_checked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE l_parent(id int PRIMARY KEY);
         CREATE TABLE l_child(id int PRIMARY KEY, late int UNIQUE DEFERRABLE, parent int REFERENCES l_parent);
         INSERT INTO l_parent SELECT generate_series(1, 600)",
    )?;
    let rivals = [
        ("INSERT INTO l_child VALUES (300, 0, NULL)", "23505"),
        ("INSERT INTO l_child VALUES (0, 300, NULL)", "23505"),
        ("DELETE FROM l_parent WHERE id = 300", "23503"),
    ];
    // What node 2 alone has written stands for a commit that has come between.
    let alone = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    for (rival, sqlstate) in rivals {
        alone.run(rival)?;
        let all = "INSERT INTO l_child SELECT g, g, g FROM generate_series(1, 600) g";
        let refusal = a.by_votes(1)?.refused(&format!("BEGIN; {all}; COMMIT"));
        alone
            .run("DELETE FROM l_child; INSERT INTO l_parent VALUES (300) ON CONFLICT DO NOTHING")?;
        let refusal = refusal?;
        ensure!([sqlstate, "40001"].contains(&refusal.state.as_str()), "{rival}: {refusal}");
    }
    a.expect("SELECT count(*) FROM l_child", "0")
}

/// Whichever node is the donor has applied a part of them, and its log has these as pages of rows.
fn rows_stored_together_are_replayed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE l_pages(node int, gone int, n int, v text); ALTER TABLE l_pages DROP gone;
         ALTER TABLE l_pages ALTER v SET STORAGE EXTERNAL",
    )?;
    let value = "CASE n % 50 WHEN 0 THEN repeat(n::text, 3000) WHEN 1 THEN NULL ELSE n::text END";
    a.cluster.node(3)?.stop()?;
    let written = [1, 2].into_iter().try_for_each(|node| {
        let insert = format!("INSERT INTO l_pages SELECT {node}, n, {value} FROM generate_series");
        let write = format!(
            "BEGIN; DELETE FROM l_pages WHERE node = {node}; {insert}(1, 700) n;
             SAVEPOINT s; {insert}(701, 1400) n; ROLLBACK TO s;
             DELETE FROM l_pages WHERE node = {node} AND n % 7 = 0; COMMIT"
        );
        until("the others go on", Duration::from_secs(60), || a.run(node, &write).map(|_| Some(())))
    });
    a.cluster.node(3)?.start()?;
    all_are_online(a)?;
    written?;
    let right = format!("count(*) FILTER (WHERE v IS NOT DISTINCT FROM {value})");
    a.expect(&format!("SELECT count(*), {right}, sum(n) FROM l_pages"), "1200,1200,420000")
}

/// Peers read what they have applied once per stream, and have nothing to send of it. Looking for
/// answers after each record took half of their time, all of it in the kernel.
fn walsenders_read_on(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_read(id int PRIMARY KEY, v int)")?;
    let node = a.on(3)?;
    let streams = "SELECT pid FROM pg_stat_replication WHERE application_name = 'mtm_receiver'";
    let pids: Vec<i32> =
        node.run(streams)?.iter().filter_map(|row| row.first()?.as_ref()?.parse().ok()).collect();
    ensure!(pids.len() == 2, "{} streams leave node 3", pids.len());
    let spent = || -> Result<(u64, u64)> {
        let all: Option<Vec<_>> = pids.iter().map(|pid| process::ticks(*pid)).collect();
        let all = all.context("a walsender ended")?;
        Ok(all.iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1)))
    };
    // Ticks are samples: where they do not tell yet, more of them do.
    let (mut own, mut kernel) = (0, 0);
    for _ in 0..3 {
        a.run(1, "TRUNCATE l_read")?;
        let before = spent()?;
        a.run(1, "INSERT INTO l_read SELECT g, g FROM generate_series(1, 800000) g")?;
        let end = node.one("SELECT pg_current_wal_flush_lsn()")?;
        let behind = format!("SELECT count(*) FROM pg_stat_replication WHERE sent_lsn < '{end}'");
        until("the walsenders of node 3 have read its log", Duration::from_secs(60), || {
            a.run(3, "SELECT pg_logical_emit_message(false, 'a check', '')")?;
            Ok((node.one(&behind)? == "0").then_some(()))
        })?;
        let after = spent()?;
        (own, kernel) = (own + after.0 - before.0, kernel + after.1 - before.1);
        if own >= 10 && kernel * 2 < own {
            break;
        }
    }
    ensure!(own >= 10, "the walsenders decoded next to nothing: {own} ticks");
    // With that fault they are the same. Other work on the machine costs some, too.
    ensure!(kernel * 2 < own, "{kernel} ticks in the kernel beside {own} of decoding");
    a.run(2, "DROP TABLE l_read").map(drop)
}

fn small_commits_go_on_meanwhile(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_big(id int PRIMARY KEY, v text); CREATE TABLE l_small(id serial PRIMARY KEY)")?;
    let over = StopFlag::default();
    let (big, small) = Arena::both(
        || {
            over.set_after(|| -> Result<()> {
                let rows = "SELECT g, repeat('x', 50) FROM generate_series(1, 500000) g";
                a.on(1)?
                    .patience(Duration::from_secs(180))
                    .run(&format!("INSERT INTO l_big {rows}"))?;
                Ok(())
            })
        },
        || -> Result<(u64, Duration)> {
            let session = a.on(2)?.patience(Duration::from_secs(120));
            let (mut count, mut worst) = (0, Duration::ZERO);
            while !over.is_set() {
                let start = Instant::now();
                session.run("INSERT INTO l_small DEFAULT VALUES")?;
                worst = worst.max(start.elapsed());
                count += 1;
            }
            Ok((count, worst))
        },
    );
    big?;
    let (count, worst) = small?;
    ensure!(count > 20, "only {count} small transactions committed beside the large one");
    ensure!(worst < Duration::from_secs(2), "a small transaction took {worst:?}");
    a.expect(
        "SELECT (SELECT count(*) FROM l_big), (SELECT count(*) FROM l_small)",
        &format!("500000,{count}"),
    )
}

fn set_threshold(a: &Arena, value: &str) -> Result<()> {
    for id in a.ids() {
        a.run(id, &format!("ALTER SYSTEM SET multimaster.trans_spill_threshold = '{value}'"))?;
        a.run(id, "SELECT pg_reload_conf()")?;
    }
    Ok(())
}

/// The receivers write it to disk and apply it from there; nothing stays behind.
fn spilled_transaction(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_spill(id int PRIMARY KEY, v text)")?;
    set_threshold(a, "256kB")?;
    let result = (|| -> Result<()> {
        a.run(2, "INSERT INTO l_spill SELECT g, repeat(md5(g::text), 4) FROM generate_series(1, 50000) g")?;
        let all = a.same("SELECT count(*), md5(string_agg(v, '' ORDER BY id)) FROM l_spill")?;
        ensure!(all.starts_with("50000,"), "{all}");
        a.run(
            3,
            "BEGIN; SAVEPOINT a; UPDATE l_spill SET v = 'no'; ROLLBACK TO a;
             SAVEPOINT b; UPDATE l_spill SET v = 'yes' WHERE id % 2 = 0; RELEASE b; COMMIT",
        )?;
        a.expect("SELECT count(*) FROM l_spill WHERE v = 'yes'", "25000")
    })();
    set_threshold(a, "100MB")?;
    result
}

fn spilled_and_rolled_back(a: &Arena) -> Result<()> {
    set_threshold(a, "256kB")?;
    let result = (|| -> Result<()> {
        a.run(1, "BEGIN; INSERT INTO l_spill SELECT g, repeat(md5(g::text), 4) FROM generate_series(100001, 150000) g; ROLLBACK")?;
        a.expect("SELECT count(*) FROM l_spill", "50000")?;
        a.run(1, "INSERT INTO l_spill VALUES (100001, 'after')")?;
        a.expect("SELECT v FROM l_spill WHERE id = 100001", "after")
    })();
    set_threshold(a, "100MB")?;
    result
}

fn large_update_and_delete(a: &Arena) -> Result<()> {
    a.on(3)?.patience(Duration::from_secs(180)).run("BEGIN; UPDATE l_half SET v = 'new' WHERE id % 3 = 0; DELETE FROM l_half WHERE id % 3 = 1; COMMIT")?;
    a.expect("SELECT count(*), count(*) FILTER (WHERE v = 'new') FROM l_half", "333333,166666")
}

fn copy_a_million(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE l_copy(id int PRIMARY KEY, v int)")?;
    let data: String = (1..=1_000_000).map(|id| format!("{id}\t{}\n", id % 100)).collect();
    let copied =
        a.on(1)?.patience(Duration::from_secs(240)).copy_in("COPY l_copy FROM STDIN", &data)?;
    ensure!(copied == 1_000_000, "{copied} rows copied");
    a.expect("SELECT count(*), sum(v) FROM l_copy", "1000000,49500000")?;
    a.run(2, "DROP TABLE IF EXISTS l_copy, l_half, l_big")?;
    Ok(())
}
