//! How long pods waited for their images: the parts of one wait, the chart, and the images with the
//! longest waits.

use darner_api::pulls::views::{duration_text, utc_text};
use darner_api::pulls::waits::{PodWait, PodWaits, RepositoryWaits, WaitStep};
use maud::{Html, html};

use super::layout::BadgeTone;
use super::picture::Traffic;
use super::picture::chart::hover_values;
use super::pulls::{key, span};
use super::search::link;
use super::table::ConsoleTable;
use super::{layout, text};

const CHART_HEIGHT: u64 = 1000;
const MAX_TICKS: u64 = 4;
/// The distances that grid lines can have.
const TICK_SECONDS: [u64; 12] = [1, 2, 5, 10, 20, 30, 120, 300, 600, 1800, 3600, 7200];
const SERIES: [(&str, Traffic); 2] = [
    ("Median", Traffic::Saved),
    ("95th percentile", Traffic::Registry),
];

pub(super) fn time(ms: Option<u64>) -> String {
    ms.map_or("–".to_owned(), duration_text)
}

/// The parts of a wait, one after the other.
pub(super) fn timeline(wait: &PodWait) -> Html {
    let queued = ("queued", 0, wait.queued_ms);
    let parts = match wait.download_ms.zip(wait.after_download_ms) {
        Some((download, after)) => vec![
            queued,
            ("download", wait.queued_ms, download),
            ("after the last byte", wait.queued_ms + download, after),
        ],
        None => vec![
            queued,
            (
                "pull",
                wait.queued_ms,
                wait.ready_ms.saturating_sub(wait.queued_ms),
            ),
        ],
    };
    html! {
        figure {
            figcaption { "The pod waited " (duration_text(wait.ready_ms)) }
            div.waits {
                @for (name, start, length) in parts {
                    span { (name) } (span(wait.ready_ms, start, length, Some(Traffic::Saved))) span { (duration_text(length)) }
                }
            }
        }
    }
}

/// A column for each step: the median, in front of the 95th percentile. Empty without waits.
pub(super) fn chart(waits: &PodWaits) -> Html {
    let steps = &waits.steps;
    let Some(max) = steps.iter().filter_map(|it| it.figures.p95_ms).max() else {
        return html! {};
    };
    let mut distances = TICK_SECONDS.into_iter().map(|seconds| seconds * 1000);
    let tick = distances.find(|ms| ms * MAX_TICKS >= max).unwrap_or(max);
    let ticks = max.div_ceil(tick).max(1);
    let height = |ms: Option<u64>| ms.unwrap_or(0) * CHART_HEIGHT / (tick * ticks);
    let values = |step: &WaitStep| [step.figures.median_ms, step.figures.p95_ms];
    let is_short = waits.step_ms * (steps.len() as u64) <= 24 * 3_600_000;
    let label = |ms: u64| {
        utc_text(ms)
            .get(if is_short { 11.. } else { 5.. })
            .unwrap_or_default()
            .to_owned()
    };
    let (name, width) = ("Time until a pod's image was ready", steps.len() * 10);
    let time_at = |half: u64| steps[0].start_ms + waits.step_ms * steps.len() as u64 * half / 2;
    html! {
        figure.chart {
            figcaption { (name) }
            div.plot {
                ol.marks aria-hidden="true" { @for at in (0..=ticks).rev() { li { (text::duration(tick * at / 1000)) } } }
                svg.lines role="img" viewBox={ "0 -" (CHART_HEIGHT) " " (width) " " (CHART_HEIGHT) } preserveAspectRatio="none"
                    aria-label=(waits.summary) {
                    @for at in 0..=ticks { path.tick d={ "M0 -" (CHART_HEIGHT * at / ticks) "H" (width) } {} }
                    @for (at, step) in steps.iter().enumerate() {
                        @for ((_, traffic), ms) in SERIES.into_iter().zip(values(step)).rev() {
                            rect class={ "part " (traffic.class()) } x=(at * 10 + 2) y={ "-" (height(ms)) } width="6" height=(height(ms)) {}
                        }
                    }
                }
                (hover_values(SERIES, steps.iter().map(|it| (label(it.start_ms), values(it).map(time)))))
                ol.times aria-hidden="true" { @for half in 0..=2 { li { (label(time_at(half))) } } }
            }
            ul.legend {
                @for ((series, traffic), ms) in SERIES.into_iter().zip([waits.total.median_ms, waits.total.p95_ms]) {
                    li { (key(traffic)) (series) " " strong { (time(ms)) } }
                }
                li { "Times are UTC" }
            }
            (data(steps))
        }
    }
}

fn data(steps: &[WaitStep]) -> Html {
    html! {
        details {
            summary { "Data" }
            table.plain {
                thead { tr { th scope="col" { "From (UTC)" } @for name in ["Pulls", SERIES[0].0, SERIES[1].0] { th.number scope="col" { (name) } } } }
                tbody {
                    @for WaitStep { start_ms, figures } in steps.iter().rev().filter(|it| it.figures.pulls > 0) {
                        tr {
                            th scope="row" { (utc_text(*start_ms)) }
                            td.number { (text::number(figures.pulls)) }
                            td.number { (time(figures.median_ms)) }
                            td.number { (time(figures.p95_ms)) }
                        }
                    }
                }
            }
        }
    }
}

/// Empty without waits.
pub(super) fn longest(waits: &PodWaits) -> Html {
    let table = ConsoleTable::<RepositoryWaits>::new("Images for which pods waited longest")
        .column("Image", |it| html! { a href=(link("/pulls", "name", &it.name)) { (text::breakable(&it.name)) } })
        .number("Longest", |it| time(it.figures.longest_ms))
        .number("Median", |it| time(it.figures.median_ms))
        .count("Pulls", |it| it.figures.pulls)
        .column("What would help", |it| html! { div.long { (it.advice) } });
    html! {
        @if waits.fast_unpack.is_some() || waits.next_step.is_some() { h2 { "Fast unpacking" } }
        @if let Some(step) = &waits.next_step { (layout::answer(BadgeTone::Warning, &format!("Next step for {step}."))) }
        @if let Some(comparison) = &waits.fast_unpack { p { (comparison.summary) } }
        @if !waits.items.is_empty() {
            (table.draw(&waits.items, &html! {}))
            p.note { (waits.summary) }
        }
    }
}
