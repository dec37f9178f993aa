//! `mtm.init_cluster()` says everything that is wrong at once, leaves nothing behind, and works
//! when it is mended. On servers of its own, beside the cluster.

use super::arena::Arena;
use super::checks;
use super::mtmctl::mtmctl;
use crate::artefacts::stage_mtmctl;
use crate::cluster::{Kind, create_database};
use crate::host::give_to_server;
use crate::server::{DATABASE, Server, free_ports, succeed};
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

checks!("settings":
    extension_wants_to_be_preloaded,
    every_wrong_setting_at_once,
    written_by_mtmctl,
    peers_that_cannot_be_nodes,
    views_and_members_that_differ,
    databases_that_differ,
    writers_meanwhile,
    undone_when_it_fails_late,
    shortfalls_at_start_are_logged,
    a_node_without_workers_leaves,
);

type Settings<'a> = &'a [(&'a str, &'a str)];

/// Three servers that are no cluster yet; gone when dropped.
pub(super) struct Trio {
    pub(super) servers: Vec<Server>,
    dir: PathBuf,
}

impl Drop for Trio {
    fn drop(&mut self) {
        for server in &self.servers {
            let _ = server.discard();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Trio {
    /// Starts them with these settings on top of the right ones.
    pub(super) fn start(a: &Arena, extra: [Settings<'_>; 3]) -> Result<Self> {
        let dir = a.cluster.dir.join("others");
        std::fs::create_dir_all(&dir)?;
        give_to_server(&dir)?;
        let port = free_ports(a.cluster.node(1)?.port + 5, 3, false)?;
        let place = |(id, port): (usize, u16)| Server::new(id, &dir.join(id.to_string()), port);
        let servers = (1..=3).zip(port..).map(place).collect();
        let trio = Self { servers, dir };
        let first = &trio.servers[0];
        first.initdb()?;
        for server in &trio.servers[1..] {
            server.make_home()?;
            let mut copy = Command::new("cp");
            copy.arg("-a").arg(&first.data).arg(&server.data);
            succeed(copy, "cp")?;
        }
        for (server, extra) in trio.servers.iter().zip(extra) {
            server.configure(&a.cluster.node_settings(server)?)?;
            configure(server, extra)?;
            server.start()?;
            create_database(server)?;
        }
        Ok(trio)
    }

    pub(super) fn on(&self, id: usize) -> Result<Session> {
        Ok(self.servers[id - 1].connect()?.patience(Duration::from_secs(60)))
    }

    /// Gives a server's database to an ordinary role, and opens a session of that.
    fn owner(&self, id: usize) -> Result<Session> {
        self.on(id)?
            .run(&format!("CREATE ROLE own LOGIN; ALTER DATABASE {DATABASE} OWNER TO own"))?;
        Ok(Session::open(&format!("{} user=own", self.servers[id - 1].conninfo()))?)
    }

    fn mend(&self, id: usize, settings: Settings<'_>) -> Result<()> {
        let server = &self.servers[id - 1];
        configure(server, settings)?;
        server.stop()?;
        server.start()
    }

    pub(super) fn peers(&self) -> Vec<String> {
        self.servers[1..].iter().map(Server::conninfo).collect()
    }

    pub(super) fn init(&self, peers: &[String]) -> Result<(), SqlError> {
        let session = self.servers[0].connect()?.patience(Duration::from_secs(60));
        session
            .run("SET client_min_messages = warning; CREATE EXTENSION IF NOT EXISTS multimaster")?;
        session.run(&call(&self.servers[0].conninfo(), peers)).map(drop)
    }

    fn refused(&self, peers: &[String]) -> Result<SqlError> {
        match self.init(peers) {
            Ok(()) => anyhow::bail!("a cluster was made of servers that cannot be one"),
            Err(error) => Ok(error),
        }
    }

    /// There is no trace of the attempt on any server that runs.
    fn nothing_left(&self) -> Result<()> {
        for server in &self.servers {
            let session = server.connect_as(DATABASE, "mtm_admin")?;
            let left = session.one(
                "SELECT (SELECT count(*) FROM pg_replication_slots) || ' slots, ' ||
                        (SELECT count(*) FROM pg_ls_dir('.') f WHERE f LIKE 'multimaster%') || ' files, ' ||
                        (SELECT count(*) FROM pg_prepared_xacts) || ' prepared'",
            )?;
            ensure!(left == "0 slots, 0 files, 0 prepared", "server {}: {left}", server.id);
            let extension =
                session.one("SELECT count(*) FROM pg_extension WHERE extname = 'multimaster'")?;
            ensure!(server.id == 1 || extension == "0", "server {} kept the extension", server.id);
        }
        Ok(())
    }

    /// A cluster is made, and writes travel.
    pub(super) fn works(&self) -> Result<()> {
        self.init(&self.peers()).context("a second init")?;
        for server in &self.servers {
            until("the node is online", Duration::from_secs(60), || {
                let status = server.connect()?.one("SELECT status FROM mtm.status()")?;
                Ok((status == "online").then_some(()))
            })?;
        }
        self.on(2)?.run("CREATE TABLE proof(id serial PRIMARY KEY, v int)")?;
        for server in &self.servers {
            server.connect()?.run("INSERT INTO proof(v) VALUES (1)")?;
        }
        let count = self.on(3)?.one("SELECT count(*) FROM proof")?;
        ensure!(count == "3", "{count} of 3 rows arrived");
        Ok(())
    }
}

/// A minor release from before it would not start with this setting.
const PLUGINS: &str = "output_plugin_libraries";

fn configure(server: &Server, settings: Settings<'_>) -> Result<()> {
    let mut known = Vec::new();
    for &(name, value) in settings {
        if name != PLUGINS || server.configured(PLUGINS)?.is_some() {
            known.push((name.to_owned(), value.to_owned()));
        }
    }
    server.configure(&known)
}

fn call(own: &str, peers: &[String]) -> String {
    let peers: Vec<_> = peers.iter().map(|peer| format!("'{peer}'")).collect();
    format!("SELECT mtm.init_cluster('{own}', ARRAY[{}]::text[])", peers.join(", "))
}

/// All of these are in the error's detail.
fn says(error: &SqlError, parts: &[&str]) -> Result<()> {
    for part in parts {
        ensure!(error.detail.contains(part), "no word of {part:?} in {error}\n{}", error.detail);
    }
    Ok(())
}

fn skip(a: &Arena) -> bool {
    a.cluster.kind != Kind::Multimaster
}

fn extension_wants_to_be_preloaded(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[("shared_preload_libraries", "")], &[], &[]])?;
    let error = trio.on(1)?.refused("CREATE EXTENSION multimaster")?;
    ensure!(
        error.message.contains("shared_preload_libraries") && error.hint.contains("restart"),
        "{error}"
    );
    trio.mend(1, &[("shared_preload_libraries", "multimaster")])?;
    trio.on(1)?.run("CREATE EXTENSION multimaster")?;
    // The library is gone again, the extension is not: no crash, the same hint.
    trio.mend(1, &[("shared_preload_libraries", "")])?;
    for query in
        ["SELECT * FROM mtm.status()", "SELECT * FROM mtm.nodes()", "SELECT mtm.alter_sequences()"]
    {
        let error = trio.on(1)?.refused(query)?;
        ensure!(error.hint.contains("shared_preload_libraries"), "{query}: {error}");
    }
    trio.on(1)?.run("DROP EXTENSION multimaster")?;
    Ok(())
}

fn every_wrong_setting_at_once(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let wrong: Settings<'_> = &[
        ("wal_level", "replica"),
        ("max_prepared_transactions", "7"),
        ("max_worker_processes", "8"),
        ("max_wal_senders", "2"),
        ("max_replication_slots", "1"),
        ("output_plugin_libraries", "pgoutput"),
        ("max_slot_wal_keep_size", "1GB"),
        ("multimaster.referee_connstring", "host=referee dbname=postgres"),
    ];
    let unloaded: Settings<'_> = &[
        ("shared_preload_libraries", "auto_explain"),
        ("wal_level", "minimal"),
        ("max_wal_senders", "0"),
    ];
    let trio = Trio::start(a, [&[("max_worker_processes", "207")], wrong, unloaded])?;
    let error = trio.refused(&trio.peers())?;
    ensure!(error.state == "55000" && error.message.contains("nothing was changed"), "{error}");
    says(
        &error,
        &[
            "node 1: max_worker_processes is 207, must be at least 208",
            "node 2: wal_level is \"replica\", must be \"logical\"",
            "node 2: max_prepared_transactions is 7, must be at least 200",
            "node 2: max_worker_processes is 8, must be at least 208",
            "node 2: max_wal_senders is 2, must be at least 3",
            "node 2: max_replication_slots is 1, must be at least 3",
            "node 2: multimaster.referee_connstring is set, must be empty",
            "node 3: shared_preload_libraries is \"auto_explain\", must list multimaster first: \"multimaster, auto_explain\"",
            "node 3: wal_level is \"minimal\"",
            "node 3: max_wal_senders is 0",
        ],
    )?;
    if trio.servers[1].configured(PLUGINS)?.is_some() {
        let plugins = "node 2: output_plugin_libraries is \"pgoutput\", must list multimaster: \"pgoutput, multimaster\"";
        says(&error, &[plugins])?;
    }
    ensure!(error.hint.contains("restart") && error.hint.contains("again"), "{}", error.hint);
    trio.nothing_left()?;
    trio.mend(1, &[("max_worker_processes", "208")])?;
    let right: Settings<'_> = &[
        ("wal_level", "logical"),
        ("max_prepared_transactions", "200"),
        ("max_worker_processes", "208"),
        ("max_wal_senders", "3"),
        ("max_replication_slots", "3"),
        ("output_plugin_libraries", "pgoutput, multimaster"),
        ("multimaster.referee_connstring", ""),
    ];
    trio.mend(2, right)?;
    trio.mend(
        3,
        &[
            ("shared_preload_libraries", "multimaster, auto_explain"),
            ("wal_level", "logical"),
            ("max_wal_senders", "3"),
        ],
    )?;
    trio.works()
}

