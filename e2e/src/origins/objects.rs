//! A fake cloud object storage. It serves requests with signed URLs until they expire, and lists
//! its bucket for clients with credentials.
//!
//! This module has objects, versions and ranges; its submodules have the signatures, lists and
//! errors of each cloud.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::scene::Scene;

mod azure;
mod google;
mod s3;
mod v4;

/// The name of the only bucket.
const BUCKET: &str = "models";
/// The modification time of all objects, in the format of HTTP and of lists.
const CHANGED: (&str, &str) = ("Thu, 01 Jan 2026 00:00:00 GMT", "2026-01-01T00:00:00.000Z");

/// A running storage. Ends when dropped.
#[derive(Debug)]
pub struct ObjectStorage {
    address: SocketAddr,
    shared: Arc<StorageState>,
    _serving: JoinSet<()>,
}

#[derive(Debug)]
struct StorageState {
    service: Box<dyn CloudStorage>,
    /// The versions of each object, the live one last.
    objects: Mutex<BTreeMap<String, Vec<Bytes>>>,
    ignores_versions: AtomicBool,
    sent: Mutex<BTreeMap<String, u64>>,
    /// The paths of the requests for credentials.
    issued: Mutex<Vec<String>>,
}

/// The credentials of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageUser {
    /// May read the bucket.
    Reader,
    /// Valid in form, but without access.
    Stranger,
    /// May read the bucket with an identity that the cloud gives its workloads.
    Workload,
    /// May read the bucket, but cannot sign a URL. At Amazon all keys can.
    WithoutSigning,
}

/// What differs between cloud providers.
trait CloudStorage: Debug + Send + Sync {
    /// The scheme of the objects' URLs.
    fn scheme(&self) -> &'static str;
    fn root(&self) -> String;
    /// The response of the cloud's services for credentials; `None` if the request is for the
    /// storage.
    fn issue(&self, request: &StorageRequest) -> Option<Response>;
    /// The refusal of a request for another region.
    fn misdirected(&self, _: &StorageRequest) -> Option<Response> {
        None
    }
    /// Adds the cloud's own headers to an object.
    fn describe(&self, _: &mut HeaderMap) {}
    /// The query parameter that requests a version, and the response header that names it.
    fn versioning(&self) -> (&'static str, &'static str);
    /// The id of an object's version, by its number from 0.
    fn version_id(&self, number: usize) -> String;
    /// Whether the URL has a valid signature for this object.
    fn is_signed(&self, request: &StorageRequest) -> bool;
    /// Whether the client may list the bucket.
    fn may_list(&self, request: &StorageRequest) -> bool;
    /// A list of objects and their sizes, on one page.
    fn page(&self, listed: &[(&str, usize)]) -> String;
    /// The error codes for a missing object and for invalid credentials.
    fn codes(&self) -> (&'static str, &'static str);
    /// The environment variables that configure the cloud's tools.
    fn environment(&self, url: String, user: StorageUser) -> Vec<(&'static str, String)>;
    /// Values that must not appear in any log or file.
    fn secrets(&self) -> Vec<String>;
}

#[derive(Debug)]
struct StorageRequest {
    method: Method,
    /// As the client sent it.
    path: String,
    /// Decoded.
    query: BTreeMap<String, String>,
    headers: HeaderMap,
    body: Bytes,
}

impl StorageRequest {
    async fn of(http_request: Request) -> Option<Self> {
        let url = Url::parse(&format!("http://storage{}", http_request.uri())).ok()?;
        Some(Self {
            method: http_request.method().clone(),
            path: http_request.uri().path().to_owned(),
            query: url.query_pairs().into_owned().collect(),
            headers: http_request.headers().clone(),
            body: axum::body::to_bytes(http_request.into_body(), 1 << 20)
                .await
                .ok()?,
        })
    }

    fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The value of a query parameter; empty if it is missing.
    fn query_parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// The decoded path.
    fn name(&self) -> String {
        percent_decode_str(&self.path)
            .decode_utf8_lossy()
            .into_owned()
    }
}

impl ObjectStorage {
    /// An empty storage like Amazon's.
    pub async fn s3() -> Result<Self> {
        Self::start(s3::S3).await
    }

