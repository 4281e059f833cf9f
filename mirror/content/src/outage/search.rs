//! Finds the holders of a private name, asks them and this node, and chooses among their answers.

use std::time::Duration;

use darner_mirror_resolve::served_from::ServedFrom;
use darner_mirror_store::TagRecord;
use darner_mirror_swarm::SwarmKey;
use darner_mirror_upstream::Upstream;
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::outage::answer::OutageAnswer;
use darner_proto::outage::tags::{TagChoice, TagClaim, choose_tag};
use darner_proto::peer::ResolveTarget;
use darner_proto::scheduler::{MAX_FOUND, WantedNodes};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::future::{join_all, ready};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::give::HolderAnswer;
use super::holder::{HolderRules, OutageHolding};
use super::keys::{self, ConfirmedPeriod};
use crate::{ContentService, ResolutionReason};

/// The holders are asked beside a probe that takes this long, since their own probes will take as long.
const ASK_BESIDE_PROBE_AFTER: Duration = Duration::from_secs(1);
const ANNOUNCEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The search for one request.
pub(super) struct OutageSearch<'a> {
    service: &'a ContentService,
    upstream: &'a Upstream,
    repository: &'a Repository,
    deadline: Instant,
    is_down: OnceCell<bool>,
}

#[derive(Debug, Clone)]
pub(super) struct OutageFind {
    pub(super) result: Result<FoundContent, OutageGap>,
    /// The record for the tag that was requested.
    pub(super) tag: Option<TagRecord>,
    /// As in [`TagClaim::Confirmed`].
    pub(super) hides_public: bool,
    /// The registry has shown a login a private image under that tag.
    pub(super) is_known_private: bool,
}

#[derive(Debug, Clone)]
pub(super) struct FoundContent {
    pub(super) digest: Digest,
    pub(super) answer: HolderAnswer,
    pub(super) from: ServedFrom,
}

/// Why a name that nodes know is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutageGap {
    Withdrawn,
    Disputed,
    NoManifest,
}

impl OutageFind {
    fn of(result: Result<FoundContent, OutageGap>) -> Self {
        Self {
            result,
            tag: None,
            hides_public: false,
            is_known_private: false,
        }
    }

    pub(super) fn has_content(&self) -> bool {
        self.result.is_ok()
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        matches!(self.result, Err(OutageGap::Withdrawn))
    }

    pub(super) fn reason(&self) -> ResolutionReason {
        match self.result {
            Ok(_) => ResolutionReason::OpenedInOutage,
            Err(OutageGap::Withdrawn) => ResolutionReason::WithdrawnBeforeOutage,
            Err(OutageGap::Disputed) => ResolutionReason::HoldersDisagree,
            Err(OutageGap::NoManifest) => ResolutionReason::ManifestNotOpen,
        }
    }
}

impl<'a> OutageSearch<'a> {
    pub(super) fn new(
        service: &'a ContentService,
        upstream: &'a Upstream,
        repository: &'a Repository,
        deadline: Instant,
    ) -> Self {
        Self {
            service,
            upstream,
            repository,
            deadline,
            is_down: OnceCell::new(),
        }
    }

