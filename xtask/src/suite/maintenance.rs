//! What one node does by itself leaves the same catalog and rows on all: its maintenance, and its sessions for other
//! nodes.

use super::arena::Arena;
use super::checks;
use super::concurrently::indexes;
use super::on_the_side::owner;
use super::row_waits::{table, while_shows, while_waits};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("maintenance":
    cluster_marks_the_index_everywhere,
    partitions_marked_before_a_failure,
    an_index_that_a_rewrite_makes_valid,
    an_index_made_valid_before_a_failure,
    an_index_that_a_refresh_makes_valid,
    no_index_is_made_valid_past_the_cluster,
    event_triggers_see_only_users,
    event_triggers_forbid_only_users,
    copies_of_an_index_are_rebuilt_on_their_node,
    privileges_change_beside_a_rewrite,
    writers_wait_for_a_cluster_that_marks,
    writers_wait_for_a_repair,
    a_commit_passes_a_rewrite_that_waits,
    rewrites_on_two_nodes_refuse_no_writer,
);

/// The reader's client may wait for that commit.
fn a_commit_passes_a_rewrite_that_waits(a: &Arena) -> Result<()> {
    table(a, "mt_passed")?;
    let (reader, rewriter, writer) = (a.on(1)?, a.on(1)?, a.on(2)?);
    a.run(1, "ALTER TABLE mt_passed CLUSTER ON mt_passed_pkey")?;
    for rewrite in ["VACUUM FULL mt_passed", "CLUSTER mt_passed"] {
        reader.run("BEGIN; SELECT FROM mt_passed")?;
        writer.run("BEGIN; SET LOCAL lock_timeout = '10s'")?;
        writer.run("UPDATE mt_passed SET v = v + 1 WHERE id = 1")?;
        while_waits(a, 1, &rewriter, rewrite, || {
            let committed = writer.run("COMMIT");
            reader.run("COMMIT")?;
            Ok(committed.map(drop)?)
        })??;
    }
    a.expect("SELECT sum(v) FROM mt_passed", "2")
}

/// Each waits for its own node's writer, and that one for the other node.
fn rewrites_on_two_nodes_refuse_no_writer(a: &Arena) -> Result<()> {
    table(a, "mt_both")?;
    let (writers, rewriters) = ([a.on(1)?, a.on(2)?], [a.on(1)?, a.on(2)?]);
    for sql in ["VACUUM FULL mt_both", "REINDEX TABLE mt_both"] {
        for (id, writer) in (1..).zip(&writers) {
            writer.run(&format!("BEGIN; UPDATE mt_both SET v = v + 1 WHERE id = {id}"))?;
        }
        let commit = || {
            let (one, two) = Arena::both(|| writers[0].run("COMMIT"), || writers[1].run("COMMIT"));
            Ok(one.and(two).map(drop)?)
        };
        while_waits(a, 1, &rewriters[0], sql, || {
            Ok(while_waits(a, 2, &rewriters[1], sql, commit)?.map(drop)?)
        })??;
    }
    a.expect("SELECT sum(v) FROM mt_both", "4")
}

fn cluster_marks_the_index_everywhere(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE mt_owner; CREATE SCHEMA mt_marks AUTHORIZATION mt_owner;
         SET ROLE mt_owner; SET search_path = mt_marks;
         CREATE TABLE t(id int PRIMARY KEY, v int); CREATE INDEX \"By v\" ON t(v); INSERT INTO t VALUES (1, 2), (2, 1);
         CREATE TABLE p(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1)",
    )?;
    let marked = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
                  WHERE indisclustered AND relnamespace = 'mt_marks'::regnamespace";
    let file = "SELECT pg_relation_filenode('mt_marks.t')";
    let elsewhere = a.ask(1, file)?;
    let session = a.on(2)?;
    session.run("SET ROLE mt_owner; SET search_path = mt_marks")?;
    for (statement, expected) in [
        ("CLUSTER t USING t_pkey", "t_pkey"),
        ("BEGIN; CLUSTER t USING \"By v\"; ROLLBACK", "t_pkey"),
        (
            "BEGIN; INSERT INTO t VALUES (3, 3); CLUSTER t USING \"By v\"; COMMENT ON TABLE t IS 'c'; COMMIT",
            "By v",
        ),
        ("CLUSTER t", "By v"),
        ("CLUSTER p USING p_pkey", "By v p1_pkey"),
        (
            "CREATE TEMP TABLE here(id int PRIMARY KEY); CLUSTER here USING here_pkey; DROP TABLE here",
            "By v p1_pkey",
        ),
    ] {
        session.run(statement)?;
        a.expect(marked, expected)?;
    }
    ensure!(a.ask(1, file)? == elsewhere, "another node has written its table anew");
    a.expect("SELECT count(*) FROM mt_marks.t", "3")?;
    a.run(3, "DROP SCHEMA mt_marks CASCADE; DROP ROLE mt_owner").map(drop)
}

