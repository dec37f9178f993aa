//! Calls of the server's functions that take advisory locks are exchanged for these when they are planned.

use crate::hook::advisory;
use crate::locks::advisory::{Ours, how, require_right};
use mtm_node::advisory::Key;
use pgrx::prelude::*;

const fn of_bigint(key: i64) -> Key {
    let key = key.cast_unsigned();
    Key { high: (key >> 32) as u32, low: key as u32, pair: false }
}

const fn of_pair(high: i32, low: i32) -> Key {
    Key { high: high.cast_unsigned(), low: low.cast_unsigned(), pair: true }
}

fn take(ours: Ours, key: Key, bits: i32) -> bool {
    require_right(ours, bits);
    let (mode, span) = how(bits);
    if span == crate::locks::advisory::Span::Session {
        crate::transaction::single_statement::not_again();
    }
    advisory::lock(key, mode, span, matches!(ours, Ours::Lock | Ours::LockPair))
}

#[pg_extern]
fn advisory_lock(key: i64, bits: i32) {
    take(Ours::Lock, of_bigint(key), bits);
}

#[pg_extern(name = "advisory_lock")]
fn advisory_lock_pair(high: i32, low: i32, bits: i32) {
    take(Ours::LockPair, of_pair(high, low), bits);
}

#[pg_extern]
fn try_advisory_lock(key: i64, bits: i32) -> bool {
    take(Ours::Try, of_bigint(key), bits)
}

#[pg_extern(name = "try_advisory_lock")]
fn try_advisory_lock_pair(high: i32, low: i32, bits: i32) -> bool {
    take(Ours::TryPair, of_pair(high, low), bits)
}
