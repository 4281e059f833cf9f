//! Finds the holders of a private name, asks them and this node, and chooses among their answers.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_resolve::names::{ImageParts, state_of_image};
use darner_mirror_resolve::served_from::ServedFrom;
use darner_mirror_store::TagRecord;
use darner_mirror_swarm::SwarmKey;
use darner_mirror_upstream::{PrivateOpening, RegistryHealth, Upstream};
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::outage::answer::OutageAnswer;
use darner_proto::outage::records::{
    ClaimSource, HolderTrust, ImageState, RecordClaim, TagEvidence, TagNeed, TagStep,
};
use darner_proto::outage::tags::{TagChoice, TagClaim, choose_tag};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::scheduler::{MAX_FOUND, WantedNodes};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::future::{BoxFuture, join, join_all, ready};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::give::HolderAnswer;
use super::holder::{HolderRules, OutageHolding};
use super::keys::{self, ConfirmedPeriod};
use crate::{ContentService, ResolutionReason};

/// At a hanging registry, the holders' probes take as long as this node's. So the holders are asked beside the probe once the
/// client has waited this long.
const ASK_BESIDE_PROBE_AFTER: Duration = Duration::from_millis(1250);
const ANNOUNCEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The search for one request.
pub(super) struct OutageSearch<'a> {
    service: &'a ContentService,
    upstream: &'a Upstream,
    repository: &'a Repository,
    began_at: Instant,
    deadline: Instant,
    opening: OnceCell<PrivateOpening>,
    may_give_out: OnceCell<bool>,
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
    /// By this node's probe.
    pub(super) opening: PrivateOpening,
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

impl FoundContent {
    /// Empty for a large blob.
    fn bytes(&self) -> Bytes {
        match &self.answer {
            HolderAnswer::Message(OutageAnswer::Content { bytes, .. }) => bytes.clone(),
            _ => Bytes::new(),
        }
    }
}

impl ImageParts for OutageSearch<'_> {
    fn manifest(&self, digest: Digest) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move { Some(self.manifest(digest).await?.ok()?.bytes()) })
    }

    fn is_blob_held(&self, digest: Digest) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let own = HolderRules::of(self.service)
                .and_then(|it| it.holding(self.repository, &ResolveTarget::Blob(digest)));
            own.is_some()
                || self.service.public_blob(&digest).is_some()
                || !self
                    .find(keys::content(&self.repository.registry, &digest))
                    .await
                    .is_empty()
                || self.public_blob(digest).await.is_some()
        })
    }
}

