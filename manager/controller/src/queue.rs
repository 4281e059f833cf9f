//! Decides when the pod of each wanted pull is created and deleted. Pure.
//!
//! A node runs one pull at a time. A pull that is no longer wanted runs to its end: the pod for
//! which it was meant may be waiting for the same image.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use darner_manager::jobs::kubelet::KubeletOutcome;

use super::MAX_REQUESTS;
use super::admission::{AdmissionRules, PodLoad, PullAdmission};
use super::objects::{ClusterObjects, ImageKey, ObjectKey, WatchedPodState};
use super::pull::{NodePull, PULL_TIMEOUT, PullKind, failure};

/// How long a pull waits for a node that is not ready, or for room.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A created pod that the watch does not show for so long has been deleted.
pub(super) const WATCH_DELAY: Duration = Duration::from_secs(30);
/// A pod stays after its end, so that other managers see the outcome too.
pub(super) const LINGER: Duration = Duration::from_secs(3);
/// A failed pull that is still wanted is repeated after this time, which doubles with each failure.
pub(super) const RETRY: Duration = Duration::from_secs(30);
/// Pods that wait for a node get this long after it has opened for them. The scheduler backs off
/// for up to ten seconds.
pub(super) const FIRST_PODS: Duration = Duration::from_secs(12);

#[derive(Debug, Default)]
pub(super) struct PullQueue {
    pub(super) rules: AdmissionRules,
    pulls: HashMap<ObjectKey, QueuedPull>,
    /// When each pod of a pull is deleted.
    deletions: HashMap<ObjectKey, Duration>,
    /// The wanted images that a pull has brought into the cluster.
    unpacked: BTreeSet<String>,
    /// `None` before the first plan.
    nodes: Option<HashMap<String, NodeOpening>>,
}

#[derive(Debug, Clone, Copy)]
struct NodeOpening {
    is_ready: bool,
    taints: usize,
    /// Until when the node is left to its first pods.
    until: Duration,
}

#[derive(Debug)]
struct QueuedPull {
    node: String,
    image: String,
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
    pub(super) create: Vec<ObjectKey>,
    pub(super) delete: Vec<ObjectKey>,
    pub(super) ended: Vec<(ObjectKey, KubeletOutcome)>,
}

impl PullQueue {
    pub(super) fn new(rules: AdmissionRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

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
        self.follow_nodes(now, cluster);
        let keys: HashSet<_> = wanted.iter().map(|(key, _)| key).collect();
        self.pulls.retain(|key, _| keys.contains(key));
        self.unpacked
            .retain(|image| wanted.iter().any(|(_, pull)| pull.image == *image));
        if wanted.is_empty() {
            return actions;
        }
        let mut load = PodLoad::of(cluster, &self.rules);
        for (key, pull) in &self.pulls {
            if pull.phase == PullPhase::Started && !cluster.pods.contains_key(key) {
                load.add_pull(key, &pull.node, &pull.image);
            }
        }
        for (key, pull) in wanted {
            let queued = self.pulls.entry(key.clone()).or_insert_with(|| QueuedPull {
                node: pull.node.clone(),
                image: pull.image.clone(),
                phase: PullPhase::Waiting,
                since: now,
                failures: 0,
            });
            let outcome = queued.observe(now, cluster.pods.get(key).map(|pod| &pod.state));
            let mut outcome =
                outcome.or_else(|| queued.is_waiting().then(|| found_on_node(cluster, pull))?);
            if outcome.is_none() && queued.is_waiting() {
                let opening = self.nodes.as_ref().and_then(|nodes| nodes.get(&pull.node));
                let may_begin =
                    actions.create.len() < MAX_REQUESTS && opening.is_none_or(|it| now >= it.until);
                let has_waited = now >= queued.since + WAIT_TIMEOUT;
                let admission = match load.admit(
                    pull,
                    pull.facts.is_held || self.unpacked.contains(&pull.image),
                ) {
                    // A pod that is stuck must not fail every job on its node.
                    PullAdmission::GivesWay(_) if has_waited && pull.kind == PullKind::Job => {
                        PullAdmission::Now
                    }
                    admission => admission,
                };
                match admission {
                    PullAdmission::Now if may_begin => {
                        queued.enter(PullPhase::Started, now);
                        load.add_pull(key, &pull.node, &pull.image);
                        actions.create.push(key.clone());
                    }
                    PullAdmission::Now | PullAdmission::Queued => queued.since = now,
                    PullAdmission::GivesWay(_) | PullAdmission::Blocked(_) if !has_waited => {}
                    PullAdmission::GivesWay(why)
                    | PullAdmission::Blocked(why)
                    | PullAdmission::Declined(why) => {
                        outcome = Some(failure(why, false));
                    }
                    PullAdmission::Refused(why) => outcome = Some(failure(why, true)),
                }
            }
            if let Some(outcome) = outcome {
                if matches!(outcome, KubeletOutcome::Unpacked { .. }) {
                    self.unpacked.insert(pull.image.clone());
                }
                queued.end(now, &outcome);
                actions.ended.push((key.clone(), outcome));
            }
        }
        actions
    }

    /// Notes the nodes that have joined, become ready or lost a taint.
    fn follow_nodes(&mut self, now: Duration, cluster: &ClusterObjects) {
        let before = self.nodes.take();
        let nodes = cluster.nodes.iter().map(|(key, node)| {
            let (is_ready, taints) = (node.is_ready, node.taints.len());
            let until = match before.as_ref().map(|nodes| nodes.get(&key.name)) {
                None => Duration::ZERO,
                Some(Some(known)) if known.is_ready >= is_ready && known.taints <= taints => {
                    known.until
                }
                Some(_) => now + FIRST_PODS,
            };
            (
                key.name.clone(),
                NodeOpening {
                    is_ready,
                    taints,
                    until,
                },
            )
        });
        self.nodes = Some(nodes.collect());
    }

    /// Ends a pull whose pod was not created.
    pub(super) fn end(&mut self, now: Duration, key: &ObjectKey, outcome: &KubeletOutcome) {
        if let Some(pull) = self.pulls.get_mut(key) {
            pull.end(now, outcome);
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

/// The outcome of a pin's pull that needs no pod, because the node lists the image with that
/// digest.
fn found_on_node(cluster: &ClusterObjects, pull: &NodePull) -> Option<KubeletOutcome> {
    let digest = pull
        .facts
        .digest
        .clone()
        .filter(|_| pull.kind == PullKind::Pin)?;
    let listed = cluster.node(&pull.node)?.image(ImageKey::of(&pull.image))?;
    let name = pull.image.split('@').next()?;
    let is_current = listed
        .names
        .contains(&ImageKey::of(&format!("{name}@{digest}")));
    is_current.then_some(KubeletOutcome::Unpacked {
        digest: Some(digest),
    })
}

impl QueuedPull {
    fn is_waiting(&self) -> bool {
        self.phase == PullPhase::Waiting
    }

    fn end(&mut self, now: Duration, outcome: &KubeletOutcome) {
        match outcome {
            KubeletOutcome::Unpacked { .. } => self.enter(PullPhase::Unpacked, now),
            KubeletOutcome::Failed { .. } => {
                self.failures += 1;
                self.enter(PullPhase::Failed, now);
            }
        }
    }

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
