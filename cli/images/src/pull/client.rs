//! Requests for the manifests and blobs of one repository, as a container runtime makes them.

use bytes::Bytes;
use darner_mirror_upstream::{RegistryRequest, RequestedObject, UpstreamOfUser};
use darner_proto::digest::Digest;
use darner_proto::link::next_target;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::MAX_MANIFEST;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue, LINK, RANGE};
use reqwest::{RequestBuilder, Response, StatusCode};

use super::MirrorApi;
use super::connection::{authorized, read_all, successful};
use super::direct;
use super::direct::DirectRegistries;
use super::error::PullError;

/// A mirror may challenge for a token of its own, and then pass on the registry's challenge.
const MAX_CHALLENGES: usize = 2;

/// Where a command reads its images.
#[derive(Debug)]
pub(super) enum PullSource {
    Mirror(MirrorApi),
    Registries(DirectRegistries),
}

#[derive(Debug)]
enum PullServer {
    Mirror(MirrorApi),
    Registry(UpstreamOfUser),
}

/// A client for one repository, on a mirror or at its registry.
#[derive(Debug)]
pub struct PullClient {
    server: PullServer,
    repository: Repository,
    naming: RegistryNaming,
    token: Mutex<Option<HeaderValue>>,
}

/// How a request names the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryNaming {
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

impl PullSource {
    pub(super) fn client(&mut self, repository: &Repository) -> Result<PullClient, PullError> {
        Ok(match self {
            Self::Mirror(mirror) => PullClient::new(mirror, repository, RegistryNaming::Parameter),
            Self::Registries(registries) => PullClient {
                server: PullServer::Registry(registries.get(&repository.registry)?),
                repository: repository.clone(),
                naming: RegistryNaming::Implied,
                token: Mutex::default(),
            },
        })
    }
}

impl PullClient {
    pub fn new(mirror: &MirrorApi, repository: &Repository, naming: RegistryNaming) -> Self {
        Self {
            server: PullServer::Mirror(mirror.clone()),
            repository: repository.clone(),
            naming,
            token: Mutex::default(),
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        matches!(self.server, PullServer::Registry(_))
    }

    /// The digest of a manifest, by the request with which runtimes of this naming begin a pull.
    pub async fn resolve(&self, reference: &Reference) -> Result<Digest, PullError> {
        if self.naming == RegistryNaming::Path {
            return Ok(self.manifest(reference).await?.digest);
        }
        let request = self
            .request(RequestedObject::Manifest(reference.clone()))
            .head();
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
        let request = self.request(RequestedObject::Manifest(reference.clone()));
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

    /// Requests a blob from `at` on. Only a request without a range, for which `at` is `None`,
    /// makes the mirror prefetch other layers.
    pub(super) async fn blob(
        &self,
        digest: &Digest,
        at: Option<u64>,
    ) -> Result<Response, PullError> {
        let mut request = self.request(RequestedObject::Blob(*digest));
        request.headers =
            HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static("identity"))]);
        let range = at.and_then(|at| HeaderValue::try_from(format!("bytes={at}-")).ok());
        request.headers.extend(range.map(|range| (RANGE, range)));
        self.send(&blob_name(digest), request).await
    }

    /// A page of a manifest's referrers, and the query for the next one. A link cannot lead to
    /// another host or path.
    pub(super) async fn referrers(
        &self,
        digest: &Digest,
        query: Option<String>,
    ) -> Result<(Bytes, Option<String>), PullError> {
        let subject = format!("the list of referrers of {}@{digest}", self.repository);
        let mut request = self.request(RequestedObject::Referrers(*digest));
        request.query = query;
        let response = self.send(&subject, request).await?;
        let mut links = response.headers().get_all(LINK).iter();
        let next = links.find_map(|link| next_target(link.to_str().ok()?));
        let next = next.map(|target| match target.split_once('?') {
            Some((_, query)) => Ok(query.to_owned()),
            None => Err(PullError::Malformed {
                subject: subject.clone(),
                why: "its link to the next page has no query".to_owned(),
            }),
        });
        Ok((
            read_all(&subject, response, MAX_MANIFEST).await?,
            next.transpose()?,
        ))
    }

    /// A manifest, for messages.
    pub(super) fn manifest_name(&self, reference: &Reference) -> String {
        match reference {
            Reference::Tag(tag) => format!("{}:{tag}", self.repository),
            Reference::Digest(digest) => format!("{}@{digest}", self.repository),
        }
    }

    fn request(&self, object: RequestedObject) -> RegistryRequest {
        RegistryRequest::get(&self.repository.name, object)
    }

    fn to_mirror(&self, mirror: &MirrorApi, request: &RegistryRequest) -> RequestBuilder {
        let path = format!("{}/{}", self.name(), request.object);
        let (method, headers, query) = (
            request.method(),
            request.headers.clone(),
            request.query.clone(),
        );
        let request = |query: &str| {
            mirror
                .request(method, &format!("/v2/{path}{query}"))
                .headers(headers)
        };
        match (query, self.naming) {
            // A mirror's link names the registry itself.
            (Some(query), _) => request(&format!("?{query}")),
            (None, RegistryNaming::Parameter) => {
                request("").query(&[("ns", self.repository.registry.as_str())])
            }
            (None, RegistryNaming::Path | RegistryNaming::Implied) => request(""),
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
    fn send<'a>(
        &'a self,
        subject: &'a str,
        request: RegistryRequest,
    ) -> BoxFuture<'a, Result<Response, PullError>> {
        Box::pin(async move {
            let mirror = match &self.server {
                PullServer::Mirror(mirror) => mirror,
                PullServer::Registry(registry) => {
                    return Box::pin(direct::send(registry, subject, &request)).await;
                }
            };
            let with_token =
                || authorized(self.to_mirror(mirror, &request), self.token.lock().as_ref());
            let mut response = mirror.send(subject, with_token()).await?;
            for _ in 0..MAX_CHALLENGES {
                if response.status() != StatusCode::UNAUTHORIZED {
                    break;
                }
                let Some(token) = mirror.token(response.headers(), &self.name()).await? else {
                    break;
                };
                *self.token.lock() = Some(token);
                response = mirror.send(subject, with_token()).await?;
            }
            successful(subject, response).await
        })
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
                "http://127.0.0.1:7420/v2/a/b/manifests/x?ns=localhost%3A5000",
            ),
            (
                "https://m.example/pre/",
                "https://m.example/pre/v2/a/b/manifests/x?ns=localhost%3A5000",
            ),
        ] {
            let mirror = MirrorApi::new(via, None).unwrap();
            let client = PullClient::new(&mirror, &source, RegistryNaming::Parameter);
            let request = client.request(RequestedObject::Manifest("x".parse().unwrap()));
            let request = client.to_mirror(&mirror, &request).build().unwrap();
            assert_eq!(request.url().as_str(), expected);
        }
    }
}
