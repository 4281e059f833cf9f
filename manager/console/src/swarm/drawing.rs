//! Draws a rollout: the registry and the seeds on the left, and a row for each zone. An arrow's
//! width follows its rate, or its bytes once the rollout has ended. Each zone also has its arrows
//! as a list, for phones and screen readers.

use darner_api::pulls::views::duration_text;
use darner_manager::sort;
use darner_proto::amounts::SourceBytes;
use darner_proto_reports::pulls::PullOutcome;
use maud::{Html, html};

use super::model::{PullingNode, SwarmRollout, UpstreamReading, from_seeds, sum};
use crate::icons::Icon;
use crate::layout::{BadgeTone, badge};
use crate::picture::{self, BarPart, Traffic};
use crate::search::link;
use crate::{pulls, text};

/// With more nodes, each is a square without a name.
const MAX_NAMED: usize = 24;
/// With more nodes, a square stands for several.
const MAX_SQUARES: usize = 1000;
/// Unfinished nodes that are named below the squares.
const LAGGARDS: usize = 4;
/// The width of the widest arrow in pixels, less that of the thinnest.
const ARROW_RANGE: u64 = 10;
const THINNEST_ARROW: u64 = 2;
/// The heights at which arrows leave the registry and the seeds, in percent.
const REGISTRY_Y: usize = 18;
const SEEDS_Y: usize = 80;

/// What arrows stand for.
#[derive(Debug, Clone, Copy)]
struct ArrowScale {
    is_rate: bool,
    max: u64,
}

impl ArrowScale {
    fn label(self, amount: u64) -> String {
        if self.is_rate {
            text::speed(amount)
        } else {
            text::bytes(amount)
        }
    }

    fn width(self, amount: u64) -> u64 {
        THINNEST_ARROW + text::hundredths(amount, self.max) * ARROW_RANGE / 100
    }

    fn line(self, amount: u64, path: &str) -> Html {
        html! {
            path.pipe d=(path) stroke-width=(self.width(amount)) {}
            path.pulse d=(path) stroke-width=(self.width(amount).div_ceil(2)) {}
        }
    }

    /// The head for a line that ends at the origin and runs to the right, before `transform`.
    fn head(self, amount: u64, transform: &str) -> Html {
        let half = self.width(amount) / 2 + 4;
        html! { path.part transform=(transform) d={ "M0 -" (half) "L10 0L0 " (half) "z" } {} }
    }
}

fn parts(bytes: SourceBytes) -> impl Iterator<Item = BarPart> {
    let parts = [
        ("Peers", bytes.same_zone, Traffic::Peer),
        ("Peers in other zones", bytes.other_zone, Traffic::FarPeer),
        ("Seeds", from_seeds(bytes), Traffic::Seed),
        (
            "Own store",
            bytes.store.saturating_add(bytes.patch),
            Traffic::Store,
        ),
        ("Registry, directly", bytes.registry, Traffic::Registry),
    ];
    let parts = parts.into_iter().filter(|part| part.1 > 0);
    parts.map(|(name, value, traffic)| BarPart {
        name,
        value,
        traffic,
    })
}

pub(super) fn placeholder() -> Html {
    html! {
        section.card.swarm.unused aria-label="Rollout" {
            p.sketch { (Icon::Registry) (Icon::Arrow) (Icon::Seed) (Icon::Arrow) (Icon::Swarm) }
            h2 { "No rollout yet" }
            p { "Pull an image on several nodes, and watch here how they share it. " code { "darner demo --keep" } " runs a sample cluster with its own console." }
        }
    }
}

pub(super) fn rollout(rollout: &SwarmRollout, reading: UpstreamReading) -> Html {
    let is_rate = rollout.is_running();
    let amount: fn(&PullingNode) -> SourceBytes = if is_rate {
        |it| it.rates
    } else {
        |it| it.bytes
    };
    let inflows = Vec::from_iter(
        rollout
            .zones
            .iter()
            .map(|(_, nodes)| sum(nodes.iter().map(amount))),
    );
    let to_seeds = if is_rate {
        rollout.rate_to_seeds(reading)
    } else {
        rollout.through_seeds(amount)
    };
    let arrows = inflows
        .iter()
        .flat_map(|it| parts(*it))
        .filter(|it| it.traffic != Traffic::Store);
    let scale = ArrowScale {
        is_rate,
        max: arrows.map(|it| it.value).fold(to_seeds, u64::max),
    };
    let count = rollout.nodes().count();
    let received = sum(rollout.nodes().map(|it| it.bytes));
    let has_seeds = !rollout.seeds.is_empty() || from_seeds(received) > 0;
    html! {
        section.card.swarm.flowing[is_rate] aria-label="Rollout" {
            (heading(rollout))
            div.stage {
                div.origins {
                    div.origin { span.of-registry { (Icon::Registry) } h3 { "Registry" } p.note { (rollout.registry) } }
                    @if has_seeds { (feed(to_seeds, scale)) (seeds(rollout)) }
                }
                (fan(&inflows, scale))
                div.zones {
                    @for ((name, nodes), inflow) in rollout.zones.iter().zip(&inflows) {
                        div.zone {
                            h3 { (name) " " span.note { (tally(nodes.iter(), rollout)) } }
                            (node_group(nodes, rollout))
                            ul.inflows {
                                @for part in parts(*inflow) { li { (pulls::key(part.traffic)) (part.name) " " strong { (scale.label(part.value)) } } }
                            }
                        }
                        (peer_arrows(*inflow, scale))
                    }
                }
            }
            (picture::bar(&format!("Sources of the {} that nodes received", text::bytes(received.total())), &Vec::from_iter(parts(received))))
            @if count > MAX_NAMED { (laggards(rollout, count)) }
        }
    }
}

