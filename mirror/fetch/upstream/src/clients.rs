//! The HTTP clients of one registry, or of those that a pattern covers: which certificates they
//! trust and show, whether a proxy is used.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darner_mirror_limits::upstream::MAX_HEADERS;
use darner_proto::name::RegistryName;
use darner_service::pem;
use darner_service_settings::UpstreamSettings;
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Request, Response, redirect};
use tokio::time::Instant;
use url::Url;

use super::connect::{Dialer, DialingClient};
use super::contact::ConnectCause;
use super::dial::DialGuard;
use super::error::UpstreamFault;
use super::http_versions::HttpVersions;
use super::setup::{Authorities, UpstreamSetup};
use super::trust::{self, ExtraTrustRoots, RuntimeAuthorities};

const MAX_HEADERS_LENGTH: u32 = 1 << 20;
/// Registries and their storage close idle connections after a minute or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// The sets of a runtime's authorities for which one pool keeps clients.
const MAX_TRUST_SETS: usize = 16;
/// After a certificate error, CA certificates are read again unless they are newer than this. They
/// have over 1 MiB.
pub(super) const RELOAD_AFTER: Duration = Duration::from_secs(1);
const USER_AGENT: &str = concat!("darner/", env!("CARGO_PKG_VERSION"));

/// The HTTP clients for a registry and for the hosts that it redirects to.
#[derive(Debug, Clone)]
pub(super) struct Clients {
    home: HostClients,
    /// For other hosts. It sends no client certificate, and trusts the system's authorities besides
    /// the configured ones. Same as `home` if neither is configured.
    other_hosts: HostClients,
    /// When they read their CA certificates.
    built_at: Instant,
}

/// Two clients with the same settings.
#[derive(Debug, Clone)]
struct HostClients {
    pooled: DialingClient,
    /// Opens a new connection for each request.
    unpooled: DialingClient,
}

/// An address guard with its HTTP clients. Clones share the connections.
#[derive(Debug, Clone)]
pub(super) struct GuardedConnectionPool {
    state: Arc<ConnectionPoolState>,
    /// Each endpoint has its own: a registry's authority must not vouch for the others in the pool.
    runtime_trust: Arc<OnceLock<RuntimeTrust>>,
}

/// Where one endpoint of a registry finds the runtime's authorities.
#[derive(Debug, Clone)]
pub(super) struct RuntimeTrust {
    pub(super) authorities: Arc<dyn RuntimeAuthorities>,
    pub(super) registry: RegistryName,
    pub(super) endpoint: Url,
}

#[derive(Debug)]
struct ConnectionPoolState {
    setup: UpstreamSetup,
    guard: DialGuard,
    dialer: Arc<Dialer>,
    /// By the runtime's authorities that they trust. The most recently used comes last.
    clients: Mutex<VecDeque<(Option<String>, HttpVersions, Clients)>>,
}

impl GuardedConnectionPool {
    pub(super) fn new(
        setup: &UpstreamSetup,
        guard: DialGuard,
        is_loopback: bool,
    ) -> Result<Self, UpstreamFault> {
        let state = Arc::new(ConnectionPoolState {
            setup: setup.clone(),
            // Bypass the proxy for loopback addresses, as other container tools do.
            dialer: Dialer::new(guard.clone(), !is_loopback, setup.settings.connect_timeout),
            guard,
            clients: Mutex::default(),
        });
        let pool = Self {
            state,
            runtime_trust: Arc::default(),
        };
        // Validate configured certificates at startup.
        let has_authorities = setup.authorities() != Authorities::System;
        if has_authorities || setup.settings.client_cert_file.is_some() {
            pool.clients()?;
        }
        Ok(pool)
    }

    pub(super) fn guard(&self) -> &DialGuard {
        &self.state.guard
    }

    /// The same guard and connections for another endpoint.
    pub(super) fn shared(&self) -> Self {
        Self {
            state: self.state.clone(),
            runtime_trust: Arc::default(),
        }
    }

    /// Also trusts what the runtime trusts, unless the settings name the registry's authorities.
    pub(super) fn trust_as_runtime(&self, trust: RuntimeTrust) {
        if self.state.setup.authorities() == Authorities::System {
            self.runtime_trust.get_or_init(|| trust);
        }
    }

    pub(super) fn uses_proxy_for(&self, url: &Url) -> bool {
        self.state.dialer.proxy(url).is_some()
    }

    /// Builds the clients on first use: each has its own copy of the system's certificates (over 1
    /// MiB), and most known registries are never contacted.
    pub(super) fn clients(&self) -> Result<Clients, UpstreamFault> {
        self.clients_with(HttpVersions::Any)
    }

    pub(super) fn clients_with(&self, versions: HttpVersions) -> Result<Clients, UpstreamFault> {
        let trust = self.runtime_trust.get();
        let of_runtime =
            trust.and_then(|trust| trust.authorities.of(&trust.registry, &trust.endpoint));
        let mut cached = self.state.clients.lock();
        let at = cached
            .iter()
            .position(|(trusted, offered, _)| *trusted == of_runtime && *offered == versions);
        let clients = match at.and_then(|at| cached.remove(at)) {
            Some((.., clients)) => clients,
            None => Clients::new(&self.state, of_runtime.as_deref(), versions)?,
        };
        if cached.len() == MAX_TRUST_SETS {
            cached.pop_front();
        }
        cached.push_back((of_runtime, versions, clients.clone()));
        Ok(clients)
    }

