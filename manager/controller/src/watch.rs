//! Keeps [`ClusterObjects`] current. The `kube` library lists, watches, resumes and backs off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::KubernetesError;
use darner_service_settings::KubernetesSettings;
use futures_util::StreamExt as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, ResourceQuota};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{ApiResource, Object};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::objects::{ClusterObjects, Objects, WatchedObject};

/// Objects in one response of a list.
const PAGE_SIZE: u32 = 250;
/// The API server ends a watch after this many seconds. So a connection that has gone silent is
/// noticed five seconds later.
const WATCH_SECONDS: u32 = 25;
/// A watch that resumes says nothing until an object changes. One that is still broken fails again
/// within this time.
const ERROR_LIFETIME: Duration = Duration::from_secs(90);

type ObjectsField<T> = fn(&mut ClusterObjects) -> &mut Objects<T>;

/// Clones share the objects.
#[derive(Clone)]
pub(super) struct ClusterWatch {
    pub(super) client: Client,
    pub(super) objects: Arc<Mutex<ClusterObjects>>,
    progress: Arc<Mutex<WatchProgress>>,
    shutdown: ProcessShutdown,
}

/// By the path of each watch.
#[derive(Debug, Default)]
struct WatchProgress {
    unlisted: BTreeSet<String>,
    errors: BTreeMap<String, (Instant, String)>,
}

pub(super) fn resource<K: Resource<DynamicType = ()>>() -> ApiResource {
    ApiResource::erase::<K>(&())
}

impl ClusterWatch {
    /// Watches only what `settings` need: the service account has no other rights.
    pub(super) fn start(
        client: Client,
        settings: &KubernetesSettings,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let watch = Self::empty(client, shutdown);
        watch.add(&resource::<Node>(), None, |all| &mut all.nodes);
        let mut scopes: BTreeSet<_> = settings
            .unpack_namespaces
            .iter()
            .cloned()
            .map(Some)
            .collect();
        if settings.follow_rollouts || settings.watch_all_namespaces {
            scopes = [None].into();
        }
        if settings.watch_all_namespaces {
            watch.add(&resource::<PodDisruptionBudget>(), None, |all| {
                &mut all.budgets
            });
        }
        if settings.follow_rollouts {
            watch.add(&resource::<Namespace>(), None, |all| &mut all.namespaces);
            watch.add(&resource::<Deployment>(), None, |all| &mut all.deployments);
            watch.add(&resource::<StatefulSet>(), None, |all| {
                &mut all.stateful_sets
            });
            watch.add(&resource::<DaemonSet>(), None, |all| &mut all.daemon_sets);
        }
        for scope in scopes {
            watch.add(&resource::<Pod>(), scope.clone(), |all| &mut all.pods);
            watch.add(&resource::<ResourceQuota>(), scope, |all| &mut all.quotas);
        }
        watch
    }

    /// Apart from the other kinds, so that nothing else waits for these pods or needs the
    /// permission.
    pub(super) fn of_mirror_pods(
        client: Client,
        namespace: String,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let watch = Self::empty(client, shutdown);
        watch.add(&resource::<Pod>(), Some(namespace), |all| {
            &mut all.mirror_pods
        });
        watch
    }

    fn empty(client: Client, shutdown: &ProcessShutdown) -> Self {
        Self {
            client,
            objects: Arc::default(),
            progress: Arc::default(),
            shutdown: shutdown.clone(),
        }
    }

    /// Whether every kind has been listed once.
    pub(super) fn is_complete(&self) -> bool {
        self.progress.lock().unlisted.is_empty()
    }

    pub(super) fn problem(&self) -> Option<String> {
        let progress = self.progress.lock();
        let mut errors = progress.errors.iter();
        let (path, (_, error)) = errors.find(|(_, (at, _))| at.elapsed() < ERROR_LIFETIME)?;
        Some(format!(
            "{path} of the Kubernetes API cannot be watched: {error}"
        ))
    }

    fn add<T: WatchedObject>(
        &self,
        kind: &ApiResource,
        namespace: Option<String>,
        field: ObjectsField<T>,
    ) {
        let api = match &namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, kind),
            None => Api::all_with(self.client.clone(), kind),
        };
        self.progress
            .lock()
            .unlisted
            .insert(api.resource_url().to_owned());
        super::spawn(&self.shutdown, self.clone().follow(api, namespace, field));
    }

    async fn follow<T: WatchedObject>(
        self,
        api: Api<Object<T::Spec, T::Status>>,
        namespace: Option<String>,
        field: ObjectsField<T>,
    ) {
        let path = api.resource_url().to_owned();
        let config = watcher::Config::default()
            .page_size(PAGE_SIZE)
            .timeout(WATCH_SECONDS);
        let mut events = watcher::watcher(api, config).default_backoff().boxed();
        let mut listed = Vec::new();
        while let Some(event) = events.next().await {
            let mut all = self.objects.lock();
            let objects = field(&mut all);
            match event {
                Err(error) => {
                    self.failed(&path, error);
                    continue;
                }
                // It comes before the request, so it proves nothing.
                Ok(Event::Init) => {
                    listed.clear();
                    continue;
                }
                Ok(Event::InitApply(object)) => listed.push(T::entry(object)),
                Ok(Event::InitDone) => {
                    objects.retain(|key, _| namespace.iter().any(|own| *own != key.namespace));
                    objects.extend(std::mem::take(&mut listed));
                    self.progress.lock().unlisted.remove(&path);
                }
                Ok(Event::Apply(object)) => objects.extend([T::entry(object)]),
                Ok(Event::Delete(object)) => drop(objects.remove(&T::entry(object).0)),
            }
            self.progress.lock().errors.remove(&path);
        }
    }

    fn failed(&self, path: &str, error: watcher::Error) {
        use watcher::Error::{InitialListFailed, WatchStartFailed};
        // Watches break and expire in healthy clusters. Only one that cannot begin again is a
        // problem.
        let (InitialListFailed(error) | WatchStartFailed(error)) = error else {
            return tracing::debug!(%error, path, "a watch of the Kubernetes API has ended");
        };
        let error = with_causes(&KubernetesError::new(error, "list and watch it"));
        let errors = &mut self.progress.lock().errors;
        let before = errors.insert(path.to_owned(), (Instant::now(), error.clone()));
        if before.is_none_or(|(_, before)| before != error) {
            tracing::warn!(
                error,
                path,
                "the Kubernetes API cannot be watched; retrying"
            );
        }
    }
}
