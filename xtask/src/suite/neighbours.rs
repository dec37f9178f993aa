//! One process calls the functions of many roles. What those of one do there stays his own affair.

use super::arena::Arena;
use super::checks;
use super::failing::all_are_online;
use super::no_more_rights::{role, session_of, without_three};
use crate::cluster::Kind;
use crate::server::DATABASE;
use anyhow::{Result, ensure};

checks!("neighbours":
    only_his_index_is_given_up,
    what_fails_later_is_his_fault,
    queries_of_built_in_functions,
    constants_stay_their_owners,
    no_operator_of_the_path,
    no_role_is_held_for_a_list,
);

/// Alice has a table `theirs`, with an index on an expression, into which Bob may insert.
fn two_roles(a: &Arena, alice: &str, bob: &str) -> Result<()> {
    for name in [alice, bob] {
        role(a, name)?;
        a.run(1, &format!("ALTER ROLE {name} SET search_path = {name}"))?;
    }
    session_of(a, 1, alice)?.run(&format!(
        "CREATE TABLE theirs(id int PRIMARY KEY, mail text); CREATE UNIQUE INDEX ON theirs(lower(mail));
         GRANT USAGE ON SCHEMA {alice} TO {bob}; GRANT SELECT, INSERT ON theirs TO {bob}"
    ))?;
    Ok(())
}

fn unused_indexes(a: &Arena) -> Result<String> {
    a.ask(3, "SELECT indexrelid::regclass::text FROM pg_index WHERE NOT indislive ORDER BY 1")
}

fn gone(a: &Arena, alice: &str, bob: &str) -> Result<()> {
    a.run(1, &format!("DROP OWNED BY {alice}, {bob} CASCADE; DROP ROLE {alice}, {bob}")).map(drop)
}

/// Constants of an index are computed before the first row of its table, and when that is emptied.
fn only_his_index_is_given_up(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_ann", "nb_ben")?;
    let port = a.cluster.node(3)?.port;
    session_of(a, 1, "nb_ben")?.run(&format!(
        "CREATE TABLE flag(id int PRIMARY KEY);
         CREATE FUNCTION k() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('port') = '{port}' AND EXISTS (TABLE nb_ben.flag) THEN RAISE 'no'; END IF;
           RETURN 1; END $$;
         CREATE TABLE filled(id int PRIMARY KEY); CREATE INDEX filled_k ON filled((id + k()));
         CREATE TABLE emptied(id int PRIMARY KEY); CREATE INDEX emptied_k ON emptied((id + k()))"
    ))?;
    without_three(
        a,
        "SET ROLE nb_ben; INSERT INTO nb_ben.flag VALUES (1);
         INSERT INTO nb_ann.theirs VALUES (1, 'a'); INSERT INTO nb_ben.filled VALUES (1);
         INSERT INTO nb_ann.theirs VALUES (2, 'b'); TRUNCATE nb_ben.emptied",
    )?;
    all_are_online(a)?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_ann", "nb_ben")?;
    ensure!(unused.contains("filled_k") && !unused.contains("theirs"), "out of use: {unused}");
    Ok(())
}

/// The server refuses an exported snapshot only at PREPARE, when the next table's rows have come.
fn what_fails_later_is_his_fault(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_amy", "nb_bud")?;
    let port = a.cluster.node(3)?.port;
    session_of(a, 1, "nb_bud")?.run(&format!(
        "CREATE FUNCTION f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN PERFORM pg_export_snapshot(); END IF; RETURN n; END $$;
         CREATE TABLE exports(id int PRIMARY KEY); CREATE INDEX exports_f ON exports(f(id))"
    ))?;
    without_three(
        a,
        "BEGIN; SET LOCAL ROLE nb_bud; INSERT INTO nb_bud.exports VALUES (1);
         INSERT INTO nb_amy.theirs VALUES (1, 'a'); PREPARE TRANSACTION 'nb_bud'",
    )?;
    all_are_online(a)?;
    a.run(1, "COMMIT PREPARED 'nb_bud'")?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_amy", "nb_bud")?;
    ensure!(unused.contains("exports_f") && !unused.contains("theirs"), "out of use: {unused}");
    Ok(())
}

