//! What the 40001 of a COMMIT says of that which two transactions both want.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::role;
use anyhow::{Result, bail, ensure};

checks!("contested_rows":
    a_unique_value_is_named_with_its_index,
    a_primary_key_by_which_rows_are_not_found,
    a_parent_is_named_whoever_loses,
    a_row_without_a_key_is_named_by_its_values,
    values_are_for_who_may_read_them,
);

/// Who loses, and which node tells him, is drawn by lot.
const ROUNDS: usize = 8;

/// Two transactions of two nodes meet at COMMIT, each time after `before`. The loser is told that both want one of `wanted`.
fn meet(a: &Arena, before: &str, sql: [&str; 2], wanted: &[&str]) -> Result<()> {
    let sessions = [a.by_votes(1)?, a.by_votes(2)?];
    for _ in 0..ROUNDS {
        a.run(1, before)?;
        for (session, sql) in sessions.iter().zip(sql) {
            session.run(&format!("SET application_name = 'shop (eu)'; BEGIN; {sql}"))?;
        }
        let error = match Arena::both(|| sessions[0].run("COMMIT"), || sessions[1].run("COMMIT")) {
            (Err(error), Ok(_)) | (Ok(_), Err(error)) => error,
            other => bail!("{sql:?} end with {other:?}"),
        };
        let is_named = |what| error.detail.starts_with(&format!("Both want {what}. "));
        ensure!(
            error.state == "40001" && wanted.iter().any(is_named),
            "{sql:?}: {error}: {}",
            error.detail
        );
    }
    Ok(())
}

fn a_unique_value_is_named_with_its_index(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cr_unique(id int PRIMARY KEY, mail text UNIQUE, name text, late int UNIQUE DEFERRABLE,
           during int4range, EXCLUDE USING gist (during WITH &&));
         CREATE UNIQUE INDEX cr_lower ON cr_unique (lower(name))",
    )?;
    let before = "DELETE FROM cr_unique; INSERT INTO cr_unique VALUES (1), (2)";
    for (column, value, what) in [
        ("mail", "'m'", "(mail)=(m) in index \"cr_unique_mail_key\""),
        ("late", "5", "(late)=(5) in index \"cr_unique_late_key\""),
        ("during", "'[1,3)'", "(during)=([1,3)) in index \"cr_unique_during_excl\""),
        ("name", "'n'", "a value in index \"cr_lower\""),
    ] {
        let insert = |id| format!("INSERT INTO cr_unique(id, {column}) VALUES ({id}, {value})");
        let update = format!("UPDATE cr_unique SET {column} = {value} WHERE id = 1");
        let wanted = format!("{what} of table \"cr_unique\"");
        meet(a, before, [&insert(3), &insert(4)], &[&wanted])?;
        meet(a, before, [&update, &insert(4)], &[&wanted])?;
    }
    Ok(())
}

fn a_parent_is_named_whoever_loses(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cr_parent(id int PRIMARY KEY); CREATE TABLE cr_child(id int PRIMARY KEY REFERENCES cr_parent);
         CREATE TABLE cr_whole(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE cr_part PARTITION OF cr_whole DEFAULT;
         CREATE TABLE cr_below(id int PRIMARY KEY REFERENCES cr_whole)",
    )?;
    for (parent, child, wanted) in [
        ("cr_parent", "cr_child", &["the row (id)=(1) of table \"cr_parent\""][..]),
        ("cr_whole", "cr_below", &["the row (id)=(1) of table \"cr_part\"", "table \"cr_whole\""]),
    ] {
        let before =
            format!("DELETE FROM {child}; DELETE FROM {parent}; INSERT INTO {parent} VALUES (1)");
        let sql = [format!("DELETE FROM {parent}"), format!("INSERT INTO {child} VALUES (1)")];
        meet(a, &before, [&sql[0], &sql[1]], wanted)?;
    }
    Ok(())
}

fn a_row_without_a_key_is_named_by_its_values(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE cr_keyless(n int, word text)")?;
    meet(
        a,
        "DELETE FROM cr_keyless; INSERT INTO cr_keyless VALUES (1, 'a')",
        ["UPDATE cr_keyless SET n = 2", "DELETE FROM cr_keyless"],
        &["the row (n, word)=(1, a) of table \"cr_keyless\""],
    )
}

fn values_are_for_who_may_read_them(a: &Arena) -> Result<()> {
    role(a, "cr_blind")?;
    a.run(
        1,
        "CREATE TABLE cr_secret(id int PRIMARY KEY, during int4range, EXCLUDE USING gist (during WITH &&));
         GRANT INSERT ON cr_secret TO cr_blind",
    )?;
    let insert = |id| {
        format!("SET LOCAL ROLE cr_blind; INSERT INTO public.cr_secret VALUES ({id}, '[{id},9)')")
    };
    let wanted = "(during) in index \"cr_secret_during_excl\" of table \"cr_secret\"";
    meet(a, "DELETE FROM cr_secret", [&insert(1), &insert(2)], &[wanted])
}

fn a_primary_key_by_which_rows_are_not_found(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE cr_other(id int PRIMARY KEY, u int NOT NULL CONSTRAINT cr_u UNIQUE);
         ALTER TABLE cr_other REPLICA IDENTITY USING INDEX cr_u",
    )?;
    meet(
        a,
        "DELETE FROM cr_other",
        ["INSERT INTO cr_other VALUES (1, 10)", "INSERT INTO cr_other VALUES (1, 20)"],
        &["the row (id)=(1) of table \"cr_other\""],
    )
}
