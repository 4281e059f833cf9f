//! Private content: decides about access, and reads manifests from the private store, from a seed that has checked the
//! client's access too, or from upstream with the client's credentials.

use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto::peer::{
    PrivateRequest, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget, Resolved,
};
use darner_proto::timeouts;
use http::header;
use tokio::time::{Instant, timeout_at};

use super::ManifestBytes;
use crate::content::access::checker::{AccessChecker, AccessDecision, AccessRequest, KnownContent};
use crate::content::access::grants::AccessStep;
use crate::content::access::manifests::ManifestError;
use crate::content::downloads::{Downloads, ServedFrom};
use crate::sources::swarm::{Peers, Seeds};

/// Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct PrivateContent {
    /// Decides which clients may read what.
    pub(crate) checker: AccessChecker,
    pub(crate) downloads: Downloads,
    /// The seeds to ask for manifests.
    pub(crate) seeds: Seeds,
    pub(crate) peers: Peers,
}

impl PrivateContent {
    pub(super) async fn decide(&self, request: &AccessRequest<'_>) -> AccessDecision {
        let decision = self.checker.decide(request).await;
        match decision.step == AccessStep::FallBackToRegistry && self.learn_from_seed(request).await
        {
            true => self.checker.decide(request).await,
            false => decision,
        }
    }

    /// Reads a manifest from the store, a seed or upstream.
    pub(super) async fn manifest(
        &self,
        access_request: &AccessRequest<'_>,
        known: &KnownContent,
    ) -> Result<ManifestBytes, ManifestError> {
        let checker = &self.checker;
        let held = checker
            .held_manifest(access_request.repository, &known.digest)
            .await;
        if held.is_none()
            && let Some((media_type, bytes)) =
                self.manifest_from_seed(access_request, &known.digest).await
        {
            checker
                .keep_manifest(access_request, &known.digest, &media_type, &bytes)
                .await;
            return Ok(ManifestBytes {
                media_type,
                bytes,
                from: ServedFrom::Seed,
            });
        }
        checker.manifest(access_request, known).await
    }

    /// Upstream is unreachable and was never asked about this content. For a client with a grant, a
    /// seed may know that the content belongs to the repository.
    async fn learn_from_seed(&self, access_request: &AccessRequest<'_>) -> bool {
        if !self.checker.has_outage_grant(access_request) {
            return false;
        }
        match access_request.target {
            ResolveTarget::Blob(digest) => {
                let reply = self
                    .ask_seed(access_request, access_request.target.clone())
                    .await;
                let reply = reply.filter(|found| found.digest == *digest);
                if let Some(found) = &reply {
                    let known = KnownContent::blob(found.digest, found.size);
                    self.checker.link(access_request, &known);
                }
                reply.is_some()
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                let reply = self.manifest_from_seed(access_request, digest).await;
                if let Some((media_type, bytes)) = &reply {
                    self.checker
                        .keep_manifest(access_request, digest, media_type.as_str(), bytes)
                        .await;
                }
                reply.is_some()
            }
            ResolveTarget::Manifest(Reference::Tag(_)) => false,
        }
    }

    /// The manifest from the first seed for the repository.
    async fn manifest_from_seed(
        &self,
        access_request: &AccessRequest<'_>,
        digest: &Digest,
    ) -> Option<(String, Bytes)> {
        let target = ResolveTarget::Manifest(Reference::Digest(*digest));
        let found = self.ask_seed(access_request, target).await?;
        // The client has already checked that the bytes have their digest.
        let is_requested = found.digest == *digest && !found.content.is_empty();
        is_requested.then(|| (found.media_type, found.content.into()))
    }

    /// Asks the first seed for the repository about `target`, with the client's credentials.
    async fn ask_seed(
        &self,
        access_request: &AccessRequest<'_>,
        target: ResolveTarget,
    ) -> Option<Resolved> {
        let seed = self
            .seeds
            .preceding_seeds(access_request.repository)
            .into_iter()
            .next()?;
        let credential = access_request.headers.get(header::AUTHORIZATION)?;
        if !self
            .checker
            .may_send_to_seeds(access_request.repository, credential)
        {
            return None;
        }
        let request = PrivateRequest {
            request: ResolveRequest {
                repository: access_request.repository.clone(),
                target,
                mode: ResolveMode::Owner,
                backoff: Duration::ZERO,
            },
            authorization: credential.to_str().ok()?.to_owned(),
        };
        let deadline = access_request
            .deadline
            .min(Instant::now() + timeouts::PEER_MANIFEST.get());
        let answer = timeout_at(deadline, self.peers.resolve_private(&seed, &request)).await;
        let reply = match answer {
            Ok(Ok(answer)) => answer.reply,
            Ok(Err(error)) => {
                tracing::debug!(seed = %seed.id, source = %access_request.repository, %error, "a seed cannot describe content of a private repository");
                return None;
            }
            Err(_) => return None,
        };
        match reply {
            ResolveReply::Found(found) => Some(found),
            _ => None,
        }
    }
}
