//! An HTTP client that pulls like a runtime: the manifest by tag, everything else by digest, three
//! blobs at a time. It checks every byte.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use darner_proto::digest::Hasher;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, Method};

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

/// A client of one mirror, for one registry.
#[derive(Debug, Clone)]
pub struct TestClient {
    http: reqwest::Client,
    base: String,
    registry: String,
    credentials: Option<ClientCredentials>,
}

#[derive(Debug, Clone)]
enum ClientCredentials {
    Password(String, String),
    Token(String),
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
            .connect_timeout(Duration::from_secs(2))
            .build()?;
        Ok(Self {
            http,
            base: base.to_owned(),
            registry: registry.to_owned(),
            credentials: None,
        })
    }

    /// The same client with a user's credentials.
    pub fn with_credentials(&self, user: &str, password: &str) -> Self {
        Self {
            credentials: Some(ClientCredentials::Password(
                user.to_owned(),
                password.to_owned(),
            )),
            ..self.clone()
        }
    }

    /// The same client with a token.
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            credentials: Some(ClientCredentials::Token(token.to_owned())),
            ..self.clone()
        }
    }

    /// A request for a path below `/v2/` of the registry.
    pub fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/v2/{path}?ns={}", self.base, self.registry);
        let request = self.http.request(method, url).header("accept", ACCEPT);
        match &self.credentials {
            Some(ClientCredentials::Password(user, password)) => {
                request.basic_auth(user, Some(password))
            }
            Some(ClientCredentials::Token(token)) => request.bearer_auth(token),
            None => request,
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
        client.pull_by_digest(image).await
    }

    /// Sends `HEAD` for a manifest as a runtime does. Also returns the client with the token that it then has.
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

    /// Follows the challenge in `response` as a runtime without an account does. `None` if there is none, or no token.
    async fn anonymous_token(&self, response: &HttpAnswer, repository: &str) -> Option<String> {
        let challenge = response
            .headers
            .get("www-authenticate")
            .filter(|_| self.credentials.is_none())?;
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

    /// Pulls an image by its digest.
    pub async fn pull_by_digest(&self, image: &TestImage) -> Result<PullStats> {
        for manifest in &image.manifests {
            self.manifest(image, manifest).await?;
        }
        let pulls: Vec<_> = stream::iter(&image.blobs)
            .map(|blob| self.blob(image, blob))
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

    async fn manifest(&self, image: &TestImage, manifest: &TestBlob) -> Result<()> {
        let path = format!("{}/manifests/{}", image.repository, manifest.digest);
        let response = self.get(&path).await?;
        ensure!(
            response.status == 200,
            "GET {path}: {}",
            response.describe()
        );
        ensure!(
            manifest.digest.matches(&response.body),
            "{path}: wrong bytes"
        );
        let media_type = response.header("content-type")?;
        ensure!(
            media_type == manifest.media_type,
            "{path} has type {media_type}"
        );
        Ok(())
    }

    /// Downloads a blob of an image, and checks its length and digest. Continues an interrupted
    /// download, as runtimes do.
    pub async fn blob(&self, image: &TestImage, blob: &TestBlob) -> Result<PullStats> {
        let path = format!("{}/blobs/{}", image.repository, blob.digest);
        let mut download = BlobDownload {
            hash: blob.digest.hasher(),
            length: 0,
        };
        let mut cuts = 0;
        loop {
            let before = download.length;
            match download.fetch(self, &path, blob.size).await {
                Ok(()) => break,
                Err(error)
                    if cuts < RESUMES && error.is::<BodyCutError>() && download.length > before =>
                {
                    cuts += 1;
                }
                Err(error) => {
                    let got = download.length;
                    return Err(error.context(format!("GET {path}, {got} of {} bytes", blob.size)));
                }
            }
        }
        let digest = download.hash.finish();
        if digest != blob.digest && cuts > 0 {
            bail!("GET {path}: wrong digest after resuming {cuts} times");
        }
        ensure!(digest == blob.digest, "GET {path}: {WRONG_BYTES}");
        Ok(PullStats {
            bytes: download.length,
            cuts,
        })
    }
}

/// The connection was interrupted during a body.
#[derive(Debug)]
struct BodyCutError(reqwest::Error);

impl std::fmt::Display for BodyCutError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cut: {:?}", self.0)
    }
}

impl std::error::Error for BodyCutError {}

struct BlobDownload {
    hash: Hasher,
    length: u64,
}

impl BlobDownload {
    async fn fetch(&mut self, client: &TestClient, path: &str, size: u64) -> Result<()> {
        let mut request = client.request(Method::GET, path);
        if self.length > 0 {
            request = request.header("range", format!("bytes={}-", self.length));
        }
        let mut response = request.send().await?;
        let expected = if self.length > 0 { 206 } else { 200 };
        let status = response.status().as_u16();
        if status != expected {
            bail!(
                "status {status}: {}",
                response.text().await.unwrap_or_default()
            );
        }
        let announced = response.content_length();
        let left = size - self.length;
        ensure!(announced == Some(left), "length {announced:?}, not {left}");
        while let Some(chunk) = response.chunk().await.map_err(BodyCutError)? {
            self.hash.update(&chunk);
            self.length += chunk.len() as u64;
            // On a busy machine the next chunk is always ready, and the rest of the test shares this task.
            tokio::task::yield_now().await;
        }
        ensure!(
            self.length == size,
            "the body ended without an error after only {} bytes",
            self.length
        );
        Ok(())
    }
}

async fn read(request: reqwest::RequestBuilder) -> Result<HttpAnswer> {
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
