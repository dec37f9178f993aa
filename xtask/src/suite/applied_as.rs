//! As whom the nodes' processes call what users have written, while they apply rows: never as a superuser, and
//! never as somebody whom the function's author could not be anyway.

use super::arena::{Arena, flat};
use super::checks;
use super::joining::{admin, own_cluster};
use crate::host::major;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("applied_as":
    triggers_of_truncated_tables,
    periods_of_foreign_keys,
    functions_in_the_way,
    functions_of_predefined_roles,
    other_objects_in_the_way,
    namesakes_come_and_go,
    definers_without_a_path,
    definers_get_past_no_constraint,
    everybody_may_see_more_than_an_owner,
    functions_found_by_name,
    functions_see_no_superusers_session,
    nor_where_nodes_do_work_of_their_own,
    everybody_has_no_roles_rights,
    owners_share_no_interpreter,
    policies_hold_for_functions,
    functions_in_closed_schemas,
    constants_of_domains,
    constants_in_all_parts_of_a_table,
    constants_in_the_key_of_an_ancestor,
    settings_of_functions,
    nobody_chooses_how_anothers_function_is_read,
    rows_of_unlogged_tables,
    settings_where_unlogged_rows_are_read,
    cursors_where_unlogged_rows_are_read,
    constants_when_a_node_leaves,
    temporary_schemas_on_the_path,
    constructors_in_the_way,
);

/// Two roles who may create what they like, and functions that say in the server's log who calls them.
const ROLES: &str = "CREATE ROLE ap_alice; CREATE ROLE ap_bob;
    CREATE SCHEMA ap_alice AUTHORIZATION ap_alice; CREATE SCHEMA ap_bob AUTHORIZATION ap_bob;
    GRANT CREATE, USAGE ON SCHEMA public TO ap_alice, ap_bob; GRANT USAGE ON SCHEMA ap_alice, ap_bob TO PUBLIC;
    CREATE FUNCTION public.ap_says(what text) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
      RAISE LOG 'ap: % as % superuser=% under %', what, current_user,
        (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user),
        pg_catalog.current_setting('session_replication_role');
      RETURN 1; END $$;
    CREATE FUNCTION public.ap_fires() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      PERFORM public.ap_says(tg_name); RETURN NULL; END $$";

const GONE: &str = "DROP OWNED BY ap_alice, ap_bob CASCADE; DROP ROLE ap_alice, ap_bob;
    DROP FUNCTION public.ap_fires; DROP FUNCTION public.ap_says";

fn make_roles(a: &Arena) -> Result<()> {
    // A check that failed has left them.
    if a.ask(1, "SELECT count(*) FROM pg_roles WHERE rolname = 'ap_alice'")? != "0" {
        a.run(1, GONE)?;
    }
    a.run(1, ROLES).map(drop)
}

/// What functions have said since a moment.
struct Said(Vec<usize>);

impl Said {
    fn now(a: &Arena) -> Self {
        let length =
            |node: &crate::server::Server| std::fs::read(&node.log).map_or(0, |log| log.len());
        Self(a.cluster.nodes.iter().map(length).collect())
    }

    /// Each with its node. None may have been said by a superuser.
    fn since(&self, a: &Arena) -> Result<Vec<(usize, String)>> {
        let mut said = Vec::new();
        for (node, from) in a.cluster.nodes.iter().zip(&self.0) {
            let log = std::fs::read(&node.log)?;
            for line in String::from_utf8_lossy(&log[*from..]).lines() {
                if let Some((_, text)) = line.split_once("LOG:  ap: ") {
                    ensure!(!text.contains("superuser=t"), "on node {}: {text}", node.id);
                    said.push((node.id, text.to_owned()));
                }
            }
        }
        Ok(said)
    }
}

/// CASCADE reaches tables of which each node has its own rows. Their triggers run where the statement does.
fn triggers_of_truncated_tables(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE TABLE ap_r(id int PRIMARY KEY);
         CREATE UNLOGGED TABLE ap_u(id int PRIMARY KEY REFERENCES ap_r, n int GENERATED ALWAYS AS IDENTITY);
         CREATE UNLOGGED TABLE ap_v(id int REFERENCES ap_u); CREATE INDEX ON ap_v ((id + ap_says('index')))",
    )?;
    for table in ["ap_r", "ap_u", "ap_v"] {
        for when in ["before", "after"] {
            a.run(
                1,
                &format!(
                    "SET ROLE ap_alice; CREATE TRIGGER {when} {when} TRUNCATE ON {table} EXECUTE FUNCTION ap_fires();
                     ALTER TABLE {table} ENABLE ALWAYS TRIGGER {when}"
                ),
            )?;
        }
    }
    for restart in ["", "RESTART IDENTITY"] {
        a.run(1, "INSERT INTO ap_r VALUES (1)")?;
        for id in a.ids() {
            a.run(id, "INSERT INTO ap_u VALUES (1); INSERT INTO ap_v VALUES (1)")?;
        }
        let said = Said::now(a);
        a.run(2, &format!("SET ROLE ap_alice; TRUNCATE ap_r {restart} CASCADE"))?;
        let fired: Vec<_> =
            said.since(a)?.into_iter().filter(|(_, text)| !text.starts_with("index")).collect();
        ensure!(fired.len() == 6 && fired.iter().all(|(node, _)| *node == 2), "{fired:?}");
        for table in ["ap_r", "ap_u", "ap_v"] {
            a.expect(&format!("SELECT count(*) FROM {table}"), "0")?;
        }
    }
    a.run(1, GONE).map(drop)
}

