//! What the server's own 40001 says of a row that has changed since the snapshot.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::no_more_rights::{role, session_of};
use super::row_waits::{table, while_waits};
use crate::cluster::Kind;
use crate::session::{Session, SqlError};
use anyhow::{Context, Result, ensure};

checks!("outdated_rows":
    the_error_names_row_node_and_application,
    also_after_a_wait,
    also_for_a_row_that_has_moved,
    keys_are_for_who_may_read_them,
    a_row_without_a_key_is_named_by_its_values,
    no_other_row_is_blamed,
    nor_a_writer_who_is_not_in_the_way,
    also_when_commits_are_grouped,
    a_key_that_the_client_cannot_show,
);

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";

fn billing(a: &Arena, node: usize) -> Result<Session> {
    let session = a.on(node)?;
    session.run("SET application_name = billing")?;
    Ok(session)
}

/// The DETAIL with which a statement is refused whose snapshot is older than the winner's.
fn detail(loser: &Session, loses: &str, winner: &Session, wins: &str) -> Result<String> {
    loser.run(BEGIN)?;
    winner.run(wins)?;
    let error = loser.refused(loses)?;
    loser.run("ROLLBACK")?;
    said_by(Some(error), loses)
}

/// The DETAIL of the 40001 with which a statement has to have ended.
fn said_by(error: Option<SqlError>, sql: &str) -> Result<String> {
    let error = error.with_context(|| format!("{sql} was not refused"))?;
    ensure!(error.state == "40001", "{sql}: {error}");
    Ok(error.detail)
}

/// One server says nothing.
fn expect(a: &Arena, said: &str, wanted: &str, of: &str) -> Result<()> {
    ensure!(a.cluster.kind != Kind::Multimaster || said == wanted, "{of} says {said:?}");
    Ok(())
}

fn blames(row: &str, table: &str, node: usize) -> String {
    format!("{row} of table \"{table}\" was written by application \"billing\" of node {node}.")
}

fn the_error_names_row_node_and_application(a: &Arena) -> Result<()> {
    table(a, "or_named")?;
    a.run(
        1,
        "CREATE FUNCTION or_passes() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN coalesce(NEW, OLD); END'",
    )?;
    let updates = "UPDATE or_named SET v = v + 1 WHERE id = 7";
    let in_a_part = format!("BEGIN; SAVEPOINT s; {updates}; RELEASE s; COMMIT");
    let replaces = "DELETE FROM or_named WHERE id = 7; INSERT INTO or_named VALUES (7, 0)";
    let merge = "MERGE INTO or_named USING (SELECT 7 AS key) s ON id = key WHEN MATCHED THEN";
    let upsert = "INSERT INTO or_named VALUES (7, 0) ON CONFLICT (id) DO";
    let cases = [
        (updates, "UPDATE or_named SET v = 1"),
        (&in_a_part, "DELETE FROM or_named WHERE id > 3"),
        (replaces, "UPDATE or_named SET id = id + 100 WHERE id = 7"),
        (updates, "SELECT FROM or_named a, or_named b WHERE a.id = 1 AND b.id = 7 FOR SHARE"),
        (updates, "SELECT FROM or_named a, or_named b WHERE a.id = 7 AND b.id = 1 FOR UPDATE"),
        (updates, "WITH unread AS (DELETE FROM or_named WHERE id = 7) SELECT 1"),
        (updates, "DO 'BEGIN UPDATE or_named SET v = 1 WHERE id = 7; END'"),
        (updates, &format!("{merge} UPDATE SET v = 1")),
        (updates, &format!("{merge} DELETE")),
        (updates, &format!("{upsert} UPDATE SET v = 1")),
        (replaces, &format!("{upsert} NOTHING")),
    ];
    let loser = a.on(1)?;
    let all = |node| {
        let (winner, wanted) = (billing(a, node)?, blames("The row (id)=(7)", "or_named", node));
        cases.iter().try_for_each(|(wins, loses)| {
            expect(a, &detail(&loser, loses, &winner, wins)?, &wanted, loses)
        })
    };
    all(1)?;
    all(2)?;
    // The server locks the row before it fires these.
    a.run(
        1,
        "CREATE TRIGGER passes BEFORE UPDATE OR DELETE ON or_named FOR EACH ROW EXECUTE FUNCTION or_passes()",
    )?;
    all(3)
}

