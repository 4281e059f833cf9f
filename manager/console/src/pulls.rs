//! Pulls: the list, one pull with the timeline of its layers, and those that bypassed the mirror.

use axum::extract::{Path, State};
use darner_api::page::List;
use darner_api::pulls::query::{PeriodQuery, PullOrder, PullQuery};
use darner_api::pulls::totals::{BypassList, RegistryBypass};
use darner_api::pulls::views::{
    PullView, bar_of, count_text, duration_text, layer_name, reason_text, source_label,
};
use darner_api::pulls::waits::PodWait;
use darner_manager::images::Visibility;
use darner_manager::operations::images::visibility_of;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::pulls::progress::SizedPull;
use darner_proto::amounts::{ByteSource, SourceBytes, WaitCause};
use darner_proto_reports::pulls::{PullKind, PullOutcome, PulledLayer};
use darner_service::clock::now_ms;
use maud::{Html, html};

use super::layout::{self, BadgeTone, ConsolePage, PageResult, PageVisit, badge, secondary_action};
use super::picture::{self, BarPart, Traffic};
use super::search::{Filter, ListQuery, link};
use super::table::{ConsoleTable, SortLink};
use super::{savings, text, waits};

const TIMELINE_WIDTH: u64 = 200;
/// Pulls on one page of the list.
const PAGE_ROWS: usize = 25;

const FILTERS: &[Filter] = &[
    Filter::text("name", "Image or model", "redis:7"),
    Filter::text("node", "Node", ""),
    Filter::one_of(
        "outcome",
        "Outcome",
        &[
            "running",
            "complete",
            "checked",
            "cancelled",
            "failed",
            "refused",
            "bypassed",
            "unknown",
        ],
    ),
    Filter::text("since", "Since (UTC)", "2h or 2026-07-01"),
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PullQuery>,
) -> PageResult {
    // A search may read all records, which is too much to repeat twice a second.
    if listing.is_filtered() {
        visit.list(&api, listing, false, list_page).await
    } else {
        visit.search(&api, listing, list_page).await
    }
}

async fn list_page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<PullQuery>,
) -> Result<ConsolePage, Problem> {
    let mut query = listing.query.clone();
    let omits_checks = !*query.checks.get_or_insert(false) && query.outcome.is_none();
    let filter = query.filter(now_ms()).map_err(Problem::bad_request)?;
    let found = operations::pulls::sized(&api, &visit.caller, &filter, PAGE_ROWS + 1).await?;
    let found = List::of(found, PAGE_ROWS, |pull| filter.cursor(&pull.view.record));
    let empty = if listing.is_filtered() {
        html! { "No pull matches." }
    } else {
        html! { "No node has reported a pull. Pull an image through a mirror, or " a href="/new/job" { "preheat one" } "." }
    };
    let caption = if visibility_of(&visit.caller) == Visibility::All {
        "Pulls on all nodes"
    } else {
        "Pulls of public content"
    };
    Ok(ConsolePage {
        title: "Pulls".to_owned(),
        actions: html! {
            @if omits_checks { (secondary_action(&listing.with("checks", Some("true".to_owned())), "Include checks of tags")) }
        },
        filters: listing.filters(FILTERS),
        main: html! {
            (pull_table(caption, &found.items, &empty, Some(&listing)))
            (layout::next_page_link(&listing.path(), found.next.as_deref()))
        },
        ..ConsolePage::default()
    })
}

/// The latest pulls that match, without checks of tags.
pub(super) async fn latest(
    api: &Api,
    visit: &PageVisit,
    query: PullQuery,
    limit: usize,
) -> Result<Vec<SizedPull>, Problem> {
    let query = PullQuery {
        checks: Some(false),
        ..query
    };
    let filter = query.filter(now_ms()).map_err(Problem::bad_request)?;
    operations::pulls::sized(api, &visit.caller, &filter, limit).await
}

