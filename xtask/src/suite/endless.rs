//! Functions of users that do not end, or leave something behind, where other nodes' transactions are applied.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, stays_out};
use super::no_more_rights::{fails_on_three, role, session_of, without_three};
use crate::cluster::Kind;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("endless":
    keep_nobody_waiting,
    of_foreign_keys_are_left_to_workers,
    do_not_keep_a_node_out,
    indexes_that_cannot_be_built,
    checks_that_do_not_end,
    whose_answers_are_known,
    names_of_objects,
    rights_of_the_time,
    no_rights_on_a_namesake,
    leave_nothing_for_others,
    settings_of_the_transaction,
    hold_no_question_of_a_node,
);

const SOON: Duration = Duration::from_secs(30);

/// A table whose index calls a function that does not end on one node for one row, and catches whatever it can.
fn table(a: &Arena, name: &str, node: usize) -> Result<()> {
    let port = a.cluster.node(node)?.port;
    a.run(
        1,
        &format!(
            "CREATE FUNCTION {name}_f(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               WHILE id = 1 AND current_setting('port') = '{port}' LOOP
                 BEGIN PERFORM pg_sleep(0.1); EXCEPTION WHEN query_canceled OR others THEN NULL; END;
               END LOOP;
               RETURN id; END $$;
             CREATE TABLE {name}(id int PRIMARY KEY); CREATE INDEX {name}_i ON {name} ({name}_f(id))"
        ),
    )?;
    Ok(())
}

pub(super) fn limit(a: &Arena, node: usize, to: &str) -> Result<()> {
    a.run(node, &format!("ALTER SYSTEM SET multimaster.function_timeout = {to}"))?;
    a.run(node, "SELECT pg_reload_conf()")?;
    until("the limit holds", SOON, || {
        let is = a.ask(node, "SHOW multimaster.function_timeout")?;
        Ok((to == "DEFAULT" || is == to.trim_matches('\'')).then_some(()))
    })
}

/// Whether somebody writes to the table.
const WRITES: &str = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'e_loop'::regclass AND mode = 'RowExclusiveLock'";

/// Others commit meanwhile, and the process is free when its client, or the limit, has cancelled it.
fn keep_nobody_waiting(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "e_loop", 2)?;
    a.run(1, "CREATE TABLE e_other(id int PRIMARY KEY)")?;
    limit(a, 2, "0")?;
    let client = a.on(1)?;
    let pid = client.one("SELECT pg_backend_pid()")?;
    let (refused, others) = Arena::both(
        || client.refused("INSERT INTO e_loop VALUES (1)"),
        || -> Result<()> {
            until("the function runs", SOON, || Ok((a.ask(2, WRITES)? == "t").then_some(())))?;
            for id in 0..20 {
                a.run(1, &format!("INSERT INTO e_other VALUES ({id})"))?;
            }
            ensure!(a.ask(2, WRITES)? == "t", "it has ended");
            a.run(1, &format!("SELECT pg_cancel_backend({pid})")).map(drop)
        },
    );
    others?;
    refused?;
    until("the function has ended", SOON, || Ok((a.ask(2, WRITES)? == "f").then_some(())))?;
    limit(a, 2, "'1s'")?;
    let refused = a.on(1)?.refused("INSERT INTO e_loop VALUES (1)")?;
    let names_it = ["e_loop", "function_timeout"].iter().all(|word| refused.message.contains(word));
    ensure!(refused.state == "57014" && names_it, "{refused}");
    a.run(1, "INSERT INTO e_loop VALUES (2)")?;
    limit(a, 2, "DEFAULT")?;
    a.run(1, "DROP TABLE e_loop, e_other").map(drop)
}

