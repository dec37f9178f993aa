//! Placeholders: settings with a dot that no library has defined, such as `app.tenant`.
//!
//! The server never removes one. What a process has set for one user would be an empty text to the next, where that
//! one's own session has no such setting. So those that are not wanted get a name that nobody asks for.

use super::compat;
use super::parse::c_text;
use core::cell::RefCell;
use core::ffi::{CStr, c_char};
use pgrx::pg_sys;
use std::collections::{BTreeMap, BTreeSet};

/// Stands for the first dot in the name of a hidden one. No setting has it.
const HIDDEN: u8 = b'-';
/// A process that has so many should end.
const MANY: usize = 1_000;

thread_local! {
    /// Those that were set for others, in lower case. Of a hidden one, where its dot was.
    static KNOWN: RefCell<BTreeMap<Vec<u8>, Option<*mut c_char>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Whether this setting is one.
///
/// # Safety
/// It is one of the server's.
pub unsafe fn is_one(setting: *const pg_sys::config_generic) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*setting).flags & pg_sys::GUC_CUSTOM_PLACEHOLDER.cast_signed() != 0 }
}

/// Whether this process knows the name as that of a real setting.
pub fn is_defined(name: &CStr) -> bool {
    flags(name) & pg_sys::GUC_CUSTOM_PLACEHOLDER.cast_signed() == 0 && exists(name)
}

fn flags(name: &CStr) -> i32 {
    // SAFETY: a look-up by a C string; 0 for what is missing.
    unsafe { pg_sys::GetConfigOptionFlags(name.as_ptr(), true) }
}

pub(super) fn exists(name: &CStr) -> bool {
    flags(name) != 0 || {
        // SAFETY: a look-up by a C string; NULL or a copy. Everybody may read a setting without flags.
        !unsafe { pg_sys::GetConfigOptionByName(name.as_ptr(), core::ptr::null_mut(), true) }
            .is_null()
    }
}

/// Whether so many were set for others that this process should end.
pub fn are_many() -> bool {
    KNOWN.with_borrow(|known| known.len() > MANY)
}

/// This one may have lost its value, and is then hidden like those that were set for others.
pub(super) fn note_withdrawn(name: &CStr) {
    KNOWN.with_borrow_mut(|known| known.insert(name.to_bytes().to_ascii_lowercase(), None));
}

/// Before these are set for somebody: of all that were set for others, only they exist.
pub fn only<'a>(names: impl Iterator<Item = &'a [u8]>) {
    let wanted: BTreeSet<Vec<u8>> = names.map(<[u8]>::to_ascii_lowercase).collect();
    KNOWN.with_borrow_mut(|known| {
        let mut renamed = Vec::new();
        let mut all = None;
        known.retain(|name, dot| match (*dot, wanted.contains(name)) {
            // A function may have made a new one meanwhile.
            (Some(at), true) if !exists(&c_text(name)) => {
                renamed.push((at, b'.'));
                *dot = None;
                true
            }
            (None, false) => {
                *dot = dot_of_unset(all.get_or_insert_with(compat::settings), name);
                renamed.extend(dot.map(|at| (at, HIDDEN)));
                dot.is_some()
            }
            _ => true,
        });
        for (at, sign) in &renamed {
            // SAFETY: the name of a placeholder is the server's own copy. It goes only when a library takes the setting
            // over, which none does with a hidden one.
            unsafe { at.cast::<u8>().write(*sign) };
        }
        if !renamed.is_empty() {
            compat::settings_renamed();
        }
        for name in wanted {
            known.entry(name).or_default();
        }
    });
}

/// The first dot in the name of this placeholder, if nothing gives it a value.
fn dot_of_unset(all: &[*mut pg_sys::config_generic], name: &[u8]) -> Option<*mut c_char> {
    let dot = name.iter().position(|sign| *sign == b'.')?;
    // SAFETY: the server's settings, whose names are C strings; the one that is found has a dot there.
    unsafe {
        let found = all.iter().find(|one| {
            is_one(**one) && CStr::from_ptr((***one).name).to_bytes().eq_ignore_ascii_case(name)
        })?;
        let is_unset = (**found).source == pg_sys::GucSource::PGC_S_DEFAULT;
        is_unset.then(|| (**found).name.add(dot).cast_mut())
    }
}
