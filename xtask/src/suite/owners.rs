//! What the cluster asks tables for itself, it asks with the rights of their owners: a function of theirs
//! that runs meanwhile has no more rights on any node than when they call it.

use super::arena::{Arena, flat, is_retryable};
use super::checks;
use super::failing::{admin, all_are_online, stays_out};
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use super::settings::Trio;
use crate::cluster::Kind;
use crate::process::{self, State};
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

checks!("owners":
    suspected_rows,
    duplicates,
    duplicates_behind_policies,
    comparisons,
    comparisons_all_the_time,
    casts_of_others,
    owners_who_may_not_read,
    values_in_errors,
    new_clusters,
    keys_without_an_operator_of_the_server,
    only_replicated_tables_are_asked,
    expressions_that_differ_between_nodes,
    no_answer_is_falsified,
    made_up_duplicates,
    casts_that_are_newer_than_an_index,
    questions_are_not_read_for_a_namesake,
    policies_are_no_part_of_a_question,
    no_connection_is_left_open,
    domains_of_gathered_rows,
    no_domain_is_passed_beside_gathered_rows,
    path_for_gathered_rows,
);

const WITHIN: Duration = Duration::from_secs(60);

/// Functions of the role `own_alice` that log who runs them, and whether they could become somebody else.
const MADE: &str = "CREATE FUNCTION own_who(what text) RETURNS text LANGUAGE plpgsql AS $$
    DECLARE other text := 'nobody else'; BEGIN
        BEGIN SET SESSION AUTHORIZATION DEFAULT; other := current_user; EXCEPTION WHEN OTHERS THEN END;
        BEGIN RESET ROLE; other := current_user; EXCEPTION WHEN OTHERS THEN END;
        RAISE LOG 'own: % runs as %, superuser %, then as %', what, current_user,
            (SELECT rolsuper FROM pg_roles WHERE rolname = current_user), other;
        RETURN what; END $$;
    CREATE FUNCTION own_text(what text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS
        $$ BEGIN PERFORM public.own_who(what); RETURN what; END $$;
    CREATE FUNCTION own_true(what text) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS
        $$ BEGIN PERFORM public.own_who(what); RETURN true; END $$;
    CREATE TYPE own_mood AS ENUM ('well', 'it''s bad');
    CREATE FUNCTION own_cast(own_mood) RETURNS text LANGUAGE plpgsql IMMUTABLE AS
        $$ BEGIN RETURN public.own_who('cast of a type'); END $$;
    CREATE CAST (own_mood AS text) WITH FUNCTION own_cast(own_mood) AS IMPLICIT;
    CREATE FUNCTION own_equals(own_mood, own_mood) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS
        $$ BEGIN PERFORM public.own_who('operator'); RETURN false; END $$;
    CREATE OPERATOR public.= (LEFTARG = own_mood, RIGHTARG = own_mood, FUNCTION = own_equals);
    CREATE DOMAIN own_short AS text CHECK (own_true('check of a domain'));
    CREATE TYPE own_pair AS (a int, b own_short)";

/// A table with all that can run where it is read. `own_table` is its name, `own_key` its key.
const TABLE: &str = "CREATE TABLE own_table(id int, m own_mood, d own_short, l own_short[], v varchar(9), c char(5),
        p own_pair, n int, CHECK (own_true('constraint' || n::text)), PRIMARY KEY (own_key));
    CREATE FUNCTION own_table_row(own_table) RETURNS text LANGUAGE plpgsql IMMUTABLE AS
        $$ BEGIN RETURN public.own_who('cast of a row'); END $$;
    CREATE CAST (own_table AS text) WITH FUNCTION own_table_row(own_table) AS IMPLICIT;
    CREATE INDEX ON own_table(n) WHERE own_true('predicate');
    CREATE INDEX ON own_table(own_text('expression' || n::text));
    CREATE STATISTICS own_table_numbers ON (own_text('statistics' || n::text)), n FROM own_table;
    ALTER TABLE own_table ENABLE ROW LEVEL SECURITY; ALTER TABLE own_table FORCE ROW LEVEL SECURITY;
    CREATE POLICY own_table_some ON own_table USING (id <> 5 OR current_setting('application_name') = 'own_alice');
    INSERT INTO own_table SELECT i, 'it''s bad', 'd''' || i, ARRAY['l'], 'v' || i, 'c', ('(' || i || ',p)')::own_pair, 0
        FROM generate_series(1, 9) i;
    ANALYZE own_table";

/// A session of that role.
fn alice(a: &Arena, id: usize) -> Result<Session> {
    let conninfo = a.cluster.node(id)?.conninfo();
    let conninfo = conninfo.replace(&format!("user={DATABASE}"), "user=own_alice");
    Ok(Session::open(&format!("{conninfo} application_name=own_alice"))?.patience(WITHIN))
}

