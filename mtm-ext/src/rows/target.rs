//! What a described table is on this node.

use core::ffi::CStr;

use mtm_logrep::row::{Relation, Value};
use pgrx::pg_sys::{self, Oid};

use super::domains::{Domains, reading};
use super::error;
use super::index_functions;
use super::invalidation::Stamp;
use super::object_names::Named;
use super::send_plan::function_info;
use super::structure::Structure;
use super::type_modifiers::Modifiers;
use super::types::{self, Shape, TypeName};
use crate::pg::compat;
use crate::pg::memory::memory_context;

/// A stored value need not fit its column's precision, and must stay what the origin has checked: also where a superuser
/// has widened the column in that node's catalog alone.
const ANY_PRECISION: i32 = -1;

/// How one column's values become values here.
pub(super) struct TakeColumn {
    /// Its place in the local row.
    pub(super) at: usize,
    pub(super) attnum: i16,
    shape: Shape,
    modifiers: Modifiers,
    receive: Option<(pg_sys::FmgrInfo, Oid)>,
    input: (pg_sys::FmgrInfo, Oid),
    /// Where its values name objects.
    pub(super) named: Option<Named>,
}

/// A described table as it is here. Valid while its stamp holds.
pub(super) struct Target {
    pub(super) stamp: Stamp,
    pub(super) relid: Oid,
    context: pg_sys::MemoryContext,
    /// In the order of a row's values.
    pub(super) columns: Vec<TakeColumn>,
    /// Places in `columns` of what belongs to the key, in order.
    pub(super) keys: Vec<usize>,
    /// Whether generated columns must be computed here, since they do not come.
    pub(super) computes: bool,
    /// Whether its indexes, or columns computed here, may call users' functions.
    pub(super) calls: bool,
    /// The same for each of its rows.
    pub(super) runs: bool,
    /// Whether its values may name objects or roles.
    pub(super) names_objects: bool,
    /// Places in the local row of generated columns.
    pub(super) generated: Vec<usize>,
    /// Domains whose values the rows may have.
    pub(super) domains: Vec<Oid>,
}

impl Target {
    /// Finds the table, locked, and checks that it is as described. The caller opens it.
    ///
    /// # Safety
    /// Inside a transaction.
    pub(super) unsafe fn resolve(
        remote: &Relation<'_>,
        lock: pg_sys::LOCKMODE,
        parent: pg_sys::MemoryContext,
    ) -> Self {
        // SAFETY: catalog lookups; the relation stays locked.
        unsafe {
            let relid = find(remote, lock);
            if relid == pg_sys::InvalidOid {
                error::differs(remote.schema(), remote.name(), "it does not exist here");
            }
            let mut stamp = Stamp::begin(relid);
            let rel = pg_sys::table_open(relid, pg_sys::NoLock as i32);
            if (*(*rel).rd_rel).relkind as u8 != remote.kind() {
                error::differs(remote.schema(), remote.name(), "it is another kind of relation");
            }
            // It goes with the transaction if the table is refused.
            let context = memory_context(pg_sys::CurTransactionContext, c"mtm apply target");
            let (mut columns, mut keys) = (Vec::new(), Vec::new());
            let mut domains = Domains::default();
            let attributes = &compat::columns(rel);
            for column in remote.columns() {
                let Some((at, att)) = attributes.iter().enumerate().find(|(_, a)| {
                    !a.attisdropped
                        && CStr::from_ptr(a.attname.data.as_ptr()).to_bytes() == column.name
                }) else {
                    missing_column(remote, column.name, "does not exist here");
                };
                if !types::has_fixed_number(att.atttypid) {
                    stamp.depends_on_types();
                }
                if !TypeName::means(column.of, att.atttypid) {
                    missing_column(remote, column.name, "has another type here");
                }
                domains.add(att.atttypid, &mut stamp);
                if column.key {
                    keys.push(columns.len());
                }
                columns.push(TakeColumn::new(at, att, context));
            }
            let lacks = |generated: bool| {
                let here = attributes.iter().enumerate();
                let here = here.filter(|(_, a)| !a.attisdropped && !compat::is_virtual(a));
                here.filter(|(_, a)| (a.attgenerated != 0) == generated)
                    .any(|(at, _)| columns.iter().all(|c| c.at != at))
            };
            if lacks(false) {
                error::differs(remote.schema(), remote.name(), "it has more columns here");
            }
            if let Some(theirs) = remote.structure() {
                Structure::of_locked(relid).require(theirs, remote.schema(), remote.name());
            }
            let computes = lacks(true);
            let generated = (0..attributes.len()).filter(|at| attributes[*at].attgenerated != 0);
            let generated = generated.collect();
            let runs = computes
                || index_functions::may_call(rel)
                || domains.seen.iter().any(|typid| types::measures_by_function(*typid));
            let calls = runs || has_users_types(attributes, types::has_servers_functions);
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
            stamp.seal();
            pg_sys::MemoryContextSetParent(context, parent);
            Self {
                stamp,
                relid,
                context,
                columns,
                keys,
                computes,
                calls,
                runs,
                names_objects: domains.seen.iter().copied().any(types::has_own_numbers),
                generated,
                domains: domains.found,
            }
        }
    }

