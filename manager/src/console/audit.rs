//! The audit log.
//!
//! The line of a change has the object's new state. The page compares that with the object's previous line.

use axum::extract::State;
use axum::response::Response;
use darner_api::page::List;
use maud::{Markup, html};

use super::layout::{self, ConsoleColumn, ConsolePage, PageVisit, table};
use super::search::{Filter, ListQuery};
use super::text;
use crate::database::audit::{self, AuditFilter, AuditLine};
use crate::operations::log::AuditQuery;
use crate::operations::problem::Problem;
use crate::operations::{self, Api};

mod difference;

/// The kinds of objects whose lines have their whole state.
const KINDS_WITH_STATE: [&str; 4] = ["cluster", "pin", "schedule", "webhook"];

const FILTERS: &[Filter] = &[
    Filter::text("actor", "By", ""),
    Filter::text("action", "Action", "user.create"),
    Filter::text("object", "Object", ""),
    Filter::text("since", "Since (UTC)", "2026-07-01T12:00"),
    Filter::text("until", "Until (UTC)", ""),
];

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: Result<ListQuery<AuditQuery>, Problem>,
) -> Response {
    match listing {
        Ok(listing) => visit.list(&api, listing, false, page).await,
        Err(problem) => visit.problem(&problem),
    }
}

async fn page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<AuditQuery>,
) -> Result<ConsolePage, Problem> {
    let lines = operations::log::list(&api, visit.authorized()?, listing.query.clone()).await?;
    let mut details = Vec::new();
    for line in &lines.items {
        details.push(difference::describe(
            line,
            previous_state(&api, line).await?.as_deref(),
        ));
    }
    Ok(ConsolePage {
        title: "Audit log".to_owned(),
        filters: listing.filters(FILTERS),
        main: main(&lines, &details, &listing.path()),
        ..ConsolePage::default()
    })
}

fn main(lines: &List<AuditLine>, details: &[Vec<String>], path: &str) -> Markup {
    let columns = [
        ConsoleColumn::Text("Action"),
        ConsoleColumn::Text("Object"),
        ConsoleColumn::Text("By"),
        ConsoleColumn::Text("Details"),
        ConsoleColumn::Number("When"),
    ];
    let rows = lines.items.iter().zip(details).map(|(line, details)| {
        [
            html! { (line.action) },
            html! { div.long { (line.object) } },
            html! { (line.actor) },
            html! { div.long { @for detail in details { (detail) br; } } },
            text::exact_time(line.at_ms.unsigned_abs()),
        ]
    });
    html! {
        (table("Changes, latest first", columns, rows, &html! { "No change matches." }))
        (layout::next_page_link(path, lines.next.as_deref()))
    }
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
