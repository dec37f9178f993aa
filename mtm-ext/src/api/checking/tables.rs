//! Replicated tables, and the SQL that tells their rows apart.

use super::owner_queries;
use super::sessions::{Failure, Session, fail};
use crate::pg::parse;
use crate::pg::shmem::health::Values;
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::Oid;

/// A column, as SQL names it.
#[derive(Debug)]
pub struct Column {
    pub name: String,
    /// Its type, or that of its domain.
    base: String,
    /// The server's own type for literals, if it is one.
    own_type: Option<String>,
    /// Computed by the server from others.
    pub generated: bool,
    /// Whether values can only be given when a row is inserted.
    pub always: bool,
    in_key: bool,
    /// Whether an `=` of the server's own compares it with a literal, if it is in the key. Not where a third role owns
    /// the type: with a cast of his the server would choose another one.
    has_equality: bool,
}

/// The condition for all rows.
pub const ALL: &str = "true";

/// A table whose rows are to be compared.
#[derive(Debug)]
pub struct Table {
    /// With its schema, as SQL names it.
    pub name: String,
    oid: u32,
    /// How many rows it has, about.
    pub rows: u64,
    pub is_view: bool,
    pub columns: Vec<Column>,
    /// The condition for rows `r` that are compared.
    pub which: String,
    /// Whether repairs change only the version of a row that was compared: a client's newer one is right.
    pub pins_versions: bool,
}

/// `text` as the server writes a literal.
pub fn literal(text: &str) -> String {
    String::from_utf8_lossy_owned(parse::literal(text.as_bytes()))
}

const NO_ROWS: &str = "Rows of unlogged, temporary and foreign tables, and of tables that were made local, \
     stay on their node.";

/// The condition for a relation `c` that does not belong to this extension, whose rows are each node's own. Users
/// may have tables in its schema, and can add theirs to other extensions, the referee's among them.
pub const IS_USERS: &str = "NOT EXISTS (SELECT FROM pg_catalog.pg_depend AS d \
     JOIN pg_catalog.pg_extension AS e ON e.oid = d.refobjid \
     WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = c.oid AND d.deptype = 'e' \
       AND d.refclassid = 'pg_catalog.pg_extension'::pg_catalog.regclass \
       AND e.extname = 'multimaster')";

/// The condition for a relation `c` that has rows of users, which all nodes have unless it is local.
pub fn with_rows() -> String {
    format!(
        "(c.relkind = 'r' OR c.relkind = 'm' AND c.relispopulated) AND c.relpersistence = 'p'
         AND c.oid >= 16384 AND {IS_USERS}"
    )
}

/// The replicated tables: all, or `relation` and its partitions.
pub fn list(own: &mut Session, relation: Option<Oid>) -> Result<Vec<Table>, Failure> {
    let which = relation.map_or_else(String::new, |oid| {
        let oid = oid.to_u32();
        format!("AND (c.oid = {oid} OR c.oid IN (SELECT relid FROM pg_partition_tree({oid})))")
    });
    let rows = own.ask(&format!(
        "SELECT c.oid, format('%I.%I', n.nspname, c.relname), c.relkind = 'm'
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
          WHERE {} {which}
          ORDER BY 2",
        with_rows()
    ))?;
    let mut tables = Vec::new();
    for row in rows {
        let [oid, name, is_view] = &take(row);
        let oid = oid.parse().unwrap_or(0);
        if !crate::ddl::is_local(Oid::from(oid)) {
            let (name, is_view, which) = (name.clone(), is_view == "t", ALL.to_owned());
            tables.push(Table {
                name,
                oid,
                rows: 0,
                is_view,
                columns: Vec::new(),
                which,
                pins_versions: false,
            });
        }
    }
    if let (Some(oid), true) = (relation, tables.is_empty()) {
        let name = crate::pg::sqlrun::relation_name(oid);
        let code = PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE;
        report::error(code, format!("\"{name}\" has no replicated rows"), NO_ROWS, "");
    }
    Ok(tables)
}

