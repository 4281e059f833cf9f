//! Records about repositories: kept in memory, and written to the index when they change.
//!
//! Their number is limited. The least recently used repositories are dropped, and within a
//! repository the oldest records.

use std::collections::HashMap;

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};

use super::encoding::RepositoryRecord;
use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::withdrawals::Withdrawals;
use super::{LinkRecord, TagRecord};

/// More repositories than a node usually pulls from.
const MAX_REPOSITORIES: usize = 4096;
/// Tags and links of one repository: a thousand images with fifty contents each.
const MAX_PER_REPOSITORY: usize = 50_000;
/// Tags and links of all repositories: some tens of megabytes.
const MAX_RECORDS: usize = 200_000;
/// The accuracy of stored times of use.
const USE_GRAIN_MS: u64 = 60 * 60 * 1000;

/// The limits, which tests can lower.
#[derive(Debug, Clone, Copy)]
struct RecordLimits {
    repositories: usize,
    per_repository: usize,
    records: usize,
}

const BOUNDS: RecordLimits = RecordLimits {
    repositories: MAX_REPOSITORIES,
    per_repository: MAX_PER_REPOSITORY,
    records: MAX_RECORDS,
};

#[derive(Debug)]
pub(super) struct StoreRecords {
    pub(super) repositories: HashMap<Repository, RepositoryEntry>,
    pub(super) count: usize,
    pub(super) withdrawals: Withdrawals,
    /// Increases with every record.
    age: u64,
    bounds: RecordLimits,
}

#[derive(Debug, Default)]
pub(super) struct RepositoryEntry {
    pub(super) public_ms: Option<u64>,
    pub(super) used_ms: u64,
    /// The stored time of use; `None` if the stored record is outdated.
    saved_ms: Option<u64>,
    pub(super) tags: HashMap<Tag, AgedRecord<TagRecord>>,
    pub(super) links: HashMap<Digest, AgedRecord<LinkRecord>>,
}

#[derive(Debug)]
pub(super) struct AgedRecord<T> {
    pub(super) record: T,
    pub(super) set_at: u64,
}

