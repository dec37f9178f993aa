//! Changed objects are compared between nodes: they are the same on all, or the transaction fails.
//!
//! A statement runs on its origin when it is given, and on the peers, by its text, when its transaction
//! commits. Names, and words such as ALL, may mean something else by then. So the origin says at the end
//! which objects its statements have created, changed and dropped ([`mtm_logrep::changes`]), and a peer that
//! has executed them compares that with its own list before it votes.
//!
//! What the server reports of a statement is noted on both sides while it runs. What this extension does
//! afterwards is not. See specs/adr/0312.

use super::applying::{self, Execution};
use super::captured::Captured;
use super::describe::{self, Identity, is_comparable};
use super::effects::{Effect, Effects};
use super::local_objects::{is_here_only, is_unused};
use super::{
    classify, context, default_rights, expressions, grant_targets, granted, lock_holders, message,
    owned_objects, tablespace, unannounced,
};
use crate::pg::catalog::Object;
use crate::pg::parse::tag;
use crate::pg::{session, sqlrun, xact};
use crate::report;
use crate::rows;
use crate::transaction::{other_databases, statement_hooks};
use mtm_logrep::changes::{self, Change, Deed, Difference};
use mtm_node::protocol::Protocol;
use pgrx::IntoDatum;
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// What has become of an object.
#[derive(Clone, Debug)]
struct Event {
    object: (Oid, Oid),
    what: What,
    /// By which statement: see [`statements`].
    statement: usize,
    /// Nest level of the transaction to which that belongs.
    level: i32,
}

#[derive(Clone, Debug)]
enum What {
    Created,
    Altered,
    /// Its rows were written anew.
    Rewritten,
    /// With what it was called. `None` if others need not have had it.
    Dropped(Option<Identity>),
    /// It may be local from now on, or called otherwise, and is compared by this name all the same.
    Named(Identity),
    /// No statement for the peers has touched it. With what it was called, if it is gone.
    Unannounced(Option<Identity>),
}

struct Noted {
    /// By which transaction.
    by: u32,
    /// Whether the peers execute any of its statements.
    travels: bool,
    events: Vec<Event>,
    /// For each statement that is in the log, the nest level of the transaction to which it belongs.
    statements: Vec<i32>,
    /// Indexes that are out of use here: there is nothing to compare them with.
    unused: Vec<Identity>,
}

impl Noted {
    const fn new(by: u32) -> Self {
        Self { by, travels: false, events: Vec::new(), statements: Vec::new(), unused: Vec::new() }
    }
}

thread_local! {
    static NOTED: RefCell<Noted> = const { RefCell::new(Noted::new(0)) };
}

/// What was noted, of the running transaction only.
fn noted<R>(work: impl FnOnce(&mut Noted) -> R) -> R {
    let transaction = statement_hooks::transaction();
    NOTED.with_borrow_mut(|noted| {
        if noted.by != transaction {
            *noted = Noted::new(transaction);
        }
        work(noted)
    })
}

fn note(statement: usize, object: (Oid, Oid), what: What) {
    noted(|noted| noted.events.push(Event { object, what, statement, level: xact::nest_level() }));
}

/// The number that stands for all statements of extensions' scripts.
const SCRIPT: usize = u32::MAX as usize;

fn script() -> Option<usize> {
    super::session::within_compared_script().then_some(SCRIPT)
}

/// A statement is written into the log: on its origin, or on a peer that is about to execute it.
pub(super) fn count_statement() {
    noted(|noted| noted.statements.push(xact::nest_level()));
}

/// How many statements this transaction has in the log. All nodes know the last one by this number.
pub(super) fn statements() -> usize {
    noted(|noted| noted.statements.len())
}

/// On a peer: takes notice of a change that is made in the server's place, which reports nothing of it.
pub(super) fn altered(class: Oid, object: Oid) {
    note(statements(), (class, object), What::Altered);
}

/// Takes notice of an index that CONCURRENTLY has entered into the catalog. Being invalid it would not be compared, so its
/// definition stands for its name.
pub(super) fn defined_concurrently(index: Oid) {
    let (class, is_origin) = (pg_sys::RelationRelationId, !applying::running());
    noted(|noted| noted.travels |= is_origin);
    // SAFETY: a cache look-up of an index that this transaction has made.
    if is_here_only(class, unsafe { pg_sys::IndexGetRelation(index, true) }) {
        return;
    }
    if is_origin {
        lock_holders::lock_needed_names([(class, index)].into_iter());
    }
    let mut name = Vec::new();
    let describe = || name = expressions::written(pg_sys::F_PG_GET_INDEXDEF_OID, index);
    in_common_words(|| sqlrun::with_snapshot(describe));
    note(statements(), (class, index), What::Named(Identity { kind: b"index".to_vec(), name }));
}

