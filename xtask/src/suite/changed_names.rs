//! What is done after a statement is done to its objects, whatever their names have come to mean meanwhile; and a role
//! reaches nothing through what was true a moment ago.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::failing::{admin, all_are_online, stays_out};
use super::no_more_rights::{role, session_of};
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("changed_names":
    identities_of_others,
    enums_of_others,
    temporary_children,
    labels_that_come_meanwhile,
    former_owners_of_the_database,
    defaults_that_are_not_immutable,
    rows_that_are_only_locked,
    keys_that_name_objects,
    keys_of_objects_that_are_gone,
    keys_of_two_objects_that_are_gone,
    keys_that_are_ranges_of_objects,
    keys_that_lose_a_field,
    setval_that_is_revoked,
    setval_moves_no_namesake,
    privileges_stay_names,
    functions_named_like_a_remote_one,
    domains_for_a_remote_function,
    tables_made_by_explain,
    repairs_run_as_the_owner,
    definitions_are_repaired_as_the_owner,
    values_that_cannot_be_written,
    temporary_things_make_no_table_local,
    tables_of_one_node_keep_to_themselves,
    naming_a_local_table_hides_nothing,
    nobody_borrows_the_right_to_write_locally,
    nor_from_an_administrators_maintenance,
    tables_that_take_a_name_meanwhile,
    parts_of_local_tables_stay_local,
    rights_in_a_race,
    operators_of_keys_in_another_schema,
    no_function_reads_a_question,
    notes_of_nodes_are_no_data,
    no_plan_keeps_a_sequence_for_the_next_role,
    notes_of_nodes_get_no_triggers,
    our_functions_get_no_overloads,
    no_owner_makes_a_large_object_local,
    tables_that_are_dropped_on_one_node,
    tables_that_a_returning_node_does_not_drop,
    tables_of_some_nodes_get_no_rows,
    nor_are_they_locked,
    nor_are_their_sequences_set,
    relations_of_others_are_dropped,
    large_objects_written_by_an_old_expression,
    a_default_makes_no_index_valid,
    unlogged_rows_keep_their_default,
);

const SOON: Duration = Duration::from_secs(60);

/// Some of these sessions wait for a lock.
fn owner(a: &Arena, name: &str) -> Result<Session> {
    Ok(super::on_the_side::owner(a, name)?.patience(SOON))
}

fn waits(a: &Arena, role: &str) -> Result<()> {
    until("it waits for a lock", SOON, || {
        let query = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE usename = '{role}' AND wait_event_type = 'Lock'"
        );
        Ok((a.ask(1, &query)? == "1").then_some(()))
    })
}

/// `LIKE ... INCLUDING IDENTITY`, while a function changes the path.
fn identities_of_others(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_eve")?;
    a.run(
        1,
        "CREATE SCHEMA cn_victim; GRANT USAGE ON SCHEMA cn_victim TO PUBLIC;
         CREATE TABLE cn_victim.t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)",
    )?;
    eve.run(
        "CREATE TABLE source (id int GENERATED ALWAYS AS IDENTITY (MAXVALUE 1000));
         CREATE FUNCTION f() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM set_config('search_path', 'cn_victim', false); RETURN 0; END $$",
    )?;
    eve.run("DO $$ BEGIN CREATE TABLE t (LIKE cn_eve.source INCLUDING IDENTITY) PARTITION BY RANGE ((id + cn_eve.f())); END $$")?;
    a.expect("SELECT max_value FROM pg_sequences WHERE schemaname = 'cn_victim'", "2147483647")
}

/// A new type's schema is out of reach when its statement ends, and the next one has a type of that name.
fn enums_of_others(a: &Arena) -> Result<()> {
    let (eve, other) = (owner(a, "cn_enum")?, session_of(a, 1, "cn_enum")?);
    a.run(
        1,
        "CREATE SCHEMA cn_moods; GRANT USAGE ON SCHEMA cn_moods TO PUBLIC; CREATE TYPE cn_moods.mood AS ENUM ('fine');
         CREATE TABLE cn_moods.t (m cn_moods.mood PRIMARY KEY); INSERT INTO cn_moods.t VALUES ('fine')",
    )?;
    other.run("BEGIN; CREATE TYPE mood AS ENUM ('a')")?;
    eve.run("BEGIN; SET search_path = cn_enum, cn_moods")?;
    let (made, hidden) = Arena::both(
        || eve.run("CREATE TYPE mood AS ENUM ('a')"),
        || -> Result<()> {
            waits(a, "cn_enum")?;
            a.run(1, "REVOKE USAGE ON SCHEMA cn_enum FROM cn_enum")?;
            Ok(other.run("ROLLBACK").map(drop)?)
        },
    );
    hidden?;
    made?;
    a.run(1, "GRANT USAGE ON SCHEMA cn_enum TO cn_enum")?;
    eve.run("COMMIT")?;
    a.expect("SELECT m FROM cn_moods.t", "fine")
}

/// The name of a temporary table is another session's on other nodes.
fn temporary_children(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_child")?;
    eve.run("CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1)")?;
    eve.run("CREATE TEMP TABLE c () INHERITS (p)")?;
    eve.run("ALTER TABLE p ADD port text DEFAULT current_setting('port')")?;
    a.expect("SELECT port FROM ONLY cn_child.p", &a.cluster.node(1)?.port.to_string())
}

/// A table becomes local, and gets a row, while the statement waits that takes the label away.
fn labels_that_come_meanwhile(a: &Arena) -> Result<()> {
    let (eve, other) = (owner(a, "cn_label")?, session_of(a, 1, "cn_label")?);
    eve.run("CREATE TABLE t (id int PRIMARY KEY)")?;
    other.run(
        "BEGIN; SECURITY LABEL FOR multimaster ON TABLE t IS 'local'; INSERT INTO t VALUES (1)",
    )?;
    let (removed, labeled) = Arena::both(
        || eve.run("SECURITY LABEL FOR multimaster ON TABLE t IS NULL"),
        || -> Result<()> {
            waits(a, "cn_label")?;
            Ok(other.run("COMMIT").map(drop)?)
        },
    );
    labeled?;
    ensure!(removed.as_ref().is_err_and(|error| error.state == "55000"), "{removed:?}");
    eve.run("DROP TABLE t")?;
    Ok(())
}

/// REASSIGN OWNED in another database, with a snapshot in which the replicated one is still his, or while it is.
fn former_owners_of_the_database(a: &Arena) -> Result<()> {
    const OWNER: &str =
        "SELECT datdba::regrole FROM pg_database WHERE datname = current_database()";
    let (name, rightful) = (crate::server::DATABASE, a.same(OWNER)?);
    role(a, "cn_former")?;
    a.run(1, &format!("ALTER DATABASE {name} OWNER TO cn_former"))?;
    let former = a.cluster.node(1)?.connect_as("postgres", "cn_former")?;
    former.run("SET SESSION AUTHORIZATION cn_former")?;
    former.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    a.run(1, &format!("ALTER DATABASE {name} OWNER TO {rightful}"))?;
    former.run("REASSIGN OWNED BY cn_former TO cn_former; COMMIT")?;
    a.expect(OWNER, &rightful)?;
    a.run(1, &format!("ALTER DATABASE {name} OWNER TO cn_former"))?;
    former.run("BEGIN; REASSIGN OWNED BY cn_former TO cn_former")?;
    a.run(1, &format!("ALTER DATABASE {name} OWNER TO {rightful}"))?;
    former.run("COMMIT")?;
    a.expect(OWNER, &rightful)
}

