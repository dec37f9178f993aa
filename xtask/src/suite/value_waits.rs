//! Rows that move to another partition, and unique values that no INSERT names: who meets them on another node
//! waits, and is told what one server says. Each check passes there, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::{FEW_PLACES, while_waits};
use crate::session::Session;
use anyhow::{Context, Result, ensure};

checks!("value_waits":
    a_moved_row_is_not_taken_for_deleted,
    values_of_updates_and_merges,
    values_of_moved_rows,
    many_rows_move_in_one_merge,
    nothing_is_computed_twice,
    values_that_stay_ask_nobody,
    values_that_triggers_give,
    upsert_by_a_value_that_a_trigger_gives,
    upsert_by_a_default_that_a_trigger_replaces,
    values_of_upserts_and_generated_columns,
    values_of_one_partitions_index,
    values_from_the_newest_version,
    values_after_a_wait_on_the_same_node,
    values_of_rows_that_move_unforeseen,
    merge_waits_for_what_it_changes_only,
    an_upsert_has_all_generated_columns,
    rows_of_an_unlogged_partition,
    a_key_that_a_trigger_changes,
    values_leave_places_for_an_upserts_rows,
    values_of_copy,
    values_of_a_copy_whose_trigger_catches_errors,
    values_of_a_copy_that_has_waited_for_its_table,
    slots_of_a_counter,
    checks_stay_when_an_insert_asks_no_more,
    an_upsert_by_a_sequences_value,
    a_row_that_leaves_a_partial_index,
    a_value_that_is_given_up,
    a_value_that_is_given_up_and_taken_again,
    given_up_to_copy_and_to_many_rows,
    values_of_deferrable_constraints,
    a_row_that_is_only_locked_keeps_no_insert_waiting,
);

/// The second statement waits for the first one's COMMIT; how it ends.
pub(super) fn after(a: &Arena, first: &str, second: &str) -> Result<String> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {first}"))?;
    // So that nothing is repeated, and no COMMIT is what waits.
    two.run("BEGIN")?;
    let outcome = while_waits(a, 2, &two, second, || Ok(one.run("COMMIT").map(drop)?))?;
    two.run("ROLLBACK")?;
    Ok(outcome.map_or_else(|error| error.state, |rows| flat(&rows)))
}

pub(super) fn fails(session: &Session, sql: &str, state: &str) -> Result<()> {
    let outcome = session.run(sql);
    ensure!(outcome.as_ref().is_err_and(|error| error.state == state), "{sql}: {outcome:?}");
    Ok(())
}

/// The second statement waits for the transaction of the first one, and both commit.
pub(super) fn follows(a: &Arena, first: &str, second: &str) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {first}"))?;
    two.run("BEGIN")?;
    let outcome = while_waits(a, 2, &two, second, || Ok(one.run("COMMIT").map(drop)?))?;
    outcome.and_then(|_| two.run("COMMIT")).map(drop).with_context(|| format!("{first}; {second}"))
}

/// Each second statement waits for the first one, and finds its value taken.
pub(super) fn are_duplicates(a: &Arena, pairs: &[(&str, &str)]) -> Result<()> {
    for (first, second) in pairs {
        let got = after(a, first, second)?;
        ensure!(got == "23505", "{second} after {first}: {got}");
    }
    Ok(())
}

/// The second statement ends while the first one's transaction is open.
pub(super) fn passes(a: &Arena, first: &str, second: &str) -> Result<()> {
    let one = a.on(1)?;
    one.run(&format!("BEGIN; {first}"))?;
    a.on(2)?.run(&format!("SET lock_timeout = '10s'; {second}"))?;
    Ok(one.run("COMMIT").map(drop)?)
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
    let got = after(
        a,
        &format!("{FEW_PLACES}; UPDATE vw_stay SET id = id, name = name; {insert}"),
        insert,
    )?;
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

/// A trigger makes the slug of the title, whatever a statement says.
fn with_slugs(a: &Arena, name: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id serial PRIMARY KEY, title text, slug text, n int DEFAULT 0);
             CREATE UNIQUE INDEX ON {name} (slug) WHERE title <> '';
             CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.slug := lower(NEW.title); RETURN NEW; END';
             CREATE TRIGGER slug BEFORE INSERT OR UPDATE ON {name} FOR EACH ROW EXECUTE FUNCTION {name}();
             INSERT INTO {name}(title) SELECT generate_series(1, 100)"
        ),
    )?;
    Ok(())
}

