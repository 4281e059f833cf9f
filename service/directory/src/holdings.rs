//! Reports to the manager which images this host holds: all of them once, then the changes, in
//! parts and spread over time.
//!
//! [`HoldingsReporter`] decides what to report next, and [`ReportedHoldings`] links the mirror with
//! the connection to the manager. The manager keeps the reports in memory only. Its responses to
//! keep-alives and reports show if it has lost them, and then everything is reported again.
//!
//! Keep-alives share the connection, and must not wait behind a report. So parts begin small, and
//! [grow](outage) only on a link that has proved fast.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::wire;
use darner_proto::wire::catalog_client::CatalogClient;
use darner_proto_reports::holdings::{
    HeldImage, HoldingsReply, HoldingsReport, ImageFacts, ImageKey, MAX_FACTS, MAX_GONE, MAX_HELD,
    MAX_REPORT, RuntimeImages,
};
use darner_proto_reports::outage::report::OutageReport;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;

use super::session::with_timeout;
use outage::OutageSender;

mod outage;
#[cfg(test)]
mod tests;

/// Changes are reported after a random delay up to this: thousands of hosts may have pulled the
/// same image at once.
const SPREAD: Duration = Duration::from_secs(2);
/// The shortest and the longest pause between the parts of a report.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(20));
/// After a restart, the manager gets reports from thousands of hosts at once. If they kept it busy,
/// it would miss their keep-alives, drop the hosts, and get all reports again. So a host pauses
/// this many times as long as it has waited for a reply.
const PAUSE_PER_WAIT: u32 = 4;
/// Longest random delay after a failure and before a full report: a restarted manager gets one from
/// every host.
const FULL_REPORT_SPREAD: Duration = Duration::from_secs(5);

/// The images that this host holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HoldingsSnapshot {
    /// The images, by manifest digest and whether they are private.
    pub images: BTreeMap<ImageKey, Arc<HeldImage>>,
    /// What each image consists of.
    pub facts: HashMap<Digest, Arc<ImageFacts>>,
    /// How many more images are held than listed here.
    pub left_off: u32,
    pub outage: Arc<OutageReport>,
}

/// Clones share the current snapshot.
#[derive(Debug, Clone)]
pub struct ReportedHoldings {
    now: Arc<watch::Sender<Option<Arc<HoldingsSnapshot>>>>,
    runtime: watch::Sender<RuntimeImages>,
    /// From the last keep-alive that shows a loss: the last report that the manager received, and
    /// the last that had been sent.
    acknowledged: Arc<watch::Sender<(u64, u64)>>,
    sent: Arc<watch::Sender<u64>>,
}

impl Default for ReportedHoldings {
    fn default() -> Self {
        Self {
            now: Arc::new(watch::Sender::new(None)),
            runtime: watch::Sender::default(),
            acknowledged: Arc::new(watch::Sender::new((0, 0))),
            sent: Arc::new(watch::Sender::new(0)),
        }
    }
}

impl ReportedHoldings {
    /// Replaces the snapshot.
    pub fn hold(&self, snapshot: HoldingsSnapshot) {
        self.now.send_if_modified(|now| {
            let changed = now.as_deref() != Some(&snapshot);
            if changed {
                *now = Some(Arc::new(snapshot));
            }
            changed
        });
    }

    /// Replaces the list of containerd's images, which is reported with the snapshot.
    pub fn set_runtime(&self, images: RuntimeImages) {
        if *self.runtime.borrow() != images {
            self.runtime.send_replace(images);
            self.now.send_modify(|_| {});
        }
    }

    /// The sequence number of the last report that the manager acknowledged.
    pub(super) fn sent(&self) -> u64 {
        *self.sent.borrow()
    }

    /// Handles the response to a keep-alive that was sent when [`ReportedHoldings::sent`] was
    /// `sent`: the manager has received reports up to `acknowledged`.
    pub(super) fn acknowledge(&self, acknowledged: u64, sent: u64) {
        if acknowledged < sent {
            self.acknowledged.send_replace((acknowledged, sent));
        }
    }

    /// Reports changes until the future is dropped.
    pub(super) async fn report(&self, channel: Channel, host: &Host) {
        let mut client = CatalogClient::new(channel).max_encoding_message_size(MAX_REPORT);
        let mut now = self.now.subscribe();
        let mut lost = self.acknowledged.subscribe();
        let mut reporter = HoldingsReporter::default();
        loop {
            let snapshot = now.borrow_and_update().clone();
            reporter.runtime = self.runtime.borrow().clone();
            if let Some(snapshot) = snapshot
                && let Err(status) = self
                    .send_reports(&mut client, host, &mut reporter, &snapshot)
                    .await
            {
                tracing::debug!(code = ?status.code(), "reporting images to the manager failed");
                // If the manager has got the report all the same, it refuses the next one's
                // sequence number.
                reporter.outage.failed();
                sleep(random_delay(FULL_REPORT_SPREAD)).await;
                continue;
            }
            tokio::select! {
                changed = now.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    sleep(random_delay(SPREAD)).await;
                }
                changed = lost.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    if reporter.is_lost(*lost.borrow_and_update()) {
                        reporter.forget();
                        sleep(random_delay(FULL_REPORT_SPREAD)).await;
                    }
                }
            }
        }
    }

    async fn send_reports(
        &self,
        client: &mut CatalogClient<Channel>,
        host: &Host,
        reporter: &mut HoldingsReporter,
        snapshot: &HoldingsSnapshot,
    ) -> Result<(), Status> {
        while let Some(report) = reporter.next(snapshot) {
            let message = wire::HoldingsReport {
                id: host.id.to_string(),
                role: wire::Role::from(host.role).into(),
                ..(&report).into()
            };
            let sent_at = Instant::now();
            let reply = with_timeout(client.tell(message)).await?.into_inner();
            let took = sent_at.elapsed();
            reporter.answered(report, &reply.try_into()?, took);
            self.sent.send_replace(reporter.sequence);
            sleep((took * PAUSE_PER_WAIT).clamp(PAUSES.0, PAUSES.1)).await;
        }
        Ok(())
    }
}

