//! Nodes are added and taken out, as the manual says, while clients write. In a cluster of its own:
//! the other checks want three nodes.

use super::arena::Arena;
use super::checks;
use super::failover::{GO_ON_WITHIN, all_is_well, all_online};
use super::load::{Plan, Running, under_load};
use super::mtmctl::mtmctl;
use crate::artefacts::stage_mtmctl;
use crate::cluster::Kind;
use crate::host::{as_server, give_to_server};
use crate::server::{DATABASE, Server, said_by};
use crate::session::{Session, SqlError};
use crate::wait::{promptly, until};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("joining":
    added_under_load,
    replaced_under_load,
    dropped_while_it_runs,
    wrong_steps_are_refused,
    who_replaces_looks_before_it_drops,
    numbers_come_back,
    none_joins_before_sequences_are_shared,
    grows_from_one_node,
    copied_before_commits_are_durable,
    two_are_dropped_in_a_row,
    no_worker_stays_for_a_dropped_node,
);

/// What a write may wait for at most while a node joins or goes: on a busy machine, too.
pub(super) const PAUSE: Duration = Duration::from_secs(5);
/// One of the clients takes numbers from a sequence.
const SERIAL: &str = "INSERT INTO j_serial(client) VALUES ($)";

/// A node that nobody could replace stays one of the cluster's.
fn who_replaces_looks_before_it_drops(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "numbers")?;
    let (one, three) = (own.cluster.node(1)?.clone(), own.cluster.node(3)?.clone());
    let tool = stage_mtmctl(a.profile, &own.cluster.dir.join("tree"))?;
    let replaces = || -> Result<String> {
        let (from, data) = (one.conninfo(), three.data.display().to_string());
        let arguments = [
            "join",
            "--replace",
            "3",
            "--overwrite",
            "--no-compare",
            "--from",
            &from,
            "--data-dir",
            &data,
        ];
        let (code, said) = mtmctl(&tool, &arguments)?;
        ensure!(code != Some(0), "replaced: {said}");
        all_online(&own).map(|()| said)
    };
    own.run(1, "BEGIN; INSERT INTO j_rows VALUES (1); PREPARE TRANSACTION 'j_open'")?;
    let said = replaces()?;
    ensure!(said.contains("was not taken out") && said.contains("j_open"), "{said}");
    own.run(1, "COMMIT PREPARED 'j_open'")?;

    let health = "SELECT string_agg(concat_ws(' ', level, problem), '; ') FROM mtm.health()";
    let used = |left: u32| (1u32 << 16) - 1 - 0b111 - (((1u32 << left) - 1) << 3);
    for (left, says) in
        [(2, "numbers for new nodes are running out: 2 left"), (0, "cannot be replaced any more")]
    {
        let (used, said) = (used(left), own.ask(1, health)?);
        ensure!(!said.contains(says), "{said}");
        for id in own.ids() {
            let session = admin(&own, id)?;
            session.run(&format!("SELECT mtm.expect_node(16, 'dbname=none', 18, {used})"))?;
            session.run("SELECT mtm.forget_node(16)")?;
        }
        let said = own.ask(1, health)?;
        ensure!(said.contains(says), "{said}");
    }
    let said = replaces()?;
    ensure!(said.contains("was not taken out") && said.contains("no number left"), "{said}");
    let said = refusal(&own, 1, "SELECT mtm.drop_node(3)")?;
    ensure!(said.contains("no node could ever take the place of node 3"), "{said}");
    all_online(&own)?;
    equal(&own)?;
    admin(&own, 1)?.run("SELECT mtm.drop_node(3, anyway => true)")?;
    ensure!(own.ask(1, "SELECT count(*) FROM mtm.nodes()")? == "2", "node 3 is still there");
    own.cluster.destroy()
}

