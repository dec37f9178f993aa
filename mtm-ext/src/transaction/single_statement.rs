//! A client's statement that is a transaction of its own, kept so that it can be executed again (specs/adr/0314).

use super::{held_cursors, log_messages};
use crate::guc;
use crate::locks::advisory;
use crate::pg::held_answer::{self, Held};
use crate::pg::parse::{bytes, elements};
use crate::pg::{compat, pipe, session, unguarded, xact};
use core::cell::Cell;
use core::ffi::{CStr, c_char, c_int};
use core::ptr;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// All that the client has said of a statement. It lives in its `memory`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Statement {
    pub(super) memory: pg_sys::MemoryContext,
    pub(super) text: *const c_char,
    pub(super) parameters: pg_sys::ParamListInfo,
    /// The types of the columns that it returns, and how the client wants each.
    pub(super) types: *mut Oid,
    pub(super) formats: *mut i16,
    pub(super) columns: usize,
}

#[derive(Clone, Copy)]
enum State {
    /// No statement of the client has run in this transaction.
    Empty,
    Kept(Statement),
    /// The transaction is more than one statement, or has done what no rollback takes back.
    Once,
}

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Empty) };
    /// The transaction has prepared a built-in function that writes.
    static CALLS_WRITER: Cell<bool> = const { Cell::new(false) };
    /// The session had a cursor WITH HOLD when the statement that is kept began.
    static HAD_CURSORS: Cell<bool> = const { Cell::new(false) };
    /// Where the next one is kept; null until one is.
    static MEMORY: Cell<pg_sys::MemoryContext> = const { Cell::new(ptr::null_mut()) };
}

/// A query or a utility statement is about to run, the client's or one within that.
///
/// # Safety
/// Within the server's hook, with its argument.
pub(super) unsafe fn runs(plan: *const pg_sys::PlannedStmt) {
    // SAFETY: the caller's promise; the server's variables, and the portal that it is running.
    unsafe {
        let is_utility = (*plan).commandType == pg_sys::CmdType::CMD_UTILITY;
        if is_utility {
            held_cursors::note((*plan).utilityStmt);
        }
        match STATE.get() {
            State::Once => {}
            // The ROLLBACK of a block that has failed. Nobody is told of another end.
            _ if pg_sys::IsAbortedTransactionBlockState() => {}
            _ if is_utility && lasts((*plan).utilityStmt) => not_again(),
            // Another one before the same Sync.
            State::Kept(_) if held_answer::held() != Held::Rows && is_clients() => not_again(),
            State::Kept(_) => {}
            State::Empty if !is_clients() => {}
            State::Empty if may_be_repeated(plan) => {
                STATE.set(State::Kept(copy(&*pg_sys::ActivePortal)));
                HAD_CURSORS.set(held_cursors::any());
                held_answer::hold();
            }
            State::Empty => STATE.set(State::Once),
        }
    }
}

/// Whether a utility statement ends transactions, talks to somebody outside, or does to its session what no rollback takes
/// back.
///
/// # Safety
/// A tree of the parser.
unsafe fn lasts(statement: *const pg_sys::Node) -> bool {
    use NodeTag::{
        T_ClosePortalStmt, T_CopyStmt, T_DeallocateStmt, T_DeclareCursorStmt, T_FetchStmt,
        T_PrepareStmt, T_TransactionStmt,
    };
    // SAFETY: the caller's promise.
    let tag = unsafe { (*statement).type_ };
    matches!(
        tag,
        T_TransactionStmt
            | T_CopyStmt
            | T_DeclareCursorStmt
            | T_FetchStmt
            | T_ClosePortalStmt
            | T_PrepareStmt
            | T_DeallocateStmt
    )
}

/// Whether the portal that runs is the client's, and not a cursor of a function.
fn is_clients() -> bool {
    // SAFETY: variables of this process: null, or what lives as long as the client's message.
    unsafe {
        let (portal, text) = (pg_sys::ActivePortal, pg_sys::debug_query_string);
        !portal.is_null()
            && !text.is_null()
            && ((*portal).sourceText == text
                || CStr::from_ptr((*portal).sourceText) == CStr::from_ptr(text))
    }
}

