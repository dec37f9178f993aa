//! Where rows are applied: the writer's settings hold while functions of tables are called, and no longer.

use crate::pg::parse::{bytes, c_text};
use crate::pg::placeholders;
use crate::pg::rights::{self, User};
use crate::transaction::wal_records::LogRecord;
use core::cell::{Cell, RefCell};
use mtm_core::wire::DecodeError;
use mtm_logrep::settings::{self, Setting};
use pgrx::pg_sys;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

thread_local! {
    /// Those of the rows that come now.
    static GIVEN: RefCell<Vec<Setting>> = const { RefCell::new(Vec::new()) };
    /// The nest level at which they are set, if they are.
    static SET_AT: Cell<Option<i32>> = const { Cell::new(None) };
}

/// Takes those of the rows that follow. The earlier ones must not be set any more.
pub(in crate::rows) fn note(payload: &[u8]) -> Result<(), DecodeError> {
    let mut given = settings::decode(payload)?;
    // For whoever recovers from this node.
    LogRecord::Ddl(payload).write();
    given.retain(|setting| !is_of_library(&setting.name));
    GIVEN.set(given);
    Ok(())
}

/// A transaction begins, or has been applied.
pub(in crate::rows) fn forget() {
    GIVEN.take();
    SET_AT.set(None);
}

/// Runs `work`, which is about earlier rows, without them. After an ERROR nobody needs them any more.
pub(in crate::rows) fn without<R>(work: impl FnOnce() -> R) -> R {
    let given = GIVEN.take();
    let result = work();
    GIVEN.set(given);
    result
}

/// Sets them until this nest level ends, which is the current one.
pub(in crate::rows) fn set(level: i32) {
    if SET_AT.get().is_some() {
        return;
    }
    GIVEN.with_borrow(|given| {
        placeholders::only(given.iter().map(|setting| &setting.name[..]));
        // A library that takes one over later asks who has set it.
        rights::acting_as(User::nobody(), || given.iter().for_each(set_one));
    });
    SET_AT.set(Some(level));
}

/// This nest level has ended, and all above it.
pub(in crate::rows) fn level_ended(level: i32) {
    SET_AT.set(SET_AT.get().filter(|at| *at < level));
}

fn set_one(setting: &Setting) {
    let (name, value) = (c_text(&setting.name), c_text(&setting.value));
    if placeholders::is_defined(&name) {
        return;
    }
    // SAFETY: within a nest level; the server copies both. A name that it refuses is only noted.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            pg_sys::DEBUG2.cast_signed(),
            false,
        )
    };
}

/// Whether a name begins with that of an installed library, which a function may load at any moment.
fn is_of_library(name: &[u8]) -> bool {
    let prefix = name.split(|sign| *sign == b'.').next().unwrap_or_default();
    let file = [&prefix.to_ascii_lowercase()[..], b".so"].concat();
    // SAFETY: a C string that the server sets when it starts.
    let folder = unsafe { bytes((&raw const pg_sys::pkglib_path).cast()) };
    prefix.contains(&b'/')
        || Path::new(OsStr::from_bytes(&folder)).join(OsStr::from_bytes(&file)).exists()
}
