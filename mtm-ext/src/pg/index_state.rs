//! Whether an index is in use. It need not be locked.

use pgrx::pg_sys;

/// What the catalog says of an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexState {
    /// Queries may use it.
    pub valid: bool,
    /// Writers keep it up to date.
    pub ready: bool,
    /// It exists for those who write.
    pub live: bool,
    /// It is to refuse duplicates.
    pub is_unique: bool,
    /// How many columns of its key may have nulls, for all that it knows.
    pub nullable_columns: usize,
    /// It has rows of its own, and not only parts.
    pub is_plain: bool,
}

impl IndexState {
    /// Of this index; `None` if there is no such one.
    pub fn of(index: pg_sys::Oid) -> Option<Self> {
        let cache = pg_sys::SysCacheIdentifier::INDEXRELID as i32;
        // SAFETY: a catalog look-up; the row is read before it is released.
        unsafe {
            let row = pg_sys::SearchSysCache1(cache, index.into());
            if row.is_null() {
                return None;
            }
            let form = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_index>();
            let (valid, ready, live) = (form.indisvalid, form.indisready, form.indislive);
            let is_unique = form.indisunique;
            let nullable_columns = if form.indisprimary { 0 } else { form.indnkeyatts as usize };
            pg_sys::ReleaseSysCache(row);
            let is_plain = pg_sys::get_rel_relkind(index) as u8 == pg_sys::RELKIND_INDEX;
            Some(Self { valid, ready, live, is_unique, nullable_columns, is_plain })
        }
    }
}
