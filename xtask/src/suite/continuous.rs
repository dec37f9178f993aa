//! The data of all nodes are compared all the time, and `mtm.health()` says what differs, without
//! anybody calling anything.

use super::arena::{Arena, flat};
use super::checks;
use super::failing::said_since;
use super::failover::all_online;
use crate::cluster::Kind;
use crate::host::{as_server, bindir};
use crate::install::steps_in;
use crate::server::{DATABASE, succeed};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

checks!("continuous":
    differences_come_and_go,
    definitions_are_compared,
    gives_way,
    slow_parts_hold_up_nobody,
    locked_tables_hold_up_nobody,
    old_findings_are_no_alarm,
    keys_of_all_types,
    no_function_hides_its_table,
    damaged_files_are_named,
    ended_sessions_hold_up_nobody,
);

const WITHIN: Duration = Duration::from_secs(120);

fn set(a: &Arena, verb: &str, interval: &str, load: &str) -> Result<()> {
    for id in a.ids() {
        a.run(id, &format!("ALTER SYSTEM {verb} multimaster.compare_interval{interval}"))?;
        a.run(id, &format!("ALTER SYSTEM {verb} multimaster.compare_load{load}"))?;
        a.run(id, "SELECT pg_reload_conf()")?;
    }
    Ok(())
}

/// Runs `check` while all nodes are compared all the time.
fn comparing(a: &Arena, check: impl FnOnce() -> Result<()>) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    set(a, "SET", " = '1s'", " = 100")?;
    let result = check();
    set(a, "RESET", "", "")?;
    let running = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'mtm-compare' \
         OR application_name = 'mtm_check'";
    let ended = until("nothing is compared any more", WITHIN, || Ok(a.expect(running, "0").ok()));
    result.and(ended)
}

fn past(a: &Arena, id: usize) -> Result<Session> {
    Ok(a.cluster.node(id)?.connect_as(DATABASE, "mtm_admin")?.patience(WITHIN))
}

fn health(a: &Arena) -> Result<String> {
    Ok(flat(&a.run(3, "SELECT concat_ws(' ', node_id, level, problem, advice) FROM mtm.health()")?))
}

/// Waits until it says this, or does not say it any more.
fn says(a: &Arena, words: &str, wanted: bool) -> Result<()> {
    let mut last = String::new();
    let seen = until(&format!("health says {words:?}: {wanted}"), WITHIN, || {
        last = health(a)?;
        Ok((last.contains(words) == wanted).then_some(()))
    });
    seen.map_err(|error| error.context(last))
}

fn differences_come_and_go(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cont_rows(id int PRIMARY KEY, v int); INSERT INTO cont_rows VALUES (1, 1), (2, 2);
         CREATE TABLE cont_keyless(v text); INSERT INTO cont_keyless VALUES ('a'), ('b');
         CREATE TABLE cont_large(a text, b int, v int, PRIMARY KEY (a, b));
         INSERT INTO cont_large SELECT 'it''s ' || i % 3, i, 0 FROM generate_series(1, 250000) i;
         ANALYZE cont_large",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        let well = health(a)?;
        ensure!(well.starts_with("ok 3 of 3") && well.contains("1 ok online"), "{well}");
        let log = a.cluster.node(1)?;
        let from = std::fs::metadata(&log.log)?.len();
        past(a, 2)?.run("UPDATE cont_rows SET v = 3 WHERE id = 2")?;
        past(a, 3)?.run("INSERT INTO cont_keyless VALUES ('c')")?;
        past(a, 3)?
            .run("DELETE FROM cont_large WHERE (a, b) IN (('it''s 0', 3), ('it''s 2', 249998))")?;
        says(
            a,
            "warning table public.cont_rows is not the same on all nodes: node 2 differs",
            true,
        )?;
        says(a, "mtm.compare('public.cont_rows')", true)?;
        says(a, "public.cont_keyless is not the same on all nodes: node 3 differs", true)?;
        says(a, "public.cont_large is not the same on all nodes: node 3 differs", true)?;
        let numbers = "SELECT value FROM mtm.metrics() WHERE name = 'mtm_differing_tables'";
        ensure!(a.ask(1, numbers)? == "3", "{}", a.ask(1, numbers)?);
        past(a, 2)?.run("UPDATE cont_rows SET v = 2 WHERE id = 2")?;
        past(a, 3)?.run("DELETE FROM cont_keyless WHERE v = 'c'")?;
        past(a, 3)?.run("INSERT INTO cont_large VALUES ('it''s 0', 3, 0)")?;
        says(a, "cont_rows", false)?;
        says(a, "cont_keyless", false)?;
        // Another part of it still differs.
        says(a, "cont_large", true)?;
        past(a, 3)?.run("INSERT INTO cont_large VALUES ('it''s 2', 249998, 0)")?;
        says(a, "is not the same", false)?;
        let told = said_since(log, from, "table public.cont_rows is not the same")?;
        ensure!(told == 1, "logged {told} times");
        Ok(())
    })?;
    a.run(1, "DROP TABLE cont_large").map(drop)
}

