//! A flag of this process that has a value for a while.

use std::cell::Cell;
use std::thread::LocalKey;

/// Gives the flag its former value back when it is dropped, also after an ERROR.
#[must_use]
pub(super) struct Flag(&'static LocalKey<Cell<bool>>, bool);

impl Flag {
    pub(super) fn set(flag: &'static LocalKey<Cell<bool>>, value: bool) -> Self {
        Self(flag, flag.replace(value))
    }
}

impl Drop for Flag {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}
