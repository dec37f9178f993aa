//! SQL on nodes, through psql: passwords, services and TLS work as everywhere.

use anyhow::{Context, Result, bail};
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::LazyLock;

/// Stands between two columns, and behind an answer. Values have what users choose, so it is one that they cannot guess.
/// A row ends with a zero byte, which no value has.
static MARK: LazyLock<String> =
    LazyLock::new(|| format!("<{:016x}>", RandomState::new().hash_one(())));

/// A server, as a client reaches it.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    psql: PathBuf,
    pub(crate) conninfo: String,
    /// The database, if it is another one than the connection string leads to.
    database: Option<String>,
    /// The version of the extension there, once that is known.
    version: Option<[u32; 2]>,
    /// What its sessions call themselves.
    application: &'static str,
    /// Whether its sessions end at once if the database lacks the extension.
    needs_extension: bool,
}

/// All databases, the one that a session is in first, then the cluster's.
const DATABASES: &str = "SELECT datname FROM pg_catalog.pg_database AS d WHERE datallowconn \
     ORDER BY datname <> pg_catalog.current_database(), NOT EXISTS ( \
       SELECT FROM pg_catalog.pg_stat_activity AS a WHERE a.datid = d.oid AND pg_catalog.starts_with(a.backend_type, 'mtm-')), datname";
const VERSION: &str =
    "SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'multimaster'";
/// The first version of the extension that says how a node is and leads clients away.
const SAYS_HOW_IT_IS: [u32; 2] = [1, 3];

/// What every session says first. The owner of a database can set defaults for a superuser's sessions, too: names
/// without a schema would lead to operators and types of his, and quotes would end elsewhere. Statements count
/// whatever a connection string or a service says, and need no rights. psql reads a line in the encoding that it
/// knew before it. To compile a query of the catalogs would take seconds, many times as long as to run it.
const SETTINGS: &str = "SET statement_timeout = 0; SET client_encoding = 'UTF8';\n\
     SET search_path = pg_catalog, pg_temp; SET standard_conforming_strings = on; SET ROLE NONE; \
     SET default_transaction_read_only = off; SET default_transaction_deferrable = off; \
     SET default_transaction_isolation = 'read committed'; SET row_security = off; SET lock_timeout = 0; \
     SET idle_in_transaction_session_timeout = 0; SET exit_on_error = off; SET client_min_messages = notice; \
     SET quote_all_identifiers = off; SET default_tablespace = ''; SET temp_tablespaces = ''; SET array_nulls = on; \
     SET transform_null_equals = off;\n\
     SELECT count(set_config(name, value, false)) AS of_newer_servers \
     FROM (VALUES ('idle_session_timeout', '0'), ('transaction_timeout', '0'), \
       ('restrict_nonsystem_relation_kind', ''), ('jit', 'off')) AS t(name, value) \
     WHERE current_setting(name, true) IS NOT NULL \\gset\n";

/// Ends a session in a database without the extension.
const REQUIRE_EXTENSION: &str = "SELECT NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'multimaster') \
     AS is_missing \\gset\n\\if :is_missing\n\
     DO $$ BEGIN RAISE 'the database does not have the extension multimaster'; END $$;\n\\endif\n";

/// Keeps the statements that follow from those who monitor a server. Only superusers can.
const UNSEEN: &str = "SELECT count(set_config(name, 'off', false)) AS unseen \
     FROM unnest(ARRAY['track_activities', 'pg_stat_statements.track_utility']) AS t(name) \
     WHERE current_setting('is_superuser')::bool AND current_setting(name, true) IS NOT NULL \\gset\n";

/// The same for the server's log, which has each statement that fails.
const UNLOGGED: &str = "SELECT count(set_config(name, value, false)) AS unlogged \
     FROM (VALUES ('log_min_error_statement', 'panic'), ('log_statement', 'none'), ('log_min_duration_statement', '-1'), \
       ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0')) AS t(name, value) \
     WHERE current_setting('is_superuser')::bool \\gset\n";

