//! What ordinary roles have written, and a move would run as a superuser. PostgreSQL loads a schema as who loads
//! it, and before version 16 it applies rows as the owner of the subscription.

use super::schema;
use super::sides::{Sides, TABLES};
use crate::sql::{Node, Session};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;

/// A sentence for each object that calls a function of an ordinary role, or is such a role's and calls one that
/// can do more than compute: `query_to_xml` runs any query. `pg_depend` does not know the server's own functions,
/// so they are read from the stored expressions. Triggers count where they fire when rows are applied.
/// So does one that he may not call, or that a superuser has written outside extensions: it may read tables.
/// Materialized views count whoever owns them, with all that they read: their functions could make any of these.
/// Operators count wherever they are: the planner puts one in the place of its negator or commutator.
/// So do operator classes, validators, and what superusers' functions, aggregates and base types are known to need;
/// and overloads of a function that is called: the dump has its name, and the new side chooses anew.
const CODE: &str = "WITH RECURSIVE ordinary AS (SELECT oid FROM pg_roles WHERE NOT rolsuper), \
     refreshed(relation) AS (SELECT oid FROM pg_class WHERE relkind = 'm' \
       UNION SELECT d.refobjid FROM refreshed JOIN (SELECT tableoid, oid, ev_class FROM pg_rewrite WHERE ev_type = '1' \
           UNION ALL SELECT tableoid, oid, polrelid FROM pg_policy) AS part(class, object, relation) USING (relation) \
         JOIN pg_depend AS d ON (d.classid, d.objid, d.refclassid) = (class, object, 'pg_class'::regclass)), \
     code(class, object, owner, tree) AS ( \
       SELECT o.tableoid, o.oid, coalesce(c.relowner, t.typowner), o.conbin::text FROM pg_constraint AS o \
         LEFT JOIN pg_class AS c ON c.oid = o.conrelid LEFT JOIN pg_type AS t ON t.oid = o.contypid \
         WHERE c.relpersistence IS DISTINCT FROM 't' \
       UNION ALL SELECT c.tableoid, c.oid, c.relowner, concat(i.indexprs, i.indpred) \
         FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid WHERE c.relpersistence <> 't' \
       UNION ALL SELECT d.tableoid, d.oid, c.relowner, d.adbin::text \
         FROM pg_attrdef AS d JOIN pg_class AS c ON c.oid = d.adrelid WHERE c.relpersistence <> 't' \
       UNION ALL SELECT c.tableoid, c.oid, c.relowner, p.partexprs::text \
         FROM pg_partitioned_table AS p JOIN pg_class AS c ON c.oid = p.partrelid \
       UNION ALL SELECT tableoid, oid, stxowner, to_jsonb(s) ->> 'stxexprs' FROM pg_statistic_ext AS s \
       UNION ALL SELECT tableoid, oid, typowner, typdefaultbin::text FROM pg_type \
       UNION ALL SELECT t.tableoid, t.oid, t.typowner, ':funcid ' || r.rngsubdiff::oid \
         FROM pg_range AS r JOIN pg_type AS t ON t.oid = r.rngtypid \
       UNION ALL SELECT tableoid, oid, oprowner, ':funcid ' || oprcode::oid FROM pg_operator \
       UNION ALL SELECT tableoid, oid, NULL, ':funcid ' || castfunc FROM pg_cast \
       UNION ALL SELECT 'pg_opfamily'::regclass, amprocfamily, NULL, ':funcid ' || amproc::oid FROM pg_amproc WHERE oid >= 16384 \
       UNION ALL SELECT tableoid, oid, NULL, ':funcid ' || fdwvalidator FROM pg_foreign_data_wrapper \
       UNION ALL SELECT classid, objid, NULL, ':funcid ' || refobjid FROM pg_depend \
         WHERE refclassid = 'pg_proc'::regclass AND (classid, objid) IN ( \
           SELECT tableoid, oid FROM pg_proc WHERE oid >= 16384 AND proowner NOT IN (TABLE ordinary) \
           UNION ALL SELECT tableoid, oid FROM pg_type WHERE oid >= 16384 AND typtype = 'b') \
       UNION ALL SELECT tableoid, oid, NULL, ':funcid ' || evtfoid FROM pg_event_trigger WHERE evtenabled <> 'D' \
       UNION ALL SELECT c.tableoid, c.oid, c.relowner, r.ev_action::text \
         FROM pg_rewrite AS r JOIN pg_class AS c ON c.oid = r.ev_class \
         WHERE c.oid IN (TABLE refreshed) AND r.ev_type = '1' \
       UNION ALL SELECT p.tableoid, p.oid, c.relowner, p.polqual::text \
         FROM pg_policy AS p JOIN pg_class AS c ON c.oid = p.polrelid WHERE c.oid IN (TABLE refreshed) \
       UNION ALL SELECT t.tableoid, t.oid, c.relowner, concat(':funcid ' || f.oid, ' ', t.tgqual) \
         FROM pg_trigger AS t JOIN pg_class AS c ON c.oid = t.tgrelid \
         LEFT JOIN pg_proc AS f ON f.oid = t.tgfoid AND f.pronamespace IS DISTINCT FROM to_regnamespace('mtm_move') \
         WHERE t.tgenabled IN ('A', 'R')) \
     SELECT DISTINCT translate(format('%s %s calls %s, as role %s has written', o.type, o.identity, p.oid::regprocedure, \
       (CASE WHEN p.proowner IN (TABLE ordinary) THEN p.proowner ELSE code.owner END)::regrole), E'\\n\\r', '  ') \
     FROM code CROSS JOIN regexp_matches(code.tree, ':(?:funcid|opfuncid|aggfnoid|winfnoid) ([0-9]+)', 'g') AS m(found) \
       JOIN pg_proc AS named ON named.oid::text = m.found[1] \
       JOIN pg_proc AS p ON (p.proname, p.pronamespace) = (named.proname, named.pronamespace) \
         AND (p.oid = named.oid OR p.proowner IN (TABLE ordinary)) \
       CROSS JOIN pg_identify_object(code.class, code.object, 0) AS o \
     WHERE p.proowner IN (TABLE ordinary) OR code.owner IN (TABLE ordinary) AND NOT (p.provolatile = 'i' \
       OR p.provolatile = 's' AND p.oid < 16384 AND p.proname !~ '_to_xml|^current_setting$|^pg_' \
       OR p.proname = 'nextval' AND code.class IN ('pg_attrdef'::regclass, 'pg_type'::regclass) \
       OR p.proname ~ '^(random|clock_timestamp|gen_random_uuid|uuid.*)$') \
       OR code.owner IN (TABLE ordinary) AND (NOT has_function_privilege(code.owner, p.oid, 'EXECUTE') \
         OR p.oid >= 16384 AND p.prolang NOT IN (12, 13) AND code.class <> 'pg_policy'::regclass \
         AND (code.class <> 'pg_class'::regclass OR code.object NOT IN (TABLE refreshed)) AND NOT EXISTS ( \
           SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))) \
     UNION SELECT format('view %s of role %s reads as who fills a materialized view', oid::regclass, relowner::regrole) \
     FROM pg_class, pg_options_to_table(reloptions) WHERE oid IN (TABLE refreshed) AND relowner IN (TABLE ordinary) \
       AND CASE option_name WHEN 'security_invoker' THEN option_value::bool END ORDER BY 1";

