//! Parts that fail inside one node: it leaves with a reason, the others go on, and it comes back
//! when the cause is gone.

use super::arena::Arena;
use super::checks;
use crate::host::{give_to_server, is_root};
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::{promptly, until};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

checks!("failing":
    spill_directory_unwritable,
    prepared_slots_taken,
    place_is_kept_for_what_is_open,
    refusals_of_transactions_do_not_count,
    differing_row,
    row_too_many,
    row_too_many_in_german,
    state_file_unwritable,
    workers_terminated,
    receiver_terminated_within_a_transaction,
    a_worker_ends_before_its_task,
    no_place_for_a_peer,
    receiver_terminated_in_recovery,
    workers_killed,
    log_disk_full,
    cut_off_and_made_anew,
    an_older_reason_shows_no_value,
);

/// What the others may take until they can write again.
const GO_ON_WITHIN: Duration = Duration::from_secs(30);
/// Who may come back is online by itself within this time.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// For so long a short moment is brought about again, until it has been seen.
const SEEN_WITHIN: Duration = Duration::from_secs(180);

pub(super) fn admin(a: &Arena, id: usize) -> Result<Session> {
    Ok(a.cluster.node(id)?.connect_as(DATABASE, "mtm_admin")?)
}

/// A node's status and reason.
fn state(a: &Arena, id: usize) -> Result<(String, String)> {
    let rows = admin(a, id)?.run("SELECT status, reason FROM mtm.status()")?;
    let mut row = rows.into_iter().next().context("one row")?.into_iter();
    let mut next = || row.next().flatten().unwrap_or_default();
    Ok((next(), next()))
}

pub(super) fn all_are_online(a: &Arena) -> Result<()> {
    super::failover::all_online(a)?;
    // The last change of the members may still be under way elsewhere.
    until("all nodes write", BACK_WITHIN, || a.can_write().map(Some))
}

/// Waits until a node stays out by itself and says so with these words.
pub(super) fn stays_out(a: &Arena, id: usize, words: &[&str]) -> Result<()> {
    until(&format!("node {id} says why it stays out"), GO_ON_WITHIN, || {
        let (status, reason) = state(a, id)?;
        ensure!(status == "disabled", "node {id} is {status}: {reason}");
        for word in words {
            ensure!(reason.contains(word), "the reason lacks \"{word}\": {reason}");
        }
        Ok(Some(()))
    })
}

/// Repeats what is refused at first because of another node, as an ordinary client would.
fn in_the_end(a: &Arena, id: usize, sql: &str) -> Result<()> {
    until(&format!("node {id} can: {sql}"), GO_ON_WITHIN, || {
        std::thread::sleep(Duration::from_millis(100));
        a.run(id, sql).map(Some)
    })
    .map(drop)
}

fn generation(a: &Arena, id: usize) -> Result<String> {
    a.ask(id, "SELECT gen_num, gen_members FROM mtm.status()")
}

fn spill_directory_unwritable(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_spill(id int PRIMARY KEY, v text)")?;
    let directory = a.cluster.node(3)?.data.join("base/pgsql_tmp/pgsql_tmp_mtm");
    let permit = |mode| std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode));
    permit(0o500)?;
    let out = in_the_end(
        a,
        1,
        "INSERT INTO x_spill SELECT g, repeat('x', 500) FROM generate_series(1, 10000) g",
    )
    .and_then(|()| stays_out(a, 3, &["pgsql_tmp_mtm", "make room", "since"]));
    let wrote = a.run(2, "INSERT INTO x_spill VALUES (0, 'two')");
    permit(0o700)?;
    out?;
    wrote?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_spill", "10001")
}

/// Every transaction needs a place among the prepared ones, also one that is kept open
/// (specs/adr/0006).
fn prepared_slots_taken(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_slots(id int PRIMARY KEY, v text)")?;
    let session = admin(a, 3)?;
    let most: usize = session.one("SHOW max_prepared_transactions")?.parse()?;
    for i in 0..most {
        let prepare =
            format!("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'user-x-{i}'");
        // The last places may be in use for a moment.
        if session.run(&prepare).is_err() {
            session.run("ROLLBACK")?;
        }
    }
    let out = in_the_end(a, 1, "INSERT INTO x_slots VALUES (1, 'small')")
        .and_then(|()| stays_out(a, 3, &["places for prepared transactions", "pg_prepared_xacts"]));
    for row in session.run("SELECT gid FROM pg_prepared_xacts WHERE gid LIKE 'user-x-%'")? {
        let gid = row.into_iter().flatten().next().context("a name")?;
        session.run(&format!("ROLLBACK PREPARED '{gid}'"))?;
    }
    out?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_slots", "1")
}

