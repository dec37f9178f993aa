//! Foreign-data wrappers commit after the cluster's decision.
//!
//! Foreign-data wrappers commit on other servers when they are told that a transaction is about to
//! commit here. In a cluster that is too early: the members may still refuse it. So they are told by
//! us, after the decision; what fails there then is a WARNING, for the transaction is committed.
//!
//! PostgreSQL keeps the callbacks of all libraries in a list. A wrapper registers its own when it
//! first connects, so the list is looked at after statements that can have made it do so.

use crate::pg::bgworker::{self, Caught};
use crate::pg::parse::elements;
use crate::pg::spi::Spi;
use crate::pg::{compat, next_hook, sqlrun};
use core::cell::{Cell, RefCell};
use core::ffi::{CStr, c_int, c_void};
use core::panic::AssertUnwindSafe;
use core::ptr;
use core::sync::atomic::{AtomicBool, Ordering};
use mtm_core::Gid;
use pgrx::pg_sys::{self, NodeTag, XactEvent};

type Callback = unsafe extern "C-unwind" fn(XactEvent::Type, *mut c_void);

/// `XactCallbackItem` of the server's `xact.c`.
#[repr(C)]
struct Item {
    next: *mut Self,
    callback: Callback,
    arg: *mut c_void,
}

/// A wrapper's callback, which is ours to call. Lives as long as the process.
struct Deferred {
    callback: Callback,
    arg: *mut c_void,
    /// It did not come to an end of its commits: it is to roll back what is left.
    failed: Cell<bool>,
    next: *const Self,
}

thread_local! {
    static FIRST: Cell<*const Deferred> = const { Cell::new(ptr::null()) };
    /// Callbacks that belong to no wrapper.
    static OTHERS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

static mut PREVIOUS_END: pg_sys::ExecutorEnd_hook_type = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS_END = pg_sys::ExecutorEnd_hook;
        pg_sys::ExecutorEnd_hook = Some(end);
        PREVIOUS_UTILITY = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
    }
}

/// A plain frame, so that errors of the server pass through it as they are.
unsafe extern "C-unwind" fn end(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe {
        let foreign = has_foreign_tables((*desc).estate);
        if foreign {
            note_writes((*desc).estate);
        }
        next_hook::end(PREVIOUS_END, desc);
        if foreign {
            take_over();
        }
    }
}

/// Not every wrapper takes its writes back.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn note_writes(estate: *const pg_sys::EState) {
    // SAFETY: the state of a query that has run; these lists hold the tables that it has written to.
    let writes = unsafe {
        [(*estate).es_opened_result_relations, (*estate).es_tuple_routing_result_relations]
            .into_iter()
            .flat_map(|tables| elements::<pg_sys::ResultRelInfo>(tables))
            .any(|table| !(*table).ri_FdwRoutine.is_null())
    };
    if writes {
        super::single_statement::not_again();
    }
}

/// Whether a query read or wrote foreign tables, or partitions that may be such.
unsafe fn has_foreign_tables(estate: *const pg_sys::EState) -> bool {
    // SAFETY: the state of a query that has run; its lists hold what they are said to.
    unsafe {
        if estate.is_null() {
            return false;
        }
        let tables = (*estate).es_range_table;
        let n = if tables.is_null() { 0 } else { (*tables).length as usize };
        let kind =
            |i| (*(*(*tables).elements.add(i)).ptr_value.cast::<pg_sys::RangeTblEntry>()).relkind;
        !(*estate).es_tuple_routing_result_relations.is_null()
            || (0..n).any(|i| kind(i) as u8 == pg_sys::RELKIND_FOREIGN_TABLE)
    }
}

next_hook::utility_hook!(utility, run_utility);

/// A plain frame, as [`end`].
unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments.
    unsafe {
        // These write into foreign tables without a query.
        let tag = (*(*call.pstmt).utilityStmt).type_;
        let writes = matches!(tag, NodeTag::T_CopyStmt | NodeTag::T_TruncateStmt);
        next_hook::utility(PREVIOUS_UTILITY, call);
        if writes {
            take_over();
        }
    }
}

/// Puts ours in the place of wrappers' callbacks that are not ours to call yet.
#[pgrx::pg_guard]
extern "C-unwind" fn take_over() {
    let mut names = None;
    // SAFETY: the list and its items live as long as the process; only this process uses them, and
    // it is not calling them now: no statement ends within a callback of ours.
    unsafe {
        let mut at = callbacks();
        while let Some(item) = at.as_mut() {
            at = item.next;
            let address = item.callback as usize;
            let known = address == in_its_place as *const () as usize
                || OTHERS.with_borrow(|others| others.contains(&address));
            if known {
                continue;
            }
            let names = names.get_or_insert_with(wrappers);
            if !names.contains(&library(address)) {
                OTHERS.with_borrow_mut(|others| others.push(address));
                continue;
            }
            let deferred = Deferred {
                callback: item.callback,
                arg: item.arg,
                failed: Cell::new(false),
                next: FIRST.get(),
            };
            let deferred = Box::into_raw(Box::new(deferred));
            FIRST.set(deferred);
            (item.callback, item.arg) = (in_its_place, deferred.cast());
        }
    }
}

