//! What a function writes in the middle of a statement is on all nodes, or on none.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("unsent_writes":
    before_an_error_in_a_partition_bound,
    into_a_table_that_is_rewritten,
    into_a_table_that_each_node_rewrites,
    rewrites_within_a_rewrite,
    by_an_event_trigger_of_an_extension,
    arguments_of_remote_functions,
    into_a_large_object_that_is_gone,
    through_an_unlogged_parent,
    by_a_cursor_that_fails_later,
    such_a_cursor_leaves_its_schema_changes_locked,
    by_a_plan_whose_lock_a_cursor_has_lost,
    into_a_partition_that_is_being_detached,
    by_a_kept_plan_in_a_rewrite,
    into_the_copy_of_a_table,
    into_a_table_that_loses_its_label_in_a_rewrite,
    a_table_that_seemed_temporary,
    a_function_that_differs_from_its_trial,
    before_columns_are_changed,
    between_a_new_type_and_its_rewrite,
    within_an_upsert,
    large_objects_within_an_upsert,
);

/// The bound is read twice, and fails only the first time.
fn before_an_error_in_a_partition_bound(a: &Arena) -> Result<()> {
    let session = owner(a, "uw_bound")?;
    session.run("CREATE TABLE t(id int PRIMARY KEY)")?;
    session.run(
        "CREATE TEMP SEQUENCE s;
         CREATE FUNCTION pg_temp.f(int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
           IF nextval('s') > 1 THEN RETURN 1; END IF; INSERT INTO t VALUES (42); RETURN 0; END $$;
         CREATE DOMAIN pg_temp.d AS int CHECK (1 / pg_temp.f(VALUE) > 0);
         CREATE TEMP TABLE p(a int) PARTITION BY LIST (a)",
    )?;
    let refused = session
        .refused("CREATE TEMP TABLE p1 PARTITION OF p FOR VALUES IN (('{1}'::pg_temp.d[])[1])")?;
    ensure!(refused.state == "22012", "{refused}");
    a.expect("SELECT count(*) FROM uw_bound.t", "0")
}

fn into_a_table_that_is_rewritten(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "uw_rewrite")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY, c int); CREATE TABLE child() INHERITS (t);
         CREATE TABLE log(id int PRIMARY KEY); INSERT INTO t VALUES (1, 1);
         CREATE FUNCTION f(id int, statement text) RETURNS int LANGUAGE plpgsql AS
           $$ BEGIN IF id = 1 THEN EXECUTE statement; END IF; RETURN id; END $$",
    )?;
    let alter =
        |statement: &str| format!("ALTER TABLE t ALTER c TYPE int USING f(id, '{statement}')");
    for write in ["INSERT INTO t VALUES (2, 2)", "DELETE FROM t", "INSERT INTO child VALUES (2, 2)"]
    {
        let refused = session.refused(&alter(write))?;
        ensure!(refused.state == "0A000", "{write}: {refused}");
    }
    let twice = session.refused(&alter("ALTER TABLE child ADD r float8 DEFAULT random()"))?;
    ensure!(twice.state == "0A000", "{twice}");
    // Other tables, and this one before and afterwards.
    let logs = alter("INSERT INTO log VALUES (1)");
    session.run(&format!("INSERT INTO t VALUES (3, 0); {logs}; INSERT INTO t VALUES (4, 0)"))?;
    a.expect(
        "SELECT sum(id), sum(c), (SELECT count(*) FROM uw_rewrite.log) FROM uw_rewrite.t",
        "8,4,1",
    )
}

/// Checks and indexes are computed while rows are copied.
fn into_a_table_that_each_node_rewrites(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_armed_table(a, "uw_each")?;
    for statement in [WIDENS, "CLUSTER t USING by_f"] {
        is_refused_in_rewrite(&session, "INSERT INTO uw_each.t VALUES (99, 99)", statement)?;
        session.run(statement)?;
    }
    a.expect("SELECT count(*) FROM uw_each.t", "3")
}

