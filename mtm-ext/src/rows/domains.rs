//! Values of domains are taken as they are.
//!
//! A domain's input function checks its constraints, also deep inside arrays, ranges and records.
//! The origin has done that, or the value is older than the constraint (`NOT VALID`). What the
//! functions are to check they read from the type cache of this process, each time. There it is
//! hidden while rows are read; schema changes executed here still find it. It is not even loaded for that: the
//! server would compute what is constant in it, with functions of the domain's owner and the rights of the table's.

use core::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;

use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, Oid};

use super::invalidation::Stamp;
use super::{nested_types, types};
use crate::pg::catalog;
use crate::pg::flag::Flag;

/// Domains among the types of a table's columns and of what these contain.
#[derive(Default)]
pub(super) struct Domains {
    pub(super) found: Vec<Oid>,
    /// All types that were looked at.
    pub(super) seen: Vec<Oid>,
}

impl Domains {
    /// Adds those of one type. What is asked of the catalogs is noted in `stamp`.
    ///
    /// # Safety
    /// Inside a transaction.
    pub(super) unsafe fn add(&mut self, typid: Oid, stamp: &mut Stamp) {
        if typid == pg_sys::InvalidOid || self.seen.contains(&typid) {
            return;
        }
        // SAFETY: catalog look-ups.
        unsafe {
            let mut all = nested_types::within(typid, |one| {
                stamp.depends_on(pg_sys::get_typ_typrelid(one));
                nested_types::columns(one)
            });
            all.retain(|one| !self.seen.contains(one));
            let is_domain = |one: &&Oid| pg_sys::get_typtype(**one) as u8 == pg_sys::TYPTYPE_DOMAIN;
            self.found.extend(all.iter().filter(is_domain));
            self.seen.extend(all);
        }
    }
}

/// `TCFLAGS_CHECKED_DOMAIN_CONSTRAINTS` of the server's `typcache.c`, the same in all versions: what the entry
/// says of constraints is all there is.
const LOADED: i32 = 0x08_0000;

/// What the type cache knew of a domain.
struct Hidden {
    entry: *mut pg_sys::TypeCacheEntry,
    constraints: *mut pg_sys::DomainConstraintCache,
    /// Whether they were loaded, and nothing has changed since.
    loaded: bool,
}

thread_local! {
    /// What is hidden now, the last at the end.
    static HIDDEN: RefCell<Vec<Hidden>> = const { RefCell::new(Vec::new()) };
    /// The type of the value that is being read.
    static READ: Cell<Option<Oid>> = const { Cell::new(None) };
}

/// Runs `work`, which reads values of a type as they are.
pub(crate) fn unchecked<R>(typid: Oid, work: impl FnOnce() -> R) -> R {
    let mut domains = Domains::default();
    // SAFETY: inside a transaction; what was found exists.
    unsafe {
        domains.add(typid, &mut Stamp::begin(pg_sys::InvalidOid));
        let _unchecked = Unchecked::begin(&domains.found);
        reading(typid, work)
    }
}

/// Runs `work`, which reads values of a type whose domains are hidden.
pub(super) fn reading<R>(typid: Oid, work: impl FnOnce() -> R) -> R {
    let _read = Flag::set(&READ, Some(typid));
    work()
}

/// The server prepares a call: an ERROR if that may be for a domain that has come into the value's type since the others
/// were hidden. Nobody who reads a value keeps its type from getting fields.
pub(crate) fn refuse_new_checks() {
    let Some(typid) = READ.get() else { return };
    // SAFETY: a cache look-up inside a transaction; entries of the type cache stay where they are.
    let is_checked = |one: Oid| unsafe {
        pg_sys::get_typtype(one) as u8 == pg_sys::TYPTYPE_DOMAIN
            && HIDDEN.with_borrow(|all| all.iter().all(|hidden| (*hidden.entry).type_id != one))
    };
    if super::object_names::types_within(typid).into_iter().any(is_checked) {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not serialize access due to a concurrent change of a composite type",
            "It got another field while values of it were applied.",
            "Retry the transaction.",
        );
    }
}

/// `DomainConstraintCache` of the server's `typcache.c`, the same in all versions.
#[repr(C)]
struct Constraints {
    list: *mut pg_sys::List,
    context: pg_sys::MemoryContext,
    references: core::ffi::c_long,
}

/// Constraints with nothing to check. The server counts who refers to them, and never comes down to 0.
static mut NONE_TO_CHECK: Constraints = Constraints {
    list: core::ptr::null_mut(),
    context: core::ptr::null_mut(),
    references: 1 << 30,
};