pub(super) fn pull_table(
    caption: &str,
    pulls: &[SizedPull],
    empty: &Html,
    listing: Option<&ListQuery<PullQuery>>,
) -> Html {
    let name = |pull: &PullView| {
        let (record, pod) = (&pull.record, pull.pod_wait.as_ref().map(PodWait::pod_name));
        html! {
            a href={ "/pulls/" (record.id) } { (text::breakable(short_name(&pull.name))) }
            @if record.kind == PullKind::Preheat { span.note { " preheat" } }
            @if let Some(pod) = pod.filter(|it| !it.is_empty()) { p.reason { (text::breakable(&pod)) } }
            @if let Some(problem) = record.problem { (text::brief(&reason_text(problem, &record.detail))) }
            @else if matches!(record.outcome, PullOutcome::Failed | PullOutcome::Unknown) { (text::brief(&record.detail)) }
        }
    };
    let table = ConsoleTable::<SizedPull>::new(caption)
        .column("Image", |it| name(&it.view))
        .text("Node", |it| &it.view.node)
        .column("Outcome", outcome);
    let download = |it: &SizedPull| waits::time(it.view.download_ms());
    let table = if pulls.iter().any(|it| it.view.pod_wait.is_some()) {
        let wait = |of: fn(&PodWait) -> Option<u64>| {
            move |it: &SizedPull| waits::time(it.view.pod_wait.as_ref().and_then(of))
        };
        table
            .number("Ready in", wait(|it| Some(it.ready_ms)))
            .number("Queued", wait(|it| Some(it.queued_ms)))
            .number("Download", download)
            .number("After it", wait(|it| it.after_download_ms))
    } else {
        table
            .number("Download", download)
            .column("Waited for", |it| text::or_dash(it.view.longest_wait()))
    };
    let table = table
        .bytes("Size", |it| {
            if it.is_running() {
                it.size_bytes
            } else {
                it.view.total_bytes
            }
        })
        .column("Most from", |it| main_source(&it.view.record.bytes))
        .time("Started", |it| it.view.record.started_ms);
    html! { div.pulls { (table.draw_with_links(pulls, empty, &|column| sort_link(listing?, column.name))) } }
}

/// How a pull ended, or how far it is.
fn outcome(pull: &SizedPull) -> Html {
    let (view, outcome) = (&pull.view, pull.view.record.outcome);
    if !pull.is_running() {
        return badge(tone(outcome), outcome.as_str());
    }
    let percent = text::hundredths(view.total_bytes, pull.size_bytes);
    html! {
        span.progress title={ (text::bytes(view.total_bytes)) " of " (text::bytes(pull.size_bytes)) } {
            progress max="100" value=(percent) aria-label={ "Running on " (view.node) } {}
            " " (percent) " %"
        }
    }
}

fn sort_link(listing: &ListQuery<PullQuery>, column: &str) -> Option<SortLink> {
    let (order, value) = match column {
        "Started" => (PullOrder::Started, None),
        "Download" => (PullOrder::Duration, Some("duration")),
        "Size" => (PullOrder::Size, Some("size")),
        _ => return None,
    };
    Some(SortLink {
        href: listing.with("sort", value.map(str::to_owned)),
        is_descending: (listing.query.sort.unwrap_or_default() == order).then_some(true),
    })
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    visit.live(&api, id, pull_page).await
}

