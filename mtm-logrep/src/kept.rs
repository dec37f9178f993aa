//! What a node writes into its log before it announces a transaction, so that a crash leaves it prepared.
//!
//! The rows are in the log already, as every server writes them; what is missing is who holds them. The record counts
//! from the announcement on, until the transaction ends or a record `mtm-abort` or `mtm-closed` takes it back. It has the
//! replication origin `DoNotReplicateId`, which no user can give; release 1.5 wrote it without.
//!
//! Layout (version 1): version byte, gid (17 bytes), the transaction's number (8), number of its subtransactions (4),
//! theirs (4 each), number of tables in which it has rows (4), their oids (4 each).

use crate::announcement::{list, xids};
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};
use mtm_core::{Gid, LocalXid};
use std::collections::BTreeMap;

const VERSION: u8 = 1;

/// A transaction that a crash leaves prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The transaction.
    pub gid: Gid,
    /// Its number in the writer's server.
    pub xid: LocalXid,
    /// Its committed subtransactions, or the others of its group: all younger than it, 32-bit as in the log.
    pub children: Vec<u32>,
    /// Oids of the tables that it has written to.
    pub tables: Vec<u32>,
}

impl Kept {
    /// Appends the record's bytes.
    ///
    /// # Panics
    /// With 2^32 or more subtransactions or tables, which no server has.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut w = Writer::new(out);
        w.u8(VERSION);
        self.gid.encode(&mut w);
        w.u64(self.xid.0);
        list(self.children.iter().copied(), &mut w);
        list(self.tables.iter().copied(), &mut w);
    }

    /// Reads a record that fills `bytes`.
    ///
    /// # Errors
    /// When the bytes are not exactly one record of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let unknown = r.error(DecodeErrorKind::Unknown("kept transaction's version"));
        if r.u8()? != VERSION {
            return Err(unknown);
        }
        let (gid, xid) = (Gid::decode(&mut r)?, LocalXid(r.u64()?));
        let (children, tables) = (xids(&mut r)?, xids(&mut r)?);
        r.finish()?;
        Ok(Self { gid, xid, children, tables })
    }
}

/// Transactions that were taken back before the log tells of their [`Kept`], for whoever reads it in order.
#[derive(Debug, Default)]
pub struct TakenBack(BTreeMap<Gid, LocalXid>);

impl TakenBack {
    /// Its [`Kept`] may still come. It has a number below `next`, the first that no transaction had by then.
    pub fn insert(&mut self, gid: Gid, next: LocalXid) {
        self.0.entry(gid).or_insert(next);
    }

    /// Whether its [`Kept`], which is read now, does not count.
    pub fn remove(&mut self, gid: &Gid) -> bool {
        self.0.remove(gid).is_some()
    }

    /// All transactions with a number below `oldest` have ended, and all that they wrote has been read.
    pub fn forget_before(&mut self, oldest: LocalXid) {
        self.0.retain(|_, next| *next > oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mtm_core::{GenNum, NodeId, Xid};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn round_trips_and_cut_or_longer_ones_are_errors(
            xid: u64, children: Vec<u32>, tables: Vec<u32>,
        ) {
            let gid = Gid { origin: NodeId::new(3).unwrap(), xid: Xid(7), generation: GenNum(2) };
            let kept = Kept { gid, xid: LocalXid(xid), children, tables };
            let mut bytes = Vec::new();
            kept.encode(&mut bytes);
            prop_assert_eq!(Kept::decode(&bytes), Ok(kept));
            for cut in 0..bytes.len() {
                prop_assert!(Kept::decode(&bytes[..cut]).is_err());
            }
            bytes.push(0);
            prop_assert!(Kept::decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = Kept::decode(&bytes);
            let _ = Kept::decode(&[&[VERSION], bytes.as_slice()].concat());
        }
    }

    #[test]
    fn one_taken_back_is_remembered_as_long_as_it_may_run() {
        let gid =
            |xid| Gid { origin: NodeId::new(1).unwrap(), xid: Xid(xid), generation: GenNum(2) };
        let mut taken_back = TakenBack::default();
        taken_back.insert(gid(1), LocalXid(100));
        taken_back.insert(gid(2), LocalXid(102));
        // A second word about it comes later; it still had its number at the first.
        taken_back.insert(gid(1), LocalXid(200));
        // 99 may be its number, and is running.
        taken_back.forget_before(LocalXid(99));
        assert_eq!(taken_back.0.len(), 2);
        taken_back.forget_before(LocalXid(100));
        assert!(!taken_back.remove(&gid(1)));
        assert!(taken_back.remove(&gid(2)));
        assert!(!taken_back.remove(&gid(2)), "it is read once");
        assert!(taken_back.0.is_empty());
    }
}
