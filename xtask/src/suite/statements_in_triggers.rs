//! A trigger changes the schema while a foreign key waits for the rest of its statement's rows.

use super::arena::Arena;
use super::checks;
use anyhow::Result;

checks!("statements_in_triggers":
    within_a_cascade,
    between_a_child_and_its_parent,
);

/// A tree whose trigger runs the statements that a row has.
fn tree(a: &Arena, name: &str) -> Result<()> {
    let sql = format!(
        "CREATE TABLE {name}(id int PRIMARY KEY, up int REFERENCES {name} ON DELETE CASCADE ON UPDATE CASCADE, sql text);
         CREATE TABLE {name}_cache(id int PRIMARY KEY);
         CREATE FUNCTION {name}_runs() RETURNS trigger LANGUAGE plpgsql AS
           $$BEGIN EXECUTE coalesce(new.sql, old.sql, ''); RETURN coalesce(new, old); END$$;
         CREATE TRIGGER runs BEFORE INSERT OR UPDATE OR DELETE ON {name} FOR EACH ROW EXECUTE FUNCTION {name}_runs()"
    );
    a.run(1, &sql).map(drop)
}

fn within_a_cascade(a: &Arena) -> Result<()> {
    tree(a, "sit_tree")?;
    for (sql, afterwards) in [
        ("GRANT SELECT ON sit_tree TO PUBLIC", "SELECT"),
        ("TRUNCATE sit_tree_cache", "TRUNCATE sit_tree"),
        (
            "CREATE TABLE sit_made(); DROP TABLE sit_made",
            "ALTER TABLE sit_tree ALTER up TYPE bigint",
        ),
        ("TRUNCATE sit_tree_cache", "ALTER TABLE sit_tree DROP CONSTRAINT sit_tree_up_fkey"),
    ] {
        a.run(1, &format!("INSERT INTO sit_tree SELECT g, nullif(g / 2, 0), '{sql}' FROM generate_series(1, 7) g"))?;
        a.run(2, "UPDATE sit_tree SET id = 0 WHERE id = 1")?;
        a.expect("SELECT count(*) FROM sit_tree WHERE up = 0", "2")?;
        a.run(3, &format!("DELETE FROM sit_tree WHERE id = 0; {afterwards}"))?;
        a.expect("SELECT count(*) FROM sit_tree", "0")?;
    }
    Ok(())
}

fn between_a_child_and_its_parent(a: &Arena) -> Result<()> {
    tree(a, "sit_late")?;
    a.run(1, "INSERT INTO sit_late VALUES (2, 1, NULL), (1, NULL, 'CREATE TABLE sit_tenant()')")?;
    a.expect("SELECT count(*), to_regclass('sit_tenant') FROM sit_late", "2,sit_tenant")
}
