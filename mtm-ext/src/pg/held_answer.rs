//! The answer to a client's statement, held back so that another one can take its place.
//!
//! The server keeps small answers in its buffer anyway until the transaction has ended. Here they are kept in front of that
//! buffer, until something else is to be sent or the client is to see them.

use super::sys::{self, PQcommMethods};
use core::cell::{Cell, RefCell};
use core::ffi::{c_char, c_int};

/// So many bytes are held at most.
const MOST: usize = 64 * 1024;
/// Kinds of messages: `RowDescription`, `DataRow`, `CommandComplete`.
const COLUMNS: u8 = b'T';
const ROW: u8 = b'D';
const TAG: u8 = b'C';
/// `NoticeResponse`, and `PortalSuspended`, which comes in the place of the tag.
const NOTICE: u8 = b'N';
const SUSPENDED: u8 = b's';
/// `CloseComplete`: some drivers close a portal or a statement between its execution and the Sync.
const CLOSED: u8 = b'3';

/// How much of an answer is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Held {
    /// Messages pass.
    Nothing,
    /// All so far; its tag is yet to come.
    Rows,
    /// All, with its tag.
    Whole,
}

#[derive(Default)]
struct Messages {
    /// The kind of each, and where it ends.
    ends: Vec<(u8, usize)>,
    bytes: Vec<u8>,
}

thread_local! {
    /// The server's methods, once ours stand in their place.
    static SERVER: Cell<*const PQcommMethods> = const { Cell::new(core::ptr::null()) };
    static HELD: Cell<Held> = const { Cell::new(Held::Nothing) };
    /// See [`insist`].
    static INSISTS: Cell<bool> = const { Cell::new(false) };
    /// They go first when anything is sent.
    static MESSAGES: RefCell<Messages> = RefCell::default();
    /// What is sent in the place of the next tag.
    static OTHER_TAG: Cell<Option<Vec<u8>>> = const { Cell::new(None) };
    /// Whether the next tag is to become that.
    static TAKES_TAG: Cell<bool> = const { Cell::new(false) };
}

static OURS: PQcommMethods = PQcommMethods {
    comm_reset: Some(reset),
    flush: Some(flush),
    flush_if_writable: Some(flush_if_writable),
    is_send_pending: Some(is_send_pending),
    putmessage: Some(put),
    putmessage_noblock: Some(put_without_waiting),
};

/// Holds the answer that comes next. In a process that has a client.
pub fn hold() {
    if SERVER.get().is_null() {
        // SAFETY: a variable of this process; both tables live for ever.
        SERVER.set(unsafe { (&raw mut sys::PqCommMethods).replace(&raw const OURS) });
    }
    release();
    HELD.set(Held::Rows);
}

/// The answer has one row at most, and the commit follows at once: all of it is held but an error.
pub fn insist() {
    INSISTS.set(HELD.get() != Held::Nothing);
}

/// How much is held of it.
pub fn held() -> Held {
    HELD.get()
}

/// Holds nothing more. What is held goes out with whatever is sent next, when no locks have to wait for the client.
pub fn let_go() {
    HELD.set(Held::Nothing);
    INSISTS.set(false);
}

/// The client will not get what is held. Returns for how many Close messages it still lacks [`confirm_close`].
pub fn discard() -> usize {
    let_go();
    MESSAGES.take().ends.iter().filter(|(kind, _)| *kind == CLOSED).count()
}

/// Answers one of them, behind the tag.
pub fn confirm_close() {
    // SAFETY: a message without bytes.
    unsafe { put(CLOSED as c_char, core::ptr::null(), 0) };
}

/// The tag that `send` sends is what the client gets in the place of the next one.
pub fn replace_tag(send: impl FnOnce()) {
    TAKES_TAG.set(true);
    send();
    TAKES_TAG.set(false);
}

/// No tag comes for this statement.
pub fn forget_tag() {
    OTHER_TAG.take();
}

fn server() -> &'static PQcommMethods {
    // SAFETY: set before ours are called; the server's table lives for ever.
    unsafe { &*SERVER.get() }
}

fn send(kind: u8, body: &[u8]) -> c_int {
    // SAFETY: the server's method, which copies the bytes. It raises no ERROR: it reports failure, or ends the process.
    server()
        .putmessage
        .map_or(0, |put| unsafe { put(kind as c_char, body.as_ptr().cast(), body.len()) })
}

fn release() {
    let_go();
    if MESSAGES.with_borrow(|messages| messages.ends.is_empty()) {
        return;
    }
    // A process that is ended while it sends comes here again.
    let mut messages = MESSAGES.take();
    let mut from = 0;
    for (kind, to) in messages.ends.drain(..) {
        send(kind, &messages.bytes[from..to]);
        from = to;
    }
    messages.bytes.clear();
    messages.bytes.shrink_to(MOST);
    MESSAGES.set(messages);
}

fn keep(kind: u8, body: &[u8]) -> bool {
    let insists = INSISTS.get();
    (HELD.get() == Held::Rows && matches!(kind, COLUMNS | ROW | TAG)
        || HELD.get() == Held::Whole && kind == CLOSED
        || insists && matches!(kind, NOTICE | SUSPENDED))
        && MESSAGES.with_borrow_mut(|messages| {
            let end = messages.bytes.len() + body.len();
            let fits = insists || end.max(messages.ends.len()) <= MOST;
            if fits {
                messages.bytes.extend_from_slice(body);
                messages.ends.push((kind, end));
            }
            fits
        })
}

unsafe extern "C-unwind" fn put(kind: c_char, start: *const c_char, length: usize) -> c_int {
    let kind = kind as u8;
    let body = if length == 0 {
        &[]
    } else {
        // SAFETY: the server's arguments: so many bytes, or perhaps null for none.
        unsafe { core::slice::from_raw_parts(start.cast(), length) }
    };
    if kind == TAG {
        if TAKES_TAG.get() {
            OTHER_TAG.set(Some(body.to_vec()));
            return 0;
        }
        if let Some(other) = OTHER_TAG.take() {
            release();
            return send(kind, &other);
        }
    }
    if !keep(kind, body) {
        release();
        return send(kind, body);
    }
    if matches!(kind, TAG | SUSPENDED) {
        HELD.set(Held::Whole);
    }
    0
}

unsafe extern "C-unwind" fn put_without_waiting(kind: c_char, start: *const c_char, length: usize) {
    release();
    if let Some(put) = server().putmessage_noblock {
        // SAFETY: the server's method and arguments.
        unsafe { put(kind, start, length) }
    }
}

unsafe extern "C-unwind" fn flush() -> c_int {
    // The server flushes after each notice.
    if INSISTS.get() {
        return 0;
    }
    release();
    // SAFETY: the server's method.
    server().flush.map_or(0, |flush| unsafe { flush() })
}

unsafe extern "C-unwind" fn flush_if_writable() -> c_int {
    release();
    // SAFETY: the server's method.
    server().flush_if_writable.map_or(0, |flush| unsafe { flush() })
}

unsafe extern "C-unwind" fn is_send_pending() -> bool {
    release();
    // SAFETY: the server's method.
    server().is_send_pending.is_some_and(|is_pending| unsafe { is_pending() })
}

unsafe extern "C-unwind" fn reset() {
    if let Some(reset) = server().comm_reset {
        // SAFETY: the server's method.
        unsafe { reset() }
    }
}