fn heading(rollout: &SwarmRollout) -> Html {
    let at_least = if rollout.is_partial { "at least " } else { "" };
    let took = format!(
        "{at_least}{}",
        duration_text(rollout.ended_ms - rollout.started_ms)
    );
    let (tone, state) = match (rollout.is_running(), rollout.nodes().any(has_stopped)) {
        (true, _) => (BadgeTone::Busy, "Rolling out"),
        (false, true) => (BadgeTone::Warning, "Last rollout"),
        (false, false) if rollout.is_partial => (BadgeTone::Calm, "Last rollout"),
        (false, false) => (BadgeTone::Good, "Last rollout"),
    };
    html! {
        div.heading {
            h2 { (badge(tone, state)) " " a href=(link("/pulls", "name", &rollout.name)) { (text::breakable(pulls::short_name(&rollout.name))) } }
            p.note {
                strong { @if rollout.mirrors().next().is_some() { (tally(rollout.mirrors(), rollout)) } @else { (tally(rollout.nodes(), rollout)) } }
                @if rollout.is_running() { " · running for " (took) } @else { " · took " (took) " · " (text::time(rollout.ended_ms)) }
                @if rollout.is_partial { " · only the latest pulls are shown; " a href=(link("/rollout", "image", &rollout.name)) { "check all nodes" } }
            }
        }
    }
}

fn has_stopped(node: &PullingNode) -> bool {
    !matches!(node.outcome, PullOutcome::Running | PullOutcome::Complete)
}

fn percent(node: &PullingNode) -> u64 {
    text::hundredths(node.bytes.total(), node.size_bytes)
}

fn state(node: &PullingNode) -> String {
    match node.outcome {
        PullOutcome::Running => {
            format!("{} % · {}", percent(node), text::speed(node.rates.total()))
        }
        PullOutcome::Complete => match node.ready_ms {
            Some(ready_ms) => format!("ready in {}", duration_text(ready_ms)),
            None => format!("downloaded in {}", duration_text(node.duration_ms)),
        },
        outcome => format!("{} at {} %", outcome.as_str(), percent(node)),
    }
}

/// Such as `3 of 5 done, 1 failed`. A partial rollout has no total.
fn tally<'a>(nodes: impl Iterator<Item = &'a PullingNode>, rollout: &SwarmRollout) -> String {
    let outcomes = Vec::from_iter(nodes.map(|it| it.outcome));
    let count = |outcome: PullOutcome| outcomes.iter().filter(|it| **it == outcome).count();
    let done = count(PullOutcome::Complete);
    let mut tally = if rollout.is_partial {
        format!("at least {done} done")
    } else {
        format!("{done} of {} done", outcomes.len())
    };
    for outcome in [
        PullOutcome::Failed,
        PullOutcome::Cancelled,
        PullOutcome::Unknown,
    ] {
        if count(outcome) > 0 {
            tally += &format!(", {} {}", count(outcome), outcome.as_str());
        }
    }
    tally
}

/// The arrow from the registry down to the seeds.
fn feed(amount: u64, scale: ArrowScale) -> Html {
    html! {
        p.feed.still[amount == 0] {
            svg.of-registry width="24" height="48" aria-hidden="true" {
                (scale.line(amount, "M12 0V37")) (scale.head(amount, "translate(12 37) rotate(90)"))
            }
            strong { @if amount > 0 { "≈ " (scale.label(amount)) } }
        }
    }
}

fn seeds(rollout: &SwarmRollout) -> Html {
    let size = rollout.nodes().map(|it| it.size_bytes).max().unwrap_or(0);
    let bytes = rollout.through_seeds(|it| it.bytes).min(size);
    html! {
        div.origin {
            span.of-seed { (Icon::Seed) } h3 { "Seeds" }
            @if rollout.seeds.is_empty() {
                (pulls::span(size, 0, bytes, Some(Traffic::Seed)))
                p.note { (text::bytes(bytes)) " of " (text::bytes(size)) }
            } @else {
                (node_group(&rollout.seeds, rollout))
            }
        }
    }
}