/// Makes such a table.
fn make(a: &Arena, name: &str, key: &str) -> Result<()> {
    let known = a.ask(1, "SELECT count(*) FROM pg_roles WHERE rolname = 'own_alice'")?;
    if known == "0" {
        a.run(1, "CREATE ROLE own_alice LOGIN; GRANT CREATE ON SCHEMA public TO own_alice")?;
        alice(a, 1)?.run(MADE)?;
    }
    alice(a, 1)?.run(&table(name, key))?;
    Ok(())
}

fn table(name: &str, key: &str) -> String {
    TABLE.replace("own_table", name).replace("own_key", key)
}

/// How long the nodes' logs are.
fn logs(nodes: &[Server]) -> Result<Vec<u64>> {
    nodes.iter().map(|node| Ok(std::fs::metadata(&node.log)?.len())).collect()
}

/// What the nodes have logged since then.
fn logged(nodes: &[Server], since: &[u64]) -> Result<Vec<String>> {
    let read = |(node, from): (&Server, &u64)| {
        let bytes = std::fs::read(&node.log)?;
        let from = usize::try_from(*from)?.min(bytes.len());
        Ok(String::from_utf8_lossy(&bytes[from..]).into_owned())
    };
    nodes.iter().zip(since).map(read).collect()
}

/// Nothing of that role ran with other rights since then, and on each of these nodes something ran.
fn ran_as_owner(nodes: &[Server], since: &[u64], on: &[usize]) -> Result<()> {
    for (node, log) in nodes.iter().zip(logged(nodes, since)?) {
        let ran: Vec<&str> = log.lines().filter(|line| line.contains(" own: ")).collect();
        // In her own session she may become herself.
        let as_alice = ["nobody else", "own_alice"]
            .map(|then| format!("runs as own_alice, superuser f, then as {then}"));
        let is_hers = |line: &str| as_alice.iter().any(|words| line.contains(words));
        let others: Vec<&&str> = ran.iter().filter(|line| !is_hers(line)).collect();
        ensure!(others.is_empty(), "on node {}: {others:?}", node.id);
        ensure!(!on.contains(&node.id) || !ran.is_empty(), "nothing ran on node {}", node.id);
    }
    Ok(())
}

/// Repeats a statement that a node refuses until that node has left.
fn insist(a: &Arena, sql: &str) -> Result<()> {
    let session = alice(a, 1)?;
    until("the others go on", WITHIN, || match session.run(sql) {
        Ok(_) => Ok(Some(())),
        Err(error) => {
            ensure!(is_retryable(&error) || error.state == "23505", "{error}");
            std::thread::sleep(Duration::from_millis(100));
            Ok(None)
        }
    })
}

/// Node 3 says in which table and columns it differs, to everybody, and the values in its log only.
fn told(a: &Arena, since: &[u64], words: &[&str], value: &str) -> Result<()> {
    stays_out(a, 3, words)?;
    let shown = flat(&admin(a, 3)?.run("SELECT reason FROM mtm.status()")?)
        + &flat(&a.run(1, "SELECT problem, advice FROM mtm.health()")?)
        + &flat(&admin(a, 3)?.run("SELECT problem, advice FROM mtm.health()")?);
    ensure!(!shown.contains(value), "everybody can read {value:?}: {shown}");
    let log = logged(&a.cluster.nodes, since)?.remove(2);
    ensure!(log.contains(value), "the log of node 3 does not say {value:?}");
    Ok(())
}

fn come_back(a: &Arena) -> Result<()> {
    admin(a, 3)?.run("SELECT mtm.return_to_cluster()")?;
    all_are_online(a)
}

/// Others are asked for a row that is missing here. It is found by a key of any type.
fn suspected_rows(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SCHEMA own_types; CREATE EXTENSION IF NOT EXISTS citext SCHEMA own_types; ALTER EXTENSION citext SET SCHEMA own_types")?;
    make(a, "own_missing", "id, m, d, l, v, c, p")?;
    a.run(1, "GRANT USAGE ON SCHEMA own_types TO own_alice")?;
    alice(a, 1)?.run(
        "CREATE TABLE own_names(name own_types.citext PRIMARY KEY, n int);
         CREATE INDEX ON own_names(n) WHERE own_true('predicate');
         INSERT INTO own_names VALUES ('Ann@example.org', 0)",
    )?;
    for (table, key, value, change) in [
        (
            "own_missing",
            "(id, m, d, l, v, c, p)",
            "d'5",
            "UPDATE own_missing SET n = 1 WHERE id = 5",
        ),
        ("own_names", "(name)", "Ann@example.org", "UPDATE own_names SET n = 1"),
    ] {
        // As the owner, whom row security lets see what it hides from others.
        let three = admin(a, 3)?;
        three.run(&format!(
            "CREATE TEMP TABLE kept AS SELECT * FROM {table} WHERE {table} IS NOT NULL"
        ))?;
        three.run(&format!("DELETE FROM {table} WHERE n = 0"))?;
        let since = logs(&a.cluster.nodes)?;
        insist(a, change)?;
        told(a, &since, &[&format!("public.{table}"), key, "nodes 1 and 2 have it"], value)?;
        ran_as_owner(&a.cluster.nodes, &since, &[1, 2])?;
        three.run(&format!("INSERT INTO {table} SELECT * FROM kept; DROP TABLE kept"))?;
        come_back(a)?;
        a.same(&format!("SELECT * FROM {table} ORDER BY 1"))?;
    }
    // Other checks look for it there.
    a.run(1, "ALTER EXTENSION citext SET SCHEMA public").map(drop)
}

