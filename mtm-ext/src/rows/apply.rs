//! From bytes to rows, in an apply worker.

use foldhash::HashMap;
use std::collections::HashSet;

use mtm_logrep::ddl::{Message, Rows};
use mtm_logrep::large_objects;
use mtm_logrep::notify::Notifications;
use mtm_logrep::replica_mode;
use mtm_logrep::row::{Old, Relation, RowMessage, RowReader, Step, Strength, Tables, Tuple, Value};
use mtm_logrep::settings::is_settings;
use mtm_logrep::signatures::is_signatures;
use mtm_logrep::stream::Children;
use pgrx::pg_sys;

use super::check::Pending;
use super::custom_settings::on_peer;
use super::domains::Unchecked;
use super::find::Finder;
use super::invalidation::may_be_stale;
use super::lock_wait::wait_for_row;
use super::open_table::Open;
use super::range_functions;
use super::target::Target;
use super::{change, error, function_rights, function_timeout, keyless_scan, keys, truncate};
use crate::pg::memory::memory_context;
use crate::pg::rights::User;
use crate::pg::xact;
use crate::rows::function_rights::Settings;
use crate::transaction::lock_record;
use crate::transaction::prepared::Work;
use crate::transaction::wal_records::LogRecord;

/// How many tables are kept open at a time.
const OPEN_MAX: usize = 32;
/// How many new rows of one table are stored together at most, and from how many on that is worth it.
const BATCH_MAX: usize = 256;
const BATCH_MIN: usize = 4;
/// Tables are locked as on the origin. With more a commit would wait for somebody who may be waiting for it.
const WRITES: pg_sys::LOCKMODE = pg_sys::RowExclusiveLock.cast_signed();
const LOCKS_ROWS: pg_sys::LOCKMODE = pg_sys::RowShareLock.cast_signed();

/// Applies blobs of row messages, one transaction after the other.
///
/// Duties of the caller: a transaction is open, with `session_replication_role` = replica;
/// [`Self::begin`] after it has begun (also after one that ended by an ERROR), [`Self::apply`] for
/// each part of the blob, cut between messages, and [`Self::finish`] before PREPARE.
pub struct Applier {
    /// What each description, byte for byte, has been found to mean here.
    targets: HashMap<Box<[u8]>, Target>,
    /// Descriptions of this blob by number.
    described: Vec<Box<[u8]>>,
    open: Vec<(u32, Box<Open>)>,
    /// The transaction's number on its origin and its subtransactions that count; `None` when all
    /// that comes counts.
    only: Option<(u32, Vec<u32>)>,
    /// What comes now was rolled back on its origin.
    skip: bool,
    snapshot: bool,
    /// The path for functions of a table is in force, until these are restored.
    owners_path: Option<Settings>,
    /// So many statements have not ended which rewrite tables whose rows come now.
    rewriting: usize,
    /// The transaction is committed elsewhere.
    is_committed: bool,
    /// It locks no rows but those that it changes.
    skips_locks: bool,
    /// It has changed the schema.
    has_statements: bool,
    /// It has emptied a table.
    truncates: bool,
    /// Descriptions of tables whose rows do without new indexes that call functions.
    failing: HashSet<Box<[u8]>>,
    pending: Pending,
    changed: keys::Changed,
    /// What the transaction does to a user's.
    work: Option<Work>,
    /// What sessions that listen are to hear.
    notifications: Notifications,
    parent: pg_sys::MemoryContext,
    scratch: pg_sys::StringInfoData,
}

impl core::fmt::Debug for Applier {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Applier").field("targets", &self.targets.len()).finish_non_exhaustive()
    }
}

impl Drop for Applier {
    fn drop(&mut self) {
        // SAFETY: its own context. After an ERROR a table may still be open with it; the process ends then.
        unsafe {
            if !std::thread::panicking() && !pg_sys::proc_exit_inprogress {
                self.pending.forget_plans();
                pg_sys::MemoryContextDelete(self.parent);
            }
        }
    }
}

