//! Rows that a function or an event trigger writes into a table while a statement rewrites it.
//!
//! The server copies such a row along, or loses it with the old file. Peers get it in any case, and would have it twice,
//! or alone. So it is refused. A write is known by the lock that it takes, whatever makes it, or else by its plan.
//!
//! The same goes for a row that is written before the statement drops or adds a column: peers get it afterwards.

use super::statement_stack;
use crate::pg::{parse, sqlrun, xact};
use crate::report;
use crate::transaction::write_locks;
use crate::transaction::writes_past_cluster::has_replicated_rows;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashSet;

/// What a statement knows of the tables that it rewrites.
#[derive(Debug, Default)]
pub(super) struct Rewrites {
    /// Whether their rewritten rows are sent.
    pub(super) are_sent: bool,
    /// How often the transaction had opened each table to write: when the statement began if rows are sent or columns
    /// change, and else when its first rewrite did. Sorted.
    writes_before: Option<Vec<(Oid, i64)>>,
    /// New homes, each with its table.
    homes: Vec<(Oid, Oid)>,
    /// Those tables that need no such entry, since their rows stay here.
    local: Vec<Oid>,
    /// Tables that statements within it have rewritten, which peers execute after it, or are known to have written to.
    within: HashSet<Oid>,
}

impl Rewrites {
    /// Of a statement that is about to run, and whose rewritten rows are sent.
    pub(super) fn sent() -> Self {
        Self { are_sent: true, writes_before: Some(writes()), ..Self::default() }
    }

    /// Of another one that goes to the peers.
    ///
    /// # Safety
    /// A utility statement that is about to run.
    pub(super) unsafe fn unsent(stmt: *const pg_sys::Node) -> Self {
        use pg_sys::AlterTableType::{AT_AddColumn, AT_AlterColumnType, AT_DropColumn};
        // SAFETY: the node is read as what its tag says; the parser made the commands.
        let changes_columns = unsafe {
            parse::tag(stmt) == pg_sys::NodeTag::T_AlterTableStmt
                && parse::elements::<pg_sys::AlterTableCmd>(
                    (*stmt.cast::<pg_sys::AlterTableStmt>()).cmds,
                )
                .into_iter()
                .any(|one| {
                    [AT_AddColumn, AT_AlterColumnType, AT_DropColumn].contains(&(*one).subtype)
                })
        };
        Self { writes_before: changes_columns.then(writes), ..Self::default() }
    }

    /// Whether it has rewritten this table, which has replicated rows.
    pub(super) fn has(&self, table: Oid) -> bool {
        self.homes.iter().any(|(_, of)| *of == table)
    }

    /// The table of this new home, if something else has changed rows of either meanwhile.
    fn disturbed(&self, home: Oid) -> Option<Oid> {
        let (_, table) = self.homes.iter().find(|(one, _)| *one == home)?;
        let is_changed = |one: &Oid| self.is_written(*one) || self.within.contains(one);
        [*table, home].iter().any(is_changed).then_some(*table)
    }

    fn is_written(&self, table: Oid) -> bool {
        self.writes_before.as_ref().is_some_and(|all| {
            let before = all.binary_search_by_key(&table.to_u32(), |(one, _)| one.to_u32());
            xact::times_row_locked(table) > before.map_or(0, |at| all[at].1)
        })
    }
}

/// Before a cursor's locks may be lost: notes what they say.
pub(crate) fn note_writes_in_rewrites() {
    statement_stack::with_rewrites(|all| {
        for rewrites in all.iter_mut().filter(|rewrites| rewrites.writes_before.is_some()) {
            for table in xact::row_locked_relations() {
                if rewrites.is_written(table) {
                    rewrites.within.insert(table);
                }
            }
        }
    });
}

/// Before a query that writes. A function may have kept its plan, and takes no lock then.
///
/// # Safety
/// A plan that is about to run.
#[pgrx::pg_guard]
pub(crate) unsafe extern "C-unwind" fn note_query_in_rewrites(plan: *const pg_sys::PlannedStmt) {
    statement_stack::with_rewrites(|all| {
        for rewrites in all.iter_mut().filter(|rewrites| rewrites.writes_before.is_some()) {
            // SAFETY: the caller's promise. Partitions to which rows are routed are locked each time.
            rewrites.within.extend(unsafe { parse::written_relations(plan) });
        }
    });
}

fn writes() -> Vec<(Oid, i64)> {
    write_locks::keep();
    let tables = xact::row_locked_relations().into_iter();
    tables.map(|table| (table, xact::times_row_locked(table))).collect()
}

/// A table gets a new home.
pub(super) fn begins(home: Oid, table: Oid) {
    if table.to_u32() < pg_sys::FirstNormalObjectId {
        return;
    }
    let is_common = has_replicated_rows(table);
    statement_stack::with_rewrites(|all| {
        let Some((own, around)) = all.split_last_mut() else { return };
        if !is_common {
            return own.local.push(table);
        }
        own.writes_before.get_or_insert_with(writes);
        own.homes.push((home, table));
        around.iter_mut().for_each(|outer| _ = outer.within.insert(table));
    });
}

/// A relation is dropped. If it was the new home of a table, that one's rewrite is over.
pub(super) fn check(dropped: Oid) {
    if let Some(table) = statement_stack::with_rewrites(|all| all.last()?.disturbed(dropped)) {
        refuse("rows", table, REWRITTEN);
    }
}

/// A relation gets a column, or loses one. Its rows may also be values in other tables.
pub(super) fn check_columns(relation: Oid) {
    let written = statement_stack::with_rewrites(|all| {
        let Some(own) = all.last().filter(|own| own.writes_before.is_some()) else {
            return Vec::new();
        };
        let locked =
            xact::row_locked_relations().into_iter().filter(|table| own.is_written(*table));
        locked.chain(own.within.iter().copied()).collect()
    });
    for table in written.into_iter().filter(|table| has_replicated_rows(*table)) {
        // SAFETY: a cache look-up inside a transaction.
        if crate::rows::types_of_rows(table).contains(&unsafe { pg_sys::get_rel_type_id(relation) })
        {
            refuse("rows", table, "its columns are changed");
        }
    }
}

/// A table is about to become common to all nodes, because it has no rows. Its new home may have some.
pub(super) fn check_common(table: Oid) {
    if statement_stack::with_rewrites(|all| all.iter().any(|one| one.local.contains(&table))) {
        refuse("the label", table, REWRITTEN);
    }
}

const REWRITTEN: &str = "it is rewritten";

fn refuse(what: &str, table: Oid, when: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot change {what} of table \"{}\" while {when}", sqlrun::relation_name(table)),
        "A function or an event trigger of this statement does that.",
        "Do it in a statement of its own, before or after the schema change.",
    )
}
