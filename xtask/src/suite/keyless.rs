//! Tables without a primary key: said when it matters, forgotten when there is a key, merely slower.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, during};
use super::failing::all_are_online;
use super::on_the_side::owner;
use crate::server::DATABASE;
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

checks!("keyless":
    said_at_the_first_change,
    identity_until_there_is_a_key,
    identity_that_was_asked_for,
    many_rows_in_any_order,
    more_rows_than_a_peer_remembers,
    changed_just_before_the_key_goes,
    equal_rows_are_interchangeable,
    dropped_and_created_at_once,
    equal_in_other_bytes,
    types_of_extensions,
    numbers_of_labels_and_tables,
    long_values_of_one_size,
    children_that_a_scan_has_found,
    whatever_the_database_has_set,
);

/// Such numbers are passed by value, and unsigned: read from a row they have other bits than from a text.
fn numbers_of_labels_and_tables(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE k_kind AS ENUM ('a', 'b'); CREATE DOMAIN k_known AS k_kind CHECK (VALUE IS NOT NULL);
         CREATE TABLE k_labels(id int, k k_kind, d k_known, many k_kind[], c regclass, o oid, x xid, n \"char\");
         INSERT INTO k_labels SELECT g, 'a', 'b', '{a,b}', (4294967000 + g)::oid, 4294967295, '4294967295', '\\377'
           FROM generate_series(1, 20) g",
    )?;
    a.run(2, "UPDATE k_labels SET k = 'b' WHERE id % 2 = 0")?;
    a.run(3, "BEGIN; UPDATE k_labels SET id = -id; DELETE FROM k_labels WHERE id < -10; COMMIT")?;
    a.expect(
        "SELECT count(*), sum(id), count(*) FILTER (WHERE k = 'b') FROM k_labels",
        "10,-55,5",
    )?;
    a.run(1, "DELETE FROM k_labels")?;
    a.expect("SELECT count(*) FROM k_labels", "0")
}

/// Nothing but long values tells these rows apart, and these only at their ends: comparing each with each would
/// take minutes.
fn long_values_of_one_size(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_long(loaded timestamptz, body text); ALTER TABLE k_long ALTER body SET STORAGE EXTERNAL;
         INSERT INTO k_long SELECT now(), repeat('same', 1000) || md5(g::text) FROM generate_series(1, 8000) g",
    )?;
    let session = a.on(2)?.patience(Duration::from_secs(45));
    session
        .run("UPDATE k_long SET loaded = 'epoch'; DELETE FROM k_long WHERE right(body, 1) < '8'")?;
    session.run("DELETE FROM k_long")?;
    a.expect("SELECT count(*) FROM k_long", "0")
}

/// They travel as text, from which a node may make other bytes.
fn types_of_extensions(a: &Arena) -> Result<()> {
    a.run(1, "CREATE EXTENSION seg; CREATE TABLE k_seg(v seg); INSERT INTO k_seg VALUES ('1.2345678'), ('2')")?;
    a.run(2, "DELETE FROM k_seg WHERE v = '2'")?;
    a.run(2, "UPDATE k_seg SET v = '3'")?;
    a.expect("SELECT v FROM k_seg", "3")?;
    // Nothing else tells these rows apart: comparing each with each would take minutes.
    a.run(1, "CREATE TABLE k_segs(l int, v seg); INSERT INTO k_segs SELECT 1, g::text::seg FROM generate_series(1, 30000) g")?;
    a.run(2, "UPDATE k_segs SET v = '0.5'")?;
    a.expect("SELECT count(*) FROM k_segs WHERE v = '0.5'", "30000")?;
    a.run(3, "DROP TABLE k_seg, k_segs; DROP EXTENSION seg").map(drop)
}

