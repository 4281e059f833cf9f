//! Finds the last known answer for a name, after the registry has failed.
//!
//! Any node may answer for a digest. For a tag this collects the nodes' records, and [`TagEvidence`] chooses among them. Only the
//! chosen record is kept, so an answer that does not count changes nothing on this node.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_store::TagRecord;
use darner_mirror_upstream::RegistryReach;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::outage::records::{
    ClaimSource, HolderTrust, ImageState, RecordClaim, TagEvidence, TagNeed, TagStep,
    WithdrawalClaim,
};
use darner_proto::peer::{
    FailureCause, RegistryOutage, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget,
    Withdrawal,
};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::{LookupAnswer, PublicContent, accept, digest_of};
use super::nodes::{OtherNodes, public_since};
use super::owners;
use super::records::StalenessLimit;
use super::whole_image::{ImageParts, state_of_image};
use crate::served_from::ServedFrom;

/// The look-up that has failed.
#[derive(Debug)]
pub(super) struct FailedLookup {
    pub(super) cause: FailureCause,
    /// The stale answer that an owner has given it.
    pub(super) of_owner: Option<PublicContent>,
    /// It is for another node, whose platform may differ.
    pub(super) is_for_peer: bool,
}

struct TagSearch<'a> {
    nodes: &'a OtherNodes,
    repository: &'a Repository,
    tag: &'a Tag,
    target: &'a ResolveTarget,
    is_for_peer: bool,
    began_ms: u64,
    evidence: TagEvidence,
    /// The manifests that have come with the records.
    answers: HashMap<(Digest, u64), PublicContent>,
    /// The owners that have replied.
    owners: Vec<Host>,
}

impl From<FailureCause> for FailedLookup {
    fn from(cause: FailureCause) -> Self {
        Self {
            cause,
            of_owner: None,
            is_for_peer: false,
        }
    }
}

impl OtherNodes {
    pub(super) async fn last_known(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        lookup: FailedLookup,
    ) -> Option<PublicContent> {
        let cause = lookup.cause;
        let found = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let search = TagSearch::new(self, (repository, tag, target), &lookup);
                Box::pin(search.run(lookup.of_owner)).await?
            }
            _ => {
                // The owning mirrors may not have been asked, and one may know that the target is withdrawn.
                if !self.has_seeds(repository) {
                    self.ask_for_withdrawal(&self.other_owners(repository), repository, target)
                        .await;
                }
                self.held_anywhere(repository, target).await?
            }
        };
        if self.may_serve(repository, &found, cause).await {
            return Some(found);
        }
        // The first answer may be from a node that no longer renews the repository.
        let by_digest = target.by_digest(found.digest);
        let renewed = self
            .ask_holders(repository, &by_digest, StalenessLimit::FirstDay)
            .await?;
        Some(match digest_of(target) {
            Some(_) => renewed,
            None => found,
        })
    }

    /// Content by digest, from this node or a holder.
    async fn held_anywhere(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<PublicContent> {
        match self
            .records
            .held(repository, target, StalenessLimit::Stretched)
            .await
        {
            Some(own) => Some(own),
            None => {
                self.ask_holders(repository, target, StalenessLimit::Stretched)
                    .await
            }
        }
    }

    /// The withdrawals in the replies are recorded.
    async fn ask_for_withdrawal(
        &self,
        owners: &[Host],
        repository: &Repository,
        target: &ResolveTarget,
    ) {
        let request = ResolveRequest::new(repository, target, ResolveMode::Held);
        join_all(
            owners
                .iter()
                .map(|owner| self.exchange(owner, &request, timeouts::HELD_RECORD)),
        )
        .await;
    }

    /// Without `tag_stale`, some failures end the cover after a day, since they may be the registry's intention.
    async fn may_serve(
        &self,
        repository: &Repository,
        found: &PublicContent,
        cause: FailureCause,
    ) -> bool {
        let has_own_limit = || {
            self.records
                .upstream(repository)
                .is_some_and(|it| it.tag_stale().is_some())
        };
        match cause {
            _ if found.is_in_first_day() || has_own_limit() => true,
            FailureCause::RefusesAll => false,
            FailureCause::TimedOut | FailureCause::RateLimited => true,
            _ => !self.health(repository).await.limits_stale_content(),
        }
    }
}