/// The list of callbacks; null if it cannot be found.
///
/// # Safety
/// In a process of the server.
unsafe fn callbacks() -> *mut Item {
    // SAFETY: the server allocates an item in this context, which gives the chunk that came back
    // last to the next who wants one of that size. Whether it did so is looked at: the chunk is part
    // of the context in any case.
    unsafe {
        let chunk = pg_sys::MemoryContextAlloc(pg_sys::TopMemoryContext, size_of::<Item>());
        let name = chunk; // nobody else registers this function with this argument
        pg_sys::pfree(chunk);
        pg_sys::RegisterXactCallback(Some(nothing), name);
        let item = chunk.cast::<Item>();
        let found =
            (*item).callback as usize == nothing as *const () as usize && (*item).arg == name;
        let next = if found { (*item).next } else { ptr::null_mut() };
        pg_sys::UnregisterXactCallback(Some(nothing), name);
        next
    }
}

unsafe extern "C-unwind" fn nothing(_event: XactEvent::Type, _arg: *mut c_void) {}

/// The library that has this function, without its folder and ending.
fn library(address: usize) -> String {
    let mut info = libc::Dl_info {
        dli_fname: ptr::null(),
        dli_fbase: ptr::null_mut(),
        dli_sname: ptr::null(),
        dli_saddr: ptr::null_mut(),
    };
    // SAFETY: it writes to `info`, with a C string that lives as long as the library.
    unsafe {
        if libc::dladdr(address as *const c_void, &raw mut info) == 0 || info.dli_fname.is_null() {
            return String::new();
        }
        stem(&CStr::from_ptr(info.dli_fname).to_string_lossy())
    }
}

fn stem(path: &str) -> String {
    let name = path.rsplit('/').next().unwrap_or_default();
    name.strip_suffix(".so").unwrap_or(name).to_owned()
}

/// The libraries of this database's foreign-data wrappers.
fn wrappers() -> Vec<String> {
    let mut names = Vec::new();
    let query = "SELECT p.probin FROM pg_catalog.pg_foreign_data_wrapper w \
                 JOIN pg_catalog.pg_proc p ON p.oid = w.fdwhandler WHERE p.probin IS NOT NULL";
    sqlrun::as_own(|| {
        sqlrun::with_snapshot(|| {
            let found = Spi::connect(|client| {
                for row in client.select(query, None, &[])? {
                    names.extend(row.get::<String>(1)?.map(|path| stem(&path)));
                }
                Ok::<_, pgrx::spi::Error>(())
            });
            if let Err(error) = found {
                pgrx::error!("could not read the foreign-data wrappers: {error}");
            }
        });
    });
    names
}

/// Called by the server instead of a wrapper's callback. A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn in_its_place(event: XactEvent::Type, arg: *mut c_void) {
    // SAFETY: registered with this argument.
    unsafe {
        let deferred = &*arg.cast::<Deferred>();
        let event = match event {
            XactEvent::XACT_EVENT_PRE_COMMIT => return, // see `commit`
            XactEvent::XACT_EVENT_COMMIT if deferred.failed.replace(false) => {
                XactEvent::XACT_EVENT_ABORT
            }
            event => event,
        };
        (deferred.callback)(event, deferred.arg);
    }
}

/// Commits on other servers what has no part in the cluster's transactions. Errors are the user's.
///
/// # Safety
/// Within the server's PRE_COMMIT callback, in plain frames.
pub unsafe fn commit() {
    let mut at = FIRST.get();
    // SAFETY: the list lives as long as the process.
    while let Some(deferred) = unsafe { at.as_ref() } {
        at = deferred.next;
        // SAFETY: the caller's promise.
        unsafe { (deferred.callback)(XactEvent::XACT_EVENT_PRE_COMMIT, deferred.arg) }
    }
}

/// How often a wrapper is asked to go on after an error. `postgres_fdw` fails twice for each
/// connection that is lost.
const TRIES: usize = 64;

/// Whether this process has written on other servers.
pub fn is_used() -> bool {
    !FIRST.get().is_null()
}

