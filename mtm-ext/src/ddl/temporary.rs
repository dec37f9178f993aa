//! Whether a statement is about temporary objects, which no peer has.

use super::{create_like, grant, temporary_dependencies, temporary_schemas};
use crate::pg::parse::{bytes, elements, qualified, quoted, strings, tag};
use pgrx::pg_sys::{self, NodeTag, ObjectType};
use std::ffi::{CStr, c_char};

/// How much of a statement is about temporary objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Temporary {
    /// Nothing.
    Nothing,
    /// All of it: the statement is local.
    Everything,
    /// Some: this is the statement without them.
    Without(Vec<u8>),
    /// Some, in a statement we cannot split.
    Inseparable,
    /// It is about a permanent table that takes more than columns from a temporary one.
    Copied,
}

/// How much of a statement is about temporary objects.
///
/// # Safety
/// `stmt` is a utility statement of the parser, `text` its text.
pub(crate) unsafe fn temporary(stmt: *mut pg_sys::Node, text: &CStr) -> Temporary {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateStmt | NodeTag::T_CreateForeignTableStmt => {
                let stmt = stmt.cast::<pg_sys::CreateStmt>();
                if created(&*(*stmt).relation) {
                    Temporary::Everything
                } else if is_like_temporary(stmt) {
                    create_like::with_columns(text)
                } else {
                    Temporary::Nothing
                }
            }
            NodeTag::T_CreateSeqStmt => {
                all(created(&*(*stmt.cast::<pg_sys::CreateSeqStmt>()).sequence))
            }
            NodeTag::T_CompositeTypeStmt => {
                all(created(&*(*stmt.cast::<pg_sys::CompositeTypeStmt>()).typevar))
            }
            NodeTag::T_CreateTableAsStmt => {
                all(created(&*(*(*stmt.cast::<pg_sys::CreateTableAsStmt>()).into).rel))
            }
            NodeTag::T_ViewStmt => all(view(stmt.cast(), text)),
            NodeTag::T_DropStmt => dropped(stmt.cast()),
            NodeTag::T_GrantStmt => granted(stmt.cast()),
            NodeTag::T_AlterDefaultPrivilegesStmt => {
                match temporary_schemas::of_defaults(stmt.cast()) {
                    each if each.contains(&true) && each.contains(&false) => Temporary::Inseparable,
                    each => all(each.contains(&true)),
                }
            }
            NodeTag::T_AlterExtensionContentsStmt => {
                let s = stmt.cast::<pg_sys::AlterExtensionContentsStmt>();
                match (*s).objtype == ObjectType::OBJECT_SCHEMA && object((*s).objtype, (*s).object)
                {
                    true => Temporary::Inseparable,
                    false => Temporary::Nothing,
                }
            }
            NodeTag::T_CreateStatsStmt => {
                let stmt = stmt.cast::<pg_sys::CreateStatsStmt>();
                let (names, relations) = ((*stmt).defnames, (*stmt).relations);
                let found = !names.is_null() && creation(names);
                let found = found
                    || elements::<pg_sys::Node>(relations).into_iter().any(|relation| {
                        tag(relation) == NodeTag::T_RangeVar && existing(relation.cast())
                    });
                all(found)
            }
            NodeTag::T_CommentStmt => {
                let s = stmt.cast::<pg_sys::CommentStmt>();
                all(object((*s).objtype, (*s).object))
            }
            NodeTag::T_SecLabelStmt => {
                let s = stmt.cast::<pg_sys::SecLabelStmt>();
                all(object((*s).objtype, (*s).object))
            }
            _ => all(by_relation(stmt) || new_name(stmt).is_some_and(|names| creation(names))),
        }
    }
}

const fn all(temporary: bool) -> Temporary {
    if temporary { Temporary::Everything } else { Temporary::Nothing }
}

