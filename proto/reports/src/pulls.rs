//! Records of pulls, totals of traffic, and what fills a disk.
//!
//! A node reports them to the manager (`pulls.proto`), and serves them as JSON at [`PULLS_PATH`]
//! and [`DISK_PATH`]. The manager's API uses the same JSON. Records may be dropped; totals are kept
//! apart from them, and stay exact.

mod disk;
mod json;
mod remedy;
mod report;
#[cfg(test)]
mod tests;
mod wire_form;

use darner_proto::amounts::{SourceBytes, WaitCause, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::{Repository, Tag};
use darner_proto::named_enum;
pub use disk::{DiskItem, DiskItemKind, DiskUsage};
pub use remedy::{Remedy, SettingsPlace};
pub use report::{HOUR_MS, ProblemTotal, PullsReport, TrafficTotal};
use serde::{Deserialize, Serialize};

/// The [`PullRecord::resolution`] of a private image that was served without the registry's permission.
pub const OPENED_IN_OUTAGE: &str = "opened_in_outage";
/// The resolution of a private image that the client had access to before the outage.
pub const EARLIER_GRANT: &str = "earlier_grant_in_outage";
/// Where `[registry] listen` serves [`NodePulls`].
pub const PULLS_PATH: &str = "/darner/pulls";
/// Where `[registry] listen` serves [`DiskUsage`].
pub const DISK_PATH: &str = "/darner/disk";
/// The file in a mirror's `data_dir` with the bearer token for both paths. Without it, private entries are left off.
pub const TOKEN_FILE: &str = "records.token";

/// Layers in the timeline of a record.
pub const MAX_LAYERS: usize = 32;
/// Ended records in one report, and running ones.
pub const MAX_RECORDS: usize = 64;
/// Totals of each kind in one report.
pub const MAX_TOTALS: usize = 256;
/// Items of a disk in one report.
pub const MAX_DISK_ITEMS: usize = 50;
/// Longer names, paths and details are cut.
pub const MAX_TEXT: usize = 256;
/// The largest report in bytes, with all lists and texts at their limits.
pub const MAX_REPORT: usize = 4 << 20;

named_enum! {
    /// What caused a pull.
    PullKind {
        /// A client's requests.
        Pull = "pull",
        /// An order of the manager.
        Preheat = "preheat",
    }
}

named_enum! {
    /// How a pull ended.
    PullOutcome {
        Running = "running",
        /// The client got all that it requested.
        Complete = "complete",
        /// The client requested no layer, as a runtime does that has the image.
        Checked = "checked",
        /// The client left before it had all that it requested.
        Cancelled = "cancelled",
        /// No source delivered.
        Failed = "failed",
        /// The registry or a rule refused the pull.
        Refused = "refused",
        /// The mirror left the pull to the registry.
        Bypassed = "bypassed",
        /// The node stopped reporting while the pull ran. The client may have finished it at the registry.
        Unknown = "unknown",
    }
}

named_enum! {
    /// Why the mirror did not serve a pull.
    PullProblem {
        /// The registry is not configured.
        NotMirrored = "not_mirrored",
        /// The registry requires credentials, and the client sent the mirror none.
        NoCredentials = "no_credentials",
        /// Too many requests were being served.
        Busy = "busy",
        /// The registry's response was passed on without being stored.
        PassedOn = "passed_on",
        Blocked = "blocked",
        /// The registry refused the client's credentials.
        Denied = "denied",
        NotFound = "not_found",
        /// No source delivered.
        Unavailable = "unavailable",
        /// The kubelet pulled before the node's mirror was ready. The manager makes these records from the kubelet's events.
        NotReady = "not_ready",
    }
}

/// One pull of an image or model on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PullRecord {
    /// Twelve random hexadecimal digits.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: PullId,
    /// What caused the pull.
    pub kind: PullKind,
    /// `registry/repository`
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub repository: Repository,
    /// Null for a pull by digest.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub tag: Option<Tag>,
    /// The digest of the manifest; that of the index if the client went no further. Null if none was found.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub digest: Option<Digest>,
    /// The index through which the client reached the manifest.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub index: Option<Digest>,
    /// True unless the repository is known to be public.
    pub private: bool,
    /// The first product in `User-Agent`, such as `containerd/v2.1.4`; may be empty.
    pub client: String,
    /// Unix time in ms of the first request.
    pub started_ms: u64,
    /// Until the end of the last response, or until now.
    pub duration_ms: u64,
    /// How the pull ended.
    pub outcome: PullOutcome,
    /// Set if the outcome is `failed`, `refused` or `bypassed`.
    pub problem: Option<PullProblem>,
    /// The error, or the limit that the pull waited for; may be empty.
    pub detail: String,
    /// Why the name got its answer, such as `stale_registry_down`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub resolution: String,
    /// Number of requests.
    pub requests: u64,
    /// Bytes of layers, by source.
    pub bytes: SourceBytes,
    /// The duration, divided by what the pull waited for.
    pub waits_ms: WaitTimes,
    /// The other nodes that sent most of the bytes, the largest share first. Missing if none sent any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PullPeer>,
    /// The layers that took longest, in the order of their start.
    pub layers: Vec<PulledLayer>,
    /// How many more layers were requested.
    pub layers_left_off: u64,
    /// Missing unless fast unpacking is on, and the client requested an image's config.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_unpack: Option<FastUnpack>,
}

