//! The audit log.

use darner_api::page::List;
use darner_api::pulls::query::parse_time;
use darner_service::clock::now_ms;
use serde::Deserialize;

use super::Api;
use super::page::{Page, text};
use super::problem::Problem;
use super::roles::Admin;
use crate::database::audit::{self, AuditFilter, AuditLine};

/// Filters and paging of the audit log.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct AuditQuery {
    /// Maximum number of items.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only changes by this account, itself or with a token, or by another actor as it is written
    /// in the log.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub actor: Option<String>,
    /// Only this action, such as `user.create`.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub action: Option<String>,
    /// Only changes to this object.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub object: Option<String>,
    /// Only from this time on: an age such as `2h`, a date or time in RFC 3339 (UTC if there is no offset), or Unix time in ms.
    pub since: Option<String>,
    /// Only before this time, in the same format.
    pub until: Option<String>,
}

/// The audit log, newest first
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/audit", tag = "people", params(AuditQuery),
    responses((status = 200, body = List<AuditLine>))))]
pub async fn list(api: &Api, _: Admin, query: AuditQuery) -> Result<List<AuditLine>, Problem> {
    let (page, filter) = query.parsed()?;
    let before = page.after.as_deref().map(str::parse::<i64>).transpose();
    let bad = |_| Problem::bad_request("after: is not a `next` value of this list");
    let before = before.map_err(bad)?;
    let found = audit::read(&api.database, filter, before, page.rows_to_read()?).await?;
    Ok(List::of(found, page.limit()?, |line| line.seq.to_string()))
}

impl AuditQuery {
    fn parsed(&self) -> Result<(Page, AuditFilter<'_>), Problem> {
        let filter = AuditFilter {
            actor: text("actor", self.actor.as_ref())?,
            action: text("action", self.action.as_ref())?,
            object: text("object", self.object.as_ref())?,
            since: time("since", self.since.as_deref())?,
            until: time("until", self.until.as_deref())?,
        };
        let page = Page {
            limit: self.limit,
            after: self.after.clone(),
        };
        Ok((page, filter))
    }
}

/// Parses a time to Unix time in ms.
fn time(name: &str, given: Option<&str>) -> Result<Option<i64>, Problem> {
    if let Some(ms) = given.and_then(|text| text.parse().ok()) {
        return Ok(Some(ms));
    }
    let ms = parse_time(name, given, now_ms()).map_err(Problem::bad_request)?;
    Ok(ms.map(u64::cast_signed))
}
