//! Each kind of definition is changed on one node by hand, found, and mended by what is proposed.

use super::arena::{Arena, flat};
use super::checks;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::time::Duration;

checks!("repairs":
    every_kind_is_found_and_mended,
    what_is_his_is_made_as_him,
    advice_runs_nothing_of_his_unsaid,
    a_lent_schema_keeps_its_empty_rights,
    what_needs_his_code_is_advice,
    his_extensions_and_functions_are_not_taken_over,
    names_that_look_temporary,
    parts_of_what_is_his_there_wait,
    what_his_tables_refer_to_is_advice,
    tables_are_made_anew,
    children_are_made_anew_in_their_order,
    generated_columns_are_made_anew,
    types_are_made_anew,
    indexes_of_partitions_are_made_anew,
    rows_are_found_without_his_casts,
    rows_are_mended_without_his_domains,
    rows_are_mended_past_no_policy_of_others,
    rows_are_mended_whatever_the_session_has_set,
    the_surplus_one_of_equal_intervals_goes,
    what_is_committed_meanwhile_stays,
    rules_have_no_part_in_a_new_identity,
    relatives_of_other_owners,
    rows_of_a_partition_of_another_owner,
    no_schema_is_lent_to_his_functions,
    no_schema_is_lent_to_his_queries,
    a_lent_schema_stays_its_owners,
    no_definers_statement_is_left_out,
    his_functions_make_no_table,
    xml_is_updated_as_it_is_stored,
    xml_without_a_key_is_told_apart,
    no_repair_opens_what_was_closed,
    what_is_his_there_alone_is_not_called,
    many_differences_hide_no_guard,
    grant_options_are_told_apart,
    a_view_made_anew_warns_of_his_code,
    an_owner_comes_before_a_rename,
);

const MADE: &str = include_str!("repairs/made.sql");
const CHANGED: &str = include_str!("repairs/changed.sql");
const REMOVED: &str =
    "DROP PUBLICATION rep_published; DROP FOREIGN DATA WRAPPER rep_wrapper CASCADE;
     DROP SCHEMA rep_s CASCADE; DROP LANGUAGE rep_language CASCADE; DROP ACCESS METHOD rep_heap;
     REVOKE pg_monitor FROM rep_owner CASCADE; DROP OWNED BY rep_owner, rep_user; DROP ROLE rep_owner, rep_user;
     ALTER ROLE ALL RESET rep_all.changed; ALTER ROLE ALL RESET rep_all.lost";

const FOUND: &str =
    "SELECT node, problem, repair FROM mtm.compare() WHERE table_name || problem LIKE '%rep\\_%'";
/// What comes with something that was missing is found by the next comparison.
const ROUNDS: usize = 5;
const PATIENCE: Duration = Duration::from_secs(120);

fn every_kind_is_found_and_mended(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.on(1)?.patience(PATIENCE);
    session.run("CREATE ROLE rep_owner; CREATE ROLE rep_user")?;
    session.run(MADE)?;
    let drawn = draw(a)?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(&format!("SET search_path = rep_s; {CHANGED}"))?;
    // As the manual has it.
    admin.run("SET session_replication_role = replica; SET search_path = pg_catalog")?;

    let mut found = session.run(FOUND)?;
    let said = flat(&found);
    for (_, object) in CHANGED.lines().filter_map(|line| line.split_once("; -- ")) {
        ensure!(said.contains(&format!("2,{object} is ")), "no word of {object} in {said}");
    }
    ensure!(!said.contains("hush"), "a password is shown: {said}");
    ensure!(said.contains("(not shown) on node 1, (not shown) on node 2"), "{said}");
    ensure!(
        said.contains(",-- If nobody needs what it deletes: DROP TABLE rep_s.surplus"),
        "{said}"
    );
    for _ in 0..ROUNDS {
        for row in &found {
            ensure!(row[0].as_deref() == Some("2"), "another node differs: {row:?}");
            let repair = row[2].as_deref().with_context(|| format!("no repair: {row:?}"))?;
            mend(&admin, repair).with_context(|| format!("{row:?}"))?;
        }
        found = session.run(FOUND)?;
        if found.is_empty() {
            break;
        }
    }
    ensure!(found.is_empty(), "after the repairs: {}", flat(&found));
    // Whatever `mtm.compare()` may overlook.
    super::compare::everything(a)?;

    let all = [drawn, draw(a)?].concat();
    ensure!(all.iter().collect::<BTreeSet<_>>().len() == all.len(), "values repeat: {all:?}");
    session.run(REMOVED)?;
    Ok(())
}

/// How advice begins that is to be followed when nothing else helps.
const LAST: &str = "-- If this stays";

/// Runs a repair as it is, and does what it advises at once.
fn mend(admin: &Session, repair: &str) -> Result<()> {
    admin.run(repair)?;
    match repair.split_once(": ").filter(|_| repair.starts_with("--")) {
        Some(_) if repair.starts_with(LAST) => return Ok(()),
        Some((advice, statement)) if advice.starts_with("-- If ") => {
            admin.run(&statement.replace("\n-- ", "\n"))?
        }
        Some((advice, statement)) if advice.starts_with("-- With the value") => {
            admin.run(&statement.replace("...", "hush-1"))?
        }
        Some(_) => bail!("nothing can be done"),
        None => return Ok(()),
    };
    Ok(())
}

/// Values of all nodes from a sequence that is changed, and from one that is lost.
fn draw(a: &Arena) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for id in a.ids() {
        // Their shares alone keep the nodes apart. The last one gets further than the one that will forget.
        let query = format!(
            "SET multimaster.monotonic_sequences = off;
             SELECT name || nextval(name) FROM generate_series(1, 4 * {id}),
                    unnest(ARRAY['rep_s.numbers', 'rep_s.lost_numbers']) AS name"
        );
        all.extend(a.run(id, &query)?.into_iter().flatten().flatten());
    }
    Ok(all)
}

