//! The stored document of a job: images, files, target nodes, and the progress of each image on
//! each node. Pure.
//!
//! Several managers over one database may change a job at once. Progress is ordered: a later
//! attempt wins over an earlier one, within an attempt an ended item wins over a running one, and
//! more bytes win over fewer. So two copies can be [merged](Job::merge) item by item, in any order,
//! without a leader.

use std::collections::BTreeMap;

use darner_proto::digest::Digest;
use darner_proto::file::without_query;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;
use darner_proto_reports::preheat::{BlobInTransfer, OrderProgress, OrderTarget};
use serde::{Deserialize, Serialize};

use crate::plan::PullPodSettings;

/// The highest setting for concurrent mirrors; more would load all of a large cluster.
pub const MAX_AT_ONCE: u32 = 1000;
/// The lowest bandwidth limit of a job, in bytes per second on each node: with less, a large piece
/// would not arrive within a node's timeout for orders.
pub const MIN_RATE: u64 = 1_000_000;
/// Attempts before an item fails; retrying a job adds as many.
pub const ATTEMPTS: u32 = 3;
/// Back-off after the first failed attempt; later ones take twice as long.
pub const BACKOFF_MS: u64 = 1000;
/// Manifests that a job lists for one image: more platforms than a cluster has.
const MAX_MANIFESTS: usize = 16;

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Job {
    /// Its id; later jobs have greater ones.
    pub id: String,
    /// Unix time in ms.
    pub created_ms: u64,
    /// The actor that created it.
    pub by: String,
    /// The images, by their full names.
    pub images: Vec<String>,
    /// The digest of each image, in the same order, as the registry told the first node that asked;
    /// all nodes get that one. `null` before that.
    #[serde(default)]
    pub digests: Vec<Option<String>>,
    /// For each image, the digests of the manifests that nodes load: one for each of their platforms. They differ from the
    /// image's digest if that is an index. Models have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Vec<String>>,
    /// The URLs of files, without queries where they are shown.
    #[serde(default)]
    pub files: Vec<String>,
    /// The platform to pick from an index; without it each node's own.
    pub platform: Option<String>,
    /// `seeds`, `nodes`, labels, or names of nodes.
    pub to: String,
    /// Its limits.
    #[serde(flatten)]
    pub limits: JobLimits,
    /// After the download, each node's container runtime pulls the images, so that containers start at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unpack: bool,
    /// With `unpack` on Kubernetes: the pods that make kubelets pull.
    #[serde(default, skip_serializing_if = "PullPodSettings::is_default")]
    pub pod: PullPodSettings,
    /// One item for each image or file and node.
    pub items: Vec<JobItem>,
}

/// Limits on a job's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Limits))]
pub struct JobLimits {
    /// Mirrors that load at the same time; by default 64.
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 1000))]
    pub at_once: Option<u32>,
    /// Bytes per second that each node downloads for it; by default unlimited.
    #[cfg_attr(feature = "schema", schema(minimum = 1000000))]
    pub bytes_per_second: Option<u64>,
}

/// An image or file on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Item))]
pub struct JobItem {
    /// Index of the image in the job, from 0; its files come after the images.
    pub image: u32,
    /// The node.
    pub node: String,
    /// Whether the node is a seed; seeds begin first.
    pub seed: bool,
    /// The current attempt, from 1.
    pub attempt: u32,
    /// The last attempt before it fails.
    pub last_attempt: u32,
    /// What the node holds of it.
    #[serde(flatten)]
    pub held: HeldContent,
    /// The layers that are being downloaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(max_items = 3))]
    pub coming: Vec<LayerProgress>,
    /// Missing unless the image is to be unpacked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpack: Option<UnpackStage>,
    /// The item is cancelled because its node has left the cluster for good. The job can be done without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub left: bool,
    /// Its state.
    #[serde(flatten)]
    pub state: ItemState,
}

/// What a node holds of an image, verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Held))]
pub struct HeldContent {
    /// Bytes held.
    pub bytes: u64,
    /// Total, or 0 while it is not known.
    pub total_bytes: u64,
    /// Blobs held.
    pub blobs: u32,
    /// Total, or 0 while it is not known.
    pub total_blobs: u32,
}

