//! What PostgreSQL 17 and 18 have and 15 has not, and the way from there to here. On servers that do not have
//! it a check does nothing.

use super::arena::Arena;
use super::checks;
use super::failover::all_online;
use super::other_version::OtherVersion;
use crate::cluster::Kind;
use crate::host::{USUAL, client, major};
use crate::server::{DATABASE, succeed};
use crate::session::Session;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("newer":
    merge_returning,
    merge_into_views,
    copy_without_bad_lines,
    identities_in_partitions,
    identities_of_half_detached_partitions,
    transaction_timeout_spares_the_cluster,
    triggers_on_login,
    triggers_on_login_that_are_not_committed,
    new_expressions,
    maintainers_reindex,
    who_logs_in_owns_his_database,
    indexes_with_long_expressions,
    old_and_new_rows_returned,
    virtual_generated_columns,
    keys_without_overlaps,
    keys_that_their_index_confuses,
    periods_of_foreign_keys,
    their_parents_are_rewritten,
    constraints_not_enforced,
    default_privileges_of_large_objects,
    loaded_from_an_older_version,
);

/// What a client that reads the log may send besides.
fn sql_for_replication(a: &Arena, node: usize, sql: &str) -> Result<()> {
    let mut psql = client("psql");
    psql.arg(format!("{} replication=database", a.cluster.node(node)?.conninfo()));
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-c", sql]);
    succeed(psql, "psql")
}

fn merge_returning(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_merge(id int PRIMARY KEY, v int); INSERT INTO n_merge VALUES (1, 1), (2, 2)",
    )?;
    let merged = a.ask(
        2,
        "MERGE INTO n_merge m USING (VALUES (1, 10), (3, 30)) s(id, v) ON m.id = s.id
         WHEN MATCHED THEN UPDATE SET v = s.v WHEN NOT MATCHED THEN INSERT VALUES (s.id, s.v)
         WHEN NOT MATCHED BY SOURCE THEN DELETE RETURNING merge_action(), m.id",
    )?;
    ensure!(merged.split(';').count() == 3 && merged.contains("DELETE,2"), "{merged}");
    a.expect("SELECT * FROM n_merge ORDER BY id", "1,10;3,30")
}

/// A view passes it on to its table, or to a trigger.
fn merge_into_views(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_viewed(id int PRIMARY KEY, v int, hidden int DEFAULT 7);
         CREATE VIEW n_merged_view AS SELECT id, v FROM n_viewed;
         CREATE VIEW n_merged_shown AS SELECT id, v, 'shown' AS what FROM n_viewed OFFSET 0;
         CREATE FUNCTION n_show() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN UPDATE n_viewed SET v = NEW.v WHERE id = OLD.id; RETURN NEW; END $$;
         CREATE TRIGGER n_show INSTEAD OF UPDATE ON n_merged_shown FOR EACH ROW EXECUTE FUNCTION n_show();
         INSERT INTO n_viewed VALUES (1, 1), (2, 2)",
    )?;
    a.run(
        2,
        "MERGE INTO n_merged_view m USING (VALUES (1, 10), (3, 30)) s(id, v) ON m.id = s.id
         WHEN MATCHED THEN UPDATE SET v = s.v WHEN NOT MATCHED THEN INSERT VALUES (s.id, s.v)",
    )?;
    a.run(3, "MERGE INTO n_merged_shown m USING (VALUES (2)) s(id) ON m.id = s.id WHEN MATCHED THEN UPDATE SET v = 20")?;
    a.expect("SELECT * FROM n_viewed ORDER BY id", "1,10,7;2,20,7;3,30,7")
}

fn copy_without_bad_lines(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(1, "CREATE TABLE n_copy(id int PRIMARY KEY, v int)")?;
    let lines = "1\t1\n2\tx\n3\t3\n";
    let copied = a.on(2)?.copy_in("COPY n_copy FROM STDIN WITH (ON_ERROR ignore)", lines)?;
    ensure!(copied == 2, "{copied} lines were copied");
    a.expect("SELECT id FROM n_copy ORDER BY id", "1;3")
}

