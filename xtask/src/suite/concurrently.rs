//! Indexes made, rebuilt and dropped CONCURRENTLY: nobody waits for them on any node, and whatever
//! fails leaves the same index everywhere.

use super::arena::Arena;
use super::checks;
use super::failover::all_online;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("concurrently":
    refused_in_a_block,
    writers_go_on_everywhere,
    readers_hold_up_a_drop_and_nobody_else,
    writers_of_the_same_node,
    two_at_a_time,
    dropped_while_it_is_built,
    a_failed_one_can_be_dropped,
    a_failed_one_can_be_repaired,
    all_kinds_of_indexes,
    duplicates_meanwhile,
    an_invalid_index_keeps_nobody_out,
    functions_are_called_as_the_owner,
    whole_rows,
    partitions_are_detached,
    all_kinds_of_partitions,
    a_detached_one_can_be_finalized,
    a_node_comes_back_in_the_middle,
    the_origin_dies_in_the_middle,
);

/// What a statement of another thread is waited for.
const SOON: Duration = Duration::from_secs(40);

/// Indexes of a table beside its primary key, with what is wrong with them.
pub(super) fn indexes(table: &str) -> String {
    format!(
        "SELECT string_agg(pg_get_indexdef(indexrelid) || CASE WHEN indisvalid THEN '' ELSE ' (invalid)' END, '; ' \
         ORDER BY indexrelid::regclass::text) FROM pg_index \
         WHERE indrelid = '{table}'::regclass AND NOT indisprimary"
    )
}

/// Waits until `query` says yes on a node.
pub(super) fn comes_true(a: &Arena, node: usize, query: &str) -> Result<()> {
    until(&format!("on node {node}: {query}"), SOON, || {
        Ok((a.ask(node, query)? == "t").then_some(()))
    })
}

fn has_index(name: &str) -> String {
    format!("SELECT to_regclass('{name}') IS NOT NULL")
}

/// Runs `statement` on a node, `meanwhile` as soon as it is under way everywhere, and returns how
/// the statement ended.
pub(super) fn during(
    a: &Arena,
    node: usize,
    statement: &str,
    meanwhile: impl FnOnce() -> Result<()> + Send,
) -> Result<Result<(), SqlError>> {
    let session = a.on(node)?;
    let (ended, done) = Arena::both(|| session.run(statement).map(drop), meanwhile);
    done?;
    Ok(ended)
}

fn write_everywhere(a: &Arena, table: &str, first: i32) -> Result<()> {
    for (id, row) in a.ids().into_iter().zip(first..) {
        let session = a.on(id)?.patience(Duration::from_secs(15));
        session.run(&format!(
            "INSERT INTO {table} VALUES ({row}, {row}); UPDATE {table} SET v = -v WHERE id = {row}"
        ))?;
    }
    Ok(())
}

pub(super) fn writer(a: &Arena, node: usize, sql: &str) -> Result<Session> {
    let session = a.on(node)?;
    session.run(&format!("BEGIN; {sql}"))?;
    Ok(session)
}

/// An open transaction holds up the statement on any node, and the statement nobody.
fn writers_go_on_everywhere(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_go(id int PRIMARY KEY, v int); INSERT INTO c_go SELECT g, g FROM generate_series(1, 1000) g")?;
    for (open, node) in [(2, 1), (1, 1), (1, 3)] {
        let held = writer(a, open, &format!("INSERT INTO c_go VALUES ({open}{node}00000, 0)"))?;
        during(a, node, "CREATE INDEX CONCURRENTLY c_go_v ON c_go(v)", || {
            for id in a.ids() {
                comes_true(a, id, &has_index("c_go_v"))?;
            }
            write_everywhere(a, "c_go", 10_000 * i32::try_from(10 * open + node)?)?;
            ensure!(a.ask(node, &indexes("c_go"))?.ends_with("(invalid)"), "it did not wait");
            held.run("COMMIT")?;
            Ok(())
        })??;
        a.expect(&indexes("c_go"), "CREATE INDEX c_go_v ON public.c_go USING btree (v)")?;
        a.same("SET enable_seqscan = off; SELECT count(*), sum(id) FROM c_go WHERE v < 0")?;
        a.run(open, "DROP INDEX CONCURRENTLY c_go_v")?;
        a.expect(&has_index("c_go_v"), "f")?;
    }
    Ok(())
}