/// CLUSTER and VACUUM FULL build all indexes of the table, as REINDEX does.
fn an_index_that_a_rewrite_makes_valid(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE mt_valid(id int PRIMARY KEY, v int); INSERT INTO mt_valid VALUES (1, 0)",
    )?;
    for rewrite in ["VACUUM FULL mt_valid", "CLUSTER mt_valid USING mt_valid_pkey"] {
        a.on(1)?.refused("CREATE INDEX CONCURRENTLY mt_valid_v ON mt_valid((1 / v))")?;
        // The rewrite would index a deleted row, too, while somebody may see it.
        a.run(1, "TRUNCATE mt_valid")?;
        a.run(2, rewrite)?;
        ensure!(!a.same(&indexes("mt_valid"))?.contains("invalid"), "invalid after {rewrite}");
        a.run(1, "DROP INDEX mt_valid_v; INSERT INTO mt_valid VALUES (1, 0)")?;
    }
    a.run(1, "DROP TABLE mt_valid").map(drop)
}

/// These statements commit table by table.
fn an_index_made_valid_before_a_failure(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA mt_midway; CREATE TABLE mt_midway.p(id int PRIMARY KEY, v int) PARTITION BY LIST (id);
         CREATE TABLE mt_midway.one PARTITION OF mt_midway.p FOR VALUES IN (1);
         CREATE TABLE mt_midway.two PARTITION OF mt_midway.p FOR VALUES IN (2);
         INSERT INTO mt_midway.p VALUES (2, 0)",
    )?;
    a.on(1)?.refused("CREATE INDEX CONCURRENTLY ON mt_midway.two((1 / v))")?;
    for rebuild in ["REINDEX TABLE mt_midway.p", "VACUUM FULL mt_midway.one, mt_midway.two"] {
        a.run(1, "INSERT INTO mt_midway.one VALUES (1, 0)")?;
        a.on(1)?.refused("CREATE INDEX CONCURRENTLY one_v ON mt_midway.one((1 / v))")?;
        a.run(1, "DELETE FROM mt_midway.one")?;
        // A rebuild would index the deleted row, too, while somebody may see it.
        for id in a.ids() {
            until("the deleted row is gone", Duration::from_secs(30), || {
                a.run(id, "VACUUM mt_midway.one")?;
                Ok((a.ask(id, "SELECT pg_relation_size('mt_midway.one')")? == "0").then_some(()))
            })?;
        }
        let error = a.on(2)?.refused(rebuild)?;
        ensure!(error.state == "22012", "{rebuild}: {error}");
        ensure!(!a.same(&indexes("mt_midway.one"))?.contains("invalid"), "invalid after {rebuild}");
        a.run(1, "DROP INDEX mt_midway.one_v")?;
    }
    a.run(1, "DROP SCHEMA mt_midway CASCADE").map(drop)
}

fn an_index_that_a_refresh_makes_valid(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE mt_source(id int PRIMARY KEY, v int); INSERT INTO mt_source VALUES (1, 0), (2, 0);
         CREATE MATERIALIZED VIEW mt_view AS TABLE mt_source",
    )?;
    a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY ON mt_view(v)")?;
    a.run(1, "UPDATE mt_source SET v = id")?;
    a.run(2, "REFRESH MATERIALIZED VIEW mt_view")?;
    ensure!(!a.same(&indexes("mt_view"))?.contains("invalid"), "it is still invalid");
    a.expect("SET enable_seqscan = off; SELECT id FROM mt_view WHERE v = 2", "2")?;
    a.run(1, "DROP TABLE mt_source CASCADE").map(drop)
}

