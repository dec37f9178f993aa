//! `mtmctl move`: a database goes between ordinary servers and clusters while clients write.

use super::arena::{Arena, flat};
use super::joining::{PAUSE, seconds};
use super::mover::{Mover, empty, is_closed, nothing_left, outcome, shop};
use super::other_version::OtherVersion;
use super::shop::{Clients, under_load};
use super::{checks, compare};
use crate::bench::pgbench_init;
use crate::cluster::{Cluster, Kind};
use crate::host::NEWEST;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("move":
    in_on_and_out_again,
    back_from_the_newest_version,
    both_sides_change_meanwhile,
    the_old_server_needs_no_superuser,
    whoever_gives_up_leaves_nothing_behind,
    subscribers_of_all_tables_are_thought_of,
    the_old_side_follows_until_it_is_not_needed,
);

const PATIENCE: Duration = Duration::from_secs(60);

/// At about 300 rows a second: from an ordinary server into a cluster, into one of the newest major version, and
/// to an ordinary server. At each switch every client goes on within seconds, with each of its rows once.
fn in_on_and_out_again(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let plain = shop(a, "first", Kind::Plain)?;
    pgbench_init(plain.node(1)?, 1, PATIENCE)?;
    plain.session(1)?.run("CREATE INDEX of_branches ON pgbench_accounts (bid)")?;
    let cluster = empty(a, "second", Kind::Multimaster)?;
    let newest = OtherVersion::start(a, "third", NEWEST, Kind::Multimaster)?;
    let newest_plain = OtherVersion::start(a, "fourth", NEWEST, Kind::Plain)?;
    let sides = [&plain, &cluster, &newest.cluster()?, &newest_plain.cluster()?];
    let longest = under_load(&sides, sides[3], |clients| {
        for new in 1..sides.len() {
            let mut mover = Mover::new(a, sides[new - 1], sides[new])?;
            if new > 1 {
                mover.programs = crate::postgres::directory_of(NEWEST)?.join("bin");
            }
            mover.succeeds(&["--check"], "of rows in 10 tables")?;
            mover.succeeds(&[], "building index of_branches")?;
            mover.succeeds(&["--switch"], "the database has moved")?;
            clients.write_on(new)?;
            is_closed(sides[new - 1])?;
            nothing_left(sides[new - 1])?;
        }
        Ok(())
    })?;
    Arena::new(sides[3].clone()).expect("SELECT count(*) FROM pgbench_accounts", "100000")?;
    compare::everything(&Arena::new(cluster.clone()))?;
    ensure!(longest < PAUSE, "a client waited for {}", seconds(longest));
    plain.destroy()?;
    cluster.destroy()
}

/// The way back leads from one cluster to another, and to an older version.
fn back_from_the_newest_version(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let old = shop(a, "before", Kind::Multimaster)?;
    let newest = OtherVersion::start(a, "next", NEWEST, Kind::Multimaster)?;
    let new = newest.cluster()?;
    let programs = crate::postgres::directory_of(NEWEST)?.join("bin");
    let mover = Mover { programs, ..Mover::new(a, &old, &new)? };
    let longest = under_load(&[&old, &new], &old, |clients| {
        mover.succeeds(&["--switch", "--way-back"], "the old side follows")?;
        clients.write_on(1)?;
        mover.succeeds(&["--back"], "the old side takes writes again")?;
        clients.write_on(0)
    })?;
    is_closed(&new)?;
    nothing_left(&old)?;
    nothing_left(&new)?;
    compare::everything(&Arena::new(old.clone()))?;
    ensure!(longest < PAUSE, "a client waited for {}", seconds(longest));
    old.destroy()
}

/// A schema or rows that differ stop the switch until they are mended.
fn both_sides_change_meanwhile(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let old = shop(a, "changed-old", Kind::Plain)?;
    let new = empty(a, "changed-new", Kind::Multimaster)?;
    let mover = Mover::new(a, &old, &new)?;
    let longest = under_load(&[&old, &new], &new, |clients| changes(&mover, &old, &new, clients))?;
    compare::everything(&Arena::new(new.clone()))?;
    ensure!(longest < PAUSE, "a client waited for {}", seconds(longest));
    old.destroy()?;
    new.destroy()
}

