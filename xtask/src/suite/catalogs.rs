//! Tables and views made from the server's own catalogs, whose columns have types and collations
//! that no user's table has.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::value_waits::fails;
use anyhow::{Context, Result, ensure};

checks!("catalogs": tables_from_catalogs, views_of_catalogs, every_kind_of_column, expressions_with_users_types,
    expressions_in_a_superusers_table, types_with_other_numbers, constraints_are_validated_again,
    cleaners_leave_our_tables_alone, a_column_widened_in_the_catalog, direct_writes_get_a_warning);

const CATALOGS: [&str; 14] = [
    "pg_class",
    "pg_attrdef",
    "pg_type",
    "pg_index",
    "pg_proc",
    "pg_constraint",
    "pg_rewrite",
    "pg_trigger",
    "pg_authid",
    "pg_stat_activity",
    "pg_locks",
    "pg_settings",
    "information_schema.columns",
    "information_schema.table_constraints",
];

fn tables_from_catalogs(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_all(id int PRIMARY KEY, n int DEFAULT 1, CHECK (n > 0)); CREATE STATISTICS k_stats ON id, n FROM k_all; INSERT INTO k_all SELECT g, g % 3 + 1 FROM generate_series(1, 100) g; ANALYZE k_all")?;
    for (i, catalog) in CATALOGS.iter().enumerate() {
        a.run(i % 3 + 1, &format!("CREATE TABLE k_{i} AS SELECT * FROM {catalog}"))?;
        a.same(&format!(
            "SELECT count(*), sum(hashtextextended(t::text, 0)::numeric) FROM k_{i} t"
        ))?;
        a.run(3, &format!("DROP TABLE k_{i}"))?;
    }
    // The server's own functions and operators, many of one name.
    a.run(2, "CREATE TABLE k_own AS SELECT oid::regoper AS name, oprcode, oprrest FROM pg_operator WHERE oid < 10000; CREATE TABLE k_sums AS SELECT aggfnoid, aggtransfn FROM pg_aggregate WHERE aggfnoid::oid < 10000")?;
    a.same("SELECT count(*), sum(hashtextextended(t::text, 0)::numeric) FROM k_own t")?;
    a.same("SELECT count(*), sum(hashtextextended(t::text, 0)::numeric) FROM k_sums t")?;
    a.run(1, "DROP TABLE k_own, k_sums")?;
    // What ANALYZE has found out accepts no value from outside, in whatever form.
    a.run(2, "SET search_path = public, pg_catalog; CREATE TABLE k_found AS SELECT stxname, stxkeys, stxddependencies, stxdndistinct, stxdmcv FROM pg_statistic_ext JOIN pg_statistic_ext_data ON stxoid = oid")?;
    a.same("SELECT t::text FROM k_found t ORDER BY 1")?;
    a.run(1, "DROP TABLE k_all, k_found")?;
    Ok(())
}

/// As Rails has its fixtures checked.
fn constraints_are_validated_again(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_account(id int PRIMARY KEY);
         CREATE TABLE k_fixture(id int PRIMARY KEY CONSTRAINT k_positive CHECK (id > 0), parent int CONSTRAINT k_refers REFERENCES k_account);
         CREATE TABLE k_heir() INHERITS (k_fixture)",
    )?;
    let validate =
        "DO $$ DECLARE name text; BEGIN FOREACH name IN ARRAY '{k_refers, k_positive}'::text[] LOOP
          EXECUTE format('UPDATE pg_constraint SET convalidated = false WHERE conname = %L;
                          ALTER TABLE k_fixture VALIDATE CONSTRAINT %1$I', name);
        END LOOP; END $$";
    let fixtures = |id: u32| {
        format!(
            "BEGIN; ALTER TABLE k_fixture DISABLE TRIGGER ALL; INSERT INTO k_fixture VALUES ({id}, {id});
             INSERT INTO k_account VALUES (1) ON CONFLICT DO NOTHING; ALTER TABLE k_fixture ENABLE TRIGGER ALL; {validate}; COMMIT"
        )
    };
    a.run(2, &fixtures(1))?;
    a.run(3, validate)?;
    fails(&a.on(2)?, &fixtures(2), "23503")?;
    a.expect(
        "SELECT bool_and(convalidated) FROM pg_constraint WHERE conrelid = 'k_fixture'::regclass",
        "t",
    )
}

