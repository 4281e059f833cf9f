//! The health and the figures of the whole cluster.

use darner_proto_reports::figures::BytesBySource;
use serde::{Deserialize, Serialize};

use crate::members::counted_nodes;
use crate::sites::SiteSums;

/// An overview of the cluster. Its sums begin at `since_ms`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Overview {
    /// Whether the cluster is well.
    pub health: ClusterHealth,
    /// What needs attention, the worst first.
    pub problems: Vec<HealthProblem>,
    /// Mirrors and seeds that are up.
    pub nodes_up: usize,
    /// The same, with those that are away or down.
    pub nodes: usize,
    /// The seeds among `nodes`.
    pub cluster_seeds: usize,
    /// The version of the members' configuration.
    pub version: u64,
    /// Whether processes communicate in plain text (`[identity] insecure`).
    pub insecure: bool,
    /// Whether the manager loses its database when its pod is replaced.
    pub temporary: bool,
    /// Nodes that are not seeds.
    pub mirrors: usize,
    /// Mirrors that read upstream for the others.
    pub seeds: usize,
    /// Schedulers.
    pub schedulers: usize,
    /// Clusters with nodes but without a scheduler of their own.
    pub unscheduled: Vec<String>,
    /// Nodes that have reported their counters to this manager.
    pub reporting: usize,
    /// The start of the sums, Unix time in ms: a week ago, or when the manager began to count. While the database fails,
    /// it is the present, and the sums are 0.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub since_ms: u64,
    /// Bytes of layers and files sent to clients.
    pub served_bytes: ServedBytes,
    /// Requests of clients.
    pub requests: u64,
    /// Failed requests.
    pub errors: u64,
    /// Bytes that nodes sent to each other.
    pub uploaded_bytes: u64,
    /// Requests sent to registries.
    pub upstream_requests: u64,
    /// Bytes of layers and files received from registries.
    pub upstream_bytes: u64,
    /// Bytes that clients got, less those read from registries for pulls; at least 0.
    pub saved_bytes: u64,
    /// The part that was saved, 0 to 1; null before anything was served.
    pub hit_ratio: Option<f64>,
    /// Bytes per second sent to clients now.
    pub served_per_second: u64,
    /// Bytes per second read from registries now.
    pub upstream_per_second: u64,
    /// Downloads in progress.
    pub running: u64,
    /// Bytes in the nodes' stores.
    pub held_bytes: u64,
    /// Bytes that nodes read from their container runtimes' files, and keep no second copy of.
    pub shared_bytes: u64,
    /// Capacity of the nodes' stores in bytes.
    pub capacity_bytes: u64,
    /// Unfinished jobs.
    pub jobs_running: usize,
    /// The texts of `problems`.
    pub remarks: Vec<String>,
    /// Nodes that have left since this manager started, the most recent first.
    pub gone: Vec<FormerNode>,
    /// Private repositories that nodes serve to all their clients (`[[upstream]] open_repositories`). Viewers
    /// get only their number, in `open_repositories_unlisted`.
    pub open_repositories: Vec<OpenRepository>,
    /// At least this many more are open, and not listed.
    pub open_repositories_unlisted: usize,
    /// The versions of Darner that this manager and the members run, the most frequent first.
    pub versions: Vec<RunningVersion>,
    /// The sites of the relays that report to this manager.
    pub sites: SiteSums,
}

/// The state of the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum ClusterHealth {
    /// Nothing needs attention.
    Ok,
    /// Images are pulled, but something is missing.
    Degraded,
    /// No node serves images.
    Down,
}

/// How much a problem matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum Severity {
    /// Good to know.
    Note,
    /// The cluster works, but not as it should.
    Degraded,
    /// No node serves images.
    Down,
}

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HealthProblem {
    /// How much it matters.
    pub severity: Severity,
    /// What is wrong.
    pub what: String,
    /// What to do about it.
    pub next: Option<String>,
    /// The path of the console's page about it.
    pub page: Option<String>,
}

/// Bytes sent to clients, by their source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ServedBytes {
    /// The node's store.
    pub store: u64,
    /// Other nodes.
    pub peer: u64,
    /// Seeds.
    pub seed: u64,
    /// The registry.
    pub upstream: u64,
}

/// A version of Darner that runs in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RunningVersion {
    /// The version and the commit, such as `0.7.0+1a2b3c4d`.
    pub version: String,
    /// Mirrors, seeds and schedulers that run it, and this manager.
    pub processes: usize,
}

/// Private repositories that need no credentials at some nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct OpenRepository {
    /// The registry and the repository; `*` stands for any text.
    pub name: String,
    /// The nodes whose settings open it.
    pub nodes: usize,
}

/// A node that has left the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Gone))]
pub struct FormerNode {
    /// Its id.
    pub id: String,
    /// Its role.
    pub role: String,
    /// When it left, Unix time in ms.
    pub since_ms: u64,
    /// Whether it was shut down; otherwise it vanished.
    pub stopped: bool,
}

impl Overview {
    /// The nodes that are up, and all nodes, as people count them.
    pub fn up_of_all(&self) -> (usize, usize) {
        counted_nodes(
            (self.nodes_up, self.nodes),
            (self.seeds, self.cluster_seeds),
        )
    }
}

impl ClusterHealth {
    pub fn of(problems: &[HealthProblem]) -> Self {
        match problems.iter().map(|problem| problem.severity).max() {
            Some(Severity::Down) => Self::Down,
            Some(Severity::Degraded) => Self::Degraded,
            Some(Severity::Note) | None => Self::Ok,
        }
    }
}

impl ServedBytes {
    pub fn total(self) -> u64 {
        let parts = [self.store, self.peer, self.seed, self.upstream];
        parts.into_iter().fold(0, u64::saturating_add)
    }
}

impl From<BytesBySource> for ServedBytes {
    fn from(served: BytesBySource) -> Self {
        Self {
            store: served.store,
            peer: served.peer,
            seed: served.seed,
            upstream: served.upstream,
        }
    }
}
