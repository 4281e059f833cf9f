//! The front end for other nodes: serves pieces of content that this node holds or is downloading,
//! and look-ups in the repositories it owns. Paths are in [`darner_proto::peer`].
//!
//! [`darner_mirror_piece_planner::uploads`] decides which child gets which piece and when, and
//! [`upload_queue`] makes the requests wait. Public content goes to any member, with the registries
//! that have sent it. Private content is in another store, and [`private`] demands a proof of its
//! key.

pub mod availability;
mod gossip;
pub mod hold_requests;
mod outage;
mod private;
mod proofs;
mod throttle;
pub mod upload_queue;
mod wanted_pieces;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, Path, RawQuery, State};
use axum::handler::Handler as _;
use axum::http::{HeaderMap, Request, StatusCode, Version, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use darner_mirror_content::{ContentService, PrivateContent};
use darner_mirror_download::{Downloads, PiecePlace, PieceWindow};
use darner_mirror_limits::bandwidth::{Bandwidth, SharedPriority};
use darner_mirror_limits::connections;
use darner_mirror_listeners::{BodyOutlet, HttpServer, ListenerSecurity, UntilSent};
use darner_mirror_name_lookup::names::{Resolver, digest_of};
use darner_mirror_name_lookup::senders::resolve_response;
use darner_mirror_peer_client::peers::{SENDERS, is_multiplexed, operation};
use darner_mirror_piece_planner::uploads::{Holding, UploadChildId};
use darner_mirror_store::{ContentStore, StoredContent};
use darner_mirror_upstream::files::Files;
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::gossip::PATH;
use darner_proto::id::{Role, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{
    BUSY_FOR, CHILD, CONTENT_SIZE, FIRST_PIECE, PATH_PREFIX, PIECE_COUNT, Priority, ResolveReply,
    ResolveRequest, ResolveTarget, THROTTLED, WINDOW,
};
use darner_proto::piece_set::PieceSet;
use darner_proto::wire;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces;
use darner_service_gossip::GossipHandle;
use darner_service_identity::{PeerCaller, PeerRole, ProcessIdentity};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use throttle::paced;
use upload_queue::{NotSent, UploadQueue, UploadSlot};

/// Longer look-ups are refused: each names one repository and one reference.
const MAX_REQUEST: usize = 16 << 10;
/// Only seeds may make this node back off from a registry.
const SEEDS: &[PeerRole] = &[PeerRole::Member(Role::Seed)];
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct PeerServerState {
    pub store: ContentStore,
    /// Downloads in progress.
    pub downloads: Downloads,
    pub resolver: Resolver,
    /// Knows what is blocked.
    pub content: ContentService,
    /// Decides which files may be read for other nodes.
    pub files: Files,
    /// A seed downloads content that it is asked for and does not have.
    pub role: Role,
    /// Queues requests for pieces.
    pub upload_queue: UploadQueue,
    /// Permits for downloads that other nodes request with `hold`.
    pub holds: Arc<Semaphore>,
    pub bandwidth: Bandwidth,
    pub metrics: PiecesMetrics,
    /// `None` unless the cluster works without servers.
    pub gossip: Option<GossipHandle>,
    pub shutdown: ProcessShutdown,
}

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    pub struct PiecesMetrics {
        uploaded_bytes: Counter = ("uploaded_bytes", "Bytes of pieces sent to peers"),
        uploads: Counter = ("uploads", "Finished uploads, each of some consecutive pieces"),
        busy: Counter = ("uploads_busy", "Requests of peers refused because no upload slot was free"),
        uploading: Gauge = ("uploads_running", "Uploads in progress, each of some consecutive pieces"),
        forbidden: Counter = (
            "private_refused",
            "Requests of nodes for private content refused because their proof of its key was wrong"
        ),
    }
}

impl PiecesMetrics {
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        metrics.add_figures(&new, |new, figures| {
            figures.uploaded_bytes = new.uploaded_bytes.get();
        });
        new
    }
}

