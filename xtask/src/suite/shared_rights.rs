//! Rights are the same on all nodes, with their grantors: also those on the database, on settings and on large objects.

use super::arena::Arena;
use super::checks;
use super::failing::admin;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use anyhow::{Context, Result, ensure};

checks!("shared_rights":
    the_origins_grantor_counts,
    no_new_difference,
    drop_owned_in_another_database,
    granted_within_create_schema,
    memberships_by_ordinary_roles,
    granted_through_a_role_that_loses_all,
);

const OF_DATABASE: &str = "SELECT datacl FROM pg_database WHERE datname = current_database()";

fn open(a: &Arena, role: &str, database: &str) -> Result<Session> {
    let conninfo = a.cluster.node(1)?.conninfo();
    Ok(Session::open(&format!("{conninfo} user={role} dbname={database}"))?)
}

/// The server takes the first of a user's roles that may grant, in the order of their OIDs.
fn the_origins_grantor_counts(a: &Arena) -> Result<()> {
    let early = a.on(1)?;
    early.run("BEGIN; CREATE ROLE shr_one")?;
    a.run(1, "CREATE ROLE shr_two")?;
    early.run("COMMIT")?;
    a.run(
        1,
        "CREATE ROLE shr_both LOGIN IN ROLE shr_one, shr_two; CREATE ROLE shr_gets;
         CREATE TABLE shr_table(id int PRIMARY KEY); SELECT lo_create(2000070001)",
    )?;
    let database = format!("CREATE ON DATABASE {DATABASE}");
    let of_parameter = "SELECT paracl FROM pg_parameter_acl WHERE parname = 'log_lock_waits'";
    let of_object = "SELECT lomacl FROM pg_largeobject_metadata WHERE oid = 2000070001";
    for (right, given_in, rights) in [
        (&*database, DATABASE, OF_DATABASE),
        (&*database, "postgres", OF_DATABASE),
        ("SET ON PARAMETER log_lock_waits", "postgres", of_parameter),
        ("SELECT ON LARGE OBJECT 2000070001", DATABASE, of_object),
        (
            "SELECT ON shr_table",
            DATABASE,
            "SELECT relacl FROM pg_class WHERE relname = 'shr_table'",
        ),
    ] {
        a.run(1, &format!("GRANT {right} TO shr_one, shr_two WITH GRANT OPTION"))?;
        let user = open(a, "shr_both", given_in)?;
        for (verb, has) in [("GRANT", true), ("REVOKE", false), ("GRANT", true)] {
            user.run(&format!("{verb} {right} {} shr_gets", if has { "TO" } else { "FROM" }))?;
            let now = a.same(rights)?;
            ensure!(now.contains("shr_gets=") == has, "after {verb} {right}: {now}");
        }
        a.run(1, &format!("REVOKE {right} FROM shr_one, shr_two CASCADE"))?;
    }
    // Nothing is left that would need them.
    a.run(1, "DROP ROLE shr_one, shr_two, shr_both, shr_gets")?;
    a.run(1, "DROP TABLE shr_table; SELECT lo_unlink(2000070001)").map(drop)
}

/// Servers may have had other rights on the database before they were nodes. That stops only what would add to it.
fn no_new_difference(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let right = format!("CREATE ON DATABASE {DATABASE}");
    a.run(1, "CREATE ROLE sn_gives LOGIN; CREATE ROLE sn_gets; CREATE ROLE sn_other")?;
    let option = format!("GRANT {right} TO sn_gives WITH GRANT OPTION");
    admin(a, 1)?.run(&option)?;
    let gives = format!("GRANT {right} TO sn_gets");
    for database in [DATABASE, "postgres"] {
        let refused = open(a, "sn_gives", database)?.refused(&gives)?;
        ensure!(refused.state == "40001", "in {database}: {refused}");
    }
    a.run(2, &format!("GRANT {right} TO sn_other"))?;
    a.run(1, &option)?;
    open(a, "sn_gives", DATABASE)?.run(&gives)?;
    a.run(1, "DROP OWNED BY sn_gives, sn_other; DROP ROLE sn_gives, sn_gets, sn_other")?;
    a.same(OF_DATABASE).map(drop)
}

