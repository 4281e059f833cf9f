//! Images that the cluster has from elsewhere than their registry. Their content is in the public
//! store.

use std::fmt::Debug;

use bytes::Bytes;
use darner_mirror_name_lookup::served_from::{ManifestBytes, ServedFrom};
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto_reports::imports::ImportedContent;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::blocks::refuse_resolved;
use crate::name_request::ResolveError;
use crate::{ContentService, Descriptor};

/// Imports plug in here. The service asks the source before the registry.
pub trait ImageSource: Debug + Send + Sync {
    fn has_registry(&self, registry: &RegistryName) -> bool;

    fn tags(&self, repository: &Repository) -> Vec<Tag>;

    /// The imported manifests that refer to `subject`; `None` if the subject is not imported.
    fn with_subject(&self, repository: &Repository, subject: &Digest) -> Option<Vec<Digest>>;

    /// What the imports say about a name; `None` if it is left to the registry.
    fn find(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<Result<ImportedContent, ResolveError>>;

    /// Reads a manifest or a config from this node or another.
    fn read(&self, digest: Digest, size: u64) -> BoxFuture<'_, Option<(Bytes, ServedFrom)>>;
}

impl ContentService {
    /// Fails with [`ResolveError::Unavailable`] for a manifest that no node delivers.
    pub(crate) async fn describe_imported(
        &self,
        (repository, target): (&Repository, &ResolveTarget),
        content: &ImportedContent,
        deadline: Instant,
    ) -> Result<Descriptor, ResolveError> {
        refuse_resolved(&self.0.blocked, repository, target, &content.digest)?;
        let mut found = Descriptor::public(content.digest, content.size, None);
        if let (ResolveTarget::Manifest(_), Some(media_type)) = (target, &content.media_type) {
            let lost = "no node has delivered the manifest of this imported image";
            let read = timeout_at(deadline, self.0.imports.read(found.digest, found.size)).await;
            let (bytes, from) = read
                .ok()
                .flatten()
                .ok_or_else(|| ResolveError::Unavailable(FailureCause::Other.with_detail(lost)))?;
            found.manifest = Some(ManifestBytes {
                media_type: media_type.clone(),
                bytes,
                from,
            });
        }
        found.origin = Some(repository.clone().into());
        Ok(found)
    }

    pub fn imported_tags(&self, repository: &Repository) -> Vec<Tag> {
        self.0.imports.tags(repository)
    }

    pub fn has_imports_of(&self, registry: &RegistryName) -> bool {
        self.0.imports.has_registry(registry)
    }
}
