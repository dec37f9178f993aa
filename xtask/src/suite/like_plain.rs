//! What a client is told by a node, word for word as a plain server of the same version says it:
//! errors with all their fields, and whatever follows them.

use super::arena::Arena;
use super::checks;
use crate::cluster::{Cluster, Kind};
use crate::host::client;
use crate::server::{DATABASE, Server};
use crate::torture::dice::Dice;
use anyhow::{Context, Result, bail, ensure};
use std::fmt::Write as _;
use std::io::Write as _;
use std::process::Stdio;

checks!("like_plain":
    savepoints_beside_a_cursor,
    errors_keep_their_fields,
    errors_in_other_databases,
    failed_schema_changes,
    random_transactions,
    refused_change_leaves_no_role,
    endless_recursion_is_an_error,
    functions_that_fail_in_a_constant,
);

/// A plain server beside the cluster, for as long as a check runs.
struct Plain(Option<Cluster>);

impl Plain {
    fn start(a: &Arena) -> Result<Self> {
        a.cluster.beside("plain", Kind::Plain, 1, &[]).map(|cluster| Self(Some(cluster)))
    }

    /// Runs a script on node 1 and on the plain server; both must say the same.
    fn same(&self, a: &Arena, database: &str, script: &str) -> Result<()> {
        let plain = self.0.as_ref().context("it runs until the check ends")?;
        let here = psql(a.cluster.node(1)?, database, script)?;
        let there = psql(plain.node(1)?, database, script)?;
        if here == there {
            return Ok(());
        }
        let (here, there) = (here.lines().collect::<Vec<_>>(), there.lines().collect::<Vec<_>>());
        let same = here.iter().zip(&there).take_while(|(here, there)| here == there).count();
        let part = |lines: &[&str]| {
            let end = lines.len().min(same + 4);
            lines[same.saturating_sub(4).min(end)..end].join("\n  ")
        };
        bail!("node 1 says\n  {}\nand a plain server\n  {}", part(&here), part(&there))
    }
}

impl Drop for Plain {
    fn drop(&mut self) {
        if let Some(cluster) = self.0.take() {
            let _ = cluster.destroy();
        }
    }
}

/// Everything that psql shows for a script, the statements among it. Errors come with their
/// SQLSTATE, all their fields and the place in the server's source.
fn psql(server: &Server, database: &str, script: &str) -> Result<String> {
    let mut command = client("psql");
    let port = server.port.to_string();
    command.args(["-X", "-a", "-h", "127.0.0.1", "-p", &port, "-U", DATABASE, "-d", database]);
    command.args(["-v", "VERBOSITY=verbose", "-v", "SHOW_CONTEXT=always"]);
    // One pipe for both, so that all stands in its order.
    let (mut reader, writer) = std::io::pipe()?;
    command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
    let mut child = command.spawn().context("cannot run psql")?;
    drop(command);
    let mut input = child.stdin.take().context("a pipe")?;
    let script = format!("SET client_min_messages = warning;\n{script}");
    let feeder = std::thread::spawn(move || input.write_all(script.as_bytes()));
    let mut said = Vec::new();
    std::io::Read::read_to_end(&mut reader, &mut said)?;
    child.wait()?;
    let fed = feeder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    fed.context("psql ended before its script")?;
    Ok(String::from_utf8_lossy_owned(said))
}

fn errors_keep_their_fields(a: &Arena) -> Result<()> {
    let plain = Plain::start(a)?;
    plain.same(a, DATABASE, FIELDS)?;
    // The same through a function, a cursor and a prepared statement.
    plain.same(a, DATABASE, NESTED)
}

const FIELDS: &str = "
CREATE TABLE lp(id int PRIMARY KEY, v int CONSTRAINT lp_v CHECK (v > 0), w int NOT NULL DEFAULT 1,
    up int CONSTRAINT lp_up REFERENCES lp DEFERRABLE);
