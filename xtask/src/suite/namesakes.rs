//! Names, mostly of roles, that would mean something else on another node.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, said_since};
use super::no_more_rights::{session_of, without_three};
use super::on_the_side::owner;
use super::refused_first::behind;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("namesakes":
    nobody_asks_under_a_name_that_is_not_committed,
    first_superusers_have_names_of_their_own,
    a_prepared_transaction_has_one_owner,
    a_role_is_renamed_while_its_setting_is_read,
    a_view_has_the_name_of_a_catalog,
    another_database_has_tables_named_like_ours,
    values_name_what_is_the_servers,
    a_returning_node_finds_our_table_for_a_key,
    no_grant_within_a_schema_goes_to_other_databases,
    trusted_extensions_confuse_no_comparison,
);

fn nobody_asks_under_a_name_that_is_not_committed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE nm_asks LOGIN CREATEROLE; GRANT EXECUTE ON FUNCTION mtm.check_query TO nm_asks")?;
    admin(a, 1)?.run("CREATE ROLE nm_only_there SUPERUSER")?;
    let refused = session_of(a, 2, "nm_asks")?.refused(
        "CREATE ROLE nm_only_there; GRANT nm_only_there TO nm_asks;
         SELECT mtm.check_query(CASE WHEN set_config('role', 'nm_only_there', true) IS NOT NULL
           THEN 'SELECT conninfo::int FROM mtm.nodes()' END)",
    );
    admin(a, 1)?.run("DROP ROLE nm_only_there")?;
    a.run(1, "DROP OWNED BY nm_asks; DROP ROLE nm_asks")?;
    let refused = refused?;
    ensure!(refused.state == "25001", "{refused}");
    Ok(())
}

/// The value of a new column is set in his name.
fn first_superusers_have_names_of_their_own(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = Arena::new(a.cluster.another("firsts", &[])?);
    let session = owner(&own, "nm_adds")?;
    session.run("CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)")?;
    own.run(1, "CREATE ROLE nm_renames LOGIN SUPERUSER")?;
    let renames = session_of(&own, 1, "nm_renames")?;
    renames.run("SET application_name = mtm_admin")?;
    renames.run(&format!(
        "ALTER ROLE {DATABASE} RENAME TO nm_first; CREATE ROLE {DATABASE} LOGIN SUPERUSER"
    ))?;
    let added = session.run("ALTER TABLE t ADD port text DEFAULT current_setting('port')");
    let same = own.same("SELECT port FROM nm_adds.t");
    own.cluster.destroy()?;
    added?;
    same.map(drop)
}

fn a_prepared_transaction_has_one_owner(a: &Arena) -> Result<()> {
    let session = owner(a, "nm_begins")?;
    a.run(1, "CREATE ROLE nm_ends ROLE nm_begins")?;
    session.run(
        "CREATE TABLE t(id int PRIMARY KEY);
         CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN SET ROLE nm_ends; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER f AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION f()",
    )?;
    session.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'nm_owned'")?;
    let same = a.expect("SELECT owner FROM pg_prepared_xacts WHERE gid = 'nm_owned'", "nm_ends");
    a.run(1, "COMMIT PREPARED 'nm_owned'")?;
    same
}

/// The setting keeps the old name, which is a superuser's when peers read it.
fn a_role_is_renamed_while_its_setting_is_read(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "nm_app")?;
    session.run("SET ROLE nm_app")?;
    let renamed = "ALTER ROLE nm_app RENAME TO nm_app_old; CREATE ROLE nm_app SUPERUSER";
    let error = behind(
        a,
        renamed,
        &session,
        "CREATE FUNCTION f() RETURNS int SET role FROM CURRENT RETURN 1",
    )?;
    a.run(1, "DROP ROLE nm_app")?;
    ensure!(error.as_ref().is_some_and(|error| error.state == "0A000"), "{error:?}");
    Ok(())
}

fn a_view_has_the_name_of_a_catalog(a: &Arena) -> Result<()> {
    owner(a, "nm_views")?.run("CREATE MATERIALIZED VIEW pg_am AS SELECT 1")?;
    a.expect("TABLE nm_views.pg_am", "1")
}

