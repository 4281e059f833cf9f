//! Connects jobs and rollouts to the [`PullQueue`], and carries out its actions.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use darner_manager::images::ImageCatalogHandle;
use darner_manager::jobs::Jobs;
use darner_manager::jobs::kubelet::{KubeletOutcome, KubeletPull};
use darner_service::clock::now_seconds;
use darner_service::kubernetes::KubernetesAccount;
use darner_service_kubernetes::KubernetesEvent;
use darner_service_settings::KubernetesSettings;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::{Instant, sleep};

use super::admission::AdmissionRules;
use super::objects::{Labels, ObjectKey};
use super::pods::PullPods;
use super::pull::{ImageFacts, NodePull, PullKind, failure, is_pull_error};
use super::queue::PullQueue;
use super::rollouts::{self, RolloutFacts, RolloutPull, SeedProgress};
use super::seeding::ImageSeeder;
use super::watch::ClusterWatch;
use super::{ControllerStartError, concurrently, publish};

const TICK: Duration = Duration::from_millis(500);

pub(super) struct PullDriver {
    watch: ClusterWatch,
    pods: PullPods,
    /// Both are `None` in a cluster without servers.
    jobs: Option<Jobs>,
    seeder: Option<ImageSeeder>,
    job_namespaces: Vec<String>,
    rollouts_account: Option<KubernetesAccount>,
    queue: PullQueue,
    /// What the jobs know of each node.
    node_labels: HashMap<ObjectKey, Labels>,
    this_hour: HourlyWork,
}

/// What is done once an hour at most.
#[derive(Debug, Default)]
struct HourlyWork {
    /// Since 1970.
    hour: u64,
    /// The images that Darner's own account could not pull.
    refused: BTreeSet<String>,
    /// The workload's uid, the image and the reason of each event: all nodes together cause one.
    events: HashSet<(Option<String>, String, &'static str)>,
}

/// What learns of a pull's outcome.
enum PullRequester {
    Job(KubeletPull),
    Workload {
        workload: ObjectReference,
        has_other_credentials: bool,
    },
}

impl PullDriver {
    pub(super) fn new(
        watch: ClusterWatch,
        settings: &KubernetesSettings,
        manager: Option<(Jobs, ImageCatalogHandle)>,
    ) -> Result<Self, ControllerStartError> {
        Ok(Self {
            pods: PullPods::new(watch.clone(), settings)?,
            watch,
            jobs: manager.as_ref().map(|(jobs, _)| jobs.clone()),
            seeder: manager.map(|(jobs, images)| ImageSeeder::new(jobs, images)),
            job_namespaces: settings.unpack_namespaces.clone(),
            rollouts_account: settings.rollouts_account.clone(),
            queue: PullQueue::new(AdmissionRules::of(settings)),
            node_labels: HashMap::new(),
            this_hour: HourlyWork::default(),
        })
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
                self.seed().await;
                self.pull(started.elapsed()).await;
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
            .extract_if(|key, _| !cluster.nodes.contains_key(key))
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

    async fn seed(&mut self) {
        let Some(seeder) = &mut self.seeder else {
            return;
        };
        let objects = &self.watch.objects;
        let wanted = rollouts::awaited_images(&objects.lock());
        let is_in_use = |image: &str| {
            objects
                .lock()
                .pods
                .values()
                .flat_map(|pod| &pod.images)
                .any(|it| it == image)
        };
        seeder.follow(&wanted, is_in_use).await;
    }

    async fn pull(&mut self, now: Duration) {
        let (mut wanted, mut requesters) = (Vec::new(), HashMap::new());
        // Rollouts go first: their pods come in any case.
        for (pull, requester) in self
            .pulls_of_rollouts()
            .into_iter()
            .chain(self.pulls_of_jobs())
        {
            let key = pull.key();
            requesters.insert(key.clone(), (wanted.len(), requester));
            wanted.push((key, pull));
        }
        let mut actions = self.queue.plan(now, &self.watch.objects.lock(), &wanted);
        let creations = actions.create.iter().filter_map(|key| {
            let creation = self.pods.create(&wanted[requesters.get(key)?.0].1);
            Some(async move {
                creation
                    .await
                    .err()
                    .map(|why| (key.clone(), failure(why, false)))
            })
        });
        let failures = concurrently(creations.collect()).await;
        for (key, outcome) in failures.into_iter().flatten() {
            self.queue.end(now, &key, &outcome);
            actions.ended.push((key, outcome));
        }
        for (key, outcome) in actions.ended {
            let Some((index, requester)) = requesters.remove(&key) else {
                continue;
            };
            let pull = &wanted[index].1;
            match (requester, &self.jobs) {
                (PullRequester::Job(of_job), Some(jobs)) => {
                    jobs.report_kubelet_pull(&of_job, outcome)
                }
                (PullRequester::Job(_), None) => {}
                (
                    PullRequester::Workload {
                        has_other_credentials: true,
                        ..
                    },
                    _,
                ) if is_pull_error(&outcome) => {
                    self.this_hour.refused.insert(pull.image.clone());
                }
                (PullRequester::Workload { workload, .. }, _) => {
                    self.report(workload, pull, outcome).await
                }
            }
        }
        let deletions = actions.delete.into_iter().map(|key| self.pods.delete(key));
        concurrently(deletions.collect()).await;
    }

    fn pulls_of_rollouts(&self) -> Vec<(NodePull, PullRequester)> {
        let facts = RolloutFacts {
            seeds: &|image| {
                self.seeder
                    .as_ref()
                    .map_or(SeedProgress::Unable, |it| it.progress(image))
            },
            account: self.rollouts_account.as_ref(),
            refused: &self.this_hour.refused,
        };
        let pulls = rollouts::pulls(&self.watch.objects.lock(), &facts).into_iter();
        let pulls = pulls.map(
            |RolloutPull {
                 pull,
                 workload,
                 has_other_credentials,
             }| {
                (
                    pull,
                    PullRequester::Workload {
                        workload,
                        has_other_credentials,
                    },
                )
            },
        );
        pulls.collect()
    }

    /// Fails the pulls in other namespaces than the allowed ones. Otherwise every user of Darner
    /// could pull with the secrets of every namespace.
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
                kind: if of_job.is_of_pin() {
                    PullKind::Pin
                } else {
                    PullKind::Job
                },
                node: of_job.node.clone(),
                image: of_job.image.clone(),
                facts: ImageFacts {
                    is_held: of_job.on_nodes.is_held,
                    bytes: of_job.on_nodes.bytes,
                    digest: of_job.digest.clone(),
                },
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
}
