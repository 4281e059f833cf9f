//! The reader's side: reads a range of the content from an upstream registry, cuts it into pieces,
//! and hashes, signs and writes each. A broken connection is resumed at the exact byte.

mod open;
mod piece;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_piece_planner::download::{BlobServer, DownloadEvent, PlainReadOrders};
use darner_mirror_store::Senders;
use darner_mirror_upstream::{
    BlobBody, ByteStream, RegistryStatus, SlotKind, UpstreamError, UpstreamErrorKind, Upstreams,
};
use darner_proto::amounts::ByteSource;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::MIN_PIECE_LENGTH;
use darner_proto::hash_states::{CheckedPiece, PieceEvidence};
use darner_proto::peer::FailureCause;
use darner_proto::scheduler::ReturnReason;
use darner_proto::{piece_map, timeouts};
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use darner_service::traces::TraceSpan;
use futures_util::poll;
use futures_util::stream::{Peekable, StreamExt as _};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::DownloadFailure;
use crate::context::DownloadContext;
use crate::intake::{CountedAs, MeasuredRead};
use crate::source::{ReadRoute, SourceOpening, SourceRead};
use crate::waits::Bottleneck;
use crate::write_queue::{PieceWriteError, PieceWriteQueue};
pub use open::open_blob;
use open::{RequestRole, open_origin};
pub(crate) use open::{later_requests, sample_delay};
use piece::ArrivingPiece;

/// Report progress every 1 MiB or 100 ms; every chunk would wake all readers thousands of times a
/// second.
const REPORT_BYTES: u64 = 1 << 20;
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a registry that has broken off in a blob is retried while it answers with errors, as in
/// a restart. A client that pulls the blob in one request would not notice that either.
const RETRY_ERRORS_FOR: Duration = Duration::from_secs(20);
/// A registry that has responded this shortly before a read was within reach when the pull began.
const RECENT_RESPONSE: Duration = Duration::from_secs(60);
const RETRY_PAUSES: Pauses = Pauses::new(Duration::from_millis(200), Duration::from_secs(4));
/// Part of a piece is exposed early only if no more data is ready, because that costs an extra
/// write and read; or if this much has arrived.
const EXPOSE_THRESHOLD: u64 = MIN_PIECE_LENGTH;
/// How often to yield to other tasks on this thread before concluding that no data is ready.
const YIELDS: u32 = 2;
/// Connections in a row that the source closes without a new byte, before it is given up.
const MAX_EMPTY_RESUMES: u32 = 5;
/// How often a read that has no response yet looks what it waits for.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Proxies close a connection that takes no bytes for a minute. So a paused read takes one piece in
/// this time.
const PAUSED_PIECE_INTERVAL: Duration = Duration::from_secs(5);

/// The values of the download's action.
pub(crate) struct ReadRequest {
    pub(crate) read: u64,
    pub(crate) pieces: Range<u32>,
    pub(crate) is_additional: bool,
    pub(crate) is_parallel: bool,
    pub(crate) is_plain: bool,
    /// The last orders for the download's plain read, which may be another one.
    pub(crate) orders: watch::Receiver<Option<PlainReadOrders>>,
}