/// A layer that a node is downloading.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Layer))]
pub struct LayerProgress {
    /// The digest of the layer, or the task id of a file.
    pub digest: String,
    /// Bytes that the node holds, verified.
    pub bytes: u64,
    /// Total bytes.
    pub total_bytes: u64,
}

/// The state of an item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = State))]
pub enum ItemState {
    /// Waiting for its first or next attempt.
    Waiting {
        /// The next attempt starts no earlier than this, Unix time in ms.
        not_before_ms: u64,
        /// Why the previous attempt failed.
        why: Option<String>,
    },
    /// The node is downloading or unpacking it.
    Running,
    /// It failed.
    Failed {
        /// Why.
        why: String,
        /// A retry cannot succeed.
        for_good: bool,
    },
    /// It was cancelled.
    Cancelled,
    /// The node holds every blob, verified; with `unpack`, its runtime has the image.
    Done,
}

/// The phase of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Phase))]
pub enum JobPhase {
    /// Some items have not ended.
    Running,
    /// Every item is done.
    Done,
    /// Some items have failed.
    Failed,
    /// It was cancelled before it was done.
    Cancelled,
}

/// A summary of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Summary))]
pub struct JobSummary {
    /// Its id; later jobs have greater ones.
    pub id: String,
    /// Unix time in ms.
    pub created_ms: u64,
    /// The actor that created it.
    pub by: String,
    /// The images, by their full names.
    pub images: Vec<String>,
    /// The digest of each image, in the same order, or `null` while it is not known.
    #[serde(default)]
    pub digests: Vec<Option<String>>,
    /// The URLs of files, without queries.
    #[serde(default)]
    pub files: Vec<String>,
    /// `seeds`, `nodes`, labels, or names of nodes.
    pub to: String,
    /// Its state.
    pub phase: JobPhase,
    /// Number of items: images and files times nodes.
    pub items: usize,
    /// Items that are done.
    pub done: usize,
    /// In a job that unpacks: items that are downloaded, whether they are unpacked or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downloaded: Option<usize>,
    /// In a job that unpacks: items that the container runtime has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpacked: Option<usize>,
    /// Items that have failed.
    pub failed: usize,
    /// Bytes that all nodes hold.
    pub bytes: u64,
    /// Total bytes, as far as they are known. A node that has not begun counts with the size that another has found.
    pub total_bytes: u64,
    /// `total_bytes` lacks an image or file whose size no node has found yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub total_is_partial: bool,
    /// The error of one failed item.
    pub why: Option<String>,
}

impl From<&BlobInTransfer> for LayerProgress {
    fn from(coming: &BlobInTransfer) -> Self {
        Self {
            digest: coming.digest.to_string(),
            bytes: coming.bytes,
            total_bytes: coming.total_bytes,
        }
    }
}

impl From<&OrderProgress> for HeldContent {
    fn from(progress: &OrderProgress) -> Self {
        Self {
            bytes: progress.bytes,
            total_bytes: progress.total_bytes,
            blobs: progress.blobs,
            total_blobs: progress.total_blobs,
        }
    }
}

impl JobLimits {
    /// # Errors
    /// A limit is out of range.
    pub fn check(&self) -> Result<(), Invalid> {
        let fits = |at_once| (1..=MAX_AT_ONCE).contains(&at_once);
        if !self.at_once.is_none_or(fits) {
            return Err(Invalid::new(
                "at_once",
                format!("is not 1 to {MAX_AT_ONCE}"),
            ));
        }
        if self.bytes_per_second.is_some_and(|rate| rate < MIN_RATE) {
            let why = format!(
                "is less than {}",
                darner_service_settings::values::show_rate(MIN_RATE)
            );
            return Err(Invalid::new("bytes_per_second", why));
        }
        Ok(())
    }
}

impl JobPhase {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

impl ItemState {
    pub fn is_ended(&self) -> bool {
        !matches!(self, Self::Waiting { .. } | Self::Running)
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Waiting { .. } => 0,
            Self::Running => 1,
            Self::Failed { .. } => 2,
            Self::Cancelled => 3,
            Self::Done => 4,
        }
    }
}

