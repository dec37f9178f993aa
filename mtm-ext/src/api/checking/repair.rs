//! What is wrong with a row on which node, and the statement that would mend it there.
//!
//! What most nodes have is taken for right; if there is no such thing, what the first node has that has
//! the row. All values come out of the server as literals.

use super::compare::Finding;
use super::digests::{Difference, Found};
use super::sessions::{Failure, Sessions};
use super::tables::{Column, Table, listed, literal};
use mtm_node::comparison::most_common;

/// Characters of a row that has no key.
const SHOWN: usize = 500;

/// Bytes of a row that fits into a statement, where one may become two.
const MOST_BYTES: u64 = 100_000_000;

/// What is wrong with a row, and the statement against it, if there is one.
type Verdict = (String, Option<String>);

/// What is wrong with this row, on each node where something is.
pub fn findings(
    sessions: &mut Sessions,
    table: &Table,
    difference: &Difference,
) -> Result<Vec<Finding>, Failure> {
    let (name, rows) = (&difference.name[..], &difference.rows[..]);
    let digests: Vec<Option<&str>> = (0..rows.len()).map(|on| digest(rows, on)).collect();
    let right = most_common(&digests);
    let holder = rows.iter().position(Option::is_some).unwrap_or(right);
    let mut row = Row { sessions, table, name, rows, right, holder };
    let key = row.key()?;
    let mut findings = Vec::new();
    for on in (0..rows.len()).filter(|on| digest(rows, *on) != digest(rows, right)) {
        let node = row.sessions.0[on].node;
        let (problem, mut repair) = match table.has_key() {
            true => row.judge(on)?,
            false => row.count(on)?,
        };
        if table.is_view {
            repair = Some(format!("REFRESH MATERIALIZED VIEW {}", table.name));
        }
        let (table, key) = (table.name.clone(), Some(key.clone()));
        findings.push(Finding { table, key, node, problem, repair });
    }
    Ok(findings)
}

fn digest(rows: &[Option<Found>], on: usize) -> Option<&str> {
    rows[on].as_ref().map(|row| &row.digest[..])
}

/// A row that is not the same everywhere.
struct Row<'a> {
    sessions: &'a mut Sessions,
    table: &'a Table,
    name: &'a str,
    rows: &'a [Option<Found>],
    /// A node that is right.
    right: usize,
    /// A node that has the row.
    holder: usize,
}

