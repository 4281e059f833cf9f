//! A registry that serves what it is given, and fails on demand.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::digest::Digest;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::json;

use crate::{InjectedFault, InjectionRule, InjectionRules, MockRequest, MockResponse, MockServer};

pub const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The media type of content that is no manifest.
pub const BLOB: &str = "application/octet-stream";
/// The path of the token service.
const TOKEN_PATH: &str = "/token";

/// A running registry. Clones share it.
#[derive(Debug, Clone)]
pub struct MockRegistry {
    pub server: MockServer,
    content: RegistryContent,
}

/// What a registry has, and how it responds. Clones share it, so that several hosts can serve it.
#[derive(Debug, Clone, Default)]
pub struct RegistryContent {
    state: Arc<Mutex<RegistryState>>,
}

#[derive(Debug, Default)]
struct RegistryState {
    repositories: HashMap<String, Repository>,
    /// The accepted `Authorization` values, by private repository.
    private: HashMap<String, Vec<String>>,
    rules: InjectionRules,
    failing: Option<StatusCode>,
    refuses_tokens: bool,
    hides_private: bool,
    hides_digests: bool,
}

#[derive(Debug, Default)]
struct Repository {
    /// Each with its media type.
    content: HashMap<Digest, (String, Bytes)>,
    tags: HashMap<String, Digest>,
}

/// An image with one layer.
#[derive(Debug)]
pub struct MockImage {
    pub manifest: Digest,
    pub layer: Digest,
    pub layer_bytes: Bytes,
}

impl Deref for MockRegistry {
    type Target = RegistryContent;

    fn deref(&self) -> &RegistryContent {
        &self.content
    }
}

impl MockRegistry {
    /// Needs a tokio runtime.
    pub fn start() -> Self {
        Self::with_quirk(|_, normal| normal)
    }

    /// A registry that sends what `quirk` makes of a request and the normal response.
    pub fn with_quirk(
        quirk: impl Fn(&MockRequest, MockResponse) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        let content = RegistryContent::default();
        let served = content.clone();
        let server = MockServer::start(move |request| quirk(request, served.respond(request)));
        Self { server, content }
    }

    /// The number of requests to the registry that contain `part`, such as `HEAD /v2/a/manifests/`.
    pub fn asked(&self, part: &str) -> usize {
        let seen = self.server.seen().into_iter();
        let lines = seen.filter(|request| request.path != TOKEN_PATH);
        let lines = lines.map(|request| format!("{} {}", request.method, request.path));
        lines.filter(|line| line.contains(part)).count()
    }
}

impl RegistryContent {
    /// Adds a blob or a manifest.
    pub fn put(&self, repository: &str, media_type: &str, bytes: &[u8]) -> Digest {
        let digest = Digest::sha256(bytes);
        let content = (media_type.to_owned(), Bytes::copy_from_slice(bytes));
        self.change(repository, |known| known.content.insert(digest, content));
        digest
    }

    /// The bytes of a blob or a manifest.
    pub fn get(&self, repository: &str, digest: &Digest) -> Option<Bytes> {
        self.change(repository, |known| {
            Some(known.content.get(digest)?.1.clone())
        })
    }

    pub fn tag(&self, repository: &str, tag: &str, digest: Digest) {
        self.change(repository, |known| known.tags.insert(tag.into(), digest));
    }

    /// Removes a tag. Its manifest stays.
    pub fn untag(&self, repository: &str, tag: &str) {
        self.change(repository, |known| known.tags.remove(tag));
    }

    /// Removes a blob or a manifest. Tags of that manifest are then missing too.
    pub fn delete(&self, repository: &str, digest: &Digest) {
        self.change(repository, |known| known.content.remove(digest));
    }

