//! Each kind of definition is changed on one node by hand, found, and mended by what is proposed.

use super::arena::{Arena, flat};
use super::checks;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::time::Duration;

checks!("repairs": every_kind_is_found_and_mended);

const MADE: &str = include_str!("repairs/made.sql");
const CHANGED: &str = include_str!("repairs/changed.sql");
const REMOVED: &str =
    "DROP PUBLICATION rep_published; DROP FOREIGN DATA WRAPPER rep_wrapper CASCADE;
     DROP SCHEMA rep_s CASCADE; DROP LANGUAGE rep_language CASCADE; DROP ACCESS METHOD rep_heap;
     REVOKE pg_monitor FROM rep_owner CASCADE; DROP OWNED BY rep_owner, rep_user; DROP ROLE rep_owner, rep_user;
     ALTER ROLE ALL RESET rep_all.changed; ALTER ROLE ALL RESET rep_all.lost";

const FOUND: &str =
    "SELECT node, problem, repair FROM mtm.compare() WHERE table_name || problem LIKE '%rep\\_%'";
/// What comes with something that was missing is found by the next comparison.
const ROUNDS: usize = 5;
const PATIENCE: Duration = Duration::from_secs(120);

fn every_kind_is_found_and_mended(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.on(1)?.patience(PATIENCE);
    session.run("CREATE ROLE rep_owner; CREATE ROLE rep_user")?;
    session.run(MADE)?;
    let drawn = draw(a)?;
    let admin = a.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?.patience(PATIENCE);
    admin.run(&format!("SET search_path = rep_s; {CHANGED}"))?;
    // As the manual has it.
    admin.run("SET session_replication_role = replica; SET search_path = pg_catalog")?;

    let mut found = session.run(FOUND)?;
    let said = flat(&found);
    for (_, object) in CHANGED.lines().filter_map(|line| line.split_once("; -- ")) {
        ensure!(said.contains(&format!("2,{object} is ")), "no word of {object} in {said}");
    }
    ensure!(!said.contains("hush"), "a password is shown: {said}");
    ensure!(said.contains("(not shown) on node 1, (not shown) on node 2"), "{said}");
    ensure!(
        said.contains(",-- If nobody needs what it deletes: DROP TABLE rep_s.surplus"),
        "{said}"
    );
    for _ in 0..ROUNDS {
        for row in &found {
            ensure!(row[0].as_deref() == Some("2"), "another node differs: {row:?}");
            let repair = row[2].as_deref().with_context(|| format!("no repair: {row:?}"))?;
            mend(&admin, repair).with_context(|| format!("{row:?}"))?;
        }
        found = session.run(FOUND)?;
        if found.is_empty() {
            break;
        }
    }
    ensure!(found.is_empty(), "after the repairs: {}", flat(&found));
    // Whatever `mtm.compare()` may overlook.
    super::compare::everything(a)?;

    let all = [drawn, draw(a)?].concat();
    ensure!(all.iter().collect::<BTreeSet<_>>().len() == all.len(), "values repeat: {all:?}");
    session.run(REMOVED)?;
    Ok(())
}

/// Runs a repair as it is, and does what it advises.
fn mend(admin: &Session, repair: &str) -> Result<()> {
    admin.run(repair)?;
    match repair.split_once(": ").filter(|_| repair.starts_with("--")) {
        Some((advice, statement)) if advice.starts_with("-- If ") => admin.run(statement)?,
        Some((advice, statement)) if advice.starts_with("-- With the value") => {
            admin.run(&statement.replace("...", "hush-1"))?
        }
        Some(_) => bail!("nothing can be done"),
        None => return Ok(()),
    };
    Ok(())
}

/// Values of all nodes from a sequence that is changed, and from one that is lost.
fn draw(a: &Arena) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for id in a.ids() {
        // Their shares alone keep the nodes apart. The last one gets further than the one that will forget.
        let query = format!(
            "SET multimaster.monotonic_sequences = off;
             SELECT name || nextval(name) FROM generate_series(1, 4 * {id}),
                    unnest(ARRAY['rep_s.numbers', 'rep_s.lost_numbers']) AS name"
        );
        all.extend(a.run(id, &query)?.into_iter().flatten().flatten());
    }
    Ok(all)
}
