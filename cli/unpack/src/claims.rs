//! Lets only one job unpack a layer that several running pulls need.

use std::collections::HashMap;

use darner_proto::digest::Digest;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

#[derive(Debug, Default)]
pub(crate) struct LayerClaims(Mutex<HashMap<Digest, CancellationToken>>);

#[derive(Debug)]
pub(crate) enum LayerClaim {
    /// Released when it is dropped.
    Own(DropGuard),
    /// Cancelled when the other job has committed the layer, or has given up.
    OfOtherJob(CancellationToken),
}

impl LayerClaims {
    pub(crate) fn claim(&self, chain_id: Digest) -> LayerClaim {
        let mut claims = self.0.lock();
        claims.retain(|_, released| !released.is_cancelled());
        match claims.get(&chain_id) {
            Some(released) => LayerClaim::OfOtherJob(released.clone()),
            None => LayerClaim::Own(claims.entry(chain_id).or_default().clone().drop_guard()),
        }
    }
}
