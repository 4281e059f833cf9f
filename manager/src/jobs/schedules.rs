//! Schedules: create jobs at certain times.
//!
//! Each schedule is a row in the database. A manager that finds one due creates its job with an
//! idempotency key made of the schedule and the due time, then sets the next due time, unless
//! another manager has. So only one of several managers creates the job, and a crash in between
//! does not create it twice. If no manager ran at the due time, the schedule fires once afterwards.
//! It does not fire while its last job is running.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use darner_api::jobs::JobPhase;
use darner_api::name::Name;
use darner_api::plan::JobPlan;
use darner_api::triggers::Schedule;
use darner_service::shutdown::ProcessShutdown;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use super::cron::Cron;
use super::{IdempotencyKey, JobError, JobRequest, Jobs, Requester};
use crate::database::named::{ChangeOutcome, NamedChange, NamedTable};
use crate::database::poll::poll_every;
use crate::database::statement::{JsonText, Statement, json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase};
use crate::time::now;

/// Interval between checks for due schedules.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MINUTE_MS: i64 = 60_000;
/// A schedule that was being written when a minute began is in the database this much later.
const COMMIT_MS: i64 = 2000;
const TABLE: NamedTable = NamedTable {
    name: "schedule",
    // More than people can keep track of.
    max_rows: 1000,
};
/// Maximum number of jobs created in one check.
const MAX_JOBS_PER_CHECK: i64 = 64;

/// The schedules. Clones share them.
#[derive(Debug, Clone)]
pub struct Schedules {
    database: ManagerDatabase,
    jobs: Jobs,
}

#[derive(Debug, Clone)]
pub struct ScheduleSettings {
    /// When it fires.
    pub cron: Cron,
    /// The job that it creates.
    pub plan: JobPlan,
}

impl Schedules {
    /// The schedules in `database`, which create their jobs with `jobs`.
    pub fn new(database: ManagerDatabase, jobs: Jobs) -> Self {
        Self { database, jobs }
    }

