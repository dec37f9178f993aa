//! What is stored for a role holds for its functions on all nodes, and for nobody else's.

use super::arena::Arena;
use super::checks;
use super::failing::all_are_online;
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::server::DATABASE;
use anyhow::{Result, ensure};

checks!("role_settings":
    of_a_library_hold_everywhere,
    limits_outlast_a_reset,
    of_superusers_are_not_lent,
    of_the_database_are_withdrawn,
    no_owner_hides_the_health,
    no_query_text_shows_them,
    no_grant_of_a_definer_serves_a_query_for_all,
    workers_forget_a_custom_one_of_the_database,
    workers_follow_the_path_of_the_database,
    no_error_takes_the_owners_rights,
    new_tables_need_an_open_schema,
);

/// Has a function of this role called in each kind of process. It fails where a condition does not hold.
fn holds_everywhere(a: &Arena, role: &str, condition: &str, also_for_rows: bool) -> Result<()> {
    let session = session_of(a, 1, role)?;
    session.run(&format!(
        "CREATE FUNCTION holds(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF ({condition}) IS NOT TRUE THEN RAISE 'not so at port %', current_setting('port'); END IF;
           RETURN id; END $$;
         CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1)"
    ))?;
    session.run("CREATE INDEX ON t(holds(id))")?;
    session.run("CREATE INDEX CONCURRENTLY ON t(holds(id + 1))")?;
    if also_for_rows {
        session.run("INSERT INTO t VALUES (2)")?;
        // Other nodes are asked for their rows, and plan that.
        session.run(
            "CREATE UNLOGGED TABLE u(id int PRIMARY KEY); CREATE INDEX ON u((id + holds(0)))",
        )?;
        session.run("ALTER TABLE u SET LOGGED")?;
        session.run("DROP TABLE u")?;
    }
    session.run("DROP TABLE t")?;
    Ok(())
}

/// Such a setting may be a restriction, which the role can neither set nor take back.
fn of_a_library_hold_everywhere(a: &Arena) -> Result<()> {
    owner(a, "rs_bound")?;
    a.run(1, "ALTER ROLE rs_bound SET plpgsql.variable_conflict = use_column")?;
    let condition = "current_setting('plpgsql.variable_conflict') = 'use_column'";
    holds_everywhere(a, "rs_bound", condition, false)
}

/// RESET ALL asks for no rights.
fn limits_outlast_a_reset(a: &Arena) -> Result<()> {
    owner(a, "rs_limited")?.run(
        "CREATE FUNCTION resets() RETURNS text LANGUAGE plpgsql AS $$ BEGIN
           RESET ALL; RETURN current_setting('temp_file_limit'); END $$",
    )?;
    a.run(1, "ALTER ROLE rs_limited SET temp_file_limit = '8MB'")?;
    holds_everywhere(a, "rs_limited", "rs_limited.resets() = '8MB'", false)
}

/// With the first of these, a function could read everybody's large objects on other nodes.
fn of_superusers_are_not_lent(a: &Arena) -> Result<()> {
    owner(a, "rs_plain")?;
    let for_superusers = |what: &str| {
        let each = format!(
            "DO $$ DECLARE r name; BEGIN FOR r IN SELECT rolname FROM pg_roles WHERE rolsuper LOOP
               EXECUTE format('ALTER ROLE %I {what}', r); END LOOP; END $$"
        );
        a.run(1, &each).map(drop)
    };
    a.run(1, "ALTER DATABASE mtm SET temp_file_limit = '1GB'")?;
    for setting in ["lo_compat_privileges = on", "temp_file_limit = -1", "rs.key = secret"] {
        for_superusers(&format!("SET {setting}"))?;
    }
    restart_three(a)?;
    let condition = "current_setting('lo_compat_privileges') = 'off' AND current_setting('temp_file_limit') = '1GB'
        AND current_setting('rs.key', true) IS DISTINCT FROM 'secret'";
    holds_everywhere(a, "rs_plain", condition, true)?;
    for setting in ["lo_compat_privileges", "temp_file_limit", "rs.key"] {
        for_superusers(&format!("RESET {setting}"))?;
    }
    a.run(1, "ALTER DATABASE mtm RESET temp_file_limit").map(drop)
}

/// Its processes log in anew.
fn restart_three(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let three = a.cluster.node(3)?;
    three.stop()?;
    three.start()?;
    all_are_online(a)
}

