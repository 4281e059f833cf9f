//! Follows the content folder of the container runtime: what is there is offered to other nodes,
//! and the stores keep no second copy of it.
//!
//! containerd hashes a blob before it moves it to a name that is its digest, and changes it no
//! more. So names are trusted: receivers verify everything. Only an old file is hashed, and only
//! before it replaces a store's verified copy. Content that the stores do not hold is offered to
//! all only if a registry has proved that it is public: see [`images`]. The layers of other images
//! go to the private store, and so to the nodes that prove their keys.
//!
//! containerd may remove a file at any time. While the disk has room, the store keeps the files
//! open that it has served, and copies them then. Hard links would need no copy, but the rights to
//! make them would also let the mirror change containerd's files.
//!
//! Without the chart or systemd, set `[store] runtime_content`, and run
//! `darner setup runtime-images --list /var/lib/darner/runtime-images` as root before each start.

pub(crate) mod folder;
pub(crate) mod images;
mod inventory;
mod origins;
mod retention;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::outage::{OutageCover, RuntimeView};
use darner_mirror_limits::runtime::SHARE_OF_FILES;
use darner_mirror_name_lookup::access::links::PrivateLinks;
use darner_mirror_name_lookup::names::public_horizon_ms;
use darner_mirror_store::{ContentStore, RuntimeFileOutcome};
use darner_mirror_upstream::Upstreams;
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_proto_reports::holdings::RuntimeImages;
use darner_service::beat;
use darner_service::health::HealthPart;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::holdings::ReportedHoldings;
use futures_util::future::select_all;
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::Instant;

use folder::{RuntimeFolder, RuntimeFolderError};
use inventory::RuntimeInventory;
use origins::RuntimeBlobOrigins;
use retention::LayerRetention;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(50);
/// By this time, a runtime with `discard_unpacked_layers` has usually removed the layers that it
/// unpacked.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// One scan starts to hash files only for this long, so that it leaves the disk time for other
/// work.
const HASHING_TIME: Duration = Duration::from_secs(2);

/// The folder, and the stores that read from it.
#[derive(Debug)]
pub(crate) struct RuntimeContent {
    folder: RuntimeFolder,
    public: ContentStore,
    private: Option<PrivateLinks>,
    upstreams: Upstreams,
    files: HashMap<Digest, RuntimeFile>,
    inventory: RuntimeInventory,
    origins: RuntimeBlobOrigins,
    retention: LayerRetention,
    has_scanned: bool,
    /// Whether files have come or gone since the stores were told which images the runtime has.
    has_changed: bool,
    /// The repositories of the runtime's images that their registries refuse to anonymous clients.
    not_public: Arc<Mutex<HashSet<Repository>>>,
    /// Starts a scan early, because a registry has said whether an image is public.
    confirmed: Arc<Notify>,
    max_open: usize,
}

#[derive(Debug, Clone, Copy)]
struct RuntimeFile {
    /// Changes if the runtime removes the blob and pulls it again between two scans.
    inode: u64,
    first_seen: Instant,
    /// The runtime has written it while this process ran.
    is_new: bool,
    is_layer: bool,
    state: RuntimeFileState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuntimeFileState {
    Unused,
    /// A store has taken it. If no store has the content any more, it was removed on purpose and is
    /// not offered again.
    Taken,
    Corrupt,
}

impl RuntimeContent {
    /// `folder` is `io.containerd.content.v1.content`, or one like it. Blocks.
    pub(crate) fn new(
        data_dir: &Path,
        folder: &Path,
        public: ContentStore,
        private: Option<PrivateLinks>,
        upstreams: Upstreams,
    ) -> Self {
        let max_open = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / SHARE_OF_FILES;
        origins::migrate(data_dir, &public);
        let origins = RuntimeBlobOrigins::load(data_dir);
        let labels: Arc<[_]> = origins.labels().into();
        for store in std::iter::once(&public).chain(private.as_ref().map(PrivateLinks::store)) {
            store.runtime_evidence().set_labels(labels.clone());
            store.runtime_evidence().set_folder(folder);
        }
        Self {
            folder: RuntimeFolder::new(folder),
            public,
            private,
            upstreams,
            files: HashMap::new(),
            inventory: RuntimeInventory::default(),
            origins,
            retention: LayerRetention::default(),
            has_scanned: false,
            has_changed: true,
            not_public: Arc::default(),
            confirmed: Arc::default(),
            max_open: usize::try_from(max_open).unwrap_or(usize::MAX),
        }
    }

