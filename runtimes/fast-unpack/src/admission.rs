//! Finds out at the start of a pull whether a busy node would give this process enough CPU time.
//! Blocks.
//!
//! In a pod, that depends on the CPU requests of all busy pods, which the process cannot see. So it
//! tries: for a moment, it uses all the CPU time that it gets. It has locked and downloaded nothing
//! yet, so giving up then delays the pull by no more.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// About twenty of the kernel's time slices. A waking thread gets the first one, however low its
/// weight is.
const TRIAL: Duration = Duration::from_millis(60);
/// One thread cannot show more.
const MAX_CORES: f64 = 0.9;

/// What running jobs get counts too.
pub(crate) fn gets_cores(cores: f64) -> bool {
    if has_idle_cpu() == Some(true) {
        return true;
    }
    let (began, goal) = (
        Instant::now(),
        cpu_seconds() + TRIAL.as_secs_f64() * cores.min(MAX_CORES),
    );
    while cpu_seconds() < goal {
        if began.elapsed() > TRIAL {
            return false;
        }
    }
    true
}

/// Whether no more threads are runnable than there are CPUs, this one included.
fn has_idle_cpu() -> Option<bool> {
    let load = std::fs::read_to_string("/proc/loadavg").ok()?;
    let runnable: usize = load.split([' ', '/']).nth(3)?.parse().ok()?;
    Some(runnable <= std::thread::available_parallelism().ok()?.get())
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
