//! Who runs what a user has written, while this process executes a statement of his on another node.
//!
//! Workers and the nodes' own sessions belong to a superuser, and who has logged in as one may become
//! anybody. To act as the user is not enough: SET SESSION AUTHORIZATION asks who has logged in, and what
//! is left for the end of the transaction (deferred triggers, cursors WITH HOLD) runs as the process
//! itself. So a function of his never runs without one of these:
//!
//! - [`Login`]: for the server this process is then one to which the user has logged in, and the server refuses
//!   what it refuses on his own node. Minor releases before 15.9 and 16.5 cannot do that.
//! - [`RESTRICTED`], the server's own way to run functions that nobody has called, as in the index of a table
//!   that autovacuum visits: no other role, no temporary objects, nothing that would run later. Schema changes
//!   have this as well. Not so what every node executes by itself, such as `multimaster.remote_functions`,
//!   which may do all that.

use crate::pg::compat;
use crate::pg::parse::{elements, tag};
use mtm_logrep::ddl::Statement;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// A security context in which nobody becomes somebody else, now or later.
pub(super) const RESTRICTED: u32 =
    pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_RESTRICTED_OPERATION;

/// While this exists, the server takes another role for the one that has logged in.
pub(super) struct Login {
    before: Authenticated,
}

/// Who has logged in, and whether he is a superuser.
#[derive(Clone, Copy)]
struct Authenticated(Oid, bool);

impl Login {
    /// Begins. `None` if this minor release of the server cannot: then the user is to be restricted.
    pub(super) fn begin(role: Oid) -> Option<Self> {
        // SAFETY: reads a variable of this process.
        let before = Authenticated::new(unsafe { pg_sys::GetAuthenticatedUserId() });
        Authenticated::new(role).set().then_some(Self { before })
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.before.set();
    }
}

impl Authenticated {
    fn new(role: Oid) -> Self {
        // SAFETY: a catalog look-up inside a transaction.
        Self(role, unsafe { pg_sys::superuser_arg(role) })
    }

    /// Others go on seeing a process of the server's: nobody who may end his own sessions may end this one.
    fn set(self) -> bool {
        // SAFETY: a process has its entry in shared memory until it ends; the field is written at once.
        unsafe {
            let process = pg_sys::MyProc;
            let shown = (*process).roleId;
            let done = compat::set_authenticated_user(self.0, self.1);
            (*process).roleId = shown;
            done
        }
    }
}

/// Takes the restrictions back for a statement that writes down which role somebody's sessions, or a function,
/// will have: the server refuses even that to whoever is restricted. Returns whether it did: then the
/// statement may leave something behind, as what every node executes by itself.
///
/// # Safety
/// A fresh tree of the parser, within [`super::context::within`].
pub(super) unsafe fn allow_own_roles(stmt: *const pg_sys::Node, security_context: u32) -> bool {
    // SAFETY: each arm reads the node as what its tag says; variables of this process.
    unsafe {
        let writes = match tag(stmt) {
            // No function runs.
            NodeTag::T_AlterRoleSetStmt | NodeTag::T_AlterDatabaseSetStmt => true,
            // The default of an argument may be a literal that a user's functions check.
            NodeTag::T_CreateFunctionStmt => {
                is_logged_in() && sets_role((*stmt.cast::<pg_sys::CreateFunctionStmt>()).options)
            }
            NodeTag::T_AlterFunctionStmt => {
                is_logged_in() && sets_role((*stmt.cast::<pg_sys::AlterFunctionStmt>()).actions)
            }
            _ => false,
        };
        if writes {
            pg_sys::SetUserIdAndSecContext(pg_sys::GetUserId(), security_context.cast_signed());
        }
        writes
    }
}

/// Whether the server takes the session's user for the one that has logged in.
fn is_logged_in() -> bool {
    // SAFETY: variables of this process.
    unsafe { pg_sys::GetAuthenticatedUserId() == pg_sys::GetSessionUserId() }
}

/// Whether one of a function's options is a setting of this kind.
///
/// # Safety
/// Options as the parser makes them.
unsafe fn sets_role(options: *mut pg_sys::List) -> bool {
    // SAFETY: the caller's promise: an option with a setting has it as its argument.
    unsafe {
        elements::<pg_sys::DefElem>(options).into_iter().any(|option| {
            let setting = (*option).arg.cast::<pg_sys::VariableSetStmt>();
            tag(setting) == NodeTag::T_VariableSetStmt
                && !(*setting).name.is_null()
                && [c"role", c"session_authorization"]
                    .iter()
                    .any(|name| pg_sys::pg_strcasecmp((*setting).name, name.as_ptr()) == 0)
        })
    }
}

/// Runs what a statement that every node executes by itself has left for the end of the transaction: now,
/// while this process is its user's.
///
/// # Safety
/// Inside a transaction and [`super::context::within`], outside of any query.
pub(super) unsafe fn finish(s: &Statement) {
    if !super::deferred_triggers::fire_early() {
        return;
    }
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: pointers to our variables; after an error the transaction's abort sets them back. No query
    // runs and no portal is in use.
    unsafe {
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
        if s.security_context != 0 {
            // It came from a function with the rights of its owner, who has nothing to do with the rest.
            pg_sys::SetUserIdAndSecContext(pg_sys::GetOuterUserId(), context);
        }
        pg_sys::AfterTriggerFireDeferred();
        pg_sys::PortalHashTableDeleteAll();
        pg_sys::SetUserIdAndSecContext(user, context);
    }
}