/// What `mtmctl check` writes suffices.
fn written_by_mtmctl(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let wrong: Settings<'_> = &[
        ("shared_preload_libraries", "auto_explain"),
        ("wal_level", "replica"),
        ("max_prepared_transactions", "7"),
        ("output_plugin_libraries", "pgoutput"),
    ];
    let trio = Trio::start(a, [&[], wrong, &[]])?;
    let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
    let conninfos: Vec<_> = trio.servers.iter().map(Server::conninfo).collect();
    let check = |more: &[&str]| {
        let named = conninfos.iter().map(String::as_str);
        let arguments: Vec<_> =
            ["check"].into_iter().chain(named).chain(more.iter().copied()).collect();
        mtmctl(&tool, &arguments).map(|(code, said)| (code == Some(0), said))
    };
    let (fine, said) = check(&[])?;
    let parts = [
        "wal_level is \"replica\", must be \"logical\"",
        "    shared_preload_libraries = 'multimaster, auto_explain'",
        "1 of 3 servers cannot be nodes yet",
    ];
    ensure!(!fine && parts.iter().all(|part| said.contains(part)), "{said}");
    let (written, said) = check(&["--apply"])?;
    ensure!(written && said.contains("restart the server"), "{said}");
    trio.mend(2, &[])?;
    let (fine, said) = check(&[])?;
    ensure!(fine, "{said}");
    trio.works()
}