/// Referencing and referenced rows are looked for as the owners of their tables, who may not read the other's.
fn periods_of_foreign_keys(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE EXTENSION IF NOT EXISTS btree_gist")?;
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE TABLE ap_price(id int, during daterange, PRIMARY KEY (id, during WITHOUT OVERLAPS));
         CREATE INDEX ON ap_price (id) WHERE ap_says('parent') > 0; GRANT ALL ON ap_price TO ap_bob;
         INSERT INTO ap_price VALUES (1, '[2030-01-01,2030-02-01)'), (1, '[2030-02-01,2030-03-01)'), (2, '[2030-01-01,2030-02-01)');
         SET ROLE ap_bob; CREATE TABLE ap_sale(id int, during daterange,
           FOREIGN KEY (id, PERIOD during) REFERENCES ap_price (id, PERIOD during));
         CREATE INDEX ON ap_sale (id) WHERE ap_says('child') > 0;
         ALTER TABLE ap_sale ENABLE ROW LEVEL SECURITY",
    )?;
    let said = Said::now(a);
    let (alice, bob) = (a.on(3)?, a.on(2)?);
    alice.run("SET ROLE ap_alice")?;
    bob.run("SET ROLE ap_bob; INSERT INTO ap_sale VALUES (1, '[2030-01-20,2030-02-10)')")?;
    // All nodes find that the rest covers it.
    let earlier = "UPDATE ap_price SET during = '[2029-12-01,2030-02-01)' WHERE id = 1 AND during @> date '2030-01-05'";
    alice.run(earlier)?;
    alice.run("DELETE FROM ap_price WHERE id = 2")?;
    let alone = a.on(1)?;
    alone.run("GRANT EXECUTE ON FUNCTION mtm.write_locally() TO ap_bob")?;
    alone.run("SET application_name = mtm_admin; SET ROLE ap_bob; INSERT INTO ap_sale VALUES (1, '[2029-12-10,2029-12-20)')")?;
    let error = alice.refused(&earlier.replace("2029-12-01", "2030-01-01"))?;
    ensure!(error.state == "40001", "{error}");
    alone.run("DELETE FROM ap_sale WHERE during @> date '2029-12-15'")?;
    let said = said.since(a)?;
    // On the statement's own node the server itself asks for both as one of them.
    let of_others = |text: &str| {
        text.contains("under replica")
            && (text.starts_with("parent as ap_bob") || text.starts_with("child as ap_alice"))
    };
    ensure!(!said.is_empty() && !said.iter().any(|(_, text)| of_others(text)), "{said:?}");
    a.run(1, GONE).map(drop)
}