/// All nodes have the origin's value, also if that is NULL, and in the indexes of the same statement.
fn defaults_that_are_not_immutable(a: &Arena) -> Result<()> {
    let (eve, port) = (owner(a, "cn_default")?, a.cluster.node(1)?.port);
    eve.run(&format!(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2);
         CREATE FUNCTION port(unless int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN nullif(current_setting('port')::int, unless); END $$;
         ALTER TABLE t ADD x int DEFAULT port(0), ADD UNIQUE (x, id);
         ALTER TABLE t ADD y int DEFAULT port({port}), ADD UNIQUE (y, id)"
    ))?;
    a.expect("SELECT x, y IS NULL FROM cn_default.t WHERE id = 1", &format!("{port},t"))?;
    for condition in [format!("x = {port}"), "y IS NULL".to_owned()] {
        a.expect(
            &format!(
                "SET enable_seqscan = off; SELECT count(*) FROM cn_default.t WHERE {condition}"
            ),
            "2",
        )?;
    }
    Ok(())
}

/// The lock of a row without a key travels with all its values, and another node may miss that row.
fn rows_that_are_only_locked(a: &Arena) -> Result<()> {
    let (eve, other) = (owner(a, "cn_locks")?, session_of(a, 1, "cn_locks")?);
    a.run(
        1,
        "CREATE TABLE cn_locks.s (id int, note text, secret text); INSERT INTO cn_locks.s VALUES (1, '', 'hidden');
         GRANT SELECT (id), UPDATE (note) ON cn_locks.s TO cn_locks",
    )?;
    eve.run(
        "CREATE TABLE mine (id int PRIMARY KEY); CREATE FUNCTION locks() RETURNS int LANGUAGE plpgsql AS
           $$ BEGIN PERFORM id FROM s WHERE id = 1 FOR KEY SHARE; RETURN 1; END $$",
    )?;
    // A cursor that fails gives back the locks of tables that its functions have taken.
    let cursor =
        "DECLARE c CURSOR FOR SELECT 1 / (2 - g), locks() FROM generate_series(1, 2) g; FETCH c;
        DO $$ BEGIN EXECUTE 'FETCH c'; EXCEPTION WHEN division_by_zero THEN END $$";
    for (note, locks) in [("x", "SELECT locks()"), ("y", cursor)] {
        eve.run(&format!("BEGIN; {locks}"))?;
        other.run(&format!("UPDATE s SET note = '{note}' WHERE id = 1"))?;
        // Until other nodes have committed that, the old row can be locked there.
        a.expect("SELECT note FROM cn_locks.s", note)?;
        let error = eve.refused("INSERT INTO mine VALUES (1); COMMIT")?;
        ensure!(error.state == "40001" && !format!("{error:?}").contains("hidden"), "{error:?}");
    }
    Ok(())
}

/// Makes a table `named` whose number on node 2 is nothing on the others.
fn number_of_node_two(a: &Arena, role: &str) -> Result<String> {
    let there = session_of(a, 2, role)?;
    until("a table whose number is nothing on other nodes", SOON, || {
        there.run("DROP TABLE IF EXISTS named; CREATE TEMP TABLE passing () ON COMMIT DROP; CREATE TABLE named ()")?;
        let number = there.one("SELECT 'named'::regclass::oid")?;
        let is_free = |id| {
            Ok::<_, anyhow::Error>(a.ask(id, &format!("SELECT {number}::regclass"))? == number)
        };
        Ok((is_free(1)? && is_free(3)?).then_some(number))
    })
}

/// Each node keeps its own number of what was dropped. Here that of node 1 is another table's on node 2.
fn keys_of_objects_that_are_gone(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_gone")?;
    eve.run("CREATE TABLE k (r regclass PRIMARY KEY, v text); CREATE TABLE other (LIKE k, PRIMARY KEY (v))")?;
    let number = number_of_node_two(a, "cn_gone")?;
    eve.run("INSERT INTO k VALUES ('named', 'stays')")?;
    for (id, number) in [(1, &number[..]), (2, "4000000000"), (3, &number)] {
        admin(a, id)?.run(&format!("INSERT INTO cn_gone.k VALUES ({number}, 'goes')"))?;
    }
    for change in ["DELETE FROM k", "UPDATE k SET v = 'else'"] {
        let error = eve.refused(&format!("{change} WHERE v = 'goes'"))?;
        ensure!(error.state == "0A000", "{change}: {error}");
    }
    a.expect("SELECT v FROM cn_gone.k ORDER BY 1", "goes;stays")?;
    // Outside of the key it does no harm.
    eve.run(&format!(
        "INSERT INTO other VALUES ({number}, 'x'); UPDATE other SET v = v; DELETE FROM other"
    ))?;
    eve.run("DROP TABLE k, other")?;
    Ok(())
}

/// The number of one dropped object is that of another dropped one on other nodes.
fn keys_of_two_objects_that_are_gone(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_both")?;
    a.run(
        1,
        "CREATE TABLE cn_both.k (r regclass PRIMARY KEY, v text); GRANT ALL ON cn_both.k TO cn_both;
         ALTER TABLE cn_both.k ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON cn_both.k USING (v <> 'hidden')",
    )?;
    for id in a.ids() {
        let (hers, hidden) = if id == 1 { (1, 2) } else { (2, 1) };
        admin(a, id)?.run(&format!(
            "INSERT INTO cn_both.k VALUES ('400000000{hers}', 'hers'), ('400000000{hidden}', 'hidden')"
        ))?;
    }
    for change in ["DELETE FROM k", "UPDATE k SET v = 'else'"] {
        let error = eve.refused(change)?;
        ensure!(error.state == "0A000", "{change}: {error}");
    }
    a.expect("SELECT v FROM cn_both.k ORDER BY 1", "hers;hidden")?;
    // Without a key, a row is taken only for one with the same in all columns.
    eve.run(
        "CREATE TABLE keyless (r regclass, v text); INSERT INTO keyless VALUES ('4000000001', 'x')",
    )?;
    eve.run("DELETE FROM keyless")?;
    a.run(1, "DROP TABLE cn_both.k, cn_both.keyless").map(drop)
}

/// The same for the bounds of ranges, which otherwise travel as other names do.
fn keys_that_are_ranges_of_objects(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_span")?;
    eve.run(
        r#"CREATE TYPE span AS RANGE (SUBTYPE = regclass, MULTIRANGE_TYPE_NAME = spans);
           CREATE TABLE one (r span PRIMARY KEY, v text); CREATE TABLE many (r spans PRIMARY KEY, v text);
           CREATE TABLE "a ""],\)" (); CREATE TABLE "}" ()"#,
    )?;
    let number = number_of_node_two(a, "cn_span")?;
    for (table, of) in [("one", ""), ("many", "cn_span.spans")] {
        let only = |name: &str| format!("{of}(cn_span.span('{name}', '{name}', '[]'))");
        eve.run(&format!("INSERT INTO {table} VALUES ({}, 'stays')", only("named")))?;
        for (id, number) in [(1, &number[..]), (2, "4000000000"), (3, &number)] {
            admin(a, id)?
                .run(&format!("INSERT INTO cn_span.{table} VALUES ({}, 'goes')", only(number)))?;
        }
        let error = eve.refused(&format!("DELETE FROM {table} WHERE v = 'goes'"))?;
        ensure!(error.state == "0A000", "{table}: {error}");
        a.expect(&format!("SELECT v FROM cn_span.{table} ORDER BY 1"), "goes;stays")?;
    }
    eve.run(
        r#"INSERT INTO one VALUES ('empty', 'new'), ('(,)', 'new'), (span('"a ""],\)"', '"}"'), 'new'), (span('"}"', NULL, '()'), 'new');
           INSERT INTO many SELECT spans(r), v FROM one WHERE v = 'new';
           INSERT INTO many VALUES (spans(span(NULL, '"a ""],\)"', '(]'), span('"}"', 'named')), 'new')"#,
    )?;
    for (table, rows) in [("one", "4"), ("many", "5")] {
        eve.run(&format!("UPDATE {table} SET v = 'changed' WHERE v = 'new'"))?;
        let changed = format!("FROM cn_span.{table} WHERE v = 'changed'");
        a.expect(&format!("SELECT count(*) {changed}"), rows)?;
        a.same(&format!("SELECT r::text {changed} ORDER BY 1"))?;
    }
    eve.run("DROP TABLE one, many")?;
    Ok(())
}

