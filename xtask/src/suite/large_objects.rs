//! Large objects are on all nodes, whoever writes them and in whatever way.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use crate::host::client;
use crate::server::said_by;
use crate::session::SqlError;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("large_objects":
    every_way_to_write_reaches_all_nodes,
    drivers_write_them_without_a_query,
    superusers_write_their_pages_directly,
    owner_privileges_and_comment,
    only_what_is_committed,
    no_index_is_made_of_pages_that_are_yet_to_come,
    a_migration_reads_and_writes_them,
    made_anew_with_the_same_number,
    large_and_sparse,
    nodes_choose_different_numbers,
    one_number_chosen_on_two_nodes,
    one_page_written_on_two_nodes,
    written_and_dropped_at_once,
    the_loser_is_told_which_object,
    a_single_call_is_repeated,
    changed_right_after_a_commit_elsewhere,
    prepared_by_a_user,
    caught_up_after_an_absence,
    switched_off,
    a_nodes_own_is_not_changed_by_its_number,
);

/// Asks for an object as the catalogs have it: owner, privileges, comment and each page.
fn whole(object: &str) -> String {
    format!(
        "SELECT concat_ws(' ', o.lomowner::regrole, o.lomacl::text, obj_description(o.oid, 'pg_largeobject'),
                (SELECT string_agg(concat(pageno, ':', length(data), ':', md5(data)), ' ' ORDER BY pageno)
                   FROM pg_largeobject WHERE loid = o.oid))
           FROM pg_largeobject_metadata o WHERE o.oid = {object}"
    )
}

fn text(object: &str) -> String {
    format!("SELECT convert_from(lo_get({object}), 'UTF8')")
}

/// All nodes have the object, with this text, and as the catalogs have it.
fn expect(a: &Arena, object: &str, expected: &str) -> Result<()> {
    a.expect(&text(object), expected)?;
    let found = a.same(&whole(object))?;
    ensure!(!found.is_empty(), "object {object} is nowhere");
    Ok(())
}

fn exists(object: &str) -> String {
    format!("SELECT count(*) FROM pg_largeobject_metadata WHERE oid = {object}")
}

fn every_way_to_write_reaches_all_nodes(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lob_ways(id int PRIMARY KEY, o oid);
         CREATE FUNCTION lob_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             new.o := lo_from_bytea(0, 'trigger'); RETURN new; END $$;
         CREATE TRIGGER lob_row BEFORE INSERT ON lob_ways FOR EACH ROW EXECUTE FUNCTION lob_row()",
    )?;
    let object = a.ask(1, "SELECT lo_from_bytea(0, 'one')")?;
    expect(a, &object, "one")?;
    a.run(2, &format!("SELECT lo_put({object}, 3, ' and two')"))?;
    expect(a, &object, "one and two")?;
    // 131072 is INV_WRITE. The number of a descriptor is 0 in a new transaction.
    a.run(
        3,
        &format!(
            "BEGIN; SELECT lo_open({object}, 131072); SELECT lo_truncate(0, 3); SELECT lo_lseek(0, 0, 2);
             SELECT lowrite(0, ' more'); SELECT lo_close(0); COMMIT"
        ),
    )?;
    expect(a, &object, "one more")?;
    a.run(2, &format!("DO $$ BEGIN PERFORM lo_put({object}, 0, 'two'); END $$"))?;
    expect(a, &object, "two more")?;
    // Each call of a query makes one.
    a.run(3, "INSERT INTO lob_ways SELECT g FROM generate_series(1, 20) g")?;
    a.expect(
        "SELECT count(DISTINCT o), min(convert_from(lo_get(o), 'UTF8')) FROM lob_ways",
        "20,trigger",
    )?;
    a.run(1, &format!("SELECT lo_unlink(o) FROM lob_ways; SELECT lo_unlink({object})"))?;
    a.expect(&exists(&object), "0")?;
    a.expect("SELECT count(*) FROM lob_ways JOIN pg_largeobject ON loid = o", "0")
}

