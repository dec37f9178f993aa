//! UNLOGGED tables: rows are on the node where they are written, until SET LOGGED takes them to all.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::no_more_rights::role;
use anyhow::{Result, bail, ensure};
use std::time::Duration;

checks!("unlogged":
    said_once,
    rows_of_all_nodes_together,
    loaded_without_log,
    on_one_node_alone_it_is_a_difference,
    a_remote_function_says_that_it_brings_none,
    the_same_key_twice,
    copies_of_the_first_release,
    equal_rows_of_several_nodes,
    with_the_owners_rights,
    given_away_while_it_waits,
    a_view_of_the_same_name,
    written_meanwhile,
    written_afterwards,
    rewritten_just_before,
    columns_changed_just_before,
    whatever_the_session_has_set,
    no_view_is_read_in_its_place,
    nor_a_table_of_another_owner,
    rows_are_taken_as_they_are,
    shares_outlast_a_crash,
    new_constraints_hold_for_rows_of_all_nodes,
);

/// There SET UNLOGGED left all rows on all nodes.
fn copies_of_the_first_release(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE u_copied(id int PRIMARY KEY, t text); INSERT INTO u_copied SELECT g, repeat('x', g) FROM generate_series(1, 100) g;
         CREATE TABLE u_keyless(v float); INSERT INTO u_keyless SELECT g % 3 / 7.0 FROM generate_series(1, 100) g",
    )?;
    for id in a.ids() {
        let admin = a.on(id)?;
        admin.run("SET application_name = mtm_admin")?;
        admin.run("ALTER TABLE u_copied SET UNLOGGED; ALTER TABLE u_keyless SET UNLOGGED")?;
    }
    // The extension was updated since then.
    for id in a.ids() {
        let admin = a.on(id)?;
        admin.run("SET application_name = mtm_admin")?;
        admin
            .run("UPDATE pg_attribute SET attname = attname WHERE attrelid = 'mtm.full_identities'::regclass")?;
    }
    a.run(1, "GRANT SELECT ON u_copied TO PUBLIC")?;
    a.run(2, "INSERT INTO u_copied VALUES (102, 'xx')")?;
    a.run(3, "INSERT INTO u_copied VALUES (103, 'xxx'); INSERT INTO u_keyless VALUES (1)")?;
    a.run(2, "ALTER TABLE u_copied SET LOGGED; ALTER TABLE u_keyless SET LOGGED")?;
    a.expect("SELECT count(*), sum(length(t)) FROM u_copied", "102,5055")?;
    a.expect("SELECT count(*), count(*) FILTER (WHERE v = 1) FROM u_keyless", "101,1")
}

/// They are as old as the files when a statement has rewritten those.
fn equal_rows_of_several_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_equal(v int)")?;
    for id in a.ids() {
        a.run(id, "INSERT INTO u_equal VALUES (1)")?;
    }
    a.run(1, "ALTER TABLE u_equal ALTER v TYPE bigint")?;
    a.run(2, "ALTER TABLE u_equal SET LOGGED")?;
    a.expect("SELECT count(*) FROM u_equal", "3")
}

/// Rows that the same transaction has moved already are still those that were taken.
fn rewritten_just_before(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_moved(id int PRIMARY KEY, v int)")?;
    for id in a.ids() {
        a.run(id, &format!("INSERT INTO u_moved VALUES ({id}, 0)"))?;
    }
    a.run(
        2,
        "BEGIN; ALTER TABLE u_moved ALTER v TYPE bigint; ALTER TABLE u_moved SET LOGGED; COMMIT",
    )?;
    a.expect("SELECT count(*), sum(v) FROM u_moved", "3,0")
}

