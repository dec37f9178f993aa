//! `LOCK TABLE` waits for a member on which it gets no proxy: until there is room, or the member is left out.

use crate::pg::callbacks::callbacks;
use crate::pg::conn::ConnError;
use crate::pg::{bgworker, proc, timeouts};
use mtm_core::{Instant, NodeId};

/// For so long at most, in microseconds: those who have the connections may be waiting for this transaction.
const PATIENCE_US: u64 = 30_000_000;
/// A node that does not answer is given so long to be left out, also with NOWAIT. What an attempt takes beyond that, it has
/// waited for locks.
const ANSWER_US: u64 = 5_000_000;
/// Between two attempts.
const PAUSE_US: u64 = 200_000;

/// The attempts of one statement.
#[derive(Default)]
pub(super) struct Unreached {
    last: Option<Instant>,
    waited_us: u64,
}

impl Unreached {
    /// Returns when the next attempt is due; an ERROR if there is to be none.
    pub(super) fn pause(&mut self, node: NodeId, failure: &ConnError, nowait: bool) {
        let now = proc::now();
        self.waited_us += self.last.replace(now).map_or(0, |last| now.since(last).min(ANSWER_US));
        let waited = self.waited_us;
        let is_late = nowait || timeouts::lock_us().is_some_and(|limit| waited >= limit);
        let said = match failure {
            ConnError::Server { sqlstate, .. } => sqlstate.as_str(),
            ConnError::Connection(_) => "",
        };
        // A client would take the node's own words about a connection for the end of his.
        let state = match said {
            "53200" => said,
            "53300" if is_late => "55P03",
            _ if is_late && waited >= ANSWER_US || waited >= PATIENCE_US => "55P03",
            _ => {
                (callbacks().refuse_unless_online)();
                proc::wait_for_lock(Some(proc::Locked::Table), None, PAUSE_US);
                return proc::check_interrupts();
            }
        };
        bgworker::raise(
            state,
            &format!("could not obtain lock on node {node}: {}", failure.for_user()),
            "LOCK TABLE needs a free connection and room for its locks on every node.",
        )
    }
}
