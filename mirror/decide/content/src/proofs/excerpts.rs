//! An *excerpt* is the hash of what a registry has sent to an anonymous request for a range of a
//! blob, or for all of it.
//!
//! The repository's owner reads it once for the cluster, and need not hold the blob. Each node
//! compares it with its own bytes. If the owner has no excerpt, the node asks the registry itself.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::ops::Range;
use std::time::Duration;

use darner_mirror_download::read::{ReadError, open_blob};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{UpstreamError, UpstreamErrorKind};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::timeouts;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{ContentService, chunks};

/// Longer than the padding at the end of a tar archive.
const RANGE_LENGTH: u64 = 16 << 10;
const MAX_CACHED: u64 = 10_000;
/// Covers the rollout of mirrors to a cluster's nodes.
const CACHED_FOR: Duration = Duration::from_secs(3600);
/// Enough for a large blob. A registry that ignores ranges sends all bytes before the range too.
const READ_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) type ExcerptHash = [u8; 32];

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ExcerptRequest {
    pub repository: Repository,
    pub digest: Digest,
    pub size: u64,
    pub is_whole: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Excerpt {
    pub(super) offset: u64,
    hash: ExcerptHash,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProofFailure {
    /// The registry refuses the content, lacks it, or has sent other bytes.
    Refused,
    Unavailable,
}

#[derive(Debug)]
pub(super) struct ExcerptCache {
    read: LazyCache<ExcerptRequest, Excerpt>,
    /// Gives each blob one secret offset, so that a registry cannot fail requests until it is asked
    /// for a range that it knows.
    offsets: RandomState,
}

impl Default for ExcerptCache {
    fn default() -> Self {
        Self {
            read: LazyCache::expiring(MAX_CACHED, CACHED_FOR),
            offsets: RandomState::new(),
        }
    }
}

/// Its hashes follow from neither a digest nor piece hashes.
pub(super) fn hasher() -> blake3::Hasher {
    blake3::Hasher::new_derive_key("darner excerpt of a public blob")
}

impl ExcerptRequest {
    /// The range for any number, which wraps around within the blob.
    pub(super) fn range_at(&self, offset: u64) -> Range<u64> {
        if self.is_whole || self.size <= RANGE_LENGTH {
            return 0..self.size;
        }
        let start = offset % (self.size - RANGE_LENGTH + 1);
        start..start + RANGE_LENGTH
    }
}

impl Excerpt {
    /// `own` is `None` if the node cannot read its bytes.
    pub(super) fn compare(&self, own: Option<ExcerptHash>) -> Result<(), ProofFailure> {
        (own.ok_or(ProofFailure::Unavailable)? == self.hash)
            .then_some(())
            .ok_or(ProofFailure::Refused)
    }
}

impl From<UpstreamError> for ProofFailure {
    fn from(error: UpstreamError) -> Self {
        match error.kind() {
            UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound => Self::Refused,
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => Self::Unavailable,
        }
    }
}

impl ContentService {
    pub(super) async fn excerpt_for_cluster(
        &self,
        request: &ExcerptRequest,
    ) -> Result<Excerpt, ProofFailure> {
        match self.excerpt_of_owner(request).await {
            Some(Ok(excerpt)) => Ok(excerpt),
            // The registry may treat this node differently, or be out of its reach.
            Some(Err(ProofFailure::Refused)) => {
                self.excerpt(request).await.or(Err(ProofFailure::Refused))
            }
            Some(Err(ProofFailure::Unavailable)) | None => self.excerpt(request).await,
        }
    }

    async fn excerpt_of_owner(
        &self,
        request: &ExcerptRequest,
    ) -> Option<Result<Excerpt, ProofFailure>> {
        let parts = self.0.public.parts();
        let limit = if request.is_whole {
            READ_TIMEOUT
        } else {
            timeouts::OWNER_ANSWER
        };
        for owner in self.owners_of(&request.repository) {
            if owner.id == parts.swarm.me().id {
                break;
            }
            let asked = parts.peers.excerpt(
                &owner,
                &request.repository,
                (&request.digest, request.size),
                request.is_whole,
            );
            if let Ok(json) = timeout(limit, asked).await.ok()? {
                return serde_json::from_slice(&json).ok();
            }
        }
        None
    }

    /// This node's own excerpt. Concurrent callers share one request, and failures are not cached.
    pub fn excerpt<'a>(
        &'a self,
        request: &'a ExcerptRequest,
    ) -> BoxFuture<'a, Result<Excerpt, ProofFailure>> {
        Box::pin(async move {
            let read = async {
                timeout(READ_TIMEOUT, Box::pin(self.read_excerpt(request)))
                    .await
                    .unwrap_or(Err(ProofFailure::Unavailable))
            };
            self.0
                .proofs
                .excerpts
                .read
                .try_get_with(request.clone(), read)
                .await
                .map_err(|failure| *failure)
        })
    }

    async fn read_excerpt(&self, request: &ExcerptRequest) -> Result<Excerpt, ProofFailure> {
        let ExcerptRequest {
            repository,
            digest,
            size,
            ..
        } = request;
        let range = request.range_at(self.0.proofs.excerpts.offsets.hash_one(digest));
        let upstreams = &self.0.public.parts().upstreams;
        let body =
            match open_blob(upstreams, None, repository, digest, (range.clone(), *size)).await {
                Ok(body) => body,
                Err(ReadError::Upstream(error)) => return Err(error.into()),
                Err(_) => return Err(ProofFailure::Unavailable),
            };
        let mut chunks = chunks::cut(
            body.stream.map_err(io::Error::other),
            body.range.start,
            range.clone(),
        );
        let (mut hasher, mut of_digest) = (hasher(), digest.hasher());
        while let Some(chunk) = chunks.try_next().await.or(Err(ProofFailure::Unavailable))? {
            hasher.update(&chunk);
            of_digest.update(&chunk);
        }
        if range == (0..*size) && of_digest.finish() != *digest {
            return Err(ProofFailure::Refused);
        }
        Ok(Excerpt {
            offset: range.start,
            hash: hasher.finalize().into(),
        })
    }
}