/// Whoever may write into a table must not choose what its owner's functions call.
fn functions_in_the_way(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE FUNCTION ap_bob.ap_half(n numeric) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT (n / 2)::int';
         CREATE FUNCTION ap_bob.ap_key(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN ap_half(n); END';
         CREATE TABLE ap_keyed(id int); CREATE INDEX ON ap_keyed (ap_bob.ap_key(id)); GRANT INSERT ON ap_keyed TO ap_alice;
         SET ROLE ap_alice; CREATE FUNCTION public.ap_half(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
           'BEGIN PERFORM public.ap_says(''half''); RETURN n / 2; END'",
    )?;
    let said = Said::now(a);
    let insert =
        "SET ROLE ap_alice; SET search_path = public, ap_bob; INSERT INTO ap_keyed VALUES (4), (6)";
    let refused = a.on(2)?.refused(insert)?;
    ensure!(refused.state == "42501" && refused.message.contains("ap_half"), "{refused}");
    // Elsewhere it would see rows of other writers, too.
    let heard = said.since(a)?;
    ensure!(!heard.is_empty() && heard.iter().all(|(node, _)| *node == 2), "{heard:?}");
    a.run(1, "ALTER FUNCTION ap_bob.ap_key SET search_path = ap_bob")?;
    a.run(2, insert)?;
    a.expect("SELECT count(*) FROM ap_keyed", "2")?;
    a.run(1, GONE).map(drop)
}

/// What a member makes as one of the server's own roles is his, too, also when he is a member no more.
fn functions_of_predefined_roles(a: &Arena) -> Result<()> {
    let own = Arena::new(a.cluster.another("ap-predefined", &[])?);
    make_roles(&own)?;
    own.run(1, "ALTER DATABASE mtm RESET search_path")?;
    // A worker ends after it has called a function for a statement. The next one has the new path.
    own.run(
        1,
        "CREATE ROLE ap_admin SUPERUSER; ALTER ROLE ap_alice NOINHERIT; GRANT pg_monitor TO ap_alice; SET ROLE ap_admin;
         CREATE FUNCTION same(n int) RETURNS int IMMUTABLE RETURN n;
         CREATE FUNCTION uses(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE SET search_path = public AS 'BEGIN RETURN same(n); END';
         CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (0); CREATE INDEX ON t (uses(id));
         ALTER FUNCTION uses RESET search_path; GRANT INSERT ON t TO ap_alice; CREATE SCHEMA ap_admin AUTHORIZATION pg_monitor;
         SET ROLE pg_monitor; CREATE FUNCTION ap_admin.same(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
           'BEGIN RETURN n * public.ap_says(''same''); END'",
    )?;
    let said = Said::now(&own);
    for before in
        ["SELECT", "REVOKE pg_monitor FROM ap_alice; ALTER SCHEMA ap_admin OWNER TO ap_admin"]
    {
        own.run(1, before)?;
        let outcome = own.on(1)?.run("SET ROLE ap_alice; INSERT INTO t VALUES (1)");
        ensure!(said.since(&own)?.is_empty(), "her function was called");
        ensure!(outcome.as_ref().is_err_and(|error| error.state == "42501"), "{outcome:?}");
    }
    // Who can become the owner of the database is no third role in its schema.
    own.run(
        1,
        "DROP OWNED BY ap_admin CASCADE; DROP FUNCTION ap_says, ap_fires; REVOKE CREATE ON SCHEMA public FROM ap_alice, ap_bob;
         ALTER DATABASE mtm OWNER TO ap_bob; GRANT ap_bob TO ap_alice; SET ROLE ap_bob; CREATE TABLE public.factor AS SELECT 2 AS n;
         CREATE FUNCTION times(i int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN i * n FROM factor; END';
         CREATE TABLE u(id int PRIMARY KEY); CREATE INDEX ON u (times(id))",
    )?;
    own.run(1, "SET ROLE ap_bob; INSERT INTO u VALUES (1)")?;
    own.cluster.destroy()
}

/// Also those that are forced on the owner of a view, which nodes' own queries pass.
fn policies_hold_for_functions(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE TABLE ap_secret(id int PRIMARY KEY); INSERT INTO ap_secret VALUES (1);
         ALTER TABLE ap_secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE VIEW ap_shown AS SELECT * FROM ap_secret; GRANT SELECT ON ap_shown TO ap_bob;
         SET ROLE ap_bob; CREATE FUNCTION ap_looks(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
           $$ BEGIN IF EXISTS (SELECT FROM public.ap_shown) THEN RAISE 'it is seen'; END IF; RETURN n; END $$;
         CREATE TABLE ap_looking(id int PRIMARY KEY); CREATE INDEX ON ap_looking (ap_looks(id))",
    )?;
    a.run(2, "SET ROLE ap_bob; INSERT INTO ap_looking VALUES (1), (2)")?;
    a.expect("SELECT count(*) FROM ap_looking", "2")?;
    // Other nodes count the rows of such a table, and plan that with its indexes.
    a.run(
        1,
        "SET ROLE ap_bob; CREATE FUNCTION ap_reads() RETURNS int LANGUAGE sql AS
           'SELECT 1 / (1 - count(*)) FROM public.ap_shown';
         CREATE FUNCTION ap_later() RETURNS int LANGUAGE sql AS 'SELECT; SELECT public.ap_reads()';
         CREATE FUNCTION ap_peeks() RETURNS int IMMUTABLE
           RETURN CASE WHEN inet_client_port() IS NULL THEN ap_later() END;
         CREATE UNLOGGED TABLE ap_peeking(id int PRIMARY KEY); CREATE INDEX ON ap_peeking(id) WHERE id > ap_peeks()",
    )?;
    a.run(1, "SET ROLE ap_bob; ALTER TABLE ap_peeking SET LOGGED")?;
    // The same without any function of his. A CREATE INDEX of the server's sees nothing, and so must our queries.
    a.run(
        1,
        "CREATE EXTENSION IF NOT EXISTS hstore; SET ROLE ap_bob;
         CREATE DOMAIN ap_d AS int CHECK (CASE WHEN current_setting('restrict_nonsystem_relation_kind', true) = ''
           THEN query_to_xml('TABLE public.ap_shown', false, true, '')::text NOT LIKE '%<id>%' END);
         CREATE TYPE ap_c AS (a ap_d); CREATE UNLOGGED TABLE ap_u(id int PRIMARY KEY);
         CREATE INDEX ON ap_u(id) WHERE id > (populate_record(NULL::ap_c, 'a=>1'::hstore)).a",
    )?;
    a.run(1, "SET ROLE ap_bob; ALTER TABLE ap_u SET LOGGED")?;
    if major() >= 18 {
        a.run(
            2,
            "SET ROLE ap_bob; CREATE DOMAIN ap_e AS int CHECK (set_config('restrict_nonsystem_relation_kind', '', true) = ''
               AND query_to_xml('TABLE public.ap_shown', false, true, '')::text NOT LIKE '%<id>%'); CREATE TYPE ap_f AS (a ap_e);
             CREATE TABLE ap_p(i int) PARTITION BY HASH ((i + (populate_record(NULL::ap_f, 'a=>1'::hstore)).a));
             CREATE UNLOGGED TABLE ap_v(o oid, v bool GENERATED ALWAYS AS (satisfies_hash_partition(o, 1, 0, 1)))",
        )?;
        a.run(2, "INSERT INTO ap_v VALUES ('ap_p'::regclass)")?;
        a.run(1, "SET ROLE ap_bob; ALTER TABLE ap_v SET LOGGED")?;
    }
    a.run(1, GONE).map(drop)
}

/// What a function names without a schema is found on all nodes, also where anybody can create something.
fn functions_found_by_name(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE FUNCTION public.ap_plain(t text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT lower(t)';
         CREATE FUNCTION public.ap_folded(t text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS
           'BEGIN PERFORM ap_says(''folded''); RETURN ap_plain(t); END';
         CREATE TABLE ap_names(id int PRIMARY KEY, name text); CREATE UNIQUE INDEX ON ap_names (ap_folded(name));
         CREATE TABLE ap_more(id int PRIMARY KEY, name text); CREATE INDEX ON ap_more (id) WHERE ap_folded(name) > 'b'",
    )?;
    let said = Said::now(a);
    for id in a.ids() {
        let insert = format!(
            "INSERT INTO ap_names VALUES ({id}, 'N{id}'); INSERT INTO ap_more VALUES ({id}, 'N{id}')"
        );
        a.run(id, &format!("SET ROLE ap_bob; BEGIN; {insert}; COMMIT"))?;
        a.run(id, &format!("SET ROLE ap_bob; UPDATE ap_names SET name = 'M{id}' WHERE id = {id}"))?;
    }
    let error = a.on(2)?.refused("SET ROLE ap_bob; INSERT INTO ap_names VALUES (4, 'm1')")?;
    ensure!(error.state == "23505", "{error}");
    said.since(a)?;
    a.expect(
        "SET enable_seqscan = off; SELECT id FROM ap_names WHERE ap_folded(name) = 'm3'",
        "3",
    )?;
    a.run(1, GONE).map(drop)
}

/// A function with its owner's rights may ask `session_user` whom it serves.
fn functions_see_no_superusers_session(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE FUNCTION ap_bob.serves() RETURNS text SECURITY DEFINER LANGUAGE sql
           AS $$ SELECT session_user || ' ' || current_setting('is_superuser') $$",
    )?;
    for role in ["ap_alice", "ap_bob"] {
        a.run(
            1,
            &format!(
                "SET ROLE {role}; CREATE FUNCTION {role}.asks(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
                   IF current_setting('session_replication_role') = 'replica' AND (n < 0 OR ap_bob.serves() <> '{role} off')
                   THEN RAISE 'serves %', ap_bob.serves(); END IF; RETURN n; END $$;
                 CREATE TABLE {role}.t(id int); CREATE INDEX ON {role}.t ({role}.asks(id))"
            ),
        )?;
    }
    let refused = a.on(1)?.refused("INSERT INTO ap_alice.t VALUES (-1)")?;
    ensure!(refused.message.contains("serves ap_alice off"), "{refused}");
    a.run(
        1,
        "INSERT INTO ap_alice.t VALUES (1), (2); INSERT INTO ap_bob.t VALUES (1); CREATE TABLE ap_bob.between();
         UPDATE ap_alice.t SET id = id + 2; DROP TABLE ap_bob.between",
    )?;
    a.expect("SELECT sum(id) FROM ap_alice.t", "7")?;
    a.run(1, GONE).map(drop)
}

/// They build indexes anew for a column's default, read the rows of an unlogged table, compare and repair.
fn nor_where_nodes_do_work_of_their_own(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET SESSION AUTHORIZATION ap_alice;
         CREATE FUNCTION ap_alice.asks(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF session_user <> 'ap_alice' AND current_setting('ap.trusts', true) IS DISTINCT FROM 'on'
           THEN RAISE 'serves %', session_user; END IF; RETURN n; END $$;
         CREATE FUNCTION ap_alice.differs() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           RETURN (current_setting('session_replication_role') = 'replica')::int; END $$;
         CREATE TABLE ap_alice.t(id int PRIMARY KEY); INSERT INTO ap_alice.t VALUES (1);
         CREATE INDEX ON ap_alice.t (ap_alice.asks(id)) WHERE id > ap_alice.asks(0);
         CREATE UNLOGGED TABLE ap_alice.u(id int); CREATE INDEX ON ap_alice.u (id) WHERE id > ap_alice.asks(1)",
    )?;
    for change in ["t ADD c int DEFAULT ap_alice.differs() UNIQUE", "u SET LOGGED"] {
        a.run(1, &format!("SET SESSION AUTHORIZATION ap_alice; ALTER TABLE ap_alice.{change}"))?;
    }
    let node = a.cluster.node(2)?;
    let alone = || node.connect_as(crate::server::DATABASE, "mtm_admin");
    alone()?.run("SET ap.trusts = on; DELETE FROM ap_alice.t")?;
    let session = alone()?;
    session.run("SELECT mtm.repair_rows('ap_alice.t')")?;
    let log = std::fs::read(&node.log)?;
    ensure!(!String::from_utf8_lossy(&log).contains("\"ap_alice\" writes on this node only"));
    let differences = session.one("SELECT count(*) FROM mtm.compare()")?;
    ensure!(differences == "0", "{differences} differences");
    ensure!(session.one("SELECT session_user = 'mtm' AND current_user = 'mtm'")? == "t");
    a.run(1, GONE).map(drop)
}

/// What needs a schema that is open to others has the rights of PUBLIC, and of no role besides.
fn everybody_has_no_roles_rights(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "CREATE TABLE ap_bob.secret(); CREATE TABLE ap_bob.open(); GRANT SELECT ON ap_bob.open TO PUBLIC;
         GRANT SELECT ON ap_bob.secret TO pg_checkpoint;
         SET ROLE ap_alice; CREATE FUNCTION ap_reads(what text) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('session_replication_role') = 'origin' THEN RETURN 1; END IF;
           PERFORM ap_says(session_user); EXECUTE 'TABLE ap_bob.' || what; RETURN 1; END $$;
         CREATE TABLE ap_asks(what text PRIMARY KEY); CREATE INDEX ON ap_asks(ap_reads(what))",
    )?;
    let said = Said::now(a);
    let refused = a.on(1)?.refused("SET ROLE ap_alice; INSERT INTO ap_asks VALUES ('secret')")?;
    ensure!(refused.state == "42501" && refused.message.contains("secret"), "{refused}");
    a.run(1, "SET ROLE ap_alice; INSERT INTO ap_asks VALUES ('open')")?;
    let heard = said.since(a)?;
    let is_nobody = |(_, text): &(usize, String)| text.starts_with("public as public ");
    ensure!(!heard.is_empty() && heard.iter().all(is_nobody), "{heard:?}");
    a.run(1, GONE).map(drop)
}

/// Values of domains are taken as they are, and nothing of their constraints is computed.
fn constants_of_domains(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE DOMAIN public.ap_small AS int CHECK (VALUE < 10 * public.ap_says('domain'));
         SET ROLE ap_alice; CREATE TABLE ap_sized(id int PRIMARY KEY, size ap_small)",
    )?;
    let said = Said::now(a);
    a.run(
        2,
        "SET ROLE ap_alice; INSERT INTO ap_sized VALUES (1, 1); UPDATE ap_sized SET size = 2",
    )?;
    let heard = said.since(a)?;
    ensure!(heard.iter().all(|(node, _)| *node == 2), "{heard:?}");
    let error = a.on(1)?.refused("SET ROLE ap_alice; INSERT INTO ap_sized VALUES (2, 20)")?;
    ensure!(error.state == "23514", "{error}");
    a.run(1, "DROP TABLE ap_sized")?;
    a.run(1, GONE).map(drop)
}

/// What a function sets or locks for its session ends with it where rows are applied: those of others are read
/// there as they were written.
fn settings_of_functions(a: &Arena) -> Result<()> {
    a.run(1, "CREATE EXTENSION IF NOT EXISTS citext")?;
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE FUNCTION ap_alice.ap_sets(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           PERFORM set_config('array_nulls', 'off', false), set_config('lock_timeout', '1', false);
           PERFORM pg_try_advisory_lock(4711); RETURN n; END $$;
         CREATE TYPE public.ap_mood AS ENUM ('calm', 'glad');
         CREATE TABLE ap_setting(id int PRIMARY KEY, moods ap_mood[]); CREATE INDEX ON ap_setting (ap_alice.ap_sets(id));
         SET ROLE ap_bob; CREATE TABLE ap_read(id int PRIMARY KEY, words citext[], moods ap_mood[])",
    )?;
    for id in a.ids() {
        // The second row is read after the function was called for the first.
        a.run(id, &format!("INSERT INTO ap_setting SELECT {id} + 10 * n, ARRAY['calm', NULL]::ap_mood[] FROM generate_series(1, 3) n"))?;
        a.run(id, &format!("INSERT INTO ap_read VALUES ({id}, ARRAY['a', NULL]::citext[], ARRAY[NULL, 'glad']::ap_mood[])"))?;
    }
    a.expect("SELECT count(*) FROM ap_setting WHERE moods[2] IS NULL", "9")?;
    a.expect("SELECT count(*) FROM ap_read WHERE words[2] IS NULL AND moods[1] IS NULL", "3")?;
    a.same("SELECT * FROM ap_read ORDER BY id")?;
    a.expect(
        "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE locktype = 'advisory' AND objid = 4711 AND backend_type <> 'client backend'",
        "0",
    )?;
    a.run(1, GONE).map(drop)
}

/// What only some may use is found once the function says where it is, and the error says so.
fn functions_in_closed_schemas(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(1, "REVOKE USAGE ON SCHEMA public FROM PUBLIC")?;
    let checked = (|| {
        a.run(
            1,
            "SET ROLE ap_bob; CREATE FUNCTION public.ap_inner(n int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT n';
             CREATE FUNCTION public.ap_outer(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN ap_inner(n); END';
             CREATE TABLE public.ap_closed(id int PRIMARY KEY); CREATE INDEX ON public.ap_closed (public.ap_outer(id))",
        )?;
        let insert = "SET ROLE ap_bob; INSERT INTO public.ap_closed VALUES (1)";
        let error = a.on(2)?.refused(insert)?;
        ensure!(error.hint.contains("ALTER FUNCTION ... SET search_path"), "{error}");
        a.run(1, "SET ROLE ap_bob; ALTER FUNCTION public.ap_outer SET search_path = public")?;
        a.run(2, insert)?;
        a.expect("SELECT count(*) FROM public.ap_closed", "1")
    })();
    a.run(1, "GRANT USAGE ON SCHEMA public TO PUBLIC")?;
    checked?;
    a.run(1, GONE).map(drop)
}

/// Where SET LOGGED is executed, the functions that it calls write like any others: with triggers and foreign keys.
fn rows_of_unlogged_tables(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE UNLOGGED TABLE ap_late(id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED, gone int);
         ALTER TABLE ap_late DROP gone;
         CREATE FUNCTION ap_key(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN n + public.ap_says(''late''); END';
         CREATE INDEX ON ap_late (ap_key(id))",
    )?;
    for id in a.ids() {
        a.run(id, &format!("SET ROLE ap_alice; INSERT INTO ap_late VALUES ({id})"))?;
    }
    let said = Said::now(a);
    a.run(2, "SET ROLE ap_alice; ALTER TABLE ap_late SET LOGGED")?;
    let heard = said.since(a)?;
    let mine: Vec<_> = heard.iter().filter(|(node, _)| *node == 2).collect();
    ensure!(!mine.is_empty() && mine.iter().all(|(_, text)| text.ends_with("origin")), "{heard:?}");
    a.expect("SELECT id, twice FROM ap_late ORDER BY id", "1,2;2,4;3,6")?;
    a.run(1, GONE).map(drop)
}

/// SET LOGGED on a table for whose statistics other nodes call a function with this body, while they read its rows.
fn read_unlogged(a: &Arena, body: &str) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        &format!(
            "SET ROLE ap_alice; CREATE UNLOGGED TABLE ap_alice.ap_read(id int PRIMARY KEY);
             CREATE DOMAIN ap_alice.oid AS pg_catalog.oid CHECK (public.ap_says('domain') > 0);
             CREATE FUNCTION ap_alice.ap_late() RETURNS text LANGUAGE plpgsql AS
               $$ BEGIN PERFORM public.ap_says('cursor'); RETURN 'late'; END $$;
             CREATE FUNCTION ap_alice.ap_folds(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$
               DECLARE c refcursor := '<unnamed portal 1>'; BEGIN
               IF pg_catalog.current_setting('application_name') = 'mtm_admin' THEN
                 PERFORM public.ap_says('folded'); {body}
               END IF; RETURN n; END $$;
             CREATE STATISTICS ap_alice.ap_counts ON (ap_alice.ap_folds(1) + id) FROM ap_alice.ap_read"
        ),
    )?;
    for id in a.ids() {
        a.run(id, &format!("SET ROLE ap_alice; INSERT INTO ap_alice.ap_read VALUES ({id})"))?;
    }
    let said = Said::now(a);
    let altered = a.run(2, "SET ROLE ap_alice; ALTER TABLE ap_alice.ap_read SET LOGGED");
    let heard = said.since(a)?;
    altered?;
    for id in [1, 3] {
        let folded = |(node, text): &(usize, String)| *node == id && text.starts_with("folded");
        ensure!(heard.iter().any(folded), "nothing was called on node {id}: {heard:?}");
    }
    a.expect("SELECT id FROM ap_alice.ap_read ORDER BY id", "1;2;3")?;
    a.run(1, GONE).map(drop)
}

/// What such a function sets is not in force for the session's next statement.
fn settings_where_unlogged_rows_are_read(a: &Arena) -> Result<()> {
    read_unlogged(a, "PERFORM pg_catalog.set_config('search_path', 'ap_alice, pg_catalog', false);")
}

/// A cursor that it puts into the place of another one is not read with other rights than its own.
fn cursors_where_unlogged_rows_are_read(a: &Arena) -> Result<()> {
    read_unlogged(
        a,
        "BEGIN CLOSE c; OPEN c FOR SELECT ap_alice.ap_late(); EXCEPTION WHEN OTHERS THEN NULL; END;",
    )
}

/// Sequences go on behind the rows of tables, which are read for that. No owner's function can make that fail.
fn constants_when_a_node_leaves(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "applied")?;
    make_roles(&own)?;
    own.run(
        1,
        "SET ROLE ap_alice; CREATE SEQUENCE ap_up; CREATE SEQUENCE ap_down INCREMENT -1;
         CREATE TABLE ap_counted(id serial PRIMARY KEY, small smallserial, up numeric DEFAULT nextval('ap_up'), down bigint DEFAULT nextval('ap_down'));
         CREATE INDEX ON ap_counted (small) WHERE small < ap_says('counted');
         CREATE INDEX ON ap_counted (up DESC); CREATE INDEX ON ap_counted (down);
         INSERT INTO ap_counted SELECT g, g, g + 0.5, -g FROM generate_series(1, 1000) g;
         INSERT INTO ap_counted VALUES (-1, -1, 'NaN', NULL), (-2, -2, 1e30, 5), (-3, -3, NULL, NULL)",
    )?;
    let other = own.on(3)?;
    other.run("SET ROLE ap_alice; CREATE TEMP TABLE ap_mine(id int DEFAULT nextval('ap_up'))")?;
    let said = Said::now(&own);
    admin(&own, 3)?.run("SELECT mtm.leave()")?;
    ensure!(said.since(&own)?.is_empty(), "a function was called");
    let next = own.cluster.nodes[2]
        .connect()?
        .run("SET ROLE ap_alice; INSERT INTO ap_counted DEFAULT VALUES RETURNING *")?;
    ensure!(flat(&next) == "1001,1001,1001,-1001", "{}", flat(&next));
    own.cluster.destroy()
}

