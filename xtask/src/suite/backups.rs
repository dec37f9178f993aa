//! Backups, by the commands of docs/backup.md as they stand there. Each server has its settings
//! outside of its data directory, as on Debian.

use super::arena::{Arena, flat};
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use super::load::{Plan, Running, under_load};
use crate::cluster::Cluster;
use crate::host::{as_server, bindir, give_to_server};
use crate::install::steps_in;
use crate::server::{DATABASE, Server, free_ports, said_by};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::time::Duration;

checks!("backups":
    one_node_as_a_server_of_its_own,
    whole_cluster_to_one_moment,
    dumped_and_loaded,
    one_that_is_left_goes_on,
);

const TAKING: &str = "## Taking backups";
const ALONE: &str = "## One node as a server of its own";
const WHOLE: &str = "## The whole cluster";
const DUMP: &str = "## Dump and load";

const PATIENCE: Duration = Duration::from_secs(60);
/// Each transaction of the load writes a row here, too, with a number from a sequence.
const SERIAL: &str = "INSERT INTO b_serial(client) VALUES ($)";
const TABLES: &str = "CREATE TABLE b_rows(id int PRIMARY KEY);
     CREATE TABLE b_serial(id serial PRIMARY KEY, client int)";
/// Other ways to take numbers from a sequence, and a number by hand that would leave none behind it.
const NUMBERED: &str = "CREATE TABLE b_down(id bigint GENERATED ALWAYS AS IDENTITY (INCREMENT -2) PRIMARY KEY, v int);
     CREATE SEQUENCE b_common;
     CREATE DOMAIN b_number AS numeric CHECK (value > 0);
     CREATE TABLE \"b One\"(\"I\" b_number DEFAULT nextval('b_common') PRIMARY KEY, v int);
     CREATE TABLE b_parts(id int DEFAULT nextval('b_common'), v int, PRIMARY KEY (id, v)) PARTITION BY RANGE (v);
     CREATE TABLE b_part PARTITION OF b_parts DEFAULT;
     INSERT INTO b_serial VALUES (2147483647, 0);
     INSERT INTO b_rows VALUES (-1)";
const NUMBERS: [&str; 3] = [
    "INSERT INTO b_down(v) SELECT g FROM generate_series(1, 50) g",
    "INSERT INTO \"b One\"(v) SELECT g FROM generate_series(1, 20) g",
    "INSERT INTO b_parts(v) SELECT 1 FROM generate_series(1, 50) g",
];

/// The commands below a heading of the document.
fn steps(section: &str, count: usize) -> Result<Vec<String>> {
    steps_in("docs/backup.md", section, count)
}

/// Where the document is followed: the nodes it names, and the directory it calls `/backup`.
struct Site<'a> {
    cluster: &'a Cluster,
    backup: PathBuf,
}

impl<'a> Site<'a> {
    fn new(cluster: &'a Cluster) -> Result<Self> {
        let backup = cluster.dir.join("backup");
        let _ = std::fs::remove_dir_all(&backup);
        std::fs::create_dir_all(&backup)?;
        give_to_server(&backup)?;
        Ok(Self { cluster, backup })
    }

    /// Gives the server of a machine its settings.
    fn configure(&self, server: &Server) -> Result<()> {
        server.make_home()?;
        let home = server.data.parent().context("a data directory is in another one")?;
        let _ = std::fs::remove_dir_all(home.join("conf.d"));
        std::fs::create_dir(home.join("conf.d"))?;
        give_to_server(&home.join("conf.d"))?;
        let settings = self.cluster.node_settings(self.cluster.node(1)?)?;
        let port = ("port".to_owned(), server.port.to_string());
        let lines = settings.into_iter().chain([port]);
        let lines =
            lines.map(|(name, value)| format!("{name} = '{}'\n", value.replace('\'', "''")));
        let text = lines.collect::<String>() + "include_dir = 'conf.d'\n";
        Ok(std::fs::write(home.join("postgresql.conf"), text)?)
    }

    /// Those that are installed on the cluster's machines.
    fn programs(&self) -> PathBuf {
        let major = self.cluster.version.split('.').next().unwrap_or_default();
        if major == crate::host::major().to_string() {
            bindir()
        } else {
            PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"))
        }
    }