impl StoreRecords {
    /// Reads the records from the index.
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let mut records = Self {
            repositories: HashMap::new(),
            count: 0,
            withdrawals: Withdrawals::load(loaded),
            age: 0,
            bounds: BOUNDS,
        };
        for (key, value) in &loaded.repositories {
            if let (Some(repository), Some(record)) =
                (parse_repository(key), RepositoryRecord::decode(value))
            {
                let entry = records.repositories.entry(repository).or_default();
                entry.public_ms = record.public_ms;
                entry.used_ms = record.used_ms;
                entry.saved_ms = Some(record.used_ms);
            }
        }
        for (key, value) in &loaded.tags {
            let tag = split(key).and_then(|(repository, tag)| {
                let tag = std::str::from_utf8(tag).ok()?.parse().ok()?;
                Some((repository, tag, TagRecord::decode(value)?))
            });
            if let Some((repository, tag, record)) = tag {
                records.put_tag(&repository, tag, record);
            }
        }
        for (key, value) in &loaded.links {
            let link = split(key).and_then(|(repository, digest)| {
                Some((
                    repository,
                    Digest::from_wire(digest).ok()?,
                    LinkRecord::decode(value)?,
                ))
            });
            if let Some((repository, digest, record)) = link {
                records.put_link(&repository, digest, record);
            }
        }
        records
    }

    pub(super) fn names(&self) -> Vec<Repository> {
        self.repositories.keys().cloned().collect()
    }

    pub(super) fn tag(
        &mut self,
        repository: &Repository,
        tag: &Tag,
        now_ms: u64,
    ) -> Option<TagRecord> {
        let records = self.repositories.get_mut(repository)?;
        records.used_ms = now_ms;
        Some(records.tags.get(tag)?.record.clone())
    }

    pub(super) fn link(
        &mut self,
        repository: &Repository,
        digest: &Digest,
        now_ms: u64,
    ) -> Option<LinkRecord> {
        let records = self.repositories.get_mut(repository)?;
        records.used_ms = now_ms;
        Some(records.links.get(digest)?.record.clone())
    }

    /// All repositories that contain the content. Does not count as a use.
    pub(super) fn links_to(&self, digest: &Digest) -> Vec<(Repository, LinkRecord)> {
        let links = self
            .repositories
            .iter()
            .filter_map(|(repository, records)| {
                let link = records.links.get(digest)?;
                Some((repository.clone(), link.record.clone()))
            });
        links.collect()
    }

    pub(super) fn public_since(&self, repository: &Repository) -> Option<u64> {
        self.repositories.get(repository)?.public_ms
    }

    pub(super) fn set_tag(
        &mut self,
        repository: &Repository,
        tag: &Tag,
        record: &TagRecord,
        now_ms: u64,
    ) -> Vec<IndexChange> {
        self.put_tag(repository, tag.clone(), record.clone());
        let mut changes = vec![IndexChange::set(
            IndexTable::Tags,
            tag_key(repository, tag),
            record.encode(),
        )];
        self.used(repository, now_ms, &mut changes);
        changes
    }

    pub(super) fn add_links(
        &mut self,
        repository: &Repository,
        links: &[(Digest, LinkRecord)],
        now_ms: u64,
    ) -> Vec<IndexChange> {
        let mut changes = Vec::new();
        for (digest, record) in links {
            if self.put_link(repository, *digest, record.clone()) {
                let key = link_key(repository, digest);
                changes.push(IndexChange::set(IndexTable::Links, key, record.encode()));
            }
        }
        self.used(repository, now_ms, &mut changes);
        changes
    }

    pub(super) fn set_public(
        &mut self,
        repository: &Repository,
        public_ms: Option<u64>,
        now_ms: u64,
    ) -> Vec<IndexChange> {
        let records = self.repositories.entry(repository.clone()).or_default();
        records.public_ms = public_ms;
        records.saved_ms = None;
        let mut changes = Vec::new();
        self.used(repository, now_ms, &mut changes);
        changes
    }

    fn put_tag(&mut self, repository: &Repository, tag: Tag, record: TagRecord) {
        self.age += 1;
        let set_at = self.age;
        let records = self.repositories.entry(repository.clone()).or_default();
        let old = records.tags.insert(tag, AgedRecord { record, set_at });
        self.count += usize::from(old.is_none());
    }

    /// Returns whether the record has changed.
    fn put_link(&mut self, repository: &Repository, digest: Digest, record: LinkRecord) -> bool {
        self.age += 1;
        let set_at = self.age;
        let records = self.repositories.entry(repository.clone()).or_default();
        match records.links.get_mut(&digest) {
            Some(known) => {
                let changes = known.record != record;
                *known = AgedRecord { record, set_at };
                changes
            }
            None => {
                records.links.insert(digest, AgedRecord { record, set_at });
                self.count += 1;
                true
            }
        }
    }

    /// Records a use of the repository, and enforces the limits.
    fn used(&mut self, repository: &Repository, now_ms: u64, changes: &mut Vec<IndexChange>) {
        if let Some(records) = self.repositories.get_mut(repository) {
            records.used_ms = now_ms;
            let age = |saved_ms| now_ms.saturating_sub(saved_ms);
            if records
                .saved_ms
                .is_none_or(|saved_ms| age(saved_ms) >= USE_GRAIN_MS)
            {
                records.saved_ms = Some(now_ms);
                changes.push(records.change(repository));
            }
        }
        self.trim(repository, changes);
        while self.repositories.len() > self.bounds.repositories
            || (self.count > self.bounds.records && self.repositories.len() > 1)
        {
            let oldest = self
                .repositories
                .iter()
                .filter(|(other, _)| *other != repository)
                .min_by_key(|(_, records)| records.used_ms)
                .map(|(repository, _)| repository.clone());
            match oldest {
                Some(oldest) => self.forget(&oldest, changes),
                None => break,
            }
        }
    }

    /// Drops the oldest half of the records if a repository has too many.
    fn trim(&mut self, repository: &Repository, changes: &mut Vec<IndexChange>) {
        let max_records = self.bounds.per_repository;
        let Some(records) = self.repositories.get_mut(repository) else {
            return;
        };
        let before = records.tags.len() + records.links.len();
        if before <= max_records {
            return;
        }
        let tags = records.tags.values().map(|tag| tag.set_at);
        let links = records.links.values().map(|link| link.set_at);
        let mut ages: Vec<u64> = tags.chain(links).collect();
        ages.sort_unstable();
        let oldest = ages
            .get(before - max_records / 2)
            .copied()
            .unwrap_or(u64::MAX);
        records.tags.retain(|tag, aged| {
            let stays = aged.set_at >= oldest;
            if !stays {
                changes.push(IndexChange::remove(
                    IndexTable::Tags,
                    tag_key(repository, tag),
                ));
            }
            stays
        });
        records.links.retain(|digest, aged| {
            let stays = aged.set_at >= oldest;
            if !stays {
                changes.push(IndexChange::remove(
                    IndexTable::Links,
                    link_key(repository, digest),
                ));
            }
            stays
        });
        self.count -= before - (records.tags.len() + records.links.len());
    }

    fn forget(&mut self, repository: &Repository, changes: &mut Vec<IndexChange>) {
        let Some(records) = self.repositories.remove(repository) else {
            return;
        };
        self.count -= records.tags.len() + records.links.len();
        changes.push(IndexChange::remove(
            IndexTable::Repositories,
            repository_key(repository),
        ));
        let tags = records.tags.keys();
        changes.extend(
            tags.map(|tag| IndexChange::remove(IndexTable::Tags, tag_key(repository, tag))),
        );
        let links = records.links.keys();
        changes
            .extend(links.map(|digest| {
                IndexChange::remove(IndexTable::Links, link_key(repository, digest))
            }));
    }

    /// The changes for times of use that are not stored yet.
    pub(super) fn unsaved_uses(&mut self) -> Vec<IndexChange> {
        let mut changes = Vec::new();
        for (repository, records) in &mut self.repositories {
            if records.saved_ms != Some(records.used_ms) {
                records.saved_ms = Some(records.used_ms);
                changes.push(records.change(repository));
            }
        }
        changes
    }
}

