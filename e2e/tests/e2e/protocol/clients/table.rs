//! Runs cases with clients, and reports unexpected outcomes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::runtime::{ImagePull, LoginFiles};
use darner_e2e::data::image::TestImages;
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use super::cases::{Case, Outcome};
use super::versions::{Client, ClientGroup};

/// A client that has not given up by now never will.
const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// A few more than there are processors, since clients mostly wait.
const CONCURRENCY: usize = 6;

/// The pulls that ran, and the unexpected outcomes.
#[derive(Default)]
pub(super) struct Report {
    lines: Vec<String>,
    failures: Vec<String>,
}

impl Report {
    pub(super) fn add(&mut self, client: &Client, case: &str, took: Duration, result: Result<()>) {
        let (name, took) = (&client.name, took.as_secs_f64());
        match result {
            Ok(()) => self.lines.push(format!("{name}: {case}: {took:.1} s")),
            Err(error) => self.failures.push(format!("{name}: {case}: {error:#}")),
        }
    }

    fn merge(&mut self, other: Self) {
        self.lines.extend(other.lines);
        self.failures.extend(other.failures);
    }

    pub(super) fn close(self, scenario: &str, started: Instant) -> Result<()> {
        for line in &self.lines {
            println!("{line}");
        }
        println!(
            "{scenario}: {} passed in {:.0} s",
            self.lines.len(),
            started.elapsed().as_secs_f64()
        );
        let failures = self.failures.join("\n");
        ensure!(failures.is_empty(), "{scenario}:\n{failures}");
        Ok(())
    }
}

/// The images and logins that the cases use.
pub(super) struct Table<'a> {
    pub(super) images: &'a TestImages,
    pub(super) logins: &'a LoginFiles,
}

impl Table<'_> {
    fn wanted(&self, case: &Case) -> ImagePull<'_> {
        ImagePull {
            image: (case.image)(self.images),
            registry: case.registry,
            by_digest: case.by_digest,
            user: case.user,
        }
    }

    pub(super) async fn pull(&self, client: &Client, wanted: &ImagePull<'_>) -> Result<()> {
        let pull = client.runtime.pull(wanted, self.logins);
        let pulled = tokio::time::timeout(WAIT_LIMIT, pull).await;
        pulled.context("the pull timed out")?
    }

    pub(super) async fn try_case(&self, client: &Client, case: &Case) -> Result<()> {
        let wanted = self.wanted(case);
        let should_succeed = match case.outcome {
            Outcome::Pulled => true,
            Outcome::PulledFromMirror => client.sends_credentials,
            Outcome::Refused => false,
        };
        match (self.pull(client, &wanted).await, should_succeed) {
            (Ok(()), true) => {
                client.runtime.check(&wanted).await?;
                client.runtime.remove(&wanted).await
            }
            (Ok(()), false) => anyhow::bail!("the pull succeeded but should have been refused"),
            (Err(error), true) => Err(error),
            (Err(_), false) => {
                let has = client.runtime.has(&wanted).await?;
                ensure!(!has, "the pull failed but left the image");
                Ok(())
            }
        }
    }

    /// Runs every client with every case that it supports.
    pub(super) async fn run(
        &self,
        groups: &[ClientGroup],
        cases: &[Case],
        scenario: &str,
    ) -> Result<()> {
        let started = Instant::now();
        let group = async |clients: &ClientGroup| {
            let mut report = Report::default();
            for client in clients {
                let cases = cases.iter().filter(|case| client.supports(case));
                for case in cases {
                    let started = Instant::now();
                    let result = self.try_case(client, case).await;
                    report.add(client, case.name, started.elapsed(), result);
                }
            }
            report
        };
        let mut report = Report::default();
        let mut running = stream::iter(groups)
            .map(group)
            .buffer_unordered(CONCURRENCY);
        while let Some(group_report) = running.next().await {
            report.merge(group_report);
        }
        report.close(scenario, started)
    }
}
