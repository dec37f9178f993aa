//! mtm-standby: keeps a hot standby able to take its node's place (`mtm_node::standby`).
//!
//! It asks the node, again and again, how much of the other nodes' logs is not needed by who has the
//! node's own log up to now. It runs only while the server is a standby.

use crate::api::standby::ASK;
use crate::config::{self, Config};
use crate::pg::bgworker;
use crate::pg::conn::{Conn, ConnError};
use crate::pg::spi::Spi;
use crate::pg::{proc, sqlrun, wal};
use crate::{addresses, cluster, durable, hex, identity};
use mtm_core::{Instant, Lsn};
use mtm_node::standby::{Offer, SLOW_US};

/// Between two questions.
const ASK_US: u64 = 1_000_000;
/// How often to look whether the log has come.
const LOOK_US: u64 = 20_000;
/// How long it may take to come before the next question.
const COMES_US: u64 = 5_000_000;
/// After a failure.
const RETRY_US: u64 = 5_000_000;
const CONNECT_S: u32 = 5;

struct Following {
    conn: Option<Link>,
    /// What was said last, so that nothing is said twice.
    said: String,
    /// From when on the node keeps nothing for this standby, as far as that is known.
    unready_from: Instant,
}

/// A session on the node.
struct Link {
    conn: Conn,
    /// Its connection string.
    way: String,
    /// The last one that has led nowhere.
    failed: String,
}

/// Runs until the standby is promoted.
pub fn run() {
    let Ok(Some(origin)) = config::copied() else { return };
    bgworker::connect_to_database(origin.database);
    durable::keep_log();
    let me = identity::own_name().cast_signed().to_string();
    let mut following =
        Following { conn: None, said: String::new(), unready_from: proc::now().plus_us(SLOW_US) };
    while proc::is_in_recovery() {
        bgworker::handle_signals();
        let wait_us = match following.turn(&me) {
            Ok(true) => ASK_US,
            Ok(false) => LOOK_US,
            Err(why) => {
                following.conn = None;
                following.say(&format!("this standby cannot be kept ready: {why}"));
                RETRY_US
            }
        };
        if proc::now() >= following.unready_from && proc::is_in_recovery() {
            // No log comes from a node that is lost, so its last offer stays.
            let replayed = wal::replayed();
            durable::let_go_before(Lsn(replayed.0.saturating_sub(wal::max_size())), replayed);
        }
        proc::wait(None, Some(wait_us));
    }
}

impl Following {
    fn say(&mut self, text: &str) {
        if self.said != text {
            pgrx::log!("multimaster: {text}");
            text.clone_into(&mut self.said);
        }
    }

    /// Asks once and keeps the answer. `false` if it is to be asked again soon.
    fn turn(&mut self, me: &str) -> Result<bool, String> {
        let origin = config::copied().map_err(|error| error.to_string())?;
        let Some(mut origin) = origin else { return Ok(true) };
        let link = match &mut self.conn {
            Some(link) => link,
            none => none.insert(connect(&origin).map_err(|error| error.to_string())?),
        };
        link.renew(&mut origin)?;
        let has = durable::offer().map_or(0, |offer| offer.number).cast_signed().to_string();
        let rows = link.conn.query(ASK, &[me, &has]).map_err(|error| error.to_string())?;
        let Some(row) = rows.into_iter().next() else {
            self.say(&format!("node {} keeps another standby ready", origin.me));
            self.unready_from = proc::now();
            return Ok(true);
        };
        let mut row = row.into_iter().flatten();
        let (Some(offer), Some(transactions), Some(text)) = (row.next(), row.next(), row.next())
        else {
            return Err("an unexpected answer came".to_owned());
        };
        let (offer, transactions) = (hex::decode(&offer), hex::decode(&transactions));
        let end = Offer::from_bytes(&offer).ok_or("a damaged answer came")?.end;
        if !has_log(end) {
            return Ok(true);
        }
        config::follow(&text).map_err(|error| error.to_string())?;
        if !durable::keep_offer(&offer, &transactions, origin.me, origin.cluster_id) {
            return Ok(true);
        }
        self.unready_from = proc::now().plus_us(SLOW_US);
        self.say(&format!("this standby can take the place of node {}", origin.me));
        Ok(true)
    }
}

