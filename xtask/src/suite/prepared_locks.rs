//! Users' prepared transactions hold up whom they would on one server, and nobody else.

use super::arena::Arena;
use super::checks;
use super::row_waits::table;
use super::value_waits::fails;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("prepared_locks":
    a_key_share_outlasts_an_update,
    a_key_share_passes_a_version_that_comes_first,
    readers_do_not_wait_for_a_prepare,
    a_new_node_is_refused_before_sequences_are_locked,
);

/// Two branches of one transaction: neither can wait for the other's end.
fn share_beside_update(a: &Arena, table: &str) -> Result<()> {
    let row = format!("SELECT FROM {table} WHERE id = 2");
    a.run(1, &format!("BEGIN; UPDATE {table} SET v = 1 WHERE id = 2; PREPARE TRANSACTION 'pl_u'"))?;
    let share = format!("BEGIN; {row} FOR KEY SHARE; PREPARE TRANSACTION 'pl_k'");
    let shared = a.run(2, &format!("SET lock_timeout = '10s'; {share}"));
    a.run(1, "COMMIT PREPARED 'pl_u'")?;
    shared?;
    let is_locked = |id| fails(&a.on(id)?, &format!("{row} FOR UPDATE NOWAIT"), "55P03");
    let locked = a.ids().into_iter().try_for_each(is_locked);
    a.run(1, "COMMIT PREPARED 'pl_k'")?;
    locked
}

fn a_key_share_outlasts_an_update(a: &Arena) -> Result<()> {
    table(a, "pl_same_page")?;
    share_beside_update(a, "pl_same_page")
}

/// The new version gets the place of row 1, and an entry of its own in the key's index.
fn a_key_share_passes_a_version_that_comes_first(a: &Arena) -> Result<()> {
    table(a, "pl_first")?;
    a.run(1, "CREATE INDEX ON pl_first(v); DELETE FROM pl_first WHERE id = 1")?;
    for id in a.ids() {
        a.run(id, "VACUUM (INDEX_CLEANUP ON) pl_first")?;
    }
    share_beside_update(a, "pl_first")
}

/// Who did would see its rows if it were committed meanwhile, without what was committed before.
fn readers_do_not_wait_for_a_prepare(a: &Arena) -> Result<()> {
    let patient = [("multimaster.heartbeat_recv_timeout", "30s")];
    let own = Arena::new(a.cluster.another("prepare", &patient)?);
    table(&own, "pl_read")?;
    let (writer, holder, origin) = (own.by_votes(1)?, own.by_votes(3)?, own.cluster.node(1)?);
    holder.run("BEGIN; SELECT FROM pl_read FOR UPDATE")?;
    let (prepared, read) = Arena::both(
        || writer.run("BEGIN; UPDATE pl_read SET v = 1; PREPARE TRANSACTION 'pl_slow'"),
        || {
            let _holder = holder;
            until("node 2 has voted", Duration::from_secs(20), || {
                Ok(own.run(2, "SELECT FROM pg_prepared_xacts")?.pop())
            })?;
            origin.freeze();
            let read = own.ask(2, "SET statement_timeout = '5s'; SELECT sum(v) FROM pl_read");
            origin.thaw();
            read
        },
    );
    prepared?;
    ensure!(read? == "0", "prepared rows are seen");
    own.cluster.destroy()
}

fn a_new_node_is_refused_before_sequences_are_locked(a: &Arena) -> Result<()> {
    let own = super::joining::own_cluster(a, "prepare")?;
    own.run(1, "CREATE TABLE pl_serial(id serial PRIMARY KEY)")?;
    own.run(1, "BEGIN; INSERT INTO pl_serial DEFAULT VALUES; PREPARE TRANSACTION 'pl_open'")?;
    let nowhere = format!("dbname={DATABASE} host={}", own.cluster.dir.join("none").display());
    let add = format!("SET statement_timeout = '25s'; SELECT mtm.add_node('{nowhere}')");
    let said = own.on(1)?.refused(&add)?.to_string();
    ensure!(said.contains("pl_open"), "{said}");
    own.cluster.destroy()
}
