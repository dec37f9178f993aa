//! A schema change waits for those who use the table on other nodes, as on one server, and neither side
//! loses for it.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::failing::admin;
use super::failover::all_online;
use super::row_waits::while_waits;
use crate::cluster::Kind;
use crate::session::{Session, SqlError};
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("schema_waits":
    all_kinds_of_changes,
    changes_of_other_objects,
    names_that_rows_carry,
    names_that_statements_carry,
    for_several_nodes_at_once,
    for_a_change_of_another_node,
    rows_that_refer_to_a_changed_table,
    writers_go_on_without_row_locks,
    no_longer_than_lock_timeout,
    but_as_long_for_each_table,
    no_longer_than_statement_timeout,
    nor_for_what_it_reads_there,
    its_own_proxy_is_no_timeout,
    until_it_is_cancelled,
    not_for_who_waits_for_it,
    not_in_a_circle_of_changes,
    not_for_ever_under_load,
    a_node_dies_meanwhile,
    the_origin_dies_meanwhile,
);

const SOON: Duration = Duration::from_secs(30);

fn writer(a: &Arena, node: usize, sql: &str) -> Result<Session> {
    let session = a.on(node)?.patience(SOON);
    session.run(&format!("BEGIN; {sql}"))?;
    Ok(session)
}

/// Who waits on a node for the table, or for the end of a transaction that uses it.
fn waiting(table: &str) -> String {
    format!(
        "SELECT count(*) FROM pg_locks w JOIN pg_locks h ON h.granted \
           AND (h.virtualtransaction = w.virtualxid OR h.relation = w.relation) \
         WHERE NOT w.granted AND h.relation = to_regclass('{table}')"
    )
}

fn is_waited_for(a: &Arena, node: usize, table: &str) -> Result<()> {
    let what = format!("somebody waits for users of {table} on node {node}");
    until(&what, SOON, || Ok((a.ask(node, &waiting(table))? != "0").then_some(())))
}

/// Runs `change` on a node, and `meanwhile` when it waits for users of `table` on the node `held`.
fn during(
    a: &Arena,
    (node, held): (usize, usize),
    change: &str,
    table: &str,
    meanwhile: impl FnOnce() -> Result<()> + Send,
) -> Result<Result<(), SqlError>> {
    let session = a.on(node)?.patience(SOON);
    let (ended, done) = Arena::both(
        || session.run(change).map(drop),
        || {
            is_waited_for(a, held, table)?;
            meanwhile()
        },
    );
    done.with_context(|| change.to_owned())?;
    Ok(ended)
}

/// Each with `{t}` for the table's name.
const CHANGES: &[&str] = &[
    "ALTER TABLE {t} ADD COLUMN n int",
    "ALTER TABLE {t} ALTER COLUMN v TYPE bigint USING v + 1",
    "ALTER TABLE {t} ADD CHECK (v > 0)",
    "ALTER TABLE {t} RENAME COLUMN v TO w",
    "ALTER TABLE {t}_c ADD FOREIGN KEY (id) REFERENCES {t}",
    "CREATE TABLE {t}_n(id int REFERENCES {t})",
    "CREATE INDEX ON {t}(v)",
    "CREATE TRIGGER {t} BEFORE DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    "CREATE OR REPLACE RULE {t} AS ON DELETE TO {t} DO INSTEAD NOTHING",
    "TRUNCATE {t}",
    "DROP TABLE {t}",
    "DROP INDEX {t}_v",
    "BEGIN; CREATE TABLE {t}_n(id int); INSERT INTO {t}_c VALUES (5); ALTER TABLE {t} ADD COLUMN n int; \
     CREATE INDEX ON {t}(n); UPDATE {t} SET n = v; COMMIT",
    "DO $$ BEGIN ALTER TABLE {t} ADD COLUMN n int; END $$",
    "ALTER TABLE {t}_r ATTACH PARTITION {t} FOR VALUES FROM (0) TO (1000)",
];

