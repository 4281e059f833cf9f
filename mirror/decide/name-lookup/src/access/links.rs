//! Which private content may be read through which repository.
//!
//! A *link* in the private store means that upstream has confirmed that a content belongs to a
//! repository. Being listed in a manifest is not enough, since manifests can list anything.
//!
//! A malicious registry may confirm anything, so its confirmation only gives access to content that
//! it has sent itself. Content is therefore linked to repositories of a single registry, from which
//! alone it is downloaded, or of several registries that have each sent all of it. All reads of the
//! private store need a [`PrivateReadPermit`].
//!
//! If a second registry shows a sample of a held blob, the store gives up its copy. The blob is
//! then downloaded from that registry like any other, once for the cluster. After that both
//! registries have sent it.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_store::{ContentStore, LinkRecord, RecordsToRemove, RuntimeFileOutcome, Senders};
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use parking_lot::{Mutex, MutexGuard};

use super::log_store_failure;

/// Clones share the links.
#[derive(Debug, Clone)]
pub struct PrivateLinks {
    store: ContentStore,
    /// Contents with a [`PrivateReadPermit`], and their number.
    opened: Arc<Mutex<HashMap<Digest, usize>>>,
    /// The registries from which the container runtime has pulled the blobs that the store has
    /// taken from it. They count as having sent these. Changed only while `opened` is locked.
    from_runtime: Arc<Mutex<HashMap<Digest, Vec<RegistryName>>>>,
    /// The links of blobs that the store has given up for a second registry, until it has them
    /// again.
    suspended: Arc<Mutex<HashMap<Digest, ContentLinks>>>,
}

type ContentLinks = Vec<(Repository, LinkRecord)>;

/// Beyond this number suspended links are lost, and their registry has to send the blob again.
const MAX_SUSPENDED: usize = 1000;

/// How a registry has shown that it has a content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEvidence {
    /// It confirmed that the content exists.
    Word,
    /// It sent a sample that equals the held content.
    Sample,
    /// Upstream sent the whole content.
    Bytes,
}

/// Permission to read a content from the store or its download, or to download it. While this
/// exists, no other registry becomes a source of the content.
#[derive(Debug)]
pub struct PrivateReadPermit {
    links: PrivateLinks,
    digest: Digest,
}

impl PrivateLinks {
    pub fn new(store: ContentStore) -> Self {
        Self {
            store,
            opened: Arc::default(),
            from_runtime: Arc::default(),
            suspended: Arc::default(),
        }
    }

    pub fn store(&self) -> &ContentStore {
        &self.store
    }

    /// What upstream said about a content of the repository.
    pub fn get(&self, repository: &Repository, digest: &Digest) -> Option<LinkRecord> {
        self.store.link(repository, digest)
    }

    /// The registries that have sent this stored blob; none for a manifest or a file.
    pub fn senders_of_blob(&self, digest: &Digest) -> Vec<RegistryName> {
        let mut senders = self.runtime_senders(digest);
        for (repository, link) in self.store.links_to(digest) {
            if !link.manifest && !senders.contains(&repository.registry) {
                senders.push(repository.registry);
            }
        }
        senders
    }

    fn runtime_senders(&self, digest: &Digest) -> Vec<RegistryName> {
        let from_runtime = self.from_runtime.lock();
        from_runtime.get(digest).cloned().unwrap_or_default()
    }

    /// Takes a blob that the store lacks from the container runtime, which has pulled it from
    /// `registries`. That links it to no repository. Blocks.
    pub fn take_from_runtime(
        &self,
        digest: &Digest,
        path: &Path,
        registries: Vec<RegistryName>,
    ) -> io::Result<RuntimeFileOutcome> {
        let opened = self.opened();
        if opened.contains_key(digest) || !self.store.clear(digest) {
            return Ok(RuntimeFileOutcome::Busy);
        }
        let linked = self.store.links_to(digest).into_iter();
        let others = linked.filter(|(other, _)| !registries.contains(&other.registry));
        self.forget_claims(others.map(|(other, _)| (other, *digest)).collect());
        self.from_runtime.lock().insert(*digest, registries);
        self.store.take_from_runtime(digest, path)
    }

    /// Drops the links of registries that may have only confirmed a content, and must not get
    /// access to what the store takes now.
    fn forget_claims(&self, links: Vec<(Repository, Digest)>) {
        log_store_failure(self.store.forget(&RecordsToRemove {
            links,
            ..RecordsToRemove::default()
        }));
    }

