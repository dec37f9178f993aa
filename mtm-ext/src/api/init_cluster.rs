//! `mtm.init_cluster`: checks every node, then makes the cluster, or leaves everything as it was.
//!
//! 1. Every server is asked what it is ([`requirements`]) and has ([`same_data`]); nothing is written.
//!    All that is wrong anywhere is reported at once. From the comparison on clients do not write
//!    ([`init_writers`]).
//! 2. The extension is created where it is missing, and every node connects to every other one.
//! 3. Slots; then sequences, replica identities and a pending configuration, in one transaction
//!    per node; then the nodes take part. Whatever fails on the way is taken back.

use super::init_writers::{self, Held};
use super::members::connect_to_server;
use super::same_data;
use crate::pg::bgworker::{self, Caught};
use crate::pg::conn::{Conn, ConnError, Rows};
use crate::pg::encoding::readable;
use crate::pg::spi::Spi;
use crate::pg::{sqlrun, xact};
use crate::report;
use crate::requirements::{self, Facts, Problem};
use core::panic::AssertUnwindSafe;
use pgrx::prelude::*;
use std::collections::BTreeSet;

/// A server to be.
struct Node {
    id: usize,
    conninfo: String,
    conn: Conn,
    facts: Facts,
    /// Whether we created the extension there.
    created: bool,
    /// Its writers, unless it is the only one.
    held: Option<Held>,
}

/// What is wrong, and what to do about it.
#[derive(Default)]
struct Problems {
    lines: Vec<String>,
    settings: bool,
    members: bool,
    connections: bool,
    data: bool,
}

impl Problems {
    fn add(&mut self, node: usize, problem: &Problem) {
        match problem {
            Problem::Setting(_) => self.settings = true,
            Problem::Member => self.members = true,
            Problem::Other(_) => {}
        }
        self.lines.push(format!("node {node}: {}", problem.text()));
    }

    fn unreachable(&mut self, node: usize, error: &ConnError) {
        self.connections = true;
        self.lines.push(format!("node {node}: {error}"));
    }

    fn other(&mut self, line: String) {
        self.lines.push(line);
    }

    /// Raises an ERROR if anything is wrong.
    fn check(&self) {
        if self.lines.is_empty() {
            return;
        }
        let mut hints =
            vec!["Node 1 is my_conninfo, the others are numbered as in peers_conninfo."];
        if self.settings {
            hints.push("Change the settings in postgresql.conf of these nodes and restart them.");
        }
        if self.connections {
            hints.push(
                "Check the connection strings, pg_hba.conf (each node must let all others \
                 connect) and the password files of the account that runs the servers.",
            );
        }
        if self.members {
            hints.push(
                "Take a node out of its cluster with mtm.drop_node() there; if that cluster was \
                 never completed, with SELECT mtm.unconfigure_node() on the node itself.",
            );
        }
        if self.data {
            hints.push(
                "Make a cluster of the node whose data counts, with SELECT mtm.init_cluster( \
                 my_conninfo, '{}') there, and bring the others in with \"mtmctl join\". Where rows may differ, \
                 use mtm.make_table_local(), or REFRESH MATERIALIZED VIEW ... WITH NO DATA.",
            );
        }
        hints.push("Then run mtm.init_cluster() again.");
        fail(&self.lines.join("\n"), &hints.join(" "));
    }
}

fn fail(detail: &str, hint: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not create the cluster; nothing was changed",
        detail,
        hint,
    )
}

/// Makes a cluster of this node and its peers.
#[pg_extern]
fn init_cluster(my_conninfo: &str, peers_conninfo: Vec<String>) {
    super::require_preload();
    super::require_superuser("create a multimaster cluster");
    if xact::full_xid().is_some() {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "mtm.init_cluster() cannot run in a transaction that has written"
        );
    }
    let mut conninfos = vec![my_conninfo.to_owned()];
    conninfos.extend(peers_conninfo);
    check_number(conninfos.len());
    let mut nodes = check_all(&conninfos);
    // An ERROR, such as a cancellation, must not leave anything behind either.
    let made = bgworker::catching(AssertUnwindSafe(|| make(&mut nodes)));
    if let Ok(Ok(without_key)) = made {
        crate::hook::access::has_made_node();
        warn_without_key(&without_key);
        warn_of_roles(&mut nodes);
        return let_sequences_grow(&mut nodes);
    }
    undo(&mut nodes);
    match made {
        Ok(Ok(_)) => unreachable!("handled above"),
        Ok(Err(Failure::Node(node, error))) => {
            let detail = match &error {
                ConnError::Server { detail, .. } if !detail.is_empty() => format!("\n{detail}"),
                _ => String::new(),
            };
            let who = init_writers::in_the_way(&conninfos[node - 1], &error);
            fail(&format!("node {node}: {error}{detail}{who}"), "")
        }
        Ok(Err(Failure::Problems(problems))) => problems.check(),
        Err(caught) => rethrow(&caught),
    }
}

