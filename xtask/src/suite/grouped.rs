//! Small transactions are committed together, with `group_commits`: none waits for another one's lock,
//! none is lost with its node, and whoever reads the WAL sees each row once.

use super::arena::Arena;
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use crate::cluster::Kind;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use mtm_logrep::announcement::KEPT_PREFIX;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

checks!("grouped":
    several_at_a_time,
    upserts_that_meet_their_rows,
    many_tables_are_decided_early,
    who_waits_waits_alone,
    none_is_lost_with_its_node,
    who_was_away_gets_all,
    none_shares_anothers_replica_mode,
);

/// So many sessions commit at the same time.
const CLIENTS: i64 = 12;

/// Runs `check` while all nodes commit transactions together.
fn grouped(a: &Arena, check: impl FnOnce() -> Result<()>) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let set = |what: &str| {
        a.ids().into_iter().try_for_each(|id| {
            a.run(id, &format!("ALTER SYSTEM {what}"))?;
            a.run(id, "SELECT pg_reload_conf()").map(drop)
        })
    };
    set("SET multimaster.group_commits = on")?;
    let result = check();
    set("RESET multimaster.group_commits")?;
    result
}

/// All clients do that at the same time, each with its number.
fn all(each: impl Fn(i64) -> Result<()> + Sync) -> Result<()> {
    let each = &each;
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CLIENTS).map(|i| scope.spawn(move || each(i))).collect();
        threads.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

fn rows(a: &Arena, table: &str) -> Result<()> {
    a.run(1, &format!("CREATE TABLE {table}(id int PRIMARY KEY, v bigint, t text)"))?;
    a.run(
        1,
        &format!("INSERT INTO {table} SELECT i, 0, NULL FROM generate_series(0, {CLIENTS} - 1) i"),
    )?;
    Ok(())
}

fn several_at_a_time(a: &Arena) -> Result<()> {
    grouped(a, || {
        rows(a, "gr_many")?;
        let rounds = 40;
        let commits = CLIENTS * rounds;
        let announced = announced_beside(a, "multimaster", rounds)?;
        ensure!(announced < commits * 9 / 10, "{announced} announcements for {commits} commits");
        // Subscribers get each transaction for itself.
        let announced = announced_beside(a, "test_decoding", rounds)?;
        ensure!(announced >= commits, "{announced} announcements beside a subscriber's slot");
        a.expect("SELECT sum(v) FROM gr_many", &(commits * 2).to_string())
    })
}

/// How many announcements the WAL has after all clients have committed so often, while there is a slot
/// with this output plugin.
fn announced_beside(a: &Arena, plugin: &str, rounds: i64) -> Result<i64> {
    let update = |i| {
        // Whoever commits something large does so alone.
        let text = if i == 0 { "repeat(md5(v::text), 2000)" } else { "v::text" };
        format!("UPDATE gr_many SET v = v + 1, t = {text} WHERE id = {i}")
    };
    let found = decoded(a, plugin, rounds, update)?;
    ensure!(found.updates == CLIENTS * rounds, "the WAL has {} updates", found.updates);
    Ok(found.announced)
}

/// What the WAL has.
struct Decoded {
    announced: i64,
    /// Announcements that a crash would leave prepared.
    kept: i64,
    updates: i64,
}

/// Each client commits its `statement` so often, while there is a slot with this output plugin.
fn decoded(
    a: &Arena,
    plugin: &str,
    rounds: i64,
    statement: impl Fn(i64) -> String + Sync,
) -> Result<Decoded> {
    a.run(1, &format!("SELECT pg_create_logical_replication_slot('suite_groups', '{plugin}')"))?;
    let result = all(|i| {
        let session = a.on(1)?;
        Ok((0..rounds).try_for_each(|_| session.run(&statement(i)).map(drop))?)
    });
    // Decoding reads what is durable, which the last commit record need not be.
    a.run(1, "SELECT pg_logical_emit_message(true, 'a check', '')")?;
    let counts = format!(
        "SELECT pg_copy_logical_replication_slot('suite_groups', 'suite_read', false, 'test_decoding');
         CREATE TEMP TABLE seen AS SELECT data FROM pg_logical_slot_peek_binary_changes('suite_read', NULL, NULL);
         SELECT count(*) FILTER (WHERE data LIKE 'message: transactional: 0 prefix: mtm,%'),
                count(*) FILTER (WHERE data LIKE 'message: % prefix: {KEPT_PREFIX},%'),
                count(*) FILTER (WHERE data LIKE 'table public.gr_%: UPDATE:%') FROM seen"
    );
    let counts = a.ask(1, &counts);
    a.run(
        1,
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
         WHERE slot_name IN ('suite_groups', 'suite_read')",
    )?;
    result?;
    let counts = counts?.split(',').map(str::parse).collect::<Result<Vec<i64>, _>>()?;
    let [announced, kept, updates] = counts.try_into().ok().context("three numbers")?;
    Ok(Decoded { announced, kept, updates })
}

