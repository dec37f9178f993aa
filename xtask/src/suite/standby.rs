//! A hot standby of a node takes its place.

use super::arena::{Arena, flat};
use super::checks;
use super::failing::said_since;
use super::failover::{GO_ON_WITHIN, all_online};
use super::joining::{admin, equal, free_port, own_cluster, refusal};
use super::load::{Plan, under_load};
use crate::cluster::{Cluster, Kind};
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

checks!("standby":
    ready_whatever_the_owner_sets,
    takes_its_nodes_place,
    a_failed_promotion_takes_nobody_out,
    a_synchronous_one_waits_not_for_itself,
    readers_write_nothing_after_a_promotion,
    all_follow_set_conninfo,
    one_that_is_not_ready_keeps_no_log,
);

const READY: &str = "this standby can take the place of node 3";
/// A node waits for its standby for ten seconds.
const NOT_WAITED_FOR: Duration = Duration::from_secs(13);

fn ready_whatever_the_owner_sets(a: &Arena) -> Result<()> {
    let (cluster, standby) = with_standby(
        a,
        "settings",
        &format!(
            "ALTER DATABASE {DATABASE} SET bytea_output = escape;
             ALTER DATABASE {DATABASE} SET default_transaction_isolation = serializable"
        ),
    )?;
    let is_ready = until("the standby is ready", Duration::from_secs(30), || {
        Ok((said_since(&standby, 0, "can take the place of node 1")? > 0).then_some(()))
    });
    standby.kill()?;
    cluster.destroy()?;
    is_ready
}

/// What the lost node had acknowledged and its standby had not got comes from the others. Where they
/// have let go of it the standby is refused.
fn takes_its_nodes_place(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "standby")?;
    let port = free_port(&own)?;
    let three = own.cluster.node(3)?.clone();
    let mut standby = Server::new(9, &own.cluster.dir.join("standby"), port);
    standby.clone_from(&three, "standby")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    standby.start()?;
    is_ready(&standby, 0)?;
    let promote = format!("SELECT mtm.promote_standby(3, '{}')", standby.conninfo());
    let refused = refusal(&own, 1, &promote)?;
    ensure!(refused.contains("node 3 works"), "{refused}");
    // Nobody must take it for a server that is to join.
    let says = standby.connect()?.run("SELECT level, problem, advice FROM mtm.health()")?;
    let says = flat(&says);
    let is_told = says.starts_with("ok,this server is a hot standby of node 3,");
    ensure!(is_told && says.contains("mtm.promote_standby(3"), "{says}");

    // Node 3 knows nothing of these values, and some are in the share of who takes its place.
    own.run(1, "CREATE SEQUENCE j_drawn")?;
    let drawer = own.on(1)?;
    drawer.run("SET multimaster.monotonic_sequences = off")?;
    let drawn = drawer.one("SELECT max(nextval('j_drawn')) FROM generate_series(1, 100)")?;

    let all = Plan::new("j_rows", &[1, 2, 3]);
    let (report, ()) = under_load(&own, &all, |load| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        standby.freeze();
        let frozen = Instant::now();
        until("the others have let go of log", 2 * NOT_WAITED_FOR, || {
            Ok((frozen.elapsed() > NOT_WAITED_FOR).then_some(()))
        })?;
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        three.kill()?;
        standby.thaw();
        // Until the others have left it out they say that it works.
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        let refused = refusal(&own, 1, &promote)?;
        ensure!(refused.contains("too far behind"), "{refused}");
        let kept = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm%4'";
        ensure!(own.ask(1, kept)? == "0", "something is kept for a node that was not added");
        let from = std::fs::metadata(&standby.log)?.len();
        three.start()?;
        is_ready(&standby, from)?;
        all_online(&own)
    })?;
    report.witness.check(&own, "j_rows")?;

    let more = Plan::new("j_more", &[1, 2, 3]);
    let (report, id) = under_load(&own, &more, |load| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        // So it lacks what the node does until it is lost.
        standby.freeze();
        let more_until = Instant::now() + Duration::from_secs(4);
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        // More if there is time: the node must be lost while it still waits for its standby.
        let _ = load.goes_on(&[1, 2, 3], 250, more_until.saturating_duration_since(Instant::now()));
        three.kill()?;
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        standby.thaw();
        let promoter = admin(&own, 1)?;
        let id = promoter.one(&promote)?;
        // It may be the only donor at once.
        let knows = promoter.one("SELECT pg_read_file('multimaster.conf.state')")?;
        ensure!(!knows.contains("stranger"), "node 1 could not recover from it: {knows}");
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        Ok(id)
    })?;
    standby.id = id.parse()?;
    ensure!(standby.id > 3, "a standby gets an unused number: {id}");
    // Who has lost the answer asks again, and gets the same one.
    ensure!(admin(&own, 1)?.one(&promote)? == id, "a repetition does something else");
    let refused = refusal(&own, 1, "SELECT mtm.promote_standby(3, 'host=a dbname=b')")?;
    ensure!(refused.contains("node 3 is no node of this cluster"), "{refused}");
    own.cluster.nodes[2] = standby;
    all_online(&own)?;
    equal(&own)?;
    report.witness.check(&own, "j_more")?;
    let next: i64 = own.ask(own.ids()[2], "SELECT nextval('j_drawn')")?.parse()?;
    ensure!(next > drawn.parse()?, "it gives {next}, and node 1 has come to {drawn}");
    // It is a node like any other.
    own.cluster.node(1)?.kill()?;
    until("the others go on", GO_ON_WITHIN, || {
        Ok(own.run(own.ids()[2], "INSERT INTO j_serial(client) VALUES (9)").is_ok().then_some(()))
    })?;
    own.cluster.node(1)?.start()?;
    all_online(&own)?;
    equal(&own)?;
    own.cluster.destroy()
}