fn rethrow(caught: &Caught) -> ! {
    let state = core::str::from_utf8(&caught.sqlstate).unwrap_or("XX000");
    bgworker::raise(state, &caught.message, "The cluster was not created; nothing was changed.")
}

fn check_number(n: usize) {
    let most = usize::from(mtm_core::MAX_NODES);
    if !(1..=most).contains(&n) {
        report::error(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("a cluster has 1 to {most} nodes, not {n}"),
            "",
            "Give the connection strings of all other nodes as the second argument.",
        );
    }
}

fn warn_without_key(tables: &[String]) {
    if !tables.is_empty() {
        report::warning(
            format!(
                "{} table(s) have no primary key: {}",
                tables.len(),
                readable(tables.join(", "))
            ),
            "",
            "Their whole rows identify changes on other nodes, which is slow. Add primary keys.",
        );
    }
}

/// Applications take the highest number for the newest row. Databases that say what they want keep it.
fn let_sequences_grow(nodes: &mut [Node]) {
    let set = "DO $$ BEGIN \
        IF NOT EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting \
                       WHERE setting LIKE 'multimaster.monotonic_sequences=%' AND setrole = 0 AND setdatabase IN \
                             (SELECT oid FROM pg_database WHERE datname = current_database())) THEN \
            EXECUTE format('ALTER DATABASE %I SET multimaster.monotonic_sequences = on', current_database()); \
        END IF; END $$";
    for node in nodes.iter_mut() {
        if let Err(error) = node.conn.query(set, &[]) {
            let hint = "Run ALTER DATABASE ... SET multimaster.monotonic_sequences = on.";
            report::warning(
                format!("node {}: values of sequences may not grow over all nodes", node.id),
                &error.to_string(),
                hint,
            );
            return;
        }
    }
    report::notice(
        "values of sequences grow over all nodes, from the next connection on, unless this database \
         had its own multimaster.monotonic_sequences"
            .to_owned(),
    );
}

/// A statement that names a role fails if another node does not have it. Roles that nobody names do no
/// harm, so the cluster is made all the same.
fn warn_of_roles(nodes: &mut [Node]) {
    let query = "SELECT rolname FROM pg_catalog.pg_roles WHERE rolname !~ '^pg_'";
    let roles: Vec<BTreeSet<String>> = nodes
        .iter_mut()
        .map(|node| node.conn.query(query, &[]).unwrap_or_default())
        .map(|rows| rows.into_iter().flatten().flatten().collect())
        .collect();
    let all: BTreeSet<&String> = roles.iter().flatten().collect();
    let missing = |own: &BTreeSet<String>| {
        let names = all.iter().filter(|role| !own.contains(**role));
        names.map(|role| format!("\"{role}\"")).collect::<Vec<_>>().join(", ")
    };
    let lines: Vec<String> = (nodes.iter().zip(&roles))
        .map(|(node, own)| (node.id, missing(own)))
        .filter(|(_, names)| !names.is_empty())
        .map(|(id, names)| format!("node {id} does not have {names}"))
        .collect();
    if !lines.is_empty() {
        report::warning(
            "not all nodes have the same roles",
            &lines.join("\n"),
            "Statements that name such a role are refused. Create it where it is missing, with CREATE ROLE \
             in a session with application_name = mtm_admin, and with the same attributes and memberships.",
        );
    }
}

