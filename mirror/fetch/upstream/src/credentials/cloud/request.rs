//! Requests to the clouds' identity services: their timeouts, their retries, and errors that
//! contain no secret.

use std::time::Duration;

use backon::{ExponentialBuilder, Retryable as _};
use darner_service::telemetry::with_causes;
use http::StatusCode;
use reqwest::{Certificate, Client, ClientBuilder, RequestBuilder, Response, redirect};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// For one request to a service on the machine's own link. Google's credential provider for the
/// kubelet waits as long.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For one request to a public API. AWS's credential provider for the kubelet waits as long.
const PUBLIC_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RETRIES: usize = 3;
/// The delay doubles with each retry.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
/// AWS sends these with status 400, though a retry may succeed.
const TRANSIENT_CODES: [&str; 6] = [
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "RequestLimitExceeded",
    "IDPCommunicationError",
    "InvalidIdentityToken",
];
/// Tokens have some kilobytes.
const MAX_REPLY: usize = 64 << 10;
/// Longer error codes of a service are not shown.
const MAX_ERROR_CODE: usize = 100;

#[derive(Debug)]
pub(super) struct IdentityClients {
    /// For services on the machine's own link. A proxy would answer with its own identity, or see
    /// the token.
    pub(super) direct: Client,
    /// For the cloud's public APIs. It uses the proxy of the environment.
    pub(super) public: Client,
}

/// A request to an identity service that has failed.
#[derive(Debug)]
pub(super) struct IdentityFailure {
    pub(super) message: String,
    /// `None` without a response.
    pub(super) status: Option<StatusCode>,
    /// Whether a retry may succeed. A timeout is not retried: a client has waited long enough by
    /// then.
    pub(super) is_transient: bool,
}

impl IdentityClients {
    /// `authorities` replace the system's for public APIs.
    pub(super) fn new(authorities: Option<Vec<Certificate>>) -> Result<Self, String> {
        let build = |builder: ClientBuilder| {
            let client = builder.redirect(redirect::Policy::none()).build();
            client.map_err(|error| format!("there is no HTTP client: {}", with_causes(&error)))
        };
        let public = Client::builder().timeout(PUBLIC_TIMEOUT);
        Ok(Self {
            direct: build(Client::builder().timeout(DIRECT_TIMEOUT).no_proxy())?,
            public: build(match authorities {
                Some(authorities) => public.tls_certs_only(authorities),
                None => public,
            })?,
        })
    }
}

impl IdentityFailure {
    fn without_response(service: &str, error: reqwest::Error) -> Self {
        let is_transient = !error.is_timeout() && !error.is_builder();
        let why = with_causes(&error.without_url());
        Self {
            message: format!("{service} cannot be reached: {why}"),
            status: None,
            is_transient,
        }
    }
}

impl From<IdentityFailure> for String {
    fn from(failure: IdentityFailure) -> Self {
        failure.message
    }
}

/// Sends a request to `service`, with retries, and returns the body of its response.
pub(super) async fn ask(
    service: &str,
    request: RequestBuilder,
) -> Result<Vec<u8>, IdentityFailure> {
    retried(|| send(service, &request)).await
}

/// Repeats `attempt` after transient failures.
pub(super) async fn retried<F>(attempt: impl FnMut() -> F) -> Result<Vec<u8>, IdentityFailure>
where
    F: Future<Output = Result<Vec<u8>, IdentityFailure>>,
{
    let backoff = ExponentialBuilder::default()
        .with_min_delay(FIRST_RETRY_DELAY)
        .with_max_times(MAX_RETRIES)
        .with_jitter();
    let attempts = attempt.retry(backoff);
    attempts.when(|failure| failure.is_transient).await
}

/// One attempt.
pub(super) async fn send(
    service: &str,
    request: &RequestBuilder,
) -> Result<Vec<u8>, IdentityFailure> {
    let request = request.try_clone().ok_or_else(|| IdentityFailure {
        message: format!(
            "{service} cannot be asked: the environment has an invalid address or token for it"
        ),
        status: None,
        is_transient: false,
    })?;
    let response = request.send().await;
    let response = response.map_err(|error| IdentityFailure::without_response(service, error))?;
    read(service, response).await
}

/// The body of a successful response.
pub(super) async fn read(
    service: &str,
    mut response: Response,
) -> Result<Vec<u8>, IdentityFailure> {
    let status = response.status();
    let failure = |what: String, is_transient| IdentityFailure {
        message: format!("{service} {what}"),
        status: Some(status),
        is_transient,
    };
    let broken = |error| IdentityFailure::without_response(service, error);
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(broken)? {
        if body.len() + chunk.len() > MAX_REPLY {
            return Err(failure(
                format!("sent more than {} KiB", MAX_REPLY >> 10),
                false,
            ));
        }
        body.extend_from_slice(&chunk);
    }
    if status.is_success() {
        return Ok(body);
    }
    let code = error_code(&body);
    // AWS may put a namespace and `#` before the code.
    let name = code.as_ref().and_then(|code| code.rsplit('#').next());
    let is_transient = status.is_server_error()
        || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
        || name.is_some_and(|name| TRANSIENT_CODES.contains(&name));
    let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
    Err(failure(format!("answered {status}{code}"), is_transient))
}

pub(super) fn json<T: DeserializeOwned>(service: &str, body: &[u8]) -> Result<T, String> {
    // Drop the parser's error: it may quote a token.
    serde_json::from_slice(body).map_err(|_| format!("{service} sent no token"))
}

/// The text of the first XML element of this name. Keys and error codes contain nothing that XML
/// escapes.
pub(super) fn xml_text<'a>(body: &'a [u8], name: &str) -> Option<&'a str> {
    let (_, rest) = str::from_utf8(body)
        .ok()?
        .split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.trim())
}

/// The code in an error of AWS, of OAuth 2 or of a registry. Their messages may quote the request.
pub(super) fn error_code(body: &[u8]) -> Option<String> {
    let error: Value = serde_json::from_slice(body).unwrap_or_default();
    let mut places = ["/__type", "/error", "/errors/0/code"].into_iter();
    let code = places.find_map(|place| error.pointer(place)?.as_str());
    let code = code.or_else(|| xml_text(body, "Code"))?;
    let is_word = code
        .bytes()
        .all(|it| it.is_ascii_alphabetic() || b"_.#".contains(&it));
    (is_word && code.len() <= MAX_ERROR_CODE).then(|| code.to_owned())
}
