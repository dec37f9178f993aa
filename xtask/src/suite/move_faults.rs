//! `mtmctl move` is killed, or loses the network, at each of its steps. Clients go on, and so does the next run.

use super::arena::{Arena, flat};
use super::mover::{Mover, empty, is_closed, nothing_left, outcome, shop};
use super::shop::{Clients, under_load};
use super::tripwire::Tripwire;
use super::{checks, compare};
use crate::cluster::{Cluster, Kind};
use crate::wait::until;
use Fault::{Cut, Killed};
use anyhow::{Context, Result, bail, ensure};
use std::process::Child;
use std::time::Duration;

checks!("move":
    interrupted_on_the_way_in,
    interrupted_on_the_way_out,
    a_writer_that_slips_through_is_not_lost,
    a_copy_that_cannot_go_on_says_so,
    so_does_a_move_whose_log_is_gone,
    who_gives_up_without_the_new_side_hears_of_its_slots,
    views_of_a_failed_switch_are_filled_again,
    sequences_go_on_where_they_stand,
    a_table_is_emptied_on_the_side_that_follows,
);

const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The command ends at once, and so do its connections.
    Killed,
    /// Nothing arrives, also between the servers, and nobody is told until clients have gone on.
    Cut,
}

/// What happens when these words were sent to a server, one after the other.
type Moment = (Fault, &'static [&'static str]);

const CLOSES: &str = "CREATE FUNCTION mtm_move.refuse";

/// The old side takes writes through these two lists.
const COPYING: &[Moment] = &[
    (Killed, &["CREATE TABLE shop.sale"]),
    (Cut, &["CREATE TABLE mtm_move.moment", "COMMIT"]),
    (Killed, &["CREATE PUBLICATION"]),
    (Killed, &["CREATE PUBLICATION", "COMMIT"]),
    (Killed, &["CREATE_REPLICATION_SLOT"]),
    (Cut, &["COPY shop."]),
];
const SWITCHING: &[Moment] = &[
    (Killed, &["LOCK TABLE mtm_move.identity"]),
    (Cut, &["LOCK TABLE mtm_move.identity"]),
    (Killed, &["mtm_digest"]),
    (Killed, &["create_slot = false"]),
    (Cut, &["pg_create_logical_replication_slot"]),
    (Killed, &["lo_put"]),
    (Killed, &["pg_replication_origin_advance"]),
    (Cut, &[CLOSES]),
];
/// From the first of these on the new side does.
const AFTER: &[Moment] = &[
    (Cut, &[CLOSES, "COMMIT"]),
    (Killed, &["mtm_move DISABLE"]),
    (Killed, &["pg_drop_replication_slot"]),
    (Killed, &["DROP PUBLICATION"]),
    (Killed, &["mtm_move ENABLE"]),
];
/// On the way back: the new side takes writes, then neither does.
const BACK: &[Moment] = &[(Killed, &["LOCK TABLE mtm_move.identity"]), (Cut, &[CLOSES])];
const BETWEEN: &[Moment] = &[
    (Killed, &[CLOSES, "COMMIT"]),
    (Killed, &["mtm_move DISABLE"]),
    (Killed, &["DROP PUBLICATION"]),
];

/// A move through ways that can be cut.
struct Fragile {
    mover: Mover,
    wire: Tripwire,
}

impl Fragile {
    fn new(a: &Arena, old: &Cluster, new: &Cluster) -> Result<Self> {
        // One table at a time: another one's copy could be cut at any moment, also where it cannot go on.
        let session = new.session(1)?;
        session.run("ALTER SYSTEM SET max_sync_workers_per_subscription = 1")?;
        session.run("SELECT pg_reload_conf()")?;
        let mut wire = Tripwire::default();
        let (from, to) = (wire.before(old)?, wire.before(new)?);
        Ok(Self { mover: Mover { from, to, ..Mover::new(a, old, new)? }, wire })
    }

