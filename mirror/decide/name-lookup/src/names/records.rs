//! What this node knows of repositories: reads and writes the store's records of them.
//!
//! A record is used only if it is within the [`StalenessLimit`] and its repository is still public.
//! A manifest's record also needs the manifest's bytes. By digest it is fresh only for a few
//! minutes after upstream confirmed that very manifest: the registry may block or delete one image
//! of a repository. That confirmation lasts five minutes, or `tag_ttl`. It ends early when upstream
//! refuses a tag that meant the manifest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_peer_client::SwarmHandle;
use darner_mirror_store::{
    ContentStore, LinkRecord, RecordsToRemove, Senders, StoreError, TagRecord,
};
use darner_mirror_upstream::{
    Upstream, Upstreams, declared_media_type, referrers_subject, serves_models,
};
use darner_proto::digest::Digest;
use darner_proto::id::{registry_key, repository_key, tag_key};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{ResolveReply, ResolveTarget};
use darner_proto_reports::outage::choice::{ClaimedRecord, RecordWeight, TagClaim};
use darner_service::clock::now_ms;
use http::HeaderValue;
use tokio::time::Instant;

use super::answer::PublicContent;
use super::freshness::{self, MAX_STALE_AGE, PUBLIC_FOR, RecordAge, RecordFreshness};
use super::renewal::is_backdated;
use super::{MAX_MANIFEST, children};
use crate::lifetimes::GRANT_LIFETIME;
use crate::senders::{is_manifest_proved, stated_senders};
use crate::served_from::ServedFrom;

/// The limit on remembered times of records from the future.
const MAX_FUTURE_TIMES: u64 = 10_000;
/// The limit on remembered confirmations. Upstream is asked again for the others.
const MAX_CONFIRMED: u64 = 10_000;

/// How old an answer may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StalenessLimit {
    /// Within its freshness time.
    Fresh,
    /// Stale too, because upstream cannot be asked.
    Stretched,
    /// Stale too, because upstream has removed the content.
    Removed,
}

/// Lifetimes of records, each as a pair: how long it is fresh, and when it expires.
#[derive(Debug, Clone, Copy)]
struct RecordLifetimes {
    tag: (Duration, Duration),
    /// For the verdict that the repository is public.
    public: (Duration, Duration),
}

impl StalenessLimit {
    fn admits(self, state: RecordFreshness) -> bool {
        match self {
            Self::Fresh => state == RecordFreshness::Fresh,
            Self::Stretched | Self::Removed => state <= RecordFreshness::Stretched,
        }
    }
}

/// The records. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Records {
    pub(super) store: ContentStore,
    pub(super) upstreams: Upstreams,
    swarm: SwarmHandle,
    /// When each time in the future was first found in a record. The monotonic clock measures from
    /// there.
    future_times: Arc<LazyCache<u64, Instant>>,
    /// When upstream last confirmed each manifest to an anonymous client.
    pub(super) confirmed: Arc<LazyCache<(Repository, Digest), Instant>>,
}

impl Records {
    pub(super) fn new(store: &ContentStore, upstreams: &Upstreams, swarm: &SwarmHandle) -> Self {
        Self {
            store: store.clone(),
            upstreams: upstreams.clone(),
            swarm: swarm.clone(),
            future_times: Arc::new(LazyCache::sized(MAX_FUTURE_TIMES, |_, _| 1, None)),
            confirmed: Arc::new(LazyCache::recently_used(MAX_CONFIRMED, |_| 1, PUBLIC_FOR)),
        }
    }

    /// `None` if the registry is not configured on this node.
    pub(super) fn upstream(&self, repository: &Repository) -> Option<Upstream> {
        self.upstreams.get(&repository.registry)
    }

    /// The registry's `tag_ttl`, in milliseconds.
    pub(super) fn fresh_for_ms(&self, repository: &Repository) -> u64 {
        self.upstream(repository)
            .map_or(0, |upstream| freshness::millis(upstream.tag_ttl()))
    }

