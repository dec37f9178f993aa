//! LOCK TABLE and schema changes keep the statements of other nodes out, as on one server. Each check passes there, too
//! (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::failing::admin;
use super::row_waits::{table, while_waits};
use super::value_waits::fails;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("table_locks":
    modes_conflict_as_on_one_server,
    who_has_waited_sees_what_was_done,
    earlier_users_go_on_and_later_ones_wait,
    nowait_is_refused_by_users,
    savepoints_and_partitions,
    deadlocks_end,
    a_parallel_worker_waits_too,
    who_is_waited_for_locks_first,
    who_has_waited_finds_the_new_definition,
    who_is_waited_for_goes_first_in_a_circle,
    lockers_that_share_go_before_later_writers,
    lockers_that_share_make_no_circle,
    a_locker_that_shares_stays_behind_earlier_writers,
    lockers_of_one_node_stay_behind_earlier_writers,
    who_is_waited_for_passes_the_writers_behind,
    a_commit_waits_for_nobody_in_line,
    who_only_stands_in_line_makes_no_deadlock,
    a_locker_leaves_the_line_in_a_circle,
    a_locker_keeps_its_place_while_other_tables_are_locked,
    statements_wait_at_parents_and_views,
    a_view_is_locked_with_its_tables,
    partitions_lock_both_ends_of_foreign_keys,
    a_sequence_is_changed_between_its_users,
    timeouts_leave_earlier_locks,
    timeouts_are_not_for_the_network,
    nor_for_commits_that_were_acknowledged,
    nobody_waits_for_who_may_not_change,
    locks_end_with_their_node_or_proxy,
    lockers_among_writers,
    one_name_from_two_nodes,
    a_deadlock_has_one_victim,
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
        [
            "ALTER TABLE tl_left ADD w int",
            "TRUNCATE tl_right",
            "SELECT FROM tl_right",
            "SELECT FROM tl_left",
        ],
        [left, right, "ALTER TABLE tl_right ADD w int", "CREATE INDEX ON tl_left(v)"],
        ["TRUNCATE tl_left", right, right, left],
        ["LOCK tl_left", right, "LOCK tl_right", "LOCK tl_left"],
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

fn who_has_waited_finds_the_new_definition(a: &Arena) -> Result<()> {
    table(a, "tl_change")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("PREPARE adds AS INSERT INTO tl_change VALUES ($1, 0) RETURNING tl_change::text; EXECUTE adds(11)")?;
    for (change, sql, expected) in [
        (
            "ALTER TABLE tl_change ADD w int DEFAULT 7",
            "SELECT * FROM tl_change WHERE id = 1",
            "1,0,7",
        ),
        ("ALTER TABLE tl_change ALTER w SET DEFAULT 8", "EXECUTE adds(12)", "(12,0,8)"),
        ("CREATE UNIQUE INDEX ON tl_change(w) WHERE id > 11", "EXECUTE adds(13)", "23505"),
        ("TRUNCATE tl_change", "UPDATE tl_change SET v = 1 RETURNING id", ""),
        (
            "ALTER TABLE tl_change RENAME TO tl_changed; CREATE TABLE tl_change(id int PRIMARY KEY, v text DEFAULT 'new')",
            "INSERT INTO tl_change VALUES (1) RETURNING v",
            "new",
        ),
        ("DROP TABLE tl_change", "INSERT INTO tl_change VALUES (2)", "42P01"),
    ] {
        one.run(&format!("BEGIN; {change}"))?;
        let got = while_waits(a, 2, &two, &format!("BEGIN; {sql}"), || commit(&one))?;
        let got = got.map_or_else(|error| error.state, |rows| flat(&rows));
        ensure!(got == expected, "{sql} after {change}: {got}");
        commit(&two)?;
    }
    Ok(())
}

/// The change waits for a user of the table, who waits for a row of somebody who stands in line behind the change.
fn who_is_waited_for_goes_first_in_a_circle(a: &Arena) -> Result<()> {
    table(a, "tl_soft")?;
    table(a, "tl_soft_row")?;
    let row = "UPDATE tl_soft_row SET v = v + 1 WHERE id = 1";
    // The change waits on another node, and on its own.
    for uses in [3, 1] {
        let (changer, behind, user) = (a.on(1)?, a.on(2)?, a.on(uses)?);
        behind.run(&format!("BEGIN; {row}"))?;
        user.run("BEGIN; UPDATE tl_soft SET v = v + 1 WHERE id = 1")?;
        while_waits(a, uses, &user, &format!("{row}; COMMIT"), || {
            while_waits(a, 1, &changer, &format!("ALTER TABLE tl_soft ADD w{uses} int"), || {
                let locks = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'tl_soft'::regclass \
                             AND mode = 'AccessExclusiveLock'";
                until("the change is in line", Duration::from_secs(20), || {
                    Ok((a.ask(2, locks)? == "t").then_some(()))
                })?;
                behind.run("UPDATE tl_soft SET v = v + 1 WHERE id = 2")?;
                commit(&behind)
            })??;
            Ok(())
        })??;
    }
    a.expect("SELECT sum(v), count(w1), count(w3) FROM tl_soft", "4,0,0")
}

/// Who had the one and waited for the other would be in a deadlock with the change.
fn statements_wait_at_parents_and_views(a: &Arena) -> Result<()> {
    let part = |n: u32| {
        format!("CREATE TABLE IF NOT EXISTS tl_day{n} PARTITION OF tl_days FOR VALUES IN ({n})")
    };
    let view = "CREATE VIEW tl_all_days AS SELECT * FROM tl_days";
    a.run(1, &format!("CREATE TABLE tl_days(id int PRIMARY KEY, v int) PARTITION BY LIST (id); {}; {}; {view}", part(1), part(2)))?;
    a.run(1, "INSERT INTO tl_days VALUES (1, 1), (2, 2)")?;
    // NOWAIT is not to meet that transaction on any node.
    a.expect("SELECT count(*) FROM tl_days", "2")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {}", part(1)))?;
    a.run(2, "BEGIN; LOCK tl_days NOWAIT")?;
    commit(&one)?;
    let retype =
        format!("DROP VIEW tl_all_days; ALTER TABLE tl_days ALTER v TYPE text USING 'x'; {view}");
    for (change, expected) in [("DROP TABLE tl_day1", "2,2"), (&retype, "2,x")] {
        one.run(&format!("BEGIN; {change}"))?;
        let got = flat(&while_waits(a, 2, &two, "SELECT * FROM tl_all_days", || commit(&one))??);
        ensure!(got == expected, "after {change}: {got}");
    }
    Ok(())
}

fn a_view_is_locked_with_its_tables(a: &Arena) -> Result<()> {
    table(a, "tl_below")?;
    a.run(
        1,
        "CREATE TABLE tl_heir (PRIMARY KEY (id)) INHERITS (tl_below);
         CREATE VIEW tl_inner AS TABLE tl_below; CREATE VIEW tl_outer AS TABLE tl_inner;
         CREATE ROLE tl_viewer; GRANT UPDATE ON tl_outer TO tl_viewer",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for name in ["tl_inner", "tl_below", "tl_heir"] {
        one.run("BEGIN; SET LOCAL ROLE tl_viewer; LOCK tl_outer IN SHARE MODE")?;
        while_waits(a, 2, &two, &format!("DELETE FROM {name} WHERE false"), || commit(&one))??;
    }
    Ok(())
}

fn partitions_lock_both_ends_of_foreign_keys(a: &Arena) -> Result<()> {
    table(a, "tl_referred")?;
    a.run(
        1,
        "CREATE TABLE tl_refers(id int PRIMARY KEY REFERENCES tl_referred) PARTITION BY LIST (id);
         CREATE TABLE tl_joins(id int PRIMARY KEY); INSERT INTO tl_joins VALUES (1)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let attach = "ALTER TABLE tl_refers ATTACH PARTITION tl_joins FOR VALUES IN (1)";
    let delete = "DELETE FROM tl_referred WHERE id = 1";
    one.run(&format!("BEGIN; {attach}"))?;
    let second = while_waits(a, 2, &two, delete, || commit(&one))?;
    ensure!(second.as_ref().is_err_and(|error| error.state == "23503"), "{second:?}");
    a.run(1, "ALTER TABLE tl_refers DETACH PARTITION tl_joins; ALTER TABLE tl_joins DROP CONSTRAINT tl_refers_id_fkey")?;
    two.run(&format!("BEGIN; {delete}"))?;
    let second = while_waits(a, 1, &one, attach, || commit(&two))?;
    ensure!(second.as_ref().is_err_and(|error| error.state == "23503"), "{second:?}");
    Ok(())
}

fn a_sequence_is_changed_between_its_users(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE tl_numbers")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("BEGIN; ALTER SEQUENCE tl_numbers RESTART WITH 1000")?;
    let next = "BEGIN; SELECT nextval('tl_numbers') >= 1000";
    let got = flat(&while_waits(a, 2, &two, next, || commit(&one))??);
    ensure!(got == "t", "a value of the old definition");
    // However many it takes meanwhile.
    let mut last = String::new();
    while_waits(a, 1, &one, "ALTER SEQUENCE tl_numbers INCREMENT 7", || {
        last = two.one("SELECT max(nextval('tl_numbers')) FROM generate_series(1, 5000)")?;
        commit(&two)
    })??;
    a.expect(&format!("SELECT nextval('tl_numbers') > {last}"), "t")
}

/// `lock_timeout` is for waits for somebody, however long the way to other nodes takes.
fn timeouts_are_not_for_the_network(a: &Arena) -> Result<()> {
    for node in a.ids() {
        a.run(node, &format!("CREATE TABLE tl_unused{node}(id int PRIMARY KEY)"))?;
        a.expect(&format!("SELECT count(*) FROM tl_unused{node}"), "0")?;
        a.run(node, &format!("BEGIN; SET lock_timeout = '1ms'; LOCK tl_unused{node}; COMMIT"))?;
    }
    Ok(())
}

/// Other nodes end them a moment later, as after a migration has filled a column.
fn nor_for_commits_that_were_acknowledged(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE tl_filled(id serial PRIMARY KEY) WITH (autovacuum_enabled = off)")?;
    let writer = a.on(1)?;
    for node in [1, 2] {
        let locker = a.on(node)?;
        for _ in 0..40 {
            writer.run("INSERT INTO tl_filled SELECT FROM generate_series(1, 500)")?;
            let locked = locker.run("BEGIN; SET LOCAL lock_timeout = 1; LOCK tl_filled; COMMIT");
            locked.with_context(|| format!("on node {node}"))?;
        }
    }
    Ok(())
}

/// Migrations give up and try again, so that nobody stands in line for long.
fn timeouts_leave_earlier_locks(a: &Arena) -> Result<()> {
    table(a, "tl_kept")?;
    table(a, "tl_used")?;
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    two.run("BEGIN; SELECT FROM tl_used")?;
    one.run("BEGIN; SET LOCAL lock_timeout = '100ms'; ALTER TABLE tl_kept ADD w int; SAVEPOINT s")?;
    let error = one.refused("ALTER TABLE tl_used ADD w int")?;
    ensure!(error.state == "55P03", "{error}");
    one.run("ROLLBACK TO s")?;
    for node in [2, 3] {
        a.run(node, "SET lock_timeout = '10s'; UPDATE tl_used SET v = 1")?;
        let error = a.on(node)?.refused("BEGIN; LOCK tl_kept IN ACCESS SHARE MODE NOWAIT")?;
        ensure!(error.state == "55P03", "{error}");
    }
    commit(&two)?;
    one.run("SET LOCAL lock_timeout = 0; ALTER TABLE tl_used ADD w int")?;
    while_waits(a, 3, &three, "UPDATE tl_used SET w = 1", || commit(&one))??;
    a.expect("SELECT sum(w) FROM tl_used", "10")
}

/// The server refuses such a statement only when it has waited.
fn nobody_waits_for_who_may_not_change(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE tl_nobody; CREATE TYPE tl_kind AS ENUM ('a');
         CREATE TABLE tl_others(id int PRIMARY KEY, k tl_kind)",
    )?;
    let (stranger, user) = (a.on(1)?, a.on(2)?);
    stranger.run("SET ROLE tl_nobody")?;
    for change in
        ["DROP TYPE tl_kind CASCADE", "ALTER TABLE tl_others ADD w int", "TRUNCATE tl_others"]
    {
        user.run("BEGIN; SELECT FROM tl_others")?;
        let ended = std::sync::atomic::AtomicBool::new(false);
        let order = std::sync::atomic::Ordering::Relaxed;
        let (error, looked) = Arena::both(
            || stranger.refused(change).inspect(|_| ended.store(true, order)),
            || {
                let waits = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";
                until("it waits or is refused", Duration::from_secs(20), || {
                    Ok((ended.load(order) || a.ask(2, waits)? == "t").then_some(()))
                })?;
                let free = |node| {
                    a.run(node, "BEGIN; LOCK tl_others IN ACCESS SHARE MODE NOWAIT").map(drop)
                };
                let looked = [2, 3].into_iter().try_for_each(free);
                commit(&user).and(looked)
            },
        );
        looked?;
        let error = error?;
        ensure!(error.state == "42501", "{change}: {error}");
    }
    Ok(())
}

fn locks_end_with_their_node_or_proxy(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "tl_lost")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let proxy = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = 'tl_lost'::regclass AND granted";
    one.run("BEGIN; ALTER TABLE tl_lost ADD w int")?;
    while_waits(a, 2, &two, "SELECT FROM tl_lost", || a.run(2, proxy).map(drop))??;
    commit(&one)?;
    one.run("BEGIN; ALTER TABLE tl_lost ADD x int")?;
    let frozen = a.cluster.node(1)?;
    let read = while_waits(a, 2, &two, "SELECT * FROM tl_lost WHERE id = 1", || {
        frozen.freeze();
        Ok(())
    });
    frozen.thaw();
    drop(one);
    super::failover::all_online(a)?;
    let read = flat(&read??);
    ensure!(read == "1,0,~", "{read}");
    Ok(())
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
            // One server has looked for the name before it waits.
            let finds_it = a.cluster.kind == Kind::Multimaster && create.contains("IF NOT EXISTS");
            ensure!(
                !finds_it && ["23505", "42P07", "42710"].contains(&error.state.as_str()),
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

/// Each locker comes to its own node behind a writer who waits for the other one's proxy.
fn lockers_that_share_go_before_later_writers(a: &Arena) -> Result<()> {
    table(a, "tl_shared")?;
    let earlier = a.on(3)?;
    earlier.run("BEGIN; UPDATE tl_shared SET v = 1 WHERE id = 1")?;
    let (lockers, writers) = ([a.on(1)?, a.on(2)?], [a.on(1)?, a.on(2)?]);
    let lock = "BEGIN; SET LOCAL lock_timeout = '30s'; LOCK tl_shared IN SHARE MODE;
        SELECT count(*) FROM tl_shared";
    // Each of these nodes has one proxy so far.
    let seen = if a.cluster.kind == Kind::Multimaster { 1 } else { 2 };
    let both_have_it = std::sync::Barrier::new(2);
    std::thread::scope(|scope| {
        let counts = lockers.each_ref().map(|locker| {
            scope.spawn(|| -> Result<String> {
                let count = locker.one(lock);
                both_have_it.wait();
                commit(locker)?;
                Ok(count?)
            })
        });
        let written =
            [1, 2].into_iter().try_for_each(|node| is_wanted_by(a, seen, node, "tl_shared"));
        let written = written.and_then(|()| {
            while_waits(a, 1, &writers[0], "INSERT INTO tl_shared VALUES (11)", || {
                let insert = "INSERT INTO tl_shared VALUES (12)";
                Ok(while_waits(a, 2, &writers[1], insert, || commit(&earlier))?.map(drop)?)
            })
        });
        if written.is_err() {
            earlier.run("ROLLBACK")?;
        }
        let counts = counts.map(|count| count.join().expect("no panic"));
        written??;
        let counts = counts.into_iter().collect::<Result<Vec<_>>>()?;
        ensure!(counts == ["10"; 2], "the lockers saw {counts:?} rows");
        Ok(())
    })
}

/// Until so many have or want a table on a node, in a mode that keeps writers out.
fn is_wanted_by(a: &Arena, lockers: usize, node: usize, table: &str) -> Result<()> {
    let asked = format!(
        "SELECT count(*) >= {lockers} FROM pg_locks WHERE relation = '{table}'::regclass
            AND mode IN ('ShareLock', 'ExclusiveLock', 'AccessExclusiveLock')"
    );
    until("the node keeps writers out", Duration::from_secs(20), || {
        Ok((a.ask(node, &asked)? == "t").then_some(()))
    })
}

/// Each one is held up on one node, and then stands there behind a writer who waits for the other one's proxy.
fn lockers_that_share_make_no_circle(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    ["tl_for_one", "tl_for_two", "tl_crossed"].into_iter().try_for_each(|name| table(a, name))?;
    let (lockers, writers) = ([a.on(1)?, a.on(2)?], [a.on(2)?, a.on(3)?]);
    let earlier = [a.on(3)?, a.on(2)?];
    earlier[0].run("BEGIN; UPDATE tl_for_one SET v = 1")?;
    earlier[1].run("BEGIN; UPDATE tl_for_two SET v = 1")?;
    let locks = |node: usize, held_up_at: &str, meanwhile: &dyn Fn() -> Result<()>| -> Result<()> {
        let lock = format!(
            "BEGIN; SET LOCAL lock_timeout = '30s'; LOCK {held_up_at}, tl_crossed IN SHARE MODE; COMMIT"
        );
        let insert = format!("INSERT INTO tl_crossed VALUES (1{node})");
        while_waits(a, node, &lockers[node - 1], &lock, || {
            is_wanted_by(a, 1, node + 1, "tl_crossed")?;
            Ok(while_waits(a, node + 1, &writers[node - 1], &insert, meanwhile)?.map(drop)?)
        })??;
        Ok(())
    };
    let end = || earlier.iter().try_for_each(commit);
    without_deadlock_timeout(a, || locks(1, "tl_for_one", &|| locks(2, "tl_for_two", &end)))?;
    a.expect("SELECT count(*) FROM tl_crossed", "12")
}

/// Runs `work` while `deadlock_timeout` never comes, not for the servers' own processes either.
fn without_deadlock_timeout(a: &Arena, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let set = |to: &str| {
        a.ids().into_iter().try_for_each(|id| {
            a.run(id, &format!("ALTER SYSTEM SET deadlock_timeout = {to}"))?;
            a.run(id, "SELECT pg_reload_conf()")?;
            until("the setting is read", Duration::from_secs(20), || {
                let is_long = a.ask(id, "SHOW deadlock_timeout")? == "1h";
                Ok((is_long != (to == "DEFAULT")).then_some(()))
            })
        })
    };
    let ended = set("'1h'").and_then(|()| work());
    set("DEFAULT").and(ended)
}

fn a_locker_that_shares_stays_behind_earlier_writers(a: &Arena) -> Result<()> {
    table(a, "tl_fair")?;
    table(a, "tl_earlier")?;
    let (first, writer, second) = (a.on(1)?, a.on(2)?, a.on(2)?);
    // It is a locker already, but not of this table.
    second.run("BEGIN; LOCK tl_earlier; SET LOCAL lock_timeout = '300ms'")?;
    first.run("BEGIN; LOCK tl_fair IN SHARE MODE")?;
    while_waits(a, 2, &writer, "INSERT INTO tl_fair VALUES (11)", || {
        let refused = fails(&second, "LOCK tl_fair IN SHARE MODE", "55P03");
        commit(&first).and(refused)
    })??;
    Ok(second.run("ROLLBACK").map(drop)?)
}

/// Or they could hand the table to each other for ever.
fn lockers_of_one_node_stay_behind_earlier_writers(a: &Arena) -> Result<()> {
    table(a, "tl_turns")?;
    table(a, "tl_own")?;
    let (first, writer, second) = (a.on(1)?, a.on(2)?, a.on(1)?);
    for (mode, rows) in [("EXCLUSIVE", "11"), ("SHARE", "12"), ("ACCESS EXCLUSIVE", "13")] {
        let lock = format!("BEGIN; LOCK tl_turns IN {mode} MODE; SELECT count(*) FROM tl_turns");
        first.run(&lock)?;
        while_waits(a, 2, &writer, &format!("INSERT INTO tl_turns VALUES ({rows})"), || {
            let both = lock.replace("LOCK tl_turns", "DELETE FROM tl_own; LOCK tl_own, tl_turns");
            let seen = while_waits(a, 1, &second, &both, || {
                // It has had time to pass, where that is a matter of milliseconds.
                let refused =
                    fails(&a.on(1)?, &format!("SET lock_timeout = '200ms'; {lock}"), "55P03");
                commit(&first).and(refused)
            });
            commit(&second)?;
            let seen = flat(&seen??);
            ensure!(seen == rows, "with {mode} the second locker saw {seen} rows");
            Ok(())
        })??;
    }
    Ok(())
}

/// They wait for a locker who waits for him, wherever the three are.
fn who_is_waited_for_passes_the_writers_behind(a: &Arena) -> Result<()> {
    table(a, "tl_user")?;
    table(a, "tl_also")?;
    let (user, writer) = (a.on(1)?, a.on(3)?);
    user.run("SET lock_timeout = '30s'")?;
    let passes = |node: usize, uses: &str, wanted: &str, mode: &str| -> Result<()> {
        let locker = a.on(node)?;
        user.run(&format!("BEGIN; {uses}"))?;
        while_waits(a, node, &locker, &format!("BEGIN; LOCK {wanted} MODE; COMMIT"), || {
            is_wanted_by(a, 1, 3, "tl_user")?;
            while_waits(a, 3, &writer, "UPDATE tl_user SET v = 3 WHERE id = 3", || {
                let locked = user.run(&format!("LOCK tl_user IN {mode} MODE"));
                commit(&user)?;
                Ok(locked.map(drop)?)
            })??;
            Ok(())
        })??;
        Ok(())
    };
    let write = "UPDATE tl_user SET v = 1 WHERE id = 1";
    without_deadlock_timeout(a, || {
        passes(2, write, "tl_user IN SHARE", "SHARE")?;
        passes(1, write, "tl_user IN EXCLUSIVE", "EXCLUSIVE")?;
        passes(1, "SELECT FROM tl_user", "tl_user IN ACCESS EXCLUSIVE", "ACCESS EXCLUSIVE")?;
        passes(1, "SELECT FROM tl_user WHERE id = 1 FOR UPDATE", "tl_user IN EXCLUSIVE", "SHARE")?;
        // On one server the locker has not come to the second table.
        match a.cluster.kind {
            Kind::Multimaster => {
                passes(1, "DELETE FROM tl_also", "tl_also, tl_user IN EXCLUSIVE", "EXCLUSIVE")
            }
            _ => Ok(()),
        }
    })
}

/// The process that applies a change comes to the table after those who wait for that change. That is no circle.
fn a_commit_waits_for_nobody_in_line(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "tl_applied")?;
    let (locker, writer, reader) = (a.on(1)?, a.on(2)?, admin(a, 2)?);
    locker.run("BEGIN; ALTER TABLE tl_applied ADD w int")?;
    // No proxy keeps this one out, and it makes that moment last for several searches.
    reader.run("BEGIN; SELECT FROM tl_applied")?;
    let update = "SET lock_timeout = '3s'; UPDATE tl_applied SET v = 1";
    let (written, committed) = Arena::both(
        || (writer.refused(update), commit(&reader)),
        || somebody_waits(a, 2).and_then(|()| commit(&locker)),
    );
    let error = written.1.and(committed).and(written.0)?;
    ensure!(error.state == "55P03", "{error}");
    a.expect("SELECT count(w) FROM tl_applied", "0")
}

/// The locker waits for a reader, and that one behind somebody who waits for the locker: the reader goes first.
fn who_only_stands_in_line_makes_no_deadlock(a: &Arena) -> Result<()> {
    table(a, "tl_queue")?;
    table(a, "tl_queue_rows")?;
    let (locker, vacuum, reader) = (a.on(1)?, a.on(2)?, a.on(2)?);
    let update = "UPDATE tl_queue_rows SET v = v + 1 WHERE id = 1";
    reader.run(&format!("BEGIN; {update}"))?;
    locker.run("BEGIN; LOCK tl_queue IN SHARE MODE")?;
    while_waits(a, 2, &vacuum, "VACUUM FULL tl_queue", || {
        let read = while_waits(a, 2, &reader, "SELECT FROM tl_queue; COMMIT", || {
            let updated = locker.run(update);
            commit(&locker)?;
            Ok(updated.map(drop)?)
        });
        Ok(read?.map(drop)?)
    })??;
    a.expect("SELECT v FROM tl_queue_rows WHERE id = 1", "2")
}

/// A change waits for the table's user, that one for a row, and its holder wants a lock that goes with the user's.
fn a_locker_leaves_the_line_in_a_circle(a: &Arena) -> Result<()> {
    table(a, "tl_passed")?;
    table(a, "tl_passed_row")?;
    let row = "UPDATE tl_passed_row SET v = v + 1 WHERE id = 1";
    let (reads, shares) = ("SELECT FROM tl_passed", "LOCK tl_passed IN SHARE MODE");
    // The change waits for its proxy, for its own server, and for another locker.
    for (round, (node, uses)) in [(2, reads), (3, reads), (2, shares)].into_iter().enumerate() {
        let (last, user, changer) = (a.on(1)?, a.on(node)?, a.on(3)?);
        last.run(&format!("BEGIN; SET LOCAL deadlock_timeout = '20ms'; {row}"))?;
        user.run(&format!("BEGIN; {uses}"))?;
        while_waits(a, node, &user, &format!("{row}; COMMIT"), || {
            while_waits(
                a,
                3,
                &changer,
                &format!("ALTER TABLE tl_passed ADD w{round} int"),
                || {
                    last.run(&format!("CREATE INDEX tl_passed{round} ON tl_passed(v)"))?;
                    commit(&last)
                },
            )??;
            Ok(())
        })??;
    }
    a.expect("SELECT count(w0 + w1 + w2), (SELECT sum(v) FROM tl_passed_row) FROM tl_passed", "0,6")
}

/// By the very transaction that it waits for.
fn a_locker_keeps_its_place_while_other_tables_are_locked(a: &Arena) -> Result<()> {
    table(a, "tl_place")?;
    table(a, "tl_aside")?;
    let (first, user, later) = (a.on(1)?, a.on(2)?, a.on(3)?);
    user.run("BEGIN; SELECT FROM tl_place")?;
    let has = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'tl_place'::regclass AND mode = 'AccessExclusiveLock'";
    while_waits(a, 1, &first, "TRUNCATE tl_place", || {
        until("the locker is in line", Duration::from_secs(20), || {
            Ok((a.ask(2, has)? == "t" && a.ask(3, has)? == "t").then_some(()))
        })?;
        let rows = while_waits(a, 3, &later, "TABLE tl_place", || {
            user.run("LOCK tl_aside")?;
            commit(&user)
        })??;
        ensure!(rows.is_empty(), "a later reader went first");
        Ok(())
    })??;
    Ok(())
}

/// One server sees this circle whole, and looks for it in the same moment as the nodes do.
fn a_deadlock_has_one_victim(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE tl_locked(id int PRIMARY KEY); CREATE TABLE tl_shown(id int PRIMARY KEY)",
    )?;
    let (locker, reader) = (a.on(1)?, a.on(2)?);
    let ends = |session: &Session, sql: &str| {
        let state = session.run(sql).err().map(|error| error.state);
        session.run("ROLLBACK").map(|_| state)
    };
    for round in 0..30 {
        locker.run("BEGIN; SET LOCAL deadlock_timeout = 20; LOCK tl_locked")?;
        reader.run(&format!(
            "BEGIN; SET LOCAL deadlock_timeout = {}; TABLE tl_shown",
            20 + round % 4
        ))?;
        let states = std::thread::scope(|scope| {
            let locks = scope.spawn(|| ends(&locker, "LOCK tl_shown"));
            anyhow::Ok([ends(&reader, "TABLE tl_locked")?, locks.join().expect("no panic")?])
        })?;
        ensure!(states.iter().flatten().eq(["40P01"]), "round {round}: {states:?}");
    }
    Ok(())
}

/// For a table that its leader does not have.
fn a_parallel_worker_waits_too(a: &Arena) -> Result<()> {
    table(a, "tl_worker")?;
    let [force, read] = super::rings::read_by_worker(a, "tl_worker")?;
    let (reader, locker) = (a.on(1)?, a.on(2)?);
    reader.run(&force)?;
    locker.run("BEGIN; LOCK tl_worker")?;
    let error = reader.refused(&format!("SET lock_timeout = '500ms'; {read}"))?;
    ensure!(error.state == "55P03", "{error}");
    locker.run("ROLLBACK")?;
    ensure!(reader.one(&read)? == "10");
    Ok(())
}
