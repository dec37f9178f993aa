//! From decoded changes to bytes, in a walsender.

use crate::pg::{bgworker, session};
use core::panic::AssertUnwindSafe;
use foldhash::HashMap;
use std::collections::HashSet;

use mtm_logrep::row::{RowWriter, Strength, TupleWriter};
use pgrx::pg_sys::panic::CaughtError;
use pgrx::{PgTryBuilder, pg_sys, varlena};

use super::invalidation::may_be_stale;
use super::send_plan::{How, Identity, SendColumn, SendPlan};
use super::{composite, exact_text, signatures, trees};
use crate::guc;
use crate::pg::compat;
use crate::pg::memory::memory_context;
use mtm_node::protocol::Protocol;

/// In the header of a deleted row: it moves to another partition. No stored row has both of these bits, which are
/// left from the VACUUM FULL of PostgreSQL 8.
pub const MOVED: u16 = pg_sys::HEAP_MOVED as u16;

/// Whether a change has become bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoded {
    /// Yes.
    Appended,
    /// No peer wants it.
    Skipped,
}

/// Why a transaction cannot be shipped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unshippable {
    /// A row was changed or removed by this statement in a table where nothing identifies rows: the log does not say
    /// which one it was.
    #[error("the {0} of a row in a table without replica identity cannot be replicated")]
    Unidentified(&'static str),
    /// A value can be stored, and its type cannot write it, for this reason: the text of a small one may exceed 1 GB.
    #[error("a value cannot be sent to other nodes: {0}")]
    Value(String),
}

/// Turns the changes of one transaction after the other into row messages.
///
/// Duties of the caller: [`Self::begin_transaction`] before each blob's first change; every call in
/// an output plugin's callback; `parent` is deleted no earlier than this is dropped, and what this
/// has allocated is freed with `parent`, not on drop.
pub struct RowEncoder {
    is_local: fn(pg_sys::Oid) -> bool,
    plans: HashMap<pg_sys::Oid, SendPlan>,
    /// When the plans were made.
    settings: Settings,
    parent: pg_sys::MemoryContext,
    /// Reset after each change.
    scratch: pg_sys::MemoryContext,
    blob: Blob,
    new: Deformed,
    old: Deformed,
}

/// What has been said of tables in the blob that is being written.
#[derive(Default)]
struct Blob {
    number: u64,
    described: u32,
    /// All descriptions, one behind the other.
    descriptions: Vec<u8>,
    /// Tables whose [`signatures`] hold for the next row; `None` while rows need none.
    signed: Option<HashSet<pg_sys::Oid>>,
}

impl Blob {
    /// Appends what has to be known of a table before its next change. Returns its number.
    ///
    /// # Safety
    /// In a callback; the plan is of this open table.
    unsafe fn introduce(
        &mut self,
        table: pg_sys::Relation,
        plan: &mut SendPlan,
        out: &mut Vec<u8>,
    ) -> u32 {
        // SAFETY: the caller's promise.
        unsafe {
            if self.signed.as_mut().is_some_and(|signed| signed.insert((*table).rd_id)) {
                RowWriter::new(out).ddl(&signatures::decoded_message(table));
            }
        }
        if plan.described.0 != self.number {
            RowWriter::new(out).described(&plan.description);
            RowWriter::new(&mut self.descriptions).described(&plan.description);
            plan.described = (self.number, self.described);
            self.described += 1;
        }
        plan.described.1
    }
}

/// Settings that say how rows travel. They hold from the next transaction on.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Settings {
    /// `binary_basetypes`.
    pub(super) binary: bool,
    /// `ignore_tables_without_pk`.
    ignoring: bool,
    /// Whether some node may be of the first release.
    pub(super) first: bool,
    /// Whether types of `information_schema` go by name, and structures are said.
    pub(super) third: bool,
}

impl Settings {
    fn now() -> Self {
        Self {
            binary: guc::BINARY_BASETYPES.get(),
            ignoring: guc::IGNORE_TABLES_WITHOUT_PK.get(),
            first: !session::writes(Protocol::SECOND),
            third: session::writes(Protocol::THIRD),
        }
    }
}

#[derive(Default)]
struct Deformed {
    values: Vec<pg_sys::Datum>,
    nulls: Vec<bool>,
}