impl Applier {
    /// One that knows no table yet.
    pub fn new() -> Self {
        function_rights::begin();
        let mut scratch = pg_sys::StringInfoData::default();
        // SAFETY: the buffer and the context belong to the process.
        let parent = unsafe {
            let parent = memory_context(pg_sys::TopMemoryContext, c"mtm applier");
            let before = pg_sys::MemoryContextSwitchTo(parent);
            pg_sys::initStringInfo(&mut scratch);
            pg_sys::MemoryContextSwitchTo(before);
            parent
        };
        Self {
            targets: HashMap::default(),
            described: Vec::new(),
            open: Vec::new(),
            only: None,
            skip: false,
            snapshot: false,
            owners_path: None,
            rewriting: 0,
            is_committed: false,
            skips_locks: false,
            has_statements: false,
            truncates: false,
            failing: HashSet::new(),
            changed: keys::Changed::default(),
            pending: Pending::default(),
            work: None,
            notifications: Notifications::default(),
            parent,
            scratch,
        }
    }

    /// A transaction has begun. What an earlier one that failed had open is forgotten.
    pub fn begin(&mut self) {
        // The abort has freed what these point to.
        self.open.clear();
        self.snapshot = false;
        self.owners_path = None;
        function_rights::forget_calls();
        on_peer::forget();
        keyless_scan::forget();
        self.rewriting = 0;
        crate::ddl::forget_emptied();
        self.is_committed = false;
        self.skips_locks = false;
        self.has_statements = false;
        self.truncates = false;
        self.pending.begin();
        self.changed = keys::Changed::default();
        self.only = None;
        self.skip = false;
        self.work = None;
        self.notifications = Notifications::default();
        self.begin_piece();
    }

    /// Nothing is checked in this transaction: it is committed elsewhere.
    pub fn unchecked(&mut self) {
        self.is_committed = true;
        self.pending.switch_off();
    }

    /// This transaction comes from a donor. Nothing is checked, but it may need the `locks` that members have.
    pub fn replays(&mut self, locks: bool) {
        (self.is_committed, self.skips_locks) = (true, !locks);
        if locks { self.pending.only_lock_parents() } else { self.pending.switch_off() }
    }

    /// Functions of a table have failed, perhaps those of an index that was rolled back with its rows. Further tries take
    /// such indexes out of use; `false` if they did already, or there can be none.
    pub fn do_without_new_indexes(&mut self, table: u32) -> bool {
        if !self.has_statements {
            return false;
        }
        let before = self.failing.len();
        let targets = self.targets.iter().filter(|(_, target)| target.relid.to_u32() == table);
        self.failing.extend(targets.map(|(description, _)| description.clone()));
        self.failing.len() > before
    }

    /// There are no further tries.
    pub fn keep_new_indexes(&mut self) {
        self.failing.clear();
    }

    /// What follows says which subtransaction it belongs to. Only what belongs to the transaction
    /// itself and to these ([`Children`]) counts.
    pub fn only(&mut self, xid: u32, children: &[u8]) {
        let children = Children::parse(children).unwrap_or_else(|e| error::malformed(&e));
        self.only = Some((xid, children.iter().collect()));
    }

    fn counts(&self, subxid: u32) -> bool {
        self.only
            .as_ref()
            .is_none_or(|(xid, children)| *xid == subxid || children.binary_search(&subxid).is_ok())
    }

    /// A blob of its own begins within the transaction: table numbers start again at 0.
    pub fn begin_piece(&mut self) {
        self.close_tables();
        self.described.clear();
    }

