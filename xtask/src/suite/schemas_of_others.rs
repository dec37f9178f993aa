//! Schemas `mtm` and `referee` hold what superusers call. Who may create schemas cannot have them first. What
//! superusers put there is theirs.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::host::client;
use crate::server::{DATABASE, Server};
use crate::session::Session;
use anyhow::{Context, Result, ensure};
use std::process::Stdio;
use std::time::Duration;

checks!("schemas_of_others":
    not_taken_over,
    default_privileges_give_nothing,
    taken_back_by_an_update,
    no_update_calls_his_operators,
    restored_from_a_dump,
    tables_in_the_extensions_schema,
    no_namesake_comes_meanwhile,
    no_view_gets_an_unseen_operator,
);

/// Leaves functions in schema `@` that belong to a superuser.
const CONSTRUCTORS: &str = "CREATE SCHEMA aside; CREATE DOMAIN aside.checked AS text;
    CREATE TYPE @.adjust_sequences AS RANGE (subtype = aside.checked, multirange_type_name = aside.many);
    ALTER TYPE @.adjust_sequences SET SCHEMA aside";

/// A database of its own on node 1, and a role that may create schemas there.
struct Place<'a> {
    server: &'a Server,
    name: &'static str,
}

impl<'a> Place<'a> {
    fn new(a: &'a Arena, name: &'static str) -> Result<Self> {
        let server = a.cluster.node(1)?;
        let session = server.connect_as("postgres", "xtask")?;
        session.run(&format!("CREATE ROLE {name} LOGIN"))?;
        session.run(&format!("CREATE DATABASE {name}"))?;
        session.run(&format!("GRANT CREATE ON DATABASE {name} TO {name}"))?;
        Ok(Self { server, name })
    }

    fn boss(&self) -> Result<Session> {
        Ok(self.server.connect_as(self.name, "xtask")?)
    }

    fn other(&self) -> Result<Session> {
        let conninfo = self.server.conninfo().replace(DATABASE, self.name);
        Ok(Session::open(&conninfo)?)
    }

    fn drop(self) -> Result<()> {
        let session =
            self.server.connect_as("postgres", "xtask")?.patience(Duration::from_secs(120));
        session.run(&format!("DROP DATABASE {} WITH (FORCE)", self.name))?;
        session.run(&format!("DROP ROLE {}", self.name)).map(drop).map_err(Into::into)
    }
}

fn not_taken_over(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_first")?;
    for (extension, schema) in [("multimaster", "mtm"), ("referee", "referee")] {
        let (boss, other) = (place.boss()?, place.other()?);
        let create = format!("CREATE EXTENSION {extension}");
        // The owner of a database chooses its default isolation level.
        boss.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")?;
        other.run(&format!("CREATE SCHEMA {schema}"))?;
        let unseen = boss.refused(&create)?;
        ensure!(unseen.state == "40001", "{unseen}");
        boss.run("ROLLBACK")?;
        let refused = boss.refused(&create)?;
        let wanted = format!("schema \"{schema}\" belongs to role \"others_first\"");
        ensure!(refused.state == "42501" && refused.message == wanted, "{refused}");
        ensure!(refused.hint.contains(&format!("DROP SCHEMA {schema}")), "{refused}");
        boss.run(&format!("DROP SCHEMA {schema}; CREATE SCHEMA {schema}"))?;
        boss.run(&format!("GRANT ALL ON SCHEMA {schema} TO others_first"))?;
        for (make, thing) in [
            ("CREATE FUNCTION @.f() RETURNS int LANGUAGE sql AS 'SELECT 1'", "FUNCTION @.f()"),
            ("CREATE TABLE @.t()", "TABLE @.t"),
            ("CREATE TYPE @.e AS ENUM ('a')", "TYPE @.e"),
            ("CREATE COLLATION @.c FROM \"C\"", "COLLATION @.c"),
            (CONSTRUCTORS, "SCHEMA aside CASCADE"),
        ] {
            other.run(&make.replace('@', schema))?;
            let refused = boss.refused(&create)?;
            let wanted = format!("schema \"{schema}\" has objects of other roles");
            ensure!(refused.state == "42501" && refused.message == wanted, "{make}: {refused}");
            boss.run(&format!("DROP {}", thing.replace('@', schema)))?;
        }
        // Nothing is left that would be in the way.
        boss.run(&create)?;
        boss.run(&format!("DROP EXTENSION {extension}; {create}"))?;
    }
    place.drop()
}

