//! Two sessions change the schema at once, in ways in which a statement means something else when it comes to
//! the other nodes. All nodes end with the same definitions: either both have happened, or one of them ends
//! with an error for which applications try again.

pub(super) mod random;

use super::arena::Arena;
use super::checks;
use crate::session::SqlError;
use anyhow::{Context, Result, bail, ensure};
use random::pairs_by_lot;

checks!("schema_races":
    all_objects_of_a_schema,
    several_names_with_if_exists,
    rows_of_tables_made_meanwhile,
    what_a_role_owns,
    what_no_schema_has,
    extensions,
    attributes_of_written_rows,
    attributes_that_follow_others,
    schemas_exchanged_beside_a_drop,
    another_one_is_moved,
    another_overload_is_dropped,
    another_collation_is_copied,
    lists_give_no_rights,
    rights_by_default,
    functions_that_match_better,
    names_found_earlier_on_the_path,
    names_that_were_exchanged,
    one_name_for_two_tables_that_both_change,
    rewrites_of_one_side_only,
    defaults_of_domains,
    copies_of_what_changes,
    values_that_are_renamed,
    nothing_to_take_away,
    names_that_are_gone,
    names_of_toast_tables,
    two_statements_at_the_same_moment,
    what_has_nothing_to_do_with_each_other,
    sets_with_objects_of_one_node,
    what_one_node_makes_by_the_way,
    publications_of_another_table,
    expressions_and_comments,
    refusals_name_the_object,
    without_guesses,
    pairs_by_lot,
);

/// A transaction that is open on node 2 while another session changes the schema.
pub(super) struct Race {
    /// What is there before.
    before: &'static str,
    open: &'static str,
    meanwhile: &'static str,
}

pub(super) const fn race(
    before: &'static str,
    open: &'static str,
    meanwhile: &'static str,
) -> Race {
    Race { before, open, meanwhile }
}

pub(super) const ROLES_EXCHANGED: &str = "ALTER ROLE sr_one RENAME TO sr_x; ALTER ROLE sr_two RENAME TO sr_one; ALTER ROLE sr_x RENAME TO sr_two";

const RESET: &str =
    "DROP PUBLICATION IF EXISTS sr_pub; DROP SCHEMA IF EXISTS sr, sr_other, sr_third CASCADE;
    CREATE SCHEMA sr; GRANT ALL ON SCHEMA sr TO PUBLIC";

/// Definitions of everything in the schemas, and the rows of the tables in them.
const STATE: &str = r"
    SELECT string_agg(line, E'\n' ORDER BY line) FROM (
      SELECT concat_ws(' ', c.oid::regclass, relkind, relowner::regrole, relacl, obj_description(c.oid, 'pg_class'),
        CASE relkind WHEN 'r' THEN query_to_xml(format('SELECT x::text AS line FROM %s x ORDER BY 1', c.oid::regclass), true, true, '')::text
          WHEN 'v' THEN pg_get_viewdef(c.oid) END) FROM pg_class c WHERE relkind IN ('r', 'v', 'S')
          AND relnamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', attrelid::regclass, attname, format_type(atttypid, atttypmod), attnotnull, attcollation::regcollation,
        attacl, pg_get_expr(adbin, adrelid)) FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
        LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
        WHERE attnum > 0 AND relnamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', p.oid::regprocedure, proowner::regrole, proacl,
        obj_description(p.oid, 'pg_proc'), pg_get_function_sqlbody(p.oid)) FROM pg_proc p
        WHERE pronamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', p.oid::regprocedure, prorettype::regtype) FROM pg_proc p
        WHERE pronamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', c.oid::regcollation, collcollate) FROM pg_collation c
        WHERE collnamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', mapcfg::regconfig, count(*)) FROM pg_ts_config_map WHERE mapcfg >= 16384 GROUP BY mapcfg
      UNION ALL SELECT concat_ws(' ', sequencename, increment_by) FROM pg_sequences WHERE schemaname LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', rolname, rolconfig, ARRAY(SELECT roleid::regrole::text FROM pg_auth_members WHERE member = r.oid ORDER BY 1),
        has_parameter_privilege(rolname, 'log_duration', 'SET')) FROM pg_roles r WHERE rolname LIKE 'sr\_%'
      UNION ALL SELECT concat_ws(' ', t.oid::regtype, typowner::regrole, typacl) FROM pg_type t
        WHERE typnamespace::regnamespace::text LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', datdba::regrole, datacl) FROM pg_database WHERE datname = current_database()
      UNION ALL SELECT 'member ' || objid::regclass FROM pg_depend WHERE deptype = 'e' AND classid = 'pg_class'::regclass
      UNION ALL SELECT concat_ws(' ', polname, polrelid::regclass, pg_get_expr(polqual, polrelid)) FROM pg_policy
      UNION ALL SELECT concat_ws(' ', pubname, prrelid::regclass, pubinsert) FROM pg_publication p
        LEFT JOIN pg_publication_rel ON prpubid = p.oid WHERE pubname LIKE 'sr%'
      UNION ALL SELECT concat_ws(' ', rolname, deptype, pg_describe_object(classid, objid, objsubid))
        FROM pg_shdepend JOIN pg_roles r ON r.oid = refobjid JOIN pg_database d ON d.oid = dbid
        WHERE rolname LIKE 'sr\_%' AND datname = current_database()
    ) all_lines(line)";

pub(super) fn reset(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(RESET)?;
    for role in ["sr_one", "sr_two", "sr_three"] {
        if session.one(&format!("SELECT count(*) FROM pg_roles WHERE rolname = '{role}'"))? != "0" {
            session.run(&format!("DROP OWNED BY {role} CASCADE; DROP ROLE {role}"))?;
        }
    }
    Ok(session.run("CREATE ROLE sr_one; CREATE ROLE sr_two").map(drop)?)
}