    /// Applies a part of the blob. Schema changes are handed to `ddl`, in their place, with all
    /// tables closed and no snapshot of ours active.
    ///
    /// Raises an ERROR when it cannot: 40001 when a row is not there, 23505 and so on as
    /// PostgreSQL does. Foreign keys and deferrable constraints are for [`Self::finish`].
    pub fn apply(&mut self, part: &[u8], ddl: &mut dyn FnMut(&[u8])) {
        let mut reader = RowReader::resume(part, self.described.len() as u32);
        // New rows of one table that have followed each other, and are not stored yet.
        let (mut batch_of, mut batch) = (0, Vec::new());
        while let Some(step) = reader.step() {
            let step = step.unwrap_or_else(|e| error::malformed(&e));
            let goes_on = matches!(step, Step::Message(RowMessage::Insert { table, .. }) if table == batch_of);
            if !goes_on || batch.len() == BATCH_MAX {
                self.insert_all(batch_of, &batch);
                batch.clear();
            }
            let message = match step {
                Step::Message(message) => message,
                _ if self.skip => continue,
                Step::Move { table, old } => {
                    self.delete(table, old, true);
                    continue;
                }
                Step::Notify(message) => {
                    let pushed = self.notifications.push(message);
                    pushed.unwrap_or_else(|e| error::malformed(&e));
                    continue;
                }
                Step::Lock { .. } if self.skips_locks => continue,
                Step::Lock { table, strength, old } => {
                    self.lock(table, strength, old);
                    continue;
                }
            };
            match message {
                RowMessage::Relation(relation) => self.described.push(relation.bytes().into()),
                RowMessage::Subxact(subxid) => self.skip = !self.counts(subxid),
                _ if self.skip => {}
                RowMessage::Insert { table, new } => {
                    batch_of = table;
                    batch.push(new);
                }
                RowMessage::Update { table, old, new } => self.update(table, old, &new),
                RowMessage::Delete { table, old } => self.delete(table, old, false),
                RowMessage::Truncate { tables, cascade: _, restart } => {
                    self.settle();
                    self.truncate(tables, restart);
                    self.truncates = true;
                }
                RowMessage::User(bytes) => {
                    self.work = Some(Work::decode(bytes).unwrap_or_else(|e| error::malformed(&e)));
                }
                RowMessage::Ddl(bytes) if is_settings(bytes) => {
                    self.settle();
                    on_peer::note(bytes).unwrap_or_else(|e| error::malformed(&e));
                }
                RowMessage::Ddl(bytes) if let Some(is_replica) = replica_mode::decode(bytes) => {
                    // For whoever recovers from this node.
                    LogRecord::Ddl(bytes).write();
                    self.pending.set_replica_mode(is_replica);
                }
                RowMessage::Ddl(bytes) if is_signatures(bytes) => {
                    super::signatures::check(bytes, self.is_committed)
                }
                RowMessage::Ddl(bytes) => {
                    self.settle();
                    match Message::decode(bytes) {
                        Ok(Message::Unchecked) => self.pending.switch_off(),
                        // Positions of sequences come from within statements, whose rows are not all here.
                        // SAFETY: inside the transaction; all tables are closed.
                        Ok(Message::Statement(_)) => unsafe {
                            self.has_statements = true;
                            self.pending.try_all(&[]);
                        },
                        _ => {}
                    }
                    ddl(bytes);
                    self.heed(bytes);
                    self.write_pages(bytes, ddl);
                }
            }
        }
        self.insert_all(batch_of, &batch);
        self.settle();
    }

    /// Writes what a message says of pages of large objects: as rows of a catalog, so that they wait and conflict as
    /// all rows do.
    fn write_pages(&mut self, message: &[u8], ddl: &mut dyn FnMut(&[u8])) {
        if !large_objects::is_large_objects(message) {
            return;
        }
        let changes = large_objects::decode(message).unwrap_or_else(|e| error::malformed(&e));
        if let Some(rows) = large_objects::rows(&changes) {
            // It describes its table itself, as number 0.
            let described = core::mem::take(&mut self.described);
            self.apply(&rows, ddl);
            self.described = described;
        }
        super::large_objects::pass_over();
    }

    /// Of the ends, only those of rewriting statements are sent.
    fn heed(&mut self, ddl: &[u8]) {
        match mtm_logrep::ddl::peek(ddl) {
            Ok((Some(Rows::WithRewritten), _)) => self.rewriting += 1,
            Ok((Some(Rows::Ordinary), _)) => {
                self.rewriting = self.rewriting.saturating_sub(1);
                if self.rewriting == 0 {
                    self.pending.rewritten(&crate::ddl::forget_emptied());
                }
            }
            _ => {}
        }
    }

    /// Checks what had to wait for the end of the transaction. The caller PREPAREs next.
    pub fn finish(&mut self) {
        self.settle();
        keyless_scan::forget();
        // SAFETY: inside the transaction; all tables are closed.
        unsafe { self.pending.check_all() }
        on_peer::forget();
        function_timeout::stop();
        // PREPARE refuses a lock that both the session and the transaction have.
        function_rights::release_locks();
    }

