//! Queues the nodes' reports, and stores each once, many in one transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darner_api::pulls::totals::NamedTotal;
use darner_proto_reports::pulls::{MAX_REPORT, PullsReport};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use sqlx::{AnyConnection, Row as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::disk_rows::{self, member_text};
use super::metrics::PullReportMetrics;
use super::record_rows::{self, MAX_RECORD_BYTES, NewRecords};
use super::total_rows;
use super::traffic_rows::{self, NewTraffic};
use crate::database::batch::for_rows;
use crate::database::conditions::fetch;
use crate::database::{DatabaseError, ManagerDatabase};
use crate::figures::NodeCounterTracker;
use crate::membership::{MAX_MIRRORS, MemberKey};

/// The size on the wire of all reports that wait or are being stored.
pub const MAX_QUEUED_BYTES: usize = 8 << 20;
const _: () = assert!(MAX_QUEUED_BYTES >= MAX_REPORT);
/// A smaller report counts as this large.
const MIN_REPORT_BYTES: usize = 1 << 10;
/// A batch ends with the report that reaches this size, so that other writers do not time out
/// behind it.
const BATCH_BYTES: usize = 512 << 10;
/// Between batches. Writers that wait for SQLite's lock retry every 100 ms.
const PAUSE: Duration = Duration::from_millis(110);
/// The nodes' counters are stored this often, also without reports.
const TICK: Duration = Duration::from_secs(5);
/// How long shutdown waits to store the last counts.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const EXPIRY_INTERVAL_MS: u64 = 60_000;
/// Processes whose last report is remembered.
const MAX_REPORTERS: u64 = 4 * MAX_MIRRORS as u64;

pub(crate) type MemberReport = (MemberKey, PullsReport);

/// Passes reports to the [`PullReportWriter`]. Clones share the queue.
#[derive(Debug, Clone)]
pub struct PullReportQueue {
    sender: mpsc::Sender<(MemberReport, PendingReply)>,
    room: Arc<Semaphore>,
    metrics: PullReportMetrics,
}

#[derive(Debug)]
struct PendingReply {
    needs_disk: oneshot::Sender<bool>,
    room: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub struct PullReportWriter {
    database: ManagerDatabase,
    queue: PullReportQueue,
    receiver: mpsc::Receiver<(MemberReport, PendingReply)>,
    counters: NodeCounterTracker,
    pub(super) max_record_bytes: u64,
    expired_at_ms: u64,
}

impl PullReportQueue {
    /// Waits until a report of `bytes` on the wire is stored, and returns whether the manager lacks
    /// the node's disk. `None` if the node must repeat the report.
    pub(crate) async fn submit(&self, report: MemberReport, bytes: usize) -> Option<bool> {
        let stored = match self.enqueue(report, bytes) {
            Some(reply) => reply.await.ok(),
            None => None,
        };
        if stored.is_none() {
            self.metrics.deferred.inc();
        }
        stored
    }

    fn enqueue(&self, report: MemberReport, bytes: usize) -> Option<oneshot::Receiver<bool>> {
        let bytes = bytes.max(MIN_REPORT_BYTES).try_into().ok()?;
        let room = self.room.clone().try_acquire_many_owned(bytes).ok()?;
        let (needs_disk, reply) = oneshot::channel();
        self.sender
            .try_send((report, PendingReply { needs_disk, room }))
            .ok()?;
        Some(reply)
    }
}

impl PullReportWriter {
    pub fn new(
        database: ManagerDatabase,
        counters: NodeCounterTracker,
        metrics: PullReportMetrics,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_BYTES / MIN_REPORT_BYTES);
        let room = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
        Self {
            database,
            queue: PullReportQueue {
                sender,
                room,
                metrics,
            },
            receiver,
            counters,
            max_record_bytes: MAX_RECORD_BYTES,
            expired_at_ms: 0,
        }
    }

    pub fn queue(&self) -> PullReportQueue {
        self.queue.clone()
    }

    /// Stores reports until the gRPC service has ended.
    pub async fn run(mut self, served_all: CancellationToken) {
        served_all.run_until_cancelled(self.store_batches()).await;
        let _ = timeout(FLUSH_TIMEOUT, self.store(&[], now_ms())).await;
    }

    async fn store_batches(&mut self) {
        let database = self.database.clone();
        let mut is_failing = false;
        loop {
            let (reports, replies) = self.next_batch().await;
            let started = Instant::now();
            let stored = database.with_timeout(self.store(&reports, now_ms())).await;
            if let (Err(error), false) = (&stored, is_failing) {
                let error = with_causes(error);
                tracing::error!(
                    error,
                    "records of pulls cannot be stored; nodes will repeat them"
                );
            }
            is_failing = stored.is_err();
            drop(reports);
            for (reply, needs_disk) in replies.into_iter().zip(stored.unwrap_or_default()) {
                // The request may have timed out.
                let _ = reply.needs_disk.send(needs_disk);
            }
            // A slow database keeps a third of its time for members and jobs.
            sleep(PAUSE.max(started.elapsed() / 2)).await;
        }
    }

    async fn next_batch(&mut self) -> (Vec<MemberReport>, Vec<PendingReply>) {
        let (mut reports, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Ok(Some((report, reply))) = timeout(TICK, self.receiver.recv()).await {
            bytes += reply.room.num_permits();
            reports.push(report);
            replies.push(reply);
            if bytes >= BATCH_BYTES || self.receiver.is_empty() {
                break;
            }
        }
        (reports, replies)
    }

    /// Stores the reports that are new, and what the counters have gained. Returns for each report
    /// whether the database lacks its node's disk.
    pub async fn store(
        &mut self,
        reports: &[MemberReport],
        now_ms: u64,
    ) -> Result<Vec<bool>, DatabaseError> {
        let database = &self.database;
        let failed = |error| database.failed(error);
        let latest = latest_with_content(reports);
        let traffic = self.counters.take_new_traffic();
        // An idle cluster writes nothing.
        if !latest.is_empty() || !traffic.is_empty() {
            let mut tx = database.begin().await?;
            record_rows::lock(&mut tx).await.map_err(failed)?;
            if now_ms.abs_diff(self.expired_at_ms) >= EXPIRY_INTERVAL_MS {
                self.expired_at_ms = now_ms;
                expire(&mut tx, now_ms).await.map_err(failed)?;
            }
            let new = claim_new(&mut tx, latest, now_ms).await.map_err(failed)?;
            let added = add_records(&mut tx, &new, self.max_record_bytes, now_ms).await;
            added.map_err(failed)?;
            let totals = add_totals(&mut tx, &new, traffic, now_ms).await;
            let totals = totals.map_err(failed)?;
            tx.commit().await?;
            let metrics = &self.queue.metrics;
            totals.iter().for_each(|total| metrics.count(total));
            metrics
                .dropped
                .inc_by(new.iter().map(|(_, report)| report.dropped).sum());
        }
        let members: Vec<_> = reports.iter().map(|(key, _)| member_text(key)).collect();
        let mut connection = database.read().await?;
        let known = disk_rows::known(&mut connection, &members)
            .await
            .map_err(failed)?;
        Ok(members.iter().map(|it| !known.contains(it)).collect())
    }
}

/// The latest report of each process. An earlier one is a repetition: its node has had a reply to
/// it.
fn latest_with_content(reports: &[MemberReport]) -> BTreeMap<String, &MemberReport> {
    let mut latest = BTreeMap::new();
    for entry @ (key, report) in reports {
        let empty = PullsReport {
            run: report.run,
            sequence: report.sequence,
            ..PullsReport::default()
        };
        if *report == empty {
            continue;
        }
        let reporter = format!("{}:{:x}", member_text(key), report.run);
        let kept = latest.entry(reporter).or_insert(entry);
        if kept.1.sequence < report.sequence {
            *kept = entry;
        }
    }
    latest
}

/// Stores the numbers of the reports, and returns the reports that no manager has counted.
async fn claim_new<'a>(
    tx: &mut AnyConnection,
    mut reports: BTreeMap<String, &'a MemberReport>,
    now_ms: u64,
) -> Result<Vec<&'a MemberReport>, sqlx::Error> {
    let sql = "INSERT INTO pull_reporter (reporter, sequence, reported_ms) VALUES ?
        ON CONFLICT (reporter) DO UPDATE SET sequence = excluded.sequence, reported_ms = excluded.reported_ms
        WHERE excluded.sequence > pull_reporter.sequence RETURNING reporter";
    let mut rows = Vec::new();
    for (reporter, (_, report)) in &reports {
        rows.push(vec![
            reporter.as_str().into(),
            report.sequence.into(),
            now_ms.into(),
        ]);
    }
    let mut new = Vec::new();
    for row in for_rows(tx, sql, rows).await? {
        new.extend(reports.remove(&row.try_get::<String, _>(0)?));
    }
    Ok(new)
}

