//! The announcement of a schema change, and when it is written into the log.
//!
//! If the server reports all that a statement does, its first effect announces it: nothing travels of one that finds nothing
//! to do, and what event triggers have done before stands before it.

use super::captured::{Announcement, Captured};
use super::classify::command_tag;
use super::message::{emit, log};
use crate::pg::parse::{only_alters, tag};
use crate::pg::xact::mark_replicable;
use mtm_logrep::ddl::{Message, Rows};
use pgrx::pg_sys::{self, NodeTag};

impl Announcement {
    /// Returns what is left to say after the statement.
    pub(super) fn write(self) -> Captured {
        let mut left = if self.has_end() { Captured::End } else { Captured::Nothing };
        mark_replicable();
        self.lists.iter().for_each(|list| log(list));
        if self.statement.rows == Rows::WithRewritten {
            crate::rows::custom_settings::before_rewrite();
            left = Captured::Rewritten;
        }
        emit(&Message::Statement(self.statement));
        left
    }
}

/// Whether a statement is announced by its first effect. The others are before they run.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn awaits_effect(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    let (tag, command) = unsafe { (tag(stmt), command_tag(stmt)) };
    crate::guc::guesses()
        && match tag {
            // The one revokes without a report. Around the other every node fires event triggers by itself.
            NodeTag::T_DropOwnedStmt | NodeTag::T_CreateExtensionStmt => false,
            NodeTag::T_CreateTableAsStmt
            | NodeTag::T_RenameStmt
            | NodeTag::T_AlterObjectSchemaStmt
            | NodeTag::T_AlterSeqStmt
            | NodeTag::T_AlterStatsStmt => true,
            // SAFETY: read as what its tag says. Rows of event triggers name the owner that their table had.
            NodeTag::T_AlterTableStmt => unsafe {
                only_alters(stmt, pg_sys::AlterTableType::AT_ChangeOwner)
            },
            _ => command.starts_with("CREATE ") || command.starts_with("DROP "),
        }
}

/// Whether a statement can end well without doing anything. Any other one travels also if no effect was reported: another
/// extension may have carried it out.
pub(super) fn may_be_idle(text: &[u8]) -> bool {
    text.windows(6).any(|word| word.eq_ignore_ascii_case(b"exists"))
}
