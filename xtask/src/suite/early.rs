//! With `early_decisions` the other nodes are told of a commit before its record is durable on its own node: a crash
//! of that node, of all nodes or under the eyes of a standby loses nothing.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, said_since};
use super::failover::{GO_ON_WITHIN, all_is_well, all_online};
use super::load::{Plan, under_load};
use crate::cluster::{Kind, create_database};
use crate::server::Server;
use crate::session::Session;
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Result, ensure};
use mtm_core::{Gid, LocalXid};
use mtm_logrep::announcement::{Announcement, KEPT_PREFIX, PREFIX};
use mtm_logrep::kept::Kept;
use std::sync::atomic::{AtomicUsize, Ordering};

checks!("early":
    nothing_acknowledged_is_lost,
    no_group_is_lost,
    no_line_of_the_log_lets_a_cancel_in,
    late_where_a_crash_would_do_harm,
    the_last_node_commits_its_own,
    the_last_node_has_what_others_acknowledged,
    a_standby_hides_nothing,
    users_messages_prepare_nothing,
    vacuum_finds_the_last_commit,
);

/// What a server says that finds such a transaction in its log.
const PREPARED: &str = "not known to be committed, is prepared";
/// So often a node is killed; in some of them it is in the middle of a commit.
const ROUNDS: usize = 5;
/// ... and at most so often, as long as it was in none.
const MOST_ROUNDS: usize = 25;

/// All its processes stop at one moment. Killed one after the other some would end what they have begun.
fn crash(server: &Server) -> Result<()> {
    server.freeze();
    server.kill()
}

/// A cluster that knows when its transactions were committed.
fn own_cluster(a: &Arena, name: &str) -> Result<Arena> {
    let set = [("track_commit_timestamp", "on")];
    let own = Arena::new(a.cluster.another(name, &set)?);
    own.run(1, "CREATE TABLE e_rows(id int PRIMARY KEY)")?;
    Ok(own)
}

/// How many such transactions the nodes have found.
fn found(own: &Arena) -> Result<usize> {
    let said = |node: &Server| said_since(node, 0, PREPARED);
    own.cluster.nodes.iter().map(said).sum()
}

fn nothing_acknowledged_is_lost(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = own_cluster(a, "early")?;
    let plan = Plan { clients: 4, ..Plan::new("e_rows", &[1, 2, 3]) };
    let (report, ()) = under_load(&own, &plan, |load| {
        for round in 0..MOST_ROUNDS {
            if round >= ROUNDS && found(&own)? > 0 {
                break;
            }
            load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
            let one = own.cluster.node(round % 3 + 1)?;
            match round % 2 {
                0 => own.cluster.each(crash)?,
                _ => crash(one)?,
            }
            own.cluster.each(Server::start)?;
            all_online(&own)?;
        }
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)
    })?;
    all_is_well(&own, "e_rows")?;
    report.witness.check(&own, "e_rows")?;
    // Redo knows when they were committed.
    let old = "SELECT count(*) FROM e_rows WHERE pg_xact_commit_timestamp(xmin) < now() - interval '1 hour'";
    own.expect(old, "0")?;
    ensure!(found(&own)? > 0, "no server was killed in the middle of a commit");
    own.cluster.destroy()
}

/// So many sessions commit at the same time, each so many rows.
const SESSIONS: usize = 16;
const ROWS: usize = 10;

/// Node 1 crashes when groups are acknowledged and their records are not durable: once beside nodes that have them, and
/// once as the only one from which a node that was away can get them.
fn no_group_is_lost(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let set = [("wal_writer_delay", "10s")];
    let own = Arena::new(a.cluster.another("groups", &set)?);
    own.run(
        1,
        "CREATE TABLE e_even(id serial PRIMARY KEY); CREATE TABLE e_odd(id serial PRIMARY KEY)",
    )?;
    let [one, two, three] = [own.cluster.node(1)?, own.cluster.node(2)?, own.cluster.node(3)?];
    let groups = || said_since(one, 0, &format!("{PREPARED} in "));
    let count = "SELECT (SELECT count(*) FROM e_even) + (SELECT count(*) FROM e_odd)";
    let mut rows = 0;
    for is_donor in [false, true] {
        let before = groups()?;
        for _ in 0..MOST_ROUNDS {
            if is_donor {
                three.kill()?;
                until("node 3 is left out", GO_ON_WITHIN, || {
                    let out =
                        "SELECT status = 'online' AND NOT 3 = ANY (gen_members) FROM mtm.status()";
                    Ok((own.ask(1, out)? == "t" && own.ask(2, out)? == "t").then_some(()))
                })?;
            }
            commit_youngest_first(&own, || crash(one))?;
            rows += SESSIONS * ROWS;
            if is_donor {
                crash(two)?;
                three.start()?;
            }
            one.start()?;
            let seen = until("node 3 answers", GO_ON_WITHIN * 2, || own.ask(3, count).map(Some))?;
            ensure!(seen == rows.to_string(), "node 3 has {seen} of {rows} rows");
            two.start()?;
            all_online(&own)?;
            own.expect(count, &rows.to_string())?;
            if groups()? > before {
                break;
            }
        }
        ensure!(groups()? > before, "no crash has left a group prepared");
    }
    all_is_well(&own, "e_even")?;
    own.cluster.destroy()
}

