//! Peers work with `session_replication_role = replica`, which only superusers may set: users' functions gain nothing by it.

use super::arena::Arena;
use super::checks;
use super::on_the_side::{executes_on_three, owner};
use crate::server::DATABASE;
use anyhow::{Result, ensure};

checks!("replica_role":
    no_rule_acts_for_a_write_that_is_left_out,
    no_subscription_gets_past_event_triggers,
    no_temporary_table_gets_past_them,
);

fn no_rule_acts_for_a_write_that_is_left_out(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_rules")?;
    executes_on_three(a, &session, "rr_rules")?;
    a.run(
        1,
        "CREATE TABLE rr_open(id int PRIMARY KEY CHECK (id > 0)); GRANT INSERT, DELETE ON rr_open TO rr_rules;
         CREATE UNLOGGED TABLE rr_closed(id int); CREATE TABLE rr_secret AS SELECT 'secret' AS word;
         CREATE RULE writes AS ON INSERT TO rr_open DO ALSO INSERT INTO rr_closed VALUES (new.id);
         CREATE RULE reads AS ON DELETE TO rr_open DO INSTEAD SELECT word::int FROM rr_secret;
         ALTER TABLE rr_open ENABLE REPLICA RULE reads",
    )?;
    for when in ["REPLICA", "ALWAYS"] {
        a.run(1, &format!("ALTER TABLE rr_open ENABLE {when} RULE writes"))?;
        session.run(&format!(
            "INSERT INTO calls VALUES ('INSERT INTO public.rr_open VALUES (-1) -- {when}')"
        ))?;
        a.expect("SELECT count(*) FROM rr_closed", "0")?;
    }
    // The rule would fail, and show the word.
    session.run("INSERT INTO calls VALUES ('DELETE FROM public.rr_open')")?;
    Ok(())
}

fn no_subscription_gets_past_event_triggers(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_subscribes")?;
    executes_on_three(a, &session, "rr_subscribes")?;
    let right = match crate::host::major() {
        15 => "ALTER ROLE rr_subscribes SUPERUSER",
        _ => "GRANT pg_create_subscription TO rr_subscribes",
    };
    a.run(1, &format!("{right}; GRANT CREATE ON DATABASE {DATABASE} TO rr_subscribes"))?;
    let make = "$$CREATE SUBSCRIPTION rr_aside CONNECTION 'dbname=none password=x' PUBLICATION p
         WITH (connect = false, slot_name = NONE)$$";
    session.run(&format!("INSERT INTO calls VALUES ({make})"))?;
    let none = a.expect("SELECT count(*) FROM pg_subscription WHERE subname = 'rr_aside'", "0");
    a.run(3, "DROP SUBSCRIPTION IF EXISTS rr_aside")?;
    a.run(1, "DROP OWNED BY rr_subscribes; ALTER ROLE rr_subscribes NOSUPERUSER")?;
    none
}

/// Such a statement is not restricted, and has a temporary schema.
fn no_temporary_table_gets_past_them(a: &Arena) -> Result<()> {
    let session = owner(a, "rr_scratch")?;
    executes_on_three(a, &session, "rr_scratch")?;
    session.run("CREATE DOMAIN d AS text CHECK (executes(VALUE) = 'x')")?;
    let refused = session.refused(
        "CREATE FUNCTION f(d[] DEFAULT '{CREATE TEMP TABLE t()}') RETURNS int SET role = rr_scratch RETURN 1",
    )?;
    ensure!(refused.to_string().contains("cannot create temporary objects"), "{refused}");
    Ok(())
}
