//! A schema change comes between a row and the check that a peer makes of it. Unlogged partitions and rows that are
//! stored on one node stand for what another transaction has committed there, unknown to the origin.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::value_waits::fails;
use crate::cluster::Kind;
use anyhow::{Context, Result};

checks!("pending_checks":
    a_parent_comes_late_and_goes_unchecked,
    a_parents_index_is_replaced_meanwhile,
    emptied_children_need_no_parents,
    a_statement_hides_no_violation,
    a_statement_hides_no_missing_parent,
    a_statement_hides_no_duplicate,
    what_is_mended_in_time_commits,
    a_nodes_own_children_keep_their_parents,
    a_new_key_needs_its_parents_on_all_nodes,
    rows_that_are_gone_are_not_gathered,
);

const KINDS: [&str; 2] = ["", "DEFERRABLE"];

fn a_statement_hides_no_violation(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    for kind in KINDS {
        let tables = format!(
            "CREATE TABLE pc_parent(id varchar(5) PRIMARY KEY); INSERT INTO pc_parent VALUES (1), (2);
             CREATE TABLE pc_child(up varchar(5) REFERENCES pc_parent {kind}, n int) PARTITION BY LIST (n);
             CREATE UNLOGGED TABLE pc_part PARTITION OF pc_child DEFAULT; CREATE TABLE pc_other()"
        );
        a.run(1, &tables)?;
        a.run(2, "INSERT INTO pc_child VALUES (2)")?;
        for sql in [
            "GRANT SELECT ON pc_parent TO PUBLIC",
            "TRUNCATE pc_other; TRUNCATE pc_other",
            "ALTER TABLE pc_parent ALTER id TYPE varchar(9)",
            "ALTER TABLE pc_child ALTER up TYPE varchar(9); ALTER TABLE pc_child ALTER up TYPE text",
            "ALTER TABLE pc_child DETACH PARTITION pc_part",
            "ALTER TABLE pc_child DETACH PARTITION pc_part; DROP TABLE pc_child",
            "ALTER TABLE pc_parent ADD n int GENERATED ALWAYS AS (1) STORED",
            "TRUNCATE pc_other; SET LOCAL session_replication_role = replica; INSERT INTO pc_parent VALUES (3)",
        ] {
            fails(&a.on(1)?, &format!("DELETE FROM pc_parent; {sql}"), "40001").context(kind)?;
        }
        a.expect("SELECT count(*) FROM pc_parent", "2")?;
        a.run(1, "DROP TABLE pc_parent, pc_child, pc_other")?;
    }
    Ok(())
}

fn a_statement_hides_no_missing_parent(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    for kind in KINDS.into_iter().chain(["DEFERRABLE NOT VALID"]) {
        a.run(1, "CREATE TABLE pc_up(id varchar(5) PRIMARY KEY); INSERT INTO pc_up VALUES (1)")?;
        admin(a, 2)?.run("DELETE FROM pc_up")?;
        a.run(1, "CREATE TABLE pc_down(id int PRIMARY KEY, up varchar(5))")?;
        a.run(1, &format!("ALTER TABLE pc_down ADD FOREIGN KEY (up) REFERENCES pc_up {kind}"))?;
        for change in [
            "pc_up ALTER id TYPE varchar(9)",
            "pc_down ALTER up TYPE varchar(9)",
            "pc_down ALTER id TYPE bigint",
        ] {
            let sql = format!("INSERT INTO pc_down VALUES (1, 1); ALTER TABLE {change}");
            fails(&a.on(1)?, &sql, "40001").context(kind)?;
        }
        a.run(1, "DROP TABLE pc_up, pc_down")?;
    }
    Ok(())
}

