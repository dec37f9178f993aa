//! One transaction of a million rows, and how long others wait meanwhile.

use super::{Options, System, start};
use crate::cluster::Cluster;
use crate::stop_flag::StopFlag;
use crate::table::Table;
use crate::wait::step;
use anyhow::Result;
use std::path::Path;
use std::time::{Duration, Instant};

/// The other writers rest between their updates: they are to show waits, not to fill the machine.
const REST: Duration = Duration::from_millis(25);
/// Longer than any such transaction takes.
const LIMIT: Duration = Duration::from_secs(600);

/// What one round showed.
struct Seen {
    took: Duration,
    /// The longest update on each node that takes writes.
    waits: Vec<Duration>,
}

/// Whether the options ask for this.
pub(super) fn is_wanted(options: &Options) -> bool {
    options.only.as_deref() == Some("large")
}

/// Runs it and prints a table.
///
/// # Errors
/// When a server does not start, or a transaction fails.
pub(super) fn run(options: &Options, dir: &Path) -> Result<()> {
    let all = [System::Plain, System::Streaming, System::Multimaster];
    let mut clusters = Vec::new();
    for system in all.into_iter().filter(|system| options.wants(*system)) {
        clusters.push((system, start(system, options, dir)?, Vec::new()));
    }
    for round in 1..=options.rounds {
        step(&format!("round {round} of {}", options.rounds), || {
            for (system, cluster, seen) in &mut clusters {
                seen.push(insert(*system, cluster)?);
            }
            Ok(())
        })?;
    }
    let mut table = Table::new([
        "1,000,000 rows inserted",
        "s",
        "x plain",
        "longest wait here, ms",
        "on another node, ms",
    ]);
    let mut plain = None;
    for (system, cluster, mut seen) in clusters {
        seen.sort_by_key(|one| one.took);
        let took = seen.get(seen.len() / 2).map_or(0.0, |one| one.took.as_secs_f64());
        if system == System::Plain {
            plain = Some(took);
        }
        let longest = |node: usize| {
            let waits = seen.iter().filter_map(|one| one.waits.get(node));
            waits.max().map(|wait| format!("{:.0}", wait.as_secs_f64() * 1000.0))
        };
        table.row([
            system.name().to_owned(),
            format!("{took:.2}"),
            plain.map(|plain| format!("{:.1}", took / plain)).unwrap_or_default(),
            longest(0).unwrap_or_default(),
            longest(1).unwrap_or_default(),
        ]);
        if !options.keep {
            cluster.destroy()?;
        }
    }
    println!("\n{}", table.text(""));
    Ok(())
}

fn insert(system: System, cluster: &Cluster) -> Result<Seen> {
    let session = cluster.session(1)?.patience(LIMIT);
    session.run("DROP TABLE IF EXISTS large; CREATE TABLE large(id int PRIMARY KEY, v text)")?;
    let writers = if system == System::Multimaster { vec![1, 2] } else { vec![1] };
    let over = &StopFlag::default();
    std::thread::scope(|scope| {
        let others: Vec<_> = writers
            .into_iter()
            .map(|node| scope.spawn(move || update(cluster, node, over)))
            .collect();
        let begun = Instant::now();
        let sql = "INSERT INTO large SELECT g, 'row ' || g FROM generate_series(1, 1000000) g";
        let inserted = over.set_after(|| session.run(sql));
        let took = begun.elapsed();
        let joined = others.into_iter().map(|one| one.join().expect("a writer does not panic"));
        let waits = joined.collect::<Result<_>>()?;
        inserted?;
        Ok(Seen { took, waits })
    })
}

/// Updates one row after the other until it is over; the longest time that one took.
fn update(cluster: &Cluster, node: usize, over: &StopFlag) -> Result<Duration> {
    let session = cluster.session(node)?.patience(LIMIT);
    let mut longest = Duration::ZERO;
    for row in 1.. {
        if over.is_set() {
            break;
        }
        let begun = Instant::now();
        let aid = row * 10 + node;
        session.run(&format!("UPDATE pgbench_accounts SET abalance = 1 WHERE aid = {aid}"))?;
        longest = longest.max(begun.elapsed());
        std::thread::sleep(REST);
    }
    Ok(longest)
}