/// The rows of other nodes still have the old columns.
fn columns_changed_just_before(a: &Arena) -> Result<()> {
    let both = |change: &str| {
        format!("BEGIN; ALTER TABLE u_cents {change}; ALTER TABLE u_cents SET LOGGED; COMMIT")
    };
    let convert = "ALTER v TYPE int USING v * 100";
    a.run(1, "CREATE UNLOGGED TABLE u_cents(id int PRIMARY KEY, v int)")?;
    a.run(1, "INSERT INTO u_cents VALUES (1, 1)")?;
    for change in [convert, "DROP v, ADD w int"] {
        let Err(error) = a.on(2)?.run(&both(change)) else {
            bail!("after {change}: {}", a.same("TABLE u_cents")?);
        };
        ensure!(error.state == "0A000", "{error}");
    }
    a.run(1, "CREATE UNLOGGED TABLE u_times(t timestamptz); INSERT INTO u_times VALUES (now())")?;
    let error = a.on(2)?.refused(&both("ALTER t TYPE timestamp").replace("u_cents", "u_times"))?;
    ensure!(error.state == "0A000", "{error}");
    a.run(
        1,
        "CREATE TYPE u_kind AS ENUM ('a'); CREATE TYPE u_box AS (k u_kind, a text);
         ALTER TABLE u_times ADD b u_box[]; UPDATE u_times SET b = ARRAY[ROW('a', 'x')::u_box]",
    )?;
    for change in ["u_box DROP ATTRIBUTE a, ADD ATTRIBUTE n text", "u_kind RENAME VALUE 'a' TO 'b'"]
    {
        let error =
            a.on(2)?.refused(&format!("ALTER TYPE {change}; ALTER TABLE u_times SET LOGGED"))?;
        ensure!(error.state == "0A000", "{change}: {error}");
    }
    a.run(1, "DROP TABLE u_times")?;
    a.run(1, &both(convert))?;
    a.expect("TABLE u_cents", "1,100")?;
    // As the hint has it.
    a.run(1, "ALTER TABLE u_cents SET UNLOGGED")?;
    a.run(
        2,
        &format!("BEGIN; ALTER TABLE u_cents SET LOGGED; ALTER TABLE u_cents {convert}; COMMIT"),
    )?;
    a.expect("TABLE u_cents", "1,10000")
}

fn whatever_the_session_has_set(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_nulls(v text[]); INSERT INTO u_nulls VALUES ('{NULL}')")?;
    a.run(2, "SET array_nulls = off; ALTER TABLE u_nulls SET LOGGED")?;
    a.expect("SELECT v[1] IS NULL FROM u_nulls", "t")
}

/// Rows that other nodes are still writing are waited for.
fn written_meanwhile(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_late(id int PRIMARY KEY); INSERT INTO u_late VALUES (1)")?;
    let writer = a.on(3)?;
    writer.run("INSERT INTO u_late VALUES (2); BEGIN; INSERT INTO u_late VALUES (3)")?;
    let (altered, written) = Arena::both(
        || a.run(2, "ALTER TABLE u_late SET LOGGED"),
        || {
            std::thread::sleep(Duration::from_secs(2));
            writer.run("COMMIT")
        },
    );
    written?;
    altered?;
    a.expect("SELECT id FROM u_late ORDER BY id", "1;2;3")
}

/// A row that comes after the others were taken is not lost: the statement is refused, and has it
/// the next time.
fn written_afterwards(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_after(id int PRIMARY KEY); INSERT INTO u_after VALUES (1)")?;
    let session = a.on(2)?;
    session.run("SET multimaster.row_locks = off; BEGIN; ALTER TABLE u_after SET LOGGED")?;
    a.run(3, "INSERT INTO u_after VALUES (2)")?;
    let error = session.refused("COMMIT")?;
    ensure!(error.state == "40001", "{error}");
    a.run(2, "ALTER TABLE u_after SET LOGGED")?;
    a.expect("SELECT id FROM u_after ORDER BY id", "1;2")
}

/// What has the name of a new table on the other nodes is not asked for its rows.
fn a_view_of_the_same_name(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION u_view_runs() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RAISE 'runs as %', current_user; END $$;
         CREATE VIEW u_view AS SELECT u_view_runs() AS id",
    )?;
    a.run(1, "BEGIN; DROP VIEW u_view; CREATE UNLOGGED TABLE u_view(id int PRIMARY KEY); INSERT INTO u_view VALUES (1); ALTER TABLE u_view SET LOGGED; COMMIT")?;
    a.expect("SELECT id FROM u_view", "1")
}

