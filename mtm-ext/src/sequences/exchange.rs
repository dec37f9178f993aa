//! When the nodes' classes of values change, the past of one node could be the future of another:
//! all nodes must continue behind the last value of any.

use super::definitions::definition_if_there;
use super::{
    Superuser, alter_classes, definition, ereport_spi, is_permanent_sequence, is_whole, last_value,
    lock, recorded, row, set, share, shares_cycle,
};
use crate::ddl::{emit_about, known_from_library, makes_no_table, replays};
use crate::locks::proxies;
use crate::pg::catalog::{self, Known, names, qualified_name};
use crate::pg::conn::ConnError;
use crate::pg::encoding::as_utf8;
use crate::pg::spi::Spi;
use crate::pg::{compat, parse, rights, session, shmem, xact};
use crate::report;
use crate::transaction::{peer_sessions, writer_gate};
use core::cell::{Cell, RefCell};
use core::sync::atomic::Ordering;
use mtm_core::NodeId;
use mtm_core::sequence::{Definition, Position};
use mtm_logrep::ddl::Message;
use mtm_node::protocol::Protocol;
use mtm_node::told::Blocks;
use pgrx::{PgSqlErrorCode, ereport, pg_sys};
use std::collections::BTreeMap;

/// How far peers may get by the old definition while the change is on its way: so many values, divided by the step.
const SLACK: u32 = 100;

/// Before ALTER SEQUENCE, or ALTER of an identity column, with these options: if it changes the
/// classes, all nodes go behind the last value of any.
///
/// # Safety
/// `options` is a list of DefElem nodes as the parser makes them.
pub(crate) unsafe fn before_alter(relid: pg_sys::Oid, options: *mut pg_sys::List) {
    let Some(share) = share() else { return };
    if !super::is_alterable(relid) {
        return;
    }
    let user = rights::User::current().role();
    let _superuser = Superuser::begin();
    let (record, Some(catalog)) = (recorded(relid), definition_if_there(relid)) else { return };
    let old = record.map_or(catalog, |record| record.user);
    // SAFETY: as the caller promises.
    let Some(new) = (unsafe { alter_classes(&old, options) }) else {
        return;
    };
    let same = match (is_whole(&old), is_whole(&new)) {
        (false, false) => new.same_classes(&old, share),
        // The first versions shared the values of short cycles, too.
        (true, true) => record.is_none_or(|record| record.is_in(&catalog)),
        _ => false,
    };
    // SAFETY: it exists, and is locked. It may have got another owner during the wait.
    if same || !lock(relid) || unsafe { !compat::is_owner_of_relation(relid, user) } {
        return;
    }
    let Some(used) = farthest(relid, &old, &new) else {
        return;
    };
    let roomy = i128::from(old.max) - i128::from(old.min) > 1 << 20;
    // Loaders reserve a block by one large step, of which a hundred would soon use up an integer. Peers that know
    // proxies hand out none meanwhile.
    let step = if session::writes(Protocol::THIRD) { old.increment.unsigned_abs() } else { 1 };
    let slack = u32::try_from(step).map_or(0, |step| SLACK / step);
    let last = old.advanced(used, if roomy { slack } else { 0 });
    // The next values are the same, but a dump has this one, and one server would go on in steps from it.
    let fits = |value: &i64| !old.cycle && !new.cycle && (old.min..=old.max).contains(value);
    let last = new.in_series(last).filter(fits).map_or(last, |value| old.later(last, value));
    set(relid, Position { last, called: true });
    let (schema, name) = names(relid);
    emit_about(relid, &Message::Floor { schema, name, last, strict: true });
}

/// The last value of any node, or one behind all that a node can have committed that is away; `None` if no value was ever
/// used.
fn farthest(relid: pg_sys::Oid, user: &Definition, new: &Definition) -> Option<i64> {
    let mut used = user.used_up_to(last_value::read(relid));
    // One that this transaction has made is on no other node.
    let Some(known) = catalog::known_to_others(relid) else { return used };
    let mut away = None;
    for node in shmem::header().peers_set() {
        if !shmem::other_members().contains(node) {
            away = Some(node);
            continue;
        }
        let theirs = ask(node, &known).unwrap_or_else(|error| {
            let what = format!("how far sequence {} is", known.name);
            peer_sessions::refuse(node, &what, &error, WHY_ASKED)
        });
        let theirs = theirs.and_then(|at| user.used_up_to(at));
        used = used.into_iter().chain(theirs).reduce(|one, other| user.later(one, other));
    }
    // Values of a cycle come twice anyway.
    let Some(away) = away.filter(|_| !user.cycle) else { return used };
    let blocks = Blocks::of(user).filter(|_| session::writes(Protocol::THIRD));
    let behind = blocks.map(|blocks| blocks.behind(used.unwrap_or(user.start)));
    let behind = behind.filter(|last| (new.min..new.max).contains(last));
    behind.or_else(|| {
        report::error(
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            format!(
                "could not ask node {away} how far sequence {} is: \
                 it is away, and there are too few values to leave some out",
                known.name
            ),
            "",
            WHY_ASKED,
        )
    })
}

