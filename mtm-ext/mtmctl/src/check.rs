//! `mtmctl check`: whether servers can be nodes of one cluster, and the settings that they need.

use crate::server;
use crate::sql::Node;
use anyhow::{Context, Result, bail, ensure};
use mtm_node::settings::{self, Settings, Shortfall};
use std::path::PathBuf;

/// Whether the setting is not known there, and whether others could read what is sent.
const MORE: &str = "pg_catalog.current_setting('output_plugin_libraries', true) IS NULL, \
     (SELECT NOT ssl FROM pg_catalog.pg_stat_ssl WHERE pid = pg_catalog.pg_backend_pid()) \
     AND coalesce(pg_catalog.host(pg_catalog.inet_server_addr()) NOT IN ('127.0.0.1', '::1'), false)";

/// Options of `mtmctl check`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// How the nodes will connect to each server [default: as those do of the cluster whose node psql reaches]
    #[arg(value_name = "CONNINFO")]
    servers: Vec<String>,
    /// Write the settings that are missing with ALTER SYSTEM
    #[arg(long)]
    apply: bool,
    /// For a cluster of so many nodes [default: as many as servers are named]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Where PostgreSQL's programs are [default: in PATH, or where Debian has them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// A server that answers.
struct Found {
    node: Node,
    settings: Settings,
    readable: bool,
}

/// Says for each server what falls short. An error if anything does, and was not written.
pub(crate) fn run(options: &Options) -> Result<()> {
    let programs = server::programs(options.programs.as_deref())?;
    let servers = match options.servers.is_empty() {
        true => {
            members(&Node::new(&programs, "")).context("could not ask a node for the others")?
        }
        false => options.servers.clone(),
    };
    let nodes = options.nodes.unwrap_or(0).max(servers.len());
    let found: Vec<_> =
        servers.iter().map(|conninfo| ask(Node::new(&programs, conninfo))).collect();
    let connections: Vec<_> =
        found.iter().flatten().map(|found| found.settings.max_connections).collect();
    let mut wrong = 0;
    for (i, found) in found.iter().enumerate() {
        println!("server {}:", i + 1);
        match found {
            Err(error) => {
                println!("  {}", format!("{error:#}").replace('\n', "\n  "));
                wrong += 1;
            }
            Ok(found) => {
                let own = found.settings.max_connections;
                // Servers that are not named, or do not answer, are taken to be like this one.
                let unknown = i64::try_from(nodes - connections.len())?;
                let peers = connections.iter().sum::<i64>() - own + unknown * own;
                let short = found.settings.shortfalls(i64::try_from(nodes)?, peers);
                wrong += usize::from(!tell(found, &short, options.apply)?);
            }
        }
    }
    match wrong {
        0 => Ok(()),
        wrong => bail!("{wrong} of {} servers cannot be nodes yet", found.len()),
    }
}

/// How the nodes of a cluster connect to each other.
fn members(any: &Node) -> Result<Vec<String>> {
    let rows = any.found()?.ask("SELECT conninfo FROM mtm.nodes() ORDER BY id", &[])?;
    let all: Vec<_> = rows.into_iter().flatten().collect();
    ensure!(!all.is_empty(), "the server belongs to no cluster; name those that are to be nodes");
    Ok(all)
}

/// Connects as the nodes will, for both kinds of connection.
fn ask(node: Node) -> Result<Found> {
    let query = format!("SELECT {}, {MORE}", settings::columns().join(", "));
    let row = node.ask(&query, &[])?.into_iter().next().unwrap_or_default();
    let columns = settings::columns().len();
    let mut fields: Vec<_> = row.iter().take(columns).cloned().map(Some).collect();
    let more = |i: usize| row.get(columns + i).is_some_and(|field| field == "t");
    if more(0) {
        fields.pop();
    }
    let settings = Settings::from_row(&fields).context("unexpected answer")?;
    let mut replication = node.clone();
    replication.conninfo = crate::sql::for_replication(&node.conninfo);
    replication.ask("IDENTIFY_SYSTEM", &[]).context("no connection for replication")?;
    Ok(Found { node, settings, readable: more(1) })
}

/// Prints what falls short, and writes it if so wanted; whether nothing is left to do.
fn tell(found: &Found, short: &[Shortfall], apply: bool) -> Result<bool> {
    if found.readable {
        println!("  the connection is not encrypted: use sslmode=require");
    }
    if short.is_empty() {
        println!("  its settings suffice");
        return Ok(true);
    }
    for short in short {
        println!("  {}", short.text);
    }
    if !apply {
        println!("  in postgresql.conf, then restart the server:");
        for short in short {
            println!(
                "    {} = '{}'",
                short.name,
                short.needed.replace('\\', "\\\\").replace('\'', "''")
            );
        }
        return Ok(false);
    }
    for short in short {
        // The name is one of ours; lists are given item by item.
        let items: Vec<_> =
            short.needed.split(',').map(|item| item.trim().trim_matches('"')).collect();
        let names: Vec<_> = (0..items.len()).map(|i| format!("item{i}")).collect();
        let list: Vec<_> = names.iter().map(|name| format!(":'{name}'")).collect();
        let values: Vec<_> = names.iter().map(String::as_str).zip(items).collect();
        let sql = format!("ALTER SYSTEM SET {} = {}", short.name, list.join(", "));
        found.node.ask(&sql, &values)?;
    }
    println!("  written; restart the server");
    Ok(true)
}