/// libpq, JDBC and others call the functions by their numbers, as psql does.
fn drivers_write_them_without_a_query(a: &Arena) -> Result<()> {
    let file = std::env::temp_dir().join(format!("lob_drivers-{}", std::process::id()));
    let content = "written by a driver ".repeat(1000);
    std::fs::write(&file, &content)?;
    let imported = (|| {
        let mut psql = client("psql");
        psql.arg(a.cluster.node(2)?.conninfo());
        psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-c"]);
        psql.arg(format!("\\lo_import '{}' 'from a file'", file.display()));
        said_by(psql, "psql")
    })();
    std::fs::remove_file(&file)?;
    let said = imported?;
    let object = said.trim().strip_prefix("lo_import ").context("psql says no number")?;
    expect(a, object, &content)?;
    a.expect(&format!("SELECT obj_description({object}, 'pg_largeobject')"), "from a file")?;
    let mut psql = client("psql");
    psql.arg(a.cluster.node(3)?.conninfo());
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-c", &format!("\\lo_unlink {object}")]);
    said_by(psql, "psql")?;
    a.expect(&exists(object), "0")
}

fn owner_privileges_and_comment(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE lob_owner; CREATE ROLE lob_reader; CREATE ROLE lob_heir")?;
    let session = a.on(2)?;
    session.run("SET ROLE lob_owner")?;
    let object = session.one("SELECT lo_from_bytea(0, 'mine')")?;
    a.expect(
        &format!("SELECT lomowner::regrole FROM pg_largeobject_metadata WHERE oid = {object}"),
        "lob_owner",
    )?;
    // In the transaction that makes an object, too.
    let other = session.one(
        "BEGIN; SELECT set_config('lob.new', lo_from_bytea(0, 'new')::text, false);
         DO $$ BEGIN EXECUTE format('GRANT SELECT ON LARGE OBJECT %s TO lob_reader', current_setting('lob.new')); END $$;
         COMMIT; SELECT current_setting('lob.new')",
    )?;
    session.run(&format!(
        "GRANT SELECT, UPDATE ON LARGE OBJECT {object}, {other} TO lob_reader WITH GRANT OPTION;
         COMMENT ON LARGE OBJECT {object} IS 'a comment'"
    ))?;
    for one in [&object, &other] {
        let found = a.same(&whole(one))?;
        ensure!(found.contains("lob_reader=r*w*/lob_owner"), "{found}");
    }
    a.expect(&format!("SELECT obj_description({object}, 'pg_largeobject')"), "a comment")?;
    a.run(3, &format!("SET ROLE lob_reader; SELECT lo_put({object}, 0, 'ours')"))?;
    expect(a, &object, "ours")?;
    a.run(
        1,
        &format!(
            "REVOKE ALL ON LARGE OBJECT {other} FROM lob_reader; ALTER LARGE OBJECT {object} OWNER TO lob_heir"
        ),
    )?;
    ensure!(!a.same(&whole(&other))?.contains("lob_reader"), "a right is left");
    ensure!(a.same(&whole(&object))?.starts_with("lob_heir"), "it belongs to somebody else");
    a.run(3, "DROP OWNED BY lob_owner, lob_reader, lob_heir")?;
    a.expect(&exists(&object), "0")?;
    a.expect(&exists(&other), "0")?;
    a.run(1, "DROP ROLE lob_owner, lob_reader, lob_heir").map(drop)
}

fn only_what_is_committed(a: &Arena) -> Result<()> {
    let object = a.ask(1, "SELECT lo_from_bytea(0, 'before')")?;
    let session = a.on(2)?;
    session.run(&format!("BEGIN; SELECT lo_put({object}, 0, 'rolled back'); ROLLBACK"))?;
    session.run(&format!(
        "BEGIN; SAVEPOINT one; SELECT lo_put({object}, 0, 'no'); SELECT lo_put({object}, 5000, 'no');
         SELECT lo_create(2000000001); ROLLBACK TO one;
         SELECT lo_put({object}, 6, ' and'); SAVEPOINT two; SELECT lo_put({object}, 10, ' after');
         RELEASE two; SAVEPOINT three; SELECT lo_unlink({object}); ROLLBACK TO three; COMMIT"
    ))?;
    expect(a, &object, "before and after")?;
    a.expect(&exists("2000000001"), "0")?;
    a.run(3, &format!("SELECT lo_unlink({object})")).map(drop)
}