fn values_that_triggers_give(a: &Arena) -> Result<()> {
    with_slugs(a, "vw_slug")?;
    let insert = |title: &str| format!("INSERT INTO vw_slug(title) VALUES ('{title}')");
    let merge = "MERGE INTO vw_slug USING (VALUES ('2')) s(old) ON title = old WHEN MATCHED THEN UPDATE SET title = 'C'";
    are_duplicates(
        a,
        &[
            (&insert("a"), &insert("A")),
            ("UPDATE vw_slug SET title = 'B' WHERE title = '1'", &insert("b")),
            (&insert("c"), merge),
            // Values that stay do not use up the 128 places.
            (&format!("{FEW_PLACES}; UPDATE vw_slug SET n = 1; {}", insert("d")), &insert("D")),
        ],
    )?;
    passes(a, "INSERT INTO vw_slug(title, slug) VALUES ('e', 'f')", &insert("f"))
}

fn upsert_by_a_value_that_a_trigger_gives(a: &Arena) -> Result<()> {
    with_slugs(a, "vw_tags")?;
    let upsert = |title: &str| {
        format!(
            "INSERT INTO vw_tags(title) VALUES ('{title}')
             ON CONFLICT (slug) WHERE title <> '' DO UPDATE SET n = vw_tags.n + 1 RETURNING n"
        )
    };
    // For a new row, and for one that is there.
    for expected in ["1", "2"] {
        let got = after(a, &upsert("a"), &upsert("A"))?;
        ensure!(got == expected, "{got} instead of {expected}");
    }
    Ok(())
}

fn upsert_by_a_default_that_a_trigger_replaces(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_derived(id uuid PRIMARY KEY DEFAULT gen_random_uuid(), name text, n int DEFAULT 0);
         CREATE FUNCTION vw_derive() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.id = md5(NEW.name); RETURN NEW; END';
         CREATE TRIGGER derives BEFORE INSERT ON vw_derived FOR EACH ROW EXECUTE FUNCTION vw_derive()",
    )?;
    for (name, action) in [("a", "DO NOTHING"), ("b", "(id) DO UPDATE SET n = vw_derived.n + 1")] {
        let upsert = format!("INSERT INTO vw_derived(name) VALUES ('{name}') ON CONFLICT {action}");
        follows(a, &upsert, &upsert)?;
    }
    a.expect("SELECT name, n FROM vw_derived ORDER BY 1", "a,0;b,1")
}

fn values_of_upserts_and_generated_columns(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_made(id int PRIMARY KEY, n int, size int GENERATED ALWAYS AS (abs(n)) STORED UNIQUE);
         INSERT INTO vw_made SELECT g, g FROM generate_series(1, 9) g",
    )?;
    let upsert = |id: u32, n: i32| {
        format!("INSERT INTO vw_made VALUES ({id}) ON CONFLICT (id) DO UPDATE SET n = {n}")
    };
    let merge = "MERGE INTO vw_made USING (VALUES (30)) s(new) ON id = new WHEN NOT MATCHED THEN INSERT VALUES (new, -13)";
    are_duplicates(
        a,
        &[
            ("UPDATE vw_made SET n = 11 WHERE id = 1", "UPDATE vw_made SET n = -11 WHERE id = 2"),
            (&upsert(2, 12), &upsert(3, -12)),
            (&upsert(3, 13), merge),
        ],
    )
}

fn values_of_one_partitions_index(a: &Arena) -> Result<()> {
    partitioned(a, "vw_own", "")?;
    a.run(1, "CREATE UNIQUE INDEX ON vw_own_high (v)")?;
    let after_many =
        "INSERT INTO vw_own SELECT 1, g FROM generate_series(1, 200) g UNION ALL SELECT 104, 2";
    are_duplicates(
        a,
        &[
            ("INSERT INTO vw_own VALUES (101, 1)", "INSERT INTO vw_own VALUES (102, 1)"),
            ("INSERT INTO vw_own VALUES (103, 2)", after_many),
        ],
    )
}

