//! A snapshot of the configured registries, by name and by pattern. It is replaced when the manager
//! changes the configuration; requests in progress keep the old one.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use darner_proto::name::RegistryName;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::RouteSettings;

use super::RegistryClient;
use super::clients::{GuardedConnectionPool, RuntimeTrust};
use super::endpoint::Endpoint;
use super::error::UpstreamError;
use super::metrics::{PerRegistryMetrics, UpstreamMetrics};
use super::setup::{Authorities, UpstreamSetup};
use super::trust::RuntimeAuthorities;
use super::unnamed::UnnamedRegistries;
use super::wildcard::Wildcard;
use crate::health::{HealthContext, HealthOwner};
use crate::tower_stack::RegistryService;
use crate::transport::RegistryTransport;

/// The registries, and the operator's routes to other hosts.
#[derive(Debug, Clone, Default)]
pub(super) struct UpstreamTable {
    pub(super) registries: HashMap<RegistryName, Arc<RegistryClient>>,
    /// For names that are not in `registries`; the most specific pattern first.
    wildcards: Vec<Arc<Wildcard>>,
    /// For the clouds' registries that none of those covers.
    pub(super) clouds: Option<Arc<Wildcard>>,
    /// For all other registries.
    pub(super) unnamed: Option<Arc<UnnamedRegistries>>,
    pub(super) routes: Vec<RouteSettings>,
}

#[derive(Debug, Clone)]
pub(super) struct RegistryClientFactory {
    pub(super) authorities: Option<Arc<dyn RuntimeAuthorities>>,
    pub(super) metrics: UpstreamMetrics,
    pub(super) shutdown: ProcessShutdown,
    pub(super) health: Arc<HealthContext>,
}

impl UpstreamTable {
    /// Builds a table for `setups`, and returns the errors of those that were left out. Of
    /// duplicate names, the first wins. An unchanged registry keeps its connections, tokens and
    /// rate limits.
    pub(super) fn with(
        &self,
        setups: Vec<UpstreamSetup>,
        factory: &RegistryClientFactory,
    ) -> (Self, Vec<UpstreamError>) {
        let mut new = Self {
            routes: self.routes.clone(),
            clouds: self.clouds.clone(),
            unnamed: self.unnamed.clone(),
            ..Self::default()
        };
        let mut faults = Vec::new();
        for setup in setups {
            let added = match setup.settings.name.single_registry() {
                Some(name) => new.add(name, setup, self, factory),
                None => new.cover(setup, self),
            };
            faults.extend(added.err());
        }
        let specificity = |wildcard: &Arc<Wildcard>| wildcard.setup.settings.name.specificity();
        new.wildcards
            .sort_by_key(|wildcard| Reverse(specificity(wildcard)));
        (new, faults)
    }

    fn add(
        &mut self,
        name: RegistryName,
        setup: UpstreamSetup,
        before: &Self,
        factory: &RegistryClientFactory,
    ) -> Result<(), UpstreamError> {
        if self.registries.contains_key(&name) {
            return Ok(());
        }
        let kept = before.registries.get(&name);
        let inner = match kept.filter(|inner| inner.setup == setup) {
            Some(inner) => inner.clone(),
            None => {
                let counts = factory.metrics.of(&setup.settings.name);
                Arc::new(factory.inner(&name, setup, None, counts)?)
            }
        };
        self.registries.insert(name, inner);
        Ok(())
    }

    fn cover(&mut self, setup: UpstreamSetup, before: &Self) -> Result<(), UpstreamError> {
        let pattern = &setup.settings.name;
        let mut wildcards = self.wildcards.iter();
        if wildcards.any(|other| other.setup.settings.name == *pattern) {
            return Ok(());
        }
        let kept = before.wildcards.iter().find(|other| other.setup == setup);
        self.wildcards.push(match kept {
            Some(wildcard) => wildcard.clone(),
            None => Arc::new(Wildcard::new(setup)?),
        });
        Ok(())
    }

    /// The registry of this name, if there is one.
    pub(super) fn registry(
        &self,
        name: &RegistryName,
        factory: &RegistryClientFactory,
    ) -> Option<Arc<RegistryClient>> {
        match self.registries.get(name) {
            Some(inner) => Some(inner.clone()),
            None => {
                let unnamed = || Some(self.unnamed.as_ref()?.wildcard(name));
                self.wildcard(name)
                    .or_else(unnamed)?
                    .registry(name, factory)
            }
        }
    }

    /// The pattern that covers a name without an entry of its own.
    pub(super) fn wildcard(&self, name: &RegistryName) -> Option<&Wildcard> {
        let mut wildcards = self.wildcards.iter().chain(&self.clouds);
        let found = wildcards.find(|wildcard| wildcard.covers(name))?;
        (!self.registries.contains_key(name)).then_some(found)
    }

    /// The routes for the file client: first the operator's, then those to the hosts of registries
    /// and their token services, which pass requests straight through.
    pub(super) fn route_entries(&self) -> Vec<(RouteSettings, Authorities)> {
        let given = self.routes.iter();
        let given = given.map(|route| {
            let authorities = Authorities::of_file(route.ca_file.as_ref());
            (route.clone(), authorities)
        });
        let mut registries: Vec<_> = self.registries.values().collect();
        registries.sort_by(|one, other| one.name.as_str().cmp(other.name.as_str()));
        let own = registries.into_iter();
        let own = own.flat_map(|inner| inner.registry.transport.routes());
        let wildcards = self.wildcards.iter().chain(&self.clouds);
        let alike = wildcards.flat_map(|wildcard| wildcard.routes());
        given.chain(own).chain(alike).collect()
    }
}

impl RegistryClientFactory {
    fn trust_as_runtime(&self, name: &RegistryName, transport: &RegistryTransport) {
        if let Some(authorities) = self.authorities.clone() {
            transport.pool.trust_as_runtime(RuntimeTrust {
                authorities,
                registry: name.clone(),
                endpoint: transport.origin.ping(),
            });
        }
    }

    /// Creates one registry's client. `pool` shares connections with other registries.
    pub(super) fn inner(
        &self,
        name: &RegistryName,
        setup: UpstreamSetup,
        pool: Option<&GuardedConnectionPool>,
        counts: PerRegistryMetrics,
    ) -> Result<RegistryClient, UpstreamError> {
        let endpoint = |setup: &UpstreamSetup, is_cache| {
            let transport = RegistryTransport::new(
                setup,
                pool.map(GuardedConnectionPool::shared),
                counts.clone(),
            )
            .map_err(|fault| UpstreamError::new(name, fault))?;
            self.trust_as_runtime(name, &transport);
            Ok(Endpoint::new(
                setup,
                transport,
                is_cache,
                HealthOwner::new(name, &self.health),
                self.shutdown.cancellation(),
            ))
        };
        let registry = endpoint(&setup, false)?;
        let mirrors = setup
            .settings
            .mirrors
            .iter()
            .map(|url| endpoint(&setup.of_mirror(url), true));
        let mirrors = mirrors.collect::<Result<Vec<_>, UpstreamError>>()?;
        Ok(RegistryClient {
            name: name.clone(),
            service: RegistryService::new(&registry, &mirrors),
            registry,
            mirrors,
            setup,
        })
    }
}
