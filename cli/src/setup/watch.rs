//! Checks whether the container runtimes of a host pull through its mirror while the mirror runs.
//!
//! On a host, it checks the files that `darner setup` wrote; with root privileges it restores those
//! that were removed. In a pod, `[runtimes] host_root` is the node's file system, and the node's
//! runtime is expected to use the mirror, however it was configured. The kubelet reports the node's
//! images: registries of these images that the mirror is not configured for are reported too.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::oci::ImageName;
use darner_service::health::ProcessHealth;
use darner_service::kubernetes::{KubernetesApi, NodeStatus, node_status};
use darner_service::settings::Settings;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_setup::{HostRoot, SetupError, why_host_bypasses, why_node_bypasses};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::pull::MirrorConnection;
use crate::up::reachable;

/// The interval of the checks. A result is reported once it has lasted so long, since files are replaced in several steps.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval until the first result, for which the startup taint of a node waits.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval of requests to the Kubernetes API.
const KUBERNETES_INTERVAL: Duration = Duration::from_secs(600);
/// Registries that a message lists by name.
const MAX_NAMED: usize = 4;

#[derive(Debug)]
struct RuntimeWatch {
    host: HostRoot,
    /// The mirror's `host:port`.
    mirror: String,
    target: WatchTarget,
}

#[derive(Debug)]
enum WatchTarget {
    /// The files that named the mirror at an earlier check.
    HostRoot(BTreeSet<PathBuf>),
    Pod(KubernetesNode),
}

#[derive(Debug)]
struct KubernetesNode {
    api: KubernetesApi,
    name: String,
    status: Option<NodeStatus>,
    refreshed_at: Option<Instant>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct WatchFindings {
    /// The runtime of a Kubernetes node has no result yet.
    is_unchecked: bool,
    /// Why the runtime does not use the mirror.
    runtime: Option<String>,
    /// Registries of the node's images that the mirror is not configured for.
    registries: Option<String>,
}

/// Checks the runtimes that should use the mirror at `registry`, until the process drains.
pub(crate) fn start(
    settings: &Settings,
    registry: SocketAddr,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) {
    let mut watch = RuntimeWatch::new(settings, registry);
    let findings: Arc<Mutex<WatchFindings>> = Arc::default();
    findings.lock().is_unchecked = matches!(watch.target, WatchTarget::Pod(_));
    let shared = findings.clone();
    health.add_check("runtime", move || {
        let findings = shared.lock();
        let unchecked = || {
            findings
                .is_unchecked
                .then(|| "has not been checked yet".to_owned())
        };
        findings.runtime.clone().or_else(unchecked)
    });
    let shared = findings.clone();
    health.add_check("registries", move || shared.lock().registries.clone());
    let ending = shutdown.clone();
    shutdown.spawn(async move {
        tokio::select! {
            () = watch.run(&findings) => {}
            () = ending.draining() => {}
        }
    });
}

impl RuntimeWatch {
    fn new(settings: &Settings, registry: SocketAddr) -> Self {
        let root = settings.runtimes.host_root.clone();
        let target = match &root {
            None => WatchTarget::HostRoot(BTreeSet::new()),
            Some(_) => WatchTarget::Pod(KubernetesNode {
                api: KubernetesApi::of(&settings.gossip),
                name: settings.node.id.to_string(),
                status: None,
                refreshed_at: None,
            }),
        };
        Self {
            host: HostRoot::new(root.unwrap_or_else(|| "/".into())),
            mirror: reachable(registry).to_string(),
            target,
        }
    }