impl Deformed {
    /// # Safety
    /// `tuple` has the relation's descriptor.
    unsafe fn take(&mut self, tuple: pg_sys::HeapTuple, relation: pg_sys::Relation) {
        // SAFETY: there is room for the descriptor's natts.
        unsafe {
            let desc = (*relation).rd_att;
            let natts = (*desc).natts as usize;
            self.values.resize(natts, pg_sys::Datum::from(0));
            self.nulls.resize(natts, true);
            let (values, nulls) = (self.values.as_mut_ptr(), self.nulls.as_mut_ptr());
            pg_sys::heap_deform_tuple(tuple, desc, values, nulls);
        }
    }
}

impl core::fmt::Debug for RowEncoder {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("RowEncoder").field("plans", &self.plans.len()).finish_non_exhaustive()
    }
}

impl RowEncoder {
    /// An encoder whose memory belongs to `parent`.
    /// `is_local` tells tables whose rows stay here (ask for it again by invalidating the
    /// table's relcache entry).
    ///
    /// Sets the session so that text output reads back on any peer.
    ///
    /// # Safety
    /// `parent` is live.
    pub unsafe fn new(parent: pg_sys::MemoryContext, is_local: fn(pg_sys::Oid) -> bool) -> Self {
        // SAFETY: the caller's promise.
        let scratch = unsafe {
            portable_text();
            memory_context(parent, c"mtm encode")
        };
        Self {
            is_local,
            plans: HashMap::default(),
            settings: Settings { binary: guc::BINARY_BASETYPES.get(), ..Settings::default() },
            parent,
            scratch,
            blob: Blob::default(),
            new: Deformed::default(),
            old: Deformed::default(),
        }
    }

    /// A new blob begins, in which no table is described yet.
    pub fn begin_transaction(&mut self) {
        self.begin_with(Settings::now());
    }

    /// The same for a node that recovers, which tells rows apart by the bytes of their keys: these keep their form.
    pub fn begin_replayed(&mut self) {
        self.begin_with(Settings { binary: self.settings.binary, ..Settings::now() });
    }

    fn begin_with(&mut self, settings: Settings) {
        if core::mem::replace(&mut self.settings, settings) != settings {
            for (_, plan) in self.plans.drain() {
                // SAFETY: no change is being encoded between transactions.
                unsafe { plan.free() };
            }
        }
        trees::forget();
        self.blob.number += 1;
        self.blob.described = 0;
        self.blob.descriptions.clear();
        self.blob.signed = None;
    }

    /// Whether rows of this blob come behind their tables' [`signatures`].
    pub const fn signs(&self) -> bool {
        self.blob.signed.is_some()
    }

    /// From here on they do, and those that were given do not count.
    pub fn sign_anew(&mut self) {
        self.blob.signed = Some(HashSet::new());
    }

    /// Takes notice of a message about a schema change.
    pub fn heed(&mut self, ddl: &[u8]) {
        let is_mode = mtm_logrep::replica_mode::decode(ddl).is_some();
        if self.signs() && !is_mode || signatures::are_needed_after(ddl) {
            self.sign_anew();
        }
    }

    /// The descriptions of tables that are in the blob so far, as a part of another one.
    pub fn descriptions(&self) -> &[u8] {
        &self.blob.descriptions
    }

