//! Transactions left prepared by a crash: own ones that nobody has PREPAREd.
//!
//! When all members have voted for a transaction its commit is told to them at once, and its commit record is not
//! flushed (specs/adr/0009). So a crash must not lose it. Its rows are in the log, and redo brings them back; nothing but
//! the commit log says whom they belong to. What is missing is what PREPARE TRANSACTION would have written: a record
//! before the announcement has it ([`Kept`]). Where redo ends, whatever of these has neither committed nor rolled back
//! gets its file in `pg_twophase`, and the server takes it for one that was prepared.
//!
//! A group (specs/adr/0008) is its leader's transaction, with the others as subtransactions.
//!
//! A standby does the same when it reads that its primary has ended, before anybody there could take such a
//! transaction for rolled back.
//!
//! Redo begins at the last checkpoint. No checkpoint is completed while such a transaction is neither committed nor
//! rolled back, so none is announced before the one from which redo begins.

use super::wal_records::LogRecord;
use super::{commit_record, foreign_data, group_record, prepare_reservation};
use crate::guc;
use crate::pg::{compat, walscan, walwake, xact};
use crate::pg::{session, shmem};
use compat::server::{TWO_PHASE_END, TWO_PHASE_LOCK, TWO_PHASE_MULTIXACT, TWO_PHASE_STATE_LOCK};
use core::cell::{Cell, RefCell};
use core::ptr::null_mut;
use core::sync::atomic::Ordering;
use mtm_core::{Gid, LocalXid};
use mtm_logrep::announcement::{ABORT_PREFIX, Announcement, CLOSED_PREFIX, KEPT_PREFIX, PREFIX};
use mtm_logrep::journal::gid_from_bytes;
use mtm_logrep::kept::{Kept, TakenBack};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys;
use std::collections::BTreeMap;
use std::io::Write;

/// A transaction with more tables, or more subtransactions, waits for its commit record.
const MOST: usize = shmem::Locked::MOST;
/// Between two looks at what has ended meanwhile, while redo goes on.
const LOOK_AFTER: usize = 1024;

thread_local! {
    /// The name under which a crash would leave the running transaction prepared.
    static KEPT: Cell<Option<Gid>> = const { Cell::new(None) };
}

/// Writes what leaves the running transaction prepared after a crash, and keeps checkpoints from being
/// completed until it ends, or [`end`]. `false`, and nothing happened, if it did something that only its own
/// commit can do, or if there might be no place for it. Before it is announced.
///
/// `children` are its subtransactions, or the others of its group, which have locked `their_tables`.
pub fn begin(gid: &Gid, xid: LocalXid, children: &[u32], their_tables: &[u32]) -> bool {
    let Some(mut tables) = tables() else { return false };
    tables.extend(their_tables);
    tables.sort_unstable();
    tables.dedup();
    let behind = |child: &u32| child.wrapping_sub(xid.short()).cast_signed();
    let mut children = children.to_vec();
    children.sort_unstable_by_key(behind);
    // Readers would take one that is older than its parent for rolled back.
    let is_oldest = children.first().is_none_or(|child| behind(child) > 0);
    if !is_oldest || tables.len().max(children.len()) > MOST || !prepare_reservation::spare() {
        return false;
    }
    KEPT.set(Some(*gid));
    // SAFETY: this process' flags, which the end of its transaction clears.
    unsafe { (*pg_sys::MyProc).delayChkptFlags |= pg_sys::DELAY_CHKPT_COMPLETE as i32 };
    let kept = Kept { gid: *gid, xid, children, tables };
    commit_record::marked(|| LogRecord::Kept(kept).write());
    true
}

/// A crash loses it from now on, if it did not before.
pub fn end() {
    let Some(gid) = KEPT.get() else { return };
    LogRecord::Closed(&gid).write();
    transaction_ended();
    // SAFETY: as above. No checkpoint that the record is not part of is completed before.
    unsafe { (*pg_sys::MyProc).delayChkptFlags &= !(pg_sys::DELAY_CHKPT_COMPLETE as i32) };
}

/// The record of the running transaction's end is written.
pub fn transaction_ended() {
    if KEPT.take().is_some() {
        prepare_reservation::spare_no_more();
    }
}

