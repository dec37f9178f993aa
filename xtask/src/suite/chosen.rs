//! What a server chooses for itself is the same on all nodes: names of indexes, constraints and
//! sequences that the statement leaves open, and the numbers of enum values.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::{Rows, SqlError};
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("chosen":
    names_taken_by_an_open_transaction,
    names_inside_other_statements,
    names_freed_by_an_open_transaction,
    constraints_of_tables_with_similar_names,
    tables_made_on_all_nodes_at_once,
    indexes_made_on_two_nodes_at_once,
    hash_partitions_by_enum,
    added_enum_values,
    enum_values_after_a_rollback,
    enums_of_extensions,
    enums_older_than_the_cluster,
    hash_partitions_by_numbers_within_keys,
);

/// Names and definitions of all that belongs to tables whose names begin like this.
fn all_names(prefix: &str) -> String {
    format!(
        "SELECT string_agg(x, E'\\n' ORDER BY x) FROM (
           SELECT indexdef AS x FROM pg_indexes WHERE tablename LIKE '{prefix}%'
           UNION ALL SELECT concat_ws(' ', conrelid::regclass, conname, pg_get_constraintdef(oid))
             FROM pg_constraint WHERE conrelid::regclass::text LIKE '{prefix}%'
           UNION ALL SELECT concat_ws(' ', attrelid::regclass, attname, pg_get_serial_sequence(attrelid::regclass::text, attname))
             FROM pg_attribute a JOIN pg_class t ON t.oid = attrelid
             WHERE relname LIKE '{prefix}%' AND relkind IN ('r', 'p') AND attnum > 0
           UNION ALL SELECT concat_ws(' ', stxrelid::regclass, stxname, stxkeys) FROM pg_statistic_ext
             WHERE stxrelid::regclass::text LIKE '{prefix}%'
           UNION ALL SELECT concat_ws(' ', e.typname, a.typname) FROM pg_type e JOIN pg_type a ON a.oid = e.typarray
             WHERE e.typname LIKE '{prefix}%') all_names"
    )
}

/// Runs `sql` on node 1 while a transaction on node 2 has done `held`, which is rolled back as soon
/// as somebody waits for it.
fn during(a: &Arena, held: &str, sql: &str) -> Result<Rows> {
    let holder = a.by_votes(2)?;
    holder.run(&format!("BEGIN; {held}"))?;
    let done = StopFlag::default();
    let (outcome, waited) = Arena::both(
        || done.set_after(|| a.run(1, sql)),
        || {
            let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted";
            until("somebody waits for the open transaction", Duration::from_secs(30), || {
                let over = done.is_set() || a.ask(2, waits)? != "0";
                Ok(over.then_some(()))
            })
            .and_then(|()| Ok(holder.run("ROLLBACK")?))
        },
    );
    waited?;
    outcome
}

fn names_taken_by_an_open_transaction(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ct(id int PRIMARY KEY, e text)")?;
    during(a, "CREATE TABLE ct_e_idx(x int)", "CREATE UNIQUE INDEX ON ct(e)")?;
    during(a, "CREATE SEQUENCE cts_id_seq", "CREATE TABLE cts(id serial PRIMARY KEY, v int)")?;
    during(
        a,
        "CREATE SEQUENCE cti_id_seq; CREATE VIEW cti_v_key AS SELECT 1",
        "CREATE TABLE cti(id int GENERATED ALWAYS AS IDENTITY, v int UNIQUE)",
    )?;
    a.same(&all_names("ct"))?;
    // Whoever uses the name means the same thing everywhere.
    let sequence = a.same("SELECT pg_get_serial_sequence('cts', 'id')")?;
    a.run(3, &format!("SELECT setval('{sequence}', 100)"))?;
    a.run(1, "INSERT INTO cts(v) VALUES (1)")?;
    a.expect("SELECT id > 100 FROM cts", "t")
}

