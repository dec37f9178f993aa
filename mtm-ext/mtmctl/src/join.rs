//! `mtmctl join`: the steps of docs/operations.md, in one command that may be interrupted and repeated.

use crate::addresses;
use crate::notes::Notes;
use crate::progress::Step;
use crate::server::{self, Server};
use crate::sql::{self, Node};
use anyhow::{Context, Result, bail, ensure};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How often to look whether the node is online.
const LOOK: Duration = Duration::from_millis(200);
/// How long the node that is copied may take to be online again.
const ONLINE_WITHIN: Duration = Duration::from_secs(60);
/// How long the others may take to go on without a node that was lost just now.
const GOES_ON_WITHIN: Duration = Duration::from_secs(10);

/// Options of `mtmctl join`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// How to connect to a node that is online; that one is copied
    #[arg(long, value_name = "CONNINFO")]
    from: String,
    /// How the other nodes will connect to this one [with --replace: as before]
    #[arg(long, value_name = "CONNINFO", required_unless_present = "replace")]
    conninfo: Option<String>,
    /// The data directory of the new node: empty, or not there yet
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The server's postgresql.conf, if it is outside the data directory [default: that of a Debian cluster]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Take this node out of the cluster and come in its place
    #[arg(long, value_name = "NODE")]
    replace: Option<u8>,
    /// Remove what is in the data directory
    #[arg(long)]
    overwrite: bool,
    /// Do not compare the new node's rows with the others'
    #[arg(long)]
    no_compare: bool,
    /// Where PostgreSQL's programs are [default: in PATH, or where Debian has them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// A node of the cluster.
struct Member {
    id: String,
    node: Node,
}

/// Makes a node of the cluster on this machine, and waits until it is online.
pub(crate) fn run(options: &Options) -> Result<()> {
    server::refuse_root()?;
    let programs = server::programs(options.programs.as_deref())?;
    // Without a slash at its end: names beside it are made of it.
    let data: PathBuf = std::path::absolute(&options.data_dir)?.components().collect();
    let from = reach(&programs, &options.from)?;
    let config = options.config.as_deref().map(std::path::absolute).transpose()?;
    let (server, notes) = (Server::new(&programs, &data, config), Notes::read(&data)?);
    let lost = options.replace.map(|id| id.to_string());
    let own = own_conninfo(options, &from, notes.as_ref())?;
    // What is in the data directory is an earlier run's copy, and has never served a client.
    let is_ours =
        notes.as_ref().is_some_and(|notes| notes.node.is_some()) && server::is_copy(&data);
    let compared = |own: &str| match options.no_compare {
        true => Ok(()),
        false => compare(&Node::new(&programs, own).with_extension()),
    };
    let is_outdated = |notes: &Notes| lost.as_deref().is_some_and(|lost| notes.have_made(lost));
    let notes = match notes.filter(|notes| notes.own == own && !is_outdated(notes)) {
        Some(notes) if is_expected(&from, &notes)? => notes,
        _ if !is_ours && is_member(&from, &programs, &own, lost.as_deref())? => {
            return compared(&own);
        }
        _ => {
            ensure!(
                is_ours || options.overwrite || server.is_empty()?,
                "data directory \"{}\" is not empty; say --overwrite if nothing in it is needed",
                data.display()
            );
            refuse_working(&from, &server, &own, lost.as_deref())?;
            server.refuse_shared_tablespaces()?;
            refuse_missing_settings(&from, &server)?;
            refuse_tablespaces(&from, &server)?;
            from.node
                .admits_base_backups()
                .with_context(|| format!("node {} cannot be copied", from.id))?;
            begin(&from, &server, &data, own, options, is_ours)?
        }
    };
    finish(&from, &programs, &server, &notes)
        .context("the node has not joined yet; repair this and run the same command again")?;
    Notes::remove(&data)?;
    compared(&notes.own)
}