/// For races that the open transaction must lose: the other one waits for nothing but the nodes' answers.
const TO_LOSE: &str = "SET multimaster.debug_guesses = off; SET lock_timeout = '15s'";

/// Runs a race, with the other session on this node. Returns how the open transaction has ended.
fn run(a: &Arena, race: &Race, other: usize) -> Result<Option<String>> {
    Ok(run_after(a, "", race, other)?.map(|error| error.state))
}

/// The same in sessions that have executed `first`.
fn run_after(a: &Arena, first: &str, race: &Race, other: usize) -> Result<Option<SqlError>> {
    reset(a)?;
    a.run(1, &format!("SET search_path = sr; {}", race.before))?;
    let (open, meanwhile) = (a.by_votes(2)?, a.by_votes(other)?);
    // It may have to wait for the open transaction, as on one server: then that one has no race to lose.
    meanwhile.run("SET lock_timeout = '1s'")?;
    for session in [&open, &meanwhile] {
        session.run(&format!("SET search_path = sr; {first}"))?;
    }
    open.run(&format!("BEGIN; {}", race.open))?;
    if let Err(error) = meanwhile.run(race.meanwhile) {
        ensure!(error.state == "55P03", "{error}");
        meanwhile.run("ROLLBACK")?;
    }
    let ended = open.run("COMMIT");
    a.same(STATE)?;
    Ok(ended.err())
}

/// Each with both sessions on two nodes, and on one.
fn all(a: &Arena, races: &[Race]) -> Result<()> {
    for race in races {
        for other in [1, 2] {
            let what = || format!("{} || {} on node {other}", race.open, race.meanwhile);
            match run(a, race, other).with_context(what)?.as_deref() {
                None | Some("40001") => {}
                Some(state) => bail!("{}: {state}", what()),
            }
        }
    }
    reset(a)
}

/// The same of races in which nobody is refused: the origin's list travels.
pub(super) fn all_commit(a: &Arena, races: &[Race]) -> Result<()> {
    for race in races {
        for other in [1, 2] {
            let what = || format!("{} || {} on node {other}", race.open, race.meanwhile);
            if let Some(error) = run_after(a, "", race, other).with_context(what)? {
                bail!("{}: {error}", what());
            }
        }
    }
    reset(a)
}

/// Races that only the comparison before the vote stands against, in sessions whose path begins with `sr_other`.
pub(super) fn all_lose(a: &Arena, races: &[Race]) -> Result<()> {
    for race in races {
        let what = || format!("{} || {}", race.open, race.meanwhile);
        let first = "SET lock_timeout = '15s'; SET search_path = sr_other, sr";
        let ended = run_after(a, first, race, 1).with_context(what)?;
        random::compare(a).with_context(what)?;
        ensure!(
            ended.as_ref().is_some_and(|error| error.state == "40001"),
            "{}: {ended:?}",
            what()
        );
    }
    reset(a)
}

/// Races in which the other session may have to wait. They end with a comparison of everything.
pub(super) fn all_alike(a: &Arena, races: &[Race]) -> Result<()> {
    for race in races {
        let what = || format!("{} || {}", race.open, race.meanwhile);
        let ended = run(a, race, 1).with_context(what)?;
        random::compare(a).with_context(what)?;
        ensure!(matches!(ended.as_deref(), None | Some("40001")), "{}: {ended:?}", what());
    }
    reset(a)
}

fn all_objects_of_a_schema(a: &Arena) -> Result<()> {
    let sequences = "GRANT USAGE ON ALL SEQUENCES IN SCHEMA sr TO sr_one";
    let functions = "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA sr TO sr_one";
    all_commit(
        a,
        &[
            race(
                "CREATE TYPE e AS ENUM (); CREATE FUNCTION g(e[]) RETURNS int RETURN 1; CREATE PROCEDURE p() BEGIN ATOMIC END;
                 CREATE AGGREGATE c(*) (SFUNC = int8inc, STYPE = int8, INITCOND = 0)",
                functions,
                "CREATE FUNCTION f() RETURNS int RETURN 1",
            ),
            race(
                "CREATE TABLE t (a int)",
                "GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one",
                "CREATE TABLE t2 (a int)",
            ),
            race("CREATE SEQUENCE s", sequences, "CREATE SEQUENCE s2"),
            race("", functions, "CREATE FUNCTION f() RETURNS int RETURN 1"),
            race(
                "ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT SELECT ON TABLES TO sr_one; CREATE TABLE t (a int)",
                "REVOKE ALL ON ALL TABLES IN SCHEMA sr FROM sr_one",
                "CREATE TABLE t2 (a int)",
            ),
        ],
    )
}

/// Nodes would also be the same if all had lost the new table.
fn rows_of_tables_made_meanwhile(a: &Arena) -> Result<()> {
    let new = "SET ROLE sr_one; CREATE TABLE t (a int PRIMARY KEY); INSERT INTO t VALUES (1)";
    for drops in ["DROP TABLE IF EXISTS t, u", "DROP OWNED BY sr_one"] {
        for other in [1, 2] {
            let race = race("CREATE TABLE u (); ALTER TABLE u OWNER TO sr_one", drops, new);
            let refused = run_after(a, "SET lock_timeout = '15s'", &race, other)?;
            ensure!(refused.is_none(), "{drops}: {refused:?}");
            a.expect("SELECT a, to_regclass('sr.u') FROM sr.t", "1,~")?;
        }
    }
    reset(a)
}

