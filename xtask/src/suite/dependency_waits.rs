//! A new object and another node's change of what it needs wait for each other. Nobody gets 40001.

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use super::row_waits::{table, while_waits};
use super::value_waits::{after, fails, follows, passes};
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("dependency_waits":
    a_drop_meets_what_needs_its_object,
    a_change_follows_what_needs_its_object,
    a_new_object_goes_with_a_cascade,
    namesakes_are_not_locked,
    who_is_waited_for_goes_on_with_the_object,
    who_waits_for_a_definition_keeps_nobody_out,
    an_enum_is_locked_behind_its_tables,
    a_deadlock_over_objects_ends_one,
    a_wait_for_an_object_can_be_given_up,
    a_stranger_locks_no_object,
);

/// How something is made, what needs it, and how it goes.
const NEEDS: [[&str; 3]; 12] = [
    ["CREATE TYPE dn.x AS ENUM ('a')", "CREATE TABLE dn.n(a dn.x[])", "DROP TYPE dn.x"],
    ["CREATE DOMAIN dn.x int", "CREATE DOMAIN dn.n dn.x", "DROP DOMAIN dn.x"],
    ["CREATE TYPE dn.x AS (a int)", "CREATE DOMAIN dn.n dn.x", "DROP TYPE dn.x"],
    [
        "CREATE TABLE dn.x(a int)",
        "CREATE FUNCTION dn.n(dn.x) RETURNS int RETURN 1",
        "DROP TABLE dn.x",
    ],
    [
        "CREATE FUNCTION dn.x(text) RETURNS int RETURN 1; CREATE FUNCTION dn.x(int) RETURNS int RETURN 1",
        "CREATE VIEW dn.n AS SELECT dn.x(1)",
        "DROP FUNCTION dn.x(int)",
    ],
    [
        "CREATE OPERATOR dn.@ (rightarg = int8, function = int8abs);
         CREATE OPERATOR dn.@ (rightarg = int, function = int4abs)",
        "CREATE VIEW dn.n AS SELECT OPERATOR(dn.@) 1",
        "DROP OPERATOR dn.@ (NONE, int)",
    ],
    [
        "CREATE COLLATION dn.x FROM \"C\"",
        "CREATE TABLE dn.n(a text COLLATE dn.x)",
        "DROP COLLATION dn.x",
    ],
    [
        "CREATE EXTENSION moddatetime SCHEMA dn; CREATE TABLE dn.t()",
        "CREATE TRIGGER n BEFORE UPDATE ON dn.t EXECUTE FUNCTION dn.moddatetime()",
        "DROP EXTENSION moddatetime",
    ],
    [
        "CREATE ROLE dn_role; CREATE DOMAIN dn.x int; ALTER DOMAIN dn.x OWNER TO dn_role",
        "CREATE TABLE dn.n(a dn.x)",
        "DROP OWNED BY dn_role",
    ],
    ["CREATE ROLE dn_role", "GRANT USAGE ON SCHEMA dn TO dn_role", "DROP ROLE dn_role"],
    ["SELECT", "CREATE FUNCTION dn.n() RETURNS int RETURN 1", "DROP SCHEMA dn"],
    ["SELECT", "CREATE COLLATION dn.n FROM \"C\"", "DROP SCHEMA dn"],
];

/// Older minor releases lock nothing for a new object.
fn locks_what_is_needed(a: &Arena) -> Result<bool> {
    let session = a.on(1)?;
    session.run("CREATE DOMAIN pg_temp.x int")?;
    session.run("BEGIN; CREATE FUNCTION pg_temp.n(pg_temp.x) RETURNS int RETURN 1")?;
    Ok(session.one("SELECT count(*) FROM pg_locks WHERE objid = 'pg_temp.x'::regtype")? != "0")
}

fn anew(a: &Arena, objects: &str) -> Result<()> {
    a.run(3, "DROP SCHEMA IF EXISTS dn CASCADE; DROP ROLE IF EXISTS dn_role; CREATE SCHEMA dn")?;
    a.run(3, objects).map(drop)
}

fn a_drop_meets_what_needs_its_object(a: &Arena) -> Result<()> {
    if !locks_what_is_needed(a)? {
        return Ok(());
    }
    for [make, need, remove] in NEEDS {
        for (first, second, state) in [(need, remove, "2BP01"), (remove, need, "42704")] {
            anew(a, make)?;
            let got = after(a, first, second)?;
            ensure!(got == state, "{second} after {first}: {got}");
        }
    }
    Ok(())
}

fn a_change_follows_what_needs_its_object(a: &Arena) -> Result<()> {
    if !locks_what_is_needed(a)? {
        return Ok(());
    }
    let make = "CREATE FUNCTION dn.f() RETURNS int RETURN 1; CREATE TYPE dn.c AS (a int);
                CREATE TABLE dn.t(a int); CREATE ROLE dn_role";
    let need = "CREATE FUNCTION dn.n(dn.c, dn.t) RETURNS int RETURN dn.f()";
    for change in [
        "CREATE OR REPLACE FUNCTION dn.f() RETURNS int RETURN 2",
        "ALTER FUNCTION dn.f OWNER TO dn_role",
        "ALTER TYPE dn.c ALTER ATTRIBUTE a TYPE text",
        "ALTER TABLE dn.t ADD b int DEFAULT 1",
    ] {
        for (first, second) in [(need, change), (change, need)] {
            anew(a, make)?;
            follows(a, first, second)?;
        }
    }
    anew(a, make)?;
    follows(a, need, "ALTER FUNCTION dn.f RENAME TO g")?;
    follows(a, "CREATE TABLE dn.u(a dn.c)", "ALTER TYPE dn.c RENAME TO d")
}

