//! The retry without users' functions of a schema change that others have committed and that fails here.
//!
//! Whether rows agree with a constraint was found out on the origin, and the value of a new column comes from there. So
//! these functions answer NULL, with which every CHECK is content. Where their answers last, as in an index, that is out
//! of use on this node until somebody builds it anew.

use super::{
    applying, local_tables, skip_statement, table_rewrite, touched_relations, trusted_constraints,
};
use crate::pg::flag::Flag;
use crate::pg::parse::{bytes, c_text, elements, parse_one, quoted, tag};
use crate::pg::{catalog, parse, spi};
use crate::{report, rows};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use pgrx::pg_sys::{self, AlterTableType, ConstrType, NodeTag, Oid};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

/// Whether functions are silent.
static SILENT: AtomicBool = AtomicBool::new(false);
/// Whether the statement only defines an index.
static DEFINES: AtomicBool = AtomicBool::new(false);
/// The hook that ours replaces once it is needed. It stays: a library that is loaded meanwhile may follow it.
static mut PREVIOUS: pg_sys::fmgr_hook_type = None;
static HOOK: std::sync::Once = std::sync::Once::new();

thread_local! {
    /// See [`forbid_calls`].
    static NO_CALLS: Cell<bool> = const { Cell::new(false) };
    /// Columns of tables whose values must still come in this transaction.
    static EXPECTED: RefCell<Vec<(Oid, i16)>> = const { RefCell::new(Vec::new()) };
}

/// A column that is added with a default.
struct Column {
    name: Vec<u8>,
    not_null: bool,
    /// Children that have it already, and so get no value.
    merged: Vec<Oid>,
}

/// While this exists, functions of users answer nothing.
pub(super) struct Silence {
    table: Oid,
    columns: Vec<Column>,
    /// What is created comes behind this.
    since: usize,
}

impl Silence {
    /// Begins, if this is a second try and the statement can do without them.
    ///
    /// # Safety
    /// A fresh tree of the parser, which runs next.
    pub(super) unsafe fn begin(stmt: *mut pg_sys::Node) -> Option<Self> {
        // SAFETY: the caller's promise. Hooks are variables of this process, which has one thread.
        unsafe {
            if !skip_statement::is_second_try() || !needs_no_answers(stmt) {
                return None;
            }
            let (table, columns) = match tag(stmt) {
                NodeTag::T_AlterTableStmt => {
                    let alter = stmt.cast::<pg_sys::AlterTableStmt>();
                    let table = parse::look_up((*alter).relation);
                    if table != pg_sys::InvalidOid && !builds_no_index(alter) {
                        // They would be made anew with what functions do not answer. Not those of another role's
                        // child: the server refuses what would get there.
                        let own = local_tables::family(table)
                            .into_iter()
                            .filter(|one| crate::pg::rights::owns(*one));
                        own.for_each(rows::give_up_calling);
                    }
                    (table, new_columns(alter, table))
                }
                _ => (pg_sys::InvalidOid, Vec::new()),
            };
            HOOK.call_once(|| {
                PREVIOUS = pg_sys::fmgr_hook;
                pg_sys::fmgr_hook = Some(called);
            });
            DEFINES.store(tag(stmt) == NodeTag::T_IndexStmt, Relaxed);
            SILENT.store(true, Relaxed);
            Some(Self { table, columns, since: touched_relations::mark() })
        }
    }

    /// After the statement.
    pub(super) fn end(self) {
        if self.table != pg_sys::InvalidOid {
            let created = touched_relations::created_since(self.since).into_iter();
            created.filter(|index| rows::calls_functions(*index)).for_each(rows::give_up);
        }
        for column in &self.columns {
            if column.not_null {
                forbid_nulls(self.table, &column.name);
            }
            let family = local_tables::family(self.table).into_iter();
            for table in family.filter(|table| !column.merged.contains(table)) {
                // SAFETY: catalog look-ups of tables that the statement has locked.
                let (number, kind) = unsafe {
                    let number = pg_sys::get_attnum(table, c_text(&column.name).as_ptr());
                    (number, pg_sys::get_rel_relkind(table) as u8)
                };
                if local_tables::is_local(table) {
                    if column.not_null && !catalog::has_value(table, number) && has_rows(table) {
                        give_up();
                    }
                    warn_of_missing_values(table, &column.name);
                }
                let is_filled = kind == pg_sys::RELKIND_RELATION
                    && !table_rewrite::was_emptied(table)
                    && !local_tables::is_local(table);
                if is_filled && !catalog::has_value(table, number) {
                    EXPECTED.with_borrow_mut(|expected| expected.push((table, number)));
                }
            }
        }
    }
}

