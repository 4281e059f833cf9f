//! The state machine of all unfinished jobs: no clock, network or disk.
//!
//! A node receives its orders in the response to a keep-alive. For each image the seeds go first:
//! they read upstream once for all, and the other nodes fetch from them and from each other. An
//! order is repeated until the node has reported its end and the database has stored it, whatever
//! restarts meanwhile; content that the node holds already is not downloaded again. A node reports
//! on an order as long as it receives it, so if a manager dies the next one learns everything from
//! the node. Before the next manager starts anything new on the node, it reads what the others had
//! stored when the node came to it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use darner_proto::preheat::{MAX_ORDERS, Order, OrderId, OrderOutcome, OrderReport};

use super::job::{ItemState, Job, JobItem};

/// Default number of mirrors that load a job at the same time: enough to fill every seed's upload
/// slots, few enough that the pulls of a cluster's pods get through.
pub const AT_ONCE: usize = 64;
/// An absent node's items fail after this time: longer than a restart takes.
pub const ABSENT_MS: u64 = 30_000;
/// After a silence this long a node may have been with another manager. It is longer than two
/// keep-alives, or one of the slowest.
pub const SILENT_MS: u64 = 5_000;
/// Back-off after the first failed attempt; later ones take twice as long.
pub const PAUSE_MS: u64 = 1000;

/// Why a node retries that found another digest for a tag than the first node.
const MOVED: &str = "the tag has moved in the meantime, and all nodes must load the same image";

