//! Adapts the Hugging Face Hub to the registry API.
//!
//! [`Hub::execute`] intercepts outgoing requests. It translates distribution API requests into the
//! hub's API, and the responses back. So the rules for registries apply to the hub too: access
//! control, which node reads upstream, what is served during an outage, and backoff after a 429.
//!
//! ```text
//! /v2/                                  --> /api/whoami-v2
//! /v2/<repository>/manifests/<any>      --> /api/models/team/model/revision/main, and of a commit also .../tree/...
//! /v2/<repository>/blobs/<digest>       --> /team/model/resolve/<commit>/<path>, redirects included
//! ```
//! Which repository stands for which revision is defined in [`darner_proto::hub`]. A manifest is
//! made of the hub's own responses, see [`listing`]. [`revisions`] checks access, and [`trees`]
//! reads the lists of files.

pub mod api_waits;
pub mod listing;
pub mod request;
mod revisions;
mod trees;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::hub::{REGISTRY, Revision};
use darner_service_settings::UpstreamSettings;
use futures_util::FutureExt as _;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RANGE, WWW_AUTHENTICATE,
};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use reqwest::{Request, Response};
use serde::de::DeserializeOwned;
use url::Url;

use super::Upstream;
use super::connect::DialingClient;
use super::origin::redirected;
use super::sign_in::RegistryAccount;
use super::validate::CONTENT_DIGEST;
use api_waits::HubApiWaits;
use listing::HubManifest;
use revisions::HubRevisions;
use trees::HubTrees;

/// The size of a file that is redirected to.
const LINKED_SIZE: HeaderName = HeaderName::from_static("x-linked-size");
/// The hash of a file that is redirected to.
pub const LINKED_ETAG: HeaderName = HeaderName::from_static("x-linked-etag");
/// The commit from which a file is served.
pub const COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");
const MAX_REDIRECTS: usize = 3;
/// A response of the API. A revision's description names all its files.
pub const MAX_DOCUMENT: usize = 32 << 20;

/// A client sends `HEAD` and then `GET` for a manifest: one lookup at the hub serves both.
const MANIFEST_FRESH_FOR: Duration = Duration::from_secs(10);
const MAX_PUBLIC_PATH_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct Hub {
    base: Url,
    /// How long a cached manifest stands for the hub's answer about a branch.
    branch_fresh_for: Duration,
    revisions: HubRevisions,
    trees: HubTrees,
    api_waits: HubApiWaits,
    /// The paths of public files that clients have requested.
    public_paths: LazyCache<(Revision, Digest), String>,
}

/// Why there is no manifest.
enum HubFailure {
    /// An error response, from the hub or generated here.
    Answered(Box<Response>),
    Failed(reqwest::Error),
    /// The revision has more files than are shared.
    TooLong,
}

impl HubFailure {
    fn is_transient(&self) -> bool {
        match self {
            Self::Answered(answer) => is_unavailable(answer.status()),
            Self::Failed(_) => true,
            Self::TooLong => false,
        }
    }
}

impl From<reqwest::Error> for HubFailure {
    fn from(error: reqwest::Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Response> for HubFailure {
    fn from(answer: Response) -> Self {
        Self::Answered(Box::new(answer))
    }
}

/// Sends requests with one client's credentials.
struct HubCaller<'a> {
    client: &'a DialingClient,
    authorization: Option<HeaderValue>,
}

impl Upstream {
    /// The hub's URL for this path and query; `None` if this upstream is not the hub.
    pub fn at_hub(&self, rest: &str) -> Option<Url> {
        let hub = self.inner.registry.transport.hub.as_ref()?;
        Url::parse(&format!("{}{rest}", hub.base)).ok()
    }

    /// Records the path of a public file. Reading it then costs no call of the API, also if the
    /// manifest came from the store or from another node.
    pub async fn learn_public_path(&self, commit: &Revision, digest: Digest, path: &str) {
        for endpoint in self.inner.mirrors.iter().chain([&self.inner.registry]) {
            if let Some(hub) = &endpoint.transport.hub {
                hub.public_paths
                    .insert((commit.clone(), digest), path.to_owned())
                    .await;
            }
        }
    }

