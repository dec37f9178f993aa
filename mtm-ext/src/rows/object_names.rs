//! Values that name objects, such as those of type `regclass`: each node has numbers of its own for objects, so names
//! travel.
//!
//! The origin has found the object. So it is looked for here with the server's rights: the table's owner may have none
//! on its schema. Nothing else is done with these: each name in the text of a value is exchanged for its number, and then
//! the value is read as any other.
//!
//! What others have committed comes even if the object is gone here. Where it was dropped after the row had come, the
//! value is a number that means nothing any more, and so it is here.

use core::cell::RefCell;
use core::ffi::{CStr, c_char};
use std::collections::HashMap;

use pgrx::pg_sys::{self, Datum, Oid};

use super::{nested_types, types};
use crate::pg::parse::{bytes, c_text};
use crate::pg::rights::{self, User};

/// Whether a relation has such values, or rights. Its rows may differ between nodes without anybody's fault: the number
/// that is an object's on one node is nothing on another.
pub fn names_objects(relation: Oid) -> bool {
    types_of_rows(relation).into_iter().any(types::has_own_numbers)
}

/// The type of a relation's rows, and all within it.
pub(crate) fn types_of_rows(relation: Oid) -> Vec<Oid> {
    // SAFETY: a cache look-up inside a transaction, which gives 0 for what is gone.
    types_within(unsafe { pg_sys::get_rel_type_id(relation) })
}

/// A type, and all within it.
pub(crate) fn types_within(outer: Oid) -> Vec<Oid> {
    // Without a lock: the table's may be anybody's by now.
    let type_of = |relation: Oid, number: i16| {
        let cache = pg_sys::SysCacheIdentifier::ATTNUM as i32;
        // SAFETY: a cache look-up inside a transaction; the row is read before it is given back.
        unsafe {
            let row = pg_sys::SearchSysCache2(cache, relation.into(), number.into());
            (!row.is_null()).then(|| {
                let of = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_attribute>()).atttypid;
                pg_sys::ReleaseSysCache(row);
                of
            })
        }
    };
    // SAFETY: cache look-ups inside a transaction, which give 0 for what is gone.
    unsafe {
        let columns = |of: Oid| {
            let relation = pg_sys::get_typ_typrelid(of);
            // One that is dropped has no type.
            (1..)
                .map_while(|number| type_of(relation, number))
                .filter(|of| *of != pg_sys::InvalidOid)
                .collect()
        };
        nested_types::within(outer, columns)
    }
}

/// The relations, types, functions and operators that the text of a value names for this session, each with its catalog.
///
/// # Safety
/// Inside a transaction; the type's own function has written the text.
pub(crate) unsafe fn named_objects(of: Oid, text: &[u8]) -> Vec<(Oid, Oid)> {
    let all = RefCell::new(Vec::new());
    let note = |kind, name: &CStr| {
        let class = match kind {
            pg_sys::REGCLASSOID => pg_sys::RelationRelationId,
            pg_sys::REGTYPEOID => pg_sys::TypeRelationId,
            pg_sys::REGPROCOID | pg_sys::REGPROCEDUREOID => pg_sys::ProcedureRelationId,
            pg_sys::REGOPEROID | pg_sys::REGOPERATOROID => pg_sys::OperatorRelationId,
            _ => return Datum::from(0),
        };
        // SAFETY: the caller's promise; one of the server's types for names.
        let found = unsafe { existing(kind, name) };
        all.borrow_mut().push((class, Oid::from(found.value() as u32)));
        found
    };
    // SAFETY: the caller's promise.
    unsafe { Named::of(of).map(|named| named.exchange(of, text, &note)) };
    all.into_inner()
}

/// Where the values of a type have such names.
#[derive(Debug)]
pub(super) struct Named {
    of: Oid,
    /// The type and those within it; `None` for one that has no names.
    forms: HashMap<Oid, Option<Form>>,
}

#[derive(Debug)]
enum Form {
    /// A name of this kind.
    Name(Oid),
    /// An array of this type.
    Elements(Oid),
    /// A record with fields of these types.
    Fields(Vec<Oid>),
    /// A range with bounds of this type.
    Bounds(Oid),
    /// A multirange of this type of ranges.
    Ranges(Oid),
}

