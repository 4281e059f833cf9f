//! Asks other nodes about a repository, and records their answers.
//!
//! Schedulers must learn neither names nor digests of private content. So the search for holders
//! sends them a hash of the repository's name, and the digest or a hash of the tag only if a node
//! has seen that repository public.

use std::time::Duration;

use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_upstream::RequestBudget;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role, repository_key, tag_key};
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget};
use darner_proto::timeouts;
use darner_proto_reports::outage::choice::ClaimedRecord;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::StreamExt as _;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::answer::{LookupAnswer, PublicContent, RefusalKind, accept, digest_of};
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
        owners::owners(
            repository,
            &owners::trusted(target, candidates),
            &self.swarm.me().id,
        )
    }

    /// This node may be one of them.
    pub(super) fn all_owners(&self, repository: &Repository) -> Vec<Host> {
        owners::all(repository, &self.swarm.owners_for(repository))
    }

    /// The owners as they would be without this node. So two nodes know what this one has pulled,
    /// also if it is an owner and fails.
    pub(super) fn other_owners(&self, repository: &Repository) -> Vec<Host> {
        let mut candidates = self.swarm.owners_for(repository);
        candidates.retain(|it| it.id != self.swarm.me().id);
        owners::all(repository, &candidates)
    }

    /// Whether a seed has a part in the repository.
    pub(super) fn has_seeds(&self, repository: &Repository) -> bool {
        let is_seed = |host: &Host| host.role == Role::Seed;
        is_seed(self.swarm.me()) || self.swarm.owners_for(repository).iter().any(is_seed)
    }

    /// The answer of an owner, however long the registry takes for it. When it is slow, all owners
    /// are pinged, so that two silent ones cost one wait.
    pub(super) async fn ask_owner(
        &self,
        owner: &Host,
        repository: &Repository,
        target: &ResolveTarget,
        budget: &RequestBudget,
    ) -> Option<LookupAnswer> {
        let share = matches!(target, ResolveTarget::Manifest(_)).then(|| budget.share_of_owner());
        let mut request = ResolveRequest {
            attempts: share,
            ..ResolveRequest::new(repository, target, ResolveMode::Owner)
        };
        let owners = self.owners(repository, target);
        let pings = join_all(
            owners
                .iter()
                .map(|it| self.peers.reachability().until_silent(it)),
        );
        let asked = Box::pin(async {
            loop {
                let answer = self
                    .ask_node(owner, &request, timeouts::OWNER_ANSWER)
                    .await?;
                if answer.failure() != Some(FailureCause::Pending) {
                    return Some(answer);
                }
                // The owner's look-up goes on, and the next request joins it.
                request.attempts = Some(0);
            }
        });
        let answer = match select(asked, pings).await {
            Either::Left((answer, _)) => answer,
            Either::Right((_, asked)) => asked.await,
        };
        if let Some((share, cause)) = share.zip(answer.as_ref().and_then(LookupAnswer::failure)) {
            budget.charge_owner(share, cause);
        }
        answer
    }

    /// Has the other owners look `target` up again. They go on after this short wait.
    pub(super) async fn have_owners_recheck(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) {
        let (nodes, request) = (
            self.clone(),
            ResolveRequest::new(repository, target, ResolveMode::Recheck),
        );
        let asked = self.shutdown.spawn(async move {
            let owners = nodes.other_owners(&request.repository);
            join_all(
                owners
                    .iter()
                    .map(|it| nodes.exchange(it, &request, timeouts::OWNER_ANSWER)),
            )
            .await;
        });
        let _ = timeout(timeouts::HELD_RECORD, asked).await;
    }

    /// Records the withdrawal of `target` or of its repository, if an owner has one. It also
    /// records the content that an owner holds, since a search for holders needs a scheduler.
    pub(super) async fn learn_withdrawal(&self, repository: &Repository, target: &ResolveTarget) {
        let (owners, request) = (
            self.other_owners(repository),
            ResolveRequest::new(repository, target, ResolveMode::Held),
        );
        join_all(
            owners
                .iter()
                .map(|it| self.ask_node(it, &request, timeouts::HELD_RECORD)),
        )
        .await;
    }

    /// Fetches a manifest from the mirror that owns the repository. `None` if the owners are seeds,
    /// which read upstream themselves.
    pub(super) async fn manifest_from_mirror(
        &self,
        repository: &Repository,
        digest: &Digest,
    ) -> Option<PublicContent> {
        let owners = owners::owners(
            repository,
            &self.swarm.owners_for(repository),
            &self.swarm.me().id,
        );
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

    /// Sends a request to another node, and records the withdrawal that the node reports. `None` if
    /// the node fails, or declines the registry.
    async fn exchange(
        &self,
        host: &Host,
        request: &ResolveRequest,
        time_limit: Duration,
    ) -> Option<ResolveReply> {
        let (repository, target) = (&request.repository, &request.target);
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
        if let ResolveReply::Unavailable {
            withdrawal: Some(withdrawal),
            ..
        } = &reply
            && (host.role == Role::Seed || !self.has_seeds(repository))
        {
            self.records
                .record_withdrawal(repository, target, *withdrawal)
                .await;
        }
        Some(reply)
    }

    /// Asks another node and records the content that it has found. `None` if no usable answer
    /// arrives in time.
    pub(super) async fn ask_node(
        &self,
        host: &Host,
        request: &ResolveRequest,
        time_limit: Duration,
    ) -> Option<LookupAnswer> {
        let requested_ms = now_ms();
        let reply = self.exchange(host, request, time_limit).await?;
        let Some(mut answer) = accept(reply, &request.target, host) else {
            tracing::warn!(host = %host.id, source = %request.repository, "a node's answer does not match the request");
            return None;
        };
        match &mut answer {
            LookupAnswer::Found(found) if self.is_outdated(request, found, requested_ms) => {
                return None;
            }
            LookupAnswer::Found(found) => {
                let was_held = digest_of(&request.target).is_none()
                    && self.records.holds_manifest(&found.digest);
                self.record_answer(request, found, requested_ms).await;
                // The check of a tag is no cache miss.
                if was_held {
                    found.from = ServedFrom::Store;
                }
            }
            // A mirror's refusal cannot be verified, so upstream is asked.
            LookupAnswer::Refused(_) if host.role != Role::Seed => return None,
            _ => {}
        }
        Some(answer)
    }

    /// Whether another node's answer may be older than a withdrawal that this node knows of. A seed
    /// that has just asked upstream knows better, and an owner's old record is no answer.
    fn is_outdated(
        &self,
        request: &ResolveRequest,
        found: &PublicContent,
        requested_ms: u64,
    ) -> bool {
        if request.mode == ResolveMode::Owner && (found.stale || found.from == ServedFrom::Seed) {
            return found.stale;
        }
        let refused_ms = self.records.store.withdrawn_at(&request.repository, None);
        refused_ms
            .is_some_and(|refused_ms| public_since(request.mode, found, requested_ms) <= refused_ms)
            || self
                .records
                .is_withdrawn(&request.repository, &request.target, &found.digest)
    }

    /// Ages count from before the request, so that an answer never seems fresher than it is.
    async fn record_answer(
        &self,
        request: &ResolveRequest,
        found: &PublicContent,
        requested_ms: u64,
    ) {
        let (records, repository) = (&self.records, &request.repository);
        if request.mode == ResolveMode::Owner {
            records.reinstate(repository, &request.target, &found.digest, requested_ms);
        }
        records.keep_public(repository, public_since(request.mode, found, requested_ms));
        let reference = match &request.target {
            ResolveTarget::Blob(digest) => {
                return records.keep_blob(repository, digest, found.size);
            }
            ResolveTarget::Manifest(reference) => reference,
        };
        if let Reference::Tag(tag) = reference {
            // The seed has asked upstream after this node's request, unless `tag_ttl` is set.
            let pulled_ms = now_ms().saturating_sub(found.age_ms).min(requested_ms);
            records.keep_tag(
                repository,
                tag,
                &ClaimedRecord::new(found.digest, pulled_ms),
            );
        }
        records
            .keep_manifest(repository, &found.digest, &found.media_type, &found.content)
            .await;
        let head_confirms = records
            .upstream(repository)
            .is_some_and(|it| it.is_same_for_all());
        if request.mode == ResolveMode::Owner
            && (head_confirms || digest_of(&request.target).is_some())
        {
            records
                .confirm(repository, found.digest, found.age_ms)
                .await;
        }
    }

    /// The first answer of the nodes that hold the repository's records or the content, which
    /// `target` names by digest.
    pub(super) async fn ask_holders(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        mode: ResolveMode,
    ) -> Option<PublicContent> {
        let (holders, request) = (
            self.holders(repository, target).await,
            ResolveRequest::new(repository, target, mode),
        );
        let ask = |host| self.ask_node(host, &request, timeouts::PEER_MANIFEST);
        let mut answers: FuturesUnordered<_> = holders.iter().map(ask).collect();
        loop {
            if let Some(LookupAnswer::Found(found)) = answers.next().await? {
                return Some(found);
            }
        }
    }

    /// Some nodes that have announced `target`, or else records of the repository.
    pub(super) async fn holders(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Vec<Host> {
        let (of_target, of_records) = self.find_holders(repository, target).await;
        owners::holders(of_target, of_records, &self.swarm.me().id)
    }

    async fn find_holders(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> (Vec<Host>, Vec<Host>) {
        let of_records = self.swarm.find(&repository_key(repository)).await;
        // No node has seen the repository public. It may be private, and then schedulers must not
        // learn its digests.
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

    /// Whether this node or another may have a public record that this refusal would withdraw.
    pub(super) async fn is_held(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
    ) -> bool {
        let (records, is_of_repository) = (&self.records, kind == RefusalKind::Repository);
        let name = (!is_of_repository).then_some(target);
        if records.store.withdrawn_at(repository, name).is_some() {
            return false;
        }
        // Clients ask for each blob before they push it, and a pull has got its links from the
        // manifest.
        let asks_cluster = is_of_repository || matches!(target, ResolveTarget::Manifest(_));
        let is_announced = async {
            // Without a scheduler, the search would find no holder of any name.
            if self.swarm.has_lost_schedulers() {
                true
            } else if is_of_repository {
                !self
                    .swarm
                    .find(&repository_key(repository))
                    .await
                    .is_empty()
            } else {
                !self.find_holders(repository, target).await.0.is_empty()
            }
        };
        let is_known_here = records.has_record(repository, target)
            || is_of_repository && records.store.public_since(repository).is_some();
        if is_known_here || !asks_cluster {
            return is_known_here;
        }
        let found = timeout(timeouts::HOLDER_SEARCH, is_announced).await;
        found.unwrap_or(true)
    }

    /// Answers another node from this node's records of a digest.
    pub(super) async fn held_here(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> LookupAnswer {
        let held = self.records.held(repository, target, limit).await;
        held.map_or_else(
            || LookupAnswer::Unavailable(FailureCause::Other.with_detail("nothing is held here")),
            LookupAnswer::Found,
        )
    }
}

/// When upstream last confirmed that the repository of another node's answer is public.
fn public_since(mode: ResolveMode, found: &PublicContent, requested_ms: u64) -> u64 {
    match mode {
        ResolveMode::Owner => freshness::public_since(requested_ms, found.public_ms, false),
        // The age of held content is that of its repository's record.
        _ => requested_ms.saturating_sub(found.age_ms),
    }
}
