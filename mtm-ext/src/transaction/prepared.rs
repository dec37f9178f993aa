//! Prepared transactions.

use super::{commit_record, notify, prepare_reservation};
use crate::pg::encoding::{as_database, as_utf8};
use crate::pg::spi::Spi;
use crate::pg::sqlrun;
use crate::pg::{sys, walwake, xact};
use crate::rows::function_timeout;
use mtm_core::Gid;
use mtm_core::wire::{DecodeError, Reader};
use mtm_logrep::journal::UserWork;
use mtm_logrep::notify::Notifications;
use mtm_node::user::Operation;
use pgrx::pg_sys;
use std::ffi::CString;

/// Begins a transaction block in a worker, which acts as itself: a statement of the last
/// transaction may have failed while it acted as its user.
pub fn begin() {
    xact::act_as_worker();
    // SAFETY: as PostgreSQL's apply worker begins the transaction it will prepare: outside a
    // transaction, in a process with a database.
    unsafe {
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
        pg_sys::BeginTransactionBlock();
        pg_sys::CommitTransactionCommand();
        pg_sys::StartTransactionCommand();
    }
}

/// Counts the transaction's rows in this process' statistics, as committed, instead of leaving that
/// to whoever ends the prepared transaction: this may be a process that never is outside of a
/// transaction, and so never reports what it counts; autovacuum would not hear of the rows. The
/// caller prepares next. Not after schema changes, which PostgreSQL has more to do about.
pub fn count_rows() {
    // SAFETY: it moves counts of this process, and what PREPARE would save of them is gone then.
    // "Parallel" leaves out the count of transactions, which is made at COMMIT PREPARED.
    unsafe { pg_sys::AtEOXact_PgStat(true, true) }
}

/// Ends the transaction that [`begin`] began with a durable PREPARE.
pub fn prepare(gid: impl Into<Vec<u8>>) {
    let gid = CString::new(gid).expect("a gid has no zero byte");
    walwake::suppress();
    // SAFETY: inside the block; the string is copied by PrepareTransactionBlock.
    unsafe {
        let copy = pg_sys::MemoryContextStrdup(pg_sys::TopTransactionContext, gid.as_ptr());
        pg_sys::PrepareTransactionBlock(copy);
        pg_sys::CommitTransactionCommand();
    }
    walwake::restore();
}

/// Ends the transaction that [`begin`] began with a commit that everybody sees when this returns,
/// and that becomes durable with the next flush.
pub fn commit_unflushed() {
    without_flush(commit);
}

fn without_flush(commit: impl FnOnce()) {
    let off = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_OFF as i32;
    // SAFETY: a variable of this process.
    let saved = unsafe { (&raw mut pg_sys::synchronous_commit).replace(off) };
    commit();
    // SAFETY: as above.
    unsafe { pg_sys::synchronous_commit = saved }
}

/// As [`prepare`], for a user's transaction: with this owner, a role of this server, or this
/// process' own.
pub fn prepare_for(gid: &[u8], owner: Option<pg_sys::Oid>) {
    let Some(owner) = owner else { return prepare(gid) };
    as_role(owner, || prepare(gid));
}

/// Runs `work`, which may begin and end transactions, as this role.
pub fn as_role(role: pg_sys::Oid, work: impl FnOnce()) {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: variables of this process; after an ERROR the abort sets them back.
    unsafe {
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
        pg_sys::SetUserIdAndSecContext(role, context);
    }
    work();
    // SAFETY: as above.
    unsafe { pg_sys::SetUserIdAndSecContext(user, context) }
}

/// What a transaction of the cluster does to a user's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Work {
    /// The operation.
    pub operation: Operation,
    /// Who owns what is prepared; empty if that does not matter.
    pub owner: String,
}

