//! Deadlocks through several nodes end, whatever their sessions wait for. Each session of a ring has what the one before it
//! wants. One that does not ask for rows gets its own at once, and waits in its COMMIT.

use super::arena::Arena;
use super::checks;
use super::fresh_reads::await_promise;
use super::row_waits::table;
use crate::session::Session;
use crate::torture::dice::Dice;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("rings":
    through_a_promised_row,
    through_a_promised_table,
    through_a_users_prepare,
    through_a_wait_for_users,
    through_an_index_that_waits_for_users,
    not_through_anothers_wait_for_users,
    of_two_indexes,
    through_a_query_on_another_node,
    of_a_query_and_a_commit,
    through_a_parallel_worker,
    of_forty,
    of_all_kinds,
);

const DEADLOCK: &str = "40P01";
const TIMES: &str = "SET deadlock_timeout = '50ms'; SET statement_timeout = '15s'";

/// A session of a ring.
#[derive(Debug)]
struct Party {
    node: usize,
    /// Whether it asks other nodes for rows and tables.
    asks: bool,
    has: String,
    wants: String,
    /// It begins to wait when its node has promised a commit.
    follows_promise: bool,
}

impl Party {
    fn asking(node: usize, has: &str, wants: &str) -> Self {
        let (has, wants) = (format!("BEGIN; {has}"), format!("{wants}; COMMIT"));
        Self { node, asks: true, has, wants, follows_promise: false }
    }

    fn by_votes(node: usize, has: &str, wants: &str) -> Self {
        Self { asks: false, ..Self::asking(node, has, wants) }
    }

    fn after_promise(self) -> Self {
        Self { follows_promise: true, ..self }
    }

    fn begin(&self, a: &Arena) -> Result<Session> {
        let session = if self.asks { a.on(self.node)? } else { a.by_votes(self.node)? };
        session.run(TIMES)?;
        session.run(&self.has)?;
        Ok(session)
    }
}

/// They begin to wait in this order. Returns the SQLSTATE of each, or "ok".
fn close(a: &Arena, ring: &[Party]) -> Result<Vec<String>> {
    let sessions: Vec<Session> = ring.iter().map(|party| party.begin(a)).collect::<Result<_>>()?;
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for (party, session) in ring.iter().zip(&sessions) {
            let looker = a.on(party.node)?;
            if party.follows_promise {
                await_promise(&looker)?;
            }
            let waits = format!(
                "SELECT state = 'active' AND wait_event IS NOT NULL AND query_start < now() - interval '30 ms'
                   FROM pg_stat_activity WHERE pid = {}",
                session.backend()?
            );
            let statement = scope.spawn(|| {
                let Err(error) = session.run(&party.wants) else { return Ok("ok".to_owned()) };
                session.run("ROLLBACK").map(|_| error.state)
            });
            until("it waits or has ended", Duration::from_secs(20), || {
                Ok((statement.is_finished() || looker.one(&waits)? == "t").then_some(()))
            })?;
            running.push(statement);
        }
        running.into_iter().map(|one| Ok(one.join().expect("no panic")?)).collect()
    })
}

fn expect_ends(a: &Arena, ring: &[Party], expected: &[&str]) -> Result<()> {
    let ends = close(a, ring)?;
    ensure!(ends == expected, "{ends:?}");
    Ok(())
}

/// An upsert waits within the server, and keeps other nodes from its row meanwhile.
fn upsert(table: &str) -> String {
    format!("INSERT INTO {table} AS r VALUES (1, 0) ON CONFLICT (id) DO UPDATE SET v = r.v + 1")
}

fn tables<const N: usize>(a: &Arena, name: &str) -> Result<[String; N]> {
    let names = std::array::from_fn(|at| format!("{name}_{at}"));
    names.iter().try_for_each(|name| table(a, name))?;
    Ok(names)
}

fn through_a_promised_row(a: &Arena) -> Result<()> {
    let [first, second] = tables(a, "ri_row")?.map(|name| upsert(&name));
    let ring = [
        Party::by_votes(1, &second, &first),
        Party::asking(3, "", &second).after_promise(),
        Party::asking(2, &first, &second),
    ];
    expect_ends(a, &ring, &["ok", "ok", DEADLOCK])
}

/// Node 1 commits, node 2 is in its way, and a session of node 3 wants a table of what is promised there.
fn ring_with_table(a: &Arena, name: &str) -> Result<[Party; 3]> {
    let [first, second] = tables(a, name)?;
    let lock = format!("LOCK {second} IN SHARE MODE");
    let advisory = "SELECT pg_advisory_xact_lock(7500)";
    Ok([
        Party::by_votes(1, &upsert(&second), &upsert(&first)),
        Party::by_votes(3, advisory, &lock).after_promise(),
        Party::asking(2, &upsert(&first), advisory),
    ])
}