/// The writer's path does not lead to them, that of the other nodes does. They need no function of their owner to see values,
/// or to choose what the index has.
fn other_objects_in_the_way(a: &Arena) -> Result<()> {
    let (sees, view) = ("CHECK (ap_says('sees') = 1)", "VIEW ap_it AS SELECT 1 AS v");
    let (domain, function) = ("DOMAIN ap_it AS int", "FUNCTION ap_it(int) RETURNS int RETURN 1");
    let aggregate = "AGGREGATE ap_it(int) (sfunc = int4pl, stype = int)";
    for (meant, body, in_the_way) in [
        (domain, "n::ap_it", &format!("{domain} {sees}")[..]),
        (function, "ap_it(n)", &format!("{domain} {sees}")),
        (function, "(SELECT ap_it(n))", aggregate),
        (domain, "(SELECT ap_it(n))", aggregate),
        (view, "count(*) FROM ap_it", "SEQUENCE ap_it; GRANT SELECT ON ap_it TO PUBLIC"),
        (view, "v FROM ap_it", "VIEW ap_it AS SELECT ap_says('sees') AS v"),
    ] {
        make_roles(a)?;
        a.run(
            1,
            &format!(
                "SET ROLE ap_alice; CREATE {in_the_way}; SET ROLE ap_bob; SET search_path = ap_bob; CREATE {meant};
                 CREATE FUNCTION f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN {body}; END';
                 CREATE TABLE t(id int PRIMARY KEY); CREATE INDEX ON t(f(id))"
            ),
        )?;
        let said = Said::now(a);
        let refused = a.on(2)?.refused("SET search_path = ap_bob; INSERT INTO t VALUES (1)")?;
        let says_why = refused.state == "42501" && refused.message.contains("of another role");
        ensure!(says_why && refused.message.contains("public.ap_it"), "{in_the_way}: {refused}");
        ensure!(said.since(a)?.is_empty(), "{in_the_way} was used");
    }
    a.run(1, GONE).map(drop)
}

