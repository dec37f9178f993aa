//! A schema change waits for the tables of other nodes in the order in which its own server does. In another one it would make
//! circles with transactions that get on with it on one server.

use super::arena::Arena;
use super::checks;
use super::concurrently::writer;
use crate::session::Session;
use crate::wait::promptly;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("lock_order":
    of_foreign_keys,
    of_partitions,
);

/// The tables of a schema for whose writers on a node a change on node 1 waits, one after the other. It is rolled back.
fn order(a: &Arena, writers: &[(String, Session)], node: usize, change: &str) -> Result<String> {
    for (table, session) in writers {
        session.run(&format!("BEGIN; LOCK ONLY {table} IN ROW EXCLUSIVE MODE"))?;
    }
    let (changer, watcher, mut order) = (writer(a, 1, "SELECT")?, a.on(node)?, Vec::new());
    let awaited =
        "SELECT coalesce(min(relation::regclass::text), '') FROM pg_locks WHERE NOT granted";
    std::thread::scope(|scope| {
        let running = scope.spawn(|| changer.run(change).and_then(|_| changer.run("ROLLBACK")));
        let followed = promptly("the change ends", Duration::from_secs(40), || {
            let table = watcher.one(awaited)?;
            if let Some((table, session)) = writers.iter().find(|(one, _)| *one == table)
                && !order.contains(table)
            {
                session.run("COMMIT")?;
                order.push(table.clone());
            }
            Ok(running.is_finished().then_some(()))
        });
        let mut left = writers.iter().filter(|(table, _)| !order.contains(table));
        left.try_for_each(|(_, session)| session.run("COMMIT").map(drop))?;
        running.join().expect("no panic").context(change.to_owned())?;
        followed
    })?;
    Ok(order.join(", "))
}

/// `@` stands for the schema.
fn have_one_order(a: &Arena, schema: &str, tables: &str, changes: &[&str]) -> Result<()> {
    a.run(1, &format!("CREATE SCHEMA {schema}; {}", tables.replace('@', schema)))?;
    let names = a.run(
        1,
        &format!("SELECT oid::regclass FROM pg_class WHERE relnamespace = '{schema}'::regnamespace AND relkind IN ('r', 'p')"),
    )?;
    let writers = |node| -> Result<Vec<_>> {
        names.iter().flatten().flatten().map(|name| Ok((name.clone(), a.on(node)?))).collect()
    };
    let (here, there, mut wrong) = (writers(1)?, writers(2)?, Vec::new());
    for change in changes.iter().map(|one| one.replace('@', schema)) {
        let (own, others) = (order(a, &here, 1, &change)?, order(a, &there, 2, &change)?);
        if own.is_empty() || own != others {
            wrong.push(format!("{change} waits for {own}, and elsewhere for {others}"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

fn of_foreign_keys(a: &Arena) -> Result<()> {
    let tables =
        "CREATE TABLE @.users(id int PRIMARY KEY); CREATE TABLE @.goods(id int PRIMARY KEY);
        CREATE TABLE @.shops(id int PRIMARY KEY); CREATE TABLE @.log();
        CREATE TABLE @.orders(id int PRIMARY KEY, u int CONSTRAINT by_user REFERENCES @.users,
                              g int CONSTRAINT of_good REFERENCES @.goods, s int);
        CREATE TABLE @.bills(id int PRIMARY KEY REFERENCES @.orders);
        CREATE TABLE @.reminders(bill int REFERENCES @.bills);
        CREATE TABLE @.reviews(u int REFERENCES @.users)";
    let mut changes = vec![
        "DROP TABLE @.orders CASCADE",
        "DROP TABLE @.reviews, @.log",
        "DROP TABLE @.users CASCADE",
        "DROP TABLE @.bills, @.reminders, @.orders",
        "TRUNCATE @.users CASCADE",
        "TRUNCATE @.reminders, @.bills",
        "ALTER TABLE @.orders ADD FOREIGN KEY (s) REFERENCES @.shops, DROP CONSTRAINT by_user",
        "ALTER TABLE @.orders ADD FOREIGN KEY (s) REFERENCES @.shops, ADD other int REFERENCES @.users",
        "ALTER TABLE @.orders ADD other int REFERENCES @.shops, DROP g, DROP u",
        "ALTER TABLE @.orders ALTER u TYPE bigint, DROP g",
        "ALTER TABLE @.orders ALTER id TYPE bigint, ALTER g TYPE bigint",
        "ALTER TABLE @.bills ALTER id TYPE bigint",
        "ALTER TABLE @.users ALTER id TYPE bigint",
        "ALTER TABLE @.users DROP CONSTRAINT users_pkey CASCADE",
        "ALTER TABLE @.bills DROP id CASCADE",
        "CREATE TABLE @.new(s int REFERENCES @.shops, u int REFERENCES @.users)",
    ];
    if crate::host::major() >= 18 {
        changes.push("ALTER TABLE @.orders ALTER CONSTRAINT by_user NOT ENFORCED");
    }
    have_one_order(a, "lo_keys", tables, &changes)
}

fn of_partitions(a: &Arena) -> Result<()> {
    let tables = "CREATE TABLE @.users(id int PRIMARY KEY); CREATE TABLE @.shops(id int PRIMARY KEY); CREATE TABLE @.log();
        CREATE TABLE @.days(id int PRIMARY KEY, u int CONSTRAINT by_user REFERENCES @.users, s int) PARTITION BY LIST (id);
        CREATE TABLE @.first PARTITION OF @.days FOR VALUES IN (1); CREATE TABLE @.rest PARTITION OF @.days DEFAULT;
        CREATE TABLE @.second(id int PRIMARY KEY, u int, s int); CREATE TABLE @.notes(day int REFERENCES @.days)";
    let changes = [
        "DROP TABLE @.first CASCADE",
        "DROP TABLE @.days, @.log CASCADE",
        "TRUNCATE @.days, @.notes",
        "ALTER TABLE @.days ADD FOREIGN KEY (s) REFERENCES @.shops",
        "ALTER TABLE @.days DROP CONSTRAINT by_user",
        "ALTER TABLE @.days ADD other int",
        "ALTER TABLE @.users ADD FOREIGN KEY (id) REFERENCES @.days",
        "ALTER TABLE @.days ATTACH PARTITION @.second FOR VALUES IN (2)",
        "ALTER TABLE @.days DETACH PARTITION @.first",
        "CREATE TABLE @.third PARTITION OF @.days FOR VALUES IN (3)",
        "CREATE TABLE @.third PARTITION OF @.days (FOREIGN KEY (s) REFERENCES @.shops) FOR VALUES IN (3)",
        "CREATE INDEX ON @.days(s)",
    ];
    have_one_order(a, "lo_parts", tables, &changes)
}
