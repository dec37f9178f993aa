//! Whose the last transactions were, for the errors of those who lose against them after they have ended.

use super::Text;
use mtm_core::Gid;

/// The longest `application_name`, in bytes.
pub(super) const MAX_NAME: usize = 63;

/// So many are known at most. Each takes the place of the one with the same remainder.
const PLACES: usize = 8192;

/// Names of transactions, and the applications of this node's.
pub struct Recent {
    /// By the server's own numbers.
    names: [Option<(u32, Gid)>; PLACES],
    /// By the numbers in their names.
    applications: [Option<(Gid, Text<MAX_NAME>)>; PLACES],
}

impl Recent {
    /// Writes an empty one, which is too large for the stack.
    ///
    /// # Safety
    /// There is room for one, which nobody else uses.
    pub(super) unsafe fn format(this: *mut Self) {
        for at in 0..PLACES {
            // SAFETY: the caller's promise.
            unsafe {
                (&raw mut (*this).names[at]).write(None);
                (&raw mut (*this).applications[at]).write(None);
            }
        }
    }

    /// The transaction with this number in the server has that name.
    pub const fn note_name(&mut self, number: u32, gid: Gid) {
        self.names[number as usize % PLACES] = Some((number, gid));
    }

    /// The name of the transaction with this number in the server.
    pub fn name_of(&self, number: u32) -> Option<Gid> {
        let (noted, gid) = self.names[number as usize % PLACES]?;
        (noted == number).then_some(gid)
    }

    pub(super) const fn note_application(&mut self, gid: Gid, application: Text<MAX_NAME>) {
        self.applications[gid.xid.0 as usize % PLACES] = Some((gid, application));
    }

    /// The application of a transaction of this node; empty if it is not known.
    pub fn application_of(&self, gid: Gid) -> String {
        let noted = self.applications[gid.xid.0 as usize % PLACES].filter(|(of, _)| *of == gid);
        noted.map(|(_, name)| name.as_str().to_owned()).unwrap_or_default()
    }
}