/// A node that has promised to commit a transaction, and keeps it open, has a place among the
/// prepared ones for it, whatever users do meanwhile.
fn place_is_kept_for_what_is_open(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_place(id uuid PRIMARY KEY DEFAULT gen_random_uuid())")?;
    let from = std::fs::metadata(&a.cluster.node(3)?.log)?.len();
    let session = admin(a, 3)?;
    let most: usize = session.one("SHOW max_prepared_transactions")?.parse()?;
    let prepare =
        |i| format!("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'user-x-{i}'");
    for i in 1..most {
        session.run(&prepare(i))?;
    }
    // It is open for a fifth of a second, which a busy machine may not show.
    let began = Instant::now();
    let mut tried = Ok(false);
    while matches!(tried, Ok(false)) && began.elapsed() < SEEN_WITHIN {
        // A lock of its row might be kept by the node that does not answer.
        let writer = a.by_votes(1)?;
        // Node 2 does not vote, so node 3 keeps the transaction open until it prepares it.
        a.cluster.node(2)?.freeze();
        tried = std::thread::scope(|scope| {
            let insert = scope.spawn(move || writer.run("INSERT INTO x_place DEFAULT VALUES"));
            let kept = keeps_the_last_place(&session, &prepare(0), || insert.is_finished());
            a.cluster.node(2)?.thaw();
            // Its place may have been taken before it asked for it: then it is refused.
            let _ = insert.join().expect("no panic in a writer");
            kept
        });
        all_are_online(a)?;
    }
    for i in 1..most {
        session.run(&format!("ROLLBACK PREPARED 'user-x-{i}'"))?;
    }
    ensure!(tried?, "node 3 never kept a place for a transaction without preparing it");
    let panics = said_since(a.cluster.node(3)?, from, "PANIC")?;
    ensure!(panics == 0, "node 3 had a PANIC");
    all_are_online(a)?;
    a.same("SELECT count(*) FROM x_place").map(drop)
}

/// Waits until a transaction on `x_place` is open on this node. Whether a user's `prepare` then finds no place, before
/// that transaction is prepared.
fn keeps_the_last_place(on: &Session, prepare: &str, is_over: impl Fn() -> bool) -> Result<bool> {
    const OPEN: &str = "SELECT count(*) FROM pg_locks
         WHERE relation = 'x_place'::regclass AND mode = 'RowExclusiveLock' AND pid IS NOT NULL";
    const PREPARED: &str = "SELECT count(*) FROM pg_prepared_xacts WHERE gid LIKE 'MTM-%'";
    // Not sooner: the user's transaction would take the place, and a node without any leaves.
    let began = until("the transaction has come", GO_ON_WITHIN, || {
        let is_open = on.one(OPEN)? != "0";
        Ok((is_open || is_over() || on.one(PREPARED)? != "0").then_some(is_open))
    })?;
    if !began {
        return Ok(false);
    }
    if on.run(prepare).is_ok() {
        on.run("ROLLBACK PREPARED 'user-x-0'")?;
        return Ok(false);
    }
    on.run("ROLLBACK")?;
    let kept = on.one(PREPARED)? == "0";
    until("it is prepared", GO_ON_WITHIN, || {
        Ok((is_over() || on.one(PREPARED)? != "0").then_some(kept))
    })
}