/// What others have committed is applied without the index.
fn do_not_keep_a_node_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "e_late", 3)?;
    limit(a, 3, "'1s'")?;
    without_three(a, "INSERT INTO e_late VALUES (1)")?;
    all_are_online(a)?;
    a.expect("SET enable_indexscan = off; SELECT id FROM e_late", "1")?;
    let index = "SELECT indislive FROM pg_index WHERE indexrelid = 'e_late_i'::regclass";
    ensure!(a.ask(3, index)? == "f", "the index is still in use");
    limit(a, 3, "DEFAULT")?;
    a.run(1, "CREATE OR REPLACE FUNCTION e_late_f(id int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT id'")?;
    a.run(3, "REINDEX INDEX e_late_i")?;
    a.run(1, "DROP TABLE e_late").map(drop)
}

/// An index is left for later if its functions fail, or do not end, only where it is made again.
fn indexes_that_cannot_be_built(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "e_new", 3)?;
    let mended = fails_on_three(a, "e_bad")?;
    a.run(1, "CREATE TABLE e_built(id int PRIMARY KEY); INSERT INTO e_built VALUES (1)")?;
    limit(a, 3, "'1s'")?;
    let three = a.cluster.node(3)?;
    three.kill()?;
    let in_one = "BEGIN; CREATE INDEX e_endless ON e_built (e_new_f(id));
         CREATE UNIQUE INDEX ON e_built (e_bad(id)); CREATE INDEX e_some ON e_built (id) WHERE e_bad(id) > 0;
         ALTER TABLE e_built ADD CONSTRAINT e_no_two EXCLUDE (e_bad(id) WITH =); COMMIT";
    let done = until("the others go on", SOON, || Ok(a.run(1, in_one).ok().map(drop)))
        .and_then(|()| a.run(1, "CREATE INDEX CONCURRENTLY e_beside ON e_built (e_bad(id))"));
    three.start()?;
    done?;
    all_are_online(a)?;
    a.run(1, "INSERT INTO e_built VALUES (2)")?;
    a.expect("SELECT count(*) FROM e_built", "2")?;
    a.same("SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = 'e_built'::regclass ORDER BY 1")?;
    let unused =
        "SELECT count(*) FROM pg_index WHERE indrelid = 'e_built'::regclass AND NOT indislive";
    ensure!(a.ask(3, unused)? == "5", "node 3 uses some of the indexes");
    let problems = "SELECT count(*) FROM mtm.health() WHERE node_id = 3 AND problem LIKE '%e_endless%' AND advice LIKE '%REINDEX INDEX%'";
    until("mtm.health() says it", SOON, || Ok((a.ask(1, problems)? == "1").then_some(())))?;
    limit(a, 3, "DEFAULT")?;
    a.run(1, &mended)?;
    a.run(1, "CREATE OR REPLACE FUNCTION e_new_f(id int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT id'")?;
    a.run(1, "DROP INDEX e_some")?;
    for index in ["e_endless", "e_built_e_bad_idx", "e_no_two"] {
        a.run(3, &format!("REINDEX INDEX {index}"))?;
    }
    ensure!(a.ask(3, unused)? == "1", "REINDEX does not bring them back");
    a.expect("SET enable_seqscan = off; SELECT id FROM e_built WHERE e_bad(id) = 2", "2")?;
    // With one that is still out of use.
    a.run(1, "DROP TABLE e_built, e_new").map(drop)
}

/// What a domain checks was checked where that was committed, and may wait for ever here.
fn checks_that_do_not_end(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let port = a.cluster.node(3)?.port;
    a.run(1, "CREATE DOMAIN e_patient AS int; CREATE TABLE e_waiting(id e_patient PRIMARY KEY); INSERT INTO e_waiting VALUES (1)")?;
    limit(a, 3, "'1s'")?;
    without_three(
        a,
        &format!(
            "BEGIN; ALTER DOMAIN e_patient ADD CONSTRAINT waits
               CHECK (CASE WHEN current_setting('port') = '{port}' THEN pg_sleep(3600) IS NULL ELSE true END);
             ALTER DOMAIN e_patient ADD CONSTRAINT later CHECK (VALUE > 0) NOT VALID;
             ALTER DOMAIN e_patient VALIDATE CONSTRAINT later;
             CREATE VIEW e_literal AS SELECT '{{1}}'::e_patient[] AS v;
             CREATE TABLE e_default(id int PRIMARY KEY, v e_patient[] DEFAULT '{{2}}'); COMMIT"
        ),
    )?;
    all_are_online(a)?;
    limit(a, 3, "DEFAULT")?;
    a.expect("SELECT v::text FROM e_literal", "{1}")?;
    a.same("SELECT conname, convalidated, pg_get_constraintdef(oid) FROM pg_constraint WHERE contypid = 'e_patient'::regtype ORDER BY 1")?;
    a.run(1, "DROP VIEW e_literal; DROP TABLE e_waiting, e_default; DROP DOMAIN e_patient")
        .map(drop)
}

