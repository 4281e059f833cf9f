//! The audit log.

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use darner_api::page::List;
use maud::{Markup, html};
use serde_json::Value;

use super::layout::{self, ConsoleColumn, ConsolePage, PageVisit, table};
use super::search::{Filter, ListQuery};
use super::text;
use crate::api::Api;
use crate::api::body::Query;
use crate::api::log::{self, AuditQuery};
use crate::api::problem::Problem;
use crate::users::audit::AuditLine;
use crate::users::credentials::ApiCaller;

const FILTERS: &[Filter] = &[
    Filter::text("actor", "By", ""),
    Filter::text("action", "Action", "user.create"),
    Filter::text("object", "Object", ""),
    Filter::text("since", "Since (UTC)", "2026-07-01T12:00"),
    Filter::text("until", "Until (UTC)", ""),
];

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    listing: Result<ListQuery<AuditQuery>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/audit", &HeaderMap::new());
    let listed = async {
        let listing = listing?;
        let lines = log::list(State(api), Query(listing.query.clone())).await?.0;
        Ok(ConsolePage {
            title: "Audit log".to_owned(),
            filters: listing.filters(FILTERS),
            main: main(&lines, &listing.path()),
            ..ConsolePage::default()
        })
    };
    visit.result(listed.await)
}

fn main(lines: &List<AuditLine>, path: &str) -> Markup {
    let columns = [
        ConsoleColumn::Text("Action"),
        ConsoleColumn::Text("Object"),
        ConsoleColumn::Text("By"),
        ConsoleColumn::Text("Details"),
        ConsoleColumn::Number("When"),
    ];
    let rows = lines.items.iter().map(|line| {
        [
            html! { (line.action) },
            html! { div.long { (line.object) } },
            html! { (line.actor) },
            html! { div.long { (detail(&line.detail)) } },
            text::exact_time(line.at_ms.unsigned_abs()),
        ]
    });
    html! {
        (table("Changes, latest first", columns, rows, &html! { "No change matches." }))
        (layout::next_page_link(path, lines.next.as_deref()))
    }
}

/// Changes of rules are stored as JSON, perhaps with a remark after it. People get a line for each value.
fn detail(text: &str) -> Markup {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let Some(Ok(document @ Value::Object(_))) = values.next() else {
        return html! { (text) };
    };
    let mut lines = Vec::new();
    add_lines("", &document, &mut lines);
    html! { @for line in lines { (line) br; } (text[values.byte_offset()..].trim_start_matches([';', ' '])) }
}

fn add_lines(name: &str, value: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (key, value) in fields {
                add_lines(
                    format!("{name} {}", key.replace('_', " ")).trim_start(),
                    value,
                    lines,
                );
            }
        }
        Value::Array(items) => items.iter().for_each(|item| add_lines(name, item, lines)),
        Value::String(text) => lines.push(format!("{name}: {text}")),
        Value::Bool(is) => lines.push(format!("{name}: {}", if *is { "yes" } else { "no" })),
        Value::Number(number) => lines.push(format!("{name}: {number}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_is_shown_as_lines_of_text() {
        let document =
            r#"{"blocked":["<a>"],"limits":{"upload_rate":5,"download":null}}; by a rule"#;
        assert_eq!(
            detail(document).into_string(),
            "blocked: &lt;a&gt;<br>limits upload rate: 5<br>by a rule"
        );
        assert_eq!(detail("{ no document").into_string(), "{ no document");
    }
}
