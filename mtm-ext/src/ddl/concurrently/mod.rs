//! CREATE, REINDEX and DROP INDEX CONCURRENTLY on all nodes: writers wait for them on none.
//!
//! PostgreSQL carries out such a statement in several transactions, with waits for others between
//! them. What must be the same on all nodes is replicated, each time in one of the origin's own
//! transactions; what takes long, every node does by itself, at the same time as the others:
//!
//! | | replicated | by every node | replicated |
//! |---|---|---|---|
//! | CREATE | `CREATE INDEX CONCURRENTLY`: the index, invalid and empty | builds it | `REINDEX INDEX CONCURRENTLY`: it is valid |
//! | REINDEX of an invalid one | | builds it | the same |
//! | DROP | `DROP INDEX CONCURRENTLY`: it is invalid | stops using it | `DROP INDEX` |
//!
//! DETACH PARTITION is like DROP; see [`detach`].
//!
//! So whatever fails leaves the same invalid index everywhere. A node that was away replays the two
//! ends and builds the index when it comes to the second one, before it takes part again.

mod apply;
mod definition;
mod detach;
mod duplicates;
pub(crate) mod leftovers;
pub(crate) mod lenience;
mod peers;
mod removal;
mod roles;
mod steps;

use crate::pg::spi::Spi;
pub(super) use apply::{apply, create_unused};
pub(crate) use steps::perform;

use super::captured::{Announcement, Name};
use super::{context, emit, generated_names, mark_replicable, statement_stack};
use crate::pg::index_state::IndexState;
use crate::pg::parse::{self, bytes, c_text, elements, tag};
use crate::pg::{catalog, compat, session, sqlrun, xact};
use crate::report;
use crate::transaction::statement_hooks;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use mtm_node::protocol::Protocol;
use peers::Peers;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};
use pgrx::spi;
use roles::Roles;
use std::cell::RefCell;

thread_local! {
    /// The statement that this session executes.
    static UNDER_WAY: RefCell<Option<UnderWay>> = const { RefCell::new(None) };
}

/// What the statement does in the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Create,
    Drop,
    Detach,
}

/// A statement between its first transaction and its last.
struct UnderWay {
    kind: Kind,
    /// What it depends on; the text is each step's own.
    context: Statement,
    roles: Roles,
    /// What its user could do with schemas when it began, for the first step of a CREATE.
    rights: Option<Vec<u8>>,
    /// Transactions that it has committed.
    commits: u32,
    /// The name of the index or partition in the first step, once that is known.
    index: Option<Vec<u8>>,
    /// The index, or the table and its partition: they may get other names between two transactions.
    objects: [pg_sys::Oid; 2],
    peers: Peers,
    /// See [`lenience`].
    is_lenient: bool,
    /// Its last transaction is on its way.
    ends: bool,
}

/// What a statement does in several transactions, if it does.
unsafe fn kind(stmt: *const pg_sys::Node) -> Option<Kind> {
    // SAFETY: read as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_IndexStmt => {
                (*stmt.cast::<pg_sys::IndexStmt>()).concurrent.then_some(Kind::Create)
            }
            NodeTag::T_DropStmt => {
                (*stmt.cast::<pg_sys::DropStmt>()).concurrent.then_some(Kind::Drop)
            }
            _ => match detach::read(stmt) {
                Some((detach::Step::Leave, ..)) => Some(Kind::Detach),
                _ => None,
            },
        }
    }
}

/// Whether it does.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn commits(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    unsafe { kind(stmt) }.is_some()
}

/// Whether a statement detaches a partition CONCURRENTLY, or does the last step of that.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn detaches(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    unsafe { detach::read(stmt) }.is_some()
}

/// Whether a statement changes an index CONCURRENTLY, while some node may be of the first release.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn is_concurrent(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    let kind = unsafe { kind(stmt) };
    if kind == Some(Kind::Detach) {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot detach a partition CONCURRENTLY while a node runs an older release",
            "",
            "Use DETACH PARTITION without CONCURRENTLY, or install the new release on all nodes first.",
        );
    }
    kind.is_some()
}

