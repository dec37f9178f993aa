//! On the origin: which rows are written with `session_replication_role = replica`, and so without checks of their keys.
//!
//! A statement that writes in another mode than what is around it says so before its rows, and takes it back after them
//! ([`mtm_logrep::replica_mode`]). If it fails, the message vanishes with its subtransaction.

use crate::pg::{catalog, session, xact};
use crate::transaction::statement_hooks;
use crate::transaction::wal_records::LogRecord;
use core::cell::RefCell;
use pgrx::pg_sys::{self, Oid};

/// A running statement that has switched the mode.
struct Switch {
    /// The address that tells it from others.
    key: usize,
    /// Nest level of its transaction.
    level: i32,
}

thread_local! {
    /// The last transaction that has had any, and its switches: the first is to replica mode, the next one back.
    static SWITCHES: RefCell<Option<(u32, Vec<Switch>)>> = const { RefCell::new(None) };
}

/// Works on those of the running transaction, if it has had any.
fn switches<R>(work: impl FnOnce(&mut Vec<Switch>) -> R) -> Option<R> {
    SWITCHES.with_borrow_mut(|last| {
        last.take_if(|(by, _)| *by != statement_hooks::transaction());
        last.as_mut().map(|(_, all)| work(all))
    })
}

/// Whether the running transaction has said its mode. Rows of another one must not come between its own.
pub(crate) fn has_said() -> bool {
    switches(|_| ()).is_some()
}

/// The current subtransaction is rolled back, with its messages and statements.
pub(crate) fn part_rolled_back() {
    switches(|all| all.retain(|one| one.level < xact::nest_level()));
}

/// What peers take the next row for.
fn said_mode() -> bool {
    switches(|all| all.len() % 2 == 1) == Some(true)
}

/// Whether peers may check rows that are written to this table.
fn may_be_checked(table: Oid) -> bool {
    let has_keys = |class: &pg_sys::FormData_pg_class| match class.relkind as u8 {
        pg_sys::RELKIND_PARTITIONED_TABLE => {
            class.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP
        }
        _ => class.relhastriggers && xact::is_logged_table(table) && !crate::ddl::is_local(table),
    };
    catalog::class(table, has_keys) == Some(true)
}

/// A statement begins that writes to these tables.
pub(super) fn begin<I: Iterator<Item = Oid>>(key: usize, written: impl FnOnce() -> I) {
    // SAFETY: a variable of this process' transaction.
    let reads_only = unsafe { pg_sys::XactReadOnly };
    if session::is_replica() != said_mode()
        && !reads_only
        && crate::ddl::replicates()
        && session::says_replica_mode()
        && written().any(may_be_checked)
    {
        if !has_said() {
            SWITCHES.set(Some((statement_hooks::transaction(), Vec::new())));
        }
        switches(|all| all.push(Switch { key, level: xact::nest_level() }));
        say();
    }
}

/// After any statement, from a plain frame.
pub(super) fn end(key: usize) {
    if switches(|all| all.pop_if(|last| last.key == key)).flatten().is_some() {
        say();
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn say() {
    LogRecord::Ddl(&mtm_logrep::replica_mode::encode(said_mode())).write();
}