impl OutageFind {
    fn of(result: Result<FoundContent, OutageGap>) -> Self {
        Self {
            result,
            tag: None,
            hides_public: false,
            is_known_private: false,
            opening: PrivateOpening::Closed,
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
            began_at: Instant::now(),
            deadline,
            opening: OnceCell::new(),
            may_give_out: OnceCell::new(),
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
        let found = timeout_at(self.deadline, found).await.ok()??;
        Some(OutageFind {
            opening: *self.opening.get()?,
            ..found
        })
    }

    async fn tag(&self, tag: &Tag) -> Option<OutageFind> {
        let (repository, reference) = (self.repository, Reference::Tag(tag.clone()));
        let mut holders = self.find(keys::confirmed(repository, tag)).await;
        if holders.is_empty() {
            holders = self.find(keys::named(repository, tag)).await;
        } else if holders.len() >= MAX_FOUND {
            holders.extend(self.latest_holders(tag).await);
        }
        let answers = self
            .ask_all(reference, ResolveMode::Held, holders.clone())
            .await?;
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
        let newest = RecordClaim::new(ClaimSource::Holder, digest, checked_ms);
        let (record, result) = self.held_image(tag, newest, holders).boxed().await;
        Some(OutageFind {
            tag: Some(TagRecord {
                digest: record.digest,
                checked_ms: record.pulled_ms,
            }),
            hides_public,
            is_known_private,
            ..OutageFind::of(result)
        })
    }

    /// The tag's newest record with its manifest, or an earlier one if no node holds that image.
    async fn held_image(
        &self,
        tag: &Tag,
        newest: RecordClaim,
        holders: Vec<Host>,
    ) -> (RecordClaim, Result<FoundContent, OutageGap>) {
        let mut evidence = TagEvidence {
            trust: HolderTrust::Always,
            records: vec![newest],
            has_asked_holders: true,
            is_down: Some(true),
            ..TagEvidence::default()
        };
        let mut manifests = HashMap::new();
        let chosen = loop {
            match evidence.next_step() {
                TagStep::Need(TagNeed::Image(RecordClaim { digest, .. })) => {
                    let manifest = self
                        .manifest(digest)
                        .await
                        .unwrap_or(Err(OutageGap::NoManifest));
                    let state = match manifest.as_ref().map(FoundContent::bytes) {
                        Ok(bytes) => state_of_image(&bytes, self).await,
                        Err(OutageGap::Withdrawn) => ImageState::Withdrawn,
                        Err(_) => ImageState::Missing,
                    };
                    evidence.images.insert(digest, state);
                    manifests.insert(digest, manifest);
                }
                TagStep::Need(TagNeed::Earlier(newest)) => {
                    evidence.earlier =
                        Some(self.earlier_records(tag, newest, holders.clone()).await);
                }
                TagStep::Earlier(record) => break record,
                _ => break newest,
            }
        };
        (
            chosen,
            manifests
                .remove(&chosen.digest)
                .unwrap_or(Err(OutageGap::NoManifest)),
        )
    }

    /// containerd's names count only if they agree, as for the newest record.
    async fn earlier_records(
        &self,
        tag: &Tag,
        newest: Digest,
        mut holders: Vec<Host>,
    ) -> Vec<RecordClaim> {
        holders.extend(self.find(keys::named(self.repository, tag)).await);
        let answers = self.ask_all(
            Reference::Tag(tag.clone()),
            ResolveMode::OtherThan(newest),
            holders,
        );
        let answers = answers.await.unwrap_or_default();
        let claims = || answers.iter().filter_map(|(answer, _)| answer.claim());
        let named = choose_tag(
            claims().filter(|it| matches!(it, TagClaim::Named(digest) if *digest != newest)),
        );
        let records = claims().filter_map(|claim| match claim {
            TagClaim::Confirmed { digest, at_ms, .. } => Some((digest, at_ms)),
            TagClaim::Named(digest) if named == TagChoice::Named(digest) => Some((digest, 0)),
            _ => None,
        });
        records
            .map(|(digest, at_ms)| RecordClaim::new(ClaimSource::Holder, digest, at_ms))
            .collect()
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
        let answers = self
            .ask_all(Reference::Digest(digest), ResolveMode::Held, holders)
            .await?;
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
        let name = ResolveRequest::new(
            self.repository,
            &ResolveTarget::Blob(digest),
            ResolveMode::Held,
        );
        let rules = HolderRules::of(self.service)?;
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
        if rules.holding_for(&name).is_some()
            && let Some(own) = self.while_down(self.own_answer(&rules, &name)).await?
        {
            return Some(own).filter(is_usable).map(found);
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
        let mut answers = Box::pin(self.ask(&holders, &name).filter(|it| ready(is_usable(it))));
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
    /// A holder that lacks CPU time announces as late as it answers.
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
        let _ = timeout(timeouts::PEER_MANIFEST, announced).await;
    }

    /// The answers of this node, of `holders`, and of the nodes that object to the name. If no node holds it, none is asked.
    async fn ask_all(
        &self,
        reference: Reference,
        mode: ResolveMode,
        mut holders: Vec<Host>,
    ) -> Option<Vec<(HolderAnswer, ServedFrom)>> {
        let (rules, objection) = (
            HolderRules::of(self.service)?,
            keys::objection(self.repository, &reference),
        );
        let name = ResolveRequest::new(self.repository, &ResolveTarget::Manifest(reference), mode);
        if holders.is_empty()
            && matches!(
                rules.holding_for(&name),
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
        let of_holders = self.ask(&holders, &name).collect::<Vec<_>>();
        let (own, of_holders) = self
            .while_down(join(self.own_answer(&rules, &name), of_holders))
            .await?;
        Some(own.into_iter().chain(of_holders).collect())
    }

    async fn own_answer(
        &self,
        rules: &HolderRules<'_>,
        name: &ResolveRequest,
    ) -> Option<(HolderAnswer, ServedFrom)> {
        rules.holding_for(name)?;
        let may_give = self
            .may_give_out
            .get_or_init(|| self.service.may_give_out(self.upstream, self.repository));
        (*may_give.await && self.is_down().await).then_some(())?;
        Some((rules.give(name).await?, ServedFrom::Store))
    }

    fn ask<'s>(
        &'s self,
        holders: &'s [Host],
        name: &'s ResolveRequest,
    ) -> impl Stream<Item = (HolderAnswer, ServedFrom)> + 's {
        let peers = &self.service.0.public.parts().peers;
        let ask = |host: &'s Host| async move {
            let asked_ms = now_ms();
            let answer = timeout(timeouts::OWNER_ANSWER, peers.ask_in_outage(host, name)).await;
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
        let ask_at = self.began_at + ASK_BESIDE_PROBE_AFTER;
        let (is_down, result) = match timeout_at(ask_at, &mut is_down).await {
            Ok(false) => return None,
            Ok(true) => (true, work.await),
            Err(_) => tokio::join!(is_down, work),
        };
        is_down.then_some(result)
    }

    async fn is_down(&self) -> bool {
        let probe = || {
            self.upstream
                .probe()
                .map(RegistryHealth::opens_private)
                .boxed()
        };
        *self.opening.get_or_init(probe).await != PrivateOpening::Closed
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