/// Before the server executes a statement: `true` if it is a CREATE or DROP INDEX CONCURRENTLY.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn begin(stmt: *const pg_sys::Node, text: &[u8], flags: Flags) -> bool {
    // SAFETY: the caller's promise.
    let Some(kind) = (unsafe { kind(stmt) }) else { return false };
    let level = xact::nest_level();
    // The server refuses it there, and the transaction may go on with something else.
    if statement_hooks::in_transaction_block() || level > 1 {
        return true;
    }
    // SAFETY: of this kind is a CREATE INDEX.
    if kind == Kind::Create && unsafe { apply::needs_whole_rows(stmt.cast(), &c_text(text)) } {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot create an index on whole rows CONCURRENTLY",
            "Other nodes define such an index on an empty table of another type first.",
            "Use CREATE INDEX without CONCURRENTLY.",
        );
    }
    let context = context::statement(text.to_vec(), Rows::Ordinary, flags);
    let (commits, index, objects, ends) = (0, None, [pg_sys::InvalidOid; 2], false);
    let rights = super::revoked_rights::list(text);
    let (roles, peers) = (Roles::current(), Peers::default());
    let new = UnderWay {
        kind,
        context,
        roles,
        rights,
        commits,
        index,
        objects,
        peers,
        is_lenient: false,
        ends,
    };
    UNDER_WAY.set(Some(new));
    true
}

/// Before each commit of this session. What fails here is forgotten.
pub(crate) fn before_commit() {
    // A statement about several tables commits each by itself, and may fail at the next one.
    announce_repaired(statement_stack::take_rebuilt(|name| {
        // SAFETY: inside a transaction, which is to see what it has written.
        unsafe { pg_sys::CommandCounterIncrement() };
        valid_index(name).is_some()
    }));
    let Some(mut work) = UNDER_WAY.take() else { return };
    if !work.ends {
        work.commits += 1;
        match (work.kind, work.commits) {
            (Kind::Create, 1) => work.create(),
            (Kind::Create, 2) if work.is_lenient => lenience::grant(work.objects[0]),
            // The table is locked here against other changes of the schema for the last time.
            (Kind::Create, 3) => work.await_builds(),
            (Kind::Drop, 1) => work.invalidate(),
            (Kind::Drop, 2) => work.retire(),
            (Kind::Detach, 1) => work.detach(),
            _ => {}
        }
    }
    UNDER_WAY.set(Some(work));
}

/// The server has done its part; the last transaction is not committed yet.
pub(super) fn finish() {
    let Some(mut work) = UNDER_WAY.take() else { return };
    // There was nothing to do: IF EXISTS, IF NOT EXISTS.
    let Some(index) = work.index.clone() else { return };
    let [object, partition] = work.objects;
    let last = match work.kind {
        Kind::Create => {
            work.peers.wait_for(|| build_step(object));
            steps::keep_name(object);
            work.step(b"REINDEX INDEX CONCURRENTLY ", &catalog::qualified_name(object))
        }
        Kind::Drop => {
            work.peers.wait();
            work.step(b"DROP INDEX ", &index)
        }
        Kind::Detach => {
            work.peers.wait();
            work.step(&detach::command(object, partition), b" FINALIZE")
        }
    };
    work.ends = true;
    work.roles.lock();
    replicate(work.roles.put_into(&last));
    UNDER_WAY.set(Some(work));
}

/// The running transaction is over.
pub(crate) fn transaction_ended(committed: bool) {
    // Whatever happens to the sessions on other nodes is not this transaction's business.
    let over = |work: &mut Option<UnderWay>| work.take_if(|work| !committed || work.ends);
    if UNDER_WAY.with_borrow_mut(over).is_some() {
        lenience::forget();
    }
    if !committed {
        steps::forget_all_complete();
    }
}

impl UnderWay {
    /// The same context with another text.
    fn step(&self, what: &[u8], index: &[u8]) -> Statement {
        Statement { text: [what, index].concat(), ..self.context.clone() }
    }

    /// The index is in the catalog, invalid and empty. The peers begin to build theirs as soon as
    /// they have it.
    fn create(&mut self) {
        let Some(index) = changed_index() else { return };
        let name = catalog::qualified_name(index);
        let text = definition::text(index, &self.context.text);
        let flags = build_flags(index);
        self.is_lenient = flags.has(Flags::LENIENT);
        let step = Statement { flags, ..self.step(b"REINDEX INDEX CONCURRENTLY ", &name) };
        self.peers = Peers::begin_as(self.roles, step);
        self.index = Some(name);
        self.objects[0] = index;
        generated_names::told();
        let statement = Statement { text, ..self.context.clone() };
        Announcement { lists: self.rights.take().into_iter().collect(), statement }.write();
        super::changed_objects::defined_concurrently(index);
    }

