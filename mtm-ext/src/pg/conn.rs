//! Connections to other nodes through libpq: conninfo, TLS, .pgpass and pg_hba.conf all apply.
//!
//! Every wait is a latch wait, so that a worker can be told to stop at any time. Who must not wait
//! at all opens its connections with [`super::connecting::Opening`].

use super::dns::{self, Lookup, Way};
use super::proc::{self, Interest};
use super::{shmem, silence};
use core::fmt::Write;
use core::sync::atomic::{AtomicU64, Ordering};
use mtm_core::NodeId;
use pq_sys as pq;
use std::ffi::{CStr, CString};
use thiserror::Error;

/// Is called again and again while an answer is waited for, and dropped after that.
type Meanwhile = Box<dyn FnMut()>;

/// What went wrong on a connection.
#[derive(Clone, Debug, Error)]
pub enum ConnError {
    /// No connection, or it broke.
    #[error("{0}")]
    Connection(String),
    /// The server answered with an error.
    #[error("{message}")]
    Server {
        /// Five characters.
        sqlstate: String,
        /// Primary message.
        message: String,
        /// Detail, may be empty.
        detail: String,
        /// Hint, may be empty.
        hint: String,
    },
}

impl ConnError {
    /// What this session's user may read of it. The text of libpq names host and role of a connection string, which is for
    /// superusers: for others it goes to the log.
    pub fn for_user(&self) -> String {
        use super::rights;
        if matches!(self, Self::Connection(_))
            && !(super::sqlrun::is_superuser() && rights::is_superuser(rights::outer_role()))
        {
            pgrx::ereport!(
                pgrx::PgLogLevel::LOG_SERVER_ONLY,
                pgrx::PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
                format!("multimaster: {self}")
            );
            return "there is no connection; the server's log says why".to_owned();
        }
        self.to_string()
    }
}

/// What nodes ask each other begins with it: whoever looks at a server's sessions sees whose they are.
pub const MARK: &str = "/* multimaster */ ";

/// Fails in a database without the extension, where anybody may have made a schema `mtm` and functions in it. It comes
/// before the first of them is called on a server that need not be a node, or not any more.
pub const REQUIRE_EXTENSION: &str = "DO $$ BEGIN \
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'multimaster') THEN \
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'the database does not have the extension multimaster'; \
    END IF; END $$";

/// Rows of text values; NULL is `None`.
pub type Rows = Vec<Vec<Option<String>>>;

/// One message of a COPY.
#[derive(Debug)]
pub enum CopyIn {
    /// A message.
    Data(Vec<u8>),
    /// None is there yet.
    WouldBlock,
    /// The other side ended the COPY.
    End,
}

/// A connection to another server.
#[derive(Debug)]
pub struct Conn {
    raw: *mut pq::PGconn,
    id: u64,
    /// How long an answer may take; `None` is for ever.
    patience_us: Option<u64>,
    /// What is sent must not begin with [`MARK`]: commands of replication have no comments.
    replicates: bool,
    /// The node at the other end, if no answer is waited for once it is lost.
    node: Option<NodeId>,
    /// The [limit of silence](silence) that its socket has; `None` if the user has set one.
    silence_ms: Option<i32>,
    /// See [`Self::has_unread`].
    has_unread: bool,
    /// What to begin when an answer is slow to come.
    pub(super) when_slow: Option<fn() -> Meanwhile>,
}

/// What libpq waits for while it connects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// To read.
    Read,
    /// To write.
    Write,
    /// For nothing: the connection is there.
    Done,
}

/// What there is of an answer.
pub enum Answer {
    /// The next part of it, or its end.
    Part(Option<PgResult>),
    /// Nothing yet.
    Waits {
        /// The question has left entirely.
        sent: bool,
    },
}

/// Connections made by this process.
static MADE: AtomicU64 = AtomicU64::new(0);

/// Names something that this process may wait for, other than all that it has named before.
pub(super) fn new_id() -> u64 {
    MADE.fetch_add(1, Ordering::Relaxed)
}

