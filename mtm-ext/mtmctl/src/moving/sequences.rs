//! The new side's sequences go on behind what the old one has handed out.

use super::dump;
use super::hold::{AT_ONCE, Hold};
use super::names;
use super::schema;
use super::sides::Sides;
use crate::sql::Session;
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};

/// A client may have taken a number, and write it on the new side: the next ones begin behind it, unless few are left.
const USED: &str = "SELECT pg_catalog.format('%I.%I', schemaname, sequencename), increment_by > 0, \
       CASE WHEN last_value + 1000::numeric * increment_by BETWEEN min_value AND max_value \
       THEN last_value + 100::numeric * increment_by ELSE last_value END \
     FROM pg_catalog.pg_sequences WHERE last_value IS NOT NULL AND schemaname <> 'mtm'";
/// With the table whose identity column it fills, if any.
const UNUSED: &str = "SELECT name, (SELECT d.refobjid::regclass FROM pg_depend AS d \
       WHERE (d.classid, d.objid, d.deptype) = ('pg_class'::regclass, name::regclass, 'i')) \
     FROM pg_sequences, format('%I.%I', schemaname, sequencename) AS name \
     WHERE last_value IS NULL AND schemaname <> 'mtm' AND NOT EXISTS (SELECT FROM pg_depend AS e \
       WHERE (e.classid, e.objid, e.deptype) = ('pg_class'::regclass, name::regclass, 'e'))";

/// Sets those that nobody has used since they were made or set. No view shows where they stand, and `pg_dump`
/// takes too long for writers to wait. Returns their names.
pub(super) fn set_unused(sides: &Sides, new: &mut Session) -> Result<BTreeSet<String>> {
    let unused = sides.old.ask(UNUSED, &[])?;
    if unused.is_empty() {
        return Ok(BTreeSet::new());
    }
    let major = schema::major(&sides.old)?.max(schema::major(&sides.new)?);
    let mut dump = dump::program(&dump::programs(&sides.programs, major)?, "pg_dump", &sides.old);
    // Of a node only `pg_dump` hears where one server's sequence would stand.
    dump.env("PGAPPNAME", "pg_dump").arg("--data-only");
    let mut names = BTreeSet::new();
    for row in &unused {
        let [name, table] = row.as_slice() else { bail!("unexpected answer") };
        dump.arg("-t").arg(names::checked(name)?);
        if !table.is_empty() {
            // Without its table `pg_dump` leaves such a sequence out.
            dump.args(["-t", names::checked(table)?, "--exclude-table-data", table]);
        }
        names.insert(name.clone());
    }
    let dump = dump::text(dump, &[])?;
    let positions: BTreeMap<_, _> = dump.lines().filter_map(position).collect();
    let statement = |name: &String| {
        let position = positions.get(name.replace('\'', "''").as_str());
        let (value, called) =
            position.with_context(|| format!("{name} is no sequence any more"))?;
        setval(name, *value, *called)
    };
    set(new, &names.iter().map(statement).collect::<Result<Vec<_>>>()?)?;
    Ok(names)
}

/// Sets all others, while writers wait.
pub(super) fn set_used(
    hold: &mut Hold,
    new: &mut Session,
    unused: &BTreeSet<String>,
) -> Result<()> {
    let now = hold.session.ask(UNUSED)?;
    if let Some(name) =
        now.iter().filter_map(|row| row.first()).find(|name| !unused.contains(*name))
    {
        bail!("sequence {name} was set meanwhile. Run this again");
    }
    let farthest = farthest(&hold.ask_all(USED)?)?;
    let statements = farthest.iter().map(|(name, value)| setval(name, *value, true));
    set(new, &statements.collect::<Result<Vec<_>>>()?)
}

/// Each node of a cluster has used a share of its own.
fn farthest(rows: &[Vec<String>]) -> Result<BTreeMap<String, i64>> {
    let mut all = BTreeMap::new();
    for row in rows {
        let [name, grows, value] = row.as_slice() else { bail!("unexpected answer") };
        let value: i64 = value.parse()?;
        let known = all.entry(name.clone()).or_insert(value);
        *known = if grows == "t" { value.max(*known) } else { value.min(*known) };
    }
    Ok(all)
}

fn setval(name: &str, value: i64, called: bool) -> Result<String> {
    let name = names::checked(name)?.replace('\'', "''");
    Ok(format!("SELECT pg_catalog.setval('{name}', {value}, {called})"))
}

fn set(new: &mut Session, statements: &[String]) -> Result<()> {
    let all = format!("BEGIN; {}; COMMIT", statements.join(AT_ONCE));
    new.ask(&all).map(drop).context("sequences could not be set")
}

/// What a line of a dump says of a sequence. The line itself is not passed on: it may be a row of a table that has
/// got the sequence's name meanwhile.
fn position(line: &str) -> Option<(&str, (i64, bool))> {
    let rest = line.strip_circumfix("SELECT pg_catalog.setval('", ");")?;
    let (name, rest) = rest.rsplit_once("', ")?;
    let (value, called) = rest.split_once(", ")?;
    Some((name, (value.parse().ok()?, called.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_counts_that_has_gone_farthest() {
        let rows = [["up", "t", "7"], ["down", "f", "-7"], ["up", "t", "5"], ["down", "f", "-9"]];
        let found = farthest(&rows.map(|row| row.map(str::to_owned).to_vec())).expect("numbers");
        assert_eq!((found["up"], found["down"]), (7, -9));
    }
}