/// Several names in one statement, and statements that make indexes and constraints by the way.
fn names_inside_other_statements(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE co(id serial PRIMARY KEY, v int CHECK (v > 0), w date UNIQUE);
         CREATE INDEX ON co(v); CREATE STATISTICS co_s ON v, w FROM co;
         CREATE TABLE cop(id int, v int, w date DEFAULT '2026-01-02') PARTITION BY RANGE (id);
         CREATE TABLE cop_1 PARTITION OF cop FOR VALUES FROM (1) TO (10);
         CREATE TABLE cop_2(id int, v int, w date)",
    )?;
    during(
        a,
        "CREATE TABLE cop_1_v_idx(i int); CREATE TABLE cop_1_v_idx1(i int)",
        "CREATE INDEX ON cop(v); CREATE INDEX ON cop(v, w) WHERE w > '2026-02-03'",
    )?;
    during(
        a,
        "CREATE SEQUENCE cop_2_v_idx; CREATE SEQUENCE cop_2_v_w_idx",
        "ALTER TABLE cop ATTACH PARTITION cop_2 FOR VALUES FROM (10) TO (20)",
    )?;
    during(
        a,
        "CREATE VIEW cop_3_v_idx AS SELECT 1",
        "CREATE TABLE cop_3 PARTITION OF cop DEFAULT",
    )?;
    during(
        a,
        "CREATE TABLE col_v_idx(i int); CREATE TABLE col_w_key(i int); CREATE TABLE col_pkey(i int)",
        "SET DateStyle = 'SQL, DMY'; CREATE TABLE col(LIKE co INCLUDING ALL)",
    )?;
    during(
        a,
        "CREATE TABLE co2_a_key(i int); CREATE TABLE co2_a_seq(i int)",
        "DO $$ BEGIN CREATE TABLE co2(a serial UNIQUE, b int REFERENCES co, UNIQUE (b, a)); ALTER TABLE co2 ADD UNIQUE (a), ADD CHECK (b > a); END $$",
    )?;
    a.same(&all_names("co")).map(drop)
}

/// The name is free on the node where it is dropped, and not yet on the others.
fn names_freed_by_an_open_transaction(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cf(id int PRIMARY KEY, e text); CREATE INDEX ON cf(e)")?;
    a.run(
        1,
        "BEGIN; DROP INDEX cf_e_idx; CREATE INDEX ON cf(e, id); CREATE INDEX ON cf(e); COMMIT",
    )?;
    a.run(2, "BEGIN; ALTER TABLE cf RENAME TO cf_old; CREATE TABLE cf(id serial); ALTER TABLE cf_old RENAME TO cf3; COMMIT")?;
    a.same(&all_names("cf")).map(drop)
}

/// Names of constraints are chosen to be new in the schema, but nothing keeps two tables from having
/// the same: each node would see another one of them first.
fn constraints_of_tables_with_similar_names(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; CREATE TABLE cc_a_b(c int NOT NULL CHECK (c > 0))")?;
    two.run("BEGIN; CREATE TABLE cc_a(b_c int NOT NULL CHECK (b_c > 0))")?;
    one.run("CREATE DOMAIN cc_x AS int CHECK (value > 0)")?;
    two.run("CREATE TABLE cc(x int CHECK (x > 0))")?;
    one.run("COMMIT")?;
    two.run("COMMIT")?;
    a.same("SELECT conname FROM pg_constraint WHERE contypid = 'cc_x'::regtype")?;
    a.same(&all_names("cc")).map(drop)
}

/// What several application servers do when they start. One server answers 23505, 42P07 or 42710 as well.
fn is_told_to_retry(error: &SqlError) -> bool {
    is_retryable(error) || ["23505", "42P07", "42710"].contains(&error.state.as_str())
}

