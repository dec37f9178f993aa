//! RESET within what every node executes by itself. It leads to what the origin's session has got from its client, role
//! or database: a worker of another node has other values, so these travel.

use super::applying::{self, Execution};
use super::settings::is_of_library;
use crate::pg::parse::{bytes, c_text, tag};
use core::cell::RefCell;
use core::ffi::c_int;
use pgrx::pg_sys::{self, GucAction, GucContext, NodeTag, VariableSetKind};

/// A setting's name and value.
type Named = (Vec<u8>, Vec<u8>);

/// Stands before the name of a setting for the value to which it is reset. No user's setting travels under such a name.
const PREFIX: &[u8] = b"multimaster.reset.";

thread_local! {
    /// Those of the last statement of another node.
    static OF_ORIGIN: RefCell<Vec<Named>> = const { RefCell::new(Vec::new()) };
}

/// What goes along for these settings of this session.
pub(super) fn take_along<'a>(names: impl Iterator<Item = &'a [u8]>) -> Vec<Named> {
    let of_one = |name: &[u8]| {
        let text = c_text(name);
        // SAFETY: the setting exists. The server would refuse to tell of a secret one; a value is copied at once.
        unsafe {
            let flags = pg_sys::GetConfigOptionFlags(text.as_ptr(), false).cast_unsigned();
            let value = (flags & (pg_sys::GUC_SUPERUSER_ONLY | pg_sys::GUC_NO_RESET_ALL) == 0)
                .then(|| bytes(pg_sys::GetConfigOptionResetString(text.as_ptr())))?;
            Some(([PREFIX, name].concat(), value))
        }
    };
    names.filter_map(of_one).collect()
}

/// Whether one of a statement's settings is such a value.
pub(super) fn is_one(name: &[u8]) -> bool {
    name.starts_with(PREFIX)
}

/// Before another node's statement with these settings.
pub(super) fn take_over(settings: &[Named]) {
    let of_one = |(name, value): &Named| Some((name.strip_prefix(PREFIX)?.to_vec(), value.clone()));
    OF_ORIGIN.set(settings.iter().filter_map(of_one).collect());
}

/// Whether [`follow`] has something to do after this statement.
///
/// # Safety
/// A utility statement.
pub(super) unsafe fn concerns(stmt: *const pg_sys::Node) -> bool {
    use VariableSetKind::{VAR_RESET, VAR_RESET_ALL, VAR_SET_DEFAULT};
    // SAFETY: read as what its tag says.
    applying::execution() == Execution::Whole
        && unsafe {
            tag(stmt) == NodeTag::T_VariableSetStmt
                && [VAR_RESET, VAR_RESET_ALL, VAR_SET_DEFAULT]
                    .contains(&(*stmt.cast::<pg_sys::VariableSetStmt>()).kind)
        }
}

/// Gives the origin's values to what the server has just reset. Those of libraries with the rights of the session's user,
/// whoever resets them: his client may have chosen a value that a library would have refused.
///
/// # Safety
/// A statement that this [`concerns`].
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn follow(stmt: *const pg_sys::VariableSetStmt) {
    // SAFETY: the caller's promise; RESET ALL has no name.
    let (named, is_local) = unsafe { (bytes((*stmt).name), (*stmt).is_local) };
    let action = if is_local { GucAction::GUC_ACTION_LOCAL } else { GucAction::GUC_ACTION_SET };
    let mut reset = OF_ORIGIN.with_borrow(Vec::clone);
    reset.retain(|(name, _)| named.is_empty() || name.eq_ignore_ascii_case(&named));
    for (name, value) in reset {
        let context =
            if is_of_library(&name) { GucContext::PGC_USERSET } else { GucContext::PGC_SUSET };
        let (name, value) = (c_text(&name), c_text(&value));
        // SAFETY: inside a transaction; the server copies the value, and only notes what it refuses.
        unsafe {
            pg_sys::set_config_option_ext(
                name.as_ptr(),
                value.as_ptr(),
                context,
                pg_sys::GucSource::PGC_S_SESSION,
                pg_sys::GetSessionUserId(),
                action,
                true,
                pg_sys::DEBUG2 as c_int,
                false,
            )
        };
    }
}
