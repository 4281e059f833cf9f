//! The guarded client for hosts that are not registries: file downloads and proxied requests.
//!
//! The operator's [`super::routes`] decide which hosts may be contacted. A host without a route is
//! allowed only on ports 80 and 443, and only at public addresses. Redirects are followed manually,
//! and each is checked like the first request. A file is read with a precondition on its version.
//! The response's version is checked too, because some servers ignore preconditions.

mod callers;
mod client;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::bandwidth::Bandwidth;
use darner_mirror_limits::files::MAX_REDIRECTS;
use darner_proto::digest::Digest;
use darner_proto::file::{FileLocation, Validator};
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::{RouteSettings, RouteTo};
use futures_util::stream::BoxStream;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, COOKIE, IF_MATCH, IF_UNMODIFIED_SINCE, LOCATION, RANGE,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use parking_lot::RwLock;
use reqwest::{Request, Response};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::body::{ByteStream, UpstreamBody};
use super::dial::{Zone, zone};
use super::error::{UpstreamError, UpstreamFault, was_hung_up};
use super::http_versions::HttpVersions;
use super::limit::{SlotKind, UpstreamSlots};
use super::metrics::{PerRegistryMetrics, UpstreamRequestKind};
use super::origin::redirected;
use super::routes::FileRoutes;
use super::setup::Authorities;
use super::storage_url::{RedirectTarget, StorageUrl};
use super::validate::blob_range;
use super::{BlobBody, timeouts, version};
use client::RouteClient;

/// Timeout for the headers of the final response, redirects included. Some servers generate a file
/// on request, and clients without the mirror would wait for it.
pub const FILE_HEADERS_TIMEOUT: Duration = Duration::from_secs(300);
/// Concurrent requests to all hosts together.
const MAX_EXCHANGES: usize = 64;
/// The longest URL that can go on to another node in a header.
const MAX_URL: usize = 8 << 10;

/// The client. Clones share its connections.
#[derive(Debug, Clone)]
pub struct Files {
    /// Replaced when the routes change.
    current: Arc<RwLock<Arc<RoutedFileClients>>>,
    bandwidth: Bandwidth,
    storage: StorageUrl,
}

#[derive(Debug)]
struct RoutedFileClients {
    routes: FileRoutes,
    /// One for each route; the last is for URLs without a route.
    clients: Vec<Arc<RouteClient>>,
    counts: PerRegistryMetrics,
    slots: UpstreamSlots,
    stop: CancellationToken,
}

/// A file's metadata, from its server.
#[derive(Debug, Clone)]
pub struct FileHead {
    /// 200 where the file can be read.
    pub status: StatusCode,
    /// All of the answer's headers.
    pub headers: HeaderMap,
    /// The size of the whole file, if known.
    pub size: Option<u64>,
    /// Identifies this version of the file.
    pub validator: Option<Validator>,
    /// Whether the response may be shared between clients.
    pub shared: bool,
}

/// The response to a proxied request.
pub struct PassedAnswer {
    pub status: StatusCode,
    /// All of its headers.
    pub headers: HeaderMap,
    /// Its body as it comes.
    pub body: ByteStream,
}

impl std::fmt::Debug for PassedAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PassedAnswer")
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