/// Nodes are replaced when every number was used. Who had one before is told so when it comes back.
fn numbers_come_back(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "again")?;
    own.run(1, "CREATE SEQUENCE j_taken")?;
    let others = (1u32 << 16) - 1 - 0b111;
    for id in own.ids() {
        let session = admin(&own, id)?;
        session.run(&format!("SELECT mtm.expect_node(16, 'dbname=none', 18, {others})"))?;
        session.run("SELECT mtm.forget_node(16)")?;
    }
    let health = "SELECT string_agg(concat_ws(' ', problem, advice), '; ') FROM mtm.health()";
    let advice = "SELECT mtm.alter_sequences()";
    let said = own.ask(1, health)?;
    ensure!(said.contains(advice), "{said}");
    until("the numbers of these nodes come back", GO_ON_WITHIN, || {
        admin(&own, 1)?.run(advice)?;
        Ok((!own.ask(1, health)?.contains(advice)).then_some(()))
    })?;

    let (first, last) = (own.cluster.dir.join("first"), own.cluster.dir.join("last"));
    let two = own.cluster.node(2)?.clone();
    two.stop()?;
    let older = super::older_state::State::copy(&two, "older")?;
    two.start()?;
    all_online(&own)?;
    for round in 1..=4 {
        let lost = own.cluster.node(3)?.clone();
        let session = own.on(3)?;
        // Somebody uses these values without a row.
        session.run("SET multimaster.monotonic_sequences = off")?;
        let takes = "SELECT max(nextval('j_taken')) FROM generate_series(1, 100000)";
        let mut taken: i64 = session.one(takes)?.parse()?;
        if round > 2 {
            // The session comes to a block of which it has told the others before.
            let anew = ["ALTER SEQUENCE j_taken RESTART", "SELECT setval('j_taken', 1)"][round % 2];
            for _ in 0..2 {
                session.run(anew)?;
                taken = session.one(takes)?.parse()?;
            }
        }
        session.run("INSERT INTO j_serial(client) SELECT 3 FROM generate_series(1, 100)")?;
        lost.kill()?;
        if round == 1 {
            std::fs::rename(&lost.data, &first)?;
        } else {
            std::fs::remove_dir_all(&lost.data)?;
        }
        until("node 3 is dropped", GO_ON_WITHIN, || {
            Ok(Some(admin(&own, 1)?.run("SELECT mtm.drop_node(3)")?))
        })?;
        if round == 2 {
            // What a crash within mtm.add_node() leaves.
            admin(&own, 1)?
                .run(&format!("SELECT mtm.expect_node(3, 'dbname=none', 18, {others} | 4)"))?;
            let said = refusal(&own, 1, "SELECT mtm.join_node(3, '0/1')")?;
            ensure!(said.contains("has not come to its end"), "{said}");
            admin(&own, 1)?.run("SELECT mtm.drop_node(3)")?;
        }
        let new = New::copy(&own, 1, lost.port)?;
        ensure!(new.server.id == 3, "the new node is number {}", new.server.id);
        new.join(&own)?;
        own.cluster.nodes[2] = new.server;
        all_online(&own)?;
        for id in own.ids() {
            let next: i64 = own.ask(id, "SELECT nextval('j_taken')")?.parse()?;
            ensure!(next > taken, "node {id} gives {next}, and {taken} was taken before");
            own.run(id, "INSERT INTO j_serial(client) SELECT 4 FROM generate_series(1, 100)")?;
        }
        equal(&own)?;
    }

    // A disk that knows only the first node 3 does not tell the present one that it was dropped.
    let from = std::fs::metadata(&two.log)?.len();
    two.stop()?;
    older.change_places()?;
    two.start()?;
    until("node 3 has tried to connect to it", GO_ON_WITHIN, || {
        let said = super::failing::said_since(&two, from, "number 3 was given to another node")?;
        Ok((said > 0).then_some(()))
    })?;
    two.kill()?;
    older.change_places()?;
    two.start()?;
    all_online(&own)?;

    let three = own.cluster.node(3)?.clone();
    three.kill()?;
    std::fs::rename(&three.data, &last)?;
    std::fs::rename(&first, &three.data)?;
    three.start()?;
    says_dropped(&three)?;
    own.run(1, "INSERT INTO j_serial(client) VALUES (5)")?;
    three.kill()?;
    // One that was put back connects to nobody, and does not hear of it. It must not take its successor out.
    std::fs::write(three.data.join("multimaster/stays-out"), "put-back\nby a check\n")?;
    three.start()?;
    super::failing::stays_out(&own, 3, &["by a check"])?;
    let session = super::failing::admin(&own, 3)?.patience(Duration::from_secs(60));
    let refused =
        session.refused(&format!("SELECT mtm.set_conninfo(3, '{}')", three.conninfo()))?;
    ensure!(refused.message.contains("no longer part of its cluster"), "{refused}");
    // Its crash may have left a commit prepared, which is in the way of the last step.
    if let Err(error) = session.run("SELECT mtm.leave()") {
        ensure!(error.message.contains("prepared transactions keep"), "{error}");
    }
    ensure!(own.ask(1, "SELECT count(*) FROM mtm.nodes()")? == "3", "its successor is dropped");
    three.discard()?;
    std::fs::remove_dir_all(&three.data)?;
    std::fs::rename(&last, &three.data)?;
    three.start()?;
    all_online(&own)?;
    equal(&own)?;
    own.cluster.destroy()
}