/// The rows of one would travel, and those of the other not.
fn rewrites_within_a_rewrite(a: &Arena) -> Result<()> {
    let session = owner(a, "uw_nested")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3);
         CREATE TABLE u(n int); INSERT INTO u VALUES (1), (2);
         CREATE FUNCTION f(id int, statement text) RETURNS int LANGUAGE plpgsql AS
           $$ BEGIN IF id = 2 THEN EXECUTE statement; END IF; RETURN id; END $$",
    )?;
    for inner in ["ALTER n TYPE bigint", "ADD r float8 DEFAULT random()"] {
        session.run(&format!(
            "ALTER TABLE t ALTER id TYPE int USING f(id, 'ALTER TABLE u {inner}')"
        ))?;
        a.expect("SELECT count(*), (SELECT count(*) FROM uw_nested.u) FROM uw_nested.t", "3,2")?;
    }
    session.run(
        "CREATE MATERIALIZED VIEW v AS SELECT f(id, 'ALTER TABLE uw_nested.u ALTER n TYPE numeric')
           FROM t WITH NO DATA;
         REFRESH MATERIALIZED VIEW v",
    )?;
    a.expect("SELECT count(*), (SELECT count(*) FROM uw_nested.u) FROM uw_nested.v", "3,2")
}

/// A superuser's trigger that writes nothing itself finds an operator of the role.
fn by_an_event_trigger_of_an_extension(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "uw_event")?;
    session.run(
        "CREATE TABLE t(port text PRIMARY KEY);
         CREATE TABLE own(id int); SELECT mtm.make_table_local('own');
         CREATE FUNCTION later() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO uw_event.t VALUES ('later'); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER later AFTER INSERT ON own INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION later();
         CREATE FUNCTION grants() RETURNS text LANGUAGE plpgsql AS
           $$ BEGIN GRANT ALL ON uw_event.t TO PUBLIC; RETURN ''; END $$;
         CREATE FUNCTION c(text, text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = current_setting('uw.port') THEN
             EXECUTE current_setting('uw.does'); END IF;
           RETURN ''; END $$;
         CREATE OPERATOR || (leftarg = text, rightarg = text, function = c);
         SET search_path = uw_event, pg_catalog",
    )?;
    a.run(
        1,
        &format!(
            "GRANT CREATE ON DATABASE {DATABASE} TO uw_event;
             CREATE FUNCTION uw_event.definer() RETURNS void SECURITY DEFINER LANGUAGE sql AS
               $$ INSERT INTO uw_event.t VALUES ('definer') $$;
             CREATE FUNCTION uw_tell() RETURNS event_trigger LANGUAGE plpgsql AS
               $$ BEGIN RAISE DEBUG '%', tg_event || tg_tag; END $$;
             CREATE EVENT TRIGGER uw_tell ON ddl_command_end WHEN TAG IN ('CREATE EXTENSION')
               EXECUTE FUNCTION uw_tell()"
        ),
    )?;
    let create = |port, does: &str| {
        format!("SET uw.port = '{port}'; SET uw.does = '{does}'; CREATE EXTENSION tcn")
    };
    let tried = (|| {
        let (empties, deferred) = ("TRUNCATE t", "INSERT INTO own VALUES (1)");
        let within = "INSERT INTO t SELECT grants()";
        for (node, does) in [(1, empties), (2, empties), (1, within), (2, deferred)] {
            let refused = session.refused(&create(a.cluster.node(node)?.port, does))?;
            ensure!(refused.state == "0A000", "{does} on node {node}: {refused}");
        }
        // Rows are those of the origin.
        for node in [2, 1] {
            for does in [format!("INSERT INTO t VALUES ({node})"), "SELECT definer()".to_owned()] {
                let port = a.cluster.node(node)?.port;
                session.run(&create(port, &does))?;
                session.run("DROP EXTENSION tcn")?;
            }
        }
        a.expect("SELECT port FROM uw_event.t ORDER BY 1", "1;definer")
    })();
    a.run(
        1,
        &format!(
            "DROP FUNCTION uw_tell CASCADE; DROP EXTENSION IF EXISTS tcn;
             REVOKE CREATE ON DATABASE {DATABASE} FROM uw_event"
        ),
    )?;
    tried
}

