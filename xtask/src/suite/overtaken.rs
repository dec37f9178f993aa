//! A schema change is overtaken while it commits: its origin has said what came out, and the peers execute it only after
//! another one.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::schema_races::random::{self, Script, TRY_AGAIN};
use super::schema_races::{ROLES_EXCHANGED, reset};
use crate::session::Session;
use crate::torture::dice::Dice;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

checks!("overtaken":
    by_other_names_of_what_it_needs,
    by_other_names_within_its_constants,
    by_a_script_that_renames,
    with_nothing_to_do,
    while_it_grants_on_columns,
    by_other_fields_and_states,
    by_another_type_of_a_field,
    by_another_partner_of_its_operator,
    no_new_column_waits_for_a_drop,
    by_what_does_not_concern_it,
    by_a_change_that_is_drawn,
);

const PATIENCE: Duration = Duration::from_secs(60);

/// A transaction on node 1 whose first row the peers can be kept from.
fn begin(a: &Arena, before: &str) -> Result<Session> {
    reset(a)?;
    a.run(
        1,
        &format!(
            "CREATE TABLE IF NOT EXISTS overtaken_gate (a serial PRIMARY KEY); SET search_path = sr; {before}"
        ),
    )?;
    let first = a.by_votes(1)?.patience(PATIENCE);
    first.run("BEGIN; INSERT INTO overtaken_gate DEFAULT VALUES; SET search_path = sr")?;
    Ok(first)
}

/// Commits it, with `second` in between. Returns whether that has succeeded.
fn commit(a: &Arena, first: &Session, second: impl FnOnce() -> Result<()> + Send) -> Result<bool> {
    const WAITS: &str =
        "SELECT count(*) FROM pg_locks WHERE relation = 'overtaken_gate'::regclass AND NOT granted";
    let gates = [admin(a, 2)?, admin(a, 3)?];
    gates.iter().try_for_each(|gate| gate.run("BEGIN; LOCK overtaken_gate").map(drop))?;
    let has_failed = &AtomicBool::new(false);
    let (ended, second) = Arena::both(
        || first.run("COMMIT").inspect_err(|_| has_failed.store(true, Ordering::Relaxed)),
        move || {
            until("it waits on node 2", PATIENCE, || {
                Ok((has_failed.load(Ordering::Relaxed) || gates[0].one(WAITS)? != "0")
                    .then_some(()))
            })?;
            let second = second();
            drop(gates);
            second
        },
    );
    second?;
    if let Err(error) = &ended {
        ensure!(TRY_AGAIN.contains(&&*error.state), "COMMIT: {error}");
    }
    random::compare(a)?;
    Ok(ended.is_ok())
}

/// Each case has what is there before, the first transaction and the second. One of them may have to try again.
fn all(a: &Arena, cases: &[(&str, &str, &str)]) -> Result<()> {
    for (before, statement, meanwhile) in cases {
        let first = begin(a, before)?;
        first.run(statement)?;
        let ended = commit(a, &first, || {
            let second = format!(
                "BEGIN; SET search_path = sr; SET lock_timeout = '1s'; {meanwhile}; COMMIT"
            );
            match a.by_votes(2)?.run(&second) {
                Err(error) if !TRY_AGAIN.contains(&&*error.state) => Err(error.into()),
                _ => Ok(()),
            }
        });
        ended.with_context(|| format!("{statement} || {meanwhile}"))?;
    }
    reset(a)
}

fn by_other_names_within_its_constants(a: &Arena) -> Result<()> {
    let before = "CREATE VIEW p AS SELECT; CREATE VIEW q AS SELECT; CREATE TABLE t (a regclass) PARTITION BY LIST (a);
        CREATE TYPE pair AS (gone int, n int, c regclass); ALTER TYPE pair DROP ATTRIBUTE gone;
        CREATE TYPE classrange AS RANGE (subtype = regclass)";
    let exchanged = "ALTER VIEW p RENAME TO z; ALTER VIEW q RENAME TO p";
    let view = "CREATE VIEW n AS SELECT '{NULL,p}'::regclass[] AS \"{CONST :consttype \"";
    all(
        a,
        &[
            (before, view, exchanged),
            (before, "CREATE TABLE n PARTITION OF t FOR VALUES IN ('p')", exchanged),
            (before, view, "DROP VIEW p; CREATE VIEW p AS SELECT"),
            (before, "CREATE TABLE n (x pair DEFAULT '(,p)')", exchanged),
            (before, "CREATE INDEX ON t (a) WHERE a <@ '{[p,)}'::classmultirange", exchanged),
            (
                before,
                "CREATE POLICY n ON t USING ('{sr_one=r/sr_one}'::aclitem[] IS NULL)",
                ROLES_EXCHANGED,
            ),
        ],
    )
}

