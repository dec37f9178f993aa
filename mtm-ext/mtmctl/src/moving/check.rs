//! What will not come along, and what is in the way, before anything is changed.
//!
//! Each question is a query that returns a sentence for each thing it finds.

use super::dump;
use super::large_objects::READABLE;
use super::nodes;
use super::rows;
use super::schema;
use super::sides::{Sides, TABLES, is_node, is_superuser};
use super::trust;
use crate::sql::Node;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;

/// What a finding means for the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// It cannot begin.
    Stops,
    /// It begins only if the user says that this may run as a superuser.
    Runs,
    /// It begins only if the user says that this may stay behind.
    Stays,
    /// Good to know.
    Note,
}

use Weight::{Note, Runs, Stays, Stops};

/// For either side: rows are written into the move's tables on both.
const OF_ALL_TABLES: &str = "SELECT format('the subscribers of publication %I. It has all tables, also those of the move, so each subscriber stops \
       unless you run there: CREATE SCHEMA mtm_move; CREATE TABLE mtm_move.moment (number bigint); \
       CREATE TABLE mtm_move.identity (relation text, was \"char\")', pubname) \
     FROM pg_publication WHERE puballtables AND pubinsert AND EXISTS (SELECT FROM pg_replication_slots \
       WHERE database = current_database() AND plugin = 'pgoutput')";

