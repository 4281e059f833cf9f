//! The owners confirm the names of held images at the registry, and holders learn the result from
//! them.
//!
//! A node tells both owners of each tag that the registry has resolved for it, so that two nodes
//! vouch for a changed digest. It tells them again at each renewal, which finds out whether the
//! name still exists. An owner sends a `HEAD` for the name, and one for the held digest if the tag
//! has moved on. Registries count neither as a pull. A renewal never moves a tag: in an outage, a
//! tag resolves to what the registry last named for a pull.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::RequestBudget;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto_reports::outage::choice::{
    ClaimSource, ClaimedRecord, RecordWeight, TagClaim, TagTrust, choose_tag,
};
use darner_proto_reports::outage::claims::{ClaimQuestion, HeldDigest};
use darner_service::clock::now_ms;
use darner_service::traces::TraceParent;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::freshness::millis;
use super::nodes::OtherNodes;
use super::{Claims, LookupAnswer, Resolver, owners};

/// A withdrawal may go unnoticed for this long.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// No name is renewed sooner after the registry's last answer.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(3600);
/// A failed request stands for the renewals of all holders for this long.
const FAILURE_SHARED_FOR: Duration = Duration::from_secs(30);
const MAX_SHARED: u64 = 20_000;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Later times are those of pulls.
const END_OF_BACKDATED_MS: u64 = 10_000_000_000;

/// A name under which a node holds an image.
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
    Refused,
    /// The owners have not confirmed the tag, and one of them has a record of another image.
    Disputed,
    Unanswered,
}

/// The registry's recent answers to this owner, so that its requests do not grow with the number of
/// holders.
#[derive(Debug)]
pub(super) struct RenewalChecks(LazyCache<(Repository, Reference), HeadAnswer>);

#[derive(Debug, Clone, Copy)]
struct HeadAnswer {
    /// The digest, if the registry tells it. The error is `None` for a refusal.
    named: Result<Option<Digest>, Option<FailureCause>>,
    at_ms: u64,
}

impl Default for RenewalChecks {
    fn default() -> Self {
        Self(LazyCache::expiring_by(MAX_SHARED, |answer| {
            match answer.named {
                Err(Some(_)) => FAILURE_SHARED_FOR,
                _ => RENEWAL_INTERVAL,
            }
        }))
    }
}

pub(super) fn is_backdated(at_ms: u64) -> bool {
    at_ms < END_OF_BACKDATED_MS
}

/// Moves a time to the first weeks of 1970, and keeps the order of such times.
pub(super) fn before_all_pulls(at_ms: u64) -> u64 {
    if is_backdated(at_ms) {
        at_ms
    } else {
        at_ms / 1000
    }
}

impl HeldName {
    pub fn target(&self) -> ResolveTarget {
        ResolveTarget::Manifest(self.reference.clone())
    }

    /// Whether the name needs a renewal at `now_ms`. Each name has its own moment in the interval,
    /// the same on all nodes, which spreads the requests.
    pub fn is_due(&self, answered_ms: u64, now_ms: u64) -> bool {
        let hash =
            Digest::sha256(format!("{}:{}", self.repository, self.reference).as_bytes()).to_wire();
        let interval = millis(RENEWAL_INTERVAL);
        let phase = hash
            .iter()
            .fold(0, |sum, byte| (sum * 256 + u64::from(*byte)) % interval);
        let has_passed_moment = (now_ms + phase) / interval != (answered_ms + phase) / interval;
        // A time in the future is from a clock that has been set back.
        let age_ms = now_ms.checked_sub(answered_ms);
        age_ms.is_none_or(|age_ms| age_ms >= millis(SHORTEST_INTERVAL) && has_passed_moment)
    }

    fn question(&self) -> ClaimQuestion {
        let held = HeldDigest {
            digest: self.digest,
            age_ms: now_ms().saturating_sub(self.pulled_ms),
        };
        ClaimQuestion {
            confirm: Some(held),
            ..ClaimQuestion::new(&self.repository, &self.reference)
        }
    }

    /// Whether an owner with this record has nothing to learn from the holder.
    fn is_covered_by(&self, record: &ClaimedRecord) -> bool {
        record.weight == RecordWeight::Vouching
            && (record.digest == self.digest || record.pulled_ms >= self.pulled_ms)
    }
}

impl OtherNodes {
    /// Has the other owners confirm a tag that the registry has just resolved for this node. Works
    /// in the background.
    pub(super) fn tell_owners(&self, name: HeldName) {
        let nodes = self.clone();
        self.shutdown
            .spawn(TraceParent::default().scope(async move {
                nodes
                    .ask_to_confirm(nodes.other_owners(&name.repository), &name)
                    .await;
            }));
    }