/// A cluster of three like the one under test, with room for more nodes.
pub(super) fn own_cluster(a: &Arena, name: &str) -> Result<Arena> {
    let room = [("max_prepared_transactions", "600"), ("max_worker_processes", "700")];
    let own = Arena::new(a.cluster.another(name, &room)?);
    own.run(
        1,
        "CREATE TABLE j_rows(id int PRIMARY KEY);
         CREATE TABLE j_more(id int PRIMARY KEY);
         CREATE TABLE j_serial(id serial PRIMARY KEY, client int);
         CREATE TABLE j_big AS SELECT g AS id, repeat(md5(g::text), 20) AS filling
           FROM generate_series(1, 20000) g;
         ALTER TABLE j_big ADD PRIMARY KEY (id)",
    )?;
    Ok(own)
}

/// A base backup on its way to become a node.
pub(super) struct New {
    pub(super) server: Server,
    from: usize,
    end: String,
}

impl New {
    /// Steps 1 to 5 of the manual: adds the node on `from`, copies that one, starts the copy.
    pub(super) fn copy(a: &Arena, from: usize, port: u16) -> Result<Self> {
        let conninfo = Server::new(0, &a.cluster.dir, port).conninfo();
        let id = admin(a, from)?.one(&format!("SELECT mtm.add_node('{conninfo}')"))?;
        let id: usize = id.parse()?;
        let server = Server::new(id, &a.cluster.dir.join(format!("node{id}")), port);
        let end = base_backup(a.cluster.node(from)?, &server)?;
        server.start()?;
        Ok(Self { server, from, end })
    }

    /// Step 6. Returns what it has said.
    pub(super) fn join(&self, a: &Arena) -> Result<Vec<String>, SqlError> {
        let (id, end) = (self.server.id, &self.end);
        let session = admin(a, self.from)?;
        session.run(&format!("SELECT mtm.join_node({id}, '{end}')")).map(|_| session.notices())
    }
}

/// A port behind those of the cluster.
pub(super) fn free_port(a: &Arena) -> Result<u16> {
    a.cluster.free_ports(1)
}

pub(super) fn admin(a: &Arena, id: usize) -> Result<Session, SqlError> {
    let server = a.cluster.node(id).expect("a node of this cluster");
    Ok(server.connect_as(DATABASE, "psql")?.patience(Duration::from_secs(60)))
}

/// Copies a running node as the manual says; returns what `pg_basebackup` calls the end of the log.
pub(crate) fn base_backup(from: &Server, to: &Server) -> Result<String> {
    to.make_home()?;
    let mut command = as_server("pg_basebackup")?;
    command.arg("-D").arg(&to.data).args(["-c", "fast", "-v", "--no-sync"]);
    command.args(["-d", &from.conninfo()]);
    let said = said_by(command, "pg_basebackup")?;
    let end = said.lines().find_map(|line| line.split_once("log end point: "));
    let (_, end) = end.with_context(|| format!("pg_basebackup gave no end point:\n{said}"))?;
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    to.configure(&[
        pair("port", &to.port.to_string()),
        pair("restore_command", "false"),
        pair("recovery_target", "immediate"),
        pair("recovery_target_action", "promote"),
    ])?;
    let signal = to.data.join("recovery.signal");
    std::fs::write(&signal, "")?;
    give_to_server(&signal)?;
    Ok(end.trim().to_owned())
}

/// What all nodes must agree on when the load is over.
pub(super) fn equal(a: &Arena) -> Result<()> {
    all_is_well(a, "j_rows")?;
    a.same("SELECT count(*), sum(id), sum(client) FROM j_serial")?;
    a.same("SELECT count(*), md5(string_agg(filling, '' ORDER BY id)) FROM j_big")?;
    super::compare::everything(a)
}

