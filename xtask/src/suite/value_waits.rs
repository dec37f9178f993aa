//! Rows that move to another partition, and unique values that UPDATE and MERGE give: who meets them on another node
//! waits, and is told what one server says. Each check passes there, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::while_waits;
use anyhow::{Result, ensure};

checks!("value_waits":
    a_moved_row_is_not_taken_for_deleted,
    values_of_updates_and_merges,
    values_of_moved_rows,
    many_rows_move_in_one_merge,
    nothing_is_computed_twice,
    values_that_stay_ask_nobody,
);

/// The second statement waits for the first one's COMMIT; how it ends.
fn after(a: &Arena, first: &str, second: &str) -> Result<String> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {first}"))?;
    // So that nothing is repeated, and no COMMIT is what waits.
    two.run("BEGIN")?;
    let outcome = while_waits(a, 2, &two, second, || Ok(one.run("COMMIT").map(drop)?))?;
    two.run("ROLLBACK")?;
    Ok(outcome.map_or_else(|error| error.state, |rows| flat(&rows)))
}

/// The partitions have their columns in different orders.
fn partitioned(a: &Arena, name: &str, key: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id int NOT NULL, v int {key}) PARTITION BY RANGE (id);
             CREATE TABLE {name}_low(v int, id int NOT NULL);
             ALTER TABLE {name} ATTACH PARTITION {name}_low FOR VALUES FROM (0) TO (100);
             CREATE TABLE {name}_high(gone int, v int, id int NOT NULL);
             ALTER TABLE {name}_high DROP COLUMN gone;
             ALTER TABLE {name} ATTACH PARTITION {name}_high FOR VALUES FROM (100) TO (200);
             INSERT INTO {name} SELECT g, 0 FROM generate_series(1, 9) g"
        ),
    )?;
    Ok(())
}

fn a_moved_row_is_not_taken_for_deleted(a: &Arena) -> Result<()> {
    for (table, key) in [("vw_moved", ", PRIMARY KEY (id)"), ("vw_keyless", "")] {
        partitioned(a, table, key)?;
        for (id, second) in [
            (1, format!("UPDATE {table} SET v = 1 WHERE id = 1")),
            (2, format!("DELETE FROM {table} WHERE id = 2")),
            (3, format!("SELECT FROM {table} WHERE id = 3 FOR SHARE")),
        ] {
            let got =
                after(a, &format!("UPDATE {table} SET id = id + 100 WHERE id = {id}"), &second)?;
            ensure!(got == "40001", "{second}: {got}");
        }
        let update = format!("UPDATE {table} SET v = 1 WHERE id = 4 RETURNING id");
        let got = after(a, &format!("DELETE FROM {table} WHERE id = 4"), &update)?;
        ensure!(got.is_empty(), "a deleted row: {got}");
        a.expect(&format!("SELECT count(*), max(id), sum(v) FROM {table}"), "8,103,0")?;
    }
    Ok(())
}

fn values_of_updates_and_merges(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_given(id int PRIMARY KEY, name text UNIQUE, mail text, active bool);
         CREATE UNIQUE INDEX ON vw_given (lower(mail)) WHERE active;
         INSERT INTO vw_given SELECT g, g, 'same', false FROM generate_series(1, 9) g",
    )?;
    let set = |what: &str, id: u32| format!("UPDATE vw_given SET {what} WHERE id = {id}");
    let merge = |id: u32, name: &str| {
        format!(
            "MERGE INTO vw_given t USING (VALUES (0), ({id})) s(id) ON t.id = s.id
             WHEN MATCHED THEN UPDATE SET name = '{name}'
             WHEN NOT MATCHED AND s.id > 0 THEN INSERT VALUES (s.id, '{name}')"
        )
    };
    for (first, second) in [
        (set("id = 20", 1), "INSERT INTO vw_given VALUES (20)".to_owned()),
        ("INSERT INTO vw_given VALUES (21, 'a')".to_owned(), set("name = 'a'", 2)),
        (set("name = 'b'", 2), set("name = 'b'", 3)),
        (set("active = true", 2), set("active = true, mail = 'SAME'", 3)),
        (merge(22, "c"), merge(22, "d")),
        (merge(4, "e"), merge(23, "e")),
        (merge(24, "f"), merge(5, "f")),
    ] {
        let got = after(a, &first, &second)?;
        ensure!(got == "23505", "{second} after {first}: {got}");
    }
    a.expect("SELECT count(*) FROM vw_given", "12")
}

