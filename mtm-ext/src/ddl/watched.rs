//! Whether a function that runs now is one that each node calls by itself: see [`super::side_effects`].

use super::applying::{self, Execution};
use super::{session, trigger_calls};
use crate::pg::{shmem, sqlrun, xact};
use crate::report;
use crate::transaction::writes_past_cluster;
use core::cell::Cell;
use core::ffi::c_char;
use core::sync::atomic::Ordering;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// Whether what functions write now is to be looked at.
pub(crate) fn are_watched() -> bool {
    match applying::execution() {
        Execution::Schema | Execution::Committed => true,
        _ if is_trigger_of_extension() => true,
        Execution::Whole => false,
        Execution::Nothing => {
            (xact::is_applying()
                || xact::is_autovacuum() && !vacuums_elsewhere()
                || repair().is_some())
                && !sqlrun::is_own()
        }
    }
}

/// Whether this is autovacuum in a node's other database, which shares nothing with other nodes but roles and their like.
pub(super) fn vacuums_elsewhere() -> bool {
    xact::is_autovacuum() && is_node() && !crate::pg::session::is_in_cluster()
}

/// An ERROR if autovacuum is about to change this on a server that is no node. It may be becoming one, and was compared.
pub(crate) fn refuse_before_cluster(what: &str) {
    if xact::is_autovacuum() && !is_node() {
        refuse(what);
    }
}

fn is_node() -> bool {
    shmem::header().configured.load(Ordering::Acquire) != 0
}

/// Whether a write that is watched is an error, or is left out: what others have committed cannot be refused.
pub(super) fn refuses() -> bool {
    applying::execution() == Execution::Schema || is_trigger_of_extension() && !applying::replays()
}

/// Whether what runs may be an event trigger, around an extension's script or a statement of it, for a role that may not
/// write on one node. Every node fires it by itself, with a path of his: it may find a function of his under any name.
/// So for any role once the trigger may take another course on each node.
fn is_trigger_of_extension() -> bool {
    may_be_trigger_of_extension()
        && (trigger_calls::has_diverged() || !writes_past_cluster::may_write())
}

/// The same, whoever he is.
pub(super) fn may_be_trigger_of_extension() -> bool {
    session::within_extension()
        // SAFETY: a variable of the session.
        && (!unsafe { pg_sys::creating_extension } || session::within_script_statement())
        && !sqlrun::is_own()
}

/// Statements that repair this node alone.
#[derive(Clone, Copy)]
pub(crate) struct Repair {
    /// Where their text is. A function's statements have another one.
    pub(crate) text: *const c_char,
    /// The table whose rows they change, if any.
    pub(crate) table: Option<Oid>,
}

thread_local! {
    static REPAIR: Cell<Option<Repair>> = const { Cell::new(None) };
}

/// The one that is running.
pub(crate) fn repair() -> Option<Repair> {
    REPAIR.get()
}

/// Whether there is one.
pub(crate) fn is_repairing() -> bool {
    repair().is_some()
}

/// Runs `work`, which executes a repair. Triggers, rules and functions that it comes upon write nothing.
pub(crate) fn repairing(repair: Repair, work: impl FnOnce()) {
    struct Back(Option<Repair>);
    impl Drop for Back {
        fn drop(&mut self) {
            REPAIR.set(self.0);
        }
    }
    let _back = Back(REPAIR.replace(Some(repair)));
    work();
}

/// The ERROR below, if a repair has called the function.
pub(crate) fn refuse_in_repair(what: &str) {
    if repair().is_some() && are_watched() {
        refuse(what);
    }
}

/// A function calls `setval()`. That cannot be left out as rows are: it is the server's own function.
pub(crate) fn check_setval() {
    refuse_before_cluster("the position of a sequence");
    if refuses() || are_watched() && crate::pg::session::is_in_cluster() {
        refuse("the position of a sequence");
    }
}

/// The ERROR for a function that changes this.
pub(crate) fn refuse(what: &str) -> ! {
    trigger_calls::note_refusal();
    let (caller, hint) = match applying::running() || session::within_extension() {
        true if trigger_calls::has_diverged() => (
            "a schema change",
            "While an extension is installed, an event trigger must do that before it writes to a table, or leave it to another one.",
        ),
        true => (
            "a schema change",
            "Do it in a statement of its own, before or after the schema change.",
        ),
        false if repair().is_some() => ("a repair", "Disable what calls it meanwhile."),
        false => ("an index", "Do it in a trigger, or in a statement of its own."),
    };
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot change {what} in a function that {caller} calls"),
        "Every node calls the function by itself, and what it does would stay there.",
        hint,
    )
}