pub(super) fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

/// An existing database becomes a cluster: the node that has it is the first one.
fn grows_from_one_node(a: &Arena) -> Result<()> {
    let room = [("max_prepared_transactions", "600"), ("max_worker_processes", "700")];
    let mut own = Arena::new(a.cluster.beside("one", Kind::Multimaster, 1, &room)?);
    own.run(1, "CREATE TABLE old(id serial PRIMARY KEY, v text); INSERT INTO old(v) VALUES ('a')")?;
    for id in [2, 3] {
        let new = New::copy(&own, 1, free_port(&own)?)?;
        ensure!(new.server.id == id, "the new node is number {}", new.server.id);
        new.join(&own)?;
        own.cluster.nodes.push(new.server);
        all_online(&own)?;
        own.run(id, "INSERT INTO old(v) VALUES ('b')")?;
    }
    own.expect("SELECT string_agg(v, '' ORDER BY v) FROM old", "abb")?;
    own.cluster.node(1)?.kill()?;
    until("the other two go on", GO_ON_WITHIN, || {
        Ok(own.run(2, "INSERT INTO old(v) VALUES ('c')").is_ok().then_some(()))
    })?;
    own.cluster.node(1)?.start()?;
    all_is_well(&own, "old")?;
    own.cluster.destroy()
}

/// The manual's steps, with clients on all nodes that write and take numbers from a sequence.
fn added_under_load(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "added")?;
    let plan = Plan { before: SERIAL, ..Plan::new("j_rows", &[1, 2, 3]) };
    let joins = |load: &Running| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        let began = Instant::now();
        let new = New::copy(&own, 2, free_port(&own)?)?;
        let refused = new.server.connect().err().context("a copy serves clients")?;
        ensure!(refused.state == "57P03", "{refused}");
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        new.join(&own)?;
        let mut all = own.cluster.clone();
        all.nodes.push(new.server);
        all_online(&Arena::new(all.clone()))?;
        let online = Instant::now();
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        Ok((all, began, online))
    };
    let (report, (all, began, online)) = under_load(&own, &plan, joins)?;
    let pause = report.outage(&[1, 2, 3], began, online);
    super::note(format_args!(
        "added and online after {}; the longest time without a write: {}",
        seconds(online - began),
        seconds(pause)
    ));
    ensure!(pause < PAUSE, "nobody could write for {}", seconds(pause));
    own.cluster = all;
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    // Four nodes write, and each of them has numbers of its own.
    let (report, ()) = under_load(
        &own,
        &Plan {
            before: "INSERT INTO j_serial(client) VALUES (10 + $)",
            ..Plan::new("j_more", &[1, 2, 3, 4])
        },
        |load| load.goes_on(&[1, 2, 3, 4], 50, GO_ON_WITHIN),
    )?;
    ensure!(report.witness.refused_with("23505") == 0, "a value of a sequence came twice");
    equal(&own)?;
    // The new one is a node like any other: it dies and comes back, and others recover from it.
    own.cluster.node(4)?.kill()?;
    own.cluster.node(4)?.start()?;
    all_online(&own)?;
    equal(&own)?;
    own.cluster.destroy()
}

