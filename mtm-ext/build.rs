//! Compares the functions that `src` declares by hand with the server's own headers, and takes from
//! these what the bindings of pgrx lack. A declaration that is wrong is an error here, not a crash later.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo:rerun-if-changed=src");
    println!("cargo:rerun-if-env-changed=PGRX_PG_CONFIG_PATH");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let major = (15..=18)
        .find(|major| env::var_os(format!("CARGO_FEATURE_PG{major}")).is_some())
        .expect("one of the features pg15 to pg18 is needed");
    let config = env::var("PGRX_PG_CONFIG_PATH").unwrap_or_else(|_| "pg_config".to_owned());
    let version = said_by(Command::new(&config).arg("--version"));
    assert!(
        version.contains(&format!(" {major}")),
        "PGRX_PG_CONFIG_PATH is {config}, which is of {}, but the feature pg{major} is set",
        version.trim()
    );

    let mut declared = String::new();
    visit(Path::new("src"), major, &mut declared);
    fs::write(out.join("declared.h"), declared).expect("cannot write declared.h");
    let program = out.join("server");
    let mut cc = Command::new("cc");
    cc.args(["-std=gnu11", "-w", "-o"])
        .arg(&program)
        .arg("src/pg/compat/server.c")
        .arg("-I")
        .arg(&out);
    for what in ["--includedir-server", "--includedir"] {
        cc.arg("-I").arg(said_by(Command::new(&config).arg(what)).trim());
    }
    said_by(&mut cc);
    fs::write(out.join("server.rs"), said_by(&mut Command::new(program)))
        .expect("cannot write server.rs");
}

fn said_by(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed:\n{errors}");
    String::from_utf8_lossy_owned(output.stdout)
}

/// Adds the declarations of all files that are compiled for this version.
fn visit(directory: &Path, major: u32, declared: &mut String) {
    let mut entries: Vec<_> = fs::read_dir(directory).expect("sources").flatten().collect();
    entries.sort_by_key(fs::DirEntry::path);
    for path in entries.iter().map(fs::DirEntry::path) {
        if path.is_dir() {
            visit(&path, major, declared);
        } else if path.extension().is_some_and(|ending| ending == "rs") && is_for(&path, major) {
            let text = fs::read_to_string(&path).expect("a source is text");
            for block in text.split("unsafe extern \"C-unwind\" {").skip(1) {
                let end = block.find('}').unwrap_or(block.len());
                let lines = block[..end].lines().map(|line| line.split("//").next().unwrap_or(""));
                for one in lines.collect::<Vec<_>>().join(" ").split(';') {
                    declared.extend(function(one));
                }
            }
        }
    }
}

/// Files of `compat` are named after the versions that they are for.
fn is_for(path: &Path, major: u32) -> bool {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let number = |prefix: &str| name.strip_prefix(prefix)?.parse::<u32>().ok();
    match (number("pg"), number("until")) {
        (Some(15), _) => major == 15,
        (Some(since), _) => major >= since,
        (_, Some(last)) => major <= last,
        _ => true,
    }
}

/// The line of C for one declaration.
fn function(text: &str) -> Option<String> {
    let (before, rest) = text.split_once("fn ")?;
    let (name, rest) = rest.split_once('(')?;
    let (arguments, result) = rest.rsplit_once(')')?;
    let name = before.split('"').nth(1).unwrap_or(name);
    let mut types = vec![result.trim().strip_prefix("->").map_or_else(|| "void".to_owned(), in_c)];
    let arguments = arguments.split(',').filter_map(|argument| argument.split_once(':'));
    types.extend(arguments.map(|(_, kind)| in_c(kind)));
    if types.len() == 1 {
        types.push("void".to_owned());
    }
    Some(format!("DECLARED({name}, {});\n", types.join(", ")))
}

/// What a type is called in C.
fn in_c(kind: &str) -> String {
    let kind = kind.trim();
    if let Some(to) = kind.strip_prefix("*mut ").or_else(|| kind.strip_prefix("*const ")) {
        return format!("{} *", in_c(to));
    }
    let name = kind.strip_suffix("::Type").unwrap_or(kind);
    match name.rsplit("::").next().unwrap_or(name) {
        "c_char" => "char",
        "c_int" => "int",
        "c_long" => "long",
        "c_void" => "void",
        "usize" => "size_t",
        "isize" => "ssize_t",
        "u8" => "uint8",
        "i16" => "int16",
        "u32" => "uint32",
        "u64" => "uint64",
        other => other,
    }
    .to_owned()
}
