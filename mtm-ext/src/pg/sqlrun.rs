//! SQL run by workers in transactions of their own.

use core::ffi::CStr;
use pgrx::pg_sys;

thread_local! {
    /// How many queries of our own are being run.
    static OWN: core::cell::Cell<u32> = const { core::cell::Cell::new(0) };
}

/// Whether a query of our own is being run, and not the client's.
pub fn is_own() -> bool {
    OWN.get() > 0
}

struct Own;

impl Own {
    fn new() -> Self {
        OWN.set(OWN.get() + 1);
        Self
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        OWN.set(OWN.get() - 1);
    }
}

/// Runs `body`, a query of our own, in a transaction with a snapshot. It is not refused as a
/// client's would be on a node that is not online: what is decided must be carried out.
pub fn in_transaction<R>(body: impl FnOnce() -> R) -> R {
    let _own = Own::new();
    // SAFETY: outside a transaction, in a process with a database; an ERROR in `body` leaves the
    // transaction to the caller's error handling.
    unsafe {
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
        // By a client's defaults it might wait for others, who wait for it.
        pg_sys::XactDeferrable = false;
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let result = with_own_names(body);
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
        pg_sys::CommitTransactionCommand();
        result
    }
}

/// Runs `body`, a query of our own, in the running transaction.
pub fn as_own<R>(body: impl FnOnce() -> R) -> R {
    let _own = Own::new();
    body()
}

/// The data directory.
pub fn data_directory() -> std::path::PathBuf {
    // SAFETY: a C string set at server start.
    let path = unsafe { CStr::from_ptr(pg_sys::DataDir) };
    std::path::PathBuf::from(path.to_string_lossy().into_owned())
}

/// Where files of ours are that nobody needs after a restart. The server empties it at its start, and leaves it
/// out of base backups.
pub fn temporary_directory() -> std::path::PathBuf {
    data_directory().join("base/pgsql_tmp/pgsql_tmp_mtm")
}

/// Bytes that this server can still write where its log is.
pub fn free_for_log() -> Option<u64> {
    // SAFETY: plain numbers, for which zeros are valid.
    let mut disk: libc::statvfs = unsafe { core::mem::zeroed() };
    // SAFETY: a C string, relative to the data directory, in which all processes work; `disk` is ours.
    let known = unsafe { libc::statvfs(c"pg_wal".as_ptr(), &raw mut disk) } == 0;
    known.then(|| disk.f_bavail * disk.f_frsize)
}

/// A setting's value as text, if there is such a setting.
pub fn setting_if_known(name: &CStr) -> Option<String> {
    // SAFETY: returns null or a C string that is copied at once.
    unsafe {
        let value = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        (!value.is_null()).then(|| CStr::from_ptr(value).to_string_lossy().into_owned())
    }
}

/// A setting's value as text; empty if there is no such setting.
pub fn setting(name: &CStr) -> String {
    setting_if_known(name).unwrap_or_default()
}

/// Whether this session is a superuser's.
pub fn is_superuser() -> bool {
    // SAFETY: a catalog lookup inside a transaction.
    unsafe { pg_sys::superuser() }
}

/// The time now, as PostgreSQL writes it.
pub fn time_of_day() -> String {
    // SAFETY: returns a static buffer with a C string that is copied at once.
    unsafe {
        let text = pg_sys::timestamptz_to_str(pg_sys::GetCurrentTimestamp());
        CStr::from_ptr(text).to_string_lossy().into_owned()
    }
}

/// A strong random number.
pub fn random_u64() -> u64 {
    let mut bytes = [0u8; 8];
    // SAFETY: writes eight bytes.
    let ok = unsafe { pg_sys::pg_strong_random(bytes.as_mut_ptr().cast(), bytes.len()) };
    if !ok {
        pgrx::error!("no source of randomness");
    }
    u64::from_be_bytes(bytes)
}

