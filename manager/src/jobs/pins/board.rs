//! The state machine of all pins. Pure.
//!
//! A node gets an order for a pinned image when the pin first selects it, when another node has
//! found that the tag has moved, and once an hour, since its store or its runtime may have evicted
//! the image. In each of the pin's intervals one node checks the tag for all. Nothing here is
//! stored: an order for what a node already has downloads nothing.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU64;

use darner_api::jobs::{ItemState, JobItem, UnpackStage};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::Reference;
use darner_proto_reports::preheat::{Order, OrderId, OrderReport};

use crate::jobs::board::ABSENT_MS;
use crate::jobs::kubelet::{ImageOnNodes, KubeletOutcome, KubeletPull};
use crate::jobs::unpack::WithoutUnpacker;
use crate::jobs::{JobRequest, TargetNodes, unpack};
use crate::membership::MemberKey;

pub(crate) const REFRESH_MS: u64 = 60 * 60 * 1000;
/// Pinned images that a node downloads at the same time.
const AT_ONCE: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct PinBoard {
    /// By id, which changes with the pin.
    pins: BTreeMap<String, BoardPin>,
    has_kubelets: bool,
}

#[derive(Debug)]
pub(crate) struct BoardPin {
    request: JobRequest,
    interval_ms: u64,
    /// When it first selected a node.
    since_ms: Option<u64>,
    /// One for each image.
    tags: Vec<WatchedTag>,
    nodes: BTreeMap<MemberKey, PinnedNode>,
}

#[derive(Debug)]
struct WatchedTag {
    /// `false` for an image that is named by its digest.
    can_move: bool,
    digest: Option<String>,
    /// When `digest` last changed.
    moved_ms: u64,
    checked_ms: u64,
}

#[derive(Debug)]
struct PinnedNode {
    heard_ms: u64,
    images: Vec<PinnedImage>,
}

/// An image on a node. A *run* is one series of attempts at its item.
#[derive(Debug)]
struct PinnedImage {
    item: JobItem,
    /// The end of the previous run, which is shown during a run that expects nothing new.
    previous: Option<JobItem>,
    /// What the node has found in this run.
    found: Option<String>,
    /// What it had after its last successful run.
    digest: Option<String>,
    /// The manifest for the node's platform. A removal names either this or the index.
    platform_manifest: Option<Digest>,
    /// This run only checks the tag.
    is_check: bool,
    /// The start of the last run that was no check.
    refreshed_ms: u64,
    ended_ms: u64,
}

impl PinBoard {
    pub(crate) fn use_kubelets(&mut self) {
        self.has_kubelets = true;
    }

    /// Replaces the pins. Those that stay keep their state.
    pub(crate) fn set(&mut self, mut pins: HashMap<String, BoardPin>) {
        self.pins.retain(|id, _| pins.remove(id).is_some());
        self.pins.extend(pins);
    }

    pub(crate) fn forget(&mut self, node: &MemberKey) {
        for pin in self.pins.values_mut() {
            pin.nodes.remove(node);
        }
    }

    pub(crate) fn forget_image(&mut self, now: u64, node: &MemberKey, manifest: Digest) {
        let digest = Some(manifest.to_string());
        for pin in self.pins.values_mut() {
            for image in pin
                .nodes
                .get_mut(node)
                .into_iter()
                .flat_map(|it| &mut it.images)
            {
                if [&image.found, &image.digest].contains(&&digest)
                    || image.platform_manifest == Some(manifest)
                {
                    let item =
                        pin.request
                            .item(image.item.image, node.id.to_string(), image.item.seed);
                    *image = PinnedImage::new(now, item);
                }
            }
        }
    }

    pub(crate) fn forget_absent(&mut self, now: u64) {
        for pin in self.pins.values_mut() {
            pin.nodes
                .retain(|_, node| now.saturating_sub(node.heard_ms) < ABSENT_MS);
        }
    }