    /// An empty storage like Google's. The files of its accounts are in the scene.
    pub async fn google(scene: &Scene) -> Result<Self> {
        Self::start(google::Google::new(scene)?).await
    }

    /// An empty storage like Azure's.
    pub async fn azure() -> Result<Self> {
        Self::start(azure::Azure).await
    }

    async fn start(service: impl CloudStorage + 'static) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(StorageState {
            service: Box::new(service),
            objects: Mutex::default(),
            ignores_versions: AtomicBool::new(false),
            sent: Mutex::default(),
            issued: Mutex::default(),
        });
        let router = Router::new().fallback(answer).with_state(shared.clone());
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            // The server runs until its task is aborted.
            let _ = axum::serve(listener, router).await;
        });
        Ok(Self {
            address,
            shared,
            _serving: serving,
        })
    }

    /// `localhost:port`
    pub fn host(&self) -> String {
        format!("localhost:{}", self.address.port())
    }

    /// The URL of an object with the cloud's own scheme.
    pub fn url(&self, key: &str) -> String {
        format!("{}://{BUCKET}/{key}", self.shared.service.scheme())
    }

    /// The environment variables that configure the cloud's tools.
    pub fn environment(&self, user: StorageUser) -> Vec<(&'static str, String)> {
        let url = format!("http://{}", self.host());
        self.shared.service.environment(url, user)
    }

    /// Values that only the reader may see.
    pub fn secrets(&self) -> Vec<String> {
        self.shared.service.secrets()
    }

    /// Adds a version of an object.
    pub fn put(&self, key: &str, content: impl Into<Bytes>) {
        let mut objects = self.shared.objects.lock();
        objects
            .entry(key.to_owned())
            .or_default()
            .push(content.into());
    }

    /// The URL of an object's version, by its number from 0.
    pub fn url_of_version(&self, key: &str, number: usize) -> String {
        let (url, id) = (self.url(key), self.shared.service.version_id(number));
        match self.shared.service.versioning() {
            ("generation", _) => format!("{url}#{id}"),
            (parameter, _) => format!("{url}?{parameter}={id}"),
        }
    }

    /// From now on it sends the live object for every version, as some storages with the same
    /// protocol do.
    pub fn ignore_versions(&self) {
        self.shared.ignores_versions.store(true, Ordering::Relaxed);
    }

    /// The paths of the requests for credentials since the last call.
    pub fn take_issued(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.issued.lock())
    }

    /// The number of bytes sent of an object.
    pub fn sent(&self, key: &str) -> u64 {
        self.shared.sent.lock().get(key).copied().unwrap_or(0)
    }
}

async fn answer(State(shared): State<Arc<StorageState>>, http_request: Request) -> Response {
    let Some(request) = StorageRequest::of(http_request).await else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    if let Some(issued) = shared.service.issue(&request) {
        shared.issued.lock().push(request.path);
        return issued;
    }
    if let Some(refusal) = shared.service.misdirected(&request) {
        return refusal;
    }
    let (missing, denied) = shared.service.codes();
    let name = request.name();
    let Some(key) = name.strip_prefix(&shared.service.root()) else {
        return error_response(StatusCode::NOT_FOUND, missing);
    };
    let key = key.trim_start_matches('/');
    if key.is_empty() {
        return if shared.service.may_list(&request) {
            list(&shared, &request)
        } else {
            error_response(StatusCode::FORBIDDEN, denied)
        };
    }
    if !shared.service.is_signed(&request) {
        return error_response(StatusCode::FORBIDDEN, denied);
    }
    let (parameter, version_header) = shared.service.versioning();
    let wanted = request
        .query
        .get(parameter)
        .or(request.query.get("snapshot"));
    let wanted = wanted.filter(|_| !shared.ignores_versions.load(Ordering::Relaxed));
    let versions = shared.objects.lock().get(key).cloned().unwrap_or_default();
    let versions = versions.into_iter().enumerate().rev();
    let mut versions =
        versions.map(|(number, content)| (shared.service.version_id(number), content));
    match versions.find(|(id, _)| wanted.is_none_or(|wanted| wanted == id)) {
        Some((id, content)) => {
            let mut response = object(&shared, key, &content, &request);
            response.headers_mut().extend(
                id.parse()
                    .ok()
                    .map(|id| (HeaderName::from_static(version_header), id)),
            );
            shared.service.describe(response.headers_mut());
            response
        }
        None => error_response(StatusCode::NOT_FOUND, missing),
    }
}

