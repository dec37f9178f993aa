//! Functions that a superuser has put into an operator class or a cast, and that an ordinary role can still replace.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, said_since, stays_out};
use super::no_more_rights::without_three;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("operator_classes":
    their_functions_run_as_the_owner,
    one_that_fails_keeps_no_node_out,
    workers_call_no_cast,
    health_names_their_owners,
    no_worker_keeps_the_cast_of_a_key,
);

/// A role whose function `cmp` orders `json`, after it has done `first`.
fn with_class(a: &Arena, role: &str, first: &str) -> Result<Session> {
    let session = owner(a, role)?;
    session.run(&format!(
        "CREATE FUNCTION cmp(json, json) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN {first}; RETURN bttextcmp($1::text, $2::text); END $$;
         CREATE FUNCTION same(json, json) RETURNS bool IMMUTABLE RETURN cmp($1, $2) = 0;
         CREATE FUNCTION less(json, json) RETURNS bool IMMUTABLE RETURN cmp($1, $2) < 0;
         CREATE OPERATOR = (leftarg = json, rightarg = json, function = same);
         CREATE OPERATOR < (leftarg = json, rightarg = json, function = less)"
    ))?;
    a.run(
        1,
        &format!(
            "CREATE OPERATOR CLASS {role}.ops DEFAULT FOR TYPE json USING btree
               AS OPERATOR 1 {role}.<, OPERATOR 3 {role}.=, FUNCTION 1 {role}.cmp(json, json)"
        ),
    )?;
    Ok(session)
}

/// For an array the server's own class leads to them, and for a child the operator of its parent.
fn their_functions_run_as_the_owner(a: &Arena) -> Result<()> {
    let looks = "IF current_user <> 'oc_keys' OR session_user <> 'oc_keys' THEN
                   RAISE 'as % in a session of %', current_user, session_user; END IF;
                 PERFORM set_config('array_nulls', 'off', false)";
    let session = with_class(a, "oc_keys", looks)?;
    let written =
        [("json", "1", "2"), ("json[]", "{1}", "{2}")].iter().try_for_each(|(of, one, two)| {
            for statement in [
                format!("CREATE TABLE p(id int PRIMARY KEY, k {of} UNIQUE)"),
                format!("CREATE TABLE c(id int PRIMARY KEY, k {of} REFERENCES p(k))"),
                format!("INSERT INTO p VALUES (1, '{one}')"),
                format!("INSERT INTO c VALUES (1, '{one}')"),
                format!("INSERT INTO p VALUES (2, '{two}')"),
                format!("UPDATE c SET k = '{two}'"),
                "DELETE FROM p WHERE id = 1".to_owned(),
                "DROP TABLE p, c".to_owned(),
            ] {
                session.run(&statement)?;
            }
            anyhow::Ok(())
        });
    a.run(1, "CREATE DOMAIN oc_keys.d AS text; CREATE TABLE oc_keys.t(v oc_keys.d[]); INSERT INTO oc_keys.t VALUES ('{NULL}')")?;
    let same = a.expect("SELECT v[1] IS NULL FROM oc_keys.t", "t");
    a.run(1, "DROP SCHEMA oc_keys CASCADE")?;
    written.and(same)
}

fn one_that_fails_keeps_no_node_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let port = a.cluster.node(3)?.port;
    let fails = format!("IF current_setting('port') = '{port}' THEN RAISE 'not here'; END IF");
    with_class(a, "oc_fails", &fails)?
        .run("CREATE TABLE t(id int PRIMARY KEY, k json); CREATE INDEX ON t (k)")?;
    without_three(a, "INSERT INTO oc_fails.t VALUES (1, '1'), (2, '2')")?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM oc_fails.t", "2")?;
    a.run(1, "DROP SCHEMA oc_fails CASCADE").map(drop)
}

/// Such casts take the place of the conversion by text, whatever the path is. A duplicate key makes a node ask its catalog.
fn workers_call_no_cast(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, three) = (owner(a, "oc_casts")?, a.cluster.node(3)?);
    session.run("CREATE TABLE t(id int PRIMARY KEY)")?;
    let casts = [
        ("text", "oid"),
        ("text", "int4"),
        ("text", "int8"),
        ("regclass", "text"),
        ("xid", "text"),
    ];
    for (from, to) in casts {
        session.run(&format!(
            "CREATE FUNCTION as_{to}({from}) RETURNS {to} LANGUAGE plpgsql AS $$ BEGIN
               IF inet_client_port() IS NULL THEN RAISE LOG 'a worker %', 'casts'; END IF;
               RETURN {to}in({from}out($1)); END $$"
        ))?;
        a.run(1, &format!("CREATE CAST ({from} AS {to}) WITH FUNCTION oc_casts.as_{to}({from})"))?;
    }
    let since = std::fs::metadata(&three.log)?.len();
    admin(a, 3)?.run("INSERT INTO oc_casts.t VALUES (1)")?;
    until("the others go on", Duration::from_secs(60), || {
        Ok(session.run("INSERT INTO t VALUES (1)").ok())
    })?;
    stays_out(a, 3, &["oc_casts.t"])?;
    admin(a, 3)?.run("DELETE FROM oc_casts.t")?;
    admin(a, 3)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    a.run(1, "DROP SCHEMA oc_casts CASCADE")?;
    for words in ["a worker casts", "with the rights of a node"] {
        ensure!(said_since(three, since, words)? == 0, "the log says: {words}");
    }
    Ok(())
}

