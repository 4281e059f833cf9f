//! Feeds the reads of all downloads on this node to the [`ReadParallelism`] of their upstream host.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_piece_planner::parallelism::{ReadParallelism, ReadWidth};
use darner_proto::file::ContentOrigin;
use darner_proto::id::TaskId;
use darner_service::thread_times::ThreadSampler;
use parking_lot::Mutex;
use tokio::time::Instant;
use url::Url;

use crate::waits::micros;

/// The hosts for which a result is kept.
const MAX_HOSTS: usize = 64;
/// The shortest and the longest time over which the wait for a CPU is judged.
const CPU_SAMPLE: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(2);

/// The most recently read host comes first. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct UpstreamIntake {
    hosts: Arc<Mutex<VecDeque<Arc<HostIntake>>>>,
    cpu: Arc<Mutex<CpuSample>>,
}

#[derive(Debug, Default)]
struct CpuSample {
    threads: ThreadSampler,
    taken_at: Option<Instant>,
    is_lacking: bool,
}

#[derive(Debug)]
struct HostIntake {
    name: String,
    epoch: Instant,
    parallelism: Mutex<ReadParallelism>,
}

/// Counts as a running read until it is paused or dropped.
#[derive(Debug)]
pub(crate) struct MeasuredRead {
    host: Arc<HostIntake>,
    counted: Mutex<CountedAs>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CountedAs {
    /// With its download, if that can use several connections.
    Running(Option<TaskId>),
    Paused,
}

impl UpstreamIntake {
    /// Whether the node's threads have lately waited for a CPU for most of the time, and for longer
    /// than they ran.
    pub(crate) fn lacks_cpu(&self) -> bool {
        let mut cpu = self.cpu.lock();
        let interval = cpu.taken_at.map_or(CPU_SAMPLE.end, |at| at.elapsed());
        if interval >= CPU_SAMPLE.start {
            let times = cpu.threads.sample();
            cpu.taken_at = Some(Instant::now());
            cpu.is_lacking = interval < CPU_SAMPLE.end
                && 2 * times.queued > micros(interval)
                && times.queued > 2 * times.running;
        }
        cpu.is_lacking
    }

    /// `parallel` is the read's download, if that can use several connections.
    pub(crate) fn begin(
        &self,
        origin: Option<&ContentOrigin>,
        parallel: Option<TaskId>,
    ) -> MeasuredRead {
        let name = origin.and_then(host_of).unwrap_or_default();
        let mut hosts = self.hosts.lock();
        let known = hosts.iter().position(|host| host.name == name);
        let host = known.and_then(|at| hosts.remove(at)).unwrap_or_else(|| {
            Arc::new(HostIntake {
                name,
                epoch: Instant::now(),
                parallelism: Mutex::default(),
            })
        });
        hosts.truncate(MAX_HOSTS - 1);
        hosts.push_front(host.clone());
        let counted = Mutex::new(CountedAs::Paused);
        let read = MeasuredRead { host, counted };
        read.count_as(CountedAs::Running(parallel));
        read
    }
}

fn host_of(origin: &ContentOrigin) -> Option<String> {
    match origin {
        ContentOrigin::Repository(repository) => Some(repository.registry.to_string()),
        ContentOrigin::File(file) => {
            Some(Url::parse(&file.url).ok()?.origin().ascii_serialization())
        }
    }
}

impl MeasuredRead {
    pub(crate) fn count_as(&self, new: CountedAs) {
        let old = std::mem::replace(&mut *self.counted.lock(), new);
        if old == new {
            return;
        }
        let mut parallelism = self.host.parallelism.lock();
        let now = self.host.epoch.elapsed();
        if let CountedAs::Running(parallel) = old {
            parallelism.ended(now, parallel);
        }
        if let CountedAs::Running(parallel) = new {
            parallelism.began(now, parallel);
        }
    }

    pub(crate) fn count_as_plain(&self) {
        self.host.parallelism.lock().saw_plain_read();
    }

    pub(crate) fn answered(&self) {
        self.host.parallelism.lock().answered();
    }

    pub(crate) fn received(&self, bytes: u64) {
        self.host
            .parallelism
            .lock()
            .received(self.host.epoch.elapsed(), bytes);
    }

    pub(crate) fn width(&self) -> ReadWidth {
        self.host.parallelism.lock().width()
    }
}

impl Drop for MeasuredRead {
    fn drop(&mut self) {
        self.count_as(CountedAs::Paused);
    }
}
