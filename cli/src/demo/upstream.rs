//! The demo's upstream registry: serves one public image at a limited rate, and counts every byte.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Range, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use darner_service::shutdown::ProcessShutdown;
use futures_util::stream::{self, Stream};
use oci_distribution::manifest::OCI_IMAGE_MEDIA_TYPE;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::image::{DemoImage, REPOSITORY};
use super::rate_limiter::DemoRateLimiter;

/// Bytes sent at a time; small enough for the rate to be even.
const CHUNK: usize = 64 << 10;
/// No client is pulling when the registry stops, so its connections close at once.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct DemoUpstream {
    address: SocketAddr,
    registry: Arc<DemoRegistryState>,
    shutdown: ProcessShutdown,
}

/// What the registry has served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DemoUpstreamCounts {
    /// Bytes of blob bodies.
    pub(super) blob_bytes: u64,
    /// GETs of blobs.
    pub(super) blob_requests: u64,
    /// GETs and HEADs of manifests.
    pub(super) manifest_requests: u64,
}

#[derive(Debug)]
struct DemoRegistryState {
    image: Mutex<DemoImage>,
    limiter: DemoRateLimiter,
    blob_bytes: AtomicU64,
    blob_requests: AtomicU64,
    manifest_requests: AtomicU64,
}

impl DemoUpstream {
    /// Serves `image` on a port of its own until `shutdown` drains.
    pub(super) async fn start(
        image: DemoImage,
        rate: u64,
        shutdown: &ProcessShutdown,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let registry = Arc::new(DemoRegistryState {
            image: Mutex::new(image),
            limiter: DemoRateLimiter::new(rate),
            blob_bytes: AtomicU64::new(0),
            blob_requests: AtomicU64::new(0),
            manifest_requests: AtomicU64::new(0),
        });
        let routes = Router::new()
            .route("/v2/", get(async || "{}"))
            .route(
                &format!("/v2/{REPOSITORY}/manifests/{{reference}}"),
                get(manifest),
            )
            .route(&format!("/v2/{REPOSITORY}/blobs/{{digest}}"), get(blob))
            .with_state(registry.clone());
        let (draining, cancelled) = (shutdown.clone(), shutdown.cancellation());
        let serving = axum::serve(listener, routes)
            .with_graceful_shutdown(async move { draining.draining().await });
        shutdown.spawn(cancelled.run_until_cancelled_owned(serving.into_future()));
        Ok(Self {
            address,
            registry,
            shutdown: shutdown.clone(),
        })
    }

    /// Closes the port and all connections.
    pub(super) async fn stop(&self) -> anyhow::Result<()> {
        let stopped = self.shutdown.finish(STOP_TIMEOUT).await;
        anyhow::ensure!(stopped, "the registry has a connection that does not close");
        Ok(())
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the image.
    pub(super) fn push(&self, image: DemoImage) {
        *self.registry.image.lock() = image;
    }

    /// What it has sent so far.
    pub(super) fn sent(&self) -> DemoUpstreamCounts {
        DemoUpstreamCounts {
            blob_bytes: self.registry.blob_bytes.load(Ordering::Relaxed),
            blob_requests: self.registry.blob_requests.load(Ordering::Relaxed),
            manifest_requests: self.registry.manifest_requests.load(Ordering::Relaxed),
        }
    }
}

impl Sub for DemoUpstreamCounts {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            blob_bytes: self.blob_bytes - before.blob_bytes,
            blob_requests: self.blob_requests - before.blob_requests,
            manifest_requests: self.manifest_requests - before.manifest_requests,
        }
    }
}

async fn manifest(
    State(registry): State<Arc<DemoRegistryState>>,
    Path(reference): Path<String>,
) -> Response {
    registry.manifest_requests.fetch_add(1, Ordering::Relaxed);
    let image = registry.image.lock().clone();
    let digest = image.digest().to_string();
    if reference != image.tag() && reference != digest {
        return not_found("MANIFEST_UNKNOWN");
    }
    let headers = [
        (header::CONTENT_TYPE.as_str(), OCI_IMAGE_MEDIA_TYPE),
        ("docker-content-digest", digest.as_str()),
    ];
    (headers, image.manifest().clone()).into_response()
}