/// A random delay up to `longest`.
pub(super) fn random_delay(longest: Duration) -> Duration {
    let mut random = [0];
    // Without random numbers all hosts wait equally long, which is bearable.
    let _ = aws_lc_rs::rand::fill(&mut random);
    longest * u32::from(random[0]) / u32::from(u8::MAX)
}

/// What the manager has received, and what it has asked for.
#[derive(Debug, Default)]
struct HoldingsReporter {
    /// The last report that was acknowledged.
    sequence: u64,
    /// Whether the manager has received anything since the last [`Self::forget`].
    has_started: bool,
    /// The last report was as long as one can be. The manager knows the end of a list by a shorter
    /// one.
    is_list_open: bool,
    reported: BTreeMap<ImageKey, Arc<HeldImage>>,
    left_off: u32,
    runtime: RuntimeImages,
    reported_runtime: RuntimeImages,
    outage: OutageSender,
    wanted: BTreeSet<Digest>,
    described: HashMap<Digest, Arc<ImageFacts>>,
}

impl HoldingsReporter {
    /// The next part of the difference between `now` and what the manager has received.
    fn next(&mut self, now: &HoldingsSnapshot) -> Option<HoldingsReport> {
        let changed = now.images.iter();
        let changed = changed.filter(|(key, held)| {
            let reported = self.reported.get(key);
            !reported.is_some_and(|reported| {
                Arc::ptr_eq(reported, held) || reported.eq_ignoring_checked_ms(held)
            })
        });
        let gone = self
            .reported
            .keys()
            .filter(|key| !now.images.contains_key(key));
        let facts = now.facts.iter().filter(|(digest, facts)| {
            let known = self.described.get(digest);
            self.wanted.contains(digest) || known.is_some_and(|known| known != *facts)
        });
        let report = HoldingsReport {
            sequence: self.sequence + 1,
            is_full_report: !self.has_started,
            held: changed
                .map(|(_, held)| held.clone())
                .take(MAX_HELD)
                .collect(),
            removed: gone.copied().take(MAX_GONE).collect(),
            facts: facts
                .map(|(_, facts)| facts.clone())
                .take(MAX_FACTS)
                .collect(),
            omitted: now.left_off,
            runtime_changes: self.reported_runtime.changes_to(&self.runtime),
            outage_changes: self.outage.next_changes(&now.outage),
            ..HoldingsReport::default()
        };
        let is_unchanged = report.held.is_empty()
            && report.removed.is_empty()
            && report.facts.is_empty()
            && report.runtime_changes.is_none()
            && report.outage_changes.is_none()
            && report.omitted == self.left_off;
        (report.is_full_report || self.is_list_open || !is_unchanged).then_some(report)
    }

    /// Notes that the manager received `report`, and has responded after `took`.
    fn answered(&mut self, report: HoldingsReport, reply: &HoldingsReply, took: Duration) {
        self.sequence = report.sequence;
        if reply.needs_full_report {
            self.forget();
            return;
        }
        self.has_started = true;
        self.is_list_open = report.held.len() == MAX_HELD;
        self.left_off = report.omitted;
        if let Some(changes) = report.runtime_changes {
            self.reported_runtime.apply(changes);
        }
        if let Some(changes) = report.outage_changes {
            self.outage.answered(changes, took);
        }
        for held in report.held {
            self.reported.insert(held.key, held);
        }
        for key in &report.removed {
            self.reported.remove(key);
            self.described.remove(&key.digest);
        }
        for facts in report.facts {
            self.wanted.remove(&facts.digest);
            self.described.insert(facts.digest, facts);
        }
        // Facts that the manager asks for repeatedly are still sent once per report.
        self.wanted = reply.unknown.iter().copied().collect();
    }

    /// Whether the response to a keep-alive shows that the manager has lost reports.
    fn is_lost(&self, (acknowledged, sent): (u64, u64)) -> bool {
        self.has_started && acknowledged < sent
    }

    /// Starts over with a full report. The sequence goes on, so that late responses are recognised.
    fn forget(&mut self) {
        *self = Self {
            sequence: self.sequence,
            runtime: std::mem::take(&mut self.runtime),
            ..Self::default()
        };
    }
}