/// All partitions take the numbers of their table, on all nodes.
fn identities_in_partitions(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_identity(id bigint GENERATED ALWAYS AS IDENTITY, node int, PRIMARY KEY (id, node))
           PARTITION BY LIST (node);
         CREATE TABLE n_identity_1 PARTITION OF n_identity FOR VALUES IN (1);
         CREATE TABLE n_identity_2 PARTITION OF n_identity FOR VALUES IN (2)",
    )?;
    a.run(
        2,
        "CREATE TABLE n_identity_3(id bigint NOT NULL, node int NOT NULL);
         ALTER TABLE n_identity ATTACH PARTITION n_identity_3 FOR VALUES IN (3)",
    )?;
    for node in a.ids() {
        a.run(
            node,
            &format!("INSERT INTO n_identity(node) SELECT {node} FROM generate_series(1, 50)"),
        )?;
        a.run(node, "INSERT INTO n_identity_1(node) SELECT 1 FROM generate_series(1, 50)")?;
    }
    a.expect("SELECT count(*), count(DISTINCT id) FROM n_identity", "300,300")?;
    a.run(3, "ALTER TABLE n_identity ALTER id DROP IDENTITY")?;
    a.expect("SELECT count(*) FROM pg_attribute WHERE attrelid::regclass::text LIKE 'n_identity%' AND attidentity <> ''", "0")
}

/// They are for clients: not for the sessions that nodes have with each other, which there are before a node
/// is online.
fn triggers_on_login(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_login(who text, application text);
         CREATE FUNCTION n_log() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
         INSERT INTO n_login VALUES (session_user, current_setting('application_name')); END $$;
         CREATE EVENT TRIGGER n_login ON login EXECUTE FUNCTION n_log()",
    )?;
    for node in a.ids() {
        a.cluster.node(node)?.stop()?;
    }
    for node in a.ids() {
        a.cluster.node(node)?.start()?;
    }
    all_online(a)?;
    // Such a change makes sessions on all nodes.
    a.run(1, "ALTER TABLE n_login ADD at timestamptz DEFAULT now()")?;
    a.on(2)?;
    a.expect(
        "SELECT count(*) > 0, count(*) FILTER (WHERE application LIKE 'mtm%') FROM n_login",
        "t,0",
    )?;
    let admin = a.cluster.node(1)?.connect_as(DATABASE, "mtm_admin")?;
    ensure!(admin.one("SHOW event_triggers")? == "on");
    // Clients that read the log are clients, too.
    sql_for_replication(a, 2, "IDENTIFY_SYSTEM")?;
    logins(a, "n_login")?;
    a.run(1, "DROP EVENT TRIGGER n_login; DROP FUNCTION n_log; DROP TABLE n_login").map(drop)
}

/// How many rows triggers have written, which must be the same on all nodes. Who looks adds none.
fn logins(a: &Arena, table: &str) -> Result<u32> {
    let count = |id| -> Result<u32> {
        let admin = a.cluster.node(id)?.connect_as(DATABASE, "mtm_admin")?;
        Ok(admin.one(&format!("SELECT count(*) FROM {table}"))?.parse()?)
    };
    let all = a.ids().into_iter().map(count).collect::<Result<Vec<_>>>()?;
    ensure!(all.iter().all(|count| *count == all[0]), "{table}: {all:?}");
    Ok(all[0])
}

/// While one is being made, everybody can log in, also the nodes to each other: who makes it may be waiting
/// for them.
fn triggers_on_login_that_are_not_committed(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_logins(id serial PRIMARY KEY);
         CREATE FUNCTION n_logs() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO n_logins DEFAULT VALUES; END $$",
    )?;
    let maker = a.on(1)?;
    maker.run("BEGIN; CREATE EVENT TRIGGER n_logs ON login EXECUTE FUNCTION n_logs()")?;
    a.on(1)?.run("INSERT INTO n_logins DEFAULT VALUES")?;
    maker.run("PREPARE TRANSACTION 'n_logs'")?;
    for node in a.ids() {
        a.cluster.node(node)?.kill()?;
    }
    for node in a.ids() {
        a.cluster.node(node)?.start()?;
    }
    all_online(a)?;
    a.run(2, "COMMIT PREPARED 'n_logs'")?;
    let before = logins(a, "n_logins")?;
    a.on(3)?;
    let after = logins(a, "n_logins")?;
    a.run(2, "DROP EVENT TRIGGER n_logs; DROP FUNCTION n_logs")?;
    ensure!(after > before, "{after} logins after {before}");
    Ok(())
}

