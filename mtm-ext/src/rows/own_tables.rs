//! Which tables are the extension's own.

/// Tables of the extension: every node has its own rows. Users may have tables in schema mtm too,
/// where a user of that name has the default search_path.
pub const OWN_TABLES: [&[u8]; 3] =
    [b"sequence_definitions", b"full_identities", b"recovered_progress"];

/// Whether that is such a table.
pub fn is_bookkeeping(schema: &[u8], name: &[u8]) -> bool {
    schema == b"mtm" && OWN_TABLES.contains(&name)
}