/// As `pg_restore --clean --single-transaction` does.
fn made_anew_with_the_same_number(a: &Arena) -> Result<()> {
    let object = "2000000002";
    a.run(1, &format!("SELECT lo_from_bytea({object}, convert_to(repeat('old', 3000), 'UTF8'))"))?;
    a.run(
        2,
        &format!(
            "BEGIN; SELECT lo_put({object}, 0, 'x'); SELECT lo_unlink({object}); SELECT lo_create({object});
             SELECT lo_put({object}, 0, 'new'); COMMIT"
        ),
    )?;
    expect(a, object, "new")?;
    a.run(3, &format!("SELECT lo_unlink({object})")).map(drop)
}

fn large_and_sparse(a: &Arena) -> Result<()> {
    let session = a.on(1)?.patience(Duration::from_secs(180));
    // 20 MB, which no compression makes small.
    let object = session.one(
        "SELECT lo_from_bytea(0, string_agg(sha512(g::text::bytea), '' ORDER BY g)) FROM generate_series(1, 320000) g",
    )?;
    a.same(&whole(&object))?;
    // Nothing lies between the beginning and the end, then the end is gone.
    let sparse = session.one("SELECT lo_from_bytea(0, 'begin')")?;
    session.run(&format!("SELECT lo_put({sparse}, 10000000, 'end')"))?;
    a.expect(&format!("SELECT length(lo_get({sparse}))"), "10000003")?;
    a.same(&whole(&sparse))?;
    session.run(&format!(
        "BEGIN; SELECT lo_open({sparse}, 131072); SELECT lo_truncate64(0, 3000); COMMIT"
    ))?;
    a.expect(&format!("SELECT length(lo_get({sparse}))"), "3000")?;
    a.same(&whole(&sparse))?;
    session.run(&format!("SELECT lo_unlink({object}); SELECT lo_unlink({sparse})"))?;
    a.expect(
        &format!("SELECT count(*) FROM pg_largeobject WHERE loid IN ({object}, {sparse})"),
        "0",
    )
}

/// Sessions of all nodes make objects that the others cannot see yet.
fn nodes_choose_different_numbers(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lob_numbers(o oid PRIMARY KEY)")?;
    let sessions = a.ids().into_iter().map(|id| a.on(id)).collect::<Result<Vec<_>>>()?;
    for _ in 0..5 {
        for session in &sessions {
            session.run("BEGIN; CREATE TEMP TABLE lob_mine ON COMMIT DROP AS SELECT lo_create(0) AS o FROM generate_series(1, 50)")?;
        }
        for session in &sessions {
            session.run("INSERT INTO lob_numbers SELECT o FROM lob_mine; COMMIT")?;
        }
    }
    let all = (5 * 50 * a.ids().len()).to_string();
    a.expect("SELECT count(*) FROM lob_numbers JOIN pg_largeobject_metadata ON oid = o", &all)?;
    a.run(1, "SELECT count(lo_unlink(o)) FROM lob_numbers").map(drop)
}

/// Both transactions have done this when they are committed at the same moment.
fn race(a: &Arena, one: &str, two: &str) -> Result<[Result<(), SqlError>; 2]> {
    let (first, second) = (a.by_votes(1)?, a.by_votes(2)?);
    first.run(&format!("BEGIN; {one}"))?;
    second.run(&format!("BEGIN; {two}"))?;
    let (x, y) = Arena::both(|| first.run("COMMIT").map(drop), || second.run("COMMIT").map(drop));
    for error in [&x, &y].into_iter().filter_map(|outcome| outcome.as_ref().err()) {
        ensure!(is_retryable(error) || error.state == "23505", "the loser got {error}");
    }
    Ok([x, y])
}