    /// Takes in a node's reports, and returns all its orders for pins.
    pub(crate) fn keep_alive(
        &mut self,
        now: u64,
        node: &MemberKey,
        is_selected: impl Fn(&TargetNodes) -> bool,
        reports: Vec<OrderReport>,
    ) -> Vec<Order> {
        for report in reports {
            if let Some(pin) = self.pins.get_mut(&report.id.job) {
                pin.node_reported(now, node, report, self.has_kubelets);
            }
        }
        let mut busy = 0;
        for pin in self.pins.values_mut() {
            if is_selected(&pin.request.to) {
                busy += pin.heard(now, node)
            } else {
                drop(pin.nodes.remove(node))
            }
        }
        let mut orders = Vec::new();
        for (id, pin) in &mut self.pins {
            let pinned = pin.nodes.get_mut(node).into_iter();
            for PinnedImage { item, .. } in pinned.flat_map(|node| &mut node.images) {
                if busy < AT_ONCE && item.is_due(now) {
                    item.state = ItemState::Running;
                    busy += 1;
                }
                if item.is_with_node() {
                    orders.extend(order(id, &pin.request, pin.since_ms, item));
                }
            }
        }
        orders
    }

    pub(crate) fn pins_of(&self, node: &MemberKey) -> Vec<String> {
        let pins = self
            .pins
            .iter()
            .filter(|(_, pin)| pin.nodes.contains_key(node));
        pins.map(|(id, _)| id.clone()).collect()
    }

    /// Each image of a pin on each node.
    pub(crate) fn items(&self, id: &str) -> impl Iterator<Item = &JobItem> + use<'_> {
        let images = self.pins.get(id).into_iter().flat_map(BoardPin::images);
        images.map(|image| image.previous.as_ref().unwrap_or(&image.item))
    }

    /// The latest digest of each image of a pin.
    pub(crate) fn digests(&self, id: &str) -> Vec<Option<String>> {
        let tags = self.pins.get(id).into_iter().flat_map(|pin| &pin.tags);
        tags.map(|tag| tag.digest.clone()).collect()
    }

    pub(crate) fn kubelet_pulls(&self) -> Vec<KubeletPull> {
        let mut pulls = Vec::new();
        for (id, pin) in &self.pins {
            let on_nodes = ImageOnNodes::of(pin.images().map(|image| &image.item));
            let images = pin.images().filter(|image| image.item.is_with_kubelet());
            pulls.extend(images.filter_map(|image| {
                let order = order(id, &pin.request, pin.since_ms, &image.item)?;
                // Only a check must ask the registry, through the kubelet.
                let tag = pin.tags.get(usize::try_from(image.item.image).ok()?)?;
                let known = tag.digest.as_deref().filter(|_| !image.is_check);
                let digest = image.found.as_deref().or(known);
                KubeletPull::of(order, &image.item, digest, &on_nodes, &pin.request.pod)
            }));
        }
        pulls
    }

    pub(crate) fn kubelet_ended(&mut self, now: u64, pull: &KubeletPull, outcome: &KubeletOutcome) {
        let role = Role::Mirror;
        if let Ok(id) = pull.node.parse()
            && let Some(pin) = self.pins.get_mut(&pull.id.job)
            && let Some((image, tag)) = pin.image(&MemberKey { role, id }, &pull.id)
            && unpack::kubelet_ended(&mut image.item, now, pull.id.attempt, outcome)
        {
            if let (None, KubeletOutcome::Unpacked { digest }) = (&image.found, outcome) {
                image.found.clone_from(digest);
            }
            image.settle(now, tag);
        }
    }
}

impl BoardPin {
    pub(crate) fn new(request: JobRequest, interval_ms: u64) -> Self {
        let tags = request.images.iter().map(|image| WatchedTag {
            can_move: matches!(image.reference, Reference::Tag(_)),
            digest: None,
            moved_ms: 0,
            checked_ms: 0,
        });
        Self {
            tags: tags.collect(),
            request,
            interval_ms,
            since_ms: None,
            nodes: BTreeMap::new(),
        }
    }

    fn images(&self) -> impl Iterator<Item = &PinnedImage> {
        self.nodes.values().flat_map(|node| &node.images)
    }

    /// `None` unless `order` is the current attempt.
    fn image(
        &mut self,
        node: &MemberKey,
        order: &OrderId,
    ) -> Option<(&mut PinnedImage, &mut WatchedTag)> {
        let at = usize::try_from(order.image).ok()?;
        let image = self.nodes.get_mut(node)?.images.get_mut(at)?;
        (image.item.attempt == order.attempt).then_some((image, self.tags.get_mut(at)?))
    }

