//! `cargo xtask package --image`: an OCI image with the package, made from Debian's packages, and for
//! `PostgreSQL` 16 from conda-forge's. No registry is needed, neither here nor where it is loaded.

mod archive;

use crate::apt::{newer, places, rules_of_age};
use crate::host::{USUAL, major};
use crate::server::succeed;
use anyhow::{Context, Result, bail};
pub use archive::Layer;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What the image is called where it was loaded, without its tag.
pub const NAME: &str = "localhost/multimaster";

/// The account gets a number that is the same in all images: volumes outlive them.
const ACCOUNT: &str = r#"set -e
echo 'postgres:x:999:' >>"$1/etc/group"
echo 'postgres:x:999:999:PostgreSQL administrator:/var/lib/postgresql:/bin/bash' >>"$1/etc/passwd""#;

/// For the locale `en_US`, which databases of the official image have, and for packed scripts.
const TOOLS: &str = "locales,xz-utils,zstd";

/// Installs the package beside Debian's server.
const INSTALL: &str = r#"set -e
cp 'PACKAGE' "$1/multimaster.deb"
chroot "$1" dpkg -i /multimaster.deb
rm "$1/multimaster.deb""#;

/// Where conda-forge's server is: where Debian's would be, so that the package's library is in its place.
const SIXTEEN: &str = "/usr/lib/postgresql/16";

/// Installs that server and the files of the package, which dpkg would refuse without Debian's server.
const UNPACK: &str = r#"set -e
mkdir -p "$1/usr/lib/postgresql" "$1/var/lib/postgresql"
mv 'SERVER' "$1/usr/lib/postgresql/16"
dpkg-deb --extract 'PACKAGE' "$1"
cd "$1/usr/lib/postgresql/16"
mv ../../../share/postgresql/16/extension/* share/extension
rm -rf include share/doc share/man"#;

/// Leaves nothing behind that belongs to a certain server or machine, and makes what each one needs.
const FINISH: &str = r#"set -e
rm -rf "$1"/etc/postgresql/* "$1"/var/lib/postgresql/* "$1/etc/apt/apt.conf.d/99mmdebstrap"
rm -f "$1"/etc/ssl/*/ssl-cert-snakeoil.* "$1/etc/hostname" "$1/etc/resolv.conf" "$1"/var/log/postgresql/*
chroot "$1" localedef -i en_US -c -f UTF-8 en_US.UTF-8
mkdir "$1/docker-entrypoint-initdb.d"
chown 999:999 "$1/var/lib/postgresql"
chmod 700 "$1/var/lib/postgresql""#;

/// Makes an image of the package `deb` in `out`. Returns the archive, which podman and docker load.
///
/// # Errors
/// When Debian's packages cannot be had, or a file cannot be written.
pub fn make(deb: &Path, out: &Path) -> Result<PathBuf> {
    let layer = layer(deb, &out.join("image"))?;
    let version = crate::release::name();
    let file = out.join(format!("multimaster-{version}-postgresql-{}.oci.tar", major()));
    layer.pack(&tag(), version, &file)?;
    layer.remove()?;
    Ok(file)
}

/// The tag is the major version of `PostgreSQL`, as in the official image.
#[must_use]
pub fn tag() -> String {
    major().to_string()
}

/// Makes the root directory of containers, below `directory`.
///
/// # Errors
/// As [`make`].
pub fn layer(deb: &Path, directory: &Path) -> Result<Layer> {
    crate::packages::ensure_for_machines()?;
    eprintln!("Making a Debian with PostgreSQL {} (120 MB to download)", major());
    let _ = std::fs::remove_dir_all(directory);
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let (suite, places) = suite(major(), &places("deb")?)?;
    let sources = directory.join("sources.list");
    std::fs::write(&sources, places.join("\n") + "\n")?;
    let root = directory.join("root.tar");
    let mut make = Command::new("mmdebstrap");
    make.arg("--variant=minbase").arg(format!("--include={TOOLS}"));
    let install = if major() == 16 {
        let server = directory.join("server");
        crate::sixteen::unpack_for(&server, Path::new(SIXTEEN))?;
        UNPACK.replace("SERVER", &in_quotes(&server))
    } else {
        make.arg(format!("--include=postgresql-{}", major()));
        INSTALL.to_owned()
    };
    for option in [
        "path-exclude=/usr/share/doc/*",
        "path-include=/usr/share/doc/*/copyright",
        "path-exclude=/usr/share/man/*",
    ] {
        make.arg(format!("--dpkgopt={option}"));
    }
    // It does not read the system's settings.
    make.args(rules_of_age()?.iter().map(|rule| format!("--aptopt={rule}")));
    make.arg(format!("--essential-hook={ACCOUNT}"));
    make.arg(format!("--customize-hook={}", install.replace("PACKAGE", &in_quotes(deb))));
    make.arg(format!("--customize-hook={FINISH}"));
    make.arg(suite).arg(&root).arg(&sources);
    succeed(make, "mmdebstrap")?;
    Layer::new(directory, &root)
}

/// A path as a shell takes it between single quotes.
fn in_quotes(path: &Path) -> String {
    path.display().to_string().replace('\'', r"'\''")
}

/// The suite of Debian for this major version, and the places of its packages.
fn suite(major: u32, places: &[String]) -> Result<(&'static str, Vec<String>)> {
    let suite = match major {
        USUAL | 16 => return Ok(("bookworm", places.to_vec())),
        17 => "trixie",
        18 => "sid",
        _ => bail!("no suite of Debian has PostgreSQL {major}, so there is no image of it"),
    };
    let all = newer(places).into_iter();
    Ok((suite, all.filter(|line| line.contains(&format!(" {suite} "))).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_comes_from_its_suite() {
        let own = vec!["deb http://deb.debian.org/debian bookworm main".to_owned()];
        assert_eq!(suite(15, &own).unwrap(), ("bookworm", own.clone()));
        let trixie = own[0].replace("bookworm", "trixie");
        assert_eq!(suite(17, &own).unwrap(), ("trixie", vec![trixie]));
        assert_eq!(suite(16, &own).unwrap(), ("bookworm", own.clone()));
        assert!(suite(14, &own).is_err());
    }
}
