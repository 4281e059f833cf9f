//! A model hub that answers like the Hugging Face Hub, and the real client library.
//!
//! - An old or differently capitalised name is redirected before access is checked.
//! - A small public file is redirected to another path. A large one is redirected to a storage at
//!   another address, with a new signature each time and for `GET` only; lists and redirects also
//!   offer it by Xet, the hub's own protocol.
//! - The files of gated models can be listed without a token, but not the hashes of large ones.
//! - A missing or private repository gets 401 without an error code, or with a token 404.
//! - Lists have pages. The API and the files have separate quotas, and 429 comes with `RateLimit`.

mod api;
mod repository;
mod storage;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use darner_proto::digest::Digest;
use http::{Method, StatusCode, header};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::cluster::{ClusterShape, TestCluster};
use crate::darner::{Darner, TestSettings};
use crate::data::noise::noise;
use crate::machine;
use crate::scene::Scene;
pub use repository::MockFile;
use repository::MockRepository;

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
pub const CLIENTS: [&str; 2] = ["2.10.0", "0.27.0"];
/// A Python program that makes many calls of `huggingface_hub`, and prints their results.
pub const CALLS: &str = include_str!("hub/calls.py");

/// Which requests count against a quota.
type QuotaScope = fn(&HubRequest) -> bool;

/// A running hub. Ends when dropped, with all connections.
#[derive(Debug)]
pub struct ModelHub {
    address: SocketAddr,
    state: Arc<HubState>,
    runtime: Option<Runtime>,
}

#[derive(Debug, Default)]
struct HubState {
    /// The files of the repositories that every hub starts with.
    files: BTreeMap<&'static str, Bytes>,
    repositories: Mutex<Vec<MockRepository>>,
    /// The address that links to the hub have.
    links: Mutex<String>,
    storage: String,
    signed: AtomicU64,
    /// The bandwidth of each answer in bytes per second; 0 is unlimited.
    rate: AtomicU64,
    /// The number of requests to answer before the others get 429.
    quota: Mutex<Option<(QuotaScope, u64)>>,
    /// Whether requests get no response.
    hangs: AtomicBool,
    /// Whether the last byte of each response with a file is wrong.
    corrupts: AtomicBool,
    seen: Mutex<Vec<HubRequest>>,
    sent: Mutex<BTreeMap<String, u64>>,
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

impl HubRequest {
    /// Whether it counts against the quota of the API, and not that of files.
    pub fn is_api_call(&self) -> bool {
        !self.path.contains("/resolve")
    }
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
        let (hub, storage) = (listener()?, listener()?);
        let address = hub.local_addr()?;
        let listed = files
            .iter()
            .map(|(path, content)| MockFile::new(path, content.clone()));
        let listed: Vec<_> = listed.collect();
        let names = [
            ("models", MODEL),
            ("models", GATED),
            ("models", PRIVATE),
            ("datasets", DATASET),
        ];
        let repositories =
            names.map(|(kind, name)| MockRepository::new(kind, name, listed.clone()));
        let state = Arc::new(HubState {
            repositories: Mutex::new(repositories.into()),
            links: Mutex::new(format!("http://{address}")),
            files,
            storage: format!("http://{}", storage.local_addr()?),
            ..HubState::default()
        });
        // An error after this point would drop the runtime, which panics in a test.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let router = Router::new()
            .fallback(api::handle)
            .with_state(state.clone());
        runtime.spawn(async move { axum::serve(TcpListener::from_std(hub)?, router).await });
        let router = Router::new()
            .fallback(storage::handle)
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
            // On another thread, because asynchronous code must not drop a runtime.
            let _ = std::thread::spawn(move || drop(runtime)).join();
        }
    }

    /// Limits the bandwidth of each answer, in bytes per second.
    pub fn throttle(&self, rate: u64) {
        self.state.rate.store(rate, Ordering::Relaxed);
    }

    /// Answers this many more requests, and later ones with 429.
    pub fn allow(&self, requests: u64) {
        self.limit(|_| true, requests);
    }

    /// The same for some requests only.
    pub fn limit(&self, scope: QuotaScope, requests: u64) {
        *self.state.quota.lock() = Some((scope, requests));
    }

    /// Adds a repository of a `kind` such as `models`. `Gated` or `Private` in its name makes it
    /// so.
    pub fn add(&self, kind: &str, name: &str, files: Vec<MockFile>) {
        self.state
            .repositories
            .lock()
            .push(MockRepository::new(kind, name, files));
    }

    /// Makes links name a host that does not serve them, as those of the hub's proxies do.
    pub fn link_to_storage(&self) {
        self.state.links.lock().clone_from(&self.state.storage);
    }

    /// Stops responding to requests.
    pub fn hang(&self) {
        self.state.hangs.store(true, Ordering::Relaxed);
    }

    /// Makes [`MODEL`] a gated model.
    pub fn gate(&self) {
        for repository in self.state.repositories.lock().iter_mut() {
            repository.is_gated |= repository.name == MODEL;
        }
    }

    /// Deletes the branch of [`BRANCH`].
    pub fn delete_branch(&self) {
        for repository in self.state.repositories.lock().iter_mut() {
            repository.branches.remove(BRANCH.0);
        }
    }

    /// Moves `main` of a repository to a new commit with these files, and returns that.
    pub fn push(&self, name: &str, files: Vec<MockFile>) -> Result<String> {
        let mut repositories = self.state.repositories.lock();
        let repository = repositories.iter_mut().find(|it| it.name == name);
        Ok(repository
            .context("no such repository")?
            .commit("main", files))
    }

    /// Removes a commit, as a rewrite of the history does.
    pub fn delete_commit(&self, name: &str, commit: &str) {
        let mut repositories = self.state.repositories.lock();
        for repository in repositories.iter_mut().filter(|it| it.name == name) {
            repository.commits.remove(commit);
        }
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
        let file = MockFile::new(path, self.content(path)?);
        Ok(if file.is_large() {
            Digest::from_hex("sha256", &file.hash)?
        } else {
            Digest::git_blob(&file.hash, file.size)?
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

    /// The bytes that `nodes` nodes read of a file of a gated model: each samples a large file, and
    /// reads all of a small one.
    pub fn cost_of_gated(&self, path: &str, nodes: u64) -> Result<u64> {
        let size = self.content(path)?.len() as u64;
        Ok(if size > 32 << 10 {
            size + nodes * 2048
        } else {
            nodes * size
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
        TestCluster::builder(scene, shape)
            .settings(|_, settings| self.add_as_upstream(settings))
            .start()
            .await
    }

    /// Adds this hub to the settings. Branches are soon stale, so that tests meet the hub's
    /// failures.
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
    machine::check_may_need("the Hub's client")?;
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