    /// Begins the runs that are due on a selected node. Returns the number of its orders.
    fn heard(&mut self, now: u64, key: &MemberKey) -> usize {
        let node = self.nodes.entry(key.clone()).or_insert_with(|| {
            let item = |image| {
                self.request
                    .item(image, key.id.to_string(), key.role == Role::Seed)
            };
            let items = (0..).take(self.tags.len()).map(item);
            PinnedNode {
                heard_ms: now,
                images: items.map(|item| PinnedImage::new(now, item)).collect(),
            }
        });
        node.heard_ms = now;
        self.since_ms.get_or_insert(now);
        for (image, tag) in node.images.iter_mut().zip(&mut self.tags) {
            image.begin_if_due(now, tag, self.interval_ms);
        }
        node.images
            .iter()
            .filter(|image| image.item.is_with_node())
            .count()
    }

    fn node_reported(
        &mut self,
        now: u64,
        node: &MemberKey,
        report: OrderReport,
        has_kubelets: bool,
    ) {
        // Mirrors may join at any time.
        let is_for_mirrors = self.request.to != TargetNodes::Seeds;
        let without = WithoutUnpacker::of(node.role == Role::Seed, is_for_mirrors, has_kubelets);
        let found = self.image(node, &report.id);
        let Some((image, tag)) = found.filter(|(image, _)| image.item.is_with_node()) else {
            return;
        };
        image.found = report.progress.manifest.map(|digest| digest.to_string());
        image.platform_manifest = report
            .progress
            .platform_manifest
            .or(image.platform_manifest);
        unpack::node_reported(&mut image.item, now, report, without);
        let is_unchanged = image.found.is_some() && image.found == image.digest;
        if image.is_check && is_unchanged && image.item.is_with_kubelet() {
            image.item.finish(UnpackStage::Unpacked);
        }
        image.settle(now, tag);
    }
}

impl PinnedImage {
    fn new(now: u64, mut item: JobItem) -> Self {
        // Attempts count from the time, so that no order or pod from before a restart passes for a
        // new one.
        item.attempt = u32::try_from(now / 100 % (1 << 31)).unwrap_or(0);
        item.reset();
        Self {
            item,
            previous: None,
            found: None,
            digest: None,
            platform_manifest: None,
            is_check: false,
            refreshed_ms: now,
            ended_ms: now,
        }
    }

    fn begin_if_due(&mut self, now: u64, tag: &mut WatchedTag, interval_ms: u64) {
        if !self.item.state.is_ended() {
            return;
        }
        // The clock may have been set back.
        let has_waited = |since: u64| now.abs_diff(since) >= interval_ms;
        let has_moved = self.digest != tag.digest && self.refreshed_ms < tag.moved_ms;
        // A node that learns no digest cannot check the tag for others.
        let is_alone =
            self.item.state != ItemState::Done || (tag.can_move && self.digest.is_none());
        if has_moved
            || now.abs_diff(self.refreshed_ms) >= REFRESH_MS
            || (is_alone && has_waited(self.ended_ms))
        {
            (self.is_check, self.refreshed_ms) = (false, now);
            tag.moved_ms = tag.moved_ms.min(now);
        } else if tag.can_move && !is_alone && has_waited(tag.checked_ms) {
            (self.is_check, tag.checked_ms) = (true, now);
        } else {
            return;
        }
        self.previous = (!has_moved).then(|| self.item.clone());
        self.item.reset();
    }

    /// Notes a new digest for the other nodes, and the end of the run.
    fn settle(&mut self, now: u64, tag: &mut WatchedTag) {
        if !self.item.state.is_ended() {
            return;
        }
        (self.previous, self.ended_ms) = (None, now);
        if self.item.state != ItemState::Done || self.found == self.digest {
            return;
        }
        // Only a change on the node itself counts, so nodes that disagree do not wake each other
        // for ever.
        self.digest.clone_from(&self.found);
        if self.digest.is_some() && self.digest != tag.digest {
            if tag.digest.is_some() {
                tag.moved_ms = now;
            }
            (tag.digest, tag.checked_ms) = (self.digest.clone(), now);
        }
    }
}

fn order(pin: &str, request: &JobRequest, since_ms: Option<u64>, item: &JobItem) -> Option<Order> {
    Some(Order {
        id: OrderId {
            job: pin.to_owned(),
            image: item.image,
            attempt: item.attempt,
        },
        target: request.image_target(item.image)?,
        bytes_per_second: request.limits.bytes_per_second.and_then(NonZeroU64::new),
        unpack: item.unpack.is_some(),
        by_operator: true,
        since_ms,
    })
}
