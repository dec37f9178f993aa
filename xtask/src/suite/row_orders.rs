//! Rows lie in another order on each node, and equal statements still do not deadlock (specs/adr/0318). Each check passes on
//! one server, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::{table, while_waits};
use super::value_waits::fails;
use anyhow::{Context, Result, ensure};

checks!("row_orders":
    equal_statements_take_turns,
    who_waits_long_has_the_rows_before,
    reading_ahead_changes_no_result,
    a_trigger_of_the_new_partition_runs_between_rows,
    errors_keep_their_fields,
    a_moving_merge_keeps_its_error,
    a_limit_leaves_a_skipped_row_free,
    who_waits_midway_leaves_later_rows_free,
    who_waits_to_change_a_key_has_no_weaker_lock,
    a_row_that_no_longer_matches_is_only_held,
    a_new_key_stays_locked_where_its_old_row_has_gone,
);

/// Both wait for the same transaction, and begin at different ends when it is over.
fn equal_statements_take_turns(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ro_keyed(id int PRIMARY KEY, v int, u int UNIQUE); CREATE TABLE ro_keyless(LIKE ro_keyed);
         CREATE TABLE ro_near(LIKE ro_keyed, PRIMARY KEY (id), UNIQUE (v, u));
         CREATE TABLE ro_parted(LIKE ro_keyed, PRIMARY KEY (id)) PARTITION BY LIST (id);
         CREATE TABLE ro_part PARTITION OF ro_parted DEFAULT; CREATE TABLE ro_empty PARTITION OF ro_parted FOR VALUES IN (0)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    for (table, holder) in [("ro_keyed", 3), ("ro_keyless", 3), ("ro_parted", 3), ("ro_near", 1)] {
        let holder = a.on(holder)?;
        // Each node stores its own row first.
        one.run(&format!("BEGIN; INSERT INTO {table} VALUES (1, 0)"))?;
        two.run(&format!("INSERT INTO {table} VALUES (2, 0)"))?;
        one.run(&format!("INSERT INTO {table} SELECT generate_series(3, 400), 9; COMMIT"))?;
        for sql in [
            format!("TABLE {table} FOR UPDATE"),
            format!(
                "WITH gone AS (DELETE FROM {table} WHERE v < length(now()::text) RETURNING id)
                 INSERT INTO {table} SELECT -id FROM gone"
            ),
            format!("SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off;
                 UPDATE {table} SET v = 1 WHERE u IS NULL AND v = 0"),
            format!("SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off;
                 UPDATE {table} SET v = 1 WHERE v = 0"),
            format!("DELETE FROM {table} USING generate_series(0, 0) g WHERE v = g"),
            format!("SELECT FROM {table} LIMIT 5 FOR UPDATE"),
            format!("TABLE {table} ORDER BY v::text, u LIMIT 5 FOR UPDATE"),
            format!("SELECT FROM {table} OFFSET 4 LIMIT 1 FOR UPDATE"),
            format!("SELECT count(*) FROM (TABLE {table} FOR UPDATE) locked"),
            format!("DO 'DECLARE r record; BEGIN FOR r IN TABLE {table} FOR UPDATE LOOP END LOOP; END'"),
            format!("DELETE FROM {table} WHERE id IN (SELECT id FROM {table} LIMIT 5 FOR UPDATE)"),
            format!("DELETE FROM {table} WHERE id = ANY (ARRAY(SELECT id FROM {table} FOR UPDATE))"),
            format!(
                "WITH old AS (TABLE {table} LIMIT 5 FOR UPDATE)
                 UPDATE {table} t SET v = 1 FROM old WHERE t.id = old.id AND old.v < length(now()::text)"
            ),
        ] {
            let whole = format!("BEGIN; {sql}; ROLLBACK");
            holder.run(&format!("BEGIN; TABLE {table} FOR UPDATE"))?;
            let first = while_waits(a, 1, &one, &whole, || {
                let second =
                    while_waits(a, 2, &two, &whole, || Ok(holder.run("COMMIT").map(drop)?))?;
                second.map(drop).context(sql.clone())
            })?;
            first.context(sql)?;
        }
    }
    Ok(())
}

fn who_waits_long_has_the_rows_before(a: &Arena) -> Result<()> {
    table(a, "ro_long")?;
    let lock = |rows| format!("SELECT FROM ro_long WHERE id {rows} FOR UPDATE NOWAIT");
    for node in [1, 2] {
        let (waiter, holder, other) = (a.on(1)?, a.on(node)?, a.on(3)?);
        holder.run(&format!("BEGIN; {}", lock("= 5")))?;
        other.run(&lock("= 1"))?;
        while_waits(a, 1, &waiter, "BEGIN; DELETE FROM ro_long; ROLLBACK", || {
            let looked =
                fails(&other, &lock("= 4"), "55P03").and_then(|()| Ok(other.run(&lock("> 5"))?));
            holder.run("COMMIT")?;
            looked.map(drop)
        })??;
    }
    Ok(())
}

fn reading_ahead_changes_no_result(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ro_ahead(id int PRIMARY KEY, v text); CREATE SEQUENCE ro_numbers;
         INSERT INTO ro_ahead SELECT generate_series(1, 301)",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SET enable_indexscan = off")?;
    two.run("BEGIN; SELECT FROM ro_ahead WHERE id = 301 FOR UPDATE")?;
    for (rows, value, is_right) in [
        (1, "id", "v = id::text"),
        (256, "id", "v = id::text"),
        (255, "id", "v = id::text"),
        (300, "id", "v = id::text"),
        (5, "repeat(id::text, 400000)", "v = repeat(id::text, 400000)"),
        (5, "nextval('ro_numbers')", "v = currval('ro_numbers')::text"),
    ] {
        let sql = format!(
            "BEGIN; UPDATE ro_ahead SET v = {value} WHERE id <= {rows} RETURNING id, {is_right}"
        );
        let expected: Vec<_> = (1..=rows).map(|id| format!("{id},t")).collect();
        ensure!(flat(&one.run(&sql)?) == expected.join(";"), "{sql}");
        one.run("ROLLBACK")?;
    }
    let (update, pass_on) = (
        "UPDATE ro_ahead SET v = current_setting('ro.last') WHERE id < 3",
        "v, set_config('ro.last', id::text, true)",
    );
    for sql in [
        format!("{update} RETURNING {pass_on}"),
        format!("WITH changed AS ({update} RETURNING *) SELECT {pass_on} FROM changed"),
        format!(
            "SELECT {pass_on} FROM (SELECT id, current_setting('ro.last') v FROM ro_ahead WHERE id < 3 FOR UPDATE) locked"
        ),
        "SELECT v, set_config FROM (SELECT id, current_setting('ro.last') v FROM ro_ahead WHERE id < 3 FOR UPDATE) locked,
             set_config('ro.last', id::text, true)".into(),
    ] {
        let passed_on = flat(&one.run(&format!("BEGIN; SET LOCAL ro.last = 0; {sql}"))?);
        ensure!(passed_on == "0,1;1,2", "{sql}: {passed_on}");
        one.run("ROLLBACK")?;
    }
    for order in ["-id", "id / 2 DESC, v"] {
        let sorted = flat(&one.run(&format!(
            "SELECT id / 2 FROM ro_ahead WHERE id < 6 ORDER BY {order} FOR UPDATE"
        ))?);
        ensure!(sorted == "2;2;1;1;0", "by {order}: {sorted}");
    }
    let last = one.one(
        "BEGIN; DECLARE scrolled SCROLL CURSOR FOR SELECT * FROM (SELECT id FROM ro_ahead WHERE id < 6 FOR UPDATE) locked;
         FETCH LAST scrolled; ROLLBACK",
    )?;
    ensure!(last == "5", "the last row is {last}");
    fails(&one, "UPDATE ro_ahead SET v = 1 / (id - 3)", "22012")?;
    // These take so many rows, and would fail at the fourth.
    let all = "FROM ro_ahead WHERE 1 / (id - 4) < 9 AND id < 9 FOR UPDATE";
    for (sql, taken) in [
        (format!("SELECT {all} LIMIT 1"), 1),
        (format!("SELECT {all} LIMIT 2 OFFSET 1"), 3),
        (format!("SELECT FROM (SELECT {all} LIMIT 7) inside LIMIT 2"), 2),
        (format!("DECLARE rows CURSOR FOR SELECT {all}; FETCH rows"), 1),
        (format!("DECLARE rows CURSOR FOR SELECT {all}; FETCH 2 rows; FETCH rows"), 3),
        (format!("DO 'DECLARE n int; BEGIN SELECT id INTO n {all}; END'"), 1),
        (format!("SELECT EXISTS (SELECT {all})"), 1),
        (format!("SELECT FROM (SELECT id {all}) l, generate_series(0, 9 * id) LIMIT 5"), 1),
        (format!("WITH l AS (SELECT {all}) SELECT FROM l WHERE NOT EXISTS (TABLE l)"), 1),
    ] {
        one.run(&format!("BEGIN; {sql}")).context(sql.clone())?;
        let free = a.run(3, "SELECT id FROM ro_ahead WHERE id < 9 FOR UPDATE SKIP LOCKED")?;
        ensure!(free.len() == 8 - taken, "{sql}");
        one.run("ROLLBACK")?;
    }
    Ok(())
}

fn a_trigger_of_the_new_partition_runs_between_rows(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ro_moving(id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
         CREATE TABLE ro_left PARTITION OF ro_moving FOR VALUES FROM (0) TO (10);
         CREATE TABLE ro_reached PARTITION OF ro_moving DEFAULT; INSERT INTO ro_moving VALUES (1), (2), (3);
         CREATE FUNCTION ro_note() RETURNS trigger LANGUAGE plpgsql AS
             $$BEGIN PERFORM set_config('ro.last', NEW.id::text, true); RETURN NEW; END$$;
         CREATE TRIGGER note BEFORE INSERT ON ro_reached FOR EACH ROW EXECUTE FUNCTION ro_note()",
    )?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; SELECT FROM ro_moving WHERE id = 3 FOR UPDATE")?;
    let passed_on = flat(&one.run(
        "BEGIN; SET LOCAL enable_indexscan = off; SET LOCAL ro.last = 0;
         UPDATE ro_moving SET id = id + 10, v = current_setting('ro.last') WHERE id < 3 RETURNING v",
    )?);
    ensure!(passed_on == "0;11", "{passed_on}");
    Ok(())
}

fn a_row_that_no_longer_matches_is_only_held(a: &Arena) -> Result<()> {
    table(a, "ro_passed")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; UPDATE ro_passed SET v = 1 WHERE id = 1")?;
    while_waits(a, 1, &one, "BEGIN; UPDATE ro_passed SET v = 2 WHERE v = 0", || {
        Ok(two.run("COMMIT").map(drop)?)
    })??;
    let insert = |id| {
        format!(
            "SET lock_timeout = 200; INSERT INTO ro_passed VALUES ({id}) ON CONFLICT DO NOTHING"
        )
    };
    two.run(&insert(1))?;
    fails(&two, &insert(2), "55P03")?;
    fails(&two, "SELECT FROM ro_passed WHERE id = 1 FOR SHARE NOWAIT", "55P03")
}

fn a_new_key_stays_locked_where_its_old_row_has_gone(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ro_gone(id int PRIMARY KEY); INSERT INTO ro_gone VALUES (2), (1)")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; DELETE FROM ro_gone WHERE id = 1")?;
    while_waits(a, 1, &one, "BEGIN; UPDATE ro_gone SET id = id - 1", || {
        Ok(two.run("COMMIT").map(drop)?)
    })??;
    let insert = "BEGIN; INSERT INTO ro_gone VALUES (1) ON CONFLICT DO NOTHING";
    while_waits(a, 2, &two, insert, || Ok(one.run("COMMIT").map(drop)?))??;
    Ok(two.run("COMMIT").map(drop)?)
}

