//! Checks by a query, where no index of ours can answer: PostgreSQL plans it.

use std::collections::HashMap;
use std::ffi::{CStr, CString};

use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

use crate::pg::catalog::qualified_name;
use crate::pg::compat::attributes;
use crate::pg::rights::{self, User};
use crate::pg::sqlrun;
use crate::rows::contested::Wanted;
use crate::rows::{error, function_rights, query_as_owner, search_budget, target, types};

/// How many plans are kept.
const PLANS_MAX: usize = 256;

/// Plans by their question. Its text is not enough: that names only the types to which parameters are cast.
#[derive(Default)]
pub(super) struct Plans {
    plans: HashMap<Question, Plan>,
}

/// A plan, and the path with which it was made. With another one the server would make it anew, without the
/// rights that it was given.
struct Plan {
    plan: pg_sys::SPIPlanPtr,
    path: CString,
}

/// One side of a comparison of rows.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Column {
    /// As SQL writes it.
    pub(super) text: CString,
    pub(super) typid: Oid,
}

/// One condition: `left operator right`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Condition {
    pub(super) left: Column,
    pub(super) operator: Oid,
    pub(super) right: Column,
    /// A collation that must be named.
    pub(super) collation: Option<Oid>,
}

/// `SELECT 1 FROM table WHERE conditions`, locking what it finds. Parameters are `$1` and so on,
/// of these types.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Question {
    /// What stands before the conditions, and after them. They are written when it is planned.
    head: Vec<u8>,
    tail: String,
    conditions: Vec<Condition>,
    /// Those that the conditions name, but for the server's own.
    schemas: Vec<Oid>,
    types: Vec<Oid>,
    /// The table, whose owner asks: what is constant in its indexes, and casts to its types, are computed.
    table: Oid,
    /// Whether no index may lead to the rows.
    may_scan: bool,
}

impl Question {
    /// The same of columns that need not have an index, as those of a foreign key's children.
    pub(super) fn perhaps_unindexed(self) -> Self {
        Self { may_scan: true, ..self }
    }

    /// # Safety
    /// Inside a transaction.
    pub(super) unsafe fn new(
        table: Oid,
        conditions: &[Condition],
        types: Vec<Oid>,
        lock: &str,
    ) -> Self {
        Self::of_parts(b"SELECT 1", table, conditions, format!(" FOR {lock} OF x"), types)
    }

    /// Whether the periods of the rows that are found together cover the last parameter.
    ///
    /// # Safety
    /// Inside a transaction.
    pub(super) unsafe fn covering(
        table: Oid,
        conditions: &[Condition],
        types: Vec<Oid>,
        period: &CStr,
    ) -> Self {
        let whole = format!(
            " FOR KEY SHARE OF x) p HAVING ${} OPERATOR(pg_catalog.<@) pg_catalog.range_agg(p.r)",
            types.len()
        );
        let select = [b"SELECT 1 FROM (SELECT x.", period.to_bytes(), b" AS r"].concat();
        Self::of_parts(&select, table, conditions, whole, types)
    }

    /// These columns of all rows that are found.
    ///
    /// # Safety
    /// Inside a transaction.
    pub(super) unsafe fn listing(
        table: Oid,
        columns: &[CString],
        conditions: &[Condition],
        types: Vec<Oid>,
    ) -> Self {
        let columns: Vec<&[u8]> = columns.iter().map(|column| column.to_bytes()).collect();
        let select = [&b"SELECT x."[..], &columns.join(&b", x."[..])].concat();
        Self::of_parts(&select, table, conditions, " FOR SHARE OF x".to_owned(), types)
    }

    /// Whether users' functions may take part in it.
    fn may_call(&self) -> bool {
        let compared =
            self.conditions.iter().flat_map(|one| [one.left.typid, one.operator, one.right.typid]);
        match compared.chain(self.types.iter().copied()).all(types::is_built_in) {
            true => target::may_call_beside_keys(self.table),
            false => target::may_call(self.table),
        }
    }

    fn of_parts(
        select: &[u8],
        table: Oid,
        conditions: &[Condition],
        tail: String,
        types: Vec<Oid>,
    ) -> Self {
        let from: &[u8] = match relkind(table) {
            pg_sys::RELKIND_PARTITIONED_TABLE => b" FROM ",
            _ => b" FROM ONLY ",
        };
        let head = [select, from, &qualified_name(table), b" x"].concat();
        let schemas = conditions.iter().flat_map(Condition::schemas).collect();
        Self { head, tail, conditions: conditions.to_vec(), schemas, types, table, may_scan: false }
    }

