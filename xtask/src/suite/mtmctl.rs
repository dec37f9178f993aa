//! `mtmctl`, run on a node's machine as the account of its server, while clients write.

use super::arena::Arena;
use super::balancing::{becomes, run};
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use super::joining::{PAUSE, admin, equal, free_port, own_cluster, seconds};
use super::load::{Plan, under_load};
use crate::artefacts::stage_mtmctl;
use crate::host::as_server;
use crate::server::{DATABASE, Server, free_ports};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

checks!("mtmctl": joins_and_replaces, says_what_is_wrong, logs_no_password, finds_the_database);

/// `mtmctl join` for `new`, from a node of the cluster.
pub(super) fn join(tool: &Path, from: &Server, new: &Server) -> Result<Command> {
    join_with(tool, from, new, &crate::host::bindir())
}

fn join_with(tool: &Path, from: &Server, new: &Server, programs: &Path) -> Result<Command> {
    let mut command = as_server(tool)?;
    command.arg("join").args(["--from", &from.conninfo()]).arg("--data-dir").arg(&new.data);
    command.arg("--programs").arg(programs);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

/// PostgreSQL's programs in a directory below this one, with a `pg_basebackup` that fails.
fn without_base_backups(dir: &Path) -> Result<PathBuf> {
    let programs = dir.join("programs");
    std::fs::create_dir(&programs)?;
    for program in std::fs::read_dir(crate::host::bindir())? {
        let (name, path) = program.map(|one| (one.file_name(), one.path()))?;
        let target = if name == "pg_basebackup" { "/bin/false".into() } else { path };
        std::os::unix::fs::symlink(target, programs.join(name))?;
    }
    Ok(programs)
}

/// What `mtmctl` says, and its exit status.
pub(super) fn mtmctl(tool: &Path, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let output = as_server(tool)?.args(arguments).output()?;
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    Ok((output.status.code(), said.into_owned()))
}

pub(super) fn done(mut command: Command) -> Result<String> {
    let output = command.output().context("cannot run mtmctl")?;
    let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(output.status.success(), "{command:?}:\n{out}\n{err}");
    Ok(out.into_owned())
}

pub(super) fn refused(mut command: Command) -> Result<String> {
    let output = command.output().context("cannot run mtmctl")?;
    ensure!(!output.status.success(), "not refused: {command:?}");
    Ok(String::from_utf8_lossy_owned(output.stderr))
}

/// Under about 300 writes a second a fourth node joins by one command, which is killed at several moments and run
/// again; another one's disk is lost, and one command brings it back; a third one is taken out.
fn joins_and_replaces(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "mtmctl")?;
    let tool = stage_mtmctl(a.profile, &own.cluster.dir.join("tree"))?;
    let port = free_port(&own)?;
    let new = Server::new(4, &own.cluster.dir.join("node4"), port);
    new.make_home()?;
    let (two, one) = (own.cluster.node(2)?.clone(), own.cluster.node(1)?.clone());
    // Its settings are outside its data directory.
    let outside = own.cluster.dir.join("outside.conf");
    let copied = new.data.join("postgresql.conf");
    std::fs::write(
        &outside,
        format!("include '{}'\ncluster_name = 'outside'\n", copied.display()),
    )?;
    let joined = || -> Result<Command> {
        let mut command = join(&tool, &one, &new)?;
        command.args(["--conninfo", &new.conninfo()]).arg("--config").arg(&outside);
        Ok(command)
    };
    let pause = Duration::from_millis(25);
    let plan = Plan { clients: 10, pause, ..Plan::new("j_rows", &[1, 3]) };
    let (report, (all, began, ended)) = under_load(&own, &plan, |load| {
        load.goes_on(&[1, 3], 50, GO_ON_WITHIN)?;
        let began = Instant::now();
        let notes = new.data.with_extension("join");
        for line in [1, 3] {
            let mut command = joined()?.spawn()?;
            until("mtmctl has come so far", GO_ON_WITHIN, || {
                let text = std::fs::read_to_string(&notes).unwrap_or_default();
                let so_far = text.lines().nth(line).is_some_and(|line| !line.is_empty());
                Ok((so_far || command.try_wait()?.is_some()).then_some(()))
            })?;
            command.kill()?;
            command.wait()?;
        }
        done(joined()?)?;
        ensure!(!notes.exists(), "mtmctl has left {}", notes.display());
        // Who runs it again loses nothing.
        let mut again = joined()?;
        again.arg("--overwrite");
        let said = done(again)?;
        ensure!(said.contains("is online already") && said.contains("comparing"), "{said}");
        let name = new.connect()?.one("SHOW cluster_name")?;
        ensure!(name == "outside", "the server has other settings: {name:?}");
        load.goes_on(&[1, 3], 50, GO_ON_WITHIN)?;
        let known = own.ask(1, "SELECT string_agg(id::text, ',' ORDER BY id) FROM mtm.nodes()")?;
        let id = known.strip_prefix("1,2,3,").with_context(|| format!("nodes: {known}"))?;

        two.kill()?;
        std::fs::remove_dir_all(&two.data)?;
        let replaces = |programs: &Path| -> Result<Command> {
            let mut command = join_with(&tool, &one, &two, programs)?;
            command.args(["--replace", "2"]);
            Ok(command)
        };
        // Once it is out, only the command's notes have its address.
        let said = refused(replaces(&without_base_backups(&own.cluster.dir)?)?)?;
        ensure!(said.contains("could not copy a node"), "{said}");
        done(replaces(&crate::host::bindir())?)?;
        let mut all = own.cluster.clone();
        all.nodes.push(Server { id: id.parse()?, ..new.clone() });
        let known = own.ask(1, "SELECT max(id) FROM mtm.nodes()")?;
        all.nodes[1].id = known.parse()?;
        all_online(&Arena::new(all.clone()))?;
        load.goes_on(&[1, 3], 50, GO_ON_WITHIN)?;
        let ended = Instant::now();
        until("all can recover from the new nodes", GO_ON_WITHIN, || {
            Arena::new(all.clone()).expect("SELECT cardinality(mtm.unread_nodes())", "0").map(Some)
        })?;
        admin(&own, 1)?.run("SELECT mtm.drop_node(3)")?;
        all.nodes.retain(|node| node.id != 3);
        all_online(&Arena::new(all.clone()))?;
        load.goes_on(&[1], 50, GO_ON_WITHIN)?;
        Ok((all, began, ended))
    })?;
    let longest = report.outage(&[1, 3], began, ended);
    let written = report.count(began, ended);
    println!(
        "    {:.0} writes a second for {}; the longest time without one on a node: {}",
        written as f64 / (ended - began).as_secs_f64(),
        seconds(ended - began),
        seconds(longest)
    );
    ensure!(longest < PAUSE, "nobody could write for {}", seconds(longest));
    own.cluster.node(3)?.kill()?;
    own.cluster = all;
    own.cluster.nodes.sort_by_key(|node| node.id);
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    // Nothing is kept for those who are gone: one slot for each other node and the node's own.
    let kept =
        "SELECT (SELECT count(*) FROM pg_replication_slots) = (SELECT count(*) FROM mtm.nodes()),
         (SELECT count(*) FROM pg_replication_origin), (SELECT count(*) FROM pg_prepared_xacts)";
    until("nothing is kept for nodes that are gone", Duration::from_secs(10), || {
        own.expect(kept, "t,0,0").map(Some)
    })?;
    let left = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm_copy%'";
    until("nothing is kept for joining nodes", Duration::from_secs(10), || {
        own.expect(left, "0").map(Some)
    })?;
    own.cluster.destroy()
}

