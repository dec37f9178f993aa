//! The rights on an object, in its row of the catalog. That is read as it is now, whatever the transaction's snapshot
//! shows.

use super::describe::as_oid;
use crate::pg::catalog::{self, PAGES};
use crate::pg::parse::bytes;
use core::ffi::c_int;
use core::ptr::null_mut;
use pgrx::pg_sys::{self, AclItem, Datum, Oid};

/// pg_parameter_acl, which has a row for each setting on which somebody has a right.
pub(super) const PARAMETERS: Oid = Oid::from_u32(6243);
/// The role that has made the server. It owns the settings.
pub(super) const FIRST_SUPERUSER: Oid = Oid::from_u32(10);

/// Where the objects of a class have their rights.
struct Place {
    catalog: Oid,
    by_oid: Oid,
    /// Columns; 0 if there is no such one.
    owner: i16,
    rights: i16,
}

fn place(class: Oid) -> Option<Place> {
    let (catalog, by_oid, owner, rights) = match class {
        PAGES => (2995.into(), 2996.into(), 2, 3),
        PARAMETERS => (class, 6247.into(), 0, 3),
        // SAFETY: look-ups in a constant table of the server, of a class that is in it.
        _ => unsafe {
            if !pg_sys::is_objectclass_supported(class) {
                return None;
            }
            let by_oid = pg_sys::get_object_oid_index(class);
            (
                class,
                by_oid,
                pg_sys::get_object_attnum_owner(class),
                pg_sys::get_object_attnum_acl(class),
            )
        },
    };
    (rights != 0).then_some(Place { catalog, by_oid, owner, rights })
}

/// A row of an open catalog.
pub(super) struct Row {
    table: pg_sys::Relation,
    tuple: pg_sys::HeapTuple,
}

impl Row {
    /// The value of a column; `None` if it is NULL, and for column 0.
    pub(super) fn get(&self, column: i16) -> Option<Datum> {
        let mut is_null = true;
        // SAFETY: `rows` has the catalog open, and the row is that of its scan.
        let value = (column != 0).then(|| unsafe {
            pg_sys::heap_getattr(self.tuple, column.into(), (*self.table).rd_att, &mut is_null)
        });
        value.filter(|_| !is_null)
    }

    /// The texts of the trees of expressions and queries that it has.
    pub(super) fn trees(&self) -> Vec<Vec<u8>> {
        // SAFETY: `rows` has the catalog open; such a tree is stored as a text, which is copied.
        unsafe {
            let columns = crate::pg::compat::attributes((*self.table).rd_att).iter();
            let trees = columns
                .filter(|one| one.atttypid == pg_sys::PG_NODE_TREEOID)
                .filter_map(|one| self.get(one.attnum));
            trees.map(|tree| bytes(pg_sys::text_to_cstring(tree.cast_mut_ptr()))).collect()
        }
    }

    /// Whether the running transaction has written it.
    pub(super) fn is_written_now(&self) -> bool {
        // SAFETY: the row of a running scan.
        unsafe { catalog::is_written_now(self.tuple) }
    }

    fn owner(&self, place: &Place) -> Oid {
        self.get(place.owner).map_or(FIRST_SUPERUSER, as_oid)
    }
}

/// What `look` makes of each row that [`catalog::scan`] finds.
pub(super) fn rows<const N: usize, R>(
    catalog: Oid,
    index: Option<Oid>,
    keys: [(i16, Oid); N],
    look: impl FnMut(&Row) -> Option<R>,
) -> Vec<R> {
    rows_as_of(null_mut(), catalog, index, keys, look)
}

/// The same with a snapshot.
pub(super) fn rows_as_of<const N: usize, R>(
    snapshot: pg_sys::Snapshot,
    catalog: Oid,
    index: Option<Oid>,
    keys: [(i16, Oid); N],
    mut look: impl FnMut(&Row) -> Option<R>,
) -> Vec<R> {
    let (mut found, lock) = (Vec::new(), pg_sys::AccessShareLock.cast_signed());
    // SAFETY: inside a transaction; what is opened here is closed here, and rows are read by the catalog's description.
    unsafe {
        let table = pg_sys::table_open(catalog, lock);
        catalog::scan(catalog, index, keys, snapshot, |tuple| {
            found.extend(look(&Row { table, tuple }));
            false
        });
        pg_sys::table_close(table, lock);
    }
    found
}

