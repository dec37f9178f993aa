//! Two nodes and a referee: whatever is lost, at most one of them goes on alone, and nothing that was
//! acknowledged is lost. In a cluster of their own.

use super::arena::{Arena, flat};
use super::checks;
use super::failing::{admin, said_since};
use super::failover::{GO_ON_WITHIN, all_is_well, all_online};
use super::load::{Plan, under_load};
use super::older_state::snapshot_of;
use super::value_waits::fails;
use crate::cluster::{Cluster, Kind};
use crate::server::{DATABASE, Server};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("referee":
    either_node_goes_on_alone,
    both_lost_one_after_the_other,
    referee_away,
    questions_do_not_pile_up,
    a_copy_gets_no_grant,
    different_referees_are_not_asked,
    rows_without_identity_keep_nobody_out,
    a_prepared_child_keeps_its_parent,
    what_has_passed_a_prepared_lock_is_replayed,
);

const WITHIN: Duration = Duration::from_secs(30);

/// Two nodes, and the server with their referee.
struct Duo {
    nodes: Arena,
    referee: Cluster,
}

impl Duo {
    fn start(a: &Arena, name: &str) -> Result<Self> {
        let tree = crate::artefacts::settings(&a.cluster.dir.join("tree"))?;
        let set: Vec<_> = tree.iter().map(|(name, value)| (&**name, &**value)).collect();
        let referee = a.cluster.beside(&format!("{name}.referee"), Kind::Plain, 1, &set)?;
        let server = referee.node(1)?;
        server.connect()?.run(
            "CREATE EXTENSION referee;
             CREATE ROLE arbiter LOGIN;
             GRANT USAGE ON SCHEMA referee TO arbiter;
             GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA referee TO arbiter",
        )?;
        let way = server.conninfo().replace("user=mtm", "user=arbiter");
        let set = [("multimaster.referee_connstring", &*way)];
        let nodes = Arena::new(a.cluster.beside(name, Kind::Multimaster, 2, &set)?);
        nodes.run(1, "CREATE TABLE duo(id int PRIMARY KEY)")?;
        Ok(Self { nodes, referee })
    }

    fn node(&self, id: usize) -> Result<&Server> {
        self.nodes.cluster.node(id)
    }

    /// Who may go on alone.
    fn grant(&self) -> Result<String> {
        let session = self.referee.node(1)?.connect()?;
        Ok(flat(&session.run("SELECT node_id FROM referee.decision")?))
    }

    fn is_cleaned(&self) -> Result<()> {
        until("nobody may go on alone", WITHIN, || Ok(self.grant()?.is_empty().then_some(())))
    }

    /// A write, as soon as the node takes one.
    fn writes(&self, id: usize, row: i32) -> Result<()> {
        until(&format!("node {id} writes"), WITHIN, || {
            let Ok(session) = self.nodes.on(id) else { return Ok(None) };
            Ok(session.run(&format!("INSERT INTO duo VALUES ({row})")).is_ok().then_some(()))
        })
    }

    /// The node serves nobody, and says this.
    fn is_out(&self, id: usize, words: &str) -> Result<()> {
        until(&format!("node {id} says \"{words}\""), WITHIN, || {
            let reason = admin(&self.nodes, id)?.one("SELECT reason FROM mtm.status()")?;
            Ok(reason.contains(words).then_some(()))
        })?;
        until(&format!("node {id} refuses clients"), WITHIN, || {
            let error = self.node(id)?.connect_as(DATABASE, "client").err();
            Ok(error.filter(|error| error.state == "57P03").map(drop))
        })
    }

    fn end(self) -> Result<()> {
        self.nodes.cluster.destroy()?;
        self.referee.destroy()
    }
}

/// Killed, frozen, each in turn, with clients on both.
fn either_node_goes_on_alone(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "duo")?;
    let (report, ()) = under_load(&duo.nodes, &Plan::new("duo", &[1, 2]), |load| {
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        for (lost, left) in [(2, 1), (1, 2)] {
            duo.node(lost)?.kill()?;
            load.goes_on(&[left], 100, GO_ON_WITHIN)?;
            ensure!(duo.grant()? == left.to_string(), "node {left} goes on without a grant");
            duo.node(lost)?.start()?;
            all_online(&duo.nodes)?;
            duo.is_cleaned()?;
            load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        }
        duo.node(1)?.freeze();
        let went_on = load.goes_on(&[2], 100, GO_ON_WITHIN);
        duo.node(1)?.thaw();
        went_on?;
        all_online(&duo.nodes)?;
        duo.is_cleaned()?;
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)
    })?;
    all_is_well(&duo.nodes, "duo")?;
    report.witness.check(&duo.nodes, "duo")?;
    duo.end()
}