pub(super) fn replace_hba(server: &Server, text: &str) -> Result<()> {
    std::fs::write(server.data.join("pg_hba.conf"), text)?;
    server.connect_as(DATABASE, "mtm_admin")?.run("SELECT pg_reload_conf()")?;
    Ok(())
}

fn peers_that_cannot_be_nodes(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    let [two, three] = [1, 2].map(|i| trio.servers[i].conninfo());
    let own = trio.servers[0].conninfo();
    // One of a kind each, all in one message.
    let nobody = "host=127.0.0.1 port=1 dbname=mtm user=mtm".to_owned();
    let member = a.cluster.node(1)?.conninfo();
    trio.on(2)?.run("CREATE ROLE plain LOGIN")?;
    let plain = two.replace("user=mtm", "user=plain");
    let nowhere = two.replace("dbname=mtm", "dbname=nowhere");
    let twice = three.replace("dbname=mtm", "dbname=postgres");
    let all = [nobody, member, plain, nowhere, three.clone(), twice, own.clone()];
    let error = trio.refused(&all)?;
    says(
        &error,
        &[
            "node 2: connection to server at \"127.0.0.1\", port 1 failed",
            "node 3: it belongs to a cluster already",
            "node 4: user \"plain\" must be a superuser",
            "database \"nowhere\" does not exist",
            "node 6 and node 7 are the same server",
            "node 1 and node 8 are the same server",
        ],
    )?;
    ensure!(error.hint.contains("mtm.drop_node()"), "{}", error.hint);
    trio.nothing_left()?;
    // How many.
    let session = trio.on(1)?;
    let many: Vec<_> = (0..16).map(|_| two.clone()).collect();
    let error = session.refused(&call(&own, &many))?;
    ensure!(error.message.contains("1 to 16 nodes, not 17") && error.state == "22023", "{error}");
    for id in [-1, 0, 3, 17, 300] {
        let sql = format!("SELECT mtm.prepare_node('1', {id}, ARRAY['a', 'b'])");
        let error = session.refused(&sql)?;
        ensure!(error.message.contains("out of range"), "node {id}: {error}");
    }
    // The first argument must be this node.
    let error = session.refused(&call(&two, core::slice::from_ref(&three)))?;
    says(&error, &["my_conninfo does not lead to this server"])?;
    wrong_password(&trio)?;
    no_way_between_peers(&trio)?;
    trio.works()
}

