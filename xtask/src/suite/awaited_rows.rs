//! A statement waits for a promised transaction if it reads one of its rows, and for no other (specs/adr/0123).

use super::arena::Arena;
use super::checks;
use super::fresh_reads::{await_promise, while_promised};
use crate::cluster::{Cluster, Kind};
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;

use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("awaited_rows":
    each_scan_waits_for_its_keys,
    dates_and_timestamps_are_keys,
    many_partitions_are_no_other_table,
    scans_wait_for_the_keys_that_they_compute,
    functions_wait_for_what_they_read,
    what_a_function_has_not_seen_stays_hidden,
    a_function_that_catches_a_cancel_waits_again,
);

/// Gives `check` a cluster that leaves no frozen node out, a writer on node 1 and a reader on node 2 who asks it for nothing.
fn patiently(
    a: &Arena,
    tables: &str,
    check: impl FnOnce(&Cluster, &Session, &Session) -> Result<()>,
) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let patient = [("multimaster.heartbeat_recv_timeout", "120000")];
    let cluster = a.cluster.beside("awaited", Kind::Multimaster, 3, &patient)?;
    let (writer, reader) =
        (cluster.session(1)?.patience(Duration::from_secs(100)), cluster.session(2)?);
    writer.run(tables)?;
    reader.run("SET plan_cache_mode = force_generic_plan; SET multimaster.row_locks = off")?;
    check(&cluster, &writer, &reader)?;
    drop((writer, reader));
    cluster.destroy()
}

fn passes(reader: &Session, sql: &str) -> Result<()> {
    let all = format!("BEGIN; SET LOCAL statement_timeout = '10s'; {sql}; ROLLBACK");
    reader.run(&all).map(drop).context(sql.to_owned())
}

fn waits(reader: &Session, sql: &str) -> Result<()> {
    let refused = reader.refused(&format!("BEGIN; SET LOCAL statement_timeout = '60ms'; {sql}"))?;
    ensure!(refused.state == "57014", "{sql}: {refused}");
    Ok(reader.run("ROLLBACK").map(drop)?)
}

/// With 3 for its `#` a statement is about a row that stays, with the others about one that comes or goes.
fn waits_by_key(reader: &Session, sql: &str, changed: &[&str]) -> Result<()> {
    passes(reader, &sql.replace('#', "3"))?;
    changed.iter().try_for_each(|key| waits(reader, &sql.replace('#', key)))
}

/// Not where two of these types are compared: their numbers have other units.
fn dates_and_timestamps_are_keys(a: &Arena) -> Result<()> {
    let tables =
        "CREATE TABLE d (day date PRIMARY KEY, local timestamp UNIQUE, whole timestamptz UNIQUE);
         CREATE TABLE n (id int PRIMARY KEY); INSERT INTO n VALUES (1)";
    let change = "INSERT INTO d VALUES ('1999-01-01', '1999-01-01', '1999-01-01'); DELETE FROM n";
    patiently(a, tables, |cluster, writer, reader| {
        reader.run("SET enable_seqscan = off")?;
        while_promised(cluster, writer, change, || {
            for column in ["day", "local", "whole"] {
                waits_by_key(
                    reader,
                    &format!("SELECT FROM d WHERE {column} = '1999-01-0#'"),
                    &["1"],
                )?;
                for kind in ["date", "timestamp", "timestamptz"] {
                    waits(reader, &format!("SELECT FROM d WHERE {column} = '1999-01-01'::{kind}"))?;
                }
            }
            Ok(())
        })
    })
}

/// The plan has all of them: they are pruned when it runs.
fn many_partitions_are_no_other_table(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE n (id int PRIMARY KEY); INSERT INTO n VALUES (1);
         CREATE TABLE p (id int) PARTITION BY LIST (id);
         DO $$ BEGIN FOR i IN 1..300 LOOP
           EXECUTE format('CREATE TABLE p%s PARTITION OF p FOR VALUES IN (%1$s)', i); END LOOP; END $$";
    let read = "SELECT FROM p WHERE id = current_setting('my.tenant')::int";
    patiently(a, tables, |cluster, writer, reader| {
        reader.run("SET my.tenant = 300; SET jit = off")?;
        while_promised(cluster, writer, "UPDATE n SET id = 2", || passes(reader, read))?;
        while_promised(cluster, writer, "UPDATE n SET id = 3; INSERT INTO p VALUES (300)", || {
            let refused = reader.refused(&format!("SET statement_timeout = '1s'; {read}"))?;
            ensure!(refused.state == "57014", "{refused}");
            Ok(())
        })
    })
}