    /// `None` if the registry is not down, or no node knows the name.
    pub(super) async fn run(&self, target: &ResolveTarget) -> Option<OutageFind> {
        let found = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.tag(tag).boxed(),
            ResolveTarget::Manifest(Reference::Digest(digest)) => self
                .manifest(*digest)
                .map(|it| it.map(OutageFind::of))
                .boxed(),
            ResolveTarget::Blob(digest) => self
                .blob(*digest)
                .map(|it| it.map(Ok).map(OutageFind::of))
                .boxed(),
        };
        timeout_at(self.deadline, found).await.ok()?
    }

    async fn tag(&self, tag: &Tag) -> Option<OutageFind> {
        let (repository, reference) = (self.repository, Reference::Tag(tag.clone()));
        let mut holders = self.find(keys::confirmed(repository, tag)).await;
        if holders.is_empty() {
            holders = self.find(keys::named(repository, tag)).await;
        } else if holders.len() >= MAX_FOUND {
            holders.extend(self.latest_holders(tag).await);
        }
        let answers = self.ask_all(reference, holders).await?;
        let claims = Vec::from_iter(answers.iter().filter_map(|(answer, _)| answer.claim()));
        let is_known_private = claims
            .iter()
            .any(|claim| matches!(claim, TagClaim::Confirmed { .. }));
        let refused = |gap| {
            Some(OutageFind {
                is_known_private,
                ..OutageFind::of(Err(gap))
            })
        };
        let (digest, checked_ms, hides_public) = match choose_tag(claims) {
            TagChoice::Confirmed {
                digest,
                at_ms,
                hides_public,
            } => (digest, at_ms, hides_public),
            TagChoice::Named(digest) => (digest, 0, false),
            TagChoice::Withdrawn => return refused(OutageGap::Withdrawn),
            TagChoice::Disputed => return refused(OutageGap::Disputed),
            TagChoice::Public | TagChoice::Unknown => return None,
        };
        Some(OutageFind {
            result: self
                .manifest(digest)
                .await
                .unwrap_or(Err(OutageGap::NoManifest)),
            tag: Some(TagRecord { digest, checked_ms }),
            hides_public,
            is_known_private,
        })
    }

    /// The holders whose records of the tag are from the latest period.
    async fn latest_holders(&self, tag: &Tag) -> Vec<Host> {
        let swarm = &self.service.0.public.parts().swarm;
        let (mut periods, mut latest) = (ConfirmedPeriod::longest(now_ms()), Vec::new());
        loop {
            let keys = Vec::from_iter(
                periods
                    .iter()
                    .map(|period| period.key(self.repository, tag)),
            );
            let found = join_all(
                keys.iter()
                    .map(|key| swarm.find_nodes(key, WantedNodes::KnownHolders)),
            )
            .await;
            let mut found = periods.into_iter().zip(found);
            let Some((period, holders)) = found.find(|(_, holders)| !holders.is_empty()) else {
                return latest;
            };
            let is_all = holders.len() < MAX_FOUND;
            if period.is_announced_by_all() {
                latest.clear();
            }
            latest.extend(holders);
            if is_all {
                return latest;
            }
            periods = period.parts();
        }
    }

    async fn manifest(&self, digest: Digest) -> Option<Result<FoundContent, OutageGap>> {
        let holders = self
            .find(keys::content(&self.repository.registry, &digest))
            .await;
        let answers = self.ask_all(Reference::Digest(digest), holders).await?;
        let claims = Vec::from_iter(answers.iter().filter_map(|(answer, _)| answer.claim()));
        // No record says when the registry last confirmed a digest, so any withdrawal wins.
        if claims
            .iter()
            .any(|claim| matches!(claim, TagClaim::Withdrawn { .. }))
        {
            return Some(Err(OutageGap::Withdrawn));
        }
        let is_usable = |answer: &HolderAnswer| {
            matches!(answer, HolderAnswer::Message(OutageAnswer::Content { media_type, bytes, is_linked })
                if (*is_linked || !claims.contains(&TagClaim::Public)) && !media_type.is_empty() && digest.matches(bytes))
        };
        let (answer, from) = answers.into_iter().find(|(answer, _)| is_usable(answer))?;
        Some(Ok(FoundContent {
            digest,
            answer,
            from,
        }))
    }

    async fn blob(&self, digest: Digest) -> Option<FoundContent> {
        let (target, rules) = (ResolveTarget::Blob(digest), HolderRules::of(self.service)?);
        let found = |(answer, from)| FoundContent {
            digest,
            answer,
            from,
        };
        let is_usable = |(answer, _): &(HolderAnswer, ServedFrom)| match answer {
            HolderAnswer::Message(OutageAnswer::Content { bytes, .. }) => digest.matches(bytes),
            HolderAnswer::Message(OutageAnswer::Key { .. } | OutageAnswer::PublicBlob { .. })
            | HolderAnswer::Stored(_) => true,
            HolderAnswer::Message(_) | HolderAnswer::Claim(_) => false,
        };
        if rules.holding(self.repository, &target).is_some() {
            self.is_down().await.then_some(())?;
            if let Some(own) = rules.give(self.repository, &target).await {
                return Some((own, ServedFrom::Store)).filter(is_usable).map(found);
            }
        }
        if let Some(own) = self.service.public_blob(&digest) {
            return self
                .is_down()
                .await
                .then(|| found((HolderAnswer::Message(own), ServedFrom::Store)));
        }
        let holders = self
            .find(keys::content(&self.repository.registry, &digest))
            .await;
        let mut answers = Box::pin(
            self.ask(&holders, &target)
                .filter(|it| ready(is_usable(it))),
        );
        let answer = match self.while_down(answers.next()).await? {
            Some(answer) => answer,
            None => self.public_blob(digest).await?,
        };
        if let (HolderAnswer::Message(OutageAnswer::Key { secret, .. }), _) = &answer {
            self.until_announced(&SwarmKey::from_secret(*secret)).await;
        }
        Some(found(answer))
    }

    /// The last resort, since it tells a scheduler the digest.
    async fn public_blob(&self, digest: Digest) -> Option<(HolderAnswer, ServedFrom)> {
        let parts = self.service.0.public.parts();
        let holders = parts.swarm.find(&digest).await;
        let ask = |host| {
            parts
                .peers
                .ask_if_public(host, &digest)
                .map(move |answer| (answer, ServedFrom::of(host)))
        };
        let mut answers: FuturesUnordered<_> = holders.iter().map(ask).collect();
        while let Some((answer, from)) = answers.next().await {
            if let Ok(answer @ OutageAnswer::PublicBlob { .. }) = answer {
                return Some((HolderAnswer::Message(answer), from));
            }
        }
        None
    }

    /// The holder may have offered the blob only for this request. Without a holder, the scheduler would send this node upstream.
    async fn until_announced(&self, key: &SwarmKey) {
        let swarm = &self.service.0.public.parts().swarm;
        let announced = async {
            while swarm
                .find_nodes(&key.task(), WantedNodes::KnownHolders)
                .await
                .is_empty()
            {
                sleep(ANNOUNCEMENT_CHECK_INTERVAL).await;
            }
        };
        let _ = timeout(timeouts::HOLDER_QUERY, announced).await;
    }

    /// The answers of this node, of `holders`, and of the nodes that object to the name. If no node holds it, none is asked.
    async fn ask_all(
        &self,
        reference: Reference,
        mut holders: Vec<Host>,
    ) -> Option<Vec<(HolderAnswer, ServedFrom)>> {
        let (rules, objection) = (
            HolderRules::of(self.service)?,
            keys::objection(self.repository, &reference),
        );
        let target = ResolveTarget::Manifest(reference);
        if holders.is_empty()
            && matches!(
                rules.holding(self.repository, &target),
                None | Some(OutageHolding::Claim(
                    TagClaim::Public | TagClaim::PublicTag { .. }
                ))
            )
        {
            return None;
        }
        holders.extend(self.find(objection).await);
        holders.sort_by(|one, other| one.id.cmp(&other.id));
        holders.dedup_by(|one, other| one.id == other.id);
        let of_holders: Vec<_> = self
            .while_down(self.ask(&holders, &target).collect())
            .await?;
        let own = rules.give(self.repository, &target).await;
        Some(
            own.map(|own| (own, ServedFrom::Store))
                .into_iter()
                .chain(of_holders)
                .collect(),
        )
    }

    fn ask<'s>(
        &'s self,
        holders: &'s [Host],
        target: &'s ResolveTarget,
    ) -> impl Stream<Item = (HolderAnswer, ServedFrom)> + 's {
        let peers = &self.service.0.public.parts().peers;
        let ask = |host: &'s Host| async move {
            let asked_ms = now_ms();
            let answer = timeout(
                timeouts::OWNER_ANSWER,
                peers.ask_in_outage(host, self.repository, target),
            )
            .await;
            if !matches!(answer, Ok(Ok(_))) {
                tracing::debug!(host = %host.id, source = %self.repository, ?answer, "a holder gives nothing in the outage");
            }
            Some((
                HolderAnswer::received(answer.ok()?.ok()?, asked_ms),
                ServedFrom::of(host),
            ))
        };
        FuturesUnordered::from_iter(holders.iter().map(|host| ask(host).boxed())).filter_map(ready)
    }

    /// The result of `work`, if this node finds the registry down.
    async fn while_down<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut is_down = self.is_down().boxed();
        let (is_down, result) = match timeout(ASK_BESIDE_PROBE_AFTER, &mut is_down).await {
            Ok(false) => return None,
            Ok(true) => (true, work.await),
            Err(_) => tokio::join!(is_down, work),
        };
        is_down.then_some(result)
    }

    async fn is_down(&self) -> bool {
        *self
            .is_down
            .get_or_init(|| self.service.0.outage.is_down(self.upstream))
            .await
    }

    async fn find(&self, key: Digest) -> Vec<Host> {
        let (service, registry) = (&self.service.0, &self.repository.registry);
        if service
            .private
            .as_ref()
            .is_some_and(|private| private.sharing.is_shared(registry))
        {
            service.public.parts().swarm.find(&key).await
        } else {
            Vec::new()
        }
    }
}