/// An ordinary role whose function fails for a superuser who is about to repair.
const BOB: &str = "CREATE ROLE rep_bob; CREATE SCHEMA rep_b AUTHORIZATION rep_bob; CREATE SCHEMA rep_a;
     GRANT USAGE ON SCHEMA rep_a TO rep_bob; SET ROLE rep_bob;
     CREATE FUNCTION rep_b.who() RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
       IF current_user <> 'rep_bob' AND current_setting('rep.unread', true) = 'on' THEN RAISE 'runs as %', current_user; END IF;
       RETURN true; END $$;
     CREATE DOMAIN rep_b.d AS int CHECK (rep_b.who()); CREATE TYPE rep_b.e AS ENUM ('a'); RESET ROLE";

/// With him and what is `made`, node 2 is `changed`. The repair of each object begins as `expected`; none runs his
/// function as somebody else, and with their advice they mend everything.
fn proposes(a: &Arena, made: &str, changed: &str, expected: &[(&str, &str)]) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, &format!("{BOB}; {made}"))?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(&format!("{changed}; SET search_path = pg_catalog"))?;
    let find = "SELECT object, repair FROM mtm.compare_definitions()
                WHERE concat(object, other_definition) ~ 'rep_[ab]'";
    let mut found = admin.run(find)?;
    let said = flat(&found);
    let expected = expected.iter().map(|(object, begin)| format!("{object},{begin}"));
    let mut wrong: Vec<String> = expected.filter(|line| !said.contains(line)).collect();
    for _ in 0..ROUNDS {
        for repair in found.iter().filter_map(|row| row[1].as_deref()) {
            if let Err(error) = admin.run(&format!("SET LOCAL rep.unread = on; {repair}")) {
                wrong.push(format!("{repair}: {error}"));
            } else if !repair.starts_with("--") {
                continue;
            }
            mend(&admin, repair).with_context(|| repair.to_owned())?;
        }
        found = admin.run(find)?;
        if found.is_empty() {
            break;
        }
    }
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    ensure!(wrong.is_empty() && found.is_empty(), "{wrong:#?} of {said}; left: {found:?}");
    Ok(())
}

const AS_HIM: &str = "SELECT mtm.repair_definition('rep_bob'";
const ADVICE: &str = "-- If you trust";

/// Until a repair is given he can add a cast, or put another table in the place of a parent.
fn what_is_his_is_made_as_him(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET ROLE rep_bob; SET search_path = rep_b;
         CREATE TABLE t(id int PRIMARY KEY, g bool GENERATED ALWAYS AS (length('a'::e::text) = 1 AND false) STORED);
         CREATE FUNCTION said(e) RETURNS text IMMUTABLE RETURN CASE WHEN who() THEN 'y' END; CREATE CAST (e AS text) WITH FUNCTION said;
         CREATE TABLE whole(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF whole FOR VALUES IN (1);
         CREATE TABLE u(id int PRIMARY KEY GENERATED ALWAYS AS IDENTITY); CREATE INDEX i ON u(id);
         CREATE SEQUENCE q; CREATE TYPE pair AS (a d); CREATE TYPE span AS RANGE (SUBTYPE = int);
         CREATE OPERATOR @@@ (FUNCTION = said, RIGHTARG = e); COMMENT ON TABLE u IS 'his'",
        "SET search_path = rep_b; DROP TABLE t, part; DROP INDEX i; ALTER TABLE u ALTER id DROP IDENTITY;
         DROP SEQUENCE q; DROP TYPE pair, span; DROP OPERATOR @@@ (NONE, e); COMMENT ON TABLE u IS NULL",
        &["table rep_b.t", "table rep_b.part", "index rep_b.i", "sequence rep_b.q", "type rep_b.pair"]
            .map(|object| (object, AS_HIM)),
    )
}

/// To drop a column the server computes what is constant in a partition key.
fn advice_runs_nothing_of_his_unsaid(a: &Arena) -> Result<()> {
    let table = |name| {
        format!("CREATE TABLE {name}(id serial) PARTITION BY LIST ((id > 0 AND rep_b.who()))")
    };
    proposes(
        a,
        &format!(
            "{}; CREATE TYPE rep_a.e AS ENUM (); CREATE TRANSFORM FOR rep_a.e LANGUAGE sql (FROM SQL WITH FUNCTION prsd_lextype(internal));
             SET ROLE rep_bob; {}; CREATE UNLOGGED TABLE rep_b.u()",
            table("rep_a.p"),
            table("rep_b.p")
        ),
        "ALTER TABLE rep_a.p ADD extra int; ALTER TABLE rep_b.p ADD extra int; ALTER TABLE rep_b.u SET LOGGED;
         ALTER SEQUENCE rep_b.p_id_seq SET UNLOGGED; COMMENT ON TRANSFORM FOR rep_a.e LANGUAGE sql IS 'x'",
        &[
            ("column rep_a.p.extra", "-- If nobody needs what it deletes, and you trust"),
            ("column rep_b.p.extra", &format!("-- If nobody needs what it deletes: {AS_HIM}")),
            ("table rep_b.u", &format!("-- If its rows may be lost in a crash: {AS_HIM}")),
            ("sequence rep_b.p_id_seq", "ALTER SEQUENCE"),
        ],
    )
}

fn a_lent_schema_keeps_its_empty_rights(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET ROLE rep_bob; CREATE TABLE rep_b.t(id int); CREATE INDEX i ON rep_b.t(id); REVOKE ALL ON SCHEMA rep_b FROM rep_bob",
        "DROP INDEX rep_b.i",
        &[("index rep_b.i", AS_HIM)],
    )
}