fn a_new_object_goes_with_a_cascade(a: &Arena) -> Result<()> {
    anew(a, "CREATE TYPE dn.x AS ENUM ('a')")?;
    follows(a, "CREATE TABLE dn_outside(id int PRIMARY KEY, a dn.x)", "DROP SCHEMA dn CASCADE")?;
    a.run(3, "INSERT INTO dn_outside VALUES (1)")?;
    a.expect("TABLE dn_outside", "1")
}

fn namesakes_are_not_locked(a: &Arena) -> Result<()> {
    anew(
        a,
        "CREATE FUNCTION dn.x(int) RETURNS int RETURN 1; CREATE FUNCTION dn.x() RETURNS int RETURN 1",
    )?;
    a.run(1, "CREATE DOMAIN dn.x int")?;
    passes(a, "DROP FUNCTION dn.x()", "CREATE VIEW dn.n AS SELECT dn.x(1)::dn.x")
}

fn who_is_waited_for_goes_on_with_the_object(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    for more in
        ["COMMENT ON TYPE dn.x IS 'x'", "ALTER TYPE dn.x ADD VALUE 'b'", "DROP TYPE dn.x CASCADE"]
    {
        anew(a, "CREATE TYPE dn.x AS ENUM ('a')")?;
        one.run("BEGIN; CREATE TABLE dn.n(id int PRIMARY KEY, a dn.x)")?;
        two.run("BEGIN")?;
        let goes_on = || Ok(one.run(&format!("{more}; COMMIT")).map(drop)?);
        while_waits(a, 2, &two, "DROP TYPE IF EXISTS dn.x CASCADE", goes_on)??;
        two.run("COMMIT")?;
    }
    Ok(())
}

/// Each look at the object would wait for `deadlock_timeout`.
fn who_waits_for_a_definition_keeps_nobody_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    anew(a, "CREATE FUNCTION dn.f() RETURNS int RETURN 1")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; ALTER FUNCTION dn.f STABLE")?;
    let more = "SET LOCAL statement_timeout = '3s'; COMMENT ON FUNCTION dn.f IS 'x'; COMMIT";
    while_waits(a, 2, &two, "DROP FUNCTION dn.f", || Ok(one.run(more).map(drop)?))??;
    Ok(())
}

fn an_enum_is_locked_behind_its_tables(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    anew(a, "CREATE TYPE dn.x AS ENUM ('a'); CREATE TABLE dn.n(a dn.x PRIMARY KEY)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; INSERT INTO dn.n VALUES ('a')")?;
    let goes_on = || Ok(one.run("ALTER TABLE dn.n ADD b dn.x; COMMIT").map(drop)?);
    while_waits(a, 2, &two, "ALTER TYPE dn.x RENAME VALUE 'a' TO 'b'", goes_on)??;
    follows(a, "CREATE TABLE dn.m(a dn.x DEFAULT 'b')", "ALTER TYPE dn.x RENAME VALUE 'b' TO 'c'")?;
    a.expect("TABLE dn.n", "c,~")
}

fn a_deadlock_over_objects_ends_one(a: &Arena) -> Result<()> {
    table(a, "dn_rows")?;
    anew(a, "CREATE TYPE dn.x AS ENUM ('a')")?;
    let (one, two, update) = (a.on(1)?, a.on(2)?, "UPDATE dn_rows SET v = 1 WHERE id = 1");
    let [need, remove] = ["CREATE TABLE dn.n(a dn.x)", "DROP TYPE dn.x"];
    for (first, second) in [(need, remove), (remove, need)] {
        one.run(&format!("BEGIN; {first}"))?;
        two.run(&format!("BEGIN; {update}"))?;
        let mut other = Ok(Vec::new());
        let outcome = while_waits(a, 2, &two, second, || {
            other = one.run(update);
            Ok(one.run("ROLLBACK").map(drop)?)
        })?;
        let states: Vec<_> =
            [outcome, other].into_iter().filter_map(|of| Some(of.err()?.state)).collect();
        ensure!(states == ["40P01"], "{second} after {first}: {states:?}");
        two.run("ROLLBACK")?;
    }
    Ok(())
}

fn a_wait_for_an_object_can_be_given_up(a: &Arena) -> Result<()> {
    anew(a, "CREATE TYPE dn.x AS ENUM ('a')")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; SAVEPOINT s; DROP TYPE dn.x")?;
    fails(&two, "BEGIN; SET LOCAL lock_timeout = 50; CREATE TABLE dn.n(a dn.x)", "55P03")?;
    one.run("ROLLBACK TO s")?;
    two.run("ROLLBACK; BEGIN; CREATE TABLE dn.n(a dn.x)")?;
    fails(&one, "SET LOCAL lock_timeout = 50; DROP TYPE dn.x", "55P03")?;
    a.run(3, "CREATE TABLE dn.m(a dn.x)")?;
    Ok(two.run("COMMIT").map(drop)?)
}

/// Others would wait behind him.
fn a_stranger_locks_no_object(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    anew(
        a,
        "CREATE TYPE dn.x AS ENUM ('a'); CREATE ROLE dn_role; GRANT USAGE ON SCHEMA dn TO PUBLIC",
    )?;
    let (stranger, two) = (owner(a, "dn_stranger")?, a.on(2)?);
    two.run("BEGIN; CREATE TABLE dn.n(a dn.x); GRANT SELECT ON dn.n TO dn_role")?;
    stranger.run("SET lock_timeout = '2s'")?;
    ["DROP TYPE dn.x", "DROP SCHEMA dn CASCADE", "DROP ROLE dn_role"]
        .iter()
        .try_for_each(|sql| fails(&stranger, sql, "42501"))
}
