//! Users' own two-phase transactions on the node where a user speaks: PREPARE TRANSACTION, COMMIT
//! PREPARED and ROLLBACK PREPARED are announced and decided like any commit (specs/adr/0111).
//!
//! Each of the statements ends a transaction of the cluster within itself, so that what must
//! follow the durable record can be done before the client hears of it: after PREPARE the note that
//! it is user-prepared; after the second operation's commit record the end of the user's
//! transaction. In this order a crash between the two is repaired at the restart.

use super::access;
use super::commit::{self, announce_used_sequences, xid_to_announce};
use super::commit_errors::refuse_unless_online;
use crate::pg::{proc, shmem, walwake, xact};
use crate::transaction::prepared::{self, Work};
use crate::transaction::{commit_record, other_databases};
use crate::user_two_phase;
use crate::{cluster, machine};
use core::cell::{Cell, RefCell};
use mtm_core::Gid;
use mtm_node::Input;
use mtm_node::user::{Name, Obstacle, Operation, Stage, User};
use mtm_paxos::commit::Decree;
use pgrx::{PgSqlErrorCode, ereport};

thread_local! {
    /// What this session's transaction does to a user's, and under which name: from the statement
    /// on, until that is done.
    static WORK: RefCell<Option<(Work, String)>> = const { RefCell::new(None) };
    /// The operation whose record is durable, and which is not done yet.
    static DURABLE: Cell<Option<Gid>> = const { Cell::new(None) };
}

/// How often to look whether somebody else's operation is over.
const LOOK_US: u64 = 5_000;

/// Before the server takes PREPARE TRANSACTION of a sound block.
pub fn before_prepare(name: Name) {
    let work = Work { operation: Operation::Prepare(name), owner: prepared::current_role() };
    WORK.set(Some((work, name.to_string())));
}

/// After it: prepares, here and everywhere.
pub fn after_prepare() {
    prepared::carry_out_prepare();
    if let Some(gid) = DURABLE.get() {
        if let Some(work) = work() {
            user_two_phase::note_prepared(&gid, &work.operation, user_two_phase::local(&gid));
        }
        done(gid);
    }
    WORK.take();
    xact::begin();
}

/// XACT_EVENT_PRE_PREPARE: returns when commit is decided or nothing needs deciding. After that
/// the server's own PREPARE must not fail.
pub fn pre_prepare() {
    if cluster::replicates() && WORK.with_borrow(Option::is_some) {
        // Any node may be asked for it, also if it has written nothing.
        xact::assign_number();
        xact::mark_replicable();
        // As the server takes it: a deferred trigger may have set another role.
        let owner = prepared::current_role();
        WORK.with_borrow_mut(|work| {
            work.iter_mut().for_each(|(work, _)| work.owner.clone_from(&owner))
        });
    }
    super::subscriptions::note_truncated();
    announce_used_sequences();
    crate::ddl::announce_changes();
    crate::rows::large_objects::announce();
    let Some(xid) = xid_to_announce() else { return };
    other_databases::refuse_prepare();
    let Some(work) = work() else {
        if proc::is_background_worker() {
            // The apply worker of a subscription does not use the statement.
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                "a background worker cannot PREPARE a transaction of the cluster",
                "Use subscriptions with two_phase = false."
            );
        }
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "transaction identifier is too long"
        );
    };
    crate::ddl::lock_holders::renew_lost_locks();
    xact::check_preparable();
    xact::free_catalogs();
    if let Operation::Prepare(name) = work.operation {
        prepared::rehearse(name.as_bytes());
    }
    let announced = commit::decide(xid, Some(&work));
    commit_record::mark_commit_record(announced);
    walwake::suppress();
}

/// What the running transaction does to a user's.
pub(super) fn work() -> Option<Work> {
    WORK.with_borrow(|work| work.as_ref().map(|(work, _)| work.clone()))
}

/// The transaction's record is durable: `true` if it is an operation, and so not done yet.
pub(super) fn durable(gid: Gid) -> bool {
    let is_operation = WORK.with_borrow(Option::is_some);
    if is_operation {
        DURABLE.set(Some(gid));
        xact::hold_interrupts();
    }
    is_operation
}

/// Whether an operation's record is durable and the rest not done.
pub(super) fn is_durable() -> Option<Gid> {
    DURABLE.get()
}

/// The transaction failed.
pub(super) fn forget() {
    WORK.take();
}

/// The operation is done here: others and the client may know.
fn done(gid: Gid) {
    machine::feed_after(Input::CommitDurable(gid), |state| {
        state.end_operation(&gid, Decree::Commit);
    });
    DURABLE.set(None);
    commit::done(gid);
    xact::resume_interrupts();
}

/// The first operation of the user's transaction with this name, if it is one of the cluster's.
/// What is being done to it is waited for: somebody may ask here for what another node has just
/// been told, or for the end of what another node began.
pub fn find(name: &Name, decree: Decree) -> Option<(Gid, User)> {
    refuse_unless_online();
    let start = proc::now();
    loop {
        let Some(found) = shmem::node(|state| state.users().by_name(name)) else {
            // Somebody else may have been told that it is there.
            if access::was_sure() {
                return None;
            }
            access::await_service();
            continue;
        };
        if found.1.stage == Stage::Prepared {
            return Some(found);
        }
        if proc::now().since(start) > cluster::patience_us() {
            let operation = Operation::Finish { first: found.0, decree };
            user_two_phase::raise(&operation, name, Obstacle::Busy(found.0));
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// COMMIT PREPARED or ROLLBACK PREPARED. The statement's own transaction is the second operation.
pub fn end(first: Gid, name: &Name, decree: Decree) {
    let operation = Operation::Finish { first, decree };
    xact::assign_number();
    xact::mark_replicable();
    WORK.set(Some((Work { operation, owner: String::new() }, name.to_string())));
    xact::commit();
    if let Some(gid) = DURABLE.get() {
        // His right was checked. A role that he had for the statement alone has ended with its commit.
        let server = pgrx::pg_sys::BOOTSTRAP_SUPERUSERID.into();
        prepared::as_role(server, || user_two_phase::end_users(&first, decree));
        done(gid);
        WORK.take();
        return xact::begin();
    }
    WORK.take();
    xact::begin();
    pgrx::error!("the end of a prepared transaction was not announced");
}

/// Raises why the name is not free for the running transaction's operation.
pub(super) fn raise_taken(obstacle: Obstacle) -> ! {
    let Some((work, name)) = WORK.with_borrow(Clone::clone) else {
        pgrx::error!("a name is missing that no operation needs: {obstacle}");
    };
    if !access::was_sure() {
        // What it knows of the name may be old.
        access::await_service();
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not serialize access: the members of the cluster changed during the statement"
        );
    }
    user_two_phase::raise(&work.operation, name, obstacle)
}