async fn pull_page(api: Api, visit: PageVisit, id: String) -> Result<ConsolePage, Problem> {
    let pull = operations::pulls::show(&api, visit.authorized()?, id).await?;
    let sized = api
        .images
        .with_state(|catalog| SizedPull::new(pull, catalog));
    let (pull, record) = (&sized.view, &sized.view.record);
    let kind = match record.kind {
        PullKind::Pull => "Pull",
        PullKind::Preheat => "Preheat",
    };
    Ok(ConsolePage {
        title: format!("{kind} of {}", short_name(&pull.name)),
        actions: secondary_action(&link("/pulls", "name", &pull.name), "Other pulls"),
        main: html! {
            (layout::answer(tone(record.outcome), &pull.summary))
            @if sized.is_running() { p.whole { (outcome(&sized)) " of " (text::bytes(sized.size_bytes)) } }
            @if let Some(wait) = &pull.pod_wait { (waits::timeline(wait)) }
            div.halves {
                @if pull.waited_for.is_some() { (causes(pull)) }
                @if pull.total_bytes > 0 { (picture::bar("Where the bytes came from", &sources(&record.bytes))) }
            }
            @if !record.layers.is_empty() { (timeline(pull)) }
            h2 { "Details" }
            dl.facts {
                div { dt { "Node" } dd { a href={ "/nodes/" (pull.node) } { (pull.node) } } }
                @if let Some(wait) = pull.pod_wait.as_ref().filter(|it| !it.pod.is_empty()) {
                    div { dt { "Namespace" } dd { (wait.namespace) } }
                    div { dt { "Pod" } dd { (wait.pod) } }
                }
                div { dt { "Started" } dd { (text::exact_time(record.started_ms)) } }
                div { dt { "Outcome" } dd { (badge(tone(record.outcome), record.outcome.as_str())) } }
                @if !record.client.is_empty() { div { dt { "Client" } dd { (record.client) } } }
                @if !record.resolution.is_empty() { div { dt { "Reason" } dd { (record.resolution) } } }
                @if let Some(digest) = record.digest { div { dt { "Digest" } dd { code { (digest) } } } }
                div { dt { "Id in the node's log" } dd { code { (record.id) } } }
            }
        },
        ..ConsolePage::default()
    })
}

fn causes(pull: &PullView) -> Html {
    let waits = &pull.record.waits_ms;
    html! {
        figure {
            figcaption { "What the download waited for" }
            div.waits {
                @for cause in WaitCause::ALL {
                    span { (pull.name_of(*cause)) }
                    (span(waits.total(), 0, waits[*cause], None))
                    span { (duration_text(waits[*cause])) }
                }
            }
        }
    }
}

fn timeline(pull: &PullView) -> Html {
    let bar = |layer: &PulledLayer| {
        let (start, length) = bar_of(layer, pull.record.duration_ms, TIMELINE_WIDTH);
        span(
            TIMELINE_WIDTH,
            start,
            length,
            layer.bytes.largest().map(traffic),
        )
    };
    let table = ConsoleTable::<PulledLayer>::new(format!("Layers over {}", duration_text(pull.record.duration_ms)))
        .column("Layer", |it| html! { @if it.path.is_empty() { code title=(it.digest) { (layer_name(it)) } } @else { (text::breakable(&it.path)) } })
        .column("Timeline", bar)
        .number("Start", |it| duration_text(it.start_ms))
        .number("Took", |it| duration_text(it.duration_ms))
        .column("Waited for", |it| text::or_dash(it.waits_ms.largest().map(|cause| pull.name_of(cause))))
        .bytes("Size", |it| it.size_bytes)
        .column("Most from", |it| main_source(&it.bytes));
    html! {
        (table.draw(&pull.record.layers, &html! {}))
        @if pull.record.layers_left_off > 0 { p.note { "And " (count_text(pull.record.layers_left_off, "faster layer")) "." } }
    }
}

/// A bar from `start` on a track of the length `whole`. Its numbers must stand beside it as text.
pub(super) fn span(whole: u64, start: u64, length: u64, traffic: Option<Traffic>) -> Html {
    let scaled = |value: u64| u128::from(value) * 1000 / u128::from(whole.max(1));
    html! {
        svg.span viewBox="0 0 1000 1" preserveAspectRatio="none" aria-hidden="true" {
            rect.track width="1000" height="1" {}
            rect class={ "part " (traffic.map_or("", Traffic::class)) } x=(scaled(start)) width=(scaled(length)) height="1" {}
        }
    }
}