/// Values computed anew are the origin's.
fn new_expressions(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    // Numbers of tables differ between nodes.
    a.on(2)?.run("CREATE TEMP TABLE n_other(a serial PRIMARY KEY)")?;
    a.run(
        1,
        "CREATE TABLE n_computed(id int PRIMARY KEY, p bigint GENERATED ALWAYS AS (id) STORED);
         INSERT INTO n_computed SELECT generate_series(1, 10)",
    )?;
    a.run(1, "ALTER TABLE n_computed ALTER p SET EXPRESSION AS (tableoid::bigint + id)")?;
    a.same("SELECT id, p FROM n_computed ORDER BY id").map(drop)
}

/// Who may maintain a table makes its index valid on all nodes, as its owner does.
fn maintainers_reindex(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_kept(id int PRIMARY KEY, v int); INSERT INTO n_kept VALUES (1, 7), (2, 7)",
    )?;
    let error = a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY n_kept_v ON n_kept(v)")?;
    ensure!(error.state == "23505", "{error}");
    a.run(
        1,
        "DELETE FROM n_kept WHERE id = 2; CREATE ROLE n_keeper; GRANT MAINTAIN ON n_kept TO n_keeper",
    )?;
    let keeper = a.on(1)?;
    keeper.run("SET ROLE n_keeper")?;
    keeper.run("REINDEX INDEX CONCURRENTLY n_kept_v")?;
    a.expect("SELECT indisvalid FROM pg_index WHERE indexrelid = 'n_kept_v'::regclass", "t")?;
    a.run(2, "DROP TABLE n_kept; DROP ROLE n_keeper").map(drop)
}

/// From 16 on a role's memberships are looked at while it logs in, before its database is known.
fn who_logs_in_owns_his_database(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE n_landlord LOGIN")?;
    a.run(1, "CREATE DATABASE n_let OWNER n_landlord")?;
    for name in ["psql", "mtm_admin"] {
        let his = format!("dbname=n_let user=n_landlord application_name={name}");
        let owner = Session::open(&format!("{} {his}", a.cluster.node(1)?.conninfo()))?;
        owner.run(&format!("CREATE TABLE public.of_{name}()"))?;
    }
    a.run(1, "DROP DATABASE n_let WITH (FORCE)")?;
    a.run(1, "DROP ROLE n_landlord").map(drop)
}

/// It ends clients' transactions, not what nodes do for each other.
fn transaction_timeout_spares_the_cluster(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    a.run(1, "CREATE TABLE n_timeout(id int PRIMARY KEY)")?;
    let set = |value: &str| -> Result<()> {
        for node in a.ids() {
            let session = a.on(node)?;
            session.run("SET application_name = mtm_admin; SET transaction_timeout = 0")?;
            session.run(&format!("ALTER SYSTEM SET transaction_timeout = '{value}'"))?;
            session.run("SELECT pg_reload_conf()")?;
        }
        Ok(())
    };
    let generation = "SELECT gen_num FROM mtm.status()";
    let before = a.same(generation)?;
    set("1s")?;
    let result = (|| {
        let error = a.on(2)?.refused("INSERT INTO n_timeout VALUES (1); SELECT pg_sleep(30)")?;
        ensure!(error.state == "25P04", "{error}");
        // Longer than the limit, as every stream and every worker.
        std::thread::sleep(Duration::from_secs(2));
        // This client may take its time on a busy machine.
        let patient = a.on(3)?;
        patient.run("SET transaction_timeout = 0")?;
        patient.run("INSERT INTO n_timeout VALUES (2)")?;
        Ok(())
    })();
    set("0")?;
    result?;
    a.expect("SELECT id FROM n_timeout", "2")?;
    ensure!(a.same(generation)? == before, "a node was left out");
    Ok(())
}

fn old_and_new_rows_returned(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE TABLE n_old(id uuid PRIMARY KEY DEFAULT uuidv7(), v int)")?;
    a.run(1, "INSERT INTO n_old(v) VALUES (1)")?;
    let returned = a.ask(2, "UPDATE n_old SET v = v + 1 RETURNING old.v, new.v")?;
    ensure!(returned == "1,2", "{returned}");
    a.same("SELECT * FROM n_old").map(drop)
}

