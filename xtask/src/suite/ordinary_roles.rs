//! What an ordinary role sets, calls itself or puts in a database's place changes nothing for others.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::joining::{base_backup, free_port};
use crate::artefacts::stage_mtmctl;
use crate::cluster::Kind;
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("ordinary_roles":
    settings_are_given_away,
    a_name_keeps_nothing_here,
    no_extension_of_one_node,
    no_name_reads_early,
    no_name_leads_past_a_drain,
    repairs_in_any_session,
    no_database_takes_the_place,
    no_referee_of_theirs,
    no_table_hides_in_an_extension,
    no_password_is_seen,
);

const WITHIN: Duration = Duration::from_secs(30);

fn open(server: &Server, role: &str, more: &str) -> Result<Session> {
    Ok(Session::open(&format!("{} user={role} {more}", server.conninfo()))?)
}

fn denied(session: &Session, sql: &str) -> Result<()> {
    let refused = session.refused(sql)?;
    ensure!(refused.state == "42501", "{sql}: {refused}");
    Ok(())
}

/// A cluster of one node, with room for another.
fn alone(a: &Arena, name: &str) -> Result<Arena> {
    let room = [("max_prepared_transactions", "600"), ("max_worker_processes", "700")];
    Ok(Arena::new(a.cluster.beside(name, Kind::Multimaster, 1, &room)?))
}

/// Whatever was made to depend on it would be taken for an object of that node alone.
fn no_extension_of_one_node(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let refused = a.on(1)?.refused("SET search_path = pg_temp; CREATE EXTENSION isn")?;
    // Recent minor releases of the server refuse it themselves, or the script does not find its functions.
    ensure!(["0A000", "42939", "42883"].contains(&refused.state.as_str()), "{refused}");
    a.expect("SELECT count(*) FROM pg_extension WHERE extname = 'isn'", "0")?;
    a.run(
        1,
        "CREATE SCHEMA ord_isn; CREATE EXTENSION isn SCHEMA ord_isn;
         CREATE FUNCTION ord_needs() RETURNS int RETURN 1; ALTER FUNCTION ord_needs DEPENDS ON EXTENSION isn;
         CREATE TABLE ord_needs(id int PRIMARY KEY, v int); CREATE INDEX ord_needs_v ON ord_needs(v);
         ALTER INDEX ord_needs_v DEPENDS ON EXTENSION isn",
    )?;
    a.run(2, "DROP EXTENSION isn; DROP SCHEMA ord_isn")?;
    a.expect("SELECT to_regproc('ord_needs'), to_regclass('ord_needs_v')", "~,~")
}

fn settings_are_given_away(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE ord_setter LOGIN")?;
    let session = open(a.cluster.node(2)?, "ord_setter", "")?;
    for name in ["row_locks", "advisory_locks", "notify_all_nodes", "large_objects"] {
        let set = format!("SET multimaster.{name} = off");
        denied(&session, &set)?;
        denied(&session, &format!("ALTER ROLE ord_setter {set}"))?;
        a.run(1, &format!("GRANT SET ON PARAMETER multimaster.{name} TO ord_setter"))?;
        session.run(&set)?;
        a.run(1, &format!("REVOKE SET ON PARAMETER multimaster.{name} FROM ord_setter"))?;
    }
    drop(session);
    a.run(1, "DROP ROLE ord_setter").map(drop)
}

/// Also where a superuser's function does it for a session that is called `mtm_admin`.
fn a_name_keeps_nothing_here(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE ord_caller LOGIN;
         CREATE FUNCTION ord_does(text) RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END'",
    )?;
    let session = open(a.cluster.node(2)?, "ord_caller", "application_name=mtm_admin")?;
    for sql in ["SELECT lo_create(0)", "NOTIFY ord", "SELECT pg_notify('ord', '')"] {
        denied(&session, sql)?;
        denied(&session, &format!("SELECT ord_does($${sql}$$)"))?;
    }
    let is_free = "SELECT pg_try_advisory_xact_lock(28001)";
    session.run("SELECT ord_does('SELECT pg_advisory_lock(28001)')")?;
    ensure!(a.ask(1, is_free)? == "f", "the lock is on one node only");
    session.run("SELECT pg_advisory_unlock(28001)")?;
    ensure!(a.ask(1, is_free)? == "t", "the lock is kept");
    drop(session);
    a.run(1, "DROP FUNCTION ord_does; DROP ROLE ord_caller").map(drop)
}

