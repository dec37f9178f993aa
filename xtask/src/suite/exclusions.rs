//! Values that an exclusion constraint keeps apart: who overlaps another node's waits, and nobody else does. Each check
//! passes on one server, too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::row_waits::{crowd, while_waits};
use super::value_waits::{after, passes};
use anyhow::{Result, ensure};

checks!("exclusions":
    a_booking_waits_for_one_that_it_overlaps,
    ranges_of_all_kinds,
    a_booking_that_is_given_up,
    who_is_waited_for_books_on,
    constraints_of_other_forms,
    checks_come_before_expressions,
    a_crowd_books_each_slot_once,
    many_ranges_leave_the_keys_asked_for,
);

fn bookings(a: &Arena, name: &str) -> Result<()> {
    a.run(
        1,
        &format!(
            "CREATE EXTENSION IF NOT EXISTS btree_gist;
             CREATE TABLE {name}(id serial PRIMARY KEY, room varchar, first int, last int, holds bool DEFAULT true,
                 EXCLUDE USING gist (room WITH =, int4range(first, last) WITH &&) WHERE (holds))"
        ),
    )?;
    Ok(())
}

fn book(table: &str, values: &str) -> String {
    format!("INSERT INTO {table}(room, first, last) VALUES ({values})")
}

/// Each second statement waits for the first one, and ends so.
fn end_with(a: &Arena, expected: &str, pairs: &[(&str, &str)]) -> Result<()> {
    for (first, second) in pairs {
        let got = after(a, first, second)?;
        ensure!(got == expected, "{second} after {first}: {got}");
    }
    Ok(())
}

fn a_booking_waits_for_one_that_it_overlaps(a: &Arena) -> Result<()> {
    bookings(a, "ex_room")?;
    let book = |values| book("ex_room", values);
    let copy = |line| format!("COPY ex_room(room, first, last) FROM PROGRAM 'echo {line}' CSV");
    passes(a, &book("'a', 10, 20"), &book("'a', 20, 30"))?;
    passes(a, &book("'b', 10, 20"), &book("'c', 10, 20"))?;
    passes(a, &book("NULL, 10, 20"), &book("NULL, 10, 20"))?;
    passes(a, &book("'d', 0, 99"), "INSERT INTO ex_room VALUES (0, 'd', 1, 2, false)")?;
    end_with(
        a,
        "23P01",
        &[
            (&book("'a', 40, 50"), &book("'a', 49, 60")),
            (&book("'a', 70, NULL"), "UPDATE ex_room SET last = 71, first = 60 WHERE first = 40"),
            ("UPDATE ex_room SET first = 5 WHERE room = 'b'", &book("'b', NULL, 6")),
            (&book("'c', 30, 40"), "UPDATE ex_room SET last = 35 WHERE room = 'c' AND first = 10"),
            (&copy("e,1,5"), &copy("e,4,9")),
        ],
    )?;
    let ignore = format!("{} ON CONFLICT DO NOTHING RETURNING id", book("'f', 2, 3"));
    end_with(a, "", &[(&book("'f', 1, 5"), &ignore)])
}

/// The first two of each touch, and the last two overlap by as little as they can.
fn ranges_of_all_kinds(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TYPE ex_floats AS RANGE (subtype = float8); CREATE DOMAIN ex_days AS daterange",
    )?;
    for (at, (kind, ranges)) in [
        ("int8range", ["[-9,0)", "[0,9)", "(,-20]", "[-20,-19)"]),
        ("numrange", ["[-1.5,0.1]", "(0.1,2)", "[3,3.25]", "[3.250,NaN]"]),
        ("ex_floats", ["[-2,-1)", "[-1,-0.5)", "(-0.1,-0]", "[0,Infinity]"]),
        (
            "ex_days",
            [
                "(,1999-01-01)",
                "[1999-01-01,1999-02-01)",
                "[2031-01-01,2031-01-02]",
                "[2031-01-02,)",
            ],
        ),
        (
            "tstzrange",
            [
                "[1990-01-01 10:00Z,1990-01-01 11:00Z)",
                "[1990-01-01 12:00+01,1990-01-01 13:00Z)",
                "[2031-01-01 10:00Z,2031-01-01 11:00Z]",
                "[2031-01-01 12:00+01,infinity)",
            ],
        ),
        ("int4multirange", ["{[1,3),[7,9)}", "{[3,7)}", "{[11,12),[20,30)}", "{[15,16),[29,31)}"]),
    ]
    .into_iter()
    .enumerate()
    {
        a.run(1, &format!("CREATE TABLE ex_kind{at}(r {kind}, EXCLUDE USING gist (r WITH &&))"))?;
        let [one, touches, two, overlaps] =
            ranges.map(|range| format!("INSERT INTO ex_kind{at} VALUES ('{range}')"));
        passes(a, &one, &touches)?;
        end_with(a, "23P01", &[(&two, &overlaps)])?;
    }
    passes(a, "INSERT INTO ex_kind0 VALUES ('empty')", "INSERT INTO ex_kind0 VALUES ('empty')")
}

