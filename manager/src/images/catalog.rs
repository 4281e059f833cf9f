//! The catalog of the images on nodes, as a state machine. Pure.
//!
//! Nodes report changes with sequence numbers; after a gap the node is asked to report everything
//! again. The blobs of an image are requested from a node that holds it. Images and nodes have
//! small integer ids here, so that a pair of them takes about ten bytes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_proto_reports::holdings::{
    HeldBlobMask, HeldImage, HeldImageName, HoldingsReply, HoldingsReport, ImageFacts, ImageKey,
    MAX_FACTS, MAX_HELD, MAX_IMAGES, RuntimeImages,
};

use super::id_set::IdSet;
use super::outage::KeptReport;
use super::outage::received::ReceivedOutageReport;
use super::privacy::RepositoryPrivacy;
use super::shared_entries::{KeptRuntimeImages, SharedEntries};
use crate::membership::MemberKey;

/// Maximum number of images; further ones are ignored.
pub const MAX_CATALOG: usize = 100_000;
/// Maximum number of repositories of one image.
const MAX_REPOSITORIES: usize = 64;
/// Maximum number of tags of one image in one repository.
const MAX_TAGS: usize = 64;
/// Maximum number of indexes of one image.
const MAX_INDEXES: usize = 64;

pub(super) type ImageId = u32;
pub(super) type NodeId = u32;

#[derive(Debug, Default)]
pub struct Catalog {
    pub(super) ids: HashMap<ImageKey, ImageId>,
    pub(super) images: HashMap<ImageId, CatalogImage>,
    /// Images by name, in the order of lists.
    pub(super) by_name: BTreeMap<(Repository, ImageKey), ImageId>,
    /// What each tag pointed to when the registry was last asked.
    tags: HashMap<(Repository, Tag), CatalogTagTarget>,
    pub(super) node_ids: HashMap<MemberKey, NodeId>,
    pub(super) nodes: HashMap<NodeId, CatalogNode>,
    /// The last reports for the forecast of the nodes that are away or down.
    absent: HashMap<MemberKey, Arc<KeptReport>>,
    pub(super) privacy: RepositoryPrivacy,
    shared: SharedEntries,
    last_image: ImageId,
    last_node: NodeId,
}

#[derive(Debug)]
pub(super) struct CatalogNode {
    pub(super) key: MemberKey,
    sequence: u64,
    /// The node has sent the last part of its first list, which is the first part that is not full.
    pub(super) is_listed: bool,
    images: IdSet,
    pub(super) left_off: u32,
    runtime: KeptRuntimeImages,
    outage: ReceivedOutageReport,
}

#[derive(Debug)]
pub(super) struct CatalogImage {
    pub(super) key: ImageKey,
    pub(super) facts: Option<Arc<ImageFacts>>,
    pub(super) names: BTreeMap<Repository, BTreeMap<Tag, CatalogTagTarget>>,
    /// The digests of the indexes that contain it, directly or nested.
    pub(super) indexes: BTreeSet<Digest>,
    holders: IdSet,
    /// The holders that lack some of its blobs.
    partial: BTreeMap<NodeId, HeldBlobMask>,
}

/// What a tag points to, and when the registry said so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CatalogTagTarget {
    pub(super) named: Digest,
    checked_ms: u64,
}

impl CatalogImage {
    /// The nodes that hold at least a part of it.
    pub(super) fn holders(&self) -> &[NodeId] {
        self.holders.as_slice()
    }

    /// How many of the holders have all of it.
    pub(super) fn complete(&self) -> usize {
        self.holders().len() - self.partial.len()
    }

    pub(super) fn is_complete_on(&self, node: NodeId) -> bool {
        self.holders.contains(node) && !self.partial.contains_key(&node)
    }

    /// Whether one of the holders has the blob at this position.
    pub(super) fn has_blob(&self, holder: NodeId, at: usize) -> bool {
        self.partial.get(&holder).is_none_or(|it| it.has(at))
    }
}

