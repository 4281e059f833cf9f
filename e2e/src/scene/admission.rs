//! Decides when the next scene starts. Most scenes wait for timers, so many can run at once. But on
//! an overloaded machine nodes miss their deadlines, and replace each other. So more than a few
//! scenes run only while a CPU is idle.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

const SAMPLES: usize = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(15);

static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// Held by the scene that starts next, or that runs alone.
static QUEUE: Mutex<()> = Mutex::new(());

/// Counts a scene as running until it is dropped.
pub(super) struct ScenePermit {
    _queue: Option<MutexGuard<'static, ()>>,
}

impl ScenePermit {
    pub(super) fn acquire() -> Self {
        let _first_in_queue = QUEUE.lock();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        while RUNNING.load(Ordering::Relaxed) >= 2 * cpus {
            // `has_idle_cpu` sleeps, so this loop does not spin.
            if has_idle_cpu(cpus) {
                break;
            }
        }
        RUNNING.fetch_add(1, Ordering::Relaxed);
        Self { _queue: None }
    }

    /// Waits until no scene runs, and keeps all others from starting.
    pub(super) fn acquire_alone() -> Self {
        let queue = QUEUE.lock();
        while RUNNING.load(Ordering::Relaxed) > 0 {
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        RUNNING.fetch_add(1, Ordering::Relaxed);
        Self {
            _queue: Some(queue),
        }
    }
}

impl Drop for ScenePermit {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether a CPU is idle in most samples.
fn has_idle_cpu(cpus: usize) -> bool {
    let idle = (0..SAMPLES).filter(|_| {
        std::thread::sleep(SAMPLE_INTERVAL);
        // This thread is one of them.
        runnable_threads().is_some_and(|threads| threads <= cpus)
    });
    idle.count() > SAMPLES / 2
}

fn runnable_threads() -> Option<usize> {
    let load = std::fs::read_to_string("/proc/loadavg").ok()?;
    load.split([' ', '/']).nth(3)?.parse().ok()
}