/// `extras` has further routes below the same prefix. Private content is served if `private` is
/// given.
pub fn server(
    identity: ProcessIdentity,
    serving: PeerServerState,
    private: Option<&PrivateContent>,
    extras: Router,
) -> HttpServer {
    let mut routes = piece_routes()
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/hold"),
            post(hold_requests::hold),
        )
        .route(&format!("{PATH_PREFIX}/resolve"), post(resolve))
        .route(&format!("{PATH_PREFIX}/protect"), post(protect))
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/senders"),
            get(proofs::senders),
        )
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/excerpt"),
            post(proofs::excerpt),
        )
        .route(&format!("{PATH_PREFIX}/claims"), post(outage::claims))
        .route(&format!("{PATH_PREFIX}/outage"), post(outage::answer))
        .route(&format!("{PATH_PREFIX}/registry"), post(outage::registry))
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/public"),
            get(outage::public_blob),
        )
        .route(PATH, get(gossip::list).post(gossip::receive));
    if let Some(private) = private {
        // A route's own parameter would be added to those of the routes to which this hands the
        // request.
        routes = routes.fallback_service(
            private::serve.with_state(Arc::new(private::PrivatePieces::new(&serving, private))),
        );
    }
    let routes = routes
        .with_state(serving)
        .merge(extras)
        .layer(from_fn(limit_http2));
    HttpServer {
        security: ListenerSecurity::Members(identity),
        // A child that reads nothing for this long blocks an upload slot.
        stall_timeout: Duration::from_secs(20),
        // Bytes in the socket buffer count as sent. If whole pieces fit, a seed takes its busy
        // uplink for idle, and sends a tenth of all pieces twice.
        max_unsent_bytes: Some(64 << 10),
        // A peer's request only continues a trace. Requests for pieces and gossip name none.
        operation: Some(|request| {
            traces::is_traced(request.headers()).then(|| operation(request.uri().path()))
        }),
        ..HttpServer::new("pieces", connections::PEERS, routes)
    }
}

/// With HTTP/2 a child could keep an upload slot or a large reply for ever, by never opening its
/// stream's window.
async fn limit_http2(request: Request<Body>, next: Next) -> Response {
    if request.version() == Version::HTTP_2 && !is_multiplexed(request.uri().path()) {
        return StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response();
    }
    next.run(request).await
}

/// The routes that public and private content both have.
fn piece_routes() -> Router<PeerServerState> {
    Router::new()
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/availability"),
            get(availability::follow),
        )
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/pieces"),
            get(send_run),
        )
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/doubt"),
            post(verify_reported),
        )
        .route(
            &format!("{PATH_PREFIX}/tasks/{{task}}/awaited"),
            post(fetch_first),
        )
}

#[derive(Debug)]
pub enum PieceRefusal {
    Invalid(Invalid),
    NotHeld,
    /// Retry after this time.
    Busy(Duration),
    Unreadable,
    /// The content cannot be held here.
    NoRoom,
}

impl From<NotSent> for PieceRefusal {
    fn from(not_sent: NotSent) -> Self {
        match not_sent {
            NotSent::Busy(again) => Self::Busy(again),
            NotSent::NotHeld => Self::NotHeld,
        }
    }
}

impl From<Invalid> for PieceRefusal {
    fn from(invalid: Invalid) -> Self {
        Self::Invalid(invalid)
    }
}

