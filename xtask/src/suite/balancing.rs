//! Clients are led to nodes that take them, and leave a node before it is stopped.

use super::arena::Arena;
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use super::mtmctl::mtmctl;
use crate::artefacts::stage_mtmctl;
use crate::cluster::Kind;
use crate::host::{as_server, give_to_server, repository};
use crate::server::{DATABASE, Server, free_ports};
use crate::session::{Session, SqlError};
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

checks!("balancing":
    asked_over_http,
    strangers_learn_nothing,
    behind_haproxy,
    behind_pgbouncer,
);

const WITHIN: Duration = Duration::from_secs(20);

/// A program that runs beside the nodes; it ends with this.
pub(super) struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) fn run(command: &mut Command) -> Result<Running> {
    Ok(Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
}

pub(super) fn tool(a: &Arena) -> Result<PathBuf> {
    stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))
}

/// `mtmctl serve` beside a node.
pub(super) fn serve(tool: &Path, node: &Server, port: u16) -> Result<Running> {
    let listen = format!("127.0.0.1:{port}");
    run(as_server(tool)?.args(["serve", &node.conninfo(), "--listen", &listen]))
}

/// The status and text that it answers with.
pub(super) fn get(port: u16, path: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(WITHIN))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let status = text.split(' ').nth(1).and_then(|word| word.parse().ok());
    Ok((status.with_context(|| format!("no answer: {text}"))?, text))
}

pub(super) fn becomes(port: u16, path: &str, wanted: u16) -> Result<()> {
    until(&format!("{path} is {wanted}"), WITHIN, || {
        Ok(get(port, path).is_ok_and(|(status, _)| status == wanted).then_some(()))
    })
}

fn asked_over_http(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (tool, three) = (tool(a)?, a.cluster.node(3)?);
    let one = a.cluster.node(1)?.conninfo();
    let port = free_ports(three.port + 40, 1, false)?;
    // Whoever makes a range, its constructors belong to a superuser.
    a.run(1, "CREATE SCHEMA mtm_move; CREATE TYPE mtm_move.refuse AS RANGE (subtype = int)")?;
    let _serves = serve(&tool, three, port)?;
    let is_online = becomes(port, "/online", 200);
    a.run(1, "DROP SCHEMA mtm_move CASCADE")?;
    is_online?;
    a.run(3, "CREATE TABLE b_counted(id int)")?;
    for (path, parts) in [
        ("/health", &["\"level\":\"ok\"", "3 of 3 nodes are online"][..]),
        ("/metrics", &["mtm_up 1", "mtm_online 1", "mtm_connected{node=\"1\"} 1"]),
        (
            "/metrics",
            &["mtm_transactions_total{outcome=\"committed\"} ", "phase=\"agree\",le=\"0.001\""],
        ),
        (
            "/",
            &[
                "<h1 class=\"ok\">3 of 3 nodes are online</h1>",
                "Node 2",
                "All nodes hear each other.",
            ],
        ),
    ] {
        until(&format!("{path} has {parts:?}"), WITHIN, || {
            let (status, text) = get(port, path)?;
            Ok((status == 200 && parts.iter().all(|part| text.contains(part))).then_some(()))
        })?;
    }
    ensure!(get(port, "/else")?.0 == 404, "anything is answered");

    // One that stands still is no place for clients.
    three.freeze();
    let noticed = becomes(port, "/online", 503).and_then(|()| becomes(port, "/health", 503));
    three.thaw();
    noticed?;
    all_online(a)?;
    becomes(port, "/online", 200)?;

    let client = a.on(3)?;
    let (gone, said) = mtmctl(&tool, &["drain", "3", &one, "--notice", "0", "--timeout", "1"])?;
    ensure!(
        gone != Some(0) && said.contains("1 client(s) are still connected to node 3"),
        "{said}"
    );
    client.run("INSERT INTO b_counted VALUES (1)")?;
    drop(client);
    let from = std::fs::metadata(&three.log)?.len();
    let (gone, said) = mtmctl(&tool, &["drain", "3", &one, "--notice", "0"])?;
    ensure!(gone == Some(0), "{said}");
    let log = std::fs::read(&three.log)?.split_off(usize::try_from(from)?);
    ensure!(
        !String::from_utf8_lossy(&log).contains("sends clients elsewhere"),
        "it was open again"
    );
    becomes(port, "/online", 503)?;
    becomes(port, "/online?draining=404", 404)?;
    let refused = three.connect_as(DATABASE, "client").err().context("a drained node serves")?;
    ensure!(refused.state == "57P03" && refused.message.contains("drained"), "{refused}");
    a.run(1, "INSERT INTO b_counted VALUES (2)")?;
    let (back, said) = mtmctl(&tool, &["resume", "3", &one])?;
    ensure!(back == Some(0), "{said}");
    becomes(port, "/online", 200)?;
    a.expect("SELECT count(*) FROM b_counted", "2")
}