const WHY_ASKED: &str = "The nodes share the values of a sequence in another way when its step changes. \
    Try again when all nodes are online.";

/// How a session on another node reads a sequence: by its number. To a query the name could by then be that of
/// a table or view, and what belongs to it would run in a superuser's session.
const READS: &str = known_from_library!(
    "FUNCTION pg_temp.mtm_sequence_position(oid) RETURNS text",
    "sequence_position_wrapper"
);

/// The last value and whether it was handed out, as text; `None` if this is no sequence.
pub(crate) fn position_as_text(sequence: pg_sys::Oid) -> Option<String> {
    is_permanent_sequence(sequence).then(|| {
        let at = last_value::read(sequence);
        format!("{} {}", at.last, at.called)
    })
}

fn position_from_text(text: &str) -> Option<Position> {
    let (last, called) = text.split_once(' ')?;
    Some(Position { last: last.parse().ok()?, called: called.parse().ok()? })
}

/// Where a sequence stands on a peer; `None` if it does not exist there yet.
fn ask(node: NodeId, known: &Known) -> Result<Option<Position>, ConnError> {
    let name = &known.name;
    let mut conn = peer_sessions::connect(node)?;
    match conn.query(READS, &[]) {
        Ok(_) => {}
        Err(ConnError::Server { sqlstate, .. }) if sqlstate == "42883" => report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot ask node {node} how far sequence {name} is"),
            "The node runs an older release, which would read whatever has that name with a superuser's rights.",
            "Update all nodes first.",
        ),
        Err(error) => return Err(error),
    }
    // Something else may have its name there.
    let read = "SELECT pg_temp.mtm_sequence_position(oid), pg_catalog.pg_get_userbyid(relowner) \
                FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1)";
    let mut answer = conn.query(read, &[name])?.into_iter().flatten();
    let (Some(Some(at)), Some(Some(owner))) = (answer.next(), answer.next()) else {
        return Ok(None);
    };
    known.check_owner(node, &owner);
    Ok(position_from_text(&at))
}

/// With `monotonic_sequences`: a peer's word that it has handed out values up to `last`, or left them out. It comes with
/// rows, and is as quick.
pub(crate) fn pass(schema: &[u8], name: &[u8], last: i64, is_bound: bool) {
    let relid = super::find(schema, name);
    let own = definition(relid);
    // Who has locked it, to change the nodes' shares, takes it behind the values of all nodes, and waits for this
    // transaction on the node where it has drawn some. A proxy lets this process pass.
    // SAFETY: a lock of this transaction, or none.
    let is_free =
        || unsafe { pg_sys::ConditionalLockRelationOid(relid, pg_sys::RowExclusiveLock as i32) };
    // Who is in the way of a replay is ended, but for what users have prepared: its end may lie behind this.
    let gets_way = || replays() && shmem::node(|state| state.users().iter().next().is_none());
    let installs = INSTALLS.get();
    if let Some(share) = share()
        && !own.cycle
        && (is_free() || !installs && (proxies::want(relid) || gets_way()))
    {
        last_value::advance(relid, |at| {
            if is_bound { at.skipping(&own, last) } else { at.passing(&own, share.stride(), last) }
        });
        if installs {
            // SAFETY: it was locked twice, to see that it is free and to move it.
            (0..2).for_each(|_| unsafe {
                pg_sys::UnlockRelationOid(relid, pg_sys::RowExclusiveLock as i32)
            });
        }
    }
}

