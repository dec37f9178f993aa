//! Everything besides rows that all nodes must have alike: tables, indexes, functions, owners, privileges and so
//! on.
//!
//! One query describes it (`definitions.sql`). Whoever compares nodes asks each of them for digests, and for the
//! texts of what is not the same everywhere. It reads catalogs only, and needs neither the extension nor a
//! certain release of it.

mod anew;
mod columns;
mod enums;
mod indexes;
mod name_lists;

use std::collections::{BTreeMap, BTreeSet};

/// Returns a row for each object; its columns are explained there.
const ALL: &str = include_str!("definitions.sql");

/// Rows as a server returns them; NULL is `None`.
type Rows = Vec<Vec<Option<String>>>;

/// What a node says of an object at first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The object without which it cannot be there.
    pub part_of: Option<String>,
    /// A digest of its definition; `None` while the node is still making it.
    pub digest: Option<String>,
}

/// All objects of a node, by kind and name.
pub type Entries = BTreeMap<String, Entry>;

/// Objects that are not the same on all nodes, each with the digests of all nodes in turn, `None` where it is
/// missing.
pub type Differing = BTreeMap<String, Vec<Option<String>>>;

/// How an object is defined on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    /// The table or view that it is about, as SQL names it.
    pub relation: Option<String>,
    /// In the words of SQL, with names only.
    pub text: String,
    /// A statement that makes it where it is missing. These three may be [advice](is_advice).
    pub make: Option<String>,
    /// One that makes it like this where it is defined differently.
    pub change: Option<String>,
    /// One that removes it.
    pub unmake: Option<String>,
    /// Who owns it, or what it belongs to, as SQL names him; `None` for a superuser, and if it takes one to repair it.
    pub owner: Option<String>,
    /// The schema of what he owns, as SQL names it.
    pub schema: Option<String>,
    /// Whether its statements name something that leads to types or code of an ordinary role.
    pub is_untrusted: bool,
    /// The object without which it cannot be there.
    pub part_of: Option<String>,
}

/// Something that one node has otherwise than another one, which is taken for right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Kind and name of the object.
    pub object: String,
    /// The table or view that it is about.
    pub relation: Option<String>,
    /// The place of the node among those that were asked.
    pub on: usize,
    /// The place of the one that is right.
    pub right: usize,
    /// How it is defined on the first; `None` if it is missing.
    pub found: Option<String>,
    /// The same of the other one.
    pub expected: Option<String>,
    /// A statement that would mend it on the first, or [advice](is_advice).
    pub repair: String,
    /// Who has written what the repair has in it, unless he is a superuser.
    pub owner: Option<String>,
    /// The schema of what he owns, as SQL names it.
    pub schema: Option<String>,
}

impl Finding {
    /// The repair for a node of a cluster, where a sequence must have its share of the values before anybody
    /// draws one, and then go behind those of all nodes; and where what an owner has written can run with his rights.
    #[must_use]
    pub fn repair_on_node(&self) -> String {
        let given = |owner: Option<&str>, statement: &str| match owner {
            Some(owner) => {
                let arguments =
                    [Some(owner), Some(statement), self.schema.as_deref()].into_iter().flatten();
                let arguments: Vec<String> = arguments.map(literal).collect();
                format!("SELECT mtm.repair_definition({})", arguments.join(", "))
            }
            None => for_any_session(statement),
        };
        let conditions = CONDITIONS.into_iter().filter(|_| self.is_his());
        for advice in [ANEW, ANEW_IF_TRUSTED].into_iter().chain(conditions) {
            if let Some(statement) = self.repair.strip_prefix(advice) {
                let statement = given(self.owner.as_deref(), &uncommented(statement));
                return commented(&format!("{advice}{statement}"));
            }
        }
        let repair = match self.for_owner() {
            Some((owner, statement)) => given(Some(owner), &statement),
            None => given(None, &self.repair),
        };
        let is_of_sequence =
            self.object.starts_with("sequence ") || self.object.starts_with("identity of column ");
        if !is_of_sequence || self.expected.is_none() || is_advice(&self.repair) {
            return repair;
        }
        // BEGIN takes in what stands before it. At the beginning, an error would leave a transaction open.
        format!(
            "{repair}; SELECT mtm.adjust_sequences('{{}}', '{{}}', '{{}}'); BEGIN; COMMIT; SELECT mtm.alter_sequences()"
        )
    }