impl Node {
    /// `programs` is where psql is.
    pub(crate) fn new(programs: &Path, conninfo: &str) -> Self {
        let (psql, conninfo) = (programs.join("psql"), conninfo.to_owned());
        Self {
            psql,
            conninfo,
            database: None,
            version: None,
            application: "mtm_admin",
            needs_extension: false,
        }
    }

    /// The same for calls of the extension's functions. Where that is missing, anybody may have made functions of their
    /// names: each session looks first.
    pub(crate) fn with_extension(self) -> Self {
        Self { needs_extension: true, ..self }
    }

    /// The same for an application's sessions: what an administrator writes stays on one node.
    pub(crate) fn for_application(self) -> Self {
        Self { application: "mtmctl", ..self }
    }

    /// Another node of its cluster, asked through the same psql.
    pub(crate) fn at(self, conninfo: &str) -> Self {
        Self { conninfo: conninfo.to_owned(), database: None, version: None, ..self }
            .with_extension()
    }

    /// The same server, in the database that has the extension: who wants to know how a node is, or monitors
    /// servers, need not say which one that is.
    ///
    /// # Errors
    /// When the server does not answer, or no database has it.
    pub(crate) fn found(&self) -> Result<Self> {
        let databases = self.ask(DATABASES, &[])?;
        for (i, database) in databases.into_iter().flatten().enumerate() {
            // psql's command for connecting ends with its line, and the rest would be executed.
            if i > 0 && database.contains(char::is_control) {
                continue;
            }
            let database = (i > 0).then_some(database);
            let place = Self { database, ..self.clone() };
            // Not everybody may connect to each of them.
            let version = place.one(VERSION, &[]);
            if let Ok(version) = version {
                let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
                let version = [numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)];
                return Ok(Self { version: Some(version), ..place }.with_extension());
            }
        }
        bail!("no database of this server has the extension multimaster")
    }

    /// Whether its database has the extension.
    pub(crate) fn has_extension(&self) -> Result<bool> {
        Ok(!self.ask(VERSION, &[])?.is_empty())
    }

    /// Whether the extension's functions are still those of a release that could not say how a node is.
    pub(crate) fn is_old(&self) -> bool {
        self.version.is_some_and(|version| version < SAYS_HOW_IT_IS)
    }

    /// Runs a statement, in which `:'name'` stands for a value. Returns rows of columns.
    ///
    /// The session is an administrator's, which nodes serve that are not online, too, unless this is
    /// [`Self::for_application`]. psql writes values into the text, and they may be passwords: `pg_stat_activity` does
    /// not show a statement that has values, nor does the log if one is a connection string with a password.
    pub(crate) fn ask(&self, sql: &str, values: &[(&str, &str)]) -> Result<Vec<Vec<String>>> {
        let mut psql = self.run()?;
        let mut input = if values.is_empty() { String::new() } else { UNSEEN.to_owned() };
        if values.iter().any(|(_, value)| without_password(value).1.is_some()) {
            input.push_str(UNLOGGED);
        }
        for (name, value) in values {
            let value = value.replace('\\', "\\\\").replace('\'', "\\'").replace('\n', "\\n");
            input.push_str(&format!("\\set {name} '{value}'\n"));
        }
        input.push_str(sql);
        let mut stdin = psql.stdin.take().context("psql has no input")?;
        // psql stops reading while nobody takes its notices. If it has ended already, its exit status says why.
        std::thread::spawn(move || stdin.write_all(input.as_bytes()));
        let output = psql.wait_with_output()?;
        if !output.status.success() {
            bail!("{}", said(&String::from_utf8_lossy(&output.stderr)));
        }
        Ok(rows(&String::from_utf8_lossy(&output.stdout)))
    }

    /// [`Self::ask`] for statements that have passwords in them.
    pub(crate) fn ask_unseen(&self, sql: &str) -> Result<Vec<Vec<String>>> {
        self.ask(&format!("{UNSEEN}{UNLOGGED}{sql}"), &[])
    }

    /// What leads a session into the database, where it is a new one.
    fn enters(&self) -> String {
        let Some(database) = &self.database else { return String::new() };
        let name = dbname(database).replace('"', "\"\"");
        format!("\\connect -reuse-previous=on \"{name}\"\n{SETTINGS}")
    }

    /// A psql that reads statements and writes rows of columns. Every session begins here.
    fn run(&self) -> Result<Child> {
        let mut command = Command::new(&self.psql);
        command.args(["-X", "-q", "-A", "-t", "-w", "-0", "-v", "ON_ERROR_STOP=1"]);
        self.connect(&mut command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut psql = command
            .spawn()
            .with_context(|| format!("could not run \"{}\"", self.psql.display()))?;
        let input = psql.stdin.as_mut().context("psql has no input")?;
        let looks = if self.needs_extension { REQUIRE_EXTENSION } else { "" };
        // The mark is not on the command line, which others can read.
        let first = format!("\\pset fieldsep '{}'\n{SETTINGS}{}{looks}", *MARK, self.enters());
        // If it has ended already, it says why when it is asked.
        let _ = input.write_all(first.as_bytes());
        Ok(psql)
    }

    /// Opens a session for many statements.
    pub(crate) fn session(&self) -> Result<Session> {
        let mut psql = self.run()?;
        let output = BufReader::new(psql.stdout.take().context("psql has no output")?);
        let mut errors = psql.stderr.take().context("psql has no output")?;
        let errors = Some(std::thread::spawn(move || {
            let mut text = Vec::new();
            let _ = errors.read_to_end(&mut text);
            text
        }));
        Ok(Session { psql, output, errors })
    }

    /// Tells one of PostgreSQL's programs where to connect. Others on this machine can read a command
    /// line, so the password is not on it.
    pub(crate) fn connect(&self, command: &mut Command) {
        let (conninfo, password) = without_password(&self.conninfo);
        command.arg("-d").arg(conninfo).env("PGAPPNAME", self.application);
        if let Some(password) = password {
            command.env("PGPASSWORD", password);
        }
        if std::env::var_os("PGCONNECT_TIMEOUT").is_none() {
            command.env("PGCONNECT_TIMEOUT", "10");
        }
    }

    /// Connects as `pg_basebackup` does, for which `pg_hba.conf` has lines of its own. Such a session takes no SQL.
    pub(crate) fn admits_base_backups(&self) -> Result<()> {
        let mut command = Command::new(&self.psql);
        let conninfo = with_replication(&self.conninfo, "true");
        Self { conninfo, ..self.clone() }.connect(command.args([
            "-X",
            "-w",
            "-c",
            "IDENTIFY_SYSTEM",
        ]));
        let output = command
            .output()
            .with_context(|| format!("could not run \"{}\"", self.psql.display()))?;
        if !output.status.success() {
            bail!("{}", said(&String::from_utf8_lossy(&output.stderr)));
        }
        Ok(())
    }

    /// The first column of the first row.
    pub(crate) fn one(&self, sql: &str, values: &[(&str, &str)]) -> Result<String> {
        let rows = self.ask(sql, values)?;
        rows.into_iter().flatten().next().context("the server returned nothing")
    }
}