impl Catalog {
    pub fn apply(&mut self, key: &MemberKey, report: HoldingsReport) -> HoldingsReply {
        if report.is_full_report {
            self.forget(key);
        }
        let follows = report.is_full_report || report.sequence == self.sequence(key) + 1;
        let again = HoldingsReply {
            needs_full_report: true,
            unknown: Vec::new(),
            takes_changes: true,
        };
        if !follows || (!report.is_full_report && !self.node_ids.contains_key(key)) {
            return again;
        }
        let id = self.node(key);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.sequence = report.sequence;
            node.is_listed |= report.held.len() < MAX_HELD;
            node.left_off = report.omitted;
            if let Some(runtime) = report.runtime {
                node.runtime = KeptRuntimeImages::new(runtime, &mut self.shared);
            }
            if let Some(changes) = report.runtime_changes {
                let mut runtime = node.runtime.unpack();
                runtime.apply(changes);
                node.runtime = KeptRuntimeImages::new(runtime, &mut self.shared);
            }
            if !node
                .outage
                .update(report.outage, report.outage_changes, &mut self.shared)
            {
                self.forget(key);
                return again;
            }
        }
        for gone in &report.removed {
            if let Some(image) = self.ids.get(gone).copied() {
                self.drop_held(id, image);
            }
        }
        for held in report.held {
            self.hold(id, &held);
        }
        for facts in report.facts {
            self.describe(id, &facts);
        }
        HoldingsReply {
            needs_full_report: false,
            unknown: self.unknown(id),
            takes_changes: true,
        }
    }

    /// The sequence number of the last report received from the node.
    pub fn sequence(&self, key: &MemberKey) -> u64 {
        let id = self.node_ids.get(key);
        let node = id.and_then(|id| self.nodes.get(id));
        node.map_or(0, |node| node.sequence)
    }

    /// Whether a node has sent all parts of its first report, and the contents of each image are
    /// known.
    pub fn knows_all_of(&self, key: &MemberKey) -> bool {
        let id = self.node_ids.get(key);
        let is_whole = |id: &NodeId| {
            let node = self.nodes.get(id);
            node.is_some_and(|it| !it.outage.is_arriving()) && self.unknown(*id).is_empty()
        };
        self.has_report_of(key) && id.is_some_and(is_whole)
    }

    /// The images of a node's containerd, private ones included.
    pub(super) fn runtime_images(&self, key: &MemberKey) -> Option<RuntimeImages> {
        Some(self.nodes.get(self.node_ids.get(key)?)?.runtime.unpack())
    }

    /// `None` for a node that has not reported yet.
    pub fn outage_report(&self, key: &MemberKey) -> Option<Arc<KeptReport>> {
        self.nodes.get(self.node_ids.get(key)?)?.outage.whole()
    }

    /// `None` if the node has gone before this manager has started.
    pub fn outage_report_of_absent(&self, key: &MemberKey) -> Option<Arc<KeptReport>> {
        self.absent.get(key).cloned()
    }

    /// Keeps the last reports for the forecast of these nodes, and of no others.
    pub fn set_absent(&mut self, keys: impl IntoIterator<Item = MemberKey>) {
        let with_report = |key| {
            let report = self.outage_report(&key);
            let report = report.or_else(|| self.outage_report_of_absent(&key))?;
            Some((key, report))
        };
        self.absent = keys.into_iter().filter_map(with_report).collect();
    }

    pub(super) fn has_runtime_images(&self) -> bool {
        self.nodes.values().any(|node| !node.runtime.is_empty())
    }

    /// Drops all nodes that are not members.
    pub fn retain_members(&mut self, is_member: impl Fn(&MemberKey) -> bool) {
        let left = self.node_ids.keys().filter(|key| !is_member(key));
        let left: Vec<_> = left.cloned().collect();
        for key in left {
            self.forget(&key);
        }
        self.shared.drop_unused();
    }

    /// The number of nodes that have reported.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The number of images that nodes hold but left out of their reports.
    pub fn left_off(&self) -> u64 {
        self.nodes
            .values()
            .map(|node| u64::from(node.left_off))
            .sum()
    }

    /// Whether this is the latest known meaning of the tag.
    pub(super) fn is_current(
        &self,
        repository: &Repository,
        tag: &Tag,
        target: &CatalogTagTarget,
    ) -> bool {
        let last = self.tags.get(&(repository.clone(), tag.clone()));
        last.is_none_or(|last| last.named == target.named)
    }

    fn node(&mut self, key: &MemberKey) -> NodeId {
        if let Some(id) = self.node_ids.get(key) {
            return *id;
        }
        self.last_node += 1;
        let node = CatalogNode {
            key: key.clone(),
            sequence: 0,
            is_listed: false,
            images: IdSet::default(),
            left_off: 0,
            runtime: KeptRuntimeImages::default(),
            outage: ReceivedOutageReport::default(),
        };
        self.nodes.insert(self.last_node, node);
        self.node_ids.insert(key.clone(), self.last_node);
        self.last_node
    }

    fn forget(&mut self, key: &MemberKey) {
        let Some(id) = self.node_ids.remove(key) else {
            return;
        };
        let images = self.nodes.get(&id).map(|node| node.images.clone());
        for image in images.unwrap_or_default().as_slice() {
            self.drop_held(id, *image);
        }
        self.nodes.remove(&id);
    }

    fn id_of(&mut self, key: &ImageKey) -> Option<ImageId> {
        if let Some(id) = self.ids.get(key) {
            return Some(*id);
        }
        if self.images.len() >= MAX_CATALOG {
            return None;
        }
        self.last_image += 1;
        let other = ImageKey {
            private: !key.private,
            ..*key
        };
        let facts = self.ids.get(&other).and_then(|id| self.images.get(id));
        let image = CatalogImage {
            key: *key,
            facts: facts.and_then(|image| image.facts.clone()),
            names: BTreeMap::new(),
            indexes: BTreeSet::new(),
            holders: IdSet::default(),
            partial: BTreeMap::new(),
        };
        self.images.insert(self.last_image, image);
        self.ids.insert(*key, self.last_image);
        Some(self.last_image)
    }

    fn hold(&mut self, node_id: NodeId, held: &HeldImage) {
        let Some(node) = self.nodes.get(&node_id) else {
            return;
        };
        let known = self.ids.get(&held.key);
        let is_new = known.is_none_or(|id| !node.images.contains(*id));
        if is_new && node.images.as_slice().len() >= MAX_IMAGES {
            return;
        }
        let Some(id) = self.id_of(&held.key) else {
            return;
        };
        if let Some(node) = self.nodes.get_mut(&node_id) {
            node.images.insert(id);
        }
        if let Some(image) = self.images.get_mut(&id) {
            image.holders.insert(node_id);
            if held.blobs.is_all() {
                image.partial.remove(&node_id);
            } else {
                image.partial.insert(node_id, held.blobs.clone());
            }
        }
        for name in &held.names {
            self.name(id, name);
        }
    }

    fn name(&mut self, id: ImageId, name: &HeldImageName) {
        let Some(image) = self.images.get_mut(&id) else {
            return;
        };
        let HeldImageName {
            repository, tags, ..
        } = name;
        let tag_targets = tags.iter().map(|tag| &tag.named);
        for index in tag_targets.chain(&name.indexes) {
            if *index != image.key.digest && image.indexes.len() < MAX_INDEXES {
                image.indexes.insert(*index);
            }
        }
        if !image.names.contains_key(repository) {
            if image.names.len() >= MAX_REPOSITORIES {
                return;
            }
            self.by_name.insert((repository.clone(), image.key), id);
        }
        let known = image.names.entry(repository.clone()).or_default();
        for reported in tags {
            let new = CatalogTagTarget {
                named: reported.named,
                checked_ms: reported.checked_ms,
            };
            let is_full = known.len() >= MAX_TAGS && !known.contains_key(&reported.tag);
            if !is_full {
                keep_newer(known.entry(reported.tag.clone()).or_insert(new), new);
                let key = (repository.clone(), reported.tag.clone());
                keep_newer(self.tags.entry(key).or_insert(new), new);
            }
        }
    }

    fn describe(&mut self, node: NodeId, facts: &Arc<ImageFacts>) {
        for private in [false, true] {
            let digest = facts.digest;
            let id = self.ids.get(&ImageKey { digest, private });
            let image = id.and_then(|id| self.images.get_mut(id));
            // Only nodes that hold the image can describe it.
            if let Some(image) = image.filter(|image| image.holders.contains(node)) {
                image.facts = Some(facts.clone());
            }
        }
    }

    /// The images of a node that still need a description.
    fn unknown(&self, id: NodeId) -> Vec<Digest> {
        let images = self.nodes.get(&id).into_iter();
        let images = images.flat_map(|node| node.images.as_slice());
        let images = images.filter_map(|id| self.images.get(id));
        let unknown = images.filter(|image| image.facts.is_none());
        let digests: BTreeSet<_> = unknown.map(|image| image.key.digest).collect();
        digests.into_iter().take(MAX_FACTS).collect()
    }

    fn drop_held(&mut self, node_id: NodeId, id: ImageId) {
        if let Some(node) = self.nodes.get_mut(&node_id) {
            node.images.remove(id);
        }
        let Some(image) = self.images.get_mut(&id) else {
            return;
        };
        image.holders.remove(node_id);
        image.partial.remove(&node_id);
        if image.holders().is_empty()
            && let Some(image) = self.images.remove(&id)
        {
            self.drop_image(&image);
        }
    }

    /// Drops an image that no node holds any more, with its names and tags.
    fn drop_image(&mut self, image: &CatalogImage) {
        self.ids.remove(&image.key);
        for (repository, tags) in &image.names {
            self.by_name.remove(&(repository.clone(), image.key));
            // While an older image has the tag, the record shows that the tag has moved on.
            for tag in tags.keys() {
                let has_tag = |other: &CatalogImage| {
                    let tags = other.names.get(repository);
                    tags.is_some_and(|it| it.contains_key(tag))
                };
                let key = (repository.clone(), tag.clone());
                if !self.images_of(repository).any(has_tag) {
                    self.tags.remove(&key);
                }
            }
        }
    }
}

fn keep_newer(known: &mut CatalogTagTarget, new: CatalogTagTarget) {
    if new.checked_ms >= known.checked_ms {
        *known = new;
    }
}