/// Reads the requested pieces, trying each origin in turn.
pub(crate) async fn read(
    context: Arc<DownloadContext>,
    request: ReadRequest,
    origins: Vec<ContentOrigin>,
) {
    let (read, is_additional) = (request.read, request.is_additional);
    let mut rooms = origins
        .iter()
        .map(|origin| context.upstreams.has_room(origin, SlotKind::FurtherRange));
    let of_repository = origins.iter().any(|origin| origin.repository().is_some());
    let sourced = context.sourced.as_ref().filter(|_| of_repository);
    if is_additional && (!rooms.any(|room| room) || sourced.is_some_and(|it| it.may_be_patched())) {
        return context.send(DownloadEvent::NoRoom { read }).await;
    }
    let measured = context
        .intake
        .begin(origins.first(), request.is_parallel.then_some(context.task));
    let mut reader = UpstreamRangeReader::new(context, request, measured);
    let (mut result, mut may_be_outlasted) = (Err(ReturnReason::Unavailable), false);
    for origin in &origins {
        // Retry only the last source: the next one may answer at once.
        let retry_outages = !is_additional && origins.last() == Some(origin);
        reader.span = read_span(origin, reader.offset);
        result = match reader.read_origin(origin, retry_outages).await {
            Ok(()) => Ok(()),
            Err(ReadError::Store) => return reader.context.stop(DownloadFailure::Store).await,
            Err(ReadError::SlotWanted) => {
                return reader.context.send(DownloadEvent::NoRoom { read }).await;
            }
            Err(ReadError::Upstream(error)) => {
                tracing::warn!(task = %reader.context.shared.digest, source = %origin, error = %with_causes(&error), "upstream cannot be read");
                may_be_outlasted |=
                    error.is_silence() && reader.was_reached_only_by_another_node(origin);
                Err(reason_of(&error))
            }
            Err(ReadError::NoCredential | ReadError::NoRanges) => Err(ReturnReason::Refused),
            Err(ReadError::NoToken) => Err(ReturnReason::Unavailable),
            Err(ReadError::NoProgress) => {
                tracing::warn!(task = %reader.context.shared.digest, source = %origin, "upstream keeps closing the connection without sending data");
                Err(ReturnReason::Unavailable)
            }
        };
        match result {
            Ok(()) => break,
            Err(reason) => reader.span.fail(reason),
        }
    }
    let context = reader.context;
    if reader.write_queue.end().await.is_err() {
        return context.stop(DownloadFailure::Store).await;
    }
    // This read has skipped the pieces that another transfer has written. If it ended before their
    // arrival, it would count as failed.
    drop(context.unannounced_writes.write().await);
    context
        .received(read, reader.unreported, reader.measured.width())
        .await;
    if result == Err(ReturnReason::Unavailable) && !may_be_outlasted && !is_additional {
        context.shared.view().found_unavailable = true;
    }
    context
        .send(DownloadEvent::ReadEnded { read, result })
        .await;
}

/// Requests the first byte, and reports if one of `origins` sends it.
pub(crate) async fn probe(context: Arc<DownloadContext>, origins: Vec<ContentOrigin>) {
    let content = (&context.shared.digest, context.shared.geometry.size());
    for origin in &origins {
        // This node's read would wait for the same source, and then put a second copy on the link.
        if let (Some(sourced), Some(_)) = (&context.sourced, origin.repository())
            && sourced.would_wait().await
        {
            continue;
        }
        if sends_first_byte(
            &context.upstreams,
            context.credentials.as_ref(),
            origin,
            content,
        )
        .await
        {
            return context.send(DownloadEvent::ProbeAnswered).await;
        }
    }
}

async fn sends_first_byte(
    upstreams: &Upstreams,
    credentials: Option<&CredentialCache>,
    origin: &ContentOrigin,
    (digest, size): (&Digest, u64),
) -> bool {
    let role = RequestRole::NeededRange;
    match open_origin(upstreams, credentials, origin, digest, (0..1, size), role).await {
        Ok(mut body) => matches!(body.stream.next().await, Some(Ok(_))),
        Err(_) => false,
    }
}

/// The span for reading `origin` from `offset` on. It has no file's URL, which may be signed.
fn read_span(origin: &ContentOrigin, offset: u64) -> TraceSpan {
    let span = TraceSpan::start("read upstream");
    span.count("darner.offset", offset);
    if let Some(repository) = origin.repository() {
        span.text("darner.repository", repository);
    }
    span
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Upstream(UpstreamError),
    #[error("no client has recently presented a valid credential")]
    NoCredential,
    #[error("the token has expired, and the token service does not answer")]
    NoToken,
    #[error("the connection keeps breaking without delivering a byte")]
    NoProgress,
    #[error("upstream ignores ranges")]
    NoRanges,
    #[error("a paused read has left its connection slot to other downloads")]
    SlotWanted,
    #[error("the store cannot write the content")]
    Store,
}