/// The settings that have a row, and its OID.
pub(super) fn parameters() -> Vec<(Vec<u8>, Oid)> {
    rows(PARAMETERS, None, [], |row| {
        // SAFETY: the second column is a text; the result is a copy.
        let name = unsafe { bytes(pg_sys::text_to_cstring(row.get(2)?.cast_mut_ptr())) };
        Some((name, as_oid(row.get(1)?)))
    })
}

/// What an object's row says.
pub(super) struct Acl {
    pub(super) owner: Oid,
    /// `None` if nobody has granted or revoked anything.
    pub(super) items: Option<Vec<AclItem>>,
    /// Whether this transaction has written the row. Then no other one can.
    pub(super) is_held: bool,
}

/// `None` if the object is gone, or of a kind without rights.
pub(super) fn read(class: Oid, oid: Oid) -> Option<Acl> {
    read_as_of(null_mut(), class, oid).pop()
}

/// The same with a snapshot, which may see several versions.
pub(super) fn read_as_of(snapshot: pg_sys::Snapshot, class: Oid, oid: Oid) -> Vec<Acl> {
    let Some(place) = place(class) else { return Vec::new() };
    // SAFETY: that column has an array of rights; the row is that of a running scan.
    let look = |row: &Row| unsafe {
        let items = row.get(place.rights).map(|rights| items(rights));
        Some(Acl { owner: row.owner(&place), items, is_held: catalog::is_written_now(row.tuple) })
    };
    rows_as_of(snapshot, place.catalog, Some(place.by_oid), [(1, oid)], look)
}

/// The rights on an object of this kind for which nobody has said anything.
pub(super) fn default(kind: pg_sys::ObjectType::Type, owner: Oid) -> Vec<AclItem> {
    // SAFETY: the server makes an array of rights, or refuses the kind.
    unsafe { items(pg_sys::acldefault(kind, owner).into()) }
}

/// # Safety
/// `rights` is an array of them.
unsafe fn items(rights: Datum) -> Vec<AclItem> {
    let (mut values, mut number) = (null_mut(), 0);
    // SAFETY: the caller's promise; the array may be compressed, and has no NULLs.
    unsafe {
        let array = pg_sys::pg_detoast_datum(rights.cast_mut_ptr()).cast();
        let (length, align) = layout();
        pg_sys::deconstruct_array(
            array,
            pg_sys::ACLITEMOID,
            length,
            false,
            align,
            &raw mut values,
            null_mut(),
            &raw mut number,
        );
        (0..number.unsigned_abs() as usize)
            .map(|at| (*values.add(at)).cast_mut_ptr::<AclItem>().read_unaligned())
            .collect()
    }
}

/// Length and alignment of one right in an array.
fn layout() -> (c_int, core::ffi::c_char) {
    let (mut length, mut by_value, mut align) = (0, false, 0);
    // SAFETY: a cache look-up that writes to the three variables.
    unsafe {
        pg_sys::get_typlenbyvalalign(
            pg_sys::ACLITEMOID,
            &raw mut length,
            &raw mut by_value,
            &raw mut align,
        )
    };
    (length.into(), align)
}

/// The server's array of these rights.
pub(super) fn array(items: &[AclItem]) -> Datum {
    let mut values: Vec<Datum> =
        items.iter().map(|item| core::ptr::from_ref(item).into()).collect();
    let (length, align) = layout();
    // SAFETY: so many pointers to rights, which are copied. An array without dimensions would be no list of rights.
    unsafe {
        match c_int::try_from(values.len()).expect("a row holds less") {
            0 => pg_sys::make_empty_acl().into(),
            number => pg_sys::construct_array(
                values.as_mut_ptr(),
                number,
                pg_sys::ACLITEMOID,
                length,
                false,
                align,
            )
            .into(),
        }
    }
}