    /// The index has all rows here. Afterwards it is complete on all members.
    fn await_builds(&mut self) {
        let [index, _] = self.objects;
        self.peers.wait_for(|| build_step(index));
        if self.is_lenient {
            steps::await_writers(steps::table_of(index));
            self.peers.end_lenience();
            steps::enforce(index, None);
            // SAFETY: the server has just done the same for this commit, before the index's functions could open cursors.
            while unsafe { pg_sys::PreCommit_Portals(false) } {}
            lenience::forget();
            self.peers.wait_for(|| build_step(index));
        }
    }

    fn invalidate(&mut self) {
        let Some(index) = changed_index() else { return };
        let name = catalog::qualified_name(index);
        replicate(self.step(b"DROP INDEX CONCURRENTLY ", &name));
        self.index = Some(name);
    }

    /// Nobody uses the index here any more.
    fn retire(&mut self) {
        if let Some(name) = &self.index {
            self.peers = Peers::begin_as(self.roles, self.step(b"DROP INDEX CONCURRENTLY ", name));
            self.peers.wait();
        }
    }
}

/// The step that builds an index, by the name that it has now; `None` if it is gone.
fn build_step(index: pg_sys::Oid) -> Option<Vec<u8>> {
    Some([b"REINDEX INDEX CONCURRENTLY ", &catalog::qualified_name_if_there(index)?[..]].concat())
}

/// Its flags. Older releases enforce an index as soon as they have built it.
fn build_flags(index: pg_sys::Oid) -> Flags {
    let is_unique = IndexState::of(index).is_some_and(|state| state.is_unique);
    if is_unique && session::writes(Protocol::THIRD) { Flags::LENIENT } else { Flags::NONE }
}

pub(super) fn replicate(statement: Statement) {
    mark_replicable();
    emit(&Message::Statement(statement));
}

/// The invalid index whose catalog row the running transaction has written.
fn changed_index() -> Option<pg_sys::Oid> {
    let query = "SELECT indexrelid FROM pg_catalog.pg_index \
                 WHERE NOT indisvalid AND xmin = pg_catalog.pg_current_xact_id()::pg_catalog.xid";
    queried_oids(query).pop()
}

pub(super) fn queried_oids(query: &str) -> Vec<pg_sys::Oid> {
    let mut found = Ok(Vec::new());
    let ask = || {
        found = Spi::connect(|client| {
            let rows = client.select(query, None, &[])?;
            rows.map(|row| row.get::<pg_sys::Oid>(1)).collect::<Result<Vec<_>, spi::Error>>()
        });
    };
    sqlrun::with_snapshot(ask);
    let found = found.unwrap_or_else(|error| pgrx::error!("indexes of the database: {error}"));
    found.into_iter().flatten().collect()
}

/// Indexes that this REINDEX may make valid again, by name: CONCURRENTLY puts new ones in their places. Not those
/// that others repair meanwhile: their functions are not this user's to call.
///
/// # Safety
/// A statement of the parser, inside a transaction.
pub(super) unsafe fn invalid_indexes(stmt: *const pg_sys::ReindexStmt) -> Vec<Name> {
    use pg_sys::ReindexObjectType as Kind;
    // SAFETY: the caller's promise; catalog look-ups.
    let within = unsafe {
        let named = || parse::look_up((*stmt).relation).to_u32();
        let parts = |column: &str, of: u32| {
            format!(
                "({column} = {of} OR {column} IN (SELECT relid FROM pg_catalog.pg_partition_tree({of})))"
            )
        };
        match (*stmt).kind {
            Kind::REINDEX_OBJECT_INDEX => parts("indexrelid", named()),
            Kind::REINDEX_OBJECT_TABLE => parts("indrelid", named()),
            Kind::REINDEX_OBJECT_SCHEMA => {
                let schema = pg_sys::get_namespace_oid((*stmt).name, true).to_u32();
                format!("relnamespace = {schema}")
            }
            Kind::REINDEX_OBJECT_DATABASE => "true".to_owned(),
            _ => return Vec::new(),
        }
    };
    invalid_where(&within).into_iter().map(catalog::names).collect()
}

/// Invalid indexes of users for which a condition on `pg_index` and `pg_class` is true.
pub(super) fn invalid_where(within: &str) -> Vec<pg_sys::Oid> {
    queried_oids(&format!(
        "SELECT indexrelid FROM pg_catalog.pg_index i \
         JOIN pg_catalog.pg_class c ON c.oid = indexrelid \
         WHERE NOT indisvalid AND relkind = 'i' AND relpersistence <> 't' AND c.oid >= 16384 \
         AND relnamespace <> 99 AND {within}"
    ))
}