/// They travel as text.
fn arguments_of_remote_functions(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "uw_remote")?.run(
        "CREATE TABLE t(c text PRIMARY KEY, b varbit, f float8, at timestamptz);
         CREATE FUNCTION \"Keep\"(char, bit, float8, timestamptz) RETURNS void LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO uw_remote.t VALUES ($1, $2, $3, $4); END $$;
         SELECT mtm.make_table_local('t')",
    )?;
    a.run(1, "ALTER ROLE uw_remote SET multimaster.remote_functions = '\"uw_remote\".\"Keep\"'")?;
    session_of(a, 1, "uw_remote")?.run(
        "SET extra_float_digits = -15; SET DateStyle = SQL; SET TimeZone = 'Asia/Kolkata';
         SELECT \"Keep\"('abc', B'101', 1.2345, '2020-01-01 00:00+00')",
    )?;
    let kept = "SELECT c, b, f, at = '2020-01-01 00:00+00' FROM uw_remote.t";
    a.expect(kept, "abc,101,1.2345,t")
}

/// Its pages would be found by the next object with that number, on one node.
fn into_a_large_object_that_is_gone(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (writer, other) = (a.on(1)?, a.on(1)?);
    let object = writer.one("SELECT lo_create(0)")?;
    let unlink = format!("SELECT lo_unlink({object})");
    writer.run(&format!("BEGIN; SAVEPOINT s; {unlink}; ROLLBACK TO s"))?;
    let descriptor = writer.one(&format!("SELECT lo_open({object}, 131072)"))?;
    other.run(&unlink)?;
    let refused = writer.refused(&format!("SELECT lowrite({descriptor}, 'x'); COMMIT"))?;
    ensure!(refused.state == "40001", "{refused}");
    a.expect(&format!("SELECT count(*) FROM pg_largeobject WHERE loid = {object}"), "0")
}

/// An administrator's ANALYZE calls the function, as the table's owner.
fn through_an_unlogged_parent(a: &Arena) -> Result<()> {
    let has_none = a.ask(1, "SELECT current_setting('server_version_num')::int >= 180000")? == "t";
    if a.cluster.kind != Kind::Multimaster || has_none {
        return Ok(());
    }
    let session = owner(a, "uw_parent")?;
    session.run(
        "CREATE UNLOGGED TABLE p(i int) PARTITION BY LIST (i); CREATE TABLE c PARTITION OF p DEFAULT;
         CREATE FUNCTION writes() RETURNS void LANGUAGE sql AS 'INSERT INTO uw_parent.p VALUES (1)';
         CREATE FUNCTION f(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('application_name') = 'mtm_admin' THEN PERFORM uw_parent.writes(); END IF;
           RETURN id; END $$;
         CREATE TABLE t(id int PRIMARY KEY); CREATE INDEX ON t(f(id)); INSERT INTO t VALUES (1)",
    )?;
    let admin = a.cluster.node(1)?.connect_as(DATABASE, "mtm_admin")?;
    let refused = admin.refused("ANALYZE uw_parent.t")?;
    ensure!(refused.state == "42501", "{refused}");
    a.expect("SELECT count(*) FROM uw_parent.c", "0")?;
    Ok(session.run("DROP TABLE t, p").map(drop)?)
}

/// The server releases its locks, and its rows stay.
fn by_a_cursor_that_fails_later(a: &Arena) -> Result<()> {
    let session = owner(a, "uw_cursor")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY, c int);
         CREATE FUNCTION f(id int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
           IF id = 0 THEN RAISE 'no'; END IF; INSERT INTO t VALUES (id); RETURN id; END $$;
         CREATE FUNCTION hidden(id int) RETURNS int LANGUAGE plpgsql AS $$
           DECLARE c refcursor; r record; BEGIN
             OPEN c FOR SELECT f(i) FROM unnest(ARRAY[id, 0]) AS i; FETCH c INTO r;
             BEGIN FETCH c INTO r; EXCEPTION WHEN raise_exception THEN NULL; END;
             RETURN id; END $$",
    )?;
    session.run("SELECT hidden(1)")?;
    // What has taken the lock over is rolled back once.
    session.run("BEGIN; SAVEPOINT a; SELECT hidden(2); ROLLBACK TO a; SELECT hidden(3); COMMIT")?;
    a.expect("SELECT sum(id) FROM uw_cursor.t", "4")?;
    if a.cluster.kind == Kind::Multimaster {
        let rewrite =
            "ALTER TABLE t ALTER c TYPE int USING CASE id WHEN 1 THEN hidden(7) ELSE id END";
        let refused = session.refused(&format!("INSERT INTO t VALUES (5); {rewrite}"))?;
        ensure!(refused.state == "0A000", "{refused}");
    }
    Ok(())
}

