//! Roles and definitions: brought by the new side's `pg_dump`, and compared ever after.

use super::dump;
use super::identity;
use super::indexes;
use super::roles;
use super::sides::{PRIVATE, Sides, is_node, is_superuser};
use super::trust;
use crate::progress::Step;
use crate::sql::Node;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::path::Path;

/// What a run finds on the new side when this has been done.
const MARK: &str =
    "CREATE SCHEMA mtm_move; CREATE TABLE mtm_move.moment (number bigint PRIMARY KEY);";
/// So many differences are named.
const NAMED: usize = 20;

/// A line for each definition, the same from all major versions.
const DEFINITIONS: &str = "WITH own AS ( \
       SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' \
       AND nspname NOT IN ('information_schema', 'mtm', 'mtm_move')), \
     extended AS (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'), \
     relation AS ( \
       SELECT c.oid, c.relkind, c.relispartition, format('%I.%I', own.nspname, c.relname) AS name \
       FROM pg_class AS c JOIN own ON own.oid = c.relnamespace WHERE c.relpersistence <> 't' AND NOT EXISTS ( \
         SELECT FROM extended WHERE classid = 'pg_class'::regclass AND objid = c.oid)) \
     SELECT translate(line, E'\\n\\r', '  ') FROM ( \
       SELECT CASE relkind WHEN 'S' THEN 'sequence ' ELSE 'table or view ' END || name \
         FROM relation WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') \
       UNION ALL SELECT format('column %I %s%s of %s', a.attname, format_type(a.atttypid, a.atttypmod), \
           CASE WHEN a.attnotnull THEN ' NOT NULL' END, r.name) \
         FROM relation AS r JOIN pg_attribute AS a ON a.attrelid = r.oid \
         WHERE r.relkind IN ('r', 'p', 'v', 'm', 'f') AND a.attnum > 0 AND NOT a.attisdropped \
       UNION ALL SELECT format('index %I of %s', i.relname, r.name) \
         FROM relation AS r JOIN pg_index AS x ON x.indrelid = r.oid JOIN pg_class AS i ON i.oid = x.indexrelid \
       UNION ALL SELECT format('constraint %I of %s', o.conname, r.name) \
         FROM relation AS r JOIN pg_constraint AS o ON o.conrelid = r.oid \
         WHERE o.contype IN ('c', 'f', 'p', 'u', 'x') AND o.conparentid = 0 \
       UNION ALL SELECT format('trigger %I of %s', t.tgname, r.name) \
         FROM relation AS r JOIN pg_trigger AS t ON t.tgrelid = r.oid WHERE NOT t.tgisinternal AND NOT r.relispartition \
         AND t.tgname <> 'mtm_moved' \
       UNION ALL SELECT format('policy %I of %s', p.polname, r.name) \
         FROM relation AS r JOIN pg_policy AS p ON p.polrelid = r.oid \
       UNION ALL SELECT format('value %L of type %s', e.enumlabel, e.enumtypid::regtype) \
         FROM pg_enum AS e JOIN pg_type AS t ON t.oid = e.enumtypid JOIN own ON own.oid = t.typnamespace \
         WHERE NOT EXISTS (SELECT FROM extended WHERE classid = 'pg_type'::regclass AND objid = t.oid) \
       UNION ALL SELECT format('function %s with text %s', p.oid::regprocedure, left(md5(p.prosrc), 8)) \
         FROM pg_proc AS p JOIN own ON own.oid = p.pronamespace \
         WHERE NOT EXISTS (SELECT FROM extended WHERE classid = 'pg_proc'::regclass AND objid = p.oid) \
     ) AS all_of_them(line)";

/// What users have in the extension's schema, of which nothing moves.
pub(super) const MISPLACED: &str = "SELECT format('mtm.%I', c.relname) \
     FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace \
     WHERE n.nspname = 'mtm' AND c.relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND NOT EXISTS ( \
       SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') \
     ORDER BY 1";

/// Those of the extension mean nothing to an ordinary server, which refuses them.
const OTHER_LABELS: &str =
    "SELECT EXISTS (SELECT FROM pg_seclabel WHERE provider <> 'multimaster')";

/// Unlogged tables stay so: their rows are not moved, and would be missed.
const AS_THEY_ARE: &str = "SELECT pg_catalog.set_config(name, 'off', true) FROM pg_catalog.pg_settings \
     WHERE name OPERATOR(pg_catalog.=) 'multimaster.unlogged_as_logged';";

/// Brings roles and schema in one transaction.
pub(super) fn load(sides: &Sides) -> Result<()> {
    let step = Step::begin("bringing roles and schema");
    let (old, new) = (major(&sides.old)?, major(&sides.new)?);
    if let Err(error) = load_with(sides, &dump::programs(&sides.programs, new)?) {
        // A pg_dump that was released before the old server passes on what only that one understands.
        let own = dump::programs(&sides.programs, old).ok().filter(|_| old != new);
        let Some(own) = own else { return Err(error) };
        load_with(sides, &own).with_context(|| format!("{error:#}\nand with pg_dump {old}"))?;
    }
    step.end();
    Ok(())
}

