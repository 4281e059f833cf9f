//! Keeps what upstream has withdrawn from coming back as a stale answer.
//!
//! A node records each "not found" and each refusal with its time. From then on it uses neither its own record nor an
//! older answer of another node, until upstream serves the name again. With `keep_removed`, only the refusal of a whole
//! repository has that effect.
//!
//! The owners know for the cluster. A node that held the name has them look it up again, and an owner that cannot ask
//! upstream reports the withdrawal in place of an answer.
//!
//! A newer digest for a tag outranks older records in the same way.

use darner_mirror_upstream::RefusalGroup;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{ResolveTarget, Withdrawal};
use darner_service::clock::now_ms;

use super::answer::{RefusalKind, digest_of};
use super::freshness;
use super::records::Records;
use super::refusals::RefusedName;

impl Records {
    pub(super) fn refused_name(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> RefusedName {
        let was_served = self.has_record(repository, target);
        RefusedName {
            was_served,
            stands_for_repository: RefusalGroup::of(repository).is_some()
                || self.store.withdrawn_at(repository, None).is_some()
                || was_served && self.keeps_removed(repository),
        }
    }

    /// Records that upstream refused `target` at `at_ms`. Returns whether that outdates a record of this node.
    pub(super) async fn record_refusal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
        at_ms: u64,
    ) -> bool {
        let was_public = self.store.public_since(repository).is_some();
        let is_public_registry = self
            .upstream(repository)
            .is_some_and(|upstream| upstream.is_public());
        // Without a record there was no probe for an outage, so the refusal must not outrank the records of other nodes.
        if kind != RefusalKind::NotFound && !was_public && is_public_registry {
            return false;
        }
        if was_public {
            tracing::debug!(source = %repository, ?target, ?kind, "the registry has refused a name of a public repository");
        }
        let tagged = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.store.tag(repository, tag),
            _ => None,
        };
        // The manifest may be deleted or blocked too. It is served again when upstream has confirmed it.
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

    /// When upstream withdrew `target`, or with `None` the repository, if that keeps it from being served.
    pub(super) fn withdrawn_at(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> Option<u64> {
        let at_ms = self.store.withdrawn_at(repository, target);
        at_ms.filter(|_| target.is_none() || !self.keeps_removed(repository))
    }

    /// Records that upstream refused `target` at `at_ms`, unless this node has a later answer. Returns whether that
    /// outdates a record of this node.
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
            // Registries remove the parts of an image when its tag has moved, so cached tags are checked again.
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
        let (store, was_deleted) = (&self.store, self.is_deleted(repository, target));
        store.reinstate(repository, None, at_ms);
        store.reinstate(repository, Some(target), at_ms);
        store.reinstate(repository, Some(&target.by_digest(*digest)), at_ms);
        // A deleted tag has returned with another image. The deleted one must not stand in for that in an outage.
        if let ResolveTarget::Manifest(Reference::Tag(tag)) = target
            && was_deleted
            && !self.is_deleted(repository, target)
            && store
                .tag(repository, tag)
                .is_some_and(|it| it.digest != *digest)
        {
            self.forget_tag(repository, tag);
        }
    }

    /// Whether upstream has withdrawn `target`, or the content that it stands for. `checked_ms` is the time of an
    /// answer about a tag that may be later than this node's withdrawal.
    pub(super) fn is_withdrawn(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        digest: &Digest,
        checked_ms: Option<u64>,
    ) -> bool {
        [target, &target.by_digest(*digest)]
            .into_iter()
            .any(|target| {
                let at_ms = self.withdrawn_at(repository, Some(target));
                at_ms.is_some_and(|at_ms| checked_ms.is_none_or(|checked| checked <= at_ms))
            })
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
                moved_to: target.and_then(|it| self.moved_to(repository, it)),
            })
        };
        // The 404 for an unknown blob gets no probe. It may be a gateway's, or precede a push, so other nodes do not hear of it.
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
        } else if let (Some(digest), ResolveTarget::Manifest(Reference::Tag(tag))) =
            (withdrawal.moved_to, target)
        {
            self.record_move(repository, tag, digest, at_ms).await;
        } else {
            self.withdraw(repository, target, at_ms).await;
        }
    }

    /// Records that upstream named `digest` for the tag at `at_ms`, and did not send it. Other nodes hear of that as a withdrawal
    /// which names the digest.
    pub(super) async fn record_move(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: Digest,
        at_ms: u64,
    ) {
        // Other nodes may ask while the withdrawal is made durable. Without the record, they would take it for a deletion.
        self.keep_tag(repository, tag, digest, at_ms);
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        self.withdraw(repository, &target, at_ms).await;
    }

    /// The manifest that upstream has named for a tag, and has not sent. Such a record has a withdrawal of the same time, which
    /// outranks the older records of other nodes.
    pub(super) fn moved_to(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<Digest> {
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return None;
        };
        let withdrawn_ms = self.store.withdrawn_at(repository, Some(target))?;
        let record = self.store.tag(repository, tag)?;
        (record.checked_ms == withdrawn_ms).then_some(record.digest)
    }

    /// Whether the tag is withdrawn, and has not merely moved.
    pub(super) fn is_deleted(&self, repository: &Repository, tag: &ResolveTarget) -> bool {
        self.withdrawn_at(repository, Some(tag)).is_some()
            && self.moved_to(repository, tag).is_none()
    }

    pub(super) fn keeps_removed(&self, repository: &Repository) -> bool {
        let upstream = self.upstream(repository);
        upstream.is_some_and(|upstream| !upstream.keep_removed().is_zero())
    }
}

fn is_latest(at_ms: u64, confirmed_ms: Option<u64>) -> bool {
    confirmed_ms.is_none_or(|known| freshness::replaces(at_ms, known, now_ms()))
}
