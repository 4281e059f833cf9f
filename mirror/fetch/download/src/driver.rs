//! The asynchronous half of a download: waits for events, passes them to [`DownloadState`], and
//! carries out the resulting actions.

mod in_window;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_peer_client::peers::WantedHashes;
use darner_mirror_peer_client::sessions::{SessionInput, TaskEvent};
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadActivity, DownloadEvent, DownloadState, LaterRequests, Leeway,
    PlainReadOrders,
};
use darner_mirror_store::StoreError;
use darner_proto::file::ContentOrigin;
use darner_proto::id::{Host, HostId, Role};
use darner_proto::name::RegistryName;
use darner_proto::peer::Priority;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, Lease, LeaseClaim, Outcome, SchedulerMessage};
use darner_service::beat;
use darner_service::traces::{self, TraceParent, TraceSpan};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::context::{DownloadContext, repositories};
use crate::shared::{DownloadFailure, SharedDownload, SharedDownloadPhase};
use crate::{DownloadScope, fetch, read, restore, seed_signature};
pub(crate) use in_window::{WindowDriver, run_in_window};

/// The resolution of a download's timers.
const TICK: Duration = Duration::from_millis(100);
/// A new download starts no background work for this long: its client, or a child, is about to say
/// what it needs first.
const BACKGROUND_DELAY: Duration = Duration::from_millis(20);
/// Capacity of the driver's event queue. Transfers block when it is full.
pub(crate) const EVENTS: usize = 512;

/// What transfers and clients send to the driver.
#[derive(Debug)]
pub(crate) struct DownloadInbox {
    pub(crate) events: mpsc::Receiver<DownloadEvent>,
    pub(crate) stops: mpsc::Receiver<DownloadFailure>,
}

/// The start parameters of a download into the store.
#[derive(Debug)]
pub(crate) struct DownloadStart {
    pub(crate) scope: DownloadScope,
    pub(crate) origins: Vec<ContentOrigin>,
    /// The lease that started the download, if any, and the scheduler that granted it.
    pub(crate) lease: Option<(HostId, Lease)>,
    /// Read from upstream only, because the previous attempt had a digest mismatch.
    pub(crate) clean: bool,
    /// See [`DownloadState::prefer_parent`].
    pub(crate) preferred_parent: Option<HostId>,
}

/// The time for which the process has been running since a download began.
struct RunningTime {
    now: Duration,
    read_at: Instant,
}

impl RunningTime {
    fn start() -> Self {
        Self {
            now: Duration::ZERO,
            read_at: Instant::now(),
        }
    }

    fn now(&mut self) -> Duration {
        let before = std::mem::replace(&mut self.read_at, Instant::now());
        self.now +=
            (self.read_at - before).min(darner_mirror_piece_planner::download::MAX_CLOCK_STEP);
        self.now
    }
}

struct DownloadDriver {
    context: Arc<DownloadContext>,
    state: DownloadState,
    window: Option<WindowDriver>,
    links: HashMap<HostId, CancellationToken>,
    fetches: HashMap<u64, CancellationToken>,
    reads: HashMap<u64, CancellationToken>,
    plain_read: watch::Sender<Option<PlainReadOrders>>,
    /// One span for all transfers from a parent. Empty if traces are off.
    parent_spans: HashMap<HostId, TraceSpan>,
    /// The number of running downloads last reported to the download.
    running_downloads: u32,
    /// The leeway last reported to the download.
    leeway: Leeway,
    /// The best that was found so far: a client that reads in parts has no request open between
    /// them.
    later_requests: LaterRequests,
}

