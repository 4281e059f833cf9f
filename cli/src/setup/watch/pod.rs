//! Gathers the evidence on a Kubernetes node: its runtime's settings, and the images that its
//! kubelet lists.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_cli_images::pull::MirrorApi;
use darner_mirror_registry_api::RuntimeRequests;
use darner_proto::digest::Digest;
use darner_proto::name::RegistryName;
use darner_service::clock::system_time;
use darner_service::health::ProcessHealth;
use darner_service::kubernetes::NodeStatus;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, node_status};
use darner_service_settings::Settings;
use darner_setup::{HostRoot, advice_for_node, why_node_bypasses};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::mounts::unmounted_runtime;
use super::new_images::{NewImages, of_registry};
use super::verdict::{NodeEvidence, RuntimeVerdict};
use super::{CHECK_INTERVAL, log_runtime};

/// The interval until the first verdict, for which the startup taint of a node waits.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval of requests to the Kubernetes API, which answers from its cache.
const KUBERNETES_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct PodWatch {
    /// The node's files, if the pod has them.
    host: Option<HostRoot>,
    /// containerd's content store.
    content: Option<PathBuf>,
    /// The mirror's `host:port`.
    mirror: String,
    api: KubernetesApi,
    name: String,
    status: NodeStatus,
    has_api_failed: bool,
    images: NewImages,
    requests: RuntimeRequests,
    evidence: Arc<Mutex<NodeEvidence>>,
}

impl PodWatch {
    pub(super) fn new(
        settings: &Settings,
        mirror: String,
        requests: RuntimeRequests,
        health: &ProcessHealth,
    ) -> Self {
        let evidence: Arc<Mutex<NodeEvidence>> = Arc::default();
        let (known, seen) = (evidence.clone(), requests.clone());
        health.add_check("runtime", move || {
            match known.lock().runtime(&seen, system_time()) {
                RuntimeVerdict::Unchecked => Some("has not been checked yet".to_owned()),
                RuntimeVerdict::Used => None,
                RuntimeVerdict::Bypassed(found) => Some(found),
            }
        });
        let (known, seen) = (evidence.clone(), requests.clone());
        health.add_check("registries", move || known.lock().registries(&seen));
        let known = evidence.clone();
        health.add_check("hosts_toml", move || known.lock().own_files(system_time()));
        let name = settings.kubernetes.node.clone();
        Self {
            host: settings.runtimes.host_root.clone().map(HostRoot::new),
            content: settings.store.runtime_content.clone(),
            mirror,
            api: KubernetesApi::of(&settings.gossip),
            name: name.unwrap_or_else(|| settings.node.id.to_string()),
            status: NodeStatus::default(),
            has_api_failed: false,
            images: NewImages::new(system_time()),
            requests,
            evidence,
        }
    }

    pub(super) async fn run(mut self) {
        let mut next_read = Instant::now();
        let (mut logged_runtime, mut logged_registries) = (None, None);
        loop {
            if Instant::now() >= next_read && self.api.has_account() {
                self.read_node().await;
                next_read = Instant::now() + KUBERNETES_INTERVAL;
            }
            let host = self.host.as_ref();
            let guess = host.and_then(|host| why_node_bypasses(host, &self.status, &self.mirror));
            let now = system_time();
            self.evidence.lock().set_guess(guess, now);
            let (runtime, interval) = match self.evidence.lock().runtime(&self.requests, now) {
                RuntimeVerdict::Unchecked => (logged_runtime.clone(), FIRST_CHECK_INTERVAL),
                RuntimeVerdict::Used => (None, CHECK_INTERVAL),
                RuntimeVerdict::Bypassed(found) => (Some(found), CHECK_INTERVAL),
            };
            let runtime = runtime.or(self.evidence.lock().own_files(now));
            if runtime != logged_runtime {
                log_runtime(runtime.as_deref());
            }
            let registries = self.evidence.lock().registries(&self.requests);
            if let Some(found) = &registries
                && registries != logged_registries
            {
                tracing::warn!(found, "images are not mirrored");
            }
            (logged_runtime, logged_registries) = (runtime, registries);
            sleep(interval).await;
        }
    }

    async fn read_node(&mut self) {
        let read = node_status(&self.api, &self.name).await;
        let had_failed = std::mem::replace(&mut self.has_api_failed, read.is_err());
        match read {
            Ok(status) => self.status = status,
            Err(_) if had_failed => return,
            Err(error) => {
                tracing::warn!(
                    error = with_causes(&error),
                    "the node's container runtime and images cannot be read from Kubernetes"
                );
                return;
            }
        }
        let stored_at = |digest: &Digest| {
            let blobs = self.content.as_ref()?.join("blobs");
            let file = blobs.join(digest.algorithm()).join(digest.hex());
            file.metadata().ok()?.modified().ok()
        };
        let listed = &self.status.images;
        let pulls = self.images.update(listed, system_time(), stored_at);
        let unserved = unserved(&self.mirror, &listed.concat()).await;
        let content = self.content.as_deref();
        let unmounted = content.and_then(|it| unmounted_runtime(&self.status, it));
        let mut evidence = self.evidence.lock();
        evidence.unmounted = unmounted;
        (evidence.pulls, evidence.unserved) = (pulls, unserved);
        evidence.advice = advice_for_node(&self.status);
    }
}

/// The registries of these images that the mirror at `mirror` (`host:port`) is not configured for.
async fn unserved(mirror: &str, images: &[String]) -> BTreeSet<RegistryName> {
    let images = images.iter().filter_map(|name| of_registry(name));
    let registries = BTreeSet::from_iter(images.map(|image| image.repository.registry));
    let mut unserved = BTreeSet::new();
    if let Ok(mirror) = MirrorApi::new(&format!("http://{mirror}"), None) {
        for registry in registries {
            if let Ok(false) = mirror.serves(&registry).await {
                unserved.insert(registry);
            }
        }
    }
    unserved
}

#[cfg(test)]
mod tests {
    use darner_service::shutdown::ProcessShutdown;

    use super::*;

    #[tokio::test]
    async fn registries_of_images_that_the_mirror_does_not_know_are_named() {
        use axum::extract::Query;
        use axum::http::StatusCode;
        use std::collections::HashMap;
        let answer = |Query(query): Query<HashMap<String, String>>| async move {
            match query["ns"].as_str() {
                "docker.io" => StatusCode::BAD_REQUEST,
                _ => StatusCode::NOT_FOUND,
            }
        };
        let mirror = axum::Router::new().route("/v2/any/blobs/none", axum::routing::get(answer));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let shutdown = ProcessShutdown::default();
        let serving = shutdown.spawn(async move { axum::serve(listener, mirror).await });
        let names = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>()
        };
        let known = names(&[
            "docker.io/library/debian:12",
            "localhost/built:1",
            "sha256:0",
        ]);
        assert!(unserved(&address, &known).await.is_empty());
        let others = names(&[
            "r.example/a:1",
            "r.example/b:1",
            "docker.io/library/debian:12",
        ]);
        let found = unserved(&address, &others).await;
        assert_eq!(found, BTreeSet::from(["r.example".parse().unwrap()]));
        serving.abort();
    }
}
