//! What is on one node only, and what needs it: whatever statement is about such a thing, the
//! others need not have it.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::host::client;
use crate::server::DATABASE;
use anyhow::{Result, ensure};

checks!("one_node":
    other_databases,
    tablespaces,
    tables_in_tablespaces,
    subscriptions,
    permanent_objects_that_need_temporary_ones,
    tables_that_need_temporary_types,
    mixtures_of_temporary_and_permanent,
    conversions_by_temporary_objects,
    truncate_with_partitioned_references,
    extension_scripts_with_temporary_tables,
    imported_foreign_schema,
);

/// Runs each statement by itself, with its text in the error.
fn each(a: &Arena, id: usize, statements: &[&str]) -> Result<()> {
    let session = a.on(id)?;
    for sql in statements {
        session.run(sql).map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
    }
    Ok(())
}

fn other_databases(a: &Arena) -> Result<()> {
    each(a, 1, &["CREATE DATABASE n_other", "CREATE ROLE n_owner", "CREATE ROLE n_reader"])?;
    each(
        a,
        1,
        &[
            "ALTER DATABASE n_other OWNER TO n_owner",
            "ALTER DATABASE n_other SET work_mem = '5MB'",
            "ALTER DATABASE n_other CONNECTION LIMIT 7",
            "ALTER DATABASE n_other RESET ALL",
            "GRANT CONNECT ON DATABASE n_other TO n_reader",
            "REVOKE CONNECT ON DATABASE n_other FROM n_reader",
            "ALTER ROLE n_reader IN DATABASE n_other SET work_mem = '6MB'",
            "COMMENT ON DATABASE n_other IS 'of node 1'",
            "ALTER DATABASE n_other RENAME TO n_another",
        ],
    )?;
    // One statement about both: the others do their part of it.
    a.run(1, "GRANT TEMPORARY, CONNECT ON DATABASE n_another, mtm TO n_reader WITH GRANT OPTION")?;
    let may = "SELECT has_database_privilege('n_reader', 'mtm', 'CONNECT WITH GRANT OPTION')";
    a.expect(may, "t")?;
    a.run(1, "REVOKE GRANT OPTION FOR ALL ON DATABASE mtm, n_another FROM n_reader CASCADE")?;
    a.expect(may, "f")?;
    // What is about the replicated database goes to all nodes.
    a.run(2, "COMMENT ON DATABASE mtm IS 'shared'; ALTER ROLE n_reader IN DATABASE mtm SET work_mem = '7MB'")?;
    a.expect(
        "SELECT shobj_description(oid, 'pg_database'), (SELECT setconfig FROM pg_db_role_setting s JOIN pg_roles r ON r.oid = setrole WHERE rolname = 'n_reader' AND setdatabase = d.oid) FROM pg_database d WHERE datname = 'mtm'",
        "shared,{work_mem=7MB}",
    )?;
    each(
        a,
        1,
        &[
            "REASSIGN OWNED BY n_owner TO mtm",
            "DROP DATABASE n_another",
            "DROP OWNED BY n_reader, n_owner",
            "DROP ROLE n_reader, n_owner",
            "COMMENT ON DATABASE mtm IS NULL",
        ],
    )?;
    a.expect("SELECT count(*) FROM pg_roles WHERE rolname IN ('n_reader', 'n_owner')", "0")
}

fn tablespaces(a: &Arena) -> Result<()> {
    each(
        a,
        2,
        &[
            "SET allow_in_place_tablespaces = true",
            "CREATE TABLESPACE n_space LOCATION ''",
            "CREATE ROLE n_keeper",
            "GRANT CREATE ON TABLESPACE n_space TO n_keeper",
            "COMMENT ON TABLESPACE n_space IS 'of node 2'",
            "ALTER TABLESPACE n_space OWNER TO n_keeper",
            "ALTER TABLESPACE n_space SET (random_page_cost = 2)",
            "ALTER TABLESPACE n_space RENAME TO n_room",
            "REASSIGN OWNED BY n_keeper TO mtm",
            "DROP OWNED BY n_keeper",
            "DROP TABLESPACE n_room",
            "DROP ROLE n_keeper",
        ],
    )?;
    a.can_write()
}