fn readers_hold_up_a_drop_and_nobody_else(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_drop(id int PRIMARY KEY, v int); CREATE INDEX c_drop_v ON c_drop(v)")?;
    let reader = writer(a, 2, "SELECT count(*) FROM c_drop")?;
    during(a, 3, "DROP INDEX CONCURRENTLY c_drop_v", || {
        for id in a.ids() {
            comes_true(
                a,
                id,
                "SELECT NOT indisvalid FROM pg_index WHERE indexrelid = to_regclass('c_drop_v')",
            )?;
        }
        write_everywhere(a, "c_drop", 10)?;
        a.expect(&has_index("c_drop_v"), "t")?;
        reader.run("COMMIT")?;
        Ok(())
    })??;
    a.expect(&has_index("c_drop_v"), "f")
}

/// Clients write on the node where indexes come and go.
fn writers_of_the_same_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_same(id int PRIMARY KEY, v int); INSERT INTO c_same SELECT g, 0 FROM generate_series(1, 500) g")?;
    let writes = |seed: i32| -> Result<()> {
        let session = a.on(1)?;
        for i in 0..150 {
            session
                .run(&format!("UPDATE c_same SET v = v + 1 WHERE id = {}", 1 + (i * seed) % 500))?;
        }
        Ok(())
    };
    let changes = || -> Result<()> {
        let session = a.on(1)?;
        for _ in 0..4 {
            session.run("CREATE INDEX CONCURRENTLY c_same_v ON c_same(v)")?;
            session.run("DROP INDEX CONCURRENTLY c_same_v")?;
        }
        Ok(())
    };
    let ((one, two), three) = Arena::both(|| Arena::both(|| writes(7), || writes(11)), changes);
    one.and(two).and(three)?;
    a.expect("SELECT sum(v) FROM c_same", "300")
}

/// As on one server: the second waits for the first, or one of them gives up; nobody stands still.
fn two_at_a_time(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_two(id int PRIMARY KEY, v int); INSERT INTO c_two SELECT g, g FROM generate_series(1, 1000) g")?;
    let create = |node: usize| -> Result<bool> {
        let sql = format!("CREATE INDEX CONCURRENTLY c_two_{node} ON c_two(v)");
        match a.on(node)?.run(&sql) {
            Ok(_) => Ok(true),
            Err(error) if ["40001", "40P01"].contains(&error.state.as_str()) => Ok(false),
            Err(error) => Err(error.into()),
        }
    };
    let (one, two) = Arena::both(|| create(1), || create(2));
    ensure!(one? | two?, "none of them was successful");
    a.same(&indexes("c_two"))?;
    a.can_write()
}

/// The index is invalid when the DROP begins, and valid when that has its lock.
fn dropped_while_it_is_built(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_early(id int PRIMARY KEY, v int)")?;
    let locks = "SELECT FROM pg_locks WHERE relation = 'c_early'::regclass";
    for how in ["CONCURRENTLY", ""] {
        a.run(1, "INSERT INTO c_early VALUES (1, 7), (2, 7)")?;
        a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY c_early_v ON c_early(v)")?;
        let has_ended = format!("SELECT NOT {}", super::unique_builds::BUILDS);
        a.ids().into_iter().try_for_each(|id| comes_true(a, id, &has_ended))?;
        a.run(1, "DELETE FROM c_early")?;
        // Unlike a build CONCURRENTLY, this keeps its lock until the index is valid.
        let build = writer(a, 1, "REINDEX INDEX c_early_v")?;
        let statement = format!("DROP INDEX {how} c_early_v");
        let what = || statement.clone();
        during(a, 1, &statement, move || {
            comes_true(a, 1, &format!("SELECT EXISTS ({locks} AND NOT granted)"))?;
            build.run("COMMIT")?;
            Ok(())
        })
        .with_context(what)?
        .with_context(what)?;
        a.expect(&has_index("c_early_v"), "f").with_context(what)?;
    }
    Ok(())
}

