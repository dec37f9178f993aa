//! The default of ADD COLUMN is made equal on all nodes.
//!
//! ADD COLUMN with a default that is computed once and kept beside the table, without touching any
//! row: every node would compute its own. So the peers get the origin's value afterwards, unless
//! it is a literal of one of the server's types: no look at an expression tells that it comes out the same everywhere.

use super::effects::Effects;
use super::{capture, captured, context, emit, temporary_dependencies};
use crate::pg::catalog::has_value;
use crate::pg::parse::{bytes, c_text, commands, elements, literal, oids, tag};
use crate::pg::spi::Spi;
use crate::pg::{compat, rights, session};
use crate::report;
use crate::rows::{self, function_rights};
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, AlterTableType, NodeTag};
use pgrx::{PgSqlErrorCode, ereport};

/// The columns to which an ALTER TABLE gives a default, before it runs: the server changes the tree. If it adds one of
/// them, what is computed is not the default that the column has afterwards.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn set_again(stmt: *const pg_sys::Node) -> Vec<Vec<u8>> {
    // SAFETY: the caller's promise; such a command names its column.
    unsafe {
        let sets = commands(stmt, AlterTableType::AT_ColumnDefault);
        sets.into_iter().map(|one| bytes((*one).name)).collect()
    }
}

/// Likewise, whether it adds a column whose default is more than a literal.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn computes(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; such a command comes with its column, whose default is among its constraints.
    unsafe {
        commands(stmt, AlterTableType::AT_AddColumn).into_iter().any(|command| {
            let column = (*command).def.cast::<pg_sys::ColumnDef>();
            elements::<pg_sys::Constraint>((*column).constraints).into_iter().any(|one| {
                (*one).contype == pg_sys::ConstrType::CONSTR_DEFAULT
                    && tag((*one).raw_expr) != NodeTag::T_A_Const
            })
        })
    }
}

/// After a statement: sends what was computed for the columns that it has added, where another node could have
/// computed something else.
pub(super) fn announce(set_again: &[Vec<u8>], computes: bool, effects: &Effects) {
    for (table, number) in effects.new_columns() {
        // SAFETY: cache look-ups of a table that the statement has locked; the name is a copy.
        let (kind, name) = unsafe {
            (pg_sys::get_rel_relkind(table) as u8, bytes(pg_sys::get_attname(table, number, true)))
        };
        // The name of a child that only this node has may be that of somebody else's table on the peers.
        if kind != pg_sys::RELKIND_RELATION && (kind == 0 || !has_value(table, number))
            || temporary_dependencies::is_temporary(pg_sys::RelationRelationId, table)
            || super::is_local(table)
        {
            continue;
        }
        let is_set_again = set_again.contains(&name);
        if let Some(computed) = computed_on_each_node(table, number, is_set_again, computes) {
            send(table, number, &name, computed);
        }
    }
}

/// How other nodes would compute a default.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Computed {
    /// Perhaps with another result.
    Differently,
    /// With the same, if its functions do what they say, and do not fail, and nothing is changed meanwhile.
    Alike,
}

fn computed_on_each_node(
    table: pg_sys::Oid,
    number: i16,
    is_set_again: bool,
    computes: bool,
) -> Option<Computed> {
    let has_value = has_value(table, number);
    // What is NULL here may be something there. Earlier releases cannot be told.
    if !has_value && !session::writes(Protocol::THIRD) {
        return None;
    }
    // SAFETY: the table is locked by the statement; the default is an expression or NULL.
    unsafe {
        let relation = pg_sys::relation_open(table, pg_sys::NoLock as i32);
        let default = pg_sys::build_column_default(relation, i32::from(number));
        let computed = match default {
            _ if is_set_again => Some(Computed::Differently),
            _ if has_value && pg_sys::contain_mutable_functions(default) => {
                Some(Computed::Differently)
            }
            // Its functions may have changed the default, or dropped it.
            _ if computes => Some(Computed::Alike),
            // A user's type may have casts, and a default of its own.
            _ if pg_sys::get_atttype(table, number).to_u32() >= pg_sys::FirstNormalObjectId => {
                Some(Computed::Alike)
            }
            _ => None,
        };
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        computed
    }
}

/// The column's value as an array's text, or none as an empty text; and whether an index has the column.
fn value_of(table: pg_sys::Oid, number: i16) -> (Vec<u8>, bool) {
    let query = "SELECT EXISTS (SELECT FROM pg_depend d \
                 LEFT JOIN pg_constraint k ON d.classid = k.tableoid AND d.objid = k.oid \
                 WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = a.attrelid AND d.refobjsubid = a.attnum \
                 AND (k.contype IN ('p', 'u', 'x') OR d.classid = d.refclassid \
                   AND EXISTS (SELECT FROM pg_index WHERE indexrelid = d.objid))) \
                 FROM pg_attribute a WHERE a.attrelid = $1 AND a.attnum = $2";
    let ask = || {
        Spi::connect_mut(|client| {
            let rows = client.update(query, Some(1), &[table.into(), number.into()])?;
            Ok::<_, pgrx::spi::Error>((missing_value(table, number), rows.first().get::<bool>(1)?))
        })
    };
    let (value, indexed) = context::with_settings(&settings(), ask).unwrap_or_else(|e| {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, format!("new column: {e}"));
    });
    (value.unwrap_or_default(), indexed == Some(true))
}

