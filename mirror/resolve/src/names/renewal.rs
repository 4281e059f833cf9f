//! Checks that the name of a held image still exists, so that the cluster may serve it in an outage weeks after its pull.
//!
//! A renewal sends a `HEAD` for the name, and one for the held digest if a tag has moved. Registries count neither as a pull. It
//! never moves a tag: in an outage a tag resolves to what the registry last named for a pull. A refusal withdraws the name, as
//! in any look-up.
//!
//! A seed renews for the cluster, and without one each holder does. A seed that has no record of a tag takes the holder's,
//! once the registry has confirmed that both the tag and the digest exist. Unless the tag still resolves to that digest, the
//! record is dated so early that it outranks no node's own.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{Access, RequestBudget};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{
    FailureCause, HeldDigest, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget,
};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use super::freshness::millis;
use super::records::StalenessLimit;
use super::{LookupAnswer, PublicContent, Resolver};
use crate::served_from::ServedFrom;

/// A withdrawal may go unnoticed for this long.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// An answer serves the renewals of all holders for this long. None of them is due again at once.
const SHARED_FOR: Duration = Duration::from_secs(11 * 1800);
const MAX_SHARED: u64 = 20_000;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Moves a time to the first weeks of 1970, and keeps the order of such times.
const BACKDATING: u64 = 1000;

/// A name under which this node holds an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldName {
    pub repository: Repository,
    pub reference: Reference,
    pub digest: Digest,
    /// When the registry named the digest for a pull, in Unix milliseconds.
    pub pulled_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// The registry had the name at this time, in Unix milliseconds.
    Exists(u64),
    /// As `Exists`, but the [first seed](Resolver::first_seed) has had no part in it.
    ExistsWithoutSeed(u64),
    Refused,
    Unanswered,
}

/// The registry's recent answers to renewals.
#[derive(Debug)]
pub(super) struct RenewalChecks(LazyCache<(Repository, Reference), HeadAnswer>);

#[derive(Debug, Clone, Copy)]
struct HeadAnswer {
    /// The digest, if the registry tells it.
    named: Result<Option<Digest>, RenewalFailure>,
    at_ms: u64,
}

/// Why a name is not renewed.
#[derive(Debug, Clone, Copy)]
enum RenewalFailure {
    Refused,
    Failed(FailureCause),
}

impl Default for RenewalChecks {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_SHARED, SHARED_FOR))
    }
}

impl HeldName {
    pub fn target(&self) -> ResolveTarget {
        ResolveTarget::Manifest(self.reference.clone())
    }
}

impl Resolver {
    /// Has a seed renew the name. This node does so itself if that brings no recent answer.
    pub fn renew<'a>(&'a self, name: &'a HeldName) -> BoxFuture<'a, RenewalOutcome> {
        Box::pin(async move {
            if let Some(outcome) = Box::pin(self.renew_at_seed(name)).await {
                return outcome;
            }
            match Box::pin(self.renew_here(name, name.pulled_ms)).await {
                Ok(at_ms) => RenewalOutcome::ExistsWithoutSeed(at_ms),
                Err(RenewalFailure::Refused) => RenewalOutcome::Refused,
                Err(RenewalFailure::Failed(_)) => RenewalOutcome::Unanswered,
            }
        })
    }

    /// The seed from which other nodes would get the tag in an outage now. `None` if that is this node, or if the name is
    /// a digest, which nodes accept from any holder.
    pub fn first_seed(&self, name: &HeldName) -> Option<Host> {
        let is_tag = matches!(name.reference, Reference::Tag(_));
        let first = self.renewing_seeds(name).into_iter().next();
        first.filter(|_| is_tag && self.nodes.has_seeds(&name.repository))
    }

    /// Repeats the seed's part of a renewal. This node sends the registry no request for the name.
    pub fn repeat_at_seed<'a>(&'a self, name: &'a HeldName) -> BoxFuture<'a, RenewalOutcome> {
        Box::pin(async move {
            let outcome = Box::pin(self.renew_at_seed(name)).await;
            outcome.unwrap_or(RenewalOutcome::Unanswered)
        })
    }

