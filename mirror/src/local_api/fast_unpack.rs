//! Delays the end of an image's config while `darner fast-unpack` unpacks the image's layers for
//! containerd.
//!
//! `Accept` only tells which requests are worth offering: that process asks containerd whether it
//! is pulling the image. Each layer that it wants goes through the registry front end as a request
//! with the client's own headers, so access checks, limits and records are those of an ordinary
//! pull. Whatever fails, the client then gets the rest of its config.

mod attempts;
mod clock;
mod trickle;

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::middleware::{Next, from_fn_with_state};
use bytes::Bytes;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::respond::describe_part;
use darner_mirror_middleware::respond::range::{WantedRange, wanted};
use darner_mirror_records::{PullRecorder, RecordedUnpack};
use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::oci::Platform;
use darner_proto::oci::media_type::DOCKER_CONFIG;
use darner_proto_reports::pulls::PullId;
use darner_proto_reports::shortcoming::{UNPACK_CPU, UNPACK_UNSUITABLE};
use darner_service::fast_unpack::{
    MAX_CONFIG, UnpackEvent, UnpackObstacle, UnpackRequest, cpu_remedy, receive, send,
};
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use futures_util::{StreamExt as _, TryFutureExt as _};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt as _;

use attempts::RecentAttempts;
use clock::{TransferStep, UnpackClock};

const CONFIG_TYPES: [&str; 2] = ["application/vnd.oci.image.config.v1+json", DOCKER_CONFIG];
/// How the media types of layers begin.
const LAYER_TYPES: [&str; 2] = [
    "application/vnd.oci.image.layer.",
    "application/vnd.docker.image.rootfs.",
];
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct FastUnpackFront {
    socket: PathBuf,
    registry: Router,
    pulls: PullRecorder,
    /// The public one, which has the evidence of what containerd keeps.
    store: ContentStore,
    /// The outcome of the last check.
    problem: Arc<Mutex<Option<UnpackProblem>>>,
    attempts: Arc<Mutex<RecentAttempts>>,
    shutdown: ProcessShutdown,
}

/// Clones share the clock.
#[derive(Debug, Clone)]
struct ImageTimes {
    began_at: Instant,
    clock: Arc<Mutex<UnpackClock>>,
}

impl ImageTimes {
    async fn during<T>(&self, step: TransferStep, work: impl Future<Output = T>) -> T {
        self.clock.lock().begin(self.began_at.elapsed(), step);
        let done = work.await;
        self.clock.lock().end(self.began_at.elapsed(), step);
        done
    }

    fn waited(&self) -> Duration {
        self.clock.lock().waited(self.began_at.elapsed())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum UnpackProblem {
    #[error(
        "darner fast-unpack does not respond; raise its CPU request, or restart its container or service"
    )]
    Stuck,
    #[error(
        "the connection to darner fast-unpack has failed ({0}); see the log of its container or service"
    )]
    Gone(ErrorKind),
    #[error("darner fast-unpack is not running; see the log of its container or service")]
    Missing,
    #[error("{0}")]
    Declined(String),
    #[error("{0}")]
    Unsuitable(String),
}

impl From<io::Error> for UnpackProblem {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::TimedOut | ErrorKind::WouldBlock => Self::Stuck,
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => Self::Missing,
            kind => Self::Gone(kind),
        }
    }
}

async fn delay_config(
    State(front): State<Arc<FastUnpackFront>>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    if asks_for(&request, &CONFIG_TYPES) {
        return front.serve_config(request.into_parts().0).await;
    }
    let range = request.headers().get(header::RANGE);
    let begins_layer = asks_for(&request, &LAYER_TYPES) && range.is_none_or(|it| it == "bytes=0-");
    let response = next.run(request).await;
    if begins_layer
        && response.status().is_success()
        && let Some(&pull) = response.extensions().get()
    {
        front.pulls.containerd_fetches_layer(pull);
    }
    response
}

/// containerd names a blob's media type in `Accept`.
fn asks_for(request: &Request<Body>, media_types: &[&str]) -> bool {
    let accepted = request
        .headers()
        .get(header::ACCEPT)
        .map_or(&[][..], |it| it.as_bytes());
    request.method() == Method::GET
        && request.uri().path().rsplit('/').nth(1) == Some("blobs")
        && media_types
            .iter()
            .any(|kind| accepted.starts_with(kind.as_bytes()))
}