/// Looks whether the new node has what the others have.
fn compare(own: &Node) -> Result<()> {
    let step = Step::begin("comparing all tables (--no-compare leaves that out)");
    let differ = "SELECT table_name, coalesce(key, ''), problem FROM mtm.compare() LIMIT 10";
    let found = own.ask(differ, &[]).context("the node is online, but was not compared")?;
    if found.is_empty() {
        step.end();
        return Ok(());
    }
    let lines: Vec<String> = found.iter().map(|row| row.join(" ").trim().to_owned()).collect();
    bail!(
        "nodes differ; SELECT * FROM mtm.compare() has all of it, and how to repair it:\n  {}",
        lines.join("\n  ")
    )
}

/// Connects to a node, and from then on as the nodes do: `from` may name several hosts.
fn reach(programs: &Path, from: &str) -> Result<Member> {
    let node = Node::new(programs, from);
    // Without it anybody may have made functions of these names.
    ensure!(
        node.has_extension().context("could not ask the node that --from names")?,
        "the database that --from names does not have the extension multimaster"
    );
    let node = node.with_extension();
    await_online(&node, GOES_ON_WITHIN)?;
    let rows = node.ask(
        "SELECT s.status, s.reason, n.id FROM mtm.status() s LEFT JOIN mtm.nodes() n ON n.is_self",
        &[],
    );
    let row = rows.context("could not ask the node that --from names")?.into_iter().next();
    let row: [String; 3] = row.and_then(|row| row.try_into().ok()).context("unexpected answer")?;
    let [status, reason, id] = row;
    ensure!(status == "online", "the node that --from names is not online ({status}): {reason}");
    Ok(Member { node: addresses::reach(&node, &id)?, id })
}

fn own_conninfo(options: &Options, from: &Member, notes: Option<&Notes>) -> Result<String> {
    if let Some(own) = &options.conninfo {
        return Ok(own.clone());
    }
    let lost = options.replace.context("--conninfo is missing")?.to_string();
    let known = address_of(from, &lost)?.or_else(|| Some(notes?.own.clone()));
    known.with_context(|| format!("the cluster has no node {lost}; say --conninfo instead"))
}

/// `None` if the cluster has no such node.
fn address_of(from: &Member, id: &str) -> Result<Option<String>> {
    let known = "SELECT conninfo FROM mtm.nodes() WHERE id = :'id'::int";
    Ok(from.node.ask(known, &[("id", id)])?.concat().pop())
}

/// Whether the node is there already, and not lost: nothing of it may be touched.
fn is_member(from: &Member, programs: &Path, own: &str, lost: Option<&str>) -> Result<bool> {
    let known = "SELECT id FROM mtm.nodes() WHERE conninfo = :'own'";
    let known = from.node.ask(known, &[("own", own)])?.into_iter().flatten().next();
    let Some(id) = known.filter(|id| Some(id.as_str()) != lost) else { return Ok(false) };
    let online =
        Node::new(programs, own).with_extension().one("SELECT status FROM mtm.status()", &[]);
    ensure!(
        online.is_ok_and(|status| status == "online"),
        "node {id} of the cluster has this connection string; if it is lost, say --replace {id}"
    );
    println!("node {id} is online already");
    Ok(true)
}

/// Whether the cluster still waits for the copy that was made, or has it already.
fn is_expected(from: &Member, notes: &Notes) -> Result<bool> {
    let (Some(node), Some(_)) = (&notes.node, &notes.end) else { return Ok(false) };
    let known = "SELECT count(*) FROM (SELECT id, conninfo FROM mtm.joining_nodes() UNION \
         SELECT id, conninfo FROM mtm.nodes()) n WHERE id = :'id'::int AND conninfo = :'own'";
    Ok(from.node.one(known, &[("id", node), ("own", &notes.own)])? != "0")
}