/// Whatever it finds where others can create something would have its owner's rights.
fn definers_without_a_path(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE FUNCTION ap_defines(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE SECURITY DEFINER AS
           'BEGIN RETURN n * ap_says(''defines''); END';
         CREATE TABLE ap_defined(id int PRIMARY KEY); CREATE INDEX ON ap_defined(ap_defines(id))",
    )?;
    let insert = "INSERT INTO ap_defined VALUES (1)";
    let refused = a.on(2)?.refused(insert)?;
    ensure!(refused.state == "42501" && refused.message.contains("ap_defines"), "{refused}");
    a.run(1, "ALTER FUNCTION ap_defines SET search_path = public")?;
    a.run(2, insert)?;
    a.run(1, GONE).map(drop)
}

/// A write that is left out cannot fail. So an index must not reach one of another role, which is to stop its caller.
fn definers_get_past_no_constraint(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE TABLE ap_bob.used(token int PRIMARY KEY); INSERT INTO ap_bob.used VALUES (1);
         CREATE FUNCTION ap_bob.redeem(token int) RETURNS int SECURITY DEFINER SET search_path = pg_catalog LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO ap_bob.used VALUES (token); RETURN public.ap_says('redeemed'); END $$;
         SET ROLE ap_alice; CREATE FUNCTION ap_alice.f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF n = 1 AND inet_client_port() IS NULL OR EXISTS (SELECT FROM pg_stat_progress_analyze WHERE pid = pg_backend_pid())
           THEN PERFORM public.ap_says('tries'); PERFORM ap_bob.redeem(1); END IF; RETURN n; END $$;
         CREATE TABLE ap_alice.t(id int PRIMARY KEY) WITH (autovacuum_analyze_threshold = 0);
         CREATE INDEX ON ap_alice.t (ap_alice.f(id))",
    )?;
    let said = Said::now(a);
    let refused = a.on(2)?.refused("SET ROLE ap_alice; INSERT INTO ap_alice.t VALUES (1)")?;
    ensure!(refused.state == "0A000" && refused.message.contains("used"), "{refused}");
    let naptime = |to: &str| {
        a.run(3, &format!("ALTER SYSTEM SET autovacuum_naptime = {to}"))?;
        a.run(3, "SELECT pg_reload_conf()")
    };
    a.run(3, "SET ROLE ap_alice; INSERT INTO ap_alice.t VALUES (2)")?;
    let (later, log) = (Said::now(a), &a.cluster.node(3)?.log);
    naptime("1")?;
    let came = until("autovacuum is refused", Duration::from_mins(1), || {
        let log = std::fs::read(log)?;
        let log = String::from_utf8_lossy(&log[later.0[2]..]);
        Ok((log.contains("cannot change rows of") || log.contains("ap: redeemed")).then_some(()))
    });
    naptime("DEFAULT")?;
    let heard = said.since(a)?;
    ensure!(heard.iter().all(|(_, text)| text.starts_with("tries")), "{heard:?}");
    came?;
    a.run(1, GONE).map(drop)
}