/// Peers in the record of a pull.
pub const MAX_PEERS: usize = 3;

/// A node that has sent a part of a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PullPeer {
    /// Its id.
    pub node: String,
    /// The bytes that it sent.
    pub bytes: u64,
}

/// What Darner has unpacked for containerd during a pull.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FastUnpack {
    /// Number of layers, without those that the node had already.
    pub layers: u64,
    /// The time for downloading and unpacking them.
    pub duration_ms: u64,
    /// Why the other layers were left to containerd; empty if none was.
    pub reason: String,
    /// The kind of that reason, as in the metric `darner_fast_unpack_left_layers_total`.
    #[serde(default)]
    pub obstacle: String,
    /// The part of the time in which the pull waited for unpacking. `waits_ms` has it under other causes, mostly the client.
    #[serde(default)]
    pub waited_ms: u64,
}

/// A blob of an image, or a file of a model, in the timeline of a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PulledLayer {
    /// Its digest.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub digest: Digest,
    /// The path of a model's file; empty for images.
    pub path: String,
    /// Its whole size.
    pub size_bytes: u64,
    /// From the start of the pull to the first request for the layer.
    pub start_ms: u64,
    /// From then to the end of the last response.
    pub duration_ms: u64,
    /// Bytes sent, by source.
    pub bytes: SourceBytes,
    /// The duration, divided by what the layer waited for.
    pub waits_ms: WaitTimes,
}

/// 48 random bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PullId(u64);

/// The response at [`PULLS_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodePulls {
    pub node: String,
    #[serde(default)]
    pub has_manager: bool,
    /// Running and ended pulls, the latest first.
    pub items: Vec<PullRecord>,
    /// Private records that were left off for lack of the token.
    pub hidden: u64,
    /// Since the node's start.
    pub traffic: Vec<TrafficTotal>,
    pub problems: Vec<ProblemTotal>,
}

impl PullId {
    pub fn new(random: u64) -> Self {
        Self(random & ((1 << 48) - 1))
    }

    pub fn get(self) -> u64 {
        self.0
    }
}

impl PullRecord {
    /// Whether the image's name was resolved without its registry.
    pub fn is_served_in_outage(&self) -> bool {
        self.resolution.starts_with("stale_")
            || [OPENED_IN_OUTAGE, EARLIER_GRANT].contains(&self.resolution.as_str())
    }

    /// The time that the pull has waited for fast unpacking, if that is its longest wait.
    pub fn unpacking_wait_ms(&self) -> Option<u64> {
        let waited = self.fast_unpack.as_ref()?.waited_ms.min(self.duration_ms);
        let of_download = WaitCause::ALL.iter().filter(|it| **it != WaitCause::Client);
        let longest = of_download.map(|it| self.waits_ms[*it]).max()?;
        (waited > longest.min(self.duration_ms - waited))
            .then_some(waited)
            .filter(|waited| 2 * waited > self.waits_ms[WaitCause::Client])
    }

    /// The image or model as a user would type it.
    pub fn name(&self) -> String {
        let digest = self.index.or(self.digest);
        display_name(&self.repository, self.tag.as_ref(), digest)
    }
}

/// `registry/repository:tag`, else with `@digest`, else alone; `hf://team/model@revision` for a model.
pub fn display_name(repository: &Repository, tag: Option<&Tag>, digest: Option<Digest>) -> String {
    match (Revision::of_repository(repository), tag, digest) {
        (Some(revision), ..) => revision.to_string(),
        (None, Some(tag), _) => format!("{repository}:{tag}"),
        (None, None, Some(digest)) => format!("{repository}@{digest}"),
        (None, None, None) => repository.to_string(),
    }
}

/// `text` within [`MAX_TEXT`], without control characters.
pub fn bounded_text(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT)].replace(char::is_control, " ")
}

impl PullProblem {
    pub fn outcome(self) -> PullOutcome {
        match self {
            Self::NotMirrored
            | Self::NoCredentials
            | Self::Busy
            | Self::PassedOn
            | Self::NotReady => PullOutcome::Bypassed,
            Self::Blocked | Self::Denied | Self::NotFound => PullOutcome::Refused,
            Self::Unavailable => PullOutcome::Failed,
        }
    }
}