INSERT INTO lp VALUES (1, 1);
INSERT INTO lp VALUES (1, 1);
INSERT INTO lp VALUES (2, -1);
INSERT INTO lp VALUES (2, 1, NULL);
INSERT INTO lp VALUES (2, 1, 1, 7);
BEGIN; SET CONSTRAINTS ALL DEFERRED; INSERT INTO lp VALUES (2, 1, 1, 7); COMMIT;
DELETE FROM nowhere;
SELECT nothing FROM lp;
SELECT 'x'::int;
CREATE DOMAIN lp_d AS int CONSTRAINT lp_dc CHECK (VALUE < 3);
SELECT 5::lp_d;
CREATE TABLE lp2(a int, a int);
CREATE TABLE lp2(a nosuchtype);
CREATE TABLE lp2(a int REFERENCES nowhere);
CREATE TABLE lp(a int PRIMARY KEY);
CREATE VIEW lp_view AS SELECT nothing FROM lp;
CREATE TABLE lp2 AS SELECT 1 / (v - 1) FROM lp;
CREATE INDEX ON lp(nothing);
CREATE FUNCTION lp_f() RETURNS int LANGUAGE sql AS 'SELECT nothing';
CREATE FUNCTION lp_f() RETURNS int LANGUAGE plpgsql AS 'BEGIN whatever; END';
ALTER TABLE lp ADD COLUMN z nosuchtype;
ALTER TABLE lp ALTER COLUMN v TYPE lp_d USING 5;
ALTER TABLE lp ADD CONSTRAINT lp_w CHECK (w > 1);
ALTER TABLE lp DROP COLUMN nothing;
ALTER ROLE nobody_at_all PASSWORD 'x';
GRANT SELECT ON lp TO nobody_at_all;
DROP TABLE nowhere;
COPY lp(id, v) FROM stdin;
5\tabc
\\.
SELECT setval('nowhere', 1);
SELECT nextval('nowhere');
DROP TABLE lp; DROP DOMAIN lp_d;
SET client_min_messages = notice;
CREATE VIEW lp_long AS SELECT 1 AS a_name_of_more_than_sixty_three_letters_which_the_parser_will_shorten;
DROP VIEW lp_long;
";

const NESTED: &str = "
CREATE TABLE lpn(id int PRIMARY KEY, v int CONSTRAINT lpn_v CHECK (v > 0));
INSERT INTO lpn VALUES (1, 1);
CREATE FUNCTION lpn_own() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'own' USING
    ERRCODE = 'MY001', DETAIL = 'd', HINT = 'h', COLUMN = 'c', CONSTRAINT = 'k', DATATYPE = 't', TABLE = 'a', SCHEMA = 's'; END $$;
SELECT lpn_own();
DO $$ BEGIN PERFORM lpn_own(); EXCEPTION WHEN SQLSTATE 'MY001' THEN RAISE WARNING 'caught'; END $$;
DO $$ DECLARE k text; x text; BEGIN INSERT INTO lpn VALUES (1, 1); EXCEPTION WHEN unique_violation THEN
    GET STACKED DIAGNOSTICS k = CONSTRAINT_NAME, x = PG_EXCEPTION_CONTEXT; RAISE WARNING '% %', k, x; END $$;
DO $$ BEGIN EXECUTE 'CREATE TABLE lpn(a int PRIMARY KEY)'; END $$;
DO $$ BEGIN EXECUTE 'CREATE TABLE lpm(a int PRIMARY KEY, b nosuchtype)'; EXCEPTION WHEN undefined_object THEN RAISE WARNING 'caught'; END $$;
CREATE PROCEDURE lpn_p() LANGUAGE plpgsql AS $$ BEGIN INSERT INTO lpn VALUES (2, 1); COMMIT; INSERT INTO lpn VALUES (2, 1); END $$;
CALL lpn_p();
PREPARE lpn_s AS INSERT INTO lpn VALUES ($1, $2); EXECUTE lpn_s(1, 1); EXECUTE lpn_s('x', 1); EXECUTE lpn_s(5, -5);
BEGIN; DECLARE c CURSOR FOR SELECT 1 / (v - 1) FROM lpn; FETCH c; ROLLBACK;
EXPLAIN ANALYZE SELECT 1 / (v - 1) FROM lpn;
TABLE lpn;
DROP FUNCTION lpn_own; DROP PROCEDURE lpn_p; DROP TABLE lpn;
";

/// Databases that are not replicated have the same hooks, and maybe another encoding.
fn errors_in_other_databases(a: &Arena) -> Result<()> {
    let plain = Plain::start(a)?;
    plain.same(
        a,
        "postgres",
        "DROP DATABASE IF EXISTS lp_latin;
CREATE DATABASE lp_latin TEMPLATE template0 ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C';",
    )?;
    plain.same(
        a,
        "lp_latin",
        "SET client_encoding = 'UTF8';
CREATE TABLE \"stra\u{df}e\"(id int PRIMARY KEY, \"gr\u{f6}\u{df}e\" text UNIQUE);
INSERT INTO \"stra\u{df}e\" VALUES (1, '\u{fc}ber'), (2, '\u{fc}ber');
SELECT \"\u{e4}rger\" FROM \"stra\u{df}e\";
DO $$ BEGIN RAISE EXCEPTION 'gro\u{df}' USING ERRCODE = 'MY001', DETAIL = '\u{fc}ber', HINT = '\u{f1}'; END $$;
CREATE TABLE \"stra\u{df}e\"(a int);",
    )?;
    plain.same(a, "lp_latin", FIELDS)?;
    plain.same(a, "lp_latin", NESTED)?;
    plain.same(a, "postgres", "DROP DATABASE lp_latin;")
}