/// A period in which the registry is unavailable.
struct ReadOutage {
    since: Instant,
    pause: Duration,
    /// Whether the last attempt found the way to the registry cut.
    was_cut: bool,
    /// The registry was failing before the read began, so the client has got its manifest in
    /// another way.
    precedes_read: bool,
}

impl ReadOutage {
    fn next_pause(&mut self) -> Duration {
        self.pause = RETRY_PAUSES.after(self.pause);
        self.pause
    }

    /// Whether a failed connection shows that a way which worked is cut, and not that this node has
    /// none. If the registry has responded during the attempt, its storage or token service is out
    /// of reach, unless the way has only just come back.
    fn is_way_cut(&mut self, attempted_at: Instant, responded_at: Option<Instant>) -> bool {
        let is_cut = !self.precedes_read
            && responded_at
                .is_some_and(|at| at < attempted_at && self.since < at + RECENT_RESPONSE);
        std::mem::replace(&mut self.was_cut, is_cut) || is_cut
    }
}

impl Default for ReadOutage {
    fn default() -> Self {
        Self {
            since: Instant::now(),
            pause: Duration::ZERO,
            was_cut: false,
            precedes_read: false,
        }
    }
}

struct UpstreamRangeReader {
    context: Arc<DownloadContext>,
    read: u64,
    role: RequestRole,
    orders: watch::Receiver<Option<PlainReadOrders>>,
    /// The next byte needed.
    offset: u64,
    end: u64,
    /// The piece that `offset` lies in.
    piece: Option<ArrivingPiece>,
    measured: Arc<MeasuredRead>,
    /// Hashes, signs and writes earlier pieces while this one arrives.
    write_queue: PieceWriteQueue,
    start_reported: bool,
    /// Bytes received but not yet reported.
    unreported: u64,
    reported_at: Option<Instant>,
    /// The span for the source that is being read.
    span: TraceSpan,
}

impl UpstreamRangeReader {
    fn new(context: Arc<DownloadContext>, request: ReadRequest, measured: MeasuredRead) -> Self {
        let pieces = request.pieces;
        let bytes = context
            .shared
            .geometry
            .bytes_of_run(pieces.start, pieces.end - pieces.start);
        let bytes = context.place.wanted_of(bytes);
        let write_queue = PieceWriteQueue::begin(&context, ByteSource::Registry, sign(&context));
        let role = if request.is_additional {
            RequestRole::FurtherRange
        } else if request.is_plain && !context.place.needs_ranges() {
            RequestRole::Plain
        } else {
            RequestRole::NeededRange
        };
        Self {
            write_queue,
            role,
            context,
            read: request.read,
            orders: request.orders,
            offset: bytes.start,
            end: bytes.end,
            piece: None,
            measured: Arc::new(measured),
            start_reported: false,
            unreported: 0,
            reported_at: None,
            span: TraceSpan::default(),
        }
    }

