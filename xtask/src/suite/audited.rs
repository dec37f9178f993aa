//! Other extensions' hooks find on a peer what they would find in a client's session.

use super::arena::Arena;
use super::checks;
use crate::cluster::Kind;
use crate::server::compile_module;
use anyhow::Result;

checks!("audited":
    schema_changes_are_applied,
);

fn schema_changes_are_applied(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let source = a.cluster.dir.join("auditor.c");
    std::fs::write(&source, include_str!("auditor.c"))?;
    let libraries = format!("multimaster, {}", compile_module(&source)?.display());
    let own =
        Arena::new(a.cluster.another("audited", &[("shared_preload_libraries", &libraries)])?);
    let changes = [
        "CREATE TABLE kept(id int PRIMARY KEY)",
        "INSERT INTO kept VALUES (1); CREATE INDEX ON kept(id); CREATE UNLOGGED TABLE own(up int REFERENCES kept)",
        // Each node checks its own rows when all else is applied.
        "ALTER TABLE kept ALTER id TYPE bigint USING id + 0",
    ];
    let applied = changes.into_iter().try_for_each(|change| own.run(1, change).map(drop));
    own.cluster.destroy()?;
    applied
}