/// Rows of materialized views count, and those of tables that their owner has added to an extension.
fn views_and_members_that_differ(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    for id in 1..=3 {
        trio.owner(id)?.run(&format!(
            "CREATE EXTENSION hstore; CREATE TABLE member AS SELECT {id} AS id;
             ALTER EXTENSION hstore ADD TABLE member;
             CREATE MATERIALIZED VIEW ports AS SELECT inet_server_port()"
        ))?;
    }
    trio.on(3)?.run("CREATE TABLE more(); ALTER EXTENSION hstore ADD TABLE more")?;
    says(
        &trio.refused(&trio.peers())?,
        &[
            "table public.member has other rows on node 2",
            "table public.ports has other rows on node 2",
            "table public.more has rows to compare on node 3 and not on node 1",
        ],
    )
}

/// What would make the first write fail, or nodes differ for ever, is said at once.
fn databases_that_differ(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    const SAME: &str = "CREATE TYPE mood AS ENUM ('good', 'bad');
         CREATE TABLE \"My table\"(t text, id int PRIMARY KEY, at timestamptz);
         INSERT INTO \"My table\" VALUES ('a', 1, '2026-01-01 00:00 UTC'), (NULL, 2, NULL)";
    for id in 1..=3 {
        trio.on(id)?.run(SAME)?;
    }
    let refused = |parts: &[&str]| {
        let error = trio.refused(&trio.peers())?;
        ensure!(error.hint.contains("mtmctl join"), "{}", error.hint);
        says(&error, parts)?;
        trio.nothing_left()
    };
    trio.on(2)?.run("ALTER TYPE mood ADD VALUE 'so so'; CREATE TABLE more(id int PRIMARY KEY)")?;
    trio.on(3)?.run("ALTER TABLE \"My table\" ALTER id TYPE bigint; CREATE SCHEMA s")?;
    refused(&[
        "type public.mood is defined differently on node 1 and node 2",
        "table public.more is on node 2 and not on node 1",
        "column public.\"My table\".id is defined differently on node 1 and node 3: integer on node 1, bigint on node 3",
        "schema s is on node 3 and not on node 1",
    ])?;
    trio.on(2)?.run("DROP TABLE more; DROP TYPE mood; CREATE TYPE mood AS ENUM ('good', 'bad')")?;
    trio.on(3)?.run("ALTER TABLE \"My table\" ALTER id TYPE int; DROP SCHEMA s")?;
    trio.on(2)?.run("CREATE INDEX by_t ON \"My table\"(t)")?;
    trio.on(3)?.run("GRANT SELECT ON \"My table\" TO PUBLIC")?;
    refused(&[
        "index public.by_t is on node 2 and not on node 1: CREATE INDEX by_t ON public.\"My table\" USING btree (t); \
         mended there with DROP INDEX public.by_t",
        "grant to PUBLIC on table public.\"My table\" is on node 3 and not on node 1: SELECT; \
         mended there with REVOKE ALL ON TABLE public.\"My table\" FROM PUBLIC",
    ])?;
    trio.on(2)?.run("DROP INDEX by_t")?;
    trio.on(3)?.run("REVOKE ALL ON \"My table\" FROM PUBLIC")?;
    trio.on(2)?.run("UPDATE \"My table\" SET t = 'b' WHERE id = 1")?;
    trio.on(3)?.run("DELETE FROM \"My table\" WHERE id = 2")?;
    trio.on(2)?.run("SELECT lo_from_bytea(20000, 'of node 2')")?;
    refused(&[
        "table public.\"My table\" has other rows on node 2 than on node 1",
        "table public.\"My table\" has 2 rows on node 1 and 1 on node 3",
        "large objects are not the same on node 2 and on node 1",
    ])?;
    trio.on(2)?.run("SELECT lo_unlink(20000)")?;
    trio.on(2)?.run("UPDATE \"My table\" SET t = 'a' WHERE id = 1")?;
    trio.on(3)?.run("INSERT INTO \"My table\" VALUES (NULL, 2, NULL)")?;
    for id in 1..=3 {
        trio.on(id)?.run("SELECT lo_create(20001), lo_create(20002); REVOKE ALL ON LARGE OBJECT 20002 FROM CURRENT_USER")?;
    }
    trio.on(2)?.run("ALTER LARGE OBJECT 20002 OWNER TO pg_monitor")?;
    trio.on(3)?.run("GRANT SELECT ON LARGE OBJECT 20001 TO PUBLIC")?;
    refused(&[
        "large objects are not the same on node 2",
        "large objects are not the same on node 3",
    ])?;
    trio.on(2)?.run("ALTER LARGE OBJECT 20002 OWNER TO CURRENT_USER")?;
    trio.on(3)?.run("REVOKE SELECT ON LARGE OBJECT 20001 FROM PUBLIC")?;
    // From node 2 his functions would have the rights that he has on node 3.
    trio.on(2)?.run("CREATE ROLE app LOGIN")?;
    for more in ["SUPERUSER", "BYPASSRLS", "IN ROLE pg_read_all_data"] {
        trio.on(3)?.run(&format!("CREATE ROLE app {more}"))?;
        refused(&["role app would gain rights", &format!("{more} on node 3")])?;
        trio.on(3)?.run("DROP ROLE app")?;
    }
    trio.on(3)?.run("CREATE ROLE app")?;
    for (what, whom) in [
        ("EXECUTE ON FUNCTION pg_read_file(text)", "app"),
        ("SELECT (rolpassword) ON pg_authid", "PUBLIC"),
    ] {
        trio.on(3)?.run(&format!("GRANT {what} TO {whom}"))?;
        refused(&[&format!("role {whom} would gain rights")])?;
        trio.on(3)?.run(&format!("REVOKE {what} FROM {whom}"))?;
    }
    trio.on(3)?.run(
        "ALTER FUNCTION pg_sleep OWNER TO app; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC",
    )?;
    refused(&["owner of pg_catalog.pg_sleep", "denied USAGE on plpgsql"])?;
    trio.on(3)?.run(
        "ALTER FUNCTION pg_sleep OWNER TO CURRENT_USER; GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC",
    )?;
    trio.on(3)?.run("REVOKE SELECT (subname) ON pg_subscription FROM PUBLIC")?;
    refused(&["denied SELECT on pg_catalog.pg_subscription.subname"])?;
    trio.on(3)?.run("GRANT SELECT (subname) ON pg_subscription TO PUBLIC; ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO app")?;
    for id in 1..=3 {
        trio.on(id)?.run("CREATE EXTENSION dblink SCHEMA public")?;
    }
    trio.on(3)?.run("ALTER DEFAULT PRIVILEGES REVOKE ALL ON FUNCTIONS FROM app")?;
    refused(&["granted EXECUTE on public.dblink_connect_u"])?;
    trio.on(3)?
        .run("DROP EXTENSION dblink; CREATE EXTENSION dblink SCHEMA public; DROP ROLE app")?;
    trio.on(2)?.run("DROP ROLE app")?;
    trio.works()
}

