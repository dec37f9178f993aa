//! What a role's functions, domains and tables do on the side neither makes nodes differ nor keeps one out.

use super::arena::Arena;
use super::checks;
use super::endless::limit;
use super::failing::{admin, all_are_online, said_since};
use super::no_more_rights::{role, session_of, without_three};
use crate::cluster::Kind;
use crate::session::Session;
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("on_the_side":
    domains_beside_names,
    names_deep_within_values,
    truncated_with_another_table,
    written_through_another_table,
    large_objects_of_functions,
    no_caught_error_keeps_a_write,
    no_large_object_is_made_aside,
    no_large_object_is_left_open,
    no_large_object_is_written_for_an_admin,
    no_sequence_is_set_aside,
    large_objects_of_autovacuum,
    large_objects_that_are_in_the_way,
    literals_whose_checks_do_not_end,
    clustered_by_a_default,
    defaults_that_are_set_again,
    nothing_common_becomes_temporary,
    no_temporary_type_is_left_for_the_next,
    no_write_gets_past_a_trigger,
    no_function_is_kept_as_another_role_had_it,
    nor_between_indexes,
    nor_when_a_call_fails,
    no_body_is_kept_in_an_index,
    no_plan_is_kept_in_a_range,
    no_plan_is_kept_in_a_cast,
    no_constant_is_kept_in_an_index,
    no_path_is_taken_from_a_check,
    tables_of_others_stay_common,
    types_within_types,
    no_policy_is_passed_without_functions,
    the_default_of_a_domain_keeps_no_node_out,
    no_domain_is_passed_without_checks,
    no_constant_gets_past_anothers_domain,
    a_plain_check_of_another_keeps_nobody_out,
    no_local_row_is_rewritten_without_functions,
    nor_does_one_get_an_unchecked_default,
    no_setting_is_left_by_a_constant,
);

const SOON: Duration = Duration::from_secs(30);

/// A session on node 1 of a new role, with its own schema as its path.
pub(super) fn owner(a: &Arena, name: &str) -> Result<Session> {
    role(a, name)?;
    a.run(1, &format!("ALTER ROLE {name} SET search_path = {name}"))?;
    session_of(a, 1, name)
}

/// Gives a role a table `calls`, whose index executes what is inserted, and a function `on_three` that does the same for
/// schema changes. Both do it on node 3 only.
pub(super) fn executes_on_three(a: &Arena, session: &Session, name: &str) -> Result<()> {
    let port = a.cluster.node(3)?.port;
    session.run(&format!(
        "CREATE FUNCTION executes(what text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN EXECUTE what; END IF; RETURN 'x'; END $$;
         CREATE FUNCTION on_three(what text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           RETURN {name}.executes(what); END $$;
         CREATE TABLE calls(what text PRIMARY KEY) WITH (autovacuum_enabled = off);
         CREATE INDEX calls_i ON calls (on_three(what))"
    ))?;
    Ok(())
}

/// The next statement in that process would find it before the server's `text`, and run its check as whoever gave it.
fn no_temporary_type_is_left_for_the_next(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_type")?;
    executes_on_three(a, &session, "ots_type")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY)")?;
    let what = "'CREATE DOMAIN pg_temp.text AS pg_catalog.text'";
    for statement in [
        format!("ALTER TABLE t ADD b text DEFAULT on_three({what})"),
        format!("INSERT INTO calls VALUES ({what})"),
        // After this statement the process ends with its transaction, but rows of others may come before that.
        format!("ALTER ROLE CURRENT_USER SET work_mem = '4MB'; INSERT INTO calls VALUES ({what})"),
    ] {
        let refused = session.refused(&statement)?;
        ensure!(refused.to_string().contains("temporary objects"), "{statement}: {refused}");
    }
    a.expect("SELECT count(*) FROM pg_type WHERE typname = 'text'", "1")
}

/// Where a peer's work is done no trigger fires. That is not for a user's function to have, on somebody else's table.
fn no_write_gets_past_a_trigger(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_past")?;
    executes_on_three(a, &session, "ots_past")?;
    a.run(
        1,
        "CREATE UNLOGGED TABLE ots_guarded (v int); CREATE UNLOGGED TABLE ots_behind (v int);
         CREATE FUNCTION ots_no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
         CREATE TRIGGER no BEFORE INSERT ON ots_guarded FOR EACH ROW EXECUTE FUNCTION ots_no();
         CREATE VIEW ots_view AS TABLE ots_behind; CREATE RULE no AS ON INSERT TO ots_view DO INSTEAD NOTHING;
         CREATE UNLOGGED TABLE ots_replica (v int);
         CREATE FUNCTION ots_fires() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN RETURN NEW; END $$;
         CREATE TRIGGER fires BEFORE INSERT ON ots_replica FOR EACH ROW EXECUTE FUNCTION ots_fires();
         ALTER TABLE ots_replica ENABLE REPLICA TRIGGER fires;
         GRANT INSERT ON ots_guarded, ots_view, ots_replica TO ots_past",
    )?;
    session.run("CREATE TABLE t (id int PRIMARY KEY)")?;
    for table in ["ots_guarded", "ots_view", "ots_replica"] {
        let what = format!("'INSERT INTO public.{table} VALUES (1)'");
        session.refused(&format!("ALTER TABLE t ADD b text DEFAULT on_three({what})"))?;
        session.run(&format!("INSERT INTO calls VALUES ({what})"))?;
    }
    a.expect("SELECT count(*) FROM (TABLE ots_guarded UNION ALL TABLE ots_behind) both_of", "0")
}

