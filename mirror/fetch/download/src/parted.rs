//! Tracks the layers that clients fetch in parts, so that a stopping mirror finishes them.
//!
//! With `concurrent_layer_fetch_buffer`, containerd requests `bytes=0-`, `bytes=N-`, `bytes=2N-`
//! and so on, and reads `N` bytes of each response. Only the first request falls back to another
//! host. So the port must stay open, and the download must go on, also between two parts.
//!
//! A layer that would outlast the grace period is *handed over* to the registry. containerd resumes
//! at another host only if the body of its earliest unread part breaks off. Any other failure of a
//! part fails the pull.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::digest::Digest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How long the mirror waits for a part that may not exist.
const POSSIBLE_PART_WITHIN: Duration = Duration::from_secs(3);
/// The same for a part that the client is known to lack. Its request queues behind those for other
/// layers.
const MISSING_PART_WITHIN: Duration = Duration::from_secs(20);
/// Beyond this number, only layers with an open request are tracked. The listeners limit those.
const MAX_LAYERS: usize = 4096;
/// Within this time a client has read what its socket has buffered.
const CLIENT_READ_TIME: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct PartedFetches(Arc<Mutex<HashMap<Digest, PartedLayer>>>);

#[derive(Debug)]
struct PartedLayer {
    /// Their offsets.
    open_requests: Vec<u64>,
    is_handed_over: bool,
    idle_since: Instant,
    /// The lowest offset above zero.
    part_length: Option<u64>,
    /// The length of the shortest response, which is that to the highest offset.
    shortest_rest: Option<u64>,
}

/// An open request for a part.
#[derive(Debug)]
pub struct PartRequest {
    fetches: PartedFetches,
    digest: Digest,
    pub offset: u64,
}

impl PartedLayer {
    fn is_under_way(&self) -> bool {
        let wait = match (self.part_length, self.shortest_rest) {
            (_, None) => Duration::ZERO,
            _ if self.is_handed_over => Duration::ZERO,
            (Some(length), Some(rest)) if rest > length => MISSING_PART_WITHIN,
            _ => POSSIBLE_PART_WITHIN,
        };
        !self.open_requests.is_empty() || self.idle_since.elapsed() < wait
    }
}

impl PartedFetches {
    /// Records a request for `bytes=offset-`. `None` if the client only resumes a broken response.
    pub fn begin(&self, digest: Digest, offset: u64) -> Option<PartRequest> {
        let mut layers = self.0.lock();
        if offset == 0 {
            if layers.len() >= MAX_LAYERS {
                layers.retain(|_, layer| !layer.open_requests.is_empty());
            }
            let open_requests = layers
                .remove(&digest)
                .map_or_else(Vec::new, |layer| layer.open_requests);
            layers.insert(
                digest,
                PartedLayer {
                    open_requests,
                    idle_since: Instant::now(),
                    is_handed_over: false,
                    part_length: None,
                    shortest_rest: None,
                },
            );
        }
        let layer = layers
            .get_mut(&digest)
            .filter(|layer| !layer.is_handed_over)?;
        layer.open_requests.push(offset);
        if offset > 0 {
            layer.part_length = Some(layer.part_length.unwrap_or(offset).min(offset));
        }
        Some(PartRequest {
            fetches: self.clone(),
            digest,
            offset,
        })
    }

    pub(crate) fn is_under_way(&self, digest: &Digest) -> bool {
        self.0
            .lock()
            .get(digest)
            .is_some_and(PartedLayer::is_under_way)
    }

    /// Returns when no further part is expected.
    pub async fn finished(&self) {
        while self.0.lock().values().any(PartedLayer::is_under_way) {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl PartRequest {
    /// Returns when the client has read all earlier parts, so that this response can be cut.
    /// Further requests for the layer count as resumptions.
    pub async fn hand_over(&self) {
        let is_earliest = |layer: &PartedLayer| {
            layer
                .open_requests
                .iter()
                .all(|offset| *offset >= self.offset)
        };
        let mut earliest_since = Instant::now();
        while earliest_since.elapsed() < CLIENT_READ_TIME {
            sleep(CHECK_INTERVAL).await;
            if !self
                .fetches
                .0
                .lock()
                .get(&self.digest)
                .is_none_or(is_earliest)
            {
                earliest_since = Instant::now();
            }
        }
        if let Some(layer) = self.fetches.0.lock().get_mut(&self.digest) {
            layer.is_handed_over = true;
        }
    }

    /// The response has the last `length` bytes of the layer.
    pub fn answered(&self, length: u64) {
        if let Some(layer) = self.fetches.0.lock().get_mut(&self.digest) {
            layer.shortest_rest = Some(layer.shortest_rest.unwrap_or(length).min(length));
        }
    }
}

impl Drop for PartRequest {
    fn drop(&mut self) {
        if let Some(layer) = self.fetches.0.lock().get_mut(&self.digest) {
            if let Some(at) = layer
                .open_requests
                .iter()
                .position(|offset| *offset == self.offset)
            {
                layer.open_requests.swap_remove(at);
            }
            layer.idle_since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_layer_is_handed_over_at_its_earliest_open_part() {
        let fetches = PartedFetches::default();
        let begin = |offset| fetches.begin(Digest::sha256(b""), offset);
        let (first, second) = (begin(0), begin(10).unwrap());
        assert!(
            tokio::time::timeout(MISSING_PART_WITHIN, second.hand_over())
                .await
                .is_err()
        );
        drop(first);
        second.hand_over().await;
        assert!(begin(10).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_is_long_only_while_parts_are_missing() {
        for (offsets, wait) in [
            (&[10][..], Duration::ZERO),
            (&[0], POSSIBLE_PART_WITHIN),
            (&[0, 20, 10], MISSING_PART_WITHIN),
            (&[0, 10, 30, 20], POSSIBLE_PART_WITHIN),
        ] {
            let (fetches, began_at) = (PartedFetches::default(), Instant::now());
            for offset in offsets {
                fetches
                    .begin(Digest::sha256(b""), *offset)
                    .inspect(|part| part.answered(35 - offset));
            }
            fetches.finished().await;
            assert_eq!(began_at.elapsed().as_secs(), wait.as_secs(), "{offsets:?}");
        }
    }
}
