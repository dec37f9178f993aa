//! DROP OWNED and REASSIGN OWNED in a database that is not replicated. Most of it concerns that database
//! alone; rights on the replicated one, its owner and rights to settings are the same on all nodes.

use super::effects::Effect;
use super::{context, emit, mark_replicable};
use crate::pg::encoding::SqlText;
use crate::pg::parse::{oids, tag};
use crate::pg::shmem;
use crate::pg::spi::Spi;
use crate::transaction::{other_databases, writes_past_cluster};
use core::sync::atomic::Ordering;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{self, NodeTag};
use pgrx::spi;
use std::cell::RefCell;

const REVOKED: &str = "SELECT DISTINCT format('REVOKE ALL ON %s FROM %I CASCADE', object, rolname)
     FROM (SELECT format('DATABASE %I', datname), (aclexplode(datacl)).grantee
             FROM pg_database WHERE oid = $1
           UNION ALL
           SELECT format('PARAMETER %I', parname), (aclexplode(paracl)).grantee FROM pg_parameter_acl)
          granted(object, grantee)
     JOIN pg_roles r ON r.oid = grantee WHERE r.oid = ANY ($2)
     UNION ALL SELECT format('REVOKE %I FROM %I GRANTED BY %I CASCADE', r.rolname, m.rolname, g.rolname)
     FROM pg_auth_members a JOIN pg_roles r ON r.oid = roleid JOIN pg_roles m ON m.oid = member
     JOIN pg_roles g ON g.oid = grantor
     WHERE grantor = ANY ($2) AND current_setting('server_version_num')::int >= 160000";

const REASSIGNED: &str = "SELECT format('ALTER DATABASE %I OWNER TO %s', datname, $3::regrole)
     FROM pg_database WHERE oid = $1";

thread_local! {
    /// What the other nodes are to execute if the running REASSIGN OWNED gives the replicated database away. Whether it
    /// does only the server can say, when it does: this transaction's snapshot may show a former owner.
    static REASSIGNING: RefCell<Vec<Statement>> = const { RefCell::new(Vec::new()) };
}

/// Takes notice of what the server reports.
pub(super) fn notice(effect: Effect) {
    let replicated = shmem::header().database.load(Ordering::Relaxed);
    if effect.class == pg_sys::DatabaseRelationId && effect.object.to_u32() == replicated {
        announce(REASSIGNING.take());
    }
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
                (ask(REVOKED, roles((*drop).roles), None), false)
            }
            NodeTag::T_ReassignOwnedStmt => {
                let reassign = stmt.cast::<pg_sys::ReassignOwnedStmt>();
                let new = pg_sys::get_rolespec_oid((*reassign).newrole, false);
                // Only a superuser may give a database to whom he likes; here the server looks at other rights.
                (ask(REASSIGNED, roles((*reassign).roles), Some(new)), true)
            }
            _ => return Vec::new(),
        }
    };
    let texts = texts.unwrap_or_else(|error| pgrx::error!("cannot read the catalogs: {error}"));
    let statement = |text: SqlText| {
        let mut one = context::statement(text.0, Rows::Ordinary, Flags::NONE);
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
unsafe fn roles(named: *mut pg_sys::List) -> Vec<pg_sys::Oid> {
    // SAFETY: a list of RoleSpec nodes; the result is one of numbers.
    unsafe { oids(pg_sys::roleSpecsToIds(named)) }
}

/// Texts of statements for the replicated database, these roles and a new owner.
fn ask(
    query: &str,
    roles: Vec<pg_sys::Oid>,
    new: Option<pg_sys::Oid>,
) -> Result<Vec<SqlText>, spi::Error> {
    let replicated = pg_sys::Oid::from(shmem::header().database.load(Ordering::Relaxed));
    Spi::connect(|client| {
        let mut parameters = vec![replicated.into(), roles.into()];
        parameters.extend(new.map(DatumWithOid::from));
        let rows = client.select(query, None, &parameters)?;
        rows.map(|row| row.get::<SqlText>(1).map(Option::unwrap_or_default)).collect()
    })
}
