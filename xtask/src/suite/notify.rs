//! Sessions that listen hear the notifications of all nodes.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::failover::{BACK_WITHIN, GO_ON_WITHIN, all_online};
use super::settings::Trio;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("notify":
    every_way_to_notify_reaches_all_nodes,
    calls_outside_of_queries,
    only_what_is_committed_and_once,
    heard_when_it_can_be_seen,
    in_the_order_of_commits,
    large_ones_and_schema_changes,
    prepared_while_undecided,
    functions_that_run_everywhere,
    ended_where_some_were_missed,
    also_who_listened_before_the_cluster,
    switched_off,
    refused_as_on_one_server,
    no_peer_repeats_those_of_an_index_build,
);

/// Sessions that listen to a channel, one on each node.
struct Ears {
    sessions: Vec<Session>,
    heard: Vec<Vec<String>>,
}

impl Ears {
    fn open(a: &Arena, channel: &str) -> Result<Self> {
        let listen = |id| {
            let session = a.on(id)?;
            session.run(&format!("LISTEN {channel}"))?;
            anyhow::Ok(session)
        };
        let sessions = a.ids().into_iter().map(listen).collect::<Result<Vec<_>>>()?;
        Ok(Self { heard: vec![Vec::new(); sessions.len()], sessions })
    }

    /// What each has heard up to this payload, which is the last one.
    fn up_to(&mut self, last: &str) -> Result<&[Vec<String>]> {
        let found = until(&format!("every node hears {last}"), Duration::from_secs(30), || {
            for (session, heard) in self.sessions.iter().zip(&mut self.heard) {
                heard.extend(session.notifications().into_iter().map(|(_, payload)| payload));
            }
            let all = self.heard.iter().all(|heard| heard.iter().any(|payload| payload == last));
            Ok(all.then_some(()))
        });
        found.map_err(|error| error.context(format!("heard {:?}", self.heard)))?;
        Ok(&self.heard)
    }

    /// All must have heard exactly this, of which the last one was sent after all others were committed.
    fn expect(&mut self, expected: &[&str]) -> Result<()> {
        let heard = self.up_to(expected[expected.len() - 1])?;
        ensure!(heard.iter().all(|heard| heard == expected), "heard {heard:?}, not {expected:?}");
        Ok(())
    }
}

fn every_way_to_notify_reaches_all_nodes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE n_ways(id int PRIMARY KEY);
         CREATE FUNCTION n_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             PERFORM pg_notify('n_ways', 'trigger ' || new.id); RETURN NULL; END $$;
         CREATE TRIGGER n_row AFTER INSERT ON n_ways FOR EACH ROW EXECUTE FUNCTION n_row();
         CREATE FUNCTION n_sql(text) RETURNS void LANGUAGE sql AS $$ SELECT pg_notify('n_ways', $1) $$;
         CREATE FUNCTION n_atomic(text) RETURNS void LANGUAGE sql
             BEGIN ATOMIC SELECT pg_notify('n_ways', $1); END",
    )?;
    let mut ears = Ears::open(a, "n_ways")?;
    let ways = [
        (1, "NOTIFY n_ways, 'statement'", "statement"),
        (2, "NOTIFY n_ways", ""),
        (3, "SELECT pg_notify('n_ways', 'function')", "function"),
        (1, "SELECT * FROM pg_notify('n_ways', 'from')", "from"),
        (2, "DO $$ BEGIN PERFORM pg_notify('n_ways', 'do'); END $$", "do"),
        (3, "DO $$ BEGIN EXECUTE 'NOTIFY n_ways, ''dynamic'''; END $$", "dynamic"),
        (1, "INSERT INTO n_ways VALUES (1)", "trigger 1"),
        (2, "SELECT n_sql('in SQL')", "in SQL"),
        (3, "SELECT n_atomic('atomic')", "atomic"),
        (1, "PREPARE n(text) AS SELECT pg_notify('n_ways', $1); EXECUTE n('prepared')", "prepared"),
        (2, "BEGIN READ ONLY; SELECT pg_notify('n_ways', 'read only'); COMMIT", "read only"),
        (3, "SELECT pg_notify('n_ways', NULL)", ""),
        (1, "NOTIFY n_ways, 'end'", "end"),
    ];
    for (id, sql, _) in ways {
        a.run(id, sql)?;
    }
    ears.expect(&ways.map(|(_, _, payload)| payload))
}

