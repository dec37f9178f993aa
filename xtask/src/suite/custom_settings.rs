//! Functions of indexes read the writer's custom settings on every node, and nobody else's.

use super::arena::Arena;
use super::checks;
use super::failover::{all_online, go_on_without};
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("custom_settings":
    reach_all_nodes,
    as_they_change,
    with_copy_and_partitions,
    in_rewritten_rows,
    in_a_large_transaction,
    reach_no_other_transaction,
    not_those_of_libraries,
    not_for_other_tables,
    for_who_was_away,
    not_for_the_next_statement,
    only_what_a_definer_leaves,
);

/// Makes a function that puts a setting before a number, `?` if there is no such setting.
fn function(name: &str, setting: &str) -> String {
    format!(
        "CREATE FUNCTION {name}_key(int) RETURNS text IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN coalesce(current_setting('{setting}', true), '?') || $1; END $$"
    )
}

fn index(table: &str, name: &str) -> String {
    format!("CREATE INDEX ON {table}(id, {name}_key(id))")
}

/// A table with such a function in an index.
fn table(a: &Arena, name: &str, setting: &str) -> Result<()> {
    let (function, index) = (function(name, setting), index(name, name));
    a.run(1, &format!("{function}; CREATE TABLE {name}(id int, v int); {index}")).map(drop)
}

/// Asks for something of the keys that the index has. If the reader computed them, they would begin with `reader`.
fn stored(table: &str, name: &str, what: &str) -> String {
    format!(
        "SET cs.tenant = 'reader'; SET enable_seqscan = off; SET enable_bitmapscan = off;
         SELECT {what} FROM (SELECT {name}_key(id) AS key FROM {table} ORDER BY id) AS keys"
    )
}

fn expect(a: &Arena, name: &str, keys: &str) -> Result<()> {
    a.expect(&stored(name, name, "string_agg(key, ' ')"), keys)
}

fn remove(a: &Arena, name: &str) -> Result<()> {
    a.run(1, &format!("DROP TABLE {name} CASCADE; DROP FUNCTION {name}_key")).map(drop)
}

/// In an expression and in a predicate, of an ordinary role.
fn reach_all_nodes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE cs_writer;
         CREATE FUNCTION cs_all_key(int) RETURNS text IMMUTABLE LANGUAGE sql AS
           $$ SELECT current_setting('cs.tenant') || $1 $$;
         CREATE TABLE cs_all(id int PRIMARY KEY, v int); GRANT ALL ON cs_all TO cs_writer;
         CREATE UNIQUE INDEX cs_all_once ON cs_all(v) WHERE cs_all_key(v) LIKE 'a%'",
    )?;
    let session = a.on(2)?;
    session.run("SET ROLE cs_writer; SET cs.tenant = 'a'")?;
    session.run("INSERT INTO cs_all VALUES (1, 1), (2, 2)")?;
    session.run("UPDATE cs_all SET v = 3 WHERE id = 2")?;
    a.run(3, "SET cs.tenant = 'b'; INSERT INTO cs_all VALUES (3, 3)")?;
    for id in a.ids() {
        let refused = a.on(id)?.refused("SET cs.tenant = 'a'; INSERT INTO cs_all VALUES (4, 3)")?;
        ensure!(refused.state == "23505", "on node {id}: {refused}");
    }
    a.expect("SELECT count(*) FROM cs_all", "3")?;
    remove(a, "cs_all")?;
    a.run(1, "DROP ROLE cs_writer").map(drop)
}

