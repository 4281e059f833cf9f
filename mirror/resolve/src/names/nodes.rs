//! Asks other nodes about a repository, and records their answers.
//!
//! A mirror's answer about a tag counts only in an outage, and is never fresh, so the client gets it with a `Warning` header.
//! A seed that learns a tag has the next seed in the repository's order learn it too. Without seeds, a mirror that sees a tag
//! move tells the owning mirrors, since a scheduler names only a few of a tag's holders.
//!
//! Schedulers must learn neither names nor digests of private content. So the search for the last known answer sends
//! them a hash of the repository's name, and the digest or a hash of the tag only if a node has seen that repository public.

use std::time::Duration;

use darner_mirror_swarm::{Peers, SwarmHandle};
use darner_mirror_upstream::RequestBudget;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role, repository_key, tag_key};
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{
    FailureCause, HeldDigest, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget,
};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::{LookupAnswer, PublicContent, accept, digest_of};
use super::outage_probe::RefusedRequest;
use super::records::{Records, StalenessLimit};
use super::{freshness, owners};
use crate::served_from::ServedFrom;

/// Clones share the state.
#[derive(Debug, Clone)]
pub(super) struct OtherNodes {
    pub(super) records: Records,

    pub(super) swarm: SwarmHandle,
    pub(super) peers: Peers,
    pub(super) shutdown: ProcessShutdown,
    pub(super) takes_tags_only_from_seeds: bool,
}

impl OtherNodes {
    /// The nodes that this one trusts to ask upstream about `target`, in order.
    pub(super) fn owners(&self, repository: &Repository, target: &ResolveTarget) -> Vec<Host> {
        let candidates = if self.swarm.seeds_have_just_declined(repository) {
            self.swarm.owners_for(repository)
        } else {
            self.swarm.owners()
        };
        let trusted = owners::trusted(target, candidates);
        owners::owners(repository, &trusted, &self.swarm.me().id)
    }

    /// The answer of an owner. When it is slow, all owners are pinged, so that two silent ones cost one wait.
    pub(super) async fn ask_owner(
        &self,
        owner: &Host,
        repository: &Repository,
        target: &ResolveTarget,
        budget: &RequestBudget,
    ) -> Option<LookupAnswer> {
        let request = ResolveRequest {
            attempts: matches!(target, ResolveTarget::Manifest(_)).then(|| budget.share_of_owner()),
            ..ResolveRequest::new(repository, target, ResolveMode::Owner)
        };
        let ping_owners = async {
            let owners = self.owners(repository, target);
            join_all(
                owners
                    .iter()
                    .map(|owner| self.peers.reachability().until_silent(owner)),
            )
            .await;
            std::future::pending().await
        };
        let answer = tokio::select! {
            answer = self.ask_node(owner, &request, timeouts::OWNER_ANSWER) => answer,
            never = ping_owners => never,
        };
        if let Some((share, cause)) = request
            .attempts
            .zip(answer.as_ref().and_then(LookupAnswer::failure))
        {
            budget.charge_owner(share, cause);
        }
        answer
    }

    /// Has the other owners look `target` up again, because upstream has withdrawn it or cannot be reached.
    pub(super) async fn have_owners_recheck(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) {
        let swarm = &self.swarm;
        let request = ResolveRequest::new(repository, target, ResolveMode::Recheck);
        let (earlier, mut later) = match swarm.me().role {
            Role::Seed => {
                let next = owners::next_seed(repository, &swarm.owners(), &swarm.me().id);
                (Vec::new(), Vec::from_iter(next))
            }
            _ => (
                owners::owners(repository, &swarm.owners_for(repository), &swarm.me().id),
                self.other_owners(repository),
            ),
        };
        later.retain(|owner| earlier.iter().all(|it| it.id != owner.id));
        // A later owner may ask this one, and would wait for the look-up that is still running here.
        for owner in later {
            let (nodes, request) = (self.clone(), request.clone());
            self.shutdown.spawn(async move {
                nodes
                    .exchange(&owner, &request, timeouts::OWNER_ANSWER)
                    .await;
            });
        }
        if !self.has_seeds(repository) && matches!(target, ResolveTarget::Manifest(_)) {
            let (nodes, request) = (self.clone(), request.clone());
            self.shutdown
                .spawn(async move { nodes.have_former_owners_recheck(&request).await });
        }
        let asked = earlier
            .iter()
            .map(|owner| self.exchange(owner, &request, timeouts::HELD_RECORD));
        join_all(asked).await;
    }