/// What is wrong with a transaction says nothing about the node that refuses it.
fn refusals_of_transactions_do_not_count(a: &Arena) -> Result<()> {
    let port = a.cluster.node(3)?.port;
    a.run(
        1,
        &format!(
            "CREATE TABLE x_no(id int PRIMARY KEY, n int);
             INSERT INTO x_no SELECT g, 0 FROM generate_series(1, 4) g;
             CREATE FUNCTION x_refuse(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               IF current_setting('port') = '{port}' THEN RAISE EXCEPTION 'not here'; END IF;
               RETURN id; END $$;
             CREATE TABLE x_never(id int PRIMARY KEY);
             CREATE INDEX ON x_never (x_refuse(id))"
        ),
    )?;
    let before = generation(a, 1)?;
    for i in 0..20 {
        let error = a.on(1)?.refused(&format!("INSERT INTO x_never VALUES ({i})"))?;
        ensure!(error.state == "P0001", "{error}");
    }
    let load = |id: usize| -> Result<()> {
        let session = a.by_votes(id)?;
        for i in 0..150 {
            // Refused or not: both are ordinary here.
            let _ = session.run(&format!("UPDATE x_no SET n = n + 1 WHERE id = {}", 1 + i % 4));
        }
        Ok(())
    };
    let load = &load;
    std::thread::scope(|scope| {
        let threads: Vec<_> = a.ids().into_iter().map(|id| scope.spawn(move || load(id))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a writer"))
    })?;
    let after = generation(a, 1)?;
    ensure!(before == after, "the generation changed from {before} to {after}");
    all_are_online(a)
}

/// Somebody deleted a row on one node only.
fn differing_row(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_row(\"I d\" text PRIMARY KEY, n int)")?;
    a.run(1, "INSERT INTO x_row SELECT 'it''s ' || g, 0 FROM generate_series(1, 9) g")?;
    admin(a, 3)?.run("DELETE FROM x_row WHERE \"I d\" = 'it''s 5'")?;
    in_the_end(a, 1, "UPDATE x_row SET n = 7 WHERE \"I d\" = 'it''s 5'")?;
    let words = ["public.x_row", "(\"I d\")", "nodes 1 and 2 have it", "return_to_cluster"];
    stays_out(a, 3, &words)?;
    a.run(2, "UPDATE x_row SET n = 8 WHERE \"I d\" = 'it''s 1'")?;
    // A restart does not make it any better.
    a.cluster.node(3)?.stop()?;
    a.cluster.node(3)?.start()?;
    stays_out(a, 3, &words)?;
    admin(a, 3)?.run("INSERT INTO x_row VALUES ('it''s 5', 0)")?;
    admin(a, 3)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    a.expect("SELECT sum(n), count(*) FROM x_row", "15,9")
}

/// Somebody inserted a row on one node only.
fn row_too_many(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_key(a int, b text, PRIMARY KEY (a, b))")?;
    admin(a, 2)?.run("INSERT INTO x_key VALUES (7, 'o''clock, or so')")?;
    in_the_end(a, 3, "INSERT INTO x_key VALUES (7, 'o''clock, or so')")?;
    stays_out(a, 2, &["public.x_key", "(a, b)", "nodes 1 and 3 do not have it"])?;
    admin(a, 2)?.run("DELETE FROM x_key")?;
    admin(a, 2)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_key", "1")
}

/// What a server says is in its own language. Two unique keys, of which the second is in the way.
fn row_too_many_in_german(a: &Arena) -> Result<()> {
    if !a.built_with("--enable-nls")? {
        return Ok(());
    }
    let two = a.cluster.node(2)?;
    let restart = |environment: &[(&str, &str)]| {
        two.stop()?;
        two.start_with(environment)?;
        all_are_online(a)
    };
    a.run(
        1,
        "CREATE TABLE x_german(id int PRIMARY KEY, a int, \"b )\" text, UNIQUE (a, \"b )\"))",
    )?;
    // Messages in the locale C are English.
    let locales = a.cluster.dir.join("locales");
    std::fs::create_dir_all(&locales)?;
    for name in ["C.utf8", "de_DE.utf8"] {
        let _ = std::os::unix::fs::symlink("/usr/lib/locale/C.utf8", locales.join(name));
    }
    let messages = |locale: &str| two.configure(&[("lc_messages".to_owned(), locale.to_owned())]);
    messages("de_DE.utf8")?;
    restart(&[("LANGUAGE", "de"), ("LOCPATH", &locales.display().to_string())])?;
    let error = admin(a, 2)?.refused("SELECT 1 / 0")?;
    ensure!(error.message == "Division durch Null", "node 2 speaks another language: {error}");
    let from = std::fs::metadata(&two.log)?.len();
    admin(a, 2)?.run("INSERT INTO x_german VALUES (1, 7, '(id)=(1) o''clock')")?;
    in_the_end(a, 3, "INSERT INTO x_german VALUES (2, 7, '(id)=(1) o''clock')")?;
    let out = stays_out(a, 2, &["public.x_german", "(a, \"b )\")", "nodes 1 and 3 do not have it"]);
    admin(a, 2)?.run("DELETE FROM x_german")?;
    admin(a, 2)?.run("SELECT mtm.return_to_cluster()")?;
    messages("C.UTF-8")?;
    restart(&[])?;
    out?;
    let told = said_since(two, from, "(a, \"b )\")=(7, (id)=(1) o'clock)")?;
    ensure!(told > 0, "its log does not say which row it is");
    a.expect("SELECT count(*) FROM x_german", "1")
}

/// What a node may not forget cannot be written: it says so, again and again but not all the time.
fn state_file_unwritable(a: &Arena) -> Result<()> {
    let (two, three) = (a.cluster.node(2)?, a.cluster.node(3)?);
    let directory = three.data.join("multimaster");
    let permit = |mode| std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode));
    let from = std::fs::metadata(&three.log)?.len();
    permit(0o500)?;
    two.stop()?;
    let said = until("node 3 says what it cannot write", GO_ON_WITHIN, || {
        let n = said_since(three, from, "multimaster cannot go on")?;
        Ok((n >= 3).then_some(()))
    });
    let all = said_since(three, from, "multimaster cannot go on")?;
    let named = said_since(three, from, "multimaster/generation")?;
    permit(0o700)?;
    two.start()?;
    said?;
    ensure!(all < 60 && named > 0, "said {all} times, with the file's name {named} times");
    all_are_online(a)
}

