//! Makes nodes of Kubernetes ready before their pods come: has kubelets unpack images, and removes
//! the startup taint.
//!
//! [`watch`] keeps [`objects`] from the few [`fields`] that matter. [`rollouts`] derives from it
//! which images are needed soon, and [`queue`] when each [`pull`] runs. [`admission`] and [`room`]
//! keep pulls out of the workloads' way. These are pure, and [`driver`] carries out their
//! decisions.
//!
//! Nothing is stored and no leader is elected. A pull's pod is named after the pull, so several
//! processes, and one that has restarted, arrive at the same pods.
//!
//! [`pulled`] and [`mirror_pods`] only observe: how long pods wait for images, and which mirrors do
//! not start.
//!
//! [`taint`] runs only in `darner controller`: a node must not wait for the manager's volume or
//! database, and the manager needs no right to edit nodes.

use std::sync::Arc;

use darner_manager::images::ImageCatalogHandle;
use darner_manager::jobs::Jobs;
use darner_manager::members::Members;
use darner_manager::pending_mirrors::PendingMirrors;
use darner_manager::pulls::wait_writer::PodWaitWriter;
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, KubernetesError, KubernetesEvent};
use darner_service_settings::Settings;
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;

mod admission;
mod driver;
mod fields;
mod limits;
mod mirror_pods;
mod mirrors;
mod objects;
mod pods;
mod pull;
mod pulled;
mod queue;
mod rollouts;
mod room;
mod scale_down;
mod seeding;
mod taint;
#[cfg(test)]
mod tests;
mod watch;

use driver::PullDriver;
use mirror_pods::MirrorPods;
use pulled::PulledEvents;
use taint::TaintRemover;
use watch::ClusterWatch;

/// Requests in progress at once, to the API server or to mirrors.
const MAX_REQUESTS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum ControllerStartError {
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
    #[error("the client that checks mirrors cannot be created")]
    Client(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Starts what `[kubernetes]` asks of the manager.
pub fn start_in_manager(
    settings: &Settings,
    members: &Members,
    jobs: &Jobs,
    images: &ImageCatalogHandle,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) -> Result<(), ControllerStartError> {
    let kubernetes = &settings.kubernetes;
    let unpacks = !kubernetes.unpack_namespaces.is_empty();
    if unpacks {
        jobs.use_kubelets();
    }
    let watches = unpacks || kubernetes.follow_rollouts || kubernetes.node_labels;
    let watch = watches
        .then(|| start_watch(settings, health, shutdown))
        .transpose()?;
    if let Some(watch) = watch.clone() {
        let driver = PullDriver::new(watch, kubernetes, Some((jobs.clone(), images.clone())))?;
        spawn(shutdown, driver.run());
    }
    if kubernetes.mirror_daemon_set.is_some() || kubernetes.seed_stateful_set.is_some() {
        spawn(
            shutdown,
            scale_down::run(settings.clone(), members.clone(), watch),
        );
    }
    Ok(())
}

/// Starts what the manager only reports, and can do without.
pub fn observe(
    settings: &Settings,
    writer: PodWaitWriter,
    shutdown: &ProcessShutdown,
) -> Option<Arc<dyn PendingMirrors>> {
    let (kubernetes, api) = (&settings.kubernetes, KubernetesApi::of(&settings.gossip));
    if !kubernetes.pull_events && kubernetes.mirror_daemon_set.is_none() {
        return None;
    }
    let warn = |error: &KubernetesError| {
        tracing::warn!(
            error = with_causes(error),
            "pending mirrors and the waits of pods cannot be reported"
        );
    };
    let client = api.lasting_client().inspect_err(warn).ok()?;
    let mirrors = kubernetes.mirror_daemon_set.as_deref().and_then(|name| {
        let (pods, name) = api.locate::<Pod>(name).inspect_err(warn).ok()?;
        Some(MirrorPods {
            watch: ClusterWatch::of_mirror_pods(
                client.clone(),
                pods.namespace()?.to_owned(),
                shutdown,
            ),
            daemon_set: name.to_owned(),
        })
    });
    if kubernetes.pull_events {
        let own = kubernetes
            .mirror_image
            .as_ref()
            .map(|it| it.repository.clone());
        spawn(
            shutdown,
            PulledEvents::new(mirrors.clone(), own).run(client, writer),
        );
    }
    Some(Arc::new(mirrors?))
}

/// Starts what `[kubernetes]` asks of `darner controller`.
///
/// # Errors
/// The process has no usable service account.
pub fn start_controller(
    settings: &Settings,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) -> Result<(), ControllerStartError> {
    let kubernetes = &settings.kubernetes;
    let watch = start_watch(settings, health, shutdown)?;
    if let Some(key) = &kubernetes.startup_taint {
        spawn(
            shutdown,
            TaintRemover::new(watch.clone(), key, kubernetes)?.run(),
        );
    }
    if kubernetes.follow_rollouts {
        spawn(shutdown, PullDriver::new(watch, kubernetes, None)?.run());
    }
    Ok(())
}

fn start_watch(
    settings: &Settings,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) -> Result<ClusterWatch, KubernetesError> {
    let client = KubernetesApi::of(&settings.gossip).lasting_client()?;
    let watch = ClusterWatch::start(client, &settings.kubernetes, shutdown);
    let checked = watch.clone();
    health.add_check("kubernetes", move || checked.problem());
    Ok(watch)
}

/// Runs `task` until the process drains.
fn spawn(shutdown: &ProcessShutdown, task: impl Future<Output = ()> + Send + 'static) {
    let ending = shutdown.clone();
    shutdown.spawn(async move {
        tokio::select! {
            () = task => {}
            () = ending.draining() => {}
        }
    });
}

async fn concurrently<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests)
        .buffer_unordered(MAX_REQUESTS)
        .collect()
        .await
}

/// Logs an event, and creates it.
async fn publish(client: &Client, event: KubernetesEvent) {
    let (about, reason) = (event.about.name.as_deref(), event.reason);
    if event.is_warning {
        tracing::warn!(about, reason, "{}", event.message)
    } else {
        tracing::info!(about, reason, "{}", event.message)
    }
    if let Err(error) = event.create(client.clone()).await {
        let error = with_causes(&error);
        tracing::warn!(error, "the Kubernetes event could not be created");
    }
}
