//! Sequences: every node hands out its own values, by the server's own `nextval`.
//!
//! The catalog of each node holds the node's share (start, step and, of a long cycle, one limit);
//! what the user said stands in `mtm.sequence_definitions`, the same on all nodes. Neither is ever
//! replicated: every node derives its share from the same statement. Queries get to see what the
//! user said (`shown`).
#![allow(unsafe_code, reason = "works on the server's own structures")]
#![allow(non_snake_case, reason = "functions of PostgreSQL keep their names")]

mod carried;
mod catalog_view;
mod column_scan;
mod column_values;
mod definitions;
mod exchange;
mod last_value;
mod pg_dump;
pub(crate) mod position_view;
mod series;
mod setval;
mod standstill;
mod transaction_end;

use crate::pg::spi::Spi;
use crate::pg::sweep::Sweep;
pub(crate) use catalog_view::init;
pub(crate) use definitions::options_as_text;
use definitions::{Record, definition, recorded};
pub(crate) use exchange::{
    announce_used, apply_floor, before_alter, continue_behind, floors, function_prepared,
    identity_changes, identity_sources, installing, like_identity, pass, position_as_text,
    refuse_native_setval,
};
pub(crate) use setval::part_ended;
pub(crate) use standstill::STANDSTILL_US;
pub(crate) use transaction_end::{transaction_ended, transaction_prepared};

use crate::ddl::{Touched, emit_about_new, publications, share, unnoted};
use crate::pg::catalog::{names, qualified_name};
use crate::pg::{compat, parse, session, shmem};
use core::sync::atomic::Ordering;
use mtm_core::sequence::{Definition, Position, Share, TooNarrow};
use mtm_logrep::ddl::Message;
use mtm_node::protocol::Protocol;
use mtm_node::sequence_row::SequenceRow;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys;
use pgrx::{PgSqlErrorCode, ereport};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    fn AlterSequence(
        pstate: *mut pg_sys::ParseState,
        stmt: *mut pg_sys::AlterSeqStmt,
    ) -> pg_sys::ObjectAddress;
}

impl Record {
    /// Whether the catalog has this share.
    fn is_in(&self, catalog: &Definition) -> bool {
        on_node(&self.user, self.share) == Ok(*catalog)
    }

    /// Whether the catalog has this share as the first versions made it, which gave each node a part
    /// of the values of short cycles as well.
    fn was_in(&self, catalog: &Definition) -> bool {
        self.user.on_node(self.share) == Ok(*catalog)
    }
}

/// Whether the catalog shares the values of a short cycle, as the first versions did.
fn shares_cycle(relid: pg_sys::Oid, record: Option<Record>) -> bool {
    record.is_some_and(|record| record.user.is_short_cycle() && record.was_in(&definition(relid)))
}

/// Whether every node hands out all values of the sequence. Nodes of the first release share those of
/// short cycles, too.
fn is_whole(user: &Definition) -> bool {
    let in_cluster = shmem::header().configured.load(Ordering::Acquire) != 0;
    user.is_short_cycle() && (!in_cluster || session::writes(Protocol::SECOND))
}

/// The node's part of a definition.
fn on_node(user: &Definition, share: Share) -> Result<Definition, TooNarrow> {
    if is_whole(user) {
        let first = Position { last: user.start, called: false };
        return Ok(Definition { start: user.apart(share, first).last, ..*user });
    }
    user.on_node(share)
}

/// Where the node continues when the sequence as a whole stands at `at`.
fn position(user: &Definition, share: Share, at: Position) -> Position {
    match is_whole(user) {
        true => user.apart(share, at),
        false => user.position(share, at),
    }
}

/// The row of a node that goes on at `own` for that. A cycle has no last value of all.
fn row(user: &Definition, own: Position, whole: Position) -> SequenceRow {
    if user.cycle { own.into() } else { SequenceRow::new(own, whole) }
}

