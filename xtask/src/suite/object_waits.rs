//! A schema change waits for another node's change of the same object, also where that is no table. Nobody gets 40001.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, during};
use super::failing::admin;
use super::on_the_side::owner;
use super::row_waits::{table, while_waits};
use super::value_waits::{follows, passes};
use crate::cluster::Kind;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("object_waits":
    refreshes_follow_each_other,
    changes_of_an_object_follow_each_other,
    an_altered_index_is_waited_for,
    an_index_is_altered_behind_its_table,
    who_has_the_table_alters_the_index_first,
    an_altered_index_leaves_its_table_unlocked,
    nobody_is_refused_for_a_row_of_a_catalog,
    a_long_migration_keeps_its_names,
    other_objects_are_free,
    only_an_owner_keeps_others_waiting,
    lock_table_needs_a_transaction_first,
    a_name_is_asked_for_behind_its_table,
    an_old_snapshot_finds_a_refreshed_view_full,
    what_a_statement_locks_besides,
    a_dropped_partition_leaves_its_parents_keys_alone,
    a_detach_that_was_canceled,
    one_locker_of_a_deadlock_goes_on,
    a_locker_finds_the_grant_that_it_has_waited_for,
    a_renamed_schema_locks_all_that_is_written_by_its_name,
    an_index_to_cluster_on_is_waited_for,
    altered_statistics_and_their_columns_wait_for_each_other,
    what_comes_to_depend_on_an_extension_is_locked,
    a_publication_and_its_member_are_dropped_in_turn,
    indexes_of_a_table_are_locked_in_turn,
);

fn refreshes_follow_each_other(a: &Arena) -> Result<()> {
    table(a, "ow_base")?;
    a.run(
        1,
        "CREATE MATERIALIZED VIEW ow_view AS TABLE ow_base; CREATE UNIQUE INDEX ON ow_view(id)",
    )?;
    let [whole, beside] =
        ["", "CONCURRENTLY"].map(|how| format!("REFRESH MATERIALIZED VIEW {how} ow_view"));
    for (first, second) in
        [(&whole, &whole), (&whole, &beside), (&beside, &whole), (&beside, &beside)]
    {
        a.run(3, "UPDATE ow_base SET v = v + 1")?;
        follows(a, first, second)?;
    }
    let one = a.on(1)?;
    one.run(&format!("BEGIN; UPDATE ow_base SET v = 0; {beside}"))?;
    a.expect("SELECT count(*), sum(v) FROM ow_view", "10,40")
}

fn changes_of_an_object_follow_each_other(a: &Arena) -> Result<()> {
    table(a, "ow_noted")?;
    let anew = "DROP FUNCTION IF EXISTS ow_f; CREATE FUNCTION ow_f(int) RETURNS int RETURN 1";
    a.run(1, &format!("CREATE TYPE ow_kind AS ENUM ('a'); CREATE SCHEMA ow_gone; {anew}"))?;
    a.run(
        1,
        "CREATE TRIGGER idle BEFORE UPDATE ON ow_noted FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
         CREATE POLICY open ON ow_noted USING (true); CREATE RULE told AS ON DELETE TO ow_noted DO ALSO NOTIFY ow_noted;
         CREATE DOMAIN ow_count AS int CONSTRAINT positive CHECK (VALUE > 0)",
    )?;
    for both in [
        "COMMENT ON TRIGGER idle ON ow_noted IS 'noted'",
        "COMMENT ON POLICY open ON ow_noted IS 'noted'",
        "COMMENT ON RULE told ON ow_noted IS 'noted'",
        "COMMENT ON CONSTRAINT ow_noted_pkey ON ow_noted IS 'noted'",
        "COMMENT ON CONSTRAINT positive ON DOMAIN ow_count IS 'noted'",
        "ALTER TYPE ow_kind ADD VALUE IF NOT EXISTS 'b'",
        "COMMENT ON COLUMN ow_noted.v IS 'noted'",
        "COMMENT ON FUNCTION ow_f IS 'noted'",
        "ALTER INDEX ow_noted_pkey SET (fillfactor = 50)",
        anew,
    ] {
        follows(a, both, both)?;
    }
    follows(
        a,
        "COMMENT ON CONSTRAINT positive ON DOMAIN ow_count IS 'last'",
        "ALTER DOMAIN ow_count DROP CONSTRAINT positive",
    )?;
    follows(a, "CREATE VIEW ow_gone.v AS SELECT", "DROP SCHEMA ow_gone CASCADE")?;
    a.expect("SELECT enum_last(NULL::ow_kind), ow_f(0), to_regnamespace('ow_gone')", "b,1,~")
}

