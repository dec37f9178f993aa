//! What users have left in sessions and prepared transactions reaches nobody else on a node that returns, and does not
//! keep it out.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, said_since, stays_out};
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("returning":
    no_session_is_shared,
    locks_of_prepared_readers,
    a_name_of_another_database,
    bounds_within_create_schema,
    another_compression,
    indexes_of_others_stay_in_use,
    no_definers_write_is_left_out,
);

/// Node 3 misses `work`, and is started again.
fn missed(a: &Arena, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let three = a.cluster.node(3)?;
    three.kill()?;
    let done = super::failover::go_on_without(a, 3).and_then(|()| work());
    three.start()?;
    done
}

fn comes_back(a: &Arena) -> Result<()> {
    until("node 3 is online", Duration::from_secs(60), || {
        Ok((a.cluster.status(a.cluster.node(3)?) == "online").then_some(()))
    })?;
    all_are_online(a)
}

/// Only what has called a function costs a process.
fn no_session_is_shared(a: &Arena) -> Result<()> {
    const CALLS: usize = 10;
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "ret_caller")?;
    session.run(
        "CREATE TABLE found(id int PRIMARY KEY, n bigint); CREATE TABLE wide(id int PRIMARY KEY);
         CREATE FUNCTION f(i int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO found SELECT i, count(*) FROM pg_prepared_statements WHERE name LIKE 'ret%';
           EXECUTE format('PREPARE ret_%s AS SELECT 1', i);
           RAISE LOG 'ret_caller is called'; END $$",
    )?;
    a.run(1, "ALTER ROLE ret_caller SET multimaster.remote_functions = 'ret_caller.f'")?;
    let three = a.cluster.node(3)?;
    for (round, workers) in ["DEFAULT", "0"].into_iter().enumerate() {
        a.run(3, &format!("ALTER SYSTEM SET multimaster.recovery_workers = {workers}"))?;
        let from = std::fs::metadata(&three.log)?.len();
        let back = missed(a, || {
            for i in round * CALLS..(round + 1) * CALLS {
                session_of(a, 1, "ret_caller")?.run(&format!("SELECT f({i})"))?;
                session.run(&format!("CREATE VIEW v{i} AS SELECT 1"))?;
                session.run(&format!("ALTER TABLE wide ADD c{i} timestamptz DEFAULT now()"))?;
                session.run("ALTER ROLE CURRENT_USER SET work_mem = '5MB'")?;
            }
            Ok(())
        })
        .and_then(|()| comes_back(a));
        a.run(3, "ALTER SYSTEM RESET multimaster.recovery_workers")?;
        a.run(3, "SELECT pg_reload_conf()")?;
        back?;
        a.expect("SELECT max(n) FROM ret_caller.found", "0")?;
        let calls = said_since(three, from, "LOG:  ret_caller is called")?;
        let ends = said_since(three, from, "goes on in a new process")?;
        ensure!(calls == CALLS && ends == CALLS, "{ends} processes for {calls} calls");
    }
    a.expect("SELECT count(*) FROM ret_caller.found", &(2 * CALLS).to_string())
}

/// On node 3 alone they have read the table: one where it was given, the others through an index's function.
fn locks_of_prepared_readers(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, port) = (owner(a, "ret_reader")?, a.cluster.node(3)?.port);
    session.run(&format!(
        "CREATE TABLE other(id int PRIMARY KEY); INSERT INTO other VALUES (1);
         CREATE FUNCTION reads(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN PERFORM FROM ret_reader.other; END IF; RETURN i; END $$;
         CREATE TABLE t(id int PRIMARY KEY); CREATE INDEX ON t (reads(id))"
    ))?;
    let prepare = |session: &Session, sql: &str, name: &str| {
        session.run(&format!("BEGIN; {sql}; PREPARE TRANSACTION 'user-ret-{name}'"))
    };
    prepare(&session_of(a, 3, "ret_reader")?, "TABLE other", "own")?;
    prepare(&session, "INSERT INTO t VALUES (1)", "applied")?;
    missed(a, || {
        prepare(&session, "INSERT INTO t VALUES (2)", "replayed")?;
        session.run("TRUNCATE other")?;
        session.run("COMMIT PREPARED 'user-ret-own'")?;
        session.run("COMMIT PREPARED 'user-ret-replayed'")?;
        Ok(())
    })?;
    comes_back(a)?;
    session.run("COMMIT PREPARED 'user-ret-applied'")?;
    a.expect("SELECT count(*), (SELECT count(*) FROM ret_reader.other) FROM ret_reader.t", "2,0")
}

