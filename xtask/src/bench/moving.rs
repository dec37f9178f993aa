//! `mtmctl move` from an ordinary server into a cluster: how time and memory grow with the rows.

use super::{Options, System, servers};
use crate::artefacts::{Profile, stage_mtmctl};
use crate::cluster::Cluster;
use crate::host::{as_server, bindir};
use crate::process::{all_ticks, of_server, own_memory};
use crate::session::Session;
use crate::table::Table;
use crate::wait::step;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Longer than any statement here takes.
const LIMIT: Duration = Duration::from_secs(3600);
/// How often a client writes, and memory is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// Linux tells processor time in these, whatever its clock.
const TICKS_PER_SECOND: f64 = 100.0;

/// What one run of the command has cost.
#[derive(Debug, Default)]
struct Cost {
    took: Duration,
    /// Of all servers together.
    ticks: u64,
    /// The most that the processes of one server had together, without shared memory.
    server_bytes: u64,
    command_bytes: u64,
    longest_wait: Duration,
}

/// Whether the options ask for this.
pub(super) fn is_wanted(options: &Options) -> bool {
    options.only.as_deref() == Some("move")
}

/// Runs it and prints a table.
///
/// # Errors
/// When a server does not start, or the move fails.
pub(super) fn run(options: &Options, dir: &Path) -> Result<()> {
    let mut set = vec![("wal_level".to_owned(), "logical".to_owned())];
    set.extend(options.set.iter().cloned());
    let mut table = Table::new([
        "rows",
        "step",
        "s",
        "CPU s",
        "CPU s per million",
        "server MB",
        "mtmctl MB",
        "longest wait, s",
    ]);
    for &rows in &options.rows {
        let old = servers(System::Plain, options, &set, dir)?;
        let new = servers(System::Multimaster, options, &set, dir)?;
        let measured = measure(&old, &new, rows, options);
        if !options.keep {
            old.destroy()?;
            new.destroy()?;
        }
        for (name, cost) in measured? {
            let cpu = cost.ticks as f64 / TICKS_PER_SECOND;
            table.row([
                rows.to_string(),
                name.to_owned(),
                format!("{:.1}", cost.took.as_secs_f64()),
                format!("{cpu:.1}"),
                format!("{:.1}", cpu * 1e6 / f64::from(rows)),
                format!("{:.0}", cost.server_bytes as f64 / 1e6),
                format!("{:.1}", cost.command_bytes as f64 / 1e6),
                format!("{:.2}", cost.longest_wait.as_secs_f64()),
            ]);
        }
    }
    println!("\n{}", table.text(""));
    Ok(())
}

fn measure(
    old: &Cluster,
    new: &Cluster,
    rows: u32,
    options: &Options,
) -> Result<[(&'static str, Cost); 2]> {
    let tool = stage_mtmctl(Profile::choose(options.profile)?, &new.dir.join("tree"))?;
    let client = old.session(1)?.patience(LIMIT);
    step(&format!("{rows} rows"), || {
        client.run(&format!(
            "CREATE TABLE moved AS SELECT g AS id, 0 AS changes, md5(g::text) AS words
                 FROM generate_series(1, {rows}) AS g;
             ALTER TABLE moved ADD PRIMARY KEY (id)"
        ))?;
        client.run("VACUUM ANALYZE moved")?;
        Ok(client.run("CHECKPOINT")?)
    })?;
    let copy = step("copy", || watch(&tool, &[], [old, new], &client))?;
    let switch = step("switch", || watch(&tool, &["--switch"], [old, new], &client))?;
    Ok([("copy", copy), ("switch", switch)])
}

/// Runs the command while a client of the old side writes.
fn watch(tool: &Path, more: &[&str], sides: [&Cluster; 2], client: &Session) -> Result<Cost> {
    let servers = || sides.iter().flat_map(|side| &side.nodes).map(|node| of_server(&node.data));
    let ticks = || servers().flatten().filter_map(all_ticks).sum::<u64>();
    let mut command = as_server(tool)?;
    command.args(["move", "--from", &sides[0].node(1)?.conninfo()]);
    command.args(["--to", &sides[1].node(1)?.conninfo()]).arg("--programs").arg(bindir());
    let (mut cost, before, begun) = (Cost::default(), ticks(), Instant::now());
    let mut command =
        command.args(more).stdout(Stdio::null()).spawn().context("cannot run mtmctl")?;
    let pid = i32::try_from(command.id())?;
    let status = loop {
        if let Some(status) = command.try_wait()? {
            break status;
        }
        let memory = servers().map(|pids| pids.into_iter().filter_map(own_memory).sum());
        cost.server_bytes = memory.fold(cost.server_bytes, u64::max);
        cost.command_bytes = cost.command_bytes.max(own_memory(pid).unwrap_or_default());
        let asked = Instant::now();
        // After the switch it is refused, which ends its wait as well.
        let _ = client.run("UPDATE moved SET changes = changes + 1 WHERE id = 1");
        cost.longest_wait = cost.longest_wait.max(asked.elapsed());
        std::thread::sleep(LOOK);
    };
    ensure!(status.success(), "mtmctl move failed");
    Ok(Cost { took: begun.elapsed(), ticks: ticks().saturating_sub(before), ..cost })
}