/// Keys would become equal, and other nodes would change the first row that they find.
fn keys_that_lose_a_field(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_field")?;
    eve.run(
        "CREATE DOMAIN d AS int; CREATE TYPE pair AS (a int, b d, early int); CREATE TYPE beside AS (a int, b int);
         CREATE TABLE k (k pair[] PRIMARY KEY, v beside); ALTER TYPE pair DROP ATTRIBUTE early",
    )?;
    eve.run("INSERT INTO k VALUES (ARRAY[(1, 1)::pair]), (ARRAY[(1, 2)::pair])")?;
    for change in ["ALTER TYPE pair DROP ATTRIBUTE b", "DROP DOMAIN d CASCADE"] {
        let error = eve.refused(change)?;
        ensure!(error.state == "0A000", "{change}: {error}");
    }
    eve.run("ALTER TYPE beside DROP ATTRIBUTE b")?;
    eve.run("ALTER TABLE k DROP CONSTRAINT k_pkey; ALTER TYPE pair DROP ATTRIBUTE b")?;
    eve.run("DROP TABLE k")?;
    Ok(())
}

/// A number that is a table's on one node only makes a duplicate there. That node's rows are not to blame.
fn keys_that_name_objects(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_names")?;
    eve.run("CREATE TABLE k (r regclass PRIMARY KEY)")?;
    let number = number_of_node_two(a, "cn_names")?;
    eve.run(&format!("INSERT INTO k VALUES ({number}::regclass)"))?;
    let before = a.same("SELECT gen_num FROM mtm.status()")?;
    // Who is suspected is asked three times within a second.
    let begun = std::time::Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        let error = eve.refused("INSERT INTO k VALUES ('named')")?;
        ensure!(error.state == "23505", "{error}");
        std::thread::sleep(Duration::from_millis(100));
    }
    eve.run("DROP TABLE k")?;
    a.expect("SELECT gen_num FROM mtm.status()", &before)
}

fn setval_that_is_revoked(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_setval")?;
    eve.run("CREATE SEQUENCE s")?;
    let session = a.on(1)?;
    session.run("BEGIN; REVOKE EXECUTE ON FUNCTION setval(regclass, bigint) FROM PUBLIC; SET ROLE cn_setval")?;
    let error = session.refused("SELECT setval('cn_setval.s', 7)")?;
    ensure!(error.state == "42501", "{error}");
    Ok(())
}

/// Each node has a sequence of its own under one name, and only that of node 1 is hers to set.
fn setval_moves_no_namesake(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_twin")?;
    let on_all = |sql: &str| {
        a.ids().into_iter().try_for_each(|id| anyhow::Ok(admin(a, id)?.run(sql).map(drop)?))
    };
    let is_called = |id| a.ask(id, "SELECT is_called FROM cn_twin.s");
    for gives in [
        "ALTER SEQUENCE cn_twin.s OWNER TO cn_twin",
        "GRANT UPDATE ON cn_twin.s TO cn_twin",
        "GRANT UPDATE ON cn_twin.s TO PUBLIC",
    ] {
        on_all("CREATE SEQUENCE cn_twin.s")?;
        admin(a, 1)?.run(gives)?;
        // Hers stays where she has set it, and nodes tell each other how far they have come.
        for moves in ["SELECT setval('s', 1000000000000)", "SELECT nextval('s')"] {
            let error = eve.refused(moves).context(gives)?;
            ensure!(error.state == "40001", "{gives}: {error}");
            ensure!(is_called(2)? == "f" && is_called(3)? == "f", "{gives}: {moves}");
        }
        on_all(gives)?;
        eve.run("SELECT setval('s', 1000)")?;
        a.expect("SELECT nextval('cn_twin.s') BETWEEN 1001 AND 1100", "t")?;
        on_all("DROP SEQUENCE cn_twin.s")?;
    }
    // What counts is how things are at that place of the transaction.
    a.run(
        1,
        "CREATE SEQUENCE cn_twin.s; GRANT UPDATE ON cn_twin.s TO cn_twin; SELECT setval('cn_twin.s', 5);
         REVOKE ALL ON cn_twin.s FROM cn_twin; ALTER SEQUENCE cn_twin.s OWNER TO cn_twin; SELECT setval('cn_twin.s', 500)",
    )?;
    a.expect("SELECT nextval('cn_twin.s') > 500", "t")
}

/// A GRANT on all tables is written anew, with their names.
fn privileges_stay_names(a: &Arena) -> Result<()> {
    owner(a, "cn_grant")?.run("CREATE TABLE t (id int PRIMARY KEY)")?;
    let error = a.on(1)?.refused(
        "GRANT \"pg_monitor TO cn_grant --\" ON ALL TABLES IN SCHEMA cn_grant TO cn_grant",
    )?;
    ensure!(error.state == "42601", "{error}");
    Ok(())
}

/// What is listed runs on each node by itself.
fn functions_named_like_a_remote_one(a: &Arena) -> Result<()> {
    owner(a, "cn_remote")?.run(
        "CREATE TABLE t (port text PRIMARY KEY);
         CREATE FUNCTION \"admin.f\"() RETURNS void LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO cn_remote.t VALUES (current_setting('port')); END $$",
    )?;
    a.run(1, "ALTER ROLE cn_remote SET multimaster.remote_functions = 'admin.f'")?;
    session_of(a, 1, "cn_remote")?.run("SELECT \"admin.f\"()")?;
    a.expect("SELECT port FROM cn_remote.t", &a.cluster.node(1)?.port.to_string())
}

/// Its check could write something else on each node.
fn domains_for_a_remote_function(a: &Arena) -> Result<()> {
    owner(a, "cn_any")?.run(
        "CREATE DOMAIN d AS text CHECK (VALUE <> ''); CREATE TYPE pair AS (a d); CREATE TYPE e AS ENUM ('x');
         CREATE FUNCTION any_type(anyelement) RETURNS void LANGUAGE plpgsql AS $$ BEGIN END $$;
         CREATE FUNCTION number() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RETURN 1; END $$;
         CREATE FUNCTION named(d) RETURNS void LANGUAGE plpgsql AS $$ BEGIN END $$",
    )?;
    a.run(
        1,
        "ALTER ROLE cn_any SET multimaster.remote_functions = 'cn_any.any_type, cn_any.named, cn_any.number'",
    )?;
    let session = session_of(a, 1, "cn_any")?;
    for value in ["'x'::d", "ARRAY['x'::d]", "'(x)'::pair", "'x'::e"] {
        let refused = session.refused(&format!("SELECT any_type({value})"))?;
        ensure!(refused.state == "0A000", "{value}: {refused}");
    }
    session.run("SELECT any_type(ARRAY[1])")?;
    // Its row would be written while no row travels.
    let stored = session.refused("CREATE TABLE t AS SELECT number()")?;
    ensure!(stored.state == "0A000", "{stored}");
    session.run("CREATE TEMP TABLE own AS SELECT number()")?;
    Ok(session.run("SELECT named('x')").map(drop)?)
}