fn a_statement_hides_no_duplicate(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let two = a.on(2)?;
    for session in [&a.on(1)?, &two] {
        session.run("SET allow_in_place_tablespaces = on")?;
        session.run("CREATE TABLESPACE pc_space LOCATION ''")?;
    }
    let swap = "UPDATE pc_seat SET v = 3 - v::int WHERE id < 3";
    let duplicate = "INSERT INTO pc_seat VALUES (3, 9)";
    let changes = [
        "ALTER TABLE pc_seat ALTER v TYPE varchar(9)",
        "ALTER TABLE pc_seat SET TABLESPACE pc_space",
        "ALTER INDEX pc_once SET TABLESPACE pc_space",
        "ALTER TABLE pc_seat ALTER id TYPE bigint",
        "SET session_replication_role = replica; UPDATE pc_seat SET id = 4 WHERE id = 3; RESET ALL",
    ];
    for (key, state) in [("UNIQUE (v)", "23505"), ("EXCLUDE (v WITH =)", "23P01")] {
        // A new table each time: rows that are rolled back after SET TABLESPACE stay in its indexes, on any server.
        let table = format!(
            "DROP TABLE IF EXISTS pc_seat;
             CREATE TABLE pc_seat(id int PRIMARY KEY, v varchar(5), CONSTRAINT pc_once {key} DEFERRABLE);
             INSERT INTO pc_seat VALUES (1, 1), (2, 2)"
        );
        for change in changes.into_iter().chain([&*changes[..3].join("; ")]) {
            a.run(1, &table)?;
            admin(a, 2)?.run("INSERT INTO pc_seat VALUES (9, 9)")?;
            fails(&a.on(1)?, &format!("{duplicate}; {change}"), state)?;
            fails(&a.on(1)?, &format!("{swap}; {change}; {duplicate}"), state)?;
            a.run(1, &format!("{table}; {swap}; {change}; {swap}"))?;
        }
    }
    a.run(1, "DROP TABLE pc_seat")?;
    a.run(1, "DROP TABLESPACE pc_space")?;
    Ok(two.run("DROP TABLESPACE pc_space").map(drop)?)
}

fn what_is_mended_in_time_commits(a: &Arena) -> Result<()> {
    let (detach, back) =
        ("ALTER TABLE pc_visit DETACH PARTITION pc_old", "INSERT INTO pc_user VALUES (1)");
    for sql in [
        "DROP TABLE pc_old",
        "TRUNCATE pc_visit",
        &format!("{detach}; DROP TABLE pc_old"),
        &format!("{detach}; DELETE FROM pc_old"),
        &format!("{detach}; {back}"),
        &format!("ALTER TABLE pc_visit ALTER v TYPE bigint; {back}"),
    ] {
        a.run(
            1,
            "CREATE TABLE pc_user(id int PRIMARY KEY); INSERT INTO pc_user VALUES (1);
             CREATE TABLE pc_visit(id int PRIMARY KEY, v int, up int REFERENCES pc_user INITIALLY DEFERRED) PARTITION BY LIST (id);
             CREATE TABLE pc_old PARTITION OF pc_visit DEFAULT; INSERT INTO pc_visit VALUES (1, 1, 1)",
        )?;
        a.run(2, &format!("DELETE FROM pc_user; {sql}"))?;
        a.run(3, "DROP TABLE IF EXISTS pc_user, pc_visit, pc_old")?;
    }
    Ok(())
}

fn a_nodes_own_children_keep_their_parents(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE pc_kept(id int PRIMARY KEY); INSERT INTO pc_kept VALUES (1);
         CREATE UNLOGGED TABLE pc_own(up int REFERENCES pc_kept)",
    )?;
    a.run(2, "INSERT INTO pc_own VALUES (1)")?;
    for change in ["SET UNLOGGED", "ALTER id TYPE int USING id + 1"] {
        fails(&a.on(1)?, &format!("ALTER TABLE pc_kept {change}"), "40001")?;
    }
    a.run(1, "ALTER TABLE pc_kept ALTER id TYPE bigint USING id + 0")?;
    a.run(2, "ALTER TABLE pc_kept SET UNLOGGED")?;
    a.run(1, "DROP TABLE pc_kept, pc_own").map(drop)
}

fn a_new_key_needs_its_parents_on_all_nodes(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE pc_local(id int PRIMARY KEY); CREATE TABLE pc_common(id int PRIMARY KEY)",
    )?;
    a.run(1, "SELECT mtm.make_table_local('pc_local')")?;
    a.run(1, "INSERT INTO pc_local VALUES (1); INSERT INTO pc_common VALUES (1)")?;
    let add = "ALTER TABLE pc_common ADD CONSTRAINT k FOREIGN KEY (id) REFERENCES pc_local";
    for (rest, state) in [
        ("", "23503"),
        (" NOT VALID; ALTER TABLE pc_common VALIDATE CONSTRAINT k", "23503"),
        (", ADD r float DEFAULT random()", "40001"),
    ] {
        fails(&a.on(1)?, &format!("{add}{rest}"), state)?;
    }
    for node in 2..=a.cluster.nodes.len() {
        a.run(node, "INSERT INTO pc_local VALUES (1)")?;
    }
    a.run(1, add)?;
    a.run(1, "DROP TABLE pc_local, pc_common").map(drop)
}

