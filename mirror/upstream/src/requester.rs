//! Sends one request to a registry: waits for a connection slot, authenticates, retries and enforces the deadline.
//! Response bodies are read afterwards and are never retried here.

use backon::{ExponentialBuilder, Retryable as _};
use darner_mirror_limits::bandwidth::SharedPriority;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use http::header::RANGE;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use reqwest::Request;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use url::Url;

use super::Access;
use super::auth_steps::{self, AuthResponseSummary, RegistryAuthStep, SentCredential};
use super::body::UpstreamBody;
use super::challenge::Challenge;
use super::clients::GuardedConnectionPool;
use super::credentials::Keyring;
use super::error::{UpstreamErrorKind, UpstreamFault};
use super::known_challenges::KnownChallenges;
use super::limit::{DownloadRequest, SlotKind, UpstreamSlotPermit};
use super::metrics::{PerRegistryMetrics, UpstreamRequestKind};
use super::setup::UpstreamSetup;
use super::storage_url::StorageUrl;
use super::timeouts::{self, UpstreamRetryPolicy};
use super::token::{TokenCacheKey, Tokens, repository_at};
use super::transport::{FinalResponse, HostAuthHeaders, RegistryTransport};
use super::validate;

/// How often a download queues again that the registry has refused as one too many.
const MAX_REQUEUES: u32 = 4;
/// A range up to this length is a probe or a sample of a blob, which must not queue behind downloads.
const SHORT_RANGE: u64 = 32 << 10;

#[derive(Debug)]
pub(super) struct RegistryRequester {
    pub(super) transport: RegistryTransport,
    pub(super) tokens: Tokens,
    pub(super) challenges: KnownChallenges,
    stop: CancellationToken,
}

#[derive(Debug)]
pub(super) struct OutgoingRegistryRequest {
    pub(super) method: Method,
    pub(super) url: Url,
    pub(super) headers: HeaderMap,
    pub(super) kind: UpstreamRequestKind,
    pub(super) identity: RequestCredentials,
    /// Set for downloads into the store. They may queue for long, since their readers are told that they wait.
    pub(super) download: Option<BlobDownload>,
    pub(super) retry_policy: UpstreamRetryPolicy,
}

/// The download that a request belongs to.
#[derive(Debug, Clone)]
pub(super) struct BlobDownload {
    pub(super) priority: SharedPriority,
    /// The size of the whole blob.
    pub(super) size: u64,
    pub(super) storage: StorageUrl,
}

/// Whose credentials a request is sent with.
#[derive(Debug)]
pub(super) enum RequestCredentials {
    /// This node's. It answers authentication challenges itself.
    Own(TokenCacheKey),
    /// A client's `Authorization` header. The response is passed on, including challenges.
    Client(Option<HeaderValue>),
    /// An anonymous client, for which this node fetches an anonymous token.
    AnonymousClient(TokenCacheKey),
    /// This node's, for a request whose refusal is passed on to a client.
    OwnForClient(TokenCacheKey),
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub(super) struct UpstreamResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: UpstreamBody,
    pub(super) is_from_storage: bool,
}

impl OutgoingRegistryRequest {
    pub(super) fn is_background(&self) -> bool {
        self.download
            .as_ref()
            .is_some_and(|one| !one.priority.is_awaited())
    }

    /// `None` unless the response has the body of a blob.
    fn as_download(&self) -> Option<DownloadRequest> {
        let length = validate::requested_range(&self.headers).map(|range| range.end - range.start);
        let download = self.download.as_ref();
        let size = download.map(|one| one.size).or(length);
        let is_bulk = self.kind == UpstreamRequestKind::Blob
            && self.method == Method::GET
            && length.is_none_or(|length| length > SHORT_RANGE);
        is_bulk.then(|| DownloadRequest {
            priority: download.map(|one| one.priority.clone()).unwrap_or_default(),
            kind: size.map_or(SlotKind::Large, SlotKind::of_size),
            account: match &self.identity {
                RequestCredentials::Own(key)
                | RequestCredentials::AnonymousClient(key)
                | RequestCredentials::OwnForClient(key) => Some(key.access),
                RequestCredentials::Client(header) => header.is_none().then_some(Access::Anonymous),
            },
        })
    }

