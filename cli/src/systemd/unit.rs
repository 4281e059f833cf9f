//! Starts a systemd unit, and waits until its process is ready and part of its cluster.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use darner_cli_images::pull::MirrorApi;
use darner_service::secret::Secret;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::output_of;
use crate::up::reachable;

/// A process retries an unreachable manager for ever.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct SystemdUnit(String);

impl SystemdUnit {
    pub(super) fn of(subcommand: &str) -> Self {
        Self(format!("darner@{subcommand}"))
    }

    pub(super) fn name(&self) -> &str {
        &self.0
    }

    pub(super) fn systemctl(&self, verb: &str) -> Result<()> {
        output_of(Command::new("systemctl").args([verb, &self.0])).map(drop)
    }

    pub(super) fn is_running(&self) -> Result<bool> {
        Ok(self.property("SubState")? == "running")
    }

    /// Starts or restarts the unit. An error has the end of its log.
    pub(super) async fn start(&self, admin: SocketAddr, manager: Option<&str>) -> Result<()> {
        self.systemctl("restart")?;
        let ready = tokio::select! {
            ready = self.wait_until_ready(admin, manager) => ready,
            Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("was interrupted")),
        };
        ready.map_err(|why| {
            anyhow!(
                "{} {why:#}. Its log ends with:\n{}",
                self.0,
                self.log("5").unwrap_or_default()
            )
        })
    }

    /// The link that a manager without accounts has printed.
    pub(super) fn setup_link(&self) -> Option<Secret> {
        let log = self.log("all").ok()?;
        log.split_whitespace()
            .rfind(|it| it.contains("/setup#"))
            .map(Secret::new)
    }

    async fn wait_until_ready(&self, admin: SocketAddr, manager: Option<&str>) -> Result<()> {
        let node = MirrorApi::new(&format!("http://{}", reachable(admin)), None)?;
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT {
            let reaches_manager = match manager {
                Some(url) => accepts_connections(url).await,
                None => true,
            };
            let probe = node.local("/readyz").timeout(PROBE_TIMEOUT);
            let health = async { probe.send().await?.json::<Value>().await };
            let health = health.await.unwrap_or_default();
            ensure!(self.is_running()?, "has ended");
            // A node that has a certificate gets ready without its manager too.
            if health["ready"] == true
                && reaches_manager
                && health["degraded"]["membership"].is_null()
            {
                return Ok(());
            }
            sleep(PROBE_INTERVAL).await;
        }
        bail!(
            "is not ready, or has not joined, after {} seconds",
            START_TIMEOUT.as_secs()
        )
    }

    /// The last lines of the latest process.
    fn log(&self, lines: &str) -> Result<String> {
        let process = format!("_SYSTEMD_INVOCATION_ID={}", self.property("InvocationID")?);
        output_of(Command::new("journalctl").arg("--sync"))?;
        output_of(Command::new("journalctl").args(["--output=cat", "--lines", lines, &process]))
    }

    fn property(&self, name: &str) -> Result<String> {
        output_of(Command::new("systemctl").args(["show", "--value", "--property", name, &self.0]))
    }
}

async fn accepts_connections(url: &str) -> bool {
    let addresses = reqwest::Url::parse(url)
        .ok()
        .and_then(|url| url.socket_addrs(|| None).ok());
    let addresses = addresses.unwrap_or_default();
    matches!(
        timeout(PROBE_TIMEOUT, TcpStream::connect(&addresses[..])).await,
        Ok(Ok(_))
    )
}
