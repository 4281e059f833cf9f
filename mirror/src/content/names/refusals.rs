//! Decides how far a refusal of an anonymous request reaches: the name, the repository, or the
//! [whole registry](super::outage_probe).
//!
//! Some registries answer 403 for a tag that does not exist, such as that of a missing signature, or for one blocked image.
//! So the mirror requests *witnesses*: other manifests of the repository. The repository stays public only if the registry
//! sends one.

use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::clock::now_ms;
use tokio::time::timeout;

use super::Resolver;
use super::answer::{LookupAnswer, digest_of};

/// A witness may have been deleted or blocked too.
const MAX_WITNESSES: usize = 3;
/// For all witnesses together.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(4);

impl Resolver {
    /// Handles an anonymous request of `requested_ms` that was refused. Also returns whether that outdates a record of this
    /// node.
    pub(super) async fn denied(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        requested_ms: u64,
    ) -> (LookupAnswer, bool) {
        if self.refuses_all(repository).await {
            return (FailureCause::RefusesAll.into(), false);
        }
        let was_public = self.inner.records.store.public_since(repository).is_some();
        let upstream = self.inner.upstreams.get(&repository.registry);
        // Without a record there was no probe, so the refusal must not outrank the records of other nodes.
        if !was_public && upstream.is_some_and(|upstream| upstream.is_public()) {
            return (LookupAnswer::NotPublic, false);
        }
        let outdates = was_public && self.withdraw(repository, target, requested_ms).await;
        let is_public = timeout(WITNESS_TIMEOUT, self.sends_a_witness(repository, target));
        if is_public.await == Ok(true) {
            return (LookupAnswer::TargetRefused, outdates);
        }
        let outdates = self.withdraw_repository(repository, requested_ms).await;
        (LookupAnswer::NotPublic, outdates)
    }

    /// Whether upstream sends anonymous clients a manifest of the repository, although it refuses `target`.
    async fn sends_a_witness(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let Some(upstream) = self.inner.upstreams.get(&repository.registry) else {
            return false;
        };
        let (witnesses, requested_ms) = (self.witnesses(repository, target), now_ms());
        for (place, witness) in witnesses.iter().enumerate() {
            match upstream.sends_anonymously(&repository.name, witness).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(_) => return false,
            }
            for refused in witnesses.iter().take(place) {
                let refused = ResolveTarget::Manifest(Reference::Digest(*refused));
                self.withdraw(repository, &refused, requested_ms).await;
            }
            self.keep_public(repository, requested_ms);
            return true;
        }
        false
    }

    /// The manifests to request, in order: first the one that `target` is about.
    fn witnesses(&self, repository: &Repository, target: &ResolveTarget) -> Vec<Digest> {
        let store = &self.inner.records.store;
        let (tagged, subject) = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let tagged = store.tag(repository, tag).map(|record| record.digest);
                (tagged, subject_of(tag))
            }
            _ => (None, None),
        };
        let was_served = tagged.is_some()
            || digest_of(target).is_some_and(|digest| store.link(repository, digest).is_some());
        // The hub grants access to a model as a whole. With `keep_removed`, the withdrawal of one name has no effect.
        if Revision::of_repository(repository).is_some()
            || store.withdrawn_at(repository, None).is_some()
            || was_served && self.keeps_removed(repository)
        {
            return Vec::new();
        }
        let mut witnesses = Vec::new();
        let recent = store.recent_manifests(repository);
        for digest in tagged.into_iter().chain(subject).chain(recent) {
            let manifest = ResolveTarget::Manifest(Reference::Digest(digest));
            let is_refused =
                manifest == *target || store.withdrawn_at(repository, Some(&manifest)).is_some();
            if !is_refused && !witnesses.contains(&digest) {
                witnesses.push(digest);
            }
            if witnesses.len() == MAX_WITNESSES {
                break;
            }
        }
        witnesses
    }
}

/// The manifest that a tag such as `sha256-<hex>.sig` refers to.
fn subject_of(tag: &Tag) -> Option<Digest> {
    let (algorithm, rest) = tag.as_str().split_once('-')?;
    let hex = rest.split('.').next()?;
    format!("{algorithm}:{hex}").parse().ok()
}