/// Test suites empty all tables that are not the server's.
fn cleaners_leave_our_tables_alone(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_cleaned(id serial, v int)")?;
    let ours = "SELECT (SELECT count(*) FROM mtm.sequence_definitions WHERE sequence = 'k_cleaned_id_seq'::regclass),
                       (SELECT count(*) FROM mtm.full_identities WHERE relation = 'k_cleaned'::regclass)";
    for clean in [
        "TRUNCATE mtm.sequence_definitions, k_cleaned, mtm.full_identities RESTART IDENTITY CASCADE",
        "TRUNCATE mtm.sequence_definitions; TRUNCATE k_cleaned",
        "DELETE FROM mtm.sequence_definitions; DELETE FROM mtm.full_identities; DELETE FROM k_cleaned",
        "WITH a AS (DELETE FROM mtm.sequence_definitions), b AS (DELETE FROM k_cleaned RETURNING id),
              c AS (DELETE FROM mtm.full_identities RETURNING 1) SELECT FROM b, c",
        "DO $$ BEGIN FOR i IN 1..2 LOOP TRUNCATE k_cleaned, mtm.full_identities; END LOOP; END $$",
    ] {
        a.run(2, "INSERT INTO k_cleaned(v) VALUES (1)")?;
        a.run(1, clean)?;
        a.expect("SELECT count(*) FROM k_cleaned", "0").context(clean)?;
        a.expect(ours, "1,1").context(clean)?;
    }
    // The extension itself still deletes there.
    a.run(1, "ALTER TABLE k_cleaned ADD PRIMARY KEY (id)")?;
    a.expect(ours, "1,0")
}

/// A well-known way around a rewrite. Until it was gone on all nodes, they round nothing.
fn a_column_widened_in_the_catalog(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_widened(id numeric(5, 2) PRIMARY KEY, t time(0))")?;
    let widen = "UPDATE pg_attribute SET atttypmod = -1 WHERE attrelid = 'k_widened'::regclass AND attnum > 0";
    a.run(2, widen)?;
    a.run(2, "INSERT INTO k_widened VALUES (1.2345, '10:00:00.75')")?;
    a.expect("SELECT * FROM k_widened", "1.2345,10:00:00.75")?;
    a.run(1, widen)?;
    a.run(3, widen)?;
    a.run(1, "DROP TABLE k_widened").map(drop)
}

fn direct_writes_get_a_warning(a: &Arena) -> Result<()> {
    let (client, repairer) = (a.on(1)?, admin(a, 1)?);
    let update = "UPDATE pg_index SET indisvalid = true WHERE false";
    for (session, sql, catalogs) in [
        (&client, update, &["pg_index"][..]),
        (
            &client,
            &format!("{update}; {update}; DELETE FROM pg_enum WHERE false"),
            &["pg_index", "pg_enum"],
        ),
        (&client, &format!("DO $$ BEGIN {update}; END $$"), &["pg_index"]),
        (
            &client,
            "WITH new AS (INSERT INTO pg_authid SELECT * FROM pg_authid LIMIT 0) SELECT",
            &["pg_authid"],
        ),
        (&client, "COPY pg_description FROM '/dev/null'", &["pg_description"]),
        (&client, &format!("EXPLAIN {update}"), &[]),
        (&client, "UPDATE pg_largeobject SET data = data WHERE false", &[]),
        (&client, "UPDATE pg_settings SET setting = '5000' WHERE name = 'work_mem'", &[]),
        (
            &client,
            "CREATE TABLE k_quiet(id serial); INSERT INTO k_quiet SELECT 1 FROM pg_am; DROP TABLE k_quiet",
            &[],
        ),
        // One of its update scripts writes to pg_depend.
        (
            &client,
            "BEGIN; DROP EXTENSION IF EXISTS seg CASCADE; CREATE EXTENSION seg; ROLLBACK",
            &[],
        ),
        (&repairer, update, &[]),
    ] {
        session.run(sql)?;
        let mut said = session.notices();
        said.retain(|line| line.starts_with("WARNING"));
        let warning = |name| {
            format!("WARNING: direct changes of system catalog \"{name}\" stay on this node")
        };
        ensure!(said == catalogs.iter().map(warning).collect::<Vec<_>>(), "{sql}: {said:?}");
    }
    Ok(())
}

fn views_of_catalogs(a: &Arena) -> Result<()> {
    a.run(1, "CREATE MATERIALIZED VIEW k_mv AS SELECT * FROM pg_class")?;
    a.run(2, "CREATE VIEW k_v AS SELECT relname, relacl, relpartbound FROM k_mv; REFRESH MATERIALIZED VIEW k_mv")?;
    a.same("SELECT count(*), sum(hashtextextended(t::text, 0)::numeric) FROM k_v t")?;
    a.run(3, "DROP MATERIALIZED VIEW k_mv CASCADE")?;
    Ok(())
}

