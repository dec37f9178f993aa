//! Nodes are reached in another way from now on: the connections that they have with each other are made
//! anew, and clients notice nothing.

use super::arena::Arena;
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use super::joining::admin;
use super::load::{Plan, under_load};
use crate::cluster::Kind;
use crate::host::give_to_server;
use crate::server::{Server, succeed};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::process::Command;
use std::time::Duration;

checks!("renewal": protected_from_now_on);

/// The longest time without a write meanwhile.
const PAUSE: Duration = Duration::from_secs(2);

/// Connections of other nodes that are not protected.
const OPEN: &str = "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
     WHERE application_name IN ('mtm_dmq', 'mtm_receiver') AND NOT ssl";

/// From here on the server offers TLS to new connections.
fn offer_tls(server: &Server) -> Result<()> {
    let [key, certificate] = ["server.key", "server.crt"].map(|name| server.data.join(name));
    let mut make = Command::new("openssl");
    make.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=node"]);
    make.arg("-keyout").arg(&key).arg("-out").arg(&certificate);
    succeed(make, "openssl")?;
    give_to_server(&key)?;
    give_to_server(&certificate)?;
    let session = server.connect()?;
    session.run("ALTER SYSTEM SET ssl = on")?;
    session.run("SELECT pg_reload_conf()")?;
    until("the server offers TLS", GO_ON_WITHIN, || {
        Ok((server.connect()?.one("SHOW ssl")? == "on").then_some(()))
    })
}

/// Under load all nodes get connection strings with `sslmode=require`, one after the other, and back.
fn protected_from_now_on(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster || !a.built_with("--with-openssl")? {
        return Ok(());
    }
    let own = Arena::new(a.cluster.another("renewed", &[])?);
    own.run(1, "CREATE TABLE renewed(id int PRIMARY KEY)")?;
    own.cluster.each(offer_tls)?;
    until("all connections are there", GO_ON_WITHIN, || own.expect(OPEN, "6").map(Some))?;
    let generation = own.same("SELECT gen_num FROM mtm.status()")?;
    let (report, (from, to)) = under_load(&own, &Plan::new("renewed", &[1, 2, 3]), |load| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        let from = std::time::Instant::now();
        for (mode, open) in [("require", "0"), ("disable", "6"), ("require", "0")] {
            for node in &own.cluster.nodes {
                let way = format!("{} sslmode={mode}", node.conninfo());
                admin(&own, 2)?.run(&format!("SELECT mtm.set_conninfo({}, '{way}')", node.id))?;
            }
            until(&format!("all connections are made with sslmode={mode}"), GO_ON_WITHIN, || {
                own.expect(OPEN, open).map(Some)
            })?;
            load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        }
        Ok((from, std::time::Instant::now()))
    })?;
    let outage = report.outage(&[1, 2, 3], from, to);
    super::note(format_args!("the longest time without a write: {outage:?}"));
    ensure!(report.witness.refused() == 0, "clients noticed it: {:?}", report.witness);
    ensure!(outage < PAUSE, "nobody could write for {outage:?}");
    own.expect("SELECT gen_num FROM mtm.status()", &generation)?;
    all_online(&own)?;
    report.witness.check(&own, "renewed")?;
    sessions_follow(&own)?;
    own.cluster.destroy()
}

/// A client that locks tables, or dumps sequences, again and again keeps its sessions on the other nodes.
fn sessions_follow(own: &Arena) -> Result<()> {
    let (locker, three) = (own.cluster.node(1)?.connect()?, own.cluster.node(3)?);
    let protected = "SELECT DISTINCT ssl::text FROM pg_stat_ssl JOIN pg_locks USING (pid) WHERE relation = 'renewed'::regclass";
    own.run(1, "CREATE SEQUENCE renewed_numbers")?;
    let dump = own.cluster.node(1)?.connect()?;
    dump.run("SET application_name = pg_dump")?;
    let of_dump = "SELECT ssl::text FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
         WHERE query LIKE '%pg_sequence_last_value%' AND application_name = 'mtm_admin'";
    for (mode, expected) in [("disable", "false"), ("require", "true")] {
        let way = format!("{} sslmode={mode}", three.conninfo());
        admin(own, 2)?.run(&format!("SELECT mtm.set_conninfo(3, '{way}')"))?;
        until(&format!("they connect with sslmode={mode}"), GO_ON_WITHIN, || {
            locker.run("BEGIN; LOCK renewed")?;
            let seen = own.ask(3, protected);
            locker.run("COMMIT")?;
            dump.run(
                "SELECT FROM pg_sequence; SELECT last_value, is_called FROM public.renewed_numbers",
            )?;
            let seen = [seen?, own.ask(3, of_dump)?];
            ensure!(seen == [expected; 2], "protected: {seen:?}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}