    fn renewing_seeds(&self, name: &HeldName) -> Vec<Host> {
        let mut owners = self.nodes.owners(&name.repository, &name.target());
        owners.retain(|owner| owner.role == Role::Seed);
        owners
    }

    async fn renew_at_seed(&self, name: &HeldName) -> Option<RenewalOutcome> {
        let (nodes, target) = (&self.nodes, name.target());
        let held = HeldDigest {
            digest: name.digest,
            age_ms: now_ms().saturating_sub(name.pulled_ms),
        };
        let request = ResolveRequest::new(&name.repository, &target, ResolveMode::Renew(held));
        for (position, seed) in self.renewing_seeds(name).iter().enumerate() {
            let requested_ms = now_ms();
            let seen_ms = match &name.reference {
                Reference::Tag(_) => {
                    match nodes.ask_node(seed, &request, timeouts::OWNER_ANSWER).await {
                        Some(LookupAnswer::Found(found)) => {
                            requested_ms.saturating_sub(found.seen_age_ms())
                        }
                        Some(other) if other.failure() == Some(FailureCause::NotContacted) => {
                            continue;
                        }
                        Some(other) => return self.after_seed(name, other.failure()).await,
                        None => continue,
                    }
                }
                Reference::Digest(digest) => {
                    match nodes.exchange(seed, &request, timeouts::OWNER_ANSWER).await {
                        // A seed of an earlier version answers from its records, and tells no renewal.
                        Some(ResolveReply::Found(found)) if found.digest == *digest => {
                            let at_ms = requested_ms.saturating_sub(found.renewed_age_ms?);
                            self.keep_digest(name, at_ms).ok()?
                        }
                        Some(ResolveReply::Unavailable { failure, .. }) => {
                            return self.after_seed(name, Some(failure.cause)).await;
                        }
                        Some(_) => return self.recent_refusal(name),
                        None => continue,
                    }
                }
            };
            let is_recent = requested_ms.saturating_sub(seen_ms) < millis(RENEWAL_INTERVAL);
            return is_recent.then_some(match position {
                0 => RenewalOutcome::Exists(seen_ms),
                _ => RenewalOutcome::ExistsWithoutSeed(seen_ms),
            });
        }
        None
    }

    /// The outcome after a seed has not renewed the name; `None` if this node is to try.
    async fn after_seed(
        &self,
        name: &HeldName,
        failure: Option<FailureCause>,
    ) -> Option<RenewalOutcome> {
        // This node may know no second repository, and would take that outage for the withdrawal of its name.
        if failure == Some(FailureCause::RefusesAll) {
            let upstream = self.nodes.records.upstream(&name.repository)?;
            let head =
                upstream.head_manifest(&name.repository.name, &name.reference, Access::Anonymous);
            if !matches!(timeout(HEAD_TIMEOUT, Box::pin(head)).await, Ok(Ok(_))) {
                return Some(RenewalOutcome::Unanswered);
            }
        }
        self.recent_refusal(name)
    }

    /// A seed reports a refusal as a withdrawal, which is recorded with its reply.
    fn recent_refusal(&self, name: &HeldName) -> Option<RenewalOutcome> {
        let withdrawal = self
            .nodes
            .records
            .withdrawal(&name.repository, &name.target())?;
        (withdrawal.age_ms < millis(RENEWAL_INTERVAL)).then_some(RenewalOutcome::Refused)
    }

