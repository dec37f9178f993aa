//! Partitions come and go beside writers of other nodes. Each check passes on one server, too (`--plain`).

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, writer};
use super::row_waits::while_waits;
use super::value_waits::fails;
use anyhow::{Context, Result};

checks!("partition_waits":
    the_last_step_of_a_detach_waits_for_foreign_keys,
    but_holds_none_while_it_waits_for_queries,
    it_waits_for_who_writes_to_the_partition_itself,
);

/// `@` stands for the schema.
const EVENTS: &str = "CREATE SCHEMA @; CREATE TABLE @.users(id int PRIMARY KEY);
    CREATE TABLE @.events(id int PRIMARY KEY, u int REFERENCES @.users) PARTITION BY LIST (id);
    CREATE TABLE @.old PARTITION OF @.events FOR VALUES IN (1);
    CREATE TABLE @.notes(event int REFERENCES @.events)";

/// Until somebody waits for a table on node 2.
fn is_wanted(a: &Arena, table: &str) -> Result<()> {
    let wanted = "SELECT count(*) > 0 FROM pg_locks WHERE relation = '#'::regclass AND NOT granted";
    comes_true(a, 2, &wanted.replace('#', table))
}

fn the_last_step_of_a_detach_waits_for_foreign_keys(a: &Arena) -> Result<()> {
    let changer = a.on(1)?;
    for (schema, step) in [("pw_whole", "CONCURRENTLY"), ("pw_rest", "FINALIZE")] {
        let named = |sql: &str| sql.replace('@', schema);
        a.run(1, &named(EVENTS))?;
        let detach = named("ALTER TABLE @.events DETACH PARTITION @.old");
        if step == "FINALIZE" {
            let reader = writer(a, 1, &named("TABLE @.events"))?;
            changer.run("SET lock_timeout = '300ms'")?;
            fails(&changer, &format!("{detach} CONCURRENTLY"), "55P03")?;
            changer.run("RESET lock_timeout")?;
            reader.run("COMMIT")?;
        }
        let user = writer(a, 2, &named("INSERT INTO @.users VALUES (1)"))?;
        let detached = while_waits(a, 1, &changer, &format!("{detach} {step}"), || {
            let waits = is_wanted(a, &named("@.users"));
            user.run(&named("TABLE @.notes; COMMIT")).context("the writer")?;
            waits
        })?;
        detached.context(step)?;
        a.expect(&named("SELECT count(*) FROM @.users"), "1")?;
    }
    Ok(())
}

fn but_holds_none_while_it_waits_for_queries(a: &Arena) -> Result<()> {
    a.run(1, &EVENTS.replace('@', "pw_free"))?;
    let (changer, reader) = (a.on(1)?, writer(a, 2, "TABLE pw_free.events")?);
    let detach = "ALTER TABLE pw_free.events DETACH PARTITION pw_free.old CONCURRENTLY";
    while_waits(a, 1, &changer, detach, || {
        let pending =
            "SELECT inhdetachpending FROM pg_inherits WHERE inhrelid = 'pw_free.old'::regclass";
        let written = comes_true(a, 2, pending).and_then(|()| {
            a.run(2, "SET lock_timeout = '5s'; INSERT INTO pw_free.users VALUES (1)")
        });
        reader.run("COMMIT")?;
        written.map(drop)
    })??;
    Ok(())
}

fn it_waits_for_who_writes_to_the_partition_itself(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE pw_days(id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE pw_day PARTITION OF pw_days FOR VALUES IN (1, 2)",
    )?;
    let (changer, user) = (a.on(1)?, a.on(2)?);
    // A session's first row locks the parent, too.
    user.run("INSERT INTO pw_day VALUES (1)")?;
    user.run("BEGIN; DELETE FROM pw_day")?;
    while_waits(
        a,
        1,
        &changer,
        "ALTER TABLE pw_days DETACH PARTITION pw_day CONCURRENTLY",
        || {
            let waits = comes_true(a, 2, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted");
            user.run("COMMIT").context("the writer")?;
            waits
        },
    )??;
    a.expect("SELECT count(*) FROM pw_day", "0")
}
