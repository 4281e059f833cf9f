//! Compares the time of a pull through a mirror with that of the direct pull, for every axis of the
//! matrix.
//!
//! [`PullTimes`] bounds the wall time, with a margin for a busy machine. [`RecordedWaits`] finds
//! the waits that fit into that margin.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_proto_reports::pulls::PullRecord;
use darner_service::clock::now_ms;
use tokio::time::Instant;

use super::busy_time::with_busy_time;
use crate::darner::Darner;
use crate::wait::check_time;

/// For the additional hops and hashes, in a debug build on a busy machine.
const MARGIN: Duration = Duration::from_secs(6);
/// For the short timers of a healthy cluster, and the error of sampling.
const WAIT_MARGIN: Duration = Duration::from_secs(2);

/// The times of two pulls of equal images under the same conditions.
#[derive(Debug, Clone, Copy)]
pub struct PullTimes {
    pub direct: Duration,
    pub mirrored: Duration,
}

impl PullTimes {
    /// Fails if the pull through the mirror took more than 1.5 times as long as the direct one,
    /// plus a margin. `excused` is the time that nodes need to notice a fault which the direct pull
    /// does not meet, or were busy.
    #[track_caller]
    pub fn check(self, excused: Duration) -> Result<()> {
        let Self { direct, mirrored } = self;
        let limit = direct * 3 / 2 + MARGIN + excused;
        check_time(mirrored, limit).with_context(|| format!("the direct pull took {direct:.1?}"))
    }
}

/// What nodes have recorded about a pull.
#[derive(Debug)]
pub struct RecordedWaits {
    /// By the name of the node.
    records: Vec<(String, Vec<PullRecord>)>,
    /// The part of the waits that the machine's speed and load explain.
    pub busy: Duration,
}

impl RecordedWaits {
    /// Runs a pull through `mirrors`. `others` are the other processes that work for it.
    pub async fn during<T>(
        mirrors: &[&Darner],
        others: &[&Darner],
        pull: impl Future<Output = T>,
    ) -> Result<(T, Self)> {
        let processes: Vec<_> = mirrors.iter().chain(others).map(|node| node.id()).collect();
        let started_ms = now_ms();
        let (output, busy) = with_busy_time(&processes, pull).await;
        let mut records = Vec::new();
        for mirror in mirrors {
            let mut items = mirror.pulls().await?.items;
            items.retain(|record| record.started_ms >= started_ms);
            records.push((mirror.name().to_owned(), items));
        }
        Ok((output, Self { records, busy }))
    }

    /// Leaves out concurrent pulls from other registries.
    pub fn of_registry(mut self, registry: &str) -> Self {
        for (_, records) in &mut self.records {
            records.retain(|record| record.repository.registry.to_string() == registry);
        }
        self
    }

    /// Fails if a mirror has kept its client waiting for longer than `needed`, while all nodes were
    /// idle.
    pub fn check(&self, needed: Duration) -> Result<()> {
        let busy = self.busy;
        for (node, records) in &self.records {
            ensure!(!records.is_empty(), "{node} has no record of the pull");
            let causes: Vec<_> = records.iter().map(|record| record.waits_ms).collect();
            let waited = Duration::from_millis(
                causes
                    .iter()
                    .map(|waits| waits.total() - waits.client)
                    .sum(),
            );
            check_time(waited.saturating_sub(busy), needed + WAIT_MARGIN).with_context(|| {
                format!(
                    "{node} has waited needlessly: {causes:?} in ms, with nodes busy for {busy:.1?}"
                )
            })?;
        }
        Ok(())
    }
}

/// The time that a pull takes, if it succeeds.
pub async fn time_of<T>(pull: impl Future<Output = Result<T>>) -> Result<Duration> {
    let started = Instant::now();
    pull.await?;
    Ok(started.elapsed())
}