/// Writes an object's rights as GRANT does it.
///
/// # Safety
/// `new` is an array of rights.
pub(super) unsafe fn write(class: Oid, oid: Oid, new: Option<Datum>) {
    let Some(place) = place(class) else { return };
    let (lock, of_row) =
        (pg_sys::RowExclusiveLock.cast_signed(), pg_sys::ExclusiveLock.cast_signed());
    let (mut column, mut value, mut is_null) =
        (c_int::from(place.rights), new.unwrap_or_else(Datum::null), new.is_none());
    // SAFETY: the caller's promise; the row is that of a running scan, and the changed one a copy.
    let change = |row: &Row| unsafe {
        let changed = pg_sys::heap_modify_tuple_by_cols(
            row.tuple,
            (*row.table).rd_att,
            1,
            &raw mut column,
            &raw mut value,
            &raw mut is_null,
        );
        Some((changed, row.owner(&place), roles(row.get(place.rights))))
    };
    let found = rows(place.catalog, Some(place.by_oid), [(1, oid)], change).pop();
    let Some((changed, owner, before)) = found else { return };
    // SAFETY: inside a transaction; the copy knows where its row is, which is locked against changes in place.
    unsafe {
        let (catalog, mut old) = (pg_sys::table_open(place.catalog, lock), (*changed).t_self);
        pg_sys::LockTuple(catalog, &raw mut old, of_row);
        pg_sys::CatalogTupleUpdate(catalog, &raw mut old, changed);
        pg_sys::UnlockTuple(catalog, &raw mut old, of_row);
        pg_sys::table_close(catalog, lock);
        let after = roles(new);
        pg_sys::updateAclDependencies(class, oid, 0, owner, before.0, before.1, after.0, after.1);
        pg_sys::CommandCounterIncrement();
    }
}

/// How many roles are named in rights, and the server's array of them.
///
/// # Safety
/// `rights` is an array of them.
unsafe fn roles(rights: Option<Datum>) -> (c_int, *mut Oid) {
    let mut roles = null_mut();
    // SAFETY: the caller's promise; the array may be compressed.
    let number = rights.map_or(0, |rights| unsafe {
        pg_sys::aclmembers(pg_sys::pg_detoast_datum(rights.cast_mut_ptr()).cast(), &raw mut roles)
    });
    (number, roles)
}

/// A row of pg_auth_members.
pub(super) struct Membership {
    pub(super) role: Oid,
    pub(super) member: Oid,
    pub(super) grantor: Oid,
    /// The lowest bit is set, and one more for each option that it has.
    pub(super) options: pg_sys::AclMode,
}

/// The memberships in a role, or in all, that depend on their grantor: there are none before PostgreSQL 16, and every
/// superuser grants as the first one.
pub(super) fn memberships(of: Option<Oid>) -> Vec<Membership> {
    let mut all = with_any_grantor(of);
    all.retain(|one| one.grantor != FIRST_SUPERUSER);
    all
}

/// The roles that can be the grantor of such a membership.
pub(super) fn administrators() -> impl Iterator<Item = Oid> {
    with_any_grantor(None)
        .into_iter()
        .filter(|one| one.options & ADMIN_OPTION != 0)
        .map(|one| one.member)
}

const ADMIN_OPTION: pg_sys::AclMode = 2;

/// As [`memberships`], with those that superusers have granted.
fn with_any_grantor(of: Option<Oid>) -> Vec<Membership> {
    const MEMBERS: Oid = Oid::from_u32(1261);
    const BY_ROLE: Oid = Oid::from_u32(2694);
    // SAFETY: a cache look-up; 0 if there is no such column.
    let column = |name: &core::ffi::CStr| unsafe { pg_sys::get_attnum(MEMBERS, name.as_ptr()) };
    let options = [c"admin_option", c"inherit_option", c"set_option"].map(column);
    if options.contains(&0) {
        return Vec::new();
    }
    let roles = [c"roleid", c"member", c"grantor"].map(column);
    let look = |row: &Row| {
        let [role, member, grantor] = roles.map(|column| row.get(column).map(as_oid));
        let has = |column: &i16| row.get(*column).is_some_and(|is| is.value() != 0);
        let options = options.iter().zip([ADMIN_OPTION, 4, 8]).filter(|(column, _)| has(column));
        let options = options.fold(1, |all, (_, bit)| all | bit);
        Some(Membership { role: role?, member: member?, grantor: grantor?, options })
    };
    match of {
        Some(role) => rows(MEMBERS, Some(BY_ROLE), [(roles[0], role)], look),
        None => rows(MEMBERS, None, [], look),
    }
}
