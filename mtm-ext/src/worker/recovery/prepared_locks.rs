//! What a user has prepared while this node was away gets its row locks here, too (specs/adr/0304). It may outlast all
//! nodes that have voted for it.

use super::Replay;
use crate::pg::bgworker::{self, Caught};
use crate::pg::proc;
use crate::report;
use crate::rows::{function_rights, function_timeout};
use crate::transaction::prepared::Work;
use crate::worker::spill;
use mtm_logrep::row::{RowMessage, RowReader};
use mtm_node::user::Operation;

/// Making way cancels this process too, if it was just waiting. After so long it is a function that says so.
const CANCELS_US: u64 = 2_000_000;
/// Between two such tries.
const PAUSE_US: u64 = 10_000;

impl Replay {
    /// Tries a transaction with its `locks`, if it needs them. They are not worth keeping this node out: if that
    /// fails, it is tried without.
    pub(super) fn with_locks_or_without(
        &mut self,
        locks: bool,
        mut body: impl FnMut(&mut Self, bool),
    ) -> Result<(), Caught> {
        let failure = match locks.then(|| self.despite_cancels(|replay| body(replay, true))) {
            Some(Ok(())) => return Ok(()),
            Some(Err(_)) if function_rights::has_left_functions() => {
                Some("finding a parent takes a function".to_owned())
            }
            Some(Err(caught)) => Some(caught.message),
            None => None,
        };
        self.with_each_compression(|replay| body(replay, false))?;
        if let (Some(why), Some(name)) = (failure, self.prepares) {
            let name = String::from_utf8_lossy(name.as_bytes());
            report::warning(
                format!(
                    "prepared transaction \"{name}\" has only its changed rows locked on this node"
                ),
                &format!("The others could not be locked: {why}."),
                "End it before this node is the only one that is left.",
            );
        }
        Ok(())
    }

    fn despite_cancels(&mut self, mut body: impl FnMut(&mut Self)) -> Result<(), Caught> {
        let mut first = None;
        loop {
            let Err(caught) = self.with_each_compression(&mut body) else { return Ok(()) };
            let lasts = proc::now().since(*first.get_or_insert_with(proc::now)) >= CANCELS_US;
            if &caught.sqlstate != b"57014" || lasts || function_timeout::is_exceeded() {
                return Err(caught);
            }
            proc::wait(None, Some(PAUSE_US));
            bgworker::handle_signals();
        }
    }
}

/// Whether this task is a user's `PREPARE TRANSACTION`. What cannot be read is for who applies it to name.
pub(super) fn is_prepared_by_user(task: &[u8]) -> bool {
    let (mut tables, mut prepares) = (0, false);
    spill::each_replayed_part(task, |part| {
        let mut reader = RowReader::resume(part, tables);
        while let Some(Ok(message)) = reader.next() {
            match message {
                RowMessage::Relation(_) => tables += 1,
                RowMessage::User(bytes) => {
                    let operation = Work::decode(bytes).map(|work| work.operation);
                    prepares = matches!(operation, Ok(Operation::Prepare(_)));
                }
                _ => {}
            }
        }
    }) && prepares
}