/// Transactions of node 1 commit at the same time, so that older ones find younger ones gathering. `then` is what
/// happens as soon as all are acknowledged.
fn commit_youngest_first(own: &Arena, then: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut sessions = Vec::new();
    for table in ["e_even", "e_odd"].into_iter().cycle().take(SESSIONS) {
        let session = own.on(1)?;
        session
            .run(&format!("BEGIN; INSERT INTO {table} SELECT FROM generate_series(1, {ROWS})"))?;
        sessions.push(session);
    }
    let _open = std::thread::scope(|scope| {
        let commit = |session: Session| scope.spawn(move || session.run("COMMIT").map(|_| session));
        let threads: Vec<_> = sessions.into_iter().rev().map(commit).collect();
        let ended = threads.into_iter().map(|thread| thread.join().expect("no panic in a client"));
        ended.collect::<Result<Vec<_>, _>>()
    })?;
    then()
}

/// Nothing is left prepared for which there may be no place, or that a subscriber could not take.
fn late_where_a_crash_would_do_harm(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE e_told(id serial PRIMARY KEY)")?;
    ensure!(is_kept(a, "multimaster", 0)?, "it is not told early");
    ensure!(!is_kept(a, "test_decoding", 0)?, "it is told early beside a subscriber");
    // The planner locks all of them.
    a.run(1, &"CREATE INDEX ON e_told(id);".repeat(40))?;
    ensure!(is_kept(a, "multimaster", 0)?, "indexes count as tables");
    let most: usize = a.ask(1, "SHOW max_prepared_transactions")?.parse()?;
    ensure!(!is_kept(a, "multimaster", most / 2)?, "it is told early though places are scarce");
    ensure!(is_kept(a, "multimaster", most / 2 - 10)?, "places were not given back");
    Ok(())
}

/// Whether a crash would leave the last of some commits prepared, beside a slot with this output plugin and so many
/// prepared transactions.
fn is_kept(a: &Arena, plugin: &str, prepared: usize) -> Result<bool> {
    let session = admin(a, 1)?;
    (0..20).try_for_each(|_| a.run(1, "INSERT INTO e_told DEFAULT VALUES").map(drop))?;
    // It ends with the session.
    session.run(&format!(
        "SELECT pg_create_logical_replication_slot('suite_late', '{plugin}', true)"
    ))?;
    for i in 0..prepared {
        session.run(&format!(
            "BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'user-e-{i}'"
        ))?;
    }
    let committed = a.run(1, "UPDATE e_told SET id = id");
    for i in 0..prepared {
        session.run(&format!("ROLLBACK PREPARED 'user-e-{i}'"))?;
    }
    committed?;
    session.run("SELECT pg_copy_logical_replication_slot('suite_late', 'suite_late_read', true, 'test_decoding')")?;
    let kept = session.one(&format!(
        "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('suite_late_read', NULL, NULL)
         WHERE data LIKE '%prefix: {KEPT_PREFIX},%'"
    ))?;
    session.run("SELECT pg_drop_replication_slot('suite_late'), pg_drop_replication_slot('suite_late_read')")?;
    Ok(kept != "0")
}