/// An index that one node has lost is named, until it is there again. Nothing of its definition is said: not only
/// superusers read that.
fn definitions_are_compared(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cont_defined(id int PRIMARY KEY, v int); CREATE INDEX cont_by_v ON cont_defined(v)",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        past(a, 2)?.run("DROP INDEX cont_by_v")?;
        says(
            a,
            "warning index public.cont_by_v is not the same on all nodes: node 2 differs",
            true,
        )?;
        let said = health(a)?;
        let both =
            "SELECT * FROM mtm.compare_definitions() WHERE object = 'index public.cont_by_v'";
        ensure!(said.contains(both) && !said.contains("btree"), "{said}");
        ensure!(a.ask(1, both)?.contains("btree"), "{}", a.ask(1, both)?);
        let number = "SELECT value FROM mtm.metrics() WHERE name = 'mtm_differing_definitions'";
        ensure!(a.ask(1, number)? == "1", "{}", a.ask(1, number)?);
        past(a, 2)?.run("CREATE INDEX cont_by_v ON cont_defined(v)")?;
        says(a, "cont_by_v", false)
    })?;
    a.run(1, "DROP TABLE cont_defined").map(drop)
}

/// Schema changes and commits do not wait for it, and it goes on where another node takes over.
fn gives_way(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cont_busy(id int PRIMARY KEY, v text);
         INSERT INTO cont_busy SELECT i, md5(i::text) FROM generate_series(1, 200000) i; ANALYZE cont_busy",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        let session = a.on(2)?.patience(WITHIN);
        let mut worst = Duration::ZERO;
        for i in 0..20 {
            let start = Instant::now();
            session.run(&format!("ALTER TABLE cont_busy ADD c{i} int"))?;
            session.run(&format!("UPDATE cont_busy SET v = 'x' WHERE id = {i}"))?;
            worst = worst.max(start.elapsed());
        }
        ensure!(worst < Duration::from_secs(10), "a schema change took {worst:?}");
        let one = a.cluster.node(1)?;
        one.kill()?;
        let taken = says(a, "2 ok the tables of all nodes were compared", true);
        one.start()?;
        taken?;
        all_online(a)?;
        says(a, "1 ok the tables of all nodes were compared", true)?;
        says(a, "is not the same", false)
    })?;
    a.run(1, "DROP TABLE cont_busy").map(drop)
}

/// A part that takes longer than a turn is looked at again in its turn. Meanwhile the other tables are
/// compared.
fn slow_parts_hold_up_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cont_slow(id int, v text);
         INSERT INTO cont_slow SELECT i, repeat('x', 2500000) FROM generate_series(1, 20) i;
         CREATE TABLE cont_the_last(id int PRIMARY KEY)",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        past(a, 3)?.run("INSERT INTO cont_slow VALUES (21, '')")?;
        says(a, "public.cont_slow is not the same on all nodes: node 3 differs", true)?;
        past(a, 2)?.run("INSERT INTO cont_the_last VALUES (1)")?;
        says(a, "public.cont_the_last is not the same on all nodes: node 2 differs", true)?;
        past(a, 2)?.run("DELETE FROM cont_the_last")?;
        past(a, 3)?.run("DELETE FROM cont_slow WHERE id = 21")?;
        says(a, "is not the same", false)
    })?;
    a.run(1, "DROP TABLE cont_slow").map(drop)
}

