//! What a user has prepared while this node was away gets its row locks here, too (specs/adr/0304). It may outlast all
//! nodes that have voted for it.

use crate::pg::bgworker::{self, Caught};
use crate::pg::proc;
use crate::report;
use crate::rows::{function_rights, function_timeout};
use crate::transaction::prepared::Work;
use crate::worker::spill;
use mtm_logrep::row::{RowMessage, RowReader};
use mtm_node::user::{Name, Operation};

/// Making way cancels this process too, if it was just waiting. After so long it is a function that says so.
const CANCELS_US: u64 = 2_000_000;
/// Between two such tries.
const PAUSE_US: u64 = 10_000;

/// Tries a transaction with its locks. They are not worth keeping this node out: if that fails, it is tried without, and
/// the reason is returned.
pub(super) fn with_or_without(
    mut attempt: impl FnMut(bool) -> Result<(), Caught>,
) -> Result<Option<String>, Caught> {
    let mut first = None;
    while let Err(caught) = attempt(true) {
        let lasts = proc::now().since(*first.get_or_insert_with(proc::now)) >= CANCELS_US;
        if &caught.sqlstate != b"57014" || lasts || function_timeout::is_exceeded() {
            let why = match function_rights::has_left_functions() {
                true => "finding a parent takes a function".to_owned(),
                false => caught.message,
            };
            return attempt(false).map(|()| Some(why));
        }
        proc::wait(None, Some(PAUSE_US));
        bgworker::handle_signals();
    }
    Ok(None)
}

/// The transaction of this name is prepared without them.
pub(super) fn warn(name: &Name, why: &str) {
    let name = String::from_utf8_lossy(name.as_bytes());
    report::warning(
        format!("prepared transaction \"{name}\" has only its changed rows locked on this node"),
        &format!("The others could not be locked: {why}."),
        "End it before this node is the only one that is left.",
    );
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
