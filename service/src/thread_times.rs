//! Measures how much CPU time a process gets, and how much it waits for.
//!
//! The kernel counts how long each thread has run, and how long it has waited on a run queue. That
//! works with both versions of cgroups, and needs no permissions. Without those counters the
//! process never counts as starved.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Sums over all threads, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ThreadTimes {
    pub running: u64,
    pub queued: u64,
}

impl ThreadTimes {
    /// Whether the process lacked CPU time in an interval of this length. Threads also queue behind
    /// each other, and briefly after each wake-up. So it counts only if they were queued for most
    /// of it, and for much longer than they ran.
    pub fn is_starved(self, interval: u64) -> bool {
        self.queued > interval / 4 * 3 && self.queued > 4 * self.running
    }

    /// Reads a thread's file `schedstat`.
    pub fn parse(schedstat: &str) -> Option<Self> {
        let mut times = schedstat
            .split(' ')
            .map(|nanoseconds| Some(nanoseconds.parse::<u64>().ok()? / 1000));
        Some(Self {
            running: times.next()??,
            queued: times.next()??,
        })
    }
}

/// Reads the kernel's counters, by default those of this process.
#[derive(Debug)]
pub struct ThreadSampler {
    /// The process's directory in `/proc`.
    directory: PathBuf,
    threads: HashMap<OsString, ThreadTimes>,
    process_ticks: Option<u64>,
}

impl Default for ThreadSampler {
    fn default() -> Self {
        Self::of_process("self")
    }
}

impl ThreadSampler {
    pub fn of_process(id: impl std::fmt::Display) -> Self {
        Self {
            directory: format!("/proc/{id}").into(),
            threads: HashMap::new(),
            process_ticks: None,
        }
    }

    /// What all threads have added since the last call.
    pub fn sample(&mut self) -> ThreadTimes {
        let (mut added, ticks) = (ThreadTimes::default(), process_ticks(&self.directory));
        // An idle process reads one file, not one for each thread.
        if std::mem::replace(&mut self.process_ticks, ticks) == ticks {
            return added;
        }
        let earlier = std::mem::take(&mut self.threads);
        for thread in fs::read_dir(self.directory.join("task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let schedstat = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            let Some(times) = ThreadTimes::parse(&schedstat) else {
                continue;
            };
            let before = earlier
                .get(&thread.file_name())
                .copied()
                .unwrap_or_default();
            added.running += times.running.saturating_sub(before.running);
            added.queued += times.queued.saturating_sub(before.queued);
            self.threads.insert(thread.file_name(), times);
        }
        added
    }
}

/// The sum of `utime` and `stime`, which usually count hundredths of a second.
fn process_ticks(directory: &Path) -> Option<u64> {
    let stat = fs::read_to_string(directory.join("stat")).ok()?;
    let after_name = stat.rsplit_once(") ")?.1.split(' ');
    after_name
        .skip(11)
        .take(2)
        .map(|ticks| ticks.parse::<u64>().ok())
        .sum()
}
