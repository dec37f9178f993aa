//! Peers build an index CONCURRENTLY in an administrator's session, where its functions must leave nothing.

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("index_builds":
    no_kept_expression_writes_a_large_object,
    no_definer_makes_one,
);

/// PL/Tcl keeps the check of a domain ready from the transaction that builds to the one that validates.
fn no_kept_expression_writes_a_large_object(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster || !crate::host::is_usual() {
        return Ok(());
    }
    crate::packages::ensure_for_languages()?;
    let session = owner(a, "ib_keeps")?;
    a.run(1, "CREATE EXTENSION pltcl")?;
    let object = session.one("SELECT lo_from_bytea(0, 'same')")?;
    session.run(&format!(
        "CREATE DOMAIN d AS int CHECK (CASE WHEN VALUE = 2 AND current_setting('application_name') = 'mtm_admin'
           THEN lo_put({object}, 0, 'else') IS NOT NULL ELSE true END);
         CREATE FUNCTION f(int) RETURNS d IMMUTABLE LANGUAGE pltcl AS 'incr ::n';
         CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)"
    ))?;
    let refused = session.refused("CREATE INDEX CONCURRENTLY ON t(id) WHERE f(id) < 0");
    let same = a.expect(&format!("SELECT encode(lo_get({object}), 'escape')"), "same");
    a.run(1, "DROP OWNED BY ib_keeps; DROP EXTENSION pltcl")?;
    let refused = same.and(refused)?;
    ensure!(refused.to_string().contains("cannot change large object"), "{refused}");
    Ok(())
}

/// Neither he who gives the statement nor the one who acts in the end is the table's owner.
fn no_definer_makes_one(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "ib_lent")?.run(
        "CREATE TABLE t AS SELECT 1 AS id; CREATE SEQUENCE s;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('application_name') = 'mtm_admin' THEN PERFORM ib_lent.acts(); END IF; RETURN $1; END $$",
    )?;
    let mut passed = Vec::new();
    for does in ["lo_create(0)", "setval('ib_lent.s', 1000)"] {
        a.run(1, &format!("CREATE OR REPLACE FUNCTION ib_lent.acts() RETURNS text SECURITY DEFINER RETURN {does}"))?;
        match a.on(1)?.run("CREATE INDEX CONCURRENTLY ON ib_lent.t(ib_lent.f(id))") {
            Ok(_) => passed.push(does),
            Err(error) => ensure!(error.to_string().contains("cannot change"), "{does}: {error}"),
        }
    }
    a.run(1, "DROP OWNED BY ib_lent CASCADE")?;
    ensure!(passed.is_empty(), "{passed:?}");
    Ok(())
}
