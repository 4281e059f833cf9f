//! Tells a caller when the registry has had its time, so that held content may stand in for its answer.
//!
//! Only the client can know that: a request may wait for a slot, a cache or a retry. It reports to the [`Watched`] future
//! within which the request runs. The request goes on.

use std::fmt;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

tokio::task_local! {
    static CURRENT: Overdue;
}

/// Whether a request within some future is overdue. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Overdue(CancellationToken);

impl Overdue {
    /// Runs `work`, whose requests report to this and to no outer watcher.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    /// Marks the running future as overdue, if a caller watches it.
    pub fn report() {
        let _ = CURRENT.try_with(|current| current.0.cancel());
    }

    pub fn is_reported(&self) -> bool {
        self.0.is_cancelled()
    }

    pub async fn reported(&self) {
        self.0.cancelled().await;
    }
}

/// Work that asks a registry.
pub struct Watched<'a, T> {
    work: BoxFuture<'a, T>,
    overdue: Overdue,
}

impl<'a, T> Watched<'a, T> {
    pub fn new(work: impl Future<Output = T> + Send + 'a) -> Self {
        Self {
            work: Box::pin(work),
            overdue: Overdue::default(),
        }
    }

    /// The result, or `None` as soon as a request is overdue. Only after `None` may the work be awaited again.
    pub async fn in_time(&mut self) -> Option<T> {
        tokio::select! {
            biased;
            result = self.overdue.scope(&mut self.work) => Some(result),
            () = self.overdue.reported() => None,
        }
    }

    /// The result, however late.
    pub async fn finish(&mut self) -> T {
        self.overdue.scope(&mut self.work).await
    }

    /// The result, or the substitute if the work is overdue and there is one.
    pub async fn or_substitute(mut self, substitute: impl Future<Output = Option<T>>) -> T {
        if let Some(result) = self.in_time().await {
            return result;
        }
        tokio::select! {
            biased;
            result = self.finish() => result,
            Some(substitute) = substitute => substitute,
        }
    }
}

impl<T> fmt::Debug for Watched<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watched").field(&self.overdue).finish()
    }
}
