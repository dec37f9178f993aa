//! Which rows a plan reads: for each of its scans the values that it wants in [`keys`] (specs/adr/0123).

use super::{keys, types};
use crate::pg::catalog;
use crate::pg::parse::{cells, elements, tag};
use crate::pg::plan_tree;
use mtm_node::reach::{Condition, Reach, Reads};
use pgrx::pg_sys::{self, CmdType, Datum, NodeTag, Oid};
use smallvec::SmallVec;

/// A longer list of values would seem to meet most transactions.
const MOST_VALUES: usize = 100;
/// Operators that are true just for values with the same [`keys::number`].
const EQUAL: [u32; 14] = [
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
    pg_sys::F_DATE_EQ,
    pg_sys::F_TIMESTAMP_EQ,
    pg_sys::F_TIMESTAMPTZ_EQ,
];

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

/// Some of the first places in a range table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Places(u64);

impl Places {
    fn bit(place: usize) -> u64 {
        if place < u64::BITS as usize { 1 << place } else { 0 }
    }

    /// `false` if there is no room for it.
    fn insert(&mut self, place: usize) -> bool {
        self.0 |= Self::bit(place);
        self.contains(place)
    }

    pub(crate) fn contains(self, place: usize) -> bool {
        self.0 & Self::bit(place) != 0
    }
}

/// What the plan of a query reads itself. With NOWAIT or SKIP LOCKED it must meet no lock of an acknowledged transaction.
/// Scans that compute their keys are left for `later`, if that is given: see [`wanted_now`].
///
/// # Safety
/// A query that is about to run, whose tables are locked.
pub(crate) unsafe fn read_by(query: &pg_sys::QueryDesc, mut later: Option<&mut Places>) -> Reads {
    // SAFETY: the caller's promise; the tags say what the nodes are, and they name places in the range table.
    unsafe {
        let statement = &*query.plannedstmt;
        if !waits_for_locks(query) {
            return named_by(statement);
        }
        // Each entry has one scan at most. Those that are left in the end may be read in any way.
        let mut left: SmallVec<Option<u32>, 4> =
            cells(statement.rtable).map(|cell| users_table(&*cell.ptr_value.cast())).collect();
        let mut reads = Reads::NO_ROWS;
        for plan in plan_tree::all(statement) {
            if let Some(place) = inserted_into(plan) {
                left[place - 1] = None;
            } else if let Some(place) = scanned_by(plan)
                && let Some(table) = left[place - 1].take()
            {
                let wanted = conditions(plan, table.into(), query.params);
                if let Some(later) = later.as_mut()
                    && computes_keys(plan, wanted.len())
                    && later.insert(place)
                {
                    continue;
                }
                match wanted.is_empty().then(|| alternatives(plan, query.params)).flatten() {
                    Some(all) => all.into_iter().for_each(|one| reads.add_scan(table, one)),
                    None => reads.add_scan(table, wanted),
                }
            }
        }
        left.into_iter().flatten().for_each(|table| reads.add_scan(table, Vec::new()));
        reads
    }
}

/// All rows of the tables that a plan names, and their locks.
///
/// # Safety
/// It is about to run.
pub(crate) unsafe fn named_by(statement: &pg_sys::PlannedStmt) -> Reads {
    // SAFETY: the caller's promise; the list holds what it is said to.
    let tables =
        unsafe { cells(statement.rtable).filter_map(|cell| users_table(&*cell.ptr_value.cast())) };
    Reads::with_locks(Reach::tables(tables))
}

/// Whether a plan names anything but catalogs. Only schema changes change these, and their clients are told when all nodes
/// show that.
///
/// # Safety
/// It is about to run.
pub(crate) unsafe fn names_data(statement: &pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise. This list has the OIDs of the range table, and constants such as that of a sequence.
    unsafe {
        cells(statement.relationOids).any(|cell| {
            cell.oid_value.to_u32() >= pg_sys::FirstNormalObjectId
                || [catalog::PAGES, catalog::OBJECTS].contains(&cell.oid_value)
        })
    }
}