fn all_kinds_of_changes(a: &Arena) -> Result<()> {
    for (i, change) in CHANGES.iter().enumerate() {
        let table = format!("sw_kind{i}");
        let (node, held) = (i % 3 + 1, (i + 1 + i / 3 % 2) % 3 + 1);
        a.run(
            1,
            &format!(
                "CREATE TABLE {table}(id int NOT NULL PRIMARY KEY, v int); CREATE INDEX {table}_v ON {table}(v);
                CREATE TABLE {table}_c(id int); CREATE TABLE {table}_r(id int NOT NULL, v int) PARTITION BY RANGE (id);
                INSERT INTO {table} VALUES (1, 1)"
            ),
        )?;
        let open = writer(a, held, &format!("UPDATE {table} SET v = 2"))?;
        let ended = during(a, (node, held), &change.replace("{t}", &table), &table, || {
            open.run(&format!("INSERT INTO {table} VALUES (2, 2); COMMIT"))?;
            Ok(())
        })?;
        ended.with_context(|| format!("on node {node}: {change}"))?;
        let left = match *change {
            "DROP TABLE {t}" => continue,
            "TRUNCATE {t}" => "0",
            _ => "2",
        };
        a.expect(&format!("SELECT count(*) FROM {table}"), left)?;
    }
    Ok(())
}

/// Each with `{t}` for a name, and the table that goes or changes with the object.
const OBJECTS: &[(&str, &str)] = &[
    ("DROP SCHEMA {t}_s CASCADE", "{t}_s.{t}"),
    ("DROP OWNED BY {t}_o", "{t}_s.{t}"),
    ("REASSIGN OWNED BY {t}_o TO CURRENT_USER", "{t}_s.{t}"),
    ("DROP TYPE {t}_e CASCADE", "{t}_s.{t}"),
    ("ALTER TYPE {t}_e RENAME TO {t}_f", "{t}_s.{t}"),
    ("ALTER TYPE {t}_e SET SCHEMA {t}_s", "{t}_s.{t}"),
    ("ALTER DOMAIN {t}_d ADD CHECK (VALUE > 0)", "{t}_s.{t}"),
    ("ALTER TYPE {t}_y ADD ATTRIBUTE c int CASCADE", "{t}_of"),
    ("ALTER TYPE {t}_y RENAME ATTRIBUTE b TO c CASCADE", "{t}_of"),
    ("ALTER TYPE {t}_e RENAME VALUE 'a' TO 'z'", "{t}_s.{t}"),
    ("ALTER SCHEMA {t}_s RENAME TO {t}_z", "{t}_s.{t}"),
];

fn changes_of_other_objects(a: &Arena) -> Result<()> {
    for (i, (change, table)) in OBJECTS.iter().enumerate() {
        let named = |text: &str| text.replace("{t}", &format!("sw_object{i}"));
        let (node, held) = (i % 3 + 1, (i + 1) % 3 + 1);
        a.run(
            1,
            &named(
                "CREATE TYPE {t}_y AS (a int, b int); CREATE TYPE {t}_e AS ENUM ('a'); CREATE DOMAIN {t}_d AS int;
                 CREATE ROLE {t}_o; CREATE SCHEMA {t}_s; CREATE TABLE {t}_of OF {t}_y (PRIMARY KEY (a));
                 CREATE TABLE {t}_s.{t}(id int PRIMARY KEY, e {t}_e, d {t}_d); ALTER TABLE {t}_s.{t} OWNER TO {t}_o",
            ),
        )?;
        let insert = "INSERT INTO {t}_s.{t} VALUES (1, 'a', 1); INSERT INTO {t}_of VALUES (1, 1)";
        let open = writer(a, held, &named(insert))?;
        let ended = during(a, (node, held), &named(change), &named(table), || {
            open.run("COMMIT")?;
            Ok(())
        })?;
        ended.with_context(|| format!("on node {node}: {change}"))?;
        a.expect(&named("SELECT count(*) FROM {t}_of"), "1")?;
    }
    Ok(())
}