impl RepositoryEntry {
    fn change(&self, repository: &Repository) -> IndexChange {
        let record = RepositoryRecord {
            public_ms: self.public_ms,
            used_ms: self.used_ms,
        };
        IndexChange::set(
            IndexTable::Repositories,
            repository_key(repository),
            record.encode(),
        )
    }
}

fn repository_key(repository: &Repository) -> Vec<u8> {
    repository.to_string().into_bytes()
}

/// A source contains no zero byte, so the key can be split again.
pub(super) fn key(repository: &Repository, rest: &[u8]) -> Vec<u8> {
    let mut key = repository_key(repository);
    key.push(0);
    key.extend_from_slice(rest);
    key
}

pub(super) fn tag_key(repository: &Repository, tag: &Tag) -> Vec<u8> {
    key(repository, tag.as_str().as_bytes())
}

pub(super) fn link_key(repository: &Repository, digest: &Digest) -> Vec<u8> {
    key(repository, &digest.to_wire())
}

fn parse_repository(key: &[u8]) -> Option<Repository> {
    let (registry, repository) = std::str::from_utf8(key).ok()?.split_once('/')?;
    Some(Repository {
        registry: registry.parse().ok()?,
        name: repository.parse().ok()?,
    })
}

pub(super) fn split(key: &[u8]) -> Option<(Repository, &[u8])> {
    let end = key.iter().position(|byte| *byte == 0)?;
    Some((parse_repository(&key[..end])?, &key[end + 1..]))
}

#[cfg(test)]
mod tests;
