//! Whose work this process does.

use crate::pg::{session, unguarded};
use core::sync::atomic::{AtomicBool, Ordering};
use pgrx::pg_sys;

static APPLYING: AtomicBool = AtomicBool::new(false);

/// Marks this process as one that applies other nodes' transactions: it announces nothing.
pub fn set_applying() {
    APPLYING.store(true, Ordering::Relaxed);
}

/// Whether it does: what a user's function writes in it is no change of this node.
pub fn is_applying() -> bool {
    APPLYING.load(Ordering::Relaxed)
}

/// Whether this process vacuums and analyses by itself.
pub fn is_autovacuum() -> bool {
    // SAFETY: a plain variable of this process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_AUTOVAC_WORKER }
}

/// Whether this process applies what a subscription pulls, and has connected to its database.
pub fn is_subscriber() -> bool {
    // SAFETY: reads variables of this process.
    unsafe {
        unguarded::IsLogicalWorker() && pg_sys::Mode == pg_sys::ProcessingMode::NormalProcessing
    }
}

/// Who reads a node's log for a peer.
pub const READER: &core::ffi::CStr = c"mtm_receiver";

/// Whether this process is one whose transactions may be announced at all. Others than nodes may use
/// SQL in a session for replication, and so may an event trigger when they log in.
pub fn is_ordinary_process() -> bool {
    // SAFETY: plain variables of this process.
    unsafe {
        let serves_node =
            pg_sys::am_walsender && is_application(READER) && session::login().superuser;
        !APPLYING.load(Ordering::Relaxed)
            && !serves_node
            && pg_sys::ParallelWorkerNumber < 0
            && !is_autovacuum()
            && !pg_sys::MyProc.is_null()
    }
}

/// The database of this session, `0` if none.
pub fn my_database() -> u32 {
    // SAFETY: a plain variable of this process.
    unsafe { pg_sys::MyDatabaseId.to_u32() }
}

/// The session's `application_name`.
pub fn application_name() -> String {
    // SAFETY: a GUC string variable: null or a C string that lives until the next assignment.
    unsafe {
        let name = pg_sys::application_name;
        if name.is_null() {
            return String::new();
        }
        core::ffi::CStr::from_ptr(name).to_string_lossy().into_owned()
    }
}

/// Whether that is the session's `application_name`, without a copy of it. A function that runs restricted cannot take
/// the name away: the server gives it back before the commit.
pub fn is_application(name: &core::ffi::CStr) -> bool {
    let is = |value: *const core::ffi::c_char| {
        // SAFETY: a setting's value is null or a C string.
        !value.is_null() && unsafe { core::ffi::CStr::from_ptr(value) } == name
    };
    // SAFETY: variables of this process. The setting is a text, and each level of its stack has the value from before.
    unsafe {
        is(pg_sys::application_name)
            || unguarded::InSecurityRestrictedOperation() && {
                let first = (*NAME.with(|name| *name)).stack.as_ref();
                core::iter::successors(first, |level| level.prev.as_ref())
                    .any(|level| is(level.prior.val.stringval))
            }
    }
}

thread_local! {
    /// The server's description of that setting.
    static NAME: *mut pg_sys::config_generic = {
        // SAFETY: this process' own descriptions, whose names are C strings.
        let is_it = |one: &*mut pg_sys::config_generic| unsafe { core::ffi::CStr::from_ptr((**one).name) } == c"application_name";
        crate::pg::compat::settings().into_iter().find(is_it).expect("every server has it")
    };
}