fn several_names_with_if_exists(a: &Arena) -> Result<()> {
    all_commit(
        a,
        &[
            race("", "DROP ROLE IF EXISTS sr_three, sr_two", "CREATE ROLE sr_three"),
            race(
                "CREATE SCHEMA sr_other",
                "DROP SCHEMA IF EXISTS sr_third, sr_other CASCADE",
                "CREATE SCHEMA sr_third",
            ),
            race(
                "CREATE TABLE u (a int)",
                "DROP TABLE IF EXISTS t, u",
                "CREATE TABLE t (a int PRIMARY KEY); INSERT INTO t VALUES (1)",
            ),
            race(
                "CREATE FUNCTION g() RETURNS int RETURN 1",
                "DROP FUNCTION IF EXISTS f(), g()",
                "CREATE FUNCTION f() RETURNS int RETURN 1",
            ),
            race(
                "CREATE TYPE u AS ENUM ('a')",
                "DROP TYPE IF EXISTS t, u",
                "CREATE TYPE t AS ENUM ('a')",
            ),
            race(
                "CREATE VIEW u AS SELECT 1",
                "DROP VIEW IF EXISTS t, u",
                "CREATE VIEW t AS SELECT 1",
            ),
        ],
    )
}

fn what_a_role_owns(a: &Arena) -> Result<()> {
    let owned = "CREATE TABLE t (a int); ALTER TABLE t OWNER TO sr_one";
    let new = "SET ROLE sr_one; CREATE TABLE t2 (a int PRIMARY KEY); INSERT INTO t2 VALUES (1)";
    let granted = "GRANT SELECT ON t2 TO sr_one";
    let others = "SET ROLE sr_one; CREATE FUNCTION f() RETURNS int RETURN 1; CREATE TYPE e AS ENUM ();
        CREATE TABLE t2 (a serial); ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT SELECT ON TABLES TO sr_two";
    let member = "CREATE TABLE t (a int); ALTER TABLE t OWNER TO sr_one; GRANT sr_one TO sr_two";
    all_commit(
        a,
        &[
            race(owned, "DROP OWNED BY sr_one", new),
            race(owned, "DROP OWNED BY sr_one, sr_two CASCADE", others),
            race(owned, "REASSIGN OWNED BY sr_one TO sr_two; DROP OWNED BY sr_one", others),
            race(member, "SET LOCAL ROLE sr_two; REASSIGN OWNED BY sr_one TO sr_two", new),
            race("CREATE TABLE t2 (a int)", "DROP OWNED BY sr_one", granted),
            race(
                "CREATE TABLE t2 (a int)",
                "DROP OWNED BY sr_one",
                "GRANT SELECT (a) ON t2 TO sr_one; CREATE POLICY p ON t2 TO sr_one",
            ),
        ],
    )?;
    // What is new needs what is listed. The server takes no lock against that.
    let function = "SET ROLE sr_one; CREATE FUNCTION f() RETURNS int RETURN 1";
    let view = "SET ROLE sr_one; CREATE VIEW v AS SELECT f()";
    all(
        a,
        &[
            race(function, "DROP OWNED BY sr_one", view),
            race(function, "DROP OWNED BY sr_one CASCADE", view),
        ],
    )
}

/// A list gives nobody a right: a member who has lost the role by the time of the commit is refused.
fn lists_give_no_rights(a: &Arena) -> Result<()> {
    let member = "CREATE TABLE t (a int); ALTER TABLE t OWNER TO sr_one; GRANT sr_one TO sr_two";
    let lost =
        race(member, "SET LOCAL ROLE sr_two; DROP OWNED BY sr_one", "REVOKE sr_one FROM sr_two");
    let ended = run(a, &lost, 1)?;
    ensure!(ended.as_deref() == Some("40001"), "{ended:?}");
    a.expect("SELECT count(*) FROM sr.t", "0")?;
    reset(a)
}

fn rights_by_default(a: &Arena) -> Result<()> {
    let tables = "ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT SELECT ON TABLES TO sr_one";
    let revoked = "ALTER DEFAULT PRIVILEGES IN SCHEMA sr REVOKE SELECT ON TABLES FROM sr_one";
    let functions = "ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT EXECUTE ON FUNCTIONS TO sr_one";
    let others = "ALTER DEFAULT PRIVILEGES FOR ROLE sr_one REVOKE USAGE ON TYPES FROM PUBLIC;
        ALTER DEFAULT PRIVILEGES FOR ROLE sr_one GRANT USAGE ON SCHEMAS TO sr_two;
        ALTER DEFAULT PRIVILEGES FOR ROLE sr_one REVOKE ALL ON SEQUENCES FROM sr_one";
    all_commit(
        a,
        &[
            race("", "CREATE TABLE t (a int)", tables),
            race("", "CREATE VIEW v AS SELECT 1 AS a", tables),
            race("", "CREATE FUNCTION f() RETURNS int RETURN 1", functions),
            race(tables, "CREATE TABLE t (a int)", revoked),
            race(
                tables,
                "CREATE TABLE t (a int); GRANT INSERT, UPDATE (a) ON t TO sr_two",
                revoked,
            ),
            race(
                "",
                "CREATE SCHEMA sr_other AUTHORIZATION sr_one; SET LOCAL ROLE sr_one;
                 CREATE TYPE e AS ENUM (); CREATE TABLE t (a serial)",
                others,
            ),
        ],
    )?;
    // Rights travel as text, in which a role's name may look like the end of one.
    let odd = r#""sr_"",\ =/{""#;
    a.run(1, &format!("CREATE ROLE {odd}; ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT SELECT ON TABLES TO {odd}, sr_one"))?;
    let open = a.by_votes(2)?;
    open.run("BEGIN; CREATE TABLE sr.t (a int)")?;
    a.run(1, &format!("ALTER DEFAULT PRIVILEGES IN SCHEMA sr REVOKE ALL ON TABLES FROM {odd}"))?;
    open.run("COMMIT")?;
    a.expect("SELECT cardinality(relacl) FROM pg_class WHERE oid = 'sr.t'::regclass", "3")?;
    random::compare(a)?;
    a.run(1, &format!("DROP OWNED BY {odd}; DROP ROLE {odd}"))?;
    reset(a)
}

