//! Large objects, which no subscription brings. They are copied while writers go on; what has changed since then
//! is brought while they wait.

use super::hold::AT_ONCE;
use super::names::hex;
use super::sides::{Sides, is_superuser};
use crate::progress::Step;
use crate::sql::Session;
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};

/// Objects are compared and copied in parts of so many bytes.
const PART: usize = 256 * 1024;
/// So many objects are looked at together.
const OBJECTS: usize = 500;
/// A transaction of the new side ends when it has got so many bytes of statements.
const TRANSACTION: usize = 16 * 1024 * 1024;

/// Whether this session may read the object `m`. Others stay behind.
pub(super) const READABLE: &str = "(current_setting('is_superuser')::bool OR current_setting('lo_compat_privileges')::bool \
     OR EXISTS (SELECT FROM aclexplode(coalesce(m.lomacl, acldefault('L', m.lomowner))) AS a \
       WHERE a.privilege_type = 'SELECT' AND CASE a.grantee WHEN 0 THEN true ELSE pg_has_role(a.grantee, 'USAGE') END))";
/// Owner, privileges and comment of the object `m`, as the statements that give them to a new one. In hex: they may
/// have line breaks.
const DEFINITION: &str = "encode(convert_to(concat( \
       format('ALTER LARGE OBJECT %s OWNER TO %s;', m.oid, m.lomowner::regrole), \
       CASE WHEN m.lomacl <> acldefault('L', m.lomowner) THEN concat( \
         format('REVOKE ALL ON LARGE OBJECT %s FROM %s;', m.oid, m.lomowner::regrole), \
         (SELECT string_agg(DISTINCT format('GRANT %s ON LARGE OBJECT %s TO %s%s;', a.privilege_type, m.oid, \
             CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END, \
             CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' END) COLLATE \"C\", '') \
          FROM aclexplode(m.lomacl) AS a)) END, \
       (SELECT format('COMMENT ON LARGE OBJECT %s IS %L;', m.oid, d.description) FROM pg_description AS d \
         WHERE (d.objoid, d.classoid, d.objsubid) = (m.oid, 'pg_largeobject'::regclass, 0)) \
     ), 'UTF8'), 'hex')";
/// The statements that take back what default privileges have given on the object `m`; conditions may follow.
const UNDO_DEFAULTS: &str = "SELECT concat(string_agg(format('REVOKE ALL ON LARGE OBJECT %s FROM %s;', m.oid, \
       CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END), '')) \
     FROM pg_largeobject_metadata AS m, aclexplode(m.lomacl) AS a WHERE a.grantee <> m.lomowner";
/// Which versions of its pages the object `m` has: that tells of a change without their bytes being read.
const VERSIONS: &str = "(SELECT concat(count(*), ' ', sum(hashtextextended(p.xmin::text, p.pageno))) \
     FROM pg_largeobject AS p WHERE p.loid = m.oid)";

/// The checksums of the parts of the object `m`. The last part is the one that is not full.
fn checksums() -> String {
    format!(
        "(WITH RECURSIVE part(n, size, sum) AS (SELECT -1::bigint, {PART}, NULL \
           UNION ALL SELECT n + 1, length(bytes), md5(bytes) \
             FROM part, lo_get(m.oid, (n + 1) * {PART}, {PART}) AS bytes WHERE size = {PART}) \
         SELECT string_agg(sum, ' ' ORDER BY n) FROM part)"
    )
}

/// What a side has of an object.
#[derive(Debug, PartialEq, Eq)]
struct Object {
    definition: String,
    parts: Vec<String>,
}

/// Keeps the new side's objects as the old one has them.
#[derive(Debug)]
pub(super) struct Copier {
    old: Session,
    new: Session,
    /// The query for a text of each object that changes when it does.
    stamps: String,
    /// What that said of the objects which the new side has; nothing of those that were never compared.
    known: BTreeMap<u32, String>,
}

impl Copier {
    /// Compares all objects, and brings what differs.
    pub(super) fn begin(sides: &Sides) -> Result<Self> {
        // Only superusers read the pages themselves.
        let content = if is_superuser(&sides.old)? { VERSIONS.to_owned() } else { checksums() };
        let stamps = format!(
            "SELECT m.oid, md5(concat({DEFINITION}, ' ', {content})) FROM pg_largeobject_metadata AS m WHERE {READABLE}"
        );
        let (old, mut new) = (sides.old.session()?, sides.new.session()?);
        let known = numbered(new.ask("SELECT oid, '' FROM pg_largeobject_metadata")?)?;
        let mut copier = Self { old, new, stamps, known };
        if copier.old.ask("SELECT EXISTS (SELECT FROM pg_largeobject_metadata)")? == [["t"]] {
            let step = Step::begin("bringing large objects");
            copier.bring_changes()?;
            step.end();
        }
        Ok(copier)
    }

