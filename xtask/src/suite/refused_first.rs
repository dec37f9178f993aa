//! What one server refuses has no effect here either, although nodes do some work before the server, or in its place.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::no_more_rights::session_of;
use super::on_the_side::owner;
use crate::host::major;
use crate::session::{Session, SqlError};
use anyhow::{Result, ensure};

checks!("refused_first":
    a_read_only_transaction_moves_no_sequence,
    nor_does_a_former_owner,
    a_sequence_that_has_lost_its_name_stays_shared,
    a_former_owner_rebuilds_no_index,
    options_and_triggers_of_a_rebuild,
    no_role_is_locked_without_a_right,
    no_sequence_is_locked_as_a_table,
    no_password_is_checked_without_a_right,
);

/// The error of a statement that has waited for a superuser's change.
pub(super) fn behind(
    a: &Arena,
    change: &str,
    session: &Session,
    statement: &str,
) -> Result<Option<SqlError>> {
    let (first, pid) = (a.on(1)?, session.backend()?);
    first.run(&format!("BEGIN; {change}"))?;
    let (ended, committed) = Arena::both(
        || session.run(statement),
        move || -> Result<()> {
            comes_true(a, 1, &format!("SELECT pg_blocking_pids({pid}) <> '{{}}'"))?;
            Ok(first.run("COMMIT").map(drop)?)
        },
    );
    committed.map(|()| ended.err())
}

fn is_denied(error: Option<SqlError>) -> Result<()> {
    ensure!(error.as_ref().is_some_and(|error| error.state == "42501"), "{error:?}");
    Ok(())
}

fn a_read_only_transaction_moves_no_sequence(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE rf_read; SELECT nextval('rf_read')")?;
    let refused = a.on(1)?.refused("BEGIN READ ONLY; ALTER SEQUENCE rf_read INCREMENT 7")?;
    let last = a.ask(1, "SELECT last_value FROM rf_read")?;
    ensure!(refused.state == "25006" && last == "1", "{last} after {refused}");
    Ok(())
}

fn nor_does_a_former_owner(a: &Arena) -> Result<()> {
    let session = owner(a, "rf_former")?;
    session.run("CREATE SEQUENCE s; SELECT nextval('s')")?;
    let taken = "ALTER SEQUENCE rf_former.s OWNER TO CURRENT_USER";
    is_denied(behind(a, taken, &session, "ALTER SEQUENCE s INCREMENT 7")?)?;
    let last = a.ask(1, "SELECT last_value FROM rf_former.s")?;
    ensure!(last == "1", "{last}");
    Ok(())
}

fn a_sequence_that_has_lost_its_name_stays_shared(a: &Arena) -> Result<()> {
    let session = owner(a, "rf_named")?;
    session.run("CREATE SEQUENCE s")?;
    let renamed = "ALTER SEQUENCE rf_named.s RENAME TO other";
    let error = behind(a, renamed, &session, "ALTER SEQUENCE IF EXISTS s CACHE 2")?;
    ensure!(error.is_none(), "{error:?}");
    let mut values = std::collections::BTreeSet::new();
    for id in a.ids() {
        // Rolled back, so that no node tells the others how far it is.
        let draws = a.on(id)?;
        draws.run("BEGIN")?;
        for _ in 0..4 {
            let value = draws.one("SELECT nextval('rf_named.other')")?;
            ensure!(values.insert(value.clone()), "node {id} hands out {value} again");
        }
    }
    Ok(())
}

/// A role with an invalid index `i` of table `t`.
fn with_invalid_index(a: &Arena, role: &str) -> Result<Session> {
    let session = owner(a, role)?;
    session
        .run("CREATE TABLE t(id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 1)")?;
    session.refused("CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)")?;
    session.run("DELETE FROM t WHERE id = 2")?;
    Ok(session)
}