/// A unique index that counts on one node only would refuse rows there that the others have committed.
fn no_index_is_made_valid_past_the_cluster(a: &Arena) -> Result<()> {
    let session = owner(a, "mt_past")?;
    let port = a.cluster.node(3)?.port;
    session.run(&format!(
        "CREATE TABLE t(id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0);
         CREATE FUNCTION rebuilds() RETURNS int LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN REINDEX TABLE mt_past.t; END IF; RETURN 1; END $$;
         CREATE FUNCTION calls(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN mt_past.rebuilds(); END $$;
         CREATE TABLE other(id int PRIMARY KEY); INSERT INTO other VALUES (1);
         CREATE TABLE indexed(id int PRIMARY KEY); CREATE INDEX ON indexed(calls(id))"
    ))?;
    session.refused("CREATE UNIQUE INDEX CONCURRENTLY t_v ON t(v)")?;
    session.run("UPDATE t SET v = id")?;
    session.run("INSERT INTO indexed VALUES (1)")?;
    let error = session.refused("CREATE INDEX ON other(calls(id))")?;
    ensure!(error.state == "0A000", "{error}");
    session.run("SET application_name = mtm_admin")?;
    for rebuild in [
        "REINDEX INDEX t_v",
        "REINDEX INDEX CONCURRENTLY t_v",
        "REINDEX SCHEMA mt_past",
        "VACUUM FULL t",
        "CLUSTER t USING t_pkey",
    ] {
        let error = session.refused(rebuild)?;
        ensure!(error.state == "42501", "{rebuild}: {error}");
    }
    session.run("REINDEX INDEX t_pkey")?;
    ensure!(a.same(&indexes("mt_past.t"))?.contains("invalid"), "it has become valid");
    a.run(1, "DROP SCHEMA mt_past CASCADE").map(drop)
}

/// Runs statements on node 2, for which it opens sessions on the others, while there is an event trigger.
fn with_trigger(a: &Arena, table: &str, trigger: &str) -> Result<()> {
    a.run(1, &format!("CREATE TABLE {table}(a int); CREATE EVENT TRIGGER {table} {trigger}"))?;
    let changed = [
        format!("ALTER TABLE {table} ADD b int"),
        format!("CREATE INDEX CONCURRENTLY ON {table}(a)"),
    ]
    .iter()
    .try_for_each(|statement| a.run(2, statement).map(drop));
    a.run(1, &format!("DROP EVENT TRIGGER {table}; DROP TABLE {table}"))?;
    changed
}

fn event_triggers_see_only_users(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE mt_log(tag text PRIMARY KEY);
         CREATE FUNCTION mt_log() RETURNS event_trigger LANGUAGE plpgsql AS
         $$ BEGIN INSERT INTO public.mt_log VALUES (tg_tag) ON CONFLICT DO NOTHING; END $$",
    )?;
    with_trigger(a, "mt_logged", "ON ddl_command_end EXECUTE FUNCTION mt_log()")?;
    a.expect("SELECT tag FROM mt_log ORDER BY 1", "ALTER TABLE;CREATE INDEX")?;
    a.run(1, "DROP FUNCTION mt_log; DROP TABLE mt_log").map(drop)
}

fn event_triggers_forbid_only_users(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION mt_no() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no new procedures'; END $$",
    )?;
    let trigger = "ON ddl_command_start WHEN TAG IN ('CREATE PROCEDURE') EXECUTE FUNCTION mt_no()";
    with_trigger(a, "mt_guarded", trigger)?;
    a.run(1, "DROP FUNCTION mt_no").map(drop)
}

/// The copy that a canceled REINDEX CONCURRENTLY leaves is on its own node only.
fn copies_of_an_index_are_rebuilt_on_their_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE mt_left(id int PRIMARY KEY)")?;
    let (writer, session) = (a.on(1)?, a.on(1)?);
    for rebuild in ["REINDEX TABLE mt_left", "REINDEX INDEX CONCURRENTLY mt_left_pkey_ccnew"] {
        writer.run("BEGIN; INSERT INTO mt_left VALUES (1)")?;
        session.run("SET lock_timeout = '200ms'")?;
        session.refused("REINDEX TABLE CONCURRENTLY mt_left")?;
        writer.run("ROLLBACK")?;
        for statement in ["RESET lock_timeout", rebuild, "DROP INDEX mt_left_pkey_ccnew"] {
            session.run(statement)?;
        }
    }
    a.run(1, "DROP TABLE mt_left").map(drop)
}

fn partitions_marked_before_a_failure(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE mt_half(id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE mt_half1 PARTITION OF mt_half FOR VALUES IN (1); CREATE TABLE mt_half2 PARTITION OF mt_half DEFAULT",
    )?;
    let (reader, session) = (a.on(1)?, a.on(1)?);
    reader.run("BEGIN; TABLE mt_half2")?;
    session.run("SET lock_timeout = '3s'")?;
    let error = session.refused("CLUSTER mt_half USING mt_half_pkey")?;
    reader.run("ROLLBACK")?;
    ensure!(error.state == "55P03", "{error}");
    a.same("SELECT indisclustered FROM pg_index WHERE indrelid = 'mt_half1'::regclass")?;
    a.run(1, "DROP TABLE mt_half").map(drop)
}

