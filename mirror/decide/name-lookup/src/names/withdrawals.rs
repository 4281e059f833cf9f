//! Keeps what upstream has withdrawn from coming back in an outage.
//!
//! A node records each refusal that [`judge`](crate::judge) takes for a withdrawal, with its time.
//! From then on it uses neither its own record nor an older one of another node, until upstream
//! serves the name again. With `keep_removed`, only the refusal of a whole repository has that
//! effect.
//!
//! The owners know for the cluster. A node that held the name has them look it up again, and they
//! report the withdrawal to nodes that ask in an outage.

use darner_mirror_upstream::{RefusalGroup, UpstreamRefusal};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{ResolveTarget, Withdrawal};
use darner_service::clock::now_ms;
use http::StatusCode;

use super::answer::{RefusalKind, digest_of};
use super::freshness;
use super::records::Records;

impl Records {
    /// How far a refusal reaches. `was_served` says that this node had a record of the name.
    ///
    /// A 403 may be about one name: some registries send it for a tag that does not exist, such as
    /// that of a missing signature. For a name that was served it may also mean that the repository
    /// has turned private. The repository is then withdrawn until the registry sends any of its
    /// content again.
    pub(super) fn refusal_kind(
        &self,
        repository: &Repository,
        refusal: &UpstreamRefusal,
        was_served: bool,
    ) -> RefusalKind {
        if refusal.is_not_found() {
            return RefusalKind::NotFound;
        }
        // With `keep_removed`, the withdrawal of one name has no effect.
        let may_have_turned_private = was_served
            && (refusal.status == StatusCode::FORBIDDEN || self.keeps_removed(repository));
        let is_refused_together = RefusalGroup::of(repository).is_some();
        let is_of_repository = refusal.status == StatusCode::UNAUTHORIZED
            || may_have_turned_private
            || is_refused_together
            || self.store.withdrawn_at(repository, None).is_some();
        if is_of_repository {
            RefusalKind::Repository
        } else {
            RefusalKind::Target
        }
    }

    /// Records that upstream refused `target` at `at_ms`. Returns whether that outdates a record of
    /// this node.
    pub(super) async fn record_refusal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
        at_ms: u64,
    ) -> bool {
        let was_public = self.store.public_since(repository).is_some();
        if was_public {
            tracing::debug!(source = %repository, ?target, ?kind, "the registry has refused a name of a public repository");
        }
        let tagged = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.store.tag(repository, tag),
            _ => None,
        };
        // The manifest may be deleted or blocked too. It is served again when upstream has
        // confirmed it.
        if let Some(digest) = tagged.map(|record| record.digest) {
            self.confirmed
                .invalidate(&(repository.clone(), digest))
                .await;
            if kind != RefusalKind::NotFound && self.has_record(repository, target) {
                self.withdraw(repository, &target.by_digest(digest), at_ms)
                    .await;
            }
        }
        match kind {
            RefusalKind::NotFound | RefusalKind::Target => {
                self.withdraw(repository, target, at_ms).await
            }
            RefusalKind::Repository => {
                if was_public {
                    self.withdraw(repository, target, at_ms).await;
                }
                self.withdraw_repository(repository, at_ms).await
            }
        }
    }

    /// When upstream withdrew `target`, or with `None` the repository, if that keeps it from being
    /// served.
    pub(super) fn withdrawn_at(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> Option<u64> {
        let at_ms = self.store.withdrawn_at(repository, target);
        at_ms.filter(|_| target.is_none() || !self.keeps_removed(repository))
    }

    /// Records that upstream refused `target` at `at_ms`, unless this node has a later answer.
    /// Returns whether that outdates a record of this node.
    pub(super) async fn withdraw(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        at_ms: u64,
    ) -> bool {
        let store = &self.store;
        let confirmed = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.tag_seen_at(repository, tag),
            _ => None,
        };
        let outdates =
            is_latest(at_ms, confirmed) && store.withdraw(repository, Some(target), at_ms).await;
        let fresh_for_ms = self.fresh_for_ms(repository);
        if outdates && digest_of(target).is_some() && fresh_for_ms > 0 {
            // Registries remove the parts of an image when its tag has moved, so cached tags are
            // checked again.
            let latest_ms = now_ms().saturating_sub(fresh_for_ms);
            self.age_tags(repository, latest_ms);
        }
        outdates
    }

    /// As [`Records::withdraw`], for a repository that is no longer public.
    async fn withdraw_repository(&self, repository: &Repository, at_ms: u64) -> bool {
        let store = &self.store;
        let mut refused = vec![repository.clone()];
        if let Some(group) = RefusalGroup::of(repository) {
            let public = store.public_repositories(&repository.registry).into_iter();
            refused.extend(
                public
                    .map(|(other, _)| other)
                    .filter(|other| group.contains(other)),
            );
        }
        let mut outdates = false;
        for repository in &refused {
            if is_latest(at_ms, store.public_since(repository)) {
                outdates |= store.withdraw(repository, None, at_ms).await;
            }
        }
        outdates
    }

    /// Records that upstream answered `target` with `digest` at `at_ms`.
    pub(super) fn reinstate(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        digest: &Digest,
        at_ms: u64,
    ) {
        for name in [None, Some(target), Some(&target.by_digest(*digest))] {
            self.store.reinstate(repository, name, at_ms);
        }
    }

    /// Whether upstream has withdrawn `target`, or the content that it stands for.
    pub(super) fn is_withdrawn(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        digest: &Digest,
    ) -> bool {
        let names = [target, &target.by_digest(*digest)];
        names
            .into_iter()
            .any(|it| self.withdrawn_at(repository, Some(it)).is_some())
    }

    /// What this node reports to a node that asks about `target` in an outage.
    pub(super) fn withdrawal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<Withdrawal> {
        let store = &self.store;
        let of = |target: Option<&ResolveTarget>| {
            Some(Withdrawal {
                whole_repository: target.is_none(),
                age_ms: now_ms().saturating_sub(store.withdrawn_at(repository, target)?),
            })
        };
        // The 404 for an unknown blob gets no probe. It may be a gateway's, or precede a push, so
        // other nodes do not hear of it.
        let is_unknown_blob = matches!(target, ResolveTarget::Blob(digest) if self.linked(repository, digest).is_none());
        of(None).or_else(|| of(Some(target)).filter(|_| !is_unknown_blob))
    }

    /// Records a withdrawal that a trusted node reports.
    pub(super) async fn record_withdrawal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        withdrawal: Withdrawal,
    ) {
        let at_ms = now_ms().saturating_sub(withdrawal.age_ms);
        if withdrawal.whole_repository {
            self.withdraw_repository(repository, at_ms).await;
        } else {
            self.withdraw(repository, target, at_ms).await;
        }
    }

    pub(super) fn keeps_removed(&self, repository: &Repository) -> bool {
        let upstream = self.upstream(repository);
        upstream.is_some_and(|upstream| !upstream.keep_removed().is_zero())
    }
}

fn is_latest(at_ms: u64, confirmed_ms: Option<u64>) -> bool {
    confirmed_ms.is_none_or(|known| freshness::replaces(at_ms, known, now_ms()))
}
