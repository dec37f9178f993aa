//! Statements CONCURRENTLY beside other changes of the same table: one waits for the other, or gives way. None
//! stands still.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::concurrently::{comes_true, during, indexes, partitioned, partitions, writer};
use super::failing::admin;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::session::Session;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("concurrently_races":
    an_open_change_is_waited_for,
    a_change_in_the_middle_gives_way,
    an_index_is_renamed_in_the_middle,
    a_partition_is_renamed_in_the_middle,
    its_role_is_renamed_in_the_middle,
    a_detach_goes_before_who_waits_for_it,
    a_circle_through_an_advisory_lock,
    instances_that_start_together_take_turns,
    a_turn_is_awaited_until_the_timeout,
    at_the_same_moment,
    one_shortly_after_the_other,
);

/// Somebody waits for a lock of this kind.
fn waits_for(kind: &str) -> String {
    format!(
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND wait_event = '{kind}'"
    )
}

fn an_open_change_is_waited_for(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_open(id int PRIMARY KEY, v int)")?;
    for (column, statement) in [
        ("a", "CREATE INDEX CONCURRENTLY cr_open_v ON cr_open(v)"),
        ("b", "DROP INDEX CONCURRENTLY cr_open_v"),
    ] {
        let held = writer(a, 2, &format!("ALTER TABLE cr_open ADD {column} int"))?;
        during(a, 1, statement, || {
            comes_true(a, 1, &waits_for("tuple"))?;
            Ok(held.run("COMMIT").map(drop)?)
        })??;
    }
    a.expect(&indexes("cr_open"), "~")
}

/// It has the lock that its node needs for the statement, and needs the statement's on the statement's node.
fn a_change_in_the_middle_gives_way(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_mid(id int PRIMARY KEY, v int)")?;
    for change in [
        "SET multimaster.row_locks = off; ALTER TABLE cr_mid SET (fillfactor = 50)",
        "ALTER INDEX cr_mid_v RENAME TO cr_mid_w",
    ] {
        a.run(1, "CREATE INDEX cr_mid_v ON cr_mid(v)")?;
        let reader = writer(a, 1, "SELECT FROM cr_mid")?;
        during(a, 1, "DROP INDEX CONCURRENTLY cr_mid_v", || {
            let invalid =
                "SELECT NOT indisvalid FROM pg_index WHERE indexrelid = to_regclass('cr_mid_v')";
            comes_true(a, 2, invalid)?;
            let other = writer(a, 2, change)?;
            reader.run("COMMIT")?;
            let error = other.refused("COMMIT")?;
            ensure!(is_retryable(&error), "{change}: {error}");
            Ok(())
        })??;
        a.expect(&indexes("cr_mid"), "~")?;
    }
    Ok(())
}

/// One server lets that happen, too.
fn an_index_is_renamed_in_the_middle(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_name(id int PRIMARY KEY, v int)")?;
    let held = writer(a, 2, "INSERT INTO cr_name VALUES (1, 1)")?;
    during(a, 1, "CREATE INDEX CONCURRENTLY cr_name_v ON cr_name(v)", || {
        // The origin has nothing more to do but to wait for node 2.
        let built = "SELECT count(*) = 1 FROM pg_stat_progress_create_index \
                     WHERE relid = 'cr_name'::regclass AND phase = 'index validation: scanning table'";
        comes_true(a, 1, built)?;
        comes_true(
            a,
            3,
            "SELECT indisready FROM pg_index WHERE indexrelid = to_regclass('cr_name_v')",
        )?;
        a.run(3, "ALTER INDEX cr_name_v RENAME TO cr_name_w")?;
        Ok(held.run("COMMIT").map(drop)?)
    })??;
    a.expect(&indexes("cr_name"), "CREATE INDEX cr_name_w ON public.cr_name USING btree (v)")?;
    a.expect("SET enable_seqscan = off; SELECT id FROM cr_name WHERE v = 1", "1")
}

fn a_partition_is_renamed_in_the_middle(a: &Arena) -> Result<()> {
    partitioned(a, "cr_part")?;
    let reader = writer(a, 2, "SELECT FROM cr_part WHERE id = 150")?;
    during(a, 1, "ALTER TABLE cr_part DETACH PARTITION cr_part_1 CONCURRENTLY", || {
        comes_true(a, 3, &format!("SELECT ({}) LIKE '%(left out)%'", partitions("cr_part")))?;
        a.run(3, "ALTER TABLE cr_part_1 RENAME TO cr_part_old")?;
        Ok(reader.run("COMMIT").map(drop)?)
    })??;
    a.expect(&partitions("cr_part"), "cr_part_2")
}