/// Questions to the old side.
const OLD: &[(Weight, &str)] = &[
    (
        Stops,
        "SELECT 'the old side is PostgreSQL ' || current_setting('server_version') || '; 13 is the first that can be moved' \
         WHERE current_setting('server_version_num')::int < 130000",
    ),
    (
        Stops,
        "SELECT 'the old side is a cluster: --from must name a superuser' \
         FROM pg_extension WHERE extname = 'multimaster' AND current_setting('is_superuser') = 'off'",
    ),
    (
        Stops,
        "SELECT 'leave application_name = mtm_admin out of --from: what it writes stays on one node' \
         WHERE current_setting('application_name') = 'mtm_admin'",
    ),
    (Stops, "SELECT 'the old side is a standby; name its primary' WHERE pg_is_in_recovery()"),
    (
        Stops,
        "SELECT 'on the old side set wal_level = logical and restart it' WHERE current_setting('wal_level') <> 'logical'",
    ),
    (
        Stops,
        "SELECT format('the old side has no room for %s: set %s = %s there and restart it', what, name, used + 5) FROM ( \
           SELECT 'replication slots', 'max_replication_slots', count(*) FROM pg_replication_slots \
           UNION ALL SELECT 'connections for replication', 'max_wal_senders', count(*) FROM pg_stat_replication \
         ) AS t(what, name, used) WHERE used + 5 > current_setting(name)::int",
    ),
    (
        Stops,
        "SELECT format('role %s owns schema mtm on the old side, which is the name of the extension''s schema; rename it', \
           nspowner::regrole::text) FROM pg_namespace WHERE nspname = 'mtm' \
         AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'multimaster')",
    ),
    (
        Stops,
        "SELECT format('sequence %s: --from needs a role that may read it', seqrelid::regclass) FROM pg_sequence \
         WHERE NOT has_sequence_privilege(seqrelid, 'SELECT')",
    ),
    (
        Note,
        "SELECT format('%s large objects: after the switch the old side does not refuse a transaction that writes \
           nothing else; stop such writers before', count(*)) FROM pg_largeobject_metadata HAVING count(*) > 0",
    ),
    (
        Stays,
        "SELECT format('the rows that other nodes have in the local table %s', objoid::regclass) FROM pg_seclabel \
         WHERE provider = 'multimaster' AND label = 'local' AND classoid = 'pg_class'::regclass",
    ),
    (
        Stays,
        "SELECT 'the rows that other nodes have in tables without a primary key' \
         WHERE current_setting('multimaster.ignore_tables_without_pk', true) = 'on'",
    ),
    (
        Stays,
        "SELECT format('the rows of the unlogged table %s', c.oid::regclass) FROM pg_class AS c \
         WHERE c.relkind = 'r' AND c.relpersistence = 'u'",
    ),
    (
        Stays,
        "SELECT format('what you have written into tables of the extension %I, if anything', extname) \
         FROM pg_extension WHERE extconfig IS NOT NULL AND extname <> 'multimaster'",
    ),
    (
        Stays,
        "SELECT format('table %s with its rows, if it was added to the extension %I by hand', c.oid::regclass, extname) \
         FROM pg_class AS c JOIN pg_roles AS r ON r.oid = c.relowner \
         JOIN pg_depend AS d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e' \
         JOIN pg_extension AS e ON e.oid = d.refobjid \
         WHERE c.relkind IN ('r', 'p', 'm') AND NOT r.rolsuper AND c.oid <> ALL (coalesce(extconfig, '{}'))",
    ),
    (
        Note,
        "WITH rights AS (SELECT given, a.* FROM pg_database, \
           LATERAL (VALUES (true, coalesce(datacl, acldefault('d', datdba))), (false, acldefault('d', datdba))) AS l(given, acl), \
           aclexplode(acl) AS a WHERE datname = current_database() AND a.grantee <> datdba) \
         SELECT format('privilege on the database: repeat %s %s ON DATABASE ... %s %s%s there', \
           CASE WHEN bool_or(given) THEN 'GRANT' ELSE 'REVOKE' END, privilege_type, \
           CASE WHEN bool_or(given) THEN 'TO' ELSE 'FROM' END, \
           CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, \
           CASE WHEN bool_or(is_grantable) THEN ' WITH GRANT OPTION' END) \
         FROM rights GROUP BY grantee, privilege_type HAVING bool_or(given) = bool_and(given)",
    ),
    (
        Note,
        "SELECT format('property of the database: repeat ALTER DATABASE ... %s there', what) \
         FROM pg_database JOIN pg_roles AS r ON r.oid = datdba, LATERAL (VALUES \
           (NOT rolsuper, format('OWNER TO %I', rolname)), (datconnlimit >= 0, 'CONNECTION LIMIT ' || datconnlimit) \
         ) AS p(is_set, what) WHERE datname = current_database() AND is_set",
    ),
    (
        Note,
        "SELECT format('privileges on the setting %s: grant them there', setting) \
         FROM (SELECT (pg_identify_object(classid, objid, 0)).identity FROM pg_shdepend WHERE classid = 6243) AS p(setting) \
         GROUP BY setting",
    ),
    (
        Note,
        // Not with its value, which a user has chosen, and a superuser might paste.
        "SELECT format('setting of the database: repeat ALTER %sDATABASE ... SET %I there, as \\drds shows it', \
           'ROLE ' || nullif(setrole, 0)::regrole || ' IN ', option_name) \
         FROM pg_db_role_setting, pg_options_to_table(setconfig) \
         WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())",
    ),
    (
        Note,
        "SELECT format('publication %I stays: create it there, and let its subscribers begin anew', pubname) \
         FROM pg_publication WHERE pubname <> 'mtm_move'",
    ),
    (Stays, OF_ALL_TABLES),
    (
        Note,
        "SELECT format('subscription %I stays: create it there', subname) FROM pg_subscription \
         WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())",
    ),
    (
        Note,
        "SELECT format('replication slot %I stays: after the switch its reader (%s) begins anew on the new side', \
           slot_name, plugin) FROM pg_replication_slots \
         WHERE database = current_database() AND plugin <> 'multimaster' \
         AND slot_name NOT LIKE 'mtm\\_move\\_%' AND slot_name !~ '^pg_[0-9]+_sync_'",
    ),
    (
        Note,
        "SELECT format('transaction %L is prepared: end it, the copy waits for it', gid) FROM pg_prepared_xacts \
         WHERE database = current_database()",
    ),
];

/// Questions to the new side.
const NEW: &[(Weight, &str)] = &[
    (
        Stops,
        "SELECT 'the new side needs PostgreSQL 15 or newer' WHERE current_setting('server_version_num')::int < 150000",
    ),
    (
        Stops,
        "SELECT 'on the new side --to must name a superuser' FROM pg_roles WHERE rolname = current_user AND NOT rolsuper",
    ),
    (
        Stops,
        "SELECT 'leave application_name = mtm_admin out of --to: what it writes stays on one node' \
         WHERE current_setting('application_name') = 'mtm_admin'",
    ),
    (
        Stops,
        "SELECT format('on the new side set %s = 4 or more and restart it', name) FROM pg_settings \
         WHERE name = 'max_logical_replication_workers' AND setting::int < 4",
    ),
];