impl Work {
    /// Reads what `users::write` wrote.
    ///
    /// # Errors
    /// When it is something else.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let read = UserWork::decode(bytes)?;
        Ok(Self { operation: operation(&read.operation)?, owner: read.owner })
    }

    /// The role that is to own what it prepares. A member raises an ERROR if it is missing. For a replay it was renamed or
    /// dropped during the vote, and only superusers can end the transaction from this node.
    pub fn owner(&self) -> Option<pg_sys::Oid> {
        if !matches!(self.operation, Operation::Prepare(_)) || self.owner.is_empty() {
            return None;
        }
        let name = CString::new(as_database(&self.owner)).expect("a role's name has no zero byte");
        // SAFETY: a catalog lookup inside a transaction.
        let role = unsafe { pg_sys::get_role_oid(name.as_ptr(), crate::ddl::replays()) };
        (role != pg_sys::InvalidOid).then_some(role)
    }

    /// Prepares the running transaction of a worker: a first operation under the user's name, a
    /// second one under its own.
    pub fn prepare(&self, gid: &Gid) {
        match self.operation {
            Operation::Prepare(name) => {
                let owner = self.owner();
                commit_record::mark_origin(mtm_core::Lsn(0));
                prepare_for(name.as_bytes(), owner);
            }
            Operation::Finish { .. } => {
                commit_record::mark_origin(mtm_core::Lsn(0));
                prepare(gid.to_string());
            }
        }
    }
}

/// Reads an operation that fills the bytes.
///
/// # Errors
/// When it is none.
pub fn operation(bytes: &[u8]) -> Result<Operation, DecodeError> {
    let mut r = Reader::new(bytes);
    let operation = Operation::decode(&mut r)?;
    r.finish()?;
    Ok(operation)
}

/// The role that this session acts as.
pub fn current_role() -> String {
    // SAFETY: inside a transaction; returns a palloc'd C string that is copied at once.
    unsafe {
        let name = pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false);
        as_utf8(core::ffi::CStr::from_ptr(name).to_bytes())
    }
}

/// Raises whatever PREPARE TRANSACTION would under this name, and keeps the name and its place for
/// this transaction until it is prepared or rolled back.
pub fn rehearse(name: &[u8]) {
    let gid = CString::new(name).expect("the name came as a C string");
    // SAFETY: as PrepareTransaction does, in its order. What StartPrepare collects is overwritten
    // by its next call.
    unsafe {
        let place = reserve(&gid);
        sys::AtPrepare_RelationMap();
        // Only such locks can be the session's and the transaction's at once. Not always: it
        // leaves counts of strong locks behind if the transaction fails after all.
        if xact::holds_advisory_locks() {
            sys::StartPrepare(place);
            sys::AtPrepare_Locks();
        }
    }
}

/// Keeps a place among the prepared transactions for the running one, under this name, until it is
/// prepared or rolled back, or [`give_back_place`]; an ERROR if there is none.
pub fn take_place(name: &str) {
    // SAFETY: inside a transaction.
    unsafe { reserve(&CString::new(name).expect("a gid has no zero byte")) };
}

/// Reserves a place among the prepared transactions, as PrepareTransaction does: nobody else's
/// meanwhile and not valid, so that nobody sees it.
///
/// # Safety
/// Inside a transaction.
unsafe fn reserve(gid: &core::ffi::CStr) -> sys::GlobalTransaction {
    // SAFETY: the caller's promise.
    let xid = unsafe { pg_sys::GetTopTransactionId() };
    // SAFETY: the name is copied.
    prepare_reservation::take(|| unsafe {
        let (now, owner) = (pg_sys::GetCurrentTimestamp(), pg_sys::GetUserId());
        sys::MarkAsPreparing(xid, gid.as_ptr(), now, owner, pg_sys::MyDatabaseId)
    })
}

/// The place is not needed any more. What is prepared gets it: see [`prepare_reservation`].
pub fn give_back_place() {
    prepare_reservation::give_back();
}

/// Carries out a PREPARE TRANSACTION that was just accepted, instead of leaving that to the end of
/// the statement; no transaction is open afterwards.
pub fn carry_out_prepare() {
    // SAFETY: at the end of the statement's execution at top level, as statements do that consist
    // of several transactions.
    unsafe { pg_sys::CommitTransactionCommand() }
}