/// Whether a query reads nothing but one row of this table, by its whole primary key.
///
/// # Safety
/// As [`read_by`]; its top changes or locks rows of the table, which is open.
pub(crate) unsafe fn reads_one_row(query: &pg_sys::QueryDesc, table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise: the top of its plan takes the rows of another one.
    unsafe {
        let statement = &*query.plannedstmt;
        let scan = (*statement.planTree).lefttree;
        // Users' functions and checks of domains may read more.
        if !statement.subplans.is_null()
            || !statement.invalItems.is_null()
            || scanned_by(scan).is_none()
        {
            return false;
        }
        let conditions = conditions(scan, (*table).rd_id, query.params);
        let is_given = |column: &i16| {
            conditions.iter().any(|one| one.column == *column && one.values.len() == 1)
        };
        let key = keys::primary(table);
        !key.is_empty() && key.iter().all(is_given)
    }
}

/// The table of an entry, if it is a user's and has rows of its own.
fn users_table(entry: &pg_sys::RangeTblEntry) -> Option<u32> {
    let kinds = [pg_sys::RELKIND_RELATION, pg_sys::RELKIND_MATVIEW, pg_sys::RELKIND_SEQUENCE];
    let has_rows =
        entry.rtekind == pg_sys::RTEKind::RTE_RELATION && kinds.contains(&(entry.relkind as u8));
    Some(entry.relid.to_u32()).filter(|table| has_rows && *table >= pg_sys::FirstNormalObjectId)
}

/// The place in the range table, from 1, into which a node inserts. Unique indexes and ON CONFLICT wait for running
/// transactions themselves, with no snapshot.
///
/// # Safety
/// A node of a plan.
unsafe fn inserted_into(plan: *mut pg_sys::Plan) -> Option<usize> {
    // SAFETY: the caller's promise; the tag says what it is.
    let change = unsafe {
        ((*plan).type_ == NodeTag::T_ModifyTable).then(|| &*plan.cast::<pg_sys::ModifyTable>())?
    };
    (change.operation == CmdType::CMD_INSERT).then_some(change.nominalRelation as usize)
}

/// The place that a node scans, if it may have [`conditions`].
///
/// # Safety
/// A node of a plan.
unsafe fn scanned_by(plan: *mut pg_sys::Plan) -> Option<usize> {
    use NodeTag::{T_BitmapHeapScan, T_IndexOnlyScan, T_IndexScan, T_SeqScan};
    // SAFETY: the caller's promise; the tag says what it is.
    unsafe {
        matches!((*plan).type_, T_SeqScan | T_IndexScan | T_IndexOnlyScan | T_BitmapHeapScan)
            .then(|| (*plan.cast::<pg_sys::Scan>()).scanrelid as usize)
    }
}

/// What a scan asks of its indexes.
///
/// # Safety
/// A node of a plan.
unsafe fn index_conditions(plan: *mut pg_sys::Plan) -> *mut pg_sys::List {
    // SAFETY: the caller's promise; the tag says what it is.
    unsafe {
        match (*plan).type_ {
            NodeTag::T_IndexScan => (*plan.cast::<pg_sys::IndexScan>()).indexqualorig,
            NodeTag::T_IndexOnlyScan => (*plan.cast::<pg_sys::IndexOnlyScan>()).recheckqual,
            NodeTag::T_BitmapHeapScan => (*plan.cast::<pg_sys::BitmapHeapScan>()).bitmapqualorig,
            _ => core::ptr::null_mut(),
        }
    }
}

