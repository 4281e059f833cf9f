//! All that callers can learn of a registry's recent failures. It may shorten a wait, and never
//! stands in for an answer.

use std::time::Duration;

use darner_proto::name::RepositoryName;
use tokio::time::Instant;

use crate::contact::ConnectCause;
use crate::health::TrafficEvent;
use crate::{RegistryHealth, Upstream};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryStatus {
    is_cut_off: bool,
    /// When the registry's own host last sent this node a response, be it a redirect or a
    /// challenge.
    pub responded_at: Option<Instant>,
    /// The same without 404, which a gateway without a route also sends.
    pub routed_at: Option<Instant>,
    /// When the registry last served or refused this node a manifest or a blob. Challenges and
    /// probes do not count.
    pub served_at: Option<Instant>,
    /// When the registry last took longer than a probe waits, and still responded in time for a
    /// client.
    pub responded_late_at: Option<Instant>,
    /// Whether the repository's last request has had no response for five seconds, or the
    /// registry's host is cut off.
    pub is_silent: bool,
    /// The rest of the longest `Retry-After` for the repository.
    pub limited_for: Duration,
    pub missing_host: Option<MissingHost>,
    /// Whether no setting names the registry, and it has never answered this node. It may need
    /// settings.
    pub is_out_of_reach: bool,
    /// The verdict of the last [probe](Upstream::probe), however old.
    pub health: RegistryHealth,
    /// Whether a probe has found a failure since the last request that succeeded.
    pub is_failing: bool,
    /// Whether it has ever sent this node content or a challenge, also before a restart.
    pub has_answered: bool,
}

/// A host that this node cannot connect to, although it can connect to the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingHost {
    /// A runtime may have a route there.
    TokenService,
    /// It has never answered this node, and a client was refused because of that.
    Storage,
}

impl RegistryStatus {
    /// Whether connections to the registry's own host fail after a wait.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }
}

impl Upstream {
    /// The hub needs no repository.
    pub fn status(&self, repository: Option<&RepositoryName>) -> RegistryStatus {
        let transport = &self.inner.registry.transport;
        let (failures, hosts) = (&transport.failures, &transport.failures.hosts);
        let repository = repository.map(|name| transport.origin.repository(name));
        let repository = repository.unwrap_or_default();
        let (is_cut_off, responded_at) = (hosts.is_cut_off(), hosts.responded_at());
        let events = [TrafficEvent::ContentServed, TrafficEvent::ContentRefused];
        let [served_at, refused_at] = events.map(|it| transport.traffic.last(it));
        RegistryStatus {
            is_cut_off,
            served_at: served_at.max(refused_at),
            responded_at,
            responded_late_at: transport.traffic.last(TrafficEvent::AnsweredLate),
            routed_at: transport.traffic.last(TrafficEvent::HostAnswered),
            is_silent: is_cut_off || failures.is_silent(&repository),
            limited_for: failures.limited_for(&repository),
            missing_host: hosts.missing(),
            is_out_of_reach: self.inner.setup.is_unnamed && responded_at.is_none(),
            health: self.inner.registry.health.last(),
            is_failing: self.inner.registry.health.is_failing(served_at),
            has_answered: self.inner.registry.health.has_answered(),
        }
    }

    /// Whether this node asks the address that a runtime would ask by default, without a proxy or a
    /// cache.
    pub fn is_asked_directly(&self) -> bool {
        let transport = &self.inner.registry.transport;
        self.inner.mirrors.is_empty()
            && transport.origin.is_default()
            && !transport.pool.uses_proxy_for(&transport.origin.ping())
    }

    /// Whether a failed request shows that the registry needs an entry in the settings. A node that
    /// has joined during an outage has never reached the registry either. So unless TLS has failed,
    /// that takes a sign that it `works_for_runtime`.
    pub fn needs_settings(&self, has_timed_out: bool, works_for_runtime: bool) -> bool {
        use ConnectCause::{ExpiredCertificate, Proxy, Refused, Silence, UnknownName};
        let status = self.status(None);
        let cause = self.contacts().failing().and_then(|it| it.failure());
        let may_be_outage = cause.map_or(has_timed_out, |(cause, _)| {
            matches!(
                cause,
                UnknownName | Silence | Refused | ExpiredCertificate | Proxy
            )
        });
        status.is_out_of_reach && (!may_be_outage || works_for_runtime && !status.has_answered)
    }
}
