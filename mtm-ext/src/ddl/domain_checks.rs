//! Checks that others have committed for a domain. Whether all rows agree was found out on the origin, as with the
//! constraints of [`super::trusted_constraints`], and may have another answer now.
//!
//! The server can leave the question out only for a constraint that is NOT VALID. So it is told afterwards that this one
//! is valid.

use super::{applying, changed_objects};
use crate::pg::catalog;
use crate::pg::compat::server::CONVALIDATED;
use crate::pg::parse::{bytes, tag};
use pgrx::pg_sys::{self, NodeTag, Oid};

/// The catalog of constraints.
const CONSTRAINTS: Oid = Oid::from_u32(2606);

/// How its rows begin.
#[repr(C)]
struct Constraint {
    oid: Oid,
    name: pg_sys::NameData,
}

/// A check that is added without a look at rows.
pub(super) struct Added {
    domain: Oid,
    /// What the domain had before.
    before: Vec<Oid>,
}

impl Added {
    /// Begins, if the statement adds one that others have committed.
    ///
    /// # Safety
    /// A fresh tree of the parser, which runs next.
    pub(super) unsafe fn begin(stmt: *mut pg_sys::Node) -> Option<Self> {
        // SAFETY: the caller's promise: a constraint comes with this kind of ALTER DOMAIN.
        unsafe {
            let alter = alters(stmt, b'C')?;
            let check = (*alter).def.cast::<pg_sys::Constraint>();
            if (*check).contype != pg_sys::ConstrType::CONSTR_CHECK || (*check).skip_validation {
                return None;
            }
            (*check).skip_validation = true;
            let domain = domain(alter);
            let before = constraints(domain).into_iter().map(|(oid, _)| oid).collect();
            Some(Self { domain, before })
        }
    }

    /// After the statement.
    pub(super) fn end(self) {
        // SAFETY: inside the transaction that has made them.
        unsafe {
            let all = constraints(self.domain).into_iter().map(|(oid, _)| oid);
            all.filter(|oid| !self.before.contains(oid)).for_each(|oid| set_valid(oid));
        }
    }
}

/// Does what ALTER DOMAIN ... VALIDATE CONSTRAINT is for, if others have committed it; `false` if the statement is
/// another one.
///
/// # Safety
/// A tree of the parser.
pub(super) unsafe fn validate(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let Some(alter) = alters(stmt, b'V') else { return false };
        let wanted = bytes((*alter).name);
        let found = constraints(domain(alter)).into_iter().find(|(_, name)| *name == wanted);
        // The server says what is missing.
        let Some((constraint, _)) = found else { return false };
        let name = (*alter).typeName.cast();
        let domain = pg_sys::ObjectAddress {
            classId: pg_sys::TypeRelationId,
            objectId: domain(alter),
            objectSubId: 0,
        };
        let (user, kind) = (pg_sys::GetUserId(), pg_sys::ObjectType::OBJECT_DOMAIN);
        pg_sys::check_object_ownership(user, kind, domain, name, core::ptr::null_mut());
        set_valid(constraint);
        changed_objects::altered(CONSTRAINTS, constraint);
        true
    }
}

/// An ALTER DOMAIN of this kind that others have committed.
///
/// # Safety
/// A tree of the parser.
unsafe fn alters(stmt: *const pg_sys::Node, kind: u8) -> Option<*const pg_sys::AlterDomainStmt> {
    // SAFETY: read as what its tag says.
    unsafe {
        if !applying::replays() || tag(stmt) != NodeTag::T_AlterDomainStmt {
            return None;
        }
        let alter = stmt.cast::<pg_sys::AlterDomainStmt>();
        ((*alter).subtype as u8 == kind).then_some(alter)
    }
}

/// Which domain it is about; 0 if there is none.
///
/// # Safety
/// A tree of the parser.
unsafe fn domain(alter: *const pg_sys::AlterDomainStmt) -> Oid {
    // SAFETY: the caller's promise; a look-up in the catalogs.
    unsafe {
        let name = pg_sys::makeTypeNameFromNameList((*alter).typeName);
        pg_sys::LookupTypeNameOid(core::ptr::null_mut(), name, true)
    }
}

/// The constraints of a domain with their names.
///
/// # Safety
/// Inside a transaction.
unsafe fn constraints(domain: Oid) -> Vec<(Oid, Vec<u8>)> {
    let mut found = Vec::new();
    if domain == pg_sys::InvalidOid {
        return found;
    }
    // SAFETY: the catalog has this column, and its rows begin so.
    unsafe {
        let column = pg_sys::get_attnum(CONSTRAINTS, c"contypid".as_ptr());
        catalog::scan(CONSTRAINTS, None, [(column, domain)], core::ptr::null_mut(), |row| {
            let row = pg_sys::GETSTRUCT(row).cast::<Constraint>();
            found.push(((*row).oid, bytes((*row).name.data.as_ptr())));
            false
        });
    }
    found
}

/// # Safety
/// The constraint exists; inside a transaction.
unsafe fn set_valid(constraint: Oid) {
    let none = pg_sys::Datum::null();
    let cache = pg_sys::SysCacheIdentifier::CONSTROID as i32;
    let lock = pg_sys::RowExclusiveLock as i32;
    // SAFETY: the catalog has this column. The row is a copy, which takes the place of the old one.
    unsafe {
        let mut column = i32::from(CONVALIDATED);
        let (mut value, mut is_null) = (pg_sys::Datum::from(true), false);
        let catalog = pg_sys::table_open(CONSTRAINTS, lock);
        let row = pg_sys::SearchSysCacheCopy(cache, constraint.into(), none, none, none);
        if row.is_null() {
            pgrx::error!("cache lookup failed for constraint {}", constraint.to_u32());
        }
        let row = pg_sys::heap_modify_tuple_by_cols(
            row,
            (*catalog).rd_att,
            1,
            &raw mut column,
            &raw mut value,
            &raw mut is_null,
        );
        pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row);
        pg_sys::table_close(catalog, lock);
        pg_sys::CommandCounterIncrement();
    }
}
