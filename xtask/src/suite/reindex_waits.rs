//! REINDEX acts on one node, and makes no circles with other nodes' work that one server would not have.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, writer};
use crate::cluster::Kind;
use crate::session::Session;
use anyhow::{Context, Result};
use std::time::{Duration, Instant};

checks!("reindex_waits":
    a_reader_that_it_waits_for_commits_beside_a_writer_behind_it,
    a_concurrent_one_goes_before_the_end_of_a_drop,
);

/// Runs each statement in its session as soon as the query beside the one before says yes on its node; then `last`.
fn in_turn(
    a: &Arena,
    steps: &[(&Session, &str, usize, &str)],
    last: impl FnOnce() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        let begun = steps.iter().try_for_each(|&(session, sql, node, shows)| {
            running.push(scope.spawn(move || session.run(sql).context(sql.to_owned())));
            comes_true(a, node, shows)
        });
        // Also if that failed: the statements are to end.
        let ended = last();
        running.into_iter().try_for_each(|one| one.join().expect("no panic").map(drop))?;
        begun.and(ended)
    })
}

/// Whether somebody has waited for such a lock of a relation for a while.
fn is_wanted(relation: &str, mode: &str) -> String {
    format!(
        "SELECT count(*) > 0 FROM pg_locks WHERE relation = '{relation}'::regclass AND mode = '{mode}Lock'
         AND waitstart < clock_timestamp() - interval '100 ms'"
    )
}

/// The writer's transaction waits for the reader's there, but that one needs nothing of the writer's.
fn a_reader_that_it_waits_for_commits_beside_a_writer_behind_it(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ri_read(id int PRIMARY KEY); CREATE TABLE ri_log(id int PRIMARY KEY)")?;
    let attempt = |id: u32| {
        // It keeps the reader's commit undecided.
        let holder = a.by_votes(3)?;
        holder.run("BEGIN; LOCK ri_log")?;
        let reader = writer(
            a,
            2,
            &format!("SELECT FROM ri_read WHERE id = 0; INSERT INTO ri_log VALUES ({id})"),
        )?;
        let other = writer(a, 1, &format!("INSERT INTO ri_read VALUES ({id})"))?;
        let steps = [
            (
                &a.on(2)?,
                "REINDEX TABLE ri_read",
                2,
                &is_wanted("ri_read_pkey", "AccessExclusive")[..],
            ),
            (&other, "COMMIT", 2, &is_wanted("ri_read", "RowExclusive")),
            (&reader, "COMMIT", 3, &is_wanted("ri_log", "RowExclusive")),
        ];
        in_turn(a, &steps, || Ok(holder.run("COMMIT").map(drop)?))
    };
    // After a second it counts as a circle all the same, and a busy machine may take that long.
    for id in 1..5 {
        let begun = Instant::now();
        let outcome = attempt(id);
        if outcome.is_ok() || begun.elapsed() < Duration::from_secs(1) {
            return outcome;
        }
    }
    attempt(5)
}

/// That waits for the table on the REINDEX's node, which waits for all older snapshots.
fn a_concurrent_one_goes_before_the_end_of_a_drop(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ri_both(id int PRIMARY KEY, v int); CREATE INDEX ri_old ON ri_both(v)")?;
    let (reader, user) = (writer(a, 3, "TABLE ri_both")?, a.on(2)?);
    let is_retired =
        "SELECT NOT indislive AND NOT EXISTS (SELECT FROM pg_locks WHERE relation = indrelid)
                      FROM pg_index WHERE indexrelid = 'ri_old'::regclass";
    let has_written = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'ri_both'::regclass AND mode = 'RowExclusiveLock'";
    let is_built = "SELECT to_regclass('ri_both_pkey_ccnew') IS NOT NULL";
    let steps = [
        (&a.on(1)?, "DROP INDEX CONCURRENTLY ri_old", 2, is_retired),
        (&user, "BEGIN; LOCK ri_both IN ROW EXCLUSIVE MODE", 2, has_written),
        (&a.on(2)?, "REINDEX INDEX CONCURRENTLY ri_both_pkey", 2, is_built),
        (&reader, "COMMIT", 2, &is_wanted("ri_both", "ShareUpdateExclusive")),
    ];
    in_turn(a, &steps, || Ok(user.run("ROLLBACK").map(drop)?))?;
    a.expect("SELECT count(*) FROM pg_index WHERE indrelid = 'ri_both'::regclass", "1")
}
