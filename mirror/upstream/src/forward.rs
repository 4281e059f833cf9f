//! Forwards a client's request to upstream with the client's own credentials, and filters the response headers.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, RepositoryName};
use http::header::{
    ACCEPT, ACCEPT_RANGES, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, LINK,
    RANGE, WARNING, WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::Access;
use super::body::{ByteStream, UpstreamBody};
use super::error::{UpstreamFault, is_verdict};
use super::metrics::UpstreamRequestKind;
use super::requester::{
    OutgoingRegistryRequest, RegistryRequester, RequestCredentials, UpstreamResponse,
};
use super::timeouts::UpstreamRetryPolicy;
use super::validate::{self, CONTENT_DIGEST};

#[derive(Debug, Clone)]
pub struct ForwardedRequest {
    /// GET or HEAD.
    pub method: Method,
    /// What follows `/v2/`: `<repository>/manifests/<reference>`, `<repository>/blobs/<digest>`,
    /// `<repository>/tags/list` or `<repository>/referrers/<digest>`.
    pub path: String,
    /// What follows `?`.
    pub query: Option<String>,
    /// Only `Accept`, `Authorization` and `Range` of these are passed on.
    pub headers: HeaderMap,
}

pub struct ForwardedResponse {
    /// Anything but 429 and 5xx, which are errors.
    pub status: u16,
    /// What a client needs of upstream's headers. A challenge is among them only if its token
    /// service is vetted. `Link` is as upstream wrote it.
    pub headers: HeaderMap,
    /// The body as it comes, whatever the status.
    pub body: ByteStream,
    /// Whether the registry has redirected the request to another host.
    pub is_from_storage: bool,
}

/// Request headers that are forwarded to upstream.
const TO_UPSTREAM: [HeaderName; 2] = [ACCEPT, RANGE];
/// Response headers that are forwarded to the client.
const TO_CLIENT: [HeaderName; 9] = [
    CONTENT_TYPE,
    CONTENT_LENGTH,
    CONTENT_RANGE,
    ACCEPT_RANGES,
    CONTENT_DIGEST,
    ETAG,
    LINK,
    WARNING,
    HeaderName::from_static("oci-filters-applied"),
];

impl std::fmt::Debug for ForwardedResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForwardedResponse")
            .field("status", &self.status)
            .field("headers", &self.headers)
            .finish_non_exhaustive()
    }
}

/// An answer before its body has become a stream.
pub(super) struct ForwardedParts {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: UpstreamBody,
    pub(super) is_from_storage: bool,
}

pub(super) async fn forward(
    requester: &RegistryRequester,
    request: ForwardedRequest,
) -> Result<ForwardedParts, UpstreamFault> {
    let (outgoing, reference) = ask(requester, request)?;
    send(requester, outgoing, reference).await
}

/// Sends a request with the configured credentials. A refusal is a response.
pub(super) async fn signed_in(
    requester: &RegistryRequester,
    request: ForwardedRequest,
) -> Result<ForwardedParts, UpstreamFault> {
    let (repository, ..) = parsed(&request.path)?;
    let repository = requester.transport.origin.repository(&repository);
    let (mut outgoing, reference) = ask(requester, request)?;
    outgoing.identity =
        RequestCredentials::OwnForClient(requester.tokens.key(&repository, Access::Configured));
    send(requester, outgoing, reference).await
}

/// Sends a client's request without the client's credentials.
pub(super) async fn anonymously(
    requester: &RegistryRequester,
    request: ForwardedRequest,
    retry_policy: UpstreamRetryPolicy,
) -> Result<ForwardedParts, UpstreamFault> {
    let (repository, ..) = parsed(&request.path)?;
    let repository = requester.transport.origin.repository(&repository);
    let (mut outgoing, reference) = ask(requester, request)?;
    outgoing.identity = requester.own(&repository, Access::Anonymous);
    outgoing.retry_policy = retry_policy;
    send(requester, outgoing, reference).await
}

async fn send(
    requester: &RegistryRequester,
    outgoing: OutgoingRegistryRequest,
    reference: Option<Reference>,
) -> Result<ForwardedParts, UpstreamFault> {
    match reference {
        Some(reference) => manifest(requester, outgoing, &reference).await,
        None => passed(requester, requester.ask(&outgoing).await?),
    }
}

/// Forwards a manifest request and validates it like a public one. Falls back to `GET` if `HEAD` fails or lacks headers, but not
/// after a refusal.
async fn manifest(
    requester: &RegistryRequester,
    mut outgoing: OutgoingRegistryRequest,
    reference: &Reference,
) -> Result<ForwardedParts, UpstreamFault> {
    let is_head = outgoing.method == Method::HEAD;
    if is_head {
        match requester.ask(&outgoing).await {
            Ok(answer) if answer.status.is_success() => {
                let from_headers = validate::head(reference, &answer.headers);
                if from_headers.is_some_and(|from_headers| !from_headers.media_type.is_empty()) {
                    return passed(requester, answer);
                }
            }
            Ok(answer) if is_verdict(answer.status) => {
                return passed(requester, answer);
            }
            Ok(_) => {}
            Err(fault) if fault.should_try_get() => {}
            Err(fault) => return Err(fault),
        }
        (outgoing.method, outgoing.retry_policy) = (Method::GET, UpstreamRetryPolicy::LAST);
    }
    let mut answer = requester.ask(&outgoing).await?;
    if !answer.status.is_success() {
        return passed(requester, answer);
    }
    let body = std::mem::replace(&mut answer.body, UpstreamBody::here(Bytes::new()));
    let manifest = validate::manifest(reference, &answer.headers, body).await?;
    let headers = &mut answer.headers;
    headers.insert(CONTENT_LENGTH, HeaderValue::from(manifest.bytes.len()));
    for (name, value) in [
        (CONTENT_TYPE, manifest.media_type),
        (CONTENT_DIGEST, manifest.digest.to_string()),
    ] {
        let value = HeaderValue::try_from(value);
        headers.insert(
            name,
            value.map_err(|_| UpstreamFault::InvalidResponse("an invalid media type"))?,
        );
    }
    if !is_head {
        answer.body = UpstreamBody::here(manifest.bytes);
    }
    passed(requester, answer)
}