    async fn run(&mut self, findings: &Mutex<WatchFindings>) {
        let (mut before, mut since) = (None, Instant::now());
        loop {
            if let WatchTarget::Pod(node) = &mut self.target
                && node.refresh().await
            {
                let images = node.status.as_ref().map(|status| &status.images[..]);
                let found = unmirrored(&self.mirror, images.unwrap_or_default()).await;
                if let Some(found) = found
                    .as_ref()
                    .filter(|_| findings.lock().registries != found)
                {
                    tracing::warn!(found, "images are not mirrored");
                }
                findings.lock().registries = found;
            }
            let found = self.check_once();
            if found != before {
                since = Instant::now();
            }
            let is_new = findings.lock().runtime != found;
            if is_new && since.elapsed() >= CHECK_INTERVAL {
                // First, so that `/readyz` agrees with the log.
                findings.lock().runtime.clone_from(&found);
                match &found {
                    Some(found) => {
                        tracing::warn!(found, "a container runtime does not use the mirror")
                    }
                    None => tracing::info!("the container runtimes pull through the mirror again"),
                }
            }
            before = found;
            findings.lock().is_unchecked &= is_new;
            let interval = if findings.lock().is_unchecked {
                FIRST_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            tokio::time::sleep(interval).await;
        }
    }

    fn check_once(&mut self) -> Option<String> {
        match &mut self.target {
            WatchTarget::HostRoot(named) => {
                why_host_bypasses(&self.host, &self.mirror, named, log_restore)
            }
            WatchTarget::Pod(node) => {
                let runtime = node.status.as_ref().map(|status| status.runtime.as_str());
                why_node_bypasses(&self.host, runtime, &self.mirror)
            }
        }
    }
}

impl KubernetesNode {
    /// Reads the node's description from the Kubernetes API, if the service account may. Returns
    /// whether it did.
    async fn refresh(&mut self) -> bool {
        let is_early = self
            .refreshed_at
            .is_some_and(|refreshed_at| refreshed_at.elapsed() < KUBERNETES_INTERVAL);
        if is_early || !self.api.has_account() {
            return false;
        }
        self.refreshed_at = Some(Instant::now());
        match node_status(&self.api, &self.name).await {
            Ok(status) => self.status = Some(status),
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(
                    error,
                    "the node's container runtime and images cannot be read from Kubernetes"
                );
                return false;
            }
        }
        true
    }
}

/// The registries of these images that the mirror at `mirror` (`host:port`) is not configured for,
/// and what to do.
async fn unmirrored(mirror: &str, images: &[String]) -> Option<String> {
    let registries = images.iter().filter_map(|name| {
        let image: ImageName = name.parse().ok()?;
        Some(image.repository.registry)
    });
    // Images that were built or loaded on the node.
    let registries = registries.filter(|registry| !registry.as_str().starts_with("localhost"));
    let mirror = MirrorConnection::new(&format!("http://{mirror}"), None).ok()?;
    let mut unknown = Vec::new();
    for registry in registries.collect::<BTreeSet<_>>() {
        if let Ok(false) = mirror.serves(&registry).await {
            unknown.push(registry.to_string());
        }
    }
    let more = match unknown.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    unknown.truncate(MAX_NAMED);
    (!unknown.is_empty()).then(|| {
        let names = unknown.join(", ");
        format!("images of {names}{more} are not mirrored. Add an [[upstream]] for each, or an entry in the chart's upstreams")
    })
}

fn log_restore(outcome: Result<Vec<PathBuf>, SetupError>) {
    match outcome {
        Ok(restored) if !restored.is_empty() => {
            tracing::warn!(
                ?restored,
                "restored files of `darner setup` that were removed; use `darner teardown` to remove them for good"
            );
        }
        Ok(_) => {}
        Err(error) => tracing::debug!(
            error = with_causes(&error),
            "removed files cannot be restored"
        ),
    }
}

#[cfg(test)]
mod tests {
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
        assert_eq!(unmirrored(&address, &known).await, None);
        let others = names(&[
            "r.example/a:1",
            "r.example/b:1",
            "docker.io/library/debian:12",
        ]);
        let found = unmirrored(&address, &others).await.expect("is said");
        assert!(
            found.starts_with("images of r.example are not mirrored"),
            "{found}"
        );
        serving.abort();
    }
}
