//! The audit log.
//!
//! The line of a change has the object's new state. The page compares that with the object's
//! previous line.

use axum::extract::State;
use darner_api::pulls::query::parse_time;
use darner_manager::database::audit::{self, AuditFilter, AuditLine};
use darner_manager::operations::log::AuditQuery;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use maud::html;

use super::layout::{self, ConsolePage, PageResult, PageVisit};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::text;

mod difference;

/// The kinds of objects whose lines have their whole state.
const KINDS_WITH_STATE: [&str; 4] = ["cluster", "pin", "schedule", "webhook"];

const FILTERS: &[Filter] = &[
    Filter::text("actor", "By", ""),
    Filter::text("action", "Action", "user.create"),
    Filter::text("object", "Object", ""),
    Filter::text("since", "Since (UTC)", "2h or 2026-07-01"),
    Filter::text("until", "Until (UTC)", ""),
];

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<AuditQuery>,
) -> PageResult {
    visit.list(&api, listing, false, page).await
}

async fn page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<AuditQuery>,
) -> Result<ConsolePage, Problem> {
    let mut query = listing.query.clone();
    // In a form, "until" a date includes that day.
    query.until = query.until.map(|until| {
        let end_of_day = format!("{until}T23:59:59.999");
        let is_date = parse_time("until", Some(&end_of_day), 0).is_ok();
        if is_date { end_of_day } else { until }
    });
    let lines = operations::log::list(&api, visit.authorized()?, query).await?;
    let mut rows = Vec::new();
    for line in lines.items {
        let details = difference::describe(&line, previous_state(&api, &line).await?.as_deref());
        rows.push((line, details));
    }
    let table = ConsoleTable::<(AuditLine, Vec<String>)>::new("Changes, latest first")
        .text("Action", |(line, _)| &line.action)
        .column("Object", |(line, _)| html! { div.long { (line.object) } })
        .text("By", |(line, _)| &line.actor)
        .column(
            "Details",
            |(_, details)| html! { div.long { (text::lines(details)) } },
        )
        .number("When", |(line, _)| {
            text::exact_time(line.at_ms.unsigned_abs())
        });
    Ok(ConsolePage {
        title: "Audit log".to_owned(),
        filters: listing.filters(FILTERS),
        main: html! {
            (table.draw(&rows, &html! { "No change matches." }))
            (layout::next_page_link(&listing.path(), lines.next.as_deref()))
        },
        ..ConsolePage::default()
    })
}

/// The state that `line` has replaced; `None` unless it is a change.
async fn previous_state(api: &Api, line: &AuditLine) -> Result<Option<String>, Problem> {
    let kind = line.action.strip_suffix(".change");
    let Some(kind) = kind.filter(|kind| KINDS_WITH_STATE.contains(kind)) else {
        return Ok(None);
    };
    let mut earlier = Vec::new();
    for verb in ["create", "change"] {
        let action = format!("{kind}.{verb}");
        let filter = AuditFilter {
            action: Some(&action),
            object: Some(&line.object),
            ..AuditFilter::default()
        };
        earlier.extend(audit::read(&api.database, filter, Some(line.seq), 1).await?);
    }
    Ok(earlier
        .into_iter()
        .max_by_key(|it| it.seq)
        .map(|it| it.detail))
}
