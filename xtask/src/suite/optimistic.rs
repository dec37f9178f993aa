//! Single updates that do not ask other nodes for their row (specs/adr/0316): no client can tell.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("optimistic":
    the_loser_is_executed_again,
    also_by_a_date_and_beside_triggers_of_inserts,
    nobody_else_loses,
    who_may_wait_for_more_asks,
);

const WITHIN: Duration = Duration::from_secs(90);

/// How many transactions have lost against another node.
fn lost(a: &Arena) -> Result<u64> {
    let query = "SELECT coalesce(sum(value), 0)::int8 FROM mtm.metrics() WHERE name = 'mtm_conflicts_lost_total'";
    a.ids().into_iter().map(|id| Ok(a.ask(id, query)?.parse::<u64>()?)).sum()
}

/// Repeats `work` until somebody has lost in it.
pub(super) fn until_lost(a: &Arena, mut work: impl FnMut() -> Result<()>) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return work();
    }
    let before = lost(a)?;
    until("two single statements meet", WITHIN, || match work() {
        Ok(()) => Ok((lost(a)? > before).then_some(Ok(()))),
        Err(error) => Ok(Some(Err(error))),
    })?
}

fn the_loser_is_executed_again(a: &Arena) -> Result<()> {
    /// The row is had while RETURNING is computed.
    const SLOWLY: &str = "RETURNING n + length(pg_sleep(0.1)::text)";
    fn simple(session: &Session, more: &str) -> Result<i32> {
        let sql = format!("UPDATE o_met SET n = n + 1 WHERE shop = 'a' AND id = 1 {SLOWLY} {more}");
        let (_, rows) = session.query(&sql)?;
        ensure!(rows.len() == 1, "{} rows", rows.len());
        Ok(super::arena::flat(&rows).split(',').next().unwrap_or_default().parse()?)
    }
    let ways: [fn(&Session) -> Result<i32>; 4] = [
        |session| simple(session, ""),
        |session| simple(session, ", repeat('x', 100000)"),
        |session| {
            let n = simple(session, ", to_tsvector('simple', repeat('x', 3000) || n)")?;
            let notices = session.notices();
            ensure!(notices.len() == 1, "{notices:?}");
            Ok(n)
        },
        |session| {
            let sql = format!("UPDATE o_met SET n = n + 1 WHERE shop = $1 AND id = $2 {SLOWLY}");
            Ok(session.integers(&sql, &[&"a", &1])?.iter().sum())
        },
    ];
    a.run(
        1,
        "CREATE TABLE o_met (shop text, id int, n int, PRIMARY KEY (shop, id));
         INSERT INTO o_met SELECT 'a', id, 0 FROM generate_series(1, 9) id",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for session in [&one, &two] {
        session.run("SET enable_seqscan = off")?;
    }
    let mut n = 0;
    for way in ways {
        until_lost(a, || {
            // Answers for other rows open the stripes, and so many pay for the last conflict.
            for (id, session) in (2..=9).zip([&one, &two].into_iter().cycle()).cycle().take(160) {
                session.run(&format!("UPDATE o_met SET n = 0 WHERE shop = 'a' AND id = {id}"))?;
            }
            let (first, second) = Arena::both(|| way(&one), || way(&two));
            let got = [first?, second?];
            ensure!(got == [n + 1, n + 2] || got == [n + 2, n + 1], "{got:?} after {n}");
            n += 2;
            Ok(())
        })?;
    }
    a.expect("SELECT sum(n) FROM o_met", &n.to_string())
}

/// Only who has not asked can lose.
fn also_by_a_date_and_beside_triggers_of_inserts(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE o_daily (day date, id int, n int, PRIMARY KEY (day, id));
         INSERT INTO o_daily SELECT '2020-02-29', id, 0 FROM generate_series(1, 9) id;
         CREATE FUNCTION o_nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER o_others AFTER INSERT OR DELETE ON o_daily FOR EACH ROW EXECUTE FUNCTION o_nothing()",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let add = |id| format!("UPDATE o_daily SET n = n + 1 WHERE day = '2020-02-29' AND id = {id}");
    for session in [&one, &two] {
        session.run("SET enable_seqscan = off")?;
    }
    let mut n = 0;
    until_lost(a, || {
        for (id, session) in (2..=9).zip([&one, &two].into_iter().cycle()).cycle().take(160) {
            session.run(&add(id))?;
        }
        let slowly = format!("{} RETURNING pg_sleep(0.1)", add(1));
        let (first, second) = Arena::both(|| one.run(&slowly), || two.run(&slowly));
        n += 2;
        Ok(first.and(second).map(drop)?)
    })?;
    a.expect("SELECT n FROM o_daily WHERE id = 1", &n.to_string())
}

/// After some conflicts in a table everybody asks, so each round has a new one.
fn nobody_else_loses(a: &Arena) -> Result<()> {
    let mut tables = (0..).map(|round| format!("o_mixed_{round}"));
    until_lost(a, || tables.by_ref().take(5).try_for_each(|table| mix(a, &table)))
}

/// Beside single updates run transactions that no server could repeat, though each begins with one.
fn mix(a: &Arena, table: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, n int);
             INSERT INTO {table} SELECT id, 0 FROM generate_series(1, 60) id"
        ),
    )?;
    let update = format!("UPDATE {table} SET n = n + 1 WHERE id = :id;");
    let scripts = [
        update.clone(),
        format!("BEGIN;\n{update}\nCOMMIT;"),
        format!("\\startpipeline\n{update}\nSELECT 1;\n\\endpipeline"),
    ];
    let mut files = Vec::new();
    for (at, (script, weight)) in scripts.iter().zip([4, 1, 1]).enumerate() {
        let file = a.cluster.dir.join(format!("optimistic-{at}.sql"));
        std::fs::write(&file, format!("\\set id random(1, 60)\n{script}\n"))?;
        files.push(format!("--file={}@{weight}", file.display()));
    }
    a.cluster.each(|node| {
        let mut pgbench = crate::host::client("pgbench");
        pgbench.args(["-n", "-c", "2", "-t", "100", "-M", "prepared", "--verbose-errors"]);
        let output = pgbench.args(&files).arg(node.conninfo()).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(said.contains("processed: 200/200"), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })?;
    a.expect(&format!("SELECT sum(n) FROM {table}"), &(200 * a.ids().len()).to_string())
}

fn who_may_wait_for_more_asks(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE o_parent (id int PRIMARY KEY); INSERT INTO o_parent VALUES (1);
         CREATE FUNCTION o_is_fine(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN true; END'",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for column in [
        "REFERENCES o_parent",
        "CHECK (o_is_fine(n))",
        ", EXCLUDE (id WITH =, n WITH =)",
        ", UNIQUE (id, n)",
    ] {
        a.run(
            1,
            &format!(
                "DROP TABLE IF EXISTS o_asks; CREATE TABLE o_asks (id int PRIMARY KEY, n int {column});
                 INSERT INTO o_asks SELECT generate_series(1, 9)"
            ),
        )?;
        let before = lost(a)?;
        for _ in 0..3 {
            for (id, session) in (2..=9).zip([&one, &two].into_iter().cycle()) {
                session.run(&format!("UPDATE o_asks SET n = 1 WHERE id = {id}"))?;
            }
            let update = "UPDATE o_asks SET n = 1 WHERE id = 1 RETURNING pg_sleep(0.1)";
            let (first, second) = Arena::both(|| one.run(update), || two.run(update));
            first.and(second)?;
        }
        ensure!(lost(a)? == before, "it was left to the votes: {column}");
    }
    Ok(())
}