/// What an ordinary role has named like another one's function or operator that something calls, also a view or policy:
/// the new side may choose his. A call with one argument can be read as a cast, though not to the type of a table.
/// The constructors of his range belong to a superuser.
const NAMESAKES: &str = "WITH named(class, object, schema, name, owner, is_like_cast) AS ( \
       SELECT tableoid, oid, pronamespace, proname, coalesce((SELECT typowner FROM pg_depend JOIN pg_type AS t \
           ON (refclassid, refobjid) = (t.tableoid, t.oid) WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'i')), proowner), \
         1 BETWEEN pronargs - pronargdefaults AND pronargs FROM pg_proc AS p WHERE oid >= 16384 \
       UNION ALL SELECT tableoid, oid, oprnamespace, oprname, oprowner, false FROM pg_operator WHERE oid >= 16384 \
       UNION ALL SELECT tableoid, oid, typnamespace, typname, typowner, true FROM pg_type WHERE oid >= 16384 AND typrelid = 0) \
     SELECT translate(format('%s of role %s can take the place of %s', pg_describe_object(his.class, his.object, 0), \
       his.owner::regrole, pg_describe_object(called.class, called.object, 0)), E'\\n\\r', '  ') \
     FROM named AS called JOIN named AS his USING (schema, name) \
     WHERE called.class <> 'pg_type'::regclass AND (his.class = called.class OR called.is_like_cast) \
       AND NOT pg_has_role(his.owner, called.owner, 'USAGE') AND EXISTS (SELECT FROM pg_depend AS d \
         WHERE (refclassid, refobjid, deptype) = (called.class, called.object, 'n') \
           AND classid NOT IN ('pg_operator'::regclass, 'pg_amop'::regclass, 'pg_amproc'::regclass, 'pg_cast'::regclass)) \
     ORDER BY 1";