/// How often the node has logged these words since its log was `from` bytes long.
pub(super) fn said_since(server: &Server, from: u64, words: &str) -> Result<usize> {
    let bytes = std::fs::read(&server.log)?;
    let text =
        String::from_utf8_lossy(&bytes[usize::try_from(from)?.min(bytes.len())..]).into_owned();
    Ok(text.lines().filter(|line| line.contains(words)).count())
}

const WORKERS: [&str; 7] = [
    "mtm-monitor",
    "mtm-campaigner",
    "mtm-resolver",
    "mtm-health",
    "mtm-dmq-sender",
    "mtm-logrep-receiver",
    "mtm-logrep-receiver-dynworker",
];

/// The process of one of our workers on node 2.
fn worker(a: &Arena, kind: &str) -> Result<i32> {
    if kind.ends_with("dynworker") {
        // Too large for the receiver itself.
        a.run(1, "INSERT INTO x_work SELECT g, repeat('x', 100) FROM generate_series(1, 1000) g; DELETE FROM x_work")?;
    }
    until(&format!("node 2 has a process {kind}"), BACK_WITHIN, || {
        Ok(workers(a, kind)?.first().copied())
    })
}

/// All processes of this kind on node 2.
fn workers(a: &Arena, kind: &str) -> Result<Vec<i32>> {
    let title = format!("postgres: {kind}");
    // The one without a database is not in pg_stat_activity.
    let is_one = |pid: &i32| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let rest = name.strip_prefix(&title);
        rest.is_some_and(|rest| rest.trim_matches([' ', '\0']).chars().all(|c| c.is_ascii_digit()))
    };
    let data = &a.cluster.node(2)?.data;
    Ok(crate::process::of_server(data).into_iter().filter(is_one).collect())
}

fn signal(pids: &[i32], signal: Signal) -> Result<()> {
    pids.iter().try_for_each(|pid| Ok(nix::sys::signal::kill(Pid::from_raw(*pid), signal)?))
}

fn is_gone(pid: i32) -> Result<()> {
    until(&format!("process {pid} is gone"), BACK_WITHIN, || {
        Ok(crate::process::state(pid).is_none().then_some(()))
    })
}

fn workers_terminated(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_work(id int PRIMARY KEY, v text)")?;
    let crashes = |a: &Arena| -> Result<usize> {
        said_since(a.cluster.node(2)?, 0, "all server processes terminated")
    };
    let before = crashes(a)?;
    for kind in WORKERS {
        let pid = worker(a, kind)?;
        signal(&[pid], Signal::SIGTERM)?;
        is_gone(pid)?;
        worker(a, kind)?;
        all_are_online(a).with_context(|| format!("{kind} was terminated"))?;
    }
    ensure!(crashes(a)? == before, "the server was restarted");
    Ok(())
}