/// The server itself locks no table for these, so writers of the same node would send rows under old names.
fn names_that_rows_carry(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TYPE sw_e AS ENUM ('a', 'b'); CREATE SCHEMA sw_live; CREATE SCHEMA sw_next")?;
    a.run(1, "CREATE TABLE sw_live.sw_t(id int PRIMARY KEY, e sw_e[]); CREATE TABLE sw_next.sw_t(id int PRIMARY KEY, e sw_e[])")?;
    let swap = |first: &str, x: &str, y: &str, z: &str| {
        format!("BEGIN; {first} {x} TO {z}; {first} {y} TO {x}; {first} {z} TO {y}; COMMIT")
    };
    let changes = [
        swap("ALTER TYPE sw_e RENAME VALUE", "'a'", "'b'", "'c'"),
        "BEGIN; ALTER SCHEMA sw_live RENAME TO sw_old; ALTER SCHEMA sw_next RENAME TO sw_live; COMMIT".to_owned(),
    ];
    for (i, change) in changes.iter().enumerate() {
        let open = writer(a, 1, &format!("INSERT INTO sw_live.sw_t VALUES ({i}, '{{a}}')"))?;
        let session = a.on(1)?.patience(SOON);
        let (changed, written) = Arena::both(
            || session.run(change).map(drop),
            || {
                let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'sw_live.sw_t'::regclass";
                until("the change waits for the writer", SOON, || {
                    Ok((a.ask(1, waits)? != "0").then_some(()))
                })?;
                open.run("COMMIT")?;
                Ok::<_, anyhow::Error>(())
            },
        );
        written?;
        changed.with_context(|| change.clone())?;
    }
    a.expect("SELECT * FROM sw_old.sw_t ORDER BY id", "0,{b};1,{a}")?;
    a.expect("SELECT count(*) FROM sw_live.sw_t", "0")
}

/// What other statements name on their way to other nodes keeps its name as long, too.
fn names_that_statements_carry(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA sw_a; CREATE SCHEMA sw_b; CREATE SEQUENCE sw_a.s; CREATE SEQUENCE sw_b.s;
         CREATE MATERIALIZED VIEW sw_a.m AS SELECT 1 AS v; CREATE MATERIALIZED VIEW sw_b.m AS SELECT 2 AS v;
         CREATE ROLE sw_role; CREATE SCHEMA sw_own AUTHORIZATION sw_role; CREATE TABLE sw_a.t(id int);
         GRANT USAGE ON SCHEMA sw_a, sw_b TO sw_role;
         GRANT INSERT ON sw_a.t TO sw_role WITH GRANT OPTION",
    )?;
    let swap = "BEGIN; ALTER SCHEMA sw_a RENAME TO sw_c; ALTER SCHEMA sw_b RENAME TO sw_a;
                ALTER SCHEMA sw_c RENAME TO sw_b; COMMIT";
    let cases = [
        // Only newer minor releases lock the schema for the table that it makes.
        (
            "REFRESH MATERIALIZED VIEW sw_a.m",
            swap,
            "(classid = 'pg_namespace'::regclass OR relation = 'sw_a.m'::regclass)",
        ),
        ("SELECT setval('sw_a.s', 1000)", swap, "relation = 'sw_a.s'::regclass"),
        (
            "SET LOCAL ROLE sw_role; CREATE TABLE sw_own.t(id int PRIMARY KEY)",
            "ALTER ROLE sw_role RENAME TO sw_other",
            "classid = 'pg_authid'::regclass",
        ),
        (
            "SET LOCAL ROLE sw_other; GRANT INSERT ON sw_a.t TO PUBLIC",
            "ALTER ROLE sw_other RENAME TO sw_role",
            "classid = 'pg_authid'::regclass",
        ),
        ("CREATE TABLE sw_a.new(id int PRIMARY KEY)", swap, "classid = 'pg_namespace'::regclass"),
    ];
    for (statement, change, what) in cases {
        let open = writer(a, 1, statement)?;
        let session = a.on(1)?.patience(SOON);
        let (changed, written) = Arena::both(
            || session.run(change).map(drop),
            || {
                let waits = format!("SELECT count(*) FROM pg_locks WHERE NOT granted AND {what}");
                until("the change waits for the statement", SOON, || {
                    Ok((a.ask(1, &waits)? != "0").then_some(()))
                })?;
                open.run("COMMIT")?;
                Ok::<_, anyhow::Error>(())
            },
        );
        written.with_context(|| statement)?;
        changed.with_context(|| change)?;
    }
    // They have been exchanged three times.
    a.expect("SELECT (SELECT v FROM sw_a.m), (SELECT v FROM sw_b.m)", "2,1")?;
    a.expect(
        "SELECT (SELECT last_value FROM sw_a.s) >= 1000, (SELECT last_value FROM sw_b.s) < 1000",
        "t,t",
    )?;
    a.expect("SELECT relowner::regrole FROM pg_class WHERE oid = 'sw_own.t'::regclass", "sw_role")?;
    a.expect("SELECT to_regclass('sw_a.new'), to_regclass('sw_b.new')", "~,sw_b.new")?;
    a.run(1, "DROP SCHEMA sw_own, sw_a, sw_b CASCADE; DROP ROLE sw_role").map(drop)
}

