//! A client that pulls like a runtime, and sends raw HTTP for tests of the protocol.
//!
//! The library `oci-client` fetches manifests and blobs. The first `HEAD` is raw, as containerd's
//! is, and the library is handed the credentials that it has yielded.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, Method};
use oci_distribution::client::{BlobResponse, ClientConfig, ClientProtocol};
use oci_distribution::errors::DigestError;
use oci_distribution::secrets::RegistryAuth;
use oci_distribution::token_cache::RegistryTokenType;
use oci_distribution::{Client, Reference, RegistryOperation};

use crate::darner::Darner;
use crate::data::image::{TestBlob, TestImage};

/// The media types that runtimes accept.
pub const ACCEPT: &str = "application/vnd.docker.distribution.manifest.v2+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, */*";

/// The header that says where the first byte of a response came from.
pub const SOURCE: &str = "x-darner-source";

/// The error for a complete response with wrong content, which must never occur.
pub const WRONG_BYTES: &str = "WRONG BYTES REACHED A CLIENT";

/// containerd's default.
const CONCURRENT_BLOBS: usize = 3;
/// The maximum number of times that an interrupted download is resumed.
const RESUMES: u32 = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client of one mirror, for one registry.
#[derive(Debug, Clone)]
pub struct TestClient {
    http: reqwest::Client,
    base: String,
    registry: String,
    credentials: RegistryAuth,
}

/// A completely received response.
#[derive(Debug, Clone)]
pub struct HttpAnswer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PullStats {
    /// Bytes of blobs.
    pub bytes: u64,
    /// Interrupted connections after which a download was continued.
    pub cuts: u32,
}

impl TestClient {
    /// A client that pulls images of `registry` through `mirror`.
    pub fn new(mirror: &Darner, registry: &str) -> Result<Self> {
        Self::at(&mirror.url("registry")?, registry)
    }

    /// A client of the registry front end at the URL `base`.
    pub fn at(base: &str, registry: &str) -> Result<Self> {
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .build()?;
        Ok(Self {
            http,
            base: base.to_owned(),
            registry: registry.to_owned(),
            credentials: RegistryAuth::Anonymous,
        })
    }

    /// The same client with a user's credentials.
    pub fn with_credentials(&self, user: &str, password: &str) -> Self {
        Self {
            credentials: RegistryAuth::Basic(user.to_owned(), password.to_owned()),
            ..self.clone()
        }
    }