/// The arrows from the registry and the seeds to the zones, whose rows have equal heights. The
/// lines stretch with the page; their heads and labels do not.
fn fan(inflows: &[SourceBytes], scale: ArrowScale) -> Html {
    let arrows = inflows.iter().enumerate().flat_map(|(row, inflow)| {
        let y = |within: usize| (row * 100 + within) / inflows.len();
        [
            (Traffic::Registry, inflow.registry, REGISTRY_Y, y(28)),
            (Traffic::Seed, from_seeds(*inflow), SEEDS_Y, y(62)),
        ]
    });
    let arrows = Vec::from_iter(arrows.filter(|arrow| arrow.1 > 0));
    html! {
        div.fan {
            svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true" {
                @for (traffic, amount, from, to) in &arrows {
                    g class=(traffic.class()) { (scale.line(*amount, &format!("M0 {from}C35 {from} 20 {to} 60 {to}H100"))) }
                }
            }
            svg aria-hidden="true" {
                @for (traffic, amount, _, to) in &arrows {
                    svg class=(traffic.class()) x="100%" y={ (to) "%" } aria-hidden="true" {
                        (scale.head(*amount, "rotate(0)"))
                        text x="-2" y="-11" text-anchor="end" { (scale.label(*amount)) }
                    }
                }
            }
        }
    }
}

/// A loop for what a zone's nodes send to each other, and an arrow for what they get from other
/// zones.
fn peer_arrows(inflow: SourceBytes, scale: ArrowScale) -> Html {
    let arrows = [
        (
            Traffic::Peer,
            inflow.same_zone,
            "peer to peer",
            "M0 10H26a17 17 0 0 1 0 34H11",
            44,
            25,
        ),
        (
            Traffic::FarPeer,
            inflow.other_zone,
            "from other zones",
            "M48 74H11",
            74,
            72,
        ),
    ];
    html! {
        svg.peers width="168" height=(if inflow.other_zone > 0 { 90 } else { 56 }) aria-hidden="true" {
            @for (traffic, amount, name, path, end, label) in arrows {
                @if amount > 0 {
                    g class=(traffic.class()) {
                        (scale.line(amount, path))
                        (scale.head(amount, &format!("translate(11 {end}) rotate(180)")))
                        text x="58" y=(label) { (scale.label(amount)) }
                        text.note x="58" y=(label + 14) { (name) }
                    }
                }
            }
        }
    }
}

/// Some of a rollout's nodes.
fn node_group(nodes: &[PullingNode], rollout: &SwarmRollout) -> Html {
    let count = rollout.nodes().count();
    if count <= MAX_NAMED {
        return html! { ul.tiles { @for node in nodes { li { (tile(node)) } } } };
    }
    let groups = nodes.chunks(count.div_ceil(MAX_SQUARES));
    html! {
        div.squares role="img" aria-label=(tally(nodes.iter(), rollout)) {
            @for node in groups.filter_map(|group| group.iter().min_by_key(|it| lead(it))) {
                i class=(node.outcome.as_str()) data-fifths=(percent(node) / 20) title={ (node.name) ": " (state(node)) } {}
            }
        }
    }
}

/// Orders nodes so that those that need attention come first.
fn lead(node: &PullingNode) -> (bool, u64) {
    (!has_stopped(node), percent(node))
}

/// A ring that fills up in the colours of the node's sources.
fn tile(node: &PullingNode) -> Html {
    let arcs = parts(node.bytes).scan(0_u64, |bytes, part| {
        let from = text::hundredths(*bytes, node.size_bytes);
        *bytes = bytes.saturating_add(part.value);
        Some((
            part.traffic,
            from,
            text::hundredths(*bytes, node.size_bytes) - from,
        ))
    });
    html! {
        a class=(node.outcome.as_str()) href={ "/pulls/" (node.pull) } title=(node.name) {
            svg.ring viewBox="-20 -20 40 40" aria-hidden="true" {
                circle.rest r="16" {}
                @for (traffic, from, length) in arcs {
                    circle class=(traffic.class()) r="16" pathLength="100" stroke-dasharray={ "0 " (from) " " (length) " 100" } {}
                }
                @if node.outcome == PullOutcome::Complete { path d="M-6 0l4 4 8-8" {} }
                @if has_stopped(node) { path d="M-5 -5l10 10m0-10l-10 10" {} }
            }
            strong { (node.name) } " " span.note { (state(node)) }
        }
    }
}

fn laggards(rollout: &SwarmRollout, count: usize) -> Html {
    let mut nodes = Vec::from_iter(
        rollout
            .nodes()
            .filter(|it| it.outcome != PullOutcome::Complete),
    );
    sort::by_key(&mut nodes, |it| lead(it));
    html! {
        @if !nodes.is_empty() {
            div.laggards { h3 { "Furthest behind" } ul.tiles { @for node in nodes.iter().take(LAGGARDS) { li { (tile(node)) } } } }
        }
        @if count > MAX_SQUARES { p.note { "A square shows the slowest of " (count.div_ceil(MAX_SQUARES)) " nodes." } }
    }
}
