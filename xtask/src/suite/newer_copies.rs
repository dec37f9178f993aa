//! Copies of a node as `PostgreSQL` makes them since 17: incremental backups, and standbys that have its clients'
//! replication slots. On older servers a check does nothing.

use super::arena::Arena;
use super::checks;
use crate::host::{as_server, major};
use crate::server::{DATABASE, Server, succeed};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Duration;

checks!("newer_copies":
    incremental_backup,
    slots_of_clients_are_on_the_standby,
);

const PATIENCE: Duration = Duration::from_secs(60);

/// Changes settings of one node and no other.
fn set(a: &Arena, id: usize, settings: &[(&str, &str)]) -> Result<()> {
    let session = a.cluster.node(id)?.connect_as(DATABASE, "mtm_admin")?;
    for (name, value) in settings {
        session.run(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    }
    session.run("SELECT pg_reload_conf()")?;
    Ok(())
}

/// The second backup has only what has changed, and both together are a node.
fn incremental_backup(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    let alone = Server::new(9, &a.cluster.dir.join("incremental"), a.cluster.free_ports(1)?);
    let _ = std::fs::remove_dir_all(a.cluster.dir.join("incremental"));
    alone.make_home()?;
    a.run(1, "CREATE TABLE nc_rows(id int PRIMARY KEY, filling text)")?;
    a.run(1, "INSERT INTO nc_rows SELECT g, repeat('x', 500) FROM generate_series(1, 5000) g")?;
    // Or the next reader or autovacuum would change every page.
    a.expect("SELECT count(*) FROM nc_rows", "5000")?;
    a.run(3, "VACUUM (FREEZE) nc_rows")?;
    set(a, 3, &[("summarize_wal", "on")])?;
    let tried = back_up(a, &alone);
    set(a, 3, &[("summarize_wal", "off")])?;
    tried?;
    alone.configure(&[("port".to_owned(), alone.port.to_string())])?;
    alone.start()?;
    let sound = (|| {
        let session = alone.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
        session.run("CALL mtm.give_up_prepared()")?;
        session.run("SELECT mtm.unconfigure_node()")?;
        let found = alone.connect()?.one("SELECT count(*) || ' ' || max(filling) FROM nc_rows")?;
        ensure!(found == "4999 y", "the backup has {found}");
        Ok(())
    })();
    alone.stop().or_else(|_| alone.kill())?;
    sound?;
    std::fs::remove_dir_all(a.cluster.dir.join("incremental"))?;
    a.run(1, "DROP TABLE nc_rows")?;
    a.can_write()
}

fn back_up(a: &Arena, to: &Server) -> Result<()> {
    let home = to.data.parent().context("a data directory is in another one")?;
    let (full, more) = (home.join("full"), home.join("more"));
    let copy = |to: &Path, since: Option<&Path>| -> Result<()> {
        let mut command = as_server("pg_basebackup")?;
        command.arg("-D").arg(to).args(["-c", "fast", "--no-sync"]);
        command.args(["-d", &a.cluster.node(3)?.conninfo()]);
        if let Some(since) = since {
            command.arg("--incremental").arg(since.join("backup_manifest"));
        }
        succeed(command, "pg_basebackup")
    };
    copy(&full, None)?;
    a.run(2, "DELETE FROM nc_rows WHERE id = 7; UPDATE nc_rows SET filling = 'y' WHERE id = 8")?;
    a.expect("SELECT count(*) FROM nc_rows", "4999")?;
    copy(&more, Some(&full))?;
    let table = a.on(3)?.one("SELECT pg_relation_filepath('nc_rows')")?;
    let (place, name) = table.rsplit_once('/').context("a table is in a directory")?;
    let part = more.join(place).join(format!("INCREMENTAL.{name}"));
    ensure!(part.exists(), "the second backup has the whole table");
    let mut combine = as_server("pg_combinebackup")?;
    combine.arg(&full).arg(&more).arg("--no-sync").arg("-o").arg(&to.data);
    succeed(combine, "pg_combinebackup")
}

/// Whoever reads a node's changes can go on at its standby.
fn slots_of_clients_are_on_the_standby(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    let standby = Server::new(9, &a.cluster.dir.join("slots"), a.cluster.free_ports(1)?);
    let _ = std::fs::remove_dir_all(a.cluster.dir.join("slots"));
    let three = a.on(3)?;
    three.run("SELECT pg_create_physical_replication_slot('nc_standby', true)")?;
    three.run(
        "SELECT pg_create_logical_replication_slot('nc_client', 'pgoutput', failover => true)",
    )?;
    let tried = standby.clone_from(a.cluster.node(3)?, "nc_standby").and_then(|()| {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        standby.configure(&[
            pair("port", &standby.port.to_string()),
            pair("primary_slot_name", "nc_standby"),
            pair("hot_standby_feedback", "on"),
            pair("sync_replication_slots", "on"),
        ])?;
        standby.start()?;
        until("the standby has the slot", PATIENCE, || {
            // The standby takes over what is newer than itself: its client must go on.
            a.run(1, "SELECT pg_logical_emit_message(true, 'nc', 'x')")?;
            three.run("SELECT pg_log_standby_snapshot()")?;
            three.run("SELECT pg_replication_slot_advance('nc_client', pg_current_wal_lsn())")?;
            let has = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'nc_client' AND synced AND NOT temporary";
            Ok((standby.connect()?.one(has)? == "1").then_some(()))
        })?;
        let others = "SELECT count(*) FROM pg_replication_slots WHERE synced AND slot_name <> 'nc_client'";
        let others = standby.connect()?.one(others)?;
        ensure!(others == "0", "{others} slots of the cluster are on the standby");
        Ok(())
    });
    let _ = standby.stop().or_else(|_| standby.kill());
    until("the slots are free", PATIENCE, || {
        three.run("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name LIKE 'nc%'")?;
        Ok(Some(()))
    })?;
    tried?;
    std::fs::remove_dir_all(a.cluster.dir.join("slots"))?;
    a.can_write()
}
