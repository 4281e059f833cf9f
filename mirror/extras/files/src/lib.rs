//! Serves files of any kind from any HTTP server to programs of this node. Files that may be shared
//! are downloaded by the cluster together; other requests are passed on to the host.
//!
//! ```text
//! request --> route --(refuse)--> refused
//!               |----(straight, or neither GET nor HEAD)--> passed on to the host
//!               '----(swarm)--> HEAD request to the host, with the client's own URL
//!                                 |--(no validator, not cacheable, a redirect, or not the version that the
//!                                 |   client demands)--> passed on
//!                                 '--> task of that version --> verified pieces
//! ```
//!
//! The host gets a HEAD request each time, with the client's own URL and credentials. So a cached
//! file is served only to clients that could read it from the host, and with the host's current
//! headers, which are not stored. What was read with credentials stays on this node, see
//! [`with_credentials`]. The key of a file is made of its URL, size and validator (see
//! [`darner_proto::file`]), so that versions never mix. Files that were put into the cluster, and
//! files for which a client gives the digest, are stored by digest, like blobs.
//!
//! A URL may contain a signature, so schedulers do not get it. A node that wants the file sends the
//! URL to the nodes that it gets pieces from. A seed with a lease waits three seconds for the URL,
//! then returns the lease.
//!
//! If the file changes during a download, the task fails, and clients cannot resume with the new
//! version. The addresses of files, redirects included, pass the same checks as those of
//! registries.
//!
//! A mirror serves files only if `[registry] listen` is a loopback address. A range request from
//! the middle of a file downloads the whole file, so a huge file of which clients read only a
//! little needs a `straight` route.

mod by_digest;
mod forward;
pub mod local;
mod metrics;
pub mod proxy;
pub mod service;
mod with_credentials;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use axum::response::IntoResponse as _;
use darner_mirror_content::{ContentBlocked, ContentService, Descriptor, OpenError};
use darner_mirror_download::ClientKind;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::RequestAccounting;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_middleware::respond::conditions::wants_other_version;
use darner_mirror_middleware::respond::{ContentCall, Reply, SOURCE, respond};
use darner_mirror_upstream::Upstreams;
use darner_mirror_upstream::files::{Files, has_credentials};
use darner_proto::digest::Digest;
use darner_service::metrics::MetricsRegistry;
use darner_service_settings::RouteTo;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use url::Url;

use forward::{file_response_headers, remove_body_digests};
use metrics::{FileMetrics, FileOutcome};
use service::{FileService, FileVersion};

/// How many responses that broke off are remembered, and for how long.
const MAX_CUT_OFF: u64 = 10_000;
const CUT_OFF_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct FileFront {
    content: ContentService,
    files: FileService,
    upstreams: Upstreams,
    /// By the hash of a URL, the version of which a response broke off.
    cut_off: Arc<LazyCache<Digest, Digest>>,
    accounting: Arc<RequestAccounting>,
    metrics: FileMetrics,
}

#[derive(Debug)]
pub struct FileRequest<'a> {
    pub method: &'a Method,
    pub url: &'a Url,
    pub headers: &'a HeaderMap,
    /// The digest that the file must have, if the client gives one.
    pub digest: Option<Digest>,
    /// Whether redirects are followed here. Otherwise the client gets them, and follows them
    /// itself.
    pub follows: bool,
    /// The time by which the client gets a response.
    pub deadline: Instant,
}

impl FileFront {
    pub fn new(
        content: &ContentService,
        files: &FileService,
        upstreams: &Upstreams,
        accounting: Arc<RequestAccounting>,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self {
            content: content.clone(),
            files: files.clone(),
            upstreams: upstreams.clone(),
            cut_off: Arc::new(LazyCache::expiring(MAX_CUT_OFF, CUT_OFF_TTL)),
            accounting,
            metrics: FileMetrics::new(metrics),
        }
    }

    pub(crate) fn hosts(&self) -> &Files {
        self.upstreams.files()
    }