    /// Keeps the names of these schemas: the owner of one could put operators of his own under it.
    pub(super) fn lock_schemas(&self) {
        for schema in &self.schemas {
            let mode = pg_sys::AccessShareLock.cast_signed();
            // SAFETY: a lock of this transaction.
            unsafe { pg_sys::LockDatabaseObject(pg_sys::NamespaceRelationId, *schema, 0, mode) };
        }
    }

    fn text(&self) -> CString {
        let mut text = self.head.clone();
        for (i, condition) in self.conditions.iter().enumerate() {
            text.extend_from_slice(if i == 0 { b" WHERE " } else { b" AND " });
            text.extend_from_slice(&condition.text());
        }
        text.extend_from_slice(self.tail.as_bytes());
        CString::new(text).expect("names have no zero byte")
    }
}

impl Condition {
    /// Of its operator, the types that this takes, and its collation.
    fn schemas(&self) -> Vec<Oid> {
        let (mut left, mut right) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        // SAFETY: a cache look-up, with pointers to our variables.
        unsafe { pg_sys::op_input_types(self.operator, &raw mut left, &raw mut right) };
        let named = [
            (pg_sys::OperatorRelationId, self.operator),
            (pg_sys::TypeRelationId, left),
            (pg_sys::TypeRelationId, right),
            (pg_sys::CollationRelationId, self.collation.unwrap_or_default()),
        ];
        let schema = |(class, object)| {
            let address =
                pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
            // SAFETY: a cache look-up of what a key needs.
            unsafe { pg_sys::get_object_namespace(&raw const address) }
        };
        named
            .into_iter()
            .filter(|(_, object)| object.to_u32() >= pg_sys::FirstNormalObjectId)
            .map(schema)
            .collect()
    }

    fn text(&self) -> Vec<u8> {
        // SAFETY: PostgreSQL appends to the buffer, which it has made.
        unsafe {
            let buffer = pg_sys::makeStringInfo();
            let (left, right) = (&self.left, &self.right);
            pg_sys::generate_operator_clause(
                buffer,
                left.text.as_ptr(),
                left.typid,
                self.operator,
                right.text.as_ptr(),
                right.typid,
            );
            let mut text = CStr::from_ptr((*buffer).data).to_bytes().to_vec();
            pg_sys::pfree((*buffer).data.cast());
            pg_sys::pfree(buffer.cast());
            if let Some(collation) = self.collation {
                text.extend_from_slice(b" COLLATE ");
                text.extend_from_slice(CStr::from_ptr(collation_name(collation)).to_bytes());
            }
            text
        }
    }
}

/// The kind of a relation.
pub(super) fn relkind(relid: Oid) -> u8 {
    // SAFETY: a catalog lookup.
    unsafe { pg_sys::get_rel_relkind(relid) as u8 }
}

/// A table's qualified name, for people.
pub(super) fn table_name(relid: Oid) -> String {
    String::from_utf8_lossy_owned(qualified_name(relid))
}

/// # Safety
/// Inside a transaction.
unsafe fn collation_name(collation: Oid) -> *const core::ffi::c_char {
    // SAFETY: the catalog row is copied before it is released.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::COLLOID as i32;
        let none = pg_sys::Datum::from(0);
        let tuple = pg_sys::SearchSysCache(cache, pg_sys::Datum::from(collation), none, none, none);
        if tuple.is_null() {
            pgrx::error!("cache lookup failed for collation {}", collation.to_u32());
        }
        let row = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_collation>();
        let schema = pg_sys::get_namespace_name((*row).collnamespace);
        let name = pg_sys::quote_qualified_identifier(schema, (*row).collname.data.as_ptr());
        pg_sys::ReleaseSysCache(tuple);
        name
    }
}

impl Plans {
    /// Whether a row is found, after everybody who has it locked is finished.
    ///
    /// # Safety
    /// Inside a transaction; one value of its type for each parameter.
    pub(super) unsafe fn ask(&mut self, question: &Question, values: &[pg_sys::Datum]) -> bool {
        // SAFETY: the caller's promise.
        unsafe { self.execute(question, values, 1, || pg_sys::SPI_processed > 0) }
    }