/// It belongs to a superuser, and leads to his types, perhaps through others.
fn what_needs_his_code_is_advice(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET search_path = rep_a; CREATE TYPE pair AS (a rep_b.d); CREATE VIEW v AS SELECT '(1)'::pair;
         CREATE TABLE t(id int PRIMARY KEY, b bool DEFAULT ('{1}'::rep_b.d[] IS NULL));
         CREATE POLICY p ON t USING ('{1}'::rep_b.d[] IS NULL); GRANT TRIGGER ON t TO rep_bob;
         CREATE DOMAIN own AS int CHECK (rep_b.who()); CREATE FUNCTION f(bool DEFAULT '{1}'::own[] IS NULL) RETURNS int RETURN 1;
         CREATE TABLE u(id int PRIMARY KEY, c text); CREATE TABLE tame(id int PRIMARY KEY DEFAULT 1);
         CREATE TABLE paired(p pair); GRANT SELECT ON paired TO rep_bob;
         SET ROLE rep_bob; CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW WHEN ('{1}'::rep_b.d[] IS NULL)
           EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        "SET search_path = rep_a; DROP VIEW v; DROP POLICY p ON t; DROP TRIGGER g ON t; DROP FUNCTION f;
         ALTER TABLE t ALTER b DROP DEFAULT; ALTER TABLE u ALTER c TYPE rep_b.e USING 'a';
         ALTER TABLE tame ALTER id DROP DEFAULT; REVOKE ALL ON t, paired FROM rep_bob",
        &[
            ("trigger g on rep_a.t", ADVICE),
            ("policy p on rep_a.t", ADVICE),
            ("view rep_a.v", ADVICE),
            ("function rep_a.f(boolean)", ADVICE),
            ("column rep_a.u.c", ADVICE),
            ("default of column rep_a.tame.id", "ALTER"),
            ("grant to rep_bob on table rep_a.t", "-- Mend the table's row security"),
            ("grant to rep_bob on table rep_a.paired", "GRANT"),
        ],
    )
}

fn his_extensions_and_functions_are_not_taken_over(a: &Arena) -> Result<()> {
    proposes(
        a,
        "CREATE FUNCTION rep_a.f() RETURNS int SECURITY DEFINER RETURN 1;
         GRANT CREATE ON DATABASE mtm TO rep_bob; SET ROLE rep_bob; CREATE EXTENSION tcn SCHEMA rep_b",
        "DROP EXTENSION tcn; ALTER FUNCTION rep_a.f OWNER TO rep_bob;
         CREATE OR REPLACE FUNCTION rep_a.f() RETURNS int SECURITY DEFINER RETURN 2",
        &[("extension tcn", ADVICE), ("owner of function rep_a.f()", ADVICE)],
    )
}

