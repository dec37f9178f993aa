//! Every node tells how far a sequence is as one server would, and `setval()` hands out no value twice that it would not
//! there. Each check passes there, too (`--plain`).

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use super::row_waits::while_waits;
use super::value_waits::fails;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("last_values":
    all_nodes_show_the_last_one,
    also_in_a_call_and_a_table_function,
    only_to_who_may_see_it,
    no_plan_keeps_the_last_one,
    setting_it_to_the_last_row_sets_nobody_back,
    setting_it_forward_beside_who_draws,
    setting_an_unused_one_sets_nobody_back,
    setting_it_with_an_old_snapshot,
    the_last_value_is_given_back,
    the_next_value_may_become_the_least,
    reading_it_is_no_write,
    nor_is_an_unlogged_row_with_a_number,
    looking_at_the_next_one_sets_nobody_back,
    setting_it_back_is_repeated,
    but_sets_back_only_once,
    a_whole_step_follows_what_is_set,
    it_outlasts_other_options,
    it_grows_while_a_change_waits,
    a_commit_passes_whom_a_change_waits_for,
);

fn session(a: &Arena, node: usize) -> Result<Session> {
    let session = a.on(node)?;
    session.run("SET multimaster.monotonic_sequences = on")?;
    Ok(session)
}

fn expect_last(a: &Arena, last: &str) -> Result<()> {
    a.expect("SELECT last_value FROM pg_sequences WHERE sequencename = 'lv_shown'", last)?;
    a.expect("SELECT last_value FROM lv_shown WHERE is_called AND log_cnt >= 0", last)?;
    a.expect("WITH s AS MATERIALIZED (TABLE lv_shown) SELECT (SELECT last_value FROM s)", last)
}

fn all_nodes_show_the_last_one(a: &Arena) -> Result<()> {
    for step in [1, 50, -1] {
        a.run(1, &format!("CREATE SEQUENCE lv_shown INCREMENT {step}"))?;
        a.expect(
            "SELECT is_called, pg_sequence_last_value('lv_shown') IS NULL FROM lv_shown",
            "f,t",
        )?;
        for node in [1, 2, 2, 1, 3] {
            expect_last(a, &session(a, node)?.one("SELECT nextval('lv_shown')")?)?;
        }
        for to in [1001 * step, 99 * step] {
            session(a, 1)?.run(&format!("SELECT setval('lv_shown', {to})"))?;
            expect_last(a, &to.to_string())?;
            a.run(2, "ALTER SEQUENCE lv_shown OWNED BY NONE")?;
            expect_last(a, &to.to_string())?;
        }
        a.run(3, "ALTER SEQUENCE lv_shown RESTART")?;
        a.expect("SELECT is_called FROM lv_shown", "f")?;
        a.run(1, "DROP SEQUENCE lv_shown")?;
    }
    Ok(())
}

fn also_in_a_call_and_a_table_function(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SEQUENCE lv_called;
         CREATE PROCEDURE lv_gives(INOUT value bigint) LANGUAGE sql AS 'SELECT value';
         CREATE FUNCTION lv_defined() RETURNS TABLE (step bigint, last bigint) STABLE LANGUAGE sql AS
           $$ SELECT increment_by, last_value FROM pg_sequences WHERE sequencename = 'lv_called' $$",
    )?;
    session(a, 1)?.run("CALL lv_gives(setval('lv_called', 100))")?;
    a.expect("CALL lv_gives(pg_sequence_last_value('lv_called'))", "100")?;
    a.expect("SELECT * FROM lv_defined()", "1,100")
}

fn only_to_who_may_see_it(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SEQUENCE lv_secret; SELECT setval('lv_secret', 50); CREATE VIEW lv_told AS TABLE lv_secret;
         GRANT SELECT ON lv_told TO PUBLIC",
    )?;
    let stranger = owner(a, "lv_stranger")?;
    fails(&stranger, "TABLE public.lv_secret", "42501")?;
    let asked = stranger.one("SELECT pg_sequence_last_value('public.lv_secret') IS NULL");
    ensure!(!asked.is_ok_and(|is_null| is_null == "f"), "he is told the value");
    ensure!(stranger.one("SELECT last_value FROM public.lv_told")? == "50", "through a view");
    Ok(())
}