/// Who asks over HTTP does not hear how the node is reached, and who looks at the machine's processes sees no
/// password. The log says why the node cannot be asked.
fn strangers_learn_nothing(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (tool, node) = (tool(a)?, a.cluster.node(1)?);
    let port = free_ports(a.cluster.node(3)?.port + 40, 1, false)?;
    let conninfo = node.conninfo().replace(&format!("user={DATABASE}"), "user=nobody_here");
    let mut serve = as_server(&tool)?;
    serve.args(["serve", &format!("{conninfo} password=not_shown")]);
    serve.args(["--listen", &format!("127.0.0.1:{port}")]);
    let mut child = serve.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let (pid, log) = (child.id(), child.stderr.take().context("no log")?);
    let running = Running(child);
    for (path, wanted) in [("/online", 503), ("/health", 503), ("/", 200), ("/metrics", 200)] {
        until(&format!("{path} says that the node cannot be asked"), WITHIN, || {
            let Ok((status, text)) = get(port, path) else { return Ok(None) };
            ensure!(status == wanted, "{path}: {text}");
            for secret in ["nobody_here", "127.0.0.1", &node.port.to_string(), "not_shown"] {
                ensure!(!text.contains(secret), "{path} tells strangers {secret}: {text}");
            }
            Ok((text.contains("cannot be asked") || path == "/metrics").then_some(()))
        })?;
    }
    let shown = std::fs::read(format!("/proc/{pid}/cmdline"))?;
    let shown = String::from_utf8_lossy(&shown).replace('\0', " ");
    ensure!(shown.contains("user=nobody_here") && !shown.contains("not_shown"), "{shown}");
    drop(running);
    let said = std::io::read_to_string(log)?;
    ensure!(said.contains("nobody_here") && said.lines().count() < 10, "{said}");
    Ok(())
}

/// A configuration that the manual has, by the language that it names.
pub(super) fn in_manual(language: &str) -> Result<String> {
    let manual = std::fs::read_to_string(repository().join("docs/operations.md"))?;
    let text = manual.split_once(&format!("```{language}\n"));
    let text = text.and_then(|(_, rest)| rest.split_once("```"));
    Ok(text.with_context(|| format!("docs/operations.md has no {language}"))?.0.to_owned())
}

/// The configuration of the manual, with the places of these nodes.
fn configuration(a: &Arena, port: u16, ports: u16) -> Result<String> {
    let mut text = in_manual("haproxy")?;
    text = text.replace("*:6432", &format!("127.0.0.1:{port}"));
    for node in &a.cluster.nodes {
        let (id, at) = (node.id, ports + u16::try_from(node.id)?);
        let place = format!("127.0.0.1:{} check port {at}", node.port);
        text = text.replace(&format!("node{id}:5432 check port 8008"), &place);
    }
    Ok(text)
}

/// HAProxy at `port` before all nodes, and what it asks at the ports after `ports`.
fn haproxy(a: &Arena, tool: &Path, port: u16, ports: u16) -> Result<Vec<Running>> {
    let file = a.cluster.dir.join("haproxy.cfg");
    std::fs::write(&file, configuration(a, port, ports)?)?;
    let mut all = Vec::new();
    for node in &a.cluster.nodes {
        let port = ports + u16::try_from(node.id)?;
        all.push(serve(tool, node, port)?);
        // HAProxy leads clients to a node before it has asked, and ends their sessions at the first no.
        becomes(port, "/online", 200)?;
    }
    all.push(run(Command::new("/usr/sbin/haproxy").arg("-db").arg("-f").arg(&file))?);
    Ok(all)
}

