//! Remembers when a container runtime of this host last asked for each registry. That is the evidence that it uses the mirror.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use darner_mirror_http::ClientAddress;
use darner_proto::name::RegistryName;
use darner_service::clock::system_time;
use parking_lot::Mutex;

/// One more replaces the registry whose last request is the oldest.
const MAX_REGISTRIES: usize = 256;
/// How the `User-Agent` of a kubelet's runtime begins.
const RUNTIMES: [&str; 4] = ["containerd", "cri-o/", "containers/", "docker/"];

/// Clones share their state. A request that names no served registry counts under `None`.
#[derive(Debug, Clone, Default)]
pub struct RuntimeRequests(Arc<Mutex<HashMap<Option<RegistryName>, SystemTime>>>);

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
        }
    }

    pub fn insert(&self, registry: Option<RegistryName>, time: SystemTime) {
        let mut times = self.0.lock();
        times.insert(registry, time);
        if times.len() > MAX_REGISTRIES {
            let oldest = times.values().min().copied();
            times.retain(|_, time| Some(*time) != oldest);
        }
    }

    pub fn last(&self) -> Option<SystemTime> {
        self.0.lock().values().max().copied()
    }

    pub fn last_for(&self, registry: &RegistryName) -> Option<SystemTime> {
        self.0.lock().get(&Some(registry.clone())).copied()
    }
}