/// The disk of a node is gone: it is dropped, and a new one takes its place under its old address.
fn replaced_under_load(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "replaced")?;
    let lost = own.cluster.node(3)?.clone();
    let plan = Plan { before: SERIAL, ..Plan::new("j_rows", &[1, 2]) };
    let replaces = |load: &Running| {
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        lost.kill()?;
        std::fs::remove_dir_all(&lost.data)?;
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        let began = Instant::now();
        admin(&own, 1)?.run("SELECT mtm.drop_node(3)")?;
        let known = "SELECT (SELECT string_agg(id::text, ',' ORDER BY id) FROM mtm.nodes()), \
             (SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm%3')";
        for id in [1, 2] {
            let known = own.ask(id, known)?;
            ensure!(known == "1,2,0", "node {id} knows and keeps after the drop: {known}");
        }
        let new = New::copy(&own, 1, lost.port)?;
        new.join(&own)?;
        let mut all = own.cluster.clone();
        all.nodes[2] = new.server;
        all_online(&Arena::new(all.clone()))?;
        let online = Instant::now();
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        Ok((all, began, online))
    };
    let (report, (all, began, online)) = under_load(&own, &plan, replaces)?;
    let pause = report.outage(&[1, 2], began, online);
    super::note(format_args!(
        "dropped and replaced after {}; the longest time without a write: {}",
        seconds(online - began),
        seconds(pause)
    ));
    ensure!(pause < PAUSE, "nobody could write for {}", seconds(pause));
    own.cluster = all;
    ensure!(own.ids() == [1, 2, 4], "an unused number comes first: {:?}", own.ids());
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    let plan = Plan { before: SERIAL, ..Plan::new("j_more", &[1, 2, 4]) };
    let (report, ()) = under_load(&own, &plan, |load| {
        load.goes_on(&[1, 2, 4], 50, GO_ON_WITHIN)?;
        // The cluster tolerates a failure again, also that of the node that was copied.
        own.cluster.node(1)?.kill()?;
        load.goes_on(&[2, 4], 50, GO_ON_WITHIN)?;
        own.cluster.node(1)?.start()?;
        all_online(&own)
    })?;
    ensure!(report.witness.refused_with("23505") == 0, "a value of a sequence came twice");
    equal(&own)?;
    report.witness.check(&own, "j_more")?;
    own.cluster.destroy()
}

/// The copy has what its origin has committed, also where the origin did not know yet that it is durable.
fn copied_before_commits_are_durable(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // A commit record is flushed by the next transaction.
    let set = [
        ("max_prepared_transactions", "600"),
        ("max_worker_processes", "700"),
        ("wal_writer_delay", "10s"),
    ];
    let mut own = Arena::new(a.cluster.another("undurable", &set)?);
    own.run(1, "CREATE TABLE j_rows(id int PRIMARY KEY)")?;
    admin(&own, 1)?.run(
        "CREATE SUBSCRIPTION j_pulled CONNECTION 'host=127.0.0.1 dbname=none' PUBLICATION p
         WITH (connect = false)",
    )?;
    let pause = Duration::from_millis(50);
    let plan = Plan { clients: 1, pause, ..Plan::new("j_rows", &[1]) };
    let file = own.cluster.node(1)?.data.join("multimaster/transactions");
    let (report, all) = under_load(&own, &plan, |load| {
        // The new node's place in the log is that of whoever is farthest behind.
        let behind = "SELECT pg_create_logical_replication_slot('mtm_slot_9', 'multimaster')";
        admin(&own, 1)?.run(behind)?;
        load.goes_on(&[1], 50, GO_ON_WITHIN)?;
        let written = || std::fs::metadata(&file)?.modified();
        let before = written()?;
        until("the node writes down what it knows", GO_ON_WITHIN, || {
            Ok((written()? != before).then_some(()))
        })?;
        let new = New::copy(&own, 1, free_port(&own)?)?;
        new.join(&own)?;
        admin(&own, 1)?.run("SELECT pg_drop_replication_slot('mtm_slot_9') FROM pg_replication_slots WHERE slot_name = 'mtm_slot_9'")?;
        let mut all = own.cluster.clone();
        all.nodes.push(new.server);
        all_online(&Arena::new(all.clone()))?;
        Ok(all)
    })?;
    own.cluster = all;
    let pulls = own.ask(4, "SELECT count(*) FROM pg_subscription")?;
    ensure!(pulls == "0", "the copy would take the place of a node that has a subscription");
    all_is_well(&own, "j_rows")?;
    report.witness.check(&own, "j_rows")?;
    own.cluster.destroy()
}

/// A node that is dropped while clients use it tells them so, also after its next start. The others
/// keep nothing for it.
fn dropped_while_it_runs(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "dropped")?;
    let plan = Plan { before: SERIAL, ..Plan::new("j_rows", &[1, 2, 3]) };
    let (report, ()) = under_load(&own, &plan, |load| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        // The others start workers for the first, and have a file for the second.
        let (large, rows) = (own.on(2)?, "INSERT INTO j_more SELECT generate_series");
        large.run(&format!("{rows}(1, 5000)"))?;
        large.run(&format!("BEGIN; {rows}(5001, 200000)"))?;
        until("its rows come early", GO_ON_WITHIN, || Ok(has_file(&own)?.then_some(())))?;
        admin(&own, 1)?.run("SELECT mtm.drop_node(2)")?;
        load.goes_on(&[1, 3], 50, GO_ON_WITHIN)?;
        until("its file is gone", GO_ON_WITHIN, || Ok((!has_file(&own)?).then_some(())))
    })?;
    let dropped = own.cluster.nodes.remove(1);
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    says_dropped(&dropped)?;
    dropped.kill()?;
    dropped.start()?;
    says_dropped(&dropped)?;
    own.expect(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ('mtm_slot_2', 'mtm_copy_2')",
        "0",
    )?;
    let refused = refusal(&own, 1, "SELECT mtm.drop_node(3)")?;
    ensure!(refused.contains("too few"), "{refused}");
    own.can_write()?;
    dropped.kill()?;
    own.cluster.destroy()
}