/// Commits on other servers what belongs to a transaction whose commit is decided. Within the
/// server's PRE_COMMIT callback, with interrupts held.
pub fn commit_decided(gid: Gid) {
    let mut at = FIRST.get();
    if at.is_null() {
        return;
    }
    let mut failures = Vec::new();
    let mut shield = Shield::raise();
    // SAFETY: the list lives as long as the process.
    while let Some(deferred) = unsafe { at.as_ref() } {
        at = deferred.next;
        let mut tries = 0;
        while let Err(caught) = try_commit(deferred) {
            shield.is_canceled |= caught.sqlstate == *b"57014";
            failures.push(caught.message);
            tries += 1;
            if tries == TRIES {
                deferred.failed.set(true);
                break;
            }
        }
    }
    shield.lower();
    failures.dedup();
    if !failures.is_empty() {
        crate::pg::encoding::warn_without_error(
            pgrx::PgSqlErrorCode::ERRCODE_FDW_ERROR,
            &format!("could not commit on a foreign server: {}", failures.join("; ")),
            &format!("Transaction {gid} is committed here and on all other nodes."),
        );
    }
}

/// In a subtransaction, so that what a failed callback leaves open in this process is closed.
fn try_commit(deferred: &Deferred) -> Result<(), Caught> {
    // SAFETY: the transaction is in progress: the server calls such callbacks before it ends. The
    // subtransaction writes nothing. Interrupts are held but for the callback, which a user must be
    // able to cancel; an ERROR forgets how often they were.
    unsafe {
        let held = pg_sys::InterruptHoldoffCount;
        crate::pg::xact::in_subtransaction(|| {
            let result = bgworker::catching(AssertUnwindSafe(|| {
                pg_sys::InterruptHoldoffCount = 0;
                crate::ffi::pg_guard_ffi_boundary(|| {
                    (deferred.callback)(XactEvent::XACT_EVENT_PRE_COMMIT, deferred.arg);
                });
            }));
            pg_sys::InterruptHoldoffCount = held;
            result
        })
    }
}

/// While a decided transaction is not committed here yet, nothing may end this process; and yet
/// somebody must be able to end the wait for another server. So a termination counts as a cancel
/// until the shield is lowered, and as what it is from then on. A client that has gone is noticed
/// then, too: nothing looks for it or writes to it before.
struct Shield {
    handler: pg_sys::pqsigfunc,
    /// `client_connection_check_interval`.
    interval: c_int,
    output: pg_sys::CommandDest::Type,
    /// The client had gone before.
    lost: bool,
    exit_on_error: bool,
    /// A cancel has come, too late for the transaction. It ends a procedure that would go on.
    is_canceled: bool,
}

static TERMINATED: AtomicBool = AtomicBool::new(false);

unsafe extern "C-unwind" fn cancel_only(signal: c_int) {
    TERMINATED.store(true, Ordering::Relaxed);
    // SAFETY: a signal handler, called from one.
    unsafe { pg_sys::StatementCancelHandler(signal) }
}

impl Shield {
    fn raise() -> Self {
        compat::stop_transaction_timeout();
        // SAFETY: a handler that does what handlers may do; flags of this process. A request from
        // before the decision came too late for this transaction.
        unsafe {
            let handler = compat::handle_signal(libc::SIGTERM, Some(cancel_only));
            let pending = &raw mut pg_sys::ProcDiePending;
            if pending.read_volatile() != 0 {
                pending.write_volatile(0);
                TERMINATED.store(true, Ordering::Relaxed);
            }
            let is_canceled = (&raw const pg_sys::QueryCancelPending).read_volatile() != 0;
            (&raw mut pg_sys::QueryCancelPending).write_volatile(0);
            Self {
                handler,
                is_canceled,
                interval: (&raw mut pg_sys::client_connection_check_interval).replace(0),
                output: (&raw mut pg_sys::whereToSendOutput).replace(pg_sys::CommandDest::DestNone),
                lost: (&raw mut pg_sys::ClientConnectionLost).replace(0) != 0,
                exit_on_error: (&raw mut pg_sys::ExitOnAnyError).replace(false),
            }
        }
    }

    fn lower(self) {
        // SAFETY: the handler that was there, and the signal that came meanwhile; interrupts are
        // held.
        unsafe {
            compat::handle_signal(libc::SIGTERM, self.handler);
            if self.is_canceled {
                (&raw mut pg_sys::QueryCancelPending).write_volatile(1);
            }
            crate::pg::proc::forget_late_cancel();
            pg_sys::client_connection_check_interval = self.interval;
            pg_sys::whereToSendOutput = self.output;
            pg_sys::ExitOnAnyError = self.exit_on_error;
            // The look at the client is what begins the time until the next one.
            (&raw mut pg_sys::CheckClientConnectionPending).write_volatile(1);
            (&raw mut pg_sys::ClientConnectionLost).write_volatile(self.lost.into());
            (&raw mut pg_sys::InterruptPending).write_volatile(1);
            if TERMINATED.swap(false, Ordering::Relaxed) {
                libc::raise(libc::SIGTERM);
            }
        }
    }
}