/// What is committed before the comparison is found, and nothing is committed between that and the cluster.
fn writers_meanwhile(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    for id in 1..=3 {
        trio.on(id)?.run(&format!(
            "CREATE ROLE writer LOGIN; CREATE TABLE t(id int PRIMARY KEY); CREATE TABLE keyless();
             GRANT ALL ON t, keyless TO writer; GRANT CREATE ON DATABASE {DATABASE} TO writer;
             SET ROLE writer; SELECT lo_from_bytea(70003, 'same')"
        ))?;
    }
    let open = || Session::open(&format!("{} user=writer", trio.servers[1].conninfo()));
    let (writer, reader, watcher, first) = (open()?, open()?, trio.on(2)?, trio.on(1)?);
    first.run("CREATE EXTENSION multimaster")?;
    let init = call(&trio.servers[0].conninfo(), &trio.peers());
    let sees = |what: &str| {
        let query = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_admin' AND ({what})"
        );
        until(what, Duration::from_secs(30), || Ok((watcher.one(&query)? != "0").then_some(())))
    };

    let pid = writer.backend()?;
    writer.run("BEGIN; INSERT INTO t VALUES (1)")?;
    let (made, committed) = Arena::both(
        || first.run(&init),
        || {
            sees(
                "wait_event_type = 'Lock' OR query ~ 'backend_xid' AND query_start > backend_start + '2 s'",
            )?;
            anyhow::Ok(writer.run("COMMIT")?)
        },
    );
    committed?;
    says(
        &made.err().context("a cluster was made of databases that differ")?,
        &["public.t has 0 rows"],
    )?;
    let said = first.notices().concat();
    ensure!(said.contains(&format!("process {pid}")), "it has not said for whom it waits: {said}");
    writer.run("DELETE FROM t")?;

    // The table without a key is altered after the comparison.
    reader.run("BEGIN; LOCK TABLE keyless IN SHARE MODE")?;
    let early = open()?;
    early.run("BEGIN; DECLARE c CURSOR FOR SELECT lo_put(70003, 0, 'DIFF')")?;
    let (made, refused) = Arena::both(
        || first.run(&init),
        || {
            sees("wait_event = 'relation'")?;
            let refused =
                ["INSERT INTO t VALUES (2)", "CREATE SCHEMA s"].map(|sql| writer.refused(sql));
            let elsewhere =
                trio.servers[1].connect_as("postgres", "xtask")?.refused("CREATE ROLE late");
            writer.run("SELECT FROM t")?;
            reader.run("COMMIT")?;
            refused.into_iter().chain([elsewhere]).collect::<Result<Vec<_>>>()
        },
    );
    ensure!(refused?.iter().all(|error| error.state == "57P03"), "refused for another reason");
    made?;
    until("the same session writes on all nodes", Duration::from_secs(60), || {
        Ok(writer.run("INSERT INTO t VALUES (3)").ok())
    })?;
    let refused = early.refused("FETCH c; COMMIT")?;
    ensure!(refused.state == "40001", "{refused}");
    Ok(())
}