fn who_waits_to_change_a_key_has_no_weaker_lock(a: &Arena) -> Result<()> {
    table(a, "ro_weaker")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("SELECT FROM ro_weaker WHERE id = 9 FOR UPDATE")?;
    two.run("BEGIN; SELECT FROM ro_weaker WHERE id = 2 FOR KEY SHARE")?;
    while_waits(a, 1, &one, "BEGIN; UPDATE ro_weaker SET id = -id; ROLLBACK", || {
        Ok(two.run("UPDATE ro_weaker SET v = 1 WHERE id = 2; COMMIT").map(drop)?)
    })??;
    Ok(())
}

fn a_limit_leaves_a_skipped_row_free(a: &Arena) -> Result<()> {
    table(a, "ro_limited")?;
    table(a, "ro_joined")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    two.run("BEGIN; DELETE FROM ro_limited WHERE id = 1")?;
    let sql = "BEGIN; SET LOCAL enable_indexscan = off; SELECT FROM ro_limited JOIN ro_joined USING (id) LIMIT 3 FOR UPDATE";
    while_waits(a, 1, &one, sql, || Ok(two.run("COMMIT").map(drop)?))??;
    Ok(two.run("SELECT FROM ro_joined WHERE id = 1 FOR UPDATE NOWAIT").map(drop)?)
}

