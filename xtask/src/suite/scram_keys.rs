//! From PostgreSQL 18 on a session keeps the SCRAM keys of its login, and wrappers log in with them for any current user.

use super::arena::Arena;
use super::checks;
use super::settings::{Trio, replace_hba};
use crate::cluster::Kind;
use crate::host::major;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("scram_keys":
    of_the_nodes_serve_no_function,
);

const HBA: &str = "host all nodes 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\nhost replication all 127.0.0.1/32 trust\n";

fn of_the_nodes_serve_no_function(a: &Arena) -> Result<()> {
    if major() < 18 || a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    let as_role = |id: usize, role: &str| {
        format!("{} user={role} password=right", trio.servers[id - 1].conninfo())
    };
    for server in &trio.servers {
        replace_hba(server, HBA)?;
        server.connect()?.run("CREATE ROLE nodes SUPERUSER LOGIN PASSWORD 'right'")?;
    }
    trio.init(&[as_role(2, "nodes"), as_role(3, "nodes")])?;
    for server in &trio.servers {
        until("the node is online", Duration::from_secs(60), || {
            Ok((server.connect()?.one("SELECT status FROM mtm.status()")? == "online")
                .then_some(()))
        })?;
    }
    trio.on(1)?.run(
        "CREATE EXTENSION dblink; CREATE ROLE alice LOGIN; CREATE SCHEMA AUTHORIZATION alice;
         GRANT USAGE ON FOREIGN DATA WRAPPER dblink_fdw TO alice",
    )?;
    let (alice, port) = (Session::open(&as_role(1, "alice"))?, trio.servers[1].port);
    alice.run(&format!(
        "SET search_path = alice; CREATE SERVER two FOREIGN DATA WRAPPER dblink_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{DATABASE}');
         CREATE USER MAPPING FOR PUBLIC SERVER two OPTIONS (user 'nodes', use_scram_passthrough 'true');
         CREATE TABLE t (i int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION logs_in(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE who text; BEGIN
           BEGIN SELECT u INTO who FROM public.dblink('two', 'SELECT current_user') x(u text);
           EXCEPTION WHEN OTHERS THEN RETURN i; END;
           RAISE 'logged in as %', who; END $$"
    ))?;
    alice.run("CREATE INDEX CONCURRENTLY ON t (logs_in(i))")?;
    // A user's own session keeps its keys.
    let own = Session::open(&as_role(2, "nodes"))?;
    own.run("CREATE TABLE later (i serial)")?;
    let error = own.refused("SELECT alice.logs_in(1)")?;
    ensure!(error.message == "logged in as nodes", "{error}");
    Ok(())
}
