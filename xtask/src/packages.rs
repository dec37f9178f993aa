//! The Debian packages needed to build the extension and to run servers.
//!
//! Only root installs, and says so first; anybody else is told the exact command.

use crate::host::{bindir, is_root, is_usual, major};
use anyhow::{Context, Result, bail};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

type Needed = &'static [(&'static str, &'static str)];

/// The server that is used unless somebody asks for another one, with files that show it is there.
const SERVER: Needed = &[
    ("postgresql-15", "/usr/lib/postgresql/15/bin/postgres"),
    ("postgresql-client-15", "/usr/lib/postgresql/15/bin/psql"),
    ("postgresql-server-dev-15", "/usr/include/postgresql/15/server/postgres.h"),
    ("postgresql-contrib", "/usr/share/postgresql/15/extension/hstore.control"),
];

/// A trusted language with an interpreter.
const FOR_LANGUAGES: Needed =
    &[("postgresql-pltcl-15", "/usr/share/postgresql/15/extension/pltcl.control")];

/// What the extension is compiled with.
const FOR_EXTENSION: Needed = &[
    ("libpq-dev", "/usr/include/postgresql/libpq-fe.h"),
    ("libkrb5-dev", "/usr/include/gssapi/gssapi.h"),
    ("clang", "/usr/bin/clang"),
    ("libclang-dev", ""),
    ("pkg-config", "/usr/bin/pkg-config"),
];

/// What a server of a newer Debian wants from this one.
const FOR_SERVER: Needed =
    &[("patchelf", "/usr/bin/patchelf"), ("tzdata", "/usr/share/zoneinfo/UTC")];

/// What source packages are checked with.
const FOR_SOURCES: Needed = &[
    ("dpkg-dev", "/usr/bin/dpkg-source"),
    ("debian-keyring", "/usr/share/keyrings/debian-keyring.gpg"),
];

/// What a server is built from its sources with.
const FOR_BUILDING: Needed = &[
    ("make", ""),
    ("bzip2", ""),
    ("perl", ""),
    ("bison", ""),
    ("flex", ""),
    ("libssl-dev", ""),
    ("libicu-dev", ""),
    ("liblz4-dev", ""),
    ("libxml2-dev", ""),
    ("uuid-dev", ""),
    ("zlib1g-dev", ""),
];

/// Debian's switch against creating (and starting) a default cluster at installation.
const CREATE_CLUSTER: &str = "/etc/postgresql-common/createcluster.conf";

/// What the model checker needs.
const FOR_MODELS: &[(&str, &str)] =
    &[("default-jre-headless", "/usr/bin/java"), ("python3-pip", "/usr/bin/pip")];

/// What leads clients to nodes.
const FOR_BALANCING: &[(&str, &str)] =
    &[("haproxy", "/usr/sbin/haproxy"), ("pgbouncer", "/usr/sbin/pgbouncer")];

/// What watches clusters.
const FOR_MONITORING: &[(&str, &str)] = &[("prometheus", "/usr/bin/prometheus")];

/// What people look at clusters with.
const FOR_PAGES: &[(&str, &str)] = &[("chromium", "/usr/bin/chromium")];

/// Packages whose services would start by themselves.
const SERVICES: &[&str] = &["haproxy", "pgbouncer", "prometheus", "redis-server"];

/// Who may say that packages start no services.
const POLICY: &str = "/usr/sbin/policy-rc.d";

/// What makes a package of our own.
const FOR_PACKAGE: &[(&str, &str)] =
    &[("dpkg-dev", "/usr/bin/dpkg-shlibdeps"), ("binutils", "/usr/bin/strip")];

/// What makes machines of our own.
const FOR_MACHINES: &[(&str, &str)] = &[
    ("mmdebstrap", "/usr/bin/mmdebstrap"),
    ("iproute2", "/sbin/ip"),
    ("util-linux", "/usr/bin/unshare"),
];

/// What runs containers, and packs scripts for them.
const FOR_CONTAINERS: &[(&str, &str)] = &[
    ("podman", "/usr/bin/podman"),
    ("runc", "/usr/sbin/runc"),
    ("xz-utils", "/usr/bin/xz"),
    ("zstd", "/usr/bin/zstd"),
];

/// What installs and runs applications, and what they need beside a database. Debian's Node.js is too old for them.
const FOR_APPLICATIONS: Needed = &[
    ("python3-venv", ""),
    ("haproxy", "/usr/sbin/haproxy"),
    ("redis-server", "/usr/bin/redis-server"),
    ("util-linux", "/usr/bin/setpriv"),
];

fn missing(needed: &[(&'static str, &'static str)]) -> Vec<&'static str> {
    needed
        .iter()
        .filter(|(package, file)| {
            if !file.is_empty() && Path::new(file).exists() {
                return false;
            }
            !is_installed(package)
        })
        .map(|(package, _)| *package)
        .collect()
}

fn is_installed(package: &str) -> bool {
    let query = Command::new("dpkg-query").args(["-W", "-f=${db:Status-Status}", package]).output();
    query.is_ok_and(|out| out.stdout == b"installed")
}

/// Makes sure that a server can be built from its sources.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_building() -> Result<()> {
    install(FOR_BUILDING)
}

/// Makes sure that everything needed to build the extension and to run servers is there.
///
/// # Errors
/// With the command to run, when we may not install; or when installing failed.
pub fn ensure() -> Result<()> {
    if is_usual() {
        return install(&[SERVER, FOR_EXTENSION].concat());
    }
    install(FOR_EXTENSION)?;
    crate::postgres::ensure()
}

