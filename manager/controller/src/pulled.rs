//! Follows the kubelets' `Pulled` events, to learn how long pods wait for images. A mirror sees
//! neither the kubelet's queue nor the unpacking after the last byte.
//!
//! [`event`] parses and [`matching`] decides. Without the permission, or without events, pulls only
//! lack these times.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use darner_manager::pulls::wait_writer::PodWaitWriter;
use darner_proto::name::Repository;
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesError, call};
use futures_util::TryStreamExt as _;
use kube::Client;
use kube::api::{WatchEvent, WatchParams};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::mirror_pods::MirrorPods;

mod event;
mod matching;
#[cfg(test)]
mod tests;

use event::{EventFields, KubeletPull};
use matching::{EventVerdict, PendingEvent, PendingEvents};

const PERMISSION: &str = "watch events";
const SELECTOR: &str = "reason=Pulled,involvedObject.kind=Pod";
/// The API server ends a watch after this time. A connection that lasts much longer is dead.
const WATCH_SECONDS: u32 = 240;
const WATCH_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 20);
/// The time from one watch to the next, which grows while they end sooner.
const RETRY: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(60));
const TICK: Duration = Duration::from_secs(1);
const EVENTS_OF_TICK: usize = 512;
const EVENTS_OF_QUERY: usize = 64;

pub(super) struct PulledEvents {
    pending: Mutex<PendingEvents>,
    mirrors: Option<MirrorPods>,
    /// Darner's own image cannot come through the mirror that it starts.
    own_repository: Option<Repository>,
    started: Instant,
}

impl PulledEvents {
    pub(super) fn new(mirrors: Option<MirrorPods>, own_repository: Option<Repository>) -> Self {
        Self {
            pending: Mutex::default(),
            mirrors,
            own_repository,
            started: Instant::now(),
        }
    }

    pub(super) async fn run(self, client: Client, writer: PodWaitWriter) {
        tokio::join!(self.follow(client), self.store(writer));
    }

    async fn follow(&self, client: Client) {
        let (mut version, mut pause, mut last_error) = (None, RETRY.first, None);
        loop {
            let next = Instant::now() + pause;
            let watched = timeout(WATCH_TIMEOUT, self.watch(&client, &mut version)).await;
            let error = watched
                .ok()
                .and_then(Result::err)
                .map(|error| with_causes(&error));
            if error.is_some() && error != last_error {
                tracing::warn!(
                    error,
                    "the kubelets' events cannot be read, so pulls lack the waits of their pods; retrying"
                );
            }
            last_error = error;
            pause = if Instant::now() < next {
                RETRY.after(pause)
            } else {
                RETRY.first
            };
            sleep_until(next).await;
        }
    }

    /// There is no list before the watch: tenants decide the size of events, and a watch needs
    /// memory for only one. Without a `version` to resume from, the watch begins with the events
    /// that exist.
    async fn watch(
        &self,
        client: &Client,
        version: &mut Option<String>,
    ) -> Result<(), KubernetesError> {
        let failed = |error| KubernetesError::new(error, PERMISSION);
        let parameters = WatchParams::default()
            .fields(SELECTOR)
            .timeout(WATCH_SECONDS);
        let request = kube::core::Request::new("/api/v1/events")
            .watch(&parameters, version.take().as_deref().unwrap_or("0"));
        let request = request.map_err(|error| failed(kube::Error::BuildRequest(error)))?;
        let mut events =
            pin!(call(PERMISSION, client.request_events::<EventFields>(request)).await?);
        while let Some(event) = events.try_next().await.map_err(failed)? {
            *version = Some(match event {
                WatchEvent::Added(event) | WatchEvent::Modified(event) => {
                    if let Some(pull) = KubeletPull::parse(&event) {
                        self.pending
                            .lock()
                            .add(pull, self.started.elapsed(), now_ms());
                    }
                    event.metadata.resource_version
                }
                WatchEvent::Deleted(event) => event.metadata.resource_version,
                WatchEvent::Bookmark(mark) => mark.metadata.resource_version,
                WatchEvent::Error(status) => {
                    *version = None;
                    let has_expired = status.code == http::StatusCode::GONE.as_u16();
                    return if has_expired {
                        Ok(())
                    } else {
                        Err(failed(kube::Error::Api(status)))
                    };
                }
            });
        }
        Ok(())
    }

    async fn store(&self, mut writer: PodWaitWriter) {
        loop {
            sleep(TICK).await;
            let mut due = self
                .pending
                .lock()
                .take_due(self.started.elapsed(), EVENTS_OF_TICK);
            while !due.is_empty() {
                let batch = Vec::from_iter(due.drain(..due.len().min(EVENTS_OF_QUERY)));
                let again = self.store_batch(&mut writer, batch).await;
                let mut pending = self.pending.lock();
                again
                    .into_iter()
                    .for_each(|it| pending.retry(it, self.started.elapsed()));
            }
        }
    }

    /// Returns the events to try again. The manager's health reports a database that fails.
    async fn store_batch(
        &self,
        writer: &mut PodWaitWriter,
        batch: Vec<PendingEvent>,
    ) -> Vec<PendingEvent> {
        let nodes = BTreeSet::from_iter(batch.iter().map(|it| &it.pull.node));
        let first = batch
            .iter()
            .map(|it| *it.window().start())
            .min()
            .unwrap_or(0);
        let last = batch.iter().map(|it| *it.window().end()).max().unwrap_or(0);
        let Ok(ended) = writer.ended_pulls(&nodes, first..=last).await else {
            return batch;
        };
        let starts = self
            .mirrors
            .as_ref()
            .map(|it| it.starts(&nodes))
            .unwrap_or_default();
        let (mut waits, mut matched, mut again) = (Vec::new(), Vec::new(), Vec::new());
        for event in batch {
            let is_own = self.own_repository.as_ref() == Some(&event.pull.image.repository);
            let mirror = starts.get(&event.pull.node).copied().filter(|_| !is_own);
            match event.judge(&ended, mirror, self.started.elapsed()) {
                EventVerdict::Store(wait) => {
                    waits.push(*wait);
                    matched.push(event);
                }
                EventVerdict::Retry => again.push(event),
                EventVerdict::Ignore => {}
            }
        }
        if writer.store(waits, now_ms()).await.is_err() {
            again.append(&mut matched);
        }
        again
    }
}