impl Files {
    /// Creates the client for these routes, and validates their certificates.
    pub(super) fn new(
        route_entries: &[(RouteSettings, Authorities)],
        counts: PerRegistryMetrics,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, UpstreamError> {
        let inner = RoutedFileClients {
            routes: FileRoutes::default(),
            clients: Vec::new(),
            slots: UpstreamSlots::new(MAX_EXCHANGES, counts.clone()),
            counts,
            stop: shutdown.cancellation(),
        };
        let inner = inner.rerouted(route_entries)?;
        Ok(Self {
            current: Arc::new(RwLock::new(Arc::new(inner))),
            bandwidth: Bandwidth::default(),
            storage: StorageUrl::default(),
        })
    }

    /// Replaces the routes for all clones. Requests in progress keep the old ones.
    ///
    /// # Errors
    /// A route cannot be used, and nothing is changed.
    pub(super) fn reroute(
        &self,
        route_entries: &[(RouteSettings, Authorities)],
    ) -> Result<(), UpstreamError> {
        let inner = self.inner().rerouted(route_entries)?;
        *self.current.write() = Arc::new(inner);
        Ok(())
    }

    fn inner(&self) -> Arc<RoutedFileClients> {
        self.current.read().clone()
    }

    /// Applies bandwidth limits to response bodies.
    pub(super) fn limited(self, bandwidth: Bandwidth) -> Self {
        Self { bandwidth, ..self }
    }

    pub(super) fn with_storage(self, storage: StorageUrl) -> Self {
        Self { storage, ..self }
    }

    /// Where the routes send a URL; `None` if no route matches.
    pub fn route(&self, url: &Url) -> Option<RouteTo> {
        self.inner().routes.match_url(url).to()
    }

    /// Checks that a URL may be requested, without resolving its host.
    ///
    /// # Errors
    /// The reason.
    pub fn check(&self, url: &Url) -> Result<(), UpstreamError> {
        self.inner()
            .check(url)
            .map_err(|fault| to_error(url, fault))
    }

    /// Whether a read could begin at once.
    pub(super) fn has_room(&self, kind: SlotKind) -> bool {
        self.inner().slots.has_room(kind)
    }

    /// The URL without the parts that do not identify the file, such as signatures.
    pub fn canonical(&self, url: &Url) -> Url {
        self.inner().routes.canonical(url)
    }

    /// Checks a location that another node sent for `task`: it must match the task, and this node's
    /// routes must allow sharing it.
    pub fn vet(&self, task: &Digest, size: u64, located: &FileLocation) -> bool {
        let Ok(url) = Url::parse(&located.url) else {
            return false;
        };
        let shared = matches!(self.route(&url), None | Some(RouteTo::Swarm));
        let fits = match &located.validator {
            _ if task.is_of_content() => true,
            Some(validator) => validator.key(self.canonical(&url).as_str(), size) == *task,
            None => false,
        };
        shared && fits && located.url.len() <= MAX_URL && self.inner().check(&url).is_ok()
    }

    /// Gets the metadata of the file at `url`. Follows redirects if `follows`.
    pub async fn head(&self, url: &Url, follows: bool) -> Result<FileHead, UpstreamError> {
        let head = self.inner().head(url, follows).await;
        head.map_err(|fault| self.count_error(url, fault))
    }

    /// Reads `range` of the version of `size` bytes that `located` means.
    ///
    /// # Errors
    /// Also when the file is another version by now.
    pub async fn read(
        &self,
        located: &FileLocation,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        self.read_by(located, (range, size), None).await
    }

    async fn read_by(
        &self,
        located: &FileLocation,
        part: (Range<u64>, u64),
        credential: Option<&HeaderMap>,
    ) -> Result<BlobBody, UpstreamError> {
        let url = Url::parse(&located.url);
        let url =
            url.map_err(|_| UpstreamError::of_host("?", UpstreamFault::NotAllowed("its URL")))?;
        let validator = located.validator.as_ref();
        let opened = self
            .inner()
            .read(&url, validator, &part, credential, &self.storage)
            .await;
        let (ranged, range, body) = opened.map_err(|fault| self.count_error(&url, fault))?;
        let body = body.with_length(range.end - range.start);
        Ok(BlobBody {
            ranged,
            range,
            is_direct: false,
            is_cache_miss: false,
            stream: self.stream(&url, body),
        })
    }

    /// Passes a request on as it is, without following redirects. `Host` and what is about one
    /// connection alone must not be among its headers.
    pub async fn pass(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
        body: Option<BoxStream<'static, io::Result<Bytes>>>,
    ) -> Result<PassedAnswer, UpstreamError> {
        let body = body.map(reqwest::Body::wrap_stream);
        let passed = self.inner().pass(method, url, headers, body).await;
        let mut response = passed.map_err(|fault| self.count_error(url, fault))?;
        let status = response.status();
        let headers = std::mem::take(response.headers_mut());
        let body = self.inner().body(response, None);
        Ok(PassedAnswer {
            status,
            headers,
            body: self.stream(url, body),
        })
    }

    /// The allowed addresses of a host, for tunnelling a client's connection.
    pub async fn addresses(&self, url: &Url) -> Result<Vec<std::net::SocketAddr>, UpstreamError> {
        let found = self.inner().addresses(url).await;
        found.map_err(|fault| to_error(url, fault))
    }

    fn stream(&self, url: &Url, body: UpstreamBody) -> ByteStream {
        let (inner, url) = (self.inner(), url.clone());
        body.into_stream(&self.bandwidth, move |fault| {
            inner.counts.error(fault.kind());
            to_error(&url, fault)
        })
    }

    fn count_error(&self, url: &Url, fault: UpstreamFault) -> UpstreamError {
        self.inner().counts.error(fault.kind());
        to_error(url, fault)
    }
}

fn to_error(url: &Url, fault: UpstreamFault) -> UpstreamError {
    UpstreamError::of_host(url.host_str().unwrap_or_default(), fault)
}

impl RoutedFileClients {
    /// A copy with these routes. Unchanged routes keep their connections.
    fn rerouted(
        &self,
        route_entries: &[(RouteSettings, Authorities)],
    ) -> Result<Self, UpstreamError> {
        let to = |route: Option<&RouteSettings>, authorities: &Authorities| {
            let same = |client: &&Arc<RouteClient>| {
                client.route.as_ref() == route && client.authorities == *authorities
            };
            let kept = self.clients.iter().find(same).cloned();
            kept.unwrap_or_else(|| Arc::new(RouteClient::new(route, authorities.clone())))
        };
        let clients: Vec<_> = route_entries
            .iter()
            .map(|(route, authorities)| to(Some(route), authorities))
            .chain([to(None, &Authorities::System)])
            .collect();
        for (client, (route, authorities)) in clients.iter().zip(route_entries) {
            if *authorities != Authorities::System {
                let built = client.get(HttpVersions::Any);
                built.map_err(|fault| UpstreamError::of_host(&route.host.name, fault))?;
            }
        }
        let routes: Vec<_> = route_entries
            .iter()
            .map(|(route, _)| route.clone())
            .collect();
        Ok(Self {
            routes: FileRoutes::new(&routes),
            clients,
            counts: self.counts.clone(),
            slots: self.slots.clone(),
            stop: self.stop.clone(),
        })
    }

