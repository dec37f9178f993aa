//! Data directories that are put back to an older state, as a volume's snapshot or a cold copy is,
//! and copies that run beside the real one.

use super::arena::{Arena, flat};
use super::checks;
use super::failing::{admin, all_are_online, said_since, stays_out};
use crate::cluster::{Cluster, Kind};
use crate::server::{DATABASE, Server, free_ports, succeed};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

checks!("older_state":
    node_put_back,
    put_back_while_its_peers_are_away,
    all_put_back_together,
    copy_started_elsewhere,
    copy_of_the_only_node,
    written_without_the_library,
    hot_standby,
);

/// A state that a node's data directory had, or has.
pub(super) struct State<'a> {
    of: &'a Server,
    at: PathBuf,
}

impl<'a> State<'a> {
    /// Copies what a stopped server has.
    pub(super) fn copy(of: &'a Server, name: &str) -> Result<Self> {
        let at = of.data.with_file_name(name);
        let mut command = Command::new("cp");
        command.arg("-aT").arg(&of.data).arg(&at);
        succeed(command, "cp")?;
        Ok(Self { of, at })
    }

    /// Gives the stopped server this state, and takes the one it had.
    pub(super) fn change_places(&self) -> Result<()> {
        let aside = self.at.with_extension("aside");
        std::fs::rename(&self.of.data, &aside)?;
        std::fs::rename(&self.at, &self.of.data)?;
        Ok(std::fs::rename(&aside, &self.at)?)
    }

    fn remove(self) -> Result<()> {
        Ok(std::fs::remove_dir_all(&self.at)?)
    }
}

const WORDS: [&str; 4] = [
    "put back to an older state",
    "its WAL ended at",
    "is missing here",
    "mtmctl join --replace 3",
];

/// One row is missing, and only a little log.
fn node_put_back(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_back(id int PRIMARY KEY)")?;
    a.run(1, "INSERT INTO o_back VALUES (1)")?;
    let three = a.cluster.node(3)?;
    three.stop()?;
    let older = State::copy(three, "older")?;
    three.start()?;
    all_are_online(a)?;
    a.run(1, "INSERT INTO o_back VALUES (2)")?;
    a.expect("SELECT count(*) FROM o_back", "2")?;
    three.kill()?;
    older.change_places()?;
    let from = std::fs::metadata(&three.log)?.len();
    let out = three.start().and_then(|()| is_out(a));
    // However often it is started, and whatever is written there without supervision.
    let out = out.and_then(|()| {
        admin(a, 3)?.run("CREATE TABLE o_local AS SELECT generate_series(1, 10000)")?;
        three.kill()?;
        three.start()?;
        is_out(a)
    });
    let said = said_since(three, from, WORDS[0]);
    a.run(2, "INSERT INTO o_back VALUES (3)")?;
    // It is itself again with what it really had.
    three.stop()?;
    older.change_places()?;
    three.start()?;
    out?;
    ensure!(said? > 0, "node 3 did not log why it stays out");
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM o_back", "3")?;
    older.remove()
}

/// Node 3 says why it stays out, and serves nobody.
fn is_out(a: &Arena) -> Result<()> {
    stays_out(a, 3, &WORDS)?;
    let Err(error) = a.cluster.node(3)?.connect() else { anyhow::bail!("node 3 serves clients") };
    ensure!(error.state == "57P03", "{error}");
    let refused = admin(a, 3)?.refused("SELECT mtm.return_to_cluster()")?;
    ensure!(refused.state == "55000", "{refused}");
    Ok(())
}

/// Node 3 reaches nobody.
fn is_alone(a: &Arena) -> Result<()> {
    until("node 3 says that it is alone", Duration::from_secs(20), || {
        let state = flat(&admin(a, 3)?.run("SELECT status, reason FROM mtm.status()")?);
        Ok((!state.starts_with("online") && state.contains("no connection to node 1"))
            .then_some(()))
    })
}

/// Nobody can tell it at first. It waits, and what it writes meanwhile hides nothing.
fn put_back_while_its_peers_are_away(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_alone(id int PRIMARY KEY)")?;
    let three = a.cluster.node(3)?;
    three.stop()?;
    let older = State::copy(three, "older")?;
    three.start()?;
    all_are_online(a)?;
    a.run(3, "INSERT INTO o_alone VALUES (1)")?;
    a.can_write()?;
    let others = [a.cluster.node(1)?, a.cluster.node(2)?];
    a.cluster.each(Server::stop)?;
    older.change_places()?;
    let alone = || -> Result<()> {
        for _ in 0..2 {
            three.start()?;
            is_alone(a)?;
            admin(a, 3)?.run("CREATE TABLE o_rows AS SELECT generate_series(1, 10000)")?;
            admin(a, 3)?.run("DROP TABLE o_rows")?;
            three.kill()?;
        }
        three.start()
    };
    let alone = alone();
    others.iter().try_for_each(|node| node.start())?;
    let out = alone.and_then(|()| is_out(a));
    three.stop()?;
    older.change_places()?;
    three.start()?;
    out?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM o_alone", "1")?;
    older.remove()
}

