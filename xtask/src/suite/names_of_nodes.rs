//! Nodes connect to each other under names that anybody can give himself. They open no door to others: not at
//! the login, and not when a session takes such a name later.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online};
use crate::cluster::Kind;
use crate::host::client;
use crate::server::{DATABASE, said_by};
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("names_of_nodes":
    drained_for_everybody,
    nothing_old_is_read,
    writes_for_replication_travel,
    a_slow_login_is_counted,
    no_library_locks_administrators_out,
);

const NAMES: [&str; 3] = ["mtm_dmq", "mtm_receiver", "mtm_check"];
const WITHIN: Duration = Duration::from_secs(20);

/// How an ordinary role of this name connects to a node, as a node would.
fn conninfo(a: &Arena, id: usize, role: &str, name: &str) -> Result<String> {
    let own = a.cluster.node(id)?.conninfo();
    let own = own.replace(&format!("user={DATABASE}"), &format!("user={role}"));
    Ok(format!("{own} application_name={name}"))
}

fn open(a: &Arena, id: usize, role: &str, name: &str) -> Result<Result<Session, SqlError>> {
    Ok(Session::open(&conninfo(a, id, role, name)?))
}

/// From a node that is being drained everybody is led away but who looks at it. Nodes come and go.
fn drained_for_everybody(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE names_user LOGIN REPLICATION; CREATE TABLE names_rows(id int PRIMARY KEY)",
    )?;
    let before = open(a, 3, "names_user", "psql")??;
    let boss = admin(a, 3)?;
    let drain = || boss.one("SELECT mtm.drain(true)");
    let checked = || -> Result<()> {
        let clients = until("only this client is left", WITHIN, || {
            Ok(Some(drain()?).filter(|clients| clients == "1"))
        })?;
        for name in NAMES {
            let refused = open(a, 3, "names_user", name)?.err().context(name)?;
            ensure!(
                refused.state == "57P03" && refused.message.contains("drained"),
                "{name}: {refused}"
            );
            before.run(&format!("SET application_name = {name}"))?;
            ensure!(drain()? == clients, "{name}: a client is taken for a node");
        }
        before.run("SELECT set_config('application_name', 'mtm_admin', true)")?;
        ensure!(before.run("SELECT 1").is_err(), "a client that was not counted goes on");
        let looks = open(a, 3, "names_user", "mtm_admin")??;
        ensure!(looks.one("SELECT count(*) FROM mtm.status()")? == "1", "mtm_admin does not look");
        let refused = looks.refused("CREATE TABLE names_made()")?;
        ensure!(refused.state == "42501", "{refused}");
        for write in ["lo_from_bytea(0, 'a')", "pg_notify('names', '')"] {
            let renamed = format!("SELECT set_config('application_name', 'x', true), {write}");
            for (how, query) in [
                ("application_name=mtm_admin", renamed),
                ("replication=database", format!("SELECT {write}")),
            ] {
                let mut psql = client("psql");
                psql.args([
                    "-X",
                    "-c",
                    &query,
                    &format!("{} {how}", conninfo(a, 3, "names_user", "psql")?),
                ]);
                let said = String::from_utf8_lossy_owned(psql.output()?.stderr);
                ensure!(said.contains("drained"), "{how}, {query}: {said}");
            }
        }
        // The node's own connections are made anew.
        let nodes = "pg_stat_activity WHERE application_name = 'mtm_dmq' AND usesysid = 10 \
                     AND query LIKE '/* multimaster */ CALL mtm.dmq_receive%'";
        boss.run(&format!("SELECT pg_terminate_backend(pid, 4000) FROM {nodes}"))?;
        until("the other nodes are connected", WITHIN, || {
            Ok((boss.one(&format!("SELECT count(*) FROM {nodes}"))? == "2").then_some(()))
        })
    };
    let checked = checked();
    boss.run("SELECT mtm.resume()")?;
    checked?;
    drop((before, boss));
    all_are_online(a)?;
    a.run(1, "DROP ROLE names_user").map(drop)
}