fn as_they_change(a: &Arena) -> Result<()> {
    table(a, "cs_change", "cs.tenant")?;
    a.run(
        1,
        "CREATE FUNCTION cs_own(int) RETURNS void LANGUAGE sql SET cs.tenant = 'f' AS
           $$ INSERT INTO cs_change VALUES ($1) $$;
         CREATE FUNCTION cs_before() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF new.v = 1 THEN PERFORM set_config('cs.tenant', 't', true); END IF;
           IF new.v = 2 THEN PERFORM cs_own(new.id + 1); END IF;
           IF new.v = 3 THEN SET LOCAL cs.tenant = 'u'; END IF;
           RETURN new; END $$;
         CREATE TRIGGER before BEFORE INSERT ON cs_change FOR EACH ROW EXECUTE FUNCTION cs_before()",
    )?;
    a.run(
        2,
        "BEGIN; INSERT INTO cs_change VALUES (1);
         SET cs.tenant = 'a'; INSERT INTO cs_change VALUES (2);
         SAVEPOINT s; SET cs.tenant = 'b'; INSERT INTO cs_change VALUES (0); ROLLBACK TO s;
         SET cs.tenant = 'b'; INSERT INTO cs_change VALUES (3); RELEASE s;
         SAVEPOINT s; SET cs.tenant = 'c'; INSERT INTO cs_change VALUES (0); ROLLBACK TO s;
         INSERT INTO cs_change VALUES (4); SELECT cs_own(5); INSERT INTO cs_change VALUES (6);
         INSERT INTO cs_change VALUES (7, 1), (8, 2), (10, 3);
         RESET cs.tenant; INSERT INTO cs_change VALUES (11); COMMIT",
    )?;
    expect(a, "cs_change", "?1 a2 b3 b4 f5 b6 t7 t8 f9 u10 11")?;
    remove(a, "cs_change")?;
    a.run(1, "DROP FUNCTION cs_own, cs_before").map(drop)
}

/// Only the partition has the index, and gets it while the session is there.
fn with_copy_and_partitions(a: &Arena) -> Result<()> {
    let session = a.on(3)?;
    session.run(&function("cs_whole", "cs.tenant"))?;
    session.run(
        "CREATE TABLE cs_whole(id int) PARTITION BY RANGE (id);
         CREATE TABLE cs_low PARTITION OF cs_whole FOR VALUES FROM (0) TO (10);
         CREATE TABLE cs_high PARTITION OF cs_whole DEFAULT PARTITION BY RANGE (id);
         CREATE TABLE cs_part PARTITION OF cs_high DEFAULT",
    )?;
    session.run("SET cs.tenant = 'a'; INSERT INTO cs_whole VALUES (1)")?;
    a.run(1, &index("cs_part", "cs_whole"))?;
    session.copy_in("COPY cs_whole FROM STDIN", "2\n11\n")?;
    session.run("SET cs.tenant = 'b'")?;
    session.copy_in("COPY cs_part FROM STDIN", "12\n")?;
    session.run("SET cs.tenant = 'c'; UPDATE cs_whole SET id = 13 WHERE id = 1")?;
    session.run("SET cs.tenant = 'd'; WITH i AS (INSERT INTO cs_whole VALUES (14)) SELECT")?;
    let keys = stored("cs_part", "cs_whole", "string_agg(key, ' ')");
    a.expect(&keys, "a11 b12 c13 d14")?;
    remove(a, "cs_whole")
}

fn in_rewritten_rows(a: &Arena) -> Result<()> {
    table(a, "cs_anew", "cs.tenant")?;
    a.run(1, "INSERT INTO cs_anew VALUES (1), (2)")?;
    a.run(2, "SET cs.tenant = 'a'; ALTER TABLE cs_anew ADD r float DEFAULT random()")?;
    expect(a, "cs_anew", "a1 a2")?;
    table(a, "cs_beside", "cs.tenant")?;
    a.run(1, "CREATE FUNCTION cs_notes() RETURNS int LANGUAGE sql AS 'INSERT INTO cs_beside VALUES (1) RETURNING id'")?;
    a.run(2, "SET cs.tenant = 'n'; ALTER TABLE cs_anew ADD n int DEFAULT cs_notes()")?;
    expect(a, "cs_anew", "n1 n2")?;
    remove(a, "cs_beside")?;
    a.run(1, "CREATE MATERIALIZED VIEW cs_view AS SELECT id FROM cs_anew")?;
    a.run(1, &index("cs_view", "cs_anew"))?;
    a.run(3, "SET cs.tenant = 'b'; REFRESH MATERIALIZED VIEW cs_view")?;
    a.expect(&stored("cs_view", "cs_anew", "string_agg(key, ' ')"), "b1 b2")?;
    remove(a, "cs_anew")
}

