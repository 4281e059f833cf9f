//! Writes the members to the database whenever they change.
//!
//! No request waits for these writes. If the database is locked, full or unavailable, they are
//! retried, the process's health shows it, and a restart would lose the changes since.

use std::time::Duration;

use darner_service::health::HealthPart;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::members::{StoredMembers, departures};
use super::{DatabaseError, ManagerDatabase};
use crate::members::Members;

#[cfg(test)]
mod tests;

/// Changes within this time are written together: a starting cluster causes a few writes, not
/// thousands.
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// Pause before a failed write is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often a database opened without a log (full disk) is checked for room.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// After this time without an answer, the process's health is reported as degraded.
const SLOW_WRITE: Duration = Duration::from_secs(5);

/// The task that writes members to the database.
#[derive(Debug)]
pub struct MembersWriter {
    database: ManagerDatabase,
    stored_members: StoredMembers,
    part: HealthPart,
    failing: bool,
    /// A statement has failed, here or in another task: test the database before trusting it.
    needs_probe: bool,
}

impl MembersWriter {
    /// Uses an open database and reports its health to `part`.
    pub fn new(database: ManagerDatabase, stored_members: StoredMembers, part: HealthPart) -> Self {
        part.ready();
        Self {
            database,
            stored_members,
            part,
            failing: false,
            needs_probe: false,
        }
    }

    /// Writes changes until `served` says that the listeners have ended, then once more; but not
    /// beyond the process's end.
    pub async fn run(
        mut self,
        members: Members,
        served: CancellationToken,
        shutdown: ProcessShutdown,
    ) {
        let cancelled = shutdown.cancellation();
        let finished = cancelled.run_until_cancelled(async {
            served.run_until_cancelled(self.follow(&members)).await;
            self.write(&members).await;
        });
        if finished.await.is_none() {
            tracing::warn!(
                "the process ended before the last changes were written to the database"
            );
        }
    }

    async fn follow(&mut self, members: &Members) {
        let write_interval = self.database.write_interval();
        let mut changes = members.changes();
        // Changes before this call have not been written either.
        changes.mark_changed();
        loop {
            let pause = match self.database.shortcoming().await {
                Some(_) => SPACE_CHECK_INTERVAL,
                None => write_interval,
            };
            tokio::select! {
                _ = changes.changed() => {}
                () = self.database.failure() => self.needs_probe = true,
                // No member changed, but keep-alives have.
                () = sleep(pause) => {}
            }
            while !self.write(members).await {
                sleep(RETRY_PAUSE).await;
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    /// Writes once; returns whether it succeeded.
    async fn write(&mut self, members: &Members) -> bool {
        match self.write_reporting_delay(members).await {
            Ok(()) => self.on_success().await,
            Err(error) => self.on_failure(&error),
        }
    }

    async fn write_reporting_delay(&mut self, members: &Members) -> Result<(), DatabaseError> {
        let (part, database) = (self.part.clone(), self.database.clone());
        let mut writing = std::pin::pin!(database.with_timeout(self.try_write(members)));
        match timeout(SLOW_WRITE, &mut writing).await {
            Ok(written) => written,
            Err(_) => {
                part.degraded("the database does not answer; the manager runs from memory");
                database.set_failing(true);
                writing.await
            }
        }
    }

    async fn try_write(&mut self, members: &Members) -> Result<(), DatabaseError> {
        if self.failing || self.database.shortcoming().await.is_some() {
            self.database.recover().await?;
        }
        if self.needs_probe {
            self.database.probe_write().await?;
        }
        let wanted = members.snapshot();
        // First, so that a node is in one of the two tables whenever the process ends.
        departures::sync(&self.database, members).await?;
        let remote = self.stored_members.write(&self.database, &wanted).await?;
        if let Some(remote) = remote {
            members.update_remote(remote);
        }
        Ok(())
    }

    async fn on_success(&mut self) -> bool {
        if self.failing {
            let name = self.database.name();
            tracing::info!(name, "database works again");
        }
        (self.failing, self.needs_probe) = (false, false);
        self.database.set_failing(false);
        match self.database.shortcoming().await {
            Some(shortcoming) => self.part.degraded(shortcoming),
            None => self.part.ready(),
        }
        true
    }

    fn on_failure(&mut self, error: &DatabaseError) -> bool {
        let error = with_causes(error);
        if !self.failing {
            tracing::error!(
                error,
                "the database cannot be used; the manager runs from memory"
            );
        }
        (self.failing, self.needs_probe) = (true, true);
        self.database.set_failing(true);
        self.part.degraded(error);
        false
    }
}
