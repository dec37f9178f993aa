//! Revoked rights: those on schemas that somebody had when he gave a schema change, and has lost on another node by
//! the time that it is replayed there.
//!
//! Both are committed, and neither has waited for the other. So the statement has there what it had. The origin's server
//! says before the statement which schemas of its text and its path the user could use ([`mtm_logrep::rights`]); no error
//! here and nothing that a function says is asked. He has these rights again until the statement has run, within its
//! transaction: nobody else sees them, and they do not last.

use super::{applying, context, message};
use crate::pg::spi::Spi;
use crate::pg::{catalog, compat, rights, session, sqlrun};
use crate::rows::function_rights;
use crate::sequences::Superuser;
use mtm_logrep::rights::Right;
use mtm_node::protocol::Protocol;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{self, Oid};
use pgrx::spi;
use pgrx::{PgSqlErrorCode, ereport};
use std::cell::RefCell;

thread_local! {
    /// Those of the next statement.
    static NEXT: RefCell<Vec<Right>> = const { RefCell::new(Vec::new()) };
}

/// On the origin, before a statement with this text goes to the peers: the message that says what its user may do.
pub(super) fn list(text: &[u8]) -> Option<Vec<u8>> {
    // SAFETY: a variable of this process.
    let role = unsafe { pg_sys::GetUserId() };
    if !session::writes(Protocol::THIRD) || rights::is_superuser(role) {
        return None;
    }
    let rights: Vec<_> = schemas()
        .into_iter()
        .filter(|(_, name)| is_named(name, text, role))
        // SAFETY: inside a transaction. It is not locked, and is asked for its rights if it is still there.
        .filter(|(schema, _)| unsafe {
            !pg_sys::get_namespace_name(*schema).is_null() && compat::may_use_schema(*schema, role)
        })
        .filter_map(|(schema, name)| {
            // SAFETY: as above.
            let creates = unsafe { compat::may_create_in_schema(schema, role) };
            Some(Right { schema: name, owner: owner_of(schema)?, creates })
        })
        .collect();
    (!rights.is_empty()).then(|| mtm_logrep::rights::encode(&rights))
}

/// All schemas on which rights can be lost.
fn schemas() -> Vec<(Oid, Vec<u8>)> {
    /// `public`.
    const PUBLIC: u32 = 2200;
    let mut found = Vec::new();
    // SAFETY: inside a transaction; rows of this catalog have this layout.
    unsafe {
        catalog::scan(pg_sys::NamespaceRelationId, None, [], core::ptr::null_mut(), |row| {
            let row = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_namespace>();
            let oid = (*row).oid;
            let name = crate::pg::parse::bytes((*row).nspname.data.as_ptr());
            // A temporary one of this name is another session's on other nodes.
            if oid.to_u32() >= pg_sys::FirstNormalObjectId && !name.starts_with(b"pg_")
                || oid.to_u32() == PUBLIC
            {
                found.push((oid, name));
            }
            false
        });
    }
    found
}

/// The name of a schema's owner, unless one of them is gone.
fn owner_of(schema: Oid) -> Option<Vec<u8>> {
    let (index, mut owner) = (pg_sys::NamespaceOidIndexId.into(), None);
    // SAFETY: inside a transaction; rows of this catalog have this layout; the name is null or a copy.
    unsafe {
        let any = core::ptr::null_mut();
        catalog::scan(pg_sys::NamespaceRelationId, Some(index), [(1, schema)], any, |row| {
            owner =
                Some((*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_namespace>()).nspowner);
            true
        });
        let name = pg_sys::GetUserNameFromId(owner?, true);
        (!name.is_null()).then(|| crate::pg::parse::bytes(name))
    }
}

/// Whether a statement may mean a schema: by its name, or by the path.
fn is_named(schema: &[u8], text: &[u8], role: Oid) -> bool {
    let has = |text: &[u8], part: &[u8]| {
        text.windows(part.len().max(1)).any(|window| window.eq_ignore_ascii_case(part))
    };
    // With U& any letter can be written as a number, and quotes are written twice.
    has(text, schema)
        || schema.contains(&b'"')
        || has(text, b"U&\"")
        || has(function_rights::current().to_bytes(), schema)
        || rights::name_of(role).as_bytes() == schema
}

/// On a peer: keeps what was said for the statement that comes next.
pub(super) fn note(payload: &[u8]) {
    let rights = mtm_logrep::rights::decode(payload).unwrap_or_else(|e| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unreadable rights of a schema change: {e}")
        );
    });
    // For whoever recovers from this node.
    message::log(payload);
    NEXT.set(rights);
}

/// That statement is not executed, or this one is the next.
pub(super) fn take() -> Vec<Right> {
    NEXT.take()
}