    /// Lists at most `limit` schedules by name, starting behind `after`, without secrets.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn list(&self, after: &str, limit: i64) -> Result<Vec<Schedule>, DatabaseError> {
        let found = TABLE.list(&self.database, after, limit, schedule).await?;
        let mut shown = Vec::new();
        for schedule in found {
            shown.push(self.shown(schedule).await?);
        }
        Ok(shown)
    }

    /// Reads a schedule, without secrets.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn get(&self, name: &Name) -> Result<Option<Schedule>, DatabaseError> {
        match TABLE.get(&self.database, name, schedule).await? {
            Some(found) => self.shown(found).await.map(Some),
            None => Ok(None),
        }
    }

    /// Creates a schedule.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn create(
        &self,
        change: NamedChange<'_>,
        settings: &ScheduleSettings,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql = "INSERT INTO schedule (name, cron, plan, next, trouble, made_by, version)
            VALUES ($1, $2, $3, $4, $5, $6, 1)";
        let insert = self.storing(sql, change.name, settings).bind(change.actor);
        let detail = settings.to_string();
        TABLE
            .create(&self.database, change, (&detail).into(), insert)
            .await
    }

    /// Changes a schedule.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn change(
        &self,
        change: NamedChange<'_>,
        settings: &ScheduleSettings,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql =
            "UPDATE schedule SET cron = $2, plan = $3, next = $4, trouble = $5 WHERE name = $1";
        let update = self.storing(sql, change.name, settings);
        let detail = settings.to_string();
        TABLE
            .change(&self.database, change, (&detail).into(), update)
            .await
    }

    /// `sql` with the values of `name`, `cron`, `plan`, `next` and `trouble`.
    fn storing(&self, sql: &'static str, name: &Name, settings: &ScheduleSettings) -> Statement {
        let (cron, plan) = (settings.cron.to_string(), JsonText(&settings.plan));
        let trouble = self.jobs.unlabelled(&settings.plan.to);
        statement!(sql, name.as_str(), cron, plan, settings.next(), trouble)
    }

    /// Removes a schedule and keeps its jobs.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn remove(&self, change: NamedChange<'_>) -> Result<ChangeOutcome, DatabaseError> {
        TABLE.remove(&self.database, change).await
    }

    /// Creates the jobs of due schedules until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let trouble = "schedules cannot be read; those that are due fire later";
        let finished_minute = AtomicI64::new(0);
        let poll = || self.check(now(), &finished_minute);
        poll_every(&self.database, POLL_INTERVAL, &shutdown, trouble, poll).await;
    }

    /// Schedules become due only when a minute begins. So once none is due, the database is not
    /// read for the rest of that minute.
    pub(super) async fn check(
        &self,
        now: i64,
        finished_minute: &AtomicI64,
    ) -> Result<(), DatabaseError> {
        let minute = now / MINUTE_MS;
        if finished_minute.load(Ordering::Relaxed) != minute
            && self.fire(now).await? == 0
            && now % MINUTE_MS >= COMMIT_MS
        {
            finished_minute.store(minute, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Creates the jobs of schedules that are due at `now`; returns how many were due.
    pub(super) async fn fire(&self, now: i64) -> Result<usize, DatabaseError> {
        let sql = "SELECT * FROM schedule WHERE next <= $1 ORDER BY next LIMIT $2";
        let due = statement!(sql, now, MAX_JOBS_PER_CHECK);
        let due = self.database.rows(due, schedule).await?;
        for schedule in &due {
            match self.begin(schedule).await? {
                ScheduleOutcome::Later => {}
                ScheduleOutcome::CreatedJob(job) => {
                    self.record_run(now, schedule, Ok(&job)).await?
                }
                ScheduleOutcome::Refused(why) => self.record_run(now, schedule, Err(&why)).await?,
            }
        }
        Ok(due.len())
    }

    async fn begin(&self, schedule: &Schedule) -> Result<ScheduleOutcome, DatabaseError> {
        if let Some(last) = &schedule.last_job
            && let Some(last) = self.jobs.get(last).await?
            && !last.is_ended()
        {
            let why = format!("the previous job {} has not ended", last.id);
            return Ok(ScheduleOutcome::Refused(why));
        }
        let wanted = match JobRequest::of(&schedule.job) {
            Ok(wanted) => wanted,
            Err(invalid) => return Ok(ScheduleOutcome::Refused(invalid.to_string())),
        };
        let by = Requester {
            actor: &format!("schedule/{}", schedule.name),
            request: Some(&IdempotencyKey::of(
                "schedule",
                &schedule.name,
                schedule.next_ms,
            )),
            interactive: false,
        };
        match self.jobs.create(wanted, by).await {
            Ok(created) => Ok(ScheduleOutcome::CreatedJob(created.job().id)),
            Err(JobError::Database(error)) => Err(error),
            // Another manager is creating it.
            Err(JobError::Busy) => Ok(ScheduleOutcome::Later),
            Err(error) => Ok(ScheduleOutcome::Refused(error.to_string())),
        }
    }

    /// Stores the result and the next due time, unless another manager has.
    async fn record_run(
        &self,
        now: i64,
        schedule: &Schedule,
        result: Result<&str, &str>,
    ) -> Result<(), DatabaseError> {
        let cron: Result<Cron, _> = schedule.cron.parse();
        let next = cron
            .as_ref()
            .ok()
            .and_then(|cron| cron.after(now.max(schedule.next_ms)));
        let (name, due) = (&schedule.name, schedule.next_ms);
        match result {
            Ok(job) => tracing::info!(name, job, "a schedule fired"),
            Err(why) => tracing::warn!(name, why, "a schedule created no job"),
        }
        let trouble = match (cron, result) {
            // An earlier release may have stored an expression that this one refuses.
            (Err(invalid), _) => Some(invalid.to_string()),
            (_, Ok(_)) => self.jobs.unlabelled(&schedule.job.to),
            (_, Err(why)) => Some(why.to_owned()),
        };
        let sql = "UPDATE schedule SET next = $1, last = $2, last_job = COALESCE($3, last_job),
            trouble = $4 WHERE name = $5 AND next = $2";
        let mut tx = self.database.begin().await?;
        // A schedule without a next time stays, but does not fire again.
        let (next, job) = (next.unwrap_or(i64::MAX), result.ok().map(str::to_owned));
        tx.run(statement!(sql, next, due, job, trouble, name.as_str()))
            .await?;
        tx.commit().await
    }

    /// Hides secrets, and adds why the last job has failed.
    async fn shown(&self, mut schedule: Schedule) -> Result<Schedule, DatabaseError> {
        if let (None, Some(id)) = (&schedule.trouble, &schedule.last_job)
            && let Some(job) = self.jobs.get(id).await?
            && job.phase() == JobPhase::Failed
        {
            let why = job.without_secrets().summary().why.unwrap_or_default();
            schedule.trouble = Some(format!("the last job has failed: {why}"));
        }
        Ok(schedule.without_secrets())
    }
}

/// The result of a due schedule.
enum ScheduleOutcome {
    CreatedJob(String),
    Refused(String),
    /// Retry with the next check.
    Later,
}

impl ScheduleSettings {
    fn next(&self) -> i64 {
        self.cron.after(now()).unwrap_or(i64::MAX)
    }
}

impl std::fmt::Display for ScheduleSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.cron, self.plan)
    }
}

fn schedule(row: &AnyRow) -> Result<Schedule, sqlx::Error> {
    Ok(Schedule {
        name: row.try_get("name")?,
        cron: row.try_get("cron")?,
        job: json_column(row, "plan", "schedule")?,
        by: row.try_get("made_by")?,
        next_ms: row.try_get("next")?,
        last_ms: row.try_get("last")?,
        last_job: row.try_get("last_job")?,
        trouble: row.try_get("trouble")?,
        version: row.try_get("version")?,
    })
}
