//! `mtm.leave()`: afterwards the node is an ordinary server, of which a new cluster can be made at
//! once. That one begins with an older version of the extension.

use super::arena::Arena;
use super::checks;
use super::failover::GO_ON_WITHIN;
use super::joining::{admin, equal, own_cluster, refusal};
use super::load::{Plan, under_load};
use crate::cluster::create_database;
use crate::server::{DATABASE, Server};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("leaving": leaves_under_load, leaves_with_transactions_in_doubt, keeps_no_log_for_vanished_nodes, old_versions_are_updated);

fn leaves_under_load(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "left")?;
    own.run(
        1,
        "CREATE TABLE l_keyless(id int); CREATE SEQUENCE l_down INCREMENT -5;
         CREATE TABLE l_published(id int) PARTITION BY LIST (id); CREATE TABLE l_part PARTITION OF l_published DEFAULT;
         CREATE PUBLICATION l_changes FOR TABLE l_published;
         CREATE PUBLICATION l_news FOR TABLE l_keyless WITH (publish = 'insert')",
    )?;
    // What clients write to the ordinary server afterwards is not the cluster's: there is no node to divide by.
    let before = "INSERT INTO j_serial(client) SELECT $ + 0 / count(*) FROM mtm.nodes()";
    let plan = Plan { before, ..Plan::new("j_rows", &[1, 2, 3]) };
    let (report, before) = under_load(&own, &plan, |load| {
        load.goes_on(&[1, 2, 3], 50, GO_ON_WITHIN)?;
        own.run(1, "INSERT INTO l_keyless VALUES (1)")?;
        let before = own.ask(3, "SELECT count(*) FROM j_rows")?;
        let session = admin(&own, 3)?;
        session.run("SELECT mtm.leave()")?;
        ensure!(!warns_of_missing_commits(&session), "a node that is online has all");
        load.goes_on(&[1, 2], 50, GO_ON_WITHIN)?;
        Ok(before.parse::<u64>()?)
    })?;
    let left = own.cluster.nodes.remove(2);
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    own.expect("SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm%3'", "0")?;
    let session = left.connect()?;
    let has: u64 = session.one("SELECT count(*) FROM j_rows")?.parse()?;
    ensure!(has >= before, "{has} of {before} rows are left");
    is_ordinary(&left)?;
    session.run("INSERT INTO l_published VALUES (1); DELETE FROM l_published")?;
    let refused = session.refused("SELECT mtm.leave()")?;
    ensure!(refused.message.contains("belongs to no cluster"), "{refused}");
    // It goes on by itself, also after a crash.
    session.run("INSERT INTO j_serial(client) SELECT 7 FROM generate_series(1, 50)")?;
    left.kill()?;
    left.start()?;
    is_ordinary(&left)?;
    left.connect()?.run("DROP EXTENSION multimaster; INSERT INTO l_keyless VALUES (2)")?;
    let refused = refusal(&own, 1, "SELECT mtm.leave()")?;
    ensure!(refused.contains("cannot go on without this one"), "{refused}");
    own.can_write()?;
    left.kill()?;
    own.cluster.destroy()
}