fn missing_value(table: pg_sys::Oid, number: i16) -> Option<Vec<u8>> {
    let cache = pg_sys::SysCacheIdentifier::ATTNUM as i32;
    // SAFETY: a cache look-up inside a transaction; the array is written before its row is given back.
    unsafe {
        let row = core::ptr::NonNull::new(pg_sys::SearchSysCacheAttNum(table, number))?.as_ptr();
        let value =
            super::describe::value(cache, row, pg_sys::Anum_pg_attribute_attmissingval as i16);
        let text = value.map(|value| rows::array_text(value).to_bytes().to_vec());
        pg_sys::ReleaseSysCache(row);
        text
    }
}

/// The peers read the value under the same settings, and under no others of this session: there it comes with a
/// superuser's statement.
fn settings() -> Vec<(&'static [u8], &'static [u8])> {
    [&context::PLAIN[..], &context::LITERALS].concat()
}

fn send(table: pg_sys::Oid, number: i16, column: &[u8], computed: Computed) {
    let (value, indexed) = value_of(table, number);
    if indexed && !value.is_empty() && computed == Computed::Differently {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot replicate column \"{}\": each node would compute its own default",
                String::from_utf8_lossy(column)
            ),
            "",
            "Add the column first, and the index or constraint in a second statement.",
        );
    }
    if rows::signatures::are_needed_for(rights::User::current().role()) {
        super::message::log(&rows::signatures::message(table));
    }
    let table = crate::pg::catalog::qualified_name(table);
    let body = [
        b"BEGIN PERFORM mtm.set_missing_value(",
        &literal(&table)[..],
        b"::pg_catalog.regclass, ",
        &literal(column),
        b", ",
        &literal(&value),
        b"); END",
    ]
    .concat();
    let (transaction_time, statement_time) = context::times();
    emit(&Message::Statement(Statement {
        rows: Rows::None,
        flags: Flags::NONE,
        transaction_time,
        statement_time,
        // Functions of the table's indexes may be called.
        session_user: context::identity().session_user,
        current_user: context::bootstrap_superuser(),
        security_context: 0,
        text: [b"DO LANGUAGE plpgsql ", &literal(&body)[..]].concat(),
        settings: settings().iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect(),
    }));
    capture::after(captured::Captured::End);
}

/// What a peer does with it.
pub(crate) fn set(table: pg_sys::Oid, column: &[u8], value: &[u8]) {
    let (column, text) = (c_text(column), c_text(value));
    // SAFETY: as ALTER TABLE does it, under its lock; an error is raised for a missing column.
    unsafe {
        pg_sys::LockRelationOid(table, pg_sys::AccessExclusiveLock as i32);
        // These rows are this node's own, and have passed their constraints with its value. A replay may have none.
        if pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
            && !super::replays()
        {
            return;
        }
        let number = pg_sys::get_attnum(table, column.as_ptr());
        let of = pg_sys::get_atttype(table, number);
        let (own, indexed) = if number > 0 { value_of(table, number) } else { Default::default() };
        // Text does not give every value back to the bit, so an equal one stays. Of a missing column the server tells.
        if !value.is_empty() && own != value {
            // The origin has checked it, with functions of users.
            rows::unchecked(of, || {
                rights::as_owner_of(table, || {
                    pg_sys::SetAttrMissing(
                        table,
                        column.as_ptr().cast_mut(),
                        text.as_ptr().cast_mut(),
                    );
                });
            });
        } else if value.is_empty() && !own.is_empty() {
            clear(table, number);
        }
        pg_sys::CommandCounterIncrement();
        if indexed && own != value {
            // The statement has built them with this node's value.
            let before = function_rights::adopt(table, super::replay_timeout::building(table));
            rebuild_valid_indexes(table);
            before.restore();
        }
        super::retry_without_functions::has_come(table, number);
    }
}

/// An invalid one would become valid, and stay as it is on the origin. That node has looked for duplicates.
///
/// # Safety
/// The table is locked exclusively.
unsafe fn rebuild_valid_indexes(table: pg_sys::Oid) {
    // SAFETY: the caller's promise; the list is a copy.
    unsafe {
        let open = pg_sys::table_open(table, pg_sys::NoLock as i32);
        let indexes = oids(pg_sys::RelationGetIndexList(open));
        pg_sys::table_close(open, pg_sys::NoLock as i32);
        for index in indexes.into_iter().filter(|index| pg_sys::get_index_isvalid(*index)) {
            compat::rebuild_index(index, false);
            pg_sys::CommandCounterIncrement();
        }
    }
}

/// Rows that were there before the column have NULL in it.
///
/// # Safety
/// The column exists, and its table is locked exclusively.
unsafe fn clear(table: pg_sys::Oid, number: i16) {
    let lock = pg_sys::RowExclusiveLock as i32;
    let (mut has, mut value) = (
        pg_sys::Anum_pg_attribute_atthasmissing as i32,
        pg_sys::Anum_pg_attribute_attmissingval as i32,
    );
    // SAFETY: the caller's promise; each call changes one column of a copy of the row.
    unsafe {
        let catalog = pg_sys::table_open(pg_sys::AttributeRelationId, lock);
        let mut row = pg_sys::SearchSysCacheCopyAttNum(table, number);
        for (column, mut is_null) in [(&raw mut has, false), (&raw mut value, true)] {
            let mut no = pg_sys::Datum::from(false);
            row = pg_sys::heap_modify_tuple_by_cols(
                row,
                (*catalog).rd_att,
                1,
                column,
                &raw mut no,
                &raw mut is_null,
            );
        }
        pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row);
        pg_sys::table_close(catalog, lock);
    }
}