/// As the manual says: drop the invalid index and try again.
fn a_failed_one_can_be_dropped(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE c_fail(id int PRIMARY KEY, v int); INSERT INTO c_fail VALUES (1, 7), (2, 7)",
    )?;
    let error = a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY ON c_fail(v)")?;
    ensure!(error.state == "23505", "{error}");
    let first = "CREATE UNIQUE INDEX c_fail_v_idx ON public.c_fail USING btree (v)";
    a.expect(&indexes("c_fail"), &format!("{first} (invalid)"))?;
    a.run(2, "DELETE FROM c_fail WHERE id = 2")?;
    a.run(1, "CREATE UNIQUE INDEX CONCURRENTLY ON c_fail(v)")?;
    let second = first.replace("v_idx", "v_idx1");
    a.expect(&indexes("c_fail"), &format!("{first} (invalid); {second}"))?;
    a.run(3, "DROP INDEX c_fail_v_idx")?;
    a.expect(&indexes("c_fail"), &second)?;
    for id in a.ids() {
        let error = a.on(id)?.refused("INSERT INTO c_fail VALUES (3, 7)")?;
        ensure!(error.state == "23505", "{error}");
    }
    a.run(2, "DROP INDEX CONCURRENTLY c_fail_v_idx1")?;
    a.expect("SELECT count(*) FROM pg_index WHERE indrelid = 'c_fail'::regclass", "1")
}

/// The manual's other way: rebuild the invalid index.
fn a_failed_one_can_be_repaired(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_mend(id int PRIMARY KEY, v int)")?;
    let valid = "CREATE UNIQUE INDEX c_mend_v ON public.c_mend USING btree (v)";
    for (node, repair) in [
        (1, "REINDEX INDEX CONCURRENTLY c_mend_v"),
        (2, "REINDEX (CONCURRENTLY) INDEX c_mend_v"),
        (3, "REINDEX INDEX c_mend_v"),
        (2, "REINDEX TABLE c_mend"),
        (1, "DROP INDEX c_mend_v; CREATE UNIQUE INDEX c_mend_v ON c_mend(v)"),
    ] {
        a.run(1, "TRUNCATE c_mend; INSERT INTO c_mend VALUES (1, 7), (2, 7)")?;
        let create = "CREATE UNIQUE INDEX CONCURRENTLY c_mend_v ON c_mend(v)";
        let error = a.on(node)?.refused(create)?;
        ensure!(error.state == "23505", "{error}");
        let error = a.on(node)?.refused(repair)?;
        ensure!(error.state == "23505", "{repair}: {error}");
        a.expect(&indexes("c_mend"), &format!("{valid} (invalid)"))?;
        a.run(3, "UPDATE c_mend SET v = 8 WHERE id = 2")?;
        a.run(node, repair)?;
        a.expect(&indexes("c_mend"), valid)?;
        let error = a.on(1)?.refused("INSERT INTO c_mend VALUES (3, 8)")?;
        ensure!(error.state == "23505", "{error}");
        a.run(1, "DROP INDEX c_mend_v")?;
    }
    Ok(())
}

fn all_kinds_of_indexes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SCHEMA \"C s\"; CREATE TABLE \"C s\".\"T t\"(gone text, id int PRIMARY KEY, \"V v\" text COLLATE \"C\", n numeric, gone2 int, a int[], g int GENERATED ALWAYS AS (id * 2) STORED);
              ALTER TABLE \"C s\".\"T t\" DROP gone, DROP gone2; INSERT INTO \"C s\".\"T t\" SELECT g, 'x' || g, g, ARRAY[g] FROM generate_series(1, 100) g;
              CREATE FUNCTION \"C s\".twice(numeric) RETURNS numeric IMMUTABLE LANGUAGE sql AS 'SELECT $1 * 2'")?;
    let session = a.on(2)?;
    session.run("SET search_path = \"C s\", public")?;
    for index in [
        "ON \"T t\"(\"V v\")",
        "\"I i\" ON \"T t\"(lower(\"V v\") COLLATE \"POSIX\" text_pattern_ops DESC NULLS LAST, n) WHERE n > 5 AND \"V v\" <> 'x7'",
        "ON \"T t\"(twice(n), g) INCLUDE (a, \"V v\") WITH (fillfactor = 70)",
        "ON \"T t\" USING gin(a) WITH (fastupdate = off)",
        "ON \"T t\" USING hash(\"V v\")",
        "ON \"T t\" USING brin(id) WITH (pages_per_range = 4)",
        "ON \"T t\"((n IS NULL)) TABLESPACE pg_default",
    ] {
        session.run(&format!("CREATE INDEX CONCURRENTLY {index}"))?;
    }
    session.run("CREATE UNIQUE INDEX CONCURRENTLY ON \"T t\"(n) NULLS NOT DISTINCT")?;
    let table = "\"C s\".\"T t\"";
    ensure!(!a.same(&indexes(table))?.contains("invalid"), "invalid indexes");
    a.expect(&format!("SELECT count(*) FROM pg_index WHERE indrelid = '{table}'::regclass"), "9")?;
    a.same(&format!("SET enable_seqscan = off; SELECT count(*) FROM {table} WHERE \"C s\".twice(n) BETWEEN 10 AND 20"))?;
    // Partitions, materialized views and unlogged tables.
    a.run(3, "CREATE TABLE c_part(id int, v int) PARTITION BY RANGE (id); CREATE TABLE c_part1 PARTITION OF c_part FOR VALUES FROM (0) TO (50); CREATE MATERIALIZED VIEW c_view AS SELECT 1 AS id; CREATE UNLOGGED TABLE c_unlogged(id int)")?;
    for table in ["c_part1", "c_view", "c_unlogged"] {
        a.run(3, &format!("CREATE INDEX CONCURRENTLY ON {table}(id)"))?;
        a.expect(
            &indexes(table),
            &format!("CREATE INDEX {table}_id_idx ON public.{table} USING btree (id)"),
        )?;
    }
    a.run(1, "CREATE INDEX ON c_part(id); DROP TABLE c_unlogged")?;
    a.same(&indexes("c_part1"))?;
    Ok(())
}