    /// Appends an INSERT, UPDATE or DELETE, and the table's description on its first use. The row
    /// was written into `home`, which is another relation with the same columns while the table is
    /// being rewritten.
    ///
    /// # Errors
    /// When the row cannot travel; the blob is of no use from its beginning on.
    ///
    /// # Safety
    /// In the change callback, with its arguments.
    pub unsafe fn encode_change(
        &mut self,
        relation: pg_sys::Relation,
        home: pg_sys::Relation,
        change: *mut pg_sys::ReorderBufferChange,
        out: &mut Vec<u8>,
    ) -> Result<Encoded, Unshippable> {
        // SAFETY: the caller's promise; the context switched to is ours and switched back from.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(self.scratch);
            let encoded = unless_unwritable(|| self.encode_in_scratch(relation, home, change, out));
            pg_sys::MemoryContextSwitchTo(before);
            // Most rows need no memory, and a call of the server costs as much as a column.
            if !(*self.scratch).isReset || !(*self.scratch).firstchild.is_null() {
                pg_sys::MemoryContextReset(self.scratch);
            }
            encoded
        }
    }

    /// # Safety
    /// As [`Self::encode_change`].
    unsafe fn encode_in_scratch(
        &mut self,
        relation: pg_sys::Relation,
        home: pg_sys::Relation,
        change: *mut pg_sys::ReorderBufferChange,
        out: &mut Vec<u8>,
    ) -> Result<Encoded, Unshippable> {
        use pg_sys::ReorderBufferChangeType as Type;
        // SAFETY: the caller's promise; tuples live as long as the change.
        unsafe {
            let (old, new) = compat::change_tuples(change);
            let action = match (*change).action {
                Type::REORDER_BUFFER_CHANGE_INSERT => "INSERT",
                Type::REORDER_BUFFER_CHANGE_UPDATE => "UPDATE",
                Type::REORDER_BUFFER_CHANGE_DELETE => "DELETE",
                _ => return Ok(Encoded::Skipped),
            };
            let plan = fresh_plan(
                &mut self.plans,
                relation,
                home,
                self.settings,
                self.is_local,
                self.parent,
            );
            if plan.skip || (action == "INSERT" && new.is_null()) {
                return Ok(Encoded::Skipped);
            }
            let nothing = plan.identity == Identity::Nothing;
            if action != "INSERT" && nothing || action == "DELETE" && old.is_null() {
                return Err(Unshippable::Unidentified(action));
            }
            // A row knows its type, and the server looks for that one when it is read as another,
            // under a lock that the transaction still holds.
            if !new.is_null() {
                self.new.take(new, home);
            }
            if !old.is_null() {
                self.old.take(old, home);
            }
            let number = self.blob.introduce(relation, plan, out);
            let mut w = RowWriter::new(out);
            match action {
                "INSERT" => put_row(w.insert(number, plan.columns.len()), plan, &self.new, true),
                "UPDATE" => {
                    w.update(number);
                    if old.is_null() || key_is_same(plan, &self.old, &self.new) {
                        w.no_old();
                    } else {
                        put_old(&mut w, plan, &self.old);
                    }
                    put_row(w.tuple(plan.columns.len()), plan, &self.new, true);
                }
                _ => {
                    let moves = (*(*old).t_data).t_infomask & MOVED == MOVED;
                    match moves && session::writes(Protocol::THIRD) {
                        true => w.move_out(number),
                        false => w.delete(number),
                    }
                    put_old(&mut w, plan, &self.old);
                }
            }
            Ok(Encoded::Appended)
        }
    }

    /// Appends the lock of a row; `row` has at least what identifies it.
    ///
    /// # Errors
    /// As [`Self::encode_change`].
    ///
    /// # Safety
    /// In a callback of a transaction, in which `relation` is open; the row is of this table.
    pub unsafe fn encode_lock(
        &mut self,
        relation: pg_sys::Relation,
        row: pg_sys::HeapTuple,
        strength: Strength,
        out: &mut Vec<u8>,
    ) -> Result<Encoded, Unshippable> {
        // SAFETY: the caller's promise; the context switched to is ours and switched back from.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(self.scratch);
            let plan = fresh_plan(
                &mut self.plans,
                relation,
                relation,
                self.settings,
                self.is_local,
                self.parent,
            );
            let mut encoded = Ok(Encoded::Skipped);
            if !plan.skip && plan.identity != Identity::Nothing {
                self.old.take(row, relation);
                let number = self.blob.introduce(relation, plan, out);
                let whole = out.len();
                let mut w = RowWriter::new(out);
                w.lock(number, strength);
                encoded = unless_unwritable(|| {
                    put_old(&mut w, plan, &self.old);
                    Ok(Encoded::Appended)
                });
                if encoded.is_err() {
                    out.truncate(whole);
                }
            }
            pg_sys::MemoryContextSwitchTo(before);
            pg_sys::MemoryContextReset(self.scratch);
            encoded
        }
    }

    /// Appends a TRUNCATE of those of the tables that travel.
    ///
    /// # Safety
    /// In the truncate callback, with its arguments.
    pub unsafe fn encode_truncate(
        &mut self,
        relations: &[pg_sys::Relation],
        change: *mut pg_sys::ReorderBufferChange,
        out: &mut Vec<u8>,
    ) -> Encoded {
        // SAFETY: the caller's promise: `truncate` is the union's live member.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(self.scratch);
            let truncate = (*change).data.truncate;
            let mut numbers = Vec::with_capacity(relations.len());
            for relation in relations {
                let plan = fresh_plan(
                    &mut self.plans,
                    *relation,
                    *relation,
                    self.settings,
                    self.is_local,
                    self.parent,
                );
                if plan.skip {
                    continue;
                }
                numbers.push(self.blob.introduce(*relation, plan, out));
            }
            pg_sys::MemoryContextSwitchTo(before);
            pg_sys::MemoryContextReset(self.scratch);
            if numbers.is_empty() {
                return Encoded::Skipped;
            }
            RowWriter::new(out).truncate(&numbers, truncate.cascade, truncate.restart_seqs);
            Encoded::Appended
        }
    }
}