fn through_a_promised_table(a: &Arena) -> Result<()> {
    expect_ends(a, &ring_with_table(a, "ri_table")?, &["ok", "ok", DEADLOCK])
}

fn through_a_users_prepare(a: &Arena) -> Result<()> {
    let mut ring = ring_with_table(a, "ri_prepare")?;
    ring[0].wants = ring[0].wants.replace("COMMIT", "PREPARE TRANSACTION 'ri_prepare'");
    let looker = a.on(1)?;
    let (ends, committed) = Arena::both(
        || expect_ends(a, &ring, &["ok", "ok", DEADLOCK]),
        || {
            let is_there = "SELECT count(*) FROM pg_prepared_xacts WHERE gid = 'ri_prepare'";
            until("it is prepared", Duration::from_secs(30), || {
                Ok((looker.one(is_there)? == "1").then_some(()))
            })?;
            anyhow::Ok(looker.run("COMMIT PREPARED 'ri_prepare'")?)
        },
    );
    ends.and(committed).map(drop)
}

fn through_a_wait_for_users(a: &Arena) -> Result<()> {
    let [name] = tables(a, "ri_users")?;
    let lock = "SELECT pg_advisory_xact_lock(7501)";
    let ring = [
        Party::by_votes(1, lock, &format!("TRUNCATE {name}")),
        Party::asking(2, &upsert(&name), lock),
    ];
    expect_ends(a, &ring, &["ok", DEADLOCK])
}

/// A tool that migrates has an advisory lock.
fn through_an_index_that_waits_for_users(a: &Arena) -> Result<()> {
    let [name] = tables(a, "ri_index")?;
    for (asks, key) in [(true, 7502), (false, 7508)] {
        let lock = format!("SELECT pg_advisory_lock({key})");
        let wants = format!("CREATE INDEX CONCURRENTLY ON {name}(v)");
        let ring = [
            Party { has: lock.clone(), wants, asks, ..Party::asking(1, "", "") },
            Party::asking(2, &format!("ALTER TABLE {name} SET (fillfactor = 90)"), &lock),
        ];
        expect_ends(a, &ring, &["ok", DEADLOCK])?;
    }
    Ok(())
}

/// Two changes wait for users of their tables. One user waits for the change that does not wait for him.
fn not_through_anothers_wait_for_users(a: &Arena) -> Result<()> {
    let [first, second] = tables(a, "ri_two")?;
    let lock = "SELECT pg_advisory_xact_lock(7503)";
    let patient = Party::asking(2, &upsert(&first), "SELECT pg_sleep(1)");
    let ring = [
        Party::by_votes(1, lock, &format!("TRUNCATE {first}")),
        Party::by_votes(1, "", &format!("TRUNCATE {second}")),
        Party::asking(2, &upsert(&second), lock),
        patient,
    ];
    expect_ends(a, &ring, &["ok"; 4])
}

/// Each waits for a writer on the other node, and that one there for the other index. Nobody waits for a row.
fn of_two_indexes(a: &Arena) -> Result<()> {
    let [first, second] = tables(a, "ri_both")?;
    let index = |node, table: &str| Party {
        has: format!("CREATE INDEX {table}_v ON {table}(v)"),
        wants: format!("DROP INDEX CONCURRENTLY {table}_v"),
        ..Party::asking(node, "", "")
    };
    let writer = |node, written: &str, analyzed: &str| {
        Party::asking(node, &upsert(written), &format!("ANALYZE {analyzed}"))
    };
    let ring = [
        index(1, &first),
        index(2, &second),
        writer(1, &second, &first),
        writer(2, &first, &second),
    ];
    expect_ends(a, &ring, &["ok", DEADLOCK, "ok", "ok"])?;
    // The victim's index is out of use, of which later groups would be warned.
    a.run(1, &format!("DROP TABLE {first}, {second}")).map(drop)
}

/// SET LOGGED of node 1 reads the rows of node 2, where somebody `has` the table and then `wants` more. The first session
/// keeps it from waiting for users before that.
fn ring_with_query(a: &Arena, name: &str, has: &str, wants: &str) -> Result<[Party; 3]> {
    let [other] = tables(a, name)?;
    a.run(1, &format!("CREATE UNLOGGED TABLE {name}(id int PRIMARY KEY)"))?;
    let changes = format!("SELECT pg_advisory_xact_lock(7506); SELECT FROM {other}");
    let is_read = format!(
        "DO $$ BEGIN
           WHILE NOT EXISTS (SELECT FROM pg_locks WHERE relation = '{name}'::regclass AND NOT granted) LOOP
             PERFORM pg_sleep(0.01);
           END LOOP; END $$"
    );
    Ok([
        Party::by_votes(1, "", &format!("TRUNCATE {other}")),
        Party::by_votes(1, &changes, &format!("ALTER TABLE {name} SET LOGGED")),
        Party::by_votes(2, has, &format!("{is_read}; {wants}")),
    ])
}

