//! What is sent of each kind of statement: its text, its flags, and whether rows follow.

use super::captured::Captured;
use super::classify::{command_tag, updates_us};
use super::permission_checks::{Right, locked};
use super::temporary::{Temporary, temporary};
use super::text_checks::check_text;
use super::{
    create_table_as, internal_triggers, mark_replicable, passwords, sets, temporary_column_types,
    temporary_conversions, temporary_dependencies, temporary_schemas, temporary_trial, unlogged,
};
use crate::pg::parse::{c_text, elements, look_up, tag};
use crate::pg::{catalog, compat, session};
use crate::report;
use crate::transaction::writes_past_cluster;
use mtm_logrep::ddl::{Flags, Rows};
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, AlterTableType, NodeTag};

/// What to send of a statement.
pub(super) struct Shipment {
    pub(super) text: Vec<u8>,
    pub(super) rows: Rows,
    pub(super) flags: Flags,
}

/// What to send of a statement; if that is nothing, what remains to be done here.
pub(super) unsafe fn shipment(
    stmt: *mut pg_sys::Node,
    text: Vec<u8>,
) -> Result<Shipment, Option<Captured>> {
    // SAFETY: a utility statement.
    let text = unsafe { passwords::text(stmt) }.unwrap_or(text);
    let c = c_text(&text);
    // SAFETY: a utility statement and its text.
    let (how, found) = temporary_dependencies::noting(|| unsafe { temporary(stmt, &c) });
    let text = match how {
        // SAFETY: as above.
        Temporary::Nothing if unsafe { temporary_trial::needs_temporary(stmt, &c) } => {
            // SAFETY: as above.
            return Err(unsafe { keep_here(stmt) });
        }
        Temporary::Nothing if crate::guc::guesses() => {
            // SAFETY: as above.
            unsafe { sets::dropped(stmt) }.unwrap_or(text)
        }
        Temporary::Nothing => text,
        // SAFETY: a utility statement.
        Temporary::Everything if unsafe { attaches_permanent(stmt) } => refuse_mixture(),
        Temporary::Everything => return Err(Some(Captured::Temporary(found))),
        Temporary::Without(text) => text,
        Temporary::Inseparable => refuse_mixture(),
        Temporary::Copied => refuse_copy(),
    };
    let text = temporary_column_types::replaced(&text).unwrap_or(text);
    // SAFETY: a utility statement and its text.
    let mut text = unsafe { internal_triggers::with_aliases(stmt, &text) }.unwrap_or(text);
    // SAFETY: each arm reads the node as what its tag says.
    let (rows, flags) = unsafe {
        match tag(stmt) {
            NodeTag::T_CreateTableAsStmt => {
                let create = stmt.cast::<pg_sys::CreateTableAsStmt>();
                if (*create).objtype == pg_sys::ObjectType::OBJECT_TABLE {
                    if create_table_as::needs_temporary(create) {
                        return Err(keep_here(stmt));
                    }
                    let text = create_table_as::definition(create);
                    return Ok(Shipment { text, rows: Rows::Ordinary, flags: Flags::NONE });
                }
                if (*(*create).into).skipData {
                    (Rows::Ordinary, Flags::NONE)
                } else {
                    let rewrites = compat::CREATED_VIEWS_ARE_REFRESHED;
                    let rows = if rewrites { Rows::WithRewritten } else { Rows::Ordinary };
                    (rows, Flags::NO_DATA.with(Flags::POPULATED))
                }
            }
            NodeTag::T_RefreshMatViewStmt => {
                let refresh = stmt.cast::<pg_sys::RefreshMatViewStmt>();
                if !(*refresh).concurrent {
                    text = refresh_text(refresh);
                }
                match ((*refresh).skipData, (*refresh).concurrent) {
                    (true, _) => (Rows::Ordinary, Flags::NONE),
                    // Its changes are ordinary rows.
                    (false, true) => {
                        mark_replicable();
                        return Err(None);
                    }
                    (false, false) => (Rows::WithRewritten, Flags::REFILL),
                }
            }
            NodeTag::T_AlterTableStmt => {
                text = temporary_conversions::replaced(stmt.cast(), &text).unwrap_or(text);
                alter_table(stmt.cast())
            }
            NodeTag::T_AlterExtensionStmt
                if updates_us(stmt) && !session::writes(Protocol::SECOND) =>
            {
                refuse_update()
            }
            NodeTag::T_CreateExtensionStmt | NodeTag::T_AlterExtensionStmt => {
                unlogged::note_reshaping();
                super::script_rows::statement_begins(tag(stmt) == NodeTag::T_CreateExtensionStmt);
                (Rows::None, super::extension_triggers::flags())
            }
            NodeTag::T_AlterEnumStmt
                if !(*stmt.cast::<pg_sys::AlterEnumStmt>()).oldVal.is_null() =>
            {
                unlogged::note_reshaping();
                (Rows::Ordinary, Flags::NONE)
            }
            NodeTag::T_RenameStmt => {
                temporary_schemas::refuse_renaming(stmt.cast());
                (Rows::Ordinary, Flags::NONE)
            }
            NodeTag::T_DropStmt => {
                let drop = stmt.cast::<pg_sys::DropStmt>();
                if (*drop).removeType == pg_sys::ObjectType::OBJECT_INDEX {
                    text = drop_text(drop).unwrap_or(text);
                }
                (Rows::Ordinary, drop_flags(drop))
            }
            _ => (Rows::Ordinary, Flags::NONE),
        }
    };
    // SAFETY: a utility statement.
    unsafe { check_text(stmt, &text) };
    Ok(Shipment { text, rows, flags })
}