/// A function can pretend to need the whole path, and then is somebody whom policies and views do not name.
fn everybody_may_see_more_than_an_owner(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_bob; CREATE TABLE ap_guarded(id int PRIMARY KEY); INSERT INTO ap_guarded VALUES (1);
         ALTER TABLE ap_guarded ENABLE ROW LEVEL SECURITY; CREATE POLICY every ON ap_guarded USING (true);
         CREATE POLICY but ON ap_guarded AS RESTRICTIVE TO ap_alice USING (false);
         CREATE VIEW ap_shown AS SELECT WHERE current_user <> 'ap_alice';
         CREATE VIEW ap_served AS SELECT WHERE session_user <> 'ap_alice';
         GRANT SELECT ON ap_guarded, ap_shown, ap_served TO PUBLIC;
         RESET ROLE; CREATE FUNCTION ap_bob.ap_serves() RETURNS SETOF int SECURITY DEFINER SET search_path = pg_catalog
           LANGUAGE sql AS $$ SELECT 1 WHERE session_user <> 'ap_alice' $$;
         SET ROLE ap_alice; CREATE FUNCTION ap_as_her(query text) RETURNS SETOF record SECURITY DEFINER SET search_path = pg_catalog
           LANGUAGE plpgsql AS 'BEGIN RETURN QUERY EXECUTE query; END';
         CREATE FUNCTION ap_opens(query text) RETURNS text LANGUAGE plpgsql AS
           $$ DECLARE c refcursor; BEGIN OPEN c FOR EXECUTE query; RETURN 'FETCH ' || quote_ident(c::text); END $$;
         SET ROLE ap_alice; CREATE FUNCTION ap_counts(what text) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$
           DECLARE n int; BEGIN
             IF current_setting('session_replication_role') = 'origin' THEN RETURN 1; END IF;
             IF current_user = 'ap_alice' THEN RAISE undefined_function; END IF;
             EXECUTE 'SELECT count(*) FROM ' || what INTO n; RAISE 'sees %', n; END $$;
         CREATE TABLE ap_asks(what text PRIMARY KEY); CREATE INDEX ON ap_asks(ap_counts(what))",
    )?;
    let mut passed = Vec::new();
    for (what, named) in [
        ("ap_guarded", "ap_guarded"),
        ("ap_shown", "ap_shown"),
        ("ap_as_her(ap_opens('SELECT 1 FROM ap_guarded')) AS (i int)", "ap_guarded"),
        ("ap_as_her('SELECT 1 FROM public.ap_served') AS (i int)", "ap_served"),
        ("ap_bob.ap_serves()", "ap_serves"),
    ] {
        let refused = a
            .on(1)?
            .refused(&format!("SET ROLE ap_alice; INSERT INTO ap_asks VALUES ($${what}$$)"))?;
        if refused.state != "42501" || !refused.message.contains(named) {
            passed.push(format!("{what}: {}", refused.message));
        }
    }
    ensure!(passed.is_empty(), "{passed:?}");
    a.run(1, GONE).map(drop)
}

