//! Models and datasets of the Hugging Face Hub, for programs whose `HF_ENDPOINT` is
//! `http://127.0.0.1:7420/hf`.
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
//! So whatever cannot be shared gets the hub's own response, including refusals. A request for more
//! than a manifest has goes to the hub first, and to the manifest only if the hub fails. No
//! response mixes the two: clients combine the fields of the hub's lists with its headers. A
//! manifest that may be outdated is [confirmed](doubts) at the hub first.
//!
//! A gated model needs room in the mirrors' stores, unless the seeds have a token.

mod answers;
mod descriptions;
mod doubts;
mod file;
mod lists;
mod relocate;
mod uploads;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::any;
use axum::{Extension, Router};
use darner_mirror_content::observer::{ObservedRequest, PullTarget};
use darner_mirror_content::{Caller, CallerKind, ContentBlocked, ContentService};
use darner_mirror_files::{FileFront, FileRequest};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::admission::hold;
use darner_mirror_middleware::layers::{BUSY, RequestAccounting, pulls};
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_middleware::subtree::subtree;
use darner_mirror_upstream::files::FILE_HEADERS_TIMEOUT;
use darner_mirror_upstream::hub::is_unavailable;
use darner_mirror_upstream::hub::listing::SIBLINGS;
use darner_mirror_upstream::hub::request::{self, ModelObject, ModelRequest};
use darner_mirror_upstream::{Upstream, Upstreams};
use darner_proto::digest::Digest;
use darner_proto::hub::{DEFAULT, REGISTRY, Revision};
use darner_proto::name::Repository;
use darner_proto_reports::pulls::PullProblem;
use darner_service_identity::PeerCaller;
use darner_service_settings::RouteTo;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};
use url::Url;

use descriptions::HubDescriptions;
use doubts::{HubVerdict, RevisionDoubts};
use lists::{EntryFilter, KnownRevision, ListCaches};

pub const PATH: &str = "/hf";

/// After this time without a response of the hub, a manifest answers in its place.
const HUB_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for what takes a healthy hub longer: the last commit of each file, or the names of very
/// many.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request for a list waits while a long one is read. The hub's clients set no timeout
/// for lists.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
/// How many repositories are remembered as written, or as described by the hub.
const MAX_REPOSITORIES: u64 = 10_000;
const DESCRIBED_TTL: Duration = Duration::from_secs(600);
/// How many downloads of the hub's Python client are remembered, and for how long.
const MAX_ANNOUNCED: u64 = 10_000;
const ANNOUNCED_TTL: Duration = Duration::from_secs(24 * 3600);
/// The longest request body with a list of files.
const MAX_PATHS: usize = 1 << 20;

#[derive(Debug)]
pub struct ModelsFront {
    content: ContentService,
    /// Takes the requests that are passed on to the hub.
    files: FileFront,
    upstreams: Upstreams,
    accounting: Arc<RequestAccounting>,
    lists: ListCaches,
    doubts: RevisionDoubts,
    descriptions: HubDescriptions,
    /// Repositories that clients have changed through this node, for as long as their branches may
    /// be cached.
    written: LazyCache<Revision, Duration>,
    /// Branches whose commits clients have learned from the hub itself, by repository.
    described: LazyCache<Revision, Revision>,
    /// The files for which the hub's Python client has sent `HEAD`, with the hash of its
    /// `User-Agent`.
    announced: LazyCache<(Digest, Digest), ()>,
}

/// Why the mirror has no answer of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NotShared {
    Blocked,
    /// The hub has just reported that the branch's commit is missing. The next attempt asks it for
    /// the new one.
    Rewritten,
    /// The hub may have one.
    Unknown,
}

impl From<ContentBlocked> for NotShared {
    fn from(_: ContentBlocked) -> Self {
        Self::Blocked
    }
}