/// What a process waits for is read without a lock, and may just be missed.
fn the_loser_is_told_which_object(a: &Arena) -> Result<()> {
    for (call, wanted) in [
        ("SELECT lo_unlink(@)", "Both want large object @."),
        ("SELECT lo_put(@, 0, 'new')", "Both want the row (loid, pageno)=(@, 0) of"),
    ] {
        until(wanted, Duration::from_secs(20), || {
            let object = a.ask(3, "SELECT lo_from_bytea(0, 'old')")?;
            let [call, wanted] = [call, wanted].map(|text| text.replace('@', &object));
            let lost: Vec<_> = race(a, &call, &call)?.into_iter().filter_map(Result::err).collect();
            ensure!(lost.iter().any(|error| error.detail.contains(&wanted)), "{lost:?}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// The second execution may meet the winner's commit, as a client of one server would.
fn a_single_call_is_repeated(a: &Arena) -> Result<()> {
    let object = a.ask(1, "SELECT lo_from_bytea(0, 'x')")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    let put = format!("SELECT lo_put({object}, 0, 'y'), pg_sleep(0.3)");
    super::optimistic::until_lost(a, || {
        for outcome in <[_; 2]>::from(Arena::both(|| one.run(&put), || two.run(&put))) {
            ensure!(
                outcome.as_ref().err().is_none_or(|error| error.state == "XX000"),
                "{outcome:?}"
            );
        }
        Ok(())
    })?;
    expect(a, &object, "y")
}

fn changed_right_after_a_commit_elsewhere(a: &Arena) -> Result<()> {
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run("SET multimaster.wait_peer_commits = off")?;
    for call in ["lo_unlink(o)", "lo_put(o, 0, 'y')"].repeat(10) {
        let object = one.one("SELECT lo_from_bytea(0, 'x')")?;
        two.run(&format!("SELECT {call} FROM generate_series({object}, {object}) o"))?;
    }
    Ok(())
}

fn one_number_chosen_on_two_nodes(a: &Arena) -> Result<()> {
    let object = "2000000003";
    for _ in 0..5 {
        let make = |text: &str| format!("SELECT lo_from_bytea({object}, '{text}')");
        let [one, two] = race(a, &make("one"), &make("two"))?;
        ensure!(one.is_err() || two.is_err(), "both have made object {object}");
        match (one.is_ok(), two.is_ok()) {
            (true, _) => expect(a, object, "one")?,
            (_, true) => expect(a, object, "two")?,
            _ => a.expect(&exists(object), "0")?,
        }
        a.run(
            3,
            &format!("SELECT lo_unlink(oid) FROM pg_largeobject_metadata WHERE oid = {object}"),
        )?;
    }
    Ok(())
}

fn one_page_written_on_two_nodes(a: &Arena) -> Result<()> {
    let object = a.ask(3, "SELECT lo_from_bytea(0, convert_to(repeat('0', 4096), 'UTF8'))")?;
    let mut decided = 0;
    for round in 0..10 {
        let before = a.same(&format!("SELECT convert_from(lo_get({object}, 0, 4), 'UTF8')"))?;
        let put = |node: usize| format!("SELECT lo_put({object}, 0, '{round}by{node}')");
        let [one, two] = race(a, &put(1), &put(2))?;
        let now = a.same(&format!("SELECT convert_from(lo_get({object}, 0, 4), 'UTF8')"))?;
        let expected = match (one.is_ok(), two.is_ok()) {
            (true, false) => format!("{round}by1"),
            (false, true) => format!("{round}by2"),
            (false, false) => before,
            (true, true) => anyhow::bail!("both have written the page in round {round}"),
        };
        ensure!(now == expected, "round {round}: {now}, not {expected}");
        decided += usize::from(one.is_ok() || two.is_ok());
        a.same(&whole(&object))?;
    }
    ensure!(decided >= 5, "only {decided} of 10 conflicts had a winner");
    // Different pages are no conflict.
    let put = |page: usize| format!("SELECT lo_put({object}, {}, 'page {page}')", page * 2048);
    let outcomes = race(a, &put(0), &put(1))?;
    ensure!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    a.same(&whole(&object))?;
    a.expect(&format!("SELECT convert_from(lo_get({object}, 2048, 6), 'UTF8')"), "page 1")?;
    a.run(1, &format!("SELECT lo_unlink({object})")).map(drop)
}

fn written_and_dropped_at_once(a: &Arena) -> Result<()> {
    for _ in 0..5 {
        let object = a.ask(3, "SELECT lo_from_bytea(0, 'old')")?;
        // A page that is new can meet no page on the other node.
        let put = format!("SELECT lo_put({object}, 5000, 'new')");
        let [_, dropped] = race(a, &put, &format!("SELECT lo_unlink({object})"))?;
        a.expect(&exists(&object), if dropped.is_ok() { "0" } else { "1" })?;
        let pages = format!("SELECT count(*) FROM pg_largeobject WHERE loid = {object}");
        let left = a.same(&pages)?;
        ensure!(dropped.is_err() || left == "0", "{left} pages of a dropped object are left");
        a.run(
            3,
            &format!("SELECT lo_unlink(oid) FROM pg_largeobject_metadata WHERE oid = {object}"),
        )?;
    }
    Ok(())
}

fn prepared_by_a_user(a: &Arena) -> Result<()> {
    let object = "2000000004";
    a.run(
        1,
        &format!(
            "BEGIN; SELECT lo_from_bytea({object}, 'prepared'); PREPARE TRANSACTION 'lob_prepared'"
        ),
    )?;
    a.expect(&exists(object), "0")?;
    a.run(2, "COMMIT PREPARED 'lob_prepared'")?;
    expect(a, object, "prepared")?;
    a.run(3, &format!("SELECT lo_unlink({object})")).map(drop)
}

/// A node that comes back gets from another one what it has missed, also what a third one had written.
fn caught_up_after_an_absence(a: &Arena) -> Result<()> {
    let old = a.ask(3, "SELECT lo_from_bytea(0, 'old')")?;
    let gone = a.ask(3, "SELECT lo_from_bytea(0, 'gone')")?;
    let three = a.cluster.node(3)?;
    three.freeze();
    let missed = until("the others go on", GO_ON_WITHIN, || {
        Ok(a.on(1)?.one("SELECT lo_from_bytea(0, 'missed')").ok())
    })
    .and_then(|missed| {
        a.run(2, &format!("SELECT lo_put({old}, 3, ' and changed'); SELECT lo_unlink({gone})"))?;
        a.run(2, &format!("COMMENT ON LARGE OBJECT {missed} IS 'missed'"))?;
        Ok(missed)
    });
    three.thaw();
    let missed = missed?;
    all_online(a)?;
    expect(a, &old, "old and changed")?;
    expect(a, &missed, "missed")?;
    a.expect(&exists(&gone), "0")?;
    a.run(3, &format!("SELECT lo_unlink({old}); SELECT lo_unlink({missed})")).map(drop)
}

/// Objects of one node stay there with all that is done to them, also in sessions with other settings.
fn switched_off(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE lob_local")?;
    let session = a.on(2)?;
    session.run("SET multimaster.large_objects = off")?;
    let _ = session.notices();
    let object = session.one("SELECT lo_from_bytea(0, 'here')")?;
    let told = session.notices().join("\n");
    ensure!(told.contains("this large object is on this node only"), "nobody was told: {told:?}");
    let common = a.ask(1, "SELECT lo_from_bytea(0, 'common')")?;
    a.run(
        2,
        &format!(
            "COMMENT ON LARGE OBJECT {object} IS 'c'; SELECT lo_put({object}, 4, ' only');
             GRANT SELECT ON LARGE OBJECT {object}, {common} TO lob_local;
             ALTER LARGE OBJECT {object} OWNER TO lob_local"
        ),
    )?;
    ensure!(a.ask(2, &text(&object))? == "here only", "the large object is lost");
    for id in [1, 3] {
        ensure!(a.ask(id, &exists(&object))? == "0", "it is on node {id}");
    }
    ensure!(
        a.same(&whole(&common))?.contains("lob_local=r/"),
        "a right of the common one is missing"
    );
    // The setting is for new ones.
    session.run(&format!("SELECT lo_put({common}, 6, ' still')"))?;
    expect(a, &common, "common still")?;
    a.run(2, &format!("SELECT lo_unlink({object}); SELECT lo_unlink({common})"))?;
    a.expect(&exists(&common), "0")?;
    a.run(3, "DROP ROLE lob_local").map(drop)
}

/// Node 1's has no label, as if its transaction had been prepared while the extension was updated.
fn a_nodes_own_is_not_changed_by_its_number(a: &Arena) -> Result<()> {
    if a.cluster.kind != crate::cluster::Kind::Multimaster {
        return Ok(());
    }
    for node in 1..=3 {
        a.run(node, "SET multimaster.large_objects = off; SELECT lo_create(70010)")?;
    }
    let one = a.on(1)?;
    one.run(
        "DELETE FROM pg_seclabel WHERE objoid = 70010 AND classoid = 'pg_largeobject'::regclass",
    )?;
    let error = one.refused("SELECT lo_put(70010, 0, 'of node 1')")?;
    ensure!(error.to_string().contains("is not the same one on all nodes"), "{error}");
    one.run("SELECT lo_unlink(70010)")?;
    for node in 2..=3 {
        let left = a.ask(node, "SELECT length(lo_get(70010)), lo_unlink(70010)")?;
        ensure!(left == "0,1", "node {node}: {left}");
    }
    Ok(())
}

fn no_index_is_made_of_pages_that_are_yet_to_come(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION lo_words(oid) RETURNS text IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN RETURN encode(lo_get($1), 'escape'); END $$;
         CREATE TABLE lo_searched(id int PRIMARY KEY, body oid)",
    )?;
    let (index, both) = (
        "CREATE INDEX ON lo_searched (lo_words(body))",
        "SELECT lo_from_bytea(424242, 'fresh'); INSERT INTO lo_searched VALUES (1, 424242)",
    );
    let session = a.on(1)?;
    super::value_waits::fails(&session, &format!("{both}; {index}"), "0A000")?;
    session.run(index)?;
    // Workers that have called the function before, too.
    for _ in 0..5 {
        super::value_waits::fails(&session, both, "0A000")?;
    }
    let object = session.one("SELECT lo_from_bytea(0, 'fresh')")?;
    let (insert, unlink) = (
        format!("INSERT INTO lo_searched VALUES (1, {object})"),
        format!("SELECT lo_unlink({object})"),
    );
    // Pages that are gone again by the commit.
    for sql in [
        format!("{both}; SELECT lo_unlink(424242)"),
        format!("{both}; SELECT lo_unlink(424242); SELECT lo_create(424242)"),
        format!("SELECT lo_put({object}, 0, 'stale'); {insert}; {unlink}"),
    ] {
        super::value_waits::fails(&session, &sql, "0A000")?;
    }
    // As a trigger does with the object that a row has had.
    let replaced = session.one("SELECT lo_from_bytea(0, 'old')")?;
    session.run(&format!("{insert}; SELECT lo_unlink({replaced})"))?;
    a.expect(
        "SET enable_seqscan = off; SELECT id FROM lo_searched WHERE lo_words(body) = 'fresh'",
        "1",
    )?;
    // No index reads this one.
    session.run("SELECT lo_from_bytea(424242, 'scratch'); SELECT lo_unlink(424242)")?;
    a.run(1, "DROP TABLE lo_searched").map(drop)
}

fn a_migration_reads_and_writes_them(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lo_migrated(id int PRIMARY KEY, body oid);
         INSERT INTO lo_migrated VALUES (1, lo_from_bytea(0, repeat('x', 200000)::bytea));
         ALTER TABLE lo_migrated ALTER body TYPE bytea USING lo_get(body)",
    )?;
    a.expect("SELECT length(body) FROM lo_migrated", "200000")
}

/// Each in a new session, which has called no function for large objects.
fn superusers_write_their_pages_directly(a: &Arena) -> Result<()> {
    a.run(1, "SELECT lo_from_bytea(70100, 'old')")?;
    let has = |text| a.expect("SELECT encode(lo_get(70100), 'escape')", text);
    a.on(1)?.run("UPDATE pg_largeobject SET data = 'new' WHERE loid = 70100")?;
    has("new")?;
    a.on(2)?.run("DELETE FROM pg_largeobject WHERE loid = 70100")?;
    has("")?;
    a.on(3)?.copy_in("COPY pg_largeobject FROM STDIN", "70100\t0\tcopied\n")?;
    has("copied")?;
    a.run(1, "SELECT lo_unlink(70100)").map(drop)
}
