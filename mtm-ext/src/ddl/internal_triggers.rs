//! Statements that name a trigger which the server has made for a constraint. Its name contains its OID, and is nobody's on
//! a peer, or another trigger's. So it travels under an alias, which is made of its constraint and its function.

use crate::pg::parse::{bytes, c_text, elements, look_up, parse_one, quoted, tag};
use crate::pg::{catalog, session};
use crate::report;
use core::ffi::c_char;
use mtm_logrep::plan::table_hash;
use mtm_node::protocol::Protocol;
use mtm_node::sql::with_name_replaced;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, AlterTableType, NodeTag, ObjectType};

/// What the server's names have within them.
const NUMBERED: &[u8] = b"_ConstraintTrigger_";
/// How aliases begin. They travel between releases, and must stay as they are.
const ALIAS: &str = "mtm internal trigger ";

struct Trigger {
    name: Vec<u8>,
    alias: Option<Vec<u8>>,
}

/// The statement's text with aliases; `None` if it names no such trigger.
///
/// # Safety
/// `stmt` is a utility statement that is about to run, and `text` is its text.
pub(super) unsafe fn with_aliases(stmt: *mut pg_sys::Node, text: &[u8]) -> Option<Vec<u8>> {
    // SAFETY: the caller's promise; the new text outlives its tree.
    unsafe {
        let (table, places) = named(stmt)?;
        let mut names: Vec<_> = places.into_iter().map(|place| bytes(*place)).collect();
        if !names.iter().any(|name| is_numbered(name)) {
            return None;
        }
        let (all, mut new) = (triggers(table), text.to_vec());
        for name in names.iter_mut().filter(|name| is_numbered(name)) {
            let found = all.iter().find(|one| one.name == *name);
            let Some(alias) = found.and_then(|one| one.alias.as_ref()) else { continue };
            if !session::writes(Protocol::THIRD) {
                refuse(name, "A node runs an older release.");
            }
            if meant(&all, alias) != Some(name) {
                refuse(name, "Other nodes could not tell it from another trigger.");
            }
            let escapes = !pg_sys::standard_conforming_strings;
            new = with_name_replaced(&new, &quoted(name), &quoted(alias), escapes).unwrap_or(new);
            name.clone_from(alias);
        }
        let again = c_text(&new);
        let (_, places) = named((*parse_one(&again)?).stmt)?;
        let mut read = places.into_iter().map(|place| bytes(*place)).zip(names);
        if let Some((name, _)) = read.find(|(is, should)| is != should) {
            refuse(&name, "Its name must be written in plain double quotes.");
        }
        Some(new)
    }
}

/// On a peer: gives them the names that they have here.
///
/// # Safety
/// `stmt` is a fresh tree of the parser.
pub(super) unsafe fn resolve(stmt: *mut pg_sys::Node) {
    // SAFETY: the caller's promise; the copy lives as long as the tree.
    unsafe {
        let Some((table, places)) = named(stmt) else { return };
        for place in places {
            let alias = bytes(*place);
            if alias.starts_with(ALIAS.as_bytes())
                && let Some(name) = meant(&triggers(table), &alias)
            {
                *place = pg_sys::pstrdup(c_text(name).as_ptr());
            }
        }
    }
}

fn is_numbered(name: &[u8]) -> bool {
    name.windows(NUMBERED.len()).any(|part| part == NUMBERED)
}

/// The name of the one trigger with this alias, unless a user has called his own so.
fn meant<'a>(all: &'a [Trigger], alias: &[u8]) -> Option<&'a Vec<u8>> {
    let mut found =
        all.iter().filter(|one| one.name == alias || one.alias.as_deref() == Some(alias));
    found.next().filter(|_| found.next().is_none()).map(|one| &one.name)
}

/// The table whose triggers a statement names, and where their names stand in the tree.
///
/// # Safety
/// `stmt` is a utility statement.
unsafe fn named(
    stmt: *mut pg_sys::Node,
) -> Option<(*const pg_sys::RangeVar, Vec<*mut *mut c_char>)> {
    const SWITCHES: [AlterTableType::Type; 4] = [
        AlterTableType::AT_EnableTrig,
        AlterTableType::AT_EnableAlwaysTrig,
        AlterTableType::AT_EnableReplicaTrig,
        AlterTableType::AT_DisableTrig,
    ];
    // SAFETY: each arm reads the node as what its tag says. As an object a trigger is a list of names, its own the last.
    unsafe {
        let last = |names: *mut pg_sys::Node| {
            elements::<pg_sys::String>(names.cast()).pop().map(|name| vec![&raw mut (*name).sval])
        };
        match tag(stmt) {
            NodeTag::T_AlterTableStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterTableStmt>();
                let commands = elements::<pg_sys::AlterTableCmd>(alter.cmds).into_iter();
                let switches = commands.filter(|one| SWITCHES.contains(&(**one).subtype));
                Some((alter.relation, switches.map(|one| &raw mut (*one).name).collect()))
            }
            NodeTag::T_RenameStmt => {
                let rename = stmt.cast::<pg_sys::RenameStmt>();
                // The new name may be the old one.
                ((*rename).renameType == ObjectType::OBJECT_TRIGGER).then(|| {
                    (
                        (*rename).relation.cast_const(),
                        vec![&raw mut (*rename).subname, &raw mut (*rename).newname],
                    )
                })
            }
            NodeTag::T_AlterObjectDependsStmt => {
                let depends = &*stmt.cast::<pg_sys::AlterObjectDependsStmt>();
                (depends.objectType == ObjectType::OBJECT_TRIGGER).then_some(())?;
                Some((depends.relation, last(depends.object)?))
            }
            NodeTag::T_CommentStmt => {
                let comment = &*stmt.cast::<pg_sys::CommentStmt>();
                (comment.objtype == ObjectType::OBJECT_TRIGGER).then_some(())?;
                let names = pg_sys::list_copy(comment.object.cast());
                let table = pg_sys::list_truncate(names, pg_sys::list_length(names) - 1);
                Some((pg_sys::makeRangeVarFromNameList(table), last(comment.object)?))
            }
            _ => None,
        }
    }
}

/// None of a table that is not there: the server will say so.
///
/// # Safety
/// A name of the parser.
unsafe fn triggers(table: *const pg_sys::RangeVar) -> Vec<Trigger> {
    /// The index of `pg_trigger` by table.
    const BY_TABLE: u32 = 2701;
    let (catalog, mut all) = (pg_sys::TriggerRelationId, Vec::new());
    // SAFETY: the caller's promise; a row of that catalog has this layout, and names are copies.
    unsafe {
        let keys = [(2, look_up(table))];
        catalog::scan(catalog, Some(BY_TABLE.into()), keys, core::ptr::null_mut(), |row| {
            let row = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_trigger>();
            let alias = row.tgisinternal.then(|| {
                let other = catalog::qualified_name_if_there(row.tgconstrrelid).unwrap_or_default();
                let constraint = bytes(pg_sys::get_constraint_name(row.tgconstraint));
                // The function is the server's own, with one number on all nodes.
                let function = row.tgfoid.to_u32();
                format!("{ALIAS}{:016x} {function}", table_hash(&other, &constraint)).into_bytes()
            });
            all.push(Trigger { name: bytes(row.tgname.data.as_ptr()), alias });
            false
        });
    }
    all
}

fn refuse(name: &[u8], detail: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot replicate a statement about trigger \"{}\"", String::from_utf8_lossy(name)),
        detail,
        "DISABLE TRIGGER ALL and ENABLE TRIGGER ALL need no name.",
    )
}