    /// Runs commands of the document on a server's machine; what they said.
    fn run(&self, on: &Server, commands: &str) -> Result<String> {
        let home = on.data.parent().context("a data directory is in another one")?.display();
        let (data, log) = (on.data.display(), on.log.display());
        let stop = format!("pg_ctl -D {data} -m fast -w stop");
        let settings = format!("'-c config_file={home}/postgresql.conf'");
        let start = format!("pg_ctl -D {data} -l {log} -w -t 60 -o {settings} start");
        let mut text = commands.to_owned();
        for (debian, ours) in [
            ("sudo -u postgres ", ""),
            ("sudo ", ""),
            ("pg_basebackup ", "pg_basebackup --no-sync "),
            ("user=multimaster", "user=mtm"),
            ("(multimaster|", "(mtm|"),
            (" password=secret sslmode=require", ""),
            ("mydb", DATABASE),
            // Before any path of ours is in the text.
            ("/backup", &self.backup.display().to_string()),
            ("/var/lib/postgresql/15/main", &data.to_string()),
            ("/var/lib/postgresql/15", &home.to_string()),
            ("/etc/postgresql/15/main", &home.to_string()),
            ("pg_ctlcluster 15 main restart", &format!("{stop}; {start}")),
            ("pg_ctlcluster 15 main stop", &stop),
            ("pg_ctlcluster 15 main start", &start),
        ] {
            text = text.replace(debian, ours);
        }
        for node in &self.cluster.nodes {
            let address = format!("host=127.0.0.1 port={}", node.port);
            text = text.replace(&format!("host=node{}", node.id), &address);
        }
        let mut command = as_server("/usr/bin/timeout")?;
        command.args(["100", "bash", "-euo", "pipefail", "-c", &text]);
        command.env("PATH", format!("{}:/usr/bin:/bin", self.programs().display()));
        command.env("PGHOST", "127.0.0.1").env("PGPORT", on.port.to_string());
        command.env("PGUSER", DATABASE).env("PGCONNECT_TIMEOUT", "10");
        said_by(command, &text)
    }
}

fn patient(server: &Server) -> Result<Session> {
    Ok(server.connect()?.patience(PATIENCE))
}

/// Every transaction is there as a whole, none is open, and new rows get new numbers.
fn is_sound(server: &Server) -> Result<()> {
    let session = patient(server)?;
    for (what, query, expected) in [
        (
            "whole transactions",
            "SELECT (SELECT count(*) FROM b_rows) = count(*) FROM b_serial",
            "t",
        ),
        ("prepared transactions", "SELECT count(*) FROM pg_prepared_xacts", "0"),
    ] {
        let found = session.one(query)?;
        ensure!(found == expected, "{what}: {found}, expected {expected}");
    }
    let draws = "INSERT INTO b_serial(client) SELECT -1 FROM generate_series(1, 300)";
    session.run(draws).context("new numbers")?;
    session.run("DELETE FROM b_serial WHERE client = -1")?;
    Ok(())
}

/// A backup that is taken while clients write becomes a server of its own, and the cluster does not
/// notice it.
fn one_node_as_a_server_of_its_own(a: &Arena) -> Result<()> {
    a.run(1, TABLES)?;
    a.run(1, NUMBERED)?;
    for sql in NUMBERS {
        a.run(3, sql)?;
    }
    let site = Site::new(&a.cluster)?;
    let port = free_ports(a.cluster.node(3)?.port + 20, 1, false)?;
    let alone = Server::new(9, &a.cluster.dir.join("alone"), port);
    site.configure(&alone)?;
    // Something is there that is replaced.
    std::fs::create_dir(&alone.data)?;
    // Node 1 takes no numbers: it knows only from the rows how far the others are.
    let plan = Plan { before: SERIAL, clients: 1, ..Plan::new("b_rows", &[2, 3]) };
    let generation = "SELECT gen_num FROM mtm.status()";
    let before = a.same(generation)?;
    let tried = under_load(a, &plan, |load| {
        load.goes_on(&[2, 3], 100, GO_ON_WITHIN)?;
        let acknowledged: u64 = a.ask(1, "SELECT count(*) FROM b_rows")?.parse()?;
        site.run(&alone, &steps(TAKING, 3)?[1])?;
        // This machine's server is stopped already.
        let stop = "sudo pg_ctlcluster 15 main stop\n";
        site.run(&alone, steps(ALONE, 1)?[0].trim_start_matches(stop))?;
        let has: u64 = patient(&alone)?.one("SELECT count(*) FROM b_rows")?.parse()?;
        ensure!(has >= acknowledged, "{has} of {acknowledged} rows are in the backup");
        load.goes_on(&[2, 3], 50, GO_ON_WITHIN)
    });
    let sound = tried.and_then(|(report, ())| {
        is_sound(&alone)?;
        for sql in NUMBERS {
            alone.connect()?.run(sql).context(sql)?;
        }
        let last = "SELECT (SELECT min(id) FROM b_down), (SELECT max(id) FROM b_parts)";
        let last = flat(&alone.connect()?.run(last)?);
        ensure!(last == "-399,280", "the last numbers are {last}");
        alone.connect()?.run("DROP EXTENSION multimaster")?;
        report.witness.check(a, "b_rows")
    });
    alone.stop().or_else(|_| alone.kill())?;
    sound?;
    a.run(3, "DROP TABLE b_rows, b_serial, b_down, \"b One\", b_parts; DROP SEQUENCE b_common; DROP DOMAIN b_number")?;
    let after = a.same(generation)?;
    ensure!(before == after, "the cluster went from generation {before} to {after}");
    a.can_write()
}