/// Whatever a schema change has begun is forgotten when its transaction fails.
fn failed_schema_changes(a: &Arena) -> Result<()> {
    const CHANGES: &[&str] = &[
        "CREATE TABLE lf(id serial PRIMARY KEY)",
        "CREATE TABLE lf(id serial PRIMARY KEY, p int REFERENCES nowhere)",
        "CREATE TABLE lf(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)",
        "CREATE TEMP TABLE lf(id serial PRIMARY KEY)",
        "CREATE TABLE lf0(id serial PRIMARY KEY)",
        "CREATE TABLE lf(LIKE lf0 INCLUDING ALL)",
        "CREATE TABLE lf AS SELECT 1 AS a",
        "CREATE SEQUENCE lf OWNED BY lf0.v",
        "ALTER TABLE lf0 ADD COLUMN s serial",
        "ALTER TABLE lf0 ALTER COLUMN v TYPE text USING v || 'x'",
        "ALTER SEQUENCE lf0_id_seq INCREMENT BY 7",
        "CREATE MATERIALIZED VIEW lf AS SELECT * FROM lf0",
        "CREATE INDEX ON lf0(v)",
        "TRUNCATE lf0",
        "DROP TABLE lf0",
        "DO 'BEGIN CREATE TABLE lf(id serial PRIMARY KEY); PERFORM 1/0; END'",
    ];
    let plain = Plain::start(a)?;
    let mut script = "SET client_min_messages = error;
CREATE TABLE lf0(id int GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, v int);\n"
        .to_owned();
    for change in CHANGES {
        for end in ["ROLLBACK", "COMMIT", "ROLLBACK AND CHAIN; ROLLBACK"] {
            writeln!(script, "BEGIN; {change}; SELECT 1/0; {end}; SELECT count(*) FROM lf0;")?;
        }
        writeln!(
            script,
            "BEGIN; SAVEPOINT s; {change}; SELECT 1/0; ROLLBACK TO s; SELECT 1; COMMIT;"
        )?;
        writeln!(
            script,
            "BEGIN; SAVEPOINT s; {change}; RELEASE s; SAVEPOINT t; SELECT 1/0; ROLLBACK TO t; ROLLBACK;"
        )?;
    }
    script += "INSERT INTO lf0(id, v) VALUES (1, 1); TABLE lf0; DROP TABLE lf0;";
    plain.same(a, DATABASE, &script)
}

