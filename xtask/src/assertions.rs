//! A server that is built with assertions. It stops where an extension breaks a rule of `PostgreSQL`, and overwrites
//! memory that was freed; packaged servers go on in both cases, mostly unharmed.

use crate::host::major;
use crate::server::succeed;
use crate::sources::Package;
use crate::wait::step;
use anyhow::{Context, Result};
use std::path::Path;
use std::process::Command;

/// Beside the assertions, what checks use of a packaged server.
const OPTIONS: [&str; 10] = [
    "--enable-cassert",
    "--with-openssl",
    "--with-icu",
    "--with-lz4",
    "--with-libxml",
    "--with-gssapi",
    "--with-uuid=e2fs",
    "--without-readline",
    "CFLAGS=-O1",
    // The extension is to get this server's libpq, too: the system's may be too old for postgres_fdw.
    "LDFLAGS=-Wl,--disable-new-dtags",
];

/// Builds the server from Debian's source package, and puts it into `place`.
///
/// # Errors
/// When the sources cannot be had, or do not compile.
pub fn build(place: &Path) -> Result<()> {
    crate::packages::ensure_for_building()?;
    let work = place.with_file_name("sources");
    let package = step("downloading the sources", || Package::download(major(), "", &work))?;
    let run = |program: &Path, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.current_dir(&work).args(arguments);
        succeed(command, &program.display().to_string())
    };
    let archive = package.archive()?.display().to_string();
    run(Path::new("tar"), &["--no-same-owner", "--strip-components=1", "-xf", &archive])?;
    leave_out_exceptions(&work.join("src/backend"))?;
    // An interrupted installation must not look like a server.
    let staged = work.join("staged");
    step(&format!("building PostgreSQL {} with assertions", package.version), || {
        let prefix = format!("--prefix={}", place.display());
        run(&work.join("configure"), &[&OPTIONS[..], &[&prefix]].concat())?;
        let jobs = format!("--jobs={}", std::thread::available_parallelism()?);
        run(Path::new("make"), &["--silent", &jobs, "world-bin"])?;
        let destination = format!("DESTDIR={}", staged.display());
        run(Path::new("make"), &["--silent", &destination, "install-world-bin"])
    })?;
    std::fs::rename(staged.join(place.strip_prefix("/")?), place)
        .with_context(|| format!("cannot move the server to {}", place.display()))?;
    std::fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))
}

fn leave_out_exceptions(backend: &Path) -> Result<()> {
    let lines = include_str!("assertions.txt").lines().filter(|line| !line.starts_with('#'));
    for (file, condition) in lines.filter_map(|line| line.split_once(' ')) {
        let file = backend.join(file);
        // Not every version has all of them.
        if file.exists() {
            let mut text = std::fs::read_to_string(&file)?;
            for name in ["Assert", "AssertState"] {
                text = text.replace(
                    &format!("{name}({condition}"),
                    &format!("{name}(true || {condition}"),
                );
            }
            std::fs::write(&file, text)?;
        }
    }
    Ok(())
}
