//! Plain indexes of large tables are built behind the rows, which is faster than entering each row.
//!
//! Nothing notes which ones are left: they are those that only the old side has. So one that is created there
//! meanwhile comes along, too.

use super::names::hex;
use super::sides::{Sides, TABLES};
use crate::progress::Step;
use crate::sql::{Node, Session};
use anyhow::{Context, Result, bail};

/// Tables from this size on are large, in bytes.
const LARGE: u32 = 8 * 1024 * 1024;

/// Something about each index `i` that its definition says all about, that runs no function of a user, and that
/// neither a constraint nor the search for a changed row needs. Its table is `c`, in the schema `n`.
fn plain(what: &str, condition: &str) -> String {
    format!(
        "SELECT {what} FROM pg_index AS x JOIN pg_class AS i ON i.oid = x.indexrelid, {TABLES} \
         AND x.indrelid = c.oid AND x.indisvalid AND x.indexprs IS NULL AND x.indpred IS NULL \
         AND NOT (x.indisunique OR x.indisexclusion OR x.indisclustered OR i.relispartition) \
         AND obj_description(i.oid, 'pg_class') IS NULL AND c.relreplident = 'd' \
         AND EXISTS (SELECT FROM pg_index AS k WHERE k.indrelid = c.oid AND k.indisprimary AND k.indimmediate) \
         AND {condition}"
    )
}

/// An index as [`super::schema`] names it.
const LINE: &str =
    "translate(format('index %I of %I.%I', i.relname, n.nspname, c.relname), E'\\n\\r', '  ')";

/// Executes a statement that came as hex: names may have line breaks.
fn execute(statement: &str) -> Result<String> {
    Ok(format!(
        "DO $do$ BEGIN EXECUTE convert_from(decode('{}', 'hex'), 'UTF8'); END $do$;",
        hex(statement)?
    ))
}

/// Statements that take them away again from a schema that was just loaded.
pub(super) fn put_off(old: &mut Session) -> Result<String> {
    let drop =
        "encode(convert_to(format('DROP INDEX %I.%I', n.nspname, i.relname), 'UTF8'), 'hex')";
    let all = old.ask(&plain(drop, &format!("pg_relation_size(c.oid) >= {LARGE}")))?;
    all.concat().iter().map(|statement| execute(statement)).collect()
}

/// Those that the new side may lack until [`bring`].
pub(super) fn may_come_later(old: &Node) -> Result<Vec<String>> {
    Ok(old.ask(&plain(LINE, "true"), &[])?.concat())
}

/// Builds those that the new side lacks.
pub(super) fn bring(sides: &Sides) -> Result<()> {
    let there = format!(
        "SELECT {LINE} FROM pg_index AS x JOIN pg_class AS i ON i.oid = x.indexrelid, {TABLES} AND x.indrelid = c.oid"
    );
    let there = sides.new.ask(&there, &[])?.concat();
    let what = format!("{LINE}, encode(convert_to(pg_get_indexdef(i.oid), 'UTF8'), 'hex')");
    for row in sides.old.ask(&plain(&what, "true"), &[])? {
        let [index, definition] = row.as_slice() else { bail!("unexpected answer") };
        if !there.contains(index) {
            let step = Step::begin(&format!("building {index}"));
            let built = sides.new.ask(&execute(definition)?, &[]);
            built.with_context(|| format!("the new side could not build {index}"))?;
            step.end();
        }
    }
    Ok(())
}