impl Drop for Conn {
    fn drop(&mut self) {
        // SAFETY: `raw` came from PQconnectStartParams and is freed once.
        unsafe { pq::PQfinish(self.raw) }
    }
}

/// As libpq does, but indented: a user's function may have said it, and no line is to pass for an entry of the log.
unsafe extern "C" fn log_notice(_: *mut core::ffi::c_void, text: *const core::ffi::c_char) {
    // SAFETY: a C string of libpq's, for the time of this call.
    for line in unsafe { CStr::from_ptr(text) }.to_string_lossy().split_terminator(['\n', '\r']) {
        let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("\t{line}\n").as_bytes());
    }
}

fn c(text: &str) -> Result<CString, ConnError> {
    CString::new(text)
        .map_err(|_| ConnError::Connection("a connection string contains a zero byte".to_owned()))
}

/// The database that a connection string names, if it does.
///
/// # Errors
/// With libpq's text when it is no connection string.
pub fn database_of(conninfo: &str) -> Result<Option<String>, String> {
    let named = options(conninfo)?.into_iter().find(|(keyword, _)| keyword == "dbname");
    Ok(named.map(|(_, name)| name).filter(|name| !name.is_empty()))
}

/// A connection string, or a URI, for messages.
pub fn without_password(conninfo: &str) -> String {
    let shown = |(keyword, value): (String, String)| {
        let hidden = keyword == "password" || keyword == "sslpassword";
        (!hidden).then(|| format!("{keyword}={value}"))
    };
    let options = options(conninfo).unwrap_or_default();
    options.into_iter().filter_map(shown).collect::<Vec<_>>().join(" ")
}

