//! Carries out the manager's removal orders: an image with the blobs that no other image here
//! needs, or a single content. Only content that was held at the time of the order is removed.
//!
//! Tags that point to it are forgotten too, so that upstream is asked again. Downloads in progress
//! are not affected: they are newer than the order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use darner_mirror_content::held_manifest::HeldManifest;
use darner_mirror_name_lookup::names::MAX_MANIFEST;
use darner_mirror_store::{ContentStore, RecordsToRemove, RepositoryRecords, StoreError};
use darner_proto::digest::Digest;
use darner_proto_reports::removal::Removal;
use darner_service::clock::system_time;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::orders::Orders;

#[cfg(test)]
mod tests;

/// The delay before a failed removal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Applies removal orders to the stores.
#[derive(Debug)]
pub(crate) struct Remover {
    stores: Vec<ContentStore>,
    orders: Orders,
}

/// The contents and records to remove.
#[derive(Debug, Default, PartialEq, Eq)]
struct RemovalPlan {
    contents: Vec<Digest>,
    records: RecordsToRemove,
}

impl Remover {
    pub(crate) fn new(store: ContentStore, private: Option<ContentStore>, orders: Orders) -> Self {
        Self {
            stores: [store].into_iter().chain(private).collect(),
            orders,
        }
    }

    /// Carries out what is ordered until the process drains.
    pub(crate) async fn carry_out(self, shutdown: ProcessShutdown) {
        let mut ordered = self.orders.removals();
        let mut done = 0;
        loop {
            let now = ordered.borrow_and_update().clone();
            for removal in now.iter().copied() {
                if removal.number <= done {
                    continue;
                }
                while !self.apply_removal(removal).await {
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_DELAY) => {}
                        () = shutdown.draining() => return,
                    }
                }
                done = removal.number;
                self.orders.removed(done);
            }
            tokio::select! {
                changed = ordered.changed() => if changed.is_err() { return },
                () = shutdown.draining() => return,
            }
        }
    }

    /// Returns `false` if the removal must be retried.
    async fn apply_removal(&self, removal: Removal) -> bool {
        let before = system_time().checked_sub(removal.age);
        let Some(before) = before else {
            return true;
        };
        let stores = self.stores.clone();
        let removed = tokio::task::spawn_blocking(move || {
            let removed = stores
                .iter()
                .map(|store| remove(store, &removal.key, before));
            removed.sum::<Result<u64, StoreError>>()
        });
        match removed.await {
            Ok(Ok(0)) => true,
            Ok(Ok(bytes)) => {
                tracing::info!(number = removal.number, digest = %removal.key, bytes, "removed, as ordered");
                true
            }
            Ok(Err(error)) => {
                tracing::warn!(digest = %removal.key, %error, "cannot remove content; will retry");
                false
            }
            // The process is shutting down.
            Err(_) => false,
        }
    }
}

/// Removes `key` if it was written no later than `before`. Returns the bytes freed. Blocks.
fn remove(store: &ContentStore, key: &Digest, before: SystemTime) -> Result<u64, StoreError> {
    match store.written_at(key) {
        Some(written) if written <= before => {}
        _ => return Ok(0),
    }
    let mut plan = plan(store, key)?;
    plan.contents
        .retain(|digest| store.listed(digest).is_none());
    // Records first, so that no look-up returns an image whose blobs are being removed.
    store.forget(&plan.records)?;
    Ok(store.remove(&plan.contents))
}

fn plan(store: &ContentStore, key: &Digest) -> Result<RemovalPlan, StoreError> {
    let repositories = store.repositories();
    let manifests = manifests(store, &repositories)?;
    if !manifests.contains_key(key) {
        return Ok(with_records(&repositories, [*key].into(), &BTreeSet::new()));
    }
    let parents = |child: &Digest| -> Vec<Digest> {
        let indexes = manifests.iter().filter(|(_, other)| lists(other, child));
        indexes.map(|(digest, _)| *digest).collect()
    };
    // What it lists, through any number of indexes, unless an index that stays lists that too.
    let mut images = BTreeSet::from([*key]);
    let mut pending = vec![*key];
    while let Some(index) = pending.pop() {
        let Some(HeldManifest::Index(listed)) = manifests.get(&index) else {
            continue;
        };
        for (child, _) in listed {
            if parents(child).iter().all(|it| images.contains(it)) && images.insert(*child) {
                pending.push(*child);
            }
        }
    }
    // Indexes above it are removed too, since their tags resolve to it.
    let mut to_remove = images.clone();
    let mut pending = parents(key);
    while let Some(index) = pending.pop() {
        if to_remove.insert(index) {
            pending.extend(parents(&index));
        }
    }
    let needed: BTreeSet<_> = manifests
        .iter()
        .filter(|(digest, _)| !to_remove.contains(*digest))
        .flat_map(|(_, other)| blobs(other))
        .collect();
    let blobs: BTreeSet<_> = images
        .iter()
        .filter_map(|image| manifests.get(image))
        .flat_map(blobs)
        .filter(|blob| !needed.contains(blob))
        .collect();
    Ok(with_records(&repositories, to_remove, &blobs))
}

/// Every manifest that is held. Fails if one cannot be read, since it may need the blobs to be
/// removed.
fn manifests(
    store: &ContentStore,
    repositories: &[RepositoryRecords],
) -> Result<BTreeMap<Digest, HeldManifest>, StoreError> {
    let all = repositories.iter().flat_map(|known| &known.manifests);
    let all: BTreeSet<_> = all.collect();
    let read = all.into_iter().filter_map(|digest| {
        let bytes = store.try_peek(digest, MAX_MANIFEST).transpose()?;
        Some(bytes.map(|bytes| (*digest, HeldManifest::read(digest, &bytes))))
    });
    read.collect()
}

fn lists(manifest: &HeldManifest, child: &Digest) -> bool {
    match manifest {
        HeldManifest::Index(listed) => listed.iter().any(|(digest, _)| digest == child),
        HeldManifest::Image(_) | HeldManifest::Other => false,
    }
}

fn blobs(manifest: &HeldManifest) -> Vec<Digest> {
    match manifest {
        HeldManifest::Image(facts) => facts.blobs.iter().map(|blob| blob.digest).collect(),
        HeldManifest::Index(_) | HeldManifest::Other => Vec::new(),
    }
}

/// A plan to remove `manifests` and `blobs`, with their tags and links in all repositories.
fn with_records(
    repositories: &[RepositoryRecords],
    manifests: BTreeSet<Digest>,
    blobs: &BTreeSet<Digest>,
) -> RemovalPlan {
    let mut records = RecordsToRemove::default();
    for name in repositories {
        let repository = &name.repository;
        let tags = name.tags.iter();
        let tags = tags.filter(|(_, meaning)| manifests.contains(&meaning.digest));
        records
            .tags
            .extend(tags.map(|(tag, _)| (repository.clone(), tag.clone())));
        let links = manifests.iter().chain(blobs);
        records
            .links
            .extend(links.map(|digest| (repository.clone(), *digest)));
    }
    RemovalPlan {
        contents: manifests.into_iter().chain(blobs.iter().copied()).collect(),
        records,
    }
}