    fn client(&self, url: &Url) -> &RouteClient {
        let last = self.routes.len();
        let index = self
            .routes
            .match_url(url)
            .route
            .map_or(last, |(index, _)| index);
        &self.clients[index]
    }

    fn check(&self, url: &Url) -> Result<(), UpstreamFault> {
        if !matches!(url.scheme(), "http" | "https") {
            return Err(UpstreamFault::NotAllowed(
                "its scheme is neither http nor https",
            ));
        }
        self.routes
            .may_ask(url)
            .map_err(UpstreamFault::NotAllowed)?;
        self.client(url)
            .guard
            .check(url)
            .map_err(|_| UpstreamFault::PrivateHost)
    }

    async fn addresses(&self, url: &Url) -> Result<Vec<std::net::SocketAddr>, UpstreamFault> {
        self.check(url)?;
        let port = url.port_or_known_default().unwrap_or(0);
        match url.host() {
            Some(url::Host::Domain(name)) => self.client(url).guard.addresses(name, port).await,
            Some(url::Host::Ipv4(address)) => Ok(vec![(address, port).into()]),
            Some(url::Host::Ipv6(address)) => Ok(vec![(address, port).into()]),
            None => Err(UpstreamFault::NotAllowed("it has no host")),
        }
    }

    /// Sends `HEAD`, unless the URL is signed for one method. Falls back to a `GET` of one byte if
    /// the host refuses it, closes the connection, or sends no size.
    async fn head(&self, url: &Url, follows: bool) -> Result<FileHead, UpstreamFault> {
        let permit = timeout(FILE_HEADERS_TIMEOUT, self.slots.take(None)).await;
        let _permit = permit.unwrap_or(Err(UpstreamFault::Full))?;
        if !is_signed_for_one_method(url) {
            let none = HeaderMap::new();
            let head = self.reach(&Method::HEAD, url, &none, follows, false);
            match with_headers_timeout(head).await {
                Ok(mut answer) if !should_try_get(&answer) => return Ok(described(&mut answer)),
                Err(fault) if !fault.should_try_get() => return Err(fault),
                _ => {}
            }
        }
        let one = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
        let get = self.reach(&Method::GET, url, &one, follows, false);
        let mut answer = with_headers_timeout(get).await?;
        Ok(described(&mut answer))
    }

