//! Settings, `multimaster.*`. Names and defaults are the manual's.

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};
use std::ffi::CString;

/// ms without a heartbeat after which a peer counts as disconnected.
pub static HEARTBEAT_RECV_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(2000);
/// ms between heartbeats.
pub static HEARTBEAT_SEND_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(200);
/// Apply workers per peer.
pub static MAX_WORKERS: GucSetting<i32> = GucSetting::<i32>::new(100);
/// Apply workers that replay what a donor has committed, beside its receiver.
pub static RECOVERY_WORKERS: GucSetting<i32> = GucSetting::<i32>::new(4);
/// ms by which commits are delayed at most, so that a node catches up.
static MAX_CATCHUP_DELAY: GucSetting<i32> = GucSetting::<i32>::new(20);
/// ms that functions of a table may take for one row of another node, 0 for no limit.
pub static FUNCTION_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(10_000);
/// Places for unfinished transactions of the cluster, and finished ones not forgotten yet.
pub static MAX_TRANSACTIONS: GucSetting<i32> = GucSetting::<i32>::new(65_536);
/// kB above which a transaction spills to disk on the receiver.
pub static TRANS_SPILL_THRESHOLD: GucSetting<i32> = GucSetting::<i32>::new(102_400);
/// s for connecting to peers, 0 for no limit.
pub static CONNECT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(0);
/// Do not replicate tables without a primary key.
pub static IGNORE_TABLES_WITHOUT_PK: GucSetting<bool> = GucSetting::<bool>::new(false);
/// Say it when a session changes rows of a table without a primary key.
pub static WARN_MISSING_PRIMARY_KEY: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Built-in types in binary.
pub static BINARY_BASETYPES: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Answer the client only when all members have committed.
pub static WAIT_PEER_COMMITS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Receivers have lines of their own to the origins (specs/adr/0007).
pub static RECEIVER_LINES: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Announce small transactions together (specs/adr/0008).
pub static GROUP_COMMITS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// How often a commit is tried again that failed for no reason of its own (specs/adr/0309).
pub static COMMIT_RETRIES: GucSetting<i32> = GucSetting::<i32>::new(3);
/// How often a single statement is executed again whose commit was refused for a conflict (specs/adr/0314).
pub static STATEMENT_RETRIES: GucSetting<i32> = GucSetting::<i32>::new(5);
/// Tell the others of a commit before its record is flushed here (specs/adr/0009).
pub static EARLY_DECISIONS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Send a transaction while it is being flushed here (specs/adr/0010).
pub static SEND_UNFLUSHED: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Wait for rows that transactions of other nodes have changed or locked.
pub static ROW_LOCKS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// For so many rows of one transaction they do (specs/adr/0317).
pub static MAX_ROW_LOCKS: GucSetting<i32> = GucSetting::<i32>::new(100_000);
/// Advisory locks hold on all nodes.
pub static ADVISORY_LOCKS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Sessions of all nodes hear what is sent with NOTIFY (specs/adr/0307).
pub static NOTIFY_ALL_NODES: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Large objects that are made are on all nodes (specs/adr/0308).
pub static LARGE_OBJECTS: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Statements that say UNLOGGED make logged relations.
pub static UNLOGGED_AS_LOGGED: GucSetting<bool> = GucSetting::<bool>::new(false);
/// End sessions that ask something when this node has left the cluster.
pub static BREAK_CONNECTION: GucSetting<bool> = GucSetting::<bool>::new(false);
/// Cluster-wide growing sequence values.
pub static MONOTONIC_SEQUENCES: GucSetting<bool> = GucSetting::<bool>::new(false);
/// The referee's connection string.
pub static REFEREE_CONNSTRING: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(None);
/// Functions executed on all nodes instead of replicating their effects.
pub static REMOTE_FUNCTIONS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// What to leave out of what others have committed.
pub static SKIP_STATEMENT: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// kB of log between syncpoints.
pub static SYNCPOINT_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(10_240);

/// MB of log kept for an absent node; -1 for no limit.
pub static MAX_RETAINED_WAL: GucSetting<i32> = GucSetting::<i32>::new(-1);

/// s between the beginnings of two comparisons of all tables; 0 for none.
pub static COMPARE_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(0);
/// Percent of the time in which tables are compared.
pub static COMPARE_LOAD: GucSetting<i32> = GucSetting::<i32>::new(10);

/// What becomes of transactions of different nodes that wait for each other.
pub static DEADLOCK_PREVENTION: GucSetting<Prevention> =
    GucSetting::<Prevention>::new(Prevention::Off);

