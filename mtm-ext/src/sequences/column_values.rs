//! What the values of columns say of a sequence. A copy of a node knows what that node has handed out; what the
//! others had stands only in the columns that take their values from there.

use super::{column_scan, definition, ereport_spi, last_value};
use crate::pg::spi::Spi;
use mtm_core::NodeId;
use mtm_core::sequence::{Definition, Share};
use pgrx::pg_sys;
use pgrx::spi::Result;

/// Each sequence with the tables and columns that it fills: its own column, and those of which it is
/// the default. Partitions stand for themselves, as some may be on other servers. Anybody may name a sequence in a
/// default: that counts if the table's owner could move the sequence himself.
const COLUMNS: &str = "SELECT u.sequence, l.oid, c.attnum \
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
    JOIN pg_catalog.pg_class l ON l.oid = t.oid AND l.relkind = 'r' AND l.relpersistence <> 't' \
    JOIN pg_catalog.pg_attribute c ON c.attrelid = l.oid AND c.attname = a.attname \
    JOIN pg_catalog.pg_class p ON p.oid = u.relation \
    WHERE CASE s.relkind WHEN 'S' THEN p.relowner = s.relowner \
        OR pg_catalog.has_sequence_privilege(p.relowner, s.oid, 'USAGE, UPDATE') END";

/// Lets these sequences go on behind the values that their columns have.
pub(super) fn go_behind(sequences: &[pg_sys::Oid]) {
    let Some(alone) = NodeId::new(1).and_then(|one| Share::new(one, 1)) else { return };
    for (relid, last) in last_values(sequences, definition) {
        let all = definition(relid);
        last_value::advance(relid, |at| all.beyond(alone, at.own, last).into());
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
            Ok((row.get::<pg_sys::Oid>(1)?, row.get::<pg_sys::Oid>(2)?.zip(row.get::<i16>(3)?)))
        });
        read.collect::<Result<Vec<_>>>()
    });
    let mut values = Vec::new();
    for (relid, column) in columns.unwrap_or_else(|e| ereport_spi(&e)) {
        let Some(relid) = relid.filter(|relid| sequences.contains(relid)) else { continue };
        let Some((table, column)) = column else { continue };
        let all = all(relid);
        if !all.cycle
            && let Some(last) = column_scan::last_value(&all, table, column)
        {
            values.push((relid, last));
        }
    }
    values
}
