//! Downloads each blob to this node once, however many clients request it.
//!
//! [`Downloads::find_or_start`] finds the content in the store, joins a running download, or starts
//! one. [`darner_mirror_piece_planner::download`] makes the decisions, `driver` carries them out,
//! and [`shared`] exposes the progress; clients read through [`follower`]. This is the only module
//! that connects the swarm, the upstream registries and the store.
//!
//! A [`pass_through`] is the same download with another [`place`] for its pieces.

pub mod buffers;
mod child_hints;
mod context;
mod driver;
mod fetch;
pub mod follower;
mod ingest;
mod intake;
pub mod integrity;
mod interest;
mod members;
pub mod metrics;
pub mod observer;
mod parent;
mod parted;
pub mod pass_through;
mod place;
mod priority;
pub mod provenance;
pub mod read;
mod restore;
mod scope;
mod seed_signature;
pub mod shared;
pub mod sharing;
pub mod source;
mod throttle;
pub mod waits;
mod window;
mod write_queue;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use darner_mirror_limits::bandwidth::{Bandwidth, BandwidthLimit, SharedPriority};
use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_name_lookup::blocked::Blocklist;
use darner_mirror_name_lookup::senders::unrecorded_senders;
use darner_mirror_peer_client::sessions::{SessionInput, TaskEvent};
use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_piece_planner::download::DownloadEvent;
use darner_mirror_store::{ContentStore, PartialContent, StoreError, StoredContent};
use darner_mirror_upstream::Upstreams;
use darner_proto::amounts::ByteSource;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::peer::AwaitedPieces;
use darner_proto::piece_map::PieceSigner;
use darner_proto::scheduler::Lease;
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces::{self, TraceParent, TraceSpan, orphans};
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OnceCell, mpsc};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use buffers::Buffers;
use child_hints::ChildHints;
use context::DownloadContext;
use driver::{DownloadInbox, DownloadStart};
pub use follower::DownloadFollower;
pub use intake::UpstreamIntake;
use integrity::IntegrityState;
use members::SwarmMembers;
use metrics::DownloadMetrics;
use observer::{DownloadObserver, ObservedDownload};
pub use parted::{PartRequest, PartedFetches};
pub use place::PiecePlace;
pub use priority::ClientActivity;
use shared::{DownloadProgress, SharedDownload, SharedDownloadPhase};
use source::BlobSource;

pub use scope::DownloadScope;
pub use shared::DownloadFailure;
pub use window::PieceWindow;

/// How many contents with a digest mismatch are remembered.
const MAX_MISMATCHED: usize = 256;

/// The source of the bytes that `parent` sends to `node`.
fn source_of(parent: &Host, node: &Host) -> ByteSource {
    let is_far = darner_mirror_piece_planner::download::crosses_zones(parent, node);
    match (parent.role, is_far) {
        (Role::Seed, false) => ByteSource::Seed,
        (Role::Seed, true) => ByteSource::SeedOtherZone,
        (_, false) => ByteSource::SameZone,
        (_, true) => ByteSource::OtherZone,
    }
}

/// Whether a client would notice wrong bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientKind {
    /// It checks digests, as clients of registries do.
    Verifying,
    /// It checks digests too, and may keep what it gets in a folder that the mirror reads.
    Containerd,
    /// It checks digests too, has no other source, and waits for headers as long as it takes.
    Staying,
    /// It may take what it gets, as clients of models and files do.
    Trusting,
}

/// A way to read content.
#[derive(Debug)]
pub enum OpenedContent {
    Stored(StoredContent),
    Arriving(DownloadFollower),
    /// The store cannot take it, so it can only be passed through: see [`pass_through`].
    Bypass,
}

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The download has ended without it.
    #[error("the download ended without the content ({0:?})")]
    Ended(DownloadFailure),
    /// The store failed for a reason other than lack of space.
    #[error("the store cannot hold the content")]
    Store(#[source] StoreError),
}