/// Others are asked for a row that is in the way here, also by an index on an expression.
fn duplicates(a: &Arena) -> Result<()> {
    make(a, "own_double", "id")?;
    alice(a, 1)?.run("CREATE UNIQUE INDEX ON own_double (lower(d), m)")?;
    let row = "INSERT INTO own_double VALUES (20, 'well', 'secret', '{}', 'v', 'c', '(1,p)', 0)";
    admin(a, 3)?.run(row)?;
    let since = logs(&a.cluster.nodes)?;
    insist(a, &row.replace("20", "21"))?;
    told(a, &since, &["own_double", "nodes 1 and 2 do not have it"], "secret")?;
    ran_as_owner(&a.cluster.nodes, &since, &[1, 2, 3])?;
    admin(a, 3)?.run("DELETE FROM own_double WHERE id = 20")?;
    come_back(a)
}

/// The server names no value to whom a policy binds, also in a table without any function.
fn duplicates_behind_policies(a: &Arena) -> Result<()> {
    make(a, "own_beside", "id")?;
    alice(a, 1)?.run(
        "CREATE TABLE own_forced(id int PRIMARY KEY, mail text UNIQUE); CREATE POLICY every ON own_forced USING (true);
         ALTER TABLE own_forced ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    )?;
    admin(a, 3)?.run("INSERT INTO own_forced VALUES (1, 'secret')")?;
    let since = logs(&a.cluster.nodes)?;
    insist(a, "INSERT INTO own_forced VALUES (2, 'secret')")?;
    told(a, &since, &["own_forced", "nodes 1 and 2 do not have it"], "secret")?;
    admin(a, 3)?.run("DELETE FROM own_forced WHERE id = 1")?;
    come_back(a)
}

/// `mtm.compare()` finds what differs, and proposes repairs.
fn comparisons(a: &Arena) -> Result<()> {
    make(a, "own_compared", "id, m")?;
    admin(a, 2)?.run(
        "UPDATE own_compared SET d = 'other' WHERE id = 5; DELETE FROM own_compared WHERE id = 6",
    )?;
    let since = logs(&a.cluster.nodes)?;
    let found = a.ask(3, "SELECT node, problem, repair FROM mtm.compare('own_compared')")?;
    ensure!(found.contains("2,differs on node 2 in d,UPDATE"), "{found}");
    ensure!(found.contains("2,missing on node 2,INSERT"), "no row is missing: {found}");
    ran_as_owner(&a.cluster.nodes, &since, &[1, 2, 3])?;
    // A repair is the administrator's own statement, for which her cast counts: it finds no row by its mood.
    let repair =
        a.ask(1, "SELECT repair FROM mtm.compare('own_compared') WHERE repair ~ '^INSERT'")?;
    admin(a, 2)?.run(&format!("{repair}; UPDATE own_compared SET d = 'd''5' WHERE id = 5"))?;
    let left = a.ask(2, "SELECT * FROM mtm.compare('own_compared')")?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}

/// A type whose name begins like those of the server's own is still somebody's, and so is its cast.
fn casts_of_others(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE SCHEMA regional; CREATE TYPE regional.kind AS ENUM ('a', 'b');
         CREATE FUNCTION regional.shown(regional.kind) RETURNS text LANGUAGE plpgsql AS
             $$ BEGIN RAISE LOG 'own: cast of another role'; RETURN 'a'; END $$;
         CREATE CAST (regional.kind AS text) WITH FUNCTION regional.shown(regional.kind);
         CREATE TABLE own_regional(id int PRIMARY KEY, k regional.kind);
         INSERT INTO own_regional VALUES (1, 'a'), (2, 'a')",
    )?;
    admin(a, 2)?.run(
        "UPDATE own_regional SET k = 'b' WHERE id = 1; DELETE FROM own_regional WHERE id = 2",
    )?;
    let since = logs(&a.cluster.nodes)?;
    let found = a.ask(1, "SELECT problem FROM mtm.compare('own_regional') ORDER BY problem")?;
    ensure!(found == "differs on node 2 in k;missing on node 2", "{found:?}");
    let called = logged(&a.cluster.nodes, &since)?.concat().contains("cast of another role");
    ensure!(!called, "the cast was called");
    a.run(1, "DROP TABLE own_regional; DROP SCHEMA regional CASCADE").map(drop)
}