/// What users had prepared a standby cannot take over. That is found out when it is promoted, and the node can
/// still come back.
fn a_failed_promotion_takes_nobody_out(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "promotion")?;
    let port = free_port(&own)?;
    let three = own.cluster.node(3)?.clone();
    let standby = Server::new(9, &own.cluster.dir.join("standby"), port);
    standby.clone_from(&three, "standby")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    standby.start()?;
    is_ready(&standby, 0)?;
    own.run(1, "BEGIN; INSERT INTO j_rows VALUES (1); PREPARE TRANSACTION 'p_open'")?;
    until("node 3 has it prepared", GO_ON_WITHIN, || {
        let known =
            admin(&own, 3)?.one("SELECT count(*) FROM pg_prepared_xacts WHERE gid = 'p_open'")?;
        Ok((known == "1").then_some(()))
    })?;
    let end = admin(&own, 3)?.one("SELECT pg_current_wal_flush_lsn()")?;
    until("the standby has it, too", GO_ON_WITHIN, || {
        let has = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        Ok((standby.connect()?.one(&has)? == "t").then_some(()))
    })?;
    three.stop()?;
    until("it is ended without node 3", GO_ON_WITHIN, || {
        Ok(own.run(1, "COMMIT PREPARED 'p_open'").is_ok().then_some(()))
    })?;
    let promote = format!("SELECT mtm.promote_standby(3, '{}')", standby.conninfo());
    let refused = refusal(&own, 1, &promote)?;
    ensure!(
        refused.contains("p_open") && refused.contains("Node 3 was not taken out"),
        "{refused}"
    );
    let left = "SELECT (SELECT string_agg(id::text, ',' ORDER BY id) FROM mtm.nodes()), \
         (SELECT count(*) FROM mtm.joining_nodes()), \
         (SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm%4')";
    for id in [1, 2] {
        let left = flat(&admin(&own, id)?.run(left)?);
        ensure!(left == "1,2,3,0,0", "node {id} knows and keeps after the refusal: {left}");
    }
    standby.kill()?;
    three.start()?;
    all_online(&own)?;
    equal(&own)?;
    own.cluster.destroy()
}

/// It has its node's settings, which name it. Its clients wait as on any server; the promotion must not.
fn a_synchronous_one_waits_not_for_itself(a: &Arena) -> Result<()> {
    const MISSES: &str = "SELECT count(*) FROM mtm.health() WHERE problem ~ 'wait for a standby'";
    let mut own = own_cluster(a, "synchronous")?;
    own.run(1, "INSERT INTO j_serial(client) VALUES (1)")?;
    let mut standby = standby_of(&own.cluster, 3)?;
    standby.configure(&[("synchronous_standby_names".to_owned(), "standby".to_owned())])?;
    standby.start()?;
    is_ready(&standby, 0)?;
    own.cluster.node(3)?.stop()?;
    super::failover::go_on_without(&own, 3)?;
    let promoter = admin(&own, 1)?.patience(2 * GO_ON_WITHIN);
    let promoted =
        promoter.one(&format!("SELECT mtm.promote_standby(3, '{}')", standby.conninfo()));
    standby.id = promoted.as_ref().map_or(Ok(9), |id| id.parse())?;
    own.cluster.nodes[2] = standby.clone();
    promoted?;
    let said = promoter.notices().concat();
    ensure!(said.contains("wait for a standby"), "it has not warned: {said}");
    all_online(&own)?;
    ensure!(promoter.one(MISSES)? == "1", "mtm.health() does not say it");
    let boss = admin(&own, standby.id)?;
    boss.run("ALTER SYSTEM SET synchronous_standby_names = ''")?;
    boss.run("SELECT pg_reload_conf()")?;
    until("all is well", GO_ON_WITHIN, || Ok((promoter.one(MISSES)? == "0").then_some(())))?;
    own.run(standby.id, "INSERT INTO j_serial(client) VALUES (1)")?;
    equal(&own)?;
    own.cluster.destroy()
}

pub(super) fn is_ready(standby: &Server, from: u64) -> Result<()> {
    until("the standby is ready", Duration::from_secs(30), || {
        Ok((said_since(standby, from, READY)? > 0).then_some(()))
    })
}

