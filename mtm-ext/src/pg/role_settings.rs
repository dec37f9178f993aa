//! What `ALTER ROLE` and `ALTER DATABASE` have stored, and the server sets for who logs in.
//!
//! A process that runs users' functions has logged in as a superuser, and they have not logged in at all.

use super::parse::{bytes, c_text};
use super::{catalog, compat};
use core::cell::RefCell;
use core::ffi::{CStr, c_int};
use pgrx::FromDatum;
use pgrx::pg_sys::{self, GucContext, GucSource, Oid};
use std::collections::BTreeMap;
use std::ffi::CString;

/// `pg_db_role_setting`, and its index by database and role.
const STORED: u32 = 2964;
const BY_BOTH: u32 = 2965;

/// How settings begin that an administrator stores for the nodes' processes themselves.
const OF_PROCESSES: [&str; 4] = ["log_", "track_", "session_", "multimaster."];

/// A setting's value, and where it comes from.
type Value = (Vec<u8>, GucSource::Type);

thread_local! {
    /// What the server's configuration says of reserved settings, from [`before_login`] until [`forget_own`].
    static OF_SERVER: RefCell<Option<BTreeMap<CString, Value>>> = const { RefCell::new(None) };
}

/// The value that a new session of this role gets for a setting, and from where. Inside a transaction.
pub fn stored(role: Oid, name: &[u8]) -> Option<Value> {
    // SAFETY: a variable of this process.
    let (here, all) = (unsafe { pg_sys::MyDatabaseId }, pg_sys::InvalidOid);
    let places = [
        (here, role, GucSource::PGC_S_DATABASE_USER),
        (all, role, GucSource::PGC_S_USER),
        (here, all, GucSource::PGC_S_DATABASE),
        (all, all, GucSource::PGC_S_GLOBAL),
    ];
    let mut places = places.into_iter().skip(if role == all { 2 } else { 0 });
    places.find_map(|(database, role, source)| Some((stored_at(database, role, name)?, source)))
}

fn stored_at(database: Oid, role: Oid, name: &[u8]) -> Option<Vec<u8>> {
    let mut found = None;
    let value_of = |entry: &[u8]| {
        let (its_name, value) = entry.split_at_checked(name.len())?;
        value.strip_prefix(b"=").filter(|_| its_name.eq_ignore_ascii_case(name)).map(<[u8]>::to_vec)
    };
    // SAFETY: inside a transaction. A row has two OIDs and then an array of texts, which are laid out as `bytea` is.
    unsafe {
        let (keys, now) = ([(1, database), (2, role)], core::ptr::null_mut());
        catalog::scan(STORED.into(), Some(BY_BOTH.into()), keys, now, |row| {
            let is_null = u32::from((*(*row).t_data).t_infomask) & pg_sys::HEAP_HASNULL != 0;
            let entries = pg_sys::GETSTRUCT(row).cast::<Oid>().wrapping_add(2);
            let entries = pgrx::Array::<&[u8]>::from_datum(entries.into(), is_null);
            found = entries.and_then(|all| all.iter().flatten().find_map(value_of));
            true
        });
    }
    found
}

/// In a process of the nodes, before the server sets what is stored for its role.
pub fn before_login() {
    // SAFETY: this process' own descriptions of settings, whose names are C strings; the value is copied at once.
    let own = |one: *mut pg_sys::config_generic| unsafe {
        let (name, source) = (CStr::from_ptr((*one).name), (*one).source);
        (source != GucSource::PGC_S_DEFAULT && is_reserved(one)).then(|| {
            let value = bytes(pg_sys::GetConfigOption(name.as_ptr(), true, false));
            (name.to_owned(), (value, source))
        })
    };
    OF_SERVER.set(Some(compat::settings().into_iter().filter_map(own).collect()));
}

/// Whether only superusers may have set it, and users' functions may get something by it. Of a library that is not
/// loaded nobody knows.
///
/// # Safety
/// It is one of the server's.
unsafe fn is_reserved(setting: *const pg_sys::config_generic) -> bool {
    // SAFETY: the caller's promise.
    let (name, context) =
        unsafe { (CStr::from_ptr((*setting).name).to_bytes(), (*setting).context) };
    (context == GucContext::PGC_SUSET || context == GucContext::PGC_USERSET && name.contains(&b'.'))
        && !OF_PROCESSES.iter().any(|start| name.starts_with(start.as_bytes()))
}

/// Before a process of the nodes acts for a user: takes back, for good, what is reserved and stored for its own role.
pub fn forget_own() {
    // SAFETY: reads a variable of this process.
    if OF_SERVER.with_borrow(Option::is_none) || !unsafe { pg_sys::IsTransactionState() } {
        return;
    }
    let mut of_server = OF_SERVER.take().unwrap_or_default();
    for setting in compat::settings() {
        // SAFETY: this process' own description of a setting, whose name is a C string.
        let name = unsafe {
            let of_role = [GucSource::PGC_S_USER, GucSource::PGC_S_DATABASE_USER];
            if !of_role.contains(&(*setting).source) || !is_reserved(setting) {
                continue;
            }
            compat::forget_source(setting);
            CStr::from_ptr((*setting).name)
        };
        set_default(name, None, GucSource::PGC_S_DEFAULT);
        let below = stored(pg_sys::InvalidOid, name.to_bytes()).or_else(|| of_server.remove(name));
        if let Some((value, source)) = below {
            set_default(name, Some(&c_text(&value)), source);
        }
    }
}

/// Also for RESET. A value that is refused is a warning, as for who logs in.
fn set_default(name: &CStr, value: Option<&CStr>, source: GucSource::Type) {
    // SAFETY: C strings, which the server copies; NULL is the built-in value.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value.map_or(core::ptr::null(), CStr::as_ptr),
            GucContext::PGC_SUSET,
            source,
            pg_sys::GucAction::GUC_ACTION_SET,
            true,
            pg_sys::WARNING as c_int,
            false,
        )
    };
}