/// The same, without anybody calling anything.
fn comparisons_all_the_time(a: &Arena) -> Result<()> {
    make(a, "own_watched", "id, d")?;
    let set = |verb: &str, interval: &str, load: &str| -> Result<()> {
        for id in a.ids() {
            a.run(id, &format!("ALTER SYSTEM {verb} multimaster.compare_interval{interval}"))?;
            a.run(id, &format!("ALTER SYSTEM {verb} multimaster.compare_load{load}"))?;
            a.run(id, "SELECT pg_reload_conf()")?;
        }
        Ok(())
    };
    let since = logs(&a.cluster.nodes)?;
    set("SET", " = '1s'", " = 100")?;
    let compared = until("the table is compared on all nodes", 5 * WITHIN, || {
        let ran = logged(&a.cluster.nodes, &since)?
            .iter()
            .all(|log| log.contains("own: predicate runs as"));
        Ok(ran.then_some(()))
    });
    set("RESET", "", "")?;
    compared?;
    ran_as_owner(&a.cluster.nodes, &since, &[1, 2, 3])
}

/// A table's owner may have lost the right to read it, or to use the schema that it is in. What nobody reads
/// with more rights is compared all the same.
fn owners_who_may_not_read(a: &Arena) -> Result<()> {
    make(a, "own_lost", "id")?;
    a.run(
        1,
        "CREATE SCHEMA own_closed; ALTER TABLE own_lost SET SCHEMA own_closed;
         REVOKE ALL ON own_closed.own_lost FROM own_alice",
    )?;
    admin(a, 2)?.run("DELETE FROM own_closed.own_lost WHERE id = 5")?;
    let since = logs(&a.cluster.nodes)?;
    let found = a.ask(1, "SELECT problem FROM mtm.compare('own_closed.own_lost')")?;
    ensure!(found == "missing on node 2", "{found:?}");
    ran_as_owner(&a.cluster.nodes, &since, &[1, 2, 3])?;
    a.run(1, "DROP SCHEMA own_closed CASCADE").map(drop)
}

/// Who may write a table and not read it learns no values from other nodes' errors, as from the server's own.
fn values_in_errors(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE own_writer LOGIN; CREATE TABLE own_read(); GRANT ALL ON own_read TO own_writer")?;
    // Its snapshot does not show the table that follows.
    let early = a.on(1)?;
    early.run(
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SET ROLE own_writer; INSERT INTO own_read SELECT",
    )?;
    a.run(
        1,
        "CREATE TABLE own_errors(id int PRIMARY KEY, v text UNIQUE DEFAULT 'secret');
         INSERT INTO own_errors VALUES (1, 'a');
         GRANT INSERT, UPDATE ON own_errors TO own_writer",
    )?;
    admin(a, 3)?.run(
        "INSERT INTO own_errors VALUES (9, 'secret'); UPDATE own_errors SET id = 5 WHERE id = 1",
    )?;
    let error = early.refused("INSERT INTO own_errors(id) VALUES (2); COMMIT")?;
    ensure!(error.state == "23505" && !error.detail.contains("secret"), "{error:?}");
    for (role, reads) in [("own_writer", false), ("mtm", true)] {
        let session = a.on(1)?;
        session.run(&format!("SET multimaster.statement_retries = 0; SET ROLE {role}"))?;
        for (sql, state, value) in [
            ("INSERT INTO own_errors(id) VALUES (2)", "23505", "(secret)"),
            ("UPDATE own_errors SET v = 'b'", "40001", "(1)"),
        ] {
            let error = session.refused(sql)?;
            ensure!(error.state == state, "{role}: {error}");
            let text = format!("{error} {}", error.detail);
            ensure!(text.contains(value) == reads, "{role}: {text}");
        }
    }
    admin(a, 3)?.run("DELETE FROM own_errors WHERE id = 9; UPDATE own_errors SET id = 1")?;
    a.run(1, "DROP TABLE own_errors, own_read; DROP ROLE own_writer").map(drop)
}

