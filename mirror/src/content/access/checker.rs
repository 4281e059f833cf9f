//! Checks whether a client may read content of a private repository, and what it is: asks upstream
//! what [`super::grants`] needs to know, and stores the answers.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use tokio::time::{Instant, timeout_at};

use super::grants::{self, AccessAttempt, AccessStep, GrantCaller, UpstreamVerdict};
use super::links::LinkEvidence;
use super::open_heads::OpenHeads;
use super::possession_check::PossessionCheck;
use super::shared_layers::SharedLayers;
use super::{PrivateAccess, grant_lifetime, log_store_failure};
use crate::content::names::MAX_STALE_AGE;
use crate::content::store::{LinkRecord, TagRecord};
use crate::sources::upstream::gzip::unpacked;
use crate::sources::upstream::{Relay, Relayed, Upstreams};

/// All types of manifests, so that registries do not convert them.
pub const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.docker.distribution.manifest.v2+json, \
     */*";
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

#[derive(Debug)]
pub struct AccessRequest<'a> {
    pub repository: &'a Repository,
    pub target: &'a ResolveTarget,
    /// The client's `Accept` and `Authorization`; other headers are ignored.
    pub headers: &'a HeaderMap,
    /// Whether the client may send a password: its connection stays on this machine.
    pub passwords: bool,
    /// The time by which there must be a decision.
    pub deadline: Instant,
}

/// What is known about a content of a private repository.
#[derive(Debug, Clone)]
pub struct KnownContent {
    pub digest: Digest,
    /// What upstream said about it.
    pub link: LinkRecord,
}

impl KnownContent {
    pub fn blob(digest: Digest, size: u64) -> Self {
        let link = LinkRecord {
            manifest: false,
            media_type: String::new(),
            size,
        };
        Self { digest, link }
    }
}

#[derive(Debug)]
pub struct AccessDecision {
    /// Never [`AccessStep::Prove`].
    pub step: AccessStep,
    /// `None` if upstream has never described the content.
    pub known: Option<KnownContent>,
    /// Set if upstream was asked and gave no verdict.
    pub failure: Option<FailureCause>,
}

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct AccessChecker {
    access: Arc<PrivateAccess>,
    upstreams: Upstreams,
    possession: PossessionCheck,
    shared: SharedLayers,
    open_heads: OpenHeads,
}

impl AccessChecker {
    pub fn new(
        access: Arc<PrivateAccess>,
        upstreams: Upstreams,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let links = access.links().clone();
        let (shared, asking) = SharedLayers::new(metrics);
        let checker = Self {
            possession: PossessionCheck::new(links, upstreams.clone(), shutdown.clone()),
            shared,
            open_heads: OpenHeads::default(),
            access,
            upstreams,
        };
        shutdown.spawn(asking.run(checker.clone(), shutdown.clone()));
        checker
    }

    pub fn access(&self) -> &Arc<PrivateAccess> {
        &self.access
    }

    pub(super) fn shared(&self) -> &SharedLayers {
        &self.shared
    }

    /// Decides about a request, and asks upstream if necessary.
    pub async fn decide(&self, access_request: &AccessRequest<'_>) -> AccessDecision {
        let credential = access_request.headers.get(header::AUTHORIZATION);
        let mut known = self.known(access_request);
        let attempt = AccessAttempt {
            caller: self.access.caller(
                access_request.repository,
                credential,
                access_request.passwords,
            ),
            target: match (access_request.target, &known) {
                (ResolveTarget::Manifest(Reference::Tag(_)), known) => grants::AccessTarget::Tag {
                    known: known.is_some(),
                },
                (_, Some(_)) => grants::AccessTarget::Linked,
                (_, None) => grants::AccessTarget::Unlinked,
            },
        };
        let mut step = self.access.begin(&attempt);
        let is_withdrawn = self.is_withdrawn(access_request, known.as_ref());
        if is_withdrawn && matches!(step, AccessStep::Serve { .. }) {
            step = AccessStep::Prove;
        }
        if step == AccessStep::Prove
            && !is_withdrawn
            && self.is_upstream_unreachable(access_request.repository)
        {
            step = self.access.without_upstream(&attempt);
        }
        let mut failure = None;
        if step == AccessStep::Prove {
            let proved = self.prove(access_request, known.is_some()).await;
            failure = proved.as_ref().err().copied();
            let (proof, described) = proved.unwrap_or((UpstreamVerdict::Unreachable, None));
            step = match self.access.proved(&attempt, proof) {
                AccessStep::Serve { stale: true } if is_withdrawn => AccessStep::FallBackToRegistry,
                step => step,
            };
            known = described.or(known);
        }
        self.update_credentials(access_request.repository, credential, attempt.caller, step);
        AccessDecision {
            step,
            known,
            failure,
        }
    }

    /// Whether upstream has last answered "not found" for the content, to any client.
    fn is_withdrawn(
        &self,
        access_request: &AccessRequest<'_>,
        known: Option<&KnownContent>,
    ) -> bool {
        let AccessRequest {
            repository, target, ..
        } = access_request;
        let is_withdrawn = |target: &ResolveTarget| {
            self.access
                .store()
                .withdrawn_at(repository, Some(target))
                .is_some()
        };
        known.is_some_and(|known| {
            is_withdrawn(target) || is_withdrawn(&target.by_digest(known.digest))
        })
    }

    pub(super) fn is_upstream_unreachable(&self, repository: &Repository) -> bool {
        let upstream = self.upstreams.get(&repository.registry);
        upstream.is_some_and(|upstream| upstream.is_unreachable())
    }

    /// Stores credentials that give access for the lifetime of the grant, and drops those that
    /// upstream refused.
    fn update_credentials(
        &self,
        repository: &Repository,
        credential: Option<&HeaderValue>,
        caller: GrantCaller,
        step: AccessStep,
    ) {
        let Some(credential) = credential else {
            return;
        };
        let credentials = self.access.credentials();
        let left = match step {
            AccessStep::Serve { .. } => self.access.left(caller),
            AccessStep::Relay | AccessStep::FallBackToRegistry | AccessStep::Prove => {
                // Credentials that were refused only for this content are still used for other
                // reads.
                if !self.access.holds(caller) {
                    credentials.drop_refused(repository, credential);
                }
                return;
            }
        };
        credentials.put(repository, credential, left);
    }

    /// What upstream's earlier responses say about the content.
    fn known(&self, access_request: &AccessRequest<'_>) -> Option<KnownContent> {
        let (store, repository) = (self.access.store(), access_request.repository);
        let digest = match access_request.target {
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                *digest
            }
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let record = store.tag(repository, tag)?;
                // If the clock was set back, the grant still limits how long the tag is served.
                let age = now_ms().saturating_sub(record.checked_ms);
                let upstream = self.upstreams.get(&repository.registry)?;
                let limit = upstream.tag_stale().min(MAX_STALE_AGE);
                (u128::from(age) < limit.as_millis()).then_some(record.digest)?
            }
        };
        let link = self.access.links().get(repository, &digest)?;
        let manifest = matches!(access_request.target, ResolveTarget::Manifest(_));
        (link.manifest == manifest).then_some(KnownContent { digest, link })
    }

    /// Asks upstream with the client's credentials, and stores its description of the content, or that it no longer has
    /// content that `was_known`.
    async fn prove(
        &self,
        access_request: &AccessRequest<'_>,
        was_known: bool,
    ) -> Result<(UpstreamVerdict, Option<KnownContent>), FailureCause> {
        let AccessRequest {
            repository, target, ..
        } = access_request;
        let (store, requested_ms) = (self.access.store(), now_ms());
        let answer = self.request_upstream(access_request, Method::HEAD, path_of(target));
        let (answer, is_open) = tokio::join!(answer, self.open_heads.is_open(self, access_request));
        let answer = answer?;
        let status = match answer.status {
            // Its body is not read.
            200..300 if is_open => {
                self.request_upstream(access_request, Method::GET, path_of(target))
                    .await?
                    .status
            }
            status => status,
        };
        match status {
            200..300 => {}
            403 if !was_known && self.has_access_otherwise(access_request).await => {
                return Ok((UpstreamVerdict::Absent, None));
            }
            401 | 403 => return Ok((UpstreamVerdict::Refused, None)),
            404 => {
                if was_known {
                    store.withdraw(repository, Some(target), requested_ms).await;
                }
                return Ok((UpstreamVerdict::Absent, None));
            }
            status => {
                tracing::warn!(source = %repository, error = format!("it answered {status}"), "upstream did not say whether a client has access");
                return Err(FailureCause::Status(status));
            }
        }
        let life = grant_lifetime(access_request.headers.get(header::AUTHORIZATION));
        let known = described_by(&answer.headers, access_request.target);
        if let Some(known) = &known {
            store.reinstate(repository, Some(target), requested_ms);
            store.reinstate(
                repository,
                Some(&target.by_digest(known.digest)),
                requested_ms,
            );
            self.link(access_request, known);
            if let ResolveTarget::Manifest(Reference::Tag(tag)) = access_request.target {
                self.store_tag(access_request.repository, tag, known.digest);
            }
        }
        Ok((UpstreamVerdict::Granted { life }, known))
    }

    /// Whether a client with a grant still gets a known manifest of the repository. Some registries answer 403 for a tag
    /// that does not exist, such as that of a missing signature.
    async fn has_access_otherwise(&self, refused: &AccessRequest<'_>) -> bool {
        let credential = refused.headers.get(header::AUTHORIZATION);
        let caller = self
            .access
            .caller(refused.repository, credential, refused.passwords);
        let manifests = self.access.store().recent_manifests(refused.repository);
        let Some(witness) = manifests.first().filter(|_| self.access.holds(caller)) else {
            return false;
        };
        let mut headers = refused.headers.clone();
        headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFESTS));
        let request = AccessRequest {
            headers: &headers,
            ..*refused
        };
        let answer = self.request_upstream(&request, Method::GET, format!("manifests/{witness}"));
        answer.await.is_ok_and(|answer| answer.status == 200)
    }

    /// Links the content after upstream confirmed it.
    fn link(&self, access_request: &AccessRequest<'_>, known: &KnownContent) {
        let KnownContent { digest, link } = known;
        let links = self.access.links();
        let linked = links.add(access_request.repository, digest, link, LinkEvidence::Word);
        // Manifests are sent in response to the request itself.
        if !linked
            && !link.manifest
            && let Some(credential) = access_request.headers.get(header::AUTHORIZATION)
        {
            let blob = (*digest, link.clone());
            let possession = &self.possession;
            possession.check_in_background(access_request.repository, blob, credential.clone());
        }
    }

    fn store_tag(&self, repository: &Repository, tag: &Tag, digest: Digest) {
        let record = TagRecord {
            digest,
            checked_ms: now_ms(),
        };
        log_store_failure(self.access.store().set_tag(repository, tag, &record));
    }

    pub(super) async fn request_upstream(
        &self,
        access_request: &AccessRequest<'_>,
        method: Method,
        path: String,
    ) -> Result<Relayed, FailureCause> {
        let repository = access_request.repository;
        let upstream = self
            .upstreams
            .get(&repository.registry)
            .ok_or(FailureCause::Other)?;
        let request = Relay {
            method,
            path: format!("{}/{path}", repository.name),
            query: None,
            headers: forwarded_headers(access_request.headers),
        };
        let started_at = Instant::now();
        match timeout_at(access_request.deadline, upstream.relay(request)).await {
            Ok(Ok(relayed)) => Ok(relayed),
            Ok(Err(error)) => {
                tracing::warn!(source = %repository, error = %with_causes(&error), "cannot ask upstream whether a client has access");
                Err(error.failure_cause())
            }
            Err(_) => {
                upstream.record_abandoned(started_at);
                Err(FailureCause::TimedOut)
            }
        }
    }
}

/// The client's headers for upstream. `Range` is left out, since it would change the size in
/// upstream's response.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = HeaderMap::new();
    for name in [header::ACCEPT, header::AUTHORIZATION] {
        if let Some(value) = headers.get(&name) {
            forwarded.insert(name, value.clone());
        }
    }
    forwarded
}

pub(super) fn path_of(target: &ResolveTarget) -> String {
    match target {
        ResolveTarget::Manifest(reference) => format!("manifests/{reference}"),
        ResolveTarget::Blob(digest) => format!("blobs/{digest}"),
    }
}

/// Reads a JSON document; `None` if it is longer than `limit` or not complete by `deadline`.
pub async fn read_body(relayed: Relayed, limit: usize, deadline: Instant) -> Option<Bytes> {
    let mut body = relayed.body;
    let read = async {
        let mut whole = BytesMut::new();
        while let Some(chunk) = body.next().await {
            let chunk = chunk.ok()?;
            if whole.len() + chunk.len() > limit {
                return None;
            }
            whole.extend_from_slice(&chunk);
        }
        unpacked(whole.freeze(), limit)
    };
    timeout_at(deadline, read).await.ok().flatten()
}

/// Reads the description of the content from upstream's response.
fn described_by(headers: &HeaderMap, target: &ResolveTarget) -> Option<KnownContent> {
    let header_digest = || headers.get(CONTENT_DIGEST)?.to_str().ok()?.parse().ok();
    let length = headers.get(header::CONTENT_LENGTH)?.to_str().ok()?;
    let size = length.parse().ok()?;
    match target {
        ResolveTarget::Manifest(reference) => {
            let digest = match reference {
                Reference::Digest(digest) => *digest,
                Reference::Tag(_) => header_digest()?,
            };
            let link = manifest_link(&media_type(headers)?, size);
            Some(KnownContent { digest, link })
        }
        ResolveTarget::Blob(digest) => Some(KnownContent::blob(*digest, size)),
    }
}

pub(super) fn manifest_link(media_type: &str, size: u64) -> LinkRecord {
    LinkRecord {
        manifest: true,
        media_type: media_type.to_owned(),
        size,
    }
}

pub(super) fn media_type(headers: &HeaderMap) -> Option<String> {
    let value: &HeaderValue = headers.get(header::CONTENT_TYPE)?;
    let essence = value.to_str().ok()?.split(';').next()?.trim();
    (!essence.is_empty() && essence.len() <= 255).then(|| essence.to_owned())
}
