//! Jobs in the database: one row each, with the job as a JSON document.

use darner_api::jobs::{Job, JobPhase, JobSummary};
use darner_api::plan::audit_detail;
use darner_proto::invalid::Invalid;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::JobFilter;
use crate::database::audit;
use crate::database::conditions::SqlConditions;
use crate::database::{DatabaseError, ManagerDatabase, WriteTransaction};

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
/// The request has created a job already ([`DatabaseError::is_duplicate`]), or the database cannot be used.
pub(super) async fn create(
    database: &ManagerDatabase,
    job: &Job,
    request: Option<&str>,
    audited: JobAuditEntry<'_>,
) -> Result<(), DatabaseError> {
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let work = async {
        let sql = "DELETE FROM job WHERE ended = 1
            AND id NOT IN (SELECT id FROM job ORDER BY id DESC LIMIT $1)";
        sqlx::query(sql)
            .bind(MAX_ENDED_JOBS)
            .execute(&mut *tx)
            .await?;
        let summary = job.summary();
        let sql = "INSERT INTO job (id, ended, version, phase, made_by, summary, document, request)
            VALUES ($1, $2, 1, $3, $4, $5, $6, $7)";
        sqlx::query(sql)
            .bind(job.id.clone())
            .bind(i64::from(job.is_ended()))
            .bind(summary.phase.as_str())
            .bind(summary.by.clone())
            .bind(json(&summary)?)
            .bind(json(job)?)
            .bind(request.map(str::to_owned))
            .execute(&mut *tx)
            .await?;
        let named = [summary.images, summary.files].concat();
        let unpacked = audit_detail(job.unpack, &job.pod);
        let detail = format!("{} to {}{unpacked}", named.join(" "), job.to);
        let JobAuditEntry { actor, action } = audited;
        audit::add(&mut tx, actor, action, &job.id, &detail).await
    };
    work.await.map_err(failed)?;
    tx.commit(database).await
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
    let written = merge_into(&mut tx, id, known, change).await;
    let written = written.map_err(|error| database.failed(error))?;
    if written.is_some() {
        tx.commit(database).await?;
    }
    Ok(written)
}

async fn merge_into(
    tx: &mut WriteTransaction,
    id: &str,
    known: Option<&Job>,
    change: Option<AuditedChange<'_>>,
) -> Result<Option<Job>, sqlx::Error> {
    // The update comes before the read, so that concurrent writers wait until this transaction
    // ends.
    let sql = "UPDATE job SET version = version + 1 WHERE id = $1 RETURNING document";
    let found = sqlx::query(sql)
        .bind(id.to_owned())
        .fetch_optional(&mut **tx)
        .await?;
    let Some(row) = found else {
        return Ok(None);
    };
    let mut job = document(&row)?;
    if let Some(known) = known {
        job.merge(known);
    }
    if let Some((_, change)) = change {
        change(&mut job);
    }
    let summary = job.summary();
    let sql = "UPDATE job SET ended = $1, phase = $2, summary = $3, document = $4 WHERE id = $5";
    sqlx::query(sql)
        .bind(i64::from(job.is_ended()))
        .bind(summary.phase.as_str())
        .bind(json(&summary)?)
        .bind(json(&job)?)
        .bind(id.to_owned())
        .execute(&mut **tx)
        .await?;
    if let Some((JobAuditEntry { actor, action }, _)) = change {
        audit::add(tx, actor, action, id, "").await?;
    }
    Ok(Some(job))
}

pub(super) async fn running(database: &ManagerDatabase) -> Result<Vec<Job>, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let rows = sqlx::query("SELECT document FROM job WHERE ended = 0 ORDER BY id")
        .fetch_all(&mut *connection)
        .await
        .map_err(failed)?;
    let jobs = rows.iter().map(document);
    jobs.collect::<Result<_, _>>().map_err(failed)
}

pub(super) async fn get(
    database: &ManagerDatabase,
    id: &str,
) -> Result<Option<Job>, DatabaseError> {
    let mut connection = database.read().await?;
    let found = row(&mut connection, id).await;
    let found = found.and_then(|row| row.as_ref().map(document).transpose());
    found.map_err(|error| database.failed(error))
}

/// The job that was created with this idempotency key.
pub(super) async fn by_request(
    database: &ManagerDatabase,
    request: &str,
) -> Result<Option<Job>, DatabaseError> {
    let mut connection = database.read().await?;
    let found = sqlx::query("SELECT document FROM job WHERE request = $1")
        .bind(request.to_owned())
        .fetch_optional(&mut *connection)
        .await;
    let found = found.and_then(|row| row.as_ref().map(document).transpose());
    found.map_err(|error| database.failed(error))
}

/// The summaries of the selected jobs, latest first, starting behind `before`.
pub(super) async fn list(
    database: &ManagerDatabase,
    filter: JobFilter<'_>,
    before: Option<&str>,
    limit: i64,
) -> Result<Vec<JobSummary>, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let rows = SqlConditions::default()
        .and("id <", before)
        .and("phase =", filter.phase.map(JobPhase::as_str))
        .and_by("made_by", filter.by)
        .rows(
            &mut connection,
            "SELECT summary FROM job",
            "ORDER BY id DESC",
            limit,
        )
        .await
        .map_err(failed)?;
    let summaries = rows.iter().map(|row| parse(row, "summary"));
    summaries.collect::<Result<_, _>>().map_err(failed)
}

async fn row(connection: &mut AnyConnection, id: &str) -> Result<Option<AnyRow>, sqlx::Error> {
    sqlx::query("SELECT document FROM job WHERE id = $1")
        .bind(id.to_owned())
        .fetch_optional(connection)
        .await
}

fn document(row: &AnyRow) -> Result<Job, sqlx::Error> {
    parse(row, "document")
}

fn parse<T: serde::de::DeserializeOwned>(row: &AnyRow, column: &str) -> Result<T, sqlx::Error> {
    let text: String = row.try_get(column)?;
    serde_json::from_str(&text).map_err(not_a_job)
}

fn json(value: &impl serde::Serialize) -> Result<String, sqlx::Error> {
    serde_json::to_string(value).map_err(not_a_job)
}

fn not_a_job(error: serde_json::Error) -> sqlx::Error {
    sqlx::Error::Decode(Box::new(Invalid::new("job", error.to_string())))
}