/// Connects to every server and checks all of them before anything is changed.
fn check_all(conninfos: &[String]) -> Vec<Node> {
    let mut problems = Problems::default();
    let mut nodes = Vec::new();
    for (i, conninfo) in conninfos.iter().enumerate() {
        match ask(i + 1, conninfo) {
            Ok(node) => nodes.push(node),
            Err(Refusal::Connection(error)) => problems.unreachable(i + 1, &error),
            Err(Refusal::Other(why)) => problems.other(format!("node {}: {why}", i + 1)),
        }
    }
    compare(&nodes, conninfos.len(), &mut problems);
    let conns = nodes.iter_mut().map(|node| (node.id, &mut node.conn));
    problems.lines.extend(super::subscriptions::problems(conns));
    problems.check();
    for node in &mut nodes {
        if let Err(error) = replication(&node.conninfo) {
            problems.unreachable(node.id, &error);
        }
    }
    problems.check();
    for node in &mut nodes {
        match take_turn(node) {
            Err(error) => problems.other(format!(
                "node {}: another mtm.init_cluster() may be at work there (see the advisory locks in pg_locks): {error}",
                node.id
            )),
            Ok(()) if node.facts.member => problems.add(node.id, &Problem::Member),
            Ok(()) => {}
        }
        problems.check();
    }
    let mut harmless = Vec::new();
    let compared = hold_writers(&mut nodes).and_then(|()| {
        let mut conns: Vec<_> = nodes.iter_mut().map(|node| &mut node.conn).collect();
        same_data::differences(&mut conns)
    });
    match compared {
        Err((id, error)) => match init_writers::in_the_way(&conninfos[id - 1], &error) {
            who if who.is_empty() => problems.unreachable(id, &error),
            who => problems.other(format!("node {id}: {error}{who}")),
        },
        Ok(found) => {
            problems.data = !found.lines.is_empty();
            found.lines.into_iter().for_each(|line| problems.other(line));
            harmless = found.harmless;
        }
    }
    if !problems.lines.is_empty() {
        free_writers(&mut nodes);
    }
    problems.check();
    if !harmless.is_empty() {
        report::warning(
            "not all nodes have the same definitions of roles and comments, or rights on the database",
            &harmless.join("\n"),
            "SELECT * FROM mtm.compare_definitions() shows them when the cluster is made, and what would mend \
             them.",
        );
    }
    nodes
}

/// Waits for another call, and looks again: [`undo`] would take back what that one has made.
fn take_turn(node: &mut Node) -> Result<(), ConnError> {
    node.conn.query(init_writers::LIMIT_WAITS, &[])?;
    node.conn.query("SELECT pg_catalog.pg_advisory_lock(1836346733, 1)", &[])?;
    let rows = node.conn.query(&requirements::query(), &[])?;
    if let Some(facts) = rows.first().and_then(|row| Facts::from_row(row)) {
        node.facts = facts;
    }
    Ok(())
}

/// Lets those finish who write now, and refuses later ones. A single server can differ from no other one.
fn hold_writers(nodes: &mut [Node]) -> Result<(), (usize, ConnError)> {
    if nodes.len() == 1 {
        return Ok(());
    }
    for node in nodes.iter_mut() {
        init_writers::await_open(node.id, &mut node.conn).map_err(|error| (node.id, error))?;
        await_prepared(node);
    }
    for node in nodes.iter_mut() {
        node.held = Some(Held::begin(&node.conninfo).map_err(|error| (node.id, error))?);
    }
    Ok(())
}

fn free_writers(nodes: &mut [Node]) {
    nodes.iter_mut().filter_map(|node| node.held.take()).for_each(Held::end);
}

/// A new slot waits for prepared transactions of all databases, and does not say so.
fn await_prepared(node: &mut Node) {
    const OLDER: &str = "SELECT 1 FROM pg_catalog.pg_prepared_xacts, pg_catalog.pg_stat_activity \
         WHERE pid = pg_catalog.pg_backend_pid() AND prepared < backend_start";
    super::members::await_that(
        &format!("the prepared transactions of node {} end", node.id),
        "End those in pg_prepared_xacts there, and try again.",
        // The next query reports a broken connection.
        || node.conn.query(OLDER, &[]).map_or(true, |rows| rows.is_empty()),
    );
}

enum Refusal {
    Connection(ConnError),
    Other(String),
}

impl From<ConnError> for Refusal {
    fn from(error: ConnError) -> Self {
        Self::Connection(error)
    }
}

/// The owner may have set it while nothing kept him from that: see `writes_past_cluster::check_default`.
const DEFAULT_NAME: &str = "SELECT substr(setting, length('application_name=') + 1) \
    FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting \
    WHERE datname = current_database() AND setrole = 0 AND setting ~* '^application_name='";

