//! The structure of a table's values: what the types of its columns consist of, down to the built-in ones.
//!
//! Values are taken unchecked ([`super::domains`]), so they must have passed the same domains on their origin. A role can
//! bring about that a type of his has another role's domain in it on one node only, and that role's functions rely on its check.

use super::types::{self, TypeName};
use super::{error, nested_types};
use crate::pg::compat;
use crate::pg::parse::bytes;
use mtm_core::wire::Writer;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashMap;

pub(super) struct Structure {
    /// Empty if all columns have built-in types. What changes them waits for those who write rows.
    pub(super) bytes: Vec<u8>,
    /// That of the table, then those of the domains.
    pub(super) owners: Vec<Oid>,
}

impl Structure {
    /// # Safety
    /// The table is open, and catalogs can be read. `fields` has the types of a composite's.
    pub(super) unsafe fn of(
        table: pg_sys::Relation,
        mut fields: impl FnMut(Oid) -> Vec<Oid>,
    ) -> Self {
        // SAFETY: the caller's promise; names end with a zero, and a type that is in use exists.
        unsafe {
            let mut columns = compat::columns(table);
            columns
                .retain(|column| !column.attisdropped && !types::has_fixed_number(column.atttypid));
            // Rows find their columns by name.
            columns.sort_by_cached_key(|column| bytes(column.attname.data.as_ptr()));
            let mut left: Vec<Oid> = columns.iter().map(|column| column.atttypid).collect();
            let (mut out, mut owners) = (Vec::new(), vec![(*(*table).rd_rel).relowner]);
            let (mut w, mut numbers) = (Writer::new(&mut out), HashMap::new());
            columns.iter().for_each(|column| w.bytes(&bytes(column.attname.data.as_ptr())));
            while let Some(one) = left.pop() {
                if types::has_fixed_number(one) {
                    w.u32(one.to_u32());
                    continue;
                }
                // The others are numbered as they come, and taken apart once.
                let next = pg_sys::FirstNormalObjectId + numbers.len() as u32;
                let number = *numbers.entry(one).or_insert(next);
                w.u32(number);
                if number != next {
                    continue;
                }
                w.u8(pg_sys::get_typtype(one) as u8);
                // Each domain of a chain has checks of its own.
                if let Some((below, owner)) = types::domain(one)
                    && let TypeName::Named { schema, name } = TypeName::named(one)
                {
                    w.bytes(&schema);
                    w.bytes(&name);
                    owners.push(owner);
                    left.push(below);
                } else {
                    let parts = nested_types::parts(one, &mut fields);
                    w.u32(parts.len() as u32);
                    left.extend(parts);
                }
            }
            Self { bytes: out, owners }
        }
    }

    /// The same of a table that this transaction has locked.
    pub(super) fn of_locked(table: Oid) -> Self {
        // SAFETY: inside that transaction; closed as it was opened.
        unsafe {
            let open = pg_sys::relation_open(table, pg_sys::NoLock as i32);
            let structure = Self::of(open, |one| nested_types::columns(one));
            pg_sys::relation_close(open, pg_sys::NoLock as i32);
            structure
        }
    }

    /// An ERROR if values of another structure would pass for those of a domain here.
    pub(super) fn require(&self, theirs: &[u8], schema: &[u8], name: &[u8]) {
        if self.bytes != theirs && self.owners.len() > 1 {
            error::differs(schema, name, "its values consist of other types here");
        }
    }
}