/// A node whose database belongs to `sb_owner`, who has given these statements, and its standby.
fn with_standby(a: &Arena, name: &str, statements: &str) -> Result<(Cluster, Server)> {
    let cluster = a.cluster.beside(&format!("standby-{name}"), Kind::Multimaster, 1, &[])?;
    cluster.session(1)?.run(&format!(
        "CREATE ROLE sb_owner LOGIN; ALTER DATABASE {DATABASE} OWNER TO sb_owner;
         SET ROLE sb_owner; {statements}"
    ))?;
    let standby = standby_of(&cluster, 1)?;
    standby.start()?;
    Ok((cluster, standby))
}

/// It is not started yet.
pub(super) fn standby_of(cluster: &Cluster, node: usize) -> Result<Server> {
    let port = cluster.free_ports(1)?;
    let standby = Server::new(9, &cluster.dir.join("standby"), port);
    standby.clone_from(cluster.node(node)?, "standby")?;
    standby.configure(&[("port".to_owned(), port.to_string())])?;
    Ok(standby)
}

/// Expressions of PL/pgSQL and its COMMIT are no statements to the server.
fn readers_write_nothing_after_a_promotion(a: &Arena) -> Result<()> {
    let made = "SELECT lo_from_bytea(70002, 'same'); CREATE SEQUENCE s";
    let (cluster, standby) = with_standby(a, "readers", made)?;
    let admin = standby.connect_as(DATABASE, "mtm_admin")?;
    let blocks = [
        "WHILE pg_is_in_recovery() LOOP x := pg_sleep(0.01); END LOOP; COMMIT; x := nextval('s')",
        // Its calls are made ready before the promotion.
        "LOOP late := NOT pg_is_in_recovery(); x := pg_sleep(0.01);
           x := CASE WHEN late THEN lo_put(70002, 0, 'DIFF') END; EXIT WHEN late; END LOOP",
    ];
    let promoted = std::thread::scope(|scope| {
        for block in blocks {
            let conninfo = format!("{} user=sb_owner", standby.conninfo());
            let sql = format!("DO $$ DECLARE x text; late bool; BEGIN {block}; END $$");
            scope.spawn(move || Session::open(&conninfo).and_then(|reader| reader.run(&sql)));
        }
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        let both =
            until("both wait", GO_ON_WITHIN, || Ok((admin.one(waiting)? == "2").then_some(())));
        admin.run("SELECT pg_promote()")?;
        both
    });
    let has = admin.run("SELECT encode(lo_get(70002), 'escape'), is_called FROM s");
    standby.kill()?;
    cluster.destroy()?;
    promoted?;
    let has = flat(&has?);
    ensure!(has == "same,f", "the promoted standby has {has}");
    Ok(())
}

/// Also the one that is not kept ready.
fn all_follow_set_conninfo(a: &Arena) -> Result<()> {
    let (cluster, first) = with_standby(a, "two-standbys", "")?;
    let own = Arena::new(cluster);
    let (node, port) = (own.cluster.node(1)?, free_port(&own)?);
    let second = Server::new(8, &own.cluster.dir.join("second"), port);
    let connect_as = |role: &str| {
        let askers = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_admin' AND usename = '{role}'"
        );
        until(&format!("both connect as {role}"), GO_ON_WITHIN, || {
            own.expect(&askers, "2").map(Some)
        })
    };
    let followed = || {
        second.clone_from(node, "second")?;
        second.configure(&[("port".to_owned(), port.to_string())])?;
        second.start()?;
        connect_as(DATABASE)?;
        own.run(1, "CREATE ROLE successor SUPERUSER LOGIN")?;
        own.run(1, &format!("SELECT mtm.set_conninfo(1, '{} user=successor')", node.conninfo()))?;
        connect_as("successor")
    };
    let followed = followed();
    first.kill()?;
    second.kill()?;
    own.cluster.destroy()?;
    followed
}

/// Only offers move its slot.
fn one_that_is_not_ready_keeps_no_log(a: &Arena) -> Result<()> {
    let (cluster, first) = with_standby(a, "unready", "")?;
    let own = Arena::new(cluster);
    let (node, port) = (own.cluster.node(1)?, free_port(&own)?);
    let second = Server::new(8, &own.cluster.dir.join("second"), port);
    let lets_go = || {
        until("the first is ready", 2 * GO_ON_WITHIN, || {
            Ok((said_since(&first, 0, "can take the place of node 1")? > 0).then_some(()))
        })?;
        second.clone_from(node, "second")?;
        let set = [("port", port.to_string()), ("max_wal_size", "32MB".to_owned())];
        second.configure(&set.map(|(name, value)| (name.to_owned(), value)))?;
        second.start()?;
        let end = own.ask(1, "SELECT pg_current_wal_lsn()")?;
        for _ in 0..4 {
            own.run(1, "SELECT pg_logical_emit_message(false, 's', 's'), pg_switch_wal()")?;
        }
        let moved = format!("SELECT restart_lsn > '{end}' FROM pg_replication_slots");
        // After a minute it would let go in any case.
        until("the second lets go of its log", Duration::from_secs(40), || {
            Ok((second.connect()?.one(&moved)? == "t").then_some(()))
        })
    };
    let lets_go = lets_go();
    first.discard()?;
    second.discard()?;
    own.cluster.destroy()?;
    lets_go
}