/// The tables that the running transaction has locked, if a crash may leave it prepared.
pub fn tables() -> Option<Vec<u32>> {
    let locked = || xact::row_locked_tables().into_iter().map(|oid| oid.to_u32()).collect();
    (guc::EARLY_DECISIONS.get() && is_possible()).then(locked)
}

/// Whether the running transaction has changed nothing but rows, and nobody needs its commit record.
fn is_possible() -> bool {
    // A subscriber that asks for prepared transactions cannot take a COMMIT PREPARED without a PREPARE.
    if shmem::header().peers_set().is_empty() || group_record::is_decoded_by_others() {
        return false;
    }
    // A foreign server commits after the decision, for as long as it likes. A standby of release 1.0 knows no such record.
    if foreign_data::is_used() || !session::writes(Protocol::THIRD) {
        return false;
    }
    let mut file = false;
    let mut messages = null_mut();
    // SAFETY: reads the state of this process' transaction. What it gives is in the transaction's memory.
    unsafe {
        pg_sys::XactIsoLevel != pg_sys::XACT_SERIALIZABLE as i32
            && pg_sys::xactGetCommittedInvalidationMessages(&raw mut messages, &raw mut file) == 0
            && !commit_record::has_origin()
            && !walwake::has_synchronous_standbys()
    }
}

type Redo = unsafe extern "C-unwind" fn(*mut pg_sys::XLogReaderState);

thread_local! {
    /// What the server does with records of messages, and with its own.
    static CORE: Cell<[Option<Redo>; 2]> = const { Cell::new([None; 2]) };
    /// What redo has found, by number; some of it has ended.
    static FOUND: RefCell<BTreeMap<u32, Found>> = const { RefCell::new(BTreeMap::new()) };
    /// Whose abort was accepted before redo came to them, by database.
    static TAKEN_BACK: RefCell<BTreeMap<u32, TakenBack>> = const { RefCell::new(BTreeMap::new()) };
}

/// One that redo has found.
struct Found {
    kept: Kept,
    database: u32,
    /// Before that this node has not voted for it.
    announced: bool,
}

/// Has redo look for such transactions. Only in `_PG_init`: the process that redoes the log has a copy.
pub fn init() {
    // SAFETY: a table that has an element for every number; since version 15 it is written to when the server
    // starts. Messages have no function for the end of redo.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let messages = &mut *table.add(pg_sys::RmgrIds::RM_LOGICALMSG_ID as usize);
        let own = &mut *table.add(pg_sys::RmgrIds::RM_XLOG_ID as usize);
        CORE.set([messages.rm_redo.replace(redo_message), own.rm_redo.replace(redo_own)]);
        messages.rm_cleanup = Some(prepare_all);
    }
}

// Plain frames around guarded functions: the server's errors pass through them as they are.

unsafe extern "C-unwind" fn redo_message(reader: *mut pg_sys::XLogReaderState) {
    // SAFETY: the server's argument.
    unsafe {
        if let Some(core) = CORE.get()[0] {
            core(reader);
        }
        note(reader);
    }
}

