//! Sends single HTTP requests to the hosts of one registry, counts them, and records their
//! failures.

use std::sync::Weak;

use darner_mirror_limits::upstream::MAX_REDIRECTS;
use darner_proto::pattern::RegistryPattern;
use darner_proto::timeouts::PROBE_AFTER_WAIT;
use darner_service::secret::Secret;
use darner_service_settings::{RouteSettings, RouteTo};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, LOCATION, RANGE};
use http::{HeaderValue, Method, StatusCode};
use reqwest::{Request, Response};
use tokio::time::{Instant, sleep};

use super::Access;
use super::clients::GuardedConnectionPool;
use super::connect::ConnectSignal;
use super::contact::{HostContact, HostContacts};
use super::dial::DialGuard;
use super::error::{UpstreamFault, was_hung_up};
use super::http_versions::HttpVersions;
use super::hub::Hub;
use super::metrics::{PerRegistryMetrics, UpstreamRequestKind};
use super::origin::RegistryOrigin;
use super::quota::RateLimitQuota;
use super::routes::straight;
use super::setup::{Authorities, UpstreamSetup};
use crate::endpoint::Endpoint;
use crate::failures::{EndpointFailures, MAX_WAIT, RateLimitClass};
use crate::health::{EndpointTraffic, RequestClass};
use crate::limit::UpstreamSlots;
use crate::request::RegistryRequest;