    /// Whether the response has much of a large blob, and so needs a TCP connection to itself.
    pub(super) fn is_large_download(&self) -> bool {
        self.download.is_some()
            && self
                .as_download()
                .is_some_and(|one| one.kind == SlotKind::Large)
    }

    /// Turns this into a `HEAD` request. It is not retried, because the caller falls back to `GET`.
    pub(super) fn head(mut self) -> Self {
        self.method = Method::HEAD;
        self.retry_policy = self.retry_policy.once();
        self
    }

    /// Sends the request with a client's `Authorization` header.
    pub(super) fn with_client_auth(mut self, credential: Option<HeaderValue>) -> Self {
        self.identity = RequestCredentials::Client(credential);
        self
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }
}

impl RegistryRequester {
    pub(super) fn new(
        setup: &UpstreamSetup,
        pool: Option<GuardedConnectionPool>,
        counts: PerRegistryMetrics,
        stop: CancellationToken,
    ) -> Result<Self, UpstreamFault> {
        let transport = RegistryTransport::new(setup, pool, counts)?;
        let keyring = Keyring::new(setup, &transport.origin);
        Ok(Self {
            transport,
            tokens: Tokens::new(keyring, stop.clone()),
            challenges: KnownChallenges::default(),
            stop,
        })
    }

    /// Whether the operator has configured credentials.
    pub(super) fn has_credentials(&self) -> bool {
        self.tokens.has_credentials()
    }

    /// This node's own identity, with the credentials that `access` allows.
    pub(super) fn own(&self, repository: &str, access: super::Access) -> RequestCredentials {
        RequestCredentials::Own(self.tokens.key(repository, access))
    }

    /// Sends the request. `Ok` is a 2xx for this node's own requests, and any status but 429 and 5xx for a client's.
    pub(super) async fn ask(
        &self,
        outgoing: &OutgoingRegistryRequest,
    ) -> Result<UpstreamResponse, UpstreamFault> {
        // The future is too large for the stack, and its type too deep for the compiler's checks of its callers.
        let answered = self.answered(outgoing).boxed();
        let answer = self.stop.run_until_cancelled(answered).await;
        answer.unwrap_or(Err(UpstreamFault::Stopping))
    }

    async fn answered(
        &self,
        outgoing: &OutgoingRegistryRequest,
    ) -> Result<UpstreamResponse, UpstreamFault> {
        let mut requeues = 0;
        loop {
            let permit = self.acquire_slot(outgoing).await?;
            let sent_at = Instant::now();
            match self.answered_in_slot(outgoing, permit).await {
                Err(UpstreamFault::Limited(_))
                    if requeues < MAX_REQUEUES
                        && outgoing.as_download().is_some()
                        && self.transport.slots.were_lowered_since(sent_at) =>
                {
                    requeues += 1;
                }
                answer => return answer,
            }
        }
    }

    async fn answered_in_slot(
        &self,
        outgoing: &OutgoingRegistryRequest,
        permit: UpstreamSlotPermit,
    ) -> Result<UpstreamResponse, UpstreamFault> {
        let deadline = Instant::now() + outgoing.retry_policy.headers;
        let backoff = ExponentialBuilder::default()
            .with_min_delay(timeouts::RETRY_DELAYS.first)
            .with_max_delay(timeouts::RETRY_DELAYS.longest)
            .with_max_times(outgoing.retry_policy.retries)
            .with_jitter();
        let tries = (|| self.attempt(outgoing)).retry(backoff);
        let tries = tries.notify(|fault, delay| {
            tracing::debug!(registry = %self.transport.registry(), fault = %with_causes(fault), ?delay, "retrying an upstream request");
        });
        // Do not retry a download after a timeout: another node may reach the registry sooner.
        let elsewhere = |fault: &UpstreamFault| outgoing.download.is_some() && fault.is_timed_out();
        // Do not retry a refused range: the caller falls back to the whole blob.
        let whole =
            |fault: &UpstreamFault| outgoing.headers.contains_key(RANGE) && fault.is_refusal();
        let tries = tries.when(|fault| fault.is_transient() && !elsewhere(fault) && !whole(fault));
        let hop = timeout_at(deadline, tries).await;
        let hop = hop.unwrap_or(Err(UpstreamFault::TimedOut(outgoing.retry_policy.headers)))?;
        let is_head = outgoing.method == Method::HEAD;
        let is_web_page = validate::is_web_page(hop.response.status(), hop.response.headers());
        if outgoing.kind == UpstreamRequestKind::Blob && is_head && is_web_page {
            return Err(UpstreamFault::InvalidResponse("a web page for a blob"));
        }
        permit.answered();
        Ok(self.answer(outgoing, hop, permit))
    }