/// From version 16 on a rollback looks at the session's replication origin.
fn receiver_terminated_within_a_transaction(a: &Arena) -> Result<()> {
    let indexes = "CREATE INDEX ON x_midway USING gin(v) WITH (fastupdate = off);".repeat(30);
    a.run(1, &format!("CREATE TABLE x_midway(id serial PRIMARY KEY, v tsvector); {indexes}"))?;
    let insert = "INSERT INTO x_midway(v) SELECT string_agg(g::text, ' ')::tsvector
                    FROM generate_series(1, 500) g";
    let end = "SELECT count(pg_terminate_backend(pid, 20000)) FROM pg_stat_activity
                WHERE backend_type = 'mtm-logrep-receiver' AND backend_xid IS NOT NULL";
    let (writer, admin) = (a.on(1)?, admin(a, 2)?);
    let crashes = || said_since(a.cluster.node(2)?, 0, "terminated by signal");
    let before = crashes()?;
    until("the receiver is met at work", GO_ON_WITHIN, || {
        std::thread::scope(|scope| {
            let client = scope.spawn(|| writer.run(insert));
            while !client.is_finished() {
                if !admin.one(end).is_ok_and(|ended| ended == "0") {
                    return Ok(Some(()));
                }
            }
            Ok(None)
        })
    })?;
    all_are_online(a)?;
    ensure!(crashes()? == before, "the server has crashed");
    a.run(1, "DROP TABLE x_midway").map(drop)
}

/// What it was given and never saw somebody must answer: its origin would wait for ever.
fn a_worker_ends_before_its_task(a: &Arena) -> Result<()> {
    const KIND: &str = "mtm-logrep-receiver-dynworker";
    a.run(1, "CREATE TABLE IF NOT EXISTS x_work(id int PRIMARY KEY, v text)")?;
    let looker = admin(a, 2)?;
    let unfinished = || looker.one("SELECT count(*) FROM mtm.unfinished() WHERE origin = 1");
    let all_finished =
        || until("nothing is left", GO_ON_WITHIN, || Ok((unfinished()? == "0").then_some(())));
    let (mut round, mut met) = (0, 0);
    while met < 3 {
        round += 1;
        ensure!(round <= 10, "only {met} workers ended with a task");
        worker(a, KIND)?;
        // Its client was answered before node 2 had committed it.
        all_finished()?;
        let pids = workers(a, KIND)?;
        super::cut::stop_at_rest(a, 2, pids.iter().copied())?;
        let refused = std::thread::scope(|scope| {
            let insert = "SET multimaster.commit_retries = 0;
                INSERT INTO x_work SELECT g, repeat('x', 100) FROM generate_series(1, 999) g";
            let client =
                scope.spawn(|| anyhow::Ok(a.on(1)?.patience(GO_ON_WITHIN).run(insert).err()));
            let given = until("node 2 has been given the transaction", GO_ON_WITHIN, || {
                Ok((client.is_finished() || unfinished()? != "0").then_some(()))
            });
            signal(&pids, Signal::SIGTERM)?;
            signal(&pids, Signal::SIGCONT)?;
            given?;
            client.join().expect("no panic in a client")
        })
        .with_context(|| format!("round {round}"))?;
        pids.into_iter().try_for_each(is_gone)?;
        match refused {
            Some(refused) => {
                ensure!(refused.state == "40001", "{refused}");
                met += 1;
            }
            // They had ended before the receiver chose one.
            None => in_the_end(a, 1, "DELETE FROM x_work")?,
        }
    }
    all_finished()?;
    in_the_end(a, 1, "INSERT INTO x_work VALUES (0, '')")?;
    a.expect("SELECT count(*) FROM x_work", "1")
}