fn functions_that_match_better(a: &Arena) -> Result<()> {
    let before = "CREATE TABLE t (a int PRIMARY KEY); INSERT INTO t VALUES (1);
        CREATE FUNCTION f(bigint) RETURNS int IMMUTABLE RETURN 1";
    let better = "CREATE FUNCTION f(int) RETURNS int IMMUTABLE RETURN 2";
    all(
        a,
        &[
            race(before, "ALTER TABLE t ADD b int DEFAULT f(1)", better),
            race(before, "ALTER TABLE t ADD b int GENERATED ALWAYS AS (f(a)) STORED", better),
            race(before, "CREATE VIEW v AS SELECT f(a) AS b FROM t", better),
            race(before, "CREATE POLICY p ON t USING (f(a) = 1)", better),
            race(before, "CREATE INDEX i ON t (f(a))", better),
            race(before, "CREATE FUNCTION g() RETURNS int RETURN f(1)", better),
        ],
    )
}

fn names_found_earlier_on_the_path(a: &Arena) -> Result<()> {
    let before = "CREATE SCHEMA sr_other; CREATE TABLE t (a int); CREATE TYPE e AS ENUM ('a');
        CREATE FUNCTION f() RETURNS int RETURN 1";
    let open: [&'static str; 4] = [
        "SET LOCAL search_path = sr_other, sr; CREATE VIEW sr.v AS SELECT * FROM t",
        "SET LOCAL search_path = sr_other, sr; CREATE TABLE sr.u (x e)",
        "SET LOCAL search_path = sr_other, sr; COMMENT ON FUNCTION f IS 'mine'",
        "SET LOCAL search_path = sr_other, sr; GRANT SELECT ON t TO sr_one",
    ];
    all(
        a,
        &[
            race(before, open[0], "CREATE TABLE sr_other.t (a int)"),
            race(before, open[1], "CREATE TYPE sr_other.e AS ENUM ('b')"),
            race(before, open[2], "CREATE FUNCTION sr_other.f() RETURNS int RETURN 2"),
            race(before, open[3], "CREATE TABLE sr_other.t (a int)"),
        ],
    )
}

fn publications_of_another_table(a: &Arena) -> Result<()> {
    let before = "CREATE SCHEMA sr_other; CREATE TABLE t (a int); CREATE TABLE u (a int)";
    let published = "CREATE SCHEMA sr_other; CREATE TABLE t (a int); CREATE TABLE u (a int);
        CREATE PUBLICATION sr_pub FOR TABLE u";
    let other = "CREATE TABLE sr_other.t (a int)";
    all(
        a,
        &[
            race(
                before,
                "SET LOCAL search_path = sr_other, sr; CREATE PUBLICATION sr_pub FOR TABLE t",
                other,
            ),
            race(
                published,
                "SET LOCAL search_path = sr_other, sr; ALTER PUBLICATION sr_pub ADD TABLE t",
                other,
            ),
        ],
    )
}

fn names_that_were_exchanged(a: &Arena) -> Result<()> {
    let types = "BEGIN; ALTER TYPE e RENAME TO e3; ALTER TYPE e2 RENAME TO e; COMMIT";
    let roles =
        "BEGIN; ALTER ROLE sr_one RENAME TO sr_three; ALTER ROLE sr_two RENAME TO sr_one; COMMIT";
    let schemas = "BEGIN; ALTER SCHEMA sr_other RENAME TO sr_third;
        CREATE SCHEMA sr_other; CREATE TABLE sr_other.t (a int); COMMIT";
    all(
        a,
        &[
            race(
                "CREATE TYPE e AS ENUM ('a'); CREATE TYPE e2 AS ENUM ('b')",
                "CREATE TABLE t (x e)",
                types,
            ),
            race("CREATE TABLE t (a int)", "GRANT SELECT ON t TO sr_one", roles),
            race("CREATE TABLE t (a int)", "ALTER TABLE t OWNER TO sr_one", roles),
            race(
                "CREATE SCHEMA sr_other; CREATE TABLE sr_other.t (a int)",
                "CREATE VIEW v AS SELECT * FROM sr_other.t",
                schemas,
            ),
        ],
    )
}

/// The first statement means another table on the other nodes. Both tables are changed everywhere, and defined alike.
fn one_name_for_two_tables_that_both_change(a: &Arena) -> Result<()> {
    let both = "COMMENT ON TABLE sr.t IS 'new'; COMMENT ON TABLE sr_other.t IS 'old'";
    for first in ["ALTER TABLE t ALTER a TYPE int USING a + 1", "COMMENT ON COLUMN t.a IS 'which'"]
    {
        reset(a)?;
        a.run(1, "CREATE SCHEMA sr_other; CREATE TABLE sr_other.t AS SELECT 1 AS a")?;
        let open = a.by_votes(2)?;
        open.run(&format!("SET search_path = sr, sr_other; BEGIN; {first}"))?;
        a.run(1, "CREATE TABLE sr.t AS SELECT 10 AS a")?;
        open.run(both)?;
        let refused = open.run("COMMIT").err();
        a.same(STATE)?;
        let refused = refused.with_context(|| format!("{first} was committed"))?;
        ensure!(refused.state == "40001", "{first}: {refused}");
    }
    reset(a)
}