    /// Links a content to a repository whose registry has just shown that it has it. Returns false
    /// if the held content is from another registry, and this one has only confirmed it.
    pub(super) fn add(
        &self,
        repository: &Repository,
        digest: &Digest,
        link: &LinkRecord,
        evidence: LinkEvidence,
    ) -> bool {
        let opened = self.opened();
        let linked = self.store.links_to(digest).into_iter();
        let (own, others): (Vec<_>, Vec<_>) = linked
            .map(|(other, _)| (other, *digest))
            .partition(|(other, _)| other.registry == repository.registry);
        let has_sent = evidence == LinkEvidence::Bytes
            || self.runtime_senders(digest).contains(&repository.registry);
        let has_sent = has_sent && self.store.size_of(digest).is_some();
        if own.is_empty() && !has_sent {
            if evidence == LinkEvidence::Sample && !opened.contains_key(digest) {
                self.suspend(digest);
            }
            if opened.contains_key(digest) || !self.store.clear(digest) {
                return false;
            }
            self.from_runtime.lock().remove(digest);
            self.forget_claims(others);
        }
        log_store_failure(self.store.add_links(repository, &[(*digest, link.clone())]));
        true
    }

    fn suspend(&self, digest: &Digest) {
        let mut suspended = self.suspended.lock();
        if suspended.len() >= MAX_SUSPENDED {
            suspended.clear();
        }
        suspended.insert(*digest, self.store.links_to(digest));
        self.store.remove(&[*digest]);
    }

    /// Restores the suspended links of a blob that the store has again.
    pub fn resume(&self, digest: &Digest) {
        let _opened = self.opened();
        if self.store.size_of(digest).is_none() {
            return;
        }
        for (repository, link) in self.suspended.lock().remove(digest).unwrap_or_default() {
            log_store_failure(self.store.add_links(&repository, &[(*digest, link)]));
        }
    }

    /// Links a content whose bytes another node has given out for the repository in an outage, and
    /// stores `bytes` if given.
    pub async fn add_received(
        &self,
        repository: &Repository,
        digest: &Digest,
        link: &LinkRecord,
        bytes: Option<Bytes>,
    ) {
        // What the registry has said about the content stays.
        let is_linked = self.get(repository, digest).is_some()
            || self.add(repository, digest, link, LinkEvidence::Bytes);
        if let Some(bytes) = bytes.filter(|_| is_linked)
            && let Some(_permit) = self.open(repository, digest)
        {
            log_store_failure(self.store.put(digest, bytes).await);
        }
    }

    /// Starts to download a content from other nodes in an outage, before it is linked. `None` if
    /// it is being read for another registry.
    pub fn open_unlinked(
        &self,
        repository: &Repository,
        digest: &Digest,
    ) -> Option<PrivateReadPermit> {
        let mut opened = self.opened();
        let linked = self.store.links_to(digest).into_iter();
        let others = linked.filter(|(other, _)| other.registry != repository.registry);
        let others: Vec<_> = others.map(|(other, _)| (other, *digest)).collect();
        if !others.is_empty() && self.store.size_of(digest).is_none() {
            if opened.contains_key(digest) || !self.store.clear(digest) {
                return None;
            }
            self.forget_claims(others);
        }
        *opened.entry(*digest).or_default() += 1;
        Some(PrivateReadPermit {
            links: self.clone(),
            digest: *digest,
        })
    }

    /// Records which registries have sent a stored content. After a restart, only that ties the
    /// runtime's file to its links.
    pub fn keep_senders(&self, digest: &Digest) {
        let _opened = self.opened();
        if self.store.size_of(digest).is_some() {
            for (repository, _) in self.store.links_to(digest) {
                self.store
                    .add_senders(digest, &Senders::only(&repository.registry));
            }
        }
    }

    /// Starts to read a content through a repository; `None` if it is not linked to it.
    pub fn open(&self, repository: &Repository, digest: &Digest) -> Option<PrivateReadPermit> {
        let mut opened = self.opened();
        self.store.link(repository, digest)?;
        *opened.entry(*digest).or_default() += 1;
        drop(opened);
        Some(PrivateReadPermit {
            links: self.clone(),
            digest: *digest,
        })
    }

    fn opened(&self) -> MutexGuard<'_, HashMap<Digest, usize>> {
        self.opened.lock()
    }
}

