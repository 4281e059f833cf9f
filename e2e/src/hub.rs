//! A model hub that answers like the Hugging Face Hub, and the real client library.
//!
//! Like the real hub, it redirects small files to another path, and large ones to a storage at
//! another address with a new signature each time, for `GET` only. The files of gated models can be
//! listed without a token, but not the hashes of large ones. An old or differently capitalised name
//! is redirected before access is checked. Lists have several pages. For large files, a special
//! transfer protocol is offered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use darner_proto::digest::Digest;
use futures_util::StreamExt as _;
use http::{HeaderMap, Method, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::cluster::{self, ClusterShape, TestCluster, seeds};
use crate::darner::{Darner, TestSettings};
use crate::machine;
use crate::noise::noise;
use crate::scene::Scene;
use crate::upstream::TestUpstream;

/// A public model.
pub const MODEL: &str = "Team/Model-1B";
/// The same model, which requires [`TOKEN`].
pub const GATED: &str = "Team/Gated";
/// The same model, which does not exist without [`TOKEN`].
pub const PRIVATE: &str = "Team/Private";
/// What a repository's name ended with before it was renamed.
pub const OLD_SUFFIX: &str = "-old";
/// A dataset.
pub const DATASET: &str = "team/data";
/// Grants access to gated and private models.
pub const TOKEN: &str = "hf_canary5ecre7";
/// The largest file of each repository.
pub const WEIGHTS: &str = "model.safetensors";
/// A small file of several pieces, which has only a git hash.
pub const VOCABULARY: &str = "vocab.bin";
/// The commit of the branch `main`.
pub const COMMIT: &str = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41";
/// A second branch and its commit, with the same files.
pub const BRANCH: (&str, &str) = ("v2", "2220a243fdf4706b3f48f1d95db1a4f5529b4d42");
/// The path of models on a node.
pub const PATH: &str = "/hf";
/// The versions of `huggingface_hub` that `e2e/install` installs: a current one, and one that is
/// two years old.
pub const CLIENTS: [&str; 2] = ["2.8.0", "0.27.0"];

const CHALLENGE: (&str, &str) = (
    "www-authenticate",
    "Bearer realm=\"Authentication required\", charset=\"UTF-8\"",
);
/// Files of at least this size are in the storage.
const LARGE: usize = 1 << 20;
const PAGE: usize = 3;
const CHUNK: usize = 64 << 10;

/// A running hub. Ends when dropped, with all connections.
#[derive(Debug)]
pub struct ModelHub {
    address: SocketAddr,
    state: Arc<HubState>,
    runtime: Option<Runtime>,
}

#[derive(Debug, Default)]
struct HubState {
    files: BTreeMap<&'static str, Bytes>,
    /// The hash of each file: for large files SHA-256.
    hashes: BTreeMap<&'static str, String>,
    storage: String,
    signed: AtomicU64,
    /// The bandwidth of each answer in bytes per second; 0 is unlimited.
    rate: AtomicU64,
    /// The number of requests to answer before the others get 429.
    allowed: Mutex<Option<u64>>,
    /// Whether requests get no response.
    hangs: AtomicBool,
    /// Whether the last byte of each response with a file is wrong.
    corrupts: AtomicBool,
    /// Whether [`MODEL`] is gated too.
    has_new_gate: AtomicBool,
    /// Whether the branch of [`BRANCH`] is deleted.
    lacks_branch: AtomicBool,
    seen: Mutex<Vec<HubRequest>>,
    sent: Mutex<BTreeMap<&'static str, u64>>,
    /// The file whose first byte is wrong the next time that it is sent.
    corrupts_once: Mutex<Option<&'static str>>,
}

#[derive(Debug, Clone)]
pub struct HubRequest {
    pub method: Method,
    pub path: String,
    /// Whether it had a token.
    pub has_token: bool,
}

impl ModelHub {
    pub fn start() -> Result<Self> {
        let files = BTreeMap::from([
            (".gitattributes", Bytes::from_static(b"* -text\n")),
            ("README.md", Bytes::from_static(b"# A model\n")),
            (
                "config.json",
                Bytes::from_static(b"{\"model_type\": \"none\"}\n"),
            ),
            ("empty.txt", Bytes::new()),
            ("onnx/model.onnx", noise(5, 2 << 20).into()),
            ("tokenizer/words in use.txt", Bytes::from_static(b"a\nb\n")),
            (VOCABULARY, noise(3, 700 << 10).into()),
            (WEIGHTS, noise(7, 24 << 20).into()),
        ]);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let (hub, storage) = (listener()?, listener()?);
        let address = hub.local_addr()?;
        let hash = |content: &Bytes| match content.len() >= LARGE {
            true => Digest::sha256(content).hex(),
            false => git_hash(content),
        };
        let hashes = files.iter().map(|(path, content)| (*path, hash(content)));
        let state = Arc::new(HubState {
            hashes: hashes.collect(),
            files,
            storage: format!("http://{}", storage.local_addr()?),
            ..HubState::default()
        });
        let router = Router::new()
            .fallback(hub_handler)
            .with_state(state.clone());
        runtime.spawn(async move { axum::serve(TcpListener::from_std(hub)?, router).await });
        let router = Router::new()
            .fallback(storage_handler)
            .with_state(state.clone());
        runtime.spawn(async move { axum::serve(TcpListener::from_std(storage)?, router).await });
        Ok(Self {
            address,
            state,
            runtime: Some(runtime),
        })
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Stops the hub and closes all connections.
    pub fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// Limits the bandwidth of each answer, in bytes per second.
    pub fn throttle(&self, rate: u64) {
        self.state.rate.store(rate, Ordering::Relaxed);
    }

    /// Answers this many more requests, and later ones with 429.
    pub fn allow(&self, requests: u64) {
        *self.state.allowed.lock() = Some(requests);
    }

    /// Stops responding to requests.
    pub fn hang(&self) {
        self.state.hangs.store(true, Ordering::Relaxed);
    }

    /// Makes [`MODEL`] a gated model.
    pub fn gate(&self) {
        self.state.has_new_gate.store(true, Ordering::Relaxed);
    }

    /// Deletes the branch of [`BRANCH`].
    pub fn delete_branch(&self) {
        self.state.lacks_branch.store(true, Ordering::Relaxed);
    }

    /// Sets whether files are sent with a wrong byte.
    pub fn corrupt(&self, corrupts: bool) {
        self.state.corrupts.store(corrupts, Ordering::Relaxed);
    }

    /// Sends the first byte of a file wrong, once.
    pub fn corrupt_start_once(&self, path: &'static str) {
        *self.state.corrupts_once.lock() = Some(path);
    }

    /// The key by which nodes know a file.
    pub fn key(&self, path: &str) -> Result<Digest> {
        let content = self.content(path)?;
        Ok(match content.len() >= LARGE {
            true => Digest::sha256(&content),
            false => Digest::git_blob(&git_hash(&content), content.len() as u64)?,
        })
    }

    pub fn content(&self, path: &str) -> Result<Bytes> {
        self.state.files.get(path).cloned().context("no such file")
    }

    /// The size of all files.
    pub fn size(&self) -> u64 {
        self.state
            .files
            .values()
            .map(|content| content.len() as u64)
            .sum()
    }

    /// The number of sent bytes of a file.
    pub fn sent(&self, path: &str) -> u64 {
        self.state.sent.lock().get(path).copied().unwrap_or(0)
    }

    /// All requests so far.
    pub fn seen(&self) -> Vec<HubRequest> {
        self.state.seen.lock().clone()
    }

    /// The bytes that `nodes` nodes read of a file of a gated model: each samples a large file, and reads all of a small one.
    pub fn cost_of_gated(&self, path: &str, nodes: u64) -> Result<u64> {
        let size = self.content(path)?.len() as u64;
        Ok(match size > 32 << 10 {
            true => size + nodes * 2048,
            false => nodes * size,
        })
    }

    /// Checks that each file of a gated model was sent, at no greater cost than for `nodes` nodes.
    pub fn check_gated_read_once(&self, nodes: u64) -> Result<()> {
        for (path, content) in &self.state.files {
            let (sent, most) = (self.sent(path), self.cost_of_gated(path, nodes)?);
            ensure!(
                (content.len() as u64..=most).contains(&sent),
                "{path}: {sent} bytes, not {most}"
            );
        }
        Ok(())
    }

    /// Checks that each file was sent exactly once.
    pub fn check_read_once(&self) -> Result<()> {
        for (path, content) in &self.state.files {
            let sent = self.sent(path);
            ensure!(
                sent == content.len() as u64,
                "{path}: {sent} of {} bytes\n{:#?}",
                content.len(),
                self.seen()
            );
        }
        Ok(())
    }

    /// Checks that a directory has all files of the hub.
    pub fn check_downloaded_to(&self, directory: &Path) -> Result<()> {
        for (path, content) in &self.state.files {
            let found = std::fs::read(directory.join(path)).with_context(|| (*path).to_owned())?;
            ensure!(found == **content, "{path} is another file");
        }
        Ok(())
    }

    /// A cluster whose nodes read models from this hub.
    pub async fn cluster(&self, scene: &Scene, shape: ClusterShape) -> Result<TestCluster> {
        let upstream = TestUpstream::start(scene).await?;
        let none = ClusterShape {
            plain: shape.plain,
            ..seeds(0)
        };
        let mut cluster = TestCluster::start(scene, &upstream, none).await?;
        for (role, count) in [("seed", shape.seeds), ("mirror", shape.mirrors)] {
            for number in 1..=count {
                let name = format!("{role}-{number}");
                let settings =
                    self.add_as_upstream(cluster::settings_without_upstream(scene, &name)?);
                let node =
                    cluster::join_by(scene, &cluster.manager, shape.plain, settings, role, &name)
                        .await?;
                match role {
                    "seed" => cluster.seeds.push(node),
                    _ => cluster.mirrors.push(node),
                }
            }
        }
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }

    /// Adds this hub to the settings. Branches are soon stale, so that tests meet the hub's failures.
    pub fn add_as_upstream(&self, settings: TestSettings) -> TestSettings {
        let settings = settings.upstream(darner_proto::hub::REGISTRY, &self.url());
        settings.of_upstream("tag_ttl", "1s")
    }
}

impl Drop for ModelHub {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Python with this version of `huggingface_hub`, which reads through `node`.
pub fn python(scene: &Scene, version: &str, node: &Darner) -> Result<Command> {
    let mut python = client(version)?;
    let home = scene.make_directory(format!("hub-of-{}-{version}", node.name()))?;
    python.env("HF_HOME", home);
    python.env("HF_ENDPOINT", format!("{}{PATH}", node.url("registry")?));
    Ok(python)
}

/// Python with this version of `huggingface_hub`, without settings for it.
pub fn client(version: &str) -> Result<Command> {
    let mut python = client_with_host_settings(version)?;
    let set = std::env::vars_os().map(|(name, _)| name);
    for name in set.filter(|name| name.to_string_lossy().starts_with("HF_")) {
        python.env_remove(name);
    }
    python.env("HF_HUB_DISABLE_TELEMETRY", "1");
    python.env("HF_HUB_DISABLE_PROGRESS_BARS", "1");
    Ok(python)
}

/// The same with this machine's settings for clients of the hub.
pub fn client_with_host_settings(version: &str) -> Result<Command> {
    let name = format!("huggingface_hub-{version}/bin/python");
    let path: PathBuf = machine::target()?.join("tools").join(name);
    ensure!(
        path.exists(),
        "{} is missing: run e2e/install",
        path.display()
    );
    Ok(Command::new(path))
}

fn listener() -> Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(machine::fixed_port()?)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// The hash that git uses for a file.
fn git_hash(content: &[u8]) -> String {
    let object = [format!("blob {}\0", content.len()).as_bytes(), content].concat();
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &object);
    let hex: Vec<_> = hash
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    hex.concat()
}

fn answer(status: u16, headers: &[(&str, &str)], body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) = (name.parse::<http::HeaderName>(), value.parse()) {
            response.headers_mut().append(name, value);
        }
    }
    response
}