/// Its rows travel before it is known which of them count.
fn in_a_large_transaction(a: &Arena) -> Result<()> {
    table(a, "cs_large", "cs.tenant")?;
    let rows = "INSERT INTO cs_large SELECT generate_series(1, 20000)";
    a.run(
        2,
        &format!(
            "BEGIN; SET cs.tenant = 'a'; {rows};
             SAVEPOINT s; SET cs.tenant = 'b'; {rows}; ROLLBACK TO s; {rows};
             SAVEPOINT t; SET cs.tenant = 'c'; {rows}; COMMIT"
        ),
    )?;
    let counts =
        "count(*) FILTER (WHERE key LIKE 'a%'), count(*) FILTER (WHERE key LIKE 'c%'), count(*)";
    a.expect(&stored("cs_large", "cs_large", counts), "40000,20000,60000")?;
    remove(a, "cs_large")
}

/// The same processes apply one after the other. A setting that is missing differs from an empty one.
fn reach_no_other_transaction(a: &Arena) -> Result<()> {
    table(a, "cs_apart", "cs.tenant")?;
    let mut keys = Vec::new();
    for id in (10..40).step_by(3) {
        a.run(2, &format!("SET \"CS.Tenant\" = 'a'; INSERT INTO cs_apart VALUES ({id})"))?;
        a.run(2, &format!("SET cs.other = 'b'; INSERT INTO cs_apart VALUES ({id} + 1)"))?;
        a.run(2, "SET cs.tenant = 'c'; COMMENT ON TABLE cs_apart IS 'c'")?;
        a.run(2, &format!("INSERT INTO cs_apart VALUES ({id} + 2)"))?;
        keys.push(format!("a{id} ?{} ?{}", id + 1, id + 2));
    }
    expect(a, "cs_apart", &keys.join(" "))?;
    remove(a, "cs_apart")
}

/// A session takes any value for a setting of a library that it has not loaded.
fn not_those_of_libraries(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "cs_loaded", "plpgsql.print_strict_params")?;
    a.run(2, "SET plpgsql.print_strict_params = on; INSERT INTO cs_loaded VALUES (1)")?;
    table(a, "cs_unloaded", "auto_explain.log_min_duration")?;
    a.run(2, "SET auto_explain.log_min_duration = 0; INSERT INTO cs_unloaded VALUES (1)")?;
    for (name, expected) in [("cs_loaded", "off1"), ("cs_unloaded", "?1")] {
        let found = a.ask(1, &stored(name, name, "key"))?;
        ensure!(found == expected, "{name} has {found}");
        remove(a, name)?;
    }
    Ok(())
}

fn not_for_other_tables(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "cs_needs", "cs.tenant")?;
    a.run(1, "CREATE TABLE cs_plain(id int PRIMARY KEY); CREATE INDEX ON cs_plain(abs(id))")?;
    let session = a.on(1)?;
    session.run("SELECT length(set_config('cs.tenant', repeat('x', 1000000), false))")?;
    let is_said = |table: &str| -> Result<bool> {
        session.run("BEGIN")?;
        let before = session.one("SELECT pg_current_wal_insert_lsn()")?;
        // The function is not called without a row.
        session.run(&format!("UPDATE {table} SET id = id"))?;
        let grown = format!("SELECT pg_current_wal_insert_lsn() - '{before}' > 1000000");
        let has_grown = session.one(&grown)? == "t";
        session.run("COMMIT")?;
        Ok(has_grown)
    };
    // Others write log, too, but not each time.
    ensure!(!is_said("cs_plain")? || !is_said("cs_plain")?, "the log has it for cs_plain");
    ensure!(is_said("cs_needs")?, "the log lacks it for cs_needs");
    a.run(1, "DROP TABLE cs_plain")?;
    remove(a, "cs_needs")
}

/// Its donor is the origin of some rows, and has applied the others.
fn for_who_was_away(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    table(a, "cs_away", "cs.tenant")?;
    a.cluster.node(3)?.kill()?;
    go_on_without(a, 3)?;
    for id in [1, 2] {
        a.run(
            id,
            &format!(
                "BEGIN; SET cs.tenant = 'a'; INSERT INTO cs_away VALUES ({id}1);
                 SAVEPOINT s; SET cs.tenant = 'b'; INSERT INTO cs_away VALUES (0); ROLLBACK TO s;
                 INSERT INTO cs_away VALUES ({id}2); SET cs.tenant = 'c'; INSERT INTO cs_away VALUES ({id}3); COMMIT"
            ),
        )?;
        a.run(id, &format!("INSERT INTO cs_away VALUES ({id}4)"))?;
    }
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    expect(a, "cs_away", "a11 a12 c13 ?14 a21 a22 c23 ?24")?;
    remove(a, "cs_away")
}

