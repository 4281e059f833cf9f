//! Finds the holders of a listed private name, and asks them and this node for its content.

use std::time::Duration;

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_peer_client::SwarmKey;
use darner_mirror_upstream::{PrivateOpening, Upstream};
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::scheduler::{MAX_FOUND, WantedNodes};
use darner_proto::timeouts;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::choice::TagGap;
use darner_service::clock::now_ms;
use futures_util::future::{join, ready};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use super::give::HolderAnswer;
use super::holder::HolderRules;
use super::keys;
use super::periods::{self, ConfirmedPeriod};
use crate::{ContentService, RegistryFailure};

const ANNOUNCEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The search for one request.
pub(crate) struct ListedSearch<'a> {
    service: &'a ContentService,
    upstream: &'a Upstream,
    repository: &'a Repository,
    failure: &'a RegistryFailure,
    is_open: OnceCell<bool>,
}

/// What this node or a holder gives out.
#[derive(Debug, Clone)]
pub(crate) struct OpenedContent {
    pub(super) digest: Digest,
    pub(super) answer: HolderAnswer,
    pub(super) from: ServedFrom,
}

impl<'a> ListedSearch<'a> {
    pub(crate) fn new(
        service: &'a ContentService,
        upstream: &'a Upstream,
        repository: &'a Repository,
        failure: &'a RegistryFailure,
    ) -> Self {
        Self {
            service,
            upstream,
            repository,
            failure,
            is_open: OnceCell::new(),
        }
    }

    /// Whether this node's probe finds the registry down, so that the client's failure opens listed
    /// content.
    pub(crate) async fn is_open(&self) -> bool {
        let probe = || async {
            match self.upstream.probe().boxed().await.opens_private() {
                PrivateOpening::Closed => false,
                // Without its database, Quay fails the login, so the client's request for content
                // is never sent.
                PrivateOpening::AfterFailedContent if !self.failure.is_at_content => {
                    let name = &self.repository.name;
                    matches!(self.failure.cause(), FailureCause::Status(500..))
                        && self.upstream.fails_before_challenge(name).boxed().await
                }
                // A client can have its own connection ended, and can cause a rate limit.
                PrivateOpening::AfterFailedContent => {
                    matches!(
                        self.failure.cause(),
                        FailureCause::TimedOut
                            | FailureCause::Status(500..)
                            | FailureCause::RefusesWhileDown
                    )
                }
                PrivateOpening::AfterAnyFailure => true,
            }
        };
        *self.is_open.get_or_init(probe).await
    }

    /// Some nodes with a private record of the tag, those with the latest records, and those that
    /// know it as withdrawn.
    pub(crate) async fn holders_of_tag(&self, tag: &Tag) -> Vec<Host> {
        let objection = keys::objection(self.repository, &Reference::Tag(tag.clone()));
        let (mut holders, objectors) = join(
            self.holders(keys::tag(self.repository, tag)),
            self.holders(objection),
        )
        .await;
        if holders.len() >= MAX_FOUND {
            holders.extend(self.latest_holders(tag).await);
        }
        [holders, objectors].concat()
    }

    async fn latest_holders(&self, tag: &Tag) -> Vec<Host> {
        let swarm = &self.service.0.public.parts().swarm;
        let find = |period: ConfirmedPeriod| async move {
            let key = period.key(self.repository, tag);
            swarm.find_nodes(&key, WantedNodes::KnownHolders).await
        };
        periods::latest_holders(now_ms(), find).await
    }