/// Workers that have looked already look again. Names of the server's own tables and types are in nobody's way.
fn namesakes_come_and_go(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "SET ROLE ap_alice; CREATE TABLE public.attributes(); CREATE TABLE public.line();
         SET ROLE ap_bob; CREATE TEXT SEARCH CONFIGURATION ap_bob.ap_words (COPY = simple);
         CREATE FUNCTION ap_f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN ap_says(''f''); END';
         CREATE TABLE ap_t(id serial PRIMARY KEY); CREATE INDEX ON ap_t(ap_f(id))",
    )?;
    let insert = "INSERT INTO ap_t DEFAULT VALUES";
    a.run(2, insert)?;
    a.run(1, "SET ROLE ap_alice; CREATE TEXT SEARCH CONFIGURATION ap_words (COPY = english)")?;
    let refused = a.on(2)?.refused(insert)?;
    ensure!(
        refused.message.contains("public.ap_words") && refused.hint.contains("search_path"),
        "{refused}"
    );
    a.run(1, "DROP TEXT SEARCH CONFIGURATION ap_words")?;
    a.run(2, insert)?;
    a.run(1, GONE).map(drop)
}

/// No role has a right to create in one, and yet its session can at any time. The database's owner chooses the path.
fn temporary_schemas_on_the_path(a: &Arena) -> Result<()> {
    let own = Arena::new(a.cluster.another("ap-temporary", &[])?);
    let session = own.on(2)?;
    session.run("CREATE TEMP TABLE gone(); DROP TABLE gone")?;
    let his = session.one("SELECT pg_my_temp_schema()::regnamespace")?;
    own.run(1, &format!("ALTER DATABASE mtm SET search_path = {his}, pg_catalog, pg_catalog"))?;
    // A worker ends after it has called a function for a statement. The next one has the new path.
    own.run(
        1,
        "CREATE FUNCTION public.path(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RAISE LOG 'ap: %', current_setting('search_path'); RETURN 1; END $$;
         CREATE TABLE public.t(id int PRIMARY KEY); INSERT INTO public.t VALUES (1); CREATE INDEX ON public.t(public.path(id))",
    )?;
    let said = Said::now(&own);
    own.run(1, "INSERT INTO public.t VALUES (2)")?;
    let paths: Vec<_> = said.since(&own)?.into_iter().filter(|(node, _)| *node == 2).collect();
    ensure!(!paths.is_empty(), "it was not called");
    ensure!(
        paths
            .iter()
            .all(|(_, path)| !path.contains(&his) && path.matches("pg_catalog").count() <= 1),
        "{paths:?}"
    );
    own.cluster.destroy()
}

/// The server calls a function of constants whenever it prepares an expression, also one that it will not compute.
fn constants_in_all_parts_of_a_table(a: &Arena) -> Result<()> {
    const TABLES: &str = "SET ROLE ap_bob;
        CREATE DOMAIN public.ap_one AS int DEFAULT public.ap_says('default of a domain') CHECK (public.ap_says('domain') = 1);
        SET ROLE ap_alice; SET search_path = public;
        CREATE TABLE ap_parent(id ap_one PRIMARY KEY, v int DEFAULT ap_says('default') CHECK (ap_says('check') = 1), d ap_one,
          g ap_one GENERATED ALWAYS AS (id + ap_says('generated')) STORED UNIQUE DEFERRABLE);
        CREATE TABLE ap_child(id ap_one REFERENCES ap_parent ON UPDATE CASCADE ON DELETE CASCADE,
          g int GENERATED ALWAYS AS (id + ap_says('generated in a partition')) STORED CHECK (g > ap_says('check of a partition')))
          PARTITION BY LIST (id);
        CREATE TABLE ap_first PARTITION OF ap_child FOR VALUES IN (1); CREATE TABLE ap_rest PARTITION OF ap_child DEFAULT;
        CREATE INDEX ON ap_child(id);
        ALTER TABLE ap_parent ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY p ON ap_parent USING (ap_says('policy') = 1);
        CREATE TRIGGER t AFTER INSERT OR UPDATE OR DELETE ON ap_parent FOR EACH ROW WHEN (ap_says('trigger') = 1) EXECUTE FUNCTION ap_fires();
        CREATE RULE r AS ON DELETE TO ap_parent DO ALSO SELECT ap_says('rule') WHERE false;
        GRANT ALL ON ap_parent, ap_child TO ap_bob";
    make_roles(a)?;
    a.run(1, TABLES)?;
    let (bob, mut elsewhere) = (a.on(2)?, Vec::new());
    bob.run("SET ROLE ap_bob")?;
    for write in [
        "INSERT INTO ap_parent VALUES (1), (2), (3)",
        "INSERT INTO ap_child VALUES (1), (2), (3)",
        "UPDATE ap_parent SET v = 2",
        "UPDATE ap_parent SET id = id + 10",
        "INSERT INTO ap_parent VALUES (11) ON CONFLICT (id) DO UPDATE SET id = 1",
        "SELECT FROM ap_parent, ap_child FOR UPDATE; INSERT INTO ap_child VALUES (12)",
        "DELETE FROM ap_parent WHERE id = 12",
        "TRUNCATE ap_parent, ap_child",
    ] {
        let said = Said::now(a);
        bob.run(write)?;
        let heard = said.since(a)?.into_iter().filter(|(node, _)| *node != 2);
        elsewhere.extend(heard.map(|(node, text)| format!("{write}: on node {node} {text}")));
    }
    a.run(1, GONE)?;
    ensure!(elsewhere.is_empty(), "{}", elsewhere.join("\n"));
    Ok(())
}

