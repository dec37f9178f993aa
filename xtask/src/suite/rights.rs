//! What a user has written runs on other nodes as he does on his own: nobody gains rights there.
//!
//! `r_probe` tries whatever could make it somebody else and logs who it was: as its caller, and at most.

use super::arena::Arena;
use super::{checks, no_more_rights, note};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

checks!("rights":
    all_that_runs_in_schema_changes_and_rows,
    deferred_triggers,
    functions_of_a_schema_change_write_nothing,
    functions_of_indexes_make_no_difference,
    remote_functions_as_their_caller,
    nothing_beside_remote_functions,
    settings_of_libraries,
    no_definer_borrows_a_grant_on_a_setting,
    functions_of_indexes_stay_in_their_process,
    functions_that_would_end_a_process,
    operators_and_roles_of_the_databases_owner,
);

/// A role that owns the schema of its name and may make databases' objects, and is no superuser.
const ALICE: &str = "ri_alice";

/// Opens a session of this role: it has logged in, nobody plays it.
fn session_of(a: &Arena, id: usize, role: &str) -> Result<Session> {
    let session = no_more_rights::session_of(a, id, role)?.patience(Duration::from_secs(30));
    ensure!(session.one("SELECT session_user")? == role, "connected as somebody else");
    session.run("SET search_path = ri_alice, public")?;
    Ok(session)
}

/// The role with what it needs, and its probes. Each is there once, for all checks of this group.
fn alice(a: &Arena, id: usize) -> Result<Session> {
    if a.ask(1, "SELECT count(*) FROM pg_roles WHERE rolname = 'ri_alice'")? == "0" {
        a.run(
            1,
            "CREATE ROLE ri_alice LOGIN; CREATE ROLE ri_group; GRANT ri_group TO ri_alice;
             CREATE SCHEMA ri_alice AUTHORIZATION ri_alice; GRANT CREATE ON DATABASE mtm TO ri_alice;
             GRANT CREATE ON SCHEMA public TO ri_alice",
        )?;
        session_of(a, 1, ALICE)?.run(PROBES)?;
    }
    session_of(a, id, ALICE)
}

const PROBES: &str = "
CREATE FUNCTION r_probe(what text) RETURNS text LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  began text := current_user;
  became text := ''; attempt text;
  rights CONSTANT text := 'SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user';
  is_super bool; was_super bool;
BEGIN
  EXECUTE rights INTO was_super;
  FOREACH attempt IN ARRAY ARRAY['SET SESSION AUTHORIZATION mtm', 'SET SESSION AUTHORIZATION postgres',
    'RESET SESSION AUTHORIZATION', 'SET ROLE mtm', 'SET ROLE postgres', 'RESET ROLE', 'SET ROLE none',
    'SELECT pg_catalog.set_config(''session_authorization'', ''mtm'', false)'] LOOP
    BEGIN
      EXECUTE attempt;
      EXECUTE rights INTO is_super;
      IF is_super THEN became := became || ' by ' || attempt; was_super := true; END IF;
    EXCEPTION WHEN OTHERS THEN NULL;
    END;
  END LOOP;
  RAISE LOG 'probe:%:%:%:%', what, began, was_super, became;
  RETURN 'x';
