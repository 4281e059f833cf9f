//! Read access to all records, for reports about what this node holds. It does not count as a use.

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind::{NotFound, UnexpectedEof};
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::repository_key;
use darner_proto::name::{RegistryName, Repository, Tag};

use super::records::StoreRecords;
use super::{ContentStore, StoreError, TagRecord, disk};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryRecords {
    pub repository: Repository,
    /// Whether upstream allows anonymous access.
    pub public: bool,
    /// The most recent first.
    pub manifests: Vec<Digest>,
    pub tags: Vec<(Tag, TagRecord)>,
}

#[derive(Debug)]
pub struct BlobOnDisk {
    pub size: u64,
    pub last_used_ms: u64,
    /// To the first of its repositories by name; `None` for a file.
    pub link: Option<BlobOnDiskLink>,
}

#[derive(Debug)]
pub struct BlobOnDiskLink {
    pub repository: Arc<Repository>,
    pub is_public: bool,
    pub is_manifest: bool,
}

impl ContentStore {
    /// The complete blobs that take room in this store.
    pub fn blobs_on_disk(&self) -> HashMap<Digest, BlobOnDisk> {
        let own = self.inner.ledger.lock().own_blobs();
        let blob = |(digest, size, last_used_ms)| {
            (
                digest,
                BlobOnDisk {
                    size,
                    last_used_ms,
                    link: None,
                },
            )
        };
        let mut blobs: HashMap<_, _> = own.into_iter().map(blob).collect();
        let mut names = self.repository_names();
        names.sort_unstable();
        for repository in names.into_iter().map(Arc::new) {
            // Locked for one repository at a time, since look-ups wait meanwhile.
            let records = self.inner.records.lock();
            let Some(entry) = records.repositories.get(&*repository) else {
                continue;
            };
            for (digest, link) in &entry.links {
                if let Some(blob) = blobs.get_mut(digest) {
                    blob.link.get_or_insert_with(|| BlobOnDiskLink {
                        repository: repository.clone(),
                        is_public: entry.public_ms.is_some(),
                        is_manifest: link.record.manifest,
                    });
                }
            }
        }
        blobs
    }

    /// The blobs of a repository, held or not, the most recently linked first. Those that only the
    /// runtime has pulled come last.
    pub fn blobs_of(&self, repository: &Repository) -> Vec<Digest> {
        let records = self.inner.records.lock();
        let of_repository = records.repositories.get(repository);
        let links = of_repository.into_iter().flat_map(|records| &records.links);
        let blobs = links.filter(|(_, link)| !link.record.manifest);
        let mut blobs: Vec<_> = blobs.map(|(digest, link)| (link.set_at, *digest)).collect();
        drop(records);
        blobs.sort_unstable();
        let linked = blobs.into_iter().rev().map(|(_, digest)| digest);
        let pulled = self
            .runtime_evidence()
            .labels()
            .iter()
            .filter(|it| it.1 == *repository);
        linked.chain(pulled.map(|it| it.0)).collect()
    }

    /// The manifests of the repository that has this key, and all that the runtime has pulled from
    /// it, held or not.
    pub fn possible_manifests(&self, key: &Digest) -> HashSet<Digest> {
        let pulled = self
            .runtime_evidence()
            .labels()
            .iter()
            .filter(|it| repository_key(&it.1) == *key);
        let mut found: HashSet<_> = pulled.map(|it| it.0).collect();
        let name = self
            .repository_names()
            .into_iter()
            .find(|it| repository_key(it) == *key);
        let records = self.inner.records.lock();
        if let Some(entry) = name.and_then(|name| records.repositories.get(&name)) {
            found.extend(
                entry
                    .links
                    .iter()
                    .filter(|it| it.1.record.manifest)
                    .map(|it| *it.0),
            );
        }
        found
    }

    /// Each linked content of the repositories that are `wanted`, with those of them that link it.
    pub fn links_in(
        &self,
        wanted: impl Fn(&Repository) -> bool,
    ) -> HashMap<Digest, Vec<Arc<Repository>>> {
        let mut found: HashMap<_, Vec<_>> = HashMap::new();
        for repository in self
            .repository_names()
            .into_iter()
            .filter(wanted)
            .map(Arc::new)
        {
            let records = self.inner.records.lock();
            let entry = records.repositories.get(&*repository);
            for digest in entry.into_iter().flat_map(|entry| entry.links.keys()) {
                found.entry(*digest).or_default().push(repository.clone());
            }
        }
        found
    }