/// A relation and its partitions, as SQL names them.
pub fn family(own: &mut Session, relation: Oid) -> Vec<String> {
    let oid = relation.to_u32();
    let names = own.ask(&format!(
        "SELECT format('%I.%I', n.nspname, c.relname)
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
          WHERE c.oid = {oid} OR c.oid IN (SELECT relid FROM pg_partition_tree({oid}))"
    ));
    names.unwrap_or_else(|failure| fail(&failure)).into_iter().flatten().flatten().collect()
}

/// So many values of a row; NULL is empty.
pub fn take<const N: usize>(row: Vec<Option<String>>) -> [String; N] {
    let mut values = row.into_iter().map(Option::unwrap_or_default);
    core::array::from_fn(|_| values.next().unwrap_or_default())
}

impl Table {
    /// Its number on this node.
    pub const fn oid(&self) -> Oid {
        Oid::from_u32(self.oid)
    }

    /// Finds out which columns it has, and which of them are its key.
    pub fn describe(&mut self, own: &mut Session) -> Result<(), Failure> {
        let rows = own.ask(&format!(
            "SELECT quote_ident(a.attname), coalesce(nullif(t.typbasetype, 0), t.oid)::regtype,
                    a.attgenerated <> '', a.attidentity = 'a', coalesce(a.attnum = ANY (k.key), false),
                    CASE WHEN coalesce(nullif(t.typbasetype, 0), t.oid) < 16384
                         THEN format_type(coalesce(nullif(t.typbasetype, 0), t.oid), -1) END,
                    t.typcategory <> 'C' AND (t.typcategory <> 'E' OR t.typtype = 'e')
                      AND (t.oid < 16384 OR k.indclass[array_position(k.key, a.attnum) - 1] < 16384)
                      AND (SELECT b.typtype <> 'd' AND pg_has_role(b.typowner, c.relowner, 'USAGE') FROM pg_type b, pg_class c
                            WHERE b.oid = coalesce(nullif(t.typbasetype, 0), t.oid) AND c.oid = a.attrelid)
               FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
               LEFT JOIN (SELECT (i.indkey::int2[])[0:i.indnkeyatts - 1] AS key, i.indclass FROM pg_index i
                           WHERE i.indrelid = {oid} AND i.indisunique AND i.indisvalid AND i.indimmediate
                             AND i.indpred IS NULL AND i.indexprs IS NULL
                             AND NOT EXISTS (SELECT FROM pg_attribute n
                                              WHERE n.attrelid = i.indrelid AND NOT n.attnotnull
                                                AND n.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))
                           ORDER BY i.indisprimary DESC, i.indexrelid LIMIT 1) k ON true
              WHERE a.attrelid = {oid} AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
            oid = self.oid
        ))?;
        let column = |row| {
            let [name, base, generated, always, in_key, own_type, has_equality] = take(row);
            let is = |text: String| text == "t";
            let (generated, always) = (is(generated), is(always));
            let own_type = Some(own_type).filter(|name| !name.is_empty());
            let (in_key, has_equality) = (is(in_key), is(has_equality));
            Column { name, base, own_type, generated, always, in_key, has_equality }
        };
        self.columns = rows.into_iter().map(column).collect();
        Ok(())
    }

    /// Locks it until the savepoint `compared` is rolled back to, and says which columns it has there,
    /// whether the snapshot shows its rows, how many there are, about, and whether it can be read at all, which
    /// a materialized view WITH NO DATA cannot. The snapshot does not show the rows when the
    /// table has been written anew since: by TRUNCATE, for example, or REFRESH, whose rows each snapshot
    /// shows on one node and none on the others.
    pub fn lock(&self) -> String {
        format!(
            "{};
             SELECT (SELECT coalesce(string_agg(quote_ident(attname) || ' ' || format_type(atttypid, atttypmod), ', '
                                                ORDER BY attnum), '')
                       FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped),
                    c.relfilenode = pg_relation_filenode(t.oid),
                    greatest(c.reltuples, pg_relation_size(t.oid) / 200)::int8, c.relispopulated
               FROM (SELECT {}::regclass::oid) AS t(oid) LEFT JOIN pg_class AS c ON c.oid = t.oid",
            owner_queries::rows(&self.name, owner_queries::LOCK_ONLY, Values::Ours),
            literal(&self.name)
        )
    }

    /// Whose values stand in [`Self::which`].
    pub fn values(&self) -> Values {
        if self.which == ALL { Values::Ours } else { Values::OfColumns }
    }

    fn key(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.in_key)
    }

    /// Whether a key names its rows.
    pub fn has_key(&self) -> bool {
        self.key().next().is_some()
    }

    /// Whether its rows can be compared in parts, from one key to another. The server must know the keys' types
    /// when it reads the query: values of users' types would call their functions already then.
    pub fn has_parts(&self) -> bool {
        self.has_key() && self.key().all(|column| column.own_type.is_some())
    }

    /// Compares only the rows behind this key from now on; all if there is none.
    pub fn begin_behind(&mut self, key: Option<&str>) {
        if let Some(key) = key.filter(|_| self.has_parts()) {
            self.which = format!("ROW({}) > ROW({key})", self.key_values());
        }
    }

    /// The key at which so many of these rows end, as [`Self::begin_behind`] wants it.
    pub fn key_after(&self, rows: u64) -> String {
        let key = listed(self.key().map(Column::typed_literal), ", ");
        format!(
            "SELECT {key} FROM ONLY {} r WHERE {} ORDER BY {} OFFSET {} LIMIT 1",
            self.name,
            self.which,
            self.key_values(),
            rows - 1
        )
    }

    /// Compares no rows behind this key, and so about so many.
    pub fn end_at(&mut self, key: &str, rows: u64) {
        self.rows = self.rows.min(rows);
        self.which += &format!(" AND ROW({}) <= ROW({key})", self.key_values());
    }

    fn key_values(&self) -> String {
        self.key().map(Column::value).collect::<Vec<_>>().join(", ")
    }

    /// The row `r` as text.
    pub fn row(&self) -> String {
        let value = |column: &Column| match column.base.as_str() {
            "bytea" => format!("md5(r.{})", column.name),
            _ => column.shown(),
        };
        format!("ROW({})::text", self.columns.iter().map(value).collect::<Vec<_>>().join(", "))
    }

    /// How many bytes the large values of the row `r` have.
    pub fn size_of_row(&self) -> String {
        let large =
            |column: &&Column| ["bytea", "text", "character varying"].contains(&&column.base[..]);
        let size = |column: &Column| format!(" + coalesce(octet_length(r.{}), 0)", column.name);
        self.columns
            .iter()
            .filter(large)
            .map(size)
            .fold("0::int8".to_owned(), |all, one| all + &one)
    }

    /// What names the row `r`: a condition in SQL if there is a key, otherwise a digest.
    pub fn name_of_row(&self) -> String {
        if !self.has_key() {
            return format!("md5({})", self.row());
        }
        let (forms, values): (Vec<_>, Vec<_>) = self.key().map(|c| (c.finds(), c.shown())).unzip();
        format!("format({}, {})", literal(&forms.join(" AND ")), values.join(", "))
    }

    /// The condition in SQL for all rows that are like `r`. No function of a user is called for it, neither
    /// here nor there, and it means the same in every session.
    pub fn same_rows(&self) -> String {
        let (typed, others): (Vec<&Column>, Vec<&Column>) =
            self.columns.iter().partition(|c| c.is_typed());
        let mut all: Vec<String> = typed.into_iter().map(Column::same_value).collect();
        if !others.is_empty() {
            let names =
                |of: &str| others.iter().map(|c| c.value_of(of)).collect::<Vec<_>>().join(", ");
            let form = literal(&format!("ROW({})::text = %L", names("").replace('%', "%%")));
            all.push(format!("format({form}, ROW({})::text)", names("r.")));
        }
        listed(all.into_iter(), " AND ")
    }
}