    /// Waits for a connection slot. The timeout is short except for downloads, because a client waits for the response.
    async fn acquire_slot(
        &self,
        outgoing: &OutgoingRegistryRequest,
    ) -> Result<UpstreamSlotPermit, UpstreamFault> {
        let longest = if outgoing.download.is_some() {
            timeouts::DOWNLOAD_SLOT_WAIT
        } else {
            timeouts::SLOT_WAIT
        };
        let slot = self.transport.slots.take_for(outgoing.as_download());
        let permit = timeout(longest, slot).await;
        permit.unwrap_or(Err(UpstreamFault::Full))
    }

    fn answer(
        &self,
        outgoing: &OutgoingRegistryRequest,
        mut hop: FinalResponse,
        permit: UpstreamSlotPermit,
    ) -> UpstreamResponse {
        let headers = std::mem::take(hop.response.headers_mut());
        let received = self.transport.counts.bytes(outgoing.kind);
        UpstreamResponse {
            status: hop.response.status(),
            is_from_storage: !hop.home,
            headers,
            body: UpstreamBody::new(hop.response, received, self.stop.clone(), Some(permit)),
        }
    }

    async fn attempt(
        &self,
        outgoing: &OutgoingRegistryRequest,
    ) -> Result<FinalResponse, UpstreamFault> {
        match &outgoing.identity {
            RequestCredentials::Own(key) => {
                granted(Box::pin(self.with_own_credentials(outgoing, key)).await?)
            }
            RequestCredentials::OwnForClient(key) => {
                passable(Box::pin(self.with_own_credentials(outgoing, key)).await?)
            }
            RequestCredentials::Client(credential) => {
                passable(self.as_client(outgoing, credential.clone()).await?)
            }
            RequestCredentials::AnonymousClient(key) => {
                passable(self.as_anonymous_client(outgoing, key).await?)
            }
        }
    }

    async fn as_client(
        &self,
        outgoing: &OutgoingRegistryRequest,
        credential: Option<HeaderValue>,
    ) -> Result<FinalResponse, UpstreamFault> {
        let account = credential.is_none().then_some(Access::Anonymous);
        let headers = HostAuthHeaders::home(credential);
        let hop = self.transport.follow(outgoing, &headers, account).await?;
        self.record_challenge(outgoing, &headers, &hop).await;
        // For preheating and open repositories the client is the operator.
        if let Some(credential) = headers.home.filter(|_| hop.home && is_denied(&hop)) {
            let (tokens, url) = (&self.tokens, &outgoing.url);
            tokens
                .forget_forwarded(&self.transport, url, &credential)
                .await;
        }
        Ok(hop)
    }

    /// Remembers whether the registry challenges a request for a manifest that has no credentials, until it names another
    /// token service.
    async fn record_challenge(
        &self,
        outgoing: &OutgoingRegistryRequest,
        sent: &HostAuthHeaders,
        hop: &FinalResponse,
    ) {
        let is_of_manifest = hop.home && outgoing.kind == UpstreamRequestKind::Manifest;
        let Some(repository) = repository_at(&outgoing.url).filter(|_| is_of_manifest) else {
            return;
        };
        let (status, headers) = (hop.response.status(), hop.response.headers());
        if sent.home.is_none() {
            self.challenges.record(repository, status, headers).await;
        } else if let Ok(Some(named)) = Challenge::of(&self.transport.origin, headers)
            && let Some(known @ Challenge::Bearer(_)) = self.known_challenge(repository).await
            && !known.has_service_of(&named)
        {
            self.challenges.forget(repository).await;
        }
    }

    /// An anonymous token for the repository's known challenge, which saves a request without credentials.
    async fn token_for_known_challenge(
        &self,
        key: &TokenCacheKey,
    ) -> Result<Option<(HeaderValue, Challenge)>, UpstreamFault> {
        let challenge = self.known_challenge(&key.repository).await;
        let Some(challenge) = challenge.filter(|_| key.access == Access::Anonymous) else {
            return Ok(None);
        };
        let token = self
            .tokens
            .answer_challenge(&self.transport, key, &challenge)
            .await;
        if token
            .as_ref()
            .is_err_and(|fault| fault.kind() != UpstreamErrorKind::Denied)
        {
            // The token service may have moved.
            self.challenges.forget(&key.repository).await;
        }
        Ok(token?.map(|token| (token, challenge)))
    }

