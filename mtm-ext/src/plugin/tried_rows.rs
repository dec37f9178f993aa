//! Changes of catalogs between the row that `INSERT ... ON CONFLICT` tries and its confirmation.
//!
//! PostgreSQL's decoding forgets that row at the next change, also at one that it then passes over, and fails at the
//! confirmation: the stream would break there for ever. What a statement would write is refused before
//! (`transaction::upserts`). But a function of an index reaches catalogs without one, as those of large objects, and no
//! hook is told of each call. Their rows are not decoded anyway, so these records are kept from the reorder buffer.

use super::Context;
use crate::pg::compat::server;
use crate::pg::reorder_buffer;
use core::cell::RefCell;
use pgrx::pg_sys::TransactionId;

thread_local! {
    /// The (sub)transactions that are trying a row at this place of the log, and some that were rolled back meanwhile.
    static TRYING: RefCell<Vec<TransactionId>> = const { RefCell::new(Vec::new()) };
}

/// A stream begins, perhaps at an earlier place than the last one.
pub(super) fn forget() {
    TRYING.with_borrow_mut(Vec::clear);
}

/// Before a record of `RM_HEAP_ID` is decoded: whether it must not be.
///
/// # Safety
/// The reader of `ctx` has just read such a record.
pub(super) unsafe fn is_in_the_way(ctx: Context) -> bool {
    // SAFETY: the caller's promise; a record of each kind has its flags at that place. Looking for a transaction raises
    // no error.
    unsafe {
        let record = &*(*(*ctx).reader).record;
        let xid = record.header.xl_xid;
        let has = |at: usize, flags: u8| *record.main_data.cast::<u8>().add(at) & flags != 0;
        let top = |xid| reorder_buffer::top_level((*ctx).reorder, xid);
        let ends = || TRYING.with_borrow_mut(|all| all.retain(|one| *one != xid));
        let is_trying = || {
            TRYING.with_borrow_mut(|all| {
                all.retain(|one| top(*one).is_some());
                all.iter().any(|one| top(*one) == top(xid))
            })
        };
        match record.header.xl_info & server::HEAP_OPERATION {
            server::HEAP_INSERT if has(server::INSERT_FLAGS, server::INSERT_IS_TRIED) => {
                TRYING.with_borrow_mut(|all| {
                    all.retain(|one| top(*one).is_some());
                    all.push(xid);
                });
            }
            server::HEAP_CONFIRM => ends(),
            server::HEAP_DELETE if has(server::DELETE_FLAGS, server::DELETE_TAKES_BACK) => ends(),
            server::HEAP_DELETE => {
                return !has(server::DELETE_FLAGS, server::DELETE_HAS_ROW) && is_trying();
            }
            server::HEAP_UPDATE | server::HEAP_HOT_UPDATE => {
                return !has(server::UPDATE_FLAGS, server::UPDATE_HAS_ROW) && is_trying();
            }
            _ => {}
        }
        false
    }
}
