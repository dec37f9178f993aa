//! Whether people and their monitoring see how the cluster is.

use super::arena::{Arena, flat};
use super::checks;
use super::failing::said_since;
use super::failover::{GO_ON_WITHIN, all_online};
use super::mtmctl::mtmctl;
use crate::artefacts::stage_mtmctl;
use crate::cluster::Kind;
use crate::server::{DATABASE, Server};
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("health":
    says_what_is_wrong,
    monitors_may_ask,
    who_refuses_is_not_lost,
    builds_are_named,
);

/// Waits until node 1 says all of this about the cluster.
fn says(a: &Arena, parts: &[&str]) -> Result<()> {
    until(&format!("mtm.health() says {parts:?}"), GO_ON_WITHIN, || {
        let rows = a.run(1, "SELECT concat_ws(' ', node_id, level, problem) FROM mtm.health()")?;
        let said = flat(&rows);
        Ok(parts.iter().all(|part| said.contains(part)).then_some(()))
    })
}

fn says_what_is_wrong(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let well = ["ok 3 of 3 nodes are online", "1 ok online", "2 ok online", "3 ok online"];
    says(a, &well)?;
    let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
    let one = a.cluster.node(1)?;
    let (code, said) = mtmctl(&tool, &["status", &one.conninfo()])?;
    ensure!(
        code == Some(0) && said.starts_with("ok: 3 of 3 nodes are online\n"),
        "{code:?} {said}"
    );

    let two = a.on(2)?;
    two.run("ALTER SYSTEM SET multimaster.heartbeat_recv_timeout = 4000")?;
    two.run("SELECT pg_reload_conf()")?;
    let changed =
        says(a, &["warning 3 of 3", "2 warning its heartbeat_recv_timeout", "(4s and 200ms)"]);
    two.run("ALTER SYSTEM RESET multimaster.heartbeat_recv_timeout")?;
    two.run("SELECT pg_reload_conf()")?;
    changed?;
    says(a, &well)?;

    let three = a.cluster.node(3)?;
    let from = std::fs::metadata(&one.log)?.len();
    three.kill()?;
    let seen = super::failover::go_on_without(a, 3).and_then(|()| {
        says(a, &["warning 2 of 3 nodes are online", "3 critical it does not say how it is"])
    });
    let shown = mtmctl(&tool, &["status", &one.conninfo()]);
    three.start()?;
    seen?;
    let (code, said) = shown?;
    ensure!(code == Some(1) && said.contains("  node 3: critical: "), "{code:?} {said}");
    all_online(a)?;
    for words in ["nodes {1,2} go on: node 3 left", "nodes {1,2,3} go on: node 3 joined"] {
        ensure!(said_since(one, from, words)? > 0, "node 1 has not logged {words:?}");
    }
    let nobody = Server::new(0, &a.cluster.dir, 1).conninfo();
    let (code, said) = mtmctl(&tool, &["status", &nobody])?;
    ensure!(code == Some(3) && said.contains("could not ask the node"), "{code:?} {said}");
    says(a, &well)
}

fn monitors_may_ask(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE h_watch LOGIN IN ROLE pg_monitor; CREATE ROLE h_none LOGIN")?;
    let (node, own) = (a.cluster.node(1)?, "user=mtm");
    let open = |role: &str| {
        let conninfo = node.conninfo().replace(own, &format!("user={role}"));
        crate::session::Session::open(&conninfo)
    };
    let watch = open("h_watch")?;
    ensure!(
        watch.one("SELECT level FROM mtm.health() LIMIT 1")? == "ok",
        "the cluster is not well"
    );
    ensure!(watch.one("SELECT count(*) FROM mtm.retained_wal")? == "3", "not three nodes");
    let refused = watch.refused("SELECT * FROM mtm.nodes()")?;
    ensure!(refused.state == "42501", "connection strings are shown: {refused}");
    let refused = open("h_none")?.refused("SELECT * FROM mtm.health()")?;
    ensure!(refused.state == "42501", "{refused}");
    drop(watch);
    // Also while the node does not serve clients: it is what they ask for then.
    let admin = node.connect_as(DATABASE, "mtm_admin")?;
    admin.run("SELECT * FROM mtm.node_health()")?;
    a.run(1, "DROP ROLE h_watch; DROP ROLE h_none").map(drop)
}

/// A server that does not let the others in any more, after a change of a password for example, is not to be
/// replaced.
fn who_refuses_is_not_lost(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let three = a.cluster.node(3)?;
    let (session, rules) = (three.connect()?, three.data.join("pg_hba.conf"));
    let before = std::fs::read_to_string(&rules)?;
    std::fs::write(&rules, "host all all all reject\nhost replication all all reject\n")?;
    session.run("SELECT pg_reload_conf()")?;
    let said =
        says(a, &["warning 3 of 3 nodes are online", "3 warning it runs, but cannot be asked"]);
    let advice = a.ask(1, "SELECT advice FROM mtm.health() WHERE node_id = 3");
    std::fs::write(&rules, before)?;
    session.run("SELECT pg_reload_conf()")?;
    said?;
    let advice = advice?;
    ensure!(advice.contains("Do not replace it") && advice.contains("set_conninfo"), "{advice}");
    says(a, &["ok 3 of 3 nodes are online", "3 ok online"])
}

/// Each node knows which build all of them run.
fn builds_are_named(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let builds = "SELECT count(*), min(build), max(build) FROM mtm.nodes()";
    let name = crate::release::name();
    a.expect(builds, &format!("3,{name},{name}"))
}
