//! When the kernel gives up a connection on which nothing is acknowledged any more: its other end has vanished, or a firewall
//! has forgotten it. By itself that takes a quarter of an hour, and for two nodes nothing else would end it.
//!
//! A peer that is only slow, or stands still, acknowledges until its socket is full. Sessions that wait for an answer need keepalives, too.

use crate::guc;
use core::ffi::c_int;

/// Leaves time for a few retransmissions.
const LEAST_MS: c_int = 3_000;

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