/// Whether a LIKE clause names a temporary table.
unsafe fn is_like_temporary(stmt: *const pg_sys::CreateStmt) -> bool {
    // SAFETY: elements of a table are nodes; a LIKE clause has this layout.
    unsafe {
        elements::<pg_sys::Node>((*stmt).tableElts).into_iter().any(|element| {
            tag(element) == NodeTag::T_TableLikeClause
                && existing((*element.cast::<pg_sys::TableLikeClause>()).relation)
        })
    }
}

/// Whether the type with this name is temporary.
unsafe fn is_temporary_type(names: *mut pg_sys::List) -> bool {
    // SAFETY: a list of String nodes; a look-up that raises no error for a missing type.
    unsafe {
        let name = pg_sys::makeTypeNameFromNameList(names);
        let found = pg_sys::LookupTypeNameOid(core::ptr::null_mut(), name, true);
        found != pg_sys::InvalidOid
            && temporary_dependencies::is_temporary(pg_sys::TypeRelationId, found)
    }
}

/// Statements about one existing relation or object.
unsafe fn by_relation(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_IndexStmt => existing((*stmt.cast::<pg_sys::IndexStmt>()).relation),
            NodeTag::T_AlterTableStmt => {
                existing((*stmt.cast::<pg_sys::AlterTableStmt>()).relation)
            }
            NodeTag::T_AlterSeqStmt => existing((*stmt.cast::<pg_sys::AlterSeqStmt>()).sequence),
            NodeTag::T_CreateTrigStmt => {
                existing((*stmt.cast::<pg_sys::CreateTrigStmt>()).relation)
            }
            NodeTag::T_RuleStmt => existing((*stmt.cast::<pg_sys::RuleStmt>()).relation),
            NodeTag::T_CreatePolicyStmt => {
                existing((*stmt.cast::<pg_sys::CreatePolicyStmt>()).table)
            }
            NodeTag::T_AlterPolicyStmt => existing((*stmt.cast::<pg_sys::AlterPolicyStmt>()).table),
            NodeTag::T_RefreshMatViewStmt => {
                existing((*stmt.cast::<pg_sys::RefreshMatViewStmt>()).relation)
            }
            NodeTag::T_AlterObjectDependsStmt => {
                existing((*stmt.cast::<pg_sys::AlterObjectDependsStmt>()).relation)
            }
            NodeTag::T_AlterEnumStmt => {
                is_temporary_type((*stmt.cast::<pg_sys::AlterEnumStmt>()).typeName)
            }
            NodeTag::T_AlterDomainStmt => {
                is_temporary_type((*stmt.cast::<pg_sys::AlterDomainStmt>()).typeName)
            }
            NodeTag::T_AlterTypeStmt => {
                is_temporary_type((*stmt.cast::<pg_sys::AlterTypeStmt>()).typeName)
            }
            NodeTag::T_AlterFunctionStmt => {
                let s = stmt.cast::<pg_sys::AlterFunctionStmt>();
                object((*s).objtype, (*s).func.cast())
            }
            NodeTag::T_AlterOperatorStmt => {
                let operator = (*stmt.cast::<pg_sys::AlterOperatorStmt>()).opername;
                object(ObjectType::OBJECT_OPERATOR, operator.cast())
            }
            NodeTag::T_AlterStatsStmt => object(
                ObjectType::OBJECT_STATISTIC_EXT,
                (*stmt.cast::<pg_sys::AlterStatsStmt>()).defnames.cast(),
            ),
            NodeTag::T_AlterTSConfigurationStmt => object(
                ObjectType::OBJECT_TSCONFIGURATION,
                (*stmt.cast::<pg_sys::AlterTSConfigurationStmt>()).cfgname.cast(),
            ),
            NodeTag::T_AlterTSDictionaryStmt => object(
                ObjectType::OBJECT_TSDICTIONARY,
                (*stmt.cast::<pg_sys::AlterTSDictionaryStmt>()).dictname.cast(),
            ),
            NodeTag::T_AlterCollationStmt => object(
                ObjectType::OBJECT_COLLATION,
                (*stmt.cast::<pg_sys::AlterCollationStmt>()).collname.cast(),
            ),
            NodeTag::T_RenameStmt => {
                let s = stmt.cast::<pg_sys::RenameStmt>();
                // Here the parser names the domain alone, unlike in a COMMENT.
                let kind = match (*s).renameType {
                    ObjectType::OBJECT_DOMCONSTRAINT => ObjectType::OBJECT_DOMAIN,
                    other => other,
                };
                existing((*s).relation)
                    || object(kind, (*s).object)
                    || is_in_relation((*s).renameType)
                        && object((*s).renameType, part_of((*s).relation, (*s).subname))
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let s = stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                existing((*s).relation) || object((*s).objectType, (*s).object)
            }
            NodeTag::T_AlterOwnerStmt => {
                let s = stmt.cast::<pg_sys::AlterOwnerStmt>();
                existing((*s).relation) || object((*s).objectType, (*s).object)
            }
            _ => false,
        }
    }
}