/// On the wrong machine, or with the wrong number, a node that works would be lost. Before anything is changed.
fn refuse_working(from: &Member, server: &Server, own: &str, lost: Option<&str>) -> Result<()> {
    let works = |address: &str| {
        let status = from.node.clone().at(address).one("SELECT status FROM mtm.status()", &[]);
        status.is_ok_and(|status| matches!(&*status, "online" | "catchup" | "recovery"))
    };
    let address = lost.map(|lost| address_of(from, lost)).transpose()?.flatten();
    let replaced = lost.zip(address.as_deref());
    let config = server.running_config().unwrap_or_default();
    match (addresses::of_config(&config), replaced) {
        (here, _) if here == replaced => Ok(()),
        (Some((id, address)), _) if works(address) => bail!(
            "the server in {} works as node {id} of a cluster; if this is the right machine, stop it first",
            server.name()
        ),
        (_, Some((id, address))) if address == own && works(address) => bail!(
            "node {id} works at its address, and not in {}; if this is the right number, stop it first",
            server.name()
        ),
        _ => Ok(()),
    }
}

/// A copy has the settings of the copied node only if these are in its data directory. Before anything is
/// changed.
fn refuse_missing_settings(from: &Member, server: &Server) -> Result<()> {
    let copied = "SELECT pg_catalog.starts_with(pg_catalog.current_setting('config_file'), \
         pg_catalog.current_setting('data_directory') || '/')";
    ensure!(
        server.has_settings()? || from.node.one(copied, &[])? == "t",
        "the settings of node {} are outside its data directory, so the copy would have none; say with \
         --config where this server's postgresql.conf is",
        from.id
    );
    Ok(())
}

/// The copy has its tablespaces where the copied node has them, and needs empty directories there. Before
/// anything is changed.
fn refuse_tablespaces(from: &Member, server: &Server) -> Result<()> {
    let places = "SELECT place FROM (SELECT pg_tablespace_location(oid) FROM pg_tablespace) t(place) \
         WHERE place LIKE '/%' ORDER BY place";
    let places = from.node.ask(places, &[])?.concat();
    let full: Vec<_> = places
        .iter()
        .map(String::as_str)
        .filter(|place| !server.may_fill(Path::new(place)))
        .collect();
    ensure!(
        full.is_empty(),
        "the cluster has tablespaces, and their directories on this machine are not empty: {}; remove what is \
         in them if nothing of it is needed",
        full.join(", ")
    );
    for place in places {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&place);
        made.with_context(|| format!("could not make the directory of tablespace \"{place}\""))?;
    }
    Ok(())
}

/// Takes back in the copy what it must not inherit, each in the file that has it: the server's own settings may be outside,
/// include that file, and have other values.
fn disinherit(from: &Member, server: &Server) -> Result<()> {
    let set = "SELECT DISTINCT substr(sourcefile, length(data) + 1) \
         FROM pg_file_settings, concat(current_setting('data_directory'), '/') AS data \
         WHERE lower(name) = :'name' AND setting NOT IN ('', 'off') AND starts_with(sourcefile, data)";
    for (name, value) in server::OF_ONE_SERVER {
        for file in from.node.ask(set, &[("name", name)])?.concat() {
            if server.set_in(Path::new(&file), (name, value))? {
                println!(
                    "{name} of node {} is not taken over: {file} sets it to '{value}' here",
                    from.id
                );
            }
        }
    }
    Ok(())
}