/// On the change's own node, too.
fn for_several_nodes_at_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_all(id int PRIMARY KEY, v int)")?;
    let open = a
        .ids()
        .into_iter()
        .map(|id| writer(a, id, &format!("INSERT INTO sw_all VALUES ({id}, 1)")));
    let open = open.collect::<Result<Vec<_>>>()?;
    during(a, (1, 3), "ALTER TABLE sw_all ADD COLUMN n int", "sw_all", || {
        for session in open.iter().rev() {
            session.run("COMMIT")?;
        }
        Ok(())
    })??;
    a.expect("SELECT count(*), count(n) FROM sw_all", "3,0")
}

/// One that is not committed yet.
fn for_a_change_of_another_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_two(id int PRIMARY KEY, v int); INSERT INTO sw_two VALUES (1, 1)")?;
    let open = writer(a, 3, "ALTER TABLE sw_two ADD COLUMN a int")?;
    while_waits(a, 2, &a.on(2)?, "ALTER TABLE sw_two ADD COLUMN b int", || {
        open.run("UPDATE sw_two SET a = 2; COMMIT")?;
        Ok(())
    })??;
    a.expect("SELECT * FROM sw_two", "1,1,2,~")
}

/// Rows whose foreign key is checked have a lock on the table that they refer to.
fn rows_that_refer_to_a_changed_table(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE sw_parent(id int PRIMARY KEY, v int); INSERT INTO sw_parent VALUES (1, 1), (2, 2);
        CREATE TABLE sw_child(id int PRIMARY KEY, p int REFERENCES sw_parent)",
    )?;
    for held in a.ids() {
        let open = writer(a, held, &format!("INSERT INTO sw_child VALUES ({held}, 1)"))?;
        let change = format!("ALTER TABLE sw_parent ADD COLUMN n{held} int");
        during(a, (held % 3 + 1, held), &change, "sw_parent", || {
            open.run(&format!("INSERT INTO sw_child VALUES (1{held}, 2); COMMIT"))?;
            Ok(())
        })??;
    }
    a.expect("SELECT count(*) FROM sw_child", "6")
}

/// Everybody can write to the table at once.
fn is_free(a: &Arena, table: &str) -> Result<()> {
    for id in a.ids() {
        a.run(id, &format!("SET lock_timeout = '5s'; UPDATE {table} SET v = v + 1"))?;
    }
    Ok(())
}

/// Then it keeps nobody out while it waits for another node.
fn writers_go_on_without_row_locks(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_on(id int PRIMARY KEY, v int); INSERT INTO sw_on VALUES (1, 1)")?;
    let open = writer(a, 2, "INSERT INTO sw_on VALUES (2, 2)")?;
    let change = "SET multimaster.row_locks = off; ALTER TABLE sw_on ADD COLUMN n int";
    during(a, (1, 2), change, "sw_on", || {
        is_free(a, "sw_on")?;
        open.run("COMMIT")?;
        Ok(())
    })??;
    a.expect("SELECT v, n FROM sw_on ORDER BY id", "4,~;2,~")
}