/// While this exists, the current user is the bootstrap superuser, and names and operators are the
/// server's own: nobody may slip an operator of his into a query that runs with these rights.
pub(crate) struct Superuser {
    user: pg_sys::Oid,
    security: i32,
    level: i32,
}

impl Superuser {
    pub(crate) fn begin() -> Self {
        let (mut user, mut security) = (pg_sys::InvalidOid, 0);
        // SAFETY: both pointers are to our variables.
        unsafe { pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut security) };
        let local = security | pg_sys::SECURITY_LOCAL_USERID_CHANGE as i32;
        // SAFETY: inside a transaction; ended on drop.
        let level = unsafe { pg_sys::NewGUCNestLevel() };
        // SAFETY: both are C strings; the value is in force until the level ends.
        unsafe {
            pg_sys::set_config_option(
                c"search_path".as_ptr(),
                c"pg_catalog, pg_temp".as_ptr(),
                pg_sys::GucContext::PGC_USERSET,
                pg_sys::GucSource::PGC_S_SESSION,
                pg_sys::GucAction::GUC_ACTION_SAVE,
                true,
                0,
                false,
            )
        };
        // SAFETY: that role always exists; restored on drop.
        unsafe { pg_sys::SetUserIdAndSecContext(pg_sys::Oid::from(10u32), local) };
        Self { user, security, level }
    }
}

impl Drop for Superuser {
    fn drop(&mut self) {
        // SAFETY: the values that were in force, and the level begun with them.
        unsafe {
            pg_sys::SetUserIdAndSecContext(self.user, self.security);
            pg_sys::AtEOXact_GUC(false, self.level);
        }
    }
}

/// Gives a node its share of every permanent sequence of the database; this node's if nothing is
/// said.
pub(crate) fn adjust_all(of: Option<Share>) {
    let Some(share) = of.or_else(share) else { return };
    let _superuser = Superuser::begin();
    for relid in listed("SELECT seqrelid FROM pg_catalog.pg_sequence") {
        adjust(relid, share);
    }
}

/// Gives this node all values of the short cycles that the first release shared between nodes.
pub(crate) fn join_cycles() {
    let Some(share) = share() else { return };
    let _superuser = Superuser::begin();
    for relid in listed("SELECT sequence FROM mtm.sequence_definitions WHERE cycle") {
        if shares_cycle(relid, recorded(relid)) {
            adjust(relid, share);
        }
    }
}

/// Gives every sequence back the definition its user knows, and lets it go on behind the rows there
/// are: nobody may be left who could tell what the other nodes have handed out.
pub(crate) fn restore_all() {
    let _superuser = Superuser::begin();
    let mut all = listed("SELECT sequence FROM mtm.sequence_definitions");
    all.retain(|relid| is_permanent_sequence(*relid));
    for relid in &all {
        restore(*relid);
        last_value::advance(*relid, |at| at.whole().into());
    }
    column_values::go_behind(&all);
}

fn listed(query: &str) -> Vec<pg_sys::Oid> {
    run(FORGET_DROPPED, &[]);
    let found = Spi::connect_mut(|client| {
        let rows = client.update(query, None, &[])?;
        rows.map(|row| row.get::<pg_sys::Oid>(1)).collect::<Result<Vec<_>, _>>()
    });
    let found = found.unwrap_or_else(|e| ereport_spi(&e)).into_iter().flatten();
    // Dropped ones stay listed while another transaction removes them.
    found.filter(|relid| definitions::definition_if_there(*relid).is_some()).collect()
}

const FORGET_DROPPED: &str = "DELETE FROM mtm.sequence_definitions WHERE sequence IN \
    (SELECT d.sequence FROM mtm.sequence_definitions d WHERE NOT EXISTS \
    (SELECT FROM pg_catalog.pg_sequence s WHERE s.seqrelid = d.sequence) FOR UPDATE SKIP LOCKED)";

