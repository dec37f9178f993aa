//! Building the extension and laying it out as a package tree that servers load from.
//!
//! Nothing is installed into the system: settings point a server at the tree. Files are replaced by renaming, because running servers have the old
//! library mapped and writing into it would crash them.

use crate::host::{bindir, is_usual, major, repository, variant};
use crate::postgres::{only_extensions, own_root};
use crate::server::succeed;
use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// How to compile the extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// Quick to build, with debug assertions.
    Dev,
    /// Optimised; what is measured and shown.
    Release,
}

impl Profile {
    /// What `--profile` said, else `MTM_PROFILE`, else release.
    ///
    /// # Errors
    /// When `MTM_PROFILE` holds another word.
    pub fn choose(argument: Option<Self>) -> Result<Self> {
        if let Some(profile) = argument {
            return Ok(profile);
        }
        match std::env::var("MTM_PROFILE") {
            Ok(word) => Self::from_str(&word, true)
                .map_err(|_| anyhow::anyhow!("MTM_PROFILE is {word:?}; it can be dev or release")),
            Err(_) => Ok(Self::Release),
        }
    }

    /// The word for it on a command line of this program.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Release => "release",
        }
    }
}

/// Compiles `libmultimaster.so` and returns where it is.
///
/// # Errors
/// When it does not compile.
pub fn build(profile: Profile) -> Result<PathBuf> {
    crate::packages::ensure()?;
    eprintln!("Building the extension ({profile:?})");
    let files = compile("mtm-ext", "multimaster", profile)?;
    let library = files.into_iter().find(|name| name.extension().is_some_and(|end| end == "so"));
    library.context("cargo built no libmultimaster.so; is crate-type still cdylib?")
}

/// Compiles `mtmctl`, once in the life of this process, and returns where it is.
///
/// # Errors
/// When it does not compile.
pub fn build_mtmctl(profile: Profile) -> Result<&'static Path> {
    static BUILT: [OnceLock<PathBuf>; 2] = [const { OnceLock::new() }; 2];
    let built = &BUILT[profile as usize];
    if let Some(file) = built.get() {
        return Ok(file);
    }
    let file = compile("mtmctl", "mtmctl", profile)?.pop().context("cargo built no mtmctl")?;
    Ok(built.get_or_init(|| file))
}

/// Compiles `mtmctl` and puts it into `tree`. Returns where it is.
///
/// # Errors
/// When it does not compile or cannot be written.
pub fn stage_mtmctl(profile: Profile, tree: &Path) -> Result<PathBuf> {
    let built = build_mtmctl(profile)?;
    let place = tree.join("usr/bin");
    std::fs::create_dir_all(&place)
        .with_context(|| format!("cannot create {}", place.display()))?;
    let mtmctl = place.join("mtmctl");
    replace(built, &mtmctl)?;
    std::fs::set_permissions(&mtmctl, PermissionsExt::from_mode(0o755))?;
    Ok(mtmctl)
}

/// Compiles a package; returns the files of one of its targets.
fn compile(package: &str, target: &str, profile: Profile) -> Result<Vec<PathBuf>> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(repository()).args(["build", "--package", package]);
    command.args(["--message-format", "json-render-diagnostics"]);
    if profile == Profile::Release {
        // Either would turn off the `incremental` of Cargo.toml, and give another library.
        command.arg("--release").env_remove("CI").env_remove("CARGO_INCREMENTAL");
    } else {
        // Optimizing across units would compile most of the extension again after each change.
        command.env("CARGO_PROFILE_DEV_LTO", "off");
    }
    if package == "mtm-ext" && !is_usual() {
        // Its bindings differ: a directory of its own keeps both.
        let feature = format!("pg{}", major());
        command.args(["--no-default-features", "--features", &feature]);
        let target = repository().join(format!("target/pg{}", variant()));
        if profile == Profile::Release {
            copy_dependencies(&target)?;
        }
        command.arg("--target-dir").arg(target);
        command.env("PGRX_PG_CONFIG_PATH", bindir().join("pg_config"));
    }
    let output = command.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    if !output.status.success() {
        bail!("{package} does not compile");
    }
    let messages = String::from_utf8_lossy(&output.stdout);
    let artefacts = messages.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        (message["target"]["name"] == target).then_some(message)
    });
    let files = artefacts
        .flat_map(|message| message["filenames"].as_array().cloned().unwrap_or_default())
        .filter_map(|name| name.as_str().map(PathBuf::from));
    Ok(files.collect())
}