fn every_kind_of_column(a: &Arena) -> Result<()> {
    a.run(1, "CREATE COLLATION k_coll FROM \"C\"; CREATE DOMAIN k_dom AS text COLLATE k_coll")?;
    a.run(
        2,
        "CREATE TABLE k_cols AS SELECT ''::bpchar a, ''::char(3) b, B'1' c, '1'::bit(3) d, 1.5::numeric(5,2) e, '1 day'::interval day f,
           now()::timestamp(2) g, '{a}'::char(2)[] h, 'x'::\"char\" i, 'n'::name j, 'd'::k_dom k, 'e' COLLATE k_coll l, 'f' || 'g'::name m,
           NULL n, 'u' AS \"select\", 1 AS \"Ä b\", int4range(1, 2) o, '{[1,2)}'::int4multirange p, '1 2'::int2vector q, ''::oidvector r;
         CREATE TABLE k_none AS SELECT; CREATE TABLE k_named(x, y) AS VALUES (1, 'x') WITH NO DATA",
    )?;
    a.same("SELECT t::text FROM k_cols t")?;
    a.same("SELECT string_agg(attname || ' ' || format_type(atttypid, atttypmod) || ' ' || coalesce(attcollation::regcollation::text, '-'), ', ' ORDER BY attnum) FROM pg_attribute WHERE attrelid IN ('k_cols'::regclass, 'k_named'::regclass) AND attnum > 0")?;
    a.run(3, "DROP TABLE k_cols, k_none, k_named; DROP DOMAIN k_dom; DROP COLLATION k_coll")?;
    Ok(())
}

/// Another node would take such a constant for one of the type that has this number there, and perhaps for an address.
fn expressions_with_users_types(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE ROLE k_user; CREATE SCHEMA k_user AUTHORIZATION k_user; SET ROLE k_user; SET search_path = k_user;
         CREATE TYPE e AS ENUM ('a'); CREATE TABLE t(plain int DEFAULT 1, own e DEFAULT 'a');
         CREATE DOMAIN d AS pg_node_tree; CREATE TABLE trees(tree pg_node_tree, within d)",
    )?;
    for column in ["tree", "within"] {
        let copy = |number: u32| {
            format!(
                "INSERT INTO trees({column}) SELECT adbin FROM pg_attrdef WHERE adrelid = 't'::regclass AND adnum = {number}"
            )
        };
        // A domain over it may travel as text, which no node accepts.
        if column == "tree" {
            session.run(&copy(1))?;
        }
        let refused = session.refused(&copy(2))?;
        ensure!(refused.to_string().contains("pg_node_tree"), "{refused}");
    }
    a.expect("SELECT count(*) FROM k_user.trees", "1")?;
    session.run(
        "CREATE TYPE c AS (f int); CREATE FUNCTION two(OUT a int, OUT b int) LANGUAGE sql AS 'SELECT 1, 2';
         CREATE TABLE w(c c CONSTRAINT k_field CHECK ((c).f IS NULL), CONSTRAINT k_out CHECK ((two()).b > 0));
         CREATE DOMAIN price AS numeric(10, 2) CONSTRAINT k_price CHECK (VALUE > 0)",
    )?;
    let copy = |name| {
        format!("INSERT INTO trees SELECT conbin FROM pg_constraint WHERE conname = '{name}'")
    };
    session.run(&copy("k_price"))?;
    session.run(
        "CREATE TABLE n(k information_schema.cardinal_number CONSTRAINT k_initdb CHECK (k > 0))",
    )?;
    let refused = session.refused(&copy("k_initdb"))?;
    ensure!(refused.to_string().contains("pg_node_tree"), "{refused}");
    session.run("CREATE POLICY p ON w USING (EXISTS (SELECT FROM two()))")?;
    let refused = session.refused(
        "INSERT INTO trees SELECT polqual FROM pg_policy WHERE polrelid = 'w'::regclass",
    )?;
    ensure!(refused.to_string().contains("pg_node_tree"), "{refused}");
    for name in ["k_field", "k_out"] {
        let refused = session.refused(&copy(name))?;
        ensure!(refused.to_string().contains("pg_node_tree"), "{name}: {refused}");
    }
    session.run(
        "CREATE TABLE lists(list pg_mcv_list); INSERT INTO t SELECT FROM generate_series(1, 100);
         CREATE STATISTICS k_own (mcv) ON plain, own FROM t; CREATE STATISTICS k_plain (mcv) ON plain, (-plain) FROM t;
         ANALYZE t; RESET ROLE",
    )?;
    let copy = |name: &str| {
        format!(
            "INSERT INTO lists SELECT stxdmcv FROM pg_statistic_ext JOIN pg_statistic_ext_data ON stxoid = oid WHERE stxname = '{name}'"
        )
    };
    session.run(&copy("k_plain"))?;
    let refused = session.refused(&copy("k_own"))?;
    ensure!(refused.to_string().contains("pg_mcv_list"), "{refused}");
    a.expect("SELECT count(list) FROM k_user.lists", "1")?;
    a.run(1, "DROP OWNED BY k_user; DROP ROLE k_user").map(drop)
}