    /// Runs the command up to these words. It may end before if it meets what an earlier run has left, or gives way to
    /// writers: then it is run again, as it says.
    fn up_to(&self, words: &[&'static str], more: &[&str]) -> Result<Child> {
        let mut said = String::new();
        for _ in 0..3 {
            self.wire.await_words(words);
            let mut command = self.mover.start(more)?;
            let came = until("the command comes so far", PATIENCE, || {
                Ok((self.wire.is_tripped() || command.try_wait()?.is_some()).then_some(()))
            });
            if self.wire.is_tripped() {
                return Ok(command);
            }
            command.kill()?;
            said = outcome(command)?.1;
            came.with_context(|| format!("{words:?}: {said}"))?;
            super::note(format!("before {words:?}: {}", said.lines().last().unwrap_or_default()));
        }
        bail!("the command never says {words:?}:\n{said}")
    }

    /// After each fault, and while the network is cut, `works` must hold.
    fn suffer(
        &self,
        moments: &[Moment],
        more: &[&str],
        works: impl Fn() -> Result<()>,
    ) -> Result<()> {
        for (fault, words) in moments {
            let mut command = self.up_to(words, more)?;
            let meanwhile = match fault {
                Killed => command.kill().map_err(Into::into),
                Cut => works(),
            };
            self.wire.break_all();
            let (done, said) = outcome(command)?;
            self.wire.heal();
            meanwhile.and_then(|()| works()).with_context(|| format!("{fault:?} at {words:?}"))?;
            ensure!(!done, "{fault:?} at {words:?}, and yet:\n{said}");
        }
        Ok(())
    }

    fn there_and_back(&self, old: &Cluster, clients: &Clients) -> Result<()> {
        let (switch, back) = (["--switch", "--way-back"], ["--back"]);
        let of_cluster = old.kind == Kind::Multimaster;
        let gate: &[Moment] = &[(Killed, &["TRIGGER mtm_moved"])];
        for moments in [COPYING, if of_cluster { gate } else { &[] }, SWITCHING] {
            self.suffer(moments, &switch, || clients.write_on(0))?;
        }
        self.suffer(AFTER, &switch, || clients.write_on(1))?;
        self.mover.succeeds(&switch, "the old side follows")?;
        for moments in [if of_cluster { &[] } else { gate }, BACK] {
            self.suffer(moments, &back, || clients.write_on(1))?;
        }
        self.suffer(BETWEEN, &back, || is_closed(old))?;
        if of_cluster {
            self.suffer(&[(Killed, &["DROP TRIGGER"])], &back, || Ok(()))?;
        }
        self.mover.succeeds(&back, "the old side takes writes again")?;
        clients.write_on(0)
    }
}

fn interrupted(a: &Arena, from: Kind, to: Kind) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (old, new) = (shop(a, "fault-old", from)?, empty(a, "fault-new", to)?);
    let fragile = Fragile::new(a, &old, &new)?;
    under_load(&[&old, &new], &old, |clients| fragile.there_and_back(&old, clients))?;
    is_closed(&new)?;
    for side in [old, new] {
        nothing_left(&side)?;
        if side.kind == Kind::Multimaster {
            compare::everything(&Arena::new(side.clone()))?;
        }
        side.destroy()?;
    }
    Ok(())
}

fn interrupted_on_the_way_in(a: &Arena) -> Result<()> {
    interrupted(a, Kind::Plain, Kind::Multimaster)
}

fn interrupted_on_the_way_out(a: &Arena) -> Result<()> {
    interrupted(a, Kind::Multimaster, Kind::Plain)
}

/// The old server has dropped the slot of a table's copy, and the new one never hears that.
fn a_copy_that_cannot_go_on_says_so(a: &Arena) -> Result<()> {
    let (old, new) = (shop(a, "stuck-old", Kind::Plain)?, empty(a, "stuck-new", Kind::Plain)?);
    let fragile = Fragile::new(a, &old, &new)?;
    let session = old.session(1)?;
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '_sync_'";
    let dropped =
        || until("the slot is gone", PATIENCE, || Ok((session.one(slots)? == "0").then_some(())));
    fragile.suffer(&[(Cut, &["DROP_REPLICATION_SLOT"])], &[], || {
        if fragile.wire.is_tripped() { dropped() } else { Ok(()) }
    })?;
    fragile.mover.is_refused(&[], "PostgreSQL cannot go on from there")?;
    fragile.mover.succeeds(&["--cancel"], "nothing of the move is left")?;
    nothing_left(&old)?;
    old.destroy()?;
    new.destroy()
}

/// The slot is still there, and of no use.
fn so_does_a_move_whose_log_is_gone(a: &Arena) -> Result<()> {
    let (old, new) = (shop(a, "gone-old", Kind::Plain)?, empty(a, "gone-new", Kind::Plain)?);
    let (mover, session) = (Mover::new(a, &old, &new)?, old.session(1)?);
    mover.succeeds(&[], "follows")?;
    new.node(1)?.stop()?;
    session.run("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")?;
    session.run("SELECT pg_reload_conf()")?;
    until("the log is given up", PATIENCE, || {
        session.run("SELECT pg_switch_wal()")?;
        session.run("CHECKPOINT")?;
        Ok((session.one("SELECT wal_status FROM pg_replication_slots")? == "lost").then_some(()))
    })?;
    new.node(1)?.start()?;
    for wish in [&[][..], &["--check"], &["--switch"]] {
        mover.is_refused(wish, "max_slot_wal_keep_size")?;
    }
    mover.succeeds(&["--cancel"], "nothing of the move is left")?;
    nothing_left(&old)?;
    old.destroy()?;
    new.destroy()
}

/// Only the new side knows which slots it has made for its copies. They would fill the old one's disk.
fn who_gives_up_without_the_new_side_hears_of_its_slots(a: &Arena) -> Result<()> {
    let (old, new) = (shop(a, "left-old", Kind::Plain)?, empty(a, "left-new", Kind::Plain)?);
    let (fragile, session) = (Fragile::new(a, &old, &new)?, old.session(1)?);
    fragile.suffer(&[(Cut, &["COPY shop."])], &[], || new.node(1)?.discard())?;
    let slot =
        session.one("SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '_sync_'")?;
    fragile.mover.succeeds(&["--cancel"], &format!("pg_drop_replication_slot('{slot}')"))?;
    old.destroy()?;
    new.destroy()
}

