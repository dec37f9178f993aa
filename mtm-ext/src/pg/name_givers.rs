//! Roles whose functions have named this session `mtm_admin` while they ran as them. What it does under that name is their
//! doing, too: its user may not know of it. That is never forgotten, since the server can bring a value back by itself;
//! except that what a restricted function sets does not outlast its transaction.

use super::session::ADMIN_NAME;
use super::{bgworker, compat, rights, xact};
use core::cell::{Cell, RefCell};
use core::ffi::{CStr, c_char, c_void};
use pgrx::pg_sys::{self, Oid};

thread_local! {
    static PREVIOUS: Cell<pg_sys::GucStringAssignHook> = const { Cell::new(None) };
    static WAS_GIVEN: Cell<bool> = const { Cell::new(false) };
    /// Each with the transaction for which he counts, if not for all.
    static GIVERS: RefCell<Vec<(Oid, Option<u32>)>> = const { RefCell::new(Vec::new()) };
}

/// Installs the hook. Unlike one for checks, it hears of RESET and of the end of a function's SET clause.
pub fn init() {
    let setting = bgworker::find_setting(c"application_name").expect("every server has it");
    // SAFETY: that setting is a text; at library load nothing runs beside us.
    PREVIOUS.set(unsafe { (*setting.cast::<pg_sys::config_string>()).assign_hook.replace(assign) });
}

/// All of them.
pub fn all() -> Vec<Oid> {
    GIVERS.with_borrow_mut(|all| {
        all.retain(|(_, only)| only.is_none_or(|one| one == transaction()));
        all.iter().map(|(role, _)| *role).collect()
    })
}

/// Whether anybody has given the name since the last call, if only for a moment.
pub fn was_given() -> bool {
    WAS_GIVEN.take()
}

fn transaction() -> u32 {
    // SAFETY: a variable of this process, which has run a function.
    unsafe { compat::virtual_transaction(pg_sys::MyProc) }.1
}

/// A plain frame: such a hook cannot fail.
unsafe extern "C-unwind" fn assign(name: *const c_char, extra: *mut c_void) {
    // SAFETY: the server's arguments; the setting still has its former value.
    unsafe {
        if !name.is_null() && CStr::from_ptr(name) == ADMIN_NAME {
            WAS_GIVEN.set(true);
            note(rights::User::current());
        }
        if !name.is_null() {
            super::node_sessions::follow_name(CStr::from_ptr(name));
        }
        if let Some(previous) = PREVIOUS.get() {
            previous(name, extra);
        }
    }
}

fn note(user: rights::User) {
    let has = |flag| user.security_context() & flag != 0;
    let only = match has(pg_sys::SECURITY_RESTRICTED_OPERATION) {
        true if !xact::is_application(ADMIN_NAME) => Some(transaction()),
        false if has(pg_sys::SECURITY_LOCAL_USERID_CHANGE) => None,
        _ => return,
    };
    GIVERS.with_borrow_mut(|all| match all.iter_mut().find(|(role, _)| *role == user.role()) {
        Some((_, known)) => *known = known.and(only),
        None => all.push((user.role(), only)),
    });
}