    async fn read(
        &self,
        url: &Url,
        validator: Option<&Validator>,
        (range, size): &(Range<u64>, u64),
        credential: Option<&HeaderMap>,
        storage: &StorageUrl,
    ) -> Result<(bool, Range<u64>, UpstreamBody), UpstreamFault> {
        let mut headers = credential.cloned().unwrap_or_default();
        let value = |text: &str| HeaderValue::from_str(text).map_err(|_| UpstreamFault::Changed);
        match validator {
            Some(Validator::Tag(tag)) => drop(headers.insert(IF_MATCH, value(tag)?)),
            Some(Validator::Modified(date)) => {
                headers.insert(IF_UNMODIFIED_SINCE, value(date)?);
            }
            None => {}
        }
        if *range != (0..*size) {
            let range = format!("bytes={}-{}", range.start, range.end - 1);
            headers.insert(RANGE, value(&range)?);
        }
        let kind = SlotKind::of_size(*size);
        let permit = timeout(timeouts::DOWNLOAD_SLOT_WAIT, self.slots.take(Some(kind))).await;
        let permit = permit.unwrap_or(Err(UpstreamFault::Full))?;
        let follows = credential.is_none();
        let reached = self.reach_storage(url, &headers, follows, kind == SlotKind::Large, storage);
        let mut answer = with_headers_timeout(reached).await?;
        let (status, headers) = (answer.status(), std::mem::take(answer.headers_mut()));
        // An unsatisfiable range means that the file has changed.
        let changed_statuses = [
            StatusCode::PRECONDITION_FAILED,
            StatusCode::RANGE_NOT_SATISFIABLE,
        ];
        let other = validator.is_some_and(|expected| !version::is_of(&headers, expected));
        if changed_statuses.contains(&status) || (status.is_success() && other) {
            return Err(UpstreamFault::Changed);
        }
        if !version::may_be_shared(answer.url(), &headers) && status.is_success() {
            return Err(UpstreamFault::InvalidResponse(
                "content that is not to be shared",
            ));
        }
        let (ranged, range) = blob_range(status, &headers, range, *size)?;
        Ok((ranged, range, self.body(answer, Some(permit))))
    }

    fn body(
        &self,
        answer: Response,
        permit: Option<super::limit::UpstreamSlotPermit>,
    ) -> UpstreamBody {
        let received = self.counts.bytes(UpstreamRequestKind::File);
        UpstreamBody::new(answer, received, self.stop.clone(), permit).without_min_rate()
    }

    async fn pass(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
        body: Option<reqwest::Body>,
    ) -> Result<Response, UpstreamFault> {
        let mut request = Request::new(method, url.clone());
        *request.headers_mut() = headers;
        let has_body = body.is_some();
        *request.body_mut() = body;
        let sent = self.exchange(request, false);
        // No timeout if there is a request body: a client's upload can take any time.
        if has_body {
            self.stop
                .run_until_cancelled(sent)
                .await
                .unwrap_or(Err(UpstreamFault::Stopping))
        } else {
            with_headers_timeout(sent).await
        }
    }

    /// Sends a `GET` to where the download's last one was redirected, or else to `url`.
    async fn reach_storage(
        &self,
        url: &Url,
        headers: &HeaderMap,
        follows: bool,
        is_large: bool,
        storage: &StorageUrl,
    ) -> Result<Response, UpstreamFault> {
        if let Some(target) = storage.target(url, headers).filter(|_| follows)
            && let Ok(answer) =
                Box::pin(self.reach(&Method::GET, &target.url, headers, follows, is_large)).await
            && storage.accepts(&target, headers, &answer)
        {
            return Ok(answer);
        }
        let answer = self
            .reach(&Method::GET, url, headers, follows, is_large)
            .await?;
        let target = RedirectTarget {
            url: answer.url().clone(),
            home: false,
        };
        storage.record(url, target, answer.status());
        Ok(answer)
    }