/// How the node itself is reached.
fn own_way(origin: &Config) -> &str {
    let own = origin.nodes.iter().find(|(node, _)| *node == origin.me);
    own.map_or("", |(_, conninfo)| conninfo)
}

impl Link {
    /// Follows `mtm.set_conninfo`, also without an offer or the node's log. If a string does not work from here, the
    /// session stays, to hear of the next one.
    fn renew(&mut self, origin: &mut Config) -> Result<(), String> {
        let me = origin.me;
        let asked = self
            .conn
            .query("SELECT conninfo FROM mtm.nodes() WHERE id = $1::int", &[&me.to_string()]);
        let way = asked.map_err(|error| error.to_string())?.into_iter().flatten().flatten().next();
        let Some(way) = way.filter(|way| !way.is_empty()) else { return Ok(()) };
        origin
            .nodes
            .iter_mut()
            .filter(|(node, _)| *node == me)
            .for_each(|(_, old)| old.clone_from(&way));
        config::set_copied(origin).map_err(|error| error.to_string())?;
        match (way != self.way).then(|| connect(origin)) {
            Some(Ok(link)) => *self = link,
            Some(Err(error)) if way != self.failed => {
                super::reconnect::complain(me, &error);
                self.failed = way;
            }
            _ => {}
        }
        Ok(())
    }
}

fn connect(origin: &Config) -> Result<Link, ConnError> {
    let conninfo = own_way(origin);
    let extra = [("application_name", cluster::ADMIN), ("options", "-c statement_timeout=5s")];
    let mut conn = Conn::connect(conninfo, &extra, CONNECT_S.cast_signed())?;
    conn.limit_waits(Some(u64::from(CONNECT_S) * 1_000_000));
    conn.query(crate::pg::conn::REQUIRE_EXTENSION, &[])?;
    // Its own node may have founded a new cluster.
    if let Err(error) = addresses::verify_in(&mut conn, origin.cluster_id, origin.me)
        && !is_primary(&mut conn)?
    {
        return Err(error);
    }
    Ok(Link { conn, way: conninfo.to_owned(), failed: String::new() })
}

/// Whether this standby gets the log of a server with that one's system identifier.
fn is_primary(conn: &mut Conn) -> Result<bool, ConnError> {
    const SYSTEM: &str =
        "SELECT system_identifier::pg_catalog.text FROM pg_catalog.pg_control_system()";
    let query = format!("{SYSTEM}, pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'");
    let followed = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let rows = client.select(query.as_str(), Some(1), &[]).expect("a plain query");
            rows.first().get_one::<String>().ok().flatten()
        })
    });
    Ok(conn.query(SYSTEM, &[])? == [[followed]])
}

/// Waits a moment until this server has the node's log up to `end`; tells whether it has.
fn has_log(end: Lsn) -> bool {
    let start = proc::now();
    while received() < end {
        if proc::now().since(start) > COMES_US || !proc::is_in_recovery() {
            return false;
        }
        proc::wait(None, Some(LOOK_US));
        bgworker::handle_signals();
    }
    true
}

/// How much of the node's log is durable here.
fn received() -> Lsn {
    const SQL: &str = "SELECT pg_catalog.pg_wal_lsn_diff(greatest(pg_catalog.pg_last_wal_receive_lsn(), \
         pg_catalog.pg_last_wal_replay_lsn()), '0/0')::pg_catalog.int8";
    let lsn = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let rows = client.select(SQL, Some(1), &[]).expect("a plain query");
            rows.first().get_one::<i64>().ok().flatten()
        })
    });
    Lsn(lsn.unwrap_or(0).cast_unsigned())
}