/// No other node has them.
fn warn_of_missing_values(table: Oid, column: &[u8]) {
    let [table, column] =
        [catalog::qualified_name(table), quoted(column)].map(String::from_utf8_lossy_owned);
    report::warning(
        format!("rows of local table {table} may lack their value of the new column {column}"),
        "A function has failed on this node, which has repeated the statement without functions.",
        &format!("Mend the function, and UPDATE {table} SET {column} = DEFAULT here."),
    );
}

impl Drop for Silence {
    fn drop(&mut self) {
        SILENT.store(false, Relaxed);
    }
}

/// The value of a new column has come.
pub(super) fn has_come(table: Oid, number: i16) {
    EXPECTED.with_borrow_mut(|expected| expected.retain(|one| *one != (table, number)));
}

/// A transaction begins.
pub(super) fn forget() {
    EXPECTED.take();
}

/// At the end of a transaction: an ERROR if it lacks something that functions would have said.
pub(crate) fn check_complete() {
    if !EXPECTED.take().is_empty() {
        pgrx::error!(
            "the value of a new column has not come, and the function that computes it fails here"
        );
    }
}

/// Whether nothing lasts that is made of functions' answers.
///
/// # Safety
/// A tree of the parser.
unsafe fn needs_no_answers(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterDomainStmt
            | NodeTag::T_CreateDomainStmt
            | NodeTag::T_ViewStmt
            | NodeTag::T_CreateFunctionStmt
            | NodeTag::T_CreatePolicyStmt
            | NodeTag::T_RuleStmt => true,
            NodeTag::T_IndexStmt => {
                skip_statement::does_without() && may_build_with_functions(stmt)
            }
            // Limits of partitions travel as values.
            NodeTag::T_CreateStmt => (*stmt.cast::<pg_sys::CreateStmt>()).partspec.is_null(),
            // The last step of an index that was built beside those who write.
            NodeTag::T_ReindexStmt => skip_statement::does_without(),
            NodeTag::T_AlterTableStmt => {
                skip_statement::does_without() || builds_no_index(stmt.cast())
            }
            _ => false,
        }
    }
}

/// Whether no index is made, or made anew with rows in it.
///
/// # Safety
/// A tree of the parser.
unsafe fn builds_no_index(alter: *const pg_sys::AlterTableStmt) -> bool {
    // SAFETY: the caller's promise: each kind of command comes with its own node.
    unsafe {
        let commands = elements::<pg_sys::AlterTableCmd>((*alter).cmds);
        commands.into_iter().all(|command| match (*command).subtype {
            AlterTableType::AT_ColumnDefault | AlterTableType::AT_ValidateConstraint => true,
            AlterTableType::AT_AddConstraint => !has_index((*command).def.cast()),
            AlterTableType::AT_AddColumn => {
                !constraints(command).into_iter().any(|one| has_index(one))
            }
            _ => false,
        })
    }
}

/// Whether a statement looks at no rows, however large the tables are.
///
/// # Safety
/// A tree of the parser.
pub(super) unsafe fn reads_no_table(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateDomainStmt
            | NodeTag::T_ViewStmt
            | NodeTag::T_CreateFunctionStmt
            | NodeTag::T_CreatePolicyStmt
            | NodeTag::T_RuleStmt => true,
            // The default partition may have rows of a new one.
            NodeTag::T_CreateStmt => (*stmt.cast::<pg_sys::CreateStmt>()).partbound.is_null(),
            NodeTag::T_AlterTableStmt => {
                let alter = stmt.cast::<pg_sys::AlterTableStmt>();
                let commands = elements::<pg_sys::AlterTableCmd>((*alter).cmds);
                commands
                    .into_iter()
                    .all(|command| (*command).subtype == AlterTableType::AT_ColumnDefault)
            }
            _ => false,
        }
    }
}

/// Whether a statement may build indexes for which functions of users are called.
///
/// # Safety
/// A tree of the parser.
pub(super) unsafe fn may_build_with_functions(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says; the parser names a method for every index.
    unsafe {
        match tag(stmt) {
            NodeTag::T_IndexStmt => {
                let index = stmt.cast::<pg_sys::IndexStmt>();
                let columns = elements::<pg_sys::IndexElem>((*index).indexParams);
                !(*index).whereClause.is_null()
                    || ![&b"btree"[..], b"hash"].contains(&&bytes((*index).accessMethod)[..])
                    || columns.into_iter().any(|column| !(*column).expr.is_null())
            }
            NodeTag::T_ReindexStmt | NodeTag::T_AlterTableStmt | NodeTag::T_CreateStmt => true,
            _ => false,
        }
    }
}

/// The constraints that come with a new column.
///
/// # Safety
/// An ADD COLUMN of the parser.
unsafe fn constraints(command: *const pg_sys::AlterTableCmd) -> Vec<*mut pg_sys::Constraint> {
    // SAFETY: the caller's promise.
    unsafe { elements((*(*command).def.cast::<pg_sys::ColumnDef>()).constraints) }
}