/// Each node places them where it can.
fn tables_in_tablespaces(a: &Arena) -> Result<()> {
    each(
        a,
        3,
        &[
            "SET allow_in_place_tablespaces = true",
            "CREATE TABLESPACE n_fast LOCATION ''",
            "CREATE TABLE n_placed(id int PRIMARY KEY USING INDEX TABLESPACE n_fast, v int UNIQUE USING INDEX TABLESPACE n_fast) TABLESPACE n_fast",
            "CREATE INDEX n_placed_v ON n_placed(v) TABLESPACE n_fast",
            "CREATE TABLE n_moved(id int PRIMARY KEY, v int)",
            "INSERT INTO n_moved VALUES (1, 1)",
            "ALTER TABLE n_moved SET TABLESPACE n_fast",
            "ALTER TABLE n_moved ADD w int DEFAULT 2, SET TABLESPACE n_fast",
            "ALTER INDEX n_moved_pkey SET TABLESPACE n_fast",
            "ALTER TABLE n_moved ADD UNIQUE (v) USING INDEX TABLESPACE n_fast",
            "CREATE MATERIALIZED VIEW n_view TABLESPACE n_fast AS SELECT * FROM n_moved",
            "CREATE TABLE n_as TABLESPACE n_fast AS SELECT * FROM n_moved",
            "CREATE SCHEMA n_within CREATE TABLE t(v int) TABLESPACE n_fast CREATE INDEX ON t(v) TABLESPACE n_fast",
            "DROP SCHEMA n_within CASCADE",
            "SET default_tablespace = n_fast",
            "CREATE TABLE n_default(id int PRIMARY KEY)",
            // Here nothing asks for the default; where there is no such tablespace, something might.
            "CREATE TABLE n_parted(id int) PARTITION BY LIST (id) TABLESPACE n_fast",
            "SET default_tablespace = pg_global",
            "CREATE TABLE n_parted_1 PARTITION OF n_parted FOR VALUES IN (1)",
            "SET default_tablespace = pg_default",
            "CREATE TABLE n_parted_2 PARTITION OF n_parted FOR VALUES IN (2) PARTITION BY LIST (id) TABLESPACE n_fast",
            "DROP TABLE n_parted",
            "ALTER TABLE ALL IN TABLESPACE n_fast SET TABLESPACE pg_default",
        ],
    )?;
    a.expect(
        "SELECT id, v, w FROM n_moved UNION ALL TABLE n_as UNION ALL TABLE n_view",
        "1,1,2;1,1,2;1,1,2",
    )?;
    a.run(1, "INSERT INTO n_placed VALUES (1, 1); INSERT INTO n_default VALUES (1)")?;
    a.expect("SELECT count(*) FROM n_placed, n_default", "1")?;
    a.run(2, "DROP MATERIALIZED VIEW n_view; DROP TABLE n_placed, n_moved, n_as, n_default")?;
    a.run(3, "DROP TABLESPACE n_fast")?;
    Ok(())
}

fn subscriptions(a: &Arena) -> Result<()> {
    each(
        a,
        3,
        &[
            "CREATE ROLE n_super SUPERUSER",
            "CREATE SUBSCRIPTION n_sub CONNECTION 'dbname=x' PUBLICATION p WITH (connect = false)",
            "COMMENT ON SUBSCRIPTION n_sub IS 'of node 3'",
            "ALTER SUBSCRIPTION n_sub OWNER TO n_super",
            "ALTER SUBSCRIPTION n_sub RENAME TO n_sub2",
            "ALTER SUBSCRIPTION n_sub2 SET (slot_name = NONE)",
            "REASSIGN OWNED BY n_super TO mtm",
            "DROP SUBSCRIPTION n_sub2",
            "DROP ROLE n_super",
        ],
    )?;
    a.can_write()
}

