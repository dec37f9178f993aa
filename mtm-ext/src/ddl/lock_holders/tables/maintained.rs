//! The tables of statements that leave their columns and constraints as they are.

use super::recursion::Recursion;
use super::{ALL, CHANGES, INDEX, Tables, array, ask};
use crate::ddl::grant_targets;
use crate::pg::compat;
use crate::pg::parse::{elements, existing_roles, look_up, tag};
use pgrx::pg_sys::{self, NodeTag, ObjectType};

const ALL_BUT_READERS: i32 = pg_sys::ExclusiveLock.cast_signed();

/// The relations in tablespace `$2` that belong to one of the roles of array `$3`, if that names any.
const IN_TABLESPACE: &str = "SELECT c.oid FROM pg_class c JOIN pg_database ON datname = current_database() \
     WHERE $1 = 'pg_tablespace'::regclass AND coalesce(nullif(reltablespace, 0), dattablespace) = $2 \
     AND ($3 = '{}' OR relowner = ANY ($3::oid[])) ORDER BY 1";

/// Tablespace `$2`, if this user may move relations there.
const OPEN_TABLESPACE: &str = "SELECT t.oid FROM pg_tablespace t JOIN pg_database ON datname = current_database() \
     WHERE $1 = 'pg_tablespace'::regclass AND t.oid = $2 AND $3 = '' AND spcname <> 'pg_global' \
     AND (t.oid = dattablespace OR has_tablespace_privilege(t.oid, 'CREATE'))";

impl Tables {
    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn refreshed(&mut self, refresh: &pg_sys::RefreshMatViewStmt) {
        let mode = if refresh.concurrent { ALL_BUT_READERS } else { ALL };
        // SAFETY: the caller's promise; a look-up that gives 0 for what is missing.
        unsafe {
            if pg_sys::get_rel_relkind(look_up(refresh.relation)) as u8 == pg_sys::RELKIND_MATVIEW {
                self.named(refresh.relation, Recursion::None, mode, compat::server::ACL_MAINTAIN);
            }
        }
    }

    /// REINDEX and CLUSTER act on this node. But their transaction may go on to rows of a writer elsewhere, whose commit
    /// would wait for them here; or need his node for its own commit.
    ///
    /// # Safety
    /// One of these, inside a transaction.
    pub(super) unsafe fn rebuilt(&mut self, stmt: *const pg_sys::Node) {
        // SAFETY: read as what its tag says; 0 is the table of what is no index.
        unsafe {
            let (name, mode) = match tag(stmt) {
                NodeTag::T_ReindexStmt => ((*stmt.cast::<pg_sys::ReindexStmt>()).relation, INDEX),
                _ => ((*stmt.cast::<pg_sys::ClusterStmt>()).relation, ALL_BUT_READERS),
            };
            if !name.is_null() {
                let found = look_up(name);
                self.own(found, mode);
                self.own(pg_sys::IndexGetRelation(found, true), mode);
            }
        }
    }

    /// # Safety
    /// A COMMENT or SECURITY LABEL, inside a transaction.
    pub(super) unsafe fn annotated(&mut self, stmt: *const pg_sys::Node) {
        // SAFETY: the caller's promise.
        if let [(pg_sys::RelationRelationId, table)] = unsafe { grant_targets::objects(stmt) }[..] {
            self.own(table, CHANGES);
        }
    }

    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn analyzed(&mut self, create: &pg_sys::CreateStatsStmt) {
        // SAFETY: read as what its tag says. The server refuses all but one name.
        unsafe {
            if let [one] = elements::<pg_sys::Node>(create.relations)[..]
                && tag(one) == NodeTag::T_RangeVar
            {
                self.own(look_up(one.cast()), CHANGES);
            }
        }
    }

    /// What ALL IN TABLESPACE moves. An index is locked against everybody, so its table stands for it.
    ///
    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn moved(&mut self, all: &pg_sys::AlterTableMoveAllStmt) {
        let kinds: &[u8] = match all.objtype {
            ObjectType::OBJECT_TABLE => b"rp",
            ObjectType::OBJECT_INDEX => b"iI",
            _ => b"m",
        };
        // SAFETY: the caller's promise; look-ups that give 0 for what is missing.
        unsafe {
            let [from, to] = [all.orig_tablespacename, all.new_tablespacename]
                .map(|name| pg_sys::get_tablespace_oid(name, true));
            let owners = existing_roles(all.roles);
            let is_closed =
                ask(OPEN_TABLESPACE, (pg_sys::TableSpaceRelationId, to), b"").is_empty();
            if from == to || is_closed || owners.is_empty() != all.roles.is_null() {
                return;
            }
            for one in ask(IN_TABLESPACE, (pg_sys::TableSpaceRelationId, from), &array(&owners)) {
                if kinds.contains(&(pg_sys::get_rel_relkind(one) as u8)) {
                    self.own(one, ALL);
                    self.table_of_index(one);
                }
            }
        }
    }
}
