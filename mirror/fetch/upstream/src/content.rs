//! Reads manifests and blobs through the [service](crate::tower_stack), and gives the responses
//! their types.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName};
use http::header::{AGE, CACHE_CONTROL};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::Instant;

use crate::body::ByteStream;
use crate::error::{UpstreamFault, is_verdict};
use crate::refusal::UpstreamRefusal;
use crate::request::{
    BlobDownload, EndpointChoice, RegistryRequest, RequestedObject, UpstreamResponse,
};
use crate::timeouts::UpstreamRetryPolicy;
use crate::{Access, Upstream, UpstreamError, timeouts, validate};

/// A manifest's metadata, as from a `HEAD` request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ManifestHead {
    /// The requested digest, or the one that the tag resolves to. Some registries omit it.
    pub digest: Option<Digest>,
    /// `Content-Type` without parameters; empty when upstream does not tell.
    pub media_type: String,
    /// Its size in bytes, when upstream tells.
    pub size: Option<u64>,
    /// The manifest, if the registry has answered only a `GET`.
    pub manifest: Option<FetchedManifest>,
}

/// A manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedManifest {
    /// The digest of `bytes`: the one asked for, else their sha256.
    pub digest: Digest,
    /// `Content-Type` without parameters, or what the manifest says of itself.
    pub media_type: String,
    /// As upstream sent them, at most `MAX_MANIFEST`.
    pub bytes: Bytes,
}

/// A blob download in progress.
pub struct BlobBody {
    /// Upstream answered with the range asked for (206), not with everything (200).
    pub ranged: bool,
    /// The bytes that come: the range asked for, or all.
    pub range: Range<u64>,
    /// The registry's own host sends it, and not its storage.
    pub is_direct: bool,
    /// The headers say that a cache on the way lacked the blob.
    pub is_cache_miss: bool,
    /// Ends well only after all of `range`. Not verified against the digest.
    pub stream: ByteStream,
}

impl fmt::Debug for BlobBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobBody")
            .field("ranged", &self.ranged)
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

impl Upstream {
    /// Resolves a reference to the manifest's metadata.
    pub async fn head_manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<ManifestHead, UpstreamError> {
        // Only the list itself has a digest.
        if subject_of(reference).is_some() {
            return Ok(ManifestHead::default());
        }
        let request = of_node(
            repository,
            RequestedObject::Manifest(reference.clone()),
            access,
        );
        let response = self.successful(request.head()).await?;
        Ok(ManifestHead {
            manifest: response.manifest,
            ..validate::head(reference, &response.headers).unwrap_or_default()
        })
    }

    /// A manifest, checked against the digest that it is asked by.
    pub async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<FetchedManifest, UpstreamError> {
        let manifest = match subject_of(reference) {
            Some(subject) => Box::pin(self.read_referrers(repository, &subject)).await,
            None => {
                let request = of_node(
                    repository,
                    RequestedObject::Manifest(reference.clone()),
                    access,
                );
                let response = self.successful(request).await?;
                response
                    .manifest
                    .ok_or(UpstreamFault::Status(response.status))
            }
        };
        manifest.map_err(|fault| self.inner.to_error(fault))
    }

    /// Sends the registry the `GET` of an anonymous client, after a `HEAD` was refused. Some
    /// registries refuse only `HEAD`, and only the response to a `GET` has a reason.
    pub async fn manifest_or_refusal(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Result<FetchedManifest, UpstreamRefusal>, UpstreamError> {
        let request =
            RegistryRequest::get(repository, RequestedObject::Manifest(reference.clone()));
        let fault = match self.send(request.anonymous()).await {
            Ok(UpstreamResponse {
                manifest: Some(manifest),
                ..
            }) => return Ok(Ok(manifest)),
            Ok(response) if is_verdict(response.status) => {
                return Ok(Err(self.refusal(response).await));
            }
            Ok(response) => UpstreamFault::Status(response.status),
            Err(fault) => fault,
        };
        Err(self.inner.to_error(fault))
    }

    /// The manifest of a tag at the first cache that has it, also if that cache cannot reach the
    /// registry. A `url` may be a cache too.
    pub async fn stale_manifest(
        &self,
        repository: &RepositoryName,
        tag: &Reference,
    ) -> Option<FetchedManifest> {
        for (index, endpoint) in self
            .inner
            .mirrors
            .iter()
            .chain([&self.inner.registry])
            .enumerate()
        {
            let request = RegistryRequest {
                route: if endpoint.is_cache {
                    EndpointChoice::Cache(index)
                } else {
                    EndpointChoice::Registry
                },
                policy: UpstreamRetryPolicy::STALE,
                ..RegistryRequest::get(repository, RequestedObject::Manifest(tag.clone()))
                    .anonymous()
            };
            if endpoint.has_sent_stale_tags()
                && let Some(manifest) = self.send(request).await.ok().and_then(|it| it.manifest)
            {
                return Some(manifest);
            }
        }
        None
    }

    /// The registry's most recent `Warning` header for a repository.
    pub async fn warning(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        self.inner.registry.warnings.get(repository).await
    }

    /// A blob's size in bytes, or the registry's 403 with its reason. Other refusals are errors.
    pub async fn head_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        access: Access,
    ) -> Result<Result<u64, UpstreamRefusal>, UpstreamError> {
        let request = of_node(repository, RequestedObject::Blob(*digest), access);
        let size = match self.send(request.head()).await {
            Ok(response) if response.status == StatusCode::FORBIDDEN => {
                return Ok(Err(self.refusal(response).await));
            }
            result => result
                .and_then(UpstreamResponse::successful)
                .and_then(|it| it.blob_size().ok_or(UpstreamFault::Status(it.status))),
        };
        size.map(Ok).map_err(|fault| self.inner.to_error(fault))
    }

