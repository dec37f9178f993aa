//! What users said of a sequence is what the catalog, `pg_dump` and the server's refusals say.

use super::arena::Arena;
use super::checks;
use crate::host::client;
use crate::server::{DATABASE, said_by};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;

checks!("definitions":
    shown_as_said,
    shown_in_every_kind_of_query,
    dumped_and_restored,
    a_dump_is_behind_all_nodes,
    a_dump_keeps_a_new_remainder,
    set_to_every_value,
    short_cycles,
    short_cycles_altered,
    as_the_first_version_left_them,
    unrelated_changes_lock_nothing,
);

const MAKE: &str = "CREATE SEQUENCE dn_plain;
    CREATE SEQUENCE dn_by INCREMENT BY 50 START 1000 MINVALUE 10 CACHE 5;
    CREATE SEQUENCE dn_down AS integer INCREMENT BY -3 MAXVALUE 900 MINVALUE -900 START 899;
    CREATE SEQUENCE dn_short MINVALUE 5 MAXVALUE 36 INCREMENT BY 4 START 8 CYCLE;
    CREATE SEQUENCE dn_long INCREMENT BY 2 CYCLE;
    CREATE TABLE dn_table(id bigint GENERATED ALWAYS AS IDENTITY (START 100 INCREMENT 10) PRIMARY KEY, s smallserial);";

fn shown_as_said(a: &Arena) -> Result<()> {
    a.run(2, MAKE)?;
    let all = "dn_by,1000,10,9223372036854775807,50,f,5;dn_down,899,-900,900,-3,f,1;\
               dn_long,1,1,9223372036854775807,2,t,1;dn_plain,1,1,9223372036854775807,1,f,1;\
               dn_short,8,5,36,4,t,1;dn_table_id_seq,100,1,9223372036854775807,10,f,1;\
               dn_table_s_seq,1,1,32767,1,f,1";
    a.expect(
        "SELECT sequencename, start_value, min_value, max_value, increment_by, cycle, cache_size
           FROM pg_sequences WHERE sequencename LIKE 'dn\\_%' ORDER BY 1",
        all,
    )?;
    a.expect(
        "SELECT sequence_name, start_value, minimum_value, maximum_value, increment, cycle_option
           FROM information_schema.sequences WHERE sequence_name IN ('dn_by', 'dn_short') ORDER BY 1",
        "dn_by,1000,10,9223372036854775807,50,NO;dn_short,8,5,36,4,YES",
    )?;
    a.expect(
        "SELECT identity_start, identity_increment, identity_minimum FROM information_schema.columns
          WHERE table_name = 'dn_table' AND column_name = 'id'",
        "100,10,1",
    )
}

/// By ordinary users, in functions and subqueries, with row locks, as a row and with system columns.
fn shown_in_every_kind_of_query(a: &Arena) -> Result<()> {
    let of = "seqrelid = 'dn_by'::regclass";
    a.run(
        1,
        &format!(
            "CREATE ROLE dn_reader; CREATE VIEW dn_view AS SELECT * FROM pg_sequence WHERE {of};
             GRANT SELECT ON dn_view TO dn_reader;
             CREATE FUNCTION dn_f() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT seqincrement FROM pg_sequence WHERE {of}); END $$"
        ),
    )?;
    for query in [
        format!("SELECT seqincrement FROM pg_sequence WHERE {of}"),
        "SELECT dn_f()".to_owned(),
        "SELECT seqincrement FROM dn_view".to_owned(),
        format!("WITH s AS (SELECT * FROM pg_sequence) SELECT seqincrement FROM s WHERE {of}"),
        format!(
            "SELECT (SELECT s.seqincrement FROM pg_sequence s WHERE s.{of} AND x = 1) FROM generate_series(1, 1) x"
        ),
        format!("SELECT (s::pg_sequence).seqincrement FROM pg_sequence s WHERE {of}"),
        format!("SELECT (row_to_json(s) ->> 'seqincrement') FROM pg_sequence s WHERE {of}"),
        format!(
            "SELECT s.seqincrement FROM pg_class c LEFT JOIN pg_sequence s ON seqrelid = c.oid WHERE {of} GROUP BY 1"
        ),
    ] {
        a.expect(&query, "50")?;
    }
    let session = a.on(3)?;
    session.run("SET ROLE dn_reader; SET search_path = ''")?;
    ensure!(session.one("SELECT seqincrement FROM public.dn_view")? == "50", "as a reader");
    // These have the catalog's own rows.
    for query in
        ["SELECT ctid, tableoid, * FROM pg_sequence", "SELECT * FROM pg_sequence FOR SHARE"]
    {
        a.run(2, query)?;
    }
    a.run(1, "DROP VIEW dn_view; DROP FUNCTION dn_f(); DROP ROLE dn_reader")?;
    Ok(())
}

/// The statements with which `pg_dump` makes the sequences and tables of this group again.
fn dump(a: &Arena, id: usize) -> Result<String> {
    dump_with(a, id, &[])
}