/// Runs a check in a cluster of its own, which does not outlive it.
pub(super) fn in_own_cluster(
    a: &Arena,
    name: &str,
    check: impl FnOnce(&Arena) -> Result<()>,
) -> Result<()> {
    let mut own = Arena::new(a.cluster.another(name, &[("fsync", "off")])?);
    let result = check(&own);
    own.cluster.stop_all()?;
    result?;
    own.cluster.destroy()
}

/// Back to a moment with a name, then to the end of the base backup.
fn whole_cluster_to_one_moment(a: &Arena) -> Result<()> {
    in_own_cluster(a, "moment", |own| {
        own.run(1, TABLES)?;
        own.run(1, "CREATE TABLE b_marks(what text, node int, PRIMARY KEY (what, node))")?;
        own.run(1, "CREATE ROLE b_client LOGIN; CREATE SEQUENCE b_free")?;
        let site = Site::new(&own.cluster)?;
        own.cluster.each(|node| site.configure(node))?;
        let acknowledged = save(own, &site)?;
        let marks = "SELECT what, count(*) FROM b_marks GROUP BY 1 ORDER BY 1";
        let steps = steps(WHOLE, 7)?;
        put_back(own, &site, &steps)?;
        own.expect(marks, "0 user,1;1 saved,3;2 before,3")?;
        own.expect(&format!("SELECT count(*) >= {acknowledged} FROM b_rows"), "t")?;
        // No log is needed for that.
        let mut steps = steps;
        let (moment, end) =
            ("recovery_target_name = 'before the upgrade'", "recovery_target = 'immediate'");
        ensure!(steps[1].contains(moment), "{}", steps[1]);
        steps[1] = steps[1].replace(moment, end);
        let log = site.backup.join("log");
        std::fs::remove_dir_all(&log)?;
        std::fs::create_dir(&log)?;
        give_to_server(&log)?;
        put_back(own, &site, &steps)?;
        own.expect(marks, "0 user,1;1 saved,3")
    })
}

/// It holds a lock on a sequence, on the node that is saved.
const PREPARED: &str =
    "BEGIN; INSERT INTO b_marks VALUES ('0 user', 0); INSERT INTO b_rows VALUES (-1);
     INSERT INTO b_serial(client) VALUES (0); PREPARE TRANSACTION 'user-b'";

