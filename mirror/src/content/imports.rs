//! This node's copy of the list of imported images.
//!
//! The content of these images is in the public store, as files that were put into the cluster are. It belongs to no
//! repository there, so an import makes nothing else public. The [content service](super::service) serves it and keeps its
//! copies; [`spreading`] brings the list to all nodes.

mod file;
mod spreading;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use darner_proto::imports::{ImportList, ImportedImage};
use darner_proto::invalid::Invalid;
use tokio::sync::{Mutex, watch};

use crate::content::store::{ContentStore, RepositoryRecords, TagRecord};
use file::ImportsFile;
pub use file::{IMPORTS_FILE, ImportsFileError};
pub(crate) use spreading::ImportSpreader;

/// Clones share the list.
#[derive(Debug, Clone)]
pub(crate) struct KnownImports {
    list: watch::Sender<Arc<ImportList>>,
    /// Locked for a whole change, so that the file and the store see changes in their order.
    file: Arc<Mutex<ImportsFile>>,
    store: ContentStore,
}

impl KnownImports {
    /// Blocks.
    pub(crate) fn open(data_dir: &Path, store: &ContentStore) -> Result<Self, ImportsFileError> {
        let file = ImportsFile::new(data_dir);
        let list = file.read()?;
        store.set_imported(list.digests());
        Ok(Self {
            list: watch::Sender::new(Arc::new(list)),
            file: Arc::new(Mutex::new(file)),
            store: store.clone(),
        })
    }

    pub(crate) fn list(&self) -> Arc<ImportList> {
        self.list.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ImportList>> {
        self.list.subscribe()
    }

    /// Returns once the changed list is stored and in use. A full disk costs only the list after a restart.
    pub(crate) async fn change<T>(
        &self,
        change: impl FnOnce(&mut ImportList) -> Result<T, Invalid>,
    ) -> Result<T, Invalid> {
        let file = self.file.clone().lock_owned().await;
        let mut list = (*self.list()).clone();
        let changed = change(&mut list)?;
        if list.summary() != self.list().summary() {
            let known = self.clone();
            let applied = tokio::task::spawn_blocking(move || {
                file.write(&list);
                known.store.set_imported(list.digests());
                known.list.send_replace(Arc::new(list));
            });
            // Fails only while the process ends.
            let _ = applied.await;
        }
        Ok(changed)
    }

    /// Takes the entries of another list.
    async fn merge(&self, images: Vec<ImportedImage>) {
        let merged = self.change(|list| {
            let refused = images.into_iter().filter_map(|it| list.merge(it).err());
            Ok(refused.last())
        });
        if let Ok(Some(error)) = merged.await {
            tracing::warn!(%error, "an imported image is left out of this node's list");
        }
    }
}

/// Imported images in the form of the store's records, for reports of what this node holds.
pub(super) fn as_records(list: &ImportList) -> impl Iterator<Item = RepositoryRecords> {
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
