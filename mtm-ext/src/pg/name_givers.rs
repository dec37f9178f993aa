//! Roles whose SECURITY DEFINER functions have named this session `mtm_admin`. What it writes under that name is their
//! doing, too: its user may not know of it. That is never forgotten, since the server can bring a value back by itself.

use super::session::ADMIN_NAME;
use super::{bgworker, rights, xact};
use core::cell::{Cell, RefCell};
use core::ffi::{CStr, c_char, c_void};
use pgrx::pg_sys::{self, Oid};

thread_local! {
    static PREVIOUS: Cell<pg_sys::GucStringAssignHook> = const { Cell::new(None) };
    static GIVERS: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
}

/// Installs the hook. Unlike one for checks, it hears of RESET and of the end of a function's SET clause.
pub fn init() {
    let setting = bgworker::find_setting(c"application_name").expect("every server has it");
    // SAFETY: that setting is a text; at library load nothing runs beside us.
    PREVIOUS.set(unsafe { (*setting.cast::<pg_sys::config_string>()).assign_hook.replace(assign) });
}

/// All of them.
pub fn all() -> Vec<Oid> {
    GIVERS.with_borrow(Clone::clone)
}

/// A plain frame: such a hook cannot fail.
unsafe extern "C-unwind" fn assign(name: *const c_char, extra: *mut c_void) {
    // SAFETY: the server's arguments; the setting still has its former value.
    unsafe {
        if !name.is_null()
            && CStr::from_ptr(name) == ADMIN_NAME
            && !xact::is_application(ADMIN_NAME)
        {
            note(rights::User::current());
        }
        if let Some(previous) = PREVIOUS.get() {
            previous(name, extra);
        }
    }
}

/// What a restricted function sets, the server takes back.
fn note(user: rights::User) {
    let flags = pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_RESTRICTED_OPERATION;
    GIVERS.with_borrow_mut(|all| {
        if user.security_context() & flags == pg_sys::SECURITY_LOCAL_USERID_CHANGE
            && !all.contains(&user.role())
        {
            all.push(user.role());
        }
    });
}