/// A backup of the whole cluster: nobody knows of anything newer.
fn all_put_back_together(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_all(id int PRIMARY KEY)")?;
    a.run(1, "INSERT INTO o_all VALUES (1)")?;
    a.cluster.each(Server::stop)?;
    let older = a.cluster.nodes.iter().map(|node| State::copy(node, "older"));
    let older = older.collect::<Result<Vec<_>>>()?;
    a.cluster.each(Server::start)?;
    all_are_online(a)?;
    a.run(2, "INSERT INTO o_all VALUES (2)")?;
    a.expect("SELECT count(*) FROM o_all", "2")?;
    a.cluster.each(Server::kill)?;
    older.iter().try_for_each(State::change_places)?;
    a.cluster.each(Server::start)?;
    all_are_online(a)?;
    until("the older state is everywhere", Duration::from_secs(10), || {
        a.expect("SELECT count(*) FROM o_all", "1").map(Some)
    })?;
    older.into_iter().try_for_each(State::remove)
}

/// A copy that runs elsewhere, for a test or as a promoted standby, while the real one works and
/// while it does not: the copy stays out, and nobody else notices it.
fn copy_started_elsewhere(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_copy(id int PRIMARY KEY)")?;
    let three = a.cluster.node(3)?;
    three.stop()?;
    let state = State::copy(three, "elsewhere")?;
    let port = free_ports(three.port + 20, 1, false)?;
    let log = three.log.with_file_name("elsewhere.log");
    let copy = Server { id: 3, port, data: state.at.clone(), log, pid: None };
    copy.configure(&[("port".to_owned(), port.to_string())])?;
    // Nothing is at the real one's address, and the copy has all that it had.
    let tried = copy.start().and_then(|()| stays_a_copy(&copy));
    let tried = tried.and_then(|()| {
        three.start()?;
        all_are_online(a)?;
        let before = a.ask(3, "SELECT gen_num, pg_postmaster_start_time() FROM mtm.status()")?;
        stays_a_copy(&copy)?;
        copy.kill()?;
        copy.start()?;
        stays_a_copy(&copy)?;
        // These would act on the real nodes.
        for call in
            ["leave()", "alter_sequences()", &format!("set_conninfo(3, '{}')", copy.conninfo())]
        {
            let refused =
                copy.connect_as(DATABASE, "mtm_admin")?.refused(&format!("SELECT mtm.{call}"))?;
            ensure!(refused.message == "this server is a copy of node 3", "{call}: {refused}");
        }
        for id in 0..50 {
            a.run(1 + id % 3, &format!("INSERT INTO o_copy VALUES ({id})"))?;
        }
        a.expect("SELECT count(*) FROM o_copy", "50")?;
        let after = a.ask(3, "SELECT gen_num, pg_postmaster_start_time() FROM mtm.status()")?;
        ensure!(before == after, "node 3 noticed the copy: {before}, then {after}");
        Ok(())
    });
    copy.kill()?;
    three.start()?;
    tried?;
    all_are_online(a)?;
    state.remove()
}

/// It is online. A node that is added to it would get its slots on the real one.
fn copy_of_the_only_node(a: &Arena) -> Result<()> {
    let cluster = a.cluster.beside("only", Kind::Multimaster, 1, &[])?;
    let (real, copy) = (cluster.node(1)?, copy_of(&cluster, 1)?);
    copy.start()?;
    let add = format!("SELECT mtm.add_node('{}')", copy.conninfo());
    let refused = until("the copy says that it is one", Duration::from_secs(30), || {
        let refused = copy.connect()?.refused(&add)?;
        ensure!(refused.message == "this server is a copy of node 1", "{refused}");
        Ok(Some(()))
    });
    copy.discard()?;
    refused?;
    let slots = real.connect_as(DATABASE, "mtm_admin")?.run("TABLE pg_replication_slots")?;
    ensure!(!flat(&slots).contains("mtm_slot_2"), "the real node keeps WAL for it");
    cluster.destroy()
}

/// The same as [`snapshot_of`] a node that is stopped for that.
pub(super) fn copy_of(cluster: &Cluster, id: usize) -> Result<Server> {
    cluster.node(id)?.stop()?;
    let copy = snapshot_of(cluster, id)?;
    cluster.node(id)?.start().map(|()| copy)
}