/// Runs a download into the store to its end, and returns its sources. The view's phase holds the
/// outcome.
pub(crate) async fn run(
    context: Arc<DownloadContext>,
    shared: Arc<SharedDownload>,
    start_params: DownloadStart,
    inbox: DownloadInbox,
    span: TraceSpan,
) -> Vec<ContentOrigin> {
    let _membership = context.members.join_for_store(context.task).await;
    let running = context.activity.begin_download();
    context.metrics.began();
    span.text("darner.digest", shared.digest);
    span.count("darner.size", shared.geometry.size());
    let (ended, origins) = span
        .scope(download(context.clone(), &shared, start_params, inbox))
        .await;
    let outcome = match ended {
        Ok(()) => finish(&context, &shared).await,
        Err(ended) => Err(ended),
    };
    let reported = match outcome {
        Ok(()) => Outcome::Complete,
        Err(DownloadFailure::Unwanted) => {
            tracing::info!(task = %shared.digest, "download stopped, since nothing waits for it");
            shared.fail(DownloadFailure::Unwanted);
            Outcome::Abandoned
        }
        Err(ended) => {
            if ended == DownloadFailure::Mismatch {
                back_off_from_mirrors(&context);
            }
            tracing::warn!(task = %shared.digest, ?ended, "download failed");
            span.fail(ended);
            shared.fail(ended);
            Outcome::Failed
        }
    };
    drop(running);
    context.metrics.ended(reported);
    context
        .report(SessionInput::Leave(context.task, reported))
        .await;
    if reported == Outcome::Complete && shared.partial.has_untrusted_hashes() {
        seed_signature::request(&context, &origins);
    }
    origins
}

/// Makes the next read go to the registries themselves instead of their configured mirrors, or the
/// relay.
pub(crate) fn back_off_from_mirrors(context: &DownloadContext) {
    if let Some(sourced) = &context.sourced {
        sourced.mismatched();
    }
    let read_at = context.shared.view().read_at.clone();
    for repository in repositories(&read_at) {
        if let Some(upstream) = context.upstreams.get(&repository.registry) {
            upstream.back_off_from_mirrors();
        }
    }
}

/// Verifies the whole digest once every piece is held, then commits the content to the store.
async fn finish(context: &DownloadContext, shared: &SharedDownload) -> Result<(), DownloadFailure> {
    context
        .shared
        .waits
        .set_activity(DownloadActivity::Verifying);
    context.meter.completed();
    match shared.partial.verify().await {
        Ok(()) => {}
        // The store has discarded it.
        Err(StoreError::Mismatch { .. }) => return Err(DownloadFailure::Mismatch),
        Err(StoreError::Stopping) => return Err(DownloadFailure::Stopping),
        Err(error) => {
            tracing::error!(task = %shared.digest, %error, "cannot read back the downloaded content");
            return Err(DownloadFailure::Store);
        }
    }
    shared.change(|view| view.phase = SharedDownloadPhase::Verified);
    if context.scope.is_public() {
        context
            .store
            .add_senders(&shared.digest, &shared.senders().unwrap_or_default());
    }
    let runs = shared
        .partial
        .runs_of(&PieceSet::full(shared.geometry.pieces()));
    let runs = context
        .signer
        .join(&shared.digest, shared.geometry.size(), runs);
    shared.partial.store_piece_map(&runs);
    match shared.partial.clone().commit().await {
        Ok(content) => {
            shared.change(|view| view.phase = SharedDownloadPhase::Stored(content));
            Ok(())
        }
        Err(error) => {
            tracing::error!(task = %shared.digest, %error, "verified content cannot be committed");
            Err(DownloadFailure::Store)
        }
    }
}

