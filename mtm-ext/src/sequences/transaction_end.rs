//! Tells those who remember something of a transaction's sequences that it has ended.

use super::{carried, exchange, setval};

pub(crate) fn transaction_ended(committed: bool) {
    exchange::transaction_ended(committed);
    setval::transaction_ended(committed);
    carried::forget();
}