fn setting_it_to_the_last_row_sets_nobody_back(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lv_rows(id serial PRIMARY KEY)")?;
    let (one, three, add) = (session(a, 1)?, session(a, 3)?, "INSERT INTO lv_rows DEFAULT VALUES");
    one.run(add)?;
    for to in ["max(id)", "max(id) + 1, false"] {
        three.run(&format!("BEGIN; SELECT setval('lv_rows_id_seq', {to}) FROM lv_rows"))?;
        one.run(add)?;
        three.run("COMMIT")?;
        one.run(add)?;
    }
    Ok(())
}

fn setting_it_forward_beside_who_draws(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_busy")?;
    let (setter, drawer) = (session(a, 1)?, session(a, 1)?);
    let set =
        "SELECT count(setval('lv_busy', g * 30000000::bigint + 1)) FROM generate_series(1, 3000) g";
    let draw =
        "SELECT count(*) - count(DISTINCT nextval('lv_busy')) FROM generate_series(1, 500000)";
    let (set, twice) = Arena::both(|| setter.run(set), || drawer.one(draw));
    let (_, twice) = (set?, twice?);
    ensure!(twice == "0", "{twice} values came twice");
    Ok(())
}

fn setting_an_unused_one_sets_nobody_back(a: &Arena) -> Result<()> {
    let (two, three, draw) = (session(a, 2)?, session(a, 3)?, "SELECT nextval('lv_new')");
    for to in ["1, false", "1"] {
        a.run(1, "DROP SEQUENCE IF EXISTS lv_new; CREATE SEQUENCE lv_new")?;
        three.run(&format!("BEGIN; SELECT setval('lv_new', {to})"))?;
        two.run("BEGIN")?;
        let first = two.one(draw)?;
        three.run("COMMIT")?;
        ensure!(two.one(draw)? != first, "{first} comes twice after {to}");
        two.run("COMMIT")?;
    }
    Ok(())
}

fn setting_it_with_an_old_snapshot(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_old")?;
    let two = session(a, 2)?;
    two.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")?;
    a.run(1, "ALTER SEQUENCE lv_old INCREMENT 2")?;
    two.run("SELECT setval('lv_old', 999); COMMIT; BEGIN")?;
    let draw = "SELECT nextval('lv_old')";
    let first = two.one(draw)?;
    ensure!(a.ask(3, draw)? != first, "{first} comes twice");
    Ok(())
}

fn the_last_value_is_given_back(a: &Arena) -> Result<()> {
    let (one, draw) = (session(a, 1)?, "SELECT nextval('lv_back')");
    // At a limit the other node has no value left.
    for (options, value) in
        [("", 1000), ("MAXVALUE 1000", 1000), ("INCREMENT -1 MINVALUE -1000", -1000)]
    {
        one.run(&format!("CREATE SEQUENCE lv_back START {value} {options}; {draw}"))?;
        session(a, 2)?.run(&format!("SELECT setval('lv_back', {value}, false)"))?;
        ensure!(one.one(draw)? == value.to_string(), "it is left out with {options:?}");
        one.run("DROP SEQUENCE lv_back")?;
    }
    Ok(())
}

fn the_next_value_may_become_the_least(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_least")?;
    session(a, 1)?.run("SELECT setval('lv_least', 1000, false)")?;
    a.expect("SELECT is_called FROM lv_least", "f")?;
    a.run(1, "ALTER SEQUENCE lv_least MINVALUE 1000 START 1000").map(drop)
}

/// A commit that tells other nodes of the sequence would move it there.
fn reading_it_is_no_write(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_read")?;
    let (one, other) = (session(a, 1)?, || a.ask(2, "SELECT is_called FROM lv_read"));
    one.run("BEGIN; SELECT nextval('lv_read'); ROLLBACK")?;
    let before = other()?;
    for sql in ["SELECT currval('lv_read')", "SELECT lastval()", "TABLE pg_sequences"] {
        one.run(sql)?;
        ensure!(other()? == before, "{sql} is committed on other nodes");
    }
    let last = one.one("SELECT greatest(nextval('lv_read'), lastval())")?;
    a.expect("SELECT last_value FROM lv_read", &last)
}

