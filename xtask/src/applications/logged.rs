//! The errors in the servers' logs. Applications repeat or swallow many, so only the logs know them all.

use super::outage::{Outage, PHASES};
use crate::cluster::Cluster;
use crate::table::Table;
use anyhow::Result;
use std::collections::BTreeMap;

/// Lets each line begin with the time as a number, and the SQLSTATE.
pub(super) fn setting() -> (String, String) {
    ("log_line_prefix".to_owned(), "%n %e [%p] %q%a ".to_owned())
}

/// How often the instances got each SQLSTATE, with the first message of it.
pub(super) fn table(cluster: &Cluster, outage: &Outage) -> Result<String> {
    let mut found = BTreeMap::new();
    for node in &cluster.nodes {
        let log = std::fs::read(&node.log)?;
        for (time, state, message) in String::from_utf8_lossy(&log).lines().filter_map(error) {
            let first = || ([0_usize; PHASES.len()], message.chars().take(70).collect::<String>());
            found.entry(state.to_owned()).or_insert_with(first).0[outage.phase(time)] += 1;
        }
    }
    if found.is_empty() {
        return Ok("  The servers have logged no error of an instance.\n".to_owned());
    }
    let mut table = Table::new(["SQLSTATE"].into_iter().chain(PHASES).chain(["the first one"]));
    for (state, (counts, message)) in found {
        let counts = counts.map(|count| count.to_string());
        table.row([state].into_iter().chain(counts).chain([message]));
    }
    Ok(table.text("  "))
}

fn error(line: &str) -> Option<(u64, &str, &str)> {
    let (prefix, message) =
        line.split_once(" ERROR:  ").or_else(|| line.split_once(" FATAL:  "))?;
    let mut words = prefix.split(' ');
    let (time, state) = (words.next()?.replace('.', "").parse().ok()?, words.next()?);
    words.nth(1)?.starts_with("instance").then_some((time, state, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_instances_are_found() {
        assert_eq!(error("17.250 40001 [9] instance2 ERROR:  no"), Some((17_250, "40001", "no")));
        assert_eq!(error("17.250 40001 [9] instance2 STATEMENT:  COMMIT"), None);
        assert_eq!(error("17.250 08006 [9] ERROR:  the stream broke"), None);
    }
}
