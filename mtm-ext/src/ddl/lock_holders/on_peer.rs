//! The wait for lock holders on a peer, in a session of the changing node.

use super::table_names::{self, Locking, Place};
use crate::locks::table_wait;
use crate::pg::lockwait::{self, User};
use crate::pg::{proc, session, shmem, xact};
use pgrx::pg_sys::{self, Oid};
use std::ffi::CString;

/// So long NOWAIT waits all the same, in microseconds: what a client has just committed elsewhere ends here later.
const GRACE_US: u64 = 200_000;

/// Waits until everybody has gone who uses one of the tables now, in a way that the change excludes. Holds
/// nothing that others could wait for. Outside a transaction.
pub(crate) fn await_users(payload: &[u8]) {
    session::leave_last_connections();
    let (places, locking) = match table_names::decode(payload) {
        Ok(said) => said,
        Err(error) => pgrx::error!("malformed list of tables: {error}"),
    };
    xact::begin();
    let tables = known(&places);
    xact::commit();
    // A transaction of its own: looking up names leaves a snapshot.
    xact::begin();
    match locking {
        Some(locking) => close_gate(&tables, locking),
        None => tables.into_iter().for_each(|(table, mode)| lockwait::wait_for_users(table, mode)),
    }
    xact::commit();
}

/// Keeps later statements from the tables of a LOCK TABLE, and waits for the earlier ones. The gate comes first: a
/// query takes its locks and then looks for gates, so one of the two sees the other.
fn close_gate(tables: &[(Oid, i32)], Locking { locker, waits }: Locking) {
    let Some(&(first, mode)) = tables.first() else { return };
    let numbers: Vec<u32> = tables.iter().map(|(table, _)| table.to_u32()).collect();
    let (me, keeps_out) = (proc::my_procno() as usize, lockwait::conflicts_of(mode) as u16);
    shmem::row_locks(|locks| locks.close(me, locker, keeps_out, &numbers));
    let is_earlier = |user: User, table: Oid| {
        let Some((at, transaction)) = user.process() else { return true };
        let is_earlier = shmem::row_locks(|locks| {
            locks.is_earlier(at as usize, transaction, table.to_u32(), locker.gate)
        });
        // It may have come to the gate meanwhile.
        proc::wake(at);
        is_earlier
    };
    let mut users = Vec::new();
    for &(table, mode) in tables {
        users.extend(User::all_of(table, mode).into_iter().filter(|user| is_earlier(*user, table)));
    }
    let until = proc::now().plus_us(GRACE_US);
    for user in users {
        while !user.has_ended(waits) {
            if proc::now() >= until {
                table_wait::refuse(first);
            }
            proc::wait(None, Some(GRACE_US / 100));
            proc::check_interrupts();
        }
    }
}

/// The tables as they are known here. One that is not has no users.
fn known(places: &[Place]) -> Vec<(Oid, i32)> {
    let find = |place: &Place| {
        let (schema, name) = (CString::new(&*place.schema).ok()?, CString::new(&*place.name).ok()?);
        // SAFETY: catalog look-ups inside a transaction; 0 for what does not exist.
        let table = unsafe {
            let schema = pg_sys::get_namespace_oid(schema.as_ptr(), true);
            pg_sys::get_relname_relid(name.as_ptr(), schema)
        };
        (table != pg_sys::InvalidOid).then_some((table, i32::from(place.mode)))
    };
    places.iter().filter_map(find).collect()
}
