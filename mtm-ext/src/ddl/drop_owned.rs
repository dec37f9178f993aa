//! DROP OWNED and REASSIGN OWNED in a database that is not replicated. Most of it concerns that database
//! alone; rights on the replicated one, its owner and rights to settings are the same on all nodes.

use super::effects::Effect;
use super::{acl, context, describe, emit, mark_replicable};
use crate::pg::parse::{oids, quoted, tag};
use crate::pg::{catalog, shmem};
use crate::transaction::{other_databases, writes_past_cluster};
use core::sync::atomic::Ordering;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use pgrx::pg_sys::{self, NodeTag, Oid};
use std::cell::RefCell;

thread_local! {
    /// What the other nodes are to execute if the running REASSIGN OWNED gives the replicated database away. Whether it
    /// does only the server can say, when it does.
    static REASSIGNING: RefCell<Vec<Statement>> = const { RefCell::new(Vec::new()) };
}

/// Takes notice of what the server reports.
pub(super) fn notice(effect: Effect) {
    let replicated = shmem::header().database.load(Ordering::Relaxed);
    if effect.class == pg_sys::DatabaseRelationId
        && effect.object.to_u32() == replicated
        && let Some(owner) = new_owner(effect.object)
    {
        // Only now has the server locked that role: its name may have changed since the statement began.
        let text = [b"ALTER ", &database().1[..], b" OWNER TO ", &name(owner)].concat();
        let with_text = |part| Statement { text: text.clone(), ..part };
        announce(REASSIGNING.take().into_iter().map(with_text).collect());
    }
}

/// A database's owner, if this transaction has written its row. The server also reports giving it to its present owner, which
/// locks nothing: by the commit it may be somebody else's.
fn new_owner(database: Oid) -> Option<Oid> {
    let mut owner = None;
    // SAFETY: inside a transaction; the row is being read. The change has not been made visible yet.
    unsafe {
        let (index, own) = (pg_sys::DatabaseOidIndexId.into(), &raw mut pg_sys::SnapshotSelfData);
        catalog::scan(pg_sys::DatabaseRelationId, Some(index), [(1, database)], own, |row| {
            let form = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_database>();
            owner = catalog::is_written_now(row).then(|| (*form).datdba);
            owner.is_some()
        });
    }
    owner
}

/// Before any statement in another database: sends what the other nodes are to execute of it.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn before(stmt: *mut pg_sys::Node) {
    REASSIGNING.take();
    // SAFETY: the caller's promise.
    let (parts, tag) = unsafe { (shared_parts(stmt), tag(stmt)) };
    match tag {
        NodeTag::T_ReassignOwnedStmt => REASSIGNING.set(parts),
        _ => announce(parts),
    }
}

fn announce(parts: Vec<Statement>) {
    if parts.is_empty() {
        return;
    }
    if !other_databases::is_elsewhere() {
        return writes_past_cluster::writes();
    }
    mark_replicable();
    parts.into_iter().for_each(|part| emit(&Message::Statement(part)));
}

/// What the other nodes are to execute of it.
///
/// # Safety
/// `stmt` is a utility statement.
unsafe fn shared_parts(stmt: *mut pg_sys::Node) -> Vec<Statement> {
    // SAFETY: each arm reads the node as what its tag says; the look-ups refuse what the server will.
    let (texts, as_superuser) = unsafe {
        match tag(stmt) {
            NodeTag::T_DropOwnedStmt => {
                let drop = stmt.cast::<pg_sys::DropOwnedStmt>();
                (revoked(&roles((*drop).roles)), false)
            }
            // Only a superuser may give a database to whom he likes; here the server looks at other rights. The text is
            // for `notice` to say.
            NodeTag::T_ReassignOwnedStmt => (vec![Vec::new()], true),
            _ => return Vec::new(),
        }
    };
    let statement = |text: Vec<u8>| {
        let mut one = context::statement(text, Rows::Ordinary, Flags::NONE);
        context::keep_common(&mut one.settings);
        if as_superuser {
            one.session_user = context::bootstrap_superuser();
            one.current_user = one.session_user.clone();
            one.security_context = 0;
        }
        one
    };
    texts.into_iter().map(statement).collect()
}

/// The numbers of roles.
unsafe fn roles(named: *mut pg_sys::List) -> Vec<Oid> {
    // SAFETY: a list of RoleSpec nodes; the result is one of numbers.
    unsafe { oids(pg_sys::roleSpecsToIds(named)) }
}

fn name(role: Oid) -> Vec<u8> {
    quoted(&describe::role(role.into()))
}

/// The replicated database, and how statements name it.
fn database() -> (Oid, Vec<u8>) {
    let replicated = Oid::from(shmem::header().database.load(Ordering::Relaxed));
    let name = catalog::database_name(replicated);
    (replicated, [b"DATABASE ", &quoted(&name)[..]].concat())
}

/// Statements that take away what DROP OWNED takes from these roles. Like the server this goes by the catalogs as they
/// are now, not by the transaction's snapshot, and leaves an owner his rights.
fn revoked(roles: &[Oid]) -> Vec<Vec<u8>> {
    // SAFETY: inside a transaction; the server does the same whenever it takes a lock.
    unsafe { pg_sys::AcceptInvalidationMessages() };
    let (replicated, named) = database();
    let parameters = acl::parameters().into_iter();
    let parameters = parameters
        .map(|(name, oid)| (acl::PARAMETERS, oid, [b"PARAMETER ", &quoted(&name)[..]].concat()));
    let mut texts = Vec::new();
    for (class, oid, object) in parameters.chain([(pg_sys::DatabaseRelationId, replicated, named)])
    {
        let Some(acl::Acl { owner, items: Some(items), .. }) = acl::read(class, oid) else {
            continue;
        };
        let has =
            |role: &&Oid| **role != owner && items.iter().any(|item| item.ai_grantee == **role);
        for role in roles.iter().filter(has) {
            texts.push(
                [b"REVOKE ALL ON ", &object[..], b" FROM ", &name(*role), b" CASCADE"].concat(),
            );
        }
    }
    for one in acl::memberships(None).into_iter().filter(|one| roles.contains(&one.grantor)) {
        let [role, member, by] = [one.role, one.member, one.grantor].map(name);
        texts.push(
            [b"REVOKE ", &role[..], b" FROM ", &member, b" GRANTED BY ", &by, b" CASCADE"].concat(),
        );
    }
    texts
}
