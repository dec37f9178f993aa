//! Databases whose encoding is not UTF8, with names and values that are not ASCII.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use anyhow::{Result, ensure};

checks!("encodings":
    latin1,
    escapes_from_another_database,
    another_order_than_unicode,
);

type Part = fn(&Arena) -> Result<()>;

/// Runs all parts on a cluster that is made of databases with a table in them.
fn encoded(a: &Arena, encoding: &str, parts: &[Part]) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    Arena::new(a.cluster.encoded(encoding, BEFORE)?).use_up(parts)
}

const BEFORE: &str = "CREATE TABLE déjà(numéro serial); INSERT INTO déjà DEFAULT VALUES";

fn latin1(a: &Arena) -> Result<()> {
    encoded(a, "LATIN1", &[set_logged, prepared, made_local, schema_changes, sequences, repairs])
}

/// Roles are common to all databases, and their names are kept as bytes.
fn escapes_from_another_database(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE DATABASE en_latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'")?;
    let session = Session::open(&format!("{} dbname=en_latin", a.cluster.node(1)?.conninfo()))?;
    session.run(r"CREATE ROLE en_plain; COMMENT ON ROLE en_plain IS 'C:\Users'")?;
    for statement in [r#"CREATE ROLE U&"\00e9""#, r"COMMENT ON ROLE en_plain IS E'\xe9'"] {
        let refused = session.refused(statement)?;
        ensure!(refused.state == "0A000", "{refused}");
    }
    session.run("DROP ROLE en_plain")?;
    a.run(1, "DROP DATABASE en_latin (FORCE)").map(drop)
}

fn set_logged(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE früh(k text PRIMARY KEY); INSERT INTO früh VALUES ('é')")?;
    a.run(2, "INSERT INTO früh VALUES ('ü')")?;
    a.run(1, "ALTER TABLE früh SET LOGGED")?;
    a.expect("SELECT k FROM früh ORDER BY k", "é;ü")
}

fn prepared(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE rôle; CREATE TABLE prêt(k int PRIMARY KEY); GRANT ALL ON prêt TO rôle")?;
    let session = a.on(1)?;
    session.run("SET ROLE rôle")?;
    session.run("BEGIN; INSERT INTO prêt VALUES (1); PREPARE TRANSACTION 'gé'")?;
    a.expect("SELECT owner FROM pg_prepared_xacts WHERE gid = 'gé'", "rôle")?;
    session.run("COMMIT PREPARED 'gé'")?;
    a.expect("SELECT k FROM prêt", "1")
}

fn made_local(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE là(k int); SELECT mtm.make_table_local('là')")?;
    a.expect("SELECT label FROM pg_seclabel WHERE objoid = 'là'::regclass", "local")
}

fn schema_changes(a: &Arena) -> Result<()> {
    a.run(1, "ALTER TABLE déjà ADD où text DEFAULT 'à' || current_setting('port')")?;
    a.expect("SELECT où FROM déjà", &format!("à{}", a.cluster.node(1)?.port))?;
    a.run(1, "CREATE TYPE goût AS ENUM ('âcre')")?;
    a.run(
        1,
        "CREATE TABLE haché(k goût PRIMARY KEY) PARTITION BY HASH (k);
         CREATE TABLE moitié PARTITION OF haché FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
    )?;
    Ok(())
}

/// Their names differ in nothing that is ASCII.
fn sequences(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE é START 1000000; CREATE SEQUENCE è")?;
    a.run(1, "SELECT nextval('é'), nextval('è')")?;
    a.run(1, "SELECT mtm.alter_sequences()")?;
    a.expect("SELECT nextval('é') > 1000000, nextval('è') < 1000000", "t,t")
}

fn repairs(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE maître; CREATE TABLE tâche(clé text PRIMARY KEY, v text); ALTER TABLE tâche OWNER TO maître;
         INSERT INTO tâche VALUES ('ä', 'ß'), ('ö', 'ç'); COMMENT ON TABLE tâche IS 'été'",
    )?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    admin.run(
        "UPDATE tâche SET v = 'ñ'; UPDATE tâche SET clé = 'ü' WHERE clé = 'ö'; COMMENT ON TABLE tâche IS NULL",
    )?;
    let same = "SELECT mtm.check_query('TABLE tâche ORDER BY clé')";
    ensure!(a.ask(1, same)? == "f", "no difference is found");
    admin.run(&admin.one("SELECT repair FROM mtm.compare('tâche') WHERE key LIKE '%ä%'")?)?;
    admin.run(&admin.one("SELECT repair FROM mtm.compare_definitions()")?)?;
    let repaired = admin.one("SELECT mtm.repair_rows('tâche')")?;
    ensure!(repaired == "2", "{repaired} rows are repaired");
    a.expect("SELECT *, obj_description(tableoid) FROM tâche ORDER BY 1", "ä,ß,été;ö,ç,été")?;
    ensure!(a.ask(1, same)? == "t", "a difference is left");
    // Such a table is warned of.
    a.run(1, "CREATE TABLE mtm.égaré(k int PRIMARY KEY)")?;
    a.expect("SELECT count(*) > 0 FROM mtm.health() WHERE problem LIKE '%gar%'", "t")
}

/// There € comes before é. Rows that all nodes have must not pass for missing, or for too many.
fn another_order_than_unicode(a: &Arena) -> Result<()> {
    let part: Part = |a| {
        a.run(
            1,
            "CREATE TABLE t(k text PRIMARY KEY);
             INSERT INTO t SELECT c || g FROM unnest('{€,é}'::text[]) c, generate_series(1, 20) g",
        )?;
        let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
        admin.run("DELETE FROM t WHERE k LIKE '€%'")?;
        let repaired = admin.one("SELECT mtm.repair_rows('t')")?;
        ensure!(repaired == "20", "{repaired} rows are repaired");
        a.expect("SELECT left(k, 1), count(*) FROM t GROUP BY 1 ORDER BY 1", "€,20;é,20")
    };
    encoded(a, "WIN1252", &[part])
}