fn by_a_script_that_renames(a: &Arena) -> Result<()> {
    super::schema_details::install_scripts(a)?;
    let before = "CREATE FUNCTION f() RETURNS int RETURN 1; CREATE FUNCTION g() RETURNS int RETURN 2;
        CREATE TYPE e AS ENUM ('a', 'b'); CREATE TABLE t (a e); CREATE EXTENSION sr_script VERSION '1';
        ALTER EXTENSION sr_script ADD FUNCTION f; ALTER EXTENSION sr_script ADD FUNCTION g";
    all(
        a,
        &[
            (before, "INSERT INTO t VALUES ('a')", "ALTER EXTENSION sr_script UPDATE TO relabels"),
            (before, "CREATE VIEW n AS SELECT f()", "ALTER EXTENSION sr_script UPDATE TO renames"),
        ],
    )
}

/// Both nodes describe it in the same words, which mean other objects.
fn by_other_names_of_what_it_needs(a: &Arena) -> Result<()> {
    let domains = "CREATE DOMAIN d int CONSTRAINT c CHECK (true); CREATE DOMAIN e text CONSTRAINT c CHECK (true);
        CREATE TABLE t (a text); CREATE FUNCTION f(d) RETURNS int RETURN 1; CREATE FUNCTION f(e) RETURNS int RETURN 2";
    let exchanged = "ALTER DOMAIN d RENAME TO z; ALTER DOMAIN e RENAME TO d";
    all(
        a,
        &[
            (domains, "CREATE TABLE n (x d)", exchanged),
            (domains, "CREATE VIEW n AS SELECT NULL::d[] AS x", exchanged),
            (domains, "ALTER TABLE t ALTER a SET DEFAULT NULL::d", exchanged),
            (domains, "COMMENT ON FUNCTION f(d) IS 'said'", exchanged),
            (domains, "DROP FUNCTION f(d)", exchanged),
            (domains, "ALTER DOMAIN d DROP CONSTRAINT c", exchanged),
            (
                "CREATE SCHEMA sr_other; CREATE FUNCTION sr_other.f() RETURNS int RETURN 1",
                "CREATE VIEW n AS SELECT sr_other.f()",
                "ALTER SCHEMA sr_other RENAME TO sr_third; CREATE SCHEMA sr_other;
                 CREATE FUNCTION sr_other.f() RETURNS int RETURN 2",
            ),
            (
                "CREATE TABLE t (a int); CREATE TABLE u (b text)",
                "CREATE FUNCTION f(t) RETURNS int RETURN 1",
                "ALTER TABLE t RENAME TO z; ALTER TABLE u RENAME TO t",
            ),
            (
                "CREATE TABLE t (); GRANT SELECT ON t TO sr_one, sr_two",
                "REVOKE SELECT ON t FROM sr_one",
                ROLES_EXCHANGED,
            ),
            (
                "CREATE TYPE e AS ENUM ('a', 'b'); CREATE TYPE c AS (x e[])",
                "CREATE VIEW n AS SELECT '({a})'::c AS x",
                "ALTER TYPE e RENAME VALUE 'a' TO 'z'; ALTER TYPE e RENAME VALUE 'b' TO 'a'",
            ),
        ],
    )
}

fn by_another_type_of_a_field(a: &Arena) -> Result<()> {
    let constant = "CREATE FUNCTION f() RETURNS c RETURN '(1,2)'::c";
    all(
        a,
        &[
            (
                "CREATE TYPE c AS (a int, b int)",
                constant,
                "ALTER TYPE c ALTER ATTRIBUTE a TYPE real",
            ),
            ("CREATE TABLE c (a int, b int)", constant, "ALTER TABLE c ALTER a TYPE real"),
        ],
    )
}

fn by_another_partner_of_its_operator(a: &Arena) -> Result<()> {
    let partner = "CREATE SCHEMA sr_other; CREATE OPERATOR sr_other.=== (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq)";
    let operator = "CREATE OPERATOR !== (LEFTARG = int, RIGHTARG = int, FUNCTION = int4ne, NEGATOR = OPERATOR(sr_other.===))";
    all(a, &[(partner, operator, &format!("ALTER SCHEMA sr_other RENAME TO sr_third; {partner}"))])
}

