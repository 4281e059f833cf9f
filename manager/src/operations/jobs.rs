//! Jobs: load images and files onto nodes ahead of time.

use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use darner_api::jobs::{JobPhase, JobQuery, JobSummary, ShownJob};
use darner_api::page::List;
use darner_api::plan::JobPlan;

use super::Api;
use super::live::LiveState;
use super::page::{Page, text};
use super::problem::Problem;
use super::roles::{Operator, Viewer};
use crate::jobs::{CreatedJob, IdempotencyKey, JobError, JobFilter, JobRequest, Requester};
use crate::users::credentials::ApiCaller;

const MAX_KEY: usize = 255;

/// Jobs, latest first
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/jobs", tag = "jobs", params(JobQuery),
    responses((status = 200, body = List<JobSummary>))))]
pub async fn list(api: &Api, caller: Viewer, query: JobQuery) -> Result<List<JobSummary>, Problem> {
    let filter = JobFilter {
        phase: query.phase,
        by: text("by", query.by.as_ref())?,
    };
    let page = Page {
        limit: query.limit,
        after: query.after.clone(),
    };
    let (after, wanted) = (page.after.as_deref(), page.rows_to_read()?);
    let found = api.jobs.list(filter, after, wanted).await?;
    let list = List::of(api.shown_to(&caller, found), page.limit()?, |job| {
        job.id.clone()
    });
    Ok(list)
}

/// Create a job that loads images and files onto nodes
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/jobs", tag = "jobs", request_body = JobPlan,
    params(("Idempotency-Key" = Option<String>, Header,
        description = "the client's name for this request: a retry with the same name returns the same job")),
    responses((status = 201, body = ShownJob),
        (status = 200, body = ShownJob, description = "the job that the same request has created before"))))]
pub async fn create(
    api: &Api,
    caller: Operator,
    key: Option<HeaderValue>,
    new: JobPlan,
) -> Result<CreatedJob, Problem> {
    let wanted = JobRequest::of_single_job(&new);
    let wanted = wanted?;
    let request = request_key(key, &caller)?;
    let by = Requester {
        actor: &caller.actor(),
        request: request.as_ref(),
        interactive: true,
    };
    Ok(api.jobs.create(wanted, by).await?)
}

/// The request's idempotency key, if it has one.
fn request_key(
    given: Option<HeaderValue>,
    caller: &ApiCaller,
) -> Result<Option<IdempotencyKey>, Problem> {
    let Some(given) = given else {
        return Ok(None);
    };
    let key = given.to_str().ok();
    let key = key.filter(|key| (1..=MAX_KEY).contains(&key.len()));
    let key = key.ok_or_else(|| {
        let why = format!("Idempotency-Key: is not 1 to {MAX_KEY} visible letters");
        Problem::bad_request(why)
    })?;
    Ok(Some(IdempotencyKey::new(&caller.account, key)))
}

/// A job with its progress on every node
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/jobs/{id}", tag = "jobs",
    params(("id" = String, Path, description = "The job's id")),
    responses((status = 200, body = ShownJob))))]
pub async fn show(api: &Api, caller: Viewer, id: String) -> Result<ShownJob, Problem> {
    let job = api.jobs.get(&id).await?;
    let job = job.ok_or_else(|| Problem::no_such("job", &id))?;
    Ok(api.shown_to(&caller, job).into())
}

/// The summary of a job, sent again whenever it changes, until the job has ended
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/jobs/{id}/events", tag = "jobs",
    params(("id" = String, Path, description = "The job's id")),
    responses((status = 200, content_type = "text/event-stream", body = String,
            description = "events `job`, each with a Summary, and `end` when it has ended; reconnect if it breaks off"))))]
pub(crate) async fn events(api: &Api, caller: Viewer, id: String) -> Result<Response, Problem> {
    let streams = &api.streams;
    let api = api.clone();
    let follow = move || {
        let (api, caller, id) = (api.clone(), caller.clone(), id.clone());
        async move {
            let job = api.jobs.get(&id).await?;
            let summary = job.ok_or_else(|| Problem::no_such("job", &id))?.summary();
            let summary = api.shown_to(&caller, summary);
            let mut now = LiveState::json("job", &summary);
            now.ended = summary.phase != JobPhase::Running;
            Ok(now)
        }
    };
    streams.follow(follow).await
}

/// Cancel a job; nodes keep what they have loaded
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/jobs/{id}/cancel", tag = "jobs",
    params(("id" = String, Path, description = "The job's id")),
    responses((status = 200, body = ShownJob))))]
pub async fn cancel(api: &Api, caller: Operator, id: String) -> Result<ShownJob, Problem> {
    let job = api.jobs.cancel(&id, &caller.actor()).await?;
    Ok(job.into())
}

/// Retry the failed and cancelled items of a job
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/jobs/{id}/retry", tag = "jobs",
    params(("id" = String, Path, description = "The job's id")),
    responses((status = 200, body = ShownJob))))]
pub async fn retry(api: &Api, caller: Operator, id: String) -> Result<ShownJob, Problem> {
    let job = api.jobs.retry(&id, &caller.actor()).await?;
    Ok(job.into())
}

impl From<JobError> for Problem {
    fn from(error: JobError) -> Self {
        match error {
            JobError::Database(error) => error.into(),
            JobError::NotFound => Self::new(StatusCode::NOT_FOUND, error.to_string()),
            JobError::OtherRequest => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, error.to_string())
            }
            JobError::Limit(_) => Self::bad_request(error.to_string()),
            JobError::TooMany { .. }
            | JobError::NoTargets
            | JobError::Unlabelled(_)
            | JobError::UnknownNode(_)
            | JobError::Busy => Self::conflict(error.to_string()),
        }
    }
}
