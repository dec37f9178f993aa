//! The text of a `tsquery` with the parentheses that the server leaves out: `a & (b & c)` is not equal to `a & b & c`.

use pgrx::pg_sys::{self, Datum, QueryItem};

/// # Safety
/// The value is a `tsquery`.
pub(super) unsafe fn text(value: Datum) -> Vec<u8> {
    let mut out = Vec::new();
    // SAFETY: the caller's promise. Its items follow the header, and their words these.
    unsafe {
        let query = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).cast::<pg_sys::TSQueryData>();
        let (first, count) =
            ((&raw const (*query).data).cast::<QueryItem>(), (*query).size as usize);
        if count > 0 {
            write(&mut out, first, first.add(count).cast(), None);
        }
    }
    out
}

/// # Safety
/// An item of a query with these `words`.
unsafe fn write(out: &mut Vec<u8>, item: *const QueryItem, words: *const u8, left_of: Option<i8>) {
    // SAFETY: the caller's promise. An item is read as what it says it is; an operator's right side follows it.
    unsafe {
        pg_sys::check_stack_depth();
        if (*item).type_ as u32 == pg_sys::QI_VAL {
            let operand = &(*item).qoperand;
            let start = words.add(operand.distance() as usize);
            return word(
                out,
                core::slice::from_raw_parts(start, operand.length() as usize),
                operand,
            );
        }
        let operator = (*item).qoperator;
        // A long list must not nest: the parser's stack is limited.
        let is_grouped = left_of != Some(operator.oper);
        out.extend(is_grouped.then_some(b'('));
        if operator.oper as u32 != pg_sys::OP_NOT {
            write(out, item.add(operator.left as usize), words, Some(operator.oper));
        }
        match operator.oper as u32 {
            pg_sys::OP_NOT => out.push(b'!'),
            pg_sys::OP_AND => out.push(b'&'),
            pg_sys::OP_OR => out.push(b'|'),
            _ => out.extend(format!("<{}>", operator.distance).bytes()),
        }
        write(out, item.add(1), words, None);
        out.extend(is_grouped.then_some(b')'));
    }
}

fn word(out: &mut Vec<u8>, word: &[u8], operand: &pg_sys::QueryOperand) {
    out.push(b'\'');
    for byte in word {
        out.extend(core::iter::repeat_n(byte, 1 + usize::from(b"'\\".contains(byte))));
    }
    out.push(b'\'');
    if operand.prefix || operand.weight != 0 {
        out.push(b':');
        out.extend(operand.prefix.then_some(b'*'));
        out.extend((0..4).filter(|bit| operand.weight & 1 << bit != 0).map(|bit| b"DCBA"[bit]));
    }
}