/// They are computed by whoever reads, and have no place in a row.
fn virtual_generated_columns(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    let columns = "v int, twice int GENERATED ALWAYS AS (v * 2), kept int GENERATED ALWAYS AS (v + 1) STORED, t text";
    for (name, identity) in [("n_virtual", "id int PRIMARY KEY"), ("n_virtual_keyless", "id int")] {
        a.run(1, &format!("CREATE TABLE {name}({identity}, {columns})"))?;
        a.run(
            1,
            &format!("INSERT INTO {name}(id, v, t) SELECT g, g, 'x' FROM generate_series(1, 4) g"),
        )?;
        a.run(2, &format!("UPDATE {name} SET v = 10 WHERE id = 2"))?;
        a.run(3, &format!("DELETE FROM {name} WHERE twice = 6"))?;
        a.expect(
            &format!("SELECT id, v, twice, kept FROM {name} ORDER BY id"),
            "1,1,2,2;2,10,20,11;4,4,8,5",
        )?;
        a.run(
            3,
            &format!(
                "ALTER TABLE {name} ADD more int GENERATED ALWAYS AS (id + v) VIRTUAL, DROP twice"
            ),
        )?;
        a.run(1, &format!("UPDATE {name} SET t = 'y' WHERE more = 12"))?;
        a.expect(&format!("SELECT id, more FROM {name} WHERE t = 'y'"), "2,12")?;
    }
    Ok(())
}

/// An index of another kind finds the rows.
fn keys_without_overlaps(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE EXTENSION IF NOT EXISTS btree_gist")?;
    a.run(
        1,
        "CREATE TABLE n_room(room int, during daterange, who text, PRIMARY KEY (room, during WITHOUT OVERLAPS));
         INSERT INTO n_room VALUES (1, '[2030-01-01,2030-02-01)', 'a'), (1, '[2030-02-01,2030-03-01)', 'b'),
           (2, '[2030-01-01,2030-02-01)', 'c')",
    )?;
    a.run(2, "UPDATE n_room SET who = 'd' WHERE room = 1 AND during @> date '2030-02-10'")?;
    a.run(3, "DELETE FROM n_room WHERE room = 2")?;
    let error =
        a.on(3)?.refused("INSERT INTO n_room VALUES (1, '[2030-01-20,2030-01-21)', 'e')")?;
    ensure!(error.state == "23P01", "{error}");
    a.expect("SELECT who FROM n_room ORDER BY during", "a;d")?;
    let book = |node| a.run(node, "INSERT INTO n_room VALUES (3, '[2030-01-01,2030-01-05)', 'f')");
    let (one, two) = Arena::both(|| book(1), || book(2));
    ensure!(one.is_ok() != two.is_ok(), "a room is booked twice, or by nobody: {one:?}, {two:?}");
    a.expect("SELECT count(*) FROM n_room WHERE room = 3", "1")
}

/// That index keeps the outer bounds of a multirange, and a part of an address.
fn keys_that_their_index_confuses(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE EXTENSION IF NOT EXISTS btree_gist")?;
    for (kind, one, other) in
        [("int4multirange", "{[1,10)}", "{[1,2),[9,10)}"), ("inet", "2001:db8::1", "2001:db8::2")]
    {
        a.run(1, &format!(
            "CREATE TABLE n_alike(k {kind}, during int4range, who text, PRIMARY KEY (k, during WITHOUT OVERLAPS));
             INSERT INTO n_alike VALUES ('{one}', '[1,2)', 'a'), ('{other}', '[1,2)', 'b'),
               ('{one}', '[5,6)', 'c'), ('{other}', '[5,6)', 'd')"
        ))?;
        a.run(2, "DELETE FROM n_alike WHERE who = 'd'")?;
        a.expect("SELECT who FROM n_alike ORDER BY 1", "a;b;c")?;
        a.run(3, "UPDATE n_alike SET who = 'e' WHERE who = 'b'")?;
        a.expect("SELECT who FROM n_alike ORDER BY 1", "a;c;e")?;
        a.run(1, "DROP TABLE n_alike")?;
    }
    Ok(())
}