/// A dropped node never hears what became of those it has voted for, and they have locks that leaving needs.
fn leaves_with_transactions_in_doubt(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "doubt")?;
    own.run(
        1,
        "CREATE TABLE l_keyless(id int); CREATE SEQUENCE l_down INCREMENT -5;
         INSERT INTO j_serial(client) VALUES (1)",
    )?;
    own.run(1, "BEGIN; INSERT INTO l_keyless VALUES (1); PREPARE TRANSACTION 'l_users'")?;
    own.run(1, "CREATE TABLE l_granted(id int)")?;
    own.run(1, "BEGIN; GRANT SELECT ON l_granted TO PUBLIC; PREPARE TRANSACTION 'l_grants'")?;
    let left = own.cluster.node(3)?;
    let holder = own.cluster.node(2)?.connect_as(DATABASE, "mtm_admin")?;
    holder.run("BEGIN; LOCK j_serial IN SHARE MODE")?;
    let (written, killed) = Arena::both(
        || own.run(1, "INSERT INTO l_keyless VALUES (2); INSERT INTO j_serial(client) VALUES (2)"),
        || {
            let voted = until("node 3 has voted", GO_ON_WITHIN, || {
                Ok((own.ask(3, "SELECT count(*) FROM pg_prepared_xacts")? == "3").then_some(()))
            });
            left.kill()?;
            holder.run("ROLLBACK")?;
            voted
        },
    );
    // Either outcome will do: node 3 hears of none.
    drop(written);
    killed?;
    until("node 3 is dropped", GO_ON_WITHIN, || own.run(1, "SELECT mtm.drop_node(3)").map(Some))?;
    left.start()?;
    let session = left.connect_as(DATABASE, "mtm_admin")?.patience(Duration::from_secs(60));
    let refused = session.refused("SELECT mtm.leave()")?;
    ensure!(refused.detail == "l_grants, l_users", "{refused}");
    // One that is younger than the caller's own transaction counts, too.
    let other = left.connect_as(DATABASE, "mtm_admin")?;
    session.run("BEGIN; SELECT txid_current()")?;
    other.run("BEGIN; GRANT USAGE ON l_down TO PUBLIC; PREPARE TRANSACTION 'l_later'")?;
    let refused = session.refused("SELECT mtm.unconfigure_node()")?;
    ensure!(refused.detail == "l_grants, l_later, l_users", "{refused}");
    session.run("ROLLBACK")?;
    session.run("ROLLBACK PREPARED 'l_later'")?;
    session.run("ROLLBACK PREPARED 'l_users'")?;
    session.run("COMMIT PREPARED 'l_grants'")?;
    session.run("SELECT mtm.leave()")?;
    ensure!(warns_of_missing_commits(&session), "nothing says that it is behind");
    is_ordinary(left)?;
    own.cluster.destroy()
}

fn warns_of_missing_commits(session: &Session) -> bool {
    session.notices().iter().any(|notice| notice.contains("may lack transactions"))
}

/// Nothing of the cluster is left on this server.
fn is_ordinary(server: &Server) -> Result<()> {
    let session = server.connect()?;
    for (what, query, expected) in [
        ("slots", "SELECT count(*) FROM pg_replication_slots", "0"),
        ("origins", "SELECT count(*) FROM pg_replication_origin", "0"),
        ("prepared", "SELECT count(*) FROM pg_prepared_xacts", "0"),
        ("files", "SELECT count(*) FROM pg_ls_dir('.') f WHERE f LIKE 'multimaster%'", "0"),
        ("identities", "SELECT relreplident FROM pg_class WHERE relname = 'l_keyless'", "d"),
        (
            "rights",
            "SELECT bool_and(has_function_privilege('public', oid, 'EXECUTE')) FROM pg_proc
               WHERE proname = 'pg_logical_emit_message'",
            "t",
        ),
        ("steps", "SELECT nextval('j_serial_id_seq') - nextval('j_serial_id_seq')", "-1"),
        ("steps down", "SELECT nextval('l_down') - nextval('l_down')", "5"),
        (
            "increments",
            "SELECT count(*) FROM pg_sequence_parameters('j_serial_id_seq'::regclass) WHERE increment = 1",
            "1",
        ),
        ("values", "SELECT nextval('j_serial_id_seq') > max(id) FROM j_serial", "t"),
    ] {
        let found = session.one(query)?;
        ensure!(found == expected, "{what}: {found}, expected {expected}");
    }
    Ok(())
}

