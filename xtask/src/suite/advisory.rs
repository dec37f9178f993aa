//! Advisory locks exclude sessions of all nodes, as those of one server do: migration tools rely on it.

use super::arena::{Arena, flat};
use super::checks;
use super::failover::{BACK_WITHIN, GO_ON_WITHIN, all_online};
use super::row_waits::while_waits;
use super::settings::Trio;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("advisory":
    prepared_before_the_cluster,
    taken_before_the_cluster,
    all_functions_exclude_other_nodes,
    counted_and_released,
    a_release_wakes_who_waits,
    a_transactions_lock_ends_when_all_see_its_commit,
    locks_that_it_has_only_tried_hold_up_nobody,
    in_functions_views_and_prepared_statements,
    a_function_with_a_similar_word_is_inlined,
    calls_outside_of_queries,
    an_oid_as_the_key_gets_a_warning,
    timeouts_and_cancel_end_the_wait,
    one_of_a_deadlock_gives_way,
    who_shares_leaves_the_line_in_a_circle,
    who_shares_leaves_the_line_of_his_own_server,
    of_many_who_try_one_gets_it,
    migrations_run_once,
    killed_session_frees_its_locks,
    frozen_node_loses_its_locks,
    killed_node_loses_its_locks,
    old_way,
);

/// Whether a session of this node gets the lock if it does not wait. It gives it back.
fn is_free(a: &Arena, node: usize, key: &str) -> Result<bool> {
    Ok(a.ask(node, &format!("SELECT pg_try_advisory_xact_lock({key})"))? == "t")
}

