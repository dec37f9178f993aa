//! `mtmctl serve`: what load balancers, monitoring and browsers ask of a node, over HTTP.
//!
//! One session looks at the node all the time, and requests are answered from what it saw last. A node
//! that does not answer it is not one for clients, however it stands still.

mod http;
mod metrics;

use crate::node::{Line, Place, health};
use crate::page;
use crate::seen::Seen;
use crate::sql::{Node, Session};
use anyhow::{Context, Result};
use http::Answer;
use hyper::Method;
use mtm_node::protocol::WATCHER_MARK;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How often the node is looked at, and how often at all nodes.
const LOOK: Duration = Duration::from_secs(1);
const LOOK_AROUND: Duration = Duration::from_secs(5);
/// What strangers hear when the node cannot be asked. Why not names hosts and roles.
const NOT_ASKED: &str = "the node cannot be asked; the log of mtmctl serve says why";
/// Whether `mtmctl move` has closed the cluster. The owner of the database could make a function of that name.
const MOVED: &str = "SELECT EXISTS (SELECT FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace \
     JOIN pg_roles AS r ON r.oid = p.proowner WHERE n.nspname = 'mtm_move' AND p.proname = 'refuse' AND r.rolsuper \
     AND p.prorettype = 'trigger'::regtype)";

/// Options of `mtmctl serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    place: Place,
    /// Where to listen
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8008")]
    listen: String,
}

/// Answers until it is stopped.
pub(crate) fn run(options: &Options) -> Result<()> {
    let node = options.place.server()?;
    let listens = TcpListener::bind(&options.listen);
    let listens = listens.with_context(|| format!("could not listen on {}", options.listen))?;
    println!("Answering on http://{}/", listens.local_addr()?);
    let seen = Arc::new(Mutex::new(Seen::default()));
    // A node that another one waits for must not look as if it stood still itself.
    let (around, others) = (node.clone(), Arc::clone(&seen));
    std::thread::spawn(move || {
        again_and_again(&around, LOOK_AROUND, &others, look_around, |seen| {
            seen.lose_health(NOT_ASKED)
        })
    });
    let own = Arc::clone(&seen);
    std::thread::spawn(move || {
        again_and_again(&node, LOOK, &own, look, |seen| {
            (seen.accepts, seen.state) = (false, NOT_ASKED.to_owned());
        })
    });
    match http::serve(listens, move |method, path| answer(method, path, &mut lock(&seen)))? {}
}

/// Looks through one session as long as that works. Why it does not, the log says once.
fn again_and_again(
    node: &Node,
    every: Duration,
    seen: &Mutex<Seen>,
    look: fn(&Node, &mut Session, &Mutex<Seen>) -> Result<()>,
    missed: fn(&mut Seen),
) -> ! {
    let (mut open, mut said) = (None, String::new());
    loop {
        let began = Instant::now();
        let opens = || node.found().and_then(|node| node.session().map(|session| (node, session)));
        let session = open.take().map_or_else(opens, Ok);
        let looked = session.and_then(|(node, mut session)| {
            look(&node, &mut session, seen).map(|()| (node, session))
        });
        match looked {
            Ok(session) => {
                // After an update of the extension there is more to be seen.
                open = Some(session).filter(|(node, _)| !node.is_old());
                said.clear();
            }
            Err(error) => {
                missed(&mut lock(seen));
                let why = format!("{error:#}");
                if said != why {
                    eprintln!("mtmctl: could not ask the node: {why}");
                    said = why;
                }
            }
        }
        std::thread::sleep(every.saturating_sub(began.elapsed()));
    }
}

/// So that a server which waits for its last client does not wait for this one.
fn ask(session: &mut Session, sql: &str) -> Result<Vec<Vec<String>>> {
    session.ask(&format!("{WATCHER_MARK}{sql}"))
}

fn look_around(node: &Node, session: &mut Session, seen: &Mutex<Seen>) -> Result<()> {
    let health = ask(session, health(node))?;
    let mut seen = lock(seen);
    seen.health_at = Some(Instant::now());
    seen.health = health.into_iter().map(Line::of).map(for_everybody).collect();
    Ok(())
}