/// Of servers that have left a new cluster is made without a restart. It has an older version of the
/// extension, which is updated while the cluster works.
fn old_versions_are_updated(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "updated")?;
    let objects = "SELECT md5(string_agg(pg_describe_object(classid, objid, objsubid) || \
         coalesce((SELECT proacl::text FROM pg_proc WHERE oid = objid), ''), ',' ORDER BY 1)) \
         FROM pg_depend d WHERE deptype = 'e' AND refobjid = \
         (SELECT oid FROM pg_extension WHERE extname = 'multimaster')";
    let new = own.ask(1, objects)?;
    for version in ["1.0", "1.1", "1.2", "1.3", "1.4", "1.5"] {
        end_cluster(&own)?;
        for server in &own.cluster.nodes {
            let session = server.connect_as("postgres", "xtask")?.patience(GO_ON_WITHIN);
            session.run(&format!("DROP DATABASE {DATABASE} WITH (FORCE)"))?;
            create_database(server)?;
            server.connect()?.run(&format!("CREATE EXTENSION multimaster VERSION '{version}'"))?;
            // Rows are equal; the sequence was used on one of them only.
            server.connect()?.run(
                "CREATE TABLE l_old(id serial PRIMARY KEY, v int);
                 INSERT INTO l_old SELECT g, g FROM generate_series(1, 50) g",
            )?;
            if server.id == 1 {
                server.connect()?.run("SELECT setval('l_old_id_seq', 50)")?;
            }
        }
        if version == "1.5" {
            prepared_ones_are_in_the_way(&own)?;
        }
        own.cluster.unite()?;
        own.run(
            2,
            "CREATE TABLE l_new(id serial PRIMARY KEY, v int); CREATE TABLE l_keyless(v int)",
        )?;
        for id in own.ids() {
            own.run(id, "INSERT INTO l_new(v) VALUES (1); INSERT INTO l_keyless VALUES (1)")?;
            own.run(id, "INSERT INTO l_old(v) VALUES (1)")?;
            // Once for the cluster.
            if id == 1 {
                own.run(id, "ALTER EXTENSION multimaster UPDATE TO '1.6'")?;
            }
            own.run(id, "INSERT INTO l_new(v) VALUES (2); UPDATE l_keyless SET v = v + 1")?;
        }
        own.expect("SELECT count(*), count(DISTINCT id), sum(v) FROM l_new", "6,6,9")?;
        ensure!(own.same(objects)? == new, "objects of {version}, updated, differ from new ones");
        super::compare::everything(&own)?;
    }
    own.cluster.destroy()
}

/// Their connections were never closed.
fn keeps_no_log_for_vanished_nodes(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "vanished")?;
    own.cluster.nodes[1..].iter().for_each(Server::freeze);
    let slots = unconfigure(own.cluster.node(1)?)
        .and_then(|()| own.ask(1, "SELECT count(*) FROM pg_replication_slots"));
    own.cluster.destroy()?;
    let slots = slots?;
    ensure!(slots == "0", "the ordinary server has {slots} slots");
    Ok(())
}

/// A new slot would wait for them without a word, in whatever database.
fn prepared_ones_are_in_the_way(own: &Arena) -> Result<()> {
    let session = own.cluster.node(2)?.connect_as("postgres", "xtask")?;
    session.run("BEGIN; PREPARE TRANSACTION 'l_forgotten'")?;
    let said = format!("{:?}", own.cluster.unite());
    ensure!(said.contains("prepared transactions of node 2"), "{said}");
    Ok(session.run("ROLLBACK PREPARED 'l_forgotten'").map(drop)?)
}

/// The last two nodes cannot do without each other: one is stopped first.
fn end_cluster(own: &Arena) -> Result<()> {
    admin(own, 3)?.run("SELECT mtm.leave()")?;
    let (one, two) = (own.cluster.node(1)?, own.cluster.node(2)?);
    two.stop()?;
    unconfigure(one)?;
    two.start()?;
    unconfigure(two)
}

fn unconfigure(server: &Server) -> Result<()> {
    until("the node is alone and can be taken out", Duration::from_secs(30), || {
        server.connect_as(DATABASE, "mtm_admin")?.run("SELECT mtm.unconfigure_node()")?;
        Ok(Some(()))
    })
}
