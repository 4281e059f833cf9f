//! The traffic that was saved in a period, and the images that saved most.

use axum::extract::State;
use darner_api::pulls::query::{DEFAULT_SINCE, PeriodQuery};
use darner_api::pulls::totals::{RepositorySavings, Savings, SavingsStep, TrafficSums};
use darner_api::pulls::views::{count_text, signed_size_text, utc_text};
use darner_manager::operations::{self, Api};
use darner_proto_reports::pulls::HOUR_MS;
use maud::{Html, html};

use super::layout::{self, BadgeTone, ConsolePage, PageResult, PageVisit};
use super::picture::Traffic;
use super::picture::chart::hover_values;
use super::pulls::key;
use super::search::{ListQuery, link};
use super::table::ConsoleTable;
use super::{text, waits};

const CHART_HEIGHT: u64 = 1000;
/// Up to this many columns each have a label.
const MAX_LABELS: usize = 8;
/// Images in the table of the longest waits.
const LONGEST_WAITS: usize = 10;

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PeriodQuery>,
) -> PageResult {
    let mut savings =
        operations::pulls::savings(&api, visit.authorized()?, listing.query.clone()).await?;
    let period = PeriodQuery {
        limit: Some(LONGEST_WAITS),
        ..listing.query.clone()
    };
    let waited = operations::pulls::pod_waits(&api, visit.authorized()?, period).await?;
    for step in &mut savings.steps {
        step.sums = step.sums.without_preheats();
    }
    let table = repository_table();
    let mut page = listing.page(&table, savings.items.clone())?;
    page.next = None;
    if savings.others != TrafficSums::default() {
        page.items.push(RepositorySavings {
            name: String::new(),
            private: false,
            sums: savings.others,
        });
    }
    let empty = html! { "No node has reported traffic in this period. " a href="/pulls" { "Show all pulls" } "." };
    Ok(visit.page(&ConsolePage {
        title: "Savings".to_owned(),
        filters: periods("/savings", &listing.query),
        main: html! {
            (layout::answer(BadgeTone::Calm, &savings.summary))
            @let of_pulls = savings.total.without_preheats();
            @if of_pulls != TrafficSums::default() { (headline(of_pulls)) (chart(&savings)) }
            @if savings.total.preheated_bytes > 0 { (preheats(savings.total)) }
            (listing.draw(&table, &page, &empty))
            p.note { "A saving is what clients got, less what any node read from a registry for them. What preheats read is counted apart." }
            (waits::longest(&waited))
        },
        ..ConsolePage::default()
    }))
}

/// Links to the same page for other periods.
pub(super) fn periods(path: &str, query: &PeriodQuery) -> Html {
    let chosen = query.since.as_deref().unwrap_or(DEFAULT_SINCE);
    html! {
        nav.spans aria-label="Period" {
            @for (since, words) in [("24h", "24 hours"), ("7d", "7 days"), ("30d", "30 days"), ("365d", "1 year")] {
                a href=(link(path, "since", since)) aria-current=[(since == chosen).then_some("true")] { (words) }
            }
        }
    }
}

/// The row without a name has the rest of the traffic.
fn repository_table() -> ConsoleTable<'static, RepositorySavings> {
    let name = |it: &RepositorySavings| {
        html! { @if it.name.is_empty() { "Files and others" } @else { a href=(link("/pulls", "name", &it.name)) { (text::breakable(&it.name)) } } }
    };
    let saved = |it: &RepositorySavings| it.sums.saved_bytes;
    ConsoleTable::<RepositorySavings>::new("Images and models that saved most")
        .column("Image", name)
        .sorted(|it| it.name.clone())
        .number("Saved", move |it| signed_size_text(saved(it)))
        .sorted(move |it| saved(it).abs_diff(i64::MIN))
        .count("Pulls", |it| it.sums.pulls)
        .bytes("To clients", |it| it.sums.served_bytes)
        .bytes("From registries", |it| {
            it.sums.without_preheats().upstream_bytes
        })
        .bytes("Across zones", |it| it.sums.cross_zone_bytes)
        .bytes("Preheated", |it| it.sums.preheated_bytes)
}