/// What ordinary roles have made that a name in the dump may find in the place of the old side's.
const PRESENT: &str = "SELECT translate(format('the new side has %s %s of role %s already', o.type, o.identity, \
       r.oid::regrole), E'\\n\\r', '  ') \
     FROM (SELECT tableoid, oid, proowner, pronamespace FROM pg_proc \
       UNION ALL SELECT tableoid, oid, oprowner, oprnamespace FROM pg_operator \
       UNION ALL SELECT tableoid, oid, typowner, typnamespace FROM pg_type WHERE typelem = 0) AS made(class, object, owner, schema) \
     JOIN pg_roles AS r ON r.oid = owner JOIN pg_namespace AS n ON n.oid = schema \
     CROSS JOIN pg_identify_object(class, object, 0) AS o \
     WHERE NOT r.rolsuper AND r.rolname <> current_user AND n.nspname !~ '^pg_temp' ORDER BY 1";

/// The version of everything that can be called by a name, and of its schema.
const VERSIONS: &str = "SELECT concat_ws(' ', class, object, version) FROM ( \
       SELECT tableoid, oid, xmin, oid FROM pg_namespace \
       UNION ALL SELECT tableoid, oid, xmin, pronamespace FROM pg_proc \
       UNION ALL SELECT tableoid, oid, xmin, oprnamespace FROM pg_operator \
       UNION ALL SELECT tableoid, oid, xmin, typnamespace FROM pg_type) AS named(class, object, version, schema) \
     JOIN pg_namespace AS n ON n.oid = schema WHERE object >= 16384 AND n.nspname !~ '^pg_t'";

/// Who reads and writes the rows of a table, or sets a sequence, unless he could anyway.
const OWNERS: &str = "SELECT translate(format('%I.%I belongs to %I', n.nspname, c.relname, r.rolname), E'\\n\\r', '  ') \
     FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace JOIN pg_roles AS r ON r.oid = c.relowner \
     WHERE (c.relkind IN ('r', 'p') AND c.relpersistence = 'p' OR c.relkind = 'S' AND c.relpersistence <> 't') \
       AND NOT r.rolsuper AND n.nspname <> 'mtm_move'";

/// What a role may do beyond its privileges.
const POWERS: &str = "SELECT translate(format('role %I %s', r.rolname, power), E'\\n\\r', '  '), r.rolname \
     FROM pg_roles AS r CROSS JOIN LATERAL ( \
       VALUES (r.rolsuper, 'is a superuser'), (r.rolcreaterole, 'creates roles'), (r.rolcreatedb, 'creates databases'), \
         (r.rolbypassrls, 'passes policies'), (r.rolreplication, 'replicates') \
       UNION ALL SELECT NOT r.rolsuper AND pg_has_role(r.oid, o.oid, how), format('%sis a member of %I', words, o.rolname) \
         FROM pg_roles AS o, (VALUES ('MEMBER', ''), ('USAGE', 'with INHERIT '), ('MEMBER WITH ADMIN OPTION', 'with ADMIN '), \
           (CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END, 'with SET ')) AS w(how, words) \
         WHERE o.rolname <> 'pg_database_owner' AND (words = '' OR o.oid <> r.oid)) AS powers(has, power) \
     WHERE has";

/// How [`POWERS`] ends for the members of a role that owns something, or has rights. Those of the server's own roles are noted
/// nowhere.
const HOLDERS: &str = "SELECT translate(format(' is a member of %I', rolname), E'\\n\\r', '  ') FROM pg_roles \
     WHERE oid < 16384 OR oid IN (SELECT refobjid FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass)";