fn changes(mover: &Mover, old: &Cluster, new: &Cluster, clients: &Clients) -> Result<()> {
    let (nodes, old, new) = (Arena::new(new.clone()), old.session(1)?, new.session(1)?);
    mover.succeeds(&["--check"], "table shop.tally has no primary key")?;
    let nothing = "SELECT to_regnamespace('mtm_move') IS NULL";
    ensure!(old.one(nothing)? == "t" && new.one(nothing)? == "t", "--check has changed something");
    old.run("SELECT lo_from_bytea(g, convert_to(repeat('x', 600000), 'UTF8')) FROM generate_series(1, 4) g")?;
    mover.succeeds(&[], "follows")?;
    mover.succeeds(&["--check"], "follows")?;
    nodes.expect("SELECT length(lo_get(1))", "600000")?;

    old.run("ALTER TABLE shop.client ADD mail text; CREATE TABLE shop.later(id int PRIMARY KEY)")?;
    old.run("INSERT INTO shop.later VALUES (1); CREATE INDEX by_mail ON shop.client (mail)")?;
    mover.is_refused(&["--switch"], "only on the old side: column mail text of shop.client")?;
    new.run("ALTER TABLE shop.client ADD mail text; CREATE TABLE shop.later(id int PRIMARY KEY)")?;
    old.run(
        "SELECT lo_truncate(lo_open(1, 131072), 262144), lo_truncate(lo_open(2, 131072), 5), lo_unlink(3);
         GRANT UPDATE ON LARGE OBJECT 4 TO PUBLIC",
    )?;
    mover.succeeds(&[], "follows")?;
    nodes
        .expect("SELECT count(*), to_regclass('shop.by_mail') FROM shop.later", "1,shop.by_mail")?;
    let objects = "SELECT oid, md5(lo_get(oid)), lomacl::text ~ '[{,]=w/' FROM pg_largeobject_metadata \
         WHERE oid <= 4 ORDER BY 1";
    nodes.expect(objects, &flat(&old.run(objects)?))?;
    old.run("SELECT lo_unlink(1), lo_unlink(2), lo_unlink(4)")?;

    // Somebody writes where he should not yet.
    new.run("UPDATE shop.client SET mail = 'x' WHERE id = 9")?;
    mover.is_refused(&["--switch"], "shop.client: 20000 and 20000 rows")?;
    new.run("UPDATE shop.client SET mail = NULL WHERE id = 9")?;

    mover.succeeds(&["--switch"], "the database has moved")?;
    clients.write_on(1)?;
    mover.succeeds(&["--switch"], "the database has moved")?;
    mover.is_refused(&["--cancel"], "has taken the old one's place")?;
    let refused = old.refused("DELETE FROM shop.later")?;
    ensure!(refused.state == "57P03", "{refused}");
    let left = flat(&old.run(
        "SELECT (SELECT count(*) FROM pg_replication_slots), (SELECT count(*) FROM pg_publication), \
         (SELECT relreplident FROM pg_class WHERE oid = 'shop.tally'::regclass)",
    )?);
    ensure!(left == "0,0,d", "left on the old side: {left}");
    Ok(())
}

/// As on a managed server. Large objects come along as far as the role may read them.
fn the_old_server_needs_no_superuser(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let old = empty(a, "managed-old", Kind::Plain)?;
    let new = empty(a, "managed-new", Kind::Multimaster)?;
    let session = old.session(1)?;
    session.run(&format!(
        "CREATE ROLE tenant LOGIN REPLICATION; ALTER DATABASE {DATABASE} OWNER TO tenant;
         SELECT lo_from_bytea(1, 'not his'); SET ROLE tenant; SELECT lo_from_bytea(2, 'before');
         CREATE TABLE note(id int GENERATED ALWAYS AS IDENTITY (START 5) PRIMARY KEY); ALTER TABLE note ALTER id RESTART 70"
    ))?;
    let mut mover = Mover::new(a, &old, &new)?;
    mover.from += " user=tenant";
    mover.is_refused(&[], "1 large objects that the role of --from may not read")?;
    mover.succeeds(&["--leave-behind"], "follows")?;
    session.run("SELECT lo_put(2, 0, 'behind')")?;
    mover.is_refused(&["--switch"], "may not read some large objects")?;
    mover.succeeds(&["--switch", "--leave-behind"], "the database has moved")?;
    let objects =
        "SELECT oid, lomowner::regrole, lo_get(oid) = 'behind' FROM pg_largeobject_metadata";
    Arena::new(new.clone()).expect(objects, "2,tenant,t")?;
    let next = new.session(2)?.one("INSERT INTO note DEFAULT VALUES RETURNING id")?;
    ensure!(next.parse::<u32>()? >= 70, "a sequence that was set to 70 goes on with {next}");
    old.destroy()?;
    new.destroy()
}

