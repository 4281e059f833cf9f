//! The HTTP clients of one registry, or of those that a pattern covers: which certificates they trust and
//! show, whether a proxy is used.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darner_service::telemetry::with_causes;
use darner_service::{pem, settings};
use reqwest::{Client, ClientBuilder, Identity, redirect};

use super::connect::{Dialer, DialingClient};
use super::dial::DialGuard;
use super::error::UpstreamFault;
use super::setup::{Authorities, UpstreamSetup};
use super::trust::{self, ExtraTrustRoots};
use crate::limits::upstream::MAX_HEADERS;

const MAX_HEADERS_LENGTH: u32 = 1 << 20;
/// Registries and their storage close idle connections after a minute or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
const USER_AGENT: &str = concat!("darner/", env!("CARGO_PKG_VERSION"));

/// The HTTP clients for a registry and for the hosts that it redirects to.
#[derive(Debug)]
pub(super) struct Clients {
    home: DialingClient,
    /// For other hosts. It sends no client certificate, and trusts the system's authorities besides the configured
    /// ones. Same as `home` if neither is configured.
    other_hosts: DialingClient,
}

/// An address guard with its HTTP clients. Clones share the connections.
#[derive(Debug, Clone)]
pub(super) struct GuardedConnectionPool(Arc<ConnectionPoolState>);

#[derive(Debug)]
struct ConnectionPoolState {
    setup: UpstreamSetup,
    guard: DialGuard,
    dialer: Arc<Dialer>,
    clients: OnceLock<Clients>,
}

impl GuardedConnectionPool {
    pub(super) fn new(
        setup: &UpstreamSetup,
        guard: DialGuard,
        is_loopback: bool,
    ) -> Result<Self, UpstreamFault> {
        let pool = Self(Arc::new(ConnectionPoolState {
            setup: setup.clone(),
            // Bypass the proxy for loopback addresses, as other container tools do.
            dialer: Dialer::new(guard.clone(), !is_loopback, setup.settings.connect_timeout),
            guard,
            clients: OnceLock::new(),
        }));
        // Validate configured certificates at startup.
        let has_authorities = setup.authorities() != Authorities::System;
        if has_authorities || setup.settings.client_cert_file.is_some() {
            pool.clients()?;
        }
        Ok(pool)
    }

    pub(super) fn guard(&self) -> &DialGuard {
        &self.0.guard
    }

    pub(super) fn uses_proxy_for(&self, url: &url::Url) -> bool {
        self.0.dialer.proxy(url).is_some()
    }

    /// Builds the clients on first use: each has its own copy of the system's certificates (over 1 MiB), and most known
    /// registries are never contacted.
    pub(super) fn clients(&self) -> Result<&Clients, UpstreamFault> {
        let ConnectionPoolState { clients, .. } = &*self.0;
        if let Some(clients) = clients.get() {
            return Ok(clients);
        }
        let new = Clients::new(&self.0)?;
        Ok(clients.get_or_init(|| new))
    }
}

impl Clients {
    fn new(state: &ConnectionPoolState) -> Result<Self, UpstreamFault> {
        let identity = identity(&state.setup.settings)?;
        let home = client(state, ExtraTrustRoots::ListedOnly, identity.as_deref())?;
        let is_plain = identity.is_none() && state.setup.authorities() == Authorities::System;
        let other_hosts = if is_plain {
            home.clone()
        } else {
            client(state, ExtraTrustRoots::System, None)?
        };
        Ok(Self { home, other_hosts })
    }

    /// The client for the registry itself (`home`), or for a redirect target.
    pub(super) fn at(&self, home: bool) -> &DialingClient {
        if home { &self.home } else { &self.other_hosts }
    }
}

fn client(
    state: &ConnectionPoolState,
    extra_roots: ExtraTrustRoots,
    identity: Option<&str>,
) -> Result<DialingClient, UpstreamFault> {
    let ConnectionPoolState { setup, dialer, .. } = state;
    let settings = &setup.settings;
    let builder = || {
        let builder = Client::builder()
            .user_agent(USER_AGENT)
            .redirect(redirect::Policy::none())
            .referer(false)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(settings.max_connections);
        tolerant(builder)
    };
    if let Some(listed) = setup.authorities().pem()? {
        let trust = trust::config(&listed, extra_roots, identity)?;
        let client = dialer.client(builder().tls_backend_preconfigured(trust));
        return client.map_err(UpstreamFault::Client);
    }
    let identity = identity
        .map(|pem| Identity::from_pem(pem.as_bytes()))
        .transpose();
    let identity = identity.map_err(UpstreamFault::Client)?;
    let builder = || match &identity {
        Some(identity) => builder().identity(identity.clone()),
        None => builder(),
    };
    match dialer.client(builder()) {
        Ok(client) => Ok(client),
        // A machine without certificates still reads from http:// upstreams and from peers.
        Err(error) => {
            tracing::warn!(registry = %settings.name, error = %with_causes(&error), "no system certificates: https upstreams will be refused; install ca-certificates or set ca_file");
            let client = dialer.client(builder().tls_certs_only([]));
            client.map_err(UpstreamFault::Client)
        }
    }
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
fn identity(settings: &settings::UpstreamSettings) -> Result<Option<String>, UpstreamFault> {
    let (Some(certificate), Some(key)) = (&settings.client_cert_file, &settings.client_key_file)
    else {
        return Ok(None);
    };
    let read = |setting, path| pem::read(path).map_err(|error| UpstreamFault::File(setting, error));
    let certificate = read("client_cert_file", certificate)?;
    Ok(Some(certificate + &read("client_key_file", key)?))
}