/// Whether a statement attaches a partition to a table that is not temporary itself. The partition may be one that all
/// nodes have, and would be local on this one.
unsafe fn attaches_permanent(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: nodes are read as what their tags say; cache look-ups of a relation that was just found.
    unsafe {
        if tag(stmt) != NodeTag::T_AlterTableStmt {
            return false;
        }
        let alter = &*stmt.cast::<pg_sys::AlterTableStmt>();
        let commands = elements::<pg_sys::AlterTableCmd>(alter.cmds);
        commands.into_iter().any(|one| (*one).subtype == AlterTableType::AT_AttachPartition)
            && !pg_sys::isAnyTempNamespace(pg_sys::get_rel_namespace(look_up(alter.relation)))
    }
}

/// REFRESH with the view's whole name. Other nodes carry it out in their own way, and must not find another view
/// because a schema of the path is out of reach by then.
unsafe fn refresh_text(refresh: *const pg_sys::RefreshMatViewStmt) -> Vec<u8> {
    // SAFETY: the parser's name. The server takes the same lock in a moment.
    let view =
        unsafe { locked((*refresh).relation, pg_sys::AccessExclusiveLock as i32, Right::Refresh) };
    // SAFETY: as above.
    let rest = if unsafe { (*refresh).skipData } { &b" WITH NO DATA"[..] } else { b"" };
    [b"REFRESH MATERIALIZED VIEW ", &catalog::qualified_name(view)[..], rest].concat()
}

/// DROP INDEX with whole names, for the same reason. What is missing here or temporary is left out; `None` if all is.
unsafe fn drop_text(drop: *const pg_sys::DropStmt) -> Option<Vec<u8>> {
    // SAFETY: indexes are named by lists of String nodes.
    let found = unsafe {
        let names = elements::<pg_sys::List>((*drop).objects).into_iter();
        names.map(|names| look_up(pg_sys::makeRangeVarFromNameList(names))).collect::<Vec<_>>()
    };
    let is_common =
        |index: &_| !temporary_dependencies::is_temporary(pg_sys::RelationRelationId, *index);
    let names: Vec<_> =
        found.into_iter().filter(is_common).filter_map(catalog::qualified_name_if_there).collect();
    if names.is_empty() {
        return None;
    }
    let names = names.join(&b", "[..]);
    // SAFETY: a valid DropStmt.
    let (missing_ok, cascade) =
        unsafe { ((*drop).missing_ok, (*drop).behavior == pg_sys::DropBehavior::DROP_CASCADE) };
    let if_exists = if missing_ok { &b"IF EXISTS "[..] } else { b"" };
    let rest = if cascade { &b" CASCADE"[..] } else { b"" };
    Some([b"DROP INDEX ", if_exists, &names, rest].concat())
}

