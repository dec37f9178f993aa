//! The output plugin: announced transactions leave the log while they are still in progress.
//!
//! The announcement is a non-transactional message. On it the plugin makes the reorder buffer
//! replay the transaction as if it had been prepared there; the decision travels between nodes
//! (specs/README.md). At the COMMIT record only a mark is sent, so that the peer knows up to where
//! it has everything, whoever's it is.
//!
//! The name of a transaction lives in the reorder buffer, beside the transaction: from its
//! announcement, or from the marker inside it when that is seen first at the end.
//!
//! A peer that recovers asks for mode `recovery`: see [`recovery`].
#![allow(unsafe_code, reason = "works on the server's own structures")]

pub mod aborted_subxacts;
mod announced;
mod commit_marks;
pub mod decode_loop;
mod group;
mod locks;
mod memory;
mod moves;
mod options;
pub mod parts;
pub mod readers;
mod recovery;
mod shared;
pub mod slot_limits;
mod state;
mod stream;
mod tried_rows;
mod unflushed;

use crate::ddl;
use crate::pg::callbacks::callbacks;
use crate::pg::{sqlrun, walwake};
use crate::rows::RowEncoder;
use crate::transaction::commit_record;
use announced::{begin_prepare, change, message, prepare, truncate};
use core::ffi::c_char;
use mtm_logrep::early::Early;
use pgrx::pg_sys;
pub(crate) use shared::Context;
use shared::{Txn, mark_commit};
use state::Plugin;

/// Name PostgreSQL looks for in an output plugin's library.
///
/// # Safety
/// Called by PostgreSQL with a callback table to be filled.
#[pgrx::pg_guard]
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn _PG_output_plugin_init(callbacks: *mut pg_sys::OutputPluginCallbacks) {
    // SAFETY: the caller's promise.
    let callbacks = unsafe { &mut *callbacks };
    callbacks.startup_cb = Some(startup);
    callbacks.begin_cb = Some(ignore_begin);
    callbacks.change_cb = Some(change);
    callbacks.truncate_cb = Some(truncate);
    callbacks.commit_cb = Some(commit);
    callbacks.message_cb = Some(message);
    callbacks.filter_by_origin_cb = Some(filter_by_origin);
    callbacks.shutdown_cb = Some(shutdown);
    callbacks.filter_prepare_cb = Some(filter_prepare);
    callbacks.begin_prepare_cb = Some(begin_prepare);
    callbacks.prepare_cb = Some(prepare);
    callbacks.commit_prepared_cb = Some(ignore_end);
    callbacks.rollback_prepared_cb = Some(ignore_rollback_prepared);
    stream::register(callbacks);
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn startup(
    ctx: Context,
    options: *mut pg_sys::OutputPluginOptions,
    is_init: bool,
) {
    readers::admit(is_init);
    // SAFETY: PostgreSQL's arguments; the box is freed in `shutdown`.
    unsafe {
        let wanted = options::read((*ctx).output_plugin_options);
        if let Some(peer) = walwake::streams_to().filter(|_| !is_init) {
            options::require_holder(&wanted, peer);
            (callbacks().require_admission)(peer);
            walwake::is_no_standby();
        }
        (*options).output_type = pg_sys::OutputPluginOutputType::OUTPUT_PLUGIN_BINARY_OUTPUT;
        // A slot that was copied from another one does not say so.
        (*ctx).twophase_opt_given = true;
        // ALTER TABLE with values that only this node knows ships the rewritten rows.
        (*options).receive_rewrites = true;
        let plugin = Plugin {
            encoder: RowEncoder::new((*ctx).context, ddl::is_local),
            current: None,
            said: Early::new(),
            buffer: Vec::with_capacity(1024),
            in_parts: sqlrun::setting_if_known(parts::ASKED).is_some(),
            marks: state::Marks::default(),
            streams: state::Streams::default(),
            group: state::Groups::default(),
            recovery: state::Recovery::new(wanted.hold),
        };
        if wanted.recovery {
            recovery::take_over(ctx);
        } else if !is_init {
            // A recovering peer must be woken for commit records; this one need not be.
            walwake::register_stream();
        }
        if !wanted.recovery {
            stream::bound_memory();
        }
        (*ctx).output_plugin_private = Box::into_raw(Box::new(plugin)).cast();
        if !wanted.recovery && !is_init {
            commit_marks::collect(ctx);
        }
        if !is_init {
            decode_loop::begin(ctx);
            aborted_subxacts::begin();
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn shutdown(ctx: Context) {
    decode_loop::end(ctx);
    // SAFETY: `startup` stored a leaked box there, freed once.
    unsafe {
        let plugin = (*ctx).output_plugin_private.cast::<Plugin>();
        if !plugin.is_null() {
            drop(Box::from_raw(plugin));
            (*ctx).output_plugin_private = core::ptr::null_mut();
        }
    }
}

/// Rows written for other nodes carry a mark of them; ends of transactions carry
/// `DoNotReplicateId`; what this node does itself carries nothing, or a user's replication origin.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn filter_by_origin(_ctx: Context, origin: pg_sys::RepOriginId) -> bool {
    commit_record::is_row_of_peer(origin)
}

/// PREPARE records say nothing new: peers' transactions are not ours to send, and users' were
/// announced before.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn filter_prepare(
    _ctx: Context,
    _xid: pg_sys::TransactionId,
    _gid: *const c_char,
) -> bool {
    true
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn ignore_begin(_ctx: Context, _txn: Txn) {}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn ignore_end(_ctx: Context, _txn: Txn, _lsn: pg_sys::XLogRecPtr) {}

/// A commit record of this node, or of a transaction that it applied.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn commit(ctx: Context, txn: Txn, _lsn: pg_sys::XLogRecPtr) {
    // SAFETY: within a callback, with its arguments.
    unsafe { mark_commit(ctx, txn) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn ignore_rollback_prepared(
    _ctx: Context,
    _txn: Txn,
    _end: pg_sys::XLogRecPtr,
    _time: pg_sys::TimestampTz,
) {
}
