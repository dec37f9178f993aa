//! Where something ends in the text of a statement, as PostgreSQL's own scanner would find it.

/// The place behind so many pairs of outer parentheses, the first of which opens at `from` or later; `None` if the
/// text ends before. With `escapes`, a backslash also counts in ordinary strings.
#[must_use]
pub fn behind_parentheses(sql: &[u8], from: usize, pairs: usize, escapes: bool) -> Option<usize> {
    let (mut at, mut depth, mut pairs) = (from, 0usize, pairs);
    while pairs > 0 {
        let rest = sql.get(at..).filter(|rest| !rest.is_empty())?;
        at += match rest {
            [b'(', ..] => {
                depth += 1;
                1
            }
            [b')', ..] => {
                depth = depth.checked_sub(1)?;
                pairs -= usize::from(depth == 0);
                1
            }
            [b'\'', ..] => string(rest, escapes || is_escape(&sql[..at]))?,
            [b'"', ..] => 2 + position(&rest[1..], b"\"")?,
            [b'-', b'-', ..] => rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'))?,
            [b'/', b'*', ..] => comment(rest)?,
            [b'$', ..] if !sql[..at].last().is_some_and(is_inside) => dollars(rest)?,
            _ => 1,
        };
    }
    Some(at)
}

/// Whether a byte belongs to a word that began before it.
fn is_inside(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_' || *byte == b'$' || *byte >= 0x80
}

/// Whether a string that begins behind this is one of `E'...'`.
fn is_escape(before: &[u8]) -> bool {
    match before {
        [.., word, b'e' | b'E'] => !is_inside(word),
        _ => false,
    }
}

fn position(text: &[u8], what: &[u8]) -> Option<usize> {
    text.windows(what.len()).position(|part| part == what)
}

/// A doubled quote is two strings, one behind the other.
fn string(text: &[u8], escapes: bool) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match text.get(at)? {
            b'\'' if text.get(at + 1) == Some(&b'\'') => 2,
            b'\'' => return Some(at + 1),
            b'\\' if escapes => 2,
            _ => 1,
        };
    }
}

/// Comments lie within each other.
fn comment(text: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (0, 0);
    loop {
        at += match text.get(at..at + 2)? {
            b"/*" => {
                depth += 1;
                2
            }
            b"*/" if depth == 1 => return Some(at + 2),
            b"*/" => {
                depth -= 1;
                2
            }
            _ => 1,
        };
    }
}

/// `$word$...$word$`; a single `$` is just that.
fn dollars(text: &[u8]) -> Option<usize> {
    let word = text[1..].iter().take_while(|byte| is_inside(byte) && **byte != b'$').count();
    if text.get(1 + word) != Some(&b'$') {
        return Some(1);
    }
    let quote = &text[..word + 2];
    Some(2 * quote.len() + position(&text[quote.len()..], quote)?)
}

#[cfg(test)]
mod tests {
    use super::behind_parentheses;

    fn rest(sql: &str, pairs: usize, escapes: bool) -> Option<&str> {
        behind_parentheses(sql.as_bytes(), 0, pairs, escapes).map(|end| &sql[end..])
    }

    #[test]
    fn ends_are_found_behind_whatever_a_text_can_have() {
        for inside in [
            "1, f(2, (3))",
            "')', '(''', \")(\"",
            r"E'\')', 'e\'",
            "$$)$$, $a$ $$ ) $b$ $a$, a$1",
            "1 -- (\r",
            "1 -- )\n, /* ) /* ( */ ) */ 2",
        ] {
            let sql = format!("IN ({inside}) WITH (x)");
            assert_eq!(rest(&sql, 1, false), Some(" WITH (x)"), "{sql}");
        }
        assert_eq!(rest("FROM (1) TO (f('(')) x", 2, false), Some(" x"));
        assert_eq!(rest(r"IN ('\')') x", 1, true), Some(" x"));
    }

    #[test]
    fn a_text_that_ends_too_early_has_no_end() {
        for sql in ["", "IN (1", "IN ('1)", "IN ($$1)", "IN (/* 1)", "IN (-- 1)", ")", "IN (\"a)"] {
            assert_eq!(rest(sql, 1, false), None, "{sql}");
        }
    }
}