/// Lets a new target directory begin with the dependencies of the usual release build, if there is one.
///
/// # Errors
/// When they cannot be copied.
pub fn copy_dependencies(target: &Path) -> Result<()> {
    let (from, to) = (repository().join("target/release"), target.join("release"));
    if to.exists() || !from.exists() {
        return Ok(());
    }
    let lock = std::fs::File::create(from.join(".cargo-build-lock"))?;
    lock.lock().context("cannot wait for cargo")?;
    if to.exists() {
        return Ok(());
    }
    let new = to.with_extension("new");
    let _ = std::fs::remove_dir_all(&new);
    std::fs::create_dir_all(&new).with_context(|| format!("cannot create {}", new.display()))?;
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(from.join("build")).arg(&new);
    succeed(copy, "cp")?;
    // For our own crates cargo goes by the times of files: it would take them for those of an older commit.
    for entry in std::fs::read_dir(new.join("build"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("mtm") {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    std::fs::rename(&new, &to).with_context(|| format!("cannot create {}", to.display()))
}

/// Settings that make a server load extensions from `tree`.
///
/// # Errors
/// When `tree` cannot be written.
pub fn settings(tree: &Path) -> Result<Vec<(String, String)>> {
    let library = format!("{}:$libdir", libraries(tree).display());
    let mut settings = vec![("dynamic_library_path".into(), library)];
    if major() >= 18 {
        let share = extensions(tree);
        let share = share.parent().unwrap_or(&share).display().to_string();
        settings.push(("extension_control_path".into(), format!("$system:{share}")));
    } else if only_extensions().is_none() {
        settings.push(("extension_destdir".into(), destination(tree)?.display().to_string()));
    }
    Ok(settings)
}

/// Where a server finds its own directory of extensions again, with the files in `tree`.
fn destination(tree: &Path) -> Result<PathBuf> {
    let Some(root) = own_root() else { return Ok(tree.to_path_buf()) };
    let destination = tree.join("own");
    let link = destination.join(root.strip_prefix("/").unwrap_or(&root));
    if !link.exists() {
        let parent = link.parent().context("a server is not in /")?;
        std::fs::create_dir_all(parent)
            .and_then(|()| std::os::unix::fs::symlink(tree, &link))
            .with_context(|| format!("cannot create {}", link.display()))?;
    }
    Ok(destination)
}

/// Where the libraries are in `tree`.
fn libraries(tree: &Path) -> PathBuf {
    tree.join(format!("usr/lib/postgresql/{}/lib", major()))
}

/// Where servers that load from `tree` find the control and SQL files of extensions.
#[must_use]
pub fn extensions(tree: &Path) -> PathBuf {
    only_extensions().unwrap_or_else(|| packaged(tree))
}

/// Where a package has these files.
fn packaged(tree: &Path) -> PathBuf {
    tree.join(format!("usr/share/postgresql/{}/extension", major()))
}

/// The library in `tree`.
#[must_use]
pub fn staged(tree: &Path) -> PathBuf {
    libraries(tree).join("multimaster.so")
}

/// Copies the library, control and SQL files into `tree`.
///
/// # Errors
/// When one of them is missing or cannot be written.
pub fn stage(library: &Path, tree: &Path) -> Result<()> {
    stage_from(&repository(), library, tree)
}

/// The same for a library that was built from other `sources`.
///
/// # Errors
/// As [`stage`].
pub fn stage_from(sources: &Path, library: &Path, tree: &Path) -> Result<()> {
    lay_out(sources, library, &libraries(tree), &extensions(tree))
}

/// The same for a package.
///
/// # Errors
/// As [`stage`].
pub fn stage_package(library: &Path, tree: &Path) -> Result<()> {
    lay_out(&repository(), library, &libraries(tree), &packaged(tree))
}

fn lay_out(sources: &Path, library: &Path, lib: &Path, share: &Path) -> Result<()> {
    for directory in [lib, share] {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    replace(library, &lib.join("multimaster.so"))?;
    let source = sources.join("mtm-ext");
    let mut controls = 0;
    for (directory, ending) in [(source.clone(), "control"), (source.join("sql"), "sql")] {
        let Ok(entries) = std::fs::read_dir(&directory) else {
            continue;
        };
        for entry in entries {
            let path = entry?.path();
            if path.extension().is_some_and(|end| end == ending) {
                let name = path.file_name().context("a file has a name")?;
                write(&script(&path, share)?, &share.join(name))?;
                controls += usize::from(ending == "control");
            }
        }
    }
    if controls == 0 {
        bail!("no control file in {}", source.display());
    }
    Ok(())
}

/// A file of an extension as a server needs it in `share`. Released scripts stay as they are; one of them
/// names a function that has another argument since 17.
fn script(path: &Path, share: &Path) -> Result<Vec<u8>> {
    let text = read(path)?;
    let text = String::from_utf8(text).with_context(|| format!("in {}", path.display()))?;
    if major() < 17 {
        // Where nothing else is set, this is the server's own directory.
        let here = only_extensions().is_some_and(|only| only == share);
        return Ok(if here { text.replace("$libdir/", "") } else { text }.into_bytes());
    }
    let emit = |content: &str| format!("pg_logical_emit_message(boolean, text, {content}");
    let newer = ["text", "bytea"].into_iter().fold(text, |text, content| {
        text.replace(&format!("{})", emit(content)), &format!("{}, boolean)", emit(content)))
    });
    Ok(newer.into_bytes())
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Puts what was built into its place, with the name of this build.
fn replace(from: &Path, to: &Path) -> Result<()> {
    let mut file = read(from)?;
    crate::release::write_into(&mut file)?;
    write(&file, to)
}

fn write(bytes: &[u8], to: &Path) -> Result<()> {
    let new = to.with_extension("new");
    let write = || -> std::io::Result<()> {
        let mut file = std::fs::File::create(&new)?;
        file.write_all(bytes)?;
        drop(file);
        let mode = PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&new, mode)?;
        std::fs::rename(&new, to)
    };
    write().with_context(|| format!("cannot write {}", to.display()))
}
