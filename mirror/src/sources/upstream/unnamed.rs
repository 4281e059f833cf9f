//! Registries that no setting names. A client has chosen the name, so they get less trust than those of the operator.
//!
//! They are never at a loopback, link-local or metadata address. A mirror may find them in a private network, as the runtime
//! beside it would. A seed has another place in the network and serves the whole cluster. So it contacts a private address only
//! for a registry that a program of its own machine has named, as with `darner up`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::Role;
use darner_proto::name::RegistryName;
use darner_service::config;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::error::{UpstreamError, UpstreamFault};
use super::setup::UpstreamSetup;
use super::table::UpstreamTable;
use super::wildcard::{MAX_CACHED_CLIENTS, Wildcard};
use super::{Upstream, Upstreams};

/// After a failed first contact, requests fail at once for this long. Runtimes then lose no time before they try the registry.
const FAILED_CONTACT_PAUSE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct UnnamedRegistries {
    role: Role,
    public: Wildcard,
    private: Wildcard,
    /// What programs of this machine have named, the latest last.
    local: Mutex<VecDeque<RegistryName>>,
}

/// Whether a registry is known to be within this node's reach. Pure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstContact {
    /// It has answered, or the operator has named it.
    Made,
    Pending,
    FailedUntil(Instant),
}

impl UnnamedRegistries {
    pub(super) fn wildcard(&self, name: &RegistryName) -> &Wildcard {
        if self.role == Role::Seed && !self.local.lock().contains(name) {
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
        }));
        self.put(table);
        Ok(self)
    }

    /// Whether a setting names the registry, or it is built in.
    pub fn is_named(&self, name: &RegistryName) -> bool {
        let table = self.table();
        table.registries.contains_key(name) || table.wildcard(name).is_some()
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

impl Upstream {
    /// Whether no setting names the registry, and it has never answered this node. It may need settings.
    pub fn is_out_of_reach(&self) -> bool {
        *self.inner.registry.requester.contact.lock() != FirstContact::Made
    }
}

impl FirstContact {
    pub(super) fn check(self, now: Instant) -> Result<(), UpstreamFault> {
        match self {
            Self::FailedUntil(until) if now < until => Err(UpstreamFault::NeverAnswered),
            _ => Ok(()),
        }
    }

    pub(super) fn record(&mut self, now: Instant, fault: Option<&UpstreamFault>) {
        *self = match fault {
            _ if *self == Self::Made => return,
            Some(
                UpstreamFault::Network(_) | UpstreamFault::Ended(..) | UpstreamFault::TimedOut(_),
            ) => Self::FailedUntil(now + FAILED_CONTACT_PAUSE),
            Some(
                UpstreamFault::ForbiddenAddress | UpstreamFault::Stopping | UpstreamFault::Full,
            ) => return,
            _ => Self::Made,
        };
    }
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;
    use darner_service::shutdown::ProcessShutdown;
    use http::StatusCode;

    use super::*;

    #[tokio::test]
    async fn a_seed_contacts_private_addresses_only_for_its_own_machine() {
        let name = "registry.corp.example".parse().unwrap();
        let admits = |upstreams: &Upstreams, host: &str| {
            let upstream = upstreams.get(&name).unwrap();
            let guard = upstream.inner.registry.requester.transport.pool.guard();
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
            all.admit_local(&name);
            assert!(admits(&all, "10.0.0.1"));
            for host in ["127.0.0.1", "[::1]", "169.254.169.254", "100.100.100.200"] {
                assert!(!admits(&all, host), "{host}");
            }
        }
    }

    #[test]
    fn only_a_registry_that_has_never_answered_is_paused() {
        let (now, silence) = (Instant::now(), UpstreamFault::TimedOut(Duration::ZERO));
        let mut contact = FirstContact::Pending;
        contact.record(now, Some(&silence));
        assert!(contact.check(now).is_err() && contact.check(now + FAILED_CONTACT_PAUSE).is_ok());
        contact.record(now, Some(&UpstreamFault::Status(StatusCode::UNAUTHORIZED)));
        contact.record(now, Some(&silence));
        assert_eq!(contact, FirstContact::Made);
    }
}
