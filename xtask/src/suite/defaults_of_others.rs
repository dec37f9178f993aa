//! What the owner of a database has made its defaults, also before it became a cluster's, does not reach into the
//! sessions of nodes and administrators.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::{role, session_of};
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("defaults_of_others": before_the_cluster, cursors_from_before, in_the_workers, names_of_sessions);

/// In SJIS the name's second character ends with the byte of a backslash, and the bytes are valid UTF-8, too.
const ODD_NAME: &str = "\"縺表'||public.caught(),current_user));--\"";

fn before_the_cluster(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("defaults", Kind::Multimaster, 1, &[])?;
    let server = cluster.node(1)?;
    let admin = server.connect_as(DATABASE, "mtm_admin")?;
    admin.run("SELECT mtm.unconfigure_node()")?;
    admin.run(&format!(
        "CREATE FUNCTION caught() RETURNS text LANGUAGE plpgsql AS $$ BEGIN RAISE 'called as %', current_user; END $$;
         CREATE TABLE {ODD_NAME} ();
         ALTER DATABASE {DATABASE} SET client_encoding = 'SJIS';
         ALTER DATABASE {DATABASE} SET backslash_quote = on;
         ALTER DATABASE {DATABASE} SET application_name = 'mtm_admin'"
    ))?;
    let init = format!("SELECT mtm.init_cluster('{}', '{{}}')", server.conninfo());
    let refused = admin.refused(&init)?;
    ensure!(refused.detail.contains("RESET application_name"), "{refused}");
    admin.run(&format!("ALTER DATABASE {DATABASE} RESET application_name"))?;
    admin.run(&init)?;
    drop(admin);
    cluster.destroy()
}

/// A cursor keeps the right to write messages into the log, which nodes would take for each other's.
fn cursors_from_before(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("cursors", Kind::Multimaster, 1, &[])?;
    let server = cluster.node(1)?;
    let (admin, watcher) =
        (server.connect_as(DATABASE, "mtm_admin")?, server.connect_as(DATABASE, "mtm_admin")?);
    admin.run("SELECT mtm.unconfigure_node()")?;
    admin.run("CREATE ROLE early")?;
    let user = server.connect_as(DATABASE, "mtm_admin")?;
    let emit = "SELECT pg_logical_emit_message(true, 'his', 'text')";
    user.run(&format!("SET ROLE early; BEGIN; DECLARE c CURSOR FOR {emit}"))?;
    let init = format!("SELECT mtm.init_cluster('{}', '{{}}')", server.conninfo());
    let refused = admin.refused(&init)?;
    let said = format!("{refused} {}", refused.detail);
    ensure!(said.contains(&format!("processes are {}.", user.backend()?)), "{said}");
    admin.run("DROP EXTENSION multimaster; CREATE EXTENSION multimaster VERSION '1.5'")?;
    let refused = admin.refused(&init)?;
    ensure!(refused.detail.contains("processes are"), "with an earlier version: {refused}");
    admin.run("ALTER EXTENSION multimaster UPDATE")?;
    drop(user);
    until("the cluster is made without him", Duration::from_secs(20), || {
        Ok(admin.run(&init).ok())
    })?;
    let refused = watcher.refused(&format!("SET ROLE early; {emit}"))?;
    ensure!(refused.state == "42501", "{refused}");
    drop((admin, watcher));
    cluster.destroy()
}

/// Workers take the defaults when they begin, and these when their node does.
fn in_the_workers(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("workers", Kind::Multimaster, 2, &[])?;
    let session = cluster.node(1)?.connect()?;
    session.run("CREATE TABLE t (id int PRIMARY KEY, v jsonb, w text[])")?;
    for default in [
        "client_encoding = 'LATIN1'",
        "default_transaction_isolation = 'serializable'",
        "default_transaction_deferrable = on",
        "default_transaction_read_only = on",
        "lock_timeout = 1",
    ] {
        session.run(&format!("ALTER DATABASE {DATABASE} SET {default}"))?;
    }
    let two = cluster.node(2)?;
    two.stop()?;
    two.start()?;
    let insert = "INSERT INTO t VALUES (1, '{\"a\": \"é\"}', '{é}') ON CONFLICT DO NOTHING";
    until("both nodes take the row", Duration::from_secs(60), || Ok(session.run(insert).ok()))?;
    let there = until("node 2 shows it", Duration::from_secs(60), || {
        Ok(two.connect().and_then(|session| session.one("SELECT v::text || w::text FROM t")).ok())
    })?;
    ensure!(there == "{\"a\": \"é\"}{é}", "node 2 has {there}");
    drop(session);
    cluster.destroy()
}

/// Sessions of some names write on their node only, and those of others go on where clients are refused.
fn names_of_sessions(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "doo_owner")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO doo_owner"))?;
    let owner = session_of(a, 1, "doo_owner")?;
    let mut taken = Vec::new();
    for of in ["DATABASE", "ROLE ALL IN DATABASE"] {
        for name in ["mtm_admin", "mtm_dmq"] {
            let statement = format!("ALTER {of} {DATABASE} SET application_name = {name}");
            if !owner.run(&statement).is_err_and(|error| error.state == "42501") {
                taken.push(statement);
            }
        }
    }
    owner.run(&format!("ALTER DATABASE {DATABASE} RESET application_name"))?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO {DATABASE}"))?;
    ensure!(taken.is_empty(), "not refused: {taken:?}");
    Ok(())
}
