//! Keeps the names that runtimes and operators use ready for an outage, whatever pods request.
//!
//! Look-ups are shared, so they do not know their clients, and write unprotected records. Once a
//! caller other than a pod has its answer, the node protects the records of that name in its own
//! store and at the repository's owners. The store gives all other records a bounded share.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::names::{digest_of, links};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::timeouts;
use darner_service::traces::TraceParent;
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::proofs::listed::ProofOccasion;
use crate::{CallerKind, ContentService, Descriptor};

const MAX_REMEMBERED: u64 = 10_000;
/// After this time a use is reported again, since the owners may have changed.
const REMEMBERED_FOR: Duration = Duration::from_secs(10 * 60);
const MAX_TASKS: usize = 1024;
/// The second owner copies a tag from the first, usually within this time.
const REPLICATION_TIME: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct UsedNames {
    /// Each with the digest that the registry has confirmed, if any.
    recent: LazyCache<(Repository, ResolveTarget, Option<Digest>), ()>,
    tasks: Arc<Semaphore>,
}

impl Default for UsedNames {
    fn default() -> Self {
        Self {
            recent: LazyCache::expiring(MAX_REMEMBERED, REMEMBERED_FOR),
            tasks: Arc::new(Semaphore::new(MAX_TASKS)),
        }
    }
}

impl ContentService {
    /// Called with the result of each resolution, since a refusal has a record too.
    pub(crate) async fn record_use(
        &self,
        (repository, target): (&Repository, &ResolveTarget),
        caller: CallerKind,
        found: Option<&Descriptor>,
    ) {
        if caller == CallerKind::PublicOnly || found.is_some_and(Descriptor::is_private) {
            return;
        }
        let store = &self.0.public.parts().store;
        store.protect(repository, std::slice::from_ref(target));
        // Other names may be private, and the owners have no record of them.
        let is_shared = found.is_some() || store.withdrawn_at(repository, Some(target)).is_some();
        if !is_shared || matches!(target, ResolveTarget::Blob(_)) {
            return;
        }
        let confirmed = found.filter(|it| it.proof.is_some_and(|demand| !demand.is_stale));
        let key = (
            repository.clone(),
            target.clone(),
            confirmed.map(|it| it.digest),
        );
        if self.0.used_names.recent.contains_key(&key) {
            return;
        }
        self.0.used_names.recent.insert(key, ()).await;
        self.protect_in_cluster(repository, target);
        if let Some(manifest) = confirmed.map(|it| it.digest) {
            let (service, repository) = (self.clone(), repository.clone());
            self.in_background(async move {
                service
                    .prove_listed(&repository, manifest, ProofOccasion::Pull)
                    .await;
                service.keep_unrequested(&repository, manifest).await;
            });
        }
    }

    /// Calls [`ContentService::protect`] here and at the owners, in the background.
    pub fn protect_in_cluster(&self, repository: &Repository, target: &ResolveTarget) {
        let service = self.clone();
        let name = ResolveRequest::new(repository, target, ResolveMode::Held);
        self.in_background(async move {
            service.protect_everywhere(&name).await;
            // The look-up of a preheated tag, or its copy to the second owner, may have been under
            // way.
            if digest_of(&name.target).is_none() {
                sleep(timeouts::OWNER_ANSWER).await;
                service.protect_everywhere(&name).await;
            }
        });
    }

    async fn protect_everywhere(&self, name: &ResolveRequest) {
        if !self.protect(&name.repository, &name.target).await {
            return;
        }
        sleep(REPLICATION_TIME).await;
        let (parts, owners) = (self.0.public.parts(), self.owners_of(&name.repository));
        if owners.iter().any(|owner| owner.id == parts.swarm.me().id) {
            self.keep_proofs(&name.repository, &name.target);
        }
        let owners = self.0.resolver.other_owners(&name.repository);
        join_all(owners.iter().map(|owner| parts.peers.protect(owner, name))).await;
    }

    /// Another node reports that a client has used a manifest, or that such a manifest lists a
    /// blob.
    pub async fn protect_for_peer(&self, repository: &Repository, target: &ResolveTarget) {
        self.protect(repository, target).await;
        self.keep_proofs(repository, target);
    }

    /// Has the cluster keep the proofs for a name, in the background.
    pub(crate) fn keep_proofs(&self, repository: &Repository, target: &ResolveTarget) {
        let Some(digest) = self.recorded_digest(repository, target) else {
            return;
        };
        let (service, repository) = (self.clone(), repository.clone());
        let is_blob = matches!(target, ResolveTarget::Blob(_));
        self.in_background(async move {
            if is_blob {
                service.prove_stored(&repository, digest).await;
                service.fetch_unless_held(&repository, digest).await;
            } else {
                service
                    .prove_listed(&repository, digest, ProofOccasion::Upkeep)
                    .await;
            }
        });
    }

    fn recorded_digest(&self, repository: &Repository, target: &ResolveTarget) -> Option<Digest> {
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                Some(self.0.public.parts().store.tag(repository, tag)?.digest)
            }
            _ => digest_of(target).copied(),
        }
    }

    /// Protects this node's records of a name, of its manifest, and of what that lists. Returns
    /// whether there are any.
    async fn protect(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let (store, mut targets) = (&self.0.public.parts().store, vec![target.clone()]);
        let digest = self.recorded_digest(repository, target);
        targets.extend(digest.map(|digest| target.by_digest(digest)));
        if let (Some(digest), ResolveTarget::Manifest(_)) = (digest, target)
            && let Some(bytes) = self.read_held_manifest(&digest).await
        {
            targets.extend(
                links(&bytes)
                    .into_iter()
                    .map(|(digest, _)| ResolveTarget::Blob(digest)),
            );
        }
        store.protect(repository, &targets)
    }

    /// Under overload the work is skipped, and a later use of the name repeats it.
    pub(crate) fn in_background(&self, work: impl Future<Output = ()> + Send + 'static) {
        let Ok(permit) = self.0.used_names.tasks.clone().try_acquire_owned() else {
            return;
        };
        let shutdown = &self.0.public.parts().shutdown;
        let (ending, work) = (shutdown.clone(), Box::pin(work));
        shutdown.spawn(TraceParent::default().scope(async move {
            let _permit = permit;
            tokio::select! {
                () = work => {}
                () = ending.draining() => {}
            }
        }));
    }
}