    /// Owner and statement, if that is not for a superuser to give. The server calls functions already when it reads a
    /// constant of a domain, or plans a query of its own. And until it is given, the owner can change what its names
    /// mean.
    #[must_use]
    pub fn for_owner(&self) -> Option<(&str, String)> {
        let owner = self.owner.as_deref()?;
        if let Some(statement) = self.repair.strip_prefix(RUNS) {
            return Some((owner, uncommented(statement)));
        }
        (!is_advice(&self.repair) && self.is_his()).then(|| (owner, self.repair.clone()))
    }

    /// Whether an ordinary role owns it, and has the right to mend it.
    fn is_his(&self) -> bool {
        match self.expected.as_deref() {
            _ if self.owner.is_none() || self.is(&["owner of ", "state of internal "]) => false,
            None => true,
            // A base type.
            Some(text) if self.is(&["type "]) => !text.starts_with("INPUT = "),
            Some(_) => self.is(&["publication relation "]) || !self.is(&BEYOND_OWNERS),
        }
    }

    fn is(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.object.starts_with(kind))
    }

    /// Makes advice of a statement that would give an ordinary role's work the rights of somebody else.
    fn with_care(mut self, found: Option<&Definition>, expected: Option<&Definition>) -> Self {
        let is_untrusted = found.into_iter().chain(expected).any(|one| one.is_untrusted);
        if let Some(statement) = self.repair.strip_prefix(ANEW)
            && is_untrusted
            && self.owner.is_none()
        {
            self.repair = format!("{ANEW_IF_TRUSTED}{statement}");
        }
        for condition in [LOSES, MAY_LOSE] {
            if let Some(statement) = self.repair.strip_prefix(condition)
                && is_untrusted
                && !self.is_his()
                && !(expected.is_none() && statement.starts_with("DROP "))
            {
                let trust = NEEDS.replacen("-- If", ", and", 1);
                self.repair = format!("{}{trust}{statement}", condition.trim_end_matches(": "));
            }
        }
        if is_advice(&self.repair) || self.for_owner().is_some() {
            return self;
        }
        let only_drops = expected.is_none() && self.repair.starts_with("DROP ");
        if self.is(&["owner of "]) && found.is_some_and(|one| one.owner.is_some()) {
            self.repair = commented(&format!("{TAKES_OVER}{}", self.repair));
        } else if is_untrusted && !only_drops && !self.is(&WITHOUT_CODE) {
            self.repair = commented(&format!("{NEEDS}{}", self.repair));
        }
        self
    }
}

/// What a role may own, or is part of that, without having the right to make it.
const BEYOND_OWNERS: [&str; 11] = [
    "schema ",
    "language ",
    "operator class ",
    "operator family ",
    "OPERATOR ",
    "FUNCTION ",
    "estimators of ",
    "properties of ",
    "server ",
    "publication ",
    "event trigger ",
];
/// For these the server reads no expression and no value, whatever they are about.
const WITHOUT_CODE: [&str; 6] =
    ["owner of ", "grant ", "comment on ", "sequence ", "column of sequence ", "state of "];

/// Where SQL has no statement, and the query knows no better.
const BY_HAND: &str = "-- No statement mends this alone. If it stays after the other repairs, mend it by hand or \
     replace the node.";
/// Before what drops an object with all that needs it, also in the query. The next comparisons bring that back.
const ANEW: &str = "-- If this stays after the other repairs, and nobody needs what it deletes: ";
/// The same where a superuser's object [is untrusted](Definition::is_untrusted).
const ANEW_IF_TRUSTED: &str = "-- If this stays after the other repairs, nobody needs what it deletes, and you trust \
     the owners of the types and functions that it needs with your rights: ";