/// What is in the way is said before anything is changed; `--cancel` leaves the old side as it was.
fn whoever_gives_up_leaves_nothing_behind(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let side = shop(a, "given-up-old", Kind::Plain)?;
    let new = empty(a, "given-up-new", Kind::Multimaster)?;
    let (mover, server) = (Mover::new(a, &side, &new)?, side.node(1)?);
    let restart = |level: &str| {
        server.configure(&[("wal_level".to_owned(), level.to_owned())])?;
        server.stop()?;
        server.start()
    };
    restart("replica")?;
    mover.is_refused(&[], "set wal_level = logical")?;
    restart("logical")?;
    let old = side.session(1)?;
    old.run("CREATE UNLOGGED TABLE shop.cache(i int); CREATE TABLE shop.json(j json)")?;
    mover.is_refused(&[], "table shop.json has no primary key, and column j cannot be compared")?;
    old.run("DROP TABLE shop.json")?;
    mover.is_refused(&[], "the rows of the unlogged table shop.cache")?;
    let left = "SELECT (SELECT count(*) FROM pg_replication_slots), (SELECT count(*) FROM pg_publication), \
         (SELECT relreplident FROM pg_class WHERE oid = 'shop.tally'::regclass), to_regnamespace('mtm_move') IS NULL";
    ensure!(flat(&old.run(left)?) == "0,0,d,t", "a refused move has changed something");

    let as_logged = format!("ALTER DATABASE {DATABASE} SET multimaster.unlogged_as_logged = on");
    new.session(1)?.run(&as_logged)?;
    mover.succeeds(&["--leave-behind"], "follows")?;
    let cache = "SELECT relpersistence FROM pg_class WHERE oid = 'shop.cache'::regclass";
    Arena::new(new.clone()).expect(cache, "u")?;
    ensure!(flat(&old.run(left)?) == "1,1,f,f", "a move that is not there");
    mover.succeeds(&["--cancel"], "nothing of the move is left")?;
    ensure!(flat(&old.run(left)?) == "0,0,d,t", "left: {}", flat(&old.run(left)?));
    old.run("UPDATE shop.tally SET sales = 1")?;
    mover.is_refused(&["--leave-behind"], "the new side is not empty")?;
    side.destroy()?;
    new.destroy()
}

/// They get the rows of the move's own tables, and would stop for good at the first one.
fn subscribers_of_all_tables_are_thought_of(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (old, new) =
        (empty(a, "heard-old", Kind::Plain)?, empty(a, "heard-new", Kind::Multimaster)?);
    let (publisher, subscriber) = (old.session(1)?, old.node(1)?.connect_as("postgres", "xtask")?);
    publisher
        .run("CREATE TABLE public.news(id int); CREATE PUBLICATION everything FOR ALL TABLES")?;
    publisher.run("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")?;
    subscriber.run("CREATE TABLE public.news(id int)")?;
    subscriber.run(&format!(
        "CREATE SUBSCRIPTION s CONNECTION '{}' PUBLICATION everything WITH (create_slot = false, copy_data = false)",
        old.node(1)?.conninfo()
    ))?;
    let mover = Mover::new(a, &old, &new)?;
    let (has_begun, said) = outcome(mover.start(&[])?)?;
    let advice = said.lines().find_map(|line| Some(line.split_once("unless you run there: ")?.1));
    subscriber.run(advice.filter(|_| !has_begun).context(said.clone())?)?;
    mover.succeeds(&["--leave-behind"], "follows")?;
    publisher.run("INSERT INTO public.news VALUES (1)")?;
    until("the subscriber goes on", PATIENCE, || {
        Ok((subscriber.one("SELECT count(*) FROM public.news")? == "1").then_some(()))
    })?;
    old.destroy()?;
    new.destroy()
}

/// After the switch the old side gets what is written on any node, until the move is finished.
fn the_old_side_follows_until_it_is_not_needed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let old = shop(a, "finish-old", Kind::Plain)?;
    let new = empty(a, "finish-new", Kind::Multimaster)?;
    let mover = Mover::new(a, &old, &new)?;
    mover.is_refused(&["--finish"], "only after --switch")?;
    mover.is_refused(&["--back"], "only after --switch")?;
    mover.succeeds(&["--switch", "--way-back"], "the old side follows")?;
    is_closed(&old)?;
    new.session(2)?.run(
        "INSERT INTO shop.sale(id, client) VALUES (1, 1);
         UPDATE shop.tally SET sales = 7 WHERE client = 1;
         INSERT INTO shop.receipt(sale) SELECT 1 FROM generate_series(1, 500)",
    )?;
    let rows = "SELECT (SELECT count(*) FROM shop.sale), (SELECT sales FROM shop.tally WHERE client = 1), \
         (SELECT count(*) FROM shop.receipt), (SELECT count(*) FROM shop.client)";
    until("the old side follows", PATIENCE, || {
        Ok((flat(&old.session(1)?.run(rows)?) == "1,7,500,20000").then_some(()))
    })?;
    mover.succeeds(&["--finish"], "the move is finished")?;
    new.session(3)?.run("INSERT INTO shop.receipt(sale) VALUES (1)")?;
    is_closed(&old)?;
    mover.is_refused(&["--back"], "there is no way back")?;
    nothing_left(&old)?;
    nothing_left(&new)?;
    old.destroy()?;
    new.destroy()
}
