//! Peers work with `session_replication_role = replica`, which only superusers may set: users' functions gain nothing by it.

use super::arena::Arena;
use super::checks;
use super::on_the_side::{executes_on_three, owner};
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("replica_role":
    no_rule_acts_for_a_write_that_is_left_out,
    no_subscription_gets_past_event_triggers,
    no_temporary_table_gets_past_them,
    no_idle_statement_sets_them_off,
    no_view_leads_past_its_rule_into_a_catalog,
    no_write_is_done_by_half,
    autovacuum_writes_in_other_databases,
    but_not_on_a_server_that_may_become_a_node,
    no_definer_switches_off_its_callers_checks,
);

fn no_rule_acts_for_a_write_that_is_left_out(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_rules")?;
    executes_on_three(a, &session, "rr_rules")?;
    a.run(
        1,
        "CREATE TABLE rr_open(id int PRIMARY KEY CHECK (id > 0)); GRANT INSERT, DELETE ON rr_open TO rr_rules;
         CREATE UNLOGGED TABLE rr_closed(id int); CREATE TABLE rr_secret AS SELECT 'secret' AS word;
         CREATE RULE writes AS ON INSERT TO rr_open DO ALSO INSERT INTO rr_closed VALUES (new.id);
         CREATE RULE reads AS ON DELETE TO rr_open DO INSTEAD SELECT word::int FROM rr_secret;
         ALTER TABLE rr_open ENABLE REPLICA RULE reads",
    )?;
    for when in ["REPLICA", "ALWAYS"] {
        a.run(1, &format!("ALTER TABLE rr_open ENABLE {when} RULE writes"))?;
        session.run(&format!(
            "INSERT INTO calls VALUES ('INSERT INTO public.rr_open VALUES (-1) -- {when}')"
        ))?;
        a.expect("SELECT count(*) FROM rr_closed", "0")?;
    }
    // The rule would fail, and show the word.
    session.run("INSERT INTO calls VALUES ('DELETE FROM public.rr_open')")?;
    Ok(())
}

fn no_subscription_gets_past_event_triggers(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_subscribes")?;
    executes_on_three(a, &session, "rr_subscribes")?;
    let right = match crate::host::major() {
        15 => "ALTER ROLE rr_subscribes SUPERUSER",
        _ => "GRANT pg_create_subscription TO rr_subscribes",
    };
    a.run(1, &format!("{right}; GRANT CREATE ON DATABASE {DATABASE} TO rr_subscribes"))?;
    let make = "$$CREATE SUBSCRIPTION rr_aside CONNECTION 'dbname=none password=x' PUBLICATION p
         WITH (connect = false, slot_name = NONE)$$";
    session.run(&format!("INSERT INTO calls VALUES ({make})"))?;
    let none = a.expect("SELECT count(*) FROM pg_subscription WHERE subname = 'rr_aside'", "0");
    a.run(3, "DROP SUBSCRIPTION IF EXISTS rr_aside")?;
    a.run(1, "DROP OWNED BY rr_subscribes; ALTER ROLE rr_subscribes NOSUPERUSER")?;
    none
}

/// Such a statement is not restricted, and has a temporary schema.
fn no_temporary_table_gets_past_them(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_scratch")?;
    executes_on_three(a, &session, "rr_scratch")?;
    session.run("CREATE DOMAIN d AS text CHECK (executes(VALUE) = 'x')")?;
    let refused = session.refused(
        "CREATE FUNCTION f(d[] DEFAULT '{CREATE TEMP TABLE t()}') RETURNS int SET role = rr_scratch RETURN 1",
    )?;
    ensure!(refused.to_string().contains("cannot create temporary objects"), "{refused}");
    Ok(())
}

