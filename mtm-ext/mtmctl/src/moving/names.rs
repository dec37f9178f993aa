//! Names that one side gave and the other one's psql reads. Whoever may create a table could put a line break
//! and a command for psql into its name: such names are refused.

use anyhow::{Result, ensure};

/// A list of names as PostgreSQL quotes them, unless there is more in it.
pub(super) fn checked(names: &str) -> Result<&str> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_., ".contains(c);
    ensure!(
        is_whole(names, plain),
        "this name has a line break in it; give it another one: {names:?}"
    );
    Ok(names)
}

/// Text or bytes that travel in hex, unless there is more in it.
pub(super) fn hex(text: &str) -> Result<&str> {
    ensure!(text.bytes().all(|byte| byte.is_ascii_hexdigit()), "unexpected answer");
    Ok(text)
}

/// Whether all quotes end in this line, and what is outside of them is `plain`.
pub(super) fn is_whole(line: &str, plain: impl Fn(char) -> bool) -> bool {
    let mut quote = None;
    for c in line.chars() {
        match quote {
            Some(end) if c == end => quote = None,
            Some(_) if c.is_control() => return false,
            Some(_) => {}
            None if c == '"' || c == '\'' => quote = Some(c),
            None if !plain(c) => return false,
            None => {}
        }
    }
    quote.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_names() {
        for name in ["shop.sale", "shop.\"Sale\"", "a, \"b \\ c\", \"d\"\"e\"", "\"it's\".x", ""] {
            assert_eq!(checked(name).ok(), Some(name));
        }
        // Both lines of a name with a line break.
        for part in ["shop.\"a", "\\! true\"", "shop.\"a\"\"", "shop.Sale", "a;b", "a\tb"] {
            assert!(checked(part).is_err(), "{part}");
        }
    }
}