/// They are made, used and dropped as on one server; nobody else hears of them.
fn permanent_objects_that_need_temporary_ones(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE n_perm(id int PRIMARY KEY, a int, b int); INSERT INTO n_perm VALUES (1, 2, 3)")?;
    let session = a.on(1)?;
    session.run("CREATE TEMP TABLE n_tt(i int, j int); INSERT INTO n_tt VALUES (4, 5)")?;
    for sql in [
        "CREATE FUNCTION n_f(n_tt) RETURNS int LANGUAGE sql AS 'SELECT $1.i'",
        "CREATE FUNCTION n_rows() RETURNS SETOF n_tt LANGUAGE sql AS 'SELECT 1, 2'",
        "CREATE DOMAIN n_d AS n_tt[]",
        "CREATE TYPE n_c AS (x n_tt, y int)",
        "CREATE VIEW n_v AS SELECT n_f(NULL)",
        "CREATE FUNCTION pg_temp.n_noted() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN new; END'",
        "CREATE TRIGGER n_t BEFORE INSERT ON n_perm FOR EACH ROW EXECUTE FUNCTION pg_temp.n_noted()",
        "CREATE CAST (n_tt AS int) WITH FUNCTION n_f(n_tt)",
        "CREATE AGGREGATE n_agg(n_tt) (SFUNC = n_step, STYPE = int)",
    ] {
        let sql = if sql.contains("n_agg") {
            session
                .run("CREATE FUNCTION n_step(int, n_tt) RETURNS int LANGUAGE sql AS 'SELECT 1'")?;
            sql
        } else {
            sql
        };
        let _ = session.notices();
        session.run(sql).map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
        if !sql.starts_with("CREATE FUNCTION") && a.cluster.kind == Kind::Multimaster {
            let told = session.notices().join("\n");
            ensure!(told.contains("on this node only"), "{sql}: nobody was told: {told:?}");
        }
    }
    ensure!(session.one("SELECT n_f(n_tt) FROM n_tt")? == "4", "the function is not there");
    session.run("INSERT INTO n_perm VALUES (2, 2, 3)")?;
    session.run(
        "BEGIN; CREATE TABLE n_snap(whole n_tt); INSERT INTO n_snap SELECT t FROM n_tt t; INSERT INTO n_perm VALUES (3, 0, 3); COMMIT; DROP TABLE n_snap",
    )?;
    for sql in [
        "CREATE STATISTICS pg_temp.n_st ON a, b FROM n_perm",
        "COMMENT ON FUNCTION n_f(n_tt) IS 'c'",
        "ALTER FUNCTION n_f(n_tt) STABLE",
        "GRANT EXECUTE ON FUNCTION n_f(n_tt) TO PUBLIC",
        "GRANT USAGE ON TYPE n_c TO PUBLIC",
        "ALTER TYPE n_c ADD ATTRIBUTE z int",
        "ALTER DOMAIN n_d SET NOT NULL",
        "ALTER VIEW n_v RENAME TO n_v2",
        "ALTER TRIGGER n_t ON n_perm RENAME TO n_t2",
        "DROP TRIGGER n_t2 ON n_perm",
        "DROP VIEW n_v2",
        "DROP DOMAIN n_d",
        "DROP TYPE n_c",
        "DROP AGGREGATE n_agg(n_tt)",
        "DROP CAST (n_tt AS int)",
        "DROP FUNCTION n_f(n_tt), n_rows(), n_step(int, n_tt)",
        "DROP STATISTICS pg_temp.n_st",
    ] {
        session.run(sql).map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
    }
    // The session is as good as any, and so is what needs nothing temporary.
    session.run("CREATE FUNCTION n_plain(n_perm) RETURNS int LANGUAGE sql AS 'SELECT $1.a'; CREATE VIEW n_plain_all AS SELECT n_plain(p) FROM n_perm p")?;
    a.expect("SELECT sum(n_plain) FROM n_plain_all", "4")?;
    let error =
        session.refused("CREATE FUNCTION n_bad(n_missing) RETURNS int LANGUAGE sql AS ''")?;
    ensure!(error.state == "42704" && error.message.contains("n_missing"), "{error}");
    Ok(())
}

fn tables_that_need_temporary_types(a: &Arena) -> Result<()> {
    let session = a.on(2)?;
    session.run("CREATE TEMP TABLE n_tt(i int, j int); INSERT INTO n_tt VALUES (1, 2)")?;
    session.run("CREATE TABLE n_typed(id int PRIMARY KEY, v n_tt)")?;
    session.run("CREATE TABLE n_typed2 AS SELECT t AS whole, 3 AS n FROM n_tt t")?;
    session.run("CREATE TEMP TABLE n_whole(v n_tt); CREATE TABLE n_typed3(id int, LIKE n_whole); DROP TABLE n_typed3; DROP TABLE n_whole")?;
    session.run("INSERT INTO n_typed SELECT 1, t FROM n_tt t; UPDATE n_typed2 SET n = 4")?;
    session.run("ALTER TABLE n_typed ADD w int; CREATE INDEX ON n_typed(w); INSERT INTO n_typed VALUES (2, NULL, 1)")?;
    ensure!(
        session.one("SELECT count(*) + max(n) FROM n_typed, n_typed2")? == "6",
        "rows are lost"
    );
    session.run("DROP TABLE n_typed, n_typed2; DROP TABLE n_tt")?;
    a.can_write()
}