/// Runs `body`, in a transaction, so that names and operators in it are the server's own, whatever
/// the client's or the database's `search_path` is: nobody may slip an operator of his into a query
/// that decides what he may do, or that runs with other rights than his.
pub fn with_own_names<R>(body: impl FnOnce() -> R) -> R {
    with_setting(c"search_path", c"pg_catalog, pg_temp", 0, body)
}

/// Runs `body`, a query of our own that reads the extension's views. The owner of a database can forbid views to all its
/// sessions, from 15.8 and 16.4 on.
pub fn with_own_views<R>(body: impl FnOnce() -> R) -> R {
    // At this level a name that the server does not know is no ERROR.
    let level = pg_sys::DEBUG2.cast_signed();
    with_setting(c"restrict_nonsystem_relation_kind", c"", level, || as_own(body))
}

/// Runs `body` so that the planner reads no table's checks: it would call their functions.
pub fn without_constraint_exclusion<R>(body: impl FnOnce() -> R) -> R {
    with_setting(c"constraint_exclusion", c"off", 0, body)
}

/// Runs `body` with a setting. A failure to set it is reported at `error_level`; 0 raises it.
fn with_setting<R>(name: &CStr, value: &CStr, error_level: i32, body: impl FnOnce() -> R) -> R {
    // SAFETY: inside a transaction, whose end takes the setting back after an ERROR; both are C
    // strings.
    unsafe {
        let level = pg_sys::NewGUCNestLevel();
        pg_sys::set_config_option(
            name.as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            error_level,
            false,
        );
        let result = body();
        pg_sys::AtEOXact_GUC(false, level);
        result
    }
}

/// Runs `body` with an active snapshot, in the running transaction.
pub fn with_snapshot(body: impl FnOnce()) {
    // SAFETY: inside a transaction; an ERROR pops snapshots with the transaction.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        body();
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
    }
}

/// Runs `body`, which writes to a catalog. Its long values need a snapshot, and statements CONCURRENTLY have none in
/// their later transactions.
pub fn with_any_snapshot(body: impl FnOnce()) {
    // SAFETY: reads a variable of this process.
    if unsafe { pg_sys::ActiveSnapshotSet() } { body() } else { with_snapshot(body) }
}

/// Runs `body` before a client's utility statement, which gets a new snapshot afterwards. Its transaction's own stays, if
/// it has one.
pub fn without_snapshot(body: impl FnOnce()) {
    // SAFETY: inside a transaction, and nothing has been read by these snapshots. The portal gives its own up and takes the
    // next as at a procedure's COMMIT.
    unsafe {
        let has_it = |portal: &&mut pg_sys::PortalData| {
            pg_sys::ActiveSnapshotSet() && portal.portalSnapshot == pg_sys::GetActiveSnapshot()
        };
        let Some(portal) = pg_sys::ActivePortal.as_mut().filter(has_it) else { return body() };
        portal.portalSnapshot = core::ptr::null_mut();
        pg_sys::PopActiveSnapshot();
        pg_sys::InvalidateCatalogSnapshot();
        body();
        pg_sys::EnsurePortalSnapshotExists();
    }
}

/// The same in a worker: new snapshots take the places of all active ones.
///
/// # Safety
/// Inside a transaction in READ COMMITTED; nothing refers to these snapshots, and who has pushed one only pops it.
pub unsafe fn with_snapshots_put_off(body: impl FnOnce()) {
    // SAFETY: the caller's promise. After an ERROR the rollback does not miss them.
    unsafe {
        let mut active = 0;
        while pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
            active += 1;
        }
        pg_sys::InvalidateCatalogSnapshot();
        body();
        (0..active).for_each(|_| pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()));
    }
}

/// A relation's name, without its schema; empty if it is gone.
pub fn relation_name(relation: pg_sys::Oid) -> String {
    // SAFETY: a syscache lookup inside a transaction; the copy is palloc'd.
    unsafe {
        let name = pg_sys::get_rel_name(relation);
        if name.is_null() {
            return String::new();
        }
        CStr::from_ptr(name).to_string_lossy().into_owned()
    }
}
