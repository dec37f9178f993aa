//! How far a node is with comparing the tables of all nodes, and what it has found: what a restart
//! must not forget.

use mtm_core::{NodeId, NodeSet};
use std::collections::BTreeMap;

/// Between fields: no text of PostgreSQL has it.
const END: char = '\0';
const VERSION: &str = "2";
/// Parts that are remembered.
const MOST: usize = 100;

/// A table, and the condition in SQL for those of its rows that are compared at a time; or the definition of any
/// object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    /// The table, as SQL names it, or kind and name of the object.
    pub table: String,
    /// The condition; empty for a definition.
    pub rows: String,
}

impl Part {
    /// How an object is defined.
    #[must_use]
    pub const fn definition(object: String) -> Self {
        Self { table: object, rows: String::new() }
    }

    /// Whether it is that, and no rows.
    #[must_use]
    pub const fn is_definition(&self) -> bool {
        self.rows.is_empty()
    }
}

impl core::fmt::Display for Part {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let kind = if self.is_definition() { "" } else { "table " };
        write!(f, "{kind}{}", self.table)
    }
}

/// The first node with what most have, given what each has; if there is no such thing, the first that has
/// anything.
#[must_use]
pub fn most_common<T: PartialEq>(nodes: &[Option<T>]) -> usize {
    let votes = |i: usize| nodes.iter().filter(|other| **other == nodes[i]).count();
    let rank = |i: &usize| (votes(*i), nodes[*i].is_some(), core::cmp::Reverse(*i));
    (0..nodes.len()).max_by_key(rank).unwrap_or(0)
}

/// What was found in a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// Nodes that differ; none if the part could not be compared.
    pub nodes: NodeSet,
    /// Since when that is known.
    pub since: String,
    /// One of the things that are wrong, or why it could not be compared.
    pub what: String,
    /// Whether this node has seen it in two snapshots since it began to compare for all. What it found
    /// earlier may be repaired, and what one snapshot shows may be a schema change that is under way.
    pub is_sure: bool,
}

/// The place in a round where it goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The last table, by name, that was looked at.
    pub table: String,
    /// The key behind which its other rows are; `None` if it is done.
    pub behind: Option<String>,
}

/// Everything that is to be remembered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Where the running round is; `None` if none is under way.
    pub place: Option<Place>,
    /// When the last round began, in seconds since 1970; 0 if there was none.
    pub began_s: u64,
    /// When the last whole round ended.
    pub ended_s: u64,
    /// The same for people; empty if there was none.
    pub ended: String,
    /// Why nothing can be compared just now; empty if it can.
    pub trouble: String,
    /// What is wrong.
    pub found: BTreeMap<Part, Found>,
}

impl Progress {
    /// Whether a round is under way, or the next one is to begin.
    #[must_use]
    pub const fn is_due(&self, now_s: u64, interval_s: u64) -> bool {
        // A clock that was put back must not end it for ever.
        self.place.is_some() || now_s >= self.began_s + interval_s || now_s < self.began_s
    }