fn no_idle_statement_sets_them_off(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_idle")?;
    executes_on_three(a, &session, "rr_idle")?;
    a.run(
        1,
        "CREATE FUNCTION rr_fires() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired'; END $$;
         CREATE EVENT TRIGGER rr_fires ON ddl_command_start WHEN TAG IN ('DROP TABLE') EXECUTE FUNCTION rr_fires();
         ALTER EVENT TRIGGER rr_fires ENABLE REPLICA",
    )?;
    let inserted = session.run("INSERT INTO calls VALUES ('DROP TABLE IF EXISTS missing')");
    a.run(1, "DROP FUNCTION rr_fires CASCADE")?;
    Ok(inserted.map(drop)?)
}

fn no_view_leads_past_its_rule_into_a_catalog(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_views")?;
    executes_on_three(a, &session, "rr_views")?;
    a.run(
        1,
        "CREATE VIEW rr_me AS SELECT rolsuper FROM pg_authid WHERE rolname = 'rr_views';
         CREATE RULE no AS ON UPDATE TO rr_me DO INSTEAD NOTHING; GRANT UPDATE ON rr_me TO rr_views",
    )?;
    session.run("INSERT INTO calls VALUES ('UPDATE public.rr_me SET rolsuper = true')")?;
    let ordinary = a.expect("TABLE rr_me", "f");
    a.run(1, "DROP VIEW rr_me; ALTER ROLE rr_views NOSUPERUSER")?;
    ordinary
}

/// The half that is left out would have stopped the other. In autovacuum the usual triggers and rules fire.
fn no_write_is_done_by_half(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_halves")?;
    executes_on_three(a, &session, "rr_halves")?;
    a.run(
        1,
        "CREATE TABLE rr_used AS SELECT 1 AS id; ALTER TABLE rr_used ADD PRIMARY KEY (id);
         CREATE UNLOGGED TABLE rr_granted(id int); CREATE UNLOGGED TABLE rr_noted(id int);
         CREATE RULE notes AS ON INSERT TO rr_used DO ALSO INSERT INTO rr_noted VALUES (new.id);
         CREATE FUNCTION rr_once() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO public.rr_used VALUES (NEW.id); RETURN NEW; END';
         CREATE TRIGGER once BEFORE INSERT ON rr_granted FOR EACH ROW EXECUTE FUNCTION rr_once();
         ALTER TABLE rr_granted ENABLE ALWAYS TRIGGER once; GRANT INSERT ON rr_used, rr_granted TO rr_halves",
    )?;
    session
        .run("ALTER TABLE calls SET (autovacuum_enabled = on, autovacuum_analyze_threshold = 0)")?;
    session.run("INSERT INTO calls VALUES ('INSERT INTO public.rr_granted VALUES (1); INSERT INTO public.rr_used VALUES (1)')")?;
    // A worker reports its rows late, and a session when it ends.
    super::no_more_rights::session_of(a, 3, "rr_halves")?
        .run("INSERT INTO calls VALUES ('SELECT')")?;
    let came = is_analyzed(&a.on(3)?, "rr_halves.calls");
    a.run(1, "DROP OWNED BY rr_halves")?;
    came?;
    a.expect("SELECT (SELECT count(*) FROM rr_granted), count(*) FROM rr_noted", "0,0")
}

fn autovacuum_writes_in_other_databases(a: &Arena) -> Result<()> {
    let elsewhere = || anyhow::Ok(a.cluster.node(3)?.connect_as("postgres", "replica_role")?);
    a.run(1, "CREATE ROLE rr_grantee")?;
    elsewhere()?.run(&format!(
        "CREATE FUNCTION rr_grants() RETURNS void LANGUAGE plpgsql AS 'BEGIN IF current_query() IS NULL THEN
           GRANT CREATE ON DATABASE {DATABASE} TO rr_grantee;
           CREATE SCHEMA rr_grants GRANT CREATE ON DATABASE {DATABASE} TO rr_grantee; END IF; END'"
    ))?;
    elsewhere()?.run(
        "CREATE SCHEMA rr; CREATE TABLE rr.calls(id int); CREATE TABLE rr.t(id int) WITH (autovacuum_analyze_threshold = 0);
         CREATE FUNCTION rr.notes() RETURNS void LANGUAGE sql AS 'TRUNCATE rr.calls; INSERT INTO rr.calls VALUES ((current_query() IS NULL)::int)';
         CREATE FUNCTION rr.f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM rr.notes(), public.rr_grants(); RETURN $1; END';
         CREATE INDEX ON rr.t(rr.f(id)); INSERT INTO rr.t VALUES (1)",
    )?;
    let session = elsewhere()?;
    let (came, calls) =
        (is_analyzed(&session, "rr.t"), session.one("SELECT min(id) FROM rr.calls")?);
    session.run("DROP SCHEMA rr CASCADE; DROP FUNCTION rr_grants")?;
    came?;
    ensure!(calls == "1", "a write was left out");
    // Except what all nodes have.
    a.expect("SELECT has_database_privilege('rr_grantee', current_database(), 'CREATE')", "f")
}