fn tables_made_on_all_nodes_at_once(a: &Arena) -> Result<()> {
    for round in 0..8 {
        let create =
            format!("CREATE TABLE IF NOT EXISTS cm{round}(id serial PRIMARY KEY, v int UNIQUE)");
        let sessions = a.ids().into_iter().map(|id| a.on(id)).collect::<Result<Vec<_>>>()?;
        let outcomes: Vec<Result<Rows, SqlError>> = std::thread::scope(|scope| {
            let threads: Vec<_> =
                sessions.iter().map(|session| scope.spawn(|| session.run(&create))).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
            ensure!(is_told_to_retry(error), "round {round}: {error}");
        }
        until("the table is made at last", Duration::from_secs(20), || {
            Ok(Some(a.run(2, &create)?))
        })?;
    }
    a.same(&all_names("cm")).map(drop)
}

fn indexes_made_on_two_nodes_at_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cx(id int PRIMARY KEY, a int)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; CREATE UNIQUE INDEX ON cx(a)")?;
    two.run("BEGIN; CREATE INDEX ON cx(a)")?;
    let (x, y) = Arena::both(|| one.run("COMMIT"), || two.run("COMMIT"));
    for (session, outcome, again) in
        [(&one, x, "CREATE UNIQUE INDEX ON cx(a)"), (&two, y, "CREATE INDEX ON cx(a)")]
    {
        if let Err(error) = outcome {
            ensure!(is_retryable(&error), "{error}");
            session.run(again)?;
        }
    }
    a.same(&all_names("cx"))?;
    a.run(2, "DROP INDEX cx_a_idx")?;
    a.expect("SELECT count(*) FROM pg_indexes WHERE tablename = 'cx'", "2")?;
    a.same(&all_names("cx")).map(drop)
}

fn hash_partitions_by_enum(a: &Arena) -> Result<()> {
    // Anything local moves a node's OIDs on.
    a.run(1, "CREATE TEMP TABLE x(a serial)")?;
    a.run(1, "CREATE TYPE ce AS ENUM ('red', 'green', 'blue', 'black')")?;
    a.run(2, "CREATE TABLE ceh(id int, c ce, PRIMARY KEY (id, c)) PARTITION BY HASH (c)")?;
    for part in 0..4 {
        a.run(3, &format!("CREATE TABLE ceh_{part} PARTITION OF ceh FOR VALUES WITH (MODULUS 4, REMAINDER {part})"))?;
    }
    a.run(1, "INSERT INTO ceh SELECT 1, unnest(enum_range(NULL::ce))")?;
    a.run(2, "INSERT INTO ceh SELECT 2, unnest(enum_range(NULL::ce))")?;
    a.run(3, "UPDATE ceh SET c = 'red', id = 3 WHERE c = 'blue' AND id = 2")?;
    a.expect(
        "SELECT string_agg(c::text, ' ' ORDER BY c, id) FROM ceh",
        "red red red green green blue black black",
    )?;
    a.run(3, "BEGIN; ALTER TYPE ce ADD VALUE 'white'; CREATE TABLE ceh_w(c ce) PARTITION BY HASH (c); DROP TABLE ceh_w; ROLLBACK")?;
    let error = a.on(1)?.refused("CREATE TABLE ceh_r(c regclass[]) PARTITION BY HASH (c)")?;
    ensure!(error.state == "0A000" && error.message.contains("regclass"), "{error}");
    for colour in ["red", "green", "blue", "black"] {
        a.same(&format!(
            "SELECT min(tableoid::regclass::text), count(*) FROM ceh WHERE c = '{colour}'"
        ))?;
    }
    Ok(())
}

