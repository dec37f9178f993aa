//! The last value of a sequence: reading it beside others who take values, and moving it forward.
//!
//! `nextval` holds the relation's lock until its transaction ends, and the page's lock only while
//! it takes values. Whoever applies another node's transaction must not wait for the former: that
//! one may be waiting for this one's vote. So both functions here take the page's lock, as `nextval`
//! does itself.

use crate::pg::{compat, shmem};
use core::sync::atomic::Ordering;
use mtm_core::sequence::Position;
use mtm_node::sequence_row::SequenceRow;
use pgrx::pg_sys;

/// `XLOG_SEQ_LOG`.
const LOG: u8 = 0;

/// An open sequence with its only page locked.
struct Page {
    relation: pg_sys::Relation,
    buffer: pg_sys::Buffer,
    tuple: *mut pg_sys::HeapTupleHeaderData,
    len: u32,
}

impl Page {
    fn lock(relid: pg_sys::Oid, mode: u32) -> Self {
        // SAFETY: the lock that `nextval` takes; a sequence has one page with one normal item.
        unsafe {
            let relation = pg_sys::try_relation_open(relid, pg_sys::RowExclusiveLock as i32);
            if relation.is_null() {
                let gone = pgrx::PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE;
                pgrx::ereport!(ERROR, gone, "sequence was dropped meanwhile");
            }
            let buffer = pg_sys::ReadBuffer(relation, 0);
            pg_sys::LockBuffer(buffer, mode as i32);
            let page = pg_sys::BufferGetPage(buffer);
            let item = pg_sys::PageGetItemId(page, 1);
            let tuple = pg_sys::PageGetItem(page, item).cast();
            Self { relation, buffer, tuple, len: (*item).lp_len() }
        }
    }

    fn data(&self) -> *mut PgSequenceData {
        // SAFETY: the item is a whole tuple; a sequence's row has this layout.
        unsafe { self.tuple.cast::<u8>().add(usize::from((*self.tuple).t_hoff)).cast() }
    }

    fn row(&self) -> SequenceRow {
        // SAFETY: the page is locked.
        let data = unsafe { &*self.data() };
        SequenceRow::decode(
            Position { last: data.last_value, called: data.is_called },
            data.log_count,
        )
    }

    fn unlock(self) {
        // SAFETY: locked and opened above; the relation's lock stays as with `nextval`.
        unsafe {
            pg_sys::UnlockReleaseBuffer(self.buffer);
            pg_sys::relation_close(self.relation, pg_sys::NoLock as i32);
        }
    }

    /// Writes a position to the page and into the log.
    fn write(&self, to: SequenceRow) {
        // SAFETY: the steps of `setval`, in its order, with the page locked exclusively: inside the
        // critical section nothing can fail but writing the log, which is a PANIC there as well.
        unsafe {
            pg_sys::CritSectionCount += 1;
            (*self.data()).last_value = to.own.last;
            (*self.data()).is_called = to.own.called;
            (*self.data()).log_count = to.log_count();
            pg_sys::MarkBufferDirty(self.buffer);
            let class = (*self.relation).rd_rel;
            if (*class).relpersistence == pg_sys::RELPERSISTENCE_PERMANENT as i8 {
                let mut file = compat::file_of(self.relation);
                pg_sys::XLogBeginInsert();
                pg_sys::XLogRegisterBuffer(0, self.buffer, pg_sys::REGBUF_WILL_INIT as u8);
                pg_sys::XLogRegisterData((&raw mut file).cast(), size_of_val(&file) as _);
                pg_sys::XLogRegisterData(self.tuple.cast(), self.len as _);
                let at = pg_sys::XLogInsert(pg_sys::RmgrIds::RM_SEQ_ID as u8, LOG);
                let page = pg_sys::BufferGetPage(self.buffer).cast::<pg_sys::PageHeaderData>();
                (*page).pd_lsn.xlogid = (at >> 32) as u32;
                (*page).pd_lsn.xrecoff = at as u32;
            }
            pg_sys::CritSectionCount -= 1;
        }
    }
}

/// Where the sequence as a whole stands at this moment, as far as this node knows.
pub(super) fn read(relid: pg_sys::Oid) -> Position {
    row(relid).whole()
}

/// The same, with where this node goes on.
pub(super) fn row(relid: pg_sys::Oid) -> SequenceRow {
    let page = Page::lock(relid, pg_sys::BUFFER_LOCK_SHARE);
    let row = page.row();
    page.unlock();
    row
}

/// Is another one whenever a sequence may have gone back: RESTART gives it a new file, and `setval` is counted.
pub(super) type Lap = (u32, u64);

/// That of this sequence.
pub(super) fn lap(relid: pg_sys::Oid) -> Lap {
    let page = Page::lock(relid, pg_sys::BUFFER_LOCK_SHARE);
    // SAFETY: open until the next line.
    let file = unsafe { compat::file_number(page.relation) };
    page.unlock();
    (file, shmem::header().sequences_set.load(Ordering::Acquire))
}

/// Moves the sequence to where `to` says; nobody takes a value meanwhile. `to` must not fail.
pub(super) fn advance(relid: pg_sys::Oid, to: impl FnOnce(SequenceRow) -> SequenceRow) {
    // SAFETY: a transaction that moves a sequence has a number, so that its end is logged.
    unsafe { pg_sys::GetTopTransactionId() };
    let page = Page::lock(relid, pg_sys::BUFFER_LOCK_EXCLUSIVE);
    let at = page.row();
    let to = to(at);
    if to != at {
        page.write(to);
    }
    page.unlock();
}

/// The same, perhaps back.
pub(super) fn set(relid: pg_sys::Oid, to: impl FnOnce(SequenceRow) -> SequenceRow) {
    advance(relid, to);
    shmem::header().sequences_set.fetch_add(1, Ordering::AcqRel);
}

/// The row of a sequence, which has no binding.
#[repr(C)]
pub(super) struct PgSequenceData {
    last_value: i64,
    log_count: i64,
    is_called: bool,
}