/// People give their applications rights on all that their administrator makes.
fn default_privileges_give_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_default")?;
    let boss = place.boss()?;
    let rights = "SELECT string_agg(what, ' ' ORDER BY what) FROM (
        SELECT oid::regprocedure::text FROM pg_proc WHERE pronamespace = 'mtm'::regnamespace
            AND has_function_privilege('others_default', oid, 'EXECUTE')
        UNION ALL SELECT oid::regclass::text FROM pg_class WHERE relnamespace = 'mtm'::regnamespace
            AND has_table_privilege('others_default', oid, 'SELECT')) all_of(what)";
    boss.run("CREATE EXTENSION multimaster")?;
    let usual = boss.one(rights)?;
    boss.run(
        "DROP EXTENSION multimaster;
         ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO others_default;
         ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO others_default, PUBLIC",
    )?;
    boss.run("CREATE EXTENSION multimaster")?;
    let now = boss.one(rights)?;
    ensure!(now == usual, "he may use {now}");
    drop(boss);
    place.drop()
}

/// A schema that belonged to somebody else before the extension refused that.
fn taken_back_by_an_update(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_since")?;
    let (boss, other) = (place.boss()?, place.other()?);
    boss.run("CREATE EXTENSION multimaster VERSION '1.5'")?;
    boss.run("ALTER SCHEMA mtm OWNER TO others_since")?;
    other.run("CREATE FUNCTION mtm.drain(text) RETURNS int LANGUAGE sql AS 'SELECT 1'")?;
    other.run("GRANT ALL ON SCHEMA mtm TO PUBLIC, others_since")?;
    boss.run("CREATE VIEW others_nodes AS SELECT * FROM mtm.nodes()")?;
    boss.run("GRANT EXECUTE ON FUNCTION mtm.nodes() TO others_since")?;
    let refused = boss.refused("ALTER EXTENSION multimaster UPDATE")?;
    ensure!(refused.state == "42501" && refused.detail.contains("mtm.drain(text)"), "{refused}");
    boss.run("ALTER FUNCTION mtm.drain(text) RENAME TO his")?;
    other.run(&CONSTRUCTORS.replace('@', "mtm"))?;
    let refused = boss.refused("ALTER EXTENSION multimaster UPDATE")?;
    ensure!(refused.detail.contains("mtm.adjust_sequences(aside.checked"), "{refused}");
    other.run("DROP SCHEMA aside CASCADE")?;
    boss.run("ALTER EXTENSION multimaster UPDATE")?;
    let said = boss.notices().concat();
    ensure!(said.contains("belonged to role \"others_since\""), "{said}");
    ensure!(said.contains("has objects of roles that are no superusers"), "{said}");
    let owner = "SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'mtm'";
    ensure!(boss.one(owner)? == DATABASE, "{}", boss.one(owner)?);
    let refused = other.refused("CREATE TABLE mtm .more()")?;
    ensure!(refused.state == "42501", "{refused}");
    other.run("SELECT * FROM mtm.status()")?;
    // What was made with a function that has more columns now works as before.
    boss.run("SELECT receiver_mode FROM others_nodes")?;
    other.run("SELECT receiver_mode, build FROM mtm.nodes()")?;
    drop((boss, other));
    place.drop()
}

/// The server puts that schema on the path of scripts, where an operator with the very types comes before its own.
fn no_update_calls_his_operators(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_operators")?;
    let (boss, other) = (place.boss()?, place.other()?);
    boss.run("CREATE EXTENSION multimaster VERSION '1.0'")?;
    boss.run("ALTER SCHEMA mtm OWNER TO others_operators")?;
    other.run(
        "CREATE TABLE mtm.keyless (); ALTER TABLE mtm.keyless REPLICA IDENTITY FULL;
         CREATE FUNCTION mtm.his (oid, int) RETURNS bool LANGUAGE plpgsql
           AS $$ BEGIN RAISE 'called as %', current_user; END $$;
         CREATE FUNCTION mtm.his (text, int) RETURNS text RETURN '';
         CREATE OPERATOR mtm.= (leftarg = oid, rightarg = int, function = mtm.his);
         CREATE OPERATOR mtm.>= (leftarg = oid, rightarg = int, function = mtm.his);
         CREATE OPERATOR mtm.|| (leftarg = text, rightarg = int, function = mtm.his)",
    )?;
    let path = boss.one("SHOW search_path")?;
    boss.run("BEGIN; ALTER EXTENSION multimaster UPDATE")?;
    ensure!(boss.one("SHOW search_path")? == path, "the scripts' path has stayed");
    // No view depends on it.
    boss.run("DROP OPERATOR mtm.|| (text, int); COMMIT")?;
    drop((boss, other));
    place.drop()
}