fn said_once(a: &Arena) -> Result<()> {
    let session = a.on(2)?;
    session.run("CREATE TABLE u_plain(id int)")?;
    let said = |session: &crate::session::Session| {
        session.notices().iter().filter(|notice| notice.contains("only on the node")).count()
    };
    ensure!(said(&session) == 0, "said of an ordinary table");
    session.run("CREATE UNLOGGED TABLE u_said(id int)")?;
    session.run("CREATE UNLOGGED TABLE u_said2 AS SELECT 1 AS id")?;
    session.run("ALTER TABLE u_said ADD v int")?;
    ensure!(said(&session) == 1, "{:?}", session.notices());
    let session = a.on(1)?;
    session.run("ALTER TABLE u_said ADD w int")?;
    ensure!(said(&session) == 0, "said of an old table");
    session.run("ALTER TABLE u_plain SET UNLOGGED")?;
    ensure!(said(&session) == 1, "{:?}", session.notices());
    Ok(())
}

/// Not of a table that it has made itself, in which all nodes have written the same.
fn a_remote_function_says_that_it_brings_none(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE UNLOGGED TABLE u_older(id int);
         CREATE FUNCTION u_logs() RETURNS void LANGUAGE plpgsql AS 'BEGIN
           CREATE UNLOGGED TABLE u_newer(id int); ALTER TABLE u_newer SET LOGGED;
           ALTER TABLE u_older SET LOGGED; ALTER TABLE u_older SET LOGGED; END'",
    )?;
    let session = a.on(2)?;
    session.run("SET multimaster.remote_functions = 'u_logs'")?;
    session.run("SELECT u_logs()")?;
    let said = session.notices();
    let said: Vec<_> = said.iter().filter(|notice| notice.contains("keeps its own")).collect();
    ensure!(matches!(said[..], [one] if one.contains("u_older")), "{said:?}");
    Ok(())
}

fn on_one_node_alone_it_is_a_difference(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE u_odd(id int PRIMARY KEY)")?;
    let admin = a.on(2)?;
    admin.run("SET application_name = mtm_admin")?;
    admin.run("ALTER TABLE u_odd SET UNLOGGED")?;
    let changed = a.on(1)?.refused("ALTER TABLE u_odd ALTER id SET STATISTICS 5");
    admin.run("ALTER TABLE u_odd SET LOGGED")?;
    let error = changed?;
    ensure!(error.state == "40001" && error.to_string().contains("unlogged"), "{error}");
    Ok(())
}