/// Makes sure that all tests can run, those of other layers than the cluster's, too: one call of apt takes
/// less time than many.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_tests() -> Result<()> {
    let all = [
        SERVER,
        FOR_EXTENSION,
        FOR_SERVER,
        FOR_MODELS,
        FOR_LANGUAGES,
        FOR_BALANCING,
        FOR_MONITORING,
        FOR_PAGES,
        FOR_PACKAGE,
        FOR_MACHINES,
    ];
    install(&all.concat())
}

/// Makes sure that a server of a newer Debian can run.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_server() -> Result<()> {
    install(FOR_SERVER)
}

/// Makes sure that source packages can be checked.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_sources() -> Result<()> {
    install(FOR_SOURCES)
}

/// Makes sure that the model checker can run.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_models() -> Result<()> {
    install(FOR_MODELS)
}

/// Makes sure that the usual server has PL/Tcl.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_languages() -> Result<()> {
    install(FOR_LANGUAGES)
}

/// Makes sure that there is a load balancer.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_balancing() -> Result<()> {
    install(FOR_BALANCING)
}

/// Makes sure that there is a monitoring system.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_monitoring() -> Result<()> {
    install(FOR_MONITORING)
}

/// Makes sure that there is a browser.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_pages() -> Result<()> {
    install(FOR_PAGES)
}

/// Makes sure that a package can be made.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_package() -> Result<()> {
    install(FOR_PACKAGE)
}

/// Makes sure that machines of our own can be made.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_machines() -> Result<()> {
    install(FOR_MACHINES)
}

/// Makes sure that containers can run.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_containers() -> Result<()> {
    install(&[FOR_CONTAINERS, FOR_MACHINES].concat())
}

/// Makes sure that applications can be installed and run.
///
/// # Errors
/// As [`ensure`].
pub fn ensure_for_applications() -> Result<()> {
    install(FOR_APPLICATIONS)
}

fn install(needed: &[(&'static str, &'static str)]) -> Result<()> {
    /// apt refuses to work for two at the same time.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let missing = missing(needed);
    if missing.is_empty() {
        return Ok(());
    }
    // Those of the server all together, not only the missing ones: libpq and the headers must match its minor
    // version, and the archive offers only the newest. A compiler that is there stays: it may be at work.
    let with_server = |package: &str| {
        [SERVER, FOR_EXTENSION].concat().iter().any(|(member, _)| *member == package)
    };
    let names = needed.iter().map(|(package, _)| *package);
    let all: Vec<&str> = names.filter(|name| with_server(name) || missing.contains(name)).collect();
    let command = format!("apt-get install -y {}", all.join(" "));
    if !Path::new("/usr/bin/apt-get").exists() {
        bail!(
            "missing: {}; PostgreSQL {} is expected in {}",
            missing.join(", "),
            major(),
            bindir().display()
        );
    }
    if !is_root() {
        bail!(
            "missing packages: {}\nrun: sudo apt-get update && sudo {command}",
            missing.join(", ")
        );
    }
    eprintln!("Missing Debian packages: {}. Installing as root:", missing.join(", "));
    apt(&["update"])?;
    let mut arguments = vec!["install", "-y", "--no-install-recommends"];
    arguments.extend(&all);
    let services: Vec<&str> =
        missing.into_iter().filter(|package| SERVICES.contains(package)).collect();
    let quietly = || {
        if services.is_empty() {
            apt(&arguments)
        } else {
            without_services(&services, || apt(&arguments))
        }
    };
    if all.iter().any(|package| package.starts_with("postgresql")) {
        without_default_cluster(quietly)
    } else {
        quietly()
    }
}

fn apt(arguments: &[&str]) -> Result<()> {
    eprintln!("  apt-get {}", arguments.join(" "));
    let status = Command::new("apt-get")
        .args(["-qq", "-o", "Dpkg::Use-Pty=0", "-o", "DPkg::Lock::Timeout=300"])
        .args(arguments)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .context("cannot run apt-get")?;
    if !status.success() {
        bail!("apt-get {} failed ({status})", arguments.join(" "));
    }
    Ok(())
}

/// Installs programs that checks run by themselves: no service of the system's own starts, now or at
/// the next boot.
fn without_services(packages: &[&str], install: impl FnOnce() -> Result<()>) -> Result<()> {
    let ours = !Path::new(POLICY).exists();
    if ours {
        std::fs::write(POLICY, "#!/bin/sh\nexit 101\n")?;
        std::fs::set_permissions(POLICY, PermissionsExt::from_mode(0o755))?;
    }
    let result = install();
    if ours {
        std::fs::remove_file(POLICY).with_context(|| format!("cannot remove {POLICY}"))?;
    }
    for package in packages {
        let mut disable = Command::new("update-rc.d");
        let _ =
            disable.args([package, "disable"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
    result
}

/// Installs with Debian's automatic default cluster switched off: nobody asked for a server on
/// port 5432. The switch is put back afterwards.
fn without_default_cluster(install: impl FnOnce() -> Result<()>) -> Result<()> {
    if !Path::new(CREATE_CLUSTER).exists() {
        apt(&["install", "-y", "--no-install-recommends", "postgresql-common"])?;
    }
    let before = std::fs::read_to_string(CREATE_CLUSTER).unwrap_or_default();
    let kept: String = before
        .lines()
        .filter(|line| !line.trim_start().starts_with("create_main_cluster"))
        .map(|line| format!("{line}\n"))
        .collect();
    std::fs::write(CREATE_CLUSTER, format!("{kept}create_main_cluster = false\n"))
        .with_context(|| format!("cannot write {CREATE_CLUSTER}"))?;
    let result = install();
    std::fs::write(CREATE_CLUSTER, before)
        .with_context(|| format!("cannot restore {CREATE_CLUSTER}"))?;
    result
}