impl JobItem {
    /// A new item that waits for its first attempt.
    pub fn new(image: u32, node: String, seed: bool) -> Self {
        Self {
            image,
            node,
            seed,
            attempt: 1,
            last_attempt: ATTEMPTS,
            held: HeldContent::default(),
            coming: Vec::new(),
            unpack: None,
            left: false,
            state: ItemState::Waiting {
                not_before_ms: 0,
                why: None,
            },
        }
    }

    /// Updates the item from the node's report. Within an attempt the held bytes never go down.
    pub fn update(&mut self, progress: &OrderProgress) {
        let held = HeldContent::from(progress);
        if held >= self.held {
            self.held = held;
            self.coming = progress.in_transfer.iter().map(Into::into).collect();
        }
    }

    fn progress(&self) -> (u32, u8, Option<UnpackStage>, HeldContent) {
        (self.attempt, self.state.rank(), self.unpack, self.held)
    }

    /// Whether this copy of the item knows the end of `attempt`.
    pub fn knows_end(&self, attempt: u32) -> bool {
        self.attempt > attempt || (self.attempt == attempt && self.state.is_ended())
    }

    /// Ends the attempt, and the item unless a retry may help.
    pub fn fail(&mut self, now: u64, why: String, for_good: bool) {
        self.coming.clear();
        if for_good || self.attempt >= self.last_attempt {
            self.state = ItemState::Failed { why, for_good };
            return;
        }
        let left = self.last_attempt - self.attempt;
        self.attempt += 1;
        self.unpack = self.unpack.and(Some(UnpackStage::Pending));
        self.state = ItemState::Waiting {
            not_before_ms: now + if left > 1 { BACKOFF_MS } else { 2 * BACKOFF_MS },
            why: Some(why),
        };
    }

    pub fn fail_absent(&mut self) {
        self.coming.clear();
        self.state = ItemState::Failed {
            why: "the node is not up".to_owned(),
            for_good: false,
        };
    }

    /// Whether its next attempt may start.
    pub fn is_due(&self, now: u64) -> bool {
        matches!(self.state, ItemState::Waiting { not_before_ms, .. } if not_before_ms <= now)
    }

    /// The node and its error, if the item has failed.
    pub fn failure(&self) -> Option<String> {
        match &self.state {
            ItemState::Failed { why, .. } => Some(format!("{}: {why}", self.node)),
            _ => None,
        }
    }

    /// Resets the item for a new series of attempts.
    pub fn reset(&mut self) {
        self.unpack = self.unpack.and(Some(UnpackStage::Pending));
        self.attempt += 1;
        self.last_attempt = self.attempt + ATTEMPTS - 1;
        self.held = HeldContent::default();
        self.coming.clear();
        self.state = ItemState::Waiting {
            not_before_ms: 0,
            why: None,
        };
    }

    /// Whether the node's own download has ended well, or was left to its runtime.
    pub fn is_past_download(&self) -> bool {
        self.state == ItemState::Done || self.unpack > Some(UnpackStage::Pending)
    }

    /// Whether the node's own download is still to come, or running.
    pub fn needs_download(&self) -> bool {
        !self.state.is_ended() && !self.is_past_download()
    }

    /// Whether the node has found the blobs and their sizes.
    pub fn is_resolved(&self) -> bool {
        self.held.total_blobs > 0
    }

    /// Whether an attempt has failed since the job was created or retried.
    pub fn is_retrying(&self) -> bool {
        self.last_attempt.saturating_sub(self.attempt) < ATTEMPTS - 1
    }

    /// Whether the node's store or its runtime has all of the content.
    pub fn is_downloaded(&self) -> bool {
        match self.unpack {
            None | Some(UnpackStage::Unpacked) => self.state == ItemState::Done,
            Some(_) => self.held.blobs > 0 && self.held.blobs == self.held.total_blobs,
        }
    }

    pub fn is_with_kubelet(&self) -> bool {
        self.state == ItemState::Running && self.unpack == Some(UnpackStage::Kubelet)
    }

    /// Whether the node has an order for it.
    pub fn is_with_node(&self) -> bool {
        self.state == ItemState::Running && !self.is_with_kubelet()
    }

