//! Values that the server does not read back as it writes them.

use super::arena::Arena;
use super::checks;
use super::on_the_side::owner;
use crate::cluster::Kind;
use anyhow::{Context, Result, ensure};

checks!("exact_values":
    search_queries_keep_their_shape,
    computed_values_find_their_rows,
    no_value_makes_a_node_leave,
    json_paths_keep_their_meaning,
    rows_with_one_text_are_told_apart,
    no_refusal_shows_a_hidden_value,
    set_logged_gathers_them_whole,
    no_text_grows_without_end,
    no_output_function_breaks_the_streams,
);

/// The server's text of one lacks parentheses, and some versions refuse the binary form of an empty one.
fn search_queries_keep_their_shape(a: &Arena) -> Result<()> {
    a.run(
        1,
        r"CREATE TYPE ev_search AS (q tsquery, c regconfig);
          CREATE TABLE ev_searches(id int, q tsquery, qs tsquery[], s ev_search);
          INSERT INTO ev_searches SELECT id, q, ARRAY[q, NULL], ROW(q, 'simple')::ev_search FROM unnest(ARRAY[
            '', 'a & (b & c)', 'a <2> b <-> c', '(a | b) & !(c <3> (d <-> e)) | !!f', $$'it''s \\ ä':*AD <0> x:BC$$, 'a'::tsquery || 'bb',
            plainto_tsquery('simple', repeat('w ', 60))]::tsquery[]) WITH ORDINALITY AS all_of(q, id)",
    )?;
    let stored = "SELECT id, md5(tsquerysend(q) || tsquerysend(qs[1]) || tsquerysend((s).q)) FROM ev_searches ORDER BY id";
    a.same(stored)?;
    // Without a key they are found by their values.
    for id in a.ids() {
        a.run(id, "UPDATE ev_searches SET id = id + 1")?;
    }
    a.same(stored).map(drop)
}

/// Their bytes depend on how they were made.
fn computed_values_find_their_rows(a: &Arena) -> Result<()> {
    let values = [
        "'a & bb'::tsquery",
        "ts_delete(to_tsvector('simple', 'a bb ccc dddd') || 'e', 'bb')",
        "ts_filter(setweight(to_tsvector('simple', 'a bb'), 'A') || 'ccc:1', '{a}')",
        "'$.a + (1 + $.b) * -2'::jsonpath",
        r#"('{"a": [1.50, {"b": 2}]}'::jsonb #- '{a,1,b}') || '{"c": 1e2}'"#,
        "polygon(circle '<(0,0),1>')",
        "popen(path(polygon(box '(0,0),(1,1)')))",
        "set_masklen('10.1.2.3/32'::cidr, 9)",
        "~(B'10101' << 1)::varbit",
        "-(1e-70 * 0)",
        "pg_current_snapshot()",
    ];
    for (at, value) in values.iter().enumerate() {
        a.run(1, &format!("CREATE TABLE ev_made{at} AS SELECT {value} AS v, 0 AS n"))?;
        for id in [2, 1, 3] {
            a.on(id)?.run(&format!("UPDATE ev_made{at} SET n = n + 1")).context(*value)?;
        }
        a.expect(&format!("SELECT n FROM ev_made{at}"), "3")?;
    }
    Ok(())
}

/// The server can compute values that it refuses to read with an internal error. Which ones depends on its version, so
/// one is made by hand: its positions are out of order.
fn no_value_makes_a_node_leave(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.on(1)?;
    session.run(
        "CREATE TABLE ev_unread(v tsvector); CREATE CAST (bytea AS tsvector) WITHOUT FUNCTION",
    )?;
    session.run(
        r"CREATE TEMP TABLE ev_odd AS SELECT '\x01000000050000006161020002000100'::bytea::tsvector",
    )?;
    session.run("DROP CAST (bytea AS tsvector)")?;
    // An index can fail so on one node alone.
    session.run(
        "CREATE TABLE ev_bloom(v int) WITH (autovacuum_enabled = off);
         CREATE INDEX ev_too_large ON ev_bloom USING brin (v int4_bloom_ops(n_distinct_per_range = 100000))",
    )?;
    for id in [1, 2] {
        a.run(id, "SELECT brin_desummarize_range('ev_too_large', 0)")?;
    }
    let generation = "SELECT gen_num FROM mtm.status()";
    let (before, begun) = (a.same(generation)?, std::time::Instant::now());
    // A node that is at fault leaves when it has refused for a second.
    while begun.elapsed().as_secs() < 3 {
        for insert in ["INSERT INTO ev_unread TABLE ev_odd", "INSERT INTO ev_bloom VALUES (1)"] {
            let refused = session.refused(insert)?;
            ensure!(refused.state == "XX000", "{refused}");
        }
    }
    session.run("DROP TABLE ev_bloom")?;
    a.expect(generation, &before)
}

