//! What nodes tell each other about their copies of imported content.

use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Nodes protect the content of an upload for this long after its last renewal.
pub const UPLOAD_LEASE: Duration = Duration::from_secs(60);

/// Identifies one run of `darner import`, whose content has no name yet.
pub type UploadId = u64;

/// The first bytes of a digest. The keys of all imported content fit one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobKey(pub u64);

/// How long a node can be expected to keep its copies; the best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HolderStanding {
    Staying,
    /// Kubernetes is about to drain or remove the node.
    Cordoned,
    /// Workloads are about to need the room of its copies.
    ShortOfDisk,
    Stopping,
}

/// Asks a node for its [`HolderReport`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HolderQuery {
    /// The [`HolderReport::version`] whose keys the sender has.
    pub known_version: Option<u64>,
    /// Asks for the keys of cached content too.
    pub with_cache: bool,
    pub renews: Option<UploadId>,
    pub ends: Option<UploadId>,
    /// The sender's id, if it stops in good order and so may be back soon.
    pub stopping: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReport {
    pub standing: HolderStanding,
    /// The summary of its lists.
    pub lists: u64,
    /// The bytes of further copies that it can take.
    pub room: u64,
    /// The bytes of content that it cannot evict.
    pub kept_bytes: u64,
    /// The bytes of copies that it has received since its start.
    pub received_bytes: u64,
    /// A hash of the keys.
    pub version: u64,
    /// Its counted copies; `None` if the sender of the query has this version.
    pub keys: Option<Vec<BlobKey>>,
}

/// A node's response when it is asked to keep a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyAnswer {
    /// It has a file of its own, which it will not evict.
    Kept,
    /// It needs the bytes.
    Wanted,
    /// Another node is sending them.
    Arriving,
    NoRoom,
    /// It knows of no import with this content.
    Unlisted,
    Stopping,
    /// The bytes do not have the digest and size.
    Corrupt,
    /// The transfer or the disk has failed.
    Failed,
}

impl BlobKey {
    pub fn of(digest: &Digest) -> Self {
        Self(
            digest
                .hash()
                .first_chunk()
                .map_or(0, |first| u64::from_be_bytes(*first)),
        )
    }
}

/// Parses a message of this module.
pub fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, Invalid> {
    let parsed = serde_json::from_slice(json);
    parsed.map_err(|_| Invalid::new("message about copies", "is not valid JSON of its format"))
}