/// The server executes what is explained without showing it to anybody.
fn tables_made_by_explain(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_explain")?;
    session.run("CREATE DOMAIN pg_temp.d AS int")?;
    for query in [
        "SELECT 1 AS id INTO t WHERE false",
        "SELECT NULL::pg_temp.d AS c INTO UNLOGGED t",
        "SELECT 1 AS id INTO UNLOGGED t UNION SELECT 2",
    ] {
        session.run(&format!("DEALLOCATE ALL; PREPARE p AS {query}; EXPLAIN EXECUTE p"))?;
        let refused = session.refused("EXPLAIN (ANALYZE off, ANALYZE) EXECUTE p")?;
        ensure!(refused.state == "0A000", "{query}: {refused}");
    }
    session.run("SET application_name = mtm_admin")?;
    for explained in ["EXECUTE p", "CREATE TEMP TABLE x AS EXECUTE p"] {
        session.refused(&format!("EXPLAIN ANALYZE {explained}"))?;
    }
    session.run("RESET application_name")?;
    session.run("PREPARE q AS SELECT 1 AS id INTO pg_temp.own; EXPLAIN ANALYZE EXECUTE q")?;
    session.run("EXPLAIN (ANALYZE, ANALYZE off) CREATE TABLE t AS SELECT 1")?;
    session.run("PREPARE r AS SELECT 7 AS id; EXPLAIN ANALYZE CREATE TABLE t AS EXECUTE r")?;
    a.expect("SELECT id FROM cn_explain.t", "7")
}

/// A trigger and a rule that fire always, and would write on one node.
fn repairs_run_as_the_owner(a: &Arena) -> Result<()> {
    owner(a, "cn_repair")?.run(
        "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a\\b');
         CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF current_user <> 'cn_repair' THEN RAISE 'as %', current_user; END IF;
           INSERT INTO cn_repair.aside VALUES (1); CREATE TABLE cn_repair.made (); RETURN NEW; END $$;
         CREATE TABLE aside (id int PRIMARY KEY);
         CREATE RULE r AS ON INSERT TO t DO ALSO INSERT INTO cn_repair.aside VALUES (2);
         ALTER TABLE t ENABLE ALWAYS RULE r;
         CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f();
         ALTER TABLE t ENABLE ALWAYS TRIGGER g, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    )?;
    let admin = a.cluster.node(2)?.connect_as(crate::server::DATABASE, "mtm_admin")?.patience(SOON);
    admin.run("SET session_replication_role = replica; DELETE FROM cn_repair.t")?;
    admin.run("RESET session_replication_role")?;
    ensure!(admin.one("SELECT mtm.repair_rows('cn_repair.t')")? == "1", "not one row was repaired");
    a.expect("SELECT v FROM cn_repair.t", "a\\b")?;
    a.expect("SELECT count(*), to_regclass('cn_repair.made') IS NULL FROM cn_repair.aside", "0,t")
}

/// The server checks constants of a domain when it reads a statement, and rows when it gets a constraint.
fn definitions_are_repaired_as_the_owner(a: &Arena) -> Result<()> {
    owner(a, "cn_define")?.run(
        "CREATE FUNCTION f(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_user <> 'cn_define' THEN RAISE 'as %', current_user; END IF; RETURN true; END $$;
         CREATE DOMAIN d AS int CHECK (cn_define.f(VALUE));
         CREATE TABLE t (id int PRIMARY KEY CONSTRAINT c CHECK (cn_define.f(id)), v d[] DEFAULT '{1}');
         INSERT INTO t VALUES (1);
         CREATE INDEX i ON t (id) WHERE v <> '{2}';
         CREATE VIEW w AS SELECT '{3}'::d[];
         CREATE FUNCTION g(d[] DEFAULT '{4}') RETURNS int RETURN 1;
         CREATE POLICY p ON t USING (v <> '{5}')",
    )?;
    // He owns something in a schema on which nobody has ever granted anything.
    a.run(
        1,
        "CREATE SCHEMA cn_defined; CREATE FUNCTION cn_defined.f() RETURNS int RETURN 1;
         ALTER FUNCTION cn_defined.f OWNER TO cn_define",
    )?;
    let admin = a.cluster.node(2)?.connect_as(crate::server::DATABASE, "mtm_admin")?.patience(SOON);
    admin.run(
        "DROP FUNCTION cn_defined.f; SET search_path = cn_define; DROP INDEX i; DROP VIEW w; DROP FUNCTION g; DROP POLICY p ON t;
         ALTER TABLE t DROP CONSTRAINT c, ALTER v DROP DEFAULT; SET search_path = pg_catalog",
    )?;
    let found = "SELECT repair FROM mtm.compare_definitions() WHERE object LIKE '%cn\\_define%'";
    // Privileges are found when their objects are there.
    for _ in 0..2 {
        for repair in admin.run(found)?.into_iter().flatten().flatten() {
            admin.run(&repair).with_context(|| repair.clone())?;
        }
    }
    let left = admin.run(found)?;
    ensure!(left.is_empty(), "{left:?}");
    a.expect("SELECT nspacl IS NULL FROM pg_namespace WHERE nspname = 'cn_defined'", "t")?;
    a.run(1, "DROP SCHEMA cn_define, cn_defined CASCADE").map(drop)
}

/// What is stored in two megabytes may have a text that is longer than the server can write.
fn values_that_cannot_be_written(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_values")?;
    // With a name in it the value goes as text, which has a character for each bit.
    session.run("CREATE TYPE pair AS (r regclass, bits varbit); CREATE TABLE t (id int PRIMARY KEY, v pair)")?;
    let before = a.ask(1, "SELECT gen_num FROM mtm.status()")?;
    let error = session
        .refused("INSERT INTO t VALUES (1, (0, ('x' || repeat('0', 270000000))::varbit))")?;
    ensure!(error.to_string().contains("cannot be sent to other nodes"), "{error}");
    // Without a key, a lock travels with all values of its row.
    session.run("CREATE TABLE k (v pair)")?;
    let admin = admin(a, 1)?.patience(Duration::from_secs(120));
    admin.run("INSERT INTO cn_values.k VALUES ((0, ('x' || repeat('0', 270000000))::varbit))")?;
    let error = session.refused("SELECT FROM k FOR UPDATE; INSERT INTO t VALUES (1)")?;
    ensure!(error.to_string().contains("cannot be sent to other nodes"), "{error}");
    session.run("DROP TABLE k")?;
    session.run("INSERT INTO t VALUES (2, (0, '1'))")?;
    a.expect("SELECT id FROM cn_values.t", "2")?;
    a.expect("SELECT gen_num FROM mtm.status()", &before)
}

/// What needs something temporary is on one node, and so are statements about it.
fn temporary_things_make_no_table_local(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_temporary")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)")?;
    session.run(
        "CREATE FUNCTION pg_temp.f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER x AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION pg_temp.f()",
    )?;
    session.run("ALTER TABLE t ALTER v TYPE int USING 42")?;
    session.run("DROP TRIGGER x ON t")?;
    a.expect("SELECT v FROM cn_temporary.t", "42")?;

    // Each node has a function of its own under one name.
    let mut sessions = Vec::new();
    for id in a.ids() {
        sessions.push(session_of(a, id, "cn_temporary")?);
        sessions[id - 1].run(
            "CREATE FUNCTION pg_temp.h() RETURNS int RETURN 1;
             CREATE FUNCTION cn_temporary.g(a int, b int DEFAULT pg_temp.h()) RETURNS int RETURN a",
        )?;
    }
    for sql in
        ["ALTER TABLE t ADD CHECK (g(v, 0) > 0)", "ALTER TABLE t ALTER v SET DEFAULT g(1, 0)"]
    {
        let error = session.refused(sql)?;
        ensure!(error.state == "0A000", "{sql}: {error}");
    }
    sessions.iter().try_for_each(|own| own.run("DISCARD TEMP").map(drop).map_err(Into::into))
}

