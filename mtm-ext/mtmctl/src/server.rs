//! The server on this machine: its data directory, its settings and its start.

use crate::addresses::CONFIG;
use crate::progress::Step;
use crate::sql::Node;
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A name and a value.
pub(crate) type Setting = (&'static str, &'static str);

/// What a copy must not inherit, and has instead. Its commits would wait for the copied node's standby, and a restore from
/// that node's archive would follow the copy's timeline.
pub(crate) const OF_ONE_SERVER: [Setting; 2] =
    [("synchronous_standby_names", ""), ("archive_mode", "off")];

/// How a copy ends its recovery where the node left off that was copied.
const RECOVERY: [Setting; 3] = [
    ("restore_command", "false"),
    ("recovery_target", "immediate"),
    ("recovery_target_action", "promote"),
];

/// A base backup has this file until its first start.
pub(crate) const BACKUP: &str = "backup_label";
/// Tells our copies from others in that file.
pub(crate) const LABEL: &str = "mtmctl join";
/// A base backup gets this file last.
pub(crate) const CONTROL: &str = "global/pg_control";

/// How long a started server may take until it lets sessions in.
const READY_WITHIN: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);

/// Where PostgreSQL's programs of a major version are.
///
/// # Errors
/// When they are not installed.
pub(crate) fn programs(given: Option<&Path>) -> Result<PathBuf> {
    let has_all = |place: &Path| {
        ["pg_basebackup", "pg_ctl", "pg_isready", "psql"]
            .iter()
            .all(|program| place.join(program).exists())
    };
    if let Some(given) = given {
        ensure!(
            has_all(given),
            "not all of pg_basebackup, pg_ctl, pg_isready and psql are in \"{}\"",
            given.display()
        );
        return Ok(given.to_owned());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places: Vec<_> = std::env::split_paths(&path).collect();
    // Debian keeps them out of PATH; the newest version first.
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut versions: Vec<_> = versions.map(|entry| entry.path().join("bin")).collect();
    versions.sort();
    places.extend(versions.into_iter().rev());
    let found = places.into_iter().find(|place| has_all(place));
    found.context("PostgreSQL's programs are not in PATH; say where they are with --programs")
}

/// A server by its data directory.
#[derive(Debug)]
pub(crate) struct Server {
    programs: PathBuf,
    data: PathBuf,
    /// The version and name of a Debian cluster, whose settings are in /etc.
    debian: Option<[String; 2]>,
    /// The file with its settings, if that was named.
    config: Option<PathBuf>,
}

impl Server {
    pub(crate) fn new(programs: &Path, data: &Path, config: Option<PathBuf>) -> Self {
        let debian = debian_cluster(Path::new("/etc/postgresql"), data);
        let debian = debian.filter(|_| config.is_none());
        Self { programs: programs.to_owned(), data: data.to_owned(), debian, config }
    }

    /// Whether it has settings outside its data directory.
    ///
    /// # Errors
    /// When the file that was named is not there.
    pub(crate) fn has_settings(&self) -> Result<bool> {
        let Some(config) = &self.config else { return Ok(self.debian.is_some()) };
        ensure!(config.is_file(), "there is no file \"{}\"", config.display());
        Ok(true)
    }

    /// What the server is told when it starts: where its settings are, and the files beside them that the copy
    /// lacks.
    fn options(&self) -> Option<String> {
        let config = self.config.as_ref()?;
        let mut files = vec![("config_file", config.clone())];
        for (setting, name) in [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")] {
            let beside = config.with_file_name(name);
            if !self.data.join(name).exists() && beside.exists() {
                files.push((setting, beside));
            }
        }
        // pg_ctl gives them to a shell.
        let quoted = |path: PathBuf| path.display().to_string().replace('\'', r"'\''");
        let option = |(setting, path)| format!("-c '{setting}={}'", quoted(path));
        Some(files.into_iter().map(option).collect::<Vec<_>>().join(" "))
    }

    /// Whether there is nothing in the data directory.
    pub(crate) fn is_empty(&self) -> Result<bool> {
        match fs::read_dir(&self.data) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
            entries => Ok(entries.with_context(|| self.name())?.next().is_none()),
        }
    }

    /// The configuration of its cluster, if it runs as a node.
    pub(crate) fn running_config(&self) -> Option<String> {
        fs::read_to_string(self.data.join(CONFIG)).ok().filter(|_| self.is_running())
    }

    pub(crate) fn name(&self) -> String {
        format!("data directory \"{}\"", self.data.display())
    }

    pub(crate) fn is_running(&self) -> bool {
        let mut command = Command::new(self.programs.join("pg_ctl"));
        command.arg("status").arg("-D").arg(&self.data).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }

    /// Where its log goes when it is started here, unless it is a Debian cluster.
    pub(crate) fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    pub(crate) fn start(&self) -> Result<()> {
        let mut command = match &self.debian {
            Some([version, name]) => {
                let mut command = Command::new("pg_ctlcluster");
                command.args(["--skip-systemctl-redirect", version, name, "start"]);
                command
            }
            None => {
                let mut command = Command::new(self.programs.join("pg_ctl"));
                command.args(["start", "-w", "-t", "600", "-s", "-D"]).arg(&self.data);
                command.arg("-l").arg(self.log());
                if let Some(options) = self.options() {
                    command.arg("-o").arg(options);
                }
                command
            }
        };
        withhold_passwords(&mut command);
        // A server that goes on holds what it was given.
        let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status();
        let started = status.context("could not start the server")?.success();
        ensure!(started, "the server does not start; its log says why");
        Ok(())
    }

    /// Starts it, and waits until it lets sessions in.
    pub(crate) fn start_unless_running(&self, own: &Node) -> Result<()> {
        // An interrupted run may have left a start behind that is still under way.
        if !self.is_running()
            && let Err(error) = self.start()
            && !self.is_running()
        {
            return Err(error);
        }
        let begun = Instant::now();
        loop {
            let mut command = Command::new(self.programs.join("pg_isready"));
            own.connect(&mut command);
            let status = command.arg("-q").status().context("could not run pg_isready")?;
            match status.code() {
                // Starting, or no answer yet. What else is wrong the next session will say.
                Some(1 | 2) if begun.elapsed() < READY_WITHIN => std::thread::sleep(LOOK),
                _ => return Ok(()),
            }
        }
    }

    pub(crate) fn stop(&self) -> Result<()> {
        if !self.is_running() {
            return Ok(());
        }
        let mut command = Command::new(self.programs.join("pg_ctl"));
        command.args(["stop", "-s", "-m", "fast", "-D"]).arg(&self.data);
        ensure!(command.status()?.success(), "the server in {} does not stop", self.name());
        Ok(())
    }

    /// Ends copies into this data directory that an interrupted run has left behind.
    fn end_copies(&self) -> Result<()> {
        let begun = Instant::now();
        loop {
            let left = copies(&self.data);
            if left.is_empty() {
                return Ok(());
            }
            ensure!(
                begun.elapsed() < READY_WITHIN,
                "another pg_basebackup writes into {}",
                self.name()
            );
            // One that has just ended is no error.
            let _ = Command::new("kill").args(left).stderr(Stdio::null()).status();
            std::thread::sleep(LOOK);
        }
    }

    /// Empties the data directory.
    pub(crate) fn clear(&self) -> Result<()> {
        self.end_copies()?;
        let remove = || -> std::io::Result<()> {
            // First, so that what an interruption leaves does not pass for a database.
            let control = self.data.join(CONTROL);
            if control.exists() {
                fs::remove_file(control)?;
            }
            for place in tablespaces(&self.data) {
                empty(&place)?;
            }
            empty(&self.data)
        };
        match remove() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("could not empty {}", self.name())),
        }
    }

    /// Whether a tablespace of the copy can be in this directory: there is nothing in it, or it will be
    /// emptied with the data directory, whose tablespace it is.
    pub(crate) fn may_fill(&self, place: &Path) -> bool {
        entries(place).next().is_none()
            || fs::canonicalize(place).is_ok_and(|place| tablespaces(&self.data).contains(&place))
    }

    /// A copied data directory has links to the tablespaces of the real one, and major versions may share these.
    ///
    /// # Errors
    /// When [`Self::clear`] would take files from another server, as far as that can be seen.
    pub(crate) fn refuse_shared_tablespaces(&self) -> Result<()> {
        let own = fs::canonicalize(&self.data).ok();
        // A server runs in its data directory.
        let used: Vec<_> = entries(Path::new("/proc"))
            .filter_map(|process| fs::canonicalize(process.path().join("cwd")).ok())
            .filter(|data| Some(data) != own.as_ref() && data.join("postmaster.pid").exists())
            .flat_map(|data| tablespaces(&data))
            .collect();
        let version = fs::read_to_string(self.data.join("PG_VERSION")).unwrap_or_default();
        let is_of_other_version = |entry: fs::DirEntry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.strip_prefix("PG_").is_some_and(|rest| !rest.starts_with(version.trim()))
        };
        for place in tablespaces(&self.data) {
            ensure!(
                !used.contains(&place) && !entries(&place).any(is_of_other_version),
                "{} shares tablespace \"{}\" with another server; remove its link from pg_tblspc",
                self.name(),
                place.display()
            );
        }
        Ok(())
    }

    /// Copies a running server. Returns where its log ended then.
    pub(crate) fn copy_from(&self, node: &Node) -> Result<String> {
        let mut command = Command::new(self.programs.join("pg_basebackup"));
        // After a failure the caller clears, in an order that may be interrupted.
        command
            .args(["--no-clean", "-c", "fast", "-v", "-P", "-w", "-l", LABEL, "-D"])
            .arg(&self.data);
        node.connect(&mut command);
        let mut copying = command
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("could not run pg_basebackup")?;
        let step = Step::begin("copying");
        let (mut end, mut last, mut errors) = (None, String::new(), Vec::new());
        let lines = BufReader::new(copying.stderr.take().context("pg_basebackup says nothing")?);
        for line in lines.lines() {
            let line = line?;
            if let Some((done, all)) = progress(&line) {
                step.reach(done, all);
            } else if let Some((_, lsn)) = line.split_once("log end point: ") {
                end = Some(lsn.trim().to_owned());
            } else if line.contains("error: ") {
                errors.push(line);
            } else {
                last = line;
            }
        }
        if !copying.wait()?.success() {
            // What comes after its errors is how it cleans up.
            bail!("{}", if errors.is_empty() { last } else { errors.join("; ") });
        }
        step.end();
        end.context("pg_basebackup did not say where the WAL ends")
    }

    /// Lets the copy begin as the node's log left off, under the address that it is to have.
    pub(crate) fn configure(&self, port: Option<&str>) -> Result<()> {
        let port = port.filter(|_| self.debian.is_none()).map(|port| ("port", port));
        let settings: Vec<_> = RECOVERY.into_iter().chain(port).collect();
        append(&self.data.join("postgresql.auto.conf"), &settings)?;
        fs::write(self.data.join("recovery.signal"), "")
            .with_context(|| format!("could not write into {}", self.name()))
    }

    /// Appends a setting to a file of the data directory; `false` if it has no such file.
    pub(crate) fn set_in(&self, file: &Path, setting: Setting) -> Result<bool> {
        let is_inside = file.components().all(|part| matches!(part, Component::Normal(_)));
        let file = self.data.join(file);
        if !is_inside || !file.is_file() {
            return Ok(false);
        }
        append(&file, &[setting]).map(|()| true)
    }

    /// Takes back what only the first start needed.
    pub(crate) fn forget_recovery(&self, own: &Node) -> Result<()> {
        for (name, _) in RECOVERY {
            own.ask(&format!("ALTER SYSTEM RESET {name}"), &[])?;
        }
        Ok(())
    }
}