/// Another role gets its name: no step is that one's.
fn its_role_is_renamed_in_the_middle(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "cr_eve")?;
    a.run(1, "CREATE ROLE cr_other CONNECTION LIMIT 7")?;
    session.run(
        "CREATE FUNCTION f(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF (SELECT rolconnlimit = 7 FROM pg_roles WHERE rolname = session_user) THEN RAISE 'as the other role'; END IF;
           RETURN id; END $$;
         CREATE TABLE p(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE t PARTITION OF p FOR VALUES IN (1);
         INSERT INTO p VALUES (1)",
    )?;
    let swap = "ALTER ROLE cr_eve RENAME TO cr_third; ALTER ROLE cr_other RENAME TO cr_eve;
                ALTER ROLE cr_third RENAME TO cr_other";
    let invalid = "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'cr_eve.i'::regclass";
    for statement in [
        "CREATE INDEX CONCURRENTLY i ON t (f(id))",
        "REINDEX INDEX CONCURRENTLY i",
        "DROP INDEX CONCURRENTLY i",
        "ALTER TABLE p DETACH PARTITION t CONCURRENTLY",
    ] {
        if statement.starts_with("REINDEX") {
            for id in a.ids() {
                admin(a, id)?.run(invalid)?;
            }
        }
        let hold = |id| writer(a, id, "DELETE FROM cr_eve.p WHERE id = 1 AND random() < 0");
        let held = [hold(2)?, hold(3)?];
        let (ended, renamed) = Arena::both(
            || session.run(statement),
            move || -> Result<()> {
                let waits = format!("{} AND query LIKE '%index_step%'", waits_for("virtualxid"));
                comes_true(a, 2, &waits)?;
                comes_true(a, 3, &waits)?;
                a.run(3, swap)?;
                held.iter().try_for_each(|one| Ok(one.run("COMMIT").map(drop)?))
            },
        );
        ended.context(statement)?;
        renamed?;
    }
    a.expect(&indexes("cr_eve.t"), "~")?;
    a.expect("SELECT count(*) FROM cr_eve.p", "0")
}

/// The statement needs a second session of its node, which must not stand in line behind that one.
fn a_detach_goes_before_who_waits_for_it(a: &Arena) -> Result<()> {
    partitioned(a, "cr_line")?;
    let held = writer(a, 1, "COMMENT ON TABLE cr_line_1 IS 'busy'")?;
    let wanted = |table: &str| {
        let query = format!(
            "SELECT count(*) > 0 FROM pg_locks WHERE relation = '{table}'::regclass AND NOT granted"
        );
        comes_true(a, 1, &query)
    };
    during(a, 1, "ALTER TABLE cr_line DETACH PARTITION cr_line_1 CONCURRENTLY", || {
        wanted("cr_line_1")?;
        let (locked, released) = Arena::both(
            || a.run(1, "BEGIN; LOCK TABLE ONLY cr_line; COMMIT"),
            || wanted("cr_line").and_then(|()| Ok(held.run("ROLLBACK")?)),
        );
        locked.and(released).map(drop)
    })??;
    a.expect(&partitions("cr_line"), "cr_line_2")
}

/// Two tools migrate at once: the build waits for the snapshot of the one that waits for the other's lock.
fn a_circle_through_an_advisory_lock(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_lock(id int PRIMARY KEY, v int)")?;
    let (first, second) = (a.on(1)?, a.on(2)?);
    first.run("SELECT pg_advisory_lock(310310)")?;
    second.run("SET deadlock_timeout = '200ms'")?;
    let (waited, built) = Arena::both(
        || second.refused("SELECT pg_advisory_lock(310310)"),
        || -> Result<()> {
            comes_true(a, 2, &waits_for("advisory"))?;
            Ok(first.run("CREATE INDEX CONCURRENTLY ON cr_lock(v)").map(drop)?)
        },
    );
    built?;
    let error = waited?;
    ensure!(error.state == "40P01", "{error}");
    first.run("SELECT pg_advisory_unlock_all()")?;
    Ok(())
}

