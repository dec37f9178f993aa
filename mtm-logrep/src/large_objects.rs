//! What a transaction has done to large objects.
//!
//! The server keeps them in catalogs, whose rows no output plugin gets. So the session that writes them says
//! itself which objects it has created and dropped, and at its commit what has become of their pages.
//!
//! Payload of transactional logical messages with [`crate::ddl::PREFIX`]:
//!
//! ```text
//! version u8 = 3 | kind 9 u8 | number u32 | (object u32 | deed u8 | body)*
//! deed 1 created:      name of the owner
//! deed 2 dropped:      nothing
//! deed 3 page added:   number of the page u32 | its bytes
//! deed 4 page changed: the same
//! deed 5 page removed: number of the page u32
//! deed 6 written:      nothing
//! ```
//! Nodes that know older versions only refuse it.

use crate::list;
use crate::row::{Column, ColumnType, ReplicaIdentity, RowWriter, write_relation};
use mtm_core::wire::{DecodeError, DecodeErrorKind};

/// Version and kind.
const HEAD: [u8; 2] = [3, 9];

/// What has become of a large object, or of a page of one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Deed {
    /// It is new, and belongs to the role with this name (in the encoding of the database).
    Created(Vec<u8>),
    /// It is gone, with its pages.
    Dropped,
    /// The page with this number is new.
    Added(i32, Vec<u8>),
    /// The page has other bytes.
    Changed(i32, Vec<u8>),
    /// The page is gone.
    Removed(i32),
    /// It was written before it was dropped. Nothing is left of that but what the transaction has made of it.
    Written,
}

/// A large object, by its OID, which is the same on all nodes, and what was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The object.
    pub object: u32,
    /// What has become of it.
    pub deed: Deed,
}

/// The bytes of the message.
///
/// # Panics
/// With more than 4,294,967,295 changes.
#[must_use]
pub fn encode(changes: &[Change]) -> Vec<u8> {
    list::encode(HEAD, changes, |w, change| {
        w.u32(change.object);
        match &change.deed {
            Deed::Created(owner) => {
                w.u8(1);
                w.bytes(owner);
            }
            Deed::Dropped => w.u8(2),
            Deed::Added(page, bytes) => {
                w.u8(3);
                w.u32(page.cast_unsigned());
                w.bytes(bytes);
            }
            Deed::Changed(page, bytes) => {
                w.u8(4);
                w.u32(page.cast_unsigned());
                w.bytes(bytes);
            }
            Deed::Removed(page) => {
                w.u8(5);
                w.u32(page.cast_unsigned());
            }
            Deed::Written => w.u8(6),
        }
    })
}

/// Whether these bytes claim to be such a message.
#[must_use]
pub fn is_large_objects(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEAD)
}

/// Reads the bytes of a message.
///
/// # Errors
/// When they are not exactly one message of our version.
pub fn decode(bytes: &[u8]) -> Result<Vec<Change>, DecodeError> {
    list::decode(HEAD, bytes, |r| {
        let object = r.u32()?;
        let unknown = r.error(DecodeErrorKind::Unknown("deed"));
        let deed = match r.u8()? {
            1 => Deed::Created(r.bytes()?.to_vec()),
            2 => Deed::Dropped,
            3 => Deed::Added(r.u32()?.cast_signed(), r.bytes()?.to_vec()),
            4 => Deed::Changed(r.u32()?.cast_signed(), r.bytes()?.to_vec()),
            5 => Deed::Removed(r.u32()?.cast_signed()),
            6 => Deed::Written,
            _ => return Err(unknown),
        };
        Ok(Change { object, deed })
    })
}

fn is_of_page(change: &Change) -> bool {
    matches!(change.deed, Deed::Added(..) | Deed::Changed(..) | Deed::Removed(_))
}