/// The nodes' processes are older than the change. Rows come first: a statement that calls functions ends its process.
fn of_the_database_are_withdrawn(a: &Arena) -> Result<()> {
    owner(a, "rs_later")?.run(
        "CREATE FUNCTION is_bound(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('lo_compat_privileges') = 'on' OR current_setting('temp_file_limit') <> '2GB' THEN
             RAISE 'not bound at port %', current_setting('port'); END IF; RETURN id; END $$;
         CREATE TABLE t(id int PRIMARY KEY); CREATE INDEX ON t(is_bound(id))",
    )?;
    a.run(1, "ALTER DATABASE mtm SET lo_compat_privileges = on")?;
    restart_three(a)?;
    a.run(
        1,
        "ALTER DATABASE mtm RESET lo_compat_privileges; ALTER ROLE ALL SET temp_file_limit = '2GB'",
    )?;
    let session = session_of(a, 1, "rs_later")?;
    session.run("INSERT INTO t VALUES (1)")?;
    session.run("CREATE INDEX ON t(is_bound(id + 1))")?;
    a.run(1, "DROP TABLE rs_later.t; ALTER ROLE ALL RESET temp_file_limit").map(drop)
}

/// Everybody may forbid views to himself, and the owner of a database to all. A proxy would take the nodes for lost.
fn no_owner_hides_the_health(a: &Arena) -> Result<()> {
    const SETTING: &str = "restrict_nonsystem_relation_kind";
    let is_known =
        a.ask(1, &format!("SELECT current_setting('{SETTING}', true) IS NOT NULL"))? == "t";
    if a.cluster.kind != Kind::Multimaster || !is_known {
        return Ok(());
    }
    a.run(1, &format!("ALTER DATABASE mtm SET {SETTING} = 'view'"))?;
    let seen = a.ask(
        2,
        "SELECT (SELECT count(*) FROM mtm.metrics() WHERE name = 'mtm_undecided_transactions'),
            (SELECT string_agg(problem, '; ') FROM mtm.health() WHERE problem ~ 'asked|does not say')",
    );
    a.run(1, &format!("ALTER DATABASE mtm RESET {SETTING}"))?;
    let seen = seen?;
    ensure!(seen.starts_with('1') && !seen.contains("it "), "{seen}");
    Ok(())
}

/// Among those that travel with a statement are some that only superusers may read.
fn no_query_text_shows_them(a: &Arena) -> Result<()> {
    owner(a, "rs_curious")?;
    a.run(1, "ALTER ROLE rs_curious SET rs.secret = 'hidden'")?;
    holds_everywhere(
        a,
        "rs_curious",
        "coalesce(current_query(), '') !~ encode('hidden', 'hex')",
        true,
    )?;
    a.on(1)?
        .run("SET search_path = hidden; SELECT mtm.check_query('SELECT rs_curious.holds(1)')")?;
    Ok(())
}

/// The caller's session has not loaded the library, and takes any value.
fn no_grant_of_a_definer_serves_a_query_for_all(a: &Arena) -> Result<()> {
    owner(a, "rs_checks")?.run(
        "CREATE FUNCTION is_unset() RETURNS bool LANGUAGE plpgsql AS
           $$ BEGIN ASSERT current_setting('plpgsql.variable_conflict') = 'error'; RETURN true; END $$;
         CREATE FUNCTION checks() RETURNS bool SECURITY DEFINER RETURN mtm.check_query('SELECT rs_checks.is_unset()');
         GRANT USAGE ON SCHEMA rs_checks TO PUBLIC",
    )?;
    a.run(1, "GRANT SET ON PARAMETER plpgsql.variable_conflict TO rs_checks; GRANT EXECUTE ON FUNCTION mtm.check_query TO rs_checks")?;
    let caller = owner(a, "rs_has_checked")?;
    let checked =
        caller.run("SET plpgsql.variable_conflict = use_column; SELECT rs_checks.checks()");
    a.run(1, "DROP OWNED BY rs_checks")?;
    Ok(checked.map(drop)?)
}