fn names_that_look_temporary(a: &Arena) -> Result<()> {
    proposes(
        a,
        r#"CREATE COLLATION rep_a."a pg_temp.b" (LOCALE = 'C'); CREATE TYPE rep_a."a pg_temp" AS ENUM ()"#,
        r#"ALTER COLLATION rep_a."a pg_temp.b" OWNER TO rep_bob; COMMENT ON TYPE rep_a."a pg_temp" IS 'x'"#,
        &[
            (r#"collation rep_a."a pg_temp.b""#, ""),
            (r#"comment on type rep_a."a pg_temp""#, "COMMENT"),
        ],
    )
}

fn parts_of_what_is_his_there_wait(a: &Arena) -> Result<()> {
    proposes(
        a,
        "CREATE DOMAIN rep_a.n AS int CONSTRAINT c CHECK (VALUE > 0)",
        "ALTER DOMAIN rep_a.n DROP CONSTRAINT c; ALTER DOMAIN rep_a.n OWNER TO rep_bob",
        &[("constraint c on rep_a.n", "-- It has another owner")],
    )
}

/// The server checks his foreign key again, and plans a query of his table for that.
fn what_his_tables_refer_to_is_advice(a: &Arena) -> Result<()> {
    proposes(
        a,
        "CREATE TABLE rep_a.p(id bigint PRIMARY KEY); GRANT REFERENCES ON rep_a.p TO rep_bob; SET ROLE rep_bob;
         CREATE TABLE rep_b.c(id int PRIMARY KEY, p int REFERENCES rep_a.p); CREATE INDEX ON rep_b.c(id) WHERE rep_b.who()",
        "ALTER TABLE rep_a.p ALTER id TYPE int",
        &[("column rep_a.p.id", ADVICE)],
    )
}

/// He has `made` something that is `changed` on node 2. Repairs mend it, and run his function as nobody else. Only
/// advice drops a table or a column, and the table `kept` is never dropped.
fn makes_anew(a: &Arena, made: &str, changed: &str) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let as_him = "SET ROLE rep_bob; SET search_path = rep_b";
    a.run(
        1,
        &format!(
            "{BOB}; GRANT EXECUTE ON FUNCTION mtm.write_locally() TO rep_bob; {as_him}; {made}"
        ),
    )?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(&format!("{as_him}; {changed}; RESET ROLE; SET search_path = pg_catalog"))?;
    admin.run("SET session_replication_role = replica; SET rep.unread = on")?;
    let mended = mend_all(&admin).and_then(|()| super::compare::everything(a));
    a.run(1, "DROP FOREIGN DATA WRAPPER IF EXISTS rep_far CASCADE")?;
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    mended
}

/// Repairs and compares until nothing is left. A statement may fail for want of a later one.
fn mend_all(admin: &Session) -> Result<()> {
    let find = "SELECT object, repair FROM mtm.compare_definitions() WHERE object ~ 'rep_[ab]'";
    let mut log = Vec::new();
    for round in 0..3 * ROUNDS {
        let found = admin.run(find)?;
        if found.is_empty() {
            ensure!(round > 0, "nothing is found");
            return Ok(admin.run("SELECT mtm.repair_rows()").map(drop)?);
        }
        log = vec![flat(&found)];
        let mut run = |sql: &str| admin.run(sql).map_err(|e| log.push(e.to_string())).is_ok();
        let repairs = found.iter().filter_map(|row| row[1].as_deref());
        let mut has_helped = false;
        for repair in repairs.clone() {
            let is_advice = repair.starts_with("--");
            ensure!(is_advice || !repair.contains("CASCADE"), "may be run unread: {repair}");
            ensure!(!repair.contains("hush") && !repair.contains("kept CASCADE"), "{repair}");
            let has_run = run(repair);
            ensure!(has_run || !is_advice, "is no comment: {repair}");
            has_helped |= has_run && !is_advice;
        }
        if !has_helped {
            for (_, statement) in repairs.filter_map(|it| it.strip_prefix(LAST)?.split_once(": ")) {
                has_helped |= run(&statement.replace("\n-- ", "\n"));
            }
        }
        // A column that has come back needs its values before NOT NULL or a key.
        if !has_helped && flat(&admin.run("SELECT mtm.repair_rows()")?) == "0" {
            break;
        }
    }
    bail!("left: {log:#?}")
}

/// Order of columns, partition key, order of parents, server.
fn tables_are_made_anew(a: &Arena) -> Result<()> {
    makes_anew(
        a,
        "CREATE TABLE \"t'\n\\\"(id int PRIMARY KEY, a int, b bool GENERATED ALWAYS AS (who()) STORED);
         INSERT INTO \"t'\n\\\" VALUES (1, 2); CREATE VIEW v AS SELECT id FROM \"t'\n\\\";
         CREATE TABLE whole(a int, b int) PARTITION BY LIST (a); CREATE TABLE part PARTITION OF whole DEFAULT;
         CREATE TABLE ma(a int); CREATE TABLE pa(b int); CREATE TABLE child(b int, c int) INHERITS (ma, pa);
         INSERT INTO whole VALUES (1, 2); INSERT INTO child VALUES (1, 2, 3); CREATE TABLE kept(a int, b int);
         RESET ROLE; CREATE FOREIGN DATA WRAPPER rep_far; CREATE SERVER rep_1 FOREIGN DATA WRAPPER rep_far;
         CREATE SERVER rep_2 FOREIGN DATA WRAPPER rep_far; CREATE FOREIGN TABLE far(a int) SERVER rep_1 OPTIONS (a 'b')",
        "ALTER TABLE \"t'\n\\\" DROP a, ADD a int; DROP TABLE whole; CREATE TABLE whole(a int, b int) PARTITION BY LIST (b);
         ALTER TABLE child NO INHERIT ma; ALTER TABLE child INHERIT ma; ALTER TABLE kept DROP b;
         RESET ROLE; DROP FOREIGN TABLE far; CREATE FOREIGN TABLE far(a int) SERVER rep_2 OPTIONS (password 'hush')",
    )
}

/// It is not the one that their parents would give them.
fn children_are_made_anew_in_their_order(a: &Arena) -> Result<()> {
    makes_anew(
        a,
        "CREATE TABLE ma(a text CHECK (a > ''), g int GENERATED ALWAYS AS (1) STORED); ALTER TABLE ma ALTER a SET STORAGE MAIN;
         CREATE TABLE child(b int, h int GENERATED ALWAYS AS (2) STORED) INHERITS (ma); ALTER TABLE ma ADD c int;
         CREATE TABLE whole(a int PRIMARY KEY, b int CONSTRAINT c CHECK (b > 0)) PARTITION BY LIST (a);
         CREATE TABLE part(b int CONSTRAINT c CHECK (b > 0), a int NOT NULL); ALTER TABLE whole ATTACH PARTITION part DEFAULT;
         INSERT INTO whole VALUES (1, 2); INSERT INTO child(a, b, c) VALUES ('a', 2, 3)",
        "ALTER TABLE child DROP b, ADD b int; DROP TABLE part; CREATE TABLE part PARTITION OF whole DEFAULT",
    )
}

fn generated_columns_are_made_anew(a: &Arena) -> Result<()> {
    makes_anew(
        a,
        "CREATE TABLE kept(id int PRIMARY KEY, g bool GENERATED ALWAYS AS (who()) STORED) PARTITION BY LIST (id);
         CREATE TABLE part PARTITION OF kept DEFAULT; CREATE TABLE t(g int GENERATED ALWAYS AS (1) STORED, a int);
         CREATE INDEX ON t(g); INSERT INTO kept VALUES (1); INSERT INTO t(a) VALUES (1)",
        "ALTER TABLE kept ALTER g DROP EXPRESSION; ALTER TABLE t DROP g, DROP a, ADD g int GENERATED ALWAYS AS (2) STORED, ADD a int",
    )
}

fn types_are_made_anew(a: &Arena) -> Result<()> {
    makes_anew(
        a,
        "CREATE TYPE pair AS (a int, b d); CREATE TYPE moved AS ENUM ('a', 'b');
         CREATE TABLE kept(id int PRIMARY KEY, e e NOT NULL, p pair); INSERT INTO kept VALUES (1, 'a', '(1,2)');
         CREATE TABLE keyed(id int, e e PRIMARY KEY); INSERT INTO keyed VALUES (1, 'a')",
        "ALTER TYPE pair DROP ATTRIBUTE a, ADD ATTRIBUTE a int; ALTER TYPE e ADD VALUE 'more';
         DROP TYPE moved; CREATE TYPE moved AS ENUM ('b', 'a')",
    )
}

/// Under another parent, under one at all, surplus, with another name; partitioned ones with other parameters.
fn indexes_of_partitions_are_made_anew(a: &Arena) -> Result<()> {
    makes_anew(
        a,
        "CREATE TABLE t(id int, a int, b int, c int, d int, PRIMARY KEY (id) WITH (fillfactor = 70)) PARTITION BY LIST (id);
         CREATE TABLE mid PARTITION OF t DEFAULT PARTITION BY LIST (id); CREATE TABLE leaf PARTITION OF mid DEFAULT;
         ALTER INDEX leaf_pkey RENAME TO \"leaf's key\"; INSERT INTO t VALUES (1);
         CREATE INDEX a1 ON ONLY mid(a); CREATE INDEX a2 ON mid(a); CREATE INDEX b1 ON ONLY mid(b); CREATE INDEX b2 ON leaf(b);
         CREATE INDEX c1 ON ONLY mid(c); CREATE INDEX d1 ON t(d); CREATE INDEX kept ON t(a, b)",
        "DROP INDEX a2; CREATE INDEX a2 ON ONLY mid(a); CREATE INDEX ON leaf(a); ALTER INDEX a1 ATTACH PARTITION leaf_a_idx;
         ALTER INDEX b1 ATTACH PARTITION b2; CREATE INDEX c2 ON leaf(c); ALTER INDEX c1 ATTACH PARTITION c2;
         DROP INDEX d1; CREATE INDEX ON mid(d) WITH (fillfactor = 50); CREATE INDEX d1 ON t(d);
         ALTER INDEX leaf_a_b_idx RENAME TO other; ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id)",
    )
}

