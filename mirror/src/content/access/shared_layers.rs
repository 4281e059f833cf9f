//! Links layers that clients never request. If an image shares layers with another one that a
//! container runtime has already, the runtime does not request them, and nothing would link them to
//! this image's repository. Clients without these layers would then be refused while the registry
//! is unreachable.
//!
//! Upstream is asked as for a client ([`AccessChecker::decide`]), with the credentials of the client that
//! just pulled the manifest, while its grant is valid. The manifest only says which contents to ask
//! about.

use std::collections::HashSet;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use http::{HeaderMap, HeaderValue, header};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::checker::{AccessChecker, AccessRequest, MANIFESTS};
use super::grants::AccessStep;
use crate::content::names::links;

/// Manifests that wait. The layers of further ones are checked when they are pulled again.
const MAX_WAITING: usize = 256;
/// Limit for one image with all its platforms.
const MAX_PARTS: usize = 1000;
/// Leaves time for clients' own requests between two of these, which are sent one at a time.
const PAUSE: Duration = Duration::from_millis(100);

/// The manifests whose layers are to be checked. Clones share the queue.
#[derive(Debug, Clone)]
pub(super) struct SharedLayers {
    waiting: mpsc::Sender<PulledManifest>,
    counts: Family<AnswerLabel, Counter>,
}

/// A manifest that a client has pulled.
#[derive(Debug)]
struct PulledManifest {
    repository: Repository,
    manifest: Digest,
    credential: HeaderValue,
    passwords: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AnswerLabel {
    answer: &'static str,
}

impl SharedLayers {
    pub(super) fn new(metrics: &MetricsRegistry) -> (Self, SharedLayersTask) {
        let (waiting, pulled) = mpsc::channel(MAX_WAITING);
        let counts = Family::default();
        metrics.register(|registry| {
            registry.register(
                "private_shared_parts",
                "Layers shared by private images of a registry, by its answer to whether they belong to the pulled one too",
                counts.clone(),
            );
        });
        (Self { waiting, counts }, SharedLayersTask(pulled))
    }

    /// Queues a pulled manifest, to check its layers in the background.
    pub(super) fn enqueue(&self, access_request: &AccessRequest<'_>, manifest: &Digest) {
        if let Some(credential) = access_request.headers.get(header::AUTHORIZATION) {
            // If the queue is full, the next pull of the image tries again.
            let _ = self.waiting.try_send(PulledManifest {
                repository: access_request.repository.clone(),
                manifest: *manifest,
                credential: credential.clone(),
                passwords: access_request.passwords,
            });
        }
    }
}

pub(super) struct SharedLayersTask(mpsc::Receiver<PulledManifest>);

impl SharedLayersTask {
    pub(super) async fn run(mut self, checker: AccessChecker, shutdown: ProcessShutdown) {
        let mut pace = interval(PAUSE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let asking = async {
            while let Some(pulled) = self.0.recv().await {
                checker.check_parts(&pulled, &mut pace).await;
            }
        };
        tokio::select! {
            () = asking => {}
            () = shutdown.draining() => {}
        }
    }
}

impl AccessChecker {
    /// Stops at the first refusal: if the repository really has the image, it has all of its
    /// layers.
    async fn check_parts(&self, pulled: &PulledManifest, pace: &mut Interval) {
        let mut manifests = vec![pulled.manifest];
        let mut seen = HashSet::new();
        while let Some(digest) = manifests.pop() {
            let bytes = self.held_manifest(&pulled.repository, &digest).await;
            let mut parts = links(&bytes.unwrap_or_default());
            parts.retain(|(part, _)| seen.len() < MAX_PARTS && seen.insert(*part));
            for (part, link) in parts {
                let needs_check = self.is_only_elsewhere(&pulled.repository, &part);
                if needs_check && !self.has_part(pulled, part, link.manifest, pace).await {
                    return;
                }
                manifests.extend(link.manifest.then_some(part));
            }
        }
    }

    /// Whether the same registry has the part in another repository. Other registries must not
    /// learn what this node holds.
    fn is_only_elsewhere(&self, repository: &Repository, part: &Digest) -> bool {
        let links = self.access().links();
        links.get(repository, part).is_none() && links.is_in(&repository.registry, part)
    }

    async fn has_part(
        &self,
        pulled: &PulledManifest,
        part: Digest,
        is_manifest: bool,
        pace: &mut Interval,
    ) -> bool {
        pace.tick().await;
        let PulledManifest {
            repository,
            credential,
            ..
        } = pulled;
        let caller = self
            .access()
            .caller(repository, Some(credential), pulled.passwords);
        if self.access().left(caller).is_zero() || self.is_upstream_unreachable(repository) {
            return false;
        }
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFESTS));
        headers.insert(header::AUTHORIZATION, credential.clone());
        let target = match is_manifest {
            true => ResolveTarget::Manifest(Reference::Digest(part)),
            false => ResolveTarget::Blob(part),
        };
        let access_request = AccessRequest {
            repository,
            target: &target,
            headers: &headers,
            passwords: pulled.passwords,
            deadline: Instant::now() + Duration::from_secs(10),
        };
        let step = self.decide(&access_request).await.step;
        let has_it = matches!(step, AccessStep::Serve { stale: false });
        let answer = if has_it { "yes" } else { "no" };
        self.shared()
            .counts
            .get_or_create(&AnswerLabel { answer })
            .inc();
        has_it
    }
}
