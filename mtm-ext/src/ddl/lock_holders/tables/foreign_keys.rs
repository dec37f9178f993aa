//! The tables at the other end of foreign keys, which are locked for the triggers that they have.

use super::ask;
use super::dependents::relation;
use super::recursion::Recursion;
use crate::pg::inheritance;
use crate::pg::parse::strings;
use pgrx::pg_sys::{self, Oid};

/// The tables that refer to table `$2`.
pub(super) const REFERRING: &str = "SELECT conrelid FROM pg_constraint \
     WHERE contype = 'f' AND confrelid = $2 AND $1 <> 0 AND $3 = ''";

/// The same without partitions that have their foreign key from their parent.
pub(super) const REFERRING_ROOTS: &str = "SELECT conrelid FROM pg_constraint f \
     WHERE contype = 'f' AND confrelid = $2 AND $1 <> 0 AND $3 = '' \
     AND NOT EXISTS (SELECT FROM pg_constraint WHERE oid = f.conparentid AND conrelid <> f.conrelid)";

/// Those to which it refers.
pub(super) const REFERRED: &str = "SELECT confrelid FROM pg_constraint \
     WHERE contype = 'f' AND conrelid = $2 AND $1 <> 0 AND $3 = ''";

/// The table to which foreign key `$3` of table `$2` refers.
pub(super) const REFERRED_BY_KEY: &str = "SELECT confrelid FROM pg_constraint \
     WHERE contype = 'f' AND conrelid = $2 AND conname = $3 AND $1 <> 0";

/// The same if that is enforced, and if it is not. From version 18 on.
pub(super) const REFERRED_IN_FORCE: &str = "SELECT confrelid FROM pg_constraint \
     WHERE contype = 'f' AND conrelid = $2 AND conname = $3 AND $1 <> 0 AND conenforced";
pub(super) const REFERRED_IN_VAIN: &str = "SELECT confrelid FROM pg_constraint \
     WHERE contype = 'f' AND conrelid = $2 AND conname = $3 AND $1 <> 0 AND NOT conenforced";

/// Those that refer to its unique constraint `$3`. The server drops the newest key first.
pub(super) const REFERRING_TO_KEY: &str = "SELECT f.conrelid FROM pg_constraint f JOIN pg_constraint u USING (conindid) \
     WHERE f.contype = 'f' AND u.contype <> 'f' AND u.conrelid = $2 AND u.conname = $3 AND $1 <> 0 ORDER BY f.oid DESC";

/// Those to which its column `$3` refers.
pub(super) const REFERRED_BY_COLUMN: &str = "SELECT confrelid FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid \
     WHERE contype = 'f' AND conrelid = $2 AND attname = $3 AND attnum = ANY (conkey) AND $1 <> 0 \
     ORDER BY pg_constraint.oid DESC";

/// Those that refer to that column.
pub(super) const REFERRING_TO_COLUMN: &str = "SELECT conrelid FROM pg_constraint JOIN pg_attribute ON attrelid = confrelid \
     WHERE contype = 'f' AND confrelid = $2 AND attname = $3 AND attnum = ANY (confkey) AND $1 <> 0";

/// Those to which partitions of table `$2` refer by a valid foreign key of their own whose [`shape`] is `$3`.
pub(super) const REFERRED_BY_PARTITIONS: &str = "WITH RECURSIVE below(part) AS (SELECT $2 UNION \
       SELECT inhrelid FROM below JOIN pg_inherits ON inhparent = part JOIN pg_partitioned_table ON partrelid = part) \
     SELECT confrelid FROM below JOIN pg_constraint ON conrelid = part \
     WHERE contype = 'f' AND convalidated AND conparentid = 0 AND part <> $2 AND $1 <> 0 \
     AND $3 = concat(confupdtype, confdeltype, confmatchtype, condeferrable, condeferred, \
       (SELECT string_agg(attname, ' ' ORDER BY array_position(conkey, attnum)) FROM pg_attribute \
         WHERE attrelid = part AND attnum = ANY (conkey)))";

/// What a new foreign key must have in common with a partition's to take that over: actions, timing and columns.
///
/// # Safety
/// A foreign key of the parser.
pub(super) unsafe fn shape(key: &pg_sys::Constraint) -> Vec<u8> {
    let actions = [key.fk_upd_action, key.fk_del_action, key.fk_matchtype].map(|one| one as u8);
    let timing = [key.deferrable, key.initdeferred].map(|is| if is { b't' } else { b'f' });
    // SAFETY: the caller's promise: it names its columns by strings.
    let columns = unsafe { strings(key.fk_attrs) }.join(&b' ');
    [&actions[..], &timing, &columns].concat()
}

/// What one of these queries finds, with all partitions: each has the triggers.
pub(super) fn other_ends(query: &str, table: Oid, name: &[u8]) -> Vec<Oid> {
    let below = |table| match Recursion::Partitions.goes_below(table) {
        true => inheritance::with_attached(table),
        false => vec![table],
    };
    ask(query, relation(table), name).into_iter().flat_map(below).collect()
}
