//! Whether an image fits on a node. The node's mirror measures the runtime's disk.

use bytesize::ByteSize;

use super::objects::{ClusterObjects, ImageKey};
use super::pull::NodePull;

/// The disk space for each byte of compressed layers: the layers, and files of three times their
/// size.
pub(super) const UNPACKED_FACTOR: u64 = 4;
/// An image of unknown size counts as this large, or as large as the largest image on the node.
pub(super) const ASSUMED_SIZE: u64 = 1 << 30;
/// It needs no more than 1/N of the disk, so that small nodes unpack too.
const ASSUMED_SHARE: u64 = 4;

/// The disk of a node's container runtime, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RuntimeDisk {
    pub(super) size: u64,
    /// What can be written before the reserve for workloads is reached.
    pub(super) room: u64,
}

/// The size of an image's compressed layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageSize {
    Known(u64),
    Assumed(u64),
}

impl RuntimeDisk {
    /// From a mirror's metrics. `None` if it has not measured yet.
    pub(super) fn of(metrics: &str) -> Option<Self> {
        let gauge = |name: &str| -> Option<u64> {
            let mut lines = metrics.lines().filter_map(|line| line.split_once(' '));
            lines.find(|(found, _)| *found == name)?.1.parse().ok()
        };
        Some(Self {
            size: gauge("darner_runtime_disk_bytes").filter(|size| *size > 0)?,
            room: gauge("darner_runtime_disk_room_bytes")?,
        })
    }

    /// Fails with the reason if the image may not fit.
    pub(super) fn check(self, image: ImageSize) -> Result<(), String> {
        let (needed, what) = match image {
            ImageSize::Known(bytes) => (
                bytes.saturating_mul(UNPACKED_FACTOR),
                "the image takes about",
            ),
            ImageSize::Assumed(bytes) => (
                bytes
                    .saturating_mul(UNPACKED_FACTOR)
                    .min(self.size / ASSUMED_SHARE),
                "an image of unknown size needs",
            ),
        };
        if needed <= self.room {
            return Ok(());
        }
        let (needed, room) = (ByteSize(needed), ByteSize(self.room));
        Err(format!(
            "{what} {needed}, and the node's disk has {room} above its reserve for workloads"
        ))
    }
}

impl ImageSize {
    pub(super) fn of(cluster: &ClusterObjects, pull: &NodePull) -> Self {
        let name = ImageKey::of(&pull.image);
        let listed = || {
            cluster
                .nodes
                .values()
                .find_map(|node| Some(node.image(name)?.bytes))
        };
        pull.facts.bytes.or_else(listed).map_or_else(
            || {
                let images = cluster
                    .node(&pull.node)
                    .into_iter()
                    .flat_map(|node| &node.images);
                Self::Assumed(images.map(|image| image.bytes).fold(ASSUMED_SIZE, u64::max))
            },
            Self::Known,
        )
    }
}
