//! Nodes know a row by the same name, and other rows by others, whatever its key is made of. Each check passes on one
//! server, too (`--plain`).

use super::arena::Arena;
use super::checks;
use super::row_waits::while_waits;
use super::value_waits::fails;
use anyhow::{Context, Result, ensure};

checks!("lock_names":
    keys_that_name_objects,
    keys_with_values_within_them,
    a_key_as_its_operator_class_takes_it,
    rows_without_a_key_that_differ_in_any_column,
    an_index_that_is_renamed_keeps_its_values,
    two_indexes_on_one_column,
);

/// A transaction of node 1 inserts, and another one locks, the row with the first value. For node 2 that row is taken
/// under its second spelling, and the one with the third value is free.
fn only_equal_ones_meet(a: &Arena, table: &str, [mine, same, other]: [&str; 3]) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    let insert = |value| format!("INSERT INTO {table} VALUES ({value})");
    let lock = |value| format!("SELECT FROM {table} WHERE k = {value} FOR UPDATE NOWAIT");
    let meet = || -> Result<()> {
        one.run(&format!("BEGIN; {}", insert(mine)))?;
        two.run(&format!("SET LOCAL lock_timeout = '10s'; {}", insert(other)))?;
        two.run("BEGIN")?;
        let ended = while_waits(a, 2, &two, &insert(same), || Ok(one.run("COMMIT").map(drop)?))?;
        ensure!(ended.as_ref().is_err_and(|error| error.state == "23505"), "{ended:?}");
        two.run("ROLLBACK")?;
        one.run(&format!("BEGIN; {}", lock(mine)))?;
        ensure!(two.run(&lock(other))?.len() == 1, "the other row is missing");
        fails(&two, &lock(same), "55P03")?;
        Ok(one.run("ROLLBACK").map(drop)?)
    };
    meet().with_context(|| format!("{mine}, {same} and {other}"))
}

fn as_keys(a: &Arena, kind: &str, values: [&str; 3]) -> Result<()> {
    a.run(1, &format!("CREATE TABLE ln_key(k {kind} PRIMARY KEY)"))?;
    let values = values.map(|value| format!("$${value}$$::{kind}"));
    only_equal_ones_meet(a, "ln_key", values.each_ref().map(String::as_str))?;
    a.run(1, "DROP TABLE ln_key").map(drop)
}

fn keys_that_name_objects(a: &Arena) -> Result<()> {
    // So that the nodes give other OIDs from here on.
    a.run(2, "CREATE TEMP TABLE ln_ahead(i int PRIMARY KEY, t text)")?;
    a.run(
        1,
        "CREATE TABLE ln_one(i int PRIMARY KEY); CREATE SCHEMA ln; CREATE TABLE ln.ln_one(i int PRIMARY KEY);
         CREATE FUNCTION ln_f() RETURNS int RETURN 1; CREATE ROLE ln_role;
         CREATE DOMAIN ln_table AS regclass; CREATE TYPE ln_place AS (of regclass, n int)",
    )?;
    for (kind, values) in [
        ("regclass", ["ln_one", "public.ln_one", "ln.ln_one"]),
        ("regtype", ["ln_one", "public.ln_one", "ln_one[]"]),
        ("regprocedure", ["ln_f()", "public.ln_f()", "now()"]),
        ("regnamespace", ["ln", "ln", "public"]),
        ("regrole", ["ln_role", "ln_role", "pg_monitor"]),
        ("regconfig", ["simple", "simple", "english"]),
        ("ln_table", ["ln_one", "ln_one", "ln.ln_one"]),
        ("regclass[]", ["{ln_one}", "{ln_one}", "{ln.ln_one}"]),
        ("ln_place", ["(ln_one,1)", "(ln_one,1)", "(ln_one,2)"]),
    ] {
        as_keys(a, kind, values)?;
    }
    Ok(())
}

