//! The server's settings: those that a node needs, and those that the container was given as arguments.
//!
//! They are in a file beside the data directory, which is written at each start, because `mtmctl join` starts the
//! server, too. `ALTER SYSTEM` goes before them.

use super::place::{Place, SOCKETS};
use anyhow::{Context, Result, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// There is room for so many nodes, or two more than the cluster begins with.
const ROOM: usize = 8;

/// The library that makes a server a node.
pub(crate) const OURS: &str = "multimaster";
/// Older minor versions allow every plugin, and do not start with this setting.
const PLUGINS: &str = "output_plugin_libraries";

/// The program and its arguments, if these words are no settings: `docker run IMAGE bash`.
pub(crate) fn command(words: &[String]) -> Option<(&String, &[String])> {
    let (program, arguments) = words.split_first()?;
    let only_says = |word: &String| ["--version", "-V", "--help", "-?"].contains(&word.as_str());
    let is_server = program == "postgres" && !arguments.iter().any(only_says);
    (!is_server && !program.starts_with('-')).then_some((program, arguments))
}

/// Writes the file and returns where it is.
pub(crate) fn write(place: &Place, programs: &Path, arguments: &[String]) -> Result<PathBuf> {
    let file = place.beside("conf");
    let text = text(&place.data, place.names.all.len(), knows(programs, PLUGINS)?, arguments)?;
    std::fs::write(&file, text)
        .with_context(|| format!("could not write \"{}\"", file.display()))?;
    Ok(file)
}

/// Whether the server has such a setting.
fn knows(programs: &Path, name: &str) -> Result<bool> {
    let said = Command::new(programs.join("postgres")).arg("--describe-config").output();
    let said = said.context("could not run postgres")?;
    ensure!(said.status.success(), "postgres: {}", String::from_utf8_lossy(&said.stderr).trim());
    let all = String::from_utf8_lossy(&said.stdout);
    Ok(all.lines().any(|line| line.split('\t').next() == Some(name)))
}

fn text(data: &Path, nodes: usize, lists_plugins: bool, arguments: &[String]) -> Result<String> {
    let given = given(arguments)?;
    let connections = given.iter().rev().find(|(name, _)| name == "max_connections");
    let connections: usize = match connections {
        Some((_, value)) => value.parse().context("max_connections is no number")?,
        None => 100,
    };
    let room = ROOM.max(nodes + 2);
    let own = [
        ("listen_addresses", "*".to_owned()),
        ("unix_socket_directories", SOCKETS.to_owned()),
        ("shared_preload_libraries", OURS.to_owned()),
        (PLUGINS, "pgoutput, test_decoding, multimaster".to_owned()),
        ("wal_level", "logical".to_owned()),
        ("wal_sender_timeout", "0".to_owned()),
        ("max_connections", connections.to_string()),
        ("max_prepared_transactions", (room * connections).to_string()),
        ("max_worker_processes", (room * 101).to_string()),
        ("max_wal_senders", (2 * room).to_string()),
        ("max_replication_slots", (4 * room).to_string()),
    ];
    let mut text = String::from("# Written at each start of the container.\n");
    text.push_str(&line("include", &data.join("postgresql.conf").display().to_string()));
    let own = own.iter().filter(|(name, _)| lists_plugins || *name != PLUGINS);
    own.for_each(|(name, value)| text.push_str(&line(name, value)));
    for (name, value) in &given {
        text.push_str(&match name.as_str() {
            // The whole file, as the official image takes it.
            "config_file" => line("include", value),
            // Whoever wants another library does not want to lose this one.
            "shared_preload_libraries" | PLUGINS => line(name, &with_ours(value)),
            name => line(name, value),
        });
    }
    Ok(text)
}

/// A list of libraries, ours first.
fn with_ours(list: &str) -> String {
    let others = list.split(',').map(str::trim).filter(|one| !["", OURS].contains(one));
    std::iter::once(OURS).chain(others).collect::<Vec<_>>().join(", ")
}

fn line(name: &str, value: &str) -> String {
    let value = value.replace('\\', "\\\\").replace('\'', "''");
    let equals = if name == "include" { "" } else { "= " };
    format!("{name} {equals}'{value}'\n")
}

/// `postgres -c name=value --name=value`, as for the official image.
fn given(arguments: &[String]) -> Result<Vec<(String, String)>> {
    let mut words = arguments.iter().map(String::as_str).peekable();
    words.next_if_eq(&"postgres");
    let mut found = Vec::new();
    while let Some(word) = words.next() {
        let setting = match word.strip_prefix("--") {
            Some(setting) => Some(setting),
            None if word == "-c" => words.next(),
            None => word.strip_prefix("-c"),
        };
        let Some((name, value)) = setting.and_then(|setting| setting.split_once('=')) else {
            bail!("\"{word}\": give the server its settings as -c name=value or --name=value");
        };
        let name = name.trim().replace('-', "_");
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
        ensure!(!name.is_empty() && name.chars().all(is_name), "\"{name}\" is no setting");
        ensure!(!value.contains('\n'), "the value of {name} has more than one line");
        ensure!(
            !["port", "data_directory", "unix_socket_directories"].contains(&name.as_str()),
            "{name} cannot be changed in a container"
        );
        found.push((name, value.to_owned()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(words: &str) -> Result<String> {
        let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
        text(Path::new("/d"), 3, true, &words)
    }

    #[test]
    fn plugins_are_listed_for_servers_that_have_such_a_list() {
        for lists in [true, false] {
            assert_eq!(text(Path::new("/d"), 3, lists, &[]).unwrap().contains(PLUGINS), lists);
        }
    }

    #[test]
    fn arguments_are_settings() {
        let text = written("postgres -c max_connections=50 --work-mem=1MB -cport2.x='a'").unwrap();
        assert!(text.contains("\ninclude '/d/postgresql.conf'\n"), "{text}");
        assert!(text.contains("\nmax_prepared_transactions = '400'\n"), "{text}");
        assert!(text.ends_with("work_mem = '1MB'\nport2.x = '''a'''\n"), "{text}");
        let text = written("--shared-preload-libraries=pg_stat_statements,multimaster").unwrap();
        let libraries = "\nshared_preload_libraries = 'multimaster, pg_stat_statements'\n";
        assert!(text.ends_with(libraries), "{text}");
        let text = written("-c config_file=/etc/my.conf").unwrap();
        assert!(text.ends_with("\ninclude '/etc/my.conf'\n"), "{text}");
    }

    #[test]
    fn other_commands_are_run_as_they_are() {
        let is = |words: &str| {
            command(&words.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).is_some()
        };
        assert!(["bash", "psql -c x", "postgres --version"].into_iter().all(is));
        assert!(!["", "postgres", "postgres -c a=b", "-c a=b", "--a=b"].into_iter().any(is));
    }

    #[test]
    fn other_arguments_are_refused() {
        for words in ["-N 5", "-c", "bash", "--a", "-c port=1", "--=1", "-c max_connections=x"] {
            assert!(written(words).is_err(), "{words}");
        }
    }
}