/// Who rewrites a table for its origin empties it first, and takes the rows from there.
fn rewrites_of_one_side_only(a: &Arena) -> Result<()> {
    let add = "ALTER TABLE t ADD c int DEFAULT f()";
    all(
        a,
        &[
            race(
                "CREATE TABLE t AS SELECT 1 AS a; CREATE FUNCTION f() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'",
                add,
                "ALTER FUNCTION f() VOLATILE",
            ),
            race(
                "CREATE TABLE t AS SELECT 1 AS a; CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'",
                add,
                "ALTER FUNCTION f() STABLE",
            ),
        ],
    )
}

/// Rows that were there before a column have the default of that moment.
fn defaults_of_domains(a: &Arena) -> Result<()> {
    let (add, set) = ("ALTER TABLE t ADD c d", "ALTER DOMAIN d SET DEFAULT 2");
    all(
        a,
        &[
            race("CREATE TABLE t AS SELECT 1 AS a; CREATE DOMAIN d AS int DEFAULT 1", add, set),
            race("CREATE TABLE t AS SELECT 1 AS a; CREATE DOMAIN d AS int", add, set),
        ],
    )
}

/// A copy does not depend on its model.
fn copies_of_what_changes(a: &Arena) -> Result<()> {
    all(
        a,
        &[
            race(
                "CREATE TABLE t (a int)",
                "CREATE FUNCTION g() RETURNS t.a%TYPE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'",
                "ALTER TABLE t ALTER a TYPE bigint",
            ),
            race(
                "CREATE TEXT SEARCH CONFIGURATION o (COPY = simple)",
                "CREATE TEXT SEARCH CONFIGURATION c (COPY = o)",
                "ALTER TEXT SEARCH CONFIGURATION o DROP MAPPING FOR email",
            ),
            race(
                "CREATE COLLATION o (LOCALE = 'C')",
                "CREATE COLLATION c FROM o",
                "DROP COLLATION o; CREATE COLLATION o (LOCALE = 'POSIX')",
            ),
            race(
                "CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY)",
                "CREATE TABLE n (LIKE t INCLUDING IDENTITY)",
                "ALTER SEQUENCE t_id_seq INCREMENT 5",
            ),
        ],
    )
}

fn values_that_are_renamed(a: &Arena) -> Result<()> {
    let before = "CREATE TYPE e AS ENUM ('a', 'b'); CREATE TABLE t AS SELECT 1 AS id";
    let rename = "ALTER TYPE e RENAME VALUE 'a' TO 'c'; ALTER TYPE e RENAME VALUE 'b' TO 'a'";
    all(
        a,
        &[
            race(
                before,
                "ALTER TABLE t ADD c e DEFAULT 'a'; ALTER TABLE t ALTER c DROP DEFAULT",
                rename,
            ),
            race(before, "CREATE TABLE n (x e[]); INSERT INTO n VALUES ('{a}')", rename),
            race(
                "CREATE TABLE o (); CREATE TABLE t AS SELECT 'o'::regclass AS c",
                "ALTER TABLE t ALTER c TYPE text",
                "ALTER TABLE o RENAME TO p",
            ),
            race(
                "CREATE TABLE o (); CREATE TABLE t AS SELECT 'o'::regclass AS c",
                "ALTER TABLE t ALTER c TYPE bigint",
                "",
            ),
        ],
    )
}

/// Large objects, the database and settings are not compared before the vote.
fn what_no_schema_has(a: &Arena) -> Result<()> {
    let (drops, reassigns) = ("DROP OWNED BY sr_one", "REASSIGN OWNED BY sr_one TO sr_two");
    let large = "SET ROLE sr_one; SELECT lo_from_bytea(0, 'x')";
    all_commit(a, &[race(large, drops, large), race(large, reassigns, large)])?;
    all(
        a,
        &[
            race("", drops, "GRANT CREATE ON DATABASE mtm TO sr_one"),
            race("", drops, "GRANT SET ON PARAMETER log_duration TO sr_one"),
            race(
                "GRANT CREATE ON DATABASE mtm TO sr_one",
                "REVOKE CREATE ON DATABASE mtm FROM sr_one",
                "ALTER ROLE sr_one RENAME TO sr_three; CREATE ROLE sr_one",
            ),
            race(
                "GRANT sr_two TO sr_one WITH ADMIN OPTION; ALTER ROLE sr_one CREATEROLE; CREATE ROLE sr_three",
                drops,
                "SET ROLE sr_one; ALTER GROUP sr_two ADD USER sr_three",
            ),
            race(
                "SET ROLE sr_one; SELECT lo_create(4242)",
                "ALTER LARGE OBJECT 4242 OWNER TO sr_one",
                reassigns,
            ),
            race("", reassigns, "ALTER DATABASE mtm OWNER TO sr_one"),
            race("", "ALTER DATABASE mtm OWNER TO mtm", "ALTER DATABASE mtm OWNER TO sr_one"),
        ],
    )
}

/// Their values travel by position.
fn attributes_of_written_rows(a: &Arena) -> Result<()> {
    let change = "ALTER TYPE c DROP ATTRIBUTE a, ADD ATTRIBUTE n int";
    all(
        a,
        &[
            race(
                "CREATE TYPE c AS (a int, b int); CREATE TABLE t (v c)",
                "INSERT INTO t VALUES ('(1,2)')",
                change,
            ),
            race(
                "CREATE TYPE c AS (a int, b int)",
                "CREATE TABLE t (v c); INSERT INTO t VALUES ('(1,2)')",
                change,
            ),
            race(
                "CREATE TABLE c (a int, b int); CREATE TABLE t (v c[])",
                "INSERT INTO t VALUES (ARRAY['(1,2)'::c])",
                "ALTER TABLE c DROP a, ADD n int",
            ),
        ],
    )
}

