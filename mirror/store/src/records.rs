//! Records about repositories: kept in memory, and written to the index when they change.
//!
//! Their number is limited. The least recently used repositories are dropped, and within a
//! repository the oldest records. Records without [protection](super::protection) go first.

use std::collections::{HashMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto::id;
use darner_proto::name::{Repository, Tag};

use super::encoding::RepositoryRecord;
use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::protection::{UNPROTECTED_SHARE, stored_protection, with_protection};
use super::renewals::{UNVOUCHED, stored_as_unvouched, stored_renewal};
use super::withdrawals::Withdrawals;
use super::{LinkRecord, TagRecord};

/// More repositories than a node usually pulls from.
const MAX_REPOSITORIES: usize = 4096;
/// Tags and links of one repository: a thousand images with fifty contents each.
const MAX_PER_REPOSITORY: usize = 50_000;
/// Tags and links of all repositories: some tens of megabytes.
const MAX_RECORDS: usize = 200_000;
/// An eviction of unprotected records frees 1/N of a limit.
const EVICTED_AT_ONCE: usize = 16;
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
    /// What versions up to 0.3.0 have linked to public repositories. Emptied when the store opens.
    pub(super) linked_without_proof: Vec<Digest>,
    /// The keys under which tags are announced, including those of some dropped records.
    pub(super) tag_keys: HashSet<Digest>,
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
    pub(super) is_protected: bool,
    /// When a [renewal](super::renewals) has last confirmed a tag; 0 without one.
    pub(super) renewed_ms: u64,
    /// A tag's record that [vouches for nothing](super::renewals).
    pub(super) is_unvouched: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordClass {
    Protected,
    Unprotected,
}

impl StoreRecords {
    /// Reads the records from the index.
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let mut records = Self {
            repositories: HashMap::new(),
            count: 0,
            withdrawals: Withdrawals::load(loaded),
            linked_without_proof: Vec::new(),
            tag_keys: HashSet::new(),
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
                let fields = record.encode();
                let aged = records.put_tag(&repository, tag, record);
                aged.is_protected = stored_protection(value, &fields).unwrap_or(true);
                aged.renewed_ms = stored_renewal(value, &fields);
                aged.is_unvouched = stored_as_unvouched(value, &fields);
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
                let protection = stored_protection(value, &record.encode());
                if protection.is_none() && records.public_since(&repository).is_some() {
                    records.linked_without_proof.push(digest);
                }
                if let Some(link) = records.put_link(&repository, digest, record) {
                    link.is_protected = protection.unwrap_or(true);
                }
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
        let mut changes = vec![
            self.put_tag(repository, tag.clone(), record.clone())
                .change(repository, tag),
        ];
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
            let changed = self.put_link(repository, *digest, record.clone());
            changes.extend(changed.map(|link| link.change(repository, digest)));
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

    fn put_tag(
        &mut self,
        repository: &Repository,
        tag: Tag,
        record: TagRecord,
    ) -> &mut AgedRecord<TagRecord> {
        self.age += 1;
        if self.tag_keys.len() > 2 * self.count {
            let entries = self.repositories.iter();
            let keys = entries
                .flat_map(|(name, it)| it.tags.keys().map(move |tag| id::tag_key(name, tag)));
            self.tag_keys = keys.collect();
        }
        self.tag_keys.insert(id::tag_key(repository, &tag));
        let tags = &mut self
            .repositories
            .entry(repository.clone())
            .or_default()
            .tags;
        self.count += usize::from(!tags.contains_key(&tag));
        let known = tags.get(&tag);
        let same = known.filter(|known| known.record.digest == record.digest);
        let aged = AgedRecord {
            renewed_ms: same.map_or(0, |same| same.renewed_ms),

            ..AgedRecord::replacing(known, record, self.age)
        };
        tags.entry(tag).insert_entry(aged).into_mut()
    }

    /// Returns the record if it has changed.
    fn put_link(
        &mut self,
        repository: &Repository,
        digest: Digest,
        record: LinkRecord,
    ) -> Option<&mut AgedRecord<LinkRecord>> {
        self.age += 1;
        let links = &mut self
            .repositories
            .entry(repository.clone())
            .or_default()
            .links;
        let known = links.get(&digest);
        self.count += usize::from(known.is_none());
        let has_changed = known.is_none_or(|known| known.record != record);
        let aged = AgedRecord::replacing(known, record, self.age);
        has_changed.then_some(links.entry(digest).insert_entry(aged).into_mut())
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
        if self.repositories.len() > self.bounds.repositories || self.count > self.bounds.records {
            self.evict_unprotected(repository, changes);
        }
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

    /// Makes room at the cost of unprotected records that exceed their share. It visits all
    /// records, so it frees some more.
    fn evict_unprotected(&mut self, in_use: &Repository, changes: &mut Vec<IndexChange>) {
        let mut candidates = Vec::new();
        let (mut records, mut repositories) = (0, 0);
        for (repository, entry) in &self.repositories {
            let unprotected = entry.ages(RecordClass::Unprotected).count();
            let is_whole = unprotected == entry.len();
            records += unprotected;
            repositories += usize::from(is_whole);
            if repository != in_use && (is_whole || unprotected > 0) {
                candidates.push((entry.used_ms, repository.clone(), unprotected, is_whole));
            }
        }
        candidates.sort_unstable();
        let exceeds = |all, unprotected, limit: usize| {
            all > limit - limit / EVICTED_AT_ONCE && unprotected > limit / UNPROTECTED_SHARE
        };
        for (_, repository, unprotected, is_whole) in candidates {
            let needs_records = exceeds(self.count, records, self.bounds.records);
            if is_whole
                && (needs_records
                    || exceeds(
                        self.repositories.len(),
                        repositories,
                        self.bounds.repositories,
                    ))
            {
                self.forget(&repository, changes);
                repositories -= 1;
            } else if needs_records {
                self.keep_newest(&repository, RecordClass::Unprotected, 0, changes);
            } else {
                continue;
            }
            records -= unprotected;
        }
    }

    /// If a repository has too many records, drops the oldest down to half of the limit.
    fn trim(&mut self, repository: &Repository, changes: &mut Vec<IndexChange>) {
        let limit = self.bounds.per_repository;
        let Some(entry) = self
            .repositories
            .get(repository)
            .filter(|entry| entry.len() > limit)
        else {
            return;
        };
        let (unprotected, share) = (
            entry.ages(RecordClass::Unprotected).count(),
            limit / UNPROTECTED_SHARE,
        );
        let protected = entry.len() - unprotected;
        if protected + share <= limit {
            let kept = (limit / 2).saturating_sub(protected).max(share);
            self.keep_newest(repository, RecordClass::Unprotected, kept, changes);
        } else {
            self.keep_newest(repository, RecordClass::Unprotected, share, changes);
            self.keep_newest(repository, RecordClass::Protected, limit / 2, changes);
        }
    }

    fn keep_newest(
        &mut self,
        repository: &Repository,
        class: RecordClass,
        kept: usize,
        changes: &mut Vec<IndexChange>,
    ) {
        let Some(entry) = self.repositories.get_mut(repository) else {
            return;
        };
        let mut ages: Vec<u64> = entry.ages(class).collect();
        ages.sort_unstable();
        let dropped = ages.len().saturating_sub(kept);
        let oldest = ages.get(dropped).copied().unwrap_or(u64::MAX);
        let tags = entry
            .tags
            .extract_if(|_, tag| tag.age_in(class).is_some_and(|age| age < oldest));
        changes.extend(
            tags.map(|(tag, _)| IndexChange::remove(IndexTable::Tags, tag_key(repository, &tag))),
        );
        let links = entry
            .links
            .extract_if(|_, link| link.age_in(class).is_some_and(|age| age < oldest));
        changes.extend(links.map(|(digest, _)| {
            IndexChange::remove(IndexTable::Links, link_key(repository, &digest))
        }));
        self.count -= dropped;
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

impl<T> AgedRecord<T> {
    fn replacing(known: Option<&Self>, record: T, set_at: u64) -> Self {
        Self {
            record,
            set_at,
            is_protected: known.is_some_and(|known| known.is_protected),
            renewed_ms: 0,
            is_unvouched: false,
        }
    }

    fn age_in(&self, class: RecordClass) -> Option<u64> {
        (self.is_protected == (class == RecordClass::Protected)).then_some(self.set_at)
    }
}

impl AgedRecord<TagRecord> {
    pub(super) fn change(&self, repository: &Repository, tag: &Tag) -> IndexChange {
        let mut value = with_protection(self.record.encode(), self.is_protected);
        if self.renewed_ms > 0 || self.is_unvouched {
            value.extend(self.renewed_ms.to_be_bytes());
        }
        value.extend(self.is_unvouched.then_some(UNVOUCHED));
        IndexChange::set(IndexTable::Tags, tag_key(repository, tag), value)
    }
}

impl AgedRecord<LinkRecord> {
    pub(super) fn change(&self, repository: &Repository, digest: &Digest) -> IndexChange {
        IndexChange::set(
            IndexTable::Links,
            link_key(repository, digest),
            with_protection(self.record.encode(), self.is_protected),
        )
    }
}

impl RepositoryEntry {
    fn len(&self) -> usize {
        self.tags.len() + self.links.len()
    }

    fn ages(&self, class: RecordClass) -> impl Iterator<Item = u64> {
        let tags = self.tags.values().filter_map(move |tag| tag.age_in(class));
        tags.chain(
            self.links
                .values()
                .filter_map(move |link| link.age_in(class)),
        )
    }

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
