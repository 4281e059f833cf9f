//! Runs one history, and tells what led to its first failure.

use std::cell::Cell;
use std::fmt::{self, Write as _};
use std::sync::Once;
use std::time::Duration;

use anyhow::{Result, bail};
use darner_e2e::machine::setting;
use tracing_subscriber::fmt::format::Writer;

use crate::check::Violation;
use crate::event::AgingEvent;
use crate::history::History;
use crate::replay::HistoryReplay;
use crate::simulation::{elapsed, host_name};

const MAX_VIOLATIONS: usize = 5;

thread_local! {
    /// A runtime goes on after one of its tasks has panicked.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn run(history: &History) -> Result<()> {
    observe_nodes();
    HAS_PANICKED.set(false);
    let mut replay = HistoryReplay::start(history.topology, history.opening)?;
    let mut done = Vec::new();
    for event in &history.events {
        tracing::info!(target: "darner_histories", "{} {event}", time(replay.now()));
        done.push((replay.now(), event));
        let mut violations = replay.apply(event).unwrap_or_else(|error| {
            vec![Violation {
                subject: event.subject(),
                text: format!("{error:#}"),
            }]
        });
        if HAS_PANICKED.get() {
            violations.push(Violation::of_cluster("a node has panicked".to_owned()));
        }
        if !violations.is_empty() {
            bail!(
                "{:?}, open {:?}\n{}",
                history.topology,
                history.opening,
                story(&done, &violations)?
            );
        }
    }
    Ok(())
}

/// Leaves out the events of other repositories than that of the first violation, unless they share
/// its base layer.
fn story(done: &[(Duration, &AgingEvent)], violations: &[Violation]) -> Result<String> {
    let mut related = Vec::from_iter(violations[0].subject.map(|it| it.0));
    let base = violations[0].subject.and_then(|it| it.1);
    let subjects = done.iter().filter_map(|it| it.1.subject());
    related.extend(
        subjects
            .filter(|it| base.is_some() && it.1 == base)
            .map(|it| it.0),
    );
    let matters = |event: &AgingEvent| {
        related.is_empty() || event.subject().is_none_or(|it| related.contains(&it.0))
    };
    let mut story = String::new();
    for (at, event) in done.iter().filter(|(_, event)| matters(event)) {
        writeln!(story, "  {} {event}", time(*at))?;
    }
    for violation in violations.iter().take(MAX_VIOLATIONS) {
        writeln!(story, "FAILED: {}", violation.text)?;
    }
    if let Some(more @ 1..) = violations.len().checked_sub(MAX_VIOLATIONS) {
        writeln!(story, "and {more} more")?;
    }
    Ok(story)
}

fn time(since_start: Duration) -> String {
    let (seconds, millis) = (since_start.as_secs(), since_start.subsec_millis());
    format!(
        "{:3}:{:02}:{:02}.{millis:03}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    )
}

fn observe_nodes() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            usual(panic);
        }));
        if let Some(filter) = setting("DARNER_HISTORY_LOG") {
            let timer: fn(&mut Writer<'_>) -> fmt::Result = |out| match host_name() {
                name if name.is_empty() => Ok(()),
                name => write!(out, "{} {name}", time(elapsed())),
            };
            tracing_subscriber::fmt()
                .with_env_filter(format!("darner_histories=info,{filter}"))
                .with_timer(timer)
                .with_ansi(false)
                .init();
        }
    });
}