/// Gives this node its share of the sequences among relations that a statement touched.
///
/// With `announce`, peers learn which values a new sequence has handed out during the statement.
pub(crate) fn adjust_touched(touched: &Touched, announce: bool) {
    let Some(share) = share() else { return };
    for &relid in &touched.all {
        if !is_permanent_sequence(relid) {
            continue;
        }
        let _superuser = Superuser::begin();
        let Some((record, at)) = adjust(relid, share) else { continue };
        let is_new = touched.created.contains(&relid);
        if (carried::take_restart(relid) || is_new) && announce && !at.called {
            series::warn_if_left(relid, record, at);
        }
        if announce && at.called && is_new {
            emit_about_new(relid, &standing_at(relid, at));
        }
    }
}

/// Gives a sequence back the definition its user knows, until it is adjusted again. `restarts` is whether the statement
/// says where it goes on.
pub(crate) fn open(restarts: bool, find: impl Fn() -> pg_sys::Oid) {
    let mut locked = pg_sys::InvalidOid;
    // Name and owner may change while the lock is waited for.
    while let Some(relid) = Some(find()).filter(|one| share().is_some() && is_alterable(*one)) {
        if relid == locked {
            // Also if the server finds another one after all, as when a schema is renamed.
            crate::ddl::touch(relid, false);
            let _superuser = Superuser::begin();
            carried::note(relid, restarts);
            return restore(relid);
        }
        lock(relid);
        locked = relid;
    }
}

fn restore(relid: pg_sys::Oid) {
    if !lock(relid) {
        return;
    }
    let Some(record) = recorded(relid) else { return };
    let catalog = definition(relid);
    if record.is_in(&catalog) || record.was_in(&catalog) {
        let at = last_value::row(relid);
        // The server checks new limits against this node's own position, and may drop what is noted beside that.
        let to = match record.was_in(&catalog) {
            true => at,
            false => record.user.together(record.share, at.own).into(),
        };
        alter(relid, &record.user, (to != at.own.into()).then_some(to));
    }
    forget(relid);
}

fn forget(relid: pg_sys::Oid) {
    run("DELETE FROM mtm.sequence_definitions WHERE sequence = $1", &[relid.into()]);
}

/// Adjusts one sequence. Returns its new record, and where it stood.
fn adjust(relid: pg_sys::Oid, share: Share) -> Option<(Record, Position)> {
    if !is_permanent_sequence(relid) || !lock(relid) {
        return None;
    }
    let (catalog, before, record) = (definition(relid), last_value::row(relid), recorded(relid));
    let at = carried::take(relid, &catalog, before).whole();
    let user = match record {
        Some(record) if record.is_in(&catalog) || record.was_in(&catalog) => record.user,
        _ => catalog,
    };
    let mine = on_node(&user, share).unwrap_or_else(|e| refuse(relid, &e));
    // In a short cycle the nodes are apart already if the record is in force.
    let is_there = is_whole(&user)
        && record.is_some_and(|record| record.share == share && record.is_in(&catalog));
    let to = if is_there { before } else { row(&user, position(&user, share, at), at) };
    if record.is_none() && !at.called && is_new_and_logged(relid) {
        // ALTER SEQUENCE would give it a second file, and the commit would have to remove the first.
        definitions::overwrite(relid, &mine);
        last_value::advance(relid, |_| to);
    } else if mine != catalog || to != before {
        alter(relid, &mine, (to != before.own.into()).then_some(to));
    }
    if record != Some(Record { user, share }) {
        if record.is_some() {
            forget(relid);
        }
        remember(relid, &user, share);
    }
    Some((Record { user, share }, at))
}

