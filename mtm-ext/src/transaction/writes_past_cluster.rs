//! Writes past the cluster, on one node only: what a session with `application_name = mtm_admin` writes stays on
//! this node, and the nodes differ from then on. Reading so is everybody's right, writing is not.

use crate::pg::{name_givers, parse, rights, session, xact};
use crate::report;
use core::cell::Cell;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};

thread_local! {
    /// Whether the log says that this session does it.
    static TOLD: Cell<bool> = const { Cell::new(false) };
    /// The last transaction that has locked something while it [`only_looks`].
    static LOCKED_IN: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Whether this session would write past the cluster if it wrote.
pub fn is_past() -> bool {
    session::is_admin() && session::is_in_cluster() && xact::is_ordinary_process()
}

/// Whether the rows of this table would be replicated.
pub fn has_replicated_rows(relation: Oid) -> bool {
    xact::is_logged_table(relation) && !crate::ddl::is_local(relation)
}

/// The same, or those of one of its partitions: what is written to the table may get there.
pub fn leads_to_replicated_rows(relation: Oid) -> bool {
    // SAFETY: a catalog look-up inside a transaction; 0 if there is no such relation.
    let kind = || unsafe { pg_sys::get_rel_relkind(relation) } as u8;
    has_replicated_rows(relation)
        || kind() == pg_sys::RELKIND_PARTITIONED_TABLE
            && crate::ddl::family(relation).into_iter().any(has_replicated_rows)
}

/// A role in whose name the session acts now, and who may not write past the cluster. A function that runs as its owner
/// has no more right than he, also when a superuser's ANALYZE calls it.
fn without_right() -> Option<Oid> {
    let user = rights::User::current();
    // Foreign keys and repairs act as the table's owner, on behalf of the session; not those that a function of
    // maintenance sets off.
    let flags = pg_sys::SECURITY_NOFORCE_RLS | pg_sys::SECURITY_RESTRICTED_OPERATION;
    let is_own = user.security_context() & flags == pg_sys::SECURITY_NOFORCE_RLS
        || crate::ddl::watched::is_repairing();
    let current = (!is_own).then(|| user.role());
    // A repair lends a superuser's session to the owner.
    let is_lent = crate::ddl::watched::is_repairing() && session::login().superuser;
    let roles = [(!is_lent).then(rights::outer_role), current];
    let givers = if session::is_admin() { name_givers::all() } else { Vec::new() };
    roles
        .into_iter()
        .flatten()
        .chain(givers)
        .find(|role| !rights::is_superuser(*role) && !may_execute(*role))
}

/// Whether [`writes`] lets it pass.
pub fn may_write() -> bool {
    without_right().is_none()
}

/// Whether this session has the name but not the right. Its locks and notifications must not stay on this node either:
/// they may be those of another role's function. Sessions that nodes open for a user's statement have the right.
pub fn only_looks() -> bool {
    is_past() && (!session::login().superuser || !name_givers::all().is_empty()) && !may_write()
}

/// This transaction is about to lock rows or tables.
pub fn locks(transaction: u32) {
    if only_looks() {
        LOCKED_IN.set(Some(transaction));
    }
}

/// Before it commits writes: an ERROR if they go to nodes that have not heard of these locks.
pub(super) fn check_locks(transaction: u32) {
    if LOCKED_IN.take() == Some(transaction) && session::replicates() {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied to write on all nodes under locks of one",
            "The transaction has locked rows or tables with application_name = mtm_admin.",
            "Change application_name between transactions.",
        );
    }
}

/// Before a statement: an ERROR if it would have other people's sessions write past the cluster, or pass for a node's.
///
/// # Safety
/// A utility statement, inside a transaction.
pub unsafe fn check_default(stmt: *const pg_sys::Node) {
    // SAFETY: nodes are read as what their tags say; name and value are null or C strings.
    unsafe {
        let setting = match parse::tag(stmt) {
            NodeTag::T_AlterDatabaseSetStmt => {
                (*stmt.cast::<pg_sys::AlterDatabaseSetStmt>()).setstmt
            }
            NodeTag::T_AlterRoleSetStmt
                if (*stmt.cast::<pg_sys::AlterRoleSetStmt>()).role.is_null() =>
            {
                (*stmt.cast::<pg_sys::AlterRoleSetStmt>()).setstmt
            }
            _ => return,
        };
        if !parse::bytes((*setting).name).eq_ignore_ascii_case(b"application_name")
            || pg_sys::superuser()
        {
            return;
        }
        let name = parse::bytes(pg_sys::ExtractSetVariableArgs(setting));
        let name = String::from_utf8_lossy(&name);
        if session::is_of_nodes(&name) {
            report::error(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                format!("permission denied to make {name} the application_name of a database"),
                "Sessions of that name are not treated as those of clients.",
                "",
            );
        }
    }
}

/// The session is about to write, or has written, what other nodes do not get.
pub fn writes() {
    if let Some(role) = without_right() {
        refuse(&rights::name_of(role));
    }
    if !TOLD.replace(true) {
        let role = rights::name_of(rights::outer_role());
        report::log(
            format!("multimaster: role \"{role}\" writes on this node only, as mtm_admin"),
            "Run SELECT * FROM mtm.compare() afterwards: it shows where the nodes differ.",
        );
    }
}

/// Whether the role was let. In another database anybody could have made a function of that name.
fn may_execute(role: Oid) -> bool {
    session::is_in_replicated_database() && rights::may_execute(role, c"mtm", c"write_locally")
}

fn refuse(role: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        "permission denied to write on this node only",
        "With application_name = mtm_admin the other nodes do not get what is written, and would \
         differ from this one.",
        &format!(
            "Use another application_name to write on all nodes. To let role \"{role}\" repair \
             single nodes, GRANT EXECUTE ON FUNCTION mtm.write_locally()."
        ),
    )
}
