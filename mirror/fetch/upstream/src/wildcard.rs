//! The registries that match one pattern. Each is set up on first use and kept in an LRU cache.
//! They share their connections. The clouds' registries that no entry covers are one more such set.
//!
//! Registries that are built in by name ignore patterns, and `*` alone takes no `username`, client
//! certificate or `token_service`. A pattern matches the first element of a request's path only if
//! that has a dot or a port, so `library/redis` stays on Docker Hub. In a path, `[fd00::5]:5000` is
//! written `fd00-0-0-0-0-0-0-5.ipv6_5000`.

use std::collections::VecDeque;
use std::sync::Arc;

use darner_proto::name::RegistryName;
use darner_service::telemetry::with_causes;
use darner_service_settings::{RouteSettings, cloud};
use parking_lot::Mutex;

use super::RegistryClient;
use super::clients::GuardedConnectionPool;
use super::dial::{DialGuard, Zone};
use super::error::UpstreamError;
use super::routes::straight;
use super::setup::{Authorities, UpstreamSetup};
use super::table::RegistryClientFactory;

/// An evicted registry loses its tokens and rate limits.
pub(super) const MAX_CACHED_CLIENTS: usize = 100;
const HTTPS: u16 = 443;

#[derive(Debug)]
pub(super) struct Wildcard {
    pub(super) setup: UpstreamSetup,
    /// Whether it stands for the clouds' registries, whatever the name in `setup`.
    is_built_in: bool,
    pool: GuardedConnectionPool,
    /// For the clouds' registries, whose names may lead into a private network unless the operator
    /// forbids it.
    cloud_pool: GuardedConnectionPool,
    /// The most recently used comes last.
    cached: Mutex<VecDeque<Arc<RegistryClient>>>,
}

impl Wildcard {
    pub(super) fn new(setup: UpstreamSetup) -> Result<Self, UpstreamError> {
        // The client chooses the name, not the operator, so its addresses are not trusted.
        let guarded = |guard| {
            let pool = GuardedConnectionPool::new(&setup, guard, false);
            pool.map_err(|fault| UpstreamError::new(&setup.settings.name, fault))
        };
        let pool = guarded(DialGuard::within(match setup.settings.private {
            Some(true) => Zone::Private,
            Some(false) | None => Zone::Public,
        }))?;
        let cloud_pool = match setup.settings.private {
            Some(_) => pool.clone(),
            None => guarded(DialGuard::of_clouds())?,
        };
        Ok(Self {
            setup,
            is_built_in: false,
            pool,
            cloud_pool,
            cached: Mutex::default(),
        })
    }

    /// The clouds' registries, with the settings in `setup`.
    pub(super) fn of_clouds(setup: UpstreamSetup) -> Result<Self, UpstreamError> {
        Ok(Self {
            is_built_in: true,
            ..Self::new(setup)?
        })
    }

    pub(super) fn covers(&self, name: &RegistryName) -> bool {
        if self.is_built_in {
            cloud::is_registry(name.as_str())
        } else {
            self.setup.settings.name.covers(name)
        }
    }

    fn pool_for(&self, name: &RegistryName) -> &GuardedConnectionPool {
        if cloud::is_registry(name.as_str()) {
            &self.cloud_pool
        } else {
            &self.pool
        }
    }

    /// A registry that the wildcard covers.
    pub(super) fn registry(
        &self,
        name: &RegistryName,
        factory: &RegistryClientFactory,
    ) -> Option<Arc<RegistryClient>> {
        let mut cached = self.cached.lock();
        let at = cached.iter().position(|inner| inner.name == *name);
        let inner = match at.and_then(|at| cached.remove(at)) {
            Some(inner) => inner,
            None => self.create_client(name, factory)?,
        };
        if cached.len() == MAX_CACHED_CLIENTS {
            cached.pop_front();
        }
        cached.push_back(inner.clone());
        Some(inner)
    }

    fn create_client(
        &self,
        name: &RegistryName,
        factory: &RegistryClientFactory,
    ) -> Option<Arc<RegistryClient>> {
        let counts = if self.is_built_in {
            factory
                .metrics
                .of_host(&cloud::counted_as(name.as_str())?, name)
        } else {
            factory.metrics.of_host(&self.setup.settings.name, name)
        };
        let create_client =
            factory.inner(name, self.setup.of(name), Some(self.pool_for(name)), counts);
        create_client.map(Arc::new)
            .inspect_err(
                |error| tracing::error!(error = %with_causes(error), "cannot set up a client for a registry"),
            )
            .ok()
    }

    /// The routes for direct requests to the pattern's hosts. The catch-all pattern has none: most
    /// hosts are not registries, and its route would override how they are handled.
    pub(super) fn routes(&self) -> Vec<(RouteSettings, Authorities)> {
        let names = match &self.setup.settings.name {
            _ if self.is_built_in => cloud::host_patterns().collect(),
            name if name.matches_all() => Vec::new(),
            name => vec![name.as_str()],
        };
        let route = |name: &str| {
            let (host, port) = match name.split_once(':') {
                Some((host, port)) => (host, port.parse().ok()),
                None => (name, Some(HTTPS)),
            };
            let route = straight((host.to_owned(), port), false);
            (route, self.setup.authorities())
        };
        names.into_iter().map(route).collect()
    }
}

#[cfg(test)]
mod tests {
    use darner_service_settings::UpstreamSettings;
    use url::Url;

    use super::*;

    #[test]
    fn patterns_reach_private_addresses_only_if_configured() {
        let names = ["*.r.example", "*"];
        let cases = names.map(|name| {
            [
                (name, None, false),
                (name, Some(false), false),
                (name, Some(true), true),
            ]
        });
        for (name, private, inside) in cases.concat() {
            let name = name.parse().unwrap();
            let settings = UpstreamSettings {
                private,
                ..UpstreamSettings::new(name, "https://*", 4)
            };
            let wildcard = Wildcard::new(UpstreamSetup::from(&settings)).unwrap();
            let matches_all = settings.name.matches_all();
            assert_eq!(
                wildcard.routes().is_empty(),
                matches_all,
                "most hosts are no registries"
            );
            let of_cloud = wildcard.pool_for(&"a.azurecr.io".parse().unwrap());
            let has_own_guard = !std::ptr::eq(of_cloud.guard(), wildcard.pool.guard());
            assert_eq!(has_own_guard, private.is_none());
            let leads = |url: &str| {
                let guard = wildcard.pool_for(&"a.r.example".parse().unwrap()).guard();
                guard.check(&Url::parse(url).unwrap()).is_ok()
            };
            assert!(leads("https://1.1.1.1"));
            assert_eq!(leads("https://10.0.0.1"), inside);
            assert!(!leads("https://127.0.0.1") && !leads("https://169.254.169.254"));
        }
    }
}