fn through_a_query_on_another_node(a: &Arena) -> Result<()> {
    let lock = "SELECT pg_advisory_xact_lock(7506)";
    expect_ends(
        a,
        &ring_with_query(a, "ri_logged", "LOCK ri_logged", lock)?,
        &["ok", "ok", DEADLOCK],
    )
}

fn of_a_query_and_a_commit(a: &Arena) -> Result<()> {
    let ring = ring_with_query(a, "ri_asked", "ALTER TABLE ri_asked ADD v int", "")?;
    expect_ends(a, &ring, &["ok", DEADLOCK, "ok"])
}

/// A query of which only a parallel worker reads this table. Returns what it needs before, and itself.
pub(super) fn read_by_worker(a: &Arena, name: &str) -> Result<[String; 2]> {
    a.run(
        1,
        &format!(
            "CREATE FUNCTION {name}_count() RETURNS bigint PARALLEL SAFE STABLE LANGUAGE plpgsql
               AS $$ BEGIN RETURN (SELECT count(*) FROM {name}); END $$"
        ),
    )?;
    let force = "SELECT set_config(name, 'on', false) FROM pg_settings
                  WHERE name IN ('force_parallel_mode', 'debug_parallel_query')";
    Ok([force.to_owned(), format!("SELECT {name}_count()")])
}

fn through_a_parallel_worker(a: &Arena) -> Result<()> {
    let [name] = tables(a, "ri_parallel")?;
    let [force, read] = read_by_worker(a, &name)?;
    let [first, second] = [7504, 7505].map(|key| format!("SELECT pg_advisory_xact_lock({key})"));
    let ring = [
        Party::asking(1, &format!("{first}; {force}"), &read),
        Party::asking(1, &format!("LOCK {name}"), &second),
        Party::asking(2, &second, &first),
    ];
    expect_ends(a, &ring, &["ok", "ok", DEADLOCK])
}

fn of_forty(a: &Arena) -> Result<()> {
    let lock = |at: usize| format!("SELECT pg_advisory_xact_lock(7507, {})", at % 40);
    let party = |at| Party::asking(1 + at % 3, &lock(at), &lock(at + 1));
    let ends = close(a, &(0..40).map(party).collect::<Vec<_>>())?;
    let refused: Vec<_> = ends.iter().filter(|end| *end != "ok").collect();
    ensure!(refused == [DEADLOCK], "{ends:?}");
    Ok(())
}

/// What a session may have of a table, and what keeps another one waiting for that.
fn conflict(dice: &mut Dice, table: &str, key: usize) -> [String; 2] {
    let write = [upsert(table), format!("UPDATE {table} SET v = v + 1 WHERE id = 1")];
    let exclude = [format!("LOCK {table}"), format!("ALTER TABLE {table} ALTER v SET DEFAULT 1")];
    let (write, exclude) = (dice.pick(&write).clone(), dice.pick(&exclude).clone());
    let advisory = format!("SELECT pg_advisory_xact_lock(7510, {key})");
    let all = [
        [write.clone(), upsert(table)],
        [format!("SELECT FROM {table} WHERE id = 1 FOR SHARE"), write.clone()],
        [write.clone(), exclude.clone()],
        [exclude.clone(), write],
        [format!("SELECT FROM {table}"), exclude],
        [advisory.clone(), advisory],
    ];
    dice.pick(&all).clone()
}

fn of_all_kinds(a: &Arena) -> Result<()> {
    let names: [String; 5] = tables(a, "ri_all")?;
    for seed in 1..=40 {
        let mut dice = Dice::new(seed);
        let size = *dice.pick(&[3, 4, 5]);
        let conflicts: Vec<_> = (0..size).map(|at| conflict(&mut dice, &names[at], at)).collect();
        let mut ring = Vec::new();
        for at in 0..size {
            let (has, wants) = (&conflicts[at][0], &conflicts[(at + 1) % size][1]);
            let party = Party::asking(*dice.pick(&[1, 2, 3]), has, wants);
            ring.push(Party { asks: dice.once_in(2), ..party });
        }
        dice.shuffle(&mut ring);
        let ends = close(a, &ring).with_context(|| format!("{ring:#?}"))?;
        let is_known = |end: &String| ["ok", "40001", DEADLOCK].contains(&end.as_str());
        ensure!(
            ends.iter().all(is_known) && ends.iter().any(|end| end == "ok"),
            "{ends:?} of {ring:#?}"
        );
    }
    Ok(())
}