fn rows_of_all_nodes_together(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION u_never() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired'; END $$;
         CREATE UNLOGGED TABLE u_all(gone int, id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \"a B\" text, b bytea, f float8, i interval,
           g text GENERATED ALWAYS AS (\"a B\" || '!') STORED, at timestamptz, n int[]); ALTER TABLE u_all DROP gone",
    )?;
    for id in a.ids() {
        a.run(
            id,
            &format!(
                "SET DateStyle = 'SQL, DMY'; INSERT INTO u_all(\"a B\", b, f, i, at, n)
                 SELECT 'n{id}, \"' || g, '\\x0001', 0.1::float8 + 0.2, '1 day 2 h', '2020-02-01', ARRAY[NULL, g] FROM generate_series(1, 1500) g"
            ),
        )?;
    }
    a.run(3, "CREATE TRIGGER t BEFORE INSERT ON u_all FOR EACH ROW EXECUTE FUNCTION u_never()")?;
    a.run(2, "SET DateStyle = 'German'; SET IntervalStyle = 'iso_8601'; SET extra_float_digits = 0; ALTER TABLE u_all SET LOGGED")?;
    a.expect(
        "SELECT count(*), count(DISTINCT id), count(DISTINCT g), min(f) = 0.1::float8 + 0.2, min(at)::date, max(i), min(b::text) FROM u_all",
        "4500,4500,4500,t,2020-02-01,1 day 02:00:00,\\x0001",
    )?;
    a.run(1, "UPDATE u_all SET f = 0; DELETE FROM u_all WHERE \"a B\" LIKE 'n3%'")?;
    a.expect("SELECT count(*), sum(f) FROM u_all", "3000,0")
}

/// What people do before they load much: the node that did it has the last word.
fn loaded_without_log(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE u_load(id int PRIMARY KEY, v text); INSERT INTO u_load SELECT g, 'old' FROM generate_series(1, 10) g")?;
    a.run(2, "ALTER TABLE u_load SET UNLOGGED")?;
    a.run(2, "DELETE FROM u_load WHERE id < 4; UPDATE u_load SET v = 'new' WHERE id < 7; INSERT INTO u_load SELECT g, 'more' FROM generate_series(11, 20) g")?;
    a.run(2, "ALTER TABLE u_load SET LOGGED, ADD r float8 DEFAULT random()")?;
    a.expect(
        "SELECT v, count(*), min(id) FROM u_load GROUP BY v ORDER BY v",
        "more,10,11;new,3,4;old,4,7",
    )?;
    a.same("SELECT sum(r) FROM u_load").map(drop)
}

/// Nobody knows which of the two rows is right, so none is lost.
fn the_same_key_twice(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE u_twice(id int PRIMARY KEY, v int)")?;
    for id in a.ids() {
        a.run(id, &format!("INSERT INTO u_twice VALUES (1, {id})"))?;
    }
    let error = a.on(2)?.refused("ALTER TABLE u_twice SET LOGGED")?;
    ensure!(error.state == "23505", "{error}");
    for id in a.ids() {
        let v = a.ask(id, "SELECT v FROM u_twice")?;
        ensure!(v == id.to_string(), "node {id}: {v}");
    }
    a.run(1, "DELETE FROM u_twice")?;
    a.run(3, "DELETE FROM u_twice")?;
    a.run(1, "ALTER TABLE u_twice SET LOGGED")?;
    a.expect("SELECT v FROM u_twice", "2")
}

/// Functions that the owner has put into the way do not run with others' rights.
fn with_the_owners_rights(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE u_owner; GRANT CREATE ON SCHEMA public TO u_owner; SET ROLE u_owner;
         CREATE FUNCTION u_who(int) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_user <> 'u_owner' THEN RAISE 'runs as %', current_user; END IF; RETURN 'x'; END $$;
         CREATE UNLOGGED TABLE u_owned(id int PRIMARY KEY); CREATE INDEX ON u_owned ((u_who(1)));
         CREATE FUNCTION u_text(u_owned) RETURNS text LANGUAGE sql AS 'SELECT u_who(1)';
         CREATE CAST (u_owned AS text) WITH FUNCTION u_text(u_owned)",
    )?;
    a.run(1, "SET ROLE u_owner; INSERT INTO u_owned VALUES (1)")?;
    a.run(2, "ALTER TABLE u_owned SET LOGGED")?;
    // Whoever reads the table computes what is constant in its indexes.
    a.run(1, "DROP INDEX u_owned_u_who_idx")?;
    a.expect("SELECT id FROM u_owned", "1")?;
    // The comparison afterwards casts rows to text, as somebody else.
    a.run(1, "DROP TABLE u_owned CASCADE").map(drop)
}

