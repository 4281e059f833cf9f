//! Charts of rates over time. The lines, the values on hover and the table show the same steps.

use darner_manager::figures::history::{ChartSpan, Point, rate};
use darner_manager::operations::overview::PastSpan;
use maud::{Html, html};
use serde::Deserialize;

use super::Traffic;
use crate::pulls::key;
use crate::text;

const HEIGHT: u64 = 1000;
/// Maximum number of grid lines.
const TICKS: u64 = 4;
const MAX_STEPS: i64 = 90;
/// The interval of the history's points.
const MIN_STEP_MS: i64 = 5000;
const MIN_RANGE_MS: i64 = 60_000;
/// A fitted range leaves out rates below this fraction of the highest, such as those of checks of
/// tags.
const NOISE_DIVISOR: u64 = 1000;

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChartQuery {
    /// `None` fits the range to the traffic.
    pub(crate) span: Option<PastSpan>,
}

/// Rates in equal steps, each with its start.
#[derive(Debug)]
pub(crate) struct ChartSteps<const N: usize> {
    from: i64,
    to: i64,
    rates: Vec<(i64, [u64; N])>,
}

impl<const N: usize> ChartSteps<N> {
    /// Without a `span`, the range is the busy part of the shortest span that has one.
    pub(crate) fn read(
        span: Option<PastSpan>,
        history: impl Fn(ChartSpan) -> Vec<Point<N>>,
    ) -> Self {
        let mut candidates = ChartSpan::ALL.into_iter().filter(|_| span.is_none());
        let fitted = candidates.find_map(|span| Self::fitted(&history(span), span));
        fitted.unwrap_or_else(|| {
            let span = ChartSpan::from(span.unwrap_or_default());
            let points = history(span);
            Self::new(
                &points,
                points
                    .last()
                    .map_or_else(darner_manager::time::now, |it| it.0),
                span.ms(),
            )
        })
    }

    fn fitted(points: &[Point<N>], span: ChartSpan) -> Option<Self> {
        let peak = |pair: &[Point<N>]| {
            rate(pair, pair[0].0, pair[1].0)
                .into_iter()
                .max()
                .unwrap_or(0)
        };
        let noise = points.windows(2).map(peak).max()? / NOISE_DIVISOR;
        let first = points.windows(2).find(|pair| peak(pair) > noise)?[0].0;
        let last = points.windows(2).rfind(|pair| peak(pair) > noise)?[1].0;
        let margin = ((last - first) / 10).max(3 * MIN_STEP_MS);
        let to = (last + margin).min(points.last()?.0);
        Some(Self::new(
            points,
            to,
            (to - first + margin).clamp(MIN_RANGE_MS, span.ms()),
        ))
    }

    /// Steps begin at multiples of their length, so that past values stay as they are while time
    /// passes.
    fn new(points: &[Point<N>], end: i64, length: i64) -> Self {
        let divide_up = |ms: i64, unit: i64| (ms + unit - 1) / unit;
        let step = divide_up(length, MAX_STEPS * MIN_STEP_MS) * MIN_STEP_MS;
        let (to, count) = (divide_up(end, step) * step, divide_up(length, step));
        let from = to - count * step;
        let starts = (0..count).map(|at| from + at * step);
        let rates = starts.map(|start| (start, rate(points, start, (start + step).min(end))));
        Self {
            from,
            to,
            rates: rates.collect(),
        }
    }

    /// A line through the middle of each step, which is two units wide.
    fn path(&self, series: usize, top: u64) -> String {
        let mut path = String::new();
        for (at, (_, rates)) in self.rates.iter().enumerate() {
            let y = u128::from(top.saturating_sub(rates[series])) * u128::from(HEIGHT)
                / u128::from(top);
            if at == 0 {
                path += &format!("M0 {y}");
            }
            path += &format!("L{} {y}", 2 * at + 1);
        }
        path + "h1"
    }
}

pub(crate) fn chart<const N: usize>(
    name: &str,
    lines: [(&str, Traffic); N],
    steps: &ChartSteps<N>,
) -> Html {
    let (from, length) = (steps.from, steps.to - steps.from);
    let max = steps
        .rates
        .iter()
        .flat_map(|step| step.1)
        .max()
        .unwrap_or(0);
    let tick = tick(max);
    let ticks = max.div_ceil(tick).max(1);
    let width = 2 * steps.rates.len();
    let time = |ms: i64| {
        if length < 10 * MIN_RANGE_MS {
            to_the_second(ms)
        } else {
            text::clock(ms.unsigned_abs())
        }
    };
    let values = steps
        .rates
        .iter()
        .map(|(start, rates)| (to_the_second(*start), rates.map(text::speed)));
    html! {
        figure.chart {
            figcaption { (name) }
            div.plot {
                ol.marks aria-hidden="true" { @for at in (0..=ticks).rev() { li { (axis(tick.saturating_mul(at))) } } }
                svg.lines role="img" viewBox={ "0 0 " (width) " " (HEIGHT) } preserveAspectRatio="none"
                    aria-label={ (name) " from " (time(from)) " to " (time(steps.to)) " UTC: at most " (text::speed(max)) } {
                    @for at in 0..=ticks { path.tick d={ "M0 " (HEIGHT * at / ticks) "H" (width) } {} }
                    @for (series, (_, traffic)) in lines.iter().enumerate() {
                        @let path = steps.path(series, tick.saturating_mul(ticks));
                        path class={ "area " (traffic.class()) } d={ (path) "V" (HEIGHT) "H0z" } {}
                        path class={ "line " (traffic.class()) } d=(path) {}
                    }
                }
                (hover_values(lines, values))
                ol.times aria-hidden="true" { @for at in 0..=3 { li { (time(from + length * at / 3)) } } }
            }
            ul.legend {
                @for (line, traffic) in lines { li { (key(traffic)) (line) } }
                li { "Times are UTC" }
            }
            details {
                summary { "Data" }
                table.plain {
                    thead { tr { th scope="col" { "From (UTC)" } @for (line, _) in lines { th.number scope="col" { (line) } } } }
                    tbody {
                        @for (start, rates) in steps.rates.iter().rev().filter(|step| step.1 != [0; N]) {
                            tr { th scope="row" { (to_the_second(*start)) } @for rate in rates { td.number { (text::speed(*rate)) } } }
                        }
                    }
                }
            }
        }
    }
}