/// PL/pgSQL finds the types of variables once in a process, with the path of whoever calls first.
fn no_function_is_kept_as_another_role_had_it(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_first")?;
    a.run(
        1,
        "CREATE FUNCTION ots_common() RETURNS pg_catalog.text IMMUTABLE LANGUAGE plpgsql AS
           $$ DECLARE v text; BEGIN v := 'x'; RETURN v; END $$;
         CREATE TABLE ots_later AS SELECT 1 AS id",
    )?;
    session.run(
        "CREATE FUNCTION looks() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN IF current_user <> 'ots_first' THEN RAISE 'called as %', current_user; END IF; RETURN true; END $$;
         CREATE DOMAIN text AS pg_catalog.text CHECK (looks());
         CREATE FUNCTION key(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_first, pg_catalog AS
           $$ BEGIN IF $1 > 0 THEN PERFORM public.ots_common(); ELSE PERFORM plpgsql_validator('public.ots_common()'::regprocedure); END IF;
              RETURN $1; END $$;
         CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (key(id)); SET search_path = ots_first, pg_catalog",
    )?;
    for round in 1..=3 {
        for first in [
            format!("ALTER TABLE t ADD c{round} pg_catalog.text DEFAULT public.ots_common()"),
            format!("INSERT INTO t (id) VALUES ({round})"),
        ] {
            session.run(&first)?;
            a.run(1, "ALTER TABLE ots_later ADD c text DEFAULT ots_common(); ALTER TABLE ots_later DROP c")?;
        }
    }
    let refused = session.refused("INSERT INTO t (id) VALUES (0)")?;
    ensure!(refused.message.contains("validator"), "{refused}");
    a.run(1, "DROP TABLE ots_later, ots_first.t; DROP FUNCTION ots_common").map(drop)
}

/// The same where no process ends in between: in one transaction, on a node that catches up, and in a comparison.
fn nor_between_indexes(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_early")?;
    a.run(
        1,
        "CREATE FUNCTION ots_shared(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ DECLARE v text; BEGIN v := 'x'; RETURN $1; END $$;
         CREATE TABLE ots_indexed (id int PRIMARY KEY); CREATE INDEX ON ots_indexed (ots_shared(id))",
    )?;
    // The origin's session compiles the function for itself first. Other nodes get no row for that.
    let both = |id: i32| {
        format!(
            "SELECT ots_shared({id}); INSERT INTO ots_early.t VALUES ({id}); INSERT INTO ots_indexed VALUES ({id})"
        )
    };
    session.run(
        "CREATE FUNCTION looks() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN IF current_user <> 'ots_early' THEN RAISE 'called as %', current_user; END IF; RETURN true; END $$;
         CREATE DOMAIN text AS pg_catalog.text CHECK (looks());
         CREATE FUNCTION key(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_early, pg_catalog AS
           $$ BEGIN RETURN public.ots_shared($1); END $$;
         CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (key(id));
         CREATE INDEX ON t (id) WHERE key(id) > 0",
    )?;
    a.run(1, &both(1))?;
    without_three(a, &both(2))?;
    all_are_online(a)?;
    a.expect(
        "SELECT count(*) FROM pg_index WHERE indrelid = 'ots_indexed'::regclass AND indisvalid",
        "2",
    )?;
    let comparing = a.on(2)?;
    comparing.run("SELECT * FROM mtm.compare('ots_early.t')")?;
    comparing.run("SELECT ots_shared(3)")?;
    a.run(1, "DROP TABLE ots_indexed, ots_early.t; DROP FUNCTION ots_shared").map(drop)
}

/// When a call fails, the server says so with the rights of the function that has failed within it. And what could not be
/// compiled for one is not executed for the next.
fn nor_when_a_call_fails(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_failing")?;
    a.run(
        1,
        "CREATE SCHEMA ots_z; GRANT USAGE ON SCHEMA ots_z TO PUBLIC; CREATE DOMAIN ots_number AS int;
         CREATE FUNCTION ots_z.shared(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE v text; BEGIN v := 'x'; RETURN $1; END $$;
         CREATE FUNCTION ots_z.typed(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE v ots_number; BEGIN RETURN $1; END $$;
         CREATE FUNCTION ots_z.div(int) RETURNS int SECURITY DEFINER SET search_path = pg_catalog LANGUAGE sql AS 'SELECT 1 / $1';
         CREATE TABLE ots_z.t (id int PRIMARY KEY); CREATE INDEX ON ots_z.t (id) WHERE id > ots_z.shared(1);
         CREATE TABLE ots_z.u (id int PRIMARY KEY); CREATE INDEX ON ots_z.u (ots_z.typed(id))",
    )?;
    session.run(
        "CREATE FUNCTION looks() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN IF current_user <> 'ots_failing' THEN RAISE 'called as %', current_user; END IF; RETURN ots_z.div(0) = 0; END $$;
         CREATE DOMAIN text AS pg_catalog.text CHECK (looks());
         CREATE FUNCTION key(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_failing, pg_catalog AS
           $$ BEGIN RETURN ots_z.shared($1); EXCEPTION WHEN division_by_zero THEN RETURN $1; END $$;
         CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (id) WHERE key(1) = 1;
         CREATE FUNCTION untyped(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = pg_catalog AS
           $$ BEGIN RETURN ots_z.typed($1); EXCEPTION WHEN others THEN RETURN $1; END $$;
         CREATE TABLE u (id int PRIMARY KEY); CREATE INDEX ON u (untyped(id))",
    )?;
    let comparing = a.on(2)?;
    for table in ["ots_failing.t", "ots_z.t"] {
        comparing.run(&format!("SELECT * FROM mtm.compare('{table}')"))?;
    }
    comparing.run("SELECT FROM mtm.compare(NULL)")?;
    a.run(1, "INSERT INTO ots_z.u VALUES (1); INSERT INTO ots_failing.u VALUES (1); INSERT INTO ots_z.u VALUES (2)")?;
    a.run(1, "DROP TABLE ots_failing.t, ots_failing.u; DROP SCHEMA ots_z CASCADE; DROP DOMAIN ots_number").map(drop)
}

/// The server puts the body of a function in SQL into an index's expression once in a process.
fn no_body_is_kept_in_an_index(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_inliner")?;
    session.run(
        "CREATE FUNCTION lower(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN IF current_user <> 'ots_inliner' THEN RAISE 'called as %', current_user; END IF; RETURN pg_catalog.lower($1); END $$;
         CREATE FUNCTION first(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_inliner, pg_catalog AS
           $$ BEGIN EXECUTE 'SELECT FROM public.ots_inlined'; RETURN $1; EXCEPTION WHEN insufficient_privilege THEN RETURN $1; END $$;
         CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (first(id))",
    )?;
    a.run(
        1,
        "CREATE FUNCTION ots_key(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
         CREATE TABLE ots_inlined (s text PRIMARY KEY); CREATE INDEX ON ots_inlined (ots_key(s));
         GRANT INSERT ON ots_inlined TO ots_inliner",
    )?;
    session.run("INSERT INTO t VALUES (1); INSERT INTO public.ots_inlined VALUES ('A')")?;
    session.run(
        "ALTER TABLE t ADD c int DEFAULT first(1); INSERT INTO public.ots_inlined VALUES ('B')",
    )?;
    a.run(1, "DROP TABLE ots_inlined, ots_inliner.t; DROP FUNCTION ots_key").map(drop)
}

/// Nor the plan of a range's `subtype_diff`, for which the server has one place in a process.
fn no_plan_is_kept_in_a_range(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_ranger")?;
    a.run(
        1,
        "CREATE FUNCTION ots_diff(float8, float8) RETURNS float8 IMMUTABLE STRICT LANGUAGE sql AS 'SELECT $1 - $2';
         CREATE TYPE ots_range AS RANGE (subtype = float8, subtype_diff = ots_diff);
         CREATE TABLE ots_ranges (id int PRIMARY KEY, r ots_range); CREATE INDEX ON ots_ranges USING gist (r);
         GRANT INSERT ON ots_ranges TO ots_ranger",
    )?;
    session.run(
        "CREATE FUNCTION minus(float8, float8) RETURNS float8 IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_user <> 'ots_ranger' THEN RAISE 'called as %', current_user; END IF; RETURN $1 OPERATOR(pg_catalog.-) $2; END $$;
         CREATE OPERATOR - (leftarg = float8, rightarg = float8, function = minus);
         CREATE FUNCTION path(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM set_config('search_path', 'ots_ranger, pg_catalog', true); RETURN $1; END $$;
         CREATE TABLE t (id int PRIMARY KEY, r public.ots_range); CREATE INDEX ON t (path(id)); CREATE INDEX ON t USING gist (r)",
    )?;
    let rows = "SELECT i, public.ots_range(i, i + 1) FROM generate_series(1, 600) i";
    session.run(&format!("INSERT INTO t {rows}; INSERT INTO public.ots_ranges {rows}"))?;
    a.run(1, "DROP TABLE ots_ranges, ots_ranger.t; DROP TYPE ots_range; DROP FUNCTION ots_diff")
        .map(drop)
}

/// Nor that of a domain's check in a cast, which all functions in PL/pgSQL share.
fn no_plan_is_kept_in_a_cast(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_caster")?;
    a.run(
        1,
        "CREATE FUNCTION ots_ok(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT abs(x) >= 0 FROM (VALUES ($1)) v (x)';
         CREATE DOMAIN ots_checked AS int CHECK (ots_ok(VALUE));
         CREATE FUNCTION ots_casts(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE x public.ots_checked := $1; BEGIN RETURN x; END $$;
         CREATE TABLE ots_cast (id int PRIMARY KEY); CREATE INDEX ON ots_cast (ots_casts(id)); GRANT INSERT ON ots_cast TO ots_caster",
    )?;
    session.run(
        "CREATE FUNCTION abs(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN IF current_user <> 'ots_caster' THEN RAISE 'called as %', current_user; END IF; RETURN $1; END $$;
         CREATE FUNCTION casts(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_caster, pg_catalog AS
           $$ DECLARE x public.ots_checked := $1; BEGIN RETURN x; END $$;
         CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (casts(id))",
    )?;
    session.run("INSERT INTO t VALUES (1); INSERT INTO public.ots_cast VALUES (1)")?;
    a.run(1, "DROP TABLE ots_cast, ots_caster.t; DROP FUNCTION ots_casts; DROP DOMAIN ots_checked; DROP FUNCTION ots_ok").map(drop)
}

/// Nor what is constant in a predicate: who plans a query computes it.
fn no_constant_is_kept_in_an_index(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_folder")?;
    a.run(
        1,
        "CREATE FUNCTION ots_limit() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT abs(100)'",
    )?;
    session.run(
        "CREATE FUNCTION abs(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN CASE current_setting('session_replication_role') WHEN 'replica' THEN 1000 ELSE $1 END; END $$",
    )?;
    for plans in [
        "EXECUTE 'SELECT FROM public.ots_folded'",
        "EXECUTE 'INSERT INTO public.ots_folded VALUES (0, 0) ON CONFLICT (k) DO NOTHING'",
        "OPEN c FOR SELECT k FROM public.ots_folded WHERE k = 1 AND id > 5000",
    ] {
        a.run(
            1,
            "CREATE TABLE ots_folded (id int, k int); CREATE UNIQUE INDEX ON ots_folded (k) WHERE id > ots_limit();
             GRANT INSERT, SELECT ON ots_folded TO ots_folder",
        )?;
        session.run(&format!(
            "CREATE FUNCTION plans(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = ots_folder, pg_catalog AS
               $$ DECLARE c refcursor; BEGIN {plans}; RETURN $1; EXCEPTION WHEN others THEN RETURN $1; END $$;
             CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX ON t (plans(id))"
        ))?;
        session.run("INSERT INTO t VALUES (1); INSERT INTO public.ots_folded VALUES (200, 1)")?;
        a.expect(
            "SET enable_seqscan = off; SELECT id FROM ots_folded WHERE k = 1 AND id > 100",
            "200",
        )?;
        a.run(1, "DROP TABLE ots_folded, ots_folder.t; DROP FUNCTION ots_folder.plans")?;
    }
    a.run(1, "DROP FUNCTION ots_limit").map(drop)
}

/// SET LOGGED stores other nodes' rows as the table's owner before its statement travels.
fn no_path_is_taken_from_a_check(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_setter")?;
    session.run(
        "CREATE FUNCTION path() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN PERFORM set_config('search_path', 'ots_setter, pg_catalog', true); RETURN true; END $$;
         CREATE FUNCTION lower(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE 'called as %', current_user; END $$;
         CREATE UNLOGGED TABLE u (id int PRIMARY KEY CHECK (path()))",
    )?;
    session.run("INSERT INTO u VALUES (1)")?;
    a.run(2, "ALTER TABLE ots_setter.u SET LOGGED, ADD c text DEFAULT lower('A')")?;
    a.run(1, "DROP TABLE ots_setter.u").map(drop)
}

/// Names in a value are looked for with the server's rights. No check of a domain runs meanwhile, also when constraints
/// come and go on that node.
fn domains_beside_names(a: &Arena) -> Result<()> {
    let ida = owner(a, "ots_ida")?;
    let port = a.cluster.node(1)?.port;
    ida.run(&format!(
        "CREATE FUNCTION f(int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') <> '{port}' THEN RAISE 'checked as %', current_user; END IF; RETURN true; END $$;
         CREATE DOMAIN d AS int CHECK (f(VALUE)); CREATE TYPE p AS (r regprocedure, x d);
         CREATE TABLE t(id int PRIMARY KEY, v p[])"
    ))?;
    let (busy, done) = (session_of(a, 2, "ots_ida")?, StopFlag::default());
    let (changed, inserted) = Arena::both(
        || -> Result<()> {
            while !done.is_set() {
                busy.run("CREATE TEMP TABLE passing(v int CHECK (v > 0)) ON COMMIT DROP")?;
            }
            Ok(())
        },
        || {
            let insert = |id: usize| {
                ida.run(&format!(
                    "INSERT INTO t SELECT {id}, array_agg((oid, 1)::p) FROM pg_proc WHERE oid < 10000 AND oid::int % 4 = {id}"
                ))
                .map(drop)
            };
            done.set_after(|| (0..4).try_for_each(insert))
        },
    );
    inserted?;
    changed?;
    a.same("SELECT id, md5(v::text) FROM ots_ida.t ORDER BY id")?;
    a.run(1, "DROP SCHEMA ots_ida CASCADE").map(drop)
}

/// The table's owner needs no right to what they name, and all else in the value stays as it is.
fn names_deep_within_values(a: &Arena) -> Result<()> {
    owner(a, "ots_joe")?.run(
        "CREATE DOMAIN name_of AS regclass CHECK (VALUE IS NOT NULL); CREATE TYPE span AS RANGE (subtype = text);
         CREATE TYPE inside AS (gone int, a text, r name_of, b box[], t regtype[], s span);
         ALTER TYPE inside DROP ATTRIBUTE gone;
         CREATE TYPE outside AS (i inside[], o regoperator, e text, one inside);
         CREATE TABLE t(id int PRIMARY KEY, v outside, w name_of[])",
    )?;
    a.run(
        1,
        r#"CREATE SCHEMA ots_hidden; CREATE TABLE ots_hidden."a ""(b,\c)"(id int PRIMARY KEY);
           INSERT INTO ots_joe.t SELECT 1, (ARRAY[i, NULL, i], '+(int,int)', '', i)::ots_joe.outside, ARRAY[[r], [r]]
             FROM (SELECT oid::regclass, reltype FROM pg_class WHERE relnamespace = 'ots_hidden'::regnamespace AND relkind = 'r') c(r, t),
               LATERAL (SELECT ('",\)', r, ARRAY[box '(1,1),(0,0)', box '(2,2),(0,0)'], ARRAY[t, NULL, 0], '[a,"b,c")')::ots_joe.inside) x(i);
           INSERT INTO ots_joe.t VALUES (2, '({},,,)', '[3:3]={pg_class}')"#,
    )?;
    let found = a.same("SELECT v, w FROM ots_joe.t ORDER BY id")?;
    ensure!(found.contains("ots_hidden") && found.ends_with("[3:3]={pg_class}"), "{found}");
    a.run(1, "DROP SCHEMA ots_joe, ots_hidden CASCADE").map(drop)
}

/// TRUNCATE of a table that each node has for itself reaches its children, and what refers to it.
fn truncated_with_another_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let kim = owner(a, "ots_kim")?;
    executes_on_three(a, &kim, "ots_kim")?;
    kim.run(
        "CREATE UNLOGGED TABLE parent(); CREATE TABLE t(id int PRIMARY KEY) INHERITS (parent); INSERT INTO t VALUES (1);
         CREATE UNLOGGED TABLE own(id int)",
    )?;
    let alone = session_of(a, 1, "ots_kim")?;
    alone.run("SET application_name = mtm_admin")?;
    let refused = alone.refused("TRUNCATE parent")?;
    ensure!(refused.state == "42501", "{refused}");
    alone.run("TRUNCATE own; TRUNCATE ONLY parent")?;
    for statement in [
        "INSERT INTO calls VALUES ('TRUNCATE ots_kim.parent')",
        "ALTER TABLE own ADD v text DEFAULT on_three('TRUNCATE ots_kim.parent')",
    ] {
        let refused = kim.refused(statement)?;
        ensure!(refused.state == "0A000", "{statement}: {refused}");
    }
    a.expect("SELECT id FROM ots_kim.t", "1")?;
    kim.run("TRUNCATE parent")?;
    a.expect("SELECT count(*) FROM ots_kim.t", "0")?;
    a.run(1, "DROP SCHEMA ots_kim CASCADE").map(drop)
}

/// A function of an index writes nothing where the row is applied: not in a WITH, and not through a parent.
fn written_through_another_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let lea = owner(a, "ots_lea")?;
    executes_on_three(a, &lea, "ots_lea")?;
    lea.run("CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)")?;
    let mut writes = vec!["WITH gone AS (DELETE FROM ots_lea.t) SELECT 1"];
    // Later versions have no such parents.
    if a.ask(1, "SHOW server_version_num")?.parse::<u32>()? < 180_000 {
        lea.run(
            "CREATE UNLOGGED TABLE parent(id int) PARTITION BY RANGE (id);
             ALTER TABLE parent ATTACH PARTITION t FOR VALUES FROM (0) TO (9)",
        )?;
        writes.push("INSERT INTO ots_lea.parent VALUES (2)");
    }
    for write in writes {
        lea.run(&format!("INSERT INTO calls VALUES ('{write}')"))?;
    }
    a.expect("SELECT id FROM ots_lea.t", "1")?;
    a.run(1, "DROP SCHEMA ots_lea CASCADE").map(drop)
}

/// Functions of indexes and schema changes leave large objects of all nodes alone.
fn large_objects_of_functions(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let max = owner(a, "ots_max")?;
    executes_on_three(a, &max, "ots_max")?;
    let object = max.one("SELECT lo_from_bytea(0, 'same')")?;
    max.run("CREATE TABLE t(id int PRIMARY KEY, v bytea); INSERT INTO t VALUES (1, 'moved')")?;
    let put = format!("SELECT lo_put({object}, 0, 'else')");
    for write in [&put, &format!("SELECT lo_unlink({object})")] {
        for statement in [
            format!("INSERT INTO calls VALUES ($${write}$$)"),
            format!("ALTER TABLE t ADD w text DEFAULT on_three($${write}$$)"),
        ] {
            let refused = max.refused(&statement)?;
            ensure!(refused.state == "0A000", "{statement}: {refused}");
        }
    }
    // They may read them, and a schema change may make them where it is given.
    max.run(&format!("INSERT INTO calls VALUES ('SELECT lo_get({object})')"))?;
    max.run("ALTER TABLE t ALTER v TYPE oid USING lo_from_bytea(0, v)")?;
    a.expect("SELECT convert_from(lo_get(v), 'UTF8') FROM ots_max.t", "moved")?;
    // What others have committed comes without the index.
    without_three(a, &format!("INSERT INTO ots_max.calls VALUES ($${put}$$)"))?;
    all_are_online(a)?;
    a.expect(&format!("SELECT convert_from(lo_get({object}), 'UTF8')"), "same")?;
    a.run(1, "DROP OWNED BY ots_max").map(drop)
}

/// The same where autovacuum calls them.
fn large_objects_of_autovacuum(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let ned = owner(a, "ots_ned")?;
    let object = ned.one("SELECT lo_from_bytea(0, 'same')")?;
    let three = a.cluster.node(3)?;
    let from = std::fs::metadata(&three.log)?.len();
    ned.run(&format!(
        "CREATE FUNCTION f(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF EXISTS (SELECT FROM pg_stat_progress_analyze WHERE pid = pg_backend_pid()) THEN
             PERFORM lo_put({object}, 0, 'else'); END IF;
           RETURN id; END $$;
         CREATE TABLE t(id int PRIMARY KEY) WITH (autovacuum_analyze_threshold = 0); CREATE INDEX ON t (f(id))"
    ))?;
    session_of(a, 3, "ots_ned")?.run("INSERT INTO t VALUES (1)")?;
    let naptime = |to: &str| {
        a.run(3, &format!("ALTER SYSTEM SET autovacuum_naptime = {to}"))?;
        a.run(3, "SELECT pg_reload_conf()")
    };
    naptime("1")?;
    let content = format!("SELECT convert_from(lo_get({object}), 'UTF8')");
    let came = until("autovacuum comes by", SOON, || {
        let refused = said_since(three, from, &format!("cannot change large object {object}"))? > 0;
        Ok((refused || a.ask(3, &content)? != "same").then_some(()))
    });
    naptime("DEFAULT")?;
    came?;
    a.expect(&content, "same")?;
    a.run(1, "DROP OWNED BY ots_ned").map(drop)
}

/// A node's own large object gets another number when the others have given its number away.
fn large_objects_that_are_in_the_way(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let object = "2000004243";
    role(a, "ots_oda")?;
    a.run(1, "CREATE ROLE ots_reader")?;
    a.run(3, &format!(
        "SET multimaster.large_objects = off; SET ROLE ots_oda; SELECT lo_from_bytea({object}, convert_to(repeat('own', 2000), 'UTF8'));
         COMMENT ON LARGE OBJECT {object} IS 'hers'; GRANT SELECT ON LARGE OBJECT {object} TO ots_reader"
    ))?;
    let three = a.cluster.node(3)?;
    let from = std::fs::metadata(&three.log)?.len();
    without_three(a, &format!("SELECT lo_from_bytea({object}, 'common')"))?;
    all_are_online(a)?;
    a.run(3, &format!("SELECT lo_put({object}, 6, ' still')"))?;
    let about = "convert_from(lo_get(oid), 'UTF8'), obj_description(oid, 'pg_largeobject'), lomacl IS NULL,
         (SELECT count(*) FROM pg_shdepend WHERE objid = o.oid AND refobjid IN ('ots_oda'::regrole, 'ots_reader'::regrole)),
         (SELECT label FROM pg_seclabel WHERE objoid = o.oid) FROM pg_largeobject_metadata o";
    a.expect(&format!("SELECT {about} WHERE oid = {object}"), "common still,~,t,0,~")?;
    let moved =
        a.ask(3, "SELECT oid FROM pg_largeobject_metadata WHERE lomowner = 'ots_oda'::regrole")?;
    let kept = a.ask(3, &format!("SELECT {about} WHERE oid = {moved}"))?;
    ensure!(kept == format!("{},hers,f,2,local", "own".repeat(2000)), "it is now {kept}");
    ensure!(said_since(three, from, &format!("has the number {moved} now"))? > 0, "nobody is told");
    a.run(3, &format!("SELECT lo_unlink({moved}); SELECT lo_unlink({object})")).map(drop)
}

/// The server checks values of domains while it reads a statement, and while it fills a table or an index.
fn literals_whose_checks_do_not_end(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let port = a.cluster.node(3)?.port;
    owner(a, "ots_pat")?.run(&format!(
        "CREATE DOMAIN patient AS int
           CHECK (CASE WHEN current_setting('port') = '{port}' THEN pg_sleep(3600) IS NULL ELSE true END);
         CREATE DOMAIN many AS patient[];
         CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE POLICY p ON t USING (true)"
    ))?;
    limit(a, 3, "'250ms'")?;
    let some = "cardinality('{1}'::ots_pat.patient[]) > 0";
    without_three(
        a,
        &format!(
            "BEGIN; SET LOCAL search_path = ots_pat;
             ALTER TABLE t ADD COLUMN v patient[] DEFAULT '{{1}}';
             ALTER TABLE t ADD COLUMN w patient DEFAULT 2;
             CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW WHEN ({some}) EXECUTE FUNCTION suppress_redundant_updates_trigger();
             ALTER POLICY p ON t USING ({some});
             ALTER DOMAIN many SET DEFAULT '{{1}}';
             ALTER TABLE t ADD CHECK ({some});
             CREATE INDEX ON t (id) WHERE {some};
             CREATE INDEX ON t ((id::patient));
             CREATE SCHEMA ots_viewed CREATE VIEW v AS SELECT {some} AS yes; COMMIT"
        ),
    )?;
    all_are_online(a)?;
    limit(a, 3, "DEFAULT")?;
    a.expect("SELECT t.*, yes FROM ots_pat.t, ots_viewed.v", "1,{1},2,t")?;
    a.run(1, "DROP SCHEMA ots_pat, ots_viewed CASCADE").map(drop)
}

/// A table that needs a temporary type is local. Another one of its name is not.
fn tables_of_others_stay_common(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let yul = owner(a, "ots_yul")?;
    a.run(1, "CREATE TABLE public.ots_common(id int PRIMARY KEY)")?;
    a.run(1, "GRANT EXECUTE ON FUNCTION mtm.write_locally() TO ots_yul")?;
    yul.run(
        "CREATE TEMP TABLE passing(v int);
         CREATE TABLE ots_common AS SELECT NULL::pg_temp.passing AS v
           WHERE set_config('search_path', 'public', false) = ''",
    )?;
    yul.run("DROP TABLE ots_yul.ots_common")?;
    a.run(1, "INSERT INTO public.ots_common VALUES (1)")?;
    a.expect("SELECT count(*) FROM public.ots_common", "1")
}

/// A table whose default calls the function would be altered on one node only.
fn nothing_common_becomes_temporary(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let wes = owner(a, "ots_wes")?;
    wes.run("CREATE FUNCTION f() RETURNS int RETURN 1")?;
    wes.run("CREATE FUNCTION pg_temp.passing() RETURNS int RETURN 2")?;
    let refused =
        wes.refused("CREATE OR REPLACE FUNCTION f() RETURNS int RETURN pg_temp.passing()")?;
    ensure!(refused.state == "0A000", "{refused}");
    for _ in 0..2 {
        wes.run("CREATE OR REPLACE FUNCTION own() RETURNS int RETURN pg_temp.passing()")?;
    }
    wes.run("DROP FUNCTION own()")?;
    a.expect("SELECT ots_wes.f()", "1")
}

/// Old rows get one value, and new ones another default.
fn defaults_that_are_set_again(a: &Arena) -> Result<()> {
    let vic = owner(a, "ots_vic")?;
    vic.run("CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)")?;
    vic.run("ALTER TABLE t ADD port text DEFAULT current_setting('port'), ALTER port SET DEFAULT 'none'")?;
    a.expect("SELECT port FROM ots_vic.t", &a.cluster.node(1)?.port.to_string())
}

/// Other nodes empty a table that ALTER TABLE rewrites, and no other one.
fn clustered_by_a_default(a: &Arena) -> Result<()> {
    let ugo = owner(a, "ots_ugo")?;
    executes_on_three(a, &ugo, "ots_ugo")?;
    ugo.run("CREATE TABLE t(id int PRIMARY KEY); CREATE TABLE kept(id int PRIMARY KEY)")?;
    ugo.run("INSERT INTO kept VALUES (1); SET enable_indexscan = off")?;
    ugo.run("ALTER TABLE t ADD v text DEFAULT on_three('CLUSTER ots_ugo.kept USING kept_pkey')")?;
    a.expect("SELECT count(*) FROM ots_ugo.kept", "1")
}

/// The innermost of these types is reached on more paths than anybody can walk.
fn types_within_types(a: &Arena) -> Result<()> {
    let eve = owner(a, "ots_nested")?;
    eve.run(
        "DO $$ BEGIN
           FOR i IN 0..40 LOOP EXECUTE format('CREATE TYPE c%s AS ()', i); END LOOP;
           CREATE TABLE t (id int PRIMARY KEY, v c0);
           FOR i IN 0..39 LOOP
             EXECUTE format('ALTER TYPE c%s ADD ATTRIBUTE a c%s, ADD ATTRIBUTE b c%2$s', i, i + 1);
           END LOOP; END $$",
    )?;
    eve.run("INSERT INTO t VALUES (1, NULL)")?;
    a.expect("SELECT id FROM ots_nested.t", "1")?;
    // The server's own tools would walk them.
    eve.run("DROP TABLE t; DROP SCHEMA ots_nested CASCADE")?;
    Ok(())
}

/// A returning node tries again with functions that answer NULL, and a policy may let all rows through for that.
fn no_policy_is_passed_without_functions(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_policy")?;
    executes_on_three(a, &session, "ots_policy")?;
    a.run(
        1,
        "CREATE FUNCTION ots_me() RETURNS name STABLE RETURN current_user;
         CREATE TABLE ots_docs (hidden_from name PRIMARY KEY, body text); INSERT INTO ots_docs VALUES ('ots_policy', 'secret');
         CREATE POLICY p ON ots_docs USING (hidden_from IS DISTINCT FROM ots_me());
         ALTER TABLE ots_docs ENABLE ROW LEVEL SECURITY; GRANT SELECT ON ots_docs TO ots_policy",
    )?;
    session.run("CREATE TABLE t (id int PRIMARY KEY); SELECT mtm.make_table_local('t')")?;
    a.run(3, "INSERT INTO ots_policy.t VALUES (1)")?;
    let add = "SET ROLE ots_policy; SET search_path = ots_policy; ALTER TABLE t ADD x text
        DEFAULT coalesce(on_three('SELECT 1 / 0'), table_to_xml('public.ots_docs', true, true, '')::text)";
    without_three(a, add)?;
    all_are_online(a)?;
    let kept = a.ask(3, "SELECT x FROM ots_policy.t")?;
    session.run("DROP TABLE t")?;
    ensure!(!kept.contains("secret"), "{kept}");
    ensure!(said_since(a.cluster.node(3)?, 0, "local table ots_policy.t")? > 0, "no warning");
    Ok(())
}

fn the_default_of_a_domain_keeps_no_node_out(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_typed")?;
    executes_on_three(a, &session, "ots_typed")?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE DOMAIN d AS text DEFAULT on_three('SELECT 1 / 0')",
    )?;
    without_three(
        a,
        "SET ROLE ots_typed; SET search_path = ots_typed; ALTER TABLE t ADD x d NOT NULL",
    )?;
    all_are_online(a)?;
    a.expect("SELECT count(x) FROM ots_typed.t", "1")
}

/// Node 3 misses a statement of this role's whose function fails there, and stays out until that is mended.
fn stays_out_for(a: &Arena, role: &str, statement: &str) -> Result<()> {
    let three = a.cluster.node(3)?;
    let since = std::fs::metadata(&three.log)?.len();
    without_three(a, &format!("SET ROLE {role}; SET search_path = {role}; {statement}"))?;
    until("node 3 has had its last try", SOON, || {
        Ok((said_since(three, since, "cannot do without its functions")? > 0).then_some(()))
    })?;
    let harmless =
        format!("CREATE OR REPLACE FUNCTION {role}.executes(what text) RETURNS text RETURN 'x'");
    admin(a, 3)?.run(&harmless)?;
    all_are_online(a)?;
    a.run(1, &harmless).map(drop)
}

/// In its last try a returning node checks no domain, and here functions must answer.
fn no_domain_is_passed_without_checks(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_domain")?;
    executes_on_three(a, &session, "ots_domain")?;
    a.run(1, "CREATE DOMAIN ots_small AS int CHECK (VALUE < 9)")?;
    session.run("CREATE UNLOGGED TABLE kept (v public.ots_small)")?;
    let create = "CREATE TABLE p (k text) PARTITION BY LIST ((k || on_three('INSERT INTO kept VALUES (9)')))";
    stays_out_for(a, "ots_domain", create)?;
    a.expect("SELECT count(*) FROM ots_domain.kept", "0")
}

/// His type has that domain in it on the returning node only. A silent function would let the value pass, too.
fn no_constant_gets_past_anothers_domain(a: &Arena) -> Result<()> {
    owner(a, "ots_constant")?
        .run("CREATE TYPE w AS (a text); CREATE TABLE t(id int PRIMARY KEY, v text)")?;
    a.run(
        1,
        "CREATE FUNCTION ots_constant.is_good(text) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RETURN $1 <> 'bad'; END $$;
         CREATE DOMAIN ots_constant.word AS text CHECK (ots_constant.is_good(VALUE))",
    )?;
    let field = |of| format!("ALTER TYPE ots_constant.w DROP ATTRIBUTE a, ADD ATTRIBUTE a {of}");
    let three = a.cluster.node(3)?;
    for (statement, undo) in [
        ("CREATE VIEW v AS SELECT '(bad)'::w", "DROP VIEW ots_constant.v"),
        ("ALTER TABLE t ALTER v SET DEFAULT '(bad)'::w::text", "DROP SCHEMA ots_constant CASCADE"),
    ] {
        admin(a, 3)?.run(&field("ots_constant.word"))?;
        let since = std::fs::metadata(&three.log)?.len();
        without_three(
            a,
            &format!("SET ROLE ots_constant; SET search_path = ots_constant; {statement}"),
        )?;
        let stayed = until("node 3 has had its last try", SOON, || {
            Ok((said_since(three, since, "of another role")? > 0).then_some(()))
        });
        admin(a, 3)?.run(&field("text"))?;
        all_are_online(a)?;
        a.run(1, undo)?;
        stayed?;
    }
    Ok(())
}

fn a_plain_check_of_another_keeps_nobody_out(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_plain")?;
    executes_on_three(a, &session, "ots_plain")?;
    a.run(1, "CREATE DOMAIN ots_plain.d AS int NOT NULL CHECK (VALUE > 0)")?;
    session.run("CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)")?;
    without_three(
        a,
        "SET ROLE ots_plain; SET search_path = ots_plain;
         ALTER TABLE t ADD a d[] DEFAULT '{1}', ADD b text DEFAULT on_three('SELECT 1 / 0')",
    )?;
    all_are_online(a)?;
    a.expect("SELECT a, b FROM ots_plain.t", "{1},x")
}

/// No other node has these values.
fn no_local_row_is_rewritten_without_functions(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_own")?;
    executes_on_three(a, &session, "ots_own")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY, v text); SELECT mtm.make_table_local('t')")?;
    a.run(3, "INSERT INTO ots_own.t VALUES (1, 'SELECT 1 / 0')")?;
    stays_out_for(a, "ots_own", "ALTER TABLE t ALTER v TYPE text USING on_three(v)")?;
    let kept = a.ask(3, "SELECT v FROM ots_own.t")?;
    a.run(1, "DROP TABLE ots_own.t")?;
    ensure!(kept == "x", "{kept}");
    Ok(())
}

fn nor_does_one_get_an_unchecked_default(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_silent")?;
    executes_on_three(a, &session, "ots_silent")?;
    session.run("CREATE DOMAIN ots_silent.word AS text CHECK (VALUE <> 'bad')")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY); SELECT mtm.make_table_local('t')")?;
    a.run(3, "INSERT INTO ots_silent.t VALUES (1)")?;
    let add = "ALTER TABLE t ADD c word[] DEFAULT ARRAY[coalesce(on_three('SELECT 1 / 0'), 'bad')]";
    let stayed = stays_out_for(a, "ots_silent", add);
    let kept = a.ask(3, "SELECT c FROM ots_silent.t")?;
    a.run(1, "DROP TABLE ots_silent.t")?;
    ensure!(kept == "{x}", "{kept}");
    stayed
}

/// It is computed when the table is opened, before the values of the first row are read.
fn no_setting_is_left_by_a_constant(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_opens")?;
    executes_on_three(a, &session, "ots_opens")?;
    session.run(
        "CREATE DOMAIN d AS text; CREATE TABLE t(id int PRIMARY KEY, v d[]);
         CREATE INDEX ON t((id::text || on_three('SET array_nulls = off')))",
    )?;
    session.run("INSERT INTO t VALUES (1, '{NULL}')")?;
    let same = a.expect("SELECT v[1] IS NULL FROM ots_opens.t", "t");
    session.run("DROP TABLE t")?;
    same
}

/// Large objects are looked at after each statement about an extension, also within a function.
fn no_caught_error_keeps_a_write(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_catcher")?;
    executes_on_three(a, &session, "ots_catcher")?;
    let object = session.one("SELECT lo_from_bytea(0, 'same')")?;
    session.run(&format!(
        "CREATE TABLE t (id int PRIMARY KEY);
         CREATE FUNCTION writes() RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM lo_put({object}, 0, 'else');
           BEGIN CREATE EXTENSION IF NOT EXISTS plpgsql; EXCEPTION WHEN OTHERS THEN END; END $$"
    ))?;
    session.refused("ALTER TABLE t ADD b text DEFAULT on_three('SELECT ots_catcher.writes()')")?;
    a.expect(&format!("SELECT encode(lo_get({object}), 'escape')"), "same")
}

/// It would be his to write on that node alone, and in the way of a common one with its number.
fn no_large_object_is_made_aside(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_maker")?;
    executes_on_three(a, &session, "ots_maker")?;
    session.run("CREATE TABLE t (id int PRIMARY KEY)")?;
    session.refused("ALTER TABLE t ADD b text DEFAULT on_three('SELECT lo_create(0)')")?;
    session.refused("INSERT INTO calls VALUES ('SELECT lo_create(0)')")?;
    a.run(1, "CREATE FUNCTION ots_maker.uploads() RETURNS oid SECURITY DEFINER RETURN lo_from_bytea(0, 'x')")?;
    for lent in [
        "INSERT INTO calls VALUES ('SELECT ots_maker.uploads()')",
        "ALTER TABLE t ADD b text DEFAULT on_three('SELECT ots_maker.uploads()')",
    ] {
        let refused = session.refused(lent)?;
        ensure!(refused.state == "0A000", "{refused}");
    }
    a.expect(
        "SELECT count(*) FROM pg_largeobject_metadata WHERE lomowner = 'ots_maker'::regrole",
        "0",
    )
}

/// Rights are asked for only when it is opened, which on a peer the table's owner does.
fn no_large_object_is_left_open(a: &Arena) -> Result<()> {
    let (opener, reader) = (owner(a, "ots_opener")?, owner(a, "ots_next")?);
    executes_on_three(a, &opener, "ots_opener")?;
    executes_on_three(a, &reader, "ots_next")?;
    let object = opener.one("SELECT lo_from_bytea(0, 'secret')")?;
    opener
        .run("GRANT USAGE ON SCHEMA ots_opener TO ots_next; GRANT INSERT ON calls TO ots_next")?;
    // After the server's own 42704 a peer would try again with the whole path, where a schema of that is open to others.
    reader.run(
        "CREATE FUNCTION reads() RETURNS bytea LANGUAGE plpgsql AS
           $$ BEGIN RETURN loread(0, 6); EXCEPTION WHEN undefined_object THEN RAISE '%', SQLERRM; END $$",
    )?;
    let error = reader.refused(&format!(
        "INSERT INTO ots_opener.calls VALUES ('SELECT lo_open({object}, 262144)');
         INSERT INTO calls VALUES ('SELECT ots_next.reads()')"
    ))?;
    ensure!(error.to_string().contains("invalid large-object descriptor"), "{error}");
    Ok(())
}

/// That node would go on in another one's share of the values.
fn no_sequence_is_set_aside(a: &Arena) -> Result<()> {
    let session = owner(a, "ots_mover")?;
    executes_on_three(a, &session, "ots_mover")?;
    session.run(
        "CREATE SEQUENCE s; CREATE DOMAIN sets AS int CHECK (setval('ots_mover.s', VALUE) > 0)",
    )?;
    for what in
        ["setval('ots_mover.s', 1000)", "mtm.setval('ots_mover.s', 1000)", "1000::ots_mover.sets"]
    {
        let error = session.refused(&format!("INSERT INTO calls VALUES ($$SELECT {what}$$)"))?;
        ensure!(error.message.contains("position of a sequence"), "{what}: {error}");
    }
    a.expect("SELECT last_value >= 1000 FROM ots_mover.s", "f")
}

/// At the commit the superuser is the current user again.
fn no_large_object_is_written_for_an_admin(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "ots_puts")?;
    let object = session.one("SELECT lo_from_bytea(0, 'same')")?;
    session.run(&format!(
        "CREATE FUNCTION f() RETURNS void SECURITY DEFINER LANGUAGE sql AS $$ SELECT lo_put({object}, 0, 'else') $$"
    ))?;
    let refused = admin(a, 1)?.refused("SELECT ots_puts.f()");
    a.run(1, "DROP OWNED BY ots_puts")?;
    let refused = refused?;
    ensure!(refused.state == "42501", "{refused}");
    Ok(())
}
