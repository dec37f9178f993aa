//! The applications' packages, installed once below `.mtm/packages`.

use crate::host::repository;
use crate::server::succeed;
use crate::wait::step;
use anyhow::{Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where an application comes from: one package a line, with its version.
#[derive(Debug, Clone, Copy)]
pub(super) enum Packages {
    Npm(&'static str),
    Pip(&'static str),
}

/// Makes sure that the `node` on the path can run applications and loads.
pub(super) fn check_node() -> Result<()> {
    const LEAST: u32 = 26;
    let said = Command::new("node").arg("--version").output();
    let said = said.map_or_default(|output| String::from_utf8_lossy_owned(output.stdout));
    let major = said.strip_prefix('v').and_then(|rest| rest.split('.').next()?.parse().ok());
    ensure!(
        major >= Some(LEAST),
        "applications need Node.js {LEAST} or later, with npm, and the path has {}\ninstall it from https://nodejs.org",
        if said.is_empty() { "none" } else { said.trim() }
    );
    Ok(())
}

/// The directory that has them: with `node_modules` in it, or a virtual environment of Python.
pub(super) fn ensure(name: &str, packages: Packages) -> Result<PathBuf> {
    let dir = repository().join(".mtm/packages").join(name);
    let (Packages::Npm(list) | Packages::Pip(list)) = packages;
    // Written last, so an installation that broke off is made again.
    let stamp = dir.join("installed.txt");
    if std::fs::read_to_string(&stamp).is_ok_and(|installed| installed == list) {
        return Ok(dir);
    }
    std::fs::create_dir_all(&dir)?;
    step(&format!("installing {name}"), || match packages {
        Packages::Npm(_) => npm(&dir, list),
        Packages::Pip(_) => pip(&dir, list),
    })?;
    std::fs::write(stamp, list)?;
    Ok(dir)
}

fn npm(dir: &Path, list: &str) -> Result<()> {
    let mut npm = Command::new("nice");
    npm.args(["npm", "install", "--save-exact", "--prefix"]).arg(dir).args(list.lines());
    // Scripts of packages would download and compile whatever they like.
    npm.args(["--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]);
    succeed(npm, "npm install")
}

fn pip(dir: &Path, list: &str) -> Result<()> {
    let mut venv = Command::new("python3");
    venv.args(["-m", "venv"]).arg(dir);
    succeed(venv, "python3 -m venv")?;
    let mut pip = Command::new("nice");
    pip.arg(dir.join("bin/pip")).args(["install", "--no-compile", "--disable-pip-version-check"]);
    pip.args(list.lines());
    succeed(pip, "pip install")
}
