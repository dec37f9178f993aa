//! `multimaster.max_retained_wal` where dropping a slot would not help, or is not done.

use super::arena::Arena;
use super::checks;
use super::failing::said_since;
use super::failover::{GO_ON_WITHIN, all_online};
use super::joining::{admin, free_port, own_cluster};
use crate::cluster::Kind;
use crate::server::Server;
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("retained_wal":
    nobody_is_cut_off_in_vain,
);

/// An open transaction keeps the log in all slots. That of a node which is being added has no limit, and is warned of.
fn nobody_is_cut_off_in_vain(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = own_cluster(a, "kept")?;
    let (one, three, session) = (own.cluster.node(1)?, own.cluster.node(3)?, admin(&own, 1)?);
    let says = |from: u64, words: &str| {
        until(&format!("node 1 says: {words}"), GO_ON_WITHIN, || {
            Ok((said_since(one, from, words)? > 0).then_some(()))
        })
    };
    let check = || {
        let forgotten = Server::new(4, &own.cluster.dir, free_port(&own)?).conninfo();
        session.run(&format!("SELECT mtm.add_node('{forgotten}')"))?;
        let open = super::concurrently::writer(&own, 1, "INSERT INTO j_rows VALUES (1)")?;
        for _ in 0..3 {
            session.run("SELECT pg_switch_wal(), pg_create_restore_point('next')")?;
        }
        three.stop()?;
        super::concurrently::comes_true(
            &own,
            1,
            "SELECT 3 <> ALL (gen_members) FROM mtm.status()",
        )?;
        let from = std::fs::metadata(&one.log)?.len();
        session.run("ALTER SYSTEM SET multimaster.max_retained_wal = '16MB'")?;
        session.run("SELECT pg_reload_conf()")?;
        says(from, "node 4 is being added")?;
        says(from, "would free little")?;
        ensure!(said_since(one, from, "is cut off:")? == 0, "that has freed nothing");
        session.run("ALTER SYSTEM RESET multimaster.max_retained_wal")?;
        session.run("SELECT pg_reload_conf()")?;
        open.run("COMMIT")?;
        three.start()?;
        all_online(&own)
    };
    let checked = check();
    own.cluster.destroy()?;
    checked
}