const INDEX_CHANGES: [&str; 4] = [
    "ALTER INDEX ow_indexed_v RENAME TO ow_indexed_w; ALTER INDEX ow_indexed_w RENAME TO ow_indexed_v",
    "ALTER INDEX ow_indexed_v SET (fillfactor = 50)",
    "ALTER INDEX ow_indexed_v NO DEPENDS ON EXTENSION plpgsql",
    "COMMENT ON INDEX ow_indexed_v IS 'noted'",
];

const INDEXED: &str = "DROP TABLE IF EXISTS ow_indexed; CREATE TABLE ow_indexed(v int);
    CREATE INDEX ow_indexed_v ON ow_indexed(v)";

fn an_altered_index_is_waited_for(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    for change in INDEX_CHANGES {
        for sql in [
            "TRUNCATE ow_indexed",
            "ALTER TABLE ow_indexed ALTER v TYPE bigint",
            "DROP TABLE ow_indexed",
            "DROP INDEX CONCURRENTLY ow_indexed_v",
        ] {
            one.run(INDEXED)?;
            one.run(&format!("BEGIN; {change}"))?;
            let ended = while_waits(a, 2, &two, sql, || Ok(one.run("COMMIT").map(drop)?));
            ended.and_then(|rows| Ok(rows?)).with_context(|| format!("{sql} behind {change}"))?;
        }
    }
    Ok(())
}

fn an_altered_index_leaves_its_table_unlocked(a: &Arena) -> Result<()> {
    let one = a.on(1)?;
    one.run(INDEXED)?;
    for change in INDEX_CHANGES {
        one.run(&format!("BEGIN; {change}"))?;
        // That one has proxies for the table, which those of its node pass only after a wait.
        let nowait = if change.contains("DEPENDS") { "" } else { "NOWAIT" };
        let lock =
            format!("BEGIN; SET LOCAL lock_timeout = '5s'; LOCK ow_indexed {nowait}; COMMIT");
        a.run(1, &lock).context(change)?;
        one.run("COMMIT")?;
    }
    Ok(())
}

fn who_has_the_table_alters_the_index_first(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(INDEXED)?;
    for change in INDEX_CHANGES {
        one.run("BEGIN; TRUNCATE ow_indexed")?;
        let goes_on = || Ok(one.run(&format!("{change}; COMMIT")).map(drop)?);
        while_waits(a, 2, &two, change, goes_on).context(change)??;
    }
    Ok(())
}

/// Somebody has the table on one node, as VACUUM FULL does, and goes on to its indexes. The change waits for him on its own
/// node, or where it is applied.
fn an_index_is_altered_behind_its_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, INDEXED)?;
    for node in [1, 2] {
        let holder = admin(a, node)?;
        for change in INDEX_CHANGES {
            holder.run("SET lock_timeout = '500ms'; BEGIN; LOCK ow_indexed")?;
            during(a, 1, change, || {
                comes_true(a, node, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")?;
                let rebuilt = holder.run("REINDEX TABLE ow_indexed");
                holder.run("ROLLBACK")?;
                rebuilt.map(drop).with_context(|| format!("{change}, on node {node}"))
            })??;
        }
    }
    Ok(())
}