fn mixtures_of_temporary_and_permanent(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE n_both(id int PRIMARY KEY, v int); CREATE ROLE n_both_role")?;
    let session = a.on(3)?;
    session.run("CREATE TEMP TABLE n_mine(id int, v int)")?;
    session.run("GRANT SELECT (id), UPDATE (id, v) ON n_mine, n_both TO n_both_role, PUBLIC")?;
    let may = "SELECT has_column_privilege('n_both_role', 'n_both', 'v', 'UPDATE'), has_column_privilege('n_both_role', 'n_both', 'v', 'SELECT')";
    a.expect(may, "t,f")?;
    session.run("GRANT DELETE ON ALL TABLES IN SCHEMA pg_temp TO n_both_role")?;
    ensure!(session.one("SELECT has_table_privilege('n_both_role', 'n_mine', 'DELETE')")? == "t");
    session.run("REVOKE ALL ON n_both, n_mine FROM n_both_role, PUBLIC")?;
    session.run("DROP TABLE n_mine, n_both; DROP ROLE n_both_role")?;
    a.expect("SELECT to_regclass('n_both') IS NULL", "t")
}

/// USING takes no subquery, so migrations put theirs into a temporary function.
fn conversions_by_temporary_objects(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE n_converted(id int PRIMARY KEY, tags jsonb, k text, n text) PARTITION BY HASH (id);
         CREATE TABLE n_converted0 PARTITION OF n_converted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         INSERT INTO n_converted VALUES (1, '[1, 2]', 'a', '5');
         CREATE UNLOGGED TABLE n_unconverted(tags jsonb)",
    )?;
    let session = a.on(2)?;
    session.run(
        "CREATE FUNCTION pg_temp.listed(jsonb) RETURNS int[] LANGUAGE sql
           AS 'SELECT array_agg(e::int) FROM jsonb_array_elements_text($1) e';
         CREATE TYPE pg_temp.letter AS ENUM ('a'); CREATE TEMP SEQUENCE counted START 7;
         CREATE COLLATION pg_temp.plain FROM \"C\"; CREATE TEMP TABLE map AS SELECT 7 AS old, 8 AS new;
         CREATE FUNCTION n_same(int) RETURNS int RETURN $1;
         CREATE FUNCTION n_mapped(bigint) RETURNS int LANGUAGE sql AS 'SELECT new FROM map WHERE old = $1'",
    )?;
    for (commands, row) in [
        (
            "ALTER n TYPE int USING n::int, ALTER tags TYPE bigint[] USING pg_temp.listed(tags) || ARRAY[3, 4], ADD z int DEFAULT 0",
            "1 2 3 4,a,5",
        ),
        (
            "ALTER k TYPE char(2) USING CASE WHEN id = 1 THEN k::letter || ';' END -- ,",
            "1 2 3 4,a;,5",
        ),
        ("ALTER n TYPE bigint USING nextval('counted')", "1 2 3 4,a;,7"),
        // No rewrite, and nothing temporary.
        ("ALTER n TYPE bigint USING n::bigint", "1 2 3 4,a;,7"),
        (
            "ALTER n TYPE int USING n_mapped(n), ALTER k TYPE text USING upper(k COLLATE pg_temp.plain)",
            "1 2 3 4,A;,8",
        ),
        // The planner sees through it: no rewrite.
        ("ALTER n TYPE int USING n_same(n)", "1 2 3 4,A;,8"),
    ] {
        let sql = format!("ALTER TABLE n_converted {commands}");
        session.run(&sql).map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
        let found = a.same("SELECT array_to_string(tags, ' '), k, n FROM n_converted")?;
        ensure!(found == row, "{sql}: {found}");
    }
    a.run(1, "CREATE TYPE n_converted_pair AS (k text, n int)")?;
    session
        .run("ALTER TABLE n_converted ALTER k TYPE n_converted_pair USING ROW(k, n_mapped(7))")?;
    a.expect("SELECT (k).* FROM n_converted", "A;,8")?;
    // Other nodes convert their own rows with a function that they have.
    a.run(3, "INSERT INTO n_unconverted VALUES ('1'); CREATE FUNCTION n_wrapped(jsonb) RETURNS jsonb RETURN jsonb_build_array($1)")?;
    session.run("ALTER TABLE n_unconverted ALTER tags TYPE jsonb USING n_wrapped(tags)")?;
    ensure!(a.ask(3, "TABLE n_unconverted")? == "[1]");
    if a.cluster.kind == Kind::Multimaster {
        let sql = "ALTER TABLE n_unconverted ALTER tags TYPE int[] USING pg_temp.listed(tags)";
        let error = session.refused(sql)?;
        ensure!(error.state == "0A000", "{error}");
    }
    a.run(3, "DROP TABLE n_converted, n_unconverted; DROP FUNCTION n_mapped, n_same, n_wrapped; DROP TYPE n_converted_pair")
        .map(drop)
}

