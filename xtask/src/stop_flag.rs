//! Tells threads that run beside some work that this is over.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

/// Not set at first.
#[derive(Debug, Default)]
pub(crate) struct StopFlag(AtomicBool);

impl StopFlag {
    /// Also after a panic: a scope would wait for its threads for ever.
    pub(crate) fn set_after<R>(&self, work: impl FnOnce() -> R) -> R {
        let result = catch_unwind(AssertUnwindSafe(work));
        self.0.store(true, Ordering::Release);
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_set_after_the_work() {
        let flag = StopFlag::default();
        assert!(!flag.set_after(|| flag.is_set()));
        assert!(flag.is_set());
    }

    #[test]
    fn is_set_after_a_panic() {
        let flag = StopFlag::default();
        assert!(catch_unwind(|| flag.set_after(|| panic!("of a check"))).is_err());
        assert!(flag.is_set());
    }
}
