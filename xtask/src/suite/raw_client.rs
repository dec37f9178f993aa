//! A client that sends exactly the messages it is told to.

use crate::server::DATABASE;
use anyhow::{Context, Result, bail};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A superuser's session.
pub(super) struct RawClient {
    pub(super) socket: TcpStream,
}

impl RawClient {
    /// `settings` are names and values in turn.
    pub(super) fn connect(port: u16, settings: &[&str], patience: Duration) -> Result<Self> {
        let mut this = Self { socket: TcpStream::connect(("127.0.0.1", port))? };
        this.socket.set_read_timeout(Some(patience))?;
        let words = [&["user", DATABASE, "database", DATABASE], settings, &["\0"]].concat();
        this.send(None, &[&196_608_u32.to_be_bytes(), words.join("\0").as_bytes()].concat())?;
        this.until(b'Z')?;
        Ok(this)
    }

    pub(super) fn send(&mut self, kind: Option<u8>, body: &[u8]) -> Result<()> {
        let mut bytes: Vec<u8> = kind.into_iter().collect();
        bytes.extend(u32::try_from(body.len() + 4)?.to_be_bytes());
        bytes.extend(body);
        Ok(self.socket.write_all(&bytes)?)
    }

    pub(super) fn next(&mut self) -> Result<(u8, Vec<u8>)> {
        let mut head = [0; 5];
        self.socket.read_exact(&mut head)?;
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let mut body = vec![0; length.checked_sub(4).context("a length")?];
        self.socket.read_exact(&mut body)?;
        if head[0] == b'E' {
            bail!("the server fails: {}", String::from_utf8_lossy(&body));
        }
        Ok((head[0], body))
    }

    /// Calls a function of one argument by its number, without a query.
    pub(super) fn call(&mut self, function: u32, argument: &str) -> Result<()> {
        let length = u32::try_from(argument.len())?.to_be_bytes();
        // No formats, which means text; one argument; a result as text.
        let body =
            [&function.to_be_bytes()[..], &[0, 0, 0, 1], &length, argument.as_bytes(), &[0, 0]];
        self.send(Some(b'F'), &body.concat())?;
        self.until(b'Z')
    }

    pub(super) fn until(&mut self, wanted: u8) -> Result<()> {
        while self.next()?.0 != wanted {}
        Ok(())
    }
}