fn dump_with(a: &Arena, id: usize, options: &[&str]) -> Result<String> {
    let mut command = client("pg_dump");
    command.args(options);
    let port = a.cluster.node(id)?.port.to_string();
    command.args([
        "-h",
        "127.0.0.1",
        "-p",
        &port,
        "-U",
        DATABASE,
        "-d",
        DATABASE,
        "-t",
        "dn_*",
        "--inserts",
    ]);
    if id == 2 {
        // Its user may give the session another name.
        command.env("PGAPPNAME", "nightly");
    }
    let text = said_by(command, "pg_dump")?;
    let lines = text.lines().filter(|line| !line.starts_with('\\') && !line.starts_with("--"));
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

fn dumped_and_restored(a: &Arena) -> Result<()> {
    let first = dump(a, 1)?;
    ensure!(first.contains("INCREMENT BY 50"), "{first}");
    for round in 0..3 {
        a.run(1, "DROP TABLE dn_table; DROP SEQUENCE dn_plain, dn_by, dn_down, dn_short, dn_long")?;
        a.run(1, &first).with_context(|| format!("round {round}"))?;
        let again = dump(a, 1)?;
        ensure!(again == first, "round {round}: another dump\n{again}\nthan\n{first}");
    }
    Ok(())
}

/// A server that is restored from one node's dump hands out nothing that another node has.
fn a_dump_is_behind_all_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE dn_used; CREATE SEQUENCE dn_used_down INCREMENT BY -5")?;
    let mut expected = Vec::new();
    for (name, node) in [("dn_used", 3), ("dn_used_down", 2)] {
        // Each node in its own share, however far the others are.
        let alone = "SET multimaster.monotonic_sequences = off";
        let draw = format!("SELECT count(nextval('{name}')) FROM generate_series");
        a.run(node, &format!("{alone}; {draw}(1, 20)"))?;
        a.run(1, &format!("{alone}; {draw}(1, 1)"))?;
        let last = a.ask(node, &format!("SELECT last_value FROM {name}"))?;
        expected.push(format!("SELECT pg_catalog.setval('public.{name}', {last}, true);"));
    }
    for id in a.ids() {
        for dump in [dump(a, id)?, dump_with(a, id, &["--data-only"])?] {
            for line in &expected {
                ensure!(dump.contains(line), "node {id} does not say {line}\n{dump}");
            }
        }
    }
    a.run(2, "DROP SEQUENCE dn_used, dn_used_down")?;
    Ok(())
}

/// A server that is restored from it goes on in steps from the value that it names.
fn a_dump_keeps_a_new_remainder(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE dn_odd INCREMENT 10; SELECT nextval('dn_odd')")?;
    a.run(2, "SELECT setval('dn_odd', 1007); ALTER SEQUENCE dn_odd START WITH 1007")?;
    for id in a.ids() {
        let dump = dump(a, id)?;
        let rest = dump.split_once("setval('public.dn_odd', ").map(|(_, rest)| rest);
        let (last, _) = rest.and_then(|rest| rest.split_once(", true")).context(dump.clone())?;
        let last: i64 = last.parse()?;
        ensure!(last >= 1007 && last % 10 == 7, "the dump of node {id} has {last}");
    }
    a.run(3, "DROP SEQUENCE dn_odd").map(drop)
}

/// `setval()` takes what the definition allows, on every node, and nothing else.
fn set_to_every_value(a: &Arena) -> Result<()> {
    for (name, values, refused) in [
        ("dn_short", vec![5, 8, 35, 36], vec![4, 37]),
        ("dn_long", vec![1, 2, 3, 1_000_000], vec![0]),
        ("dn_down", vec![-900, -899, 0, 900], vec![-901, 901]),
    ] {
        for id in a.ids() {
            for value in &values {
                let got = a.ask(
                    id,
                    &format!("SELECT setval('{name}', {value}), nextval('{name}') IS NOT NULL"),
                );
                // The last value of a sequence that does not cycle has no next one.
                match got {
                    Ok(got) => ensure!(got == format!("{value},t"), "{name} on node {id}: {got}"),
                    Err(error) => {
                        ensure!(name == "dn_down" && *value < -890, "{name}, {value}: {error:#}")
                    }
                }
            }
            for value in &refused {
                let error = a.on(id)?.refused(&format!("SELECT setval('{name}', {value})"))?;
                ensure!(error.state == "22003", "{name}, {value}: {error}");
            }
        }
    }
    Ok(())
}

fn draw(a: &Arena, id: usize, name: &str, n: usize) -> Result<Vec<i64>> {
    let rows = a.run(id, &format!("SELECT nextval('{name}') FROM generate_series(1, {n})"))?;
    rows.into_iter().flatten().flatten().map(|value| Ok(value.parse()?)).collect()
}

fn different(values: &[i64]) -> usize {
    values.iter().collect::<BTreeSet<_>>().len()
}

