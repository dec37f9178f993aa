//! CREATE INDEX CONCURRENTLY defines the same index on all nodes.

use super::arena::Arena;
use super::checks;
use super::schema_races::{random, reset};
use anyhow::{Result, ensure};

checks!("concurrent_definitions":
    expressions_stay_as_given,
    predicates_that_are_always_true,
    another_function_is_refused,
);

fn expressions_stay_as_given(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(1, "CREATE TABLE sr.t (gone int, a int, v varchar); ALTER TABLE sr.t DROP gone")?;
    for statement in [
        "CREATE INDEX CONCURRENTLY ON sr.t (a) WHERE v IN ('new', 'open')",
        "CREATE INDEX CONCURRENTLY IF NOT EXISTS i ON sr.t (a) WHERE a BETWEEN 1 AND 5 AND t.v <> ''",
        "create /* ( */ unique index concurrently on only ( sr.t ) (lower(sr.t.v)) -- end",
        "CREATE INDEX CONCURRENTLY ON ONLY ( /* of */ sr.t) (v) WHERE v IN ('a', 'b')",
        "CREATE INDEX CONCURRENTLY ON ONLY -- (\n sr.t (v) WHERE v IN ('a', 'b')",
    ] {
        a.run(2, statement)?;
    }
    a.same("SELECT indexdef FROM pg_indexes WHERE schemaname = 'sr' ORDER BY 1")?;
    a.expect(
        "SELECT count(*) FROM pg_index WHERE indrelid = 'sr.t'::regclass AND indisvalid",
        "5",
    )?;
    random::compare(a)?;
    reset(a)
}

fn predicates_that_are_always_true(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(1, "CREATE TABLE sr.t (a int, b int); CREATE FUNCTION sr.f() RETURNS bool IMMUTABLE RETURN true")?;
    for predicate in ["true", "1 = 1", "sr.f()", "b > 0 OR true"] {
        a.run(2, &format!("CREATE INDEX CONCURRENTLY ON sr.t (a) WHERE {predicate}"))?;
    }
    random::compare(a)?;
    a.run(3, "DROP FUNCTION sr.f CASCADE; ALTER TABLE sr.t DROP b")?;
    a.expect("SELECT count(*) FROM pg_indexes WHERE schemaname = 'sr'", "2")?;
    reset(a)
}

/// The check of a constant changes the path, on the origin only, once the server has locked the table.
fn another_function_is_refused(a: &Arena) -> Result<()> {
    reset(a)?;
    a.run(
        1,
        "CREATE SCHEMA sr_other; CREATE TABLE sr.t (a int);
         CREATE FUNCTION sr.turns() RETURNS text RETURN (SELECT set_config('search_path', 'sr_other', false) FROM pg_locks
           WHERE pid = pg_backend_pid() AND mode = 'ShareUpdateExclusiveLock' AND inet_client_port() IS NOT NULL LIMIT 1);
         CREATE DOMAIN sr.d AS int CHECK (sr.turns() <> '');
         CREATE FUNCTION sr.f(int, sr.d[]) RETURNS int IMMUTABLE RETURN $1;
         CREATE FUNCTION sr_other.f(int, sr.d[]) RETURNS int IMMUTABLE RETURN -$1",
    )?;
    let session = a.on(1)?;
    session.run("SET search_path = sr; SET multimaster.statement_retries = 0")?;
    let ended = session.run("CREATE INDEX CONCURRENTLY ON sr.t (f(a, '{1}'::sr.d[]))");
    random::compare(a)?;
    ensure!(ended.as_ref().is_err_and(|error| error.state == "40001"), "{ended:?}");
    reset(a)
}