    /// How long nodes may take a branch for unchanged.
    pub fn branch_cached_for(&self) -> Duration {
        self.tag_ttl()
            .saturating_add(self.tag_ttl().min(MANIFEST_FRESH_FOR))
    }
}

impl Hub {
    /// The adapter for the hub; `None` if the settings are those of a registry.
    pub(super) fn of(settings: &UpstreamSettings) -> Option<Self> {
        let is_hub = settings.name.as_str() == REGISTRY;
        let mut base = Url::parse(&settings.url).ok().filter(|_| is_hub)?;
        let place = base.path().trim_end_matches('/').to_owned();
        base.set_path(&format!("{place}/"));
        Some(Self {
            base,
            branch_fresh_for: settings.tag_ttl.min(MANIFEST_FRESH_FOR),
            revisions: HubRevisions::default(),
            trees: HubTrees::default(),
            api_waits: HubApiWaits::default(),
            public_paths: LazyCache::recently_used(
                MAX_PUBLIC_PATH_BYTES,
                |path: &String| size_of::<(Revision, Digest)>() + path.len(),
                revisions::MAX_AGE,
            ),
        })
    }

    /// Sends a request to the hub. One that is not of the distribution API, such as where a
    /// redirect leads, goes out as it is.
    pub(super) async fn execute(
        &self,
        client: &DialingClient,
        mut request: Request,
    ) -> Result<Response, reqwest::Error> {
        // The operator's credentials are a name and a password; the hub takes the password for a
        // token.
        let authorization = request.headers().get(AUTHORIZATION);
        if let Some(token) = authorization.and_then(token) {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        let caller = HubCaller {
            client,
            authorization: request.headers().get(AUTHORIZATION).cloned(),
        };
        let path = request.url().path().strip_prefix(self.base.path());
        let Some(requested) = path.and_then(|path| path.strip_prefix("v2/")) else {
            return client.execute(request).await.map(with_basic_challenge);
        };
        let answered = match split_path(requested) {
            Some((name, "manifests", reference)) => {
                let manifest = self.manifest(&caller, name, reference).boxed().await;
                manifest.map(|known| manifest_response(&known, request.method()))
            }
            Some((name, "blobs", digest)) => {
                self.blob(&caller, name, digest, &request).boxed().await
            }
            _ => self.probe(&caller, requested.is_empty()).await,
        };
        match answered {
            Ok(answer) => Ok(with_basic_challenge(answer)),
            Err(HubFailure::Answered(answer)) => Ok(with_basic_challenge(*answer)),
            Err(HubFailure::Failed(error)) => Err(error),
            Err(HubFailure::TooLong) => Ok(made(StatusCode::NOT_FOUND, &[], Bytes::new())),
        }
    }

    /// Checks that the hub is up and accepts the caller's credentials.
    async fn probe(&self, caller: &HubCaller<'_>, is_ping: bool) -> Result<Response, HubFailure> {
        let request = caller.request(&Method::GET, self.at("api/whoami-v2"));
        let answer = self.send(caller, request).await?;
        let status = answer.status();
        if is_unavailable(status) {
            return Err(answer.into());
        }
        if !is_ping {
            return Ok(made(StatusCode::NOT_FOUND, &[], Bytes::new()));
        }
        if status.is_success() {
            return Ok(made(StatusCode::OK, &[], Bytes::new()));
        }
        Ok(made(StatusCode::UNAUTHORIZED, &[], Bytes::new()))
    }

    async fn manifest(
        &self,
        caller: &HubCaller<'_>,
        name: &str,
        reference: &str,
    ) -> Result<HubManifest, HubFailure> {
        let requested: Option<Digest> = reference.parse().ok();
        let revision = Revision::of_name(name).ok_or_else(missing)?;
        let limit = if requested.is_some() || revision.is_commit() {
            MANIFEST_FRESH_FOR
        } else {
            self.branch_fresh_for
        };
        let known = self.known(caller, &revision, limit).await?;
        let Some(part) = requested.filter(|requested| !requested.matches(&known.bytes)) else {
            return Ok(known);
        };
        let tree = self.tree(caller, &revision).await?;
        tree.part(&part).cloned().ok_or_else(missing)
    }

    /// A file by its digest. Where the hub redirects to its storage, the caller follows.
    async fn blob(
        &self,
        caller: &HubCaller<'_>,
        name: &str,
        digest: &str,
        request: &Request,
    ) -> Result<Response, HubFailure> {
        let revision = Revision::of_name(name).ok_or_else(missing)?;
        let digest: Digest = digest.parse().map_err(|_| missing())?;
        let is_head = request.method() == Method::HEAD;
        if !is_head
            && caller.authorization.is_none()
            && let Some(path) = self.public_paths.get(&(revision.clone(), digest)).await
        {
            return self
                .read(caller, self.file(&revision, &path), request)
                .await;
        }
        // A successful `HEAD` grants access to the whole repository, but some files of a gated one
        // are public.
        let limit = if is_head {
            MANIFEST_FRESH_FOR
        } else {
            revisions::MAX_AGE
        };
        self.known(caller, &revision, limit).await?;
        let tree = self.tree(caller, &revision).await?;
        let (path, size) = tree.paths.get(&digest).ok_or_else(missing)?;
        let answer = self
            .read(caller, self.file(&revision, path), request)
            .await?;
        if !is_head || !offers_file(&answer) {
            return Ok(answer);
        }
        // The storage signs addresses for `GET` alone.
        let size = [(CONTENT_LENGTH, HeaderValue::from(*size))];
        Ok(made(StatusCode::OK, &size, Bytes::new()))
    }

    /// Requests a file with the method and the range of `request`.
    async fn read(
        &self,
        caller: &HubCaller<'_>,
        file: Url,
        request: &Request,
    ) -> Result<Response, HubFailure> {
        let mut requested = caller.request(request.method(), file);
        if let Some(range) = request.headers().get(RANGE) {
            requested.headers_mut().insert(RANGE, range.clone());
        }
        let answer = self.follow(caller, requested).await?;
        if is_denial(&answer) {
            self.forget(caller);
        }
        Ok(answer)
    }

    /// Sends a request, and follows the redirects that lead to the repository's present name.
    async fn follow(
        &self,
        caller: &HubCaller<'_>,
        mut request: Request,
    ) -> Result<Response, HubFailure> {
        for _ in 0..=MAX_REDIRECTS {
            let mut next = request.try_clone().ok_or_else(invalid)?;
            let answer = self.send(caller, request).await?;
            let location = answer.headers().get(LOCATION);
            let location = location.filter(|_| answer.status().is_redirection());
            let Some(url) = location.and_then(|to| redirected(next.url(), to)) else {
                return Ok(answer);
            };
            if offers_file(&answer) || url.origin() != self.base.origin() {
                return Ok(with_location(answer, &url));
            }
            *next.url_mut() = url;
            request = next;
        }
        Err(invalid())
    }

    /// Sends a request, unless the hub has named a wait for it.
    async fn send(&self, caller: &HubCaller<'_>, request: Request) -> reqwest::Result<Response> {
        let Some(call) = self.api_call(request.method(), request.url(), request.headers()) else {
            return caller.client.execute(request).await;
        };
        if let Some(refusal) = call.refusal().await {
            return Ok(refusal.into());
        }
        let answer = caller.client.execute(request).await?;
        call.answered(answer.status(), answer.headers()).await;
        Ok(answer)
    }

    /// Fetches a JSON document.
    async fn json<T: DeserializeOwned>(
        &self,
        caller: &HubCaller<'_>,
        url: Url,
    ) -> Result<(T, Response), HubFailure> {
        if url.origin() != self.base.origin() {
            return Err(missing());
        }
        let mut answer = self
            .follow(caller, caller.request(&Method::GET, url))
            .await?;
        if answer.status().is_redirection() {
            return Err(missing());
        }
        if !answer.status().is_success() {
            return Err(answer.into());
        }
        let mut bytes = BytesMut::new();
        while let Some(chunk) = answer.chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > MAX_DOCUMENT {
                return Err(HubFailure::TooLong);
            }
        }
        let value = serde_json::from_slice(&bytes).map_err(|_| invalid())?;
        Ok((value, answer))
    }

