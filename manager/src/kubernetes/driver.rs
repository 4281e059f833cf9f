//! Connects jobs and rollouts to the [`PullQueue`], and carries out its actions.

use std::collections::BTreeSet;
use std::time::Duration;

use darner_service::clock::now_seconds;
use darner_service::kubernetes::{KubernetesError, KubernetesEvent, call};
use darner_service::settings::KubernetesSettings;
use darner_service::telemetry::with_causes;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, PostParams};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::objects::{Labels, ObjectKey, Objects};
use super::pull::{NodePull, failure};
use super::queue::PullQueue;
use super::rollouts::{self, AwaitedImage};
use super::watch::{ClusterWatch, resource};
use super::{concurrently, publish};
use crate::jobs::kubelet::{KubeletOutcome, KubeletPull};
use crate::jobs::{JobError, Jobs, MAX_RUNNING};

const TICK: Duration = Duration::from_millis(500);
/// Waiting pods start no job while so many run, so that they cannot crowd out the jobs of people.
const MAX_JOBS: usize = MAX_RUNNING / 4;

pub(super) struct PullDriver {
    watch: ClusterWatch,
    /// `None` in a cluster without servers.
    jobs: Option<Jobs>,
    job_namespaces: Vec<String>,
    queue: PullQueue,
    /// What the jobs know of each node.
    node_labels: Objects<Labels>,
    this_hour: HourlyWork,
}

/// What is done once an hour at most.
#[derive(Debug, Default)]
struct HourlyWork {
    /// Since 1970.
    hour: u64,
    seeded: BTreeSet<AwaitedImage>,
    /// The workload's uid, the image and the reason of each event: all nodes together cause one.
    events: BTreeSet<(Option<String>, String, &'static str)>,
}

/// What learns of a pull's outcome.
enum PullRequester {
    Job(KubeletPull),
    Workload(ObjectReference),
}

impl PullDriver {
    pub(super) fn new(
        watch: ClusterWatch,
        settings: &KubernetesSettings,
        jobs: Option<Jobs>,
    ) -> Self {
        Self {
            watch,
            jobs,
            job_namespaces: settings.unpack_namespaces.clone(),
            queue: PullQueue::default(),
            node_labels: Objects::new(),
            this_hour: HourlyWork::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let started = Instant::now();
        loop {
            sleep(TICK).await;
            let hour = now_seconds() / 3600;
            if hour != self.this_hour.hour {
                self.this_hour = HourlyWork {
                    hour,
                    ..HourlyWork::default()
                };
            }
            self.share_node_labels();
            if self.watch.is_complete() {
                self.pull(started.elapsed()).await;
                self.preheat_seeds().await;
            } else if let (Some(jobs), Some(problem)) = (&self.jobs, self.watch.problem()) {
                for pull in jobs.kubelet_pulls() {
                    jobs.report_kubelet_pull(&pull, failure(&problem, false));
                }
            }
        }
    }

    fn share_node_labels(&mut self) {
        let Some(jobs) = &self.jobs else { return };
        let cluster = self.watch.objects.lock();
        for (key, _) in self
            .node_labels
            .extract_if(.., |key, _| !cluster.nodes.contains_key(key))
        {
            jobs.set_node_labels(&key.name, None);
        }
        for (key, node) in &cluster.nodes {
            if self.node_labels.get(key) != Some(&node.labels) {
                jobs.set_node_labels(&key.name, Some(node.labels.clone()));
                self.node_labels.insert(key.clone(), node.labels.clone());
            }
        }
    }

    async fn pull(&mut self, now: Duration) {
        // Rollouts go first: their pods come in any case.
        let of_rollouts = rollouts::pulls(&self.watch.objects.lock());
        let (mut wanted, mut requesters) = (Vec::new(), Objects::new());
        let of_rollouts = of_rollouts
            .into_iter()
            .map(|(pull, workload)| (pull, PullRequester::Workload(workload)));
        for (pull, requester) in of_rollouts.chain(self.pulls_of_jobs()) {
            let key = pull.key();
            requesters.insert(key.clone(), (wanted.len(), requester));
            wanted.push((key, pull));
        }
        let mut actions = self.queue.plan(now, &self.watch.objects.lock(), &wanted);
        let creations = actions
            .create
            .into_iter()
            .map(|(key, pod)| self.create(key, pod))
            .collect();
        let failures = concurrently(creations).await;
        for (key, outcome) in failures.into_iter().flatten() {
            self.queue.end(now, &key, &outcome);
            actions.ended.push((key, outcome));
        }
        for (key, outcome) in actions.ended {
            match (requesters.remove(&key), &self.jobs) {
                (Some((_, PullRequester::Job(pull))), Some(jobs)) => {
                    jobs.report_kubelet_pull(&pull, outcome)
                }
                (Some((index, PullRequester::Workload(workload))), _) => {
                    self.report(workload, &wanted[index].1, outcome).await;
                }
                _ => {}
            }
        }
        let deletions = actions
            .delete
            .into_iter()
            .map(|key| self.delete(key))
            .collect();
        concurrently(deletions).await;
    }

    /// Fails the pulls in other namespaces than the allowed ones. Otherwise every user of Darner could pull with the
    /// secrets of every namespace.
    fn pulls_of_jobs(&self) -> Vec<(NodePull, PullRequester)> {
        let (Some(jobs), Some(default)) = (&self.jobs, self.job_namespaces.first()) else {
            return Vec::new();
        };
        let mut pulls = Vec::new();
        for of_job in jobs.kubelet_pulls() {
            let (id, namespace) = (&of_job.id, of_job.namespace.as_ref().unwrap_or(default));
            if !self.job_namespaces.contains(namespace) {
                let why = format!(
                    "jobs may not pull in the namespace {namespace}; add it to the chart's unpack.namespaces"
                );
                jobs.report_kubelet_pull(&of_job, failure(why, true));
                continue;
            }
            let pull = NodePull {
                purpose: format!("job {}, image {}, attempt {}", id.job, id.image, id.attempt),
                node: of_job.node.clone(),
                image: of_job.image.clone(),
                // The tag may have moved.
                pull_policy: "Always".to_owned(),
                namespace: namespace.clone(),
                pull_secrets: of_job.pull_secrets.clone(),
                service_account: of_job.service_account.clone(),
            };
            pulls.push((pull, PullRequester::Job(of_job)));
        }
        pulls
    }

    fn pods(&self, key: &ObjectKey) -> Api<DynamicObject> {
        Api::namespaced_with(
            self.watch.client.clone(),
            &key.namespace,
            &resource::<Pod>(),
        )
    }

    /// Returns the failure, if any.
    async fn create(&self, key: ObjectKey, pod: Value) -> Option<(ObjectKey, KubeletOutcome)> {
        let request = async {
            let pod = serde_json::from_value(pod).map_err(kube::Error::SerdeError)?;
            match self.pods(&key).create(&PostParams::default(), &pod).await {
                Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(None),
                // Only the message names the quota, the policy or the missing service account.
                Err(kube::Error::Api(status)) => Ok(Some(status.message.clone())),
                created => created.map(|_| None),
            }
        };
        let why = call("create pods", request)
            .await
            .unwrap_or_else(|error| Some(with_causes(&error)))?;
        Some((
            key,
            failure(format!("the pull's pod cannot be created: {why}"), false),
        ))
    }

    async fn delete(&self, key: ObjectKey) {
        let (pods, pod) = (self.pods(&key), &key.name);
        match call("delete pods", pods.delete(pod, &DeleteParams::default())).await {
            Ok(_) | Err(KubernetesError::NotFound) => {}
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, pod, "the pod of a pull cannot be deleted; retrying");
            }
        }
    }

