//! Which keys a transaction changes here, and which one a query reads: who wants another row does not wait for its commit
//! (specs/adr/0123).
//!
//! Both look at one column, the first of the table that is in its primary key, if equal values of its type have equal bytes.

use super::types;
use crate::pg::parse::{elements, tag};
use mtm_node::reach::{Reach, of_bytes};
use pgrx::pg_sys::{self, Datum, NodeTag, Oid};
use smallvec::SmallVec;

/// That column of a table, counted from 1.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn column(table: pg_sys::Relation) -> Option<i16> {
    // SAFETY: the caller's promise.
    unsafe { columns(table) }.first().copied()
}

/// All columns of its primary key.
///
/// # Safety
/// The table is open.
unsafe fn columns(table: pg_sys::Relation) -> SmallVec<[i16; 4]> {
    // SAFETY: the caller's promise; the set is a copy.
    unsafe {
        let key = pg_sys::RelationGetIndexAttrBitmap(
            table,
            pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_PRIMARY_KEY,
        );
        let next =
            |member: &i32| Some(pg_sys::bms_next_member(key, *member)).filter(|next| *next >= 0);
        let number = |member| (member + pg_sys::FirstLowInvalidHeapAttributeNumber) as i16;
        let columns = core::iter::successors(next(&-1), next).map(number).collect();
        pg_sys::bms_free(key);
        columns
    }
}

/// The same number for equal values, also of integers of different sizes.
///
/// # Safety
/// A value of this type.
unsafe fn number(kind: Oid, value: Datum) -> Option<u64> {
    // SAFETY: the caller's promise.
    unsafe {
        match kind {
            pg_sys::INT2OID => Some(i64::from(value.value() as i16).cast_unsigned()),
            pg_sys::INT4OID => Some(i64::from(value.value() as i32).cast_unsigned()),
            pg_sys::INT8OID => Some(value.value() as u64),
            pg_sys::UUIDOID => Some(of_bytes(&*value.cast_mut_ptr::<[u8; 16]>())),
            pg_sys::TEXTOID | pg_sys::VARCHAROID => {
                let text = value.cast_mut_ptr::<pg_sys::varlena>();
                (!types::is_toasted(text))
                    .then(|| of_bytes(pgrx::varlena::varlena_to_byte_slice(text)))
            }
            _ => None,
        }
    }
}

/// What a transaction that is applied has changed so far.
#[derive(Debug, Default)]
pub(super) struct Changed {
    reach: Reach,
    /// Tables of which each change is noted here.
    tables: Vec<Oid>,
}

impl Changed {
    /// A row has come or gone.
    ///
    /// # Safety
    /// The slot has a row of the open table, whose [`column`] this is.
    pub(super) unsafe fn row(
        &mut self,
        table: pg_sys::Relation,
        column: Option<i16>,
        slot: *mut pg_sys::TupleTableSlot,
    ) {
        // SAFETY: the caller's promise.
        let (relid, key) = unsafe {
            let key = column.and_then(|column| {
                if (*slot).tts_nvalid < column {
                    pg_sys::slot_getsomeattrs_int(slot, column.into());
                }
                let at = column as usize - 1;
                let kind = types::attributes((*table).rd_att)[at].atttypid;
                (!*(*slot).tts_isnull.add(at)).then(|| number(kind, *(*slot).tts_values.add(at)))?
            });
            ((*table).rd_id, key)
        };
        let Some(key) = key else { return self.table(relid) };
        self.reach = self.reach.with(Reach::of_key(relid.to_u32(), key));
        if !self.tables.contains(&relid) {
            self.tables.push(relid);
        }
    }

    /// These rows have come.
    ///
    /// # Safety
    /// As [`Self::row`], for each.
    pub(super) unsafe fn batch(
        &mut self,
        table: pg_sys::Relation,
        column: Option<i16>,
        slots: &[*mut pg_sys::TupleTableSlot],
    ) {
        // SAFETY: the caller's promise.
        unsafe {
            if self.reach.has_all_keys() {
                return self.table((*table).rd_id);
            }
            slots.iter().for_each(|slot| self.row(table, column, *slot));
        }
    }

    /// Any row of this table may have changed.
    pub(super) fn table(&mut self, table: Oid) {
        self.reach = self.reach.with(Reach::of_tables(Reach::table(table.to_u32())));
    }

    /// All of it, in a transaction that has locked these tables for writing, and rows of those.
    pub(super) fn reach(&self, written: &[Oid], locked: &[Oid]) -> Reach {
        let add = |all, table: &Oid| all | Reach::table(table.to_u32());
        let others = written.iter().filter(|table| !self.tables.contains(table)).fold(0, add);
        self.reach.with(Reach::of_tables(others)).with(Reach::of_locks(locked.iter().fold(0, add)))
    }
}

/// Whether a query has neither NOWAIT nor SKIP LOCKED.
///
/// # Safety
/// It is about to run.
pub(crate) unsafe fn waits_for_locks(query: &pg_sys::QueryDesc) -> bool {
    // SAFETY: the caller's promise; the list holds what it is said to.
    unsafe {
        let mut marks = elements::<pg_sys::PlanRowMark>((*query.plannedstmt).rowMarks).into_iter();
        marks.all(|mark| (*mark).waitPolicy == pg_sys::LockWaitPolicy::LockWaitBlock)
    }
}

/// What a query of these tables waits for. With NOWAIT or SKIP LOCKED it must meet no lock of an acknowledged transaction.
///
/// # Safety
/// As [`read_by`].
pub(crate) unsafe fn awaited_by(query: &pg_sys::QueryDesc, tables: u64) -> Reach {
    // SAFETY: the caller's promise.
    unsafe {
        match waits_for_locks(query) {
            true => read_by(query).unwrap_or_else(|| Reach::of_tables(tables)),
            false => Reach::of_tables(tables).with(Reach::of_locks(tables)),
        }
    }
}