    /// Frees what the target's functions remember.
    ///
    /// # Safety
    /// The parent context still exists.
    pub(super) unsafe fn free(self) {
        // SAFETY: the context was made for this target only.
        unsafe { pg_sys::MemoryContextDelete(self.context) }
    }
}

/// Whether a column has a type that is not `harmless`: what indexes ask of range types, and casts, may be users' functions.
fn has_users_types(
    attributes: &[pg_sys::FormData_pg_attribute],
    harmless: fn(Oid) -> bool,
) -> bool {
    attributes.iter().any(|a| !a.attisdropped && !harmless(a.atttypid))
}

/// Whether a query on a table may call users' functions. Whoever owns an enum can give it casts and operators.
pub(crate) fn may_call(table: Oid) -> bool {
    has_types_or_indexes(table, types::is_built_in)
}

/// The same for one that compares values of the server's own types only.
pub(super) fn may_call_beside_keys(table: Oid) -> bool {
    has_types_or_indexes(table, types::has_servers_functions)
}

fn has_types_or_indexes(table: Oid, harmless: fn(Oid) -> bool) -> bool {
    // SAFETY: inside a transaction; closed as it was opened.
    unsafe {
        let rel = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let found =
            has_users_types(&compat::columns(rel), harmless) || index_functions::may_call(rel);
        pg_sys::table_close(rel, pg_sys::NoLock as i32);
        found
    }
}

/// Whether something stands in this column of `pg_index` for an index.
///
/// # Safety
/// The index is open.
pub(super) unsafe fn has(index: pg_sys::Relation, column: u32) -> bool {
    // SAFETY: the caller's promise: then its row is there.
    unsafe {
        let row = (*index).rd_indextuple;
        !pg_sys::heap_attisnull(row, column as i32, core::ptr::null_mut())
    }
}

fn missing_column(remote: &Relation<'_>, column: &[u8], what: &str) -> ! {
    let how = format!("column \"{}\" {what}", String::from_utf8_lossy(column));
    error::differs(remote.schema(), remote.name(), &how)
}

/// The table's OID, `InvalidOid` if there is none; it is locked then.
///
/// # Safety
/// As [`Target::resolve`].
pub(super) unsafe fn find(remote: &Relation<'_>, lock: pg_sys::LOCKMODE) -> Oid {
    // SAFETY: the caller's promise.
    unsafe { find_named(remote.schema(), remote.name(), lock) }
}

/// The same by its names.
///
/// # Safety
/// As [`Target::resolve`].
pub(super) unsafe fn find_named(schema: &[u8], name: &[u8], lock: pg_sys::LOCKMODE) -> Oid {
    let (schema, name) = (std::ffi::CString::new(schema), std::ffi::CString::new(name));
    let (Ok(schema), Ok(name)) = (schema, name) else {
        error::malformed(&"a zero byte in a name");
    };
    // SAFETY: makeRangeVar keeps the strings only as long as they live here.
    unsafe {
        let range = pg_sys::makeRangeVar(schema.as_ptr().cast_mut(), name.as_ptr().cast_mut(), -1);
        let missing_ok = pg_sys::RVROption::RVR_MISSING_OK;
        pg_sys::RangeVarGetRelidExtended(range, lock, missing_ok, None, core::ptr::null_mut())
    }
}

impl TakeColumn {
    /// # Safety
    /// As [`Target::resolve`].
    unsafe fn new(
        at: usize,
        att: &pg_sys::FormData_pg_attribute,
        context: pg_sys::MemoryContext,
    ) -> Self {
        // SAFETY: catalog lookups; the functions' memory is the target's.
        unsafe {
            let (mut input, mut io) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
            pg_sys::getTypeInputInfo(att.atttypid, &mut input, &mut io);
            let input = (function_info(input, context), io);
            Self {
                at,
                attnum: att.attnum,
                shape: types::shape(att.atttypid),
                modifiers: Modifiers::within(att.atttypid),
                receive: None,
                input,
                named: Named::of(att.atttypid),
            }
        }
    }