/// The name that a CREATE statement gives to something that is no relation.
unsafe fn new_name(stmt: *mut pg_sys::Node) -> Option<*mut pg_sys::List> {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateFunctionStmt => {
                Some((*stmt.cast::<pg_sys::CreateFunctionStmt>()).funcname)
            }
            NodeTag::T_CreateEnumStmt => Some((*stmt.cast::<pg_sys::CreateEnumStmt>()).typeName),
            NodeTag::T_CreateRangeStmt => Some((*stmt.cast::<pg_sys::CreateRangeStmt>()).typeName),
            NodeTag::T_CreateDomainStmt => {
                Some((*stmt.cast::<pg_sys::CreateDomainStmt>()).domainname)
            }
            NodeTag::T_DefineStmt => Some((*stmt.cast::<pg_sys::DefineStmt>()).defnames),
            NodeTag::T_CreateConversionStmt => {
                Some((*stmt.cast::<pg_sys::CreateConversionStmt>()).conversion_name)
            }
            NodeTag::T_CreateOpClassStmt => {
                Some((*stmt.cast::<pg_sys::CreateOpClassStmt>()).opclassname)
            }
            NodeTag::T_CreateOpFamilyStmt => {
                Some((*stmt.cast::<pg_sys::CreateOpFamilyStmt>()).opfamilyname)
            }
            _ => None,
        }
    }
}

/// Whether this new relation will be temporary.
fn created(relation: &pg_sys::RangeVar) -> bool {
    if relation.relpersistence == pg_sys::RELPERSISTENCE_TEMP as i8 {
        return true;
    }
    // SAFETY: the node is valid; an unknown schema raises the error the statement would raise.
    let namespace = unsafe { pg_sys::RangeVarGetCreationNamespace(relation) };
    // SAFETY: reads a variable of the session.
    unsafe { pg_sys::isTempNamespace(namespace) }
}

/// Whether something with this new name will be temporary.
unsafe fn creation(names: *mut pg_sys::List) -> bool {
    let mut last = core::ptr::null_mut();
    // SAFETY: a list of String nodes; an unknown schema raises the statement's own error.
    let namespace = unsafe { pg_sys::QualifiedNameGetCreationNamespace(names, &raw mut last) };
    // Also in another session's: only relations does the server refuse there.
    // SAFETY: a cache look-up of the schema that was just found.
    unsafe { pg_sys::isAnyTempNamespace(namespace) }
}

/// Whether this existing relation is temporary; false if there is none.
pub(super) unsafe fn existing(relation: *const pg_sys::RangeVar) -> bool {
    if relation.is_null() {
        return false;
    }
    let flags = pg_sys::RVROption::RVR_MISSING_OK;
    // SAFETY: a look-up without lock; the statement itself locks and looks again.
    let relid = unsafe {
        pg_sys::RangeVarGetRelidExtended(
            relation,
            pg_sys::NoLock as i32,
            flags,
            None,
            core::ptr::null_mut(),
        )
    };
    relid != pg_sys::InvalidOid
        && temporary_dependencies::is_temporary(pg_sys::RelationRelationId, relid)
}

