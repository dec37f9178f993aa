//! Statements that repair a table reach all its rows, also where its policies bind its owner.
//!
//! The server's own way past forced policies would hold for every table, also for those behind other owners' views,
//! which this owner's rules and checks can read. So only the places where a repair itself names the table are freed.

use crate::ddl::watched;
use crate::pg::compat::{Checked, expression_tree_walker, query_tree_walker};
use crate::pg::parse::{elements, tag};
use core::ffi::c_void;
use pgrx::pg_sys::{self, NodeTag, Oid};

static mut PREVIOUS: pg_sys::post_parse_analyze_hook_type = None;

/// Installs the hook.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::post_parse_analyze_hook;
        pg_sys::post_parse_analyze_hook = Some(analyzed);
    }
}

/// Before rules and policies are applied. A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn analyzed(
    state: *mut pg_sys::ParseState,
    query: *mut pg_sys::Query,
    jumble: *mut pg_sys::JumbleState,
) {
    // SAFETY: the server's arguments.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(state, query, jumble);
        }
        let repair = watched::repair().filter(|repair| repair.text == (*state).p_sourcetext);
        if let Some(mut table) = repair.and_then(|repair| repair.table) {
            free(query.cast(), (&raw mut table).cast());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn free(node: *mut pg_sys::Node, table: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: a node of a query, read as what its tag says, and the table of `analyzed`.
    unsafe {
        if tag(node) != NodeTag::T_Query {
            return expression_tree_walker(node, free, table);
        }
        let query = node.cast::<pg_sys::Query>();
        for entry in elements::<pg_sys::RangeTblEntry>((*query).rtable) {
            if (*entry).relid == *table.cast::<Oid>() {
                Checked { query, entry }.check_role(pg_sys::BOOTSTRAP_SUPERUSERID.into());
            }
        }
        query_tree_walker(query, free, table, 0)
    }
}
