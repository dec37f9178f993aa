//! Disabled indexes: out of use on this node because they raise an error here, and only here; mostly a function of theirs.
//!
//! What others have committed cannot be refused any more. A row can do without an index until somebody builds that
//! anew; a node that waited for the function would keep the others' log from being removed.

use super::target;
use crate::pg::index_state::IndexState;
use crate::pg::parse::oids;
use crate::pg::spi::Spi;
use crate::pg::{sqlrun, xact};
use crate::transaction::statement_hooks;
use core::cell::Cell;
use pgrx::pg_sys::{self, IndexStateFlagsAction, Oid};
use pgrx::spi;

/// Indexes of a table that may call functions of users, but not those that rows are found by.
const CALLING: &str = "SELECT indexrelid FROM pg_catalog.pg_index AS i \
     JOIN pg_catalog.pg_class AS c ON c.oid = indexrelid \
     WHERE indrelid = $1 AND indislive AND NOT indisprimary AND NOT indisreplident \
       AND (indexprs IS NOT NULL OR indpred IS NOT NULL OR indisexclusion \
         OR EXISTS (SELECT FROM pg_catalog.pg_opclass AS k JOIN pg_catalog.pg_amproc ON amprocfamily = opcfamily \
           JOIN pg_catalog.pg_proc AS p ON p.oid = amproc WHERE k.oid = ANY (indclass) AND prolang NOT IN (12, 13)) \
         OR relam NOT IN (SELECT oid FROM pg_catalog.pg_am WHERE amname IN ('btree', 'hash')) \
           AND EXISTS (SELECT FROM pg_catalog.pg_attribute \
             WHERE attrelid = indrelid AND attnum = ANY (indkey) AND atttypid >= 16384))";

fn calling(table: Oid) -> Vec<Oid> {
    indexes(CALLING, table)
}

/// The query gets NULL for no table.
fn indexes(query: &str, table: Oid) -> Vec<Oid> {
    let found = Spi::connect(|client| {
        let rows = client.select(query, None, &[table.into()])?;
        rows.map(|row| row.get::<Oid>(1)).collect::<Result<Vec<_>, spi::Error>>()
    });
    found.unwrap_or_default().into_iter().flatten().collect()
}

/// Takes such indexes of a table out of use, after a transaction in which one of their functions may have failed was
/// rolled back. Returns whether there was one.
pub fn give_up_indexes(table: u32) -> bool {
    if table == 0 {
        return false;
    }
    xact::act_as_worker();
    sqlrun::in_transaction(|| {
        let table = Oid::from(table);
        // Those who write to it may go on: it does not matter any more what they put into the index.
        // SAFETY: a lock of this transaction.
        unsafe { pg_sys::LockRelationOid(table, pg_sys::ShareUpdateExclusiveLock as i32) };
        let found = calling(table);
        found.iter().for_each(|index| give_up(*index));
        !found.is_empty()
    })
}

thread_local! {
    /// The last transaction in which an index was taken out of use.
    static LAST: Cell<u32> = const { Cell::new(0) };
}

/// Whether the running transaction has taken an index out of use.
pub(crate) fn has_given_up() -> bool {
    LAST.get() != 0 && LAST.get() == statement_hooks::transaction()
}

/// Takes an index out of use, in the running transaction.
pub(crate) fn give_up(index: Oid) {
    set_dead(index);
    let name = sqlrun::relation_name(index);
    pgrx::log!(
        "multimaster: index \"{name}\" is out of use on this node: a function that it calls fails here; mend the \
         function, then run REINDEX INDEX on this node"
    );
}

/// Takes the invalid indexes of a table out of use, or with 0 of all, as far as an error has `said` them; returns whether there was one. Each node begins
/// and ceases to write to such an index by itself, so the others may have committed what it refuses.
pub fn give_up_invalid(table: u32, said: Option<&str>) -> bool {
    xact::act_as_worker();
    sqlrun::in_transaction(|| {
        let is_live = |index| IndexState::of(index).is_some_and(|state| state.live);
        let found = invalid_indexes(table.into(), said, is_live);
        for index in &found {
            set_dead(*index);
            let name = sqlrun::relation_name(*index);
            pgrx::log!(
                "multimaster: invalid index \"{name}\" is out of use on this node: it may refuse what other nodes have \
                 committed"
            );
        }
        !found.is_empty()
    })
}