async fn download(
    context: Arc<DownloadContext>,
    shared: &Arc<SharedDownload>,
    start_params: DownloadStart,
    inbox: DownloadInbox,
) -> (Result<(), DownloadFailure>, Vec<ContentOrigin>) {
    let mut restoring = shared.partial.unchecked();
    let held = shared.partial.held();
    restoring.subtract(&held);
    // No other node is to read what is on this disk.
    let mut on_disk = held.clone();
    on_disk.union(&restoring);
    if held.is_full() {
        return (Ok(()), start_params.origins);
    }
    let join = Join {
        task: context.task,
        size: shared.geometry.size(),
        repositories: context.repositories_for_scheduler(&start_params.origins),
        window: None,
        held: on_disk,
        lease: start_params.lease.as_ref().map(|(_, lease)| LeaseClaim {
            lease: lease.lease,
            ranges: lease.ranges.clone(),
        }),
    };
    let mut driver = DownloadDriver::new(context.clone(), held, start_params.origins);
    driver.restore(shared, restoring);
    if let Some(parent) = start_params.preferred_parent {
        driver.state.prefer_parent(parent);
    }
    driver.update_later_requests().await;
    let (scheduler_events, reads_alone) = match context.scope {
        DownloadScope::Node => (mpsc::channel(1).1, true),
        _ => (context.swarm.join(join).await, start_params.clean),
    };
    if let Some((scheduler, lease)) = start_params.lease {
        // Only after the join is it known whether this scheduler is responsible for the task.
        let leased = SessionInput::Received(scheduler, SchedulerMessage::Lease(lease));
        context.swarm.send_input(leased).await;
    }
    let mut actions = driver.update_priority(Duration::ZERO);
    actions.extend(driver.state.start(Duration::ZERO, reads_alone));
    let ended = drive(&mut driver, actions, scheduler_events, inbox).await;
    (ended, driver.state.origins().to_vec())
}

/// Carries out the first `actions`, and those of all events until the download ends.
async fn drive(
    driver: &mut DownloadDriver,
    mut actions: Vec<DownloadAction>,
    mut scheduler_events: mpsc::Receiver<TaskEvent>,
    inbox: DownloadInbox,
) -> Result<(), DownloadFailure> {
    let DownloadInbox {
        mut events,
        mut stops,
    } = inbox;
    let context = driver.context.clone();
    let mut clock = RunningTime::start();
    let mut tick = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    let mut cancelled = std::pin::pin!(context.shutdown.cancelled());
    let ended = loop {
        let now = clock.now();
        actions.extend(driver.update_priority(now));
        driver.record_cluster_finding();
        actions.extend(driver.share(now));
        actions.extend(driver.follow_window(now));
        context.place.await_states(driver.state.awaiting_states());
        if let Some(end) = driver.carry_out_all(actions).await {
            break end;
        }
        driver.publish_activity(now);
        // A busy parent can be asked again sooner than the next tick.
        let delayed = (now < BACKGROUND_DELAY).then_some(BACKGROUND_DELAY);
        let wake = driver.state.wake_at().into_iter().chain(delayed).min();
        let pause = wake.unwrap_or_default().saturating_sub(clock.now());
        let event = tokio::select! {
            Some(mut event) = scheduler_events.recv() => {
                // Any member can name a repository, to which the digest and a credential would go.
                if let TaskEvent::Lease(lease) = &mut event {
                    lease.repositories.retain(|_| context.scope.is_public());
                }
                driver.update_signers(&mut event);
                DownloadEvent::Scheduler(event)
            }
            Some(event) = events.recv() => event,
            Some(ended) = stops.recv() => break Err(ended),
            () = &mut tick => {
                tick.as_mut().reset(beat::within(TICK));
                // What was received stays on disk for the next start.
                if context.shutdown.is_draining()
                    && !driver.state.has_readers()
                    && !context.parted.is_under_way(&context.shared.digest)
                {
                    break Err(DownloadFailure::Stopping);
                }
                if driver.is_unwanted(clock.now()) {
                    break Err(DownloadFailure::Unwanted);
                }
                driver.update_cluster_condition();
                driver.state.set_own_wait(context.shared.waits.own_wait());
                let lacks_cpu = driver.state.may_try_ranges() && context.intake.lacks_cpu();
                driver.state.set_lacks_cpu(lacks_cpu);
                DownloadEvent::Tick
            }
            () = tokio::time::sleep(pause), if wake.is_some() => DownloadEvent::Tick,
            () = &mut cancelled => break Err(DownloadFailure::Stopping),
        };
        driver.forget_ended(&event);
        if matches!(event, DownloadEvent::Supplied(_)) {
            driver.update_later_requests().await;
        }
        if matches!(event, DownloadEvent::ReadBytes { .. }) && driver.state.reads_for_all() {
            context.shared.view().last_byte_at = Some(Instant::now());
        }
        actions = driver.state.apply(clock.now(), event);
    };
    driver.cancel_all();
    context.place.await_states(0..0);
    ended
}

