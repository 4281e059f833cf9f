//! Whether the DaemonSet of this pod has been deleted, as `helm uninstall` does. No later pod will
//! then use the data that this pod keeps on its node.
//!
//! Only the API server's own word counts, about a DaemonSet that this process has seen. An
//! uninstall also deletes the pod's Role and service account, so a request at the pod's end is
//! mostly refused, and a refusal proves nothing. A watch is authorised only when it begins: it
//! still delivers the deletion.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use darner_service::backoff::Pauses;
use darner_service::telemetry::with_causes;
use darner_service_settings::Settings;
use futures_util::TryStreamExt as _;
use k8s_openapi::api::apps::v1 as apps;
use kube::api::{PartialObjectMeta, WatchEvent, WatchParams};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::{KubernetesApi, KubernetesError, call};

const PERMISSION: &str = "get and watch daemonsets";
/// The time from one watch to the next, which grows while they end sooner.
const RETRY: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(60));
/// The API server ends a watch after this time. A connection that lasts a minute longer is dead.
const WATCH_SECONDS: u32 = 1800;
const WATCH_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 60);

type DaemonSetMetadata = PartialObjectMeta<apps::DaemonSet>;

/// The DaemonSet that a mirror's pod belongs to.
#[derive(Debug)]
pub struct DaemonSet {
    api: KubernetesApi,
    /// `name`, or `namespace/name`.
    name: String,
    state: Mutex<DaemonSetState>,
}

/// What the API server last said.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DaemonSetState {
    /// The name may be mistyped.
    NeverSeen,
    Exists,
    Deleted,
}

impl DaemonSet {
    /// The DaemonSet that `settings` name.
    pub fn of(settings: &Settings) -> Option<Self> {
        let name = settings.mirror.daemon_set.clone()?;
        Some(Self::new(KubernetesApi::of(&settings.gossip), name))
    }

    fn new(api: KubernetesApi, name: String) -> Self {
        let state = Mutex::new(DaemonSetState::NeverSeen);
        Self { api, name, state }
    }

    /// Watches the DaemonSet until the future is dropped.
    pub async fn follow(&self) -> Infallible {
        let (mut pause, mut last_error) = (RETRY.first, None);
        loop {
            let next = Instant::now() + pause;
            let watched = timeout(WATCH_TIMEOUT, self.watch()).await;
            let error = watched.ok().and_then(Result::err);
            let error = error.map(|error| with_causes(&error));
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                let name = &self.name;
                tracing::warn!(error, name, "the DaemonSet cannot be watched; retrying");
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

    /// Whether the API server says, or last said, that the DaemonSet was deleted.
    pub async fn is_deleted(&self) -> bool {
        let read = self.read().await;
        let is_deleted = *self.state.lock() == DaemonSetState::Deleted;
        if let (Err(error), false) = (read, is_deleted) {
            let (error, name) = (with_causes(&error), &self.name);
            tracing::warn!(
                error,
                name,
                "the DaemonSet cannot be read, so the data directory is kept"
            );
        }
        is_deleted
    }

    async fn read(&self) -> Result<(), KubernetesError> {
        let (sets, name) = self.api.locate::<DaemonSetMetadata>(&self.name)?;
        let read = call(PERMISSION, sets.get(name)).await;
        let mut state = self.state.lock();
        *state = match read {
            Ok(set) => DaemonSetState::of(&set),
            Err(KubernetesError::NotFound) if *state != DaemonSetState::NeverSeen => {
                DaemonSetState::Deleted
            }
            Err(error) => return Err(error),
        };
        Ok(())
    }

    /// Reads first: a service account may have only that permission, and a watch does not repeat a
    /// missed deletion.
    async fn watch(&self) -> Result<(), KubernetesError> {
        self.read().await?;
        let (sets, name) = self.api.locate::<DaemonSetMetadata>(&self.name)?;
        let only = WatchParams::default().fields(&format!("metadata.name={name}"));
        let only = only.timeout(WATCH_SECONDS).disable_bookmarks();
        // Version 0 lets the API server answer from its cache.
        let mut events = pin!(call(PERMISSION, sets.watch(&only, "0")).await?);
        let failed = |error| KubernetesError::new(error, PERMISSION);
        while let Some(event) = events.try_next().await.map_err(failed)? {
            *self.state.lock() = match event {
                WatchEvent::Added(set) | WatchEvent::Modified(set) => DaemonSetState::of(&set),
                WatchEvent::Deleted(_) => DaemonSetState::Deleted,
                WatchEvent::Bookmark(_) => continue,
                WatchEvent::Error(status) => return Err(failed(kube::Error::Api(status))),
            };
        }
        Ok(())
    }
}

impl DaemonSetState {
    /// A deletion in the foreground keeps the object, marked, until its pods have ended.
    fn of(set: &DaemonSetMetadata) -> Self {
        match set.metadata.deletion_timestamp {
            Some(_) => Self::Deleted,
            None => Self::Exists,
        }
    }
}

#[cfg(test)]
mod tests;
