//! A cluster of the first release is taken to this build, node by node, while clients write.
//!
//! The first release is built from the repository's history, beside the cluster.

use super::arena::Arena;
use super::failover::{GO_ON_WITHIN, all_online};
use super::load::{Plan, Running, under_load};
use super::{Check, checks};
use crate::artefacts;
use crate::host::{USUAL, major, repository};
use crate::server::{DATABASE, Server, succeed};
use crate::wait::until;
use anyhow::{Result, anyhow, ensure};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

checks!("upgrade": from_the_first_release, with_a_node_lost);

/// The first release. What it has stored every later one opens.
const FIRST_RELEASE: &str = "6ee2fac";
/// Release 1.5.
const SECOND_RELEASE: &str = "3189938";

/// Building one more release takes minutes.
pub(super) const ON_DEMAND: &[Check] =
    &[Check::new("upgrade", "from_the_second_release", from_the_second_release)];

fn git() -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(repository());
    git
}

/// Whether the repository's history has this commit.
fn is_known(commit: &str) -> bool {
    let known = git().args(["cat-file", "-e", &format!("{commit}^{{commit}}")]).output();
    known.is_ok_and(|output| output.status.success())
}

/// Why no cluster of the first release can be had here, if that is so.
fn missing() -> Option<String> {
    if major() != USUAL {
        return Some(format!("the first release is for PostgreSQL {USUAL} only"));
    }
    let why = format!(
        "the history here does not have the first release, {FIRST_RELEASE}; a shallow clone gets it by \
         git fetch --unshallow"
    );
    (!is_known(FIRST_RELEASE)).then_some(why)
}

static BUILT: OnceLock<Result<Release, String>> = OnceLock::new();

/// Sources of an earlier release, and the library built from them.
struct Release {
    home: PathBuf,
    sources: PathBuf,
    library: PathBuf,
}

impl Release {
    /// Builds `commit` below `home`, apart from this build: only dependencies are taken from that.
    fn build(commit: &str, home: &Path) -> Result<Self> {
        let sources = home.join("sources");
        std::fs::create_dir_all(&sources)?;
        let packed = home.join("sources.tar");
        let mut archive = git();
        archive.args(["archive", "--output"]).arg(&packed).arg(commit);
        succeed(archive, "git archive")?;
        let mut unpack = Command::new("tar");
        unpack.arg("-xf").arg(&packed).arg("-C").arg(&sources);
        succeed(unpack, "tar")?;

        // With other versions of its dependencies, all of them would be compiled once more.
        std::fs::copy(repository().join("Cargo.lock"), sources.join("Cargo.lock"))?;
        let target = home.join("target");
        artefacts::copy_dependencies(&target)?;
        let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
        cargo.current_dir(&sources).env("CARGO_TARGET_DIR", &target);
        cargo.args(["build", "--package", "mtm-ext", "--release"]);
        for own in ["core", "dmq", "ext", "generations", "logrep", "node", "paxos"] {
            for setting in
                ["opt-level=0", "debug=false", "debug-assertions=true", "overflow-checks=true"]
            {
                cargo.arg("--config").arg(format!("profile.release.package.mtm-{own}.{setting}"));
            }
        }
        eprintln!("Building the release of commit {commit}");
        let built = cargo.stdin(Stdio::null()).stderr(Stdio::inherit()).status()?;
        ensure!(built.success(), "the release of commit {commit} does not compile");
        let library = target.join("release/libmultimaster.so");
        Ok(Self { home: home.to_path_buf(), sources, library })
    }

    /// The first one, built beside `cluster` by whoever wants it first; others wait for that.
    fn first(cluster: &Path) -> Result<&'static Self> {
        let build = || {
            let home = cluster.with_extension("release");
            let _ = std::fs::remove_dir_all(&home);
            Self::build(FIRST_RELEASE, &home).map_err(|error| format!("{error:#}"))
        };
        BUILT.get_or_init(build).as_ref().map_err(|error| anyhow!("{error}"))
    }
}

/// Builds the first release before its check wants it: that takes minutes.
pub(super) fn prepare(cluster: &Path) {
    if missing().is_none() {
        // If it fails, the check says why.
        let _ = Release::first(cluster);
    }
}