/// Runs `encode`. An ERROR that a value brings about would come again whenever the log is read, and nothing behind it
/// would ever leave this node. What such a function holds is freed when the server ends the transaction in which it
/// decodes.
fn unless_unwritable(
    encode: impl FnOnce() -> Result<Encoded, Unshippable>,
) -> Result<Encoded, Unshippable> {
    PgTryBuilder::new(AssertUnwindSafe(encode))
        .catch_others(|error| {
            let (CaughtError::PostgresError(report) | CaughtError::ErrorReport(report)) = &error
            else {
                error.rethrow()
            };
            let state = bgworker::unpack(report.sql_error_code());
            // Connection, rolled back meanwhile, resources, a lock, operator's intervention, system, damaged.
            const OF_SERVER: [&[u8]; 8] =
                [b"08", b"40", b"53", b"55P03", b"57", b"58", b"XX001", b"XX002"];
            if OF_SERVER.iter().any(|class| state.starts_with(class)) {
                error.rethrow();
            }
            let why = [Some(report.message()), report.detail()];
            Err(Unshippable::Value(why.into_iter().flatten().collect::<Vec<_>>().join(": ")))
        })
        .execute()
}

/// The plan of a table, made anew when what it was made from has changed.
///
/// # Safety
/// As [`SendPlan::build`].
unsafe fn fresh_plan(
    plans: &mut HashMap<pg_sys::Oid, SendPlan>,
    relation: pg_sys::Relation,
    home: pg_sys::Relation,
    settings: Settings,
    is_local: fn(pg_sys::Oid) -> bool,
    parent: pg_sys::MemoryContext,
) -> &mut SendPlan {
    // SAFETY: the caller's promise.
    unsafe {
        let relid = (*relation).rd_id;
        if !plans.get(&relid).is_some_and(|plan| plan.stamp.holds()) {
            if let Some(old) = plans.remove(&relid) {
                old.free();
            }
            if may_be_stale(plans.len()) {
                for (_, stale) in plans.extract_if(|_, plan| !plan.stamp.holds()) {
                    stale.free();
                }
            }
            let plan = SendPlan::build(relation, home, settings, is_local(relid), parent);
            plans.insert(relid, plan);
        }
        plans.get_mut(&relid).expect("it holds or was just inserted")
    }
}

/// Whether the old key says nothing that the new row does not.
///
/// # Safety
/// Both rows are of this plan's table.
unsafe fn key_is_same(plan: &SendPlan, old: &Deformed, new: &Deformed) -> bool {
    if plan.identity != Identity::KeyOfFullRow {
        return false;
    }
    plan.columns.iter().filter(|c| c.key).all(|c| {
        // SAFETY: both values are of the column's type, key columns are not null.
        unsafe {
            !is_unchanged(c, new.values[c.at])
                && compat::datum_image_eq(
                    old.values[c.at],
                    new.values[c.at],
                    c.by_value,
                    i32::from(c.len),
                )
        }
    })
}

/// # Safety
/// The row is of this plan's table.
unsafe fn put_row(mut to: TupleWriter<'_>, plan: &mut SendPlan, row: &Deformed, is_stored: bool) {
    for column in &mut plan.columns {
        // SAFETY: the caller's promise.
        unsafe { put_value(&mut to, column, row, is_stored) }
    }
}