/// Several rows together may be the parent; each node looks for itself.
fn periods_of_foreign_keys(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE EXTENSION IF NOT EXISTS btree_gist")?;
    a.run(
        1,
        "CREATE TABLE n_price(id int, during daterange, PRIMARY KEY (id, during WITHOUT OVERLAPS));
         CREATE TABLE n_sale(id int, product int, during daterange, PRIMARY KEY (id, during WITHOUT OVERLAPS),
           FOREIGN KEY (product, PERIOD during) REFERENCES n_price (id, PERIOD during));
         INSERT INTO n_price SELECT g, r FROM generate_series(1, 3) g,
           (VALUES (daterange '[2030-01-01,2030-02-01)'), ('[2030-02-01,2030-03-01)')) v(r)",
    )?;
    a.run(2, "INSERT INTO n_sale VALUES (1, 1, '[2030-01-20,2030-02-10)')")?;
    let error = a.on(3)?.refused("DELETE FROM n_price WHERE id = 1")?;
    ensure!(error.state == "23503", "{error}");
    // What covers the same days may take the place of one that is needed.
    a.run(3, "UPDATE n_price SET during = '[2029-12-01,2030-02-01)' WHERE id = 1 AND during @> date '2030-01-05'")?;

    let alone = a.on(3)?;
    alone.run("SET application_name = mtm_admin")?;
    let refused = |sql: &str| {
        let error = a.on(1)?.refused(sql)?;
        ensure!(
            error.state == "40001" && error.detail.contains("Node 3 refused"),
            "{sql}: {error}"
        );
        anyhow::Ok(())
    };
    alone.run("INSERT INTO n_sale VALUES (2, 2, '[2030-01-20,2030-02-10)')")?;
    refused("DELETE FROM n_price WHERE id = 2 AND during @> date '2030-01-05'")?;
    alone.run("DELETE FROM n_sale WHERE id = 2; DELETE FROM n_price WHERE id = 3 AND during @> date '2030-02-05'")?;
    refused("INSERT INTO n_sale VALUES (3, 3, '[2030-01-20,2030-02-10)')")?;
    a.run(1, "INSERT INTO n_sale VALUES (4, 3, '[2030-01-20,2030-01-30)'); DELETE FROM n_price WHERE id = 2")?;
    alone.run("INSERT INTO n_price VALUES (3, '[2030-02-01,2030-03-01)')")?;
    a.expect("SELECT id FROM n_sale ORDER BY id", "1;4")
}

/// Whoever stores what they would forbid may do so everywhere.
fn constraints_not_enforced(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_free_parent(id int PRIMARY KEY);
         CREATE TABLE n_free(id int PRIMARY KEY, v int CHECK (v > 0) NOT ENFORCED,
           parent int REFERENCES n_free_parent NOT ENFORCED)",
    )?;
    a.run(2, "INSERT INTO n_free VALUES (1, -1, 7)")?;
    a.run(3, "UPDATE n_free SET v = -2")?;
    a.expect("SELECT v, parent FROM n_free", "-2,7")?;
    a.run(
        1,
        "CREATE UNLOGGED TABLE n_free_here(parent int REFERENCES n_free_parent NOT ENFORCED)",
    )?;
    a.run(2, "INSERT INTO n_free_here VALUES (7)")?;
    a.run(1, "TRUNCATE n_free_parent, n_free_here")?;
    a.expect("SELECT count(*), (SELECT count(*) FROM n_free_here) FROM n_free", "1,0")?;
    a.run(
        1,
        "DELETE FROM n_free; ALTER TABLE n_free ALTER CONSTRAINT n_free_parent_fkey ENFORCED",
    )?;
    let error = a.on(2)?.refused("INSERT INTO n_free VALUES (2, 1, 7)")?;
    ensure!(error.state == "23503", "{error}");
    let alter = "ALTER TABLE n_free ALTER CONSTRAINT n_free_parent_fkey";
    a.run(1, &format!("{alter} DEFERRABLE INITIALLY DEFERRED"))?;
    a.run(1, "INSERT INTO n_free_parent VALUES (7); INSERT INTO n_free VALUES (2, 1, 7)")?;
    a.run(2, &format!("DELETE FROM n_free_parent; {alter} NOT ENFORCED"))?;
    a.expect("SELECT count(*) FROM n_free_parent", "0")
}

/// The older cluster's dump goes into a new cluster.
fn loaded_from_an_older_version(a: &Arena) -> Result<()> {
    if major() == USUAL {
        return Ok(());
    }
    let older = OtherVersion::start(a, "older", USUAL, Kind::Multimaster)?;
    let old = Arena::new(older.cluster()?);
    super::backups::in_own_cluster(a, "newer", |new| super::backups::moved(&old, new))
}

