//! Runs work that needs megabytes for a moment, and is repeated often.
//!
//! The allocator keeps freed memory for each thread. In the pool for blocking work each repetition meets another thread, so a
//! busy node would hold that memory dozens of times. A thread that ends gives it back.

use tokio::sync::oneshot;

/// `None` if no thread can be started, or `work` panics.
pub async fn on_own_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, outcome) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned());
    let started = thread.spawn(move || done.send(work()).is_ok());
    started
        .inspect_err(|error| tracing::warn!(name, %error, "cannot start a thread"))
        .ok()?;
    outcome.await.ok()
}