    fn at(&self, rest: &str) -> Url {
        // The rest is made of checked names.
        self.base.join(rest).unwrap_or_else(|_| self.base.clone())
    }

    fn file(&self, revision: &Revision, path: &str) -> Url {
        self.at(&revision.file(path))
    }
}

impl HubCaller<'_> {
    fn request(&self, method: &Method, url: Url) -> Request {
        let mut request = Request::new(method.clone(), url);
        let headers = request.headers_mut();
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if let Some(authorization) = &self.authorization {
            headers.insert(AUTHORIZATION, authorization.clone());
        }
        request
    }

    /// The refusal that the hub has for this caller at a gate.
    fn denied(&self) -> HubFailure {
        let status = match self.authorization {
            Some(_) => StatusCode::FORBIDDEN,
            None => StatusCode::UNAUTHORIZED,
        };
        made(status, &[], Bytes::new()).into()
    }
}

/// Splits a path into repository, resource kind and reference.
fn split_path(requested: &str) -> Option<(&str, &str, &str)> {
    let (rest, reference) = requested.rsplit_once('/')?;
    let (name, kind) = rest.rsplit_once('/')?;
    Some((name, kind, reference))
}

/// Replaces a 401's challenge with Basic, which [`token`] converts. The hub's own challenge names
/// no token service.
fn with_basic_challenge(mut answer: Response) -> Response {
    if answer.status() == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"a token of the hub as password\"");
        answer.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    answer
}

