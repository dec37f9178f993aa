//! What this session's writes are to the cluster.

use super::{proc, shmem, xact};
use crate::report;
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys;

/// Application name of sessions that are not supervised.
pub const ADMIN: &str = "mtm_admin";
/// The same for the server's own strings.
pub const ADMIN_NAME: &core::ffi::CStr = c"mtm_admin";

/// Names under which nodes connect to each other. Anybody may call himself so: see [`is_peer`].
const PEERS: [&str; 2] = ["mtm_dmq", "mtm_receiver"];
/// What compares the nodes' data.
pub const CHECK: &core::ffi::CStr = c"mtm_check";

/// Whether sessions of this name are those that nodes have with each other, or an administrator's.
pub fn is_of_nodes(application: &str) -> bool {
    let is_check = application.as_bytes() == CHECK.to_bytes();
    PEERS.contains(&application) || application == ADMIN || is_check
}

thread_local! {
    /// Who has logged in.
    static LOGIN: Cell<Login> = const { Cell::new(Login { superuser: false, reserved: false }) };
    /// Whether a statement runs that was looked at for the other nodes.
    static IS_CAPTURING: Cell<bool> = const { Cell::new(false) };
}

/// Says whether one does. Its functions cannot take the rest of it out of sight by another `application_name`.
pub fn set_capturing(is: bool) {
    IS_CAPTURING.set(is);
}

/// Whether one does.
pub fn is_capturing() -> bool {
    IS_CAPTURING.get()
}

/// Whether this session has the name of one that is not supervised, and that counts.
pub fn is_admin() -> bool {
    xact::is_application(ADMIN_NAME) && !IS_CAPTURING.get()
}

/// What the role may do that has logged in to this session. `SET ROLE` does not change it.
#[derive(Clone, Copy, Debug)]
pub struct Login {
    /// Everything. Nobody else can do what nodes do with each other.
    pub superuser: bool,
    /// Take the last connections.
    pub reserved: bool,
}

/// Notes who has logged in.
pub fn begin(login: Login) {
    LOGIN.set(login);
}

/// Who has logged in; nobody special in background workers.
pub fn login() -> Login {
    LOGIN.get()
}

/// In a session that another node has opened for a user's statement, and that is let in as a superuser's: ends it if
/// it has taken one of the last connections, which are for administrators.
pub fn leave_last_connections() {
    if !proc::has_room(0) {
        report::fatal(
            PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS,
            "remaining connection slots are reserved for superusers",
            "Other nodes take part in the statement in sessions of their own.",
            "Raise max_connections there, or let fewer clients connect.",
        );
    }
}

/// Whether this session was opened for replication.
pub fn is_walsender() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::am_walsender }
}

/// Whether this session, whose `application_name` is given, is another node's.
pub fn is_peer(application: &str) -> bool {
    login().superuser && PEERS.contains(&application)
}

/// Whether this session compares the nodes' data.
pub fn is_check() -> bool {
    login().superuser && xact::is_application(CHECK)
}

/// Whether this process is in the replicated database, be it of a node, a standby or a copy.
pub fn is_in_replicated_database() -> bool {
    xact::my_database() == shmem::header().database.load(Ordering::Relaxed)
}

/// Whether this process is in the replicated database of a node.
pub fn is_in_cluster() -> bool {
    shmem::header().configured.load(Ordering::Acquire) != 0 && is_in_replicated_database()
}

/// Whether what this session writes is replicated.
pub fn replicates() -> bool {
    is_in_cluster() && xact::is_ordinary_process() && !is_admin()
}

/// Whether all nodes know this protocol, so that what is new in it may be written.
pub fn writes(protocol: Protocol) -> bool {
    shmem::header().protocol.load(Ordering::Acquire) >= protocol.number()
}

/// What `session_replication_role` says.
pub fn is_replica() -> bool {
    // SAFETY: a setting of this process.
    unsafe {
        pg_sys::SessionReplicationRole == pg_sys::SESSION_REPLICATION_ROLE_REPLICA.cast_signed()
    }
}

/// Whether this process tells peers of each statement that writes in replica mode. A subscription writes without any.
pub fn says_replica_mode() -> bool {
    writes(Protocol::THIRD) && !xact::is_subscriber()
}