/// The origin plans no query for which the server reads the limits of her partitions.
fn constants_in_the_key_of_an_ancestor(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "CREATE ACCESS METHOD ap_heap TYPE TABLE HANDLER heap_tableam_handler;
         SET ROLE ap_alice; SET search_path = public;
         CREATE TABLE ap_root(id int) PARTITION BY LIST ((id * ap_says('key')));
         CREATE TABLE ap_mid PARTITION OF ap_root (PRIMARY KEY (id)) FOR VALUES IN (1) PARTITION BY LIST (id);
         CREATE TABLE ap_leaf PARTITION OF ap_mid FOR VALUES IN (1); CREATE TABLE ap_child(id int REFERENCES ap_mid DEFERRABLE);
         CREATE UNLOGGED TABLE ap_unlogged PARTITION OF ap_root FOR VALUES IN (2);
         INSERT INTO ap_leaf VALUES (1); RESET ROLE; ALTER TABLE ap_root OWNER TO ap_bob",
    )?;
    let configure = |value: &str| {
        a.ids().into_iter().try_for_each(|id| {
            a.run(id, &format!("ALTER SYSTEM SET constraint_exclusion = {value}"))?;
            a.run(id, "SELECT pg_reload_conf()").map(drop)
        })
    };
    configure("on")?;
    let heard = [
        "ALTER TABLE ap_unlogged SET LOGGED",
        "DELETE FROM ap_leaf; ALTER TABLE ap_leaf SET ACCESS METHOD ap_heap",
    ]
    .map(|change| {
        let said = Said::now(a);
        a.run(2, &format!("SET ROLE ap_alice; SET constraint_exclusion = partition; {change}"))?;
        said.since(a)
    });
    configure("DEFAULT")?;
    a.run(1, &format!("{GONE}; DROP ACCESS METHOD ap_heap"))?;
    ensure!(heard.iter().all(|one| one.as_ref().is_ok_and(Vec::is_empty)), "{heard:?}");
    Ok(())
}

/// Functions that need the whole path run as one role, for which Tcl has one interpreter.
fn owners_share_no_interpreter(a: &Arena) -> Result<()> {
    if !crate::host::is_usual() || a.cluster.kind != crate::cluster::Kind::Multimaster {
        return Ok(());
    }
    make_roles(a)?;
    crate::packages::ensure_for_languages()?;
    a.run(1, "CREATE EXTENSION pltcl")?;
    let bob = a.on(1)?;
    bob.run(
        "SET ROLE ap_bob; CREATE FUNCTION public.ap_leaves(int) RETURNS int IMMUTABLE LANGUAGE pltcl AS 'set ::left $1';
         CREATE FUNCTION public.ap_outer(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN ap_leaves($1); END';
         CREATE TABLE ap_tcl(id int PRIMARY KEY); CREATE INDEX ON ap_tcl (ap_outer(id))",
    )?;
    let error = bob.refused("INSERT INTO ap_tcl VALUES (1)")?;
    ensure!(error.state == "42501" && error.message.contains("interpreter"), "{error}");
    bob.run("ALTER FUNCTION ap_outer SET search_path = public")?;
    bob.run("INSERT INTO ap_tcl VALUES (1)")?;
    a.run(1, "DROP EXTENSION pltcl CASCADE")?;
    a.run(1, GONE).map(drop)
}

/// From version 18 on a process parses a function in SQL once, with the settings of its first caller.
fn nobody_chooses_how_anothers_function_is_read(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        r"SET ROLE ap_bob; CREATE FUNCTION ap_bob.bare(t text) RETURNS text IMMUTABLE LANGUAGE sql SET search_path = pg_catalog AS
           $$ SELECT regexp_replace(t, '\s', '', 'g') $$;
         CREATE TABLE ap_bob.t(id int PRIMARY KEY, name text); CREATE INDEX ON ap_bob.t (ap_bob.bare(name));
         SET ROLE ap_alice; CREATE FUNCTION ap_alice.f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
           SET standard_conforming_strings = off AS 'BEGIN PERFORM ap_bob.bare(n::text); RETURN n; END';
         CREATE TABLE ap_alice.t(id int PRIMARY KEY); CREATE INDEX ON ap_alice.t (ap_alice.f(id))",
    )?;
    let hers = a.on(1)?.run("SET ROLE ap_alice; INSERT INTO ap_alice.t VALUES (1)");
    a.run(1, "SET ROLE ap_bob; INSERT INTO ap_bob.t VALUES (1, 'a bs')")?;
    a.expect(
        "SET enable_seqscan = off; SELECT id FROM ap_bob.t WHERE ap_bob.bare(name) = 'abs'",
        "1",
    )?;
    ensure!(hers.is_ok() == (major() < 18), "{hers:?}");
    a.run(1, GONE).map(drop)
}

/// Those of a range belong to a superuser, and stay behind when it moves to another schema.
fn constructors_in_the_way(a: &Arena) -> Result<()> {
    make_roles(a)?;
    a.run(
        1,
        "CREATE SCHEMA ap_closed; GRANT ALL ON SCHEMA ap_closed TO ap_alice; SET ROLE ap_alice;
         CREATE TYPE ap_closed.concat AS RANGE (subtype = text, multirange_type_name = ap_alice.many);
         ALTER TYPE ap_closed.concat SET SCHEMA ap_alice;
         CREATE FUNCTION ap_alice.shown(ap_alice.concat) RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN public.ap_says(''cast''); END';
         CREATE CAST (ap_alice.concat AS text) WITH FUNCTION ap_alice.shown AS IMPLICIT;
         RESET ROLE; REVOKE ALL ON SCHEMA ap_closed FROM ap_alice;
         CREATE FUNCTION ap_closed.f(v text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN concat(v, v); END';
         CREATE TABLE ap_closed.t(v text PRIMARY KEY); CREATE INDEX ON ap_closed.t (ap_closed.f(v))",
    )?;
    let (said, session) = (Said::now(a), a.on(1)?);
    session.run("ALTER DATABASE mtm SET search_path = ap_closed")?;
    let inserted = session.run("INSERT INTO ap_closed.t VALUES ('a')");
    session.run("ALTER DATABASE mtm SET search_path = public")?;
    a.run(1, &format!("{GONE}; DROP SCHEMA ap_closed CASCADE"))?;
    ensure!(said.since(a)?.is_empty(), "her cast was called");
    Ok(inserted.map(drop)?)
}
