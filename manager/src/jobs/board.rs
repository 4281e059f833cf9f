//! The state machine of all unfinished jobs. Pure.
//!
//! The seeds resolve each image first, which fixes its digest. The mirrors begin as soon as one
//! has, and get the pieces while they arrive. With a rate limit they wait for the seeds' whole
//! download, since that limit does not slow what a seed reads for other nodes. If no seed can
//! resolve the image, the mirrors try before the seeds retry: a seed that cannot reach the registry
//! can then get the image from them.
//!
//! A node receives its orders in the response to a keep-alive. An
//! order is repeated until the node has reported its end and the database has stored it, whatever
//! restarts meanwhile; content that the node holds already is not downloaded again. A node reports
//! on an order as long as it receives it, so if a manager dies the next one learns everything from
//! the node. Before the next manager starts anything new on the node, it reads what the others had
//! stored when the node came to it.
//!
//! A keep-alive reads only its node's items. Events that concern a whole job come once a second,
//! and index it again.
//!
//! A node tries three times. It fails at once if the image or its platform is missing or its
//! credentials are refused, and if all seeds fail like this, the mirrors do not try. A node that is
//! away fails after 30 seconds; one that has left for good fails no job.

mod index;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;

use darner_api::jobs::{ItemState, Job, JobItem};
use darner_proto_reports::preheat::{MAX_ORDERS, Order, OrderId, OrderReport};

use super::kubelet::{ImageOnNodes, KubeletOutcome, KubeletPull};
use super::unpack::WithoutUnpacker;
use super::{TargetNodes, WORKLOAD_ACTOR, unpack};
use index::ItemIndex;

/// Default number of mirrors that load a job at the same time: enough to fill every seed's upload
/// slots, few enough that the pulls of a cluster's pods get through.
pub const DEFAULT_CONCURRENCY: usize = 64;
/// An absent node's items fail after this time: longer than a restart takes.
pub const ABSENT_MS: u64 = 30_000;
/// After a silence this long a node may have been with another manager. It is longer than two
/// keep-alives, or one of the slowest.
pub const SILENT_MS: u64 = 5_000;

/// Why a node retries that found another digest for a tag than the first node.
const TAG_MOVED: &str = "the tag has moved in the meantime, and all nodes must load the same image";