/// Whether node 1 has one with rows of node 2.
fn has_file(a: &Arena) -> Result<bool> {
    let files =
        "SELECT count(*) FROM pg_ls_dir('base/pgsql_tmp/pgsql_tmp_mtm') f WHERE f LIKE '2-%'";
    Ok(a.ask(1, files)? != "0")
}

fn says_dropped(server: &Server) -> Result<()> {
    until("clients hear that the node was dropped", GO_ON_WITHIN, || {
        let Err(refused) = server.connect() else { return Ok(None) };
        let reason =
            server.connect_as(DATABASE, "mtm_admin")?.one("SELECT reason FROM mtm.status()")?;
        Ok((refused.state == "57P03" && reason.contains("dropped")).then_some(()))
    })
}

/// What a statement on a node is refused with: message, detail and hint.
pub(super) fn refusal(a: &Arena, id: usize, sql: &str) -> Result<String> {
    let refused = admin(a, id)?.run(sql).err();
    Ok(refused.with_context(|| format!("not refused: {sql}"))?.to_string())
}

/// What is done in the wrong order, or with wrong arguments, changes nothing and says what to do.
fn wrong_steps_are_refused(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "steps")?;
    let says = |sql: &str, words: &str| -> Result<()> {
        let refused = refusal(&own, 1, sql)?;
        ensure!(refused.contains(words), "{sql}\n  expected \"{words}\" in: {refused}");
        Ok(())
    };
    let address = own.cluster.node(2)?.conninfo();
    says("SELECT mtm.add_node('host=127.0.0.1 user=mtm')", "does not name the database")?;
    says("SELECT mtm.add_node('nonsense')", "invalid connection string")?;
    says(&format!("SELECT mtm.add_node('{address}')"), "node 2 has this connection string")?;
    says("SELECT mtm.join_node(4, '0/0')", "no node 4 is being added")?;
    says("SELECT mtm.join_node(2, '0/0')", "a node of the cluster already")?;
    says("SELECT mtm.join_node(99, '0/0')", "out of range")?;
    says("SELECT mtm.drop_node(1)", "cannot drop itself")?;
    says("SELECT mtm.drop_node(7)", "there is no node 7")?;
    own.run(1, "CREATE ROLE j_nobody LOGIN")?;
    for call in ["add_node('dbname=mtm')", "join_node(4, '0/0')", "drop_node(2)"] {
        let sql = format!("SET ROLE j_nobody; SELECT mtm.{call}");
        says(&sql, "permission denied")?;
    }
    let before = own.ask(1, "SELECT pg_current_wal_insert_lsn() - 1")?;
    let port = free_port(&own)?;
    let conninfo = Server::new(0, &own.cluster.dir, port).conninfo();
    let add = format!("SELECT mtm.add_node('{conninfo}')");
    let id = admin(&own, 1)?.one(&add)?;
    says(&add, "is being added with this connection string already")?;
    says(&format!("SELECT mtm.join_node({id}, '{before}')"), "before node 4 was added")?;
    let late = "FFFF/0";
    says(&format!("SELECT mtm.join_node({id}, '{late}')"), "could not connect to node 4")?;
    says(&format!("SELECT mtm.add_node('{conninfo} connect_timeout=7')"), "node 4 is being added")?;
    let secret = format!("{conninfo} password='two words'");
    admin(&own, 2)?.run(&format!("SELECT mtm.drop_node({id})"))?;
    let id = admin(&own, 1)?.one(&format!("SELECT mtm.add_node($${secret}$$)"))?;
    let said = refusal(&own, 1, &format!("SELECT mtm.join_node({id}, '{late}')"))?;
    ensure!(said.contains("It was added with") && !said.contains("words"), "{said}");
    // Giving up leaves nothing behind, and the same can begin again.
    admin(&own, 2)?.run(&format!("SELECT mtm.drop_node({id})"))?;
    own.expect("SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm%4'", "0")?;
    let new = New::copy(&own, 1, port)?;
    let join = format!("SELECT mtm.join_node({}, '{}')", new.server.id, new.end);
    let elsewhere = refusal(&own, 2, &join)?;
    ensure!(elsewhere.contains("Run mtm.join_node() on node 1"), "{elsewhere}");
    says(&format!("SELECT mtm.join_node({id}, '{late}')"), "not up to FFFF/0")?;
    new.join(&own)?;
    let mut all = own.cluster.clone();
    all.nodes.push(new.server);
    let own = Arena::new(all);
    all_online(&own)?;
    equal(&own)?;
    own.cluster.destroy()
}