/// Problems that end with what a server has said, or the way to it: that can name hosts and roles. And
/// those that end with what a client has called something.
const WITH_REASONS: [&str; 5] = [
    "the referee is of no help",
    "prepared transactions are older than five minutes",
    "it runs, but cannot be asked",
    "it does not say how it is",
    "tables cannot be compared just now",
];

/// What people without an account may read.
fn for_everybody(mut line: Line) -> Line {
    if let Some(start) = WITH_REASONS.iter().find(|start| line.problem.starts_with(**start)) {
        line.problem.truncate(start.len());
    }
    // Objects are named after roles, their memberships and their settings, too.
    if line.advice.starts_with("SELECT * FROM mtm.compare_definitions()") {
        "a definition is not the same on all nodes".clone_into(&mut line.problem);
        "SELECT * FROM mtm.compare_definitions() shows it to a superuser."
            .clone_into(&mut line.advice);
    }
    line.problem = without_names(&line.problem).to_owned();
    line
}

/// The reason of a status, without what clients have called their prepared transactions, and what the referee has said.
fn without_names(reason: &str) -> &str {
    const BEFORE: &str = "a prepared transaction may be in the way";
    let reason = reason.split_once("; the referee: ").map_or(reason, |(ours, _)| ours);
    reason.find(BEFORE).map_or(reason, |at| &reason[..at + BEFORE.len()])
}

fn lock(seen: &Mutex<Seen>) -> std::sync::MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

fn look(node: &Node, session: &mut Session, seen: &Mutex<Seen>) -> Result<()> {
    let rows = ask(
        session,
        match node.is_old() {
            true => "SELECT status = 'online', status, reason, my_node_id FROM mtm.status()",
            false => "SELECT mtm.accepts_clients(), status, reason, my_node_id FROM mtm.status()",
        },
    )?;
    let row = rows.into_iter().next().unwrap_or_default();
    let field = |i: usize| row.get(i).map_or("", String::as_str);
    let moved = field(0) == "t" && ask(session, MOVED)? == [["t"]];
    let accepts = field(0) == "t" && !moved;
    let state = match moved {
        true => "the database has moved to another place".to_owned(),
        false => format!("{} {}", field(1), without_names(field(2))).trim().to_owned(),
    };
    let metrics = match node.is_old() {
        true => Vec::new(),
        false => ask(session, "SELECT name, labels, value FROM mtm.metrics()")?,
    };
    let mut seen = lock(seen);
    (seen.at, seen.accepts, seen.state) = (Some(Instant::now()), accepts, state);
    seen.id = field(3).to_owned();
    seen.metrics = metrics;
    seen.remember(Instant::now());
    Ok(())
}

fn answer(method: &Method, path: &str, seen: &mut Seen) -> Answer {
    seen.expire_health();
    let (status, kind, text) = match path {
        _ if !matches!(*method, Method::GET | Method::HEAD) => {
            (405, "text/plain", "only GET and HEAD are answered\n".to_owned())
        }
        "/online" | "/online?draining=404" => {
            // For HAProxy, which lets those go on who are there already.
            let draining = if path == "/online" { 503 } else { 404 };
            let (status, state) = seen.online(draining);
            (status, "text/plain", state + "\n")
        }
        "/health" => {
            let status = if seen.is_critical() { 503 } else { 200 };
            (status, "application/json", json(&seen.health))
        }
        "/metrics" => (200, "text/plain; version=0.0.4", metrics::text(seen)),
        "/" => (200, "text/html; charset=utf-8", page::html(seen)),
        _ => (404, "text/plain", "see /online, /health, /metrics and /\n".to_owned()),
    };
    Answer { status, kind, text }
}

fn json(lines: &[Line]) -> String {
    let object = |line: &Line| {
        let node = if line.node.parse::<u8>().is_err() { "null" } else { &line.node };
        let [level, problem, advice] =
            [&line.level, &line.problem, &line.advice].map(|text| quoted(text));
        format!("{{\"node\":{node},\"level\":{level},\"problem\":{problem},\"advice\":{advice}}}")
    };
    format!("[{}]\n", lines.iter().map(object).collect::<Vec<_>>().join(",\n "))
}

fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c < ' ' => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out + "\""
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seen::{FRESH, HEALTH_FRESH, REMEMBERED};

    fn seen(accepts: bool) -> Seen {
        let health = ["", "ok", "3 of 3 \"nodes\"", ""].map(str::to_owned).to_vec();
        let health = vec![Line::of(health)];
        let metrics = vec![["a", "node=\"2\"", "1"], ["b", "", "2.5"]];
        let metrics = metrics.into_iter().map(|row| row.map(str::to_owned).to_vec()).collect();
        let state = "online".to_owned();
        Seen { at: Some(Instant::now()), accepts, state, health, metrics, ..Seen::default() }
    }

    #[test]
    fn reasons_are_for_those_with_an_account() {
        let problem = |text: &str| {
            for_everybody(Line { problem: text.to_owned(), ..Line::default() }).problem
        };
        let said = "it does not say how it is: connection to server at \"10.0.0.3\" failed";
        assert_eq!(problem(said), "it does not say how it is");
        let hint = "recovery: remove the cause; a prepared transaction may be in the way";
        assert_eq!(problem(&format!("{hint}: 'order of ann' in database \"shop\"")), hint);
        assert_eq!(problem("no majority; the referee: role \"ann\" is refused"), "no majority");
        assert_eq!(problem("it is being drained"), "it is being drained");
    }

    #[test]
    fn roles_are_not_named() {
        let problem = "role ann is not the same on all nodes".to_owned();
        let advice = "SELECT * FROM mtm.compare_definitions() WHERE object = 'role ann'".to_owned();
        let said = json(&[for_everybody(Line { problem, advice, ..Line::default() })]);
        assert!(said.contains("not the same") && !said.contains("ann"), "{said}");
    }

    #[test]
    fn clients_come_only_where_they_are_served() {
        assert_eq!(seen(true).online(503), (200, "online".to_owned()));
        assert_eq!(seen(false).online(503).0, 503);
        assert_eq!(Seen::default().online(503).0, 503);
        let old = Instant::now().checked_sub(2 * FRESH);
        assert_eq!(Seen { at: old, ..seen(true) }.online(503).0, 503);
    }

    #[test]
    fn only_the_last_minutes_are_remembered() {
        let counted = |commits: u64| {
            let sum = ["mtm_commit_wait_seconds_sum", "mtm_commit_wait_seconds_count"];
            let phases = ["phase=\"agree\"", "phase=\"acknowledge\""];
            let waits = sum.into_iter().flat_map(|name| phases.map(|phase| [name, phase]));
            let committed = ["mtm_transactions_total", "outcome=\"committed\""];
            let row = |[name, labels]: [&str; 2]| {
                [name.to_owned(), labels.to_owned(), commits.to_string()].to_vec()
            };
            waits.chain([committed]).map(row).collect()
        };
        let (mut seen, began) = (seen(true), Instant::now());
        for (second, commits) in [(0, 0), (1, 10), (2, 10), (3, 5), (4, 25)] {
            seen.metrics = counted(commits);
            seen.remember(began + Duration::from_secs(second));
        }
        let rates: Vec<_> =
            seen.moments.iter().map(|m| (m.commits_per_second, m.wait_ms)).collect();
        // After a restart it begins with the next look.
        assert_eq!(rates, [(10.0, Some(2000.0)), (0.0, None), (20.0, Some(2000.0))]);
        seen.remember(began + REMEMBERED + Duration::from_millis(2500));
        assert_eq!(seen.moments.len(), 2);
    }

    #[test]
    fn programs_can_read_it() {
        let seen = seen(true);
        let said = "[{\"node\":null,\"level\":\"ok\",\"problem\":\"3 of 3 \\\"nodes\\\"\",\"advice\":\"\"}]\n";
        assert_eq!(json(&seen.health), said);
    }

    #[test]
    fn old_health_is_no_good_news() {
        let mut seen = seen(true);
        for (age, status, metric) in
            [(LOOK_AROUND, 200, "mtm_health 0"), (HEALTH_FRESH + LOOK, 503, "mtm_health 2")]
        {
            seen.health_at = Instant::now().checked_sub(age);
            assert_eq!(answer(&Method::GET, "/health", &mut seen).status, status);
            assert!(answer(&Method::GET, "/metrics", &mut seen).text.contains(metric));
        }
    }
}
