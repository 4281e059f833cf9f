//! Degrades the node's health while it serves held answers for a registry that is not healthy.
//!
//! Such answers do not expire. So a mirror that has lost a route which the runtime still has would serve old tags unnoticed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darner_mirror_upstream::{DownCause, FailingCause, RegistryHealth, serves_models};
use darner_proto::name::{RegistryName, Repository};
use darner_service::clock::system_time;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::ContentService;

const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest pause between probes, when the registry is healthy or has just answered.
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// After the last held answer.
const PROBED_FOR: Duration = Duration::from_secs(3600);
/// With more, the remedy would not fit into a report to the manager.
const MAX_NAMED: usize = 2;

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct HeldAnswers(Arc<Mutex<BTreeMap<RegistryName, WatchedRegistry>>>);

#[derive(Debug)]
struct WatchedRegistry {
    last_answer_at: Instant,
    /// The last verdict other than healthy, and the time of the first.
    finding: Option<(RegistryHealth, SystemTime)>,
    has_answered: Arc<Notify>,
}

impl ContentService {
    /// The check for the node's health.
    pub fn watch_held_answers(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let answers = self.0.held_answers.clone();
        move || answers.describe()
    }

    /// A client has got held content, since its request to the registry has failed.
    pub(crate) fn record_held_answer(&self, repository: &Repository) {
        let mut watched = self.0.held_answers.0.lock();
        if let Some(registry) = watched.get_mut(&repository.registry) {
            registry.last_answer_at = Instant::now();
        } else if !serves_models(&repository.registry) {
            let registry = WatchedRegistry {
                last_answer_at: Instant::now(),
                finding: None,
                has_answered: Arc::default(),
            };
            let probes = self
                .clone()
                .probe_while_needed(repository.clone(), registry.has_answered.clone());
            watched.insert(repository.registry.clone(), registry);
            let shutdown = self.0.public.parts().shutdown.clone();
            shutdown.clone().spawn(async move {
                tokio::select! {
                    () = probes => {}
                    () = shutdown.draining() => {}
                }
            });
        }
    }

    /// The registry has confirmed a client's request, so an outage may be over.
    pub(crate) async fn record_current_answer(&self, repository: &Repository) {
        if self.0.hangs.0.contains_key(&repository.registry) {
            self.0.hangs.0.invalidate(&repository.registry).await;
        }
        if let Some(registry) = self.0.held_answers.0.lock().get(&repository.registry) {
            registry.has_answered.notify_one();
        }
    }

    async fn probe_while_needed(self, repository: Repository, has_answered: Arc<Notify>) {
        loop {
            let (began_at, now) = (Instant::now(), system_time());
            let health = self.0.resolver.health(&repository).await;
            // `assume_down` has a finding of its own.
            let is_reported = !matches!(
                health,
                RegistryHealth::Healthy | RegistryHealth::Down(DownCause::Assumed)
            );
            if let Some(registry) = self.0.held_answers.0.lock().get_mut(&repository.registry) {
                let since = registry.finding.map_or(now, |it| it.1);
                registry.finding = is_reported.then_some((health, since));
            }
            sleep(MIN_PAUSE).await;
            if is_reported {
                let _ = timeout(PROBE_INTERVAL - MIN_PAUSE, has_answered.notified()).await;
            }
            let mut watched = self.0.held_answers.0.lock();
            let goes_on = watched.get(&repository.registry).is_some_and(|it| {
                it.last_answer_at > began_at
                    || is_reported && it.last_answer_at.elapsed() < PROBED_FOR
            });
            if !goes_on {
                watched.remove(&repository.registry);
                return;
            }
        }
    }
}

impl HeldAnswers {
    fn describe(&self) -> Option<String> {
        let watched = self.0.lock();
        let findings = watched
            .iter()
            .filter_map(|(name, it)| Some((name, it.finding?)));
        let mut findings = Vec::from_iter(findings);
        findings.sort_by_key(|(registry, (_, since))| (*since, *registry));
        let ((registry, (health, since)), others) = findings.split_first()?;
        // The manager gets 300 bytes of this, so further registries are only named.
        let names =
            Vec::from_iter(others.iter().take(MAX_NAMED).map(|it| it.0.as_str())).join(", ");
        let others = match others.len() {
            0 => String::new(),
            1..=MAX_NAMED => format!(" It also does for {names}."),
            all => format!(" It also does for {names} and {} more.", all - MAX_NAMED),
        };
        let since = humantime::format_rfc3339_seconds(*since);
        Some(format!(
            "{registry} {health}, so Darner serves its held images since {since}, and tags may be old.{others} {}",
            remedy(*health)
        ))
    }
}

fn remedy(health: RegistryHealth) -> &'static str {
    match health {
        RegistryHealth::Down(DownCause::NoConnection | DownCause::Silence)
        | RegistryHealth::Failing(FailingCause::Connection) => {
            "If the registry works for the runtime, give Darner the same route or proxy"
        }
        RegistryHealth::Failing(FailingCause::Certificate) => {
            "Add its CA to the node's trust store"
        }
        RegistryHealth::Failing(FailingCause::RateLimit) => "Credentials for it raise the limit",
        RegistryHealth::RefusingNode => "Give the node another address, or a proxy",
        _ => "This ends when the registry works again",
    }
}
