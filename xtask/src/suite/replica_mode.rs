//! Peers check the keys of just those rows whose origin has: `session_replication_role` may change within a transaction.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::on_the_side::owner;
use super::value_waits::fails;
use crate::cluster::Kind;
use anyhow::Result;

checks!("replica_mode":
    orphans_of_a_part_of_a_transaction,
    other_rows_are_checked,
    a_check_follows_its_row_to_another_partition,
    orphans_of_a_definers_function,
    triggers_of_one_side_are_disabled,
);

const OFF: &str = "SET session_replication_role = replica";
const ON: &str = "RESET session_replication_role";

fn tables(a: &Arena, name: &str) -> Result<()> {
    let sql = format!(
        "CREATE TABLE {name}_up(id int PRIMARY KEY); CREATE TABLE {name}_other();
         CREATE TABLE {name}(id int PRIMARY KEY REFERENCES {name}_up) PARTITION BY LIST (id);
         CREATE TABLE {name}_part PARTITION OF {name} DEFAULT"
    );
    a.run(1, &sql).map(drop)
}

fn orphans_of_a_part_of_a_transaction(a: &Arena) -> Result<()> {
    tables(a, "rm_load")?;
    for sql in [
        format!("{OFF}; INSERT INTO rm_load VALUES (1); {ON}"),
        format!("{OFF}; COPY rm_load_part FROM PROGRAM 'echo 2'; {ON}"),
        format!("{OFF}; INSERT INTO rm_load VALUES (3); TRUNCATE rm_load_other"),
        format!(
            "INSERT INTO rm_load_up VALUES (4); INSERT INTO rm_load VALUES (4); {OFF}; DELETE FROM rm_load_up; {ON}"
        ),
        format!(
            "{OFF}; DO 'BEGIN INSERT INTO rm_load VALUES (1); EXCEPTION WHEN OTHERS THEN INSERT INTO rm_load VALUES (5); END'; {ON}"
        ),
        format!("{OFF}; WITH new AS (INSERT INTO rm_load VALUES (6)) SELECT; {ON}"),
        format!("{OFF}; ALTER TABLE rm_load ADD r float DEFAULT random()"),
        "ALTER TABLE rm_load ADD s float DEFAULT random()".to_owned(),
    ] {
        a.run(2, &sql)?;
    }
    a.expect("SELECT sum(id) FROM rm_load", "21")?;
    a.run(1, "DROP TABLE rm_load").map(drop)
}

/// The parent that peers lack stands for one that is deleted there meanwhile.
fn other_rows_are_checked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    tables(a, "rm_rest")?;
    admin(a, 1)?.run("INSERT INTO rm_rest_up VALUES (1)")?;
    let (child, orphan) = ("INSERT INTO rm_rest VALUES (1)", "INSERT INTO rm_rest VALUES (2)");
    let functions = format!(
        "CREATE FUNCTION rm_loads() RETURNS int {OFF} LANGUAGE sql AS '{orphan} RETURNING 1';
         CREATE FUNCTION rm_checks() RETURNS int SET session_replication_role = origin LANGUAGE sql AS '{child} RETURNING 2'"
    );
    a.run(1, &functions)?;
    for sql in [
        format!("{child}; {OFF}; {orphan}"),
        format!("{child}; {OFF}; UPDATE rm_rest SET id = id; UPDATE rm_rest SET id = id; {ON}"),
        format!("{OFF}; {orphan}; CREATE TABLE rm_made(); {ON}; {child}"),
        format!("{OFF}; DO 'BEGIN {orphan}, (2); EXCEPTION WHEN OTHERS THEN END'; {ON}; {child}"),
        format!(
            "{child}; ALTER TABLE rm_rest_part DISABLE TRIGGER ALL; UPDATE rm_rest SET id = id"
        ),
        // So many rows are sent before they are rolled back.
        format!(
            "{OFF}; DO 'BEGIN INSERT INTO rm_rest SELECT least(g, 500000) FROM generate_series(2, 500001) g;
             EXCEPTION WHEN OTHERS THEN END'; {ON}; {child}"
        ),
        "INSERT INTO rm_rest VALUES (rm_loads())".to_owned(),
        format!("{OFF}; INSERT INTO rm_rest VALUES (rm_checks())"),
    ] {
        fails(&a.on(1)?, &sql, "40001")?;
    }
    a.run(1, "DROP TABLE rm_rest, rm_rest_up").map(drop)
}

fn a_check_follows_its_row_to_another_partition(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE rm_moved_up(id int PRIMARY KEY); INSERT INTO rm_moved_up VALUES (2);
         CREATE TABLE rm_moved(id int PRIMARY KEY, up int REFERENCES rm_moved_up) PARTITION BY LIST (id);
         CREATE TABLE rm_moved_from PARTITION OF rm_moved FOR VALUES IN (1);
         CREATE TABLE rm_moved_to PARTITION OF rm_moved DEFAULT",
    )?;
    admin(a, 1)?.run("INSERT INTO rm_moved_up VALUES (1)")?;
    let moves = "UPDATE rm_moved SET id = 3 - id";
    for sql in [moves, &format!("{moves}; {moves}")] {
        fails(&a.on(1)?, &format!("INSERT INTO rm_moved VALUES (1, 1); {OFF}; {sql}"), "40001")?;
    }
    a.run(1, &format!("INSERT INTO rm_moved VALUES (1, 2); {OFF}; {moves}, up = 7"))?;
    a.expect("SELECT * FROM rm_moved", "2,7")?;
    a.run(1, "DROP TABLE rm_moved, rm_moved_up").map(drop)
}

fn orphans_of_a_definers_function(a: &Arena) -> Result<()> {
    tables(a, "rm_lent")?;
    let function = format!(
        "CREATE FUNCTION rm_imports() RETURNS void SECURITY DEFINER {OFF} LANGUAGE sql AS 'INSERT INTO public.rm_lent VALUES (1)'"
    );
    a.run(1, &function)?;
    owner(a, "rm_caller")?.run("SELECT public.rm_imports()")?;
    a.expect("SELECT id FROM rm_lent", "1")?;
    a.run(1, "DROP TABLE rm_lent").map(drop)
}

fn triggers_of_one_side_are_disabled(a: &Arena) -> Result<()> {
    tables(a, "rm_side")?;
    for (table, sql) in [
        ("rm_side_part", "DELETE FROM rm_side_up; INSERT INTO rm_side VALUES (1)"),
        ("rm_side_up", "INSERT INTO rm_side VALUES (2); DELETE FROM rm_side_up"),
    ] {
        a.run(1, "INSERT INTO rm_side_up VALUES (1), (2)")?;
        a.run(2, &format!("ALTER TABLE {table} DISABLE TRIGGER ALL; {sql}; ALTER TABLE {table} ENABLE TRIGGER ALL"))?;
    }
    a.expect("SELECT sum(id) FROM rm_side", "3")?;
    a.run(1, "DROP TABLE rm_side").map(drop)
}