/// # Safety
/// The first plan of a client's statement.
unsafe fn may_be_repeated(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; variables of this process.
    unsafe {
        let plan = &*plan;
        let may_write = match plan.commandType {
            // The planner notes all functions that are not built in.
            pg_sys::CmdType::CMD_SELECT => {
                plan.hasModifyingCTE || !plan.invalItems.is_null() || CALLS_WRITER.get()
            }
            _ => true,
        };
        may_write
            && guc::STATEMENT_RETRIES.get() > 0
            && pg_sys::whereToSendOutput == pg_sys::CommandDest::DestRemote
            // Those of pg_cron send answers so, but have no messages, and run several statements in one transaction.
            && !crate::pg::proc::is_background_worker()
            && !unguarded::IsTransactionBlock()
            // A cursor of a function with its owner's rights, which has the client's text.
            && !pg_sys::InLocalUserIdChange()
            && xact::full_xid().is_none()
            && session::replicates()
            && has_own_text(&*pg_sys::ActivePortal)
    }
}

/// A driver can bind what PREPARE has made. The text of that is all that stood around the PREPARE.
///
/// # Safety
/// A portal that runs.
unsafe fn has_own_text(portal: &pg_sys::PortalData) -> bool {
    let name = portal.prepStmtName;
    // SAFETY: the caller's promise: a C string; null if there is no such statement any more.
    name.is_null()
        || unsafe { pg_sys::FetchPreparedStatement(name, false).as_ref() }
            .is_some_and(|statement| !statement.from_sql)
}

/// # Safety
/// A portal that runs.
unsafe fn copy(portal: &pg_sys::PortalData) -> Statement {
    // SAFETY: the caller's promise: one that returns rows has a format for each column, unless all are text. The abort of
    // the transaction switches the context back after an error.
    unsafe {
        if MEMORY.get().is_null() {
            let (name, block) = (c"multimaster statement".as_ptr(), 8 * 1024);
            MEMORY.set(pg_sys::AllocSetContextCreateInternal(
                pg_sys::TopMemoryContext,
                name,
                0,
                block,
                block,
            ));
        }
        let before = pg_sys::MemoryContextSwitchTo(MEMORY.get());
        let attributes =
            if portal.tupDesc.is_null() { &[] } else { compat::attributes(portal.tupDesc) };
        let columns = attributes.len();
        let kept = Statement {
            memory: MEMORY.get(),
            text: pg_sys::pstrdup(portal.sourceText),
            parameters: pg_sys::copyParamList(portal.portalParams),
            types: pg_sys::palloc(columns * size_of::<Oid>()).cast(),
            formats: pg_sys::palloc0(columns * size_of::<i16>()).cast(),
            columns,
        };
        for (at, attribute) in attributes.iter().enumerate() {
            kept.types.add(at).write(attribute.atttypid);
        }
        if !portal.formats.is_null() {
            kept.formats.copy_from_nonoverlapping(portal.formats, columns);
        }
        pg_sys::MemoryContextSwitchTo(before);
        kept
    }
}

/// The transaction does something that must not be done twice.
pub fn not_again() {
    if let State::Kept(statement) = STATE.replace(State::Once) {
        held_answer::let_go();
        // SAFETY: our own context, of which nothing is in use.
        unsafe { pg_sys::MemoryContextReset(statement.memory) }
    }
}

/// A function is about to be called.
pub(crate) fn calls(function: Oid) {
    /// The server's functions that read what the first execution has left in the session, use something up, or act
    /// outside of the transaction.
    const ONCE: [u32; 10] = [
        pg_sys::F_CURRVAL,
        pg_sys::F_LASTVAL,
        pg_sys::F_PG_LOGICAL_SLOT_GET_CHANGES,
        pg_sys::F_PG_LOGICAL_SLOT_GET_BINARY_CHANGES,
        pg_sys::F_PG_REPLICATION_SLOT_ADVANCE,
        pg_sys::F_PG_CREATE_PHYSICAL_REPLICATION_SLOT,
        pg_sys::F_PG_CREATE_LOGICAL_REPLICATION_SLOT,
        pg_sys::F_PG_DROP_REPLICATION_SLOT,
        pg_sys::F_PG_CANCEL_BACKEND,
        pg_sys::F_PG_TERMINATE_BACKEND,
    ];
    if matches!(STATE.get(), State::Once) || xact::is_applying() {
        return;
    }
    let lasts = match function.to_u32() {
        number @ ..pg_sys::FirstNormalObjectId => {
            ONCE.contains(&number)
                || log_messages::is_writer(function)
                || advisory::is_for_session(number)
        }
        _ => may_act_outside(function),
    };
    if lasts || may_move_cursor(function) {
        not_again();
    }
}

/// One WITH HOLD stays where a function has left it, and no hook tells of that.
fn may_move_cursor(function: Oid) -> bool {
    // The handler of DO comes with initdb.
    let number = function.to_u32();
    (number >= pg_sys::FirstUnpinnedObjectId || number == pg_sys::F_CURSOR_TO_XML)
        && match STATE.get() {
            State::Kept(_) => HAD_CURSORS.get(),
            _ => held_cursors::any(),
        }
}