/// The files of an idle node, with a port of their own.
pub(super) fn snapshot_of(cluster: &Cluster, id: usize) -> Result<Server> {
    let (real, port) = (cluster.node(id)?, cluster.free_ports(1)?);
    let state = until("no file vanishes meanwhile", Duration::from_secs(30), || {
        State::copy(real, "copy").map(Some)
    })?;
    let lock = state.at.join("postmaster.pid");
    if lock.exists() {
        std::fs::remove_file(lock)?;
    }
    let copy =
        Server { id, port, data: state.at, log: real.log.with_file_name("copy.log"), pid: None };
    copy.configure(&[("port".to_owned(), port.to_string())])?;
    Ok(copy)
}

fn stays_a_copy(copy: &Server) -> Result<()> {
    until("the copy says that it is one", Duration::from_secs(20), || {
        let session = copy.connect_as(DATABASE, "mtm_admin")?;
        let state = flat(&session.run("SELECT status, reason FROM mtm.status()")?);
        ensure!(state.starts_with("disabled,"), "{state}");
        ensure!(state.contains("is not the one at the address of node 3"), "{state}");
        Ok(Some(()))
    })?;
    ensure!(copy.connect().is_err(), "the copy serves clients");
    Ok(())
}

/// What a server has written without the library, the other nodes do not have.
fn written_without_the_library(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_plain(id int PRIMARY KEY)")?;
    let three = a.cluster.node(3)?;
    let load = |libraries: &str| {
        three.stop()?;
        three.configure(&[("shared_preload_libraries".to_owned(), libraries.to_owned())])?;
        three.start()
    };
    // A start alone does no harm.
    load("")?;
    load("multimaster")?;
    all_are_online(a)?;
    load("")?;
    let wrote = admin(a, 3)?.run("INSERT INTO o_plain VALUES (1)").map(drop);
    load("multimaster")?;
    wrote?;
    let words = ["run without the library", "mtm.return_to_cluster()", "mtmctl join --replace 3"];
    stays_out(a, 3, &words)?;
    three.kill()?;
    three.start()?;
    stays_out(a, 3, &words)?;
    let session = admin(a, 3)?;
    session.run("DELETE FROM o_plain")?;
    session.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    // Also if that run ends with a crash.
    load("")?;
    admin(a, 3)?.run("INSERT INTO o_plain VALUES (2)")?;
    three.kill()?;
    three.configure(&[("shared_preload_libraries".to_owned(), "multimaster".to_owned())])?;
    three.start()?;
    stays_out(a, 3, &words)?;
    admin(a, 3)?.run("DELETE FROM o_plain")?;
    admin(a, 3)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM o_plain", "0")
}

/// A standby of a node answers readers. Promoted, it is a copy, which serves nobody.
fn hot_standby(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE o_standby(id int PRIMARY KEY)")?;
    let one = a.cluster.node(1)?;
    let port = free_ports(one.port + 5, 1, false)?;
    let standby = Server::new(9, &a.cluster.dir.join("standby"), port);
    standby.clone_from(one, "standby")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    standby.start()?;
    let serves = (|| {
        a.run(2, "CREATE ROLE o_user LOGIN; INSERT INTO o_standby VALUES (1)")?;
        until("the standby shows the row", Duration::from_secs(20), || {
            let count = standby.connect()?.one("SELECT count(*) FROM o_standby")?;
            Ok((count == "1").then_some(()))
        })?;
        let refused = standby.connect()?.refused("INSERT INTO o_standby VALUES (2)")?;
        ensure!(refused.state == "25006", "{refused}");
        standby.connect_as(DATABASE, "mtm_admin")?.run("SELECT pg_promote()")?;
        until("the promoted standby refuses clients", Duration::from_secs(20), || {
            let refused = standby.connect().err();
            Ok(refused.filter(|error| error.state == "57P03").map(drop))
        })?;
        // It may become a node, with what is done to roles in its other databases.
        let way = standby.conninfo().replace(&format!("user={DATABASE}"), "user=o_user");
        let elsewhere = crate::session::Session::open(
            &way.replace(&format!("dbname={DATABASE}"), "dbname=postgres"),
        )?;
        let refused = elsewhere.refused("ALTER ROLE o_user SET work_mem = '5MB'")?;
        ensure!(refused.state == "57P03", "{refused}");
        Ok(())
    })();
    standby.discard()?;
    std::fs::remove_dir_all(a.cluster.dir.join("standby"))?;
    one.connect()?.run(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name = 'standby' AND NOT active",
    )?;
    serves?;
    a.can_write()
}