fn a_former_owner_rebuilds_no_index(a: &Arena) -> Result<()> {
    let session = with_invalid_index(a, "rf_index")?;
    let taken = "ALTER TABLE rf_index.t OWNER TO CURRENT_USER";
    let error = behind(a, taken, &session, "REINDEX INDEX CONCURRENTLY i")?;
    let ready = "SELECT indisready FROM pg_index WHERE indexrelid = 'rf_index.i'::regclass";
    let is_built = a.ask(1, ready)?;
    a.run(1, "DROP TABLE rf_index.t")?;
    ensure!(is_built == "f", "it was built with the rights of its new owner");
    is_denied(error)
}

fn options_and_triggers_of_a_rebuild(a: &Arena) -> Result<()> {
    let session = with_invalid_index(a, "rf_options")?;
    ensure!(session.refused("REINDEX (CONCURRENTLY, other) INDEX i")?.state == "42601");
    if major() >= 17 {
        a.run(
            1,
            "CREATE FUNCTION rf_forbids() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END';
             CREATE EVENT TRIGGER rf_forbids ON ddl_command_start WHEN TAG IN ('REINDEX') EXECUTE FUNCTION rf_forbids()",
        )?;
        let error = session.run("REINDEX INDEX CONCURRENTLY i").err();
        a.run(1, "DROP FUNCTION rf_forbids CASCADE")?;
        is_denied(error)?;
    }
    session.run("BEGIN; REINDEX (CONCURRENTLY false) INDEX i; COMMIT")?;
    a.expect("SELECT indisvalid FROM pg_index WHERE indexrelid = 'rf_options.i'::regclass", "t")
}

/// While he waited for his own other session, he would keep a superuser from taking his login away.
fn no_role_is_locked_without_a_right(a: &Arena) -> Result<()> {
    let (holds, session) = (owner(a, "rf_locks")?, session_of(a, 1, "rf_locks")?);
    let superuser = a.ask(1, "SELECT current_user")?;
    session.run("SET lock_timeout = '5s'")?;
    holds.run("BEGIN; ALTER ROLE rf_locks PASSWORD NULL")?;
    is_denied(session.run(&format!("DROP OWNED BY {superuser}, rf_locks")).err())?;
    is_denied(session.run(&format!("REASSIGN OWNED BY {superuser}, rf_locks TO rf_locks")).err())?;
    holds.run("ROLLBACK; BEGIN; DROP OWNED BY rf_locks")?;
    is_denied(session.run(&format!("ALTER ROLE {superuser} NOSUPERUSER")).err())?;
    Ok(holds.run("ROLLBACK").map(drop)?)
}

fn no_sequence_is_locked_as_a_table(a: &Arena) -> Result<()> {
    let (session, draws) = (owner(a, "rf_kinds")?, a.on(2)?);
    a.run(1, "CREATE SEQUENCE rf_kinds.s; GRANT UPDATE ON rf_kinds.s TO rf_kinds")?;
    draws.run("BEGIN; SELECT nextval('rf_kinds.s')")?;
    let refused = session.refused("BEGIN; SET LOCAL lock_timeout = '5s'; LOCK s")?;
    ensure!(refused.state == "42809", "{refused}");
    Ok(())
}

/// A library that remembers passwords would confirm a guess.
fn no_password_is_checked_without_a_right(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run("CREATE ROLE rf_guesses; CREATE ROLE rf_guessed")?;
    session.run("LOAD 'passwordcheck'; SET ROLE rf_guesses")?;
    is_denied(session.run("ALTER ROLE rf_guessed PASSWORD 'short'").err())?;
    is_denied(session.run("CREATE ROLE rf_guessed PASSWORD 'short'").err())?;
    ensure!(session.refused("ALTER ROLE rf_guesses PASSWORD 'short'")?.state == "22023");
    a.run(1, "ALTER ROLE rf_guesses CREATEROLE")?;
    ensure!(session.refused("CREATE ROLE rf_guessed PASSWORD 'short'")?.state == "42710");
    Ok(())
}