/// Such a partition has no ancestor in which the server could look for the sequence.
fn identities_of_half_detached_partitions(a: &Arena) -> Result<()> {
    if major() < 17 {
        return Ok(());
    }
    let (admin, reader) = (super::failing::admin(a, 1)?, a.on(1)?);
    a.run(1, "CREATE TABLE n_half(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE n_half_1 PARTITION OF n_half FOR VALUES IN (1)")?;
    reader.run("BEGIN; TABLE n_half")?;
    admin.run("SET lock_timeout = '100ms'")?;
    admin.refused("ALTER TABLE n_half DETACH PARTITION n_half_1 CONCURRENTLY")?;
    reader.run("ROLLBACK")?;
    let error = reader.refused("ALTER TABLE n_half_1 ALTER id SET INCREMENT BY 2")?;
    ensure!(error.state == "55000", "{error}");
    // Only this node has begun to detach it.
    a.ids().into_iter().try_for_each(|id| {
        Ok(super::failing::admin(a, id)?.run("DROP TABLE n_half_1, n_half").map(drop)?)
    })
}

/// `pg_index` keeps them out of line, where nothing is read or written without a snapshot.
fn indexes_with_long_expressions(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(1, "CREATE TABLE n_long(id int PRIMARY KEY, v text); INSERT INTO n_long VALUES (1, 'a'), (2, 'a')")?;
    let long = a.ask(1, "SELECT string_agg(md5(g::text), '') FROM generate_series(1, 500) g")?;
    let create =
        format!("CREATE UNIQUE INDEX CONCURRENTLY n_long_v ON n_long(v) WHERE v <> '{long}'");
    let refused = a.on(1)?.refused(&create)?;
    ensure!(refused.state == "23505", "{refused}");
    a.run(1, "DELETE FROM n_long WHERE id = 2")?;
    a.run(2, "REINDEX INDEX CONCURRENTLY n_long_v")?;
    a.expect("SELECT indisvalid FROM pg_index WHERE indexrelid = 'n_long_v'::regclass", "t")?;
    a.run(3, "DROP INDEX CONCURRENTLY n_long_v")?;
    a.run(1, &create)?;
    a.run(2, "REINDEX TABLE CONCURRENTLY n_long")?;
    a.expect(
        "SELECT count(*) FROM pg_index WHERE indrelid = 'n_long'::regclass AND indisvalid",
        "2",
    )
}

/// Other nodes make the object at COMMIT, with the defaults that they have then.
fn default_privileges_of_large_objects(a: &Arena) -> Result<()> {
    if major() < 18 || a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE n_lo_reader")?;
    let (maker, changer) = (a.on(1)?, a.on(2)?);
    maker.run("BEGIN; SELECT lo_from_bytea(70101, 'secret')")?;
    let change = "ALTER DEFAULT PRIVILEGES GRANT SELECT ON LARGE OBJECTS TO n_lo_reader";
    let met = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)
                   OR EXISTS (SELECT FROM pg_default_acl WHERE defaclobjtype = 'L')";
    let (changed, made) = Arena::both(
        || changer.run(change),
        || super::concurrently::comes_true(a, 1, met).map(|()| maker.run("COMMIT")),
    );
    let refused: Vec<_> = [changed, made?].into_iter().filter_map(Result::err).collect();
    ensure!(refused.len() < 2 && refused.iter().all(|one| one.state == "40001"), "{refused:?}");
    let object = "FROM pg_largeobject_metadata WHERE oid = 70101";
    a.same(&format!("SELECT count(*), count(lomacl) {object}"))?;
    a.run(1, &format!("SELECT lo_unlink(oid) {object}"))?;
    a.run(1, "DROP OWNED BY n_lo_reader; DROP ROLE n_lo_reader").map(drop)
}

/// The server validates such a key row by row, while a peer has no parents.
fn their_parents_are_rewritten(a: &Arena) -> Result<()> {
    if major() < 18 {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE n_era(id int4range, days daterange, PRIMARY KEY (id, days WITHOUT OVERLAPS));
         CREATE TABLE n_within(id int4range, days daterange, FOREIGN KEY (id, PERIOD days) REFERENCES n_era);
         INSERT INTO n_era VALUES ('[1,2)', '[2030-01-01,2030-02-01)'); INSERT INTO n_within TABLE n_era",
    )?;
    a.run(2, "ALTER TABLE n_era ALTER id TYPE int4range USING id * id")?;
    a.expect("SELECT count(*) FROM n_within JOIN n_era USING (id)", "1")
}
