//! When renewals have last confirmed tags, and the names that may need one.
//!
//! A renewal finds that a tag and its digest still exist. It does not say what the tag resolves to
//! now, so its time is kept apart from the [`TagRecord`](crate::TagRecord), and is dropped when the
//! digest changes.
//!
//! Private tags have no renewals. Their field is set if a client with credentials got the digest
//! while anonymous clients got another.
//!
//! A record that a node has taken on one other node's word, or from containerd's names, vouches for
//! nothing in an outage.
//!
//! In a stored tag, the time may follow the byte for protection. One further byte marks a record
//! that does not vouch. A longer rest is ignored: stores of 0.6.0 have the tag's previous record
//! there.

use std::cmp::Reverse;

use darner_proto::digest::Digest;
use darner_proto::id::tag_key;
use darner_proto::name::{Repository, Tag};
use darner_service::clock::now_ms;

use super::index::IndexChange;
use super::records::StoreRecords;
use super::{ContentStore, StoreError};

pub(super) const UNVOUCHED: u8 = 1;
/// Nodes find the holders of further tags by their repository.
const MAX_ANNOUNCED_TAGS: usize = 2000;

/// The names in a repository that a client other than a pod has used.
#[derive(Debug)]
pub struct ProtectedNames {
    pub repository: Repository,
    pub tags: Vec<ProtectedTag>,
    /// The most recent first.
    pub manifests: Vec<Digest>,
}

#[derive(Debug)]
pub struct ProtectedTag {
    pub tag: Tag,
    pub digest: Digest,
    /// When upstream named the digest for a pull, in Unix milliseconds.
    pub checked_ms: u64,
    pub renewed_ms: Option<u64>,
}

impl ContentStore {
    /// Unix milliseconds of the tag's last renewal.
    pub fn tag_renewed_at(&self, repository: &Repository, tag: &Tag) -> Option<u64> {
        let records = self.inner.records.lock();
        let renewed_ms = records
            .repositories
            .get(repository)?
            .tags
            .get(tag)?
            .renewed_ms;
        (renewed_ms > 0).then_some(renewed_ms)
    }

    /// Whether the tag has a record that vouches for its digest. One without a time is a name from
    /// containerd.
    pub fn tag_vouches(&self, repository: &Repository, tag: &Tag) -> bool {
        self.inner.records.lock().tag_vouches(repository, tag)
    }

    /// Records a renewal, if the tag's record has `digest`. Fails like [`ContentStore::set_tag`].
    pub fn renew_tag(
        &self,
        (repository, tag): (&Repository, &Tag),
        digest: &Digest,
        at_ms: u64,
    ) -> Result<(), StoreError> {
        self.inner.record(|records| {
            let entry = records.repositories.get_mut(repository);
            let aged = entry.and_then(|entry| entry.tags.get_mut(tag));
            let renewed = aged.filter(|it| it.record.digest == *digest).map(|aged| {
                aged.renewed_ms = at_ms;
                aged.change(repository, tag)
            });
            Vec::from_iter(renewed)
        })
    }

    /// Marks a private tag for which anonymous clients get another image. Fails like
    /// [`ContentStore::set_tag`].
    pub fn set_tag_hides_public(
        &self,
        name: (&Repository, &Tag),
        digest: &Digest,
    ) -> Result<(), StoreError> {
        self.renew_tag(name, digest, now_ms())
    }

    pub fn tag_hides_public(&self, repository: &Repository, tag: &Tag) -> bool {
        self.tag_renewed_at(repository, tag).is_some()
    }

    /// The repositories, the most recently used first. Does not count as a use.
    pub fn protected_names(&self) -> Vec<ProtectedNames> {
        let mut all = Vec::new();
        for repository in self.repository_names() {
            // Locked for one repository at a time, since look-ups wait meanwhile.
            let records = self.inner.records.lock();
            let Some(entry) = records.repositories.get(&repository) else {
                continue;
            };
            let tags = entry.tags.iter().filter(|(_, aged)| aged.is_protected);
            let tags = tags.map(|(tag, aged)| ProtectedTag {
                tag: tag.clone(),
                digest: aged.record.digest,
                checked_ms: aged.record.checked_ms,
                renewed_ms: (aged.renewed_ms > 0).then_some(aged.renewed_ms),
            });
            let links = entry.links.iter();
            let links = links.filter(|(_, link)| link.is_protected && link.record.manifest);
            let mut manifests = Vec::from_iter(links.map(|(digest, link)| (link.set_at, *digest)));
            manifests.sort_unstable();
            let names = ProtectedNames {
                repository,
                tags: tags.collect(),
                manifests: manifests.into_iter().rev().map(|(_, it)| it).collect(),
            };
            all.push((entry.used_ms, names));
        }
        all.sort_by_key(|(used_ms, _)| Reverse(*used_ms));
        all.into_iter().map(|(_, names)| names).collect()
    }

    /// The [keys](tag_key) of the most recent tags, of which a node announces a bounded number.
    pub fn tag_keys(&self) -> Vec<Digest> {
        let names = self.protected_names();
        let tags = names.iter().flat_map(|names| {
            let seen = |it: &ProtectedTag| it.checked_ms.max(it.renewed_ms.unwrap_or(0));
            names
                .tags
                .iter()
                .map(move |it| (Reverse(seen(it)), &names.repository, &it.tag))
        });
        let mut tags = Vec::from_iter(tags);
        tags.sort_unstable_by_key(|(seen, ..)| *seen);
        tags.truncate(MAX_ANNOUNCED_TAGS);
        tags.into_iter()
            .map(|(_, repository, tag)| tag_key(repository, tag))
            .collect()
    }

    /// Whether there may be a record of the tag that has this key.
    pub fn has_tag_key(&self, key: &Digest) -> bool {
        self.inner.records.lock().tag_keys.contains(key)
    }
}

impl StoreRecords {
    pub(super) fn tag_vouches(&self, repository: &Repository, tag: &Tag) -> bool {
        let entry = self.repositories.get(repository);
        let aged = entry.and_then(|entry| entry.tags.get(tag));
        aged.is_some_and(|it| !it.is_unvouched && it.record.checked_ms > 0)
    }

    pub(super) fn mark_unvouched(
        &mut self,
        repository: &Repository,
        tag: &Tag,
    ) -> Option<IndexChange> {
        let aged = self.repositories.get_mut(repository)?.tags.get_mut(tag)?;
        aged.is_unvouched = true;
        Some(aged.change(repository, tag))
    }
}

/// `fields` are those of the tag's record.
pub(super) fn stored_as_unvouched(value: &[u8], fields: &[u8]) -> bool {
    value.get(fields.len() + 1 + size_of::<u64>()..) == Some(&[UNVOUCHED])
}

/// The time of the renewal in a stored tag; 0 without one. `fields` are those of its record.
pub(super) fn stored_renewal(value: &[u8], fields: &[u8]) -> u64 {
    let rest = value.get(fields.len() + 1..).unwrap_or_default();
    rest.first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