/// Before what the query knows to delete data.
const LOSES: &str = "-- If nobody needs what it deletes: ";
/// Before the query's `SET UNLOGGED`.
const MAY_LOSE: &str = "-- If its rows may be lost in a crash: ";
/// Advice that says nothing of rights: its statement is for the owner, as any other.
const CONDITIONS: [&str; 4] = [LOSES, MAY_LOSE, LOOK_FIRST, columns::IF_SAME];
/// Before a change of what the node itself would not change without a look.
const LOOK_FIRST: &str = "-- If you trust what this does with what that node has now: ";
/// Before what the query knows to call functions of users.
const RUNS: &str = "-- If you trust the functions of users that it may run with your rights: ";
/// Before what only a superuser can give, and [is untrusted](Definition::is_untrusted).
const NEEDS: &str =
    "-- If you trust the owners of the types and functions that it needs with your rights: ";
/// Before an object is taken from an ordinary role, who can change it until then.
const TAKES_OVER: &str =
    "-- If you trust what its present owner has put there with the rights of the new one: ";
/// A repair has the rights of the owner that the object should have, and may run what its present one has written.
const OWNER_FIRST: &str = "-- It has another owner on that node. Look at what he has put there, mend the owner, and compare again.";
/// A grant would open rows that should be hidden.
const POLICIES_FIRST: &str =
    "-- Mend the table's row security and policies first, and compare again.";
/// In place of the definition of a password.
const HIDDEN: &str = "(not shown)";

/// Whether a repair is a sentence for people, perhaps with a statement to think about. To the server it is a
/// comment.
#[must_use]
pub fn is_advice(repair: &str) -> bool {
    repair.starts_with("--")
}

/// What makes of `found` what is `expected`.
fn repair(object: &str, found: Option<&Definition>, expected: Option<&Definition>) -> String {
    let repair = match (found, expected) {
        (None, expected) => expected.and_then(|expected| expected.make.clone()),
        (Some(surplus), None) => surplus.unmake.clone(),
        (Some(found), Some(expected)) => {
            let change = anew::change(object, found, expected).or_else(|| expected.change.clone());
            let change = change.or_else(|| enums::change(object, &found.text, &expected.text));
            let change = change.or_else(|| anew::with_dependents(object, found, expected));
            let needs_look =
                found.change.as_deref().is_some_and(|it| is_advice(it) && !it.starts_with(ANEW));
            change.map(|change| match needs_look && !is_advice(&change) {
                true => format!("{LOOK_FIRST}{change}"),
                false => change,
            })
        }
    };
    match repair {
        None => BY_HAND.to_owned(),
        Some(advice) if is_advice(&advice) => commented(&advice),
        Some(statement) => statement,
    }
}

/// A name may have several lines, and none of them must be executed.
fn commented(advice: &str) -> String {
    advice.replace('\n', "\n-- ").replace('\r', "\r-- ")
}

/// What was [`commented`].
fn uncommented(advice: &str) -> String {
    advice.replace("\r-- ", "\r").replace("\n-- ", "\n")
}

/// `text` as a literal, whatever `standard_conforming_strings` is. In some encodings of clients a backslash may be the
/// end of the character before it: there it is written so that no other one is left over.
fn literal(text: &str) -> String {
    let mut literal = String::from(if text.contains('\\') { "E'" } else { "'" });
    for c in text.chars() {
        match c {
            '\'' => literal.push_str("''"),
            '\\' if literal.ends_with(|last: char| !last.is_ascii()) => literal.push_str(r"\134"),
            '\\' => literal.push_str(r"\\"),
            c => literal.push(c),
        }
    }
    literal + "'"
}

/// A statement that means the same in every session. The server writes definitions for `standard_conforming_strings`,
/// which the owner of a database can turn off for others.
fn for_any_session(statement: &str) -> String {
    // psql goes on after an error, and so with another role's table that has got this name first.
    let needs_own_table = statement.contains(".mtm_order_");
    // psql takes the upper bound of a slice for a variable, if it has one of that name.
    let has_slice =
        statement.split_once('[').is_some_and(|(_, rest)| rest.replace("::", "").contains(':'));
    if is_advice(statement) || !statement.contains('\\') && !needs_own_table && !has_slice {
        return statement.to_owned();
    }
    let block = format!(
        "BEGIN SET LOCAL standard_conforming_strings = on; EXECUTE {}; END",
        literal(statement)
    );
    format!("DO {}", literal(&block))
}