/// They may be older than a constraint, or than the function of a generated column.
fn rows_are_taken_as_they_are(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE DOMAIN u_number AS int; CREATE FUNCTION u_made(int) RETURNS int IMMUTABLE RETURN 1;
         CREATE UNLOGGED TABLE u_old(id int PRIMARY KEY, n u_number[], g int GENERATED ALWAYS AS (u_made(id)) STORED)",
    )?;
    a.run(2, "INSERT INTO u_old VALUES (1, '{1}')")?;
    a.run(
        1,
        "ALTER DOMAIN u_number ADD CHECK (VALUE > 1) NOT VALID; ALTER TABLE u_old ADD CHECK (id > 1) NOT VALID;
         CREATE OR REPLACE FUNCTION u_made(int) RETURNS int IMMUTABLE RETURN 2",
    )?;
    a.run(1, "ALTER TABLE u_old ALTER id SET DEFAULT 1, ADD UNIQUE (g), ADD CHECK (g > 1) NOT VALID; GRANT SELECT ON u_old TO PUBLIC; ALTER TABLE u_old SET LOGGED")?;
    a.expect("SELECT * FROM u_old", "1,{1},1")?;
    a.run(1, "DROP TABLE u_old; DROP DOMAIN u_number; DROP FUNCTION u_made").map(drop)
}

/// At COMMIT other nodes look whether their rows have changed, past forced policies. By then the name is a view's there.
fn no_view_is_read_in_its_place(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SCHEMA u_a; CREATE SCHEMA u_b; CREATE SCHEMA u_c; CREATE UNLOGGED TABLE u_b.v(i int)")?;
    let session = a.on(1)?;
    session.run("BEGIN; SET LOCAL search_path = u_a, u_b; ALTER TABLE v SET SCHEMA u_c; ALTER TABLE u_c.v SET LOGGED")?;
    a.run(1, "CREATE VIEW u_a.v AS SELECT ('read' || random())::int AS xmin, 0 AS ctid")?;
    let error = session.refused("COMMIT")?;
    a.run(1, "DROP SCHEMA u_a, u_b, u_c CASCADE")?;
    ensure!(error.state == "40001", "{error}");
    Ok(())
}

/// Its policies and indexes would run as the first one's owner.
fn nor_a_table_of_another_owner(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE u_gets")?;
    is_not_read(
        a,
        "ALTER TABLE u_p.v ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON u_p.v USING (('read' || i)::bool)",
    )?;
    is_not_read(
        a,
        "CREATE FUNCTION u_p.f() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN ASSERT current_user <> 'u_gets'; RETURN 1; END $$;
         CREATE INDEX ON u_p.v(i) WHERE i > u_p.f()",
    )
}

fn is_not_read(a: &Arena, with: &str) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA u_p; CREATE SCHEMA u_q; CREATE SCHEMA u_r; CREATE SCHEMA u_s;
         GRANT ALL ON SCHEMA u_r TO PUBLIC; CREATE UNLOGGED TABLE u_q.v(i int)",
    )?;
    let session = a.on(1)?;
    session.run(
        "BEGIN; SET LOCAL search_path = u_p, u_q; ALTER TABLE v SET SCHEMA u_r;
         SET LOCAL search_path = u_s, u_r; ALTER TABLE v OWNER TO u_gets; ALTER TABLE u_r.v SET LOGGED",
    )?;
    a.run(
        1,
        "CREATE TABLE u_s.v(i int); CREATE TABLE u_p.v AS SELECT 1 AS i; GRANT ALL ON u_p.v TO PUBLIC",
    )?;
    a.run(1, with)?;
    let error = session.refused("COMMIT")?;
    a.run(1, "DROP SCHEMA u_p, u_q, u_r, u_s CASCADE")?;
    ensure!(error.state == "40001", "{error}");
    Ok(())
}

