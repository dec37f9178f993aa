//! `/docker-entrypoint-initdb.d`: what is to be in the database from the beginning. It runs on the node that
//! makes the cluster; the others copy that one.

use super::place::{HIDDEN, Place};
use anyhow::{Context, Result, ensure};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const PLACE: &str = "/docker-entrypoint-initdb.d";
/// How the names of packed scripts end, and what unpacks them.
const PACKED: [(&str, &str); 3] = [(".sql.gz", "gzip"), (".sql.xz", "xz"), (".sql.zst", "zstd")];

/// Runs all of them in the order of their names.
pub(crate) fn run(place: &Place, programs: &Path) -> Result<()> {
    let entries = std::fs::read_dir(PLACE).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    files.sort();
    for file in files {
        run_one(place, programs, &file).with_context(|| format!("\"{}\"", file.display()))?;
    }
    Ok(())
}

fn run_one(place: &Place, programs: &Path, file: &Path) -> Result<()> {
    let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    println!("Running {name}");
    let mut command = if name.ends_with(".sh") {
        let mut command = Command::new("bash");
        command.arg(file).env("PATH", path_with(programs)?);
        command
    } else if name.ends_with(".sql") {
        let mut command = psql(place, programs);
        command.arg("-f").arg(file);
        command
    } else if let Some((_, program)) = PACKED.into_iter().find(|(end, _)| name.ends_with(end)) {
        let mut unpack = Command::new(program);
        // From its input: a file that Kubernetes mounts is a link, which not all of them follow.
        unpack.arg("-dc").stdin(File::open(file)?).stdout(Stdio::piped());
        let mut unpack = unpack.spawn().with_context(|| format!("could not run {program}"))?;
        let text = unpack.stdout.take().context("it has no output")?;
        let ran = psql(place, programs).stdin(text).status()?;
        ensure!(unpack.wait()?.success() && ran.success(), "it has failed");
        return Ok(());
    } else {
        println!("{name} is no .sh, .sql, .sql.gz, .sql.xz or .sql.zst, and left out");
        return Ok(());
    };
    command.env("PGHOST", HIDDEN).env("POSTGRES_USER", &place.user);
    command.env("POSTGRES_DB", &place.database).env("POSTGRES_PASSWORD", &place.password);
    ensure!(command.stdin(Stdio::null()).status()?.success(), "it has failed");
    Ok(())
}

fn psql(place: &Place, programs: &Path) -> Command {
    let mut command = Command::new(programs.join("psql"));
    command.args(["-X", "-q", "-w", "-v", "ON_ERROR_STOP=1", "-d", &place.hidden(&place.database)]);
    command
}

/// Scripts call psql by its name.
fn path_with(programs: &Path) -> Result<std::ffi::OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path).chain([PathBuf::from(programs)]);
    Ok(std::env::join_paths(places)?)
}
