//! TRUNCATE of another node's transaction.
//!
//! The server's own function would call the triggers of every table that it empties, also of those that it adds
//! by itself because they refer to the others: an unlogged table, or one that is each node's own. On the origin
//! they have run, and here they would run with the rights of whoever applies. They cannot be switched off for
//! sure, for the server may read a table's triggers anew at any moment. So the tables are emptied here, in the
//! same steps.

use pgrx::pg_sys::{self, Relation};

use crate::ddl;
use crate::pg::compat;
use crate::pg::parse::oids;
use crate::rows::function_rights;
use crate::rows::function_timeout::Work;
use crate::transaction::writes_past_cluster;

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `commands/sequence.h`: lets a sequence begin again.
    fn ResetSequence(sequence: pg_sys::Oid);
}

/// The lock that a table needs, and a sequence that begins again.
const LOCK: i32 = pg_sys::AccessExclusiveLock as i32;

/// Empties tables and whatever refers to them.
///
/// # Safety
/// Inside a transaction with an active snapshot. The tables are open and locked exclusively, and stay open.
pub(super) unsafe fn empty(named: &[Relation], restart: bool) {
    // SAFETY: the caller's promise; what is opened here is closed here, and stays locked.
    unsafe {
        let more = referring(named);
        let all = || named.iter().chain(&more).copied();
        if all().any(|rel| super::index_functions::may_call(rel)) {
            function_rights::refuse_left();
        }
        let sequences = match restart {
            true => all().flat_map(|rel| oids(pg_sys::getOwnedSequences((*rel).rd_id))).collect(),
            false => Vec::new(),
        };
        for sequence in &sequences {
            pg_sys::LockRelationOid(*sequence, LOCK);
        }
        for rel in all() {
            // It has no rows of its own.
            if (*(*rel).rd_rel).relkind as u8 != pg_sys::RELKIND_PARTITIONED_TABLE {
                empty_one(rel);
            }
        }
        for sequence in sequences {
            ResetSequence(sequence);
        }
        let is_logged = |rel: &Relation| {
            (*(**rel).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
        };
        let mut logged = core::ptr::null_mut();
        for rel in all().filter(is_logged) {
            logged = pg_sys::lappend_oid(logged, (*rel).rd_id);
        }
        compat::log_truncate(logged, restart);
        for rel in more {
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
        }
    }
}

/// Opens the tables that refer to these, directly or not. Those whose rows travel are named by the origin,
/// so what is left has other rows on each node.
///
/// # Safety
/// As [`empty`].
unsafe fn referring(named: &[Relation]) -> Vec<Relation> {
    let mut all = named.to_vec();
    // SAFETY: the caller's promise. Who adds a foreign key needs a lock on both tables, so the answer holds for
    // all that are locked; those that it names are locked before the next question.
    unsafe {
        let origin_says = named.iter().all(|rel| ddl::is_truncated_on_origin((**rel).rd_id));
        // As on the origin, nothing need go with a table whose keys are NOT ENFORCED.
        let has_triggers = |rel: &&Relation| {
            let class = &*(***rel).rd_rel;
            class.relhastriggers || class.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
        };
        loop {
            let mut more = children(all.iter());
            if !more.iter().all(|table| is_emptied_there(*table)) {
                let needed = children(all.iter().filter(has_triggers));
                more.retain(|table| needed.contains(table) || is_emptied_there(*table));
            }
            if more.is_empty() {
                return all.split_off(named.len());
            }
            for table in more {
                let rel = pg_sys::table_open(table, LOCK);
                refuse_unknown(table, origin_says);
                // No session is to keep its node out with what is temporary.
                let may_go = ddl::replays() && ddl::is_temporary(pg_sys::RelationRelationId, table);
                if !origin_says && !may_go {
                    ddl::expect_truncated(table, (*named[0]).rd_id);
                }
                pg_sys::CheckTableNotInUse(rel, c"TRUNCATE".as_ptr());
                all.push(rel);
            }
        }
    }
}

/// Other tables that have a foreign key to one of these.
///
/// # Safety
/// They are open.
unsafe fn children<'a>(parents: impl Iterator<Item = &'a Relation>) -> Vec<pg_sys::Oid> {
    // SAFETY: the caller's promise; lists of OIDs.
    unsafe {
        let add = |list, rel: &Relation| pg_sys::lappend_oid(list, (**rel).rd_id);
        oids(pg_sys::heap_truncate_find_FKs(parents.fold(core::ptr::null_mut(), add)))
    }
}

/// Whether the origin empties this table, which has other rows on each node.
fn is_emptied_there(table: pg_sys::Oid) -> bool {
    ddl::is_truncated_on_origin(table) && !writes_past_cluster::has_replicated_rows(table)
}

/// An ERROR if the origin has not emptied this table: then nobody has asked whether its user may.
fn refuse_unknown(table: pg_sys::Oid, origin_says: bool) {
    let is_unknown = writes_past_cluster::has_replicated_rows(table)
        || match ddl::is_temporary(pg_sys::RelationRelationId, table) {
            true => !ddl::replays(),
            false => origin_says && !ddl::is_truncated_on_origin(table),
        };
    if is_unknown {
        ddl::refuse_truncate(table);
    }
}

/// Gives a table, its TOAST table and the indexes of both new, empty files.
///
/// # Safety
/// It is open and locked exclusively.
unsafe fn empty_one(rel: Relation) {
    // SAFETY: the caller's promise; the steps of the server's own function, in its order.
    unsafe {
        let class = (*rel).rd_rel;
        let (table, toast, persistence) =
            ((*rel).rd_id, (*class).reltoastrelid, (*class).relpersistence);
        compat::set_new_files(rel, persistence);
        if toast != pg_sys::InvalidOid {
            let toast = pg_sys::relation_open(toast, LOCK);
            compat::set_new_files(toast, (*(*toast).rd_rel).relpersistence);
            pg_sys::table_close(toast, pg_sys::NoLock as i32);
        }
        // What is constant in indexes is computed for that, by the server as the owner.
        let before = function_rights::adopt(table, Work::Row);
        compat::rebuild_indexes(table);
        before.restore();
        pg_sys::pgstat_count_truncate(rel);
    }
}