/// A change on node 1 that must not wait for a writer of node 2 for longer than `setting` says.
fn ends_after_a_second(a: &Arena, table: &str, setting: &str, state: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {table}(id int PRIMARY KEY, v int); INSERT INTO {table} VALUES (1, 1)"
        ),
    )?;
    let open = writer(a, 2, &format!("INSERT INTO {table} VALUES (2, 0)"))?;
    let session = a.on(1)?.patience(SOON);
    session.run(&format!("SET {setting} = '1s'"))?;
    let start = Instant::now();
    let refused = session.refused(&format!("ALTER TABLE {table} ADD COLUMN n int"))?;
    let time = start.elapsed();
    ensure!(refused.state == state, "{refused}");
    ensure!((950..5000).contains(&time.as_millis()), "it took {time:?}");
    open.run(&format!("UPDATE {table} SET v = v + 1; COMMIT"))?;
    is_free(a, table)?;
    nobody_waits(a, table)
}

/// The sessions on other nodes have gone with the change.
fn nobody_waits(a: &Arena, table: &str) -> Result<()> {
    for id in a.ids() {
        until("nobody waits", SOON, || Ok((a.ask(id, &waiting(table))? == "0").then_some(())))?;
    }
    Ok(())
}

fn no_longer_than_lock_timeout(a: &Arena) -> Result<()> {
    ends_after_a_second(a, "sw_lock_timeout", "lock_timeout", "55P03")
}

fn but_as_long_for_each_table(a: &Arena) -> Result<()> {
    let tables = ["sw_each1", "sw_each2", "sw_each3", "sw_each4"];
    a.run(1, &tables.map(|table| format!("CREATE TABLE {table}(id int PRIMARY KEY);")).concat())?;
    let readers = tables.map(|table| writer(a, 2, &format!("TABLE {table}")));
    let changer = a.on(1)?.patience(SOON);
    changer.run("SET lock_timeout = '2s'")?;
    while_waits(a, 1, &changer, &format!("TRUNCATE {}", tables.join(", ")), || {
        tables.into_iter().zip(readers).try_for_each(|(table, reader)| {
            let has_waited = format!(
                "SELECT count(*) > 0 FROM pg_locks WHERE relation = '{table}'::regclass
                 AND waitstart < clock_timestamp() - interval '600 ms'"
            );
            super::concurrently::comes_true(a, 2, &has_waited)?;
            Ok(reader?.run("COMMIT").map(drop)?)
        })
    })??;
    Ok(())
}

fn no_longer_than_statement_timeout(a: &Arena) -> Result<()> {
    ends_after_a_second(a, "sw_statement_timeout", "statement_timeout", "57014")
}

/// Two sessions that ask no other node have locked the same object. One of them needs the other node's state of it.
fn nor_for_what_it_reads_there(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE UNLOGGED TABLE sw_asked(id int PRIMARY KEY); CREATE SEQUENCE sw_asked_next")?;
    for (lock, change) in [
        ("LOCK sw_asked", "ALTER TABLE sw_asked SET LOGGED"),
        ("ALTER SEQUENCE sw_asked_next CACHE 2", "ALTER SEQUENCE sw_asked_next INCREMENT 7"),
    ] {
        let (changer, holder) = (a.by_votes(1)?, admin(a, 2)?);
        changer.run(&format!("BEGIN; {lock}; SET LOCAL lock_timeout = '100ms'"))?;
        changer.run("SET LOCAL statement_timeout = '8s'")?;
        holder.run(&format!("BEGIN; {lock}"))?;
        let error = changer.refused(change)?;
        ensure!(error.state == "55P03" && error.to_string().contains("ask node 2"), "{error}");
        holder.run("ROLLBACK")?;
        changer.run(&format!("ROLLBACK; {change}"))?;
    }
    Ok(())
}