/// With him and what is `made`, rows of `table` are `changed` on node 2, and repaired in the same session.
fn mends_rows(a: &Arena, made: &str, changed: &str, table: &str) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, &format!("{BOB}; {made}"))?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(&format!("{changed}; SET rep.unread = on"))?;
    let repaired = admin.run(&format!("SELECT mtm.repair_rows('{table}')"));
    let same = a.same(&format!("SELECT r::text, pg_column_size(r) FROM {table} AS r ORDER BY 1"));
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    repaired?;
    same.map(drop)
}

/// With an implicit one the server would compare the keys as texts.
fn rows_are_found_without_his_casts(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        "CREATE TABLE rep_a.t(k rep_b.e PRIMARY KEY, v int); INSERT INTO rep_a.t VALUES ('a', 1); SET ROLE rep_bob;
         CREATE FUNCTION rep_b.said(rep_b.e) RETURNS text RETURN CASE WHEN rep_b.who() THEN 'a' END;
         CREATE CAST (rep_b.e AS text) WITH FUNCTION rep_b.said AS IMPLICIT",
        "UPDATE rep_a.t SET v = 2",
        "rep_a.t",
    )
}

/// He can give it a check at any time, without the table's owner.
fn rows_are_mended_without_his_domains(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        "CREATE DOMAIN rep_b.later AS int; ALTER DOMAIN rep_b.later OWNER TO rep_bob;
         CREATE TABLE rep_a.t(k rep_b.later PRIMARY KEY, v rep_b.later[]); INSERT INTO rep_a.t VALUES (1, '{1}'), (2, '{2}');
         SET ROLE rep_bob; ALTER DOMAIN rep_b.later ADD CHECK (rep_b.who()) NOT VALID",
        "DELETE FROM rep_a.t WHERE k = 1; UPDATE rep_a.t SET v = NULL",
        "rep_a.t",
    )?;
    // Those of others hold for his own table's triggers.
    mends_rows(
        a,
        "CREATE DOMAIN rep_a.small AS int CHECK (VALUE < 9); SET ROLE rep_bob;
         CREATE TABLE rep_b.t(k rep_a.small PRIMARY KEY); INSERT INTO rep_b.t VALUES (1);
         CREATE FUNCTION rep_b.tries() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           EXECUTE 'SELECT 9::rep_a.small'; RAISE 'unchecked'; EXCEPTION WHEN check_violation THEN RETURN NEW; END $$;
         CREATE TRIGGER g BEFORE INSERT ON rep_b.t FOR EACH ROW EXECUTE FUNCTION rep_b.tries();
         ALTER TABLE rep_b.t ENABLE REPLICA TRIGGER g",
        "DELETE FROM rep_b.t",
        "rep_b.t",
    )
}

/// His own policy is passed. The one behind another role's view holds for his rules and checks.
fn rows_are_mended_past_no_policy_of_others(a: &Arena) -> Result<()> {
    let forced = "ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    for looks in [
        "CREATE RULE r AS ON INSERT TO rep_b.t DO ALSO SELECT secret::int FROM rep_a.v;
         ALTER TABLE rep_b.t ENABLE ALWAYS RULE r",
        "ALTER TABLE rep_b.t ADD CHECK (query_to_xml('TABLE rep_a.v', true, true, '')::text !~ 'hush')",
    ] {
        let made = format!(
            "CREATE TABLE rep_a.s AS SELECT 'hush' AS secret; ALTER TABLE rep_a.s {forced}, OWNER TO pg_checkpoint;
             CREATE VIEW rep_a.v AS TABLE rep_a.s; ALTER VIEW rep_a.v OWNER TO pg_checkpoint;
             GRANT SELECT ON rep_a.v TO rep_bob; SET ROLE rep_bob;
             CREATE TABLE rep_b.t AS SELECT 1 AS v; ALTER TABLE rep_b.t {forced}; {looks}"
        );
        mends_rows(a, &made, "UPDATE rep_b.t SET v = 2", "rep_b.t").context(looks)?;
    }
    Ok(())
}

fn rows_are_mended_whatever_the_session_has_set(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        "CREATE TABLE rep_a.t(id int PRIMARY KEY, v text[], x xml); INSERT INTO rep_a.t VALUES (1, '{NULL}', E'\\n\\na<b/>')",
        "DELETE FROM rep_a.t; SET array_nulls = off; SET xmloption = document",
        "rep_a.t",
    )
}

fn the_surplus_one_of_equal_intervals_goes(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        "CREATE TABLE rep_a.t AS SELECT interval '1 day' AS v",
        "INSERT INTO rep_a.t VALUES ('24 hours'), (NULL)",
        "rep_a.t",
    )
}