/// One server waits, too, and then says "tuple concurrently updated" or 23505.
fn nobody_is_refused_for_a_row_of_a_catalog(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "ow_granted")?;
    let replace = "CREATE OR REPLACE FUNCTION ow_g(x int, OUT int) RETURN 1";
    let grant = "GRANT SELECT ON ow_granted TO ow_role";
    for both in [
        "DO 'BEGIN CREATE ROLE ow_role; EXCEPTION WHEN duplicate_object THEN END'",
        "ALTER ROLE ow_role CONNECTION LIMIT 3",
        "ALTER ROLE ow_role SET work_mem = '1MB'",
        "GRANT pg_monitor TO ow_role",
        "ALTER DEFAULT PRIVILEGES FOR ROLE ow_role GRANT SELECT ON TABLES TO PUBLIC",
        replace,
        replace,
        "ALTER FUNCTION ow_g STABLE",
        "ALTER FUNCTION ow_g OWNER TO ow_role",
        "CREATE OR REPLACE VIEW ow_new AS SELECT 1",
        "CREATE INDEX IF NOT EXISTS ow_index ON ow_granted(v)",
        "CREATE STATISTICS IF NOT EXISTS ow_statistics ON id, v FROM ow_granted",
        "ALTER STATISTICS ow_statistics SET STATISTICS 5",
        grant,
    ] {
        follows(a, both, both)?;
    }
    follows(a, grant, "ALTER TABLE ow_granted ADD w int")?;
    follows(a, "ALTER TABLE ow_granted DROP w", grant)?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let revoke = "REVOKE SELECT ON ow_granted FROM ow_role";
    for first in [grant, revoke] {
        for second in [grant, revoke, "ALTER TABLE ow_granted ALTER v SET DEFAULT 1"] {
            one.run(&format!("BEGIN; {first}"))?;
            let goes_on = || {
                Ok(one.run("ALTER TABLE ow_granted ENABLE ROW LEVEL SECURITY; COMMIT").map(drop)?)
            };
            while_waits(a, 2, &two, second, goes_on)??;
        }
    }
    follows(
        a,
        "ALTER TABLE ow_granted RENAME TO ow_renamed",
        "CREATE TABLE IF NOT EXISTS ow_renamed()",
    )?;
    a.run(1, "DROP OWNED BY ow_role")?;
    follows(a, "DROP ROLE ow_role", "DROP ROLE IF EXISTS ow_role")
}

fn a_long_migration_keeps_its_names(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "ow_filled")?;
    let create = "CREATE TABLE IF NOT EXISTS ow_late(id int PRIMARY KEY)";
    follows(a, &format!("INSERT INTO ow_filled SELECT generate_series(11, 200); {create}"), create)
}

fn other_objects_are_free(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SCHEMA ow_shared")?;
    let sessions = [a.on(1)?, a.on(2)?];
    for _made_then_replaced in 0..2 {
        for (session, of) in sessions.iter().zip(["int", "text"]) {
            session.run(&format!(
                "BEGIN; SET LOCAL lock_timeout = '1s'; CREATE OR REPLACE FUNCTION ow_shared.f({of}) RETURNS int RETURN 1;
                 CREATE OR REPLACE FUNCTION pg_temp.f() RETURNS int RETURN 1"
            ))?;
        }
        sessions.iter().try_for_each(|session| session.run("COMMIT").map(drop))?;
    }
    Ok(())
}

/// His GRANT ends with a warning.
fn only_an_owner_keeps_others_waiting(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (stranger, two) = (owner(a, "ow_stranger")?, a.on(2)?);
    two.run("CREATE FUNCTION public.ow_theirs() RETURNS int RETURN 1")?;
    stranger.run("BEGIN; GRANT ALL ON FUNCTION public.ow_theirs TO PUBLIC")?;
    two.run(
        "BEGIN; SET LOCAL lock_timeout = '1s'; COMMENT ON FUNCTION public.ow_theirs IS 'mine'",
    )?;
    Ok(())
}

fn lock_table_needs_a_transaction_first(a: &Arena) -> Result<()> {
    table(a, "ow_locked")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    // It takes no snapshot.
    one.run("BEGIN; LOCK ow_locked; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; COMMIT")?;
    one.run("BEGIN; TABLE ow_locked")?;
    for (sql, state) in [
        ("LOCK ow_locked NOWAIT", "25P01"),
        ("LOCK ow_locked NOWAIT; SELECT", "55P03"),
        ("DO 'BEGIN LOCK ow_locked NOWAIT; END'", "55P03"),
    ] {
        let outcome = two.run(sql);
        ensure!(outcome.as_ref().is_err_and(|error| error.state == state), "{sql}: {outcome:?}");
    }
    Ok(())
}

