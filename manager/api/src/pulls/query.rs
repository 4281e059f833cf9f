//! Questions about pulls: the API's parameters, and their checked forms. Pure.

use std::cmp::Reverse;

use chrono::DateTime;
use darner_proto::blocked::Blocked;
use darner_proto::id::HostId;
use darner_proto_reports::pulls::{HOUR_MS, PullId, PullOutcome, PullRecord};
use darner_service_settings::values;
use serde::{Deserialize, Serialize};

use super::views::PullView;

pub const DAY_HOURS: u64 = 24;
/// How long totals of single hours are kept: a week is exact to the hour.
pub const HOURLY_RETENTION_HOURS: u64 = 8 * DAY_HOURS;
/// How long totals of days are kept.
pub const DAILY_RETENTION_HOURS: u64 = 400 * DAY_HOURS;
pub const DEFAULT_SINCE: &str = "7d";
/// A running pull without bytes counts as a check of a tag until it has taken this long.
pub const MAX_CHECK_MS: u64 = 1000;
const MAX_NAME: usize = 512;
/// A smaller number is no Unix time in ms, but one in seconds or an age without its unit.
const MIN_UNIX_MS: u64 = 100_000_000_000;

/// Filters, order and paging of pulls.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct PullQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only pulls with this text in the name of their image or model.
    #[cfg_attr(feature = "schema", param(max_length = 512))]
    pub name: Option<String>,
    /// Only pulls on this node.
    pub node: Option<String>,
    /// Only pulls with this outcome.
    #[cfg_attr(feature = "schema", param(inline))]
    pub outcome: Option<PullOutcome>,
    /// `false` leaves out checks of tags, which need no layer. It has no effect with `outcome`.
    pub checks: Option<bool>,
    /// Only pulls that started at this time or later: an age such as `2h`, a date or time in RFC 3339 (UTC if there is no
    /// offset), or Unix time in ms.
    pub since: Option<String>,
    /// Only pulls that started before this time, in the same format.
    pub until: Option<String>,
    /// The order; `started` by default.
    #[cfg_attr(feature = "schema", param(inline))]
    pub sort: Option<PullOrder>,
}

/// The latest, the longest or the largest pull first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum PullOrder {
    #[default]
    Started,
    Duration,
    Size,
}

#[derive(Debug, Clone, Default)]
pub struct PullFilter {
    /// Parts of a name in lower case, of which one must match: as typed, and in its normal form.
    pub names: Option<[String; 2]>,
    pub node: Option<HostId>,
    /// The first and the last id.
    pub ids: Option<[PullId; 2]>,
    pub outcome: Option<PullOutcome>,
    pub omits_checks: bool,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub order: PullOrder,
    pub after: Option<(u64, PullId)>,
}

/// Selects a period.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct PeriodQuery {
    /// Maximum number of items. The sums include all.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// The start: an age such as `7d` (the default), a date or time in RFC 3339 (UTC if there is no offset), or Unix time
    /// in ms. The period is widened to whole hours, or to whole days if it starts more than eight days ago.
    pub since: Option<String>,
    /// The end, in the same format; now by default.
    pub until: Option<String>,
}

/// Whole hours or days, as Unix time in hours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TotalsPeriod {
    pub first_hour: u64,
    /// The first hour after the period.
    pub end_hour: u64,
    /// The length of the totals that it is made of.
    pub unit_hours: u64,
    /// Whether it includes the present.
    pub is_open: bool,
}

impl PullQuery {
    /// # Errors
    /// Which parameter is wrong, and why.
    pub fn filter(&self, now_ms: u64) -> Result<PullFilter, String> {
        let node = self.node.as_deref().map(str::parse::<HostId>).transpose();
        let after = self
            .after
            .as_deref()
            .map(|after| parse_cursor(after).ok_or("after: is not a `next` value of this list"));
        Ok(PullFilter {
            names: self.name.as_deref().map(spellings).transpose()?,
            node: node.map_err(|error| format!("node: {error}"))?,
            ids: None,
            outcome: self.outcome,
            omits_checks: self.checks == Some(false) && self.outcome.is_none(),
            since_ms: parse_time("since", self.since.as_deref(), now_ms)?,
            until_ms: parse_time("until", self.until.as_deref(), now_ms)?,
            order: self.sort.unwrap_or_default(),
            after: after.transpose()?,
        })
    }
}

impl PullFilter {
    /// The value of `after` for the pulls that follow `record`.
    pub fn cursor(&self, record: &PullRecord) -> String {
        let (value, id) = self.sort_key(record);
        format!("{value}-{id}")
    }

    /// Filters and sorts as the database does.
    pub fn apply(&self, pulls: &mut Vec<PullView>) {
        pulls.retain(|pull| self.matches(pull));
        pulls.sort_by_key(|pull| Reverse(self.sort_key(&pull.record)));
    }