#[derive(Clone, Copy)]
struct ModelCall<'a> {
    models: &'a ModelsFront,
    hub: &'a Upstream,
    /// The request's URL at the hub.
    url: &'a Url,
    head: &'a Parts,
    outlet: &'a BodyOutlet,
    pull: Option<&'a dyn ObservedRequest>,
    /// For look-ups of manifests.
    deadline: Instant,
}

impl ModelsFront {
    pub fn new(
        content: &ContentService,
        files: &FileFront,
        upstreams: &Upstreams,
        accounting: Arc<RequestAccounting>,
    ) -> Self {
        Self {
            content: content.clone(),
            files: files.clone(),
            upstreams: upstreams.clone(),
            accounting,
            lists: ListCaches::default(),
            doubts: RevisionDoubts::default(),
            descriptions: HubDescriptions::default(),
            written: LazyCache::expiring_by(MAX_REPOSITORIES, |time| *time),
            described: LazyCache::expiring(MAX_REPOSITORIES, DESCRIBED_TTL),
            announced: LazyCache::expiring(MAX_ANNOUNCED, ANNOUNCED_TTL),
        }
    }

    pub fn routes(self) -> Router {
        let serve = async |State(front): State<Arc<Self>>, Extension(outlet), request| {
            front.serve(request, &outlet).await
        };
        let accounting = self.accounting.clone();
        accounting.observe(subtree(PATH, any(serve).with_state(Arc::new(self))))
    }

    async fn serve(&self, request: Request<Body>, outlet: &BodyOutlet) -> Response<Body> {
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
            return TextRefusal::new(StatusCode::NOT_FOUND, message).into_response();
        };
        let call = ModelCall {
            models: self,
            hub,
            url: &url,
            head: &head,
            outlet,
            pull: None,
            deadline: self.lookup_deadline(),
        };
        let has_body = !http_body::Body::is_end_stream(&body);
        let mut body = has_body.then_some(body);
        let Some(mut parsed) = request::parse(&head.method, path, query) else {
            return call.pass(body).await;
        };
        if let ModelObject::Paths(_) = parsed.object {
            let form = body.take().unwrap_or_default();
            let Ok(form) = axum::body::to_bytes(form, MAX_PATHS).await else {
                let message = "the list of paths was not received, or is larger than 1 MiB";
                return TextRefusal::new(StatusCode::BAD_REQUEST, message).into_response();
            };
            parsed.read_paths(&form);
            body = Some(Body::from(form));
        }
        let pull = self.begin_pull(&head, hub, &parsed);
        let call = ModelCall {
            pull: pull.as_deref(),
            ..call
        };
        let response = Box::pin(call.answer(&parsed, body)).await;
        // Only the hub's own responses report a missing revision.
        if let verdict @ HubVerdict::Missing = HubVerdict::of(&response) {
            self.doubts.observe(&parsed.revision, &verdict).await;
        }
        // Clients look for many files that a model need not have.
        let problem = pulls::problem_of(response.status(), &head.headers);
        if let Some(problem) = problem.filter(|_| !answers::is_no_entry(&response)) {
            call.record_problem(problem, "");
        }
        (pull.map(Extension), response).into_response()
    }

    /// `None` for requests that are no part of a pull.
    fn begin_pull(
        &self,
        head: &Parts,
        hub: &Upstream,
        request: &ModelRequest,
    ) -> Option<Arc<dyn ObservedRequest>> {
        let target = match &request.object {
            ModelObject::OtherRead | ModelObject::Write => return None,
            ModelObject::File(path) => PullTarget::ModelFile(path.clone()),
            _ => PullTarget::ModelInfo,
        };
        let repository = Repository {
            registry: hub.name().clone(),
            name: request.revision.name()?,
        };
        let client = pulls::client(head, repository_key(&request.revision));
        Some(self.accounting.pulls.begin(client, &repository, target))
    }

    /// Leaves time to pass the request on: the hub's clients wait ten seconds for a file's headers.
    fn lookup_deadline(&self) -> Instant {
        let deadline = self.accounting.deadline();
        deadline - deadline.saturating_duration_since(Instant::now()) / 8
    }
}