#[derive(Debug)]
pub enum BoardEvent {
    /// A job, or a copy of one, was read from the database.
    Take(Job),
    /// A node's keep-alive with reports on its orders.
    KeepAlive {
        node: String,
        reports: Vec<OrderReport>,
    },
    KubeletEnded(KubeletPull, KubeletOutcome),
    /// These nodes have left the cluster for good.
    Left(BTreeSet<String>),
    /// Checks for absent nodes.
    Tick {
        /// The names of the nodes in the cluster; empty while there are no jobs.
        present: BTreeSet<String>,
        /// The jobs in the database at this time (Unix time in ms) have been taken in.
        synced_ms: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BoardAction {
    /// The complete list of orders for the node that sent the keep-alive.
    Order(Vec<Order>),
    /// The job has changed and must be stored.
    Store(String),
}

/// The jobs that have not ended, or whose end is not stored yet.
#[derive(Debug, Default)]
pub struct JobBoard {
    jobs: BTreeMap<String, BoardJob>,
    contacts: HashMap<String, NodeContact>,
    synced_ms: u64,
    has_kubelets: bool,
}

#[derive(Debug)]
struct BoardJob {
    job: Job,
    index: ItemIndex,
    /// When each node was last in the cluster, Unix time in ms.
    seen_ms: HashMap<String, u64>,
    /// When this manager last got a keep-alive of each node.
    heard_ms: HashMap<String, u64>,
    /// Ended orders that are not in the database yet, by node and image.
    unstored_ends: BTreeMap<(String, u32), EndedOrder>,
}

/// An order whose end the node has reported.
#[derive(Debug)]
struct EndedOrder {
    attempt: u32,
    order: Order,
}

/// The latest uninterrupted contact with a node, Unix time in ms.
#[derive(Debug, Clone, Copy)]
struct NodeContact {
    /// The first keep-alive since the last long silence.
    since_ms: u64,
    last_ms: u64,
}

impl JobBoard {
    /// Applies an event at `now` (Unix time in ms) and returns the resulting actions.
    pub fn apply(&mut self, now: u64, event: BoardEvent) -> Vec<BoardAction> {
        let mut changed = BTreeSet::new();
        let mut actions = Vec::new();
        match event {
            BoardEvent::Take(job) => self.take(now, job),
            BoardEvent::KeepAlive { node, reports } => {
                for report in reports {
                    self.report(now, &node, report, &mut changed);
                }
                let orders = self.orders(now, &node, &mut changed);
                actions.push(BoardAction::Order(orders));
            }
            BoardEvent::KubeletEnded(KubeletPull { id, node, .. }, outcome) => {
                if let Some(BoardJob { job, index, .. }) = self.jobs.get_mut(&id.job)
                    && let Some(at) = index.find(&job.items, &node, id.image)
                    && index.change(&mut job.items[at], |item| {
                        unpack::kubelet_ended(item, now, id.attempt, &outcome)
                    })
                {
                    changed.insert(id.job);
                }
            }
            BoardEvent::Left(nodes) => {
                for (id, known) in &mut self.jobs {
                    if known.job.release(|node| nodes.contains(node)) {
                        known.index = ItemIndex::of(&known.job.items);
                        changed.insert(id.clone());
                    }
                }
            }
            BoardEvent::Tick { present, synced_ms } => {
                self.synced_ms = synced_ms;
                // After a longer silence a node counts as new.
                let silent =
                    |contact: &NodeContact| now.saturating_sub(contact.last_ms) >= SILENT_MS;
                self.contacts.retain(|_, contact| !silent(contact));
                self.fail_absent(now, &present, &mut changed);
            }
        }
        actions.extend(changed.into_iter().map(BoardAction::Store));
        actions
    }

    pub fn use_kubelets(&mut self) {
        self.has_kubelets = true;
    }

    pub fn kubelet_pulls(&self, now: u64) -> Vec<KubeletPull> {
        self.jobs
            .values()
            .flat_map(|known| known.kubelet_pulls(now))
            .collect()
    }

    /// A job as known here.
    pub fn get(&self, id: &str) -> Option<&Job> {
        self.jobs.get(id).map(|known| &known.job)
    }

    pub fn ids(&self) -> Vec<String> {
        self.jobs.keys().cloned().collect()
    }

    pub fn count(&self) -> usize {
        self.jobs.len()
    }

    /// Whether the database has been read since the start.
    pub fn has_synced(&self) -> bool {
        self.synced_ms > 0
    }

    /// Drops a job that is gone from the database.
    pub fn forget(&mut self, id: &str) {
        self.jobs.remove(id);
    }

    /// Drops a job that has ended and is stored as such.
    pub fn forget_ended(&mut self, id: &str) {
        if self.get(id).is_some_and(Job::is_ended) {
            self.jobs.remove(id);
        }
    }

    fn take(&mut self, now: u64, job: Job) {
        if let Some(known) = self.jobs.get_mut(&job.id) {
            if known.job.merge(&job) {
                known.index = ItemIndex::of(&known.job.items);
            }
            known.unstored_ends.retain(|(node, image), ended_order| {
                let item = known
                    .index
                    .find(&known.job.items, node, *image)
                    .and_then(|at| job.items.get(at));
                !item.is_some_and(|item| item.knows_end(ended_order.attempt))
            });
        } else if !job.is_ended() {
            let nodes = job.items.iter().map(|item| (item.node.clone(), now));
            let known = BoardJob {
                seen_ms: nodes.collect(),
                heard_ms: HashMap::new(),
                unstored_ends: BTreeMap::new(),
                index: ItemIndex::of(&job.items),
                job,
            };
            self.jobs.insert(known.job.id.clone(), known);
        }
    }

    fn report(
        &mut self,
        now: u64,
        node: &str,
        report: OrderReport,
        changed: &mut BTreeSet<String>,
    ) {
        let Some(known) = self.jobs.get_mut(&report.id.job) else {
            return;
        };
        let Some(at) = known.index.find(&known.job.items, node, report.id.image) else {
            return;
        };
        let before = known.job.items[at].clone();
        if before.attempt != report.id.attempt
            || before.state.is_ended()
            || before.is_with_kubelet()
        {
            return;
        }
        let manifest = report.progress.manifest.as_ref();
        let digest_matches =
            manifest.is_none_or(|digest| known.job.record_digest(before.image, digest));
        if let Some(digest) = report.progress.platform_manifest.filter(|_| digest_matches) {
            known
                .job
                .record_manifest(before.image as usize, digest.to_string());
        }
        let without = WithoutUnpacker::of(before.seed, known.is_for_mirrors(), self.has_kubelets);
        let item = &mut known.job.items[at];
        let id = report.id.job.clone();
        known.index.change(item, |item| {
            if digest_matches {
                unpack::node_reported(item, now, report, without)
            } else {
                item.fail(now, TAG_MOVED.to_owned(), false)
            }
        });
        if *item != before {
            changed.insert(id);
        }
        if item.knows_end(before.attempt)
            && let Some(order) = order(&known.job, &before)
        {
            let attempt = before.attempt;
            let ended_order = EndedOrder { attempt, order };
            known
                .unstored_ends
                .insert((before.node, before.image), ended_order);
        }
        // This holds for one report on each image: that of the last seed to fail.
        if before.seed && known.index.failure_of_seeds(before.image).is_some() {
            known.fail_where_seeds_failed(0..known.job.items.len());
        } else {
            known.fail_where_seeds_failed([at]);
        }
    }

    /// The orders of `node`: those that run, those whose end is not stored, and new ones.
    fn orders(&mut self, now: u64, node: &str, changed: &mut BTreeSet<String>) -> Vec<Order> {
        let mut orders = Vec::new();
        let active = self
            .jobs
            .values()
            .map(|known| known.active_orders(node).count());
        // Running orders take precedence over new ones.
        let mut capacity = MAX_ORDERS.saturating_sub(active.sum());
        if !self.is_history_known(now, node) {
            capacity = 0;
        }
        for (id, known) in &mut self.jobs {
            known.seen_ms.insert(node.to_owned(), now);
            known.heard_ms.insert(node.to_owned(), now);
            let started = known.begin(now, node, capacity);
            capacity -= started;
            if started > 0 {
                changed.insert(id.clone());
            }
            orders.extend(known.active_orders(node));
        }
        orders.truncate(MAX_ORDERS);
        orders
    }

    /// Whether the database was read since `node` came to this manager.
    fn is_history_known(&mut self, now: u64, node: &str) -> bool {
        let new = NodeContact {
            since_ms: now,
            last_ms: now,
        };
        let contact = self.contacts.entry(node.to_owned()).or_insert(new);
        if now.saturating_sub(contact.last_ms) >= SILENT_MS {
            *contact = new;
        }
        contact.last_ms = now;
        // The clock may have been set back.
        contact.since_ms = contact.since_ms.min(now);
        contact.since_ms <= self.synced_ms
    }

    fn fail_absent(
        &mut self,
        now: u64,
        present: &BTreeSet<String>,
        changed: &mut BTreeSet<String>,
    ) {
        for (id, known) in &mut self.jobs {
            let BoardJob {
                job,
                index,
                seen_ms,
                ..
            } = known;
            for item in job.items.iter_mut().filter(|item| !item.state.is_ended()) {
                let seen = seen_ms.entry(item.node.clone()).or_insert(now);
                if present.contains(&item.node) {
                    *seen = now;
                } else if now.saturating_sub(*seen) >= ABSENT_MS {
                    index.change(item, JobItem::fail_absent);
                    changed.insert(id.clone());
                }
            }
            known.fail_where_seeds_failed(0..known.job.items.len());
        }
    }
}

impl BoardJob {
    /// A selector is for mirrors even while none matches.
    fn is_for_mirrors(&self) -> bool {
        self.index.has_mirrors() || matches!(self.job.to.parse(), Ok(TargetNodes::Labels(_)))
    }

    /// The pulls on this manager's nodes.
    fn kubelet_pulls(&self, now: u64) -> impl Iterator<Item = KubeletPull> {
        let job = &self.job;
        let images = ImageOnNodes::of(job.items.iter());
        let items = job.items.iter().filter(|item| item.is_with_kubelet());
        items.filter_map(move |item| {
            self.heard_ms
                .get(&item.node)
                .filter(|heard| now.saturating_sub(**heard) < ABSENT_MS)?;
            let digest = job.digest(item.image.try_into().ok()?);
            KubeletPull::of(order(job, item)?, item, digest, &images, &job.pod)
        })
    }

    /// The orders that `node` has to continue or to report on.
    fn active_orders(&self, node: &str) -> impl Iterator<Item = Order> {
        let items = self
            .index
            .positions_of(node)
            .iter()
            .map(|at| &self.job.items[*at]);
        let running = items
            .filter(|item| item.is_with_node())
            .filter_map(|item| order(&self.job, item));
        let ended = self
            .unstored_ends
            .range((node.to_owned(), 0)..=(node.to_owned(), u32::MAX));
        running.chain(ended.map(|(_, ended_order)| ended_order.order.clone()))
    }

    /// Starts at most `capacity` items of `node`; returns how many.
    fn begin(&mut self, now: u64, node: &str, capacity: usize) -> usize {
        let (at_once, mut started) = (at_once(&self.job), 0);
        for at in self.index.positions_of(node).to_vec() {
            let item = &mut self.job.items[at];
            let may_start = (item.seed || self.index.running_on_mirrors() < at_once)
                && !self
                    .index
                    .must_wait(item, self.job.limits.bytes_per_second.is_some());
            if started < capacity
                && may_start
                && item.is_due(now)
                && !self
                    .unstored_ends
                    .contains_key(&(item.node.clone(), item.image))
            {
                self.index
                    .change(item, |item| item.state = ItemState::Running);
                started += 1;
            }
        }
        started
    }

    /// Fails those of these items that wait on a mirror for an image that has failed for good on
    /// all seeds.
    fn fail_where_seeds_failed(&mut self, positions: impl IntoIterator<Item = usize>) {
        let items = &mut self.job.items;
        for at in positions {
            if !items[at].seed
                && matches!(items[at].state, ItemState::Waiting { .. })
                && let Some(on_seed) = self.index.failure_of_seeds(items[at].image)
            {
                let failure = items[on_seed].state.clone();
                self.index
                    .change(&mut items[at], |item| item.state = failure);
            }
        }
    }
}

fn at_once(job: &Job) -> usize {
    let wanted = job
        .limits
        .at_once
        .and_then(|at_once| at_once.try_into().ok());
    wanted.unwrap_or(DEFAULT_CONCURRENCY)
}

fn order(job: &Job, item: &JobItem) -> Option<Order> {
    let target = job.target(item.image)?;
    Some(Order {
        id: OrderId {
            job: job.id.clone(),
            image: item.image,
            attempt: item.attempt,
        },
        target,
        bytes_per_second: job.limits.bytes_per_second.and_then(NonZeroU64::new),
        unpack: item.unpack.is_some(),
        by_operator: !job.by.starts_with(WORKLOAD_ACTOR),
        since_ms: Some(job.created_ms),
    })
}
