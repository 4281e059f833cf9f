//! Remembers when a container runtime of this host last asked for each registry. That is the
//! evidence that it uses the mirror. The forecast also needs to know at which entry it asks, and
//! whether a sidecar runs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use darner_mirror_listeners::ClientAddress;
use darner_proto::name::RegistryName;
use darner_service::clock::system_time;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::entries::{MayHideLogin, MirrorEntry};

/// One more replaces the registry whose last request is the oldest.
const MAX_REGISTRIES: usize = 256;
/// How the `User-Agent` of a kubelet's runtime begins.
const RUNTIMES: [&str; 4] = ["containerd", "cri-o/", "containers/", "docker/"];
/// A sidecar asks again a second after each response, which may take 50 seconds.
const SIDECAR_SILENCE: Duration = Duration::from_secs(60);

/// Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct RuntimeRequests(Arc<Mutex<SeenRequests>>);

#[derive(Debug, Default)]
struct SeenRequests {
    /// A request that names no served registry counts under `None`.
    times: HashMap<Option<RegistryName>, SystemTime>,
    has_used_first_entry: bool,
    sidecar_asked_at: Option<Instant>,
}

impl RuntimeRequests {
    pub fn record(&self, request: &Parts, registry: Option<&RegistryName>) {
        let agent = request.headers.get(USER_AGENT);
        let agent = agent.and_then(|it| it.to_str().ok()).unwrap_or_default();
        let address = request.extensions.get::<ClientAddress>();
        let is_local = address
            .and_then(|address| address.0)
            .is_some_and(|address| address.to_canonical().is_loopback());
        if is_local && RUNTIMES.iter().any(|name| agent.starts_with(name)) {
            self.insert(registry.cloned(), system_time());
            self.0.lock().has_used_first_entry |= !is_at_plain_address(request);
        }
    }

    /// Whether a runtime has asked at an entry other than the plain address.
    pub fn has_used_first_entry(&self) -> bool {
        self.0.lock().has_used_first_entry
    }

    /// A program on this host has asked for the registries that fail.
    pub(crate) fn record_sidecar(&self) {
        self.0.lock().sidecar_asked_at = Some(Instant::now());
    }

    pub fn has_sidecar(&self) -> bool {
        let asked_at = self.0.lock().sidecar_asked_at;
        asked_at.is_some_and(|it| it.elapsed() < SIDECAR_SILENCE)
    }

    pub fn insert(&self, registry: Option<RegistryName>, time: SystemTime) {
        let times = &mut self.0.lock().times;
        times.insert(registry, time);
        if times.len() > MAX_REGISTRIES {
            let oldest = times.values().min().copied();
            times.retain(|_, time| Some(*time) != oldest);
        }
    }

    pub fn last(&self) -> Option<SystemTime> {
        self.0.lock().times.values().max().copied()
    }

    pub fn last_for(&self, registry: &RegistryName) -> Option<SystemTime> {
        self.0.lock().times.get(&Some(registry.clone())).copied()
    }
}

/// containers/image has the entry in the repository's name.
fn is_at_plain_address(request: &Parts) -> bool {
    request.extensions.get::<MirrorEntry>().is_none()
        && request.extensions.get::<MayHideLogin>().is_none()
        && !request.uri.path().contains("/darner__")
}
