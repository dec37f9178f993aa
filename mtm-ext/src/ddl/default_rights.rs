//! What a transaction has made has the rights that it has on the origin. The server gives it those that are the default
//! when it is made, and ALTER DEFAULT PRIVILEGES may have come between the origin's execution and a peer's.

use super::{acl, describe};
use crate::pg::parse::c_text;
use mtm_logrep::changes::{Change, Deed};
use pgrx::pg_sys::{self, Oid};

/// Catalogs of what has rights by default.
const CATALOGS: [Oid; 4] = [
    pg_sys::RelationRelationId,
    pg_sys::ProcedureRelationId,
    pg_sys::TypeRelationId,
    pg_sys::NamespaceRelationId,
];

/// Gives a new object, which `here` describes, the rights that it has in the origin's sorted list. Only if all else is
/// the same, the owner too: then nobody gets a right that the origin's server has not given him on that object.
pub(super) fn follow(theirs: &[Change], here: &mut Change, class: Oid, oid: Oid) {
    if here.deed != Deed::Created || !CATALOGS.contains(&class) {
        return;
    }
    let found = theirs.binary_search_by(|there| there.without_rights().cmp(&here.without_rights()));
    let Some(there) = found.ok().map(|at| &theirs[at]) else { return };
    if !there.has_rights_of(here) {
        set(class, oid, there.rights.as_deref());
        here.rights = describe::rights(class, oid);
    }
}

fn set(class: Oid, oid: Oid, rights: Option<&[Vec<u8>]>) {
    let array = |rights: &[Vec<u8>]| {
        if rights.is_empty() {
            return acl::array(&[]);
        }
        let text = c_text(&[b"{", &rights.join(&b","[..])[..], b"}"].concat());
        let (input, text) = (pg_sys::F_ARRAY_IN.into(), text.as_ptr().cast_mut());
        // SAFETY: inside a transaction. The server refuses text that is no array of rights, and unknown roles.
        unsafe { pg_sys::OidInputFunctionCall(input, text, pg_sys::ACLITEMOID, -1) }
    };
    // SAFETY: that makes an array of rights.
    unsafe { acl::write(class, oid, rights.map(array)) };
}
