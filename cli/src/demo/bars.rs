//! A bar for each node while all of them pull.

use std::convert::Infallible;
use std::time::Duration;

use indicatif::{BinaryBytes, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::cluster::DemoNode;
use super::counts::Fetched;

/// How often the bars update a node's bytes by source.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct DemoBars {
    all: MultiProgress,
    nodes: Vec<ProgressBar>,
    /// Each node's counters at the start of the round.
    before: Vec<Fetched>,
}

impl DemoBars {
    /// Bars up to `size` bytes; `visible` on a terminal only.
    pub(super) fn new(nodes: &[DemoNode], size: u64, visible: bool) -> anyhow::Result<Self> {
        let target = if visible {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let all = MultiProgress::with_draw_target(target);
        let bar = |node: &DemoNode| {
            let bar = all.add(ProgressBar::new(size).with_style(style()));
            bar.set_prefix(node.name.clone());
            bar
        };
        let bars = nodes.iter().map(bar).collect();
        let before = nodes.iter().map(DemoNode::fetched);
        Ok(Self {
            nodes: bars,
            before: before.collect::<Result<_, _>>()?,
            all,
        })
    }

    /// In the order of the nodes.
    pub(super) fn of_nodes(&self) -> &[ProgressBar] {
        &self.nodes
    }

    /// Keeps updating each node's bytes by source.
    pub(super) async fn follow(&self, nodes: &[DemoNode]) -> anyhow::Result<Infallible> {
        let mut ticks = tokio::time::interval(REFRESH_INTERVAL);
        loop {
            ticks.tick().await;
            for ((bar, node), before) in self.nodes.iter().zip(nodes).zip(&self.before) {
                bar.set_message(sources(node.fetched()? - *before));
            }
        }
    }

    pub(super) fn clear(&self) {
        // A terminal that is gone needs no clearing.
        let _ = self.all.clear();
    }
}

fn sources(fetched: Fetched) -> String {
    let named = [
        ("upstream", fetched.upstream),
        ("seed", fetched.seed),
        ("peers", fetched.peers),
    ];
    let parts = named.iter().filter(|(_, bytes)| *bytes > 0);
    let parts = parts.map(|(name, bytes)| format!("{name} {}", BinaryBytes(*bytes)));
    parts.collect::<Vec<_>>().join(", ")
}

fn style() -> ProgressStyle {
    let template =
        "{prefix:8} [{bar:15}] {binary_bytes:>10} {binary_bytes_per_sec:>12}  {wide_msg}";
    let style = ProgressStyle::with_template(template);
    style
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_without_bytes_are_omitted() {
        let fetched = Fetched {
            upstream: 0,
            seed: 1 << 20,
            peers: 3 << 20,
        };
        assert_eq!(sources(fetched), "seed 1.00 MiB, peers 3.00 MiB");
        assert_eq!(sources(Fetched::default()), "");
    }
}