/// Earlier releases let the extension be created in a schema whose owner can replace its functions.
const STRANGER: &str = "SELECT r.rolname FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace \
    JOIN pg_roles r ON r.oid = n.nspowner WHERE e.extname = 'multimaster' AND NOT r.rolsuper";

fn ask(id: usize, conninfo: &str) -> Result<Node, Refusal> {
    if conninfo.len() > crate::pg::shmem::MAX_CONNINFO {
        let most = crate::pg::shmem::MAX_CONNINFO;
        let text = format!("the connection string is longer than {most} bytes");
        return Err(Refusal::Other(text));
    }
    let mut conn = connect_to_server(conninfo, &[])?;
    let superuser =
        "SELECT rolsuper, rolname FROM pg_catalog.pg_roles WHERE rolname = current_user";
    let role = conn.query(superuser, &[])?;
    let column = |i: usize| role.first().and_then(|row| row.get(i)).cloned().flatten();
    if column(0).as_deref() != Some("t") {
        let name = column(1).unwrap_or_default();
        let text = format!("user \"{name}\" must be a superuser there, as nodes connect with it");
        return Err(Refusal::Other(text));
    }
    let names = conn.query(DEFAULT_NAME, &[])?.into_iter().flatten().flatten();
    if let Some(name) = names.into_iter().find(|name| crate::pg::session::is_of_nodes(name)) {
        return Err(Refusal::Other(format!(
            "sessions of its database are called {name} by default; run ALTER DATABASE ... RESET application_name"
        )));
    }
    if let Some(owner) = conn.query(STRANGER, &[])?.into_iter().flatten().flatten().next() {
        return Err(Refusal::Other(format!(
            "schema \"mtm\" belongs to role \"{owner}\", who is no superuser; drop it with the extension"
        )));
    }
    let rows = conn.query(&requirements::query(), &[])?;
    let facts = rows.first().and_then(|row| Facts::from_row(row));
    let facts = facts.ok_or_else(|| Refusal::Other("unexpected answer".to_owned()))?;
    Ok(Node { id, conninfo: conninfo.to_owned(), conn, facts, created: false, held: None })
}

/// The stream of changes needs a connection of its own kind.
///
/// # Errors
/// When there is none.
pub fn replication(conninfo: &str) -> Result<(), ConnError> {
    connect_to_server(conninfo, &[("replication", "database")])?
        .query("IDENTIFY_SYSTEM", &[])
        .map(|_| ())
}

fn compare(nodes: &[Node], n: usize, problems: &mut Problems) {
    let own = own_place();
    let n = i64::try_from(n).unwrap_or(i64::MAX);
    let connections = |node: &Node| node.facts.settings.max_connections;
    for (i, node) in nodes.iter().enumerate() {
        let others = nodes.iter().filter(|other| other.id != node.id);
        // Nodes that could not be asked are taken to be like this one.
        let unknown = n - i64::try_from(nodes.len()).unwrap_or(n);
        let peers = others.map(connections).sum::<i64>() + unknown * connections(node);
        for problem in requirements::problems(&node.facts, n, peers) {
            problems.add(node.id, &problem);
        }
        let twin = nodes[..i].iter().find(|other| other.facts.server == node.facts.server);
        if let Some(twin) = twin {
            problems.other(format!("node {} and node {} are the same server", twin.id, node.id));
        }
        let Some((server, database, major, encoding)) = &own else {
            continue;
        };
        if node.id == 1 && (&node.facts.server, &node.facts.database) != (server, database) {
            let line = "node 1: my_conninfo does not lead to this server and database";
            problems.other(line.to_owned());
        }
        if node.facts.major != *major {
            problems.other(format!(
                "node {}: it runs PostgreSQL {}, must be {major} like this node",
                node.id, node.facts.major
            ));
        }
        if &node.facts.database != database {
            problems.other(format!(
                "node {}: its database is \"{}\", must be \"{database}\" like this one",
                node.id, node.facts.database
            ));
        }
        let first = nodes.iter().find(|node| node.id == 1);
        // UTF-8 and utf8 are the same.
        let locale = |node: &Node| node.facts.locale.to_lowercase().replace('-', "");
        if let Some(first) = first.filter(|first| locale(first) != locale(node)) {
            problems.other(format!(
                "node {}: the locale of its database is \"{}\", must be \"{}\" like on node 1",
                node.id, node.facts.locale, first.facts.locale
            ));
        }
        if &node.facts.encoding != encoding {
            problems.other(format!(
                "node {}: its database is encoded in {}, must be {encoding} like this one",
                node.id, node.facts.encoding
            ));
        }
    }
}

