//! What a hot standby keeps to be able to take its node's place: the newest offer of that node
//! (`mtm_node::standby`), the node's file of transactions, and the log from where that begins.

use super::file::{self, Error};
use super::{checkpoint, done, slot};
use mtm_core::{Lsn, NodeId};
use mtm_node::Checkpoint;
use mtm_node::standby::Offer;

const FILE: &str = "standby";

/// Keeps the log from here on.
pub fn keep_log() {
    slot::ensure();
}

/// Keeps an offer, and `transactions`, the file of the node `of` as it was then. `false` if a part
/// of the log from where that begins is gone here already: the next one will do.
pub fn keep_offer(offer: &[u8], transactions: &[u8], of: NodeId, cluster: u64) -> bool {
    let saved = Checkpoint::from_bytes(transactions, of, cluster);
    let saved = done(saved.map_err(|error| Error::unusable(checkpoint::FILE, error)));
    if !slot::keeps(saved.start) {
        return false;
    }
    done(checkpoint::write(&saved));
    done(file::write(FILE, offer));
    slot::advance(saved.start);
    true
}

/// Gives up the offer and the log, if neither has got beyond `oldest`: without a new offer the log would be kept for ever.
pub fn let_go_before(oldest: Lsn, replayed: Lsn) {
    if offer().is_none_or(|offer| offer.end < oldest) && slot::keeps(oldest) {
        done(file::remove(FILE));
        slot::advance(replayed);
    }
}

/// The offer that is kept.
pub fn offer() -> Option<Offer> {
    Offer::from_bytes(&done(file::read(FILE))?)
}
