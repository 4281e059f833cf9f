//! Pictures as inline SVG. Each has a text alternative and a table of its data, and no information
//! depends on colour alone.

use maud::{Markup, html};

use super::text;
use crate::figures::history::{ChartSpan, Point, rate};

pub(super) mod heat;
pub(super) mod pieces;
pub(super) mod topology;

const WIDTH: u64 = 600;
const HEIGHT: u64 = 160;
/// Maximum number of grid lines in a chart.
const TICKS: u64 = 4;

/// A kind of traffic. Each has one colour on all pages, which nothing else has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Store,
    Peer,
    /// A peer in another zone.
    FarPeer,
    Seed,
    Registry,
    /// Sent to clients, from any source.
    Client,
    /// From any source but a registry.
    Saved,
}

impl Traffic {
    /// Its class in `console.css`, which sets `color`.
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Store => "of-store",
            Self::Peer => "of-peer",
            Self::FarPeer => "of-far-peer",
            Self::Seed => "of-seed",
            Self::Registry => "of-registry",
            Self::Client => "of-client",
            Self::Saved => "of-saved",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct BarPart {
    pub(super) name: &'static str,
    pub(super) value: u64,
    pub(super) traffic: Traffic,
}

/// A divided bar.
pub(super) fn bar(name: &str, parts: &[BarPart]) -> Markup {
    let values: Vec<_> = parts.iter().map(|part| part.value).collect();
    let shares = text::shares(&values);
    let whole: u128 = values.iter().map(|value| u128::from(*value)).sum();
    // The last part ends where the bar does.
    let position = |sum: u128| (sum * u128::from(WIDTH)).checked_div(whole).unwrap_or(0);
    let mut sum = 0;
    let mut pieces = Vec::new();
    for (at, value) in values.iter().enumerate() {
        let from = position(sum);
        sum += u128::from(*value);
        pieces.push((at, from, position(sum) - from));
    }
    let summaries = parts.iter().zip(&shares);
    let summaries = summaries.map(|(part, share)| format!("{} {share} %", part.name));
    let summaries = summaries.collect::<Vec<_>>().join(", ");
    html! {
        figure {
            figcaption { (name) }
            svg.bar role="img" aria-label={ (name) ": " (summaries) } viewBox={ "0 0 " (WIDTH) " 24" }
                preserveAspectRatio="none" {
                rect.empty width=(WIDTH) height="24" {}
                @for (at, from, width) in pieces {
                    rect class={ "part " (parts[at].traffic.class()) } x=(from) width=(width) height="24" {}
                }
            }
            ul.legend {
                @for (part, share) in parts.iter().zip(&shares) {
                    li {
                        svg.key viewBox="0 0 12 12" aria-hidden="true" { rect class={ "part " (part.traffic.class()) } width="12" height="12" {} }
                        (part.name) " " strong { (share) " %" } " (" (text::bytes(part.value)) ")"
                    }
                }
            }
        }
    }
}

/// Lines for totals that grow over time: bytes per second.
pub(super) fn chart<const N: usize>(
    name: &str,
    lines: [(&str, Traffic); N],
    span: ChartSpan,
    points: &[Point<N>],
) -> Markup {
    let to = points.last().map_or_else(crate::users::now, |(at, _)| *at);
    let from = to - span.ms();
    let steps = steps(points, from);
    let max = steps.iter().flat_map(|step| step.2).max().unwrap_or(0);
    let tick = tick(max);
    let ticks = max.div_ceil(tick).max(1);
    let marks = (0..=ticks).rev().map(|at| axis(at * tick));
    let clock = |ms: i64| text::clock(ms.unsigned_abs());
    let times = (0..=3).map(|at| clock(from + span.ms() * at / 3));
    html! {
        figure.chart {
            figcaption { (name) }
            div.plot {
                ol.marks aria-hidden="true" { @for mark in marks { li { (mark) } } }
                svg.lines role="img" viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none"
                    aria-label={ (name) " from " (clock(from)) " to " (clock(to)) " UTC: at most " (text::speed(max)) } {
                    @for at in 0..=ticks {
                        @let y = HEIGHT * at / ticks;
                        path.tick d={ "M0 " (y) "H" (WIDTH) } {}
                    }
                    @for (series, (_, traffic)) in lines.iter().enumerate() {
                        path class={ "line " (traffic.class()) } d=(path(&steps, series, from, span.ms(), tick * ticks)) {}
                    }
                }
                ol.times aria-hidden="true" { @for time in times { li { (time) } } }
            }
            ul.legend {
                @for (line, traffic) in lines {
                    li {
                        svg.key viewBox="0 0 12 12" aria-hidden="true" { path class={ "line " (traffic.class()) } d="M0 6h12" {} }
                        (line)
                    }
                }
                li { "Times are UTC" }
            }
            (data(lines.map(|(name, _)| name), span, points, from, to))
        }
    }
}

/// The rates between the points after `from`: the start and end of each, and its values.
fn steps<const N: usize>(points: &[Point<N>], from: i64) -> Vec<(i64, i64, [u64; N])> {
    let pairs = points.windows(2).filter(|pair| pair[1].0 > from);
    let steps = pairs.map(|pair| {
        let (begin, end) = (pair[0].0, pair[1].0);
        (begin.max(from), end, rate(pair, begin, end))
    });
    steps.collect()
}

/// A step line: each segment has the height of its rate.
fn path<const N: usize>(
    steps: &[(i64, i64, [u64; N])],
    series: usize,
    from: i64,
    length: i64,
    top: u64,
) -> String {
    let x = |at: i64| (at - from) * i64::try_from(WIDTH).unwrap_or(0) * 10 / length;
    let tenths = |value: i64| format!("{}.{}", value / 10, value % 10);
    let y = |value: u64| {
        let high = u128::from(value) * u128::from(HEIGHT * 10) / u128::from(top.max(1));
        i64::try_from(HEIGHT * 10).unwrap_or(0) - i64::try_from(high).unwrap_or(0)
    };
    let mut path = String::new();
    for (begin, end, values) in steps {
        let verb = if path.is_empty() { "M" } else { "L" };
        let (left, right) = (tenths(x(*begin)), tenths(x(*end)));
        path.push_str(&format!(
            "{verb}{left} {}H{right}",
            tenths(y(values[series]))
        ));
    }
    path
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

/// The averages of equal parts of the time, the latest first.
fn data<const N: usize>(
    lines: [&str; N],
    span: ChartSpan,
    points: &[Point<N>],
    from: i64,
    to: i64,
) -> Markup {
    let part = match span {
        ChartSpan::HalfHour => 2 * 60_000,
        ChartSpan::SixHours => 30 * 60_000,
        ChartSpan::Day => 2 * 3_600_000,
    };
    let first = points.first().map_or(to, |(at, _)| (*at).max(from));
    let ends = std::iter::successors(Some(to), |end| Some(end - part));
    let rows = ends.take_while(|end| *end > first).map(|end| {
        let begin = (end - part).max(first);
        (begin, end, rate(points, begin, end))
    });
    let clock = |ms: i64| text::clock(ms.unsigned_abs());
    html! {
        details {
            summary { "Data" }
            table.plain {
                thead { tr { th scope="col" { "Time (UTC)" } @for line in lines { th.number scope="col" { (line) } } } }
                tbody {
                    @for (begin, end, values) in rows {
                        tr {
                            th scope="row" { (clock(begin)) "–" (clock(end)) }
                            @for value in values { td.number { (text::speed(value)) } }
                        }
                    }
                }
            }
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Square {
    /// Its text alternative.
    pub(super) name: String,
    /// Its class in `console.css`: `done`, `failed`, `cancelled`, `waiting` or `running`.
    pub(super) state: &'static str,
    /// How full it is, in percent.
    pub(super) filled: u64,
}

/// A row of squares for each of `rows`. Squares fill up from below, and have a letter.
pub(super) fn grid(name: &str, rows: &[(String, Vec<Square>)]) -> Markup {
    const SIDE: u64 = 16;
    const PITCH: u64 = 18;
    const ACROSS: usize = 32;
    let height = |squares: &[Square]| {
        let lines = squares.len().div_ceil(ACROSS).max(1);
        u64::try_from(lines).unwrap_or(1) * PITCH
    };
    let position = |at: usize| {
        let (x, y) = (at % ACROSS, at / ACROSS);
        let to = |of: usize| u64::try_from(of).unwrap_or(0) * PITCH;
        (to(x), to(y))
    };
    let width = u64::try_from(ACROSS).unwrap_or(0) * PITCH;
    html! {
        figure {
            figcaption { (name) }
            @for (row, squares) in rows {
                p.row { (row) }
                svg.grid role="img" viewBox={ "0 0 " (width) " " (height(squares)) } aria-label={ (row) ": " (tally(squares)) } {
                    @for (at, square) in squares.iter().enumerate() {
                        @let (x, y) = position(at);
                        @let filled = square.filled.min(100) * SIDE / 100;
                        g class=(square.state) {
                            title { (square.name) }
                            rect.empty x=(x) y=(y) width=(SIDE) height=(SIDE) {}
                            rect.full x=(x) y=(y + SIDE - filled) width=(SIDE) height=(filled) {}
                            text x=(x + SIDE / 2) y=(y + SIDE - 4) { (letter(square.state)) }
                        }
                    }
                }
            }
            p.legend { "✓ done, ▸ running, · waiting, × failed, – cancelled; a square fills up as bytes arrive." }
        }
    }
}

fn letter(state: &str) -> &'static str {
    match state {
        "done" => "✓",
        "running" => "▸",
        "failed" => "×",
        "cancelled" => "–",
        _ => "·",
    }
}

fn tally(squares: &[Square]) -> String {
    let count = |state: &str| {
        squares
            .iter()
            .filter(|square| square.state == state)
            .count()
    };
    let states = ["done", "running", "waiting", "failed", "cancelled"];
    let counts = states.map(|state| (state, count(state)));
    let counts = counts.iter().filter(|(_, count)| *count > 0);
    let summaries: Vec<_> = counts
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    format!("{} of {} nodes", summaries.join(", "), squares.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const MIB: u64 = 1 << 20;

    /// Two minutes of data, the second with 60 MiB.
    fn short() -> Vec<Point<1>> {
        let at = 1_800_000_000_000;
        vec![(at, [0]), (at + MINUTE, [0]), (at + 2 * MINUTE, [60 * MIB])]
    }

    #[test]
    fn a_chart_has_the_scale_of_its_span() {
        let points = short();
        let (from, to) = (points[2].0 - ChartSpan::HalfHour.ms(), points[2].0);
        let steps = steps(&points, from);
        assert_eq!(steps[1].2, [MIB]);
        // Two of thirty minutes are the last fifteenth of the width.
        let path = path(&steps, 0, from, ChartSpan::HalfHour.ms(), MIB);
        assert_eq!(path, "M560.0 160.0H580.0L580.0 0.0H600.0");
        let drawn = chart(
            "Traffic",
            [("Sent", Traffic::Client)],
            ChartSpan::HalfHour,
            &points,
        )
        .into_string();
        for part in ["<li>1 MiB/s</li>", "<li>512 KiB/s</li>", "<li>0</li>"] {
            assert!(drawn.contains(part), "{part}: {drawn}");
        }
        let times = (0..=3).map(|at| text::clock((from + at * 10 * MINUTE).unsigned_abs()));
        for time in times {
            assert!(drawn.contains(&format!("<li>{time}</li>")), "{time}");
        }
        assert_eq!(text::clock(to.unsigned_abs()).len(), 5);
    }

    #[test]
    fn the_table_has_the_busy_minute() {
        let drawn = chart(
            "Traffic",
            [("Sent", Traffic::Client)],
            ChartSpan::HalfHour,
            &short(),
        )
        .into_string();
        // A row for the two minutes that there are, with their average.
        assert_eq!(drawn.matches("512.0 KiB/s").count(), 1, "{drawn}");
        assert_eq!(drawn.matches("<tr>").count(), 2, "{drawn}");
        let none =
            chart::<1>("Traffic", [("Sent", Traffic::Client)], ChartSpan::Day, &[]).into_string();
        assert_eq!(none.matches("<tr>").count(), 1);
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

    #[test]
    fn a_bar_is_full() {
        let part = |name, value| BarPart {
            name,
            value,
            traffic: Traffic::Store,
        };
        let parts = [part("a", 1), part("b", 1), part("c", 1)];
        let drawn = bar("Sources", &parts).into_string();
        assert!(drawn.contains("x=\"400\" width=\"200\""), "{drawn}");
        assert!(drawn.contains("a 34 %, b 33 %, c 33 %"), "{drawn}");
    }
}