    /// With `retry_outages`, a temporarily unavailable source is retried.
    async fn read_origin(
        &mut self,
        origin: &ContentOrigin,
        retry_outages: bool,
    ) -> Result<(), ReadError> {
        let mut empty_resumes = 0;
        let mut outage = ReadOutage {
            precedes_read: self
                .status(origin)
                .is_some_and(|it| it.is_failing || it.is_cut_off()),
            ..ReadOutage::default()
        };
        while self.offset < self.end {
            let (before, attempted_at) = (self.offset, Instant::now());
            let broke = match self.one_connection(origin).await {
                Ok(broke) => broke,
                Err(ReadError::Upstream(error))
                    if retry_outages
                        && self.may_wait_out(origin, &error, attempted_at, &mut outage) =>
                {
                    let _limited = error
                        .retry_after()
                        .map(|_| self.context.shared.waits.block(self.rate_limit()));
                    // An attempt that has timed out was pause enough. Other nodes take over from a
                    // reader that resumes late.
                    let pause = outage.next_pause().saturating_sub(attempted_at.elapsed());
                    tokio::time::sleep(pause.max(error.retry_after().unwrap_or_default())).await;
                    continue;
                }
                Err(ReadError::NoToken)
                    if retry_outages && outage.since.elapsed() < timeouts::SILENT_REGISTRY =>
                {
                    tokio::time::sleep(outage.next_pause()).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let has_progressed = self.offset > before;
            self.skip_held_pieces();
            if self.offset >= self.end {
                break;
            }
            if has_progressed {
                (outage, empty_resumes) = (ReadOutage::default(), 0);
            } else if !broke
                .as_ref()
                .is_some_and(|error| retry_outages && error.is_silence())
            {
                empty_resumes += 1;
            }
            if empty_resumes > MAX_EMPTY_RESUMES
                || outage.since.elapsed() >= timeouts::SILENT_REGISTRY
            {
                return Err(ReadError::NoProgress);
            }
            let broke = broke.map(|error| error.to_string());
            tracing::debug!(task = %self.context.shared.digest, offset = self.offset, broke, "resuming an upstream read");
        }
        Ok(())
    }

    /// A direct pull waits while the registry is silent, but not if it cannot connect in the first
    /// place. The reader keeps its lease meanwhile: without one, every node would try for itself,
    /// and read a copy when the registry is back.
    fn may_wait_out(
        &self,
        origin: &ContentOrigin,
        error: &UpstreamError,
        attempted_at: Instant,
        outage: &mut ReadOutage,
    ) -> bool {
        let responded_at = self.responded_at(origin);
        let (view, lasted) = (self.context.shared.view(), outage.since.elapsed());
        if error.is_silence() {
            let is_connected = error.failure_cause() == FailureCause::TimedOut;
            let is_cut = outage.is_way_cut(attempted_at, responded_at);
            return (is_connected || view.has_begun || is_cut)
                && lasted < timeouts::SILENT_REGISTRY;
        }
        let has_broken_off = !view.read_at.is_empty();
        // The download's own ranges may have used up a quota, which one request would not have met.
        if has_broken_off && error.status() == Some(429) {
            return lasted < timeouts::SILENT_REGISTRY;
        }
        (has_broken_off || error.short_limit().is_some())
            && error.is_retryable()
            && lasted < RETRY_ERRORS_FOR
    }

    fn responded_at(&self, origin: &ContentOrigin) -> Option<Instant> {
        self.status(origin)?.responded_at
    }

    fn status(&self, origin: &ContentOrigin) -> Option<RegistryStatus> {
        let upstream = self.context.upstreams.get(&origin.repository()?.registry)?;
        Some(upstream.status(None))
    }

    /// Whether another node has just resolved a name of the repository. That node will wait out the
    /// silence when it gets the lease, so clients should wait too.
    fn was_reached_only_by_another_node(&self, origin: &ContentOrigin) -> bool {
        let confirmed_ms = origin
            .repository()
            .and_then(|it| self.context.store.public_since(it));
        let age = confirmed_ms.map(|ms| Duration::from_millis(now_ms().saturating_sub(ms)));
        age.is_some_and(|age| age < RECENT_RESPONSE)
            && self
                .responded_at(origin)
                .is_none_or(|at| at.elapsed() >= RECENT_RESPONSE)
    }

    /// Reads until the connection ends, and returns the error that ended it, if any.
    async fn one_connection(
        &mut self,
        origin: &ContentOrigin,
    ) -> Result<Option<UpstreamError>, ReadError> {
        let (body, source) = self.open(origin).await?;
        self.measured.answered();
        let sender = origin
            .repository()
            .filter(|_| self.context.scope.is_public())
            .map(|it| Senders::only(&it.registry));
        self.context
            .shared
            .provenance
            .add_source(&sender.unwrap_or_default());
        let (is_patch, waits) = (
            source == ReadRoute::Patch,
            self.context.shared.waits.clone(),
        );
        let _patching = is_patch.then(|| waits.block(Bottleneck::Patch));
        if !body.ranged && self.context.place.needs_ranges() {
            return Err(ReadError::NoRanges);
        }
        self.context.shared.change(|view| {
            if !view.read_at.contains(origin) {
                view.read_at.push(origin.clone());
            }
        });
        // Support for ranges would let a trial take pieces from the lease, when most of a patch is
        // on its way already.
        if !is_patch && (!self.start_reported || !body.ranged) {
            self.start_reported = true;
            let answered = DownloadEvent::ReadAnswered {
                read: self.read,
                ranged: body.ranged,
                server: server_of(&body),
            };
            self.context.send(answered).await;
        }
        if !body.ranged {
            self.widen_to_all_missing();
        }
        let mut stream = body.stream.peekable();
        let mut skip = self.offset.saturating_sub(body.range.start);
        loop {
            if let Some(piece) = self.piece.as_mut().filter(|it| it.is_due(&self.context))
                && (piece.received() as u64 >= EXPOSE_THRESHOLD
                    || !has_data_ready(&mut stream).await)
            {
                piece.expose(&self.context).await?;
            }
            let Some(chunk) = stream.next().await else {
                break;
            };
            let mut chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Ok(Some(error)),
            };
            // In the limits' short slots. Whole chunks would hold up small blobs, and pass for a
            // gain of further connections.
            while !chunk.is_empty() {
                let limits = &self.context.bandwidth;
                let length = limits
                    .upstream
                    .slot_bytes(limits.download.slot_bytes(chunk.len() as u64));
                if source == ReadRoute::Registry {
                    self.context.upstream_limits(length).await;
                    self.received(length).await;
                }
                let skipped = skip.min(length);
                skip -= skipped;
                self.take(
                    origin,
                    chunk.split_to(length as usize).split_off(skipped as usize),
                )
                .await?;
            }
        }
        Ok(None)
    }

    /// Ranges may have overtaken a plain read whose connection has broken.
    fn skip_held_pieces(&mut self) {
        let DownloadContext { shared, place, .. } = &*self.context;
        while self.offset < self.end && !place.lacks(shared.geometry.piece_at(self.offset)) {
            self.offset = shared
                .geometry
                .bytes_of(shared.geometry.piece_at(self.offset))
                .end;
            self.piece = None;
        }
    }

    /// Whether this read is to pause before the piece. Tells the measurement how it counts.
    fn follow_orders(&mut self, index: u32) -> bool {
        let orders = *self.orders.borrow_and_update();
        let Some(orders) = orders.filter(|it| it.read == self.read) else {
            return false;
        };
        let pauses = index >= orders.pause_at;
        self.measured.count_as_plain();
        self.measured.count_as(if pauses {
            CountedAs::Paused
        } else {
            CountedAs::Running(orders.is_parallel.then_some(self.context.task))
        });
        pauses
    }

    /// Waits while this read is paused before the piece. In the background it holds no slot that a
    /// client's download may need.
    async fn pause_before(&mut self, origin: &ContentOrigin, index: u32) -> Result<(), ReadError> {
        let since = Instant::now();
        while self.follow_orders(index) && since.elapsed() < PAUSED_PIECE_INTERVAL {
            if !self.context.priority.is_awaited()
                && !self.context.upstreams.has_room(origin, SlotKind::Large)
            {
                return Err(ReadError::SlotWanted);
            }
            let changed = tokio::time::timeout(LIMIT_CHECK_INTERVAL, self.orders.changed());
            if let Ok(Err(_download_ended)) = changed.await {
                break;
            }
        }
        Ok(())
    }

    /// Upstream sends the whole content. This read then replaces all others, also those of earlier
    /// pieces.
    fn widen_to_all_missing(&mut self) {
        let DownloadContext { shared, place, .. } = &*self.context;
        let current = shared.geometry.piece_at(self.offset);
        if let Some(missing) = (0..current).find(|index| place.lacks(*index)) {
            self.offset = place.wanted_of(shared.geometry.bytes_of(missing)).start;
            self.piece = None;
        }
        self.end = place.wanted_of(0..shared.geometry.size()).end;
    }

    /// Opens the rest of the range.
    async fn open(&self, origin: &ContentOrigin) -> Result<(BlobBody, ReadRoute), ReadError> {
        let (Some(download), Some(repository)) = (&self.context.sourced, origin.repository())
        else {
            return Ok((self.open_upstream(origin).await?, ReadRoute::Registry));
        };
        let read = SourceRead {
            context: self.context.clone(),
            repository: repository.clone(),
            read: self.read,
            measured: self.measured.clone(),
        };
        match download.clone().open(read, self.offset..self.end).await? {
            SourceOpening::Body(body, source) => Ok((body, source)),
            SourceOpening::Registry(source_is_back) => {
                let body = self.open_upstream(origin).await?;
                let stream = body.stream.take_until(source_is_back).boxed();
                Ok((BlobBody { stream, ..body }, ReadRoute::Registry))
            }
        }
    }

    async fn open_upstream(&self, origin: &ContentOrigin) -> Result<BlobBody, ReadError> {
        let upstreams = &self.context.upstreams;
        let upstream = origin
            .repository()
            .and_then(|it| upstreams.get(&it.registry));
        let (mut opening, mut is_queued) = (std::pin::pin!(self.opened(origin)), true);
        loop {
            // A read that has got its slot waits for the registry.
            is_queued &= !upstreams.has_room(
                origin,
                SlotKind::of_size(self.context.shared.geometry.size()),
            );
            let limit = if upstream.as_ref().is_some_and(|it| it.limits_downloads()) {
                Some(self.rate_limit())
            } else {
                is_queued.then_some(Bottleneck::CONNECTION_LIMIT)
            };
            let _limited = limit.map(|limit| self.context.shared.waits.block(limit));
            if let Ok(opened) = tokio::time::timeout(LIMIT_CHECK_INTERVAL, &mut opening).await {
                return opened;
            }
        }
    }

    fn rate_limit(&self) -> Bottleneck {
        match self.context.credentials {
            Some(_) => Bottleneck::CLIENT_RATE_LIMIT,
            None => Bottleneck::NODE_RATE_LIMIT,
        }
    }

    /// Sends the request with the operator's credential or, for private content, with a client's
    /// credential that upstream recently accepted.
    async fn opened(&self, origin: &ContentOrigin) -> Result<BlobBody, ReadError> {
        let DownloadContext {
            upstreams,
            shared,
            credentials,
            ..
        } = &*self.context;
        let part = (self.offset..self.end, shared.geometry.size());
        let role = match self.role {
            RequestRole::Plain if self.offset > 0 => RequestRole::NeededRange,
            role => role,
        };
        open_origin(
            upstreams,
            credentials.as_ref(),
            origin,
            &shared.digest,
            part,
            role,
        )
        .await
    }

    /// Reports received bytes in batches, and the last ones before their piece.
    async fn received(&mut self, bytes: u64) {
        self.span.count("darner.bytes", bytes);
        self.context.meter.registry_sent(bytes);
        self.measured.received(bytes);
        self.unreported += bytes;
        let due = self
            .reported_at
            .is_none_or(|reported_at| reported_at.elapsed() >= REPORT_INTERVAL);
        if due || self.unreported >= REPORT_BYTES || self.offset + bytes >= self.end {
            self.reported_at = Some(Instant::now());
            let unreported = std::mem::take(&mut self.unreported);
            self.context
                .received(self.read, unreported, self.measured.width())
                .await;
        }
    }

    async fn take(&mut self, origin: &ContentOrigin, mut bytes: Bytes) -> Result<(), ReadError> {
        let geometry = self.context.shared.geometry;
        while !bytes.is_empty() && self.offset < self.end {
            let index = geometry.piece_at(self.offset);
            let mut piece = match self.piece.take() {
                Some(piece) => {
                    self.follow_orders(index);
                    piece
                }
                None => {
                    self.pause_before(origin, index).await?;
                    let length = geometry.bytes_of(index).end.min(self.end) - self.offset;
                    let reads = self.measured.width().of_node;
                    ArrivingPiece::begin(&self.context, index, length as usize, reads).await
                }
            };
            self.offset += piece.take_from(&self.context, &mut bytes).await? as u64;
            if !piece.is_complete() {
                self.piece = Some(piece);
            } else if self.context.place.lacks(index) {
                let piece = piece.finish(&self.context).await?;
                if !self.write_queue.take(index, piece).await {
                    return Err(ReadError::Store);
                }
            }
        }
        Ok(())
    }
}

fn server_of(body: &BlobBody) -> BlobServer {
    match (body.is_direct, body.is_cache_miss) {
        (false, _) => BlobServer::Storage,
        (true, false) => BlobServer::Registry,
        (true, true) => BlobServer::FillingCache,
    }
}

/// Whether more data is ready. The connection's task resumes when the stream is polled, and may
/// need this thread to run.
async fn has_data_ready(stream: &mut Peekable<ByteStream>) -> bool {
    for _ in 0..YIELDS {
        if poll!(Pin::new(&mut *stream).peek()).is_ready() {
            return true;
        }
        tokio::task::yield_now().await;
    }
    false
}

/// Hashes a piece and signs the hash with this node's key.
fn sign(
    context: &DownloadContext,
) -> impl Fn(u32, &[u8]) -> Result<CheckedPiece, PieceWriteError> + use<> {
    let size = context.shared.geometry.size();
    let (signer, task) = (context.signer.clone(), context.shared.digest);
    move |index, piece| {
        let run = signer.sign(&task, size, index, vec![piece_map::hash(piece)]);
        Ok(CheckedPiece {
            run: Arc::new(run),
            evidence: PieceEvidence::Upstream,
        })
    }
}

fn reason_of(error: &UpstreamError) -> ReturnReason {
    match error.kind() {
        UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound => ReturnReason::Refused,
        // The registry has not failed, so the next reader needs no backoff.
        _ if error.failure_cause() == FailureCause::NotContacted => ReturnReason::Reader,
        UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => ReturnReason::Unavailable,
    }
}

#[cfg(test)]
mod tests {
    use darner_service::shutdown::ProcessShutdown;
    use futures_util::stream;