    /// Sends a request with a `client` of this pool. The node's CAs may have changed, and a stale
    /// answer must not hide that. So after a certificate error the request is repeated with a new
    /// client.
    pub(super) async fn execute<Sending: Future<Output = reqwest::Result<Response>>>(
        &self,
        client: impl Fn() -> Result<DialingClient, UpstreamFault>,
        request: Request,
        send: impl Fn(DialingClient, Request) -> Sending,
    ) -> Result<reqwest::Result<Response>, UpstreamFault> {
        let again = request.try_clone();
        let answer = send(client()?, request).await;
        let is_untrusted = |error: &reqwest::Error| ConnectCause::of(error, false).is_about_trust();
        let Some(again) = again.filter(|_| answer.as_ref().is_err_and(is_untrusted)) else {
            return Ok(answer);
        };
        self.reload_trust();
        Ok(Box::pin(send(client()?, again)).await)
    }

    /// Clients whose files cannot be read now are kept.
    fn reload_trust(&self) {
        for (of_runtime, versions, clients) in &mut *self.state.clients.lock() {
            if clients.built_at.elapsed() >= RELOAD_AFTER
                && let Ok(new) = Clients::new(&self.state, of_runtime.as_deref(), *versions)
            {
                *clients = new;
            }
        }
    }
}

impl Clients {
    /// As in containerd, the authorities `of_runtime` add to the system's, also for token services
    /// and storage.
    fn new(
        state: &ConnectionPoolState,
        of_runtime: Option<&str>,
        versions: HttpVersions,
    ) -> Result<Self, UpstreamFault> {
        let (identity, built_at) = (identity(&state.setup.settings)?, Instant::now());
        let configured = state.setup.authorities().pem()?;
        let listed = configured.as_deref().or(of_runtime);
        let other_hosts = client(state, versions, listed, ExtraTrustRoots::System, None)?;
        let home = match (&configured, identity.as_deref()) {
            (None, None) => other_hosts.clone(),
            (None, identity) => client(state, versions, listed, ExtraTrustRoots::System, identity)?,
            (Some(_), identity) => client(
                state,
                versions,
                listed,
                ExtraTrustRoots::ListedOnly,
                identity,
            )?,
        };
        Ok(Self {
            home,
            other_hosts,
            built_at,
        })
    }

    /// The client for the registry itself (`home`), or for a redirect target.
    pub(super) fn at(self, home: bool) -> DialingClient {
        self.of_host(home).pooled
    }

    /// The same for a request that must share its connection with no other.
    pub(super) fn unpooled_at(self, home: bool) -> DialingClient {
        self.of_host(home).unpooled
    }

    fn of_host(self, home: bool) -> HostClients {
        if home { self.home } else { self.other_hosts }
    }
}

fn client(
    state: &ConnectionPoolState,
    versions: HttpVersions,
    listed: Option<&str>,
    extra_roots: ExtraTrustRoots,
    identity: Option<&str>,
) -> Result<HostClients, UpstreamFault> {
    let ConnectionPoolState { setup, dialer, .. } = state;
    let settings = &setup.settings;
    let trust = trust::for_registry(listed, extra_roots, identity)?;
    // A machine without certificates still reads from http:// upstreams and from peers.
    if trust.is_none() {
        tracing::warn!(registry = %settings.name, "no system certificates: https upstreams will be refused; install ca-certificates or set ca_file");
    }
    let with_pool_of = |connections| {
        let builder = Client::builder()
            .user_agent(USER_AGENT)
            .redirect(redirect::Policy::none())
            .referer(false)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(connections);
        let builder = tolerant(versions.restrict(builder));
        let builder = match trust.clone() {
            Some(trust) => builder.tls_backend_preconfigured(versions.offer(trust)),
            None => builder.tls_certs_only([]),
        };
        dialer.client(builder).map_err(UpstreamFault::Client)
    };
    Ok(HostClients {
        pooled: with_pool_of(settings.max_connections)?,
        unpooled: with_pool_of(0)?,
    })
}

/// Parses response headers as leniently as curl and Go's clients.
pub(super) fn tolerant(builder: ClientBuilder) -> ClientBuilder {
    builder
        .http1_max_headers(MAX_HEADERS)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true)
        .http2_max_header_list_size(MAX_HEADERS_LENGTH)
}

/// The client certificate and its key, PEM.
fn identity(settings: &UpstreamSettings) -> Result<Option<String>, UpstreamFault> {
    let (Some(certificate), Some(key)) = (&settings.client_cert_file, &settings.client_key_file)
    else {
        return Ok(None);
    };
    let read = |setting, path| pem::read(path).map_err(|error| UpstreamFault::File(setting, error));
    let certificate = read("client_cert_file", certificate)?;
    Ok(Some(certificate + &read("client_key_file", key)?))
}