/// Removes what was built for the checks.
pub(super) fn forget() {
    if let Some(Ok(release)) = BUILT.get() {
        let _ = std::fs::remove_dir_all(&release.home);
    }
}

/// What users have stored with the first release.
const STORED: &str = "
    CREATE TYPE u_colour AS ENUM ('red', 'green');
    CREATE TABLE u_rows(id int PRIMARY KEY);
    CREATE TABLE u_serial(id serial PRIMARY KEY, node int, twice int GENERATED ALWAYS AS (node * 2) STORED,
        colour u_colour DEFAULT 'red');
    CREATE TABLE u_keyless(v int, note text);
    CREATE TABLE u_parts(id int, v int) PARTITION BY RANGE (id);
    CREATE TABLE u_part PARTITION OF u_parts FOR VALUES FROM (0) TO (1000000);
    CREATE TABLE u_away(id int PRIMARY KEY);
    CREATE TABLE u_prepared(id int PRIMARY KEY);
    INSERT INTO u_keyless SELECT g, repeat('x', g) FROM generate_series(1, 100) g;
    CREATE UNLOGGED TABLE u_unlogged(id int PRIMARY KEY);
    CREATE TABLE u_unsafe(id int PRIMARY KEY); INSERT INTO u_unsafe SELECT generate_series(1, 1000);
    ALTER TABLE u_unsafe SET UNLOGGED;
    CREATE SEQUENCE u_cycle MAXVALUE 9999 CYCLE";

/// What a user of a node does that the other nodes have to understand, `$` being a new number.
const WORK: &[&str] = &[
    "INSERT INTO u_serial(node) VALUES ($)",
    "UPDATE u_serial SET node = node + 1, colour = 'green' WHERE id % 2 = 0",
    "DELETE FROM u_keyless WHERE v = $; UPDATE u_keyless SET v = v + 100 WHERE v = $ + 50",
    "BEGIN; SELECT FROM u_serial ORDER BY id LIMIT 3 FOR UPDATE; SELECT FROM u_keyless LIMIT 1 FOR SHARE;
     SAVEPOINT s; INSERT INTO u_away VALUES (-$); ROLLBACK TO s; INSERT INTO u_parts VALUES ($, 1); COMMIT",
    "TRUNCATE u_parts; INSERT INTO u_parts VALUES ($, 2)",
    "CREATE TABLE u_new$(id serial PRIMARY KEY, v int UNIQUE, g int GENERATED ALWAYS AS (v + 1) STORED,
        CHECK (v > 0), EXCLUDE (g WITH =));
     CREATE INDEX ON u_new$(v, g); CREATE STATISTICS u_statistics$ ON v, g FROM u_new$;
     INSERT INTO u_new$(v) VALUES ($)",
    "CREATE INDEX CONCURRENTLY ON u_new$((v + 1))",
    "CREATE INDEX CONCURRENTLY u_dropped$ ON u_new$((v + 2))",
    "DROP INDEX CONCURRENTLY u_dropped$",
    "ALTER TABLE u_new$ ADD COLUMN t timestamptz DEFAULT clock_timestamp(), ADD w int DEFAULT 3;
     ALTER TABLE u_new$ ALTER w TYPE bigint USING w * 2",
    "CREATE TABLE u_as$ AS SELECT g AS id, md5(g::text) FROM generate_series(1, 2000) g",
    "CREATE MATERIALIZED VIEW u_view$ AS SELECT count(*) FROM u_serial; REFRESH MATERIALIZED VIEW u_view$",
    "ALTER TYPE u_colour ADD VALUE 'blue$'",
    "CREATE TYPE u_kind$ AS ENUM ('a', 'b', 'c', 'd')",
    "CREATE SEQUENCE u_cycle$ MAXVALUE 9999 CYCLE",
    "INSERT INTO u_serial(node, colour) VALUES ($, 'blue$')",
    "CREATE ROLE u_role$; GRANT SELECT ON u_new$ TO u_role$; REVOKE SELECT ON u_new$ FROM u_role$; DROP ROLE u_role$",
    "BEGIN; INSERT INTO u_prepared VALUES ($); PREPARE TRANSACTION 'user-$'",
];

