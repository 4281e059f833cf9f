//! Models and datasets of the Hugging Face Hub, for programs whose `HF_ENDPOINT` is `http://127.0.0.1:7420/hf`.
//!
//! A revision on the hub is a repository of a registry here (see [`darner_proto::hub`]) whose
//! manifest lists the revision's files. This front end translates:
//!
//! ```text
//! request --> which revision? --(not about one)--> passed on to the hub
//!                  |
//!             its manifest: public, or read with the client's token --(none)--> passed on
//!                  |--> lists of files and metadata: answered from the manifest
//!                  '--> a file: served as a blob of the repository
//! ```
//!
//! So whatever cannot be shared gets the hub's own response, including refusals.
//!
//! If no source delivers a file with its hash, the client gets the hub's refusal, or 502. It is not sent on to the
//! hub's unverified copy.

mod answers;
mod request;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use darner_proto::digest::Digest;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use darner_service::settings::RouteTo;
use darner_service::traces::TraceParent;
use futures_util::FutureExt as _;
use futures_util::future::ready;
use hyper::body::Incoming;
use tokio::time::Instant;
use url::Url;

use crate::cache::LazyCache;
use crate::content::downloads::ClientKind;
use crate::content::service::{
    Caller, CallerKind, ContentService, Descriptor, OpenError, ResolveError,
};
use crate::frontends::accounting::metrics::{RequestFailure, RequestKind};
use crate::frontends::accounting::{BUSY, RequestAccounting};
use crate::frontends::files::{FileFront, FileRefusal, FileRequest};
use crate::frontends::respond::{ContentCall, Reply, conditions, respond};
use crate::http_server::BodyOutlet;
use crate::sources::upstream::files::FILE_HEADERS_TIMEOUT;
use crate::sources::upstream::hub::listing::{HubFile, HubListing, TAG};
use crate::sources::upstream::{Upstream, Upstreams};
use request::{ModelObject, ModelRequest};

pub(super) const PATH: &str = "/hf";

/// Files of a commit never change, but access to them is checked again after this time.
const MANIFEST_CACHE_TTL: Duration = Duration::from_secs(300);
/// Limit on the memory of cached manifests.
const MAX_CACHED_BYTES: u64 = 32 << 20;
/// How many downloads of the hub's Python client are remembered, and for how long.
const MAX_ANNOUNCED: u64 = 10_000;
const ANNOUNCED_TTL: Duration = Duration::from_secs(24 * 3600);
/// The longest request body with a list of files.
const MAX_PATHS: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct ModelsFront {
    content: ContentService,
    /// Takes the requests that are passed on to the hub.
    files: FileFront,
    upstreams: Upstreams,
    accounting: Arc<RequestAccounting>,
    /// Whether clients reach this node without TLS.
    is_plain: bool,
    /// Manifests of commits; with a token if only its owner may read them.
    known: LazyCache<(Repository, Option<HeaderValue>), KnownRevision>,
    /// The files for which the hub's Python client has sent `HEAD`, with the hash of its `User-Agent`.
    announced: LazyCache<(Digest, Digest), ()>,
}

/// The files of a revision, for clients that may read it.
#[derive(Debug, Clone)]
struct KnownRevision {
    repository: Repository,
    commit: Arc<str>,
    files: Arc<HashMap<String, HubFile>>,
    manifest: Bytes,
    is_public: bool,
}

struct ModelCall<'a> {
    models: &'a ModelsFront,
    hub: &'a Upstream,
    /// The request's URL at the hub.
    url: &'a Url,
    head: &'a Parts,
    outlet: &'a BodyOutlet,
    deadline: Instant,
}