impl<'a> TagSearch<'a> {
    fn new(
        nodes: &'a OtherNodes,
        (repository, tag, target): (&'a Repository, &'a Tag, &'a ResolveTarget),
        lookup: &FailedLookup,
    ) -> Self {
        let outage = lookup.cause.outage();
        // A maintenance page may come with status 200.
        let has_failed = outage.is_some() || lookup.cause == FailureCause::InvalidResponse;
        let trust = match (has_failed, nodes.has_seeds(repository)) {
            (true, false) => HolderTrust::Always,
            (true, true) if !nodes.takes_tags_only_from_seeds => HolderTrust::WhileDown,
            _ => HolderTrust::Never,
        };
        Self {
            nodes,
            repository,
            tag,
            target,
            is_for_peer: lookup.is_for_peer,
            began_ms: now_ms(),
            evidence: TagEvidence {
                trust,
                // A registry that limits or refuses is not worth the requests of a probe.
                is_down: (outage != Some(RegistryOutage::Down)).then_some(false),
                ..TagEvidence::default()
            },
            answers: HashMap::new(),
            owners: Vec::new(),
        }
    }

    async fn run(mut self, of_owner: Option<PublicContent>) -> Option<PublicContent> {
        let (nodes, repository) = (self.nodes, self.repository);
        self.add_own(of_owner).await;
        let (claims, replied) = self
            .ask(&nodes.other_owners(repository), ResolveMode::Held)
            .await;
        self.evidence.records.extend(claims);
        self.owners = replied;
        loop {
            match self.evidence.next_step() {
                TagStep::Need(TagNeed::Holders) => {
                    let mut holders = self.holders().await;
                    holders.retain(|holder| self.owners.iter().all(|it| it.id != holder.id));
                    let (claims, _) = self.ask(&holders, ResolveMode::Held).await;
                    self.evidence.records.extend(claims);
                    self.evidence.has_asked_holders = true;
                }
                TagStep::Need(TagNeed::Probe) => {
                    self.evidence.is_down = Some(nodes.health(repository).await.is_down());
                }
                TagStep::Need(TagNeed::Image(record)) => {
                    let state = self.state_of(record).await;
                    self.evidence.images.insert(record.digest, state);
                }
                TagStep::Need(TagNeed::Earlier(newest)) => {
                    self.evidence.earlier = Some(self.earlier_records(newest).await);
                }
                TagStep::Newest(record) => return self.keep(record, true).await,
                TagStep::Earlier(record) => return self.keep(record, false).await,
                TagStep::Withdrawn | TagStep::Unknown => return None,
            }
        }
    }

    fn own_source(&self) -> ClaimSource {
        match self.nodes.swarm.me().role {
            Role::Seed => ClaimSource::Seed,
            _ => ClaimSource::Own,
        }
    }

    async fn add_own(&mut self, of_owner: Option<PublicContent>) {
        let (records, repository, source) =
            (&self.nodes.records, self.repository, self.own_source());
        let own = records
            .held(repository, self.target, StalenessLimit::Stretched)
            .await;
        // A record that this node cannot serve still outranks older ones.
        let bare = records
            .store
            .tag(repository, self.tag)
            .filter(|_| own.is_none());
        let bare = bare.map(|it| RecordClaim::new(ClaimSource::Own, it.digest, it.checked_ms));
        self.evidence.records.extend(bare);
        // The owner's answer has been recorded when it arrived, so only the record still has its exact age.
        let (own, of_owner) = match (own, of_owner) {
            (Some(own), Some(PublicContent { digest, from, .. })) if digest == own.digest => {
                (Some(PublicContent { from, ..own }), None)
            }
            both => both,
        };
        for (source, found) in [(source, own), (ClaimSource::Own, of_owner)] {
            let claim = found.map(|it| self.claim(source, it, self.began_ms));
            self.evidence.records.extend(claim);
        }
        if let Some(withdrawal) = records.withdrawal(repository, self.target) {
            self.add_withdrawal(source, withdrawal);
        }
    }

    fn claim(&mut self, source: ClaimSource, found: PublicContent, asked_ms: u64) -> RecordClaim {
        let claim = RecordClaim {
            seen_ms: asked_ms.saturating_sub(found.seen_age_ms()),
            public_ms: public_since(ResolveMode::Held, &found, asked_ms),
            ..RecordClaim::new(source, found.digest, asked_ms.saturating_sub(found.age_ms))
        };
        self.answers
            .entry((claim.digest, claim.pulled_ms))
            .or_insert(found);
        claim
    }

    fn add_withdrawal(&mut self, source: ClaimSource, withdrawal: Withdrawal) {
        let at_ms = now_ms().saturating_sub(withdrawal.age_ms);
        if let Some(digest) = withdrawal.moved_to {
            self.evidence
                .records
                .push(RecordClaim::new(source, digest, at_ms));
        } else if withdrawal.whole_repository || !self.nodes.records.keeps_removed(self.repository)
        {
            self.evidence.withdrawals.push(WithdrawalClaim {
                source,
                at_ms,
                is_of_repository: withdrawal.whole_repository,
            });
        }
    }

    /// The records of these nodes, and the nodes that have replied.
    ///
    /// A node that lacks CPU time replies late. Its record may be the only one, so the wait is short only once there is another.
    async fn ask(&mut self, hosts: &[Host], mode: ResolveMode) -> (Vec<RecordClaim>, Vec<Host>) {
        let (nodes, request) = (
            self.nodes,
            ResolveRequest::new(self.repository, self.target, mode),
        );
        let (asked_ms, request) = (now_ms(), &request);
        let ask = |host| {
            nodes
                .exchange(host, request, timeouts::PEER_MANIFEST)
                .map(move |reply| (host, reply))
        };
        let mut replies: FuturesUnordered<_> = hosts.iter().map(ask).collect();
        let has_answer = mode == ResolveMode::Held && !self.answers.is_empty();
        let mut until = Instant::now()
            + if has_answer {
                self.wait_for_newer()
            } else {
                timeouts::PEER_MANIFEST
            };
        let (mut claims, mut replied) = (Vec::new(), Vec::new());
        while let Ok(Some((host, reply))) = timeout_at(until, replies.next()).await {
            let Some(reply) = reply else { continue };
            replied.push(host.clone());
            let source = match host.role {
                Role::Seed => ClaimSource::Seed,
                _ => ClaimSource::Holder,
            };
            if let ResolveReply::Unavailable {
                withdrawal: Some(withdrawal),
                ..
            } = reply
            {
                self.add_withdrawal(source, withdrawal);
            } else if let Some(LookupAnswer::Found(found)) = accept(reply, self.target, host) {
                claims.push(self.claim(source, found, asked_ms));
                if mode == ResolveMode::Held {
                    until = until.min(Instant::now() + timeouts::HELD_RECORD);
                }
            }
        }
        (claims, replied)
    }

    fn wait_for_newer(&self) -> Duration {
        match self
            .nodes
            .records
            .upstream(self.repository)
            .map(|it| it.status(None).reach)
        {
            Some(RegistryReach::Hanging) => timeouts::NEWER_RECORD,
            _ => timeouts::HELD_RECORD,
        }
    }

    /// Those whose records may count.
    async fn holders(&self) -> Vec<Host> {
        let limit = if self.answers.is_empty() {
            timeouts::SILENT_REGISTRY
        } else {
            timeouts::HELD_RECORD
        };
        let found = timeout(limit, self.nodes.find_holders(self.repository, self.target)).await;
        let (mut of_tag, mut of_records) = found.unwrap_or_default();
        if !self.evidence.may_trust_holders() {
            of_tag = owners::trusted(self.target, of_tag);
            of_records = owners::trusted(self.target, of_records);
        }
        owners::holders(of_tag, of_records, &self.nodes.swarm.me().id)
    }

    async fn earlier_records(&mut self, newest: Digest) -> Vec<RecordClaim> {
        let mut hosts = self.holders().await;
        hosts.retain(|holder| self.owners.iter().all(|it| it.id != holder.id));
        hosts.extend(self.owners.clone());
        let (mut claims, _) = self.ask(&hosts, ResolveMode::OtherThan(newest)).await;
        let own = self
            .nodes
            .records
            .held_other_than(self.repository, self.tag, &newest)
            .await;
        claims.extend(own.map(|it| self.claim(ClaimSource::Own, it, now_ms())));
        claims
    }

    async fn state_of(&mut self, record: RecordClaim) -> ImageState {
        let (nodes, repository, by_digest) = (
            self.nodes,
            self.repository,
            self.target.by_digest(record.digest),
        );
        // The owners have not vouched for such a record, and may know that its image is deleted.
        if self.evidence.earlier.is_some()
            || record.source == ClaimSource::Holder && nodes.has_seeds(repository)
        {
            nodes
                .ask_for_withdrawal(&self.owners, repository, &by_digest)
                .await;
        }
        let withdrawn_ms = nodes.records.withdrawn_at(repository, Some(&by_digest));
        if withdrawn_ms.is_some_and(|at_ms| at_ms >= record.seen_ms) {
            return ImageState::Withdrawn;
        }
        let Some(manifest) = self.manifest_of(record).await else {
            return ImageState::Missing;
        };
        if self.is_for_peer || self.evidence.is_down == Some(false) {
            return ImageState::Held;
        }
        state_of_image(&manifest, &*self).await
    }

    /// A record may have come without its manifest, which a holder then has.
    async fn manifest_of(&mut self, record: RecordClaim) -> Option<Bytes> {
        let (nodes, repository, key) = (
            self.nodes,
            self.repository,
            (record.digest, record.pulled_ms),
        );
        if !self.answers.contains_key(&key) {
            let same = self.answers.values().find(|it| it.digest == record.digest);
            let found = match same {
                Some(same) => same.clone(),
                None => {
                    nodes.fetch_tagged_manifest(repository, self.target).await;
                    let own = nodes
                        .records
                        .held(repository, self.target, StalenessLimit::Stretched)
                        .await;
                    own.filter(|it| it.digest == record.digest)?
                }
            };
            self.answers.insert(key, found);
        }
        Some(self.answers.get(&key)?.content.clone())
    }

    /// A seed keeps no tag of a mirror, since other nodes would take it for the seed's own.
    async fn keep(mut self, record: RecordClaim, is_newest: bool) -> Option<PublicContent> {
        self.manifest_of(record).await?;
        let found = self.answers.remove(&(record.digest, record.pulled_ms))?;
        let (nodes, repository) = (self.nodes, self.repository);
        let keeps_tag =
            record.source != ClaimSource::Holder || self.own_source() != ClaimSource::Seed;
        if found.from != ServedFrom::Store {
            let target = if keeps_tag && is_newest {
                self.target
            } else {
                &self.target.by_digest(record.digest)
            };
            let request = ResolveRequest::new(repository, target, ResolveMode::Held);
            nodes
                .record_answer(
                    &request,
                    &found,
                    record.pulled_ms.saturating_add(found.age_ms).min(now_ms()),
                )
                .await;
        }
        if keeps_tag && !is_newest {
            let earlier = TagRecord {
                digest: record.digest,
                checked_ms: record
                    .pulled_ms
                    .min(now_ms().saturating_sub(nodes.records.fresh_for_ms(repository))),
            };
            nodes
                .records
                .keep_earlier_tag(repository, self.tag, earlier);
        }
        // Only the nodes that hold the image renew its record.
        let same = self.evidence.records.iter().filter(|it| {
            it.digest == record.digest
                && (it.source != ClaimSource::Holder
                    || record.source == ClaimSource::Holder
                    || self.evidence.trust == HolderTrust::Always)
        });
        let ages = same.map(|it| now_ms().saturating_sub(it.seen_ms));
        Some(PublicContent {
            renewed_age_ms: ages
                .chain(found.renewed_age_ms)
                .min()
                .filter(|it| *it < found.age_ms),
            ..found
        })
    }
}

impl ImageParts for TagSearch<'_> {
    fn manifest(&self, digest: Digest) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let target = self.target.by_digest(digest);
            Some(
                self.nodes
                    .held_anywhere(self.repository, &target)
                    .await?
                    .content,
            )
        })
    }

    fn is_blob_held(&self, digest: Digest) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.nodes.records.store.size_of(&digest).is_some()
                || !self.nodes.swarm.find(&digest).await.is_empty()
        })
    }
}