/// Statements, errors and savepoints as they come.
fn random_transactions(a: &Arena) -> Result<()> {
    let plain = Plain::start(a)?;
    for seed in 1..=8 {
        let mut script = "CREATE TABLE lr0(id int PRIMARY KEY, v int);\n".to_owned();
        let mut dice = Dice::new(seed);
        for _ in 0..12 {
            random_transaction(&mut dice, &mut script);
        }
        for n in 0..4 {
            writeln!(script, "SELECT count(*) FROM lr{n}; DROP TABLE IF EXISTS lr{n} CASCADE;")?;
        }
        plain.same(a, DATABASE, &script).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

fn random_transaction(dice: &mut Dice, script: &mut String) {
    let mut savepoints = 0;
    script.push_str("BEGIN;\n");
    for _ in 0..3 + dice.below(8) {
        let (n, row, old) = (dice.below(4), dice.below(20), dice.below(savepoints.max(1)));
        let statement = match dice.below(17) {
            0 => format!("CREATE TABLE lr{n}(id serial PRIMARY KEY, v int)"),
            1 => format!(
                "CREATE TABLE lr{n}(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v int)"
            ),
            2 => format!("ALTER TABLE lr{n} ADD COLUMN w{row} int DEFAULT {row}"),
            3 => format!("ALTER TABLE lr{n} ALTER COLUMN v TYPE bigint USING v + {row}"),
            4 => format!("DROP TABLE lr{n}"),
            5 => format!("CREATE INDEX lr{n}_{row} ON lr{n}(v)"),
            6 => format!("INSERT INTO lr{n}(id, v) OVERRIDING SYSTEM VALUE VALUES ({row}, {row})"),
            7 => format!("UPDATE lr{n} SET v = v + 1 WHERE id <= {row}"),
            8 => format!("DELETE FROM lr{n} WHERE id = {row}"),
            9 => format!("CREATE TEMP TABLE lr_t{n}(id serial PRIMARY KEY) ON COMMIT DROP"),
            10 => "SELECT 1/0".to_owned(),
            11 | 12 => {
                savepoints += 1;
                format!("SAVEPOINT s{}", savepoints - 1)
            }
            13 => format!("ROLLBACK TO s{old}"),
            14 => format!("RELEASE s{old}"),
            15 => format!(
                "DO $$ BEGIN CREATE TABLE lr{n}(id serial PRIMARY KEY, v int); PERFORM 1/{}; \
                 EXCEPTION WHEN division_by_zero THEN RAISE WARNING 'caught'; END $$",
                dice.below(2)
            ),
            _ => format!("SELECT count(*), sum(v) FROM lr{n}"),
        };
        script.push_str(&statement);
        script.push_str(";\n");
    }
    script.push_str(if dice.below(3) == 0 { "ROLLBACK;\n" } else { "COMMIT;\n" });
}

/// Whoever applies acts as the user of a schema change while it runs, and as nobody's afterwards.
fn refused_change_leaves_no_role(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE lp_app; GRANT CREATE ON SCHEMA public TO lp_app;
         CREATE SCHEMA lp_private; CREATE TABLE lp_private.t(id int PRIMARY KEY)",
    )?;
    // Only there, so that node 2 refuses what node 1 accepts.
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    admin.run("CREATE TABLE public.lp_taken(id int PRIMARY KEY)")?;
    let refused = a.on(1)?.refused(
        "SET SESSION AUTHORIZATION lp_app; CREATE TABLE public.lp_taken(id int PRIMARY KEY)",
    )?;
    admin.run("DROP TABLE public.lp_taken")?;
    ensure!(refused.state == "40001" && refused.detail.contains("lp_taken"), "{refused}");
    let writer = a.on(1)?;
    for id in 1..=20 {
        writer.run(&format!("INSERT INTO lp_private.t VALUES ({id})"))?;
    }
    a.expect("SELECT count(*) FROM lp_private.t", "20")?;
    a.run(1, "DROP SCHEMA lp_private CASCADE; DROP OWNED BY lp_app; DROP ROLE lp_app").map(drop)
}

/// The stack ends at another place with each limit, also within our hooks.
fn endless_recursion_is_an_error(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE TABLE lp_deep (id int PRIMARY KEY, v int); INSERT INTO lp_deep VALUES (1, 0);
         CREATE FUNCTION lp_again() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE current_setting('lp.again'); RETURN NULL; END $$;
         CREATE TRIGGER again AFTER INSERT OR UPDATE ON lp_deep EXECUTE FUNCTION lp_again()",
    )?;
    for statement in [
        "INSERT INTO lp_deep VALUES (1) ON CONFLICT DO NOTHING",
        "UPDATE lp_deep SET v = v + 1 WHERE id IN (SELECT id FROM lp_deep FOR UPDATE)",
        "CREATE TABLE IF NOT EXISTS lp_made (); ALTER TABLE lp_made SET (fillfactor = 50); UPDATE lp_deep SET v = 1",
    ] {
        for kilobytes in 100..120 {
            session
                .run(&format!("SET max_stack_depth = {kilobytes}; SET lp.again = '{statement}'"))?;
            let refused = session.refused("UPDATE lp_deep SET v = 1")?;
            ensure!(refused.state == "54001", "{statement} with {kilobytes} kB: {refused}");
        }
    }
    a.run(1, "DROP TABLE lp_deep; DROP FUNCTION lp_again").map(drop)
}

/// A view is read once before the server reads it. These fail with workers under way, and with a page locked.
fn functions_that_fail_in_a_constant(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE TABLE lp_zero AS SELECT 0 AS a FROM generate_series(1, 1000);
         CREATE TABLE lp_json(id int PRIMARY KEY, a json[] UNIQUE); INSERT INTO lp_json VALUES (1, '{1}');
         CREATE FUNCTION lp_runs(text) RETURNS bool LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; RETURN true; END';
         CREATE DOMAIN lp_runs AS text CHECK (lp_runs(VALUE))",
    )?;
    session.run("SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET min_parallel_table_scan_size = 0")?;
    for (sql, state) in [
        ("SELECT sum(1 / a) FROM lp_zero", "22012"),
        ("INSERT INTO lp_json VALUES (2, '{2}')", "42883"),
    ] {
        let error = session
            .refused(&format!(r#"CREATE VIEW lp_fails AS SELECT $${{"{sql}"}}$$::lp_runs[]"#))?;
        ensure!(error.state == state, "{sql}: {error}");
    }
    session.run("DROP TABLE lp_zero, lp_json")?;
    Ok(())
}

/// Each makes the extension look for open cursors. The server has room for 100 such looks that are not over.
fn savepoints_beside_a_cursor(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run("BEGIN; DECLARE c CURSOR FOR SELECT 1; SAVEPOINT s; RELEASE s")?;
    let said = session.notices();
    ensure!(said.is_empty(), "{said:?}");
    session.run(&"SAVEPOINT s;".repeat(200))?;
    session.run("COMMIT")?;
    Ok(())
}