/// So short a time may be too little for other waits.
fn its_own_proxy_is_no_timeout(a: &Arena) -> Result<()> {
    let changer = a.on(1)?;
    changer.run("CREATE SEQUENCE sw_own_next")?;
    changer.run("SET lock_timeout = '2ms'")?;
    for step in 2..12 {
        if let Err(error) = changer.run(&format!("ALTER SEQUENCE sw_own_next INCREMENT {step}")) {
            ensure!(
                error.state == "55P03" && !error.to_string().contains("could not ask"),
                "{error}"
            );
        }
    }
    Ok(())
}

fn until_it_is_cancelled(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE sw_cancel(id int PRIMARY KEY, v int); INSERT INTO sw_cancel VALUES (1, 1)",
    )?;
    let open = writer(a, 3, "INSERT INTO sw_cancel VALUES (2, 0)")?;
    let session = a.on(2)?.patience(SOON);
    let canceller = session.canceller();
    let (refused, canceled) = Arena::both(
        || session.refused("ALTER TABLE sw_cancel ADD COLUMN n int"),
        || -> Result<()> {
            is_waited_for(a, 3, "sw_cancel")?;
            canceller.cancel()?;
            Ok(())
        },
    );
    canceled?;
    let refused = refused?;
    ensure!(refused.state == "57014", "{refused}");
    // While the writer is still there.
    nobody_waits(a, "sw_cancel")?;
    open.run("UPDATE sw_cancel SET v = v + 1; COMMIT")?;
    is_free(a, "sw_cancel")
}

/// The writer on node 2 needs, at COMMIT, a table that the change's transaction has locked before.
fn not_for_who_waits_for_it(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_a(id int PRIMARY KEY, v int); CREATE TABLE sw_b(id int PRIMARY KEY, v int)")?;
    let change =
        writer(a, 1, "SET multimaster.row_locks = off; ALTER TABLE sw_a ADD COLUMN n int")?;
    let open = writer(a, 2, "INSERT INTO sw_b VALUES (1, 1); INSERT INTO sw_a VALUES (1, 1)")?;
    one_at_most_loses(
        || change.run("ALTER TABLE sw_b ADD COLUMN n int; COMMIT").map(drop),
        || {
            is_waited_for(a, 2, "sw_b")?;
            Ok(open.run("COMMIT").map(drop))
        },
    )?;
    is_free(a, "sw_a")?;
    is_free(a, "sw_b")
}

/// Each has changed one table and wants to change the other one.
fn not_in_a_circle_of_changes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_x(id int PRIMARY KEY, v int); CREATE TABLE sw_y(id int PRIMARY KEY, v int)")?;
    let (one, other) = (writer(a, 2, "TRUNCATE sw_x")?, writer(a, 3, "TRUNCATE sw_y")?);
    one_at_most_loses(
        || one.run("TRUNCATE sw_y; COMMIT").map(drop),
        || Ok(other.run("TRUNCATE sw_x; COMMIT").map(drop)),
    )?;
    is_free(a, "sw_x")?;
    is_free(a, "sw_y")
}

fn one_at_most_loses(
    one: impl FnOnce() -> Result<(), SqlError> + Send,
    other: impl FnOnce() -> Result<Result<(), SqlError>> + Send,
) -> Result<()> {
    let start = Instant::now();
    let (one, other) = Arena::both(one, other);
    let refused: Vec<_> = [one, other?].into_iter().filter_map(Result::err).collect();
    ensure!(refused.len() <= 1 && refused.iter().all(is_retryable), "{refused:?}");
    ensure!(start.elapsed() < Duration::from_secs(15), "it took {:?}", start.elapsed());
    Ok(())
}

