//! How far a join has come: a file beside the data directory, so that the same command can go on, or
//! knows what it may remove.

use anyhow::{Context, Result};
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// What is known before the next step.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Notes {
    /// How the others reach the new node.
    pub(crate) own: String,
    /// Its number, once it has one.
    pub(crate) node: Option<String>,
    /// The node that is copied.
    pub(crate) copied: Option<String>,
    /// Where that one's log ended when the copy was complete.
    pub(crate) end: Option<String>,
    /// The node in whose place it comes. It may get that one's number.
    pub(crate) replaces: Option<String>,
}

/// A file beside the data directory, whose path has no slash at its end.
pub(crate) fn beside(data: &Path, ending: &str) -> PathBuf {
    let mut name = data.as_os_str().to_owned();
    name.push(".");
    name.push(ending);
    name.into()
}

fn file(data: &Path) -> PathBuf {
    beside(data, "join")
}

impl Notes {
    pub(crate) fn read(data: &Path) -> Result<Option<Self>> {
        let file = file(data);
        match fs::read_to_string(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(Self::parse(
                &text.with_context(|| format!("could not read \"{}\"", file.display()))?,
            ))),
        }
    }

    fn parse(text: &str) -> Self {
        let mut lines = text.lines().map(str::to_owned);
        let own = lines.next().unwrap_or_default();
        let mut next = || lines.next().filter(|line| !line.is_empty());
        Self { own, node: next(), copied: next(), end: next(), replaces: next() }
    }

    fn text(&self) -> String {
        let rest = [&self.node, &self.copied, &self.end, &self.replaces];
        let rest = rest.map(|value| value.as_deref().unwrap_or_default());
        format!("{}\n{}\n", self.own.replace('\n', " "), rest.join("\n"))
    }

    /// Whether they are of the join that has made this node, and so of no use for its successor.
    pub(crate) fn have_made(&self, lost: &str) -> bool {
        self.node.as_deref() == Some(lost) && self.replaces.as_deref() != Some(lost)
    }

    /// Replaces them. They may hold a password.
    pub(crate) fn write(&self, data: &Path) -> Result<()> {
        let (file, new) = (file(data), beside(data, "join.new"));
        let write = || -> std::io::Result<()> {
            let mut options = fs::OpenOptions::new();
            let mut out = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            out.write_all(self.text().as_bytes())?;
            out.sync_all()?;
            fs::rename(&new, &file)
        };
        write().with_context(|| format!("could not write \"{}\"", file.display()))
    }

    pub(crate) fn remove(data: &Path) -> Result<()> {
        match fs::remove_file(file(data)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("could not remove \"{}\"", file(data).display()))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_round_trip() {
        let some = |text: &str| Some(text.to_owned());
        let mut notes = Notes { own: "host=a".to_owned(), ..Notes::default() };
        assert_eq!(Notes::parse(&notes.text()), notes);
        (notes.node, notes.copied) = (some("4"), some("1"));
        assert_eq!(Notes::parse(&notes.text()), notes);
        notes.end = some("0/12D357F0");
        assert_eq!(Notes::parse(&notes.text()), notes);
    }

    #[test]
    fn a_successor_with_the_same_number_goes_on() {
        let of_its_join = Notes::parse("host=a\n3\n1\n0/1\n");
        assert!(of_its_join.have_made("3") && !of_its_join.have_made("2"));
        let of_its_successor = Notes { replaces: Some("3".to_owned()), ..of_its_join };
        assert!(!Notes::parse(&of_its_successor.text()).have_made("3"));
    }
}