/// Right after a change a node has not heard yet that the others are online again.
fn two_are_dropped_in_a_row(a: &Arena) -> Result<()> {
    let settings = [
        ("max_prepared_transactions", "600"),
        ("max_worker_processes", "700"),
        ("multimaster.heartbeat_send_timeout", "1s"),
        ("multimaster.heartbeat_recv_timeout", "5s"),
    ];
    let own = Arena::new(a.cluster.beside("in-a-row", Kind::Multimaster, 5, &settings)?);
    own.cluster.node(4)?.stop()?;
    own.cluster.node(5)?.stop()?;
    until("three go on", GO_ON_WITHIN, || {
        let online = own.ask(1, "SELECT gen_members, gen_members_online FROM mtm.status()")?;
        Ok((online == "{1,2,3},{1,2,3}").then_some(()))
    })?;
    let dropped =
        admin(&own, 1)?.run("SELECT mtm.drop_node(5), mtm.drop_node(4), mtm.drop_node(3)");
    let left = own.ask(1, "SELECT gen_configured FROM mtm.status()");
    own.cluster.destroy()?;
    dropped?;
    ensure!(left? == "{1,2}", "others are left");
    Ok(())
}

/// A sequence that is being created has the old share of its node, which includes the new one's values.
fn none_joins_before_sequences_are_shared(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "shares")?;
    let (creator, adder, watcher) = (own.on(1)?, admin(&own, 1)?, admin(&own, 1)?);
    creator.run("BEGIN; CREATE SEQUENCE j_late")?;
    let server = Server::new(4, &own.cluster.dir.join("node4"), free_port(&own)?);
    let end_adder = format!(
        "SELECT pg_terminate_backend({}) FROM pg_locks
          WHERE relation = 'mtm.sequence_definitions'::regclass AND NOT granted",
        adder.backend()?
    );
    let (added, waited) = Arena::both(
        || adder.run(&format!("SELECT mtm.add_node('{}')", server.conninfo())),
        || {
            promptly("it waits for the sequence", GO_ON_WITHIN, || {
                Ok(watcher.run(&end_adder)?.pop())
            })
        },
    );
    ensure!(added.is_err(), "a node was added meanwhile");
    waited?;
    creator.run("COMMIT")?;
    let end = base_backup(own.cluster.node(1)?, &server)?;
    server.start()?;
    let said = refusal(&own, 1, &format!("SELECT mtm.join_node(4, '{end}')"));
    server.discard()?;
    let said = said?;
    ensure!(said.contains("has not come to its end"), "{said}");
    own.cluster.destroy()
}

/// Each replacement would use up some of `max_worker_processes`.
fn no_worker_stays_for_a_dropped_node(a: &Arena) -> Result<()> {
    let own = Arena::new(a.cluster.another("workers", &[])?);
    own.run(3, "CREATE TABLE j_rows(id int PRIMARY KEY)")?;
    let workers = "SELECT count(*) FROM pg_stat_activity WHERE backend_type LIKE 'mtm-%dynworker'";
    ensure!(own.ask(1, workers)? != "0", "no worker has applied the schema change");
    admin(&own, 1)?.run("SELECT mtm.drop_node(3)")?;
    let look = || Ok((own.ask(1, workers)? == "0").then_some(()));
    let ended = until("its workers have ended", GO_ON_WITHIN, look);
    own.cluster.destroy()?;
    ended
}