/// # Safety
/// The row is of this plan's table.
unsafe fn put_old(w: &mut RowWriter<'_>, plan: &mut SendPlan, row: &Deformed) {
    if plan.identity == Identity::Row {
        // SAFETY: the caller's promise.
        return unsafe { put_row(w.row(plan.columns.len()), plan, row, false) };
    }
    let mut to = w.key(plan.keys);
    for column in plan.columns.iter_mut().filter(|c| c.key) {
        // SAFETY: the caller's promise.
        unsafe { put_value(&mut to, column, row, false) }
    }
}

/// # Safety
/// The row is of this column's table; the current memory context is reset soon.
unsafe fn put_value(
    to: &mut TupleWriter<'_>,
    column: &mut SendColumn,
    row: &Deformed,
    is_stored: bool,
) {
    if row.nulls[column.at] {
        return to.null();
    }
    let datum = row.values[column.at];
    // SAFETY: the value is of the column's type, as the caller promises.
    unsafe {
        if is_unchanged(column, datum) {
            return to.unchanged();
        }
        match &mut column.how {
            How::Fixed(1) => to.binary(&[datum.value() as u8]),
            How::Fixed(2) => to.binary(&(datum.value() as u16).to_be_bytes()),
            How::Fixed(4) => to.binary(&(datum.value() as u32).to_be_bytes()),
            How::Fixed(_) => to.binary(&(datum.value() as u64).to_be_bytes()),
            how @ (How::Bytes | How::Tree { .. }) => {
                let mut plain = datum.cast_mut_ptr();
                if super::types::is_toasted(plain) {
                    plain = pg_sys::pg_detoast_datum_packed(plain);
                }
                let bytes = varlena::varlena_to_byte_slice(plain);
                // An old row is only compared, and its owner may want to get rid of it.
                if let (How::Tree { table, of }, true) = (how, is_stored) {
                    trees::check(*table, *of, bytes);
                }
                to.binary(bytes);
            }
            How::Send(function) => {
                composite::know(column.of);
                let sent = pg_sys::SendFunctionCall(function, datum);
                to.binary(varlena::varlena_to_byte_slice(sent));
            }
            How::Exact => to.text(exact_text::text(column.of, datum).to_bytes()),
            // Its name may stand for several; the server's own have the same number on all nodes.
            How::Object(_) if (datum.value() as u32) < pg_sys::FirstUnpinnedObjectId => {
                to.text((datum.value() as u32).to_string().as_bytes());
            }
            How::Output(function) | How::Object(function) => {
                composite::know(column.of);
                let text = pg_sys::OutputFunctionCall(function, datum);
                to.text(core::ffi::CStr::from_ptr(text).to_bytes());
            }
        }
    }
}

/// Whether it is stored out of line and, since its new contents are not in the log, not changed.
///
/// # Safety
/// The value is of this column and not null.
unsafe fn is_unchanged(column: &SendColumn, datum: pg_sys::Datum) -> bool {
    if column.len != -1 {
        return false;
    }
    let value = datum.cast_mut_ptr::<pg_sys::varlena>();
    // SAFETY: a column of length -1 holds a varlena.
    unsafe {
        varlena::varatt_is_1b_e(value)
            && u32::from(varlena::vartag_1b_e(value)) == pg_sys::vartag_external::VARTAG_ONDISK
    }
}

/// Text must mean the same to whoever reads it: names with their schema, full precision, ISO dates,
/// no conversion to a client's encoding.
///
/// # Safety
/// In a process with a database.
unsafe fn portable_text() {
    // SAFETY: string settings that any session may change.
    unsafe {
        let encoding = pg_sys::GetDatabaseEncodingName();
        let settings = [
            (c"client_encoding", encoding),
            (c"DateStyle", c"ISO, YMD".as_ptr()),
            (c"IntervalStyle", c"postgres".as_ptr()),
            (c"TimeZone", c"UTC".as_ptr()),
            (c"extra_float_digits", c"3".as_ptr()),
            (c"bytea_output", c"hex".as_ptr()),
            (c"lc_monetary", c"C".as_ptr()),
            (c"search_path", c"".as_ptr()),
        ];
        for (name, value) in settings {
            let context = pg_sys::GucContext::PGC_SUSET;
            let source = pg_sys::GucSource::PGC_S_OVERRIDE;
            pg_sys::SetConfigOption(name.as_ptr(), value, context, source);
        }
    }
}