/// Somebody has locked a table for minutes. The others are compared meanwhile, and it is afterwards.
fn locked_tables_hold_up_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cont_a_locked(id int PRIMARY KEY); CREATE TABLE cont_the_next(id int PRIMARY KEY)",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        for id in [1, 3] {
            let holder = a.on(id)?.patience(WITHIN);
            holder.run("SET multimaster.row_locks = off; BEGIN; LOCK TABLE cont_a_locked")?;
            past(a, 2)?.run("INSERT INTO cont_the_next VALUES (1)")?;
            says(a, "public.cont_the_next is not the same on all nodes: node 2 differs", true)?;
            says(a, "public.cont_a_locked could not be compared", true)?;
            holder.run("COMMIT")?;
            says(a, "could not be compared", false)?;
            past(a, 2)?.run("DELETE FROM cont_the_next; INSERT INTO cont_a_locked VALUES (1)")?;
            says(a, "public.cont_a_locked is not the same on all nodes: node 2 differs", true)?;
            past(a, 2)?.run("DELETE FROM cont_a_locked")?;
            says(a, "is not the same", false)?;
        }
        Ok(())
    })
}

/// While another node compared, what this one had found may have been repaired.
fn old_findings_are_no_alarm(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cont_again(id int PRIMARY KEY)")?;
    let one = a.cluster.node(1)?;
    comparing(a, || {
        past(a, 3)?.run("INSERT INTO cont_again VALUES (1)")?;
        says(a, "1 warning table public.cont_again is not the same", true)?;
        one.kill()?;
        let taken = says(a, "2 warning table public.cont_again is not the same", true);
        one.start()?;
        taken?;
        all_online(a)?;
        says(a, "1 warning table public.cont_again is not the same", true)?;
        past(a, 3)?.run("DELETE FROM cont_again")?;
        says(a, "is not the same", false)?;
        let two = past(a, 2)?;
        let number = |name: &str| -> Result<f64> {
            let value = format!("SELECT value FROM mtm.metrics() WHERE name = '{name}'");
            Ok(two.one(&value)?.parse().unwrap_or(0.0))
        };
        one.kill()?;
        let (mut first, mut differing) = (0.0, 0.0_f64);
        let taken = until("node 2 has compared again", WITHIN, || {
            differing = differing.max(number("mtm_differing_tables")?);
            let ended = number("mtm_compared_timestamp_seconds")?;
            first = if first > 0.0 { first } else { ended };
            Ok((ended > first).then_some(()))
        });
        one.start()?;
        taken?;
        all_online(a)?;
        ensure!(differing < 1.0, "node 2 says that {differing} tables differ");
        Ok(())
    })
}

/// Large tables are compared a part at a time. For that their keys are compared with literals, which not
/// all types can.
fn keys_of_all_types(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE cont_pair AS (a int, b text); CREATE TABLE cont_pairs(id cont_pair PRIMARY KEY)",
    )?;
    a.on(1)?.patience(Duration::from_secs(300)).run(
        "INSERT INTO cont_pairs SELECT ROW(i, 'it''s')::cont_pair FROM generate_series(1, 110000) i;
         ANALYZE cont_pairs",
    )?;
    comparing(a, || {
        says(a, "the last time until", true)?;
        past(a, 2)?.run("DELETE FROM cont_pairs WHERE (id).a = 109999")?;
        says(a, "public.cont_pairs is not the same on all nodes: node 2 differs", true)?;
        says(a, "could not be compared", false)?;
        past(a, 2)?.run("INSERT INTO cont_pairs VALUES (ROW(109999, 'it''s'))")?;
        says(a, "is not the same", false)
    })?;
    a.run(1, "DROP TABLE cont_pairs").map(drop)
}

