//! Carries out the manager's preheating orders: downloads images and files to this node before
//! clients request them, and reports the progress.
//!
//! Private images are read with the node's own credentials, see `Caller::operator`.
//!
//! When an order is withdrawn, its downloads end, except those that a client or another order waits
//! for. An order for an image is done when the store holds its manifest and all of its blobs,
//! checked by digest; one for a file, when the store holds the version that its host had when the
//! order began. An order that unpacks then hands the image to the host's unpacker.
//!
//! The signature in a file's URL must be valid until the last node has begun. The store protects
//! pinned images only after this node has reached the manager, and private ones only if it has
//! credentials.

mod failure;
mod pins;
mod record;
mod resolve;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::ContentService;
use darner_mirror_files::service::FileService;
use darner_mirror_limits::bandwidth::BandwidthLimit;
use darner_mirror_records::PullRecorder;
use darner_mirror_upstream::Upstreams;
use darner_proto_reports::preheat::{
    MAX_IN_TRANSFER, Order, OrderId, OrderOutcome, OrderProgress, OrderReport, OrderStage,
    OrderTarget,
};
use darner_service::pre_pull_unpacker::UnpackerConnection;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_directory::orders::Orders;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};

use failure::PreheatError;
use pins::PinnedContent;
use record::PreheatRecord;
use resolve::PreheatContent;

/// Blobs of one image that are downloaded at the same time: as many as containerd fetches, so that
/// an order is no heavier than a pull.
const MAX_CONCURRENT_BLOBS: usize = MAX_IN_TRANSFER;
/// The interval at which the progress of downloads is read: that of keep-alives.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// An order without progress for this long fails, and is retried later.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub(crate) struct Preheater {
    content: ContentService,
    files: FileService,
    pulls: PullRecorder,
    upstreams: Upstreams,
    /// The socket of the unpacker.
    unpacker: PathBuf,
    pinned: Arc<Mutex<PinnedContent>>,
}

/// The reports on all orders, and the running ones.
#[derive(Debug, Default)]
struct OrderBoard {
    reports: BTreeMap<OrderId, OrderReport>,
    running: HashMap<OrderId, AbortHandle>,
    /// Bandwidth limits by job.
    limits: HashMap<String, (NonZeroU64, BandwidthLimit)>,
}

impl Preheater {
    pub(crate) fn new(
        content: ContentService,
        files: FileService,
        pulls: PullRecorder,
        upstreams: Upstreams,
        unpacker: PathBuf,
    ) -> Self {
        Self {
            content,
            files,
            pulls,
            upstreams,
            unpacker,
            pinned: Arc::default(),
        }
    }

    /// Follows the changes of `orders` until the process drains.
    pub(crate) async fn carry_out(self, orders: Orders, shutdown: ProcessShutdown) {
        let board = Arc::new(Mutex::new(OrderBoard::default()));
        let mut given = orders.watch();
        let mut pins = orders.pins();
        // Handle the orders that are there already.
        given.mark_changed();
        loop {
            tokio::select! {
                changed = given.changed() => if changed.is_err() { break },
                changed = pins.changed() => if changed.is_err() { break },
                () = shutdown.draining() => break,
            }
            let now = given.borrow_and_update().clone();
            self.change_pins(|pinned| pinned.select(&pins.borrow_and_update()));
            let fresh = board.lock().retain_orders(&now);
            for order in fresh {
                let id = order.id.clone();
                let limit = board.lock().limit(&order);
                let running = self.begin(order, limit, board.clone(), orders.clone(), &shutdown);
                board.lock().running.insert(id, running);
            }
            orders.set_reports(board.lock().reports.values().cloned().collect());
        }
        for running in board.lock().running.values() {
            running.abort();
        }
    }

