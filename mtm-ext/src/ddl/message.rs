//! Logical messages.

use crate::pg::{catalog, rights, session, xact};
use crate::report;
use crate::transaction::wal_records::LogRecord;
use mtm_logrep::ddl::Message;
use mtm_logrep::relations::{self, Fate, Relation};
use pgrx::{PgSqlErrorCode, pg_sys};

/// Writes a message into the log as part of the current (sub)transaction.
pub(crate) fn emit(message: &Message) {
    if matches!(message, Message::Statement(_)) {
        // The setting may be that of a function with more rights than its caller, for whose rows the note would count, too.
        let context = rights::User::current().security_context();
        if context & pg_sys::SECURITY_LOCAL_USERID_CHANGE == 0
            || rights::is_superuser(rights::outer_role())
        {
            note_unchecked();
        }
        super::changed_objects::count_statement();
    }
    log(&message.encode());
}

/// Tells the peers if this session has switched off the checks that they would make, too, and cannot say for which rows.
pub(crate) fn note_unchecked() {
    // Who applies works in that role and passes on what it was told.
    if session::is_replica() && xact::is_ordinary_process() && !session::says_replica_mode() {
        log(&Message::Unchecked.encode());
    }
}

/// Writes the bytes of a message about DDL into the log.
pub(super) fn log(bytes: &[u8]) {
    LogRecord::Ddl(bytes).write();
}

/// Says what becomes of these relations.
pub(super) fn log_relations(fate: Fate, all: &[pg_sys::Oid]) {
    let named =
        all.iter().map(|one| catalog::names(*one)).map(|(schema, name)| Relation { schema, name });
    log(&relations::encode(fate, &named.collect::<Vec<_>>()));
}

/// On a peer: passes such a message on, and returns the relations that have its names here.
pub(super) fn take_relations(fate: Fate, payload: &[u8]) -> Vec<pg_sys::Oid> {
    let named = relations::decode(fate, payload).unwrap_or_else(|error| {
        let message = format!("unreadable list of relations: {error}");
        report::error(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message, "", "")
    });
    log(payload);
    named.iter().filter_map(|one| catalog::find(&one.schema, &one.name)).collect()
}
