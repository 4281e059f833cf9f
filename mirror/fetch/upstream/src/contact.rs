//! Whether this node can connect to the hosts of one registry: its own, its token service and its
//! storage.
//!
//! A runtime may have a proxy or an authority that the mirror lacks, and it asks the mirror again
//! for each layer. So when the name look-up, the connection or TLS has failed after a wait, the
//! host is *cut off*: a request waits only a few times as long as the host's answers usually took.
//! A probe goes on in its place, and any response ends the mark. Slow responses and HTTP statuses
//! cut no host off.
//!
//! A host that has never answered may be behind a firewall. Its requests fail at once, unless held
//! content would then be served. The refusal that a client gets names the cause.

mod failure;
mod problems;
mod state;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use darner_service::backoff::Pauses;
use darner_service::telemetry::with_causes;
use http::Method;
use parking_lot::Mutex;
use reqwest::Request;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use url::Url;

use super::clients::GuardedConnectionPool;
use super::error::UpstreamFault;
use super::metrics::UpstreamRequestKind;
use super::{Upstream, timeouts};
use crate::request::RegistryRequest;
use crate::status::MissingHost;
use state::{ContactState, FailedAttempt};

pub(super) use failure::{ConnectCause, is_of_tls};
pub(super) use problems::ReportedHosts;

/// Token services and storage hosts of one registry.
const MAX_OTHER_HOSTS: usize = 16;
/// Between probes that no request has started.
const PROBE_PAUSES: Pauses = Pauses::new(Duration::from_secs(2), Duration::from_secs(30));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostRole {
    Registry,
    TokenService,
    /// Any host that the registry redirects to.
    Storage,
}

/// The fault of a request that has got no connection.
#[derive(Debug, thiserror::Error)]
#[error("{attempt}")]
pub(super) struct ConnectFailure {
    pub(super) attempt: FailedAttempt,
    pub(super) role: HostRole,
    /// Whether the host has ever answered this process.
    pub(super) was_reached: bool,
    /// Whether the host has only just begun to fail.
    pub(super) is_new: bool,
    pub(super) is_cut_off: bool,
}

#[derive(Debug)]
pub(crate) struct HostContacts {
    registry: Arc<HostContact>,
    /// The most recently used first.
    others: Mutex<VecDeque<Arc<HostContact>>>,
}

#[derive(Debug)]
pub(crate) struct HostContact {
    role: HostRole,
    /// What a probe requests.
    url: Url,
    pool: GuardedConnectionPool,
    state: Mutex<ContactState>,
    /// The task that probes holds the only permit.
    prober: Arc<Semaphore>,
    refusals: Notify,
}

impl HostContacts {
    /// `api` is the registry's `/v2/`.
    pub(super) fn new(api: Url, pool: &GuardedConnectionPool) -> Self {
        Self {
            registry: HostContact::new(HostRole::Registry, api, pool),
            others: Mutex::default(),
        }
    }

    /// The host of a request.
    pub(super) fn of(&self, url: &Url, kind: UpstreamRequestKind) -> Arc<HostContact> {
        let origin = url.origin();
        if origin == self.registry.url.origin() {
            return self.registry.clone();
        }
        let mut others = self.others.lock();
        let at = others.iter().position(|one| one.url.origin() == origin);
        let contact = at.and_then(|at| others.remove(at)).unwrap_or_else(|| {
            let role = match kind {
                UpstreamRequestKind::Token => HostRole::TokenService,
                _ => HostRole::Storage,
            };
            // The rest of the URL may be a signature.
            let mut root = url.clone();
            root.set_path("/");
            root.set_query(None);
            HostContact::new(role, root, &self.registry.pool)
        });
        others.push_front(contact.clone());
        others.truncate(MAX_OTHER_HOSTS);
        contact
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.registry.state.lock().is_cut_off()
    }