/// Takes a base backup and names a moment, while clients write on all nodes. How many rows another
/// node had just before.
fn save(own: &Arena, site: &Site<'_>) -> Result<String> {
    let one = own.cluster.node(1)?;
    let taking = steps(TAKING, 3)?;
    site.run(one, &taking[0])?;
    all_online(own)?;
    let mark = |what: &str| -> Result<()> {
        own.ids().into_iter().try_for_each(|id| {
            own.run(id, &format!("INSERT INTO b_marks VALUES ('{what}', {id})")).map(drop)
        })
    };
    let plan = Plan { before: SERIAL, clients: 1, ..Plan::new("b_rows", &[1, 2, 3]) };
    let (_, acknowledged) = under_load(own, &plan, |load: &Running| {
        load.goes_on(&[2, 3], 100, GO_ON_WITHIN)?;
        // The document says how what is in no row gets into the backup.
        own.run(3, "SELECT nextval('b_free') FROM generate_series(1, 100)")?;
        own.run(2, "SELECT mtm.alter_sequences()")?;
        own.run(1, PREPARED)?;
        mark("1 saved")?;
        site.run(one, &taking[1])?;
        mark("2 before")?;
        let acknowledged = own.ask(3, "SELECT count(*) FROM b_rows")?;
        site.run(one, &taking[2])?;
        mark("3 after")?;
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        Ok(acknowledged)
    })?;
    told_of_failing_archives(own)?;
    Ok(acknowledged)
}

/// A backup whose log is not kept any more ends there: people are told.
fn told_of_failing_archives(own: &Arena) -> Result<()> {
    let says = |wanted: bool| {
        until(&format!("mtm.health() says that archiving fails: {wanted}"), PATIENCE, || {
            let said = flat(&own.run(2, "SELECT node_id, level, problem FROM mtm.health()")?);
            Ok((said.contains("1,warning,archiving fails") == wanted).then_some(()))
        })
    };
    says(false)?;
    own.run(1, "ALTER SYSTEM SET archive_command = 'false'")?;
    own.run(1, "SELECT pg_reload_conf()")?;
    own.run(1, "SELECT pg_switch_wal()")?;
    says(true)?;
    own.run(1, "ALTER SYSTEM RESET archive_command")?;
    own.run(1, "SELECT pg_reload_conf()")?;
    says(false)
}

/// Two of three nodes are lost for good.
fn one_that_is_left_goes_on(a: &Arena) -> Result<()> {
    in_own_cluster(a, "left", |own| {
        own.run(
            3,
            "CREATE TABLE b_left(id serial PRIMARY KEY, v int); INSERT INTO b_left(v) VALUES (1)",
        )?;
        for id in [2, 3] {
            own.cluster.node(id)?.kill()?;
        }
        let one = own.cluster.node(1)?;
        let manual = "## When most nodes are lost";
        until("the node that is left says where help is", PATIENCE, || {
            let session = one.connect_as(DATABASE, "mtm_admin")?;
            let advice = session.run("SELECT advice FROM mtm.node_health()")?;
            Ok(flat(&advice).contains(manual.trim_start_matches("## ")).then_some(()))
        })?;
        let steps = steps_in("docs/operations.md", manual, 1)?;
        Site::new(&own.cluster)?.run(one, &steps[0])?;
        until("it goes on alone", PATIENCE, || {
            let writes = |session: Session| session.run("INSERT INTO b_left(v) VALUES (2)").is_ok();
            Ok(one.connect().is_ok_and(writes).then_some(()))
        })?;
        let rows = one.connect()?.one("SELECT string_agg(v::text, ' ' ORDER BY v) FROM b_left")?;
        ensure!(rows == "1 2", "{rows}");
        let known = one.connect()?.one("SELECT count(*) FROM mtm.nodes()")?;
        ensure!(known == "1", "it knows {known} nodes");
        Ok(())
    })
}

/// Follows the steps for the whole cluster.
fn put_back(own: &Arena, site: &Site<'_>, steps: &[String]) -> Result<()> {
    let [stop, restore, prepared, alone, copy, unite, open] = steps else {
        anyhow::bail!("{} steps", steps.len())
    };
    for node in &own.cluster.nodes {
        let _ = std::fs::remove_dir_all(node.data.with_file_name("before"));
    }
    let one = own.cluster.node(1)?;
    own.cluster.each(|node| site.run(node, stop).map(drop))?;
    site.run(one, restore)?;
    let said = site.run(one, prepared)?;
    ensure!(said.contains("user-b") && said.contains("(1 row)"), "{said}");
    let admin = one.connect_as(DATABASE, "mtm_admin")?;
    let refused = admin.refused("SELECT mtm.unconfigure_node()")?;
    // Commits that were under way are prepared, too.
    let users: Vec<_> = refused.detail.split(", ").filter(|gid| !gid.starts_with("MTM-")).collect();
    ensure!(refused.state == "55006" && users == ["user-b"], "{refused}");
    admin.run("COMMIT PREPARED 'user-b'")?;
    site.run(one, alone)?;
    let client = one.conninfo().replace("user=mtm", "user=b_client");
    let refused = Session::open(&client).err().context("clients can write too early")?;
    ensure!(refused.state == "53300", "{refused}");
    for node in own.cluster.nodes.iter().filter(|node| node.id != 1) {
        site.run(node, copy)?;
    }
    site.run(one, unite)?;
    all_online(own)?;
    site.run(one, open)?;
    for node in &own.cluster.nodes {
        is_sound(node)?;
        let free = Session::open(&node.conninfo().replace("user=mtm", "user=b_client"))
            .and_then(|_| node.connect()?.one("SELECT nextval('b_free') > 300"))?;
        ensure!(free == "t", "node {} gives values of b_free again", node.id);
    }
    super::compare::everything(own)
}