fn each_scan_waits_for_its_keys(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE n (tenant int, id serial, name varchar UNIQUE, owner bigint, note text, PRIMARY KEY (tenant, id));
         CREATE INDEX ON n (owner); CREATE INDEX ON n (note); CREATE TABLE other (id int);
         CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE p1 PARTITION OF p DEFAULT;
         INSERT INTO n SELECT 0, g, g, g, repeat('x', 9000) FROM generate_series(1, 4) g; SELECT setval('n_id_seq', 100)";
    let change =
        "UPDATE n SET id = 6, name = 6, owner = 6 WHERE id = 1; INSERT INTO p VALUES (1), (6);
                  INSERT INTO n VALUES (0)";
    patiently(a, tables, |cluster, writer, reader| {
        reader.run(
            "PREPARE listed(int[]) AS SELECT FROM n WHERE owner = ANY ($1);
             PREPARE pair(int, int) AS SELECT FROM n WHERE owner IN ($1, $2);
             PREPARE named(varchar) AS SELECT FROM n WHERE name IN ($1, '2');
             SET jit = off; SET enable_seqscan = off",
        )?;
        while_promised(cluster, writer, change, || {
            for scans in [
                "SET enable_bitmapscan = off",
                "RESET enable_bitmapscan; SET enable_indexscan = off",
            ] {
                reader.run(scans)?;
                for sql in [
                    "SELECT * FROM n WHERE tenant = 0 AND id = #",
                    "SELECT * FROM n WHERE '#' = name ORDER BY note",
                    "SELECT count(*) FROM n WHERE owner = #",
                    "SELECT * FROM n WHERE name IN ('2', '#')",
                    "EXECUTE listed('{2, #}')",
                    "EXECUTE pair(#, 2)",
                    "EXECUTE named('#')",
                    "SELECT FROM n x, n y WHERE x.owner = 2 AND y.name = '#'",
                    "SELECT (SELECT id FROM p WHERE id = #) FROM n WHERE owner = 2",
                    "SELECT id FROM n WHERE owner = 2 UNION ALL SELECT id FROM n WHERE owner = #",
                    "INSERT INTO n SELECT 1, id FROM n WHERE owner = #",
                ] {
                    waits_by_key(reader, sql, &["1", "6"]).context(scans)?;
                }
                for sql in [
                    "SELECT FROM n WHERE owner IS NULL",
                    "SELECT FROM n WHERE owner = 3 OR name = '6'",
                    "SELECT FROM n WHERE owner <> ALL ('{3}')",
                    "SELECT FROM n WHERE note = repeat('x', 9000)",
                    "SELECT FROM n x JOIN n y ON y.owner = 2 * x.id WHERE x.name = '3'",
                    "SELECT FROM n x, n y TABLESAMPLE system (100) WHERE x.name = '3'",
                ] {
                    waits(reader, sql).context(scans)?;
                }
            }
            for sql in [
                "SELECT FROM n WHERE owner = 2 OR name = '#'",
                "SELECT FROM n WHERE tenant = 0 AND id = # OR owner = 2 OR name IN ('2', '4')",
            ] {
                waits_by_key(reader, sql, &["1", "6"])?;
            }
            waits(reader, "SELECT FROM n WHERE owner = 2 OR name > '5'")?;
            passes(reader, "INSERT INTO n VALUES (0)")?;
            let impatiently = |sql| format!("SET LOCAL lock_timeout = 1; {sql}");
            passes(reader, &impatiently("INSERT INTO other VALUES (1)"))?;
            waits(reader, &impatiently("INSERT INTO p VALUES (1)"))?;
            waits(reader, &impatiently("COPY p FROM PROGRAM 'echo 1'"))?;
            let upsert =
                "INSERT INTO n VALUES (0, #) ON CONFLICT (tenant, id) DO UPDATE SET owner = 9";
            waits_by_key(reader, upsert, &["1", "6"])
        })
    })
}

