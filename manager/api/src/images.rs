//! The images that nodes hold, their rollouts and their removals.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::members::counted_nodes;
use crate::pulls::waits::PodWait;

/// An image in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageSummary {
    /// `registry/repository`
    pub repository: String,
    /// Its tags there, as of the registry's last answer.
    pub tags: Vec<String>,
    /// The digest of its manifest.
    pub digest: String,
    /// Whether the repository is private.
    pub private: bool,
    /// `os/architecture[/variant]`; null if not known.
    pub platform: Option<String>,
    /// Total size of its blobs; null if not known yet.
    pub size_bytes: Option<u64>,
    /// Number of layers; null if not known yet.
    pub layers: Option<usize>,
    /// Nodes that hold at least a part of it.
    pub nodes: usize,
    /// Nodes that hold all of it.
    pub complete_nodes: usize,
    /// All mirrors and seeds of the cluster, also those that are away or down.
    pub cluster_nodes: usize,
    /// Those that report their images to other managers, and may hold it too.
    pub nodes_elsewhere: usize,
    /// The seeds among `complete_nodes`.
    pub complete_seeds: usize,
    /// The seeds among `cluster_nodes`.
    pub cluster_seeds: usize,
}

impl ImageSummary {
    /// The nodes that hold all of it, and all nodes, as people count them.
    pub fn complete_on(&self) -> (usize, usize) {
        counted_nodes(
            (self.complete_nodes, self.cluster_nodes),
            (self.complete_seeds, self.cluster_seeds),
        )
    }
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ShownImage {
    /// The digest of its manifest.
    pub digest: String,
    /// Its names.
    pub names: Vec<ImageName>,
    /// `os/architecture[/variant]`; null if not known.
    pub platform: Option<String>,
    /// Total size of its blobs.
    pub size_bytes: u64,
    /// Bytes that all nodes together hold of it.
    pub held_bytes: u64,
    /// The configuration and the layers, lowest first; empty if not known yet.
    pub blobs: Vec<ImageBlob>,
    /// Nodes that hold at least a part of it.
    pub nodes: usize,
    /// Nodes that hold all of it.
    pub complete_nodes: usize,
}

/// The name of an image in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageName {
    /// `registry/repository`
    pub repository: String,
    /// Its tags there, as of the registry's last answer.
    pub tags: Vec<String>,
    /// Whether the repository is private.
    pub private: bool,
}

/// A blob of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageBlob {
    /// Its digest.
    pub digest: String,
    /// Its size.
    pub size_bytes: u64,
    /// Whether it is the image's configuration and not a layer.
    pub config: bool,
    /// Nodes that hold it.
    pub nodes: usize,
}

/// A node that holds at least a part of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageHolder {
    /// The node.
    pub node: String,
    /// Whether it is a seed.
    pub seed: bool,
    /// Whether it holds all of the image.
    pub complete: bool,
    /// Bytes of the image that it holds.
    pub held_bytes: u64,
    /// For each of the image's blobs, in order, whether the node holds it.
    pub blobs: Vec<bool>,
}

/// A removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ShownRemoval {
    /// Increases with every removal.
    pub number: u64,
    /// The digest of the image's manifest, or of the content.
    pub digest: String,
    /// The name of the image.
    pub name: String,
    /// The actor that requested it.
    pub by: String,
    /// Unix time in ms.
    pub asked_ms: i64,
    /// All mirrors and seeds of the cluster, also those that are away or down.
    pub cluster_nodes: usize,
    /// Those that report to this manager, or have told it that they are done.
    pub nodes: usize,
    /// Nodes that have removed what they held at the time of the request.
    pub done: usize,
    /// Some of the other `nodes`, by id.
    pub waiting: Vec<String>,
    /// The rest of `cluster_nodes` in one line: those that are down, away or at another manager.
    pub unconfirmed: Option<String>,
}