/// Texts with something between them, in SQL.
pub fn listed(texts: impl Iterator<Item = String>, between: &str) -> String {
    let texts = texts.collect::<Vec<_>>().join(", ");
    format!("array_to_string(ARRAY[{texts}], {})", literal(between))
}

/// Types whose text depends on settings. The server compares them by value.
const TYPED: [&str; 7] = ["timestamp", "date", "time", "interval", "bytea", "money", "ts"];

impl Column {
    fn value(&self) -> String {
        self.value_of("r.")
    }

    fn value_of(&self, row: &str) -> String {
        // Its own function leaves out the declaration, and a line break.
        let whole = if self.base == "xml" { "::pg_catalog.text" } else { "" };
        format!("{row}{}{whole}", self.name)
    }

    /// Its value in `r` as far as it is the same on all nodes: what is gone is shown by its OID there,
    /// which is each node's own.
    fn shown(&self) -> String {
        match self.own_type.is_some() && self.base.starts_with("reg") {
            true => format!("regexp_replace(r.{}::text, '^[1-9][0-9]*$', '?')", self.name),
            false => self.given(),
        }
    }

    /// Its value in `r` for [`Self::equals`]. What is written without quotes is a number, whatever the table is by now.
    fn given(&self) -> String {
        let number = if self.is_bare() { "::pg_catalog.int8" } else { "" };
        // A key is found by what its output function makes of it.
        if self.in_key { format!("r.{}{number}", self.name) } else { self.value() }
    }

