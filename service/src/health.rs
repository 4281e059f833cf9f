//! Readiness: the process is ready if every registered part is.
//!
//! A *degraded* part works, but lacks something that an operator should fix. The process stays
//! ready, so that clients are not sent elsewhere. Parts report this themselves, or a check finds it
//! on demand ([`ProcessHealth::add_check`]). A *note* ([`is_note`]) is shown to operators too, but
//! changes no metric, event or exit status.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use darner_proto_reports::shortcoming::{Shortcoming, is_note};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use crate::metrics::MetricsRegistry;

/// Interval at which metrics and events of degraded parts are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

type PartStates = BTreeMap<&'static str, PartState>;

#[derive(Debug, Clone, PartialEq, Eq)]
enum PartState {
    Ready,
    Degraded(String),
    NotReady(String),
}

/// Clones share the parts.
#[derive(Debug, Clone, Default)]
pub struct ProcessHealth {
    parts: Arc<watch::Sender<PartStates>>,
    checks: Arc<Mutex<Vec<HealthCheck>>>,
}

/// A check that returns what is missing, if anything.
struct HealthCheck {
    name: &'static str,
    missing: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PartLabel {
    part: &'static str,
}

/// A handle with which one part reports its state.
#[derive(Debug, Clone)]
pub struct HealthPart {
    name: &'static str,
    health: ProcessHealth,
}

impl ProcessHealth {
    /// Registers a part that is not ready yet.
    pub fn part(&self, name: &'static str) -> HealthPart {
        let part = HealthPart {
            name,
            health: self.clone(),
        };
        part.not_ready("starting");
        part
    }

    /// Adds a check that runs whenever the health is requested. `missing` returns what this process
    /// lacks.
    pub fn add_check(
        &self,
        name: &'static str,
        missing: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) {
        let missing = Box::new(missing);
        self.checks().push(HealthCheck { name, missing });
    }

    fn checks(&self) -> MutexGuard<'_, Vec<HealthCheck>> {
        self.checks.lock()
    }

    /// The parts that are not ready, with the reasons; empty if the process is ready.
    pub fn waiting_for(&self) -> Vec<(&'static str, String)> {
        self.parts(|state| match state {
            PartState::NotReady(reason) => Some(reason.clone()),
            PartState::Ready | PartState::Degraded(_) => None,
        })
    }

    /// The degraded parts, with the reasons.
    pub fn degraded(&self) -> Vec<(&'static str, String)> {
        let mut degraded = self.parts(|state| match state {
            PartState::Degraded(reason) => Some(reason.clone()),
            PartState::Ready | PartState::NotReady(_) => None,
        });
        degraded.extend(self.run_checks(|name| !is_note(name)));
        degraded
    }

    /// What the check with this name finds missing.
    pub fn problem_of(&self, name: &str) -> Option<String> {
        let checks = self.checks();
        (checks.iter().find(|check| check.name == name)?.missing)()
    }

    /// The notes, by part.
    pub fn notes(&self) -> Vec<(&'static str, String)> {
        self.run_checks(is_note)
    }

    fn run_checks(&self, is_wanted: fn(&str) -> bool) -> Vec<(&'static str, String)> {
        let checks = self.checks();
        let wanted = checks.iter().filter(|check| is_wanted(check.name));
        let found = wanted.filter_map(|check| Some((check.name, (check.missing)()?)));
        found.collect()
    }