    /// Brings what has changed since the last time.
    pub(super) fn bring_changes(&mut self) -> Result<()> {
        self.round().context("large objects could not be brought")
    }

    /// All is read from one snapshot, so the stamps are those of what is copied.
    fn round(&mut self) -> Result<()> {
        self.old.ask("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")?;
        let stamps = numbered(self.old.ask(&self.stamps)?)?;
        for some in changed(&self.known, &stamps).chunks(OBJECTS) {
            self.bring(some)?;
        }
        self.old.ask("ROLLBACK")?;
        self.known = stamps;
        Ok(())
    }

    fn bring(&mut self, numbers: &[u32]) -> Result<()> {
        let (wanted, there) = (objects(&mut self.old, numbers)?, objects(&mut self.new, numbers)?);
        if wanted == there {
            return Ok(());
        }
        let (mut statements, mut bytes) = (Vec::new(), 0);
        for number in numbers {
            let (wanted, there) = (wanted.get(number), there.get(number));
            let kept =
                there.filter(|there| wanted.is_some_and(|it| it.definition == there.definition));
            if there.is_some() && kept.is_none() {
                statements.push(format!("SELECT lo_unlink({number})"));
            }
            let Some(wanted) = wanted else { continue };
            if kept.is_none() {
                let definition = hex(&wanted.definition)?;
                statements.push(format!(
                    "DO $do$ BEGIN PERFORM lo_create({number}); EXECUTE ({UNDO_DEFAULTS} AND m.oid = {number}); \
                     EXECUTE convert_from('\\x{definition}', 'UTF8'); END $do$"
                ));
            }
            for (i, sum) in wanted.parts.iter().enumerate() {
                if kept.and_then(|kept| kept.parts.get(i)) == Some(sum) {
                    continue;
                }
                let at = i * PART;
                let part = format!("SELECT encode(lo_get({number}, {at}, {PART}), 'hex')");
                let part = self.old.ask(&part)?.concat().concat();
                statements.push(format!("SELECT lo_put({number}, {at}, '\\x{}')", hex(&part)?));
                if kept.is_some() && i + 1 == wanted.parts.len() {
                    let end = at + part.len() / 2;
                    // Opened for writing.
                    statements
                        .push(format!("SELECT lo_truncate64(lo_open({number}, 131072), {end})"));
                }
                bytes += part.len();
                if bytes > TRANSACTION {
                    self.write(&std::mem::take(&mut statements))?;
                    bytes = 0;
                }
            }
        }
        self.write(&statements)?;
        let there = objects(&mut self.new, numbers)?;
        let differs = numbers.iter().find(|number| wanted.get(number) != there.get(number));
        differs.map_or(Ok(()), |number| bail!("large object {number} differs after it was copied"))
    }

    fn write(&mut self, statements: &[String]) -> Result<()> {
        // Nobody reads what psql says before it has read all: notices must not fill the pipe.
        let quiet = "BEGIN; SET LOCAL client_min_messages = error";
        self.new.ask(&format!("{quiet}; {}; COMMIT", statements.join(AT_ONCE))).map(drop)
    }
}

/// Those of these objects that a side has.
fn objects(side: &mut Session, numbers: &[u32]) -> Result<BTreeMap<u32, Object>> {
    let numbers: Vec<_> = numbers.iter().map(u32::to_string).collect();
    let rows = side.ask(&format!(
        "SELECT m.oid, {DEFINITION}, {} FROM pg_largeobject_metadata AS m \
         WHERE m.oid = ANY ('{{{}}}'::oid[]) AND {READABLE}",
        checksums(),
        numbers.join(",")
    ))?;
    let object = |row: Vec<String>| {
        let [number, definition, parts] = row.as_slice() else { bail!("unexpected answer") };
        let parts = parts.split(' ').map(str::to_owned).collect();
        Ok((number.parse()?, Object { definition: definition.clone(), parts }))
    };
    rows.into_iter().map(object).collect()
}

fn numbered(rows: Vec<Vec<String>>) -> Result<BTreeMap<u32, String>> {
    let pair = |row: Vec<String>| {
        let [number, text] = row.as_slice() else { bail!("unexpected answer") };
        Ok((number.parse()?, text.clone()))
    };
    rows.into_iter().map(pair).collect()
}

/// Objects that were made, changed or dropped.
fn changed(before: &BTreeMap<u32, String>, now: &BTreeMap<u32, String>) -> Vec<u32> {
    let all: BTreeSet<_> = before.keys().chain(now.keys()).copied().collect();
    all.into_iter().filter(|number| before.get(number) != now.get(number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_has_changed_is_looked_at() {
        let stamps = |all: [(u32, &str); 3]| all.map(|(n, text)| (n, text.to_owned())).into();
        let (before, now) = ([(1, "a"), (2, "b"), (3, "c")], [(2, "b"), (3, "x"), (4, "d")]);
        assert_eq!(changed(&stamps(before), &stamps(now)), [1, 3, 4]);
    }
}
