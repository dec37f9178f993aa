//! Memory contexts.

use core::ffi::CStr;
use pgrx::pg_sys;

/// Runs `work` with memory that is freed afterwards. After an ERROR it goes with the memory that was in use.
///
/// # Safety
/// Nothing that it allocates there is used later.
pub unsafe fn in_scratch<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: some context is always in use, and is so again before the new one is deleted.
    unsafe {
        let scratch = memory_context(pg_sys::CurrentMemoryContext, c"multimaster scratch");
        let before = pg_sys::MemoryContextSwitchTo(scratch);
        let result = work();
        pg_sys::MemoryContextSwitchTo(before);
        pg_sys::MemoryContextDelete(scratch);
        result
    }
}

/// Runs a top-level statement. The contexts that others make below the one in use go afterwards, as they do with a portal's:
/// pgaudit tells by that that the statement has ended. What is allocated directly stays.
///
/// # Safety
/// Inside a transaction; none of these contexts is used later.
pub unsafe fn as_in_portal(statement: impl FnOnce()) {
    // SAFETY: the caller's promise. After an ERROR all goes with the (sub)transaction.
    unsafe {
        let own = memory_context(pg_sys::CurTransactionContext, c"multimaster statement");
        let before = pg_sys::MemoryContextSwitchTo(own);
        statement();
        pg_sys::MemoryContextSwitchTo(before);
        pg_sys::MemoryContextDeleteChildren(own);
    }
}

/// A small memory context.
///
/// # Safety
/// `parent` is live.
pub unsafe fn memory_context(
    parent: pg_sys::MemoryContext,
    name: &'static CStr,
) -> pg_sys::MemoryContext {
    // SAFETY: the name is static, as the allocator wants it.
    unsafe {
        pg_sys::AllocSetContextCreateInternal(
            parent,
            name.as_ptr(),
            pg_sys::ALLOCSET_SMALL_MINSIZE as usize,
            pg_sys::ALLOCSET_SMALL_INITSIZE as usize,
            pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
        )
    }
}
