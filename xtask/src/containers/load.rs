//! Clients that write on all nodes, and remember what they were told.

use super::node::Node;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Between two writes of a client.
const PAUSE: Duration = Duration::from_millis(20);
const AGAIN: Duration = Duration::from_millis(200);
const GOES_ON_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Shared {
    ended: AtomicBool,
    written: AtomicUsize,
    /// Rows that were acknowledged.
    rows: Mutex<Vec<usize>>,
    /// Errors that no client should see.
    errors: Mutex<Vec<String>>,
}

#[derive(Debug)]
pub(super) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    /// One client for each node.
    pub(super) fn begin(nodes: &[Node]) -> Self {
        let shared = Arc::new(Shared::default());
        let ways: Vec<_> = nodes.iter().map(Node::way).collect();
        let clients = ways.into_iter().enumerate().map(|(i, way)| {
            let (shared, all) = (Arc::clone(&shared), nodes.len());
            std::thread::spawn(move || write(&shared, &way, i + 1, all))
        });
        let clients = clients.collect();
        Self { shared, clients }
    }

    /// Waits for a hundred more writes.
    pub(super) fn goes_on(&self) -> Result<()> {
        let written = || self.shared.written.load(Ordering::Relaxed);
        let before = written();
        until("clients can write", GOES_ON_WITHIN, || Ok((written() >= before + 100).then_some(())))
    }

    /// Compares what clients were told with what the nodes have.
    pub(super) fn end(mut self, nodes: &[Node]) -> Result<()> {
        self.shared.ended.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().expect("clients do not panic");
        }
        let rows = self.shared.rows.lock().unwrap_or_else(PoisonError::into_inner);
        let list = rows.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let count = format!("SELECT count(*) FROM written WHERE id = ANY ('{{{list}}}')");
        let wanted = rows.len().to_string();
        for node in nodes {
            let there = node.ask(&count)?;
            ensure!(there == wanted, "node{}: {there} rows, not {wanted}", node.id);
        }
        let differ = nodes[0].ask("SELECT count(*) FROM mtm.compare()")?;
        ensure!(differ == "0", "nodes differ in {differ} places");
        println!("    {wanted} rows, all on all nodes");
        let errors = self.shared.errors.lock().unwrap_or_else(PoisonError::into_inner);
        ensure!(errors.is_empty(), "clients saw more than lost connections: {}", errors.join("; "));
        Ok(())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
    }
}

/// Writes until the load ends. The rows of a client are those that leave its number when divided by `all`.
fn write(shared: &Shared, way: &str, client: usize, all: usize) {
    let (mut session, mut id) = (None, client);
    while !shared.ended.load(Ordering::Relaxed) {
        std::thread::sleep(PAUSE);
        // A client that is refused would try the next node.
        let Some(open) = session.take().or_else(|| Session::open(way).ok()) else {
            std::thread::sleep(AGAIN);
            continue;
        };
        let sql = format!("INSERT INTO written VALUES ({id}, {client})");
        // What became of a write without an answer nobody knows: each has a number of its own.
        id += all;
        match open.run(&sql) {
            Ok(_) => {
                session = Some(open);
                shared.written.fetch_add(1, Ordering::Relaxed);
                shared.rows.lock().unwrap_or_else(PoisonError::into_inner).push(id - all);
            }
            Err(error) if is_lost(&open, &error) => {}
            Err(error) => {
                let mut errors = shared.errors.lock().unwrap_or_else(PoisonError::into_inner);
                errors.push(format!("node{client}: {error}"));
            }
        }
    }
}

/// Whether the connection is gone. A server that stops under a commit first says that its outcome is unknown.
fn is_lost(session: &Session, error: &SqlError) -> bool {
    let ends = |error: &SqlError| match error.state.as_str() {
        "" => !error.message.starts_with("no answer within"),
        state => ["57P01", "57P02"].contains(&state),
    };
    let may_end = ["08007", "57P03"].contains(&error.state.as_str());
    ends(error) || (may_end && session.run("SELECT").is_err_and(|next| ends(&next)))
}