/// A table that needs something temporary neither takes in a common one nor becomes one, and nobody empties it from
/// another node.
fn tables_of_one_node_keep_to_themselves(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_alone")?;
    a.run(1, "GRANT EXECUTE ON FUNCTION mtm.write_locally() TO cn_alone")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY, v int); CREATE TABLE e (i int)")?;
    session.run(
        "CREATE FUNCTION pg_temp.f() RETURNS int RETURN 1;
         CREATE TABLE p (id int NOT NULL, v int DEFAULT pg_temp.f()) PARTITION BY LIST (id);
         CREATE TABLE x (id int REFERENCES t, v int DEFAULT pg_temp.f())",
    )?;
    for sql in [
        "ALTER TABLE p ATTACH PARTITION t DEFAULT",
        "SECURITY LABEL FOR multimaster ON TABLE x IS NULL",
        "CREATE RULE \"_RETURN\" AS ON SELECT TO e DO INSTEAD SELECT pg_temp.f() AS i",
    ] {
        let error = session.refused(sql)?;
        // Since version 16 the server refuses such a rule itself.
        ensure!(["0A000", "42809"].contains(&&error.state[..]), "{sql}: {error}");
    }
    let error = a.on(2)?.refused("TRUNCATE cn_alone.t")?;
    ensure!(error.message.contains("refers to the table on another node"), "{error}");
    session.run("DROP TABLE p, x")?;
    Ok(())
}

/// Here the type's name finds a temporary one.
fn naming_a_local_table_hides_nothing(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_naming")?;
    session.run(
        "CREATE TABLE loc (i int); SECURITY LABEL FOR multimaster ON TABLE loc IS 'local';
         CREATE TABLE t (id int PRIMARY KEY, v int, l loc); CREATE DOMAIN d AS int; CREATE DOMAIN his AS int",
    )?;
    session.run("CREATE DOMAIN pg_temp.d AS int")?;
    for sql in [
        "ALTER TABLE t ALTER v SET DEFAULT 1::d",
        "ALTER DOMAIN his SET DEFAULT CASE WHEN 'loc'::regclass IS NULL THEN 1::d END",
    ] {
        let error = session.refused(sql)?;
        ensure!(error.state == "0A000", "{sql}: {error}");
    }
    let error = session.refused("ALTER TABLE loc ALTER i SET DEFAULT 1::d")?;
    ensure!(error.state == "0A000", "{error}");
    Ok(())
}

/// Anybody may call his session `mtm_admin`, and a function may do so for a superuser's.
fn nobody_borrows_the_right_to_write_locally(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_borrow")?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1);
         CREATE FUNCTION g() RETURNS void LANGUAGE plpgsql SET application_name = mtm_admin AS
           $$ BEGIN IF current_setting('cn.now', true) = 'on' THEN TRUNCATE cn_borrow.t; END IF; END $$;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM cn_borrow.g(); RETURN $1; END $$;
         CREATE TABLE bait (id int PRIMARY KEY); INSERT INTO bait VALUES (1); CREATE INDEX ON bait (f(id))",
    )?;
    let error = a.on(1)?.refused("SET cn.now = on; ANALYZE cn_borrow.bait")?;
    ensure!(error.state == "42501", "{error}");
    a.run(1, "GRANT EXECUTE ON FUNCTION mtm.write_locally() TO cn_borrow")?;
    session.run(
        "CREATE FUNCTION pg_temp.f() RETURNS int RETURN 1;
         CREATE TABLE p (id int NOT NULL, v int DEFAULT pg_temp.f()) PARTITION BY LIST (id)",
    )?;
    a.run(1, "REVOKE EXECUTE ON FUNCTION mtm.write_locally() FROM cn_borrow")?;
    session.run("SET application_name = mtm_admin; CREATE TEMP TABLE own (id serial PRIMARY KEY); DROP TABLE own")?;
    let error = session.refused("ALTER TABLE p ATTACH PARTITION t DEFAULT")?;
    ensure!(error.state == "42501", "{error}");
    let error = session.refused("ALTER DATABASE postgres SET application_name FROM CURRENT")?;
    ensure!(error.message.contains("mtm_admin"), "{error}");
    session.run("RESET application_name; DROP TABLE p, bait")?;
    // The server writes as the owner for a superuser's REFRESH.
    session.run("CREATE MATERIALIZED VIEW m AS TABLE t; CREATE UNIQUE INDEX ON m (id)")?;
    admin(a, 1)?.run("REFRESH MATERIALIZED VIEW CONCURRENTLY cn_borrow.m")?;
    a.expect("SELECT count(*) FROM cn_borrow.t", "1")
}

/// A comparison reads no other table than its snapshot shows under the name.
fn tables_that_take_a_name_meanwhile(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA cn_a; CREATE TABLE cn_a.gate (id int) PARTITION BY LIST (id);
         CREATE TABLE cn_a.first PARTITION OF cn_a.gate FOR VALUES IN (1);
         CREATE SCHEMA cn_b; CREATE TABLE cn_b.t PARTITION OF cn_a.gate DEFAULT;
         CREATE SCHEMA cn_decoy; CREATE UNLOGGED TABLE cn_decoy.t (id int); INSERT INTO cn_decoy.t VALUES (666)",
    )?;
    let holder = admin(a, 2)?;
    holder.run("BEGIN; LOCK cn_a.first")?;
    let asker = a.on(2)?.patience(SOON);
    let found = std::thread::scope(|scope| {
        let found = scope.spawn(|| asker.one("SELECT count(key) FROM mtm.compare('cn_a.gate')"));
        let waits =
            "SELECT count(*) FROM pg_locks WHERE relation = 'cn_a.first'::regclass AND NOT granted";
        let renamed = until("it has come to the first table", SOON, || {
            Ok((a.ask(2, waits)? != "0").then_some(()))
        })
        .and_then(|()| {
            a.run(1, "ALTER SCHEMA cn_b RENAME TO cn_away; ALTER SCHEMA cn_decoy RENAME TO cn_b")
        });
        holder.run("ROLLBACK")?;
        renamed?;
        anyhow::Ok(found.join().expect("no panic in a client")?)
    })?;
    ensure!(found == "0", "{found} rows of another table were taken for its own");
    a.run(1, "DROP SCHEMA cn_a, cn_b, cn_away CASCADE").map(drop)
}

fn parts_of_local_tables_stay_local(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_detach")?;
    session.run(
        "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (0) TO (100);
         SECURITY LABEL FOR multimaster ON TABLE p IS 'local'",
    )?;
    session.run("ALTER TABLE p DETACH PARTITION p1 CONCURRENTLY")?;
    a.expect("SELECT label FROM pg_seclabel WHERE objoid = 'cn_detach.p1'::regclass", "local")
}

/// The variable keeps its domain's check beyond the COMMIT, and the server does not report the function again.
fn large_objects_written_by_an_old_expression(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_pages")?;
    let object = session.one("SELECT lo_from_bytea(0, 'aaaa')")?;
    session.run(&format!(
        "CREATE TYPE c AS (a int);
         CREATE DOMAIN d AS c
           CHECK (CASE WHEN (VALUE).a = 2 THEN lo_put({object}, 0, 'bbbb') IS NOT NULL ELSE true END)"
    ))?;
    session.run("DO $$ DECLARE v d; BEGIN v.a := 1; COMMIT; v.a := 2; END $$")?;
    a.expect(&format!("SELECT encode(lo_get({object}), 'escape')"), "bbbb")?;
    session.run(&format!("SELECT lo_unlink({object}); DROP DOMAIN d"))?;
    Ok(())
}