/// ALTER TABLE may rewrite a table with values that a peer would compute differently.
unsafe fn alter_table(stmt: *mut pg_sys::AlterTableStmt) -> (Rows, Flags) {
    let mut flags = Flags::NONE;
    let mut rows = Rows::Ordinary;
    // SAFETY: subcommands are AlterTableCmd nodes.
    for command in unsafe { elements::<pg_sys::AlterTableCmd>((*stmt).cmds) } {
        // SAFETY: as above.
        let kind = unsafe { (*command).subtype };
        // SAFETY: as above.
        if unsafe { unlogged::reshapes(look_up((*stmt).relation), &*command) } {
            unlogged::note_reshaping();
        }
        // If no rewrite follows, asking for its rows costs nothing.
        let unpredictable = match kind {
            // A default, an identity, a serial or the default of a domain.
            AlterTableType::AT_AddColumn => true,
            // SAFETY: a command of this statement.
            AlterTableType::AT_AlterColumnType => !unsafe { converts_alike(stmt, command) },
            AlterTableType::AT_SetLogged => {
                // SAFETY: as above.
                let table = unsafe { look_up((*stmt).relation) };
                if table != pg_sys::InvalidOid {
                    unlogged::gather(table);
                }
                true
            }
            // From here on its rows are on this node. In the first release they stay on all, and its
            // SET LOGGED asks nobody for them.
            AlterTableType::AT_SetUnLogged => session::writes(Protocol::SECOND),
            _ => compat::computes_column(kind),
        };
        // Within a statement whose rewritten rows are sent, those of this one are sent as well.
        if unpredictable || super::statement_stack::sends_rewritten_rows() {
            flags = flags.with(Flags::EMPTY_REWRITTEN);
            rows = Rows::WithRewritten;
        }
    }
    (rows, flags)
}

/// Whether the server alone converts the values of a column to its new type, whatever is set: that comes
/// out the same everywhere. A user's functions and domains may ask for anything.
unsafe fn converts_alike(
    stmt: *const pg_sys::AlterTableStmt,
    command: *const pg_sys::AlterTableCmd,
) -> bool {
    let built_in = |oid: pg_sys::Oid| oid.to_u32() < pg_sys::FirstNormalObjectId;
    // SAFETY: the new type comes as a ColumnDef, its USING as a raw default; the rest are catalog
    // look-ups that give InvalidOid for what does not exist, which the server will say itself.
    unsafe {
        let def = (*command).def.cast::<pg_sys::ColumnDef>();
        if !(*def).raw_default.is_null() {
            return false;
        }
        let new = pg_sys::LookupTypeNameOid(core::ptr::null_mut(), (*def).typeName, true);
        let table = look_up((*stmt).relation);
        if new == pg_sys::InvalidOid || table == pg_sys::InvalidOid {
            return false;
        }
        let old = pg_sys::get_atttype(table, pg_sys::get_attnum(table, (*command).name));
        // Names of objects and their numbers are not alike on all nodes, nor at all times.
        let is_plain = |of: pg_sys::Oid| {
            built_in(of)
                && ![of, pg_sys::get_element_type(of)].into_iter().any(crate::rows::has_own_numbers)
        };
        is_plain(new) && is_plain(old) && reads_no_setting(old, new)
    }
}