    pub(super) fn missing(&self) -> Option<MissingHost> {
        let contact = self.failing()?;
        let is_reported = contact.state.lock().is_reported(Instant::now());
        match contact.role {
            HostRole::TokenService => Some(MissingHost::TokenService),
            HostRole::Storage if is_reported && !contact.was_reached() => {
                Some(MissingHost::Storage)
            }
            HostRole::Storage | HostRole::Registry => None,
        }
    }

    /// How long a request by digest waits for a registry that is probably down.
    pub(super) fn short_wait(&self) -> Duration {
        self.registry.state.lock().short_wait(false)
    }

    pub(super) fn responded_at(&self) -> Option<Instant> {
        self.registry.state.lock().answered_at()
    }

    /// The registry's own host if its last connection has failed, else another such host.
    pub(crate) fn failing(&self) -> Option<Arc<HostContact>> {
        let others = self.others.lock();
        let mut all = std::iter::once(&self.registry).chain(others.iter());
        all.find(|one| one.failure().is_some()).cloned()
    }
}

impl HostContact {
    fn new(role: HostRole, url: Url, pool: &GuardedConnectionPool) -> Arc<Self> {
        Arc::new(Self {
            role,
            url,
            pool: pool.clone(),
            state: Mutex::default(),
            prober: Arc::new(Semaphore::new(1)),
            refusals: Notify::new(),
        })
    }

    /// Fails if the host is not worth a wait. Otherwise returns a future, which has a fault if the
    /// request should give up. A download never gives up on a host that has answered before, since
    /// its pull has begun.
    pub(super) fn admit(
        self: &Arc<Self>,
        request: Option<&RegistryRequest>,
    ) -> Result<impl Future<Output = Option<UpstreamFault>>, UpstreamFault> {
        let mut wait = None;
        if let Some(fault) = self.cut_off() {
            self.keep_probing();
            self.refusals.notify_waiters();
            if !self.was_reached() && !request.is_some_and(|it| it.has_substitute) {
                return Err(fault);
            }
            if request.is_none_or(|it| it.download.is_none()) {
                wait = Some(
                    self.state
                        .lock()
                        .short_wait(request.is_none_or(RegistryRequest::is_for_tag)),
                );
            }
        }
        Ok(async move {
            sleep(wait?).await;
            self.cut_off()
        })
    }

    fn cut_off(&self) -> Option<UpstreamFault> {
        let attempt = self.state.lock().refuse(Instant::now())?;
        Some(UpstreamFault::Connect(self.failure_of(attempt)))
    }

    pub(super) fn answered(&self, sent_at: Instant) {
        let mut state = self.state.lock();
        state.answered(Instant::now());
        state.took(sent_at.elapsed());
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.state.lock().answered_at() >= Some(since)
    }

    /// The fault for a request that was sent at `since`, if a connection has failed later and the
    /// host has not answered.
    pub(super) fn fault_since(&self, since: Instant) -> Option<UpstreamFault> {
        let attempt = self.state.lock().failure_since(since)?;
        Some(UpstreamFault::Connect(self.failure_of(attempt)))
    }

    /// Records a probe whose time has run out. A host that hangs is not cut off, since it accepts
    /// connections.
    pub(super) fn timed_out(self: &Arc<Self>, began_at: Instant, has_connected: bool) {
        if has_connected {
            return self.state.lock().forget_failure();
        }
        let attempt = FailedAttempt {
            cause: ConnectCause::Silence,
            is_timeout: true,
            detail: "the name look-up, the connection or the TLS handshake has timed out".into(),
        };
        self.state.lock().failed(began_at, Instant::now(), attempt);
        self.keep_probing();
    }

    /// Records the fault of a request that has got no response, and returns the fault for its
    /// caller.
    pub(super) fn failed(
        self: &Arc<Self>,
        began_at: Instant,
        fault: UpstreamFault,
    ) -> UpstreamFault {
        let Some(attempt) = self.record(began_at, &fault) else {
            return fault;
        };
        match self.failure_of(attempt) {
            // Some servers hang up on `HEAD` alone, so the caller must see this fault.
            failure if failure.is_new && matches!(fault, UpstreamFault::Ended(..)) => fault,
            failure => UpstreamFault::Connect(failure),
        }
    }

