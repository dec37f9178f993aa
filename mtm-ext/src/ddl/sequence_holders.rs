//! Positions of sequences travel by name, and a name may be another sequence's on another node.
//!
//! Whoever may set a sequence chooses what its node says of it, also later and in other roles' transactions: a rollback
//! does not take `setval()` back. So it counts only for one that all of them may set, too.
//!
//! `GRANT` and `REVOKE` wait for nobody who draws values, and are committed on one node after the other. All have them
//! in progress before that, so both sides look at such rows, too.

use super::acl::{self, Acl};
use super::{everywhere, message};
use crate::pg::parse::{bytes, c_text};
use crate::pg::{bgworker, catalog, session, xact};
use mtm_logrep::ddl::Message;
use mtm_logrep::sequences::{self, Holders};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};

/// Who stands for `PUBLIC` among rights.
const EVERYBODY: Oid = pg_sys::InvalidOid;

/// Tells the peers where a sequence stands.
pub(crate) fn emit_about(sequence: Oid, position: &Message) {
    emit_with(position, false, || holders(sequence));
}

/// The same by a floor whose value nobody has got.
pub(crate) fn emit_bound(sequence: Oid, floor: &Message) {
    emit_with(floor, true, || holders(sequence));
}

/// The same for one that the running statement has made. Each node makes it by that statement, whose grants on it may not be
/// final yet.
pub(crate) fn emit_about_new(sequence: Oid, position: &Message) {
    emit_with(position, false, || Some(Holders { setters: Vec::new(), ..holders(sequence)? }));
}

fn emit_with(position: &Message, is_bound: bool, holders: impl FnOnce() -> Option<Holders>) {
    // What every node executes by itself is over there when this comes, and may have changed the rights.
    let names_them = session::writes(Protocol::THIRD) && !everywhere();
    match names_them.then(holders).flatten() {
        Some(holders) => message::log(&sequences::encode(&holders, position, is_bound)),
        None => message::emit(position),
    }
}

fn holders(sequence: Oid) -> Option<Holders> {
    let now = acl::read(pg_sys::RelationRelationId, sequence)?;
    let mut roles: Vec<_> = setters(&now).collect();
    if !roles.is_empty() {
        for version in versions(sequence) {
            roles.retain(|role| setters(&version).any(|stays| stays == *role));
        }
    }
    // SAFETY: a catalog look-up inside a transaction: a copy, or null for a role that is gone.
    let name = |role| unsafe { bytes(pg_sys::GetUserNameFromId(role, true)) };
    let named = |role| Some(name(role)).filter(|name| role == EVERYBODY || !name.is_empty());
    Some(Holders { owner: name(now.owner), setters: roles.into_iter().filter_map(named).collect() })
}

fn setters(acl: &Acl) -> impl Iterator<Item = Oid> {
    let sets = |item: &&pg_sys::AclItem| {
        item.ai_grantee != acl.owner && item.ai_privs & pg_sys::ACL_UPDATE as pg_sys::AclMode != 0
    };
    acl.items.iter().flatten().filter(sets).map(|item| item.ai_grantee)
}

/// The rights as they are, and as they are about to be.
fn versions(sequence: Oid) -> Vec<Acl> {
    acl::read_as_of(&mut xact::dirty_snapshot(), pg_sys::RelationRelationId, sequence)
}

/// The role of this name, or the one that is about to have it.
fn role(name: &[u8]) -> Option<Oid> {
    if name.is_empty() {
        return Some(EVERYBODY);
    }
    // SAFETY: look-ups inside a transaction; rows of this catalog have this layout.
    unsafe {
        let mut found = pg_sys::get_role_oid(c_text(name).as_ptr(), true);
        let mut dirty = xact::dirty_snapshot();
        let exists = found != pg_sys::InvalidOid
            || catalog::scan(pg_sys::AuthIdRelationId, None, [], &mut dirty, |row| {
                let role = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_authid>();
                found = role.oid;
                bytes(role.rolname.data.as_ptr()) == name
            });
        exists.then_some(found)
    }
}

/// On a peer: whether the sequence of this name takes the position. If not, that is an ERROR, unless the transaction
/// `is_decided`.
pub(super) fn is_meant(
    schema: &[u8],
    name: &[u8],
    holders: Option<&Holders>,
    is_decided: bool,
) -> bool {
    // Older releases name nobody. Who asks next says that a sequence is missing.
    let (Some(holders), Some(sequence)) = (holders, catalog::find(schema, name)) else {
        return true;
    };
    let owner = role(&holders.owner);
    let agrees = |here: &Acl| {
        let may_set =
            |name: &Vec<u8>| role(name).is_some_and(|one| setters(here).any(|it| it == one));
        match is_decided {
            // A change of the owner has waited for the transaction. Grants and new names of roles may have overtaken it.
            true => owner.is_none_or(|owner| owner == here.owner),
            false => owner == Some(here.owner) && holders.setters.iter().all(may_set),
        }
    };
    // The second look may miss a row that is replaced meanwhile.
    let is_so_now =
        || acl::read(pg_sys::RelationRelationId, sequence).is_some_and(|now| agrees(&now));
    let is_meant = is_so_now() || versions(sequence).iter().any(agrees);
    if !is_meant && !is_decided {
        let name = String::from_utf8_lossy(name);
        bgworker::raise(
            "40001",
            &format!("sequence \"{name}\" has another owner or other rights on another node"),
            "They are being changed, or each node has a sequence of its own under this name.",
        );
    }
    is_meant
}