/// # Safety
/// A constraint of the parser.
unsafe fn has_index(constraint: *const pg_sys::Constraint) -> bool {
    use ConstrType::{CONSTR_EXCLUSION, CONSTR_PRIMARY, CONSTR_UNIQUE};
    // SAFETY: the caller's promise.
    [CONSTR_EXCLUSION, CONSTR_PRIMARY, CONSTR_UNIQUE].contains(unsafe { &(*constraint).contype })
}

/// New columns with a default. They may be empty until their values come, and must not be afterwards.
///
/// # Safety
/// A tree of the parser.
unsafe fn new_columns(alter: *mut pg_sys::AlterTableStmt, table: Oid) -> Vec<Column> {
    let (mut columns, mut added) = (Vec::new(), BTreeSet::new());
    if table == pg_sys::InvalidOid {
        return columns;
    }
    // SAFETY: the caller's promise; constraints are changed before the server reads them.
    unsafe {
        let commands = elements::<pg_sys::AlterTableCmd>((*alter).cmds);
        for &command in &commands {
            if (*command).subtype != AlterTableType::AT_AddColumn {
                continue;
            }
            let name = bytes((*(*command).def.cast::<pg_sys::ColumnDef>()).colname);
            let drops = |one: &*mut pg_sys::AlterTableCmd| {
                (**one).subtype == AlterTableType::AT_DropColumn && bytes((**one).name) == name
            };
            let has_it = |table: &Oid| {
                pg_sys::get_attnum(*table, c_text(&name).as_ptr()) != 0
                    && !commands.iter().any(drops)
            };
            // IF NOT EXISTS leaves it as it is.
            let stays = has_it(&table) || !added.insert(name.clone());
            if stays || !gets_value(command) {
                continue;
            }
            let merged = local_tables::family(table).into_iter().filter(has_it).collect();
            let mut not_null = false;
            for one in constraints(command)
                .into_iter()
                .filter(|one| (**one).contype == ConstrType::CONSTR_NOTNULL)
            {
                (*one).contype = ConstrType::CONSTR_NULL;
                not_null = true;
            }
            columns.push(Column { name, not_null, merged });
        }
    }
    columns
}

/// Whether a new column has a default, its own or that of its type, that is more than the word NULL.
///
/// # Safety
/// An ADD COLUMN of the parser.
unsafe fn gets_value(command: *const pg_sys::AlterTableCmd) -> bool {
    // SAFETY: the caller's promise; the expression is read as what its tag says. A type that is missing, as `serial`, is 0.
    unsafe {
        for one in constraints(command) {
            let value = (*one).raw_expr;
            match (*one).contype {
                ConstrType::CONSTR_DEFAULT => {
                    return tag(value) != NodeTag::T_A_Const
                        || !(*value.cast::<pg_sys::A_Const>()).isnull;
                }
                ConstrType::CONSTR_GENERATED => return false,
                _ => {}
            }
        }
        let name = (*(*command).def.cast::<pg_sys::ColumnDef>()).typeName;
        let of = pg_sys::LookupTypeNameOid(core::ptr::null_mut(), name, true);
        of.to_u32() >= pg_sys::FirstNormalObjectId && !pg_sys::get_typdefault(of).is_null()
    }
}

/// NOT NULL without a look at the rows: a constraint says that there is none.
fn forbid_nulls(table: Oid, column: &[u8]) {
    let (table, column) = (catalog::qualified_name(table), quoted(column));
    let alter = |what: &[&[u8]]| [b"ALTER TABLE ", &table[..], &what.concat()].concat();
    // No owner is to have taken it.
    let name = format!("mtm_not_null_{:x}", RandomState::new().hash_one(())).into_bytes();
    for text in [
        alter(&[b" ADD CONSTRAINT ", &name, b" CHECK (", &column, b" IS NOT NULL)"]),
        alter(&[b" ALTER ", &column, b" SET NOT NULL"]),
        alter(&[b" DROP CONSTRAINT ", &name]),
    ] {
        let text = c_text(&text);
        // SAFETY: inside the transaction; a fresh tree and its text.
        unsafe {
            let raw = parse_one(&text).expect("one statement");
            trusted_constraints::constraints((*raw).stmt.cast());
            applying::run(raw, &text);
        }
    }
}

/// Who has written a function, as far as its language says it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Nobody who is only a user.
    Server,
    /// A user, in SQL. The server may put it into expressions.
    Sql { immutable: bool },
    /// A user, in another language.
    Other,
}

