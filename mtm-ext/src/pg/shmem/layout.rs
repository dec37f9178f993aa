//! How much shared memory there is, where everything lies in it, and how it begins.

use super::health::Health;
use super::notes::{Applications, Backend, Deferred, Note, Pause, RefusalCopy};
use super::recent::Recent;
use super::workers::{FREE_WORKER, WorkerSlot};
use super::{Header, LOCKS, NODES};
use crate::pg::proc::NO_PROC;
use crate::pg::sys;
use core::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use mtm_dmq::ring::Ring;
use mtm_node::advisory;
use mtm_node::group::Groups;
use mtm_node::lock_manager::{self, pool_size};
use mtm_node::place_set::PlaceSet;
use mtm_node::standby::Keeping;
use mtm_node::table::Slot;
use mtm_node::user::User;
use mtm_node::{Core, Entry};
use pgrx::pg_sys;

const RING_BYTES: usize = 256 * 1024;
const LINE_BYTES: usize = 64 * 1024;
const TRANCHE: &core::ffi::CStr = c"multimaster";

pub(super) struct Shared {
    pub(super) header: *mut Header,
    pub(super) core: *mut Option<Core>,
    pub(super) deferred: *mut Deferred,
    pub(super) backends: *mut Backend,
    pub(super) busy: *mut PlaceSet,
    pub(super) refusals: *mut Option<RefusalCopy>,
    pub(super) applications: *mut Applications,
    pub(super) recent: *mut Recent,
    pub(super) wanted_rows: *mut [AtomicU64; 3],
    pub(super) n_backends: usize,
    pub(super) entries: *mut Slot<Entry>,
    pub(super) n_entries: usize,
    pub(super) users: *mut Slot<User>,
    pub(super) n_users: usize,
    pub(super) notes: *mut Slot<Note>,
    pub(super) n_notes: usize,
    pub(super) workers: *mut WorkerSlot,
    pub(super) n_workers: usize,
    pub(super) rings: *const AtomicU64,
    pub(super) rows: *mut lock_manager::Shared,
    pub(super) places: *mut lock_manager::Place,
    pub(super) row_locks: *mut lock_manager::Lock,
    pub(super) advisory: *mut advisory::Shared,
    pub(super) advisory_places: *mut advisory::Place,
    pub(super) locks: *mut pg_sys::LWLockPadded,
}

static SHARED: AtomicPtr<Shared> = AtomicPtr::new(core::ptr::null_mut());

pub(super) fn shared() -> &'static Shared {
    let shared = SHARED.load(Ordering::Relaxed);
    assert!(!shared.is_null(), "multimaster's shared memory is not there");
    // SAFETY: set once per server start from a leaked box, before any other process exists.
    unsafe { &*shared }
}

/// Whether the library was preloaded, so that shared memory is there.
pub fn is_there() -> bool {
    !SHARED.load(Ordering::Relaxed).is_null()
}

/// Unfinished transactions of the cluster, and finished ones that are not forgotten yet.
fn entries() -> usize {
    crate::guc::MAX_TRANSACTIONS.get().unsigned_abs() as usize
}

/// How much of everything there is a place for.
struct Sizes {
    backends: usize,
    workers: usize,
    notes: usize,
    users: usize,
}

fn sizes() -> Sizes {
    // SAFETY: plain variables, final when shared memory is requested (15: MaxBackends is set).
    let (backends, prepared, workers) = unsafe {
        (
            pg_sys::MaxBackends as usize,
            sys::max_prepared_xacts as usize,
            pg_sys::max_worker_processes as usize,
        )
    };
    // A user's transaction is prepared, or a session is about to prepare it.
    Sizes { backends, workers, notes: 8 * (prepared + 64) + 1024, users: prepared + backends }
}

const fn align(n: usize) -> usize {
    (n + 63) & !63
}

fn ring_words() -> usize {
    Ring::words_for(RING_BYTES)
}

fn line_words() -> usize {
    Ring::words_for(LINE_BYTES)
}

