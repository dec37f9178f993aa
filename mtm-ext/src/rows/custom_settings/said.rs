//! On the origin: what the running transaction has said of its settings, and the statements that need them.

use super::tables;
use crate::pg::parse::bytes;
use crate::pg::rights::User;
use crate::pg::{compat, placeholders, session, xact};
use crate::transaction::statement_hooks;
use crate::transaction::wal_records::LogRecord;
use core::cell::RefCell;
use mtm_logrep::settings::{self, Setting};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys;

/// A statement that has not ended.
struct Running {
    /// What tells it from others.
    key: usize,
    /// Nest level of its transaction.
    level: i32,
    /// Nest level of its settings, if it writes rows that need them.
    writes_at: Option<i32>,
    /// What was said for its rows last.
    settings: Vec<Setting>,
    /// Whether they may have changed since.
    is_behind: bool,
    /// As whom it runs.
    role: pg_sys::Oid,
}

/// The key of a statement that rewrites a table; the others' are addresses.
const REWRITE: usize = 0;

impl Running {
    /// Whether its functions could read the settings as they are now. What one with another role's rights sets is that
    /// role's until it returns. A rewrite builds its indexes once, for all rows.
    fn may_follow(&self) -> bool {
        let now = User::current();
        self.key != REWRITE && (now.role() == self.role || now.security_context() == 0)
    }
}

struct Said {
    /// By which transaction.
    by: u32,
    /// Whether it has said any.
    any: bool,
    /// What holds for the next row; `None` if the last message may be rolled back.
    last: Option<Vec<Setting>>,
    running: Vec<Running>,
}

impl Said {
    const fn new(by: u32) -> Self {
        Self { by, any: false, last: Some(Vec::new()), running: Vec::new() }
    }

    fn writer(&mut self) -> Option<&mut Running> {
        self.running.iter_mut().rfind(|one| one.writes_at.is_some())
    }
}

thread_local! {
    static SAID: RefCell<Said> = const { RefCell::new(Said::new(0)) };
}

/// What was said, by the running transaction only.
fn said<R>(work: impl FnOnce(&mut Said) -> R) -> R {
    let transaction = statement_hooks::transaction();
    SAID.with_borrow_mut(|said| {
        if said.by != transaction {
            *said = Said::new(transaction);
        }
        work(said)
    })
}

/// Whether the running transaction has said any. Rows of another one must not follow its own.
pub(crate) fn has_said() -> bool {
    said(|said| said.any)
}

/// Whether what this session writes now goes to nodes that take settings, and may need them.
pub(super) fn may_be_needed() -> bool {
    // SAFETY: a variable of this process' transaction.
    let reads_only = unsafe { pg_sys::XactReadOnly };
    !reads_only && crate::ddl::replicates() && session::writes(Protocol::THIRD) && tables::exist()
}

/// Whether a statement is running that needs them.
pub(super) fn is_writing() -> bool {
    SAID.with_borrow(|said| !said.running.is_empty()) && said(|said| !said.running.is_empty())
}

/// Before a statement whose rewritten rows travel: other nodes put them into the indexes one by one.
pub(crate) fn before_rewrite() {
    if may_be_needed() {
        begin(REWRITE, true);
    }
}

/// After such a one.
pub(crate) fn after_rewrite() {
    end(REWRITE);
}

/// A statement begins that `writes` rows which need them, or else may change them within such a one.
pub(super) fn begin(key: usize, writes: bool) {
    let writes_at = writes.then(|| {
        // SAFETY: a level at which nothing is set ends at once. The server tells its level in no other way.
        unsafe {
            let next = pg_sys::NewGUCNestLevel();
            pg_sys::AtEOXact_GUC(true, next);
            next - 1
        }
    });
    let (role, settings) = (User::current().role(), writes_at.map(current).unwrap_or_default());
    let running =
        Running { key, level: xact::nest_level(), writes_at, settings, is_behind: false, role };
    said(|said| said.running.push(running));
    if writes {
        say_for_writer(false);
    }
}

/// A statement has ended. One around it goes on with what it has set, but not with what it has written with: that may be a
/// function's with its owner's rights, and is not for its caller's rows.
pub(super) fn end(key: usize) {
    let ended = said(|said| {
        let place = said.running.iter().rposition(|one| one.key == key)?;
        Some(said.running.remove(place))
    });
    if let Some(ended) = ended {
        say_for_writer(ended.writes_at.is_none());
    }
}

/// A function has returned that may have had its owner's rights: what it has left is for its caller's rows.
pub(super) fn call_ended() {
    if said(|said| said.writer().is_some_and(|writer| writer.is_behind)) {
        say_for_writer(false);
    }
}

/// Says those of the innermost statement that writes, which may `have_changed`; none if there is none.
fn say_for_writer(have_changed: bool) {
    let settings = said(|said| {
        let writer = said.writer()?;
        writer.is_behind |= have_changed;
        if writer.is_behind && writer.may_follow() {
            (writer.settings, writer.is_behind) = (current(writer.writes_at?), false);
        }
        Some(writer.settings.clone())
    });
    say(settings.unwrap_or_default());
}

/// The current subtransaction is rolled back, with its messages and statements.
pub(crate) fn part_rolled_back() {
    let level = xact::nest_level();
    SAID.with_borrow_mut(|said| {
        said.running.retain(|one| one.level < level);
        // The server takes its settings back only after this.
        if let Some(writer) = said.writer() {
            writer.is_behind = true;
        }
        if said.any {
            said.last = None;
        }
    });
}

/// Those of a statement at this nest level.
fn current(level: i32) -> Vec<Setting> {
    // SAFETY: the server's settings.
    compat::settings().into_iter().filter_map(|one| unsafe { custom(one, level) }).collect()
}

/// Says them, unless they hold already.
fn say(now: Vec<Setting>) {
    if said(|said| said.last.as_ref() != Some(&now)) {
        LogRecord::Ddl(&settings::encode(&now)).write();
        said(|said| (said.any, said.last) = (true, Some(now)));
    }
}

/// A custom setting of this session, as it is when the functions that run above this nest level have returned. What the
/// server's files say is each node's own.
///
/// # Safety
/// It is one of the server's.
unsafe fn custom(setting: *const pg_sys::config_generic, level: i32) -> Option<Setting> {
    use pg_sys::GucSource::{PGC_S_DEFAULT, PGC_S_GLOBAL};
    // SAFETY: the caller's promise; a placeholder's values are NULL or C strings, which are copied at once.
    unsafe {
        if !placeholders::is_one(setting) {
            return None;
        }
        let name = (*setting).name;
        let (mut source, mut value) =
            ((*setting).source, pg_sys::GetConfigOption(name, true, false));
        let mut earlier = (*setting).stack;
        while let Some(entry) = earlier.as_ref().filter(|entry| entry.nest_level > level) {
            if entry.state == pg_sys::GucStackState::GUC_SAVE {
                (source, value) = (entry.source, entry.prior.val.stringval.cast_const());
            }
            earlier = entry.prev;
        }
        let name = bytes(name);
        // After RESET it is there, and empty.
        let travels = (source == PGC_S_DEFAULT || source >= PGC_S_GLOBAL) && name.contains(&b'.');
        travels.then(|| Setting { name, value: bytes(value) })
    }
}