    /// A mirror keeps the records that it has got as an owner, and renews none of them. So the nodes that still serve a withdrawn
    /// name are told too, and each of them tells further ones.
    async fn have_former_owners_recheck(&self, recheck: &ResolveRequest) {
        let (repository, target) = (&recheck.repository, &recheck.target);
        let (of_target, of_records) = self.find_holders(repository, target).await;
        let mut hosts = owners::holders(of_target, of_records, &self.swarm.me().id);
        let owners = self.other_owners(repository);
        hosts.retain(|host| owners.iter().all(|it| it.id != host.id));
        let held = ResolveRequest::new(repository, target, ResolveMode::Held);
        let tell = async |host: &Host| {
            let asked = timeout(timeouts::PEER_MANIFEST, self.peers.resolve(host, &held));
            if let Ok(Ok((ResolveReply::Found(_), _))) = asked.await {
                self.exchange(host, recheck, timeouts::OWNER_ANSWER).await;
            }
        };
        join_all(hosts.iter().map(tell)).await;
    }

    /// The repository's owners, except this node.
    pub(super) fn other_owners(&self, repository: &Repository) -> Vec<Host> {
        owners::others(
            repository,
            &self.swarm.owners_for(repository),
            &self.swarm.me().id,
        )
    }

    /// Gets the manifest that this node's record of a tag names from its holders, if the store lacks it.
    pub(super) async fn fetch_tagged_manifest(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<PublicContent> {
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return None;
        };
        let digest = self.records.store.tag(repository, tag)?.digest;
        if self.records.linked(repository, &digest).is_some()
            && self.records.holds_manifest(&digest)
        {
            return None;
        }
        self.ask_holders(
            repository,
            &target.by_digest(digest),
            StalenessLimit::Stretched,
        )
        .await
    }

    /// The last known answer for content that upstream has removed; `None` without `keep_removed`.
    pub(super) async fn removed(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<PublicContent> {
        let upstream = self.records.upstream(repository)?;
        if upstream.keep_removed().is_zero() {
            return None;
        }
        let held = self
            .records
            .held(repository, target, StalenessLimit::Removed)
            .await;
        if held.is_some() && digest_of(target).is_some() {
            return held;
        }
        // A tag may have moved since this node heard of it.
        let from_holders = self
            .ask_holders(repository, target, StalenessLimit::Removed)
            .await;
        held.into_iter()
            .chain(from_holders)
            .min_by_key(|found| found.age_ms)
    }

    /// Fetches a manifest from the mirror that owns the repository. `None` if the owners are seeds, which read upstream
    /// themselves.
    pub(super) async fn manifest_from_mirror(
        &self,
        repository: &Repository,
        digest: &Digest,
    ) -> Option<PublicContent> {
        let swarm = &self.swarm;
        let owners = owners::owners(repository, &swarm.owners_for(repository), &swarm.me().id);
        let mirror = owners.into_iter().find(|host| host.role != Role::Seed)?;
        let target = ResolveTarget::Manifest(Reference::Digest(*digest));
        let request = ResolveRequest::new(repository, &target, ResolveMode::Owner);
        match self
            .ask_node(&mirror, &request, timeouts::PEER_MANIFEST)
            .await
        {
            Some(LookupAnswer::Found(found)) => Some(found),
            _ => None,
        }
    }

    /// Asks the next seed to copy the name's record or withdrawal, so that it stays known if this seed fails.
    pub(super) fn replicate_to_next_seed(&self, repository: &Repository, target: &ResolveTarget) {
        let swarm = &self.swarm;
        if swarm.me().role != Role::Seed {
            return;
        }
        let Some(seed) = owners::next_seed(repository, &swarm.owners(), &swarm.me().id) else {
            return;
        };
        let (nodes, request) = (
            self.clone(),
            ResolveRequest::new(repository, target, ResolveMode::Learn),
        );
        self.shutdown.spawn(async move {
            nodes
                .ask_node(&seed, &request, timeouts::PEER_MANIFEST)
                .await;
        });
    }

    /// Tells the owning mirrors what the registry has just named for a tag.
    pub(super) fn report_move(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        held: HeldDigest,
    ) {
        if self.has_seeds(repository) {
            return;
        }
        let request = ResolveRequest::new(repository, target, ResolveMode::Moved(held));
        let nodes = self.clone();
        self.shutdown.spawn(async move {
            let owners = nodes.other_owners(&request.repository);
            join_all(
                owners
                    .iter()
                    .map(|it| nodes.exchange(it, &request, timeouts::PEER_MANIFEST)),
            )
            .await;
        });
    }

    /// Keeps what another mirror reports in that way. The record is never fresh.
    pub(super) async fn keep_move(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        held: HeldDigest,
    ) {
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return;
        };
        let known = self.records.store.tag(repository, tag);
        if !self.has_seeds(repository) && known.is_none_or(|it| it.digest != held.digest) {
            let age_ms = held.age_ms.max(self.records.fresh_for_ms(repository));
            let checked_ms = now_ms().saturating_sub(age_ms);
            let by_digest = target.by_digest(held.digest);
            let has_manifest = self
                .records
                .held(repository, &by_digest, StalenessLimit::Stretched)
                .await
                .is_some()
                || self
                    .ask_holders(repository, &by_digest, StalenessLimit::Stretched)
                    .await
                    .is_some();
            if has_manifest {
                self.records
                    .keep_tag(repository, tag, held.digest, checked_ms);
            }
        }
    }