    /// The same client with a token.
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            credentials: RegistryAuth::Bearer(token.to_owned()),
            ..self.clone()
        }
    }

    /// A request for a path below `/v2/` of the registry.
    pub fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/v2/{path}?ns={}", self.base, self.registry);
        let request = self.http.request(method, url).header("accept", ACCEPT);
        match &self.credentials {
            RegistryAuth::Basic(user, password) => request.basic_auth(user, Some(password)),
            RegistryAuth::Bearer(token) => request.bearer_auth(token),
            RegistryAuth::Anonymous => request,
        }
    }

    /// Gets `path` below `/v2/`.
    pub async fn get(&self, path: &str) -> Result<HttpAnswer> {
        read(self.request(Method::GET, path)).await
    }

    /// Requests the headers of `path` below `/v2/`.
    pub async fn head(&self, path: &str) -> Result<HttpAnswer> {
        read(self.request(Method::HEAD, path)).await
    }

    /// Gets a range of `path`, in the format of the `Range` header after `bytes=`.
    pub async fn range(&self, path: &str, range: &str) -> Result<HttpAnswer> {
        let request = self.request(Method::GET, path);
        read(request.header("range", format!("bytes={range}"))).await
    }

    /// Pulls an image by its tag.
    pub async fn pull(&self, image: &TestImage) -> Result<PullStats> {
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let (client, head) = self.resolve(&image.repository, &image.tag).await?;
        ensure!(head.status == 200, "HEAD {path}: {}", head.describe());
        let digest = head.header("docker-content-digest")?;
        ensure!(
            digest == image.digest.to_string(),
            "{path} is {digest}, not {}",
            image.digest
        );
        let media_type = head.header("content-type")?;
        let is_it = |it: &TestBlob| it.digest == image.digest && it.media_type == media_type;
        ensure!(
            image.manifests.iter().any(is_it),
            "{path} has type {media_type}"
        );
        client.pull_by_digest(image).await
    }

    /// Sends `HEAD` for a manifest as a runtime does. Also returns the client with the token that
    /// it then has.
    pub async fn resolve(&self, repository: &str, reference: &str) -> Result<(Self, HttpAnswer)> {
        let path = format!("{repository}/manifests/{reference}");
        let head = self.head(&path).await?;
        let Some(token) = self.anonymous_token(&head, repository).await else {
            return Ok((self.clone(), head));
        };
        let client = self.with_token(&token);
        let head = client.head(&path).await?;
        Ok((client, head))
    }

    /// Follows the challenge in `response` as a runtime without an account does. `None` if there is
    /// none, or no token.
    async fn anonymous_token(&self, response: &HttpAnswer, repository: &str) -> Option<String> {
        let challenge = response
            .headers
            .get("www-authenticate")
            .filter(|_| self.credentials == RegistryAuth::Anonymous)?;
        let challenge = String::from_utf8_lossy(challenge.as_bytes());
        let parameter = |name: &str| {
            let (_, rest) = challenge
                .strip_prefix("Bearer")?
                .split_once(&format!("{name}="))?;
            rest.trim_start_matches('"').split(['"', ',']).next()
        };
        let service = parameter("service").unwrap_or_default();
        let url = format!(
            "{}?service={service}&scope=repository:{repository}:pull",
            parameter("realm")?
        );
        let mut reply = read(self.http.get(&url)).await.ok()?;
        if let Ok(location) = reply.header("location") {
            let moved = reqwest::Url::parse(&url).ok()?.join(location).ok()?;
            reply = read(self.http.get(moved)).await.ok()?;
        }
        let reply: serde_json::Value = serde_json::from_slice(&reply.body).ok()?;
        Some(
            reply
                .get("token")
                .or(reply.get("access_token"))?
                .as_str()?
                .to_owned(),
        )
    }

    /// What a mirror sees when containerd pulls `team/app:v1` from the registry itself: the request
    /// for the tag, and then the one for the manifest that containerd has resolved there.
    pub async fn pull_past(&self) -> Result<()> {
        self.head("team/app/manifests/v1").await?;
        let manifest = format!("team/app/manifests/sha256:{:064}", 1);
        self.get(&manifest).await.map(drop)
    }

    /// Pulls an image by its digest.
    pub async fn pull_by_digest(&self, image: &TestImage) -> Result<PullStats> {
        let (client, name) = self.oci_client(image).await?;
        for manifest in &image.manifests {
            let name = name.clone_with_digest(manifest.digest.to_string());
            client
                .pull_manifest_raw(&name, &self.credentials, &[ACCEPT])
                .await?;
        }
        // Without credentials, the first one would now request `/v2/` before each blob.
        let (client, name) = self.oci_client(image).await?;
        let pulls: Vec<_> = stream::iter(&image.blobs)
            .map(|blob| pull_blob(&client, &name, blob))
            .buffer_unordered(CONCURRENT_BLOBS)
            .try_collect()
            .await?;
        Ok(pulls
            .iter()
            .fold(PullStats::default(), |sum, one| PullStats {
                bytes: sum.bytes + one.bytes,
                cuts: sum.cuts + one.cuts,
            }))
    }

    /// Downloads a blob of an image, and checks its length and digest. Continues an interrupted
    /// download, as runtimes do.
    pub async fn blob(&self, image: &TestImage, blob: &TestBlob) -> Result<PullStats> {
        let (client, name) = self.oci_client(image).await?;
        pull_blob(&client, &name, blob).await
    }

    async fn oci_client(&self, image: &TestImage) -> Result<(Client, Reference)> {
        let client = Client::try_from(ClientConfig {
            protocol: ClientProtocol::Http,
            connect_timeout: Some(CONNECT_TIMEOUT),
            // As in raw requests, so that a mirror records both as one pull.
            user_agent: "",
            // Never used; it turns off the environment's proxies.
            https_proxy: Some("http://127.0.0.1:0".to_owned()),
            ..ClientConfig::default()
        })?;
        let mirror = self.base.trim_start_matches("http://");
        let mut name = Reference::with_tag(
            self.registry.clone(),
            image.repository.clone(),
            image.tag.clone(),
        );
        name.set_mirror_registry(mirror.to_owned());
        if self.credentials != RegistryAuth::Anonymous {
            client.store_auth_if_needed(mirror, &self.credentials).await;
        }
        if let RegistryAuth::Basic(user, password) = self.credentials.clone() {
            let basic = RegistryTokenType::Basic(user, password);
            client
                .tokens
                .insert(&name, RegistryOperation::Pull, basic)
                .await;
        }
        Ok((client, name))
    }
}

