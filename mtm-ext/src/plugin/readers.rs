//! Who may read what of the log.
//!
//! A peer goes on where its slot stands, and cannot tell if that is too far: so only its stream moves the slot, and none
//! is made in its place. The nodes' messages have statements and passwords in them, which one server shows to no role that
//! may only decode.

use super::{Context, Txn};
use crate::pg::callbacks::callbacks;
use crate::pg::{rights, sqlrun, walwake, xact};
use crate::report;
use crate::transaction::log_messages::is_reserved;
use core::cell::Cell;
use core::ffi::{CStr, c_char};
use pgrx::{PgSqlErrorCode, pg_sys};

type Decode = unsafe extern "C-unwind" fn(Context, *mut pg_sys::XLogRecordBuffer);

/// Each transaction has records of one of these kinds.
const KINDS: [u32; 2] = [pg_sys::RmgrIds::RM_XACT_ID, pg_sys::RmgrIds::RM_LOGICALMSG_ID];

/// What takes the place of a plugin's callbacks for messages: of whole transactions, and of streamed ones.
static FILTERS: [pg_sys::LogicalDecodeMessageCB; 2] = [Some(filter::<0>), Some(filter::<1>)];

thread_local! {
    /// What PostgreSQL does with these records.
    static CORE: Cell<[Option<Decode>; 2]> = const { Cell::new([None; 2]) };
    /// The plugin's own callbacks. A process reads one slot at a time.
    static FILTERED: [Cell<pg_sys::LogicalDecodeMessageCB>; 2] = const { [Cell::new(None), Cell::new(None)] };
}

/// Only in `_PG_init`: a slot is advanced without any plugin.
pub fn init() {
    // SAFETY: a table that has an element for every number; since version 15 it is written to when the server starts.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let [ends, messages] = KINDS.map(|kind| &mut (*table.add(kind as usize)).rm_decode);
        CORE.set([ends.replace(decode::<0>), messages.replace(decode::<1>)]);
    }
}

/// Our plugin is about to read a slot, which it has just made if it `is_new`: an ERROR if it may not.
pub(super) fn admit(is_new: bool) {
    if !is_superuser() {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be superuser to use the output plugin of multimaster",
            "",
            "",
        );
    }
    if is_new || !is_read_by_peer() {
        refuse_if_needed(is_new);
    }
}

/// Also between transactions. The setting stays on while a function runs as its table's owner, as in autovacuum.
fn is_superuser() -> bool {
    rights::User::current().role() == rights::outer_role()
        && sqlrun::setting(c"is_superuser") == "on"
}

/// And not by `pg_recvlogical`, or by a query, which a walsender executes too.
fn is_read_by_peer() -> bool {
    // SAFETY: variables of this process.
    xact::is_application(xact::READER)
        && unsafe { pg_sys::am_walsender && pg_sys::ActivePortal.is_null() }
}

/// An ERROR if the slot of this process has the name of one from which a node is to go on.
fn refuse_if_needed(is_new: bool) {
    let Some(node) = walwake::slot_is_for().filter(|node| (callbacks().keeps_log_for)(*node))
    else {
        return;
    };
    let (what, hint) = match is_new {
        true => ("create", format!("Replace it with \"mtmctl join --replace {node}\".")),
        false => ("advance", format!("Start it, or take it out with mtm.drop_node({node}).")),
    };
    report::error(
        PgSqlErrorCode::ERRCODE_RESERVED_NAME,
        format!("cannot {what} the replication slot of node {node}"),
        "That node would miss transactions.",
        &hint,
    )
}

/// A plain frame: the server's errors pass through it as they are.
unsafe extern "C-unwind" fn decode<const KIND: usize>(
    ctx: Context,
    buffer: *mut pg_sys::XLogRecordBuffer,
) {
    // SAFETY: the server's arguments; a context has its slot, whose names end with a zero byte.
    unsafe {
        if (*ctx).fast_forward
            || CStr::from_ptr((*(*ctx).slot).data.plugin.data.as_ptr()) != c"multimaster"
        {
            watch(ctx);
        }
        if let Some(core) = CORE.get()[KIND] {
            core(ctx, buffer);
        }
    }
}

/// Before a record is decoded without our plugin.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn watch(ctx: Context) {
    refuse_if_needed(false);
    // SAFETY: the server's argument, whose callbacks it reads each time that it calls one.
    let callbacks = unsafe { &mut (*ctx).callbacks };
    let address = |callback: pg_sys::LogicalDecodeMessageCB| callback.map(|one| one as usize);
    for (at, place) in
        [&mut callbacks.message_cb, &mut callbacks.stream_message_cb].into_iter().enumerate()
    {
        if place.is_some() && address(*place) != address(FILTERS[at]) && !is_superuser() {
            FILTERED.with(|all| all[at].set(core::mem::replace(place, FILTERS[at])));
        }
    }
}

/// A plain frame, too.
unsafe extern "C-unwind" fn filter<const AT: usize>(
    ctx: Context,
    txn: Txn,
    lsn: pg_sys::XLogRecPtr,
    transactional: bool,
    prefix: *const c_char,
    size: usize,
    content: *const c_char,
) {
    // SAFETY: the server's arguments, for the callback that stood here.
    unsafe {
        if let Some(theirs) = FILTERED.with(|all| all[AT].get())
            && !is_reserved(CStr::from_ptr(prefix).to_bytes())
        {
            theirs(ctx, txn, lsn, transactional, prefix, size, content);
        }
    }
}