/// Takes notice that the running statement rewrites a table. A peer that does so empties it for the origin's rows, and
/// whether it has to depends on more than the table: on the volatility of a default, for example.
pub(super) fn rewritten(table: Oid) {
    // SAFETY: a cache look-up. Peers fill a materialized view in their own way.
    let is_table = unsafe { pg_sys::get_rel_relkind(table) } as u8 == pg_sys::RELKIND_RELATION;
    if let Some(statement) = crate::ddl::session::compared().filter(|_| is_table) {
        note(statement, (pg_sys::RelationRelationId, table), What::Rewritten);
    }
}

/// Forgets what was done in transactions of this nest level and below.
pub(super) fn forget(level: i32) {
    NOTED.with_borrow_mut(|noted| {
        // Levels never go down from one to the next.
        while noted.events.pop_if(|event| event.level >= level).is_some() {}
        while noted.statements.pop_if(|of| *of >= level).is_some() {}
    });
}

/// What was done in subtransactions of this level belongs to their parent.
pub(super) fn hand_up(level: i32) {
    let lower = |levels: &mut dyn Iterator<Item = &mut i32>| {
        levels.take_while(|of| **of >= level).for_each(|of| *of = level - 1);
    };
    NOTED.with_borrow_mut(|noted| {
        lower(&mut noted.events.iter_mut().rev().map(|event| &mut event.level));
        lower(&mut noted.statements.iter_mut().rev());
    });
}

/// Takes notice of what the server reports. It does `internal` changes for itself, such as to the files of a
/// table.
pub(super) fn notice(
    access: pg_sys::ObjectAccessType::Type,
    class: Oid,
    object: Oid,
    column: i32,
    internal: bool,
) {
    let what = match access {
        pg_sys::ObjectAccessType::OAT_POST_CREATE => What::Created,
        pg_sys::ObjectAccessType::OAT_POST_ALTER if !internal => What::Altered,
        pg_sys::ObjectAccessType::OAT_DROP => What::Dropped(None),
        _ => return,
    };
    let Some(statement) = script().or_else(super::session::compared) else { return };
    if [describe::DEFAULTS, describe::PARENTS].contains(&class.to_u32()) {
        // These are reported by their table, but for a default that goes with something else.
        if !matches!(what, What::Dropped(_)) {
            note(statement, (pg_sys::RelationRelationId, object), What::Altered);
        }
        return;
    }
    if !is_comparable(class) {
        return;
    }
    let what = match what {
        // Of columns the server reports the table.
        _ if column != 0 => What::Altered,
        What::Dropped(_) => What::Dropped(dropped(class, object)),
        what => what,
    };
    note(statement, (class, object), what);
}

/// Takes notice of a change of which the peers hear nothing. What is new cannot be looked at yet, and what is our own is
/// [`cut`] in a moment: so it is refused at the transaction's end.
pub(super) fn notice_unannounced(Effect { access, class, object, column, .. }: Effect) {
    if access != pg_sys::ObjectAccessType::OAT_DROP || column != 0 {
        note(0, (class, object), What::Unannounced(None));
    } else if unannounced::is_common(class, object) {
        note(0, (class, object), What::Unannounced(describe::identity_of_dropped(class, object)));
    }
}

fn refuse_unannounced() {
    let is_one = |event: &mut Event| matches!(event.what, What::Unannounced(_));
    let events: Vec<Event> = noted(|noted| noted.events.extract_if(.., is_one).collect());
    for Event { object: (class, oid), what, .. } in events {
        // SAFETY: between two commands of a transaction.
        unsafe { pg_sys::CommandCounterIncrement() };
        let identity = match what {
            What::Unannounced(Some(gone)) => Some(gone),
            _ => describe::identity(Object { class, oid, column: 0 })
                .filter(|_| unannounced::is_common(class, oid)),
        };
        if let Some(identity) = identity {
            unannounced::refuse_without_statement(&identity);
        }
    }
}

/// What an object is called that is about to go.
fn dropped(class: Oid, object: Oid) -> Option<Identity> {
    if is_here_only(class, object) {
        leave_out(class, object);
        return local_table(class, object);
    }
    lock_holders::lock_schema_of(class, object);
    lock_holders::lock_parts_of_name((class, object));
    describe::identity_of_dropped(class, object)
}