/// A short cycle begins again after as many values as on one server, whoever draws them.
fn short_cycles(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE dn_cycle MINVALUE 5 MAXVALUE 36 INCREMENT BY 4 START 8 CYCLE")?;
    let plain = [8, 12, 16, 20, 24, 28, 32, 36, 5, 9];
    let drawn = draw(a, 1, "dn_cycle", 10)?;
    ensure!(drawn == plain, "{drawn:?}");
    a.run(2, "CREATE SEQUENCE dn_cycle9 MAXVALUE 9 CYCLE; CREATE SEQUENCE dn_back INCREMENT -1 MINVALUE -9 CYCLE")?;
    for name in ["dn_cycle9", "dn_back"] {
        let mut all = Vec::new();
        for id in a.ids() {
            all.extend(draw(a, id, name, 3)?);
        }
        ensure!(different(&all) == 9, "{name}: {all:?}");
        for id in a.ids() {
            let lap = draw(a, id, name, 9)?;
            ensure!(different(&lap) == 9, "{name} on node {id}: {lap:?}");
        }
    }
    Ok(())
}

/// Nodes stay apart, and share the values when the cycle ends.
fn short_cycles_altered(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE dn_turn MAXVALUE 30 CYCLE")?;
    for change in ["OWNED BY NONE", "CACHE 1", "RESTART", "INCREMENT BY 1", "RESTART WITH 7"] {
        a.run(2, &format!("ALTER SEQUENCE dn_turn {change}"))?;
        let mut all = Vec::new();
        for id in a.ids() {
            all.extend(draw(a, id, "dn_turn", 5)?);
        }
        ensure!(different(&all) == 15, "after {change}: {all:?}");
    }
    a.run(3, "ALTER SEQUENCE dn_turn RESTART; ALTER SEQUENCE dn_turn MAXVALUE 100000 NO CYCLE")?;
    let mut all = Vec::new();
    for id in a.ids() {
        all.extend(draw(a, id, "dn_turn", 200)?);
    }
    ensure!(different(&all) == all.len(), "without a cycle: {all:?}");
    a.run(1, "ALTER SEQUENCE dn_turn MAXVALUE 100000 CYCLE")?;
    a.expect(
        "SELECT seqmax, seqcycle FROM pg_sequence WHERE seqrelid = 'dn_turn'::regclass",
        "100000,t",
    )
}

/// Catalog and list as version 1.0 wrote them: they show what was said, and nothing comes twice.
fn as_the_first_version_left_them(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE dn_old; CREATE SEQUENCE dn_oldc MINVALUE 5 MAXVALUE 36 INCREMENT BY 4 START 8 CYCLE")?;
    // The shares that it gave to nodes 1 to 3.
    let shares = [
        "MINVALUE 16 START 16 RESTART 16",
        "MINVALUE 8 START 8 RESTART 8",
        "MINVALUE 12 START 12 RESTART 12",
    ];
    for (id, share) in a.ids().into_iter().zip(shares) {
        let admin = a.cluster.node(id)?.connect_as(DATABASE, "mtm_admin")?;
        admin.run(&format!("ALTER SEQUENCE dn_oldc INCREMENT BY 12 MAXVALUE 36 {share} CYCLE"))?;
    }
    a.expect("SELECT increment_by, start_value, min_value FROM pg_sequences WHERE sequencename = 'dn_oldc'", "4,8,5")?;
    for change in [
        "",
        "ALTER SEQUENCE dn_old CACHE 1; ALTER SEQUENCE dn_oldc CACHE 1",
        "SELECT mtm.alter_sequences()",
    ] {
        a.run(2, change)?;
        a.expect("SELECT increment_by, start_value, min_value FROM pg_sequences WHERE sequencename IN ('dn_old', 'dn_oldc') ORDER BY 1", "1,1,1;4,8,5")?;
        let mut all = Vec::new();
        for id in a.ids() {
            all.extend(draw(a, id, "dn_oldc", 2)?);
        }
        ensure!(different(&all) == 6, "after {change}: {all:?}");
    }
    ensure!(different(&draw(a, 3, "dn_oldc", 8)?) == 8, "a lap");
    Ok(())
}

/// Whoever changes the schema holds no sequence that an earlier change was about.
fn unrelated_changes_lock_nothing(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run("CREATE TABLE dn_other(id int PRIMARY KEY); CREATE TABLE dn_orders(id serial PRIMARY KEY, v int)")?;
    session.run("BEGIN; COMMENT ON TABLE dn_other IS 'has nothing to do with dn_orders'")?;
    let held = session.one("SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND relation = 'dn_orders_id_seq'::regclass")?;
    ensure!(held == "0", "{held} locks on a sequence of an earlier statement");
    // Nor do the other nodes' workers.
    for id in a.ids() {
        a.run(id, "SET statement_timeout = '20s'; INSERT INTO dn_orders(v) VALUES (1)")?;
    }
    session.run("COMMIT")?;
    a.expect("SELECT count(*) FROM dn_orders", "3")
}