fn values_of_moved_rows(a: &Arena) -> Result<()> {
    partitioned(a, "vw_parts", ", PRIMARY KEY (id)")?;
    let merge = |from: u32, to: u32| {
        format!(
            "MERGE INTO vw_parts t USING (VALUES ({from})) s(id) ON t.id = s.id
             WHEN MATCHED THEN UPDATE SET id = {to} WHEN NOT MATCHED THEN INSERT VALUES ({to}, 0)"
        )
    };
    for (first, second) in [
        ("UPDATE vw_parts SET id = 101 WHERE id = 1", "INSERT INTO vw_parts VALUES (101)"),
        ("INSERT INTO vw_parts_high(id) VALUES (102)", "UPDATE vw_parts SET id = 102 WHERE id = 2"),
        ("UPDATE vw_parts SET id = 50 WHERE id = 101", "UPDATE vw_parts SET id = 50 WHERE id = 2"),
        (&merge(3, 103), &merge(77, 103)),
        (&merge(77, 104), &merge(4, 104)),
    ] {
        let got = after(a, first, second)?;
        ensure!(got == "23505", "{second} after {first}: {got}");
    }
    let error = a.on(1)?.refused("UPDATE vw_parts SET id = 200 WHERE id = 5")?;
    ensure!(error.state == "23514", "{error}");
    a.expect("SELECT count(*) FROM vw_parts", "11")
}

fn nothing_is_computed_twice(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_once(id int PRIMARY KEY, n int UNIQUE, twice int GENERATED ALWAYS AS (2 * n) STORED UNIQUE);
         CREATE FUNCTION vw_next() RETURNS int LANGUAGE sql
             RETURN set_config('vw.n', (current_setting('vw.n')::int + 1)::text, false)::int",
    )?;
    let merge = "MERGE INTO vw_once t USING generate_series(1, 200) s(id) ON t.id = s.id
                 WHEN MATCHED THEN UPDATE SET n = vw_next() WHEN NOT MATCHED THEN INSERT VALUES (s.id, vw_next())";
    a.run(1, &format!("SET vw.n = 0; {merge}; {merge}; UPDATE vw_once SET n = vw_next()"))?;
    a.expect("SELECT min(n), max(n), max(twice) FROM vw_once", "401,600,1200")
}

/// Nobody asks for more than 128 values of a transaction: those that a row has already are not among them.
fn values_that_stay_ask_nobody(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_stay(id int PRIMARY KEY, name text UNIQUE);
         INSERT INTO vw_stay SELECT g, g FROM generate_series(1, 100) g",
    )?;
    let insert = "INSERT INTO vw_stay VALUES (0)";
    let got = after(a, &format!("UPDATE vw_stay SET id = id, name = name; {insert}"), insert)?;
    ensure!(got == "23505", "{got}");
    Ok(())
}

/// Out of a partition with another order of columns: what converts them must outlive the first row.
fn many_rows_move_in_one_merge(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_many(id int PRIMARY KEY, t text) PARTITION BY RANGE (id); CREATE TABLE vw_from(t text, id int NOT NULL);
         ALTER TABLE vw_many ATTACH PARTITION vw_from FOR VALUES FROM (0) TO (100);
         CREATE TABLE vw_to PARTITION OF vw_many DEFAULT; INSERT INTO vw_many SELECT generate_series(1, 20), 'x'",
    )?;
    a.on(2)?.run(
        "MERGE INTO vw_many USING generate_series(1, 20) AS i ON id = i
         WHEN MATCHED THEN UPDATE SET id = id + 100, t = repeat('x', i * 50)",
    )?;
    a.expect("SELECT count(*) FROM vw_to WHERE t = repeat('x', (id - 100) * 50)", "20")
}