fn wrong_password(trio: &Trio) -> Result<()> {
    let server = &trio.servers[1];
    trio.on(2)?.run("CREATE ROLE secret SUPERUSER LOGIN PASSWORD 'right'")?;
    replace_hba(
        server,
        "host all secret 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\nhost replication all 127.0.0.1/32 trust\n",
    )?;
    let with = |password: &str| {
        let conninfo = server.conninfo().replace("user=mtm", "user=secret") + password;
        [conninfo, trio.servers[2].conninfo()]
    };
    let error = trio.refused(&with(" password=wrong"))?;
    says(&error, &["node 2:", "password authentication failed for user \"secret\""])?;
    ensure!(
        error.hint.contains("pg_hba.conf") && error.hint.contains("password"),
        "{}",
        error.hint
    );
    let error = trio.refused(&with(""))?;
    says(&error, &["node 2:", "no password supplied"])?;
    trio.nothing_left()
}

/// A node cannot reach another one, which node 1 can.
fn no_way_between_peers(trio: &Trio) -> Result<()> {
    let server = &trio.servers[2];
    // Only node 1 has the password for node 3: a relative name is one in the data directory.
    trio.on(3)?.run("CREATE ROLE secret SUPERUSER LOGIN PASSWORD 'right'")?;
    replace_hba(
        server,
        "host all secret 127.0.0.1/32 scram-sha-256\nhost replication secret 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\nhost replication all 127.0.0.1/32 trust\n",
    )?;
    let passwords = trio.servers[0].data.join("passwords");
    std::fs::write(&passwords, "*:*:*:secret:right\n")?;
    std::fs::set_permissions(&passwords, std::fs::Permissions::from_mode(0o600))?;
    give_to_server(&passwords)?;
    let third = server.conninfo().replace("user=mtm", "user=secret passfile=passwords");
    let error = trio.refused(&[trio.servers[1].conninfo(), third])?;
    says(&error, &["from node 2 to node 3:", "no password supplied"])?;
    trio.nothing_left()
}

