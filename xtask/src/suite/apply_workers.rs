//! Apply workers come and go, and the receiver hands them what it cannot do: nothing is left behind, and nobody waits for ever.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, said_since, stays_out};
use super::failover::{GO_ON_WITHIN, go_on_without};
use super::load::{Plan, under_load};
use crate::server::DATABASE;
use crate::wait::{promptly, until};
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;

checks!("apply_workers":
    their_memory_ends_with_them,
    a_locked_catalog_only_delays_a_prepare,
    a_deferred_trigger_holds_up_no_generation,
    no_memory_for_one,
    a_wrong_setting_is_reloaded,
    none_is_needed_for_common_indexes,
    one_takes_over_what_lasts,
    none_is_needed_for_look_ups,
);

const KIND: &str = "backend_type = 'mtm-logrep-receiver-dynworker'";

/// A transaction of node 1 that no receiver applies itself.
fn needs_a_worker(table: &str) -> String {
    format!("INSERT INTO {table} SELECT generate_series(1, 5000); DELETE FROM {table}")
}

fn their_memory_ends_with_them(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE aw_rows(id int PRIMARY KEY)")?;
    let two = admin(a, 2)?;
    let segments = || -> Result<usize> {
        let receivers =
            "SELECT pid FROM pg_stat_activity WHERE backend_type = 'mtm-logrep-receiver'";
        let mut maps = String::new();
        for pid in two.run(receivers)?.into_iter().flatten().flatten() {
            maps += &std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
        }
        Ok(maps.matches("/PostgreSQL.").count())
    };
    let before = segments()?;
    for _ in 0..8 {
        until("a worker applies it", GO_ON_WITHIN, || {
            a.run(1, &needs_a_worker("aw_rows")).map(Some)
        })?;
        a.expect("SELECT count(*) FROM aw_rows", "0")?;
        two.run(&format!(
            "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE {KIND}"
        ))?;
    }
    let after = segments()?;
    ensure!(after <= before + 2, "the receivers have {after} segments instead of {before}");
    Ok(())
}

/// The receiver looks for the owner last of all, and waits for no lock.
fn a_locked_catalog_only_delays_a_prepare(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE aw_prepared(id serial PRIMARY KEY)")?;
    let (client, holder) = (a.on(1)?.patience(GO_ON_WITHIN), admin(a, 2)?);
    let waits =
        "SELECT count(*) FROM pg_locks WHERE relation = 'pg_authid'::regclass AND NOT granted
                  AND waitstart < clock_timestamp() - interval '50ms'";
    // After a slow transaction it leaves the next ones to workers anyway.
    for round in 0..3 {
        a.run(1, &format!("CREATE ROLE aw_owner{round} SUPERUSER"))?;
        client.run(&format!("SET ROLE aw_owner{round}"))?;
        for _ in 0..200 {
            client.run("INSERT INTO aw_prepared DEFAULT VALUES")?;
        }
        holder.run("BEGIN; LOCK pg_authid")?;
        let (prepared, waited) = Arena::both(
            || {
                client
                    .run("BEGIN; INSERT INTO aw_prepared DEFAULT VALUES; PREPARE TRANSACTION 'aw'")
            },
            || {
                let look = || Ok((holder.one(waits)? != "0").then_some(()));
                let waited = until("a worker waits for the catalog", GO_ON_WITHIN, look);
                holder.run("ROLLBACK")?;
                waited
            },
        );
        prepared?;
        waited?;
        client.run("COMMIT PREPARED 'aw'")?;
        a.run(1, &format!("DROP ROLE aw_owner{round}"))?;
    }
    a.expect("SELECT count(*) FROM aw_prepared", "603")
}