impl Named {
    /// `None` for a type that has none.
    ///
    /// # Safety
    /// Inside a transaction; the type exists.
    pub(super) unsafe fn of(typid: Oid) -> Option<Self> {
        // SAFETY: the caller's promise.
        if !unsafe { nested_types::within(typid, |one| nested_types::columns(one)) }
            .into_iter()
            .any(types::names_an_object)
        {
            return None;
        }
        let mut named = Self { of: typid, forms: HashMap::new() };
        // SAFETY: the caller's promise.
        unsafe { named.learn(typid) }.then_some(named)
    }

    /// Returns whether the type has names.
    ///
    /// # Safety
    /// As [`Self::of`].
    unsafe fn learn(&mut self, typid: Oid) -> bool {
        if let Some(form) = self.forms.get(&typid) {
            return form.is_some();
        }
        // SAFETY: catalog look-ups; the descriptor is a copy of ours.
        let form = unsafe {
            pg_sys::check_stack_depth();
            let base = pg_sys::getBaseType(typid);
            let element = pg_sys::get_element_type(base);
            let (bound, range) =
                (pg_sys::get_range_subtype(base), pg_sys::get_multirange_range(base));
            if types::names_an_object(base) {
                Some(Form::Name(base))
            } else if element != pg_sys::InvalidOid {
                self.learn(element).then_some(Form::Elements(element))
            } else if bound != pg_sys::InvalidOid {
                self.learn(bound).then_some(Form::Bounds(bound))
            } else if range != pg_sys::InvalidOid {
                self.learn(range).then_some(Form::Ranges(range))
            } else if pg_sys::get_typtype(base) as u8 == pg_sys::TYPTYPE_COMPOSITE {
                let fields = nested_types::columns(base);
                let mut has_names = false;
                for field in &fields {
                    has_names |= self.learn(*field);
                }
                has_names.then_some(Form::Fields(fields))
            } else {
                None
            }
        };
        let has_names = form.is_some();
        self.forms.insert(typid, form);
        has_names
    }

    /// The text of a value with numbers for its names. What is `committed` elsewhere may name objects that are gone.
    ///
    /// # Safety
    /// Inside a transaction; the text is what another node has written, and has no zero byte.
    pub(super) unsafe fn with_numbers(&self, text: &[u8], committed: bool) -> Vec<u8> {
        let look_up = if committed { number } else { existing };
        // SAFETY: the caller's promise.
        unsafe {
            let find =
                |kind, name: &CStr| rights::acting_as(User::server(), || look_up(kind, name));
            // The server's own objects come without their schema, and the path may be that of the table's functions.
            crate::pg::sqlrun::with_own_names(|| self.exchange(self.of, text, &find))
        }
    }

    /// Before a row is looked for by this value: an ERROR if it has a number that was no object's on the origin, and is
    /// one's here. The row with it would be another one. So it may be where the number is nothing here either, but was
    /// that of another object: with `all` these are refused, too.
    ///
    /// # Safety
    /// As [`Self::with_numbers`].
    pub(super) unsafe fn refuse_numbers(&self, text: &[u8], all: bool) {
        let check = |kind, name: &CStr| {
            let number = name.to_str().ok().and_then(|name| name.parse::<u32>().ok());
            if let Some(number) = number.filter(|number| *number >= pg_sys::FirstNormalObjectId)
                // SAFETY: one of the server's types for names, which writes the number of what it does not find.
                && (all || unsafe { types::text(kind, Oid::from(number).into()) } != name)
            {
                crate::pg::bgworker::raise(
                    "0A000",
                    &format!(
                        "cannot find a row by OID {number}, which may be another object's on another node"
                    ),
                    "Delete such rows before their objects are dropped, or afterwards on each node as mtm_admin.",
                );
            }
            Datum::from(0)
        };
        // SAFETY: the caller's promise.
        unsafe { self.exchange(self.of, text, &check) };
    }

