//! What this node has: its data directory, and notes beside it.

use super::place::{HIDDEN, Place, SOCKETS};
use super::rule::Own;
use crate::addresses::{self, CONFIG};
use crate::notes::{Notes, beside};
use crate::server::{self, BACKUP, CONTROL};
use crate::sql;
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Every database has it.
const DATABASE: &str = "PG_VERSION";

/// The data directory, which no other container uses.
#[derive(Debug)]
pub(crate) struct Volume {
    data: PathBuf,
    /// As long as they are open.
    _locks: [File; 2],
}

/// How far this program has come with a server that nobody needs yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    /// It is being made: begin anew.
    Begun,
    /// Others can ask it.
    Ready,
}

impl Mark {
    const fn word(self) -> &'static str {
        match self {
            Self::Begun => "begun",
            Self::Ready => "ready",
        }
    }

    /// With the server that it is about, if there is one yet: somebody may restore another one in its place.
    fn text(self, data: &Path) -> Result<String> {
        Ok(format!("{} {}", self.word(), system_identifier(data)?.unwrap_or_default()))
    }
}

impl Volume {
    /// Keeps other containers out.
    pub(crate) fn take(place: &Place) -> Result<Self> {
        let data = &place.data;
        // What is beside it would be lost with the container, and a copy would pass for a database.
        ensure!(
            !is_mounted(data),
            "PGDATA, \"{}\", is the volume itself; mount that one directory above it, or let PGDATA name a \
             directory inside",
            data.display()
        );
        let above = data.parent().unwrap_or(data);
        fs::create_dir_all(above)
            .with_context(|| format!("could not make \"{}\"", above.display()))?;
        let sockets = Path::new(SOCKETS);
        let locks = [lock(&place.beside("lock"), data)?, lock(&sockets.join(".mtmctl"), sockets)?];
        if let Some(process) = user_of(data) {
            bail!("process {process} uses \"{}\" already", data.display());
        }
        // A container that was killed leaves files with its server's number behind. In this one another process can
        // have that number, and the server would take it for a server.
        remove(&data.join("postmaster.pid"))?;
        for sockets in [SOCKETS, HIDDEN] {
            fs::create_dir_all(sockets).with_context(|| format!("could not make \"{sockets}\""))?;
            remove(&Path::new(sockets).join(".s.PGSQL.5432.lock"))?;
        }
        // Kubernetes lets a volume's group write everywhere, which the server refuses. If this fails, it says so.
        if fs::metadata(data).is_ok_and(|found| found.mode() & 0o027 != 0) {
            let _ = fs::set_permissions(data, PermissionsExt::from_mode(0o700));
        }
        Ok(Self { data: data.clone(), _locks: locks })
    }

    pub(crate) fn own(&self) -> Result<Own> {
        own(&self.data)
    }

    /// Where others reach the node that has this database, if it is one's.
    pub(crate) fn host(&self) -> Result<Option<String>> {
        Ok(host_in(&String::from_utf8_lossy(&read(&self.data.join(CONFIG))?)))
    }

    /// Notes how far the server is that nobody needs yet.
    pub(crate) fn mark(&self, mark: Mark) -> Result<()> {
        let (file, new) = (mark_of(&self.data), beside(&self.data, "empty.new"));
        let text = mark.text(&self.data)?;
        let write = || -> io::Result<()> {
            fs::write(&new, &text)?;
            File::open(&new)?.sync_all()?;
            fs::rename(&new, &file)?;
            sync_place_of(&file)
        };
        write().with_context(|| format!("could not write \"{}\"", file.display()))
    }

    /// From here on nothing of it is removed by itself.
    pub(crate) fn unmark(&self) -> Result<()> {
        remove(&mark_of(&self.data))
    }
}

/// The host of the node that has this [`CONFIG`].
fn host_in(text: &str) -> Option<String> {
    sql::host(addresses::of_config(text)?.1)
}

/// Locks `file`, which says that this container uses `what`.
fn lock(file: &Path, what: &Path) -> Result<File> {
    let open = File::options().create(true).append(true).open(file);
    let open = open.with_context(|| format!("could not write \"{}\"", file.display()))?;
    match open.try_lock() {
        Ok(()) => Ok(open),
        Err(TryLockError::WouldBlock) => bail!("another container uses \"{}\"", what.display()),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("could not lock \"{}\"", file.display()))
        }
    }
}

