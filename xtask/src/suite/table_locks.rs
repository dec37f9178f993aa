//! LOCK TABLE keeps the statements of other nodes out, as on one server. Each check passes there, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::{table, while_waits};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("table_locks":
    modes_conflict_as_on_one_server,
    who_has_waited_sees_what_was_done,
    earlier_users_go_on_and_later_ones_wait,
    nowait_is_refused_by_users,
    savepoints_and_partitions,
    deadlocks_end,
    who_is_waited_for_locks_first,
    readers_let_the_lockers_schema_change_through,
    lockers_among_writers,
    one_name_from_two_nodes,
);

fn commit(session: &Session) -> Result<()> {
    Ok(session.run("COMMIT").map(drop)?)
}

fn modes_conflict_as_on_one_server(a: &Arena) -> Result<()> {
    table(a, "tl_modes")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let reads = ["SELECT FROM tl_modes", "LOCK tl_modes IN ACCESS SHARE MODE NOWAIT"];
    let locks = ["SELECT FROM tl_modes FOR KEY SHARE", "SELECT FROM tl_modes FOR UPDATE"];
    let writes = ["INSERT INTO tl_modes VALUES (11)", "DELETE FROM tl_modes WHERE false"];
    for (mode, allowed) in [
        ("SHARE UPDATE EXCLUSIVE", 3),
        ("SHARE", 2),
        ("SHARE ROW EXCLUSIVE", 2),
        ("EXCLUSIVE", 1),
        ("ACCESS EXCLUSIVE", 0),
    ] {
        one.run(&format!("BEGIN; LOCK tl_modes IN {mode} MODE"))?;
        for (kind, statements) in [reads, locks, writes].into_iter().enumerate() {
            let (limit, expected) =
                if kind < allowed { ("10s", None) } else { ("100ms", Some("55P03")) };
            for sql in statements {
                let outcome = two.run(&format!("BEGIN; SET LOCAL lock_timeout = '{limit}'; {sql}"));
                let state = outcome.err().map(|error| error.state);
                ensure!(state.as_deref() == expected, "{sql} beside {mode}: {state:?}");
                two.run("ROLLBACK")?;
            }
        }
        commit(&one)?;
    }
    Ok(())
}

fn who_has_waited_sees_what_was_done(a: &Arena) -> Result<()> {
    table(a, "tl_seen")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let add = "INSERT INTO tl_seen SELECT max(id) + 1, 0 FROM tl_seen RETURNING id";
    two.run("PREPARE counts AS SELECT count(*) FROM tl_seen; EXECUTE counts")?;
    for (sql, expected) in
        [("SELECT count(*) FROM tl_seen", "11"), ("EXECUTE counts", "12"), (add, "14")]
    {
        one.run("BEGIN; LOCK tl_seen")?;
        let got = while_waits(a, 2, &two, sql, || {
            one.run(add).map_err(Into::into).and_then(|_| commit(&one))
        })??;
        ensure!(flat(&got) == expected, "{sql}: {}", flat(&got));
    }
    one.run("BEGIN; LOCK tl_seen IN SHARE MODE")?;
    two.run("SET lock_timeout = '100ms'")?;
    let state = two.copy_in("COPY tl_seen FROM STDIN", "20\t0\n").err().map(|error| error.state);
    ensure!(state.as_deref() == Some("55P03"), "COPY: {state:?}");
    commit(&one)
}

/// For longer than `deadlock_timeout`: who stands in line is no reason to stop waiting.
fn earlier_users_go_on_and_later_ones_wait(a: &Arena) -> Result<()> {
    table(a, "tl_line")?;
    let (locker, earlier, later) = (a.on(1)?, a.on(2)?, a.on(2)?);
    let update = |id: u32| format!("UPDATE tl_line SET v = v + 1 WHERE id = {id}");
    earlier.run(&format!("BEGIN; {}", update(1)))?;
    locker.run("SET deadlock_timeout = '50ms'")?;
    let lock = "BEGIN; LOCK tl_line IN SHARE MODE; SELECT sum(v) FROM tl_line";
    let (sum, waited) = Arena::both(
        || locker.one(lock),
        || -> Result<()> {
            let waited = somebody_waits(a, 2).and_then(|()| {
                let error = later.refused(&format!("SET lock_timeout = '500ms'; {}", update(2)))?;
                ensure!(error.state == "55P03", "{error}");
                Ok(earlier.run(&update(3)).map(drop)?)
            });
            commit(&earlier).and(waited)
        },
    );
    waited?;
    let sum = sum?;
    ensure!(sum == "2", "the locker saw {sum}");
    commit(&locker)
}

/// Until a LOCK TABLE waits for a transaction of this node.
fn somebody_waits(a: &Arena, node: usize) -> Result<()> {
    let waits = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";
    until("LOCK TABLE waits", Duration::from_secs(20), || {
        Ok((a.ask(node, waits)? == "t").then_some(()))
    })
}

fn nowait_is_refused_by_users(a: &Arena) -> Result<()> {
    table(a, "tl_nowait")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; SELECT FROM tl_nowait")?;
    let error = one.refused("BEGIN; LOCK tl_nowait NOWAIT")?;
    ensure!(error.state == "55P03", "{error}");
    one.run("ROLLBACK")?;
    a.run(3, "SET lock_timeout = '10s'; SELECT FROM tl_nowait")?;
    one.run("BEGIN; LOCK tl_nowait IN EXCLUSIVE MODE NOWAIT")?;
    while_waits(a, 2, &two, "DELETE FROM tl_nowait", || commit(&one))??;
    commit(&two)
}