/// On a node that lacks what the others commit, only `mtm_admin` reads.
fn nothing_old_is_read(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE names_reader LOGIN; GRANT pg_read_all_data TO names_reader")?;
    let sessions = NAMES.map(|name| (name, open(a, 3, "names_reader", "psql")));
    let others = [a.cluster.node(1)?, a.cluster.node(2)?];
    others.iter().for_each(|node| node.freeze());
    let checked = || -> Result<()> {
        until("node 3 is alone", WITHIN, || {
            let refused = open(a, 3, "names_reader", "psql")?.err();
            Ok(refused.filter(|error| error.state == "57P03"))
        })?;
        for (name, session) in sessions {
            let session = session??;
            session.run(&format!("SET application_name = {name}"))?;
            let refused = session.refused("SELECT count(*) FROM pg_class")?;
            ensure!(refused.state == "57P03", "{name}: {refused}");
            let refused = open(a, 3, "names_reader", name)?.err().context(name)?;
            ensure!(refused.state == "57P03", "{name}: {refused}");
        }
        open(a, 3, "names_reader", "mtm_admin")??.run("SELECT count(*) FROM pg_class")?;
        Ok(())
    };
    let checked = checked();
    others.iter().for_each(|node| node.thaw());
    checked?;
    all_are_online(a)?;
    a.run(1, "DROP ROLE names_reader").map(drop)
}

/// Who may replicate can use SQL on such a connection. What he writes there is on all nodes.
fn writes_for_replication_travel(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE names_copier LOGIN REPLICATION; CREATE TABLE names_copied(id int PRIMARY KEY);
         GRANT INSERT ON names_copied TO names_copier",
    )?;
    for (row, name) in NAMES.iter().enumerate() {
        let mut psql = client("psql");
        psql.arg("-X").arg(conninfo(a, 1, "names_copier", name)? + " replication=database");
        psql.args(["-v", "ON_ERROR_STOP=1", "-c"]);
        psql.arg(format!("INSERT INTO names_copied VALUES ({row})"));
        said_by(psql, "psql")?;
    }
    a.expect("SELECT count(*) FROM names_copied", &NAMES.len().to_string())?;
    a.run(1, "DROP OWNED BY names_copier; DROP ROLE names_copier").map(drop)
}

/// `pg_stat_activity` shows it only when it is over.
fn a_slow_login_is_counted(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let boss = admin(a, 3)?;
    let counts = |clients: &str| {
        until(&format!("{clients} clients are counted"), WITHIN, || {
            Ok((boss.one("SELECT mtm.drain(false)")? == clients).then_some(()))
        })
    };
    let logs_in = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE classid = 'pg_database'::regclass \
         AND (SELECT count(*) FROM pg_stat_activity AS a WHERE a.pid = pg_locks.pid AND datid IS NOT NULL) = 0";
    let checked = || -> Result<()> {
        counts("0")?;
        let mut psql = client("psql");
        psql.args(["-X", "-c", "", &a.cluster.node(3)?.conninfo()]);
        let mut slow = psql
            .env("PGOPTIONS", "-c post_auth_delay=300")
            .stderr(std::process::Stdio::null())
            .spawn()?;
        let counted = counts("1");
        until("the login is ended", WITHIN, || {
            boss.run(logs_in)?;
            Ok(slow.try_wait()?)
        })?;
        counted.and_then(|()| counts("0"))
    };
    let checked = checked();
    boss.run("SELECT mtm.resume()")?;
    checked
}

/// The owner of a database may name one that is not there.
fn no_library_locks_administrators_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let boss = admin(a, 3)?;
    let database = boss.one("SELECT current_database()")?;
    boss.run(&format!("ALTER DATABASE {database} SET local_preload_libraries = missing"))?;
    let second = admin(a, 3).map(drop);
    boss.run(&format!("ALTER DATABASE {database} RESET local_preload_libraries"))?;
    second
}