/// Arrays and composites that are equal may be stored in different ways.
fn equal_in_other_bytes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE k_point AS (a int);
         CREATE TABLE k_grown(p k_point, many k_point[]);
         INSERT INTO k_grown VALUES (ROW(1), ARRAY[ROW(1)::k_point]);
         CREATE TABLE k_list(a int[]);
         INSERT INTO k_list VALUES ('{1,NULL}'), ('{2,NULL}');
         UPDATE k_list SET a[2] = 5",
    )?;
    a.run(3, "ALTER TYPE k_point ADD ATTRIBUTE b int")?;
    a.run(2, "UPDATE k_grown SET p = ROW(2, 3)")?;
    a.expect("SELECT p, many FROM k_grown", "(2,3),{\"(1,)\"}")?;
    a.run(3, "DELETE FROM k_grown")?;
    a.run(2, "UPDATE k_list SET a = a || 6 WHERE a[1] = 1; DELETE FROM k_list WHERE a[1] = 2")?;
    a.expect("SELECT a FROM k_list", "{1,5,6}")?;
    // Many of them are found as quickly as other rows.
    a.run(1, "INSERT INTO k_list SELECT ARRAY[0, g] FROM generate_series(1, 20000) g")?;
    a.run(3, "DELETE FROM k_list WHERE a[1] = 0")?;
    a.expect("SELECT count(*) FROM k_list", "1")?;
    // An old row comes back from a trigger's OLD.
    a.run(
        1,
        "CREATE TABLE k_seen(id int PRIMARY KEY, t text); CREATE TABLE k_log(old k_seen);
         CREATE FUNCTION k_note() RETURNS trigger LANGUAGE plpgsql
           AS $$ BEGIN INSERT INTO k_log VALUES (OLD); RETURN NULL; END $$;
         CREATE TRIGGER t AFTER UPDATE ON k_seen FOR EACH ROW EXECUTE FUNCTION k_note();
         INSERT INTO k_seen VALUES (1, 'a')",
    )?;
    a.run(2, "UPDATE k_seen SET t = 'b'")?;
    a.run(3, "DELETE FROM k_log WHERE (old).t = 'a'")?;
    a.expect("SELECT count(*) FROM k_log", "0")
}

/// What one transaction forgets of dropped tables is nothing that another one waits for.
fn dropped_and_created_at_once(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_gone(a int); DROP TABLE k_gone")?;
    let first = a.on(1)?;
    first.run("BEGIN; CREATE TABLE k_first(a int)")?;
    a.run(1, "SET lock_timeout = '2s'; BEGIN; CREATE TABLE k_second(a int); ROLLBACK")?;
    first.run("ROLLBACK").map(drop).map_err(Into::into)
}

fn said_at_the_first_change(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    let about = |sql: &str| -> Result<usize> {
        session.run(sql)?;
        Ok(session.notices().iter().filter(|line| line.contains("has no primary key")).count())
    };
    let quiet = "CREATE TABLE k_said(a int); INSERT INTO k_said VALUES (1), (2); SELECT * FROM k_said;
                 CREATE TABLE k_key(a int PRIMARY KEY); INSERT INTO k_key VALUES (1); UPDATE k_key SET a = 2;
                 CREATE TEMP TABLE k_temp(a int); DELETE FROM k_temp; EXPLAIN DELETE FROM k_said";
    ensure!(about(quiet)? == 0, "said too early");
    ensure!(about("UPDATE k_said SET a = 3 WHERE a = 2")? == 1, "not said at the first UPDATE");
    ensure!(about("DELETE FROM k_said WHERE a = 3")? == 0, "said again");
    session.run("CREATE TABLE k_said2(a int); SET multimaster.warn_missing_primary_key = off")?;
    ensure!(about("DELETE FROM k_said2")? == 0, "said although it is switched off");
    session.run("RESET multimaster.warn_missing_primary_key")?;
    ensure!(
        about("WITH gone AS (DELETE FROM k_said2 RETURNING a) SELECT * FROM gone")? == 1,
        "in a WITH"
    );
    Ok(())
}

const IDENTITIES: &str = "SELECT relname, relreplident FROM pg_class WHERE relname LIKE 'k\\_id%' AND relkind = 'r' ORDER BY 1";

/// As `pg_dump` and Liquibase make tables: the key comes later, in one of many ways.
fn identity_until_there_is_a_key(a: &Arena) -> Result<()> {
    let names = ["k_ida", "k_idb", "k_idc", "k_idd"];
    let all = |identity: &str| names.map(|name| format!("{name},{identity}")).join(";");
    for name in names {
        a.run(2, &format!("CREATE TABLE {name}(id int NOT NULL, v int)"))?;
    }
    a.expect(IDENTITIES, &all("f"))?;
    a.run(
        1,
        "ALTER TABLE ONLY k_ida ADD CONSTRAINT k_ida_pkey PRIMARY KEY (id);
         ALTER TABLE k_idb ADD PRIMARY KEY (id), ADD w int DEFAULT 3;
         CREATE UNIQUE INDEX k_idc_i ON k_idc(id); ALTER TABLE k_idc ADD PRIMARY KEY USING INDEX k_idc_i;
         ALTER TABLE k_idd ADD n serial PRIMARY KEY",
    )?;
    a.expect(IDENTITIES, &all("d"))?;
    for name in names {
        a.run(3, &format!("INSERT INTO {name}(id, v) VALUES (1, 1), (2, 2)"))?;
        a.run(
            2,
            &format!("UPDATE {name} SET v = 7 WHERE id = 1; DELETE FROM {name} WHERE id = 2"),
        )?;
        a.expect(&format!("SELECT id, v FROM {name}"), "1,7")?;
    }
    // And back.
    a.run(1, "ALTER TABLE k_ida DROP CONSTRAINT k_ida_pkey; ALTER TABLE k_idb DROP id; ALTER TABLE k_idc DROP CONSTRAINT k_idc_i; ALTER TABLE k_idd DROP n")?;
    a.expect(IDENTITIES, &all("f"))?;
    for name in names {
        a.run(3, &format!("UPDATE {name} SET v = 8"))?;
        a.expect(&format!("SELECT v FROM {name}"), "8")?;
        a.run(2, &format!("DROP TABLE {name}"))?;
    }
    Ok(())
}