/// A superuser copies the catalogs as they are, as long as no other role gets at the copy.
fn expressions_in_a_superusers_table(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE ROLE k_guest; CREATE SCHEMA k_guest AUTHORIZATION k_guest; SET search_path = k_guest;
         CREATE TYPE e AS ENUM ('a'); CREATE TABLE t(own e DEFAULT 'a')",
    )?;
    let tree = "SELECT adbin FROM pg_attrdef WHERE adrelid = 't'::regclass";
    for (opens, into) in [
        ("GRANT INSERT ON trees TO k_guest", "trees"),
        ("GRANT INSERT (adbin) ON trees TO PUBLIC", "trees"),
        ("GRANT pg_write_all_data TO k_guest", "trees"),
        (
            "ALTER TABLE trees OWNER TO pg_monitor; CREATE TABLE via(LIKE trees); ALTER TABLE via OWNER TO k_guest;
             CREATE FUNCTION put() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
               AS 'BEGIN INSERT INTO k_guest.trees VALUES (NEW.adbin); RETURN NULL; END';
             CREATE TRIGGER put BEFORE INSERT ON via FOR EACH ROW EXECUTE FUNCTION put()",
            "via",
        ),
        ("CREATE VIEW v AS TABLE trees; CREATE VIEW w AS TABLE v; GRANT INSERT ON w TO k_guest", "w"),
        (
            "CREATE TABLE p(LIKE trees) PARTITION BY LIST ((adbin IS NULL)); ALTER TABLE p ATTACH PARTITION trees DEFAULT;
             GRANT INSERT ON p TO k_guest",
            "p",
        ),
    ] {
        session.run(&format!("CREATE TABLE trees AS {tree}"))?;
        session.run(opens)?;
        let refused =
            session.refused(&format!("SET ROLE k_guest; INSERT INTO {into} {tree}")).context(opens)?;
        ensure!(refused.to_string().contains("pg_node_tree"), "{opens}: {refused}");
        a.expect("SELECT count(*) FROM k_guest.trees", "1")?;
        session.run("DROP TABLE trees CASCADE; REVOKE pg_write_all_data FROM k_guest")?;
    }
    a.run(1, "DROP SCHEMA k_guest CASCADE; DROP ROLE k_guest").map(drop)
}

/// Those of `information_schema` depend on the locales that initdb has found. Here two change places on one node.
fn types_with_other_numbers(a: &Arena) -> Result<()> {
    let Some(last) = a.ids().pop() else { return Ok(()) };
    let swap = "ALTER DOMAIN information_schema.yes_or_no RENAME TO third;
                ALTER DOMAIN information_schema.character_data RENAME TO yes_or_no;
                ALTER DOMAIN information_schema.third RENAME TO character_data";
    admin(a, last)?.run(swap)?;
    let written = a
        .run(
            1,
            "CREATE TYPE k_field AS (v information_schema.character_data);
             CREATE TABLE k_numbers(v information_schema.character_data PRIMARY KEY,
               many information_schema.character_data[], field k_field)",
        )
        .and_then(|_| a.run(1, "INSERT INTO k_numbers VALUES ('YES', '{NO}', '(NO)')"))
        .and_then(|_| a.run(last, "UPDATE k_numbers SET v = 'NO'"))
        .and_then(|_| a.expect("SELECT concat(v, many, field) FROM k_numbers", "NO{NO}(NO)"));
    a.run(1, "DROP TABLE IF EXISTS k_numbers; DROP TYPE IF EXISTS k_field")?;
    admin(a, last)?.run(swap)?;
    written
}