    /// Sends a request, and follows redirects if `follows`. `is_large` is set for the body of a
    /// large file.
    async fn reach(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
        follows: bool,
        is_large: bool,
    ) -> Result<Response, UpstreamFault> {
        let mut url = url.clone();
        for redirects in 0..=MAX_REDIRECTS {
            let response = match self.ask(method, &url, headers, is_large).await {
                Err(UpstreamFault::PrivateHost) if redirects > 0 => {
                    return Err(UpstreamFault::Redirect(
                        "to a host that has no allowed address",
                    ));
                }
                response => response?,
            };
            let redirects =
                follows && matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
            let location = response.headers().get(LOCATION).filter(|_| redirects);
            let Some(location) = location else {
                return Ok(response);
            };
            let next =
                redirected(&url, location).ok_or(UpstreamFault::Redirect("to an invalid URL"))?;
            if url.scheme() == "https" && next.scheme() != "https" {
                return Err(UpstreamFault::Redirect("from https to something else"));
            }
            url = next;
        }
        Err(UpstreamFault::Redirects(MAX_REDIRECTS))
    }

    /// Sends one request.
    async fn ask(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
        is_large: bool,
    ) -> Result<Response, UpstreamFault> {
        let mut request = Request::new(method.clone(), url.clone());
        *request.headers_mut() = headers.clone();
        // Versions are told apart by the bytes themselves, not by some encoding of them.
        let identity = HeaderValue::from_static("identity");
        request.headers_mut().insert(ACCEPT_ENCODING, identity);
        self.exchange(request, is_large).await
    }

    async fn exchange(&self, request: Request, is_large: bool) -> Result<Response, UpstreamFault> {
        self.check(request.url())?;
        let method = request.method().clone();
        let route = self.client(request.url());
        let client = HttpVersions::for_request(request.url(), is_large)
            .client(|versions| route.get(versions).cloned())?;
        // A server may close an idle connection just as a request arrives. Safe methods can be
        // retried.
        let again = request.try_clone().filter(|_| method.is_safe());
        let mut answer = client.execute(request).await;
        if let (Err(error), Some(again)) = (&answer, again)
            && was_hung_up(error)
        {
            answer = client.execute(again).await;
        }
        let status = answer.as_ref().ok().map(Response::status);
        self.counts
            .request(&method, UpstreamRequestKind::File, status);
        answer.map_err(|error| match UpstreamFault::network(error) {
            UpstreamFault::Redirect(_) => UpstreamFault::PrivateHost,
            fault => fault,
        })
    }
}

/// The signatures of S3 and of Google's storage cover the request's method, so these refuse `HEAD`
/// for a download's URL.
fn is_signed_for_one_method(url: &Url) -> bool {
    url.query_pairs()
        .any(|(name, _)| name == "X-Amz-Signature" || name == "X-Goog-Signature")
}

/// Whether to fall back to `GET` after this response to a `HEAD`.
fn should_try_get(answer: &Response) -> bool {
    let (status, headers) = (answer.status(), answer.headers());
    let has_no_size = status.is_success()
        && version::validator(headers).is_some()
        && version::size(status, headers).is_none();
    has_no_size || [400, 403, 405, 501].contains(&status.as_u16())
}

/// What an answer says of a file.
fn described(answer: &mut Response) -> FileHead {
    let status = answer.status();
    let headers = std::mem::take(answer.headers_mut());
    let readable = matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT);
    FileHead {
        size: version::size(status, &headers),
        validator: version::validator(&headers),
        shared: version::may_be_shared(answer.url(), &headers),
        status: if readable { StatusCode::OK } else { status },
        headers,
    }
}

async fn with_headers_timeout<T>(
    work: impl Future<Output = Result<T, UpstreamFault>>,
) -> Result<T, UpstreamFault> {
    let done = timeout(FILE_HEADERS_TIMEOUT, work).await;
    done.unwrap_or(Err(UpstreamFault::TimedOut(FILE_HEADERS_TIMEOUT)))
}

/// Whether a request carries credentials, which makes its response private to that client.
pub fn has_credentials(url: &Url, headers: &HeaderMap) -> bool {
    let in_url = !url.username().is_empty() || url.password().is_some();
    in_url || headers.contains_key(AUTHORIZATION) || headers.contains_key(COOKIE)
}

/// Whether an address is on the public internet.
pub fn is_public(address: std::net::IpAddr) -> bool {
    zone(address) == Zone::Public
}