/// Makes a redirect absolute: the transport would resolve it against the request of the
/// distribution API.
fn with_location(mut answer: Response, url: &Url) -> Response {
    if let Ok(location) = HeaderValue::try_from(url.as_str()) {
        answer.headers_mut().insert(LOCATION, location);
    }
    answer
}

/// Converts Basic credentials into a bearer token: the password is the token.
fn token(authorization: &HeaderValue) -> Option<HeaderValue> {
    let account = RegistryAccount::of_basic(authorization)?;
    let token = format!("Bearer {}", account.secret().reveal());
    let mut token = HeaderValue::try_from(token).ok()?;
    token.set_sensitive(true);
    Some(token)
}

fn manifest_response(known: &HubManifest, method: &Method) -> Response {
    let digest = known.digest.to_string();
    let digest = HeaderValue::try_from(digest).unwrap_or(HeaderValue::from_static(""));
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(known.media_type)),
        (CONTENT_LENGTH, HeaderValue::from(known.bytes.len())),
        (CONTENT_DIGEST, digest),
    ];
    let body = if *method == Method::HEAD {
        Bytes::new()
    } else {
        known.bytes.clone()
    };
    made(StatusCode::OK, &headers, body)
}

/// Whether the hub has checked access to a file: it sends the file, or describes it in a redirect.
fn offers_file(answer: &Response) -> bool {
    let describes = [LINKED_SIZE, LINKED_ETAG].map(|name| answer.headers().contains_key(name));
    answer.status().is_success() || (answer.status().is_redirection() && describes.contains(&true))
}

/// Whether the hub cannot answer now. That says nothing about the request.
pub fn is_unavailable(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

fn is_denial(answer: &Response) -> bool {
    matches!(
        answer.status(),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    )
}

/// For a response that the hub's API never sends, such as a proxy's page. It says nothing about the
/// repository.
fn invalid() -> HubFailure {
    made(StatusCode::BAD_GATEWAY, &[], Bytes::new()).into()
}

fn missing() -> HubFailure {
    made(StatusCode::NOT_FOUND, &[], Bytes::new()).into()
}

/// A locally generated response. It has no URL, so that its headers are not attributed to the hub.
fn made(status: StatusCode, headers: &[(HeaderName, HeaderValue)], body: Bytes) -> Response {
    let mut response = http::Response::new(reqwest::Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().extend(headers.iter().cloned());
    response.into()
}
