//! Sends HTTP requests to one registry and follows their redirects.
//!
//! Credentials and the client certificate go only to the registry's own scheme, host and port. After the first redirect
//! to another host they are dropped for good. That host gets at most an anonymous token of its own.

use std::time::Duration;

use darner_mirror_limits::upstream::MAX_REDIRECTS;
use darner_proto::pattern::RegistryPattern;
use darner_service::secret::Secret;
use darner_service::settings;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, LOCATION};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use reqwest::{Request, Response};
use tokio::time::Instant;
use url::Url;

use super::Access;
use super::clients::GuardedConnectionPool;
use super::contact::HostContacts;
use super::dial::DialGuard;
use super::error::{UpstreamFault, was_hung_up};
use super::http_versions::HttpVersions;
use super::hub::Hub;
use super::limit::{RateLimitClass, UpstreamRateLimits, UpstreamSlots, wait};
use super::metrics::{PerRegistryMetrics, UpstreamRequestKind};
use super::origin::RegistryOrigin;
use super::peer_limits::PeerReportedLimit;
use super::quota::RateLimitQuota;
use super::requester::{OutgoingRegistryRequest, RequestCredentials};
use super::routes::straight;
use super::setup::{Authorities, UpstreamSetup};
use super::storage_url::RedirectTarget;
use super::token::repository_at;

#[derive(Debug)]
pub(super) struct RegistryTransport {
    pub(super) pool: GuardedConnectionPool,
    pub(super) contacts: HostContacts,
    setup: UpstreamSetup,
    pub(super) origin: RegistryOrigin,
    /// Set if this upstream is the Hugging Face Hub.
    pub(super) hub: Option<Hub>,
    pub(super) slots: UpstreamSlots,
    limits: UpstreamRateLimits,
    /// Rate limits that other nodes report.
    reported_limits: PeerReportedLimit,
    pub(super) counts: PerRegistryMetrics,
}

/// The answer at the end of the redirects.
#[derive(Debug)]
pub(super) struct FinalResponse {
    pub(super) response: Response,
    /// Whether it comes from the registry itself, and not from a redirect target.
    pub(super) home: bool,
    /// Where it comes from.
    pub(super) url: Url,
}

/// The `Authorization` headers of a request. Each is sent only to its own host.
#[derive(Debug, Default, Clone)]
pub(super) struct HostAuthHeaders {
    /// For the registry itself.
    pub(super) home: Option<HeaderValue>,
    /// For another host: its anonymous token.
    pub(super) guest: Option<RedirectTargetToken>,
}

/// A token for a host that a registry redirects to.
#[derive(Debug, Clone)]
pub(super) struct RedirectTargetToken {
    pub(super) at: url::Origin,
    pub(super) header: HeaderValue,
}

impl HostAuthHeaders {
    /// For the registry itself.
    pub(super) fn home(header: Option<HeaderValue>) -> Self {
        Self {
            home: header,
            guest: None,
        }
    }

    fn at(&self, url: &Url, home: bool) -> Option<&HeaderValue> {
        if home {
            return self.home.as_ref();
        }
        let guest = self.guest.as_ref()?;
        (guest.at == url.origin()).then_some(&guest.header)
    }
}

impl RegistryTransport {
    /// Uses the shared `pool` if one is given, else creates its own.
    pub(super) fn new(
        setup: &UpstreamSetup,
        pool: Option<GuardedConnectionPool>,
        counts: PerRegistryMetrics,
    ) -> Result<Self, UpstreamFault> {
        let settings = &setup.settings;
        let origin = RegistryOrigin::new(&settings.name, &settings.url)?;
        let origin = origin.with_token_service(settings.token_service.as_deref())?;
        let pool = match pool {
            Some(pool) => pool,
            None => {
                GuardedConnectionPool::new(setup, DialGuard::new(&origin), origin.is_loopback())?
            }
        };
        Ok(Self {
            contacts: HostContacts::new(origin.ping(), &pool),
            pool,
            hub: Hub::of(settings),
            setup: setup.clone(),
            origin,
            slots: UpstreamSlots::new(settings.max_connections, counts.clone()),
            limits: UpstreamRateLimits::default(),
            reported_limits: PeerReportedLimit::default(),
            counts,
        })
    }