    /// The other owners' claims, and whether this node is an owner too. They are asked in turn, so
    /// that a second seed can copy the first one's answer. If no seed can confirm the name, the
    /// mirrors that would own it are asked too.
    async fn ask_to_confirm(&self, mut owners: Vec<Host>, name: &HeldName) -> (Claims, bool) {
        let (mut claims, me) = (Claims::new(), self.swarm.me());
        let are_seeds = me.role != Role::Seed && owners.iter().any(|it| it.role == Role::Seed);
        let mut mirrors = (are_seeds && !self.takes_tags_only_from_seeds)
            .then(|| owners::all(&name.repository, &self.swarm.mirror_owners()));
        loop {
            for owner in owners.iter().filter(|it| it.id != me.id) {
                claims.extend(self.claims_of(owner, &name.question()).await);
            }
            match mirrors.take().filter(|_| claims.is_empty()) {
                Some(mirrors) => owners = mirrors,
                None => {
                    return (
                        claims,
                        owners.is_empty() || owners.iter().any(|it| it.id == me.id),
                    );
                }
            }
        }
    }
}

impl Resolver {
    /// The repository's owners in rendezvous order. This node may be one of them.
    pub fn owners_of(&self, repository: &Repository) -> Vec<Host> {
        self.nodes.all_owners(repository)
    }

    /// The nodes that confirm a pull of this one.
    pub fn other_owners(&self, repository: &Repository) -> Vec<Host> {
        self.nodes.other_owners(repository)
    }

    /// Has the owners confirm the name, and keeps what they vouch for.
    pub fn renew<'a>(&'a self, name: &'a HeldName) -> BoxFuture<'a, RenewalOutcome> {
        Box::pin(async move {
            let (nodes, repository, target) = (&self.nodes, &name.repository, name.target());
            let (mut claims, is_owner) = nodes
                .ask_to_confirm(nodes.all_owners(repository), name)
                .await;
            if is_owner {
                let own = self.answer_claims(&name.question()).await.0;
                claims.extend(own.into_iter().map(|it| (ClaimSource::Own, it)));
            }
            let is_recent = |at_ms: u64| {
                now_ms().saturating_sub(at_ms) < millis(RENEWAL_INTERVAL + SHORTEST_INTERVAL)
            };
            if let Ok(record) = choose_tag(&claims, TagTrust::default())
                && is_recent(record.seen_ms)
            {
                nodes
                    .records
                    .keep_name(repository, &name.reference, &record);
                return RenewalOutcome::Exists(record.seen_ms);
            }
            for (_, claim) in &claims {
                if let TagClaim::Withdrawal { at_ms, .. } = *claim {
                    nodes.records.withdraw(repository, &target, at_ms).await;
                }
            }
            let names = [target.by_digest(name.digest), target];
            let mut records = claims.iter().filter_map(|it| it.1.record());
            let mut outcome = if records.any(|it| it.digest != name.digest) {
                RenewalOutcome::Disputed
            } else {
                RenewalOutcome::Unanswered
            };
            for name in &names {
                nodes.learn_withdrawal(repository, name).await;
                if nodes
                    .records
                    .withdrawal(repository, name)
                    .is_some_and(|it| it.age_ms < millis(RENEWAL_INTERVAL))
                {
                    outcome = RenewalOutcome::Refused;
                }
            }
            outcome
        })
    }