/// Each node's session runs its statement at the same moment, with `#` as the node's number. All succeed.
fn instances_that_start_together_take_turns(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_turn AS SELECT g AS v FROM generate_series(1, 2000) g")?;
    let sessions = [a.on(1)?, a.on(2)?, a.on(3)?];
    let steps = [
        ("CREATE INDEX CONCURRENTLY IF NOT EXISTS cr_turn_v ON cr_turn(v)", "1"),
        ("CREATE UNIQUE INDEX CONCURRENTLY cr_turn_# ON cr_turn(v)", "4"),
        ("DROP INDEX CONCURRENTLY IF EXISTS cr_turn_v", "3"),
        ("DROP INDEX CONCURRENTLY cr_turn_#", "0"),
    ];
    let valid = "SELECT count(*) FROM pg_index WHERE indrelid = 'cr_turn'::regclass AND indisvalid";
    for (statement, count) in steps.into_iter().cycle().take(3 * steps.len()) {
        std::thread::scope(|scope| {
            let start = |(node, session): (usize, _)| {
                let statement = statement.replace('#', &node.to_string());
                scope.spawn(move || Session::run(session, &statement).map(drop))
            };
            let running: Vec<_> = (1..).zip(&sessions).map(start).collect();
            running.into_iter().try_for_each(|one| one.join().expect("no panic"))
        })
        .context(statement)?;
        a.expect(valid, count)?;
    }
    a.expect(&indexes("cr_turn"), "~")
}

/// Who gives up leaves nothing behind, and his session goes on.
fn a_turn_is_awaited_until_the_timeout(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_late(v int); CREATE INDEX cr_late_v ON cr_late(v)")?;
    let (reader, late) = (writer(a, 1, "SELECT FROM cr_late")?, a.on(2)?);
    let create = "CREATE INDEX CONCURRENTLY cr_late_w ON cr_late(v)";
    during(a, 1, "DROP INDEX CONCURRENTLY cr_late_v", || {
        comes_true(a, 1, &waits_for("virtualxid"))?;
        late.run("SET lock_timeout = '200ms'")?;
        let error = late.refused(create);
        reader.run("COMMIT")?;
        let error = error?;
        ensure!(error.state == "55P03", "{error}");
        Ok(())
    })??;
    a.expect(&indexes("cr_late"), "~")?;
    late.run("RESET lock_timeout")?;
    Ok(late.run(create).map(drop)?)
}

fn at_the_same_moment(a: &Arena) -> Result<()> {
    let create = "CREATE INDEX CONCURRENTLY ON cr_both(v)";
    let (remove, repair) =
        ("DROP INDEX CONCURRENTLY cr_both_v", "REINDEX INDEX CONCURRENTLY cr_both_v");
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (first, second) in
        [(remove, remove), (create, "TRUNCATE cr_both"), (repair, repair), (repair, remove)]
    {
        one.run("CREATE TABLE cr_both(id int PRIMARY KEY, v int); INSERT INTO cr_both VALUES (1, 7), (2, 7)")?;
        one.refused("CREATE UNIQUE INDEX CONCURRENTLY cr_both_v ON cr_both(v)")?;
        one.run("DELETE FROM cr_both WHERE id = 2")?;
        race(a, "cr_both", (&one, first), (&two, second), Duration::ZERO)?;
        a.same("SET enable_seqscan = off; SELECT id FROM cr_both WHERE v = 7")?;
        one.run("DROP TABLE cr_both")?;
    }
    Ok(())
}

/// The second one comes at different steps of the first.
fn one_shortly_after_the_other(a: &Arena) -> Result<()> {
    let create = "CREATE INDEX CONCURRENTLY cr_soon_1 ON cr_soon(v)";
    let remove = "DROP INDEX CONCURRENTLY cr_soon_v";
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (first, second) in [
        (remove, remove),
        (remove, "ALTER INDEX cr_soon_v RENAME TO cr_soon_w"),
        (create, "CREATE INDEX CONCURRENTLY cr_soon_2 ON cr_soon(v)"),
        (create, "ALTER TABLE cr_soon ADD c int"),
        (create, "ALTER TABLE cr_soon ADD UNIQUE (v)"),
    ] {
        for ms in [0, 20, 60] {
            one.run("CREATE TABLE cr_soon(v int); CREATE INDEX cr_soon_v ON cr_soon(v)")?;
            race(a, "cr_soon", (&one, first), (&two, second), Duration::from_millis(ms))?;
            one.run("DROP TABLE cr_soon")?;
        }
    }
    Ok(())
}

/// Both statements end, and leave the table with the same indexes everywhere.
fn race(
    a: &Arena,
    table: &str,
    (one, first): (&Session, &str),
    (two, second): (&Session, &str),
    delay: Duration,
) -> Result<()> {
    let later = || {
        std::thread::sleep(delay);
        two.run(second)
    };
    let ended = Arena::both(|| one.run(first), later);
    let said = format!("{first}, {delay:?} before {second}");
    for error in [ended.0, ended.1].into_iter().filter_map(Result::err) {
        let is_gone = ["42704", "42P01"].contains(&error.state.as_str());
        ensure!(is_retryable(&error) || is_gone, "{said}: {error}");
    }
    a.same(&indexes(table)).context(said).map(drop)
}
