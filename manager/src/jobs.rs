//! Jobs: load images and files onto nodes ahead of time.
//!
//! [`Job`] is the stored document, [`board`] the pure state machine, [`rows`] the database, and
//! [`sync`] keeps the two in step. This module gives the board the clock and the members, and sends
//! its orders to nodes in the responses to keep-alives ([`crate::rpc`]). Running jobs live in
//! memory; changes are written within a second, and the end of a job before a client can read it. A
//! manager that starts resumes the unfinished jobs in the database, and several managers over one
//! database exchange their progress through it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use darner_api::jobs::{Job, JobPhase, JobSummary};
use darner_api::members::NodePresence;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId, Role};
use darner_proto::invalid::Invalid;
use darner_proto::name::Repository;
use darner_proto_reports::preheat::{MAX_ORDERS, Order, OrderReport};
use darner_service::clock::now_ms;
use parking_lot::Mutex;

use crate::database::{DatabaseError, ManagerDatabase};
use crate::members::Members;
use crate::membership::{MemberKey, MembershipState};
use crate::random;

pub mod board;
pub mod cron;
mod just_ended;
pub mod kubelet;
pub mod pins;
pub mod plan;
mod request;
mod rows;
pub mod schedules;
mod sync;
pub mod tag_checks;
mod targets;
#[cfg(test)]
mod tests;
pub mod unpack;

use board::{BoardAction, BoardEvent, JobBoard};
use just_ended::JustEndedJobs;
use pins::board::PinBoard;
pub use request::{CreatedJob, IdempotencyKey, JobRequest, Requester};
use rows::JobAuditEntry;
use tag_checks::TagChecks;
use targets::NodeObjectLabels;
pub use targets::TargetNodes;

/// Maximum number of unfinished jobs; more are refused.
pub const MAX_RUNNING: usize = 64;
/// Maximum number of images and files of one job.
pub const MAX_IMAGES: usize = 256;
/// Maximum number of items (images times nodes) of one job: its document has a few megabytes then.
pub const MAX_ITEMS: usize = 20_000;
/// Starts the actor of a job for a Kubernetes workload, whose author need not be an operator.
pub const WORKLOAD_ACTOR: &str = "kubernetes/";

/// The manager's jobs. Clones share them.
#[derive(Debug, Clone)]
pub struct Jobs {
    shared: Arc<JobsShared>,
}

#[derive(Debug)]
struct JobsShared {
    board: Mutex<JobBoard>,
    pins: Mutex<PinBoard>,
    tag_checks: Mutex<TagChecks>,
    just_ended: Mutex<JustEndedJobs>,
    /// Locked before the members and the pins.
    node_labels: Mutex<NodeObjectLabels>,
    /// Jobs that have changed since the last write.
    changed: Mutex<BTreeSet<String>>,
    /// Jobs whose write has begun or failed.
    unwritten: Mutex<BTreeSet<String>>,
    database: ManagerDatabase,
    members: Members,
}

/// Selects jobs; by default all.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobFilter<'a> {
    pub phase: Option<JobPhase>,
    /// Created by this actor; an account's tokens count as the account.
    pub by: Option<&'a str>,
}

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    /// The job has no target nodes.
    #[error("to: no node in the cluster matches")]
    NoTargets,
    /// No node has the label, so only the seeds would receive anything.
    #[error(
        "to: no node has the label {0}, and nodes that join later would not be part of this job; use `seeds` to load the content for them"
    )]
    Unlabelled(TargetNodes),
    #[error(
        "to: no node is named {0}; give names that `darner nodes` lists, labels such as zone=a, `seeds` or `nodes`"
    )]
    UnknownNode(HostId),
    /// A limit is exceeded.
    #[error("{what}: there are {count}, more than {max}")]
    TooMany {
        /// What the limit is for.
        what: &'static str,
        count: usize,
        max: usize,
    },
    #[error("there is no such job")]
    NotFound,
    /// A limit of the job is out of range.
    #[error(transparent)]
    Limit(#[from] Invalid),
    /// The idempotency key was used with another request.
    #[error("this Idempotency-Key was used for a job with other images, platform or nodes")]
    OtherRequest,
    /// Another manager is changing the job.
    #[error("another manager is changing this job: try again")]
    Busy,
}

