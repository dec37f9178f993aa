//! Databases with many tables, which come and go.

use super::arena::Arena;
use super::checks;
use anyhow::{Result, ensure};

checks!("many_tables": dropped_sequences_are_forgotten, a_write_reads_nothing_of_other_tables);

fn dropped_sequences_are_forgotten(a: &Arena) -> Result<()> {
    let many = "CREATE SEQUENCE mt_numbers; DROP SEQUENCE mt_numbers;".repeat(100);
    a.run(1, "CREATE SEQUENCE mt_stays")?;
    for _ in 0..2 {
        a.run(1, &many)?;
    }
    a.expect(
        "SELECT count(*) FILTER (WHERE seqrelid IS NULL) <= 150, bool_or(seqrelid = 'mt_stays'::regclass)
           FROM mtm.sequence_definitions LEFT JOIN pg_sequence ON seqrelid = sequence",
        "t,t",
    )
}

/// Whenever a relation has changed, there may be a new index that calls a function.
fn a_write_reads_nothing_of_other_tables(a: &Arena) -> Result<()> {
    let columns: Vec<_> = (0..300).map(|at| format!("c{at} int DEFAULT mt_one()")).collect();
    a.run(1, "CREATE FUNCTION mt_one() RETURNS int RETURN 1; CREATE TABLE mt_written(v int)")?;
    a.run(1, &format!("CREATE TABLE mt_other({})", columns.join(", ")))?;
    let (session, insert) = (a.on(1)?, "INSERT INTO mt_written VALUES (1)");
    session.run(&format!("BEGIN; {insert}"))?;
    let read = "SELECT idx_tup_fetch FROM pg_stat_xact_sys_tables WHERE relname = 'pg_depend'";
    let mut least = u64::MAX;
    // Autovacuum may change a table that has such an index.
    for round in 0..3 {
        session.run(&format!("CREATE TEMP TABLE mt_new{round}(id int PRIMARY KEY)"))?;
        let before: u64 = session.one(read)?.parse()?;
        session.run(insert)?;
        least = least.min(session.one(read)?.parse::<u64>()? - before);
    }
    ensure!(least < 100, "{least} dependencies were read");
    session.run("ROLLBACK")?;
    a.run(1, "DROP TABLE mt_other").map(drop)
}
