//! apt with lists and directories of its own, so that the system's are not touched.

use crate::server::{said_by, succeed};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Suites of Debian that have newer versions of `PostgreSQL` than the system's own.
const NEWER: [&str; 2] = ["trixie", "sid"];

/// What apt knows about some places of packages.
#[derive(Debug)]
pub struct Lists(PathBuf);

impl Lists {
    /// Reads the lists of `places`, which are lines of a sources list, into `directory`.
    ///
    /// # Errors
    /// When they cannot be had.
    pub fn read(places: &[String], directory: &Path) -> Result<Self> {
        for part in ["lists/partial", "cache/archives/partial", "parts"] {
            std::fs::create_dir_all(directory.join(part))
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        std::fs::write(directory.join("parts/own.list"), places.join("\n") + "\n")?;
        // What this system has installed does not matter.
        std::fs::write(directory.join("status"), "")?;
        let lists = Self(directory.to_path_buf());
        succeed(lists.command("apt-get", &["update"]), "apt-get update")?;
        Ok(lists)
    }

    /// One of apt's programs with these lists, at work in their directory; everything else (proxies, keys) as
    /// the system has it.
    #[must_use]
    pub fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        for (name, value) in [
            ("Dir::Etc::SourceList", "/dev/null".into()),
            ("Dir::Etc::SourceParts", self.0.join("parts").display().to_string()),
            ("Dir::State::Lists", self.0.join("lists").display().to_string()),
            ("Dir::State::Status", self.0.join("status").display().to_string()),
            ("Dir::Cache", self.0.join("cache").display().to_string()),
            ("APT::Sandbox::User", "root".into()),
        ] {
            command.arg("-o").arg(format!("{name}={value}"));
        }
        command.arg("-qq").args(arguments).env("LC_ALL", "C").current_dir(&self.0);
        command
    }

    /// What `apt-cache` says.
    ///
    /// # Errors
    /// When it fails.
    pub fn ask(&self, arguments: &[&str]) -> Result<String> {
        said_by(self.command("apt-cache", arguments), "apt-cache")
    }
}

/// What the system's apt was told about the age of lists, as lines of its settings. A mirror that is behind has
/// old ones.
///
/// # Errors
/// When apt cannot be asked.
pub fn rules_of_age() -> Result<Vec<String>> {
    let mut command = Command::new("apt-config");
    command.args(["dump", "Acquire::Check-Valid-Until", "Acquire::Check-Date"]);
    Ok(said_by(command, "apt-config")?.lines().map(str::to_owned).collect())
}

/// The places of Debian's newer suites, one after the other, on the mirror that `places` have.
#[must_use]
pub fn newer(places: &[String]) -> Vec<String> {
    let own = places.iter().find(|line| {
        line.split_whitespace().any(|word| word.contains("://") && word.ends_with("/debian"))
    });
    let Some(own) = own else { return Vec::new() };
    let words: Vec<&str> = own.split_whitespace().collect();
    let Some(at) = words.iter().position(|word| word.contains("://")) else { return Vec::new() };
    NEWER.iter().map(|suite| format!("{} {suite} main", words[..=at].join(" "))).collect()
}

/// Lines of a sources list of one kind (`deb` or `deb-src`) for every place of Debian's or `PostgreSQL`'s
/// packages that the system uses.
///
/// # Errors
/// When it uses none.
pub fn places(kind: &str) -> Result<Vec<String>> {
    let etc = Path::new("/etc/apt");
    let parts = std::fs::read_dir(etc.join("sources.list.d")).into_iter().flatten().flatten();
    let files = parts.map(|entry| entry.path()).chain([etc.join("sources.list")]);
    let mut found: Vec<String> = files
        .filter_map(|file| std::fs::read_to_string(file).ok())
        .flat_map(|text| entries(kind, &text))
        .collect();
    found.sort();
    found.dedup();
    ensure!(!found.is_empty(), "no place of packages of Debian or PostgreSQL in {}", etc.display());
    Ok(found)
}

fn entries(kind: &str, text: &str) -> Vec<String> {
    let ours = |place: &str| place.contains("debian") || place.contains("postgresql");
    let mut found: Vec<String> = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("deb "))
        .filter(|rest| ours(rest))
        .map(|rest| format!("{kind} {}", rest.trim()))
        .collect();
    for stanza in text.split("\n\n") {
        let field = |name: &str| {
            let mut lines = stanza.lines().filter(|line| !line.starts_with('#'));
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("").trim()
        };
        let signed = match field("Signed-By") {
            key if key.starts_with('/') => format!("[signed-by={key}] "),
            _ => String::new(),
        };
        for place in field("URIs").split_whitespace().filter(|place| ours(place)) {
            for suite in field("Suites").split_whitespace() {
                found.push(format!("{kind} {signed}{place} {suite} {}", field("Components")));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_of_packages_are_found() {
        let old = "deb http://deb.debian.org/debian bookworm main\ndeb https://example.org/x y z\n";
        assert_eq!(entries("deb", old), ["deb http://deb.debian.org/debian bookworm main"]);
        let new = "Types: deb\n# from somewhere\nURIs: http://deb.debian.org/debian\n\
                   Suites: bookworm bookworm-updates\nComponents: main\nSigned-By: /k.gpg\n\n\
                   Types: deb\nURIs: https://example.org/node\nSuites: x\nComponents: main\n";
        assert_eq!(
            entries("deb-src", new),
            [
                "deb-src [signed-by=/k.gpg] http://deb.debian.org/debian bookworm main",
                "deb-src [signed-by=/k.gpg] http://deb.debian.org/debian bookworm-updates main",
            ]
        );
    }

    #[test]
    fn newer_suites_are_at_the_same_place() {
        let own = "deb-src [signed-by=/k.gpg] http://deb.debian.org/debian bookworm main";
        let places = ["deb-src https://apt.postgresql.org/pub/repos/apt x main".into(), own.into()];
        assert_eq!(newer(&places)[0], own.replace("bookworm", "trixie"));
        assert!(newer(&places[..1]).is_empty());
    }
}
