//! `ON CONFLICT` looks for a row, and inserts one if it finds none. Whenever a session of its own node comes in between,
//! other nodes wait for what it has written in the end. So they do for an INSERT that was going to be refused. Each check passes on one server, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::value_waits::fails;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("upsert_moments":
    the_row_that_is_met_goes,
    the_row_of_a_duplicate_goes,
    a_row_comes_that_was_not_there,
    indexes_keep_their_conditions,
    what_a_check_has_locked_stays_locked,
);

const GATE: &str = "hashtext('um_gate')";

/// A session whose name is a number stands at the gate when it computes the index of `k` for that time.
fn table(a: &Arena, name: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE OR REPLACE FUNCTION um_counts(k int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
             DECLARE name text := current_setting('application_name');
             BEGIN
                 IF name = '1' THEN PERFORM pg_advisory_xact_lock_shared({GATE}); END IF;
                 IF name ~ '^[1-9][0-9]*$' THEN PERFORM set_config('application_name', (name::int - 1)::text, true); END IF;
                 RETURN k;
             END $$;
             CREATE TABLE {name}(id int PRIMARY KEY, k int, v int); CREATE UNIQUE INDEX ON {name}(um_counts(k))"
        ),
    )
    .map(drop)
}

/// Runs a statement on node 1 again and again, from what `before` of node 2 leaves. Each time it stands still at a later moment, while
/// `between` is committed there. `check` gets its rows, none of a duplicate, while its transaction is open.
fn at_each_moment(
    a: &Arena,
    [before, sql, between]: [&str; 3],
    check: impl Fn(&str) -> Result<()>,
) -> Result<()> {
    let (session, other) = (a.on(1)?, a.on(1)?);
    let waits = format!("SELECT pg_blocking_pids({}) <> '{{}}'", session.backend()?);
    for moment in 1.. {
        a.run(2, before)?;
        other.run(&format!("SELECT pg_advisory_lock({GATE})"))?;
        session.run(&format!("BEGIN; SET LOCAL application_name = '{moment}'"))?;
        let rows = std::thread::scope(|scope| -> Result<_> {
            let statement = scope.spawn(|| session.run(sql));
            let stands = until("the statement stands or ends", Duration::from_secs(20), || {
                let has_ended = statement.is_finished();
                Ok((has_ended || other.one(&waits)? == "t").then_some(!has_ended))
            });
            let came =
                stands.and_then(|stands| Ok(stands.then(|| other.run(between)).transpose()?));
            other.run("SELECT pg_advisory_unlock_all()")?;
            let rows = match statement.join().expect("no panic") {
                Err(error) if error.state == "23505" && !sql.contains("CONFLICT") => Vec::new(),
                outcome => outcome?,
            };
            Ok(came?.map(|_| flat(&rows)))
        })?;
        let checked = rows.as_deref().map(&check).transpose();
        session.run("COMMIT")?;
        if checked.with_context(|| format!("{sql}, at moment {moment}"))?.is_none() {
            ensure!(moment > 1, "{sql} never stands still");
            break;
        }
    }
    Ok(())
}

fn waits_on_another_node(a: &Arena, sql: &str) -> Result<()> {
    let session = a.on(2)?;
    session.run("BEGIN; SET LOCAL lock_timeout = 1")?;
    fails(&session, sql, "55P03")
}

fn the_row_that_is_met_goes(a: &Arena) -> Result<()> {
    table(a, "um_goes")?;
    let before = "DELETE FROM um_goes; INSERT INTO um_goes VALUES (1, 7)";
    for (arbiter, between) in
        [("", "DELETE FROM um_goes"), ("(um_counts(k))", "UPDATE um_goes SET k = 8")]
    {
        let sql = format!(
            "INSERT INTO um_goes VALUES (2, 7) ON CONFLICT {arbiter} DO NOTHING RETURNING id"
        );
        at_each_moment(a, [before, &sql, between], |inserted| {
            if !inserted.is_empty() {
                waits_on_another_node(a, "INSERT INTO um_goes VALUES (3, 7)")?;
                waits_on_another_node(a, "INSERT INTO um_goes VALUES (2, 9)")?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

fn the_row_of_a_duplicate_goes(a: &Arena) -> Result<()> {
    table(a, "um_twice")?;
    let before = "DELETE FROM um_twice; INSERT INTO um_twice VALUES (1, 7), (2, 8)";
    for sql in ["INSERT INTO um_twice VALUES (3, 7)", "UPDATE um_twice SET k = 7 WHERE id = 2"] {
        let steps = [before, &format!("{sql} RETURNING id"), "DELETE FROM um_twice WHERE id = 1"];
        at_each_moment(a, steps, |written| match written {
            "" => Ok(()),
            _ => waits_on_another_node(a, "INSERT INTO um_twice VALUES (4, 7)"),
        })?;
    }
    Ok(())
}

fn a_row_comes_that_was_not_there(a: &Arena) -> Result<()> {
    table(a, "um_comes")?;
    let sql = "INSERT INTO um_comes VALUES (2, 7) ON CONFLICT (um_counts(k)) DO UPDATE SET v = 1 RETURNING id";
    let between = "INSERT INTO um_comes VALUES (1, 7)";
    at_each_moment(a, ["DELETE FROM um_comes", sql, between], |updated| {
        ensure!(updated == "1", "row {updated}");
        waits_on_another_node(a, "DELETE FROM um_comes WHERE id = 1")
    })
}

/// Nodes put a condition of their own in front of these.
fn indexes_keep_their_conditions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE um_part(id int, k int, n int DEFAULT 0);
         CREATE UNIQUE INDEX ON um_part(id) WHERE id < 100; CREATE UNIQUE INDEX ON um_part(k) WHERE n < 2",
    )?;
    // The second time updates the rows, the third one takes them out of the index.
    for _ in 0..4 {
        a.run(
            1,
            "INSERT INTO um_part SELECT 100, g FROM generate_series(1, 5) g
                 ON CONFLICT (k) WHERE n < 2 DO UPDATE SET n = um_part.n + 1",
        )?;
    }
    a.run(
        1,
        "INSERT INTO um_part VALUES (1, 6, 0), (1, 7, 0), (2, 6, 0), (2, 5, 0), (100, 5, 2) ON CONFLICT DO NOTHING",
    )?;
    a.expect("SELECT count(*), sum(n) FROM um_part", "12,12")?;
    let by_index =
        a.run(1, "SET LOCAL enable_seqscan = off; SELECT count(k) FROM um_part WHERE n < 2")?;
    ensure!(flat(&by_index) == "6", "{by_index:?} rows are in the index");
    Ok(())
}

fn what_a_check_has_locked_stays_locked(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE um_parent(id int PRIMARY KEY); INSERT INTO um_parent VALUES (5);
         CREATE FUNCTION um_holds(int) RETURNS bool LANGUAGE sql
             AS 'SELECT true FROM public.um_parent WHERE id = $1 FOR SHARE';
         CREATE TABLE um_child(id int PRIMARY KEY, p int CHECK (um_holds(p))); INSERT INTO um_child VALUES (1)",
    )?;
    let session = a.on(1)?;
    session.run("BEGIN; INSERT INTO um_child VALUES (1, 5) ON CONFLICT DO NOTHING")?;
    waits_on_another_node(a, "DELETE FROM um_parent")
}