/// Databases that are to become a cluster are compared as well.
fn new_clusters(a: &Arena) -> Result<()> {
    let trio = Trio::start(a, [&[], &[], &[]])?;
    for id in 1..=3 {
        let session = trio.on(id)?;
        session.run("CREATE TABLE own_local(); SECURITY LABEL FOR multimaster ON TABLE own_local IS 'local'")?;
        session.run("CREATE ROLE own_alice; GRANT CREATE ON SCHEMA public TO own_alice")?;
        session.run(&format!(
            "SET application_name = own_alice; SET ROLE own_alice; {MADE}; {}",
            table("own_before", "id")
        ))?;
    }
    let since = logs(&trio.servers)?;
    trio.works()?;
    ran_as_owner(&trio.servers, &since, &[1, 2, 3])
}

/// Repairs have only `pg_catalog` on their path.
fn keys_without_an_operator_of_the_server(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE SCHEMA own_k; SET search_path = own_k, public; CREATE EXTENSION IF NOT EXISTS ltree;
         CREATE TYPE pair AS (a int, b text); CREATE TYPE e AS ENUM ('x'); CREATE DOMAIN d AS e;
         CREATE TABLE t(k ltree, p pair, d d, v int, PRIMARY KEY (k, p, d));
         INSERT INTO t VALUES ('a.b', '(1,%)', 'x', 1), ('a.c', '(,)', 'x', 2)",
    )?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    admin.run("UPDATE own_k.t SET k = 'z' WHERE v = 2; UPDATE own_k.t SET v = 0")?;
    let repaired = admin.run("SELECT mtm.repair_rows('own_k.t')");
    let same = a.expect("SELECT k, v FROM own_k.t ORDER BY v", "a.b,1;a.c,2");
    a.run(1, "DROP SCHEMA own_k CASCADE")?;
    repaired?;
    same
}

/// A node asks for a suspected row a second later, by its table's name. A view of that name would be read past forced
/// policies, and rows of one node alone would make that one leave.
fn only_replicated_tables_are_asked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE SCHEMA own_q; SET search_path = own_q; CREATE TABLE common(id int PRIMARY KEY); CREATE VIEW shown AS SELECT 1;
         CREATE UNLOGGED TABLE unlogged(id int); CREATE TABLE local(id int); SELECT mtm.make_table_local('own_q.local')",
    )?;
    let node = admin(a, 2)?;
    let asks = |name: &str| {
        let message = format!(r"\000r\000own_q.{name}\000SELECT count(*) FROM ONLY own_q.{name}");
        node.run(&format!("SELECT mtm.open_query('{message}')")).err().map(|error| error.state)
    };
    let states =
        ["common", "shown", "unlogged", "local"].map(|name| asks(name).unwrap_or_default());
    a.run(1, "DROP SCHEMA own_q CASCADE")?;
    ensure!(states == ["", "42P01", "42P01", "42P01"], "{states:?}");
    Ok(())
}

/// Node 3 refuses each of these statements as a duplicate, for longer than it would need to leave.
fn three_refuses_and_stays(a: &Arena, session: &Session, statements: &[String]) -> Result<()> {
    let refuses = || {
        for statement in statements.iter().cycle().take(40) {
            let refused = session.refused(&format!("SELECT pg_sleep(0.1); {statement}"))?;
            ensure!(refused.state == "23505", "{refused}");
        }
        Ok(())
    };
    let refused = refuses();
    let status = flat(&admin(a, 3)?.run("SELECT status, reason FROM mtm.status()")?);
    ensure!(status.starts_with("online"), "node 3 is {status}");
    refused
}

/// The hash of a right is made of the numbers of roles. All nodes have the row that is in the way on one.
fn expressions_that_differ_between_nodes(a: &Arena) -> Result<()> {
    const RIGHT: &str = "'own_hash=r/own_hash'::aclitem";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // Anything local moves a node's OIDs on.
    a.run(3, "SELECT lo_unlink(lo_create(0)); CREATE TEMP TABLE x(a serial, b serial, c text)")?;
    let session = owner(a, "own_hash")?;
    session.run(&format!(
        "CREATE TABLE stored(n int, a aclitem); CREATE UNIQUE INDEX ON stored((coalesce(n, hash_aclitem(a))));
         CREATE TABLE constant(n int); CREATE UNIQUE INDEX ON constant((coalesce(n, hash_aclitem({RIGHT}))));
         INSERT INTO stored VALUES (NULL, {RIGHT}); INSERT INTO constant VALUES (NULL)"
    ))?;
    let hash = a.ask(3, &format!("SELECT hash_aclitem({RIGHT})"))?;
    let inserts =
        ["stored", "constant"].map(|table| format!("INSERT INTO {table} VALUES ({hash})"));
    three_refuses_and_stays(a, &session, &inserts)?;
    Ok(session.run("DROP TABLE stored, constant").map(drop)?)
}

