//! Schema changes that write a table's rows anew: all nodes have the same ones afterwards.

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("rewritten":
    columns_of_all_kinds,
    added_and_changed_together,
    both_ends_of_foreign_keys,
    keys_that_are_validated_row_by_row,
    rows_older_than_their_constraints,
    partitions_and_children,
    in_a_transaction_with_changes,
    tables_of_each_node,
    users_casts,
    settings_that_change_meanwhile,
    numbers_of_objects_are_not_relabeled,
);

/// A query for all rows of a table in the order of their first column.
fn rows(table: &str) -> String {
    format!("SELECT string_agg(r::text, '/' ORDER BY r::text) FROM {table} r")
}

/// What lies before, at and behind the changed column: short and long values, out of line ones,
/// dropped, generated and identity columns, indexes.
fn columns_of_all_kinds(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_all(gone text, id smallint PRIMARY KEY, b smallint, name text, gone2 int, big text, n numeric, at timestamptz,
           d text, g int GENERATED ALWAYS AS (b * 2) STORED, i int GENERATED ALWAYS AS IDENTITY, e int[], c char(5));
         ALTER TABLE w_all ALTER big SET STORAGE EXTERNAL;
         CREATE INDEX ON w_all(name); CREATE INDEX ON w_all(lower(d)) WHERE b > 1; CREATE UNIQUE INDEX ON w_all(b, name)",
    )?;
    a.run(
        2,
        "INSERT INTO w_all(gone, id, b, name, gone2, big, n, at, d, e, c)
           SELECT 'gone', g, g, 'name ' || g, g, repeat('b' || g, 5000), g / 3.0, '2020-02-02', 'd' || g, ARRAY[g, g + 1], 'c'
           FROM generate_series(1, 9) g",
    )?;
    a.run(3, "ALTER TABLE w_all DROP gone, DROP gone2")?;
    for (node, change) in [
        (1, "ALTER id TYPE integer USING id::integer"),
        (2, "ALTER name TYPE int USING right(name, 1)::int"),
        (3, "ALTER d TYPE varchar(3) USING d || 'x'"),
        (1, "ALTER big TYPE varchar USING left(big, 4000) || 'x'"),
        (2, "ALTER at TYPE date USING at::date, ALTER n TYPE text USING n::text"),
        (3, "DROP g, ALTER b TYPE bigint USING -b"),
        (
            1,
            "ALTER e TYPE text USING e::text, ALTER c TYPE int USING 7, ALTER i TYPE bigint USING i + 1",
        ),
        (2, "ALTER id TYPE bigint"),
    ] {
        a.run(node, &format!("ALTER TABLE w_all {change}"))?;
        a.same(&rows("w_all"))?;
        a.expect("SELECT count(*), min(length(big)) >= 4000 FROM w_all", "9,t")?;
        a.run(node, "UPDATE w_all SET id = id + 10 WHERE id = 9; UPDATE w_all SET id = id - 10 WHERE id > 9")?;
    }
    a.expect(
        "SELECT id, b, name, d, n, at, e, c FROM w_all WHERE id = 3",
        "3,-3,3,d3x,1.00000000000000000000,2020-02-02,{3,4},7",
    )?;
    a.expect("SET enable_seqscan = off; SELECT id FROM w_all WHERE name = 4", "4")
}

fn added_and_changed_together(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE w_add(id int PRIMARY KEY, v text, w int); INSERT INTO w_add SELECT g, g, g FROM generate_series(1, 20) g")?;
    a.run(
        2,
        "ALTER TABLE w_add ALTER v TYPE int USING v::int * 2, ADD r float8 DEFAULT random(), ADD s serial, DROP w,
           ADD t timestamptz DEFAULT clock_timestamp(), ADD g int GENERATED ALWAYS AS (id + 1) STORED",
    )?;
    a.same(&rows("w_add"))?;
    a.expect(
        "SELECT sum(v), count(DISTINCT r), count(DISTINCT s), sum(g) FROM w_add",
        "420,20,20,230",
    )?;
    a.run(3, "ALTER TABLE w_add ALTER s TYPE bigint USING s + (random() * 1000)::int * 100000, ADD UNIQUE (s)")?;
    a.same(&rows("w_add")).map(drop)
}

