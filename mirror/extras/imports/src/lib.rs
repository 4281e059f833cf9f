//! Imported images: this node's copy of their list, and the copies of their content in the cluster.
//!
//! The content is in the public store. It belongs to no repository there, so an import makes
//! nothing else public. The [content service](darner_mirror_content) serves it.
//!
//! | module | does |
//! |---|---|
//! | [`spreading`] | brings the list to all nodes |
//! | [`holder`] | takes copies, and reports which ones this node keeps |
//! | [`discovery`], [`survey`] | find the other nodes, and ask for their reports |
//! | [`placement`] | decides which nodes keep a blob |
//! | [`replicator`], [`transfers`] | carry that out, also while the node stops |
//! | [`risks`] | names the images that have too few copies |
//! | [`uploads`] | finds room for the content of `darner import` |
//!
//! `e2e/python/import_histories.py` checks with real processes and random histories that these keep
//! the cluster's guarantees.

mod discovery;
mod file;
mod holder;
pub mod peer_routes;
mod placement;
mod replicator;
mod risks;
pub mod routes;
mod service;
mod spreading;
mod survey;
#[cfg(test)]
mod tests;
mod transfers;
mod uploads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use darner_mirror_store::{ContentStore, ListedBlob, ListedBlobs, RepositoryRecords, TagRecord};
use darner_proto::invalid::Invalid;
use darner_proto_reports::imports::{ImportList, ImportLists, ImportedImage};
use tokio::sync::{Mutex, watch};

pub use discovery::{NodeGroup, announced_keys};
pub use file::{IMPORTS_FILE, ImportsFile, ImportsFileError};
pub use replicator::ImportReplicator;
pub use service::ImportService;
pub use spreading::ImportSpreader;
pub use uploads::{ImportUploads, UploadError};

/// Clones share the lists.
#[derive(Debug, Clone)]
pub struct KnownImports {
    lists: watch::Sender<Arc<ImportLists>>,
    /// Locked for a whole change, so that the file and the store see changes in their order.
    file: Arc<Mutex<ImportsFile>>,
    is_stored: Arc<AtomicBool>,
    store: ContentStore,
}

impl KnownImports {
    /// `lists` are from `file`, and `store` was opened with their [`listed_blobs`].
    pub fn new(file: ImportsFile, lists: ImportLists, store: &ContentStore) -> Self {
        Self {
            lists: watch::Sender::new(Arc::new(lists)),
            file: Arc::new(Mutex::new(file)),
            is_stored: Arc::new(AtomicBool::new(true)),
            store: store.clone(),
        }
    }

    pub fn lists(&self) -> Arc<ImportLists> {
        self.lists.borrow().clone()
    }

    pub fn watch(&self) -> watch::Receiver<Arc<ImportLists>> {
        self.lists.subscribe()
    }

    /// Returns once the changed lists are in use, and stored unless the disk fails.
    pub(crate) async fn change<T>(&self, change: impl FnOnce(&mut ImportLists) -> T) -> T {
        let file = self.file.clone().lock_owned().await;
        let summaries =
            |lists: &ImportLists| (lists.confirmed().summary(), lists.unconfirmed().summary());
        let mut lists = (*self.lists()).clone();
        let changed = change(&mut lists);
        if summaries(&lists) != summaries(&self.lists()) {
            let known = self.clone();
            let applied = tokio::task::spawn_blocking(move || {
                known.is_stored.store(file.write(&lists), Ordering::Relaxed);
                known.store.set_imported(listed_blobs(&lists));
                known.lists.send_replace(Arc::new(lists));
            });
            // Fails only while the process ends.
            let _ = applied.await;
        }
        changed
    }

    /// Retries a write that has failed. Returns whether the lists would survive a restart.
    pub(crate) async fn ensure_stored(&self) -> bool {
        if !self.is_stored.load(Ordering::Relaxed) {
            let file = self.file.clone().lock_owned().await;
            let known = self.clone();
            let write = move || {
                known
                    .is_stored
                    .store(file.write(&known.lists()), Ordering::Relaxed)
            };
            // Fails only while the process ends.
            let _ = tokio::task::spawn_blocking(write).await;
        }
        self.is_stored.load(Ordering::Relaxed)
    }

    /// Takes the entries of another process with `take`.
    async fn merge(
        &self,
        images: Vec<ImportedImage>,
        take: fn(&mut ImportLists, Vec<ImportedImage>) -> Result<(), Invalid>,
    ) {
        if !images.is_empty()
            && let Err(error) = self.change(|lists| take(lists, images)).await
        {
            tracing::warn!(%error, "an imported image is left out of this node's list");
        }
    }
}

pub fn listed_blobs(lists: &ImportLists) -> ListedBlobs {
    let mut blobs = ListedBlobs::new();
    for (list, is_confirmed) in [(lists.confirmed(), true), (lists.unconfirmed(), false)] {
        for content in list.images().flat_map(|image| &image.contents) {
            blobs.entry(content.digest).or_insert(ListedBlob {
                size: content.size,
                is_confirmed,
            });
        }
    }
    blobs
}

/// Imported images in the form of the store's records, for reports of what this node holds.
pub fn as_records(list: &ImportList) -> impl Iterator<Item = RepositoryRecords> {
    list.images().map(|image| {
        let manifests = image.contents.iter().filter(|it| it.is_manifest());
        let meaning = TagRecord {
            digest: image.digest,
            checked_ms: image.changed_ms,
        };
        RepositoryRecords {
            repository: image.repository.clone(),
            public: true,
            manifests: manifests.map(|it| it.digest).collect(),
            tags: Vec::from_iter(image.tag.clone().map(|tag| (tag, meaning))),
        }
    })
}