    fn matches(&self, pull: &PullView) -> bool {
        let (name, record) = (pull.name.to_lowercase(), &pull.record);
        let is_named = |parts: &[String; 2]| parts.iter().any(|part| name.contains(part));
        let is_its_node = |id: &HostId| id.as_str().eq_ignore_ascii_case(&pull.node);
        let has_its_id = |[first, last]: [_; 2]| (first..=last).contains(&record.id);
        let is_selected = self.names.as_ref().is_none_or(is_named)
            && self.node.as_ref().is_none_or(is_its_node)
            && self.ids.is_none_or(has_its_id);
        let is_of_kind = self.outcome.is_none_or(|outcome| outcome == record.outcome)
            && !(self.omits_checks && is_check(record));
        let is_in_period = self.since_ms.is_none_or(|ms| record.started_ms >= ms)
            && self.until_ms.is_none_or(|ms| record.started_ms < ms);
        let is_on_page = self.after.is_none_or(|after| self.sort_key(record) < after);
        is_selected && is_of_kind && is_in_period && is_on_page
    }

    pub fn sort_key(&self, record: &PullRecord) -> (u64, PullId) {
        let value = match self.order {
            PullOrder::Started => record.started_ms,
            PullOrder::Duration => record.duration_ms,
            PullOrder::Size => record.bytes.total(),
        };
        (value, record.id)
    }
}

impl PeriodQuery {
    /// # Errors
    /// Which parameter is wrong, and why.
    pub fn period(&self, now_ms: u64) -> Result<TotalsPeriod, String> {
        let since = self.since.as_deref().or(Some(DEFAULT_SINCE));
        let since_ms = parse_time("since", since, now_ms)?.unwrap_or_default();
        let until_ms = parse_time("until", self.until.as_deref(), now_ms)?;
        let until_ms = until_ms.unwrap_or(u64::MAX).min(now_ms + 1);
        let now_hour = now_ms / HOUR_MS;
        let first_hour = (since_ms / HOUR_MS).max(now_hour.saturating_sub(DAILY_RETENTION_HOURS));
        if since_ms.max(first_hour * HOUR_MS) >= until_ms {
            return Err(
                "since: is not before the end of the period, or no totals are kept for it"
                    .to_owned(),
            );
        }
        let is_recent = now_hour - first_hour <= HOURLY_RETENTION_HOURS;
        let unit_hours = if is_recent { 1 } else { DAY_HOURS };
        let end_hour = until_ms.div_ceil(HOUR_MS).next_multiple_of(unit_hours);
        Ok(TotalsPeriod {
            first_hour: first_hour - first_hour % unit_hours,
            end_hour,
            unit_hours,
            is_open: end_hour > now_hour,
        })
    }
}

/// A check runs until its client has been quiet for a moment, so a busy cluster always has running ones.
fn is_check(record: &PullRecord) -> bool {
    match record.outcome {
        PullOutcome::Running => record.bytes.total() == 0 && record.duration_ms < MAX_CHECK_MS,
        outcome => outcome == PullOutcome::Checked,
    }
}

fn parse_cursor(text: &str) -> Option<(u64, PullId)> {
    let (value, id) = text.split_once('-')?;
    Some((value.parse().ok()?, id.parse().ok()?))
}

fn spellings(name: &str) -> Result<[String; 2], String> {
    if name.len() > MAX_NAME || name.contains(char::is_control) {
        return Err(format!(
            "name: is longer than {MAX_NAME} bytes, or has a control character"
        ));
    }
    // A block takes the same names: `docker.io/redis` is `docker.io/library/redis`.
    let normal = name
        .parse::<Blocked>()
        .map_or_else(|_| name.to_owned(), |it| it.to_string());
    Ok([name.to_lowercase(), normal.to_lowercase()])
}

/// Parses an age, a date or a time to Unix time in ms.
/// An age, a date or a time, as Unix time in ms.
///
/// # Errors
/// It is none of these.
pub fn parse_time(
    parameter: &str,
    given: Option<&str>,
    now_ms: u64,
) -> Result<Option<u64>, String> {
    let Some(text) = given else {
        return Ok(None);
    };
    let written = |end: &str| {
        let time = DateTime::parse_from_rfc3339(&format!("{text}{end}")).ok()?;
        u64::try_from(time.timestamp_millis()).ok()
    };
    let ago = || {
        let age = values::duration(text).ok()?.strict().ok()?;
        Some(now_ms.saturating_sub(age.as_millis().try_into().ok()?))
    };
    let ms = match text.parse::<u64>() {
        Ok(ms) => (ms >= MIN_UNIX_MS).then_some(ms),
        Err(_) => ["", "Z", ":00Z", "T00:00:00Z"]
            .into_iter()
            .find_map(written)
            .or_else(ago),
    };
    ms.map(Some).ok_or_else(|| {
        format!("{parameter}: is neither an age such as 7d nor a time such as 2026-07-01 or 2026-07-01T12:00")
    })
}