/// One of everything that a dump has to bring over. Each transaction of the load writes two rows
/// that belong together.
const DUMPED: &str = "CREATE ROLE b_owner; CREATE TYPE b_mood AS ENUM ('sad', 'happy');
     CREATE TABLE b_rows(id int PRIMARY KEY);
     CREATE TABLE b_serial(id serial PRIMARY KEY, client int, mood b_mood DEFAULT 'happy');
     CREATE TABLE b_child(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
         parent int NOT NULL REFERENCES b_serial DEFERRABLE);
     CREATE INDEX ON b_child(parent);
     CREATE TABLE b_keyless(v text);
     CREATE TABLE mtm.b_there (id int PRIMARY KEY); INSERT INTO mtm.b_there VALUES (7);
     CREATE SEQUENCE b_free INCREMENT BY 10;
     CREATE TABLE b_parts(id bigserial, at int, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
     CREATE TABLE b_part1 PARTITION OF b_parts FOR VALUES FROM (0) TO (10);
     CREATE TABLE b_part2 PARTITION OF b_parts FOR VALUES FROM (10) TO (20);
     CREATE VIEW b_view AS SELECT client, count(*) FROM b_serial GROUP BY 1;
     CREATE MATERIALIZED VIEW b_kept AS SELECT * FROM b_keyless;
     CREATE FUNCTION b_one() RETURNS int LANGUAGE sql AS 'SELECT 1';
     CREATE TABLE b_big AS SELECT g AS id, md5(g::text) AS v FROM generate_series(1, 10000) g;
     ALTER TABLE b_big ADD PRIMARY KEY (id);
     ALTER TABLE b_keyless OWNER TO b_owner; GRANT SELECT ON b_big TO b_owner";

/// A dump of a cluster that is written to is loaded into another one.
fn dumped_and_loaded(a: &Arena) -> Result<()> {
    let site = Site::new(&a.cluster)?;
    let mut last = String::new();
    in_own_cluster(a, "dumped", |own| {
        last = dump(own, &site)?;
        Ok(())
    })?;
    load(a, &site, &last)?;
    into_an_ordinary_one(a, &site, &steps(DUMP, 2)?[1])?;
    a.run(2, "REASSIGN OWNED BY b_owner TO mtm; DROP OWNED BY b_owner; DROP ROLE b_owner").map(drop)
}

/// The same between two clusters that run.
pub(super) fn moved(from: &Arena, to: &Arena) -> Result<()> {
    let site = Site::new(&to.cluster)?;
    let last = dump(from, &site)?;
    load(to, &site, &last)
}

/// Dumps a cluster; the last value of a sequence that fills no column.
fn dump(own: &Arena, site: &Site<'_>) -> Result<String> {
    own.run(1, DUMPED)?;
    own.run(2, "INSERT INTO b_keyless VALUES ('a'), ('a'); REFRESH MATERIALIZED VIEW b_kept")?;
    own.run(3, "INSERT INTO b_parts(at) SELECT g % 20 FROM generate_series(1, 100) g")?;
    let last = own.ask(3, "SELECT max(nextval('b_free')) FROM generate_series(1, 100)")?;
    let before = "WITH new AS (INSERT INTO b_serial(client) VALUES ($) RETURNING id)
         INSERT INTO b_child(parent) SELECT id FROM new";
    let plan = Plan { before, clients: 1, ..Plan::new("b_rows", &[1, 2, 3]) };
    let old = Site { cluster: &own.cluster, backup: site.backup.clone() };
    under_load(own, &plan, |load: &Running| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        let one = own.cluster.node(1)?;
        admitting_nodes_only(one, || old.run(one, &steps(DUMP, 2)?[0]))?;
        load.goes_on(&[1, 2, 3], 10, GO_ON_WITHIN)
    })?;
    Ok(last)
}