/// What psql has written, as rows of columns.
fn rows(answer: &str) -> Vec<Vec<String>> {
    let columns = |row: &str| row.split(MARK.as_str()).map(str::to_owned).collect();
    answer.split_terminator('\0').map(columns).collect()
}

/// A database as PostgreSQL's programs are told of it. They take a bare name with `=` for a connection string.
pub(crate) fn dbname(name: &str) -> String {
    format!("dbname='{}'", name.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// A running psql; it ends with this.
#[derive(Debug)]
pub(crate) struct Session {
    psql: Child,
    output: BufReader<ChildStdout>,
    /// Read meanwhile: psql would stand still when warnings have filled the pipe.
    errors: Option<std::thread::JoinHandle<Vec<u8>>>,
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.psql.kill();
        let _ = self.psql.wait();
    }
}

impl Session {
    /// Runs a statement. After an error the session is of no use any more.
    pub(crate) fn ask(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        // Without its last character, so that no column can be taken for it.
        let end = format!("{}\n", MARK.trim_end_matches('>'));
        let input = self.psql.stdin.as_mut().context("psql has no input")?;
        // If it has ended already, it has said why.
        let _ = input.write_all(format!("{sql};\n\\echo {end}").as_bytes());
        let mut answer = String::new();
        loop {
            if self.output.read_line(&mut answer)? == 0 {
                let why = self.errors.take().and_then(|reader| reader.join().ok());
                bail!("{}", said(&String::from_utf8_lossy(&why.unwrap_or_default())));
            }
            if let Some(answer) = answer.strip_suffix(&end) {
                return Ok(rows(answer));
            }
        }
    }
}

/// The port that a connection string of keywords and values names.
pub(crate) fn port(conninfo: &str) -> Option<String> {
    value(conninfo, "port")
}

/// The host that it names.
pub(crate) fn host(conninfo: &str) -> Option<String> {
    value(conninfo, "host")
}

fn value(conninfo: &str, name: &str) -> Option<String> {
    words(conninfo)?.into_iter().find_map(|(key, value, _)| (key == name).then_some(value))
}

/// Text of a URI, in which `%` and two digits stand for a byte.
fn decoded(text: &str) -> String {
    let (mut bytes, mut left) = (Vec::new(), text.as_bytes());
    while let [first, more @ ..] = left {
        let code = more.get(..2).and_then(|code| core::str::from_utf8(code).ok());
        let code =
            code.and_then(|code| u8::from_str_radix(code, 16).ok()).filter(|_| *first == b'%');
        bytes.push(code.unwrap_or(*first));
        left = if code.is_some() { &more[2..] } else { more };
    }
    String::from_utf8_lossy_owned(bytes)
}

/// The password is taken out of a URI, `scheme://user:password@host/database?password=...`. Of two the
/// second one counts, as for libpq.
fn uri_without_password(uri: &str) -> Option<(String, String)> {
    let (scheme, rest) = uri.split_once("://")?;
    let end = rest.find(['@', '/']).filter(|end| rest[*end..].starts_with('@'));
    let (user, place) = rest.split_at(end.unwrap_or(0));
    let (user, mut password) = match user.split_once(':') {
        Some((user, password)) => (user, Some(decoded(password))),
        None => (user, None),
    };
    let (place, query) = place.split_once('?').unwrap_or((place, ""));
    let mut kept = Vec::new();
    for setting in query.split('&').filter(|setting| !setting.is_empty()) {
        match setting.split_once('=').filter(|(key, _)| decoded(key) == "password") {
            Some((_, value)) => password = Some(decoded(value)),
            None => kept.push(setting),
        }
    }
    let mark = if kept.is_empty() { "" } else { "?" };
    Some((format!("{scheme}://{user}{place}{mark}{}", kept.join("&")), password?))
}

/// A connection string, and the password that it had.
pub(crate) fn without_password(conninfo: &str) -> (String, Option<String>) {
    let Some(words) = words(conninfo) else {
        let uri = uri_without_password(conninfo);
        let as_it_is = || (conninfo.to_owned(), None);
        return uri.map_or_else(as_it_is, |(uri, password)| (uri, Some(password)));
    };
    let (mut kept, mut password) = (String::new(), None);
    for (key, value, text) in words {
        if key == "password" {
            password = Some(value);
        } else {
            kept.push_str(&format!("{key}={text} "));
        }
    }
    (kept, password)
}

/// The same server and database, for logical replication.
pub(crate) fn for_replication(conninfo: &str) -> String {
    with_replication(conninfo, "database")
}

/// The same with this value of libpq's `replication`.
fn with_replication(conninfo: &str, kind: &str) -> String {
    let begin = match conninfo {
        list if words(list).is_some() => format!("{list} "),
        name if !name.contains("://") => {
            format!("dbname='{}' ", name.replace('\\', r"\\").replace('\'', r"\'"))
        }
        uri if uri.ends_with(['?', '&']) => uri.to_owned(),
        uri if uri.contains('?') => format!("{uri}&"),
        uri => format!("{uri}?"),
    };
    format!("{begin}replication={kind}")
}

/// Keywords, their values and how these are written; `None` if this is something else, such as a URI.
fn words(conninfo: &str) -> Option<Vec<(&str, String, &str)>> {
    let mut words = Vec::new();
    let mut rest = conninfo.trim();
    while !rest.is_empty() {
        let (key, value) = rest.split_once('=').filter(|(key, _)| !key.contains("://"))?;
        let value = value.trim_start();
        let (text, length) = unquoted(value);
        words.push((key.trim_end(), text, &value[..length]));
        rest = value[length..].trim_start();
    }
    Some(words)
}

/// The value that a text begins with, and how long it is there.
fn unquoted(text: &str) -> (String, usize) {
    let quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut chars = text.char_indices().skip(usize::from(quoted));
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, c)| c)),
            '\'' if quoted => return (value, at + 1),
            c if !quoted && c.is_whitespace() => return (value, at),
            c => value.push(c),
        }
    }
    (value, text.len())
}