/// A unique index refuses a node's own duplicates as soon as it is built there.
fn duplicates_meanwhile(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_dup(id int PRIMARY KEY, v int); INSERT INTO c_dup SELECT g, g FROM generate_series(1, 100) g")?;
    let held = writer(a, 2, "INSERT INTO c_dup VALUES (1000, 1000)")?;
    during(a, 1, "CREATE UNIQUE INDEX CONCURRENTLY c_dup_v ON c_dup(v)", || {
        for id in [1, 3] {
            comes_true(
                a,
                id,
                "SELECT indisready FROM pg_index WHERE indexrelid = to_regclass('c_dup_v')",
            )?;
            let error = a.on(id)?.refused("INSERT INTO c_dup VALUES (1001, 7)")?;
            ensure!(error.state == "23505", "{error}");
        }
        held.run("COMMIT")?;
        Ok(())
    })??;
    a.expect(&indexes("c_dup"), "CREATE UNIQUE INDEX c_dup_v ON public.c_dup USING btree (v)")?;
    a.expect("SELECT count(*), count(DISTINCT v) FROM c_dup", "101,101")
}

/// An index that was built on one node only and then given up must not keep that node away when
/// the others take rows that it would refuse.
fn an_invalid_index_keeps_nobody_out(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_out(id int PRIMARY KEY, v int); INSERT INTO c_out VALUES (1, 7)")?;
    let held = [
        writer(a, 2, "INSERT INTO c_out VALUES (2, 2)")?,
        writer(a, 3, "INSERT INTO c_out VALUES (3, 3)")?,
    ];
    let session = a.on(1)?;
    let cancel = session.canceller();
    let create = "CREATE UNIQUE INDEX CONCURRENTLY c_out_v ON c_out(v)";
    let (ended, done) = Arena::both(
        || session.refused(create),
        || -> Result<()> {
            comes_true(
                a,
                1,
                "SELECT indisready FROM pg_index WHERE indexrelid = to_regclass('c_out_v')",
            )?;
            // Who has not begun yet would not notice the cancel in time.
            let waits = "SELECT count(*) > 0 FROM pg_locks JOIN pg_stat_activity USING (pid)
                 WHERE relation = 'c_out'::regclass AND wait_event = 'virtualxid'";
            [2, 3].into_iter().try_for_each(|id| comes_true(a, id, waits))?;
            cancel.cancel()
        },
    );
    done?;
    let error = ended?;
    ensure!(error.state == "57014", "{error}");
    for id in [2, 3] {
        comes_true(
            a,
            id,
            "SELECT count(*) = 0 FROM pg_locks WHERE relation = 'c_out'::regclass AND mode = 'ShareUpdateExclusiveLock'",
        )?;
    }
    for session in held {
        session.run("COMMIT")?;
    }
    a.expect(
        &indexes("c_out"),
        "CREATE UNIQUE INDEX c_out_v ON public.c_out USING btree (v) (invalid)",
    )?;
    a.cluster.node(1)?.kill()?;
    until("node 2 writes without node 1", SOON, || {
        Ok(a.run(2, "INSERT INTO c_out VALUES (4, 7)").ok().map(drop))
    })?;
    a.cluster.node(1)?.start()?;
    all_online(a)?;
    a.expect("SELECT count(*) FROM c_out", "4")?;
    a.run(3, "DELETE FROM c_out WHERE id = 4")?;
    a.run(3, "REINDEX INDEX CONCURRENTLY c_out_v")?;
    a.expect(&indexes("c_out"), "CREATE UNIQUE INDEX c_out_v ON public.c_out USING btree (v)")
}