/// The former owner's session must not call functions as the new one.
fn given_away_while_it_waits(a: &Arena) -> Result<()> {
    role(a, "u_former")?;
    let (former, taker) = (a.by_votes(1)?.patience(Duration::from_secs(60)), a.by_votes(1)?);
    former.run(
        "SET ROLE u_former; SET search_path = u_former; CREATE UNLOGGED TABLE t(i int);
         CREATE FUNCTION f(i int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           RAISE NOTICE 'runs as %', current_user; RETURN i; END $$; CREATE INDEX ON t (f(i))",
    )?;
    a.run(2, "INSERT INTO u_former.t VALUES (1)")?;
    taker.run("BEGIN; ALTER TABLE u_former.t OWNER TO mtm")?;
    let waits = format!("SELECT pg_blocking_pids({}) <> '{{}}'", former.backend()?);
    let (refused, taken) = Arena::both(
        || former.refused("ALTER TABLE t SET LOGGED"),
        || comes_true(a, 1, &waits).and_then(|()| Ok(taker.run("COMMIT")?)),
    );
    taken?;
    let (error, notices) = (refused?, former.notices());
    ensure!(!notices.iter().any(|notice| notice.contains("runs as")), "{notices:?}");
    ensure!(error.state == "42501", "{error}");
    a.run(1, "DROP SCHEMA u_former CASCADE").map(drop)
}

/// An unlogged sequence begins anew then, with the node's own first value.
fn shares_outlast_a_crash(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED SEQUENCE u_numbers")?;
    let first = a.ask(2, "SELECT last_value FROM u_numbers")?;
    a.cluster.node(2)?.kill()?;
    a.cluster.node(2)?.start()?;
    a.cluster.wait_online()?;
    let drawn = a.ask(2, "SELECT nextval('u_numbers')")?;
    ensure!(drawn == first && drawn != "1", "{drawn} after the crash, {first} before");
    a.run(1, "DROP SEQUENCE u_numbers").map(drop)
}

/// The node where the statement is given has none of these rows.
fn new_constraints_hold_for_rows_of_all_nodes(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE u_parents(id int PRIMARY KEY); INSERT INTO u_parents VALUES (1)")?;
    for made in [
        "CREATE UNLOGGED TABLE u_own(n int)",
        "CREATE TABLE u_own(n int); SELECT mtm.make_table_local('u_own')",
        "CREATE TABLE u_own(n int) PARTITION BY LIST (n); CREATE UNLOGGED TABLE u_own_part PARTITION OF u_own DEFAULT",
    ] {
        a.run(1, made)?;
        let mut changes =
            vec![("ADD CHECK (n < 5)", "23514"), ("ADD m int DEFAULT 5 CHECK (n < m)", "23514")];
        if !made.contains("PARTITION") {
            changes.push(("ADD FOREIGN KEY (n) REFERENCES u_parents", "23503"));
            changes.push((
                "ADD CONSTRAINT k FOREIGN KEY (n) REFERENCES u_parents NOT VALID; ALTER TABLE u_own VALIDATE CONSTRAINT k",
                "23503",
            ));
        }
        a.run(2, "INSERT INTO u_own VALUES (1), (7)")?;
        for (change, state) in &changes {
            let error = a.on(1)?.refused(&format!("ALTER TABLE u_own {change}"))?;
            ensure!(error.state == *state, "{made}, {change}: {error}");
        }
        a.run(2, "DELETE FROM u_own WHERE n = 7")?;
        for (change, _) in changes {
            a.run(1, &format!("ALTER TABLE u_own {change}"))?;
        }
        a.run(1, "DROP TABLE u_own")?;
    }
    a.run(
        1,
        "CREATE UNLOGGED TABLE u_own(n int REFERENCES u_parents); CREATE UNLOGGED TABLE u_own_part(n int);
         CREATE TABLE u_own_whole(n int REFERENCES u_parents) PARTITION BY LIST (n)",
    )?;
    a.run(2, "INSERT INTO u_own VALUES (1); INSERT INTO u_own_part VALUES (7)")?;
    for change in
        ["u_own ALTER n TYPE int USING n + 100", "u_own_whole ATTACH PARTITION u_own_part DEFAULT"]
    {
        let error = a.on(1)?.refused(&format!("ALTER TABLE {change}"))?;
        ensure!(error.state == "23503", "{change}: {error}");
    }
    // The parents are sent after the statement.
    a.run(1, "ALTER TABLE u_parents ALTER id TYPE bigint USING id + (random() * 0)::int")?;
    a.run(1, "DROP TABLE u_own, u_own_part, u_own_whole, u_parents").map(drop)
}