/// Whether a locked sequence goes if what is done to it now is rolled back, and has no second position from which it
/// begins after a crash.
fn is_new_and_logged(relid: pg_sys::Oid) -> bool {
    // SAFETY: the entry is read before it is given back.
    unsafe {
        let sequence = pg_sys::relation_open(relid, pg_sys::NoLock as i32);
        let is = (*sequence).rd_createSubid == pg_sys::GetCurrentSubTransactionId()
            && (*(*sequence).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT;
        pg_sys::relation_close(sequence, pg_sys::NoLock as i32);
        is
    }
}

/// All nodes continue the sequence from here: this node's part of it.
pub(crate) fn set_named(schema: &[u8], name: &[u8], at: Position) {
    let relid = find(schema, name);
    let _superuser = Superuser::begin();
    set(relid, at);
}

/// Whether there is a sequence that a peer has named.
pub(crate) fn exists(schema: &[u8], name: &[u8]) -> bool {
    crate::pg::catalog::find(schema, name).is_some_and(is_permanent_sequence)
}

/// A sequence that a peer has named.
fn find(schema: &[u8], name: &[u8]) -> pg_sys::Oid {
    let (c_schema, c_name) = (parse::c_text(schema), parse::c_text(name));
    // SAFETY: raises an error for an unknown schema.
    let namespace = unsafe { pg_sys::get_namespace_oid(c_schema.as_ptr(), false) };
    // SAFETY: a cache look-up.
    let relid = unsafe { pg_sys::get_relname_relid(c_name.as_ptr(), namespace) };
    if !is_permanent_sequence(relid) {
        let name = String::from_utf8_lossy(name);
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("sequence \"{name}\" does not exist")
        );
    }
    relid
}

/// The definition after an ALTER with these options, as far as classes depend on it; `None` if
/// it says where to continue, or cannot be.
///
/// # Safety
/// `options` is a list of DefElem nodes as the parser makes them.
unsafe fn alter_classes(old: &Definition, options: *mut pg_sys::List) -> Option<Definition> {
    let mut new = *old;
    // SAFETY: as the caller promises.
    for option in unsafe { parse::elements::<pg_sys::DefElem>(options) } {
        // SAFETY: as above; wrong values raise the statement's own error.
        unsafe {
            let has_value = !(*option).arg.is_null();
            match &parse::bytes((*option).defname)[..] {
                b"restart" => return None,
                b"increment" if has_value => new.increment = pg_sys::defGetInt64(option),
                b"start" if has_value => new.start = pg_sys::defGetInt64(option),
                b"minvalue" if has_value => new.min = pg_sys::defGetInt64(option),
                b"maxvalue" if has_value => new.max = pg_sys::defGetInt64(option),
                b"cycle" => new.cycle = pg_sys::defGetBoolean(option),
                _ => {}
            }
        }
    }
    (new.increment != 0 && new.min < new.max).then_some(new)
}

/// Sets the position of this node so that the sequence as a whole stands at `at`.
fn set(relid: pg_sys::Oid, at: Position) {
    let to = own_rows(relid, locked_record(relid))(at);
    // Not by `setval`, which would also be what currval() returns.
    last_value::set(relid, |_| to);
}

/// The record of a sequence, which stays as it is from now on.
fn locked_record(relid: pg_sys::Oid) -> Option<Record> {
    // SAFETY: the lock that `nextval` takes, which keeps the definition as it is.
    unsafe { pg_sys::LockRelationOid(relid, pg_sys::RowExclusiveLock as i32) };
    let _superuser = Superuser::begin();
    recorded(relid)
}

/// This node's row for each position of the sequence as a whole, by its [`locked_record`].
fn own_rows(relid: pg_sys::Oid, record: Option<Record>) -> impl Fn(Position) -> SequenceRow {
    let user = record.map_or_else(|| definition(relid), |record| record.user);
    let share = share().map(|share| (share, shares_cycle(relid, record)));
    move |at| {
        let own = match share {
            Some((share, true)) => user.position(share, at),
            Some((share, false)) => position(&user, share, at),
            None => at,
        };
        row(&user, own, at)
    }
}

fn standing_at(relid: pg_sys::Oid, at: Position) -> Message {
    let (schema, name) = names(relid);
    Message::Sequence { schema, name, last: at.last, called: at.called }
}

/// Whether this is a sequence of ours that the current user may alter; otherwise the statement
/// itself says so in a moment, and nothing must have happened before.
fn is_alterable(relid: pg_sys::Oid) -> bool {
    // SAFETY: the sequence exists.
    is_permanent_sequence(relid)
        && unsafe { compat::is_owner_of_relation(relid, pg_sys::GetUserId()) }
}