thread_local! {
    static INSTALLS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `install` for a transaction that a donor holds undecided. It may hold another one that has locked a sequence, which
/// the first has done without: so [`pass`] neither waits for that lock nor keeps it.
pub(crate) fn installing(install: impl FnOnce()) {
    INSTALLS.set(true);
    install();
    INSTALLS.set(false);
}

/// A peer's word that no value up to `last` is handed out any more, before the definition changes.
pub(crate) fn apply_floor(schema: &[u8], name: &[u8], last: i64) {
    let relid = super::find(schema, name);
    let _superuser = Superuser::begin();
    let user = recorded(relid).map_or_else(|| definition(relid), |record| record.user);
    if !is_whole(&user) {
        // The statement that follows takes this lock as well.
        lock(relid);
        let used = user.used_up_to(last_value::read(relid));
        // A node that catches up has committed none of these, and can refuse nothing.
        if !replays() && used.is_some_and(|used| user.later(used, last) != last) {
            let name = String::from_utf8_lossy(name);
            report::error(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("sequence \"{name}\" has moved on meanwhile"),
                "It is used faster than its definition can be changed.",
                "Try again.",
            );
        }
    }
    raise(relid, &user, last);
}

fn raise(relid: pg_sys::Oid, user: &Definition, last: i64) {
    let Some(share) = share() else { return };
    let is_whole = is_whole(user) && !shares_cycle(relid, recorded(relid));
    let whole = Position { last, called: true };
    last_value::advance(relid, |at| match user.beyond(share, at.own, last) {
        _ if is_whole => user.apart(share, whole).into(),
        own if own == at.own
            && !(at.whole().called && user.later(at.whole().last, last) == last) =>
        {
            at
        }
        own => row(user, own, whole),
    });
}

/// A block of a sequence, and what tells whether that has begun anew since.
type Told = (i128, last_value::Lap);

/// Of so many sequences a session remembers that, dropped ones among them. Then it begins anew: to tell the
/// others twice does no harm.
const MOST_TOLD: usize = 4096;

thread_local! {
    /// The last block of each sequence of which a transaction of this session has told the others.
    static TOLD: RefCell<BTreeMap<u32, Told>> = const { RefCell::new(BTreeMap::new()) };
    /// Of which the present one tells them.
    static TELLS: RefCell<Vec<(u32, Told)>> = const { RefCell::new(Vec::new()) };
    /// The most that the present one is known to do with sequences.
    static USE: Cell<Option<Use>> = const { Cell::new(None) };
}

/// Both take the same lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    Reads,
    Draws,
}

/// The server prepares the call of a function.
pub(crate) fn function_prepared(function: pg_sys::Oid) {
    let now = match function.to_u32() {
        pg_sys::F_NEXTVAL => Use::Draws,
        pg_sys::F_CURRVAL | pg_sys::F_LASTVAL | pg_sys::F_PG_SEQUENCE_LAST_VALUE => Use::Reads,
        _ => return,
    };
    writer_gate::pass();
    USE.set(USE.get().max(Some(now)));
}

/// The peers leave out what is below the values this transaction took: `all` with `monotonic_sequences`,
/// otherwise what lies in earlier blocks ([`Blocks`]). Returns whether there was anything to say. Numbers of unlogged rows are
/// worth no commit on all nodes, unless the transaction `travels` anyway.
pub(crate) fn announce_used(all: bool, travels: impl Fn() -> bool) -> bool {
    if USE.get() == Some(Use::Reads) && xact::full_xid().is_none() {
        return false;
    }
    let mut said = false;
    for relid in xact::row_locked_relations() {
        if share().is_none() || !is_permanent_sequence(relid) {
            continue;
        }
        let own = definition(relid);
        let Some(drawn) = last_drawn(relid, &own) else { continue };
        let is_ordered = all && (!numbers_unlogged_rows(relid) || travels());
        let last = if is_ordered { Some(drawn) } else { news(relid, &own, drawn) };
        let Some(last) = last else { continue };
        let (schema, name) = names(relid);
        emit_about(relid, &Message::Floor { schema, name, last, strict: false });
        said = true;
    }
    said
}

fn numbers_unlogged_rows(sequence: pg_sys::Oid) -> bool {
    // SAFETY: cache look-ups of a sequence that is locked, and of its table, which cannot go without it.
    let is_unlogged =
        |one| unsafe { pg_sys::get_rel_persistence(one) } as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
    is_unlogged(sequence)
        && catalog::column_of_sequence(sequence).is_some_and(|(table, _)| is_unlogged(table))
}

/// A bound of the values that this node has handed out; none for a cycle.
fn last_drawn(relid: pg_sys::Oid, own: &Definition) -> Option<i64> {
    let at = last_value::read(relid);
    if own.cycle || !at.called {
        return None;
    }
    // A node without values stands at the limit, which may be another one's and still free.
    if at.last == own.later(own.min, own.max)
        && let Some(record) = recorded(relid)
    {
        return record.user.lap_end(record.share);
    }
    Some(at.last)
}