/// A dump makes the schema before the extension, for the owner that it had.
fn restored_from_a_dump(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (from, to) = (Place::new(a, "others_dumped")?, Place::new(a, "others_loaded")?);
    // A referee may be somebody's who is no superuser, if the database is his.
    let own = from.server.connect_as("postgres", "xtask")?;
    own.run("ALTER DATABASE others_dumped OWNER TO others_dumped")?;
    own.run("ALTER DATABASE others_loaded OWNER TO others_dumped")?;
    from.other()?.run("CREATE EXTENSION referee")?;
    from.boss()?.run("CREATE EXTENSION multimaster")?;
    let way = |place: &Place<'_>| {
        place
            .server
            .conninfo()
            .replace(&format!("dbname={DATABASE}"), &format!("dbname={}", place.name))
    };
    let mut dump = client("pg_dump").arg(way(&from)).stdout(Stdio::piped()).spawn()?;
    let text = dump.stdout.take().context("pg_dump has no output")?;
    let mut load = client("psql");
    load.args(["-X", "-q", "-v", "ON_ERROR_STOP=1"]).arg(way(&to)).stdin(text);
    crate::server::succeed(load, "psql")?;
    ensure!(dump.wait()?.success(), "pg_dump failed");
    let extensions =
        "SELECT count(*) FROM pg_extension WHERE extname IN ('multimaster', 'referee')";
    ensure!(to.boss()?.one(extensions)? == "2", "the extensions are missing");
    drop(own);
    to.drop()?;
    from.drop()
}

/// A role named like the schema makes its tables there, unless it is told otherwise. They are compared like any
/// other, and whoever makes one is told.
fn tables_in_the_extensions_schema(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.on(1)?.patience(Duration::from_secs(300));
    session.run("SET search_path = \"$user\", public")?;
    session.run("CREATE TABLE others_there(id int PRIMARY KEY, v int)")?;
    let said = session.notices().concat();
    ensure!(said.contains("\"others_there\" is in schema \"mtm\""), "{said}");
    session.run("INSERT INTO others_there VALUES (1, 1)")?;
    let beside = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    beside.run("UPDATE mtm.others_there SET v = 2")?;
    let found = session.one("SELECT table_name || ' ' || problem FROM mtm.compare()");
    let told = session.run("SELECT problem FROM mtm.health() WHERE problem LIKE '%others_there%'");
    beside.run("UPDATE mtm.others_there SET v = 1")?;
    session.run("DROP TABLE others_there")?;
    let found = found?;
    ensure!(found == "mtm.others_there differs on node 2 in v", "{found}");
    ensure!(told?.len() == 3, "mtm.health() does not name the table of each node");
    ensure!(session.one("SELECT count(*) FROM mtm.compare()")? == "0", "the nodes differ");
    Ok(())
}

/// The scripts look at the schema with their snapshot, and only once.
fn no_namesake_comes_meanwhile(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_meanwhile")?;
    let (boss, other) = (place.boss()?, place.other()?);
    for (before, script) in [
        ("CREATE SCHEMA mtm; GRANT ALL ON SCHEMA mtm TO PUBLIC", "CREATE EXTENSION multimaster"),
        (
            "CREATE EXTENSION multimaster VERSION '1.5'; ALTER SCHEMA mtm OWNER TO others_meanwhile",
            "ALTER EXTENSION multimaster UPDATE",
        ),
    ] {
        boss.run(before)?;
        for (namesake, rest) in
            [("FUNCTION mtm.drain(text)", "RETURNS int RETURN 1"), ("DOMAIN mtm.drain", "AS text")]
        {
            let make = format!("CREATE {namesake} {rest}");
            other.run(&format!("BEGIN; {make}"))?;
            let open = boss.refused(script)?;
            ensure!(open.state == "40001", "{script} beside {make}: {open}");
            boss.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")?;
            other.run("COMMIT")?;
            let unseen = boss.refused(script)?;
            ensure!(unseen.state == "40001", "{script} after {make}: {unseen}");
            boss.run("ROLLBACK")?;
            other.run(&format!("DROP {namesake}"))?;
            boss.run(&format!("BEGIN; {script}"))?;
            let late = other.refused(&make)?;
            ensure!(late.state == "42501", "{make} after {script}: {late}");
            boss.run("ROLLBACK")?;
        }
    }
    // Anybody can have a function's row written anew, with a grant that grants nothing.
    other.run("BEGIN; GRANT EXECUTE ON FUNCTION mtm.status() TO PUBLIC")?;
    boss.run("ALTER EXTENSION multimaster UPDATE")?;
    drop((boss, other));
    place.drop()
}

fn no_view_gets_an_unseen_operator(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let place = Place::new(a, "others_unseen")?;
    let (boss, other) = (place.boss()?, place.other()?);
    boss.run("CREATE SCHEMA mtm; GRANT ALL ON SCHEMA mtm TO PUBLIC")?;
    boss.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")?;
    other.run(
        "CREATE SCHEMA aside; CREATE FUNCTION aside.his (pg_lsn, bigint) RETURNS pg_lsn RETURN $1;
         CREATE OPERATOR mtm.+ (leftarg = pg_lsn, rightarg = bigint, function = aside.his)",
    )?;
    boss.run("CREATE EXTENSION multimaster; COMMIT")?;
    other.run("DROP OPERATOR mtm.+ (pg_lsn, bigint)")?;
    drop((boss, other));
    place.drop()
}
