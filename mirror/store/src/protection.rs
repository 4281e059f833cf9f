//! Protects the records that container runtimes depend on from those that pods cause.
//!
//! A new tag, link or withdrawal is unprotected. At a limit, unprotected records are dropped first,
//! down to their share. So they displace no protected record unless those fill the rest.
//!
//! A stored tag or link ends with a byte for its protection. A record without that byte counts as
//! protected.

use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;

use super::ContentStore;
use super::index::IndexChange;
use super::records::StoreRecords;

/// Unprotected records can always use 1/N of each limit.
pub(super) const UNPROTECTED_SHARE: usize = 4;

impl ContentStore {
    /// Protects the records and withdrawals of `targets`, and a withdrawal of the repository.
    /// Returns whether any exists.
    pub fn protect(&self, repository: &Repository, targets: &[ResolveTarget]) -> bool {
        let (mut records, mut changes) = (self.inner.records.lock(), Vec::new());
        let mut exists = records.withdrawals.protect(repository, None, &mut changes);
        for target in targets {
            exists |= records.protect(repository, target, &mut changes).is_some();
            exists |= records
                .withdrawals
                .protect(repository, Some(target), &mut changes);
        }
        if !changes.is_empty() {
            self.inner.submit_best_effort(changes);
        }
        exists
    }

    /// Whether the record of `target` is protected, or with `None` any link of the repository.
    pub fn is_protected(&self, repository: &Repository, target: Option<&ResolveTarget>) -> bool {
        self.inner.records.lock().is_protected(repository, target)
    }
}

impl StoreRecords {
    /// `None` if there is no such record.
    pub(super) fn protect(
        &mut self,
        repository: &Repository,
        target: &ResolveTarget,
        changes: &mut Vec<IndexChange>,
    ) -> Option<()> {
        let entry = self.repositories.get_mut(repository)?;
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let record = entry.tags.get_mut(tag)?;
                if !std::mem::replace(&mut record.is_protected, true) {
                    changes.push(record.change(repository, tag));
                }
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                let record = entry.links.get_mut(digest)?;
                if !std::mem::replace(&mut record.is_protected, true) {
                    changes.push(record.change(repository, digest));
                }
            }
        }
        Some(())
    }

    /// Whether the record of `target` is protected, or with `None` any link of the repository.
    pub(super) fn is_protected(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> bool {
        self.repositories
            .get(repository)
            .is_some_and(|entry| match target {
                None => entry.links.values().any(|link| link.is_protected),
                Some(ResolveTarget::Manifest(Reference::Tag(tag))) => {
                    entry.tags.get(tag).is_some_and(|tag| tag.is_protected)
                }
                Some(
                    ResolveTarget::Manifest(Reference::Digest(digest))
                    | ResolveTarget::Blob(digest),
                ) => entry
                    .links
                    .get(digest)
                    .is_some_and(|link| link.is_protected),
            })
    }
}

pub(super) fn with_protection(mut fields: Vec<u8>, is_protected: bool) -> Vec<u8> {
    fields.push(u8::from(is_protected));
    fields
}

/// The protection that follows `fields` in a stored value; `None` if the value ends before it.
pub(super) fn stored_protection(value: &[u8], fields: &[u8]) -> Option<bool> {
    value.get(fields.len()).map(|byte| *byte == 1)
}
