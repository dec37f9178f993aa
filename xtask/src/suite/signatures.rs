//! After a role's schema change, his rows go to no table of another owner or of other types, whatever the statement has
//! come to mean on a peer.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, stays_out};
use super::failover::GO_ON_WITHIN;
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("signatures":
    no_value_gets_past_the_check_of_a_domain,
    nor_one_of_another_kind,
    nor_where_types_differ_already,
    no_row_gets_to_the_table_of_another_owner,
    a_new_name_is_said_before_event_triggers,
    owners_and_types_may_change_between_rows,
    the_log_of_an_event_trigger_changes_hands,
    a_schema_keeps_its_name_for_rows_of_its_types,
);

/// So many rows that the transaction leaves in pieces, before its commit.
const LARGE: &str =
    "INSERT INTO filler SELECT g, repeat('x', 1000) FROM generate_series(1, 3000) g";

/// Peers take values unchecked. A function of the domain's owner relies on the check.
fn no_value_gets_past_the_check_of_a_domain(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "sg_types")?, session_of(a, 1, "sg_types")?);
    a.run(
        1,
        "CREATE SCHEMA sg_before AUTHORIZATION sg_types; CREATE DOMAIN public.sg_checked AS text CHECK (VALUE <> 'bad')",
    )?;
    let port = a.cluster.node(1)?.port;
    eve.run(&format!(
        "CREATE DOMAIN word AS text; CREATE TABLE filler(id int PRIMARY KEY, v text);
         CREATE FUNCTION chosen() RETURNS text IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN CASE current_setting('port') WHEN '{port}' THEN 'bad' ELSE 'good' END; END $$;
         CREATE FUNCTION shows(anyelement) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('port') <> '{port}' AND $1::text ~ 'bad' THEN RAISE 'it got %', $1; END IF; RETURN 1; END $$"
    ))?;
    let (domain, row) = ("DOMAIN sg_types.w AS word", "TYPE sg_types.w AS (a word[])");
    let index = "CREATE INDEX ON t (shows(c))";
    let table = format!("CREATE TABLE sg_types.t(c w); {index}");
    let bad = "INSERT INTO t VALUES ('bad')";
    for (kind, rest) in [
        (domain, format!("{table}; {bad}")),
        (row, format!("{table}; INSERT INTO t VALUES ('({{bad}})')")),
        (domain, format!("{table}; {LARGE}; {bad}")),
        (domain, format!("{table}; SAVEPOINT s; {bad}; {LARGE}; ROLLBACK TO s; {bad}")),
        (
            domain,
            format!(
                "CREATE TABLE sg_types.t AS SELECT 1 AS id; ALTER TABLE t ADD c w[] DEFAULT ARRAY[chosen()]; {index}"
            ),
        ),
    ] {
        eve.run(&format!(
            "BEGIN; SET LOCAL search_path = sg_before, sg_types; CREATE {kind}; {rest}"
        ))?;
        other.run("CREATE DOMAIN sg_before.word AS public.sg_checked")?;
        let refused = eve.refused("COMMIT")?;
        ensure!(
            refused.state == "40001" && refused.message.ends_with("relation \"sg_types.t\""),
            "{rest}: {refused}"
        );
        other.run("DROP DOMAIN sg_before.word")?;
    }
    // The same types, in other columns.
    eve.run("CREATE TABLE t AS SELECT 1 AS id; ALTER TABLE t ADD c public.sg_checked[]")?;
    eve.run(
        "BEGIN; SET LOCAL search_path = sg_before, sg_types; ALTER TABLE t RENAME c TO k;
         ALTER TABLE t ADD c text DEFAULT lower('{bad}'); CREATE INDEX ON sg_types.t (shows(c))",
    )?;
    other.run("CREATE TABLE sg_before.t(c int)")?;
    let refused = eve.refused("COMMIT")?;
    ensure!(refused.detail.starts_with("Its values consist of other types"), "{refused}");
    Ok(())
}

/// The text of a range can be read as that of the composite over which it is defined.
fn nor_one_of_another_kind(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "sg_kinds")?, session_of(a, 1, "sg_kinds")?);
    a.run(
        1,
        "CREATE SCHEMA sg_front AUTHORIZATION sg_kinds; CREATE SCHEMA sg_back AUTHORIZATION sg_kinds;
         CREATE DOMAIN sg_kinds.word AS text CHECK (VALUE ~ '^[a-z]+$')",
    )?;
    eve.run(
        "CREATE TYPE pair AS (a word, b text); CREATE TYPE sg_back.w AS RANGE (subtype = pair)",
    )?;
    eve.run(
        r#"BEGIN; SET LOCAL search_path = sg_front, sg_back; ALTER TYPE w SET SCHEMA sg_kinds;
           CREATE TABLE sg_kinds.t(c sg_kinds.w); INSERT INTO sg_kinds.t VALUES ('("(ok,ANY)",)')"#,
    )?;
    other.run("CREATE DOMAIN sg_front.w AS sg_kinds.pair")?;
    let refused = eve.refused("COMMIT")?;
    ensure!(refused.detail.starts_with("Its values consist of other types"), "{refused}");
    Ok(())
}

