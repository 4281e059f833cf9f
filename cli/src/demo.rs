//! `darner demo`: a whole cluster on this machine, for a rollout and an outage, or until it is
//! stopped. No root, no network, nothing left behind.
//!
//! All parts are real: a small upstream registry, a manager, a scheduler, a seed and the mirrors.
//! Each has its own data directory and ports, and they communicate over loopback. The client is the
//! library `oci-client`. The upstream registry itself counts the upstream bytes that the table
//! shows.

use std::convert::Infallible;
use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use darner_cli_client::output::{say, show};
use darner_mirror_content::OUTAGE_AFTER;
use darner_service::secret::Secret;
use darner_service_settings::LogSettings;
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

mod bars;
mod client;
mod cluster;
mod counts;
mod image;
mod link;
mod rate_limiter;
mod report;
mod upstream;

use bars::DemoBars;
use client::DemoClient;
use cluster::{DemoBaseSettings, DemoCluster, DemoNode, KeptDemo};
use image::DemoImage;
use report::{DemoRound, DirectPulls, NodeRow};
use upstream::DemoUpstream;

/// As shells report a process that SIGINT ended.
const INTERRUPTED: u8 = 130;
/// More nodes than this on one machine show nothing new.
const MAX_NODES: i64 = 16;
/// A smaller image is pulled too fast to watch; a larger one takes too much memory.
const SIZES: std::ops::RangeInclusive<u64> = (1 << 20)..=(1 << 30);
/// At a lower rate the demonstration lasts minutes.
const MIN_RATE: u64 = 1_000_000;
/// The maximum of upstream bytes over image bytes. More means that Darner broke its promise to read
/// once.
const MAX_RATIO: f64 = 1.05;
/// A cluster that takes longer than this to find itself has failed.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between the rollouts of `--keep`.
const ROLLOUT_PAUSE: Duration = Duration::from_secs(15);
/// With `--keep`, each store has room for this many versions of the image.
const KEPT_VERSIONS: u64 = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Mirrors that pull at the same moment
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=MAX_NODES))]
    nodes: u16,
    /// Size of the image
    #[arg(long, value_name = "BYTES", default_value = "64MiB", value_parser = parse_size)]
    size: u64,
    /// Bytes per second that the upstream registry sends, over all connections; 0 for no limit
    #[arg(long, value_name = "BYTES", default_value = "50MB", default_value_if("keep", "true", "3MB"), value_parser = parse_rate)]
    upstream_rate: u64,
    /// Bytes per second that each node sends to others; 0 for no limit
    #[arg(long, value_name = "BYTES", default_value = "100MB", default_value_if("keep", "true", "4MB"), value_parser = parse_rate)]
    link_rate: u64,
    /// Keep the cluster and its console running, and roll out new versions until Ctrl-C. The two
    /// rates then default to 3MB and 4MB
    #[arg(long)]
    keep: bool,
    /// Show the log of every process
    #[arg(long, short)]
    verbose: bool,
}