fn preheats(total: TrafficSums) -> Html {
    layout::figures([
        (
            "Preheated",
            text::bytes(total.preheated_bytes),
            "pre-pulled onto nodes".to_owned(),
        ),
        (
            "Read for preheats",
            text::bytes(total.preheat_upstream_bytes),
            "from registries".to_owned(),
        ),
    ])
}

fn headline(total: TrafficSums) -> Html {
    layout::figures([
        (
            "To clients",
            text::bytes(total.served_bytes),
            format!("in {}", count_text(total.pulls, "pull")),
        ),
        (
            "From registries",
            text::bytes(total.upstream_bytes),
            "for pulls, also by seeds".to_owned(),
        ),
        (
            "Saved",
            signed_size_text(total.saved_bytes),
            "the difference".to_owned(),
        ),
        (
            "Between zones",
            text::bytes(total.cross_zone_bytes),
            "which a cloud may bill".to_owned(),
        ),
    ])
}

/// A column for each step: what registries sent, and the saving on top of it.
fn chart(savings: &Savings) -> Html {
    let steps = &savings.steps;
    let tops = steps
        .iter()
        .map(|it| it.sums.served_bytes.max(it.sums.upstream_bytes));
    let max = tops.max().unwrap_or(0).max(1);
    let tick = max.div_ceil(4).next_power_of_two();
    let ticks = max.div_ceil(tick);
    let height = |bytes: u64| {
        u128::from(bytes) * u128::from(CHART_HEIGHT) / (u128::from(tick) * u128::from(ticks))
    };
    let is_hourly = savings.step_ms == HOUR_MS;
    let name = if is_hourly {
        "Traffic by hour (UTC)"
    } else {
        "Traffic by day (UTC)"
    };
    let label = |step: &SavingsStep| {
        let time = utc_text(step.start_ms);
        time.get(if is_hourly { 11..16 } else { 5..10 })
            .unwrap_or_default()
            .to_owned()
    };
    let is_short = steps.len() <= MAX_LABELS;
    let is_labelled = |at: usize| is_short || [0, steps.len() / 2, steps.len() - 1].contains(&at);
    let width = steps.len() * 10;
    html! {
        figure.chart {
            figcaption { (name) }
            div.plot {
                ol.marks aria-hidden="true" { @for at in (0..=ticks).rev() { li { (text::bytes(tick.saturating_mul(at)).replace(".0 ", " ")) } } }
                svg.lines role="img" viewBox={ "0 -" (CHART_HEIGHT) " " (width) " " (CHART_HEIGHT) } preserveAspectRatio="none"
                    aria-label={ (name) ": at most " (text::bytes(max)) } {
                    @for at in 0..=ticks { path.tick d={ "M0 -" (CHART_HEIGHT * at / ticks) "H" (width) } {} }
                    @for (at, step) in steps.iter().enumerate() {
                        @for (traffic, bytes) in [(Traffic::Saved, step.sums.served_bytes), (Traffic::Registry, step.sums.upstream_bytes)] {
                            rect class={ "part " (traffic.class()) } x=(at * 10 + 2) y={ "-" (height(bytes)) } width="6" height=(height(bytes)) {}
                        }
                    }
                }
                (hover_values(
                    [("Saved", Traffic::Saved), ("Read from registries", Traffic::Registry)],
                    steps.iter().map(|it| (label(it), [signed_size_text(it.sums.saved_bytes), text::bytes(it.sums.upstream_bytes)])),
                ))
                ol.times.each[is_short] aria-hidden="true" {
                    @for (at, step) in steps.iter().enumerate() { @if is_labelled(at) { li { (label(step)) } } }
                }
            }
            ul.legend { li { (key(Traffic::Saved)) "Saved" } li { (key(Traffic::Registry)) "Read from registries" } }
            (data(steps))
        }
    }
}

fn data(steps: &[SavingsStep]) -> Html {
    html! {
        details {
            summary { "Data" }
            table.plain {
                thead { tr { th scope="col" { "From (UTC)" } th.number scope="col" { "Saved" } th.number scope="col" { "Read" } } }
                tbody {
                    @for step in steps.iter().rev() {
                        tr {
                            th scope="row" { (utc_text(step.start_ms)) }
                            td.number { (signed_size_text(step.sums.saved_bytes)) }
                            td.number { (text::bytes(step.sums.upstream_bytes)) }
                        }
                    }
                }
            }
        }
    }
}
