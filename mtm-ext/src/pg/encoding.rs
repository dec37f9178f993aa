//! The border between the database's encoding and UTF-8, in which Rust's strings are, and what our sessions on other
//! nodes read and write. pgrx converts nothing: it hands strings out as they are, and takes in only ASCII.
//!
//! What merely passes through stays bytes. Conversions need a transaction, and raise an ERROR for a character that
//! the other encoding does not have.

use super::{parse, sqlrun};
use core::ffi::{c_char, c_int};
use pgrx::callconv::{BoxRet, FcInfo};
use pgrx::pg_sys::{self, Datum, Oid, pg_enc};
use pgrx::{FromDatum, IntoDatum};

/// Whether texts of this database are converted. Those of SQL_ASCII are taken for UTF-8.
pub fn converts() -> bool {
    // SAFETY: reads a variable of this process.
    let encoding = unsafe { pg_sys::GetDatabaseEncoding() };
    encoding != pg_enc::PG_UTF8 as c_int && encoding != pg_enc::PG_SQL_ASCII as c_int
}

/// Whether another database has the encoding of this one, or is gone. Inside a transaction.
pub fn is_that_of(database: Oid) -> bool {
    let cache = pg_sys::SysCacheIdentifier::DATABASEOID as c_int;
    // SAFETY: a cache look-up; the row is read before it is given back.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, database.into());
        row.is_null() || {
            let theirs = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_database>()).encoding;
            pg_sys::ReleaseSysCache(row);
            theirs == pg_sys::GetDatabaseEncoding()
        }
    }
}

/// A text of the database as a string.
pub fn as_utf8(text: &[u8]) -> String {
    String::from_utf8_lossy_owned(convert(text, pg_sys::pg_server_to_any))
}

/// A string as a text of the database.
pub fn as_database(text: &str) -> Vec<u8> {
    convert(text.as_bytes(), pg_sys::pg_any_to_server)
}

/// Words for people that are valid in the database, wherever their parts come from. This never fails.
pub fn readable(text: String) -> String {
    if converts() { text.replace(|c: char| !c.is_ascii(), "?") } else { text }
}

/// The same for an error that must keep its SQLSTATE: a character that the client's encoding lacks would make it 22P05.
pub fn for_client(text: String) -> String {
    if is_that_of_client() { readable(text) } else { text.replace(|c: char| !c.is_ascii(), "?") }
}

fn is_that_of_client() -> bool {
    // SAFETY: reads variables of this process.
    unsafe { pg_sys::pg_get_client_encoding() == pg_sys::GetDatabaseEncoding() }
}

fn convert(text: &[u8], by: unsafe fn(*const c_char, c_int, c_int) -> *mut c_char) -> Vec<u8> {
    if text.is_ascii() || !converts() {
        return text.to_vec();
    }
    let text = parse::c_text(text);
    // The server looks for conversions on the path.
    // SAFETY: both functions return the same text, or a palloc'd one that ends with a zero byte.
    sqlrun::with_own_names(|| unsafe {
        let converted = by(text.as_ptr(), text.count_bytes() as c_int, pg_enc::PG_UTF8 as c_int);
        let bytes = parse::bytes(converted);
        if converted.cast_const() != text.as_ptr() {
            pg_sys::pfree(converted.cast());
        }
        bytes
    })
}

/// A value of type `text` in the database's encoding: for queries, and for results of our functions. Their arguments
/// are `&[u8]`.
#[derive(Debug, Default)]
pub struct SqlText(pub Vec<u8>);

impl From<String> for SqlText {
    fn from(text: String) -> Self {
        Self(as_database(&text))
    }
}

impl From<SqlText> for String {
    fn from(text: SqlText) -> Self {
        as_utf8(&text.0)
    }
}

impl FromDatum for SqlText {
    unsafe fn from_polymorphic_datum(datum: Datum, is_null: bool, of: Oid) -> Option<Self> {
        // SAFETY: the caller's promise; values of `text` are made like those of `bytea`.
        unsafe { Vec::<u8>::from_polymorphic_datum(datum, is_null, of) }.map(Self)
    }
}

impl IntoDatum for SqlText {
    fn into_datum(self) -> Option<Datum> {
        self.0.into_datum()
    }

    fn type_oid() -> Oid {
        pg_sys::TEXTOID
    }
}

// SAFETY: values of `text` are made like those of `bytea`.
unsafe impl BoxRet for SqlText {
    unsafe fn box_into<'fcx>(self, call: &mut FcInfo<'fcx>) -> pgrx::datum::Datum<'fcx> {
        // SAFETY: the caller's promise.
        unsafe { self.0.box_into(call) }
    }
}

pgrx::impl_sql_translatable!(SqlText, "text");

/// A WARNING where an ERROR would restart the server, as when commit is decided. A character that the client's encoding
/// lacks would be one, also in the context. `detail` is ASCII.
pub fn warn_without_error(code: pgrx::PgSqlErrorCode, message: &str, detail: &str) {
    // SAFETY: variables of this process; the context is put back.
    unsafe {
        let converts = !is_that_of_client();
        let message = message.replace(|one: char| converts && !one.is_ascii(), "?");
        let context = (&raw mut pg_sys::error_context_stack).replace(core::ptr::null_mut());
        crate::report::say(pgrx::PgLogLevel::WARNING, code, message, detail, "");
        pg_sys::error_context_stack = context;
    }
}