/// Otherwise a row is written under a name that is another role's table's when it gets to the peers.
fn such_a_cursor_leaves_its_schema_changes_locked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (renames, writes) = (owner(a, "uw_swaps")?, session_of(a, 1, "uw_swaps")?);
    a.run(
        1,
        &format!(
            "GRANT CREATE ON DATABASE {DATABASE} TO uw_swaps;
             CREATE SCHEMA uw_theirs AUTHORIZATION uw_swaps; CREATE TABLE uw_theirs.t(id int PRIMARY KEY)"
        ),
    )?;
    renames.run(
        "CREATE SCHEMA uw_mine; CREATE TABLE uw_mine.t(id int PRIMARY KEY);
         CREATE FUNCTION f(i int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN IF i = 2 THEN RAISE 'no'; END IF;
           ALTER SCHEMA uw_mine RENAME TO uw_former; ALTER SCHEMA uw_theirs RENAME TO uw_mine; RETURN i; END $$",
    )?;
    renames.run("BEGIN; DECLARE c NO SCROLL CURSOR FOR SELECT f(i) FROM generate_series(1, 2) i; FETCH c; SAVEPOINT s")?;
    renames.refused("FETCH c")?;
    renames.run("ROLLBACK TO s")?;
    let error = writes
        .run("BEGIN; SET LOCAL lock_timeout = '100ms'; INSERT INTO uw_mine.t VALUES (1)")
        .err();
    renames.run("COMMIT")?;
    writes.run("COMMIT")?;
    let untouched = a.expect("SELECT count(*) FROM uw_mine.t", "0");
    a.run(1, "DROP OWNED BY uw_swaps CASCADE")?;
    untouched?;
    ensure!(error.as_ref().is_some_and(|error| error.state == "55P03"), "{error:?}");
    Ok(())
}

/// The server does not count it among the table's partitions, but it is local as long as the table is.
fn into_a_partition_that_is_being_detached(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, reader) = (owner(a, "uw_leaving")?, session_of(a, 1, "uw_leaving")?);
    session.run(
        "CREATE TABLE p(id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE c PARTITION OF p FOR VALUES FROM (0) TO (100)",
    )?;
    reader.run("BEGIN; SELECT FROM p")?;
    std::thread::scope(|scope| -> Result<()> {
        let detach = scope.spawn(|| session.run("ALTER TABLE p DETACH PARTITION c CONCURRENTLY"));
        let meanwhile = || -> Result<()> {
            let leaves = "SELECT inhdetachpending FROM pg_inherits WHERE inhrelid = 'uw_leaving.c'::regclass";
            until("the partition is left out", Duration::from_secs(30), || {
                Ok((a.ask(1, leaves)? == "t").then_some(()))
            })?;
            let other = session_of(a, 1, "uw_leaving")?;
            other.run("SELECT mtm.make_table_local('p')")?;
            other.run("INSERT INTO c VALUES (1)")?;
            let refused = other.refused("SECURITY LABEL FOR multimaster ON TABLE p IS NULL")?;
            ensure!(
                refused.message.contains("\"c\"") || refused.message.contains(".c\""),
                "{refused}"
            );
            Ok(())
        };
        let found = meanwhile();
        reader.run("COMMIT")?;
        detach.join().expect("no panic")?;
        found
    })?;
    a.expect("SELECT label FROM pg_seclabel WHERE objoid = 'uw_leaving.c'::regclass", "local")?;
    Ok(session.run("DROP TABLE p, c").map(drop)?)
}

