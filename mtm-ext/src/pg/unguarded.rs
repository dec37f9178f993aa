//! Functions of the server that each statement or commit calls, and that raise no error, without the guard of pgrx.
//!
//! The guard is five more calls, each of which finds its code cold: for these it costs far more than they do. They read or
//! set a variable, or raise an error only for a lock that is not held or too many that are.

use pgrx::pg_sys::{self, LWLock, LWLockMode, Latch, Oid, TimestampTz};

unsafe extern "C-unwind" {
    /// `access/xact.h`.
    pub fn GetTopFullTransactionIdIfAny() -> pg_sys::FullTransactionId;
    /// `access/xact.h`.
    pub fn GetCurrentStatementStartTimestamp() -> TimestampTz;
    /// `access/xact.h`.
    pub fn IsTransactionBlock() -> bool;
    /// `access/xact.h`.
    pub fn IsInParallelMode() -> bool;
    /// `access/xlog.h`.
    pub fn GetFlushRecPtr(timeline: *mut pg_sys::TimeLineID) -> pg_sys::XLogRecPtr;
    /// `miscadmin.h`.
    pub fn GetUserIdAndSecContext(user: *mut Oid, context: *mut core::ffi::c_int);
    /// `miscadmin.h`.
    pub fn SetUserIdAndSecContext(user: Oid, context: core::ffi::c_int);
    /// `miscadmin.h`.
    pub fn InSecurityRestrictedOperation() -> bool;
    /// `utils/timeout.h`.
    pub fn get_timeout_active(id: super::sys::TimeoutId) -> bool;
    /// `replication/logicalworker.h`.
    pub fn IsLogicalWorker() -> bool;
    /// `storage/latch.h`.
    pub fn SetLatch(latch: *mut Latch);
    /// `storage/latch.h`.
    pub fn ResetLatch(latch: *mut Latch);
    /// `storage/lwlock.h`.
    pub fn LWLockAcquire(lock: *mut LWLock, mode: LWLockMode::Type) -> bool;
    /// `storage/lwlock.h`.
    pub fn LWLockConditionalAcquire(lock: *mut LWLock, mode: LWLockMode::Type) -> bool;
    /// `storage/lwlock.h`.
    pub fn LWLockRelease(lock: *mut LWLock);
    /// `utils/snapmgr.h`.
    pub fn ActiveSnapshotSet() -> bool;
    /// `utils/snapmgr.h`.
    pub fn GetActiveSnapshot() -> pg_sys::Snapshot;
    /// `utils/timestamp.h`.
    pub fn GetCurrentTimestamp() -> TimestampTz;
}