/// Such rows stay on their node, and are to cost no round trip.
fn nor_is_an_unlogged_row_with_a_number(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE UNLOGGED TABLE lv_staged(id serial, n bigint GENERATED ALWAYS AS IDENTITY);
         CREATE TABLE lv_final(id int PRIMARY KEY); CREATE UNLOGGED SEQUENCE lv_tickets",
    )?;
    let (one, insert) = (session(a, 1)?, "INSERT INTO lv_staged DEFAULT VALUES");
    one.run(insert)?;
    let is_told = "SELECT a.is_called OR b.is_called FROM lv_staged_id_seq a, lv_staged_n_seq b";
    ensure!(a.ask(2, is_told)? == "f", "{insert} is committed on other nodes");
    let kept = one.one("INSERT INTO lv_final VALUES (nextval('lv_staged_id_seq')) RETURNING id")?;
    a.expect("SELECT last_value FROM lv_staged_id_seq", &kept)?;
    a.expect(
        "SELECT last_value FROM lv_tickets WHERE is_called",
        &one.one("SELECT nextval('lv_tickets')")?,
    )
}

fn looking_at_the_next_one_sets_nobody_back(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_peek")?;
    let (two, draw) = (session(a, 2)?, "SELECT nextval('lv_peek')");
    let first = two.one(&format!("BEGIN; {draw}"))?;
    session(a, 1)?.run("SELECT setval('lv_peek', nextval('lv_peek'), false)")?;
    ensure!(two.one(draw)? != first, "{first} comes twice");
    Ok(())
}

/// The rollback leaves its own node where it was set to, and has told no other one.
fn setting_it_back_is_repeated(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_again")?;
    let (one, set) = (session(a, 1)?, "SELECT setval('lv_again', 11)");
    for sql in [
        format!("BEGIN; {set}; ROLLBACK; BEGIN; COMMIT; {set}"),
        format!("BEGIN; SAVEPOINT s; {set}; ROLLBACK TO s; {set}; COMMIT"),
        format!("BEGIN; SAVEPOINT s; {set}; ROLLBACK TO s; COMMIT; {set}"),
    ] {
        one.run("SELECT setval('lv_again', 1000)")?;
        one.run(&sql)?;
        a.expect("SELECT last_value FROM lv_again", "11")?;
    }
    Ok(())
}

/// Once it is committed, the same call is no step back any more.
fn but_sets_back_only_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_once")?;
    let (one, set) = (session(a, 1)?, "SELECT setval('lv_once', 11)");
    let (two, draw) = (session(a, 2)?, "SELECT nextval('lv_once')");
    let may_prepare = one.one("SHOW max_prepared_transactions")? != "0";
    let two_phases =
        may_prepare.then_some("PREPARE TRANSACTION 'user-lv'; COMMIT PREPARED 'user-lv'");
    for end in ["COMMIT"].into_iter().chain(two_phases) {
        for sql in
            format!("SELECT setval('lv_once', 1000); BEGIN; {set}; {end}; BEGIN; {set}").split(';')
        {
            one.run(sql)?;
        }
        let first = two.one(&format!("BEGIN; {draw}"))?;
        one.run("COMMIT")?;
        ensure!(two.one(draw)? != first, "{first} comes twice after {end}");
        two.run("COMMIT")?;
    }
    Ok(())
}

/// Hibernate takes for its own all values between the one that it gets and a step before.
fn a_whole_step_follows_what_is_set(a: &Arena) -> Result<()> {
    for sign in [1, -1] {
        a.run(1, &format!("CREATE SEQUENCE lv_pooled INCREMENT {}", sign * 50))?;
        session(a, 2)?.run(&format!("SELECT setval('lv_pooled', {sign} * 1020)"))?;
        a.expect(&format!("SELECT {sign} * last_value FROM lv_pooled"), "1020")?;
        a.expect(&format!("BEGIN; SELECT {sign} * nextval('lv_pooled') >= 1070; ROLLBACK"), "t")?;
        a.run(1, "DROP SEQUENCE lv_pooled")?;
    }
    Ok(())
}

