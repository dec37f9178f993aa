//! What `ALTER ROLE` and `ALTER DATABASE` have stored, and the server sets for who logs in.
//!
//! A process that runs users' functions has logged in as a superuser, and they have not logged in at all.

use super::parse::{bytes, c_text};
use super::{catalog, compat, proc};
use core::cell::{Cell, RefCell};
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

/// What is stored for a database and a role.
type Entries = Vec<Vec<u8>>;

thread_local! {
    /// What the server's configuration said of reserved settings, before something stored took its place; and when it
    /// had been read.
    static OF_SERVER: RefCell<BTreeMap<CString, (Value, pg_sys::TimestampTz)>> = const { RefCell::new(BTreeMap::new()) };
    /// When it had been read before this process logged in.
    static LOGIN_READ: Cell<pg_sys::TimestampTz> = const { Cell::new(0) };
    /// From [`before_login`] until [`forget_own`].
    static HAS_OWN: Cell<bool> = const { Cell::new(false) };
    /// The transaction in which [`follow_database`] has looked last: once is enough for all its rows.
    static LOOKED_IN: Cell<pg_sys::TransactionId> = const { Cell::new(pg_sys::InvalidTransactionId) };
    /// What it has seen.
    static FOLLOWED: RefCell<Option<[Entries; 2]>> = const { RefCell::new(None) };
    /// How often that was something new.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
    /// The `search_path` of the server's configuration when this process logged in.
    static PATH_OF_SERVER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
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
    value_in(&entries(database, role), name)
}

fn value_in(entries: &Entries, name: &[u8]) -> Option<Vec<u8>> {
    entries.iter().find_map(|entry| {
        let (its_name, value) = entry.split_at_checked(name.len())?;
        value.strip_prefix(b"=").filter(|_| its_name.eq_ignore_ascii_case(name)).map(<[u8]>::to_vec)
    })
}

/// Each as `name=value`.
fn entries(database: Oid, role: Oid) -> Entries {
    let mut found = Vec::new();
    // SAFETY: inside a transaction. A row has two OIDs and then an array of texts, which are laid out as `bytea` is.
    unsafe {
        let (keys, now) = ([(1, database), (2, role)], core::ptr::null_mut());
        catalog::scan(STORED.into(), Some(BY_BOTH.into()), keys, now, |row| {
            let is_null = u32::from((*(*row).t_data).t_infomask) & pg_sys::HEAP_HASNULL != 0;
            let array = pg_sys::GETSTRUCT(row).cast::<Oid>().wrapping_add(2);
            if let Some(array) = pgrx::Array::<&[u8]>::from_datum(array.into(), is_null) {
                found.extend(array.iter().flatten().map(<[u8]>::to_vec));
            }
            true
        });
    }
    found
}

/// In a process of the nodes, before the server sets what is stored for its role.
pub fn before_login() {
    // SAFETY: this process' own descriptions of settings.
    compat::settings().into_iter().for_each(|setting| unsafe { note(setting) });
    // SAFETY: a variable of this process.
    LOGIN_READ.set(unsafe { pg_sys::PgReloadTime });
    // SAFETY: the variable of a setting, a C string that is copied at once.
    PATH_OF_SERVER.set(unsafe { bytes(pg_sys::namespace_search_path) });
    HAS_OWN.set(true);
}

/// Keeps the value of a reserved setting if the server's configuration has given it.
///
/// # Safety
/// It is one of the server's.
unsafe fn note(setting: *const pg_sys::config_generic) {
    // SAFETY: the caller's promise; its name is a C string, and the value is copied at once.
    unsafe {
        let (name, source) = (CStr::from_ptr((*setting).name), (*setting).source);
        if source != GucSource::PGC_S_DEFAULT
            && source < GucSource::PGC_S_GLOBAL
            && is_reserved(setting)
        {
            let value = bytes(pg_sys::GetConfigOption(name.as_ptr(), true, false));
            let noted = ((value, source), pg_sys::PgReloadTime);
            OF_SERVER.with_borrow_mut(|all| all.insert(name.to_owned(), noted));
        }
    }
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
        && !OF_PROCESSES.iter().any(|start| {
            name.starts_with(start.as_bytes()) && start.contains('.') == name.contains(&b'.')
        })
}

