//! Adds up the parts of one image that the nodes would give out. Pure.

use std::collections::{BTreeSet, HashMap};

use darner_proto::digest::Digest;
use darner_proto_reports::outage::report::{ImageStanding, StandingKind};

/// Stands for a platform that neither an index nor a stored configuration names.
const UNNAMED_PLATFORM: &str = "an unknown platform";

/// One image under one kind of rules, on all nodes together.
#[derive(Default)]
pub(super) struct MergedImage<'a> {
    pub(super) is_blocked: bool,
    pub(super) is_in_use: bool,
    /// A node that is down runs it, or has all of it.
    pub(super) is_on_down_node: bool,
    /// The number of nodes that have it from no registry.
    pub(super) preloaded: usize,
    /// A node would give out its manifest.
    is_open: bool,
    pub(super) platforms: HashMap<Digest, MergedPlatform<'a>>,
}

#[derive(Default)]
pub(super) struct MergedPlatform<'a> {
    name: Option<&'a str>,
    blobs: Vec<MergedBlob>,
}

#[derive(Clone, Default)]
struct MergedBlob {
    is_held: bool,
    is_open: bool,
    /// The nodes that would send it once it is open.
    senders: usize,
}

/// How well an image that would pull is covered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ImageCover {
    /// The number of nodes that would give out its scarcest layer.
    pub(super) holders: usize,
    pub(super) platforms: BTreeSet<String>,
}

impl<'a> MergedImage<'a> {
    /// Adds the equal copies of `nodes` nodes. `answers` says whether they would answer for the
    /// repository at all.
    pub(super) fn add(
        &mut self,
        image: &'a ImageStanding,
        kind: StandingKind,
        answers: bool,
        nodes: usize,
    ) {
        self.is_open |= image.is_open && answers;
        self.is_blocked |= image.is_blocked;
        self.is_in_use |= image.is_in_use;
        self.preloaded += nodes * usize::from(image.is_preloaded);
        for platform in &image.platforms {
            let MergedPlatform { name, blobs } = self.platforms.entry(platform.digest).or_default();
            *name = name.or(Some(&*platform.name).filter(|it| !it.is_empty()));
            blobs.resize(blobs.len().max(platform.blobs), MergedBlob::default());
            for (at, blob) in blobs.iter_mut().enumerate().take(platform.blobs) {
                let (is_held, is_open) = (platform.held.has(at), answers && platform.open.has(at));
                blob.is_held |= is_held;
                blob.is_open |= is_open;
                // One node's proof that a blob is public opens the copies of all nodes.
                blob.senders +=
                    nodes * usize::from(is_held && (is_open || kind == StandingKind::Public));
            }
        }
    }

    pub(super) fn add_of_down_node(&mut self, image: &ImageStanding) {
        let is_whole = image.platforms.iter().any(|it| it.held.is_all());
        self.is_on_down_node |= image.is_in_use || is_whole;
    }

    fn blobs(&self) -> impl Iterator<Item = &MergedBlob> {
        self.platforms.values().flat_map(|it| &it.blobs)
    }

    /// Each platform that a node has begun to pull counts, since the cluster has such nodes.
    pub(super) fn is_whole(&self) -> bool {
        !self.platforms.is_empty() && self.blobs().all(|blob| blob.is_held)
    }

    /// Other remains of old images are left out of the forecast.
    pub(super) fn is_of_interest(&self) -> bool {
        self.is_in_use || self.is_on_down_node || self.is_whole()
    }

    /// `None` unless a new node would get every part.
    pub(super) fn cover(&self) -> Option<ImageCover> {
        let holders = self.blobs().map(|blob| blob.senders).min()?;
        let is_open = self.is_open && self.blobs().all(|blob| blob.is_open);
        let name = |it: &MergedPlatform<'_>| it.name.unwrap_or(UNNAMED_PLATFORM).to_owned();
        let platforms = self.platforms.values().map(name).collect();
        (is_open && holders > 0).then_some(ImageCover { holders, platforms })
    }
}