/// A statement changes row types that it does not name.
fn attributes_that_follow_others(a: &Arena) -> Result<()> {
    let (writes, of_parent) = ("INSERT INTO t VALUES ('(1,2)')", "ALTER TABLE p DROP a, ADD n int");
    let of_type = "ALTER TYPE y DROP ATTRIBUTE a CASCADE, ADD ATTRIBUTE n int CASCADE";
    let child =
        "CREATE TABLE p (a int, b int); CREATE TABLE c () INHERITS (p); CREATE TABLE t (v c)";
    let partition = "CREATE TABLE p (a int, b int) PARTITION BY LIST (b);
        CREATE TABLE c PARTITION OF p DEFAULT; CREATE TABLE t (v c)";
    let typed = "CREATE TYPE y AS (a int, b int); CREATE TABLE c OF y; CREATE TABLE t (v c)";
    let below_typed = "CREATE TYPE y AS (a int, b int); CREATE TABLE p OF y;
        CREATE TABLE c () INHERITS (p); CREATE TABLE t (v c)";
    let view = "CREATE VIEW c AS SELECT 1 a, 2 b; CREATE TABLE t (v c)";
    all(
        a,
        &[
            race(child, writes, of_parent),
            race(partition, writes, of_parent),
            race(typed, writes, of_type),
            race(below_typed, writes, of_type),
            race(view, writes, "CREATE OR REPLACE VIEW c AS SELECT 1 a, 2 b, 3 n"),
        ],
    )
}

fn schemas_exchanged_beside_a_drop(a: &Arena) -> Result<()> {
    let both = "CREATE VIEW v AS SELECT 1; CREATE SCHEMA sr_other CREATE VIEW v AS SELECT 2";
    let exchange = "ALTER SCHEMA sr RENAME TO sr_third; ALTER SCHEMA sr_other RENAME TO sr";
    all(a, &[race(both, "DROP VIEW sr.v", exchange)])
}

/// Afterwards both have the same name.
fn another_one_is_moved(a: &Arena) -> Result<()> {
    let before = "CREATE SCHEMA sr_other; CREATE SCHEMA sr_third; CREATE TABLE t AS SELECT 1 AS x";
    let moves = "SET search_path = sr_other, sr; ALTER TABLE t SET SCHEMA sr_third";
    all(a, &[race(before, moves, "CREATE TABLE sr_other.t AS SELECT 2 AS x")])
}

fn another_overload_is_dropped(a: &Arena) -> Result<()> {
    let before = "CREATE SCHEMA sr_other; CREATE TYPE e AS ENUM (); CREATE FUNCTION f(e) RETURNS int RETURN 1";
    let other =
        "CREATE TYPE sr_other.e AS ENUM (); CREATE FUNCTION f(sr_other.e) RETURNS int RETURN 2";
    all(a, &[race(before, "SET search_path = sr_other, sr; DROP FUNCTION sr.f(e)", other)])
}

/// Nothing is said to need the server's own.
fn another_collation_is_copied(a: &Arena) -> Result<()> {
    let before = "CREATE SCHEMA sr_other; CREATE TABLE t (v text)";
    let copies = "SET search_path = sr_other, sr; CREATE TABLE sr.n (LIKE t)";
    all(a, &[race(before, copies, "CREATE TABLE sr_other.t (v text COLLATE \"C\")")])
}

/// What their scripts do is not compared either.
fn extensions(a: &Arena) -> Result<()> {
    let create = "SET search_path = sr_other, sr; CREATE EXTENSION tsm_system_time";
    let rights = "ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT EXECUTE ON FUNCTIONS TO sr_one";
    all(a, &[race("", create, "CREATE SCHEMA sr_other"), race("", create, rights)])?;
    all(
        a,
        &[race(
            "CREATE EXTENSION tsm_system_time; CREATE TABLE t (); CREATE SCHEMA sr_other",
            "SET search_path = sr_other, sr; ALTER EXTENSION tsm_system_time ADD TABLE t",
            "CREATE TABLE sr_other.t ()",
        )],
    )
}

/// The open one writes no row on its own node, and would on the others.
fn nothing_to_take_away(a: &Arena) -> Result<()> {
    all(
        a,
        &[
            race("", "ALTER ROLE sr_one RESET work_mem", "ALTER ROLE sr_one SET work_mem = '8MB'"),
            race("", "REVOKE sr_one FROM sr_two", "GRANT sr_one TO sr_two"),
            race(
                "",
                "REVOKE SET ON PARAMETER log_duration FROM sr_one",
                "GRANT SET ON PARAMETER log_duration TO sr_one",
            ),
        ],
    )
}

/// They have an OID in them, which is another table's elsewhere.
fn names_of_toast_tables(a: &Arena) -> Result<()> {
    reset(a)?;
    let session = a.on(2)?;
    session.run("CREATE TABLE sr.t (a text); SET allow_system_table_mods = on")?;
    let name = "SELECT reltoastrelid::regclass FROM pg_class WHERE oid = 'sr.t'::regclass";
    session.run(&format!("ALTER TABLE {} RENAME TO sr_toast", session.one(name)?))?;
    ensure!(session.one(name)? == "pg_toast.sr_toast", "it has its old name");
    reset(a)
}

