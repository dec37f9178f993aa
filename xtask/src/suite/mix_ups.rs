//! An administrator names the wrong server, directory or database. That is refused, and nothing is lost.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online};
use super::mover::{Mover, empty};
use super::mtmctl::{done, join, mtmctl, refused};
use super::older_state::copy_of;
use super::standby::{is_ready, standby_of};
use crate::artefacts::stage_mtmctl;
use crate::cluster::{Cluster, Kind};
use crate::host::as_server;
use crate::server::{Server, succeed};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

checks!("mix_ups":
    a_working_node_is_not_overwritten,
    an_old_join_erases_no_server,
    a_new_node_inherits_no_standby_or_archive,
    a_node_is_replaced_only_if_it_can_be,
    a_shared_tablespace_is_not_emptied,
    a_copy_does_not_lead_to_its_node,
    two_moves_are_told_apart,
    another_database_is_no_node,
    a_strangers_standby_is_not_promoted,
    a_cluster_is_made_twice_at_once,
    half_a_repair_says_so,
);

const PATIENCE: Duration = Duration::from_secs(60);
const ROWS: &str = "CREATE TABLE mu_rows(id int PRIMARY KEY); INSERT INTO mu_rows VALUES (1)";

fn cluster(a: &Arena, name: &str, nodes: usize) -> Result<Arena> {
    let room = [("max_prepared_transactions", "600"), ("max_worker_processes", "700")];
    Ok(Arena::new(a.cluster.beside(name, Kind::Multimaster, nodes, &room)?))
}

fn tool(a: &Arena) -> Result<PathBuf> {
    stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))
}

/// A place for a server beside these.
fn spare(cluster: &Cluster) -> Result<Server> {
    let new = Server::new(9, &cluster.dir.join("spare"), cluster.free_ports(1)?);
    new.make_home().map(|()| new)
}

fn is_refused(mut command: Command, arguments: &[&str], words: &str) -> Result<()> {
    command.args(arguments);
    let said = refused(command)?;
    ensure!(said.contains(words), "{arguments:?}: {said}");
    Ok(())
}

/// The data directory has the same name on all machines.
fn a_working_node_is_not_overwritten(a: &Arena) -> Result<()> {
    let (own, other) = (cluster(a, "overwritten", 3)?, cluster(a, "bystander", 1)?);
    let (tool, one, new) = (tool(a)?, own.cluster.node(1)?, spare(&own.cluster)?);
    for wrong in [other.cluster.node(1)?, own.cluster.node(2)?] {
        for [option, value] in [["--conninfo", &new.conninfo()], ["--replace", "3"]] {
            let words = format!("works as node {}", wrong.id);
            is_refused(join(&tool, one, wrong)?, &["--overwrite", option, value], &words)?;
        }
    }
    is_refused(join(&tool, one, &new)?, &["--replace", "3"], "node 3 works at its address")?;
    own.expect("SELECT count(*) FROM mtm.nodes()", "3")?;
    other.run(1, ROWS)?;
    own.cluster.destroy()?;
    other.cluster.destroy()
}

/// A join that is interrupted when only waiting is left keeps its notes for good.
fn an_old_join_erases_no_server(a: &Arena) -> Result<()> {
    let own = cluster(a, "noted", 2)?;
    let (tool, one, new) = (tool(a)?, own.cluster.node(1)?, spare(&own.cluster)?);
    let arguments = ["--no-compare", "--conninfo", &new.conninfo()];
    let mut joins = join(&tool, one, &new)?;
    joins.args(arguments);
    let tried = done(joins).and_then(|_| {
        std::fs::write(new.data.with_extension("join"), new.conninfo() + "\n3\n1\n0/1\n")?;
        until("the node leaves", PATIENCE, || {
            Ok(Some(new.connect()?.patience(PATIENCE).run("SELECT mtm.leave()")?))
        })?;
        new.connect()?.run(ROWS)?;
        is_refused(join(&tool, one, &new)?, &arguments, "is not empty")?;
        Ok(new.connect()?.one("TABLE mu_rows")?)
    });
    new.discard()?;
    ensure!(tried? == "1", "its row is gone");
    own.cluster.destroy()
}

/// Its commits would wait for ever, and a restore of the copied node would follow its timeline.
fn a_new_node_inherits_no_standby_or_archive(a: &Arena) -> Result<()> {
    let own = cluster(a, "inherited", 1)?;
    let (tool, one, new) = (tool(a)?, own.cluster.node(1)?, spare(&own.cluster)?);
    own.run(1, ROWS)?;
    // Its own commits wait for nobody, as long as it does not read them.
    own.run(1, "ALTER SYSTEM SET synchronous_standby_names = 'behind_one'")?;
    one.configure(&[("archive_mode".to_owned(), "on".to_owned())])?;
    std::fs::set_permissions(one.data.join("postgresql.conf"), Permissions::from_mode(0o400))?;
    // As a container has them.
    let outside = own.cluster.dir.join("outside.conf");
    std::fs::write(
        &outside,
        format!("include '{}'\n", new.data.join("postgresql.conf").display()),
    )?;
    let mut joins = join(&tool, one, &new)?;
    joins.args(["--no-compare", "--conninfo", &new.conninfo()]).arg("--config").arg(&outside);
    let tried = done(joins).and_then(|said| {
        let session = new.connect()?.patience(PATIENCE);
        let has = "SELECT current_setting('synchronous_standby_names') || current_setting('archive_mode')";
        ensure!(session.one(has)? == "off", "it has inherited {}", session.one(has)?);
        ensure!(said.contains("synchronous_standby_names") && said.contains("archive_mode"), "{said}");
        Ok(session.run("INSERT INTO mu_rows VALUES (2)")?)
    });
    new.discard()?;
    tried?;
    own.cluster.destroy()
}

