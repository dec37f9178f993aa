//! What the server's caches keep from one role for the next, in a process that serves many.
//!
//! They have plans, and expressions of indexes, partition keys and domains, with constants computed and bodies of functions
//! in SQL put in: all with the path of whoever came first. He need not have any right on the table, since a query is planned
//! before that is asked. So what one role's functions may have left is forgotten before the next one's are called.
//!
//! For rows, functions in SQL are called and not put in. A schema change must do as it has done on its origin: it begins and
//! ends with caches that have nothing of the other kind.

use super::range_functions;
use crate::pg::parse::oids;
use crate::pg::xact;
use crate::transaction::statement_hooks;
use core::cell::{Cell, RefCell};
use pgrx::pg_sys::{self, Oid};
use std::collections::BTreeSet;

/// Whose functions are called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn {
    /// Of the table.
    pub(super) owner: Oid,
    /// They have the whole path, and the rights of nobody.
    pub(super) is_needy: bool,
}

thread_local! {
    /// `None` around a statement.
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
    /// Whether a function of a user has been called in it.
    static HAS_CALLED: Cell<bool> = const { Cell::new(false) };
    /// The transaction in which one of the server's may be called at any time that can do the same.
    static MAY_CALL: Cell<Option<u32>> = const { Cell::new(None) };
    static IS_FORGETTING: Cell<bool> = const { Cell::new(false) };
    /// Whether the caches may have a function's body, and whether they may have a call in the place of one.
    static BODIES: Cell<bool> = const { Cell::new(false) };
    static CALLS: Cell<bool> = const { Cell::new(false) };
    /// Tables whose indexes nobody else can have loaded since we have. `None` as long as nobody can have loaded any.
    static FRESH: RefCell<Option<BTreeSet<u32>>> = const { RefCell::new(None) };
}

/// The server asks whether it may put the body of a function in SQL into an expression.
pub(crate) fn may_inline(in_statement: bool) -> bool {
    if in_statement {
        BODIES.set(true);
        FRESH.set(Some(BTreeSet::new()));
    } else {
        CALLS.set(true);
    }
    in_statement
}

/// A function of a user is called.
pub(crate) fn called() {
    HAS_CALLED.set(true);
}

/// An expression is prepared with a function of the server that may run queries or read values of any type. Nobody tells of
/// its calls.
pub(crate) fn may_call() {
    MAY_CALL.set(Some(statement_hooks::transaction()));
}

/// Whether there is such an expression in this transaction.
pub(super) fn may_be_called() -> bool {
    MAY_CALL.get() == Some(statement_hooks::transaction())
}

/// The owner whose turn it is.
pub(crate) fn owner() -> Option<Oid> {
    TURN.get().map(|turn| turn.owner)
}

/// The same, if his functions have the whole path.
pub(crate) fn needy_owner() -> Option<Oid> {
    TURN.get().filter(|turn| turn.is_needy).map(|turn| turn.owner)
}

/// Before functions of a table are called. Inside a transaction.
pub(super) fn begin(turn: Turn) {
    // Bodies are left by a statement that has failed.
    if TURN.replace(Some(turn)) != Some(turn) || BODIES.get() {
        forget(BODIES.get());
    }
}

/// Before a statement, and after it.
pub(crate) fn between_statements() {
    TURN.set(None);
    forget(BODIES.get() || CALLS.get());
}

fn forget(expressions: bool) {
    range_functions::forget();
    let may_have_called = MAY_CALL.get().is_some();
    MAY_CALL.set(MAY_CALL.get().filter(|of| *of == statement_hooks::transaction()));
    if HAS_CALLED.take() || may_have_called || expressions {
        // SAFETY: inside a transaction; the server does the same whenever a process has fallen behind with its caches. Plans go
        // with them, and the casts of PL/pgSQL, which all its functions share.
        unsafe {
            pg_sys::AcceptInvalidationMessages();
            let _forgetting = Forgetting::begin();
            pg_sys::InvalidateSystemCaches();
        }
        // It keeps what it has of indexes to which this transaction has given files.
        xact::exclusively_locked_relations().into_iter().for_each(forget_expressions);
        FRESH.set(Some(BTreeSet::new()));
        BODIES.set(false);
        CALLS.set(false);
    }
}

/// Whether the server says that all may have changed only because it was told so here.
pub(super) fn is_forgetting() -> bool {
    IS_FORGETTING.get()
}

struct Forgetting;

impl Forgetting {
    fn begin() -> Self {
        IS_FORGETTING.set(true);
        Self
    }
}

impl Drop for Forgetting {
    fn drop(&mut self) {
        IS_FORGETTING.set(false);
    }
}

/// Whether indexes go without the `subtype_diff` of users from the next row or statement on, which says only how
/// they are laid out. Returns whether they did.
pub(crate) fn do_without_differences(does: bool) -> bool {
    let did = range_functions::silence(does);
    if did != does {
        TURN.set(None);
    }
    did
}

/// Before the indexes of a table are opened for rows. One that somebody's cursor keeps open outlasts all else.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn refresh(table: pg_sys::Relation) {
    // SAFETY: the caller's promise; the list is a copy, and an index is locked as its table is about to lock it.
    unsafe {
        let number = (*table).rd_id.to_u32();
        if FRESH.with_borrow(|fresh| fresh.as_ref().is_none_or(|fresh| fresh.contains(&number))) {
            return;
        }
        for index in oids(pg_sys::RelationGetIndexList(table)) {
            pg_sys::LockRelationOid(index, pg_sys::RowExclusiveLock as i32);
            pg_sys::RelationCacheInvalidateEntry(index);
            forget_expressions(index);
        }
        FRESH.with_borrow_mut(|fresh| fresh.get_or_insert_default().insert(number));
    }
}

/// Of a relation that is locked.
fn forget_expressions(index: Oid) {
    // SAFETY: null if it is gone. Whoever asks for an index's expressions gets a copy, and the server loads them when it
    // finds none.
    unsafe {
        let known = pg_sys::RelationIdGetRelation(index);
        if !known.is_null() {
            ((*known).rd_indexprs, (*known).rd_indpred) =
                (core::ptr::null_mut(), core::ptr::null_mut());
            pg_sys::RelationClose(known);
        }
    }
}
