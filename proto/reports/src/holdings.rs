//! Which images a node holds, as reported to the manager (`catalog.proto`).
//!
//! An image is a manifest that lists blobs; an index is known by the images it lists. A node
//! reports at most [`MAX_IMAGES`] images, and changes in reports of bounded size. The contents of
//! an image are the same on all nodes, so the manager requests them from one node only.

use std::collections::BTreeSet;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Repository, Tag};
use darner_proto::wire;

use crate::outage::changes::OutageReportChanges;
use crate::outage::report::OutageReport;

#[cfg(test)]
mod tests;

/// Images that a node reports, those of the most recently used repositories: more than a store of
/// usual size holds. For 5,000 nodes the manager keeps some hundred megabytes.
pub const MAX_IMAGES: usize = 512;
/// Manifests and indexes of containerd that a node reports.
pub const MAX_RUNTIME_IMAGES: usize = 1024;
/// Changed images in one report.
pub const MAX_HELD: usize = 64;
/// Removed images in one report.
pub const MAX_GONE: usize = 256;
/// Images whose contents are in one report, or are requested in one reply.
pub const MAX_FACTS: usize = 16;
/// Blobs of one image; further ones are left out. Manifests with more are not read either.
pub const MAX_BLOBS: usize = 1000;
pub const MAX_NAMES: usize = 8;
/// Tags of one image in one repository, the most recently used first.
pub const MAX_TAGS: usize = 16;
pub const MAX_INDEXES: usize = 16;
const MAX_PLATFORM: usize = 98;
/// The largest report: [`MAX_FACTS`] images with [`MAX_BLOBS`] blobs of 80 bytes each, and
/// [`MAX_HELD`] images whose names and tags are as long as can be.
/// Usual names leave room for an [`OutageReport`].
pub const MAX_REPORT: usize = 4 << 20;

/// A public and a private copy of the same image are separate entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ImageKey {
    /// The digest of the manifest.
    pub digest: Digest,
    /// Only some clients may read it.
    pub private: bool,
}

/// An image that a node holds completely or in part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldImage {
    pub key: ImageKey,
    pub names: Vec<HeldImageName>,
    pub blobs: HeldBlobMask,
}

/// The names of an image in one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldImageName {
    pub repository: Repository,
    pub tags: Vec<TagName>,
    /// Indexes in this repository that list the image, directly or through another index. Clients
    /// show an image by the digest of its index.
    pub indexes: Vec<Digest>,
}

/// A tag, as the registry last resolved it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagName {
    pub tag: Tag,
    /// The digest it resolves to: the manifest, or an index that lists it.
    pub named: Digest,
    /// Unix time in ms at which the registry said so.
    pub checked_ms: u64,
}

/// Which of an image's blobs are held, one bit for each in the order of its facts; empty if all
/// are.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeldBlobMask(Box<[u8]>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFacts {
    /// The digest of the manifest.
    pub digest: Digest,
    /// `os/architecture[/variant]`; empty if unknown.
    pub platform: String,
    /// Without duplicates.
    pub blobs: Vec<HeldImageBlob>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldImageBlob {
    pub digest: Digest,
    pub size: u64,
    /// Whether it is the image's configuration rather than a layer.
    pub config: bool,
}

/// The manifests and indexes in containerd's content folder, whether or not they came through the
/// mirror.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeImages {
    /// False if the node does not read such a folder.
    pub is_readable: bool,
    pub whole: Vec<Digest>,
    pub without_layers: Vec<Digest>,
}

/// The difference between two lists of containerd's images.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeChanges {
    /// An image that was in the other list moves.
    pub added: RuntimeImages,
    pub removed: Vec<Digest>,
}

/// What containerd's content folder has of an image, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuntimeCopy {
    Absent,
    /// The manifest and the configuration. containerd has discarded the unpacked layers, or has not
    /// finished its pull.
    WithoutLayers,
    Whole,
}

/// One part of what a node reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HoldingsReport {
    /// Grows by one with each report.
    pub sequence: u64,
    /// The manager must forget the earlier reports.
    pub is_full_report: bool,
    /// Images that are new or have changed.
    pub held: Vec<Arc<HeldImage>>,
    /// Images that are no longer held.
    pub removed: Vec<ImageKey>,
    /// The contents of images that the manager requested.
    pub facts: Vec<Arc<ImageFacts>>,
    /// How many images above [`MAX_IMAGES`] were left out.
    pub omitted: u32,
    /// `None` if the list has not changed.
    pub runtime: Option<RuntimeImages>,
    /// The same.
    pub outage: Option<Arc<OutageReport>>,
    /// In place of `runtime`, which only nodes of 0.6.0 send.
    pub runtime_changes: Option<RuntimeChanges>,
    /// In place of `outage`, likewise.
    pub outage_changes: Option<OutageReportChanges>,
}

