//! What queries see of how far a sequence is: the last value of any node that this one knows of, not its own next one
//! ([`mtm_node::sequence_row`]).

use super::{Superuser, catalog_view, exchange, is_permanent_sequence, last_value};
use crate::pg::compat::{self, Checked};
use crate::pg::{catalog, parse, rights};
use mtm_node::sequence_row::MARK;
use pgrx::pg_sys::{self, Oid};

/// Puts queries in the place of the sequences that this one reads itself.
///
/// # Safety
/// It is being planned. For a plain frame.
pub(crate) unsafe fn replace_sequences(query: *mut pg_sys::Query) {
    // SAFETY: a range table is a list of entries.
    unsafe {
        let mut entries = parse::cells((*query).rtable);
        if entries.any(|cell| is_sequence(&*cell.ptr_value.cast())) {
            replace(query);
        }
    }
}

fn is_sequence(entry: &pg_sys::RangeTblEntry) -> bool {
    entry.relkind as u8 == pg_sys::RELKIND_SEQUENCE
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn replace(query: *mut pg_sys::Query) {
    let is_meant = |entry: &_| is_sequence(entry) && is_permanent_sequence(entry.relid);
    // SAFETY: as `replace_sequences`.
    unsafe { catalog_view::replace(query, is_meant, |read| shown(read)) }
}

/// The query for a sequence, which asks for the same rights.
///
/// # Safety
/// A query that is being planned reads it.
unsafe fn shown(read: Checked) -> Option<*mut pg_sys::Query> {
    let columns = format!(
        "SELECT CASE WHEN log_cnt < 0 THEN log_cnt - ({MARK}) ELSE last_value END, \
         greatest(log_cnt, 0), is_called OR log_cnt < 0 FROM "
    );
    // Who reads it through a view need not see its schema.
    let _superuser = Superuser::begin();
    // SAFETY: the caller's promise; the sequence is locked.
    unsafe {
        let sequence = (*read.entry).relid;
        let text = [columns.as_bytes(), &catalog::qualified_name(sequence)].concat();
        let query = catalog_view::analyzed(&parse::c_text(&text))?;
        let entry = *parse::elements::<pg_sys::RangeTblEntry>((*query).rtable).first()?;
        // Its schema may have been renamed.
        ((*entry).relid == sequence).then(|| {
            Checked { query, entry }.check_as(read);
            query
        })
    }
}

/// Our function, if the extension has it already.
#[pgrx::pg_guard]
pub(crate) extern "C-unwind" fn ours() -> Oid {
    // SAFETY: catalog look-ups inside a transaction.
    unsafe { rights::mtm_function(c"sequence_last_value", &[pg_sys::REGCLASSOID]) }
}

/// What `pg_sequence_last_value()` is directed to.
#[pgrx::pg_extern]
fn sequence_last_value(sequence: Oid) -> Option<i64> {
    let theirs = Oid::from(pg_sys::F_PG_SEQUENCE_LAST_VALUE);
    rights::require_call(theirs);
    exchange::function_prepared(theirs);
    // SAFETY: the server's function with its argument; it locks the sequence. It also says null for what the user may not
    // see, and on a standby for an unlogged one, which has no page there.
    unsafe {
        let own =
            pgrx::direct_function_call(pg_sys::pg_sequence_last_value, &[Some(sequence.into())]);
        let may_be_noted = own.is_none()
            && compat::may_use_relation(
                sequence,
                pg_sys::GetUserId(),
                pg_sys::ACL_SELECT | pg_sys::ACL_USAGE,
            )
            && match pg_sys::get_rel_persistence(sequence) as u8 {
                pg_sys::RELPERSISTENCE_UNLOGGED => !pg_sys::RecoveryInProgress(),
                other => other == pg_sys::RELPERSISTENCE_PERMANENT,
            };
        may_be_noted
            .then(|| last_value::read(sequence))
            .filter(|at| at.called)
            .map(|at| at.last)
            .or(own)
    }
}
