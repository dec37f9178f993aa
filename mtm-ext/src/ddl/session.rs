//! What this session is to the cluster.

use crate::pg::shmem;
pub(crate) use crate::pg::xact::mark_replicable;
use mtm_core::sequence::Share;
use std::cell::Cell;

/// What holds of at least one of the statements that are being executed.
#[derive(Clone, Copy)]
pub(super) struct Within {
    pub(super) everywhere: bool,
    pub(super) extension: bool,
    /// That one was announced, and is not something that a remote function does.
    pub(super) announced_extension: bool,
    pub(super) script_statement: bool,
    /// Other nodes execute that one because this session has sent it.
    pub(super) sent_extension: bool,
    /// A query within it, whose rows travel: see [`super::extension_triggers`].
    pub(super) sent_query: bool,
    /// The number of the innermost one whose changes are compared.
    pub(super) compared: Option<usize>,
}

thread_local! {
    static WITHIN: Cell<Within> = const { Cell::new(Within { everywhere: false, extension: false, announced_extension: false, script_statement: false, sent_extension: false, sent_query: false, compared: None }) };
}

/// For [`super::statement_stack`], whenever a statement begins or ends.
pub(super) fn set_within(within: Within) {
    WITHIN.set(within);
}

/// Whether something is being executed that every node executes by itself.
pub(crate) fn everywhere() -> bool {
    WITHIN.get().everywhere
}

/// Whether an extension is being created or updated.
pub(crate) fn within_extension() -> bool {
    WITHIN.get().extension
}

/// Whether that is for other nodes to do in the same way, since this session has sent the statement.
pub(super) fn within_sent_extension() -> bool {
    WITHIN.get().sent_extension
}

/// Whether a query runs meanwhile that other nodes leave out, and get the rows of.
pub(crate) fn within_sent_query() -> bool {
    WITHIN.get().sent_query
}

/// Whether the script of one runs whose outcome is compared between nodes.
pub(super) fn within_compared_script() -> bool {
    // SAFETY: a variable of the session.
    WITHIN.get().announced_extension && unsafe { pgrx::pg_sys::creating_extension }
}

/// Whether a statement of its script is being executed for which event triggers fire.
pub(super) fn within_script_statement() -> bool {
    WITHIN.get().script_statement
}

/// The number of the statement that is being executed, if its changes are compared.
pub(super) fn compared() -> Option<usize> {
    WITHIN.get().compared
}

/// Whether what this session does is to be captured: not what every node does by itself.
pub(crate) fn replicates() -> bool {
    crate::pg::session::replicates() && !everywhere()
}

/// Which values of every sequence are this node's; `None` before there is a cluster.
///
pub(crate) fn share() -> Option<Share> {
    let header = shmem::header();
    let stride = header.stride.load(core::sync::atomic::Ordering::Relaxed);
    Share::new(header.me()?, u8::try_from(stride).ok()?)
}