/// The kind of local tables. A node may have some that others lack, and define them as it likes: only their names count.
const LOCAL_TABLE: &[u8] = b"local table";

/// What such a one is called, of the objects that are not compared.
fn local_table(class: Oid, oid: Oid) -> Option<Identity> {
    // SAFETY: a cache look-up.
    let is_table = class == pg_sys::RelationRelationId
        && b"rp".contains(&(unsafe { pg_sys::get_rel_relkind(oid) } as u8));
    let Identity { name, .. } = is_table.then(|| describe::identity_of_dropped(class, oid))??;
    Some(Identity { kind: LOCAL_TABLE.to_vec(), name })
}

/// Takes the local tables out of both lists, unless each has one that the other lacks: then a name has meant another one.
/// One that was dropped there need not be here.
fn forget_local_tables(theirs: &mut Vec<Change>, here: &mut Vec<Change>) {
    let is_more =
        |change: &Change, other: &[Change]| change.kind == LOCAL_TABLE && !other.contains(change);
    let is_there = |change: &Change| {
        // SAFETY: the server's function with its one argument, a text; it gives a number or NULL.
        unsafe {
            pgrx::direct_function_call::<Oid>(
                pg_sys::to_regclass,
                &[change.identity[..].into_datum()],
            )
        }
        .is_some()
    };
    let is_another = here.iter().any(|change| is_more(change, theirs))
        && theirs.iter().any(|change| {
            is_more(change, here) && (change.deed != Deed::Dropped || is_there(change))
        });
    if !is_another {
        for changes in [theirs, here] {
            changes.retain(|change| change.kind != LOCAL_TABLE);
        }
    }
}

/// What other nodes do to this is not compared, if it is an index that is out of use here.
pub(super) fn leave_out(class: Oid, object: Oid) {
    if is_unused(class, object)
        && let Some(identity) = describe::identity_of_dropped(class, object)
    {
        noted(|noted| noted.unused.push(identity));
    }
}

/// The number of a statement, if what it does is to be compared: on the origin if the peers execute it as a schema
/// change, and on a peer that does so. What is `part` of one is compared with the whole.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn compares(
    stmt: *const pg_sys::Node,
    captured: Option<&Captured>,
    part: bool,
) -> Option<usize> {
    // SAFETY: the caller's promise. For scripts see `SCRIPT`;
    // the other one is how our own work reaches the peers.
    let whole = unsafe {
        matches!(
            tag(stmt),
            NodeTag::T_CreateExtensionStmt | NodeTag::T_AlterExtensionStmt | NodeTag::T_DoStmt
        )
    };
    let travels = match applying::execution() {
        Execution::Nothing => captured.and_then(Captured::has_end).is_some(),
        Execution::Schema | Execution::Committed => !part,
        Execution::Whole => false,
    };
    // SAFETY: the caller's promise.
    let statement = unsafe {
        match tag(stmt) {
            // One within CREATE SCHEMA. Of other parts the server reports what they do.
            NodeTag::T_GrantStmt if part => super::session::compared()?,
            _ => (travels && !whole && !tablespace::only_moves(stmt)).then(statements)?,
        }
    };
    // SAFETY: the caller's promise.
    unsafe { granted::watch(stmt, &|| grant_targets::objects(stmt)) };
    // SAFETY: the caller's promise.
    for object in unsafe { grant_targets::losing_rights(stmt) } {
        note(statement, object, What::Altered);
    }
    // SAFETY: the caller's promise.
    unsafe {
        if !is_pending_drop(stmt, captured) {
            note_losing_names(stmt, statement);
        }
    }
    Some(statement)
}

/// Whether it is a DROP whose first effect will say that its names have found something.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn is_pending_drop(
    stmt: *const pg_sys::Node,
    captured: Option<&Captured>,
) -> bool {
    // SAFETY: the caller's promise.
    matches!(captured, Some(Captured::Pending(_))) && unsafe { tag(stmt) } == NodeTag::T_DropStmt
}

/// Notes the names that a statement takes from its objects.
///
/// # Safety
/// `stmt` is a utility statement that has changed nothing yet.
pub(super) unsafe fn note_losing_names(stmt: *const pg_sys::Node, statement: usize) {
    // SAFETY: the caller's promise.
    for (class, oid) in unsafe { grant_targets::losing_names(stmt) } {
        if oid != pg_sys::InvalidOid && !is_here_only(class, oid) {
            lock_holders::lock_schema_of(class, oid);
            lock_holders::lock_parts_of_name((class, oid));
            let identity = describe::identity(Object { class, oid, column: 0 });
            identity.into_iter().for_each(|one| note(statement, (class, oid), What::Named(one)));
        }
    }
}