/// A client changes the row after it was compared.
fn what_is_committed_meanwhile_stays(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // A row with an identity is deleted and inserted.
    for column in ["int DEFAULT 2", "int GENERATED ALWAYS AS IDENTITY (START 2)"] {
        is_repaired_beside(a, column, "UPDATE mended_late SET id = 3, v = DEFAULT", "3")?;
        is_repaired_beside(a, column, "DELETE FROM mended_late", "0")?;
    }
    is_repaired_beside(a, "int DEFAULT 2", "UPDATE mended_late SET v = 3", "1")
}

fn is_repaired_beside(a: &Arena, column: &str, change: &str, keys: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE TABLE mended_late(id int PRIMARY KEY, v {column}); INSERT INTO mended_late OVERRIDING SYSTEM VALUE VALUES (1, 1)"
        ),
    )?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run("UPDATE mended_late SET v = DEFAULT")?;
    let client = a.on(2)?;
    client.run(&format!("BEGIN; {change}"))?;
    let waits =
        format!("SELECT {} = ANY (pg_blocking_pids({}))", client.backend()?, admin.backend()?);
    let (repaired, committed) = Arena::both(
        || admin.run("SELECT mtm.repair_rows('mended_late')"),
        || -> Result<()> {
            until("the repair waits", PATIENCE, || Ok((a.ask(2, &waits)? == "t").then_some(())))?;
            Ok(client.run("COMMIT").map(drop)?)
        },
    );
    let same = a.expect(
        "SELECT coalesce(sum(id), 0), count(*) FILTER (WHERE v = 1) FROM mended_late",
        &format!("{keys},0"),
    );
    a.run(1, "DROP TABLE mended_late")?;
    repaired?;
    committed.and(same)
}

fn rules_have_no_part_in_a_new_identity(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    for (does, left) in
        [("INSTEAD UPDATE ruled SET id = 9 RETURNING ruled.*", "1,f"), ("ALSO SELECT 1", "1,t")]
    {
        a.run(
            1,
            &format!(
                "CREATE TABLE ruled(id int PRIMARY KEY, v int GENERATED ALWAYS AS IDENTITY); INSERT INTO ruled VALUES (1);
                 CREATE RULE r AS ON DELETE TO ruled DO {does}; ALTER TABLE ruled ENABLE ALWAYS RULE r"
            ),
        )?;
        admin.run("UPDATE ruled SET v = DEFAULT")?;
        let (repaired, rows) = (
            admin.run("SELECT mtm.repair_rows('ruled')"),
            a.ask(2, "SELECT id, v = 1 FROM ruled")?,
        );
        a.run(1, "DROP TABLE ruled")?;
        repaired?;
        ensure!(rows == left, "{does}: {rows}");
    }
    Ok(())
}

/// Neither owner alone may give what concerns both tables.
fn relatives_of_other_owners(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET search_path = rep_b; CREATE TABLE rep_a.whole(id int) PARTITION BY LIST (id);
         CREATE TABLE lost PARTITION OF rep_a.whole FOR VALUES IN (1); ALTER TABLE lost OWNER TO rep_bob;
         CREATE TABLE loose PARTITION OF rep_a.whole FOR VALUES IN (2); ALTER TABLE loose OWNER TO rep_bob;
         CREATE INDEX own ON loose(id);
         CREATE TABLE his(id int CONSTRAINT c CHECK (id > 0), v int) PARTITION BY LIST (id); ALTER TABLE his OWNER TO rep_bob;
         CREATE TABLE rep_a.part PARTITION OF his DEFAULT",
        "SET search_path = rep_b; DROP TABLE lost; ALTER TABLE rep_a.whole DETACH PARTITION loose; DROP INDEX own;
         ALTER TABLE his DROP CONSTRAINT c, DROP v",
        &[
            ("table rep_b.lost", ADVICE),
            ("parent rep_a.whole of table rep_b.loose", ADVICE),
            ("column rep_b.his.v", ADVICE),
            ("constraint c on rep_b.his", ADVICE),
            ("index rep_b.own", AS_HIM),
        ],
    )
}

/// He needs no right on the parent, nor on its schema.
fn rows_of_a_partition_of_another_owner(a: &Arena) -> Result<()> {
    for rights in ["", "REVOKE ALL ON SCHEMA rep_a FROM rep_bob"] {
        let made = format!(
            "CREATE TABLE rep_a.t(id int PRIMARY KEY, v int) PARTITION BY RANGE (id);
             CREATE TABLE rep_a.part PARTITION OF rep_a.t FOR VALUES FROM (0) TO (9);
             ALTER TABLE rep_a.part OWNER TO rep_bob; INSERT INTO rep_a.t VALUES (1, 1), (2, 2); {rights}"
        );
        let changed = "UPDATE rep_a.t SET id = 3 WHERE id = 1; UPDATE rep_a.t SET v = 0";
        mends_rows(a, &made, changed, "rep_a.t").with_context(|| format!("after {rights:?}"))?;
    }
    Ok(())
}