#[derive(Debug)]
pub(super) struct RegistryTransport {
    pub(super) pool: GuardedConnectionPool,
    pub(super) failures: EndpointFailures,
    pub(super) setup: UpstreamSetup,
    pub(super) origin: RegistryOrigin,
    /// Set if this upstream is the Hugging Face Hub.
    pub(super) hub: Option<Hub>,
    pub(super) slots: UpstreamSlots,
    pub(super) counts: PerRegistryMetrics,
    pub(super) traffic: EndpointTraffic,
    /// Its endpoint, if that is probed. Caches have a fallback, and the hub has no `/v2/`.
    pub(super) probed: Weak<Endpoint>,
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
        let hub = Hub::of(settings);
        Ok(Self {
            failures: EndpointFailures::new(HostContacts::new(origin.ping(), &pool), hub.is_some()),
            pool,
            hub,
            setup: setup.clone(),
            origin,
            slots: UpstreamSlots::new(settings.max_connections, counts.clone()),
            counts,
            traffic: EndpointTraffic::default(),
            probed: Weak::new(),
        })
    }

    /// The registry's name as clients use it.
    pub(super) fn registry(&self) -> &RegistryPattern {
        &self.setup.settings.name
    }

    /// The routes for direct requests to the registry's host and to its token service.
    pub(super) fn routes(&self) -> Vec<(RouteSettings, Authorities)> {
        let own = self.origin.route_host();
        // Files of the hub's revisions that have no manifest are shared by their URL.
        let to = match self.hub {
            Some(_) => RouteTo::Swarm,
            None => RouteTo::Straight,
        };
        let own = own.map(|host| {
            let route = straight(host, true);
            (RouteSettings { to, ..route }, self.setup.authorities())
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

    /// Requests `/v2/`. Some registries send their challenge nowhere else.
    pub(super) async fn ping(
        &self,
        credential: Option<HeaderValue>,
    ) -> Result<Response, UpstreamFault> {
        let mut request = Request::new(Method::GET, self.origin.ping());
        request
            .headers_mut()
            .extend(credential.map(|header| (AUTHORIZATION, header)));
        let response = Box::pin(self.exchange(request, (UpstreamRequestKind::Token, None))).await?;
        match response.status() {
            status if status.is_server_error() => Err(UpstreamFault::Status(status)),
            _ => Ok(response),
        }
    }

    /// Sends a request for a token or a challenge. Follows redirects of a `GET`, without
    /// credentials if the host changes.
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

    /// `account` selects the rate limit that applies. `outgoing` is `None` for a token or a ping.
    pub(super) async fn send(
        &self,
        mut request: Request,
        (kind, account): (UpstreamRequestKind, Option<Access>),
        repository: &str,
        home: bool,
        outgoing: Option<&RegistryRequest>,
    ) -> Result<Response, UpstreamFault> {
        // Also the registry's own address: below a pattern, a client has chosen it.
        match self.pool.guard().check(request.url()) {
            Err(_) if home => return Err(UpstreamFault::ForbiddenAddress),
            checked => checked?,
        }
        let method = request.method().clone();
        let is_verbatim = outgoing.is_some_and(|outgoing| outgoing.is_verbatim);
        let class = account
            .filter(|_| !is_verbatim)
            .map(|account| RateLimitClass {
                kind,
                is_head: method == Method::HEAD,
                account,
                is_background: outgoing.is_some_and(RegistryRequest::is_background),
            });
        class.map_or(Ok(()), |class| self.failures.check_limit(repository, class))?;
        // Content is addressed by the digest of its own bytes, not of some encoding of them.
        let identity = HeaderValue::from_static("identity");
        request.headers_mut().insert(ACCEPT_ENCODING, identity);
        // The hub's clients send ranges too, and it refuses the largest files without one.
        let is_direct = home && self.hub.is_none();
        if is_direct && outgoing.is_some_and(|it| it.is_range_for_storage) {
            request.headers_mut().remove(RANGE);
        }
        let is_large = outgoing.is_some_and(RegistryRequest::is_large_download);
        let versions = HttpVersions::for_request(request.url(), is_large);
        let connected = ConnectSignal::default();
        let client = || {
            let client = versions.client(|it| Ok(self.pool.clients_with(it)?.at(home)))?;
            Ok(client.reporting_to(&connected))
        };
        let (contact, sent_at) = (self.failures.hosts.of(request.url(), kind), Instant::now());
        let still_cut_off = contact.admit(outgoing)?;
        let still_cut_off = async { still_cut_off.await.filter(|_| !connected.initialized()) };
        let request_class = self.class_of(&request, kind);
        let _pending = self.traffic.pending.subscribe();
        let execute = self
            .pool
            .execute(client, request, |client, request| async move {
                match &self.hub {
                    Some(hub) if home => Box::pin(hub.execute(&client, request)).await,
                    _ => client.execute(request).await,
                }
            });
        let answer = tokio::select! {
            biased;
            answer = execute => answer?,
            Some(fault) = still_cut_off => return Err(fault),
            Some(fault) = self.probe_if_late(&contact, sent_at), if outgoing.is_none_or(|it| it.download.is_none()) => return Err(fault),
        };
        let status = answer.as_ref().ok().map(Response::status);
        self.counts.request(&method, kind, status);
        let response = answer.map_err(|error| contact.failed(sent_at, self.failed(error, home)))?;
        contact.answered(sent_at);
        if let Some(class) = request_class {
            let is_of_registry = self.origin.owns(response.url());
            self.traffic
                .record_response(class, is_of_registry, response.status(), sent_at);
        }
        if response.status() != StatusCode::NOT_FOUND || !self.failures.is_unrouted() {
            self.counts
                .responded(kind, response.url().path(), response.status());
        }
        if self.origin.owns(response.url())
            && let Some(quota) = RateLimitQuota::of(response.headers())
        {
            self.counts.quota(&quota);
            // Operators hear of a quota that is used up, although requests go on.
            if let Some(wait) = quota.wait().filter(|_| class.is_some()) {
                self.counts.rate_limited_for(wait.min(MAX_WAIT));
            }
        }
        // Clients get this refusal like any other, but it is usually about the node: nginx sends it
        // for a missing certificate.
        if response.status() == StatusCode::BAD_REQUEST && kind == UpstreamRequestKind::Manifest {
            let error = UpstreamFault::Status(response.status());
            tracing::warn!(registry = %self.registry(), %error, "upstream rejects a request of this node; check its url and client_cert_file");
        }
        let is_download = kind == UpstreamRequestKind::Blob && method == Method::GET;
        if is_download && response.status().is_success() {
            self.slots.set_direct(is_direct);
        }
        if is_download && response.status() == StatusCode::SERVICE_UNAVAILABLE {
            self.slots.overloaded();
        }
        if response.status() == StatusCode::TOO_MANY_REQUESTS && !is_verbatim {
            self.counts.rate_limited();
            let wait = self.failures.named_wait(response.headers());
            let is_one_too_many = is_download && self.slots.refused(account, wait);
            if let Some(class) = class.filter(|_| !is_one_too_many && !wait.is_zero()) {
                self.failures.record_limit(repository, class, wait);
                self.counts.rate_limited_for(wait);
            }
            let limited = UpstreamFault::Limited(wait);
            tracing::warn!(registry = %self.registry(), "upstream {limited}");
            return Err(limited);
        }
        Ok(response)
    }

    /// `None` for a request to a storage host, which says nothing about the registry's gateway.
    pub(super) fn class_of(
        &self,
        request: &Request,
        kind: UpstreamRequestKind,
    ) -> Option<RequestClass> {
        match kind {
            UpstreamRequestKind::Token if *request.url() != self.origin.ping() => {
                Some(RequestClass::Token)
            }
            _ if !self.origin.owns(request.url()) => None,
            _ if request.headers().contains_key(AUTHORIZATION) => {
                Some(RequestClass::WithCredential)
            }
            _ => Some(RequestClass::WithoutCredential),
        }
    }

    /// A late request cannot tell a slow host from a dead connection, but a probe can. Returns the
    /// request's fault if the probe gets no connection to the host. Without one to the registry,
    /// the probe never gets as far as the other hosts.
    async fn probe_if_late(
        &self,
        contact: &HostContact,
        sent_at: Instant,
    ) -> Option<UpstreamFault> {
        sleep(PROBE_AFTER_WAIT).await;
        if !contact.has_answered_since(sent_at) {
            Box::pin(self.probed.upgrade()?.probe()).await;
        }
        let registry = self
            .failures
            .hosts
            .of(&self.origin.ping(), UpstreamRequestKind::Token);
        contact
            .fault_since(sent_at)
            .or_else(|| registry.fault_since(sent_at))
    }

    /// Classifies a connection error. A registry that rejects the client certificate sends an alert
    /// after the handshake and closes the connection. The request may see the close before the
    /// alert.
    fn failed(&self, error: reqwest::Error, home: bool) -> UpstreamFault {
        if !was_hung_up(&error) || !home || !self.origin.is_secure() {
            return match UpstreamFault::network(error) {
                // No redirect was involved: the registry's own name resolved to a forbidden
                // address.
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

pub(super) fn location(response: &Response) -> Option<&HeaderValue> {
    let redirects = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
    response.headers().get(LOCATION).filter(|_| redirects)
}