impl Drop for PrivateReadPermit {
    fn drop(&mut self) {
        let mut opened = self.links.opened();
        if let Some(count) = opened.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                opened.remove(&self.digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use darner_mirror_store::StoreOptions;
    use darner_service::metrics::MetricsRegistry;

    use super::*;

    fn links() -> (PrivateLinks, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("private"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        (PrivateLinks::new(store), directory)
    }

    fn repository(registry: &str, repository: &str) -> Repository {
        Repository {
            registry: registry.parse().unwrap(),
            name: repository.parse().unwrap(),
        }
    }

    fn content() -> (Digest, LinkRecord, Bytes) {
        let bytes = Bytes::from_static(b"alice's");
        let link = LinkRecord {
            manifest: false,
            media_type: String::new(),
            size: bytes.len() as u64,
        };
        (Digest::sha256(&bytes), link, bytes)
    }

    #[tokio::test]
    async fn claim_of_a_registry_gives_no_access_to_content_from_another() {
        let (links, _directory) = links();
        let (digest, link, bytes) = content();
        let (alices, same, hostile) = (
            repository("b.test", "alice/app"),
            repository("b.test", "bob/app"),
            repository("evil.test", "x"),
        );
        assert!(links.open(&alices, &digest).is_none());
        // The claim comes first, and is dropped when the content arrives from another registry.
        assert!(links.add(&hostile, &digest, &link, LinkEvidence::Word));
        assert!(links.add(&alices, &digest, &link, LinkEvidence::Word));
        assert!(links.open(&hostile, &digest).is_none());
        // Not before the download, during it or afterwards.
        let permit = links.open(&alices, &digest).unwrap();
        assert!(!links.add(&hostile, &digest, &link, LinkEvidence::Word));
        let partial = links.store.begin(&digest, link.size).await.unwrap();
        drop(permit);
        assert!(!links.add(&hostile, &digest, &link, LinkEvidence::Word));
        drop(partial);
        links.store.put(&digest, bytes).await.unwrap();
        assert!(!links.add(&hostile, &digest, &link, LinkEvidence::Word));
        assert!(links.open(&hostile, &digest).is_none());
        // The claim is enough for other repositories of the same registry.
        assert!(links.add(&same, &digest, &link, LinkEvidence::Word));
        assert!(links.open(&same, &digest).is_some());
    }

    #[tokio::test]
    async fn registries_that_sent_the_content_share_it() {
        let (links, _directory) = links();
        let (digest, link, bytes) = content();
        let (old, new) = (repository("old.test", "app"), repository("new.test", "app"));
        assert!(links.add(&old, &digest, &link, LinkEvidence::Word));
        links.store.put(&digest, bytes).await.unwrap();
        assert!(links.add(&new, &digest, &link, LinkEvidence::Bytes));
        links.store.remove(&[digest]);
        assert!(links.open(&old, &digest).is_some() && links.open(&new, &digest).is_some());
    }

    #[tokio::test]
    async fn a_sample_gives_a_second_registry_no_held_bytes_and_costs_the_first_no_link() {
        let (links, _directory) = links();
        let (digest, link, bytes) = content();
        let (old, new) = (repository("old.test", "app"), repository("new.test", "app"));
        assert!(links.add(&old, &digest, &link, LinkEvidence::Word));
        links.store.put(&digest, bytes.clone()).await.unwrap();
        let permit = links.open(&old, &digest);
        assert!(!links.add(&new, &digest, &link, LinkEvidence::Sample));
        drop(permit);
        assert!(links.add(&new, &digest, &link, LinkEvidence::Sample));
        links.resume(&digest);
        assert!(links.store.size_of(&digest).is_none() && links.open(&old, &digest).is_none());
        links.store.put(&digest, bytes).await.unwrap();
        links.resume(&digest);
        assert!(links.open(&old, &digest).is_some() && links.open(&new, &digest).is_some());
    }

    #[tokio::test]
    async fn leftovers_of_a_download_are_not_shared_with_another_registry() {
        let (links, _directory) = links();
        let (digest, mut link, _) = content();
        link.size = 3 << 20;
        let (alices, other) = (repository("b.test", "alice/app"), repository("c.test", "x"));
        assert!(links.add(&alices, &digest, &link, LinkEvidence::Word));
        drop(links.store.begin(&digest, link.size).await.unwrap());
        assert!(links.add(&other, &digest, &link, LinkEvidence::Word));
        assert!(links.open(&alices, &digest).is_none());
        let restarted = links.store.begin(&digest, link.size).await.unwrap();
        assert!(restarted.unchecked().is_empty() && restarted.held().is_empty());
    }
}
