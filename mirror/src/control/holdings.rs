//! Reports to the manager which images this node holds, and which of their blobs, by scanning the
//! stores' records after each change. [`darner_service_directory::holdings`] decides what to send
//! and when.

mod disk;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::ContentService;
use darner_mirror_content::held_manifest::{ATTESTATION_PLATFORM, HeldManifest};
use darner_mirror_imports::{KnownImports, as_records};
use darner_mirror_name_lookup::names::MAX_MANIFEST;
use darner_mirror_records::PullRecorder;
use darner_mirror_store::{ContentStore, RepositoryRecords, TagRecord};
use darner_mirror_upstream::referrers_subject;
use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_proto::oci::Platform;
use darner_proto_reports::holdings::{
    HeldBlobMask, HeldImage, HeldImageName, ImageFacts, ImageKey, MAX_IMAGES, MAX_INDEXES,
    MAX_NAMES, MAX_TAGS, TagName,
};
use darner_proto_reports::imports::ImportList;
use darner_proto_reports::outage::report::OutageReport;
use darner_proto_reports::outage::runtimes::RuntimeCovers;
use darner_proto_reports::pulls::DiskUsage;
use darner_service::shutdown::ProcessShutdown;
use darner_service::threads::on_own_thread;
use darner_service_directory::Directory;
use darner_service_directory::holdings::{HoldingsSnapshot, ReportedHoldings};
use darner_service_directory::pulls::ReportedPulls;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Debounces changes, so that a pull causes only a few scans.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The periodic scan finds changes that store nothing, such as a moved tag.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The least time between two reports of what fills the disk.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of the node's container runtimes, which each scan reads again.
pub trait RuntimeSettings: std::fmt::Debug + Send + Sync {
    /// Blocks.
    fn covers(&self) -> RuntimeCovers;
}

#[derive(Debug)]
pub(crate) struct HeldImagesReporter {
    scanner: StoreScanner,
    content: ContentService,
    /// Only a manager reads the report on outages.
    has_manager: bool,
    holdings: ReportedHoldings,
    pulls: ReportedPulls,
}

/// Lists what the public and the private store hold. Its calls block.
#[derive(Debug, Clone)]
pub(crate) struct StoreScanner {
    stores: (ContentStore, Option<ContentStore>),
    imports: KnownImports,
    known: Arc<Mutex<ParsedManifests>>,
    pulls: PullRecorder,
    runtimes: Option<Arc<dyn RuntimeSettings>>,
}

/// Parsed manifests by digest; they never change.
type ParsedManifests = HashMap<Digest, HeldManifest>;
type TagsByDigest<'a> = HashMap<Digest, Vec<(&'a Tag, &'a TagRecord)>>;

impl StoreScanner {
    pub(crate) fn new(
        public: &ContentStore,
        private: Option<&ContentStore>,
        imports: &KnownImports,
        pulls: &PullRecorder,
    ) -> Self {
        Self {
            stores: (public.clone(), private.cloned()),
            imports: imports.clone(),
            known: Arc::default(),
            pulls: pulls.clone(),
            runtimes: None,
        }
    }

    pub(crate) fn images(&self) -> HoldingsSnapshot {
        scan_stores(
            &self.stores,
            self.imports.lists().confirmed(),
            &mut self.known.lock(),
        )
    }

    /// It uses the manifests that [`StoreScanner::images`] has parsed.
    fn outage_report(&self, content: &ContentService) -> OutageReport {
        let imports = as_records(self.imports.lists().confirmed()).collect();
        let covers = self.runtimes.as_ref().map(|it| it.covers());
        content.outage_report(&self.known.lock(), imports, covers.unwrap_or_default())
    }

    pub(crate) fn disk(&self, images: &HoldingsSnapshot) -> DiskUsage {
        let (public, private) = &self.stores;
        let mut blobs = disk::BlobsOnDisk::new();
        for (store, is_private) in [(Some(public), false), (private.as_ref(), true)] {
            let held = store.into_iter().flat_map(ContentStore::blobs_on_disk);
            blobs.extend(held.map(|(digest, blob)| ((digest, is_private), blob)));
        }
        disk::usage(&blobs, images, &self.pulls.file_names())
    }
}

impl HeldImagesReporter {
    pub(crate) fn new(
        scanner: StoreScanner,
        content: ContentService,
        directory: &Directory,
    ) -> Self {
        Self {
            scanner,
            content,
            has_manager: directory.imports().is_some(),
            holdings: directory.holdings().clone(),
            pulls: directory.pulls().clone(),
        }
    }

    pub(crate) fn holdings(&self) -> ReportedHoldings {
        self.holdings.clone()
    }

    pub(crate) fn report_runtimes(&mut self, runtimes: Arc<dyn RuntimeSettings>) {
        self.scanner.runtimes = Some(runtimes);
    }