fn scans_wait_for_the_keys_that_they_compute(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE n (gone int, id int PRIMARY KEY, name varchar, owner bigint, tag int);
         ALTER TABLE n DROP gone; CREATE INDEX ON n ((id + 0), name); CREATE INDEX ON n (name);
         CREATE INDEX ON n (owner) INCLUDE (id); CREATE INDEX ON n USING hash (tag);
         CREATE TABLE link (id int PRIMARY KEY, goal smallint);
         CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1, 3); CREATE TABLE p2 PARTITION OF p DEFAULT;
         INSERT INTO n SELECT g, g, g, g FROM generate_series(1, 4) g; INSERT INTO p VALUES (3);
         INSERT INTO link SELECT g, g FROM generate_series(1, 6) g; INSERT INTO link VALUES (7, NULL)";
    let change = "UPDATE n SET id = 6, name = 6, owner = 6, tag = 6 WHERE id = 1; INSERT INTO p VALUES (1), (6)";
    patiently(a, tables, |cluster, writer, reader| {
        reader.run(
            "SET jit = off; SET enable_seqscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off;
             SET enable_material = off; PREPARE named(int) AS SELECT FROM n WHERE name = lower($1::text)",
        )?;
        while_promised(cluster, writer, change, || {
            for scans in [
                "SET enable_bitmapscan = off",
                "SET enable_indexonlyscan = off",
                "RESET enable_bitmapscan; SET enable_indexscan = off",
            ] {
                reader.run(scans)?;
                for sql in [
                    "SELECT n.* FROM link l LEFT JOIN n ON n.id = l.goal WHERE l.id = #",
                    "SELECT n.id FROM link l LEFT JOIN n ON n.owner = l.goal WHERE l.id IN (2, 7, #)",
                    "SELECT n.* FROM link l LEFT JOIN n ON n.tag = l.goal WHERE l.id = #",
                    "SELECT p.* FROM link l LEFT JOIN p ON p.id = l.goal WHERE l.id = #",
                    "SELECT (SELECT count(*) FROM n WHERE name = g::text) FROM unnest('{2, 4, #}'::int[]) g",
                    "SELECT FROM n WHERE id = (SELECT goal FROM link WHERE id = #)",
                    "SELECT FROM n WHERE id = ANY (ARRAY(SELECT goal FROM link WHERE id IN (2, #)))",
                    "WITH w AS MATERIALIZED (SELECT FROM n WHERE id = (SELECT #)) TABLE w",
                    "SET LOCAL app.id = #; SELECT FROM n WHERE owner = current_setting('app.id')::int",
                    "EXECUTE named(#)",
                    "SELECT FROM n WHERE id + 0 > 0 AND name = (SELECT '#')",
                ] {
                    waits_by_key(reader, sql, &["1", "6"]).context(scans)?;
                }
                for sql in [
                    "SELECT FROM n WHERE tag = ANY (ARRAY(VALUES (3), (6)))",
                    "SELECT FROM n WHERE id = ANY (ARRAY(VALUES (NULL), (6)))",
                    "SELECT FROM n WHERE id + 0 = (SELECT 6)",
                    "SELECT FROM n WHERE id = (SELECT 3) OR name = (SELECT '6')",
                    "SELECT FROM link WHERE EXISTS (SELECT FROM n WHERE n.id = goal) AND id = 3 FOR UPDATE",
                    "DECLARE later CURSOR FOR SELECT FROM n WHERE id = (SELECT 3)",
                ] {
                    waits(reader, sql).context(scans)?;
                }
            }
            Ok(())
        })
    })
}

/// Runs a query with its caller's snapshot.
const READ: &str = "CREATE FUNCTION read(query text) RETURNS int LANGUAGE plpgsql STABLE
    AS 'DECLARE v int; BEGIN EXECUTE query INTO v; RETURN v; END'";

fn functions_wait_for_what_they_read(a: &Arena) -> Result<()> {
    let tables = format!(
        "CREATE TABLE n (id int PRIMARY KEY, v int CHECK (v >= 0)); INSERT INTO n VALUES (1, 0), (3, 0);
         CREATE TABLE child (id int REFERENCES n); CREATE TABLE watched (id int); {READ};
         CREATE FUNCTION stable(k int) RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN v FROM n WHERE id = k; END';
         CREATE FUNCTION volatile(k int) RETURNS int LANGUAGE sql AS 'SELECT v FROM n WHERE id = k';
         CREATE PROCEDURE called(k int) LANGUAGE sql AS 'SELECT v FROM n WHERE id = k';
         CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql STABLE
             AS 'BEGIN PERFORM FROM n WHERE id = NEW.id; RETURN NEW; END';
         CREATE TRIGGER watch AFTER INSERT ON watched FOR EACH ROW EXECUTE FUNCTION watch();
         CREATE DOMAIN known AS int CHECK (stable(VALUE) >= 0); CREATE TABLE typed (id known);
         CREATE FUNCTION export() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN pg_export_snapshot(); END'"
    );
    patiently(a, &tables, |cluster, writer, reader| {
        reader.run("PREPARE by_key(int) AS SELECT FROM n WHERE id = $1; BEGIN; SELECT export()")?;
        while_promised(cluster, writer, "UPDATE n SET v = 1 WHERE id = 1", || {
            waits(reader, "SELECT export()")?;
            for sql in [
                "UPDATE n SET v = 5 WHERE id = #",
                "INSERT INTO child VALUES (#)",
                "INSERT INTO watched VALUES (#)",
                "SELECT stable(3), stable(#)",
                "SELECT volatile(#)",
                "CREATE TEMP TABLE own AS SELECT FROM n WHERE id = #",
                "CREATE TEMP TABLE own AS EXECUTE by_key(#)",
                "CALL called(#)",
                "DO 'BEGIN ASSERT stable(3) = stable(#); END'",
                "VALUES (3::known), (#::known)",
                "INSERT INTO typed SELECT * FROM json_populate_record(NULL::typed, json_build_object('id', #))",
                "SELECT ('{#,' || id || '}')::known[] FROM n WHERE id = 3",
            ] {
                waits_by_key(reader, sql, &["1"])?;
            }
            for sql in [
                "SELECT export()",
                "SELECT pg_current_snapshot(), stable(3)",
                "SET LOCAL lock_timeout = 1; INSERT INTO n VALUES (1) ON CONFLICT DO NOTHING",
                "SET LOCAL parallel_setup_cost = 0; SET LOCAL parallel_tuple_cost = 0;
                 SET LOCAL min_parallel_table_scan_size = 0; SELECT id::known FROM child",
            ] {
                waits(reader, sql)?;
            }
            reader.run(
                "BEGIN; SET LOCAL enable_seqscan = off; DECLARE by_key CURSOR FOR SELECT stable(1);
                 DECLARE by_new_index CURSOR FOR SELECT read('SELECT count(*) FROM n WHERE v = 1')",
            )?;
            Ok(())
        })?;
        // For all that node 2 knew, the first change was acknowledged before the cursors. The second one was not.
        writer.run("CREATE INDEX ON n (v)")?;
        writer.run("UPDATE n SET v = 2")?;
        for cursor in ["by_key", "by_new_index"] {
            let found = reader.one(&format!("FETCH {cursor}"))?;
            ensure!(found == "1", "{cursor} has found {found}");
        }
        Ok(())
    })
}