/// Bytes as the text of a parameter of type `bytea`.
pub fn bytea(bytes: &[u8]) -> String {
    bytes.iter().fold("\\x".to_owned(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Settings of every session of a node on another server. The owner of a database, and a role for itself, can
/// set defaults with ALTER DATABASE and ALTER ROLE, also for a superuser's sessions: there, names without a
/// schema would lead to operators, types and functions of theirs. And the server would read other characters than were
/// quoted: in some encodings a backslash is the end of one. With SQL_ASCII nothing is converted.
const SETTINGS: &str = "-c search_path=pg_catalog,pg_temp -c role=none \
    -c client_encoding=SQL_ASCII -c standard_conforming_strings=on -c backslash_quote=off \
    -c array_nulls=on -c transform_null_equals=off -c quote_all_identifiers=off -c bytea_output=hex \
    -c gin_fuzzy_search_limit=0 -c local_preload_libraries= -c default_transaction_isolation=read\\ committed \
    -c default_transaction_read_only=off -c default_transaction_deferrable=off \
    -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 \
    -c exit_on_error=off -c idle_session_timeout=0 -c wal_sender_timeout=0 -c tcp_user_timeout=0 \
    -c log_parameter_max_length_on_error=0";

/// The keyword `options` for a session of ours: what the connection string has, what every such session
/// needs, and what this one wants.
fn with_settings(conninfo: &str, wanted: Option<&str>) -> String {
    let given = options(conninfo).unwrap_or_default();
    let given = given.iter().find(|(keyword, _)| keyword == "options").map(|(_, value)| &**value);
    [given, Some(SETTINGS), wanted].into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// What a connection string sets, as libpq reads it.
pub fn options(conninfo: &str) -> Result<Vec<(String, String)>, String> {
    let text = CString::new(conninfo).map_err(|_| "it contains a zero byte".to_owned())?;
    let mut why = core::ptr::null_mut();
    // SAFETY: a C string; the answer is an array that ends with a null keyword, or null and then
    // perhaps a text. Both are libpq's and freed here.
    unsafe {
        let options = pq::PQconninfoParse(text.as_ptr(), &raw mut why);
        if options.is_null() {
            let known = !why.is_null();
            let text = known.then(|| CStr::from_ptr(why).to_string_lossy().into_owned());
            pq::PQfreemem(why.cast());
            return Err(text.unwrap_or_else(|| "out of memory".to_owned()));
        }
        Ok(take_options(options))
    }
}

/// Those that have a value.
///
/// # Safety
/// An array of libpq's that ends with a null keyword, or null. It is freed here.
unsafe fn take_options(options: *mut pq::PQconninfoOption) -> Vec<(String, String)> {
    let (mut option, mut found) = (options, Vec::new());
    // SAFETY: the caller's promise.
    unsafe {
        while !option.is_null() && !(*option).keyword.is_null() {
            if !(*option).val.is_null() {
                let text = |text| CStr::from_ptr(text).to_string_lossy().into_owned();
                found.push((text((*option).keyword), text((*option).val)));
            }
            option = option.add(1);
        }
        pq::PQconninfoFree(options);
    }
    found
}

/// There is no connection when there should be one at the latest.
pub(super) fn timed_out() -> ConnError {
    ConnError::Connection("connection timed out".to_owned())
}

/// How often to look whether the node at the other end is lost.
const LOOK_US: u64 = 200_000;

/// For who needs an answer of this node.
///
/// # Errors
/// When the cluster goes on without it, and it is silent.
pub fn refuse_lost(node: NodeId) -> Result<(), ConnError> {
    if shmem::header().lost_set().contains(node) {
        return Err(ConnError::Connection("the cluster has lost the node".to_owned()));
    }
    Ok(())
}

/// Waits for names that are looked up.
fn await_way(lookup: &Lookup, left: impl Fn() -> Option<u64>) -> Result<Way, ConnError> {
    loop {
        if let Some(way) = lookup.poll()? {
            return Ok(way);
        }
        let left = left();
        if left == Some(0) {
            return Err(lookup.timed_out());
        }
        let wait_us = left.unwrap_or(u64::MAX).min(lookup.due_us());
        proc::wait(Some(lookup.interest()), Some(wait_us));
        proc::check_interrupts();
    }
}

impl Conn {
    /// Connects. `extra` overrides the keywords of `conninfo`. `timeout_s` 0 is no limit.
    ///
    /// # Errors
    /// With libpq's text when there is no connection.
    pub fn connect(
        conninfo: &str,
        extra: &[(&str, &str)],
        timeout_s: i32,
    ) -> Result<Self, ConnError> {
        Self::connect_to(None, conninfo, extra, timeout_s)
    }

    /// The same, but nothing is waited for once this `node` is lost.
    pub(super) fn connect_to(
        node: Option<NodeId>,
        conninfo: &str,
        extra: &[(&str, &str)],
        timeout_s: i32,
    ) -> Result<Self, ConnError> {
        let limit_us = match timeout_s {
            ..=0 => None,
            s => Some(s.max(2).unsigned_abs() as u64 * 1_000_000),
        };
        let start = proc::now();
        let left = || limit_us.map(|us| us.saturating_sub(proc::now().since(start)));
        let way = match dns::begin(conninfo, extra)? {
            Some(lookup) => await_way(&lookup, left)?,
            None => Way::new(),
        };
        let mut conn = Self::start_on(&way, conninfo, extra)?;
        conn.node = node;
        conn.finish_connecting(left)?;
        Ok(conn)
    }

    /// [`Self::start`] where names were looked up.
    pub(super) fn start_on(
        way: &Way,
        conninfo: &str,
        extra: &[(&str, &str)],
    ) -> Result<Self, ConnError> {
        let mut all = extra.to_vec();
        all.extend(way.iter().map(|(key, value)| (*key, value.as_str())));
        Self::start(conninfo, &all)
    }

    /// Begins to connect. The socket is to be waited for as [`Step::Write`] says, then
    /// [`Self::step`] goes on.
    fn start(conninfo: &str, extra: &[(&str, &str)]) -> Result<Self, ConnError> {
        let wanted = extra.iter().rfind(|(key, _)| *key == "options").map(|(_, value)| *value);
        let mut keys = vec![c("dbname")?, c("options")?];
        let mut values = vec![c(conninfo)?, c(&with_settings(conninfo, wanted))?];
        for (key, value) in extra.iter().filter(|(key, _)| *key != "options") {
            keys.push(c(key)?);
            values.push(c(value)?);
        }
        let pointers = |strings: &[CString]| {
            let mut all: Vec<_> = strings.iter().map(|s| s.as_ptr()).collect();
            all.push(core::ptr::null());
            all
        };
        let (key_pointers, value_pointers) = (pointers(&keys), pointers(&values));
        // SAFETY: two null-terminated arrays of C strings of the same length; libpq copies them.
        let raw =
            unsafe { pq::PQconnectStartParams(key_pointers.as_ptr(), value_pointers.as_ptr(), 1) };
        if raw.is_null() {
            return Err(ConnError::Connection("out of memory".to_owned()));
        }
        // SAFETY: a new connection, and a function that needs no argument.
        unsafe { pq::PQsetNoticeProcessor(raw, Some(log_notice), core::ptr::null_mut()) };
        let replicates = extra.iter().any(|(key, _)| *key == "replication");
        let conn = Self {
            raw,
            id: new_id(),
            patience_us: None,
            replicates,
            node: None,
            silence_ms: None,
            has_unread: false,
            when_slow: None,
        };
        // SAFETY: `raw` is a connection being made.
        if unsafe { pq::PQstatus(raw) } == pq::ConnStatusType::CONNECTION_BAD {
            return Err(conn.error());
        }
        Ok(conn)
    }

    /// Goes on connecting. Only when the socket is ready: libpq takes one that is still on its way
    /// for connected.
    pub fn step(&mut self) -> Result<Step, ConnError> {
        // SAFETY: a connection being made.
        match unsafe { pq::PQconnectPoll(self.raw) } {
            pq::PostgresPollingStatusType::PGRES_POLLING_READING => Ok(Step::Read),
            pq::PostgresPollingStatusType::PGRES_POLLING_WRITING => Ok(Step::Write),
            pq::PostgresPollingStatusType::PGRES_POLLING_OK => {
                self.set_nonblocking()?;
                self.silence_ms = (!self.has_option("tcp_user_timeout")).then_some(0);
                self.limit_silence();
                Ok(Step::Done)
            }
            _ => Err(self.error()),
        }
    }

    fn finish_connecting(&mut self, left: impl Fn() -> Option<u64>) -> Result<(), ConnError> {
        let mut write = true;
        loop {
            let interest = Interest { fd: self.fd(), read: !write, write };
            let left = left();
            if left == Some(0) {
                return Err(timed_out());
            }
            let woken = proc::wait(Some(interest), self.next_look(left)?);
            proc::check_interrupts();
            if !woken.socket {
                continue;
            }
            match self.step()? {
                Step::Read => write = false,
                Step::Write => write = true,
                Step::Done => return Ok(()),
            }
        }
    }

    /// How long to wait for the socket, of the time that is `left`.
    fn next_look(&self, left: Option<u64>) -> Result<Option<u64>, ConnError> {
        let Some(node) = self.node else { return Ok(left) };
        refuse_lost(node)?;
        Ok(Some(left.unwrap_or(LOOK_US).min(LOOK_US)))
    }

    fn set_nonblocking(&mut self) -> Result<(), ConnError> {
        // SAFETY: an open connection.
        if unsafe { pq::PQsetnonblocking(self.raw, 1) } == 0 { Ok(()) } else { Err(self.error()) }
    }

    /// Whether the connection string sets it, or its service.
    fn has_option(&self, keyword: &str) -> bool {
        // SAFETY: an open connection; the array is a copy.
        unsafe { take_options(pq::PQconninfo(self.raw)) }.iter().any(|(one, _)| one == keyword)
    }

    /// The limit follows a setting, which may change while the connection lasts.
    fn limit_silence(&mut self) {
        let wanted = silence::limit_ms();
        if self.silence_ms.is_some_and(|ms| ms != wanted) {
            silence::set_limit(self.fd(), wanted);
            self.silence_ms = Some(wanted);
        }
    }

    /// Names this connection among all that this process makes.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Takes another name: what was found out about the socket holds no more.
    pub(super) fn rename(&mut self) {
        self.id = new_id();
    }

    /// Lets an answer take so long and no longer; `None` is for ever. A connection on which one
    /// did not come in time is of no use any more.
    pub const fn limit_waits(&mut self, us: Option<u64>) {
        self.patience_us = us;
    }

    /// The socket.
    pub fn fd(&self) -> i32 {
        // SAFETY: `raw` lives as long as `self`.
        unsafe { pq::PQsocket(self.raw) }
    }

    fn error(&self) -> ConnError {
        // SAFETY: libpq returns a C string owned by the connection.
        let text = unsafe { CStr::from_ptr(pq::PQerrorMessage(self.raw)) };
        ConnError::Connection(text.to_string_lossy().trim().to_owned())
    }

    /// Sends what is buffered; `true` when nothing is left to send.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn flush(&mut self) -> Result<bool, ConnError> {
        self.limit_silence();
        // SAFETY: an open connection.
        match unsafe { pq::PQflush(self.raw) } {
            0 => Ok(true),
            1 => Ok(false),
            _ => Err(self.error()),
        }
    }

    /// Takes in what has arrived.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn consume(&mut self) -> Result<(), ConnError> {
        self.has_unread = true;
        // SAFETY: an open connection.
        if unsafe { pq::PQconsumeInput(self.raw) } == 1 { Ok(()) } else { Err(self.error()) }
    }

    /// What there is of the answer to what was sent; [`Self::consume`] takes in more.
    pub fn answer(&mut self) -> Result<Answer, ConnError> {
        let sent = self.flush()?;
        // SAFETY: an open connection.
        if unsafe { pq::PQisBusy(self.raw) } != 0 {
            return Ok(Answer::Waits { sent });
        }
        // SAFETY: not busy, so this does not block.
        let raw = unsafe { pq::PQgetResult(self.raw) };
        Ok(Answer::Part((!raw.is_null()).then_some(PgResult { raw })))
    }

    fn next_result(&mut self) -> Result<Option<PgResult>, ConnError> {
        let (start, mut meanwhile) = (proc::now(), None);
        loop {
            let sent = match self.answer()? {
                Answer::Part(result) => return Ok(result),
                Answer::Waits { sent } => sent,
            };
            let left = self.patience_us.map(|us| us.saturating_sub(proc::now().since(start)));
            if let (Some(0), Some(us)) = (left, self.patience_us) {
                let why = format!("no answer within {} s", us / 1_000_000);
                return Err(ConnError::Connection(why));
            }
            let wait_us = self.next_look(left)?;
            let interest = Interest { fd: self.fd(), read: true, write: !sent };
            if !proc::wait(Some(interest), wait_us).socket
                && let Some(begin) = self.when_slow
            {
                meanwhile.get_or_insert_with(begin)();
            }
            proc::check_interrupts();
            self.consume()?;
        }
    }

    fn marked(&self, sql: &str) -> Result<CString, ConnError> {
        if self.replicates { c(sql) } else { c(&[MARK, sql].concat()) }
    }

    /// Sends a statement without parameters, as far as the socket takes it.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn send(&mut self, sql: &str) -> Result<(), ConnError> {
        self.send_with(sql, &[])
    }

    /// The same with values for `$1` and so on.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn send_with(&mut self, sql: &str, params: &[&str]) -> Result<(), ConnError> {
        let sql = self.marked(sql)?;
        let params = params.iter().map(|p| c(p)).collect::<Result<Vec<_>, _>>()?;
        let pointers: Vec<_> = params.iter().map(|p| p.as_ptr()).collect();
        // SAFETY: strings outlive the call, which copies them.
        let sent = unsafe {
            if params.is_empty() {
                pq::PQsendQuery(self.raw, sql.as_ptr())
            } else {
                pq::PQsendQueryParams(
                    self.raw,
                    sql.as_ptr(),
                    params.len() as i32,
                    core::ptr::null(),
                    pointers.as_ptr(),
                    core::ptr::null(),
                    core::ptr::null(),
                    0,
                )
            }
        };
        if sent == 0 {
            return Err(self.error());
        }
        Ok(())
    }

    /// Whether what was sent is answered entirely, as far as that is known without waiting. The first
    /// thing that the server refused goes to `refusal`.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn is_answered(&mut self, refusal: &mut Option<ConnError>) -> Result<bool, ConnError> {
        self.consume()?;
        loop {
            match self.answer()? {
                Answer::Waits { .. } => return Ok(false),
                Answer::Part(None) => return Ok(true),
                Answer::Part(Some(result)) => {
                    if let Err(error) = result.is_good() {
                        refusal.get_or_insert(error);
                    }
                }
            }
        }
    }

    /// Stops whatever an interrupted [`Self::query`] left running, so that the next one may begin.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn abandon(&mut self) -> Result<(), ConnError> {
        // SAFETY: an open connection; the request is freed at once. It is sent to the server on
        // a connection of its own, which takes a moment.
        unsafe {
            let request = pq::PQgetCancel(self.raw);
            if !request.is_null() {
                let mut why: [core::ffi::c_char; 256] = [0; 256];
                pq::PQcancel(request, why.as_mut_ptr(), why.len() as i32);
                pq::PQfreeCancel(request);
            }
        }
        while self.next_result()?.is_some() {}
        Ok(())
    }

    /// Runs one statement with text parameters and returns its rows.
    ///
    /// # Errors
    /// When the connection breaks or the server refuses.
    pub fn query(&mut self, sql: &str, params: &[&str]) -> Result<Rows, ConnError> {
        self.send_with(sql, params)?;
        self.rows()
    }

    /// Waits for the answer to what was sent.
    ///
    /// # Errors
    /// As [`Self::query`].
    pub fn rows(&mut self) -> Result<Rows, ConnError> {
        let mut rows = Vec::new();
        let mut failure = None;
        while let Some(result) = self.next_result()? {
            match result.is_good() {
                Ok(()) if result.status() == pq::ExecStatusType::PGRES_TUPLES_OK => {
                    rows = result.rows();
                }
                Ok(()) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(rows), Err)
    }

    /// Runs a statement that begins a COPY of either kind.
    ///
    /// # Errors
    /// When the connection breaks or the server refuses.
    pub fn start_copy(&mut self, sql: &str) -> Result<(), ConnError> {
        self.send(sql)?;
        begins_copy(self.next_result()?)
    }

    /// After an error: what is left of the answer is of no use, and the next statement may be sent.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn end_answer(&mut self) -> Result<(), ConnError> {
        while self.next_result()?.is_some() {}
        Ok(())
    }

    /// [`Self::consume`] during a COPY, once all that was taken in has been read: else libpq's buffer grows without limit.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn refill(&mut self) -> Result<(), ConnError> {
        if self.has_unread { Ok(()) } else { self.consume() }
    }

    /// Whether [`Self::copy_data`] may have more.
    pub const fn has_unread(&self) -> bool {
        self.has_unread
    }

    /// Takes the next message of a COPY, if it has arrived.
    ///
    /// # Errors
    /// When the connection breaks or the server ends the COPY with an error.
    pub fn copy_data(&mut self) -> Result<CopyIn, ConnError> {
        let mut buffer = core::ptr::null_mut();
        // SAFETY: libpq allocates the buffer, which is copied and freed at once.
        let got = unsafe { pq::PQgetCopyData(self.raw, &raw mut buffer, 1) };
        self.has_unread = got > 0;
        match got {
            0 => Ok(CopyIn::WouldBlock),
            -1 => match self.next_result()? {
                Some(result) if result.status() == pq::ExecStatusType::PGRES_FATAL_ERROR => {
                    Err(result.error())
                }
                _ => Ok(CopyIn::End),
            },
            n if n > 0 => {
                // SAFETY: `n` bytes are at `buffer`.
                let data = unsafe {
                    let data =
                        core::slice::from_raw_parts(buffer.cast::<u8>(), n as usize).to_vec();
                    pq::PQfreemem(buffer.cast());
                    data
                };
                Ok(CopyIn::Data(data))
            }
            _ => Err(self.error()),
        }
    }

    /// Buffers a message of a COPY; [`Self::flush`] sends it.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn put_copy_data(&mut self, data: &[u8]) -> Result<(), ConnError> {
        // SAFETY: libpq copies the bytes.
        let put = unsafe { pq::PQputCopyData(self.raw, data.as_ptr().cast(), data.len() as i32) };
        if put == 1 { Ok(()) } else { Err(self.error()) }
    }

    /// `text` as a quoted identifier, for replication commands, which take no parameters.
    ///
    /// # Errors
    /// When the text is not valid in the connection's encoding.
    pub fn identifier(&self, text: &str) -> Result<String, ConnError> {
        let text = c(text)?;
        // SAFETY: the returned string is libpq's and freed here.
        unsafe {
            let quoted = pq::PQescapeIdentifier(self.raw, text.as_ptr(), text.as_bytes().len());
            if quoted.is_null() {
                return Err(self.error());
            }
            let owned = CStr::from_ptr(quoted).to_string_lossy().into_owned();
            pq::PQfreemem(quoted.cast());
            Ok(owned)
        }
    }
}

