//! Describes content by what a manifest says about it.

use darner_proto::digest::Digest;
use darner_proto::peer::ResolveTarget;

use crate::{Caller, ContentBlocked, ContentService, Descriptor, ResolveError};

impl ContentService {
    /// A blob that `manifest` lists. A private one must be resolved before it can be read.
    pub fn listed_blob(
        &self,
        manifest: &Descriptor,
        digest: Digest,
        size: u64,
    ) -> Result<Descriptor, ContentBlocked> {
        let blob = Descriptor {
            is_private: manifest.is_private,
            proof: manifest.proof,
            ..Descriptor::public(digest, size, manifest.origin.clone())
        };
        self.check(&blob)?;
        Ok(blob)
    }

    /// Like [`ContentService::resolve_listed`], but by the caller's own access even if `manifest`
    /// is public. Upstream may give this caller what it refuses anonymous clients.
    pub async fn resolve_with_credentials(
        &self,
        manifest: &Descriptor,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Result<Descriptor, ResolveError> {
        let private = manifest.clone().into_private();
        self.resolve_listed(&private, target, caller).await
    }
}
