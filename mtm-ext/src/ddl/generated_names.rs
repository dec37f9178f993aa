//! Generated names: those that the server chooses for what a statement creates are the origin's, on every node.
//!
//! Which name is free depends on what other transactions are doing on that node. So the origin says
//! after the statement which names it has chosen, and a peer, which has executed the statement anew,
//! gives its objects those names, inside the same transaction. If another transaction has taken one
//! there, it waits for that one, as for any lock, and one of the two fails.
//!
//! Names of triggers that belong to constraints are not among them: they contain the OID of their
//! trigger, which keeps them apart from those that are made later on the same node. See
//! [`super::internal_triggers`].

use super::message;
use super::nameless::{CATALOGS, Object, named_by_server};
use crate::pg::compat;
use crate::pg::{parse, session};
use crate::report;
use crate::transaction::statement_hooks;
use mtm_logrep::names::{self, Kind, Named};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};
use pgrx::{PgSqlErrorCode, ereport};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::CStr;

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    fn RenameConstraintById(constraint: Oid, name: *const core::ffi::c_char);
}

/// What a transaction has made and not yet spoken of: on the origin since the running statement
/// began, on a peer until the origin's names have come.
struct Made {
    /// Of which transaction.
    by: u32,
    /// Catalog and OID.
    objects: Vec<(Oid, Oid)>,
    /// On a peer, what was left when names came: most of it has no name of the server's choice.
    older: Vec<(Oid, Oid)>,
}

impl Made {
    const fn new(by: u32) -> Self {
        Self { by, objects: Vec::new(), older: Vec::new() }
    }
}

thread_local! {
    static MADE: RefCell<Made> = const { RefCell::new(Made::new(0)) };
}

/// Takes notice of what the server reports.
pub(super) fn notice(access: pg_sys::ObjectAccessType::Type, catalog: Oid, object: Oid) {
    let created = access == pg_sys::ObjectAccessType::OAT_POST_CREATE;
    // The name of an array type changes with that of its element type.
    let renamed =
        access == pg_sys::ObjectAccessType::OAT_POST_ALTER && catalog == pg_sys::TypeRelationId;
    if !(created && CATALOGS.contains(&catalog) || renamed)
        || !super::applying::running() && !super::replicates()
    {
        return;
    }
    mark();
    MADE.with_borrow_mut(|made| made.objects.push((catalog, object)));
}

/// Before a statement: where what it makes will begin. What an earlier transaction has not spoken of,
/// such as temporary tables, is forgotten.
pub(super) fn mark() -> usize {
    let transaction = statement_hooks::transaction();
    MADE.with_borrow_mut(|made| {
        if made.by != transaction {
            *made = Made::new(transaction);
        }
        made.objects.len()
    })
}

/// After a statement that goes to the peers: tells them the names of what was made since the mark.
pub(super) fn announce(mark: usize) {
    let made = MADE.with_borrow_mut(|made| made.objects.split_off(mark.min(made.objects.len())));
    let named: Vec<_> = named_by_server(&made).into_iter().map(|object| object.named).collect();
    if !named.is_empty() && session::writes(Protocol::SECOND) {
        message::log(&names::encode(&named));
    }
}

/// What this transaction has made goes to the peers with its names.
pub(super) fn told() {
    MADE.with_borrow_mut(|made| *made = Made::new(made.by));
}

/// Gives what this transaction has made the names that its origin has chosen.
pub(super) fn apply(payload: &[u8]) {
    let theirs = names::decode(payload).unwrap_or_else(|e| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unreadable names of new objects: {e}")
        );
    });
    message::log(payload);
    let pair = || {
        let here = named_by_server(&MADE.with_borrow(|made| made.objects.clone()));
        let named: Vec<_> = here.iter().map(|object| object.named.clone()).collect();
        names::pair(&theirs, &named).map(|pairs| (here, pairs))
    };
    // Names are nearly always of the last statement. To look at all would take longer with each one.
    let paired = pair().or_else(|_| {
        MADE.with_borrow_mut(|made| made.objects.append(&mut made.older));
        pair()
    });
    let (here, pairs) = paired.unwrap_or_else(|missing| refuse(missing));
    let pairs: Vec<_> = pairs.into_iter().map(|at| &here[at]).zip(&theirs).collect();
    let renames = pairs.iter().filter(|(object, theirs)| object.named.name != theirs.name);
    // One may have the name that another one is to get.
    if renames.clone().count() > 1 {
        for (object, _) in renames.clone() {
            object.rename(format!("mtm_{}", object.oid.to_u32()).as_bytes());
        }
    }
    for (object, theirs) in renames {
        object.rename(&theirs.name);
    }
    let told: BTreeSet<_> = pairs.iter().map(|(object, _)| object.id()).collect();
    MADE.with_borrow_mut(|made| {
        made.objects.retain(|(catalog, oid)| !told.contains(&(catalog.to_u32(), oid.to_u32())));
        made.older.append(&mut made.objects);
    });
}

fn refuse(missing: &Named) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("\"{}\" was not created here", String::from_utf8_lossy(&missing.name)),
        "Another transaction has changed the same objects at the same time.",
        "Try again.",
    )
}

impl Object {
    fn id(&self) -> (u32, u32) {
        (self.catalog.to_u32(), self.oid.to_u32())
    }

    /// Renames what this transaction has made.
    fn rename(&self, name: &[u8]) {
        let name = parse::c_text(name);
        let to = name.as_ptr();
        // SAFETY: the object exists and is of this kind; the server copies the name.
        unsafe {
            match self.named.kind {
                Kind::Sequence => pg_sys::RenameRelationInternal(self.oid, to, true, false),
                Kind::ArrayType => pg_sys::RenameTypeInternal(self.oid, to, self.place),
                Kind::Constraint => {
                    RenameConstraintById(self.oid, to);
                    if self.place != pg_sys::InvalidOid {
                        pg_sys::CacheInvalidateRelcacheByRelid(self.place);
                    }
                }
                Kind::Statistics => rename_statistics(self.oid, &name),
                _ => pg_sys::RenameRelationInternal(self.oid, to, true, true),
            }
            pg_sys::CommandCounterIncrement();
        }
    }
}

/// As ALTER STATISTICS does it.
///
/// # Safety
/// The statistics exist.
unsafe fn rename_statistics(statistics: Oid, name: &CStr) {
    // SAFETY: the row is a copy; the server writes it in place of the old one.
    unsafe {
        let none = pg_sys::Datum::from(0);
        let cache = pg_sys::SysCacheIdentifier::STATEXTOID as i32;
        let row = pg_sys::SearchSysCacheCopy(cache, statistics.into(), none, none, none);
        pg_sys::namestrcpy(compat::name_of_statistics(row), name.as_ptr());
        let lock = pg_sys::RowExclusiveLock as i32;
        let catalog = pg_sys::table_open(compat::STATISTICS, lock);
        pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row);
        pg_sys::table_close(catalog, lock);
    }
}
