//! Users' prepared transactions hold up whom they would on one server, and nobody else.

use super::absent_node::frozen;
use super::arena::Arena;
use super::checks;
use super::failing::{all_are_online, said_since};
use super::failover::go_on_without;
use super::row_waits::table;
use super::value_waits::fails;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("prepared_locks":
    a_key_share_outlasts_an_update,
    a_key_share_passes_a_version_that_comes_first,
    a_child_without_a_parent_locks_none,
    readers_do_not_wait_for_a_prepare,
    a_new_node_is_refused_before_sequences_are_locked,
    a_returning_node_takes_them,
    whoever_its_donor_is,
    its_own_session_makes_way,
    a_locked_parent_slows_no_replay,
    parents_in_partitions,
    its_owner_may_have_another_name,
    an_endless_cast_keeps_no_node_out,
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

fn a_child_without_a_parent_locks_none(a: &Arena) -> Result<()> {
    table(a, "pl_unused")?;
    a.run(1, "CREATE TABLE pl_orphan(id int PRIMARY KEY, parent int REFERENCES pl_unused)")?;
    a.run(1, "BEGIN; INSERT INTO pl_orphan VALUES (1, NULL); PREPARE TRANSACTION 'pl_n'")?;
    let altered = a.run(2, "SET lock_timeout = '5s'; ALTER TABLE pl_unused ADD more int");
    a.run(1, "COMMIT PREPARED 'pl_n'")?;
    altered.map(drop)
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

/// Makes a table of parents and one of children. Returns a transaction that has the first five rows, each in its way.
fn family(a: &Arena, name: &str) -> Result<String> {
    table(a, name)?;
    a.run(1, &format!("CREATE TABLE {name}_child(id int PRIMARY KEY REFERENCES {name})"))?;
    let kinds = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"].into_iter().zip(2..);
    let locks: Vec<_> =
        kinds.map(|(kind, id)| format!("SELECT FROM {name} WHERE id = {id} FOR {kind};")).collect();
    Ok(format!(
        "BEGIN; INSERT INTO {name}_child VALUES (1); {}
         SAVEPOINT s; SELECT FROM {name} WHERE id = 6 FOR UPDATE; ROLLBACK TO s;
         PREPARE TRANSACTION '{name}'",
        locks.concat()
    ))
}

/// Node 3 has the locks of [`family`], no stronger ones, and none after their end.
fn has_its_locks(a: &Arena, name: &str) -> Result<()> {
    let taken = |kind: &str| {
        let free = format!("SELECT id FROM {name} FOR {kind} SKIP LOCKED");
        a.ask(3, &format!("SELECT id FROM {name} WHERE id NOT IN ({free}) ORDER BY 1"))
    };
    let found = ["UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"].map(taken);
    a.run(3, &format!("COMMIT PREPARED '{name}'"))?;
    let found = found.into_iter().collect::<Result<Vec<_>>>()?;
    ensure!(found == ["1;2;3;4;5", "3;4;5", "4;5", "5"], "rows that cannot be locked: {found:?}");
    ensure!(taken("UPDATE")?.is_empty(), "rows are still locked");
    Ok(())
}

/// It may be the only node that is left, and must not let the parent go then.
fn a_returning_node_takes_them(a: &Arena) -> Result<()> {
    let prepare = family(a, "pl_back")?;
    frozen(a, || go_on_without(a, 3).and_then(|()| a.run(1, &prepare).map(drop)))?;
    has_its_locks(a, "pl_back")
}

/// The origin is gone, so they come from a node that has only applied them.
fn whoever_its_donor_is(a: &Arena) -> Result<()> {
    let prepare = family(a, "pl_third")?;
    let (origin, absent) = (a.cluster.node(1)?, a.cluster.node(3)?);
    absent.freeze();
    let prepared = go_on_without(a, 3).and_then(|()| a.run(1, &prepare));
    let prepared = prepared.and_then(|_| origin.kill());
    absent.thaw();
    prepared?;
    let has = go_on_without(a, 1).and_then(|()| has_its_locks(a, "pl_third"));
    origin.start()?;
    all_are_online(a).and(has)
}

fn its_own_session_makes_way(a: &Arena) -> Result<()> {
    let (prepare, holder) = (family(a, "pl_way")?, a.on(3)?);
    holder.run("BEGIN; SELECT FROM pl_way FOR UPDATE")?;
    frozen(a, || go_on_without(a, 3).and_then(|()| a.run(1, &prepare).map(drop)))?;
    has_its_locks(a, "pl_way")
}

/// Who deletes children needs no lock on their parent, whose end lies behind that in the donor's log.
fn a_locked_parent_slows_no_replay(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE pl_altered(id int PRIMARY KEY); INSERT INTO pl_altered VALUES (1);
         CREATE TABLE pl_kids(id int PRIMARY KEY, parent int REFERENCES pl_altered);
         INSERT INTO pl_kids SELECT generate_series(1, 20), 1",
    )?;
    frozen(a, || {
        go_on_without(a, 3)?;
        a.run(1, "BEGIN; ALTER TABLE pl_altered ADD x int; PREPARE TRANSACTION 'pl_a'")?;
        let delete = |id| a.run(1, &format!("DELETE FROM pl_kids WHERE id = {id}")).map(drop);
        let deleted = (1..=20).try_for_each(delete);
        a.run(1, "COMMIT PREPARED 'pl_a'").and(deleted)
    })?;
    a.expect("SELECT count(*) FROM pl_kids", "0")
}

/// A query on them might call a user's function, a look into their indexes does not.
fn parents_in_partitions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE DOMAIN pl_note AS text;
         CREATE TABLE pl_parted(id int PRIMARY KEY, note pl_note) PARTITION BY LIST (id);
         CREATE TABLE pl_part PARTITION OF pl_parted DEFAULT; INSERT INTO pl_parted VALUES (1), (2);
         CREATE TABLE pl_parted_child(id int PRIMARY KEY REFERENCES pl_parted)",
    )?;
    let prepare = "BEGIN; INSERT INTO pl_parted_child VALUES (1); PREPARE TRANSACTION 'pl_parted'";
    frozen(a, || go_on_without(a, 3).and_then(|()| a.run(1, prepare).map(drop)))?;
    let free = a.ask(3, "SELECT id FROM pl_parted FOR UPDATE SKIP LOCKED");
    a.run(3, "COMMIT PREPARED 'pl_parted'")?;
    ensure!(free? == "2", "the parent is not the one row that is locked");
    Ok(())
}

