//! An application whose database is moved: its schema, and clients that write on whichever side takes it.

use super::arena::{Arena, is_retryable};
use crate::cluster::Cluster;
use crate::session::Session;
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);
/// Clients that write, each ten rows at most five times a second: together 300 rows a second. The new side takes
/// one transaction after the other, so it is their number that a slow machine cannot keep up with.
const CLIENTS: usize = 6;
const BETWEEN: Duration = Duration::from_millis(200);
/// Of the ten rows.
const RECEIPTS: usize = 8;
/// This client writes a large object, too.
const WITH_DOCUMENTS: usize = 1;

/// What applications have.
pub(super) const SCHEMA: &str = "CREATE ROLE shop_reader; CREATE ROLE shop_app LOGIN; GRANT shop_reader TO shop_app;
     CREATE SCHEMA shop; GRANT USAGE ON SCHEMA shop TO shop_reader;
     CREATE TYPE shop.state AS ENUM ('new', 'paid');
     CREATE TABLE shop.client(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name text NOT NULL,
         loud text GENERATED ALWAYS AS (upper(name)) STORED);
     CREATE TABLE shop.sale(id int PRIMARY KEY, client int REFERENCES shop.client, state shop.state DEFAULT 'new')
         PARTITION BY RANGE (id);
     CREATE TABLE shop.sale_low PARTITION OF shop.sale FOR VALUES FROM (MINVALUE) TO (2000000);
     CREATE TABLE shop.sale_high PARTITION OF shop.sale FOR VALUES FROM (2000000) TO (MAXVALUE);
     CREATE TABLE shop.tally(client int, sales int);
     CREATE TABLE shop.receipt(id serial PRIMARY KEY, sale int);
     CREATE TABLE shop.document(sale int PRIMARY KEY, body oid);
     CREATE SEQUENCE shop.unused; SELECT setval('shop.unused', 500, false);
     CREATE VIEW shop.paid AS SELECT id FROM shop.sale WHERE state = 'paid';
     CREATE MATERIALIZED VIEW shop.names AS SELECT name FROM shop.client;
     ALTER TABLE shop.client ENABLE ROW LEVEL SECURITY;
     CREATE POLICY everybody ON shop.client FOR SELECT TO shop_reader USING (true);
     GRANT SELECT ON ALL TABLES IN SCHEMA shop TO shop_reader;
     INSERT INTO shop.client OVERRIDING SYSTEM VALUE SELECT g, 'client ' || g FROM generate_series(1, 20000) g;
     SELECT setval('shop.client_id_seq', 20000);
     INSERT INTO shop.tally SELECT g, 0 FROM generate_series(0, 9) g;
     REFRESH MATERIALIZED VIEW shop.names;
     SELECT lo_from_bytea(4711, convert_to(repeat('0123456789', 60000), 'UTF8'));
     ALTER LARGE OBJECT 4711 OWNER TO shop_app; GRANT SELECT ON LARGE OBJECT 4711 TO shop_reader;
     COMMENT ON LARGE OBJECT 4711 IS E'the shop\\'s\\ncatalogue'";

/// The clients, while they write.
#[derive(Debug, Default)]
pub(super) struct Clients {
    stop: StopFlag,
    /// How many commits each was told of, and on which side the last one.
    told: [(AtomicUsize, AtomicUsize); CLIENTS],
}

impl Clients {
    /// Waits until each of them has written anew on this side.
    pub(super) fn write_on(&self, side: usize) -> Result<()> {
        let before = self.told.each_ref().map(|(commits, _)| commits.load(Relaxed));
        until(&format!("all clients write on side {side}"), PATIENCE, || {
            let mut all = self.told.iter().zip(before);
            let go_on = all.all(|((commits, on), before)| {
                commits.load(Relaxed) > before + 1 && on.load(Relaxed) == side
            });
            Ok(go_on.then_some(()))
        })
    }

