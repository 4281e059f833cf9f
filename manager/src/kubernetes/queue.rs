//! Decides when the pod of each wanted pull is created and deleted. Pure.
//!
//! A node runs one pull at a time. A pull that is no longer wanted runs to its end: the pod for which it was meant may
//! be waiting for the same image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::MAX_REQUESTS;
use super::objects::{ClusterObjects, ObjectKey, Objects, WatchedPodState};
use super::pull::{NodePull, PULL_TIMEOUT, failure};
use crate::jobs::kubelet::KubeletOutcome;

/// How long a pull waits for a node that is not ready, or for room.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A created pod that the watch does not show for so long has been deleted.
pub(super) const WATCH_DELAY: Duration = Duration::from_secs(30);
/// A pod stays after its end, so that other managers see the outcome too.
pub(super) const LINGER: Duration = Duration::from_secs(3);
/// A failed pull that is still wanted is repeated after this time, which doubles with each failure.
pub(super) const RETRY: Duration = Duration::from_secs(30);
/// The scheduler learns late of a pod that it has not placed, so the last places of a node are left to it.
const SPARE_PODS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct PullQueue {
    pulls: Objects<QueuedPull>,
    /// When each pod of a pull is deleted.
    deletions: Objects<Duration>,
}

#[derive(Debug)]
struct QueuedPull {
    node: String,
    phase: PullPhase,
    since: Duration,
    failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PullPhase {
    Waiting,
    Started,
    Unpacked,
    Failed,
}

#[derive(Debug, Default)]
pub(super) struct PullActions {
    pub(super) create: Vec<(ObjectKey, Value)>,
    pub(super) delete: Vec<ObjectKey>,
    pub(super) ended: Vec<(ObjectKey, KubeletOutcome)>,
}

/// What pods take of nodes and quotas.
#[derive(Debug, Default)]
struct PodLoad<'a> {
    pods_by_node: BTreeMap<&'a str, usize>,
    free_by_namespace: BTreeMap<&'a str, usize>,
    pulling_nodes: BTreeSet<String>,
    pulls_by_namespace: BTreeMap<String, usize>,
}