/// Whether this object of COMMENT, ALTER and the like is temporary or needs something that is.
unsafe fn object(kind: ObjectType::Type, object: *mut pg_sys::Node) -> bool {
    // SAFETY: the parser made the node for that kind: relations and what belongs to one are named
    // by lists of String nodes.
    unsafe {
        match kind {
            ObjectType::OBJECT_TABLE
            | ObjectType::OBJECT_INDEX
            | ObjectType::OBJECT_SEQUENCE
            | ObjectType::OBJECT_VIEW
            | ObjectType::OBJECT_MATVIEW
            | ObjectType::OBJECT_FOREIGN_TABLE
                if tag(object) == NodeTag::T_List =>
            {
                named(object.cast(), 0)
            }
            ObjectType::OBJECT_COLUMN | ObjectType::OBJECT_TABCONSTRAINT => {
                tag(object) == NodeTag::T_List && named(object.cast(), 1)
            }
            ObjectType::OBJECT_SCHEMA if tag(object) == NodeTag::T_String => {
                temporary_schemas::is_one(&bytes((*object.cast::<pg_sys::String>()).sval))
            }
            _ => temporary_dependencies::named(kind, object).is_some_and(|found| {
                temporary_dependencies::is_temporary(found.classId, found.objectId)
            }),
        }
    }
}

/// Whether such an object is renamed by its relation and its own name.
const fn is_in_relation(kind: ObjectType::Type) -> bool {
    matches!(kind, ObjectType::OBJECT_POLICY | ObjectType::OBJECT_RULE | ObjectType::OBJECT_TRIGGER)
}

/// The name of something in a relation, as DROP has it.
unsafe fn part_of(relation: *const pg_sys::RangeVar, name: *mut c_char) -> *mut pg_sys::Node {
    // SAFETY: a valid RangeVar; the nodes share its strings.
    unsafe {
        let mut names = core::ptr::null_mut();
        for part in [(*relation).schemaname, (*relation).relname, name] {
            if !part.is_null() {
                names = pg_sys::lappend(names, pg_sys::makeString(part).cast());
            }
        }
        names.cast()
    }
}

/// Whether the relation with this name, of which the last `inner` parts name something in it, is
/// temporary.
pub(super) unsafe fn named(names: *mut pg_sys::List, inner: i32) -> bool {
    // SAFETY: a list of String nodes.
    let keep = unsafe { (*names).length } - inner;
    if !(1..=3).contains(&keep) {
        return false;
    }
    // SAFETY: the copy may be cut; the server reads it as a name of one to three parts.
    unsafe {
        let copy = pg_sys::list_truncate(pg_sys::list_copy(names), keep);
        existing(pg_sys::makeRangeVarFromNameList(copy))
    }
}

/// A view over temporary relations is temporary.
unsafe fn view(stmt: *mut pg_sys::ViewStmt, text: &CStr) -> bool {
    // SAFETY: a valid ViewStmt.
    if created(unsafe { &*(*stmt).view }) {
        return true;
    }
    // SAFETY: analysis may scribble on its input, so it gets a copy; a wrong query raises the
    // error that the statement would raise.
    unsafe {
        let mut raw = pgrx::PgBox::<pg_sys::RawStmt>::alloc_node(NodeTag::T_RawStmt);
        raw.stmt = pg_sys::copyObjectImpl((*stmt).query.cast()).cast();
        let none = core::ptr::null_mut();
        let query = pg_sys::parse_analyze_fixedparams(
            raw.as_ptr(),
            text.as_ptr(),
            core::ptr::null(),
            0,
            none,
        );
        pg_sys::isQueryUsingTempRelation(query)
    }
}

/// The name of a schema or a relation as it is written.
unsafe fn written(name: *mut pg_sys::Node) -> Vec<u8> {
    // SAFETY: the one is a String node, the other a list of them.
    unsafe {
        match tag(name) {
            NodeTag::T_String => quoted(&bytes((*name.cast::<pg_sys::String>()).sval)),
            _ => qualified(&strings(name.cast())),
        }
    }
}

