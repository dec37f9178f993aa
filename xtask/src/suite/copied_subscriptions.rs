//! A copy of a node has its subscriptions. What it took from the publisher's slots, the node would never get.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::failover::{GO_ON_WITHIN, all_online};
use super::joining::{New, base_backup, free_port};
use crate::cluster::Kind;
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("copied_subscriptions":
    a_new_node_pulls_nothing,
    nor_does_a_restored_backup,
);

const ENABLED: &str = "SELECT count(*) FROM pg_subscription WHERE subenabled";

/// A cluster of one node with subscriptions `s` in its database and `other` in another one, and a session of their publisher.
fn subscriber(a: &Arena, name: &str) -> Result<(Arena, Session)> {
    let settings = [
        ("wal_retrieve_retry_interval", "200ms"),
        ("max_prepared_transactions", "600"),
        ("max_worker_processes", "700"),
    ];
    let own = Arena::new(a.cluster.beside(name, Kind::Multimaster, 1, &settings)?);
    let node = own.cluster.node(1)?;
    let publisher = node.connect_as("postgres", "xtask")?;
    let table = "CREATE TABLE public.pulled(id int PRIMARY KEY)";
    publisher.run(&format!("{table}; CREATE PUBLICATION p FOR ALL TABLES"))?;
    publisher.run("CREATE DATABASE other")?;
    for (database, name) in [(DATABASE, "s"), ("other", "other")] {
        publisher
            .run(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"))?;
        let session = node.connect_as(database, "xtask")?;
        session.run(table)?;
        session.run(&format!(
            "CREATE SUBSCRIPTION {name} CONNECTION 'host=127.0.0.1 port={} dbname=postgres user=mtm'
             PUBLICATION p WITH (create_slot = false, copy_data = false)",
            node.port
        ))?;
    }
    Ok((own, publisher))
}

/// Enables or disables both on node 1.
fn switch(own: &Arena, how: &str) -> Result<()> {
    own.run(1, &format!("ALTER SUBSCRIPTION s {how}"))?;
    let other = own.cluster.node(1)?.connect_as("other", "xtask")?;
    other.run(&format!("ALTER SUBSCRIPTION other {how}")).map(drop).map_err(Into::into)
}

/// Leaves the slots to a `copy` of node 1 until its workers have tried, and through `step`. Node 1 must still get all.
fn leaves_the_slots(
    (own, publisher): (&Arena, &Session),
    copy: &Server,
    step: impl FnOnce() -> Result<()>,
) -> Result<()> {
    switch(own, "DISABLE")?;
    comes_true(own, 1, "SELECT count(pid) = 0 FROM pg_stat_subscription")?;
    publisher.run("INSERT INTO public.pulled VALUES (1)")?;
    let ended = || copy.log_tail(1000).matches("because this server is a copy").count();
    let (before, count) = (ended(), "SELECT count(*) FROM public.pulled");
    let there = copy.connect_as("other", "mtm_admin")?;
    let has_pulled = until("the copy's workers have tried", GO_ON_WITHIN, || {
        let has_pulled = there.one(count)? == "1";
        Ok((has_pulled || ended() >= before + 6).then_some(has_pulled))
    })?;
    ensure!(!has_pulled, "the copy alone has the row");
    step()?;
    ensure!(there.one(ENABLED)? == "0", "the copy goes on with a subscription");
    switch(own, "ENABLE")?;
    let other = own.cluster.node(1)?.connect_as("other", "xtask")?;
    until("node 1 has the rows", GO_ON_WITHIN, || {
        Ok((own.ask(1, count)? == "1" && other.one(count)? == "1").then_some(()))
    })
}

fn a_new_node_pulls_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (mut own, publisher) = subscriber(a, "pulls")?;
    let new = New::copy(&own, 1, free_port(&own)?)?;
    own.cluster.nodes.push(new.server.clone());
    let checked = leaves_the_slots((&own, &publisher), &new.server, || {
        let said = new.join(&own)?.concat();
        ensure!(said.contains("subscription \"other\""), "{said}");
        all_online(&own)
    })
    .and_then(|()| own.expect("SELECT count(*) FROM pulled", "1"));
    own.cluster.destroy()?;
    checked
}

/// If somebody enables one there and copies that server, the two become no cluster.
fn nor_does_a_restored_backup(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (mut own, publisher) = subscriber(a, "restored")?;
    let copy_of = |own: &mut Arena, id: usize| -> Result<Server> {
        let copy = Server::new(id + 1, &own.cluster.dir.join(format!("copy{id}")), free_port(own)?);
        base_backup(own.cluster.node(id)?, &copy)?;
        own.cluster.nodes.push(copy.clone());
        copy.start()?;
        until("the copy is promoted", GO_ON_WITHIN, || {
            let recovers =
                copy.connect_as("postgres", "mtm_admin")?.one("SELECT pg_is_in_recovery()")?;
            Ok((recovers == "f").then_some(()))
        })?;
        Ok(copy)
    };
    let mut check = || {
        let restored = copy_of(&mut own, 1)?;
        let admin = restored.connect_as(DATABASE, "mtm_admin")?;
        leaves_the_slots((&own, &publisher), &restored, || {
            admin.run("BEGIN; SELECT mtm.unconfigure_node(), mtm.unconfigure_node(); ROLLBACK")?;
            admin
                .run("BEGIN; SAVEPOINT s; SELECT mtm.unconfigure_node(); ROLLBACK TO s; COMMIT")?;
            admin.run("SELECT mtm.unconfigure_node()")?;
            let said = admin.notices().concat();
            ensure!(said.contains("disabled subscription \"other\""), "{said}");
            Ok(())
        })?;
        admin.run("ALTER SUBSCRIPTION s ENABLE")?;
        let both = [restored.conninfo(), copy_of(&mut own, 2)?.conninfo()];
        let init = format!("SELECT mtm.init_cluster('{}', ARRAY['{}'])", both[0], both[1]);
        let refusal = format!("{:?}", restored.connect_as(DATABASE, "psql")?.refused(&init)?);
        ensure!(refusal.contains("node 1 and node 2 both pull"), "{refusal}");
        Ok(())
    };
    let checked = check();
    own.cluster.destroy()?;
    checked
}