    /// Renews a name for another node, which holds `held` under it.
    pub(super) async fn answer_renewal(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        held: HeldDigest,
    ) -> LookupAnswer {
        let ResolveTarget::Manifest(reference) = target else {
            return LookupAnswer::Unavailable(
                FailureCause::Other.with_detail("a blob has no name to renew"),
            );
        };
        let name = HeldName {
            repository: repository.clone(),
            reference: reference.clone(),
            digest: *super::digest_of(target).unwrap_or(&held.digest),
            pulled_ms: now_ms().saturating_sub(held.age_ms),
        };
        let (nodes, is_tag) = (&self.nodes, matches!(reference, Reference::Tag(_)));
        if is_tag && !nodes.records.has_record(repository, target) {
            nodes.copy_from_seed(repository, target).await;
        }
        match self.renew_here(&name, name.pulled_ms / BACKDATING).await {
            Ok(_) if is_tag => {
                self.held_only(repository, target, StalenessLimit::Stretched)
                    .await
            }
            Ok(at_ms) => {
                let age_ms = now_ms().saturating_sub(at_ms);
                LookupAnswer::Found(PublicContent {
                    renewed_age_ms: Some(age_ms),
                    ..PublicContent::new(name.digest, 0, ServedFrom::Store, age_ms)
                })
            }
            // The reply has the withdrawal with its time, which the other node compares with its own pulls.
            Err(RenewalFailure::Refused) => LookupAnswer::Unavailable(
                FailureCause::Other.with_detail("the registry has refused the name"),
            ),
            Err(RenewalFailure::Failed(cause)) => cause.into(),
        }
    }

    /// Returns when the registry had the name. `unconfirmed_ms` dates a record of a tag that has moved on since.
    async fn renew_here(
        &self,
        name: &HeldName,
        unconfirmed_ms: u64,
    ) -> Result<u64, RenewalFailure> {
        match &name.reference {
            Reference::Tag(tag) => self.renew_tag(name, tag, unconfirmed_ms).await,
            Reference::Digest(digest) => {
                let (_, at_ms) = self.head(&name.repository, &name.reference).await?;
                self.confirm_if_withdrawn(&name.repository, *digest, at_ms)
                    .await?;
                self.keep_digest(name, at_ms)
            }
        }
    }

    async fn renew_tag(
        &self,
        name: &HeldName,
        tag: &Tag,
        unconfirmed_ms: u64,
    ) -> Result<u64, RenewalFailure> {
        let (records, repository, target) = (&self.nodes.records, &name.repository, name.target());
        let known = records.store.tag(repository, tag);
        let is_recent = |at_ms: &u64| {
            now_ms()
                .checked_sub(*at_ms)
                .is_some_and(|age| age < millis(SHARED_FOR))
        };
        let is_ahead = known
            .as_ref()
            .is_some_and(|it| it.digest == name.digest || it.checked_ms > name.pulled_ms);
        if is_ahead
            && records.has_record(repository, &target)
            && let Some(seen_ms) = records.tag_seen_at(repository, tag).filter(is_recent)
        {
            self.nodes.fetch_tagged_manifest(repository, &target).await;
            return Ok(seen_ms);
        }
        // The holder may have pulled the tag past this seed, after the answer that renewals share.
        let (shared, key) = (
            &self.renewals.0,
            (repository.clone(), name.reference.clone()),
        );
        if shared
            .get(&key)
            .await
            .is_some_and(|it| it.at_ms < name.pulled_ms)
        {
            shared.invalidate(&key).await;
        }
        let (current, mut at_ms) = self.head(repository, &name.reference).await?;
        let pulled_ms = if current == Some(name.digest) {
            name.pulled_ms
        } else {
            unconfirmed_ms
        };
        let (digest, pulled_ms) = match known {
            Some(known) if known.digest == name.digest || known.checked_ms > pulled_ms => {
                (known.digest, known.checked_ms)
            }
            _ => (name.digest, pulled_ms),
        };
        if current != Some(digest) {
            // The tag was deleted, and now stands for another image.
            if records.withdrawn_at(repository, Some(&target)).is_some() {
                return Err(RenewalFailure::Refused);
            }
            at_ms = at_ms.min(self.head(repository, &Reference::Digest(digest)).await?.1);
        }
        self.confirm_if_withdrawn(repository, digest, at_ms).await?;
        let is_new = records
            .tag_seen_at(repository, tag)
            .is_none_or(|seen_ms| seen_ms < at_ms);
        records.keep_tag(repository, tag, digest, pulled_ms);
        records.keep_renewal(repository, tag, &digest, at_ms);
        let renewed = HeldName {
            digest,
            ..name.clone()
        };
        self.keep_digest(&renewed, at_ms)?;
        self.nodes.fetch_tagged_manifest(repository, &target).await;
        if is_new {
            self.nodes.replicate_to_next_seed(repository, &target);
        }
        Ok(at_ms)
    }

