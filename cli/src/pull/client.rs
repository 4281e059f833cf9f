//! Requests to a mirror, as a container runtime makes them: the distribution API with `?ns=` naming the registry.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::MAX_MANIFEST;
use oci_distribution::errors::OciEnvelope;
use reqwest::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, HeaderMap, RANGE};
use reqwest::{Response, StatusCode, Url, redirect};

use super::error::{Detail, PullError};

/// A mirror is on this host or the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A mirror answers within ten seconds, and then bytes keep moving.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of an error response's body is read.
const MAX_ERROR_BODY: usize = 16 << 10;
/// How much of an error response's message is shown.
const MAX_DETAIL: usize = 300;
/// Every form that an image can have.
pub(crate) const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.docker.distribution.manifest.v2+json";

/// A client for one repository on a mirror.
#[derive(Debug)]
pub(super) struct PullClient {
    http: reqwest::Client,
    /// `…/v2/<repository>`, with `ns` as its query.
    base: Url,
    /// The mirror, for messages.
    via: String,
    repository: Repository,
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
    /// To ask the mirror at `via` about `source`. `ca`: the only authority to trust, PEM.
    pub(super) fn new(
        via: &Url,
        ca: Option<&str>,
        repository: &Repository,
    ) -> Result<Self, PullError> {
        let mut builder = reqwest::Client::builder();
        if let Some(ca) = ca {
            let ca = reqwest::Certificate::from_pem_bundle(ca.as_bytes());
            builder = builder.tls_certs_only(ca.map_err(PullError::Client)?);
        }
        let http = builder
            .user_agent(concat!("darner/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            // A mirror never redirects, and is near enough to need no proxy.
            .redirect(redirect::Policy::none())
            .no_proxy()
            .build()
            .map_err(PullError::Client)?;
        let mut base = via.clone();
        let prefix = via.path().trim_end_matches('/');
        base.set_path(&format!("{prefix}/v2/{}", repository.name));
        base.query_pairs_mut()
            .append_pair("ns", repository.registry.as_str());
        Ok(Self {
            http,
            base,
            via: via.as_str().trim_end_matches('/').to_owned(),
            repository: repository.clone(),
        })
    }

    /// A manifest by tag or digest.
    pub(super) async fn manifest(
        &self,
        reference: &Reference,
    ) -> Result<PullManifestResponse, PullError> {
        let subject = self.manifest_name(reference);
        let request = self
            .http
            .get(self.url("manifests", reference))
            .header(ACCEPT, MANIFEST_TYPES);
        let response = self.send(&subject, request).await?;
        let headers = response.headers().clone();
        let bytes = read_all(&subject, response, MAX_MANIFEST).await?;
        let claimed = text(&headers, "docker-content-digest");
        let claimed = claimed.and_then(|text| text.parse::<Digest>().ok());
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
        let mut request = self
            .http
            .get(self.url("blobs", digest))
            .header(ACCEPT_ENCODING, "identity");
        if let Some(at) = at {
            request = request.header(RANGE, format!("bytes={at}-"));
        }
        self.send(&blob_name(digest), request).await
    }

    /// A manifest, for messages.
    pub(super) fn manifest_name(&self, reference: &Reference) -> String {
        match reference {
            Reference::Tag(tag) => format!("{}:{tag}", self.repository),
            Reference::Digest(digest) => format!("{}@{digest}", self.repository),
        }
    }

    fn url(&self, kind: &str, name: &impl ToString) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("{}/{kind}/{}", self.base.path(), name.to_string()));
        url
    }

    async fn send(
        &self,
        subject: &str,
        request: reqwest::RequestBuilder,
    ) -> Result<Response, PullError> {
        let sent = request.send().await.map_err(reqwest::Error::without_url);
        let response = match sent {
            Ok(response) => response,
            Err(source) if source.is_connect() => {
                let via = self.via.clone();
                return Err(PullError::Unreachable { via, source });
            }
            Err(source) => return Err(cut(subject, Some(source))),
        };
        let status = response.status();
        if matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT) {
            return Ok(response);
        }
        let detail = detail(subject, response).await;
        Err(PullError::refused(subject.to_owned(), status, detail))
    }
}

/// A blob, for messages.
pub(super) fn blob_name(digest: &Digest) -> String {
    format!("blob {digest}")
}

/// The error for a response that ended early.
fn cut(subject: &str, source: Option<reqwest::Error>) -> PullError {
    PullError::Cut {
        subject: subject.to_owned(),
        source: source.map(reqwest::Error::without_url),
    }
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

async fn read_all(subject: &str, mut response: Response, limit: usize) -> Result<Bytes, PullError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| cut(subject, Some(error)))?
    {
        if body.len() + chunk.len() > limit {
            return Err(PullError::Malformed {
                subject: subject.to_owned(),
                why: format!("it is larger than {limit} bytes"),
            });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

/// The message of an error response, sanitised for a terminal.
async fn detail(subject: &str, response: Response) -> Detail {
    let body = read_all(subject, response, MAX_ERROR_BODY).await;
    let body = body.unwrap_or_default();
    let envelope = serde_json::from_slice::<OciEnvelope>(&body).ok();
    let message = envelope.and_then(|envelope| envelope.errors.into_iter().next());
    let message = message.map(|error| error.message);
    let detail = message.map(|message| {
        let printable = message.chars().filter(|letter| !letter.is_control());
        printable.take(MAX_DETAIL).collect::<String>()
    });
    Detail(detail.filter(|text| !text.is_empty()))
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
            let client = PullClient::new(&parse_mirror(via).unwrap(), None, &source).unwrap();
            assert_eq!(client.url("blobs", &"x").as_str(), expected);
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