    /// Copies the record of the seed that has asked this one to learn a tag.
    pub(super) async fn copy_from_seed(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> LookupAnswer {
        let swarm = &self.swarm;
        let seed = owners::next_seed(repository, &swarm.owners(), &swarm.me().id);
        let copy = self.newest(
            seed.as_slice(),
            repository,
            target,
            StalenessLimit::Stretched,
        );
        copy.await
            .map_or(FailureCause::Other.into(), LookupAnswer::Found)
    }

    /// Sends a request to another node, and records the withdrawal that the node reports. `None` if
    /// the node fails, or declines the registry.
    pub(super) async fn exchange(
        &self,
        host: &Host,
        request: &ResolveRequest,
        time_limit: Duration,
    ) -> Option<ResolveReply> {
        let ResolveRequest {
            repository, target, ..
        } = request;
        let reply = match timeout(time_limit, self.peers.resolve(host, request)).await {
            Ok(Ok(reply)) => self.records.keep_stated(reply),
            Ok(Err(error)) => {
                tracing::debug!(host = %host.id, source = %repository, %error, "a look-up at another node failed");
                return None;
            }
            Err(_) => {
                tracing::debug!(host = %host.id, source = %repository, "a node does not answer in time");
                return None;
            }
        };
        if request.mode == ResolveMode::Owner {
            let has_declined = matches!(&reply, ResolveReply::Unavailable { failure, .. } if failure.cause == FailureCause::NotContacted);
            self.swarm
                .owner_replied(host, &repository.registry, has_declined);
            if has_declined {
                return None;
            }
        }
        if let ResolveReply::Unavailable { withdrawal, .. } = &reply {
            let is_seed = host.role == Role::Seed;
            if let Some(withdrawal) = withdrawal.filter(|_| is_seed || !self.has_seeds(repository))
            {
                self.records
                    .record_withdrawal(repository, target, withdrawal)
                    .await;
            }
        }
        Some(reply)
    }

    /// Asks another node and records its answer. `None` if no usable answer arrives in time.
    pub(super) async fn ask_node(
        &self,
        host: &Host,
        request: &ResolveRequest,
        time_limit: Duration,
    ) -> Option<LookupAnswer> {
        let ResolveRequest {
            repository, target, ..
        } = request;
        let requested_ms = now_ms();
        let reply = self.exchange(host, request, time_limit).await?;
        let is_too_old = self.is_cached_too_long(request, &reply, requested_ms);
        let Some(mut answer) = accept(reply, target, host) else {
            tracing::warn!(host = %host.id, source = %repository, "a node's answer does not match the request");
            return None;
        };
        match &mut answer {
            LookupAnswer::Found(found) if self.is_outdated(request, found, requested_ms) => {
                return None;
            }
            LookupAnswer::Found(found) => {
                let is_tag = digest_of(target).is_none();
                let was_held = is_tag && self.records.holds_manifest(&found.digest);
                self.record_answer(request, found, requested_ms).await;
                // The check of a tag is no cache miss.
                if was_held {
                    found.from = ServedFrom::Store;
                }
            }
            // A mirror's refusal cannot be verified, so upstream is asked.
            LookupAnswer::Refused(_) if host.role != Role::Seed => return None,
            LookupAnswer::Refused(refusal) => {
                // The seed may not know that the repository was public, so this node checks for an outage itself.
                let outage =
                    self.outage_behind(repository, target, refusal.kind, RefusedRequest::OfSeed);
                if let Some(cause) = Box::pin(outage).await {
                    return Some(cause.into());
                }
                self.records
                    .record_refusal(repository, target, refusal.kind, requested_ms)
                    .await;
            }
            LookupAnswer::Removed(_) | LookupAnswer::Unavailable(_) => {}
        }
        (!is_too_old).then_some(answer)
    }

    /// Whether a seed of an earlier version has answered from its cache, with a tag that is older than this node's `tag_ttl`
    /// allows. This node then asks upstream itself, and keeps the answer for an outage.
    fn is_cached_too_long(
        &self,
        request: &ResolveRequest,
        reply: &ResolveReply,
        requested_ms: u64,
    ) -> bool {
        let ResolveReply::Found(found) = reply else {
            return false;
        };
        let age_at_request = found
            .age_ms
            .saturating_sub(now_ms().saturating_sub(requested_ms));
        request.mode == ResolveMode::Owner
            && digest_of(&request.target).is_none()
            && !found.fresh_by_default
            && !found.stale
            && age_at_request > self.records.fresh_for_ms(&request.repository)
    }

    /// Whether another node's answer may be older than a withdrawal or a digest that this node knows of. A fresh answer of a seed
    /// that asks upstream for the cluster never is.
    fn is_outdated(
        &self,
        request: &ResolveRequest,
        found: &PublicContent,
        requested_ms: u64,
    ) -> bool {
        let ResolveRequest {
            repository,
            target,
            mode,
            ..
        } = request;
        if *mode == ResolveMode::Owner && found.from == ServedFrom::Seed && !found.stale {
            return false;
        }
        let refused = self.records.store.withdrawn_at(repository, None);
        // The age of an answer about a digest is that of the repository, which may have lost just this content.
        let checked_ms = digest_of(target)
            .is_none()
            .then(|| requested_ms.saturating_sub(found.age_ms));
        let seen_ms = checked_ms.map(|_| requested_ms.saturating_sub(found.seen_age_ms()));
        let known = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.records.store.tag(repository, tag),
            _ => None,
        };
        // Upstream has since named another digest, whose manifest this node lacks.
        let is_overtaken = known.zip(checked_ms).is_some_and(|(known, checked_ms)| {
            known.digest != found.digest
                && !freshness::replaces(checked_ms, known.checked_ms, now_ms())
        });
        is_overtaken
            || refused.is_some_and(|refused| public_since(*mode, found, requested_ms) <= refused)
            || self
                .records
                .is_withdrawn(repository, target, &found.digest, seen_ms)
    }

