//! The package on Debian machines without Rust and without this repository: three become a cluster by
//! the steps that README gives, word for word, and a fourth joins by those of docs/operations.md.

use crate::artefacts::Profile;
use crate::host::{default_directory, is_root, repository};
use crate::server::{said_by, succeed};
use crate::suite::Tally;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// The machines, their network and what must be true of them.
const MACHINES: &str = include_str!("machines.sh");

/// The section of README with the steps.
const SECTION: &str = "## On your own servers";
/// That of docs/operations.md.
const JOINING: &str = "## Adding a node";
/// The same for one that is lost.
const REPLACING: &str = "## Replacing a node";

/// Makes the package, installs it and forms a cluster. Nothing if that needs root.
///
/// # Errors
/// With all that was said when a step fails.
pub fn run(profile: Profile) -> Result<Option<Tally>> {
    let Some(root) = prepare()? else {
        println!("Not tried: only root can make machines of their own.");
        return Ok(None);
    };
    let home = default_directory("install")?;
    let package = crate::deb::make(profile, &home.join("package"))?.deb;
    let steps = steps_in("README.md", SECTION, 3)?;
    let joining = steps_in("docs/operations.md", JOINING, 2)?;
    let replacing = steps_in("docs/operations.md", REPLACING, 1)?;

    let work = home.join("machines");
    let _ = std::fs::remove_dir_all(&work);
    std::fs::create_dir_all(&work)?;
    let write = |name: &str, text: &str| -> Result<_> {
        let file = work.join(name);
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        Ok(file)
    };
    let script = write("machines.sh", MACHINES)?;
    let (on_all, on_one) = (write("on_all", &steps[1])?, write("on_one", &steps[2])?);
    let (on_new, by_hand) = (write("on_new", &joining[0])?, write("by_hand", &joining[1])?);
    let on_lost = write("on_lost", &replacing[0])?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--net", "--fork", "--kill-child", "bash"]).arg(script);
    command.args([&root, &work, &package, &on_all, &on_one, &on_new, &on_lost, &by_hand]);
    command.env("LC_ALL", "C.UTF-8");
    let said = said_by(command, "installing by the steps of the manual")?;
    let mut tally = Tally::default();
    for fact in said.lines().filter(|line| line.starts_with("ok ")) {
        println!("  {fact}");
        tally.passed += 1;
    }
    std::fs::remove_dir_all(&work)?;
    Ok(Some(tally))
}

/// The machines' root directory, which is made unless it is there. Nothing if that needs root.
///
/// # Errors
/// When it cannot be made.
pub fn prepare() -> Result<Option<PathBuf>> {
    static MAKING: Mutex<()> = Mutex::new(());
    if !is_root() {
        return Ok(None);
    }
    let _making = MAKING.lock().unwrap_or_else(PoisonError::into_inner);
    crate::packages::ensure_for_machines()?;
    let home = default_directory("install")?;
    let root = home.join("debian");
    if !root.exists() {
        debian(&home, &root)?;
    }
    Ok(Some(root))
}

/// A Debian with `PostgreSQL` and nothing else.
fn debian(home: &Path, root: &Path) -> Result<()> {
    eprintln!("Making a Debian root directory with PostgreSQL (120 MB to download)");
    std::fs::create_dir_all(home)?;
    let sources = home.join("sources.list");
    std::fs::write(&sources, crate::apt::places("deb")?.join("\n") + "\n")?;
    let new = home.join("new");
    let _ = std::fs::remove_dir_all(&new);
    let mut make = Command::new("mmdebstrap");
    make.args(["--variant=minbase", "--include=postgresql-15,sudo", "bookworm"]);
    succeed(
        {
            make.arg(&new).arg(&sources);
            make
        },
        "mmdebstrap",
    )?;
    std::fs::rename(&new, root).context("cannot move the root directory to its place")
}

/// So many blocks of commands that a file of this repository has in a section.
pub(crate) fn steps_in(file: &str, section: &str, count: usize) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(repository().join(file))?;
    let steps = steps(&text, section);
    ensure!(
        steps.len() == count,
        "{file} has {} blocks of commands below {section:?}",
        steps.len()
    );
    Ok(steps)
}

/// The blocks of commands of the section, in their order.
fn steps(text: &str, section: &str) -> Vec<String> {
    let section = text.split_once(section).map_or("", |pair| pair.1);
    let section = section.split("\n## ").next().unwrap_or("");
    let blocks = section.split("```sh\n").skip(1);
    blocks.filter_map(|block| Some(block.split_once("```")?.0.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_the_blocks_of_one_section() {
        let text = format!(
            "```sh\na\n```\n{SECTION}\n\n```sh\nb\nc\n```\n\n```sql\nd\n```\n```sh\ne\n```\n\n## Next\n```sh\nf\n```\n"
        );
        assert_eq!(steps(&text, SECTION), ["b\nc\n", "e\n"]);
    }
}