    /// Which of these tables, sorted by name, is next, and behind which key its rows begin.
    #[must_use]
    pub fn next<'a>(&self, tables: &[&'a str]) -> Option<(&'a str, Option<String>)> {
        let Some(place) = &self.place else { return tables.first().map(|first| (*first, None)) };
        let last = place.table.as_str();
        match &place.behind {
            Some(key) if tables.contains(&last) => {
                tables.iter().find(|table| **table == last).map(|table| (*table, Some(key.clone())))
            }
            _ => tables.iter().find(|table| **table > last).map(|table| (*table, None)),
        }
    }

    /// Notes that these nodes differ in a part, or none if it could not be compared, and how. Tells whether
    /// people are to hear of it now: when that is sure, and not known of the table yet.
    pub fn saw(&mut self, part: &Part, nodes: NodeSet, what: String, now: String) -> bool {
        let differs = !nodes.is_empty();
        let is_known = self.differing().any(|(other, _)| other.table == part.table);
        match self.found.get_mut(part) {
            // That does not say that it is well.
            Some(found) if !differs && !found.nodes.is_empty() => false,
            Some(found) => {
                found.is_sure = differs != found.nodes.is_empty();
                let since = if found.is_sure { found.since.clone() } else { now };
                *found = Found { nodes, since, what, is_sure: found.is_sure };
                found.is_sure && differs && !is_known
            }
            None => {
                // What cannot be compared must leave room for what differs.
                let alike = self.found.values().filter(|found| found.nodes.is_empty() != differs);
                if alike.count() < MOST {
                    self.found
                        .insert(part.clone(), Found { nodes, since: now, what, is_sure: false });
                }
                false
            }
        }
    }

    /// The parts that differ for sure.
    pub fn differing(&self) -> impl Iterator<Item = (&Part, &Found)> {
        self.found.iter().filter(|(_, found)| found.is_sure && !found.nodes.is_empty())
    }

    /// The parts to look at again, in that order: first what is not sure, then what differs, in turn, behind
    /// `last` first. What could not be compared twice waits for the next round.
    #[must_use]
    pub fn again(&self, last: Option<&Part>) -> Vec<Part> {
        let waits = |found: &Found| found.is_sure && found.nodes.is_empty();
        let mut parts: Vec<_> = self.found.iter().filter(|(_, found)| !waits(found)).collect();
        parts.sort_by_key(|(part, found)| (found.is_sure, last.is_some_and(|last| *part <= last)));
        parts.into_iter().map(|(part, _)| part.clone()).collect()
    }

    /// Others may have repaired what was found: nothing of it is sure any more. Tells whether that is new.
    pub fn doubt(&mut self) -> bool {
        let mut was_sure = false;
        for found in self.found.values_mut() {
            was_sure |= core::mem::take(&mut found.is_sure);
        }
        was_sure
    }

    /// For a file of this node.
    #[must_use]
    pub fn to_bytes(&self, me: NodeId) -> Vec<u8> {
        let place = self.place.as_ref();
        let (table, behind) =
            place.map_or(("", None), |place| (place.table.as_str(), place.behind.as_deref()));
        let state = match (place, behind) {
            (None, _) => "idle",
            (_, None) => "done",
            (_, Some(_)) => "within",
        };
        let mut fields: Vec<String> = [
            VERSION,
            &me.to_string(),
            &self.began_s.to_string(),
            &self.ended_s.to_string(),
            &self.ended,
            &self.trouble,
            state,
            table,
            behind.unwrap_or_default(),
        ]
        .map(str::to_owned)
        .into();
        for (part, found) in &self.found {
            let nodes = found.nodes.bits().to_string();
            let is_sure = found.is_sure.to_string();
            let texts = [&part.table, &part.rows, &nodes, &found.since, &found.what, &is_sure];
            fields.extend(texts.map(Clone::clone));
        }
        fields.join(&END.to_string()).into_bytes()
    }

    /// Reads it again; `None` if it is torn, of another node, of which this one is a copy, or of
    /// another version.
    #[must_use]
    pub fn from_bytes(bytes: &[u8], me: NodeId) -> Option<Self> {
        let mut fields = core::str::from_utf8(bytes).ok()?.split(END).map(str::to_owned);
        if fields.next()? != VERSION || fields.next()? != me.to_string() {
            return None;
        }
        let (began_s, ended_s) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let (ended, trouble) = (fields.next()?, fields.next()?);
        let (state, table, behind) = (fields.next()?, fields.next()?, fields.next()?);
        let place = match state.as_str() {
            "idle" => None,
            "done" => Some(Place { table, behind: None }),
            _ => Some(Place { table, behind: Some(behind) }),
        };
        let mut found = BTreeMap::new();
        while let Some(table) = fields.next() {
            let part = Part { table, rows: fields.next()? };
            let nodes = NodeSet::from_bits(fields.next()?.parse().ok()?)?;
            let (since, what) = (fields.next()?, fields.next()?);
            let is_sure = fields.next()?.parse().ok()?;
            found.insert(part, Found { nodes, since, what, is_sure });
        }
        Some(Self { place, began_s, ended_s, ended, trouble, found })
    }
}

/// How long to rest after so much work, to work `percent` of the time.
#[must_use]
pub fn rest_us(worked_us: u64, percent: u64) -> u64 {
    let percent = percent.clamp(1, 100);
    worked_us.saturating_mul(100 - percent) / percent
}

/// Shares the time between going on with a round and looking again at what differs: a part that takes
/// long must not keep the others from being compared.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shares {
    /// How much longer a round is to go on before anything is looked at again.
    owed_us: u64,
}

impl Shares {
    /// Whether it is time to look again.
    #[must_use]
    pub const fn looks_again(self) -> bool {
        self.owed_us == 0
    }

    /// While a round is under way, others were looked at again for so long.
    pub const fn looked_again(&mut self, for_us: u64) {
        self.owed_us = self.owed_us.saturating_add(for_us);
    }

