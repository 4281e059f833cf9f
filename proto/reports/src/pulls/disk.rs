//! What fills a node's disk.

use darner_proto::digest::Digest;
use serde::{Deserialize, Serialize};

darner_proto::named_enum! {
    /// What an item on a disk is.
    DiskItemKind {
        Image = "image",
        Model = "model",
        File = "file",
        /// Blobs of a repository that no manifest on the node lists, as on a seed.
        Layers = "layers",
    }
}

/// The complete content in a node's stores. Each blob is in one of the sums. Layers that the node reads from its
/// container runtime's files take no room, and are not counted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DiskUsage {
    /// Bytes of images.
    pub image_bytes: u64,
    /// Bytes of models and datasets.
    pub model_bytes: u64,
    /// Bytes of files.
    pub file_bytes: u64,
    /// Bytes of blobs that no manifest on the node lists.
    pub layer_bytes: u64,
    /// The largest first.
    pub items: Vec<DiskItem>,
    /// How many more items there are.
    pub left_off: u64,
}

/// An image, model or file on a node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DiskItem {
    /// What it is.
    pub kind: DiskItemKind,
    /// Empty if the node knows none.
    pub name: String,
    /// The digest of the manifest, or the key of the file.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub digest: Option<Digest>,
    /// True unless it is known to be public.
    pub private: bool,
    /// Bytes on the disk.
    pub size_bytes: u64,
    /// Those of them that no other item shares.
    pub unique_bytes: u64,
    /// Unix time in ms.
    pub last_used_ms: u64,
}

impl DiskUsage {
    /// Keeps the first `limit` items that are `wanted`, and counts the others.
    pub fn keep(&mut self, limit: usize, wanted: impl FnMut(&DiskItem) -> bool) {
        let before = self.items.len();
        self.items.retain(wanted);
        self.items.truncate(limit);
        self.left_off += (before - self.items.len()) as u64;
    }
}