/// Runs the demo and returns the exit status.
pub(crate) async fn run(args: DemoArgs) -> ExitCode {
    if args.verbose
        && let Err(error) = crate::run::plain_log(&LogSettings::default())
    {
        say(format_args!("error: {:#}", anyhow::Error::new(error)));
        return ExitCode::FAILURE;
    }
    match in_directory(&args).await {
        Ok(outcome) => outcome,
        Err(error) => {
            say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs the demo in a temporary directory, which is removed on every outcome.
async fn in_directory(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let client = DemoClient::new().context("the HTTP client cannot be created")?;
    // Catch signals from here on, so that cleanup always runs.
    let mut interrupt =
        signal(SignalKind::interrupt()).context("signal handlers cannot be installed")?;
    let mut terminate =
        signal(SignalKind::terminate()).context("signal handlers cannot be installed")?;
    let mut hangup = signal(SignalKind::hangup()).context("signal handlers cannot be installed")?;
    let dir = make_directory()?;
    let mut cluster = DemoCluster::default();
    let outcome = tokio::select! {
        outcome = run_demo(args, dir.path(), client, &mut cluster) => outcome,
        _ = interrupt.recv() => Ok(ExitCode::from(INTERRUPTED)),
        _ = hangup.recv() => Ok(ExitCode::from(INTERRUPTED)),
        _ = terminate.recv() => Ok(ExitCode::from(INTERRUPTED)),
    };
    cluster.stop().await;
    let path = dir.path().to_owned();
    let removed = dir.close();
    removed.with_context(|| format!("{} could not be removed; remove it", path.display()))?;
    outcome
}

fn make_directory() -> anyhow::Result<TempDir> {
    let created = tempfile::Builder::new().prefix("darner-demo-").tempdir();
    created.with_context(|| {
        let parent = std::env::temp_dir();
        let parent = parent.display();
        format!("no directory can be made in {parent}; set TMPDIR to one that can be written")
    })
}

async fn run_demo(
    args: &DemoArgs,
    dir: &Path,
    client: DemoClient,
    cluster: &mut DemoCluster,
) -> anyhow::Result<ExitCode> {
    let start_time = Instant::now();
    let size = args.size;
    let image = tokio::task::spawn_blocking(move || DemoImage::generate(size, 1)).await?;
    let shutdown = cluster.add().shutdown;
    let upstream = DemoUpstream::start(image.clone(), args.upstream_rate, &shutdown);
    let upstream = upstream
        .await
        .context("the upstream registry cannot listen on loopback")?;
    let kept = args.keep.then(|| KeptDemo {
        admin_password: Secret::new(darner_manager::random::hexadecimal::<8>()),
        store_capacity: KEPT_VERSIONS * image.size(),
    });
    let mut base = DemoBaseSettings::new(dir, upstream.address(), args.link_rate, kept.clone());
    await_start(cluster.start(&mut base, args.nodes)).await?;
    say(format_args!(
        "A registry, a manager, a scheduler, a seed and {} mirrors, up after {:.1} s. All mirrors pull an image of {} in {} layers at once.",
        args.nodes,
        start_time.elapsed().as_secs_f64(),
        report::bytes(image.size()),
        image.layers(),
    ));
    say(format_args!(
        "The registry sends {}, and each node {}. All of them share this machine's CPUs.",
        report::rate(args.upstream_rate),
        report::rate(args.link_rate),
    ));
    let mut demo = DemoContext {
        client,
        image,
        cluster,
        upstream: &upstream,
        bars: !args.verbose && io::stderr().is_terminal(),
    };
    if let Some(kept) = kept {
        match demo.keep_rolling_out(args, &kept).await? {}
    }
    let cold = demo.round().await?;
    show(format_args!("\n{}\n", cold.table()))?;
    say(format_args!("All mirrors now pull the same image again."));
    let again = demo.round().await?;
    show(format_args!("{}\n", again.sentence()))?;
    let direct = demo.pull_directly().await?;
    show(format_args!("\n{}\n", cold.comparison(&direct)))?;
    let late = demo.pull_in_outage(&base).await?;
    show(format_args!("\n{}\n", late.in_outage()))?;
    let ratio = cold.ratio() + again.ratio();
    if ratio > MAX_RATIO {
        bail!(
            "the registry sent the image {ratio:.2} times instead of once; if this machine's CPUs are busy, try again when they are idle, and otherwise report a bug"
        );
    }
    say(format_args!(
        "To watch such a rollout in the console: darner demo --keep"
    ));
    Ok(ExitCode::SUCCESS)
}

async fn await_start(start: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let started = tokio::time::timeout(START_TIMEOUT, start).await;
    started.context("the parts of the cluster do not find each other; --verbose shows their log")?
}

struct DemoContext<'a> {
    client: DemoClient,
    image: DemoImage,
    cluster: &'a mut DemoCluster,
    upstream: &'a DemoUpstream,
    /// Whether there is a terminal to draw on.
    bars: bool,
}

impl DemoContext<'_> {
    async fn keep_rolling_out(
        mut self,
        args: &DemoArgs,
        kept: &KeptDemo,
    ) -> anyhow::Result<Infallible> {
        let (port, size) = (self.cluster.console()?.port(), args.size);
        let mut version = 1;
        loop {
            // Cookies ignore ports, so a login at 127.0.0.1 would replace the one for `darner up`.
            show(format_args!(
                "\nRolling out {}; Ctrl-C stops the cluster and removes its data.\nWatch at http://localhost:{port} as admin, with the password {}\n",
                self.image.name(),
                kept.admin_password.reveal(),
            ))?;
            let round = self.round().await?;
            show(format_args!("{}\n", round.savings()))?;
            tokio::time::sleep(ROLLOUT_PAUSE).await;
            version += 1;
            self.image =
                tokio::task::spawn_blocking(move || DemoImage::generate(size, version)).await?;
            self.upstream.push(self.image.clone());
        }
    }

    /// Pulls on all nodes at once, as clients that hold nothing.
    async fn round(&self) -> anyhow::Result<DemoRound> {
        let (seed, nodes) = (self.cluster.seed()?, self.cluster.mirrors());
        let (sent_before, seed_before) = (self.upstream.sent(), seed.fetched()?);
        let bars = DemoBars::new(nodes, self.image.size(), self.bars)?;
        let start_time = Instant::now();
        let pulls = nodes.iter().zip(bars.of_nodes());
        let pulls = pulls.map(|(node, bar)| self.pull(node, bar));
        let rows = tokio::select! {
            rows = try_join_all(pulls) => rows?,
            failed = bars.follow(nodes) => match failed? {},
        };
        let took = start_time.elapsed();
        bars.clear();
        Ok(DemoRound {
            nodes: rows,
            seed: seed.fetched()? - seed_before,
            image_bytes: self.image.size(),
            upstream: self.upstream.sent() - sent_before,
            took,
        })
    }

    async fn pull_directly(&self) -> anyhow::Result<DirectPulls> {
        say(format_args!(
            "For comparison, the same clients now pull straight from the registry."
        ));
        let (registry, bar) = (self.upstream.address(), ProgressBar::hidden());
        let (sent_before, start_time) = (self.upstream.sent(), Instant::now());
        let nodes = self.cluster.mirrors().iter();
        let pulls = try_join_all(nodes.map(|_| self.client.pull(&self.image, registry, &bar)));
        pulls.await.context("a direct pull failed")?;
        Ok(DirectPulls {
            sent: (self.upstream.sent() - sent_before).blob_bytes,
            took: start_time.elapsed(),
        })
    }

    /// Stops the registry, and pulls on a node that joins afterwards.
    async fn pull_in_outage(&mut self, base: &DemoBaseSettings<'_>) -> anyhow::Result<NodeRow> {
        say(format_args!(
            "The registry now stops, and a new node joins."
        ));
        self.upstream.stop().await?;
        await_start(self.cluster.add_mirrors(base, 1)).await?;
        let node = self.cluster.mirrors().last();
        let node = node.context("no mirror has been started")?;
        say(format_args!(
            "Its mirror retries the registry for {} s first, so that a brief failure never gives an old image.",
            OUTAGE_AFTER.as_secs()
        ));
        self.pull(node, &ProgressBar::hidden()).await
    }

    async fn pull(&self, node: &DemoNode, bar: &ProgressBar) -> anyhow::Result<NodeRow> {
        let before = node.fetched()?;
        let start_time = Instant::now();
        let pulled = self.client.pull(&self.image, node.address, bar).await;
        pulled.with_context(|| format!("the pull on {} failed", node.name))?;
        let took = start_time.elapsed();
        bar.finish();
        let fetched = node.fetched()? - before;
        if !self.bars {
            let seconds = took.as_secs_f64();
            say(format_args!("{} has it after {seconds:.1} s", node.name));
        }
        Ok(NodeRow {
            name: node.name.clone(),
            fetched,
            store: self.image.size().saturating_sub(fetched.sum()),
            took,
        })
    }
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = darner_cli_client::flags::size(text)?;
    if SIZES.contains(&size) {
        return Ok(size);
    }
    Err("the size is from 1MiB to 1GiB".to_owned())
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = darner_cli_client::flags::rate(text)?;
    if rate == 0 || rate >= MIN_RATE {
        return Ok(rate);
    }
    Err("the rate is at least 1MB, or 0 for no limit".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_rates_have_units_and_bounds() {
        assert_eq!(parse_size("64MiB"), Ok(64 << 20));
        assert!(parse_size("64").is_err() && parse_size("2GiB").is_err());
        assert!(parse_size("much").is_err());
        assert_eq!(parse_rate("50MB"), Ok(50_000_000));
        assert_eq!(parse_rate("50MB/s"), Ok(50_000_000));
        assert_eq!(parse_rate("0"), Ok(0));
        assert!(parse_rate("1kB").is_err());
    }
}