/// The server hashes the first and the last alike, or not at all.
fn keys_with_values_within_them(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE ln_pair AS (gone int, n numeric, b varbit); ALTER TYPE ln_pair DROP ATTRIBUTE gone",
    )?;
    for (kind, values) in [
        (
            "jsonb",
            [r#"{"chat":5,"a":null}"#, r#"{"a":null,"chat":5.0}"#, r#"{"chat":-5,"a":null}"#],
        ),
        ("jsonb", ["[]", "[ ]", "{}"]),
        ("jsonb", ["true", "true", "[true]"]),
        (
            "jsonb",
            [r#"{"a":{"b":""},"c":2}"#, r#"{"c":2,"a":{"b":""}}"#, r#"{"a":{"b":"","c":2}}"#],
        ),
        ("numeric[]", ["{1,NULL}", "{1.00,NULL}", "{-1,NULL}"]),
        ("bigint[]", ["{1}", "{1}", "{4294967296}"]),
        ("bigint[]", ["{1,2}", "[1:2]={1,2}", "[0:1]={1,2}"]),
        ("text[]", ["{}", "{}", "{NULL}"]),
        ("numeric[]", ["{NaN}", "{nan}", "{NULL}"]),
        ("varbit[]", ["{1}", "{1}", "{10}"]),
        ("int8range", ["[1,)", "(0,)", "[4294967296,)"]),
        ("numrange", ["empty", "[1,1)", "(,)"]),
        ("nummultirange", ["{[1,2)}", "{[1,1.5),[1.5,2)}", "{[1,2]}"]),
        ("ln_pair", ["(1,1)", "(1.0,1)", "(-1,1)"]),
    ] {
        as_keys(a, kind, values)?;
    }
    Ok(())
}

fn a_key_as_its_operator_class_takes_it(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE EXTENSION IF NOT EXISTS citext;
         CREATE TABLE ln_cased(k citext); CREATE UNIQUE INDEX ON ln_cased (k text_pattern_ops);
         CREATE TABLE ln_folded(k citext PRIMARY KEY)",
    )?;
    only_equal_ones_meet(a, "ln_cased", ["'a'::text", "'a'::text", "'A'::text"])?;
    only_equal_ones_meet(a, "ln_folded", ["'a'", "'A'", "'b'"])
}

fn rows_without_a_key_that_differ_in_any_column(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (kind, first, second) in [
        ("json", r#"{"a":1}"#, r#"{"a":2}"#),
        ("money", "1", "2"),
        ("point", "(1,2)", "(2,1)"),
        ("lseg", "((1,2),(3,4))", "((1,2),(3,5))"),
        ("line", "{1,2,3}", "{1,2,4}"),
        ("box", "((1,2),(3,4))", "((1,2),(3,5))"),
        ("path", "[(1,2),(3,4)]", "((1,2),(3,4))"),
        ("polygon", "((1,2),(3,4),(0,9))", "((1,2),(3,4),(0,8))"),
        ("circle", "<(1,2),3>", "<(1,2),4>"),
        ("tsvector", "odd:3,1A b", "odd:3,1 b"),
        ("xml", "<a/>", "<b/>"),
        ("json[]", "{1}", "{2}"),
        ("regclass", "ln_keyless", "pg_class"),
    ] {
        if kind == "xml" && !a.built_with("--with-libxml")? {
            continue;
        }
        a.run(
            1,
            &format!(
                "DROP TABLE IF EXISTS ln_keyless; CREATE TABLE ln_keyless(k text, d {kind});
                 INSERT INTO ln_keyless VALUES ('m', '{first}'), ('m', '{second}')"
            ),
        )?;
        let take = "SELECT d FROM ln_keyless ORDER BY d::text FOR UPDATE SKIP LOCKED";
        let taken = one.run(&format!("BEGIN; {take} LIMIT 1"))?;
        let left = two.run(take)?;
        ensure!(left.len() == 1 && left != taken, "{kind}: {taken:?}, and then {left:?}");
        one.run("ROLLBACK")?;
    }
    Ok(())
}

fn an_index_that_is_renamed_keeps_its_values(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ln_mail(id int PRIMARY KEY, u int CONSTRAINT ln_old UNIQUE);
         CREATE TABLE ln_only(u int CONSTRAINT ln_sole UNIQUE); INSERT INTO ln_only VALUES (1)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; INSERT INTO ln_mail VALUES (1, 1); SELECT FROM ln_only FOR UPDATE")?;
    a.run(3, "ALTER INDEX ln_old RENAME TO ln_new; ALTER INDEX ln_sole RENAME TO ln_single")?;
    fails(&two, "SELECT FROM ln_only FOR UPDATE NOWAIT", "55P03")?;
    let insert = "BEGIN; INSERT INTO ln_mail VALUES (2, 1) ON CONFLICT DO NOTHING RETURNING id";
    let inserted = while_waits(a, 2, &two, insert, || Ok(one.run("COMMIT").map(drop)?))??;
    ensure!(inserted.is_empty(), "{inserted:?}");
    Ok(two.run("COMMIT").map(drop)?)
}

/// `REINDEX CONCURRENTLY` changes their order on one node.
fn two_indexes_on_one_column(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE EXTENSION IF NOT EXISTS citext;
         CREATE TABLE ln_twice(u citext CONSTRAINT ln_first UNIQUE); CREATE UNIQUE INDEX ON ln_twice (u text_pattern_ops);
         INSERT INTO ln_twice VALUES ('A')",
    )?;
    a.run(1, "REINDEX INDEX CONCURRENTLY ln_first")?;
    let holder = a.on(1)?;
    holder.run("BEGIN; SELECT FROM ln_twice FOR UPDATE")?;
    fails(&a.on(2)?, "SELECT FROM ln_twice FOR UPDATE NOWAIT", "55P03")?;
    Ok(holder.run("COMMIT").map(drop)?)
}