fn a_function_that_catches_a_cancel_waits_again(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE n (v int PRIMARY KEY); INSERT INTO n VALUES (0);
         CREATE FUNCTION twice() RETURNS int LANGUAGE plpgsql STABLE AS $$BEGIN RETURN v FROM n;
             EXCEPTION WHEN query_canceled THEN
             PERFORM set_config('application_name', 'again', true); RETURN v FROM n; END$$";
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity
                  WHERE application_name = 'again' AND wait_event_type = 'Extension'";
    patiently(a, tables, |cluster, writer, reader| {
        let other = cluster.session(2)?;
        reader.run("DO 'BEGIN ASSERT twice() = 0; END'; SET statement_timeout = '500ms'")?;
        while_promised(cluster, writer, "UPDATE n SET v = 1", || {
            let (refused, canceled) = Arena::both(
                || reader.refused("DO 'BEGIN ASSERT twice() = 1; END'"),
                || {
                    until("the second wait", Duration::from_secs(20), || {
                        Ok(other.run(cancel)?.pop())
                    })
                },
            );
            let refused = refused?;
            ensure!(refused.state == "57014", "{refused}");
            canceled.map(drop)
        })
    })
}

/// A transaction is not decided at the first read, and committed before the others.
fn what_a_function_has_not_seen_stays_hidden(a: &Arena) -> Result<()> {
    let tables = format!(
        "CREATE TABLE n (v int PRIMARY KEY); CREATE TABLE m (v int PRIMARY KEY); {READ};
         INSERT INTO n VALUES (0); INSERT INTO m VALUES (0)"
    );
    patiently(a, &tables, |cluster, writer, reader| {
        let holder = cluster.node(3)?.connect_as(DATABASE, "mtm_admin")?;
        let ends: [&[&str]; 2] = [&["COMMIT"], &["PREPARE TRANSACTION 'x'", "COMMIT PREPARED 'x'"]];
        for (end, old) in ends.into_iter().zip(["0", "1"]) {
            holder.run("BEGIN; TABLE n FOR UPDATE")?;
            writer.run("BEGIN; UPDATE n SET v = v + 1; UPDATE m SET v = v + 1")?;
            let (committed, first) = Arena::both(
                || end.iter().try_for_each(|sql| writer.run(sql).map(drop)),
                || {
                    let first = await_promise(reader).and_then(|()| {
                        Ok(reader.one(
                            "BEGIN; DECLARE reads CURSOR FOR SELECT read('TABLE ' || t) FROM unnest('{n, m, n}'::text[]) t;
                             FETCH reads",
                        )?)
                    });
                    holder.run("ROLLBACK")?;
                    first
                },
            );
            committed?;
            ensure!(reader.one("TABLE m")? != old, "a new statement lacks the commit");
            let found = [first?, reader.one("FETCH reads")?, reader.one("FETCH reads")?];
            ensure!(found == [old; 3], "beside {end:?} one snapshot shows {found:?}");
            reader.run("COMMIT")?;
        }
        Ok(())
    })
}