/// COMMIT PREPARED or ROLLBACK PREPARED in a transaction of its own, marked as the cluster's.
pub fn finish(gid: impl Into<Vec<u8>>, commit: bool) {
    finish_and_tell(gid, commit, &Notifications::default());
}

/// The same. Sessions that listen hear these.
pub fn finish_and_tell(gid: impl Into<Vec<u8>>, commit: bool, notifications: &Notifications) {
    let gid = CString::new(gid).expect("a gid has no zero byte");
    commit_record::mark_origin(mtm_core::Lsn(0));
    // SAFETY: outside a transaction, in a process with a database, as superuser.
    unsafe {
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
        // They are this transaction's, which ends right behind the prepared one. PREPARE takes none.
        notify::give(notifications);
        walwake::suppress();
        sys::FinishPreparedTransaction(gid.as_ptr(), commit);
        walwake::restore();
        // The record is durable already: no reason to wake the WAL writer.
        pg_sys::XactLastRecEnd = 0;
        without_flush(|| pg_sys::CommitTransactionCommand());
    }
    commit_record::unmark_commit_record();
}

/// [`finish`] within the running transaction, whatever becomes of that; `false` if none of this name is prepared.
pub fn finish_now(gid: &str, commit: bool) -> bool {
    let is_there = finds_named(gid);
    if is_there {
        let gid = CString::new(gid).expect("a gid has no zero byte");
        // SAFETY: inside a transaction of a superuser; it touches nothing of that one.
        unsafe { sys::FinishPreparedTransaction(gid.as_ptr(), commit) };
    }
    is_there
}

/// Whether a transaction of this name is prepared in this database.
pub fn is_there(gid: &str) -> bool {
    sqlrun::in_transaction(|| finds_named(gid))
}

/// Whether the transaction with this number is prepared.
pub fn is_prepared(local: u32) -> bool {
    // The view would need places in the table of locks, for shared catalogs.
    const QUERY: &str = "SELECT 1 FROM pg_catalog.pg_prepared_xact() \
         WHERE transaction = pg_catalog.xidin(pg_catalog.textout($1))";
    sqlrun::in_transaction(|| finds(QUERY, &local.to_string()))
}

/// Users' prepared transactions in all databases, the oldest first: the name and the database of each, as bytes, since
/// other databases have other encodings.
pub fn of_users() -> Vec<(Vec<u8>, Vec<u8>)> {
    const QUERY: &str = "SELECT pg_catalog.encode(pg_catalog.textsend(gid), 'hex'), \
         pg_catalog.encode(pg_catalog.namesend(database), 'hex') FROM pg_catalog.pg_prepared_xacts \
         WHERE NOT pg_catalog.starts_with(gid, 'MTM-') ORDER BY prepared";
    let bytes = |hex: String| {
        let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        (0..hex.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()
    };
    sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let rows = client.select(QUERY, None, &[]).expect("a plain query");
            rows.filter_map(|row| {
                let column = |at| bytes(row.get::<String>(at).ok()??);
                Some((column(1)?, column(2)?))
            })
            .collect()
        })
    })
}

/// Not by the view: somebody may wait for its catalogs until this transaction has ended.
fn finds_named(gid: &str) -> bool {
    let database = xact::my_database();
    finds(
        &format!(
            "SELECT 1 FROM pg_catalog.pg_prepared_xact() WHERE gid = $1 AND dbid = {database}"
        ),
        gid,
    )
}

fn finds(query: &str, argument: &str) -> bool {
    Spi::connect(|client| {
        !client.select(query, Some(1), &[argument.into()]).expect("a plain query").is_empty()
    })
}

/// Commits the transaction that [`begin`] began; durably or not, as `synchronous_commit` says.
pub fn commit() {
    // SAFETY: inside the block.
    unsafe {
        pg_sys::EndTransactionBlock(false);
        pg_sys::CommitTransactionCommand();
    }
}

/// Rolls back whatever is open.
pub fn abort() {
    function_timeout::stop();
    walwake::restore();
    // SAFETY: the usual way out after an ERROR.
    unsafe { pg_sys::AbortOutOfAnyTransaction() }
    crate::rows::function_rights::release_locks();
}