fn error_response(status: StatusCode, code: &str) -> Response {
    let page = format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code></Error>");
    (status, [(header::CONTENT_TYPE, "application/xml")], page).into_response()
}

fn object(shared: &StorageState, key: &str, content: &Bytes, request: &StorageRequest) -> Response {
    let tag = format!("\"{}\"", hex(&Sha256::digest(content)[..16]));
    let expected = request.header(header::IF_MATCH);
    if expected.is_some_and(|expected| expected != tag) {
        return StatusCode::PRECONDITION_FAILED.into_response();
    }
    let version = [
        (header::ETAG, tag.as_str()),
        (header::LAST_MODIFIED, CHANGED.0),
        (header::CONTENT_TYPE, "application/octet-stream"),
    ];
    if request.header(header::IF_MODIFIED_SINCE) == Some(CHANGED.0) {
        return (StatusCode::NOT_MODIFIED, version).into_response();
    }
    if request.method == Method::HEAD {
        let length = [(header::CONTENT_LENGTH, content.len().to_string())];
        return (version, length, Body::empty()).into_response();
    }
    let part = part(request, content.len());
    let (first, last) = part.unwrap_or((0, content.len() - 1));
    let bytes = content.slice(first..=last);
    *shared.sent.lock().entry(key.to_owned()).or_default() += bytes.len() as u64;
    if part.is_none() {
        return (version, bytes).into_response();
    }
    let range = format!("bytes {first}-{last}/{}", content.len());
    let range = [(header::CONTENT_RANGE, range)];
    (StatusCode::PARTIAL_CONTENT, version, range, bytes).into_response()
}

/// The first and last byte of the requested range; `None` for the whole object.
fn part(request: &StorageRequest, size: usize) -> Option<(usize, usize)> {
    let range = request.header(header::RANGE)?.strip_prefix("bytes=")?;
    let (first, last) = range.split_once('-')?;
    let last: usize = last.parse().unwrap_or(size - 1);
    Some((first.parse().ok()?, last.min(size - 1)))
}

fn list(shared: &StorageState, request: &StorageRequest) -> Response {
    let objects = shared.objects.lock();
    let listed = objects
        .iter()
        .filter_map(|(key, versions)| Some((&**key, versions.last()?.len())));
    let listed: Vec<_> = listed
        .filter(|(key, _)| key.starts_with(request.query_parameter("prefix")))
        .map(|(key, size)| (key.replace('&', "&amp;").replace('<', "&lt;"), size))
        .collect();
    let listed: Vec<_> = listed.iter().map(|(key, size)| (&**key, *size)).collect();
    let page = shared.service.page(&listed);
    ([(header::CONTENT_TYPE, "application/xml")], page).into_response()
}

/// The answer to `ListObjectsV2`, with the necessary fields.
fn list_version_2(listed: &[(&str, usize)]) -> String {
    let listed = listed.iter().map(|(key, size)| {
        format!(
            "<Contents><Key>{key}</Key><LastModified>{}</LastModified><ETag>\"x\"</ETag><Size>{size}</Size></Contents>",
            CHANGED.1
        )
    });
    format!(
        "<?xml version=\"1.0\"?><ListBucketResult><IsTruncated>false</IsTruncated>{}</ListBucketResult>",
        listed.collect::<String>()
    )
}

/// Whether `now` is between two RFC 3339 timestamps.
fn is_between(now: SystemTime, from: &str, to: &str) -> bool {
    let time = |text| humantime::parse_rfc3339(text).ok();
    time(from).is_some_and(|from| from <= now) && time(to).is_some_and(|to| now < to)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
