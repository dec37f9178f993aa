//! Touched relations: those that a statement created, altered or rewrote, as the server reports them.

use super::changed_objects;
use crate::pg::parse::{look_up, tag};
use crate::pg::{rights, xact};
use pgrx::pg_sys;
use std::cell::RefCell;

/// A relation that a statement created or altered.
#[derive(Clone, Copy, Debug)]
struct Touch {
    relation: pg_sys::Oid,
    created: bool,
    /// Nest level of the transaction to which that belongs.
    level: i32,
}

thread_local! {
    /// Since the last [`take`], and not rolled back.
    static TOUCHED: RefCell<Vec<Touch>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn touch(relation: pg_sys::Oid, created: bool) {
    let level = xact::nest_level();
    TOUCHED.with_borrow_mut(|touched| touched.push(Touch { relation, created, level }));
}

/// Before a statement: how much is noted already, of statements around it for example.
pub(super) fn mark() -> usize {
    TOUCHED.with_borrow(Vec::len)
}

/// What was created since that mark.
pub(super) fn created_since(mark: usize) -> Vec<pg_sys::Oid> {
    TOUCHED.with_borrow(|touched| {
        let touched = touched.iter().skip(mark).filter(|touch| touch.created);
        touched.map(|touch| touch.relation).collect()
    })
}

/// Forgets what was done in transactions of this nest level and below.
pub(super) fn forget(level: i32) {
    TOUCHED.with_borrow_mut(|touched| touched.retain(|touch| touch.level < level));
}

/// What was done in subtransactions of this level belongs to their parent.
pub(super) fn hand_up(level: i32) {
    TOUCHED.with_borrow_mut(|touched| {
        for touch in touched.iter_mut().filter(|touch| touch.level >= level) {
            touch.level = level - 1;
        }
    });
}

/// Relations that statements created or altered. Some may be gone again.
#[derive(Debug)]
pub(crate) struct Touched {
    /// All of them, each once.
    pub(crate) all: Vec<pg_sys::Oid>,
    /// Those that are new.
    pub(crate) created: Vec<pg_sys::Oid>,
}

/// After a statement: notes the table of an ALTER TABLE. Since version 18 the server reports nothing of
/// it when an index that is there already becomes its primary key.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn altered(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; the name stays in the tree.
    let table = unsafe {
        if tag(stmt) != pg_sys::NodeTag::T_AlterTableStmt {
            return;
        }
        look_up((*stmt.cast::<pg_sys::AlterTableStmt>()).relation)
    };
    // The name may have got to somebody else's table meanwhile.
    if rights::owns(table) {
        touch(table, false);
    }
}

/// What was created or altered since the last call, within the running subtransaction: what is done about the rest would
/// be lost if that is rolled back.
pub(crate) fn take() -> Touched {
    take_since(0)
}

/// The same of what came behind a [`mark`].
pub(super) fn take_since(mark: usize) -> Touched {
    let level = xact::nest_level();
    let touched: Vec<Touch> = TOUCHED.with_borrow_mut(|all| {
        all.extract_if(mark.min(all.len()).., |touch| touch.level >= level).collect()
    });
    let mut all = touched.iter().map(|touch| touch.relation).collect::<Vec<_>>();
    all.sort_unstable_by_key(|relation| relation.to_u32());
    all.dedup();
    let created = touched.iter().filter(|touch| touch.created).map(|touch| touch.relation);
    Touched { all, created: created.collect() }
}

/// Runs `work`, a change of our own: the relations in it are not noted.
pub(crate) fn unnoted<R>(work: impl FnOnce() -> R) -> R {
    let (before, changed) = (TOUCHED.take(), changed_objects::mark());
    let result = work();
    changed_objects::cut(changed);
    TOUCHED.set(before);
    result
}