#[derive(Debug)]
pub enum BoardEvent {
    /// A job, or a copy of one, was read from the database.
    Take(Job),
    /// A node's keep-alive with reports on its orders.
    KeepAlive {
        node: String,
        reports: Vec<OrderReport>,
    },
    /// Checks for absent nodes.
    Tick {
        /// The names of the nodes in the cluster; empty while there are no jobs.
        present: BTreeSet<String>,
        /// The jobs in the database at this time (Unix time in ms) have been taken in.
        looked_ms: u64,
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
    heard: BTreeMap<String, NodeContact>,
    looked_ms: u64,
}

#[derive(Debug)]
struct BoardJob {
    job: Job,
    /// When each node was last in the cluster, Unix time in ms.
    seen_ms: BTreeMap<String, u64>,
    /// Ended orders that are not in the database yet, by node and image.
    told: BTreeMap<(String, u32), EndedOrder>,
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
            BoardEvent::Tick { present, looked_ms } => {
                self.looked_ms = looked_ms;
                // After a longer silence a node counts as new.
                let silent = |heard: &NodeContact| now.saturating_sub(heard.last_ms) >= SILENT_MS;
                self.heard.retain(|_, heard| !silent(heard));
                self.fail_absent(now, &present, &mut changed);
            }
        }
        actions.extend(changed.into_iter().map(BoardAction::Store));
        actions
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
    pub fn has_looked(&self) -> bool {
        self.looked_ms > 0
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
            known.job.merge(&job);
            known.told.retain(|(node, image), told| {
                let mut items = job.items.iter();
                let item = items.find(|item| item.node == *node && item.image == *image);
                !item.is_some_and(|item| item.knows_end(told.attempt))
            });
        } else if !job.is_ended() {
            let nodes = job.items.iter().map(|item| (item.node.clone(), now));
            let known = BoardJob {
                seen_ms: nodes.collect(),
                told: BTreeMap::new(),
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
        let items = &mut known.job.items;
        let Some(at) = items.iter().position(|item| {
            item.node == node && item.image == report.id.image && item.attempt == report.id.attempt
        }) else {
            return;
        };
        let before = known.job.items[at].clone();
        if before.state.is_ended() {
            return;
        }
        let told = report.progress.manifest.as_ref();
        let is_it = told.is_none_or(|digest| known.job.learn(before.image, digest));
        let item = &mut known.job.items[at];
        // If the item is still waiting here, another manager gave the order and died before storing
        // that.
        item.state = ItemState::Running;
        item.update(&report.progress);
        match report.outcome {
            _ if !is_it => fail(now, item, MOVED.to_owned(), false),
            OrderOutcome::Running => {}
            OrderOutcome::Done => item.state = ItemState::Done,
            OrderOutcome::Failed { why, for_good } => fail(now, item, why, for_good),
        }
        if item.state != ItemState::Running {
            item.coming.clear();
        }
        if *item != before {
            changed.insert(report.id.job);
        }
        if item.knows_end(before.attempt)
            && let Some(order) = order(&known.job, &before)
        {
            let attempt = before.attempt;
            let told = EndedOrder { attempt, order };
            known.told.insert((before.node, before.image), told);
        }
        known.fail_hopeless();
    }

    /// The orders of `node`: those that run, those whose end is not stored, and new ones.
    fn orders(&mut self, now: u64, node: &str, changed: &mut BTreeSet<String>) -> Vec<Order> {
        let mut orders = Vec::new();
        let standing = self
            .jobs
            .values()
            .map(|known| known.active_orders(node).count());
        // Running orders take precedence over new ones.
        let mut room = MAX_ORDERS.saturating_sub(standing.sum());
        if !self.is_history_known(now, node) {
            room = 0;
        }
        for (id, known) in &mut self.jobs {
            known.seen_ms.insert(node.to_owned(), now);
            let begun = known.begin(now, node, room);
            room -= begun;
            if begun > 0 {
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
        let heard = self.heard.entry(node.to_owned()).or_insert(new);
        if now.saturating_sub(heard.last_ms) >= SILENT_MS {
            *heard = new;
        }
        heard.last_ms = now;
        // The clock may have been set back.
        heard.since_ms = heard.since_ms.min(now);
        heard.since_ms <= self.looked_ms
    }

    fn fail_absent(
        &mut self,
        now: u64,
        present: &BTreeSet<String>,
        changed: &mut BTreeSet<String>,
    ) {
        for (id, known) in &mut self.jobs {
            let BoardJob { job, seen_ms, .. } = known;
            for item in job.items.iter_mut().filter(|item| !item.state.is_ended()) {
                let seen = seen_ms.entry(item.node.clone()).or_insert(now);
                if present.contains(&item.node) {
                    *seen = now;
                } else if now.saturating_sub(*seen) >= ABSENT_MS {
                    item.coming.clear();
                    item.state = ItemState::Failed {
                        why: "the node has left the cluster".to_owned(),
                        for_good: false,
                    };
                    changed.insert(id.clone());
                }
            }
            known.fail_hopeless();
        }
    }
}

impl BoardJob {
    /// The orders that `node` has to continue or to report on.
    fn active_orders(&self, node: &str) -> impl Iterator<Item = Order> {
        let items = self.job.items.iter();
        let running =
            items.filter(move |item| item.node == node && item.state == ItemState::Running);
        let running = running.filter_map(|item| order(&self.job, item));
        let told = self.told.iter().filter(move |((of, _), _)| of == node);
        running.chain(told.map(|(_, told)| told.order.clone()))
    }

    /// Starts at most `room` items of `node`; returns how many.
    fn begin(&mut self, now: u64, node: &str, room: usize) -> usize {
        let running = |item: &&JobItem| item.state == ItemState::Running;
        let busy = self.job.items.iter().filter(running);
        let busy = busy.filter(|item| !item.seed).count();
        let mut places = at_once(&self.job).saturating_sub(busy);
        let seeding: BTreeSet<u32> = {
            let items = self.job.items.iter();
            let open = items.filter(|item| item.seed && !item.state.is_ended());
            open.map(|item| item.image).collect()
        };
        let mut begun = 0;
        for item in self.job.items.iter_mut().filter(|item| item.node == node) {
            let due = matches!(item.state, ItemState::Waiting { not_before_ms, .. } if not_before_ms <= now);
            let turn = item.seed || (places > 0 && !seeding.contains(&item.image));
            let told = self.told.contains_key(&(item.node.clone(), item.image));
            if due && turn && !told && begun < room {
                item.state = ItemState::Running;
                places = places.saturating_sub(usize::from(!item.seed));
                begun += 1;
            }
        }
        begun
    }

    /// Fails an image on the waiting nodes if it has failed permanently on all seeds.
    fn fail_hopeless(&mut self) {
        let mut hopeless: BTreeMap<u32, Option<String>> = BTreeMap::new();
        for item in self.job.items.iter().filter(|item| item.seed) {
            let why = match &item.state {
                ItemState::Failed {
                    why,
                    for_good: true,
                } => Some(why.clone()),
                _ => None,
            };
            let known = hopeless.entry(item.image).or_insert_with(|| why.clone());
            if why.is_none() {
                *known = None;
            }
        }
        for item in self.job.items.iter_mut().filter(|item| !item.seed) {
            let why = hopeless.get(&item.image).cloned().flatten();
            if let (ItemState::Waiting { .. }, Some(why)) = (&item.state, why) {
                item.state = ItemState::Failed {
                    why,
                    for_good: true,
                };
            }
        }
    }
}

fn fail(now: u64, item: &mut JobItem, why: String, for_good: bool) {
    if for_good || item.attempt >= item.last_attempt {
        item.state = ItemState::Failed { why, for_good };
        return;
    }
    let left = item.last_attempt - item.attempt;
    item.attempt += 1;
    item.state = ItemState::Waiting {
        not_before_ms: now + if left > 1 { PAUSE_MS } else { 2 * PAUSE_MS },
        why: Some(why),
    };
}

fn at_once(job: &Job) -> usize {
    let wanted = job
        .limits
        .at_once
        .and_then(|at_once| at_once.try_into().ok());
    wanted.unwrap_or(AT_ONCE)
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
    })
}