/// What the others are to leave out now that this node has come to `last`, unless this session has told them.
fn news(relid: pg_sys::Oid, own: &Definition, last: i64) -> Option<i64> {
    let (block, before) = Blocks::of(own)?.news(last)?;
    let (number, block) = (relid.to_u32(), (block, last_value::lap(relid)));
    if TOLD.with_borrow(|told| told.get(&number) == Some(&block)) {
        return None;
    }
    TELLS.with_borrow_mut(|tells| tells.push((number, block)));
    Some(before)
}

/// The transaction has ended. The others know what it has told them only if it is committed.
pub(super) fn transaction_ended(committed: bool) {
    USE.set(None);
    let told = TELLS.take();
    if committed && !told.is_empty() {
        TOLD.with_borrow_mut(|all| {
            if all.len() > MOST_TOLD {
                all.clear();
            }
            all.extend(told);
        });
    }
}

/// Locks every sequence until the end of the transaction; how far each has been used. While a node is being added
/// that gets the number of one that is gone, also how far that one may have come.
pub(crate) fn floors() -> Vec<(String, i64)> {
    let _superuser = Superuser::begin();
    let user = |relid| recorded(relid).map_or_else(|| definition(relid), |record| record.user);
    let mut all = all_sequences();
    super::standstill::lock_all(&mut all);
    let succeeds = |node: NodeId| shmem::peer(node).holder.load(Ordering::Acquire) != 0;
    let succeeds = shmem::header().joining_set().iter().any(succeeds);
    let mut few = if succeeds { all.clone() } else { Vec::new() };
    few.retain(|relid| Blocks::of(&user(*relid)).is_none());
    let in_rows = super::column_values::last_values(&few, user);
    let mut floors = Vec::new();
    for relid in all {
        let user = user(relid);
        let mut used = user.used_up_to(last_value::read(relid));
        if succeeds && !user.cycle {
            let rows = in_rows.iter().filter(|(of, _)| *of == relid).map(|(_, last)| *last);
            used = used.into_iter().chain(rows).reduce(|one, other| user.later(one, other));
            if let Some(blocks) = Blocks::of(&user) {
                used = Some(blocks.behind(used.unwrap_or(user.start)));
            }
        }
        if let Some(used) = used {
            floors.push((key(relid), used));
        }
    }
    floors
}

/// Gives this node its share of every sequence, behind these values.
pub(crate) fn continue_behind(floors: &BTreeMap<String, (i64, i64)>) {
    super::adjust_all(None);
    let _superuser = Superuser::begin();
    for relid in all_sequences() {
        let name = key(relid);
        let Some((least, most)) = floors.get(&name) else {
            continue;
        };
        let user = recorded(relid).map_or_else(|| definition(relid), |record| record.user);
        raise(relid, &user, user.later(*least, *most));
    }
}

/// How nodes name a sequence to each other. In `SQL_ASCII` its name may be no UTF-8, and must not become another one's.
fn key(relid: pg_sys::Oid) -> String {
    let name = qualified_name(relid);
    let text = as_utf8(&name);
    let is_lossy = text.contains(char::REPLACEMENT_CHARACTER) && text.as_bytes() != name;
    if is_lossy { format!("?{}", name.escape_ascii()) } else { text }
}

fn all_sequences() -> Vec<pg_sys::Oid> {
    let found = Spi::connect(|client| {
        let query = "SELECT seqrelid FROM pg_catalog.pg_sequence ORDER BY 1";
        let rows = client.select(query, None, &[])?;
        rows.map(|row| row.get::<pg_sys::Oid>(1)).collect::<Result<Vec<_>, _>>()
    });
    let found = found.unwrap_or_else(|e| ereport_spi(&e));
    found.into_iter().flatten().filter(|relid| is_permanent_sequence(*relid)).collect()
}

/// The relation of an identity column that ALTER TABLE is about, with the options for it.
///
/// # Safety
/// `stmt` is an ALTER TABLE of the parser.
pub(crate) unsafe fn identity_changes(
    stmt: *const pg_sys::AlterTableStmt,
) -> Vec<(pg_sys::Oid, *mut pg_sys::List)> {
    // SAFETY: as the caller promises; a look-up without lock.
    let (table, commands) = unsafe {
        let table = pg_sys::RangeVarGetRelidExtended(
            (*stmt).relation,
            pg_sys::NoLock as i32,
            pg_sys::RVROption::RVR_MISSING_OK,
            None,
            core::ptr::null_mut(),
        );
        (table, parse::elements::<pg_sys::AlterTableCmd>((*stmt).cmds))
    };
    let mut changes = Vec::new();
    for command in commands {
        // SAFETY: the parser made the command; its definition is a list of options.
        unsafe {
            if table == pg_sys::InvalidOid
                || (*command).subtype != pg_sys::AlterTableType::AT_SetIdentity
            {
                continue;
            }
            let column = pg_sys::get_attnum(table, (*command).name);
            // One that this very statement adds; 0 would mean any column's sequence.
            if column == 0 {
                continue;
            }
            let sequence = compat::identity_sequence(table, column);
            if sequence != pg_sys::InvalidOid {
                changes.push((sequence, (*command).def.cast()));
            }
        }
    }
    changes
}