/// Who has waited for a row computes its values anew.
fn values_from_the_newest_version(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_anew(id int PRIMARY KEY, n int UNIQUE); INSERT INTO vw_anew VALUES (1, 1)",
    )?;
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    let update = "BEGIN; UPDATE vw_anew SET n = n + 1";
    one.run(update)?;
    while_waits(a, 2, &two, update, || Ok(one.run("COMMIT").map(drop)?))??;
    let insert = "BEGIN; INSERT INTO vw_anew VALUES (2, 3)";
    let outcome = while_waits(a, 3, &three, insert, || Ok(two.run("COMMIT").map(drop)?))?;
    ensure!(outcome.as_ref().is_err_and(|error| error.state == "23505"), "{outcome:?}");
    Ok(())
}

fn merge_waits_for_what_it_changes_only(a: &Arena) -> Result<()> {
    super::row_waits::table(a, "vw_some")?;
    a.run(1, "CREATE TABLE vw_some_child(id int REFERENCES vw_some)")?;
    let merge = "MERGE INTO vw_some USING generate_series(1, 2) i ON id = i WHEN MATCHED AND id = 1 THEN UPDATE SET v = v + 1";
    passes(
        a,
        merge,
        "UPDATE vw_some SET v = 1 WHERE id = 2; INSERT INTO vw_some_child VALUES (1)",
    )?;
    a.run(
        1,
        "CREATE ROLE vw_tenant; GRANT ALL ON vw_some TO vw_tenant;
         ALTER TABLE vw_some ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON vw_some USING (id < 5)",
    )?;
    let merge = format!("SET LOCAL ROLE vw_tenant; {merge}; SELECT v FROM vw_some WHERE id = 1");
    let got = after(a, &merge, &merge)?;
    ensure!(got == "3", "{got}");
    Ok(())
}

/// Also those of a partition that its update would leave alone.
fn an_upsert_has_all_generated_columns(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_twice(id int PRIMARY KEY, n int, twice int GENERATED ALWAYS AS (2 * id) STORED) PARTITION BY RANGE (id);
         CREATE TABLE vw_twice_all PARTITION OF vw_twice DEFAULT",
    )?;
    a.run(1, "INSERT INTO vw_twice VALUES (1) ON CONFLICT (id) DO UPDATE SET n = 1")?;
    a.expect("SELECT twice FROM vw_twice", "2")?;
    a.run(
        1,
        "MERGE INTO vw_twice USING generate_series(1, 2) i ON id = i
         WHEN MATCHED THEN UPDATE SET n = 2 WHEN NOT MATCHED THEN INSERT VALUES (i)",
    )?;
    a.expect("SELECT twice FROM vw_twice ORDER BY id", "2;4")
}

/// They use up no places, and replace no row of the partition to which they move.
fn rows_of_an_unlogged_partition(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_mixed(id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE vw_logged PARTITION OF vw_mixed FOR VALUES FROM (0) TO (100);
         CREATE UNLOGGED TABLE vw_unlogged PARTITION OF vw_mixed DEFAULT;
         CREATE FUNCTION vw_same() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER each BEFORE UPDATE ON vw_mixed FOR EACH ROW EXECUTE FUNCTION vw_same();
         CREATE TRIGGER once AFTER UPDATE ON vw_mixed REFERENCING NEW TABLE n EXECUTE FUNCTION vw_same();
         INSERT INTO vw_mixed VALUES (1), (102), (103); UPDATE vw_mixed SET id = id % 100",
    )?;
    let many = &format!("{FEW_PLACES}; INSERT INTO vw_mixed SELECT generate_series(300, 99, -1)");
    are_duplicates(a, &[(many, "INSERT INTO vw_mixed VALUES (99)")])?;
    a.expect("SELECT id FROM vw_logged ORDER BY id", "1;2;3;99")
}

fn a_key_that_a_trigger_changes(a: &Arena) -> Result<()> {
    with_slugs(a, "vw_page")?;
    a.run(1, "ALTER TABLE vw_page ADD UNIQUE (slug); CREATE TABLE vw_link(slug text REFERENCES vw_page(slug))")?;
    let got = after(
        a,
        "INSERT INTO vw_link VALUES ('1')",
        "UPDATE vw_page SET title = 'a' WHERE title = '1'",
    )?;
    ensure!(got == "23503", "{got}");
    Ok(())
}