fn load_with(sides: &Sides, programs: &Path) -> Result<()> {
    let program = |name: &str| dump::program(programs, name, &sides.old);
    let mut all = program("pg_dumpall");
    // What is said about roles may have lines of its own that look like statements.
    all.args(["--no-comments", "--no-security-labels"]);
    let database = sides.old.one("SELECT current_database()", &[])?;
    all.arg("--roles-only").arg("-l").arg(crate::sql::dbname(&database));
    if !is_superuser(&sides.old)? {
        all.arg("--no-role-passwords");
    }
    let known = "SELECT pg_catalog.quote_ident(rolname) FROM pg_catalog.pg_roles";
    let known: Vec<_> = sides.new.ask(known, &[])?.into_iter().flatten().collect();
    let roles = roles::missing(&dump::text(all, &[])?, &known)?;
    let mut dump = program("pg_dump");
    dump.args(["--schema-only", "--no-publications", "--no-subscriptions", "--no-tablespaces"]);
    dump.arg("--exclude-schema=mtm_move");
    // What is dumped is what was looked at.
    let mut looks = sides.old.session()?;
    let snapshot =
        looks.ask("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_export_snapshot()")?;
    if !sides.trusted {
        trust::refuse(&trust::brought(&mut looks, &sides.new)?)?;
    }
    dump.arg("--snapshot").arg(snapshot.concat().concat());
    let dump = if is_node(&sides.old)? {
        let alike = looks.ask(dump::ALIKE)?.concat();
        ensure!(
            alike.is_empty(),
            "privileges in schema {} would be lost; rename it first",
            alike.join(", ")
        );
        if !is_node(&sides.new)? && looks.ask(OTHER_LABELS)? == [["f"]] {
            dump.arg("--no-security-labels");
        }
        dump::without_extension(programs, dump)?
    } else {
        dump::text(dump, &[])?
    };
    let dump = dump::for_psql(&dump);
    let later = indexes::put_off(&mut looks)?;
    let mut first = String::new();
    if !sides.trusted {
        trust::names_have_stayed(&mut looks, &sides.old)?;
        first = trust::nothing_present();
    }
    drop(looks);
    let number = identity::shared_with(&sides.old)?;
    let all = format!(
        "BEGIN;\n{first}\n{AS_THEY_ARE}\n{roles}\n{dump}\n{later}\n{MARK} {number} {PRIVATE}\nCOMMIT;\n"
    );
    sides
        .new
        .ask_unseen(&all)
        .context("the new side does not take the schema, and has nothing of it")?;
    Ok(())
}

/// Says what only one side has. The new one need not have yet what is `expected`.
///
/// # Errors
/// When anything differs: rows could not be taken, or would be missing.
pub(super) fn compare(sides: &Sides, expected: &[String]) -> Result<()> {
    let of = |side: &Node| -> Result<BTreeSet<String>> {
        let lines = side.ask(DEFINITIONS, &[])?;
        Ok(lines.into_iter().flatten().collect())
    };
    let misplaced: Vec<_> =
        sides.old.ask(MISPLACED, &[])?.into_iter().flatten().take(NAMED).collect();
    ensure!(
        misplaced.is_empty(),
        "nothing in schema mtm is moved; give these another one with ALTER TABLE ... SET SCHEMA, then run this \
         again: {}",
        misplaced.join(", ")
    );
    let (old, mut new) = (of(&sides.old)?, of(&sides.new)?);
    new.extend(expected.iter().filter(|line| old.contains(*line)).cloned());
    let found = differences(&old, &new);
    ensure!(
        found.is_empty(),
        "the schema was changed on one side; change the other one in the same way, then run this again. No rows \
         are lost meanwhile.\n  {}{}",
        found.iter().take(NAMED).cloned().collect::<Vec<_>>().join("\n  "),
        if found.len() > NAMED { "\n  ..." } else { "" }
    );
    if sides.trusted { Ok(()) } else { trust::same_owners(sides) }
}

/// The lines that only one side has, each with its side.
pub(super) fn differences(old: &BTreeSet<String>, new: &BTreeSet<String>) -> Vec<String> {
    let only_old = old.difference(new).map(|line| format!("only on the old side: {line}"));
    let only_new = new.difference(old).map(|line| format!("only on the new side: {line}"));
    only_old.chain(only_new).collect()
}

/// A server's major version.
pub(super) fn major(side: &Node) -> Result<u32> {
    let number = "SELECT pg_catalog.current_setting('server_version_num')::int / 10000";
    side.one(number, &[])?.parse().context("unexpected answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_side_has_alone_is_named() {
        let set = |lines: &[&str]| lines.iter().map(|line| (*line).to_owned()).collect();
        let found = differences(&set(&["a", "b"]), &set(&["b", "c"]));
        assert_eq!(found, ["only on the old side: a", "only on the new side: c"]);
        assert!(differences(&set(&["a"]), &set(&["a"])).is_empty());
    }
}