unsafe extern "C-unwind" fn redo_own(reader: *mut pg_sys::XLogReaderState) {
    // SAFETY: as above.
    unsafe {
        if walscan::is_end_of_life(reader) {
            prepare_all();
        } else if let Some(oldest) = walscan::oldest_running(reader) {
            // The commit log may not know them any more when they are looked for.
            FOUND.with_borrow_mut(|found| found.retain(|_, one| one.kept.xid >= oldest));
            TAKEN_BACK.with_borrow_mut(|all| {
                all.values_mut().for_each(|taken_back| taken_back.forget_before(oldest));
            });
        }
        if let Some(core) = CORE.get()[1] {
            core(reader);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn note(reader: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is there until this returns.
    let Some((database, prefix, content)) = (unsafe { walscan::message_at(reader) }) else {
        return;
    };
    // In other databases anybody may write messages. A standby that is older than the cluster does not know which is
    // ours: there a message speaks only for its own database.
    let ours = shmem::header().database.load(Ordering::Relaxed);
    // SAFETY: a variable of the process that recovers.
    let follows_another = unsafe { pg_sys::ArchiveRecoveryRequested };
    let is_foreign = if ours == 0 { !follows_another } else { database != ours };
    if is_foreign {
        return;
    }
    // SAFETY: a record was read.
    let (writer, origin) = unsafe { (walscan::writer_at(reader), walscan::origin_at(reader)) };
    // Release 1.5 gave no mark. Only a node knows that users may not write messages: the server that a standby or a
    // restore follows may have left its cluster.
    let is_trusted =
        commit_record::is_marked(origin) || shmem::header().me().is_some() && !follows_another;
    FOUND.with_borrow_mut(|found| match prefix {
        KEPT_PREFIX => {
            // One that cannot be read is of a later release, and found out after the start.
            if is_trusted
                && let Ok(kept) = Kept::decode(content)
                && kept.xid.short() == writer
            {
                if found.len() % LOOK_AFTER == LOOK_AFTER - 1 {
                    found.retain(|xid, _| !has_ended(*xid));
                }
                if !taken_back(database, |taken_back| taken_back.remove(&kept.gid)) {
                    found.insert(kept.xid.short(), Found { kept, database, announced: false });
                }
            }
        }
        PREFIX => {
            if let Ok(announced) = Announcement::decode(content)
                && let Some(one) = found.get_mut(&announced.xid.short())
                && (one.database, one.kept.gid) == (database, announced.gid)
            {
                one.announced = true;
            }
        }
        ABORT_PREFIX | CLOSED_PREFIX => {
            if let Ok(gid) = gid_from_bytes(content) {
                let before = found.len();
                found.retain(|_, one| one.kept.gid != gid || one.database != database);
                // It is accepted by whoever hears of a conflict, perhaps before the transaction is announced.
                let is_own = |one: &Found| one.kept.gid.origin == gid.origin;
                let other = found.values().find(|one| one.database == database);
                if found.len() == before && other.is_none_or(is_own) {
                    taken_back(database, |taken_back| taken_back.insert(gid, walscan::next_xid()));
                }
            }
        }
        _ => {}
    });
}

fn taken_back<R>(database: u32, body: impl FnOnce(&mut TakenBack) -> R) -> R {
    TAKEN_BACK.with_borrow_mut(|all| body(all.entry(database).or_default()))
}

/// Whether redo has come by its end.
fn has_ended(xid: u32) -> bool {
    let xid = pg_sys::TransactionId::from(xid);
    // SAFETY: the commit log is there; redo writes to it before it goes on.
    unsafe { pg_sys::TransactionIdDidCommit(xid) || pg_sys::TransactionIdDidAbort(xid) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn prepare_all() {
    // Nobody is left who would write it.
    TAKEN_BACK.take();
    for (xid, Found { kept, database, announced }) in FOUND.take() {
        let file = compat::two_phase_file(kept.xid);
        // It is there if redo was interrupted after this.
        if !announced || has_ended(xid) || std::path::Path::new(&file).exists() {
            continue;
        }
        let state = state(&kept, database);
        if let Err(error) = write(&file, &state) {
            pgrx::ereport!(
                ERROR,
                pgrx::PgSqlErrorCode::ERRCODE_IO_ERROR,
                format!("could not write file \"{file}\": {error}")
            );
        }
        let parts = match kept.children.len() {
            0 => String::new(),
            n => format!(" in {} parts", n + 1),
        };
        pgrx::log!(
            "multimaster: transaction {}, not known to be committed, is prepared{parts}",
            kept.gid
        );
        // SAFETY: within redo, with the lock that guards what is prepared; the bytes are copied into aligned
        // memory, and the server copies what it needs.
        unsafe {
            let copy = pg_sys::palloc(state.len()).cast::<u8>();
            copy.copy_from_nonoverlapping(state.as_ptr(), state.len());
            let lock = &raw mut (*pg_sys::MainLWLockArray.add(TWO_PHASE_STATE_LOCK)).lock;
            pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
            PrepareRedoAdd(copy.cast(), 0, 0, 0);
            pg_sys::LWLockRelease(lock);
            pg_sys::pfree(copy.cast());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `access/twophase.h`: with no place in the log, what is prepared is in a file.
    fn PrepareRedoAdd(
        buf: *mut core::ffi::c_char,
        start: pg_sys::XLogRecPtr,
        end: pg_sys::XLogRecPtr,
        origin: pg_sys::RepOriginId,
    );
}

/// It is there as a whole or not at all: the server would not start with a part of it.
fn write(file: &str, state: &[u8]) -> std::io::Result<()> {
    // The server looks at no file with such a name.
    let half = format!("{file}.new");
    let mut out = std::fs::File::create(&half)?;
    out.write_all(state)?;
    out.write_all(&crc32c(state).to_ne_bytes())?;
    out.sync_all()?;
    std::fs::rename(&half, file)?;
    std::fs::File::open("pg_twophase")?.sync_all()
}

/// `TWOPHASE_MAGIC` of `twophase.c`; the same in all versions.
const MAGIC: u32 = 0x57F9_4534;

/// What PREPARE would have written, without its checksum: see `twophase.c`.
fn state(kept: &Kept, database: u32) -> Vec<u8> {
    let name = format!("{}\0", kept.gid);
    // SAFETY: numbers and flags; zero is a value of each. So is what lies between them.
    let mut header: pg_sys::xl_xact_prepare = unsafe { core::mem::zeroed() };
    header.magic = MAGIC;
    header.xid = pg_sys::TransactionId::from(kept.xid.short());
    header.database = pg_sys::Oid::from(database);
    // SAFETY: reads the clock.
    header.prepared_at = unsafe { pg_sys::GetCurrentTimestamp() };
    header.owner = pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID);
    header.nsubxacts = i32::try_from(kept.children.len()).expect("they are few");
    header.gidlen = u16::try_from(name.len()).expect("a gid is short");
    let children: Vec<u8> = kept.children.iter().flat_map(|xid| xid.to_ne_bytes()).collect();

    let mut out = Vec::with_capacity(512);
    // Its length is known at the end.
    put(&mut out, &bytes_of(&header));
    put(&mut out, name.as_bytes());
    put(&mut out, &children);
    for xid in kept.children.iter().copied().chain([kept.xid.short()]) {
        lock(&mut out, [xid, 0], pg_sys::LockTagType::LOCKTAG_TRANSACTION, pg_sys::ExclusiveLock);
    }
    for table in &kept.tables {
        let which = [database, *table];
        lock(&mut out, which, pg_sys::LockTagType::LOCKTAG_RELATION, pg_sys::RowExclusiveLock);
    }
    // Which it has made is not known: none of those that there are.
    let (mut oldest, mut next) = (pg_sys::MultiXactId::default(), pg_sys::MultiXactId::default());
    // SAFETY: reads two numbers of shared memory.
    unsafe { pg_sys::ReadMultiXactIdRange(&raw mut oldest, &raw mut next) };
    record(&mut out, TWO_PHASE_MULTIXACT, &bytes_of(&oldest));
    record(&mut out, TWO_PHASE_END, &[]);
    header.total_len = u32::try_from(out.len() + size_of::<u32>()).expect("it is small");
    let header = bytes_of(&header);
    out[..header.len()].copy_from_slice(&header);
    out
}

fn bytes_of<T: Copy>(value: &T) -> Vec<u8> {
    // SAFETY: the callers' types are plain, and what lies between their fields is zero.
    let bytes =
        unsafe { core::slice::from_raw_parts((&raw const *value).cast::<u8>(), size_of::<T>()) };
    bytes.to_vec()
}

/// Each part begins where any value may.
fn put(out: &mut Vec<u8>, part: &[u8]) {
    out.extend(part);
    out.resize(out.len().next_multiple_of(8), 0);
}

/// `TwoPhaseRecordOnDisk`: length, whose it is, flags; and its data.
fn record(out: &mut Vec<u8>, of: u8, data: &[u8]) {
    let length = u32::try_from(data.len()).expect("it is small");
    put(out, &[&length.to_ne_bytes()[..], &[of, 0, 0, 0]].concat());
    put(out, data);
}

/// `TwoPhaseLockRecord` of `lock.c`: which lock, and in which mode.
fn lock(out: &mut Vec<u8>, [one, two]: [u32; 2], kind: u32, mode: u32) {
    let tag = pg_sys::LOCKTAG {
        locktag_field1: one,
        locktag_field2: two,
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: u8::try_from(kind).expect("there are few"),
        locktag_lockmethodid: u8::try_from(pg_sys::DEFAULT_LOCKMETHOD).expect("there are two"),
    };
    record(out, TWO_PHASE_LOCK, &[bytes_of(&tag), mode.to_ne_bytes().to_vec()].concat());
}

/// The server's checksum.
fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ (0x82F6_3B78 & (crc & 1).wrapping_neg())
        })
    })
}