fn also_after_a_wait(a: &Arena) -> Result<()> {
    table(a, "or_waits")?;
    let (loser, winner) = (a.on(1)?, billing(a, 2)?);
    let updates = "UPDATE or_waits SET v = v + 1 WHERE id = 7";
    loser.run(BEGIN)?;
    winner.run(&format!("BEGIN; {updates}"))?;
    let ended = while_waits(a, 1, &loser, updates, || Ok(winner.run("COMMIT").map(drop)?))?;
    let said = said_by(ended.err(), updates)?;
    expect(a, &said, &blames("The row (id)=(7)", "or_waits", 2), updates)
}

/// That is refused in READ COMMITTED, too.
fn also_for_a_row_that_has_moved(a: &Arena) -> Result<()> {
    role(a, "or_moved")?;
    a.run(
        1,
        "CREATE TABLE or_moved(id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE or_low PARTITION OF or_moved FOR VALUES FROM (0) TO (10);
         CREATE TABLE or_high PARTITION OF or_moved DEFAULT;
         INSERT INTO or_moved VALUES (7); GRANT ALL ON or_moved TO or_moved",
    )?;
    let (loser, winner) = (session_of(a, 1, "or_moved")?, billing(a, 2)?);
    let deletes = "DELETE FROM public.or_moved WHERE id = 7";
    loser.run("BEGIN")?;
    winner.run("BEGIN; UPDATE or_moved SET id = 17")?;
    let ended = while_waits(a, 1, &loser, deletes, || Ok(winner.run("COMMIT").map(drop)?))?;
    let said = said_by(ended.err(), deletes)?;
    expect(a, &said, &blames("The row (id)=(7)", "or_low", 2), deletes)
}

fn keys_are_for_who_may_read_them(a: &Arena) -> Result<()> {
    role(a, "or_reader")?;
    table(a, "or_secret")?;
    a.run(
        1,
        "CREATE TABLE or_refers(id int REFERENCES or_secret);
         GRANT INSERT ON or_refers TO or_reader; GRANT UPDATE ON or_secret TO or_reader",
    )?;
    let (loser, winner) = (session_of(a, 1, "or_reader")?, billing(a, 2)?);
    let replaces = "DELETE FROM or_secret WHERE id = 7; INSERT INTO or_secret VALUES (7, 0)";
    for (rights, row) in [
        ("", "A row"),
        ("GRANT SELECT (v) ON or_secret TO or_reader", "A row"),
        ("GRANT SELECT (id) ON or_secret TO or_reader", "The row (id)=(7)"),
        ("ALTER TABLE or_secret REPLICA IDENTITY FULL", "The row (id)=(7)"),
        (
            "ALTER TABLE or_secret ENABLE ROW LEVEL SECURITY; CREATE POLICY anybody ON or_secret USING (true)",
            "A row",
        ),
        ("ALTER TABLE or_secret OWNER TO or_reader, FORCE ROW LEVEL SECURITY", "A row"),
    ] {
        a.run(1, rights)?;
        for (loses, row) in [
            ("UPDATE public.or_secret SET v = 1", row),
            ("INSERT INTO public.or_refers VALUES (7)", "A row"),
        ] {
            let said = detail(&loser, loses, &winner, replaces)?;
            expect(a, &said, &blames(row, "or_secret", 2), &format!("{rights}; {loses}"))?;
        }
    }
    Ok(())
}

fn a_row_without_a_key_is_named_by_its_values(a: &Arena) -> Result<()> {
    role(a, "or_keyless")?;
    a.run(
        1,
        "CREATE TABLE or_keyless(id int, gone int, word text); ALTER TABLE or_keyless DROP gone;
         INSERT INTO or_keyless VALUES (7, 'a'); GRANT UPDATE ON or_keyless TO or_keyless",
    )?;
    let (loser, winner) = (session_of(a, 1, "or_keyless")?, billing(a, 2)?);
    let updates = "UPDATE public.or_keyless SET id = 7";
    for (column, row) in [("id", "A row"), ("word", "The row (id, word)=(7, a)")] {
        a.run(1, &format!("GRANT SELECT ({column}) ON or_keyless TO or_keyless"))?;
        expect(a, &detail(&loser, updates, &winner, updates)?, &blames(row, "or_keyless", 2), row)?;
    }
    Ok(())
}