/// Who wants its time waits, and gets it.
fn a_booking_that_is_given_up(a: &Arena) -> Result<()> {
    bookings(a, "ex_left")?;
    a.run(1, "INSERT INTO ex_left(room, first, last) SELECT 'a', g, g + 10 FROM generate_series(0, 60, 10) g")?;
    let book = |values| format!("{} RETURNING 'taken'", book("ex_left", values));
    end_with(
        a,
        "taken",
        &[
            ("DELETE FROM ex_left WHERE first = 0", &book("'a', 1, 2")),
            ("UPDATE ex_left SET holds = false WHERE first = 10", &book("'a', 11, 12")),
            (
                "UPDATE ex_left SET first = 35 WHERE first = 30",
                "UPDATE ex_left SET last = 35 WHERE first = 20 RETURNING 'taken'",
            ),
            (
                "UPDATE ex_left SET holds = false WHERE first = 40",
                "INSERT INTO ex_left(room, first, last) VALUES ('a', 41, 42) ON CONFLICT DO NOTHING RETURNING 'taken'",
            ),
        ],
    )
}

/// Who would do nothing about a conflict has nothing yet that is in his way.
fn who_is_waited_for_books_on(a: &Arena) -> Result<()> {
    bookings(a, "ex_more")?;
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {}", book("ex_more", "'a', 1, 5")))?;
    let ignore = format!("{} ON CONFLICT DO NOTHING RETURNING id", book("ex_more", "'a', 4, 9"));
    let more = format!("{}; COMMIT", book("ex_more", "'a', 6, 7"));
    let got = while_waits(a, 2, &two, &ignore, || Ok(one.run(&more).map(drop)?))??;
    ensure!(got.is_empty(), "it has booked {}", flat(&got));
    Ok(())
}

fn constraints_of_other_forms(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ex_hashed(url text, EXCLUDE USING hash (url WITH =));
         CREATE TABLE ex_later(r int4range, EXCLUDE USING spgist (r WITH &&) DEFERRABLE)",
    )?;
    let (url, range) =
        ("INSERT INTO ex_hashed VALUES ('a')", "INSERT INTO ex_later VALUES ('[1,5)')");
    end_with(a, "23P01", &[(url, url), (range, range)])?;
    end_with(a, "", &[("DELETE FROM ex_hashed", url), ("DELETE FROM ex_later", range)])?;
    if crate::host::major() >= 18 {
        a.run(
            1,
            "CREATE EXTENSION IF NOT EXISTS btree_gist;
             CREATE TABLE ex_key(id int, r int4range, PRIMARY KEY (id, r WITHOUT OVERLAPS))",
        )?;
        let insert = |range| format!("INSERT INTO ex_key VALUES (1, '{range}')");
        end_with(a, "23P01", &[(&insert("[1,5)"), &insert("[4,9)"))])?;
    }
    Ok(())
}

/// Applications tell by the constraint's name what is wrong with a row.
fn checks_come_before_expressions(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ex_sane(first int CHECK (first <> 0), last int CHECK (first < last),
             EXCLUDE USING gist (int4range(first, last) WITH &&));
         CREATE UNIQUE INDEX ON ex_sane ((100 / first)); INSERT INTO ex_sane VALUES (1, 2)",
    )?;
    for wrong in [
        "INSERT INTO ex_sane VALUES (5, 4)",
        "INSERT INTO ex_sane VALUES (0, 1) ON CONFLICT DO NOTHING",
        "UPDATE ex_sane SET first = 3",
    ] {
        let error = a.on(2)?.refused(wrong)?;
        ensure!(error.state == "23514", "{wrong}: {error}");
    }
    Ok(())
}

fn a_crowd_books_each_slot_once(a: &Arena) -> Result<()> {
    bookings(a, "ex_crowd")?;
    crowd(a, |_| {
        "INSERT INTO ex_crowd(room, first, last)
         SELECT 'a', coalesce(max(last), 0), coalesce(max(last), 0) + pg_backend_pid() % 5 + 1 FROM ex_crowd
         ON CONFLICT DO NOTHING"
            .to_owned()
    })?;
    a.expect("SELECT sum(last - first) = max(last) AND count(*) >= 40 FROM ex_crowd", "t")
}

/// Only so many ranges of one room are asked for.
fn many_ranges_leave_the_keys_asked_for(a: &Arena) -> Result<()> {
    bookings(a, "ex_many")?;
    let many = "INSERT INTO ex_many SELECT g, 'a', g, g + 1 FROM generate_series(1, 2000) g";
    end_with(a, "23505", &[(many, "INSERT INTO ex_many VALUES (2000)")])
}