/// A node whose places for connections are all taken reaches a peer that cannot reach it: one of
/// the two is left out, and the others go on, until there is a place again.
fn no_place_for_a_peer(a: &Arena) -> Result<()> {
    const LINES: &str =
        "pg_stat_activity WHERE query LIKE '/* multimaster */ CALL mtm.dmq_receive(1,%'";
    a.run(1, "CREATE TABLE x_refused(id serial PRIMARY KEY)")?;
    let boss = admin(a, 3)?;
    let mut taken = Vec::new();
    let error = loop {
        // Clients would leave room for the nodes.
        match admin(a, 3) {
            Ok(session) => taken.push(session),
            Err(error) => break format!("{error:#}"),
        }
    };
    ensure!(error.contains("too many clients"), "after {} clients: {error}", taken.len());
    promptly(
        "clients have the place of node 1's connection, and node 3 is out",
        BACK_WITHIN,
        || {
            boss.run(&format!("SELECT pg_terminate_backend(pid) FROM {LINES}"))?;
            // Node 1 tries again after 200 ms.
            taken.extend((0..20).filter_map(|_| admin(a, 3).ok()));
            let is_out = admin(a, 1)?.one("SELECT gen_members FROM mtm.status()")? == "{1,2}";
            let is_cut = boss.one(&format!("SELECT count(*) FROM {LINES}"))? == "0";
            Ok((is_out && is_cut && admin(a, 3).is_err()).then_some(()))
        },
    )?;
    for id in [1, 2] {
        in_the_end(a, id, "INSERT INTO x_refused DEFAULT VALUES")?;
    }
    let status = boss.one("SELECT status FROM mtm.status()")?;
    ensure!(status != "online", "node 3 is {status}");
    drop(taken);
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_refused", "2")
}

fn receiver_terminated_in_recovery(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_recover(id int PRIMARY KEY)")?;
    // On a busy machine a recovery can be over between two looks.
    for round in 0..10 {
        if recovers_with_ended_receivers(a, 1500 * round)? > 0 {
            return Ok(());
        }
    }
    anyhow::bail!("recovery was over too soon")
}

/// Node 3 misses 1500 rows behind those that are there, and gets them all. How many receivers were ended meanwhile.
fn recovers_with_ended_receivers(a: &Arena, rows: usize) -> Result<usize> {
    a.cluster.node(3)?.stop()?;
    super::failover::go_on_without(a, 3)?;
    let session = a.on(1)?.patience(GO_ON_WITHIN);
    for i in rows..rows + 1500 {
        session.run(&format!("INSERT INTO x_recover VALUES ({i})"))?;
    }
    a.cluster.node(3)?.start()?;
    let mut ended = 0;
    promptly("node 3 recovers although its receiver is ended", BACK_WITHIN, || {
        let session = admin(a, 3)?;
        if ended < 3 {
            let n: usize = session
                .one(
                    "SELECT count(*) FILTER (WHERE pg_terminate_backend(receiver_pid))
                       FROM mtm.nodes() WHERE receiver_mode = 'recovery'",
                )?
                .parse()?;
            ended += n;
        }
        Ok((session.one("SELECT status FROM mtm.status()")? == "online").then_some(()))
    })?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_recover", &(rows + 1500).to_string())?;
    Ok(ended)
}

fn workers_killed(a: &Arena) -> Result<()> {
    for kind in WORKERS {
        let pid = worker(a, kind)?;
        signal(&[pid], Signal::SIGKILL)?;
        is_gone(pid)?;
        // Not before it is a member again has it work, and so apply workers.
        all_are_online(a).with_context(|| format!("{kind} was killed"))?;
        worker(a, kind).with_context(|| format!("{kind} was killed"))?;
    }
    Ok(())
}

fn command(program: &str, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(program);
    command.args(arguments);
    crate::server::succeed(command, program)
}