    fn begin(
        &self,
        order: Order,
        limit: Option<BandwidthLimit>,
        board: Arc<Mutex<OrderBoard>>,
        orders: Orders,
        shutdown: &ProcessShutdown,
    ) -> AbortHandle {
        let preheat = self.clone();
        let carried_out = async move {
            let record = |progress, outcome| {
                let mut board = board.lock();
                board.record(&order.id, progress, outcome);
                orders.set_reports(board.reports.values().cloned().collect());
            };
            match &order.target {
                OrderTarget::TagCheck(image) => match preheat.check_tag(image).await {
                    Ok(manifest) => record(
                        OrderProgress {
                            manifest,
                            ..OrderProgress::default()
                        },
                        OrderOutcome::Done,
                    ),
                    Err(failure) => record(OrderProgress::default(), failure.outcome()),
                },
                _ => preheat.run_order(&order, limit, record).await,
            }
        };
        shutdown.spawn(carried_out).abort_handle()
    }

    async fn run_order(
        &self,
        order: &Order,
        limit: Option<BandwidthLimit>,
        record: impl Fn(OrderProgress, OrderOutcome),
    ) {
        let (job, attempt) = (&order.id.job, order.id.attempt);
        tracing::info!(job, what = %order.target, attempt, "preheating");
        let running = |progress| record(progress, OrderOutcome::Running);
        let pull = PreheatRecord::new(&self.pulls, order);
        let downloaded = self.download_all(order, limit, &pull, &running).await;
        let (mut progress, mut result) = match downloaded.inspect_err(|error| pull.fail(error)) {
            Ok(progress) => (progress, Ok(())),
            Err(failure) => (OrderProgress::default(), Err(failure)),
        };
        if let Some(image) = order.target.runtime_name().filter(|_| order.unpack)
            && result
                .as_ref()
                .err()
                .is_none_or(PreheatError::spares_runtime)
        {
            progress.stage = OrderStage::Unpack;
            match UnpackerConnection::connect(&self.unpacker).await {
                Ok(Some(unpacker)) => {
                    running(progress.clone());
                    result = unpacker.request(&image).await.map_err(PreheatError::Unpack);
                }
                Ok(None) => progress.stage = OrderStage::NoUnpacker,
                Err(error) => result = Err(PreheatError::Unpack(error)),
            }
        }
        match result {
            Ok(()) => {
                tracing::info!(what = %order.target, bytes = progress.bytes, "preheated");
                record(progress, OrderOutcome::Done);
            }
            Err(failure) => {
                tracing::warn!(what = %order.target, why = with_causes(&failure), "preheating failed");
                record(progress, failure.outcome());
            }
        }
    }

    fn change_pins(&self, change: impl FnOnce(&mut PinnedContent)) {
        // Locked throughout, so that the stores get changes in their order.
        let mut pinned = self.pinned.lock();
        change(&mut pinned);
        self.content.set_pinned(pinned.digests());
    }

    async fn download_all(
        &self,
        order: &Order,
        limit: Option<BandwidthLimit>,
        pull: &PreheatRecord<'_>,
        record: impl Fn(OrderProgress),
    ) -> Result<OrderProgress, PreheatError> {
        let wanted = match &order.target {
            OrderTarget::Image {
                image,
                platform,
                tag,
            } => {
                let platform = platform.as_ref();
                let registry = &image.repository.registry;
                let _admitted = order
                    .by_operator
                    .then(|| self.upstreams.admit_for_operator(registry));
                let resolving = Box::pin(self.image(image, platform, tag.as_ref()));
                pull.resolving(resolving).await?
            }
            OrderTarget::File(url) => self.file(url).await?,
            OrderTarget::TagCheck(_) => PreheatContent::default(),
        };
        let all = wanted.manifests.iter().chain(wanted.blobs.values());
        let digests = all.map(|content| content.digest).collect();
        self.change_pins(|pinned| pinned.resolved(&order.id, digests));
        let _counted = pull.count_downloads(&wanted);
        let blobs = wanted.blobs.clone().into_values();
        let blobs = blobs.map(|blob| {
            pull.fetching(blob.clone(), Box::pin(self.fetch_blob(blob, limit.clone())))
        });
        let mut in_flight = stream::iter(blobs).buffer_unordered(MAX_CONCURRENT_BLOBS);
        let mut completed = HashSet::new();
        let mut progress_timer = interval(PROGRESS_INTERVAL);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut last, mut progressed_at) = (OrderProgress::default(), Instant::now());
        loop {
            tokio::select! {
                finished = in_flight.next() => match finished {
                    Some(finished) => { completed.insert(finished?); }
                    None => break,
                },
                _ = progress_timer.tick() => {}
            }
            let now = wanted.progress(&self.content, &completed);
            if now != last {
                (last, progressed_at) = (now.clone(), Instant::now());
                record(now);
            } else if progressed_at.elapsed() > STALL_TIMEOUT {
                return Err(PreheatError::Stalled);
            }
        }
        for content in wanted.manifests.iter().chain(wanted.blobs.values()) {
            self.content.require_stored(content)?;
        }
        if let OrderTarget::Image {
            platform: Some(platform),
            ..
        } = &order.target
        {
            self.check_platform(&wanted, platform)?;
        }
        Ok(wanted.progress(&self.content, &completed))
    }
}