/// Whether the cast from one of the server's types to another is its own, and depends on nothing but the value. The
/// statement's settings travel, but a check can change them between two rows, and only the origin validates it.
fn reads_no_setting(old: pg_sys::Oid, new: pg_sys::Oid) -> bool {
    use pg_sys::CoercionPathType::{
        COERCION_PATH_ARRAYCOERCE, COERCION_PATH_COERCEVIAIO, COERCION_PATH_FUNC,
    };
    use pg_sys::{INT2OID, INT4OID, INT8OID, JSONBOID, JSONOID, NUMERICOID, UUIDOID};
    /// These have one text. The server calls the output of floats and of bytes immutable, too.
    const WRITTEN_ALIKE: [pg_sys::Oid; 7] =
        [INT2OID, INT4OID, INT8OID, NUMERICOID, UUIDOID, JSONOID, JSONBOID];
    let (how, mut function) = (pg_sys::CoercionContext::COERCION_ASSIGNMENT, pg_sys::InvalidOid);
    // SAFETY: catalog look-ups inside a transaction.
    unsafe {
        match pg_sys::find_coercion_pathway(new, old, how, &raw mut function) {
            COERCION_PATH_FUNC => {
                function.to_u32() < pg_sys::FirstNormalObjectId
                    && pg_sys::func_volatile(function) as u8 == pg_sys::PROVOLATILE_IMMUTABLE
            }
            COERCION_PATH_ARRAYCOERCE => {
                reads_no_setting(pg_sys::get_element_type(old), pg_sys::get_element_type(new))
            }
            COERCION_PATH_COERCEVIAIO => WRITTEN_ALIKE.contains(&old),
            _ => true,
        }
    }
}

/// DROP INDEX may be about an invalid index that only this node has: a REINDEX CONCURRENTLY that
/// failed leaves one.
unsafe fn drop_flags(stmt: *mut pg_sys::DropStmt) -> Flags {
    // SAFETY: a valid DropStmt.
    let (kind, objects) = unsafe { ((*stmt).removeType, (*stmt).objects) };
    let mut flags = Flags::NONE;
    if kind != pg_sys::ObjectType::OBJECT_INDEX {
        return flags;
    }
    // SAFETY: indexes are named by lists of String nodes.
    for names in unsafe { elements::<pg_sys::List>(objects) } {
        // SAFETY: as above.
        let relid = unsafe { look_up(pg_sys::makeRangeVarFromNameList(names)) };
        if super::local_objects::is_unused(pg_sys::RelationRelationId, relid) {
            flags = flags.with(Flags::MISSING_OK);
        }
    }
    flags
}

/// A permanent object that needs a temporary one is made here, and so are a table's rows. Of a function nobody need be told:
/// it goes with that object, and does nothing unless it is called.
unsafe fn keep_here(stmt: *mut pg_sys::Node) -> Option<Captured> {
    // SAFETY: a utility statement.
    if unsafe { super::if_exists::does_nothing(stmt) } {
        return Some(Captured::Skipped);
    }
    // SAFETY: as above.
    let (what, tag) = unsafe { (command_tag(stmt), tag(stmt)) };
    if may_last(tag) {
        super::unannounced::refuse_lasting(what);
    }
    let text = format!("{what} acts on this node only, because it needs a temporary object");
    match tag {
        NodeTag::T_CreateFunctionStmt => pgrx::debug1!("{text}"),
        _ => report::notice(text),
    }
    match tag {
        NodeTag::T_CreateStmt | NodeTag::T_CreateTableAsStmt => Some(Captured::Here),
        _ if writes_past_cluster::may_write() => None,
        // It may come out differently than in its trial.
        _ => Some(Captured::Temporary(Vec::new())),
    }
}

/// Whether a statement makes a relation or a type.
const fn may_last(tag: NodeTag) -> bool {
    matches!(
        tag,
        NodeTag::T_CreateStmt
            | NodeTag::T_CreateTableAsStmt
            | NodeTag::T_CreateForeignTableStmt
            | NodeTag::T_ViewStmt
            | NodeTag::T_CompositeTypeStmt
            | NodeTag::T_CreateDomainStmt
            | NodeTag::T_CreateRangeStmt
    )
}

fn refuse_update() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot update multimaster while a node runs an older release",
        "The statement is executed on all nodes.",
        "Install the new release on all nodes and start them first. If one is lost, update each of the \
         others with application_name = mtm_admin, then give up the lost one with mtm.drop_node().",
    )
}

fn refuse_mixture() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate one statement about temporary and permanent objects",
        "",
        "Use one statement for the temporary and one for the permanent objects.",
    )
}

fn refuse_copy() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate a permanent table that takes more than columns from a temporary one",
        "Other nodes do not have the temporary table.",
        "Use LIKE without options, and add the rest with ALTER TABLE and CREATE INDEX.",
    )
}