/// The nodes need no connections for base backups. And its own join may have left notes, which are of no use now.
fn a_node_is_replaced_only_if_it_can_be(a: &Arena) -> Result<()> {
    let own = cluster(a, "replaceable", 3)?;
    let (tool, one, three) = (tool(a)?, own.cluster.node(1)?, own.cluster.node(3)?);
    let (arguments, rules) =
        (["--no-compare", "--overwrite", "--replace", "3"], one.data.join("pg_hba.conf"));
    let admit = |text: &str| {
        std::fs::write(&rules, text)?;
        own.run(1, "SELECT pg_reload_conf()")
    };
    let before = std::fs::read_to_string(&rules)?;
    admit(&format!("host replication all all reject\n{before}"))?;
    is_refused(join(&tool, one, three)?, &arguments, "pg_hba.conf")?;
    own.expect("SELECT count(*) FROM mtm.nodes()", "3")?;
    admit(&before)?;
    three.kill()?;
    std::fs::remove_dir_all(&three.data)?;
    std::fs::write(three.data.with_extension("join"), three.conninfo() + "\n3\n1\n0/1\n")?;
    let mut replaces = join(&tool, one, three)?;
    replaces.args(arguments);
    let said = done(replaces)?;
    ensure!(said.contains("node 4 is online"), "{said}");
    own.cluster.destroy()
}

/// A copy of a data directory has links to the tablespaces of the real one.
fn a_shared_tablespace_is_not_emptied(a: &Arena) -> Result<()> {
    let own = cluster(a, "spacious", 1)?;
    let one = own.cluster.node(1)?;
    let place = one.data.with_file_name("space");
    let mut makes = as_server("/bin/mkdir")?;
    makes.arg(&place);
    succeed(makes, "mkdir")?;
    own.run(1, &format!("CREATE TABLESPACE mu_space LOCATION '{}'", place.display()))?;
    own.run(1, &format!("SET default_tablespace = mu_space; {ROWS}"))?;
    let copy = copy_of(&own.cluster, 1)?;
    all_are_online(&own)?;
    let arguments = ["--overwrite", "--conninfo", &copy.conninfo()];
    let tried = is_refused(join(&tool(a)?, one, &copy)?, &arguments, "another server");
    copy.discard()?;
    own.expect("TABLE mu_rows", "1")?;
    tried?;
    own.cluster.destroy()
}

/// Who rehearses on a copy does not mean the node whose address it knows.
fn a_copy_does_not_lead_to_its_node(a: &Arena) -> Result<()> {
    let (own, tool) = (cluster(a, "rehearsed", 1)?, tool(a)?);
    let copy = copy_of(&own.cluster, 1)?;
    copy.start()?;
    let new = spare(&own.cluster)?;
    let tried =
        until("the copy is online", PATIENCE, || Ok(Some(copy.connect()?))).and_then(|_| {
            let words = "is a copy of node 1";
            let (code, said) = mtmctl(&tool, &["drain", "1", &copy.conninfo(), "--notice", "0"])?;
            ensure!(code != Some(0) && said.contains(words), "{said}");
            is_refused(join(&tool, &copy, &new)?, &["--conninfo", &new.conninfo()], words)
        });
    copy.discard()?;
    new.discard()?;
    tried?;
    all_are_online(&own)?;
    own.cluster.destroy()
}

/// Only half of an earlier command line is edited.
fn two_moves_are_told_apart(a: &Arena) -> Result<()> {
    let (old, new) = (empty(a, "two-old", Kind::Plain)?, empty(a, "two-new", Kind::Plain)?);
    let names = ["first", "second", "full"];
    for (side, filled) in [(&old, &names[..]), (&new, &names[2..])] {
        for name in names {
            side.session(1)?.patience(PATIENCE).run(&format!("CREATE DATABASE \"{name}\""))?;
        }
        for name in filled {
            side.node(1)?.connect_as(name, "xtask")?.run(&ROWS.replace("rows", name))?;
        }
    }
    let any = Mover::new(a, &old, &new)?;
    let mover = |from: &str, to: &str| Mover {
        from: format!("{} dbname={from}", any.from),
        to: format!("{} dbname={to}", any.to),
        ..any.clone()
    };
    mover("first", "first").succeeds(&["--switch"], "has moved")?;
    mover("second", "second").succeeds(&[], "follows")?;
    for (from, wish) in [("first", "--switch"), ("first", "--finish"), ("full", "--cancel")] {
        mover(from, "second").is_refused(&[wish], "belongs to another move")?;
    }
    mover("second", "full").is_refused(&[], "has begun with another --to")?;
    mover("second", "second").succeeds(&["--switch", "--way-back"], "has moved")?;
    mover("second", "full").is_refused(&["--finish"], "follows another side")?;
    mover("second", "second").succeeds(&["--finish"], "is finished")?;
    old.destroy()?;
    new.destroy()
}