/// The manager's reply to a report.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HoldingsReply {
    /// The node must send everything again.
    pub needs_full_report: bool,
    /// Images whose contents the manager needs.
    pub unknown: Vec<Digest>,
    /// Without it, nodes of 0.6.0 go on sending whole lists.
    pub takes_changes: bool,
}

impl HeldImage {
    /// Whether `other` is the same apart from `checked_ms`, which changes often and is not worth a
    /// report.
    pub fn eq_ignoring_checked_ms(&self, other: &Self) -> bool {
        let names = |held: &Self| {
            let mut names = held.names.clone();
            for tag in names.iter_mut().flat_map(|name| &mut name.tags) {
                tag.checked_ms = 0;
            }
            names
        };
        self.key == other.key && self.blobs == other.blobs && names(self) == names(other)
    }
}

impl RuntimeImages {
    /// What makes `self` into `now`; `None` if they differ at most in their order.
    pub fn changes_to(&self, now: &Self) -> Option<RuntimeChanges> {
        let without = |listed: &[Digest], others: &[&Vec<Digest>]| {
            let others = BTreeSet::from_iter(others.iter().copied().flatten());
            Vec::from_iter(listed.iter().filter(|it| !others.contains(it)).copied())
        };
        let before = [&self.whole[..], &self.without_layers].concat();
        let added = Self {
            is_readable: now.is_readable,
            whole: without(&now.whole, &[&self.whole]),
            without_layers: without(&now.without_layers, &[&self.without_layers]),
        };
        let removed = without(&before, &[&now.whole, &now.without_layers]);
        let is_same = self.is_readable == now.is_readable
            && added.whole.is_empty()
            && added.without_layers.is_empty()
            && removed.is_empty();
        (!is_same).then_some(RuntimeChanges { added, removed })
    }

    pub fn apply(&mut self, RuntimeChanges { added, removed }: RuntimeChanges) {
        let changed = [&removed, &added.whole, &added.without_layers];
        let changed = BTreeSet::from_iter(changed.into_iter().flatten().copied());
        self.is_readable = added.is_readable;
        let mut room = MAX_RUNTIME_IMAGES;
        for (list, added) in [
            (&mut self.whole, added.whole),
            (&mut self.without_layers, added.without_layers),
        ] {
            list.retain(|it| !changed.contains(it));
            list.extend(added);
            list.truncate(room);
            room -= list.len();
        }
    }

    /// The best copy of any of `digests`; `None` if the node cannot tell.
    pub fn copy_of(&self, digests: &BTreeSet<Digest>) -> Option<RuntimeCopy> {
        let has_any = |listed: &[Digest]| listed.iter().any(|it| digests.contains(it));
        if has_any(&self.whole) {
            Some(RuntimeCopy::Whole)
        } else if has_any(&self.without_layers) {
            Some(RuntimeCopy::WithoutLayers)
        } else {
            let is_cut_off = self.whole.len() + self.without_layers.len() >= MAX_RUNTIME_IMAGES;
            (self.is_readable && !is_cut_off).then_some(RuntimeCopy::Absent)
        }
    }
}

impl HeldBlobMask {
    pub fn of(held: impl IntoIterator<Item = bool>) -> Self {
        let mut bytes = Vec::new();
        let mut all = true;
        for (at, held) in held.into_iter().take(MAX_BLOBS).enumerate() {
            if at % 8 == 0 {
                bytes.push(0);
            }
            all &= held;
            if let (true, Some(last)) = (held, bytes.last_mut()) {
                *last |= 1 << (at % 8);
            }
        }
        if all {
            Self::default()
        } else {
            Self(bytes.into())
        }
    }

    pub(crate) fn to_wire(&self) -> bytes::Bytes {
        self.0.to_vec().into()
    }

    pub(crate) fn from_wire(bytes: &[u8]) -> Result<Self, Invalid> {
        if bytes.len() > MAX_BLOBS.div_ceil(8) {
            return Err(Invalid::new("image", "has too many blobs"));
        }
        Ok(Self(bytes.into()))
    }