/// A comparison goes on behind a key, also if another role's table has got the name meanwhile.
fn no_function_reads_a_question(a: &Arena) -> Result<()> {
    owner(a, "cn_peeks")?.run(
        "CREATE FUNCTION f() RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE seen text; BEGIN
           GET DIAGNOSTICS seen = PG_CONTEXT; IF seen ~ 'secret' THEN RAISE 'seen: %', seen; END IF; RETURN true; END $$;
         CREATE TABLE t(k text PRIMARY KEY); CREATE INDEX ON t (k) WHERE f()",
    )?;
    for answer in ["72", "63"] {
        let query = "SELECT k FROM ONLY cn_peeks.t WHERE k > 'secret'";
        a.run(1, &format!(r"SELECT mtm.open_query('\x00{answer}01'::bytea || 'cn_peeks.t' || '\x00' || $${query}$$)"))?;
    }
    Ok(())
}

/// Who may write all data could change the definitions of others' sequences, on one node.
fn notes_of_nodes_are_no_data(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cn_noted (id serial)")?;
    let counts = "SELECT (SELECT count(*) FROM mtm.sequence_definitions), (SELECT count(*) FROM mtm.full_identities)";
    let before = a.ask(1, counts)?;
    a.run(1, "CREATE ROLE cn_passes BYPASSRLS IN ROLE pg_write_all_data; GRANT TRUNCATE ON mtm.full_identities TO cn_passes")?;
    let session = a.on(1)?;
    session.run("SET ROLE cn_passes")?;
    let errors = [
        session.run("DELETE FROM mtm.sequence_definitions").err(),
        session.run("TRUNCATE mtm.full_identities").err(),
        session.run("UPDATE mtm.recovered_progress SET remote_lsn = 1").err(),
        session.run("WITH gone AS (DELETE FROM mtm.recovered_progress) SELECT").err(),
        session.copy_in("COPY mtm.recovered_progress FROM STDIN", "").err(),
    ];
    a.run(1, "REVOKE ALL ON mtm.full_identities FROM cn_passes; DROP ROLE cn_passes")?;
    ensure!(
        errors.iter().all(|one| one.as_ref().is_some_and(|e| e.state == "42501")),
        "{errors:?}"
    );
    let after = a.ask(1, &format!("SET ROLE pg_read_all_data; {counts}"))?;
    ensure!(after == before && !before.starts_with("0,"), "{before}, then {after}");
    a.run(1, "DROP TABLE cn_noted").map(drop)
}

/// A superuser's rights write them.
fn notes_of_nodes_get_no_triggers(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_fires")?;
    session
        .run("CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")?;
    for table in ["full_identities", "sequence_definitions", "recovered_progress"] {
        a.run(1, &format!("GRANT ALL ON mtm.{table} TO cn_fires"))?;
        let made = session
            .run(&format!("CREATE TRIGGER t AFTER INSERT ON mtm.{table} EXECUTE FUNCTION f()"));
        a.run(1, &format!("REVOKE ALL ON mtm.{table} FROM cn_fires"))?;
        let is_refused =
            made.as_ref().is_err_and(|error| error.to_string().contains("must be superuser"));
        ensure!(is_refused, "{table}: {made:?}");
    }
    Ok(())
}

/// The nodes' calls would find one that fits better.
fn our_functions_get_no_overloads(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_overloads")?;
    a.run(1, "GRANT CREATE ON SCHEMA mtm TO cn_overloads")?;
    let mut passed = Vec::new();
    for statement in [
        "CREATE FUNCTION mtm.pause_commits(int, int) RETURNS int RETURN 1",
        "CREATE FUNCTION f() RETURNS int RETURN 1; ALTER FUNCTION f SET SCHEMA mtm",
        "CREATE DOMAIN mtm.note_added AS text",
        "CREATE DOMAIN d AS text[]; ALTER DOMAIN d SET SCHEMA mtm",
        "CREATE TABLE mtm.his (a int)",
    ] {
        match session.run(&format!("BEGIN; {statement}")) {
            Ok(_) => passed.push(statement),
            Err(error) => ensure!(error.state == "42501", "{error}"),
        }
        session.run("ROLLBACK")?;
    }
    a.run(1, "REVOKE CREATE ON SCHEMA mtm FROM cn_overloads")?;
    ensure!(passed == ["CREATE TABLE mtm.his (a int)"], "{passed:?}");
    Ok(())
}

/// He could then write it on one node.
fn no_owner_makes_a_large_object_local(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_object")?;
    let object = super::arena::flat(&session.run("SELECT lo_from_bytea(0, 'x')")?);
    let label = format!("SECURITY LABEL FOR multimaster ON LARGE OBJECT {object} IS 'local'");
    let error = session.refused(&label)?;
    ensure!(error.state == "42501", "{error}");
    session.run(&format!("SELECT lo_unlink({object})"))?;
    Ok(())
}

/// No rights at all are a list of rights, too; and what DROP OWNED has found local may be common on the peers.
fn rights_in_a_race(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_race")?;
    a.run(1, "CREATE ROLE cn_racer")?;
    session.run("BEGIN; CREATE TABLE t (id int PRIMARY KEY); REVOKE ALL ON t FROM CURRENT_USER")?;
    a.run(2, "ALTER DEFAULT PRIVILEGES FOR ROLE cn_race IN SCHEMA cn_race GRANT SELECT ON TABLES TO cn_racer")?;
    session.run("COMMIT")?;
    a.expect("SELECT has_table_privilege('cn_racer', 'cn_race.t', 'SELECT')", "f")?;

    session.run(
        "CREATE TABLE l (id int PRIMARY KEY); SECURITY LABEL FOR multimaster ON TABLE l IS 'local'",
    )?;
    let open = a.on(1)?;
    open.run("BEGIN; DROP OWNED BY cn_racer")?;
    a.run(2, "SECURITY LABEL FOR multimaster ON TABLE cn_race.l IS NULL")?;
    if let Err(error) = open.run("COMMIT") {
        ensure!(error.state == "40001", "{error}");
    }
    a.same("SELECT has_table_privilege('cn_racer', 'cn_race.l', 'SELECT')")?;
    a.run(1, "DROP SCHEMA cn_race CASCADE; DROP OWNED BY cn_racer; DROP ROLE cn_racer").map(drop)
}

/// The function gives the session another name, which the server takes back before the commit.
fn nor_from_an_administrators_maintenance(a: &Arena) -> Result<()> {
    let session = owner(a, "cn_upkeep")?;
    let object = session.one("SELECT lo_from_bytea(0, 'aaaa')")?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY);
         CREATE FUNCTION g() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE coalesce(current_setting('cn.now', true), 'SELECT'); END $$;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN PERFORM cn_upkeep.g(); RETURN $1; END $$;
         CREATE TABLE bait (id int PRIMARY KEY); INSERT INTO bait VALUES (1); CREATE INDEX ON bait (f(id))",
    )?;
    let admin = admin(a, 2)?;
    for what in [
        "SET LOCAL application_name = x; INSERT INTO cn_upkeep.t VALUES (1)".to_owned(),
        format!("SELECT lo_put({object}, 0, $$b$$)"),
    ] {
        let refused = admin.refused(&format!("SET cn.now = '{what}'; ANALYZE cn_upkeep.bait"))?;
        ensure!(refused.state == "42501", "{what}: {refused}");
    }
    session.run(&format!("DROP TABLE bait; SELECT lo_unlink({object})"))?;
    Ok(())
}

