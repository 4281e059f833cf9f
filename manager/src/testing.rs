//! What the tests of this crate, of the console and of the controller share.
#![allow(clippy::unwrap_used, reason = "only tests use this")]

pub mod api;
pub mod authority;
pub mod images;
pub mod pulls;

/// Stops tokio's clock until the result is dropped, so that no lockout runs out on a busy machine.
/// A paused clock jumps to the next timer whenever the runtime is idle, except while a blocking
/// task runs.
#[cfg(test)]
pub(crate) fn stop_clock() -> impl Drop {
    let (guard, dropped) = tokio::sync::oneshot::channel::<()>();
    tokio::time::pause();
    tokio::task::spawn_blocking(|| dropped.blocking_recv());
    guard
}
