//! The scheduler's metrics.

use std::time::Duration;

use darner_proto::id::Role;
use darner_service::metrics::MetricsRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::swarm::{SchedulerMetricEvent, SchedulerTotals};

/// Decisions take microseconds; one of a tenth of a second would hold up every node.
const DECISION_SECONDS: [f64; 9] = [
    0.000_01, 0.000_05, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.02, 0.1,
];

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    pub(crate) struct SchedulerMetrics {
        hosts: Family<NodeRoleLabel, Gauge> = ("scheduler_hosts", "Connected nodes, by role"),
        tasks: Gauge = ("scheduler_tasks", "Downloads known to the scheduler"),
        participants: Gauge = ("scheduler_participants", "Nodes that take part in downloads, added up over all downloads"),
        holdings: Gauge = ("scheduler_holdings", "Complete blobs and repository records held, added up over all nodes"),
        leases_running: Gauge = ("scheduler_leases_running", "Leases for upstream reads in force"),
        leases: Family<LeaseLabel, Counter> = ("scheduler_leases", "Leases for upstream reads, by event"),
        parents_assigned: Counter = ("scheduler_parents_assigned", "Parents assigned to downloading nodes"),
        messages: Family<DirectionLabel, Counter> = ("scheduler_messages", "Messages exchanged with nodes, by direction"),
        /// The two counters of `messages`, kept here because a look-up for every message costs more
        /// than counting.
        received: Counter,
        sent: Counter,
        bans: Counter = ("scheduler_bans", "Hosts banned as parents because they sent wrong bytes"),
        sessions_closed: Family<ReasonLabel, Counter> = (
            "scheduler_sessions_closed",
            "Sessions closed by the scheduler, by reason"
        ),
        decision: Histogram = ("scheduler_decision_seconds", "Time to process one event", Histogram::new(DECISION_SECONDS)),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeRoleLabel {
    role: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LeaseLabel {
    event: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DirectionLabel {
    direction: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

impl SchedulerMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let mut new = Self::registered(metrics);
        let message = |direction| {
            new.messages
                .get_or_create_owned(&DirectionLabel { direction })
        };
        (new.received, new.sent) = (message("in"), message("out"));
        new
    }

    pub(crate) fn set_totals(&self, totals: SchedulerTotals) {
        let set = |gauge: &Gauge, count: usize| {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        };
        set(&self.tasks, totals.tasks);
        set(&self.participants, totals.participants);
        set(&self.holdings, totals.holdings);
        set(&self.leases_running, totals.leases);
        for (role, count) in [("mirror", totals.mirrors), ("seed", totals.seeds)] {
            set(&self.hosts.get_or_create(&NodeRoleLabel { role }), count);
        }
    }

    pub(crate) fn counted(&self, counted: SchedulerMetricEvent) {
        let event = match counted {
            SchedulerMetricEvent::LeaseGranted(Role::Seed) => "granted_seed",
            SchedulerMetricEvent::LeaseGranted(Role::Mirror | Role::Scheduler) => "granted_mirror",
            SchedulerMetricEvent::LeaseExpired => "expired",
            SchedulerMetricEvent::LeaseReturned => "returned",
            SchedulerMetricEvent::LeaseRevoked => "revoked",
            SchedulerMetricEvent::LeaseDone => "done",
            SchedulerMetricEvent::ParentsAssigned(count) => {
                self.parents_assigned.inc_by(u64::from(count));
                return;
            }
            SchedulerMetricEvent::Banned => {
                self.bans.inc();
                return;
            }
        };
        self.leases.get_or_create(&LeaseLabel { event }).inc();
    }

    pub(crate) fn received(&self) {
        self.received.inc();
    }

    pub(crate) fn sent(&self) {
        self.sent.inc();
    }

    pub(crate) fn closed(&self, reason: &'static str) {
        self.sessions_closed
            .get_or_create(&ReasonLabel { reason })
            .inc();
    }

    pub(crate) fn decided(&self, took: Duration) {
        self.decision.observe(took.as_secs_f64());
    }
}