/// As with a full `/dev/shm`. The receiver needs one just when it keeps a promise itself.
fn no_memory_for_one(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE aw_small(id int PRIMARY KEY); CREATE TABLE aw_large(id int PRIMARY KEY)",
    )?;
    let three = a.cluster.node(3)?;
    let restart_with = |kind: &str| {
        three.stop()?;
        three.configure(&[("dynamic_shared_memory_type".to_owned(), kind.to_owned())])?;
        three.start()?;
        all_are_online(a)
    };
    restart_with("mmap")?;
    let directory = three.data.join("pg_dynshmem");
    let permit = |mode| std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode));
    let from = std::fs::metadata(&three.log)?.len();
    permit(0o500)?;
    let left = under_load(a, &Plan::new("aw_small", &[1, 1, 1, 1]), |_| {
        three.connect_as(DATABASE, "mtm_admin")?.run(&format!(
            "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE {KIND}"
        ))?;
        until("the others go on", GO_ON_WITHIN, || {
            a.run(1, &needs_a_worker("aw_large")).map(Some)
        })?;
        stays_out(a, 3, &["insufficient resources"])
    });
    permit(0o700)?;
    all_are_online(a)?;
    let crashes = said_since(three, from, "PANIC")?;
    restart_with("posix")?;
    ensure!(crashes == 0, "the server has crashed");
    left?.0.witness.check(a, "aw_small")
}

/// Only a process within a transaction would look at it closely.
fn a_wrong_setting_is_reloaded(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE aw_busy(id int PRIMARY KEY)")?;
    let (node, session) = (a.cluster.node(2)?, admin(a, 2)?);
    let set = |value: &str| {
        node.configure(&[("default_text_search_config".to_owned(), value.to_owned())])
    };
    let from = std::fs::metadata(&node.log)?.len();
    set("a.b.c.d")?;
    let reloaded = under_load(a, &Plan::new("aw_busy", &[1, 1]), |load| {
        (0..30).try_for_each(|_| {
            session.run("SELECT pg_reload_conf()")?;
            load.goes_on(&[1], 5, GO_ON_WITHIN)
        })
    });
    set("pg_catalog.english")?;
    all_are_online(a)?;
    admin(a, 2)?.run("SELECT pg_reload_conf()")?;
    ensure!(said_since(node, from, "PANIC")? == 0, "the server has crashed");
    reloaded?.0.witness.check(a, "aw_busy")
}

/// Nothing that may wait comes between a node's leave to prepare and its vote.
fn a_deferred_trigger_holds_up_no_generation(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE aw_called(id int); CREATE TABLE aw_gate();
         CREATE FUNCTION aw_looks() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM public.aw_gate; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER later AFTER INSERT ON aw_called INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION aw_looks();
         CREATE FUNCTION aw_call() RETURNS void LANGUAGE sql AS 'INSERT INTO aw_called VALUES (1)'",
    )?;
    let (caller, holder) = (a.on(1)?, admin(a, 2)?);
    caller.run("SET multimaster.remote_functions = aw_call")?;
    holder.run("BEGIN; LOCK aw_gate")?;
    let waits =
        "SELECT count(*) FROM pg_locks WHERE relation = 'aw_gate'::regclass AND NOT granted";
    // Either outcome will do for the call.
    let (called, went_on) = Arena::both(
        || caller.run("SELECT aw_call()"),
        move || {
            until("the trigger waits", GO_ON_WITHIN, || {
                Ok((holder.one(waits)? != "0").then_some(()))
            })?;
            a.cluster.node(3)?.kill()?;
            go_on_without(a, 3)
        },
    );
    a.cluster.node(3)?.start()?;
    all_are_online(a)?;
    went_on.with_context(|| format!("the call: {called:?}"))?;
    a.same("SELECT count(*) FROM aw_called").map(drop)
}

/// Whether node 2's receiver itself applies what node 1 `writes`. Node 3's vote is held up meanwhile.
fn is_applied_in_place(a: &Arena, writes: &str) -> Result<bool> {
    const KEEPS: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_xid IS NOT NULL
                          AND backend_type = 'mtm-logrep-receiver'";
    const PROMISED: &str = "SELECT count(*) FROM mtm.undecided WHERE waits_for_nodes = '{3}'";
    let gate = "INSERT INTO aw_vote VALUES (1)";
    let (writer, holder, one, two) = (a.by_votes(1)?, a.by_votes(3)?, admin(a, 1)?, admin(a, 2)?);
    writer.run("DELETE FROM aw_vote")?;
    writer.run(&format!("BEGIN; {writes}; {gate}"))?;
    holder.run(&format!("BEGIN; {gate}"))?;
    let (committed, keepers) = Arena::both(
        || writer.run("COMMIT"),
        || {
            let look = || Ok((one.one(PROMISED)? == "1").then_some(()));
            let keepers = promptly("node 2 has promised", GO_ON_WITHIN, look)
                .and_then(|()| Ok(two.one(KEEPS)?));
            holder.run("ROLLBACK")?;
            keepers
        },
    );
    committed?;
    Ok(keepers? == "1")
}