/// Appends settings to a file of a copy. It is ours, and may be read-only like its original.
fn append(file: &Path, settings: &[(&str, &str)]) -> Result<()> {
    let lines = settings.iter().map(|(name, value)| format!("{name} = '{value}'\n"));
    let text = format!("\n# mtmctl join\n{}", lines.collect::<String>());
    let written = fs::metadata(file).map(|file| file.permissions()).and_then(|before| {
        fs::set_permissions(file, fs::Permissions::from_mode(before.mode() | 0o200))?;
        fs::OpenOptions::new().append(true).open(file)?.write_all(text.as_bytes())?;
        fs::set_permissions(file, before)
    });
    written.with_context(|| format!("could not write to \"{}\"", file.display()))
}

/// Whether a data directory has at most what [`Server::copy_from`] has made, and that has become neither a node nor a server
/// of its own.
pub(crate) fn is_copy(data: &Path) -> bool {
    let has = |name: &str| data.join(name).exists();
    let has_started = !has(BACKUP) && has(&format!("{CONFIG}.copied"));
    let has_label = |ending| {
        fs::read_to_string(data.join(BACKUP).with_extension(ending))
            .is_ok_and(|text| text.contains(LABEL))
    };
    if has(CONTROL) {
        return has_label(if has_started { "old" } else { "" });
    }
    // Of an interrupted copy only the log comes before the label, and of an interrupted removal the label goes last.
    has_label("")
        || has_label("old")
        || entries(data).all(|entry| entry.file_name() == "pg_wal" || entry.file_name() == BACKUP)
}