/// The owner of a table `t`. Where a query on it is planned on node 3, values are written otherwise from then on.
fn owner_who_sets(a: &Arena, role: &str) -> Result<Session> {
    let (session, port) = (owner(a, role)?, a.cluster.node(3)?.port);
    session.run(&format!(
        "CREATE FUNCTION sets() RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN
             PERFORM set_config('bytea_output', 'escape', false), set_config('extra_float_digits', '-15', false);
           END IF; RETURN true; END $$;
         CREATE TABLE t(id int PRIMARY KEY, k bytea UNIQUE, v float8); CREATE INDEX ON t(id) WHERE sets();
         INSERT INTO t VALUES (1, 'a', 1.25)"
    ))?;
    Ok(session)
}

/// Neither is a difference made up, nor is one hidden.
fn no_answer_is_falsified(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner_who_sets(a, "own_sets")?;
    let compare = || a.ask(1, "SELECT problem FROM mtm.compare('own_sets.t')");
    let equal = compare()?;
    session.run("UPDATE t SET v = 1")?;
    admin(a, 3)?.run("UPDATE own_sets.t SET v = 1.25")?;
    let unequal = compare()?;
    session.run("DROP TABLE t")?;
    ensure!(equal.is_empty() && unequal == "differs on node 3 in v", "{equal:?}, then {unequal:?}");
    Ok(())
}

/// A function raises what the server would, for a row that all nodes have.
fn made_up_duplicates(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, port) = (owner_who_sets(a, "own_raises")?, a.cluster.node(3)?.port);
    session.run(&format!(
        r"CREATE FUNCTION raises(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = '{port}' AND id > 1 THEN
             RAISE unique_violation USING DETAIL = 'Key (k)=(\x61) already exists.';
           END IF; RETURN id; END $$;
         CREATE INDEX ON t(raises(id))"
    ))?;
    three_refuses_and_stays(a, &session, &["INSERT INTO t VALUES (2)".to_owned()])?;
    Ok(session.run("DROP TABLE t").map(drop)?)
}

/// The expression is asked as a text, which would find the cast. That would run as the table's owner.
fn casts_that_are_newer_than_an_index(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "own_caster")?;
    session.run("CREATE DOMAIN tag AS text")?;
    a.run(
        1,
        "CREATE TABLE own_tags(id int PRIMARY KEY, tags own_caster.tag[]);
         CREATE UNIQUE INDEX ON own_tags((tags::text[]));
         CREATE TABLE own_tag(id int PRIMARY KEY, tag own_caster.tag);
         CREATE UNIQUE INDEX ON own_tag((array_fill(tag, '{1}')::text[]))",
    )?;
    session.run(
        "CREATE FUNCTION texts(tag[]) RETURNS text[] LANGUAGE plpgsql
           AS $$ BEGIN RAISE LOG 'own: a cast runs as %', current_user; RETURN '{}'; END $$;
         CREATE CAST (tag[] AS text[]) WITH FUNCTION texts(tag[])",
    )?;
    admin(a, 3)?
        .run("INSERT INTO own_tags VALUES (1, '{a}'); INSERT INTO own_tag VALUES (1, '{a}')")?;
    let since = logs(&a.cluster.nodes)?;
    for table in ["own_tags", "own_tag"] {
        three_refuses_and_stays(
            a,
            &a.on(1)?,
            &[format!("INSERT INTO {table} VALUES (2, '{{a}}')")],
        )?;
    }
    a.run(1, "DROP TABLE own_tags, own_tag")?;
    ran_as_owner(&a.cluster.nodes, &since, &[])
}

/// Runs `work` while the process of node 3 that looks into suspected rows stands still, in its sleep.
fn before_three_looks(a: &Arena, work: impl FnOnce() -> Result<()>) -> Result<()> {
    const HEALTH: &str = "FROM pg_stat_activity WHERE backend_type = 'mtm-health'";
    let session = admin(a, 3)?;
    let pid = Pid::from_raw(session.one(&format!("SELECT pid {HEALTH}"))?.parse()?);
    let stopped = until("it stands in its sleep", WITHIN, || {
        kill(pid, Signal::SIGSTOP)?;
        if process::state(pid.as_raw()) != Some(State::Frozen) {
            return Ok(None);
        }
        if session.one(&format!("SELECT count(*) {HEALTH} AND wait_event_type = 'Extension'"))?
            == "1"
        {
            return Ok(Some(()));
        }
        kill(pid, Signal::SIGCONT)?;
        Ok(None)
    });
    let done = stopped.and_then(|()| work());
    kill(pid, Signal::SIGCONT)?;
    done
}

