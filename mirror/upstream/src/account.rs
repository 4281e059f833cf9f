//! Decides when the operator's account reads a blob that all clients will get.
//!
//! A blob is requested anonymously, so the read itself shows that it is public. The account is the fallback where that
//! is rate limited, and at a mirror of the registry that demands credentials. It reads only a blob that the registry
//! has offered anonymously. Other content of the repository proves nothing: a manifest can list any blob, and a
//! repository can turn private at any moment.
//!
//! An anonymous offer counts for ten minutes, or until the registry refuses that blob.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::name::RepositoryName;
use http::StatusCode;

use super::endpoint::Endpoint;
use super::error::{UpstreamErrorKind, UpstreamFault};
use super::requester::{BlobDownload, UpstreamResponse};
use super::timeouts::UpstreamRetryPolicy;
use super::{Access, RegistryClient};

/// How long a download can go on with the account before the registry is asked again.
const PUBLIC_FOR: Duration = Duration::from_secs(10 * 60);
const MAX_PUBLIC_BLOBS: u64 = 10_000;

/// Blobs that the registry has recently offered anonymously.
pub(super) struct PublicBlobs(LazyCache<(RepositoryName, Digest), ()>);

impl Default for PublicBlobs {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_PUBLIC_BLOBS, PUBLIC_FOR))
    }
}

impl RegistryClient {
    /// Opens `range` of a blob at `endpoint`, if anonymous clients may read the blob.
    pub(super) async fn public_blob(
        &self,
        endpoint: &Endpoint,
        blob @ (repository, digest, size): (&RepositoryName, &Digest, u64),
        range: &Range<u64>,
        download: &BlobDownload,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<(bool, Range<u64>, UpstreamResponse), UpstreamFault> {
        let anonymous =
            endpoint.ask_blob(blob, range, (Access::Anonymous, download), retry_policy)?;
        let opened = endpoint.blob(anonymous, range, size).await;
        if !endpoint.requester.has_credentials() {
            return opened;
        }
        let (public, key) = (&self.public.0, (repository.clone(), *digest));
        let is_registry = self.mirror_index(endpoint).is_none();
        let is_denied = |fault: &UpstreamFault| fault.kind() == UpstreamErrorKind::Denied;
        let fault = match opened {
            Err(fault) if fault.is_limit() || (is_denied(&fault) && !is_registry) => fault,
            opened => {
                match (is_registry, &opened) {
                    (true, Ok(_)) => public.insert(key, ()).await,
                    (true, Err(fault)) if is_denied(fault) => public.invalidate(&key).await,
                    _ => {}
                }
                return opened;
            }
        };
        if !public.contains_key(&key) {
            let (access, policy) = (Access::Anonymous, UpstreamRetryPolicy::LAST);
            match self
                .registry
                .head_blob(repository, digest, access, policy)
                .await
            {
                Ok(Ok(offered)) if offered == size => public.insert(key, ()).await,
                Ok(Err(_)) => return Err(UpstreamFault::Status(StatusCode::FORBIDDEN)),
                Err(refusal) if is_denied(&refusal) => return Err(refusal),
                _ => return Err(fault),
            }
        }
        let on_account =
            endpoint.ask_blob(blob, range, (Access::Configured, download), retry_policy)?;
        endpoint.blob(on_account, range, size).await
    }
}