fn names_that_are_gone(a: &Arena) -> Result<()> {
    let table = "CREATE TABLE t (a int)";
    all(
        a,
        &[
            race(table, "GRANT SELECT ON t TO sr_one", "ALTER ROLE sr_one RENAME TO sr_three"),
            race(table, "CREATE TABLE u (r t)", "ALTER TABLE t RENAME TO t2"),
            race(
                "CREATE FUNCTION f() RETURNS int RETURN 1",
                "CREATE VIEW v AS SELECT f() AS a",
                "ALTER FUNCTION f() RENAME TO g",
            ),
            race(
                "CREATE SCHEMA sr_other",
                "CREATE TABLE sr_other.t (a int)",
                "ALTER SCHEMA sr_other RENAME TO sr_third",
            ),
            race(
                "CREATE TYPE e AS ENUM ('a')",
                "CREATE TABLE t (x e)",
                "ALTER TYPE e RENAME TO e2",
            ),
        ],
    )
}

/// The same text, and all names in it mean the same objects; but what comes of it differs.
fn expressions_and_comments(a: &Arena) -> Result<()> {
    let values = "CREATE TYPE e AS ENUM ('a', 'b'); CREATE TABLE t (x e)";
    let exchanged =
        "BEGIN; ALTER TYPE e RENAME VALUE 'a' TO 'c'; ALTER TYPE e RENAME VALUE 'b' TO 'a'; COMMIT";
    let indexed = "CREATE TABLE t (a int); CREATE INDEX i ON t (a)";
    let like = "CREATE TABLE n (LIKE t INCLUDING ALL)";
    let roles =
        "BEGIN; ALTER ROLE sr_one RENAME TO sr_three; ALTER ROLE sr_two RENAME TO sr_one; COMMIT";
    for race in [
        race(values, "ALTER TABLE t ALTER x SET DEFAULT 'a'", exchanged),
        race(values, "ALTER TABLE t ADD CHECK (x <> 'a')", exchanged),
        race(values, "CREATE INDEX ON t (x) WHERE x = 'a'", exchanged),
        race(values, "CREATE VIEW v AS SELECT 'a'::e AS x", exchanged),
        race(values, "CREATE POLICY p ON t USING (x = 'a')", exchanged),
        race(values, "CREATE FUNCTION f(x e DEFAULT 'a') RETURNS int RETURN 1", exchanged),
        race(values, "CREATE DOMAIN d AS e DEFAULT 'a'", exchanged),
        race(values, "CREATE POLICY p ON t TO sr_one", roles),
        race(
            "CREATE SCHEMA sr_other; CREATE TABLE t (a int)",
            "SET LOCAL search_path = sr_other, sr; SECURITY LABEL FOR multimaster ON TABLE t IS 'local'",
            "CREATE TABLE sr_other.t (a int)",
        ),
        race(indexed, like, "COMMENT ON COLUMN t.a IS 'said'"),
        race(indexed, like, "COMMENT ON INDEX i IS 'said'"),
    ] {
        let what = || format!("{} || {}", race.open, race.meanwhile);
        let ended = run(a, &race, 2).with_context(what)?;
        ensure!(ended.as_deref().is_none_or(|state| state == "40001"), "{}: {ended:?}", what());
        random::compare(a).with_context(what)?;
    }
    reset(a)
}

fn refusals_name_the_object(a: &Arena) -> Result<()> {
    let owned = race("", "DROP OWNED BY sr_one", "SET ROLE sr_one; CREATE SEQUENCE q");
    let error = run_after(a, TO_LOSE, &owned, 1)?.context("it was committed")?;
    ensure!(error.state == "40001" && error.message.ends_with("of sequence sr.q"), "{error}");
    reset(a)
}

/// Without the special cases that spare statements a refusal they are refused, and nodes do not differ.
fn without_guesses(a: &Arena) -> Result<()> {
    let table = "CREATE TABLE t (a int PRIMARY KEY); INSERT INTO t VALUES (1)";
    for race in [
        race("", "DROP TABLE IF EXISTS t", table),
        race("CREATE TABLE u (a int)", "DROP TABLE IF EXISTS t, u", table),
        race("", "ALTER TABLE IF EXISTS t ADD b int", table),
        race("CREATE TABLE u (a int)", "GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one", table),
        race("CREATE TABLE t (a int)", "CREATE TABLE IF NOT EXISTS t (b int)", "DROP TABLE t"),
        // Peers have an error of class 42: the name is ambiguous there.
        race(
            "CREATE FUNCTION f() RETURNS int RETURN 1",
            "CREATE VIEW v AS SELECT f()",
            "CREATE FUNCTION f(a int = 1) RETURNS int RETURN a",
        ),
    ] {
        let what = || format!("{} || {}", race.open, race.meanwhile);
        let ended = run_after(a, TO_LOSE, &race, 1).with_context(what)?;
        ensure!(
            ended.as_ref().is_some_and(|error| error.state == "40001"),
            "{}: {ended:?}",
            what()
        );
        random::compare(a).with_context(what)?;
    }
    reset(a)
}

/// Without BEGIN, as often as it takes to meet.
fn two_statements_at_the_same_moment(a: &Arena) -> Result<()> {
    let pairs = [
        (
            "ALTER DEFAULT PRIVILEGES IN SCHEMA sr GRANT SELECT ON TABLES TO sr_one",
            "CREATE TABLE sr.n (a int)",
        ),
        ("GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one", "CREATE TABLE sr.n (a int)"),
        ("DROP TABLE IF EXISTS sr.n, sr.u", "CREATE TABLE sr.n (a int)"),
    ];
    for (one, two) in pairs {
        for _ in 0..6 {
            reset(a)?;
            a.run(1, "CREATE TABLE sr.u (a int)")?;
            let sessions = (a.on(1)?, a.on(2)?);
            let answers = Arena::both(|| sessions.0.run(one), || sessions.1.run(two));
            for error in [answers.0.err(), answers.1.err()].into_iter().flatten() {
                ensure!(super::arena::is_retryable(&error), "{one} || {two}: {error}");
            }
            a.same(STATE).with_context(|| format!("{one} || {two}"))?;
        }
    }
    reset(a)
}