impl Jobs {
    /// No jobs are known until [`Jobs::run`] has read the database.
    pub fn new(database: ManagerDatabase, members: Members) -> Self {
        Self {
            shared: Arc::new(JobsShared {
                board: Mutex::default(),
                pins: Mutex::default(),
                tag_checks: Mutex::default(),
                just_ended: Mutex::default(),
                node_labels: Mutex::default(),
                changed: Mutex::default(),
                unwritten: Mutex::default(),
                database,
                members,
            }),
        }
    }

    /// Handles a node's keep-alive with the reports on its orders, and returns its next orders.
    pub async fn keep_alive(&self, key: &MemberKey, reports: Vec<OrderReport>) -> Vec<Order> {
        if key.role == Role::Scheduler {
            return Vec::new();
        }
        let (of_pins, reports): (Vec<_>, Vec<_>) = reports
            .into_iter()
            .partition(|report| report.id.job.starts_with(pins::ID_PREFIX));
        let (of_tags, reports): (Vec<_>, Vec<_>) = reports
            .into_iter()
            .partition(|report| report.id.job.starts_with(tag_checks::ID_PREFIX));
        self.load_reported_jobs(&reports).await;
        let node = key.id.to_string();
        let mut orders = self.apply(BoardEvent::KeepAlive { node, reports });
        // Jobs take precedence: a person may be waiting for them.
        orders.extend(self.pin_orders(key, of_pins));
        let room = MAX_ORDERS.saturating_sub(orders.len());
        orders.extend(
            self.shared
                .tag_checks
                .lock()
                .keep_alive(now_ms(), key, &of_tags, room),
        );
        orders.truncate(MAX_ORDERS);
        orders
    }

    fn pin_orders(&self, key: &MemberKey, reports: Vec<OrderReport>) -> Vec<Order> {
        let host = self
            .shared
            .members
            .with_state(|members| Some(members.get(key)?.host.clone()));
        let Some(host) = host else {
            return Vec::new();
        };
        let labels = self.shared.node_labels.lock();
        let mut pins = self.shared.pins.lock();
        pins.keep_alive(now_ms(), key, |to| to.includes(&host, &labels), reports)
    }

    /// The ids of the pins that selected a node at its last keep-alive.
    pub fn pins_of(&self, key: &MemberKey) -> Vec<String> {
        self.shared.pins.lock().pins_of(key)
    }

    /// Repeats a node's orders for the pinned images that have the `removed` manifest.
    pub fn repeat_pins_of(&self, key: &MemberKey, removed: Digest) {
        self.shared.pins.lock().forget_image(now_ms(), key, removed);
    }

    /// A node that registers may have restarted, or lost its store.
    pub fn registered(&self, key: &MemberKey) {
        self.shared.pins.lock().forget(key);
        self.shared.tag_checks.lock().heard(now_ms(), key.role);
    }

    /// Creates a job, or returns the one that the same request has created before.
    ///
    /// # Errors
    /// A limit is exceeded, no node is targeted, or the database cannot be used.
    pub async fn create(
        &self,
        job_request: JobRequest,
        by: Requester<'_>,
    ) -> Result<CreatedJob, JobError> {
        if let Some(before) = self
            .find_by_idempotency_key(&job_request, by.request)
            .await?
        {
            return Ok(CreatedJob::Existing(before));
        }
        if !self.is_known(&job_request.to) {
            if by.interactive {
                return Err(JobError::Unlabelled(job_request.to));
            }
            let (by, to) = (by.actor, &job_request.to);
            tracing::warn!(by, %to, "no node has the label of a job; only the seeds load it");
        }
        let job = self.job(&job_request, by.actor)?;
        let audited = JobAuditEntry {
            actor: by.actor,
            action: "job.create",
        };
        let request = by.request.map(|key| key.0.as_str());
        match rows::create(&self.shared.database, &job, request, audited).await {
            // The same request arrived twice at once.
            Err(error) if error.is_duplicate() => {
                let before = self
                    .find_by_idempotency_key(&job_request, by.request)
                    .await?;
                return Ok(CreatedJob::Existing(before.ok_or(JobError::Busy)?));
            }
            created => created?,
        }
        self.apply(BoardEvent::Take(job.clone()));
        Ok(CreatedJob::New(job))
    }