/// What kind of function this is.
pub(super) fn kind(function: Oid) -> Kind {
    let key = pg_sys::Datum::from(function);
    // SAFETY: a cache look-up, released here; a row of pg_proc has this layout.
    unsafe {
        let row = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, key);
        if row.is_null() {
            return Kind::Server;
        }
        let form = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        let kind = match (*form).prolang.to_u32() {
            // `internal` and `c`
            12 | 13 => Kind::Server,
            14 => {
                Kind::Sql { immutable: (*form).provolatile as u8 == pg_sys::PROVOLATILE_IMMUTABLE }
            }
            _ => Kind::Other,
        };
        pg_sys::ReleaseSysCache(row);
        kind
    }
}

/// Whether a query that begins now is to find no rows: policies and views need their functions to hide some.
pub(super) fn reads_nothing() -> bool {
    SILENT.load(Relaxed) && !spi::is_running()
}

/// While the result exists, a user's function is an ERROR. For a try in which they cannot be silent and domains check
/// nothing: other roles rely on those checks.
pub(super) fn forbid_calls() -> Flag {
    Flag::set(&NO_CALLS, true)
}

/// The server prepares a call.
pub(super) fn check_call(function: Oid) {
    let is_users =
        || function.to_u32() >= pg_sys::FirstNormalObjectId && kind(function) != Kind::Server;
    if NO_CALLS.get() && is_users() {
        give_up();
    }
}

/// A relation was created, perhaps to rewrite a table. Rows that no other node has would lose their values, or get
/// unchecked ones.
pub(super) fn check_rewrite(relation: Oid) {
    let Some(home) = SILENT.load(Relaxed).then(|| table_rewrite::home(relation)).flatten() else {
        return;
    };
    let table = home.of;
    // SAFETY: the statement has locked it.
    let has_own_rows = unsafe {
        let open = pg_sys::table_open(table, pg_sys::AccessExclusiveLock.cast_signed());
        let is_unlogged = (*(*open).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
        let pages = pg_sys::RelationGetNumberOfBlocksInFork(open, pg_sys::ForkNumber::MAIN_FORKNUM);
        pg_sys::table_close(open, pg_sys::NoLock.cast_signed());
        pages > 0 && (is_unlogged && !home.permanent || local_tables::is_local(table))
    };
    if has_own_rows {
        give_up();
    }
}

/// After a statement that has added these columns. In a local table no value comes from the origin in place of one that has
/// not passed its domains.
pub(super) fn check_new_columns(mut columns: impl Iterator<Item = (Oid, i16)>) {
    // SAFETY: look-ups in tables that the statement has locked.
    let is_unchecked = |(table, number)| unsafe {
        let is_domain = |of: &Oid| pg_sys::get_typtype(*of) as u8 == pg_sys::TYPTYPE_DOMAIN;
        local_tables::is_local(table)
            && has_rows(table)
            && catalog::has_value(table, number)
            && rows::types_within(pg_sys::get_atttype(table, number)).iter().any(is_domain)
    };
    if SILENT.load(Relaxed) && columns.any(is_unchecked) {
        give_up();
    }
}

/// Of a relation that the statement has locked.
fn has_rows(table: Oid) -> bool {
    // SAFETY: no row is read; the snapshot is a constant of the server.
    unsafe {
        pg_sys::get_rel_relkind(table) as u8 == pg_sys::RELKIND_RELATION
            && catalog::scan(table, None, [], &raw mut pg_sys::SnapshotSelfData, |_| true)
    }
}

/// The node stays out, and begins anew with an ordinary try.
fn give_up() -> ! {
    report::error(
        pgrx::PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "a schema change fails on this node, and cannot do without its functions and checks",
        "They are needed for a partition key, or for the rows of a local or unlogged table.",
        "",
    )
}

/// Whether a function is not to be called now: one in a language that users write in.
pub(super) fn is_silent(function: Oid) -> bool {
    SILENT.load(Relaxed)
        && match kind(function) {
            Kind::Server => false,
            // Only its immutable ones does the server call for a definition. Of the others it must see what they do.
            Kind::Sql { immutable } => immutable || !DEFINES.load(Relaxed),
            Kind::Other => true,
        }
}

/// The server is about to call a function.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn called(
    event: pg_sys::FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    argument: *mut pg_sys::Datum,
) {
    // SAFETY: the server's arguments: it calls what stands there when this returns.
    unsafe {
        if event == pg_sys::FmgrHookEventType::FHET_START && is_silent((*function).fn_oid) {
            (*function).fn_addr = Some(answer_nothing);
        }
        if let Some(previous) = PREVIOUS {
            crate::ffi::pg_guard_ffi_boundary(|| previous(event, function, argument));
        }
    }
}

unsafe extern "C-unwind" fn answer_nothing(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the server's argument.
    unsafe { (*call).isnull = true };
    pg_sys::Datum::from(0)
}