fn is_permanent_sequence(relid: pg_sys::Oid) -> bool {
    // SAFETY: a cache look-up; 0 when there is no such relation.
    let kind = unsafe { pg_sys::get_rel_relkind(relid) };
    if kind != pg_sys::RELKIND_SEQUENCE as i8 {
        return false;
    }
    // SAFETY: a cache look-up for an existing relation.
    let persistence = unsafe { pg_sys::get_rel_persistence(relid) };
    persistence != pg_sys::RELPERSISTENCE_TEMP as i8
}

/// Keeps others from taking values until the end of the transaction. False if the sequence has gone
/// meanwhile.
fn lock(relid: pg_sys::Oid) -> bool {
    // SAFETY: waits for the lock; an error is raised on a deadlock.
    unsafe { pg_sys::LockRelationOid(relid, pg_sys::ShareRowExclusiveLock as i32) };
    is_permanent_sequence(relid)
}

/// Writes a definition, and a position if given, into catalog and sequence.
fn alter(relid: pg_sys::Oid, to: &Definition, at: Option<SequenceRow>) {
    let Definition { start, increment, min, max, .. } = to;
    let mut text = b"ALTER SEQUENCE ".to_vec();
    text.extend_from_slice(&qualified_name(relid));
    let options =
        format!(" INCREMENT BY {increment} MINVALUE {min} MAXVALUE {max} START WITH {start}");
    text.extend_from_slice(options.as_bytes());
    if let Some(at) = at {
        text.extend_from_slice(format!(" RESTART WITH {}", at.own.last).as_bytes());
    }
    let text = parse::c_text(&text);
    // SAFETY: the text outlives the tree, which is one ALTER SEQUENCE; the statement is not
    // executed as a utility, so neither event triggers nor our own hook see it.
    unsafe {
        let raw = parse::parse_one(&text).expect("one statement");
        let pstate = pg_sys::make_parsestate(core::ptr::null_mut());
        let mut altered = pg_sys::InvalidOid;
        unnoted(|| altered = AlterSequence(pstate, (*raw).stmt.cast()).objectId);
        if altered != relid {
            let code = PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE;
            ereport!(ERROR, code, "the schema of a sequence was renamed meanwhile");
        }
        pg_sys::free_parsestate(pstate);
        pg_sys::CommandCounterIncrement();
    }
    if let Some(at) = at.filter(|at| at.whole().called) {
        last_value::advance(relid, |_| at);
    }
}

fn remember(relid: pg_sys::Oid, user: &Definition, share: Share) {
    thread_local! {
        static SWEEP: Sweep = Sweep::default();
    }
    if SWEEP.with(Sweep::is_due) {
        run(FORGET_DROPPED, &[]);
    }
    let query = "INSERT INTO mtm.sequence_definitions \
                 (sequence, node, stride, start, increment, min, max, cycle) \
                 VALUES ($1, $2, $3, $4, $5, $6, $7, $8)";
    run(
        query,
        &[
            relid.into(),
            i32::from(share.node().get()).into(),
            i32::from(share.stride()).into(),
            user.start.into(),
            user.increment.into(),
            user.min.into(),
            user.max.into(),
            user.cycle.into(),
        ],
    );
}

/// Inserts what users said of sequences, or deletes it.
fn run(query: &str, args: &[DatumWithOid<'_>]) {
    let write = || Spi::connect_mut(|client| client.update(query, None, args).map(|_| ()));
    let done = publications::unseen(write);
    done.unwrap_or_else(|e| ereport_spi(&e));
}

fn ereport_spi(e: &pgrx::spi::Error) -> ! {
    ereport!(ERROR, PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, format!("sequences: {e}"));
}

fn refuse(relid: pg_sys::Oid, why: &TooNarrow) -> ! {
    let (_, name) = names(relid);
    let name = String::from_utf8_lossy(&name);
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        format!("sequence \"{name}\" cannot be shared by the nodes of the cluster: {why}")
    );
}
