//! Runs blocking work on a thread of its own. On a [simulated host](crate::simulation) the runtime
//! does that work instead, since its clock would not wait for the thread.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::simulation;

/// Runs work that needs megabytes for a moment, and is repeated often. Returns `None` if no thread
/// can be started, or `work` panics.
///
/// The allocator keeps freed memory for each thread. In the pool for blocking work each repetition
/// meets another thread, so a busy node would hold that memory dozens of times. A thread that ends
/// gives it back.
pub async fn on_own_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, outcome) = oneshot::channel();
    start(name, Box::new(move || drop(done.send(work()))))
        .inspect_err(|error| tracing::warn!(name, %error, "cannot start a thread"))
        .ok()?;
    outcome.await.ok()
}

fn start(name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
    if simulation::host().is_some() {
        tokio::task::spawn_blocking(work);
        return Ok(());
    }
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(work).map(drop)
}

/// Shows that repeated work is to end: the sender of this channel was dropped.
#[derive(Debug)]
pub struct StopSignal(pub Receiver<()>);

impl StopSignal {
    pub fn is_set(&self) -> bool {
        self.0.try_recv() == Err(TryRecvError::Disconnected)
    }
}

/// One turn of repeated work. It returns the pause before the next turn, or `None` to end.
pub type RepeatedWork = Box<dyn FnMut(&StopSignal) -> Option<Duration> + Send>;

/// Repeats `work` until `stop` is set. The first turn comes after `pause`.
///
/// # Errors
/// No thread can be started.
pub fn repeat(
    name: &str,
    mut pause: Duration,
    stop: StopSignal,
    mut work: RepeatedWork,
) -> io::Result<()> {
    if simulation::host().is_some() {
        #[allow(clippy::disallowed_methods, reason = "it ends with `stop`")]
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(pause).await;
                let next = (!stop.is_set()).then(|| work(&stop));
                let Some(next) = next.flatten() else { return };
                pause = next;
            }
        });
        return Ok(());
    }
    let turns = move || {
        while stop.0.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
            && let Some(next) = work(&stop)
        {
            pause = next;
        }
    };
    start(name, Box::new(turns))
}
