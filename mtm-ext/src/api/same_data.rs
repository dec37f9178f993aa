//! Databases that are to be one: what differs in them is said before the cluster is made, for
//! afterwards the first write to it would be refused, or worse, not.

use super::checking::definitions::described;
use super::checking::owner_queries::{self, Answer};
use super::checking::tables;
use crate::pg::conn::{Conn, ConnError, Rows};
use crate::pg::shmem::health::Values;
use mtm_node::definitions;
use std::collections::{BTreeMap, BTreeSet};

/// More differences than these help nobody.
const MOST: usize = 20;

/// Values as text do not depend on who asks.
const SETTINGS: &str = "SET extra_float_digits = 3; SET datestyle = 'ISO, YMD'; \
     SET intervalstyle = 'postgres'; SET timezone = 'UTC'; SET bytea_output = 'hex'; \
     SET statement_timeout = 0; SET standard_conforming_strings = on; \
     SET quote_all_identifiers = off; SET jit = off";

/// Objects that each server may have otherwise without harm to the cluster, by the beginnings of their names; but see
/// [`POWERS`].
const HARMLESS: [&str; 6] = [
    "role ",
    "password of ",
    "configuration of ",
    "membership of ",
    "comment on ",
    "privileges on parameter ",
];

/// What each role may do beyond its privileges in the database.
const POWERS: &str = "SELECT quote_ident(rolname), CASE WHEN rolsuper THEN 'SUPERUSER' ELSE concat_ws(', ', 'NOSUPERUSER', \
       CASE WHEN rolcreaterole THEN 'CREATEROLE' END, CASE WHEN rolcreatedb THEN 'CREATEDB' END, \
       CASE WHEN rolreplication THEN 'REPLICATION' END, CASE WHEN rolbypassrls THEN 'BYPASSRLS' END, \
       (SELECT string_agg(power, ', ' ORDER BY power COLLATE \"C\") FROM ( \
          SELECT concat('IN ROLE ', quote_ident(pg_get_userbyid(roleid)), CASE WHEN admin_option THEN ' WITH ADMIN' END, \
                   CASE WHEN NOT pg_has_role(r.oid, roleid, 'USAGE') THEN ' NOINHERIT' END, \
                   CASE WHEN to_jsonb(m) ->> 'set_option' = 'false' THEN ' SET FALSE' END) \
            FROM pg_auth_members AS m WHERE member = r.oid \
          UNION SELECT concat(privilege_type, ' ON PARAMETER ', parname, CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) \
            FROM pg_parameter_acl, aclexplode(paracl) \
           WHERE grantee IN (0, r.oid) \
          UNION SELECT 'owner of the database' FROM pg_database WHERE datname = current_database() AND datdba = r.oid \
        ) AS more(power))) END FROM pg_roles AS r";

/// What each role has got or lost on objects of the server and of other extensions, whose definitions are not compared.
const GRANTS: &str = include_str!("changed_grants.sql");

/// Characters of a statement that is proposed.
const SHORT: usize = 200;

/// Tables and materialized views whose rows all nodes have. Those of extensions may have been made local for being
/// different.
fn tables() -> String {
    format!(
        "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
          WHERE {} AND NOT EXISTS (SELECT FROM pg_seclabel
                  WHERE classoid = 'pg_class'::regclass AND objsubid = 0 AND provider = 'multimaster' AND label = 'local'
                    AND (objoid = c.oid OR objoid IN (SELECT relid FROM pg_partition_ancestors(c.oid))))",
        tables::with_rows()
    )
}

/// What is not the same, in lines for people.
#[derive(Debug, Default)]
pub struct Differences {
    /// What keeps the databases from being one.
    pub lines: Vec<String>,
    /// What does not.
    pub harmless: Vec<String>,
}