/// Before PostgreSQL 18 a function in SQL locks its tables once in a transaction.
fn by_a_plan_whose_lock_a_cursor_has_lost(a: &Arena) -> Result<()> {
    let session = owner(a, "uw_plan")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY);
         CREATE FUNCTION s(int) RETURNS int LANGUAGE sql AS 'INSERT INTO t SELECT $1 WHERE $1 > 0 RETURNING id';
         CREATE FUNCTION w(i int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN s(i); END'",
    )?;
    session.run(
        "BEGIN; DECLARE k CURSOR FOR
           SELECT CASE i WHEN 1 THEN w(0) ELSE 1 / (i - 2) END FROM generate_series(1, 2) AS i;
         FETCH k; SAVEPOINT a",
    )?;
    session.refused("FETCH k")?;
    session.run("ROLLBACK TO a; SELECT w(7); COMMIT")?;
    a.expect("SELECT id FROM uw_plan.t", "7")
}

/// The owner of a table `t`, whose check and index execute what `uw.does` says, once, on node 1.
fn owner_of_armed_table(a: &Arena, role: &str) -> Result<Session> {
    let (session, port) = (owner(a, role)?, a.cluster.node(1)?.port);
    session.run(&format!(
        "CREATE TABLE t(id int PRIMARY KEY, c int); INSERT INTO t VALUES (1, 1), (2, 2), (3, 3);
         CREATE FUNCTION does(statement text) RETURNS void LANGUAGE plpgsql AS
           $$ BEGIN SET uw.does = ''; EXECUTE statement; END $$;
         CREATE FUNCTION f(id bigint) RETURNS bigint IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' AND id = 3 AND current_setting('uw.does', true) <> '' THEN
             PERFORM {role}.does(current_setting('uw.does')); END IF;
           RETURN id; END $$;
         ALTER TABLE t ADD CHECK (f(c) > 0); CREATE INDEX by_f ON t(f(id)); SET enable_indexscan = off"
    ))?;
    Ok(session)
}

fn is_refused_in_rewrite(session: &Session, does: &str, rewrite: &str) -> Result<()> {
    let refused = session.refused(&format!("SET uw.does = '{does}'; {rewrite}"))?;
    let says_why = refused.state == "0A000" && refused.message.contains("while it is rewritten");
    ensure!(says_why, "{rewrite}: {refused}");
    Ok(())
}

const WIDENS: &str = "ALTER TABLE t ALTER c TYPE bigint";

/// It takes no lock the second time.
fn by_a_kept_plan_in_a_rewrite(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_armed_table(a, "uw_kept")?;
    session.run(
        "CREATE FUNCTION s(int) RETURNS int LANGUAGE sql AS 'INSERT INTO t SELECT $1 WHERE $1 > 0 RETURNING id';
         CREATE FUNCTION w(i int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN s(i); END'",
    )?;
    let rewrite = "SELECT w(0); ALTER TABLE t ALTER c TYPE int USING c + 1";
    is_refused_in_rewrite(&session, "SELECT w(7)", rewrite)
}

fn into_the_copy_of_a_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_armed_table(a, "uw_copy")?;
    let number = session.one("SELECT 't'::regclass::oid")?;
    is_refused_in_rewrite(&session, &format!("INSERT INTO pg_temp_{number} VALUES (9, 9)"), WIDENS)
}

/// It seems to be empty, but its copy is not.
fn into_a_table_that_loses_its_label_in_a_rewrite(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_armed_table(a, "uw_label")?;
    session.run("DELETE FROM t")?;
    session.run("SELECT mtm.make_table_local('t')")?;
    session.run("INSERT INTO t VALUES (1, 1), (3, 3)")?;
    let does = "DELETE FROM t; SECURITY LABEL FOR multimaster ON TABLE t IS NULL";
    is_refused_in_rewrite(&session, does, WIDENS)?;
    Ok(session.run("DROP TABLE t").map(drop)?)
}

/// The planner calls a function that changes the path.
fn a_table_that_seemed_temporary(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "uw_seems")?;
    session.run(
        "CREATE FUNCTION turns() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM set_config('search_path', 'uw_seems', false); RETURN 1; END $$;
         CREATE TYPE pg_temp.e AS ENUM ('x'); SET search_path = pg_temp",
    )?;
    let refused =
        session.refused("CREATE TABLE t AS SELECT uw_seems.turns(), NULL::e WHERE false")?;
    ensure!(refused.state == "42501", "{refused}");
    a.expect("SELECT to_regclass('uw_seems.t')", "~")
}