    /// Tries an anonymous token. If that is denied, the client gets the registry's challenge.
    async fn as_anonymous_client(
        &self,
        outgoing: &OutgoingRegistryRequest,
        key: &TokenCacheKey,
    ) -> Result<FinalResponse, UpstreamFault> {
        match Box::pin(self.with_own_credentials(outgoing, key)).await {
            Ok(hop) if !is_denied(&hop) => Ok(hop),
            Ok(_) | Err(UpstreamFault::Token(_)) => self.as_client(outgoing, None).await,
            Err(fault) => Err(fault),
        }
    }

    /// Tries one credential after another, in the order of [`auth_steps`].
    async fn with_own_credentials(
        &self,
        outgoing: &OutgoingRegistryRequest,
        key: &TokenCacheKey,
    ) -> Result<FinalResponse, UpstreamFault> {
        let cached = self.tokens.cached(key).await;
        let (mut credential, mut account) = match &cached {
            Some((_, access)) => (SentCredential::Cached, *access),
            None => (SentCredential::Nothing, key.access),
        };
        let mut auth_headers = HostAuthHeaders {
            home: cached.map(|(header, _)| header),
            guest: self.tokens.guest(key).await,
        };
        if self.challenges.has_any()
            && let Some(token) = self.tokens.unaccepted(key).await
        {
            (auth_headers.home, credential) = (Some(token), SentCredential::Fresh(account));
        }
        let mut remembered = None;
        if auth_headers.home.is_none()
            && let Some((token, known)) = Box::pin(self.token_for_known_challenge(key)).await?
        {
            (auth_headers.home, credential) = (Some(token), SentCredential::Fresh(account));
            remembered = Some(known);
        }
        let mut challenge = None;
        // Why the operator's credentials failed.
        let mut credentials_fault = None;
        loop {
            let hop =
                Box::pin(self.follow_with_guest_token(outgoing, key, &mut auth_headers, account))
                    .await?;
            if credential == SentCredential::Fresh(Access::Anonymous)
                && !(hop.home && is_denied(&hop))
            {
                self.tokens
                    .record_accepted(&key.of(Access::Anonymous))
                    .await;
            }
            if !hop.home {
                return Ok(hop);
            }
            self.record_challenge(outgoing, &auth_headers, &hop).await;
            let status = hop.response.status();
            if status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN {
                let received = Challenge::of(&self.transport.origin, hop.response.headers())?;
                challenge = received.or(challenge);
            }
            // The token is from a service that the registry no longer names.
            if remembered
                .take()
                .zip(challenge.as_ref())
                .is_some_and(|(known, named)| !known.has_service_of(named))
            {
                credential = SentCredential::Cached;
            }
            let summary = AuthResponseSummary {
                status,
                has_challenge: challenge.is_some(),
            };
            let access = match auth_steps::next(key.access, credential, summary) {
                RegistryAuthStep::Accept if is_denied(&hop) => {
                    // Such a token gives no access, and its next refusal would look like an expiry.
                    if let Some(token) = auth_headers.home.filter(|_| {
                        status == StatusCode::UNAUTHORIZED || account == Access::Anonymous
                    }) {
                        self.tokens.forget(key, &token).await;
                    }
                    return credentials_fault.map_or(Ok(hop), Err);
                }
                RegistryAuthStep::Accept => return Ok(hop),
                RegistryAuthStep::RetryWithoutCredentials => {
                    if let Some(header) = auth_headers.home.take() {
                        self.tokens.forget(key, &header).await;
                    }
                    (credential, account, challenge) = (SentCredential::Nothing, key.access, None);
                    continue;
                }
                RegistryAuthStep::Ping => {
                    challenge = self.ping_challenge(account).await;
                    key.access
                }
                RegistryAuthStep::RetryWith(access) => access,
            };
            if credential == SentCredential::Fresh(Access::Configured) {
                let fault = UpstreamFault::Status(status);
                self.tokens.refuse(&self.transport, key, &fault).await;
                credentials_fault = Some(UpstreamFault::Refused);
            }
            let Some(received_challenge) = &challenge else {
                return Ok(hop);
            };
            let (header, access, fault) =
                Box::pin(self.answer_challenge(key, access, received_challenge)).await?;
            credentials_fault = fault.or(credentials_fault);
            let Some(header) = header else {
                return credentials_fault.map_or(Ok(hop), Err);
            };
            (auth_headers.home, credential, account) =
                (Some(header), SentCredential::Fresh(access), access);
        }
    }