/// Or whom it waits for would wait for the name.
fn a_name_is_asked_for_behind_its_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ow_parted(id int PRIMARY KEY, v int) PARTITION BY LIST (id)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for create in [
        "CREATE TABLE IF NOT EXISTS ow_part PARTITION OF ow_parted DEFAULT",
        "CREATE INDEX IF NOT EXISTS ow_parted_v ON ow_parted(v)",
    ] {
        one.run("BEGIN; DELETE FROM ow_parted")?;
        while_waits(a, 2, &two, create, || {
            Ok(one.run(&format!("{create}; COMMIT")).map(drop)?)
        })??;
    }
    Ok(())
}

fn an_old_snapshot_finds_a_refreshed_view_full(a: &Arena) -> Result<()> {
    table(a, "ow_source")?;
    a.run(
        1,
        "CREATE MATERIALIZED VIEW ow_full AS TABLE ow_source; CREATE UNIQUE INDEX ON ow_full(id)",
    )?;
    let (reader, refresh) = (a.on(2)?, "REFRESH MATERIALIZED VIEW ow_full");
    for (rows, count) in [("11, 11", "11"), ("12, 3000", "3000")] {
        reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE ow_source")?;
        a.run(1, &format!("INSERT INTO ow_source SELECT generate_series({rows}), 0; {refresh}"))?;
        let found = reader.one("SELECT count(*) FROM ow_full")?;
        ensure!(found == count, "{found} of {count} rows");
        reader.run("COMMIT")?;
    }
    let again = "UPDATE ow_source SET v = v + 1; REFRESH MATERIALIZED VIEW CONCURRENTLY ow_full";
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE ow_source")?;
    a.run(1, &format!("{refresh}; {again}; {again}"))?;
    let found = reader.one("SELECT count(*) || ' ' || sum(v) FROM ow_full")?;
    ensure!(found == "3000 0", "rows of later refreshes: {found}");
    a.expect("SELECT count(*), sum(v) FROM ow_full", "3000,6000")
}

/// Each second statement waits at once, and has nothing that the first one's commit needs.
fn what_a_statement_locks_besides(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ow_t(id int GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, v int, c int);
         CREATE VIEW ow_v AS TABLE ow_t; CREATE VIEW ow_w AS SELECT FROM ow_v;
         CREATE TABLE ow_p(id int PRIMARY KEY, t int REFERENCES ow_t) PARTITION BY LIST (id);
         CREATE TABLE ow_p1(id int PRIMARY KEY, t int REFERENCES ow_t); CREATE TABLE ow_r(p int REFERENCES ow_p)",
    )?;
    let statistics = "CREATE STATISTICS IF NOT EXISTS ow_s ON id, v FROM ow_t";
    for (first, second) in [
        ("TRUNCATE ow_t RESTART IDENTITY CASCADE", "SELECT nextval('ow_t_id_seq')"),
        ("ALTER TABLE ow_t ALTER id RESTART", "SELECT nextval('ow_t_id_seq')"),
        ("REINDEX INDEX ow_t_pkey", "DELETE FROM ow_t"),
        ("ALTER TABLE ow_t DROP c CASCADE; CREATE VIEW ow_w AS SELECT", "TABLE ow_w"),
        (statistics, statistics),
        ("CREATE TABLE ow_c1() INHERITS (ow_t)", "CREATE TABLE ow_c2() INHERITS (ow_t)"),
        ("ALTER TABLE ow_p ATTACH PARTITION ow_p1 DEFAULT", "TABLE ow_t"),
        ("CREATE INDEX ow_i ON ONLY ow_p(t); CREATE INDEX ow_i1 ON ow_p1(t)", "DELETE FROM ow_p"),
        ("DELETE FROM ow_p1 WHERE t = 1", "ALTER INDEX ow_i ATTACH PARTITION ow_i1"),
        ("ALTER TABLE ow_p DETACH PARTITION ow_p1", "TABLE ow_r"),
    ] {
        follows(a, first, second)?;
    }
    Ok(())
}

fn a_dropped_partition_leaves_its_parents_keys_alone(a: &Arena) -> Result<()> {
    table(a, "ow_account")?;
    a.run(
        1,
        "CREATE TABLE ow_log(id int PRIMARY KEY REFERENCES ow_account) PARTITION BY LIST (id)",
    )?;
    a.run(1, "CREATE TABLE ow_old PARTITION OF ow_log DEFAULT")?;
    let reader = a.on(2)?;
    reader.run("BEGIN; TABLE ow_account")?;
    a.run(1, "SET lock_timeout = '2s'; DROP TABLE ow_old").map(drop)
}