/// Nobody is refused for what has not touched his objects.
fn what_has_nothing_to_do_with_each_other(a: &Arena) -> Result<()> {
    let before = "CREATE TABLE t (a int PRIMARY KEY, b text); CREATE TABLE u (a int)";
    let races = [
        race(before, "ALTER TABLE t ADD c int DEFAULT 1", "CREATE INDEX ON u (a)"),
        race(
            before,
            "CREATE TABLE n (a int REFERENCES t, s serial)",
            "GRANT SELECT ON u TO sr_one",
        ),
        race(before, "DROP TABLE IF EXISTS u, n", "CREATE TABLE n2 (a int)"),
        race(before, "GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one", "CREATE SEQUENCE s"),
        race(before, "CREATE VIEW v AS SELECT * FROM t", "COMMENT ON TABLE u IS 'u'"),
    ];
    for race in &races {
        for other in [1, 2] {
            let ended = run(a, race, other)?;
            ensure!(ended.is_none(), "{} || {}: {ended:?}", race.open, race.meanwhile);
        }
    }
    reset(a)
}

/// A table that needs something temporary is on one node only, with all that belongs to it.
fn sets_with_objects_of_one_node(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(1, "CREATE TABLE sr.t (a int)")?;
    let session = a.on(1)?;
    session.run(
        "CREATE TEMP SEQUENCE sr_own;
         CREATE TABLE sr.here (a int PRIMARY KEY DEFAULT nextval('sr_own'), b serial, CHECK (a > 0))",
    )?;
    session.run("GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one")?;
    session.run("GRANT USAGE ON ALL SEQUENCES IN SCHEMA sr TO sr_one")?;
    session.run("DROP SCHEMA sr CASCADE")?;
    a.expect("SELECT count(*) FROM pg_namespace WHERE nspname = 'sr'", "0")?;
    reset(a)
}

/// Nothing races here: on one server each of these works, and so it does on several.
fn what_one_node_makes_by_the_way(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(
        1,
        "CREATE TABLE sr.t (a int PRIMARY KEY); CREATE TABLE sr.granted (a int);
         CREATE FUNCTION sr.works() RETURNS SETOF int LANGUAGE plpgsql AS $$ BEGIN
             CREATE TEMP TABLE w ON COMMIT DROP AS SELECT 1 AS a; RETURN QUERY SELECT w.a FROM w; END $$",
    )?;
    // Each of these sessions may be the first one in its place that makes something temporary.
    let sessions = (0..20).map(|_| a.on(1)).collect::<Result<Vec<_>>>()?;
    for (i, session) in sessions.iter().enumerate() {
        session.run(&format!("CREATE TABLE sr.as_{i} AS SELECT * FROM sr.works()"))?;
    }
    let session = a.on(1)?;
    for statement in [
        "CREATE SCHEMA sr_other GRANT SELECT ON sr.granted TO sr_one",
        "CREATE FUNCTION sr.twice(a int, OUT b int) RETURN 1; CREATE FUNCTION sr.twice(a int, b int) RETURNS int RETURN 1",
        "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA sr TO sr_one",
        "CREATE TABLE sr.parts (a int PRIMARY KEY) PARTITION BY LIST (a); CREATE TABLE sr.part PARTITION OF sr.parts DEFAULT",
        "BEGIN; ALTER TABLE sr.part ALTER a SET DEFAULT 1; CLUSTER sr.part USING part_pkey; COMMIT",
        "CREATE TEMP SEQUENCE sr_passing; CREATE TABLE sr.here (b int DEFAULT nextval('sr_passing')) INHERITS (sr.t)",
        "ALTER TABLE sr.here ALTER b TYPE bigint",
        "DISCARD TEMP",
        "GRANT SELECT ON ALL TABLES IN SCHEMA sr TO sr_one",
        "ALTER TABLE sr.t ADD c text DEFAULT current_setting('port')",
        "CREATE FUNCTION pg_temp.f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'",
        "CREATE TRIGGER x BEFORE INSERT ON sr.granted FOR EACH ROW EXECUTE FUNCTION pg_temp.f()",
        "DROP TABLE sr.granted",
        "CREATE TEMP TABLE sr_temporary (a int)",
        "CREATE FUNCTION sr_other.g() RETURNS SETOF sr_temporary LANGUAGE sql AS 'SELECT 1'",
        "DROP SCHEMA sr_other CASCADE",
        "SET allow_in_place_tablespaces = on",
        "CREATE TABLESPACE sr_space LOCATION ''",
        "CREATE UNLOGGED TABLE sr.moved (a int PRIMARY KEY)",
        "ALTER TABLE sr.moved SET LOGGED, SET TABLESPACE sr_space",
        "DROP TABLE sr.moved",
        "DROP TABLESPACE sr_space",
    ] {
        session.run(statement).with_context(|| statement)?;
    }
    // What is canceled leaves an invalid index on this node.
    let reader = a.on(1)?;
    reader.run("BEGIN; SELECT * FROM sr.t")?;
    session.run("SET statement_timeout = '1s'")?;
    session.refused("REINDEX INDEX CONCURRENTLY sr.t_pkey")?;
    reader.run("COMMIT")?;
    a.run(2, "ALTER TABLE sr.t OWNER TO sr_one")?;
    a.run(1, "ALTER TABLE sr.t OWNER TO mtm; DROP INDEX IF EXISTS sr.t_pkey_ccnew")?;
    reset(a)
}