/// Everything up to a complete copy. What is in the data directory stays until the cluster has room, unless it
/// `is_ours`. An address that the user has not given stays in the notes for the next try.
fn begin(
    from: &Member,
    server: &Server,
    data: &Path,
    own: String,
    options: &Options,
    is_ours: bool,
) -> Result<Notes> {
    let replaces = options.replace.map(|id| id.to_string());
    let mut notes = Notes { own, replaces, ..Notes::default() };
    // A lost node's address is known to nobody once it is out.
    notes.write(data)?;
    if let Some(lost) = notes.replaces.as_deref() {
        let is_member = "SELECT count(*) FROM mtm.nodes() WHERE id = :'id'::int";
        if from.node.one(is_member, &[("id", lost)])? != "0" {
            check_replacement(from, lost, &notes.own)?;
            let step = Step::begin(&format!("taking node {lost} out"));
            drop_node(from, lost)?;
            step.end();
        }
    }
    server.stop()?;
    if is_ours {
        server.clear()?;
    }
    let same = "SELECT id FROM mtm.joining_nodes() WHERE conninfo = :'own'";
    for left in from.node.ask(same, &[("own", &notes.own)])?.into_iter().flatten() {
        drop_node(from, &left)?;
    }
    let step = Step::begin("making room for a new node");
    await_online(&from.node, ONLINE_WITHIN)?;
    let node = from.node.one("SELECT mtm.add_node(:'own')", &[("own", &notes.own)])?;
    step.end();
    println!("this will be node {node}, a copy of node {}", from.id);
    let copy = || -> Result<String> {
        notes.node = Some(node.clone());
        notes.copied = Some(from.id.clone());
        notes.write(data)?;
        server.clear()?;
        let end = server.copy_from(&from.node)?;
        disinherit(from, server)?;
        server.configure(sql::port(&notes.own).as_deref())?;
        notes.end = Some(end.clone());
        notes.write(data)?;
        Ok(end)
    };
    if let Err(error) = { copy }() {
        let forget = || match options.conninfo.is_some() {
            true => Notes::remove(data),
            false => Notes { own: notes.own, ..Notes::default() }.write(data),
        };
        let left = drop_node(from, &node).and_then(|()| server.clear()).and_then(|()| forget());
        return match left {
            Ok(()) => Err(error.context("could not copy a node; nothing of it is left")),
            Err(left) => bail!("could not copy a node: {error:#}; could not clean up: {left:#}"),
        };
    }
    Ok(notes)
}

/// Whether a new node will find a place, before the lost one gives up its own. Nodes of older releases cannot
/// say it.
fn check_replacement(from: &Member, lost: &str, own: &str) -> Result<()> {
    let can_say = "SELECT to_regprocedure('mtm.check_replacement(int, text)') IS NOT NULL";
    if from.node.one(can_say, &[])? != "t" {
        return Ok(());
    }
    let check = "SELECT mtm.check_replacement(:'id'::int, :'own')";
    let checked = from.node.ask(check, &[("id", lost), ("own", own)]);
    checked
        .map(drop)
        .with_context(|| format!("node {lost} cannot be replaced now, and was not taken out"))
}

fn drop_node(from: &Member, node: &str) -> Result<()> {
    from.node.ask("SELECT mtm.drop_node(:'id'::int)", &[("id", node)]).map(drop)
}

/// A busy node may be out for a moment while the members change. It says itself why, if that lasts.
fn await_online(node: &Node, limit: Duration) -> Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < limit && node.one("SELECT status FROM mtm.status()", &[])? != "online" {
        std::thread::sleep(LOOK);
    }
    Ok(())
}

/// Makes the copy a node.
fn finish(from: &Member, programs: &Path, server: &Server, notes: &Notes) -> Result<()> {
    let missing = "the notes of an earlier run are incomplete";
    let node = notes.node.as_deref().context(missing)?;
    let (copied, end) =
        (notes.copied.as_deref().context(missing)?, notes.end.as_deref().context(missing)?);
    let own = Node::new(programs, &notes.own);
    let step = Step::begin("starting the server");
    server.start_unless_running(&own)?;
    step.end();
    let own = own.with_extension();
    let members = "SELECT count(*) FROM mtm.nodes() WHERE is_self AND id = :'id'::int";
    if own.one(members, &[("id", node)])? == "0" {
        let step = Step::begin("joining the cluster");
        let origin = address_of(from, copied)?
            .with_context(|| format!("the cluster has no node {copied} any more"))?;
        let origin = from.node.clone().at(&origin);
        origin.ask("SELECT mtm.join_node(:'id'::int, :'end')", &[("id", node), ("end", end)])?;
        step.end();
    }
    server.forget_recovery(&own)?;
    let step = Step::begin("catching up");
    loop {
        let rows = own.ask("SELECT status, reason FROM mtm.status()", &[])?;
        let [status, reason] = rows
            .first()
            .map_or(["", ""], |row| [0, 1].map(|i| row.get(i).map_or("", String::as_str)));
        if status == "online" {
            break;
        }
        step.say(reason);
        std::thread::sleep(LOOK);
    }
    step.end();
    println!("node {node} is online");
    Ok(())
}