fn calls_outside_of_queries(a: &Arena) -> Result<()> {
    let (one, mut ears) = (a.on(1)?, Ears::open(a, "n_outside")?);
    one.run(
        "CREATE PROCEDURE n_takes(text) LANGUAGE sql AS ''; PREPARE n_given(text) AS SELECT $1",
    )?;
    one.run("CALL n_takes(pg_notify('n_outside', 'call')::text); NOTIFY n_outside, 'end'")?;
    ears.expect(&["call", "end"])?;
    if a.cluster.kind == Kind::Multimaster {
        let execute = "EXECUTE n_given(pg_notify('n_outside', 'execute')::text)";
        one.run(execute)?;
        let said = one.notices();
        ensure!(matches!(&said[..], [one] if one.contains("on this node only")), "{said:?}");
    }
    Ok(())
}

fn only_what_is_committed_and_once(a: &Arena) -> Result<()> {
    let mut ears = Ears::open(a, "n_once")?;
    a.run(2, "BEGIN; NOTIFY n_once, 'rolled back'; ROLLBACK")?;
    let error = a.on(2)?.refused("SELECT pg_notify('n_once', 'failed'), 1 / 0")?;
    ensure!(error.state == "22012", "{error}");
    a.run(
        2,
        "BEGIN; NOTIFY n_once, '1'; NOTIFY n_once, '2'; NOTIFY n_once, '1';
         SAVEPOINT one; NOTIFY n_once, 'no'; NOTIFY n_once, '2';
         SAVEPOINT two; NOTIFY n_once, 'no, too'; RELEASE two; ROLLBACK TO one;
         NOTIFY n_once, '3'; RELEASE one; SELECT pg_notify('n_once', '3'); COMMIT",
    )?;
    a.run(
        2,
        "DO $$ BEGIN
             FOR i IN 4..6 LOOP
                 BEGIN
                     PERFORM pg_notify('n_once', i::text);
                     IF i = 5 THEN RAISE EXCEPTION 'no'; END IF;
                 EXCEPTION WHEN raise_exception THEN NULL;
                 END;
             END LOOP; END $$",
    )?;
    // Equal ones of two transactions are two.
    a.run(2, "NOTIFY n_once, '6'")?;
    a.run(3, "NOTIFY n_once, 'end'")?;
    ears.expect(&["1", "2", "3", "4", "6", "6", "end"])
}

/// Whoever looks when he hears of a row finds it.
fn heard_when_it_can_be_seen(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE n_seen(id int PRIMARY KEY)")?;
    let ears = Ears::open(a, "n_seen")?;
    let look = |session: &Session, reader: Session| -> Result<()> {
        let mut seen = Vec::new();
        until("all are heard", Duration::from_secs(60), || {
            for (_, payload) in session.notifications() {
                let there = format!("SELECT count(*) FROM n_seen WHERE id = {payload}");
                seen.push((payload, reader.one(&there)?));
            }
            Ok((seen.len() >= 200).then_some(()))
        })?;
        let expected = (1..=200).map(|id: i32| (id.to_string(), "1".to_owned()));
        ensure!(expected.eq(seen.iter().cloned()), "heard, and how many rows were there: {seen:?}");
        Ok(())
    };
    std::thread::scope(|scope| {
        let readers = a.ids().into_iter().map(|id| a.on(id)).collect::<Result<Vec<_>>>()?;
        let look = &look;
        let threads: Vec<_> = ears
            .sessions
            .iter()
            .zip(readers)
            .map(|(session, reader)| scope.spawn(move || look(session, reader)))
            .collect();
        let writer = a.on(1)?;
        for id in 1..=200 {
            writer.run(&format!(
                "BEGIN; NOTIFY n_seen, '{id}'; INSERT INTO n_seen VALUES ({id}); COMMIT"
            ))?;
        }
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a listener"))
    })
}