    /// Whether it has changed the schema.
    pub const fn has_statements(&self) -> bool {
        self.has_statements
    }

    /// Whether it comes out the same when it is applied again after a crash, beside others that were open. Not so with
    /// names of objects, which nothing locks. Nor with TRUNCATE: others may have done without its sequences, and a donor
    /// cannot read what a crash has ended and has changed the catalogs.
    pub fn is_repeatable(&self) -> bool {
        let mut targets = self.described.iter().filter_map(|table| self.targets.get(table));
        !self.truncates && !targets.any(|target| target.names_objects)
    }

    /// Which rows the transaction has changed or locked, unless it has changed the schema.
    pub fn reach(&self) -> mtm_node::reach::Reach {
        self.changed.reach(&xact::row_locked_tables(), &xact::row_shared_relations())
    }

    /// What the transaction does to a user's two-phase transaction, if it came with the rows.
    pub fn work(&mut self) -> Option<Work> {
        self.work.take()
    }

    /// What sessions that listen are to hear when the transaction is committed.
    pub fn notifications(&mut self) -> Notifications {
        core::mem::take(&mut self.notifications)
    }

    /// Closes all tables and gives the snapshot back.
    fn settle(&mut self) {
        self.close_tables();
        self.leave_path();
        if core::mem::take(&mut self.snapshot) {
            // SAFETY: pushed by `row_begins` in this call.
            unsafe { pg_sys::PopActiveSnapshot() }
        }
    }

    fn close_tables(&mut self) {
        for (_, open) in self.open.drain(..) {
            open.close();
        }
    }

    /// As [`Self::row_begins`], for a row that is written.
    fn change_begins(&mut self, table: u32) -> Box<Open> {
        let open = self.row_begins(table, WRITES);
        if !self.pending.come_before(&open) {
            return open;
        }
        self.row_ends(table, open);
        self.settle();
        // SAFETY: inside the transaction; all tables are closed.
        unsafe { self.pending.try_all(&[]) };
        self.row_begins(table, WRITES)
    }