impl ModelCall<'_> {
    async fn answer(&self, request: &ModelRequest, body: Option<Body>) -> Response<Body> {
        let (written, key) = (&self.models.written, repository_key(&request.revision));
        if request.object == ModelObject::Write {
            let answer = self.pass(body).await;
            if answer.status().is_success() || answer.status().is_redirection() {
                // Only a new entry gets a new lifetime.
                written.invalidate(&key).await;
                written.insert(key, self.hub.branch_cached_for()).await;
            }
            return answer;
        }
        if self.repository(&request.revision) == Err(NotShared::Blocked) {
            return self.blocked();
        }
        if !request.revision.is_commit() && written.contains_key(&key) {
            return self.pass(body).await;
        }
        if request.wants_more {
            return self.ask_hub_first(request, body).await;
        }
        let mut shared = self.shared(request, self.deadline).await;
        let is_list = !matches!(request.object, ModelObject::File(_));
        if shared.is_none() && is_list && Instant::now() >= self.deadline {
            shared = self.shared(request, self.deadline + LIST_TIMEOUT).await;
        }
        match shared {
            Some(answer) => answer,
            None => self.pass(body).await,
        }
    }

    /// The hub's response, or the mirror's if the hub fails.
    async fn ask_hub_first(&self, request: &ModelRequest, body: Option<Body>) -> Response<Body> {
        let (revision, is_info) = (&request.revision, request.object == ModelObject::Info);
        if is_info && let Some(reused) = self.reused_description(request).boxed().await {
            return reused;
        }
        let from_hub = async {
            let answer = self.pass(body).await;
            if !is_info {
                return answer;
            }
            match self.note_description(answer).await {
                Some(answer) => answer,
                None => self.pass(None).await,
            }
        };
        let in_outage = async {
            let is_slow = !self.hub.status(None).is_silent
                && matches!(
                    request.object,
                    ModelObject::Tree { .. } | ModelObject::Paths(_)
                );
            sleep(if is_slow {
                SLOW_CALL_TIMEOUT
            } else {
                HUB_TIMEOUT
            })
            .await;
            self.shared(request, self.models.lookup_deadline()).await
        };
        let answer = tokio::select! {
            answer = from_hub.boxed() => answer,
            Some(answer) = in_outage => return answer,
        };
        let status = answer.status();
        let names_commit = matches!(request.object, ModelObject::Info | ModelObject::Refs);
        if status.as_u16() < 400 && names_commit && !revision.is_commit() {
            self.models
                .described
                .insert(repository_key(revision), revision.clone())
                .await;
        }
        if is_unavailable(status) || (status.is_client_error() && self.overrules_hub(revision)) {
            return self
                .shared(request, self.models.lookup_deadline())
                .await
                .unwrap_or(answer);
        }
        answer
    }

    /// Whether the settings have the mirror serve what the hub refuses the client.
    fn overrules_hub(&self, revision: &Revision) -> bool {
        !self.hub.keep_removed().is_zero()
            || revision.name().is_some_and(|name| self.hub.opens(&name))
    }

    /// For a look-up that follows a wait for the hub.
    fn with_new_deadline(&self) -> Self {
        let deadline = self.deadline.max(self.models.lookup_deadline());
        Self { deadline, ..*self }
    }

    /// The mirror's own response, if it finds the manifests by `deadline`.
    async fn shared(&self, request: &ModelRequest, deadline: Instant) -> Option<Response<Body>> {
        let call = ModelCall { deadline, ..*self };
        let mut answer = call.answer_from_manifests(request).boxed().await;
        if matches!(answer, Err(NotShared::Rewritten)) {
            let call = call.with_new_deadline();
            answer = call.answer_from_manifests(request).boxed().await;
        }
        match answer {
            Ok(answer) => Some(answer),
            Err(NotShared::Blocked) => Some(self.blocked()),
            Err(NotShared::Rewritten | NotShared::Unknown) => None,
        }
    }

    async fn answer_from_manifests(
        &self,
        request: &ModelRequest,
    ) -> Result<Response<Body>, NotShared> {
        let ModelRequest {
            revision, object, ..
        } = request;
        let filter = match object {
            ModelObject::OtherRead | ModelObject::Write => return Err(NotShared::Unknown),
            ModelObject::Info => return self.info(request).await,
            ModelObject::Refs => {
                return Ok(answers::refs(&self.current(request).await?.commit.revision));
            }
            ModelObject::Access => {
                self.current_commit(request).await?;
                return Ok(Response::new("OK".into()));
            }
            ModelObject::Tree { folder, recursive } => EntryFilter::below(folder, *recursive),
            ModelObject::Paths(paths) => EntryFilter::named(paths.clone()),
            ModelObject::File(path) => EntryFilter::named(vec![path.clone()]),
        };
        // The client goes on to load the model, so the cluster needs the branch for an outage.
        if let Some(branch) = self
            .models
            .described
            .remove(&repository_key(revision))
            .await
        {
            let _ = self.known(&branch).await;
        }
        let known = self.current_commit(request).await?;
        self.pull.inspect(|pull| pull.resolved(&known.manifest));
        let parts = self.parts(&known, &filter).await?;
        let first = parts
            .iter()
            .find_map(|part| part.tree.iter().find(|entry| filter.matches(&entry.path)));
        let no_entry = || answers::no_entry(&known.commit.revision);
        match (object, first.map(|entry| entry.file.clone())) {
            (ModelObject::File(path), Some(Some(file))) => {
                self.file(revision, &known, path, &file).await
            }
            (ModelObject::File(_), _) => Ok(no_entry()),
            (ModelObject::Tree { folder, .. }, None) if !folder.is_empty() => Ok(no_entry()),
            _ => Ok(answers::entries(parts, filter)),
        }
    }

    /// The manifest of the requested revision.
    async fn current(&self, request: &ModelRequest) -> Result<KnownRevision, NotShared> {
        let cached = self.known(&request.revision).await?;
        self.confirmed(request, cached).await
    }

    /// The manifest that lists the files of the requested revision.
    async fn current_commit(&self, request: &ModelRequest) -> Result<KnownRevision, NotShared> {
        let cached = self.known(&request.revision).await?;
        let asked_at = Instant::now();
        let known = self.confirmed(request, cached).await?;
        // The wait for the hub takes no time from the look-up.
        let deadline = self.deadline + asked_at.elapsed();
        Self { deadline, ..*self }.commit_of(known).await
    }

    async fn info(&self, request: &ModelRequest) -> Result<Response<Body>, NotShared> {
        let known = self.current(request).await?;
        self.pull.inspect(|pull| pull.resolved(&known.manifest));
        let info = &known.listing.info;
        let has_names = known.listing.parts.is_none() || info.contains_key(SIBLINGS);
        if has_names && !request.wants_sizes {
            return Ok(answers::info(info));
        }
        // The hub names all files in one call, where its list takes many.
        if !request.wants_more
            && !self.hub.status(None).is_silent
            && let Ok(answer) = timeout(SLOW_CALL_TIMEOUT, self.pass(None).boxed()).await
            && answer.status().as_u16() < 400
        {
            return Ok(answer);
        }
        let commit = self.known(&known.commit).await?;
        let parts = self.parts(&commit, &EntryFilter::below("", true)).await?;
        Ok(answers::info_with_files(info, parts, request.wants_sizes))
    }

    /// The repository that stands for a revision.
    fn repository(&self, revision: &Revision) -> Result<Repository, NotShared> {
        let repository = Repository {
            registry: self.hub.name().clone(),
            name: revision.name().ok_or(NotShared::Unknown)?,
        };
        if self.models.content.is_repository_blocked(&repository) {
            Err(NotShared::Blocked)
        } else {
            Ok(repository)
        }
    }

    fn authorization(&self) -> Option<&HeaderValue> {
        self.head.headers.get(header::AUTHORIZATION)
    }

    /// The `User-Agent`, if it is that of `huggingface_hub`.
    fn python_agent(&self) -> Option<&str> {
        let agent = self.head.headers.get(header::USER_AGENT)?.to_str().ok()?;
        agent.contains("hf_hub/").then_some(agent)
    }

    fn python_version(&self) -> Option<(u32, u32)> {
        let (_, version) = self.python_agent()?.split_once("hf_hub/")?;
        let mut numbers = version.split('.').map(str::parse::<u32>);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// The client's endpoint, with a final slash; `None` if it has named no host.
    fn here(&self) -> Option<String> {
        let host = self.head.headers.get(header::HOST)?.to_str().ok()?;
        Some(format!(
            "{}://{host}{PATH}/",
            PeerCaller::scheme_of(&self.head.extensions)
        ))
    }

    /// Passes the request on to the hub.
    async fn pass(&self, body: Option<Body>) -> Response<Body> {
        let outgoing = self.file_request();
        let files = &self.models.files;
        let permit = self.models.accounting.admit(self.pull).await;
        if permit.is_none() {
            self.record_problem(PullProblem::Busy, BUSY);
            return TextRefusal::new(StatusCode::SERVICE_UNAVAILABLE, BUSY).into_response();
        }
        // A file of a revision without a manifest, or the target of a redirect to one.
        let is_file = self.head.method == Method::GET && self.url.path().contains("/resolve");
        let answer = if is_file && body.is_none() {
            files
                .answer(&outgoing, RouteTo::Swarm, None, self.outlet)
                .await
        } else if self.expects_repository_url() {
            self.forward_write(body).await
        } else {
            self.forward(&outgoing, body).await
        };
        if self.url.path().contains("/resolve") && answer.status().as_u16() < 400 {
            self.record_problem(PullProblem::PassedOn, "");
        }
        hold(self.relocated(answer), self.outlet, permit)
    }

    /// Sends a request to the hub, unless the hub has named a wait for it.
    async fn forward(&self, request: &FileRequest<'_>, body: Option<Body>) -> Response<Body> {
        let sending = self.models.files.forward(request, body).boxed();
        let Some(call) = self
            .hub
            .hub_api_call(request.method, request.url, request.headers)
        else {
            return sending.await;
        };
        if let Some(refusal) = call.refusal().await {
            return refusal.map(Body::from);
        }
        let (head, body) = sending.await.into_parts();
        call.answered(head.status, &head.headers).await;
        Response::from_parts(head, body)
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

    /// The hub's response, for a client of this mirror.
    fn relocated(&self, mut answer: Response<Body>) -> Response<Body> {
        if let Some(hub) = self.hub.at_hub("") {
            relocate::links(answer.headers_mut(), &hub, self.here().as_deref());
        }
        let (status, path) = (answer.status(), self.head.uri.path().strip_prefix(PATH));
        relocate::error_code(answer.headers_mut(), status, path.unwrap_or_default());
        answer
    }

    fn record_problem(&self, problem: PullProblem, detail: &str) {
        self.pull.inspect(|pull| pull.fail(problem, detail));
    }

    fn blocked(&self) -> Response<Body> {
        self.record_problem(PullProblem::Blocked, "");
        let mut response = TextRefusal::from(ContentBlocked).into_response();
        // The hub's clients show this, also for a `HEAD`.
        answers::insert(
            response.headers_mut(),
            answers::MESSAGE,
            &ContentBlocked.to_string(),
        );
        response
    }
}

/// The same for all revisions of a repository, and for its name in any case.
fn repository_key(revision: &Revision) -> Revision {
    let mut key = revision.at(DEFAULT);
    key.repository.make_ascii_lowercase();
    key
}

/// A client with this token, if it has one.
fn caller(authorization: Option<&HeaderValue>, deadline: Instant) -> Caller {
    let token = authorization.map(|token| (header::AUTHORIZATION, token.clone()));
    let headers = HeaderMap::from_iter(token);
    Caller {
        kind: CallerKind::of_client(&headers),
        headers,
        ..Caller::anonymous(deadline)
    }
}
