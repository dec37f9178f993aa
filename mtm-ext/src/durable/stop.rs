//! Where a node stood when its server was stopped. A server that has written since without this
//! library has rows that no other node has, and nothing in its log tells the others.

use super::{STAYS_OUT, file, stay_out};
use crate::config;
use crate::pg::control_file;

/// The number of the next transaction when the server was stopped; absent while it runs.
const STOPPED: &str = "stopped";

/// At the end of a node's server.
pub fn note() {
    if config::exists()
        && let Some(next) = control_file::stopped_before()
        && let Err(error) = file::write(STOPPED, next.to_string().as_bytes())
    {
        pgrx::log!("multimaster: could not note where this node stops: {error}");
    }
}

/// At the start of a node's server: a node whose server has written without it stays out.
pub fn compare() {
    let noted = file::read(STOPPED).ok().flatten();
    let noted = noted.and_then(|bytes| String::from_utf8(bytes).ok()?.trim().parse::<u64>().ok());
    let written = noted.and_then(|noted| match control_file::stopped_before() {
        Some(now) => (now > noted)
            .then(|| format!("{} transaction(s), autovacuum's among them, have", now - noted)),
        // It was not shut down after that run, so the control file does not know.
        None => Some("transactions may have".to_owned()),
    });
    if let Some(written) = written
        && matches!(file::read(STAYS_OUT), Ok(None))
    {
        let why = format!(
            "this server has run without the library \"multimaster\", and {written} written meanwhile, which no \
             other node knows of; compare its data with another node's, make them equal and run SELECT \
             mtm.return_to_cluster() here, or {}",
            crate::health::replacement_here()
        );
        stay_out("differs", &why);
    }
    if let Err(error) = file::remove(STOPPED) {
        // It would be taken for the state at the next start.
        error.raise();
    }
}