/// All downloads of this node. Clones share them.
#[derive(Debug, Clone)]
pub struct Downloads {
    inner: Arc<DownloadsInner>,
}

/// Which content a store holds, and so with which credentials its downloads read upstream.
#[derive(Debug, Clone)]
pub enum StoreKind {
    /// Read anonymously, or with the operator's credentials.
    Public,
    /// Read with these credentials of clients.
    Private(CredentialCache),
}

impl StoreKind {
    fn is_private(&self) -> bool {
        matches!(self, Self::Private(_))
    }

    /// The credentials of clients; `None` for the public store.
    pub(crate) fn client_credentials(&self) -> Option<&CredentialCache> {
        match self {
            Self::Public => None,
            Self::Private(credentials) => Some(credentials),
        }
    }
}

#[derive(Debug, Clone)]
pub struct DownloadDependencies {
    pub store: ContentStore,
    pub kind: StoreKind,
    pub upstreams: Upstreams,
    /// `None` unless the node is part of a site.
    pub source: Option<Arc<dyn BlobSource>>,
    /// Finds other nodes that hold the content.
    pub swarm: SwarmHandle,
    /// The client for requests to other nodes.
    pub peers: Peers,
    /// The pool of buffers for incoming pieces.
    pub buffers: Buffers,
    pub intake: UpstreamIntake,
    /// The node's bandwidth limits.
    pub bandwidth: Bandwidth,
    /// When clients wait for any download of the node.
    pub activity: ClientActivity,
    pub parted: PartedFetches,
    /// Signs the piece hashes that this node computes.
    pub signer: Arc<PieceSigner>,
    pub metrics: DownloadMetrics,
    pub observer: Arc<dyn DownloadObserver>,
    pub shutdown: ProcessShutdown,
}

#[derive(Debug)]
struct DownloadsInner {
    parts: DownloadDependencies,
    live: Mutex<HashMap<Digest, Arc<OnceCell<RunningDownload>>>>,
    next_reader: AtomicU64,
    tracker: TaskTracker,
    members: SwarmMembers,
    integrity: IntegrityState,
    /// The contents whose downloads have lately ended in a digest mismatch, the newest first.
    mismatched: Mutex<VecDeque<Digest>>,
}

#[derive(Debug, Clone)]
struct RunningDownload {
    shared: Arc<SharedDownload>,
    events: mpsc::Sender<DownloadEvent>,
    hints: Arc<Mutex<ChildHints>>,
    task: TaskId,
    /// The download's span.
    trace: TraceParent,
}

impl Downloads {
    pub fn new(parts: DownloadDependencies) -> Self {
        Self {
            inner: Arc::new(DownloadsInner {
                parts,
                live: Mutex::default(),
                next_reader: AtomicU64::new(1),
                tracker: TaskTracker::new(),
                members: SwarmMembers::default(),
                integrity: IntegrityState::default(),
                mismatched: Mutex::default(),
            }),
        }
    }

    pub fn parts(&self) -> &DownloadDependencies {
        &self.inner.parts
    }

    /// Begins to measure a download.
    fn measure(&self, digest: Digest, origin: Option<&ContentOrigin>) -> Box<dyn ObservedDownload> {
        let parts = self.parts();
        parts
            .observer
            .begin_download(digest, parts.kind.is_private(), origin)
    }

    /// Finds the content in the store or downloads it. Concurrent calls for one digest share one
    /// download. Without `origins`, only other nodes are asked. `limit` throttles the download
    /// unless a client wants the same content.
    pub async fn find_or_start(
        &self,
        digest: &Digest,
        size: u64,
        origins: Vec<ContentOrigin>,
        limit: Option<BandwidthLimit>,
    ) -> Result<OpenedContent, DownloadError> {
        self.find_or_start_in(DownloadScope::Public, (digest, size), origins, limit)
            .await
    }