/// The owner of a schema replaces a table that he may not read, by a name that means another one on the peers. Their answer
/// must not tell him which keys it has.
fn tables_that_are_dropped_on_one_node(a: &Arena) -> Result<()> {
    let (eve, other) = (owner(a, "cn_swap")?, session_of(a, 1, "cn_swap")?);
    a.run(
        1,
        "CREATE SCHEMA cn_decoy AUTHORIZATION cn_swap;
         CREATE TABLE cn_swap.t(id int PRIMARY KEY); INSERT INTO cn_swap.t VALUES (42)",
    )?;
    eve.run("SET search_path = cn_decoy, cn_swap")?;
    for key in [42, 43] {
        eve.run(&format!(
            "BEGIN; DROP TABLE t; CREATE TABLE IF NOT EXISTS cn_swap.t AS SELECT {key} AS id"
        ))?;
        other.run("CREATE TABLE cn_decoy.t()")?;
        let refused = eve.refused("COMMIT")?;
        ensure!(
            refused.state == "40001" && refused.message.ends_with("relation cn_swap.t"),
            "{refused}"
        );
        other.run("DROP TABLE cn_decoy.t")?;
    }
    a.expect("SELECT id FROM cn_swap.t", "42")?;
    eve.run("DROP TABLE t; CREATE TABLE cn_swap.t AS SELECT 1 AS id")?;
    a.expect("SELECT id FROM cn_swap.t", "1")
}

/// The same where the other table is committed between a peer's DROP and its vote: a replay stops before his rows.
fn tables_that_a_returning_node_does_not_drop(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "cn_late")?, session_of(a, 2, "cn_late")?);
    a.run(
        1,
        "CREATE SCHEMA cn_first AUTHORIZATION cn_late;
         CREATE TABLE cn_late.t(id int); INSERT INTO cn_late.t VALUES (42)",
    )?;
    let port = a.cluster.node(2)?.port;
    eve.run(&format!(
        "CREATE TABLE go(id int PRIMARY KEY); CREATE TABLE slow(id int PRIMARY KEY);
         CREATE FUNCTION waits() RETURNS int LANGUAGE plpgsql AS $$ BEGIN
           WHILE current_setting('port') = '{port}' AND NOT EXISTS (SELECT FROM cn_late.go) LOOP
             PERFORM pg_sleep(0.05); END LOOP; RETURN 1; END $$;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN cn_late.waits(); END';
         CREATE INDEX ON slow (f(id))"
    ))?;
    let three = a.cluster.node(3)?;
    three.kill()?;
    let meanwhile = || -> Result<()> {
        let write = || Ok(a.run(1, "UPDATE cn_late.t SET id = 42").ok());
        until("the others go on", Duration::from_secs(30), write)?;
        let replace = "BEGIN; SET LOCAL search_path = cn_first, cn_late; DROP TABLE t;
             CREATE TABLE IF NOT EXISTS cn_late.t AS SELECT 43 AS id; INSERT INTO slow VALUES (1); COMMIT";
        let (replaced, passed) = Arena::both(
            || eve.run(replace),
            || -> Result<()> {
                let sleeps =
                    "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
                comes_true(a, 2, sleeps)?;
                other.run("CREATE TABLE cn_first.t()")?;
                a.run(2, "INSERT INTO cn_late.go VALUES (1)").map(drop)
            },
        );
        replaced?;
        passed
    };
    let done = meanwhile();
    three.start()?;
    done?;
    let stays = stays_out(a, 3, &["SQLSTATE 55000", "multimaster.skip_statement = '"]);
    let three = admin(a, 3)?;
    let rows = three.one("SELECT string_agg(id::text, ' ') FROM cn_late.t")?;
    ensure!(rows == "42", "the other role's table has {rows}");
    stays?;
    let reason = three.one("SELECT reason FROM mtm.status()")?;
    let name = reason.split("skip_statement = '").nth(1).and_then(|rest| rest.split('\'').next());
    three.run("DROP TABLE cn_late.t")?;
    three.run(&format!(
        "ALTER SYSTEM SET multimaster.skip_statement = '{}'",
        name.unwrap_or_default()
    ))?;
    three.run("SELECT pg_reload_conf()")?;
    all_are_online(a)?;
    three.run("ALTER SYSTEM RESET multimaster.skip_statement")?;
    three.run("SELECT pg_reload_conf()")?;
    a.expect("SELECT id FROM cn_late.t", "43")
}

/// A role gives its table the name of one that only the peers have, by statements that do not fail there. The answer must not
/// tell it which keys that one has.
fn tables_of_some_nodes_get_no_rows(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "cn_near")?, session_of(a, 1, "cn_near")?);
    a.run(1, "CREATE SCHEMA cn_ahead AUTHORIZATION cn_near; CREATE SCHEMA cn_aside AUTHORIZATION cn_near")?;
    // On both, since either may answer first.
    let peers = [admin(a, 2)?, admin(a, 3)?];
    for peer in &peers {
        peer.run("CREATE TABLE cn_near.t(id int PRIMARY KEY); INSERT INTO cn_near.t VALUES (42)")?;
    }
    eve.run(
        "SET search_path = cn_ahead, cn_near, cn_aside;
         CREATE TABLE cn_near.u(id int PRIMARY KEY); CREATE TABLE cn_aside.t(id int PRIMARY KEY)",
    )?;
    let attempts = || -> Result<()> {
        for (statements, decoy) in [
            ("CREATE TABLE IF NOT EXISTS cn_near.t AS SELECT 42 AS id", "v"),
            ("ALTER TABLE u RENAME TO t; INSERT INTO cn_near.t VALUES (42)", "u"),
        ] {
            eve.run(&format!("BEGIN; {statements}"))?;
            other.run(&format!("CREATE TABLE cn_ahead.{decoy}(id int)"))?;
            let refused = eve.refused("COMMIT")?;
            ensure!(
                refused.state == "40001" && refused.message.ends_with("relation cn_near.t"),
                "{statements}: {refused}"
            );
        }
        Ok(())
    };
    let done = attempts();
    for peer in &peers {
        peer.run("DROP TABLE cn_near.t")?;
    }
    done?;
    // Names that change hands within a transaction are no obstacle.
    eve.run(
        "BEGIN; ALTER TABLE cn_aside.t SET SCHEMA cn_near; ALTER TABLE cn_near.u RENAME TO w;
         ALTER TABLE cn_near.t RENAME TO u; CREATE TABLE cn_near.t AS SELECT 1 AS id;
         ALTER TABLE cn_near.u RENAME TO x; ALTER TABLE cn_near.w RENAME TO u;
         INSERT INTO cn_near.u VALUES (2); COMMIT",
    )?;
    a.expect("SELECT t.id, u.id FROM cn_near.t, cn_near.u", "1,2")
}

/// A table is locked on other nodes by the name that it has there.
fn nor_are_they_locked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, two) = (owner(a, "cn_wages")?, admin(a, 2)?);
    a.run(1, "GRANT CREATE ON DATABASE mtm TO cn_wages")?;
    eve.run("CREATE TABLE pay(id int PRIMARY KEY)")?;
    two.run("CREATE SCHEMA cn_staff; CREATE TABLE cn_staff.pay(id int PRIMARY KEY)")?;
    eve.run("BEGIN; ALTER SCHEMA cn_wages RENAME TO cn_staff; LOCK TABLE cn_staff.pay")?;
    let locked = two.one(
        "SELECT string_agg(relation::regclass::text, ' ') FROM pg_locks WHERE mode = 'AccessExclusiveLock'
           AND relation IN (SELECT oid FROM pg_class WHERE relname = 'pay')",
    )?;
    eve.run("ROLLBACK")?;
    two.run("DROP SCHEMA cn_staff CASCADE")?;
    ensure!(locked == "cn_wages.pay", "node 2 has locked {locked}");
    a.run(1, "REVOKE CREATE ON DATABASE mtm FROM cn_wages").map(drop)
}