/// Nothing keeps autovacuum waiting while servers are compared, or a copy joins.
fn but_not_on_a_server_that_may_become_a_node(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let alone = a.cluster.beside("no-node", Kind::Multimaster, 1, &[])?;
    alone.node(1)?.connect_as(DATABASE, "mtm_admin")?.run("SELECT mtm.unconfigure_node()")?;
    alone.node(1)?.stop()?;
    alone.node(1)?.start()?;
    alone.session(1)?.run(
        "CREATE TABLE calls(id int); CREATE SEQUENCE s; CREATE TABLE t(what text) WITH (autovacuum_analyze_threshold = 0);
         CREATE FUNCTION does(text) RETURNS void LANGUAGE plpgsql
           AS 'BEGIN IF current_query() IS NULL THEN EXECUTE $1; END IF; EXCEPTION WHEN feature_not_supported THEN END';
         CREATE FUNCTION f(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM public.does($1); RETURN $1; END';
         CREATE INDEX ON t(f(what));
         INSERT INTO t VALUES ('INSERT INTO public.calls VALUES (1)'), ('SELECT lo_create(0)'), ($$SELECT setval('public.s', 9)$$)",
    )?;
    let session = alone.session(1)?;
    is_analyzed(&session, "t")?;
    let written = "SELECT concat(EXISTS (TABLE calls), EXISTS (TABLE pg_largeobject_metadata), is_called) FROM s";
    let written = session.one(written)?;
    alone.destroy()?;
    ensure!(written == "fff", "rows, a large object, the sequence: {written}");
    Ok(())
}

/// Waits until autovacuum has committed statistics of a table that this session sees.
fn is_analyzed(session: &Session, table: &str) -> Result<()> {
    let naptime = |to: &str| {
        session.run(&format!("ALTER SYSTEM SET autovacuum_naptime = {to}"))?;
        session.run("SELECT pg_reload_conf()")
    };
    naptime("1")?;
    let analyzed =
        format!("SELECT EXISTS (SELECT FROM pg_statistic WHERE starelid = '{table}'::regclass)");
    let came = until("autovacuum comes by", Duration::from_secs(90), || {
        Ok((session.one(&analyzed)? == "t").then_some(()))
    });
    naptime("DEFAULT")?;
    came
}

/// Its setting ends with the call. The parent that peers lack stands for one that is deleted there meanwhile.
fn no_definer_switches_off_its_callers_checks(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "rr_checked")?;
    session
        .run("CREATE TABLE p(k int PRIMARY KEY); CREATE TABLE c(k int PRIMARY KEY REFERENCES p)")?;
    a.run(
        1,
        "CREATE FUNCTION rr_checked.maintains() RETURNS void SECURITY DEFINER SET session_replication_role = replica
           LANGUAGE sql AS 'CREATE TABLE rr_checked.made(); CREATE INDEX ON rr_checked.p(k);
             ALTER TABLE rr_checked.p ADD t timestamptz DEFAULT now()'",
    )?;
    super::failing::admin(a, 1)?.run("INSERT INTO rr_checked.p VALUES (1)")?;
    let refused = session.refused("SELECT maintains(); INSERT INTO c VALUES (1)");
    a.run(1, "DROP SCHEMA rr_checked CASCADE")?;
    let refused = refused?;
    ensure!(refused.state == "40001", "{refused}");
    Ok(())
}