/// If nobody waits, about one read in five is too early.
fn no_name_reads_early(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE ord_reader LOGIN; CREATE TABLE ord_read(id int PRIMARY KEY, v int);
         INSERT INTO ord_read VALUES (1, 0); GRANT SELECT ON ord_read TO ord_reader",
    )?;
    let writer = a.on(1)?;
    let reader = open(a.cluster.node(2)?, "ord_reader", "application_name=mtm_check")?;
    for v in 1..=100 {
        writer.run(&format!("UPDATE ord_read SET v = {v} WHERE id = 1"))?;
        let found = reader.one("SELECT v FROM ord_read WHERE id = 1")?;
        ensure!(found == v.to_string(), "found {found} after {v} had been acknowledged");
    }
    drop(reader);
    a.run(1, "DROP TABLE ord_read; DROP ROLE ord_reader").map(drop)
}

/// Whether he comes before or after the node is closed. A client that was waited for goes on.
fn no_name_leads_past_a_drain(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE ord_late LOGIN; CREATE TABLE ord_drained(id int PRIMARY KEY);
         GRANT ALL ON ord_drained TO ord_late",
    )?;
    let three = a.cluster.node(3)?;
    let looks = || open(three, "ord_late", "application_name=mtm_admin");
    let (before, hidden, client) = (looks()?, open(three, "ord_late", "")?, looks()?);
    hidden.run("SET application_name = mtm_admin")?;
    client.run("SET application_name = app; SELECT 1")?;
    let boss = admin(a, 3)?;
    boss.run("SELECT mtm.drain(true)")?;
    let checked = || -> Result<()> {
        for session in [before, hidden, looks()?] {
            session.run("SET application_name = app")?;
            let refused = session.refused("INSERT INTO ord_drained VALUES (1)")?;
            ensure!(refused.message.contains("drained"), "{refused}");
        }
        client.run("INSERT INTO ord_drained VALUES (2)")?;
        Ok(())
    };
    let checked = checked();
    boss.run("SELECT mtm.resume()")?;
    checked?;
    a.expect("SELECT id FROM ord_drained", "2")?;
    a.run(1, "DROP TABLE ord_drained; DROP ROLE ord_late").map(drop)
}