/// PostgreSQL panics when its log's disk is full. The others go on, and after there is room again
/// and the server was started, the node is back.
fn log_disk_full(a: &Arena) -> Result<()> {
    if !is_root() {
        super::note("left out: a small disk can be mounted by root only");
        return Ok(());
    }
    let three = a.cluster.node(3)?;
    let (log, small) = (three.data.join("pg_wal"), three.data.with_file_name("small"));
    let (log_text, small_text) = (log.display().to_string(), small.display().to_string());
    a.run(1, "CREATE TABLE x_full(id int PRIMARY KEY, v text)")?;
    three.stop()?;
    std::fs::create_dir_all(&small)?;
    let kept: u64 = std::fs::read_dir(&log)?
        .filter_map(|entry| entry.and_then(|entry| entry.metadata()).ok())
        .map(|segment| segment.len())
        .sum();
    let size = format!("size={}m", (kept >> 20) + 200);
    command("mount", &["-t", "tmpfs", "-o", &size, "tmpfs", &small_text])?;
    give_to_server(&small)?;
    let result = command("cp", &["-a", &format!("{log_text}/."), &format!("{small_text}/")])
        .and_then(|()| command("mv", &[&log_text, &format!("{log_text}.away")]))
        .and_then(|()| Ok(std::os::unix::fs::symlink(&small, &log)?))
        .and_then(|()| full_and_back(a, three, &small));
    three.stop().or_else(|_| three.kill())?;
    if std::fs::symlink_metadata(&log)?.is_symlink() {
        command("rm", &["-f", &log_text])?;
        command("mkdir", &["-m", "700", &log_text])?;
        command("cp", &["-a", &format!("{small_text}/."), &log_text])?;
        give_to_server(&log)?;
        command("rm", &["-rf", &format!("{log_text}.away")])?;
    }
    command("umount", &[&small_text])?;
    three.start()?;
    result?;
    all_are_online(a)?;
    a.same("SELECT count(*), sum(length(v)) FROM x_full")?;
    // It has hundreds of megabytes when the server had many empty segments of WAL: later checks would read
    // them all.
    a.run(1, "DROP TABLE x_full").map(drop)
}

fn full_and_back(a: &Arena, three: &Server, small: &Path) -> Result<()> {
    three.start()?;
    all_are_online(a)?;
    let from = std::fs::metadata(&three.log)?.len();
    let filler = small.join("filler");
    let filled = std::fs::write(&filler, vec![0; 500 << 20]);
    ensure!(filled.is_err(), "the disk is not full");
    let mut written = 0;
    // Empty segments that it has from before are filled first.
    until("node 3 has no place for its log, and the others go on", 4 * BACK_WITHIN, || {
        let insert = format!(
            "INSERT INTO x_full SELECT {written} + g, repeat('x', 500) FROM generate_series(1, 10000) g"
        );
        if a.run(1, &insert).is_ok() {
            written += 10000;
        }
        let panics = said_since(three, from, "PANIC")?;
        Ok((panics > 0 && written >= 60_000).then_some(()))
    })?;
    std::fs::remove_file(&filler)?;
    // What it has missed, and the first reading of that, may need more than was filled.
    command("mount", &["-o", "remount,size=50%", &small.display().to_string()])?;
    // It may be giving up just now.
    until("node 3 runs again", BACK_WITHIN, || {
        three.start()?;
        a.cluster.all_online().map(Some)
    })?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_full", &written.to_string())
}

