//! Rows that a table gets as another node had them, without a statement of a user's.

use core::ptr::null_mut;

use pgrx::pg_sys;

use super::exact_text::distinct_text;
use super::open_table::node;
use super::send_plan::function_info;
use super::type_modifiers::Modifiers;
use super::{domains, types};
use crate::pg::parse::c_text;
use crate::pg::{catalog, compat, rights};

/// Stores rows that `record_out` has written, in UTF-8. No trigger runs, as none does when a table is rewritten.
/// Nor are they checked or their columns generated, unless the table [`has_new_rules`]. Functions have the rights of its
/// owner, and what these write themselves is written like anything else of his.
pub fn store(table: pg_sys::Oid, rows: &[Vec<u8>]) {
    // SAFETY: inside a transaction. As the server's own apply worker inserts rows; what is opened here is closed
    // here, and all memory is the executor's.
    unsafe {
        let rel = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let estate = pg_sys::CreateExecutorState();
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let relinfo = node::<pg_sys::ResultRelInfo>(pg_sys::NodeTag::T_ResultRelInfo);
        pg_sys::InitResultRelInfo(relinfo, rel, 0, null_mut(), 0);
        // The executor's own copy: it knows of no triggers.
        (*relinfo).ri_TrigDesc = null_mut();
        rights::as_owner(rel, || {
            rights::as_builder(rel, || pg_sys::ExecOpenIndices(relinfo, false));
            insert(relinfo, estate, rows);
            pg_sys::ExecCloseIndices(relinfo);
        });
        pg_sys::MemoryContextSwitchTo(before);
        pg_sys::ExecResetTupleTable((*estate).es_tupleTable, false);
        pg_sys::FreeExecutorState(estate);
        pg_sys::PopActiveSnapshot();
        pg_sys::table_close(rel, pg_sys::NoLock as i32);
        pg_sys::CommandCounterIncrement();
    }
}

/// # Safety
/// An open table with its indexes.
unsafe fn insert(
    relinfo: *mut pg_sys::ResultRelInfo,
    estate: *mut pg_sys::EState,
    rows: &[Vec<u8>],
) {
    // SAFETY: the input function of a table's type gives a row with the table's columns, which the slot has, too.
    unsafe {
        let rel = (*relinfo).ri_RelationDesc;
        let desc = (*rel).rd_att;
        let slot = pg_sys::ExecInitExtraTupleSlot(estate, desc, &raw const pg_sys::TTSOpsVirtual);
        let per_row = (*pg_sys::MakePerTupleExprContext(estate)).ecxt_per_tuple_memory;
        let changes = column_changes((*rel).rd_id);
        let checks = has_new_rules((*rel).rd_id, &changes);
        let (row_type, mut function, mut io) =
            ((*(*rel).rd_rel).reltype, pg_sys::InvalidOid, pg_sys::InvalidOid);
        pg_sys::getTypeInputInfo(row_type, &raw mut function, &raw mut io);
        let mut input = function_info(function, (*estate).es_query_cxt);
        let modifiers = Modifiers::within(row_type);
        for row in rows {
            pgrx::check_for_interrupts!();
            pg_sys::MemoryContextReset(per_row);
            let before = pg_sys::MemoryContextSwitchTo(per_row);
            let text = c_text(row);
            let encoding = pg_sys::pg_enc::PG_UTF8 as i32;
            let text = pg_sys::pg_any_to_server(text.as_ptr(), row.len() as i32, encoding);
            // All domains, as they are now: a user's check that ran here would get past those that are hidden.
            let value = domains::unchecked(row_type, || {
                modifiers.hidden(|| pg_sys::InputFunctionCall(&raw mut input, text, io, -1))
            });
            let header = value.cast_mut_ptr::<pg_sys::HeapTupleHeaderData>();
            let mut tuple = pg_sys::HeapTupleData {
                t_len: pgrx::varlena::varsize_any(header.cast()) as u32,
                t_data: header,
                ..Default::default()
            };
            pg_sys::ExecClearTuple(slot);
            pg_sys::heap_deform_tuple(&raw mut tuple, desc, (*slot).tts_values, (*slot).tts_isnull);
            pg_sys::ExecStoreVirtualTuple(slot);
            // Other columns' domains may be another role's, whose checks no statement has asked for.
            for (_, converted) in changes
                .iter()
                .filter(|(was, is)| (is.type_id, is.modifier) != (was.type_id, was.modifier))
            {
                rights::as_owner(rel, || check_domains(slot, converted));
            }
            if checks {
                rights::as_owner(rel, || follow_rules(relinfo, estate, slot));
            }
            pg_sys::simple_table_tuple_insert(rel, slot);
            rights::as_builder(rel, || {
                compat::insert_index_entries(relinfo, slot, estate, None, null_mut())
            });
            pg_sys::MemoryContextSwitchTo(before);
        }
        pg_sys::ExecClearTuple(slot);
    }
}