/// As after a replay, which only warns of a difference.
fn nor_where_types_differ_already(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, three) = (owner(a, "sg_later")?, admin(a, 3)?);
    a.run(1, "CREATE DOMAIN sg_later.checked AS text CHECK (VALUE <> 'bad')")?;
    eve.run("CREATE TYPE w AS (a text)")?;
    a.run(1, "CREATE TABLE sg_later.t(id int PRIMARY KEY, c sg_later.w); GRANT INSERT ON sg_later.t TO sg_later")?;
    let field = |of| format!("ALTER TYPE sg_later.w DROP ATTRIBUTE a, ADD ATTRIBUTE a {of}");
    three.run(&field("sg_later.checked"))?;
    let insert = "INSERT INTO t VALUES (1, '(bad)')";
    let refused = eve.refused(insert)?;
    ensure!(refused.message.ends_with("consist of other types here"), "{refused}");

    a.cluster.node(3)?.kill()?;
    let inserted = until("the others go on", GO_ON_WITHIN, || Ok(eve.run(insert).ok()));
    a.cluster.node(3)?.start()?;
    inserted?;
    let stays = stays_out(a, 3, &["SQLSTATE 55000"]);
    admin(a, 3)?.run(&field("text"))?;
    all_are_online(a)?;
    stays?;
    a.expect("SELECT (c).a FROM sg_later.t", "bad")?;
    a.run(1, "DROP SCHEMA sg_later CASCADE").map(drop)
}

/// Each node has a local table of one name, and his own is to become common to all.
fn no_row_gets_to_the_table_of_another_owner(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "sg_label")?, session_of(a, 1, "sg_label")?);
    a.run(1, "CREATE SCHEMA sg_ahead AUTHORIZATION sg_label")?;
    eve.run("CREATE TABLE t(id int PRIMARY KEY); SELECT mtm.make_table_local('t')")?;
    for peer in [2, 3] {
        admin(a, peer)?
            .run("ALTER TABLE sg_label.t OWNER TO mtm; INSERT INTO sg_label.t VALUES (42)")?;
    }
    for write in ["INSERT INTO t VALUES (42)", "TRUNCATE t"] {
        eve.run(&format!(
            "BEGIN; SET LOCAL search_path = sg_ahead, sg_label; SECURITY LABEL FOR multimaster ON TABLE t IS NULL; {write}"
        ))?;
        other.run("CREATE TABLE sg_ahead.t(id int)")?;
        let refused = eve.refused("COMMIT")?;
        ensure!(
            refused.state == "40001" && refused.message.ends_with("relation \"sg_label.t\""),
            "{write}: {refused}"
        );
        other.run("DROP TABLE sg_ahead.t")?;
    }
    a.run(1, "DROP TABLE sg_label.t").map(drop)
}

/// A returning node compares no owners, so the name itself has to be refused, and before the trigger's rows.
fn a_new_name_is_said_before_event_triggers(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (eve, other) = (owner(a, "sg_name")?, session_of(a, 1, "sg_name")?);
    eve.run("CREATE TABLE mine(id int PRIMARY KEY)")?;
    let peers = [admin(a, 2)?, admin(a, 3)?];
    for peer in &peers {
        peer.run("CREATE TABLE sg_name.t(id int PRIMARY KEY); INSERT INTO sg_name.t VALUES (42)")?;
    }
    a.run(
        1,
        "CREATE SCHEMA sg_first AUTHORIZATION sg_name;
         CREATE FUNCTION sg_name.writes() RETURNS event_trigger LANGUAGE plpgsql AS
           'BEGIN INSERT INTO sg_name.t VALUES (42); END';
         CREATE EVENT TRIGGER sg_writes ON ddl_command_end WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION sg_name.writes()",
    )?;
    eve.run("BEGIN; SET LOCAL search_path = sg_first, sg_name; ALTER TABLE mine RENAME TO t")?;
    other.run("CREATE TABLE sg_first.mine(id int)")?;
    let refused = eve.refused("COMMIT");
    a.run(1, "DROP EVENT TRIGGER sg_writes")?;
    for peer in &peers {
        peer.run("DROP TABLE sg_name.t")?;
    }
    let refused = refused?;
    ensure!(refused.detail.starts_with("Another relation has this name"), "{refused}");
    Ok(())
}