/// What psql says, without where in its input that was.
fn said(text: &str) -> String {
    let line = |line: &str| {
        let rest = line.strip_prefix("psql:<stdin>:").and_then(|rest| rest.split_once(": "));
        let rest = rest.map_or(line, |(_, rest)| rest);
        let rest = ["error: ", "psql: error: ", "\\connect: "]
            .iter()
            .fold(rest, |rest, begin| rest.strip_prefix(begin).unwrap_or(rest));
        rest.strip_prefix("ERROR:  ").unwrap_or(rest).to_owned()
    };
    text.trim().lines().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_can_ask_for_replication() {
        for (given, begin) in [
            ("host=a", "host=a "),
            ("it's", r"dbname='it\'s' "),
            ("postgresql://a/b", "postgresql://a/b?"),
            ("postgresql://a/b?port=1", "postgresql://a/b?port=1&"),
        ] {
            assert_eq!(for_replication(given), format!("{begin}replication=database"));
        }
    }

    #[test]
    fn passwords_are_taken_out() {
        let split = |text| {
            let (kept, password) = without_password(text);
            (kept.trim_end().to_owned(), password)
        };
        let password = |text: &str| Some(text.to_owned());
        assert_eq!(split("host=a  dbname = b"), ("host=a dbname=b".to_owned(), None));
        assert_eq!(split("password=x host=a"), ("host=a".to_owned(), password("x")));
        let quoted = r"host='a b' password = 'it\'s' dbname=b";
        assert_eq!(split(quoted), ("host='a b' dbname=b".to_owned(), password("it's")));
        let uri = "postgresql://u:a%40b=x@h:1/d?sslmode=require";
        let without = "postgresql://u@h:1/d?sslmode=require".to_owned();
        assert_eq!(split(uri), (without.clone(), password("a@b=x")));
        assert_eq!(split(&without), (without.clone(), None));
        let uri = "postgresql://u:a@h:1/d?pass%77ord=%62&sslmode=require";
        assert_eq!(split(uri), (without.clone(), password("b")));
        let uri = "postgresql:///d?password=b";
        assert_eq!(split(uri), ("postgresql:///d".to_owned(), password("b")));
        assert_eq!(split("mydb"), ("mydb".to_owned(), None));
    }

    #[test]
    fn any_name_of_a_database_leads_there() {
        let node = Node::new(Path::new(""), "service=a");
        assert_eq!(node.enters(), "");
        let node = Node { database: Some("it's \"b\"".to_owned()), ..node };
        let wanted = "\\connect -reuse-previous=on \"dbname='it\\'s \"\"b\"\"'\"\n";
        assert_eq!(node.enters(), format!("{wanted}{SETTINGS}"));
    }

    #[test]
    fn errors_are_the_servers() {
        let text = "psql:<stdin>:1: ERROR:  no room: none\nDETAIL:  It is full.\n";
        assert_eq!(said(text), "no room: none\nDETAIL:  It is full.");
        assert_eq!(said("psql: error: connection refused\n"), "connection refused");
    }
}