    /// Content by digest. `None` if the registry is not down, or no node gives it out.
    pub(crate) async fn find(
        &self,
        target: &ResolveTarget,
    ) -> Result<Option<OpenedContent>, TagGap> {
        let (digest, answer) = match *target {
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                (digest, self.manifest(digest).boxed().await?)
            }
            ResolveTarget::Blob(digest) => (digest, self.blob(digest).boxed().await),
            ResolveTarget::Manifest(Reference::Tag(_)) => return Ok(None),
        };
        Ok(answer.map(|(answer, from)| OpenedContent {
            digest,
            answer,
            from,
        }))
    }

    async fn manifest(&self, digest: Digest) -> Result<Option<(HolderAnswer, ServedFrom)>, TagGap> {
        let (reference, registry) = (Reference::Digest(digest), &self.repository.registry);
        let objection = keys::objection(self.repository, &reference);
        let (target, mut holders) = (
            ResolveTarget::Manifest(reference),
            self.holders(keys::content(registry, &digest)).await,
        );
        // A name that no node holds costs the registry no probe.
        if holders.is_empty() && !self.is_held_here(&target) {
            return Ok(None);
        }
        holders.extend(self.holders(objection).await);
        let name = ResolveRequest::new(self.repository, &target, ResolveMode::Held);
        let (own, mut answers) = join(
            self.own_answer(&target),
            self.ask(&holders, &name).collect::<Vec<_>>(),
        )
        .await;
        if !self.is_open().await {
            return Ok(None);
        }
        answers.splice(..0, own);
        let has_said = |word: OutageAnswer| {
            answers
                .iter()
                .any(|it| matches!(&it.0, HolderAnswer::Message(said) if *said == word))
        };
        // No record says when the registry last confirmed a digest, so any withdrawal wins.
        if has_said(OutageAnswer::Withdrawn) {
            return Err(TagGap::Withdrawn);
        }
        let is_public = has_said(OutageAnswer::Public);
        Ok(answers.into_iter().find(|(answer, _)| {
            matches!(answer, HolderAnswer::Message(OutageAnswer::Content { media_type, bytes, is_linked })
                if (*is_linked || !is_public) && !media_type.is_empty() && digest.matches(bytes))
        }))
    }

    async fn blob(&self, digest: Digest) -> Option<(HolderAnswer, ServedFrom)> {
        let target = ResolveTarget::Blob(digest);
        let is_usable = |(answer, _): &(HolderAnswer, ServedFrom)| match answer {
            HolderAnswer::Message(OutageAnswer::Content { bytes, .. }) => digest.matches(bytes),
            HolderAnswer::Message(OutageAnswer::Withdrawn | OutageAnswer::Public) => false,
            HolderAnswer::Message(OutageAnswer::Key { .. } | OutageAnswer::PublicBlob { .. })
            | HolderAnswer::Stored(_) => true,
        };
        if let Some(own) = self.own_answer(&target).await {
            return Some(own).filter(is_usable);
        }
        if let Some(own) = self.service.public_blob(&digest) {
            return self
                .is_open()
                .await
                .then_some((HolderAnswer::Message(own), ServedFrom::Store));
        }
        let holders = self
            .holders(keys::content(&self.repository.registry, &digest))
            .await;
        let name = ResolveRequest::new(self.repository, &target, ResolveMode::Held);
        // At a hanging registry, the holders' probes take as long as this node's.
        let mut answers = Box::pin(self.ask(&holders, &name).filter(|it| ready(is_usable(it))));
        let answer = match join(self.is_open(), answers.next()).await {
            (false, _) => return None,
            (true, Some(answer)) => answer,
            (true, None) => self.public_blob(digest).await?,
        };
        if let (HolderAnswer::Message(OutageAnswer::Key { secret, .. }), _) = &answer {
            self.until_announced(&SwarmKey::from_secret(*secret)).await;
        }
        Some(answer)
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
        loop {
            if let (Ok(answer @ OutageAnswer::PublicBlob { .. }), from) = answers.next().await? {
                return Some((HolderAnswer::Message(answer), from));
            }
        }
    }

    /// The holder may have offered the blob only for this request. Without a holder, the scheduler
    /// would send this node upstream. A holder that lacks CPU time announces as late as it answers.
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

    fn is_held_here(&self, target: &ResolveTarget) -> bool {
        HolderRules::of(self.service)
            .is_some_and(|it| it.holding(self.repository, target).is_some())
    }

    async fn own_answer(&self, target: &ResolveTarget) -> Option<(HolderAnswer, ServedFrom)> {
        if !self.is_held_here(target) {
            return None;
        }
        let may_give = self.service.may_give_out(self.upstream, self.repository);
        if join(may_give, self.is_open()).await != (true, true) {
            return None;
        }
        Some((
            HolderRules::of(self.service)?
                .give(self.repository, target)
                .await?,
            ServedFrom::Store,
        ))
    }

    fn ask<'s>(
        &'s self,
        holders: &'s [Host],
        name: &'s ResolveRequest,
    ) -> impl Stream<Item = (HolderAnswer, ServedFrom)> + 's {
        let peers = &self.service.0.public.parts().peers;
        let ask = |host: &'s Host| async move {
            let answer = timeout(timeouts::OWNER_ANSWER, peers.ask_in_outage(host, name)).await;
            if !matches!(answer, Ok(Ok(_))) {
                tracing::debug!(host = %host.id, source = %self.repository, ?answer, "a holder gives nothing in the outage");
            }
            Some((
                HolderAnswer::Message(answer.ok()?.ok()?),
                ServedFrom::of(host),
            ))
        };
        FuturesUnordered::from_iter(holders.iter().map(|host| ask(host).boxed())).filter_map(ready)
    }

    async fn holders(&self, key: Digest) -> Vec<Host> {
        self.service.private_holders(self.repository, key).await
    }
}

impl ContentService {
    /// Whether the repository is listed, and this node or another has announced that it would give
    /// out the content in an outage.
    pub(crate) async fn has_listed_holder(&self, repository: &Repository, digest: &Digest) -> bool {
        let key = keys::content(&repository.registry, digest);
        self.opens_in_outage(repository)
            && (self.0.outage.has_key(&key)
                || !self.private_holders(repository, key).await.is_empty())
    }

    async fn private_holders(&self, repository: &Repository, key: Digest) -> Vec<Host> {
        match &self.0.private {
            Some(private) if private.sharing.is_shared(&repository.registry) => {
                self.0.public.parts().swarm.find(&key).await
            }
            _ => Vec::new(),
        }
    }
}