fn values_leave_places_for_an_upserts_rows(a: &Arena) -> Result<()> {
    let insert = "INSERT INTO vw_places SELECT g, g FROM generate_series(1, 150) g";
    a.run(1, &format!("CREATE TABLE vw_places(id int PRIMARY KEY, n int UNIQUE); {insert}"))?;
    let upsert = format!("{FEW_PLACES}; {insert} ON CONFLICT (id) DO UPDATE SET n = -excluded.n");
    let got = after(a, &upsert, "SELECT n FROM vw_places WHERE id = 150 FOR UPDATE")?;
    ensure!(got == "-150", "{got}");
    Ok(())
}

fn values_of_copy(a: &Arena) -> Result<()> {
    partitioned(a, "vw_copied", ", PRIMARY KEY (id)")?;
    with_slugs(a, "vw_titles")?;
    let copy = |into: &str, numbers: &str| {
        format!("{FEW_PLACES}; COPY {into} FROM PROGRAM 'seq {numbers}'")
    };
    are_duplicates(
        a,
        &[
            (&copy("vw_copied(id)", "98 102"), "INSERT INTO vw_copied VALUES (101)"),
            ("INSERT INTO vw_copied VALUES (20)", &copy("vw_copied_low(id)", "10 30")),
            // The values of its sequence do not use up the 128 places.
            (&copy("vw_titles(title)", "201 300"), &copy("vw_titles(title)", "300 400")),
        ],
    )?;
    passes(a, &copy("vw_titles(title)", "1001 2000"), &copy("vw_titles(title)", "2001 3000"))
}

fn values_of_a_copy_whose_trigger_catches_errors(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_caught(id int PRIMARY KEY);
         CREATE FUNCTION vw_catches() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO vw_caught VALUES (-new.id); RETURN new; EXCEPTION WHEN unique_violation THEN RETURN new; END $$;
         CREATE TRIGGER catches BEFORE INSERT ON vw_caught FOR EACH ROW WHEN (new.id = 1) EXECUTE FUNCTION vw_catches()",
    )?;
    are_duplicates(
        a,
        &[("INSERT INTO vw_caught VALUES (2)", "COPY vw_caught FROM PROGRAM 'seq 2'")],
    )
}

fn values_of_a_copy_that_has_waited_for_its_table(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE vw_late(id int PRIMARY KEY)")?;
    let (holder, one, two) = (a.on(1)?, a.on(1)?, a.on(2)?);
    holder.run("BEGIN; TRUNCATE vw_late")?;
    let copy = "BEGIN; COPY vw_late FROM PROGRAM 'seq 1'";
    while_waits(a, 1, &one, copy, || Ok(holder.run("COMMIT").map(drop)?))??;
    let insert = "BEGIN; INSERT INTO vw_late VALUES (1) ON CONFLICT DO NOTHING";
    while_waits(a, 2, &two, insert, || Ok(one.run("COMMIT").map(drop)?))??;
    Ok(two.run("COMMIT").map(drop)?)
}

/// What is made of a random number, or of a sequence's, need not be unique.
fn slots_of_a_counter(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE vw_slots(slot int PRIMARY KEY, n int); CREATE SEQUENCE vw_turns")?;
    for (slot, expected) in [("floor(random())", "2"), ("nextval('vw_turns') % 1", "3")] {
        let count = format!(
            "INSERT INTO vw_slots VALUES ({slot}, 1) ON CONFLICT (slot) DO UPDATE SET n = vw_slots.n + 1 RETURNING n"
        );
        let got = after(a, &count, &count)?;
        ensure!(got == expected, "{slot}: {got}");
    }
    Ok(())
}

/// As a job that is queued once only.
fn a_row_that_leaves_a_partial_index(a: &Arena) -> Result<()> {
    let queue = "INSERT INTO vw_queue(name) VALUES ('a') ON CONFLICT DO NOTHING RETURNING name";
    a.run(
        1,
        &format!(
            "CREATE TABLE vw_queue(id serial PRIMARY KEY, name text, queued bool DEFAULT true);
             CREATE UNIQUE INDEX ON vw_queue (name) WHERE queued; {queue}"
        ),
    )?;
    let got = after(a, "UPDATE vw_queue SET queued = false", queue)?;
    ensure!(got == "a", "it was not queued again");
    Ok(())
}