/// The server checks foreign keys anew when one of their columns changes its type.
fn both_ends_of_foreign_keys(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_parent(id int PRIMARY KEY, up int REFERENCES w_parent);
         CREATE TABLE w_child(id int PRIMARY KEY, p int REFERENCES w_parent ON DELETE CASCADE);
         INSERT INTO w_parent SELECT g, nullif(g - 1, 0) FROM generate_series(1, 5) g;
         INSERT INTO w_child SELECT g, g FROM generate_series(1, 5) g",
    )?;
    a.run(2, "ALTER TABLE w_parent ALTER id TYPE bigint USING id::bigint")?;
    a.run(3, "ALTER TABLE w_child ALTER p TYPE bigint USING p::bigint")?;
    a.run(
        1,
        "ALTER TABLE w_parent ALTER up TYPE bigint USING up::bigint, ADD x float8 DEFAULT random()",
    )?;
    a.same(&rows("w_parent"))?;
    let error = a.on(3)?.refused("INSERT INTO w_child VALUES (6, 6)")?;
    ensure!(error.state == "23503", "{error}");
    a.run(2, "DELETE FROM w_parent WHERE id = 5")?;
    a.expect("SELECT count(*), max(p) FROM w_child", "4,4")
}

/// Writing a row anew is no change of it: no trigger runs, and what is wrong with it stays so.
fn rows_older_than_their_constraints(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_some(id int PRIMARY KEY); INSERT INTO w_some VALUES (1);
         CREATE TABLE w_old(id int PRIMARY KEY, p int, v int); INSERT INTO w_old VALUES (1, 1, 1), (2, 2, -2);
         ALTER TABLE w_old ADD FOREIGN KEY (p) REFERENCES w_some NOT VALID, ADD CHECK (v > 0) NOT VALID;
         CREATE TABLE w_told(id serial PRIMARY KEY, what int);
         CREATE FUNCTION w_tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO w_told(what) VALUES (new.id); RETURN new; END $$;
         CREATE TRIGGER t AFTER INSERT ON w_old FOR EACH ROW EXECUTE FUNCTION w_tell();
         ALTER TABLE w_old ENABLE ALWAYS TRIGGER t",
    )?;
    a.run(2, "ALTER TABLE w_old ADD r float8 DEFAULT random(), ALTER v TYPE bigint USING v")?;
    a.same(&rows("w_old"))?;
    a.expect("SELECT count(*), (SELECT count(*) FROM w_told) FROM w_old", "2,0")
}

fn partitions_and_children(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_part(id int, v text, w text, PRIMARY KEY (id)) PARTITION BY RANGE (id);
         CREATE TABLE w_part1 PARTITION OF w_part FOR VALUES FROM (0) TO (10);
         CREATE TABLE w_part2(w text, gone int, v text, id int NOT NULL); ALTER TABLE w_part2 DROP gone;
         ALTER TABLE w_part ATTACH PARTITION w_part2 FOR VALUES FROM (10) TO (20);
         CREATE TABLE w_refers(id int PRIMARY KEY REFERENCES w_part);
         INSERT INTO w_part SELECT g, g, 'w' || g FROM generate_series(1, 19) g; INSERT INTO w_refers VALUES (3), (13);
         CREATE TABLE w_base(id int PRIMARY KEY, v text); CREATE TABLE w_derived(x int, PRIMARY KEY (id)) INHERITS (w_base);
         INSERT INTO w_base VALUES (1, '1'); INSERT INTO w_derived VALUES (2, '2', 2)",
    )?;
    a.run(
        2,
        "ALTER TABLE w_part ALTER v TYPE int USING v::int + 1, ADD r float8 DEFAULT random()",
    )?;
    a.run(
        3,
        "ALTER TABLE w_base ALTER v TYPE int USING v::int + 1, ADD r float8 DEFAULT random()",
    )?;
    a.same("SELECT string_agg(tableoid::regclass || r::text, '/' ORDER BY id) FROM w_part r")?;
    a.expect("SELECT sum(v), count(DISTINCT r), max(w) FROM w_part", "209,19,w9")?;
    a.same("SELECT string_agg(tableoid::regclass || r::text, '/' ORDER BY id) FROM w_base r")?;
    a.run(1, "UPDATE w_part SET id = id + 9 WHERE id = 2 + 0; DELETE FROM w_part WHERE id = 5")
        .err();
    a.same("SELECT string_agg(r::text, '/' ORDER BY id) FROM w_part r").map(drop)
}