/// Whether an answer is the beginning of a COPY.
pub(super) fn begins_copy(result: Option<PgResult>) -> Result<(), ConnError> {
    let unexpected = || ConnError::Connection("the server did not begin a COPY".to_owned());
    let result = result.ok_or_else(unexpected)?;
    match result.status() {
        pq::ExecStatusType::PGRES_COPY_BOTH | pq::ExecStatusType::PGRES_COPY_IN => Ok(()),
        pq::ExecStatusType::PGRES_FATAL_ERROR => Err(result.error()),
        _ => Err(unexpected()),
    }
}

/// Part of an answer.
pub struct PgResult {
    raw: *mut pq::PGresult,
}

impl Drop for PgResult {
    fn drop(&mut self) {
        // SAFETY: freed once.
        unsafe { pq::PQclear(self.raw) }
    }
}

impl PgResult {
    fn status(&self) -> pq::ExecStatusType {
        // SAFETY: `raw` lives as long as `self`.
        unsafe { pq::PQresultStatus(self.raw) }
    }

    /// Whether the statement was carried out.
    pub fn is_good(&self) -> Result<(), ConnError> {
        match self.status() {
            pq::ExecStatusType::PGRES_TUPLES_OK
            | pq::ExecStatusType::PGRES_COMMAND_OK
            | pq::ExecStatusType::PGRES_EMPTY_QUERY => Ok(()),
            _ => Err(self.error()),
        }
    }

