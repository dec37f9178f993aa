//! PostgreSQL functions that pgrx does not bind, as their headers declare them.

use super::compat::server;
use core::ffi::{c_char, c_int};
use pgrx::pg_sys;
use pgrx::prelude::pg_guard;

#[pg_guard]
unsafe extern "C-unwind" {
    /// `access/twophase.h`.
    pub fn FinishPreparedTransaction(gid: *const c_char, is_commit: bool);

    /// `access/twophase.h`; the result is for [`StartPrepare`] alone.
    pub fn MarkAsPreparing(
        xid: pg_sys::TransactionId,
        gid: *const c_char,
        prepared_at: pg_sys::TimestampTz,
        owner: pg_sys::Oid,
        databaseid: pg_sys::Oid,
    ) -> GlobalTransaction;
    /// `access/twophase.h`.
    pub fn StartPrepare(gxact: GlobalTransaction);
    /// `access/twophase.h`.
    pub fn AtAbort_Twophase();
    /// `storage/lock.h`.
    pub fn AtPrepare_Locks();
    /// `utils/relmapper.h`.
    pub fn AtPrepare_RelationMap();

    /// `storage/predicate.h`.
    pub fn PreCommit_CheckForSerializationFailure();

    /// `commands/async.h`.
    pub fn AtPrepare_Notify();
    /// `commands/async.h`.
    pub fn AtAbort_Notify();

    /// `access/heaptoast.h`: a copy of a row with all its values in it.
    pub fn toast_flatten_tuple(
        row: pg_sys::HeapTuple,
        desc: pg_sys::TupleDesc,
    ) -> pg_sys::HeapTuple;
    /// `utils/timeout.h`: returns the number that the timeout gets.
    pub fn RegisterTimeout(id: TimeoutId, handler: TimeoutHandler) -> TimeoutId;
    /// `utils/timeout.h`.
    pub fn enable_timeout_every(id: TimeoutId, first: pg_sys::TimestampTz, delay_ms: c_int);
    /// `utils/timeout.h`.
    pub fn disable_timeout(id: TimeoutId, keep_indicator: bool);
    /// `utils/timeout.h`.
    pub fn enable_timeout_at(id: TimeoutId, end: pg_sys::TimestampTz);
    /// `utils/timeout.h`: when this timeout was to end last, 0 if never.
    pub fn get_timeout_finish_time(id: TimeoutId) -> pg_sys::TimestampTz;

    /// `libpq/be-fsstubs.h`: closes all descriptors of large objects.
    pub fn AtEOXact_LargeObject(commits: bool);

    /// `catalog/pg_inherits.h`: a table and all that inherit from it.
    pub fn find_all_inheritors(
        parent: pg_sys::Oid,
        lock: pg_sys::LOCKMODE,
        parents: *mut *mut pg_sys::List,
    ) -> *mut pg_sys::List;

    /// `catalog/partition.h`: 0 if there is none.
    pub fn get_default_partition_oid(parent: pg_sys::Oid) -> pg_sys::Oid;

    /// `catalog/pg_attrdef.h`: 0 if there is none.
    pub fn GetAttrDefaultOid(relation: pg_sys::Oid, column: pg_sys::AttrNumber) -> pg_sys::Oid;

    /// `access/printtup.h`.
    pub fn SetRemoteDestReceiverParams(receiver: *mut pg_sys::DestReceiver, portal: pg_sys::Portal);

    /// `storage/pmsignal.h`.
    pub fn PostmasterIsAliveInternal() -> bool;

    /// `access/twophase.h`: of what `ShmemInitStruct` knows as "Prepared Transaction Table".
    pub fn TwoPhaseShmemSize() -> usize;

    /// `postmaster/bgwriter.h`.
    pub fn RequestCheckpoint(flags: c_int);

    /// `libpq/libpq.h`.
    pub fn pq_startmsgread();
    /// `libpq/libpq.h`.
    pub fn pq_endmsgread();
    /// `libpq/libpq.h`: whether the client is still there.
    pub fn pq_check_connection() -> bool;
    /// `libpq/libpq.h`.
    pub fn pq_peekbyte() -> c_int;
    /// `libpq/libpq.h`: 1 with a byte, 0 if none is there, negative when the client has gone.
    pub fn pq_getbyte_if_available(byte: *mut u8) -> c_int;
    /// `libpq/libpq.h`.
    pub fn pq_getmessage(s: pg_sys::StringInfo, maxlen: c_int) -> c_int;
}