/// The server takes away what is there now, whatever the transaction's snapshot shows, and nothing from an owner.
fn drop_owned_in_another_database(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE so_app; CREATE ROLE so_owner LOGIN IN ROLE so_app")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO so_owner"))?;
    let (owner, elsewhere) = (open(a, "so_owner", DATABASE)?, open(a, "so_owner", "postgres")?);
    let grant = format!("GRANT CREATE ON DATABASE {DATABASE} TO so_app");
    elsewhere.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    owner.run(&grant)?;
    elsewhere.run("DROP OWNED BY so_app; COMMIT")?;
    let mut seen = vec![a.same(OF_DATABASE)];
    owner.run(&format!("REVOKE ALL ON DATABASE {DATABASE} FROM so_app"))?;
    elsewhere.run("DROP OWNED BY so_owner")?;
    seen.push(a.same(OF_DATABASE));
    owner.run(&format!("GRANT ALL ON DATABASE {DATABASE} TO so_owner"))?;
    elsewhere.run(&format!("BEGIN; {grant}; SET application_name = mtm_admin; COMMIT"))?;
    seen.push(a.same(OF_DATABASE));
    a.run(1, &format!("ALTER DATABASE {DATABASE} OWNER TO {DATABASE}"))?;
    a.run(1, "DROP OWNED BY so_app; DROP ROLE so_app, so_owner")?;
    let wrong: Vec<_> = seen.into_iter().filter_map(Result::err).collect();
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

/// Its names may mean something else on other nodes, as those of a GRANT by itself.
fn granted_within_create_schema(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.on(1)?;
    session.run(
        "CREATE ROLE shr_reader; CREATE TABLE shr_hidden(id int PRIMARY KEY); CREATE TEMP TABLE shr_hidden(id int)",
    )?;
    let refused =
        session.refused("CREATE SCHEMA shr_s GRANT SELECT ON shr_hidden TO shr_reader")?;
    ensure!(refused.state == "40001", "{refused}");
    session.run(
        "CREATE SCHEMA shr_s CREATE TABLE t(id int PRIMARY KEY) GRANT SELECT ON t TO shr_reader
           GRANT INSERT ON public.shr_hidden TO shr_reader",
    )?;
    let has = |table, right| format!("has_table_privilege('shr_reader', '{table}', '{right}')");
    let all = [("shr_s.t", "SELECT"), ("shr_hidden", "INSERT"), ("shr_hidden", "SELECT")];
    a.expect(&format!("SELECT {}", all.map(|(table, right)| has(table, right)).join(", ")), "t,t,f")
}

/// From PostgreSQL 16 on they have grantors, and are compared before the vote. That refuses none of these.
fn memberships_by_ordinary_roles(a: &Arena) -> Result<()> {
    const MEMBERS: &str = "SELECT format('%s %s %s %s', roleid::regrole, member::regrole, grantor::regrole, admin_option) \
         FROM pg_auth_members WHERE roleid::regrole::text LIKE 'shm%' ORDER BY 1";
    a.run(1, "CREATE ROLE shm_boss LOGIN CREATEROLE")?;
    for database in [DATABASE, "postgres"] {
        for (role, statement) in [
            ("shm_boss", "CREATE ROLE shm_group; CREATE ROLE shm_admin LOGIN"),
            ("shm_boss", "CREATE ROLE shm_member IN ROLE shm_group"),
            ("shm_boss", "GRANT shm_group TO shm_admin WITH ADMIN OPTION"),
            ("shm_boss", "ALTER GROUP shm_group DROP USER shm_member"),
            ("shm_admin", "GRANT shm_group TO shm_member"),
            ("shm_boss", "REVOKE ADMIN OPTION FOR shm_group FROM shm_admin CASCADE"),
            ("shm_boss", "GRANT shm_group TO shm_member; ALTER ROLE shm_group RENAME TO shm_team"),
            ("shm_boss", "DROP ROLE shm_member, shm_admin, shm_team"),
        ] {
            open(a, role, database)?
                .run(statement)
                .with_context(|| format!("{database}: {statement}"))?;
            a.same(MEMBERS)?;
        }
    }
    a.run(1, "DROP ROLE shm_boss").map(drop)
}

/// From PostgreSQL 16 on the grantor is the role that has the ADMIN OPTION, and DROP OWNED takes back what that has granted.
fn granted_through_a_role_that_loses_all(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE shl_admin; CREATE ROLE shl_group ADMIN shl_admin; CREATE ROLE shl_heir LOGIN IN ROLE shl_admin;
         CREATE ROLE shl_member",
    )?;
    for sql in ["GRANT shl_group TO shl_member", "ALTER GROUP shl_group ADD USER shl_member"] {
        let (drops, heir) = (a.on(1)?, open(a, "shl_heir", DATABASE)?);
        drops.run("BEGIN; DROP OWNED BY shl_admin")?;
        if let Err(error) = heir.run(&format!("SET lock_timeout = '1s'; {sql}")) {
            // Before 16 ALTER GROUP asks for more.
            ensure!(["55P03", "42501"].contains(&&*error.state), "{sql}: {error}");
        }
        drops.run("COMMIT")?;
        a.same("SELECT pg_has_role('shl_member', 'shl_group', 'MEMBER')")?;
    }
    a.run(1, "DROP ROLE shl_member, shl_heir, shl_group, shl_admin").map(drop)
}