fn total() -> usize {
    let sizes = sizes();
    align(size_of::<Header>())
        + align(size_of::<Option<Core>>())
        + align(size_of::<Deferred>())
        + align(sizes.backends * size_of::<Backend>())
        + align(size_of::<PlaceSet>())
        + align(sizes.backends * size_of::<Option<RefusalCopy>>())
        + align(sizes.backends * size_of::<Applications>())
        + align(size_of::<Recent>())
        + align(sizes.backends * size_of::<[AtomicU64; 3]>())
        + align(entries() * size_of::<Slot<Entry>>())
        + align(sizes.users * size_of::<Slot<User>>())
        + align(sizes.notes * size_of::<Slot<Note>>())
        + align(sizes.workers * size_of::<WorkerSlot>())
        + align(NODES * (ring_words() + line_words()) * 8)
        + align(size_of::<lock_manager::Shared>())
        + align(sizes.backends * size_of::<lock_manager::Place>())
        + align(pool_size(sizes.backends) * size_of::<lock_manager::Lock>())
        + align(size_of::<advisory::Shared>())
        + align(sizes.backends * size_of::<advisory::Place>())
}

static mut PREVIOUS_REQUEST: pg_sys::shmem_request_hook_type = None;
static mut PREVIOUS_STARTUP: pg_sys::shmem_startup_hook_type = None;

/// Installs the hooks that ask for shared memory. Only in `_PG_init` under
/// `shared_preload_libraries`.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS_REQUEST = pg_sys::shmem_request_hook;
        pg_sys::shmem_request_hook = Some(request);
        PREVIOUS_STARTUP = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(startup);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn request() {
    // SAFETY: called by the postmaster at the time when requests are taken.
    unsafe {
        if let Some(previous) = PREVIOUS_REQUEST {
            previous();
        }
        pg_sys::RequestAddinShmemSpace(total());
        pg_sys::RequestNamedLWLockTranche(TRANCHE.as_ptr(), LOCKS as i32);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn startup() {
    // SAFETY: called by the postmaster after shared memory exists; the block is ours alone and
    // written before any other process is started. AddinShmemInitLock is LWLock 21 of the main
    // array and serialises such set-up.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP {
            previous();
        }
        let mut found = false;
        let start = pg_sys::ShmemInitStruct(TRANCHE.as_ptr(), total(), &raw mut found).cast::<u8>();
        let sizes = sizes();
        let header = start.cast::<Header>();
        let core = start.add(align(size_of::<Header>()));
        let deferred = core.add(align(size_of::<Option<Core>>()));
        let backends = deferred.add(align(size_of::<Deferred>()));
        let busy = backends.add(align(sizes.backends * size_of::<Backend>()));
        let refusals = busy.add(align(size_of::<PlaceSet>()));
        let n_entries = entries();
        let applications = refusals.add(align(sizes.backends * size_of::<Option<RefusalCopy>>()));
        let recent = applications.add(align(sizes.backends * size_of::<Applications>()));
        let wanted_rows = recent.add(align(size_of::<Recent>()));
        let entries = wanted_rows.add(align(sizes.backends * size_of::<[AtomicU64; 3]>()));
        let users = entries.add(align(n_entries * size_of::<Slot<Entry>>()));
        let notes = users.add(align(sizes.users * size_of::<Slot<User>>()));
        let workers = notes.add(align(sizes.notes * size_of::<Slot<Note>>()));
        let rings = workers.add(align(sizes.workers * size_of::<WorkerSlot>()));
        let rows = rings.add(align(NODES * (ring_words() + line_words()) * 8));
        let places = rows.add(align(size_of::<lock_manager::Shared>()));
        let row_locks = places.add(align(sizes.backends * size_of::<lock_manager::Place>()));
        let row_locks_end = align(pool_size(sizes.backends) * size_of::<lock_manager::Lock>());
        let advisory = row_locks.add(row_locks_end);
        let advisory_places = advisory.add(align(size_of::<advisory::Shared>()));
        let shared = Shared {
            header,
            core: core.cast(),
            deferred: deferred.cast(),
            backends: backends.cast(),
            busy: busy.cast(),
            refusals: refusals.cast(),
            applications: applications.cast(),
            recent: recent.cast(),
            wanted_rows: wanted_rows.cast(),
            n_backends: sizes.backends,
            entries: entries.cast(),
            n_entries,
            users: users.cast(),
            n_users: sizes.users,
            notes: notes.cast(),
            n_notes: sizes.notes,
            workers: workers.cast(),
            n_workers: sizes.workers,
            rings: rings.cast::<AtomicU64>().cast_const(),
            rows: rows.cast(),
            places: places.cast(),
            row_locks: row_locks.cast(),
            advisory: advisory.cast(),
            advisory_places: advisory_places.cast(),
            locks: pg_sys::GetNamedLWLockTranche(TRANCHE.as_ptr()),
        };
        if !found {
            format_memory(&shared);
        }
        SHARED.store(Box::into_raw(Box::new(shared)), Ordering::Relaxed);
    }
}

