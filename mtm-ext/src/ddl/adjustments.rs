//! What each node does by itself to the relations that a statement has touched.

use super::lock_holders;
use super::touched_relations::Touched;
use crate::sequences;

/// Gives tables a replica identity, and sequences this node's share. With `announce`, peers learn how far new ones are.
pub(super) fn make(touched: &Touched, announce: bool) {
    lock_holders::lock_types_of(&touched.all);
    super::identify_rows(&touched.all);
    sequences::adjust_touched(touched, announce);
}