    /// Lists the folder every few seconds until the process drains, and reports its images and what
    /// is wrong with it.
    pub(crate) async fn follow(
        mut self,
        health: HealthPart,
        holdings: ReportedHoldings,
        outage: OutageCover,
        shutdown: ProcessShutdown,
    ) {
        let mut last_problem = None;
        loop {
            let (holdings, outage) = (holdings.clone(), outage.clone());
            let scan = tokio::task::spawn_blocking(move || {
                let outcome = self.scan(Instant::now());
                holdings.set_runtime(match outcome {
                    Ok(()) | Err(RuntimeFolderError::TooMany(_)) => self.list_images(&outage),
                    Err(_) => {
                        // Forgets the files, which no request could read now.
                        self.has_changed = true;
                        if outage.runtime().has_folder() {
                            outage.set_runtime(RuntimeView::default());
                        }
                        RuntimeImages::default()
                    }
                });
                (self, outcome)
            });
            let Ok((content, outcome)) = scan.await else {
                return;
            };
            self = content;
            let problem = outcome.as_ref().err().map(std::mem::discriminant);
            match outcome {
                _ if problem == last_problem => {}
                Ok(()) => {
                    tracing::info!("the container runtime's content is shared again");
                    health.ready();
                }
                Err(RuntimeFolderError::NoContainerd) => health.ready(),
                Err(error) => {
                    tracing::warn!(%error, "the container runtime's content cannot be shared");
                    health.degraded(error.to_string());
                }
            }
            last_problem = problem;
            tokio::select! {
                () = beat::sleep_within(SCAN_INTERVAL) => {}
                () = self.passed_blob_arrived() => {}
                () = self.confirmed.notified() => {}
                () = shutdown.draining() => return,
            }
        }
    }

    /// Also has the stores evict the content of these images last. Blocks.
    fn list_images(&mut self, outage: &OutageCover) -> RuntimeImages {
        let images = self.inventory.list(&self.folder.blobs(), &self.files);
        if std::mem::take(&mut self.has_changed) {
            let contents = self.inventory.contents();
            self.stores()
                .for_each(|store| store.set_in_use(contents.clone()));
            let folder = (self.folder.blobs(), self.files.keys().copied().collect());
            let (manifests, labels) = (
                self.inventory.manifests.clone(),
                self.origins.complete_labels.clone(),
            );
            outage.set_runtime(
                outage
                    .runtime()
                    .updated(folder, manifests, labels, &self.origins.names)
                    .with_dangling(self.origins.dangling.clone()),
            );
        }
        images
    }

    /// Returns when the runtime has the file of a blob that was passed through. A runtime that
    /// discards layers removes it soon.
    async fn passed_blob_arrived(&self) {
        loop {
            let passing = self
                .stores()
                .map(|it| Box::pin(it.runtime_evidence().any_expected()));
            select_all(passing).await;
            tokio::time::sleep(ARRIVAL_INTERVAL).await;
            let expected = self
                .stores()
                .flat_map(|it| it.runtime_evidence().expected());
            let unseen = expected.filter(|digest| !self.files.contains_key(digest));
            let paths: Vec<_> = unseen
                .map(|it| self.folder.blobs().join(it.hex()))
                .collect();
            let is_there = tokio::task::spawn_blocking(move || paths.iter().any(|it| it.exists()));
            if is_there.await.unwrap_or(true) {
                return;
            }
        }
    }

    /// Compares the folder with the stores. A file that cannot be read does not hold up the others.
    /// Blocks.
    fn scan(&mut self, now: Instant) -> Result<(), RuntimeFolderError> {
        let listed = match self.folder.list() {
            Ok(listed) => listed,
            Err(error @ RuntimeFolderError::Unreadable(..)) => {
                self.public.runtime_evidence().set_keeps_layers(false);
                return Err(error);
            }
            Err(error) => {
                self.update_files(&HashMap::new(), now);
                return Err(error);
            }
        };
        self.update_files(&listed, now);

        let since = |repository: &_| public_horizon_ms(&self.upstreams, repository);
        let is_origin = |repository: &Repository, digest: &_| {
            listed.contains_key(digest) && self.public.may_be_sent_by(&repository.registry, digest)
        };
        let public = self.public.public_contents(since, is_origin);

        let passed = self.public.clone();
        let is_public = |digest: &Digest| {
            public.contains(digest)
                || passed.is_imported(digest)
                || passed.runtime_evidence().expected_from(digest).is_some()
        };

        let (mut new, mut duplicates, mut open) = (Vec::new(), Vec::new(), 0);
        for (digest, file) in &self.files {
            let is_settled = now.duration_since(file.first_seen) >= SETTLED_AFTER
                && !self.public.runtime_evidence().will_discard(digest);
            match (self.holder(digest), file.state) {
                (_, RuntimeFileState::Corrupt) => {}
                (_, RuntimeFileState::Unused) if is_public(digest) && self.is_hidden(digest) => {
                    new.push(*digest)
                }
                (Some(store), _) if store.is_runtime_backed(digest) => open += 1,
                (Some(_), _) if is_settled => duplicates.push(*digest),
                (None, RuntimeFileState::Unused)
                    if is_public(digest) || !self.private_senders(digest).is_empty() =>
                {
                    new.push(*digest)
                }
                _ => {}
            }
        }
        let fits = open + new.len() + duplicates.len() <= self.max_open;
        let deadline = Instant::now() + HASHING_TIME;
        let duplicates = duplicates.iter().take_while(|_| Instant::now() < deadline);
        let room = self.max_open.saturating_sub(open);
        let mut outcome = Ok(());
        for digest in new.iter().chain(duplicates).take(room) {
            outcome = outcome.and(self.take(digest, is_public(digest)));
        }
        outcome.and(
            fits.then_some(())
                .ok_or(RuntimeFolderError::TooMany(self.max_open)),
        )
    }