impl FastUnpackFront {
    /// Returns the routes of `registry` behind the layer that delays configs.
    pub(crate) fn start(
        socket: PathBuf,
        registry: Router,
        pulls: PullRecorder,
        store: ContentStore,
        health: &ProcessHealth,
        shutdown: &ProcessShutdown,
    ) -> Router {
        let front = Arc::new(Self {
            socket,
            registry: registry.clone(),
            pulls,
            store,
            problem: Arc::default(),
            attempts: Arc::default(),
            shutdown: shutdown.clone(),
        });
        for (part, is_note) in [("fast_unpack", false), (UNPACK_UNSUITABLE, true)] {
            let problem = front.problem.clone();
            health.add_check(part, move || {
                let problem = problem.lock();
                let problem = problem
                    .as_ref()
                    .filter(|it| matches!(it, UnpackProblem::Unsuitable(_)) == is_note)?;
                Some(format!(
                    "fast unpacking is off, so containerd unpacks all layers itself: {problem}"
                ))
            });
        }
        let attempts = front.attempts.clone();
        health.add_check(UNPACK_CPU, move || {
            attempts.lock().are_mostly_starved().then(|| {
                format!("fast unpacking has given up in most of the last pulls for lack of CPU time; {}", cpu_remedy())
            })
        });
        shutdown.spawn(front.clone().keep_checking());
        registry.layer(from_fn_with_state(front, delay_config))
    }

    /// The first check waits too, since both processes start together.
    async fn keep_checking(self: Arc<Self>) {
        while timeout(CHECK_INTERVAL, self.shutdown.draining())
            .await
            .is_err()
        {
            let response = async { receive(&mut self.connect(&UnpackRequest::Check).await?).await };
            let problem = match response.await {
                Ok(UnpackEvent::Done {
                    reason,
                    obstacle: Some(UnpackObstacle::UnsuitableNode),
                    ..
                }) => reason.map(UnpackProblem::Unsuitable),
                Ok(UnpackEvent::Done { reason, .. }) => reason.map(UnpackProblem::Declined),
                Ok(_) => Some(UnpackProblem::Gone(ErrorKind::InvalidData)),
                Err(error) => Some(error.into()),
            };
            *self.problem.lock() = problem;
        }
    }

