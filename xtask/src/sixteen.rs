//! `PostgreSQL` 16, which no suite of Debian has: from conda-forge.

use crate::server::succeed;
use crate::wait::step;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Command;

/// Puts the server into `place`. It runs from there only.
///
/// # Errors
/// When it cannot be had.
pub fn unpack(place: &Path) -> Result<()> {
    unpack_for(place, place)
}

/// Puts a server into `place` that runs when it has been moved to `home`.
///
/// # Errors
/// As [`unpack`].
pub fn unpack_for(place: &Path, home: &Path) -> Result<()> {
    ensure!(
        Command::new("micromamba")
            .arg("--version")
            .output()
            .is_ok_and(|said| said.status.success()),
        "micromamba, which gets PostgreSQL 16 from conda-forge, is not installed; install it, or, \
         unless you make an image, postgresql-16 and postgresql-server-dev-16 from apt.postgresql.org"
    );
    let parent = place.parent().context("the server's directory has no parent")?;
    std::fs::create_dir_all(parent)
        .with_context(|| format!("cannot create {}", parent.display()))?;
    // What an interrupted attempt has left is no environment that could be completed.
    if place.exists() {
        std::fs::remove_dir_all(place)
            .with_context(|| format!("cannot remove {}", place.display()))?;
    }
    step("downloading from conda-forge (60 MB)", || {
        let mut command = Command::new("micromamba");
        command.args(["create", "--yes", "--quiet", "--override-channels"]);
        command.args(["--channel", "conda-forge", "--prefix"]).arg(place).arg("postgresql=16");
        command.arg("--relocate-prefix").arg(home);
        succeed(command, "micromamba")
    })
}