/// Does all of it on one node; whoever is refused with 40001 tries again, as users do.
fn work(a: &Arena, node: usize, number: usize) -> Result<()> {
    for statement in WORK {
        let statement = statement.replace('$', &number.to_string());
        until(&format!("node {node} can do this: {statement}"), GO_ON_WITHIN, || {
            let session = a.on(node)?.patience(GO_ON_WITHIN);
            match session.run(&statement) {
                Ok(_) => Ok(Some(())),
                Err(error) if super::arena::is_retryable(&error) => Ok(None),
                Err(error) => panic!("node {node} refuses {statement}: {error}"),
            }
        })?;
    }
    Ok(())
}

/// Starts a stopped node with the build under test.
fn start_new(node: &Server, tree: &Path) -> Result<()> {
    node.configure(&artefacts::settings(tree)?)?;
    node.start()
}

fn from_the_first_release(a: &Arena) -> Result<()> {
    if let Some(why) = missing() {
        super::note(format_args!("left out: {why}"));
        return Ok(());
    }
    is_updated(a, Release::first(&a.cluster.dir)?, "1.0")
}

fn from_the_second_release(a: &Arena) -> Result<()> {
    ensure!(is_known(SECOND_RELEASE), "the history here does not have {SECOND_RELEASE}");
    let release = Release::build(SECOND_RELEASE, &a.cluster.dir.with_extension("second"))?;
    is_updated(a, &release, "1.5")?;
    Ok(std::fs::remove_dir_all(&release.home)?)
}

/// A cluster of a release, whose extension has this version, gets the build under test.
fn is_updated(a: &Arena, release: &Release, old: &str) -> Result<()> {
    let own = Arena::new(a.cluster.of_release("upgraded", &release.sources, &release.library)?);
    own.run(1, STORED)?;
    let tree = a.cluster.dir.join("tree");
    let plan = Plan { clients: 1, ..Plan::new("u_rows", &[1, 2, 3]) };
    let (report, ()) = under_load(&own, &plan, |load| replace_all(&own, load, &tree))?;
    let with = |state| report.witness.refused_with(state);
    // Who comes while a node changes is turned away, at login or with the first statement.
    let (refused, again) = (report.witness.refused(), with("40001") + with("57P03"));
    ensure!(refused == again, "{refused} were refused, only {again} of them with 40001 or 57P03");
    report.witness.check(&own, "u_rows")?;
    // Once for the cluster.
    let version = "SELECT extversion FROM pg_extension WHERE extname = 'multimaster'";
    own.expect(version, old)?;
    own.run(2, "ALTER EXTENSION multimaster UPDATE")?;
    ensure!(own.same(version)? != old, "the extension is not updated");
    used_afterwards(&own)?;
    super::compare::everything(&own)?;
    own.cluster.destroy()
}

/// What was made before the update, or meanwhile, is as good as new.
fn used_afterwards(own: &Arena) -> Result<()> {
    own.run(3, "ALTER TABLE u_unsafe SET LOGGED")?;
    own.expect("SELECT count(*), sum(id) FROM u_unsafe", "1000,500500")?;
    for sequence in ["u_cycle", "u_cycle1", "u_cycle4", "u_cycle9"] {
        own.run(1, &format!("SELECT setval('{sequence}', 1)"))?;
        let mut values = HashSet::new();
        for id in own.ids() {
            let query = format!("SELECT nextval('{sequence}') FROM generate_series(1, 3000)");
            let rows = own.on(id)?.run(&query)?;
            values.extend(rows.into_iter().flatten().flatten());
        }
        ensure!(values.len() == 9000, "{sequence} gives {} of 9000 values", values.len());
    }
    for number in [1, 4, 9] {
        let table = format!("u_hashed{number}");
        let made = own.on(1)?.run(&format!(
            "CREATE TABLE {table}(k u_kind{number}) PARTITION BY HASH (k);
             CREATE TABLE {table}_0 PARTITION OF {table} FOR VALUES WITH (MODULUS 2, REMAINDER 0);
             CREATE TABLE {table}_1 PARTITION OF {table} FOR VALUES WITH (MODULUS 2, REMAINDER 1)"
        ));
        match made {
            Ok(_) => {
                own.run(1, &format!("INSERT INTO {table} VALUES ('a'), ('b'), ('c'), ('d')"))?;
                for value in ["a", "b", "c", "d"] {
                    own.expect(&format!("SELECT count(*) FROM {table} WHERE k = '{value}'"), "1")?;
                }
            }
            // Made while there was a node that numbers values by itself.
            Err(error) => ensure!(error.state == "0A000", "{error}"),
        }
    }
    Ok(())
}