/// Tried out it is new and needs something temporary. In earnest it replaces what all nodes have, or needs nothing.
fn a_function_that_differs_from_its_trial(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "uw_trial")?;
    session.run(
        "CREATE FUNCTION f() RETURNS int RETURN 1; CREATE TEMP SEQUENCE s; CREATE TABLE t(id int);
         CREATE FUNCTION once(statement text) RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN IF nextval('s') = 1 THEN EXECUTE statement; END IF; RETURN true; END $$;
         CREATE DOMAIN pg_temp.hides AS int CHECK (once('ALTER FUNCTION f RENAME TO away'));
         CREATE DOMAIN feigns AS int CHECK (once('CREATE TEMP TABLE made()'))",
    )?;
    for (function, domain) in [("f", "pg_temp.hides"), ("g", "feigns")] {
        session.run("ALTER SEQUENCE s RESTART")?;
        let refused = session.refused(&format!(
            "CREATE OR REPLACE FUNCTION {function}() RETURNS int RETURN ('{{2}}'::{domain}[])[1]"
        ))?;
        ensure!(refused.state == "40001", "{function}: {refused}");
    }
    session
        .run("CREATE TABLE own(); SELECT mtm.make_table_local('own'); ALTER SEQUENCE s RESTART")?;
    let refused = session.refused("CREATE POLICY p ON own USING (('{2}'::feigns[])[1] > 0)")?;
    ensure!(refused.state == "40001", "{refused}");
    // What is as in its trial goes through, also a second time.
    session.run(
        "CREATE FUNCTION pg_temp.fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE FUNCTION pg_temp.holds(int) RETURNS bool IMMUTABLE RETURN true;
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION pg_temp.fires();
         CREATE POLICY p ON t USING (pg_temp.holds(id))",
    )?;
    for _ in 0..2 {
        session.run(
            "CREATE OR REPLACE FUNCTION h() RETURNS bool RETURN pg_temp.holds(1);
             CREATE OR REPLACE TRIGGER soon AFTER INSERT ON t EXECUTE FUNCTION pg_temp.fires();
             CREATE OR REPLACE RULE r AS ON DELETE TO t DO ALSO SELECT pg_temp.holds(1)",
        )?;
    }
    session.run("DISCARD TEMP; DROP TABLE t, own")?;
    a.expect("SELECT uw_trial.f(), to_regproc('uw_trial.g')", "1,~")
}

/// The owner of a table `t`, and of a function `writes` that executes its argument on node 1.
fn owner_of_writer(a: &Arena, role: &str) -> Result<Session> {
    let (session, port) = (owner(a, role)?, a.cluster.node(1)?.port);
    session.run(&format!(
        "CREATE TABLE t(id int PRIMARY KEY, c int); CREATE TABLE log(id int);
         CREATE FUNCTION does(statement text) RETURNS void LANGUAGE plpgsql AS
           $$ BEGIN IF current_setting('port') = '{port}' THEN EXECUTE statement; END IF; END $$;
         CREATE FUNCTION writes(statement text) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM does(statement); RETURN true; END $$"
    ))?;
    Ok(session)
}

/// Nothing is rewritten. Peers would get the row after the statement, and put its value into the new column.
fn before_columns_are_changed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_writer(a, "uw_columns")?;
    let alter = |table: &str| {
        format!(
            "ALTER TABLE t DROP c, ADD c int, ALTER id TYPE int
               USING CASE WHEN writes('INSERT INTO {table} ON CONFLICT DO NOTHING') THEN id END"
        )
    };
    let refused = session.refused(&alter("t VALUES (1, 1)"))?;
    ensure!(refused.state == "0A000", "{refused}");
    // Other tables, and this one before and afterwards.
    let logs = alter("log VALUES (1)");
    session.run(&format!("INSERT INTO t VALUES (2, 2); {logs}; INSERT INTO t VALUES (3, 3)"))?;
    a.expect("SELECT id, c FROM uw_columns.t ORDER BY id", "2,~;3,3")
}