/// Each kind of item within each other one, and before an accessor.
fn json_paths_keep_their_meaning(a: &Arena) -> Result<()> {
    let methods =
        match a.ask(1, "SELECT current_setting('server_version_num')::int < 170000")?.as_str() {
            "t" => "(#).double()",
            _ => "(#).decimal(5, -2).time(3).string()",
        };
    a.run(
        1,
        &format!(
            r#"CREATE TABLE ev_paths(id serial PRIMARY KEY, p jsonpath, ps jsonpath[]);
            WITH form(f) AS (SELECT unnest(ARRAY['#', '(#).abs()', '(#)."k\"ä".*[*].**{{1 to 2}}', '-(#)', '(+(#)).type()',
              '((#) - $.b).abs() * 2', '1 - ((#) + 3)', '((#) % 2 / $v).ceiling()', '$[#, 1 to last - (#)].x', '{methods}',
              '(#).datetime("HH24").size()', '$ ? ((@.a - (#)).abs() > 5).keyvalue()', '((#) == 1).type()',
              '(!((#) != true) && ((#) < 1 || (#) >= null)).a', '(((#) <= 1) is unknown).b', '(exists(#)).c', '(!(exists(#))).d',
              '((#) starts with "abc" && (#) starts with $v).e', '((#) like_regex "^a\\.$" flag "iq").f'])),
            path(p) AS (SELECT (mode || replace(x.f, '#', replace(y.f, '#', leaf)))::jsonpath FROM form AS x, form AS y,
              (VALUES ('', '$.a'), ('strict ', '-1.50'), ('', '"ab"'), ('', '$"x y"'), ('', 'false')) AS leaves(mode, leaf))
            INSERT INTO ev_paths(p, ps) SELECT p, ARRAY[p] FROM path"#
        ),
    )?;
    a.run(1, "CREATE CAST (jsonpath AS bytea) WITHOUT FUNCTION")?;
    let same = a.same(
        "SELECT count(*), md5(string_agg(p::bytea || ps[1]::bytea, '' ORDER BY id)) FROM ev_paths",
    );
    a.run(1, "DROP CAST (jsonpath AS bytea); DROP TABLE ev_paths")?;
    same.map(drop)
}

fn rows_with_one_text_are_told_apart(a: &Arena) -> Result<()> {
    let twins = [
        ("'a & (b & c)'::tsquery", "'a & b & c'", "v = 'a & b & c'"),
        (r#"ARRAY['<?xml version="1.0"?><a/>'::xml]"#, "'{<a/>}'", "v[1]::text = '<a/>'"),
        (
            "'($ * $).abs() + 1'::jsonpath",
            "'$ * $.abs() + 1'",
            "jsonb_path_query_first('-1', v) = '0'",
        ),
    ];
    for (first, second, is_second) in twins {
        a.run(1, &format!("CREATE TABLE ev_twins(v) AS VALUES ({first}), ({second})"))?;
        a.run(1, &format!("DELETE FROM ev_twins WHERE {is_second}"))?;
        a.expect(&format!("SELECT {is_second} FROM ev_twins"), "f")?;
        a.run(1, "DROP TABLE ev_twins")?;
    }
    Ok(())
}

/// Errors of input functions quote the whole value, of which the client may have given only a part.
fn no_refusal_shows_a_hidden_value(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "ev_caller")?;
    // A query for an empty word.
    a.run(
        1,
        r"CREATE TABLE ev_hidden(q tsquery); CREATE CAST (bytea AS tsquery) WITHOUT FUNCTION;
          CREATE FUNCTION ev_refines(bytea) RETURNS void SECURITY DEFINER LANGUAGE sql AS
            $$ INSERT INTO public.ev_hidden VALUES ('secret' && $1::tsquery) $$",
    )?;
    let refused =
        session.refused(r"SELECT public.ev_refines('\x0100000001000000000000000000000000')");
    a.run(1, "DROP CAST (bytea AS tsquery)")?;
    let refused = refused?;
    ensure!(refused.state == "42601" && !refused.to_string().contains("secret"), "{refused}");
    Ok(())
}

fn set_logged_gathers_them_whole(a: &Arena) -> Result<()> {
    a.run(1, "CREATE UNLOGGED TABLE ev_gathered(t tsquery, p jsonpath, x xml)")?;
    a.run(2, r"INSERT INTO ev_gathered VALUES ('a & (b & c)', '($ * $).abs() + 1', E'\n<a/>')")?;
    a.run(1, "ALTER TABLE ev_gathered SET LOGGED")?;
    a.expect("SELECT t = 'a & (b & c)', jsonb_path_query_first('-1', p), length(x::text) FROM ev_gathered", "t,2,5")
}

/// Each of these numbers is stored in a few bytes, and written with all its digits.
fn no_text_grows_without_end(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE ev_long(p jsonpath)")?;
    let insert =
        "INSERT INTO ev_long VALUES (('$[' || repeat('1e131067,', 16384) || '1]')::jsonpath)";
    let refused = a.on(1)?.refused(insert)?;
    ensure!(refused.to_string().contains("text of a jsonpath is longer"), "{refused}");
    a.run(1, "INSERT INTO ev_long VALUES ('$')").map(drop)
}

/// Late minor releases store this value, and refuse to write it.
fn no_output_function_breaks_the_streams(a: &Arena) -> Result<()> {
    let (session, value) = (a.on(1)?, "ARRAY[]::oidvector");
    if a.cluster.kind != Kind::Multimaster || session.run(&format!("SELECT {value}")).is_ok() {
        return Ok(());
    }
    session.run("CREATE TABLE ev_unwritten(id int PRIMARY KEY, v oidvector)")?;
    // So many are sent before their commit.
    for rows in [1, 50_000] {
        let refused = session.refused(&format!(
            "INSERT INTO ev_unwritten SELECT generate_series(1, {rows}), {value}"
        ))?;
        ensure!(refused.to_string().contains("not a valid oidvector"), "{refused}");
    }
    session.run("INSERT INTO ev_unwritten VALUES (1, '1 2')")?;
    a.expect("SELECT v FROM ev_unwritten", "1 2")
}
