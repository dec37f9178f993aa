//! What mends the values of an enum. No value can be taken away again, so that depends on what the node has.

/// Statements that give an enum the `expected` values; `None` if one is too many or in another place.
pub(super) fn change(object: &str, found: &str, expected: &str) -> Option<String> {
    let name = object.strip_prefix("type ")?;
    let (found, expected) = (values(found)?, values(expected)?);
    let changes = added(&found, &expected).or_else(|| renamed(&found, &expected))?;
    let statements = changes.iter().map(|change| format!("ALTER TYPE {name} {change}"));
    Some(statements.collect::<Vec<_>>().join("; "))
}

/// The literals of a definition, as the server has quoted them.
fn values(definition: &str) -> Option<Vec<&str>> {
    let list = definition.strip_circumfix("AS ENUM (", ')')?;
    let mut is_quoted = false;
    let values = list.split(|c| {
        is_quoted ^= c == '\'';
        c == ',' && !is_quoted
    });
    Some(values.map(str::trim).filter(|value| !value.is_empty()).collect())
}

/// If values are missing, and that is all. The last one comes first, so that each has one to stand before.
fn added(found: &[&str], expected: &[&str]) -> Option<Vec<String>> {
    let add = |(at, value): (usize, &&str)| match expected.get(at + 1) {
        Some(next) => format!("ADD VALUE {value} BEFORE {next}"),
        None => format!("ADD VALUE {value}"),
    };
    let missing = expected.iter().enumerate().rev().filter(|(_, value)| !found.contains(value));
    let there = expected.iter().filter(|value| found.contains(value));
    there.eq(found).then(|| missing.map(add).collect())
}

/// If some have names that the other node does not know, and that is all.
fn renamed(found: &[&str], expected: &[&str]) -> Option<Vec<String>> {
    let pairs = super::name_lists::renamed(found, expected)?.into_iter();
    Some(pairs.map(|(old, new)| format!("RENAME VALUE {old} TO {new}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(found: &str, expected: &str) -> String {
        change("type t", &format!("AS ENUM ({found})"), &format!("AS ENUM ({expected})"))
            .unwrap_or_default()
    }

    #[test]
    fn values_are_added_and_renamed() {
        assert_eq!(from("", "'a'"), "ALTER TYPE t ADD VALUE 'a'");
        assert_eq!(
            from("'b'", r"'it''s, a', 'b', E'\\'"),
            r"ALTER TYPE t ADD VALUE E'\\'; ALTER TYPE t ADD VALUE 'it''s, a' BEFORE 'b'"
        );
        assert_eq!(from("'a', 'x'", "'a', 'b'"), "ALTER TYPE t RENAME VALUE 'x' TO 'b'");
    }

    #[test]
    fn nothing_else_is_tried() {
        for found in ["'a', 'b', 'c'", "'b', 'a'", "'b', 'x'", "'x'"] {
            assert_eq!(from(found, "'a', 'b'"), "", "{found}");
        }
        assert_eq!(change("type t", "AS integer", "AS ENUM ('a')"), None);
    }
}