fn all_functions_exclude_other_nodes(a: &Arena) -> Result<()> {
    for (number, key) in ["7301", "-1", "73, 1"].into_iter().enumerate() {
        for span in ["", "xact_"] {
            for (how, shares) in [("", "f"), ("_shared", "t")] {
                for first in ["", "try_"] {
                    let (one, two) = (a.on(1)?, a.on(2 + number % 2)?);
                    let lock = format!("pg_{first}advisory_{span}lock{how}({key})");
                    one.run(&format!("BEGIN; SELECT {lock}"))?;
                    let other = format!("SELECT pg_try_advisory_{span}lock");
                    two.run("BEGIN")?;
                    let alone = two.one(&format!("{other}({key})"))?;
                    let shared = two.one(&format!("{other}_shared({key})"))?;
                    ensure!(
                        (alone.as_str(), shared.as_str()) == ("f", shares),
                        "{lock}: {alone}, {shared}"
                    );
                    // A bigint and two ints are never the same.
                    ensure!(is_free(a, 3, "73, 7301")? && is_free(a, 3, "313532612609")?, "{lock}");
                    // A session that is only closed keeps its locks until its process has ended.
                    for session in [one, two] {
                        session.run("ROLLBACK; SELECT pg_advisory_unlock_all()")?;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Who waits also asks by himself: after 1.5 s, and next a second later. On a busy machine a try may fail for that.
fn a_release_wakes_who_waits(a: &Arena) -> Result<()> {
    for (take, release) in [
        ("BEGIN; SELECT pg_advisory_lock(7390)", Some("SELECT pg_advisory_unlock(7390)")),
        ("BEGIN; SAVEPOINT s; SELECT pg_advisory_xact_lock(7390)", Some("ROLLBACK TO s")),
        ("SELECT pg_advisory_lock(7390)", None),
        ("SELECT pg_advisory_lock(7390)", Some("DISCARD ALL")),
        (
            "BEGIN; SELECT pg_advisory_xact_lock(7390); PREPARE TRANSACTION 'adv_wakes'",
            Some("COMMIT PREPARED 'adv_wakes'"),
        ),
    ] {
        until(take, Duration::from_secs(60), || {
            let (one, two) = (a.on(1)?, a.on(2)?);
            one.run(take)?;
            let mut holder = Some(one);
            let wait = "SET lock_timeout = 2400; SELECT pg_advisory_xact_lock(7390)";
            let got = while_waits(a, 2, &two, wait, || {
                std::thread::sleep(Duration::from_millis(1600));
                match holder.as_ref().zip(release) {
                    Some((one, sql)) => drop(one.run(sql)?),
                    None => holder = None,
                }
                Ok(())
            })?;
            Ok(got.ok())
        })?;
    }
    Ok(())
}

fn counted_and_released(a: &Arena) -> Result<()> {
    let one = a.on(1)?;
    one.run("SELECT pg_advisory_lock(7302), pg_advisory_lock(7302)")?;
    one.run("SELECT pg_advisory_unlock(7302)")?;
    ensure!(!is_free(a, 2, "7302")?, "it was taken twice and released once");
    ensure!(one.one("SELECT pg_advisory_unlock(7302)")? == "t", "it was not there any more");
    ensure!(is_free(a, 2, "7302")?, "it was released as often as it was taken");
    one.run("SELECT pg_advisory_lock(7302), pg_advisory_lock(7303)")?;
    one.run("SELECT pg_advisory_unlock_all()")?;
    ensure!(is_free(a, 2, "7302")? && is_free(a, 3, "7303")?, "all were released");
    // A savepoint's locks go with it.
    one.run("BEGIN; SELECT pg_advisory_xact_lock(7302); SAVEPOINT s; SELECT pg_advisory_xact_lock(7303)")?;
    one.run("ROLLBACK TO s")?;
    ensure!(!is_free(a, 2, "7302")? && is_free(a, 2, "7303")?, "after ROLLBACK TO");
    // Who waits for a lock that shares its own gets the stronger one before others.
    let two = a.on(2)?;
    one.run("COMMIT; SELECT pg_advisory_lock_shared(7302)")?;
    while_waits(a, 2, &two, "SELECT pg_advisory_lock(7302)", || {
        one.run("SELECT pg_advisory_lock(7302)")?;
        one.run("SELECT pg_advisory_unlock(7302)")?;
        one.run("SELECT pg_advisory_unlock_shared(7302)")?;
        Ok(())
    })??;
    ensure!(!is_free(a, 1, "7302")?, "the other one has it now");
    Ok(())
}

/// What the holder has written is there for the next one.
fn a_transactions_lock_ends_when_all_see_its_commit(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE av_count(id int PRIMARY KEY, n int)")?;
    a.run(1, "INSERT INTO av_count VALUES (1, 0)")?;
    // Read and written in two statements: only the lock keeps it right.
    let add = |node: usize| -> Result<()> {
        let session = a.on(node)?;
        for _ in 0..30 {
            session.run("BEGIN; SELECT pg_advisory_xact_lock(7304)")?;
            let n: i64 = session.one("SELECT n FROM av_count")?.parse()?;
            session.run(&format!("UPDATE av_count SET n = {}; COMMIT", n + 1))?;
        }
        Ok(())
    };
    let add = &add;
    std::thread::scope(|scope| {
        let all: Vec<_> =
            [1, 2, 3, 1].map(|node| scope.spawn(move || add(node))).into_iter().collect();
        all.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    a.expect("SELECT n FROM av_count", "120")
}

/// While a transaction with many locks commits, all keys count as taken. A worker who has passed by many jobs has one.
fn locks_that_it_has_only_tried_hold_up_nobody(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let load = super::causes::slow_commits(a)?;
    a.run(1, "CREATE TABLE av_taken(id int)")?;
    let (busy, observer, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
    busy.run("SELECT pg_advisory_lock(74, job) FROM generate_series(1, 20) AS job")?;
    let mut round = 0;
    until("a lock is granted during the commit", Duration::from_secs(20), || {
        let worker = a.on(1)?;
        round += 1;
        worker.run(&load)?;
        let pid = worker.backend()?;
        std::thread::scope(|scope| {
            let commit = scope.spawn(|| {
                worker.run(&format!(
                    "INSERT INTO av_taken SELECT {round} FROM generate_series(1, 21) AS job
                     WHERE pg_try_advisory_xact_lock(74, job)"
                ))
            });
            let is_committed = format!("SELECT count(*) FROM av_taken WHERE id = {round}");
            while observer.one(&is_committed)? == "0" && !commit.is_finished() {}
            let is_free = other.one("SELECT pg_try_advisory_xact_lock(75, 1)")? == "t";
            let has_lock =
                format!("SELECT count(*) FROM pg_locks WHERE pid = {pid} AND classid = 74");
            Ok((is_free && observer.one(&has_lock)? == "1").then_some(()))
        })
    })
}

fn in_functions_views_and_prepared_statements(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION av_plpgsql() RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_lock(7305); END $$;
         CREATE FUNCTION av_sql() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_lock(7305)';
         CREATE FUNCTION av_body() RETURNS void LANGUAGE sql BEGIN ATOMIC SELECT pg_advisory_lock(7305); END;
         CREATE VIEW av_view AS SELECT pg_try_advisory_lock(7305) AS got",
    )?;
    let ways = [
        "SELECT av_plpgsql()",
        "SELECT av_sql()",
        "SELECT av_body()",
        "SELECT got FROM av_view",
        "DO $$ DECLARE got boolean; BEGIN got := pg_try_advisory_lock(7305); END $$",
        "PREPARE av_lock(bigint) AS SELECT pg_advisory_lock($1); EXECUTE av_lock(7305)",
    ];
    for way in ways {
        let one = a.on(1)?;
        one.run(way)?;
        ensure!(!is_free(a, 2, "7305")?, "{way} did not exclude node 2");
        ensure!(one.one("SELECT pg_advisory_unlock(7305)")? == "t", "{way}");
    }
    // Prepared in the protocol, and planned for good after a few times.
    let one = a.on(3)?;
    for _ in 0..8 {
        one.execute("SELECT pg_advisory_lock($1)", &[&7305_i64])?;
        ensure!(!is_free(a, 2, "7305")?, "a prepared statement did not exclude node 2");
        one.run("SELECT pg_advisory_unlock_all()")?;
    }
    // Who may not call the server's function may not call ours.
    let (role, function) = ("av_nobody", "FUNCTION pg_advisory_lock(bigint)");
    let one = a.on(1)?;
    one.run(&format!("CREATE ROLE {role}"))?;
    one.run(&format!("BEGIN; REVOKE EXECUTE ON {function} FROM PUBLIC; SET LOCAL ROLE {role}"))?;
    let error = one.refused("SELECT pg_advisory_lock(7305)")?;
    ensure!(error.state == "42501", "{error}");
    one.run("ROLLBACK")?;
    one.run(&format!("DROP ROLE {role}")).map(drop)?;
    Ok(())
}

fn a_function_with_a_similar_word_is_inlined(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE av_asset(id int PRIMARY KEY, advisory_level int, assetvalue int);
         CREATE FUNCTION av_urgent(av_asset) RETURNS bool STABLE LANGUAGE sql AS 'SELECT $1.advisory_level > $1.assetvalue'",
    )?;
    let plan = a.ask(1, "EXPLAIN SELECT FROM av_asset WHERE av_urgent(av_asset)")?;
    ensure!(plan.contains("advisory_level > assetvalue"), "{plan}");
    Ok(())
}

/// None of them locks on its own node only, unless that is asked for.
fn calls_outside_of_queries(a: &Arena) -> Result<()> {
    let (one, lock) = (a.on(1)?, "pg_try_advisory_lock(7320)");
    one.run(&format!(
        "CREATE PROCEDURE av_takes(boolean) LANGUAGE sql AS '';
         CREATE TABLE av_default(id int PRIMARY KEY, got boolean DEFAULT {lock});
         CREATE TABLE av_checked(id int PRIMARY KEY CHECK ({lock}))"
    ))?;
    for way in [
        &format!("CALL av_takes({lock})"),
        &format!(
            "DO $$ BEGIN FOR i IN 1..3 LOOP CALL av_takes(i = 3 AND {lock}); COMMIT; END LOOP; END $$"
        ),
        "INSERT INTO av_default VALUES (1)",
    ] {
        one.run(way)?;
        ensure!(!is_free(a, 2, "7320")?, "{way} did not exclude node 2");
        one.run("SELECT pg_advisory_unlock_all()")?;
    }
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    ensure!(one.notices().is_empty(), "a lock that holds on all nodes has warned");
    for way in [
        &format!("EXECUTE av_given({lock})"),
        "INSERT INTO av_checked VALUES (1); DELETE FROM av_checked",
        "COPY av_default(id) FROM '/dev/null'",
    ] {
        let session = a.on(1)?;
        session.run("PREPARE av_given(boolean) AS SELECT $1")?;
        for (setting, warnings) in [("off", 0), ("on", 1), ("on", 0)] {
            session.run(&format!(
                "SET multimaster.advisory_locks = {setting}; {way}; SELECT pg_advisory_unlock_all()"
            ))?;
            let said = session.notices();
            ensure!(said.len() == warnings, "{way} with {setting}: {said:?}");
        }
    }
    Ok(())
}

fn timeouts_and_cancel_end_the_wait(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SELECT pg_advisory_lock(7306)")?;
    let lock = "SELECT pg_advisory_lock(7306)";
    for (setting, state) in [("lock_timeout", "55P03"), ("statement_timeout", "57014")] {
        let error = two.refused(&format!("SET {setting} = '300ms'; {lock}"))?;
        ensure!(error.state == state, "{setting}: {error}");
    }
    let canceller = two.canceller();
    let canceled = while_waits(a, 2, &two, lock, || canceller.cancel())?;
    let state = canceled.err().map(|error| error.state);
    ensure!(state.as_deref() == Some("57014"), "{state:?}");
    // A block that catches it goes on without the lock.
    two.run(
        "SET lock_timeout = '300ms';
         DO $$ BEGIN PERFORM pg_advisory_lock(7306); EXCEPTION WHEN lock_not_available THEN NULL; END $$",
    )?;
    one.run("SELECT pg_advisory_unlock(7306)")?;
    ensure!(is_free(a, 3, "7306")?, "who has given up keeps others waiting");
    Ok(())
}

fn one_of_a_deadlock_gives_way(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE av_dead(id int PRIMARY KEY); INSERT INTO av_dead VALUES (1)")?;
    let lock = |key: u32| format!("SELECT pg_advisory_xact_lock({key})");
    // The second time a lock of node 2's own server is in the circle.
    for through in [false, true] {
        let (one, two, third) = (a.on(1)?, a.on(2)?, a.on(2)?);
        one.run(&format!("BEGIN; {}", lock(7307)))?;
        two.run(&format!("BEGIN; {}", lock(7308)))?;
        let row = "SELECT FROM av_dead WHERE id = 1 FOR UPDATE";
        let wants = if through { row.to_owned() } else { lock(7307) };
        if through {
            third.run(&format!("BEGIN; {row}"))?;
        }
        let outcomes = std::thread::scope(|scope| {
            let run =
                |session: &Session, sql: String| session.run(&format!("{sql}; COMMIT")).map(drop);
            let (one, two, third) = (&one, &two, &third);
            let all = [
                scope.spawn(move || run(one, lock(7308))),
                scope.spawn(move || run(two, wants)),
                scope.spawn(move || if through { run(third, lock(7307)) } else { Ok(()) }),
            ];
            all.map(|one| one.join().expect("no panic"))
        });
        let errors: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
        ensure!(errors.len() == 1 && errors[0].state == "40P01", "{errors:?}");
    }
    Ok(())
}

fn of_many_who_try_one_gets_it(a: &Arena) -> Result<()> {
    let sessions = [1, 2, 3, 1, 2, 3].map(|node| a.on(node));
    let sessions = sessions.into_iter().collect::<Result<Vec<_>>>()?;
    for round in 0..30 {
        let lock = format!("SELECT pg_try_advisory_lock(7309, {round})");
        let got = std::thread::scope(|scope| {
            let all: Vec<_> = sessions.iter().map(|one| scope.spawn(|| one.one(&lock))).collect();
            let all = all.into_iter().map(|one| one.join().expect("no panic"));
            all.collect::<Result<Vec<_>, _>>()
        })?;
        let count = got.iter().filter(|got| *got == "t").count();
        ensure!(count == 1, "round {round}: {count} have it");
    }
    Ok(())
}

/// As Rails, Prisma and Flyway do it: whoever has the lock looks what is to be done, and does it.
fn migrations_run_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE av_migrations(version int PRIMARY KEY, node int)")?;
    let migrate = |node: usize| -> Result<()> {
        let session = a.on(node)?;
        session.run("SELECT pg_advisory_lock(72707369)")?;
        for version in 1..=3 {
            let done = format!("SELECT count(*) FROM av_migrations WHERE version = {version}");
            if session.one(&done)? == "0" {
                session.run(&format!(
                    "BEGIN; CREATE TABLE av_made_{version}(id int PRIMARY KEY);
                     INSERT INTO av_migrations VALUES ({version}, {node}); COMMIT"
                ))?;
            }
        }
        session.run("SELECT pg_advisory_unlock(72707369)")?;
        Ok(())
    };
    let migrate = &migrate;
    std::thread::scope(|scope| {
        let all: Vec<_> = a.ids().into_iter().map(|id| scope.spawn(move || migrate(id))).collect();
        all.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    a.expect("SELECT count(*) FROM av_migrations", "3")
}

fn killed_session_frees_its_locks(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SELECT pg_advisory_lock(7310)")?;
    let kill = format!("SELECT pg_terminate_backend({})", one.backend()?);
    while_waits(a, 2, &two, "SELECT pg_advisory_lock(7310)", || a.run(1, &kill).map(drop))??;
    ensure!(!is_free(a, 3, "7310")?, "the next one has it");
    Ok(())
}

/// A session of node 3 has a lock; the node is lost, and comes back as `back` brings it.
fn is_lost_and_comes_back(
    a: &Arena,
    key: u32,
    lose: impl FnOnce() -> Result<()>,
    back: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (old, new) = (a.on(3)?, a.on(1)?.patience(GO_ON_WITHIN + Duration::from_secs(10)));
    let lock = format!("SELECT pg_advisory_lock({key})");
    old.run(&lock)?;
    ensure!(!is_free(a, 1, &key.to_string())?, "node 3 has it");
    lose()?;
    let members = "SELECT 3 = ANY (members) FROM mtm.generations ORDER BY num DESC LIMIT 1";
    new.run(&lock)?;
    let with_three = new.one(members)?;
    let waited = back();
    ensure!(with_three == "f", "the lock was given away while node 3 was a member");
    waited?;
    all_online(a)?;
    // Its old session knows that it has lost the lock: it is gone.
    ensure!(old.run("SELECT 1").is_err(), "the old session goes on");
    for id in a.ids() {
        ensure!(!is_free(a, id, &key.to_string())?, "node 1 has it, and node {id} does not know");
    }
    new.run("SELECT pg_advisory_unlock_all()")?;
    until("it is free on node 3", GO_ON_WITHIN, || {
        Ok(is_free(a, 3, &key.to_string())?.then_some(()))
    })
}

fn frozen_node_loses_its_locks(a: &Arena) -> Result<()> {
    let node = a.cluster.node(3)?;
    let freeze = || {
        node.freeze();
        Ok(())
    };
    is_lost_and_comes_back(a, 7311, freeze, || {
        node.thaw();
        Ok(())
    })
}

fn killed_node_loses_its_locks(a: &Arena) -> Result<()> {
    let node = a.cluster.node(3)?;
    is_lost_and_comes_back(a, 7312, || node.kill(), || node.start())
}

fn old_way(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SET multimaster.advisory_locks = off; SELECT pg_advisory_lock(7313)")?;
    two.run("SET multimaster.advisory_locks = off")?;
    let got = flat(&two.run("SELECT pg_try_advisory_lock(7313)")?);
    ensure!(got == "t", "with the setting off they are each node's own");
    ensure!(!is_free(a, 1, "7313")?, "and exclude sessions of the same node");
    Ok(())
}

/// Drivers keep their plans while `init_cluster` makes a node of the server.
fn prepared_before_the_cluster(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("planned", Kind::Multimaster, 1, &[])?;
    let admin = cluster.node(1)?.connect_as(crate::server::DATABASE, "mtm_admin")?;
    admin.run("SELECT mtm.unconfigure_node()")?;
    let driver = cluster.session(1)?;
    driver.run("PREPARE locks AS SELECT pg_advisory_xact_lock(1); EXECUTE locks")?;
    cluster.unite()?;
    let plan = driver.one("EXPLAIN (VERBOSE, FORMAT JSON) EXECUTE locks")?;
    ensure!(plan.contains("mtm.advisory_lock"), "the lock stays on its node: {plan}");
    drop((admin, driver));
    cluster.destroy()
}

/// An application's leader has its lock for weeks.
fn taken_before_the_cluster(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let trio = Trio::start(a, [&[]; 3])?;
    let leader = trio.on(3)?;
    leader.run("SELECT pg_advisory_lock(7330)")?;
    trio.init(&trio.peers())?;
    let rival = until("node 1 serves", BACK_WITHIN, || Ok(Some(trio.on(1)?)))?;
    let got = rival.one("SELECT pg_try_advisory_lock(7330)")?;
    // It is ended if its node had to recover.
    ensure!(got == "f" || leader.run("SELECT").is_err(), "two sessions have the lock");
    drop(leader);
    Ok(rival.run("SELECT pg_advisory_lock(7330)").map(drop)?)
}

/// He stands behind somebody who wants the lock alone, while its holder waits for him.
fn who_shares_leaves_the_line_in_a_circle(a: &Arena) -> Result<()> {
    let (shared, other) =
        ("SELECT pg_advisory_xact_lock_shared(7321)", "SELECT pg_advisory_xact_lock(7322)");
    // The holder is waited for from another node, and on his own.
    for node in [3, 2] {
        let (last, holder, alone) = (a.on(1)?, a.on(2)?, a.on(node)?);
        last.run(&format!("BEGIN; SET LOCAL deadlock_timeout = '20ms'; {other}"))?;
        holder.run(&format!("BEGIN; {shared}"))?;
        let (backend, held) = (alone.backend()?, holder.backend()?);
        while_waits(a, node, &alone, "SELECT pg_advisory_xact_lock(7321)", || {
            until("there is a line", Duration::from_secs(20), || {
                Ok((a.ask(1, "SELECT pg_try_advisory_xact_lock_shared(7321)")? == "f")
                    .then_some(()))
            })?;
            let cancel = holder.canceller();
            let passed = while_waits(a, 2, &holder, other, || {
                last.run(shared)?;
                cancel.cancel()
            });
            holder.run("ROLLBACK")?;
            drop(passed?);
            // Now only he who has passed is in the way.
            let asks = format!(
                "SELECT wait_event = 'advisory' AND {held} <> ALL (pg_blocking_pids(pid))
                 FROM pg_stat_activity WHERE pid = {backend}"
            );
            until("the other one waits for him", Duration::from_secs(20), || {
                Ok((a.ask(node, &asks)? == "t").then_some(()))
            })?;
            last.run("COMMIT")?;
            Ok(())
        })??;
    }
    Ok(())
}

/// The same with all three on one node, and a circle that their server does not see whole.
fn who_shares_leaves_the_line_of_his_own_server(a: &Arena) -> Result<()> {
    let lock = |key: u32| format!("SELECT pg_advisory_xact_lock({key})");
    let shared = "SELECT pg_advisory_xact_lock_shared(7323)";
    let (last, holder, alone, far) = (a.on(1)?, a.on(1)?, a.on(1)?, a.on(2)?);
    last.run(&format!("BEGIN; {}", lock(7324)))?;
    far.run(&format!("BEGIN; SET LOCAL deadlock_timeout = '20ms'; {}", lock(7325)))?;
    holder.run(&format!("BEGIN; {shared}"))?;
    while_waits(a, 1, &alone, &lock(7323), || {
        let line = "SELECT count(*) FROM pg_locks WHERE objid = 7323 AND NOT granted";
        until("there is a line", Duration::from_secs(20), || {
            Ok((a.ask(1, line)? == "1").then_some(()))
        })?;
        while_waits(a, 1, &holder, &format!("{}; COMMIT", lock(7325)), || {
            while_waits(a, 2, &far, &format!("{}; COMMIT", lock(7324)), || {
                Ok(last.run(&format!("{shared}; COMMIT")).map(drop)?)
            })??;
            Ok(())
        })??;
        Ok(())
    })??;
    Ok(())
}

/// Each node would lock another number.
fn an_oid_as_the_key_gets_a_warning(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE adv_jobs(id int PRIMARY KEY)")?;
    for (key, warnings) in [
        ("'adv_jobs'::regclass::int, id", 1),
        ("tableoid::int, id", 1),
        ("'adv_jobs'::regclass::oid::bigint << 32 | id", 1),
        ("hashtext(tableoid::regclass::text), id", 0),
        ("(SELECT 1), id", 0),
        ("'pg_namespace'::regclass::int8", 0),
    ] {
        let session = a.on(1)?;
        session
            .run(&format!("SELECT pg_try_advisory_xact_lock({key}) FROM adv_jobs;").repeat(2))?;
        let said = session.notices();
        ensure!(
            said.iter().filter(|one| one.contains("an OID")).count() == warnings,
            "{key}: {said:?}"
        );
    }
    Ok(())
}