impl axum::response::IntoResponse for PieceRefusal {
    fn into_response(self) -> Response {
        match self {
            Self::Invalid(invalid) => {
                (StatusCode::BAD_REQUEST, invalid.to_string()).into_response()
            }
            Self::NotHeld => StatusCode::NOT_FOUND.into_response(),
            Self::NoRoom => StatusCode::INSUFFICIENT_STORAGE.into_response(),
            Self::Busy(again) => {
                let again = [(BUSY_FOR, again.as_millis().to_string())];
                (StatusCode::SERVICE_UNAVAILABLE, again).into_response()
            }
            Self::Unreadable => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}

/// The private task whose key the child has proved.
#[derive(Debug, Clone, Copy)]
struct ProvedTask(TaskId);

impl ProvedTask {
    fn or_public(proved: Option<Extension<Self>>, digest: Digest) -> TaskId {
        proved.map_or(digest, |Extension(Self(task))| task)
    }
}

async fn send_run(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    Extension(outlet): Extension<BodyOutlet>,
    proved: Option<Extension<ProvedTask>>,
) -> Result<Response, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    let query = query.unwrap_or_default();
    let want = wanted_pieces::parse(query.strip_prefix("want=").unwrap_or_default())?;
    let task = ProvedTask::or_public(proved, digest);
    let held = serving.held(&digest, &task).ok_or(PieceRefusal::NotHeld)?;
    let (held_pieces, source) = held.held_pieces(serving.role);
    let geometry = held.geometry();
    let holding = Holding {
        task: digest,
        geometry,
        held: &held_pieces,
        source,
    };
    let priority = Priority::of(|name| headers.contains_key(name));
    let child = child(&headers);
    let queued = serving
        .upload_queue
        .ask(
            child,
            priority,
            headers.contains_key(WINDOW),
            holding,
            &want,
        )
        .await;
    let slot = queued.inspect_err(|not_sent| {
        if matches!(not_sent, NotSent::Busy(_)) {
            serving.metrics.busy.inc();
        }
    })?;
    let pieces = slot.pieces();
    let bytes = geometry.bytes_of_run(pieces.start, pieces.end - pieces.start);
    let length = bytes.end - bytes.start;
    let limit = serving
        .bandwidth
        .upload
        .with_priority(&SharedPriority::new(priority));
    let mut senders = serving.store.senders(&digest);
    if let ServedContent::Running(download) = &held {
        senders.add(&download.senders().unwrap_or_default());
    }
    let mut response = Response::builder().header(SENDERS, senders.to_string());
    if limit.delays(length) {
        response = response.header(THROTTLED, 1);
    }
    let body = match held {
        ServedContent::Stored(content) => outlet.body(paced(content.spans(bytes).boxed(), limit)),
        ServedContent::Running(PiecePlace::File(file)) => {
            outlet.body(paced(file.partial.clone().spans(bytes).boxed(), limit))
        }
        ServedContent::Running(PiecePlace::Window(window)) => {
            paced(serving.read_window(&window, pieces.clone()).await?, limit).boxed()
        }
    };
    let upload = Arc::new(Upload::new(slot, digest, task, &serving));
    let body = upload.clone().counted(body);
    response
        .extension(UntilSent::new(upload))
        .header(header::CONTENT_LENGTH, length)
        .header(FIRST_PIECE, pieces.start)
        .header(PIECE_COUNT, pieces.end - pieces.start)
        .header(CONTENT_SIZE, geometry.size())
        .body(Body::from_stream(body))
        .map_err(|_| PieceRefusal::Unreadable)
}

/// The child's own claim of its id. It only affects the child's share of the queue.
fn child(headers: &HeaderMap) -> UploadChildId {
    let name = headers.get(CHILD).map(|value| value.as_bytes());
    UploadChildId::named(name.unwrap_or_default())
}

/// Clients of a child wait for pieces that this node does not have yet.
async fn fetch_first(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    let pieces = wanted_pieces::parse_awaited(&query.unwrap_or_default())?;
    serving.downloads.awaited(&digest, pieces);
    Ok(StatusCode::OK)
}

/// A child has received corrupt bytes of the content.
async fn verify_reported(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
) -> Result<StatusCode, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    // The check reads the whole content; the store limits how often it runs.
    let store = serving.store.clone();
    serving
        .shutdown
        .spawn(async move { store.check(&digest).await });
    Ok(StatusCode::OK)
}

async fn resolve(
    State(serving): State<PeerServerState>,
    Extension(caller): Extension<PeerCaller>,
    body: Body,
) -> Result<Response, PieceRefusal> {
    let request: wire::ResolveRequest = message(body, MAX_REQUEST).await?;
    let mut request = ResolveRequest::try_from(request)?;
    serving.check_repository(&request.repository)?;
    if let ResolveTarget::Blob(digest) | ResolveTarget::Manifest(Reference::Digest(digest)) =
        &request.target
    {
        serving.check_not_blocked(digest)?;
    }
    if caller.require(SEEDS).is_err() {
        // Otherwise any member could make all nodes back off from a registry.
        request.backoff = Duration::ZERO;
    }
    let (registry, is_by_digest) = (
        request.repository.registry.clone(),
        digest_of(&request.target).is_some(),
    );
    let reply = serving.resolver.answer(request).await;
    if is_by_digest && let ResolveReply::Unavailable { failure, .. } = &reply {
        serving
            .content
            .probe_after_failure(&registry, failure.cause);
    }
    Ok(resolve_response(&serving.store, &reply).into_response())
}

/// A client of another node, and not a pod, has used this name.
async fn protect(
    State(serving): State<PeerServerState>,
    body: Body,
) -> Result<StatusCode, PieceRefusal> {
    let name: wire::ResolveRequest = message(body, MAX_REQUEST).await?;
    let name = ResolveRequest::try_from(name)?;
    serving.check_repository(&name.repository)?;
    serving
        .content
        .protect_for_peer(&name.repository, &name.target)
        .await;
    Ok(StatusCode::OK)
}