fn array<'a>(texts: impl IntoIterator<Item = &'a String>) -> String {
    let texts: Vec<String> = texts.into_iter().map(|text| literal(text)).collect();
    format!("ARRAY[{}]::pg_catalog.text[]", texts.join(", "))
}

/// Asks for kind, name and definition of everything, for whoever compares them as they are.
#[must_use]
pub fn all() -> String {
    format!("SELECT d.object, d.definition FROM (\n{ALL}) AS d")
}

/// Asks for digests for [`entries`]: of everything, or of what belongs to these tables, named as SQL does.
#[must_use]
pub fn digests(relations: Option<&[String]>) -> String {
    let which = relations.map_or_else(String::new, |names| {
        format!(" AND d.relation COLLATE \"C\" = ANY ({})", array(names))
    });
    format!(
        "SELECT d.object, d.part_of, md5(d.definition) FROM (\n{ALL}) AS d WHERE d.object IS NOT NULL{which}"
    )
}

/// Reads the answer to [`digests`].
#[must_use]
pub fn entries(rows: Rows) -> Entries {
    let entry = |row: Vec<Option<String>>| {
        let mut row = row.into_iter();
        Some((row.next()??, Entry { part_of: row.next()?, digest: row.next()? }))
    };
    rows.into_iter().filter_map(entry).collect()
}

/// Owners who are no superusers.
const OWNERS: &str = "SELECT o.part_of, o.relation, o.definition FROM d AS o \
     JOIN pg_authid AS r ON quote_ident(r.rolname) = o.definition AND NOT r.rolsuper \
     WHERE o.object LIKE 'owner of %' AND o.object NOT LIKE 'owner of statistics object %'";
/// The one of an object's table, or else of the object or what it is a part of; and the schema of that.
const OWNER: &str = r#"SELECT o.definition, substring(o.part_of FROM '^[a-z ]+ ((?:"[^"]*")+|[^". (]+)[.]')
     FROM owners AS o WHERE CASE WHEN d.relation IS NULL THEN o.part_of IN (d.object, d.part_of)
     ELSE o.relation = d.relation END LIMIT 1"#;
/// Tables that have a parent (`is_above`) or a child, in any number of steps, as whose owner their own cannot act.
const RELATED: &str = "WITH RECURSIVE pairs(above, below) AS (SELECT inhparent, inhrelid FROM pg_inherits \
       UNION SELECT p.above, h.inhrelid FROM pairs AS p JOIN pg_inherits AS h ON h.inhparent = p.below) \
     SELECT DISTINCT format('%I.%I', n.nspname, c.relname) AS name, s.is_above FROM pairs AS p \
     CROSS JOIN LATERAL (VALUES (p.below, p.above, true), (p.above, p.below, false)) AS s(own, other, is_above) \
     JOIN pg_class AS c ON c.oid = s.own JOIN pg_class AS o ON o.oid = s.other \
     JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE NOT pg_has_role(c.relowner, o.relowner, 'USAGE')";
/// Whether the statements of an object need that other owner, too: they name the parent or drop its index, or go
/// through all children. Only a superuser can give them.
const NEEDS_TWO: &str = "EXISTS (SELECT FROM related AS r WHERE r.name COLLATE \"C\" = d.relation AND CASE WHEN r.is_above \
     THEN d.object COLLATE \"C\" ~ '^((foreign )?table|parent|place of index) ' \
       OR d.object COLLATE \"C\" ~ '^(index|constraint) ' AND d.unmake COLLATE \"C\" LIKE '-- If this stays%' \
     ELSE d.object COLLATE \"C\" ~ '^(constraint|([a-z ]+ of )?column) ' \
       AND strpos(concat(d.make, d.change, d.unmake) COLLATE \"C\", 'ALTER TABLE ' || r.name || ' ') > 0 END)";
/// What somebody else has granted only he can grant or revoke.
const GRANTOR: &str = r#"substring(d.object FROM '^grant by ((?:"[^"]*")+|[^" ]+) ')"#;