    /// The registry's name as clients use it.
    pub(super) fn registry(&self) -> &RegistryPattern {
        &self.setup.settings.name
    }

    /// The routes for direct requests to the registry's host and to its token service.
    pub(super) fn routes(&self) -> Vec<(settings::RouteSettings, Authorities)> {
        let own = self.origin.route_host();
        // Files of the hub's revisions that have no manifest are shared by their URL.
        let to = match self.hub {
            Some(_) => settings::RouteTo::Swarm,
            None => settings::RouteTo::Straight,
        };
        let own = own.map(|host| {
            let route = straight(host, true);
            (
                settings::RouteSettings { to, ..route },
                self.setup.authorities(),
            )
        });
        let services = self.origin.token_hosts();
        let services = services.map(|host| {
            let route = straight((host.to_owned(), Some(443)), false);
            (route, Authorities::System)
        });
        let given = self.origin.given_token_host();
        let given = given.map(|host| (straight(host, true), self.setup.authorities()));
        own.into_iter().chain(services).chain(given).collect()
    }

    /// Records the rate limit headers, and backs off if the quota is used up.
    fn record_quota(&self, headers: &HeaderMap, repository: &str, class: Option<RateLimitClass>) {
        let Some(quota) = RateLimitQuota::of(headers) else {
            return;
        };
        self.counts.quota(&quota);
        if let (Some(wait), Some(class)) = (quota.wait(), class) {
            self.back_off(repository, class, wait);
        }
    }

    /// Backs off from this class of requests.
    pub(super) fn back_off(&self, repository: &str, class: RateLimitClass, wait: Duration) {
        let wait = wait.min(self.longest_wait());
        let left = self.limits.back_off(self.limited(repository), class, wait);
        self.counts.rate_limited_for(left);
    }

    fn longest_wait(&self) -> Duration {
        match self.hub {
            Some(_) => super::limit::MAX_HUB_WAIT,
            None => super::limit::MAX_WAIT,
        }
    }

    /// Records a rate limit that another node reports.
    pub(super) fn record_reported_limit(&self, repository: &str, wait: Duration) {
        self.reported_limits
            .record_reported_limit(self.limited(repository), wait);
    }

    /// The remaining time of a rate limit that the registry sent to this node and that applies to other nodes too.
    pub(super) fn rate_limit_left(&self, repository: &str) -> Duration {
        self.limits.left(self.limited(repository))
    }