impl DownloadDriver {
    fn new(context: Arc<DownloadContext>, held: PieceSet, origins: Vec<ContentOrigin>) -> Self {
        let me = context.swarm.me().id.clone();
        let (task, geometry) = (context.task, context.shared.geometry);
        let mut state = DownloadState::new(Duration::ZERO, task, me, held, geometry, origins);
        state.set_location(context.swarm.me());
        Self {
            state,
            window: None,
            leeway: Leeway::Full,
            later_requests: LaterRequests::Doubtful,
            context,
            links: HashMap::new(),
            fetches: HashMap::new(),
            reads: HashMap::new(),
            plain_read: watch::Sender::default(),
            parent_spans: HashMap::new(),
            running_downloads: 0,
        }
    }

    /// Tells the node whether clients wait for this download, and the download what the node allows
    /// it.
    fn update_priority(&mut self, now: Duration) -> Vec<DownloadAction> {
        let (context, need) = (&self.context, self.state.need());
        context.priority.set(need);
        let size = context.shared.geometry.size();
        let mut leeway = context.activity.update(Instant::now(), need, size);
        if now < BACKGROUND_DELAY {
            leeway = Leeway::Paused;
        }
        if std::mem::replace(&mut self.leeway, leeway) == leeway {
            return Vec::new();
        }
        self.state.apply(now, DownloadEvent::Leeway(leeway))
    }

    fn is_unwanted(&self, now: Duration) -> bool {
        let shared = &self.context.shared;
        let is_awaited =
            self.state.need().is_awaited() || self.context.parted.is_under_way(&shared.digest);
        let has_children = self.context.swarm.me().role == Role::Seed && self.state.has_children();
        shared
            .interest
            .lock()
            .has_ended(now, is_awaited, has_children)
    }

    /// Called when a client has joined, which may have a login.
    async fn update_later_requests(&mut self) {
        let origin = self.state.origins().first();
        let found = read::later_requests(&self.context, origin).await;
        if let Some(delay) = read::sample_delay(&self.context, origin).await {
            self.state.set_sample_delay(delay);
        }
        self.later_requests = self.later_requests.max(found);
        self.state.set_later_requests(self.later_requests);
    }

    /// Starts to check the pieces that an earlier process wrote.
    fn restore(&mut self, shared: &Arc<SharedDownload>, pieces: PieceSet) {
        if !pieces.is_empty() {
            self.state.set_restoring(pieces.clone());
            let stop = self.context.shutdown.cancellation();
            self.spawn(
                stop,
                restore::restore(self.context.clone(), shared.clone(), pieces),
            );
        }
    }

    fn publish_activity(&self, now: Duration) {
        let activity = self.state.download_activity();
        // Every download begins with a pause, while it looks for parents.
        let is_paused = matches!(
            activity,
            DownloadActivity::Paused | DownloadActivity::ReadPaused
        );
        if !is_paused || now >= BACKGROUND_DELAY {
            self.context.shared.waits.set_activity(activity);
        }
        if activity.is_reader() {
            self.context.shared.note(|view| view.has_reader = true);
        }
    }

    /// The registry of the best source; `None` for a file.
    fn registry(&self) -> Option<&RegistryName> {
        let repository = self.state.origins().first()?.repository()?;
        Some(&repository.registry)
    }

    fn update_cluster_condition(&mut self) {
        let DownloadContext { swarm, peers, .. } = &*self.context;
        let condition = swarm.condition(peers, self.registry());
        self.state.set_cluster_condition(condition);
    }

    fn record_cluster_finding(&mut self) {
        if let Some(finding) = self.state.take_cluster_finding() {
            self.context
                .swarm
                .failures()
                .record(finding, self.registry());
        }
    }

    /// Tells the download how many downloads share this node, if that has changed.
    fn share(&mut self, now: Duration) -> Vec<DownloadAction> {
        let downloads = self.context.activity.running_downloads().max(1);
        if std::mem::replace(&mut self.running_downloads, downloads) == downloads {
            return Vec::new();
        }
        self.state
            .apply(now, DownloadEvent::RunningDownloads { downloads })
    }