fn workers_forget_a_custom_one_of_the_database(a: &Arena) -> Result<()> {
    owner(a, "rs_keyed")?.run(
        "CREATE FUNCTION f(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           ASSERT current_setting('session_rs.key', true) IS NULL AND current_setting('plpgsql.extra_warnings') = 'none' OR i < 0;
           ASSERT current_setting('auto_explain.log_timing', true) = 'off' OR i < 2; RETURN i; END $$;
         CREATE TABLE t(i int PRIMARY KEY); CREATE INDEX ON t(f(i))",
    )?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET session_rs.key = secret; ALTER DATABASE {DATABASE} SET plpgsql.extra_warnings = too_many_rows"))?;
    // Its workers log in with it.
    super::no_more_rights::without_three(a, "INSERT INTO rs_keyed.t VALUES (-1)")?;
    a.cluster.wait_online()?;
    a.run(1, "INSERT INTO rs_keyed.t VALUES (-2)")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} RESET session_rs.key; ALTER DATABASE {DATABASE} RESET plpgsql.extra_warnings"))?;
    let inserted = a.run(1, "INSERT INTO rs_keyed.t VALUES (1)");
    // The workers for node 1 have never heard of this name.
    a.run(2, &format!("ALTER DATABASE {DATABASE} SET auto_explain.log_timing = off"))?;
    let later = a.run(1, "INSERT INTO rs_keyed.t VALUES (2)");
    a.run(
        1,
        &format!("ALTER DATABASE {DATABASE} RESET auto_explain.log_timing; DROP OWNED BY rs_keyed"),
    )?;
    inserted.and(later).map(drop)
}

/// Neither the one with which they have started, nor that of their superuser.
fn workers_follow_the_path_of_the_database(a: &Arena) -> Result<()> {
    let session = owner(a, "rs_path")?;
    session.run(
        "CREATE FUNCTION f(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           ASSERT inet_client_addr() IS NOT NULL OR ('rs_path' = ANY (current_schemas(false))) = (i > 0); RETURN i; END $$;
         CREATE TABLE t(i int PRIMARY KEY); CREATE INDEX ON t(f(i))",
    )?;
    // The built-in one begins with "$user".
    let paths =
        [("public", -1), ("rs_path", 1), ("rs_missing", -2), ("pg_toast", -3), ("DEFAULT", 2)];
    let inserted = paths.iter().try_for_each(|(path, row)| {
        a.run(2, &format!("ALTER DATABASE {DATABASE} SET search_path = {path}"))?;
        session.run(&format!("INSERT INTO t VALUES ({row})"))?;
        Ok(())
    });
    a.run(
        2,
        &format!("ALTER DATABASE {DATABASE} SET search_path = public; DROP OWNED BY rs_path"),
    )?;
    inserted
}

/// A function that does not find something is tried as `PUBLIC`. That must not last if it was of no use.
fn no_error_takes_the_owners_rights(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "rs_private")?;
    a.run(1, "CREATE SCHEMA rs_open; GRANT ALL ON SCHEMA rs_open TO PUBLIC; CREATE ROLE rs_other")?;
    session.run(
        "REVOKE ALL ON SCHEMA rs_private FROM PUBLIC;
         CREATE FUNCTION helper(int) RETURNS int IMMUTABLE RETURN $1;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN helper($1); END';
         CREATE TABLE t(i int PRIMARY KEY, c regclass); CREATE INDEX ON t(f(i));
         CREATE TABLE plain(c regclass, pad text)",
    )?;
    let admin = super::failing::admin(a, 1)?;
    admin.run("CREATE TABLE rs_open.here()")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET search_path = rs_private, rs_open"))?;
    // The large row goes to a worker, as those with functions do.
    let wrong =
        ["plain VALUES ('rs_open.here', repeat('x', 20000))", "t VALUES (0, 'rs_open.here')"];
    let inserted = (1..).zip(wrong).try_for_each(|(row, wrong)| {
        session.run(&format!("INSERT INTO t VALUES ({row})"))?;
        session.refused(&format!("INSERT INTO {wrong}"))?;
        session.run(&format!("INSERT INTO t VALUES (-{row})"))?;
        Ok(())
    });
    admin.run("DROP TABLE rs_open.here")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET search_path = public; DROP SCHEMA rs_open, rs_private CASCADE"))?;
    inserted
}

/// They have other OIDs each time that a peer tries the transaction.
fn new_tables_need_an_open_schema(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "rs_migration")?;
    a.run(1, "CREATE ROLE rs_guest; GRANT ALL ON SCHEMA rs_migration TO PUBLIC")?;
    session.run(
        "CREATE FUNCTION helper(int) RETURNS int IMMUTABLE RETURN $1;
         CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN helper($1); END'",
    )?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET search_path = rs_migration"))?;
    let migration = ["one", "two"].map(|name| {
        format!("CREATE TABLE {name}(i int); CREATE INDEX ON {name}(f(i)); INSERT INTO {name} VALUES (1);")
    });
    let migrated = session.run(&migration.concat());
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET search_path = public"))?;
    migrated?;
    a.expect("SELECT count(*) FROM rs_migration.one, rs_migration.two", "1")?;
    a.run(1, "DROP SCHEMA rs_migration CASCADE").map(drop)
}