    pub fn is_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the blob at this index is held.
    pub fn has(&self, at: usize) -> bool {
        let byte = self.0.get(at / 8);
        self.is_all() || byte.is_some_and(|byte| byte >> (at % 8) & 1 == 1)
    }
}

impl From<&HoldingsReport> for wire::HoldingsReport {
    /// The sender fills in its id and role.
    fn from(report: &HoldingsReport) -> Self {
        Self {
            id: String::new(),
            role: 0,
            sequence: report.sequence,
            anew: report.is_full_report,
            held: report.held.iter().map(|held| (&**held).into()).collect(),
            gone: report.removed.iter().map(Into::into).collect(),
            facts: report.facts.iter().map(|facts| (&**facts).into()).collect(),
            left_off: report.omitted,
            runtime: report.runtime.as_ref().map(Into::into),
            outage: report.outage.as_deref().map(Into::into),
            runtime_changes: report.runtime_changes.as_ref().map(Into::into),
            outage_changes: report.outage_changes.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<wire::HoldingsReport> for HoldingsReport {
    type Error = Invalid;

    fn try_from(report: wire::HoldingsReport) -> Result<Self, Invalid> {
        Ok(Self {
            sequence: report.sequence,
            is_full_report: report.anew,
            held: shared(all(report.held, MAX_HELD)?),
            removed: all(report.gone, MAX_GONE)?,
            facts: shared(all(report.facts, MAX_FACTS)?),
            omitted: report.left_off,
            runtime: report.runtime.map(TryInto::try_into).transpose()?,
            outage: report
                .outage
                .map(TryInto::try_into)
                .transpose()?
                .map(Arc::new),
            runtime_changes: report.runtime_changes.map(TryInto::try_into).transpose()?,
            outage_changes: report.outage_changes.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<&RuntimeChanges> for wire::RuntimeChanges {
    fn from(changes: &RuntimeChanges) -> Self {
        Self {
            added: Some((&changes.added).into()),
            removed: changes.removed.iter().map(digest).collect(),
        }
    }
}

impl TryFrom<wire::RuntimeChanges> for RuntimeChanges {
    type Error = Invalid;

    fn try_from(changes: wire::RuntimeChanges) -> Result<Self, Invalid> {
        Ok(Self {
            added: changes.added.unwrap_or_default().try_into()?,
            removed: digests(&changes.removed, MAX_RUNTIME_IMAGES)?,
        })
    }
}

impl From<&RuntimeImages> for wire::RuntimeImages {
    fn from(images: &RuntimeImages) -> Self {
        Self {
            readable: images.is_readable,
            whole: images.whole.iter().map(digest).collect(),
            without_layers: images.without_layers.iter().map(digest).collect(),
        }
    }
}

impl TryFrom<wire::RuntimeImages> for RuntimeImages {
    type Error = Invalid;

    fn try_from(images: wire::RuntimeImages) -> Result<Self, Invalid> {
        let whole = digests(&images.whole, MAX_RUNTIME_IMAGES)?;
        Ok(Self {
            is_readable: images.readable,
            without_layers: digests(&images.without_layers, MAX_RUNTIME_IMAGES - whole.len())?,
            whole,
        })
    }
}

/// Parses at most `limit` items; one invalid item makes the whole list invalid.
fn all<W, T: TryFrom<W, Error = Invalid>>(
    received: Vec<W>,
    limit: usize,
) -> Result<Vec<T>, Invalid> {
    received.into_iter().take(limit).map(T::try_from).collect()
}

fn shared<T>(all: Vec<T>) -> Vec<Arc<T>> {
    all.into_iter().map(Arc::new).collect()
}

impl From<&HoldingsReply> for wire::HoldingsReply {
    fn from(reply: &HoldingsReply) -> Self {
        Self {
            again: reply.needs_full_report,
            unknown: reply.unknown.iter().map(digest).collect(),
            takes_changes: reply.takes_changes,
        }
    }
}

impl TryFrom<wire::HoldingsReply> for HoldingsReply {
    type Error = Invalid;

    fn try_from(reply: wire::HoldingsReply) -> Result<Self, Invalid> {
        Ok(Self {
            needs_full_report: reply.again,
            unknown: digests(&reply.unknown, MAX_FACTS)?,
            takes_changes: reply.takes_changes,
        })
    }
}

impl From<&ImageKey> for wire::ImageKey {
    fn from(key: &ImageKey) -> Self {
        Self {
            digest: digest(&key.digest),
            private: key.private,
        }
    }
}

impl TryFrom<wire::ImageKey> for ImageKey {
    type Error = Invalid;

    fn try_from(key: wire::ImageKey) -> Result<Self, Invalid> {
        Ok(Self {
            digest: Digest::from_wire(&key.digest)?,
            private: key.private,
        })
    }
}

impl From<&HeldImage> for wire::HeldImage {
    fn from(held: &HeldImage) -> Self {
        Self {
            key: Some((&held.key).into()),
            names: held.names.iter().take(MAX_NAMES).map(Into::into).collect(),
            blobs: held.blobs.to_wire(),
        }
    }
}

impl TryFrom<wire::HeldImage> for HeldImage {
    type Error = Invalid;

    fn try_from(held: wire::HeldImage) -> Result<Self, Invalid> {
        let key = held
            .key
            .ok_or_else(|| Invalid::new("image", "has no key"))?;
        Ok(Self {
            key: key.try_into()?,
            names: all(held.names, MAX_NAMES)?,
            blobs: HeldBlobMask::from_wire(&held.blobs)?,
        })
    }
}

impl From<&HeldImageName> for wire::ImageName {
    fn from(name: &HeldImageName) -> Self {
        let tags = name.tags.iter().take(MAX_TAGS).map(|tag| wire::ImageTag {
            tag: tag.tag.to_string(),
            named: digest(&tag.named),
            checked_ms: tag.checked_ms,
        });
        Self {
            source: Some((&name.repository).into()),
            tags: tags.collect(),
            indexes: name.indexes.iter().take(MAX_INDEXES).map(digest).collect(),
        }
    }
}

impl TryFrom<wire::ImageName> for HeldImageName {
    type Error = Invalid;

    fn try_from(name: wire::ImageName) -> Result<Self, Invalid> {
        let repository = name.source;
        let repository =
            repository.ok_or_else(|| Invalid::new("image name", "has no repository"))?;
        Ok(Self {
            repository: repository.try_into()?,
            tags: all(name.tags, MAX_TAGS)?,
            indexes: digests(&name.indexes, MAX_INDEXES)?,
        })
    }
}

impl TryFrom<wire::ImageTag> for TagName {
    type Error = Invalid;

    fn try_from(tag: wire::ImageTag) -> Result<Self, Invalid> {
        Ok(Self {
            tag: tag.tag.parse()?,
            named: Digest::from_wire(&tag.named)?,
            checked_ms: tag.checked_ms,
        })
    }
}

impl From<&ImageFacts> for wire::ImageFacts {
    fn from(facts: &ImageFacts) -> Self {
        let blobs = facts.blobs.iter().take(MAX_BLOBS);
        Self {
            digest: digest(&facts.digest),
            platform: facts.platform.clone(),
            blobs: blobs
                .map(|blob| wire::ImageBlob {
                    digest: digest(&blob.digest),
                    size: blob.size,
                    config: blob.config,
                })
                .collect(),
        }
    }
}

impl TryFrom<wire::ImageFacts> for ImageFacts {
    type Error = Invalid;

    fn try_from(facts: wire::ImageFacts) -> Result<Self, Invalid> {
        let platform = facts.platform;
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
        let is_platform = platform.len() <= MAX_PLATFORM && platform.bytes().all(fits);
        Ok(Self {
            digest: Digest::from_wire(&facts.digest)?,
            platform: if is_platform { platform } else { String::new() },
            blobs: all(facts.blobs, MAX_BLOBS)?,
        })
    }
}

impl TryFrom<wire::ImageBlob> for HeldImageBlob {
    type Error = Invalid;

    fn try_from(blob: wire::ImageBlob) -> Result<Self, Invalid> {
        Ok(Self {
            digest: Digest::from_wire(&blob.digest)?,
            size: blob.size,
            config: blob.config,
        })
    }
}

fn digests(received: &[bytes::Bytes], limit: usize) -> Result<Vec<Digest>, Invalid> {
    let received = received.iter().take(limit);
    received.map(|digest| Digest::from_wire(digest)).collect()
}

fn digest(digest: &Digest) -> bytes::Bytes {
    digest.to_wire().into()
}