    /// Adds an image with one layer of `size` bytes, under the tag `v1`.
    pub fn image(&self, repository: &str, size: usize) -> MockImage {
        let layer_bytes: Bytes = (0..size).map(|n| (n * 7 % 251) as u8).collect();
        let layer = self.put(repository, BLOB, &layer_bytes);
        let config = self.put(repository, BLOB, b"{}");
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config.to_string(), "size": 2},
            "layers": [{"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": layer.to_string(), "size": size}],
        });
        let manifest = self.put(repository, MANIFEST, manifest.to_string().as_bytes());
        self.tag(repository, "v1", manifest);
        MockImage {
            manifest,
            layer,
            layer_bytes,
        }
    }

    /// Serves other bytes of the same length under this digest.
    pub fn corrupt(&self, repository: &str, digest: &Digest) {
        self.change(repository, |known| {
            let (_, bytes) = known.content.get_mut(digest).expect("the content exists");
            *bytes = MockResponse::new(200, bytes.clone()).corrupted().body;
        });
    }

    /// Removes all content and tags of a repository.
    pub fn remove(&self, repository: &str) {
        self.state.lock().repositories.remove(repository);
    }

    /// Makes the repository private, with `Bearer good` as the accepted `Authorization`.
    pub fn make_private(&self, repository: &str) {
        self.allow(repository, &["Bearer good"]);
    }

    /// Makes the repository private, with these accepted `Authorization` values.
    pub fn allow(&self, repository: &str, accepted: &[&str]) {
        let accepted = accepted.iter().map(|text| (*text).to_owned()).collect();
        let mut state = self.state.lock();
        state.private.insert(repository.to_owned(), accepted);
    }

    /// Adds a rule. The first matching rule applies.
    pub fn rule(&self, rule: InjectionRule) {
        self.state.lock().rules.push(rule);
    }

    /// Answers all requests to the registry with this status; with `None` normally again.
    pub fn fail(&self, status: Option<StatusCode>) {
        self.state.lock().failing = status;
    }

    /// Answers unauthorised requests with 404 from now on.
    pub fn hide_private(&self) {
        self.state.lock().hides_private = true;
    }

    /// Sends no `Docker-Content-Digest` from now on.
    pub fn hide_digests(&self) {
        self.state.lock().hides_digests = true;
    }

    /// The token service refuses all requests from now on.
    pub fn refuse_tokens(&self) {
        self.state.lock().refuses_tokens = true;
    }

    pub fn respond(&self, request: &MockRequest) -> MockResponse {
        self.state.lock().respond(request)
    }

    fn change<T>(&self, repository: &str, change: impl FnOnce(&mut Repository) -> T) -> T {
        let mut state = self.state.lock();
        change(state.repositories.entry(repository.into()).or_default())
    }
}

impl RegistryState {
    fn respond(&mut self, request: &MockRequest) -> MockResponse {
        if request.path == TOKEN_PATH {
            return if self.refuses_tokens {
                MockResponse::refusal(401)
            } else {
                MockResponse::typed(200, "application/json", r#"{"token":"anonymous"}"#)
            };
        }
        if let Some(status) = self.failing {
            return MockResponse::refusal(status.as_u16());
        }
        let (method, path) = (&request.method, &request.path);
        let early = self.rules.take(method, path, true);
        if early.is_none()
            && let Some(refusal) = self.refusal(request)
        {
            return refusal;
        }
        let fault = early.or_else(|| self.rules.take(method, path, false));
        let whole = self.find(path).unwrap_or_else(|| unknown(request));
        let has_ranges = request.is_blob() && fault != Some(InjectedFault::IgnoreRange);
        let normal = if has_ranges && whole.status == 200 {
            whole.ranged(request)
        } else {
            whole
        };
        normal.with_fault(fault)
    }

    /// The response to a request that lacks the credentials for a private repository.
    fn refusal(&self, request: &MockRequest) -> Option<MockResponse> {
        let mut private = self.private.iter();
        let (name, accepted) =
            private.find(|(name, _)| request.path.starts_with(&format!("/v2/{name}/")))?;
        let presented = request.header("authorization");
        if accepted.iter().any(|text| text == presented) {
            return None;
        }
        if self.hides_private {
            return Some(unknown(request));
        }
        let challenge = if accepted.iter().any(|text| text.starts_with("Basic ")) {
            r#"Basic realm="reg.test""#.to_owned()
        } else {
            format!(
                r#"Bearer realm="http://{}{TOKEN_PATH}",service="reg.test",scope="repository:{name}:pull""#,
                request.header("host")
            )
        };
        Some(MockResponse::refusal(401).with("www-authenticate", challenge))
    }

    /// All of what is at `path`.
    fn find(&self, path: &str) -> Option<MockResponse> {
        let rest = path.strip_prefix("/v2/")?;
        if rest.is_empty() {
            return Some(MockResponse::typed(200, "application/json", "{}"));
        }
        if let Some(name) = rest.strip_suffix("/tags/list") {
            let link = format!(r#"</v2/{name}/tags/list?last=v1&n=1>; rel="next""#);
            let list = MockResponse::new(200, r#"{"name":"a","tags":["v1"]}"#);
            return Some(list.with("link", link));
        }
        let manifest = rest.split_once("/manifests/");
        let (name, reference) = manifest.or_else(|| rest.split_once("/blobs/"))?;
        let repository = self.repositories.get(name)?;
        let tagged = manifest.and(repository.tags.get(reference).copied());
        let digest = tagged.or_else(|| reference.parse().ok())?;
        let (media_type, bytes) = repository.content.get(&digest)?;
        if manifest.is_some() && media_type == BLOB {
            return None;
        }
        let found = MockResponse::typed(200, manifest.map_or(BLOB, |_| media_type), bytes.clone());
        Some(if self.hides_digests {
            found
        } else {
            found.with("docker-content-digest", digest.to_string())
        })
    }
}

/// The 404 of Distribution, whose code names the kind of content even if the repository is missing.
fn unknown(request: &MockRequest) -> MockResponse {
    let code = match (request.is_manifest(), request.is_blob()) {
        (true, _) => "MANIFEST_UNKNOWN",
        (_, true) => "BLOB_UNKNOWN",
        _ => "NAME_UNKNOWN",
    };
    MockResponse::error(404, code)
}