fn a_node_comes_back_in_the_middle(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_back(id int PRIMARY KEY, v int); INSERT INTO c_back SELECT g, g FROM generate_series(1, 1000) g")?;
    // One that was away all the time ...
    let held =
        writer(a, 1, "SELECT count(*) FROM c_back; LOCK TABLE c_back IN ROW EXCLUSIVE MODE")?;
    during(a, 1, "CREATE INDEX CONCURRENTLY c_back_1 ON c_back(v)", || {
        comes_true(a, 3, &has_index("c_back_1"))?;
        a.cluster.node(3)?.kill()?;
        until("the others go on", SOON, || {
            Ok(a.run(2, "UPDATE c_back SET v = -v WHERE id = 5").ok().map(drop))
        })?;
        held.run("COMMIT")?;
        Ok(())
    })??;
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    a.expect(&indexes("c_back"), "CREATE INDEX c_back_1 ON public.c_back USING btree (v)")?;
    // ... and one that is back before the end.
    let held =
        writer(a, 1, "SELECT count(*) FROM c_back; LOCK TABLE c_back IN ROW EXCLUSIVE MODE")?;
    during(a, 1, "CREATE INDEX CONCURRENTLY c_back_2 ON c_back(v)", || {
        comes_true(a, 3, &has_index("c_back_2"))?;
        a.cluster.node(3)?.kill()?;
        a.cluster.node(3)?.start()?;
        all_online(a)?;
        a.run(2, "UPDATE c_back SET v = -v WHERE id = 6")?;
        held.run("COMMIT")?;
        Ok(())
    })??;
    ensure!(!a.same(&indexes("c_back"))?.contains("invalid"), "an index is invalid");
    a.expect("SET enable_seqscan = off; SELECT string_agg(id::text, ',' ORDER BY id) FROM c_back WHERE v < 0", "5,6")
}

fn the_origin_dies_in_the_middle(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE c_die(id int PRIMARY KEY, v int); INSERT INTO c_die SELECT g, g FROM generate_series(1, 1000) g")?;
    let held = writer(a, 1, "INSERT INTO c_die VALUES (2000, 0)")?;
    let ended = during(a, 1, "CREATE INDEX CONCURRENTLY c_die_v ON c_die(v)", || {
        for id in a.ids() {
            comes_true(a, id, &has_index("c_die_v"))?;
        }
        a.cluster.node(1)?.kill()
    })?;
    ensure!(ended.is_err(), "it was successful");
    drop(held);
    a.cluster.node(1)?.start()?;
    all_online(a)?;
    let index = "CREATE INDEX c_die_v ON public.c_die USING btree (v)";
    a.expect(&indexes("c_die"), &format!("{index} (invalid)"))?;
    a.run(2, "REINDEX INDEX CONCURRENTLY c_die_v")?;
    a.expect(&indexes("c_die"), index)
}

/// What the server refuses in a transaction block leaves nothing behind when the block goes on.
fn refused_in_a_block(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE c_block(id int PRIMARY KEY, v int); CREATE INDEX c_block_v ON c_block(v)",
    )?;
    let session = a.on(1)?;
    session.run("BEGIN; SAVEPOINT s")?;
    let refused = session.refused("DROP INDEX CONCURRENTLY c_block_v")?;
    ensure!(refused.state == "25001", "{refused}");
    session.run("ROLLBACK TO s; CREATE TABLE c_block2(id int PRIMARY KEY); COMMIT; SELECT 1")?;
    let valid = "SELECT count(*) FROM pg_index WHERE indrelid IN ('c_block'::regclass, 'c_block2'::regclass) AND indisvalid AND indislive";
    a.expect(valid, "3")?;
    a.run(2, "INSERT INTO c_block2 VALUES (1)")?;
    a.run(3, "DELETE FROM c_block2").map(drop)
}

