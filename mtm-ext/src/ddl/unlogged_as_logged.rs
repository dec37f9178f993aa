//! With `multimaster.unlogged_as_logged` a statement that says UNLOGGED is executed as if it did not, so all nodes have the
//! rows of its table. The text travels as it was written, with the setting: an extension's script has none that travels.

use super::{applying, session};
use crate::guc::UNLOGGED_AS_LOGGED;
use crate::pg::catalog;
use crate::pg::parse::{bytes, elements, is_explain_analyze, look_up, tag};
use crate::pg::session::writes;
use crate::report;
use core::cell::Cell;
use core::ffi::c_char;
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, AlterTableType, NodeTag, ObjectType};

const SETTING: &[u8] = b"multimaster.unlogged_as_logged";

thread_local! {
    /// The value that the last statement has taken along to other nodes, or brought from one.
    static AGREED: Cell<bool> = const { Cell::new(false) };
}

/// Within what each node executes by itself the setting does not count: RESET leads to another value on each.
fn is_on() -> bool {
    match applying::running() || session::everywhere() || session::within_extension() {
        true => AGREED.get(),
        false => UNLOGGED_AS_LOGGED.get(),
    }
}

/// For the settings of a statement that is about to run.
pub(super) fn take_along() -> Option<(Vec<u8>, Vec<u8>)> {
    AGREED.set(is_on());
    (AGREED.get() && writes(Protocol::THIRD)).then(|| (SETTING.to_vec(), b"on".to_vec()))
}

/// Before another node's statement with these settings.
pub(super) fn take_over(settings: &[(Vec<u8>, Vec<u8>)]) {
    AGREED.set(settings.iter().any(|(name, _)| name == SETTING));
}

/// The statement that is to be executed in the place of this one, which may be a cached plan. A `part` of one stays as
/// the whole has made it: an event trigger may have changed the setting since.
///
/// # Safety
/// `pstmt` is what the server handed to the utility hook.
pub(super) unsafe fn statement(
    pstmt: *mut pg_sys::PlannedStmt,
    part: bool,
) -> *mut pg_sys::PlannedStmt {
    let is_of_all = || applying::running() || session::replicates() || session::everywhere();
    // SAFETY: the caller's promise; the copy is ours to change.
    unsafe {
        if part || !is_on() || words((*pstmt).utilityStmt).is_empty() || !is_of_all() {
            return pstmt;
        }
        if !applying::running() && !writes(Protocol::THIRD) {
            refuse();
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        adapt((*copy).utilityStmt);
        copy
    }
}

/// The same in place.
///
/// # Safety
/// A utility statement that is the caller's to change.
pub(super) unsafe fn adapt(stmt: *mut pg_sys::Node) {
    if !is_on() {
        return;
    }
    // SAFETY: the caller's promise; each word lies within the statement.
    unsafe {
        for word in words(stmt) {
            match word {
                Word::Create(name) => {
                    (*name).relpersistence = pg_sys::RELPERSISTENCE_PERMANENT as c_char;
                }
                Word::Set(command) => (*command).subtype = AlterTableType::AT_SetLogged,
                Word::Option(option) => (*option).defname = pg_sys::pstrdup(c"logged".as_ptr()),
            }
        }
    }
}

/// Where a statement says UNLOGGED.
enum Word {
    Create(*mut pg_sys::RangeVar),
    Set(*mut pg_sys::AlterTableCmd),
    /// Of an identity column.
    Option(*mut pg_sys::DefElem),
}

/// Not of views, for which the server refuses it.
///
/// # Safety
/// Null, or a utility statement or a part of one.
unsafe fn words(node: *mut pg_sys::Node) -> Vec<Word> {
    // SAFETY: each arm reads the node as what its tag says. What EXPLAIN has is analysed.
    unsafe {
        let within = |list| elements(list).into_iter().flat_map(|one| words(one));
        let created = |name: *mut pg_sys::RangeVar| {
            let is_unlogged = (*name).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
            is_unlogged.then_some(Word::Create(name)).into_iter()
        };
        match tag(node) {
            NodeTag::T_CreateSchemaStmt => {
                within((*node.cast::<pg_sys::CreateSchemaStmt>()).schemaElts).collect()
            }
            NodeTag::T_CreateStmt => {
                let create = &*node.cast::<pg_sys::CreateStmt>();
                created(create.relation).chain(within(create.tableElts)).collect()
            }
            NodeTag::T_CreateSeqStmt => {
                created((*node.cast::<pg_sys::CreateSeqStmt>()).sequence).collect()
            }
            NodeTag::T_CreateTableAsStmt => match &*node.cast::<pg_sys::CreateTableAsStmt>() {
                create if create.objtype == ObjectType::OBJECT_TABLE => {
                    created((*create.into).rel).collect()
                }
                _ => Vec::new(),
            },
            NodeTag::T_ExplainStmt if is_explain_analyze(node) => {
                let query = (*node.cast::<pg_sys::ExplainStmt>()).query.cast::<pg_sys::Query>();
                words((*query).utilityStmt)
            }
            NodeTag::T_AlterTableStmt => {
                let alter = &*node.cast::<pg_sys::AlterTableStmt>();
                let of_command = |one: *mut pg_sys::AlterTableCmd| match (*one).subtype {
                    AlterTableType::AT_SetUnLogged if is_logged(look_up(alter.relation)) => {
                        vec![Word::Set(one)]
                    }
                    AlterTableType::AT_AddColumn | AlterTableType::AT_AddIdentity => {
                        words((*one).def)
                    }
                    _ => Vec::new(),
                };
                elements(alter.cmds).into_iter().flat_map(of_command).collect()
            }
            NodeTag::T_ColumnDef => {
                within((*node.cast::<pg_sys::ColumnDef>()).constraints).collect()
            }
            NodeTag::T_Constraint => match &*node.cast::<pg_sys::Constraint>() {
                identity if identity.contype == pg_sys::ConstrType::CONSTR_IDENTITY => {
                    let options = elements::<pg_sys::DefElem>(identity.options).into_iter();
                    options
                        .filter(|one| bytes((**one).defname) == b"unlogged")
                        .map(Word::Option)
                        .collect()
                }
                _ => Vec::new(),
            },
            _ => Vec::new(),
        }
    }
}

/// One that is unlogged stays so. Should that change before the statement has its lock, the nodes' comparison refuses it.
fn is_logged(relation: pg_sys::Oid) -> bool {
    catalog::persistence(relation) == Some(pg_sys::RELPERSISTENCE_PERMANENT)
}

fn refuse() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot take UNLOGGED as LOGGED while a node runs an older release",
        "That node does not know \"multimaster.unlogged_as_logged\".",
        "Install the new release on all nodes first, or leave out UNLOGGED.",
    )
}