/// The function is called after the table, not after its columns.
fn no_new_column_waits_for_a_drop(a: &Arena) -> Result<()> {
    let first =
        begin(a, "CREATE TABLE t (a int PRIMARY KEY); CREATE FUNCTION f(t) RETURNS int RETURN 1")?;
    first.run("DROP FUNCTION f(t)")?;
    a.on(1)?.run("SET lock_timeout = '5s'; ALTER TABLE sr.t ADD b int")?;
    first.run("COMMIT")?;
    reset(a)
}

/// It has written no row, and would undo the second on the peers.
fn with_nothing_to_do(a: &Arena) -> Result<()> {
    let many = "DO $$ BEGIN FOR n IN 1..260 LOOP EXECUTE format('CREATE FUNCTION f%s() RETURNS int RETURN 1', n); END LOOP; END $$";
    let other_owner = "ALTER SCHEMA sr OWNER TO sr_one";
    all(
        a,
        &[
            ("", "ALTER SCHEMA sr OWNER TO mtm", other_owner),
            (other_owner, other_owner, ROLES_EXCHANGED),
            (
                many,
                "GRANT ALL ON ALL FUNCTIONS IN SCHEMA sr TO sr_two; ALTER SCHEMA sr OWNER TO mtm",
                other_owner,
            ),
            (
                "CREATE SCHEMA sr_other",
                "ALTER SCHEMA sr_other OWNER TO mtm",
                "DROP SCHEMA sr_other; CREATE SCHEMA sr_other AUTHORIZATION sr_one",
            ),
        ],
    )
}

/// The server locks no table for that, and writes no row of one.
fn while_it_grants_on_columns(a: &Arena) -> Result<()> {
    let (tables, grant) =
        ("CREATE TABLE t (a int); CREATE TABLE u (a int)", "GRANT SELECT (a) ON t TO sr_one");
    all(
        a,
        &[
            (tables, grant, "ALTER TABLE t RENAME TO z; ALTER TABLE u RENAME TO t"),
            (
                tables,
                "REVOKE SELECT (a) ON t FROM sr_one",
                &format!("CREATE INDEX ON t (a); {grant}"),
            ),
        ],
    )
}

fn by_other_fields_and_states(a: &Arena) -> Result<()> {
    all(
        a,
        &[
            (
                "CREATE TYPE c AS (a int, b int)",
                "CREATE FUNCTION f() RETURNS c RETURN '(1,2)'::c",
                "ALTER TYPE c DROP ATTRIBUTE a, ADD ATTRIBUTE n int",
            ),
            (
                "CREATE TYPE d AS ENUM ('a'); CREATE TYPE e AS ENUM ('b');
                 CREATE FUNCTION step(anyelement, int) RETURNS anyelement LANGUAGE sql AS 'SELECT $1';
                 CREATE FUNCTION final(anyelement) RETURNS int LANGUAGE sql AS 'SELECT 1'",
                "CREATE AGGREGATE g(int) (SFUNC = step, STYPE = d, FINALFUNC = final)",
                "ALTER TYPE d RENAME TO z; ALTER TYPE e RENAME TO d",
            ),
        ],
    )
}

fn by_what_does_not_concern_it(a: &Arena) -> Result<()> {
    let first = begin(a, "CREATE DOMAIN d int; CREATE DOMAIN e int; CREATE TABLE t ()")?;
    first.run("CREATE TABLE n (x d); GRANT SELECT ON t TO sr_one")?;
    let second = "CREATE TABLE sr.m (x sr.d); ALTER DOMAIN sr.e RENAME TO z; COMMENT ON DOMAIN sr.d IS 'said';
        GRANT USAGE ON SCHEMA sr TO sr_two";
    ensure!(commit(a, &first, || a.run(2, second).map(drop))?, "it was refused");
    reset(a)
}

fn by_a_change_that_is_drawn(a: &Arena) -> Result<()> {
    for number in random::pairs(20)? {
        let mut dice = Dice::new(number);
        let (one, two) = (Script::draw_open(&mut dice, 1), Script::draw(&mut dice, &a.ids()));
        let first = begin(a, random::BEFORE)?;
        let ended = one.give(&first).and_then(|()| commit(a, &first, || two.run(a)));
        ended.with_context(|| format!("pair {number}\n  {one}\n  {two}"))?;
    }
    reset(a)
}
