//! The repositories in which a client without a login has just failed to get a manifest.
//!
//! Its runtime goes to the registry, and still asks the mirror first for each layer. Those requests
//! get the same failure, so they cost no wait and no request. That never applies to a client with a
//! login, or to content that a node can serve.
//!
//! A failure is remembered for a minute. A success ends it early, and after an outage so does any
//! response.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::names::digest_of;
use darner_mirror_upstream::{Upstream, UpstreamRefusal};
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use http::StatusCode;
use tokio::time::Instant;

use super::call::ResolveCall;
use super::describe::{Decision, Resolved};
use super::view::ClientView;
use crate::{CallerKind, ResolutionReason, ResolveError};

/// A longer pull costs one more look-up in each such period.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// A refusal has a reason of up to 64 KiB.
const MAX_REPOSITORIES: u64 = 256;

#[derive(Debug)]
pub(crate) struct FailedNames {
    by_repository: LazyCache<Repository, FailedName>,
}

#[derive(Debug, Clone)]
struct FailedName {
    target: ResolveTarget,
    error: ResolveError,
    at: Instant,
}

impl Default for FailedNames {
    fn default() -> Self {
        Self {
            by_repository: LazyCache::recently_used(MAX_REPOSITORIES, |_| 1, 10 * FAILURE_TTL),
        }
    }
}

impl ResolveCall<'_> {
    /// The error of the pull that this request continues, unless the cluster may be able to serve
    /// it.
    pub(super) async fn failed_name(&self) -> Option<ResolveError> {
        let (service, name) = (&self.service.0, (self.repository, self.target));
        let has_no_login = matches!(
            self.facts.view,
            ClientView::Anonymous | ClientView::WithoutLogin
        );
        if !has_no_login || self.facts.resolves_name {
            return None;
        }
        let error = service.failed_names.of(&self.upstream, name).await?;
        let may_open = self.is_listed() && self.status().health.is_down();
        let is_held = service
            .resolver
            .is_linked(self.repository, digest_of(self.target)?)
            || matches!(error, ResolveError::Unavailable(_))
                && service
                    .resolver
                    .held(self.repository, self.target)
                    .await
                    .is_some();
        (!may_open && !is_held).then_some(error)
    }

    pub(super) async fn record_failed_name(&self, (resolved, reason): &Decision) {
        let (service, name) = (self.service, (self.repository, self.target));
        let is_anonymous = matches!(self.kind, CallerKind::Anonymous | CallerKind::PublicOnly);
        let error = match resolved {
            _ if !is_anonymous
                || !self.upstream.clients_fall_back()
                || *reason == ResolutionReason::ManifestFailed =>
            {
                return;
            }
            Resolved::Failed(ResolveError::Refused(refusal))
                if refusal.status == StatusCode::UNAUTHORIZED =>
            {
                // Public images are challenged too.
                if self.facts.view == ClientView::BeforeChallenge
                    && !service.is_known_private(self.repository)
                {
                    return;
                }
                Some(&ResolveError::NotPublic)
            }
            // The rest of the pull may be held too.
            Resolved::Failed(ResolveError::Withheld { .. }) => None,
            Resolved::Failed(error) => Some(error),
            _ => None,
        };
        let is_public = || service.0.resolver.is_public(self.repository);
        service.0.failed_names.record(name, error, is_public).await;
    }
}

impl FailedNames {
    /// Records the registry's answer, or its lack. `is_public` says whether the repository has any
    /// public content.
    async fn record(
        &self,
        (repository, target): (&Repository, &ResolveTarget),
        error: Option<&ResolveError>,
        is_public: impl FnOnce() -> bool,
    ) {
        let has_failed = self.by_repository.contains_key(repository);
        let is_manifest = matches!(target, ResolveTarget::Manifest(_));
        let error = match error {
            None if has_failed && is_manifest => {
                return self.by_repository.invalidate(repository).await;
            }
            Some(error) if is_manifest || has_failed => error,
            _ => return,
        };
        let holds_for_layers = match error {
            // Registries limit manifests, and still send layers.
            ResolveError::Unavailable(failure) => failure.cause != FailureCause::RateLimited,
            ResolveError::NotPublic => true,
            // Some registries hide a private image. Its runtime knows the digest, while a missing
            // tag is only missing.
            ResolveError::NotFound => digest_of(target).is_some() && !is_public(),
            ResolveError::Refused(refusal) => {
                may_be_about_access(refusal) && digest_of(target).is_some() && !is_public()
            }
            _ => false,
        };
        if holds_for_layers {
            let (target, error, at) = (target.clone(), error.clone(), Instant::now());
            self.by_repository
                .insert(repository.clone(), FailedName { target, error, at })
                .await;
        } else if let Some(earlier) = self.by_repository.get(repository).await
            && earlier.target == *target
        {
            // The client has followed the challenge, and this is the registry's last word on that
            // name.
            self.by_repository.invalidate(repository).await;
        }
    }

    /// The failure of the pull that this request by digest continues.
    async fn of(
        &self,
        upstream: &Upstream,
        (repository, target): (&Repository, &ResolveTarget),
    ) -> Option<ResolveError> {
        let failed = self.by_repository.get(repository).await?;
        let is_blob = matches!(target, ResolveTarget::Blob(_));
        let status = upstream.status(None);
        let applies = match (&failed.error, status.responded_at) {
            // A registry that refuses connections may be restarting, and another attempt costs
            // nothing.
            (ResolveError::Unavailable(failure), Some(at)) => {
                is_blob
                    && at <= failed.at
                    && (failure.cause != FailureCause::Unreachable || status.is_cut_off())
            }
            // The registry has never answered. A manifest may begin a new pull, so it is refused
            // only if it would wait too.
            (ResolveError::Unavailable(failure), None) => {
                is_blob
                    || status.is_cut_off()
                    || matches!(
                        failure.cause,
                        FailureCause::Pending | FailureCause::TimedOut
                    )
            }
            // The registry's reason is about the manifest.
            (ResolveError::Refused(refusal), _) if refusal.is_not_found() => {
                return (is_blob && failed.is_for(target)).then_some(ResolveError::NotFound);
            }
            _ => is_blob,
        };
        (applies && failed.is_for(target)).then_some(failed.error)
    }
}

/// Other statuses block one image, whose layers the registry may still send. A 403 without its
/// reason would hide that of a layer.
fn may_be_about_access(refusal: &UpstreamRefusal) -> bool {
    refusal.is_not_found() || refusal.status == StatusCode::FORBIDDEN && !refusal.body.is_empty()
}

impl FailedName {
    /// A request for the same digest is a retry.
    fn is_for(&self, target: &ResolveTarget) -> bool {
        self.at.elapsed() < FAILURE_TTL && digest_of(&self.target) != digest_of(target)
    }
}