    /// This node's public claims for another node, and whether it declines the registry.
    pub fn answer_claims<'a>(
        &'a self,
        question: &'a ClaimQuestion,
    ) -> BoxFuture<'a, (Vec<TagClaim>, bool)> {
        Box::pin(async move {
            let Some(held) = question.confirm else {
                return (self.nodes.own_claims(question), false);
            };
            let name = HeldName {
                repository: question.repository.clone(),
                reference: question.reference.clone(),
                digest: held.digest,
                pulled_ms: now_ms().saturating_sub(held.age_ms),
            };
            // At a slow registry the confirmation outlasts the other node's request.
            let (resolver, confirmed) = (self.clone(), name.clone());
            let confirmed = self
                .nodes
                .shutdown
                .spawn(async move { resolver.confirm(&confirmed).await });
            match confirmed.await.unwrap_or(Err(None)) {
                Ok(Some(of_digest)) => (vec![TagClaim::Record(of_digest)], false),
                Ok(None) | Err(None) => (self.nodes.own_claims(question), false),
                Err(Some(cause)) => (
                    Vec::new(),
                    matches!(
                        cause,
                        FailureCause::NotContacted | FailureCause::RefusesNode
                    ),
                ),
            }
        })
    }

    /// Returns the record of a name that is a digest, which the store does not keep. Fails like
    /// [`HeadAnswer::named`].
    async fn confirm(
        &self,
        name: &HeldName,
    ) -> Result<Option<ClaimedRecord>, Option<FailureCause>> {
        match &name.reference {
            Reference::Tag(tag) => self.confirm_tag(name, tag).boxed().await.map(|()| None),
            Reference::Digest(digest) => {
                let (_, at_ms) = self.head(name, &name.reference, 0).await?;
                let record = ClaimedRecord::new(*digest, at_ms);
                self.keep_confirmed(name, &record).await?;
                Ok(Some(record))
            }
        }
    }

    async fn confirm_tag(&self, name: &HeldName, tag: &Tag) -> Result<(), Option<FailureCause>> {
        let (nodes, repository) = (&self.nodes, &name.repository);
        let question = ClaimQuestion::new(repository, &name.reference);
        let is_enough = |record: &ClaimedRecord| {
            name.is_covered_by(record) && !name.is_due(record.seen_ms, now_ms())
        };
        let mut claims = Vec::from_iter(
            nodes
                .own_claims(&question)
                .into_iter()
                .map(|it| (ClaimSource::Own, it)),
        );
        let chosen = |claims: &[_]| {
            choose_tag(claims, TagTrust::default())
                .ok()
                .filter(is_enough)
        };
        if nodes.swarm.me().role == Role::Seed {
            claims.extend(
                nodes
                    .claims_of_all(&nodes.other_owners(repository), &question)
                    .await,
            );
        }
        if let Some(record) = chosen(&claims) {
            nodes
                .records
                .keep_name(repository, &name.reference, &record);
            return Ok(());
        }
        let known = nodes
            .records
            .store
            .tag(repository, tag)
            .filter(|_| nodes.records.store.tag_vouches(repository, tag));
        // An answer from before the holder's pull will do only for a record that already has its
        // digest.
        let is_news =
            !choose_tag(&claims, TagTrust::default()).is_ok_and(|it| it.digest == name.digest);
        let (current, mut seen_ms) = self
            .head(
                name,
                &name.reference,
                if is_news { name.pulled_ms } else { 0 },
            )
            .await?;
        let (digest, pulled_ms) = match known {
            Some(known) if known.checked_ms >= name.pulled_ms => (known.digest, known.checked_ms),
            _ if current == Some(name.digest) => (name.digest, name.pulled_ms),
            Some(known) => (known.digest, known.checked_ms),
            // The tag has moved on, so only the holders know what was last pulled.
            None => {
                let claims = nodes.search_tag(&question, Vec::new()).await;
                if claims
                    .iter()
                    .filter_map(|it| it.1.record())
                    .any(|it| it.digest != name.digest)
                {
                    return Ok(());
                }
                (name.digest, before_all_pulls(name.pulled_ms))
            }
        };
        if current != Some(digest) {
            // The tag was deleted, and now stands for another image.
            if nodes
                .records
                .withdrawn_at(repository, Some(&name.target()))
                .is_some()
            {
                return Ok(());
            }
            seen_ms = seen_ms.min(self.head(name, &Reference::Digest(digest), 0).await?.1);
        }
        self.keep_confirmed(
            name,
            &ClaimedRecord {
                seen_ms,
                ..ClaimedRecord::new(digest, pulled_ms)
            },
        )
        .await
    }

    /// A registry may block only the `GET` of a manifest. So after a refusal, a `HEAD` is not
    /// enough.
    async fn keep_confirmed(
        &self,
        name: &HeldName,
        record: &ClaimedRecord,
    ) -> Result<(), Option<FailureCause>> {
        let (records, repository) = (&self.nodes.records, &name.repository);
        let image = name.target().by_digest(record.digest);
        let head_suffices = records
            .upstream(repository)
            .is_some_and(|it| it.is_same_for_all());
        if !head_suffices
            && records
                .withdrawn_at(repository, Some(&image))
                .is_some_and(|it| it <= record.seen_ms)
        {
            let answer = self.check(repository, &image).await;
            if !matches!(answer, LookupAnswer::Found(_)) {
                return Err(answer.failure());
            }
        }
        records.keep_name(repository, &name.reference, record);
        records
            .withdrawal(repository, &image)
            .map_or(Ok(()), |_| Err(None))
    }

    /// The digest that the registry has named for `reference` after `since_ms`, and when. All
    /// holders share one request.
    async fn head(
        &self,
        name: &HeldName,
        reference: &Reference,
        since_ms: u64,
    ) -> Result<(Option<Digest>, u64), Option<FailureCause>> {
        let (shared, repository) = (&self.renewals.0, &name.repository);
        let key = (repository.clone(), reference.clone());
        if shared
            .get(&key)
            .await
            .is_some_and(|it| it.at_ms < since_ms || name.is_due(it.at_ms, now_ms()))
        {
            shared.invalidate(&key).await;
        }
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
            let named = timeout_at(budget.deadline(), head.boxed())
                .await
                .unwrap_or(Err(FailureCause::TimedOut.into()));
            Ok::<_, std::convert::Infallible>(HeadAnswer {
                named: named.map_err(|it| it.failure()),
                at_ms,
            })
        };
        let answer = shared
            .try_get_with(key, request)
            .await
            .unwrap_or_else(|never| match *never {});
        Ok((answer.named?, answer.at_ms))
    }
}
