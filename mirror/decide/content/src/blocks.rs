//! Checks content against the operator's [blocks](darner_mirror_name_lookup::blocked).

use darner_mirror_name_lookup::blocked::Blocklist;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;

use crate::{ContentBlocked, ContentService, Descriptor, ResolveError};

impl ContentService {
    /// Whether the rules block this content, wherever it comes from.
    pub fn is_blocked(&self, digest: &Digest) -> bool {
        self.0.blocked.digest(digest)
    }

    pub fn is_repository_blocked(&self, repository: &Repository) -> bool {
        self.0.blocked.repository(repository)
    }

    /// See [`Blocklist::in_all`](darner_mirror_name_lookup::blocked::Blocklist::in_all).
    pub(crate) fn is_blocked_in_all<'a>(
        &self,
        digest: &Digest,
        repositories: impl ExactSizeIterator<Item = &'a Repository>,
    ) -> bool {
        self.0.blocked.in_all(digest, repositories)
    }

    /// A descriptor may be older than a block, so each use of one is checked.
    pub fn check(&self, content: &Descriptor) -> Result<(), ContentBlocked> {
        let repository = content.repository();
        if repository.is_some_and(|repository| self.is_repository_blocked(repository)) {
            return Err(ContentBlocked);
        }
        self.0.blocked.check_digest(&content.digest)
    }
}

/// Refuses what is blocked, now that `target` is known to mean `digest`.
pub(crate) fn refuse_resolved(
    blocked: &Blocklist,
    repository: &Repository,
    target: &ResolveTarget,
    digest: &Digest,
) -> Result<(), ResolveError> {
    let is_blocked = match target {
        ResolveTarget::Manifest(reference) => blocked.manifest(repository, reference, digest),
        ResolveTarget::Blob(_) => blocked.digest(digest),
    };
    if is_blocked {
        Err(ResolveError::Blocked)
    } else {
        Ok(())
    }
}
