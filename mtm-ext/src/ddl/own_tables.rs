//! The extension's own tables get no triggers of ordinary roles, whatever they were granted: a superuser's rights write
//! these tables, for anybody's schema change.

use super::{applying, local_tables};
use crate::pg::{catalog, rights};
use crate::report;
use pgrx::{PgSqlErrorCode, pg_sys};

/// A trigger was created, perhaps for a foreign key: an ERROR if it is such a one.
pub(super) fn check_trigger(trigger: pg_sys::Oid) {
    const BY_OID: u32 = 2702;
    if applying::replays() || rights::is_superuser(rights::User::current().role()) {
        return;
    }
    // SAFETY: inside a transaction; rows of this catalog. Only that snapshot shows what this command has written.
    let is_on_ours = unsafe {
        let snapshot = &raw mut pg_sys::SnapshotSelfData;
        catalog::scan(
            pg_sys::TriggerRelationId,
            Some(BY_OID.into()),
            [(1, trigger)],
            snapshot,
            |row| {
                let row = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_trigger>();
                local_tables::is_bookkeeping((*row).tgrelid)
            },
        )
    };
    if is_on_ours {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be superuser to create a trigger or foreign key on a table of multimaster",
            "The nodes write these tables with the rights of a superuser.",
            "",
        );
    }
}