/// Takes from a new object what default privileges may have given: the other nodes may have revoked it.
const REVOKES: &str = "SELECT format('; REVOKE ALL ON %s %s FROM %s', k.word, regexp_replace(d.object COLLATE \"C\", k.kinds, ''), \
       string_agg(DISTINCT g.name, ', ')) \
     FROM (VALUES ('r', 'TABLE', '^((foreign )?table|(materialized )?view) '), ('S', 'SEQUENCE', '^sequence '), \
       ('f', 'ROUTINE', '^(function|procedure|aggregate) '), ('T', 'TYPE', '^type (?!of )'), ('n', 'SCHEMA', '^schema ')) AS k(letter, word, kinds) \
     JOIN pg_default_acl ON defaclobjtype::text = k.letter CROSS JOIN aclexplode(defaclacl) AS a \
     CROSS JOIN coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC') AS g(name) \
     WHERE d.object COLLATE \"C\" ~ k.kinds AND a.grantee <> defaclrole AND g.name COLLATE \"C\" IS DISTINCT FROM o.name \
     GROUP BY k.word, k.kinds";

/// Asks for the names of all that leads to types or code of ordinary roles, for [`texts`].
pub const UNTRUSTED: &str = include_str!("definitions/untrusted.sql");
/// Whether the statements of an object have one of them, and not as the beginning of a longer name.
const IS_UNTRUSTED: &str = "SELECT true FROM concat_ws(' ', d.relation, d.make, d.change, d.unmake) AS s(text), \
     untrusted AS u WHERE strpos(s.text COLLATE \"C\", u.name) > 0 \
     AND replace(s.text COLLATE \"C\", u.name, chr(1)) ~ (chr(1) || '(?![a-z0-9_])') LIMIT 1";

/// Asks for the texts of these objects, for [`definitions`]. One node's statements are given on another, where their
/// names may mean something else: so each gets the answers of all to [`UNTRUSTED`].
#[must_use]
pub fn texts(objects: &Differing, untrusted: &[Rows]) -> String {
    let anywhere = array(untrusted.iter().flatten().flatten().flatten().collect::<BTreeSet<_>>());
    format!(
        "WITH d AS MATERIALIZED (\n{ALL}), owners AS MATERIALIZED ({OWNERS}), \
         untrusted AS MATERIALIZED (\n{UNTRUSTED} UNION SELECT unnest({anywhere})), \
         related AS MATERIALIZED ({RELATED}) \
         SELECT d.object, d.relation, d.definition, d.make || coalesce(({REVOKES}), ''), d.change, d.unmake, \
         coalesce({GRANTOR}, o.name), o.schema, ({IS_UNTRUSTED}), d.part_of \
         FROM d LEFT JOIN LATERAL ({OWNER}) AS o(name, schema) ON NOT {NEEDS_TWO} \
         WHERE d.object COLLATE \"C\" = ANY ({})",
        array(objects.keys())
    )
}

/// Reads the answer to [`texts`].
#[must_use]
pub fn definitions(rows: Rows) -> BTreeMap<String, Definition> {
    let definition = |row: Vec<Option<String>>| {
        let mut row = row.into_iter();
        let object = row.next()??;
        let relation = row.next()?;
        let text = row.next()?.unwrap_or_default();
        let (make, change, unmake) = (row.next()?, row.next()?, row.next()?);
        let (owner, schema) = (row.next().flatten(), row.next().flatten());
        let is_untrusted = row.next().flatten().is_some();
        let part_of = row.next().flatten();
        Some((
            object,
            Definition {
                relation,
                text,
                make,
                change,
                unmake,
                owner,
                schema,
                is_untrusted,
                part_of,
            },
        ))
    };
    rows.into_iter().filter_map(definition).collect()
}