/// Writes an empty state.
///
/// # Safety
/// The block must be ours alone.
unsafe fn format_memory(shared: &Shared) {
    // SAFETY: the pointers cover disjoint parts of one block of `total()` bytes; all-zero bytes
    // are valid atomics, and everything else is written explicitly.
    unsafe {
        core::ptr::write_bytes(shared.header.cast::<u8>(), 0, total());
        let header = &mut *shared.header;
        let procs =
            [&header.monitor, &header.sender, &header.resolver, &header.campaigner, &header.health];
        for atomic in procs {
            atomic.store(NO_PROC, Ordering::Relaxed);
        }
        core::ptr::write(&raw mut header.fitness, Health::fit());
        core::ptr::write(&raw mut header.identity, None);
        core::ptr::write(&raw mut header.keeping, Keeping::NONE);
        core::ptr::write(&raw mut header.pause, Pause::NONE);
        core::ptr::write(
            &raw mut header.groups,
            Groups::with_processors(crate::pg::proc::processors()),
        );
        for peer in &header.peers {
            peer.receiver.store(NO_PROC, Ordering::Relaxed);
            peer.line.store(NO_PROC, Ordering::Relaxed);
        }
        shared.core.write(None);
        shared.deferred.write(Deferred::NONE);
        shared.busy.write(PlaceSet::EMPTY);
        Recent::format(shared.recent);
        for i in 0..shared.n_backends {
            shared.backends.add(i).write(Backend::FREE);
            shared.refusals.add(i).write(None);
            shared.applications.add(i).write(Applications::of(""));
            shared.wanted_rows.add(i).write(Default::default());
        }
        shared.rows.write(lock_manager::Shared::EMPTY);
        for i in 0..shared.n_backends {
            shared.places.add(i).write(lock_manager::Place::FREE);
        }
        for i in 0..pool_size(shared.n_backends) {
            shared.row_locks.add(i).write(lock_manager::Lock::FREE);
        }
        shared.advisory.write(advisory::Shared::EMPTY);
        for i in 0..shared.n_backends {
            shared.advisory_places.add(i).write(advisory::Place::FREE);
        }
        for i in 0..shared.n_entries {
            shared.entries.add(i).write(Slot::FREE);
        }
        for i in 0..shared.n_users {
            shared.users.add(i).write(Slot::FREE);
        }
        for i in 0..shared.n_notes {
            shared.notes.add(i).write(Slot::FREE);
        }
        for i in 0..shared.n_workers {
            shared.workers.add(i).write(FREE_WORKER);
        }
        for i in 0..NODES {
            Ring::init(ring_slice(shared, i));
            Ring::init(line_slice(shared, i));
        }
    }
}

pub(super) fn ring_slice(shared: &Shared, i: usize) -> &'static [AtomicU64] {
    // SAFETY: NODES rings of ring_words() words each lie behind `rings`.
    unsafe { core::slice::from_raw_parts(shared.rings.add(i * ring_words()), ring_words()) }
}

pub(super) fn line_slice(shared: &Shared, i: usize) -> &'static [AtomicU64] {
    // SAFETY: NODES rings of line_words() words each lie behind the others.
    unsafe {
        let first = shared.rings.add(NODES * ring_words());
        core::slice::from_raw_parts(first.add(i * line_words()), line_words())
    }
}