/// The colour of a kind of traffic, before its name.
pub(super) fn key(traffic: Traffic) -> Html {
    html! { svg.key viewBox="0 0 12 12" aria-hidden="true" { rect class={ "part " (traffic.class()) } width="12" height="12" {} } }
}

fn sources(bytes: &SourceBytes) -> Vec<BarPart> {
    let parts = ByteSource::ALL.iter().map(|source| BarPart {
        name: source_label(*source),
        value: bytes[*source],
        traffic: traffic(*source),
    });
    parts.filter(|part| part.value > 0).collect()
}

fn traffic(source: ByteSource) -> Traffic {
    match source {
        ByteSource::Store | ByteSource::Patch => Traffic::Store,
        ByteSource::SameZone => Traffic::Peer,
        ByteSource::Seed => Traffic::Seed,
        ByteSource::OtherZone | ByteSource::SeedOtherZone => Traffic::FarPeer,
        ByteSource::Registry => Traffic::Registry,
    }
}

fn main_source(bytes: &SourceBytes) -> Html {
    html! { @if let Some(source) = bytes.largest() { (key(traffic(source))) (source_label(source)) } @else { "–" } }
}

fn tone(outcome: PullOutcome) -> BadgeTone {
    match outcome {
        PullOutcome::Running => BadgeTone::Busy,
        PullOutcome::Complete => BadgeTone::Good,
        PullOutcome::Checked | PullOutcome::Cancelled | PullOutcome::Unknown => BadgeTone::Calm,
        PullOutcome::Refused | PullOutcome::Bypassed => BadgeTone::Warning,
        PullOutcome::Failed => BadgeTone::Bad,
    }
}

/// A name with only the first digits of the digest at its end.
pub(super) fn short_name(name: &str) -> &str {
    let digest = name.rfind("sha256:");
    digest.map_or(name, |at| &name[..at + text::short(&name[at..]).len()])
}

pub(super) async fn bypasses(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PeriodQuery>,
) -> PageResult {
    Ok(visit.page(&bypasses_page(api, &visit, listing.query).await?))
}

async fn bypasses_page(
    api: Api,
    visit: &PageVisit,
    query: PeriodQuery,
) -> Result<ConsolePage, Problem> {
    let found = operations::pulls::bypasses(&api, visit.authorized()?, query.clone()).await?;
    let tone = if found.pulls == 0 {
        BadgeTone::Good
    } else {
        BadgeTone::Warning
    };
    Ok(ConsolePage {
        title: "Bypassed pulls".to_owned(),
        actions: html! { @if visit.may(operations::clusters::replace) { (secondary_action("/clusters/default", "Configure registries")) } },
        filters: savings::periods("/bypasses", &query),
        main: html! {
            (layout::answer(tone, &found.summary))
            @if found.pulls > 0 { (bypass_table(visit, &found)) }
            p.note { "Once its mirror is ready, a runtime that never asks it leaves no record. " code { "darner doctor" } " on the node finds that." }
        },
        ..ConsolePage::default()
    })
}

fn bypass_table(visit: &PageVisit, found: &BypassList) -> Html {
    let name = |item: &RegistryBypass| match &item.registry {
        Some(name) if visibility_of(&visit.caller) == Visibility::All => {
            html! { a href={ (link("/pulls", "name", name)) "&outcome=bypassed" } { (name) } }
        }
        name => html! { (name.as_deref().unwrap_or("Others")) },
    };
    ConsoleTable::<RegistryBypass>::new("By registry")
        .column("Registry", name)
        .count("Pulls", |it| it.pulls)
        .text("Why", |it| &it.why)
        .column("To mirror them", |it| {
            remedy(it.remedy.as_deref().unwrap_or("–"))
        })
        .draw(&found.items, &html! {})
}

fn remedy(text: &str) -> Html {
    let (advice, pasted) = text.split_once('\n').unwrap_or((text, ""));
    html! { div.long { (advice) @if !pasted.is_empty() { code.pasted { (pasted) } } } }
}