async fn blob(
    State(registry): State<Arc<DemoRegistryState>>,
    Path(digest): Path<String>,
    method: Method,
    headers: HeaderMap,
) -> Response {
    let Some(bytes) = registry.image.lock().blob(&digest).cloned() else {
        return not_found("BLOB_UNKNOWN");
    };
    let size = bytes.len();
    let part = headers
        .get(header::RANGE)
        .and_then(|value| range(value.to_str().ok()?, size));
    let (status, range) = match part {
        None => (StatusCode::OK, 0..size),
        Some(range) if range.is_empty() => {
            let headers = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return (StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response();
        }
        Some(range) => (StatusCode::PARTIAL_CONTENT, range),
    };
    let mut answer = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(header::ACCEPT_RANGES, "bytes")
        .header(header::CONTENT_LENGTH, range.len())
        .header("docker-content-digest", &digest);
    if status == StatusCode::PARTIAL_CONTENT {
        let (first, last) = (range.start, range.end - 1);
        answer = answer.header(
            header::CONTENT_RANGE,
            format!("bytes {first}-{last}/{size}"),
        );
    }
    let body = if method == Method::HEAD {
        Body::empty()
    } else {
        registry.blob_requests.fetch_add(1, Ordering::Relaxed);
        Body::from_stream(throttled(registry, bytes.slice(range)))
    };
    // Cannot fail: all headers are valid.
    let answer = answer.body(body);
    answer.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// The bytes, no faster than the registry's pace, counted as they go.
fn throttled(
    registry: Arc<DemoRegistryState>,
    bytes: Bytes,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold((registry, bytes), async |(registry, mut left)| {
        if left.is_empty() {
            return None;
        }
        let chunk = left.split_to(CHUNK.min(left.len()));
        registry.limiter.wait(chunk.len()).await;
        let sent = chunk.len() as u64;
        registry.blob_bytes.fetch_add(sent, Ordering::Relaxed);
        Some((Ok(chunk), (registry, left)))
    })
}

/// `bytes=A-B` or `bytes=A-` within a blob of `size`; empty when it lies outside. Other forms are
/// ignored, as a server may.
fn range(text: &str, size: usize) -> Option<Range<usize>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let first: usize = first.parse().ok()?;
    let end = match last {
        "" => size,
        last => last.parse::<usize>().ok()?.checked_add(1)?.min(size),
    };
    Some(first.min(end)..end)
}

fn not_found(code: &str) -> Response {
    let body =
        serde_json::json!({ "errors": [{ "code": code, "message": "not in this registry" }] });
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (StatusCode::NOT_FOUND, headers, body.to_string()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_http() {
        for (text, expected) in [
            ("bytes=0-", Some(0..10)),
            ("bytes=3-5", Some(3..6)),
            ("bytes=3-99", Some(3..10)),
            ("bytes=10-", Some(10..10)),
            ("bytes=50-60", Some(10..10)),
            ("bytes=-3", None),
            ("bytes=5-x", None),
            ("bytes=0-1,4-5", None),
            ("pages=0-1", None),
        ] {
            assert_eq!(range(text, 10), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn sent_bytes_are_counted_until_the_registry_stops() {
        let image = DemoImage::generate(1 << 20, 1);
        let shutdown = ProcessShutdown::default();
        let upstream = DemoUpstream::start(image.clone(), 0, &shutdown)
            .await
            .unwrap();
        let base = format!("http://{}/v2/{REPOSITORY}", upstream.address());
        let manifest = reqwest::get(format!("{base}/manifests/1")).await.unwrap();
        assert_eq!(manifest.bytes().await.unwrap(), image.manifest());
        let client = reqwest::Client::new();
        for (digest, bytes) in image.blobs() {
            let url = format!("{base}/blobs/{digest}");
            let size = client.head(&url).send().await.unwrap();
            assert_eq!(size.headers()["content-length"], bytes.len().to_string());
            let part = client.get(&url).header("range", "bytes=5-").send();
            let part = part.await.unwrap();
            assert_eq!(part.status(), StatusCode::PARTIAL_CONTENT);
            assert_eq!(part.bytes().await.unwrap(), bytes.slice(5..));
        }
        let blobs = image.blobs().count() as u64;
        let expected = DemoUpstreamCounts {
            blob_bytes: image.size() - 5 * blobs,
            blob_requests: blobs,
            manifest_requests: 1,
        };
        assert_eq!(upstream.sent(), expected);
        upstream.stop().await.unwrap();
        // The client still has a connection from before.
        let refused = client.get(format!("{base}/manifests/1")).send().await;
        assert!(refused.is_err());
    }
}