fn owners_and_types_may_change_between_rows(a: &Arena) -> Result<()> {
    let session = owner(a, "sg_moves")?;
    a.run(1, "CREATE ROLE sg_heir ROLE sg_moves; GRANT ALL ON SCHEMA sg_moves TO sg_heir")?;
    session.run("CREATE TABLE filler(id int PRIMARY KEY, v text)")?;
    for (round, filler) in ["", LARGE].into_iter().enumerate() {
        let steps = [
            "BEGIN; CREATE DOMAIN d AS int; CREATE TYPE c AS (a d); CREATE TABLE t(id serial PRIMARY KEY, c c[], v int)",
            "ALTER DOMAIN d RENAME TO e",
            "ALTER TYPE c ADD ATTRIBUTE b e[]",
            "SAVEPOINT s; ALTER TABLE t OWNER TO sg_heir",
            filler,
            "ROLLBACK TO s",
            "ALTER TABLE t OWNER TO sg_heir, ALTER v TYPE e USING id, ADD w e DEFAULT 1",
            "COMMIT",
        ];
        session.run(&steps.join("; INSERT INTO t DEFAULT VALUES; "))?;
        a.expect("SELECT count(*), count(v) FROM sg_moves.t", "5,4")?;
        session.run("DROP TABLE t; DROP TYPE c, e")?;
        // What the senders know of the role is outdated, from this node and from another.
        a.run(round + 1, &format!("ALTER ROLE sg_heir RENAME TO sg_heir{round}"))?;
        session.run(&format!(
            "BEGIN; CREATE TABLE u(id int); ALTER TABLE u OWNER TO sg_heir{round}; INSERT INTO u VALUES (1); DROP TABLE u; COMMIT"
        ))?;
        a.run(3, &format!("ALTER ROLE sg_heir{round} RENAME TO sg_heir"))?;
    }
    Ok(())
}

fn the_log_of_an_event_trigger_changes_hands(a: &Arena) -> Result<()> {
    let session = owner(a, "sg_logs")?;
    session.run("CREATE TABLE log(id serial PRIMARY KEY)")?;
    a.run(
        1,
        "CREATE ROLE sg_keeper ROLE sg_logs; GRANT ALL ON SCHEMA sg_logs TO sg_keeper;
         CREATE FUNCTION sg_logs.writes() RETURNS event_trigger LANGUAGE plpgsql AS
           'BEGIN INSERT INTO sg_logs.log DEFAULT VALUES; END';
         CREATE EVENT TRIGGER sg_logs ON ddl_command_start WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION sg_logs.writes()",
    )?;
    let done = session.run(
        "ALTER TABLE log OWNER TO sg_keeper; ALTER TABLE IF EXISTS missing OWNER TO sg_keeper",
    );
    a.run(1, "DROP EVENT TRIGGER sg_logs")?;
    done?;
    a.expect(
        "SELECT count(*), min(tableowner) FROM sg_logs.log, pg_tables WHERE schemaname = 'sg_logs'",
        "2,sg_keeper",
    )
}

/// A returning node would find other names than the rows have.
fn a_schema_keeps_its_name_for_rows_of_its_types(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let writer = a.on(1)?;
    writer.run(
        "CREATE SCHEMA sg_home; CREATE DOMAIN sg_home.d AS int; CREATE TYPE sg_outer AS (a sg_home.d);
         CREATE TABLE sg_away(id int PRIMARY KEY, c sg_outer)",
    )?;
    writer.run("BEGIN; INSERT INTO sg_away VALUES (1, '(1)')")?;
    for node in [1, 2] {
        super::renames::gives_up(&a.on(node)?, "ALTER SCHEMA sg_home RENAME TO sg_moved")?;
    }
    writer.run("COMMIT; ALTER SCHEMA sg_home RENAME TO sg_moved")?;
    a.expect("SELECT (c).a FROM sg_away", "1")?;
    // Who renames does not see this table yet.
    writer.run("BEGIN; CREATE TABLE sg_new(c sg_outer); INSERT INTO sg_new VALUES ('(2)')")?;
    super::renames::gives_up(&a.on(1)?, "ALTER DOMAIN sg_moved.d RENAME TO e")?;
    writer.run("COMMIT")?;
    a.expect("SELECT (c).a FROM sg_new", "2")
}