/// A schema change that is committed needs no function that fails now.
fn whose_answers_are_known(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    fails_on_three(a, "e_known")?;
    a.run(1, "CREATE DOMAIN e_domain AS int; CREATE TABLE e_answers(id e_domain PRIMARY KEY); INSERT INTO e_answers VALUES (1)")?;
    without_three(
        a,
        "BEGIN; ALTER DOMAIN e_domain ADD CONSTRAINT known CHECK (e_known(VALUE) > 0);
         ALTER TABLE e_answers ADD COLUMN a int NOT NULL DEFAULT e_known(7), ADD COLUMN b text DEFAULT e_known(8); COMMIT",
    )?;
    all_are_online(a)?;
    a.expect("SELECT a, b FROM e_answers", "7,8")?;
    a.same("SELECT attname, attnotnull, atthasdef, atthasmissing FROM pg_attribute WHERE attrelid = 'e_answers'::regclass AND attnum > 0 ORDER BY 1")?;
    a.same("SELECT conname, convalidated, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'e_answers'::regclass OR contypid = 'e_domain'::regtype ORDER BY 1")?;
    a.run(1, "DROP TABLE e_answers; DROP DOMAIN e_domain").map(drop)
}

/// Who owns a table needs no right to what its rows name, and that may be gone by the time a node comes back.
fn names_of_objects(a: &Arena) -> Result<()> {
    role(a, "e_dot")?;
    session_of(a, 1, "e_dot")?
        .run("CREATE TABLE e_dot.names(id int PRIMARY KEY, a regclass, b regtype[], c regproc)")?;
    let objects = "CREATE SCHEMA e_hidden; CREATE TABLE e_hidden.t(id int PRIMARY KEY);
         CREATE FUNCTION e_hidden.f() RETURNS int LANGUAGE sql AS 'SELECT 1'";
    a.run(1, objects)?;
    let insert = |id: usize| {
        format!(
            "INSERT INTO e_dot.names VALUES ({id}, 'e_hidden.t', '{{e_hidden.t,NULL,int}}', 'e_hidden.f')"
        )
    };
    a.run(1, &insert(1))?;
    a.expect(
        "SELECT a, b::text, c FROM e_dot.names",
        "e_hidden.t,{e_hidden.t,NULL,integer},e_hidden.f",
    )?;
    if a.cluster.kind == Kind::Multimaster {
        // As if that had been committed before, in another order.
        admin(a, 3)?.run("DROP SCHEMA e_hidden CASCADE")?;
        without_three(a, &insert(2))?;
        all_are_online(a)?;
        let kept = a.ask(3, "SELECT count(a), count(b), count(c) FROM e_dot.names WHERE id = 2")?;
        ensure!(kept == "1,1,1", "node 3 has {kept}");
        admin(a, 3)?.run(objects)?;
    }
    a.run(1, "DROP TABLE e_dot.names")?;
    a.run(1, "DROP SCHEMA e_hidden CASCADE").map(drop)
}