/// More log than allowed would have to be kept for an absent node. It is cut off, says why, and the
/// cluster is made anew from one node's data, as the manual says.
fn cut_off_and_made_anew(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE x_cut(id int PRIMARY KEY, v text)")?;
    let limit = |id: usize, sql: &str| -> Result<()> {
        admin(a, id)?.run(sql)?;
        admin(a, id)?.run("SELECT pg_reload_conf()").map(drop).map_err(Into::into)
    };
    let three = a.cluster.node(3)?;
    let one = a.cluster.node(1)?;
    let from = std::fs::metadata(&one.log)?.len();
    let kept = |id| -> Result<i64> {
        Ok(a.ask(id, "SELECT max(bytes) / 1048576 FROM mtm.retained_wal")?.parse()?)
    };
    // What earlier checks wrote must be let go first: else more than half of the limit is kept from
    // the beginning, and that is nothing to warn about on the way.
    for id in [1, 2] {
        until(&format!("node {id} keeps little log"), BACK_WITHIN, || {
            admin(a, id)?.run("CHECKPOINT")?;
            Ok((kept(id)? < 48).then_some(()))
        })?;
    }
    three.stop()?;
    let mut most = 0;
    for id in [1, 2] {
        most = most.max(kept(id)? + 64);
    }
    for id in [1, 2] {
        limit(id, &format!("ALTER SYSTEM SET multimaster.max_retained_wal = '{most}MB'"))?;
    }
    let says = |words: &str| {
        until(&format!("node 1 says: {words}"), GO_ON_WITHIN, || {
            Ok((said_since(one, from, words)? > 0).then_some(()))
        })
    };
    let mut written = 0;
    until("node 3 is cut off", BACK_WITHIN, || {
        let insert = format!(
            "INSERT INTO x_cut SELECT {written} + g, repeat('x', 500) FROM generate_series(1, 4000) g"
        );
        a.run(1, &insert)?;
        written += 4000;
        // The node looks once a second, and says only the worst.
        if kept(1).is_ok_and(|kept| kept * 100 >= most * 55) {
            says("50 % of")?;
        }
        let slots = |id| a.ask(id, "SELECT state FROM mtm.retained_wal WHERE id = 3");
        Ok((slots(1)? == "lost" && slots(2)? == "lost").then_some(()))
    })?;
    for words in ["node 3 is absent", "50 % of", "node 3 is cut off"] {
        says(words)?;
    }
    // Where all that was written within seconds, the members' own slots are over the limit until they move.
    until("the log is kept for nodes 1 and 2", BACK_WITHIN, || {
        let states = a.ask(1, "SELECT DISTINCT state FROM mtm.retained_wal WHERE id < 3")?;
        ensure!(states == "kept", "{states}");
        Ok(Some(()))
    })?;
    three.start()?;
    let words =
        ["no longer has the WAL that this node needs", "mtm_slot_3", "mtmctl join --replace 3"];
    stays_out(a, 3, &words)?;
    // Who makes the slot by hand does not make up for what is missing.
    for id in [1, 2] {
        for call in [
            "pg_create_logical_replication_slot('mtm_slot_3', 'multimaster', false, true)",
            &format!("pg_copy_logical_replication_slot('mtm_slot_{}', 'mtm_slot_3')", 3 - id),
        ] {
            let refused = admin(a, id)?.refused(&format!("SELECT {call}"))?;
            ensure!(refused.state == "42939", "{refused}");
        }
    }
    three.stop()?;
    three.start()?;
    stays_out(a, 3, &words)?;
    let refused = admin(a, 3)?.refused("SELECT mtm.return_to_cluster()")?;
    ensure!(refused.state == "55000", "{refused}");
    a.run(2, "INSERT INTO x_cut VALUES (-1, 'the others go on')")?;
    for id in [1, 2] {
        limit(id, "ALTER SYSTEM RESET multimaster.max_retained_wal")?;
    }
    make_anew(a)?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM x_cut", &(written + 1).to_string())
}

/// The steps of docs/operations.md, "A cluster from one node's data".
fn make_anew(a: &Arena) -> Result<()> {
    let one = a.cluster.node(1)?;
    let others = [a.cluster.node(2)?, a.cluster.node(3)?];
    others.iter().try_for_each(|node| node.stop())?;
    until("node 1 is taken out of its cluster", BACK_WITHIN, || {
        let session = admin(a, 1)?;
        ensure!(session.one("SELECT count(*) FROM pg_prepared_xacts")? == "0", "undecided");
        session.run("SELECT mtm.unconfigure_node()")?;
        Ok(Some(()))
    })?;
    admin(a, 1)?.run(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name LIKE 'mtm\\_slot\\_%'",
    )?;
    for node in others {
        std::fs::remove_dir_all(&node.data)?;
        node.clone_from(one, "copy")?;
        std::fs::remove_file(node.data.join("standby.signal"))?;
        node.configure(&[("port".to_owned(), node.port.to_string())])?;
        node.start()?;
    }
    let peers: Vec<String> = others.iter().map(|node| format!("'{}'", node.conninfo())).collect();
    let call =
        format!("SELECT mtm.init_cluster('{}', ARRAY[{}])", one.conninfo(), peers.join(", "));
    one.connect()?.patience(BACK_WITHIN).run(&call)?;
    Ok(())
}

/// Release 1.5 has stored the value with the reason.
fn an_older_reason_shows_no_value(a: &Arena) -> Result<()> {
    let three = a.cluster.node(3)?;
    three.stop()?;
    let stored = "differs\nits data differ from the other nodes': Key (mail)=(ann@example.org) already exists\n";
    std::fs::write(three.data.join("multimaster/stays-out"), stored)?;
    three.start()?;
    stays_out(a, 3, &["its data differ"])?;
    let (_, reason) = state(a, 3)?;
    admin(a, 3)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)?;
    ensure!(!reason.contains("ann@"), "{reason}");
    Ok(())
}
