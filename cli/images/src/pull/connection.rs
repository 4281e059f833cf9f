//! The registry API of a mirror, for `pull`, `verify`, `setup` and `doctor`. Challenges are
//! followed as by a runtime without credentials.

use std::ops::Deref;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_cli_client::mirror_connection::{MirrorConnection, configured};
use darner_mirror::local_api::diagnosis::{DESCRIPTION_PATH, MirrorDescription};
use darner_mirror_upstream::{anonymous_token_url, issued_token};
use darner_proto::name::RegistryName;
use oci_distribution::errors::OciEnvelope;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;

use super::error::{Detail, PullError};

/// A mirror answers within ten seconds, and then bytes keep moving.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// For requests that a mirror answers without a registry.
pub(crate) const LOCAL_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_JSON: usize = 1 << 20;
/// How much of an error response's body is read.
const MAX_ERROR_BODY: usize = 16 << 10;
/// How much of an error response's message is shown.
const MAX_DETAIL: usize = 500;
/// The `service` in a challenge that a mirror of darner makes itself.
const OWN_SERVICE: &str = "darner";

/// A connection to a mirror, with the requests of its registry API.
#[derive(Debug, Clone)]
pub struct MirrorApi(pub MirrorConnection);

impl Deref for MirrorApi {
    type Target = MirrorConnection;

    fn deref(&self) -> &MirrorConnection {
        &self.0
    }
}

impl MirrorApi {
    /// `ca` is the only authority to trust, in PEM; without it the system's.
    pub fn new(via: &str, ca: Option<&str>) -> Result<Self, PullError> {
        let via = Url::parse(via).map_err(|error| malformed(via, error))?;
        MirrorConnection::with_options(&via, ca, |http| http.read_timeout(READ_TIMEOUT))
            .map(Self)
            .map_err(PullError::Client)
    }

    /// A `GET` that the mirror answers without a registry.
    pub fn local(&self, path: &str) -> RequestBuilder {
        self.request(Method::GET, path).timeout(LOCAL_TIMEOUT)
    }

    /// Checks that a mirror responds.
    pub async fn ping(&self) -> Result<(), PullError> {
        let subject = "GET /v2/";
        let response = self.local("/v2/").send().await;
        let response = response.map_err(|error| self.unreachable(error))?;
        // A mirror that clients can log in to demands a token from each.
        let is_own = |url: Url| {
            url.query_pairs()
                .any(|(name, value)| name == "service" && value == OWN_SERVICE)
        };
        if anonymous_token_url(response.headers(), None).is_some_and(is_own) {
            return Ok(());
        }
        successful(subject, response).await.map(drop)
    }

    /// Whether the mirror serves a registry. Any client may ask so: the mirror checks the
    /// registry's name before the digest, which is invalid here, and sends no request upstream.
    pub async fn serves(&self, registry: &RegistryName) -> Result<bool, PullError> {
        let request = self
            .local("/v2/any/blobs/none")
            .query(&[("ns", registry.as_str())]);
        Ok(self.send(registry.as_str(), request).await?.status() != StatusCode::NOT_FOUND)
    }

    /// The settings that the mirror runs with. A program on another machine needs the operator's
    /// `token`.
    pub async fn describe(
        &self,
        token: Option<&HeaderValue>,
    ) -> Result<MirrorDescription, PullError> {
        self.json(
            DESCRIPTION_PATH,
            authorized(self.local(DESCRIPTION_PATH), token),
        )
        .await
    }

    /// The body of a successful response.
    pub async fn json<T: DeserializeOwned>(
        &self,
        subject: &str,
        request: RequestBuilder,
    ) -> Result<T, PullError> {
        let response = self.send(subject, request).await?;
        read_json(subject, successful(subject, response).await?).await
    }

    /// The response, with any status.
    pub async fn send(
        &self,
        subject: &str,
        request: RequestBuilder,
    ) -> Result<Response, PullError> {
        match request.send().await {
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(self.unreachable(error)),
            Err(error) => Err(cut(subject, error)),
        }
    }

    /// An anonymous token for the challenge in `refusal`; `None` if it names no token service, or
    /// that wants a login.
    pub(super) async fn token(
        &self,
        refusal: &HeaderMap,
        repository: &str,
    ) -> Result<Option<HeaderValue>, PullError> {
        let Some(url) = anonymous_token_url(refusal, Some(repository)) else {
            return Ok(None);
        };
        let subject = format!("a token of {}", url.origin().ascii_serialization());
        let response = if let Some(request) = self.get_if_own(&url) {
            self.send(&subject, request).await?
        } else {
            // The registry's own service is reached as the runtime reaches it: with the system's
            // authorities and proxy.
            let failed = |error: reqwest::Error| PullError::TokenService {
                subject: subject.clone(),
                source: error.without_url(),
            };
            let client = configured(Client::builder()).build().map_err(failed)?;
            let request = client.get(url).timeout(READ_TIMEOUT);
            request.send().await.map_err(failed)?
        };
        let response = match successful(&subject, response).await {
            Err(PullError::Private { .. } | PullError::Denied { .. }) => return Ok(None),
            response => response?,
        };
        issued_token(&read_all(&subject, response, MAX_JSON).await?)
            .map(Some)
            .ok_or_else(|| malformed(&subject, "the response has no usable token"))
    }

    fn unreachable(&self, error: reqwest::Error) -> PullError {
        PullError::Unreachable {
            via: self.url().to_owned(),
            source: error.without_url(),
        }
    }
}

/// The `Authorization` header with a token.
pub fn bearer(token: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

pub fn authorized(request: RequestBuilder, token: Option<&HeaderValue>) -> RequestBuilder {
    match token {
        Some(token) => request.header(AUTHORIZATION, token),
        None => request,
    }
}

/// Turns a refusal into an error with the mirror's reason.
pub(super) async fn successful(subject: &str, response: Response) -> Result<Response, PullError> {
    let status = response.status();
    if matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT) {
        return Ok(response);
    }
    let detail = detail(subject, response).await;
    Err(PullError::refused(subject.to_owned(), status, detail))
}

pub async fn read_json<T: DeserializeOwned>(
    subject: &str,
    response: Response,
) -> Result<T, PullError> {
    let body = read_all(subject, response, MAX_JSON).await?;
    serde_json::from_slice(&body).map_err(|_| malformed(subject, "it is not the expected JSON"))
}

fn malformed(subject: &str, why: impl ToString) -> PullError {
    PullError::Malformed {
        subject: subject.to_owned(),
        why: why.to_string(),
    }
}

/// The error for a response that ended early.
fn cut(subject: &str, source: reqwest::Error) -> PullError {
    PullError::Cut {
        subject: subject.to_owned(),
        source: Some(source.without_url()),
    }
}

pub(super) async fn read_all(
    subject: &str,
    mut response: Response,
    limit: usize,
) -> Result<Bytes, PullError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| cut(subject, error))?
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
pub(super) async fn detail(subject: &str, response: Response) -> Detail {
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