/// Who builds its second index stands at a gate of his node, if that is closed.
fn gated_table(a: &Arena, name: &str) -> Result<()> {
    table(a, name)?;
    a.run(
        1,
        &format!(
            "CREATE OR REPLACE FUNCTION mt_gate(v int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
                 'BEGIN IF current_setting(''application_name'') = ''rewrites'' THEN
                      PERFORM pg_advisory_xact_lock_shared(hashtext(''mt_gate'')); END IF; RETURN v; END';
             CREATE INDEX ON {name}(mt_gate(v))"
        ),
    )
    .map(drop)
}

/// Node 1 commits `sql` while node 2 is in the midst of `rewrite`. Neither is repeated, and both succeed.
fn beside_a_rewrite(a: &Arena, rewrite: &str, sql: &str) -> Result<()> {
    let (gate, rewriter, writer) = (a.on(2)?, a.on(2)?, a.on(1)?);
    gate.run("SELECT pg_advisory_lock(hashtext('mt_gate'))")?;
    rewriter.run("SET application_name = rewrites; SET multimaster.statement_retries = 0")?;
    let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype <> 'advisory'";
    let writer_waits = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE pid = {} AND wait_event_type = 'Lock'",
        writer.backend()?
    );
    let rewritten = while_shows(a, (2, "wait_event = 'advisory'"), &rewriter, rewrite, || {
        let (written, opened) = Arena::both(
            || writer.run(&format!("BEGIN; {sql}; COMMIT")),
            || {
                let seen = until("it waits for the rewrite", Duration::from_secs(20), || {
                    Ok((a.ask(2, waits)? != "0" || a.ask(1, &writer_waits)? != "0").then_some(()))
                });
                gate.run("SELECT pg_advisory_unlock_all()")?;
                seen
            },
        );
        opened?;
        written.map(drop).with_context(|| format!("{sql} beside {rewrite}"))
    })?;
    rewritten.map(drop).with_context(|| format!("{rewrite} beside {sql}"))
}

/// Both write the table's row in the catalog, and only one of them locks the table.
fn privileges_change_beside_a_rewrite(a: &Arena) -> Result<()> {
    gated_table(a, "mt_granted")?;
    a.run(1, "ALTER TABLE mt_granted CLUSTER ON mt_granted_pkey")?;
    for rewrite in ["VACUUM FULL mt_granted", "CLUSTER mt_granted USING mt_granted_pkey"] {
        for (change, has) in
            [("GRANT SELECT ON mt_granted TO", "t"), ("REVOKE SELECT ON mt_granted FROM", "f")]
        {
            beside_a_rewrite(a, rewrite, &format!("{change} PUBLIC"))?;
            a.expect("SELECT has_table_privilege('public', 'mt_granted', 'SELECT')", has)?;
        }
    }
    Ok(())
}

/// Its commit needs the other nodes, whose commits need its table.
fn writers_wait_for_a_cluster_that_marks(a: &Arena) -> Result<()> {
    gated_table(a, "mt_marked")?;
    for sql in ["UPDATE mt_marked SET v = 1", "GRANT SELECT ON mt_marked TO PUBLIC"] {
        a.run(1, "ALTER TABLE mt_marked SET WITHOUT CLUSTER")?;
        beside_a_rewrite(a, "CLUSTER mt_marked USING mt_marked_pkey", sql)?;
    }
    a.expect("SELECT sum(v) FROM mt_marked", "10")
}

/// The same for who makes an index valid.
fn writers_wait_for_a_repair(a: &Arena) -> Result<()> {
    gated_table(a, "mt_repaired")?;
    a.run(1, "ALTER TABLE mt_repaired CLUSTER ON mt_repaired_pkey")?;
    for rewrite in ["REINDEX TABLE mt_repaired", "CLUSTER mt_repaired"] {
        a.run(1, "UPDATE mt_repaired SET v = 0")?;
        a.on(1)?.refused("CREATE INDEX CONCURRENTLY mt_inverse ON mt_repaired((1 / v))")?;
        // The rewrite would index a deleted row, too, while somebody may see it.
        a.run(1, "TRUNCATE mt_repaired; INSERT INTO mt_repaired VALUES (1, 1)")?;
        beside_a_rewrite(a, rewrite, "UPDATE mt_repaired SET v = 2")?;
        ensure!(!a.same(&indexes("mt_repaired"))?.contains("invalid"), "invalid after {rewrite}");
        a.run(1, "DROP INDEX mt_inverse")?;
    }
    Ok(())
}