/// Node 3 is made to differ in `own_a.t`, and refuses a statement for that. By the time of its question a superuser's table
/// has the name: it must give up with these words, before a function logs that it runs as him.
fn asks_a_namesake(a: &Arena, differs: &str, refused: &str, words: &str) -> Result<()> {
    admin(a, 3)?.run(differs)?;
    let since = logs(&a.cluster.nodes)?;
    before_three_looks(a, || {
        let session = session_of(a, 1, "own_swaps")?;
        session.run("SET multimaster.statement_retries = 0")?;
        for _ in 0..4 {
            session.refused(refused)?;
        }
        a.run(1, "ALTER SCHEMA own_a RENAME TO own_c; ALTER SCHEMA own_b RENAME TO own_a").map(drop)
    })?;
    let has_run = until("node 3 has asked", WITHIN, || {
        let log = logged(&a.cluster.nodes, &since)?.concat();
        let has_run = log.contains(&format!("own namesake: as {DATABASE}"));
        Ok((has_run || log.contains(words)).then_some(has_run))
    });
    a.run(1, "DROP SCHEMA own_a, own_c CASCADE")?;
    ensure!(!has_run?, "{refused}: his function has run as a superuser");
    Ok(())
}

/// The parser would add his cast to a condition; the planner would compute the key of his other table.
fn questions_are_not_read_for_a_namesake(a: &Arena) -> Result<()> {
    const SCHEMAS: &str = "CREATE SCHEMA own_a AUTHORIZATION own_swaps; CREATE SCHEMA own_b;
        CREATE TABLE own_b.t(id own_swaps.e PRIMARY KEY, v int); INSERT INTO own_b.t VALUES ('x')";
    const HIS: &str = "CREATE TABLE own_a.t(id int PRIMARY KEY, v int)";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "own_swaps")?;
    session.run(
        "CREATE TYPE e AS ENUM ('x');
         CREATE FUNCTION f(e) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RAISE LOG 'own namesake: as %', current_user; RETURN 0; END $$;
         CREATE FUNCTION g(e) RETURNS json RETURN to_json(f($1));
         CREATE CAST (e AS int) WITH FUNCTION f AS IMPLICIT; CREATE CAST (e AS json) WITH FUNCTION g;
         CREATE CAST (e AS jsonb) WITH FUNCTION to_jsonb AS IMPLICIT",
    )?;
    for key in ["id int", "id jsonb", "to_jsonb jsonb"] {
        a.run(1, SCHEMAS)?;
        session
            .run(&format!("{}; INSERT INTO own_a.t VALUES ('1')", HIS.replace("id int", key)))?;
        asks_a_namesake(
            a,
            "DELETE FROM own_a.t",
            "UPDATE own_a.t SET v = 1",
            "has other columns now",
        )?;
    }

    a.run(1, SCHEMAS)?;
    session.run(&format!(
        "{HIS}; CREATE TABLE p(id int) PARTITION BY HASH ((id + f('x')));
         CREATE UNIQUE INDEX ON own_a.t((v + satisfies_hash_partition(('{{p}}'::regclass[])[1], 1, 0, 1)::int))"
    ))?;
    let insert = |id: i32| format!("INSERT INTO own_a.t VALUES ({id}, 1)");
    asks_a_namesake(a, &insert(1), &insert(2), "is another one now")?;
    Ok(session.run("DROP TABLE p; DROP TYPE e CASCADE").map(drop)?)
}

/// Not even of one that his own statement asks.
fn policies_are_no_part_of_a_question(a: &Arena) -> Result<()> {
    let session = owner(a, "own_forced")?;
    session.run(
        "CREATE FUNCTION ok(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN true; END';
         CREATE TABLE allowed(id int); CREATE UNLOGGED TABLE u(id int PRIMARY KEY); INSERT INTO u VALUES (1);
         ALTER TABLE u ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY p ON u USING (ok(id) AND id IN (TABLE allowed))",
    )?;
    session.run("ALTER TABLE u SET LOGGED")?;
    a.expect("TABLE own_forced.u", "1")
}

/// The functions of the next table's owner could use it.
fn no_connection_is_left_open(a: &Arena) -> Result<()> {
    let to = a.cluster.node(1)?.conninfo();
    a.run(
        1,
        &format!(
            "CREATE SCHEMA own_links; CREATE EXTENSION IF NOT EXISTS dblink;
             CREATE FUNCTION own_links.asks(keeps bool) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = public
             AS $f$ BEGIN
               IF keeps THEN PERFORM dblink_connect($${to}$$); END IF;
               RETURN n FROM dblink($${to}$$, 'SELECT 1') AS t(n int); END $f$;
             CREATE TABLE own_links.t(keeps bool PRIMARY KEY); CREATE INDEX ON own_links.t(own_links.asks(keeps))"
        ),
    )?;
    a.run(1, "INSERT INTO own_links.t VALUES (false)")?;
    let error = a.on(1)?.refused("INSERT INTO own_links.t VALUES (true)")?;
    ensure!(error.state == "42501" && error.to_string().contains("dblink"), "{error}");
    a.run(1, "DROP SCHEMA own_links CASCADE; DROP EXTENSION dblink").map(drop)
}