/// DROP of several relations or schemas may name both kinds.
unsafe fn dropped(stmt: *mut pg_sys::DropStmt) -> Temporary {
    // SAFETY: a valid DropStmt.
    let (kind, list) = unsafe { ((*stmt).removeType, (*stmt).objects) };
    // SAFETY: its objects are nodes.
    let objects = unsafe { elements::<pg_sys::Node>(list) };
    let (temporary, permanent): (Vec<_>, Vec<_>) =
        // SAFETY: the parser made them for this kind.
        objects.into_iter().partition(|&one| unsafe { object(kind, one) });
    if temporary.is_empty() {
        return Temporary::Nothing;
    }
    if permanent.is_empty() {
        return Temporary::Everything;
    }
    let what: &[u8] = match kind {
        ObjectType::OBJECT_TABLE => b"TABLE",
        ObjectType::OBJECT_INDEX => b"INDEX",
        ObjectType::OBJECT_SEQUENCE => b"SEQUENCE",
        ObjectType::OBJECT_VIEW => b"VIEW",
        ObjectType::OBJECT_MATVIEW => b"MATERIALIZED VIEW",
        ObjectType::OBJECT_FOREIGN_TABLE => b"FOREIGN TABLE",
        ObjectType::OBJECT_SCHEMA => b"SCHEMA",
        _ => return Temporary::Inseparable,
    };
    // SAFETY: the parser's names of relations or schemas.
    let names = permanent.iter().map(|&one| unsafe { written(one) });
    let names = names.collect::<Vec<_>>().join(&b", "[..]);
    // SAFETY: a valid DropStmt.
    let (missing_ok, behavior) = unsafe { ((*stmt).missing_ok, (*stmt).behavior) };
    let if_exists: &[u8] = if missing_ok { b"IF EXISTS " } else { b"" };
    let cascade: &[u8] =
        if behavior == pg_sys::DropBehavior::DROP_CASCADE { b" CASCADE" } else { b"" };
    Temporary::Without([b"DROP ", what, b" ", if_exists, &names, cascade].concat())
}

/// GRANT and REVOKE on objects.
unsafe fn granted(stmt: *mut pg_sys::GrantStmt) -> Temporary {
    // SAFETY: a valid GrantStmt.
    let (target, kind, list) = unsafe { ((*stmt).targtype, (*stmt).objtype, (*stmt).objects) };
    let in_schemas = target == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA;
    if target != pg_sys::GrantTargetType::ACL_TARGET_OBJECT && !in_schemas {
        return Temporary::Nothing;
    }
    // SAFETY: relations are RangeVars, schemas names, other objects with schemas lists of names or functions.
    let is_temporary = |one: *mut pg_sys::Node| unsafe {
        match tag(one) {
            _ if in_schemas => pg_sys::isAnyTempNamespace(pg_sys::LookupNamespaceNoError(
                (*one.cast::<pg_sys::String>()).sval,
            )),
            NodeTag::T_RangeVar => existing(one.cast()),
            _ => object(kind, one),
        }
    };
    // SAFETY: objects are nodes.
    let objects = unsafe { elements::<pg_sys::Node>(list) };
    let (temporary, permanent): (Vec<_>, Vec<_>) =
        objects.into_iter().partition(|one| is_temporary(*one));
    if temporary.is_empty() {
        Temporary::Nothing
    } else if permanent.is_empty() {
        Temporary::Everything
    } else if !in_schemas && matches!(kind, ObjectType::OBJECT_TABLE | ObjectType::OBJECT_SEQUENCE)
    {
        // SAFETY: relations of a valid GrantStmt.
        Temporary::Without(unsafe { grant::text(stmt, &grant::relation_names(&permanent)) })
    } else if kind == ObjectType::OBJECT_SCHEMA {
        // SAFETY: schemas of a valid GrantStmt.
        Temporary::Without(unsafe {
            grant::text(stmt, &permanent.into_iter().map(|one| written(one)).collect::<Vec<_>>())
        })
    } else {
        Temporary::Inseparable
    }
}
