//! The HTTP client and address guard of one route.

use std::sync::OnceLock;
use std::time::Duration;

use darner_service_settings::RouteSettings;

use super::UpstreamFault;
use crate::clients::tolerant;
use crate::connect::{Dialer, DialingClient};
use crate::dial::{DialGuard, Zone};
use crate::http_versions::HttpVersions;
use crate::routes::reach;
use crate::setup::Authorities;
use crate::trust::{self, ExtraTrustRoots};

/// TCP. It is longer than for registries, since it has no setting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Servers close idle connections after a minute or so.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
const USER_AGENT: &str = concat!("darner/", env!("CARGO_PKG_VERSION"));

/// Builds its HTTP client on first use, because that holds its own copy of the system's
/// certificates.
#[derive(Debug)]
pub(super) struct RouteClient {
    pub(super) route: Option<RouteSettings>,
    pub(super) authorities: Authorities,
    pub(super) guard: DialGuard,
    any_version: OnceLock<DialingClient>,
    http1: OnceLock<DialingClient>,
}

impl RouteClient {
    /// `route` is `None` for URLs without a route.
    pub(super) fn new(route: Option<&RouteSettings>, authorities: Authorities) -> Self {
        Self {
            authorities,
            route: route.cloned(),
            guard: DialGuard::for_files(reach(route)),
            any_version: OnceLock::new(),
            http1: OnceLock::new(),
        }
    }

    pub(super) fn get(&self, versions: HttpVersions) -> Result<&DialingClient, UpstreamFault> {
        let built = match versions {
            HttpVersions::Any => &self.any_version,
            HttpVersions::Http1 => &self.http1,
        };
        if let Some(client) = built.get() {
            return Ok(client);
        }
        let new = self.build_client(versions)?;
        Ok(built.get_or_init(|| new))
    }

    fn build_client(&self, versions: HttpVersions) -> Result<DialingClient, UpstreamFault> {
        // Bypass the proxy for private addresses.
        let uses_proxy = reach(self.route.as_ref()) == Zone::Public;
        let dialer = Dialer::new(self.guard.clone(), uses_proxy, CONNECT_TIMEOUT);
        let builder = || {
            let builder = reqwest::Client::builder()
                .user_agent(USER_AGENT)
                .redirect(reqwest::redirect::Policy::none())
                .referer(false)
                .pool_idle_timeout(IDLE_TIMEOUT);
            tolerant(versions.restrict(builder))
        };
        if let Some(listed) = self.authorities.pem()? {
            let trust = trust::config(&listed, ExtraTrustRoots::ListedOnly, None)?;
            let client = dialer.client(builder().tls_backend_preconfigured(versions.offer(trust)));
            return client.map_err(UpstreamFault::Client);
        }
        // A machine without certificates still reads what is at http://.
        dialer
            .client(builder())
            .or_else(|_| dialer.client(builder().tls_certs_only([])))
            .map_err(UpstreamFault::Client)
    }
}