    pub(crate) fn outage_reporter(&self) -> Box<dyn Fn() -> OutageReport + Send + Sync> {
        let (scanner, content) = (self.scanner.clone(), self.content.clone());
        Box::new(move || {
            scanner.images();
            scanner.outage_report(&content)
        })
    }

    /// Scans whenever a store has changed, until the process drains.
    pub(crate) async fn report_changes(self, shutdown: ProcessShutdown) {
        let mut changes = self.content.outage_changes();
        let mut imports = self.scanner.imports.watch();
        let mut scan_timer = interval(SCAN_INTERVAL);
        scan_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut disk_due_at = Instant::now();
        let mut debounce = DEBOUNCE;
        loop {
            tokio::select! {
                _ = scan_timer.tick() => {}
                () = changes.next() => {}
                Ok(()) = imports.changed() => {}
                () = shutdown.draining() => return,
            }
            tokio::select! {
                () = tokio::time::sleep(debounce) => {}
                () = shutdown.draining() => return,
            }
            changes.skip_pending();
            let content = self.has_manager.then(|| self.content.clone());
            let (scanner, is_disk_due) = (self.scanner.clone(), Instant::now() >= disk_due_at);
            let began = Instant::now();
            let scanned = on_own_thread("store-scan", move || {
                let mut images = scanner.images();
                images.outage = Arc::new(
                    content
                        .map(|it| scanner.outage_report(&it))
                        .unwrap_or_default(),
                );
                (is_disk_due.then(|| scanner.disk(&images)), images)
            });
            let Some((disk, snapshot)) = scanned.await else {
                continue;
            };
            // Scans take a fifth of the time at most, however many images a node holds.
            debounce = (began.elapsed() * 4).clamp(DEBOUNCE, SCAN_INTERVAL);
            match disk {
                Some(disk) => {
                    self.pulls.set_disk(disk);
                    disk_due_at = Instant::now() + DISK_INTERVAL;
                }
                None => scan_timer.reset_at(disk_due_at),
            }
            self.holdings.hold(snapshot);
        }
    }
}

/// Lists the held images. `known` caches parsed manifests between scans.
fn scan_stores(
    (store, private): &(ContentStore, Option<ContentStore>),
    imports: &ImportList,
    known: &mut ParsedManifests,
) -> HoldingsSnapshot {
    let mut scan = HeldImagesScan {
        public: store.clone(),
        before: std::mem::take(known),
        known: ParsedManifests::new(),
        snapshot: HoldingsSnapshot::default(),
    };
    let mut found = Vec::new();
    for (rank, repository) in store.repositories().iter().enumerate() {
        found.extend(scan.images_of(store, (rank, repository), !repository.public));
    }
    if let Some(store) = private {
        for (rank, repository) in store.repositories().iter().enumerate() {
            found.extend(scan.images_of(store, (rank, repository), true));
        }
    }
    for (rank, repository) in as_records(imports).enumerate() {
        found.extend(scan.images_of(store, (rank, &repository), false));
    }
    // Not all may fit. The newest image of each repository comes first, so that no large repository
    // displaces a new pull.
    found.sort_by_key(|image| image.rank);
    for image in found {
        scan.add(image);
    }
    *known = scan.known;
    scan.snapshot
}

struct HeldImagesScan {
    /// Its blobs serve private images too.
    public: ContentStore,
    before: ParsedManifests,
    known: ParsedManifests,
    snapshot: HoldingsSnapshot,
}

/// An image under one repository's name.
struct FoundImage<'a> {
    /// Its position in the repository, and the repository's in its store. The most recent have the
    /// lowest.
    rank: (usize, usize),
    store: &'a ContentStore,
    key: ImageKey,
    name: HeldImageName,
    facts: Arc<ImageFacts>,
}