/// One node fails in the middle of the last preparations: nothing remains, a second attempt works.
fn undone_when_it_fails_late(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    for id in [1, 2, 3] {
        trio.on(id)?.run("CREATE TABLE old(id serial, v int); INSERT INTO old(v) VALUES (1), (2); CREATE SEQUENCE fine START 7")?;
    }
    // No step of three nodes fits into this one.
    for id in [1, 2, 3] {
        trio.on(id)?.run("CREATE SEQUENCE wide INCREMENT 6000000000000000000")?;
    }
    let sequences = "SELECT string_agg(format('%s %s %s %s', sequencename, start_value, increment_by, last_value), ',' ORDER BY 1) FROM pg_sequences";
    let before = trio.on(2)?.one(sequences)?;
    let error = trio.refused(&trio.peers())?;
    says(&error, &["node 1: sequence \"wide\" cannot be shared"])?;
    trio.nothing_left()?;
    ensure!(trio.on(2)?.one(sequences)? == before, "sequences of server 2 were changed");
    for id in 1..=3 {
        trio.on(id)?.run("DROP SEQUENCE wide")?;
    }
    // Cancelled while a slot waits for a transaction of somebody else.
    let busy = trio.on(2)?;
    busy.run("BEGIN; INSERT INTO old(v) VALUES (3)")?;
    let session = trio.on(1)?;
    session.run("SET statement_timeout = '2s'")?;
    let error = session.refused(&call(&trio.servers[0].conninfo(), &trio.peers()))?;
    ensure!(error.state == "57014", "{error}");
    busy.run("ROLLBACK")?;
    trio.nothing_left()?;
    trio.works()?;
    // Tables that were there before have an identity of rows now.
    trio.on(1)?.run(
        "UPDATE old SET v = v + 10; DELETE FROM old WHERE v = 12; INSERT INTO old(v) VALUES (5)",
    )?;
    for id in [1, 2, 3] {
        let rows = trio.on(id)?.one("SELECT string_agg(v::text, ',' ORDER BY v) FROM old")?;
        ensure!(rows == "5,11", "server {id} has {rows}");
    }
    let error = trio.on(2)?.refused("SELECT mtm.unconfigure_node()")?;
    ensure!(error.hint.contains("mtm.drop_node()"), "{error}");
    // It is a cluster now, so a third attempt is refused.
    let error = trio.refused(&trio.peers())?;
    says(
        &error,
        &[
            "node 1: it belongs to a cluster",
            "node 2: it belongs to a cluster",
            "node 3: it belongs",
        ],
    )
}

/// It can apply small changes by itself, and nothing else.
fn a_node_without_workers_leaves(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    trio.works()?;
    let within = Duration::from_secs(60);
    let members = "SELECT array_length(gen_members, 1) FROM mtm.status()";
    trio.servers[2].stop()?;
    until("node 3 is left out", within, || Ok((trio.on(1)?.one(members)? == "2").then_some(())))?;
    trio.mend(3, &[("max_worker_processes", "8")])?;
    until("node 3 is back", within, || Ok((trio.on(1)?.one(members)? == "3").then_some(())))?;
    let mut number = 0;
    // Small changes, which it still applies, are no sign that it is well.
    let session = trio.on(2)?;
    until("node 3 leaves, and the others change the schema", within, || {
        number += 1;
        let _ = session.run("UPDATE proof SET v = v + 1 WHERE id = 1");
        let session = trio.on(1)?;
        let made = session.run(&format!("CREATE TABLE more_{number}(id int PRIMARY KEY)")).is_ok();
        Ok((made && session.one(members)? == "2").then_some(()))
    })?;
    let log = trio.servers[2].log_tail(400);
    ensure!(log.contains("max_worker_processes is too low"), "node 3 does not say why: {log}");
    ensure!(!log.contains("PANIC"), "node 3 has crashed");
    Ok(())
}

fn shortfalls_at_start_are_logged(a: &Arena) -> Result<()> {
    if skip(a) {
        return Ok(());
    }
    let trio = Trio::start(a, [&[], &[], &[]])?;
    trio.works()?;
    trio.mend(2, &[("max_worker_processes", "20")])?;
    until("the log names the setting", Duration::from_secs(20), || {
        let log = trio.servers[1].log_tail(100);
        Ok(log.contains("max_worker_processes is 20, must be at least 208").then_some(()))
    })
}