/// All nodes write without a pause, and change the table in turns. Nobody is refused.
fn not_for_ever_under_load(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_load(id int PRIMARY KEY, v int)")?;
    let ends = &StopFlag::default();
    let write = |id: usize, n: usize| -> Result<usize> {
        let session = a.on(id)?.patience(SOON);
        let row = 10 * id + n;
        session.run(&format!("INSERT INTO sw_load VALUES ({row}, 0)"))?;
        let mut written = 0;
        while !ends.is_set() {
            let update = format!("UPDATE sw_load SET v = v + 1 WHERE id = {row}");
            session.run(&format!("BEGIN; {update}; {update}; COMMIT"))?;
            written += 2;
        }
        Ok(written)
    };
    let change = |node: usize| -> Result<()> {
        let session = a.on(node)?.patience(SOON);
        for change in [
            "ALTER TABLE sw_load ADD COLUMN n# int",
            "CREATE INDEX sw_load_# ON sw_load(v)",
            "ALTER TABLE sw_load ADD CONSTRAINT c# CHECK (v >= 0)",
            "DROP INDEX sw_load_#",
            "BEGIN; ALTER TABLE sw_load ADD m# int; UPDATE sw_load SET m# = v; ALTER TABLE sw_load DROP n#; COMMIT",
            "ALTER TABLE sw_load ALTER m# TYPE bigint",
        ] {
            let change = change.replace('#', &node.to_string());
            session.run(&change).with_context(|| change)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let (write, change) = (&write, &change);
        let writers: Vec<_> = a
            .ids()
            .into_iter()
            .flat_map(|id| (0..2).map(move |n| (id, n)))
            .map(|(id, n)| scope.spawn(move || write(id, n)))
            .collect();
        let changers: Vec<_> =
            a.ids().into_iter().map(|id| scope.spawn(move || change(id))).collect();
        let changed: Vec<_> = ends
            .set_after(|| changers.into_iter().map(|one| one.join().expect("no panic")).collect());
        let mut sum = 0;
        for writer in writers {
            sum += writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        changed.into_iter().collect::<Result<()>>()?;
        a.expect("SELECT sum(v) FROM sw_load", &sum.to_string())
    })
}

/// The change goes on with those who are left.
fn a_node_dies_meanwhile(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE sw_dies(id int PRIMARY KEY, v int); INSERT INTO sw_dies VALUES (1, 1)")?;
    let open = writer(a, 3, "INSERT INTO sw_dies VALUES (2, 2)")?;
    let ended = during(a, (1, 3), "ALTER TABLE sw_dies ADD COLUMN n int", "sw_dies", || {
        a.cluster.node(3)?.kill()
    })?;
    if let Err(error) = ended {
        ensure!(is_retryable(&error), "{error}");
        a.run(1, "ALTER TABLE sw_dies ADD COLUMN n int")?;
    }
    drop(open);
    a.run(2, "SET lock_timeout = '5s'; UPDATE sw_dies SET n = 1")?;
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    is_free(a, "sw_dies")?;
    a.expect("SELECT v, n FROM sw_dies", "4,1")
}

fn the_origin_dies_meanwhile(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE sw_orphan(id int PRIMARY KEY, v int); INSERT INTO sw_orphan VALUES (1, 1)",
    )?;
    let open = writer(a, 2, "INSERT INTO sw_orphan VALUES (2, 2)")?;
    let ended = during(a, (1, 2), "ALTER TABLE sw_orphan ADD COLUMN n int", "sw_orphan", || {
        a.cluster.node(1)?.kill()
    })?;
    ensure!(ended.is_err(), "it was successful");
    until("nobody waits", SOON, || Ok((a.ask(2, &waiting("sw_orphan"))? == "0").then_some(())))?;
    // A commit that is under way when the members change is refused.
    let two = "SELECT status, array_length(gen_members, 1) FROM mtm.status()";
    for id in [2, 3] {
        until("node 1 is left out", SOON, || Ok((a.ask(id, two)? == "online,2").then_some(())))?;
    }
    open.run("COMMIT")?;
    a.run(3, "SET lock_timeout = '5s'; UPDATE sw_orphan SET v = 5")?;
    a.cluster.node(1)?.start()?;
    all_online(a)?;
    a.expect("SELECT count(*) FROM sw_orphan", "2")
}