fn rows_that_are_gone_are_not_gathered(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE pc_job(id int PRIMARY KEY); INSERT INTO pc_job VALUES (1);
         CREATE UNLOGGED TABLE pc_log(up int REFERENCES pc_job)",
    )?;
    a.run(2, "INSERT INTO pc_log VALUES (1)")?;
    let gather = "ALTER TABLE pc_log SET LOGGED";
    for first in ["TRUNCATE pc_job CASCADE", &format!("{gather}; ALTER TABLE pc_log SET UNLOGGED")]
    {
        fails(&a.on(1)?, &format!("{first}; {gather}"), "0A000")?;
    }
    a.run(1, &format!("BEGIN; SAVEPOINT s; {gather}; ROLLBACK TO s; {gather}; COMMIT"))?;
    a.expect("TABLE pc_log", "1")
}

/// The peer has tried the child in vain at the schema change. One server has checked it before the parent goes.
fn a_parent_comes_late_and_goes_unchecked(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE pc_late(id int PRIMARY KEY);
         CREATE TABLE pc_early(id int PRIMARY KEY REFERENCES pc_late INITIALLY DEFERRED)",
    )?;
    a.run(
        1,
        "BEGIN; INSERT INTO pc_early VALUES (1); CREATE TABLE pc_between(id int PRIMARY KEY);
         INSERT INTO pc_late VALUES (1); SET CONSTRAINTS ALL IMMEDIATE;
         SET LOCAL session_replication_role = replica; DELETE FROM pc_late; COMMIT",
    )?;
    a.expect("TABLE pc_early", "1")?;
    a.run(1, "DROP TABLE pc_early").map(drop)
}

/// The peer waits for the first parent, and hears of the second one's new index only when it locks that.
fn a_parents_index_is_replaced_meanwhile(a: &Arena) -> Result<()> {
    use super::concurrently::{comes_true, during};
    a.run(
        1,
        "CREATE TABLE pc_one(id int PRIMARY KEY); CREATE TABLE pc_two(id int PRIMARY KEY);
         INSERT INTO pc_one VALUES (1); INSERT INTO pc_two VALUES (1);
         CREATE TABLE pc_both(one int REFERENCES pc_one, two int REFERENCES pc_two)",
    )?;
    // Too many for the receiver itself.
    let insert = "INSERT INTO pc_both SELECT 1, 1 FROM generate_series(1, 2000)";
    let (writer, reader, holder) = (a.by_votes(1)?, a.on(2)?, admin(a, 2)?);
    writer.run(insert)?;
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM pc_one")?;
    let waiting = |count| format!("SELECT count(*) = {count} FROM pg_locks WHERE NOT granted");
    during(a, 2, "REINDEX INDEX CONCURRENTLY pc_two_pkey", move || {
        comes_true(a, 2, &waiting(1))?;
        holder.run("BEGIN; SELECT FROM pc_one FOR UPDATE")?;
        let (written, replaced) = Arena::both(
            move || writer.run(insert),
            move || {
                let _until_the_end = holder;
                comes_true(a, 2, &waiting(2))?;
                reader.run("COMMIT")?;
                comes_true(
                    a,
                    2,
                    "SELECT count(*) = 1 FROM pg_index WHERE indrelid = 'pc_two'::regclass",
                )
            },
        );
        replaced?;
        Ok(written.map(drop)?)
    })??;
    a.expect("SELECT count(*) FROM pc_both", "4000")
}

/// The origin has checked the child at once, and the parent's deletion waits for COMMIT.
fn emptied_children_need_no_parents(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE pc_gone(id int PRIMARY KEY); INSERT INTO pc_gone VALUES (1);
         CREATE TABLE pc_emptied(id int PRIMARY KEY REFERENCES pc_gone DEFERRABLE)",
    )?;
    a.run(
        1,
        "BEGIN; INSERT INTO pc_emptied VALUES (1); SET CONSTRAINTS ALL DEFERRED;
         DELETE FROM pc_gone; TRUNCATE pc_emptied; COMMIT",
    )?;
    a.expect("SELECT count(*) FROM (TABLE pc_gone UNION ALL TABLE pc_emptied) AS all_rows", "0")
}