/// Removes a file, if it is there, for good.
fn remove(file: &Path) -> Result<()> {
    let removed = match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed.and_then(|()| sync_place_of(file)),
    };
    removed.with_context(|| format!("could not remove \"{}\"", file.display()))
}

/// Makes durable which files are beside this one.
fn sync_place_of(file: &Path) -> io::Result<()> {
    File::open(file.parent().unwrap_or(file))?.sync_all()
}

/// Whether something is mounted just there.
fn is_mounted(place: &Path) -> bool {
    let place = fs::canonicalize(place).unwrap_or_else(|_| place.to_owned());
    // Spaces are written as numbers.
    let place = place.display().to_string().replace(' ', "\\040");
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(place.as_str()))
}

/// A process that works in this directory, as all those of a server do. Even one that has lost its server still writes.
fn user_of(data: &Path) -> Option<String> {
    let place = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let own = place(data)?;
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let user = processes.find(|process| place(&process.path().join("cwd")) == Some(own))?;
    Some(user.file_name().to_string_lossy().into_owned())
}

fn mark_of(data: &Path) -> PathBuf {
    beside(data, "empty")
}

/// Nothing if there is no such file.
fn read(file: &Path) -> Result<Vec<u8>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        bytes => bytes.with_context(|| format!("could not read \"{}\"", file.display())),
    }
}

/// The control file begins with it in all versions.
fn system_identifier(data: &Path) -> Result<Option<String>> {
    Ok(read(&data.join(CONTROL))?.first_chunk().map(|head| u64::from_ne_bytes(*head).to_string()))
}

/// What cannot be read is an error, and never taken for missing: a node that has nothing begins anew.
fn own(data: &Path) -> Result<Own> {
    let has = |name: &str| -> Result<bool> {
        let file = data.join(name);
        file.try_exists().with_context(|| format!("could not look for \"{}\"", file.display()))
    };
    let copy = Notes::read(data)?.map(|notes| notes.node.is_some() && notes.end.is_some());
    // A complete copy is a node as soon as it has this file again, whatever `mtmctl join` wanted to do yet. One
    // that was being removed may have any of its files left.
    if copy != Some(false) && has(CONFIG)? && !has(BACKUP)? {
        return Ok(Own::Data);
    }
    let mark = String::from_utf8_lossy_owned(read(&mark_of(data))?);
    let mut words = mark.split_whitespace();
    let (word, made) = (words.next(), words.next());
    let is_another = made.zip(system_identifier(data)?).is_some_and(|(made, found)| made != found);
    if is_another && (copy.is_none() || !server::is_copy(data)) {
        return Ok(Own::Data);
    }
    if let Some(complete) = copy {
        return Ok(Own::Copy { complete });
    }
    if let Some(word) = word {
        return Ok(Own::Empty { prepared: word == Mark::Ready.word() && has(DATABASE)? });
    }
    let is_empty = match fs::read_dir(data) {
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        entries => {
            let mut entries =
                entries.with_context(|| format!("could not read \"{}\"", data.display()))?;
            entries.next().is_none()
        }
    };
    if !is_empty {
        return Ok(Own::Data);
    }
    // The official image has it two directories deep.
    if let Some(other) = data.parent().and_then(|volume| database_in(volume, 2)) {
        bail!(
            "\"{}\" has a database, but PGDATA names \"{}\", which is empty; one volume has one database",
            other.display(),
            data.display()
        );
    }
    Ok(Own::Empty { prepared: false })
}

