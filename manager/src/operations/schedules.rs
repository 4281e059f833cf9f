//! Schedules, which create jobs at certain times.

use darner_api::name::Name;
use darner_api::page::List;
use darner_api::plan::JobPlan;
use darner_api::triggers::{NewSchedule, Schedule};
use serde::Deserialize;

use super::Api;
use super::named::{ResourceChange, name_in_path};
use super::page::Page;
use super::problem::Problem;
use super::roles::{Operator, Viewer};
use crate::jobs::JobRequest;
use crate::jobs::schedules::ScheduleSettings;

/// The new settings of a schedule.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ChangedSchedule {
    /// When it fires: minute, hour, day of the month, month and day of the week, in UTC.
    #[cfg_attr(test, schema(max_length = 256))]
    pub cron: String,
    /// The job that it creates.
    pub job: JobPlan,
}

/// Schedules
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/schedules", tag = "jobs", params(Page),
    responses((status = 200, body = List<Schedule>))))]
pub async fn list(api: &Api, caller: Viewer, page: Page) -> Result<List<Schedule>, Problem> {
    let found = api
        .schedules
        .list(page.after(), page.rows_to_read()?)
        .await?;
    let list = List::of(api.shown_to(&caller, found), page.limit()?, |schedule| {
        schedule.name.clone()
    });
    Ok(list)
}

/// Create a schedule. If no manager runs at the due time, the job is created once afterwards
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/schedules", tag = "jobs", request_body = NewSchedule,
    responses((status = 201, body = Schedule))))]
pub async fn create(api: &Api, caller: Operator, new: NewSchedule) -> Result<Schedule, Problem> {
    let settings = parse_settings(api, &new.cron, new.job)?;
    let change = ResourceChange::new(&caller, new.name)?;
    let outcome = api.schedules.create(change.for_database(), &settings);
    change.check("schedule", outcome.await?)?;
    get_or_404(api, &change.name).await
}

/// A schedule and its last result
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/schedules/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The schedule's name")),
    responses((status = 200, body = Schedule))))]
pub async fn show(api: &Api, caller: Viewer, name: String) -> Result<Schedule, Problem> {
    let found = get_or_404(api, &name_in_path(&name)?).await?;
    Ok(api.shown_to(&caller, found))
}

/// Change a schedule
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/schedules/{name}", tag = "jobs", request_body = ChangedSchedule,
    params(("name" = String, Path, description = "The schedule's name"),
        ("If-Match" = String, Header, description = "The schedule's ETag, or * for any")),
    responses((status = 200, body = Schedule))))]
pub async fn replace(
    api: &Api,
    _: Operator,
    change: ResourceChange,
    wanted: ChangedSchedule,
) -> Result<Schedule, Problem> {
    let settings = parse_settings(api, &wanted.cron, wanted.job)?;
    let outcome = api.schedules.change(change.for_database(), &settings);
    change.check("schedule", outcome.await?)?;
    get_or_404(api, &change.name).await
}

/// Remove a schedule; its jobs stay
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/schedules/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The schedule's name"),
        ("If-Match" = Option<String>, Header, description = "The schedule's ETag")),
    responses((status = 204))))]
pub async fn remove(api: &Api, _: Operator, change: ResourceChange) -> Result<(), Problem> {
    let outcome = api.schedules.remove(change.for_database()).await?;
    change.check("schedule", outcome)
}

async fn get_or_404(api: &Api, name: &Name) -> Result<Schedule, Problem> {
    let found = api.schedules.get(name).await?;
    found.ok_or_else(|| Problem::no_such("schedule", name.as_str()))
}

fn parse_settings(api: &Api, cron: &str, plan: JobPlan) -> Result<ScheduleSettings, Problem> {
    let size = api.jobs.check_size(&JobRequest::of(&plan)?);
    size.map_err(|error| {
        Problem::bad_request(format!(
            "{error} that a job may have; divide them among several schedules"
        ))
    })?;
    let cron = cron.parse()?;
    Ok(ScheduleSettings { cron, plan })
}
