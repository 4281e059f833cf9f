//! Registries: whether they answer, their rate limits, and what nodes read from them.

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use darner_api::users::UserRole;
use maud::{Markup, html};

use super::layout::{
    BadgeTone, ConsoleColumn, ConsolePage, PageVisit, badge, next_page_link, secondary_action,
};
use super::search::{ListQuery, SortKeys};
use super::{overview as first_page, picture, text};
use crate::api::Api;
use crate::api::overview::{self, PastSpan, UpstreamInfo};
use crate::api::problem::Problem;
use crate::users::credentials::ApiCaller;

/// Registries with a chart: those with the most bytes.
const CHARTS: usize = 12;
/// Nodes report all hosts of plain files under this name.
pub(super) const FILE_HOSTS: &str = "files";

const SORTS: SortKeys<UpstreamInfo> = &[
    ("Registry", |it| it.registry.as_str().into()),
    ("Requests", |it| it.requests.into()),
    ("Read", |it| it.bytes.into()),
    ("Failed reads", |it| it.errors.into()),
];

#[derive(Debug, Clone, serde::Deserialize)]
pub(super) struct RegistriesQuery {
    #[serde(default)]
    span: PastSpan,
}

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    headers: HeaderMap,
    listing: Result<ListQuery<RegistriesQuery>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/upstreams", &headers);
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            let upstreams = overview::upstreams(State(api.clone())).await.0.items;
            let (files, upstreams): (Vec<_>, Vec<_>) = upstreams.into_iter().partition(|it| it.registry == FILE_HOSTS);
            let page = listing.page(SORTS, upstreams.clone())?;
            Ok(ConsolePage {
                title: "Registries".to_owned(),
                actions: html! { @if visit.has_role(UserRole::Admin) { (secondary_action("/clusters/default", "Configure registries")) } },
                main: html! {
                    (registries(&page.items, &listing))
                    (next_page_link(&listing.path(), page.next.as_deref()))
                    @if !upstreams.is_empty() { (charts(&api, upstreams, listing.query.span)) }
                    @if let Some(files) = files.first() { (file_hosts(files)) }
                },
                ..ConsolePage::default()
            })
        })
        .await
}

fn registries(upstreams: &[UpstreamInfo], listing: &ListQuery<RegistriesQuery>) -> Markup {
    let columns = [
        ConsoleColumn::Text("Registry"),
        ConsoleColumn::Text("State"),
        ConsoleColumn::Text("Last error"),
        ConsoleColumn::Number("Rate limit left"),
        ConsoleColumn::Number("Resets"),
        ConsoleColumn::Number("Requests"),
        ConsoleColumn::Number("Read"),
        ConsoleColumn::Number("Failed reads"),
        ConsoleColumn::Number("Nodes"),
    ];
    let now = crate::users::now().unsigned_abs();
    let rows = upstreams.iter().map(|upstream| {
        let backoff_until = upstream.quiet_until.map(|until| until * 1000);
        let backoff_until = backoff_until.filter(|until| *until > now);
        [
            html! { (upstream.registry) },
            state(upstream, backoff_until.is_some()),
            last_error(upstream),
            html! { (remaining_quota(upstream)) },
            reset(upstream, backoff_until),
            html! { (text::number(upstream.requests)) },
            html! { (text::bytes(upstream.bytes)) },
            html! { (text::number(upstream.errors)) },
            html! { (upstream.nodes) },
        ]
    });
    let empty = html! {
        "No node has sent a request to a registry since this manager started. Pull an image through a mirror, or "
        a href="/new/job" { "preheat one" } "."
    };
    listing.table(
        "Registries that nodes read from",
        columns,
        SORTS,
        rows,
        &empty,
    )
}

/// Sums over many hosts, which have no common state or rate limit.
fn file_hosts(files: &UpstreamInfo) -> Markup {
    html! {
        h2 { "Downloads of files from other servers" }
        dl.facts {
            div { dt { "Requests" } dd { (text::number(files.requests)) } }
            div { dt { "Read" } dd { (text::bytes(files.bytes)) } }
            div { dt { "Last error" } dd { (last_error(files)) } }
        }
    }
}

fn state(upstream: &UpstreamInfo, waits: bool) -> Markup {
    if let Some(failing) = &upstream.failing {
        return html! {
            (badge(BadgeTone::Bad, "reads fail"))
            p.reason { (failing.reads) " in a row, the first " (text::time(failing.since_ms)) }
        };
    }
    match (waits, upstream.remaining) {
        (true, _) | (_, Some(0)) => badge(BadgeTone::Warning, "rate limited"),
        _ => badge(BadgeTone::Good, "reachable"),
    }
}

fn last_error(upstream: &UpstreamInfo) -> Markup {
    let Some(error) = &upstream.last_error else {
        return html! { "–" };
    };
    html! {
        (text::time(error.at_ms)) " on " (error.node)
        p.reason { (error.message) }
    }
}

/// When the rate limit resets, else when nodes retry (`backoff_until`, Unix time in ms), else the latest that it can reset.
fn reset(upstream: &UpstreamInfo, backoff_until: Option<u64>) -> Markup {
    let at = upstream.resets_at.map(|at| at * 1000).or(backoff_until);
    match (at, upstream.remaining.and(upstream.window_seconds)) {
        (Some(at), _) => text::time(at),
        (None, Some(window)) => html! { "within " (text::duration(window)) },
        (None, None) => html! { "–" },
    }
}

fn remaining_quota(upstream: &UpstreamInfo) -> String {
    match (upstream.remaining, upstream.limit) {
        (Some(remaining_quota), Some(limit)) => format!("{remaining_quota} of {limit}"),
        (Some(remaining_quota), None) => remaining_quota.to_string(),
        (None, _) => "–".to_owned(),
    }
}

fn charts(api: &Api, mut upstreams: Vec<UpstreamInfo>, span: PastSpan) -> Markup {
    upstreams.sort_by_key(|upstream| std::cmp::Reverse(upstream.bytes));
    let charts = upstreams.iter().take(CHARTS).filter_map(|upstream| {
        let registry = upstream.registry.parse().ok()?;
        let read_history =
            |board: &crate::figures::CounterBoard| board.registry_history(&registry, span.into());
        Some((&upstream.registry, api.counters.with_state(read_history)))
    });
    html! {
        h2 { "Traffic" }
        (first_page::spans("/upstreams", span))
        div.charts {
            @for (registry, points) in charts { (picture::chart(registry, [first_page::READ], span.into(), &points)) }
        }
    }
}
