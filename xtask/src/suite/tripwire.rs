//! Ways to servers that are cut at the moment when a client has said certain words.

use crate::cluster::Cluster;
use anyhow::Result;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Default)]
struct State {
    /// Words that have yet to be said, one after the other.
    awaited: VecDeque<&'static str>,
    /// All were said. The last ones arrive; nothing else does.
    tripped: bool,
    /// New connections are closed at once.
    broken: bool,
    /// Nobody needs the ways any more.
    ended: bool,
    open: Vec<TcpStream>,
}

#[derive(Debug, Default)]
struct Shared(Mutex<State>, Condvar);

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes on what one end says, until it ends.
    fn pass(&self, mut from: TcpStream, mut to: TcpStream, of_client: bool) {
        let (mut chunk, mut heard) = (vec![0; 64 * 1024], Vec::<u8>::new());
        while let Ok(length @ 1..) = from.read(&mut chunk) {
            let state = self.1.wait_while(self.state(), |state| state.tripped);
            let mut state = state.unwrap_or_else(PoisonError::into_inner);
            if of_client && let Some(words) = state.awaited.front() {
                // Words may come in two pieces.
                heard.drain(..heard.len().saturating_sub(words.len() - 1));
                heard.extend(&chunk[..length]);
                if heard.windows(words.len()).any(|piece| piece == words.as_bytes()) {
                    heard.clear();
                    state.awaited.pop_front();
                    state.tripped = state.awaited.is_empty();
                }
            }
            drop(state);
            if to.write_all(&chunk[..length]).is_err() {
                break;
            }
        }
        drop(self.1.wait_while(self.state(), |state| state.tripped));
        let _ = to.shutdown(Shutdown::Both);
    }

    fn connect(self: &Arc<Self>, client: TcpStream, port: u16) -> std::io::Result<()> {
        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        let mut state = self.state();
        if state.broken {
            return Ok(());
        }
        // Those that have ended would use up the files.
        state.open.retain(|stream| stream.peer_addr().is_ok());
        for (from, to, of_client) in [(&client, &server, true), (&server, &client, false)] {
            from.set_nodelay(true)?;
            state.open.push(from.try_clone()?);
            let (shared, from, to) = (Arc::clone(self), from.try_clone()?, to.try_clone()?);
            std::thread::spawn(move || shared.pass(from, to, of_client));
        }
        Ok(())
    }
}

/// The ways; they end with this.
#[derive(Debug, Default)]
pub(super) struct Tripwire {
    shared: Arc<Shared>,
    ports: Vec<u16>,
}

impl Tripwire {
    /// Opens a way to the first node of a side; returns how to connect by it.
    pub(super) fn before(&mut self, side: &Cluster) -> Result<String> {
        let (server, port) = (side.node(1)?, side.free_ports(1)?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let (shared, target) = (Arc::clone(&self.shared), server.port);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !shared.state().ended) {
                // The client sees that its connection ends.
                let _ = shared.connect(client, target);
            }
        });
        self.ports.push(port);
        Ok(format!("{} port={port}", server.conninfo()))
    }

    /// Everything stands still when clients have said these words.
    pub(super) fn await_words(&self, words: &[&'static str]) {
        self.shared.state().awaited = words.iter().copied().collect();
    }

    pub(super) fn is_tripped(&self) -> bool {
        self.shared.state().tripped
    }

    /// All connections end, and so do new ones.
    pub(super) fn break_all(&self) {
        let mut state = self.shared.state();
        for stream in state.open.drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
        (state.broken, state.tripped) = (true, false);
        self.shared.1.notify_all();
    }

    /// What has stood still goes on, and new connections work.
    pub(super) fn heal(&self) {
        let mut state = self.shared.state();
        state.awaited.clear();
        (state.broken, state.tripped) = (false, false);
        self.shared.1.notify_all();
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        self.break_all();
        self.shared.state().ended = true;
        for port in &self.ports {
            // Wakes who listens.
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, *port));
        }
    }
}
