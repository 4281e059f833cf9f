//! Machine-wide CPU use. If the processors are never idle, a pull's duration reflects the total
//! work of all programs, not one program's latency.

use std::time::Duration;

use anyhow::{Context as _, Result};

/// The resolution of the kernel's CPU accounting.
const TICK: Duration = Duration::from_millis(10);

/// The time of all processors since boot, in kernel ticks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Processors {
    busy: u64,
    all: u64,
}

impl Processors {
    pub(crate) fn now() -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let line = stat.lines().next().context("an empty /proc/stat")?;
        // user, nice, system, idle, iowait, irq, softirq, steal; what follows is counted in user.
        let ticks = line.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = ticks.collect::<Result<_, _>>()?;
        let all = ticks.iter().sum();
        let idle: u64 = ticks.iter().skip(3).take(2).sum();
        Ok(Self {
            busy: all - idle,
            all,
        })
    }

    /// CPU time of all processes since then. Network work is charged to sender or receiver by
    /// chance, so only the sum is meaningful.
    pub(crate) fn spent_since(self) -> Result<Duration> {
        let busy = Self::now()?.busy.saturating_sub(self.busy);
        Ok(TICK * u32::try_from(busy)?)
    }

    /// The percentage of the time since this sample in which the processors were busy.
    pub(crate) fn busy_since(self) -> Result<f64> {
        let now = Self::now()?;
        let all = now.all.saturating_sub(self.all).max(1);
        Ok(now.busy.saturating_sub(self.busy) as f64 * 100.0 / all as f64)
    }
}