/// Reads a request's body, of at most `limit` bytes.
async fn message<M: prost::Message + Default>(body: Body, limit: usize) -> Result<M, PieceRefusal> {
    let body = timeout(REQUEST_TIMEOUT, axum::body::to_bytes(body, limit)).await;
    let Ok(Ok(body)) = body else {
        return Err(Invalid::new("look-up", "was not received in time, or is too long").into());
    };
    // The parser's message is left out, since it may contain secrets.
    M::decode(body).map_err(|_| Invalid::new("look-up", "cannot be parsed").into())
}

/// Content that this node holds completely or in part.
enum ServedContent {
    Stored(StoredContent),
    Running(PiecePlace),
}

impl PeerServerState {
    /// Refuses blocked content as if it were not held, which nodes of every version understand.
    fn check_not_blocked(&self, digest: &Digest) -> Result<(), PieceRefusal> {
        if self.content.is_blocked(digest) {
            Err(PieceRefusal::NotHeld)
        } else {
            Ok(())
        }
    }

    /// Refuses a look-up in a blocked repository. Tags are answered: the node that asks needs their
    /// digests to refuse them.
    fn check_repository(&self, repository: &Repository) -> Result<(), PieceRefusal> {
        if self.content.is_repository_blocked(repository) {
            Err(PieceRefusal::NotHeld)
        } else {
            Ok(())
        }
    }

    /// Fails if the window has dropped the first of `pieces` while the request was queued.
    async fn read_window(
        &self,
        window: &Arc<PieceWindow>,
        pieces: Range<u32>,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>, PieceRefusal> {
        let pieces: Vec<_> = pieces
            .map(|index| window.piece(index, self.downloads.buffers()))
            .collect();
        let mut pieces = stream::iter(pieces).buffered(1);
        let first = pieces.next().await.flatten().ok_or(PieceRefusal::NotHeld)?;
        Ok(stream::iter([Some(first)])
            .chain(pieces)
            .map(|piece| piece.ok_or(io::ErrorKind::NotFound.into()))
            .boxed())
    }

    fn held(&self, digest: &Digest, task: &TaskId) -> Option<ServedContent> {
        self.check_not_blocked(digest).ok()?;
        let stored = || self.store.get(digest).map(ServedContent::Stored);
        let running = || {
            self.downloads
                .offered(digest, task)
                .map(ServedContent::Running)
        };
        // A download may end between the two look-ups: then the content is in the store.
        stored().or_else(running).or_else(stored)
    }
}

impl ServedContent {
    fn geometry(&self) -> Geometry {
        match self {
            Self::Stored(content) => Geometry::of(content.size()),
            Self::Running(place) => place.progress().geometry,
        }
    }

    /// The pieces held, and whether this node is a source, at which pieces enter the swarm.
    fn held_pieces(&self, role: Role) -> (PieceSet, bool) {
        match self {
            Self::Stored(_) => (PieceSet::full(self.geometry().pieces()), role == Role::Seed),
            Self::Running(place) => (place.offered(), place.is_source(role)),
        }
    }
}

/// An upload in progress. It holds its slot until the last byte was sent or the child disconnected.
struct Upload {
    metrics: PiecesMetrics,
    slot: UploadSlot,
    downloads: Downloads,
    digest: Digest,
    task: TaskId,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.metrics.uploading.dec();
        if self.slot.is_sent() {
            self.downloads
                .copied(&self.digest, &self.task, self.slot.pieces());
        }
    }
}

impl Upload {
    fn new(slot: UploadSlot, digest: Digest, task: TaskId, serving: &PeerServerState) -> Self {
        let metrics = serving.metrics.clone();
        metrics.uploads.inc();
        metrics.uploading.inc();
        Self {
            metrics,
            slot,
            downloads: serving.downloads.clone(),
            digest,
            task,
        }
    }

    fn counted(
        self: Arc<Self>,
        stream: impl Stream<Item = io::Result<Bytes>>,
    ) -> impl Stream<Item = io::Result<Bytes>> {
        stream.inspect(move |chunk| {
            if let Ok(bytes) = chunk {
                self.slot.took(bytes.len() as u64);
                self.metrics.uploaded_bytes.inc_by(bytes.len() as u64);
            }
        })
    }
}
