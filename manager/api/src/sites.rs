//! The sites that read layers from the cluster's relays.

use serde::{Deserialize, Serialize};

/// A site, with its counters since the relay started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SiteInfo {
    /// Its name.
    pub name: String,
    /// Its last contact, Unix time in ms; null if it has not called since the relay started.
    pub last_contact_ms: Option<u64>,
    /// Bytes of patches and whole layers that the relay sent to it.
    pub sent_bytes: u64,
    /// Bytes that patches saved on its link.
    pub saved_bytes: u64,
    /// Requests that the relay refused.
    pub refusals: u64,
    /// The time of the last refusal, Unix time in ms.
    pub last_refusal_ms: Option<u64>,
    /// The reason for the last refusal, and what to do about it.
    pub last_refusal: Option<String>,
}

/// The sums over all sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SiteSums {
    /// Sites that have a key or have called.
    pub count: usize,
    /// Sites that have called in the last two hours. A running site calls once an hour.
    pub heard: usize,
    /// Bytes that relays sent to them.
    pub sent_bytes: u64,
    /// Bytes that patches saved.
    pub saved_bytes: u64,
}