    /// # Safety
    /// As [`Self::with_numbers`].
    unsafe fn exchange(
        &self,
        typid: Oid,
        text: &[u8],
        find: &dyn Fn(Oid, &CStr) -> Datum,
    ) -> Vec<u8> {
        // SAFETY: the caller's promise.
        unsafe {
            match &self.forms[&typid] {
                None => text.to_vec(),
                Some(Form::Name(kind)) => {
                    (find(*kind, &c_text(text)).value() as u32).to_string().into_bytes()
                }
                Some(Form::Elements(element)) => {
                    each_element(text, |text| self.exchange(*element, text, find))
                }
                Some(Form::Fields(types)) => {
                    let Some(fields) = fields(text).filter(|all| all.len() == types.len()) else {
                        // The type's own function says what is wrong with it.
                        return text.to_vec();
                    };
                    enclosed(
                        *b"()",
                        fields.into_iter().zip(types).map(|(field, typid)| {
                            field.map(|text| self.exchange(*typid, &text, find))
                        }),
                    )
                }
                Some(Form::Bounds(bound)) => {
                    // An empty range has none.
                    let [begin @ (b'[' | b'('), within @ .., end] = text else {
                        return text.to_vec();
                    };
                    let Some(bounds) = separate(within) else { return text.to_vec() };
                    let exchange = |text: Vec<u8>| self.exchange(*bound, &text, find);
                    enclosed([*begin, *end], bounds.into_iter().map(|bound| bound.map(exchange)))
                }
                Some(Form::Ranges(range)) => {
                    let all = ranges(text).map(|text| self.exchange(*range, text, find));
                    [&b"{"[..], &all.collect::<Vec<_>>().join(&b','), b"}"].concat()
                }
            }
        }
    }
}

/// The ranges of a multirange as the server writes it: it doubles quotes within quotes.
fn ranges(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut quoted = false;
    let ends = move |byte: &u8| {
        quoted ^= *byte == b'"';
        !quoted && b"])".contains(byte)
    };
    // Before each is a brace or a comma.
    let all = text.strip_suffix(b"}").unwrap_or(text).split_inclusive(ends);
    all.filter_map(|range| range.get(1..)).filter(|range| !range.is_empty())
}

/// The fields of a record as the server writes it; `None` for one that is NULL.
fn fields(text: &[u8]) -> Option<Vec<Option<Vec<u8>>>> {
    separate(text.strip_circumfix(b"(", b")")?)
}

/// The same without its parentheses, and so the bounds of a range.
fn separate(text: &[u8]) -> Option<Vec<Option<Vec<u8>>>> {
    let mut rest = text.iter().copied().peekable();
    let (mut fields, mut field, mut quoted) = (Vec::new(), None::<Vec<u8>>, false);
    while let Some(byte) = rest.next() {
        if byte == b',' && !quoted {
            fields.push(field.take());
            continue;
        }
        let field = field.get_or_insert_default();
        match byte {
            b'\\' => field.push(rest.next()?),
            b'"' if quoted && rest.next_if_eq(&b'"').is_some() => field.push(byte),
            b'"' => quoted = !quoted,
            _ => field.push(byte),
        }
    }
    fields.push(field);
    (!quoted).then_some(fields)
}

/// The text of a record with these fields, or of a range with these bounds.
fn enclosed([begin, end]: [u8; 2], fields: impl Iterator<Item = Option<Vec<u8>>>) -> Vec<u8> {
    let mut text = vec![begin];
    for (at, field) in fields.enumerate() {
        if at > 0 {
            text.push(b',');
        }
        let Some(field) = field else { continue };
        let needs_quotes = field.is_empty() || field.iter().any(|byte| b"\"\\()[],".contains(byte));
        text.extend(needs_quotes.then_some(b'"'));
        for byte in field {
            text.extend(matches!(byte, b'"' | b'\\').then_some(byte));
            text.push(byte);
        }
        text.extend(needs_quotes.then_some(b'"'));
    }
    text.push(end);
    text
}

/// The number of the object with this name; an ERROR if there is none.
///
/// # Safety
/// As [`number`].
unsafe fn existing(kind: Oid, name: &CStr) -> Datum {
    let (mut input, mut io) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: the caller's promise; the input function of one of the server's own types, which only reads the text.
    unsafe {
        pg_sys::getTypeInputInfo(kind, &raw mut input, &raw mut io);
        pg_sys::OidInputFunctionCall(input, name.as_ptr().cast_mut(), io, -1)
    }
}