    /// Without `tag_stale`, the names that nodes renew do not expire, since a renewal would have
    /// found their withdrawal.
    fn lifetimes(
        &self,
        upstream: &Upstream,
        repository: &Repository,
        target: Option<&ResolveTarget>,
        limit: StalenessLimit,
    ) -> RecordLifetimes {
        let is_renewed = || match target {
            _ if serves_models(&repository.registry) => false,
            Some(ResolveTarget::Manifest(Reference::Tag(tag)))
                if referrers_subject(tag).is_some() =>
            {
                false
            }
            Some(ResolveTarget::Blob(_)) => self.renews_any_image(repository),
            target => self.store.is_protected(repository, target),
        };
        let (tag, public) = match (limit, upstream.tag_stale()) {
            (StalenessLimit::Removed, _) => (upstream.keep_removed(), upstream.keep_removed()),
            (_, Some(tag_stale)) => (tag_stale, tag_stale.max(MAX_STALE_AGE)),
            (StalenessLimit::Stretched, None) if is_renewed() => (Duration::MAX, Duration::MAX),
            (_, None) => (MAX_STALE_AGE, MAX_STALE_AGE),
        };
        RecordLifetimes {
            tag: (upstream.tag_ttl(), tag),
            public: (PUBLIC_FOR, public),
        }
    }

    /// A node stops renewing a deleted image. With only such images, it would not notice that their
    /// repository turns private.
    fn renews_any_image(&self, repository: &Repository) -> bool {
        self.store
            .manifests_of(repository)
            .into_iter()
            .any(|digest| {
                let manifest = ResolveTarget::Manifest(Reference::Digest(digest));
                self.store.is_protected(repository, Some(&manifest))
                    && self.withdrawn_at(repository, Some(&manifest)).is_none()
            })
    }