fn a_detach_that_was_canceled(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ow_whole(id int PRIMARY KEY) PARTITION BY LIST (id)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let (detach, backend) = ("ALTER TABLE ow_whole DETACH PARTITION ow_half", one.backend()?);
    for (first, second) in
        [("DROP TABLE ow_half", "TABLE ow_whole"), (&format!("{detach} FINALIZE"), "TABLE ow_half")]
    {
        one.run("CREATE TABLE ow_half PARTITION OF ow_whole FOR VALUES IN (1)")?;
        two.run("BEGIN; TABLE ow_whole")?;
        let cancel = || {
            let pending =
                "SELECT inhdetachpending FROM pg_inherits WHERE inhrelid = 'ow_half'::regclass";
            until("its first step is done", Duration::from_secs(20), || {
                Ok((a.ask(1, pending)? == "t").then_some(()))
            })?;
            a.run(1, &format!("SELECT pg_cancel_backend({backend})")).map(drop)
        };
        let outcome = while_waits(a, 1, &one, &format!("{detach} CONCURRENTLY"), cancel)?;
        ensure!(outcome.is_err(), "it has not waited for the reader");
        two.run("COMMIT")?;
        follows(a, first, second)?;
    }
    Ok(())
}

fn one_locker_of_a_deadlock_goes_on(a: &Arena) -> Result<()> {
    table(a, "ow_both")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for _ in 0..5 {
        two.run("SET deadlock_timeout = 30; BEGIN; LOCK ow_both IN SHARE UPDATE EXCLUSIVE MODE")?;
        one.run("SET deadlock_timeout = 30; BEGIN; DELETE FROM ow_both")?;
        let mut other = Ok(Vec::new());
        let outcome = while_waits(a, 1, &one, "LOCK ow_both", || {
            other = two.run("TRUNCATE ow_both");
            Ok(two.run("ROLLBACK").map(drop)?)
        })?;
        ensure!(outcome.is_ok() != other.is_ok(), "{outcome:?} and {other:?}");
        one.run("ROLLBACK")?;
    }
    Ok(())
}

/// Its own node frees it before the others have committed it, and there it has no lock on the table.
fn a_locker_finds_the_grant_that_it_has_waited_for(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "ow_raced")?;
    (0..30).try_for_each(|_| {
        follows(
            a,
            "GRANT SELECT ON ow_raced TO PUBLIC",
            "ALTER TABLE ow_raced ENABLE ROW LEVEL SECURITY",
        )
    })
}

/// One server locks nothing for it.
fn a_renamed_schema_locks_all_that_is_written_by_its_name(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE SCHEMA ow_named; CREATE SEQUENCE ow_named.next; CREATE MATERIALIZED VIEW ow_named.kept AS SELECT 1;
         CREATE TYPE ow_named.kind AS ENUM ('a'); CREATE TABLE ow_outside(id serial PRIMARY KEY, kind ow_named.kind)",
    )?;
    let rename = "ALTER SCHEMA ow_named RENAME TO ow_away; ALTER SCHEMA ow_away RENAME TO ow_named";
    for write in [
        "SELECT setval('ow_named.next', 100)",
        "REFRESH MATERIALIZED VIEW ow_named.kept",
        "INSERT INTO ow_outside(kind) VALUES ('a')",
    ] {
        follows(a, write, rename)?;
        follows(a, rename, write)?;
    }
    Ok(())
}

fn an_index_to_cluster_on_is_waited_for(a: &Arena) -> Result<()> {
    let (one, two, cluster) =
        (a.on(1)?, a.on(2)?, "ALTER TABLE ow_indexed CLUSTER ON ow_indexed_v");
    for change in INDEX_CHANGES {
        for (first, second) in [(change, cluster), (cluster, change)] {
            one.run(INDEXED)?;
            follows(a, first, second)?;
        }
    }
    // It has nothing of the index while it waits for the table.
    one.run("BEGIN; COMMENT ON TABLE ow_indexed IS 'noted'")?;
    let goes_on = || Ok(one.run("COMMENT ON INDEX ow_indexed_v IS 'first'; COMMIT").map(drop)?);
    Ok(while_waits(a, 2, &two, cluster, goes_on)?.map(drop)?)
}