/// What a row must fulfil before a scan computes anything of it, in columns that every promised transaction has noted. An
/// index is valid only when all who did not know it have ended.
///
/// # Safety
/// It is [`scanned_by`] this node of a query with these parameters, which has locked the table.
unsafe fn conditions(
    plan: *mut pg_sys::Plan,
    table: Oid,
    parameters: pg_sys::ParamListInfo,
) -> Vec<Condition> {
    // SAFETY: the caller's promise; the tags say what the nodes are, and lists hold what they are said to.
    unsafe {
        let of = |list| cells(list).map(|cell| condition(cell.ptr_value.cast(), parameters));
        let of_index = of(index_conditions(plan)).flatten();
        match (*plan).type_ {
            NodeTag::T_IndexScan | NodeTag::T_BitmapHeapScan => of_index.collect(),
            NodeTag::T_IndexOnlyScan => {
                let scan = &*plan.cast::<pg_sys::IndexOnlyScan>();
                let in_table = |one: Condition| {
                    let entry = pg_sys::list_nth(scan.indextlist, i32::from(one.column) - 1);
                    let column = column((*entry.cast::<pg_sys::TargetEntry>()).expr.cast())?;
                    Some(Condition { column, ..one })
                };
                of_index.filter_map(in_table).collect()
            }
            _ => {
                // They are checked in this order, and another kind could fail for a row with other keys.
                let mut all: Vec<_> = of((*plan).qual).map_while(|one| one).collect();
                if !all.is_empty() {
                    let relation = pg_sys::table_open(table, pg_sys::NoLock as i32);
                    let key = keys::primary(relation);
                    pg_sys::table_close(relation, pg_sys::NoLock as i32);
                    all.retain(|one| key.contains(&one.column));
                }
                all
            }
        }
    }
}

/// The [`conditions`] of each arm of an OR for which a scan joins the bitmaps of indexes, if each has some.
///
/// # Safety
/// As [`conditions`].
unsafe fn alternatives(
    plan: *mut pg_sys::Plan,
    given: pg_sys::ParamListInfo,
) -> Option<Vec<Vec<Condition>>> {
    use pg_sys::BoolExprType::{AND_EXPR, OR_EXPR};
    // SAFETY: the caller's promise; the tags say what the nodes are, and lists hold what they are said to.
    unsafe {
        let joined_by = |node: *mut pg_sys::Node, operator| {
            let is_it = tag(node) == NodeTag::T_BoolExpr
                && (*node.cast::<pg_sys::BoolExpr>()).boolop == operator;
            is_it.then(|| elements::<pg_sys::Node>((*node.cast::<pg_sys::BoolExpr>()).args))
        };
        let of_arm = |arm| {
            let parts = joined_by(arm, AND_EXPR).unwrap_or_else(|| [arm].into_iter().collect());
            let all: Vec<_> = parts.into_iter().filter_map(|one| condition(one, given)).collect();
            (!all.is_empty()).then_some(all)
        };
        let scan = (tag(plan) == NodeTag::T_BitmapHeapScan)
            .then(|| &*plan.cast::<pg_sys::BitmapHeapScan>())?;
        cells(scan.bitmapqualorig)
            .filter_map(|cell| joined_by(cell.ptr_value.cast(), OR_EXPR))
            .filter(|arms| arms.len() <= MOST_VALUES)
            .find_map(|arms| arms.into_iter().map(of_arm).collect())
    }
}

/// Whether a scan of one index has more [`conditions`] than the `known` ones when it runs, as on the inner side of a join.
///
/// # Safety
/// As [`conditions`].
unsafe fn computes_keys(plan: *mut pg_sys::Plan, known: usize) -> bool {
    // SAFETY: the caller's promise; the tags say what the nodes are, and lists hold what they are said to.
    unsafe {
        let all = || cells(index_conditions(plan));
        let has_one_index = tag(plan) != NodeTag::T_BitmapHeapScan
            || tag((*plan).lefttree) == NodeTag::T_BitmapIndexScan;
        let equalities = all().filter_map(|cell| sides(cell.ptr_value.cast()));
        let keys = equalities.filter(|sides| sides.iter().any(|side| column(*side).is_some()));
        // Mostly all are known, and need not be read again.
        has_one_index && all().count() > known && keys.count() > known
    }
}

