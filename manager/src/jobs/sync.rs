//! Keeps the job board and the database in step: reads other managers' changes and writes our own.

use std::collections::BTreeSet;
use std::time::Duration;

use darner_api::members::NodePresence;
use darner_proto_reports::preheat::OrderReport;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;

use super::board::BoardEvent;
use super::{Jobs, TargetNodes, rows};
use crate::database::DatabaseError;
use crate::database::poll::poll_every;
use crate::sort;

/// Interval between two rounds.
const TICK: Duration = Duration::from_secs(1);

impl Jobs {
    /// Keeps board and database in step until the process drains, with a last round at the end.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let error_message = "jobs cannot be stored; nodes continue with their orders and report the results until they are stored";
        let database = &self.shared.database;
        poll_every(database, TICK, &shutdown, error_message, || self.step()).await;
        if let Err(error) = database.with_timeout(self.step()).await {
            let error = with_causes(&error);
            tracing::error!(error, "{error_message}");
        }
    }

    /// Reads jobs that a node reports on and this manager does not know yet: the node has just come
    /// from a manager that died. Without this its orders would be dropped and started again a
    /// moment later.
    pub(super) async fn load_reported_jobs(&self, reports: &[OrderReport]) {
        for id in sort::distinct(reports.iter().map(|report| &report.id.job)) {
            if self.shared.board.lock().get(id).is_some() {
                continue;
            }
            match rows::get(&self.shared.database, id).await {
                Ok(Some(job)) => drop(self.apply(BoardEvent::Take(job))),
                Ok(None) => {}
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(
                        job = id,
                        error,
                        "a job that a node reports on cannot be read from the database"
                    );
                }
            }
        }
    }

    /// One round: reads other managers' changes, updates the list of present nodes, and writes our
    /// own changes.
    pub(super) async fn step(&self) -> Result<(), DatabaseError> {
        let database = &self.shared.database;
        let synced_ms = now_ms();
        if !self.shared.board.lock().has_synced() || database.is_shared() {
            let mut jobs = rows::running(database).await?;
            let found: BTreeSet<_> = jobs.iter().map(|job| job.id.clone()).collect();
            let known = self.shared.board.lock().ids();
            for id in known.iter().filter(|id| !found.contains(*id)) {
                match rows::get(database, id).await? {
                    Some(job) => jobs.push(job),
                    None => self.drop_lost(id),
                }
            }
            for job in jobs {
                let (id, ended) = (job.id.clone(), job.is_ended());
                self.apply(BoardEvent::Take(job));
                if ended {
                    self.shared.board.lock().forget_ended(&id);
                }
            }
        }
        // Skipped without jobs: the list has all nodes of the cluster.
        let jobs = self.shared.board.lock().count();
        let present = (jobs > 0).then(|| self.nodes(&TargetNodes::Nodes));
        let present = present
            .into_iter()
            .flatten()
            .filter(|(_, (_, presence))| *presence == NodePresence::Up);
        let present = present.map(|(id, _)| id).collect();
        let left = self
            .shared
            .members
            .with_state(|it| it.left_nodes().map(ToString::to_string).collect());
        self.apply(BoardEvent::Left(left));
        self.apply(BoardEvent::Tick { present, synced_ms });
        self.write().await
    }

    async fn write(&self) -> Result<(), DatabaseError> {
        let unwritten = {
            // `unwritten` still has the jobs of a round that was cancelled.
            let mut unwritten = self.shared.unwritten.lock();
            unwritten.append(&mut self.shared.changed.lock());
            unwritten.clone()
        };
        let mut ended = Ok(());
        for id in unwritten {
            let stored = self.store(&id).await;
            if stored.is_ok() {
                self.shared.unwritten.lock().remove(&id);
            }
            ended = ended.and(stored);
        }
        ended
    }

    /// Merges the board's copy of a job into the database.
    async fn store(&self, id: &str) -> Result<(), DatabaseError> {
        let known = self.shared.board.lock().get(id).cloned();
        let Some(known) = known else {
            return Ok(());
        };
        let written = rows::write(&self.shared.database, id, Some(&known), None).await?;
        let Some(job) = written else {
            self.drop_lost(id);
            return Ok(());
        };
        let ended = job.is_ended();
        self.apply(BoardEvent::Take(job));
        if ended {
            self.shared.board.lock().forget_ended(id);
        }
        Ok(())
    }

    /// Drops a job that is missing from the database: an older copy of the database has replaced
    /// the one with this job.
    fn drop_lost(&self, id: &str) {
        tracing::warn!(
            job = id,
            "a job is missing from the database and is dropped"
        );
        self.shared.board.lock().forget(id);
    }

    /// Stores the end of a job before it is shown, so that every manager's lists agree with it. If
    /// the write fails the end is shown nevertheless, and [`Jobs::run`] retries.
    pub(super) async fn store_end(&self, id: &str) {
        if let Err(error) = self.store(id).await {
            let error = with_causes(&error);
            tracing::debug!(job = id, error, "the end of a job cannot be written yet");
        }
    }
}