fn it_outlasts_other_options(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lv_kept(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")?;
    session(a, 1)?.run("INSERT INTO lv_kept DEFAULT VALUES")?;
    let last = "SELECT pg_sequence_last_value('lv_kept_id_seq')";
    for change in [
        "SEQUENCE lv_kept_id_seq CACHE 10",
        "TABLE lv_kept ALTER id SET MAXVALUE 99999999",
        "TABLE lv_kept ALTER id TYPE bigint",
    ] {
        a.run(2, &format!("ALTER {change}"))?;
        a.expect(last, "1").context(change)?;
    }
    a.run(2, "ALTER SEQUENCE lv_kept_id_seq CACHE 1 RESTART 3")?;
    a.expect(last, "~")
}

/// On node 3 the change stands in line for the sequence, where the other commit brings its value.
fn it_grows_while_a_change_waits(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE lv_waited")?;
    let (one, two, three) = (session(a, 1)?, session(a, 2)?, session(a, 3)?);
    three.run("BEGIN; SELECT nextval('lv_waited')")?;
    let last = one.one("BEGIN; SELECT max(nextval('lv_waited')) FROM generate_series(1, 100)")?;
    let mut grows = String::new();
    while_waits(a, 2, &two, "ALTER SEQUENCE lv_waited CACHE 1", || {
        is_awaited(a, 3, "lv_waited")?;
        one.run("COMMIT")?;
        grows = three.one(&format!("SELECT nextval('lv_waited') > {last}"))?;
        Ok(three.run("COMMIT").map(drop)?)
    })??;
    ensure!(grows == "t", "a value below {last}");
    Ok(())
}

/// Who has the sequence on node 3 may end only after the commit, as one that a user has prepared does in a replay.
fn a_commit_passes_whom_a_change_waits_for(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE SEQUENCE lv_held")?;
    let (one, two) = (session(a, 1)?, session(a, 2)?);
    let holder = a.cluster.node(3)?.connect_as(DATABASE, "mtm_admin")?;
    one.run("BEGIN; SELECT nextval('lv_held')")?;
    holder.run("BEGIN; ALTER SEQUENCE lv_held CACHE 1")?;
    while_waits(a, 2, &two, "ALTER SEQUENCE lv_held CACHE 1", || {
        let committed = is_awaited(a, 3, "lv_held").and_then(|()| Ok(one.run("COMMIT")?));
        holder.run("SELECT 'it was not ended'; ROLLBACK")?;
        committed.map(drop)
    })??;
    Ok(())
}

fn is_awaited(a: &Arena, node: usize, sequence: &str) -> Result<()> {
    let waits = format!(
        "SELECT count(*) FROM pg_locks WHERE relation = '{sequence}'::regclass AND NOT granted"
    );
    until(&format!("somebody waits for {sequence} on node {node}"), Duration::from_secs(20), || {
        Ok((a.ask(node, &waits)? != "0").then_some(()))
    })
}

/// So set, a session is taken for that of `pg_dump`.
fn no_plan_keeps_the_last_one(a: &Arena) -> Result<()> {
    let reader = owner(a, "lv_planned")?;
    reader.run(
        "CREATE SEQUENCE s; SET synchronize_seqscans = off; PREPARE p AS SELECT last_value FROM s",
    )?;
    for _ in 0..3 {
        let drawn = reader.one("SELECT nextval('s')")?;
        reader.run("BEGIN READ ONLY")?;
        let shown = reader.one("EXECUTE p")?;
        reader.run("COMMIT")?;
        ensure!(shown == drawn, "{shown} after {drawn}");
    }
    let own = a.on(1)?;
    own.run("CREATE TEMP SEQUENCE lv_own START 7; SET synchronize_seqscans = off")?;
    own.run("BEGIN READ ONLY")?;
    ensure!(own.one("SELECT last_value FROM lv_own")? == "7", "a temporary one is not shown");
    Ok(())
}
