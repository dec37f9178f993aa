//! The tables of statements that leave their columns and constraints as they are.

use super::recursion::Recursion;
use super::{ALL, CHANGES, INDEX, Tables};
use crate::ddl::grant_targets;
use crate::pg::compat;
use crate::pg::parse::{elements, look_up, tag};
use pgrx::pg_sys::{self, NodeTag};

const ALL_BUT_READERS: i32 = pg_sys::ExclusiveLock.cast_signed();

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
}