/// One server waits, too, and then may say "tuple concurrently updated".
fn altered_statistics_and_their_columns_wait_for_each_other(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let anew = "DROP TABLE IF EXISTS ow_studied; CREATE TABLE ow_studied(a int, b int);
        CREATE STATISTICS ow_study ON a, b FROM ow_studied";
    let retype = "ALTER TABLE ow_studied ALTER b TYPE bigint";
    for change in [
        "ALTER STATISTICS ow_study SET STATISTICS 5",
        "ALTER STATISTICS ow_study RENAME TO ow_survey",
        "ALTER STATISTICS ow_study OWNER TO pg_monitor",
        "COMMENT ON STATISTICS ow_study IS 'noted'",
    ] {
        for (first, second) in [
            (change, "ALTER TABLE ow_studied DROP b"),
            (change, "DROP TABLE ow_studied"),
            (change, retype),
            (retype, change),
        ] {
            a.run(3, anew)?;
            follows(a, first, second)?;
        }
    }
    Ok(())
}

fn what_comes_to_depend_on_an_extension_is_locked(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ow_tied(id serial PRIMARY KEY); CREATE MATERIALIZED VIEW ow_tied_view AS SELECT 1;
         CREATE FUNCTION ow_tied() RETURNS int RETURN 1;
         CREATE TRIGGER idle BEFORE UPDATE ON ow_tied FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    )?;
    for (object, other) in [
        ("TRIGGER idle ON public.ow_tied", "COMMENT ON TRIGGER idle ON ow_tied IS 'noted'"),
        ("FUNCTION ow_tied", "COMMENT ON FUNCTION ow_tied IS 'noted'"),
        ("MATERIALIZED VIEW ow_tied_view", "TABLE ow_tied_view"),
        ("INDEX ow_tied_pkey", "TABLE ow_tied; INSERT INTO ow_tied DEFAULT VALUES"),
    ] {
        follows(a, &format!("ALTER {object} DEPENDS ON EXTENSION plpgsql"), other)?;
        follows(a, other, &format!("ALTER {object} NO DEPENDS ON EXTENSION plpgsql"))?;
    }
    Ok(())
}

fn a_publication_and_its_member_are_dropped_in_turn(a: &Arena) -> Result<()> {
    let anew = "CREATE SCHEMA ow_members; CREATE TABLE ow_member(id int PRIMARY KEY); CREATE TABLE ow_fellow();
        CREATE PUBLICATION ow_published FOR TABLE ow_member WHERE (id > 0), ow_fellow, TABLES IN SCHEMA ow_members";
    let rest = "DROP PUBLICATION IF EXISTS ow_published; DROP SCHEMA IF EXISTS ow_members;
        DROP TABLE IF EXISTS ow_member, ow_fellow";
    let (publication, table) = ("DROP PUBLICATION ow_published", "DROP TABLE ow_member");
    for member in [table, "DROP SCHEMA ow_members"] {
        for (first, second) in [(publication, member), (member, publication)] {
            a.run(3, anew)?;
            follows(a, first, second)?;
            a.run(3, rest)?;
        }
    }
    a.run(3, anew)?;
    passes(a, table, "DROP TABLE ow_fellow")?;
    a.run(3, rest).map(drop)
}

/// Both have waited for the table, and come to it in the same moment.
fn indexes_of_a_table_are_locked_in_turn(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, &format!("{INDEXED}; CREATE INDEX ow_indexed_w ON ow_indexed(v)"))?;
    let (one, two, holder) = (a.on(1)?, a.on(2)?, a.on(3)?);
    for change in ["SET TABLESPACE pg_default", "NO DEPENDS ON EXTENSION plpgsql"] {
        let [first, second] = ["v", "w"]
            .map(|index| format!("BEGIN; ALTER INDEX ow_indexed_{index} {change}; COMMIT"));
        holder.run("BEGIN; LOCK ow_indexed")?;
        while_waits(a, 1, &one, &first, || {
            let ended = while_waits(a, 2, &two, &second, || Ok(holder.run("COMMIT").map(drop)?));
            Ok(ended?.map(drop)?)
        })??;
    }
    Ok(())
}