    /// What a 429 for `repository` pauses. The hub's quotas are those of a caller, for all repositories.
    fn limited<'a>(&self, repository: &'a str) -> &'a str {
        if self.hub.is_some() { "" } else { repository }
    }

    /// Fails while this class of requests is rate limited.
    fn check(&self, repository: &str, class: RateLimitClass) -> Result<(), UpstreamFault> {
        let repository = self.limited(repository);
        self.limits.check(repository, class)?;
        match self.reported_limits.left(repository) {
            wait if wait > Duration::ZERO && class.is_shared() => Err(UpstreamFault::Limited(wait)),
            _ => Ok(()),
        }
    }

    /// Sends a request and follows its redirects. `account` selects the rate limit that applies; it is `None` for a
    /// client's credentials, which have their own limits.
    pub(super) async fn follow(
        &self,
        outgoing: &OutgoingRegistryRequest,
        pass: &HostAuthHeaders,
        account: Option<Access>,
    ) -> Result<FinalResponse, UpstreamFault> {
        let storage = outgoing
            .download
            .as_ref()
            .map(|one| one.storage.clone())
            .unwrap_or_default();
        let mut failure = None;
        if let Some(target) = storage.target(&outgoing.url, &outgoing.headers) {
            match Box::pin(self.follow_from(target.clone(), outgoing, pass, account)).await {
                Ok(hop) if storage.accepts(&target, &outgoing.headers, &hop.response) => {
                    return Ok(hop);
                }
                Ok(hop) => {
                    failure = Some(hop.response.status())
                        .filter(StatusCode::is_server_error)
                        .map(UpstreamFault::Storage)
                }
                Err(fault) if fault.is_limit() => return Err(fault),
                Err(fault) => failure = Some(fault),
            }
        }
        let registry = RedirectTarget {
            url: outgoing.url.clone(),
            home: true,
        };
        let hop = self.follow_from(registry, outgoing, pass, account).await?;
        // A client's token has expired, and the storage is worth a retry.
        if let Some(fault) = failure
            && matches!(outgoing.identity, RequestCredentials::Client(_))
            && hop.response.status().is_client_error()
        {
            return Err(fault);
        }
        let target = RedirectTarget {
            url: hop.url.clone(),
            home: hop.home,
        };
        storage.record(&outgoing.url, target, hop.response.status());
        Ok(hop)
    }

    async fn follow_from(
        &self,
        RedirectTarget { mut url, mut home }: RedirectTarget,
        outgoing: &OutgoingRegistryRequest,
        pass: &HostAuthHeaders,
        account: Option<Access>,
    ) -> Result<FinalResponse, UpstreamFault> {
        let repository = repository_at(&outgoing.url).unwrap_or_default();
        for _ in 0..=MAX_REDIRECTS {
            let mut request = Request::new(outgoing.method.clone(), url.clone());
            request.headers_mut().extend(outgoing.headers.clone());
            if let Some(header) = pass.at(&url, home) {
                let headers = request.headers_mut();
                headers.insert(AUTHORIZATION, header.clone());
            }
            let response = self
                .send(
                    request,
                    (outgoing.kind, account),
                    repository,
                    home,
                    Some(outgoing),
                )
                .await?;
            let Some(location) = location(&response) else {
                return Ok(FinalResponse {
                    response,
                    home,
                    url,
                });
            };
            url = self.origin.redirect(&url, location, outgoing.kind)?;
            home = home && self.origin.owns(&url);
        }
        Err(UpstreamFault::Redirects(MAX_REDIRECTS))
    }

    /// Sends a request for a token or a challenge. Follows redirects of a `GET`, without credentials if the host
    /// changes.
    pub(super) async fn exchange(
        &self,
        mut request: Request,
        labels: (UpstreamRequestKind, Option<Access>),
    ) -> Result<Response, UpstreamFault> {
        let scope = request
            .url()
            .query_pairs()
            .find(|(name, _)| name == "scope");
        let scope = scope
            .map(|(_, scope)| scope.into_owned())
            .unwrap_or_default();
        for _ in 0..=MAX_REDIRECTS {
            let home = self.origin.owns(request.url());
            let next = request
                .try_clone()
                .filter(|_| request.method() == Method::GET);
            let response = self.send(request, labels, &scope, home, None).await?;
            let (Some(mut next), Some(location)) = (next, location(&response)) else {
                return Ok(response);
            };
            let url = self.origin.redirect(next.url(), location, labels.0)?;
            if url.origin() != next.url().origin()
                && next.headers_mut().remove(AUTHORIZATION).is_some()
                && labels.1.is_none()
            {
                // That host would issue an anonymous token.
                return Err(UpstreamFault::Redirect("a client's login to another host"));
            }
            *next.url_mut() = url;
            request = next;
        }
        Err(UpstreamFault::Redirects(MAX_REDIRECTS))
    }

    async fn send(
        &self,
        mut request: Request,
        (kind, account): (UpstreamRequestKind, Option<Access>),
        repository: &str,
        home: bool,
        outgoing: Option<&OutgoingRegistryRequest>,
    ) -> Result<Response, UpstreamFault> {
        // Also the registry's own address: below a pattern, a client has chosen it.
        match self.pool.guard().check(request.url()) {
            Err(_) if home => return Err(UpstreamFault::ForbiddenAddress),
            checked => checked?,
        }
        let method = request.method().clone();
        let class = account.map(|account| RateLimitClass {
            kind,
            is_head: method == Method::HEAD,
            account,
            is_background: outgoing.is_some_and(OutgoingRegistryRequest::is_background),
        });
        class.map_or(Ok(()), |class| self.check(repository, class))?;
        // Content is addressed by the digest of its own bytes, not of some encoding of them.
        let identity = HeaderValue::from_static("identity");
        request.headers_mut().insert(ACCEPT_ENCODING, identity);
        let is_large = outgoing.is_some_and(OutgoingRegistryRequest::is_large_download);
        let versions = HttpVersions::for_request(request.url(), is_large);
        let client = &versions.client(|versions| Ok(self.pool.clients_with(versions)?.at(home)))?;
        let (contact, sent_at) = (self.contacts.of(request.url(), kind), Instant::now());
        contact.admit(outgoing.is_some_and(|outgoing| outgoing.download.is_some()))?;
        let answer = match &self.hub {
            Some(hub) if home => Box::pin(hub.execute(client, request)).await,
            _ => client.execute(request).await,
        };
        let status = answer.as_ref().ok().map(Response::status);
        self.counts.request(&method, kind, status);
        let response = answer.map_err(|error| contact.failed(sent_at, self.failed(error, home)))?;
        contact.answered();
        self.counts
            .responded(kind, response.url().path(), response.status());
        if self.origin.owns(response.url()) {
            self.record_quota(response.headers(), repository, class);
        }
        // Clients get this refusal like any other, but it is usually about the node: nginx sends it for a missing certificate.
        if response.status() == StatusCode::BAD_REQUEST && kind == UpstreamRequestKind::Manifest {
            let error = UpstreamFault::Status(response.status());
            tracing::warn!(registry = %self.registry(), %error, "upstream rejects a request of this node; check its url and client_cert_file");
        }
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            self.counts.rate_limited();
            let wait = wait(response.headers(), self.longest_wait());
            let is_download = kind == UpstreamRequestKind::Blob && method == Method::GET;
            let is_one_too_many = is_download && self.slots.refused(account, wait);
            if let Some(class) = class.filter(|_| !is_one_too_many) {
                self.back_off(repository, class, wait);
            }
            let limited = UpstreamFault::Limited(wait);
            tracing::warn!(registry = %self.registry(), "upstream {limited}");
            return Err(limited);
        }
        Ok(response)
    }

    /// Classifies a connection error. A registry that rejects the client certificate sends an alert after the handshake
    /// and closes the connection. The request may see the close before the alert.
    fn failed(&self, error: reqwest::Error, home: bool) -> UpstreamFault {
        if !was_hung_up(&error) || !home || !self.origin.is_secure() {
            return match UpstreamFault::network(error) {
                // No redirect was involved: the registry's own name resolved to a forbidden address.
                UpstreamFault::Redirect(_) if home => UpstreamFault::ForbiddenAddress,
                fault => fault,
            };
        }
        let perhaps = match self.setup.settings.client_cert_file {
            Some(_) => "does not take the certificate of client_cert_file",
            None => "wants to be shown a certificate: client_cert_file",
        };
        UpstreamFault::Ended(perhaps, error.without_url())
    }

    /// Builds a Basic `Authorization` header.
    pub(super) fn basic(
        &self,
        user: &str,
        password: &Secret,
    ) -> Result<HeaderValue, UpstreamFault> {
        let password = password.reveal();
        // What follows a colon would be taken for the beginning of the password.
        if user.contains(':') {
            return Err(UpstreamFault::Setup("its username has a colon in it"));
        }
        let request = self
            .pool
            .clients()?
            .at(true)
            .get(self.origin.url("", "", None));
        let request = request.basic_auth(user, Some(password)).build();
        let header = request.map_err(|error| UpstreamFault::Client(error.without_url()))?;
        let header = header.headers().get(AUTHORIZATION).cloned();
        header.ok_or(UpstreamFault::Setup("its credentials fit into no header"))
    }
}

fn location(response: &Response) -> Option<&HeaderValue> {
    let redirects = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
    response.headers().get(LOCATION).filter(|_| redirects)
}