    /// Inserts rows of one table: together, as COPY does, if nobody can look at the table in between.
    fn insert_all(&mut self, table: u32, rows: &[Tuple<'_>]) {
        let Some((first, rest)) = rows.split_first() else { return };
        self.insert(table, first);
        let takes_batches = self.open.last().is_some_and(|(_, open)| open.takes_batches());
        if rest.len() < BATCH_MIN || !takes_batches {
            return rest.iter().for_each(|new| self.insert(table, new));
        }
        let mut open = self.change_begins(table);
        let mut slots = open.batch(rest.len());
        // SAFETY: as COPY FROM does, on an open table of this transaction; the slots are its own.
        unsafe {
            self.store_all(&open, table, rest, None, &slots);
            change::insert_batch(&open, &mut slots, &mut self.pending);
            self.changed.batch(open.rel, &open.keys, &slots);
            for slot in slots {
                pg_sys::ExecClearTuple(slot);
            }
        }
        self.row_ends(table, open);
    }

    fn insert(&mut self, table: u32, new: &Tuple<'_>) {
        let open = self.change_begins(table);
        // SAFETY: as PostgreSQL's own apply worker does, on an open table of this transaction.
        unsafe {
            self.store(&open, table, new, None, open.remote);
            change::insert(&open, &mut self.pending);
            self.changed.row(open.rel, &open.keys, open.remote);
        }
        self.row_ends(table, open);
    }

    fn update(&mut self, table: u32, old: Option<Old<'_>>, new: &Tuple<'_>) {
        let mut open = self.change_begins(table);
        // An old row or key means that the key may change.
        let strength = if old.is_some() { Strength::Update } else { Strength::NoKeyUpdate };
        // SAFETY: as `insert`.
        unsafe {
            self.store_wanted(&mut open, table, old, Some(new));
            loop {
                self.find(&mut open, table, "UPDATE", strength);
                self.store(&open, table, new, Some(open.local), open.remote);
                if change::replace(&mut open, &mut self.pending) {
                    break;
                }
            }
            self.changed.row(open.rel, &open.keys, open.local);
            self.changed.row(open.rel, &open.keys, open.remote);
        }
        self.row_ends(table, open);
    }

    fn delete(&mut self, table: u32, old: Old<'_>, moves: bool) {
        let mut open = self.change_begins(table);
        // SAFETY: as `insert`.
        unsafe {
            self.store_wanted(&mut open, table, Some(old), None);
            loop {
                self.find(&mut open, table, "DELETE", Strength::Update);
                if change::remove(&mut open, moves, &mut self.pending) {
                    break;
                }
            }
            self.changed.row(open.rel, &open.keys, open.local);
        }
        self.row_ends(table, open);
    }

    /// Locks a row as its origin has, until the transaction ends.
    fn lock(&mut self, table: u32, strength: Strength, old: Old<'_>) {
        let mut open = self.row_begins(table, LOCKS_ROWS);
        // SAFETY: as `insert`.
        unsafe {
            self.store_wanted(&mut open, table, Some(old), None);
            // What was committed later may have changed an equal row, and would choose this one here.
            let has_key = matches!(open.finder, Some(Finder::Index(_)));
            if self.is_committed && !has_key && strength <= Strength::Share {
                return self.row_ends(table, open);
            }
            loop {
                self.find(&mut open, table, "a row lock", strength);
                if change::lock_as(&mut open, strength) {
                    break;
                }
            }
            // For whoever recovers from this node, if a user prepares the transaction.
            lock_record::write(strength, open.rel, open.local);
        }
        self.row_ends(table, open);
    }

    /// Puts the row to be changed into `open.local`.
    ///
    /// # Safety
    /// `open.wanted` is filled.
    unsafe fn find(&self, open: &mut Open, table: u32, action: &str, strength: Strength) {
        let target = &self.targets[&self.described[table as usize]];
        let finder = open.finder.as_ref().expect("opened by store_wanted");
        let compared: Vec<usize> = match finder.wants_key_only() {
            true => Vec::new(),
            false => target.columns.iter().map(|c| c.at).collect(),
        };
        let row = function_timeout::search();
        // SAFETY: the caller's promise. What the scan remembers lives as long as the table is open.
        unsafe {
            if Self::look(open, strength, &compared) {
                return function_timeout::resume(row);
            }
            // An earlier version computed generated columns on each node.
            let decided: Vec<usize> =
                compared.iter().copied().filter(|at| !target.generated.contains(at)).collect();
            if decided.len() < compared.len() && Self::look(open, strength, &decided) {
                return function_timeout::resume(row);
            }
            let relation = Relation::parse(&self.described[table as usize])
                .unwrap_or_else(|e| error::malformed(&e));
            let places: Vec<usize> = match compared.is_empty() {
                true => target.keys.iter().map(|k| target.columns[*k].at).collect(),
                false => compared,
            };
            let name = error::qualified(relation.schema(), relation.name());
            error::note_missing(open.rel, open.wanted, &places);
            error::missing(action, &name, &error::show(open.wanted, &places));
        }
    }

    /// Puts a row that equals the one wanted in these columns, or in its key, into `open.local`;
    /// false if there is none.
    ///
    /// # Safety
    /// As [`Self::find`].
    unsafe fn look(open: &mut Open, strength: Strength, compared: &[usize]) -> bool {
        // SAFETY: the caller's promise.
        unsafe {
            loop {
                let before = pg_sys::MemoryContextSwitchTo(open.context());
                let finder = open.finder.as_mut().expect("opened by store_wanted");
                let found = finder.next(open.rel, open.wanted, open.local, compared);
                pg_sys::MemoryContextSwitchTo(before);
                match found {
                    Some(None) => return true,
                    // Who changes no key lets others hold the row by it.
                    Some(Some(_))
                        if strength == Strength::KeyShare && change::lock_as(open, strength) =>
                    {
                        return true;
                    }
                    Some(Some(xid)) => {
                        let tid = (*open.local).tts_tid;
                        wait_for_row(open, tid, change::mode(strength), Some(xid));
                    }
                    None => return false,
                }
            }
        }
    }

    /// Fills `open.wanted` with what identifies the row.
    ///
    /// # Safety
    /// As [`Self::store`].
    unsafe fn store_wanted(
        &mut self,
        open: &mut Open,
        table: u32,
        old: Option<Old<'_>>,
        new: Option<&Tuple<'_>>,
    ) {
        // SAFETY: the caller's promise.
        unsafe {
            if open.finder.is_none() {
                let target = &self.targets[&self.described[table as usize]];
                let before = pg_sys::MemoryContextSwitchTo(open.context());
                open.finder = Some(Finder::open(open.rel, open.lock, target));
                pg_sys::MemoryContextSwitchTo(before);
            }
            match (old, new) {
                (Some(Old::Row(row)), _) => self.store(open, table, &row, None, open.wanted),
                (Some(Old::Key(key)), _) => self.store_key(open, table, &key),
                (None, Some(new)) => self.store(open, table, new, None, open.wanted),
                (None, None) => unreachable!("a DELETE has an old row"),
            }
            let finder = open.finder.as_ref().expect("just opened");
            if !finder.wants_key_only() && !matches!(old, Some(Old::Row(_))) {
                error::malformed(&"a change of a table without key lacks the old row");
            }
            let target = &self.targets[&self.described[table as usize]];
            // Without a key, the row that is found is the same in all else. To refuse what is committed keeps this node
            // out, which only a policy is worth.
            let all = finder.wants_key_only()
                && (!self.is_committed || (*(*open.rel).rd_rel).relrowsecurity);
            let check = |(place, value): (usize, Value<'_>)| {
                if let (Some(named), Value::Text(text)) = (&target.columns[place].named, value)
                    && (!finder.wants_key_only() || target.keys.contains(&place))
                {
                    named.refuse_numbers(text, all);
                }
            };
            match (&old, new) {
                _ if target.columns.iter().all(|column| column.named.is_none()) => {}
                (Some(Old::Key(key)), _) => {
                    target.keys.iter().copied().zip(key.values()).for_each(check)
                }
                (Some(Old::Row(row)), _) | (None, Some(row)) => {
                    row.values().enumerate().for_each(check)
                }
                (None, None) => {}
            }
        }
    }

    /// Puts a row's values into a slot. Unchanged ones come from `base`.
    ///
    /// # Safety
    /// The slots are of the open table.
    unsafe fn store(
        &mut self,
        open: &Open,
        table: u32,
        row: &Tuple<'_>,
        base: Option<*mut pg_sys::TupleTableSlot>,
        into: *mut pg_sys::TupleTableSlot,
    ) {
        // SAFETY: the caller's promise.
        unsafe { self.store_all(open, table, &[*row], base, &[into]) }
    }

    /// The same for rows that have a slot each.
    ///
    /// # Safety
    /// As [`Self::store`].
    unsafe fn store_all(
        &mut self,
        open: &Open,
        table: u32,
        rows: &[Tuple<'_>],
        base: Option<*mut pg_sys::TupleTableSlot>,
        slots: &[*mut pg_sys::TupleTableSlot],
    ) {
        let target = target_mut(&mut self.targets, &self.described[table as usize]);
        if rows.iter().any(|row| row.len() != target.columns.len()) {
            error::malformed(&"a row has another number of columns than its table");
        }
        let (context, committed) = (target.context(), self.is_committed);
        let scratch = &raw mut self.scratch;
        // SAFETY: the caller's promise; values live in the row's memory context.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(open.row_context());
            let _unchecked = Unchecked::begin(&target.domains);
            if let Some(base) = base {
                pg_sys::slot_getallattrs(base);
            }
            for (row, &into) in rows.iter().zip(slots) {
                clear(into);
                let attributes = super::types::attributes((*into).tts_tupleDescriptor);
                for (column, value) in target.columns.iter_mut().zip(row.values()) {
                    let (at, typid) = (column.at, attributes[column.at].atttypid);
                    if let (Value::Unchanged, Some(base)) = (value, base) {
                        *(*into).tts_values.add(at) = *(*base).tts_values.add(at);
                        *(*into).tts_isnull.add(at) = *(*base).tts_isnull.add(at);
                    } else if let Some(datum) =
                        column.take(typid, value, scratch, context, committed)
                    {
                        *(*into).tts_values.add(at) = datum;
                        *(*into).tts_isnull.add(at) = false;
                    }
                }
                pg_sys::ExecStoreVirtualTuple(into);
            }
            pg_sys::MemoryContextSwitchTo(before);
        }
    }

    /// Puts a key's values into `open.wanted`.
    ///
    /// # Safety
    /// As [`Self::store`].
    unsafe fn store_key(&mut self, open: &Open, table: u32, key: &Tuple<'_>) {
        let target = target_mut(&mut self.targets, &self.described[table as usize]);
        if key.len() != target.keys.len() {
            error::malformed(&"a key has another number of columns than its table");
        }
        let (context, committed) = (target.context(), self.is_committed);
        let scratch = &raw mut self.scratch;
        // SAFETY: the caller's promise; values live in the row's memory context.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(open.row_context());
            clear(open.wanted);
            let _unchecked = Unchecked::begin(&target.domains);
            let attributes = super::types::attributes((*open.wanted).tts_tupleDescriptor);
            for (place, value) in target.keys.iter().zip(key.values()) {
                let column = &mut target.columns[*place];
                let (at, typid) = (column.at, attributes[column.at].atttypid);
                if let Some(datum) = column.take(typid, value, scratch, context, committed) {
                    *(*open.wanted).tts_values.add(at) = datum;
                    *(*open.wanted).tts_isnull.add(at) = false;
                }
            }
            pg_sys::ExecStoreVirtualTuple(open.wanted);
            pg_sys::MemoryContextSwitchTo(before);
        }
    }

