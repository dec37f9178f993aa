//! Tablespaces belong to one server. A peer's statement that names one uses it where it exists and
//! the role may use it, and the database's own everywhere else.

use crate::pg::compat;
use crate::pg::parse::{c_text, elements, only_alters, tag};
use pgrx::pg_sys::{self, AlterTableType, NodeTag};
use std::ffi::{CStr, c_char};

/// Takes out of a peer's statement what this node cannot do. Tells whether anything is left.
///
/// # Safety
/// `stmt` is a fresh tree of the parser.
pub(super) unsafe fn adapt(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateStmt => {
                let stmt = stmt.cast::<pg_sys::CreateStmt>();
                forget_unusable(&mut (*stmt).tablespacename);
                // The database's own, which a partitioned table may not name: another's on the origin.
                if !(*stmt).partspec.is_null() && is_own((*stmt).tablespacename) {
                    (*stmt).tablespacename = core::ptr::null_mut();
                }
                for element in elements::<pg_sys::Node>((*stmt).tableElts) {
                    adapt_element(element);
                }
            }
            NodeTag::T_CreateTableAsStmt => {
                let into = (*stmt.cast::<pg_sys::CreateTableAsStmt>()).into;
                forget_unusable(&mut (*into).tableSpaceName);
            }
            NodeTag::T_IndexStmt => {
                forget_unusable(&mut (*stmt.cast::<pg_sys::IndexStmt>()).tableSpace);
            }
            NodeTag::T_CreateSchemaStmt => {
                for part in elements((*stmt.cast::<pg_sys::CreateSchemaStmt>()).schemaElts) {
                    adapt(part);
                }
            }
            NodeTag::T_AlterTableStmt => return adapt_commands(stmt.cast()),
            NodeTag::T_AlterTableMoveAllStmt => {
                let stmt = stmt.cast::<pg_sys::AlterTableMoveAllStmt>();
                return is_usable((*stmt).orig_tablespacename)
                    && is_usable((*stmt).new_tablespacename);
            }
            _ => {}
        }
        true
    }
}

/// Whether a statement does nothing but move things to another tablespace, which a peer may not have.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn only_moves(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterTableStmt => only_alters(stmt, AlterTableType::AT_SetTableSpace),
            NodeTag::T_AlterTableMoveAllStmt => true,
            _ => false,
        }
    }
}

/// The value of `default_tablespace` for a peer's statement. The database's own is meant by none as
/// well, with which a statement is not refused that named another tablespace on its origin.
pub(super) fn default_or_none(name: &[u8], role: pg_sys::Oid) -> &[u8] {
    let text = c_text(name);
    // SAFETY: a C string.
    let counts = unsafe { is_usable_for(text.as_ptr(), role) && !is_own(text.as_ptr()) };
    if counts { name } else { b"" }
}

/// A column with its constraints, or a constraint: its index may be placed.
unsafe fn adapt_element(element: *mut pg_sys::Node) {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(element) {
            NodeTag::T_Constraint => {
                forget_unusable(&mut (*element.cast::<pg_sys::Constraint>()).indexspace);
            }
            NodeTag::T_ColumnDef => {
                let constraints = (*element.cast::<pg_sys::ColumnDef>()).constraints;
                for constraint in elements::<pg_sys::Node>(constraints) {
                    adapt_element(constraint);
                }
            }
            _ => {}
        }
    }
}

unsafe fn adapt_commands(stmt: *mut pg_sys::AlterTableStmt) -> bool {
    // SAFETY: a valid statement, whose subcommands are AlterTableCmd nodes.
    unsafe {
        let mut left = core::ptr::null_mut();
        for command in elements::<pg_sys::AlterTableCmd>((*stmt).cmds) {
            let moves = (*command).subtype == AlterTableType::AT_SetTableSpace;
            if moves && !is_usable((*command).name) {
                continue;
            }
            adapt_element((*command).def);
            left = pg_sys::lappend(left, command.cast());
        }
        (*stmt).cmds = left;
        !left.is_null()
    }
}

unsafe fn forget_unusable(name: &mut *mut c_char) {
    // SAFETY: NULL or a C string.
    if !name.is_null() && !unsafe { is_usable(*name) } {
        *name = core::ptr::null_mut();
    }
}

unsafe fn is_usable(name: *const c_char) -> bool {
    // SAFETY: the caller's promise; reads a variable of the session.
    unsafe { is_usable_for(name, pg_sys::GetUserId()) }
}

/// Whether it is the tablespace of this database.
unsafe fn is_own(name: *const c_char) -> bool {
    // SAFETY: NULL or a C string; a catalog look-up.
    unsafe {
        !name.is_null() && pg_sys::get_tablespace_oid(name, true) == pg_sys::MyDatabaseTableSpace
    }
}

/// Whether there is such a tablespace here and the role may create something in it.
unsafe fn is_usable_for(name: *const c_char, role: pg_sys::Oid) -> bool {
    // SAFETY: the caller's promise; catalog look-ups.
    unsafe {
        if CStr::from_ptr(name).is_empty() {
            return true;
        }
        let found = pg_sys::get_tablespace_oid(name, true);
        // Nobody's tables can be in the one of shared catalogs; on the origin it did not count.
        found != pg_sys::InvalidOid
            && found != pg_sys::GLOBALTABLESPACE_OID
            && (found == pg_sys::MyDatabaseTableSpace
                || compat::may_create_in_tablespace(found, role))
    }
}