/// Nothing is removed, or begun, that cannot succeed.
fn says_what_is_wrong(a: &Arena) -> Result<()> {
    let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
    let (one, three) = (a.cluster.node(1)?, a.cluster.node(3)?);
    let with = |arguments: &[&str]| -> Result<String> {
        let mut command = join(&tool, one, three)?;
        command.args(arguments);
        refused(command)
    };
    let said = with(&["--conninfo", "host=127.0.0.1 dbname=mtm user=mtm port=1"])?;
    ensure!(said.contains("is not empty"), "{said}");
    let said = with(&["--replace", "9"])?;
    ensure!(said.contains("the cluster has no node 9"), "{said}");
    let said = with(&[])?;
    ensure!(said.contains("--conninfo"), "{said}");
    let nobody = Server::new(0, &a.cluster.dir, 1);
    let mut command = join(&tool, &nobody, three)?;
    command.args(["--conninfo", "dbname=mtm"]);
    let said = refused(command)?;
    ensure!(said.contains("--from") && said.contains("refused"), "{said}");
    a.expect("SELECT count(*) FROM mtm.joining_nodes()", "0")?;
    a.can_write()
}

/// A server logs each statement that fails.
fn logs_no_password(a: &Arena) -> Result<()> {
    let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
    let (one, new) = (a.cluster.node(1)?, Server::new(4, &a.cluster.dir.join("unlogged"), 1));
    new.make_home()?;
    let mut command = join(&tool, one, &new)?;
    command.args(["--conninfo", "host=127.0.0.1 port=1 password=ctl_secret"]);
    let said = refused(command)?;
    ensure!(said.contains("does not name the database"), "{said}");
    let logged = super::failing::said_since(one, 0, "ctl_secret")?;
    ensure!(logged == 0, "the password is in the log of node 1");
    Ok(())
}