fn errors_keep_their_fields(a: &Arena) -> Result<()> {
    table(a, "ro_fields")?;
    a.run(
        1,
        "CREATE DOMAIN ro_small AS int CONSTRAINT is_small CHECK (VALUE < 3);
         CREATE FUNCTION ro_fails(sql text, OUT name text, OUT context text) LANGUAGE plpgsql AS
             'BEGIN EXECUTE sql;
              EXCEPTION WHEN others THEN GET STACKED DIAGNOSTICS name = CONSTRAINT_NAME, context = PG_EXCEPTION_CONTEXT; END'",
    )?;
    let (one, holder, two) = (a.on(1)?, a.on(1)?, a.on(2)?);
    two.run("BEGIN; SELECT FROM ro_fields WHERE id = 10 FOR UPDATE")?;
    let name = one.one("SELECT name FROM ro_fails('UPDATE ro_fields SET v = id::ro_small')")?;
    ensure!(name == "is_small", "constraint {name:?}");
    holder.run("BEGIN; SELECT FROM ro_fields WHERE id = 1 FOR SHARE")?;
    one.run("SET lock_timeout = 20")?;
    let merge = "MERGE INTO ro_fields USING (SELECT) s ON id = 1 WHEN MATCHED THEN";
    for (sql, doing) in [
        ("DELETE FROM ro_fields WHERE id = 1".into(), "deleting"),
        ("UPDATE ro_fields SET id = 0 WHERE id = 1".into(), "updating"),
        (format!("{merge} DELETE"), "deleting"),
        (format!("{merge} UPDATE SET id = 0"), "updating"),
    ] {
        let context = one.one(&format!("SELECT context FROM ro_fails('{sql}')"))?;
        ensure!(context.starts_with(&format!("while {doing} tuple")), "{context}");
    }
    // Checks come before the expressions of an index.
    a.run(
        1,
        "CREATE TABLE ro_mail(address text, age int CONSTRAINT adult CHECK (age >= 18));
         CREATE UNIQUE INDEX ON ro_mail(lower(address))",
    )?;
    let name = one.one("SELECT name FROM ro_fails('INSERT INTO ro_mail VALUES (''a'', 3)')")?;
    ensure!(name == "adult", "constraint {name:?}");
    Ok(())
}