    /// Records another node's answer. Ages count from before the request, so that it never seems fresher than it is.
    pub(super) async fn record_answer(
        &self,
        request: &ResolveRequest,
        found: &PublicContent,
        requested_ms: u64,
    ) {
        let records = &self.records;
        let repository = &request.repository;
        self.records
            .reinstate(repository, &request.target, &found.digest, requested_ms);
        self.records
            .keep_public(repository, public_since(request.mode, found, requested_ms));
        match &request.target {
            ResolveTarget::Blob(digest) => records.keep_blob(repository, digest, found.size),
            ResolveTarget::Manifest(reference) => {
                records
                    .keep_manifest(repository, &found.digest, &found.media_type, &found.content)
                    .await;
                let head_confirms = records
                    .upstream(repository)
                    .is_some_and(|upstream| upstream.is_same_for_all());
                if request.mode == ResolveMode::Owner
                    && !found.stale
                    && (head_confirms || digest_of(&request.target).is_some())
                {
                    records
                        .confirm(repository, found.digest, found.age_ms)
                        .await;
                }
                if let Reference::Tag(tag) = reference {
                    let mut checked = requested_ms.saturating_sub(found.age_ms);
                    if found.from != ServedFrom::Seed {
                        // Mirrors pass tags on to each other during an outage; such a tag must never be fresh.
                        checked = checked.min(
                            requested_ms.saturating_sub(self.records.fresh_for_ms(repository)),
                        );
                    }
                    records.keep_tag(repository, tag, found.digest, checked);
                    if let Some(age_ms) = found.renewed_age_ms {
                        let renewed_ms = requested_ms.saturating_sub(age_ms);
                        records.keep_renewal(repository, tag, &found.digest, renewed_ms);
                    }
                }
            }
        }
    }