async fn add_records(
    tx: &mut AnyConnection,
    reports: &[&MemberReport],
    max_record_bytes: u64,
    now_ms: u64,
) -> Result<(), sqlx::Error> {
    let (mut records, mut disks) = (NewRecords::new(), BTreeMap::new());
    for (key, report) in reports {
        // A pull that is in both lists has continued after its end.
        let pulls = report.ended.iter().chain(&report.running);
        records.extend(pulls.map(|record| ((record.id, &key.id), record)));
        disks.extend(report.disk.as_ref().map(|disk| (key, disk)));
    }
    record_rows::add(tx, &records, max_record_bytes, now_ms).await?;
    disk_rows::replace(tx, disks, now_ms).await
}

/// The one count of the bytes to clients and from registries. Returns what it has added.
async fn add_totals(
    tx: &mut AnyConnection,
    reports: &[&MemberReport],
    mut traffic: NewTraffic,
    now_ms: u64,
) -> Result<Vec<NamedTotal>, sqlx::Error> {
    let problems = reports.iter().flat_map(|(_, report)| &report.problems);
    let mut totals = Vec::from_iter(problems.filter_map(NamedTotal::of_problem));
    for (node, report) in reports {
        for total in &report.traffic {
            totals.push(NamedTotal::of_traffic(total));
            traffic.add_total(node, total);
        }
    }
    total_rows::add(tx, &totals, now_ms).await?;
    traffic_rows::add(tx, traffic, now_ms).await?;
    Ok(totals)
}

async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    let sql = "DELETE FROM pull_reporter
        WHERE reported_ms <= (SELECT reported_ms FROM pull_reporter ORDER BY reported_ms DESC LIMIT 1 OFFSET $1)";
    fetch(tx, sql, vec![MAX_REPORTERS.into()]).await?;
    record_rows::expire(tx, now_ms).await?;
    total_rows::expire(tx, now_ms).await?;
    traffic_rows::expire(tx, now_ms).await?;
    disk_rows::expire(tx, now_ms).await
}
