//! PostgreSQL's programs that read the old side, and what they write.

use crate::sql::Node;
use anyhow::{Context, Result, ensure};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

/// The entries of an archive for the extension. Those for what is in its schema begin with the last words.
const EXTENSION: [&str; 2] = ["EXTENSION - multimaster", "COMMENT - EXTENSION multimaster"];
const RIGHTS_IN_ITS_SCHEMA: &str = "ACL mtm ";
/// Schemas whose entries look like those: names have no quotes there.
pub(super) const ALIKE: &str =
    "SELECT oid::regnamespace FROM pg_namespace WHERE nspname ~ '^mtm\\s'";

/// Where the programs of a major version are.
///
/// # Errors
/// When they are not installed.
pub(super) fn programs(given: &Path, major: u32) -> Result<PathBuf> {
    let debian = Path::new("/usr/lib/postgresql").join(major.to_string()).join("bin");
    let fits = |place: &PathBuf| {
        let said = Command::new(place.join("pg_dump")).arg("--version").output();
        said.is_ok_and(|said| version(&String::from_utf8_lossy(&said.stdout)) == Some(major))
    };
    [given.to_owned(), debian].into_iter().find(fits).with_context(|| {
        format!("pg_dump of PostgreSQL {major} is needed here; say where it is with --programs")
    })
}

/// The major version in `pg_dump (PostgreSQL) 15.20 (Debian 15.20-0+deb12u1)`.
fn version(said: &str) -> Option<u32> {
    let number = said.split_whitespace().nth(2)?;
    number.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// One of them, about to read a side.
pub(super) fn program(programs: &Path, name: &str, side: &Node) -> Command {
    let mut command = Command::new(programs.join(name));
    side.connect(&mut command);
    command.args(["--no-password", "--encoding=UTF8"]);
    // The database's owner can set a zone in which constants are written as other moments.
    command.env("PGTZ", "UTC");
    command
}

/// What `dump` makes of a node, as a script without the extension: the new side has its own, or none. Before
/// version 17 `pg_dump` cannot leave one out, but `pg_restore` takes a list.
pub(super) fn without_extension(programs: &Path, mut dump: Command) -> Result<String> {
    dump.args(["--exclude-schema=mtm", "--format=custom"]);
    let archive = output(dump, &[])?;
    let mut list = Command::new(programs.join("pg_restore"));
    list.arg("--list");
    let list = wanted(&text(list, &archive)?);

    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_nanos();
    let path = std::env::temp_dir().join(format!("mtmctl-{}-{now}.list", std::process::id()));
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
    let mut file = file.with_context(|| format!("could not create \"{}\"", path.display()))?;
    let mut restore = Command::new(programs.join("pg_restore"));
    restore.args(["--no-tablespaces", "--file=-", "--use-list"]).arg(&path);
    let written = file.write_all(list.as_bytes()).map_err(anyhow::Error::from);
    let script = written.and_then(|()| text(restore, &archive));
    std::fs::remove_file(&path)?;
    script
}

/// The lines of an archive's list that are not the extension's. Each begins with three numbers.
fn wanted(list: &str) -> String {
    let is_wanted = |line: &&str| {
        let entry = line.splitn(4, ' ').nth(3).unwrap_or_default().trim_end();
        !EXTENSION.contains(&entry) && !entry.starts_with(RIGHTS_IN_ITS_SCHEMA)
    };
    list.lines().filter(is_wanted).flat_map(|line| [line, "\n"]).collect()
}

/// A dump in which psql finds none of its variables. The server writes a slice as `a[:"ENCODING".f()]`, of which psql
/// would make the call of another function. `pg_dump` doubles quotes in all literals, and writes comments with `--` only.
pub(super) fn for_psql(dump: &str) -> String {
    let (mut script, mut rest) = (String::with_capacity(dump.len()), dump);
    while let Some(at) = rest.find(['\'', '"', '$', '-', ':']) {
        let token = &rest[at..];
        let until = |from: usize, end: &str| {
            token[from..].find(end).map_or(token.len(), |at| from + at + end.len())
        };
        let length = match token.as_bytes() {
            [b'\'' | b'"', ..] => until(1, &token[..1]),
            [b'-', b'-', ..] => until(2, "\n"),
            [b':', b':', ..] => 2,
            // Otherwise a parameter; names with this sign have quotes.
            [b'$', next, ..] if !next.is_ascii_digit() => {
                let quote = &token[..until(1, "$")];
                until(quote.len(), quote)
            }
            _ => 1,
        };
        script.push_str(&rest[..at + length]);
        if &token[..length] == ":" {
            script.push(' ');
        }
        rest = &token[length..];
    }
    script + rest
}

/// The text that a program writes when it reads `input`.
pub(super) fn text(command: Command, input: &[u8]) -> Result<String> {
    String::from_utf8(output(command, input)?).context("a dump is no UTF-8")
}

fn output(mut command: Command, input: &[u8]) -> Result<Vec<u8>> {
    let program = command.get_program().to_string_lossy().into_owned();
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("could not run \"{program}\""))?;
    let mut reads = child.stdin.take().context("a program has no input")?;
    let output = std::thread::scope(|scope| {
        // It may not need all of it; if it fails, its exit status says so.
        scope.spawn(move || reads.write_all(input).ok());
        child.wait_with_output()
    })?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colons_of_slices_change() {
        for before in [
            "-- it's: a\n",
            r"'a'':b\\'",
            r#""a"":'b""#,
            "$_$ $$ ':a $_$",
            "$$:a$$",
            "$1::int - $2",
        ] {
            let slice = for_psql(&format!("{before} a[x:\"PORT\"]"));
            assert_eq!(slice, format!("{before} a[x: \"PORT\"]"));
        }
    }

    #[test]
    fn versions_are_read() {
        assert_eq!(version("pg_dump (PostgreSQL) 15.20 (Debian 15.20-0+deb12u1)\n"), Some(15));
        assert_eq!(version("pg_dump (PostgreSQL) 19beta1"), Some(19));
        assert_eq!(version(""), None);
    }

    #[test]
    fn only_the_extension_is_left_out() {
        let its = "2; 3079 16386 EXTENSION - multimaster \n8; 0 0 COMMENT - EXTENSION multimaster \n\
             9; 0 0 ACL mtm FUNCTION write_locally() postgres\n";
        let others = "3; 3079 16390 EXTENSION - hstore \n5; 1259 16514 TABLE public multimaster mtm\n\
             7; 0 0 ACL mtm2 TABLE t mtm\n";
        assert_eq!(wanted(&format!("{its}{others}")), others);
    }
}