/// Constraints that no value passes, as long as the process lives.
fn refusing() -> *mut Constraints {
    thread_local!(static MADE: OnceCell<*mut Constraints> = const { OnceCell::new() });
    // SAFETY: a list of one node, as the type cache makes them, in memory that is never freed.
    let make = || unsafe {
        let list = PgMemoryContexts::TopMemoryContext.switch_to(|_| {
            let check = pg_sys::DomainConstraintState {
                type_: pg_sys::NodeTag::T_DomainConstraintState,
                constrainttype: pg_sys::DomainConstraintType::DOM_CONSTRAINT_CHECK,
                name: c"of another role, which this node cannot do without".as_ptr().cast_mut(),
                check_expr: pg_sys::makeBoolConst(false, false).cast(),
                check_exprstate: core::ptr::null_mut(),
            };
            pg_sys::lappend(core::ptr::null_mut(), Box::into_raw(Box::new(check)).cast())
        });
        Box::into_raw(Box::new(Constraints { list, ..NONE_TO_CHECK }))
    };
    MADE.with(|made| *made.get_or_init(make))
}

/// For a statement whose functions do not answer, until what it returns is dropped: constraints that the current user could
/// drop check nothing, if he `skips_own`. The owners of others rely on them: these work, or let no value pass.
///
/// The server still sees which domains have constraints: that decides whether a table is rewritten for a new column.
pub(crate) fn without_checks(skips_own: bool) -> Unchecked {
    let (domains, constrained) = (all_domains(), with_constraints());
    // SAFETY: inside a transaction; what was found exists.
    unsafe {
        let unchecked = Unchecked::begin(&[]);
        for domain in domains.keys() {
            let chain = core::iter::successors(domains.get_key_value(domain), |(_, one)| {
                domains.get_key_value(&one.base)
            });
            let (mut has_any, mut has_others, mut are_plain) = (false, false, true);
            for (oid, one) in
                chain.filter(|(oid, one)| one.not_null || constrained.contains_key(oid))
            {
                has_any = true;
                has_others |= !pg_sys::has_privs_of_role(pg_sys::GetUserId(), one.owner);
                are_plain &=
                    constrained.get(oid).into_iter().flatten().all(|check| is_plain(*check, *oid));
            }
            if has_others && !are_plain {
                hide(*domain, refusing().cast());
            } else if skips_own && !has_others {
                let instead = if has_any { &raw mut NONE_TO_CHECK } else { core::ptr::null_mut() };
                hide(*domain, instead.cast());
            }
        }
        unchecked
    }
}

/// Whether a domain's constraint needs nothing but immutable functions of the server.
fn is_plain(constraint: Oid, domain: Oid) -> bool {
    /// pg_depend, and its index by what depends.
    const DEPENDENCIES: (u32, u32) = (2608, 2673);
    let cache = pg_sys::SysCacheIdentifier::CONSTROID as i32;
    // SAFETY: inside a transaction. A row of pg_depend has what is needed in its fifth column; that of the constraint is
    // read before it is given back.
    unsafe {
        let keys = [(1, CONSTRAINTS), (2, constraint)];
        let by_dependent = Some(DEPENDENCIES.1.into());
        if catalog::scan(DEPENDENCIES.0.into(), by_dependent, keys, core::ptr::null_mut(), |row| {
            (*pg_sys::GETSTRUCT(row).cast::<[Oid; 5]>())[4] != domain
        }) {
            return false;
        }
        let row = pg_sys::SearchSysCache1(cache, constraint.into());
        !row.is_null() && {
            let (column, mut is_null) =
                (pg_sys::get_attnum(CONSTRAINTS, c"conbin".as_ptr()), false);
            let tree = pg_sys::SysCacheGetAttr(cache, row, column, &raw mut is_null);
            let tree = (!is_null)
                .then(|| pg_sys::stringToNode(pg_sys::text_to_cstring(tree.cast_mut_ptr())));
            pg_sys::ReleaseSysCache(row);
            tree.is_none_or(|tree| !pg_sys::contain_mutable_functions(tree.cast()))
        }
    }
}

/// Whether somebody has made a domain with a constraint in this database.
pub(crate) fn has_checked_domains() -> bool {
    with_constraints().into_keys().any(|domain| !types::is_built_in(domain))
}

struct Domain {
    /// The type below it.
    base: Oid,
    not_null: bool,
    owner: Oid,
}

fn all_domains() -> HashMap<Oid, Domain> {
    let mut domains = HashMap::new();
    // SAFETY: inside a transaction; rows of this catalog have this layout.
    unsafe {
        catalog::scan(pg_sys::TypeRelationId, None, [], core::ptr::null_mut(), |row| {
            let row = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_type>();
            if (*row).typtype as u8 == pg_sys::TYPTYPE_DOMAIN {
                let (base, not_null, owner) =
                    ((*row).typbasetype, (*row).typnotnull, (*row).typowner);
                domains.insert((*row).oid, Domain { base, not_null, owner });
            }
            false
        });
    }
    domains
}