/// The column `a` has a type within it that cannot be compared, so that a row without a key is not found again.
const NO_EQUALITY: &str = "a.attnum > 0 AND NOT a.attisdropped AND EXISTS ( \
     WITH RECURSIVE part(oid) AS (SELECT a.atttypid UNION SELECT inner_type FROM part JOIN pg_type AS t USING (oid), LATERAL ( \
       SELECT t.typbasetype UNION ALL SELECT t.typelem WHERE t.typlen = -1 \
       UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0) AS parts(inner_type)) \
     SELECT FROM part JOIN pg_type AS t USING (oid) WHERE t.typtype = 'b' AND (t.typelem = 0 OR t.typlen <> -1) AND NOT EXISTS ( \
       SELECT FROM pg_opclass AS o JOIN pg_am AS m ON m.oid = o.opcmethod WHERE o.opcdefault AND m.amname IN ('btree', 'hash') \
         AND (o.opcintype = t.oid OR EXISTS (SELECT FROM pg_cast \
           WHERE (castsource, casttarget) = (t.oid, o.opcintype) AND castmethod = 'b' AND castcontext = 'i'))))";

/// Prints what is found.
///
/// # Errors
/// When the move cannot begin, or something would stay behind and `--leave-behind` was not said.
pub(super) fn run(sides: &Sides) -> Result<()> {
    let mut found = Vec::new();
    for (weight, question) in OLD {
        found.extend(ask(&sides.old, question)?.into_iter().map(|text| (*weight, text)));
    }
    for (weight, question) in NEW {
        found.extend(ask(&sides.new, question)?.into_iter().map(|text| (*weight, text)));
    }
    let heard = ask(&sides.new, OF_ALL_TABLES)?.into_iter();
    found.extend(heard.map(|text| (Note, format!("on the new side, mind {text}"))));
    found.extend(about_tables(sides)?);
    found.extend(about_nodes(sides)?);
    found.extend(about_both(sides)?.into_iter().map(|text| (Stops, text)));
    found.extend(trust::stored_roles(sides)?.into_iter().map(|text| (Stops, text)));
    let code = trust::brought(&mut sides.old.session()?, &sides.new);
    found
        .extend(code.context("could not look at both sides")?.into_iter().map(|text| (Runs, text)));
    found.sort();
    for (weight, head) in [
        (Stops, "in the way:"),
        (Runs, "would get a superuser's rights:"),
        (Stays, "stays on the old side:"),
        (Note, "good to know:"),
    ] {
        let mut texts =
            found.iter().filter(|(of, _)| *of == weight).map(|(_, text)| text).peekable();
        if texts.peek().is_some() {
            println!("{head}");
        }
        texts.for_each(|text| println!("  {text}"));
    }
    let has = |weight| found.iter().any(|(of, _)| *of == weight);
    ensure!(!has(Stops), "the database cannot be moved yet; nothing was changed");
    ensure!(sides.trusted || !has(Runs), "{}; nothing was changed", trust::ADVICE);
    ensure!(
        sides.leaves_behind || !has(Stays),
        "something would stay on the old side; say --leave-behind if it may; nothing was changed"
    );
    Ok(())
}

fn ask(side: &Node, question: &str) -> Result<Vec<String>> {
    let rows = side.ask(question, &[]);
    Ok(rows.context("could not look at both sides")?.into_iter().flatten().collect())
}

/// Tables and large objects that need something, or more rights than the user has.
fn about_tables(sides: &Sides) -> Result<Vec<(Weight, String)>> {
    let keyless = rows::keyless();
    let questions = [
        (
            Stops,
            format!(
                "SELECT format('table %s has no primary key, and column %I cannot be compared: add a key', \
                 c.oid::regclass, (SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = c.oid AND {NO_EQUALITY} \
                 LIMIT 1)) FROM {keyless} AND EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = c.oid AND {NO_EQUALITY})"
            ),
        ),
        (
            Stops,
            format!(
                "SELECT format('table %s belongs to %s: --from needs a role that may act as its owner', \
                 c.oid::regclass, c.relowner::regrole) FROM {TABLES} AND NOT pg_has_role(c.relowner, 'USAGE')"
            ),
        ),
        (Stops, trust::forced_policies()),
        (
            Stops,
            format!(
                "SELECT DISTINCT format('rows are compared as their owner: GRANT TEMPORARY ON DATABASE %I TO %s', \
                 current_database(), c.relowner::regrole) FROM {TABLES} AND current_setting('is_superuser') = 'off' \
                 AND NOT has_database_privilege(c.relowner, current_database(), 'TEMPORARY')"
            ),
        ),
        (
            Stays,
            format!(
                "SELECT format('%s large objects that the role of --from may not read', count(*)) \
                 FROM pg_largeobject_metadata AS m WHERE NOT {READABLE} HAVING count(*) > 0"
            ),
        ),
        (
            Note,
            format!(
                "SELECT format('table %s has no primary key: until the move ends the old side logs whole rows of it \
                 (REPLICA IDENTITY FULL), and each change of one reads the table on the new side', c.oid::regclass) \
                 FROM {keyless}"
            ),
        ),
        (
            Note,
            format!(
                "SELECT format('%s of rows in %s tables', pg_size_pretty(coalesce(sum(pg_table_size(c.oid)), 0)), count(*)) FROM {TABLES}"
            ),
        ),
    ];
    let mut found = Vec::new();
    for (weight, question) in questions {
        found.extend(ask(&sides.old, &question)?.into_iter().map(|text| (weight, text)));
    }
    Ok(found)
}