    /// Returns a function that lists the degraded parts and then the notes, without keeping them
    /// alive.
    pub fn shortcomings(&self) -> impl Fn() -> Vec<Shortcoming> + Send + Sync + 'static {
        let (parts, checks) = (Arc::downgrade(&self.parts), Arc::downgrade(&self.checks));
        move || {
            let health = parts.upgrade().zip(checks.upgrade());
            let health = health.map(|(parts, checks)| Self { parts, checks });
            let found = health.iter().flat_map(|it| [it.degraded(), it.notes()]);
            found
                .flatten()
                .map(|(part, reason)| Shortcoming {
                    part: part.to_owned(),
                    reason,
                })
                .collect()
        }
    }

    /// Reports degraded parts as a metric, and to `publish` with their reasons.
    pub async fn report(
        &self,
        metrics: &MetricsRegistry,
        mut publish: impl AsyncFnMut(Vec<(&'static str, String)>),
    ) -> Infallible {
        let degraded: Family<PartLabel, Gauge> = metrics.add(
            "degraded",
            "1 while this part of the process lacks something: `/readyz` says what, and what to do",
        );
        let mut known: BTreeMap<&'static str, bool> = BTreeMap::new();
        loop {
            let now = self.degraded();
            known
                .values_mut()
                .for_each(|is_degraded| *is_degraded = false);
            known.extend(now.iter().map(|(part, _)| (*part, true)));
            for (&part, &is_degraded) in &known {
                let gauge = degraded.get_or_create(&PartLabel { part });
                gauge.set(i64::from(is_degraded));
            }
            publish(now).await;
            crate::beat::sleep_within(REPORT_INTERVAL).await;
        }
    }

    /// Completes when the process is ready.
    pub async fn ready(&self) {
        self.until(|parts| !parts.values().any(PartState::is_not_ready))
            .await;
    }

    /// Completes when the process is not ready.
    pub async fn not_ready(&self) {
        self.until(|parts| parts.values().any(PartState::is_not_ready))
            .await;
    }

    fn parts(&self, reason: impl Fn(&PartState) -> Option<String>) -> Vec<(&'static str, String)> {
        let parts = self.parts.borrow();
        let states = parts.iter();
        states
            .filter_map(|(name, state)| Some((*name, reason(state)?)))
            .collect()
    }

    async fn until(&self, holds: impl FnMut(&PartStates) -> bool) {
        let mut parts = self.parts.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        let _ = parts.wait_for(holds).await;
    }
}

impl fmt::Debug for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartState {
    fn is_not_ready(&self) -> bool {
        matches!(self, Self::NotReady(_))
    }
}

impl HealthPart {
    /// The part works and lacks nothing.
    pub fn ready(&self) {
        self.set(PartState::Ready);
    }

    /// The part works, but lacks something.
    pub fn degraded(&self, reason: impl Into<String>) {
        self.set(PartState::Degraded(reason.into()));
    }

    /// The part does not work.
    pub fn not_ready(&self, reason: impl Into<String>) {
        self.set(PartState::NotReady(reason.into()));
    }

    fn set(&self, state: PartState) {
        self.health.parts.send_modify(|parts| {
            parts.insert(self.name, state);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_is_ready_when_every_part_is() {
        let health = ProcessHealth::default();
        let (one, other) = (health.part("one"), health.part("other"));
        one.ready();
        other.not_ready("no scheduler");
        let expected = vec![("other", "no scheduler".to_owned())];
        assert_eq!(health.waiting_for(), expected);
        let (waited, ()) = tokio::join!(
            async {
                health.ready().await;
                health.waiting_for()
            },
            async { other.ready() }
        );
        assert!(waited.is_empty());
        one.degraded("works from memory");
        assert!(health.waiting_for().is_empty());
        let expected = vec![("one", "works from memory".to_owned())];
        assert_eq!(health.degraded(), expected);
        one.not_ready("stopping");
        assert!(health.degraded().is_empty());
        health.add_check("disk", || Some("is gone".to_owned()));
        health.add_check("manager", || None);
        assert_eq!(health.degraded(), [("disk", "is gone".to_owned())]);
        health.not_ready().await;
    }

    #[test]
    fn a_note_degrades_nothing_and_reaches_the_manager_last() {
        let health = ProcessHealth::default();
        health.add_check("cpu", || Some("is short".to_owned()));
        health.add_check("disk", || Some("is gone".to_owned()));
        assert_eq!(health.degraded(), [("disk", "is gone".to_owned())]);
        assert_eq!(health.notes(), [("cpu", "is short".to_owned())]);
        let reported = health.shortcomings()().into_iter().map(|it| it.part);
        assert_eq!(Vec::from_iter(reported), ["disk", "cpu"]);
    }
}