impl HeldImagesScan {
    fn images_of<'a>(
        &mut self,
        store: &'a ContentStore,
        (rank, repository): (usize, &RepositoryRecords),
        private: bool,
    ) -> Vec<FoundImage<'a>> {
        let mut platforms: HashMap<Digest, Platform> = HashMap::new();
        // The indexes that list each manifest: their tags name it too.
        let mut listed: BTreeMap<Digest, Vec<Digest>> = BTreeMap::new();
        let mut images = Vec::new();
        for digest in &repository.manifests {
            match self.manifest(store, digest) {
                Some(HeldManifest::Image(facts)) => images.push(facts),
                Some(HeldManifest::Index(entries)) => {
                    for (child, platform) in entries {
                        listed.entry(child).or_default().push(*digest);
                        platforms.extend(platform.map(|platform| (child, platform)));
                    }
                }
                Some(HeldManifest::Other) | None => {}
            }
        }
        let mut tags = TagsByDigest::new();
        for (tag, record) in &repository.tags {
            tags.entry(record.digest).or_default().push((tag, record));
        }
        let mut found = Vec::new();
        for facts in images {
            let name = name(
                &repository.repository,
                &tags,
                &facts.digest,
                &parent_indexes(&facts.digest, &listed),
            );
            let platform = platforms.get(&facts.digest);
            let facts = self.with_platform(store, facts, platform);
            if facts.platform == ATTESTATION_PLATFORM {
                continue;
            }
            let digest = facts.digest;
            found.push(FoundImage {
                rank: (found.len(), rank),
                store,
                key: ImageKey { digest, private },
                name,
                facts,
            });
        }
        found
    }

    fn manifest(&mut self, store: &ContentStore, digest: &Digest) -> Option<HeldManifest> {
        if let Some(known) = self.known.get(digest) {
            store.size_of(digest)?;
            return Some(known.clone());
        }
        let read = || {
            Some(HeldManifest::read(
                digest,
                &store.peek(digest, MAX_MANIFEST)?,
            ))
        };
        let manifest = match self.before.remove(digest) {
            Some(known) => store.size_of(digest).map(|_| known),
            None => read(),
        };
        let manifest = manifest?;
        self.known.insert(*digest, manifest.clone());
        Some(manifest)
    }

    /// Takes the platform from an index, or else from the image's configuration.
    fn with_platform(
        &mut self,
        store: &ContentStore,
        facts: Arc<ImageFacts>,
        listed: Option<&Platform>,
    ) -> Arc<ImageFacts> {
        if !facts.platform.is_empty() {
            return facts;
        }
        let own = || {
            let config = facts.blobs.iter().find(|blob| blob.config)?;
            Platform::of_config(&store.peek(&config.digest, MAX_MANIFEST)?)
        };
        let Some(platform) = listed.cloned().or_else(own) else {
            return facts;
        };
        let facts = Arc::new(ImageFacts {
            platform: platform.to_string(),
            ..(*facts).clone()
        });
        self.known
            .insert(facts.digest, HeldManifest::Image(facts.clone()));
        facts
    }

    fn add(&mut self, image: FoundImage<'_>) {
        let FoundImage {
            store,
            key,
            name,
            facts,
            ..
        } = image;
        let snapshot = &mut self.snapshot;
        if let Some(held) = snapshot.images.get_mut(&key) {
            let held = Arc::make_mut(held);
            if held.names.len() < MAX_NAMES {
                held.names.push(name);
            }
            // An index of this repository may have named the platform that no other did.
            snapshot.facts.insert(facts.digest, facts);
            return;
        }
        if snapshot.images.len() >= MAX_IMAGES {
            snapshot.left_off = snapshot.left_off.saturating_add(1);
            return;
        }
        let blobs = facts.blobs.iter();
        let size_of = |digest| {
            store
                .size_of(digest)
                .or_else(|| self.public.size_of(digest))
        };
        let held = HeldImage {
            key,
            names: vec![name],
            blobs: HeldBlobMask::of(blobs.map(|blob| size_of(&blob.digest).is_some())),
        };
        snapshot.images.insert(key, Arc::new(held));
        snapshot.facts.insert(facts.digest, facts);
    }
}

/// The indexes that list `image`, directly or through other indexes.
fn parent_indexes(image: &Digest, listed: &BTreeMap<Digest, Vec<Digest>>) -> BTreeSet<Digest> {
    let mut found = BTreeSet::new();
    let mut pending = vec![*image];
    while let Some(digest) = pending.pop() {
        let indexes = listed.get(&digest).into_iter().flatten();
        pending.extend(indexes.filter(|index| found.insert(**index)));
    }
    found
}

/// What a repository calls an image: its tags, and those of the indexes above it.
fn name(
    repository: &Repository,
    tags: &TagsByDigest<'_>,
    image: &Digest,
    indexes: &BTreeSet<Digest>,
) -> HeldImageName {
    let named = indexes.iter().chain([image]);
    let tags = named.filter_map(|digest| tags.get(digest)).flatten();
    let tags = tags.filter(|(tag, _)| referrers_subject(tag).is_none());
    let mut tags: Vec<_> = tags
        .map(|(tag, record)| TagName {
            tag: (*tag).clone(),
            named: record.digest,
            checked_ms: record.checked_ms,
        })
        .collect();
    tags.sort_by_key(|tag| std::cmp::Reverse(tag.checked_ms));
    tags.truncate(MAX_TAGS);
    tags.sort_by(|one, other| one.tag.cmp(&other.tag));
    HeldImageName {
        repository: repository.clone(),
        tags,
        indexes: indexes.iter().take(MAX_INDEXES).copied().collect(),
    }
}