/// On the origin, after a statement that began with this command: notes where a DROP OWNED has taken rights away. What is
/// not on its list the peers leave alone, and must then refuse.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn note_revoked(
    stmt: *const pg_sys::Node,
    statement: usize,
    command: pg_sys::CommandId,
) {
    // SAFETY: the caller's promise.
    if let Some(set) = unsafe { owned_objects::of(stmt) }.filter(|set| set.with_rights) {
        // SAFETY: between two commands of a transaction: what the statement has dropped is gone from now on.
        unsafe { pg_sys::CommandCounterIncrement() };
        set.revoked_since(command)
            .into_iter()
            .for_each(|object| note(statement, object, What::Altered));
    }
}

/// After a statement: notes what the server has not reported of it. Returns how much is noted now: what comes
/// after it, until [`cut`], is our own.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn ended(
    stmt: *const pg_sys::Node,
    compared: Option<usize>,
    origin: bool,
) -> usize {
    if let Some(statement) = compared.or_else(script) {
        // SAFETY: the caller's promise.
        for object in unsafe { grant_targets::objects(stmt) } {
            // Databases and tablespaces may be one node's alone.
            if is_comparable(object.0) {
                note(statement, object, What::Altered);
            }
        }
        // SAFETY: the caller's promise.
        if let Some(oid) = unsafe { grant_targets::made_local(stmt) } {
            let class = pg_sys::RelationRelationId;
            if let Some(identity) = describe::identity(Object { class, oid, column: 0 }) {
                note(statement, (class, oid), What::Named(identity));
            }
        }
    }
    noted(|noted| noted.travels |= compared.is_some() && origin);
    mark()
}

/// After a statement that the peers execute: notes the extensions that it has created or updated. Their versions are compared,
/// and what their scripts have found by name.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn note_extensions(stmt: *const pg_sys::Node, effects: &Effects, origin: bool) {
    // SAFETY: read as what its tag says. Our own update changes the protocol, and with it what is compared.
    let updated = unsafe {
        (tag(stmt) == NodeTag::T_AlterExtensionStmt && !classify::updates_us(stmt)).then(|| {
            pg_sys::get_extension_oid((*stmt.cast::<pg_sys::AlterExtensionStmt>()).extname, true)
        })
    };
    let created = effects.new_extensions().map(|one| (one, What::Created));
    for (extension, what) in created.chain(updated.map(|one| (one, What::Altered))) {
        note(0, (pg_sys::ExtensionRelationId, extension), what);
        noted(|noted| noted.travels |= origin);
    }
}

/// How much is noted now.
pub(super) fn mark() -> usize {
    noted(|noted| noted.events.len())
}

/// Forgets what was noted since.
pub(super) fn cut(end: usize) {
    noted(|noted| noted.events.truncate(end));
}

/// At the end of a transaction of this session: says what its statements have done, if the peers execute them.
pub(crate) fn announce() {
    refuse_unannounced();
    let travels =
        NOTED.with_borrow(|noted| noted.travels && noted.by == statement_hooks::transaction());
    if travels && session::writes(Protocol::THIRD) && session::replicates() {
        let mut changes = take(&[]);
        changes.extend(in_common_words(granted::take));
        message::log(&changes::encode(&changes));
    } else if granted::is_watching()
        && session::writes(Protocol::THIRD)
        && (other_databases::is_elsewhere() || other_databases::concerns_others())
    {
        announce_rights();
    }
}

/// The kind of an entry that says that a list has nothing but rights: it is from another database.
const ONLY_RIGHTS: &[u8] = b"only rights";

/// Also if no statement was announced: then the peers refuse what has changed all the same.
fn announce_rights() {
    let mut changes = granted::take();
    if xact::full_xid().is_some() && changes.iter().any(granted::has_changed) {
        xact::mark_replicable();
    }
    if xact::is_marked_replicable() && !changes.is_empty() {
        changes.push(only_named(
            Identity { kind: ONLY_RIGHTS.to_vec(), name: Vec::new() },
            Deed::Altered,
        ));
        message::log(&changes::encode(&changes));
    }
}