/// What was done to pages, as a blob of [`crate::row`] about the server's catalog of them: so two nodes that
/// write the same page meet as they do for any row. `None` if nothing was done to pages.
#[must_use]
pub fn rows(changes: &[Change]) -> Option<Vec<u8>> {
    /// OIDs of the server's types `oid`, `int4` and `bytea`, and of `pg_largeobject`.
    const TYPES: [u32; 3] = [26, 23, 17];
    const CATALOG: u32 = 2613;
    if !changes.iter().any(is_of_page) {
        return None;
    }
    let names: [&[u8]; 3] = [b"loid", b"pageno", b"data"];
    let columns = names.into_iter().zip(TYPES).map(|(name, of)| {
        let key = name != b"data";
        Column { name, key, of: ColumnType::BuiltIn(of), typmod: -1 }
    });
    let mut description = Vec::new();
    let name: (&[u8], &[u8]) = (b"pg_catalog", b"pg_largeobject");
    write_relation(&mut description, CATALOG, b'r', ReplicaIdentity::Default, name, columns);
    let mut out = Vec::new();
    let mut w = RowWriter::new(&mut out);
    w.described(&description);
    for Change { object, deed } in changes {
        let (mut to, page, bytes) = match deed {
            Deed::Created(_) | Deed::Dropped | Deed::Written => continue,
            Deed::Added(page, bytes) => (w.insert(0, 3), page, Some(bytes)),
            Deed::Changed(page, bytes) => {
                w.update(0);
                w.no_old();
                (w.tuple(3), page, Some(bytes))
            }
            Deed::Removed(page) => {
                w.delete(0);
                (w.key(2), page, None)
            }
        };
        to.binary(&object.to_be_bytes());
        to.binary(&page.to_be_bytes());
        if let Some(bytes) = bytes {
            to.binary(bytes);
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{Old, RowMessage, RowReader, Tuple, Value};
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn any_change() -> impl Strategy<Value = Change> {
        let bytes = || vec(any::<u8>(), 0..20);
        let deed = prop_oneof![
            bytes().prop_map(Deed::Created),
            Just(Deed::Dropped),
            Just(Deed::Written),
            (any::<i32>(), bytes()).prop_map(|(page, bytes)| Deed::Added(page, bytes)),
            (any::<i32>(), bytes()).prop_map(|(page, bytes)| Deed::Changed(page, bytes)),
            any::<i32>().prop_map(Deed::Removed),
        ];
        (any::<u32>(), deed).prop_map(|(object, deed)| Change { object, deed })
    }

    fn values(tuple: &Tuple<'_>) -> Vec<Vec<u8>> {
        let bytes = |value| match value {
            Value::Binary(bytes) => bytes.to_vec(),
            other => panic!("{other:?} is not binary"),
        };
        tuple.values().map(bytes).collect()
    }

    /// What a reader of rows makes of them.
    fn read(message: &RowMessage<'_>) -> Change {
        let change = |values: Vec<Vec<u8>>, deed: fn(i32, Vec<u8>) -> Deed| {
            let number = |at: usize| <[u8; 4]>::try_from(&values[at][..]).expect("four bytes");
            let data = values.get(2).cloned().unwrap_or_default();
            Change {
                object: u32::from_be_bytes(number(0)),
                deed: deed(i32::from_be_bytes(number(1)), data),
            }
        };
        match message {
            RowMessage::Insert { table: 0, new } => change(values(new), Deed::Added),
            RowMessage::Update { table: 0, old: None, new } => change(values(new), Deed::Changed),
            RowMessage::Delete { table: 0, old: Old::Key(key) } => {
                change(values(key), |page, _| Deed::Removed(page))
            }
            other => panic!("{other:?} is no change of a page"),
        }
    }

    #[test]
    fn who_creates_and_drops_writes_no_rows() {
        let created = Change { object: 16400, deed: Deed::Created(b"owner".to_vec()) };
        assert_eq!(rows(&[created, Change { object: 16400, deed: Deed::Dropped }]), None);
        assert_eq!(rows(&[]), None);
    }

    #[test]
    fn changes_round_trip_and_damage_is_noticed() {
        list::tests::check(any_change(), is_large_objects, encode, decode);
    }

    proptest! {
        #[test]
        fn pages_become_rows_in_their_order(changes in vec(any_change(), 0..12)) {
            let mut pages = changes.clone();
            pages.retain(|change| !matches!(change.deed, Deed::Created(_) | Deed::Dropped | Deed::Written));
            let blob = rows(&changes).unwrap_or_default();
            let mut messages = RowReader::new(&blob).map(|message| message.expect("just written"));
            if let Some(first) = messages.next() {
                prop_assert!(matches!(first, RowMessage::Relation(_)));
            }
            let read: Vec<Change> = messages.map(|message| read(&message)).collect();
            prop_assert_eq!(read, pages);
        }
    }
}