fn a_moving_merge_keeps_its_error(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ro_moves(id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE ro_from PARTITION OF ro_moves FOR VALUES IN (1);
         CREATE TABLE ro_to PARTITION OF ro_moves DEFAULT; INSERT INTO ro_moves VALUES (1), (5)",
    )?;
    let (holder, mover, other) = (a.on(1)?, a.on(1)?, a.on(2)?);
    other.run("BEGIN; SELECT FROM ro_moves WHERE id = 5 FOR UPDATE")?;
    holder.run("BEGIN; SELECT FROM ro_moves WHERE id = 1 FOR UPDATE")?;
    mover.run("SET lock_timeout = 100")?;
    let merge =
        "MERGE INTO ro_moves USING (SELECT) s ON id = 1 WHEN MATCHED THEN UPDATE SET id = 2";
    fails(&mover, merge, "55P03")
}

/// For a stronger lock or a new value of its first row, which a session of either node has.
fn who_waits_midway_leaves_later_rows_free(a: &Arena) -> Result<()> {
    table(a, "ro_midway")?;
    let (waiter, other) = (a.on(1)?, a.on(3)?);
    let later =
        "BEGIN; SET LOCAL lock_timeout = '5s'; DELETE FROM ro_midway WHERE id = 2; ROLLBACK";
    for held in
        ["SELECT FROM ro_midway WHERE id = 1 FOR KEY SHARE", "INSERT INTO ro_midway VALUES (-1)"]
    {
        for holder in [a.on(1)?, a.on(2)?] {
            holder.run(&format!("BEGIN; {held}"))?;
            other.run(later)?;
            while_waits(a, 1, &waiter, "BEGIN; UPDATE ro_midway SET id = -id; ROLLBACK", || {
                let passed = other.run(later);
                holder.run("ROLLBACK").and(passed).map(drop).context(held)
            })??;
        }
    }
    Ok(())
}