    /// A value as it is stored here, allocated in the current memory context; None for NULL.
    /// `scratch` is an initialized buffer of the caller's. What is `committed` elsewhere may name objects that are gone.
    ///
    /// # Safety
    /// Inside a transaction, with an active snapshot.
    pub(super) unsafe fn take(
        &mut self,
        typid: Oid,
        value: Value<'_>,
        scratch: pg_sys::StringInfo,
        context: pg_sys::MemoryContext,
        committed: bool,
    ) -> Option<pg_sys::Datum> {
        // SAFETY: functions get what they expect: a text ends with a zero byte in the buffer.
        unsafe {
            match value {
                Value::Null | Value::Unchanged => None,
                Value::Text(bytes) => {
                    if bytes.contains(&0) {
                        error::malformed(&"a zero byte in text");
                    }
                    match &self.named {
                        Some(named) => fill(scratch, &named.with_numbers(bytes, committed)),
                        None => fill(scratch, bytes),
                    }
                    let (function, io) = (&raw mut self.input.0, self.input.1);
                    let datum = reading(typid, || {
                        self.modifiers.hidden(|| {
                            pg_sys::InputFunctionCall(function, (*scratch).data, io, ANY_PRECISION)
                        })
                    });
                    give_back(scratch);
                    Some(datum)
                }
                Value::Binary(bytes) => Some(match self.shape {
                    Shape::Fixed(width) => number(bytes, width),
                    Shape::Bytes => varlena(bytes),
                    Shape::Function => {
                        let (function, io) =
                            self.receive.get_or_insert_with(|| receive(typid, context));
                        let datum = reading(typid, || {
                            self.modifiers.hidden(|| {
                                fill(scratch, bytes);
                                pg_sys::ReceiveFunctionCall(function, scratch, *io, ANY_PRECISION)
                            })
                        });
                        if (*scratch).cursor != (*scratch).len {
                            error::malformed(&"a value has bytes behind its end");
                        }
                        give_back(scratch);
                        datum
                    }
                }),
            }
        }
    }
}

impl Target {
    /// Where this target's functions keep what they remember.
    pub(super) const fn context(&self) -> pg_sys::MemoryContext {
        self.context
    }
}

/// # Safety
/// As [`Target::resolve`].
unsafe fn receive(typid: Oid, context: pg_sys::MemoryContext) -> (pg_sys::FmgrInfo, Oid) {
    // SAFETY: a catalog lookup; it raises an error when the type has no such function.
    unsafe {
        let (mut function, mut io) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        pg_sys::getTypeBinaryInputInfo(typid, &mut function, &mut io);
        (function_info(function, context), io)
    }
}

/// Gives the memory back that a large value has needed: the buffer lives as long as the process.
///
/// # Safety
/// `scratch` is an initialized buffer, whose content is not needed any more.
unsafe fn give_back(scratch: pg_sys::StringInfo) {
    const KEPT_BYTES: i32 = 1 << 20;
    // SAFETY: the caller's promise; the buffer stays in its memory context.
    unsafe {
        if (*scratch).maxlen > KEPT_BYTES {
            pg_sys::resetStringInfo(scratch);
            (*scratch).data = pg_sys::repalloc((*scratch).data.cast(), KEPT_BYTES as usize).cast();
            (*scratch).maxlen = KEPT_BYTES;
        }
    }
}

/// # Safety
/// `scratch` is an initialized buffer.
unsafe fn fill(scratch: pg_sys::StringInfo, bytes: &[u8]) {
    // SAFETY: appending ends the buffer with a zero byte.
    unsafe {
        pg_sys::resetStringInfo(scratch);
        let Ok(len) = i32::try_from(bytes.len()) else {
            error::malformed(&"a value of 2 GiB");
        };
        pg_sys::appendBinaryStringInfo(scratch, bytes.as_ptr().cast(), len);
    }
}

/// A number passed by value, as PostgreSQL widens it when it reads a row.
fn number(bytes: &[u8], width: u8) -> pg_sys::Datum {
    let wide = match (width, bytes) {
        (1, [b]) => b.cast_signed() as isize,
        (2, &[a, b]) => i16::from_be_bytes([a, b]) as isize,
        (4, &[a, b, c, d]) => i32::from_be_bytes([a, b, c, d]) as isize,
        (8, bytes) => match bytes.try_into() {
            Ok(eight) => i64::from_be_bytes(eight) as isize,
            Err(_) => error::malformed(&"a number of another size"),
        },
        _ => error::malformed(&"a number of another size"),
    };
    pg_sys::Datum::from(wide.cast_unsigned())
}

const _: () = assert!(size_of::<pg_sys::Datum>() == 8, "8-byte numbers are passed by value");

/// # Safety
/// The current memory context is live.
unsafe fn varlena(bytes: &[u8]) -> pg_sys::Datum {
    const HEADER: usize = pg_sys::VARHDRSZ;
    // SAFETY: palloc gives as much as is written, or raises an error.
    unsafe {
        let size = bytes.len() + HEADER;
        let to = pg_sys::palloc(size).cast::<u8>();
        let Ok(len) = i32::try_from(size) else {
            error::malformed(&"a value of 2 GiB");
        };
        pgrx::varlena::set_varsize_4b(to.cast(), len);
        core::ptr::copy_nonoverlapping(bytes.as_ptr(), to.add(HEADER), bytes.len());
        pg_sys::Datum::from(to)
    }
}