/// Names are the server's. The node says who has this one, and returns when it is free.
fn a_name_of_another_database(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "ret_name")?;
    let elsewhere = format!("{} user=ret_name dbname=postgres", a.cluster.node(3)?.conninfo());
    let prepare = "BEGIN; PREPARE TRANSACTION 'user-ret-name'";
    Session::open(&elsewhere)?.run(prepare)?;
    missed(a, || {
        session.run(prepare)?;
        session.run("COMMIT PREPARED 'user-ret-name'")?;
        Ok(())
    })?;
    let says = stays_out(a, 3, &["'user-ret-name' in database \"postgres\""]);
    Session::open(&elsewhere)?.run("ROLLBACK PREPARED 'user-ret-name'")?;
    comes_back(a).and(says)
}

/// A node that returns can refuse nothing, and would keep the bound that it has computed.
fn bounds_within_create_schema(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ret_parted(k int PRIMARY KEY) PARTITION BY LIST (k)")?;
    let create = "CREATE SCHEMA ret_parts CREATE TABLE p PARTITION OF ret_parted FOR VALUES IN";
    let refused = a.on(1)?.refused(&format!("{create} (inet_server_port())"))?;
    ensure!(refused.state == "0A000", "{refused}");
    a.run(1, &format!("{create} (-1, 1, '2')"))?;
    a.expect("SELECT count(*) FROM ret_parts.p", "0")
}

/// The value fits into its index with pglz only, and the node returns with lz4 as its default.
fn another_compression(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster || !a.built_with("--with-lz4")? {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ret_long(id int PRIMARY KEY, v text); CREATE INDEX ON ret_long (v)")?;
    let insert = "INSERT INTO ret_long SELECT 1, string_agg(chr(97 + (hashint4(g) & 3)), '' ORDER BY g) \
                  FROM generate_series(1, 5000) g";
    let refused = a.on(1)?.refused(&format!("SET default_toast_compression = lz4; {insert}"))?;
    ensure!(refused.state == "54000", "{refused}");
    a.run(3, "ALTER SYSTEM SET default_toast_compression = lz4")?;
    let back = missed(a, || a.run(1, insert).map(drop)).and_then(|()| comes_back(a));
    let admin = admin(a, 3)?;
    admin.run("ALTER SYSTEM RESET default_toast_compression")?;
    admin.run("SELECT pg_reload_conf()")?;
    back?;
    a.expect("SELECT length(v) FROM ret_long", "5000")?;
    a.run(1, "DROP TABLE ret_long").map(drop)
}

/// His function fails on node 3, which does without his indexes then. The child is not his.
fn indexes_of_others_stay_in_use(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, port) = (owner(a, "ret_parent")?, a.cluster.node(3)?.port);
    session.run(&format!(
        "CREATE TABLE p(a int PRIMARY KEY); INSERT INTO p VALUES (1);
         CREATE FUNCTION g(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN RAISE 'not here'; END IF; RETURN i; END $$"
    ))?;
    a.run(1, "CREATE TABLE ret_child() INHERITS (ret_parent.p); CREATE UNIQUE INDEX ON ret_child(abs(a))")?;
    missed(a, || Ok(session.run("ALTER TABLE p ADD EXCLUDE ((g(a)) WITH =)").map(drop)?))?;
    comes_back(a)?;
    let is_valid =
        a.expect("SELECT indisvalid FROM pg_index WHERE indrelid = 'ret_child'::regclass", "t");
    a.run(1, "DROP TABLE ret_child, ret_parent.p")?;
    is_valid
}

/// Whoever has given the statement: the function is the table owner's.
fn no_definers_write_is_left_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "ret_bank")?.run(
        "GRANT USAGE ON SCHEMA ret_bank TO PUBLIC; CREATE TABLE used(token int PRIMARY KEY); INSERT INTO used VALUES (1);
         CREATE FUNCTION redeem() RETURNS void SECURITY DEFINER SET search_path = ret_bank LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO used VALUES (1); RAISE LOG 'ret_bank pays'; END $$",
    )?;
    owner(a, "ret_client")?.run(
        "CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE LOG 'ret_client asks';
           BEGIN PERFORM ret_bank.redeem(); EXCEPTION WHEN OTHERS THEN NULL; END; RETURN n; END $$",
    )?;
    let three = a.cluster.node(3)?;
    let from = std::fs::metadata(&three.log)?.len();
    missed(a, || a.run(1, "CREATE INDEX ON ret_client.t (ret_client.f(id))").map(drop))?;
    comes_back(a)?;
    ensure!(said_since(three, from, "LOG:  ret_client asks")? > 0, "it was not called");
    ensure!(said_since(three, from, "LOG:  ret_bank pays")? == 0, "the token was used twice");
    a.run(1, "DROP OWNED BY ret_client, ret_bank").map(drop)
}
