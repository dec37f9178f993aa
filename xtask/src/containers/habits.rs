//! What people do with the official `postgres` image works with this one.

use super::node::{Node, once};
use super::{ONLINE_WITHIN, has_not_recovered, image, says, stop};
use crate::server::succeed;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const TOLD: [&str; 6] = [
    "MTM_NODES=node1",
    "POSTGRES_USER=Anna",
    "POSTGRES_PASSWORD_FILE=/tmp/password",
    "POSTGRES_DB=my shop",
    "POSTGRES_INITDB_ARGS=--data-checksums --locale='en_US.utf8'",
    "PGDATA=/var/lib/postgresql/own/data",
];
const SCRIPTS: [(&str, &str); 6] = [
    ("1.sql", "CREATE TABLE ran(id serial PRIMARY KEY, what text)"),
    (
        "2.sh",
        r#"psql -U "$POSTGRES_USER" -d "$POSTGRES_DB" -c "INSERT INTO ran(what) VALUES ('sh')""#,
    ),
    ("3.sql", "INSERT INTO ran(what) VALUES ('gz')"),
    ("4.sql", "INSERT INTO ran(what) VALUES ('xz')"),
    ("5.sql", "INSERT INTO ran(what) VALUES ('zst')"),
    ("6.txt", "no script"),
];
const PACKS: &str = "gzip 3.sql && xz 4.sql && zstd -q --rm 5.sql";
const SEEN: &str = "SELECT concat_ws(' ', string_agg(what, ' ' ORDER BY id), current_setting('work_mem'), \
     current_setting('data_checksums'), 'a' < 'B', current_setting('data_directory')) FROM ran";

pub(super) fn check(nodes: &[Node]) -> Result<()> {
    let version = once(&image(), &["postgres", "--version"])?;
    ensure!(version.contains("(PostgreSQL)"), "{version}");
    let account = once(&image(), &["sh", "-c", "id -un; find /etc -name '*snakeoil*' 2>&-; true"])?;
    ensure!(account.trim() == "postgres", "no root and no key, but: {account}");

    let node = &nodes[0];
    fs::write(node.directory("tmp")?.join("password"), "a b\n")?;
    let scripts = node.directory("scripts")?;
    SCRIPTS.iter().try_for_each(|(name, text)| fs::write(scripts.join(name), text))?;
    let mut packs = Command::new("sh");
    packs.args(["-c", PACKS]).current_dir(&scripts);
    succeed(packs, PACKS)?;
    starts(node, "7MB")?;
    let enters = |password: &str| {
        let way = format!("host=node1 user=Anna dbname='my shop' password='{password}'");
        node.inside(&["psql", &way, "-c", "SELECT 1"])
    };
    enters("a b")?;
    ensure!(enters("wrong").is_err(), "a wrong password lets somebody in");

    // Scripts run once, and arguments count at each start. Kubernetes opens a volume for its group.
    stop(node)?;
    fs::set_permissions(
        node.directory("volume")?.join("own/data"),
        PermissionsExt::from_mode(0o2770),
    )?;
    starts(node, "9MB")?;
    has_not_recovered(node)
}

fn starts(node: &Node, memory: &str) -> Result<()> {
    node.start_with(&image(), &TOLD, &["postgres", "-c", &format!("work_mem={memory}")])?;
    says(node, "Answering on")?;
    until("/online says 200", ONLINE_WITHIN, || node.inside(&["bash", "-c", health()]).map(Some))?;
    let seen =
        Session::open(&format!("host={} user=Anna dbname='my shop'", node.host()))?.one(SEEN)?;
    let wanted = format!("sh gz xz zst {memory} on t /var/lib/postgresql/own/data");
    ensure!(seen == wanted, "\"{seen}\" instead of \"{wanted}\"");
    Ok(())
}

/// How compose.yaml asks a node.
fn health() -> &'static str {
    let mut lines = include_str!("../../../mtm-ext/containers/compose.yaml").lines();
    let line = lines.find(|line| line.contains("GET /online")).expect("it has a health check");
    line.trim_start_matches([' ', '-'])
}
