//! Finds what the cluster holds under a name, after the registry has failed or has removed it.
//!
//! Content by digest can be verified, so any node may deliver it. For a tag this collects the
//! nodes' claims, and [`choose_tag`] decides.

use darner_proto::id::{Host, Role};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{ResolveMode, ResolveTarget};
use darner_proto::timeouts;
use darner_proto_reports::outage::choice::{
    ClaimSource, ClaimedRecord, TagClaim, TagTrust, choose_tag,
};
use darner_proto_reports::outage::claims::ClaimQuestion;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join, join_all};
use tokio::time::{Instant, sleep_until, timeout};

use super::nodes::OtherNodes;
use super::records::StalenessLimit;
use super::{PublicContent, Resolver};

pub type Claims = Vec<(ClaimSource, TagClaim)>;

impl OtherNodes {
    /// This node's claims about a public tag, and all claims of the owners, of some holders and of
    /// the `further` nodes.
    pub(super) async fn search_tag(&self, question: &ClaimQuestion, further: Vec<Host>) -> Claims {
        let (repository, target) = (
            &question.repository,
            ResolveTarget::Manifest(question.reference.clone()),
        );
        let owners = self.other_owners(repository);
        let holders = async {
            // Without a scheduler the search takes long, and this node's own record can do without
            // it.
            let has_record = self.records.has_record(repository, &target);
            let limit = if has_record {
                timeouts::HELD_RECORD
            } else {
                timeouts::OWNER_ANSWER
            };
            let mut holders = timeout(limit, self.holders(repository, &target))
                .await
                .unwrap_or_default();
            holders.extend(further);
            holders.retain(|it| {
                owners
                    .iter()
                    .chain([self.swarm.me()])
                    .all(|asked| asked.id != it.id)
            });
            // A node that answered twice would count as two.
            holders.sort_by(|one, other| one.id.cmp(&other.id));
            holders.dedup_by(|one, other| one.id == other.id);
            self.claims_of_all(&holders, question).await
        };
        let (of_owners, of_holders) = join(self.claims_of_all(&owners, question), holders).await;
        let own = self
            .own_claims(question)
            .into_iter()
            .map(|it| (ClaimSource::Own, it));
        own.chain(of_owners).chain(of_holders).collect()
    }

    pub(super) fn own_claims(&self, question: &ClaimQuestion) -> Vec<TagClaim> {
        match &question.reference {
            Reference::Tag(tag) => {
                self.records
                    .claims(&question.repository, tag, question.is_removed)
            }
            Reference::Digest(_) => Vec::new(),
        }
    }

    pub(super) async fn claims_of_all(&self, hosts: &[Host], question: &ClaimQuestion) -> Claims {
        join_all(hosts.iter().map(|host| self.claims_of(host, question)))
            .await
            .concat()
    }

    /// Empty if the node gives no answer in time.
    pub(super) async fn claims_of(&self, host: &Host, question: &ClaimQuestion) -> Claims {
        // The node may first probe the registry, or ask it.
        let limit = if question.wants_private || question.confirm.is_some() {
            timeouts::OWNER_ANSWER
        } else {
            timeouts::TAG_CLAIMS
        };
        let asked_ms = darner_service::clock::now_ms();
        let Ok(Ok(reply)) = timeout(limit, self.peers.ask_for_claims(host, question)).await else {
            tracing::debug!(host = %host.id, source = %question.repository, "a node does not tell what it knows of a name");
            return Vec::new();
        };
        if reply.declined {
            self.swarm
                .owner_replied(host, &question.repository.registry, true);
        }
        let source = if host.role == Role::Seed {
            ClaimSource::Seed
        } else {
            ClaimSource::Mirror
        };
        let claims = darner_proto_reports::outage::claims::claims_from_wire(&reply, asked_ms)
            .unwrap_or_default();
        claims.into_iter().map(|claim| (source, claim)).collect()
    }
}

impl Resolver {
    /// What the nodes claim about a tag. `further` are the holders of private records.
    pub fn search_tag<'a>(
        &'a self,
        question: &'a ClaimQuestion,
        further: Vec<Host>,
    ) -> BoxFuture<'a, Claims> {
        Box::pin(async move {
            let claims = self.nodes.search_tag(question, further.clone()).await;
            if Instant::now() >= self.starting_until
                || claims
                    .iter()
                    .any(|it| it.0 != ClaimSource::Own || it.1.record().is_some())
            {
                return claims;
            }
            sleep_until(self.starting_until).await;
            self.nodes.search_tag(question, further).await
        })
    }

    /// Whether another node has announced public records of the repository. A node that has just
    /// started waits for a scheduler.
    pub fn has_holder<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            sleep_until(self.starting_until).await;
            let holders = self.nodes.holders(repository, target);
            let holders = timeout(timeouts::HOLDER_SEARCH, holders).await;
            holders.is_ok_and(|it| !it.is_empty())
        })
    }

    /// Whose claims count for the repository.
    pub fn tag_trust(&self, repository: &Repository, takes_one_word: bool) -> TagTrust {
        TagTrust {
            takes_one_word,
            ignores_mirrors: self.nodes.takes_tags_only_from_seeds && self.has_seeds(repository),
        }
    }

    /// Keeps the public record that a client has been served, with its time.
    pub fn keep_chosen(&self, repository: &Repository, tag: &Tag, record: &ClaimedRecord) {
        self.nodes
            .records
            .keep_name(repository, &Reference::Tag(tag.clone()), record);
    }

    /// Public content by digest, from this node or a holder, unless this node or an owner knows
    /// that it is withdrawn.
    pub fn held<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
    ) -> BoxFuture<'a, Option<PublicContent>> {
        Box::pin(async move {
            self.nodes.learn_withdrawal(repository, target).await;
            let found = self
                .held_within(repository, target, StalenessLimit::Stretched)
                .await;
            if found.is_some() || Instant::now() >= self.starting_until {
                return found;
            }
            sleep_until(self.starting_until).await;
            self.held_within(repository, target, StalenessLimit::Stretched)
                .await
        })
    }

    /// The last version of what upstream has removed; `None` without `keep_removed`.
    pub(super) async fn removed(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<PublicContent> {
        if !self.nodes.records.keeps_removed(repository) {
            return None;
        }
        let ResolveTarget::Manifest(reference @ Reference::Tag(_)) = target else {
            return self
                .held_within(repository, target, StalenessLimit::Removed)
                .await;
        };
        let question = ClaimQuestion {
            is_removed: true,
            ..ClaimQuestion::new(repository, reference)
        };
        let claims = self.nodes.search_tag(&question, Vec::new()).boxed().await;
        let chosen = choose_tag(&claims, self.tag_trust(repository, false)).ok()?;
        self.held_within(
            repository,
            &target.by_digest(chosen.digest),
            StalenessLimit::Removed,
        )
        .await
    }

    async fn held_within(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> Option<PublicContent> {
        if let Some(own) = self.nodes.records.held(repository, target, limit).await {
            return Some(own);
        }
        let mode = if limit == StalenessLimit::Removed {
            ResolveMode::Removed
        } else {
            ResolveMode::Held
        };
        self.nodes
            .ask_holders(repository, target, mode)
            .boxed()
            .await
    }
}