fn json_answer(headers: &[(&str, &str)], value: &Value) -> Response {
    let mut response = answer(200, headers, value.to_string());
    let json = http::HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

async fn hub_handler(State(state): State<Arc<HubState>>, request: Request) -> Response {
    if let Some(refusal) = state.record_request(&request) {
        return refusal;
    }
    if state.hangs.load(Ordering::Relaxed) {
        return std::future::pending().await;
    }
    let path = percent_encoding::percent_decode_str(request.uri().path());
    let path = path.decode_utf8_lossy().into_owned();
    let models = [MODEL, GATED, PRIVATE].map(|name| (name, "models"));
    for (name, api) in models.into_iter().chain([(DATASET, "datasets")]) {
        if let Some(location) = present_name(name, request.uri()) {
            return answer(307, &[("location", &location)], "Temporary Redirect");
        }
        if name == PRIVATE && !has_access(&request) {
            continue;
        }
        let resolve_prefix = match api {
            "datasets" => format!("/datasets/{name}/resolve/"),
            _ => format!("/{name}/resolve/"),
        };
        let cached = format!("/api/resolve-cache/{api}/{name}/{COMMIT}/");
        if let Some(rest) = path.strip_prefix(&format!("/api/{api}/{name}")) {
            return state.api(name, &path, rest, &request);
        }
        if let Some(file) = path.strip_prefix(&cached) {
            return state.file(name, api, file, true, &request);
        }
        if let Some((_, file)) = path
            .strip_prefix(&resolve_prefix)
            .and_then(|rest| rest.split_once('/'))
        {
            return state.file(name, api, file, false, &request);
        }
    }
    let headers = [("x-error-code", "RepoNotFound"), CHALLENGE];
    match request.headers().contains_key(header::AUTHORIZATION) {
        true => answer(404, &headers[..1], "Repository not found"),
        false => answer(401, &headers, "Invalid username or password."),
    }
}

/// The target with the repository's present `name`, if it has an old or differently capitalised one.
fn present_name(name: &str, target: &http::Uri) -> Option<String> {
    let (target, lower) = (target.to_string(), name.to_ascii_lowercase());
    let at = target.to_ascii_lowercase().find(&format!("/{lower}"))? + 1;
    let rest = &target[at + name.len()..];
    let rest = rest.strip_prefix(OLD_SUFFIX).unwrap_or(rest);
    let present = format!("{}{name}{rest}", &target[..at]);
    (present != target).then_some(present)
}

async fn storage_handler(State(state): State<Arc<HubState>>, request: Request) -> Response {
    let is_signed = request
        .uri()
        .query()
        .is_some_and(|query| query.contains("X-Amz-Signature="));
    let hash = request.uri().path().trim_start_matches('/');
    let mut files = state.files.iter();
    let file = files.find(|(path, _)| state.hashes[*path] == hash);
    let has_token = request.headers().contains_key(header::AUTHORIZATION);
    let may_read = is_signed && !has_token && *request.method() == Method::GET;
    match file.filter(|_| may_read) {
        Some((file, content)) => state.send(
            file,
            content,
            request.method(),
            request.headers(),
            &[("etag", "\"of-the-storage\"")],
        ),
        None => answer(403, &[], "AccessDenied"),
    }
}

fn has_access(request: &Request) -> bool {
    let authorization = request.headers().get(header::AUTHORIZATION);
    authorization.is_some_and(|authorization| *authorization == format!("Bearer {TOKEN}"))
}

fn host(request: &Request) -> &str {
    let host = request.headers().get(header::HOST);
    host.and_then(|host| host.to_str().ok()).unwrap_or_default()
}

impl HubState {
    fn is_gated(&self, name: &str) -> bool {
        name == GATED || (name == MODEL && self.has_new_gate.load(Ordering::Relaxed))
    }

    /// The answer to clients without access to a gated model.
    fn refused(&self, name: &str, request: &Request) -> Option<Response> {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let headers = [("x-error-code", "GatedRepo"), CHALLENGE];
        let refusal = || match has_token {
            true => answer(403, &headers[..1], "Access to the model is restricted."),
            false => answer(401, &headers, "Access to the model is restricted."),
        };
        (self.is_gated(name) && !has_access(request)).then(refusal)
    }

    /// Records a request, and refuses it if it exceeds the limit.
    fn record_request(&self, request: &Request) -> Option<Response> {
        self.seen.lock().push(HubRequest {
            method: request.method().clone(),
            path: request.uri().path().to_owned(),
            has_token: request.headers().contains_key(header::AUTHORIZATION),
        });
        let mut allowed = self.allowed.lock();
        let left = allowed.as_mut()?;
        if *left == 0 {
            return Some(answer(429, &[("retry-after", "30")], "Too many requests"));
        }
        *left -= 1;
        None
    }

    fn api(self: &Arc<Self>, name: &str, path: &str, rest: &str, request: &Request) -> Response {
        let query = request.uri().query().unwrap_or_default();
        let requested = rest.trim_start_matches('/');
        let revision = requested.strip_prefix("revision/").unwrap_or(requested);
        let is_second = [BRANCH.0, BRANCH.1].contains(&revision);
        let refusal = self.refused(name, request);
        let missing = || answer(404, &[("x-error-code", "RevisionNotFound")], "");
        match revision {
            "auth-check" => refusal.unwrap_or_else(|| answer(200, &[], "OK")),
            _ if requested.starts_with("tree/") => {
                self.tree(host(request), path, query, refusal.is_some())
            }
            _ if revision == BRANCH.0 && self.lacks_branch.load(Ordering::Relaxed) => missing(),
            _ if is_second || ["", "main", COMMIT].contains(&revision) => {
                let commit = if is_second { BRANCH.1 } else { COMMIT };
                let files = self.files.keys();
                let files: Vec<_> = files.map(|path| json!({"rfilename": path})).collect();
                let gated = match self.is_gated(name) {
                    true => json!("manual"),
                    false => json!(false),
                };
                // A different number each time, as on the real hub.
                let downloads = self.signed.fetch_add(1, Ordering::Relaxed);
                let about = json!({
                    "id": name, "modelId": name, "sha": commit, "private": name == PRIVATE, "gated": gated,
                    "disabled": false, "tags": [], "downloads": downloads, "likes": 1,
                    "siblings": files,
                });
                json_answer(&[], &about)
            }
            _ => refusal.unwrap_or_else(missing),
        }
    }

    /// The file, or a redirect to it.
    fn file(
        self: &Arc<Self>,
        name: &str,
        api: &str,
        file: &str,
        is_cached: bool,
        request: &Request,
    ) -> Response {
        let is_open = ["README.md", ".gitattributes"].contains(&file);
        if let Some(refusal) = self.refused(name, request).filter(|_| !is_open) {
            return refusal;
        }
        let Some((file, content)) = self.files.get_key_value(file) else {
            let headers = [("x-error-code", "EntryNotFound"), ("x-repo-commit", COMMIT)];
            return answer(404, &headers, "Entry not found");
        };
        let is_large = content.len() >= LARGE;
        let hash = &self.hashes[file];
        let (tag, size) = (format!("\"{hash}\""), content.len().to_string());
        if is_cached {
            let headers = [
                ("etag", &*tag),
                ("x-repo-commit", COMMIT),
                ("vary", "Origin, Accept"),
            ];
            return self.send(file, content, request.method(), request.headers(), &headers);
        }
        let number = self.signed.fetch_add(1, Ordering::Relaxed);
        let location = match is_large {
            true => format!("{}/{hash}?X-Amz-Signature={number}", self.storage),
            false => format!("/api/resolve-cache/{api}/{name}/{COMMIT}/{file}").replace(' ', "%20"),
        };
        let auth = format!(
            "<http://{}/api/{api}/{name}/xet-read-token/{COMMIT}>; rel=\"xet-auth\"",
            host(request)
        );
        let headers = [
            ("location", &*location),
            ("x-repo-commit", COMMIT),
            ("x-linked-etag", &tag),
            ("x-linked-size", &size),
            ("cache-control", "no-store"),
            ("x-xet-hash", hash),
            ("link", &auth),
        ];
        match is_large {
            true => answer(302, &headers, "Found"),
            false => answer(307, &headers[..4], "Temporary Redirect"),
        }
    }

    fn tree(self: &Arc<Self>, host: &str, path: &str, query: &str, hides: bool) -> Response {
        let from: usize = query
            .split("cursor=")
            .nth(1)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        let entries = self.files.iter().map(|(path, content)| {
            let hash = &self.hashes[path];
            let mut entry = json!({
                "type": "file", "path": path, "size": content.len(), "oid": hash[..40],
            });
            if content.len() >= LARGE {
                let hash = if hides { &"*".repeat(64) } else { hash };
                entry["lfs"] = json!({"oid": hash, "size": content.len(), "pointerSize": 134});
                entry["xetHash"] = json!(hash);
            }
            entry
        });
        let folders = ["onnx", "tokenizer"];
        let folders = folders.map(
            |path| json!({"type": "directory", "path": path, "size": 0, "oid": "0".repeat(40)}),
        );
        let all: Vec<_> = entries.chain(folders).collect();
        let page: Vec<_> = all.iter().skip(from).take(PAGE).cloned().collect();
        let next = from + PAGE;
        let link = format!("<http://{host}{path}?recursive=true&cursor={next}>; rel=\"next\"");
        let headers = [("link", &*link)];
        json_answer(
            if next < all.len() { &headers } else { &[] },
            &Value::Array(page),
        )
    }

    fn send(
        self: &Arc<Self>,
        file: &'static str,
        content: &Bytes,
        method: &Method,
        requested: &HeaderMap,
        headers: &[(&str, &str)],
    ) -> Response {
        let size = content.len();
        let range = requested
            .get(header::RANGE)
            .and_then(|range| range.to_str().ok());
        let range = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let part = range.map(|(first, last)| {
            let first = first.parse().unwrap_or(0);
            let last = last.parse().unwrap_or(size - 1).min(size - 1);
            first..last + 1
        });
        let mut bytes = content.slice(part.clone().unwrap_or(0..size));
        if self.corrupts.load(Ordering::Relaxed)
            && let Some((last, rest)) = bytes.split_last()
        {
            bytes = [rest, &[!last]].concat().into();
        }
        let has_start = method == Method::GET && part.as_ref().is_none_or(|part| part.start == 0);
        let once = self
            .corrupts_once
            .lock()
            .take_if(|once| has_start && *once == file);
        if let Some((first, rest)) = once.and(bytes.split_first()) {
            bytes = [&[!first], rest].concat().into();
        }
        let length = bytes.len();
        let state = self.clone();
        let chunks = futures_util::stream::unfold(bytes, move |mut left| {
            let state = state.clone();
            async move {
                let chunk = left.split_to(left.len().min(CHUNK));
                if chunk.is_empty() {
                    return None;
                }
                let rate = state.rate.load(Ordering::Relaxed);
                if rate > 0 {
                    let pause = Duration::from_secs_f64(chunk.len() as f64 / rate as f64);
                    tokio::time::sleep(pause).await;
                }
                *state.sent.lock().entry(file).or_default() += chunk.len() as u64;
                Some((Ok::<_, std::convert::Infallible>(chunk), left))
            }
        });
        let body = match *method == Method::HEAD {
            true => Body::empty(),
            false => Body::from_stream(chunks.boxed()),
        };
        let mut response = answer(if part.is_some() { 206 } else { 200 }, headers, body);
        let response_headers = response.headers_mut();
        response_headers.insert(header::CONTENT_LENGTH, length.into());
        if let Some(part) = part {
            let range = format!("bytes {}-{}/{size}", part.start, part.end - 1);
            if let Ok(range) = range.parse() {
                response_headers.insert(header::CONTENT_RANGE, range);
            }
        }
        response
    }
}