/// A node that will never come back cannot say that it knows the new release.
fn with_a_node_lost(a: &Arena) -> Result<()> {
    if let Some(why) = missing() {
        super::note(format_args!("left out: {why}"));
        return Ok(());
    }
    let release = Release::first(&a.cluster.dir)?;
    let own = Arena::new(a.cluster.of_release("lost", &release.sources, &release.library)?);
    own.run(1, "CREATE TABLE u_kept(id int PRIMARY KEY); INSERT INTO u_kept VALUES (1)")?;
    own.cluster.node(3)?.kill()?;
    let tree = a.cluster.dir.join("tree");
    for id in [1, 2] {
        until("the other two go on", GO_ON_WITHIN, || {
            Ok(own
                .on(id)
                .is_ok_and(|session| session.run("SELECT count(*) FROM u_kept").is_ok())
                .then_some(()))
        })?;
        let node = own.cluster.node(id)?;
        node.stop()?;
        start_new(node, &tree)?;
    }
    until("both are back", GO_ON_WITHIN, || {
        let online = |id| {
            own.on(id).is_ok_and(|session| session.run("DELETE FROM u_kept WHERE id = 0").is_ok())
        };
        Ok((online(1) && online(2)).then_some(()))
    })?;
    let error = own.on(1)?.refused("ALTER EXTENSION multimaster UPDATE")?;
    ensure!(error.hint.contains("mtm.drop_node()"), "{error}: {}", error.hint);
    let error = own
        .on(1)?
        .refused("SET multimaster.unlogged_as_logged = on; CREATE UNLOGGED TABLE u_new()")?;
    ensure!(error.state == "55000", "{error}");
    for id in [1, 2] {
        own.cluster
            .node(id)?
            .connect_as(DATABASE, "mtm_admin")?
            .run("ALTER EXTENSION multimaster UPDATE")?;
    }
    // A moment after a restart the members begin a new generation, and are too few meanwhile.
    until("node 3 is dropped", GO_ON_WITHIN, || own.run(1, "SELECT mtm.drop_node(3)").map(Some))?;
    until("both nodes write what is new", GO_ON_WITHIN, || {
        Ok(own.on(1)?.run("ALTER EXTENSION multimaster UPDATE").is_ok().then_some(()))
    })?;
    own.run(2, "INSERT INTO u_kept VALUES (2)")?;
    ensure!(own.ask(1, "SELECT count(*) FROM u_kept")? == "2");
    own.cluster.destroy()
}

/// Node 3 was away before, node 2 crashes, node 1 is stopped. After each one every node works.
fn replace_all(own: &Arena, load: &Running, tree: &Path) -> Result<()> {
    load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)?;
    own.run(1, "BEGIN; INSERT INTO u_prepared VALUES (0); PREPARE TRANSACTION 'user-0'")?;
    let mut number = 0;
    for id in [3, 2, 1] {
        let node = own.cluster.node(id)?;
        let others: Vec<usize> = own.ids().into_iter().filter(|other| *other != id).collect();
        if id == 2 {
            node.kill()?
        } else {
            node.stop()?
        }
        load.goes_on(&others, 20, GO_ON_WITHIN)?;
        own.run(others[0], &format!("INSERT INTO u_away VALUES ({id})"))?;
        start_new(node, tree)?;
        all_online(own)?;
        load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)?;
        for on in own.ids() {
            number += 1;
            work(own, on, number)?;
            // Ended by another node than the one that has prepared it.
            let end = format!("COMMIT PREPARED 'user-{number}'");
            own.run(on % 3 + 1, &end)?;
        }
    }
    own.run(2, "COMMIT PREPARED 'user-0'").map(drop)
}