/// After a slow transaction the receiver leaves the next ones to workers anyway.
fn await_in_place(a: &Arena, writes: &str) -> Result<()> {
    a.run(1, "CREATE TABLE IF NOT EXISTS aw_vote(id int PRIMARY KEY)")?;
    until("the receiver applies it", GO_ON_WITHIN, || {
        Ok(is_applied_in_place(a, writes)?.then_some(()))
    })
}

/// The receiver leaves these `writes` to a worker, though it would take others just now. Else it has done something `wrong`.
fn expect_worker(a: &Arena, writes: &str, wrong: &str) -> Result<()> {
    await_in_place(a, "SELECT")?;
    ensure!(!is_applied_in_place(a, writes)?, "{wrong}");
    Ok(())
}

/// A few bytes may be seconds of work, for which all that follows from their node would wait.
fn one_takes_over_what_lasts(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE aw_kind AS ENUM ('a');
         CREATE TABLE aw_parents(id serial PRIMARY KEY); INSERT INTO aw_parents SELECT generate_series(1, 5000);
         CREATE TABLE aw_children(id int PRIMARY KEY, parent int REFERENCES aw_parents, kind aw_kind);
         INSERT INTO aw_children SELECT generate_series(1, 50000), 1;
         CREATE INDEX aw_by_parent ON aw_children(parent)",
    )?;
    let delete =
        |n| format!("DELETE FROM aw_parents WHERE id > (SELECT max(id) - {n} FROM aw_parents)");
    await_in_place(a, &delete(1))?;
    a.run(1, "DROP INDEX aw_by_parent; ALTER TABLE aw_children DROP kind")?;
    expect_worker(a, &delete(200), "the receiver has read a table 200 times")?;
    a.same("SELECT count(*) FROM aw_parents")?;
    // Its first row is found at once, which nobody knows before.
    a.run(
        1,
        "CREATE TABLE aw_keyless(n int, filling text) WITH (fillfactor = 10);
         INSERT INTO aw_keyless SELECT generate_series(1, 2500), repeat('x', 500)",
    )?;
    expect_worker(a, "DELETE FROM aw_keyless WHERE n = 1", "the receiver has begun a long scan")?;
    a.run(1, "DROP TABLE aw_children, aw_keyless").map(drop)
}

/// The planner counts all rows and all partitions. A check stops at the first row, and reads one partition of the parents.
fn none_is_needed_for_look_ups(a: &Arena) -> Result<()> {
    a.on(1)?.patience(4 * GO_ON_WITHIN).run(
        "CREATE TABLE aw_tenants(id int PRIMARY KEY); INSERT INTO aw_tenants SELECT generate_series(1, 5000);
         CREATE TABLE aw_things(tenant int REFERENCES aw_tenants, filling text) WITH (fillfactor = 10);
         INSERT INTO aw_things SELECT g % 20 + 1, repeat('x', 400) FROM generate_series(1, 12000) g;
         CREATE INDEX ON aw_things(tenant);
         CREATE TABLE aw_spread(id int PRIMARY KEY) PARTITION BY HASH (id);
         DO $$ BEGIN FOR i IN 0..63 LOOP EXECUTE format(
           'CREATE TABLE aw_spread%s PARTITION OF aw_spread FOR VALUES WITH (MODULUS 64, REMAINDER %1$s)', i); END LOOP; END $$;
         INSERT INTO aw_spread SELECT generate_series(1, 40000);
         CREATE TABLE aw_notes(id serial PRIMARY KEY, spread int REFERENCES aw_spread)",
    )?;
    a.run(2, "ANALYZE aw_things, aw_spread")?;
    await_in_place(a, "DELETE FROM aw_tenants WHERE id > (SELECT max(id) - 5 FROM aw_tenants)")?;
    await_in_place(a, "INSERT INTO aw_notes(spread) SELECT generate_series(1, 15)")?;
    // Half of a key leads to all rows of a tenant.
    a.run(
        1,
        "ALTER TABLE aw_things ADD part int; CREATE TABLE aw_parts(tenant int, id int, PRIMARY KEY (tenant, id));
         ALTER TABLE aw_things ADD FOREIGN KEY (tenant, part) REFERENCES aw_parts;
         INSERT INTO aw_parts SELECT 1, generate_series(1, 20)",
    )?;
    expect_worker(a, "DELETE FROM aw_parts", "the receiver has read a tenant's rows 20 times")?;
    // The key is in an index, but all of that is read.
    a.run(
        1,
        "CREATE TABLE aw_kinds(id int PRIMARY KEY); INSERT INTO aw_kinds SELECT generate_series(1, 340);
         CREATE TABLE aw_sorted(at int, kind int REFERENCES aw_kinds, filling text) WITH (fillfactor = 10);
         INSERT INTO aw_sorted SELECT g, g % 300 + 1, repeat('x', 400) FROM generate_series(1, 12000) g;
         CREATE INDEX ON aw_sorted(at, kind)",
    )?;
    a.run(2, "ANALYZE aw_sorted")?;
    expect_worker(
        a,
        "DELETE FROM aw_kinds WHERE id > 300",
        "the receiver has read an index 40 times",
    )?;
    a.run(1, "DROP TABLE aw_things, aw_notes, aw_spread, aw_sorted").map(drop)
}