/// What differs between the databases of these connections, numbered from 1; the first one counts. An
/// ERROR of a server comes with its number.
///
/// # Errors
/// When a connection breaks or a server refuses.
pub fn differences(conns: &mut [&mut Conn]) -> Result<Differences, (usize, ConnError)> {
    ask(conns, SETTINGS)?;
    let mut found = Differences::default();
    compare_definitions(conns, &mut found)?;
    let lines = &mut found.lines;
    compare_powers(conns, POWERS, lines)?;
    // A missing extension is named once.
    if lines.is_empty() {
        compare_powers(conns, GRANTS, lines)?;
    }
    if lines.is_empty() {
        compare_rows(conns, lines)?;
    }
    for lines in [&mut found.lines, &mut found.harmless] {
        if lines.len() > MOST {
            let more = lines.len() - MOST;
            lines.truncate(MOST);
            lines.push(format!("and {more} more"));
        }
    }
    Ok(found)
}

/// Asks all the same.
fn ask(conns: &mut [&mut Conn], query: &str) -> Result<Vec<Rows>, (usize, ConnError)> {
    let ask =
        |(i, conn): (usize, &mut &mut Conn)| conn.query(query, &[]).map_err(|error| (i + 1, error));
    conns.iter_mut().enumerate().map(ask).collect()
}

fn compare_definitions(
    conns: &mut [&mut Conn],
    found: &mut Differences,
) -> Result<(), (usize, ConnError)> {
    let entries: Vec<_> =
        ask(conns, &definitions::digests(None))?.into_iter().map(definitions::entries).collect();
    let differing = definitions::differing(&entries);
    if differing.is_empty() {
        return Ok(());
    }
    let untrusted = ask(conns, definitions::UNTRUSTED)?;
    let texts = ask(conns, &definitions::texts(&differing, &untrusted))?;
    let texts: Vec<_> = texts.into_iter().map(definitions::definitions).collect();
    for what in definitions::findings(&texts, |_| 0) {
        let (object, node) = (&what.object, what.on + 1);
        let is = |kinds: &[&str]| kinds.iter().any(|kind| object.starts_with(kind));
        let is_of_database = is(&["grant ", "owner of "]) && object.ends_with(" this database");
        if !is(&HARMLESS) && !is_of_database {
            let mut line = described(&what, node, 1);
            let repair = &what.repair;
            // That server may not have the function yet that lends a statement its owner's rights.
            let is_plain = !definitions::is_advice(repair) && what.for_owner().is_none();
            if repair.len() <= SHORT && !repair.contains(['\n', '[']) && is_plain {
                line += &format!("; mended there with {repair}");
            }
            found.lines.push(line);
        } else if !object.starts_with("role ") || what.found.is_some() && what.expected.is_some() {
            // Of roles that are missing somewhere it is told later.
            found.harmless.push(format!("{object} is not the same on node 1 and node {node}"));
        }
    }
    Ok(())
}

/// On other nodes a statement has the rights of the role with its user's name.
fn compare_powers(
    conns: &mut [&mut Conn],
    query: &str,
    lines: &mut Vec<String>,
) -> Result<(), (usize, ConnError)> {
    let mut first = BTreeMap::new();
    for (node, rows) in (1..).zip(ask(conns, query)?) {
        for row in rows {
            let Ok([Some(role), Some(powers)]) = <[_; 2]>::try_from(row) else { continue };
            let (other, there) =
                first.entry(role.clone()).or_insert_with(|| (node, powers.clone()));
            if *there != powers {
                lines.push(format!(
                    "role {role} would gain rights: it is {there} on node {other}, and {powers} on node {node}"
                ));
            }
        }
    }
    Ok(())
}

