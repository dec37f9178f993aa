//! The one way to run a query of ours in the running transaction. Its names and operators are the server's own, whatever
//! path the client or the owner of the database has chosen: it may run with other rights than theirs.
#![allow(clippy::disallowed_types, reason = "this is what takes its place")]

use super::sqlrun::with_own_names;
use core::cell::Cell;
use pgrx::datum::DatumWithOid;
use pgrx::spi::{Result, SpiClient};
use pgrx::{FromDatum, IntoDatum};

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Whether such a query is under way.
pub fn is_running() -> bool {
    IS_RUNNING.get()
}

/// As [`pgrx::Spi`].
pub struct Spi;

impl Spi {
    /// For queries that only read, and give the transaction no number.
    pub fn connect<R>(body: impl FnOnce(&SpiClient<'_>) -> R) -> R {
        Self::connect_mut(|client| body(client))
    }

    /// For all others.
    pub fn connect_mut<R>(body: impl FnOnce(&mut SpiClient<'_>) -> R) -> R {
        struct Back(bool);
        impl Drop for Back {
            fn drop(&mut self) {
                IS_RUNNING.set(self.0);
            }
        }
        let _back = Back(IS_RUNNING.replace(true));
        with_own_names(|| pgrx::Spi::connect_mut(body))
    }

    /// The first value of the first row.
    pub fn get_one<A: FromDatum + IntoDatum>(query: &str) -> Result<Option<A>> {
        Self::get_one_with_args(query, &[])
    }

    /// The same of a query with parameters.
    pub fn get_one_with_args<A: FromDatum + IntoDatum>(
        query: &str,
        args: &[DatumWithOid<'_>],
    ) -> Result<Option<A>> {
        Self::connect_mut(|client| client.update(query, Some(1), args)?.first().get_one())
    }

    /// Executes a statement.
    pub fn run(query: &str) -> Result<()> {
        Self::connect_mut(|client| client.update(query, None, &[]).map(drop))
    }
}
