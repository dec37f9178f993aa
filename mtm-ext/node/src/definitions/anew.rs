//! What the server does not change in place is dropped and made anew. Whether it does depends on what the node has.

use super::{Definition, is_advice};

/// Statements that make of `found` what is `expected` in that way; `None` if there is a better way, or not this one.
pub(super) fn change(object: &str, found: &Definition, expected: &Definition) -> Option<String> {
    let is_needed = match object.split(' ').next()? {
        "index" | "membership" => true,
        "view" => !keeps_columns(&found.text, &expected.text)?,
        "function" | "procedure" => !keeps_signature(&found.text, &expected.text)?,
        _ => false,
    };
    let (unmake, make) = (found.unmake.as_ref()?, expected.make.as_ref()?);
    (is_needed && !is_advice(unmake) && !is_advice(make)).then(|| format!("{unmake}; {make}"))
}

/// A view can only get more of them. They stand in the last line.
fn keeps_columns(found: &str, expected: &str) -> Option<bool> {
    let more = expected.lines().last()?.strip_prefix(found.lines().last()?);
    Some(more.is_some_and(|more| more.is_empty() || more.starts_with(',')))
}

/// A function can only get more defaults, or other ones.
fn keeps_signature(found: &str, expected: &str) -> Option<bool> {
    fn parts(text: &str) -> Option<(&str, &str)> {
        let (head, _) = text.split_once("\n LANGUAGE ")?;
        Some(head.split_once("\n RETURNS ").unwrap_or((head, "")))
    }
    let ((had, returned), (has, returns)) = (parts(found)?, parts(expected)?);
    let defaults = |arguments: &str| arguments.matches(" DEFAULT ").count();
    Some(returned == returns && (had == has || defaults(has) >= defaults(had).max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_grows_is_replaced_in_place() {
        assert_eq!(keeps_columns("x\n-- a time", "y\n-- a time, b text"), Some(true));
        assert_eq!(keeps_columns("x\n-- a time", "y\n-- a timestamp"), Some(false));
        assert_eq!(keeps_columns("x\n-- a time, b text", "y\n-- a time"), Some(false));
        let keeps = |had, has| {
            let [had, has] = [had, has].map(|it| format!("f({it})\n RETURNS int\n LANGUAGE sql"));
            keeps_signature(&had, &has).unwrap()
        };
        assert!(keeps("a int", "a int") && keeps("a int", "a int DEFAULT 1"));
        assert!(!keeps("a int", "b int") && !keeps("a int DEFAULT 1", "a int"));
    }
}