/// No row is inserted on trial then. [`who_was_away_gets_all`] has those that are.
fn upserts_that_meet_their_rows(a: &Arena) -> Result<()> {
    grouped(a, || {
        rows(a, "gr_met")?;
        let upsert = |i| {
            format!(
                "INSERT INTO gr_met VALUES ({i}, 0) ON CONFLICT (id) DO UPDATE SET v = gr_met.v + 1"
            )
        };
        let (rounds, commits) = (40, CLIENTS * 40);
        let Decoded { announced, updates, .. } = decoded(a, "multimaster", rounds, upsert)?;
        ensure!(updates == commits, "the WAL has {updates} updates");
        ensure!(announced < commits * 9 / 10, "{announced} announcements for {commits} commits");
        a.expect("SELECT sum(v) FROM gr_met", &commits.to_string())
    })
}

/// Seven tables with serial keys are fourteen locks. Alone such a transaction is decided early, too.
fn many_tables_are_decided_early(a: &Arena) -> Result<()> {
    grouped(a, || {
        let each = |sql: &str| (0..7).map(|i| sql.replace('#', &i.to_string())).collect::<String>();
        a.run(1, &each("CREATE TABLE gr_wide#(id serial PRIMARY KEY);"))?;
        let inserts = each("INSERT INTO gr_wide# DEFAULT VALUES;");
        let Decoded { announced, kept, .. } = decoded(a, "multimaster", 40, |_| inserts.clone())?;
        ensure!(kept == announced, "{kept} of {announced} announcements were decided early");
        a.expect("SELECT count(*) FROM gr_wide6", &(CLIENTS * 40).to_string())
    })
}

/// A row is locked on another node: the commit that needs it waits, those beside it do not.
fn who_waits_waits_alone(a: &Arena) -> Result<()> {
    grouped(a, || {
        rows(a, "gr_wait")?;
        let holder = a.by_votes(2)?;
        holder.run("BEGIN; UPDATE gr_wait SET v = -1 WHERE id = 0")?;
        let (others, released) = (AtomicU64::new(0), AtomicBool::new(false));
        all(|i| {
            let session = a.on(1)?.patience(GO_ON_WITHIN);
            let rounds = if i == 0 { 1 } else { 20 };
            for _ in 0..rounds {
                session.run(&format!("UPDATE gr_wait SET v = v + 1 WHERE id = {i}"))?;
            }
            if i == 0 {
                ensure!(released.load(Ordering::SeqCst), "it did not wait for the lock");
                return Ok(());
            }
            if others.fetch_add(1, Ordering::SeqCst) + 2 == CLIENTS.cast_unsigned() {
                released.store(true, Ordering::SeqCst);
                holder.run("ROLLBACK")?;
            }
            Ok(())
        })?;
        a.expect("SELECT sum(v) FROM gr_wait", &((CLIENTS - 1) * 20 + 1).to_string())
    })
}

