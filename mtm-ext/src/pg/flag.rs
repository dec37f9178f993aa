//! A flag of this process that has a value for a while.

use std::cell::Cell;
use std::thread::LocalKey;

/// Gives the flag its former value back when it is dropped, also after an ERROR.
#[must_use]
pub(crate) struct Flag<T: Copy + 'static = bool>(&'static LocalKey<Cell<T>>, T);

impl<T: Copy> Flag<T> {
    pub(crate) fn set(flag: &'static LocalKey<Cell<T>>, value: T) -> Self {
        Self(flag, flag.replace(value))
    }
}

impl<T: Copy> Drop for Flag<T> {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}