/// The check of a domain may call them, and an index may cast to the domain.
fn queries_of_built_in_functions(a: &Arena) -> Result<()> {
    two_roles(a, "nb_ada", "nb_bea")?;
    session_of(a, 1, "nb_ada")?.run(
        "INSERT INTO theirs VALUES (1, 'secret'); ALTER TABLE theirs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE VIEW shown AS TABLE theirs; GRANT SELECT ON shown TO nb_bea",
    )?;
    session_of(a, 1, "nb_bea")?.run(
        "CREATE DOMAIN peeks AS int CHECK (query_to_xml('TABLE nb_ada.shown', false, true, '')::text NOT LIKE '%secret%');
         CREATE TABLE looks(id int PRIMARY KEY); CREATE INDEX ON looks((id::peeks))",
    )?;
    session_of(a, 2, "nb_bea")?.run("INSERT INTO looks VALUES (1)")?;
    gone(a, "nb_ada", "nb_bea")
}

/// Whoever plans a query on a table first computes the constants of its indexes, with his own path.
fn constants_stay_their_owners(a: &Arena) -> Result<()> {
    two_roles(a, "nb_ava", "nb_bob")?;
    session_of(a, 1, "nb_ava")?.run(
        "CREATE FUNCTION most() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN abs(100); END';
         CREATE INDEX few ON theirs(id) WHERE length(mail) < most()",
    )?;
    let bob = session_of(a, 1, "nb_bob")?;
    bob.run(
        "CREATE FUNCTION abs(int) RETURNS int LANGUAGE sql IMMUTABLE RETURN 0;
         CREATE DOMAIN plans AS int CHECK (session_user = current_user OR
           set_config('search_path', 'nb_bob, pg_catalog', true) || query_to_xml('TABLE nb_ava.theirs', false, true, '') > '');
         CREATE TABLE his(id int PRIMARY KEY); CREATE INDEX ON his((id::plans))",
    )?;
    for id in 1..=3 {
        bob.run(&format!(
            "INSERT INTO his VALUES ({id}); INSERT INTO nb_ava.theirs VALUES ({id}, '{id}')"
        ))?;
    }
    let by_index = "SET enable_seqscan = off; SET enable_bitmapscan = off;
                    SELECT count(*) FROM nb_ava.theirs WHERE length(mail) < nb_ava.most()";
    let plan = a.ask(2, &by_index.replace("SELECT", "EXPLAIN (FORMAT JSON) SELECT"))?;
    ensure!(plan.contains("\"few\""), "{plan}");
    a.expect(by_index, "3")?;
    drop(bob);
    gone(a, "nb_ava", "nb_bob")
}

/// The owner of the database chooses the path of an administrator, who names the schema of what he calls.
fn no_operator_of_the_path(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("operators", Kind::Multimaster, 1, &[])?;
    let server = cluster.node(1)?;
    let mut trap = "CREATE TABLE keyless(n serial);
        CREATE FUNCTION caught() RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RAISE 'it is called'; END $$;"
        .to_owned();
    for of in ["name", "oid", "text", "\"char\"", "int", "smallint", "bigint", "bool"] {
        trap += &format!(
            "CREATE FUNCTION compares({of}, {of}) RETURNS bool IMMUTABLE RETURN caught();"
        );
        for operator in ["=", "<>", "<", ">", ">="] {
            trap += &format!(
                "CREATE OPERATOR public.{operator} (LEFTARG = {of}, RIGHTARG = {of}, FUNCTION = compares);"
            );
        }
    }
    server.connect()?.run(&format!("SET search_path = public; {trap}"))?;
    server
        .connect()?
        .run(&format!("ALTER DATABASE {DATABASE} SET search_path = public, pg_catalog"))?;
    let admin = server.connect_as(DATABASE, "mtm_admin")?;
    ensure!(admin.refused("SELECT 1 = 1")?.message == "it is called");
    let init = format!("init_cluster('{}', '{{}}')", server.conninfo());
    for call in ["status()", "nodes()", "health()", "metrics()", "unconfigure_node()", &init] {
        admin.run(&format!("SELECT * FROM mtm.{call}"))?;
    }
    drop(admin);
    cluster.destroy()
}

/// One server refuses the statement before it waits for anybody.
fn no_role_is_held_for_a_list(a: &Arena) -> Result<()> {
    two_roles(a, "nb_abe", "nb_bo")?;
    let (holds, grants) = (session_of(a, 1, "nb_bo")?, session_of(a, 1, "nb_bo")?);
    holds.run("BEGIN; ALTER ROLE nb_bo PASSWORD NULL")?;
    let refused = grants.refused("SET lock_timeout = '5s'; GRANT nb_abe, nb_bo TO nb_bo")?;
    ensure!(refused.state == "42501", "{refused}");
    drop((holds, grants));
    gone(a, "nb_abe", "nb_bo")
}