/// What can be read of a directory.
fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The directories of a server's tablespaces outside its data directory.
fn tablespaces(data: &Path) -> Vec<PathBuf> {
    let links = entries(&data.join("pg_tblspc")).map(|link| link.path());
    links.filter(|link| link.is_symlink()).filter_map(|link| fs::canonicalize(link).ok()).collect()
}

/// Removes what is in a directory; at last what [`is_copy`] goes by.
fn empty(directory: &Path) -> std::io::Result<()> {
    let mut all = fs::read_dir(directory)?.collect::<std::io::Result<Vec<_>>>()?;
    all.sort_by_key(|entry| entry.path().file_stem().is_some_and(|name| name == BACKUP));
    for entry in all {
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Processes that copy into this data directory.
fn copies(data: &Path) -> Vec<String> {
    let copies = entries(Path::new("/proc")).filter(|process| {
        let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
        let mut words = command.split(|byte| *byte == 0);
        words.next().is_some_and(|program| program.ends_with(b"pg_basebackup"))
            && words.any(|word| word == data.as_os_str().as_encoded_bytes())
    });
    copies.map(|process| process.file_name().to_string_lossy().into_owned()).collect()
}

/// kB of how many: "  1234/45678 kB (2%), 0/1 tablespace".
fn progress(line: &str) -> Option<(u64, u64)> {
    let (done, all) = line.trim_start().split_once(" kB")?.0.split_once('/')?;
    Some((done.parse().ok()?, all.parse().ok()?))
}

/// The Debian cluster with this data directory.
fn debian_cluster(settings: &Path, data: &Path) -> Option<[String; 2]> {
    for version in entries(settings) {
        for cluster in entries(&version.path()) {
            let text = fs::read_to_string(cluster.path().join("postgresql.conf"));
            let is_its = |line: &str| {
                let (name, value) = line.split_once('=')?;
                let value = value.trim();
                let value = match value.strip_prefix('\'') {
                    Some(quoted) => quoted.split('\'').next()?,
                    None => value.split(['#', ' ', '\t']).next()?,
                };
                let is_same = Path::new(value) == data
                    || fs::canonicalize(value)
                        .is_ok_and(|path| fs::canonicalize(data).ok() == Some(path));
                (name.trim() == "data_directory" && is_same).then_some(())
            };
            if text.is_ok_and(|text| text.lines().any(|line| is_its(line).is_some())) {
                let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
                return Some([name(&version), name(&cluster)]);
            }
        }
    }
    None
}

/// Keeps a container's passwords from a server: any role reads its environment in PL/Perl.
pub(crate) fn withhold_passwords(server: &mut Command) {
    for name in ["POSTGRES_PASSWORD", "MTM_PASSWORD", "MTM_CONNINFO"] {
        server.env_remove(name);
    }
}

/// Refuses root, as PostgreSQL's own programs do, and says who it should be.
pub(crate) fn refuse_root() -> Result<()> {
    // The owner of what a process makes is its user.
    let is_root = fs::metadata("/proc/self").is_ok_and(|own| {
        use std::os::unix::fs::MetadataExt;
        own.uid() == 0
    });
    if is_root {
        bail!(
            "cannot be run as root; run it as the user that owns the server: sudo -u postgres mtmctl ..."
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_read_from_pg_basebackup() {
        assert_eq!(progress("  1234/45678 kB (2%), 0/1 tablespace"), Some((1234, 45678)));
        assert_eq!(progress("pg_basebackup: checkpoint completed"), None);
    }

    #[test]
    fn a_data_directory_is_emptied_with_its_tablespaces() {
        let base = std::env::temp_dir().join(format!("mtmctl-space-{}", std::process::id()));
        let [data, own, other] = ["data", "own", "other"].map(|name| base.join(name));
        for directory in [&data.join("pg_tblspc"), &own.join("PG_15"), &other.join("PG_15")] {
            fs::create_dir_all(directory).unwrap();
        }
        std::os::unix::fs::symlink(&own, data.join("pg_tblspc/16500")).unwrap();
        let server = Server::new(Path::new(""), &data, None);
        let before = [&own, &other, &base.join("none")].map(|place| server.may_fill(place));
        let is_shared = ["15\n", "16\n"].map(|version| {
            fs::write(data.join("PG_VERSION"), version).unwrap();
            server.refuse_shared_tablespaces().is_err()
        });
        server.clear().unwrap();
        let left = [&data, &own, &other].map(|place| fs::read_dir(place).unwrap().count());
        fs::remove_dir_all(&base).unwrap();
        assert_eq!(before, [true, false, true]);
        assert_eq!(is_shared, [false, true]);
        assert_eq!(left, [0, 0, 1]);
    }

    #[test]
    fn other_files_are_no_interrupted_copy() {
        let data = std::env::temp_dir().join(format!("mtmctl-other-{}", std::process::id()));
        fs::create_dir_all(&data).unwrap();
        let found = ["pg_wal", "letters", BACKUP].map(|name| {
            fs::write(data.join(name), LABEL).unwrap();
            is_copy(&data)
        });
        fs::remove_dir_all(&data).unwrap();
        assert_eq!(found, [true, false, true]);
    }

    #[test]
    fn a_server_is_told_where_its_settings_are() {
        let home = std::env::temp_dir().join(format!("mtmctl-it's-{}", std::process::id()));
        let (data, config) = (home.join("data"), home.join("etc/postgresql.conf"));
        fs::create_dir_all(&data).unwrap();
        fs::create_dir_all(home.join("etc")).unwrap();
        let server = Server::new(Path::new(""), &data, Some(config.clone()));
        let missing = server.has_settings().is_err();
        for name in ["postgresql.conf", "pg_hba.conf"] {
            fs::write(config.with_file_name(name), "").unwrap();
        }
        let (found, options) = (server.has_settings().unwrap(), server.options().unwrap());
        let place = home.join("etc").display().to_string().replace('\'', r"'\''");
        fs::remove_dir_all(&home).unwrap();
        assert!(missing && found);
        assert_eq!(
            options,
            format!("-c 'config_file={place}/postgresql.conf' -c 'hba_file={place}/pg_hba.conf'")
        );
    }

    #[test]
    fn debian_clusters_are_found_by_their_data() {
        let settings = std::env::temp_dir().join(format!("mtmctl-{}", std::process::id()));
        let cluster = settings.join("15/main");
        fs::create_dir_all(&cluster).unwrap();
        let text =
            "#data_directory = '/a'\ndata_directory = '/b'\t# use data in another directory\n";
        fs::write(cluster.join("postgresql.conf"), text).unwrap();
        let found = ["/a", "/b"].map(|data| debian_cluster(&settings, Path::new(data)));
        fs::write(cluster.join("postgresql.conf"), "data_directory = /b # moved\n").unwrap();
        let bare = debian_cluster(&settings, Path::new("/b"));
        fs::remove_dir_all(&settings).unwrap();
        let main = Some(["15".to_owned(), "main".to_owned()]);
        assert_eq!(found, [None, main.clone()]);
        assert_eq!(bare, main);
    }
}