    /// The rows that are found, likewise. Their values are in the current memory context.
    ///
    /// # Safety
    /// As [`Self::ask`]; no value is null.
    pub(super) unsafe fn list(
        &mut self,
        question: &Question,
        values: &[pg_sys::Datum],
    ) -> Vec<Vec<pg_sys::Datum>> {
        // SAFETY: the caller's promise; the rows are there until the connection to SPI is closed.
        unsafe {
            self.execute(question, values, 0, || {
                let (rows, desc) = ((*pg_sys::SPI_tuptable).vals, (*pg_sys::SPI_tuptable).tupdesc);
                let value = |row, (at, column): (usize, &pg_sys::FormData_pg_attribute)| {
                    let mut null = false;
                    let value = pg_sys::SPI_getbinval(row, desc, at as i32 + 1, &raw mut null);
                    pg_sys::SPI_datumTransfer(value, column.attbyval, i32::from(column.attlen))
                };
                let row = |i| {
                    let row = *rows.add(i);
                    attributes(desc).iter().enumerate().map(|column| value(row, column)).collect()
                };
                (0..pg_sys::SPI_processed as usize).map(row).collect()
            })
        }
    }

    /// Executes a question as the owner of its table and reads the answer, of so many rows; 0 are all.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn execute<R>(
        &mut self,
        question: &Question,
        values: &[pg_sys::Datum],
        rows: i64,
        read: impl FnOnce() -> R,
    ) -> R {
        // SAFETY: the caller's promise. A new snapshot is taken: what others have committed counts.
        let execute = || unsafe {
            if pg_sys::SPI_connect() != pg_sys::SPI_OK_CONNECT as i32 {
                failed("connect");
            }
            let plan = self.plan(question);
            if question.may_scan {
                search_budget::spend_on(plan);
            }
            let mut values = values.to_vec();
            let none = core::ptr::null_mut();
            let result = pg_sys::SPI_execute_snapshot(
                plan,
                values.as_mut_ptr(),
                core::ptr::null(),
                none,
                none,
                false,
                false,
                rows,
            );
            if result != pg_sys::SPI_OK_SELECT as i32 {
                failed("execute a check");
            }
            let answer = read();
            pg_sys::SPI_finish();
            answer
        };
        if function_rights::leaves_functions() && question.may_call() {
            function_rights::refuse_left();
        }
        question.lock_schemas();
        let _wanted = Wanted::in_table(question.table);
        let before =
            function_rights::adopt(question.table, crate::rows::function_timeout::Work::Search);
        let owner = User::of_owner(question.table).past_policies();
        let answer = sqlrun::without_constraint_exclusion(|| rights::acting_as(owner, execute));
        before.restore();
        answer
    }

    /// Forgets all plans.
    pub(super) fn forget(&mut self) {
        for (_, plan) in self.plans.drain() {
            // SAFETY: kept plans belong to the process until they are freed.
            unsafe { pg_sys::SPI_freeplan(plan.plan) };
        }
    }

    /// # Safety
    /// Connected to SPI.
    unsafe fn plan(&mut self, question: &Question) -> pg_sys::SPIPlanPtr {
        // SAFETY: kept plans belong to the process until they are freed here.
        unsafe {
            if let Some(plan) = self.plans.get(question) {
                if plan.path.as_c_str() == function_rights::current()
                    && pg_sys::SPI_plan_is_valid(plan.plan)
                {
                    return plan.plan;
                }
                pg_sys::SPI_freeplan(plan.plan);
                self.plans.remove(question);
            }
            if self.plans.len() >= PLANS_MAX {
                self.forget();
            }
            let (text, mut types) = (question.text(), question.types.clone());
            let plan = pg_sys::SPI_prepare(text.as_ptr(), types.len() as i32, types.as_mut_ptr());
            if plan.is_null() {
                failed("prepare a check");
            }
            if query_as_owner::names_another(plan, question.table) {
                error::raise(
                    PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                    "could not check a foreign key: a table was renamed meanwhile".to_owned(),
                    None,
                    "Retry the transaction.",
                );
            }
            if pg_sys::SPI_keepplan(plan) != 0 {
                failed("prepare a check");
            }
            query_as_owner::allow_access(plan);
            let path = function_rights::current().to_owned();
            self.plans.insert(question.clone(), Plan { plan, path });
            plan
        }
    }
}

fn failed(what: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_INTERNAL_ERROR;
    error::raise(code, format!("could not {what}"), None, "")
}