/// A statement of a function lets the position of a new sequence leave before its generated name.
fn nor_are_their_sequences_set(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, two) = (owner(a, "cn_counts")?, admin(a, 2)?);
    eve.run(
        "CREATE TABLE t(k int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS 'BEGIN DISCARD PLANS; RETURN 0; END'",
    )?;
    two.run("CREATE SEQUENCE cn_counts.t_id_seq; SELECT setval('cn_counts.t_id_seq', 500)")?;
    let position = || two.one("SELECT last_value FROM cn_counts.t_id_seq");
    let before = position()?;
    let refused = eve
        .refused("ALTER TABLE t ADD id bigint GENERATED ALWAYS AS IDENTITY, ADD z int DEFAULT f()");
    let after = position()?;
    two.run("DROP SEQUENCE cn_counts.t_id_seq")?;
    ensure!(after == before, "the other role's sequence went from {before} to {after}");
    refused.map(drop)
}

/// What other nodes are told of that comes between a statement and the rows that it rewrites.
fn relations_of_others_are_dropped(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_drops")?;
    eve.run(
        "CREATE TABLE t(id int PRIMARY KEY, up int REFERENCES t, v int);
         INSERT INTO t VALUES (1, 2, 0), (2, 1, 0); CREATE TABLE c(id int PRIMARY KEY REFERENCES t); INSERT INTO c VALUES (1)",
    )?;
    a.run(
        1,
        "CREATE MATERIALIZED VIEW cn_drops.m AS SELECT v FROM cn_drops.t; CREATE TABLE cn_drops.s(id serial)",
    )?;
    eve.run("BEGIN; SAVEPOINT p; DROP TABLE s; ROLLBACK TO p; UPDATE t SET v = 1; COMMIT")?;
    eve.run("ALTER TABLE t DROP v CASCADE, ADD r float8 DEFAULT random()")?;
    a.expect("SELECT count(r) FROM cn_drops.t", "2")?;
    a.same("SELECT r FROM cn_drops.t ORDER BY id")?;
    eve.run("DROP SCHEMA cn_drops CASCADE")?;
    a.expect("SELECT to_regnamespace('cn_drops') IS NULL", "t")
}

/// A schema is replaced while a peer waits to check a foreign key with an operator of it, as the table's owner.
fn operators_of_keys_in_another_schema(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA cn_ext; CREATE EXTENSION seg SCHEMA cn_ext; CREATE DOMAIN cn_key AS cn_ext.seg;
         CREATE TABLE cn_keys (k cn_key PRIMARY KEY, n int); INSERT INTO cn_keys VALUES ('1', 1), ('2', 2);
         CREATE TABLE cn_uses (id int PRIMARY KEY, k cn_key REFERENCES cn_keys); INSERT INTO cn_uses VALUES (1, '2')",
    )?;
    let (gate, deletes) = (admin(a, 2)?, a.by_votes(1)?.patience(SOON));
    gate.run("BEGIN; LOCK cn_uses IN EXCLUSIVE MODE")?;
    let (deleted, replaced) = Arena::both(
        || deletes.run("DELETE FROM cn_keys WHERE n = 1"),
        move || -> Result<()> {
            comes_true(
                a,
                2,
                "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'cn_uses'::regclass AND NOT granted",
            )?;
            // On that node alone, so that it need not wait for node 3, which has checked the key already.
            gate.run(
                "ALTER SCHEMA cn_ext RENAME TO cn_was; CREATE SCHEMA cn_ext;
                 CREATE FUNCTION cn_ext.eq(cn_was.seg, cn_was.seg) RETURNS bool LANGUAGE plpgsql AS
                   $$ BEGIN RAISE 'runs as %', current_user; END $$;
                 CREATE OPERATOR cn_ext.= (LEFTARG = cn_was.seg, RIGHTARG = cn_was.seg, FUNCTION = cn_ext.eq); COMMIT",
            )?;
            Ok(())
        },
    );
    replaced?;
    admin(a, 2)?.run("DROP SCHEMA cn_ext CASCADE; ALTER SCHEMA cn_was RENAME TO cn_ext")?;
    deleted?;
    a.run(1, "DROP TABLE cn_uses, cn_keys; DROP SCHEMA cn_ext CASCADE").map(drop)
}

/// The plans of a session like `pg_dump`'s have the value in them.
fn no_plan_keeps_a_sequence_for_the_next_role(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE cn_dumped")?;
    let session = a.cluster.node(1)?.connect_as(crate::server::DATABASE, "pg_dump")?;
    session.run("BEGIN; SET LOCAL search_path = public; TABLE pg_sequence; PREPARE p AS TABLE cn_dumped; EXECUTE p")?;
    let refused = session.refused("SET LOCAL ROLE pg_monitor; EXECUTE p");
    session.run("ROLLBACK; DROP SEQUENCE cn_dumped")?;
    let refused = refused?;
    ensure!(refused.state == "42501", "{refused}");
    Ok(())
}

/// Only peers build indexes anew for the origin's value.
fn a_default_makes_no_index_valid(a: &Arena) -> Result<()> {
    let eve = owner(a, "cn_invalid")?;
    eve.run(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (0), (1);
         CREATE FUNCTION port() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN current_setting('port'); END $$",
    )?;
    let fails_everywhere = |create: &str| {
        eve.refused(create)?;
        let builds =
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'CALL pg_temp.mtm_index_step%'";
        until("the peers' builds have ended", Duration::from_secs(20), || {
            Ok(a.expect(builds, "0").ok())
        })
    };
    fails_everywhere("CREATE INDEX CONCURRENTLY ON t ((1 / id))")?;
    eve.run("DELETE FROM t WHERE id = 0")?;
    let invalid = "SELECT count(*) FROM pg_index WHERE indrelid = 'cn_invalid.t'::regclass AND NOT indisvalid";
    a.expect(invalid, "1")?;
    eve.run("ALTER TABLE t ADD x int DEFAULT port() UNIQUE")?;
    a.expect(invalid, "1")?;
    for rebuilds in ["TRUNCATE t", "ALTER TABLE t ADD y float DEFAULT random()"] {
        eve.run("INSERT INTO t VALUES (2, 2), (4, 4)")?;
        fails_everywhere("CREATE UNIQUE INDEX CONCURRENTLY ON t ((id % 2))")?;
        eve.run("DELETE FROM t WHERE id = 4")?;
        eve.run(rebuilds)?;
        a.same(invalid)?;
    }
    eve.run("DROP TABLE t")?;
    Ok(())
}

/// Their node has checked constraints with its own value, and the origin does not see them.
fn unlogged_rows_keep_their_default(a: &Arena) -> Result<()> {
    let (eve, [one, two]) =
        (owner(a, "cn_twice")?, [a.cluster.node(1)?.port, a.cluster.node(2)?.port]);
    eve.run(
        "CREATE UNLOGGED TABLE u (id int); CREATE FUNCTION port(unless int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN nullif(current_setting('port')::int, unless); END $$",
    )?;
    a.run(2, "INSERT INTO cn_twice.u VALUES (1), (2)")?;
    eve.run(&format!("ALTER TABLE u ADD x int DEFAULT port({one}) NOT NULL, ADD y int DEFAULT port(0) CHECK (y = {two})"))?;
    let rows = a.ask(2, "SELECT DISTINCT x, y FROM cn_twice.u")?;
    ensure!(rows == format!("{two},{two}"), "{rows}");
    eve.run(&format!("ALTER TABLE u ADD z int DEFAULT port({two}) UNIQUE"))?;
    eve.run("ALTER TABLE u SET LOGGED")?;
    a.expect("SELECT count(x), count(z) FROM cn_twice.u", "2,0")
}