    pub fn finish(&mut self, stage: UnpackStage) {
        self.state = ItemState::Done;
        self.unpack = self.unpack.and(Some(stage));
    }
}

impl Job {
    /// Whether every item has ended.
    pub fn is_ended(&self) -> bool {
        self.items.iter().all(|item| item.state.is_ended())
    }

    /// The image or file that an item's node has to load. `None` if another version wrote something
    /// that this one cannot parse.
    pub fn target(&self, image: u32) -> Option<OrderTarget> {
        let at = usize::try_from(image).ok()?;
        let Some(named) = self.images.get(at) else {
            let url = self.files.get(at - self.images.len())?;
            return Some(OrderTarget::File(url.parse().ok()?));
        };
        let platform = self.platform.as_ref().map(|platform| platform.parse());
        let mut image: ImageName = named.parse().ok()?;
        let mut tag = None;
        if let (Reference::Tag(named), Some(digest)) = (&image.reference, self.digest(at)) {
            tag = Some(named.clone());
            image.reference = Reference::Digest(digest.parse().ok()?);
        }
        Some(OrderTarget::Image {
            image,
            platform: platform.transpose().ok()?,
            tag,
        })
    }

    /// The digest of an image, if known.
    pub fn digest(&self, image: usize) -> Option<&str> {
        self.digests.get(image)?.as_deref()
    }

    /// Notes the digest that a node found for an image. The first one decides for all nodes;
    /// returns `false` for a different one.
    pub fn record_digest(&mut self, image: u32, reported: &Digest) -> bool {
        let at = usize::try_from(image).unwrap_or(usize::MAX);
        if at >= self.images.len() {
            return true;
        }
        self.digests.resize(self.images.len(), None);
        let reported = reported.to_string();
        *self.digests[at].get_or_insert_with(|| reported.clone()) == reported
    }

    /// Notes the manifest that a node loads for an image.
    pub fn record_manifest(&mut self, image: usize, digest: String) {
        self.manifests.resize(self.images.len(), Vec::new());
        if let Some(known) = self.manifests.get_mut(image)
            && let Err(at) = known.binary_search(&digest)
        {
            known.insert(at, digest);
            known.truncate(MAX_MANIFESTS);
        }
    }

    /// The name of an item's image or file, without secrets.
    pub fn name(&self, image: u32) -> &str {
        let at = usize::try_from(image).unwrap_or(usize::MAX);
        match self.images.get(at) {
            Some(image) => image,
            None => self
                .files
                .get(at.saturating_sub(self.images.len()))
                .map_or("", |url| without_query(url)),
        }
    }

    /// The job without the queries of file URLs, which may hold signatures.
    #[must_use]
    pub fn without_secrets(mut self) -> Self {
        self.files = self.shown_files();
        self
    }

    fn shown_files(&self) -> Vec<String> {
        let files = self.files.iter();
        files.map(|url| without_query(url).to_owned()).collect()
    }