/// What the node holds in doubt can be committed only in its own database.
fn another_database_is_no_node(a: &Arena) -> Result<()> {
    let own = cluster(a, "elsewhere", 1)?;
    let wrong = own.cluster.node(1)?.connect_as("postgres", "mtm_admin")?;
    wrong.run("CREATE EXTENSION multimaster")?;
    for call in ["unconfigure_node()", "leave()", "alter_sequences()", "add_node('dbname=none')"] {
        let refused = wrong.refused(&format!("SELECT mtm.{call}"))?;
        ensure!(refused.message == "this is not the cluster's database", "{call}: {refused}");
    }
    all_are_online(&own)?;
    own.cluster.destroy()
}

fn a_strangers_standby_is_not_promoted(a: &Arena) -> Result<()> {
    let (own, other) = (cluster(a, "promoting", 3)?, cluster(a, "guarded", 3)?);
    // So it does not seem to be behind.
    for id in other.ids() {
        other.run(id, "SELECT pg_switch_wal()")?;
        other.run(id, &ROWS.replace("rows", &id.to_string()))?;
    }
    let standby = standby_of(&other.cluster, 3)?;
    standby.start()?;
    own.cluster.node(3)?.discard()?;
    let promote = format!("SELECT mtm.promote_standby(3, '{}')", standby.conninfo());
    let tried = is_ready(&standby, 0).and_then(|()| {
        until("the standby is refused", PATIENCE, || {
            let refused = admin(&own, 1)?.refused(&promote)?;
            let is_promoted = !standby.data.join("standby.signal").exists();
            ensure!(is_promoted || refused.detail.contains("another cluster"), "{refused}");
            Ok(Some(is_promoted))
        })
    });
    standby.discard()?;
    ensure!(!tried?, "it was promoted");
    own.cluster.destroy()?;
    other.cluster.destroy()
}

/// Both calls find ordinary servers. The later one must not clean up what the earlier one has made.
fn a_cluster_is_made_twice_at_once(a: &Arena) -> Result<()> {
    let both = [cluster(a, "twice-1", 1)?, cluster(a, "twice-2", 1)?];
    for own in &both {
        admin(own, 1)?.run("SELECT mtm.unconfigure_node()")?;
    }
    let (one, two) = (both[0].cluster.node(1)?, both[1].cluster.node(1)?);
    let init =
        format!("SELECT mtm.init_cluster('{}', ARRAY['{}'])", one.conninfo(), two.conninfo());
    let (writer, watcher) = (one.connect()?, one.connect()?);
    writer.run("BEGIN; SELECT pg_current_xact_id()")?;
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_admin'
         AND (wait_event_type = 'Lock' OR query ~ 'backend_xid')";
    let (waited, outcomes) = std::thread::scope(|scope| {
        let calls = [(); 2].map(|()| scope.spawn(|| one.connect()?.patience(PATIENCE).run(&init)));
        let waited =
            until("both wait", PATIENCE, || Ok((watcher.one(waiting)? == "2").then_some(())));
        let waited = writer.run("ROLLBACK").map(|_| waited);
        (waited, calls.map(|call| call.join().expect("no panic in a client")))
    });
    waited??;
    ensure!(outcomes.iter().flatten().count() == 1, "{outcomes:?}");
    let refused = outcomes.iter().find_map(|outcome| outcome.as_ref().err());
    let says = |words| refused.is_some_and(|error| error.detail.contains(words));
    ensure!(says("to a cluster already") || says("may be at work"), "{outcomes:?}");
    until("the cluster works", PATIENCE, || Ok(Some(one.connect()?.run(ROWS)?)))?;
    until("both have the row", PATIENCE, || Ok(Some(two.connect()?.run("TABLE mu_rows")?)))?;
    both.into_iter().try_for_each(|own| own.cluster.destroy())
}

fn half_a_repair_says_so(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE mu_lost(id int PRIMARY KEY); INSERT INTO mu_lost SELECT generate_series(1, 1001)")?;
    a.expect("SELECT count(*) FROM mu_lost", "1001")?;
    let session = admin(a, 2)?.patience(2 * PATIENCE);
    session.run("DELETE FROM mu_lost")?;
    let repair = || -> Result<bool> {
        session.run("SELECT mtm.repair_rows('mu_lost')")?;
        Ok(session.notices().concat().contains("may not be complete"))
    };
    let warned = [repair()?, repair()?];
    ensure!(warned == [true, false], "{warned:?}");
    a.expect("SELECT count(*) FROM mu_lost", "1001")
}