/// Rows before and after the change, in the same transaction and in subtransactions.
fn in_a_transaction_with_changes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE w_tx(id int PRIMARY KEY, v text); INSERT INTO w_tx VALUES (1, '1'), (2, '2')",
    )?;
    let session = a.on(2)?;
    for sql in [
        "BEGIN",
        "UPDATE w_tx SET v = '10' WHERE id = 1; INSERT INTO w_tx VALUES (3, '3')",
        "SAVEPOINT s",
        "ALTER TABLE w_tx ALTER v TYPE int USING v::int + 100",
        "INSERT INTO w_tx VALUES (4, 4)",
        "ROLLBACK TO s",
        "ALTER TABLE w_tx ALTER v TYPE int USING v::int + 1",
        "DELETE FROM w_tx WHERE id = 2; UPDATE w_tx SET v = v * 2 WHERE id = 1; INSERT INTO w_tx VALUES (5, 5)",
        "ALTER TABLE w_tx ALTER v TYPE text USING v || 'x', ALTER id TYPE bigint USING id",
        "INSERT INTO w_tx VALUES (6, 'y')",
        "COMMIT",
    ] {
        session.run(sql)?;
    }
    a.expect("SELECT id, v FROM w_tx ORDER BY id", "1,22x;3,4x;5,5x;6,y")
}

/// Rows that do not travel are not lost where the change arrives.
fn tables_of_each_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE w_un(id int PRIMARY KEY, v text); CREATE TABLE w_local(id int PRIMARY KEY, v text)")?;
    a.run(1, "SELECT mtm.make_table_local('w_local')")?;
    for id in a.ids() {
        a.run(
            id,
            &format!("INSERT INTO w_un VALUES (1, {id}); INSERT INTO w_local VALUES (1, {id})"),
        )?;
    }
    for table in ["w_un", "w_local"] {
        a.run(2, &format!("ALTER TABLE {table} ALTER v TYPE int USING v::int * 10, ADD r float8 DEFAULT random()"))?;
        for id in a.ids() {
            let v = a.ask(id, &format!("SELECT v FROM {table}"))?;
            ensure!(v == format!("{id}0"), "{table} on node {id}: {v}");
        }
    }
    a.run(1, "DROP TABLE w_local").map(drop)
}

/// A cast of the user's may give something else each time.
fn users_casts(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE w_type AS (n float8); CREATE FUNCTION w_make(int) RETURNS w_type LANGUAGE sql AS 'SELECT ROW(random())::w_type';
         CREATE CAST (int AS w_type) WITH FUNCTION w_make(int) AS ASSIGNMENT;
         CREATE TABLE w_cast(id int PRIMARY KEY, v int); INSERT INTO w_cast SELECT g, g FROM generate_series(1, 5) g",
    )?;
    a.run(3, "ALTER TABLE w_cast ALTER v TYPE w_type")?;
    a.same(&rows("w_cast")).map(drop)
}

