//! A locker's connections to its proxies.

use super::orders::{Answer, Order};
use super::sessions::{self, IDLE_US};
use crate::pg::conn::{Conn, ConnError, CopyIn};
use crate::pg::proc::{self, Interest};
use crate::pg::shmem;
use mtm_core::{Instant, NodeId, NodeSet};
use std::collections::BTreeMap;

/// A proxy's commits write nothing that anybody needs.
const PREPARE: &str = concat!(
    "SET synchronous_commit = off; ",
    known_from_library!("PROCEDURE pg_temp.mtm_lock_proxy()", "lock_proxy_wrapper")
);

pub(super) struct Link {
    node: NodeId,
    /// See [`shmem::way`].
    way: u32,
    conn: Conn,
    /// The number of the first statement whose orders it has got.
    since: u64,
    /// How many answers are still to come.
    open: usize,
    last: Answer,
    /// When that came. A proxy tells of each lock for which it begins to wait.
    answered: Instant,
    is_sent: bool,
}

/// They stay for the next transaction.
#[derive(Default)]
pub(super) struct Links {
    all: Vec<Link>,
    /// Since when no proxy has a lock.
    idle: Option<Instant>,
    /// Why there is none to these nodes, as far as the running statement has found out.
    failures: BTreeMap<NodeId, ConnError>,
}

impl Links {
    /// Before an order to lock: the members to which there is no link.
    pub(super) fn missing(&mut self, members: NodeSet) -> NodeSet {
        if let Some(since) = self.idle.take() {
            let is_recent = proc::now().since(since) < IDLE_US;
            self.all.retain(|link| is_recent && link.way == shmem::way(link.node));
        }
        self.failures.clear();
        self.lacking(members, u64::MAX)
    }

    /// The members on which no proxy has been since the statement with this number.
    pub(super) fn lacking(&mut self, members: NodeSet, number: u64) -> NodeSet {
        self.all.retain_mut(|link| members.contains(link.node) && link.look().is_ok());
        let old = self.all.iter().filter(|link| link.since <= number);
        old.fold(members, |lacking, link| lacking.without(link.node))
    }

    pub(super) fn add(&mut self, node: NodeId, link: Result<Link, ConnError>) {
        match link {
            Ok(link) => self.all.push(link),
            Err(error) => _ = self.failures.insert(node, error),
        }
    }

    /// Why a node is [lacking](Self::lacking).
    pub(super) fn failure(&mut self, node: NodeId) -> ConnError {
        self.failures.remove(&node).unwrap_or_else(broken)
    }

    /// The proxies have no locks any more, and end by themselves if that stays so.
    pub(super) fn rest(&mut self) {
        self.idle = Some(proc::now());
    }

    /// Waits for nothing.
    pub(super) fn send(&mut self, order: &Order) {
        let bytes = order.encode();
        self.all.retain_mut(|link| {
            link.open += usize::from(order.is_answered());
            let sent = link.conn.put_copy_data(&bytes).and_then(|()| link.conn.flush());
            sent.map(|is_sent| link.is_sent = is_sent).is_ok()
        });
    }

    /// The next one that has not answered. Who was left out, or has gone, is not asked any more: its users have gone with
    /// it.
    pub(super) fn next(&mut self, members: NodeSet) -> Option<(NodeId, Interest)> {
        self.all.retain_mut(|link| {
            let node = link.node;
            let note = |error| self.failures.insert(node, error);
            members.contains(node) && (link.open == 0 || link.look().map_err(note).is_ok())
        });
        let link = self.all.iter().find(|link| link.open > 0)?;
        Some((link.node, Interest { fd: link.conn.fd(), read: true, write: !link.is_sent }))
    }

    /// The node on which somebody has been in the way of one lock of the last order for the longest time, and since when.
    pub(super) fn waiting(&self) -> Option<(Instant, NodeId)> {
        let waits = |link: &&Link| link.open == 1 && link.last == Answer::Waits;
        self.all.iter().filter(waits).map(|link| (link.answered, link.node)).min()
    }

    /// What one has answered to the last order that has not done it.
    pub(super) fn refusal(&self) -> Option<Answer> {
        let answers = self.all.iter().filter(|link| link.open == 0).map(|link| link.last);
        answers.into_iter().find(|answer| *answer != Answer::Done)
    }
}

impl Link {
    fn look(&mut self) -> Result<(), ConnError> {
        self.is_sent = self.conn.flush()?;
        self.conn.consume()?;
        loop {
            match self.conn.copy_data()? {
                CopyIn::Data(bytes) => {
                    self.last = Answer::decode(&bytes).ok_or_else(broken)?;
                    self.answered = proc::now();
                    if self.last != Answer::Waits {
                        self.open = self.open.checked_sub(1).ok_or_else(broken)?;
                    }
                }
                CopyIn::WouldBlock => return Ok(()),
                CopyIn::End => return Err(broken()),
            }
        }
    }
}

fn broken() -> ConnError {
    ConnError::Connection("the proxy has ended".to_owned())
}

/// Starts a proxy on another node, for the statement with the number `since` and later ones.
pub(super) fn connect(node: NodeId, since: u64) -> Result<Link, ConnError> {
    let way = shmem::way(node);
    let mut conn = sessions::connect(node, PREPARE)?;
    conn.start_copy("CALL pg_temp.mtm_lock_proxy()")?;
    Ok(Link {
        node,
        way,
        conn,
        since,
        open: 0,
        last: Answer::Done,
        answered: proc::now(),
        is_sent: true,
    })
}