fn identity_that_was_asked_for(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_id1(id int, v int); ALTER TABLE k_id1 REPLICA IDENTITY FULL; ALTER TABLE k_id1 ADD PRIMARY KEY (id);
         CREATE TABLE k_id2(id int PRIMARY KEY, v int); ALTER TABLE k_id2 REPLICA IDENTITY FULL; ALTER TABLE k_id2 ADD w int",
    )?;
    a.expect(IDENTITIES, "k_id1,f;k_id2,f")?;
    a.run(3, "ALTER TABLE k_id1 REPLICA IDENTITY DEFAULT; DROP TABLE k_id2")?;
    a.expect(IDENTITIES, "k_id1,d")
}

/// The cost grows with the number of rows, not with its square: four times as many rows take about
/// four times as long, and not sixteen.
fn many_rows_in_any_order(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_many(a int, b text); CREATE TABLE k_few(a int, b text, status int); CREATE INDEX ON k_few(status)")?;
    let time = |rows: usize, table: &str| -> Result<Duration> {
        let columns = if table == "k_few" { "g, md5(g::text), g % 3" } else { "g, md5(g::text)" };
        a.run(
            2,
            &format!("INSERT INTO {table} SELECT {columns} FROM generate_series(1, {rows}) g"),
        )?;
        let session = a.on(2)?.patience(Duration::from_secs(120));
        let start = Instant::now();
        // Rows that were changed lie elsewhere, and are changed again.
        session.run(&format!(
            "BEGIN; UPDATE {table} SET b = 'new' || b WHERE a > {rows} / 2;
             UPDATE {table} SET b = upper(b) WHERE a % 2 = 0; DELETE FROM {table} WHERE a % 5 = 0; COMMIT"
        ))?;
        session.run(&format!("DELETE FROM {table}"))?;
        Ok(start.elapsed())
    };
    for table in ["k_many", "k_few"] {
        let (one, four) = (time(2500, table)?, time(10_000, table)?);
        a.expect(&format!("SELECT count(*) FROM {table}"), "0")?;
        // Far from both, since other things run on this machine as well.
        ensure!(
            four < one * 10 + Duration::from_secs(2),
            "{table}: {one:?}, four times as many rows {four:?}"
        );
    }
    Ok(())
}

/// Sessions of one node, and of all, take equal rows off a queue: none waits for ever, none is lost.
fn equal_rows_are_interchangeable(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE k_queue(job text); INSERT INTO k_queue SELECT 'same' FROM generate_series(1, 400)")?;
    let take = |id: usize| -> Result<usize> {
        let session = a.by_votes(id)?.patience(Duration::from_secs(60));
        let mut taken = 0;
        while taken < 30 {
            let job = "DELETE FROM k_queue WHERE ctid = (SELECT ctid FROM k_queue LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING 1";
            match session.run(job) {
                Ok(rows) => taken += rows.len(),
                Err(error) => ensure!(super::arena::is_retryable(&error), "{error}"),
            }
        }
        Ok(taken)
    };
    let take = &take;
    let taken = std::thread::scope(|scope| -> Result<usize> {
        let takers: Vec<_> = [1, 1, 1, 2].map(|id| scope.spawn(move || take(id))).into();
        let mut all = 0;
        for taker in takers {
            all += taker.join().expect("no panic in a taker")?;
        }
        Ok(all)
    })?;
    a.expect("SELECT count(*) FROM k_queue", &(400 - taken).to_string())
}