/// What a scan of an index reads with these keys.
///
/// # Safety
/// Both relations are open. The keys are those that the executor has computed for the index.
pub(crate) unsafe fn wanted_now(
    table: &pg_sys::RelationData,
    index: &pg_sys::RelationData,
    keys: &[pg_sys::ScanKeyData],
) -> Reads {
    // SAFETY: the caller's promise: a key names a column of the index, and its flags say what its argument is.
    let condition = |key: &pg_sys::ScanKeyData| unsafe {
        if !is_equal(key.sk_func.fn_oid, key.sk_collation) {
            return None;
        }
        let column = *(*index.rd_index).indkey.values.as_ptr().add(key.sk_attno as usize - 1);
        // An expression has column 0.
        let attribute = &types::attributes(table.rd_att)[usize::try_from(column - 1).ok()?];
        let values = match key.sk_flags.cast_unsigned() {
            _ if !keys::has_numbers(attribute.atttypid) => return None,
            0 => [keys::number(key.sk_subtype, key.sk_argument)?].into(),
            pg_sys::SK_ISNULL => SmallVec::new(),
            pg_sys::SK_SEARCHARRAY => numbers_in(key.sk_argument)?,
            _ => return None,
        };
        Some(Condition { column, values })
    };
    let mut reads = Reads::NO_ROWS;
    reads.add_scan(table.rd_id.to_u32(), keys.iter().filter_map(condition).collect());
    reads
}

/// Whether an operator's function is one of [`EQUAL`], in a collation that leaves it so.
fn is_equal(function: Oid, collation: Oid) -> bool {
    EQUAL.contains(&function.to_u32())
        // SAFETY: a cache look-up.
        && (collation == pg_sys::InvalidOid || unsafe { pg_sys::get_collation_isdeterministic(collation) })
}

/// Those of `a = b` or `a = ANY (b)`.
///
/// # Safety
/// A condition of a scan.
unsafe fn sides(node: *mut pg_sys::Node) -> Option<[*mut pg_sys::Node; 2]> {
    // SAFETY: the caller's promise; the tags say what the nodes are. These operators have two arguments.
    unsafe {
        let (function, collation, arguments) = match tag(node) {
            NodeTag::T_OpExpr => {
                let call = &*node.cast::<pg_sys::OpExpr>();
                (call.opfuncid, call.inputcollid, call.args)
            }
            NodeTag::T_ScalarArrayOpExpr => {
                let call =
                    Some(&*node.cast::<pg_sys::ScalarArrayOpExpr>()).filter(|it| it.useOr)?;
                (call.opfuncid, call.inputcollid, call.args)
            }
            _ => return None,
        };
        is_equal(function, collation)
            .then(|| [0, 1].map(|at| pg_sys::list_nth(arguments, at).cast()))
    }
}

/// What `column = value` or `column IN (...)` wants.
///
/// # Safety
/// A condition of a scan, and the parameters of its query.
unsafe fn condition(node: *mut pg_sys::Node, given: pg_sys::ParamListInfo) -> Option<Condition> {
    // SAFETY: the caller's promise.
    unsafe {
        let [one, other] = sides(node)?;
        if tag(node) == NodeTag::T_ScalarArrayOpExpr {
            return Some(Condition { column: column(one)?, values: numbers(bare(other), given)? });
        }
        [(one, other), (other, one)].into_iter().find_map(|(left, right)| {
            let column = column(left)?;
            Some(Condition { column, values: [number(right, given)?].into() })
        })
    }
}

/// An expression without a cast that changes no byte.
///
/// # Safety
/// It is part of a plan.
unsafe fn bare(node: *mut pg_sys::Node) -> *mut pg_sys::Node {
    // SAFETY: the caller's promise; the tag says what it is.
    unsafe {
        match tag(node) {
            NodeTag::T_RelabelType => (*node.cast::<pg_sys::RelabelType>()).arg.cast(),
            NodeTag::T_ArrayCoerceExpr => {
                let cast = &*node.cast::<pg_sys::ArrayCoerceExpr>();
                let keeps_elements = tag(bare(cast.elemexpr.cast())) == NodeTag::T_CaseTestExpr;
                if keeps_elements { cast.arg.cast() } else { node }
            }
            _ => node,
        }
    }
}

/// The column that an expression is, if its values have numbers.
///
/// # Safety
/// As [`bare`].
unsafe fn column(node: *mut pg_sys::Node) -> Option<i16> {
    // SAFETY: the caller's promise; the tag says what it is.
    let column = unsafe {
        let node = bare(node);
        (tag(node) == NodeTag::T_Var).then(|| &*node.cast::<pg_sys::Var>())?
    };
    keys::has_numbers(column.vartype).then_some(column.varattno)
}

