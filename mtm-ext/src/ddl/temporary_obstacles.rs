//! Temporary objects that need permanent ones, or that these need. They keep a returning node from repeating a schema change.

use super::dropped_roles;
use crate::pg::spi::Spi;
use crate::pg::{proc, sqlrun, xact};
use pgrx::pg_sys::{self, Oid};
use std::collections::BTreeSet;

/// Schema, catalog and number of each that is no part of another. The need may be that of a part, as the rule of a view.
const NEEDY: &str = "WITH RECURSIVE part(schema, wholeclass, whole, classid, objid) AS ( \
       SELECT refobjid, classid, objid, classid, objid FROM pg_catalog.pg_depend AS d \
       WHERE refclassid = 2615 AND refobjid IN \
         (SELECT oid FROM pg_catalog.pg_namespace WHERE pg_catalog.pg_is_other_temp_schema(oid)) \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend \
           WHERE (classid, objid, objsubid) = (d.classid, d.objid, 0) AND deptype IN ('i', 'e')) \
     UNION SELECT schema, wholeclass, whole, d.classid, d.objid FROM part AS p \
       JOIN pg_catalog.pg_depend AS d ON (refclassid, refobjid) = (p.classid, p.objid) AND deptype IN ('a', 'i')) \
     SELECT schema, wholeclass, whole FROM part JOIN pg_catalog.pg_depend USING (classid, objid) \
       WHERE refclassid <> 2615 AND refobjid >= 16384 AND (refclassid, refobjid) NOT IN (SELECT classid, objid FROM part) \
     UNION SELECT schema, wholeclass, whole FROM part AS p \
       JOIN pg_catalog.pg_depend AS d ON (refclassid, refobjid) = (p.classid, p.objid) \
       WHERE (d.classid, d.objid) NOT IN (SELECT classid, objid FROM part)";

/// Drops those that a crash has left, which no autovacuum would do for a view or a function. Returns whether there was one. In
/// no transaction.
pub(crate) fn drop_orphans() -> bool {
    xact::act_as_worker();
    sqlrun::in_transaction(|| {
        // A session that takes a schema over afterwards has none of these.
        let left = || needy().into_iter().find(|(schema, ..)| user(*schema).is_none());
        let mut has_dropped = false;
        // One by one: it may take others along.
        while let Some((_, class, object)) = left() {
            // SAFETY: it was just found. If such a session has removed it since, the server raises an ERROR.
            unsafe { dropped_roles::remove((class, object)) };
            has_dropped = true;
        }
        has_dropped
    })
}

/// Ends the sessions that have such ones, rather than take an object from under them. In no transaction.
pub(crate) fn end_sessions() {
    let needy = sqlrun::in_transaction(needy);
    let users: BTreeSet<i32> = needy.into_iter().filter_map(|(schema, ..)| user(schema)).collect();
    for pid in users {
        pgrx::log!(
            "multimaster: ending process {pid}, whose temporary objects may be in the way of a schema change"
        );
        proc::terminate_pid(pid);
    }
}

fn needy() -> Vec<(Oid, Oid, Oid)> {
    // With a new snapshot each time.
    Spi::connect_mut(|client| {
        let rows = client.update(NEEDY, None, &[]).expect("a plain query");
        rows.filter_map(|row| Some((row.get(1).ok()??, row.get(2).ok()??, row.get(3).ok()??)))
            .collect()
    })
}

/// The pid of the session that has this temporary schema.
fn user(schema: Oid) -> Option<i32> {
    // SAFETY: the server's array of processes is there for ever, and it reads these fields without a lock, too.
    unsafe {
        let all = &*pg_sys::ProcGlobal;
        (0..all.allProcCount as usize).find_map(|at| {
            let one = all.allProcs.add(at);
            let has = (*one).databaseId == pg_sys::MyDatabaseId && (*one).tempNamespaceId == schema;
            let pid = (*one).pid;
            (has && proc::lives(at as proc::ProcNo, pid)).then_some(pid)
        })
    }
}