/// The foreign key looks at the old row when the scan has ended. A new row of the right length gets the scan's memory.
fn children_that_a_scan_has_found(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE k_parent(id int PRIMARY KEY); CREATE TABLE k_child(up int REFERENCES k_parent, v text);
         INSERT INTO k_parent VALUES (1), (2); INSERT INTO k_child VALUES (1, 'a')",
    )?;
    for length in (100..1500).step_by(50) {
        a.run(2, &format!("UPDATE k_child SET up = 3 - up, v = repeat('x', {length})"))?;
    }
    a.expect("SELECT up, length(v) FROM k_child", "1,1450")
}

/// Workers have the settings of the database, under which different values may have the same text.
fn whatever_the_database_has_set(a: &Arena) -> Result<()> {
    let session = owner(a, "k_sets")?;
    session.run(
        "CREATE TABLE f(v float8[]); INSERT INTO f VALUES ('{1.1}'), ('{1.2}'), ('{1.3}');
         CREATE TABLE t(v timestamptz[]); INSERT INTO t VALUES ('{2014-10-25 21:30+00}'), ('{2014-10-25 22:30+00}')",
    )?;
    let configure = |changes: &[&str]| -> Result<()> {
        a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO k_sets"))?;
        for change in changes {
            session.run(&format!("ALTER DATABASE {DATABASE} {change}"))?;
        }
        a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO {DATABASE}"))?;
        a.cluster.node(2)?.stop()?;
        a.cluster.node(2)?.start()?;
        all_are_online(a)
    };
    configure(&[
        "SET extra_float_digits = -15",
        "SET DateStyle = SQL",
        "SET TimeZone = 'Europe/Moscow'",
    ])?;
    let deleted = session
        .run("DELETE FROM f WHERE v > '{1.1}'; DELETE FROM t WHERE v = '{2014-10-25 22:30+00}'");
    configure(&["RESET extra_float_digits", "RESET DateStyle", "RESET TimeZone"])?;
    deleted?;
    a.expect("SELECT f.v, t.v = '{2014-10-25 21:30+00}' FROM k_sets.f, k_sets.t", "{1.1},t")
}

/// That is two million, and it reads some thousand at a time.
fn more_rows_than_a_peer_remembers(a: &Arena) -> Result<()> {
    const PATIENCE: Duration = Duration::from_secs(240);
    a.run(1, "CREATE TABLE k_huge(id int) WITH (autovacuum_enabled = off)")?;
    for id in a.ids() {
        let fill = "INSERT INTO k_huge SELECT generate_series(1, 2010000)";
        super::failing::admin(a, id)?.patience(PATIENCE).run(fill)?;
    }
    let change = "UPDATE k_huge SET id = -id WHERE id = 1 OR id BETWEEN 1999001 AND 2002000";
    let changed = a.on(1)?.patience(PATIENCE).run(change);
    let left = a.expect("SELECT count(*) FROM k_huge WHERE id < 0", "3001");
    a.run(1, "DROP TABLE k_huge")?;
    changed?;
    left
}

/// The index is invalid at once, and the writer's rows have nothing but its columns.
fn changed_just_before_the_key_goes(a: &Arena) -> Result<()> {
    for other_key in ["", "PRIMARY KEY"] {
        a.run(
            1,
            &format!(
                "CREATE TABLE k_loses(v int {other_key}, k int NOT NULL); CREATE UNIQUE INDEX k_lost ON k_loses(k);
                 ALTER TABLE k_loses REPLICA IDENTITY USING INDEX k_lost;
                 INSERT INTO k_loses SELECT -g, g FROM generate_series(1, 4) g"
            ),
        )?;
        let writer = a.on(1)?;
        writer.run(
            "BEGIN; DELETE FROM k_loses WHERE k = 1; UPDATE k_loses SET v = 20 WHERE k = 2;
             UPDATE k_loses SET k = 30 WHERE k = 3; UPDATE k_loses SET v = 30 WHERE k = 30",
        )?;
        let is_invalid =
            "SELECT NOT indisvalid FROM pg_index WHERE indexrelid = 'k_lost'::regclass";
        during(a, 1, "DROP INDEX CONCURRENTLY k_lost", move || {
            a.ids().into_iter().try_for_each(|id| comes_true(a, id, is_invalid))?;
            Ok(writer.run("COMMIT").map(drop)?)
        })??;
        a.expect(
            "SELECT string_agg(k || ':' || v, ' ' ORDER BY k) FROM k_loses",
            "2:20 4:-4 30:30",
        )?;
        a.run(1, "DROP TABLE k_loses")?;
    }
    Ok(())
}