/// Server, database, version and encoding of this session.
fn own_place() -> Option<(String, String, i32, String)> {
    // Not Spi::get_one: it assigns a transaction number, for whose end slots would wait.
    let read = |client: &spi::SpiClient<'_>| {
        let query = format!(
            "SELECT {}, pg_catalog.current_database()::text, \
             pg_catalog.current_setting('server_version_num')::int / 10000, \
             pg_catalog.getdatabaseencoding()::text",
            requirements::SERVER
        );
        let rows = client.select(query.as_str(), Some(1), &[])?;
        let row = rows.first();
        let text = |i| row.get::<String>(i);
        Ok::<_, spi::Error>((text(1)?, text(2)?, row.get::<i32>(3)?, text(4)?))
    };
    let row = Spi::connect(read);
    let (server, database, major, encoding) = row.ok()?;
    Some((server?, database?, major?, encoding?))
}

/// Why the cluster could not be made although every server seemed ready.
enum Failure {
    Node(usize, ConnError),
    Problems(Problems),
}

fn at(node: usize) -> impl Fn(ConnError) -> Failure {
    move |error| Failure::Node(node, error)
}

/// Runs a statement on every node.
fn on_each(
    nodes: &mut [Node],
    sql: &str,
    params: impl Fn(&Node) -> Vec<String>,
) -> Result<Vec<Rows>, Failure> {
    let one = |node: &mut Node| {
        let params = params(node);
        let params: Vec<_> = params.iter().map(String::as_str).collect();
        node.conn.query(sql, &params).map_err(at(node.id))
    };
    nodes.iter_mut().map(one).collect()
}

/// An extension of an earlier version lacks the function. Its library has it, unless that is as old.
const REFUSE_LOG_WRITERS: &str = "DO $$ BEGIN \
     IF to_regprocedure('mtm.refuse_log_writers()') IS NOT NULL THEN PERFORM mtm.refuse_log_writers(); RETURN; END IF; \
     BEGIN EXECUTE (SELECT format('CREATE FUNCTION pg_temp.mtm_refuse_log_writers() RETURNS void LANGUAGE c AS %L, %L', \
         probin, 'refuse_log_writers_wrapper') FROM pg_proc WHERE oid = 'mtm.status()'::regprocedure); \
     EXCEPTION WHEN undefined_function THEN RETURN; END; \
     PERFORM pg_temp.mtm_refuse_log_writers(); END $$";

/// Makes the cluster. Returns the tables of this node that have no primary key.
fn make(nodes: &mut [Node]) -> Result<Vec<String>, Failure> {
    for node in nodes.iter_mut().filter(|node| !node.facts.created) {
        node.created = true;
        let done = node.conn.query("CREATE EXTENSION multimaster", &[]);
        done.map_err(at(node.id))?;
    }
    check_paths(nodes)?;
    // Left by an attempt that was interrupted together with its server.
    on_each(nodes, DROP_SLOTS, |_| Vec::new())?;
    // Before the slots begin: no message of a user's may stand behind that.
    on_each(nodes, super::init_steps::PROTECT_LOG, |_| Vec::new())?;
    on_each(nodes, REFUSE_LOG_WRITERS, |_| Vec::new())?;
    // Nor may redo come by one.
    on_each(nodes, "CHECKPOINT", |_| Vec::new())?;
    let peers: Vec<usize> = nodes.iter().map(|node| node.id).collect();
    for node in nodes.iter_mut() {
        for peer in peers.iter().filter(|peer| **peer != node.id) {
            let done = node.conn.query(super::add_node::MAKE_SLOT, &[&format!("mtm_slot_{peer}")]);
            done.map_err(at(node.id))?;
        }
    }
    // Making a slot has started our plugin, which gives its session the database's encoding.
    on_each(nodes, "SET client_encoding = 'UTF8'", |_| Vec::new())?;
    on_each(nodes, "BEGIN", |_| Vec::new())?;
    let mut conns: Vec<_> = nodes.iter_mut().map(|node| &mut node.conn).collect();
    super::sequences::level(&mut conns).map_err(|(i, error)| Failure::Node(i + 1, error))?;
    let without_key = prepare(nodes)?;
    on_each(nodes, "COMMIT", |_| Vec::new())?;
    for node in nodes.iter_mut() {
        node.held.as_mut().map_or(Ok(()), Held::check).map_err(at(node.id))?;
    }
    on_each(nodes, "SELECT mtm.activate_node()", |_| Vec::new())?;
    Ok(without_key)
}