/// The row has the new type already, and the origin alone would convert it once more.
fn between_a_new_type_and_its_rewrite(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_of_writer(a, "uw_between")?;
    session.run(
        "CREATE DOMAIN d AS int CHECK (writes('INSERT INTO t VALUES (' || VALUE || ', 1) ON CONFLICT DO NOTHING'))",
    )?;
    let alter = "ALTER TABLE t ALTER c TYPE float4, ADD CHECK (id >= ('{1}'::d[])[1])";
    let outcome = session.run(alter);
    a.same("TABLE uw_between.t")?;
    ensure!(outcome.as_ref().is_err_and(|error| error.state == "0A000"), "{outcome:?}");
    Ok(())
}

/// The server's decoding could not get past such a write, also where it has nothing to send.
fn within_an_upsert(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "uw_upsert")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY, what text); CREATE TABLE seen(id int PRIMARY KEY);
         SELECT mtm.make_table_local('t'), mtm.make_table_local('seen');
         CREATE FUNCTION executes(what text) RETURNS int LANGUAGE plpgsql AS 'BEGIN EXECUTE what; RETURN 1; END';
         CREATE FUNCTION f(what text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN executes(what); END';
         CREATE INDEX ON t (f(what))",
    )?;
    session.run("CREATE TEMP TABLE own(id int)")?;
    let object = session.one("SELECT lo_from_bytea(0, 'x')")?;
    let upsert =
        |what: &str| format!("INSERT INTO t VALUES (1, '{what}') ON CONFLICT (id) DO NOTHING");
    let insert = "INSERT INTO seen VALUES (1)";
    for statement in [
        upsert(insert),
        format!("WITH late AS ({}) SELECT 1", upsert(insert)),
        upsert("ALTER TABLE own ADD more int"),
        upsert(&format!("SELECT lo_unlink({object})")),
    ] {
        let refused = session.refused(&statement)?;
        ensure!(refused.state == "0A000", "{statement}: {refused}");
    }
    session.run(&upsert("INSERT INTO own VALUES (1)"))?;
    session.run(&format!("INSERT INTO t VALUES (2, '{insert}'); SELECT lo_unlink({object})"))?;
    session.run("DROP TABLE t, seen")?;
    a.can_write()
}

/// No hook is told of a call by an expression that the transaction has used before. The rows have parts in TOAST.
fn large_objects_within_an_upsert(a: &Arena) -> Result<()> {
    let (session, port) = (owner(a, "uw_pages")?, a.cluster.node(1)?.port);
    session.run(&format!(
        "CREATE TABLE t(id int PRIMARY KEY, kept oid, gone oid, long text); ALTER TABLE t ALTER long SET STORAGE EXTERNAL;
         CREATE FUNCTION change(id int, kept oid, gone oid) RETURNS int LANGUAGE plpgsql AS $$ DECLARE x text; BEGIN
           x := lo_put(kept, id, 'y');
           BEGIN x := lo_unlink(gone); EXCEPTION WHEN division_by_zero THEN END;
           BEGIN x := lo_put(kept, 0, 'z'); x := 1 / (id - id); EXCEPTION WHEN division_by_zero THEN END;
           RETURN id; END $$;
         CREATE FUNCTION f(id int, kept oid, gone oid) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN RETURN uw_pages.change(id, kept, gone); END IF; RETURN id; END $$;
         CREATE INDEX ON t (f(id, kept, gone))"
    ))?;
    let (kept, gone) = (session.one("SELECT lo_from_bytea(0, 'xxxx')")?, "lo_from_bytea(0, 'x')");
    for end in ["ROLLBACK", "COMMIT"] {
        session.run(&format!(
            "BEGIN; SELECT change(1, {kept}, {gone});
             INSERT INTO t SELECT g, {kept}, {gone}, repeat(g::text, 9000) FROM generate_series(2, 3) g
               ON CONFLICT (id) DO NOTHING; {end}"
        ))?;
    }
    a.expect("SELECT sum(id) FROM uw_pages.t WHERE long = repeat(id::text, 9000)", "5")?;
    a.expect(&format!("SELECT encode(lo_get({kept}), 'escape')"), "xyyy")?;
    let objects =
        "SELECT count(*) FROM pg_largeobject_metadata WHERE lomowner = 'uw_pages'::regrole";
    a.expect(objects, "1")?;
    session.run(&format!("DROP TABLE t; SELECT lo_unlink({kept})"))?;
    Ok(())
}