    /// Writes rows of its own, on the next side when one says that it has moved. Returns the longest time
    /// between two commits.
    fn write(&self, client: usize, sides: &[&Cluster]) -> Result<Duration> {
        let (commits, last_on) = &self.told[client];
        let (mut on, mut session) = (0, None::<Session>);
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        while !self.stop.is_set() {
            let nodes = &sides[on % sides.len()].nodes;
            if session.is_none() {
                session = nodes[client % nodes.len()].connect().ok();
            }
            let Some(open) = &session else {
                std::thread::sleep(BETWEEN);
                continue;
            };
            match open.run(&sale(client, commits.load(Relaxed))) {
                Ok(_) => {
                    last_on.store(on % sides.len(), Relaxed);
                    commits.fetch_add(1, Relaxed);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                Err(error) if error.state == "57P03" && error.message.contains("has moved") => {
                    (on, session) = (on + 1, None);
                }
                // A node may refuse a transaction, which is repeated then.
                Err(error) if is_retryable(&error) || error.state == "57P03" => {}
                Err(error) => return Err(error.into()),
            }
            std::thread::sleep(BETWEEN);
        }
        Ok(longest)
    }
}

fn sale(client: usize, number: usize) -> String {
    let id = client * 1_000_000 + number;
    let document = format!(
        "INSERT INTO shop.document VALUES ({id}, lo_from_bytea(0, '{id}')); SELECT lo_put(4711, 300000, '{id}')"
    );
    format!(
        "INSERT INTO shop.sale(id, client) VALUES ({id}, {client} + 1);
         UPDATE shop.tally SET sales = sales + 1 WHERE client = {client};
         INSERT INTO shop.receipt(sale) SELECT {id} FROM generate_series(1, {RECEIPTS}); {}",
        if client == WITH_DOCUMENTS { &document } else { "" }
    )
}

/// Does `work` while clients write on all nodes, at first of the first of `sides`. Afterwards `last` has all that they
/// were told, once. Returns the longest time that one of them had no commit.
pub(super) fn under_load(
    sides: &[&Cluster],
    last: &Cluster,
    work: impl FnOnce(&Clients) -> Result<()>,
) -> Result<Duration> {
    let clients = Clients::default();
    let (waits, result) = std::thread::scope(|scope| {
        let clients = &clients;
        let each = (0..CLIENTS).map(|client| scope.spawn(move || clients.write(client, sides)));
        let each: Vec<_> = each.collect();
        let result = clients.stop.set_after(|| clients.write_on(0).and_then(|()| work(clients)));
        let waits = each.into_iter().map(|client| client.join().expect("no panic in a client"));
        (waits.collect::<Result<Vec<_>>>(), result)
    });
    let waits = waits.context("a client was told")?;
    result?;
    let commits = clients.told.each_ref().map(|(commits, _)| commits.load(Relaxed));
    has_everything(&Arena::new(last.clone()), &commits)?;
    let longest = waits.into_iter().max().unwrap_or_default();
    let all: usize = commits.iter().sum();
    super::note(format!("{all} commits; the longest wait for one: {:.1} s", longest.as_secs_f64()));
    Ok(longest)
}

fn has_everything(a: &Arena, commits: &[usize]) -> Result<()> {
    let all: usize = commits.iter().sum();
    let rows = "SELECT (SELECT count(*) FROM shop.sale), (SELECT sum(sales) FROM shop.tally), \
         (SELECT count(DISTINCT sale) FROM shop.receipt), (SELECT count(*) FROM shop.receipt)";
    a.expect(rows, &format!("{all},{all},{all},{}", all * RECEIPTS))?;
    let documents = commits[WITH_DOCUMENTS];
    let objects = "SELECT count(*), (SELECT count(*) - 1 FROM pg_largeobject_metadata), \
         max(sale)::text::bytea = lo_get(4711, 300000, 7), length(lo_get(4711)) \
         FROM shop.document WHERE lo_get(body) = sale::text::bytea";
    a.expect(objects, &format!("{documents},{documents},t,600000"))?;
    let catalogue = "SELECT lomowner::regrole, lomacl::text ~ 'shop_reader=r/', length(obj_description(oid, 'pg_largeobject')) \
         FROM pg_largeobject_metadata WHERE oid = 4711";
    a.expect(catalogue, "shop_app,t,20")?;
    let more = "SELECT (SELECT count(*) FROM shop.names), (SELECT loud FROM shop.client WHERE id = 7), \
         pg_has_role('shop_app', 'shop_reader', 'member'), to_regnamespace('mtm_move') IS NULL";
    a.expect(more, "20000,CLIENT 7,t,t")?;
    let next = a.ask(1, "SELECT nextval('shop.unused')")?;
    ensure!(next.parse::<u32>()? >= 500, "a sequence that was set to 500 goes on with {next}");
    Ok(())
}
