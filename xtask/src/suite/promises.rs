//! Settings do what they say, without a restart.

use super::arena::Arena;
use super::checks;
use super::stream_reader::Slot;
use crate::cluster::Kind;
use crate::host::repository;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::net::TcpListener;
use std::time::{Duration, Instant};

checks!("promises":
    every_setting_is_described,
    binary_basetypes,
    syncpoint_interval,
    connect_timeout,
);

/// Runs `check` while node 1 has that setting.
fn with_setting(a: &Arena, set: &str, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let name = set.split('=').next().unwrap_or(set);
    a.run(1, &format!("ALTER SYSTEM SET multimaster.{set}"))?;
    a.run(1, "SELECT pg_reload_conf()")?;
    let result = check();
    a.run(1, &format!("ALTER SYSTEM RESET multimaster.{name}"))?;
    a.run(1, "SELECT pg_reload_conf()")?;
    result
}

fn every_setting_is_described(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let page = std::fs::read_to_string(repository().join("docs/settings.md"))?;
    let described = page.lines().filter_map(|line| line.strip_prefix("- `")?.split('`').next());
    let mut described: Vec<&str> = described.collect();
    described.sort_unstable();
    a.expect(
        "SELECT string_agg(substr(name, 13), ' ' ORDER BY name COLLATE \"C\") FROM pg_settings
          WHERE name LIKE 'multimaster.%'",
        &described.join(" "),
    )
}

/// A stream that is open already sends text from the next transaction on.
fn binary_basetypes(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE prom_values(id int PRIMARY KEY)")?;
    let slot = Slot::new(a, 1, "promises")?;
    slot.skip()?;
    let stream = slot.follow()?;
    // No commit waits for this reader, which gets no rows of a transaction that has ended when it gets there. And it learns
    // of a setting a moment later. So rows are written until one comes.
    let one_comes = |what: &str, first: i32, encode: fn(i32) -> Vec<u8>| {
        let mut last = first;
        until(what, Duration::from_secs(30), || {
            last += 1;
            a.run(1, &format!("INSERT INTO prom_values VALUES ({last})"))?;
            let read = stream.bytes()?;
            let has_come = |bytes: Vec<u8>| read.windows(bytes.len()).any(|part| part == bytes);
            Ok((first..=last).map(encode).any(has_come).then_some(()))
        })
    };
    one_comes("a number comes in binary", 1_234_567_890, |number| number.to_be_bytes().to_vec())?;
    with_setting(a, "binary_basetypes = off", || {
        one_comes("a number comes as text", 1_334_567_890, |number| number.to_string().into_bytes())
    })
}

/// Without the setting they come with checkpoints, every 5 s, on a quiet node.
fn syncpoint_interval(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE prom_log(id int PRIMARY KEY, t text)")?;
    a.run(1, "SELECT pg_create_logical_replication_slot('suite_points', 'test_decoding')")?;
    let count = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('suite_points', NULL, NULL) \
         WHERE data LIKE '%prefix: mtm-syncpoint%'";
    let result = with_setting(a, "syncpoint_interval = '16kB'", || {
        let (start, before) = (Instant::now(), a.ask(1, count)?.parse::<u64>()?);
        let mut id = 0;
        until("there are more than time alone brings", Duration::from_secs(60), || {
            id += 1;
            a.run(1, &format!("INSERT INTO prom_log SELECT {id}, string_agg(md5(i::text), '') FROM generate_series(1, 2000) i"))?;
            Ok((a.ask(1, count)?.parse::<u64>()? >= before + 4 + start.elapsed().as_secs() / 5)
                .then_some(()))
        })
    });
    a.run(1, "SELECT pg_drop_replication_slot('suite_points')")?;
    result
}

/// Somebody takes the connection and never answers.
fn connect_timeout(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let port = silent.local_addr()?.port();
    with_setting(a, "connect_timeout = 2", || {
        let session = a.on(1)?.patience(Duration::from_secs(20));
        until("the setting is known", Duration::from_secs(10), || {
            Ok((session.one("SHOW multimaster.connect_timeout")? == "2s").then_some(()))
        })?;
        let start = Instant::now();
        // It says so in its answer or in an error.
        let _ = session.run(&format!(
            "SELECT mtm.check_connection('host=127.0.0.1 port={port} dbname=mtm user=mtm', '')"
        ));
        let took = start.elapsed();
        ensure!(took > Duration::from_secs(1) && took < Duration::from_secs(6), "{took:?}");
        Ok(())
    })
}