/// Whatever order rows are in. They are read with the rights of each table's owner, for which the extension
/// has a function; where it is not created yet, its library has. Nothing is left of that.
fn compare_rows(
    conns: &mut [&mut Conn],
    lines: &mut Vec<String>,
) -> Result<(), (usize, ConnError)> {
    for (i, conn) in conns.iter_mut().enumerate() {
        conn.query(READS, &[]).map_err(|error| (i + 1, error))?;
    }
    compare_tables(conns, lines)?;
    compare_large_objects(conns, lines)?;
    for (i, conn) in conns.iter_mut().enumerate() {
        conn.query("ROLLBACK", &[]).map_err(|error| (i + 1, error))?;
    }
    Ok(())
}

/// Begins a transaction in which `mtm.open_query()` has another name.
const READS: &str = "BEGIN; CREATE FUNCTION pg_temp.mtm_read(bytea) RETURNS text \
     LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'multimaster', 'open_query_wrapper'";

/// All numbers of large objects with their owners and privileges, and all their pages. Each server's first superuser may
/// have another name.
const LARGE_OBJECTS: &str = "SELECT (SELECT sum(hashtextextended(ROW(oid, nullif(lomowner, 10)::regrole, \
       nullif(grantee, 10)::regrole, privilege_type, is_grantable)::text COLLATE \"C\", 0)) FROM pg_largeobject_metadata \
       LEFT JOIN aclexplode(nullif(coalesce(lomacl, acldefault('L', lomowner)), '{}')) ON true), \
     (SELECT sum(hashtextextended(ROW(loid, pageno, data)::text COLLATE \"C\", 0)) FROM pg_largeobject)";

/// Nodes know large objects by their numbers.
fn compare_large_objects(
    conns: &mut [&mut Conn],
    lines: &mut Vec<String>,
) -> Result<(), (usize, ConnError)> {
    let answers = ask(conns, LARGE_OBJECTS)?;
    for (i, _) in answers.iter().enumerate().skip(1).filter(|(_, answer)| **answer != answers[0]) {
        lines.push(format!("large objects are not the same on node {} and on node 1", i + 1));
    }
    Ok(())
}

fn compare_tables(
    conns: &mut [&mut Conn],
    lines: &mut Vec<String>,
) -> Result<(), (usize, ConnError)> {
    let names = |rows: Rows| rows.into_iter().flatten().flatten().collect();
    let all: Vec<BTreeSet<String>> = ask(conns, &tables())?.into_iter().map(names).collect();
    for table in all.iter().flatten().collect::<BTreeSet<_>>() {
        // Definitions do not show what belongs to an extension.
        let first_that = |has| all.iter().position(|own| own.contains(table) == has).map(|i| i + 1);
        if let Some((has, lacks)) = first_that(true).zip(first_that(false)) {
            lines.push(format!(
                "table {table} has rows to compare on node {has} and not on node {lacks}"
            ));
            continue;
        }
        // The server has quoted the name.
        let digest = format!(
            "SELECT count(*), sum(hashtextextended(ROW(t.*)::text COLLATE \"C\", 0)) \
             FROM ONLY {table} AS t"
        );
        let message = owner_queries::message(Answer::Rows, table, &digest, Values::Ours);
        let digest = format!(
            "SAVEPOINT compared; SELECT pg_temp.mtm_read({message}); ROLLBACK TO compared; RELEASE compared"
        );
        let mut sums = Vec::new();
        for (i, conn) in conns.iter_mut().enumerate() {
            let answer = conn.query(&digest, &[]).map_err(|error| (i + 1, error))?;
            sums.push(owner_queries::unpacked(answer).into_iter().next().unwrap_or_default());
        }
        for (i, sum) in sums.iter().enumerate().skip(1).filter(|(_, sum)| **sum != sums[0]) {
            let count = |sum: &[Option<String>]| sum.first().cloned().flatten().unwrap_or_default();
            let (ours, theirs) = (count(&sums[0]), count(sum));
            lines.push(if ours == theirs {
                format!("table {table} has other rows on node {} than on node 1", i + 1)
            } else {
                format!("table {table} has {ours} rows on node 1 and {theirs} on node {}", i + 1)
            });
        }
    }
    Ok(())
}