pub(crate) fn is_ours(path: &str) -> bool {
    let rest = path.strip_prefix(PATH);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl ModelsFront {
    pub(crate) fn new(
        content: &ContentService,
        files: &FileFront,
        upstreams: &Upstreams,
        accounting: Arc<RequestAccounting>,
        is_plain: bool,
    ) -> Self {
        Self {
            content: content.clone(),
            files: files.clone(),
            upstreams: upstreams.clone(),
            accounting,
            is_plain,
            known: LazyCache::sized(
                MAX_CACHED_BYTES,
                |_, known: &KnownRevision| known.manifest.len(),
                Some(MANIFEST_CACHE_TTL),
            ),
            announced: LazyCache::expiring(MAX_ANNOUNCED, ANNOUNCED_TTL),
        }
    }

    pub(crate) async fn serve(
        &self,
        request: Request<Incoming>,
        outlet: &BodyOutlet,
    ) -> Response<Body> {
        let (head, body) = request.into_parts();
        let hub = REGISTRY.parse().ok();
        let hub = hub.and_then(|name| self.upstreams.get(&name));
        let path = head.uri.path().strip_prefix(PATH).unwrap_or_default();
        let query = head.uri.query().unwrap_or_default();
        let rest = head.uri.path_and_query().map_or("", |text| text.as_str());
        let rest = rest.strip_prefix(PATH).unwrap_or_default();
        let url = hub.as_ref();
        let url = url.and_then(|hub| hub.at_hub(rest.trim_start_matches('/')));
        let (Some(hub), Some(url)) = (&hub, url) else {
            let message = format!("{REGISTRY} is not configured here: it needs an [[upstream]]");
            return FileRefusal::new(StatusCode::NOT_FOUND, message).into_response();
        };
        let call = ModelCall {
            models: self,
            hub,
            url: &url,
            head: &head,
            outlet,
            deadline: self.accounting.deadline(),
        };
        let has_body = !http_body::Body::is_end_stream(&body);
        let mut body = has_body.then(|| Body::new(body));
        let parsed = request::parse(&head.method, path, query);
        if let Some(parsed) = &parsed {
            let mut named = Vec::new();
            if parsed.object == ModelObject::Paths {
                let form = body.take().unwrap_or_default();
                let Ok(form) = axum::body::to_bytes(form, MAX_PATHS).await else {
                    let message = "the list of paths was not received, or is larger than 1 MiB";
                    return FileRefusal::new(StatusCode::BAD_REQUEST, message).into_response();
                };
                named = request::paths(&form);
                body = Some(Body::from(form));
            }
            match call.serve_shared(parsed, &named).await {
                Ok(Some(answer)) => return answer,
                Ok(None) => {}
                Err(refusal) => return refusal.into_response(),
            }
        }
        call.pass(body).await
    }
}

impl ModelCall<'_> {
    /// The response, if it can be given from cached or shared content.
    async fn serve_shared(
        &self,
        parsed: &ModelRequest,
        named: &[String],
    ) -> Result<Option<Response<Body>>, FileRefusal> {
        let ModelRequest { revision, object } = parsed;
        let Some(mut known) = self.known(revision).await? else {
            return Ok(None);
        };
        if *object != ModelObject::Info && !revision.is_commit() {
            let commit = revision.at(&known.commit);
            match self.known(&commit).await? {
                Some(of_commit) => known = of_commit,
                None => return Ok(None),
            }
        }
        if let ModelObject::File(path) = object {
            return match known.files.get(path) {
                Some(file) => self.file(&known, file).await,
                None => Ok(Some(answers::no_entry(&known.commit))),
            };
        }
        let Ok(listing) = serde_json::from_slice::<HubListing>(&known.manifest) else {
            return Ok(None);
        };
        let found = match object {
            ModelObject::Tree { folder, recursive } => {
                answers::below(listing.tree, folder, *recursive)
            }
            ModelObject::Paths => Some(answers::named(listing.tree, named)),
            ModelObject::Info | ModelObject::File(_) => {
                return Ok(Some(answers::json(&listing.info)));
            }
        };
        Ok(Some(match found {
            Some(found) => answers::json(&found.into()),
            None => answers::no_entry(&known.commit),
        }))
    }

    /// The files of a revision, if the client may read them.
    async fn known(&self, revision: &Revision) -> Result<Option<KnownRevision>, FileRefusal> {
        let Some(repository) = revision.name() else {
            return Ok(None);
        };
        let repository = Repository {
            registry: self.hub.name().clone(),
            name: repository,
        };
        let ModelsFront { content, known, .. } = self.models;
        if content.is_repository_blocked(&repository) {
            return Err(OpenError::Blocked.into());
        }
        let authorization = self.authorization();
        let Ok(tag) = TAG.parse::<Reference>() else {
            return Ok(None);
        };
        let is_withdrawn = content.is_withdrawn(&repository, None)
            || content.is_withdrawn(&repository, Some(tag.clone()));
        for authorization in [None, authorization.cloned()] {
            let known = known.get(&(repository.clone(), authorization)).await;
            if let Some(known) = known.filter(|known| !(known.is_public && is_withdrawn)) {
                return Ok(Some(known));
            }
        }
        let caller = caller(authorization, self.deadline);
        let manifest = match content
            .resolve(&repository, &ResolveTarget::Manifest(tag), caller)
            .await
        {
            Ok(manifest) => manifest,
            Err(ResolveError::Removed(last)) => *last,
            Err(ResolveError::Blocked) => return Err(OpenError::Blocked.into()),
            Err(error) => {
                tracing::debug!(source = %repository, ?error, "cannot list the files of a revision");
                return Ok(None);
            }
        };
        let read = KnownRevision::read(&repository, &manifest);
        if let Some(read) = read.as_ref().filter(|_| revision.is_commit()) {
            let authorization = authorization.filter(|_| !read.is_public).cloned();
            known
                .insert((repository, authorization), read.clone())
                .await;
        }
        Ok(read)
    }

    fn authorization(&self) -> Option<&HeaderValue> {
        self.head.headers.get(header::AUTHORIZATION)
    }

    async fn file(
        &self,
        known: &KnownRevision,
        file: &HubFile,
    ) -> Result<Option<Response<Body>>, FileRefusal> {
        let described = answers::of_file(&known.commit, file);
        if conditions::is_known(&self.head.headers, &described) {
            return Ok(Some(conditions::not_modified(answers::empty(described))));
        }
        if file.size == 0 {
            return Ok(Some(answers::empty(described)));
        }
        let Some(digest) = &file.digest else {
            return Ok(None);
        };
        let (accounting, repository) = (&self.models.accounting, &known.repository);
        let object = format!("blobs/{digest}");
        TraceParent::current().text("darner.repository", repository);
        TraceParent::current().text("darner.object", &object);
        let last_attempt = Instant::now() + FILE_HEADERS_TIMEOUT;
        let mut token = self.authorization().filter(|_| !known.is_public);
        loop {
            let mut accounted = accounting.begin(self.outlet);
            let deadline = accounted.deadline();
            let sent = match accounted.admit().await {
                true => self.send(known, digest, token, &described, deadline).await,
                false => Err(OpenError::TimedOut),
            };
            let reply = match sent {
                Ok(reply) => reply,
                Err(OpenError::Blocked) => {
                    accounting.metrics.failed(RequestFailure::Blocked);
                    FileRefusal::from(OpenError::Blocked).into_response().into()
                }
                // The model has turned gated or private since it was listed.
                Err(_)
                    if token != self.authorization()
                        && self.models.content.is_withdrawn(repository, None) =>
                {
                    token = self.authorization();
                    continue;
                }
                // A container runtime would now try the registry. These clients have no other source,
                // so they keep waiting for a slow one.
                Err(_) if (deadline..last_attempt).contains(&Instant::now()) => continue,
                Err(error) => {
                    accounting.metrics.failed(RequestFailure::Source);
                    let explained = match error {
                        OpenError::CannotResume => Err(error.into()),
                        _ => self.explain_failure().await,
                    };
                    explained.unwrap_or_else(FileRefusal::into_response).into()
                }
            };
            let requested = format_args!("{repository}/{object}");
            return Ok(Some(accounted.finish(
                self.head,
                RequestKind::Blob,
                &requested,
                reply,
            )));
        }
    }

    /// Serves a file as a blob of its revision's repository.
    async fn send(
        &self,
        known: &KnownRevision,
        digest: &Digest,
        token: Option<&HeaderValue>,
        described: &HeaderMap,
        deadline: Instant,
    ) -> Result<Reply, OpenError> {
        let content = &self.models.content;
        let caller = caller(token, deadline);
        let blob = match content
            .resolve(&known.repository, &ResolveTarget::Blob(*digest), caller)
            .await
        {
            Ok(blob) => blob,
            Err(ResolveError::Blocked) => return Err(OpenError::Blocked),
            Err(error) => {
                tracing::warn!(source = %known.repository, %digest, ?error, "cannot resolve a file of a model");
                return Err(OpenError::NoSource);
            }
        };
        let call = ContentCall {
            method: &self.head.method,
            headers: &self.head.headers,
            client: ClientKind::Trusting,
            multipart: true,
            can_restart: self.can_restart(digest).await,
            deadline,
            outlet: self.outlet,
        };
        respond(content, call, &blob, described).await
    }

    /// Whether the request resumes a download of the hub's Python client, which starts anew when it gets a whole file
    /// (older versions fail, since the size is wrong). The same library's file system takes any response for the range that
    /// it asked for. Only a download begins with `HEAD`, so that is remembered.
    async fn can_restart(&self, file: &Digest) -> bool {
        let text = |name| self.head.headers.get(name)?.to_str().ok();
        let Some(agent) = text(header::USER_AGENT).filter(|agent| agent.contains("hf_hub/")) else {
            return false;
        };
        let (announced, key) = (
            &self.models.announced,
            (*file, Digest::sha256(agent.as_bytes())),
        );
        if self.head.method == Method::HEAD {
            announced.insert(key, ()).await;
        }
        text(header::RANGE).is_some_and(|range| range.ends_with('-'))
            && announced.contains_key(&key)
    }

    /// The hub's own refusal of a file, if it has one. The file's bytes are never passed on, since
    /// they would not be verified.
    async fn explain_failure(&self) -> Result<Response<Body>, FileRefusal> {
        let head = FileRequest {
            method: &Method::HEAD,
            ..self.file_request()
        };
        let mut response = self.models.files.forward(&head, None).await;
        if response.status().is_client_error() || response.status().is_server_error() {
            response.headers_mut().remove(header::CONTENT_LENGTH);
            return Ok(self.with_local_links(response));
        }
        let message = "no source delivered this file with the hash that the hub lists for it; \
            see the mirror's log";
        Err(FileRefusal::new(StatusCode::BAD_GATEWAY, message))
    }

    /// Passes the request on to the hub.
    async fn pass(&self, body: Option<Body>) -> Response<Body> {
        let outgoing = self.file_request();
        let files = &self.models.files;
        let mut accounted = self.models.accounting.begin(self.outlet);
        if !accounted.admit().await {
            return FileRefusal::new(StatusCode::SERVICE_UNAVAILABLE, BUSY).into_response();
        }
        // A file of a revision without a manifest, or the target of a redirect to one.
        let is_file = self.head.method == Method::GET && self.url.path().contains("/resolve");
        let answer = match is_file && body.is_none() {
            true => {
                files
                    .answer(&outgoing, RouteTo::Swarm, None, self.outlet)
                    .await
            }
            false => files.forward(&outgoing, body).await,
        };
        accounted.finish_file(self.with_local_links(answer))
    }

    fn file_request(&self) -> FileRequest<'_> {
        FileRequest {
            method: &self.head.method,
            url: self.url,
            headers: &self.head.headers,
            digest: None,
            follows: false,
            deadline: Instant::now() + FILE_HEADERS_TIMEOUT,
        }
    }

    /// The hub's response, with links changed so that they lead to this mirror.
    fn with_local_links(&self, mut answer: Response<Body>) -> Response<Body> {
        let host = self.head.headers.get(header::HOST);
        let host = host.and_then(|host| host.to_str().ok());
        let here = host.filter(|_| self.models.is_plain);
        let here = here.map(|host| format!("http://{host}{PATH}/"));
        if let Some(hub) = self.hub.at_hub("") {
            answers::rewrite_hub_links(answer.headers_mut(), &hub, here.as_deref());
        }
        answer
    }
}

impl KnownRevision {
    fn read(repository: &Repository, found: &Descriptor) -> Option<Self> {
        let manifest = found.manifest_bytes();
        let listing: HubListing = serde_json::from_slice(&manifest).ok()?;
        Some(Self {
            repository: repository.clone(),
            commit: listing.commit()?.into(),
            files: Arc::new(listing.files()),
            manifest,
            is_public: !found.is_private(),
        })
    }
}

/// A client with this token, if it has one.
fn caller(authorization: Option<&HeaderValue>, deadline: Instant) -> Caller<'static> {
    let token = authorization.map(|token| (header::AUTHORIZATION, token.clone()));
    let headers = HeaderMap::from_iter(token);
    Caller {
        kind: CallerKind::of_client(&headers),
        headers: ready(Ok(headers)).boxed(),
        may_send_passwords: false,
        deadline,
    }
}
