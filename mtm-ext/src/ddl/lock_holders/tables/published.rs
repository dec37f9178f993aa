//! The tables that a publication gains or loses.

use super::dependents;
use super::recursion::Recursion;
use super::{CHANGES, Tables};
use crate::pg::parse::{elements, look_up};
use pgrx::pg_sys::{self, AlterPublicationAction, ObjectType};

/// Those of publication `$2`, if it is this user's.
const MEMBERS: &str = "SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
     WHERE $1 = 'pg_publication'::regclass AND p.oid = $2 AND $3 = '' AND pg_has_role(pubowner, 'USAGE') ORDER BY 1";

impl Tables {
    /// # Safety
    /// The parser's list of what is published, inside a transaction.
    pub(super) unsafe fn published(&mut self, objects: *mut pg_sys::List) {
        // SAFETY: the caller's promise; only tables have this part. Look-ups that give 0 for what is missing.
        unsafe {
            for object in elements::<pg_sys::PublicationObjSpec>(objects) {
                let Some(named) = (*object).pubtable.as_ref() else { continue };
                let table = look_up(named.relation);
                // Partitions are published with their parent, and not by themselves.
                let has_heirs = (*named.relation).inh && !Recursion::Partitions.goes_below(table);
                if self.own(table, CHANGES) && has_heirs {
                    self.parts(table, CHANGES);
                }
            }
        }
    }

    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn republished(&mut self, alter: &pg_sys::AlterPublicationStmt) {
        // SAFETY: the caller's promise; a look-up that gives 0 for what is missing.
        unsafe {
            self.published(alter.pubobjects);
            if alter.action == AlterPublicationAction::AP_SetObjects && !alter.pubobjects.is_null()
            {
                let name = pg_sys::makeString(alter.pubname).cast();
                if let Some(publication) = dependents::named(ObjectType::OBJECT_PUBLICATION, name) {
                    self.found(MEMBERS, publication, b"", CHANGES);
                }
            }
        }
    }
}