/// `access/twophase.h`: a place among the prepared transactions.
pub type GlobalTransaction = *mut core::ffi::c_void;
/// `utils/timeout.h`.
pub type TimeoutId = core::ffi::c_uint;
/// `utils/timeout.h`: `timeout_handler_proc`, called from a signal handler.
pub type TimeoutHandler = unsafe extern "C-unwind" fn();
/// `utils/timeout.h`: from `USER_TIMEOUT` on the server chooses a free number.
pub const ANY_TIMEOUT: TimeoutId = 16;

/// `access/xlogutils.h`: what `read_local_xlog_page_no_wait` tells.
#[derive(Debug, Default)]
#[repr(C)]
pub struct ReadLocalXLogPageNoWaitPrivate {
    /// There is no more.
    pub end_of_wal: bool,
}

/// `libpq/libpq.h`: the methods of the client connection.
#[repr(C)]
pub struct PQcommMethods {
    pub comm_reset: Option<unsafe extern "C-unwind" fn()>,
    pub flush: Option<unsafe extern "C-unwind" fn() -> c_int>,
    pub flush_if_writable: Option<unsafe extern "C-unwind" fn() -> c_int>,
    pub is_send_pending: Option<unsafe extern "C-unwind" fn() -> bool>,
    pub putmessage: Option<unsafe extern "C-unwind" fn(c_char, *const c_char, usize) -> c_int>,
    pub putmessage_noblock: Option<unsafe extern "C-unwind" fn(c_char, *const c_char, usize)>,
}

const _: () = assert!(
    size_of::<PQcommMethods>() == server::COMM_SIZE
        && core::mem::offset_of!(PQcommMethods, putmessage) == server::COMM_PUTMESSAGE
);

unsafe extern "C-unwind" {
    /// `access/xlogutils.h`: a reader's callback, here only for its address.
    pub fn read_local_xlog_page_no_wait(
        state: *mut pg_sys::XLogReaderState,
        target_page: pg_sys::XLogRecPtr,
        requested: c_int,
        target_record: pg_sys::XLogRecPtr,
        page: *mut c_char,
    ) -> c_int;
    /// `access/xlogutils.h`: likewise.
    pub fn wal_segment_open(
        state: *mut pg_sys::XLogReaderState,
        segment: pg_sys::XLogSegNo,
        timeline: *mut pg_sys::TimeLineID,
    );
    /// `access/xlogutils.h`: likewise.
    pub fn wal_segment_close(state: *mut pg_sys::XLogReaderState);
    /// `tcop/tcopprot.h`: a signal handler.
    pub fn die(signal: c_int);
    /// `tcop/tcopprot.h`: a signal handler.
    pub fn StatementCancelHandler(signal: c_int);
    /// `postmaster/interrupt.h`: a signal handler.
    pub fn SignalHandlerForConfigReload(signal: c_int);
}

unsafe extern "C" {
    /// `access/twophase.h`.
    pub static max_prepared_xacts: c_int;
    /// `libpq/libpq.h`: the client's socket, the latch and the postmaster, in a backend.
    pub static FeBeWaitSet: *mut pg_sys::WaitEventSet;
    /// `libpq/libpq.h`.
    pub static mut PqCommMethods: *const PQcommMethods;
    /// `libpq/auth.h`.
    pub static mut ClientAuthentication_hook: Option<ClientAuthentication>;
}

/// `libpq/auth.h`: called when a client has proved who it is, or has failed to.
pub type ClientAuthentication = unsafe extern "C-unwind" fn(*mut super::compat::Port, c_int);

/// Settings of this class that nobody defined are refused from now on. At library load.
pub fn reserve_settings(class: &core::ffi::CStr) {
    // SAFETY: a C string, copied.
    unsafe { pg_sys::MarkGUCPrefixReserved(class.as_ptr()) }
}

/// Whether a setting has any text, without a copy of it.
pub fn is_text(setting: &'static pgrx::GucSetting<Option<std::ffi::CString>>) -> bool {
    // SAFETY: the server's variable: null or a C string.
    unsafe {
        let text = *setting.as_ptr();
        !text.is_null() && *text != 0
    }
}
