//! Schema changes that nobody has thought of together: drawn by lot, in two sessions at once.
//!
//! Each pair follows from its number alone, so that one that has failed can be run again: with `MTM_PAIRS=17` the
//! check runs that one only, with `MTM_PAIRS=1-5000` so many.

use super::super::arena::Arena;
use super::{STATE, reset};
use crate::session::{Session, SqlError};
use crate::torture::dice::Dice;
use anyhow::{Context, Result, ensure};
use mtm_node::definitions;

/// Pairs that are run each time: a minute's worth.
const PAIRS: u64 = 50;

pub(in crate::suite) const BEFORE: &str = "
    CREATE SCHEMA sr_other; GRANT ALL ON SCHEMA sr_other TO PUBLIC; SET search_path = sr;
    CREATE TYPE e AS ENUM ('a'); CREATE FUNCTION f() RETURNS int RETURN 1;
    CREATE TABLE t (a int PRIMARY KEY, b text, c int); CREATE TABLE u (a int, b text); CREATE TABLE sr_other.t (a int);
    INSERT INTO t VALUES (1, 'x', 1); INSERT INTO u VALUES (1, 'x'); ALTER TABLE u OWNER TO sr_one;
    CREATE INDEX i ON t (b); CREATE VIEW v AS SELECT a FROM t; CREATE PUBLICATION sr_pub FOR TABLE t";

/// What may be drawn, with a letter after `%` for names that are drawn, too.
const STATEMENTS: [&str; 68] = [
    "CREATE TABLE %t (a int PRIMARY KEY, b text)",
    "CREATE TABLE IF NOT EXISTS %t (a int, b text, c %e)",
    "CREATE TABLE %t (LIKE %t INCLUDING ALL)",
    "CREATE TABLE %t AS SELECT 1 AS a, 'x' AS b",
    "CREATE TABLE %t (a serial PRIMARY KEY, c int REFERENCES %t)",
    "CREATE TABLE %t () INHERITS (%t)",
    "DROP TABLE %t",
    "DROP TABLE IF EXISTS %t, %t",
    "DROP TABLE IF EXISTS %t CASCADE",
    "ALTER TABLE %t RENAME TO %n",
    "ALTER TABLE IF EXISTS %t RENAME TO %n",
    "ALTER TABLE %t RENAME %c TO %c",
    "ALTER TABLE %t ADD d int DEFAULT %f()",
    "ALTER TABLE %t ADD IF NOT EXISTS %c %e",
    "ALTER TABLE %t DROP IF EXISTS %c CASCADE",
    "ALTER TABLE %t ALTER a TYPE bigint",
    "ALTER TABLE %t ALTER %c SET DEFAULT 1",
    "ALTER TABLE %t ALTER %c SET NOT NULL",
    "ALTER TABLE %t ADD CHECK (a > 0)",
    "ALTER TABLE %t ADD CONSTRAINT k UNIQUE (%c)",
    "ALTER TABLE %t DROP CONSTRAINT IF EXISTS k",
    "ALTER TABLE %t SET SCHEMA %s",
    "ALTER TABLE %t OWNER TO %r",
    "ALTER TABLE %t ENABLE ROW LEVEL SECURITY",
    "CREATE INDEX ON %t (%c)",
    "CREATE INDEX IF NOT EXISTS i ON %t (%c)",
    "DROP INDEX IF EXISTS i",
    "CREATE VIEW v AS SELECT * FROM %t",
    "CREATE OR REPLACE VIEW v AS SELECT a FROM %t",
    "CREATE MATERIALIZED VIEW m AS SELECT * FROM %t",
    "DROP VIEW IF EXISTS v, w",
    "ALTER VIEW v RENAME TO w",
    "CREATE FUNCTION %f() RETURNS int RETURN 1",
    "CREATE OR REPLACE FUNCTION %f() RETURNS int RETURN 2",
    "DROP FUNCTION IF EXISTS %f(), %f()",
    "ALTER FUNCTION %f() RENAME TO %f",
    "CREATE TYPE %e AS ENUM ('a', 'b')",
    "ALTER TYPE %e ADD VALUE IF NOT EXISTS 'c'",
    "ALTER TYPE %e RENAME TO %e",
    "DROP TYPE IF EXISTS %e CASCADE",
    "CREATE POLICY p ON %t USING (%f() = 1)",
    "DROP POLICY IF EXISTS p ON %t",
    "CREATE STATISTICS st ON a, b FROM %t",
    "CREATE SEQUENCE IF NOT EXISTS q",
    "ALTER SEQUENCE IF EXISTS q OWNED BY %t.a",
    "DROP SEQUENCE IF EXISTS q",
    "GRANT SELECT ON %t TO %r",
    "GRANT SELECT ON ALL TABLES IN SCHEMA %s TO %r",
    "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA %s TO %r",
    "REVOKE ALL ON ALL TABLES IN SCHEMA %s FROM %r",
    "GRANT SELECT (%c) ON %t TO %r",
    "ALTER DEFAULT PRIVILEGES IN SCHEMA %s GRANT SELECT ON TABLES TO %r",
    "ALTER DEFAULT PRIVILEGES IN SCHEMA %s REVOKE SELECT ON TABLES FROM %r",
    "DROP OWNED BY %r",
    "REASSIGN OWNED BY %r TO %r",
    "COMMENT ON TABLE %t IS 'said'",
    "COMMENT ON FUNCTION %f IS 'said'",
    "DROP SCHEMA IF EXISTS sr_other CASCADE",
    "ALTER SCHEMA sr_other RENAME TO sr_third",
    "CREATE SCHEMA IF NOT EXISTS %s",
    "CREATE PUBLICATION sr_pub FOR TABLE %t",
    "ALTER PUBLICATION sr_pub ADD TABLE %t",
    "ALTER PUBLICATION sr_pub SET TABLE %t",
    "DROP PUBLICATION IF EXISTS sr_pub",
    "SET search_path = sr_other, sr",
    "INSERT INTO %t (a) VALUES (2)",
    "UPDATE %t SET b = 'y'",
    "TRUNCATE %t",
];

