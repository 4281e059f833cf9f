//! Waiting for conditions, and limits on time.

use std::fmt::Display;
use std::panic::Location;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::time::Instant;

use crate::machine;

/// Enough for any single step on a busy machine.
pub const WAIT_LIMIT: Duration = Duration::from_secs(60);
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(400);

/// Fails unless `took` is less than `limit`.
#[track_caller]
pub fn check_time(took: Duration, limit: Duration) -> Result<()> {
    let place = Location::caller();
    ensure!(
        took < limit,
        "{place}: took {took:?}, and the limit is {limit:?}"
    );
    note_if_close(took, limit, place)
}

/// Adds a line to the file from which `./test` lists what would fail on a machine half as fast.
fn note_if_close(took: Duration, limit: Duration, what: impl Display) -> Result<()> {
    if took < limit / 2 {
        return Ok(());
    }
    let (percent, thread) = (100.0 * took.div_duration_f64(limit), std::thread::current());
    // A test's thread has the test's name.
    let test = thread.name().unwrap_or_default();
    machine::append_line(
        "close.log",
        &format!("{percent:4.0} % of {limit:.1?}  {test}: {what}"),
    )
}

/// Polls `condition` until it returns a value. Fails after [`WAIT_LIMIT`]; `what` is for the
/// message.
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
        let polled = Instant::now();
        if let Some(value) = condition().await {
            note_if_close(started.elapsed(), timeout, what)?;
            return Ok(value);
        }
        if started.elapsed() > timeout {
            bail!("waited {timeout:?} for: {what}");
        }
        // Many conditions run a command, which must not take the CPU from the processes that it
        // waits for.
        let pause = (10 * polled.elapsed()).min(started.elapsed() / 4);
        tokio::time::sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}

/// Polls `condition` until it is true. Fails after [`WAIT_LIMIT`]; `what` is for the message.
pub async fn until_true(what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    until(what, async || condition().then_some(())).await
}