    /// Answers from the records, if possible. A tag is only answered while it is fresh.
    pub(super) async fn held(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> Option<PublicContent> {
        let upstream = self.upstream(repository)?;
        let lifetimes = self.lifetimes(&upstream, repository, Some(target), limit);
        let confirmed_for = match (target, limit) {
            (ResolveTarget::Manifest(Reference::Digest(digest)), StalenessLimit::Fresh) => {
                Some(self.confirmed_for(repository, digest).await?)
            }
            _ => None,
        };
        let mut found = self
            .look_up_record(repository, target, limit, lifetimes)
            .await?;
        if self.is_withdrawn(repository, target, &found.digest) {
            return None;
        }
        found.age_ms = confirmed_for.map_or(found.age_ms, freshness::millis);
        found.unchallenged =
            !found.content.is_empty() && !upstream.challenges(&repository.name).await;
        Some(found)
    }

    /// What this node tells others about a public tag. `is_removed` says that the registry has
    /// reported it missing.
    pub(super) fn claims(
        &self,
        repository: &Repository,
        tag: &Tag,
        is_removed: bool,
    ) -> Vec<TagClaim> {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        let withdrawn_ms = [None, Some(&target)].map(|it| self.withdrawn_at(repository, it));
        let withdrawal =
            withdrawn_ms
                .into_iter()
                .flatten()
                .max()
                .map(|at_ms| TagClaim::Withdrawal {
                    at_ms,
                    is_private: false,
                });
        let limit = if is_removed {
            StalenessLimit::Removed
        } else {
            StalenessLimit::Stretched
        };
        let record = self.store.tag(repository, tag).map(|record| {
            let image = target.by_digest(record.digest);
            let is_served = self.served_until_ms(repository, Some((tag, &record)), limit)
                > Some(now_ms())
                && self.withdrawn_at(repository, Some(&image)).is_none();
            let weight = match (is_served, self.store.tag_vouches(repository, tag)) {
                (false, _) => RecordWeight::Expired,
                (true, false) => RecordWeight::Unvouched,
                (true, true) => RecordWeight::Vouching,
            };
            TagClaim::Record(ClaimedRecord {
                seen_ms: self.tag_seen_at(repository, tag).unwrap_or(0),
                weight,
                ..ClaimedRecord::new(record.digest, record.checked_ms)
            })
        });
        record.into_iter().chain(withdrawal).collect()
    }

    /// When this node stops serving the repository in an outage, or a tag of it. This does not
    /// count as a use.
    pub(super) fn served_until_ms(
        &self,
        repository: &Repository,
        tag: Option<(&Tag, &TagRecord)>,
        limit: StalenessLimit,
    ) -> Option<u64> {
        let target = tag.map(|(tag, _)| ResolveTarget::Manifest(Reference::Tag(tag.clone())));
        let lifetimes = self.lifetimes(
            &self.upstream(repository)?,
            repository,
            target.as_ref(),
            limit,
        );
        let end = |at_ms: u64, lasts| at_ms.min(now_ms()).saturating_add(freshness::millis(lasts));
        let public_ms = self.store.public_since(repository)?;
        let tag_end = tag.map(|(tag, record)| {
            let pulled_ms = if record.is_demoted() {
                public_ms
            } else {
                record.checked_ms
            };
            let renewed_ms = self.store.tag_renewed_at(repository, tag).unwrap_or(0);
            end(pulled_ms.max(renewed_ms), lifetimes.tag.1)
        });
        Some(end(public_ms, lifetimes.public.1).min(tag_end.unwrap_or(u64::MAX)))
    }

    /// The time since upstream confirmed a manifest; `None` if that is too long ago.
    pub(super) async fn confirmed_for(
        &self,
        repository: &Repository,
        digest: &Digest,
    ) -> Option<Duration> {
        let age = self
            .confirmed
            .get(&(repository.clone(), *digest))
            .await?
            .elapsed();
        (age < GRANT_LIFETIME.max(self.upstream(repository)?.tag_ttl())).then_some(age)
    }

    /// Records that upstream confirmed a manifest `age_ms` ago.
    pub(super) async fn confirm(&self, repository: &Repository, digest: Digest, age_ms: u64) {
        if let Some(at) = Instant::now().checked_sub(Duration::from_millis(age_ms)) {
            self.confirmed
                .insert((repository.clone(), digest), at)
                .await;
        }
    }

    /// Whether a record says that `target` was public, however long ago.
    pub(super) fn has_record(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let is_recorded = match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                self.store.tag(repository, tag).is_some()
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                self.store.link(repository, digest).is_some()
            }
        };
        is_recorded
            && self.store.public_since(repository).is_some()
            && self.withdrawn_at(repository, Some(target)).is_none()
    }

    async fn age(&self, answered_ms: u64, lifetimes: (Duration, Duration)) -> RecordAge {
        let (now, mut known_for) = (now_ms(), Duration::ZERO);
        if answered_ms > now {
            let first_found = self.future_times.get_or_insert(answered_ms, Instant::now());
            known_for = first_found.await.elapsed();
        }
        freshness::classify(answered_ms, now, known_for, lifetimes)
    }

    async fn look_up_record(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
        lifetimes: RecordLifetimes,
    ) -> Option<PublicContent> {
        let public_ms = self.store.public_since(repository)?;
        let public = self.age(public_ms, lifetimes.public).await;
        if !limit.admits(public.state) {
            return None;
        }
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let record = self.store.tag(repository, tag)?;
                let record_age = self.age(record.checked_ms, lifetimes.tag).await;
                let is_fresh = limit == StalenessLimit::Fresh && limit.admits(record_age.state);
                if !is_fresh || !self.store.tag_vouches(repository, tag) {
                    return None;
                }
                self.manifest(repository, &record.digest, limit, record_age, public)
                    .await
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                self.manifest(repository, digest, limit, public, public)
                    .await
            }
            ResolveTarget::Blob(digest) => {
                let link = self.store.link(repository, digest)?;
                // A manifest may be wrong about a size; the size of held content is certain.
                let size = self
                    .store
                    .size_of(digest)
                    .filter(|_| self.store.may_be_sent_by(&repository.registry, digest))
                    .unwrap_or(link.size);
                let known = !link.manifest;
                known.then(|| found(*digest, size, public, public))
            }
        }
    }

    async fn manifest(
        &self,
        repository: &Repository,
        digest: &Digest,
        limit: StalenessLimit,
        record_age: RecordAge,
        public: RecordAge,
    ) -> Option<PublicContent> {
        let link = self.store.link(repository, digest)?;
        if !link.manifest {
            return None;
        }
        let is_presumed =
            limit != StalenessLimit::Fresh && self.store.senders(digest).is_presumed();
        let content = if is_presumed {
            self.read(digest).await?
        } else {
            self.bytes(repository, digest).await?
        };
        let media_type = if link.media_type.is_empty() {
            declared_media_type(&content)?
        } else {
            link.media_type
        };
        Some(found(*digest, 0, record_age, public).with_manifest(media_type, content))
    }

    /// Whether content of this digest is held that could be a manifest.
    pub(super) fn holds_manifest(&self, digest: &Digest) -> bool {
        let size = self.store.size_of(digest);
        size.is_some_and(|size| size <= MAX_MANIFEST)
    }

    /// A held manifest that the repository's registry has sent. A `HEAD` or an index can name any
    /// digest.
    pub(super) async fn bytes(&self, repository: &Repository, digest: &Digest) -> Option<Bytes> {
        if !is_manifest_proved(&self.store, repository, digest) {
            return None;
        }
        self.read(digest).await
    }

    /// Records that the registry has just sent a manifest to an anonymous request.
    pub(super) fn keep_sent(&self, repository: &Repository, digest: &Digest) {
        self.store
            .add_senders(digest, &Senders::only(&repository.registry));
    }

    /// Records the senders that another node has stated for the manifest in its reply.
    pub(super) fn keep_stated(
        &self,
        (reply, senders): (ResolveReply, Option<HeaderValue>),
    ) -> ResolveReply {
        if let ResolveReply::Found(found) = &reply
            && !found.content.is_empty()
        {
            self.store.add_senders(
                &found.digest,
                &stated_senders(senders.as_ref(), &self.store, &found.digest),
            );
        }
        reply
    }

    async fn read(&self, digest: &Digest) -> Option<Bytes> {
        let content = self.store.get(digest)?;
        // A link may call anything a manifest: a layer must not end up in memory.
        if content.size() > MAX_MANIFEST {
            return None;
        }
        match content.read_verified().await {
            Ok(bytes) => Some(bytes),
            Err(error) => {
                tracing::warn!(%digest, %error, "cannot read a stored manifest; fetching it again");
                None
            }
        }
    }

    /// Whether `digest` is known to be part of the repository.
    pub(super) fn linked(&self, repository: &Repository, digest: &Digest) -> Option<LinkRecord> {
        self.store.link(repository, digest)
    }

    /// Stores a manifest and its links. A full store keeps what it can: the answer does not depend
    /// on it.
    pub(super) async fn keep_manifest(
        &self,
        repository: &Repository,
        digest: &Digest,
        media_type: &str,
        bytes: &Bytes,
    ) {
        if self.store.size_of(digest).is_none() {
            log_failure(repository, self.store.put(digest, bytes.clone()).await);
        }
        let mut links = self.merged_links(repository, bytes);
        let longest = darner_proto::oci::media_type::MAX_LENGTH.min(media_type.len());
        let itself = LinkRecord {
            manifest: true,
            media_type: media_type.get(..longest).unwrap_or_default().to_owned(),
            size: bytes.len() as u64,
        };
        links.push((*digest, itself));
        log_failure(repository, self.store.add_links(repository, &links));
    }

    /// A manifest's links; existing records take precedence. If two manifests disagree about a
    /// size, the link is forgotten so that upstream is asked.
    fn merged_links(&self, repository: &Repository, bytes: &Bytes) -> Vec<(Digest, LinkRecord)> {
        let mut links = children::links(bytes);
        let mut forgotten = RecordsToRemove::default();
        links.retain_mut(|(digest, link)| {
            let Some(known) = self.store.link(repository, digest) else {
                // Clients ask for a blob before they push it.
                let blob = ResolveTarget::Blob(*digest);
                self.store.reinstate(repository, Some(&blob), now_ms());
                return true;
            };
            let differ = known.size != link.size && self.store.size_of(digest).is_none();
            if differ {
                forgotten.links.push((repository.clone(), *digest));
            }
            *link = known;
            !differ
        });
        if !forgotten.links.is_empty() {
            log_failure(repository, self.store.forget(&forgotten));
        }
        links
    }

    /// Records that a blob of this size is part of the repository.
    pub(super) fn keep_blob(&self, repository: &Repository, digest: &Digest, size: u64) {
        let link = LinkRecord {
            manifest: false,
            media_type: String::new(),
            size,
        };
        log_failure(
            repository,
            self.store.add_links(repository, &[(*digest, link)]),
        );
    }

    /// Records what a tag resolves to, unless this node has a newer record. One that vouches
    /// outranks one of the same digest that does not.
    pub(super) fn keep_tag(&self, repository: &Repository, tag: &Tag, record: &ClaimedRecord) {
        let (store, digest) = (&self.store, record.digest);
        let (known, vouches) = (
            store.tag(repository, tag),
            record.weight == RecordWeight::Vouching,
        );
        let is_same = known.as_ref().is_some_and(|it| it.digest == digest);
        // An owner backdates a tag that has moved on before it could confirm it. This node still
        // knows when it was pulled.
        let checked_ms = match &known {
            Some(known) if is_same && is_backdated(record.pulled_ms) => {
                known.checked_ms.max(record.pulled_ms)
            }
            _ => record.pulled_ms,
        };
        let replaces = match known {
            Some(_) if is_same && vouches != store.tag_vouches(repository, tag) => vouches,
            known => known
                .is_none_or(|it| freshness::replaces(record.pulled_ms, it.checked_ms, now_ms())),
        };
        if replaces {
            let stored = TagRecord { digest, checked_ms };
            log_failure(
                repository,
                store.set_tag_vouching((repository, tag), &stored, vouches),
            );
        }
        let renewed_ms = store.tag_renewed_at(repository, tag);
        if record.seen_ms > record.pulled_ms
            && (vouches || !store.tag_vouches(repository, tag))
            && renewed_ms.is_none_or(|it| freshness::replaces(record.seen_ms, it, now_ms()))
        {
            log_failure(
                repository,
                store.renew_tag((repository, tag), &digest, record.seen_ms),
            );
        }
        if !is_same {
            self.swarm.announce(vec![tag_key(repository, tag)]);
        }
    }

    /// Records that upstream had a name with this image at `record.seen_ms`, for anonymous clients.
    pub(super) fn keep_name(
        &self,
        repository: &Repository,
        reference: &Reference,
        record: &ClaimedRecord,
    ) {
        if let Reference::Tag(tag) = reference {
            self.keep_tag(repository, tag, record);
        }
        let target = ResolveTarget::Manifest(reference.clone());
        self.reinstate(repository, &target, &record.digest, record.seen_ms);
        self.keep_public(repository, record.seen_ms);
    }

    /// When upstream last had the tag, for a pull or for a renewal.
    pub(super) fn tag_seen_at(&self, repository: &Repository, tag: &Tag) -> Option<u64> {
        let checked_ms = self.store.tag(repository, tag)?.checked_ms;
        Some(checked_ms.max(self.store.tag_renewed_at(repository, tag).unwrap_or(0)))
    }

    /// Backdates a tag's record to `latest_ms` at the latest, unless it already points to `digest`.
    pub(super) fn age_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: &Digest,
        latest_ms: u64,
    ) {
        let known = self.store.tag(repository, tag);
        if let Some(known) = known.filter(|known| known.digest != *digest) {
            self.backdate(
                repository,
                tag,
                known.digest,
                known.checked_ms.min(latest_ms),
            );
        }
    }

    /// Backdates the records of all tags of a repository to `latest_ms` at the latest.
    pub(super) fn age_tags(&self, repository: &Repository, latest_ms: u64) {
        for (tag, digest) in self.store.tags_checked_after(repository, latest_ms) {
            self.backdate(repository, &tag, digest, latest_ms);
        }
    }

    fn backdate(&self, repository: &Repository, tag: &Tag, digest: Digest, checked_ms: u64) {
        let (record, vouches) = (
            TagRecord { digest, checked_ms },
            self.store.tag_vouches(repository, tag),
        );
        log_failure(
            repository,
            self.store
                .set_tag_vouching((repository, tag), &record, vouches),
        );
    }

    /// Records that the repository was public at `since_ms`, unless upstream has refused it since.
    pub(super) fn keep_public(&self, repository: &Repository, since_ms: u64) {
        if !self.store.reinstate(repository, None, since_ms) {
            return;
        }
        let (known, now) = (self.store.public_since(repository), now_ms());
        if known.is_none_or(|known| freshness::replaces(since_ms, known, now)) {
            log_failure(repository, self.store.set_public(repository, since_ms));
        }
        if known.is_none() {
            self.swarm.announce(vec![
                repository_key(repository),
                registry_key(&repository.registry),
            ]);
        }
    }
}

fn found(digest: Digest, size: u64, record_age: RecordAge, public: RecordAge) -> PublicContent {
    let stale =
        record_age.state != RecordFreshness::Fresh || public.state != RecordFreshness::Fresh;
    PublicContent {
        public_ms: freshness::public_left(public.age_ms, stale),
        stale,
        ..PublicContent::new(digest, size, ServedFrom::Store, record_age.age_ms)
    }
}

fn log_failure(repository: &Repository, result: Result<(), StoreError>) {
    match result {
        Ok(()) => {}
        Err(StoreError::Full { .. }) => {
            tracing::debug!(source = %repository, "the store has no room for a record")
        }
        Err(error) => tracing::warn!(source = %repository, %error, "cannot store a record"),
    }
}