/// Which nodes have an image, are pulling it, and lack it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageRollout {
    /// The full name; for a model, with the commit that nodes hold.
    pub image: String,
    /// The digest that the answer is for; null for a model, or if the tag is not confirmed.
    pub digest: Option<String>,
    /// Null unless the image is named by a tag.
    pub tag: Option<RolloutTag>,
    /// The result in one word.
    pub answer: RolloutAnswer,
    /// Every mirror has it, and no node is pulling it. Seeds need it only if there is no mirror.
    pub done: bool,
    /// False if the rollout may be done, but this manager or this user cannot see that.
    pub certain: bool,
    /// The counts and some names of nodes, in one line. It counts seeds only if there is no mirror.
    pub summary: String,
    /// All selected nodes, also those that are away or down.
    pub nodes: usize,
    /// Nodes that have it.
    pub complete: usize,
    /// Nodes that are pulling it.
    pub pulling: usize,
    /// The nodes, those that have it last.
    pub items: Vec<RolloutNode>,
}

/// Whether a rollout is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum RolloutAnswer {
    /// The nodes have the image.
    Done,
    /// Some nodes do not have it yet.
    NotDone,
    /// The registry has no such tag.
    NoSuchImage,
    /// The rollout may be done, but this manager or this user cannot see that.
    NotKnown,
}

impl RolloutAnswer {
    /// From the fields of [`ImageRollout`] that managers of all versions send.
    pub fn of(done: bool, certain: bool, tag: Option<RolloutTag>) -> Self {
        match (done, certain, tag) {
            (true, ..) => Self::Done,
            (_, _, Some(RolloutTag::NotFound)) => Self::NoSuchImage,
            (_, false, _) => Self::NotKnown,
            (_, true, _) => Self::NotDone,
        }
    }
}

/// A node in a rollout.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RolloutNode {
    /// Its id.
    pub node: String,
    /// Whether it is a seed.
    pub seed: bool,
    /// The image's state on it.
    pub state: RolloutState,
    /// The latest wait of a pod for the image there; missing without a kubelet's event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_wait: Option<PodWait>,
}

/// The state of an image on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum RolloutState {
    /// A pull or preheat is running.
    Pulling,
    /// The node holds some of its blobs, and is not pulling it.
    Partial,
    /// The node lacks it.
    Missing,
    /// The node's runtime has pulled this name from the registry, so no mirror knows what it got.
    Bypassed,
    /// The node is down.
    Down,
    /// The node is away.
    Away,
    /// The node reports its images to another manager.
    Elsewhere,
    /// The node has not reported its images yet.
    Unknown,
    /// The node's runtime may have it, but its mirror cannot confirm that.
    Unconfirmed,
    /// The node's mirror or its runtime has all of it.
    Complete,
}

/// What the registry says of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum RolloutTag {
    /// It means `digest` now.
    Confirmed,
    /// The registry has no such tag.
    NotFound,
    /// No node could ask. With `digest`, the answer is for the latest pull of a private tag. Otherwise it is for what nodes
    /// last heard, and is never `done`.
    Unconfirmed,
}

/// Filters and paging of images.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct ImageQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only images with this text in `registry/repository:tag`. If `@` and a digest follow, only
    /// the image of this digest, whatever the tag points to by now.
    #[cfg_attr(feature = "schema", param(max_length = 512))]
    pub name: Option<String>,
    /// Only images with a manifest or blob of this digest, or in the index of this digest. Its first six digits are enough.
    pub digest: Option<String>,
    /// Only images that this node holds at least in part.
    pub node: Option<String>,
}

/// An image, and the nodes that should have it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct RolloutQuery {
    /// An image such as `redis:7` or `registry/repository@digest`, or a model such as `hf://team/model`.
    pub image: String,
    /// Only nodes of this cluster.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub cluster: Option<String>,
    /// Only nodes with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub label: Option<String>,
}

impl fmt::Display for RolloutState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pulling => f.write_str("pulling"),
            Self::Partial => f.write_str("partial"),
            Self::Missing => f.write_str("missing"),
            Self::Bypassed => f.write_str("bypassed"),
            Self::Down => f.write_str("down"),
            Self::Away => f.write_str("away"),
            Self::Elsewhere => f.write_str("at another manager"),
            Self::Unknown => f.write_str("unknown"),
            Self::Unconfirmed => f.write_str("unconfirmed"),
            Self::Complete => f.write_str("complete"),
        }
    }
}
