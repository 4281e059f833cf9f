//! Reports this node's pulls, traffic and disk to the manager.
//!
//! A report is repeated unchanged until the manager has accepted it, so that its totals count once.
//! Meanwhile the mirror adds up what follows.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darner_proto::id::Host;
use darner_proto::wire;
use darner_proto::wire::pulls_client::PullsClient;
use darner_proto_reports::pulls::{DiskUsage, MAX_DISK_ITEMS, PullsReport};
use darner_service::beat;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::holdings::random_delay;
use super::session::with_timeout;
use super::sites::{SiteReports, SitesSource};

const INTERVAL: Duration = Duration::from_secs(2);
/// An idle node reports this often, which lets a restarted manager ask for its disk.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The longest further delay after a failure.
const RETRY_SPREAD: Duration = Duration::from_secs(5);
/// How long shutdown waits for the manager to take the last reports.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a stopping process looks whether its pulls have ended.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The mirror's side of the reports.
pub trait PullsSource: fmt::Debug + Send + Sync {
    /// Takes the records and totals for one report.
    fn take_report(&self) -> PullsReport;

    /// Ends the pulls that only wait for their clients' next requests.
    fn end_idle_pulls(&self);

    fn has_running_pulls(&self) -> bool;
}

/// Links the mirror with the connection to the manager. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct ReportedPulls {
    source: Arc<OnceLock<Box<dyn PullsSource>>>,
    sites: Arc<OnceLock<Box<dyn SitesSource>>>,
    disk: watch::Sender<Option<DiskUsage>>,
}

impl ReportedPulls {
    /// Starts the reports. Only the first call has an effect.
    pub fn take_from(&self, source: impl PullsSource + 'static) {
        self.source.get_or_init(|| Box::new(source));
    }

    /// Adds a relay's sites to the reports. Only the first call has an effect.
    pub fn take_sites_from(&self, source: impl SitesSource + 'static) {
        self.sites.get_or_init(|| Box::new(source));
    }

    pub fn set_disk(&self, mut disk: DiskUsage) {
        disk.keep(MAX_DISK_ITEMS, |_| true);
        self.disk
            .send_if_modified(|known| known.replace(disk) != *known);
    }
}

#[derive(Debug)]
pub(super) struct PullsReporter<'a> {
    pulls: &'a ReportedPulls,
    host: &'a Host,
    client: PullsClient<Channel>,
    disk: watch::Receiver<Option<DiskUsage>>,
    sites: SiteReports,
    run: u64,
    sequence: u64,
    unacknowledged: Option<wire::PullsReport>,
    /// When a report is due even if it is empty.
    due_at: Instant,
}

impl<'a> PullsReporter<'a> {
    pub(super) fn new(pulls: &'a ReportedPulls, host: &'a Host, channel: Channel) -> Self {
        let mut disk = pulls.disk.subscribe();
        disk.mark_changed();
        Self {
            pulls,
            host,
            client: PullsClient::new(channel),
            disk,
            sites: SiteReports::default(),
            // Two processes of one node never start in the same millisecond.
            run: now_ms(),
            sequence: 0,
            unacknowledged: None,
            due_at: Instant::now(),
        }
    }

    /// Reports until the future is dropped.
    pub(super) async fn report(&mut self) {
        loop {
            beat::sleep_within(INTERVAL).await;
            if let Err(status) = self.send().await {
                tracing::debug!(code = ?status.code(), "reporting pulls to the manager failed");
                sleep(random_delay(RETRY_SPREAD)).await;
            }
        }
    }

    /// Sends what is left before the process stops. Returns whether pulls were still running.
    pub(super) async fn flush(&mut self) -> bool {
        let has_running = self.pulls.source.get().is_some_and(|source| {
            source.end_idle_pulls();
            source.has_running_pulls()
        });
        let all = async { while let Ok(true) = self.send().await {} };
        let _ = timeout(FLUSH_TIMEOUT, all).await;
        has_running
    }

    /// A stopping mirror finishes its pulls. Without their last records, the manager would never
    /// learn how they have ended.
    pub(super) async fn report_last_pulls(&mut self, shutdown: &ProcessShutdown) {
        let pulls = self.pulls;
        let Some(source) = pulls.source.get() else {
            return;
        };
        let ended = async {
            while source.has_running_pulls() && !shutdown.cancellation().is_cancelled() {
                sleep(END_CHECK_INTERVAL).await;
            }
            // Cancelled responses need a moment to end.
            if source.has_running_pulls() {
                sleep(END_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = ended => {}
            () = self.report() => {}
        }
        self.flush().await;
    }

    /// Sends a report if one is due. Returns whether more records or totals may be waiting.
    async fn send(&mut self) -> Result<bool, Status> {
        let is_repeated = self.unacknowledged.is_some();
        if !is_repeated {
            self.unacknowledged = self.next();
        }
        let Some(report) = self.unacknowledged.clone() else {
            return Ok(false);
        };
        let entries = report.ended.len() + report.traffic.len() + report.problems.len();
        let reply = with_timeout(self.client.report(report)).await?;
        self.unacknowledged = None;
        if reply.get_ref().needs_disk {
            self.disk.mark_changed();
        }
        Ok(is_repeated || entries > 0)
    }

    fn next(&mut self) -> Option<wire::PullsReport> {
        let mut report = self.pulls.source.get()?.take_report();
        if self.disk.has_changed().unwrap_or(false) {
            report.disk = self.disk.borrow_and_update().clone();
        }
        let sites = match self.pulls.sites.get() {
            Some(source) => self.sites.take(source.as_ref(), Instant::now()),
            None => Vec::new(),
        };
        if report == PullsReport::default() && sites.is_empty() && Instant::now() < self.due_at {
            return None;
        }
        self.due_at = Instant::now() + IDLE_INTERVAL;
        self.sequence += 1;
        Some(wire::PullsReport {
            id: self.host.id.to_string(),
            role: wire::Role::from(self.host.role).into(),
            run: self.run,
            sequence: self.sequence,
            sites,
            ..(&report).into()
        })
    }
}
