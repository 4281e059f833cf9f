//! Whether a node with room passes a layer through a window, if the runtime will keep the layer
//! anyway.
//!
//! One node still stores a new layer: a seed, or else the first mirror. All others spare the second
//! write, which would halve the rate of a node whose disk is slower than its link.

use darner_proto::id::{Host, Role};

use crate::SMALL_CONTENT;

/// A layer that the runtime has requested.
#[derive(Debug, Clone, Copy)]
pub struct RuntimeLayer {
    pub size: u64,
    /// Whether the node can read the file that the runtime writes.
    pub is_backed: bool,
    /// Whether a seed would store the layer.
    pub has_seed: bool,
}

impl RuntimeLayer {
    /// Whether a window is as good as a copy while no mirror holds the layer. Small layers gain
    /// more by a prefetch.
    pub fn suits_first_rollout(&self) -> bool {
        self.size > SMALL_CONTENT && self.is_backed
    }

    /// `found` are the holders, and in a [first rollout](Self::suits_first_rollout) also the nodes
    /// that download the layer.
    pub fn spares_copy<'a>(&self, mut found: impl Iterator<Item = &'a Host>) -> bool {
        if self.suits_first_rollout() {
            self.has_seed || found.next().is_some()
        } else {
            has_enough_holders(found)
        }
    }
}

/// Whether any window is as good as a copy, since nodes that fall behind can turn to these holders.
pub fn has_enough_holders<'a>(holders: impl Iterator<Item = &'a Host>) -> bool {
    holders.filter(|holder| holder.role == Role::Mirror).count() >= 2
}
