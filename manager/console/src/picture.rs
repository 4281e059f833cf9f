//! Pictures as inline SVG. Each has a text alternative and a table of its data, and no information
//! depends on colour alone.

use maud::{Html, html};

use super::text;

pub(super) mod chart;
pub(super) mod heat;
pub(super) mod pieces;

const WIDTH: u64 = 600;

/// A kind of traffic. Each has one colour on all pages: the strongest for what peers save, and grey
/// for registries.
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
pub(super) fn bar(name: &str, parts: &[BarPart]) -> Html {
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
pub(super) fn grid(name: &str, rows: &[(String, Vec<Square>)]) -> Html {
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