    /// The public repositories of a registry, and when upstream last allowed anonymous access.
    pub fn public_repositories(&self, registry: &RegistryName) -> Vec<(Repository, u64)> {
        let records = self.inner.records.lock();
        let repositories = records.repositories.iter();
        let of_registry = repositories.filter(|(repository, _)| repository.registry == *registry);
        let public = of_registry
            .filter_map(|(repository, records)| Some((repository.clone(), records.public_ms?)));
        public.collect()
    }

    /// The manifests that the repository is known to have, the most recently linked first.
    pub fn manifests_of(&self, repository: &Repository) -> Vec<Digest> {
        let records = self.inner.records.lock();
        let links = records
            .repositories
            .get(repository)
            .into_iter()
            .flat_map(|it| &it.links);
        let manifests = links.filter(|(_, link)| link.record.manifest);
        let mut manifests = Vec::from_iter(manifests.map(|(digest, link)| (link.set_at, *digest)));
        drop(records);
        manifests.sort_unstable();
        manifests
            .into_iter()
            .rev()
            .map(|(_, digest)| digest)
            .collect()
    }

    /// The registries of which the store has a record or a withdrawal.
    pub fn registries(&self) -> HashSet<RegistryName> {
        let withdrawn = self.withdrawals().into_iter().map(|it| it.0);
        let repositories = self.repository_names().into_iter().chain(withdrawn);
        repositories.map(|it| it.registry).collect()
    }

    /// The tags of a repository that upstream has resolved after `unix_ms`, and their digests.
    pub fn tags_checked_after(&self, repository: &Repository, unix_ms: u64) -> Vec<(Tag, Digest)> {
        let records = self.inner.records.lock();
        let of_repository = records.repositories.get(repository);
        let tags = of_repository.into_iter().flat_map(|records| &records.tags);
        tags.filter(|(_, aged)| aged.record.checked_ms > unix_ms)
            .map(|(tag, aged)| (tag.clone(), aged.record.digest))
            .collect()
    }

    /// All repositories, the most recently used first.
    pub fn repositories(&self) -> Vec<RepositoryRecords> {
        let mut found = self.inner.records.lock().catalog();
        found.sort_by_key(|(used_ms, _)| std::cmp::Reverse(*used_ms));
        found.into_iter().map(|(_, records)| records).collect()
    }

    /// Reads content of at most `max_bytes` bytes if its digest is right. Blocks.
    pub fn peek(&self, digest: &Digest, max_bytes: u64) -> Option<Bytes> {
        self.size_of(digest)?;
        self.try_peek(digest, max_bytes).ok()?
    }

    /// Like `peek`, but fails for a file that may be intact and cannot be read. That one is
    /// withdrawn, so that it is repaired.
    pub fn try_peek(&self, digest: &Digest, max_bytes: u64) -> Result<Option<Bytes>, StoreError> {
        let size = self.inner.ledger.lock().size_on_disk(digest);
        let Some(size) = size.filter(|size| *size <= max_bytes) else {
            return Ok(None);
        };
        let file = self.inner.blob_file(digest);
        match file.and_then(|file| disk::read(&file, 0..size)) {
            Ok(bytes) => Ok(digest.matches(&bytes).then(|| bytes.into())),
            Err(error) if matches!(error.kind(), NotFound | UnexpectedEof) => Ok(None),
            Err(error) => {
                let path = self.inner.blob_path(digest);
                self.inner.read_failed(digest, &error);
                Err(StoreError::io("read", &path, error))
            }
        }
    }
}

impl StoreRecords {
    fn catalog(&self) -> Vec<(u64, RepositoryRecords)> {
        let repositories = self.repositories.iter().map(|(repository, records)| {
            let manifests = records.links.iter();
            let manifests = manifests.filter(|(_, link)| link.record.manifest);
            let mut manifests: Vec<_> = manifests
                .map(|(digest, link)| (link.set_at, *digest))
                .collect();
            manifests.sort_unstable_by_key(|(set_at, _)| std::cmp::Reverse(*set_at));
            let tags = records.tags.iter();
            let listed = RepositoryRecords {
                repository: repository.clone(),
                public: records.public_ms.is_some(),
                manifests: manifests.into_iter().map(|(_, digest)| digest).collect(),
                tags: tags
                    .map(|(tag, aged)| (tag.clone(), aged.record.clone()))
                    .collect(),
            };
            (records.used_ms, listed)
        });
        repositories.collect()
    }
}