/// To find the parent takes a user's function. What is prepared elsewhere must be prepared here whatever that does.
fn an_endless_cast_keeps_no_node_out(a: &Arena) -> Result<()> {
    table(a, "pl_cast")?;
    let three = a.cluster.node(3)?;
    let (port, logged) = (three.port, std::fs::metadata(&three.log)?.len());
    a.run(
        1,
        &format!(
            "CREATE TYPE pl_key AS ENUM ('1');
             CREATE FUNCTION pl_number(pl_key) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               WHILE current_setting('port') = '{port}' LOOP END LOOP; RETURN 1; END $$;
             CREATE CAST (pl_key AS int) WITH FUNCTION pl_number AS IMPLICIT;
             CREATE TABLE pl_cast_child(id int PRIMARY KEY, parent pl_key REFERENCES pl_cast)"
        ),
    )?;
    let prepare = |id| {
        let insert = format!("INSERT INTO pl_cast_child VALUES ({id}, '1')");
        a.run(1, &format!("BEGIN; {insert}; PREPARE TRANSACTION 'pl_cast'")).map(drop)
    };
    frozen(a, || {
        go_on_without(a, 3)?;
        // One that has ended needs no locks, and so gets no warning.
        prepare(1)?;
        a.run(1, "COMMIT PREPARED 'pl_cast'")?;
        prepare(2)
    })?;
    a.run(3, "COMMIT PREPARED 'pl_cast'")?;
    let warnings = said_since(three, logged, "only its changed rows locked")?;
    ensure!(warnings == 1, "{warnings} warnings");
    a.expect("SELECT count(*) FROM pl_cast_child", "2")?;
    a.run(1, "DROP TABLE pl_cast_child; DROP TYPE pl_key CASCADE").map(drop)
}

/// Nothing keeps a role from being renamed during the vote. The returning node then has the new name already.
fn its_owner_may_have_another_name(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE pl_owner SUPERUSER; CREATE TABLE pl_owned(id int PRIMARY KEY)")?;
    let rename = |names| {
        Ok::<_, anyhow::Error>(super::failing::admin(a, 3)?.run(&format!("ALTER ROLE {names}"))?)
    };
    rename("pl_owner RENAME TO pl_renamed")?;
    frozen(a, || {
        go_on_without(a, 3)?;
        let prepare = "BEGIN; INSERT INTO pl_owned VALUES (1); SET LOCAL ROLE pl_owner; PREPARE TRANSACTION 'pl_owned'";
        Ok(a.on(1)?.run(prepare).map(drop)?)
    })?;
    rename("pl_renamed RENAME TO pl_owner")?;
    all_are_online(a)?;
    a.run(1, "COMMIT PREPARED 'pl_owned'")?;
    a.run(1, "DROP ROLE pl_owner")?;
    a.expect("TABLE pl_owned", "1")
}