/// Extensions whose objects are an ordinary role's. A dump makes them anew as a superuser's, with what he has granted.
const EXTENSIONS: &str = "SELECT translate(format('extension %I of role %I would belong to a superuser', \
       e.extname, r.rolname), E'\\n\\r', '  ') \
     FROM pg_extension AS e JOIN pg_roles AS r ON r.oid = e.extowner AND NOT r.rolsuper \
     WHERE e.extname NOT IN (SELECT name FROM pg_available_extension_versions GROUP BY 1 HAVING bool_and(superuser))";

/// Ordinary roles' members of extensions. A dump does not make them: their grants, and what uses them, go to whatever has
/// their name. A trusted language always belongs to who has created it.
const MEMBERS: &str = "SELECT translate(format('%s %s, which role %I has in extension %I, \
       would be taken for its namesake', o.type, o.identity, r.rolname, e.extname), E'\\n\\r', '  ') \
     FROM (SELECT tableoid, oid, proowner FROM pg_proc \
       UNION ALL SELECT tableoid, oid, relowner FROM pg_class \
       UNION ALL SELECT tableoid, oid, typowner FROM pg_type WHERE typelem = 0 \
       UNION ALL SELECT tableoid, oid, nspowner FROM pg_namespace \
       UNION ALL SELECT tableoid, oid, lanowner FROM pg_language WHERE lanacl IS NOT NULL \
       UNION ALL SELECT tableoid, oid, srvowner FROM pg_foreign_server) AS made(class, object, owner) \
     JOIN pg_roles AS r ON r.oid = owner AND NOT r.rolsuper \
     JOIN pg_depend AS d ON (d.classid, d.objid, d.deptype) = (class, object, 'e') \
     JOIN pg_extension AS e ON e.oid = d.refobjid CROSS JOIN pg_identify_object(class, object, 0) AS o \
     ORDER BY 1";

/// A sentence if a side's new sessions begin as another role. Ours say `SET ROLE NONE`, those of a subscription do not:
/// policies would hide rows from its copy, and they and triggers could take the rights of who has logged in.
const STORED_ROLE: &str = "SELECT format('rows would be copied as role %I, as a setting says: \
       ALTER ROLE %I IN DATABASE %I SET role = none', name, session_user, current_database()) \
     FROM (SELECT option_value FROM pg_db_role_setting, pg_options_to_table(setconfig) \
       WHERE lower(option_name) = 'role' AND (setrole = 0 OR pg_get_userbyid(setrole) = session_user) \
         AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) \
       ORDER BY setrole = 0, setdatabase = 0 LIMIT 1) AS first(name) \
     WHERE name NOT IN ('none', session_user::text)";

/// Who would get rights on all that is loaded. Functions and types are everybody's anyway; large objects are closed again.
const OPENED: &str = "SELECT DISTINCT format('default privileges of role %I on the new side would open what is loaded to %s', \
       current_user, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END) \
     FROM pg_default_acl, aclexplode(defaclacl) WHERE pg_get_userbyid(defaclrole) = current_user \
       AND grantee <> defaclrole AND defaclobjtype <> 'L' AND (grantee <> 0 OR defaclobjtype NOT IN ('f', 'T'))";

/// From this version on a foreign server can log in with the SCRAM keys of the session that uses it.
const PASSES_KEYS: u32 = 18;

/// Ordinary roles that can say who logs in on a foreign server.
const MAPPERS: &str = "SELECT quote_ident(rolname) FROM pg_roles AS r WHERE NOT rolsuper AND ( \
       EXISTS (SELECT FROM pg_foreign_data_wrapper AS w WHERE has_foreign_data_wrapper_privilege(r.oid, w.oid, 'USAGE')) \
       OR EXISTS (SELECT FROM pg_foreign_server AS s WHERE srvowner = r.oid OR has_server_privilege(r.oid, s.oid, 'USAGE'))) \
     ORDER BY r.oid DESC";

/// Views that the switch fills with what ordinary roles have written.
const FILLED: &str = "SELECT c.oid::regclass FROM pg_class AS c JOIN pg_roles AS r ON r.oid = relowner \
     WHERE relkind = 'm' AND NOT rolsuper";