/// Only the origin validates the check, between one row and the next.
fn settings_that_change_meanwhile(a: &Arena) -> Result<()> {
    let session = owner(a, "w_sets")?;
    session.run(
        "CREATE FUNCTION sets(text, text) RETURNS bool RETURN set_config($1, $2, true) IS NOT NULL",
    )?;
    for (old, value, new, setting) in [
        ("timestamptz", "2020-01-01 20:00+00", "text", "'TimeZone', 'Asia/Tokyo'"),
        ("timestamptz[]", "{2020-01-01 20:00+00}", "date[]", "'TimeZone', 'Asia/Tokyo'"),
        ("float8", "1.25", "text", "'extra_float_digits', '-15'"),
        ("bytea", "a", "varchar", "'bytea_output', 'escape'"),
    ] {
        session.run(&format!(
            "CREATE TABLE t(id int PRIMARY KEY, v {old}); INSERT INTO t VALUES (1, '{value}'), (2, '{value}')"
        ))?;
        session.run(&format!("ALTER TABLE t ALTER v TYPE {new}, ADD CHECK (sets({setting}))"))?;
        a.same(&rows("w_sets.t"))?;
        session.run("DROP TABLE t")?;
    }
    Ok(())
}

/// The server keeps the bytes, which are each node's own on one side of the change and the same on the other.
fn numbers_of_objects_are_not_relabeled(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "w_numbers")?;
    session.run("CREATE TEMP TABLE x(a serial)")?;
    session.run(
        "CREATE DOMAIN d AS regclass; CREATE FUNCTION f() RETURNS int RETURN 1;
         CREATE TABLE t(r regclass, o oid, d d, f regproc, own regclass, nothing regclass);
         CREATE TABLE child() INHERITS (t); INSERT INTO child VALUES ('t', 't'::regclass, 't', 'f', 'pg_class')",
    )?;
    for change in ["r TYPE int4", "o TYPE regclass", "d TYPE oid", "r TYPE regtype USING r::oid"] {
        let refused = session.refused(&format!("ALTER TABLE t ALTER {change}"))?;
        ensure!(
            refused.state == "0A000" && refused.hint.contains("::bigint"),
            "{change}: {refused}"
        );
    }
    for change in [
        "d TYPE regclass",
        "f TYPE regprocedure",
        "own TYPE oid",
        "nothing TYPE oid",
        "r TYPE int4 USING r::bigint",
        "o TYPE regclass USING o::bigint",
    ] {
        session.run(&format!("ALTER TABLE t ALTER {change}"))?;
        a.same(&rows("w_numbers.t"))?;
    }
    Ok(())
}

/// So the server does for who may not read the children. On a peer the parents are still on their way then.
fn keys_that_are_validated_row_by_row(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE w_keeper; CREATE TABLE w_kept(id int PRIMARY KEY); INSERT INTO w_kept VALUES (1), (2);
         CREATE SCHEMA w_keeper AUTHORIZATION w_keeper; CREATE TABLE w_unread(id int REFERENCES w_kept);
         INSERT INTO w_unread TABLE w_kept; ALTER TABLE w_kept SET SCHEMA w_keeper;
         ALTER TABLE w_keeper.w_kept OWNER TO w_keeper",
    )?;
    let keeper = a.on(2)?;
    keeper.run("SET ROLE w_keeper")?;
    keeper.run("ALTER TABLE w_keeper.w_kept ALTER id TYPE bigint USING id + 0")?;
    super::value_waits::fails(
        &keeper,
        "ALTER TABLE w_keeper.w_kept ALTER id TYPE int USING id + 1",
        "23503",
    )?;
    a.expect("SELECT count(*) FROM w_unread JOIN w_keeper.w_kept USING (id)", "2")?;
    a.run(1, "DROP TABLE w_unread; DROP OWNED BY w_keeper; DROP ROLE w_keeper").map(drop)
}