/// Runs `work` so that the server writes names and values as on all nodes.
fn in_common_words<R>(work: impl FnOnce() -> R) -> R {
    let quotes: [(&[u8], &[u8]); 2] =
        [(b"quote_all_identifiers", b"off"), (b"standard_conforming_strings", b"on")];
    context::with_settings(&[&quotes[..], &context::PLAIN, &context::LITERALS].concat(), work)
}

/// What was done since the last time, with all names as they are now. What is new gets the rights that it has in the
/// origin's list, `theirs`, which is sorted.
fn take(theirs: &[Change]) -> Vec<Change> {
    let events = noted(|noted| {
        noted.travels = false;
        std::mem::take(&mut noted.events)
    });
    let mut objects = BTreeMap::new();
    let mut changes = Vec::new();
    for Event { object, what, statement, .. } in events {
        let key = (object.0.to_u32(), object.1.to_u32());
        match what {
            What::Created => {
                let (deed, by) = objects.entry(key).or_insert((Deed::Created, BTreeSet::new()));
                *deed = Deed::Created;
                by.insert((statement, false));
            }
            What::Altered | What::Rewritten => {
                let (_, by) = objects.entry(key).or_insert((Deed::Altered, BTreeSet::new()));
                by.insert((statement, matches!(what, What::Rewritten)));
            }
            What::Unannounced(_) => {}
            What::Named(identity) => changes.push(only_named(identity, Deed::Altered)),
            What::Dropped(identity) => {
                let is_new = matches!(objects.remove(&key), Some((Deed::Created, _)));
                let gone = identity.filter(|_| !is_new || lock_holders::was_replaced(object));
                changes.extend(gone.map(|identity| only_named(identity, Deed::Dropped)));
            }
        }
    }
    let object = |(class, oid): &(u32, u32)| (Oid::from(*class), Oid::from(*oid));
    if !applying::replays() {
        // What is replaced counts as created, and may be altered afterwards.
        let altered = objects.iter().filter(|(_, (deed, by))| {
            *deed == Deed::Altered || by.len() > 1 || by.contains(&(SCRIPT, false))
        });
        lock_holders::lock_altered(altered.map(|(key, _)| object(key)));
    }
    if !xact::is_applying() {
        lock_holders::lock_needed_names(objects.keys().map(object));
    }
    // SAFETY: inside a transaction: others' changes are read as of now.
    unsafe { pg_sys::AcceptInvalidationMessages() };
    let describe_all = || {
        for ((class, oid), (deed, by)) in objects {
            let (class, oid) = (class.into(), oid.into());
            if is_here_only(class, oid) {
                leave_out(class, oid);
                changes.extend(local_table(class, oid).map(|identity| only_named(identity, deed)));
                continue;
            }
            let Some(Identity { kind, name }) =
                describe::identity(Object { class, oid, column: 0 })
            else {
                continue;
            };
            // A script may run as the first superuser, whom each server has its own name for.
            let has_roles = by.iter().any(|(statement, _)| *statement != SCRIPT);
            let definition = definition(class, oid, deed, &by, has_roles);
            let rights = describe::rights(class, oid).filter(|_| has_roles);
            let mut change = Change { kind, identity: name, deed, definition, rights };
            default_rights::follow(theirs, &mut change, class, oid);
            changes.push(change);
        }
    };
    // The server reads rules by a query.
    in_common_words(|| sqlrun::with_snapshot(describe_all));
    changes
}

fn only_named(Identity { kind, name }: Identity, deed: Deed) -> Change {
    Change { kind, identity: name, deed, definition: Vec::new(), rights: None }
}

/// With the statements that have touched it, and whether they have rewritten it: one of them may have meant another table, which is changed here, too, and is
/// defined alike. Its rows and comments would differ.
fn definition(
    class: Oid,
    oid: Oid,
    deed: Deed,
    by: &BTreeSet<(usize, bool)>,
    has_roles: bool,
) -> Vec<u8> {
    let mut parts = describe::definition(class, oid);
    parts.retain(|part| has_roles || !describe::names_roles(part));
    parts.extend(expressions::of_changed(class, oid));
    if deed == Deed::Created {
        parts.extend(expressions::of_new(class, oid));
    }
    let named = |(number, rewrites): &(usize, bool)| {
        format!("{number}{}", if *rewrites { " rewrites it" } else { "" })
    };
    let by: Vec<String> = by.iter().map(named).collect();
    parts.push(format!("statements number {}", by.join(", ")).into_bytes());
    parts.join(&b"; "[..])
}