/// Equal columns over a plot. The one under the pointer shows its time and values, without a
/// script.
pub(crate) fn hover_values<const N: usize>(
    lines: [(&str, Traffic); N],
    columns: impl ExactSizeIterator<Item = (String, [String; N])>,
) -> Html {
    let half = columns.len() / 2;
    html! {
        div.hover aria-hidden="true" {
            @for (at, (time, values)) in columns.enumerate() {
                div.late[at >= half] {
                    p { b { (time) } @for ((line, traffic), value) in lines.iter().zip(values) { i class=(traffic.class()) {} (line) b { (value) } } }
                }
            }
        }
    }
}

/// Links to the same page with charts of other spans.
pub(crate) fn spans(path: &str, chosen: Option<PastSpan>) -> Html {
    let spans = [
        (None, "", "Fit"),
        (Some(PastSpan::HalfHour), "?span=30m", "30 minutes"),
        (Some(PastSpan::SixHours), "?span=6h", "6 hours"),
        (Some(PastSpan::Day), "?span=24h", "24 hours"),
    ];
    html! {
        nav #range .spans aria-label="Time range" {
            @for (span, query, words) in spans {
                a href={ (path) (query) "#range" } aria-current=[(span == chosen).then_some("true")] { (words) }
            }
        }
    }
}

fn to_the_second(ms: i64) -> String {
    format!("{}:{:02}", text::clock(ms.unsigned_abs()), ms / 1000 % 60)
}

/// The distance between two marks: a power of two, so that it is a round number of KiB or MiB.
fn tick(max: u64) -> u64 {
    max.div_ceil(TICKS).max(256).next_power_of_two()
}

fn axis(value: u64) -> String {
    match value {
        0 => "0".to_owned(),
        value => text::speed(value).replace(".0 ", " "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const MIB: u64 = 1 << 20;
    /// 08:00 UTC.
    const START: i64 = 1_800_000_000_000;

    /// Twenty minutes: 60 MiB in the second, and a trickle after it.
    fn history(_: ChartSpan) -> Vec<Point<1>> {
        let points = [(0, 0), (1, 0), (2, 60 * MIB), (20, 60 * MIB + 9000)];
        points
            .map(|(minute, bytes)| (START + minute * MINUTE, [bytes]))
            .to_vec()
    }

    #[test]
    fn the_range_fits_the_traffic_unless_a_span_is_chosen() {
        let range = |steps: ChartSteps<1>| (steps.from - START, steps.to - START);
        assert_eq!(range(ChartSteps::read(None, history)), (45_000, 135_000));
        assert_eq!(
            range(ChartSteps::read(Some(PastSpan::HalfHour), history)),
            (-10 * MINUTE, 20 * MINUTE)
        );
        let (from, to) = range(ChartSteps::read(None, |_| Vec::new()));
        assert_eq!(to - from, 30 * MINUTE);
    }

    #[test]
    fn the_line_the_hover_values_and_the_table_have_the_busy_minute() {
        let drawn = chart(
            "Traffic",
            [("Sent", Traffic::Client)],
            &ChartSteps::read(None, history),
        )
        .into_string();
        for part in [
            "<li>1 MiB/s</li>",
            "<li>0</li>",
            "<li>08:00:45</li>",
            "L5 1000L7 0L9 0",
        ] {
            assert!(drawn.contains(part), "{part}: {drawn}");
        }
        for value in ["1.0 MiB/s</b>", "1.0 MiB/s</td>"] {
            assert_eq!(drawn.matches(value).count(), 12, "{drawn}");
        }
    }

    #[test]
    fn marks_are_round() {
        for (max, expected) in [
            (0, 256),
            (MIB, 256 << 10),
            (MIB + 1, 512 << 10),
            (5 * MIB, 2 * MIB),
        ] {
            assert_eq!(tick(max), expected, "{max}");
        }
        assert_eq!(axis(3 << 19), "1.5 MiB/s");
    }
}
