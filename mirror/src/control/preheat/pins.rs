//! The content of the manager's pins on this node, which the stores evict last.

use std::collections::{HashMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto_reports::preheat::OrderId;

/// Manifests and blobs, by pin and by the index of the image in it.
#[derive(Debug, Default)]
pub(super) struct PinnedContent(HashMap<String, HashMap<u32, Vec<Digest>>>);

impl PinnedContent {
    /// Sets the pins that select this node, and releases the content of all others.
    pub(super) fn select(&mut self, pins: &[String]) {
        self.0.retain(|pin, _| pins.contains(pin));
        for pin in pins {
            self.0.entry(pin.clone()).or_default();
        }
    }

    /// Notes the content of an order, if that is a pin's. It replaces what the image's tag meant
    /// before.
    pub(super) fn resolved(&mut self, order: &OrderId, digests: Vec<Digest>) {
        if let Some(images) = self.0.get_mut(&order.job) {
            images.insert(order.image, digests);
        }
    }

    pub(super) fn digests(&self) -> HashSet<Digest> {
        self.0
            .values()
            .flat_map(HashMap::values)
            .flatten()
            .copied()
            .collect()
    }
}
