//! `table.column%TYPE` of a temporary table: peers, which do not have that table, get the name of the type. The server
//! keeps no more than that either.

use super::temporary;
use crate::pg::parse::{Quiet, bytes, c_text, elements, parse_one, tag};
use crate::pg::rights;
use crate::report;
use mtm_node::sql::behind_column_type;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, ObjectType};
use std::collections::BTreeMap;

/// A statement's text with these names; `None` if it can stay. Inside a transaction.
pub(super) fn replaced(text: &[u8]) -> Option<Vec<u8>> {
    if !text.contains(&b'%') {
        return None;
    }
    // Read anew: places in the server's tree count from the beginning of all that the client has sent.
    let (whole, mut found) = (c_text(text), BTreeMap::new());
    // SAFETY: the text outlives the tree, which is the parser's.
    unsafe { collect((*parse_one(&whole)?).stmt, &mut found) };
    let mut new = text.to_vec();
    // Later places first: those before them stay where they are.
    for (start, name) in found.into_iter().rev() {
        let start = usize::try_from(start).ok()?;
        // A word may stand right before a quoted name.
        new.splice(start..behind_column_type(text, start)?, [b" ", &name[..], b" "].concat());
    }
    Some(new)
}

/// Notes the places and names of such types, wherever the grammar has arguments or results of functions.
///
/// # Safety
/// Null or a node of the parser.
unsafe fn collect(node: *mut pg_sys::Node, found: &mut BTreeMap<i32, Vec<u8>>) {
    macro_rules! parts {
        ($kind:ident: $($field:ident),+) => { vec![$((*node.cast::<pg_sys::$kind>()).$field.cast()),+] };
    }
    // SAFETY: each arm reads the node as what its tag says; these fields are null or nodes, and so is all in their lists.
    unsafe {
        let parts: Vec<*mut pg_sys::Node> = match tag(node) {
            NodeTag::T_TypeName => {
                let of = &*node.cast::<pg_sys::TypeName>();
                return found.extend(resolved(of).map(|name| (of.location, name)));
            }
            NodeTag::T_List => elements(node.cast()),
            NodeTag::T_FunctionParameter => parts!(FunctionParameter: argType),
            NodeTag::T_ObjectWithArgs => parts!(ObjectWithArgs: objfuncargs),
            NodeTag::T_CreateFunctionStmt => {
                let create = &*node.cast::<pg_sys::CreateFunctionStmt>();
                let last = elements::<pg_sys::FunctionParameter>(create.parameters).pop();
                // The result of RETURNS TABLE is a copy of its only column, with the place of the keyword.
                match last.map(|last| (*last).mode) {
                    Some(pg_sys::FunctionParameterMode::FUNC_PARAM_TABLE) => {
                        parts!(CreateFunctionStmt: parameters)
                    }
                    _ => parts!(CreateFunctionStmt: parameters, returnType),
                }
            }
            NodeTag::T_AlterExtensionContentsStmt => parts!(AlterExtensionContentsStmt: object),
            NodeTag::T_AlterFunctionStmt => parts!(AlterFunctionStmt: func),
            NodeTag::T_AlterObjectDependsStmt => parts!(AlterObjectDependsStmt: object),
            NodeTag::T_AlterObjectSchemaStmt => parts!(AlterObjectSchemaStmt: object),
            NodeTag::T_AlterOpFamilyStmt => parts!(AlterOpFamilyStmt: items),
            NodeTag::T_AlterOwnerStmt => parts!(AlterOwnerStmt: object),
            NodeTag::T_CommentStmt => parts!(CommentStmt: object),
            NodeTag::T_CreateCastStmt => parts!(CreateCastStmt: func),
            NodeTag::T_CreateOpClassItem => parts!(CreateOpClassItem: name),
            NodeTag::T_CreateOpClassStmt => parts!(CreateOpClassStmt: items),
            NodeTag::T_CreateRangeStmt => {
                options((*node.cast::<pg_sys::CreateRangeStmt>()).params, &["subtype"])
            }
            NodeTag::T_CreateSchemaStmt => parts!(CreateSchemaStmt: schemaElts),
            NodeTag::T_CreateTransformStmt => parts!(CreateTransformStmt: fromsql, tosql),
            NodeTag::T_DefineStmt => {
                let define = &*node.cast::<pg_sys::DefineStmt>();
                let types: &[&str] = match define.kind {
                    ObjectType::OBJECT_AGGREGATE => &["basetype", "stype", "stype1", "mstype"],
                    ObjectType::OBJECT_OPERATOR => &["leftarg", "rightarg"],
                    ObjectType::OBJECT_TYPE => &["like", "element"],
                    _ => &[],
                };
                [parts!(DefineStmt: args), options(define.definition, types)].concat()
            }
            NodeTag::T_DropStmt => parts!(DropStmt: objects),
            NodeTag::T_GrantStmt => parts!(GrantStmt: objects),
            NodeTag::T_RenameStmt => parts!(RenameStmt: object),
            NodeTag::T_SecLabelStmt => parts!(SecLabelStmt: object),
            _ => return,
        };
        parts.into_iter().for_each(|part| collect(part, found));
    }
}

/// The values of these options. The grammar takes a type for any option, but others mean its spelling.
///
/// # Safety
/// A list of the parser's options.
unsafe fn options(list: *mut pg_sys::List, names: &[&str]) -> Vec<*mut pg_sys::Node> {
    // SAFETY: the caller's promise; each has a name.
    unsafe {
        let all = elements::<pg_sys::DefElem>(list).into_iter();
        all.filter(|one| names.iter().any(|name| name.as_bytes() == bytes((**one).defname)))
            .map(|one| (*one).arg)
            .collect()
    }
}

/// The name of the type, if it is given by a column of a temporary table. An ERROR if peers could not look it up.
///
/// # Safety
/// A node of the parser.
unsafe fn resolved(of: &pg_sys::TypeName) -> Option<Vec<u8>> {
    // SAFETY: with %TYPE the names are those of a column. The look-up gives 0 if there is none; the result is a copy.
    unsafe {
        if !of.pct_type || !temporary::named(of.names, 1) {
            return None;
        }
        // The statement itself tells the client what it has found.
        let quiet = Quiet::begin();
        let found = pg_sys::LookupTypeNameOid(core::ptr::null_mut(), of, true);
        drop(quiet);
        if found == pg_sys::InvalidOid {
            return None;
        }
        if rights::forbidden_schema(found).is_some() {
            report::error(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                "cannot replicate this %TYPE of a temporary table",
                "Other nodes get the name of the type, and this role may not use its schema.",
                "Use %TYPE of a permanent table, or grant USAGE on that schema.",
            );
        }
        Some(bytes(pg_sys::format_type_be_qualified(found)))
    }
}
