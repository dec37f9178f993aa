//! Flags and names of the reorder buffer's transactions.

use super::compat::txn_flags;
use core::ffi::CStr;
use mtm_core::Gid;
use pgrx::pg_sys;
use std::ffi::CString;
use std::sync::OnceLock;

/// Whether the transaction was rolled back while it was being decoded; rows may be missing.
pub use super::compat::was_aborted_concurrently;

/// Runs `body` for each subtransaction.
///
/// # Safety
/// As above; `body` must not change the list.
unsafe fn each_subtransaction(
    txn: *mut pg_sys::ReorderBufferTXN,
    body: impl Fn(*mut pg_sys::ReorderBufferTXN),
) {
    // SAFETY: `subtxns` is a circular list whose links are the `node` fields of transactions.
    unsafe {
        let head = &raw mut (*txn).subtxns.head;
        let mut node = (*head).next;
        while !node.is_null() && node != head {
            let offset = core::mem::offset_of!(pg_sys::ReorderBufferTXN, node);
            body(node.byte_sub(offset).cast());
            node = (*node).next;
        }
    }
}

/// Whether the transaction, or one of its subtransactions that are not known to be rolled back,
/// was rolled back while it was being decoded.
///
/// # Safety
/// As above.
pub unsafe fn was_any_aborted_concurrently(txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    let found = core::cell::Cell::new(false);
    // SAFETY: the caller's promise.
    unsafe {
        each_subtransaction(txn, |sub| {
            if was_aborted_concurrently(sub) {
                found.set(true);
            }
        });
        found.get() || was_aborted_concurrently(txn)
    }
}

/// Numbers of the subtransactions that are not known to be rolled back.
///
/// # Safety
/// As above.
pub unsafe fn subtransactions(txn: *mut pg_sys::ReorderBufferTXN) -> Vec<u32> {
    let found = core::cell::RefCell::new(Vec::new());
    // SAFETY: the caller's promise.
    unsafe {
        each_subtransaction(txn, |sub| found.borrow_mut().push((*sub).xid.into_inner()));
    }
    found.into_inner()
}

/// Whether this is a subtransaction.
///
/// # Safety
/// As above.
pub unsafe fn is_subtransaction(txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*txn).txn_flags & pg_sys::RBTXN_IS_SUBXACT != 0 }
}

/// Whether parts of it were sent before its end.
///
/// # Safety
/// As above.
pub unsafe fn is_streamed(txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*txn).txn_flags & pg_sys::RBTXN_IS_STREAMED != 0 }
}

/// Marks subtransactions so that a rollback during decoding is noticed.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn mark_subtransactions_prepared(txn: *mut pg_sys::ReorderBufferTXN) {
    // SAFETY: the caller's promise.
    unsafe { each_subtransaction(txn, |sub| (*sub).txn_flags |= txn_flags::PREPARED) }
}

/// Marks the transaction itself as a prepared one, which core keeps after its replay.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn mark_prepared(txn: *mut pg_sys::ReorderBufferTXN) {
    // SAFETY: the caller's promise.
    unsafe { (*txn).txn_flags |= txn_flags::PREPARED_AND_SENT }
}

/// Whether the transaction changed the schema.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn has_catalog_changes(txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*txn).txn_flags & pg_sys::RBTXN_HAS_CATALOG_CHANGES != 0 }
}

/// Makes the transaction an ordinary one again, whose COMMIT record core will handle.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn clear_prepared(txn: *mut pg_sys::ReorderBufferTXN) {
    // SAFETY: the caller's promise.
    unsafe {
        (*txn).txn_flags &= !txn_flags::PREPARE;
        each_subtransaction(txn, |sub| {
            (*sub).txn_flags &= !(txn_flags::PREPARE | pg_sys::RBTXN_IS_STREAMED);
        });
    }
}

/// Names the transaction, as core names a prepared one: core frees the name together with the
/// transaction, however that ends.
///
/// # Safety
/// `txn` is a live transaction of `reorder`.
pub unsafe fn set_name(
    reorder: *mut pg_sys::ReorderBuffer,
    txn: *mut pg_sys::ReorderBufferTXN,
    gid: &Gid,
) {
    let text = CString::new(gid.to_string()).expect("a gid has no zero byte");
    // SAFETY: the caller's promise; the copy lives as long as the reorder buffer.
    unsafe {
        forget_name(txn);
        (*txn).gid = pg_sys::MemoryContextStrdup((*reorder).context, text.as_ptr());
    }
}

/// Takes the name away.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn forget_name(txn: *mut pg_sys::ReorderBufferTXN) {
    // SAFETY: the caller's promise; the name was allocated by `set_name` or by core.
    unsafe {
        if !(*txn).gid.is_null() {
            pg_sys::pfree((*txn).gid.cast());
            (*txn).gid = core::ptr::null_mut();
        }
    }
}

