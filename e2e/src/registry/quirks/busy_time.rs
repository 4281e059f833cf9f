//! Tells a slow machine from a wait: a process that waits for a timer sleeps, and one that lacks a
//! processor is runnable.

use std::fs;
use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `work`, and also returns for how long any of `processes` needed a processor or the disk
/// meanwhile. The delay of a late sample counts too, since the test's own servers are then as late.
pub async fn with_busy_time<T>(processes: &[u32], work: impl Future<Output = T>) -> (T, Duration) {
    let started = Instant::now();
    let mut work = pin!(work);
    let mut idle = Duration::ZERO;
    loop {
        if let Ok(output) = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await {
            return (output, started.elapsed().saturating_sub(idle));
        }
        if !processes.iter().copied().any(is_busy) {
            idle += SAMPLE_INTERVAL;
        }
    }
}

/// Threads may end while they are listed, so errors are skipped.
fn is_busy(process: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task"))
        .into_iter()
        .flatten();
    let mut stats =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
    // The state follows the name, which is in parentheses.
    stats.any(|stat| {
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with(['R', 'D']))
    })
}