    /// Finds the job that a request with this idempotency key has created, and checks that the
    /// request is the same.
    async fn find_by_idempotency_key(
        &self,
        job_request: &JobRequest,
        request: Option<&IdempotencyKey>,
    ) -> Result<Option<Job>, JobError> {
        let Some(IdempotencyKey(hash)) = request else {
            return Ok(None);
        };
        let found = rows::by_request(&self.shared.database, hash).await?;
        match found {
            Some(job) if !job_request.matches(&job) => Err(JobError::OtherRequest),
            found => Ok(found),
        }
    }

    /// # Errors
    /// A job for this request would be too large with the nodes that the cluster has now.
    pub fn check_size(&self, job_request: &JobRequest) -> Result<(), JobError> {
        let count = job_request.images.len() + job_request.files.len();
        check_limit("images and files", count, MAX_IMAGES)?;
        let nodes = self.nodes(&job_request.to).len();
        check_limit("images and files on nodes", nodes * count, MAX_ITEMS)
    }

    fn job(&self, job_request: &JobRequest, by: &str) -> Result<Job, JobError> {
        let count = job_request.images.len() + job_request.files.len();
        self.check_size(job_request)?;
        job_request.limits.check()?;
        check_limit(
            "jobs under way",
            self.shared.board.lock().count() + 1,
            MAX_RUNNING,
        )?;
        let nodes = self.nodes(&job_request.to);
        if let TargetNodes::Names(names) = &job_request.to
            && let Some(unknown) = names.iter().find(|it| !nodes.contains_key(it.as_str()))
        {
            return Err(JobError::UnknownNode(unknown.clone()));
        }
        if nodes.is_empty() || count == 0 {
            return Err(JobError::NoTargets);
        }
        let created_ms = now_ms();
        let of_image = |image| {
            let nodes = nodes.iter();
            nodes.map(move |(node, (seed, presence))| {
                let mut item = job_request.item(image, node.clone(), *seed);
                if *presence == NodePresence::Down {
                    item.fail_absent();
                }
                item
            })
        };
        Ok(Job {
            id: format!("{created_ms:011x}{}", random::hexadecimal::<4>()),
            created_ms,
            by: by.to_owned(),
            items: (0..).take(count).flat_map(of_image).collect(),
            images: job_request.images.iter().map(ToString::to_string).collect(),
            digests: job_request.digests().collect(),
            manifests: Vec::new(),
            files: job_request.urls().collect(),
            platform: job_request.platform.as_ref().map(ToString::to_string),
            to: job_request.to.to_string(),
            limits: job_request.limits,
            unpack: job_request.unpack,
            pod: job_request.pod.clone(),
        })
    }

    /// Cancels a job.
    ///
    /// # Errors
    /// There is no such job, or the database cannot be used.
    pub async fn cancel(&self, id: &str, by: &str) -> Result<Job, JobError> {
        self.change(id, by, "job.cancel", Job::cancel).await
    }

    /// Retries the failed and cancelled items of a job.
    ///
    /// # Errors
    /// There is no such job, or the database cannot be used.
    pub async fn retry(&self, id: &str, by: &str) -> Result<Job, JobError> {
        self.change(id, by, "job.retry", Job::retry).await
    }

