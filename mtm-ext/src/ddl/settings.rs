//! Which settings a statement takes along to the peers.

/// A setting as the server describes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting<'a> {
    /// Its name.
    pub(super) name: &'a str,
    /// Whether its value comes from the database, the role, the client or the session.
    pub(super) personal: bool,
    /// Whether a session may set it at all.
    pub(super) settable: bool,
}

/// What a statement may depend on even if the session did not touch it: a peer's worker may be
/// older than the last ALTER DATABASE or ALTER ROLE.
const ALWAYS: &[&str] = &[
    "array_nulls",
    "backslash_quote",
    "bytea_output",
    "createrole_self_grant",
    "DateStyle",
    "default_table_access_method",
    "default_tablespace",
    "default_text_search_config",
    "default_toast_compression",
    "escape_string_warning",
    "extra_float_digits",
    "icu_validation_level",
    "IntervalStyle",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "quote_all_identifiers",
    "search_path",
    "standard_conforming_strings",
    "TimeZone",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmlbinary",
    "xmloption",
];

/// What belongs to the connection, to the transaction or to one node. The roles travel by name,
/// triggers and function bodies have their own rule.
const NEVER: &[&str] = &[
    "application_name",
    "check_function_bodies",
    "client_encoding",
    "client_min_messages",
    "exit_on_error",
    "in_hot_standby",
    "is_superuser",
    "lock_timeout",
    "role",
    "seed",
    "session_authorization",
    "session_preload_libraries",
    "local_preload_libraries",
    "session_replication_role",
    "statement_timeout",
    "synchronous_commit",
    "temp_buffers",
    "temp_tablespaces",
    "zero_damaged_pages",
];

/// Families of the same kind.
const NEVER_PREFIXES: &[&str] = &[
    "debug_",
    "default_transaction_",
    "idle_",
    "ignore_",
    "log_",
    "multimaster.",
    "tcp_",
    "trace_",
    "track_",
    "transaction_",
    "wal_",
];

/// Whether the value of this setting goes to the peers with a statement.
pub(super) fn travels(setting: &Setting<'_>) -> bool {
    let Setting { name, personal, settable } = *setting;
    if !settable {
        return false;
    }
    if always_travels(name) {
        return true;
    }
    if !personal || NEVER.contains(&name) {
        return false;
    }
    let custom = name.contains('.') && !name.starts_with("multimaster.");
    custom || !NEVER_PREFIXES.iter().any(|family| name.starts_with(family))
}

/// Whether it does even if nobody has set it.
pub(super) fn always_travels(name: &str) -> bool {
    ALWAYS.contains(&name)
}

/// Whether a setting belongs to a library. The origin's session may not have loaded it, and then takes any
/// value from anybody: the rights are checked where the library is.
pub(crate) fn is_of_library(name: &[u8]) -> bool {
    name.contains(&b'.')
}