/// All nodes crash, and only one comes back: docs/operations.md, "When most nodes are lost".
fn the_last_node_commits_its_own(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = Arena::new(a.cluster.another("last", &[("wal_writer_delay", "10s")])?);
    own.run(1, "CREATE TABLE e_last(id serial PRIMARY KEY)")?;
    let (one, prepared) =
        (own.cluster.node(1)?, "SELECT string_agg(gid, ' ') FROM pg_prepared_xacts");
    let (mut rows, mut names) = (0, String::new());
    while names.is_empty() {
        ensure!(rows < MOST_ROUNDS, "no crash has left a commit prepared");
        own.cluster.each(Server::start)?;
        all_online(&own)?;
        let client = own.on(1)?;
        client.run("INSERT INTO e_last DEFAULT VALUES")?;
        rows += 1;
        own.cluster.each(crash)?;
        one.start()?;
        names = admin(&own, 1)?.one(prepared)?;
    }
    let session = admin(&own, 1)?;
    session.run("SELECT mtm.unconfigure_node()")?;
    session.run("CALL mtm.give_up_prepared()")?;
    let found = session.one("SELECT count(*) FROM e_last")?;
    ensure!(found == rows.to_string(), "it has {found} of {rows} rows");
    own.cluster.destroy()
}

/// The origin tells its client before the last node has heard the outcome.
fn the_last_node_has_what_others_acknowledged(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own =
        Arena::new(a.cluster.another("heard", &[("multimaster.heartbeat_recv_timeout", "10s")])?);
    own.run(1, "CREATE TABLE e_heard(id serial PRIMARY KEY)")?;
    let (last, origin, slow) = (own.cluster.node(1)?, own.cluster.node(2)?, own.cluster.node(3)?);
    let (holder, client) = (admin(&own, 3)?, own.on(2)?);
    holder.run("BEGIN; LOCK e_heard IN SHARE MODE")?;
    let (inserted, stopped) = Arena::both(
        || client.run("INSERT INTO e_heard DEFAULT VALUES"),
        || {
            let voted = until("node 1 has voted", GO_ON_WITHIN, || {
                Ok((own.ask(1, "SELECT count(*) FROM pg_prepared_xacts")? == "1").then_some(()))
            });
            last.freeze();
            holder.run("ROLLBACK")?;
            voted
        },
    );
    [last, origin, slow].into_iter().try_for_each(crash)?;
    stopped?;
    inserted?;
    last.start()?;
    let session = admin(&own, 1)?;
    session.run("SELECT mtm.unconfigure_node()")?;
    session.run("CALL mtm.give_up_prepared()")?;
    let found = session.one("SELECT count(*) FROM e_heard")?;
    ensure!(found == "1", "an acknowledged row is lost");
    own.cluster.destroy()
}

/// Readers of a standby mark what they take for rolled back, and would never see it again.
fn a_standby_hides_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = own_cluster(a, "shown")?;
    let three = own.cluster.node(3)?;
    let port = super::joining::free_port(&own)?;
    let standby = Server::new(9, &own.cluster.dir.join("standby"), port);
    standby.clone_from(three, "standby")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    standby.start()?;
    let rows = "SELECT count(*), sum(id) FROM e_rows";
    let (ends, reads) = (StopFlag::default(), AtomicUsize::new(0));
    let plan = Plan { clients: 6, ..Plan::new("e_rows", &[3]) };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ends.is_set() {
                let read = standby.connect().and_then(|session| session.run(rows));
                reads.fetch_add(usize::from(read.is_ok()), Ordering::Relaxed);
            }
        });
        ends.set_after(|| {
            under_load(&own, &plan, |load| {
                for round in 0..MOST_ROUNDS {
                    if round >= ROUNDS && found(&own)? > 0 {
                        break;
                    }
                    load.goes_on(&[3], 50, GO_ON_WITHIN)?;
                    crash(three)?;
                    three.start()?;
                    all_online(&own)?;
                }
                Ok(())
            })
        })
    })?;
    ensure!(reads.load(Ordering::Relaxed) > 0, "nobody could read on the standby");
    ensure!(found(&own)? > 0, "no server was killed in the middle of a commit");
    until("the standby shows what its node has", GO_ON_WITHIN, || {
        let (here, there) = (three.connect()?.run(rows)?, standby.connect()?.run(rows)?);
        ensure!(here == there, "the node has {here:?}, the standby {there:?}");
        Ok(Some(()))
    })?;
    standby.kill()?;
    own.cluster.destroy()
}

/// On a server that is no node everybody may write messages into the log. Its standby takes none of them for ours.
fn users_messages_prepare_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (port, home) = (a.cluster.free_ports(2)?, a.cluster.dir.join("no-node"));
    let primary = Server::new(8, &home.join("primary"), port);
    let standby = Server::new(9, &home.join("standby"), port + 1);
    let result = write_messages(a, &primary, &standby);
    standby.discard()?;
    primary.discard()?;
    result?;
    Ok(std::fs::remove_dir_all(home)?)
}

