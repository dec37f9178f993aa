//! `SET ... FROM CURRENT` in the definition of a role, a database or a function: the value of this
//! session, which other nodes do not have by themselves.

use super::context;
use crate::pg::parse::{bytes, elements, literal, tag};
use crate::pg::rights;
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};

/// What is the same for every statement from another node.
const FIXED: [&[u8]; 4] = [
    b"check_function_bodies",
    b"exit_on_error",
    b"session_replication_role",
    b"transaction_timeout",
];

/// What belongs to a transaction, with the values that it has where other nodes' statements are executed.
const OF_TRANSACTION: [(&[u8], &[u8]); 3] = [
    (b"transaction_isolation", b"read committed"),
    (b"transaction_read_only", b"off"),
    (b"transaction_deferrable", b"off"),
];

/// Adds the settings that a statement names so to those which it takes along.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn add(stmt: *mut pg_sys::Node, settings: &mut Vec<(Vec<u8>, Vec<u8>)>) {
    // SAFETY: as the caller promises.
    for name in unsafe { named(stmt) } {
        // SAFETY: a zero-terminated name; the copied result is valid until the next call.
        let value = unsafe { bytes(pg_sys::GetConfigOption(name, true, true)) };
        // SAFETY: as above.
        let name = unsafe { bytes(name) };
        refuse_former_name(&name, &value);
        let of_transaction = OF_TRANSACTION.iter().find(|(of, _)| name.eq_ignore_ascii_case(of));
        if of_transaction.is_some_and(|(_, theirs)| value == *theirs) {
            continue;
        }
        if of_transaction.is_some() || FIXED.iter().any(|fixed| name.eq_ignore_ascii_case(fixed)) {
            let name = String::from_utf8_lossy_owned(name);
            report::error(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                format!("cannot replicate SET {name} FROM CURRENT"),
                "The other nodes execute schema changes with values of their own.",
                &format!("Use SET {name} TO {}.", String::from_utf8_lossy(&literal(&value))),
            );
        }
        if !settings.iter().any(|(known, _)| known.eq_ignore_ascii_case(&name)) {
            settings.push((name, value));
        }
    }
}

/// The setting keeps its text when its role is renamed. Peers would act as whoever has that name now.
fn refuse_former_name(setting: &[u8], value: &[u8]) {
    let role = match &setting.to_ascii_lowercase()[..] {
        b"role" if value != b"none" => rights::outer_role(),
        // SAFETY: reads a variable of the session.
        b"session_authorization" => unsafe { pg_sys::GetSessionUserId() },
        _ => return,
    };
    context::lock_name(role);
    if crate::pg::catalog::role_name(role) != value {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!("cannot replicate SET {} FROM CURRENT", String::from_utf8_lossy(setting)),
            "The role was renamed after this session had taken it.",
            "Name the role.",
        );
    }
}

/// The settings whose value is to be the present one.
unsafe fn named(stmt: *mut pg_sys::Node) -> Vec<*const core::ffi::c_char> {
    // SAFETY: each arm reads the node as what its tag says.
    let clauses: Vec<*mut pg_sys::VariableSetStmt> = unsafe {
        match tag(stmt) {
            NodeTag::T_AlterRoleSetStmt => {
                vec![(*stmt.cast::<pg_sys::AlterRoleSetStmt>()).setstmt]
            }
            NodeTag::T_AlterDatabaseSetStmt => {
                vec![(*stmt.cast::<pg_sys::AlterDatabaseSetStmt>()).setstmt]
            }
            NodeTag::T_CreateFunctionStmt => {
                clauses((*stmt.cast::<pg_sys::CreateFunctionStmt>()).options)
            }
            NodeTag::T_AlterFunctionStmt => {
                clauses((*stmt.cast::<pg_sys::AlterFunctionStmt>()).actions)
            }
            _ => return Vec::new(),
        }
    };
    let current = pg_sys::VariableSetKind::VAR_SET_CURRENT;
    // SAFETY: SET clauses as the parser made them.
    clauses
        .into_iter()
        .filter(|clause| unsafe { (**clause).kind } == current)
        .map(|clause| unsafe { (*clause).name }.cast_const())
        .collect()
}

/// The SET clauses among the options of a function.
unsafe fn clauses(options: *mut pg_sys::List) -> Vec<*mut pg_sys::VariableSetStmt> {
    // SAFETY: options are DefElem nodes, a SET clause holds its statement.
    unsafe {
        elements::<pg_sys::DefElem>(options)
            .into_iter()
            .map(|option| (*option).arg)
            .filter(|value| tag(*value) == NodeTag::T_VariableSetStmt)
            .map(<*mut pg_sys::Node>::cast)
            .collect()
    }
}