/// What else an old side that is a cluster has.
fn about_nodes(sides: &Sides) -> Result<Vec<(Weight, String)>> {
    if !is_node(&sides.old)? || !is_superuser(&sides.old)? {
        return Ok(Vec::new());
    }
    let misplaced =
        |name| (Stops, format!("{name} is in the extension's schema: give it another one"));
    let mut found: Vec<_> =
        ask(&sides.old, schema::MISPLACED)?.into_iter().map(misplaced).collect();
    let own = "SELECT format('%s large objects that only node %s has', count(*), (SELECT my_node_id FROM mtm.status())) \
         FROM pg_seclabel WHERE provider = 'multimaster' AND classoid = 'pg_largeobject'::regclass HAVING count(*) > 0";
    match nodes::all_others(&sides.old) {
        Ok(others) => {
            for node in others {
                found.extend(ask(&node, own)?.into_iter().map(|text| (Stays, text)));
            }
        }
        Err(error) => found.push((Stops, format!("{error:#}"))),
    }
    Ok(found)
}

/// What is in the way because of how both sides are together.
fn about_both(sides: &Sides) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let both = |question: &str| -> Result<[Vec<String>; 2]> {
        Ok([ask(&sides.old, question)?, ask(&sides.new, question)?])
    };
    let [old, new] = both(
        "SELECT system_identifier || ' ' || extract(epoch FROM pg_postmaster_start_time()) FROM pg_control_system()",
    )?;
    if old == new {
        found.push("both sides are databases of one server".to_owned());
    }
    let [old, new] = both("SHOW server_encoding")?;
    if old != new && !new.iter().eq(["UTF8"]) {
        found.push(format!("the encodings differ: {} and {}", old.concat(), new.concat()));
    }
    let (old, new) = (schema::major(&sides.old)?, schema::major(&sides.new)?);
    if new < old {
        found.push(format!("the new side has an older PostgreSQL: {new}, not {old}"));
    }
    if let Err(error) = dump::programs(&sides.programs, new) {
        found.push(format!("{error:#}"));
    }
    let there = ask(&sides.new, "SELECT name FROM pg_available_extensions")?;
    let there: BTreeSet<_> = there.into_iter().collect();
    let needed = ask(
        &sides.old,
        "SELECT extname FROM pg_extension WHERE extname <> 'multimaster' ORDER BY 1",
    )?;
    let missing = needed.into_iter().filter(|name| !there.contains(name));
    found.extend(
        missing.map(|name| format!("install the extension {name} on the new side's servers")),
    );
    let tables = format!("SELECT c.oid::regclass FROM {TABLES} ORDER BY 1 LIMIT 3");
    let tables = ask(&sides.new, &tables)?;
    if !tables.is_empty() {
        found.push(format!("the new side is not empty: it has {}, for example", tables.join(", ")));
    }
    // The switch would drop them.
    let objects = "SELECT format('the new side is not empty: it has %s large objects', count(*)) \
         FROM pg_largeobject_metadata HAVING count(*) > 0";
    found.extend(ask(&sides.new, objects)?);
    if is_node(&sides.new)? {
        let status =
            sides.new.clone().with_extension().one("SELECT status FROM mtm.status()", &[])?;
        if status != "online" {
            found.push(format!("the node of the new side is not online: {status}"));
        }
    }
    Ok(found)
}
