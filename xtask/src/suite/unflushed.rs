//! With `send_unflushed` other nodes promise a transaction that is on no disk of its own node yet: a crash there, which
//! leaves no trace of it, does no harm.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::failover::{GO_ON_WITHIN, all_is_well, all_online, go_on_without};
use super::load::{Plan, under_load};
use crate::cluster::Kind;
use crate::server::{Server, compile_module};
use crate::wait::until;
use anyhow::{Result, bail, ensure};
use mtm_core::Gid;
use std::path::PathBuf;
use std::time::Duration;

checks!("unflushed":
    the_client_waits_for_its_own_node,
    a_lost_transaction_ends_alike_everywhere,
    no_value_of_a_sequence_is_given_twice,
    blackouts_under_load,
);

/// So often a transaction is tried: a record that must be durable first may have come just before it.
const TRIES: i32 = 5;
/// ... and so long it is looked for on the other nodes.
const LEAVES_WITHIN: Duration = Duration::from_secs(5);
/// Rows of a transaction that takes more of the log than a server writes at its start.
const ROWS: i32 = 500;

/// A cluster whose node 1 can be kept from writing its log.
struct Stuck {
    own: Arena,
    library: String,
    flag: PathBuf,
}

impl Stuck {
    /// `None` of other servers than ours.
    fn beside(a: &Arena) -> Result<Option<Self>> {
        if a.cluster.kind != Kind::Multimaster {
            return Ok(None);
        }
        let own = Arena::new(a.cluster.another("unflushed", &[])?);
        own.run(1, "CREATE TABLE u_rows(id int PRIMARY KEY)")?;
        let source = own.cluster.dir.join("stuck_log.c");
        std::fs::write(&source, include_str!("stuck_log.c"))?;
        let library = compile_module(&source)?.display().to_string();
        let stuck = Self { flag: source.with_extension("flag"), own, library };
        stuck.one()?.stop()?;
        stuck.start()?;
        Ok(Some(stuck))
    }

    fn one(&self) -> Result<&Server> {
        self.own.cluster.node(1)
    }

    fn start(&self) -> Result<()> {
        let flag = self.flag.display().to_string();
        self.one()?.start_with(&[("LD_PRELOAD", &self.library), ("STUCK_LOG", &flag)])?;
        self.own.cluster.each(Server::start)?;
        all_online(&self.own)
    }

    /// Node 1 writes no log during `body`.
    fn meanwhile<T>(&self, body: impl FnOnce() -> Result<T>) -> Result<T> {
        std::fs::write(&self.flag, "")?;
        let result = body();
        std::fs::remove_file(&self.flag)?;
        result
    }

    /// Node 1 runs `sql` and writes no log until the end of `body`. Whether the client was told of a commit, too.
    fn during<T>(&self, sql: &str, body: impl FnOnce() -> Result<T>) -> Result<(bool, T)> {
        let session = self.own.on(1)?;
        // Only what follows a durable announcement leaves. This one takes all before it to the disk, too.
        session.run("INSERT INTO u_rows VALUES (-1); DELETE FROM u_rows WHERE id = -1")?;
        std::thread::scope(|scope| {
            let (client, result) = self.meanwhile(|| {
                let client = scope.spawn(move || session.run(sql).is_ok());
                Ok((client, body()))
            })?;
            Ok((client.join().is_ok_and(|told| told), result?))
        })
    }

    /// The same with new rows, whose first one is returned, and with `body` when both other nodes have promised them.
    fn when_promised<T>(&self, body: impl Fn(Gid) -> Result<T>) -> Result<(bool, i32, T)> {
        for _ in 0..TRIES {
            let first = self.own.ask(1, "SELECT coalesce(max(id), 0) + 1 FROM u_rows")?.parse()?;
            let last = first + ROWS - 1;
            let insert = format!("INSERT INTO u_rows SELECT generate_series({first}, {last})");
            if let (told, Some(result)) =
                self.during(&insert, || self.promised()?.map(&body).transpose())?
            {
                return Ok((told, first, result));
            }
        }
        bail!("no transaction has left node 1 before its flush")
    }

    /// A transaction of node 1 that waits for nothing but that node, if there is one soon.
    fn promised(&self) -> Result<Option<Gid>> {
        let session = admin(&self.own, 1)?;
        let own = "SELECT min(gid) FROM mtm.undecided WHERE origin = 1 AND waits_for_nodes = '{1}'";
        let look = || Ok(session.one(own)?.parse().ok());
        Ok(until("the other nodes have voted", LEAVES_WITHIN, look).ok())
    }

    /// Waits until both other nodes have said how far they are in the log of node 1, which has read beyond its flush.
    /// Whether what they have said is flushed.
    fn places_are_flushed(&self) -> Result<bool> {
        let session = admin(&self.own, 1)?;
        let streams = "FROM pg_stat_replication WHERE application_name = 'mtm_receiver'";
        let flushed = "pg_current_wal_flush_lsn()";
        let said = format!(
            "SELECT count(*) {streams} AND write_lsn >= {flushed} AND flush_lsn >= {flushed}"
        );
        until("the other nodes have confirmed all that is flushed", GO_ON_WITHIN, || {
            Ok((session.one(&said)? == "2").then_some(()))
        })?;
        Ok(session.one(&format!("SELECT count(*) {streams} AND flush_lsn > {flushed}"))? == "0")
    }

