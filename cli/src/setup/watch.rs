//! Checks whether the container runtimes of a host pull through its mirror while the mirror runs.
//!
//! On a host, it checks the files that `darner setup` wrote; with root privileges it restores those
//! that were removed. In a [`pod`], the node's runtime is expected to use the mirror, however it
//! was configured.

mod mounts;
mod new_images;
mod pod;
mod verdict;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_registry_api::RuntimeRequests;
use darner_proto::id::Role;
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_identity::local::{AUTHORITY, DIRECTORY};
use darner_service_settings::Settings;
use darner_setup::{HostRoot, SetupError, why_host_bypasses};
use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::up::reachable;
use pod::PodWatch;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the runtimes that should use the mirror at `registry`, until the process drains.
pub(crate) fn start(
    settings: &Settings,
    registry: SocketAddr,
    requests: RuntimeRequests,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) {
    let mirror = reachable(registry).to_string();
    let is_of_node = settings.mirror.role == Role::Mirror && settings.kubernetes.node.is_some();
    let watch = if is_of_node || settings.runtimes.host_root.is_some() {
        PodWatch::new(settings, mirror, requests, health)
            .run()
            .boxed()
    } else {
        let reported: Arc<Mutex<Option<String>>> = Arc::default();
        let shared = reported.clone();
        health.add_check("runtime", move || shared.lock().clone());
        // Every mirror exports the same parts.
        health.add_check("registries", || None);
        health.add_check("hosts_toml", || None);
        let authority = std::fs::read_to_string(settings.data_dir.join(DIRECTORY).join(AUTHORITY));
        watch_host(mirror, authority.ok(), reported).boxed()
    };
    let ending = shutdown.clone();
    shutdown.spawn(async move {
        tokio::select! {
            () = watch => {}
            () = ending.draining() => {}
        }
    });
}

/// Reports what two checks in a row find, since files are replaced in several steps.
async fn watch_host(
    mirror: String,
    authority: Option<String>,
    reported: Arc<Mutex<Option<String>>>,
) {
    let host = HostRoot::new("/".into());
    let (mut named, mut before) = (BTreeSet::new(), None);
    loop {
        let found = why_host_bypasses(
            &host,
            (&mirror, authority.as_deref()),
            &mut named,
            log_restore,
        );
        if found == before && found != *reported.lock() {
            // First, so that `/readyz` agrees with the log.
            reported.lock().clone_from(&found);
            log_runtime(found.as_deref());
        }
        before = found;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn log_runtime(bypass: Option<&str>) {
    match bypass {
        Some(found) => tracing::warn!(found, "a container runtime does not use the mirror"),
        None => tracing::info!("the container runtimes pull through the mirror again"),
    }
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