    /// `None` if the fault is not that of a connection.
    pub(super) fn record(
        self: &Arc<Self>,
        began_at: Instant,
        fault: &UpstreamFault,
    ) -> Option<FailedAttempt> {
        let attempt = match fault {
            UpstreamFault::Network(error) if error.is_connect() => FailedAttempt {
                cause: ConnectCause::of(error, self.pool.uses_proxy_for(&self.url)),
                is_timeout: error.is_timeout(),
                detail: with_causes(error).into(),
            },
            // With TLS 1.3 a server refuses the client's certificate after the handshake.
            UpstreamFault::Ended(..) if !self.was_reached() => FailedAttempt {
                cause: ConnectCause::Handshake,
                is_timeout: false,
                detail: format!("it {}", with_causes(fault)).into(),
            },
            _ => return None,
        };
        self.state
            .lock()
            .failed(began_at, Instant::now(), attempt.clone());
        self.keep_probing();
        Some(attempt)
    }

    fn failure_of(&self, attempt: FailedAttempt) -> ConnectFailure {
        let is_new = self.state.lock().is_new_failure(Instant::now());
        let is_cut_off = self.state.lock().is_cut_off();
        ConnectFailure {
            is_cut_off,
            attempt,
            role: self.role,
            was_reached: self.was_reached(),
            is_new,
        }
    }

    fn was_reached(&self) -> bool {
        self.state.lock().answered_at().is_some()
    }

    /// Whether it is another host than the registry's, and not known to accept connections.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.role != HostRole::Registry && (!self.was_reached() || self.failure().is_some())
    }

    /// Why the last connection has failed, and whether the host has ever answered.
    pub(crate) fn failure(&self) -> Option<(ConnectCause, bool)> {
        let state = self.state.lock();
        Some((state.cause()?, state.answered_at().is_some()))
    }

    fn needs_probes(&self) -> bool {
        self.state.lock().needs_probes(Instant::now())
    }

    fn keep_probing(self: &Arc<Self>) {
        if self.needs_probes()
            && let Ok(permit) = self.prober.clone().try_acquire_owned()
        {
            let contact = self.clone();
            #[allow(
                clippy::disallowed_methods,
                reason = "a stopping process must not wait for it, and it ends with its host"
            )]
            tokio::spawn(async move {
                contact.probe_while_needed().await;
                drop(permit);
            });
        }
    }

    async fn probe_while_needed(self: Arc<Self>) {
        let mut pause = Duration::ZERO;
        loop {
            pause = PROBE_PAUSES.after(pause);
            let _ = timeout(pause, self.refusals.notified()).await;
            // This task alone holds a host that was evicted, or whose settings have changed.
            if Arc::strong_count(&self) == 1 || !self.needs_probes() {
                return self.state.lock().forget_failure();
            }
            Box::pin(self.probe()).await;
        }
    }

    async fn probe(self: &Arc<Self>) {
        let (began_at, request) = (Instant::now(), Request::new(Method::GET, self.url.clone()));
        let Ok(clients) = self.pool.clients() else {
            return;
        };
        let client = clients.at(self.role == HostRole::Registry);
        let still_fails = match timeout(timeouts::PROBE, client.execute(request)).await {
            Ok(Ok(_)) => return self.answered(began_at),
            Ok(Err(error)) => {
                self.record(began_at, &UpstreamFault::network(error))
                    .is_some()
                    || self.failure() == Some((ConnectCause::Handshake, false))
            }
            Err(_) => false,
        };
        if !still_fails {
            self.state.lock().forget_failure();
        }
    }
}

impl Upstream {
    pub(crate) fn contacts(&self) -> &HostContacts {
        &self.inner.registry.transport.failures.hosts
    }

    /// Another node has read from the storage host that this one [lacks](MissingHost::Storage).
    pub fn forget_lack_of_storage(&self) {
        let contacts = self.contacts();
        if contacts.missing() == Some(MissingHost::Storage)
            && let Some(contact) = contacts.failing()
        {
            contact.state.lock().forget_failure();
        }
    }
}