/// What a role may do in its own schema it may not do in one of that name which only a returning node has.
fn no_rights_on_a_namesake(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "e_lent")?;
    a.run(1, "GRANT CREATE ON DATABASE mtm TO e_lent")?;
    admin(a, 3)?.run("CREATE SCHEMA e_ops")?;
    without_three(
        a,
        "BEGIN; SET LOCAL ROLE e_lent; CREATE SCHEMA IF NOT EXISTS e_ops;
         CREATE FUNCTION e_ops.e_rotate(text) RETURNS int LANGUAGE sql AS 'SELECT 1'; COMMIT",
    )?;
    let stays = stays_out(a, 3, &["SQLSTATE 42501"]);
    let three = admin(a, 3)?;
    let made = three.one("SELECT count(*) FROM pg_proc WHERE proname = 'e_rotate'")?;
    ensure!(made == "0", "the function is in the superuser's schema");
    stays?;
    three.run("DROP SCHEMA e_ops")?;
    all_are_online(a)?;
    a.expect("SELECT e_ops.e_rotate('')", "1")?;
    a.run(1, "REVOKE CREATE ON DATABASE mtm FROM e_lent").map(drop)
}

/// A schema change is replayed with the rights on schemas that it had, and no others.
fn rights_of_the_time(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "e_cat")?;
    a.run(
        1,
        "CREATE SCHEMA e_shared; GRANT USAGE, CREATE ON SCHEMA e_shared TO e_cat; CREATE SCHEMA e_secret;
         CREATE FUNCTION e_secret.e_whose() RETURNS text LANGUAGE sql AS $$ SELECT 'theirs' $$;
         CREATE FUNCTION e_shared.e_whose() RETURNS text LANGUAGE sql AS $$ SELECT 'hers' $$",
    )?;
    let rights = "SELECT nspname, nspacl FROM pg_namespace WHERE nspname IN ('e_shared', 'e_secret') ORDER BY 1";
    // As if that had been committed before, in another order.
    admin(a, 3)?.run("REVOKE ALL ON SCHEMA e_shared FROM e_cat")?;
    let revoked = a.ask(3, rights)?;
    without_three(
        a,
        "BEGIN; SET LOCAL ROLE e_cat; SET LOCAL search_path = e_secret, e_shared;
         CREATE TABLE hers(id int PRIMARY KEY); CREATE VIEW e_cat.seen AS SELECT e_whose() AS whose; COMMIT",
    )?;
    all_are_online(a)?;
    a.expect(
        "SELECT relowner::regrole FROM pg_class WHERE oid = 'e_shared.hers'::regclass",
        "e_cat",
    )?;
    a.expect("SELECT pg_get_viewdef('e_cat.seen') LIKE '%e_shared.e_whose()%'", "t")?;
    let kept = a.ask(3, rights)?;
    ensure!(kept == revoked, "the rights were {revoked} and are {kept}");
    admin(a, 3)?.run("GRANT USAGE, CREATE ON SCHEMA e_shared TO e_cat")?;
    a.same(rights).map(drop)
}

/// A function that every node executes finds nothing of another user's session.
fn leave_nothing_for_others(a: &Arena) -> Result<()> {
    for name in ["e_ann", "e_ben"] {
        role(a, name)?;
        a.run(1, &format!("ALTER ROLE {name} SET multimaster.remote_functions = '{name}.f'"))?;
    }
    let ann = session_of(a, 1, "e_ann")?;
    ann.run(
        "CREATE FUNCTION e_ann.f() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'PREPARE e_hers AS SELECT 1'; END $$",
    )?;
    let ben = session_of(a, 1, "e_ben")?;
    ben.run(
        "CREATE TABLE e_ben.found(name text PRIMARY KEY);
         CREATE FUNCTION e_ben.f() RETURNS void LANGUAGE sql AS
           $$ INSERT INTO e_ben.found SELECT name FROM pg_prepared_statements WHERE name = 'e_hers' $$",
    )?;
    for _ in 0..3 {
        ann.run("SELECT e_ann.f()")?;
        ann.run("DEALLOCATE e_hers")?;
        ben.run("SELECT e_ben.f()")?;
    }
    a.expect("SELECT count(*) FROM e_ben.found", "0")
}