    use super::*;

    #[test]
    fn a_way_counts_as_cut_only_if_the_registry_has_just_fallen_silent() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut outage = ReadOutage {
            since: at(100),
            ..ReadOutage::default()
        };
        for responded_at in [None, Some(at(30)), Some(at(101))] {
            assert!(!outage.is_way_cut(at(100), responded_at));
        }
        assert!(outage.is_way_cut(at(100), Some(at(99))));
        assert!(outage.is_way_cut(at(200), Some(at(99))));
        // The registry is back, and its storage gets one more attempt.
        assert!(outage.is_way_cut(at(204), Some(at(205))));
        assert!(!outage.is_way_cut(at(208), Some(at(209))));
    }

    #[tokio::test]
    async fn peeking_loses_no_data() {
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let receiving = stream::unfold(receiver, |mut receiver| async move {
            Some((Ok(receiver.recv().await?), receiver))
        });
        let mut stream = receiving.boxed().peekable();
        assert!(!has_data_ready(&mut stream).await);
        // The sender needs this thread to run.
        let shutdown = ProcessShutdown::default();
        let sending = shutdown.spawn(async move { sender.send(Bytes::from_static(b"x")).await });
        assert!(has_data_ready(&mut stream).await);
        sending.await.unwrap().unwrap();
        assert_eq!(stream.next().await.unwrap().unwrap(), "x");
        // The end of the stream counts as ready too.
        assert!(has_data_ready(&mut stream).await);
        assert!(stream.next().await.is_none());
    }
}
