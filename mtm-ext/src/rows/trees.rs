//! Values of the types `pg_node_tree` and `pg_mcv_list` in users' tables.
//!
//! They name types and functions by number. On another node that may be any other one's, and `pg_get_expr()` or
//! `pg_mcv_list_items()` would take a constant for an address, or read a field that a row has not. So such a value travels only
//! in a table that none but superusers get at, such as their copy of a catalog.

use crate::pg::{bgworker, catalog, compat, rights};
use core::cell::Cell;
use core::ptr::null_mut;
use pgrx::pg_sys::{self, FirstUnpinnedObjectId, Oid};
use std::collections::HashSet;

thread_local! {
    /// The table that was last found to be so in this transaction.
    static CLOSED: Cell<Oid> = const { Cell::new(pg_sys::InvalidOid) };
}

/// Another transaction is sent.
pub(super) fn forget() {
    CLOSED.set(pg_sys::InvalidOid);
}

/// Whether values of this type have numbers of other types in them.
pub(super) fn names_types(of: Oid) -> bool {
    [pg_sys::PG_NODE_TREEOID, pg_sys::PG_MCV_LISTOID].contains(&of)
}

/// An ERROR if a value of such a type cannot travel in a row of this table. Inside a transaction, or with a snapshot for
/// catalogs.
pub(super) fn check(table: Oid, of: Oid, value: &[u8]) {
    let (name, is_users): (_, fn(&[u8]) -> bool) = match of {
        pg_sys::PG_MCV_LISTOID => ("pg_mcv_list", lists_users_values),
        _ => ("pg_node_tree", names_users_object),
    };
    if CLOSED.get() == table || !is_users(value) {
        return;
    }
    let (roles, ways) = (ordinary_roles(), ways_to(table));
    if roles.iter().any(|role| ways.iter().any(|way| may_use(*role, *way, &roles))) {
        bgworker::raise("0A000", &format!("a {name} names a user's object"), "cast it to text");
    }
    CLOSED.set(table);
}

/// Every large number counts as an object's, unless its field is known to have others: the server takes the shape of rows from
/// functions and operators, too, and trusts it. What `initdb` makes behind the host's collations differs between nodes as well.
fn names_users_object(tree: &[u8]) -> bool {
    const OTHERS: [&str; 9] = [
        "location",
        "stmt_len",
        "list_start",
        "list_end",
        "typmod",
        "typeMod",
        "Typmod",
        "constvalue",
        "frameOptions",
    ];
    let mut field = "";
    let mut words =
        tree.split(|byte| *byte == b' ').filter_map(|word| core::str::from_utf8(word).ok());
    words.any(|word| {
        if word.starts_with(':') {
            field = word;
        }
        let number = word.trim_matches(['(', ')', '}']).parse::<u32>();
        number.is_ok_and(|oid| oid >= FirstUnpinnedObjectId)
            && !OTHERS.iter().any(|other| field.contains(other))
    })
}

/// A list begins with three numbers of four bytes, the number of its columns in two, and their types.
fn lists_users_values(list: &[u8]) -> bool {
    let Some((count, rest)) = list.get(12..).and_then(<[u8]>::split_first_chunk) else {
        return true;
    };
    let mut kinds = rest.as_chunks().0.iter().take(u16::from_ne_bytes(*count).into());
    kinds.any(|oid| u32::from_ne_bytes(*oid) >= FirstUnpinnedObjectId)
}

/// Also the server's own: what a member has made in the name of one outlasts his membership.
fn ordinary_roles() -> Vec<Oid> {
    catalog::roles().into_iter().filter(|role| !rights::is_superuser(*role)).collect()
}

fn may_use(role: Oid, relation: Oid, ordinary: &[Oid]) -> bool {
    let all_data = [pg_sys::ROLE_PG_READ_ALL_DATA, pg_sys::ROLE_PG_WRITE_ALL_DATA];
    // SAFETY: catalog look-ups.
    let is_member =
        |user: &Oid| unsafe { *user != role && pg_sys::is_member_of_role_nosuper(*user, role) };
    // These two may use every table: that counts only while they have a member.
    let has_rights = !all_data.contains(&role.to_u32()) || ordinary.iter().any(is_member);
    let of_columns = pg_sys::ACL_SELECT | pg_sys::ACL_INSERT | pg_sys::ACL_UPDATE;
    let (mode, any) = (of_columns as pg_sys::AclMode, pg_sys::AclMaskHow::ACLMASK_ANY);
    // SAFETY: catalog look-ups for a relation that the same snapshot has shown.
    unsafe {
        compat::is_owner_of_relation(relation, role)
            || has_rights
                && (compat::may_use_relation(relation, role, of_columns | pg_sys::ACL_TRIGGER)
                    || pg_sys::pg_attribute_aclcheck_all(relation, role, mode, any)
                        == pg_sys::AclResult::ACLCHECK_OK)
    }
}

/// The table, and the relations through which it is used without a right on itself: parents, views, and those with rules.
fn ways_to(table: Oid) -> HashSet<Oid> {
    let (mut all, mut open) = (HashSet::from([table]), vec![table]);
    while let Some(one) = open.pop() {
        open.extend(above(one).into_iter().filter(|next| all.insert(*next)));
    }
    all
}

fn above(relation: Oid) -> Vec<Oid> {
    // Catalogs, each with its index.
    const INHERITS: [u32; 2] = [2611, 2680];
    const DEPENDS: [u32; 2] = [2608, 2674];
    const RULES: [u32; 2] = [2618, 2692];
    /// Where `ev_class` is, behind a number and a name.
    const RULE_OF: usize = size_of::<Oid>() + size_of::<pg_sys::NameData>();
    let (mut found, mut rules) = (Vec::new(), Vec::new());
    // SAFETY: rows of the first two catalogs begin with two numbers: of child and parent, and of the class and object
    // that needs another.
    unsafe {
        let first = |row| pg_sys::GETSTRUCT(row).cast::<[Oid; 2]>().read();
        let [catalog, index] = INHERITS.map(Oid::from);
        catalog::scan(catalog, Some(index), [(1, relation)], null_mut(), |row| {
            found.push(first(row)[1]);
            false
        });
        let [catalog, index] = DEPENDS.map(Oid::from);
        let needed = [(4, pg_sys::RelationRelationId), (5, relation)];
        catalog::scan(catalog, Some(index), needed, null_mut(), |row| {
            let [class, object] = first(row);
            rules.extend((class.to_u32() == RULES[0]).then_some(object));
            false
        });
        let [catalog, index] = RULES.map(Oid::from);
        for rule in rules {
            catalog::scan(catalog, Some(index), [(1, rule)], null_mut(), |row| {
                found.push(pg_sys::GETSTRUCT(row).byte_add(RULE_OF).cast::<Oid>().read());
                true
            });
        }
    }
    found
}