    /// Records that the registry had the name and its digest at `at_ms`, unless it has refused them since.
    fn keep_digest(&self, name: &HeldName, at_ms: u64) -> Result<u64, RenewalFailure> {
        let (records, repository, target) = (&self.nodes.records, &name.repository, name.target());
        records.reinstate(repository, &target, &name.digest, at_ms);
        records.keep_public(repository, at_ms);
        let is_refused = records.withdrawn_at(repository, None).is_some()
            || records.is_withdrawn(repository, &target, &name.digest, None);
        (!is_refused)
            .then_some(at_ms)
            .ok_or(RenewalFailure::Refused)
    }

    /// A registry may block only the `GET` of a manifest. So after a refusal, a `HEAD` at `at_ms` is not enough.
    async fn confirm_if_withdrawn(
        &self,
        repository: &Repository,
        digest: Digest,
        at_ms: u64,
    ) -> Result<(), RenewalFailure> {
        let (records, target) = (
            &self.nodes.records,
            ResolveTarget::Manifest(Reference::Digest(digest)),
        );
        let head_suffices = records
            .upstream(repository)
            .is_some_and(|it| it.is_same_for_all());
        if head_suffices
            || records
                .withdrawn_at(repository, Some(&target))
                .is_none_or(|since| since > at_ms)
        {
            return Ok(());
        }
        match self.check(repository, &target).await {
            LookupAnswer::Found(_) => Ok(()),
            other => Err(failure_of(&other)),
        }
    }

    /// The digest that the registry has named, and when. Concurrent and later renewals share one request.
    async fn head(
        &self,
        repository: &Repository,
        reference: &Reference,
    ) -> Result<(Option<Digest>, u64), RenewalFailure> {
        let request = async {
            // The second attempt would be a `GET`, which a public registry may count.
            let has_quota = self
                .nodes
                .records
                .upstream(repository)
                .is_some_and(|it| it.is_public());
            let budget = RequestBudget::of_share(
                Instant::now() + HEAD_TIMEOUT,
                if has_quota { 1 } else { 2 },
            );
            let (at_ms, head) = (now_ms(), self.registry.head(repository, reference, &budget));
            let named = match timeout_at(budget.deadline(), Box::pin(head)).await {
                Ok(Ok(digest)) => Ok(digest),
                Ok(Err(LookupAnswer::Refused(_))) => {
                    // The next seed may have missed the first report, and its record would never expire.
                    let target = ResolveTarget::Manifest(reference.clone());
                    self.nodes.replicate_to_next_seed(repository, &target);
                    Err(RenewalFailure::Refused)
                }
                Ok(Err(other)) => return Err(failure_of(&other)),
                Err(_) => return Err(RenewalFailure::Failed(FailureCause::TimedOut)),
            };
            Ok(HeadAnswer { named, at_ms })
        };
        let key = (repository.clone(), reference.clone());
        let answer = self
            .renewals
            .0
            .try_get_with(key, request)
            .await
            .map_err(|failure| *failure)?;
        Ok((answer.named?, answer.at_ms))
    }
}

fn failure_of(answer: &LookupAnswer) -> RenewalFailure {
    match answer {
        LookupAnswer::Refused(_) => RenewalFailure::Refused,
        other => RenewalFailure::Failed(other.failure().unwrap_or(FailureCause::Other)),
    }
}
