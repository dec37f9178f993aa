//! Transactions with many rows wait, and are waited for, as small ones. Each check passes on one server, too (`--plain`).

use super::arena::Arena;
use super::checks;
use super::value_waits::{after, are_duplicates, passes};
use crate::stop_flag::StopFlag;
use anyhow::{Result, ensure};

checks!("many_rows":
    the_last_row_of_many_is_waited_for,
    the_last_of_many_values_is_waited_for,
    a_savepoint_frees_many_rows,
    a_batch_job_beside_small_transactions_refuses_nobody,
    who_has_used_all_his_places_gives_them_back,
);

pub(super) fn table(a: &Arena, name: &str, rows: u32) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id int PRIMARY KEY, v int);
             INSERT INTO {name} SELECT g, 0 FROM generate_series(1, {rows}) g"
        ),
    )?;
    Ok(())
}

fn the_last_row_of_many_is_waited_for(a: &Arena) -> Result<()> {
    table(a, "mr_last", 5_001)?;
    let many = "UPDATE mr_last SET v = v + 1 WHERE id <= 5000";
    let one = "UPDATE mr_last SET v = v + 1 WHERE id = 5000 RETURNING v";
    let got = after(a, many, one)?;
    ensure!(got == "2", "one row after many: {got}");
    let got = after(a, one, &format!("{many}; SELECT v FROM mr_last WHERE id = 5000"))?;
    ensure!(got == "3", "many rows after one: {got}");
    let locks = "SELECT count(*) FROM (SELECT FROM mr_last WHERE id <= 5000 FOR UPDATE) s";
    let got = after(a, &format!("{locks}; {one}"), one)?;
    ensure!(got == "4", "one row after many locks: {got}");
    passes(a, many, "UPDATE mr_last SET v = 1 WHERE id = 5001")
}

fn the_last_of_many_values_is_waited_for(a: &Arena) -> Result<()> {
    table(a, "mr_values", 0)?;
    are_duplicates(
        a,
        &[
            (
                "INSERT INTO mr_values SELECT generate_series(1, 3000)",
                "INSERT INTO mr_values VALUES (3000)",
            ),
            (
                "INSERT INTO mr_values VALUES (6000)",
                "COPY mr_values(id) FROM PROGRAM 'seq 3001 6000'",
            ),
        ],
    )
}

fn a_savepoint_frees_many_rows(a: &Arena) -> Result<()> {
    table(a, "mr_save", 4_000)?;
    let first = "UPDATE mr_save SET v = v + 1 WHERE id <= 2000; SAVEPOINT s;
                 SELECT count(*) FROM (SELECT FROM mr_save FOR UPDATE) s; ROLLBACK TO s";
    passes(a, first, "UPDATE mr_save SET v = 1 WHERE id = 4000")?;
    let got = after(a, first, "UPDATE mr_save SET v = v + 1 WHERE id = 2000 RETURNING v")?;
    ensure!(got == "3", "{got}");
    Ok(())
}

/// Within BEGIN, so that the server repeats nothing. A small one has one row, so there is no deadlock.
fn a_batch_job_beside_small_transactions_refuses_nobody(a: &Arena) -> Result<()> {
    table(a, "mr_job", 3_000)?;
    let is_done = StopFlag::default();
    let small = |node: usize| -> Result<u32> {
        let (session, mut n) = (a.on(node)?, 0);
        while !is_done.is_set() {
            let id = 1 + (n * 617 + node as u32) % 3_000;
            session.run(&format!("BEGIN; UPDATE mr_job SET v = v + 1 WHERE id = {id}; COMMIT"))?;
            n += 1;
        }
        Ok(n)
    };
    let updates = std::thread::scope(|scope| -> Result<u32> {
        let clients = [1, 2, 3].map(|node| scope.spawn(move || small(node)));
        let job = is_done.set_after(|| {
            (0..9).try_for_each(|turn| {
                a.run(1 + turn % 3, "BEGIN; UPDATE mr_job SET v = v + 1; COMMIT").map(drop)
            })
        });
        let updates = clients.into_iter().map(|client| client.join().expect("no panic")).sum();
        job.and(updates)
    })?;
    a.expect("SELECT sum(v) FROM mr_job", &(9 * 3_000 + updates).to_string())
}

fn who_has_used_all_his_places_gives_them_back(a: &Arena) -> Result<()> {
    table(a, "mr_all", 101_000)?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let locks = "SELECT count(*) FROM (SELECT FROM mr_all ORDER BY id FOR UPDATE) s";
    for _ in 0..3 {
        one.run(&format!("BEGIN; {locks}"))?;
        let refused = two.refused("SELECT FROM mr_all WHERE id = 99000 FOR UPDATE NOWAIT")?;
        ensure!(refused.state == "55P03", "{refused}");
        one.run("ROLLBACK")?;
    }
    a.run(1, "DROP TABLE mr_all").map(drop)
}