    /// Answers a challenge with the credentials of `access`, falling back to an anonymous token. Returns the header,
    /// the access that it stands for, and why the operator's credentials failed.
    async fn answer_challenge(
        &self,
        key: &TokenCacheKey,
        access: Access,
        challenge: &Challenge,
    ) -> Result<(Option<HeaderValue>, Access, Option<UpstreamFault>), UpstreamFault> {
        let mut credentials_fault = None;
        if access == Access::Configured {
            let own = key.of(access);
            match self
                .tokens
                .answer_challenge(&self.transport, &own, challenge)
                .await
            {
                Ok(Some(header)) => return Ok((Some(header), access, None)),
                Ok(None) => {}
                Err(fault)
                    if fault.is_transient() || fault.is_unreachable() || fault.is_limit() =>
                {
                    return Err(fault);
                }
                Err(fault) => credentials_fault = Some(fault),
            }
        }
        let anonymous_key = key.of(Access::Anonymous);
        let met = self
            .tokens
            .answer_challenge(&self.transport, &anonymous_key, challenge)
            .await;
        match (met, credentials_fault) {
            (Err(fault), credentials_fault) if fault.is_refusal() => {
                Err(credentials_fault.unwrap_or(fault))
            }
            (met, credentials_fault) => Ok((met?, Access::Anonymous, credentials_fault)),
        }
    }

    /// If the registry redirects to another one that requires a token, retries with an anonymous token of that host.
    async fn follow_with_guest_token(
        &self,
        outgoing: &OutgoingRegistryRequest,
        key: &TokenCacheKey,
        auth_headers: &mut HostAuthHeaders,
        account: Access,
    ) -> Result<FinalResponse, UpstreamFault> {
        let hop = self
            .transport
            .follow(outgoing, auth_headers, Some(account))
            .await?;
        if hop.home || hop.response.status() != StatusCode::UNAUTHORIZED {
            return Ok(hop);
        }
        let service = Challenge::of_guest(&self.transport.origin, hop.response.headers());
        let Some(service) = service else {
            return Ok(hop);
        };
        auth_headers.guest = Some(
            self.tokens
                .fetch_guest_token(&self.transport, key, &hop.url, service)
                .await?,
        );
        self.transport
            .follow(outgoing, auth_headers, Some(account))
            .await
    }

    /// Gets the challenge from `/v2/`: some registries send it nowhere else.
    async fn ping_challenge(&self, account: Access) -> Option<Challenge> {
        let request = Request::new(Method::GET, self.transport.origin.ping());
        let answer = self
            .transport
            .exchange(request, (UpstreamRequestKind::Token, Some(account)));
        Challenge::of(&self.transport.origin, answer.await.ok()?.headers()).ok()?
    }
}

/// For this node's own requests, any status but 2xx is an error.
fn granted(hop: FinalResponse) -> Result<FinalResponse, UpstreamFault> {
    let status = hop.response.status();
    if status.is_success() {
        Ok(hop)
    } else {
        Err(refusal(&hop, status))
    }
}

/// Filters responses for clients. A denial by the registry is passed on. A denial by its storage backend is an error,
/// because the storage knows nothing about the client.
fn passable(hop: FinalResponse) -> Result<FinalResponse, UpstreamFault> {
    let status = hop.response.status();
    if status.is_server_error() || (is_denied(&hop) && !hop.home) {
        Err(refusal(&hop, status))
    } else {
        Ok(hop)
    }
}

fn is_denied(hop: &FinalResponse) -> bool {
    let status = hop.response.status();
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn refusal(hop: &FinalResponse, status: StatusCode) -> UpstreamFault {
    if hop.home {
        UpstreamFault::Status(status)
    } else {
        UpstreamFault::Storage(status)
    }
}