    /// Whether it is written without quotes.
    fn is_bare(&self) -> bool {
        self.in_key && matches!(self.base.as_str(), "smallint" | "integer" | "bigint")
    }

    fn is_typed(&self) -> bool {
        self.own_type.is_some()
            && !self.base.starts_with("tsquery")
            && TYPED.iter().any(|start| self.base.starts_with(start))
    }

    /// Name and value as `format()` wants them, which writes values as the server itself does: a cast
    /// to text may be a function of the type's owner.
    fn equals(&self, is: &str) -> String {
        let value = if self.is_bare() { "%s" } else { "%L" };
        format!("{}{is}{value}", self.name.replace('%', "%%"))
    }

    /// The same as a condition for a key. Where the server has no operator, texts are compared: in another schema
    /// a name could lead to anybody's.
    fn finds(&self) -> String {
        match self.has_equality {
            true => self.equals(" = "),
            false => format!("pg_catalog.format('%%s', {}) = %L", self.name.replace('%', "%%")),
        }
    }

    /// The column's name, what is given, and the literal of its value in `r`, as an expression.
    pub fn formatted(&self, is: &str) -> String {
        format!("format({}, {})", literal(&self.equals(is)), self.given())
    }

    /// The condition for its value in `r`, as an expression.
    fn same_value(&self) -> String {
        if self.base.trim_end_matches("[]") != "interval" {
            return self.formatted(" IS NOT DISTINCT FROM ");
        }
        // A day is equal to 24 hours, but not the same.
        let name = self.name.replace('%', "%%");
        let form = format!("ROW({name})::text = ROW(%L::{})::text", self.base);
        format!("format({}, {})", literal(&form), self.value())
    }

    /// The literal of its value in `r`, as an expression.
    pub fn literal(&self) -> String {
        format!("format('%L', {})", self.value())
    }

    /// The same with the type: that of the column may be another one by the time it is read.
    fn typed_literal(&self) -> String {
        let own = self.own_type.as_deref().unwrap_or("text").replace('%', "%%");
        format!("format({}, {})", literal(&format!("%L::{own}")), self.value())
    }

    /// A digest of its value in `r`.
    pub fn digest(&self) -> String {
        match self.base.as_str() {
            "bytea" => format!("md5({})", self.value()),
            _ => format!("md5(format('%L', {}))", self.shown()),
        }
    }
}