fn accounts(a: &Arena, name: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE {name}(id serial PRIMARY KEY, name text UNIQUE, mail text, active bool DEFAULT true);
             CREATE UNIQUE INDEX ON {name} (lower(mail)) WHERE active;
             INSERT INTO {name}(name, mail) SELECT g, g FROM generate_series(1, 9) g"
        ),
    )?;
    Ok(())
}

/// Who wants it waits, and gets it.
fn a_value_that_is_given_up(a: &Arena) -> Result<()> {
    accounts(a, "vw_left")?;
    for (first, second) in [
        ("DELETE FROM vw_left WHERE name = '1'", "INSERT INTO vw_left(name) VALUES ('1')"),
        (
            "UPDATE vw_left SET name = 'a' WHERE name = '2'",
            "INSERT INTO vw_left(name) VALUES ('2')",
        ),
        (
            "UPDATE vw_left SET active = false WHERE name = '3'",
            "INSERT INTO vw_left(mail) VALUES ('3')",
        ),
        ("DELETE FROM vw_left WHERE name = '4'", "UPDATE vw_left SET name = '4' WHERE name = '5'"),
        (
            "SELECT FROM vw_left WHERE name = '6' FOR UPDATE; DELETE FROM vw_left WHERE name = '6'",
            "INSERT INTO vw_left(name, mail) VALUES ('b', '6') ON CONFLICT (name) DO NOTHING",
        ),
    ] {
        let got = after(a, first, &format!("{second} RETURNING 'taken'"))?;
        ensure!(got == "taken", "{second} after {first}: {got}");
    }
    Ok(())
}

/// Who waits for it is not in the way, or that would be a deadlock.
fn a_value_that_is_given_up_and_taken_again(a: &Arena) -> Result<()> {
    accounts(a, "vw_again")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let insert = "INSERT INTO vw_again(name) VALUES ('1')";
    for end in [&format!("{insert}; COMMIT"), "ROLLBACK"] {
        one.run("BEGIN; DELETE FROM vw_again WHERE name = '1'")?;
        let outcome = while_waits(a, 2, &two, insert, || Ok(one.run(end).map(drop)?))?;
        ensure!(outcome.as_ref().is_err_and(|error| error.state == "23505"), "{end}: {outcome:?}");
    }
    Ok(())
}

fn given_up_to_copy_and_to_many_rows(a: &Arena) -> Result<()> {
    accounts(a, "vw_freed")?;
    for (name, second) in [
        (1, "COPY vw_freed(name) FROM PROGRAM 'echo 1'"),
        (9, "INSERT INTO vw_freed(name) SELECT generate_series(100, 9, -1)"),
    ] {
        let got = after(a, &format!("DELETE FROM vw_freed WHERE name = '{name}'"), second)?;
        ensure!(got.is_empty(), "{second}: {got}");
    }
    Ok(())
}

fn values_of_deferrable_constraints(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE vw_later(id serial PRIMARY KEY, n int UNIQUE DEFERRABLE)")?;
    let (insert, copy) =
        ("INSERT INTO vw_later(n) VALUES (1)", "COPY vw_later(n) FROM PROGRAM 'echo 1'");
    for (first, second) in [(insert, copy), (copy, insert)] {
        are_duplicates(a, &[(first, second)])?;
        let got = after(a, "DELETE FROM vw_later", second)?;
        ensure!(got.is_empty(), "{second}: {got}");
    }
    a.run(2, "INSERT INTO vw_later(n) VALUES (1), (2)")?;
    a.run(1, "UPDATE vw_later SET n = 3 - n")?;
    a.expect("SELECT n FROM vw_later ORDER BY id", "2;1")
}

fn a_row_that_is_only_locked_keeps_no_insert_waiting(a: &Arena) -> Result<()> {
    accounts(a, "vw_held")?;
    let lock = "SELECT FROM vw_held FOR UPDATE";
    let insert = "INSERT INTO vw_held(name) VALUES ('1')";
    passes(a, lock, &format!("{insert} ON CONFLICT DO NOTHING"))?;
    passes(a, lock, "INSERT INTO vw_held SELECT id FROM vw_held ON CONFLICT (id) DO NOTHING")?;
    for insert in [insert, "INSERT INTO vw_held SELECT min(id) FROM vw_held"] {
        let caught = format!(
            "DO $$BEGIN {insert}; ASSERT false; EXCEPTION WHEN unique_violation THEN NULL; END$$"
        );
        passes(a, lock, &caught)?;
    }
    Ok(())
}