/// Takes those schemas of the usual path in which nobody has an object who could not act as the owner of `:view`.
pub(super) const PATH_OF_VIEW: &str = r#"SELECT set_config('search_path',
       concat(string_agg(quote_ident(n.nspname) || ', ', '' ORDER BY place), 'pg_temp'), false)
     FROM pg_settings AS s, pg_class AS c, pg_namespace AS n,
       regexp_matches(s.reset_val, '"((?:[^"]|"")*)"|([^,\s]+)', 'g') WITH ORDINALITY AS m(found, place),
       coalesce(replace(found[1], '""', '"'), lower(found[2])) AS named
     WHERE s.name = 'search_path' AND c.oid = :'view'::regclass AND NOT pg_is_other_temp_schema(n.oid)
       AND n.nspname = CASE named WHEN '$user' THEN pg_get_userbyid(c.relowner)::text ELSE named END
       AND NOT EXISTS (SELECT FROM (SELECT proowner, pronamespace FROM pg_proc
           UNION SELECT typowner, pronamespace FROM pg_proc JOIN pg_type AS t ON t.oid = prorettype WHERE typtype IN ('r', 'm')
           UNION SELECT relowner, relnamespace FROM pg_class
           UNION SELECT oprowner, oprnamespace FROM pg_operator
           UNION SELECT collowner, collnamespace FROM pg_collation
           UNION SELECT cfgowner, cfgnamespace FROM pg_ts_config
           UNION SELECT dictowner, dictnamespace FROM pg_ts_dict
           UNION SELECT typowner, typnamespace FROM pg_type) AS made(owner, schema)
         WHERE schema = n.oid AND NOT pg_has_role(owner, c.relowner, 'USAGE')); "#;

/// What the user can do about it.
pub(super) const ADVICE: &str = "what ordinary roles have written would run as a superuser; say --trust-owners if \
     these roles may become that";

/// What would get a superuser's rights on the `new` side, of all that a session of the old one sees.
pub(super) fn brought(old: &mut Session, new: &Node) -> Result<Vec<String>> {
    let mut found = old.ask(CODE)?.concat();
    found.extend(old.ask(NAMESAKES)?.concat());
    // A role that is there already stays as it is, and gets the members and functions of its namesake.
    let (roles, powers) =
        (old.ask("SELECT rolname FROM pg_roles WHERE NOT rolsuper")?.concat(), old.ask(POWERS)?);
    let is_raised = |row: &Vec<String>| {
        row.last().is_some_and(|role| roles.contains(role)) && !powers.contains(row)
    };
    let (there, holders) = (new.ask(POWERS, &[])?, new.ask(HOLDERS, &[])?.concat());
    let raised = there.iter().filter(|row| is_raised(row));
    found.extend(raised.map(|row| format!("{} on the new side only", row[0])));
    // He would own the tables and functions of his namesake.
    let ordinary =
        new.ask("SELECT quote_ident(rolname) FROM pg_roles WHERE NOT rolsuper", &[])?.concat();
    let superusers = old.ask("SELECT quote_ident(rolname) FROM pg_roles WHERE rolsuper")?.concat();
    let lowered = superusers.iter().filter(|role| ordinary.contains(role));
    found.extend(lowered.map(|role| format!("role {role} is a superuser on the old side only")));
    let joins = |row: &&Vec<String>| {
        !there.contains(row) && holders.iter().any(|end| row[0].ends_with(end))
    };
    let joined = powers.iter().filter(joins);
    found.extend(joined.map(|row| format!("{}, which has rights on the new side", row[0])));
    // The owner of a trusted language can rename it, and functions find theirs by name.
    let trusted = old.ask("SELECT lanname FROM pg_language WHERE lanpltrusted")?.concat();
    let untrusted =
        new.ask("SELECT lanname FROM pg_language WHERE NOT lanpltrusted", &[])?.concat();
    let raised = untrusted.iter().filter(|language| trusted.contains(language));
    found.extend(raised.map(|name| format!("language {name} is untrusted on the new side only")));
    found.extend(old.ask(EXTENSIONS)?.concat());
    found.extend(old.ask(MEMBERS)?.concat());
    if schema::major(new)? >= PASSES_KEYS {
        let mappers = [old.ask(MAPPERS)?, new.ask(MAPPERS, &[])?].concat();
        found.extend(logins(&old.ask(FILLED)?.concat(), &mappers.concat()));
    }
    found.extend(new.ask(OPENED, &[])?.concat());
    found.extend(new.ask(PRESENT, &[])?.concat());
    Ok(found)
}