async fn pull_blob(client: &Client, name: &Reference, blob: &TestBlob) -> Result<PullStats> {
    let digest = &*blob.digest.to_string();
    // The library verifies only a blob that comes in one response.
    let mut hash = blob.digest.hasher();
    let mut pulled = PullStats::default();
    let mut body = client.pull_blob_stream(name, digest).await?;
    let mut start = 0;
    let length = body.content_length;
    ensure!(length == Some(blob.size), "{digest} has length {length:?}");
    while let Some(chunk) = body.next().await {
        match chunk {
            Ok(chunk) => {
                hash.update(&chunk);
                pulled.bytes += chunk.len() as u64;
            }
            Err(error) if error.get_ref().is_some_and(|it| it.is::<DigestError>()) => {
                bail!("{digest}: {WRONG_BYTES}")
            }
            Err(_) if pulled.cuts < RESUMES && pulled.bytes > start => {
                pulled.cuts += 1;
                start = pulled.bytes;
                let rest = client.pull_blob_stream_partial(name, digest, start, None);
                body = match rest.await? {
                    BlobResponse::Partial(it) if it.content_length == Some(blob.size - start) => it,
                    _ => bail!("{digest}: the response is not the range from {start}"),
                };
            }
            Err(error) => bail!("{digest} was cut after {pulled:?}: {error:?}"),
        }
        // On a busy machine the next chunk is always ready, and the rest of the test shares this
        // task.
        tokio::task::yield_now().await;
    }
    ensure!(
        hash.finish() == blob.digest,
        "{digest}: wrong digest after resuming: {pulled:?}"
    );
    Ok(pulled)
}

/// Sends the request, and receives its whole response.
pub async fn read(request: reqwest::RequestBuilder) -> Result<HttpAnswer> {
    let response = request.send().await?;
    Ok(HttpAnswer {
        status: response.status().as_u16(),
        headers: response.headers().clone(),
        body: response.bytes().await?,
    })
}

impl HttpAnswer {
    /// A header that must be present.
    pub fn header(&self, name: &str) -> Result<&str> {
        let value = self.headers.get(name);
        let value = value.with_context(|| format!("no {name} in {}", self.describe()))?;
        Ok(value.to_str()?)
    }

    /// The code of the first error in an OCI error body.
    pub fn error_code(&self) -> Result<String> {
        let body: serde_json::Value = serde_json::from_slice(&self.body)
            .with_context(|| format!("no error JSON in {}", self.describe()))?;
        let code = body["errors"][0]["code"].as_str();
        Ok(code
            .with_context(|| format!("no error code in {}", self.describe()))?
            .to_owned())
    }

    /// The status, the headers and the beginning of the body.
    pub fn describe(&self) -> String {
        let body = String::from_utf8_lossy(&self.body[..self.body.len().min(300)]).into_owned();
        format!("{} {:?} {body}", self.status, self.headers)
    }
}
