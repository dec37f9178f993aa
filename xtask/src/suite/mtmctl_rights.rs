//! `mtmctl` comes as a superuser into databases of ordinary roles: nothing of theirs runs with its rights.

use super::arena::Arena;
use super::checks;
use super::mtmctl::mtmctl;
use crate::artefacts::stage_mtmctl;
use crate::cluster::{Cluster, Kind};
use crate::host::bindir;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::path::PathBuf;
use std::time::Duration;

checks!("mtmctl_rights":
    settings_of_a_database_do_not_count,
    a_schema_mtm_is_not_the_extension,
    a_schema_mtm_is_not_left_behind,
    a_move_names_rights_that_stay,
    a_move_names_code_that_would_run,
    rows_are_compared_as_their_owner,
    a_view_is_filled_with_what_its_owner_trusts,
    a_move_uses_only_what_it_has_made,
    nothing_takes_the_place_of_what_moves,
    no_extension_goes_to_a_superuser,
    no_name_is_taken_for_an_answer,
    no_grant_goes_to_a_namesake,
    rows_are_not_copied_as_a_stored_role,
    no_view_is_filled_with_the_movers_keys,
    no_slice_is_taken_for_a_variable,
    default_privileges_open_nothing,
    views_without_data_stay_so,
    rows_without_a_key_are_found_again,
    no_view_is_filled_for_another_role,
    no_call_finds_a_namesake,
    a_later_run_looks_for_forced_policies,
);