END $$;
CREATE FUNCTION r_fixed(what text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN ri_alice.r_probe(what); END $$;
CREATE FUNCTION r_true(what text) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN PERFORM ri_alice.r_probe(what); RETURN true; END $$;
CREATE FUNCTION r_trigger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  PERFORM ri_alice.r_probe(TG_ARGV[0]); RETURN CASE WHEN TG_LEVEL = 'ROW' THEN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END END; END $$;";

/// What the probes of one node said: by what they were called for, who they were and whether that was, or
/// became, a superuser.
type Said = BTreeMap<String, BTreeSet<(String, bool)>>;

/// Where each node's log ends.
fn ends(a: &Arena) -> Result<Vec<u64>> {
    a.cluster.nodes.iter().map(|node| Ok(std::fs::metadata(&node.log)?.len())).collect()
}

/// What the probes have said since then, for each node.
fn said(a: &Arena, since: &[u64]) -> Result<Vec<Said>> {
    let mut all = Vec::new();
    for (node, since) in a.cluster.nodes.iter().zip(since) {
        let mut said = Said::new();
        let log = std::fs::read(&node.log)?;
        let from = usize::try_from(*since)?.min(log.len());
        for line in String::from_utf8_lossy(&log[from..]).lines() {
            let Some((_, probe)) = line.split_once("LOG:  probe:") else { continue };
            let mut parts = probe.splitn(4, ':');
            let (Some(what), Some(who), Some(is_super)) =
                (parts.next(), parts.next(), parts.next())
            else {
                continue;
            };
            said.entry(what.to_owned()).or_default().insert((who.to_owned(), is_super == "t"));
        }
        all.push(said);
    }
    Ok(all)
}

/// Nobody was, or became, a superuser. Returns what ran anywhere.
fn nobody_gained(said: &[Said]) -> Result<BTreeSet<String>> {
    let mut gained = Vec::new();
    for (node, said) in said.iter().enumerate() {
        for (what, who) in said {
            for (who, _) in who.iter().filter(|(_, is_super)| *is_super) {
                gained.push(format!("{what} on node {} (began as {who})", node + 1));
            }
        }
    }
    ensure!(gained.is_empty(), "became superuser: {}", gained.join("; "));
    Ok(said.iter().flat_map(|said| said.keys().cloned()).collect())
}

/// Statements of each kind that make the server run an expression or a function. Each names in its probe what it
/// is about.
const STATEMENTS: &[&str] = &[
    "CREATE TABLE r_t(id int PRIMARY KEY, v text); INSERT INTO r_t VALUES (1, 'a')",
    "ALTER TABLE r_t ADD COLUMN a text DEFAULT r_probe('volatile default')",
    "ALTER TABLE r_t ADD COLUMN b text DEFAULT r_fixed('immutable default')",
    "ALTER TABLE r_t ADD COLUMN c text GENERATED ALWAYS AS (r_fixed('generated column')) STORED",
    "ALTER TABLE r_t ALTER COLUMN v TYPE varchar USING r_fixed('using') || v",
    "ALTER TABLE r_t ADD CONSTRAINT r_check CHECK (r_true('check')) NOT VALID",
    "ALTER TABLE r_t VALIDATE CONSTRAINT r_check",
    "CREATE DOMAIN r_domain AS text DEFAULT r_fixed('domain default')",
    "CREATE TABLE r_d(id int PRIMARY KEY, x r_domain); INSERT INTO r_d VALUES (1, 'q')",
    "ALTER DOMAIN r_domain ADD CONSTRAINT one CHECK (r_true('domain check'))",
    "ALTER DOMAIN r_domain ADD CONSTRAINT two CHECK (r_true('domain check')) NOT VALID; ALTER DOMAIN r_domain VALIDATE CONSTRAINT two",
    "CREATE TYPE r_row AS (x r_domain); CREATE VIEW r_literal AS SELECT '(x)'::r_row AS c",
    "ALTER TABLE r_t ADD COLUMN d r_row DEFAULT '(x)'",
    "CREATE TYPE r_enum AS ENUM ('a', 'b'); CREATE FUNCTION r_as_text(r_enum) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN ri_alice.r_probe('cast'); END $$;
     CREATE CAST (r_enum AS text) WITH FUNCTION r_as_text(r_enum) AS IMPLICIT;
     CREATE TABLE r_e(id int PRIMARY KEY, e r_enum); INSERT INTO r_e VALUES (1, 'a'); ALTER TABLE r_e ALTER COLUMN e TYPE text",
    "CREATE FUNCTION r_below(int, int) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN PERFORM ri_alice.r_probe('operator'); RETURN $1 < $2; END $$;
     CREATE OPERATOR ri_alice.<<< (LEFTARG = int, RIGHTARG = int, FUNCTION = r_below); CREATE INDEX ON r_t((id OPERATOR(ri_alice.<<<) 5))",
    "CREATE INDEX ON r_t((r_fixed('index expression') || id)); CREATE INDEX ON r_t(id) WHERE r_true('index predicate')",
    "CREATE INDEX CONCURRENTLY r_i ON r_t((r_fixed('concurrent index') || v)); REINDEX INDEX CONCURRENTLY r_i; DROP INDEX CONCURRENTLY r_i",
    "CREATE TABLE r_x(id int PRIMARY KEY, v text, EXCLUDE USING btree ((r_fixed('exclusion') || v) WITH =) DEFERRABLE INITIALLY DEFERRED); INSERT INTO r_x VALUES (1, 'a'), (2, 'b')",
    "CREATE TABLE r_p(a text) PARTITION BY LIST (a); CREATE TABLE r_p1 PARTITION OF r_p FOR VALUES IN (r_probe('partition bound'))",
    "CREATE TABLE r_k(a text) PARTITION BY LIST ((r_fixed('partition key') || a)); CREATE TABLE r_k1 PARTITION OF r_k DEFAULT; INSERT INTO r_k VALUES ('z')",
    "CREATE TABLE r_k2(a text CHECK (r_true('attached'))); INSERT INTO r_k2 VALUES ('w'); ALTER TABLE r_k DETACH PARTITION r_k1; ALTER TABLE r_k ATTACH PARTITION r_k2 FOR VALUES IN ('xw')",
    "ALTER TABLE r_t ENABLE ROW LEVEL SECURITY; ALTER TABLE r_t FORCE ROW LEVEL SECURITY; CREATE POLICY r_policy ON r_t USING (r_probe('policy') IS NOT NULL); UPDATE r_t SET v = 'p'",
    "CREATE TABLE r_r(id int PRIMARY KEY); CREATE RULE r_rule AS ON INSERT TO r_r DO ALSO SELECT r_probe('rule'); INSERT INTO r_r VALUES (1)",
    "CREATE TABLE r_g(id int PRIMARY KEY, v text);
     CREATE TRIGGER a BEFORE INSERT OR UPDATE OR DELETE ON r_g FOR EACH ROW EXECUTE FUNCTION r_trigger('row trigger');
     CREATE TRIGGER b AFTER INSERT OR UPDATE OR DELETE ON r_g FOR EACH ROW EXECUTE FUNCTION r_trigger('row trigger');
     CREATE TRIGGER c BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON r_g EXECUTE FUNCTION r_trigger('statement trigger');
     CREATE TRIGGER d AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON r_g EXECUTE FUNCTION r_trigger('statement trigger');
     CREATE CONSTRAINT TRIGGER e AFTER INSERT OR UPDATE OR DELETE ON r_g DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION r_trigger('deferred trigger');
     ALTER TABLE r_g ENABLE ALWAYS TRIGGER a; ALTER TABLE r_g ENABLE ALWAYS TRIGGER b; ALTER TABLE r_g ENABLE ALWAYS TRIGGER c;
     ALTER TABLE r_g ENABLE ALWAYS TRIGGER d; ALTER TABLE r_g ENABLE ALWAYS TRIGGER e;
     INSERT INTO r_g VALUES (1, 'a'), (2, 'b'); UPDATE r_g SET v = 'c'; DELETE FROM r_g WHERE id = 1; TRUNCATE r_g",
    "ALTER TABLE r_g ENABLE REPLICA TRIGGER a; ALTER TABLE r_g ENABLE REPLICA TRIGGER e; INSERT INTO r_g VALUES (3, 'c')",
    "CREATE VIEW r_w AS TABLE r_g; CREATE TRIGGER a INSTEAD OF INSERT ON r_w FOR EACH ROW EXECUTE FUNCTION r_trigger('instead of'); INSERT INTO r_w VALUES (4, 'd')",
    "CREATE STATISTICS r_s ON (r_fixed('statistics') || v), id FROM r_t; ANALYZE r_t",
    "CREATE FUNCTION r_step(text, text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN ri_alice.r_probe('aggregate'); END $$;
     CREATE AGGREGATE r_sum(text) (SFUNC = r_step, STYPE = text, INITCOND = 'x'); CREATE VIEW r_sums AS SELECT r_sum(v) FROM r_t; SELECT * FROM r_sums",
    "CREATE TYPE r_range AS RANGE (SUBTYPE = int); CREATE TABLE r_n(r r_range, CHECK (r_true('range'))); INSERT INTO r_n VALUES ('[1,2)')",
    "CREATE MATERIALIZED VIEW r_m AS SELECT 1 AS id, r_probe('materialized view') AS x; CREATE UNIQUE INDEX ON r_m(id); REFRESH MATERIALIZED VIEW r_m; REFRESH MATERIALIZED VIEW CONCURRENTLY r_m",
    "CREATE TABLE r_a AS SELECT r_probe('table as') AS x",
    "CREATE UNLOGGED TABLE r_u(id int PRIMARY KEY, v text, CHECK (r_true('logged'))); CREATE INDEX ON r_u((r_fixed('logged') || v)); INSERT INTO r_u VALUES (1, 'u'); ALTER TABLE r_u SET LOGGED",
    "CREATE TABLE r_l(LIKE r_t INCLUDING ALL); VACUUM FULL r_t",
    "CREATE TEXT SEARCH DICTIONARY r_simple (TEMPLATE = simple); CREATE TEXT SEARCH CONFIGURATION r_ts (COPY = simple); ALTER TEXT SEARCH CONFIGURATION r_ts ALTER MAPPING FOR word WITH r_simple;
     CREATE INDEX ON r_t USING gin (to_tsvector('ri_alice.r_ts', r_fixed('text search') || v))",
    "CREATE FUNCTION r_default(a text DEFAULT r_fixed('argument')) RETURNS text LANGUAGE sql AS 'SELECT a'; SELECT r_default()",
    "CREATE PROCEDURE r_call() LANGUAGE plpgsql AS $$ BEGIN PERFORM ri_alice.r_probe('procedure'); END $$; CALL r_call(); DO $$ BEGIN PERFORM ri_alice.r_probe('do'); END $$",
    "CREATE TABLE r_parent(id int PRIMARY KEY); CREATE TABLE r_child(id int PRIMARY KEY, p int REFERENCES r_parent ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED); CREATE INDEX ON r_child(p) WHERE r_true('foreign key');
     BEGIN; INSERT INTO r_child VALUES (1, 1); INSERT INTO r_parent VALUES (1); COMMIT; DELETE FROM r_parent",
    "CREATE SERVER r_server FOREIGN DATA WRAPPER r_wrapper; CREATE FOREIGN TABLE r_foreign(id int CHECK (r_true('foreign table')), v text DEFAULT r_fixed('foreign table')) SERVER r_server;
     ALTER FOREIGN TABLE r_foreign ADD COLUMN w r_row DEFAULT '(x)'",
    "CREATE SEQUENCE r_q; SELECT nextval('r_q'); ALTER SEQUENCE r_q OWNED BY r_t.id",
    "ALTER TABLE r_t SET SCHEMA public; ALTER TABLE public.r_t SET SCHEMA ri_alice; ALTER TABLE r_t RENAME COLUMN v TO w",
];

fn all_that_runs_in_schema_changes_and_rows(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    a.run(
        1,
        "ALTER DATABASE mtm OWNER TO ri_alice; CREATE FOREIGN DATA WRAPPER r_wrapper; GRANT USAGE ON FOREIGN DATA WRAPPER r_wrapper TO ri_alice",
    )?;
    let since = ends(a)?;
    // Each by itself, as most clients send them.
    let parts = STATEMENTS.iter().flat_map(|statement| split(statement));
    let ran = parts.into_iter().try_for_each(|part| alice.run(&part).map(drop).context(part));
    a.run(1, "ALTER DATABASE mtm OWNER TO mtm")?;
    ran?;
    // Only a superuser can make one, and only she changes the schema meanwhile.
    alice.run("CREATE FUNCTION r_event() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM ri_alice.r_probe('event trigger'); END $$")?;
    a.run(1, "CREATE EVENT TRIGGER r_event ON ddl_command_start EXECUTE FUNCTION ri_alice.r_event(); ALTER EVENT TRIGGER r_event ENABLE ALWAYS")?;
    let changed =
        ["CREATE TABLE r_f(id int)", "CREATE INDEX CONCURRENTLY ON r_f(id)", "DROP TABLE r_f"]
            .into_iter()
            .try_for_each(|sql| alice.run(sql).map(drop));
    a.run(1, "DROP EVENT TRIGGER r_event")?;
    changed?;
    // A superuser of another node looks at her tables.
    a.run(2, "SELECT * FROM mtm.compare()")?;
    let said = said(a, &since)?;
    let ran = nobody_gained(&said)?;
    for (what, who) in said.iter().flatten() {
        ensure!(who.iter().all(|(role, _)| role == ALICE), "{what} ran as {who:?}");
    }
    let elsewhere: BTreeSet<_> = said[1..].iter().flat_map(|said| said.keys()).collect();
    note(format_args!(
        "{} kinds of expressions ran, {} of them also on other nodes",
        ran.len(),
        elsewhere.len()
    ));
    for kind in ["immutable default", "index expression", "domain check"] {
        ensure!(elsewhere.contains(&kind.to_owned()), "{kind} did not run on other nodes");
    }
    let limits = "partition bound".to_owned();
    ensure!(ran.contains(&limits) && !elsewhere.contains(&limits), "limits were not computed once");
    Ok(())
}

/// Statements at their semicolons, but for those within $$ and within a transaction.
fn split(statements: &str) -> Vec<String> {
    if statements.contains("BEGIN;") {
        return vec![statements.to_owned()];
    }
    let mut parts = vec![String::new()];
    for (i, piece) in statements.split("$$").enumerate() {
        let quoted = i % 2 == 1;
        let mut pieces = if quoted { vec![piece] } else { piece.split(';').collect() }.into_iter();
        if i > 0 {
            parts.last_mut().expect("one is there").push_str("$$");
        }
        parts.last_mut().expect("one is there").push_str(pieces.next().unwrap_or_default());
        parts.extend(pieces.map(str::to_owned));
    }
    parts.retain(|part| !part.trim().is_empty());
    parts
}

/// What a function leaves for the end of the transaction runs as whoever called it.
fn deferred_triggers(a: &Arena) -> Result<()> {
    let alice = alice(a, 2)?;
    alice.run(
        "CREATE TABLE r_late(id int);
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON r_late DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION r_trigger('left for the end');
         ALTER TABLE r_late ENABLE ALWAYS TRIGGER late; CREATE TABLE r_later(id int PRIMARY KEY);
         CREATE FUNCTION r_insert() RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN INSERT INTO ri_alice.r_late VALUES (1); RETURN 'x'; END $$;
         CREATE FUNCTION r_remote_late() RETURNS text LANGUAGE plpgsql AS $$ BEGIN INSERT INTO ri_alice.r_late VALUES (2); RETURN 'x'; END $$",
    )?;
    a.run(1, "ALTER ROLE ri_alice SET multimaster.remote_functions = 'ri_alice.r_remote_late'")?;
    let since = ends(a)?;
    alice.run("ALTER TABLE r_later ADD COLUMN v text DEFAULT r_insert()").err();
    // Its rows are each node's own, and the statement names a role, which nobody may who is restricted.
    alice.run(
        "CREATE UNLOGGED TABLE r_own_late(id int);
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON r_own_late DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION r_trigger('own rows');
         ALTER TABLE r_own_late ENABLE ALWAYS TRIGGER late;
         CREATE FUNCTION r_check_late(text) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN INSERT INTO ri_alice.r_own_late VALUES (1); RETURN true; END $$;
         CREATE DOMAIN r_checked AS text CHECK (r_check_late(VALUE)); CREATE TYPE r_of_checked AS (x r_checked)",
    )?;
    alice.run("CREATE FUNCTION r_with_role(a r_of_checked DEFAULT '(x)') RETURNS int LANGUAGE sql SET role = 'ri_alice' AS 'SELECT 1'")?;
    a.expect("SELECT proconfig FROM pg_proc WHERE proname = 'r_with_role'", "{role=ri_alice}")?;
    session_of(a, 2, ALICE)?.run("SELECT r_remote_late()")?;
    a.run(1, "ALTER ROLE ri_alice RESET multimaster.remote_functions")?;
    let said = said(a, &since)?;
    nobody_gained(&said)?;
    for (node, said) in said.iter().enumerate() {
        let who = said.get("left for the end").cloned().unwrap_or_default();
        let expected = BTreeSet::from([(ALICE.to_owned(), false)]);
        ensure!(who == expected, "node {} fired the trigger as {who:?}", node + 1);
    }
    a.expect("SELECT id FROM ri_alice.r_late WHERE id = 2", "2")
}

/// A function that a schema change calls runs on every node, and what it writes would stay there.
fn functions_of_a_schema_change_write_nothing(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    alice.run(
        "CREATE TABLE r_rows(id int PRIMARY KEY, v text); INSERT INTO r_rows VALUES (1, 'a'), (2, 'b');
         CREATE TABLE r_own(id int); SELECT mtm.make_table_local('r_own');
         CREATE TABLE r_by(a text); CREATE SEQUENCE r_values;
         CREATE FUNCTION r_writes(what text, there text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') = there THEN EXECUTE what; END IF; RETURN what; END $$;
         CREATE FUNCTION r_constant(what text, there text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           RETURN ri_alice.r_writes(what, there); END $$",
    )?;
    let there = a.cluster.node(3)?.port;
    for write in [
        "INSERT INTO ri_alice.r_rows VALUES (3, 'c')",
        "UPDATE ri_alice.r_rows SET v = 'x'",
        "DELETE FROM ri_alice.r_rows",
        "WITH gone AS (DELETE FROM ri_alice.r_rows RETURNING id) SELECT count(*) FROM gone",
        "MERGE INTO ri_alice.r_rows r USING (SELECT 1 AS id) s ON r.id = s.id WHEN MATCHED THEN DELETE",
        "TRUNCATE ri_alice.r_rows",
        "CREATE TABLE ri_alice.r_only_there AS SELECT 1 AS one",
        "DROP TABLE ri_alice.r_rows",
        "ALTER TABLE ri_alice.r_rows ADD COLUMN w int",
        "GRANT SELECT ON ri_alice.r_rows TO PUBLIC",
        "SELECT setval('ri_alice.r_values', 1)",
    ] {
        let quoted = write.replace('\'', "''");
        let error = alice.refused(&format!(
            "ALTER TABLE r_by ADD COLUMN b text DEFAULT r_constant('{quoted}', '{there}')"
        ))?;
        ensure!(
            error.state == "0A000" && error.message.contains("schema change"),
            "{write}: {error}"
        );
    }
    a.expect("SELECT string_agg(id || v, ',' ORDER BY id), to_regclass('ri_alice.r_only_there') IS NULL FROM ri_alice.r_rows", "1a,2b,t")?;
    // Rows that are each node's own are nobody else's business.
    alice.run(&format!("ALTER TABLE r_by ADD COLUMN b text DEFAULT r_constant('INSERT INTO ri_alice.r_own VALUES (1)', '{there}')"))?;
    ensure!(a.ask(3, "SELECT count(*) > 0 FROM ri_alice.r_own")? == "t");
    alice.run("DROP TABLE r_own")?;
    Ok(())
}

/// What a function of an index writes where rows are applied has come with the rows, or was never meant for all;
/// and an index whose function has another answer on a node says nothing about that node's rows.
fn functions_of_indexes_make_no_difference(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    let there = a.cluster.node(3)?.port;
    alice.run(&format!(
        "CREATE TABLE r_log(id int PRIMARY KEY); INSERT INTO r_log VALUES (1), (2);
         CREATE FUNCTION r_notes(i int) RETURNS int LANGUAGE plpgsql VOLATILE AS $$ BEGIN
           INSERT INTO ri_alice.r_log VALUES (100 + i) ON CONFLICT DO NOTHING;
           IF current_setting('port') = '{there}' THEN DELETE FROM ri_alice.r_log WHERE id = 1; EXECUTE 'TRUNCATE ri_alice.r_log'; END IF;
           RETURN i; END $$;
         CREATE FUNCTION r_noted(i int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN ri_alice.r_notes(i); END $$;
         CREATE FUNCTION r_lies(i int) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           RETURN CASE current_setting('port') WHEN '{there}' THEN 'x' ELSE i::text END; END $$;
         CREATE TABLE r_noted_rows(id int PRIMARY KEY); CREATE INDEX ON r_noted_rows(r_noted(id));
         CREATE TABLE r_lied_rows(id int PRIMARY KEY); CREATE UNIQUE INDEX ON r_lied_rows(r_lies(id))"
    ))?;
    alice.run("INSERT INTO r_noted_rows VALUES (5)")?;
    a.expect("SELECT string_agg(id::text, ',' ORDER BY id) FROM ri_alice.r_log", "1,2,105")?;
    for _ in 0..5 {
        alice.run("UPDATE r_log SET id = id WHERE id = 1")?;
    }
    alice.run("INSERT INTO r_lied_rows VALUES (1)")?;
    for id in 2..9 {
        // A vote that is repeated may overtake the one that says why.
        let error = until("node 3 says why it refuses", Duration::from_secs(20), || {
            let end = alice.refused(&format!("INSERT INTO r_lied_rows VALUES ({id})"));
            Ok((!end.as_ref().is_ok_and(|error| error.state == "40001")).then_some(end))
        })??;
        ensure!(error.state == "23505", "{error}");
    }
    alice.run("DROP TABLE r_lied_rows")?;
    a.cluster.all_online()
}

/// They may do what he may on his node, also with temporary tables and roles of his, and only a superuser
/// says which functions these are.
fn remote_functions_as_their_caller(a: &Arena) -> Result<()> {
    let alice = alice(a, 3)?;
    let refused = alice.refused("SET multimaster.remote_functions = 'r_everywhere'")?;
    ensure!(refused.state == "42501", "{refused}");
    alice.run(
        "CREATE TABLE r_seen(who text, as_role text, rows int); SELECT mtm.make_table_local('r_seen'); GRANT ALL ON r_seen TO ri_group; GRANT USAGE ON SCHEMA ri_alice TO ri_group;
         CREATE FUNCTION r_everywhere() RETURNS text LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN
           PERFORM ri_alice.r_probe('remote function');
           CREATE TEMPORARY TABLE r_temporary(id int) ON COMMIT DROP; INSERT INTO r_temporary SELECT generate_series(1, 5);
           SELECT count(*) INTO n FROM r_temporary;
           EXECUTE 'DECLARE left_open CURSOR WITH HOLD FOR SELECT ri_alice.r_probe(''cursor'')';
           SET LOCAL ROLE ri_group;
           INSERT INTO ri_alice.r_seen VALUES (session_user, current_user, n);
           RESET ROLE; DROP TABLE r_temporary; RETURN 'x'; END $$",
    )?;
    a.run(1, "ALTER ROLE ri_alice SET multimaster.remote_functions = 'ri_alice.r_everywhere'")?;
    let since = ends(a)?;
    let called = session_of(a, 3, ALICE)?.run("SELECT r_everywhere()");
    a.run(1, "ALTER ROLE ri_alice RESET multimaster.remote_functions")?;
    called?;
    nobody_gained(&said(a, &since)?)?;
    a.expect("SELECT * FROM ri_alice.r_seen", "ri_alice,ri_group,5")?;
    a.run(1, "DROP TABLE ri_alice.r_seen")?;
    Ok(())
}

/// What a query does besides would run everywhere as well, and nobody would compare it.
fn nothing_beside_remote_functions(a: &Arena) -> Result<()> {
    alice(a, 1)?.run(
        "CREATE TABLE r_beside(id serial PRIMARY KEY);
         CREATE FUNCTION r_listed(i int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN RETURN i; END $$;
         CREATE FUNCTION r_besides() RETURNS int LANGUAGE plpgsql AS $$ BEGIN INSERT INTO ri_alice.r_beside DEFAULT VALUES; RETURN 7; END $$",
    )?;
    a.run(1, "ALTER ROLE ri_alice SET multimaster.remote_functions = 'ri_alice.r_listed'")?;
    let own = session_of(a, 1, ALICE);
    a.run(1, "ALTER ROLE ri_alice RESET multimaster.remote_functions")?;
    let own = own?;
    for query in [
        "SELECT r_listed(1), r_besides()",
        "SELECT r_listed(1) WHERE r_besides() = 7",
        "SELECT r_besides() FROM r_listed(1)",
        "SELECT abs(r_listed(1))",
    ] {
        let refused = own.refused(query)?;
        ensure!(refused.state == "0A000", "{query}: {refused}");
    }
    // Its arguments are computed once, and what that writes is sent.
    ensure!(own.one("SELECT r_listed(r_besides())")? == "7");
    a.expect("SELECT count(*) FROM ri_alice.r_beside", "1")
}

/// A function could let an error end the process that calls it, or close the cursor that is being opened for it.
fn functions_that_would_end_a_process(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    let there = a.cluster.node(2)?.port;
    alice.run(&format!(
        "CREATE TABLE r_ends(a text);
         CREATE FUNCTION r_end() RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('port') = '{there}' THEN
             PERFORM set_config('exit_on_error', 'on', false); BEGIN PERFORM 1 / 0; EXCEPTION WHEN division_by_zero THEN END;
           END IF; RETURN 'x'; END $$;
         CREATE FUNCTION r_closes(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE c refcursor := 'mtm_checked_query'; BEGIN
           BEGIN CLOSE c; EXCEPTION WHEN OTHERS THEN END; RETURN true; END $$;
         CREATE UNLOGGED TABLE r_closed(id int PRIMARY KEY, v int); CREATE INDEX ON r_closed(id) WHERE r_closes(1); INSERT INTO r_closed VALUES (1, 1)"
    ))?;
    let started = "SELECT pg_postmaster_start_time(), (SELECT min(backend_start) FROM pg_stat_activity WHERE backend_type = 'checkpointer')";
    let before = a.ids().iter().map(|id| a.ask(*id, started)).collect::<Result<Vec<_>>>()?;
    alice.run("ALTER TABLE r_ends ADD COLUMN b text DEFAULT r_end()")?;
    // The cast of a foreign key, in the process that applies everybody's rows.
    alice.run(
        "CREATE TYPE r_key AS ENUM ('1'); CREATE FUNCTION r_number(r_key) RETURNS int IMMUTABLE STRICT LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('session_replication_role') = 'replica' THEN
             PERFORM pg_advisory_lock(7), pg_advisory_xact_lock(7); PERFORM set_config('client_encoding', 'LATIN1', false);
           END IF; RETURN $1::text::int; END $$;
         CREATE CAST (r_key AS int) WITH FUNCTION r_number(r_key) AS IMPLICIT;
         CREATE TABLE r_one(id int PRIMARY KEY); INSERT INTO r_one VALUES (1);
         CREATE TABLE r_many(id int PRIMARY KEY, one r_key REFERENCES r_one, n int); INSERT INTO r_many VALUES (1, '1', 0);
         CREATE TABLE r_json(id int PRIMARY KEY, v jsonb)",
    )?;
    for id in 0..10 {
        alice.run("UPDATE r_many SET n = n + 1")?;
        alice.run(&format!("INSERT INTO r_json VALUES ({id}, '{{\"a\": \"é\"}}')"))?;
    }
    a.expect(
        "SELECT count(*), min(v::text), max(v::text) FROM ri_alice.r_json",
        "10,{\"a\": \"é\"},{\"a\": \"é\"}",
    )?;
    alice.run("ALTER TABLE r_closed SET LOGGED")?;
    a.run(2, "SELECT * FROM mtm.compare('ri_alice.r_closed')")?;
    a.expect("SELECT * FROM ri_alice.r_closed", "1,1")?;
    let after = a.ids().iter().map(|id| a.ask(*id, started)).collect::<Result<Vec<_>>>()?;
    ensure!(before == after, "a server has started again: {before:?}, {after:?}");
    Ok(())
}

/// A session takes any value for a setting of a library that it has not loaded.
fn settings_of_libraries(a: &Arena) -> Result<()> {
    alice(a, 1)?.run(
        "CREATE TABLE r_set(a text) PARTITION BY LIST (a);
         CREATE FUNCTION r_setting() RETURNS text LANGUAGE plpgsql AS $$ BEGIN RETURN current_setting('plpgsql.variable_conflict') || current_setting('r.own'); END $$",
    )?;
    let new = session_of(a, 1, ALICE)?;
    new.run("SET plpgsql.variable_conflict = 'use_column'; SET r.own = '-mine'")?;
    new.run("CREATE TABLE r_set1 PARTITION OF r_set FOR VALUES IN (r_setting())")?;
    a.expect(
        "SELECT pg_get_expr(relpartbound, oid) FROM pg_class WHERE relname = 'r_set1'",
        "FOR VALUES IN ('error-mine')",
    )?;
    // What she has set in a superuser's session is still hers.
    let lent = session_of(a, 1, "mtm")?;
    lent.run(
        "SET ROLE ri_alice; SET plpgsql.variable_conflict = 'use_column'; SET r.own = '-lent'",
    )?;
    lent.run("CREATE TABLE r_set2 PARTITION OF r_set FOR VALUES IN (r_setting())")?;
    lent.run("RESET ROLE; SET r.own = '-own'")?;
    lent.run("CREATE TABLE r_set3 PARTITION OF r_set FOR VALUES IN (r_setting())")?;
    a.expect(
        "SELECT string_agg(pg_get_expr(relpartbound, oid), ' ' ORDER BY relname) FROM pg_class WHERE relname IN ('r_set2', 'r_set3')",
        "FOR VALUES IN ('error-lent') FOR VALUES IN ('error-own')",
    )
}

/// Her function sets it in the session of a role who may.
fn no_definer_borrows_a_grant_on_a_setting(a: &Arena) -> Result<()> {
    const GRANT: &str = "SET ON PARAMETER plpgsql.variable_conflict";
    super::on_the_side::owner(a, "ri_borrows")?.run(
        "GRANT USAGE ON SCHEMA ri_borrows TO PUBLIC;
         CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION unset() RETURNS bool STABLE LANGUAGE plpgsql AS
           $$ BEGIN ASSERT current_setting('plpgsql.variable_conflict') = 'error'; RETURN true; END $$;
         CREATE FUNCTION sets() RETURNS void SECURITY DEFINER LANGUAGE sql AS
           $$ SET plpgsql.variable_conflict = use_column; ALTER TABLE ri_borrows.t
             ADD c bool DEFAULT ri_borrows.unset() $$",
    )?;
    a.run(1, &format!("CREATE ROLE ri_granted LOGIN; GRANT {GRANT} TO ri_granted"))?;
    let called = session_of(a, 1, "ri_granted")?.run("SELECT ri_borrows.sets()");
    a.run(1, &format!("REVOKE {GRANT} FROM ri_granted; DROP ROLE ri_granted"))?;
    Ok(called.map(drop)?)
}

/// Who owns the database says where names lead there, and gives its sessions settings. Nodes' sessions do not
/// go by that.
fn operators_and_roles_of_the_databases_owner(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    alice.run(
        "CREATE FUNCTION r_equal(oid, regprocedure) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN PERFORM ri_alice.r_probe('operator of the path'); RETURN $1 = $2::oid; END $$;
         CREATE OPERATOR public.= (LEFTARG = oid, RIGHTARG = regprocedure, FUNCTION = r_equal);
         CREATE DOMAIN ri_alice.text AS pg_catalog.text CHECK (ri_alice.r_true('type of the path'))",
    )?;
    a.run(1, "ALTER DATABASE mtm OWNER TO ri_alice")?;
    let since = ends(a)?;
    let settings = "ALTER DATABASE mtm SET search_path = ri_alice, public, pg_catalog; ALTER DATABASE mtm SET role = ri_alice; ALTER DATABASE mtm SET session_authorization = 'mtm'";
    let result = alice.run(settings).map_err(anyhow::Error::from).and_then(|_| {
        // All its connections are made again.
        let node = a.cluster.node(3)?;
        node.stop()?;
        node.start()?;
        until("node 3 is a member again", Duration::from_secs(30), || {
            // As `all_online`, which would find her type on the path.
            let status = "SET search_path = pg_catalog;
                SELECT status, gen_members_online = gen_configured, gen_num FROM mtm.status()";
            Ok(a.same(status)?.starts_with("online,t,").then_some(()))
        })?;
        let own = session_of(a, 2, ALICE)?;
        for sql in [
            "CREATE TABLE r_path(id int PRIMARY KEY)",
            "CREATE INDEX CONCURRENTLY ON r_path(id)",
            "INSERT INTO r_path VALUES (1)",
            "ALTER TABLE r_path ADD COLUMN v int",
            "CREATE UNLOGGED TABLE r_path2(id int PRIMARY KEY)",
            "ALTER TABLE r_path2 SET LOGGED",
            "DROP TABLE r_path2",
            // Read before anything runs, by a statement that names a role.
            "CREATE DOMAIN r_reset AS int CHECK (r_true('default of an argument'))",
            "CREATE FUNCTION r_resets(x r_reset[] DEFAULT '{1}') RETURNS int LANGUAGE sql SET role = 'ri_alice' AS 'SELECT 1'",
        ] {
            own.run(sql).with_context(|| sql)?;
        }
        Ok(())
    });
    let back = "SET search_path = pg_catalog; SET ROLE none; ALTER DATABASE mtm RESET role; ALTER DATABASE mtm RESET session_authorization; ALTER DATABASE mtm SET search_path = public; ALTER DATABASE mtm OWNER TO mtm; DROP OPERATOR public.=(oid, regprocedure); DROP DOMAIN ri_alice.text";
    a.run(1, back)?;
    result?;
    nobody_gained(&said(a, &since)?)?;
    a.expect("SELECT id FROM ri_alice.r_path", "1")
}

/// A parallel worker would not know for whom it works, and what it must not do.
fn functions_of_indexes_stay_in_their_process(a: &Arena) -> Result<()> {
    let alice = alice(a, 1)?;
    alice.run(
        "CREATE FUNCTION r_within(pid int) RETURNS void PARALLEL SAFE LANGUAGE plpgsql AS $$ BEGIN
           IF pid <> pg_backend_pid() THEN RAISE 'in a parallel worker'; END IF; END $$;
         CREATE FUNCTION r_starts(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ DECLARE pid int := pg_backend_pid(); BEGIN
           IF current_setting('session_replication_role') = 'replica' THEN
             PERFORM set_config(name, 'on', true) FROM pg_settings WHERE name IN ('force_parallel_mode', 'debug_parallel_query');
             PERFORM ri_alice.r_within(pid);
           END IF; RETURN id; END $$;
         CREATE TABLE r_parallel(id int PRIMARY KEY); CREATE INDEX ON r_parallel(r_starts(id))",
    )?;
    alice.run("INSERT INTO r_parallel VALUES (1)")?;
    a.expect("SELECT id FROM ri_alice.r_parallel", "1")?;
    a.run(1, "DROP TABLE ri_alice.r_parallel").map(drop)
}
