//! `cargo xtask package`: the extension as a Debian package, and as a tar for other systems.

use crate::artefacts::{self, Profile};
use crate::host::{USUAL, major, repository};
use crate::server::{said_by, succeed};
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The first minor versions with `output_plugin_libraries`, which our examples set.
const LEAST: [(u32, u32); 4] = [(15, 19), (16, 15), (17, 11), (18, 5)];

/// Options of `cargo xtask package`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Where the files go (default: target/package).
    #[arg(long, value_name = "D")]
    pub out: Option<PathBuf>,
    /// How to compile the extension (default: `MTM_PROFILE`, else release).
    #[arg(long, value_enum)]
    pub profile: Option<Profile>,
    /// Make an image for containers, too.
    #[arg(long)]
    pub image: bool,
}

/// What was made.
#[derive(Debug)]
pub struct Made {
    /// For Debian and its relatives.
    pub deb: PathBuf,
    /// For others: to be unpacked in `/`.
    pub tar: PathBuf,
}

/// Builds the packages and says how to install them.
///
/// # Errors
/// When the extension does not compile, or a file cannot be written.
pub fn run(options: &Options) -> Result<()> {
    let profile = Profile::choose(options.profile)?;
    let out = options.out.clone().unwrap_or_else(|| repository().join("target/package"));
    let out = std::path::absolute(out)?;
    let made = make(profile, &out)?;
    let name = made.deb.file_name().unwrap_or_default().to_string_lossy();
    println!("{}\n{}", made.deb.display(), made.tar.display());
    println!("On each server: sudo apt-get install ./{name}");
    if options.image {
        let image = crate::image::make(&made.deb, &out)?;
        println!("{}", image.display());
        println!("On each machine: podman load -i FILE, or docker load -i FILE");
    }
    Ok(())
}

/// Makes both packages in `out`.
///
/// # Errors
/// As [`run`].
pub fn make(profile: Profile, out: &Path) -> Result<Made> {
    let library = artefacts::build(profile)?;
    crate::packages::ensure_for_package()?;
    let name = format!("postgresql-{}-multimaster", major());
    let tree = out.join(&name);
    if tree.exists() {
        std::fs::remove_dir_all(&tree)
            .with_context(|| format!("cannot remove {}", tree.display()))?;
    }
    artefacts::stage_package(&library, &tree)?;
    let staged = artefacts::staged(&tree);
    let mut strip = Command::new("strip");
    // Names of functions stay, for the backtrace of a crash.
    succeed(with(strip.arg("--strip-debug").arg(&staged)), "strip")?;
    let mtmctl = artefacts::stage_mtmctl(profile, &tree)?;
    succeed(with(Command::new("strip").arg(&mtmctl)), "strip")?;
    document(&tree, &name)?;
    modes(&tree)?;

    let version = crate::release::name();
    let architecture = said_by(with(Command::new("dpkg").arg("--print-architecture")), "dpkg")?;
    let architecture = architecture.trim();
    let major = major();
    let tar = out.join(format!("multimaster-{version}-postgresql-{major}-{architecture}.tar.gz"));
    let mut pack = Command::new("tar");
    pack.args(["--owner=0", "--group=0", "--sort=name", "-czf"]).arg(&tar);
    succeed(with(pack.arg("-C").arg(&tree).arg("usr")), "tar")?;

    let control = control(&name, version, architecture, &libraries(out, &staged)?, size(&tree)?);
    write(&tree.join("DEBIAN/control"), &control)?;
    // Without its version: the next one takes its place, and apt is not given both.
    let deb = out.join(format!("{name}_{architecture}.deb"));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "--build"]).arg(&tree).arg(&deb);
    succeed(build, "dpkg-deb")?;
    std::fs::remove_dir_all(&tree)?;
    Ok(Made { deb, tar })
}

/// What is written for servers of the usual major version, for those of the chosen one: packages,
/// directories, commands and the least minor version.
#[must_use]
pub(crate) fn for_chosen(text: &str) -> String {
    for_major(major(), text)
}

fn for_major(major: u32, text: &str) -> String {
    let words = [
        "postgresql-{}",
        "postgresql/{}/",
        "pg={}\n",
        "pg_ctlcluster {} ",
        "PostgreSQL {} server",
        "localhost/multimaster:{}",
    ];
    let words =
        words.map(|word| [USUAL, major].map(|version| word.replace("{}", &version.to_string())));
    let least = [USUAL, major].map(|version| format!("version {version}.{}", least(version)));
    words
        .into_iter()
        .chain([least])
        .fold(text.to_owned(), |text, [from, to]| text.replace(&from, &to))
}

/// The first minor version with everything that our examples set.
fn least(major: u32) -> u32 {
    LEAST.iter().find(|(known, _)| *known == major).map_or(0, |(_, minor)| *minor)
}

/// The same command, in a language that can be read by programs.
fn with(command: &mut Command) -> Command {
    let mut own = Command::new(command.get_program());
    own.args(command.get_args()).env("LC_ALL", "C");
    own
}