    fn update_files(&mut self, listed: &HashMap<Digest, u64>, now: Instant) {
        let is_removed =
            |digest: &Digest, file: &mut RuntimeFile| listed.get(digest) != Some(&file.inode);
        let removed: Vec<_> = self.files.extract_if(is_removed).collect();
        self.has_changed |= !removed.is_empty() || self.files.len() != listed.len();
        for (digest, file) in removed {
            self.retention.removed(&file, now);
            for store in self.stores() {
                store.runtime_removed(&digest);
            }
        }
        for (digest, inode) in listed {
            self.files.entry(*digest).or_insert_with(|| RuntimeFile {
                inode: *inode,
                first_seen: now,
                is_new: self.has_scanned,
                is_layer: is_layer(&self.folder.blobs().join(digest.hex())),
                state: RuntimeFileState::Unused,
            });
        }
        self.has_scanned = true;
        let is_overdue = |passed_at| now.saturating_duration_since(passed_at) >= SETTLED_AFTER;
        let overdue: Vec<_> = self
            .stores()
            .flat_map(|store| store.runtime_evidence().expire(is_overdue))
            .collect();
        if overdue.iter().any(|digest| !listed.contains_key(digest)) {
            self.retention.dropped(now);
        }
        let keeps_layers = self.retention.keeps_layers(self.files.values(), now);
        self.public
            .runtime_evidence()
            .set_keeps_layers(keeps_layers);
    }

    fn stores(&self) -> impl Iterator<Item = &ContentStore> {
        std::iter::once(&self.public).chain(self.private.as_ref().map(PrivateLinks::store))
    }

    /// The store that has the content.
    fn holder(&self, digest: &Digest) -> Option<&ContentStore> {
        self.stores().find(|store| store.size_of(digest).is_some())
    }

    /// Whether the public store lacks content that is proved public. A copy in the private store
    /// does not make up for that, since only nodes with its key get it.
    fn is_hidden(&self, digest: &Digest) -> bool {
        self.public.size_of(digest).is_none() && self.public.senders(digest).has_registry()
    }

    /// The registries from whose private repositories the runtime has pulled the blob.
    fn private_senders(&self, digest: &Digest) -> Vec<RegistryName> {
        let Some(private) = &self.private else {
            return Vec::new();
        };
        let mut senders = self
            .origins
            .registries_among(&self.not_public.lock(), digest);
        senders.extend(private.store().runtime_evidence().expected_from(digest));
        // The labels are those from the pod's start, so only the store's record names the registry
        // of a later pull. A blob with labels waits for the answers about them, since a store takes
        // it only once, and then forgets all other registries.
        if !senders.is_empty() || !self.origins.has_labels(digest) {
            senders.extend_from_slice(private.store().senders(digest).registries());
        }
        senders.sort();
        senders.dedup();
        senders
    }

    fn take(&mut self, digest: &Digest, is_public: bool) -> Result<(), RuntimeFolderError> {
        let path = self.folder.blobs().join(digest.hex());
        let senders = self.private_senders(digest);
        // A file that was in use before may be the one that a peer has found corrupt.
        let is_new = self
            .files
            .get(digest)
            .is_some_and(|file| file.is_new && file.state == RuntimeFileState::Unused);
        let holder = self
            .holder(digest)
            .filter(|_| !(is_public && self.is_hidden(digest)));
        let taken = match (holder, &self.private) {
            (Some(store), _) if is_new => store.take_new_from_runtime(digest, &path),
            (Some(store), _) => store.take_from_runtime(digest, &path),
            (None, _) if is_public => self.public.take_from_runtime(digest, &path),
            (None, Some(private)) if !senders.is_empty() => {
                private.take_from_runtime(digest, &path, senders)
            }
            // It has just been evicted.
            (None, _) => return Ok(()),
        };
        let state = match taken {
            Ok(RuntimeFileOutcome::Taken) => RuntimeFileState::Taken,
            Ok(RuntimeFileOutcome::Corrupt) => RuntimeFileState::Corrupt,
            Ok(RuntimeFileOutcome::Busy) => return Ok(()),
            // It has just been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(RuntimeFolderError::Unreadable(path, error)),
        };
        if let Some(file) = self.files.get_mut(digest) {
            file.state = state;
        }
        Ok(())
    }
}

/// Manifests and configurations are JSON, and the runtime keeps them even if it discards layers.
fn is_layer(path: &Path) -> bool {
    let mut first = [0];
    open(path)
        .and_then(|mut file| file.read_exact(&mut first))
        .is_ok()
        && first != *b"{"
}

fn open(path: &Path) -> io::Result<File> {
    // The flag is a small positive number on every platform.
    let flags = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}