fn truncate_with_partitioned_references(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE n_pk(a int PRIMARY KEY);
         CREATE TABLE n_fp(a int PRIMARY KEY REFERENCES n_pk, n serial) PARTITION BY RANGE (a);
         CREATE TABLE n_fp1 PARTITION OF n_fp FOR VALUES FROM (0) TO (100);
         CREATE TABLE n_fp2 PARTITION OF n_fp FOR VALUES FROM (100) TO (200) PARTITION BY LIST (a);
         CREATE TABLE n_fp3(a int PRIMARY KEY REFERENCES n_pk) PARTITION BY RANGE (a)",
    )?;
    let filled = "SELECT (SELECT count(*) FROM n_pk), (SELECT count(*) FROM n_fp)";
    for (id, sql) in [
        (1, "TRUNCATE n_pk, n_fp, n_fp3"),
        (2, "TRUNCATE n_pk CASCADE"),
        (3, "TRUNCATE n_pk RESTART IDENTITY CASCADE"),
        (
            1,
            "BEGIN; INSERT INTO n_pk VALUES (2); INSERT INTO n_fp VALUES (2); TRUNCATE n_pk CASCADE; COMMIT",
        ),
    ] {
        a.run(id, "INSERT INTO n_pk VALUES (1); INSERT INTO n_fp VALUES (1)")?;
        a.expect(filled, "1,1")?;
        a.run(id, sql)?;
        a.expect(filled, "0,0")?;
    }
    a.run(2, "INSERT INTO n_pk VALUES (1); INSERT INTO n_fp VALUES (1)")?;
    for sql in ["TRUNCATE n_pk", "TRUNCATE ONLY n_pk, n_fp1", "TRUNCATE ONLY n_fp"] {
        let error = a.on(2)?.refused(sql)?;
        ensure!(error.state == "0A000" || error.state == "42809", "{sql}: {error}");
    }
    // Only what is named, not what inherits from it.
    a.run(3, "CREATE TABLE n_up(id int PRIMARY KEY); CREATE TABLE n_down() INHERITS (n_up); INSERT INTO n_up VALUES (1); INSERT INTO n_down VALUES (2); TRUNCATE ONLY n_up")?;
    a.expect("SELECT id FROM n_up", "2")?;
    a.run(1, "TRUNCATE n_up")?;
    a.expect("SELECT count(*) FROM n_up", "0")
}