/// The next try may come days later.
fn views_of_a_failed_switch_are_filled_again(a: &Arena) -> Result<()> {
    let (old, new) = (shop(a, "views-old", Kind::Plain)?, empty(a, "views-new", Kind::Plain)?);
    let fragile = Fragile::new(a, &old, &new)?;
    fragile.suffer(&[(Killed, &["mtm_digest"])], &["--switch"], || Ok(()))?;
    let names = "SELECT count(*) FROM shop.names";
    let before = new.session(1)?.one(names)?;
    old.session(1)?.run(
        "INSERT INTO shop.client(name) VALUES ('later'); REFRESH MATERIALIZED VIEW shop.names",
    )?;
    fragile.mover.succeeds(&["--switch"], "the database has moved")?;
    let (wanted, found) = (old.session(1)?.one(names)?, new.session(1)?.one(names)?);
    ensure!(found == wanted && found != before, "the view has {found} rows, not {wanted}");
    old.destroy()?;
    new.destroy()
}

/// Also short ones, and one that is set at the last moment.
fn sequences_go_on_where_they_stand(a: &Arena) -> Result<()> {
    let (old, new) = (empty(a, "next-old", Kind::Plain)?, empty(a, "next-new", Kind::Plain)?);
    let (fragile, session) = (Fragile::new(a, &old, &new)?, old.session(1)?);
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY); CREATE SEQUENCE few MAXVALUE 99; CREATE SEQUENCE round MAXVALUE 99 CYCLE;
         CREATE SEQUENCE late; SELECT nextval('few'), nextval('round'), nextval('late')",
    )?;
    let command = fragile.up_to(&["LOCK TABLE mtm_move.identity"; 2], &["--switch"])?;
    session.run("SELECT setval('late', 1000, false)")?;
    fragile.wire.heal();
    outcome(command)?;
    fragile.mover.succeeds(&["--switch"], "the database has moved")?;
    let next = new.session(1)?.run("SELECT nextval('few'), nextval('round'), nextval('late')")?;
    ensure!(flat(&next) == "2,2,1000", "they go on with {next:?}");
    old.destroy()?;
    new.destroy()
}

/// That fires the triggers which refuse everybody else. They are no code of the table's owner.
fn a_table_is_emptied_on_the_side_that_follows(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    for (name, kind) in [("plain", Kind::Plain), ("nodes", Kind::Multimaster)] {
        let old = shop(a, &format!("emptied-{name}"), kind)?;
        let new = empty(a, &format!("emptying-{name}"), Kind::Plain)?;
        old.session(1)?.run("ALTER TABLE shop.tally OWNER TO shop_app")?;
        let mover = Mover::new(a, &old, &new)?;
        mover.succeeds(&["--switch", "--way-back"], "the old side follows")?;
        is_closed(&old)?;
        new.session(1)?.run("TRUNCATE shop.tally")?;
        until("the old side follows", PATIENCE, || {
            Ok((old.session(1)?.one("SELECT count(*) FROM shop.tally")? == "0").then_some(()))
        })?;
        mover.succeeds(&["--back"], "the old side takes writes again")?;
        old.destroy()?;
        new.destroy()?;
    }
    Ok(())
}

/// The session that holds another node's writers is lost at the last moment, and one of them writes. Then he and the
/// switch do not both succeed. Who gives up after that leaves the cluster as it was.
fn a_writer_that_slips_through_is_not_lost(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (old, new) = (shop(a, "slip-old", Kind::Multimaster)?, empty(a, "slip-new", Kind::Plain)?);
    let fragile = Fragile::new(a, &old, &new)?;
    let command = fragile.up_to(&[CLOSES], &["--switch"])?;
    let writer = old.session(2)?;
    writer.run(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'mtmctl'",
    )?;
    writer.run("BEGIN; INSERT INTO shop.client(name) VALUES ('slipped through')")?;
    fragile.wire.heal();
    let (done, said) = outcome(command)?;
    ensure!(!done, "the switch has passed an open transaction:\n{said}");
    writer.run("COMMIT")?;
    until("the row arrives", PATIENCE, || {
        Ok((new.session(1)?.one("SELECT count(*) FROM shop.client")? == "20001").then_some(()))
    })?;

    fragile.mover.succeeds(&["--cancel"], "nothing of the move is left")?;
    nothing_left(&old)?;
    let nodes = Arena::new(old.clone());
    let left = "SELECT count(*), to_regnamespace('mtm_move') IS NULL FROM pg_trigger WHERE tgname = 'mtm_moved'";
    nodes.expect(left, "0,t")?;
    compare::everything(&nodes)?;
    old.destroy()?;
    new.destroy()
}
