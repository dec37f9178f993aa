//! The warning for who writes to a system catalog by a query or COPY. Such rows have this node's OIDs, and never travel.

use super::{applying, session};
use crate::pg::{catalog, spi, sqlrun};
use crate::report;
use crate::transaction::statement_hooks;
use pgrx::pg_sys::{self, Oid};
use std::cell::RefCell;

thread_local! {
    /// Transactions with the catalogs of which they were told: a loop would be for each row.
    static TOLD: RefCell<Vec<(u32, Oid)>> = const { RefCell::new(Vec::new()) };
}

/// A statement is about to write to this relation.
pub(crate) fn warn(relation: Oid) {
    // The pages of large objects travel, whoever writes them.
    let is_catalog = (1..pg_sys::FirstUnpinnedObjectId).contains(&relation.to_u32())
        && relation != catalog::PAGES;
    // Scripts and remote functions run on every node.
    if !is_catalog
        || !session::replicates()
        || session::within_extension()
        || applying::running()
        || spi::is_running()
    {
        return;
    }
    let now = (statement_hooks::transaction(), relation);
    if TOLD.with_borrow(|told| told.contains(&now)) {
        return;
    }
    TOLD.with_borrow_mut(|told| {
        told.retain(|(transaction, _)| *transaction == now.0);
        told.push(now);
    });
    let name = sqlrun::relation_name(relation);
    report::warning(
        format!("direct changes of system catalog \"{name}\" stay on this node"),
        "",
        "Make the same change on every other node, where OIDs differ, or use a statement such as ALTER instead.",
    );
}
