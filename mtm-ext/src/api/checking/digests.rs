//! Which rows of a table differ, found by digests.
//!
//! Every node reads the table once and returns one digest for each bucket of rows. Rows of the same key
//! are in the same bucket everywhere. If buckets differ, each node reads the table once more and returns key
//! and digest of the rows in these, in order, so that they can be compared one after the other.

use super::sessions::{Failure, Session, Sessions};
use super::tables::{Table, take};
use crate::pg::conn::Rows;
use crate::pg::encoding;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Rows in a bucket, about.
const BUCKET: u64 = 500;
const MOST_BUCKETS: u64 = 65_536;
/// Differences of a table that are looked for.
pub const MOST: usize = 1_000;

/// What names a row, and what it is on each node that has it.
#[derive(Debug)]
pub struct Difference {
    pub name: String,
    pub rows: Vec<Option<Found>>,
}

/// A row, or several that are equal.
#[derive(Debug)]
pub struct Found {
    pub digest: String,
    /// Where the first one is, as long as the snapshot is there.
    pub ctid: String,
}

/// Rows that are not the same on all nodes, [`MOST`] at most.
pub fn differences(sessions: &mut Sessions, table: &Table) -> Result<Vec<Difference>, Failure> {
    let buckets = (table.rows / BUCKET).next_power_of_two().clamp(16, MOST_BUCKETS);
    let (name, row) = (table.name_of_row(), table.row());
    let bucket = format!("hashtextextended({name}, 0) & {}", buckets - 1);
    let query = format!(
        "SELECT {bucket}, count(*) || ' ' || sum(hashtextextended({row}, 0)) FROM ONLY {} r WHERE {} GROUP BY 1",
        table.name, table.which
    );
    let answers = sessions.read(table, &query)?;
    let suspicious = differing(answers);
    if suspicious.is_empty() {
        return Ok(Vec::new());
    }
    let digest = match table.has_key() {
        true => format!("min(md5({row})) || ' ' || count(*)"),
        false => "count(*)".to_owned(),
    };
    // They are merged as strings, and other encodings have other orders.
    let order = match encoding::converts() {
        true => format!("convert_to(({name}) COLLATE \"C\", 'UTF8')"),
        false => "1".to_owned(),
    };
    let query = format!(
        "SELECT ({name}) COLLATE \"C\", {digest}, min(r.ctid) FROM ONLY {} r
          WHERE {} AND {bucket} = ANY ('{{{}}}') GROUP BY 1 ORDER BY {order}",
        table.name,
        table.which,
        suspicious.into_iter().collect::<Vec<_>>().join(",")
    );
    sessions.open_cursor(table, &query)?;
    merge(&mut sessions.0)
}

/// The buckets that are not the same on all nodes.
fn differing(answers: Vec<Rows>) -> BTreeSet<String> {
    let digests = |rows: Rows| {
        let pair = |row: Vec<Option<String>>| {
            let mut values = row.into_iter().flatten();
            values.next().zip(values.next())
        };
        rows.into_iter().filter_map(pair).collect::<BTreeMap<String, String>>()
    };
    let nodes: Vec<_> = answers.into_iter().map(digests).collect();
    let buckets = nodes.iter().flat_map(BTreeMap::keys);
    let differs =
        |bucket: &&String| nodes.iter().any(|node| node.get(*bucket) != nodes[0].get(*bucket));
    buckets.filter(differs).cloned().collect()
}

/// The rows that a node returns, in order.
struct Stream<'a> {
    session: &'a mut Session,
    rows: VecDeque<(String, Found)>,
    ended: bool,
}

impl Stream<'_> {
    fn first(&mut self) -> Result<Option<&String>, Failure> {
        if self.rows.is_empty() && !self.ended {
            let rows = self.session.fetch()?;
            self.ended = rows.is_empty();
            self.rows.extend(rows.into_iter().map(|row| {
                let [name, digest, ctid] = take(row);
                (name, Found { digest, ctid })
            }));
        }
        Ok(self.rows.front().map(|(name, _)| name))
    }
}

fn merge(sessions: &mut [Session]) -> Result<Vec<Difference>, Failure> {
    let stream = |session| Stream { session, rows: VecDeque::new(), ended: false };
    let mut streams: Vec<Stream<'_>> = sessions.iter_mut().map(stream).collect();
    let mut found = Vec::new();
    while found.len() < MOST {
        let mut least: Option<String> = None;
        for stream in &mut streams {
            if let Some(name) = stream.first()?
                && least.as_ref().is_none_or(|least| name < least)
            {
                least = Some(name.clone());
            }
        }
        let Some(name) = least else { break };
        let row = |stream: &mut Stream<'_>| {
            stream.rows.pop_front_if(|(first, _)| *first == name).map(|(_, row)| row)
        };
        let rows: Vec<_> = streams.iter_mut().map(row).collect();
        let digest = |i: usize| rows[i].as_ref().map(|row: &Found| &row.digest);
        if (1..rows.len()).any(|i| digest(i) != digest(0)) {
            found.push(Difference { name, rows });
        }
    }
    Ok(found)
}
