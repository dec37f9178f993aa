//! Statements of event triggers, which come before we have finished with the one that has fired them.

use super::arena::Arena;
use super::checks;
use anyhow::{Context, Result};

checks!("nested_statements":
    copied_identities_are_ready_for_them,
    remote_calls_hide_no_new_sequence,
);

/// Executes a statement at whose end a trigger does something.
fn with_trigger(a: &Arena, tag: &str, does: &str, statement: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE FUNCTION nst_fires() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN {does}; END $$;
             CREATE EVENT TRIGGER nst_fires ON ddl_command_end WHEN TAG IN ('{tag}') EXECUTE FUNCTION nst_fires()"
        ),
    )?;
    let done = a.run(1, statement);
    a.run(1, "DROP FUNCTION nst_fires CASCADE")?;
    done.map(drop).with_context(|| does.to_owned())
}

/// Values that two nodes draw would meet in the key.
fn all_insert(a: &Arena, table: &str) -> Result<()> {
    let insert = format!("INSERT INTO {table} SELECT FROM generate_series(1, 5)");
    a.ids().into_iter().rev().try_for_each(|node| a.run(node, &insert).map(drop))
}

fn copied_identities_are_ready_for_them(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nst_model(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
           n int GENERATED ALWAYS AS IDENTITY (INCREMENT 10) UNIQUE)",
    )?;
    for (does, increments) in [
        ("GRANT SELECT ON nst_copy TO PUBLIC", "1;10"),
        (
            "BEGIN GRANT SELECT ON nst_copy TO PUBLIC; RAISE 'no'; EXCEPTION WHEN OTHERS THEN END",
            "1;10",
        ),
        ("INSERT INTO nst_copy SELECT FROM generate_series(1, 5)", "1;10"),
        ("ALTER TABLE nst_copy ALTER n SET INCREMENT 20", "1;20"),
    ] {
        with_trigger(
            a,
            "CREATE TABLE",
            does,
            "CREATE TABLE nst_copy(LIKE nst_model INCLUDING ALL)",
        )?;
        all_insert(a, "nst_copy").context(does)?;
        a.expect(
            "SELECT increment_by FROM pg_sequences WHERE sequencename ~ '^nst_copy' ORDER BY 1",
            increments,
        )?;
        a.run(1, "DROP TABLE nst_copy")?;
    }
    Ok(())
}

fn remote_calls_hide_no_new_sequence(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE nst_filled AS SELECT generate_series(1, 9) AS v;
         CREATE FUNCTION nst_remote() RETURNS void LANGUAGE plpgsql AS 'BEGIN END'",
    )?;
    with_trigger(
        a,
        "ALTER TABLE",
        "PERFORM nst_remote()",
        "SET multimaster.remote_functions = nst_remote; SET multimaster.monotonic_sequences = off;
         ALTER TABLE nst_filled ADD id serial PRIMARY KEY",
    )?;
    all_insert(a, "nst_filled")
}