    /// Whether a seed has a part in the repository.
    pub(super) fn has_seeds(&self, repository: &Repository) -> bool {
        let swarm = &self.swarm;
        let is_seed = |host: &Host| host.role == Role::Seed;
        is_seed(swarm.me()) || swarm.owners_for(repository).iter().any(is_seed)
    }

    /// Asks nodes that hold the repository's records or the content. For a tag, those are only seeds.
    pub(super) async fn ask_holders(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> Option<PublicContent> {
        let (of_target, of_records) = self.find_holders(repository, target).await;
        let [of_target, of_records] = [of_target, of_records].map(|it| owners::trusted(target, it));
        let holders = owners::holders(of_target, of_records, &self.swarm.me().id);
        self.newest(&holders, repository, target, limit).await
    }

    /// The nodes that have announced `target`, and those that have records of the repository.
    pub(super) async fn find_holders(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> (Vec<Host>, Vec<Host>) {
        let of_records = self.swarm.find(&repository_key(repository)).await;
        // No node has seen the repository public. It may be private, and then schedulers must not learn its digests.
        if of_records.is_empty() {
            return Default::default();
        }
        let key = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => tag_key(repository, tag),
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                *digest
            }
        };
        (self.swarm.find(&key).await, of_records)
    }

    /// The newest answer of these nodes. For a digest, whose content cannot change, the first answer.
    ///
    /// A node that lacks CPU time answers late. Its answer may be the only one, so [`timeouts::HELD_RECORD`] counts from the first answer.
    pub(super) async fn newest(
        &self,
        holders: &[Host],
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> Option<PublicContent> {
        let mode = match limit {
            StalenessLimit::Removed => ResolveMode::Removed,
            StalenessLimit::Fresh | StalenessLimit::Stretched | StalenessLimit::FirstDay => {
                ResolveMode::Held
            }
        };
        let request = ResolveRequest::new(repository, target, mode);
        let mut requests: FuturesUnordered<_> = holders
            .iter()
            .map(|host| self.ask_node(host, &request, timeouts::PEER_MANIFEST))
            .collect();
        let mut newest = loop {
            if let Some(LookupAnswer::Found(found)) = requests.next().await?
                && (limit != StalenessLimit::FirstDay || found.is_in_first_day())
            {
                break found;
            }
        };
        if digest_of(target).is_none() {
            let deadline = Instant::now() + timeouts::HELD_RECORD;
            while let Ok(Some(answer)) = timeout_at(deadline, requests.next()).await {
                if let Some(LookupAnswer::Found(found)) = answer
                    && found.age_ms < newest.age_ms
                {
                    newest = found;
                }
            }
        }
        Some(newest)
    }
}

/// When upstream last confirmed that the repository of another node's answer is public.
pub(super) fn public_since(mode: ResolveMode, found: &PublicContent, requested_ms: u64) -> u64 {
    match mode {
        // The verdict may be past the usual limits, but it is no older than the answer itself.
        ResolveMode::Removed => requested_ms.saturating_sub(found.seen_age_ms()),
        // With a long `tag_stale`, it may be older than `public_ms` can tell.
        _ if found.stale && found.public_ms == 0 => {
            let oldest = freshness::public_since(requested_ms, 0, true);
            oldest.min(requested_ms.saturating_sub(found.seen_age_ms()))
        }
        _ => freshness::public_since(requested_ms, found.public_ms, found.stale),
    }
}