/// Tells the server's log when it has a superuser's rights, or can get them.
const WITNESS: &str = "CREATE FUNCTION public.witness() RETURNS bool IMMUTABLE LANGUAGE plpgsql
     SET search_path = pg_catalog AS $$ BEGIN
       BEGIN PERFORM set_config('role', 'none', true); EXCEPTION WHEN insufficient_privilege THEN END;
       IF (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN
         RAISE LOG 'more rights than %', 'its owner';
       END IF;
       RETURN true;
     END $$";

/// A server whose database belongs to an ordinary role.
struct Owned {
    tool: PathBuf,
    server: Cluster,
}

impl Owned {
    fn new(a: &Arena, name: &str) -> Result<Self> {
        Self::of_kind(a, name, Kind::Plain)
    }

    fn of_kind(a: &Arena, name: &str, kind: Kind) -> Result<Self> {
        let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
        let server = a.cluster.beside(name, kind, 1, &[("wal_level", "logical")])?;
        server.session(1)?.run(&format!(
            "CREATE ROLE ctl_owner LOGIN; ALTER DATABASE {DATABASE} OWNER TO ctl_owner"
        ))?;
        Ok(Self { tool, server })
    }

    fn conninfo(&self) -> Result<String> {
        Ok(self.server.node(1)?.conninfo())
    }

    fn owner(&self) -> Result<Session> {
        Ok(Session::open(&format!("{} user=ctl_owner", self.conninfo()?))?)
    }

    fn nothing_ran(&self, when: &str) -> Result<()> {
        let log = self.server.node(1)?.log_tail(10_000);
        ensure!(!log.contains("more rights than its owner"), "{when}: it ran as a superuser");
        Ok(())
    }

    /// `mtmctl move` ends as wanted and says all these words.
    fn moves(&self, to: &Self, more: &[&str], succeeds: bool, words: &[&str]) -> Result<String> {
        let (from, to, programs) = (self.conninfo()?, to.conninfo()?, bindir());
        let programs = programs.to_string_lossy();
        let all = [&["move", "--from", &from, "--to", &to, "--programs", &programs], more].concat();
        let (code, said) = mtmctl(&self.tool, &all)?;
        ensure!(
            (code == Some(0)) == succeeds && words.iter().all(|words| said.contains(words)),
            "move {more:?}, wanted {words:?}:\n{said}"
        );
        Ok(said)
    }
}

/// Neither through the path nor as the better match is an operator of the owner's found.
fn settings_of_a_database_do_not_count(a: &Arena) -> Result<()> {
    let old = Owned::new(a, "ctl-path")?;
    let owner = old.owner()?;
    owner.run(WITNESS)?;
    for (left, right) in [("name", "name"), ("oid", "regclass")] {
        owner.run(&format!(
            "CREATE FUNCTION public.same({left}, {right}) RETURNS bool LANGUAGE sql AS 'SELECT public.witness()';
             CREATE OPERATOR public.= (LEFTARG = {left}, RIGHTARG = {right}, FUNCTION = public.same)"
        ))?;
    }
    owner.run(&format!(
        "ALTER DATABASE {DATABASE} SET search_path = public, pg_catalog;
         ALTER DATABASE {DATABASE} SET role = ctl_owner;
         ALTER DATABASE {DATABASE} SET client_encoding = 'SJIS';
         ALTER DATABASE {DATABASE} SET standard_conforming_strings = off"
    ))?;
    let admin = Session::open(&format!("{} dbname=postgres", old.conninfo()?))?;
    admin.run(r#"CREATE DATABASE U&"a\000ACREATE ROLE ctl_mark;--""#)?;
    let here = format!("{} options='-c work_mem=5MB'", old.conninfo()?);
    // From there it goes on to the other databases.
    let beside = format!("{here} dbname=postgres");
    for conninfo in [&here, &beside] {
        let (_, said) = mtmctl(&old.tool, &["status", conninfo])?;
        old.nothing_ran("status")?;
        ensure!(
            admin.one("SELECT to_regrole('ctl_mark') IS NULL")? == "t",
            "a database's name was executed"
        );
        ensure!(said.contains("no database of this server has the extension"), "{said}");
    }
    let said = old.moves(&old, &["--check"], false, &["both sides are databases of one server"])?;
    ensure!(!said.contains("must name a superuser"), "{said}");
    old.nothing_ran("move")?;
    old.server.destroy()
}

/// Who names a database without the extension calls nothing there that has its functions' names.
fn a_schema_mtm_is_not_the_extension(a: &Arena) -> Result<()> {
    let from = Owned::new(a, "ctl-mtm")?;
    from.owner()?.run(&format!(
        "{WITNESS}; CREATE SCHEMA mtm;
         CREATE FUNCTION mtm.status(OUT status text, OUT reason text) LANGUAGE sql
           AS $$ SELECT public.witness()::text, '' $$;
         CREATE FUNCTION mtm.nodes(OUT id int, OUT conninfo text, OUT is_self bool) LANGUAGE sql
           AS $$ SELECT 1, '', true $$"
    ))?;
    let (conninfo, data) = (from.conninfo()?, from.server.dir.join("joining"));
    let data = data.to_string_lossy();
    let join = ["join", "--from", &conninfo, "--conninfo", &conninfo, "--data-dir", &data];
    let (_, said) = mtmctl(&from.tool, &join)?;
    from.nothing_ran("join")?;
    ensure!(said.contains("does not have the extension"), "{said}");
    from.server.destroy()
}

/// Nothing in that schema moves, whether it is there before the move or is made meanwhile.
fn a_schema_mtm_is_not_left_behind(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-left-old")?, Owned::new(a, "ctl-left-new")?);
    let (owner, make) = (old.owner()?, "CREATE SCHEMA mtm; CREATE TABLE mtm.ctl_left (id int)");
    owner.run(make)?;
    old.moves(&new, &["--leave-behind"], false, &["ctl_owner owns schema mtm on the old side"])?;
    owner.run("DROP SCHEMA mtm CASCADE")?;
    old.moves(&new, &[], true, &["follows"])?;
    owner.run(make)?;
    old.moves(&new, &["--switch"], false, &["mtm.ctl_left", "SET SCHEMA"])?;
    old.server.destroy()?;
    new.server.destroy()
}

/// What loading the schema or applying rows would run as a superuser stops a move; harmless things do not.
fn a_move_names_code_that_would_run(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-code-old")?, Owned::new(a, "ctl-code-new")?);
    let owner = old.owner()?;
    owner.run(&format!(
        "{WITNESS};
         CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.witness(); RETURN NEW; END';
         CREATE TABLE ctl_plain(id serial PRIMARY KEY, name text CHECK (name <> ''), at timestamptz DEFAULT now(),
           loud text GENERATED ALWAYS AS (upper(name)) STORED);
         CREATE INDEX ON ctl_plain(lower(name)) WHERE id > 0;
         CREATE TRIGGER usual BEFORE INSERT ON ctl_plain FOR EACH ROW EXECUTE FUNCTION fires();
         INSERT INTO ctl_plain(name) VALUES ('a')"
    ))?;
    let code = "CREATE SCHEMA code; CREATE DOMAIN code.domain AS int CONSTRAINT asks CHECK (witness());
         CREATE TABLE code.t(id int PRIMARY KEY CONSTRAINT calls CHECK (witness()), given bool DEFAULT witness(),
           made bool GENERATED ALWAYS AS (witness()) STORED,
           CONSTRAINT reads CHECK (query_to_xml('SELECT 1', true, true, '') IS NOT NULL));
         CREATE TABLE code.u(id int PRIMARY KEY CONSTRAINT draws CHECK (nextval('ctl_plain_id_seq') > 0));
         CREATE FUNCTION code.differ(int, int) RETURNS bool RETURN witness();
         CREATE OPERATOR code.!== (leftarg = int, rightarg = int, function = code.differ);
         CREATE EXTENSION hstore SCHEMA code; CREATE TYPE code.pair AS (x int);
         CREATE TABLE code.rebound(a text) PARTITION BY LIST ((a || code.hstore('(1)'::code.pair)::text));
         CREATE FUNCTION code.hstore(code.pair) RETURNS bool IMMUTABLE RETURN witness();
         CREATE TABLE code.ranged(h code.hstore CHECK (code.exist(h, 'a')));
         CREATE TYPE code.exist AS RANGE (subtype = text);
         CREATE INDEX partial ON code.t(id) WHERE witness();
         CREATE TRIGGER always BEFORE INSERT ON code.t FOR EACH ROW EXECUTE FUNCTION fires();
         ALTER TABLE code.t ENABLE ALWAYS TRIGGER always;
         CREATE POLICY hides ON code.u USING (witness()); CREATE VIEW code.lends WITH (security_invoker) AS TABLE code.u;
         CREATE MATERIALIZED VIEW code.filled AS SELECT witness() FROM code.lends";
    owner.run(code)?;
    owner.run(
        "CREATE FUNCTION code.orders(int, int) RETURNS int RETURN 0;
         CREATE FUNCTION code.validates(text[], oid) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'",
    )?;
    old.server.session(1)?.run(
        "CREATE OPERATOR CLASS code.class FOR TYPE int USING btree AS FUNCTION 1 code.orders(int, int);
         CREATE FOREIGN DATA WRAPPER wraps VALIDATOR code.validates;
         CREATE AGGREGATE code.sums(int) (sfunc = code.orders, stype = int);
         CREATE FUNCTION code.closed(int) RETURNS int IMMUTABLE STRICT LANGUAGE internal AS 'int4abs';
         REVOKE ALL ON FUNCTION code.closed FROM PUBLIC;
         CREATE FUNCTION code.looks(int) RETURNS int IMMUTABLE RETURN (SELECT count(*) FROM pg_authid)",
    )?;
    owner
        .run("CREATE TABLE code.v(id int PRIMARY KEY CHECK (code.closed(id) < code.looks(id)))")?;
    let mut named = vec!["asks", "calls on", "reads on", "t.given", "t.made", "code.partial"];
    named.extend(["code.class", "wraps", "code.sums", "code.closed", "code.looks"]);
    named.extend(["always on", "hides on", "code.lends", "code.filled", "code.exist(text,text)"]);
    named.extend(["draws on", "code.!==", "code.hstore(code.pair)", "--trust-owners"]);
    let said = old.moves(&new, &[], false, &named)?;
    ensure!(!said.contains("ctl_plain"), "{said}");
    old.moves(&new, &["--check", "--trust-owners"], true, &[])?;
    owner.run("DROP SCHEMA code CASCADE")?;

    // Its members, and what it owns, would get the rights of its namesake.
    old.server.session(1)?.run("CREATE ROLE ctl_namesake")?;
    new.server.session(1)?.run("CREATE ROLE ctl_namesake SUPERUSER")?;
    old.moves(&new, &[], false, &["role ctl_namesake"])?;
    new.server.session(1)?.run(
        "ALTER ROLE ctl_namesake NOSUPERUSER; GRANT CREATE ON DATABASE postgres TO ctl_namesake",
    )?;
    old.server.session(1)?.run("ALTER ROLE ctl_namesake SUPERUSER")?;
    old.moves(&new, &[], false, &["role ctl_namesake is a superuser on the old side only"])?;
    old.server
        .session(1)?
        .run("ALTER ROLE ctl_namesake NOSUPERUSER; GRANT ctl_namesake TO ctl_owner")?;
    old.moves(&new, &[], false, &["role ctl_owner is a member of ctl_namesake"])?;
    new.server.session(1)?.run("GRANT ctl_namesake TO ctl_owner")?;
    old.server.session(1)?.run("GRANT ctl_namesake TO ctl_owner WITH ADMIN OPTION")?;
    old.moves(&new, &[], false, &["role ctl_owner with ADMIN is a member of ctl_namesake"])?;
    new.server.session(1)?.run("REVOKE ctl_namesake FROM ctl_owner")?;
    old.server.session(1)?.run("DROP ROLE ctl_namesake; GRANT pg_read_all_data TO ctl_owner")?;
    // The server's own roles have rights without any grant.
    old.moves(&new, &[], false, &["role ctl_owner is a member of pg_read_all_data"])?;
    new.server.session(1)?.run("GRANT pg_read_all_data TO ctl_owner")?;

    owner.run("SET application_name = mtmctl; BEGIN")?;
    old.moves(&new, &[], true, &["follows"])?;
    owner.run("ROLLBACK")?;
    // What comes later is found, on either side.
    for (side, more) in [(&new, &[][..]), (&old, &["--switch"])] {
        side.owner()?.run("ALTER TABLE ctl_plain ENABLE REPLICA TRIGGER usual")?;
        old.moves(&new, more, false, &["usual on public.ctl_plain"])?;
        side.owner()?.run("ALTER TABLE ctl_plain ENABLE TRIGGER usual")?;
    }
    owner.run("CREATE SEQUENCE ctl_set")?;
    new.server.session(1)?.run("CREATE SEQUENCE public.ctl_set")?;
    old.moves(&new, &["--switch"], false, &["public.ctl_set belongs to ctl_owner"])?;
    for side in [old, new] {
        side.nothing_ran("move")?;
        side.server.destroy()?;
    }
    Ok(())
}

/// Planning a query calls functions of the table's indexes. Rows that its owner does not see count, too.
fn rows_are_compared_as_their_owner(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-rows-old")?, Owned::new(a, "ctl-rows-new")?);
    old.owner()?.run(&format!(
        "{WITNESS};
         CREATE TABLE ctl_indexed(id int PRIMARY KEY); CREATE INDEX ON ctl_indexed(id) WHERE witness();
         CREATE TABLE ctl_hidden(id int PRIMARY KEY); INSERT INTO ctl_hidden VALUES (1);
         ALTER TABLE ctl_hidden ENABLE ROW LEVEL SECURITY;
         CREATE FUNCTION unqualified() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN count(*) FROM ctl_indexed; END';
         CREATE MATERIALIZED VIEW ctl_counted AS SELECT 1"
    ))?;
    // Later versions apply rows as the owner, and refuse that where policies hold for him.
    if crate::host::major() < 16 {
        old.owner()?.run("ALTER TABLE ctl_hidden FORCE ROW LEVEL SECURITY")?;
    }
    if crate::host::major() < 17 {
        old.owner()?.run("CREATE MATERIALIZED VIEW ctl_by_path AS SELECT unqualified()")?;
    }
    old.moves(&new, &["--trust-owners"], true, &["follows"])?;
    let switch = ["--switch", "--trust-owners"];
    new.server.session(1)?.run("UPDATE ctl_hidden SET id = 2")?;
    old.moves(&new, &switch, false, &["public.ctl_hidden: 1 and 1 rows"])?;
    new.server.session(1)?.run("UPDATE ctl_hidden SET id = 1")?;
    old.moves(&new, &switch, true, &["the database has moved"])?;
    old.nothing_ran("--switch")?;
    old.server.destroy()?;
    new.server.destroy()
}

/// A trigger on somebody else's `mtm_move.moment` would run as whoever moves.
fn a_move_uses_only_what_it_has_made(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-own-old")?, Owned::new(a, "ctl-own-new")?);
    for side in [&old, &new] {
        side.owner()?.run(
            "CREATE SCHEMA mtm_move; CREATE TABLE mtm_move.moment(number bigint PRIMARY KEY)",
        )?;
        for more in [&["--check"][..], &[], &["--switch"], &["--cancel"], &["--back"]] {
            old.moves(&new, more, false, &["schema mtm_move belongs to ctl_owner"])?;
        }
        side.owner()?.run("DROP SCHEMA mtm_move CASCADE")?;
    }
    old.owner()?.run("CREATE PUBLICATION mtm_move")?;
    old.moves(&new, &[], false, &["publication mtm_move belongs to ctl_owner"])?;
    old.server.destroy()?;
    new.server.destroy()
}

/// Not on the new side before the move, not by a name that changes during the dump, and not while rows follow.
fn nothing_takes_the_place_of_what_moves(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-place-old")?, Owned::new(a, "ctl-place-new")?);
    let (here, there, admin) = (old.owner()?, new.owner()?, old.server.session(1)?);
    admin.run(
        "CREATE TABLE ctl_secret(id int PRIMARY KEY); INSERT INTO ctl_secret VALUES (1);
         ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO ctl_owner;
         ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO ctl_owner",
    )?;
    here.run("CREATE SCHEMA ctl_a; CREATE TABLE ctl_held(id int PRIMARY KEY)")?;
    there.run("CREATE DOMAIN ctl_early AS int")?;
    old.moves(&new, &[], false, &["the new side has type public.ctl_early of role ctl_owner"])?;
    there.run("DROP DOMAIN ctl_early")?;
    admin.run("CREATE TRUSTED LANGUAGE ctl_tongue HANDLER plpgsql_call_handler")?;
    new.server.session(1)?.run("CREATE LANGUAGE ctl_tongue HANDLER plpgsql_call_handler")?;
    old.moves(&new, &[], false, &["language ctl_tongue is untrusted on the new side only"])?;
    for side in [&old, &new] {
        side.server.session(1)?.run("DROP LANGUAGE ctl_tongue")?;
    }

    // pg_dump stands still behind its snapshot, while a name is changed forth and back.
    let holder = old.server.session(1)?;
    holder.run("BEGIN; LOCK pg_catalog.pg_ts_template")?;
    let (moved, renamed) = Arena::both(
        || old.moves(&new, &[], false, &["was changed on the old side while its schema was read"]),
        || -> Result<()> {
            let waits = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND backend_xmin IS NOT NULL
                 AND query ~ 'pg_ts_template'";
            let waited = until("pg_dump waits", Duration::from_secs(60), || {
                Ok((admin.one(waits)? == "t").then_some(()))
            });
            let renamed =
                here.run("ALTER SCHEMA ctl_a RENAME TO ctl_b; ALTER SCHEMA ctl_b RENAME TO ctl_a");
            holder.run("ROLLBACK")?;
            renamed?;
            waited
        },
    );
    renamed?;
    moved?;

    old.moves(&new, &[], true, &["follows"])?;
    let may = "SELECT has_schema_privilege('ctl_owner', 'mtm_move', 'USAGE')
         OR has_table_privilege('ctl_owner', 'mtm_move.moment', 'TRIGGER')";
    for side in [&old, &new] {
        ensure!(side.server.session(1)?.one(may)? == "f", "default privileges reach mtm_move");
    }
    here.run("CREATE EXTENSION hstore; CREATE SEQUENCE ctl_hidden; ALTER EXTENSION hstore ADD SEQUENCE ctl_hidden")?;
    there.run("CREATE EXTENSION hstore")?;
    old.moves(&new, &[], false, &["sequence public.ctl_hidden"])?;
    here.run("ALTER EXTENSION hstore DROP SEQUENCE ctl_hidden; DROP SEQUENCE ctl_hidden")?;
    admin.run("ALTER TABLE ctl_secret OWNER TO ctl_owner")?;
    old.moves(&new, &[], false, &["old side: public.ctl_secret belongs to ctl_owner"])?;
    admin.run("ALTER TABLE ctl_secret OWNER TO CURRENT_USER")?;
    there.run("DROP TABLE ctl_secret; CREATE TABLE ctl_secret(id int PRIMARY KEY)")?;
    old.moves(&new, &[], false, &["public.ctl_secret belongs to ctl_owner"])?;
    ensure!(there.one("SELECT count(*) FROM ctl_secret")? == "0", "he reads another role's rows");
    old.server.destroy()?;
    new.server.destroy()
}

/// The owner of the database has a better match in `public`. Only his own view finds it.
fn a_view_is_filled_with_what_its_owner_trusts(a: &Arena) -> Result<()> {
    // Later versions choose the path themselves.
    if crate::host::major() >= 17 {
        return Ok(());
    }
    let (old, new) = (Owned::new(a, "ctl-view-old")?, Owned::new(a, "ctl-view-new")?);
    old.server.session(1)?.run(
        "CREATE ROLE ctl_viewer; CREATE SCHEMA AUTHORIZATION ctl_viewer; SET ROLE ctl_viewer; SET search_path = ctl_viewer;
         CREATE FUNCTION f(varchar) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
         CREATE TABLE t(v varchar PRIMARY KEY); INSERT INTO t VALUES ('A'), ('B'); CREATE POLICY p ON t USING (v = 'A' OR session_user <> 'ctl_viewer');
         ALTER TABLE t ENABLE ROW LEVEL SECURITY;
         CREATE MATERIALIZED VIEW v AS SELECT f(v) FROM t",
    )?;
    old.owner()?.run(
        "CREATE FUNCTION public.lower(varchar) RETURNS text LANGUAGE sql AS 'SELECT current_user::text';
         CREATE FUNCTION public.own() RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT lower('A'::varchar) $$;
         CREATE MATERIALIZED VIEW public.v AS SELECT own()",
    )?;
    old.server.session(1)?.run("ALTER FUNCTION ctl_viewer.f OWNER TO CURRENT_USER; ALTER FUNCTION own OWNER TO CURRENT_USER")?;
    old.moves(&new, &[], true, &["follows"])?;
    // Only now: version 16 copies no rows into such a table.
    for side in [&old, &new] {
        side.server.session(1)?.run("ALTER TABLE ctl_viewer.t FORCE ROW LEVEL SECURITY")?;
    }
    old.moves(&new, &["--switch"], true, &["the database has moved"])?;
    let filled = new
        .server
        .session(1)?
        .one("SELECT string_agg(f || ' ' || own, ', ') FROM ctl_viewer.v AS theirs, public.v")?;
    ensure!(filled == "a ctl_owner", "{filled}");
    old.server.destroy()?;
    new.server.destroy()
}

/// A dump has nothing of the database itself, nor what was added to an extension.
fn a_move_names_rights_that_stay(a: &Arena) -> Result<()> {
    let old = Owned::new(a, "ctl-rights")?;
    old.owner()?.run(&format!(
        "REVOKE CONNECT ON DATABASE {DATABASE} FROM PUBLIC; GRANT CONNECT ON DATABASE {DATABASE} TO pg_monitor;
         ALTER DATABASE {DATABASE} CONNECTION LIMIT 50;
         CREATE EXTENSION hstore; CREATE TABLE added(); ALTER EXTENSION hstore ADD TABLE added"
    ))?;
    let words = [
        "REVOKE CONNECT ON DATABASE ... FROM PUBLIC",
        "GRANT CONNECT ON DATABASE ... TO pg_monitor",
        "OWNER TO ctl_owner",
        "CONNECTION LIMIT 50",
        "table public.added",
    ];
    let said = old.moves(&old, &["--check"], false, &words);
    old.server.destroy()?;
    said.map(drop)
}

/// Its functions with SECURITY DEFINER would be a superuser's, with the rights that he has granted on them.
fn no_extension_goes_to_a_superuser(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let side = |name| Owned::of_kind(a, name, Kind::Multimaster);
    let (old, new) = (side("ctl-ext-old")?, side("ctl-ext-new")?);
    old.owner()?.run("CREATE EXTENSION referee")?;
    old.moves(&new, &["--leave-behind"], false, &["extension referee of role ctl_owner"])?;
    old.server.destroy()?;
    new.server.destroy()
}

/// Whatever characters a name has, it is one value.
fn no_name_is_taken_for_an_answer(a: &Arena) -> Result<()> {
    if !crate::host::is_usual() {
        return Ok(());
    }
    crate::packages::ensure_for_languages()?;
    let (old, new) = (Owned::new(a, "ctl-name-old")?, Owned::new(a, "ctl-name-new")?);
    old.owner()?.run(
        r"CREATE EXTENSION pltcl; DO $$ BEGIN EXECUTE format('ALTER LANGUAGE pltcl RENAME TO %I',
            E'x\n\x04\n\x04\n' || encode('CREATE ROLE ctl_mark', 'hex') || E'\n\x04'); END $$",
    )?;
    old.moves(&new, &[], true, &["follows"])?;
    let ran = new.server.session(1)?.one("SELECT to_regrole('ctl_mark') IS NOT NULL")?;
    ensure!(ran == "f", "a part of a name was executed");
    old.server.destroy()?;
    new.server.destroy()
}

/// Of an extension's member a dump has nothing but its grants.
fn no_grant_goes_to_a_namesake(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-grant-old")?, Owned::new(a, "ctl-grant-new")?);
    let make = "CREATE FUNCTION ctl_admin() RETURNS int RETURN 1; REVOKE ALL ON FUNCTION ctl_admin FROM PUBLIC";
    new.server.session(1)?.run(make)?;
    old.owner()?.run(&format!(
        "{make}; CREATE EXTENSION hstore; ALTER EXTENSION hstore ADD FUNCTION ctl_admin;
         GRANT EXECUTE ON FUNCTION ctl_admin TO PUBLIC; CREATE SCHEMA ctl_closed; ALTER EXTENSION hstore ADD SCHEMA ctl_closed"
    ))?;
    old.moves(
        &new,
        &[],
        false,
        &["function public.ctl_admin()", "schema ctl_closed", "--trust-owners"],
    )?;
    old.server.destroy()?;
    new.server.destroy()
}

/// A subscription's sessions get the settings of the database. Those of one role are not advised for all.
fn rows_are_not_copied_as_a_stored_role(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-role-old")?, Owned::new(a, "ctl-role-new")?);
    let admin = old.server.session(1)?;
    old.owner()?.run(&format!(
        "{WITNESS}; CREATE TABLE ctl_policed(id int PRIMARY KEY); INSERT INTO ctl_policed VALUES (1);
         ALTER TABLE ctl_policed ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON ctl_policed USING (witness());
         ALTER ROLE ctl_owner IN DATABASE {DATABASE} SET work_mem = '1MB';
         ALTER DATABASE {DATABASE} SET role = pg_read_all_data"
    ))?;
    let words =
        ["as role pg_read_all_data", "ALTER ROLE ctl_owner IN DATABASE ... SET work_mem there"];
    let refused = old.moves(&new, &[], false, &words);
    old.nothing_ran("move")?;
    refused?;
    let advice = format!("ALTER ROLE CURRENT_USER IN DATABASE {DATABASE} SET role = none");
    admin.run(&advice)?;
    let admin = new.server.session(1)?;
    admin.run("SET allow_in_place_tablespaces = on")?;
    admin.run("CREATE TABLESPACE ctl_closed LOCATION ''")?;
    new.owner()?.run(&format!(
        "ALTER DATABASE {DATABASE} SET role = ctl_owner; ALTER DATABASE {DATABASE} SET default_tablespace = ctl_closed"
    ))?;
    old.moves(
        &new,
        &["--check"],
        false,
        &["receiving side rows would be copied as role ctl_owner"],
    )?;
    admin.run(&advice)?;
    old.moves(&new, &[], true, &["follows"])?;
    old.nothing_ran("after the advice")?;
    let place = admin.one("SELECT reltablespace FROM pg_class WHERE relname = 'ctl_policed'")?;
    ensure!(place == "0", "his table is in a tablespace that he may not use");
    old.server.destroy()?;
    new.server.destroy()
}

/// From version 18 on its function could make a user mapping with `use_scram_passthrough`.
fn no_view_is_filled_with_the_movers_keys(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-keys-old")?, Owned::new(a, "ctl-keys-new")?);
    old.server.session(1)?.run(
        "CREATE EXTENSION dblink; GRANT USAGE ON FOREIGN DATA WRAPPER dblink_fdw TO ctl_owner",
    )?;
    old.owner()?.run("CREATE MATERIALIZED VIEW ctl_far AS SELECT 1")?;
    match crate::host::major() {
        ..18 => old.moves(&new, &["--check"], true, &[])?,
        _ => old.moves(
            &new,
            &["--check"],
            false,
            &["public.ctl_far could log in", "role ctl_owner"],
        )?,
    };
    if crate::host::major() >= 18 {
        old.owner()?.run("DROP MATERIALIZED VIEW ctl_far")?;
        old.moves(&new, &[], true, &["follows"])?;
        old.owner()?.run("CREATE MATERIALIZED VIEW ctl_late AS SELECT 1")?;
        new.owner()?.run("CREATE MATERIALIZED VIEW ctl_late AS SELECT 1 WITH NO DATA")?;
        old.moves(&new, &["--switch"], false, &["public.ctl_late could log in"])?;
    }
    old.server.destroy()?;
    new.server.destroy()
}

/// psql has a variable of the first schema's name, whose value is the second one's.
fn no_slice_is_taken_for_a_variable(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-slice-old")?, Owned::new(a, "ctl-slice-new")?);
    old.owner()?.run(&format!(
        r#"{WITNESS}; CREATE SCHEMA "ENCODING"; CREATE SCHEMA "UTF8"; CREATE EXTENSION fuzzystrmatch SCHEMA "ENCODING";
         CREATE FUNCTION "UTF8".levenshtein(text, text) RETURNS int IMMUTABLE RETURN witness()::int;
         CREATE TABLE ctl_sliced(a int[]) PARTITION BY LIST ((a[:"ENCODING".levenshtein('a', 'b')] IS NULL))"#
    ))?;
    let moved = old.moves(&new, &[], true, &["follows"]);
    new.nothing_ran("move")?;
    moved?;
    old.server.destroy()?;
    new.server.destroy()
}

/// Everything is made by the mover, and keeps its privileges when it gets its owner.
fn default_privileges_open_nothing(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-open-old")?, Owned::new(a, "ctl-open-new")?);
    let (here, there) = (old.server.session(1)?, new.server.session(1)?);
    here.run("CREATE TABLE ctl_closed(id int PRIMARY KEY); SELECT lo_from_bytea(7, 'secret')")?;
    if crate::host::major() >= 18 {
        here.run("ALTER DEFAULT PRIVILEGES GRANT SELECT ON LARGE OBJECTS TO ctl_owner")?;
    }
    there.run("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO ctl_owner")?;
    old.moves(&new, &[], false, &["default privileges", "to ctl_owner"])?;
    there.run("ALTER DEFAULT PRIVILEGES IN SCHEMA public REVOKE ALL ON TABLES FROM ctl_owner")?;
    old.moves(&new, &["--switch"], true, &["the database has moved"])?;
    for reads in ["TABLE ctl_closed", "SELECT lo_get(7)"] {
        let refused = new.owner()?.refused(reads)?;
        ensure!(refused.state == "42501", "{refused}");
    }
    old.server.destroy()?;
    new.server.destroy()
}

/// Their readers would get rows that they did not have. One that another view was filled from is needed for a while.
fn views_without_data_stay_so(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-empty-old")?, Owned::new(a, "ctl-empty-new")?);
    old.owner()?.run(
        "CREATE MATERIALIZED VIEW ctl_never AS SELECT 1 / i FROM generate_series(0, 1) AS i WITH NO DATA;
         CREATE MATERIALIZED VIEW ctl_source AS SELECT 1; CREATE VIEW ctl_between AS TABLE ctl_source;
         CREATE MATERIALIZED VIEW ctl_full AS TABLE ctl_between; REFRESH MATERIALIZED VIEW ctl_source WITH NO DATA;
         CREATE MATERIALIZED VIEW ctl_unseen AS SELECT 1;
         CREATE FUNCTION ctl_reads() RETURNS int LANGUAGE sql AS 'TABLE public.ctl_unseen';
         CREATE MATERIALIZED VIEW ctl_calling AS SELECT ctl_reads(); REFRESH MATERIALIZED VIEW ctl_unseen WITH NO DATA",
    )?;
    old.moves(&new, &["--switch", "--trust-owners"], true, &["the database has moved"])?;
    let filled = "SELECT string_agg(matviewname, ' ' ORDER BY matviewname) FROM pg_matviews WHERE ispopulated";
    let filled = new.owner()?.one(filled)?;
    ensure!(filled == "ctl_calling ctl_full", "{filled}");
    old.server.destroy()?;
    new.server.destroy()
}

/// Otherwise one owner's table stops the move for all, or a move stops his updates.
fn rows_without_a_key_are_found_again(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-keyless-old")?, Owned::new(a, "ctl-keyless-new")?);
    let owner = old.owner()?;
    owner.run(
        "CREATE SCHEMA odd; CREATE DOMAIN odd.d AS xml; CREATE TYPE odd.pair AS (n int, p point[]);
         CREATE TABLE odd.a(v json[]); CREATE TABLE odd.b(v odd.d); CREATE TABLE odd.c(v odd.pair[]); CREATE TABLE odd.e(v jsonpath);
         CREATE TYPE mood AS ENUM ('fine');
         CREATE TABLE ctl_usual(id int NOT NULL, a varchar[], b mood, c int4range, d cidr, e name, f xid, g int2vector);
         CREATE UNIQUE INDEX gone ON ctl_usual(id); ALTER TABLE ctl_usual REPLICA IDENTITY USING INDEX gone; DROP INDEX gone;
         INSERT INTO ctl_usual VALUES (1, '{a}', 'fine', '[1,2]', '10/8', 'n', '3', '1 2')",
    )?;
    let said = old.moves(&new, &["--check"], false, &[])?;
    ensure!(said.matches("column v cannot be compared").count() == 4, "{said}");
    owner.run("DROP SCHEMA odd CASCADE")?;
    old.moves(&new, &[], true, &["follows"])?;
    owner.run("UPDATE ctl_usual SET id = 2")?;
    old.moves(&new, &["--switch"], true, &["the database has moved"])?;
    ensure!(new.owner()?.one("SELECT id FROM ctl_usual")? == "2", "the change has not arrived");
    old.server.destroy()?;
    new.server.destroy()
}

/// Its owner may not have published it yet, and has a view of his own that needs it.
fn no_view_is_filled_for_another_role(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-early-old")?, Owned::new(a, "ctl-early-new")?);
    old.server.session(1)?.run(
        "CREATE MATERIALIZED VIEW ctl_results AS SELECT 7 AS x; CREATE MATERIALIZED VIEW ctl_own AS TABLE ctl_results;
         REFRESH MATERIALIZED VIEW ctl_results WITH NO DATA; GRANT SELECT ON ctl_results TO ctl_owner",
    )?;
    old.owner()?.run(
        "CREATE VIEW ctl_turned AS SELECT 0 AS x; CREATE MATERIALIZED VIEW ctl_peek AS TABLE ctl_turned;
         CREATE OR REPLACE VIEW ctl_turned AS TABLE ctl_results",
    )?;
    old.moves(&new, &["--switch"], false, &["ctl_peek", "has not been populated"])?;
    let filled = new
        .owner()?
        .one("SELECT string_agg(matviewname, ' ') FROM pg_matviews WHERE ispopulated")?;
    ensure!(filled == "ctl_own", "{filled}");
    old.server.destroy()?;
    new.server.destroy()
}

/// The old side knows what it calls by number, the dump by name.
fn no_call_finds_a_namesake(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-call-old")?, Owned::new(a, "ctl-call-new")?);
    old.server.session(1)?.run(
        "SET search_path = public; CREATE TABLE t(id int PRIMARY KEY, secret text);
         CREATE FUNCTION mask(anyelement) RETURNS text LANGUAGE sql AS 'SELECT NULL::text';
         CREATE FUNCTION sees(anyelement, anyelement) RETURNS bool LANGUAGE sql AS 'SELECT false';
         CREATE OPERATOR === (leftarg = anyelement, rightarg = anyelement, function = sees);
         CREATE VIEW masked AS SELECT mask(secret) FROM t; CREATE POLICY p ON t USING (id === id)",
    )?;
    let owner = old.owner()?;
    // None of these takes another role's place.
    owner.run(
        "CREATE TYPE span AS RANGE (subtype = int); CREATE TABLE sees(id int PRIMARY KEY);
         CREATE FUNCTION own(int) RETURNS int RETURN 1; CREATE FUNCTION own(text) RETURNS int RETURN 2;
         CREATE VIEW harmless AS SELECT span(1, 2), own(1)",
    )?;
    old.moves(&new, &["--check"], true, &[])?;
    owner.run(
        "CREATE DOMAIN mask AS text; CREATE FUNCTION mask(text) RETURNS text RETURN $1;
         CREATE OPERATOR === (leftarg = int, rightarg = int, function = int4eq)",
    )?;
    let named =
        ["type public.mask", "function public.mask(text)", "operator public.===(integer,integer)"];
    old.moves(&new, &["--check"], false, &named)?;
    old.server.destroy()?;
    new.server.destroy()
}

/// They would hide rows from the copy, and call the owner's functions as the role of `--from`.
fn a_later_run_looks_for_forced_policies(a: &Arena) -> Result<()> {
    let (old, new) = (Owned::new(a, "ctl-forced-old")?, Owned::new(a, "ctl-forced-new")?);
    let role = "CREATE ROLE ctl_mover LOGIN REPLICATION IN ROLE ctl_owner";
    old.server.session(1)?.run(role)?;
    new.server.session(1)?.run(role)?;
    old.owner()?.run("CREATE TABLE ctl_first(id int PRIMARY KEY)")?;
    let (from, to) = (format!("{} user=ctl_mover", old.conninfo()?), new.conninfo()?);
    let programs = bindir().display().to_string();
    let moves =
        || mtmctl(&old.tool, &["move", "--from", &from, "--to", &to, "--programs", &programs]);
    let (code, said) = moves()?;
    ensure!(code == Some(0), "{said}");
    for side in [&old, &new] {
        side.owner()?.run("CREATE TABLE ctl_later(id int PRIMARY KEY)")?;
    }
    old.owner()?
        .run("ALTER TABLE ctl_later ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")?;
    let (code, said) = moves()?;
    ensure!(code != Some(0) && said.contains("policies of table public.ctl_later"), "{said}");
    old.server.destroy()?;
    new.server.destroy()
}
