//! Row locks that queries take: SELECT ... FOR UPDATE and its weaker kinds.
//!
//! They are part of what a writing transaction's members agree to, as if it had changed the rows. So
//! each is written into the log when it is taken, in the (sub)transaction that takes it: what rolls
//! the lock back takes the message along. A transaction that writes nothing else is never announced,
//! and nobody hears of its locks.

use crate::locks::shared_rows::{is_shared, strength};
use crate::locks::{row_wait, second_look};
use crate::pg::{compat, next_hook, session, xact};
use crate::transaction::{group_record, lock_record, statement_hooks, writes_past_cluster};
use core::ffi::{CStr, c_int, c_void};
use core::sync::atomic::{AtomicPtr, Ordering};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag};

static mut PREVIOUS: pg_sys::ExecutorStart_hook_type = None;

type Execute = unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot;

/// The server's own function for nodes that lock rows.
static LOCK_ROWS: AtomicPtr<c_void> = AtomicPtr::new(core::ptr::null_mut());

/// Installs the hook. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
    }
}

/// A plain frame, so that errors of the server pass through it as they are.
unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        next_hook::start(PREVIOUS, desc, flags);
        let only_explains = flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int != 0;
        if !(*(*desc).plannedstmt).rowMarks.is_null() && !only_explains {
            watch(desc);
        }
        if !(*(*desc).plannedstmt).resultRelations.is_null() && !only_explains {
            check_rights((*desc).plannedstmt);
            crate::ddl::note_query_in_rewrites((*desc).plannedstmt);
            group_record::note_query((*desc).plannedstmt);
        }
        let plan = &*(*desc).plannedstmt;
        if !(plan.resultRelations.is_null() && plan.rowMarks.is_null() || only_explains) {
            ask_first(desc);
        }
    }
}

/// Before a query writes rows past the cluster. The commit would refuse it, too, but later.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check_rights(plan: *const pg_sys::PlannedStmt) {
    if !writes_past_cluster::is_past() {
        return;
    }
    // SAFETY: a plan that is about to run; cache look-ups of its relations.
    let writes = unsafe {
        crate::pg::parse::written_relations(plan).any(|table| {
            // Only REFRESH writes to a view, as its owner, and for that the session's right was asked.
            pg_sys::get_rel_relkind(table) as u8 != pg_sys::RELKIND_MATVIEW
                && writes_past_cluster::leads_to_replicated_rows(table)
        })
    };
    if writes {
        writes_past_cluster::writes();
    }
}

/// Before a query changes or locks rows, other nodes are asked for them.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn ask_first(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: a query that is about to run.
    unsafe { row_wait::watch(desc) }
}

/// Lets the nodes that lock rows of a query pass [`lock_rows`].
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn watch(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: a query that is about to run.
    unsafe {
        if writes_past_cluster::is_past() && locks_shared_rows((*desc).estate) {
            writes_past_cluster::locks(statement_hooks::transaction());
        }
        if notes_locks() && !checks_foreign_key(desc) {
            visit((*desc).planstate, core::ptr::null_mut());
        }
        second_look::watch_copies((*desc).planstate, watch_copy);
    }
}

fn notes_locks() -> bool {
    session::replicates() && session::writes(Protocol::SECOND)
}

/// The copy for a [`second_look`] notes its locks and asks for them, as the query does.
///
/// # Safety
/// It is about to run.
unsafe fn watch_copy(copy: *mut pg_sys::PlanState) {
    // SAFETY: the caller's promise.
    unsafe {
        if notes_locks() {
            visit(copy, core::ptr::null_mut());
        }
        row_wait::watch_copy(copy);
        second_look::watch_copies(copy, watch_copy);
    }
}

/// # Safety
/// The state of a query with row marks, which is about to run.
unsafe fn locks_shared_rows(state: *const pg_sys::EState) -> bool {
    // SAFETY: the caller's promise: it has a mark, or null, for each of its relations.
    unsafe {
        let marks =
            (0..(*state).es_range_table_size as usize).map(|at| *(*state).es_rowmarks.add(at));
        marks
            .filter_map(|mark| mark.as_ref())
            .any(|mark| strength(mark.markType).is_some() && is_shared(mark.relation))
    }
}

/// Whether the server runs this query for a foreign key: peers look after those by themselves.
unsafe fn checks_foreign_key(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: a C string or null. Only such queries run in this context, and what triggers do in it.
    unsafe {
        let text = (*desc).sourceText;
        pg_sys::InNoForceRLSOperation() && !text.is_null() && {
            let (text, lock) = (CStr::from_ptr(text).to_bytes(), b" FOR KEY SHARE OF x");
            text.starts_with(b"SELECT 1 FROM ") && text.windows(lock.len()).any(|part| part == lock)
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::PlanState, context: *mut c_void) -> bool {
    // SAFETY: a node of a plan that is about to run. On its first call the server takes from this
    // field what it calls from then on.
    unsafe {
        if node.is_null() {
            return false;
        }
        if (*node).type_ == NodeTag::T_LockRowsState
            && let Some(real) = (*node).ExecProcNodeReal
            && real as usize != lock_rows as *const () as usize
        {
            LOCK_ROWS.store(real as *mut c_void, Ordering::Relaxed);
            (*node).ExecProcNodeReal = Some(lock_rows);
        }
        compat::walk_plan_state(node, visit, context)
    }
}

/// Locks the next row. A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn lock_rows(node: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `visit` has stored the function before it put this one in its place.
    unsafe {
        let real: Execute = core::mem::transmute(LOCK_ROWS.load(Ordering::Relaxed));
        let slot = real(node);
        if !slot.is_null() {
            note(node.cast());
        }
        slot
    }
}

/// Writes down which rows the node has just locked.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn note(node: *mut pg_sys::LockRowsState) {
    // SAFETY: right after the node has returned a row: what it has locked for that is still in the
    // slots that it keeps for each table.
    unsafe {
        row_wait::keep_row((*node).ps.lefttree);
        let marks = (*node).lr_arowMarks;
        for i in 0..pg_sys::list_length(marks) as usize {
            let mark = (*(*marks).elements.add(i)).ptr_value.cast::<pg_sys::ExecAuxRowMark>();
            let mark = (*mark).rowmark;
            let Some(strength) = strength((*mark).markType) else { continue };
            if !(*mark).ermActive || !is_shared((*mark).relation) {
                continue;
            }
            let slot = pg_sys::EvalPlanQualSlot(
                &raw mut (*node).lr_epqstate,
                (*mark).relation,
                (*mark).rti,
            );
            if !slot.is_null() && u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
                // By this lock a refusal knows whose values it may show. A cursor's own would end with the cursor's failure.
                let (table, owner) =
                    ((*(*mark).relation).rd_id, pg_sys::CurTransactionResourceOwner);
                xact::lock_again(table, pg_sys::RowShareLock, owner);
                lock_record::write(strength, (*mark).relation, slot);
            }
        }
    }
}