fn added_enum_values(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TYPE cv AS ENUM ('b', 'd'); CREATE TYPE cv0 AS ENUM ()")?;
    a.run(
        2,
        "CREATE TEMP TABLE x(a serial); ALTER TYPE cv ADD VALUE 'e'; ALTER TYPE cv0 ADD VALUE 'x'",
    )?;
    a.run(3, "ALTER TYPE cv ADD VALUE IF NOT EXISTS 'a' BEFORE 'b'; ALTER TYPE cv ADD VALUE IF NOT EXISTS 'a'")?;
    a.run(1, "ALTER TYPE cv ADD VALUE 'c' AFTER 'b'; ALTER TYPE cv ADD VALUE 'f'")?;
    a.run(2, "DO $$ BEGIN CREATE SCHEMA cvs; CREATE TYPE cvs.cv AS ENUM ('a', 'b'); CREATE TYPE cvs.cv2 AS ENUM ('a'); END $$")?;
    a.same("SELECT string_agg(concat_ws(' ', enumtypid::regtype, enumlabel, oid), ',' ORDER BY 1, oid) FROM pg_enum WHERE enumtypid::regtype::text LIKE '%cv%' GROUP BY enumtypid ORDER BY 1")?;
    a.expect("SELECT enum_range(NULL::cv)", "{a,b,c,d,e,f}")?;
    a.expect(
        "SELECT string_agg(v::text, '' ORDER BY v DESC) FROM unnest(enum_range(NULL::cv)) v",
        "fedcba",
    )?;
    // Not usable before it is committed, as ever.
    let session = a.on(2)?;
    session.run("BEGIN; ALTER TYPE cv ADD VALUE 'g'; ALTER TYPE cv ADD VALUE IF NOT EXISTS 'g'")?;
    let error = session.refused("SELECT 'g'::cv")?;
    ensure!(error.state == "55P04", "{error}");
    session.run("ROLLBACK")?;
    a.run(2, "ALTER TYPE cv ADD VALUE 'g'")?;
    a.expect("SELECT 'g'::cv > 'f'", "t")?;
    // Usable at once, as the type itself is new.
    a.run(
        2,
        "BEGIN; CREATE TYPE cvt AS ENUM ('a'); ALTER TYPE cvt ADD VALUE 'b';
         ALTER TYPE cvt RENAME VALUE 'a' TO 'c'; ALTER TYPE cvt ADD VALUE IF NOT EXISTS 'c'; COMMIT;
         CREATE TABLE cvh(v cvt) PARTITION BY HASH (v); DROP TABLE cvh",
    )?;
    a.same("SELECT string_agg(enumlabel || oid::text, ' ' ORDER BY 1) FROM pg_enum WHERE enumtypid = 'cvt'::regtype").map(drop)
}

/// A script runs on every node, and uses its types at once.
fn enums_of_extensions(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.extension_file("chosen.control", "default_version = '1'\n")?;
    a.extension_file(
        "chosen--1.sql",
        "CREATE TYPE cn AS ENUM ('one', 'two', 'three');
         CREATE TABLE cnh(c cn DEFAULT 'two' CHECK (c <> 'three'), id serial) PARTITION BY HASH (c);
         CREATE TABLE cnh_0 PARTITION OF cnh FOR VALUES WITH (MODULUS 2, REMAINDER 0);
         CREATE TABLE cnh_1 PARTITION OF cnh FOR VALUES WITH (MODULUS 2, REMAINDER 1);
         CREATE INDEX ON cnh(id);
         INSERT INTO cnh VALUES ('one')",
    )?;
    a.extension_file("chosen--1--2.sql", "ALTER TYPE cn ADD VALUE 'four' BEFORE 'two'")?;
    a.run(2, "CREATE TEMP TABLE x(a serial)")?;
    during(a, "CREATE TABLE cnh_id_idx(i int)", "CREATE EXTENSION chosen")?;
    a.run(3, "ALTER EXTENSION chosen UPDATE TO '2'")?;
    a.run(2, "INSERT INTO cnh DEFAULT VALUES; INSERT INTO cnh VALUES ('four'), ('one')")?;
    a.expect("SELECT string_agg(c::text, ' ' ORDER BY c) FROM cnh", "one one four two")?;
    a.same("SELECT string_agg(concat(tableoid::regclass, c), ' ' ORDER BY c) FROM cnh")?;
    a.same(&all_names("cn"))?;
    a.run(1, "DROP EXTENSION chosen").map(drop)
}