pub(super) fn passed(
    requester: &RegistryRequester,
    answer: UpstreamResponse,
) -> Result<ForwardedParts, UpstreamFault> {
    let mut headers = picked(&answer.headers, &TO_CLIENT);
    for challenge in answer.headers.get_all(WWW_AUTHENTICATE) {
        match requester.vet(challenge) {
            Ok(()) => {
                headers.append(WWW_AUTHENTICATE, challenge.clone());
            }
            Err(error) => {
                let registry = requester.transport.registry();
                tracing::warn!(%registry, %error, "not forwarding an unvetted authentication challenge to the client");
            }
        }
    }
    Ok(ForwardedParts {
        status: answer.status.as_u16(),
        headers,
        body: answer.body,
        is_from_storage: answer.is_from_storage,
    })
}

/// Builds the upstream request. Also returns the reference if it is for a manifest.
fn ask(
    requester: &RegistryRequester,
    request: ForwardedRequest,
) -> Result<(OutgoingRegistryRequest, Option<Reference>), UpstreamFault> {
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return Err(Invalid::new("method", "is neither GET nor HEAD").into());
    }
    let (repository, kind, rest) = parsed(&request.path)?;
    let reference = match kind {
        UpstreamRequestKind::Manifest => rest.rsplit('/').next().map(str::parse).transpose()?,
        _ => None,
    };
    let repository = requester.transport.origin.repository(&repository);
    let mut credential = request.headers.get(AUTHORIZATION).cloned();
    if let Some(credential) = &mut credential {
        credential.set_sensitive(true);
    }
    let identity = match credential {
        None if kind == UpstreamRequestKind::List => RequestCredentials::AnonymousClient(
            requester.tokens.key(&repository, Access::Anonymous),
        ),
        credential => RequestCredentials::Client(credential),
    };
    let url = requester
        .transport
        .origin
        .url(&repository, rest, request.query.as_deref());
    let retry_policy = match request.method {
        Method::HEAD if reference.is_some() => UpstreamRetryPolicy::LAST.once(),
        _ => UpstreamRetryPolicy::LAST,
    };
    let outgoing = OutgoingRegistryRequest {
        method: request.method,
        url,
        headers: picked(&request.headers, &TO_UPSTREAM),
        kind,
        identity,
        download: None,
        retry_policy,
    };
    Ok((outgoing, reference))
}

/// Splits a path into the repository, the kind of request, and the rest.
fn parsed(path: &str) -> Result<(RepositoryName, UpstreamRequestKind, &str), Invalid> {
    let bad = || Invalid::new("path", "is no request of the distribution specification");
    let (rest, last) = path.rsplit_once('/').ok_or_else(bad)?;
    let (repository, resource) = rest.rsplit_once('/').ok_or_else(bad)?;
    let kind = match resource {
        "manifests" => {
            last.parse::<Reference>()?;
            UpstreamRequestKind::Manifest
        }
        "blobs" => {
            last.parse::<Digest>()?;
            UpstreamRequestKind::Blob
        }
        "referrers" => {
            last.parse::<Digest>()?;
            UpstreamRequestKind::List
        }
        "tags" if last == "list" => UpstreamRequestKind::List,
        _ => return Err(bad()),
    };
    Ok((repository.parse()?, kind, &path[repository.len() + 1..]))
}

fn picked(from: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let mut picked = HeaderMap::new();
    for name in names {
        for value in from.get_all(name) {
            picked.append(name.clone(), value.clone());
        }
    }
    picked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_of_the_specification_are_passed_on() {
        let digest = Digest::sha256(b"x");
        for (path, repository, kind, rest) in [
            (
                "a/manifests/latest".to_owned(),
                "a",
                UpstreamRequestKind::Manifest,
                "manifests/latest".to_owned(),
            ),
            (
                format!("a/manifests/b/blobs/{digest}"),
                "a/manifests/b",
                UpstreamRequestKind::Blob,
                format!("blobs/{digest}"),
            ),
            (
                "a/b/tags/list".to_owned(),
                "a/b",
                UpstreamRequestKind::List,
                "tags/list".to_owned(),
            ),
            (
                format!("a/referrers/{digest}"),
                "a",
                UpstreamRequestKind::List,
                format!("referrers/{digest}"),
            ),
        ] {
            let found = parsed(&path).unwrap();
            assert_eq!(
                (found.0.as_str(), found.1, found.2),
                (repository, kind, &*rest)
            );
        }
        for path in [
            "",
            "a",
            "manifests/latest",
            "/manifests/latest",
            "a/manifests/",
            "a/manifests/../../x",
            "a/manifests/latest?x",
            "a/blobs/latest",
            "a/tags/other",
            "a/blobs/uploads/",
            "A/manifests/latest",
            "a/../b/manifests/latest",
            "http://evil.example/manifests/latest",
        ] {
            assert!(parsed(path).is_err(), "{path}");
        }
    }
}