fn draw(dice: &mut Dice) -> String {
    let mut parts = dice.pick(&STATEMENTS).split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let names: &[&str] = match part.as_bytes()[0] {
            b't' => &["t", "t", "u", "n", "sr_other.t"],
            b'n' => &["t", "u", "n"],
            b'c' => &["a", "b", "c"],
            b'f' => &["f", "g"],
            b'e' => &["e", "e2"],
            b's' => &["sr", "sr_other"],
            _ => &["sr_one", "sr_two"],
        };
        let name: &&str = dice.pick(names);
        text += name;
        text += &part[1..];
    }
    text
}

pub(in crate::suite) const TRY_AGAIN: [&str; 3] = ["40001", "40P01", "55P03"];

/// Whether one server could answer a statement so, or applications try again after it.
fn may_be_right(error: &SqlError) -> bool {
    let class = error.state.get(..2).unwrap_or_default();
    let of_one_server = match error.is_ours {
        // What the server would have said a moment later, or another node's has: rows, dependencies and names.
        true => ["23", "2B", "3F", "42"].contains(&class),
        // It has internal errors, too, when objects go while it looks at them.
        false => !["", "08", "25", "53", "57", "58"].contains(&class),
    };
    of_one_server || TRY_AGAIN.contains(&&*error.state)
}

/// What a session does, with or without a transaction of its own for all of it.
pub(in crate::suite) struct Script {
    node: usize,
    together: bool,
    statements: Vec<String>,
}

impl Script {
    pub(in crate::suite) fn draw(dice: &mut Dice, nodes: &[usize]) -> Self {
        Self {
            node: *dice.pick(nodes),
            together: !dice.once_in(3),
            statements: (0..dice.between(1, 3)).map(|_| draw(dice)).collect(),
        }
    }

    /// One for a transaction that somebody else begins and ends.
    pub(in crate::suite) fn draw_open(dice: &mut Dice, node: usize) -> Self {
        Self { together: true, ..Self::draw(dice, &[node]) }
    }

    /// Gives its statements; what is refused is left out.
    pub(in crate::suite) fn give(&self, session: &Session) -> Result<()> {
        for statement in &self.statements {
            let refused = if self.together {
                session.run("SAVEPOINT s")?;
                let refused = session.run(statement).err();
                session.run(if refused.is_some() { "ROLLBACK TO s" } else { "RELEASE s" })?;
                refused
            } else {
                session.run(statement).err()
            };
            if let Some(error) = refused {
                ensure!(may_be_right(&error), "{statement}: {error}");
            }
        }
        Ok(())
    }

    /// Runs it in a session of its own. At the end of a transaction the answer must be one for which
    /// applications try again.
    pub(in crate::suite) fn run(&self, a: &Arena) -> Result<()> {
        let session = a.on(self.node)?;
        session.run("SET search_path = sr; SET lock_timeout = '300ms'")?;
        if self.together {
            session.run("BEGIN")?;
        }
        self.give(&session)?;
        if self.together
            && let Err(error) = session.run("COMMIT")
        {
            ensure!(TRY_AGAIN.contains(&&*error.state), "COMMIT: {error}");
        }
        Ok(())
    }
}

impl std::fmt::Display for Script {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (begin, commit) = if self.together { ("BEGIN; ", "; COMMIT") } else { ("", "") };
        write!(f, "node {}: {begin}{}{commit}", self.node, self.statements.join("; "))
    }
}

/// Names what differs, or shows rows and definitions that do.
pub(in crate::suite) fn compare(a: &Arena) -> Result<()> {
    let digests =
        format!("SET search_path = pg_catalog; SET jit = off; {}", definitions::digests(None));
    let nodes = a.cluster.map(|node| Ok(definitions::entries(a.run(node.id, &digests)?)))?;
    let differing: Vec<_> = definitions::differing(&nodes).into_keys().collect();
    ensure!(differing.is_empty(), "not the same on all nodes: {}", differing.join(", "));
    a.same(STATE).map(drop)
}

/// The numbers of the pairs to run: so many, unless others are asked for.
pub(in crate::suite) fn pairs(usual: u64) -> Result<std::ops::RangeInclusive<u64>> {
    let Ok(text) = std::env::var("MTM_PAIRS") else { return Ok(1..=usual) };
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let number =
        |text: &str| text.parse().context("MTM_PAIRS is a number, or two with a - between them");
    Ok(number(first)?..=number(last)?)
}

/// Two sessions that change the schema at once.
pub(super) fn pairs_by_lot(a: &Arena) -> Result<()> {
    for number in pairs(PAIRS)? {
        reset(a)?;
        a.run(1, BEFORE)?;
        let mut dice = Dice::new(number);
        let (one, two) = (Script::draw(&mut dice, &a.ids()), Script::draw(&mut dice, &a.ids()));
        let what = || format!("pair {number}\n  {one}\n  {two}");
        let (first, second) = Arena::both(|| one.run(a), || two.run(a));
        first.and(second).and_then(|()| compare(a)).with_context(what)?;
    }
    reset(a)
}