/// Indexes as frameworks make them call nothing that a user has written.
fn none_is_needed_for_common_indexes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE aw_state AS ENUM ('new', 'done');
         CREATE TABLE aw_users(id serial PRIMARY KEY, email varchar, kind varchar, state aw_state, data jsonb,
                               is_active bool, deleted_at timestamptz);
         CREATE UNIQUE INDEX ON aw_users(lower(email)) WHERE deleted_at IS NULL;
         CREATE INDEX ON aw_users(id) WHERE kind IN ('a', 'b') AND NOT is_active OR id > 5;
         CREATE INDEX ON aw_users((data->'a'->>'b'), coalesce(kind, '')) WHERE state IN ('new', 'done');
         CREATE ROLE aw_indexer; ALTER TABLE aw_users OWNER TO aw_indexer;
         CREATE FUNCTION aw_less(int, int) RETURNS bool IMMUTABLE LEAKPROOF LANGUAGE plpgsql AS $$ BEGIN
           ASSERT inet_client_addr() IS NOT NULL OR session_user = 'aw_indexer', 'it is not confined';
           RETURN $1 < $2; END $$;
         CREATE OPERATOR <<< (FUNCTION = aw_less, LEFTARG = int, RIGHTARG = int);
         CREATE OPERATOR >>= (FUNCTION = int4ge, LEFTARG = int, RIGHTARG = int, NEGATOR = <<<);
         CREATE DOMAIN aw_bounded AS int CHECK (aw_less(VALUE, 1000000))",
    )?;
    let insert = "INSERT INTO aw_users(email, kind, state, data, is_active)
                  SELECT gen_random_uuid(), 'a', 'new', '{\"a\": {\"b\": 1}}', false FROM generate_series(1, 3)";
    await_in_place(a, insert)?;
    for index in [
        "(id) WHERE kind = 'a' AND aw_less(id, 5)",
        "(id) WHERE id <<< 5",
        "(id) WHERE id <<< ANY ('{1, 2}')",
        // The server turns these into calls of the negator.
        "(id) WHERE NOT id >>= 5",
        "(id) WHERE NOT id >>= ANY ('{1, 2}')",
        "(coalesce(id::aw_bounded, 0))",
    ] {
        a.run(1, &format!("TRUNCATE aw_users; CREATE INDEX aw_calls ON aw_users{index}"))?;
        // The first one has the catalogs to read, which is slow.
        for _ in 0..3 {
            ensure!(!is_applied_in_place(a, insert)?, "the receiver has computed {index}");
        }
        a.run(1, "DROP INDEX aw_calls")?;
    }
    await_in_place(a, insert)?;
    a.run(
        1,
        "INSERT INTO aw_users(email, state) SELECT 'M' || i, 'done' FROM generate_series(1, 500) i",
    )?;
    let by_indexes = "SET enable_seqscan = off;
        SELECT (SELECT count(*) FROM aw_users WHERE lower(email) LIKE 'm%' AND deleted_at IS NULL),
               (SELECT count(*) FROM aw_users WHERE lower(email) = 'm499' AND deleted_at IS NULL)";
    a.expect(by_indexes, "500,1")?;
    a.run(1, "DROP DOMAIN aw_bounded").map(drop)
}