impl OrderBoard {
    /// Drops orders that are no longer in `orders`, and returns the new ones.
    fn retain_orders(&mut self, orders: &[Order]) -> Vec<Order> {
        let given = |id: &OrderId| orders.iter().any(|order| order.id == *id);
        self.reports.retain(|id, _| given(id));
        self.running.retain(|id, running| {
            let stays = given(id);
            if !stays {
                running.abort();
            }
            stays
        });
        let fresh = orders
            .iter()
            .filter(|order| !self.reports.contains_key(&order.id));
        let fresh: Vec<_> = fresh.cloned().collect();
        self.limits
            .retain(|job, _| orders.iter().any(|order| order.id.job == *job));
        for order in &fresh {
            let report = OrderReport {
                id: order.id.clone(),
                progress: OrderProgress::default(),
                outcome: OrderOutcome::Running,
            };
            self.reports.insert(order.id.clone(), report);
        }
        fresh
    }

    /// The limit that all orders of one job share.
    fn limit(&mut self, order: &Order) -> Option<BandwidthLimit> {
        let rate = order.bytes_per_second?;
        let job = self.limits.entry(order.id.job.clone());
        let (of, limit) = job.or_insert_with(|| (rate, BandwidthLimit::of(rate.get())));
        if *of != rate {
            (*of, *limit) = (rate, BandwidthLimit::of(rate.get()));
        }
        Some(limit.clone())
    }

    /// Ignores orders that were dropped.
    fn record(&mut self, id: &OrderId, progress: OrderProgress, outcome: OrderOutcome) {
        if let Some(report) = self.reports.get_mut(id) {
            report.progress = progress;
            report.outcome = outcome;
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::preheat::OrderTarget;

    use super::*;

    #[test]
    fn order_starts_once_and_is_dropped_when_withdrawn() {
        let order = |attempt| Order {
            id: OrderId {
                job: "a".to_owned(),
                image: 0,
                attempt,
            },
            target: OrderTarget::Image {
                image: "r.test/a:b".parse().unwrap(),
                platform: None,
                tag: None,
            },
            bytes_per_second: None,
            unpack: false,
            by_operator: true,
            since_ms: None,
        };
        let mut board = OrderBoard::default();
        assert_eq!(board.retain_orders(&[order(1)]), [order(1)]);
        assert_eq!(board.retain_orders(&[order(1)]), []);
        board.record(&order(1).id, OrderProgress::default(), OrderOutcome::Done);
        assert_eq!(
            board.retain_orders(&[order(1)]),
            [],
            "a finished order is reported until the manager withdraws it"
        );
        assert_eq!(board.retain_orders(&[order(2)]), [order(2)]);
        board.record(&order(1).id, OrderProgress::default(), OrderOutcome::Done);
        assert_eq!(board.reports.len(), 1);
    }
}