    /// Trusts the signers that the scheduler names. Without a scheduler, the earlier signers and
    /// the owners are trusted. So are the parents, as in a cluster without seeds, if the seeds
    /// decline every source.
    fn update_signers(&self, event: &mut TaskEvent) {
        let key_of = |host: &Host| Some((host.id.clone(), host.signing_key?));
        let is_declined = |origin: &ContentOrigin| {
            origin
                .repository()
                .is_some_and(|it| self.context.swarm.seeds_decline(it))
        };
        let origins = self.state.origins();
        let mut trusted = self.context.signers.write();
        match event {
            TaskEvent::Parents {
                signers, parents, ..
            } => {
                if !origins.is_empty() && origins.iter().all(is_declined) {
                    signers.extend(parents.iter().filter_map(|parent| key_of(&parent.host)));
                }
                trusted.0.extend(signers.iter().cloned());
            }
            TaskEvent::NoScheduler { owners, .. } => {
                trusted.0.extend(owners.iter().filter_map(key_of));
            }
            _ => {}
        }
    }

    async fn carry_out_all(
        &mut self,
        actions: Vec<DownloadAction>,
    ) -> Option<Result<(), DownloadFailure>> {
        for action in actions {
            let end = self.carry_out(action).await;
            if end.is_some() {
                return end;
            }
        }
        None
    }

    /// Returns `Some` if the action ends the download.
    async fn carry_out(&mut self, action: DownloadAction) -> Option<Result<(), DownloadFailure>> {
        let context = self.context.clone();
        match action {
            DownloadAction::Subscribe(parent) => self.subscribe(parent, WantedHashes::Known),
            DownloadAction::RequestHashes(parent) => self.subscribe(parent, WantedHashes::Computed),
            DownloadAction::Unsubscribe(parent) => {
                self.parent_spans.remove(&parent);
                cancel(&mut self.links, &parent);
            }
            DownloadAction::Fetch {
                request,
                parent,
                want,
                priority,
            } => {
                let stop = self.new_cancel_token(|driver| &mut driver.fetches, request);
                let trace = self.span_of(&parent);
                self.spawn(
                    stop,
                    trace.scope(fetch::fetch(context, request, parent, want, priority)),
                );
            }
            DownloadAction::CancelFetch(request) => cancel(&mut self.fetches, &request),
            DownloadAction::TellAwaited { parent, pieces } => {
                self.spawn(context.shutdown.cancellation(), async move {
                    context
                        .peers
                        .tell_awaited(&parent, &context.task, &pieces)
                        .await;
                });
            }
            DownloadAction::Read {
                read,
                pieces,
                origins,
                is_additional,
                is_parallel,
                is_plain,
            } => {
                let stop = self.new_cancel_token(|driver| &mut driver.reads, read);
                let request = read::ReadRequest {
                    read,
                    pieces,
                    is_additional,
                    is_parallel,
                    is_plain,
                    orders: self.plain_read.subscribe(),
                };
                self.spawn(stop, read::read(context, request, origins));
            }
            DownloadAction::SteerPlainRead(orders) => {
                self.plain_read.send_replace(Some(orders));
            }
            DownloadAction::Probe { read, origins } => {
                let stop = self.new_cancel_token(|driver| &mut driver.reads, read);
                self.spawn(stop, read::probe(context, origins));
            }
            DownloadAction::CancelRead(read) => cancel(&mut self.reads, &read),
            DownloadAction::Report(input) => context.report(input).await,
            DownloadAction::ReportCorrupt(parent) => {
                let stop = context.shutdown.cancellation();
                self.spawn(stop, async move {
                    context.peers.report_corrupt(&parent, &context.task).await
                });
            }
            DownloadAction::MarkUntrusted => {
                if !context.place.mark_untrusted().await {
                    return Some(Err(DownloadFailure::Store));
                }
            }
            DownloadAction::Complete => return Some(Ok(())),
            DownloadAction::Fail(failure) => return Some(Err(DownloadFailure::Source(failure))),
        }
        None
    }