enum PullAdmission<'a> {
    Now {
        node_uid: &'a str,
    },
    /// Other pulls are in the way. They have a timeout, so this wait needs none.
    Queued,
    Blocked(&'static str),
    Refused(&'static str),
}

impl PullQueue {
    /// `wanted` has all pulls that are wanted now, the most urgent first.
    pub(super) fn plan(
        &mut self,
        now: Duration,
        cluster: &ClusterObjects,
        wanted: &[(ObjectKey, NodePull)],
    ) -> PullActions {
        let mut actions = PullActions {
            delete: self.due_deletions(now, cluster),
            ..PullActions::default()
        };
        let keys: BTreeSet<_> = wanted.iter().map(|(key, _)| key).collect();
        self.pulls.retain(|key, _| keys.contains(key));
        if wanted.is_empty() {
            return actions;
        }
        let mut load = PodLoad::of(cluster, &self.pulls);
        for (key, pull) in wanted {
            let queued = self.pulls.entry(key.clone()).or_insert_with(|| QueuedPull {
                node: pull.node.clone(),
                phase: PullPhase::Waiting,
                since: now,
                failures: 0,
            });
            let mut outcome = queued.observe(now, cluster.pods.get(key).map(|pod| &pod.state));
            if outcome.is_none() && queued.phase == PullPhase::Waiting {
                match load.admit(cluster, pull) {
                    PullAdmission::Now { node_uid } if actions.create.len() < MAX_REQUESTS => {
                        queued.enter(PullPhase::Started, now);
                        load.add_pull(key, &pull.node);
                        actions.create.push((key.clone(), pull.pod(node_uid)));
                    }
                    PullAdmission::Now { .. } | PullAdmission::Queued => queued.since = now,
                    PullAdmission::Blocked(_) if now < queued.since + WAIT_TIMEOUT => {}
                    PullAdmission::Blocked(why) => outcome = Some(failure(why, false)),
                    PullAdmission::Refused(why) => outcome = Some(failure(why, true)),
                }
            }
            if let Some(outcome) = outcome {
                self.end(now, key, &outcome);
                actions.ended.push((key.clone(), outcome));
            }
        }
        actions
    }

    /// Ends a pull; for the driver, one whose pod could not be created.
    pub(super) fn end(&mut self, now: Duration, key: &ObjectKey, outcome: &KubeletOutcome) {
        match (self.pulls.get_mut(key), outcome) {
            (None, _) => {}
            (Some(pull), KubeletOutcome::Unpacked { .. }) => pull.enter(PullPhase::Unpacked, now),
            (Some(pull), KubeletOutcome::Failed { .. }) => {
                pull.failures += 1;
                pull.enter(PullPhase::Failed, now);
            }
        }
    }

    fn due_deletions(&mut self, now: Duration, cluster: &ClusterObjects) -> Vec<ObjectKey> {
        self.deletions
            .retain(|key, _| cluster.pods.contains_key(key));
        let mut due = Vec::new();
        for (key, pod) in &cluster.pods {
            let has_kubelet = || cluster.node(&pod.node).is_some_and(|node| node.is_ready);
            let latest = match pod.state {
                WatchedPodState::Pulling if has_kubelet() => now + PULL_TIMEOUT + WATCH_DELAY,
                WatchedPodState::Pulling | WatchedPodState::Pulled(_) => now + LINGER,
                _ => continue,
            };
            let at = self.deletions.entry(key.clone()).or_insert(latest);
            *at = latest.min(*at);
            if *at <= now && due.len() < MAX_REQUESTS {
                *at = now + LINGER;
                due.push(key.clone());
            }
        }
        due
    }
}

impl QueuedPull {
    fn enter(&mut self, phase: PullPhase, now: Duration) {
        (self.phase, self.since) = (phase, now);
    }

    /// Follows the state of the pull's pod. Returns the outcome if the pull ends now.
    fn observe(&mut self, now: Duration, pod: Option<&WatchedPodState>) -> Option<KubeletOutcome> {
        let waited = now.saturating_sub(self.since);
        match (self.phase, pod) {
            (PullPhase::Failed, None)
                if waited >= RETRY * 2u32.saturating_pow(self.failures - 1) =>
            {
                self.enter(PullPhase::Waiting, now);
            }
            (PullPhase::Failed | PullPhase::Unpacked, _) => {}
            (_, Some(WatchedPodState::Pulled(outcome))) => return Some(outcome.clone()),
            (_, Some(WatchedPodState::Pulling)) => self.enter(PullPhase::Started, now),
            (PullPhase::Started, _) if waited >= WATCH_DELAY => {
                return Some(failure(
                    "the pull's pod was deleted, or its node has failed",
                    false,
                ));
            }
            (PullPhase::Started | PullPhase::Waiting, _) => {}
        }
        None
    }
}

impl<'a> PodLoad<'a> {
    fn of(cluster: &'a ClusterObjects, pulls: &Objects<QueuedPull>) -> Self {
        let mut load = Self::default();
        for (key, pod) in &cluster.pods {
            match pod.state {
                WatchedPodState::Pulling => load.add_pull(key, &pod.node),
                WatchedPodState::Active => *load.pods_by_node.entry(&pod.node).or_default() += 1,
                _ => {}
            }
        }
        for (key, pull) in pulls {
            if pull.phase == PullPhase::Started && !cluster.pods.contains_key(key) {
                load.add_pull(key, &pull.node);
            }
        }
        for (key, quota) in &cluster.quotas {
            if let Some(free) = quota.free_pods {
                let least = load.free_by_namespace.entry(&key.namespace).or_insert(free);
                *least = free.min(*least);
            }
        }
        load
    }

    fn add_pull(&mut self, key: &ObjectKey, node: &str) {
        self.pulling_nodes.insert(node.to_owned());
        *self
            .pulls_by_namespace
            .entry(key.namespace.clone())
            .or_default() += 1;
    }

    fn admit(&self, cluster: &'a ClusterObjects, pull: &NodePull) -> PullAdmission<'a> {
        let Some(node) = cluster.node(&pull.node) else {
            return PullAdmission::Refused("Kubernetes has no node of that name");
        };
        let pods = self.pods_by_node.get(pull.node.as_str()).unwrap_or(&0);
        let pulls = *self.pulls_by_namespace.get(&pull.namespace).unwrap_or(&0);
        // Pulls take at most half of what a quota has left.
        let free = self.free_by_namespace.get(pull.namespace.as_str());
        let fits_quota = free.is_none_or(|free| pulls < free / 2);
        if node
            .labels
            .get("kubernetes.io/os")
            .is_some_and(|os| os != "linux")
        {
            PullAdmission::Refused("the node does not run Linux")
        } else if node.has_disk_pressure {
            PullAdmission::Refused("the node is under disk pressure")
        } else if !node.is_ready {
            PullAdmission::Blocked("the node is not ready")
        } else if self.pulling_nodes.contains(&pull.node) || (!fits_quota && pulls > 0) {
            PullAdmission::Queued
        } else if !fits_quota {
            PullAdmission::Blocked("the namespace's quota has no pods to spare")
        } else if pods + SPARE_PODS >= node.max_pods {
            PullAdmission::Blocked("the node has no pods to spare")
        } else {
            PullAdmission::Now {
                node_uid: &node.uid,
            }
        }
    }
}