/// The rows with one key, if a query reads no others.
///
/// # Safety
/// A query that is about to begin, whose tables are locked.
unsafe fn read_by(query: &pg_sys::QueryDesc) -> Option<Reach> {
    // SAFETY: the caller's promise.
    unsafe {
        let (relid, conditions) = only_scan(query)?;
        let table = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let column = column(table);
        pg_sys::table_close(table, pg_sys::NoLock as i32);
        let column = column?;
        let key = conditions.into_iter().find_map(|one| equals(one, column, query.params))?;
        Some(Reach::of_key(relid.to_u32(), key))
    }
}

/// Whether a query reads nothing but one row of this table, by its whole primary key.
///
/// # Safety
/// As [`read_by`]; the table is open.
pub(crate) unsafe fn reads_one_row(query: &pg_sys::QueryDesc, table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let Some((relid, conditions)) = only_scan(query) else { return false };
        let is_given = |column: &i16| {
            conditions.iter().any(|one| equals(*one, *column, query.params).is_some())
        };
        let key = columns(table);
        relid == (*table).rd_id && !key.is_empty() && key.iter().all(is_given)
    }
}

/// The table that a query scans and its conditions, if it reads nothing else.
///
/// # Safety
/// As [`read_by`].
unsafe fn only_scan(query: &pg_sys::QueryDesc) -> Option<(Oid, Vec<*mut pg_sys::Node>)> {
    // SAFETY: the caller's promise; the tags say what the nodes are, and lists hold what they are said to.
    unsafe {
        let statement = &*query.plannedstmt;
        if !statement.subplans.is_null() || statement.commandType == pg_sys::CmdType::CMD_INSERT {
            return None;
        }
        // Checks of a domain may read with the same snapshot.
        if !statement.invalItems.is_null() {
            return None;
        }
        let mut plan = statement.planTree;
        while matches!(
            (*plan).type_,
            NodeTag::T_ModifyTable | NodeTag::T_LockRows | NodeTag::T_Limit
        ) {
            plan = (*plan).lefttree;
        }
        let conditions = match (*plan).type_ {
            NodeTag::T_IndexScan => (*plan.cast::<pg_sys::IndexScan>()).indexqualorig,
            // Others would be computed for rows with other keys, too.
            NodeTag::T_SeqScan if pg_sys::list_length((*plan).qual) == 1 => (*plan).qual,
            _ => return None,
        };
        let place = (*plan.cast::<pg_sys::Scan>()).scanrelid as i32 - 1;
        let relid =
            (*pg_sys::list_nth(statement.rtable, place).cast::<pg_sys::RangeTblEntry>()).relid;
        // MERGE may write to another table than it reads.
        if relid.to_u32() < pg_sys::FirstNormalObjectId
            || statement.commandType == pg_sys::CmdType::CMD_MERGE
        {
            return None;
        }
        Some((relid, elements(conditions)))
    }
}

/// The [`number`] of the value that a condition wants in this column.
///
/// # Safety
/// A condition of a scan, and the parameters of its query.
unsafe fn equals(
    condition: *mut pg_sys::Node,
    column: i16,
    parameters: pg_sys::ParamListInfo,
) -> Option<u64> {
    const EQUAL: [u32; 11] = [
        pg_sys::F_INT2EQ,
        pg_sys::F_INT24EQ,
        pg_sys::F_INT28EQ,
        pg_sys::F_INT42EQ,
        pg_sys::F_INT4EQ,
        pg_sys::F_INT48EQ,
        pg_sys::F_INT82EQ,
        pg_sys::F_INT84EQ,
        pg_sys::F_INT8EQ,
        pg_sys::F_UUID_EQ,
        pg_sys::F_TEXTEQ,
    ];
    // SAFETY: the caller's promise; the tags say what the nodes are. These operators have two arguments.
    unsafe {
        let call =
            (tag(condition) == NodeTag::T_OpExpr).then(|| &*condition.cast::<pg_sys::OpExpr>())?;
        if !EQUAL.contains(&call.opfuncid.to_u32())
            || call.inputcollid != pg_sys::InvalidOid
                && !pg_sys::get_collation_isdeterministic(call.inputcollid)
        {
            return None;
        }
        let [left, right] = [0, 1].map(|at| {
            let side = pg_sys::list_nth(call.args, at).cast::<pg_sys::Node>();
            match tag(side) {
                NodeTag::T_RelabelType => (*side.cast::<pg_sys::RelabelType>()).arg.cast(),
                _ => side,
            }
        });
        if tag(left) != NodeTag::T_Var || (*left.cast::<pg_sys::Var>()).varattno != column {
            return None;
        }
        match tag(right) {
            NodeTag::T_Const => {
                let value = &*right.cast::<pg_sys::Const>();
                (!value.constisnull).then(|| number(value.consttype, value.constvalue))?
            }
            NodeTag::T_Param => {
                let (parameter, list) = (&*right.cast::<pg_sys::Param>(), parameters.as_ref()?);
                let is_given = parameter.paramkind == pg_sys::ParamKind::PARAM_EXTERN
                    && list.paramFetch.is_none()
                    && (1..=list.numParams).contains(&parameter.paramid);
                let value =
                    is_given.then(|| &*list.params.as_ptr().add(parameter.paramid as usize - 1))?;
                (!value.isnull).then(|| number(value.ptype, value.value))?
            }
            _ => None,
        }
    }
}
