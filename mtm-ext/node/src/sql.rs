//! Where something ends in the text of a statement, as PostgreSQL's own scanner would find it.

use core::ops::Range;

/// The place behind so many pairs of outer parentheses, the first of which opens at `from` or later; `None` if the
/// text ends before. With `escapes`, a backslash also counts in ordinary strings.
#[must_use]
pub fn behind_parentheses(sql: &[u8], from: usize, pairs: usize, escapes: bool) -> Option<usize> {
    let (mut at, mut depth, mut pairs) = (from, 0usize, pairs);
    while pairs > 0 {
        match sql.get(at)? {
            b'(' => depth += 1,
            b')' => {
                depth = depth.checked_sub(1)?;
                pairs -= usize::from(depth == 0);
            }
            _ => {}
        }
        at += step(sql, at, escapes)?;
    }
    Some(at)
}

/// For each command of an ALTER TABLE what follows its USING, if it has one; `None` if the text ends too early.
#[must_use]
pub fn behind_using(sql: &[u8], escapes: bool) -> Option<Vec<Option<Range<usize>>>> {
    let (mut at, mut depth, mut start, mut all) = (0, 0usize, None, Vec::new());
    while let Some(byte) = sql.get(at) {
        let mut length = step(sql, at, escapes)?;
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth = depth.checked_sub(1)?,
            b',' if depth == 0 => all.push(start.take().map(|start| start..at)),
            _ if length == 1 && is_inside(byte) => {
                length = sql[at..].iter().take_while(|byte| is_inside(byte)).count();
                // Behind a dot it is a name.
                let is_keyword = depth == 0 && !sql[..at].ends_with(b".");
                if is_keyword && sql[at..at + length].eq_ignore_ascii_case(b"using") {
                    start = start.or(Some(at + length));
                }
            }
            _ => {}
        }
        at += length;
    }
    all.push(start.map(|start| start..at));
    Some(all)
}

/// The place behind the `table.column%TYPE` that begins at `from`; `None` if the text ends before.
#[must_use]
pub fn behind_column_type(sql: &[u8], from: usize) -> Option<usize> {
    let mut at = from;
    for part in [&b"%"[..], b"type"] {
        while !sql.get(at..)?.get(..part.len())?.eq_ignore_ascii_case(part) {
            at += step(sql, at, false)?;
        }
        at += part.len();
    }
    Some(at)
}

/// The text with `new` wherever it has the name `old`, which is in double quotes; `None` if it ends too early.
#[must_use]
pub fn with_name_replaced(sql: &[u8], old: &[u8], new: &[u8], escapes: bool) -> Option<Vec<u8>> {
    let (mut at, mut all) = (0, Vec::new());
    while at < sql.len() {
        let part = &sql[at..at + step(sql, at, escapes)?];
        all.extend_from_slice(if part == old { new } else { part });
        at += part.len();
    }
    Some(all)
}

/// The length of the string, quoted name or comment that begins here; 1 of anything else.
fn step(sql: &[u8], at: usize, escapes: bool) -> Option<usize> {
    let rest = &sql[at..];
    match rest {
        [b'\'', ..] => string(rest, escapes || is_escape(&sql[..at])),
        [b'"', ..] => Some(2 + position(&rest[1..], b"\"")?),
        [b'-', b'-', ..] => Some(rest.iter().take_while(|byte| !b"\n\r".contains(byte)).count()),
        [b'/', b'*', ..] => comment(rest),
        [b'$', ..] if !sql[..at].last().is_some_and(is_inside) => dollars(rest),
        _ => Some(1),
    }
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
    use super::{behind_column_type, behind_parentheses, behind_using, with_name_replaced};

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
    fn each_command_has_its_own_using() {
        let sql = "ALTER TABLE \"using\".using ADD housing int DEFAULT f(1, 2), /* using, */ ALTER a TYPE int[] Using(ARRAY[a, 1]) || ARRAY[2, 3],
                   ALTER b TYPE text USING $$,$$ || ', using' -- the end, using";
        let found = behind_using(sql.as_bytes(), false).unwrap();
        let found: Vec<_> = found.into_iter().map(|at| at.map(|at| &sql[at])).collect();
        let last = " $$,$$ || ', using' -- the end, using";
        assert_eq!(found, [None, Some("(ARRAY[a, 1]) || ARRAY[2, 3]"), Some(last)]);
        assert_eq!(behind_using(b"USING 'a", false), None);
    }

    #[test]
    fn a_columns_type_ends_with_its_keyword() {
        let sql = br#"f(type."%type" /* %type */ % /* type */ Type)"#;
        assert_eq!(behind_column_type(sql, 2), Some(sql.len() - 1));
        assert_eq!(behind_column_type(b"t.a%typ", 0), None);
    }

    #[test]
    fn only_whole_names_are_replaced() {
        let new =
            with_name_replaced(br#""A" IS '"A"', "AA" /* "A" */,"A""#, br#""A""#, b"b", false);
        assert_eq!(new.unwrap(), br#"b IS '"A"', "AA" /* "A" */,b"#);
    }

    #[test]
    fn a_text_that_ends_too_early_has_no_end() {
        for sql in ["", "IN (1", "IN ('1)", "IN ($$1)", "IN (/* 1)", "IN (-- 1)", ")", "IN (\"a)"] {
            assert_eq!(rest(sql, 1, false), None, "{sql}");
        }
    }
}