/// While clients come and go, a node is drained: nobody notices. One is killed: they go on.
fn behind_haproxy(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    crate::packages::ensure_for_balancing()?;
    let (tool, one) = (tool(a)?, a.cluster.node(1)?.conninfo());
    let ports = free_ports(a.cluster.node(3)?.port + 60, 5, false)?;
    let port = ports + 4;
    let _balancer = haproxy(a, &tool, port, ports)?;
    a.run(1, "CREATE TABLE b_clients(id serial PRIMARY KEY, node int)")?;
    let conninfo = Server::new(0, &a.cluster.dir, port).conninfo();
    let insert = "INSERT INTO b_clients(node) SELECT my_node_id FROM mtm.status()";
    let once = || -> Result<(), SqlError> { Session::open(&conninfo)?.run(insert).map(drop) };
    until("HAProxy leads to a node", WITHIN, || Ok(once().is_ok().then_some(())))?;
    let served = |id: usize| {
        let query = format!("SELECT count(*) FROM b_clients WHERE node = {id}");
        Ok::<usize, anyhow::Error>(a.ask(1, &query)?.parse()?)
    };
    until("all nodes get clients", WITHIN, || {
        once()?;
        Ok((served(1)? > 0 && served(2)? > 0 && served(3)? > 0).then_some(()))
    })?;
    let (stop, done) = (StopFlag::default(), AtomicUsize::new(0));
    std::thread::scope(|scope| -> Result<()> {
        let client = scope.spawn(|| -> Result<(), SqlError> {
            while !stop.is_set() {
                once()?;
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        let (drained, went_on) = stop.set_after(|| {
            let drained = mtmctl(&tool, &["drain", "3", &one, "--notice", "5"]);
            let goal = done.load(Ordering::Relaxed) + 50;
            let went_on = until("clients go on", GO_ON_WITHIN, || {
                Ok((done.load(Ordering::Relaxed) > goal || client.is_finished()).then_some(()))
            });
            (drained, went_on)
        });
        let client = client.join().expect("no panic in a client");
        let (gone, said) = drained?;
        ensure!(gone == Some(0), "{said}");
        went_on?;
        client.context("a client noticed that a node was drained")
    })?;
    let (back, said) = mtmctl(&tool, &["resume", "3", &one])?;
    ensure!(back == Some(0), "{said}");
    let two = a.cluster.node(2)?;
    two.kill()?;
    let mut row = 0;
    let went_on = until("clients go on without node 2", GO_ON_WITHIN, || {
        row = if once().is_ok() { row + 1 } else { 0 };
        Ok((row == 20).then_some(()))
    });
    two.start()?;
    went_on?;
    all_online(a)
}

/// PgBouncer as the manual has it. Connections live for a shorter time, for the impatient.
fn pgbouncer(a: &Arena, port: u16, balancer: u16) -> Result<Running> {
    let home = a.cluster.dir.join("pgbouncer");
    std::fs::create_dir_all(&home)?;
    give_to_server(&home)?;
    let users = home.join("userlist.txt");
    std::fs::write(&users, format!("\"{DATABASE}\" \"secret\"\n"))?;
    let mut text = in_manual("ini")?;
    for (of_manual, here) in [
        ("mydb", DATABASE),
        ("6432", &balancer.to_string()),
        ("6433", &port.to_string()),
        ("/etc/pgbouncer/userlist.txt", &users.display().to_string()),
        ("server_lifetime = 20", "server_lifetime = 3"),
    ] {
        ensure!(text.contains(of_manual), "the manual's pgbouncer.ini lacks {of_manual:?}");
        text = text.replace(of_manual, here);
    }
    let file = home.join("pgbouncer.ini");
    let place = format!("listen_addr = 127.0.0.1\nunix_socket_dir = {}\n", home.display());
    std::fs::write(&file, text + &place)?;
    run(as_server("/usr/sbin/pgbouncer")?.arg(&file))
}

/// Clients stay connected to a pool while a node is drained, and notice nothing. The node gets its share
/// again. Another one is killed: they go on.
fn behind_pgbouncer(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    crate::packages::ensure_for_balancing()?;
    let (tool, one) = (tool(a)?, a.cluster.node(1)?.conninfo());
    let ports = free_ports(a.cluster.node(3)?.port + 60, 6, false)?;
    let port = ports + 5;
    let _balancer = haproxy(a, &tool, ports + 4, ports)?;
    let _pool = pgbouncer(a, port, ports + 4)?;
    a.run(1, "CREATE TABLE b_pooled(id serial PRIMARY KEY, node int)")?;
    let conninfo = Server::new(0, &a.cluster.dir, port).conninfo() + " password=secret";
    let open = || Session::open(&conninfo);
    until("PgBouncer leads to a node", WITHIN, || Ok(open()?.one("SELECT 1").ok()))?;
    let insert = "INSERT INTO b_pooled(node) SELECT my_node_id FROM mtm.status()";
    let stop = StopFlag::default();
    let lasts = || -> Result<(), SqlError> {
        let client = open()?;
        while !stop.is_set() {
            client.run(insert)?;
        }
        Ok(())
    };
    let gets_share = |id: usize| {
        let count = format!("SELECT count(*) FROM b_pooled WHERE node = {id}");
        let before = a.ask(1, &count)?;
        until(&format!("node {id} gets clients"), WITHIN, || {
            Ok((a.ask(1, &count)? != before).then_some(()))
        })
    };
    std::thread::scope(|scope| -> Result<()> {
        let clients: Vec<_> = (0..4).map(|_| scope.spawn(lasts)).collect();
        let steps = || -> Result<()> {
            (1..=3).try_for_each(gets_share)?;
            let (gone, said) = mtmctl(&tool, &["drain", "3", &one, "--notice", "5"])?;
            ensure!(gone == Some(0), "{said}");
            gets_share(1)?;
            let (back, said) = mtmctl(&tool, &["resume", "3", &one])?;
            ensure!(back == Some(0), "{said}");
            gets_share(3)
        };
        let done = stop.set_after(steps);
        for client in clients {
            let client = client.join().expect("no panic in a client");
            client.context("a client noticed that a node was drained")?;
        }
        done
    })?;
    let two = a.cluster.node(2)?;
    two.kill()?;
    let mut row = 0;
    let went_on = until("clients go on without node 2", GO_ON_WITHIN, || {
        row = if open().is_ok_and(|client| client.run(insert).is_ok()) { row + 1 } else { 0 };
        Ok((row == 20).then_some(()))
    });
    two.start()?;
    went_on?;
    all_online(a)
}