/// Other nodes cannot take them from the transaction of a statement.
fn settings_of_the_transaction(a: &Arena) -> Result<()> {
    // Later servers refuse such a function themselves.
    if crate::host::major() > 15 {
        return Ok(());
    }
    let create = "CREATE FUNCTION e_set() RETURNS int LANGUAGE sql SET transaction_isolation FROM CURRENT AS 'SELECT 1'";
    if a.cluster.kind == Kind::Multimaster {
        let session = a.on(1)?;
        session.run("BEGIN ISOLATION LEVEL SERIALIZABLE")?;
        let refused = session.refused(create)?;
        ensure!(refused.state == "0A000" && refused.hint.contains("serializable"), "{refused}");
        session.run("ROLLBACK")?;
    }
    a.run(1, create)?;
    a.same("SELECT proconfig FROM pg_proc WHERE proname = 'e_set'").map(drop)
}

/// Everybody waits for a receiver. The server calls a cast to compare keys, and computes constants when it plans a check.
fn of_foreign_keys_are_left_to_workers(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let client = a.on(1)?;
    client.run(
        "CREATE SCHEMA e_keys; SET search_path = e_keys;
         CREATE FUNCTION tell(what text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           RAISE LOG 'e_keys: % in %.', what, pg_backend_pid(); RETURN 1; END $$;
         CREATE TYPE k AS ENUM ('1'); CREATE FUNCTION number(k) RETURNS int IMMUTABLE RETURN tell('cast');
         CREATE CAST (k AS int) WITH FUNCTION number AS IMPLICIT;
         CREATE TABLE one(id int PRIMARY KEY); INSERT INTO one VALUES (1);
         CREATE TABLE many(id int PRIMARY KEY, one k REFERENCES one, n int); INSERT INTO many VALUES (1, '1', 0);
         CREATE TABLE parent(id int PRIMARY KEY); INSERT INTO parent VALUES (1);
         CREATE TABLE child(id int PRIMARY KEY, parent int REFERENCES parent);
         CREATE STATISTICS counted ON (id + tell('statistics')) FROM child",
    )?;
    // After a slow transaction a receiver leaves all to workers for a while.
    let tried =
        "SELECT max(state_change) FROM pg_stat_activity WHERE backend_type = 'mtm-logrep-receiver'";
    for change in ["UPDATE parent SET id = id + 1", "UPDATE many SET n = n + 1"] {
        let before = a.ask(2, tried)?;
        until("a receiver has tried it", SOON, || {
            client.run(change)?;
            Ok((a.ask(2, tried)? != before).then_some(()))
        })?;
    }
    a.same("SELECT * FROM e_keys.parent, e_keys.many")?;
    client.run("DROP SCHEMA e_keys CASCADE")?;
    let receivers =
        a.run(2, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'mtm-logrep-receiver'")?;
    ensure!(!receivers.is_empty(), "node 2 has no receivers");
    let log = std::fs::read(&a.cluster.node(2)?.log)?;
    let log = String::from_utf8_lossy(&log);
    let called = ["cast", "statistics"].map(|what| {
        receivers
            .iter()
            .flatten()
            .flatten()
            .any(|pid| log.contains(&format!("e_keys: {what} in {pid}.")))
    });
    ensure!(called == [false; 2], "a receiver has called the cast, the statistics: {called:?}");
    Ok(())
}

/// Those of comparisons and suspicions have a `statement_timeout`, which a function can catch.
fn hold_no_question_of_a_node(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE FUNCTION e_holds() RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           WHILE current_setting('transaction_read_only')::bool LOOP
             BEGIN PERFORM pg_sleep(0.1); EXCEPTION WHEN query_canceled THEN NULL; END;
           END LOOP;
           RETURN true; END $$;
         CREATE TABLE e_asked(id int PRIMARY KEY); CREATE INDEX ON e_asked (id) WHERE e_holds()",
    )?;
    let asker = admin(a, 2)?.patience(SOON);
    asker.run("SET statement_timeout = '2s'")?;
    let ended = asker.refused(r"SELECT mtm.open_query('\x007200'::bytea || 'public.e_asked' || '\x00' || 'SELECT id FROM ONLY public.e_asked')")?;
    ensure!(ended.state == "57P01", "{ended}");
    a.run(1, "DROP TABLE e_asked").map(drop)
}