/// Before a process of the nodes acts for a user: takes back, for good, what is reserved and stored for its own role.
pub fn forget_own() {
    // SAFETY: reads a variable of this process.
    if !HAS_OWN.get() || !unsafe { pg_sys::IsTransactionState() } {
        return;
    }
    HAS_OWN.set(false);
    for setting in compat::settings() {
        let of_role = [GucSource::PGC_S_USER, GucSource::PGC_S_DATABASE_USER];
        // SAFETY: this process' own description of a setting.
        unsafe {
            if of_role.contains(&(*setting).source) && is_reserved(setting) {
                renew(setting);
            }
        }
    }
}

/// Before a worker calls users' functions, in a transaction: takes what is reserved and stored for all sessions of the
/// database by now. An administrator who withdraws something can end his users' sessions, but not this process.
pub fn follow_database() {
    // SAFETY: variables of this process.
    let (here, writer) = unsafe { (pg_sys::MyDatabaseId, pg_sys::GetTopTransactionIdIfAny()) };
    if !proc::is_background_worker()
        || LOOKED_IN.replace(writer) == writer && writer != pg_sys::InvalidTransactionId
    {
        return;
    }
    let now = [here, pg_sys::InvalidOid].map(|database| entries(database, pg_sys::InvalidOid));
    if FOLLOWED.with_borrow(|before| before.as_ref() == Some(&now)) {
        return;
    }
    for entry in now.iter().flatten() {
        // A placeholder that is new to this process gets its value below.
        let name = c_text(entry.split(|sign| *sign == b'=').next().unwrap_or_default());
        if name.as_bytes().contains(&b'.') && !super::placeholders::exists(&name) {
            set_default(&name, None, GucSource::PGC_S_DEFAULT);
        }
    }
    for setting in compat::settings() {
        // SAFETY: this process' own description of a setting, whose name is a C string.
        unsafe {
            let (name, source) = (CStr::from_ptr((*setting).name), (*setting).source);
            let is_wanted = source <= GucSource::PGC_S_DATABASE && is_reserved(setting);
            if is_wanted
                && (source >= GucSource::PGC_S_GLOBAL
                    || stored(pg_sys::InvalidOid, name.to_bytes()).is_some())
            {
                note(setting);
                renew(setting);
                if super::placeholders::is_one(setting) {
                    super::placeholders::note_withdrawn(name);
                }
            }
        }
    }
    FOLLOWED.set(Some(now));
    CHANGES.set(CHANGES.get() + 1);
}

/// How often [`follow_database`] has found something new.
pub fn changes() -> u64 {
    CHANGES.get()
}

/// The `search_path` of a new session whose role has none, as [`follow_database`] has seen it. Not a newer one: what is
/// checked before a call must be the path that was set for it.
pub fn path_of_database() -> Vec<u8> {
    FOLLOWED
        .with_borrow(|all| {
            all.iter().flatten().find_map(|entries| value_in(entries, b"search_path"))
        })
        .unwrap_or_else(|| PATH_OF_SERVER.with_borrow(Clone::clone))
}

/// Gives a setting the value that a new session of a role without settings of its own would have.
///
/// # Safety
/// It is one of the server's. Inside a transaction.
unsafe fn renew(setting: *mut pg_sys::config_generic) {
    // SAFETY: the caller's promise; its name is a C string.
    let name = unsafe {
        if (*setting).source != GucSource::PGC_S_DEFAULT {
            compat::forget_source(setting);
        }
        CStr::from_ptr((*setting).name)
    };
    set_default(name, None, GucSource::PGC_S_DEFAULT);
    if let Some((value, source)) = stored(pg_sys::InvalidOid, name.to_bytes()) {
        return set_default(name, Some(&c_text(&value)), source);
    }
    // SAFETY: a variable of this process.
    let read = unsafe { pg_sys::PgReloadTime };
    let noted = OF_SERVER.with_borrow(|all| all.get(name).cloned());
    if let Some(((value, source), _)) =
        noted.filter(|((_, source), at)| *at == read || *source != GucSource::PGC_S_FILE)
    {
        set_default(name, Some(&c_text(&value)), source);
    } else if read != LOGIN_READ.get() {
        // A reload has passed over the setting: what the file says now is not known.
        // SAFETY: what a process does after a reload.
        unsafe { pg_sys::ProcessConfigFile(GucContext::PGC_SIGHUP) };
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
