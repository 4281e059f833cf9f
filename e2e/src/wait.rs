//! Waiting for conditions.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Enough for any single step on a busy machine.
pub const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Polls `condition` until it returns a value. Fails after [`WAIT_LIMIT`]; `what` is for the message.
pub async fn until<T>(what: &str, condition: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    until_within(WAIT_LIMIT, what, condition).await
}

pub async fn until_within<T>(
    timeout: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return Ok(value);
        }
        if started.elapsed() > timeout {
            bail!("waited {timeout:?} for: {what}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Polls `condition` until it is true. Fails after [`WAIT_LIMIT`]; `what` is for the message.
pub async fn until_true(what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    until(what, async || condition().then_some(())).await
}