/// Their type is the table's own.
fn whole_rows(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE c_people(id int PRIMARY KEY, f text, l text); INSERT INTO c_people VALUES (1, 'a', 'b');
         CREATE FUNCTION c_name(c_people) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1.f || $1.l'",
    )?;
    let index =
        |how: &str| format!("CREATE INDEX {how} c_people_name ON c_people(c_name(c_people))");
    let refused = a.on(1)?.refused(&index("CONCURRENTLY"))?;
    ensure!(refused.state == "0A000" && refused.hint.contains("without"), "{refused}");
    a.run(1, &index(""))?;
    a.run(1, &index("CONCURRENTLY IF NOT EXISTS"))?;
    ensure!(!a.same(&indexes("c_people"))?.contains("invalid"), "an invalid index");
    Ok(())
}

/// Those of constants, too, which the server calls when it reads the definition.
fn functions_are_called_as_the_owner(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE c_owner; CREATE TABLE c_owned(id int PRIMARY KEY, v int); ALTER TABLE c_owned OWNER TO c_owner; \
         INSERT INTO c_owned VALUES (1, 1); \
         CREATE FUNCTION c_asks(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS \
         $$ BEGIN ASSERT current_user = 'c_owner', current_user; RETURN $1; END $$",
    )?;
    let index = "CREATE INDEX CONCURRENTLY c_owned_v ON c_owned((c_asks(v) + c_asks(0))) WHERE c_asks(v) > c_asks(0)";
    a.run(2, index)?;
    ensure!(!a.same(&indexes("c_owned"))?.contains("invalid"), "an invalid index");
    // An invalid index where the owner may not look is none of his business.
    a.run(
        1,
        "CREATE SCHEMA c_private CREATE TABLE t(a int); INSERT INTO c_private.t VALUES (1), (1)",
    )?;
    a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY ON c_private.t(a)")?;
    a.run(1, "SET ROLE c_owner; REINDEX TABLE c_owned")?;
    a.run(1, "DROP SCHEMA c_private CASCADE")?;
    a.run(3, "DROP TABLE c_owned; DROP FUNCTION c_asks; DROP ROLE c_owner")?;
    Ok(())
}

/// Partitions of a table, with those that new queries leave out marked.
pub(super) fn partitions(table: &str) -> String {
    format!(
        "SELECT coalesce(string_agg(inhrelid::regclass || CASE WHEN inhdetachpending THEN ' (left out)' ELSE '' END, \
         '; ' ORDER BY inhrelid::regclass::text), 'none') FROM pg_inherits WHERE inhparent = '{table}'::regclass"
    )
}

pub(super) fn partitioned(a: &Arena, table: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {table}(id int PRIMARY KEY, v int) PARTITION BY RANGE (id); \
             CREATE TABLE {table}_1 PARTITION OF {table} FOR VALUES FROM (0) TO (100); \
             CREATE TABLE {table}_2 PARTITION OF {table} FOR VALUES FROM (100) TO (200); \
             INSERT INTO {table} SELECT g, g FROM generate_series(0, 199) g"
        ),
    )?;
    Ok(())
}

/// Who has written to the partition on any node holds up the statement, and neither of them fails.
fn partitions_are_detached(a: &Arena) -> Result<()> {
    partitioned(a, "c_cut")?;
    for (open, node, part) in [(2, 1, 1), (3, 3, 2)] {
        let row = part * 100 - 50;
        let held = writer(a, open, &format!("UPDATE c_cut SET v = -v WHERE id = {row}"))?;
        let statement = format!("ALTER TABLE c_cut DETACH PARTITION c_cut_{part} CONCURRENTLY");
        during(a, node, &statement, || {
            for id in a.ids() {
                comes_true(
                    a,
                    id,
                    &format!("SELECT {} LIKE '%(left out)%'", in_parentheses("c_cut")),
                )?;
            }
            for id in a.ids() {
                let count = if part == 1 { "100" } else { "0" };
                ensure!(a.ask(id, "SELECT count(*) FROM c_cut")? == count, "still in use");
            }
            held.run("COMMIT")?;
            Ok(())
        })??;
        a.expect(&format!("SELECT v FROM c_cut_{part} WHERE id = {row}"), &format!("-{row}"))?;
        a.same(&format!(
            "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'c_cut_{part}'::regclass ORDER BY 1"
        ))?;
    }
    a.expect(&partitions("c_cut"), "none")?;
    // One of a hash can do without the table that it was a part of.
    a.run(
        2,
        "CREATE TABLE c_hash(id int PRIMARY KEY) PARTITION BY HASH (id);
         CREATE TABLE c_hash_0 PARTITION OF c_hash FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
    )?;
    a.run(2, "ALTER TABLE c_hash DETACH PARTITION c_hash_0 CONCURRENTLY")?;
    a.run(1, "DROP TABLE c_hash; INSERT INTO c_hash_0 SELECT generate_series(1, 9)")?;
    a.expect("SELECT count(*) FROM c_hash_0", "9")
}