fn health_names_their_owners(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    with_class(a, "oc_named", "NULL")?.run(
        "CREATE FUNCTION fires() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
         CREATE FUNCTION casts(point) RETURNS int RETURN 1;
         CREATE FUNCTION validates(text[], oid) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
         CREATE TYPE e AS ENUM (); CREATE FUNCTION own(e) RETURNS int RETURN 1; CREATE CAST (e AS int) WITH FUNCTION own",
    )?;
    a.run(
        1,
        "CREATE EVENT TRIGGER oc_named ON table_rewrite EXECUTE FUNCTION oc_named.fires();
         CREATE CAST (point AS int) WITH FUNCTION oc_named.casts;
         CREATE FOREIGN DATA WRAPPER oc_named VALIDATOR oc_named.validates",
    )?;
    let named = r"SELECT (regexp_matches(problem, 'oc_named\.(\w+)\(', 'g'))[1] FROM mtm.health() WHERE node_id = 1 ORDER BY 1";
    let before = a.ask(1, named)?;
    a.run(1, "REASSIGN OWNED BY oc_named TO CURRENT_USER")?;
    let after = a.ask(1, named)?;
    a.run(1, "DROP SCHEMA oc_named CASCADE")?;
    ensure!(
        before == "casts;cmp;fires;less;same;validates" && after.is_empty(),
        "{before}, then {after}"
    );
    Ok(())
}

/// The server keeps it for the life of a process, and workers outlive all sessions.
fn no_worker_keeps_the_cast_of_a_key(a: &Arena) -> Result<()> {
    is_not_kept(a, "oc_key.e")?;
    is_not_kept(a, "json")?;
    // With the server's own casts, an equal key is still an unchanged one.
    a.run(
        1,
        "CREATE TABLE oc_floats(k float8 PRIMARY KEY); CREATE TABLE oc_orphan AS SELECT 1.0 AS k",
    )?;
    a.run(1, "ALTER TABLE oc_orphan ADD FOREIGN KEY (k) REFERENCES oc_floats NOT VALID")?;
    a.on(1)?.run("UPDATE oc_orphan SET k = 1.00")?;
    a.run(1, "DROP TABLE oc_orphan, oc_floats").map(drop)
}

fn is_not_kept(a: &Arena, from: &str) -> Result<()> {
    let cast = |name| {
        format!(
            "CREATE FUNCTION oc_key.{name}({from}) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN int4in(textout($1::text)); END';
             CREATE CAST ({from} AS int) WITH FUNCTION oc_key.{name} AS IMPLICIT"
        )
    };
    a.run(
        1,
        &format!(
            "CREATE SCHEMA oc_key; CREATE TYPE oc_key.e AS ENUM ('1', '2'); {}",
            cast("former")
        ),
    )?;
    a.run(1, &format!("CREATE TABLE oc_key.p(k int PRIMARY KEY); CREATE TABLE oc_key.c(id int PRIMARY KEY, k {from} REFERENCES oc_key.p, n int)"))?;
    a.run(1, "INSERT INTO oc_key.p VALUES (1); INSERT INTO oc_key.c VALUES (1, '1', 0)")?;
    // The key does not depend on the cast, and a session keeps its function.
    let session = a.on(1)?;
    session.run("UPDATE oc_key.c SET n = 1")?;
    session.run(&format!("DROP CAST ({from} AS int)"))?;
    session.run("UPDATE oc_key.c SET n = -1")?;
    a.run(2, &format!("DROP FUNCTION oc_key.former CASCADE; {}", cast("present")))?;
    a.run(1, "UPDATE oc_key.c SET n = 2")?;
    // Peers still check the keys that are new.
    let local = a.cluster.node(1)?.connect_as(crate::server::DATABASE, "mtm_admin")?;
    local.run("INSERT INTO oc_key.p VALUES (2)")?;
    let errors = [
        "UPDATE oc_key.c SET k = '2'",
        "INSERT INTO oc_key.c VALUES (2, '2'); UPDATE oc_key.c SET n = 3",
    ]
    .map(|change| a.on(1).and_then(|session| session.refused(change)));
    a.run(1, "DROP SCHEMA oc_key CASCADE")?;
    errors.into_iter().try_for_each(|error| error.map(drop))
}
