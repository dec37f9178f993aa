//! The schema that a repair may use although the object's owner may not. That is for the repair's own statements: what
//! they call of his finds nothing there.

use super::{compiled_functions, revoked_rights};
use crate::pg::rights::User;
use crate::pg::{catalog, compat};
use crate::transaction::snapshot;
use core::cell::RefCell;
use pgrx::pg_sys::{self, Oid};

/// A schema, and the roles that could not use it before. Members of the owner have it with him.
type Lent = Option<(Oid, Vec<Oid>)>;

thread_local! {
    static LENT: RefCell<Lent> = const { RefCell::new(None) };
}

/// Runs `work` while a role may use a schema, and create there if it `creates`.
pub(crate) fn with_schema(role: Oid, schema: Oid, creates: bool, work: impl FnOnce()) {
    struct Back(Lent);
    impl Drop for Back {
        fn drop(&mut self) {
            LENT.set(self.0.take());
        }
    }
    let lacks = |role: &Oid| {
        // SAFETY: a catalog look-up inside a transaction.
        schema != pg_sys::InvalidOid && !unsafe { compat::may_use_schema(schema, *role) }
    };
    let lent = lacks(&role).then(|| (schema, catalog::roles().into_iter().filter(lacks).collect()));
    let _back = Back(LENT.replace(lent));
    revoked_rights::with_rights_on(role, schema, creates, work);
}

/// The schema, unless the current user has a right of his own on it.
fn lent() -> Option<Oid> {
    LENT.with_borrow(|lent| {
        let (schema, roles) = lent.as_ref()?;
        roles.contains(&User::current().role()).then_some(*schema)
    })
}

/// The server is about to look for names in a schema.
///
/// # Safety
/// The arguments of `object_access_hook` for `OAT_NAMESPACE_SEARCH`.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn searched(
    schema: Oid,
    search: *mut pg_sys::ObjectAccessNamespaceSearch,
) {
    // SAFETY: what the server passes to its hook with this kind of access.
    let search = unsafe { &mut *search };
    // A path is kept from one call to the next, and repairs need none.
    let is_for_path = !search.ereport_on_violation;
    if lent() == Some(schema) && (is_for_path || compiled_functions::is_within_call()) {
        search.result = false;
        if !is_for_path {
            refuse(schema);
        }
    }
}

/// Whether the server has to tell of calls of this function even if it is in C: an extension's may run queries.
pub(super) fn is_watched(function: Oid) -> bool {
    // SAFETY: a cache look-up inside the repair's transaction.
    LENT.with_borrow(Option::is_some)
        && unsafe { pg_sys::func_volatile(function) } as u8 != pg_sys::PROVOLATILE_IMMUTABLE
}

/// A function is about to be called. Nobody tells when one of the server's runs the query that it is given.
pub(super) fn called(function: Oid) {
    if let Some(schema) = lent()
        && (snapshot::READERS.contains(&function.to_u32())
            || function.to_u32() == pg_sys::F_QUERY_TO_XMLSCHEMA)
    {
        refuse(schema);
    }
}

fn refuse(schema: Oid) {
    let (refused, kind) = (pg_sys::AclResult::ACLCHECK_NO_PRIV, pg_sys::ObjectType::OBJECT_SCHEMA);
    // SAFETY: inside a transaction; the name is a copy.
    unsafe { pg_sys::aclcheck_error(refused, kind, pg_sys::get_namespace_name(schema)) };
}