    /// Reads `range` of a public blob of `size` bytes.
    pub async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        let request = RegistryRequest::public_blob(repository, digest);
        self.download(request, range, size).await
    }

    /// Reads `range` of the blob of `size` bytes that `request` names.
    pub async fn download(
        &self,
        mut request: RegistryRequest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        request.download = Some(BlobDownload {
            priority: self.bandwidth.priority().clone(),
            range: range.clone(),
            size,
            storage: self.storage.clone(),
        });
        let UpstreamResponse {
            status,
            headers,
            body,
            endpoint,
            storage,
            ..
        } = self.successful(request).await?;
        let ranged = status == StatusCode::PARTIAL_CONTENT;
        let range = if ranged { range } else { 0..size };
        let inner = self.inner.clone();
        let stream =
            body.with_length(range.end - range.start)
                .into_stream(&self.bandwidth, move |fault| {
                    // The rest is then read from another endpoint.
                    if endpoint.is_cache {
                        endpoint.demote();
                    }
                    inner.to_error(fault)
                });
        Ok(BlobBody {
            ranged,
            range,
            is_direct: storage.is_none() && !self.always_redirects(),
            is_cache_miss: is_cache_miss(&headers),
            stream,
        })
    }

    /// Backs off from the registry's mirrors after receiving corrupt content.
    pub fn back_off_from_mirrors(&self) {
        let mirrors = self.inner.mirrors.iter();
        mirrors
            .filter(|mirror| mirror.is_preferred())
            .for_each(|mirror| mirror.demote());
    }

    async fn successful(
        &self,
        request: RegistryRequest,
    ) -> Result<UpstreamResponse, UpstreamError> {
        let response = self
            .send(request)
            .await
            .and_then(UpstreamResponse::successful);
        response.map_err(|fault| self.inner.to_error(fault))
    }

    async fn refusal(&self, response: UpstreamResponse) -> UpstreamRefusal {
        UpstreamRefusal::read(
            self.forwarded(response),
            Instant::now() + timeouts::MANIFEST,
        )
        .await
    }
}

impl RegistryRequest {
    /// This node's request for a public blob.
    pub fn public_blob(repository: &RepositoryName, digest: &Digest) -> Self {
        of_node(
            repository,
            RequestedObject::Blob(*digest),
            Access::Anonymous,
        )
    }

    /// With `is_plain`, a download asks the registry's own host for the whole blob, and only its
    /// storage for the range.
    pub fn plain(self, is_plain: bool) -> Self {
        Self {
            is_range_for_storage: is_plain,
            ..self
        }
    }

    /// Marks a range that the download can do without. It is not repeated at a gateway that is
    /// full.
    pub fn further_range(self) -> Self {
        Self {
            is_further_range: true,
            ..self
        }
    }
}

/// Caches name a miss in `Cache-Status` (RFC 9211), in `X-Cache` and its many variants, or by an
/// `Age` of zero.
fn is_cache_miss(headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| {
        let value = value.to_str().unwrap_or_default().to_ascii_lowercase();
        let is_status = name.as_str().contains("cache") && name != CACHE_CONTROL;
        let is_miss = ["miss", "fwd=", "expired"]
            .iter()
            .any(|it| value.contains(it));
        (is_status && is_miss) || (name == AGE && value == "0")
    })
}

fn of_node(
    repository: &RepositoryName,
    object: RequestedObject,
    access: Access,
) -> RegistryRequest {
    RegistryRequest {
        route: EndpointChoice::CachesFirst,
        ..RegistryRequest::get(repository, object).by_node(access)
    }
}

/// The manifest whose [referrers](crate::referrers) the reference stands for.
fn subject_of(reference: &Reference) -> Option<Digest> {
    match reference {
        Reference::Tag(tag) => crate::referrers_subject(tag),
        Reference::Digest(_) => None,
    }
}
