//! A walsender gives back the memory that a large value has needed.

use core::cell::Cell;

/// What a buffer keeps of its memory when a large value has left it.
pub(super) const KEPT_BYTES: usize = 1 << 20;

thread_local! {
    /// A large value has passed since the heap was trimmed.
    static HAS_GROWN: Cell<bool> = const { Cell::new(false) };
}

/// Shrinks a buffer that a large value has left; what is in it stays.
pub(super) fn give_back(buffer: &mut Vec<u8>) {
    if buffer.capacity() > KEPT_BYTES {
        buffer.shrink_to(KEPT_BYTES);
        HAS_GROWN.set(true);
    }
}

/// When a transaction has left or ended. The server has held a large value in small pieces, and has freed them by now; but
/// glibc returns only the end of its heap, so one block that was allocated meanwhile keeps them all.
pub(super) fn trim() {
    if HAS_GROWN.take() {
        // SAFETY: touches free memory only.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        unsafe {
            libc::malloc_trim(0)
        };
    }
}