/// Who was lost first lacks what the other one has acknowledged: it waits, whoever comes back first.
fn both_lost_one_after_the_other(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "duo")?;
    for (round, last) in [(0, 1), (1, 2)] {
        let first = 3 - last;
        duo.node(first)?.kill()?;
        duo.writes(last, 10 * round + 1)?;
        duo.node(last)?.kill()?;
        duo.node(first)?.start()?;
        duo.is_out(first, &format!("grant was already issued to node {last}"))?;
        duo.node(last)?.start()?;
        all_online(&duo.nodes)?;
        duo.writes(first, 10 * round + 2)?;
        duo.is_cleaned()?;
    }
    duo.nodes.expect("SELECT count(*) FROM duo", "4")?;
    all_is_well(&duo.nodes, "duo")?;
    duo.end()
}

/// Two nodes do not need it. One waits for it, and whoever has its grant does not ask again.
fn referee_away(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "duo")?;
    let referee = duo.referee.node(1)?;
    referee.stop()?;
    duo.writes(1, 1)?;
    duo.writes(2, 2)?;
    duo.node(2)?.kill()?;
    duo.is_out(1, "the referee: ")?;
    referee.start()?;
    duo.writes(1, 3)?;
    referee.kill()?;
    duo.node(1)?.kill()?;
    duo.node(1)?.start()?;
    duo.writes(1, 4)?;
    duo.node(2)?.start()?;
    all_online(&duo.nodes)?;
    duo.writes(2, 5)?;
    referee.start()?;
    duo.is_cleaned()?;
    duo.nodes.expect("SELECT count(*) FROM duo", "5")?;
    all_is_well(&duo.nodes, "duo")?;
    duo.end()
}

/// No peer is there to refuse what the log cannot tell it.
fn rows_without_identity_keep_nobody_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "duo")?;
    duo.nodes.run(
        1,
        "CREATE TABLE whole(id int PRIMARY KEY, v int REFERENCES duo ON DELETE CASCADE) PARTITION BY LIST (id);
         CREATE TABLE part PARTITION OF whole DEFAULT; ALTER TABLE part REPLICA IDENTITY NOTHING;
         CREATE TABLE keyed PARTITION OF whole FOR VALUES IN (7, 8); INSERT INTO keyed VALUES (8);
         CREATE FUNCTION discards() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER discards BEFORE INSERT ON keyed FOR EACH ROW EXECUTE FUNCTION discards();
         CREATE TABLE own AS SELECT 1 AS id; ALTER TABLE own REPLICA IDENTITY NOTHING; SELECT mtm.make_table_local('own')",
    )?;
    duo.node(2)?.kill()?;
    duo.writes(1, 1)?;
    let alone = duo.nodes.on(1)?;
    alone.run("INSERT INTO whole VALUES (1, 1)")?;
    for statement in [
        "DELETE FROM part",
        "UPDATE whole SET v = NULL",
        "UPDATE whole SET id = 7 WHERE id = 1",
        "SET LOCAL track_counts = off; DELETE FROM part",
        "DELETE FROM duo",
        "WITH w AS (INSERT INTO whole VALUES (1) ON CONFLICT (id) DO UPDATE SET v = NULL) SELECT",
        "MERGE INTO whole USING duo ON true WHEN MATCHED THEN DELETE",
        "BEGIN; SAVEPOINT s; DELETE FROM part; RELEASE s; DROP TABLE part; COMMIT",
        "BEGIN; DELETE FROM part; PREPARE TRANSACTION 'unidentified'",
    ] {
        let refused = alone.refused(statement)?;
        ensure!(
            refused.state == "55000" && refused.message.contains("part"),
            "{statement}: {refused}"
        );
    }
    alone.run(
        "BEGIN; SAVEPOINT s; DELETE FROM part; ROLLBACK TO s;
         WITH gone AS (DELETE FROM own RETURNING id) INSERT INTO whole SELECT id + 1 FROM gone;
         MERGE INTO whole USING duo ON false WHEN NOT MATCHED THEN INSERT VALUES (3);
         DELETE FROM whole WHERE id + 0 = 8; INSERT INTO whole VALUES (4) ON CONFLICT (id) DO UPDATE SET v = 1;
         DELETE FROM part WHERE id = 9; EXPLAIN DELETE FROM part; COMMIT",
    )?;
    duo.node(2)?.start()?;
    all_online(&duo.nodes)?;
    duo.nodes.expect("SELECT count(*), count(v) FROM whole", "4,1")?;
    duo.end()
}

/// A snapshot of a disk is of the present generation. With its grant the real nodes could not go on alone.
fn a_copy_gets_no_grant(a: &Arena) -> Result<()> {
    let duo = Duo::start(a, "copied")?;
    let copy = snapshot_of(&duo.nodes.cluster, 1)?;
    copy.configure(&[("multimaster.connect_timeout".to_owned(), "20".to_owned())])?;
    copy.start()?;
    let tried = until("the copy wants to go on alone", WITHIN, || {
        let reason =
            copy.connect_as(DATABASE, "mtm_admin")?.one("SELECT reason FROM mtm.status()")?;
        ensure!(
            reason.contains("is not the one at the address") || !duo.grant()?.is_empty(),
            "{reason}"
        );
        Ok(Some(()))
    })
    .and_then(|()| {
        ensure!(said_since(&copy, 0, "it is not asked")? > 0, "grant: {}", duo.grant()?);
        duo.node(1)?.discard()?;
        duo.writes(2, 1)
    });
    copy.discard()?;
    tried?;
    duo.end()
}

