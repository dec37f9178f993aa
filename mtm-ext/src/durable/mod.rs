//! What a node keeps on disk beside PostgreSQL's own files, and how it is found again.
//!
//! | what | where | says |
//! |---|---|---|
//! | [`record`] | file `multimaster/generation` | generations and votes |
//! | [`checkpoint`] | file `multimaster/transactions` | what the log before its start said |
//! | [`identity`] | file `multimaster/identity` | what peers must compare, and what is known of them |
//! | protocol | file `multimaster/protocol` | that all nodes are of a new release: `mtm_node::protocol` |
//! | stays-out | file `multimaster/stays-out` | that this node must not take part, and why |
//! | [`stop`] | file `multimaster/stopped` | where the server was stopped |
//! | [`standby`] | file `multimaster/standby` | on a standby: what it has of other nodes' logs |
//! | the journal | the write-ahead log, see `mtm_logrep::journal` | everything since |
//! | [`slot`] | replication slot `mtm_self` | keeps the log from the checkpoint's start |
//!
//! Files are replaced atomically and checksummed. A missing, torn or foreign one is an error that
//! names the file and what to do, never a guess.

mod checkpoint;
mod copy;
mod file;
mod identity;
mod record;
mod slot;
mod standby;
mod start;
mod stop;

pub use copy::{begin_copy, inherited, is_taken_over, of_origin, take_over};
pub use standby::{keep_log, keep_offer, let_go_before, offer};
pub use start::{ApplyAgain, Start};
pub use stop::{compare as compare_stop, note as note_stop};

use crate::pg::{proc, shmem, wal, walscan};
use crate::report;
use core::sync::atomic::Ordering;
use file::Error;
use mtm_core::{Gid, Lsn, NodeId, Xid};
use mtm_generations::Record;
use mtm_node::identity::Identity;
use mtm_node::protocol::Protocol;
use mtm_node::{Below, Checkpoint, Found, SavedUser};

/// Reads the generation record. A configured node must have one: an ERROR otherwise.
pub fn read_record(me: NodeId, cluster: u64) -> Record {
    done(record::read(me, cluster))
}

/// Replaces the generation record; when this returns it survives every crash. An ERROR if the data
/// directory cannot be written: then the old one or the new one is there, and nobody may be told.
pub fn write_record(record: &Record) {
    done(record::write(record));
}

/// Reads who this node was and what it knows of its peers; nothing if it was never written.
pub fn read_identity(me: NodeId, cluster: u64) -> Identity {
    done(identity::read(me, cluster))
}

/// Replaces it, durably. An ERROR if the data directory cannot be written.
pub fn write_identity(known: &Identity) {
    done(identity::write(known));
}

/// The same; if it cannot be written, the log says so and the old one stands.
pub fn save_identity(known: &Identity) -> bool {
    let written = identity::write(known);
    if let Err(error) = &written {
        pgrx::log!("multimaster: could not save what is known of peers: {error}");
    }
    written.is_ok()
}

/// What a restarting node must tell its machine; an ERROR if that cannot be known. For a worker
/// that is connected to the replicated database and in no transaction.
pub fn found_at_start(me: NodeId, apply_again: ApplyAgain) -> Start {
    let cluster = shmem::header().cluster_id.load(Ordering::Relaxed);
    let began = proc::now();
    let start = done(start::found_at_start(me, cluster, apply_again));
    pgrx::log!(
        "multimaster: read {} records of this node's WAL from {} to {} in {} ms",
        start.records,
        start.from,
        start.to,
        proc::now().since(began) / 1000
    );
    for (gid, found) in &start.found {
        pgrx::debug1!("multimaster: found {gid}: {found:?}");
    }
    slot::ensure();
    start
}

/// Saves what a restart must know, and lets go of the log before `start`, a position that was read
/// before the rest. If the file cannot be written, the checkpoint before it
/// still stands.
pub fn take_checkpoint(
    remembered: Vec<(Gid, Found)>,
    users: Vec<SavedUser>,
    forgotten: Below,
    next: Xid,
    start: Lsn,
    stragglers: bool,
) {
    let header = shmem::header();
    let Some(node) = header.me() else { return };
    let cluster = header.cluster_id.load(Ordering::Relaxed);
    let saved = Checkpoint { node, cluster, start, forgotten, next, remembered, users, stragglers };
    if let Err(error) = save(&saved) {
        report::warning(error.to_string(), "", error.hint);
    }
}

fn save(saved: &Checkpoint) -> Result<(), Error> {
    // After a crash the log must not end before the start: another record would begin there. And it may name a
    // transaction that began later, and that peers hold. If a crash lost all records of that, another one would get
    // its number in this server, and that one's commit would pass for its own.
    walscan::flush_before(wal::inserted());
    checkpoint::write(saved)?;
    slot::advance(saved.start);
    Ok(())
}

/// Makes the durable state of a node that has seen no transaction yet. The generation record comes
/// last: where it is, everything is.
pub fn begin(record: &Record) {
    slot::ensure();
    let start = wal::inserted();
    done(save(&Checkpoint::first(record.node, record.cluster, start)));
    done(record::write(record));
}

/// Notes durably that this node must stay out of its cluster, and why. If that cannot be written,
/// it stays out until its next start.
pub fn stay_out(kind: &str, why: &str) {
    if let Err(error) = file::write(STAYS_OUT, format!("{kind}\n{why}\n").as_bytes()) {
        report::warning(error.to_string(), "", error.hint);
    }
}

/// What [`stay_out`] has noted: its kind and why.
pub fn stays_out() -> Option<(String, String)> {
    let bytes = done(file::read(STAYS_OUT))?;
    let text = String::from_utf8_lossy_owned(bytes);
    let (kind, why) = text.split_once('\n')?;
    Some((kind.to_owned(), why.trim().to_owned()))
}

/// Takes back [`stay_out`].
pub fn return_to_cluster() {
    done(file::remove(STAYS_OUT));
}

/// What this node has written for others before.
pub fn protocol() -> Protocol {
    let kept = done(file::read(PROTOCOL));
    Protocol::named(kept.and_then(|bytes| String::from_utf8(bytes).ok()).as_deref())
}

/// Keeps that. If it cannot be written, the log says so, and nothing new may be.
pub fn save_protocol(protocol: Protocol) -> bool {
    let written = file::write(PROTOCOL, format!("{protocol}\n").as_bytes());
    if let Err(error) = &written {
        pgrx::log!("multimaster: could not note that all nodes are of a new release: {error}");
    }
    written.is_ok()
}

const PROTOCOL: &str = "protocol";

/// Keeps how far the comparison of all nodes is. If that cannot be written, it begins anew.
pub fn save_comparison(bytes: &[u8]) {
    if let Err(error) = file::write(COMPARISON, bytes) {
        pgrx::debug1!("multimaster: {error}");
    }
}

/// What [`save_comparison`] has kept.
pub fn comparison() -> Option<Vec<u8>> {
    file::read(COMPARISON).ok().flatten()
}

const COMPARISON: &str = "comparison";

/// Removes everything, when the node leaves its cluster.
pub fn remove() {
    done(file::remove_others(""));
    file::remove_directory();
    slot::drop_if_exists();
}

/// Says that this node must not take part; absent in all ordinary cases.
const STAYS_OUT: &str = "stays-out";

fn done<T>(result: Result<T, Error>) -> T {
    result.unwrap_or_else(|error| error.raise())
}
