//! What a node reports to the manager about its pulls.

use darner_proto::name::{RegistryName, Repository};
use serde::{Deserialize, Serialize};

use super::{DiskUsage, PullProblem, PullRecord, SourceBytes};

pub const HOUR_MS: u64 = 3_600_000;

/// The node repeats a report unchanged until it gets a reply. So the totals are exact if the
/// manager adds each `(run, sequence)` once.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PullsReport {
    /// A number that is different for each process of the node.
    pub run: u64,
    /// Grows by one with each new report, from 1.
    pub sequence: u64,
    /// A record replaces an earlier one with its id: a client may continue a pull after a pause.
    pub ended: Vec<PullRecord>,
    /// Replaces the list of the previous report.
    pub running: Vec<PullRecord>,
    /// Records that were dropped since the previous report. The totals include them.
    pub dropped: u64,
    /// Increments since the previous report.
    pub traffic: Vec<TrafficTotal>,
    pub problems: Vec<ProblemTotal>,
    /// `None` if unchanged.
    pub disk: Option<DiskUsage>,
}

/// A node's traffic for one repository in one hour. Summed over all nodes,
/// `served.total() - fetched.registry` is what the cluster has saved.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TrafficTotal {
    /// Unix time in hours.
    pub hour: u64,
    /// `None` for files, and for repositories beyond the node's limit.
    pub repository: Option<Repository>,
    pub private: bool,
    /// Clients' pulls that got bytes of a layer.
    pub pulls: u64,
    /// Bytes of layers and files sent to clients, and to a relay's sites.
    pub served: SourceBytes,
    /// Bytes that reached the node over the network, also for preheats and for other nodes.
    pub fetched: SourceBytes,
    /// The part of `fetched` that was for preheats and pins.
    #[serde(default)]
    pub preheated: SourceBytes,
}

/// Clients' pulls from one registry that a node did not serve in one hour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemTotal {
    /// Unix time in hours.
    pub hour: u64,
    /// `None` for registries beyond the node's limit.
    pub registry: Option<RegistryName>,
    pub problem: PullProblem,
    pub pulls: u64,
}
