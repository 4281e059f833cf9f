//! Polls the database for changes by other managers and for work that is due.

use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use tokio::time::{MissedTickBehavior, interval};

use super::{DatabaseError, ManagerDatabase};

/// Calls `poll` every `period` until the process drains. `error_message` is logged when it starts
/// to fail, not on every failure.
pub(crate) async fn poll_every<Polled, Failed>(
    database: &ManagerDatabase,
    period: Duration,
    shutdown: &ProcessShutdown,
    error_message: &str,
    poll: impl Fn() -> Polled,
) where
    Polled: Future<Output = Result<(), Failed>>,
    Failed: std::error::Error + From<DatabaseError> + 'static,
{
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut failing = false;
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = shutdown.draining() => return,
        }
        let result = database.with_timeout(poll()).await;
        if let (Err(error), false) = (&result, failing) {
            let error = with_causes(error);
            tracing::error!(error, "{error_message}");
        }
        failing = result.is_err();
    }
}