    /// The nodes to which a job has brought an image of `repository` so recently that they may not
    /// have reported it yet.
    pub fn just_preheated(&self, repository: &Repository) -> BTreeSet<String> {
        self.shared.just_ended.lock().nodes(now_ms(), repository)
    }

    /// The number of unfinished jobs.
    pub fn running(&self) -> usize {
        self.shared.board.lock().count()
    }

    /// Reads a job.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn get(&self, id: &str) -> Result<Option<Job>, DatabaseError> {
        let found = rows::get(&self.shared.database, id).await?;
        let Some(mut job) = found else {
            return Ok(None);
        };
        let was_ended = job.is_ended();
        if let Some(known) = self.shared.board.lock().get(id) {
            job.merge(known);
        }
        if job.is_ended() && !was_ended {
            self.store_end(id).await;
        }
        Ok(Some(job))
    }

    /// Lists the selected jobs, latest first, starting behind `before`.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn list(
        &self,
        filter: JobFilter<'_>,
        before: Option<&str>,
        limit: i64,
    ) -> Result<Vec<JobSummary>, DatabaseError> {
        rows::list(&self.shared.database, filter, before, limit).await
    }

    async fn change(
        &self,
        id: &str,
        actor: &str,
        action: &'static str,
        change: fn(&mut Job),
    ) -> Result<Job, JobError> {
        let known = self.shared.board.lock().get(id).cloned();
        let change = Some((JobAuditEntry { actor, action }, change));
        let written = rows::write(&self.shared.database, id, known.as_ref(), change).await?;
        let job = written.ok_or(JobError::NotFound)?;
        self.apply(BoardEvent::Take(job.clone()));
        Ok(job)
    }

    /// Whether some node has the target label; `true` for other targets.
    fn is_known(&self, to: &TargetNodes) -> bool {
        let TargetNodes::Labels(_) = to else {
            return true;
        };
        let labels = self.shared.node_labels.lock();
        let has = |host: &Arc<Host>| to.matches(host, &labels);
        self.shared
            .members
            .with_state(|members| hosts(members).any(has))
    }

    /// A warning if no node has the target label. Nodes that join with it find the content on the
    /// seeds.
    pub fn unlabelled(&self, to: &str) -> Option<String> {
        let to = to.parse().ok()?;
        (!self.is_known(&to))
            .then(|| format!("no node has the label {to}: only the seeds load the content"))
    }

    /// The target nodes by name, absent ones too: whether each is a seed, and its presence.
    fn nodes(&self, to: &TargetNodes) -> BTreeMap<String, (bool, NodePresence)> {
        let labels = self.shared.node_labels.lock();
        self.shared.members.with_state(|members| {
            let targets = members
                .nodes()
                .filter(|(it, _)| to.includes(&it.host, &labels));
            // A seed and a mirror with the same name are one node here.
            let targets = targets.map(|(it, presence)| {
                (
                    it.host.id.to_string(),
                    (it.host.role == Role::Seed, presence),
                )
            });
            targets.collect()
        })
    }

    /// Applies an event; returns the orders for the node whose keep-alive it was.
    fn apply(&self, event: BoardEvent) -> Vec<Order> {
        if let BoardEvent::Take(job) = &event
            && job.is_ended()
        {
            self.shared.just_ended.lock().add(now_ms(), job);
        }
        let actions = self.shared.board.lock().apply(now_ms(), event);
        let mut orders = Vec::new();
        for action in actions {
            match action {
                BoardAction::Order(given) => orders = given,
                BoardAction::Store(id) => {
                    self.shared.changed.lock().insert(id);
                }
            }
        }
        orders
    }
}

/// The nodes that hold content: mirrors and seeds.
fn hosts(members: &MembershipState) -> impl Iterator<Item = &Arc<Host>> {
    members.nodes().map(|(record, _)| &record.host)
}

fn check_limit(what: &'static str, count: usize, max: usize) -> Result<(), JobError> {
    if count <= max {
        Ok(())
    } else {
        Err(JobError::TooMany { what, count, max })
    }
}
