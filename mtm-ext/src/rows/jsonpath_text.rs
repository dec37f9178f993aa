//! The text of a `jsonpath` with the parentheses that the server leaves out: it writes `(@.a - @.b).abs() > 5` as
//! `@.a - @.b.abs() > 5`, also in its binary form.
//!
//! Only items that have expressions within them are written here. The server writes each of the others, so those of its
//! later versions need nothing new. The layout and the numbers are those on disk, which stay.

use super::types;
use pgrx::pg_sys::{self, Datum};

const NUMERIC: u8 = 2;
const SUBSCRIPTS: u8 = 23;
const CURRENT: u8 = 26;
const ROOT: u8 = 27;
const LIKE_REGEX: u8 = 42;
/// In the header, beside the version.
const LAX: u32 = 1 << 31;
/// A number that is stored in a few bytes can have 131,072 digits.
const LONGEST_MB: usize = 256;

/// An operator with two operands.
const fn infix(kind: u8) -> Option<&'static str> {
    const FROM_EQUAL: [&str; 11] = ["==", "!=", "<", ">", "<=", ">=", "+", "-", "*", "/", "%"];
    Some(match kind {
        4 => "&&",
        5 => "||",
        8..=18 => FROM_EQUAL[kind as usize - 8],
        41 => "starts with",
        _ => return None,
    })
}

/// What stands around the only operand of an item.
const fn around(kind: u8) -> Option<[&'static str; 2]> {
    Some(match kind {
        6 => ["(!(", "))"],
        7 => ["((", ") is unknown)"],
        19 => ["(+", ")"],
        20 => ["(-", ")"],
        29 => ["?(", ")"],
        30 => ["(exists(", "))"],
        _ => return None,
    })
}

/// # Safety
/// The value is a `jsonpath`.
pub(super) unsafe fn text(value: Datum) -> Vec<u8> {
    // SAFETY: the caller's promise.
    let path =
        unsafe { pgrx::varlena_to_byte_slice(pg_sys::pg_detoast_datum(value.cast_mut_ptr())) };
    let mut out = Vec::from(if word(path, 0) & LAX == 0 { "strict " } else { "" });
    Item { path, at: 4 }.write_chain(&mut out);
    out
}

fn word(path: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(core::array::from_fn(|byte| path[at + byte]))
}

/// Its kind, then aligned words that lead to the next item and to its operands, which stand before the next one.
#[derive(Clone, Copy)]
struct Item<'a> {
    /// Up to the end of its chain.
    path: &'a [u8],
    at: usize,
}

impl Item<'_> {
    const fn place_of_word(self, number: usize) -> usize {
        (self.at + 1).next_multiple_of(4) + 4 * number
    }

    fn word(self, number: usize) -> usize {
        word(self.path, self.place_of_word(number)) as usize
    }

    fn follow(self, number: usize) -> Self {
        Self { at: self.at + self.word(number), ..self }
    }

    fn before(self, later: Self) -> Self {
        Self { path: &self.path[..later.at], ..self }
    }

    fn write_chain(mut self, out: &mut Vec<u8>) {
        // SAFETY: at most an ERROR.
        unsafe { pg_sys::check_stack_depth() };
        while self.word(0) != 0 {
            self.before(self.follow(0)).write(out);
            self = self.follow(0);
        }
        self.write(out);
    }

    fn write(self, out: &mut Vec<u8>) {
        if out.len() > LONGEST_MB << 20 {
            let message = format!("the text of a jsonpath is longer than {LONGEST_MB} MB");
            crate::report::error(
                pgrx::PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
                message,
                "",
                "",
            );
        }
        let kind = self.path[self.at];
        if let Some(operator) = infix(kind) {
            out.push(b'(');
            self.follow(1).before(self.follow(2)).write_chain(out);
            out.extend(format!(" {operator} ").bytes());
            self.follow(2).write_chain(out);
            return out.push(b')');
        }
        if let Some([open, close]) = around(kind) {
            out.extend(open.bytes());
            self.follow(1).write_chain(out);
            return out.extend(close.bytes());
        }
        match kind {
            // The server asserts that they stand behind nothing.
            ROOT => out.push(b'$'),
            CURRENT => out.push(b'@'),
            SUBSCRIPTS => self.write_subscripts(out),
            LIKE_REGEX => {
                out.push(b'(');
                self.follow(2).write_chain(out);
                out.extend(&self.before(self.follow(2)).servers_text()["($".len()..]);
            }
            NUMERIC => out.extend([b"(", &self.servers_text()[..], b")"].concat()),
            _ => out.extend(self.servers_text()),
        }
    }

    /// Their number is followed by two bounds for each, of which the upper one may be missing.
    fn write_subscripts(self, out: &mut Vec<u8>) {
        let mut bounds =
            (2..2 + 2 * self.word(1)).filter(|number| self.word(*number) != 0).peekable();
        while let Some(number) = bounds.next() {
            out.extend(if number == 2 { "[" } else { [", ", " to "][number % 2] }.bytes());
            let bound = self.follow(number);
            bounds.peek().map_or(bound, |next| bound.before(self.follow(*next))).write_chain(out);
        }
        out.push(b']');
    }

    /// Of this item alone, as it is written behind another. `$` stands for an operand that was cut off.
    fn servers_text(self) -> Vec<u8> {
        let (gap, next) = (self.at % 4, self.place_of_word(0));
        let path = [
            &(word(self.path, 0) | LAX).to_ne_bytes()[..],
            &[ROOT, 0, 0, 0],
            &(8 + gap as u32).to_ne_bytes(),
            &self.path[self.at - gap..next],
            &[0; 4],
            &self.path[next + 4..],
            &[ROOT, 0, 0, 0, 0, 0, 0, 0],
        ];
        let path = pgrx::rust_byte_slice_to_bytea(&path.concat()).into_pg();
        // SAFETY: a path of `$` and this item, which keeps its alignment. The text is copied before it is freed.
        unsafe {
            let text = types::text(pg_sys::JSONPATHOID, path.into());
            let behind_root = text.to_bytes()[1..].to_vec();
            pg_sys::pfree(text.as_ptr().cast_mut().cast());
            behind_root
        }
    }
}