/// Each keeps its limits as the same constraint everywhere, and so do its own partitions.
fn all_kinds_of_partitions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA c_kinds; SET search_path = c_kinds;
         CREATE TABLE n(a int, b int) PARTITION BY LIST (a);
         CREATE TABLE n1 PARTITION OF n FOR VALUES IN (1, 2);
         CREATE TABLE n2 PARTITION OF n FOR VALUES IN (3, 4, NULL);
         CREATE TABLE n3 PARTITION OF n (CHECK (a IS NOT NULL AND a IN (5, 6))) FOR VALUES IN (5, 6);
         CREATE TABLE n4 PARTITION OF n FOR VALUES IN (7, 8) PARTITION BY RANGE (b);
         CREATE TABLE n41 PARTITION OF n4 FOR VALUES FROM (0) TO (9) PARTITION BY LIST (b);
         CREATE TABLE n411 PARTITION OF n41 FOR VALUES IN (1, 2);
         CREATE TABLE t(a varchar(9)) PARTITION BY LIST (a);
         CREATE TABLE t1 PARTITION OF t FOR VALUES IN ('x', 'y');
         CREATE TABLE h(a int, b int) PARTITION BY HASH (a);
         CREATE TABLE h1 PARTITION OF h FOR VALUES WITH (MODULUS 1, REMAINDER 0) PARTITION BY LIST (b);
         CREATE TABLE h11 PARTITION OF h1 FOR VALUES IN (1)",
    )?;
    let session = a.on(2)?;
    session.run("SET search_path = c_kinds")?;
    for (table, part) in [("n", "n1"), ("n", "n2"), ("n", "n3"), ("n", "n4"), ("t", "t1")] {
        session.run(&format!("ALTER TABLE {table} DETACH PARTITION {part} CONCURRENTLY"))?;
    }
    let constraints = a.same(
        "SELECT conrelid::regclass::text, conname, conislocal, coninhcount, pg_get_constraintdef(oid) \
         FROM pg_constraint WHERE connamespace = 'c_kinds'::regnamespace ORDER BY 1, 2",
    )?;
    ensure!(constraints.contains("c_kinds.n411,n4_a_check,f,1"), "{constraints}");
    let refused = session.refused("ALTER TABLE h1 DETACH PARTITION h11 CONCURRENTLY")?;
    ensure!(refused.state == "0A000" && refused.hint.contains("without"), "{refused}");
    session.run("ALTER TABLE h1 DETACH PARTITION h11")?;
    a.run(3, "DROP SCHEMA c_kinds CASCADE").map(drop)
}

fn in_parentheses(table: &str) -> String {
    format!("({})", partitions(table))
}

/// A statement that is given up leaves the same state everywhere, and the manual's way out of it works.
fn a_detached_one_can_be_finalized(a: &Arena) -> Result<()> {
    partitioned(a, "c_late")?;
    let held = writer(a, 2, "UPDATE c_late SET v = -v WHERE id = 50")?;
    let session = a.on(3)?;
    session.run("SET lock_timeout = '1s'")?;
    let given_up = session.run("ALTER TABLE c_late DETACH PARTITION c_late_1 CONCURRENTLY");
    ensure!(given_up.is_err_and(|error| error.state == "55P03"), "the time limit did not count");
    a.expect(&partitions("c_late"), "c_late_1 (left out); c_late_2")?;
    held.run("COMMIT")?;
    a.run(1, "ALTER TABLE c_late DETACH PARTITION c_late_1 FINALIZE")?;
    a.expect(&partitions("c_late"), "c_late_2")?;
    a.expect("SELECT v FROM c_late_1 WHERE id = 50", "-50")
}