/// The tables whose identity columns a CREATE TABLE copies, before it runs: the server changes the
/// tree.
///
/// # Safety
/// `stmt` is a utility statement.
pub(crate) unsafe fn identity_sources(stmt: *const pg_sys::Node) -> Vec<pg_sys::Oid> {
    // SAFETY: as the caller promises.
    if unsafe { parse::tag(stmt) } != pg_sys::NodeTag::T_CreateStmt || share().is_none() {
        return Vec::new();
    }
    let create = stmt.cast::<pg_sys::CreateStmt>();
    // SAFETY: as above.
    if unsafe { makes_no_table(create) } {
        return Vec::new();
    }
    // SAFETY: as above.
    let elements = unsafe { parse::elements::<pg_sys::Node>((*create).tableElts) };
    let source = |element: *mut pg_sys::Node| {
        // SAFETY: an element of a table is a node, a LIKE clause has this layout.
        unsafe {
            if parse::tag(element) != pg_sys::NodeTag::T_TableLikeClause {
                return None;
            }
            let like = element.cast::<pg_sys::TableLikeClause>();
            let identity = pg_sys::TableLikeOption::CREATE_TABLE_LIKE_IDENTITY;
            let copied = (*like).options & identity != 0;
            copied.then(|| parse::look_up((*like).relation)).filter(|o| *o != pg_sys::InvalidOid)
        }
    };
    elements.into_iter().filter_map(source).collect()
}

/// Within that CREATE TABLE: the server has copied this node's share of the values, not what their
/// user said.
pub(crate) fn like_identity(sources: &[pg_sys::Oid], table: pg_sys::Oid) {
    let _superuser = Superuser::begin();
    for source in sources {
        for (from, to) in identities(*source, table) {
            // ALTER SEQUENCE waits for this: the other nodes copy it later.
            // SAFETY: a cache look-up, and a lock of this transaction.
            unsafe {
                if pg_sys::get_rel_persistence(table) as u8 != pg_sys::RELPERSISTENCE_TEMP {
                    pg_sys::LockRelationOid(from, pg_sys::RowExclusiveLock.cast_signed());
                }
            }
            let Some(record) = recorded(from) else {
                continue;
            };
            let first = Position { last: record.user.start, called: false };
            super::alter(to, &record.user, Some(first.into()));
        }
    }
}

/// Sequences of identity columns of the same name.
fn identities(source: pg_sys::Oid, table: pg_sys::Oid) -> Vec<(pg_sys::Oid, pg_sys::Oid)> {
    let query = "SELECT f.attnum, t.attnum FROM pg_catalog.pg_attribute f \
                 JOIN pg_catalog.pg_attribute t USING (attname) \
                 WHERE f.attrelid = $1 AND t.attrelid = $2 AND f.attidentity <> '' \
                 AND t.attidentity <> '' AND NOT f.attisdropped";
    let columns = Spi::connect_mut(|client| {
        let rows = client.update(query, None, &[source.into(), table.into()])?;
        rows.map(|row| Ok((row.get::<i16>(1)?, row.get::<i16>(2)?)))
            .collect::<Result<Vec<_>, pgrx::spi::Error>>()
    });
    let columns = columns.unwrap_or_else(|e| ereport_spi(&e));
    columns
        .into_iter()
        .filter_map(|(from, to)| {
            let (from, to) = (from?, to?);
            // SAFETY: both columns are identity columns.
            let pair = unsafe {
                (compat::identity_sequence(source, from), compat::identity_sequence(table, to))
            };
            (pair.0 != pg_sys::InvalidOid && pair.1 != pg_sys::InvalidOid).then_some(pair)
        })
        .collect()
}

/// Refuses a call of `setval()` that no planner has seen.
pub(crate) fn refuse_native_setval() -> ! {
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "setval() cannot be replicated from here",
        "Call it in a SELECT."
    );
}