fn savepoints_and_partitions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE tl_parts(id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE tl_part PARTITION OF tl_parts DEFAULT",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; LOCK tl_parts IN SHARE MODE; SAVEPOINT s; LOCK tl_parts")?;
    while_waits(a, 2, &two, "SELECT FROM tl_part", || Ok(one.run("ROLLBACK TO s").map(drop)?))??;
    // A stronger lock does not wait for who stands behind the first one.
    while_waits(a, 2, &two, "INSERT INTO tl_part VALUES (1)", || {
        let count = one.one("LOCK tl_parts; SELECT count(*) FROM tl_parts")?;
        ensure!(count == "0", "a writer came in between");
        commit(&one)
    })??;
    a.expect("SELECT count(*) FROM tl_parts", "1")
}

fn deadlocks_end(a: &Arena) -> Result<()> {
    table(a, "tl_left")?;
    table(a, "tl_right")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let (left, right) = ("UPDATE tl_left SET v = 1", "UPDATE tl_right SET v = 1");
    for [has, other_has, wants, other_wants] in [
        ["LOCK tl_left", "LOCK tl_right", right, left],
        ["LOCK tl_left", right, "LOCK tl_right", left],
        ["SELECT FROM tl_left", "SELECT FROM tl_left", "LOCK tl_left", "LOCK tl_left"],
    ] {
        one.run(&format!("BEGIN; {has}"))?;
        two.run(&format!("BEGIN; {other_has}"))?;
        let (x, y) = Arena::both(|| one.run(wants), || two.run(other_wants));
        let errors: Vec<_> = [x.err(), y.err()].into_iter().flatten().collect();
        ensure!(errors.len() == 1 && errors[0].state == "40P01", "{has}, {wants}: {errors:?}");
        one.run("ROLLBACK")?;
        two.run("ROLLBACK")?;
    }
    Ok(())
}

fn who_is_waited_for_locks_first(a: &Arena) -> Result<()> {
    table(a, "tl_first")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; UPDATE tl_first SET v = 1 WHERE id = 1")?;
    let (sum, first) = Arena::both(
        || one.one("BEGIN; LOCK tl_first; SELECT sum(v) FROM tl_first"),
        || -> Result<()> {
            let waited = somebody_waits(a, 2);
            two.run("LOCK tl_first; UPDATE tl_first SET v = 1 WHERE id = 2; COMMIT")?;
            waited
        },
    );
    first?;
    let sum = sum?;
    ensure!(sum == "2", "the second one saw {sum}");
    commit(&one)
}

/// The reader has its own node's lock while it waits, and the change needs the table there.
fn readers_let_the_lockers_schema_change_through(a: &Arena) -> Result<()> {
    table(a, "tl_change")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; LOCK tl_change")?;
    let got = while_waits(a, 2, &two, "SELECT count(*) FROM tl_change", || {
        one.run("ALTER TABLE tl_change ADD COLUMN w int")?;
        commit(&one)
    })??;
    ensure!(flat(&got) == "10", "{}", flat(&got));
    a.expect("SELECT count(*), count(w) FROM tl_change", "10,0")
}

/// What such locks are for: nothing comes between a locker's two looks, and nobody is refused.
fn lockers_among_writers(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE tl_log(id bigserial PRIMARY KEY, counted bigint)")?;
    let client = |number: usize| -> Result<()> {
        let session = a.on(1 + number % 3)?;
        for _ in 0..30 {
            if number >= 3 {
                session.run("INSERT INTO tl_log DEFAULT VALUES")?;
                continue;
            }
            let count = "SELECT count(*) FROM tl_log";
            let before = session.one(&format!("BEGIN; LOCK tl_log IN EXCLUSIVE MODE; {count}"))?;
            session.run(&format!("INSERT INTO tl_log(counted) VALUES ({before})"))?;
            let added = session.one(&format!("SELECT ({count}) - {before}"))?;
            ensure!(added == "1", "{added} rows came");
            commit(&session)?;
        }
        Ok(())
    };
    let client = &client;
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..6).map(|number| scope.spawn(move || client(number))).collect();
        all.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    a.expect("SELECT count(*), count(DISTINCT counted) FROM tl_log", "180,90")
}

/// As instances of an application do that start together.
fn one_name_from_two_nodes(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    for create in [
        "CREATE SCHEMA IF NOT EXISTS tl_new",
        "CREATE TABLE IF NOT EXISTS tl_new.t (id int PRIMARY KEY)",
        "CREATE SEQUENCE tl_new.s",
        "CREATE TYPE tl_new.e AS ENUM ('a')",
    ] {
        one.run(&format!("BEGIN; {create}"))?;
        let second = while_waits(a, 2, &two, &format!("BEGIN; {create}"), || commit(&one))?;
        if let Err(error) = second {
            ensure!(
                ["23505", "42P07", "42710"].contains(&error.state.as_str()),
                "{create}: {error}"
            );
        }
        commit(&two)?;
    }
    // Nobody waits for what is there, or temporary; and what is rolled back leaves the name to the next.
    let harmless = "CREATE TABLE IF NOT EXISTS tl_new.t (); CREATE TEMP TABLE tl_temporary ()";
    one.run(&format!("BEGIN; {harmless}; CREATE TABLE tl_new.u ()"))?;
    two.run(harmless)?;
    while_waits(a, 2, &two, "CREATE TABLE tl_new.u (id int PRIMARY KEY)", || {
        Ok(one.run("ROLLBACK").map(drop)?)
    })??;
    a.expect("SELECT count(id) FROM tl_new.u", "0")
}