    fn blackout(&self, nodes: &[usize]) -> Result<()> {
        for id in nodes {
            self.own.cluster.node(*id)?.freeze();
        }
        nodes.iter().try_for_each(|id| self.own.cluster.node(*id)?.kill())
    }

    fn finish(self, table: &str) -> Result<()> {
        all_is_well(&self.own, table)?;
        self.own.cluster.destroy()
    }
}

fn rows_from(first: i32) -> String {
    format!("SELECT count(*) FROM u_rows WHERE id >= {first}")
}

fn the_client_waits_for_its_own_node(a: &Arena) -> Result<()> {
    let Some(stuck) = Stuck::beside(a)? else { return Ok(()) };
    let all = "SELECT count(*) FROM u_rows";
    let (told, first, (flushed, seen)) =
        stuck.when_promised(|_| Ok((stuck.places_are_flushed()?, stuck.own.ask(2, all)?)))?;
    ensure!(flushed, "a node has confirmed a place that a crash would write anew");
    ensure!(seen == (first - 1).to_string(), "node 2 showed {seen} rows before node 1 had voted");
    ensure!(told, "the commit has failed");
    stuck.own.expect(&rows_from(first), &ROWS.to_string())?;

    let setter = admin(&stuck.own, 1)?;
    setter.run("ALTER SYSTEM SET multimaster.send_unflushed = off")?;
    stuck.one()?.stop()?;
    stuck.start()?;
    let (_, promised) = stuck.during("INSERT INTO u_rows VALUES (0)", || stuck.promised())?;
    ensure!(promised.is_none(), "{promised:?} has left unflushed without the setting");
    stuck.finish("u_rows")
}

/// Without its node the others commit it. If all crash, that may vote with them, and lacks it.
fn a_lost_transaction_ends_alike_everywhere(a: &Arena) -> Result<()> {
    let Some(stuck) = Stuck::beside(a)? else { return Ok(()) };
    for nodes in [&[1][..], &[1, 2, 3]] {
        let (told, first, lost) = stuck.when_promised(|gid| {
            stuck.places_are_flushed()?;
            stuck.blackout(nodes).map(|()| gid)
        })?;
        ensure!(!told, "{lost} was acknowledged and never flushed");
        let mut possible = vec![ROWS.to_string()];
        match nodes.len() {
            1 => go_on_without(&stuck.own, 1)?,
            _ => possible.push("0".to_owned()),
        }
        stuck.start()?;
        let next: u64 =
            stuck.own.ask(1, "SELECT next_number FROM mtm.transaction_table()")?.parse()?;
        ensure!(next > lost.xid.0, "node 1 goes on with number {next} after {lost}");
        // It stands where the lost one stood in the log.
        stuck.own.run(1, "INSERT INTO u_rows SELECT least(min(id), -1) - 1 FROM u_rows")?;
        all_is_well(&stuck.own, "u_rows")?;
        let rows = stuck.own.same(&rows_from(first))?;
        ensure!(possible.contains(&rows), "{rows} rows of {lost} are there");
    }
    stuck.finish("u_rows")
}

/// The first value of a sequence comes with a record, without which the next start gives it again.
fn no_value_of_a_sequence_is_given_twice(a: &Arena) -> Result<()> {
    let Some(stuck) = Stuck::beside(a)? else { return Ok(()) };
    stuck.own.run(1, "CREATE TABLE u_serial(id serial PRIMARY KEY)")?;
    let insert = "INSERT INTO u_serial DEFAULT VALUES";
    let (_, promised) = stuck.during(insert, || {
        let promised = stuck.promised()?;
        stuck.blackout(&[1]).map(|()| promised)
    })?;
    ensure!(promised.is_none(), "{promised:?} has left before its sequence was durable");
    go_on_without(&stuck.own, 1)?;
    stuck.start()?;
    stuck.own.run(1, insert)?;
    stuck.finish("u_serial")
}

/// Groups are lost, too, and commit records of what was acknowledged.
fn blackouts_under_load(a: &Arena) -> Result<()> {
    let Some(stuck) = Stuck::beside(a)? else { return Ok(()) };
    let plan = Plan { clients: 6, ..Plan::new("u_rows", &[1, 2]) };
    let (report, ()) = under_load(&stuck.own, &plan, |load| {
        let mut lost = 0;
        for _ in 0..4 * TRIES {
            load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
            let nodes = if lost % 2 == 0 { &[1][..] } else { &[1, 2, 3] };
            let promised = || stuck.promised()?.map(|_| stuck.blackout(nodes)).transpose();
            if stuck.meanwhile(promised)?.is_some() {
                stuck.start()?;
                lost += 1;
            }
            if lost == 3 {
                return load.goes_on(&[1, 2], 50, GO_ON_WITHIN);
            }
        }
        bail!("only {lost} times had a transaction left node 1 before its flush")
    })?;
    all_is_well(&stuck.own, "u_rows")?;
    report.witness.check(&stuck.own, "u_rows")?;
    stuck.own.cluster.destroy()
}