/// The [`keys::number`] of a constant or a parameter.
///
/// # Safety
/// As [`value`].
unsafe fn number(node: *mut pg_sys::Node, given: pg_sys::ParamListInfo) -> Option<u64> {
    const WIDER: [u32; 3] = [pg_sys::F_INT4_INT2, pg_sys::F_INT8_INT2, pg_sys::F_INT8_INT4];
    // SAFETY: the caller's promise; the tag says what it is, and these casts have one argument.
    unsafe {
        let call = (tag(node) == NodeTag::T_FuncExpr).then(|| &*node.cast::<pg_sys::FuncExpr>());
        let cast = call.filter(|call| WIDER.contains(&call.funcid.to_u32()));
        let node = cast.map_or(node, |cast| pg_sys::list_nth(cast.args, 0).cast());
        value(node, given).and_then(|(kind, value)| keys::number(kind, value))
    }
}

/// Those of an array's elements.
///
/// # Safety
/// As [`value`]; it gives an array.
unsafe fn numbers(
    node: *mut pg_sys::Node,
    given: pg_sys::ParamListInfo,
) -> Option<SmallVec<u64, 2>> {
    // SAFETY: the caller's promise; the tag says what it is.
    unsafe {
        if tag(node) != NodeTag::T_ArrayExpr {
            return numbers_in(value(node, given)?.1);
        }
        let list = cells((*node.cast::<pg_sys::ArrayExpr>()).elements);
        few(list.map(|cell| number(cell.ptr_value.cast(), given)))
    }
}

/// # Safety
/// An array.
unsafe fn numbers_in(stored: Datum) -> Option<SmallVec<u64, 2>> {
    // SAFETY: the caller's promise. It is read in its flat form, which may be a copy.
    unsafe {
        let stored = stored.cast_mut_ptr();
        let array = pg_sys::pg_detoast_datum(stored).cast::<pg_sys::ArrayType>();
        let each = pg_sys::array_create_iterator(array, 0, core::ptr::null_mut());
        let (mut element, mut is_null) = (Datum::null(), false);
        let all = few(core::iter::from_fn(|| {
            pg_sys::array_iterate(each, &raw mut element, &raw mut is_null)
                .then(|| (!is_null).then(|| keys::number((*array).elemtype, element))?)
        }));
        pg_sys::array_free_iterator(each);
        if array.cast() != stored {
            pg_sys::pfree(array.cast());
        }
        all
    }
}

/// All, if each is known and they are [`MOST_VALUES`] at most.
fn few(numbers: impl Iterator<Item = Option<u64>>) -> Option<SmallVec<u64, 2>> {
    let all: Option<SmallVec<_, 2>> = numbers.take(MOST_VALUES + 1).collect();
    all.filter(|all| all.len() <= MOST_VALUES)
}

/// The type and the value of a constant or a parameter, unless it is null.
///
/// # Safety
/// An expression of a query with these parameters.
unsafe fn value(node: *mut pg_sys::Node, given: pg_sys::ParamListInfo) -> Option<(Oid, Datum)> {
    // SAFETY: the caller's promise; the tags say what the nodes are. Variables of PL/pgSQL are fetched as the planner does
    // it: one that could raise an error comes without a type.
    unsafe {
        let node = bare(node);
        match tag(node) {
            NodeTag::T_Const => {
                let value = &*node.cast::<pg_sys::Const>();
                (!value.constisnull).then_some((value.consttype, value.constvalue))
            }
            NodeTag::T_Param => {
                let (wanted, list) = (&*node.cast::<pg_sys::Param>(), given.as_ref()?);
                if wanted.paramkind != pg_sys::ParamKind::PARAM_EXTERN
                    || !(1..=list.numParams).contains(&wanted.paramid)
                {
                    return None;
                }
                let mut room = pg_sys::ParamExternData::default();
                let one = match list.paramFetch {
                    Some(fetch) => crate::ffi::pg_guard_ffi_boundary(|| {
                        *fetch(given, wanted.paramid, true, &raw mut room)
                    }),
                    None => *list.params.as_ptr().add(wanted.paramid as usize - 1),
                };
                (!one.isnull && one.ptype == wanted.paramtype).then_some((one.ptype, one.value))
            }
            _ => None,
        }
    }
}