    /// After a cancelled pull, containerd requests only the rest of the config. The process needs
    /// all of it.
    async fn serve_config(self: Arc<Self>, request: Parts) -> Response<Body> {
        let mut whole = request.clone();
        let is_ranged = whole.headers.remove(header::RANGE).is_some();
        let response = self.get(whole).await;
        let length = response
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse::<usize>().ok());
        if !response.status().is_success() {
            return response;
        }
        let pull = response.extensions().get::<PullId>().copied();
        let size = length.filter(|it| *it <= MAX_CONFIG).map(|it| it as u64);
        if let (Some(pull), None) = (pull, size) {
            let mut record = self.pulls.begin_unpack(pull);
            record.reason = format!(
                "the image's config is larger than {} KiB, or has no stated size",
                MAX_CONFIG >> 10
            );
            record.obstacle = UnpackObstacle::NoConfig;
        }
        let rest = size.and_then(|size| match wanted(&request.headers, size, "") {
            WantedRange::Whole => Some((None, size)),
            WantedRange::Part(part) if part.end == size => Some((Some(part), size)),
            _ => None,
        });
        let Some((pull, (part, size))) = pull.zip(rest) else {
            if !is_ranged {
                return response;
            }
            drop(response);
            return self.get(request).await;
        };
        // Without the extensions, which hold a permit that the layers may need.
        let (mut head, body) = response.into_parts();
        head.extensions.clear();
        let start = part.as_ref().map_or(0, |it| it.start as usize);
        let delayed = to_bytes(body, MAX_CONFIG).map_ok(move |config| {
            let unpacking = self
                .shutdown
                .spawn(self.clone().unpack(request, config.clone(), pull));
            let rest = config.slice(start.min(config.len())..);
            trickle::until(AbortOnDropHandle::new(unpacking), rest).map(Ok)
        });
        let mut response =
            Response::from_parts(head, Body::from_stream(delayed.try_flatten_stream()));
        if let Some(part) = part {
            describe_part(&mut response, &part, size);
        }
        response
    }

    async fn unpack(self: Arc<Self>, request: Parts, config: Bytes, pull: PullId) {
        // Docker fetches these configs beside the image's own, in the same pull.
        if Platform::of_config(&config).is_some_and(|it| it.is_attestation()) {
            return;
        }
        let mut record = self.pulls.begin_unpack(pull);
        if let Err(problem) = self.follow(&request, &config, &mut record).await {
            (record.reason, record.obstacle) = (problem.to_string(), UnpackObstacle::Unavailable);
        }
    }

    /// Sends the layers that the process asks for, until it is done.
    async fn follow(
        self: &Arc<Self>,
        request: &Parts,
        config: &[u8],
        record: &mut RecordedUnpack,
    ) -> Result<(), UnpackProblem> {
        // Any other problem shows at once, and may be over.
        if *self.problem.lock() == Some(UnpackProblem::Stuck) {
            return Err(UnpackProblem::Stuck);
        }
        let config = String::from_utf8_lossy(config).into_owned();
        let mut connection = self.connect(&UnpackRequest::Image { config }).await?;
        let mut transfers = Vec::new();
        let times = ImageTimes {
            began_at: Instant::now(),
            clock: Arc::default(),
        };
        loop {
            let event = receive(&mut connection).await?;
            record.waited = times.waited();
            match event {
                UnpackEvent::Discards { layers } => {
                    self.store.runtime_evidence().add_discarded(&layers)
                }
                UnpackEvent::Fetch { id, digest, offset } => {
                    let transfer = self.clone().send_layer(
                        request.clone(),
                        times.clone(),
                        (id, digest, offset),
                    );
                    transfers.retain(|it: &AbortOnDropHandle<_>| !it.is_finished());
                    transfers.push(AbortOnDropHandle::new(self.shutdown.spawn(transfer)));
                }
                UnpackEvent::Progress { layers, counts } => {
                    (record.layers, record.counts) = (layers, counts)
                }
                UnpackEvent::Done {
                    layers,
                    counts,
                    reason,
                    obstacle,
                } => {
                    (record.layers, record.counts) = (layers, counts);
                    record.reason = reason.unwrap_or_default();
                    record.obstacle = obstacle.unwrap_or(UnpackObstacle::Other);
                    self.attempts.lock().add(counts, record.obstacle);
                    return Ok(());
                }
            }
        }
    }

    /// Any failure ends the connection early, and the process reports that.
    async fn send_layer(
        self: Arc<Self>,
        mut request: Parts,
        times: ImageTimes,
        (id, digest, offset): (u64, Digest, u64),
    ) -> Option<()> {
        let mut connection = self
            .connect(&UnpackRequest::Layer { id, offset })
            .await
            .ok()?;
        let (blobs, _) = request.uri.path().rsplit_once('/')?;
        let query = request
            .uri
            .query()
            .map(|it| format!("?{it}"))
            .unwrap_or_default();
        request.uri = format!("{blobs}/{digest}{query}").parse().ok()?;
        for name in [header::ACCEPT, header::ACCEPT_ENCODING, header::RANGE] {
            request.headers.remove(name);
        }
        let mut expected = StatusCode::OK;
        if offset > 0 {
            request
                .headers
                .insert(header::RANGE, format!("bytes={offset}-").parse().ok()?);
            expected = StatusCode::PARTIAL_CONTENT;
        }
        let (head, body) = times
            .during(TransferStep::Downloading, self.get(request))
            .await
            .into_parts();
        let mut chunks = (head.status == expected).then(|| body.into_data_stream())?;
        while let Some(chunk) = times.during(TransferStep::Downloading, chunks.next()).await {
            times
                .during(TransferStep::Writing, connection.write_all(&chunk.ok()?))
                .await
                .ok()?;
        }
        Some(())
    }

    async fn get(&self, mut request: Parts) -> Response<Body> {
        request.extensions.insert(BodyOutlet::in_process());
        let Ok(response) = self
            .registry
            .clone()
            .oneshot(Request::from_parts(request, Body::empty()))
            .await;
        response
    }

    async fn connect(&self, request: &UnpackRequest) -> io::Result<UnixStream> {
        let mut connection = UnixStream::connect(&self.socket).await?;
        send(&mut connection, request).await?;
        Ok(connection)
    }
}