/// The number of the object with this name, or one that no object has.
///
/// # Safety
/// Inside a transaction; `kind` is one of the server's types for names.
unsafe fn number(kind: Oid, name: &CStr) -> Datum {
    // A name that looks like one of these has quotes.
    let known = match name.to_bytes() {
        b"-" => Some(pg_sys::InvalidOid),
        _ => name.to_str().ok().and_then(|name| name.parse::<u32>().ok()).map(Oid::from),
    };
    // SAFETY: the caller's promise; a number that is used up belongs to nothing.
    unsafe {
        let found = known.or_else(|| find(kind, name));
        Datum::from(found.unwrap_or_else(|| pg_sys::GetNewObjectId()))
    }
}

/// # Safety
/// As [`number`].
unsafe fn find(kind: Oid, name: &CStr) -> Option<Oid> {
    // SAFETY: the server's functions, which take a text and know of no other argument; null for what is missing.
    unsafe {
        let text = pg_sys::cstring_to_text(name.as_ptr());
        let look_up: unsafe fn(pg_sys::FunctionCallInfo) -> Datum = match kind {
            pg_sys::REGCLASSOID => pg_sys::to_regclass,
            pg_sys::REGPROCOID => pg_sys::to_regproc,
            pg_sys::REGPROCEDUREOID => pg_sys::to_regprocedure,
            pg_sys::REGOPEROID => pg_sys::to_regoper,
            pg_sys::REGOPERATOROID => pg_sys::to_regoperator,
            pg_sys::REGCOLLATIONOID => pg_sys::to_regcollation,
            pg_sys::REGTYPEOID => pg_sys::to_regtype,
            pg_sys::REGROLEOID => pg_sys::to_regrole,
            pg_sys::REGNAMESPACEOID => pg_sys::to_regnamespace,
            _ => {
                let names = pg_sys::textToQualifiedNameList(text);
                let found = match kind {
                    pg_sys::REGCONFIGOID => pg_sys::get_ts_config_oid(names, true),
                    _ => pg_sys::get_ts_dict_oid(names, true),
                };
                return (found != pg_sys::InvalidOid).then_some(found);
            }
        };
        pgrx::direct_function_call::<Oid>(look_up, &[Some(Datum::from(text))])
    }
}

/// The text of an array in which `change` has made another text of each element that is not NULL.
///
/// # Safety
/// Inside a transaction; commas stand between the elements.
unsafe fn each_element(text: &[u8], change: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    const ALIGNED: c_char = b'i' as c_char;
    let text = c_text(text);
    let (mut values, mut nulls, mut count) = (core::ptr::null_mut(), core::ptr::null_mut(), 0);
    // SAFETY: the text of such an array is also one of an array of texts. Behind the head of an array are its dimensions,
    // and then where each begins.
    unsafe {
        let array = pg_sys::OidInputFunctionCall(
            Oid::from(pg_sys::F_ARRAY_IN),
            text.as_ptr().cast_mut(),
            pg_sys::TEXTOID,
            -1,
        )
        .cast_mut_ptr::<pg_sys::ArrayType>();
        pg_sys::deconstruct_array(
            array,
            pg_sys::TEXTOID,
            -1,
            false,
            ALIGNED,
            &raw mut values,
            &raw mut nulls,
            &raw mut count,
        );
        for at in 0..count as usize {
            if !*nulls.add(at) {
                let element = bytes(pg_sys::text_to_cstring((*values.add(at)).cast_mut_ptr()));
                let changed = c_text(&change(&element));
                *values.add(at) = Datum::from(pg_sys::cstring_to_text(changed.as_ptr()));
            }
        }
        let dimensions = array.add(1).cast::<core::ffi::c_int>();
        let begins = dimensions.add((*array).ndim as usize);
        let changed = pg_sys::construct_md_array(
            values,
            nulls,
            (*array).ndim,
            dimensions,
            begins,
            pg_sys::TEXTOID,
            -1,
            false,
            ALIGNED,
        );
        types::text(pg_sys::TEXTARRAYOID, Datum::from(changed)).to_bytes().to_vec()
    }
}