/// Reads the value of a column once more, which applies its modifiers and checks all domains within it, and keeps what was checked.
///
/// # Safety
/// A row with all its values, and one of its columns.
unsafe fn check_domains(slot: *mut pg_sys::TupleTableSlot, column: &Column) {
    if column.type_id == pg_sys::InvalidOid {
        return;
    }
    let (mut function, mut io) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: the caller's promise; the input function of a domain takes NULL, and others are not called for it.
    unsafe {
        let at = column.number as usize - 1;
        let value = (*slot).tts_values.add(at);
        let text = (!*(*slot).tts_isnull.add(at)).then(|| {
            types::with_texts(column.type_id, [*value], distinct_text, |[text]| text.to_owned())
        });
        let text = text.as_ref().map_or(null_mut(), |text| text.as_ptr().cast_mut());
        pg_sys::getTypeInputInfo(column.type_id, &raw mut function, &raw mut io);
        *value = pg_sys::OidInputFunctionCall(function, text, io, column.modifier);
    }
}

/// Generates the columns of a row, and checks it.
///
/// # Safety
/// An open table, and a row with its columns.
unsafe fn follow_rules(
    relinfo: *mut pg_sys::ResultRelInfo,
    estate: *mut pg_sys::EState,
    slot: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let rel = (*relinfo).ri_RelationDesc;
        (*slot).tts_tableOid = (*rel).rd_id;
        if let Some(rules) = (*(*rel).rd_att).constr.as_ref() {
            if rules.has_generated_stored {
                compat::ExecComputeStoredGenerated(
                    relinfo,
                    estate,
                    slot,
                    pg_sys::CmdType::CMD_INSERT,
                );
            }
            pg_sys::ExecConstraints(relinfo, slot, estate);
        }
        if (*(*rel).rd_rel).relispartition {
            pg_sys::ExecPartitionCheck(relinfo, slot, estate, true);
        }
    }
}

/// Whether this transaction has changed what the table's rows must be like: those of other nodes were written before.
fn has_new_rules(table: pg_sys::Oid, changes: &[(Column, Column)]) -> bool {
    /// Catalogs, each with its index by table.
    const CONSTRAINTS: (u32, u32) = (2606, 2665);
    const PARENTS: (u32, u32) = (2611, 2680);
    const DEFAULTS: (u32, u32) = (2604, 2656);
    // SAFETY: the row of a default begins with two OIDs and the number of a column that exists.
    let generates = |row: pg_sys::HeapTuple| unsafe {
        let column = *pg_sys::GETSTRUCT(row).cast::<pg_sys::Oid>().add(2).cast::<i16>();
        pg_sys::get_attgenerated(table, column) != 0
    };
    // SAFETY: inside a transaction; each row is read as one of its catalog.
    unsafe {
        catalog::has_written(CONSTRAINTS, (compat::server::CONRELID, table), |row| {
            is_valid_check(row)
        }) || catalog::has_written(PARENTS, (1, table), |_| true)
            || catalog::has_written(DEFAULTS, (2, table), generates)
            || changes.iter().any(|(was, is)| is.not_null && !was.not_null)
    }
}

/// # Safety
/// A row of `pg_constraint` that is being read.
unsafe fn is_valid_check(row: pg_sys::HeapTuple) -> bool {
    const KIND: i16 = 4;
    let cache = pg_sys::SysCacheIdentifier::CONSTROID as i32;
    // SAFETY: columns of that catalog, which have one byte and are never NULL.
    let byte =
        |column| unsafe { pg_sys::SysCacheGetAttr(cache, row, column, &mut false) }.value() as u8;
    // From 18 on NOT NULL has a row, and can be validated later.
    b"cn".contains(&byte(KIND)) && byte(compat::server::CONVALIDATED) != 0
}

struct Column {
    number: i16,
    /// 0 if it is dropped.
    type_id: pg_sys::Oid,
    modifier: i32,
    not_null: bool,
}

/// Each column as it was before this transaction, and as it is.
fn column_changes(table: pg_sys::Oid) -> Vec<(Column, Column)> {
    let before = catalog::as_committed(|before| columns(table, before));
    before.into_iter().zip(columns(table, null_mut())).collect()
}

fn columns(table: pg_sys::Oid, snapshot: pg_sys::Snapshot) -> Vec<Column> {
    let (mut all, index) = (Vec::new(), pg_sys::AttributeRelidNumIndexId.into());
    // SAFETY: inside a transaction; a row of that catalog has this layout.
    unsafe {
        catalog::scan(pg_sys::AttributeRelationId, Some(index), [(1, table)], snapshot, |row| {
            let column = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_attribute>();
            all.push(Column {
                number: (*column).attnum,
                type_id: (*column).atttypid,
                modifier: (*column).atttypmod,
                not_null: (*column).attnotnull,
            });
            false
        });
    }
    all
}