fn valid_index((schema, name): &Name) -> Option<pg_sys::Oid> {
    catalog::find(schema, name).filter(|index| IndexState::of(*index).is_some_and(|it| it.valid))
}

/// After a REINDEX, which is every node's own: what has become valid here does so everywhere.
pub(super) fn announce_repaired(invalid: Vec<Name>) {
    for name in invalid {
        let Some(index) = valid_index(&name) else { continue };
        let (schema, name) = name;
        if leftovers::is_one(index) {
            leftovers::keep_invalid(index);
            continue;
        }
        let text =
            [b"REINDEX INDEX CONCURRENTLY ", &parse::qualified(&[schema, name])[..]].concat();
        replicate(context::statement(text, Rows::Ordinary, Flags::NONE));
    }
}

/// Carries out REINDEX INDEX CONCURRENTLY of an invalid index: it is built in its place on all
/// nodes. `false` if the statement is another one.
///
/// # Safety
/// `pstmt` is the statement given to the utility hook.
pub(super) unsafe fn repair(pstmt: *const pg_sys::PlannedStmt, top_level: bool) -> bool {
    // SAFETY: the caller's promise.
    let Some(index) = (unsafe { invalid_target((*pstmt).utilityStmt) }) else { return false };
    if !session::writes(Protocol::SECOND) {
        return false;
    }
    // SAFETY: as the server does before this statement.
    unsafe { pg_sys::PreventInTransactionBlock(top_level, c"REINDEX CONCURRENTLY".as_ptr()) };
    // SAFETY: the caller's promise. From version 17 on the server fires them for this statement, and they may forbid it.
    unsafe {
        let stmt = (*pstmt).utilityStmt;
        if pg_sys::command_tag_event_trigger_ok(pg_sys::CreateCommandTag(stmt)) {
            pg_sys::EventTriggerDDLCommandStart(stmt);
        }
    }
    let step = || {
        let text = build_step(index).unwrap_or_else(|| steps::dropped_meanwhile());
        context::statement(text, Rows::Ordinary, Flags::NONE)
    };
    let (roles, flags) = (Roles::current(), build_flags(index));
    let is_lenient = flags.has(Flags::LENIENT);
    let mut peers = Peers::begin_as(roles, Statement { flags, ..step() });
    steps::between_transactions(|| steps::build(index, is_lenient));
    peers.wait_for(|| build_step(index));
    if is_lenient {
        peers.end_lenience();
        // Its locks must not outlast it: others may need them before this one's peers are done.
        steps::between_transactions(|| steps::transaction(steps::complete));
        peers.wait_for(|| build_step(index));
    }
    apply::make_valid(index, true);
    steps::forget_complete(index);
    let context = step();
    replicate(context.clone());
    let (kind, commits, objects, ends) = (Kind::Create, 0, [index; 2], true);
    UNDER_WAY.set(Some(UnderWay {
        kind,
        context,
        roles,
        rights: None,
        commits,
        index: None,
        objects,
        peers,
        is_lenient,
        ends,
    }));
    true
}

/// The invalid index that the statement wants to be built without CONCURRENTLY's usual detour.
unsafe fn invalid_target(stmt: *const pg_sys::Node) -> Option<pg_sys::Oid> {
    // SAFETY: a utility statement, read as what its tag says.
    unsafe {
        if tag(stmt) != NodeTag::T_ReindexStmt {
            return None;
        }
        let stmt = &*stmt.cast::<pg_sys::ReindexStmt>();
        let mut concurrent = false;
        for param in elements::<pg_sys::DefElem>(stmt.params) {
            match &bytes((*param).defname)[..] {
                b"concurrently" => concurrent = pg_sys::defGetBoolean(param),
                b"verbose" => {}
                _ => return None,
            }
        }
        if !concurrent || stmt.kind != pg_sys::ReindexObjectType::REINDEX_OBJECT_INDEX {
            return None;
        }
        let index = parse::look_up(stmt.relation);
        let state = IndexState::of(index)?;
        let mine = || compat::may_maintain_index(index, pg_sys::GetUserId());
        (!state.valid && state.is_plain && mine() && !leftovers::is_one(index)).then_some(index)
    }
}