/// The repair gets to his table in a schema that he may not use. His trigger must not get to the others there.
fn no_schema_is_lent_to_his_functions(a: &Arena) -> Result<()> {
    for (path, table) in [("pg_catalog", "rep_a.secret"), ("rep_a", "secret")] {
        let made = format!(
            "CREATE TABLE rep_a.secret AS SELECT 'secret' AS s; GRANT SELECT ON rep_a.secret TO PUBLIC;
             CREATE TABLE rep_a.t(id int PRIMARY KEY, v text); INSERT INTO rep_a.t VALUES (1, 'x');
             CREATE FUNCTION rep_b.reads() RETURNS trigger LANGUAGE plpgsql SET search_path = {path} AS $$ BEGIN
               EXECUTE 'SELECT s FROM {table}' INTO NEW.v; RETURN NEW;
               EXCEPTION WHEN insufficient_privilege OR undefined_table THEN RETURN NEW; END $$;
             CREATE TRIGGER reads BEFORE INSERT ON rep_a.t FOR EACH ROW EXECUTE FUNCTION rep_b.reads();
             ALTER TABLE rep_a.t ENABLE REPLICA TRIGGER reads, OWNER TO rep_bob; REVOKE ALL ON SCHEMA rep_a FROM rep_bob"
        );
        mends_rows(a, &made, "DELETE FROM rep_a.t", "rep_a.t").context(table)?;
    }
    Ok(())
}

/// Nor those that he gives to functions in C as text, or that run in parallel workers.
fn no_schema_is_lent_to_his_queries(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, &format!(
        "{BOB}; CREATE EXTENSION tablefunc SCHEMA rep_b; CREATE FUNCTION rep_a.secret() RETURNS text IMMUTABLE RETURN 'x';
         CREATE FUNCTION rep_b.looks() RETURNS int IMMUTABLE PARALLEL SAFE LANGUAGE plpgsql SET search_path = rep_a AS
           $$ BEGIN IF to_regproc('secret') IS NOT NULL THEN RAISE 'found'; END IF; RETURN 0; END $$;
         CREATE TABLE rep_a.t WITH (parallel_workers = 1) AS SELECT 1 AS id;
         ALTER TABLE rep_a.t OWNER TO rep_bob; REVOKE ALL ON SCHEMA rep_a FROM rep_bob"
    ))?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    let states = [
        "SELECT FROM rep_b.crosstab('SELECT 1, 1, rep_a.secret()') AS c(k int, s text)",
        "SELECT query_to_xmlschema('SELECT rep_a.secret()', true, false, '')",
        "CREATE INDEX ON rep_a.t((id + rep_b.looks()))",
    ]
    .map(|repair| {
        let done = admin
            .run(&format!("BEGIN; SELECT mtm.repair_definition('rep_bob', $${repair}$$, 'rep_a')"));
        let undone = admin.run("ROLLBACK");
        done.and(undone).err().map(|error| error.state).unwrap_or_default()
    });
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    ensure!(states == ["42501", "42501", ""], "{states:?}");
    Ok(())
}

/// Not by EXPLAIN ANALYZE either, of one that looks temporary until it is planned.
fn his_functions_make_no_table(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, &format!(
        "{BOB}; CREATE FUNCTION rep_b.turns() RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           RETURN set_config('search_path', 'rep_a', true); END $$;
         CREATE FUNCTION rep_b.makes() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN SET LOCAL search_path = pg_temp;
           EXECUTE 'EXPLAIN ANALYZE CREATE TABLE made AS SELECT rep_b.turns()'; RETURN true; END $$;
         RESET ROLE; CREATE TABLE rep_a.t AS SELECT 1 AS id; ALTER TABLE rep_a.t OWNER TO rep_bob"
    ))?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run("BEGIN; SELECT mtm.repair_definition('rep_bob', 'ALTER TABLE rep_a.t ADD CHECK (rep_b.makes())', 'rep_a')")?;
    let made = admin.one("SELECT to_regclass('rep_a.made') IS NOT NULL")?;
    admin.run("ROLLBACK")?;
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    ensure!(made == "f", "he has made a table where he may not");
    Ok(())
}

/// Even if that one is a member of the role to which it is lent.
fn a_lent_schema_stays_its_owners(a: &Arena) -> Result<()> {
    let made = "CREATE ROLE mended_member IN ROLE rep_bob; ALTER SCHEMA rep_a OWNER TO mended_member; SET ROLE mended_member;
         CREATE FUNCTION rep_a.ok() RETURNS bool SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN PERFORM FROM rep_a.t; RETURN true; END $$;
         CREATE TABLE rep_a.t(id int PRIMARY KEY CHECK (rep_a.ok())); INSERT INTO rep_a.t VALUES (1); RESET ROLE;
         ALTER TABLE rep_a.t OWNER TO rep_bob; REVOKE ALL ON SCHEMA rep_a FROM rep_bob";
    mends_rows(a, made, "DELETE FROM rep_a.t", "rep_a.t")?;
    a.run(1, "DROP ROLE IF EXISTS mended_member").map(drop)
}

/// It may rely on the statement to fail.
fn no_definers_statement_is_left_out(a: &Arena) -> Result<()> {
    let made = "CREATE TABLE rep_a.claimed(); CREATE FUNCTION rep_a.claim() RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS
           'BEGIN CREATE TABLE rep_a.claimed(); END';
         CREATE FUNCTION rep_a.ok() RETURNS bool LANGUAGE plpgsql AS
           'BEGIN PERFORM rep_a.claim(); RETURN false; EXCEPTION WHEN duplicate_table OR feature_not_supported THEN RETURN true; END';
         GRANT USAGE ON SCHEMA rep_a TO rep_bob;
         CREATE TABLE rep_a.t(id int PRIMARY KEY CHECK (rep_a.ok())); INSERT INTO rep_a.t VALUES (1);
         ALTER TABLE rep_a.t OWNER TO rep_bob";
    mends_rows(a, made, "DELETE FROM rep_a.t", "rep_a.t")
}

fn xml_is_updated_as_it_is_stored(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        r"CREATE TABLE rep_a.t(id int PRIMARY KEY, x xml); INSERT INTO rep_a.t VALUES (1, E'\n\na<b/>')",
        "UPDATE rep_a.t SET x = '<c/>'",
        "rep_a.t",
    )
}