fn values_after_a_wait_on_the_same_node(a: &Arena) -> Result<()> {
    partitioned(a, "vw_behind", ", PRIMARY KEY (id)")?;
    let (before, writer, late) = (a.on(1)?, a.on(1)?, a.on(2)?);
    late.run("SET lock_timeout = 50")?;
    let mut unasked = Vec::new();
    // From 100 on the row moves. The version that has been waited for tells where to.
    for (id, end, step, gets) in [
        (1, "ROLLBACK", 10, 11),
        (2, "ROLLBACK", 100, 102),
        (3, "COMMIT", 10, 63),
        (4, "COMMIT", 50, 104),
    ] {
        before.run(&format!("BEGIN; UPDATE vw_behind SET v = 50 WHERE id = {id}"))?;
        let update = format!("BEGIN; UPDATE vw_behind SET id = id + v + {step} WHERE id = {id}");
        while_waits(a, 1, &writer, &update, || Ok(before.run(end).map(drop)?))??;
        let insert = format!("BEGIN; INSERT INTO vw_behind VALUES ({gets})");
        unasked.extend(fails(&late, &insert, "55P03").err().map(|error| error.to_string()));
        late.run("ROLLBACK")?;
        writer.run("COMMIT")?;
    }
    ensure!(unasked.is_empty(), "{unasked:?}");
    Ok(())
}

/// No statement here sets a unique column.
fn values_of_rows_that_move_unforeseen(a: &Arena) -> Result<()> {
    partitioned(a, "vw_sent", "")?;
    a.run(
        1,
        "UPDATE vw_sent SET v = id; ALTER TABLE vw_sent_low ADD PRIMARY KEY (v);
         ALTER TABLE vw_sent_high ADD PRIMARY KEY (v)",
    )?;
    let moves = |id| format!("UPDATE vw_sent SET id = 150 WHERE id = {id}");
    are_duplicates(a, &[(&moves(1), "INSERT INTO vw_sent VALUES (160, 1)")])?;
    follows(a, "SELECT FROM vw_sent WHERE id = 2 FOR KEY SHARE", &moves(2))?;
    a.run(
        1,
        "CREATE FUNCTION vw_send() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.id = 170; RETURN new; END';
         CREATE TRIGGER send BEFORE UPDATE ON vw_sent_low FOR EACH ROW EXECUTE FUNCTION vw_send()",
    )?;
    let sent = "UPDATE vw_sent SET id = id WHERE id = 3";
    are_duplicates(a, &[("INSERT INTO vw_sent VALUES (160, 3)", sent)])
}

/// No other node gets that value, but it may have the row.
fn an_upsert_by_a_sequences_value(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SEQUENCE vw_turn MAXVALUE 30 CYCLE; CREATE TABLE vw_ring(id int PRIMARY KEY, n int);
         INSERT INTO vw_ring SELECT g, 0 FROM generate_series(1, 30) g",
    )?;
    let upsert = "INSERT INTO vw_ring VALUES (nextval('vw_turn'), 7) ON CONFLICT (id) DO";
    follows(a, "UPDATE vw_ring SET n = 1", &format!("{upsert} UPDATE SET n = vw_ring.n + 1"))?;
    a.expect("SELECT sum(n) FROM vw_ring", "31")?;
    follows(a, "DELETE FROM vw_ring", &format!("{upsert} NOTHING"))?;
    a.expect("SELECT sum(n) FROM vw_ring", "7")
}

/// Our check is in one list with those of views and policies.
fn checks_stay_when_an_insert_asks_no_more(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE vw_long(id int PRIMARY KEY);
         CREATE VIEW vw_short AS SELECT * FROM vw_long WHERE id < 120000 WITH CHECK OPTION",
    )?;
    let session = a.on(1)?;
    session.run("PREPARE fills AS INSERT INTO vw_short SELECT generate_series(1, 120000)")?;
    fails(&session, "EXECUTE fills", "44000")?;
    fails(&session, "EXPLAIN ANALYZE EXECUTE fills", "44000")
}
