//! Registries that no setting names. A client has chosen the name, so they get less trust than
//! those of the operator.
//!
//! They are never at a loopback, link-local or metadata address. A mirror may find them in a
//! private network, as the runtime beside it would. A seed has another place in the network and
//! serves the whole cluster. So it contacts a private address only for a registry that a program of
//! its own machine has named, as with `darner up`, or that an operator's job or pin has named.
//!
//! Only the clients of a loopback listener may name such a registry.

use std::collections::VecDeque;
use std::sync::Arc;

use darner_proto::id::Role;
use darner_proto::name::RegistryName;
use darner_service_settings::config;
use parking_lot::Mutex;

use super::Upstreams;
use super::error::UpstreamError;
use super::setup::UpstreamSetup;
use super::table::UpstreamTable;
use super::wildcard::{MAX_CACHED_CLIENTS, Wildcard};

#[derive(Debug)]
pub(super) struct UnnamedRegistries {
    role: Role,
    public: Wildcard,
    private: Wildcard,
    /// What operators and programs of this machine have named, the latest last.
    local: Mutex<VecDeque<RegistryName>>,
    /// One entry for each [`OperatorAdmission`].
    on_trial: Mutex<Vec<RegistryName>>,
}

struct OperatorAdmission<'a> {
    upstreams: &'a Upstreams,
    unnamed: Arc<UnnamedRegistries>,
    name: &'a RegistryName,
}

impl Drop for OperatorAdmission<'_> {
    fn drop(&mut self) {
        let upstream = self.upstreams.get(self.name);
        if upstream.is_some_and(|it| !it.status(None).is_out_of_reach) {
            self.upstreams.admit_local(self.name);
        }
        let mut on_trial = self.unnamed.on_trial.lock();
        if let Some(at) = on_trial.iter().position(|it| it == self.name) {
            on_trial.swap_remove(at);
        }
    }
}

impl UnnamedRegistries {
    pub(super) fn wildcard(&self, name: &RegistryName) -> &Wildcard {
        if self.role == Role::Seed
            && !self.on_trial.lock().contains(name)
            && !self.local.lock().contains(name)
        {
            &self.public
        } else {
            &self.private
        }
    }
}

impl Upstreams {
    /// Adds all registries that nothing else covers, with the defaults of `role`.
    pub fn with_unnamed(self, role: Role) -> Result<Self, UpstreamError> {
        let wildcard = |private| {
            let mut setup = UpstreamSetup::from(&config::of_unlisted(role));
            (setup.settings.private, setup.is_unnamed) = (Some(private), true);
            Wildcard::new(setup)
        };
        let mut table = UpstreamTable::clone(&self.table());
        table.unnamed = Some(Arc::new(UnnamedRegistries {
            role,
            public: wildcard(false)?,
            private: wildcard(true)?,
            local: Mutex::default(),
            on_trial: Mutex::default(),
        }));
        self.put(table);
        Ok(self)
    }

    /// Whether a setting names the registry, or it is built in.
    pub fn is_named(&self, name: &RegistryName) -> bool {
        let table = self.table();
        table.registries.contains_key(name) || table.wildcard(name).is_some()
    }

    /// Whether an entry has exactly this name, and not only a pattern that matches it.
    pub fn has_entry(&self, name: &RegistryName) -> bool {
        self.table().registries.contains_key(name)
    }

    /// Admits a registry that an operator has named until the result is dropped, and from then on
    /// if it has answered. A seed that cannot reach it thus declines it again, and leaves it to the
    /// mirrors.
    #[must_use]
    pub fn admit_for_operator<'a>(&'a self, name: &'a RegistryName) -> impl Send + 'a {
        self.table().unnamed.clone().map(|unnamed| {
            unnamed.on_trial.lock().push(name.clone());
            OperatorAdmission {
                upstreams: self,
                unnamed,
                name,
            }
        })
    }

    /// Notes that a program of this machine has asked for this registry.
    pub fn admit_local(&self, name: &RegistryName) {
        let table = self.table();
        let Some(unnamed) = table.unnamed.as_ref().filter(|_| !self.is_named(name)) else {
            return;
        };
        let mut local = unnamed.local.lock();
        local.retain(|other| other != name);
        if local.len() == MAX_CACHED_CLIENTS {
            local.pop_front();
        }
        local.push_back(name.clone());
    }
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;
    use darner_service::shutdown::ProcessShutdown;

    use super::*;

    #[tokio::test]
    async fn a_seed_contacts_private_addresses_only_for_operators_and_its_own_machine() {
        let name = "registry.corp.example".parse().unwrap();
        let admits = |upstreams: &Upstreams, host: &str| {
            let upstream = upstreams.get(&name).unwrap();
            let guard = upstream.inner.registry.transport.pool.guard();
            guard
                .check(&format!("https://{host}/").parse().unwrap())
                .is_ok()
        };
        for role in [Role::Seed, Role::Mirror] {
            let all = Upstreams::new(
                &[],
                &MetricsRegistry::default(),
                &ProcessShutdown::default(),
            );
            let all = all.unwrap().with_unnamed(role).unwrap();
            assert!(all.has(&name) && !all.is_named(&name) && admits(&all, "203.0.113.1"));
            assert_eq!(admits(&all, "10.0.0.1"), role == Role::Mirror);
            let check_admitted = || {
                assert!(admits(&all, "10.0.0.1"));
                for host in ["127.0.0.1", "[::1]", "169.254.169.254", "100.100.100.200"] {
                    assert!(!admits(&all, host), "{host}");
                }
            };
            let (one, other) = (all.admit_for_operator(&name), all.admit_for_operator(&name));
            drop(one);
            check_admitted();
            drop(other);
            assert_eq!(admits(&all, "10.0.0.1"), role == Role::Mirror);
            all.admit_local(&name);
            check_admitted();
        }
    }
}