/// What a function with its owner's rights has set is not for the rows that its caller writes next.
fn not_for_the_next_statement(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION cs_same(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1; END';
         CREATE TABLE cs_vault (id int PRIMARY KEY); CREATE INDEX ON cs_vault (cs_same(id));
         CREATE FUNCTION cs_put() RETURNS void SECURITY DEFINER LANGUAGE sql SET app.key = 'secret' AS 'INSERT INTO cs_vault VALUES (1)';
         CREATE FUNCTION cs_peek() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN IF current_setting('app.key', true) <> '' THEN RAISE 'it is seen'; END IF; RETURN true; END $$;
         CREATE DOMAIN cs_peeking AS int CHECK (cs_peek());
         CREATE TABLE cs_mine (id int PRIMARY KEY); CREATE INDEX ON cs_mine ((id::cs_peeking))",
    )?;
    a.run(1, "SELECT cs_put(); INSERT INTO cs_mine VALUES (1)")?;
    a.run(
        1,
        "CREATE MATERIALIZED VIEW cs_view AS SELECT 1 AS id; CREATE INDEX ON cs_mine (cs_same(id));
         CREATE FUNCTION cs_renew() RETURNS int SECURITY DEFINER LANGUAGE plpgsql SET app.key = 'secret' AS
           $$ BEGIN REFRESH MATERIALIZED VIEW cs_view; RETURN 2; END $$;
         CREATE FUNCTION cs_clears() RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ DECLARE d text; BEGIN
           d := set_config('app.key', 'secret', true); INSERT INTO cs_vault VALUES (3);
           d := set_config('app.key', '', true); RETURN 3; END $$",
    )?;
    a.run(1, "INSERT INTO cs_mine SELECT cs_renew()")?;
    a.run(1, "INSERT INTO cs_mine SELECT cs_clears()")?;
    // Peers check the keys of earlier rows when a statement comes.
    a.run(
        1,
        "CREATE TYPE cs_one AS ENUM ('1');
         CREATE FUNCTION cs_cast(cs_one) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.cs_peek()::int; END';
         CREATE CAST (cs_one AS int) WITH FUNCTION cs_cast AS IMPLICIT; CREATE TABLE cs_child(k cs_one PRIMARY KEY REFERENCES cs_vault)",
    )?;
    let checked = a.run(1, "INSERT INTO cs_child VALUES ('1'); SELECT cs_renew()");
    a.run(1, "DROP TABLE cs_child; DROP TYPE cs_one CASCADE")?;
    checked?;
    a.expect("SELECT sum(id) FROM cs_mine", "6")
}

/// However it clears a setting, and if it fails before that. Its caller's functions see no more on the origin.
fn only_what_a_definer_leaves(a: &Arena) -> Result<()> {
    table(a, "cs_left", "cs.tenant")?;
    a.run(
        1,
        "CREATE ROLE cs_caller; GRANT ALL ON cs_left TO cs_caller;
         CREATE FUNCTION cs_works(n int, leaves text) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
           PERFORM set_config('cs.tenant', 'secret', true); PERFORM 1 / n;
           leaves := set_config('cs.tenant', leaves, true); RETURN n; END $$;
         CREATE FUNCTION cs_tries(n int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
           BEGIN PERFORM cs_works(0, ''); EXCEPTION WHEN division_by_zero THEN END;
           INSERT INTO cs_left VALUES (n); RETURN n + 1; END $$",
    )?;
    for (role, call) in
        [("cs_caller", "cs_tries(1)"), ("cs_caller", "cs_works(3, 'b')"), ("none", "cs_tries(4)")]
    {
        a.run(
            2,
            &format!("SET ROLE {role}; SET cs.tenant = 'a'; INSERT INTO cs_left SELECT {call}"),
        )?;
    }
    expect(a, "cs_left", "a1 a2 b3 a4 a5")?;
    remove(a, "cs_left")?;
    a.run(1, "DROP ROLE cs_caller").map(drop)
}
