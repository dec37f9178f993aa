//! When the kernel gives up a connection on which nothing is acknowledged any more: its other end has vanished, or a firewall
//! has forgotten it. By itself that takes a quarter of an hour, and for two nodes nothing else would end it.
//!
//! A peer that is only slow, or stands still, acknowledges until its socket is full. Sessions that wait for an answer need keepalives, too.

use crate::guc;
use core::ffi::c_int;

/// Leaves time for a few retransmissions.
const LEAST_MS: c_int = 3_000;
/// So many keepalives fit into the limit of silence: a single one may be lost.
const PROBES: i32 = 6;
/// The kernel takes no longer one between two of them.
const LONGEST_PAUSE_S: i32 = i16::MAX as i32;

/// Well beyond a read lease, which must be over before one end alone takes the connection for closed (specs/adr/0118).
pub(super) fn limit_ms() -> c_int {
    guc::HEARTBEAT_RECV_TIMEOUT.get().saturating_mul(3).max(LEAST_MS)
}

/// Gives a socket that limit. One that is not of TCP needs none.
pub(super) fn set_limit(socket: c_int, ms: c_int) {
    let (value, size) = ((&raw const ms).cast(), size_of_val(&ms) as libc::socklen_t);
    // SAFETY: the kernel reads one integer, and refuses a number that is no such socket.
    unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, value, size) };
}

/// libpq's keywords by which both ends of a session learn of its loss, unless the user has his own in `conninfo`. A node that
/// is cut off leaves nobody out, nor does one that has lost this connection alone.
pub(super) fn keepalives(conninfo: &str) -> Vec<(&'static str, String)> {
    if conninfo.contains("keepalives") {
        return Vec::new();
    }
    // The other end would give up sooner than the user wants.
    if conninfo.contains("tcp_user_timeout") {
        return vec![("keepalives_idle", "30".to_owned())];
    }
    let pause_s = (limit_ms() / 1000 / PROBES).clamp(1, LONGEST_PAUSE_S);
    [("keepalives_idle", pause_s), ("keepalives_interval", pause_s), ("keepalives_count", PROBES)]
        .map(|(name, value)| (name, value.to_string()))
        .into()
}
