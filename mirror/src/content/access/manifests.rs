//! The manifests of private repositories, held or from upstream.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::oci::signed_payload;
use darner_proto::peer::FailureCause;
use http::Method;

use super::checker::{
    AccessChecker, AccessRequest, KnownContent, manifest_link, media_type, read_body,
};
use super::links::LinkEvidence;
use super::log_store_failure;
use crate::content::downloads::ServedFrom;
use crate::content::service::ManifestBytes;
use crate::sources::upstream::{MAX_MANIFEST, Relayed};

#[derive(Debug)]
pub enum ManifestError {
    /// Upstream's refusal, to be passed on to the client.
    Refused(Box<Relayed>),
    /// Upstream did not send a manifest with the right digest in time.
    Failed(FailureCause),
}

impl AccessChecker {
    /// Reads a manifest from the store if it is linked to the repository.
    pub async fn held_manifest(&self, repository: &Repository, digest: &Digest) -> Option<Bytes> {
        let _permit = self.access().links().open(repository, digest)?;
        let content = self.access().store().get(digest)?;
        match content.size() <= MAX_MANIFEST as u64 {
            true => content.read_verified().await.ok(),
            false => None,
        }
    }

    /// Reads a manifest for a client that has access, from the store or from upstream.
    pub(crate) async fn manifest(
        &self,
        access_request: &AccessRequest<'_>,
        known: &KnownContent,
    ) -> Result<ManifestBytes, ManifestError> {
        let digest = &known.digest;
        if let Some(bytes) = self.held_manifest(access_request.repository, digest).await {
            self.shared().enqueue(access_request, digest);
            let media_type = known.link.media_type.clone();
            return Ok(ManifestBytes {
                media_type,
                bytes,
                from: ServedFrom::Store,
            });
        }
        if known.link.size > MAX_MANIFEST as u64 {
            return Err(ManifestError::Failed(FailureCause::TooLarge));
        }
        let read =
            self.request_upstream(access_request, Method::GET, format!("manifests/{digest}"));
        let read = read.await.map_err(ManifestError::Failed)?;
        if !(200..300).contains(&read.status) {
            return Err(ManifestError::Refused(Box::new(read)));
        }
        let media_type = media_type(&read.headers).unwrap_or(known.link.media_type.clone());
        let bytes = read_body(read, MAX_MANIFEST, access_request.deadline).await;
        let bytes = bytes.ok_or(ManifestError::Failed(FailureCause::InvalidResponse))?;
        if digest.matches(&bytes) {
            self.keep_manifest(access_request, digest, &media_type, &bytes)
                .await;
        } else if !signed_payload(&bytes).is_some_and(|payload| digest.matches(&payload)) {
            return Err(ManifestError::Failed(FailureCause::InvalidResponse));
        }
        Ok(ManifestBytes {
            media_type,
            bytes,
            from: ServedFrom::Upstream,
        })
    }

    /// Stores a manifest after its digest was checked. The contents that it lists are not linked,
    /// since a manifest can list anything.
    async fn keep_manifest(
        &self,
        access_request: &AccessRequest<'_>,
        digest: &Digest,
        media_type: &str,
        bytes: &Bytes,
    ) {
        let repository = access_request.repository;
        let (store, links) = (self.access().store(), self.access().links());
        let link = manifest_link(media_type, bytes.len() as u64);
        if links.add(repository, digest, &link, LinkEvidence::Bytes)
            && let Some(_permit) = links.open(repository, digest)
        {
            log_store_failure(store.put(digest, bytes.clone()).await);
            self.shared().enqueue(access_request, digest);
        }
    }
}