fn write_messages(a: &Arena, primary: &Server, standby: &Server) -> Result<()> {
    primary.initdb()?;
    primary.configure(&a.cluster.node_settings(primary)?)?;
    primary.start()?;
    create_database(primary)?;
    standby.clone_from(primary, "standby")?;
    standby.configure(&[("port".to_owned(), standby.port.to_string())])?;
    standby.start()?;
    let user = primary.connect()?;
    user.run("CREATE ROLE e_writer; SET ROLE e_writer")?;
    user.run("BEGIN")?;
    let xid = LocalXid(user.one("SELECT pg_current_xact_id()")?.parse()?);
    let gid: Gid = "MTM-1-1-1".parse()?;
    let (mut kept, mut announced) = (Vec::new(), Vec::new());
    Kept { gid, xid, children: Vec::new(), tables: Vec::new() }.encode(&mut kept);
    Announcement::encode(&gid, xid, std::iter::empty(), &mut announced);
    let emit = "SELECT pg_logical_emit_message(false, $1::text, $2::bytea)";
    user.execute(emit, &[&KEPT_PREFIX, &kept])?;
    user.execute(emit, &[&PREFIX, &announced])?;
    // Its commit flushes them.
    primary.connect()?.run("CREATE TABLE e_before()")?;
    crash(primary)?;
    primary.start()?;
    primary.connect()?.run("CREATE TABLE e_after()")?;
    until("the standby has read on", GO_ON_WITHIN, || {
        Ok(Some(standby.connect()?.run("TABLE e_after")?))
    })?;
    for server in [primary, standby] {
        ensure!(said_since(server, 0, PREPARED)? == 0, "server {} has prepared it", server.id);
    }
    Ok(())
}

/// Until a page is known to be visible to all, scans of an index cannot do without the table.
fn vacuum_finds_the_last_commit(a: &Arena) -> Result<()> {
    let set = [("wal_writer_delay", "10s"), ("autovacuum", "off")];
    let own = Arena::new(a.cluster.another("vacuum", &set)?);
    let session = own.on(1)?;
    // A snapshot of one of the node's own processes may be in the way now and then.
    let mut found = 0;
    for n in 0..10 {
        session.run(&format!("CREATE TABLE e_vacuum{n}(id int PRIMARY KEY)"))?;
        session.run(&format!("INSERT INTO e_vacuum{n} SELECT generate_series(1, 100)"))?;
        session.run(&format!("VACUUM e_vacuum{n}"))?;
        let visible = format!("SELECT relallvisible FROM pg_class WHERE relname = 'e_vacuum{n}'");
        found += usize::from(session.one(&visible)? == "1");
    }
    drop(session);
    own.cluster.destroy()?;
    ensure!(found >= 6, "VACUUM has marked {found} of 10 tables");
    Ok(())
}

/// The server looks at interrupts after each one, also when others have been told of the commit.
fn no_line_of_the_log_lets_a_cancel_in(a: &Arena) -> Result<()> {
    use nix::sys::signal::{Signal, kill};
    super::row_waits::table(a, "e_cancelled")?;
    let (writer, holder, origin) = (a.by_votes(1)?, a.by_votes(3)?, admin(a, 1)?);
    let (pid, peer) = (writer.backend()?, admin(a, 3)?);
    holder.run("BEGIN; SELECT FROM e_cancelled FOR UPDATE")?;
    let (written, signalled) = Arena::both(
        || writer.run("UPDATE e_cancelled SET v = 1"),
        || -> Result<()> {
            let holder = holder;
            let waits = || Ok(peer.run("SELECT FROM pg_locks WHERE NOT granted")?.pop());
            until("node 3 waits for the rows", GO_ON_WITHIN, waits)?;
            super::cut::stop_at_rest(a, 1, [pid])?;
            drop(holder);
            let decided =
                "SELECT FROM mtm.unfinished() u WHERE u::text ~ 'votes' HAVING count(*) = 0";
            let signals =
                format!("SELECT pg_log_backend_memory_contexts({pid}), pg_cancel_backend({pid})");
            let sent = until("it is decided", GO_ON_WITHIN, || Ok(origin.run(decided)?.pop()))
                .and_then(|_| Ok(origin.run(&signals)?));
            kill(nix::unistd::Pid::from_raw(pid), Signal::SIGCONT)?;
            sent.map(drop)
        },
    );
    signalled?;
    written?;
    a.expect("SELECT sum(v) FROM e_cancelled", "10")
}