/// The `wanted` ones of a table, or of all, that an error has `said`. They stay invalid until the transaction ends.
pub fn invalid_indexes(table: Oid, said: Option<&str>, wanted: impl Fn(Oid) -> bool) -> Vec<Oid> {
    const INVALID: &str = "SELECT indexrelid FROM pg_catalog.pg_index \
         JOIN pg_catalog.pg_class AS c ON c.oid = indexrelid \
         WHERE ($1 IS NULL OR indrelid = $1) AND NOT indisvalid AND relkind = 'i' AND relpersistence <> 't'";
    let mut found = indexes(INVALID, table);
    found.retain(|index| wanted(*index) && is_named(*index, said) && is_still_invalid(*index));
    found
}

/// In whatever language. Without a text any index counts.
fn is_named(index: Oid, text: Option<&str>) -> bool {
    let Some(text) = text else { return true };
    let name = sqlrun::relation_name(index);
    let goes_on = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    text.match_indices(&name).any(|(at, _)| {
        !text[..at].ends_with(goes_on) && !text[at + name.len()..].starts_with(goes_on)
    })
}

/// With a lock on its table, so that nobody repairs it afterwards.
fn is_still_invalid(index: Oid) -> bool {
    // SAFETY: inside a transaction any OID can be locked, also one that is gone by then.
    unsafe {
        let table = pg_sys::IndexGetRelation(index, true);
        pg_sys::LockRelationOid(table, pg_sys::ShareUpdateExclusiveLock as i32);
    }
    IndexState::of(index).is_some_and(|state| !state.valid)
}

fn set_dead(index: Oid) {
    // SAFETY: the index exists, and its table gets a lock of this transaction; each step needs to see the one before.
    unsafe {
        let table = pg_sys::IndexGetRelation(index, false);
        pg_sys::LockRelationOid(table, pg_sys::ShareUpdateExclusiveLock as i32);
        pg_sys::CommandCounterIncrement();
        pg_sys::index_set_state_flags(index, IndexStateFlagsAction::INDEX_DROP_CLEAR_VALID);
        pg_sys::CommandCounterIncrement();
        pg_sys::index_set_state_flags(index, IndexStateFlagsAction::INDEX_DROP_SET_DEAD);
        pg_sys::CommandCounterIncrement();
        pg_sys::CacheInvalidateRelcacheByRelid(table);
    }
    LAST.set(statement_hooks::transaction());
}

/// The same of all indexes of a table that may call functions of users.
pub(crate) fn give_up_calling(table: Oid) {
    // SAFETY: inside a transaction; only such relations have indexes of their own, and it is closed as it was opened.
    let indexes = unsafe {
        let kind = pg_sys::get_rel_relkind(table) as u8;
        if ![pg_sys::RELKIND_RELATION, pg_sys::RELKIND_MATVIEW].contains(&kind) {
            return;
        }
        let rel = pg_sys::table_open(table, pg_sys::ShareUpdateExclusiveLock as i32);
        let indexes = oids(pg_sys::RelationGetIndexList(rel));
        pg_sys::table_close(rel, pg_sys::NoLock as i32);
        indexes
    };
    indexes.into_iter().filter(|index| calls_functions(*index)).for_each(give_up);
}

/// The same of those that the running transaction has made. They are not open.
pub(super) fn give_up_new(table: Oid) {
    // SAFETY: inside a transaction; closed as it was opened.
    let is_new = |index: &Oid| unsafe {
        let index = pg_sys::index_open(*index, pg_sys::AccessShareLock as i32);
        let is_new = (*index).rd_createSubid != 0 && (*(*index).rd_index).indislive;
        pg_sys::index_close(index, pg_sys::NoLock as i32);
        is_new
    };
    sqlrun::as_own(|| calling(table)).into_iter().filter(is_new).for_each(give_up);
    // SAFETY: inside a transaction. Only this takes them off the open table's list.
    unsafe { pg_sys::CommandCounterIncrement() };
}

/// Whether a relation is an index that may call functions of users: for what it has of rows, or for a type.
pub(crate) fn calls_functions(relation: Oid) -> bool {
    // SAFETY: inside a transaction; closed as it was opened.
    unsafe {
        if pg_sys::get_rel_relkind(relation) as u8 != pg_sys::RELKIND_INDEX {
            return false;
        }
        let index = pg_sys::index_open(relation, pg_sys::AccessShareLock as i32);
        let found = target::has(index, pg_sys::Anum_pg_index_indexprs)
            || target::has(index, pg_sys::Anum_pg_index_indpred)
            || ![pg_sys::BTREE_AM_OID, pg_sys::HASH_AM_OID].contains(&(*(*index).rd_rel).relam);
        pg_sys::index_close(index, pg_sys::NoLock as i32);
        found
    }
}