    /// Like [`Downloads::find_or_start`], for content that not every member may have.
    pub fn find_or_start_in<'a>(
        &'a self,
        scope: DownloadScope,
        (digest, size): (&'a Digest, u64),
        origins: Vec<ContentOrigin>,
        limit: Option<BandwidthLimit>,
    ) -> BoxFuture<'a, Result<OpenedContent, DownloadError>> {
        Box::pin(async move {
            assert_ne!(
                scope.is_public(),
                self.inner.parts.kind.is_private(),
                "public and private content have separate downloads"
            );
            if let Some(content) = self.inner.parts.store.get(digest) {
                return Ok(OpenedContent::Stored(content));
            }
            if size == 0 {
                return self.empty(digest).await;
            }
            let start = DownloadStart {
                scope,
                origins: origins.clone(),
                lease: None,
                clean: false,
                preferred_parent: None,
            };
            let joins = self.running(digest).is_some();
            self.join_trace(digest);
            match self.running_or_started(digest, size, start).await {
                Ok(live) => {
                    // The running download may have started with worse sources.
                    for origin in origins.into_iter().filter(|_| joins) {
                        let _ = live.events.send(DownloadEvent::Supplied(origin)).await;
                    }
                    match limit {
                        Some(limit) => live.shared.pace.set_limit(limit),
                        None => live.shared.pace.lift_limit(),
                    }
                    Ok(OpenedContent::Arriving(self.follow(live)))
                }
                // The content may have been committed since the store lookup above.
                Err(error) => match self.inner.parts.store.get(digest) {
                    Some(content) => Ok(OpenedContent::Stored(content)),
                    None if matches!(error, StoreError::Full { .. }) => {
                        tracing::debug!(%digest, %error, "cannot store the content; passing it through");
                        Ok(OpenedContent::Bypass)
                    }
                    None => {
                        tracing::error!(%digest, %error, "cannot store the content; passing it through");
                        Ok(OpenedContent::Bypass)
                    }
                },
            }
        })
    }

    fn follow(&self, download: RunningDownload) -> DownloadFollower {
        let reader = self.inner.next_reader.fetch_add(1, Ordering::Relaxed);
        DownloadFollower::new(download.shared, download.events, reader)
    }

    /// The progress of a running download.
    pub fn running(&self, digest: &Digest) -> Option<Arc<SharedDownload>> {
        let cell = self.inner.live.lock().get(digest).cloned()?;
        Some(cell.get()?.shared.clone())
    }

    pub(crate) fn running_task(&self, digest: &Digest) -> Option<TaskId> {
        let cell = self.inner.live.lock().get(digest).cloned()?;
        Some(cell.get()?.task)
    }

    /// The download that children can read from. A window is found only by its `task`, since it
    /// holds no permit that would keep another registry from claiming a private digest.
    pub fn offered(&self, digest: &Digest, task: &TaskId) -> Option<PiecePlace> {
        self.running(digest)
            .map(PiecePlace::File)
            .or_else(|| Some(self.inner.members.window(task)?.place.clone()))
    }

    pub(crate) fn is_offering(&self, digest: &Digest) -> bool {
        self.running(digest).is_some() || self.inner.members.has_window(digest)
    }

    pub fn buffers(&self) -> &Buffers {
        &self.parts().buffers
    }

    /// Connects the current request's span with the download of `digest`: as its parent if a lease
    /// has started the download, else by a link.
    pub fn join_trace(&self, digest: &Digest) {
        if !traces::is_on() || orphans::adopt(digest) {
            return;
        }
        let cell = self.inner.live.lock().get(digest).cloned();
        if let Some(live) = cell.as_ref().and_then(|cell| cell.get()) {
            TraceParent::current().link(&live.trace);
        }
    }

    /// Records that these pieces were uploaded to children.
    pub fn copied(&self, digest: &Digest, task: &TaskId, pieces: Range<u32>) {
        self.send_to_member(digest, task, DownloadEvent::Copied { pieces });
    }

    /// Records that a client of a child still waits for all of the content.
    pub fn wanted(&self, digest: &Digest) {
        self.send_hint(digest, DownloadEvent::Wanted);
    }

    /// Records that clients of a child wait for these pieces.
    pub fn awaited(&self, digest: &Digest, pieces: AwaitedPieces) {
        self.send_hint(digest, DownloadEvent::Awaited(pieces));
    }

    /// Records whether children follow this download.
    pub fn followed(&self, digest: &Digest, task: &TaskId, has_children: bool) {
        self.send_to_member(digest, task, DownloadEvent::Followed { has_children });
    }

    /// Adds a source to a running download.
    pub async fn supply(&self, digest: &Digest, supply: ContentOrigin) {
        let cell = self.inner.live.lock().get(digest).cloned();
        if let Some(live) = cell.as_ref().and_then(|cell| cell.get()) {
            // Fails only if the download has ended.
            let _ = live.events.send(DownloadEvent::Supplied(supply)).await;
        }
    }

    fn send_to_member(&self, digest: &Digest, task: &TaskId, event: DownloadEvent) {
        match self.inner.members.window(task) {
            Some(window) => drop(window.events.try_send(event)),
            None => self.send_hint(digest, event),
        }
    }

    /// Sends a hint to a download. It is dropped if the queue is full, which is harmless.
    fn send_hint(&self, digest: &Digest, event: DownloadEvent) {
        let cell = self.inner.live.lock().get(digest).cloned();
        if let Some(live) = cell.as_ref().and_then(|cell| cell.get()) {
            let mut hints = live.hints.lock();
            if let Ok(room) = live.events.try_reserve()
                && hints.admit(Instant::now(), &event)
            {
                room.send(event);
            }
        }
    }

    /// Completes when the process drains and no download is under way any more.
    pub async fn idle(&self) {
        let parts = self.parts();
        parts
            .shutdown
            .cancellation()
            .run_until_cancelled(parts.parted.finished())
            .await;
        self.inner.tracker.close();
        self.inner.tracker.wait().await;
    }

    /// Starts downloads for the leases that schedulers grant unrequested, until the channel closes.
    pub async fn take_leases(
        self,
        mut leases: mpsc::Receiver<(HostId, Lease)>,
        blocked: Blocklist,
    ) {
        while let Some((scheduler, lease)) = leases.recv().await {
            let (downloads, blocked) = (self.clone(), blocked.clone());
            self.inner
                .parts
                .shutdown
                .spawn(async move { downloads.take_lease(scheduler, lease, &blocked).await });
        }
    }

    async fn take_lease(&self, scheduler: HostId, lease: Lease, blocked: &Blocklist) {
        let DownloadDependencies {
            store,
            swarm,
            shutdown,
            ..
        } = &self.inner.parts;
        // A seed has no credential for private content, whatever a scheduler asks.
        if lease.task.is_private_task() || blocked.in_all(&lease.task, lease.repositories.iter()) {
            return swarm
                .send_input(SessionInput::Declined(scheduler, lease))
                .await;
        }
        if store.size_of(&lease.task).is_some() {
            return swarm.send_input(SessionInput::Held(vec![lease.task])).await;
        }
        let start = DownloadStart {
            scope: DownloadScope::Public,
            origins: lease.repositories.iter().cloned().map(Into::into).collect(),
            // A lease without ranges only invites this node to join the download.
            lease: (!lease.ranges.is_empty()).then(|| (scheduler.clone(), lease.clone())),
            clean: false,
            preferred_parent: None,
        };
        let fresh = !self.inner.live.lock().contains_key(&lease.task);
        let trace = fresh.then(|| orphans::await_request(&lease.task, shutdown));
        let live = self.running_or_started(&lease.task, lease.size, start);
        match trace.unwrap_or_default().scope(live).await {
            Ok(live) if fresh && !lease.ranges.is_empty() => live.shared.keep_only_for_children(),
            Ok(live) if !fresh && !lease.ranges.is_empty() => {
                let _ = live
                    .events
                    .send(DownloadEvent::Scheduler(TaskEvent::Lease(lease)))
                    .await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(task = %lease.task, %error, "returning a lease: the store cannot take the content");
                swarm
                    .send_input(SessionInput::Declined(scheduler, lease))
                    .await;
            }
        }
    }

    async fn empty(&self, digest: &Digest) -> Result<OpenedContent, DownloadError> {
        let store = &self.inner.parts.store;
        store
            .put(digest, bytes::Bytes::new())
            .await
            .map_err(DownloadError::Store)?;
        Ok(store
            .get(digest)
            .map_or(OpenedContent::Bypass, OpenedContent::Stored))
    }

    async fn running_or_started(
        &self,
        digest: &Digest,
        size: u64,
        start: DownloadStart,
    ) -> Result<RunningDownload, StoreError> {
        let cell = self.inner.live.lock().entry(*digest).or_default().clone();
        let live = cell
            .get_or_try_init(|| self.start(digest, size, start))
            .await
            .cloned();
        if live.is_err() {
            self.forget(digest, &cell);
        }
        live
    }

    /// Removes `cell` after a failed start. It stays while another caller waits on it: that caller
    /// retries, and later ones must find its download.
    fn forget(&self, digest: &Digest, cell: &Arc<OnceCell<RunningDownload>>) {
        /// The references held by the map and by the caller.
        const OWN_REFERENCES: usize = 2;
        let mut live = self.inner.live.lock();
        let present = live.get(digest);
        if present.is_some_and(|present| Arc::ptr_eq(present, cell))
            && Arc::strong_count(cell) == OWN_REFERENCES
        {
            live.remove(digest);
        }
    }

    async fn start(
        &self,
        digest: &Digest,
        size: u64,
        start: DownloadStart,
    ) -> Result<RunningDownload, StoreError> {
        let scope = start.scope.clone();
        let partial = self.inner.parts.store.begin(digest, size).await?;
        let span = TraceSpan::start("download");
        let (live, context, inbox) = self.prepare(
            digest,
            &scope,
            start.origins.first(),
            partial,
            span.as_parent(),
        );
        let downloads = self.clone();
        let shared = live.shared.clone();
        let download = async move {
            let origins = driver::run(context.clone(), shared, start, inbox, span).await;
            let origins = retry_origins(&context.shared, origins);
            // Before another download of it can start.
            if origins.is_some() {
                downloads.record_mismatch(context.shared.digest);
            }
            let cell = downloads.inner.live.lock().remove(&context.shared.digest);
            drop(cell);
            let Some(origins) = origins else {
                return;
            };
            downloads
                .retry_from_upstream(scope, &context.shared.digest, size, origins)
                .await;
        };
        let tracked = self.inner.tracker.track_future(download);
        self.inner.parts.shutdown.spawn(tracked);
        Ok(live)
    }

    fn record_mismatch(&self, digest: Digest) {
        let mut mismatched = self.inner.mismatched.lock();
        mismatched.truncate(MAX_MISMATCHED - 1);
        mismatched.push_front(digest);
    }

    /// Retries from upstream only, after a digest mismatch whose cause is unknown.
    async fn retry_from_upstream(
        &self,
        scope: DownloadScope,
        digest: &Digest,
        size: u64,
        origins: Vec<ContentOrigin>,
    ) {
        let Ok(partial) = self.inner.parts.store.begin(digest, size).await else {
            return;
        };
        let span = TraceSpan::start("download");
        let (live, context, inbox) =
            self.prepare(digest, &scope, origins.first(), partial, span.as_parent());
        let shared = live.shared.clone();
        match self.inner.live.lock().entry(*digest) {
            // A client has already started a new download, which is as good.
            Entry::Occupied(_) => return,
            Entry::Vacant(vacant) => vacant.insert(Arc::new(OnceCell::new_with(Some(live)))),
        };
        let start = DownloadStart {
            scope,
            origins,
            lease: None,
            clean: true,
            preferred_parent: None,
        };
        driver::run(context, shared, start, inbox, span).await;
        self.inner.live.lock().remove(digest);
    }

    /// Builds the shared progress and the driver's context for a download into `partial`.
    fn prepare(
        &self,
        digest: &Digest,
        scope: &DownloadScope,
        origin: Option<&ContentOrigin>,
        partial: PartialContent,
        trace: TraceParent,
    ) -> (RunningDownload, Arc<DownloadContext>, DownloadInbox) {
        let meter = self.measure(*digest, origin);
        let shared = Arc::new(SharedDownload::new(*digest, partial));
        meter.received(ByteSource::Store, shared.held_bytes());
        if !shared.own_pieces.lock().is_empty() {
            shared
                .provenance
                .add_source(&unrecorded_senders(&self.parts().store, digest));
        }
        let place = PiecePlace::File(shared.clone());
        let (context, inbox) = self.context(scope, shared.progress.clone(), place, meter);
        let live = RunningDownload {
            shared,
            events: context.events.clone(),
            hints: Arc::default(),
            task: context.task,
            trace,
        };
        (live, Arc::new(context), inbox)
    }

    fn context(
        &self,
        scope: &DownloadScope,
        shared: Arc<DownloadProgress>,
        place: PiecePlace,
        meter: Box<dyn ObservedDownload>,
    ) -> (DownloadContext, DownloadInbox) {
        let parts = &self.inner.parts;
        let digest = shared.digest;
        meter.observe(shared.waits.clone());
        let follows_mismatch = self.inner.mismatched.lock().contains(&digest);
        shared.view().follows_mismatch = follows_mismatch;
        // Without a key, no access can be proved.
        let uses_source = !follows_mismatch && !matches!(scope, DownloadScope::Node);
        let source = parts.source.as_ref().filter(|_| uses_source);
        let (events, incoming) = mpsc::channel(driver::EVENTS);
        let (stops, stopped) = mpsc::channel(1);
        let priority = SharedPriority::default();
        let bandwidth = parts.bandwidth.with_priority(&priority);
        let unlimited = Bandwidth::default().with_priority(&priority);
        let context = DownloadContext {
            shared,
            place,
            events,
            stops,
            // The upstream reader applies the limits itself, so that the download knows when it is
            // throttled.
            upstreams: parts.upstreams.clone().limited(unlimited).for_download(),
            sourced: source.map(|it| it.begin()),
            store: parts.store.clone(),
            swarm: parts.swarm.clone(),
            peers: scope.client(&parts.peers),
            task: scope.task(&digest),
            scope: scope.clone(),
            buffers: parts.buffers.clone(),
            _buffer_reuse: parts.buffers.reuse(),
            bandwidth,
            priority,
            credentials: parts.kind.client_credentials().cloned(),
            signer: parts.signer.clone(),
            signers: RwLock::default(),
            trusted_runs: Mutex::default(),
            unannounced_writes: tokio::sync::RwLock::default(),
            metrics: parts.metrics.clone(),
            meter,
            activity: parts.activity.clone(),
            parted: parts.parted.clone(),
            members: self.inner.members.clone(),
            intake: parts.intake.clone(),
            shutdown: parts.shutdown.clone(),
        };
        let inbox = DownloadInbox {
            events: incoming,
            stops: stopped,
        };
        (context, inbox)
    }
}

/// The sources for a retry after a digest mismatch, with those already read last; `None` if there
/// was no mismatch.
fn retry_origins(
    shared: &DownloadProgress,
    origins: Vec<ContentOrigin>,
) -> Option<Vec<ContentOrigin>> {
    let view = shared.view();
    if !matches!(
        view.phase,
        SharedDownloadPhase::Failed(DownloadFailure::Mismatch)
    ) {
        return None;
    }
    let (read, mut others): (Vec<_>, Vec<_>) = origins
        .into_iter()
        .partition(|origin| view.read_at.contains(origin));
    others.extend(read);
    Some(others)
}

#[cfg(test)]
mod tests;
