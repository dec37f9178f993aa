//! A subscription pulls each transaction once, also if its node does not see the commit.
//!
//! The server keeps a subscription's progress in the commit record. If other nodes commit the transaction without this one,
//! there is no such record, and the rows come back by recovery. So the progress travels with them, and waits in
//! `mtm.recovered_progress` for the next worker: a row is there if and when the transaction is committed.

use super::wal_records::LogRecord;
use crate::ddl::publications;
use crate::pg::parse::{bytes, c_text};
use crate::pg::spi::Spi;
use crate::pg::{catalog, session, shmem, sqlrun};
use crate::report;
use crate::sequences::Superuser;
use core::cell::Cell;
use mtm_core::Lsn;
use mtm_logrep::subscriptions::{self, Progress};
use mtm_node::protocol::Protocol;
use pgrx::datum::DatumWithOid;
use pgrx::{PgSqlErrorCode, pg_sys, spi};

thread_local! {
    /// The running transaction's position, while it is withheld.
    static POSITION: Cell<pg_sys::XLogRecPtr> = const { Cell::new(0) };
}

/// Before a commit that may be refused. Since 16 a rollback notes the position, too, unless the server is a late
/// minor release.
pub fn withhold() {
    // SAFETY: a variable of this process.
    POSITION.set(unsafe { (&raw mut pg_sys::replorigin_session_origin_lsn).replace(0) });
}

/// When it cannot be refused any more. Nothing in other processes than subscriptions' workers.
pub fn release() {
    if POSITION.get() != 0 {
        // SAFETY: a variable of this process.
        unsafe { pg_sys::replorigin_session_origin_lsn = POSITION.take() };
    }
}

/// Writes the withheld position into the transaction, if there is one.
pub fn announce() {
    let position = Lsn(POSITION.get());
    if position == Lsn(0) || !session::writes(Protocol::THIRD) {
        return;
    }
    let Some(node) = shmem::header().me() else { return };
    let mut name = core::ptr::null_mut();
    // SAFETY: a catalog look-up inside a transaction, of the origin that this worker has; the name is a copy.
    let origin = unsafe {
        pg_sys::replorigin_by_oid(pg_sys::replorigin_session_origin, false, &raw mut name);
        String::from_utf8_lossy_owned(bytes(name))
    };
    LogRecord::Ddl(&subscriptions::encode(&[Progress { node, origin, position }])).write();
}

/// Takes that from a transaction that is applied. A node gets its own ones by recovery only.
pub fn apply(payload: &[u8]) {
    let all = subscriptions::decode(payload).unwrap_or_else(|error| {
        let message = format!("unreadable progress of a subscription: {error}");
        report::error(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message, "", "")
    });
    LogRecord::Ddl(payload).write();
    for Progress { node, origin, position } in all {
        if shmem::header().me() == Some(node) && table().is_some() {
            let values = [origin.into(), position.0.cast_signed().into()];
            write("INSERT INTO mtm.recovered_progress VALUES ($1, $2) RETURNING *", &values);
        }
    }
}

/// Advances the origins. In a worker that has not asked yet where to begin, on a node that has recovered.
pub fn restore() {
    let Some(table) = table() else { return };
    // SAFETY: a variable and a lock of this transaction, which ends next.
    unsafe {
        // The server's workers heed no such default either.
        pg_sys::XactReadOnly = false;
        // This waits for transactions whose outcome is still in doubt.
        pg_sys::LockRelationOid(table, pg_sys::ShareRowExclusiveLock.cast_signed());
    }
    for (origin, position) in write("DELETE FROM mtm.recovered_progress RETURNING *", &[]) {
        // SAFETY: inside a transaction. The step is logged before the row's end, and never goes back.
        unsafe {
            let id = pg_sys::replorigin_by_name(c_text(origin.as_bytes()).as_ptr(), true);
            if id != 0 {
                pg_sys::replorigin_advance(id, position.cast_unsigned(), 0, false, true);
                pgrx::log!(
                    "multimaster: replication origin {origin} goes on behind a transaction that was recovered"
                );
            }
        }
    }
}

/// It is there since version 1.6 of the extension.
fn table() -> Option<pg_sys::Oid> {
    catalog::own_table(b"recovered_progress")
}

/// Returns the rows that the statement is about.
fn write(statement: &str, values: &[DatumWithOid<'_>]) -> Vec<(String, i64)> {
    let _superuser = Superuser::begin();
    let mut written: Result<Vec<_>, spi::Error> = Ok(Vec::new());
    let run = || {
        Spi::connect_mut(|client| {
            let rows = client.update(statement, None, values)?;
            rows.map(|row| Ok(row.get(1)?.zip(row.get(2)?))).collect()
        })
    };
    sqlrun::with_snapshot(|| written = publications::unseen(run));
    let written = written.unwrap_or_else(|e| pgrx::error!("progress of subscriptions: {e}"));
    written.into_iter().flatten().collect()
}