/// Runs `work` while a server lets the role of the nodes into their database only, as README does.
fn admitting_nodes_only<R>(server: &Server, work: impl FnOnce() -> Result<R>) -> Result<R> {
    let (rules, session) = (server.data.join("pg_hba.conf"), server.connect()?);
    let before = std::fs::read_to_string(&rules)?;
    let admit = |text: &str| -> Result<()> {
        std::fs::write(&rules, text)?;
        session.run("SELECT pg_reload_conf()")?;
        let known = "SELECT count(*) FROM pg_hba_file_rules WHERE error IS NOT NULL";
        let wrong = session.one(known)?;
        ensure!(wrong == "0", "{wrong} lines of pg_hba.conf are wrong");
        let other = || server.connect_as("postgres", "xtask").is_ok();
        until("the server knows whom it admits", PATIENCE, || {
            Ok((other() == (text == before)).then_some(()))
        })
    };
    admit(&format!("host {DATABASE},replication {DATABASE} samenet trust\n"))?;
    let result = work();
    admit(&before)?;
    result
}

/// Loads the dump. The nodes go on where those of the other cluster were.
fn load(a: &Arena, site: &Site<'_>, last: &str) -> Result<()> {
    site.run(a.cluster.node(1)?, &steps(DUMP, 2)?[1])?;
    a.expect(
        "SELECT (SELECT count(*) FROM b_rows) = count(*), count(*) = count(DISTINCT parent),
             (SELECT count(*) FROM b_kept), (SELECT count(*) FROM b_parts), (SELECT count(*) FROM b_big),
             (SELECT id FROM mtm.b_there)
           FROM b_child",
        "t,t,2,100,10000,7",
    )?;
    a.run(1, "DROP TABLE mtm.b_there")?;
    for id in a.ids() {
        a.run(
            id,
            "INSERT INTO b_serial(client) SELECT -1 FROM generate_series(1, 50);
             INSERT INTO b_child(parent) SELECT id FROM b_serial WHERE client = -1;
             INSERT INTO b_parts(at) SELECT 1 FROM generate_series(1, 50);
             UPDATE b_keyless SET v = v || 'b'",
        )?;
        let behind = a.ask(id, &format!("SELECT nextval('b_free') > {last}"))?;
        ensure!(behind == "t", "node {id} gives values of b_free again");
    }
    a.run(1, "ALTER TABLE b_keyless ADD id serial PRIMARY KEY, REPLICA IDENTITY DEFAULT")?;
    a.expect("SELECT relreplident FROM pg_class WHERE relname = 'b_keyless'", "d")
}

/// A server without the extension takes it, too.
fn into_an_ordinary_one(a: &Arena, site: &Site<'_>, load: &str) -> Result<()> {
    let port = free_ports(a.cluster.node(3)?.port + 20, 1, false)?;
    let server = Server::new(9, &a.cluster.dir.join("ordinary"), port);
    server.initdb()?;
    server.configure(&[("port".to_owned(), port.to_string())])?;
    server.start()?;
    let loaded = || -> Result<()> {
        server.connect_as("postgres", "xtask")?.run(&format!("CREATE DATABASE {DATABASE}"))?;
        let load = load.replace("-L /backup/all ", "");
        let said =
            site.run(&server, &load).err().context("the document tells of errors")?.to_string();
        let errors = said.lines().filter(|line| line.contains("error: "));
        ensure!(
            errors.clone().count() == 2 && errors.clone().all(|line| line.contains("multimaster")),
            "{said}"
        );
        let restored = patient(&server)?;
        let rows = restored.one("SELECT count(*), (SELECT id FROM mtm.b_there) FROM b_big")?;
        ensure!(rows == "10000", "{rows} rows");
        restored.run("INSERT INTO b_serial(client) VALUES (1)")?;
        Ok(())
    };
    let result = loaded();
    server.kill()?;
    result
}