/// What is not the same on all nodes. Left out is what a node is still making, and what is missing only
/// because something is missing to which it belongs.
#[must_use]
pub fn differing(nodes: &[Entries]) -> Differing {
    let names: BTreeSet<&String> = nodes.iter().flat_map(BTreeMap::keys).collect();
    let differs = |name: &String| {
        let entries: Vec<Option<&Entry>> = nodes.iter().map(|node| node.get(name)).collect();
        let mut there = entries.iter().flatten();
        let first = there.next()?;
        if first.digest.is_none() || there.clone().any(|entry| entry.digest.is_none()) {
            return None;
        }
        let is_same = there.all(|entry| entry.digest == first.digest);
        let comes_with = |whole: &String| {
            nodes.iter().all(|node| node.contains_key(whole) == node.contains_key(name))
        };
        let is_explained =
            entries.iter().all(Option::is_some) || first.part_of.as_ref().is_some_and(comes_with);
        if is_same && is_explained {
            return None;
        }
        let digests = entries.into_iter().map(|entry| entry.and_then(|entry| entry.digest.clone()));
        Some((name.clone(), digests.collect()))
    };
    names.into_iter().filter_map(differs).collect()
}

/// What is wrong on which node. `right` says which node to take for right, given what each of them has.
#[must_use]
pub fn findings<'a>(
    nodes: &'a [BTreeMap<String, Definition>],
    right: impl Fn(&[Option<&'a str>]) -> usize,
) -> Vec<Finding> {
    let names: BTreeSet<&String> = nodes.iter().flat_map(BTreeMap::keys).collect();
    let owners: Vec<&String> =
        names.iter().copied().filter(|name| name.starts_with("owner of ")).collect();
    // Whether an ordinary role owns it, its table or what it is a part of, on the one node and not on the other.
    let is_of_another = |name: &str, relation: Option<&String>, on: usize, right: usize| {
        let whole = [on, right].into_iter().find_map(|at| nodes[at].get(name)?.part_of.as_deref());
        let is_about = |owner: &str, one: &Definition| {
            owner
                .strip_prefix("owner of ")
                .is_some_and(|owned| owned == name || Some(owned) == whole)
                || relation.is_some() && one.relation.as_ref() == relation
        };
        !name.starts_with("owner of ")
            && owners.iter().any(|owner| {
                nodes[on].get(*owner).zip(nodes[right].get(*owner)).is_some_and(|(one, other)| {
                    is_about(owner, one) && one.owner.is_some() && one.owner != other.owner
                })
            })
    };
    let mut found = Vec::new();
    for name in names.iter().copied() {
        let all: Vec<Option<&'a Definition>> = nodes.iter().map(|node| node.get(name)).collect();
        let texts: Vec<Option<&'a str>> =
            all.iter().map(|one| one.map(|one| one.text.as_str())).collect();
        let right = right(&texts);
        let relation = all.iter().flatten().find_map(|one| one.relation.clone());
        let shown = |text: &str| if name.starts_with("secret ") { HIDDEN } else { text }.to_owned();
        for on in (0..all.len()).filter(|on| texts[*on] != texts[right]) {
            let finding = Finding {
                object: name.clone(),
                relation: relation.clone(),
                on,
                right,
                found: texts[on].map(shown),
                expected: texts[right].map(shown),
                repair: match is_of_another(name, relation.as_ref(), on, right) {
                    true => OWNER_FIRST.to_owned(),
                    false => repair(name, all[on], all[right]),
                },
                owner: all[right].or(all[on]).and_then(|one| one.owner.clone()),
                schema: all[right].or(all[on]).and_then(|one| one.schema.clone()),
            };
            found.push(finding.with_care(all[on], all[right]));
        }
    }
    indexes::rename(&mut found);
    columns::rename(&mut found);
    hold_back_grants(&mut found);
    found
}

/// What hides rows from those who have a grant.
const HIDES_ROWS: [&str; 2] = ["row security ", "policy "];

/// Whether other repairs wait for that of this object. [`findings`] must get all such that differ.
#[must_use]
pub fn comes_first(object: &str) -> bool {
    object.starts_with("owner of ") || HIDES_ROWS.iter().any(|kind| object.starts_with(kind))
}

fn hold_back_grants(found: &mut [Finding]) {
    let table = |one: &Finding| (one.on, one.relation.clone());
    let unguarded: BTreeSet<_> =
        found.iter().filter(|one| one.is(&HIDES_ROWS)).map(table).collect();
    for one in found {
        let [has, wanted] = [&one.found, &one.expected]
            .map(|list| list.iter().flat_map(|list| list.split(", ")).collect::<BTreeSet<_>>());
        let is_new = |right: &&str| !has.contains(format!("{right} WITH GRANT OPTION").as_str());
        if one.is(&["grant "])
            && wanted.difference(&has).any(is_new)
            && unguarded.contains(&table(one))
        {
            POLICIES_FIRST.clone_into(&mut one.repair);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::most_common;

    fn row<const N: usize>(values: [&str; N]) -> Vec<Option<String>> {
        values.map(|value| (value != "-").then(|| value.to_owned())).into()
    }

    /// Objects with what they are a part of and their digests.
    fn node(objects: &[[&str; 3]]) -> Entries {
        entries(objects.iter().map(|object| row(*object)).collect())
    }

    #[test]
    fn what_differs_is_named_once() {
        let table = ["table t", "-", "1"];
        let index = ["index i", "table t", "2"];
        let comment = ["comment on index i", "index i", "3"];
        let all = node(&[table, index, comment]);
        let names = |nodes: &[Entries]| differing(nodes).into_keys().collect::<Vec<_>>();
        assert!(names(&[all.clone(), all.clone()]).is_empty());
        assert_eq!(names(&[all.clone(), node(&[]), all.clone()]), ["table t"]);
        assert_eq!(names(&[node(&[table]), all.clone()]), ["index i"]);
        assert_eq!(names(&[node(&[table, index]), all.clone()]), ["comment on index i"]);
        // The others have it, and not alike.
        let other = node(&[table, ["index i", "table t", "4"], comment]);
        assert_eq!(names(&[all.clone(), node(&[]), other]), ["index i", "table t"]);
        let unfinished = node(&[table, ["index i", "table t", "-"]]);
        assert!(names(&[node(&[table]), unfinished]).is_empty());
    }

    #[test]
    fn who_is_wrong_is_told_how_to_mend_it() {
        let node = |text: &str| match text {
            "" => BTreeMap::new(),
            _ => definitions(vec![row(["policy p", "t", text, "make", "change", "unmake"])]),
        };
        let found = |texts: &[&str]| {
            let nodes: Vec<_> = texts.iter().map(|text| node(text)).collect();
            let found = findings(&nodes, most_common).into_iter();
            found.map(|f| (f.on, f.right, f.repair)).collect::<Vec<_>>()
        };
        assert!(found(&["a", "a"]).is_empty());
        assert_eq!(found(&["a", "", "a"]), [(1, 0, "make".to_owned())]);
        assert_eq!(found(&["", "a", ""]), [(1, 0, "unmake".to_owned())]);
        assert_eq!(found(&["b", "a", "a"]), [(0, 1, "change".to_owned())]);
        // Nobody knows: what the first one has.
        assert_eq!(found(&["b", "a"]), [(1, 0, "change".to_owned())]);
    }

    /// The finding about a node that has the second of these, each a definition and what changes it to that.
    fn finding(object: &str, both: [[&str; 2]; 2]) -> Finding {
        let node = |[text, change]: [&str; 2]| {
            definitions(vec![row([object, "-", text, "-", change, "-"])])
        };
        findings(&both.map(node), |_| 0).remove(0)
    }

    #[test]
    fn advice_is_a_comment_in_every_line() {
        let repair = |right, wrong| finding("column c", [["a", right], ["b", wrong]]).repair;
        assert_eq!(repair("-", "-"), BY_HAND);
        assert_eq!(repair("-- If: DROP \"a\nb\rc\"", "-"), "-- If: DROP \"a\n-- b\r-- c\"");
        assert_eq!(repair("ALTER \"a\nb\"", "-- If"), format!("{LOOK_FIRST}ALTER \"a\n-- b\""));
        assert_eq!(repair("ALTER \"a\nb\"", "ALTER"), "ALTER \"a\nb\"");
    }

    #[test]
    fn what_another_role_has_is_not_repaired_before_its_owner() {
        let node = |owner: &str, kind: &str| {
            definitions(vec![
                row(["owner of table t", "t", owner, "-", "ALTER OWNER", "-", owner]),
                row(["column c of t", "t", kind, "-", "ALTER TYPE", "-", owner]),
                row(["column c of u", "u", kind, "-", "ALTER TYPE", "-", "-"]),
            ])
        };
        let repairs = |nodes: [_; 2]| {
            findings(&nodes, |_| 0).into_iter().map(|one| one.repair).collect::<Vec<_>>()
        };
        assert_eq!(
            repairs([node("-", "a"), node("bob", "b")]),
            [OWNER_FIRST, "ALTER TYPE", &format!("{TAKES_OVER}ALTER OWNER")]
        );
        assert_eq!(
            repairs([node("bob", "a"), node("-", "b")]),
            ["ALTER TYPE", "ALTER TYPE", "ALTER OWNER"]
        );
    }

    #[test]
    fn only_more_rights_wait_for_policies() {
        let node = |text| {
            definitions(
                ["grant g", "policy p"]
                    .map(|object| row([object, "t", text, "-", "change", "-"]))
                    .into(),
            )
        };
        let nodes = ["SELECT", "SELECT WITH GRANT OPTION"].map(node);
        assert_eq!(findings(&nodes, |_| 0)[0].repair, "change");
        assert_eq!(findings(&nodes, |_| 1)[0].repair, POLICIES_FIRST);
    }

    #[test]
    fn what_is_made_anew_has_its_owners_rights_or_a_warning() {
        let repair = |owner| {
            let node = |text| {
                definitions(vec![row([
                    "table t",
                    "t",
                    text,
                    "MAKE\n-- t",
                    "-",
                    "DROP",
                    owner,
                    "-",
                    "t",
                ])])
            };
            findings(&["(a, b)", "(b, a)"].map(node), |_| 0)[0].repair_on_node()
        };
        let both = "DROP CASCADE; MAKE\n-- -- t";
        assert_eq!(repair("bob"), format!("{ANEW}SELECT mtm.repair_definition('bob', '{both}')"));
        assert_eq!(repair("-"), format!("{ANEW_IF_TRUSTED}{both}"));
        assert!([ANEW, LOSES, RUNS].iter().all(|advice| ALL.contains(advice)));
    }

    #[test]
    fn a_repair_of_several_lines_has_its_owners_rights() {
        let change = format!("{RUNS}ALTER\nIT");
        let node = |text| {
            definitions(vec![row(["index i", "t", text, "-", &change, "-", "bob", "-", "t"])])
        };
        let repair = findings(&["a", "b"].map(node), |_| 0)[0].repair_on_node();
        assert_eq!(repair, "SELECT mtm.repair_definition('bob', 'ALTER\nIT')");
    }

    #[test]
    fn secrets_are_compared_and_not_shown() {
        let found = finding("secret option password of m", [["1", "-"], ["2", "-"]]);
        assert_eq!([found.found.unwrap(), found.expected.unwrap()], [HIDDEN; 2]);
    }

    #[test]
    fn sequences_get_their_shares() {
        let repair = |object, change| finding(object, [["a", change], ["b", "-"]]).repair_on_node();
        assert!(repair("sequence s", "ALTER").ends_with("COMMIT; SELECT mtm.alter_sequences()"));
        assert_eq!(repair("sequence s", "-"), BY_HAND);
        assert_eq!(repair("owner of sequence s", "ALTER"), "ALTER");
    }

    #[test]
    fn backslashes_mean_the_same_in_every_session() {
        assert_eq!(literal(r"a\'b"), r"E'a\\''b'");
        assert_eq!(literal(r"ā\\b"), r"E'ā\134\\b'");
        assert!(
            for_any_session(r"CREATE TABLE t PARTITION OF p FOR VALUES IN ('\')")
                .starts_with("DO E'")
        );
        assert!(for_any_session(r#"CREATE INDEX ON t ((a[:"PORT"]))"#).starts_with("DO "));
        assert_eq!(for_any_session(r"-- \"), r"-- \");
    }

    #[test]
    fn names_are_literals() {
        let relations = ["public.\"it's\"".to_owned()];
        assert!(
            digests(Some(&relations))
                .ends_with("ANY (ARRAY['public.\"it''s\"']::pg_catalog.text[])")
        );
        let differing = Differing::from([("table a'b".to_owned(), Vec::new())]);
        assert!(texts(&differing, &[]).contains("ARRAY['table a''b']"));
    }
}