/// What was acknowledged is there, and nothing twice, when the node dies in the middle of it.
fn none_is_lost_with_its_node(a: &Arena) -> Result<()> {
    grouped(a, || {
        rows(a, "gr_lost")?;
        let acknowledged: Vec<AtomicU64> = (0..CLIENTS).map(|_| AtomicU64::new(0)).collect();
        let enough = || acknowledged[1..].iter().all(|n| n.load(Ordering::SeqCst) >= 10);
        all(|i| {
            if i == 0 {
                let written =
                    until("clients have written", GO_ON_WITHIN, || Ok(enough().then_some(())));
                // Whatever happened: the others write until it is gone.
                a.cluster.node(3)?.kill()?;
                return written;
            }
            let session = a.on(3)?;
            let sql = format!("UPDATE gr_lost SET v = v + 1 WHERE id = {i}");
            while session.run(&sql).is_ok() {
                acknowledged[i as usize].fetch_add(1, Ordering::SeqCst);
            }
            Ok(())
        })?;
        a.cluster.node(3)?.start()?;
        all_online(a)?;
        until("all nodes have the same", GO_ON_WITHIN, || {
            a.same("SELECT * FROM gr_lost ORDER BY id").map(Some)
        })?;
        for i in 1..CLIENTS {
            let known = acknowledged[i as usize].load(Ordering::SeqCst);
            let found: u64 = a.ask(1, &format!("SELECT v FROM gr_lost WHERE id = {i}"))?.parse()?;
            let may = known..=known + 1;
            ensure!(may.contains(&found), "client {i}: {known} acknowledged, {found} there");
        }
        Ok(())
    })
}

/// A node that was away reads from the WAL what was committed together: also rows that were inserted on trial,
/// and long values, whose parts lie among the changes of others there.
fn who_was_away_gets_all(a: &Arena) -> Result<()> {
    grouped(a, || {
        a.run(
            1,
            "CREATE TABLE gr_away(id uuid PRIMARY KEY, v int, t text);
             ALTER TABLE gr_away ALTER t SET STORAGE EXTERNAL;
             CREATE FUNCTION gr_slowly(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
               AS $$ BEGIN PERFORM pg_sleep(0.002); RETURN $1; END $$;
             -- A row on trial is confirmed when the indexes have it.
             CREATE INDEX ON gr_away(gr_slowly(v)) WHERE t IS NULL",
        )?;
        a.cluster.node(3)?.kill()?;
        let committed = all(|i| {
            let session = a.on(1)?.patience(GO_ON_WITHIN);
            // What is announced before node 1 has noticed the loss is rolled back.
            until("node 3 is left out", GO_ON_WITHIN, || {
                let two =
                    "SELECT status = 'online' AND NOT 3 = ANY (gen_members) FROM mtm.status()";
                Ok((session.one(two)? == "t").then_some(()))
            })?;
            for round in 0..40 {
                let sql = match i % 3 {
                    0 => format!("VALUES (gen_random_uuid(), {round}) ON CONFLICT (id) DO NOTHING"),
                    1 => format!(
                        "VALUES (gen_random_uuid(), {round}, repeat(md5(random()::text), 100))"
                    ),
                    _ => format!("VALUES (md5('{i} {round}')::uuid, {round}, 'short')"),
                };
                session.run(&format!("INSERT INTO gr_away {sql}"))?;
                if i % 3 == 2 {
                    session
                        .run(&format!("DELETE FROM gr_away WHERE id = md5('{i} {round}')::uuid"))?;
                }
            }
            Ok(())
        });
        a.cluster.node(3)?.start()?;
        committed?;
        all_online(a)?;
        until("all nodes have the same", GO_ON_WITHIN, || {
            a.same("SELECT count(*), md5(string_agg(gr_away::text, '' ORDER BY id)) FROM gr_away")
                .map(Some)
        })?;
        a.expect("SELECT count(*) FROM gr_away WHERE t IS NULL", "160")
    })
}

/// Peers check no keys for who loads data so. The parent that they lack stands for one that is deleted there meanwhile.
fn none_shares_anothers_replica_mode(a: &Arena) -> Result<()> {
    grouped(a, || {
        rows(a, "gr_loaded")?;
        a.run(1, "CREATE TABLE gr_parent(k int PRIMARY KEY); CREATE TABLE gr_child(k int REFERENCES gr_parent)")?;
        super::failing::admin(a, 1)?.run("INSERT INTO gr_parent VALUES (1)")?;
        let refused = all(|i| {
            let session = a.on(1)?;
            if i == 0 {
                return (0..20).try_for_each(|_| {
                    session.refused("INSERT INTO gr_child VALUES (1)").map(drop)
                });
            }
            session.run("SET session_replication_role = replica")?;
            let load = format!("UPDATE gr_loaded SET v = v + 1 WHERE id = {i}");
            Ok((0..100).try_for_each(|_| session.run(&load).map(drop))?)
        });
        a.run(1, "DROP TABLE gr_child, gr_parent")?;
        refused
    })
}
