//! A statement waits for a promised transaction if it reads one of its rows, and for no other (specs/adr/0123).

use super::arena::Arena;
use super::checks;
use super::fresh_reads::while_promised;
use crate::cluster::{Cluster, Kind};
use crate::session::Session;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("awaited_rows":
    each_scan_waits_for_its_keys,
);

/// Gives `check` a cluster that leaves no frozen node out, a writer on node 1 and a reader on node 2 who asks it for nothing.
fn patiently(
    a: &Arena,
    tables: &str,
    check: impl FnOnce(&Cluster, &Session, &Session) -> Result<()>,
) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let patient = [("multimaster.heartbeat_recv_timeout", "120000")];
    let cluster = a.cluster.beside("awaited", Kind::Multimaster, 3, &patient)?;
    let (writer, reader) =
        (cluster.session(1)?.patience(Duration::from_secs(100)), cluster.session(2)?);
    writer.run(tables)?;
    reader.run("SET plan_cache_mode = force_generic_plan; SET multimaster.row_locks = off")?;
    check(&cluster, &writer, &reader)?;
    drop((writer, reader));
    cluster.destroy()
}

fn passes(reader: &Session, sql: &str) -> Result<()> {
    let all = format!("BEGIN; SET LOCAL statement_timeout = '10s'; {sql}; ROLLBACK");
    reader.run(&all).map(drop).context(sql.to_owned())
}

fn waits(reader: &Session, sql: &str) -> Result<()> {
    let refused = reader.refused(&format!("BEGIN; SET LOCAL statement_timeout = '60ms'; {sql}"))?;
    ensure!(refused.state == "57014", "{sql}: {refused}");
    Ok(reader.run("ROLLBACK").map(drop)?)
}

/// With 3 for its `#` a statement is about a row that stays, with the others about one that comes or goes.
fn waits_by_key(reader: &Session, sql: &str, changed: &[&str]) -> Result<()> {
    passes(reader, &sql.replace('#', "3"))?;
    changed.iter().try_for_each(|key| waits(reader, &sql.replace('#', key)))
}

fn each_scan_waits_for_its_keys(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE n (tenant int, id serial, name varchar UNIQUE, owner bigint, note text, PRIMARY KEY (tenant, id));
         CREATE INDEX ON n (owner); CREATE INDEX ON n (note);
         CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE p1 PARTITION OF p DEFAULT;
         INSERT INTO n SELECT 0, g, g, g, repeat('x', 9000) FROM generate_series(1, 4) g; SELECT setval('n_id_seq', 100)";
    let change =
        "UPDATE n SET id = 6, name = 6, owner = 6 WHERE id = 1; INSERT INTO p VALUES (1), (6);
                  INSERT INTO n VALUES (0)";
    patiently(a, tables, |cluster, writer, reader| {
        reader.run(
            "PREPARE listed(int[]) AS SELECT FROM n WHERE owner = ANY ($1);
             PREPARE pair(int, int) AS SELECT FROM n WHERE owner IN ($1, $2);
             PREPARE named(varchar) AS SELECT FROM n WHERE name IN ($1, '2');
             SET jit = off; SET enable_seqscan = off",
        )?;
        while_promised(cluster, writer, change, || {
            for scans in [
                "SET enable_bitmapscan = off",
                "RESET enable_bitmapscan; SET enable_indexscan = off",
            ] {
                reader.run(scans)?;
                for sql in [
                    "SELECT * FROM n WHERE tenant = 0 AND id = #",
                    "SELECT * FROM n WHERE '#' = name ORDER BY note",
                    "SELECT count(*) FROM n WHERE owner = #",
                    "SELECT * FROM n WHERE name IN ('2', '#')",
                    "EXECUTE listed('{2, #}')",
                    "EXECUTE pair(#, 2)",
                    "EXECUTE named('#')",
                    "SELECT FROM n x, n y WHERE x.owner = 2 AND y.name = '#'",
                    "SELECT (SELECT id FROM p WHERE id = #) FROM n WHERE owner = 2",
                    "SELECT id FROM n WHERE owner = 2 UNION ALL SELECT id FROM n WHERE owner = #",
                    "INSERT INTO n SELECT 1, id FROM n WHERE owner = #",
                ] {
                    waits_by_key(reader, sql, &["1", "6"]).context(scans)?;
                }
                for sql in [
                    "SELECT FROM n WHERE owner IS NULL",
                    "SELECT FROM n WHERE owner = 3 OR name = '6'",
                    "SELECT FROM n WHERE owner <> ALL ('{3}')",
                    "SELECT FROM n WHERE note = repeat('x', 9000)",
                    "SELECT FROM n x JOIN n y ON y.owner = 2 * x.id WHERE x.name = '3'",
                    "SELECT FROM n x, n y TABLESAMPLE system (100) WHERE x.name = '3'",
                ] {
                    waits(reader, sql).context(scans)?;
                }
            }
            passes(reader, "INSERT INTO n VALUES (0)")?;
            let upsert =
                "INSERT INTO n VALUES (0, #) ON CONFLICT (tenant, id) DO UPDATE SET owner = 9";
            waits_by_key(reader, upsert, &["1", "6"])
        })
    })
}