/// Transactions of all nodes that change one row have an order, and are heard in it everywhere: also when
/// some are so large that they are prepared.
fn in_the_order_of_commits(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nt_order(id int PRIMARY KEY, v int); INSERT INTO nt_order VALUES (1, 0);
         CREATE TABLE n_much(id int, v text, PRIMARY KEY (id, v));
         CREATE FUNCTION n_next(rows int) RETURNS void LANGUAGE plpgsql AS $$
             DECLARE n int;
             BEGIN
                 UPDATE nt_order SET v = v + 1 RETURNING v INTO n;
                 INSERT INTO n_much SELECT n, repeat('x', 100) || g FROM generate_series(1, rows) g;
                 PERFORM pg_notify('nt_order', n::text);
             END $$",
    )?;
    let mut ears = Ears::open(a, "nt_order")?;
    let work = |id: usize| -> Result<()> {
        let session = a.on(id)?.patience(Duration::from_secs(60));
        for round in 0..40 {
            let rows = if (round + id).is_multiple_of(4) { 200 } else { 0 };
            while let Err(error) = session.run(&format!("SELECT n_next({rows})")) {
                ensure!(is_retryable(&error), "{error}");
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = a.ids().into_iter().map(|id| scope.spawn(move || work(id))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a writer"))
    })?;
    a.expect("SELECT v FROM nt_order", "120")?;
    let all: Vec<String> = (1..=120).map(|n| n.to_string()).collect();
    ears.expect(&all.iter().map(String::as_str).collect::<Vec<_>>())
}

fn large_ones_and_schema_changes(a: &Arena) -> Result<()> {
    let mut ears = Ears::open(a, "n_large")?;
    let session = a.on(1)?.patience(Duration::from_secs(180));
    session.run(
        "BEGIN; NOTIFY n_large, 'schema'; CREATE TABLE n_large(id int PRIMARY KEY, v text); COMMIT",
    )?;
    session.run(
        "BEGIN; NOTIFY n_large, 'first';
         INSERT INTO n_large SELECT g, 'some text' FROM generate_series(1, 100000) g;
         SAVEPOINT one; NOTIFY n_large, 'no'; DELETE FROM n_large; ROLLBACK TO one;
         NOTIFY n_large, 'last'; COMMIT",
    )?;
    a.run(2, "BEGIN; DELETE FROM n_large; NOTIFY n_large, 'rolled back'; ROLLBACK")?;
    // As many bytes as need several messages, and more than a small transaction has.
    a.run(
        3,
        "SELECT pg_notify('n_large', lpad(g::text, 7000, '.')) FROM generate_series(1, 20) g",
    )?;
    a.run(2, "NOTIFY n_large, 'end'")?;
    let many = (1..=20).map(|n| format!("{n:.>7000}")).collect::<Vec<_>>();
    let mut expected = vec!["schema", "first", "last"];
    expected.extend(many.iter().map(String::as_str));
    expected.push("end");
    ears.expect(&expected)?;
    a.expect("SELECT count(*) FROM n_large", "100000")
}

/// Node 3 keeps transactions waiting for so long that node 2 prepares them. Then another process ends them there.
fn prepared_while_undecided(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE n_waits(id int PRIMARY KEY)")?;
    let mut ears = Ears::open(a, "n_waits")?;
    // The second one gives up.
    for (id, timeout) in [(1, "60s"), (2, "5s")] {
        let holder = a.by_votes(3)?;
        holder.run("BEGIN; LOCK TABLE n_waits IN SHARE MODE")?;
        let writes = || {
            let session = a.on(1)?.patience(Duration::from_secs(60));
            session.run(&format!("SET statement_timeout = '{timeout}'"))?;
            let insert =
                format!("BEGIN; INSERT INTO n_waits VALUES ({id}); NOTIFY n_waits, '{id}'");
            session.run(&insert)?;
            anyhow::Ok(session.run("COMMIT").map(drop))
        };
        let waits = || {
            until("node 2 has prepared it", Duration::from_secs(15), || {
                let prepared = a.ask(2, "SELECT count(*) FROM pg_prepared_xacts")?;
                Ok((prepared == "1").then_some(()))
            })?;
            if id == 1 {
                holder.run("COMMIT")?;
            }
            anyhow::Ok(())
        };
        let (written, waited) = Arena::both(writes, waits);
        waited?;
        let state = written?.err().map(|error| error.state);
        ensure!(state.as_deref() == (id == 2).then_some("57014"), "transaction {id}: {state:?}");
    }
    a.run(3, "NOTIFY n_waits, 'end'")?;
    ears.expect(&["1", "end"])?;
    a.expect("SELECT id FROM n_waits", "1")
}

/// What every node does by itself is heard once on each.
fn functions_that_run_everywhere(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE n_everywhere(id int PRIMARY KEY);
         CREATE FUNCTION n_everywhere() RETURNS void LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO n_everywhere VALUES (1);
             PERFORM pg_notify('n_everywhere', 'function');
             NOTIFY n_everywhere, 'statement';
         END $$",
    )?;
    let mut ears = Ears::open(a, "n_everywhere")?;
    a.run(2, "SET multimaster.remote_functions = 'n_everywhere'; SELECT n_everywhere()")?;
    a.run(3, "NOTIFY n_everywhere, 'end'")?;
    ears.expect(&["function", "statement", "end"])?;
    a.expect("SELECT count(*) FROM n_everywhere", "1")
}