fn logins(views: &[String], mappers: &[String]) -> Vec<String> {
    let Some(role) = mappers.first() else { return Vec::new() };
    let sentence = |view| {
        format!(
            "materialized view {view} could log in as --to does, by a user mapping of role {role}"
        )
    };
    views.iter().map(sentence).collect()
}

/// # Errors
/// When a view that is about to be filled could use the keys of the session.
pub(super) fn no_logins(new: &Node) -> Result<()> {
    if schema::major(new)? < PASSES_KEYS {
        return Ok(());
    }
    refuse(&logins(&new.ask(FILLED, &[])?.concat(), &new.ask(MAPPERS, &[])?.concat()))
}

/// The first statement of the transaction that loads the schema: what was looked for may have come since.
pub(super) fn nothing_present() -> String {
    format!(
        "DO $do$ DECLARE other text := ({PRESENT} LIMIT 1); BEGIN \
           IF other IS NOT NULL THEN RAISE EXCEPTION '%', other; END IF; END $do$;"
    )
}

/// `pg_dump` takes objects from the snapshot of the session that has `looked`, and the names in their expressions
/// from the present.
///
/// # Errors
/// When these may be others than were looked at.
pub(super) fn names_have_stayed(looked: &mut Session, old: &Node) -> Result<()> {
    let now: BTreeSet<String> = old.ask(VERSIONS, &[])?.into_iter().flatten().collect();
    ensure!(
        looked.ask(VERSIONS)?.concat().iter().all(|version| now.contains(version)),
        "a schema, function, operator or type was changed on the old side while its schema was read; run this again"
    );
    Ok(())
}

/// # Errors
/// When rows would come to a table that has another owner than on the old side. A table that its owner has put into an
/// extension since goes on being published, and is compared with nothing.
pub(super) fn same_owners(sides: &Sides) -> Result<()> {
    refuse(&sides.old.ask(MEMBERS, &[])?.concat())?;
    let of = |side: &Node| -> Result<BTreeSet<String>> {
        Ok(side.ask(OWNERS, &[])?.into_iter().flatten().collect())
    };
    let others = schema::differences(&of(&sides.old)?, &of(&sides.new)?);
    ensure!(
        others.is_empty(),
        "tables have different owners, who would read or write each other's rows; give both the same, or say \
         --trust-owners:\n  {}",
        others.join("\n  ")
    );
    Ok(())
}

/// A sentence for each side on which a subscription would act as another role than it logs in as.
pub(super) fn stored_roles(sides: &Sides) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for (side, name) in [(&sides.old, "sending"), (&sides.new, "receiving")] {
        let sentences = side.ask(STORED_ROLE, &[])?.concat();
        found.extend(sentences.iter().map(|text| format!("on the {name} side {text}")));
    }
    Ok(found)
}

/// # Errors
/// When there is such a side.
pub(super) fn no_stored_role(sides: &Sides) -> Result<()> {
    let found = stored_roles(sides)?;
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

/// Asks the old side for tables whose policies would hide rows from the copy, and run as the role of `--from`.
pub(super) fn forced_policies() -> String {
    format!(
        "SELECT format('policies of table %s apply to its owner: --from needs a role with BYPASSRLS', \
         c.oid::regclass) FROM {TABLES} AND pg_has_role(c.relowner, 'USAGE') AND row_security_active(c.oid)"
    )
}

/// # Errors
/// When it has such tables.
pub(super) fn no_forced_policy(sides: &Sides) -> Result<()> {
    let found = sides.old.ask(&forced_policies(), &[]).context("could not look at the old side")?;
    ensure!(found.is_empty(), "{}", found.concat().join("\n"));
    Ok(())
}

/// # Errors
/// When a side has got code of ordinary roles since the first run. Comparisons call it in the mover's session, and even a
/// subscription that applies rows as their owner computes the constants of indexes as a superuser.
pub(super) fn no_code(side: &Node, name: &str) -> Result<()> {
    let found = side.ask(CODE, &[]);
    let found = found.with_context(|| format!("could not look at the {name} side"))?;
    refuse(&found.concat()).with_context(|| format!("on the {name} side"))
}

/// # Errors
/// When anything was found.
pub(super) fn refuse(found: &[String]) -> Result<()> {
    ensure!(found.is_empty(), "{ADVICE}:\n  {}", found.join("\n  "));
    Ok(())
}