impl Row<'_> {
    /// Computes expressions of the row `r` on a node that has it.
    fn ask(&mut self, on: usize, what: &str) -> Result<Vec<Option<String>>, Failure> {
        let ctid = self.rows[on].as_ref().map_or("(0,0)", |row| &row.ctid[..]);
        // With its type: whatever has the table's name by now, nothing of a user's reads the text.
        let ctid = literal(ctid);
        let table = &self.table.name;
        let query =
            format!("SELECT {what} FROM ONLY {table} r WHERE r.ctid = {ctid}::pg_catalog.tid");
        Ok(self.sessions.0[on].read(self.table, &query)?.into_iter().next().unwrap_or_default())
    }

    fn text(&mut self, on: usize, what: &str) -> Result<Option<String>, Failure> {
        Ok(self.ask(on, what)?.into_iter().next().flatten())
    }

    /// The same for a statement with values in it; `None` if they are too large for that.
    fn statement(&mut self, on: usize, what: &str) -> Result<Option<String>, Failure> {
        let size = self.table.size_of_row();
        self.text(on, &format!("CASE WHEN {size} <= {MOST_BYTES} THEN {what} END"))
    }

    /// What a person finds it by.
    fn key(&mut self) -> Result<String, Failure> {
        if self.table.has_key() {
            return Ok(self.name.to_owned());
        }
        let row = format!("left({}, {SHOWN})", self.table.row());
        Ok(self.text(self.holder, &row)?.unwrap_or_default())
    }

    /// What is wrong on this node with a row that has a key.
    fn judge(&mut self, on: usize) -> Result<Verdict, Failure> {
        let (table, name, node) = (&self.table.name, self.name, self.sessions.0[on].node);
        if self.rows[self.right].is_none() {
            let delete = format!("DELETE FROM ONLY {table} WHERE {name}");
            return Ok((self.surplus(on), Some(delete)));
        }
        let name = match &self.rows[on] {
            None => return Ok((format!("missing on node {node}"), self.insert()?)),
            // As text: a scan by the place may not look again when it has waited for a newer version.
            Some(row) if self.table.pins_versions => {
                format!("{name} AND ctid::text = {}", literal(&row.ctid))
            }
            Some(_) => name.to_owned(),
        };
        let digests = self.table.columns.iter().map(Column::digest).collect::<Vec<_>>().join(", ");
        let (right, wrong) = (self.ask(self.right, &digests)?, self.ask(on, &digests)?);
        let columns = self.table.columns.iter().zip(right.iter().zip(&wrong));
        let differing: Vec<&Column> = columns
            .filter(|(_, (right, wrong))| right != wrong)
            .map(|(column, _)| column)
            .collect();
        if differing.is_empty() {
            return Ok((format!("not as often on node {node} as elsewhere"), None));
        }
        let names = differing.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(", ");
        let problem = format!("differs on node {node} in {names}");
        if differing.iter().any(|column| column.always) {
            let replace = |insert| format!("DELETE FROM ONLY {table} WHERE {name}; {insert}");
            return Ok((problem, self.insert()?.map(replace)));
        }
        let set = differing.iter().map(|column| match column.generated {
            true => literal(&format!("{} = DEFAULT", column.name)),
            false => column.formatted(" = "),
        });
        let update = literal(&format!("UPDATE ONLY {table} SET "));
        let update =
            format!("{update} || {} || {}", listed(set, ", "), literal(&format!(" WHERE {name}")));
        Ok((problem, self.statement(self.right, &update)?))
    }

    fn surplus(&self, on: usize) -> String {
        let has = |i: &usize| self.rows[*i].is_some();
        match (0..self.rows.len()).filter(has).count() {
            1 => format!("exists on node {} only", self.sessions.0[on].node),
            _ => format!("exists on node {}, and not on most", self.sessions.0[on].node),
        }
    }

    /// What is wrong on this node with rows without a key: how many of them there are.
    fn count(&mut self, on: usize) -> Result<Verdict, Failure> {
        let number = |i: usize| digest(self.rows, i).map_or(0, |n| n.parse::<usize>().unwrap_or(0));
        let (right, found, node) = (number(self.right), number(on), self.sessions.0[on].node);
        let problem = match (right, found) {
            (0, _) => self.surplus(on),
            (_, 0) => format!("missing on node {node}"),
            _ => format!("{found} times on node {node} instead of {right}"),
        };
        let repair = match right.checked_sub(found) {
            Some(missing) => self.insert()?.map(|insert| {
                // The next comparison finds the rest.
                let room = (MOST_BYTES as usize / insert.len()).max(1);
                vec![insert; missing.min(room)].join("; ")
            }),
            None => self.delete(found - right)?,
        };
        Ok((problem, repair))
    }

    fn insert(&mut self) -> Result<Option<String>, Failure> {
        let given: Vec<&Column> = self.table.columns.iter().filter(|c| !c.generated).collect();
        if given.is_empty() {
            return Ok(Some(format!("INSERT INTO {} DEFAULT VALUES", self.table.name)));
        }
        let names = given.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(", ");
        let always = if given.iter().any(|c| c.always) { " OVERRIDING SYSTEM VALUE" } else { "" };
        let insert =
            literal(&format!("INSERT INTO {} ({names}){always} VALUES (", self.table.name));
        let values = listed(given.into_iter().map(Column::literal), ", ");
        self.statement(self.right, &format!("{insert} || {values} || ')'"))
    }

    /// Deletes so many of the rows that are like this one.
    fn delete(&mut self, number: usize) -> Result<Option<String>, Failure> {
        let table = &self.table.name;
        let begin = format!(
            "DELETE FROM ONLY {table} WHERE ctid = ANY (ARRAY(SELECT ctid FROM ONLY {table}"
        );
        let end = format!(" LIMIT {number}))");
        if self.table.columns.is_empty() {
            return Ok(Some(begin + &end));
        }
        let (begin, end) = (literal(&(begin + " WHERE ")), literal(&end));
        self.statement(self.holder, &format!("{begin} || {} || {end}", self.table.same_rows()))
    }
}