    /// Merges `other`, a copy of the same job, into this one. Returns whether anything changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut changed =
            self.merge_digests(&other.digests) | self.merge_manifests(&other.manifests);
        for (mine, theirs) in self.items.iter_mut().zip(&other.items) {
            if theirs.progress() > mine.progress() {
                mine.clone_from(theirs);
                changed = true;
            }
        }
        changed
    }

    /// If two managers noted different digests at the same time, all copies settle on the smaller.
    fn merge_digests(&mut self, others: &[Option<String>]) -> bool {
        let before = self.digests.clone();
        let longest = self.digests.len().max(others.len());
        self.digests.resize(longest, None);
        for (mine, theirs) in self.digests.iter_mut().zip(others) {
            *mine = mine.take().into_iter().chain(theirs.clone()).min();
        }
        self.digests != before
    }

    fn merge_manifests(&mut self, others: &[Vec<String>]) -> bool {
        let before = self.manifests.clone();
        for (image, digests) in others.iter().enumerate() {
            for digest in digests {
                self.record_manifest(image, digest.clone());
            }
        }
        self.manifests != before
    }

    /// Cancels all items that have not ended.
    pub fn cancel(&mut self) {
        for item in self.items.iter_mut().filter(|item| !item.state.is_ended()) {
            item.state = ItemState::Cancelled;
            item.coming.clear();
        }
    }

    /// Cancels the unfinished items of nodes that have left for good. Returns whether there were any.
    pub fn release(&mut self, has_left: impl Fn(&str) -> bool) -> bool {
        let mut any = false;
        for item in &mut self.items {
            if !matches!(item.state, ItemState::Done | ItemState::Cancelled) && has_left(&item.node)
            {
                (item.state, item.left, any) = (ItemState::Cancelled, true, true);
                item.coming.clear();
            }
        }
        any
    }

    /// Retries all failed and cancelled items.
    pub fn retry(&mut self) {
        for item in &mut self.items {
            if matches!(item.state, ItemState::Failed { .. } | ItemState::Cancelled) && !item.left {
                item.reset();
            }
        }
    }

    pub fn phase(&self) -> JobPhase {
        let any = |is: fn(&ItemState) -> bool| {
            self.items.iter().any(|item| !item.left && is(&item.state))
        };
        let have_all_left = !self.items.is_empty() && !any(|_| true);
        if !self.is_ended() {
            JobPhase::Running
        } else if have_all_left || any(|state| *state == ItemState::Cancelled) {
            JobPhase::Cancelled
        } else if any(|state| matches!(state, ItemState::Failed { .. })) {
            JobPhase::Failed
        } else {
            JobPhase::Done
        }
    }

    /// The total bytes of each item; `None` while no node has resolved its image.
    fn expected_sizes(&self) -> Vec<Option<u64>> {
        let resolved = self.items.iter().filter(|item| item.is_resolved());
        let mut sizes = BTreeMap::new();
        for item in resolved {
            sizes.entry(item.image).or_insert(item.held.total_bytes);
        }
        let size = |item: &JobItem| {
            if item.needs_download() && !item.is_resolved() {
                sizes.get(&item.image).copied()
            } else {
                Some(item.held.total_bytes)
            }
        };
        self.items.iter().map(size).collect()
    }

    pub fn summary(&self) -> JobSummary {
        let count = |is: fn(&ItemState) -> bool| {
            let items = self.items.iter();
            items.filter(|item| is(&item.state)).count()
        };
        let if_unpacking = |is: fn(&JobItem) -> bool| {
            self.unpack
                .then(|| self.items.iter().filter(|item| is(item)).count())
        };
        let why = self.items.iter().find_map(JobItem::failure);
        let sizes = self.expected_sizes();
        JobSummary {
            id: self.id.clone(),
            created_ms: self.created_ms,
            by: self.by.clone(),
            images: self.images.clone(),
            digests: self.digests.clone(),
            files: self.shown_files(),
            to: self.to.clone(),
            phase: self.phase(),
            items: self.items.iter().filter(|item| !item.left).count(),
            done: count(|state| *state == ItemState::Done),
            downloaded: if_unpacking(JobItem::is_downloaded),
            unpacked: if_unpacking(|item| item.unpack == Some(UnpackStage::Unpacked)),
            failed: count(|state| matches!(state, ItemState::Failed { .. })),
            bytes: self.items.iter().map(|item| item.held.bytes).sum(),
            total_bytes: sizes.iter().flatten().copied().fold(0, u64::saturating_add),
            total_is_partial: sizes.contains(&None),
            why,
        }
    }
}

/// How far unpacking is: `pending` until the download ends, then with the `unpacker` or the `kubelet`, then `unpacked`.
/// A seed without an unpacker has `skipped` it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum UnpackStage {
    Pending,
    Skipped,
    Unpacker,
    Kubelet,
    Unpacked,
}

/// A job with its phase.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ShownJob {
    /// Its phase.
    pub phase: JobPhase,
    #[serde(flatten)]
    pub job: Job,
}

/// Filters and paging of jobs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct JobQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only jobs in this phase.
    #[cfg_attr(feature = "schema", param(inline))]
    pub phase: Option<JobPhase>,
    /// Only jobs created by this account, itself or with a token, or by another actor as shown in
    /// `by`.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub by: Option<String>,
}

impl From<Job> for ShownJob {
    fn from(job: Job) -> Self {
        Self {
            phase: job.phase(),
            job: job.without_secrets(),
        }
    }
}
