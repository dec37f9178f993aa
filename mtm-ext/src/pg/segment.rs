//! Dynamic shared memory with one ring in it.

use super::bgworker::{self, Caught};
use core::sync::atomic::AtomicU64;
use mtm_dmq::ring::Ring;
use pgrx::pg_sys;

/// Bytes of an apply worker's ring.
pub const RING_BYTES: usize = 512 * 1024;

/// One that this process has made. Its memory is free when this is dropped, and no other process has it mapped.
pub struct Segment {
    mapping: *mut pg_sys::dsm_segment,
    ring: Ring<'static>,
}

impl Segment {
    /// With an empty ring. A transaction that this process has open goes on, whatever happens.
    ///
    /// # Errors
    /// When the system has no memory for it, or the server no slot.
    pub fn create() -> Result<Self, Caught> {
        let words = Ring::words_for(RING_BYTES);
        // SAFETY: without an owner the mapping belongs to no transaction. The server has no lock when it fails, and only
        // resets these counters. A new segment has that size and is page-aligned.
        unsafe {
            let before = (
                pg_sys::CurrentResourceOwner,
                pg_sys::InterruptHoldoffCount,
                pg_sys::QueryCancelHoldoffCount,
            );
            pg_sys::CurrentResourceOwner = core::ptr::null_mut();
            let mapping = bgworker::catching(|| pg_sys::dsm_create(words * 8, 0));
            (
                pg_sys::CurrentResourceOwner,
                pg_sys::InterruptHoldoffCount,
                pg_sys::QueryCancelHoldoffCount,
            ) = before;
            let mapping = mapping?;
            let start = pg_sys::dsm_segment_address(mapping).cast::<AtomicU64>();
            Ok(Self { mapping, ring: Ring::init(core::slice::from_raw_parts(start, words)) })
        }
    }

    /// By which others [`attach`] it.
    pub fn handle(&self) -> u32 {
        // SAFETY: it is mapped until it is dropped.
        unsafe { pg_sys::dsm_segment_handle(self.mapping) }
    }

    /// The ring in it.
    pub const fn ring(&self) -> &Ring<'_> {
        &self.ring
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        // SAFETY: nobody has borrowed the ring. A process that ends unmaps all by itself.
        unsafe {
            if !pg_sys::proc_exit_inprogress {
                pg_sys::dsm_detach(self.mapping);
            }
        }
    }
}

/// Maps a [`Segment`]; `None` if it is gone.
pub fn attach(handle: u32) -> Option<Ring<'static>> {
    let words = Ring::words_for(RING_BYTES);
    // SAFETY: the segment was made by `Segment::create` and is mapped for the life of this process.
    unsafe {
        let segment = pg_sys::dsm_attach(handle);
        if segment.is_null() {
            return None;
        }
        pg_sys::dsm_pin_mapping(segment);
        let start = pg_sys::dsm_segment_address(segment).cast::<AtomicU64>();
        Ring::attach(core::slice::from_raw_parts(start, words)).ok()
    }
}