    fn field(&self, code: u8) -> String {
        // SAFETY: null or a C string owned by the result.
        unsafe {
            let text = pq::PQresultErrorField(self.raw, i32::from(code));
            if text.is_null() {
                String::new()
            } else {
                CStr::from_ptr(text).to_string_lossy().into_owned()
            }
        }
    }

    fn error(&self) -> ConnError {
        ConnError::Server {
            sqlstate: self.field(pq::PG_DIAG_SQLSTATE),
            message: self.field(pq::PG_DIAG_MESSAGE_PRIMARY),
            detail: self.field(pq::PG_DIAG_MESSAGE_DETAIL),
            hint: self.field(pq::PG_DIAG_MESSAGE_HINT),
        }
    }

    pub fn rows(&self) -> Rows {
        // SAFETY: row and column numbers are within the result's; values are C strings.
        unsafe {
            (0..pq::PQntuples(self.raw))
                .map(|row| {
                    (0..pq::PQnfields(self.raw))
                        .map(|column| {
                            if pq::PQgetisnull(self.raw, row, column) == 1 {
                                return None;
                            }
                            let value = CStr::from_ptr(pq::PQgetvalue(self.raw, row, column));
                            Some(value.to_string_lossy().into_owned())
                        })
                        .collect()
                })
                .collect()
        }
    }
}
