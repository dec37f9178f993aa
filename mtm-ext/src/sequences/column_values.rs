//! What the values of columns say of a sequence. A copy of a node knows what that node has handed out; what the
//! others had stands only in the columns that take their values from there.

use super::{definition, ereport_spi, last_value};
use crate::pg::encoding::{SqlText, as_database};
use crate::pg::parse::c_text;
use crate::pg::shmem::health::Values;
use crate::pg::spi::Spi;
use crate::rows::query_as_owner::{self, Question};
use mtm_core::NodeId;
use mtm_core::sequence::{Definition, Share};
use pgrx::pg_sys;
use pgrx::spi::Result;

/// Each sequence with the tables and columns that it fills: its own column, and those of which it is
/// the default. Partitions stand for themselves, as some may be on other servers. Anybody may name a sequence in a
/// default: that counts if the table's owner could move the sequence himself.
const COLUMNS: &str = "SELECT u.sequence, pg_catalog.format('%I.%I', n.nspname, l.relname), \
    pg_catalog.quote_ident(a.attname), l.oid \
    FROM (SELECT d.objid AS sequence, d.refobjid AS relation, d.refobjsubid AS number \
          FROM pg_catalog.pg_depend d WHERE d.classid = 'pg_class'::regclass \
          AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0 AND d.deptype IN ('a', 'i') \
          UNION SELECT d.refobjid, v.adrelid, v.adnum \
          FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_attrdef v ON v.oid = d.objid \
          WHERE d.classid = 'pg_attrdef'::regclass AND d.refclassid = 'pg_class'::regclass \
          AND pg_catalog.pg_get_expr(v.adbin, v.adrelid) ~ '^nextval[(]''([^'']|'''')*''::regclass[)]$') u \
    JOIN pg_catalog.pg_class s ON s.oid = u.sequence AND s.relkind = 'S' \
    JOIN pg_catalog.pg_attribute a ON a.attrelid = u.relation AND a.attnum = u.number \
    JOIN pg_catalog.pg_type y ON y.oid = a.atttypid \
    AND coalesce(nullif(y.typbasetype, 0), y.oid) \
        IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype) \
    CROSS JOIN LATERAL (SELECT u.relation AS oid UNION \
        SELECT relid::oid FROM pg_catalog.pg_partition_tree(u.relation)) t \
    JOIN pg_catalog.pg_class l ON l.oid = t.oid AND l.relkind = 'r' \
    JOIN pg_catalog.pg_namespace n ON n.oid = l.relnamespace \
    JOIN pg_catalog.pg_class p ON p.oid = u.relation \
    WHERE CASE s.relkind WHEN 'S' THEN p.relowner = s.relowner \
        OR pg_catalog.has_sequence_privilege(p.relowner, s.oid, 'USAGE, UPDATE') END";

/// Lets these sequences go on behind the values that their columns have.
pub(super) fn go_behind(sequences: &[pg_sys::Oid]) {
    let Some(alone) = NodeId::new(1).and_then(|one| Share::new(one, 1)) else { return };
    for (relid, last) in last_values(sequences, definition) {
        let all = definition(relid);
        last_value::advance(relid, |at| all.beyond(alone, at, last));
    }
}

/// The last value that each column has from one of these sequences, which are defined like this. What a single
/// server could not have handed out, or only at its very end, was written by somebody and does not count.
pub(super) fn last_values(
    sequences: &[pg_sys::Oid],
    all: impl Fn(pg_sys::Oid) -> Definition,
) -> Vec<(pg_sys::Oid, i64)> {
    if sequences.is_empty() {
        return Vec::new();
    }
    let columns = Spi::connect(|client| {
        let rows = client.select(COLUMNS, None, &[])?;
        let read = rows.map(|row| {
            let (name, column) = (
                row.get::<SqlText>(2)?.map(String::from),
                row.get::<SqlText>(3)?.map(String::from),
            );
            let table = (row.get::<pg_sys::Oid>(4)?, name.unwrap_or_default());
            Ok((row.get::<pg_sys::Oid>(1)?, table, column.unwrap_or_default()))
        });
        read.collect::<Result<Vec<_>>>()
    });
    let mut values = Vec::new();
    for (relid, (table, name), column) in columns.unwrap_or_else(|e| ereport_spi(&e)) {
        let Some(relid) = relid.filter(|relid| sequences.contains(relid)) else { continue };
        let Some(table) = table else { continue };
        let all = all(relid);
        if !all.cycle
            && let Some(last) = last_value(&all, table, &name, &column)
        {
            values.push((relid, last));
        }
    }
    values
}

/// The value of a column that a single server would have handed out last.
fn last_value(all: &Definition, table: pg_sys::Oid, name: &str, column: &str) -> Option<i64> {
    let (min, max, last) = if all.increment > 0 {
        (all.min, all.max.saturating_sub(all.increment), "floor(pg_catalog.max")
    } else {
        (all.min.saturating_sub(all.increment), all.max, "ceil(pg_catalog.min")
    };
    let query = format!(
        "SELECT pg_catalog.{last}({column})::numeric)::int8 FROM ONLY {name} \
         WHERE {column} BETWEEN '{min}'::int8 AND '{max}'::int8"
    );
    let query = c_text(&as_database(&query));
    let rows = query_as_owner::rows(Question { table, query: &query, values: Values::Ours });
    core::str::from_utf8(&rows).ok()?.trim_end().parse().ok()
}
