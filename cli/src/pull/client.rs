//! Requests for the manifests and blobs of one repository, as a container runtime makes them.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::MAX_MANIFEST;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue, RANGE};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};

use super::connection::{MirrorConnection, authorized, read_all, successful};
use super::error::PullError;

/// A mirror may challenge for a token of its own, and then pass on the registry's challenge.
const MAX_CHALLENGES: usize = 2;
/// Every form that an image can have.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.docker.distribution.manifest.v2+json";

/// A client for one repository on a mirror.
#[derive(Debug)]
pub(crate) struct PullClient {
    mirror: MirrorConnection,
    repository: Repository,
    naming: RegistryNaming,
    token: Mutex<Option<HeaderValue>>,
}

/// How a request names the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryNaming {
    /// With `?ns=`, as containerd does.
    Parameter,
    /// Before the repository, as Podman does.
    Path,
    /// Not at all, as Docker does for Docker Hub.
    Implied,
}

/// A manifest or index whose bytes are those of its digest.
#[derive(Debug, Clone)]
pub(super) struct PullManifestResponse {
    pub(super) digest: Digest,
    pub(super) media_type: String,
    pub(super) bytes: Bytes,
}

/// The URL of a mirror, from a command line.
pub(crate) fn parse_mirror(text: &str) -> Result<Box<Url>, String> {
    let example = "a mirror's URL is like http://127.0.0.1:7420";
    let url: Url = text
        .parse()
        .map_err(|error| format!("{error}; {example}"))?;
    let plain = url.query().is_none() && url.fragment().is_none();
    if !matches!(url.scheme(), "http" | "https") || !url.has_host() || !plain {
        return Err(example.to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("credentials in a URL end up in logs; a mirror needs none".to_owned());
    }
    Ok(Box::new(url))
}

impl PullClient {
    pub(crate) fn new(
        mirror: &MirrorConnection,
        repository: &Repository,
        naming: RegistryNaming,
    ) -> Self {
        Self {
            mirror: mirror.clone(),
            repository: repository.clone(),
            naming,
            token: Mutex::default(),
        }
    }

    /// The digest of a manifest, by the request with which runtimes of this naming begin a pull.
    pub(crate) async fn resolve(&self, reference: &Reference) -> Result<Digest, PullError> {
        if self.naming == RegistryNaming::Path {
            return Ok(self.manifest(reference).await?.digest);
        }
        let request = || {
            self.request(Method::HEAD, "manifests", reference)
                .header(ACCEPT, MANIFEST_TYPES)
        };
        match self.send(&self.manifest_name(reference), request).await {
            Ok(response) => match claimed_digest(response.headers()) {
                Some(digest) => Ok(digest),
                None => Ok(self.manifest(reference).await?.digest),
            },
            // Only the response to a `GET` has the reason.
            Err(error @ (PullError::Status { .. } | PullError::Denied { .. })) => {
                Err(self.manifest(reference).await.err().unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }

    /// A manifest by tag or digest.
    pub(super) async fn manifest(
        &self,
        reference: &Reference,
    ) -> Result<PullManifestResponse, PullError> {
        let subject = self.manifest_name(reference);
        let request = || {
            self.request(Method::GET, "manifests", reference)
                .header(ACCEPT, MANIFEST_TYPES)
        };
        let response = self.send(&subject, request).await?;
        let headers = response.headers().clone();
        let bytes = read_all(&subject, response, MAX_MANIFEST).await?;
        let claimed = claimed_digest(&headers);
        let digest = match reference {
            Reference::Digest(digest) => *digest,
            Reference::Tag(_) => claimed.unwrap_or_else(|| Digest::sha256(&bytes)),
        };
        if !digest.matches(&bytes) {
            let found = found(&digest, &bytes);
            return Err(PullError::DigestMismatch { subject, found });
        }
        let media_type = text(&headers, CONTENT_TYPE.as_str()).unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default().trim();
        Ok(PullManifestResponse {
            digest,
            media_type: media_type.to_owned(),
            bytes,
        })
    }

    /// Requests a blob from `at` on. Only a request without a range, for which `at` is `None`, makes the mirror
    /// prefetch other layers.
    pub(super) async fn blob(
        &self,
        digest: &Digest,
        at: Option<u64>,
    ) -> Result<Response, PullError> {
        let request = || {
            let request = self
                .request(Method::GET, "blobs", digest)
                .header(ACCEPT_ENCODING, "identity");
            match at {
                Some(at) => request.header(RANGE, format!("bytes={at}-")),
                None => request,
            }
        };
        self.send(&blob_name(digest), request).await
    }

    /// A manifest, for messages.
    pub(super) fn manifest_name(&self, reference: &Reference) -> String {
        match reference {
            Reference::Tag(tag) => format!("{}:{tag}", self.repository),
            Reference::Digest(digest) => format!("{}@{digest}", self.repository),
        }
    }

    fn request(&self, method: Method, kind: &str, item: &impl ToString) -> RequestBuilder {
        let path = format!("/v2/{}/{kind}/{}", self.name(), item.to_string());
        let request = self.mirror.request(method, &path);
        match self.naming {
            RegistryNaming::Parameter => {
                request.query(&[("ns", self.repository.registry.as_str())])
            }
            RegistryNaming::Path | RegistryNaming::Implied => request,
        }
    }

    /// The repository's name in paths and scopes.
    fn name(&self) -> String {
        let Repository { registry, name } = &self.repository;
        match self.naming {
            RegistryNaming::Path => format!("{}/{name}", registry.to_path()),
            RegistryNaming::Parameter | RegistryNaming::Implied => name.to_string(),
        }
    }

    /// Sends a request with the last token, and again with a new one if the mirror challenges it.
    async fn send(
        &self,
        subject: &str,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<Response, PullError> {
        let with_token = || authorized(request(), self.token.lock().as_ref());
        let mut response = self.mirror.send(subject, with_token()).await?;
        for _ in 0..MAX_CHALLENGES {
            if response.status() != StatusCode::UNAUTHORIZED {
                break;
            }
            let scope = format!("repository:{}:pull", self.name());
            let Some(token) = self.mirror.token(response.headers(), &scope).await? else {
                break;
            };
            *self.token.lock() = Some(token);
            response = self.mirror.send(subject, with_token()).await?;
        }
        successful(subject, response).await
    }
}

fn claimed_digest(headers: &HeaderMap) -> Option<Digest> {
    text(headers, "docker-content-digest")?.parse().ok()
}

/// A blob, for messages.
pub(super) fn blob_name(digest: &Digest) -> String {
    format!("blob {digest}")
}

/// What the digest of `bytes` is, by the algorithm of the one expected.
fn found(expected: &Digest, bytes: &[u8]) -> Digest {
    let mut hasher = expected.hasher();
    hasher.update(bytes);
    hasher.finish()
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_name_the_registry_beside_the_path() {
        let source = Repository {
            registry: "localhost:5000".parse().unwrap(),
            name: "a/b".parse().unwrap(),
        };
        for (via, expected) in [
            (
                "http://127.0.0.1:7420",
                "http://127.0.0.1:7420/v2/a/b/blobs/x?ns=localhost%3A5000",
            ),
            (
                "https://m.example/pre/",
                "https://m.example/pre/v2/a/b/blobs/x?ns=localhost%3A5000",
            ),
        ] {
            let mirror = MirrorConnection::new(via, None).unwrap();
            let client = PullClient::new(&mirror, &source, RegistryNaming::Parameter);
            let request = client.request(Method::GET, "blobs", &"x").build().unwrap();
            assert_eq!(request.url().as_str(), expected);
        }
    }

    #[test]
    fn invalid_mirror_urls_are_refused() {
        for text in [
            "",
            "127.0.0.1:7420",
            "ftp://x",
            "http://u:p@x",
            "http://x?a=b",
            "http://",
        ] {
            assert!(parse_mirror(text).is_err(), "{text:?}");
        }
    }
}
