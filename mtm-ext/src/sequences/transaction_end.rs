//! Tells those who remember something of a transaction's sequences that it has ended.

use super::{carried, exchange, setval};

pub(crate) fn transaction_ended(committed: bool) {
    exchange::transaction_ended(committed);
    setval::transaction_ended(committed);
    carried::forget();
}

/// Its outcome is open. To tell of a value twice does no harm, to set others back twice does.
pub(crate) fn transaction_prepared() {
    exchange::transaction_ended(false);
    setval::transaction_ended(true);
    carried::forget();
}