/// On a peer that has executed the statements: compares what came of them, which functions may have steered if it
/// `has_called` any.
pub(super) fn apply(payload: &[u8], has_called: bool) {
    let mut theirs = changes::decode(payload).unwrap_or_else(|e| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unreadable list of schema changes: {e}")
        );
    });
    message::log(payload);
    let rights: Vec<Change> = theirs.extract_if(.., |one| granted::is_of_rights(one)).collect();
    if let Some((what, detail)) = in_common_words(|| granted::follow(&rights)) {
        refuse(concurrent_changes(&what), &detail);
    }
    if theirs.iter().any(|change| change.kind == ONLY_RIGHTS) {
        return;
    }
    theirs.sort_unstable();
    let mut here = take(&theirs);
    let unused = noted(|noted| std::mem::take(&mut noted.unused));
    // Here, too: the same transaction may have made a new one of that name.
    for changes in [&mut theirs, &mut here] {
        changes.retain(|change| {
            !unused.iter().any(|one| one.kind == change.kind && one.name == change.identity)
        });
    }
    forget_local_tables(&mut theirs, &mut here);
    if applying::replays() && has_called {
        refuse_other_objects(&theirs, &here);
    }
    let Some(difference) = changes::difference(&mut theirs, &mut here) else { return };
    let (message, detail) = describe(difference);
    // An index that is out of use is this node's alone.
    if !(applying::replays() && rows::has_given_up()) {
        refuse(message, &detail);
    }
}

fn concurrent_changes(what: &str) -> String {
    format!("could not serialize access due to concurrent changes of {what}")
}

/// An ERROR for a difference; a warning if the others have committed the transaction.
fn refuse(message: String, detail: &str) {
    if applying::replays() {
        return report::warning(message, detail, "Compare the nodes with mtm.compare().");
    }
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        message,
        detail,
        "Retry the transaction. If it fails again, the definitions on the nodes differ.",
    );
}

/// In a replay: an ERROR if other objects were touched here. A function can bring that about on purpose, as by another path,
/// and what follows would be done to those. Indexes may have been left for later, and what a script makes is up to this node's
/// package.
fn refuse_other_objects(theirs: &[Change], here: &[Change]) {
    let of_script = format!("number {SCRIPT}");
    let objects = |changes: &[Change]| -> Vec<Change> {
        let counts = |one: &&Change| {
            !one.kind.ends_with(b"index")
                && one.kind != b"table constraint"
                && !one.definition.ends_with(of_script.as_bytes())
        };
        let named = |one: &Change| Change { definition: Vec::new(), rights: None, ..one.clone() };
        changes.iter().filter(counts).map(named).collect()
    };
    if let Some(difference) = changes::difference(&mut objects(theirs), &mut objects(here)) {
        let (message, detail) = describe(difference);
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            message,
            &detail,
            "",
        );
    }
}

fn describe(difference: Difference<'_>) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let named = |change: &Change| {
        let deed = match change.deed {
            Deed::Created => "created",
            Deed::Dropped => "dropped",
            _ => "changed",
        };
        (format!("{} {}", text(&change.kind), text(&change.identity)), deed)
    };
    let message = concurrent_changes;
    match difference {
        Difference::OnlyThere(change) => {
            let (what, deed) = named(change);
            (message(&what), format!("It was {deed} where the statement was given, and not here."))
        }
        Difference::OnlyHere(change) => {
            let (what, deed) = named(change);
            (message(&what), format!("It was {deed} here, and not where the statement was given."))
        }
        Difference::Defined { there, here } => {
            let (what, deed) = named(there);
            let whole = |change: &Change| {
                let rights = change.rights.clone().map(describe::rights_text);
                format!("{}; {}", text(&change.definition), text(&rights.unwrap_or_default()))
            };
            let (there, here) = (whole(there), whole(here));
            let (there, here) = first_difference(&there, &here);
            let detail = format!(
                "It was {deed} with \"{there}\" where the statement was given, and with \"{here}\" here."
            );
            (message(&what), detail)
        }
    }
}

/// The first parts in which two definitions differ.
fn first_difference<'a>(there: &'a str, here: &'a str) -> (&'a str, &'a str) {
    let (mut there, mut here) = (there.split("; "), here.split("; "));
    loop {
        match (there.next(), here.next()) {
            (None, None) => return ("", ""),
            (there, here) if there == here => {}
            (there, here) => return (there.unwrap_or_default(), here.unwrap_or_default()),
        }
    }
}