fn no_other_row_is_blamed(a: &Arena) -> Result<()> {
    table(a, "or_shared")?;
    a.run(1, "CREATE UNLOGGED TABLE or_own(id int PRIMARY KEY); INSERT INTO or_own VALUES (7)")?;
    let (loser, winner) = (a.on(1)?, billing(a, 1)?);
    let wins = "UPDATE or_own SET id = 7";
    let both = format!("{wins}; UPDATE or_shared SET v = v + 1");
    for (wins, lock) in [(wins, "UPDATE"), (&both, "KEY SHARE")] {
        let loses = format!(
            "SELECT FROM or_shared JOIN or_own USING (id) FOR {lock} OF or_shared FOR UPDATE OF or_own"
        );
        expect(a, &detail(&loser, &loses, &winner, wins)?, "", &loses)?;
    }
    Ok(())
}

fn nor_a_writer_who_is_not_in_the_way(a: &Arena) -> Result<()> {
    table(a, "or_chain")?;
    let loser = a.on(1)?;
    loser.run(BEGIN)?;
    a.run(2, "UPDATE or_chain SET v = 1; UPDATE or_chain SET v = 2")?;
    billing(a, 3)?.run("DELETE FROM or_chain")?;
    let loses = "SELECT FROM or_chain WHERE id = 7 FOR KEY SHARE";
    expect(
        a,
        &said_by(loser.run(loses).err(), loses)?,
        &blames("The row (id)=(7)", "or_chain", 3),
        loses,
    )
}

/// Each row has a writer of its own, and these commit at the same time.
fn also_when_commits_are_grouped(a: &Arena) -> Result<()> {
    const ROWS: usize = 400;
    const WRITERS: usize = 8;
    table(a, "or_groups")?;
    a.run(1, &format!("INSERT INTO or_groups SELECT generate_series(11, {ROWS})"))?;
    let losers = [a.on(1)?, a.on(2)?];
    losers.iter().try_for_each(|loser| loser.run(BEGIN).map(drop))?;
    let updates = |id| format!("UPDATE or_groups SET v = 1 WHERE id = {id}");
    let write = |first| -> Result<()> {
        let winner = billing(a, 1)?;
        (first..=ROWS).step_by(WRITERS).try_for_each(|id| Ok(winner.run(&updates(id)).map(drop)?))
    };
    std::thread::scope(|scope| {
        let running: Vec<_> =
            (1..=WRITERS).map(|first| scope.spawn(move || write(first))).collect();
        running.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    for (loser, id) in
        losers.iter().flat_map(|loser| (1..=ROWS).step_by(7).map(move |id| (loser, id)))
    {
        loser.run("SAVEPOINT s")?;
        let wanted = blames(&format!("The row (id)=({id})"), "or_groups", 1);
        expect(a, &said_by(loser.run(&updates(id)).err(), "a loser")?, &wanted, "a loser")?;
        loser.run("ROLLBACK TO s")?;
    }
    Ok(())
}

/// Its characters would make another error of it, which nobody takes for a reason to try again.
fn a_key_that_the_client_cannot_show(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE or_far(k text PRIMARY KEY, v int); INSERT INTO or_far VALUES ('日本', 0)",
    )?;
    let (latin, updates) = ("SET client_encoding = latin1", "UPDATE or_far SET v = v + 1");
    let loser = a.on(1)?;
    loser.run(latin)?;
    let said = detail(&loser, updates, &billing(a, 2)?, updates)?;
    expect(a, &said, &blames("The row (k)=(??)", "or_far", 2), updates)?;
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let sessions = [a.by_votes(1)?, a.by_votes(2)?];
    for session in &sessions {
        session.run(&format!("{latin}; BEGIN; {updates}"))?;
    }
    let [first, second] = &sessions;
    let ends: [_; 2] = Arena::both(|| first.run("COMMIT"), || second.run("COMMIT")).into();
    let lost: Vec<_> = ends.into_iter().filter_map(Result::err).collect();
    ensure!(!lost.is_empty() && lost.iter().all(is_retryable), "{lost:?}");
    Ok(())
}