/// Values of `deadlock_prevention`. Such transactions are found at once in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum Prevention {
    /// Exactly one survives.
    #[name = c"off"]
    Off,
    /// None survives.
    #[name = c"simple"]
    Simple,
    /// Exactly one survives.
    #[name = c"smart"]
    Smart,
}

/// How long connecting to a peer, or its answer, may take, in seconds: what is set, at least 2 as in
/// libpq, or `unset`.
pub fn connect_timeout_s(unset: u32) -> u32 {
    match CONNECT_TIMEOUT.get() {
        0 => unset,
        s => s.max(2).unsigned_abs(),
    }
}

/// The same for what a session does on other nodes.
pub fn connect_timeout() -> i32 {
    connect_timeout_s(10).cast_signed()
}

/// Registers all settings. What changes the effect of other roles' code, such as a function that runs as its owner, is
/// for superusers to set. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    GucRegistry::define_int_guc(
        c"multimaster.heartbeat_recv_timeout",
        c"Time without a heartbeat after which a peer counts as disconnected.",
        c"",
        &HEARTBEAT_RECV_TIMEOUT,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"multimaster.heartbeat_send_timeout",
        c"Interval between heartbeats.",
        c"",
        &HEARTBEAT_SEND_TIMEOUT,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"multimaster.max_workers",
        c"Maximum number of apply workers per peer.",
        c"",
        &MAX_WORKERS,
        1,
        10_000,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.commit_retries",
        c"How often a commit is tried again that failed because a node left or came.",
        c"",
        &COMMIT_RETRIES,
        0,
        100,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.statement_retries",
        c"How often a statement outside of BEGIN is executed again after a conflict with another node.",
        c"",
        &STATEMENT_RETRIES,
        0,
        100,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.max_row_locks",
        c"How many rows of one transaction are locked on all nodes.",
        c"For further ones, one of two conflicting transactions is refused at COMMIT.",
        &MAX_ROW_LOCKS,
        mtm_node::lock_manager::RESERVED as i32,
        mtm_node::lock_manager::SHARED as i32,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.recovery_workers",
        c"Number of apply workers that replay in parallel what this node has missed.",
        c"They count among multimaster.max_workers; 0 lets one process replay everything.",
        &RECOVERY_WORKERS,
        0,
        64,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.max_catchup_delay",
        c"Longest delay of a small commit for the sake of a node that cannot catch up otherwise.",
        c"With 0 such a node stays out until less is written.",
        &MAX_CATCHUP_DELAY,
        0,
        1_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"multimaster.debug_guesses",
        c"Looks at IF EXISTS, sets and names of schema changes before they run.",
        c"For tests: without it more of them are refused.",
        &DEBUG_GUESSES,
        GucContext::Suset,
        GucFlags::NO_SHOW_ALL,
    );
    GucRegistry::define_int_guc(
        c"multimaster.function_timeout",
        c"Time that functions of a table's indexes may take for one row from another node.",
        c"0 is no limit.",
        &FUNCTION_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"multimaster.max_transactions",
        c"Transactions of the cluster that are unfinished, or finished and not forgotten, at once.",
        c"Not smaller than on the other nodes.",
        &MAX_TRANSACTIONS,
        1024,
        1 << 22,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"multimaster.trans_spill_threshold",
        c"Size above which a received transaction goes to the apply worker in a temporary file.",
        c"From 128 kB on it always does, so larger values are as good as that.",
        &TRANS_SPILL_THRESHOLD,
        0,
        1_048_576,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"multimaster.connect_timeout",
        c"Limit for connecting to a peer.",
        c"0 is 1 to 10 s, depending on what for; 1 counts as 2.",
        &CONNECT_TIMEOUT,
        0,
        86_400,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"multimaster.syncpoint_interval",
        c"Amount of write-ahead log between synchronization points.",
        c"There nodes that catch up forget what is finished. When much is, there are more of them.",
        &SYNCPOINT_INTERVAL,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"multimaster.max_retained_wal",
        c"Amount of write-ahead log kept for an absent node; -1 is no limit.",
        c"A node for which more would have to be kept can only be replaced.",
        &MAX_RETAINED_WAL,
        -1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
    GucRegistry::define_int_guc(
        c"multimaster.compare_interval",
        c"Time from one comparison of all nodes' tables to the next; 0 compares none.",
        c"mtm.health() says which tables differ.",
        &COMPARE_INTERVAL,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"multimaster.compare_load",
        c"Percent of the time in which tables are compared.",
        c"If that is not enough for the interval, a comparison takes longer.",
        &COMPARE_LOAD,
        1,
        100,
        GucContext::Sighup,
        GucFlags::default(),
    );
    for (name, short, setting, context) in [
        (
            c"multimaster.ignore_tables_without_pk",
            c"Do not replicate tables without a primary key.",
            &IGNORE_TABLES_WITHOUT_PK,
            GucContext::Sighup,
        ),
        (
            c"multimaster.warn_missing_primary_key",
            c"Warn when a session first changes rows of a table without a primary key.",
            &WARN_MISSING_PRIMARY_KEY,
            GucContext::Userset,
        ),
        (
            c"multimaster.binary_basetypes",
            c"Send values of built-in types in binary format.",
            &BINARY_BASETYPES,
            GucContext::Sighup,
        ),
        (
            c"multimaster.wait_peer_commits",
            c"Answer the client only when all members have committed what readers do not wait for.",
            &WAIT_PEER_COMMITS,
            GucContext::Userset,
        ),
        (
            c"multimaster.receiver_lines",
            c"Receivers have connections of their own for votes and outcomes.",
            &RECEIVER_LINES,
            GucContext::Sighup,
        ),
        (
            c"multimaster.group_commits",
            c"When many sessions commit at a time, nodes agree to several transactions at once.",
            &GROUP_COMMITS,
            GucContext::Sighup,
        ),
        (
            c"multimaster.early_decisions",
            c"Other nodes are told of a commit before its record is flushed here.",
            &EARLY_DECISIONS,
            GucContext::Sighup,
        ),
        (
            c"multimaster.send_unflushed",
            c"Other nodes get a transaction while it is being flushed here.",
            &SEND_UNFLUSHED,
            GucContext::Sighup,
        ),
        (
            c"multimaster.row_locks",
            c"Statements wait for rows that transactions of other nodes have changed or locked.",
            &ROW_LOCKS,
            GucContext::Suset,
        ),
        (
            c"multimaster.advisory_locks",
            c"Advisory locks exclude sessions of all nodes.",
            &ADVISORY_LOCKS,
            GucContext::Suset,
        ),
        (
            c"multimaster.notify_all_nodes",
            c"Sessions of all nodes hear the notifications of NOTIFY and pg_notify().",
            &NOTIFY_ALL_NODES,
            GucContext::Suset,
        ),
        (
            c"multimaster.large_objects",
            c"Large objects that are created from now on are on all nodes.",
            &LARGE_OBJECTS,
            GucContext::Suset,
        ),
        (
            c"multimaster.unlogged_as_logged",
            c"Statements that say UNLOGGED make logged tables, whose rows all nodes have.",
            &UNLOGGED_AS_LOGGED,
            GucContext::Userset,
        ),
        (
            c"multimaster.break_connection",
            c"When this node has left the cluster, end sessions at their next statement.",
            &BREAK_CONNECTION,
            GucContext::Sighup,
        ),
        (
            c"multimaster.monotonic_sequences",
            c"Sequence values grow cluster-wide.",
            &MONOTONIC_SEQUENCES,
            GucContext::Userset,
        ),
    ] {
        GucRegistry::define_bool_guc(name, short, c"", setting, context, GucFlags::default());
    }
    GucRegistry::define_string_guc(
        c"multimaster.referee_connstring",
        c"Connection string of the referee of a cluster with two data nodes.",
        c"",
        &REFEREE_CONNSTRING,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_string_guc(
        c"multimaster.remote_functions",
        c"Functions executed on all nodes instead of replicating their effects.",
        c"They can write on one node what they do not write on others.",
        &REMOTE_FUNCTIONS,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"multimaster.skip_statement",
        c"A schema change of other nodes that this node leaves out when it catches up.",
        c"Its log names the one that fails. What it was to do here must be done by hand.",
        &SKIP_STATEMENT,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"multimaster.deadlock_prevention",
        c"What becomes of transactions of different nodes that wait for each other.",
        c"They are always found at once: with off and smart one of them commits, with simple none.",
        &DEADLOCK_PREVENTION,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

static DEBUG_GUESSES: GucSetting<bool> = GucSetting::<bool>::new(true);

/// Whether a schema change is looked at before it runs, to spare it a refusal. Checks switch that off to show that
/// nodes do not differ without it.
pub fn guesses() -> bool {
    DEBUG_GUESSES.get()
}

/// `multimaster.max_catchup_delay` in microseconds.
pub fn max_catchup_delay_us() -> u64 {
    u64::from(MAX_CATCHUP_DELAY.get().unsigned_abs()) * 1000
}