    /// The round went on for so long, and may have ended.
    pub const fn went_on(&mut self, for_us: u64, has_ended: bool) {
        self.owed_us = if has_ended { 0 } else { self.owed_us.saturating_sub(for_us) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u8) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn place(table: &str, behind: Option<&str>) -> Option<Place> {
        Some(Place { table: table.to_owned(), behind: behind.map(str::to_owned) })
    }

    #[test]
    fn nothing_is_forgotten() {
        let part = Part { table: "a.\"b\n\"".to_owned(), rows: "true".to_owned() };
        let found = Found {
            nodes: NodeSet::only(node(3)),
            since: "today".to_owned(),
            what: "missing".to_owned(),
            is_sure: true,
        };
        for place in [None, place("a.b", None), place("a.b", Some("'1', ''")), place("a", Some(""))]
        {
            let progress = Progress {
                place,
                began_s: 7,
                ended_s: 5,
                ended: "yesterday".to_owned(),
                trouble: String::new(),
                found: BTreeMap::from([(part.clone(), found.clone())]),
            };
            let bytes = progress.to_bytes(node(2));
            assert_eq!(Progress::from_bytes(&bytes, node(2)), Some(progress));
            assert_eq!(Progress::from_bytes(&bytes, node(1)), None);
            assert_eq!(Progress::from_bytes(&bytes[..bytes.len() - 12], node(2)), None);
        }
        assert_eq!(Progress::from_bytes(b"", node(2)), None);
    }

    #[test]
    fn every_table_has_its_turn() {
        let tables = ["a", "b", "d"];
        let next = |place| {
            let next = Progress { place, ..Progress::default() }.next(&tables);
            next.map(|(table, behind)| (table, behind.unwrap_or_default()))
        };
        assert_eq!(next(None), Some(("a", String::new())));
        assert_eq!(next(place("a", None)), Some(("b", String::new())));
        assert_eq!(next(place("b", Some("7"))), Some(("b", "7".to_owned())));
        // Tables that are gone.
        assert_eq!(next(place("c", Some("7"))), Some(("d", String::new())));
        assert_eq!(next(place("c", None)), Some(("d", String::new())));
        assert_eq!(next(place("d", None)), None);
    }

    #[test]
    fn what_differs_is_looked_at_in_turn() {
        let part = |table: &str| Part { table: table.to_owned(), rows: "true".to_owned() };
        let mut progress = Progress::default();
        for (table, nodes, is_sure) in [
            ("a", NodeSet::only(node(1)), true),
            ("b", NodeSet::only(node(1)), true),
            ("c", NodeSet::EMPTY, true),
            ("d", NodeSet::only(node(1)), false),
            ("e", NodeSet::only(node(1)), true),
        ] {
            let found = Found { nodes, since: String::new(), what: String::new(), is_sure };
            progress.found.insert(part(table), found);
        }
        let again = |progress: &Progress, last: Option<&str>| {
            let last = last.map(part);
            let parts = progress.again(last.as_ref());
            parts.into_iter().map(|part| part.table).collect::<String>()
        };
        assert_eq!(again(&progress, None), "dabe");
        assert_eq!(again(&progress, Some("a")), "dbea");
        assert_eq!(again(&progress, Some("e")), "dabe");
        assert!(progress.doubt() && !progress.doubt());
        assert_eq!(again(&progress, Some("b")), "cdeab");
    }

    #[test]
    fn people_hear_of_what_two_snapshots_show() {
        let part = |rows: &str| Part { table: "a".to_owned(), rows: rows.to_owned() };
        let mut progress = Progress::default();
        let mut saw = |rows: &str, nodes, now: &str| {
            let told = progress.saw(&part(rows), nodes, String::new(), now.to_owned());
            let found = &progress.found[&part(rows)];
            (told, found.since.clone(), found.is_sure, progress.differing().count())
        };
        let (some, none) = (NodeSet::only(node(2)), NodeSet::EMPTY);
        assert_eq!(saw("1", none, "0"), (false, "0".to_owned(), false, 0));
        assert_eq!(saw("1", some, "1"), (false, "1".to_owned(), false, 0));
        assert_eq!(saw("1", some, "2"), (true, "1".to_owned(), true, 1));
        // It is told once, and still true when it cannot be compared.
        assert_eq!(saw("1", some, "3"), (false, "1".to_owned(), true, 1));
        assert_eq!(saw("1", none, "4"), (false, "1".to_owned(), true, 1));
        assert_eq!(saw("2", some, "5"), (false, "5".to_owned(), false, 1));
        assert_eq!(saw("2", some, "6"), (false, "5".to_owned(), true, 2));
        assert_eq!(saw("3", none, "7"), (false, "7".to_owned(), false, 2));
        assert_eq!(saw("3", none, "8"), (false, "7".to_owned(), true, 2));
    }

    #[test]
    fn failures_leave_room_for_differences() {
        let mut progress = Progress::default();
        let mut saw = |table: String, nodes| {
            progress.saw(
                &Part { table, rows: "true".to_owned() },
                nodes,
                String::new(),
                String::new(),
            )
        };
        for number in 0..2 * MOST {
            saw(number.to_string(), NodeSet::EMPTY);
        }
        let one = NodeSet::only(node(1));
        assert!(!saw("t".to_owned(), one) && saw("t".to_owned(), one));
        assert_eq!(progress.found.len(), MOST + 1);
    }

    #[test]
    fn slow_parts_get_half_of_the_time() {
        let (mut shares, mut again_us, mut round_us) = (Shares::default(), 0, 0);
        for _ in 0..100 {
            if shares.looks_again() {
                again_us += 120;
                shares.looked_again(120);
            } else {
                round_us += 3;
                shares.went_on(3, false);
            }
        }
        assert!(round_us >= again_us - 120, "{round_us} of {again_us}");
        shares.looked_again(1000);
        shares.went_on(1, true);
        assert!(shares.looks_again());
    }

    #[test]
    fn rounds_begin_when_they_are_due() {
        let idle = Progress { began_s: 100, ..Progress::default() };
        assert!(!idle.is_due(109, 10) && idle.is_due(110, 10) && idle.is_due(99, 10));
        assert!(Progress { place: place("a", None), ..idle }.is_due(101, 10));
        assert_eq!((rest_us(5, 10), rest_us(5, 100), rest_us(5, 0)), (45, 0, 495));
    }
}