/// Such a type works as before, but its values have other hashes on each node.
fn enums_older_than_the_cluster(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TYPE cold AS ENUM ('a', 'b'); CREATE DOMAIN cold_d AS cold")?;
    for id in a.ids() {
        let session = a.cluster.nodes[id - 1].connect_as(DATABASE, "mtm_admin")?;
        session.run(&format!(
            "SET allow_system_table_mods = on;
             UPDATE pg_enum SET oid = 1000000 + {id} * 100 + 2 * enumsortorder::int WHERE enumtypid = 'cold'::regtype"
        ))?;
    }
    a.run(2, "CREATE TABLE cold_t(id int PRIMARY KEY, c cold); INSERT INTO cold_t VALUES (1, 'b'), (2, 'a')")?;
    a.run(3, "ALTER TYPE cold ADD VALUE 'c'; ALTER TYPE cold ADD VALUE 'a1' AFTER 'a'")?;
    a.run(1, "INSERT INTO cold_t VALUES (3, 'c'), (4, 'a1')")?;
    a.expect("SELECT string_agg(c::text, ' ' ORDER BY c) FROM cold_t", "a a1 b c")?;
    a.same("SELECT string_agg(oid::text, ' ' ORDER BY 1) FROM pg_enum WHERE enumtypid = 'cold'::regtype AND enumlabel IN ('c', 'a1')")?;
    let error = a.on(1)?.refused("CREATE TABLE cold_h(c cold_d) PARTITION BY HASH (c)")?;
    ensure!(error.state == "0A000" && error.hint.contains("same values"), "{error}");
    let within =
        "CREATE TYPE cold_c AS (c cold); CREATE TABLE cold_h(c cold_c) PARTITION BY HASH (c)";
    let error = a.on(1)?.refused(within)?;
    ensure!(error.state == "0A000" && error.hint.contains("same values"), "{error}");
    a.run(1, "CREATE TABLE cold_l(c cold) PARTITION BY LIST (c); DROP TABLE cold_l").map(drop)
}

/// The next value gets the number of the one that was rolled back, and has a place of its own in the order.
fn enum_values_after_a_rollback(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TYPE cback AS ENUM ('a', 'b', 'c')")?;
    a.run(1, "ALTER TYPE cback ADD VALUE 'm' BEFORE 'b'")?;
    let session = a.on(1)?;
    session.run(
        "BEGIN; ALTER TYPE cback ADD VALUE 'x' BEFORE 'a'; SELECT 'm'::cback < 'c'; ROLLBACK",
    )?;
    a.run(2, "ALTER TYPE cback ADD VALUE 'y' BEFORE 'c'")?;
    let sorted =
        session.one("SELECT array_agg(v ORDER BY v) FROM unnest(enum_range(NULL::cback)) v")?;
    ensure!(sorted == "{a,m,b,y,c}", "{sorted}");
    Ok(())
}

/// Wherever in the key the number of an object is, and whenever it gets there.
fn hash_partitions_by_numbers_within_keys(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "c_keys")?;
    session.run(
        "CREATE TYPE named AS (r regclass); CREATE TYPE span AS RANGE (SUBTYPE = regclass);
         CREATE TYPE inside AS (n int); CREATE TABLE of_rows(i inside); CREATE TYPE beside AS (n int);
         CREATE TABLE t(k of_rows, b beside, r regclass) PARTITION BY HASH (k, (r IS NULL))",
    )?;
    let by =
        |column: &str, key: &str| format!("CREATE TABLE h(a {column}) PARTITION BY HASH ({key})");
    let mut taken = Vec::new();
    for statement in [
        by("named", "a"),
        by("aclitem", "a"),
        by("span", "a"),
        by("regclass", "(coalesce(a, '-'))"),
        by("regclass", "(a::bigint)"),
        "ALTER TYPE inside ADD ATTRIBUTE r regclass".to_owned(),
        "ALTER TABLE of_rows ADD r regrole[]".to_owned(),
    ] {
        let outcome = session.run(&format!("BEGIN; {statement}"));
        session.run("ROLLBACK")?;
        if !outcome
            .is_err_and(|error| error.state == "0A000" && error.message.contains("hash partitions"))
        {
            taken.push(statement);
        }
    }
    ensure!(taken.is_empty(), "not refused: {taken:#?}");
    let refused = a.on(1)?.refused(&format!("CREATE SCHEMA c_keys_too {}", by("regclass", "a")))?;
    ensure!(refused.state == "0A000", "{refused}");
    session.run(
        "ALTER TYPE beside ADD ATTRIBUTE r regclass; ALTER TYPE inside ADD ATTRIBUTE s text",
    )?;
    Ok(session.run("DROP TABLE t").map(drop)?)
}