fn another_database_has_tables_named_like_ours(a: &Arena) -> Result<()> {
    a.cluster.node(1)?.connect_as("postgres", "namesakes")?.run(
        "BEGIN; CREATE SCHEMA mtm AUTHORIZATION pg_monitor; SET LOCAL ROLE pg_monitor;
         CREATE TABLE mtm.full_identities (id int PRIMARY KEY REFERENCES mtm.full_identities);
         INSERT INTO mtm.full_identities VALUES (1); TRUNCATE mtm.full_identities; ROLLBACK",
    )?;
    Ok(())
}

/// What we delete there would set off his triggers, as a superuser.
fn a_returning_node_finds_our_table_for_a_key(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "nm_refers")?.run(
        "CREATE TABLE full_identities(relation oid PRIMARY KEY); CREATE TABLE t(r oid PRIMARY KEY)",
    )?;
    a.run(1, "GRANT REFERENCES ON mtm.full_identities TO nm_refers")?;
    admin(a, 3)?.run("ALTER TABLE nm_refers.full_identities RENAME TO hidden")?;
    let three = a.cluster.node(3)?;
    let since = std::fs::metadata(&three.log)?.len();
    without_three(
        a,
        "SET ROLE nm_refers; SET search_path = nm_refers, mtm;
         ALTER TABLE t ADD FOREIGN KEY (r) REFERENCES full_identities ON DELETE CASCADE",
    )?;
    let refused = until("node 3 refuses the key", Duration::from_secs(30), || {
        Ok((said_since(three, since, "must be superuser to put")? > 0).then_some(()))
    });
    admin(a, 3)?.run("ALTER TABLE nm_refers.hidden RENAME TO full_identities")?;
    all_are_online(a)?;
    a.expect(
        "SELECT count(*) FROM pg_trigger WHERE tgrelid = 'mtm.full_identities'::regclass",
        "0",
    )?;
    a.run(1, "DROP OWNED BY nm_refers")?;
    refused
}

/// Such names travel without their schema, and a table with functions is written under the database's path.
fn values_name_what_is_the_servers(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    owner(a, "nm_words")?.run(
        "CREATE TEXT SEARCH CONFIGURATION english (COPY = simple);
         CREATE TABLE t(id int PRIMARY KEY, c regconfig); CREATE INDEX ON t ((id + 1))",
    )?;
    for (id, path) in [(1, "nm_words, pg_catalog"), (2, "public")] {
        a.run(1, &format!("ALTER DATABASE {DATABASE} SET search_path = {path}"))?;
        a.run(1, &format!("INSERT INTO nm_words.t VALUES ({id}, 'pg_catalog.english')"))?;
    }
    let same = a.expect("SELECT c FROM nm_words.t", "english;english");
    a.run(1, "DROP OWNED BY nm_words")?;
    same
}

/// Each node has its own database of that name, or none.
fn no_grant_within_a_schema_goes_to_other_databases(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let refused = a
        .on(1)?
        .refused("CREATE SCHEMA nm_grants GRANT CONNECT ON DATABASE postgres TO pg_monitor")?;
    ensure!(refused.state == "0A000", "{refused}");
    Ok(())
}

/// The owner of a database may put their operators and casts beside the server's own.
fn trusted_extensions_confuse_no_comparison(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let missing = a.ask(
        1,
        "SELECT string_agg(DISTINCT quote_ident(name), ',') FROM pg_available_extension_versions
         WHERE trusted AND requires IS NULL AND name NOT IN (SELECT extname FROM pg_extension)
           AND name NOT IN ('pgcrypto', 'tablefunc') AND name NOT LIKE 'pl%'",
    )?;
    a.run(1, "CREATE TABLE nm_compared(k text PRIMARY KEY, v int[]); INSERT INTO nm_compared VALUES ('a', '{1}')")?;
    for name in missing.split(',') {
        a.run(1, &format!("CREATE EXTENSION {name} SCHEMA pg_catalog"))?;
    }
    let compared = a.on(1)?.patience(Duration::from_secs(120)).run(
        "SELECT count(*) FROM mtm.compare_definitions(); SELECT count(*) FROM mtm.compare('nm_compared');
         SELECT count(*) FROM mtm.health(); SELECT count(*) FROM mtm.metrics()",
    );
    a.run(1, &format!("DROP EXTENSION {missing}"))?;
    Ok(compared.map(drop)?)
}
