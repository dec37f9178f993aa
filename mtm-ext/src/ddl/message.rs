//! Logical messages.

use crate::transaction::wal_records::LogRecord;
use mtm_logrep::ddl::Message;
use pgrx::pg_sys;
use std::ffi::c_int;

/// Writes a message into the log as part of the current (sub)transaction.
pub(crate) fn emit(message: &Message) {
    if matches!(message, Message::Statement(_)) {
        note_unchecked();
        super::changed_objects::count_statement();
    }
    log(&message.encode());
}

/// Tells the peers if this session has switched off the checks that they would make, too.
pub(crate) fn note_unchecked() {
    // SAFETY: a setting of this session.
    let role = unsafe { pg_sys::SessionReplicationRole };
    let off = role == pg_sys::SESSION_REPLICATION_ROLE_REPLICA as c_int;
    // Who applies works in that role and passes on what it was told.
    if off && crate::pg::xact::is_ordinary_process() {
        log(&Message::Unchecked.encode());
    }
}

/// Writes the bytes of a message about DDL into the log.
pub(super) fn log(bytes: &[u8]) {
    LogRecord::Ddl(bytes).write();
}
