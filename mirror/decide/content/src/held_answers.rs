//! Follows each registry from the first request for which held content could stand in, until a
//! probe finds it healthy.
//!
//! Meanwhile the node counts the registry's failures, names it to the chart's sidecar, and is
//! degraded. Held answers do not expire, so a mirror that has lost a route which the runtime still
//! has would otherwise go unnoticed.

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
use crate::failure_count::{FailedAttempt, FailureCount, PROBED_EVERY};

/// The shortest pause between probes, when the registry is healthy or has just answered.
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// After the last request for held content.
const PROBED_FOR: Duration = Duration::from_secs(3600);
/// With more, the remedy would not fit into a report to the manager.
const MAX_NAMED: usize = 2;

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct HeldAnswers {
    watched: Arc<Mutex<BTreeMap<RegistryName, WatchedRegistry>>>,
    has_added: Arc<Notify>,
}

/// What has become of held content that a request has met. The greatest one decides the advice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HeldUse {
    Other,
    /// The client gets a held tag only with other settings.
    TagNeedsSetting,
    TagServed,
}

#[derive(Debug)]
struct WatchedRegistry {
    last_use_at: Instant,
    used: HeldUse,
    count: Option<FailureCount>,
    /// The last verdict other than healthy, and the time of the first.
    finding: Option<(RegistryHealth, SystemTime)>,
    /// Shortens the pause before the next probe.
    has_news: Arc<Notify>,
}

impl ContentService {
    /// The check for the node's health.
    pub fn watch_held_answers(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let answers = self.0.held_answers.clone();
        move || answers.describe()
    }

    /// The registries that are being followed. Waits until there is one, or the process stops.
    pub async fn failing_registries(&self) -> Vec<RegistryName> {
        let answers = &self.0.held_answers;
        let added = answers.has_added.notified();
        if answers.watched.lock().is_empty() {
            tokio::select! {
                () = added => {}
                () = self.0.public.parts().shutdown.draining() => {}
            }
        }
        answers.watched.lock().keys().cloned().collect()
    }

    /// The registry has failed a request for content that the cluster holds.
    pub(crate) fn record_held_use(&self, repository: &Repository, used: HeldUse) {
        if !serves_models(&repository.registry) {
            self.follow(repository, |it| it.used = it.used.max(used));
        }
    }

    /// Adds a failed request for a held tag to the registry's count.
    pub(crate) fn count_failure(
        &self,
        repository: &Repository,
        attempt: FailedAttempt,
    ) -> FailureCount {
        self.follow(repository, |it| {
            *it.count.insert(FailureCount::after(it.count, attempt))
        })
    }

    pub(crate) fn has_stayed_down(&self, registry: &RegistryName) -> bool {
        let watched = self.0.held_answers.watched.lock();
        let count = watched.get(registry).and_then(|it| it.count);
        count.is_some_and(|it| it.is_outage_at(Instant::now()))
    }

    /// The registry has served a tag, which ends its outage.
    pub(crate) async fn record_current_answer(&self, repository: &Repository) {
        if self.0.hangs.0.contains_key(&repository.registry) {
            self.0.hangs.0.invalidate(&repository.registry).await;
        }
        if let Some(registry) = self
            .0
            .held_answers
            .watched
            .lock()
            .get_mut(&repository.registry)
        {
            registry.count = None;
            registry.has_news.notify_one();
        }
    }

    fn follow<T>(
        &self,
        repository: &Repository,
        change: impl FnOnce(&mut WatchedRegistry) -> T,
    ) -> T {
        let mut watched = self.0.held_answers.watched.lock();
        let registry = watched
            .entry(repository.registry.clone())
            .or_insert_with(|| {
                let has_news = Arc::<Notify>::default();
                let probes = self
                    .clone()
                    .probe_while_needed(repository.clone(), has_news.clone());
                let shutdown = self.0.public.parts().shutdown.clone();
                shutdown.clone().spawn(async move {
                    tokio::select! {
                        () = probes => {}
                        () = shutdown.draining() => {}
                    }
                });
                self.0.held_answers.has_added.notify_waiters();
                WatchedRegistry {
                    last_use_at: Instant::now(),
                    used: HeldUse::Other,
                    count: None,
                    finding: None,
                    has_news,
                }
            });
        registry.last_use_at = Instant::now();
        registry.has_news.notify_one();
        change(registry)
    }

    async fn probe_while_needed(self, repository: Repository, has_news: Arc<Notify>) {
        let (watched, name) = (&self.0.held_answers.watched, &repository.registry);
        loop {
            let (began_at, now) = (Instant::now(), system_time());
            let health = self.0.resolver.health(&repository).await;
            let pause = watched
                .lock()
                .get_mut(name)
                .map(|it| it.record_probe(health, (began_at, now)));
            sleep(MIN_PAUSE).await;
            let _ = timeout(
                pause.unwrap_or_default().saturating_sub(MIN_PAUSE),
                has_news.notified(),
            )
            .await;
            let mut watched = watched.lock();
            let goes_on = watched.get(name).is_some_and(|it| {
                it.last_use_at > began_at
                    || it.finding.is_some() && it.last_use_at.elapsed() < PROBED_FOR
            });
            if !goes_on {
                watched.remove(name);
                return;
            }
        }
    }
}

impl WatchedRegistry {
    /// Returns the pause before the next probe. The registry may be back and fail again within it,
    /// so it is short while clients pull.
    fn record_probe(
        &mut self,
        health: RegistryHealth,
        (asked_at, time): (Instant, SystemTime),
    ) -> Duration {
        // `assume_down` has a finding of its own, and shows nothing about the registry.
        if matches!(
            health,
            RegistryHealth::Healthy | RegistryHealth::Down(DownCause::Assumed)
        ) {
            (self.finding, self.count) = (None, None);
            return MIN_PAUSE;
        }
        self.finding = Some((health, self.finding.map_or(time, |it| it.1)));
        // A probe gives up sooner than a client, so it only continues an outage that clients have
        // met.
        if self.count.is_some_and(|it| it.is_outage_at(asked_at)) {
            let attempt = FailedAttempt {
                asked_at,
                failed_at: Instant::now(),
                is_hang: false,
            };
            self.count = Some(FailureCount::after(self.count, attempt));
        }
        (self.last_use_at.elapsed() / 2).min(PROBED_EVERY)
    }
}

impl HeldAnswers {
    fn describe(&self) -> Option<String> {
        let watched = self.watched.lock();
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
        if watched[*registry].used == HeldUse::TagNeedsSetting {
            return Some(format!(
                "{registry} {health} since {since}, and a client got no held tag. If it is down, add it to assume_down, or for Docker, \
                 Podman and CRI-O run `darner setup --held-tags`. {}",
                remedy(*health)
            ));
        }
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