/// Who listens on a node that was left out must know that it has missed something.
fn ended_where_some_were_missed(a: &Arena) -> Result<()> {
    let three = a.cluster.node(3)?;
    let listener = a.on(3)?;
    listener.run("LISTEN n_missed")?;
    let pid = listener.backend()?;
    three.freeze();
    let sent = until("the others go on", GO_ON_WITHIN, || {
        Ok(a.on(1)?.run("NOTIFY n_missed, 'missed'").is_ok().then_some(()))
    });
    three.thaw();
    sent?;
    all_online(a)?;
    let there = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
    until("the listener's connection is ended", Duration::from_secs(10), || {
        Ok((a.ask(3, &there)? == "0").then_some(()))
    })?;
    let mut ears = Ears::open(a, "n_missed")?;
    a.run(1, "NOTIFY n_missed, 'end'")?;
    ears.expect(&["end"])
}

/// Applications connect as soon as their server has the library.
fn also_who_listened_before_the_cluster(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let trio = Trio::start(a, [&[]; 3])?;
    let listener = trio.on(3)?;
    listener.run("LISTEN n_early")?;
    let there =
        format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {}", listener.backend()?);
    trio.init(&trio.peers())?;
    until("node 3 serves", BACK_WITHIN, || trio.on(3).map(Some))?;
    trio.servers[2].freeze();
    let sent = until("the others go on", GO_ON_WITHIN, || {
        Ok(trio.on(1)?.run("NOTIFY n_early, 'missed'").ok())
    });
    trio.servers[2].thaw();
    sent?;
    until("node 3 serves without the listener", BACK_WITHIN, || {
        Ok((trio.on(3)?.one(&there)? == "0").then_some(()))
    })
}

fn switched_off(a: &Arena) -> Result<()> {
    let mut ears = Ears::open(a, "n_off")?;
    a.run(1, "SET multimaster.notify_all_nodes = off; NOTIFY n_off, 'here'; SELECT pg_notify('n_off', 'here, too')")?;
    let repairs = a.cluster.node(1)?.connect_as(crate::server::DATABASE, "mtm_admin")?;
    repairs.run("NOTIFY n_off, 'for repairs'")?;
    a.run(2, "NOTIFY n_off, 'end'")?;
    let heard = ears.up_to("end")?;
    ensure!(heard[0] == ["here", "here, too", "for repairs", "end"], "node 1 heard {:?}", heard[0]);
    ensure!(heard[1..].iter().all(|heard| heard == &["end"]), "heard {heard:?}");
    Ok(())
}

fn refused_as_on_one_server(a: &Arena) -> Result<()> {
    let mut ears = Ears::open(a, "n_refused")?;
    let long = "x".repeat(8000);
    for (sql, state) in [
        (format!("NOTIFY n_refused, '{long}'"), "22023"),
        (format!("SELECT pg_notify('n_refused', '{long}')"), "22023"),
        ("SELECT pg_notify('', 'x')".to_owned(), "22023"),
        ("SELECT pg_notify(NULL, 'x')".to_owned(), "22023"),
        (format!("SELECT pg_notify('{}', 'x')", &long[..64]), "22023"),
        ("BEGIN; NOTIFY n_refused; PREPARE TRANSACTION 'n_refused'".to_owned(), "0A000"),
        (
            "BEGIN; CREATE ROLE n_nobody; REVOKE EXECUTE ON FUNCTION pg_notify(text, text) FROM PUBLIC;
             SET LOCAL ROLE n_nobody; SELECT pg_notify('n_refused', 'no right')"
                .to_owned(),
            "42501",
        ),
    ] {
        let error = a.on(1)?.refused(&sql)?;
        ensure!(error.state == state, "{}: {error}", &sql[..60.min(sql.len())]);
    }
    a.run(1, &format!("NOTIFY n_refused, '{}'", &long[..7999]))?;
    a.run(1, "NOTIFY n_refused, 'end'")?;
    ears.expect(&[&long[..7999], "end"])
}

/// Each node calls the function, and only what it says on the statement's own counts.
fn no_peer_repeats_those_of_an_index_build(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE n_built AS SELECT 1 AS id;
         CREATE FUNCTION n_tells() RETURNS void LANGUAGE sql AS $$ NOTIFY n_built; SELECT pg_notify('n_built', 'peer') $$;
         CREATE FUNCTION n_built(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('application_name') = 'mtm_admin' THEN PERFORM public.n_tells(); END IF; RETURN $1; END $$",
    )?;
    let mut ears = Ears::open(a, "n_built")?;
    a.run(1, "CREATE INDEX CONCURRENTLY ON n_built(n_built(id))")?;
    a.run(1, "DROP TABLE n_built; NOTIFY n_built, 'end'")?;
    ears.expect(&["end"])
}