/// A damaged file of a table is said of the node that has it, and the manual says how to mend it.
fn damaged_files_are_named(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE con_damaged(id int PRIMARY KEY, v text)")?;
    a.run(1, "INSERT INTO con_damaged SELECT g, repeat('x', 200) FROM generate_series(1, 5000) g")?;
    let two = a.cluster.node(2)?;
    let file = past(a, 2)?.one("SELECT pg_relation_filepath('con_damaged')")?;
    two.stop()?;
    let table = std::fs::OpenOptions::new().write(true).open(two.data.join(file))?;
    std::os::unix::fs::FileExt::write_all_at(&table, &[0xff; 24], 10 * 8192)?;
    drop(table);
    two.start()?;
    all_online(a)?;
    comparing(a, || {
        says(a, "2 warning table public.con_damaged cannot be read (SQLSTATE XX001)", true)?;
        let recipe = steps_in("docs/checking.md", "## A damaged table", 1)?.concat();
        let recipe = recipe
            .replace("host=node2 dbname=mydb", &two.conninfo())
            .replace("public.accounts", "public.con_damaged");
        let mut mends = as_server("/usr/bin/timeout")?;
        mends.args(["100", "bash", "-euc", &recipe]);
        mends.env("PATH", format!("{}:/usr/bin:/bin", bindir().display()));
        succeed(mends, "the recipe for damaged tables")?;
        says(a, "con_damaged", false)
    })?;
    a.expect("SELECT count(*), sum(length(v)) FROM con_damaged", "5000,1000000")?;
    a.run(1, "DROP TABLE con_damaged").map(drop)
}

/// The planner reads the body of an index's function, and finds nothing there that lacks its schema.
fn no_function_hides_its_table(a: &Arena) -> Result<()> {
    comparing(a, || {
        a.run(
            1,
            "CREATE TABLE cont_rates AS SELECT 2 AS rate;
             CREATE FUNCTION cont_rate() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 2';
             CREATE TABLE cont_hidden(id int PRIMARY KEY); CREATE INDEX ON cont_hidden((id * cont_rate()));
             CREATE OR REPLACE FUNCTION cont_rate() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT rate FROM cont_rates'",
        )?;
        says(a, "cont_hidden could not be compared", true)?;
        let session = a.on(1)?;
        session.run("SELECT FROM mtm.compare('cont_hidden')")?;
        let said = format!("{:?}", session.notices());
        ensure!(said.contains("is left out") && said.contains("cont_rates"), "{said}");
        a.run(1, "ALTER FUNCTION cont_rate SET search_path = public")?;
        says(a, "cont_hidden", false)?;
        a.run(1, "DROP TABLE cont_hidden, cont_rates; DROP FUNCTION cont_rate").map(drop)
    })
}

/// A function can end its session with any SQLSTATE, and say anything before.
fn ended_sessions_hold_up_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION cont_ends() RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('application_name') = 'mtm_check' THEN
             RAISE INFO E'\\ncont_forged'; PERFORM set_config('exit_on_error', 'on', false); RAISE 'ends'; END IF;
           RETURN true; END $$;
         CREATE TABLE cont_ending(id int PRIMARY KEY); CREATE INDEX ON cont_ending (id) WHERE cont_ends();
         CREATE TABLE cont_later(id int PRIMARY KEY)",
    )?;
    comparing(a, || {
        past(a, 2)?.run("INSERT INTO cont_later VALUES (1)")?;
        let went_on = says(a, "cont_ending could not be compared", true)
            .and_then(|()| says(a, "cont_later is not the same", true));
        a.run(1, "DROP TABLE cont_ending, cont_later")?;
        let log = std::fs::read(&a.cluster.node(1)?.log)?;
        ensure!(
            !String::from_utf8_lossy(&log).contains("\ncont_forged"),
            "it has begun a line of the log"
        );
        went_on.and_then(|()| says(a, "cont_later", false))
    })
}