/// The owner of the database can turn `standard_conforming_strings` off for whoever repairs.
fn repairs_in_any_session(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        r"CREATE ROLE ord_author; CREATE SCHEMA ord_s AUTHORIZATION ord_author; SET ROLE ord_author;
          CREATE TABLE ord_s.ord_all(id text PRIMARY KEY, v text CONSTRAINT ord_odd CHECK (v <> 'a\''b'))
            PARTITION BY LIST (id);
          CREATE TABLE ord_s.ord_part PARTITION OF ord_s.ord_all FOR VALUES IN ('a\', 'b')",
    )?;
    let boss = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(4 * WITHIN);
    boss.run("DROP TABLE ord_s.ord_part; ALTER TABLE ord_s.ord_all DROP CONSTRAINT ord_odd")?;
    boss.run("SET standard_conforming_strings = off; SET search_path = pg_catalog")?;
    let find = "SELECT repair FROM mtm.compare_definitions() WHERE strpos(object, 'ord_s.') > 0";
    for _ in 0..5 {
        let repairs: Vec<String> = boss.run(find)?.into_iter().flatten().flatten().collect();
        if repairs.is_empty() {
            return a.run(1, "DROP SCHEMA ord_s CASCADE; DROP ROLE ord_author").map(drop);
        }
        for repair in repairs {
            boss.run(&repair).with_context(|| repair.clone())?;
        }
    }
    anyhow::bail!("not mended: {:?}", boss.run(find)?)
}

/// Nobody is connected to the database of a copy. If another one has its name all the same, nothing of it is called.
fn no_database_takes_the_place(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let mut own = alone(a, "ord-place")?;
    own.run(1, "CREATE ROLE ord_owner LOGIN CREATEDB")?;
    own.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO ord_owner"))?;
    let copy = Server::new(2, &own.cluster.dir.join("node2"), free_port(&own)?);
    own.run(1, &format!("SELECT mtm.add_node('{}')", copy.conninfo()))?;
    let end = base_backup(own.cluster.node(1)?, &copy)?;
    copy.start()?;
    own.cluster.nodes.push(copy.clone());
    let boss = copy.connect_as("postgres", "mtm_admin")?;
    until("the copy is promoted", WITHIN, || {
        Ok((boss.one("SELECT pg_is_in_recovery()")? == "f").then_some(()))
    })?;
    let rename = format!("ALTER DATABASE {DATABASE} RENAME TO ord_away");
    for server in &own.cluster.nodes {
        let owner = open(server, "ord_owner", "dbname=postgres")?;
        denied(&owner, &rename)?;
        denied(&owner, &format!("DROP DATABASE {DATABASE}"))?;
        owner.run("CREATE DATABASE ord_his")?;
        owner.run("ALTER DATABASE ord_his RENAME TO ord_hers")?;
        owner.run("DROP DATABASE ord_hers")?;
    }
    let refused = boss.refused(
        "CREATE SCHEMA his AUTHORIZATION ord_owner; SET ROLE ord_owner; CREATE TABLE his.t AS SELECT 1 AS i;
         CREATE FUNCTION his.w() RETURNS void LANGUAGE plpgsql AS 'BEGIN ALTER ROLE ord_owner SET work_mem = 999; END';
         CREATE FUNCTION his.f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM his.w(); RETURN 1; END';
         RESET ROLE; CREATE INDEX ON his.t (his.f(i))",
    )?;
    ensure!(refused.state == "57P03", "{refused}");
    boss.run(&rename)?;
    boss.run(&format!("CREATE DATABASE {DATABASE} OWNER ord_owner"))?;
    open(&copy, "ord_owner", "")?.run(
        "CREATE SCHEMA mtm;
         CREATE FUNCTION mtm.copied_from(int, OUT cluster_id text, OUT origin int, OUT log_end text,
           OUT taken_over bool, OUT transactions bytea) LANGUAGE plpgsql AS $$ BEGIN RAISE 'called'; END $$",
    )?;
    let refused = own.on(1)?.refused(&format!("SELECT mtm.join_node(2, '{end}')"))?;
    ensure!(refused.message.contains("is no copy of a node"), "{refused}");
    let refused = own
        .on(1)?
        .refused(&format!("SELECT mtm.set_conninfo(1, '{} connect_timeout=9')", copy.conninfo()))?;
    ensure!(refused.detail.contains("does not have the extension"), "{refused}");
    drop(boss);
    own.cluster.destroy()
}

fn no_referee_of_theirs(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = alone(a, "ord-referee")?;
    let server = own.cluster.node(1)?;
    own.run(1, "CREATE ROLE ord_judge LOGIN")?;
    own.run(1, "CREATE DATABASE ord_court OWNER ord_judge")?;
    let judge = open(server, "ord_judge", "dbname=ord_court")?;
    judge.run(
        "CREATE SCHEMA referee; CREATE FUNCTION referee.clean(bigint, text) RETURNS void LANGUAGE sql AS ''",
    )?;
    let asks = |role: &str| -> Result<()> {
        let way = format!("{} dbname=ord_court user={role}", server.conninfo());
        own.run(1, &format!("ALTER SYSTEM SET multimaster.referee_connstring = '{way}'"))?;
        own.run(1, "SELECT pg_reload_conf()").map(drop)
    };
    let says = |words: &str| {
        until(words, WITHIN, || Ok(server.log_tail(200).contains(words).then_some(())))
    };
    asks(DATABASE)?;
    says("the referee: the database does not have the extension referee")?;
    // He could put other tables under the names that a superuser's functions use.
    judge.run("DROP FUNCTION referee.clean")?;
    let owner = open(server, DATABASE, "dbname=ord_court")?.one(
        "BEGIN; CREATE EXTENSION referee; SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'referee'",
    )?;
    ensure!(owner != "ord_judge", "the schema of a superuser's referee is his");
    judge.run("DROP SCHEMA referee CASCADE; CREATE EXTENSION referee")?;
    says("the referee: the extension referee belongs to an ordinary role")?;
    let was_asked = || judge.one("SELECT count(*) FROM referee.generation").map(|rows| rows != "0");
    ensure!(!was_asked()?, "a superuser has called his function");
    // One that fits a number without a type better is not called in its place.
    judge.run("CREATE FUNCTION referee.clean(int, text) RETURNS void LANGUAGE sql AS ''")?;
    // One that fits as well is found out before a node needs the grant.
    let namesake = "FUNCTION referee.request_grant(int, bigint, text, bigint, int";
    judge.run(&format!("CREATE {namesake} DEFAULT 0) RETURNS void LANGUAGE sql AS ''"))?;
    asks("ord_judge")?;
    says(
        "the referee: function referee.request_grant(integer, bigint, text, bigint) is not unique",
    )?;
    judge.run(&format!("DROP {namesake})"))?;
    until("the referee is asked", WITHIN, || Ok(was_asked()?.then_some(())))?;
    drop(judge);
    own.cluster.destroy()
}

/// Who monitors a node does not read the connection string of one that joins.
fn no_password_is_seen(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let mut own = alone(a, "ord-seen")?;
    let tool = stage_mtmctl(a.profile, &own.cluster.dir.join("tree"))?;
    let one = own.cluster.node(1)?.clone();
    own.run(1, "CREATE ROLE ord_monitor LOGIN IN ROLE pg_monitor")?;
    let monitor = open(&one, "ord_monitor", "application_name=mtm_admin")?;
    let new = Server::new(2, &own.cluster.dir.join("node2"), free_port(&own)?);
    new.make_home()?;
    let mut join = super::mtmctl::join(&tool, &one, &new)?;
    join.arg("--conninfo").arg(format!("{} password=hush-hush", new.conninfo()));
    // As in a container.
    join.env("POSTGRES_PASSWORD", "hush-hush");
    own.cluster.nodes.push(new);
    let look = "SELECT query FROM pg_stat_activity WHERE strpos(query, 'hush-' || 'hush') > 0";
    let mut seen = Vec::new();
    let joins = std::thread::spawn(|| super::mtmctl::done(join));
    while !joins.is_finished() && seen.is_empty() {
        seen = monitor.run(look)?;
        std::thread::sleep(Duration::from_millis(2));
    }
    joins.join().ok().context("the thread has panicked")??;
    ensure!(seen.is_empty(), "{seen:?}");
    // What any role reads in PL/Perl.
    own.run(2, "COPY (SELECT WHERE false) TO PROGRAM 'test -z \"$POSTGRES_PASSWORD\"'")?;
    drop(monitor);
    own.cluster.destroy()
}

/// Who may create an extension may add his tables to it.
fn no_table_hides_in_an_extension(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        &format!("CREATE ROLE or_hides LOGIN; GRANT CREATE ON DATABASE {DATABASE} TO or_hides"),
    )?;
    open(a.cluster.node(1)?, "or_hides", "")?.run(
        "CREATE EXTENSION referee; CREATE SCHEMA or_hides; CREATE TABLE or_hides.t(id int PRIMARY KEY);
         ALTER EXTENSION referee ADD TABLE or_hides.t",
    )?;
    admin(a, 1)?.run("INSERT INTO or_hides.t VALUES (1)")?;
    let found = a.ask(1, "SELECT count(*) > 0 FROM mtm.compare('or_hides.t')");
    a.run(1, "DROP OWNED BY or_hides CASCADE; DROP ROLE or_hides")?;
    ensure!(found? == "t", "the row of one node is not found");
    Ok(())
}