fn document(tree: &Path, name: &str) -> Result<()> {
    let (source, target) = (repository(), tree.join("usr/share/doc").join(name));
    let licences = ["LICENSE-MIT", "LICENSE-APACHE"].map(|file| source.join(file));
    let mut copyright = String::from("Licence: MIT or Apache-2.0, as you like.\n");
    for licence in licences {
        copyright += "\n";
        copyright += &std::fs::read_to_string(&licence)
            .with_context(|| format!("cannot read {}", licence.display()))?;
    }
    write(&target.join("copyright"), &copyright)?;
    copy_for_chosen(&source.join("README.md"), &target.join("README.md"))?;
    let docs = source.join("docs");
    let files = std::fs::read_dir(&docs);
    for file in files.with_context(|| format!("cannot read {}", docs.display()))? {
        let file = file?.path();
        let to = target.join("docs").join(file.file_name().context("a file has a name")?);
        let text = file.extension().is_some_and(|end| end == "md");
        if text { copy_for_chosen(&file, &to)? } else { copy(&file, &to)? }
    }
    for file in ["alerts.yml", "dashboard.json"] {
        let source = source.join("mtm-ext/monitoring").join(file);
        copy(&source, &target.join("examples").join(file))?;
    }
    for file in ["compose.yaml", "haproxy.cfg", "kubernetes.yaml"] {
        let source = source.join("mtm-ext/containers").join(file);
        copy_for_chosen(&source, &target.join("examples").join(file))?;
    }
    // Not among the documents, which small images leave out.
    let sample = format!("usr/share/postgresql/{}/multimaster.conf.sample", major());
    copy_for_chosen(&source.join("mtm-ext/multimaster.conf.sample"), &tree.join(sample))
}

fn copy_for_chosen(from: &Path, to: &Path) -> Result<()> {
    let text = std::fs::read_to_string(from);
    write(to, &for_chosen(&text.with_context(|| format!("cannot read {}", from.display()))?))
}

fn write(path: &Path, text: &str) -> Result<()> {
    let parent = path.parent().context("a file is in a directory")?;
    std::fs::create_dir_all(parent)
        .and_then(|()| std::fs::write(path, text))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let parent = to.parent().context("a file is in a directory")?;
    std::fs::create_dir_all(parent)
        .and_then(|()| std::fs::copy(from, to))
        .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Whatever the umask of who builds it.
fn modes(path: &Path) -> Result<()> {
    let directory = path.is_dir();
    let runs = directory || path.parent().is_some_and(|parent| parent.ends_with("usr/bin"));
    let mode = if runs { 0o755 } else { 0o644 };
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
    if directory {
        for entry in std::fs::read_dir(path)? {
            modes(&entry?.path())?;
        }
    }
    Ok(())
}

/// In kB, as the control file wants it.
fn size(path: &Path) -> Result<u64> {
    let mut sum = 1;
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            sum += size(&entry?.path())?;
        }
    } else {
        sum = path.metadata()?.len().div_ceil(1024);
    }
    Ok(sum)
}

/// The packages of the shared libraries that `library` needs.
fn libraries(out: &Path, library: &Path) -> Result<String> {
    // dpkg-shlibdeps wants to find itself in a source package.
    let source = out.join("source");
    write(
        &source.join("debian/control"),
        "Source: multimaster\n\nPackage: multimaster\nArchitecture: any\n",
    )?;
    let mut command = Command::new("dpkg-shlibdeps");
    command.current_dir(&source).arg("-O").arg("-e").arg(library).env("LC_ALL", "C");
    let said = said_by(command, "dpkg-shlibdeps")?;
    std::fs::remove_dir_all(&source)?;
    let found = said.lines().find_map(|line| line.strip_prefix("shlibs:Depends="));
    let found = found.unwrap_or_default().trim();
    ensure!(!found.is_empty(), "dpkg-shlibdeps finds no library that {} needs", library.display());
    Ok(found.to_owned())
}

fn control(name: &str, version: &str, architecture: &str, libraries: &str, size: u64) -> String {
    let major = major();
    let least = least(major);
    format!(
        "Package: {name}\n\
         Version: {version}\n\
         Architecture: {architecture}\n\
         Maintainer: The multimaster developers <multimaster@localhost>\n\
         Section: database\n\
         Priority: optional\n\
         Installed-Size: {size}\n\
         Depends: postgresql-{major} (>= {major}.{least}), {libraries}\n\
         Description: synchronous multi-master cluster of PostgreSQL {major} servers\n \
         Every node takes reads and writes; a commit is on all live nodes or on none.\n \
         Conflicting writes abort, and the cluster lives while a majority of its nodes does.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manuals_are_for_the_servers_of_the_package() {
        let sample = include_str!("../../mtm-ext/multimaster.conf.sample");
        let newest = for_major(18, sample);
        let first = "# What a PostgreSQL 18 server needs to be a node of a cluster of up to five, from version 18.5 on.";
        assert_eq!(newest.lines().next(), Some(first));
        assert!(newest.contains("/etc/postgresql/18/main") && !newest.contains("15"), "{newest}");
        assert_eq!(for_major(USUAL, sample), sample);
        let commands =
            "sudo pg_ctlcluster 15 main stop; apt-get install ./postgresql-15-multimaster_*.deb";
        assert_eq!(for_major(17, commands), commands.replace("15", "17"));
    }

    #[test]
    fn continued_lines_of_the_description_begin_with_a_space() {
        let text = control("p", "1", "amd64", "libc6 (>= 2.34)", 7);
        let (fields, description) = text.split_once("Description: ").unwrap();
        assert!(fields.lines().all(|line| line.contains(": ")), "{fields}");
        assert!(description.lines().skip(1).all(|line| line.starts_with(" ")), "{description}");
        assert!(text.ends_with('\n'));
    }
}
