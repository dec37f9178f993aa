//! Who may call `pg_logical_emit_message()` writes messages of his own, and none of the nodes'.

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("log_messages":
    a_grant_is_for_own_prefixes,
    no_definer_lends_the_prefixes,
    plans_from_before_an_update,
);

/// Grants or revokes both functions, whose arguments depend on the version.
fn for_both(statement: &str) -> String {
    format!(
        "DO $$ DECLARE f regprocedure; BEGIN
           FOR f IN SELECT oid FROM pg_proc WHERE proname = 'pg_logical_emit_message'
           LOOP EXECUTE format('{statement}', f); END LOOP; END $$"
    )
}

/// Within a transaction that is rolled back: where the guard fails, no node gets the message.
fn is_refused(session: &Session, sql: &str, state: &str) -> Result<()> {
    session.run("BEGIN")?;
    let refused = session.refused(sql)?;
    ensure!(refused.state == state, "{sql}: {refused}");
    Ok(session.run("ROLLBACK").map(drop)?)
}

fn a_grant_is_for_own_prefixes(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let user = owner(a, "lm_outbox")?;
    let own = "SELECT pg_logical_emit_message(true, 'mtmail', 'text'),
                      pg_logical_emit_message(true, 'outbox', 'bytes'::bytea)";
    is_refused(&user, own, "42501")?;
    a.run(1, &for_both("GRANT EXECUTE ON FUNCTION %s TO lm_outbox"))?;
    let call = "pg_logical_emit_message(true, 'mtm-ddl', '')";
    user.run(&format!(
        "CREATE VIEW seen AS SELECT {call};
         CREATE FUNCTION as_text() RETURNS pg_lsn LANGUAGE sql AS $$ SELECT {call} $$;
         CREATE FUNCTION parsed() RETURNS pg_lsn RETURN {call};
         CREATE FUNCTION spelled() RETURNS pg_lsn LANGUAGE sql
           AS $$ SELECT U&\"pg_logical_\\0065mit_message\"(true, 'mtm-ddl', '') $$;
         CREATE PROCEDURE takes(pg_lsn) LANGUAGE sql AS '';
         CREATE DOMAIN checked AS int CHECK ({call} IS NOT NULL)"
    ))?;
    for planned in [
        &format!("SELECT {call}"),
        "SELECT * FROM pg_logical_emit_message(true, 'mt' || 'm', ''::bytea)",
        "TABLE seen",
        "SELECT as_text()",
        "SELECT parsed()",
        &format!("CALL takes({call})"),
        &format!("DO $$ DECLARE at pg_lsn := {call}; BEGIN END $$"),
    ] {
        is_refused(&user, planned, "42939")?;
    }
    for unplanned in ["SELECT 1::checked", "SELECT spelled()"] {
        is_refused(&user, unplanned, "0A000")?;
    }
    let reader = a.on(1)?;
    reader.run("SELECT pg_create_logical_replication_slot('lm', 'test_decoding', true)")?;
    user.run(own)?;
    let read = reader.one(
        "SELECT string_agg(substring(encode(data, 'escape') FROM 'prefix: (.*)'), '; ')
           FROM pg_logical_slot_get_binary_changes('lm', NULL, NULL)
          WHERE encode(data, 'escape') ~ 'prefix: (mtmail|outbox)'",
    )?;
    ensure!(read == "mtmail, sz: 4 content:text; outbox, sz: 5 content:bytes", "{read}");
    a.run(1, &for_both("REVOKE ALL ON FUNCTION %s FROM lm_outbox"))?;
    is_refused(&user, "SELECT mtm.emit_message(true, 'outbox', '')", "42501")
}

fn no_definer_lends_the_prefixes(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let user = owner(a, "lm_caller")?;
    a.run(
        1,
        "CREATE FUNCTION lm_caller.publish(topic text) RETURNS pg_lsn SECURITY DEFINER LANGUAGE plpgsql
           AS $$ BEGIN RETURN pg_logical_emit_message(true, topic, ''); END $$",
    )?;
    user.run("SELECT publish('orders')")?;
    is_refused(&user, "SELECT publish('mtm-ddl')", "42939")?;
    // A superuser's job may take the prefix from somebody's row.
    let boss = a.on(1)?;
    is_refused(&boss, "SELECT lm_caller.publish('mtm-ddl')", "42939")?;
    boss.run(
        "CREATE FUNCTION lm_inlined(topic text) RETURNS pg_lsn RETURN pg_logical_emit_message(true, topic, '');
         CREATE FUNCTION lm_remote(topic text) RETURNS void SECURITY DEFINER LANGUAGE plpgsql
           AS 'BEGIN PERFORM lm_inlined(topic); END';
         SET multimaster.remote_functions = 'public.lm_remote'",
    )?;
    boss.run("SELECT lm_remote('orders')")?;
    is_refused(&boss, "SELECT lm_remote('mtm-ddl')", "42939")
}

/// They call the server's own functions, which is what `mtm.health()` warns of until then.
fn plans_from_before_an_update(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("messages", Kind::Multimaster, 1, &[])?;
    let admin = cluster.node(1)?.connect_as(DATABASE, "mtm_admin")?;
    admin.run("SELECT mtm.unconfigure_node()")?;
    admin.run("DROP EXTENSION multimaster; CREATE EXTENSION multimaster VERSION '1.5'")?;
    cluster.unite()?;
    let (boss, user) = (cluster.session(1)?, cluster.session(1)?);
    boss.run("CREATE ROLE outbox")?;
    // Under an older release he has taken a name that the update brings.
    boss.run(
        "BEGIN; CREATE FUNCTION mtm.notify(text, text) RETURNS void LANGUAGE plpgsql
           AS $$ BEGIN RAISE 'runs as %', current_user; END $$;
         ALTER FUNCTION mtm.notify OWNER TO outbox; SELECT pg_notify('a', 'b'); ROLLBACK",
    )?;
    boss.run(&for_both("GRANT EXECUTE ON FUNCTION %s TO outbox"))?;
    user.run(
        "SET ROLE outbox; SET plan_cache_mode = force_generic_plan;
         PREPARE emit(text) AS SELECT pg_logical_emit_message(true, $1, '');
         PREPARE locks AS SELECT pg_advisory_xact_lock(1); EXECUTE emit('own'); EXECUTE locks",
    )?;
    let warnings = "SELECT count(*) FROM mtm.node_health() WHERE problem ~ 'emit_message'";
    ensure!(boss.one(warnings)? == "2", "the grant and the session are not named");
    admin.run("ALTER EXTENSION multimaster UPDATE")?;
    let plan = user.one("EXPLAIN (VERBOSE, FORMAT JSON) EXECUTE locks")?;
    ensure!(plan.contains("mtm.advisory_lock"), "the lock stays on its node: {plan}");
    user.run("EXECUTE emit('own')")?;
    is_refused(&user, "EXECUTE emit('mtm-ddl')", "42939")?;
    ensure!(boss.one(warnings)? == "1", "the session, which may have a cursor, is not named");
    drop(user);
    until("nothing is left to warn of", Duration::from_secs(20), || {
        Ok((boss.one(warnings)? == "0").then_some(()))
    })?;
    drop((admin, boss));
    cluster.destroy()
}
