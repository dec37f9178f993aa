//! Copies of new data directories, for runs that make hundreds of servers: `initdb` computes for a second.
//!
//! Each port has its own, so that servers which run at the same time have different system identifiers.

use crate::server::{Server, succeed};
use anyhow::Result;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

static DIRECTORY: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Keeps copies in a new directory beside `cluster` while `work` runs, if one can be made there.
pub fn during<T>(cluster: &Path, work: impl FnOnce() -> T) -> T {
    let set = |to| *DIRECTORY.lock().unwrap_or_else(PoisonError::into_inner) = to;
    let directory = cluster.with_extension(format!("initdb-{}", std::process::id()));
    let parent = directory.parent().map_or(Ok(()), std::fs::create_dir_all);
    if parent.and_then(|()| std::fs::create_dir(&directory)).is_err() {
        return work();
    }
    set(Some(directory.clone()));
    let result = work();
    set(None);
    let _ = std::fs::remove_dir_all(directory);
    result
}

/// Gives a server a new data directory.
///
/// # Errors
/// With what `initdb` or `cp` said.
pub fn initdb(server: &Server) -> Result<()> {
    let directory = DIRECTORY.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let Some(directory) = directory else { return server.initdb() };
    let template = Server::new(server.id, &directory.join(server.port.to_string()), server.port);
    if !template.data.exists() {
        template.initdb()?;
    }
    server.make_home()?;
    let mut copy = Command::new("cp");
    copy.arg("-aT").arg(&template.data).arg(&server.data);
    succeed(copy, "cp")
}
