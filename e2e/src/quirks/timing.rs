//! Compares the time of a pull through a mirror with that of the direct pull, for every axis of the matrix.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::wait::check_time;

/// For the additional hops and hashes, in a debug build on a busy machine.
const MARGIN: Duration = Duration::from_secs(6);

/// The times of two pulls of equal images under the same conditions.
#[derive(Debug, Clone, Copy)]
pub struct PullTimes {
    pub direct: Duration,
    pub mirrored: Duration,
}

impl PullTimes {
    /// Fails if the pull through the mirror took more than 1.5 times as long as the direct one, plus a margin.
    /// `detection` is the time that a node needs to notice a fault that the direct pull does not meet.
    #[track_caller]
    pub fn check(self, detection: Duration) -> Result<()> {
        let Self { direct, mirrored } = self;
        let limit = direct * 3 / 2 + MARGIN + detection;
        check_time(mirrored, limit).with_context(|| format!("the direct pull took {direct:.1?}"))
    }
}

/// The time that a pull takes, if it succeeds.
pub async fn time_of<T>(pull: impl Future<Output = Result<T>>) -> Result<Duration> {
    let started = Instant::now();
    pull.await?;
    Ok(started.elapsed())
}