/// The transaction's name, if it is one of the cluster's.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn name(txn: *mut pg_sys::ReorderBufferTXN) -> Option<Gid> {
    // SAFETY: the caller's promise; a name is a C string.
    unsafe {
        let text = (*txn).gid;
        if text.is_null() { None } else { CStr::from_ptr(text).to_str().ok()?.parse().ok() }
    }
}

/// Whether this minor release of the server forgets by itself what a rolled-back subtransaction did to the
/// catalogs.
pub fn server_forgets() -> bool {
    static FORGETS: OnceLock<bool> = OnceLock::new();
    let name = c"ReorderBufferCleanupAbortedTupleCids";
    // SAFETY: looks for a name in what is loaded.
    *FORGETS.get_or_init(|| unsafe { !libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()).is_null() })
}

/// The change whose link in a list this is.
///
/// # Safety
/// It is one.
pub unsafe fn change(link: *mut pg_sys::dlist_node) -> *mut pg_sys::ReorderBufferChange {
    // The releases that forget have one more field before it. A package built with one of them also runs
    // with others, and the other way round.
    let offset = if server_forgets() { 72 } else { 64 };
    // SAFETY: the caller's promise.
    unsafe { link.byte_sub(offset).cast() }
}

/// The first transaction in progress for which `is_it` holds.
///
/// # Safety
/// Within an output plugin's callback; `is_it` must not change the list.
pub unsafe fn find(
    reorder: *mut pg_sys::ReorderBuffer,
    is_it: impl Fn(*mut pg_sys::ReorderBufferTXN) -> bool,
) -> Option<*mut pg_sys::ReorderBufferTXN> {
    // SAFETY: `toplevel_by_lsn` is a circular list whose links are the `node` fields of
    // transactions.
    unsafe {
        let head = &raw mut (*reorder).toplevel_by_lsn.head;
        let mut node = (*head).next;
        while !node.is_null() && node != head {
            let offset = core::mem::offset_of!(pg_sys::ReorderBufferTXN, node);
            let txn = node.byte_sub(offset).cast();
            if is_it(txn) {
                return Some(txn);
            }
            node = (*node).next;
        }
    }
    None
}

/// Makes other transactions a part of this one, as its commit record would. The slot goes on keeping their records, which
/// may be older than its own: core looks at the first transaction that is nobody's part for that.
///
/// # Safety
/// Within the callback of a record that ends at `lsn`.
pub unsafe fn adopt(reorder: *mut pg_sys::ReorderBuffer, xid: u32, parts: &[u32], lsn: u64) {
    // SAFETY: the caller's promise. An earlier place only keeps more of the log.
    unsafe {
        for part in parts.iter().copied() {
            let Some(found) = numbered(reorder, part.into()) else { continue };
            let needs = (*found).restart_decoding_lsn;
            find(reorder, |txn| {
                (*txn).restart_decoding_lsn = needs.min((*txn).restart_decoding_lsn);
                false
            });
            pg_sys::ReorderBufferCommitChild(reorder, xid.into(), part.into(), lsn, lsn);
        }
    }
}

/// An element of `ReorderBuffer.by_txn`.
#[repr(C)]
struct Numbered {
    xid: pg_sys::TransactionId,
    txn: *mut pg_sys::ReorderBufferTXN,
}

/// The (sub)transaction with this number, unless it has ended or is not known yet.
///
/// # Safety
/// `reorder` is live.
pub unsafe fn numbered(
    reorder: *mut pg_sys::ReorderBuffer,
    xid: pg_sys::TransactionId,
) -> Option<*mut pg_sys::ReorderBufferTXN> {
    let (key, find) = ((&raw const xid).cast(), pg_sys::HASHACTION::HASH_FIND);
    // SAFETY: the caller's promise; the table is keyed by such numbers.
    unsafe {
        let found = pg_sys::hash_search((*reorder).by_txn, key, find, core::ptr::null_mut());
        found.cast::<Numbered>().as_ref().map(|found| found.txn)
    }
}

/// The same, or the transaction that it is a part of.
///
/// # Safety
/// As [`numbered`].
pub unsafe fn top_level(
    reorder: *mut pg_sys::ReorderBuffer,
    xid: pg_sys::TransactionId,
) -> Option<*mut pg_sys::ReorderBufferTXN> {
    // SAFETY: the caller's promise; the first record of a subtransaction says whose it is, before it is decoded.
    unsafe {
        let txn = numbered(reorder, xid)?;
        Some(if (*txn).toptxn.is_null() { txn } else { (*txn).toptxn })
    }
}

/// What the plugin's own pointer in a transaction points to, if anything.
static SENT: u8 = 0;

/// Notes that the transaction's changes were sent.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn note_sent(txn: *mut pg_sys::ReorderBufferTXN) {
    // SAFETY: the caller's promise; core leaves this pointer to the plugin.
    unsafe { (*txn).output_plugin_private = (&raw const SENT).cast_mut().cast() }
}

/// Whether [`note_sent`] was called.
///
/// # Safety
/// As [`was_aborted_concurrently`].
pub unsafe fn was_sent(txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise; null in a fresh transaction.
    unsafe { !(*txn).output_plugin_private.is_null() }
}
