//! Keeps what upstream has withdrawn from coming back as a stale answer.
//!
//! A node records each "not found" and each refusal with its time. From then on it uses neither its own record nor an
//! older answer of another node, until upstream serves the name again. With `keep_removed`, only the refusal of a whole
//! repository has that effect.
//!
//! The owners know for the cluster. A node that held the name has them look it up again, and an owner that cannot ask
//! upstream reports the withdrawal in place of an answer.

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::id::Role;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{RESOLVE_TIMEOUT, ResolveMode, ResolveTarget, Withdrawal};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::future::join_all;

use super::answer::digest_of;
use super::{Resolver, freshness, plan};

impl Resolver {
    /// When upstream withdrew `target`, or with `None` the repository, if that keeps it from being served.
    pub fn withdrawn_at(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> Option<u64> {
        let at_ms = self.inner.records.store.withdrawn_at(repository, target);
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
        let store = &self.inner.records.store;
        let confirmed = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => store.tag(repository, tag),
            _ => None,
        };
        let outdates = is_latest(at_ms, confirmed.map(|record| record.checked_ms))
            && store.withdraw(repository, Some(target), at_ms).await;
        let fresh_for_ms = self.fresh_for_ms(repository);
        if outdates && digest_of(target).is_some() && fresh_for_ms > 0 {
            // Registries remove the parts of an image when its tag has moved, so cached tags are checked again.
            let latest_ms = now_ms().saturating_sub(fresh_for_ms);
            self.inner.records.age_tags(repository, latest_ms);
        }
        outdates
    }

    /// As [`Resolver::withdraw`], for a repository that is no longer public.
    pub(super) async fn withdraw_repository(&self, repository: &Repository, at_ms: u64) -> bool {
        let store = &self.inner.records.store;
        let mut refused = vec![repository.clone()];
        if let Some(revision) = Revision::of_repository(repository) {
            let public = store.public_repositories(&repository.registry).into_iter();
            refused.extend(public.map(|(other, _)| other).filter(|other| {
                Revision::of_repository(other)
                    .is_some_and(|other| is_refused_too(&revision, &other))
            }));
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
        let store = &self.inner.records.store;
        store.reinstate(repository, None, at_ms);
        store.reinstate(repository, Some(target), at_ms);
        store.reinstate(repository, Some(&target.by_digest(*digest)), at_ms);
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
        let store = &self.inner.records.store;
        [None, Some(target)].into_iter().find_map(|target| {
            Some(Withdrawal {
                whole_repository: target.is_none(),
                age_ms: now_ms().saturating_sub(store.withdrawn_at(repository, target)?),
            })
        })
    }

    /// Records a withdrawal that a trusted node reports.
    pub(super) async fn record_withdrawal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        withdrawal: Withdrawal,
    ) {
        let at_ms = now_ms().saturating_sub(withdrawal.age_ms);
        match withdrawal.whole_repository {
            true => self.withdraw_repository(repository, at_ms).await,
            false => self.withdraw(repository, target, at_ms).await,
        };
    }

    /// Has the other owners look `target` up again.
    pub(super) async fn announce_withdrawal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) {
        let swarm = &self.inner.swarm;
        let request = self.request(repository, target, ResolveMode::Recheck);
        if swarm.me().role != Role::Seed {
            let owners = plan::owners(repository, &swarm.owners(), &swarm.me().id);
            let asked = owners
                .iter()
                .map(|owner| self.exchange(owner, &request, timeouts::HELD_RECORD.get()));
            join_all(asked).await;
        } else if let Some(seed) = plan::next_seed(repository, &swarm.owners(), &swarm.me().id) {
            // That seed may ask this one, and would wait for the look-up that is still running here.
            let resolver = self.clone();
            self.inner.shutdown.spawn(async move {
                resolver.exchange(&seed, &request, RESOLVE_TIMEOUT).await;
            });
        }
    }

    pub(super) fn keeps_removed(&self, repository: &Repository) -> bool {
        let upstream = self.inner.upstreams.get(&repository.registry);
        upstream.is_some_and(|upstream| !upstream.keep_removed().is_zero())
    }
}

fn is_latest(at_ms: u64, confirmed_ms: Option<u64>) -> bool {
    confirmed_ms.is_none_or(|known| freshness::replaces(at_ms, known, now_ms()))
}

/// The hub grants access to a model with all its revisions, and ignores the case of its name. It describes the branches
/// of a gated model to any client, so the refusal of a commit says nothing about them.
fn is_refused_too(refused: &Revision, other: &Revision) -> bool {
    refused.kind == other.kind
        && refused.repository.eq_ignore_ascii_case(&other.repository)
        && (other.is_commit() || !refused.is_commit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_revision_stands_for_the_others_of_its_model() {
        let (one, two) = ("1".repeat(40), "2".repeat(40));
        for (refused, other, expected) in [
            (
                format!("team/model@{one}"),
                format!("Team/Model@{two}"),
                true,
            ),
            (
                "team/model@main".to_owned(),
                format!("team/model@{two}"),
                true,
            ),
            (
                "team/model@main".to_owned(),
                "team/model@v2".to_owned(),
                true,
            ),
            (
                format!("team/model@{one}"),
                "team/model@main".to_owned(),
                false,
            ),
            (
                format!("team/model@{one}"),
                format!("team/other@{one}"),
                false,
            ),
            (
                format!("team/model@{one}"),
                format!("datasets/team/model@{one}"),
                false,
            ),
        ] {
            let revision = |name: &str| format!("hf://{name}").parse().unwrap();
            let found = is_refused_too(&revision(&refused), &revision(&other));
            assert_eq!(found, expected, "{refused}, {other}");
        }
    }
}