    /// Answers a request by the route for its URL, or by `otherwise` if there is none. `body` is
    /// the request's body.
    pub fn answer<'a>(
        &'a self,
        request: &'a FileRequest<'_>,
        otherwise: RouteTo,
        body: Option<Body>,
        outlet: &'a BodyOutlet,
    ) -> BoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answered = self.answered(request, otherwise, body, outlet).await;
            answered.unwrap_or_else(|refusal| self.refused(request, refusal))
        })
    }

    pub async fn forward(&self, request: &FileRequest<'_>, body: Option<Body>) -> Response<Body> {
        let passed = self.pass(request, body).await;
        passed.unwrap_or_else(|refusal| self.refused(request, refusal))
    }

    fn refused(&self, request: &FileRequest<'_>, refusal: TextRefusal) -> Response<Body> {
        self.metrics.answered(match refusal.status {
            StatusCode::FORBIDDEN => FileOutcome::Refused,
            _ => FileOutcome::Failed,
        });
        tracing::warn!(host = request.url.host_str(), status = %refusal.status, reason = refusal.message, "a request for a file failed");
        refusal.into_response()
    }

    async fn answered(
        &self,
        request: &FileRequest<'_>,
        otherwise: RouteTo,
        body: Option<Body>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, TextRefusal> {
        let checked = self.hosts().check(request.url);
        checked.map_err(|error| TextRefusal::new(StatusCode::FORBIDDEN, error.to_string()))?;
        if let Some(digest) = &request.digest {
            self.files.check_digest(digest)?;
        }
        self.files
            .check_url(request.method, request.url, &HeaderMap::new())?;
        let to = self.hosts().route(request.url).unwrap_or(otherwise);
        let reads = matches!(*request.method, Method::GET | Method::HEAD) && body.is_none();
        let has_credentials = has_credentials(request.url, request.headers);
        if to == RouteTo::Refuse {
            let message = "its host is not allowed; add a [[route]] for it";
            return Err(TextRefusal::new(StatusCode::FORBIDDEN, message));
        }
        if to != RouteTo::Swarm || !reads {
            return self.pass(request, body).await;
        }
        let found = if has_credentials {
            self.version_with_credentials(request).await
        } else {
            self.version(request).await?
        };
        match found {
            Some(version) => self.shared(request, version, outlet).await,
            None => self.pass(request, None).await,
        }
    }

    /// The version that the host has for this client; `None` if it cannot be shared.
    async fn version(&self, request: &FileRequest<'_>) -> Result<Option<FileVersion>, TextRefusal> {
        let head = async {
            if request.follows {
                self.files.check_redirect(request.url).await?;
            }
            Ok::<_, ContentBlocked>(self.hosts().head(request.url, request.follows).await)
        };
        let head = match timeout_at(request.deadline, Box::pin(head)).await {
            Ok(Err(blocked)) => return Err(blocked.into()),
            Ok(Ok(Ok(head))) => head,
            Ok(Ok(Err(error))) => return Err(error.into()),
            Err(_) => {
                let message = "its host did not answer in time";
                return Err(TextRefusal::new(StatusCode::GATEWAY_TIMEOUT, message));
            }
        };
        Ok(self
            .files
            .describe_version(head, request.url, request.digest))
    }

    async fn shared(
        &self,
        request: &FileRequest<'_>,
        version: FileVersion,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, TextRefusal> {
        // Let the host answer, in the form that its clients expect.
        if wants_other_version(request.headers, &version.headers) {
            return self.pass(request, None).await;
        }
        let file = &version.content;
        let url = Digest::sha256(self.hosts().canonical(request.url).as_str().as_bytes());
        if self
            .cut_off
            .get(&url)
            .await
            .is_some_and(|earlier| earlier != file.digest)
        {
            self.content.forbid_resuming(file);
            self.cut_off.invalidate(&url).await;
        }
        let call = content_call(request.method, request.headers, request.deadline, outlet);
        let described = file_response_headers(&version.headers);
        let mut reply = match respond(&self.content, call, file, &described).await {
            Ok(reply) => reply,
            // The client can still get it from the host.
            Err(OpenError::NotStorable(_) | OpenError::Mismatch | OpenError::NoSource) => {
                return self.pass(request, None).await;
            }
            // `darner get` checks the digest that it gives, over all parts.
            Err(OpenError::CannotResume) if request.digest.is_some() => {
                return self.pass(request, None).await;
            }
            Err(error) => return Err(error.into()),
        };
        if reply.response.status() != StatusCode::OK {
            remove_body_digests(reply.response.headers_mut());
        }
        if reply.source.is_some() && request.method == Method::GET {
            reply.response = reply
                .response
                .map(|body| self.remember_if_cut_off(body, url, file.digest));
        }
        Ok(self.count(reply, file))
    }

    /// A response breaks off if its file changes. The client would then resume with the rest of
    /// another version.
    fn remember_if_cut_off(&self, body: Body, url: Digest, version: Digest) -> Body {
        let cut_off = self.cut_off.clone();
        Body::from_stream(body.into_data_stream().or_else(move |error| {
            let cut_off = cut_off.clone();
            async move {
                cut_off.insert(url, version).await;
                Err(error)
            }
        }))
    }

    /// Counts a response with shared content, and names its source.
    fn count(
        &self,
        Reply {
            mut response,
            source,
        }: Reply,
        file: &Descriptor,
    ) -> Response<Body> {
        self.metrics.answered(FileOutcome::Shared);
        let Some(source) = source else {
            return response;
        };
        response
            .headers_mut()
            .insert(SOURCE, HeaderValue::from_static(source.as_str()));
        let sent = self.metrics.bytes(source);
        let mut add_to_totals = self.accounting.pulls.file_counter(file);
        let count = move |chunk: &bytes::Bytes| {
            sent.inc_by(chunk.len() as u64);
            add_to_totals(chunk.len() as u64);
        };
        response.map(|body| Body::from_stream(body.into_data_stream().inspect_ok(count)))
    }
}

fn content_call<'a>(
    method: &'a Method,
    headers: &'a HeaderMap,
    deadline: Instant,
    outlet: &'a BodyOutlet,
) -> ContentCall<'a> {
    ContentCall {
        method,
        headers,
        client: ClientKind::Trusting,
        multipart: false,
        can_restart: false,
        pull: None,
        deadline,
        outlet,
    }
}