    async fn report(&mut self, about: ObjectReference, pull: &NodePull, outcome: KubeletOutcome) {
        let NodePull { image, node, .. } = pull;
        let (is_warning, reason, message) = match outcome {
            KubeletOutcome::Unpacked { .. } => (
                false,
                "UnpackedAhead",
                format!("{image} is unpacked, first on {node}"),
            ),
            KubeletOutcome::Failed { why, .. } => (
                true,
                "UnpackFailed",
                format!("{image} is not unpacked on {node}: {why}"),
            ),
        };
        if self
            .this_hour
            .events
            .insert((about.uid.clone(), image.clone(), reason))
        {
            let event = KubernetesEvent {
                about,
                is_warning,
                reason,
                message,
            };
            publish(&self.watch.client, event).await;
        }
    }

    /// Has the seeds fetch one more image of the pods that wait for a node.
    async fn preheat_seeds(&mut self) {
        let Some(jobs) = self.jobs.as_ref().filter(|jobs| jobs.running() < MAX_JOBS) else {
            return;
        };
        let awaited = rollouts::awaited_images(&self.watch.objects.lock());
        let Some(next) = awaited.difference(&self.this_hour.seeded).next().cloned() else {
            return;
        };
        self.this_hour.seeded.insert(next.clone());
        // The kubelet will report a wrong name.
        let Ok(image) = next.image.parse() else {
            return;
        };
        let platform = next
            .architecture
            .and_then(|it| format!("linux/{it}").parse().ok());
        let (actor, key) = (
            format!("kubernetes/{}", next.namespace),
            self.this_hour.hour.to_string(),
        );
        match jobs.preheat_seeds(image, platform, &actor, &key).await {
            Ok(_) | Err(JobError::NoTargets) => {}
            Err(error) => {
                let (error, image) = (with_causes(&error), next.image);
                tracing::warn!(error, image, "the image of a waiting pod is not preheated");
            }
        }
    }
}