/// A database not deeper than this below a directory.
fn database_in(place: &Path, depth: u8) -> Option<PathBuf> {
    if place.join(DATABASE).exists() {
        return Some(place.to_owned());
    }
    let entries = fs::read_dir(place).into_iter().flatten().flatten();
    let mut below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.find_map(|entry| database_in(&entry.path(), depth.checked_sub(1)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    /// A directory of this test's own, with a data directory that is not there yet.
    fn volume(name: &str) -> (PathBuf, PathBuf) {
        let base = std::env::temp_dir().join(format!("mtmctl-{name}-{}", std::process::id()));
        fs::create_dir_all(&base).unwrap();
        let data = base.join("data");
        (base, data)
    }

    #[test]
    fn only_what_was_made_here_is_empty() {
        let (base, data) = volume("volume");
        let is = |wanted: Own| assert_eq!(own(&data).unwrap(), wanted);
        let touch = |name: &str| fs::write(data.join(name), "").unwrap();
        is(Own::Empty { prepared: false });
        fs::create_dir(&data).unwrap();
        is(Own::Empty { prepared: false });
        touch(DATABASE);
        is(Own::Data);
        fs::write(mark_of(&data), Mark::Begun.word()).unwrap();
        is(Own::Empty { prepared: false });
        fs::write(mark_of(&data), Mark::Ready.word()).unwrap();
        is(Own::Empty { prepared: true });

        let mut notes = Notes { own: "host=a".to_owned(), ..Notes::default() };
        notes.write(&data).unwrap();
        is(Own::Copy { complete: false });
        touch(CONFIG);
        is(Own::Copy { complete: false });
        (notes.node, notes.end) = (Some("2".to_owned()), Some("0/1".to_owned()));
        notes.write(&data).unwrap();
        touch(BACKUP);
        is(Own::Copy { complete: true });
        fs::remove_file(data.join(BACKUP)).unwrap();
        is(Own::Data);
        fs::remove_dir_all(&base).unwrap();
    }

    #[test]
    fn a_database_that_is_restored_over_an_empty_one_is_kept() {
        let (base, data) = volume("restored");
        fs::create_dir_all(data.join("global")).unwrap();
        let found = |identifier: &str| {
            fs::write(data.join(CONTROL), identifier).unwrap();
            own(&data).unwrap()
        };
        found("made here");
        for mark in [Mark::Begun, Mark::Ready] {
            fs::write(mark_of(&data), mark.text(&data).unwrap()).unwrap();
            assert_eq!(found("restored"), Own::Data);
            core::assert_matches!(found("made here"), Own::Empty { .. });
        }
        Notes::default().write(&data).unwrap();
        assert_eq!(found("made here"), Own::Copy { complete: false });
        assert_eq!(found("restored"), Own::Data);
        fs::write(data.join(BACKUP), "").unwrap();
        assert_eq!(found("restored backup"), Own::Data);
        fs::write(data.join(BACKUP), server::LABEL).unwrap();
        assert_eq!(found("being copied"), Own::Copy { complete: false });
        fs::remove_dir_all(&base).unwrap();
    }

    #[test]
    fn a_node_knows_its_host() {
        let text = "multimaster 2\ncluster 7\nme 1\ndatabase 5\nstride 3\nused 0\n\
                    joining 11 99 host=d\nnode 11 host=b dbname=x\nnode 1 host='a' dbname=x\nchecksum 1\n";
        assert_eq!(host_in(text).as_deref(), Some("a"));
        assert_eq!(host_in("multimaster 1\n"), None);
    }

    #[test]
    fn a_database_elsewhere_in_the_volume_is_not_passed_over() {
        let (base, data) = volume("elsewhere");
        for other in [base.join("old"), base.join("18/docker")] {
            fs::create_dir_all(&other).unwrap();
            assert_eq!(own(&data).unwrap(), Own::Empty { prepared: false });
            fs::write(other.join(DATABASE), "").unwrap();
            let said = own(&data).unwrap_err().to_string();
            assert!(said.contains(&other.display().to_string()), "{said}");
            fs::remove_dir_all(&other).unwrap();
        }
        fs::remove_dir_all(&base).unwrap();
    }

    #[test]
    fn what_cannot_be_read_is_not_empty() {
        let (base, data) = volume("unreadable");
        // A directory where a file is expected, and a file where a directory is.
        fs::create_dir(mark_of(&data)).unwrap();
        assert!(own(&data).is_err());
        fs::remove_dir(mark_of(&data)).unwrap();
        fs::write(&data, "").unwrap();
        assert!(own(&data).is_err());
        fs::remove_dir_all(&base).unwrap();
    }

    #[test]
    fn one_container_at_a_time_uses_a_volume() {
        let (base, data) = volume("user");
        fs::create_dir(&data).unwrap();
        let file = beside(&data, "lock");
        let first = lock(&file, &data).unwrap();
        assert!(lock(&file, &data).unwrap_err().to_string().contains("another container"));
        drop(first);
        lock(&file, &data).unwrap();

        assert_eq!(user_of(&data), None);
        // It ends with its input.
        let mut works = Command::new("cat");
        let mut works = works.current_dir(&data).stdin(Stdio::piped()).spawn().unwrap();
        assert_eq!(user_of(&data), Some(works.id().to_string()));
        works.wait().unwrap();
        assert_eq!(user_of(&data), None);
        assert!(is_mounted(Path::new("/proc")) && !is_mounted(&data));
        fs::remove_dir_all(&base).unwrap();
    }
}