const CONSTRAINTS: Oid = Oid::from_u32(2606);

/// Domains that have rows in `pg_constraint`, and those.
fn with_constraints() -> HashMap<Oid, Vec<Oid>> {
    /// Its index that begins with the table, of which these have none.
    const BY_TABLE: Oid = Oid::from_u32(2665);
    let mut domains = HashMap::<_, Vec<_>>::new();
    // SAFETY: inside a transaction; the catalog has these columns, which are never NULL, and is closed as it was opened.
    unsafe {
        let of_table = pg_sys::get_attnum(CONSTRAINTS, c"conrelid".as_ptr());
        let of_domain = i32::from(pg_sys::get_attnum(CONSTRAINTS, c"contypid".as_ptr()));
        let table = pg_sys::table_open(CONSTRAINTS, pg_sys::AccessShareLock as i32);
        let keys = [(of_table, pg_sys::InvalidOid)];
        catalog::scan(CONSTRAINTS, Some(BY_TABLE), keys, core::ptr::null_mut(), |row| {
            let mut is_null = false;
            let domain = pg_sys::SPI_getbinval(row, (*table).rd_att, of_domain, &raw mut is_null);
            let constraint = *pg_sys::GETSTRUCT(row).cast::<Oid>();
            domains.entry(Oid::from_u32(domain.value() as u32)).or_default().push(constraint);
            false
        });
        pg_sys::table_close(table, pg_sys::AccessShareLock as i32);
    }
    domains
}

/// While this exists, these domains have no constraints in this process.
pub(crate) struct Unchecked {
    /// Its own come behind so many of [`HIDDEN`].
    since: usize,
}

impl Unchecked {
    /// # Safety
    /// Inside a transaction; the domains exist.
    pub(super) unsafe fn begin(domains: &[Oid]) -> Self {
        let unchecked = Self { since: HIDDEN.with_borrow(Vec::len) };
        for domain in domains {
            // SAFETY: the caller's promise.
            unsafe { hide(*domain, core::ptr::null_mut()) };
        }
        unchecked
    }
}

/// # Safety
/// Inside a transaction, while an [`Unchecked`] exists; the domain exists.
unsafe fn hide(domain: Oid, instead: *mut pg_sys::DomainConstraintCache) {
    // SAFETY: entries of the type cache stay where they are as long as the process lives. The server
    // looks at the flag before it loads constraints.
    unsafe {
        let entry = pg_sys::lookup_type_cache(domain, 0);
        watch();
        let constraints = core::mem::replace(&mut (*entry).domainData, instead);
        let loaded = (*entry).flags & LOADED != 0;
        (*entry).flags |= LOADED;
        HIDDEN.with_borrow_mut(|hidden| hidden.push(Hidden { entry, constraints, loaded }));
    }
}

/// The type cache takes the flag away when it hears that a type or any constraint has changed, which it may with each
/// look into a catalog. It has asked for that news with its first entry, so we hear it afterwards.
fn watch() {
    thread_local!(static WATCHING: Cell<bool> = const { Cell::new(false) });
    if WATCHING.replace(true) {
        return;
    }
    for cache in [pg_sys::SysCacheIdentifier::CONSTROID, pg_sys::SysCacheIdentifier::TYPEOID] {
        // SAFETY: the callback lives as long as the process; the server calls those of a cache in the order they came.
        unsafe {
            pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(changed), 0.into());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn changed(_arg: pg_sys::Datum, _cache: i32, _hash: u32) {
    HIDDEN.with_borrow_mut(|hidden| keep_hidden(hidden));
}

/// Gives the flag back to those that have lost it. Their constraints are loaded anew when they are no longer hidden.
fn keep_hidden(hidden: &mut [Hidden]) {
    for Hidden { entry, loaded, .. } in hidden {
        // SAFETY: as in `hide`.
        unsafe {
            *loaded &= (**entry).flags & LOADED != 0;
            (**entry).flags |= LOADED;
        }
    }
}

impl Drop for Unchecked {
    fn drop(&mut self) {
        HIDDEN.with_borrow_mut(|hidden| {
            // A domain may be hidden twice: the first one hears of a change, and has what the server knew.
            for Hidden { entry, constraints, loaded } in hidden.drain(self.since..).rev() {
                // SAFETY: as in `hide`; the server has loaded nothing meanwhile.
                unsafe {
                    (*entry).domainData = constraints;
                    if !loaded {
                        (*entry).flags &= !LOADED;
                    }
                }
            }
        });
    }
}