/// In a partition each node would get a grant.
fn different_referees_are_not_asked(a: &Arena) -> Result<()> {
    const SETTING: &str = "multimaster.referee_connstring";
    const COMPLAINT: &str = "has another referee";
    let duo = Duo::start(a, "misled")?;
    let server = duo.referee.node(1)?;
    server.connect()?.run("CREATE DATABASE other")?;
    server.connect_as("other", "client")?.run("CREATE EXTENSION referee")?;
    let names_other = |id| {
        let way = format!("{} dbname=other", server.conninfo());
        duo.node(id)?.configure(&[(SETTING.to_owned(), way)])?;
        anyhow::Ok(admin(&duo.nodes, id)?.run("SELECT pg_reload_conf()")?)
    };
    names_other(2)?;
    until("both nodes warn", WITHIN, || {
        let report = flat(&duo.nodes.on(1)?.run("SELECT * FROM mtm.health()")?);
        Ok((report.matches(COMPLAINT).count() == 2).then_some(()))
    })?;
    duo.node(2)?.kill()?;
    duo.is_out(1, COMPLAINT)?;
    ensure!(duo.grant()?.is_empty(), "node 1 has a grant");
    names_other(1)?;
    duo.writes(1, 1)?;
    duo.end()
}

/// The node that goes on alone was away when it was prepared.
fn a_prepared_child_keeps_its_parent(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "child")?;
    duo.nodes.run(1, "CREATE TABLE child(id int PRIMARY KEY REFERENCES duo)")?;
    duo.node(2)?.kill()?;
    duo.writes(1, 1)?;
    duo.nodes.run(1, "BEGIN; INSERT INTO child VALUES (1); PREPARE TRANSACTION 'child'")?;
    duo.node(2)?.start()?;
    all_online(&duo.nodes)?;
    duo.is_cleaned()?;
    duo.node(1)?.kill()?;
    duo.writes(2, 2)?;
    let (alone, delete) = (duo.nodes.on(2)?, "DELETE FROM duo WHERE id = 1");
    alone.run("SET lock_timeout = '200ms'")?;
    fails(&alone, delete, "55P03")?;
    alone.run("COMMIT PREPARED 'child'")?;
    fails(&alone, delete, "23503")?;
    duo.end()
}

/// No peer has tried it, and nothing can end the prepared transaction there before it is replayed.
fn what_has_passed_a_prepared_lock_is_replayed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "passed")?;
    duo.nodes.run(
        1,
        "CREATE TABLE page(id int PRIMARY KEY, url text UNIQUE, v int);
         CREATE TABLE visit(id int PRIMARY KEY, page int REFERENCES page);
         CREATE TABLE other(id int PRIMARY KEY); CREATE TABLE twins(v int);
         CREATE TABLE unrelated(id int PRIMARY KEY, other int REFERENCES other);
         INSERT INTO page VALUES (1, repeat('x', 3000), 0); INSERT INTO twins VALUES (1), (1)",
    )?;
    duo.node(2)?.kill()?;
    duo.writes(1, 1)?;
    for sql in [
        "BEGIN; INSERT INTO visit VALUES (1, 1); INSERT INTO unrelated VALUES (1, NULL);
         SELECT FROM twins LIMIT 1 FOR KEY SHARE; PREPARE TRANSACTION 'passed'",
        "UPDATE page SET v = 1",
        "DELETE FROM twins WHERE ctid = '(0,2)'",
        "ALTER TABLE other ADD v int",
    ] {
        duo.nodes.run(1, sql)?;
    }
    duo.node(2)?.start()?;
    all_online(&duo.nodes)?;
    duo.nodes.run(2, "COMMIT PREPARED 'passed'")?;
    duo.nodes.expect("SELECT page.v, (SELECT count(*) FROM twins) FROM page, visit", "1,1")?;
    duo.end()
}

/// A node gives up after a while, and asks again. The referee's server may have other users.
fn questions_do_not_pile_up(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let duo = Duo::start(a, "pile")?;
    let (locker, watcher) = (duo.referee.node(1)?.connect()?, duo.referee.node(1)?.connect()?);
    locker.run("BEGIN; LOCK referee.decision")?;
    duo.node(2)?.kill()?;
    let waiting = "SELECT min(pid) FROM pg_locks WHERE NOT granted";
    let first: i32 = until("node 1 asks", WITHIN, || Ok(watcher.one(waiting)?.parse().ok()))?;
    let is_there = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {first}");
    let gone =
        until("its session ends", WITHIN, || Ok((watcher.one(&is_there)? == "0").then_some(())));
    locker.run("ROLLBACK")?;
    let went_on = duo.writes(1, 1);
    duo.end()?;
    gone.and(went_on)
}