/// Whoever runs it on a node, as the manual says, names neither the node nor its database.
fn finds_the_database(a: &Arena) -> Result<()> {
    let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
    let one = a.cluster.node(1)?;
    let command = |arguments: &[&str]| -> Result<Command> {
        let mut command = as_server(&tool)?;
        command.args(arguments).env("PGHOST", "127.0.0.1").env("PGPORT", one.port.to_string());
        // Where psql leads by itself the extension is not.
        command.env("PGUSER", DATABASE).env("PGDATABASE", "postgres");
        Ok(command)
    };
    let said = done(command(&["status"])?)?;
    ensure!(said.starts_with("ok: 3 of 3 nodes are online\n"), "{said}");
    let build = format!("  build {}: node 1, 2, 3\n", crate::release::name());
    ensure!(said.ends_with(&build), "{said}, not {build}");
    let said = done(command(&["check"])?)?;
    ensure!(said.matches("its settings suffice").count() == 3, "{said}");
    let port = free_ports(a.cluster.node(3)?.port + 40, 1, false)?;
    let serves = run(command(&["serve", "--listen", &format!("127.0.0.1:{port}")])?
        .arg("--programs")
        .arg(crate::host::bindir()))?;
    becomes(port, "/online", 200)?;
    becomes(port, "/health", 200)?;
    drop(serves);
    let drained = done(command(&["drain", "3", "--notice", "0"])?);
    done(command(&["resume", "3"])?)?;
    drained?;
    knows_old_functions(&tool, one)?;
    a.can_write()
}

/// A cluster of the first release has its functions until all nodes are updated.
fn knows_old_functions(tool: &Path, one: &Server) -> Result<()> {
    let session = one.connect_as("postgres", "xtask")?.patience(Duration::from_secs(120));
    session.run("CREATE DATABASE mtmctl_old")?;
    one.connect_as("mtmctl_old", "xtask")?.run("CREATE EXTENSION multimaster VERSION '1.0'")?;
    let old = one.conninfo().replace(&format!("dbname={DATABASE}"), "dbname=mtmctl_old");
    let status = mtmctl(tool, &["status", &old]);
    session.run("DROP DATABASE mtmctl_old WITH (FORCE)")?;
    let (code, said) = status?;
    let wanted =
        ["those of version 1.0", "ALTER EXTENSION multimaster UPDATE", "node 3: ok: online"];
    ensure!(code == Some(1) && wanted.iter().all(|words| said.contains(words)), "{code:?} {said}");
    Ok(())
}