    fn subscribe(&mut self, parent: Host, hashes: WantedHashes) {
        let stop = self.new_cancel_token(|driver| &mut driver.links, parent.id.clone());
        let (context, origins) = (self.context.clone(), self.state.origins().to_vec());
        let trace = self.span_of(&parent);
        let priority = if self.state.awaits_all() {
            Priority::Awaited
        } else {
            Priority::Background
        };
        self.spawn(
            stop,
            trace.scope(fetch::subscribe(context, parent, origins, priority, hashes)),
        );
    }

    fn span_of(&mut self, parent: &Host) -> TraceParent {
        if !traces::is_on() {
            return TraceParent::default();
        }
        let span = self
            .parent_spans
            .entry(parent.id.clone())
            .or_insert_with(|| {
                let span = TraceSpan::start("receive from parent");
                span.text("darner.peer", &parent.id);
                span.text("darner.source", ServedFrom::of(parent).as_str());
                span
            });
        span.as_parent()
    }

    fn new_cancel_token<K: std::hash::Hash + Eq>(
        &mut self,
        tokens: impl FnOnce(&mut Self) -> &mut HashMap<K, CancellationToken>,
        key: K,
    ) -> CancellationToken {
        let stop = self.context.shutdown.cancellation().child_token();
        if let Some(old) = tokens(self).insert(key, stop.clone()) {
            old.cancel();
        }
        stop
    }

    /// Drops the cancellation tokens of finished transfers; a large blob has thousands.
    fn forget_ended(&mut self, event: &DownloadEvent) {
        match event {
            DownloadEvent::RequestEnded { request, .. } => drop(self.fetches.remove(request)),
            DownloadEvent::ReadEnded { read, .. } | DownloadEvent::NoRoom { read } => {
                drop(self.reads.remove(read));
            }
            _ => {}
        }
    }

    fn spawn(&self, stop: CancellationToken, transfer: impl Future<Output = ()> + Send + 'static) {
        // Boxed, or the task would have room for it twice.
        let transfer = Box::pin(transfer);
        self.context.shutdown.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = transfer => {}
            }
        });
    }

    fn cancel_all(&mut self) {
        let links = self.links.values();
        for stop in links
            .chain(self.fetches.values())
            .chain(self.reads.values())
        {
            stop.cancel();
        }
    }
}

fn cancel<K: std::hash::Hash + Eq>(tokens: &mut HashMap<K, CancellationToken>, key: &K) {
    if let Some(stop) = tokens.remove(key) {
        stop.cancel();
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_piece_planner::download::RequestEnd;

    use super::*;
    use crate::tests::downloads;

    #[tokio::test]
    async fn transfers_that_have_ended_leave_nothing_behind() {
        let directory = tempfile::tempdir().unwrap();
        let downloads = downloads(directory.path());
        let (digest, size) = (darner_proto::digest::Digest::sha256(b"x"), 64 << 20);
        let partial = downloads.parts().store.begin(&digest, size).await.unwrap();
        let (live, context, _) = downloads.prepare(
            &digest,
            &DownloadScope::Public,
            None,
            partial,
            TraceParent::default(),
        );
        let held = live.shared.partial.held();
        let mut driver = DownloadDriver::new(context, held, Vec::new());
        for number in 0..3 {
            driver.new_cancel_token(|driver| &mut driver.fetches, number);
            driver.new_cancel_token(|driver| &mut driver.reads, number);
        }
        let end = RequestEnd::Done;
        driver.forget_ended(&DownloadEvent::RequestEnded { request: 0, end });
        driver.forget_ended(&DownloadEvent::ReadEnded {
            read: 1,
            result: Ok(()),
        });
        driver.forget_ended(&DownloadEvent::NoRoom { read: 2 });
        assert!(driver.fetches.keys().all(|request| *request != 0));
        assert_eq!(driver.reads.keys().collect::<Vec<_>>(), [&0]);
    }
}