/// The transaction is rolled back: the next statement is somebody else's.
pub(crate) fn forget_rights() {
    take();
}

/// Runs `work`, which executes a statement of this role that was given with these rights.
pub(super) fn within(had: &[Right], role: &[u8], work: impl FnOnce()) {
    // What is not committed yet has the rights that there are now.
    let given = if applying::replays() && !had.is_empty() { give(had, role) } else { Vec::new() };
    with_given(&given, work);
}

/// Runs `work` while a role may use a schema, and create there if it `creates`.
pub(super) fn with_rights_on(role: Oid, schema: Oid, creates: bool, work: impl FnOnce()) {
    with_given(&give_on(schema, role, creates), work);
}

fn with_given(given: &[Given], work: impl FnOnce()) {
    work();
    // The first one knows what was there before.
    for one in given.iter().rev() {
        one.change(REVOKE);
    }
}

/// A right that somebody has for a moment.
struct Given {
    schema: Oid,
    role: Oid,
    right: &'static str,
    /// Whether nobody had ever granted or revoked anything on the schema.
    untouched: bool,
}

const UNTOUCHED: &str = "SELECT nspacl IS NULL FROM pg_catalog.pg_namespace WHERE oid = $1";

const GRANT: &str = "UPDATE pg_catalog.pg_namespace \
     SET nspacl = coalesce(nspacl, pg_catalog.acldefault('n', nspowner)) \
       || pg_catalog.makeaclitem($2, nspowner, $3, false) WHERE oid = $1";

/// What `array_remove` leaves of one right has no dimension, and is no list of rights: `$5` is an empty one.
const REVOKE: &str = "UPDATE pg_catalog.pg_namespace \
     SET nspacl = (SELECT CASE WHEN pg_catalog.cardinality(rest) = 0 THEN $5 \
         ELSE nullif(rest, CASE WHEN $4 THEN pg_catalog.acldefault('n', nspowner) END) END \
       FROM pg_catalog.array_remove(nspacl, pg_catalog.makeaclitem($2, nspowner, $3, false)) AS rest) WHERE oid = $1";

/// Gives the role what it lacks, but not on another owner's schema: this node alone may have had one of that name.
fn give(had: &[Right], role: &[u8]) -> Vec<Given> {
    let role = context::role(role);
    let mut given = Vec::new();
    for Right { schema, owner, creates } in had {
        let name = crate::pg::parse::c_text(schema);
        // SAFETY: a catalog look-up inside a transaction.
        let schema = unsafe { pg_sys::get_namespace_oid(name.as_ptr(), true) };
        if owner_of(schema).as_ref() == Some(owner) {
            given.extend(give_on(schema, role, *creates));
        }
    }
    given
}

/// The same for one schema, if there is one.
fn give_on(schema: Oid, role: Oid, creates: bool) -> Vec<Given> {
    if schema == pg_sys::InvalidOid {
        return Vec::new();
    }
    // SAFETY: catalog look-ups inside a transaction.
    let (uses, may_create) = unsafe {
        (compat::may_use_schema(schema, role), compat::may_create_in_schema(schema, role))
    };
    let lacks = [("USAGE", !uses), ("CREATE", creates && !may_create)];
    let give = |(right, _)| {
        let one = Given { schema, role, right, untouched: is_untouched(schema) };
        one.change(GRANT);
        one
    };
    lacks.into_iter().filter(|(_, lacks)| *lacks).map(give).collect()
}

fn is_untouched(schema: Oid) -> bool {
    let ask = || {
        Spi::connect_mut(|client| {
            client.update(UNTOUCHED, Some(1), &[schema.into()])?.first().get::<bool>(1)
        })
    };
    as_server(ask) == Some(true)
}

impl Given {
    fn change(&self, query: &str) {
        // SAFETY: a value of this type.
        let empty = unsafe { DatumWithOid::new(super::acl::array(&[]), pg_sys::ACLITEMARRAYOID) };
        let args =
            [self.schema.into(), self.role.into(), self.right.into(), self.untouched.into(), empty];
        as_server(|| {
            Spi::connect_mut(|client| client.update(query, None, &args).map(|_| Some(())))
        });
        // SAFETY: inside a transaction: what comes next sees it.
        unsafe { pg_sys::CommandCounterIncrement() };
    }
}

/// Runs a query of ours on the catalogs.
fn as_server<R>(query: impl FnOnce() -> Result<Option<R>, spi::Error>) -> Option<R> {
    let _superuser = Superuser::begin();
    sqlrun::as_own(query).unwrap_or_else(|e| {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, format!("rights on a schema: {e}"));
    })
}
