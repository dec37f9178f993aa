//! Columns that have other names on a node. To add the one and drop the other would lose their values and their order.

use super::name_lists::{names, renamed};
use super::{Finding, OWNER_FIRST, commented};

/// What a column has in place of a statement where it is inherited, as `definitions.sql` says it.
const INHERITED: &str = "-- It comes with the column of the parent.";
const NAMES_FIRST: &str = "-- Columns have other names on that node. Mend that, and compare again.";
/// One may as well have been dropped, and another one added.
pub(super) const IF_SAME: &str = "-- If these are the same columns (otherwise drop them there): ";

/// Renames them, in place of all other repairs of their table or type on that node.
pub(super) fn rename(all: &mut [Finding]) {
    let renames = |(at, whole)| Some((at, statements(whole)?));
    for (at, statements) in all.iter().enumerate().filter_map(renames).collect::<Vec<_>>() {
        let Finding { object, relation, on, .. } = all[at].clone();
        let of_type = format!(" of {object}");
        let (mut is_inherited, mut has_parents) = (false, true);
        for one in all.iter_mut().filter(|one| one.on == on && one.relation == relation) {
            // Only its owner renames them.
            if (relation.is_some() || one.object.ends_with(&of_type)) && !one.is(&["owner of "]) {
                is_inherited |= one.repair == INHERITED;
                has_parents &= !(one.object.starts_with("parent ") && one.found.is_none());
                NAMES_FIRST.clone_into(&mut one.repair);
            }
        }
        all[at].repair = if is_inherited && has_parents {
            INHERITED.to_owned()
        } else {
            commented(&format!("{IF_SAME}{statements}"))
        };
    }
}

/// For a table or a composite type of which some columns have names that the other node does not know.
fn statements(whole: &Finding) -> Option<String> {
    let (alters, end) = match whole.object.strip_prefix("type ") {
        _ if whole.repair == OWNER_FIRST => return None,
        Some(name) => (format!("ALTER TYPE {name} RENAME ATTRIBUTE"), " CASCADE"),
        None => {
            let name = whole.object.trim_start_matches("foreign ").strip_prefix("table ")?;
            (format!("ALTER TABLE {name} RENAME"), "")
        }
    };
    let (found, expected) = (names(whole.found.as_ref()?)?, names(whole.expected.as_ref()?)?);
    let rename = |(old, new)| format!("{alters} {old} TO {new}{end}");
    let all: Vec<String> = renamed(&found, &expected)?.into_iter().map(rename).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_hide_commas_and_parentheses() {
        assert_eq!(names(r#"(a, "b"", c)") INHERITS (d)"#).unwrap(), ["a", r#""b"", c)""#]);
        assert_eq!(names("AS ENUM ('a')"), None);
    }
}
