//! The scheduler process under load, and its resource use.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use darner_e2e::darner::Darner;
use darner_e2e::{cluster, scene::Scene};

/// Clock ticks per second in `/proc/<pid>/stat`: the same on every Linux that Rust runs on.
const TICKS_PER_SECOND: f64 = 100.0;
const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// A scheduler with one thread.
#[derive(Debug)]
pub(crate) struct Scheduler {
    process: Darner,
}

impl Scheduler {
    pub(crate) async fn start(scene: &Scene) -> Result<Self> {
        let settings = cluster::node(scene, "scheduler")?
            .set("scheduler.listen", "127.0.0.1:0")
            .set("scheduler.settle", "0s")
            .set("identity.insecure", true)
            .set("log.filter", "warn,darner=info");
        let environment = [("TOKIO_WORKER_THREADS", "1")];
        let process =
            Darner::start_in(scene, "scheduler", "scheduler", &settings, &environment).await?;
        Ok(Self { process })
    }

    /// The URL that nodes connect to.
    pub(crate) fn url(&self) -> Result<String> {
        self.process.url("scheduler")
    }

    /// Resident memory in bytes.
    pub(crate) fn memory(&self) -> Result<f64> {
        let status = std::fs::read_to_string(self.proc("status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().next());
        let kib: f64 = kib.context("no VmRSS")?.parse()?;
        Ok(kib * 1024.0)
    }

    /// User and system CPU time so far.
    pub(crate) fn processor_seconds(&self) -> Result<f64> {
        let stat = std::fs::read_to_string(self.proc("stat"))?;
        // The name, in brackets, may have spaces; utime and stime are the 12th and 13th after it.
        let (_, fields) = stat.rsplit_once(')').context("no name")?;
        let fields: Vec<_> = fields.split_whitespace().collect();
        let ticks: f64 = fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
        Ok(ticks / TICKS_PER_SECOND)
    }

    fn proc(&self, file: &str) -> impl AsRef<Path> {
        format!("/proc/{}/{file}", self.process.id())
    }

    /// Waits until a gauge is at least `min`.
    pub(crate) async fn wait_for(&self, gauge: &str, min: usize) -> Result<()> {
        let started = tokio::time::Instant::now();
        loop {
            let now = self.process.metrics().await?.sum(gauge, "");
            if now >= min as f64 {
                return Ok(());
            }
            if started.elapsed() > WAIT_LIMIT {
                bail!("{gauge} is {now} after {WAIT_LIMIT:?}, expected {min}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The number of messages that the scheduler has received.
    pub(crate) async fn received_messages(&self) -> Result<f64> {
        let metrics = self.process.metrics().await?;
        Ok(metrics.sum("darner_scheduler_messages_total", "direction=\"in\""))
    }

    /// The `share` quantile of decision times in seconds, rounded up to a histogram bucket's bound.
    pub(crate) async fn decision_quantile(&self, share: f64) -> Result<f64> {
        let text = self.process.metrics().await?.text;
        let buckets = text.lines().filter_map(|line| {
            let line = line.strip_prefix("darner_scheduler_decision_seconds_bucket{le=\"")?;
            let (bound, count) = line.split_once("\"} ")?;
            Some((bound.to_owned(), count.parse::<f64>().ok()?))
        });
        let buckets: Vec<_> = buckets.collect();
        let (_, all) = buckets.last().context("no histogram")?;
        let within = buckets.iter().find(|(_, count)| *count >= all * share);
        let (bound, _) = within.context("no bucket")?;
        Ok(bound.replace("+Inf", "inf").parse()?)
    }
}