/// Lets every peer connect to every other node as its workers will.
fn check_paths(nodes: &mut [Node]) -> Result<(), Failure> {
    let mut problems = Problems::default();
    let places: Vec<_> = nodes
        .iter()
        .map(|node| (node.id, node.conninfo.clone(), node.facts.server.clone()))
        .collect();
    for node in nodes.iter_mut().filter(|node| node.id != 1) {
        for (id, conninfo, server) in places.iter().filter(|(id, ..)| *id != node.id) {
            let check = "SELECT mtm.check_connection($1, $2)";
            let answer = node.conn.query(check, &[conninfo, server]);
            let answer = answer.map_err(at(node.id))?;
            if let Some(why) = answer.into_iter().flatten().next().flatten() {
                problems.connections = true;
                problems.other(format!("from node {} to node {id}: {why}", node.id));
            }
        }
    }
    if problems.lines.is_empty() { Ok(()) } else { Err(Failure::Problems(problems)) }
}

fn prepare(nodes: &mut [Node]) -> Result<Vec<String>, Failure> {
    let cluster_id = sqlrun::random_u64().to_string();
    let conninfos: Vec<_> = nodes.iter().map(|node| node.conninfo.clone()).collect();
    let places: Vec<_> = (0..nodes.len()).map(|i| format!("${}", i + 3)).collect();
    let call = format!(
        "SELECT pg_catalog.unnest(mtm.prepare_node($1, $2, ARRAY[{}]::text[]))",
        places.join(", ")
    );
    let tables = on_each(nodes, &call, |node| {
        let mut params = vec![cluster_id.clone(), node.id.to_string()];
        params.extend(conninfos.iter().cloned());
        params
    })?;
    let own = tables.into_iter().next().unwrap_or_default();
    Ok(own.into_iter().flatten().flatten().collect())
}

const DROP_SLOTS: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) \
     FROM pg_catalog.pg_replication_slots \
     WHERE plugin = 'multimaster' AND slot_name ~ '^mtm_slot_[0-9]+$'";

/// Peers that have begun to stream are sent away first.
const FREE_SLOTS: &str = "SELECT pg_catalog.pg_terminate_backend(active_pid, 5000) \
     FROM pg_catalog.pg_replication_slots \
     WHERE plugin = 'multimaster' AND slot_name ~ '^mtm_slot_[0-9]+$' AND active";

/// Whether a peer answers at this address, to both kinds of connection.
///
/// For `mtm.init_cluster` only; returns what is wrong.
#[pg_extern]
fn check_connection(conninfo: &str, server: &str) -> Option<String> {
    super::require_superuser("connect nodes of a multimaster cluster");
    let found = connect_to_server(conninfo, &[]).and_then(|mut conn| {
        let rows = conn.query(&format!("SELECT {}", requirements::SERVER), &[])?;
        replication(conninfo)?;
        Ok(rows.into_iter().flatten().next().flatten())
    });
    match found {
        Ok(Some(found)) if found == server => None,
        Ok(_) => Some("the connection string leads to another server from there".to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

/// Takes back what `make` did, as far as the nodes can be reached.
fn undo(nodes: &mut [Node]) {
    for node in nodes.iter_mut() {
        // Only an interrupted statement still runs; if the connection is broken, the next says so.
        let _ = node.conn.abandon();
    }
    let mut all = |what: &str, sql: &str, which: fn(&Node) -> bool| {
        for node in nodes.iter_mut().filter(|node| which(node)) {
            if let Err(error) = node.conn.query(sql, &[]) {
                pgrx::warning!("node {}: could not {what}: {error}", node.id);
            }
        }
    };
    all("roll back", "ROLLBACK", |_| true);
    all("remove the configuration", UNCONFIGURE, |_| true);
    all("stop streaming", FREE_SLOTS, |_| true);
    all("drop slots", DROP_SLOTS, |_| true);
    all("drop the extension", "DROP EXTENSION IF EXISTS multimaster", |node| node.created);
    free_writers(nodes);
}

/// The extension may not be there yet.
const UNCONFIGURE: &str = "DO $$ BEGIN \
     IF EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'multimaster') THEN \
     PERFORM mtm.unconfigure_node(); END IF; END $$";