fn xml_without_a_key_is_told_apart(a: &Arena) -> Result<()> {
    mends_rows(
        a,
        "CREATE TABLE rep_a.t(x xml); INSERT INTO rep_a.t VALUES ('<a/>')",
        r#"INSERT INTO rep_a.t VALUES ('<?xml version="1.0"?><a/>')"#,
        "rep_a.t",
    )
}

/// Not by default privileges, and not by a grant that comes before row security.
fn no_repair_opens_what_was_closed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, BOB)?;
    a.run(
        1,
        "CREATE FUNCTION rep_a.f() RETURNS int RETURN 1; REVOKE ALL ON FUNCTION rep_a.f FROM PUBLIC;
         CREATE VIEW rep_a.v AS SELECT 1; CREATE TABLE rep_a.t(id int PRIMARY KEY); CREATE SEQUENCE rep_a.s;
         CREATE TABLE rep_a.guarded(e rep_b.e); ALTER TABLE rep_a.guarded ENABLE ROW LEVEL SECURITY;
         GRANT SELECT ON rep_a.guarded TO rep_bob; CREATE TYPE rep_a.r AS (i int); CREATE TABLE rep_a.typed OF rep_a.r",
    )?;
    for kind in ["FUNCTIONS", "TABLES", "SEQUENCES", "TYPES"] {
        a.run(
            1,
            &format!("ALTER DEFAULT PRIVILEGES IN SCHEMA rep_a GRANT ALL ON {kind} TO rep_bob"),
        )?;
    }
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(
        "DROP FUNCTION rep_a.f; DROP VIEW rep_a.v; DROP TABLE rep_a.t, rep_a.guarded; DROP SEQUENCE rep_a.s;
         ALTER TABLE rep_a.typed NOT OF; SET search_path = pg_catalog",
    )?;
    let find = "SELECT repair FROM mtm.compare_definitions() WHERE object ~ 'rep_a'";
    let open = "SELECT relname FROM pg_class WHERE relnamespace = 'rep_a'::regnamespace AND NOT relrowsecurity
                  AND has_table_privilege('rep_bob', oid, 'SELECT')
                UNION SELECT 'f' WHERE has_function_privilege('rep_bob', to_regproc('rep_a.f'), 'EXECUTE')";
    let mut opened = BTreeSet::new();
    for _ in 0..ROUNDS {
        for repair in admin.run(find)?.into_iter().flatten().flatten() {
            mend(&admin, &repair)?;
            opened.extend(admin.run(open)?.into_iter().flatten().flatten());
        }
    }
    let left = admin.run(find)?;
    a.run(1, "DROP SCHEMA rep_a, rep_b CASCADE; DROP OWNED BY rep_bob; DROP ROLE rep_bob")?;
    ensure!(opened.is_empty() && left.is_empty(), "opened: {opened:?}; left: {left:?}");
    Ok(())
}

fn what_is_his_there_alone_is_not_called(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET search_path = rep_a; CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION f(int) RETURNS bool IMMUTABLE RETURN true; CREATE INDEX i ON t(f(id))",
        "DROP INDEX rep_a.i; ALTER FUNCTION rep_a.f OWNER TO rep_bob",
        &[("index rep_a.i", ADVICE)],
    )
}

/// Only a thousand are shown, and by their names grants come before owners and policies.
fn many_differences_hide_no_guard(a: &Arena) -> Result<()> {
    let columns: Vec<String> = (0..1_001).map(|number| format!("c{number}")).collect();
    proposes(
        a,
        &format!(
            "CREATE TABLE rep_a.t({} int); GRANT SELECT ({}) ON rep_a.t TO rep_bob;
             ALTER TABLE rep_a.t ENABLE ROW LEVEL SECURITY; CREATE DOMAIN rep_a.n AS int CONSTRAINT c CHECK (VALUE > 0)",
            columns.join(" int, "),
            columns.join(", ")
        ),
        "REVOKE ALL ON rep_a.t FROM rep_bob; ALTER TABLE rep_a.t DISABLE ROW LEVEL SECURITY;
         ALTER DOMAIN rep_a.n DROP CONSTRAINT c; ALTER DOMAIN rep_a.n OWNER TO rep_bob",
        &[
            ("rep_a.t.c0", "-- Mend the table's row security"),
            ("constraint c on rep_a.n", "-- It has another owner"),
        ],
    )
}

fn grant_options_are_told_apart(a: &Arena) -> Result<()> {
    let grant = |rights: &str, option: &str| {
        format!(
            "GRANT {rights} ON rep_a.t TO rep_bob {option};
             ALTER DEFAULT PRIVILEGES IN SCHEMA rep_a GRANT {rights} ON TABLES TO rep_bob {option};"
        )
    };
    let option = "WITH GRANT OPTION";
    proposes(
        a,
        &format!("CREATE TABLE rep_a.t(); {} {}", grant("INSERT", ""), grant("SELECT", option)),
        &grant("INSERT", option),
        &[("on table rep_a.t", "REVOKE"), ("in schema rep_a for rep_bob", "ALTER DEFAULT")],
    )
}

fn a_view_made_anew_warns_of_his_code(a: &Arena) -> Result<()> {
    let view = |value| {
        format!("CREATE MATERIALIZED VIEW rep_a.m AS SELECT '{{{value}}}'::rep_b.d[] WITH NO DATA")
    };
    proposes(
        a,
        &view(1),
        &format!("DROP MATERIALIZED VIEW rep_a.m; {}", view(2)),
        &[("view rep_a.m", "-- If nobody needs what it deletes, and you trust")],
    )
}

fn an_owner_comes_before_a_rename(a: &Arena) -> Result<()> {
    proposes(
        a,
        "SET ROLE rep_bob; CREATE TABLE rep_b.t(id int PRIMARY KEY, b int)",
        "ALTER TABLE rep_b.t OWNER TO CURRENT_USER; ALTER TABLE rep_b.t RENAME b TO c",
        &[("owner of table rep_b.t", "ALTER")],
    )
}
