//! Registries: whether they answer, their rate limits, and what nodes read from them.

use axum::extract::State;
use darner_manager::operations::overview::{PastSpan, UpstreamInfo};
use darner_manager::operations::{self, Api};
use darner_manager::pulls::traffic_rows::FILE_HOSTS;
use darner_manager::sort;
use darner_proto::pattern::RegistryPattern;
use maud::{Html, html};

use super::layout::{BadgeTone, ConsolePage, PageResult, PageVisit, badge, secondary_action};
use super::picture::chart::{ChartSteps, chart, spans};
use super::search::ListQuery;
use super::table::ConsoleTable;
use super::{overview as first_page, text};

/// Registries with a chart: those with the most bytes.
const CHARTS: usize = 12;

#[derive(Debug, Clone, serde::Deserialize)]
pub(super) struct RegistriesQuery {
    span: Option<PastSpan>,
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<RegistriesQuery>,
) -> PageResult {
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            let list = operations::overview::upstreams(&api, visit.authorized()?).await?;
            let (sums, upstreams): (Vec<_>, Vec<_>) = list.items.into_iter().partition(is_sum);
            let table = registry_table();
            let page = listing.page(&table, upstreams.clone())?;
            let empty = html! {
                "No registry has answered a node in the last week. Pull an image through a mirror, or "
                a href="/new/job" { "preheat one" } "."
            };
            Ok(ConsolePage {
                title: "Registries".to_owned(),
                actions: html! { @if visit.may(operations::clusters::replace) { (secondary_action("/clusters/default", "Configure registries")) } },
                main: html! {
                    (listing.draw(&table, &page, &empty))
                    (text::traffic_period(list.since_ms))
                    @if !upstreams.is_empty() { (charts(&api, upstreams, listing.query.span)) }
                    @for sum in &sums { (summed_hosts(sum)) }
                },
                ..ConsolePage::default()
            })
        })
        .await
}

fn registry_table() -> ConsoleTable<'static, UpstreamInfo> {
    let now = darner_manager::time::now().unsigned_abs();
    let backoff_until =
        move |it: &UpstreamInfo| Some(it.quiet_until? * 1000).filter(|until| *until > now);
    ConsoleTable::<UpstreamInfo>::new("Registries that nodes read from")
        .text("Registry", |it| &it.registry)
        .column("State", move |it| state(it, backoff_until(it).is_some()))
        .column("Last error", last_error)
        .number("Rate limit left", remaining_quota)
        .number("Resets", move |it| reset(it, backoff_until(it)))
        .count("Requests", |it| it.requests)
        .bytes("Read", |it| it.bytes)
        .count("Failed reads", |it| it.errors)
        .number("Nodes", |it| it.nodes)
}

/// Whether the counters are sums over many hosts, which have no common state or rate limit.
fn is_sum(upstream: &UpstreamInfo) -> bool {
    let pattern = upstream.registry.parse::<RegistryPattern>();
    upstream.registry == FILE_HOSTS || pattern.is_ok_and(|it| it.single_registry().is_none())
}

fn summed_hosts(sum: &UpstreamInfo) -> Html {
    html! {
        @if sum.registry == FILE_HOSTS {
            h2 { "Downloads of files from other servers" }
        } @else {
            h2 { "Other hosts that match " code { (sum.registry) } }
            p.note { "A host counts here until it has answered as a registry, so these may be mistyped or unreachable names." }
        }
        dl.facts {
            div { dt { "Requests" } dd { (text::number(sum.requests)) } }
            div { dt { "Read" } dd { (text::bytes(sum.bytes)) } }
            div { dt { "Failed reads" } dd { (text::number(sum.errors)) } }
            div { dt { "Last error" } dd { (last_error(sum)) } }
        }
    }
}

fn state(upstream: &UpstreamInfo, waits: bool) -> Html {
    if let Some(failing) = &upstream.failing {
        return html! {
            (badge(BadgeTone::Bad, "reads fail"))
            p.reason { (failing.reads) " in a row, the first " (text::time(failing.since_ms)) }
        };
    }
    match (waits, upstream.remaining) {
        (true, _) | (_, Some(0)) => badge(BadgeTone::Warning, "rate limited"),
        _ if upstream.last_success_ms.is_some() => badge(BadgeTone::Good, "reachable"),
        _ if upstream.last_error.is_some() => badge(BadgeTone::Warning, "reads fail"),
        _ => badge(BadgeTone::Calm, "not known"),
    }
}

fn last_error(upstream: &UpstreamInfo) -> Html {
    let Some(error) = &upstream.last_error else {
        return html! { "–" };
    };
    html! {
        (text::time(error.at_ms)) " on " (error.node)
        p.reason { (error.message) }
    }
}

/// When the rate limit resets, else when nodes retry (`backoff_until`, Unix time in ms), else the
/// latest that it can reset.
fn reset(upstream: &UpstreamInfo, backoff_until: Option<u64>) -> Html {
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

fn charts(api: &Api, mut upstreams: Vec<UpstreamInfo>, span: Option<PastSpan>) -> Html {
    sort::by_key(&mut upstreams, |upstream| std::cmp::Reverse(upstream.bytes));
    let charts = upstreams.iter().take(CHARTS).filter_map(|upstream| {
        let registry = upstream.registry.parse().ok()?;
        let history = |span| {
            api.counters
                .with_state(|board| board.registry_history(&registry, span))
        };
        Some((&upstream.registry, ChartSteps::read(span, history)))
    });
    html! {
        h2 { "Traffic" }
        (spans("/upstreams", span))
        div.charts {
            @for (registry, steps) in charts { (chart(registry, [first_page::READ], &steps)) }
        }
    }
}