/// It is a built-in one that writes.
pub(crate) fn calls_writer() {
    CALLS_WRITER.set(true);
}

/// The server looks a function up. Of calls of triggers and of DO it says nothing else.
pub(crate) fn looks_up(function: Oid) {
    if !matches!(STATE.get(), State::Kept(_)) {
        return;
    }
    // SAFETY: cache look-ups of a function that the server has found; the name is a copy.
    let is_unreported = unsafe {
        match pg_sys::get_func_rettype(function) {
            pg_sys::TRIGGEROID | pg_sys::EVENT_TRIGGEROID => true,
            pg_sys::VOIDOID => bytes(pg_sys::get_func_name(function)).ends_with(b"_inline_handler"),
            _ => false,
        }
    };
    if is_unreported {
        calls(function);
    }
}

/// Whether a function may do what no rollback takes back, as `dblink_exec()`: its language lets it, and it does not say
/// that it has no such effects.
fn may_act_outside(function: Oid) -> bool {
    use pg_sys::SysCacheIdentifier::{LANGOID, PROCOID};
    /// Ours in the place of the server's; `setval` and those for advisory locks say themselves when they must not be repeated.
    const HARMLESS: [&CStr; 5] =
        [c"setval", c"sequence_last_value", c"notify", c"advisory_lock", c"try_advisory_lock"];
    // SAFETY: cache look-ups inside a transaction; each row is read before it is given back.
    unsafe {
        let row = pg_sys::SearchSysCache1(PROCOID as c_int, function.into());
        if row.is_null() {
            return false;
        }
        let form = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        let is_trusted = || {
            let language = pg_sys::SearchSysCache1(LANGOID as c_int, form.prolang.into());
            let mut is_null = false;
            !language.is_null() && {
                let trusted = pg_sys::SysCacheGetAttr(
                    LANGOID as c_int,
                    language,
                    compat::server::LANPLTRUSTED,
                    &raw mut is_null,
                );
                pg_sys::ReleaseSysCache(language);
                trusted.value() != 0
            }
        };
        let is_harmless = || {
            HARMLESS.contains(&CStr::from_ptr(form.proname.data.as_ptr()))
                && form.pronamespace == pg_sys::get_namespace_oid(c"mtm".as_ptr(), true)
        };
        let may = form.provolatile as u8 == pg_sys::PROVOLATILE_VOLATILE
            && form.proparallel as u8 != pg_sys::PROPARALLEL_SAFE
            && !is_trusted()
            && !is_harmless();
        pg_sys::ReleaseSysCache(row);
        may
    }
}

/// At a commit: whether the transaction is such a statement, of which its client has seen nothing.
pub(super) fn is_kept() -> bool {
    matches!(STATE.get(), State::Kept(_))
        && held_answer::held() != Held::Nothing
        && !is_within_statement()
}

/// Whether this plan is all of such a statement, and the commit comes next.
///
/// # Safety
/// A plan that is about to run.
pub(super) unsafe fn is_all(plan: *const pg_sys::PlannedStmt) -> bool {
    if !matches!(STATE.get(), State::Kept(_)) || held_answer::held() != Held::Rows || !is_clients()
    {
        return false;
    }
    // SAFETY: the client's portal, which runs. Only that of the simple protocol is hidden from `pg_cursors`.
    unsafe {
        let portal = &*pg_sys::ActivePortal;
        elements::<pg_sys::PlannedStmt>(portal.stmts) == [plan.cast_mut()]
            && (!portal.visible || pipe::is_sync_next())
    }
}

/// Whether the transaction ends while its statement goes on, as a procedure does.
fn is_within_statement() -> bool {
    // SAFETY: a variable of this process.
    unsafe { !pg_sys::ActivePortal.is_null() }
}

/// That statement, which lives from now on until the server reads the client's next message.
pub(super) fn take() -> Option<Statement> {
    let State::Kept(statement) = STATE.replace(State::Once) else { return None };
    MEMORY.set(ptr::null_mut());
    // SAFETY: our own context, and that of the message.
    unsafe { pg_sys::MemoryContextSetParent(statement.memory, pg_sys::MessageContext) };
    Some(statement)
}

/// The transaction has ended.
pub(super) fn ended() {
    CALLS_WRITER.set(false);
    not_again();
    if !is_within_statement() {
        STATE.set(State::Empty);
    }
}