/// One server checks nothing for SET LOGGED, and before it only what was changed.
fn domains_of_gathered_rows(a: &Arena) -> Result<()> {
    let session = owner(a, "own_checker")?;
    session.run(
        "CREATE FUNCTION his() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
           IF current_user <> 'own_checker' THEN RAISE 'runs as %', current_user; END IF; RETURN true; END $$;
         CREATE DOMAIN checked AS int CHECK (his()); CREATE DOMAIN small AS int CHECK (VALUE < 5)",
    )?;
    for (change, state) in [
        ("SET (fillfactor = 50)", None),
        ("ADD CHECK (n > 0)", None),
        ("ALTER n TYPE bigint", None),
        ("ADD CHECK (n < 5)", Some("23514")),
        ("ALTER n TYPE own_checker.small", Some("23514")),
        ("ALTER empty SET NOT NULL", Some("23502")),
    ] {
        a.run(
            1,
            "CREATE UNLOGGED TABLE own_gathered(v own_checker.checked, n int, empty int);
             GRANT INSERT ON own_gathered TO own_checker",
        )?;
        session.run("INSERT INTO public.own_gathered VALUES (1, 7)")?;
        let both =
            format!("ALTER TABLE own_gathered {change}; ALTER TABLE own_gathered SET LOGGED");
        let error = a.on(2)?.run(&both).err();
        ensure!(error.as_ref().map(|error| &error.state[..]) == state, "{change}: {error:?}");
        if error.is_none() {
            a.expect("SELECT v, n FROM own_gathered", "1,7")?;
        }
        a.run(1, "DROP TABLE own_gathered")?;
    }
    Ok(())
}

/// The domains of unchanged columns are not checked there. That must not hold for what his own domain's check writes.
fn no_domain_is_passed_beside_gathered_rows(a: &Arena) -> Result<()> {
    let session = owner(a, "own_passer")?;
    a.run(
        1,
        "CREATE DOMAIN own_positive AS int CHECK (VALUE > 0);
         CREATE TABLE own_paid(n own_positive); GRANT INSERT ON own_paid TO own_passer",
    )?;
    session.run(
        "CREATE FUNCTION pays() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
           EXECUTE 'INSERT INTO public.own_paid VALUES (-1)'; RETURN true; EXCEPTION WHEN OTHERS THEN RETURN true; END $$;
         CREATE DOMAIN his AS int CHECK (pays()); CREATE UNLOGGED TABLE t(a public.own_positive, b int)",
    )?;
    a.run(2, "INSERT INTO own_passer.t VALUES (1, 2)")?;
    session.run("ALTER TABLE t ALTER b TYPE his; ALTER TABLE t SET LOGGED")?;
    a.expect("SELECT a, b, (SELECT count(*) FROM own_paid) FROM own_passer.t", "1,2,0")?;
    // Nor is a value checked as his session would round it.
    session.run(
        "CREATE DOMAIN share AS float8 CHECK (VALUE <= 1); CREATE UNLOGGED TABLE u(v numeric)",
    )?;
    a.run(2, "INSERT INTO own_passer.u VALUES (1.4)")?;
    let error = session.refused("BEGIN; SET extra_float_digits = -15; ALTER TABLE u ALTER v TYPE share; ALTER TABLE u SET LOGGED")?;
    ensure!(error.state == "23514", "{error}");
    a.run(1, "DROP TABLE own_paid, own_passer.t, own_passer.u").map(drop)
}

/// From 17 on a server builds indexes with a path of its own. Rows of other nodes get the same as those of this one.
fn path_for_gathered_rows(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION own_path(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
           AS $$ BEGIN RAISE LOG 'own path is %', current_setting('search_path'); RETURN $1; END $$;
         CREATE UNLOGGED TABLE own_pathed(id int PRIMARY KEY); CREATE INDEX ON own_pathed(own_path(id));
         INSERT INTO own_pathed VALUES (1)",
    )?;
    let since = logs(&a.cluster.nodes)?;
    // A check keeps the session's.
    a.run(
        2,
        "ALTER TABLE own_pathed ADD CHECK (to_regclass('own_pathed') IS NOT NULL); ALTER TABLE own_pathed SET LOGGED",
    )?;
    let log = logged(&a.cluster.nodes, &since)?.remove(1);
    let paths: Vec<_> =
        log.lines().filter_map(|line| Some(line.split_once("own path is ")?.1)).collect();
    ensure!(paths.len() > 1 && paths.iter().all(|path| *path == paths[0]), "{paths:?}");
    a.run(1, "DROP TABLE own_pathed").map(drop)
}