/// As those of `pg_partman` and `PostGIS` do.
fn extension_scripts_with_temporary_tables(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.extension_file("keeper.control", "default_version = '1'\n")?;
    a.extension_file(
        "keeper--1.sql",
        "CREATE TABLE keeper_rows(id int PRIMARY KEY);
         CREATE TEMP TABLE keeper_left(t text, n serial PRIMARY KEY);
         INSERT INTO keeper_left(t) SELECT repeat(g::text, 500) FROM generate_series(1, 100) g;
         INSERT INTO keeper_rows SELECT n FROM pg_temp.keeper_left;",
    )?;
    a.extension_file(
        "keeper--1--2.sql",
        "CREATE TEMP TABLE keeper_keep AS SELECT * FROM keeper_rows;
         CREATE TEMPORARY VIEW keeper_view AS SELECT max(id) AS id FROM keeper_keep;
         CREATE FUNCTION pg_temp.keeper_f(int) RETURNS int LANGUAGE sql AS 'SELECT $1 * 2';
         ALTER TABLE keeper_rows ADD v int;
         UPDATE keeper_rows r SET v = pg_temp.keeper_f(k.id) FROM keeper_keep k WHERE k.id = r.id;
         TRUNCATE keeper_keep;
         DROP VIEW keeper_view; DROP TABLE keeper_keep;",
    )?;
    a.run(1, "CREATE EXTENSION keeper")?;
    a.expect("SELECT count(*), sum(id) FROM keeper_rows", "100,5050")?;
    a.run(2, "BEGIN; ALTER EXTENSION keeper UPDATE TO '2'; ROLLBACK")?;
    a.run(2, "BEGIN; CREATE TABLE n_with(id int PRIMARY KEY); ALTER EXTENSION keeper UPDATE TO '2'; INSERT INTO n_with VALUES (1); COMMIT")?;
    a.expect("SELECT sum(v), (SELECT extversion FROM pg_extension WHERE extname = 'keeper') FROM keeper_rows", "10100,2")?;
    a.run(3, "DROP EXTENSION keeper")?;
    a.expect("SELECT to_regclass('keeper_rows') IS NULL, (SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'mtm_temp%')", "t,0")?;
    for id in a.ids() {
        let left = "SELECT count(*) FROM pg_database d, pg_ls_dir('base/' || d.oid) f WHERE datname = 'mtm' AND f ~ '^t[0-9]+_' AND f !~ ('^t(' || coalesce((SELECT string_agg(substr(nspname, 9), '|') FROM pg_namespace WHERE nspname LIKE 'pg\\_temp\\_%'), '-') || ')_')";
        ensure!(a.ask(id, left)? == "0", "node {id} keeps files of temporary tables");
    }
    Ok(())
}

/// All nodes get the same tables, from what one of them has seen on the far side.
fn imported_foreign_schema(a: &Arena) -> Result<()> {
    let port = a.cluster.node(1)?.port.to_string();
    a.run(1, "CREATE DATABASE n_far")?;
    let far = |sql: &str| -> Result<()> {
        let address = ["-X", "-q", "-h", "127.0.0.1", "-p", &port, "-U", DATABASE, "-d", "n_far"];
        let output = client("psql").args(address).args(["-c", sql]).output()?;
        ensure!(output.status.success(), "{sql}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    far(
        "CREATE TABLE log(t text, n int NOT NULL DEFAULT 3); CREATE TABLE \"Odd.Na\"\"me\"(a text COLLATE \"C\"); CREATE TABLE \"select\"(a int); CREATE TABLE unwanted(a int); INSERT INTO log VALUES ('far')",
    )?;
    a.run(2, "CREATE EXTENSION IF NOT EXISTS postgres_fdw")?;
    a.run(2, &format!("CREATE SERVER n_srv FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname 'n_far')"))?;
    a.run(
        3,
        "CREATE USER MAPPING FOR PUBLIC SERVER n_srv OPTIONS (user 'mtm'); CREATE SCHEMA \"N im\"",
    )?;
    a.run(3, "IMPORT FOREIGN SCHEMA public EXCEPT (unwanted) FROM SERVER n_srv INTO \"N im\" OPTIONS (import_default 'true')")?;
    a.expect(
        "SELECT string_agg(relname, ' ' ORDER BY relname COLLATE \"C\") FROM pg_class WHERE relnamespace = '\"N im\"'::regnamespace",
        "Odd.Na\"me log select",
    )?;
    a.expect("SELECT * FROM \"N im\".log", "far,3")?;
    let error = a
        .on(1)?
        .refused("IMPORT FOREIGN SCHEMA public LIMIT TO (log) FROM SERVER n_srv INTO \"N im\"")?;
    ensure!(error.state == "42P07", "{error}");
    a.run(1, "DROP SERVER n_srv CASCADE; DROP SCHEMA \"N im\"")?;
    a.run(1, "DROP DATABASE n_far WITH (FORCE)")?;
    Ok(())
}
