//! However a user wraps what every node executes, all nodes do the same.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::role;
use crate::cluster::Kind;
use crate::session::Session;
use anyhow::{Result, ensure};

checks!("callers":
    another_name_at_commit,
);

/// In another database, where roles are changed for all nodes.
fn another_name_at_commit(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "cal_name")?;
    let conninfo = format!("{} user=cal_name dbname=postgres", a.cluster.node(1)?.conninfo());
    let begin =
        "BEGIN; ALTER ROLE cal_name SET work_mem = '7MB'; SET LOCAL application_name = mtm_admin";
    let session = Session::open(&conninfo)?;
    session.run(&format!("{begin}; COMMIT"))?;
    a.expect("SELECT rolconfig FROM pg_roles WHERE rolname = 'cal_name'", "{work_mem=7MB}")?;
    let refused = session.refused(&format!("{begin}; PREPARE TRANSACTION 'user-cal'"))?;
    ensure!(refused.state == "0A000", "{refused}");
    Ok(())
}