    /// Acts as the owner of a table from now on, or as whom its functions are called if it has any. These must
    /// leave no settings to the next row, whose values are read under ours: then returns what to restore after
    /// this one. The path stays from row to row, since setting it is what costs.
    ///
    /// # Safety
    /// Inside a transaction; the table is open.
    unsafe fn act_for(&mut self, table: pg_sys::Relation, calls: bool) -> Option<Settings> {
        if !calls {
            self.leave_path();
            // SAFETY: the caller's promise.
            unsafe { User::owner(table) }.past_policies().resume();
            return None;
        }
        let path = self.owners_path.get_or_insert_with(Settings::keep);
        // SAFETY: the caller's promise.
        let caller = unsafe { function_rights::caller(table, path) };
        function_rights::to_see_duplicates(caller).resume();
        Some(Settings::keep())
    }

    fn leave_path(&mut self) {
        if let Some(before) = self.owners_path.take() {
            before.restore();
        }
    }

    /// Opens the table of the next row, or takes it as it is open.
    fn row_begins(&mut self, table: u32, lock: pg_sys::LOCKMODE) -> Box<Open> {
        // SAFETY: inside a transaction, as the caller of `apply` promises.
        unsafe {
            if !core::mem::replace(&mut self.snapshot, true) {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            }
            range_functions::free();
            let user = User::current();
            let mut at = self.open.iter().position(|(number, _)| *number == table);
            if let Some(at) = at.take_if(|at| self.open[*at].1.lock < lock) {
                // It may have got indexes or foreign keys meanwhile.
                self.open.swap_remove(at).1.close();
            }
            let mut open = match at {
                Some(at) => {
                    let mut open = self.open.swap_remove(at).1;
                    open.settings = self.act_for(open.rel, open.calls);
                    open
                }
                None => {
                    if self.open.len() >= OPEN_MAX {
                        self.close_tables();
                    }
                    let rel = self.open_relation(table, lock);
                    if self.failing.contains(&self.described[table as usize]) {
                        self.leave_path();
                        super::disabled_indexes::give_up_new((*rel).rd_id);
                    }
                    // Rewriting a row is no change of it.
                    let checked = self.rewriting > 0 && crate::ddl::was_emptied((*rel).rd_id);
                    let compares = super::operator_classes::may_call();
                    if !self.targets[&self.described[table as usize]].calls {
                        // Not behind the look at the stamp: it may take a lock, and hear of a new index with that.
                        self.leave_path();
                    }
                    let target = target_mut(&mut self.targets, &self.described[table as usize]);
                    // An index may have come while it was looked at: CONCURRENTLY does not wait for our lock.
                    target.calls |= compares || !target.stamp.holds();
                    let Target { calls, runs, .. } = *target;
                    if runs {
                        function_rights::refuse_left();
                    }
                    let settings = self.act_for(rel, calls);
                    let target = &self.targets[&self.described[table as usize]];
                    let mut open = Open::new(rel, lock, target, checked);
                    // It has computed what is constant in indexes, and the row is to be read under our settings.
                    open.settings = settings.map(|before| {
                        before.restore();
                        Settings::keep()
                    });
                    open.tolerate(self.is_committed);
                    open
                }
            };
            error::begin_row((*open.rel).rd_id);
            open.before = pg_sys::MemoryContextSwitchTo(open.row_context());
            open.user = user;
            (*open.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
            open
        }
    }

    /// Lets the next row see this one.
    fn row_ends(&mut self, table: u32, mut open: Box<Open>) {
        // SAFETY: pairs with `row_begins`.
        unsafe {
            pg_sys::MemoryContextSwitchTo(open.before);
            open.end_row();
            if let Some(settings) = open.settings.take() {
                settings.restore();
            }
            function_rights::calls_ended();
            open.user.resume();
            pg_sys::CommandCounterIncrement();
            pg_sys::UpdateActiveSnapshotCommandId();
        }
        self.open.push((table, open));
    }

    /// The local table of a description, opened under `lock`.
    ///
    /// # Safety
    /// Inside a transaction.
    unsafe fn open_relation(&mut self, table: u32, lock: pg_sys::LOCKMODE) -> pg_sys::Relation {
        let Some(description) = self.described.get(table as usize) else {
            error::malformed(&"a table that was not described");
        };
        // SAFETY: taking the lock lets PostgreSQL tell us of changes before the stamp is read.
        unsafe {
            if let Some(target) = self.targets.get(description) {
                let rel = pg_sys::try_table_open(target.relid, lock);
                if !rel.is_null() {
                    if target.stamp.holds() {
                        return rel;
                    }
                    pg_sys::table_close(rel, lock);
                }
            }
            if may_be_stale(self.targets.len()) {
                // Tables of this blob may be open.
                let stale = self
                    .targets
                    .extract_if(|of, target| !target.stamp.holds() && !self.described.contains(of));
                stale.for_each(|(_, target)| target.free());
            }
            let remote = Relation::parse(description).unwrap_or_else(|e| error::malformed(&e));
            let target = Target::resolve(&remote, lock, self.parent);
            let relid = target.relid;
            if let Some(stale) = self.targets.insert(description.clone(), target) {
                stale.free();
            }
            pg_sys::table_open(relid, pg_sys::NoLock as i32)
        }
    }

    fn truncate(&mut self, tables: Tables<'_>, restart: bool) {
        // SAFETY: inside a transaction, as the caller of `apply` promises; tables stay locked.
        unsafe {
            let lock = pg_sys::AccessExclusiveLock as i32;
            let open = |table| self.open_relation(table, lock);
            let named: Vec<pg_sys::Relation> = tables.iter().map(open).collect();
            let emptied: Vec<pg_sys::Oid> = named.iter().map(|rel| (**rel).rd_id).collect();
            self.pending.try_all(&emptied);
            emptied.iter().for_each(|table| self.changed.table(*table));
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            truncate::empty(&named, restart);
            pg_sys::PopActiveSnapshot();
            for rel in named {
                pg_sys::table_close(rel, pg_sys::NoLock as i32);
            }
            pg_sys::CommandCounterIncrement();
        }
    }
}

impl Default for Applier {
    fn default() -> Self {
        Self::new()
    }
}

fn target_mut<'t>(targets: &'t mut HashMap<Box<[u8]>, Target>, key: &[u8]) -> &'t mut Target {
    targets.get_mut(key).expect("the table is open")
}

/// All columns null, as dropped and generated ones stay.
///
/// # Safety
/// The slot is virtual.
unsafe fn clear(slot: *mut pg_sys::TupleTableSlot) {
    // SAFETY: a slot has room for its descriptor's columns.
    unsafe {
        if u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            pg_sys::ExecClearTuple(slot);
        }
        let natts = (*(*slot).tts_tupleDescriptor).natts as usize;
        core::ptr::write_bytes((*slot).tts_values, 0, natts);
        core::ptr::write_bytes((*slot).tts_isnull, 1, natts);
    }
}
