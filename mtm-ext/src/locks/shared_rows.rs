//! Which locks of rows concern other nodes.

use mtm_logrep::row::Strength;
use pgrx::pg_sys::{self, RowMarkType};

#[allow(non_upper_case_globals, reason = "PostgreSQL's names")]
pub(super) const fn strength(mark: RowMarkType::Type) -> Option<Strength> {
    match mark {
        RowMarkType::ROW_MARK_EXCLUSIVE => Some(Strength::Update),
        RowMarkType::ROW_MARK_NOKEYEXCLUSIVE => Some(Strength::NoKeyUpdate),
        RowMarkType::ROW_MARK_SHARE => Some(Strength::Share),
        RowMarkType::ROW_MARK_KEYSHARE => Some(Strength::KeyShare),
        _ => None,
    }
}

/// Whether other nodes have the rows of this table, too.
pub(super) unsafe fn is_shared(relation: pg_sys::Relation) -> bool {
    // SAFETY: null or an open relation.
    unsafe {
        !relation.is_null()
            && (*relation).rd_id.to_u32() >= pg_sys::FirstNormalObjectId
            && (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION
            && (*(*relation).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
            && !crate::ddl::is_local((*relation).rd_id)
    }
}
