//! Jobs in the database: one row each, with the job as a JSON document.

use darner_api::jobs::{Job, JobPhase, JobSummary};
use darner_api::plan::audit_detail;
use sqlx::any::AnyRow;

use super::JobFilter;
use crate::database::audit;
use crate::database::conditions::SqlConditions;
use crate::database::statement::{JsonText, json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase};

/// How many ended jobs are kept.
const MAX_ENDED_JOBS: i64 = 1000;

/// The line in the audit log for a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct JobAuditEntry<'a> {
    pub(super) actor: &'a str,
    pub(super) action: &'a str,
}

/// A change to a job with its line in the audit log.
type AuditedChange<'a> = (JobAuditEntry<'a>, fn(&mut Job));

/// Adds a job. `request` is the hashed idempotency key of its request.
///
/// # Errors
/// The request has created a job already ([`DatabaseError::is_duplicate`]), or the database cannot
/// be used.
pub(super) async fn create(
    database: &ManagerDatabase,
    job: &Job,
    request: Option<&str>,
    audited: JobAuditEntry<'_>,
) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM job WHERE ended = 1
        AND id NOT IN (SELECT id FROM job ORDER BY id DESC LIMIT $1)";
    tx.run(statement!(sql, MAX_ENDED_JOBS)).await?;
    let summary = job.summary();
    let sql = "INSERT INTO job (id, ended, version, phase, made_by, summary, document, request)
        VALUES ($1, $2, 1, $3, $4, $5, $6, $7)";
    let insert = statement!(
        sql,
        &*job.id,
        i64::from(job.is_ended()),
        summary.phase.as_str(),
        &*summary.by,
        JsonText(&summary),
        JsonText(job),
        request.map(str::to_owned)
    );
    tx.run(insert).await?;
    let named = [summary.images, summary.files].concat();
    let unpacked = audit_detail(job.unpack, &job.pod);
    let detail = format!("{} to {}{unpacked}", named.join(" "), job.to);
    audit::add(&mut tx, audited.actor, audited.action, &job.id, &detail).await?;
    tx.commit().await
}

/// Merges `known` into the stored job, applies `change` and writes the result. Returns the written
/// job; `None` if there is none of that id.
pub(super) async fn write(
    database: &ManagerDatabase,
    id: &str,
    known: Option<&Job>,
    change: Option<AuditedChange<'_>>,
) -> Result<Option<Job>, DatabaseError> {
    let mut tx = database.begin().await?;
    // The update comes before the read, so that concurrent writers wait until this transaction
    // ends.
    let sql = "UPDATE job SET version = version + 1 WHERE id = $1 RETURNING document";
    let Some(mut job) = tx.row(statement!(sql, id), document).await? else {
        return Ok(None);
    };
    if let Some(known) = known {
        job.merge(known);
    }
    if let Some((_, change)) = change {
        change(&mut job);
    }
    let summary = job.summary();
    let sql = "UPDATE job SET ended = $1, phase = $2, summary = $3, document = $4 WHERE id = $5";
    let (ended, phase) = (i64::from(job.is_ended()), summary.phase.as_str());
    let update = statement!(sql, ended, phase, JsonText(&summary), JsonText(&job), id);
    tx.run(update).await?;
    if let Some((JobAuditEntry { actor, action }, _)) = change {
        audit::add(&mut tx, actor, action, id, "").await?;
    }
    tx.commit().await?;
    Ok(Some(job))
}

pub(super) async fn running(database: &ManagerDatabase) -> Result<Vec<Job>, DatabaseError> {
    let sql = "SELECT document FROM job WHERE ended = 0 ORDER BY id";
    database.rows(statement!(sql), document).await
}

pub(super) async fn get(
    database: &ManagerDatabase,
    id: &str,
) -> Result<Option<Job>, DatabaseError> {
    let sql = "SELECT document FROM job WHERE id = $1";
    database.row(statement!(sql, id), document).await
}

/// The job that was created with this idempotency key.
pub(super) async fn by_request(
    database: &ManagerDatabase,
    request: &str,
) -> Result<Option<Job>, DatabaseError> {
    let sql = "SELECT document FROM job WHERE request = $1";
    database.row(statement!(sql, request), document).await
}

/// The summaries of the selected jobs, latest first, starting behind `before`.
pub(super) async fn list(
    database: &ManagerDatabase,
    filter: JobFilter<'_>,
    before: Option<&str>,
    limit: i64,
) -> Result<Vec<JobSummary>, DatabaseError> {
    let selected = SqlConditions::default()
        .and("id <", before)
        .and("phase =", filter.phase.map(JobPhase::as_str))
        .and_by("made_by", filter.by)
        .select("SELECT summary FROM job", "ORDER BY id DESC", limit);
    let summary = |row: &AnyRow| json_column(row, "summary", "job");
    database.rows(selected, summary).await
}

fn document(row: &AnyRow) -> Result<Job, sqlx::Error> {
    json_column(row, "document", "job")
}
