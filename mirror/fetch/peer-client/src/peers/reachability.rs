//! Which nodes this node cannot reach.
//!
//! A request can be slow because the registry behind the node is, so a node is judged by a *ping*:
//! a request on a new connection that nodes of every version answer from memory, with 404. Requests
//! to a node that does not answer its ping fail at once, until a later ping gets through. Requests
//! to a node that refuses connections are still sent, since they cost no time. While this node
//! receives pieces, its link may be full and lose pings, so silence must last longer to count.
//!
//! A node is pinged when it has not responded for half a second, and has 1.5 s to answer. A request
//! in an outage has no other source to fall back to, so it gives the ping two seconds.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId};
use darner_proto::peer::PATH_PREFIX;
use darner_proto::scheduler::PingFailure;
use darner_proto::timeouts;
use darner_service::backoff::Pauses;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{ConnectError, Connector};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{PeerError, head};

/// Between pings of one node.
const PAUSE: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(4));
/// A node that nothing has asked about for this long is no longer pinged.
const FORGET_AFTER: Duration = Duration::from_secs(120);
/// How often all of a group are pinged because one of them cannot be reached.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How long the link counts as full after a response with pieces, and how long a node must be
/// silent meanwhile.
const FULL_LINK_FOR: Duration = Duration::from_secs(2);
const SILENCE_ON_FULL_LINK: Duration = Duration::from_secs(15);
/// Nodes that are pinged at a time. Requests to further ones have only their own timeouts.
const MAX_PINGED: usize = 256;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct Reachability {
    connector: Connector,
    shutdown: ProcessShutdown,
    hosts: Arc<Mutex<PingedHosts>>,
    returning_nodes: watch::Sender<()>,
}

/// Each entry has a task that pings the host, and removes the entry in the end.
#[derive(Debug, Default)]
struct PingedHosts {
    by_id: HashMap<HostId, PingedHost>,
    swept_at: Option<Instant>,
    pieces_at: Option<Instant>,
}

#[derive(Debug)]
struct PingedHost {
    address: String,
    state: watch::Sender<PingState>,
    used_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PingState {
    Sent,
    Answered,
    Failing(Unreachable),
}

/// Why a node cannot be reached, and since when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unreachable {
    pub failure: PingFailure,
    pub since: Instant,
}

impl Unreachable {
    /// Whether it has lasted too long for a process that restarts. Silence has taken that long to
    /// notice.
    pub fn is_confirmed(&self) -> bool {
        self.failure == PingFailure::Silent || self.since.elapsed() >= timeouts::PING
    }
}

impl PingState {
    fn unreachable(self) -> Option<Unreachable> {
        match self {
            Self::Failing(unreachable) => Some(unreachable),
            Self::Sent | Self::Answered => None,
        }
    }

    /// A response to any other request outweighs a failed ping: the node is only busy.
    fn record(&mut self, result: Result<(), PingFailure>) {
        let since = self.unreachable().map_or_else(Instant::now, |it| it.since);
        *self = match (*self, result) {
            (Self::Answered, _) | (_, Ok(())) => Self::Answered,
            (_, Err(failure)) => Self::Failing(Unreachable { failure, since }),
        };
    }
}

impl PingedHosts {
    fn get(&mut self, host: &Host) -> Option<&watch::Sender<PingState>> {
        let pinged = self.by_id.get_mut(&host.id);
        let pinged = pinged.filter(|pinged| pinged.address == host.address)?;
        pinged.used_at = Instant::now();
        Some(&pinged.state)
    }
}

impl Reachability {
    pub(super) fn new(connector: Connector, shutdown: ProcessShutdown) -> Self {
        Self {
            connector,
            shutdown,
            hosts: Arc::default(),
            returning_nodes: watch::Sender::default(),
        }
    }

    /// `None` unless the last ping of `host` has failed.
    pub fn unreachable(&self, host: &Host) -> Option<Unreachable> {
        let mut hosts = self.hosts.lock();
        let is_link_full = hosts
            .pieces_at
            .is_some_and(|at| at.elapsed() < FULL_LINK_FOR);
        let unreachable = hosts.get(host)?.borrow().unreachable()?;
        let may_be_loss = is_link_full
            && unreachable.failure == PingFailure::Silent
            && unreachable.since.elapsed() < SILENCE_ON_FULL_LINK;
        (!may_be_loss).then_some(unreachable)
    }

    /// Whether `host` is known to be unreachable for more than a moment.
    pub fn is_cut_off_from(&self, host: &Host) -> bool {
        self.unreachable(host).is_some_and(|it| it.is_confirmed())
    }

    /// The same for all `hosts`; `false` if there are none. If it holds for some, the others are
    /// pinged.
    pub fn is_cut_off_from_all<'a>(&self, hosts: impl Iterator<Item = &'a Host> + Clone) -> bool {
        let cut_off = hosts.clone().filter(|host| self.is_cut_off_from(host));
        match cut_off.count() {
            0 => return false,
            count if count == hosts.clone().count() => return true,
            _ => {}
        }
        let mut pinged = self.hosts.lock();
        if (pinged.swept_at).is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            pinged.swept_at = Some(Instant::now());
            drop(pinged);
            hosts.for_each(|host| drop(self.start_pings(host)));
        }
        false
    }

    /// Pings `host`, unless that has just happened. `None` if too many nodes are being pinged.
    pub async fn ping(&self, host: &Host) -> Option<Result<(), PingFailure>> {
        let mut state = self.start_pings(host)?;
        let state = state.wait_for(|state| *state != PingState::Sent).await;
        let unreachable = state.ok()?.unreachable();
        Some(unreachable.map_or(Ok(()), |it| Err(it.failure)))
    }

    /// Pings `host` after a moment, and again while it answers: it may fall silent at any time.
    pub async fn until_silent(&self, host: &Host) {
        self.until_silent_for(host, Duration::ZERO).await;
    }

    async fn until_silent_for(&self, host: &Host, grace: Duration) {
        loop {
            match self.silent_since(host) {
                Some(since) if since.elapsed() >= grace => return,
                Some(since) => sleep_until(since + grace).await,
                None => {
                    sleep(timeouts::PING_AFTER).await;
                    self.ping(host).await;
                }
            }
        }
    }

    fn silent_since(&self, host: &Host) -> Option<Instant> {
        let unreachable = self.unreachable(host)?;
        (unreachable.failure == PingFailure::Silent).then_some(unreachable.since)
    }

    /// Changes whenever a node that could not be reached answers again.
    pub fn watch_returning_nodes(&self) -> watch::Receiver<()> {
        self.returning_nodes.subscribe()
    }

    /// Records that `host` has responded to a request for pieces.
    pub(super) fn sent_pieces(&self, host: &Host) {
        self.hosts.lock().pieces_at = Some(Instant::now());
        self.responded(host);
    }

    /// Records that `host` is alive, whatever its pings say.
    pub fn responded(&self, host: &Host) {
        if let Some(state) = self.hosts.lock().get(host) {
            self.record(state, Ok(()));
        }
    }

    fn record(&self, state: &watch::Sender<PingState>, result: Result<(), PingFailure>) {
        let was_failing = state.borrow().unreachable().is_some();
        state.send_modify(|state| state.record(result));
        if was_failing && result.is_ok() {
            self.returning_nodes.send_replace(());
        }
    }

    /// Waits for the response to a request for as long as `host` answers pings, and for `grace`
    /// after one has failed.
    pub(super) async fn guard<T>(
        &self,
        host: &Host,
        grace: Duration,
        request: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        if self
            .silent_since(host)
            .is_some_and(|it| it.elapsed() >= grace)
        {
            return Err(PeerError::NoPing);
        }
        let response = tokio::select! {
            biased;
            response = request => response,
            () = self.until_silent_for(host, grace) => return Err(PeerError::NoPing),
        };
        match &response {
            Ok(_) => self.responded(host),
            Err(_) => drop(self.start_pings(host)),
        }
        response
    }

    fn start_pings(&self, host: &Host) -> Option<watch::Receiver<PingState>> {
        let mut hosts = self.hosts.lock();
        if let Some(state) = hosts.get(host) {
            return Some(state.subscribe());
        }
        if hosts.by_id.len() >= MAX_PINGED {
            return None;
        }
        let (state, watched) = watch::channel(PingState::Sent);
        let pinged = PingedHost {
            address: host.address.clone(),
            state: state.clone(),
            used_at: Instant::now(),
        };
        hosts.by_id.insert(host.id.clone(), pinged);
        let (this, host) = (self.clone(), host.clone());
        self.shutdown.spawn(async move {
            tokio::select! {
                () = this.ping_until_answered(&host, &state) => {}
                () = this.shutdown.draining() => {}
            }
            let is_other = |pinged: &PingedHost| !pinged.state.same_channel(&state);
            this.hosts.lock().by_id.retain(|_, pinged| is_other(pinged));
        });
        Some(watched)
    }

    async fn ping_until_answered(&self, host: &Host, state: &watch::Sender<PingState>) {
        let (mut pause, mut is_logged) = (PAUSE.first, false);
        loop {
            let mut ping = pin!(self.send_ping(host));
            // A late answer counts too, so that a busy node is used again at once.
            for _ in 0..2 {
                let result = timeout(timeouts::PING, &mut ping).await;
                let result = result.ok();
                self.record(state, result.unwrap_or(Err(PingFailure::Silent)));
                if result.is_some() {
                    break;
                }
            }
            let unreachable = state.borrow().unreachable();
            if let Some(it) = unreachable.filter(|it| it.is_confirmed() && !is_logged) {
                is_logged = true;
                tracing::warn!(host = %host.id, address = host.address, why = %it.failure, "a node cannot be reached; check the firewalls in between and the address that it advertises");
            }
            // After an answer the entry stays for one pause, which limits the rate of pings.
            sleep(unreachable.map_or(PAUSE.first, |_| pause)).await;
            pause = PAUSE.after(pause);
            let is_answered = *state.borrow() == PingState::Answered;
            if is_answered && is_logged {
                tracing::info!(host = %host.id, "a node can be reached again");
            }
            if is_answered || !self.is_in_use(host, state) {
                return;
            }
        }
    }

    fn is_in_use(&self, host: &Host, state: &watch::Sender<PingState>) -> bool {
        let hosts = self.hosts.lock();
        hosts.by_id.get(&host.id).is_some_and(|pinged| {
            pinged.state.same_channel(state) && pinged.used_at.elapsed() < FORGET_AFTER
        })
    }

    async fn send_ping(&self, host: &Host) -> Result<(), PingFailure> {
        let connector = self.connector.clone().only(host.id.clone());
        let opened = connector.open(&host.address).await;
        let mut stream = opened.map_err(|error| match error {
            ConnectError::Timeout => PingFailure::Silent,
            ConnectError::Another(_) => PingFailure::AnotherNode,
            ConnectError::Tls(_) | ConnectError::Refused(_) => PingFailure::NotAMember,
            _ => PingFailure::NoConnection,
        })?;
        let path = format!("{PATH_PREFIX}/ping");
        let request = head::request(&host.address, &path, &HeaderMap::new());
        let exchange = async {
            stream.write_all(&request).await?;
            stream.flush().await?;
            // All of a short response, or closing would reset the connection.
            stream.read(&mut [0; 512]).await
        };
        match exchange.await {
            Ok(1..) => Ok(()),
            _ => Err(PingFailure::NotAMember),
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::{MockResponse, MockServer, host};
    use darner_proto::id::Role;
    use darner_service_identity::{PeerRole, ProcessIdentity, Protocol};
    use tokio::net::TcpListener;

    use super::*;

    fn reachability() -> Reachability {
        let identity = ProcessIdentity::insecure(&Default::default());
        let connector = identity.connector(Protocol::Http1, PeerRole::NODES);
        Reachability::new(connector, ProcessShutdown::default())
    }

    fn host_at(name: &str, address: std::net::SocketAddr) -> Host {
        Host {
            address: address.to_string(),
            ..host(name, Role::Seed)
        }
    }

    #[tokio::test]
    async fn a_slow_request_goes_on_while_the_node_answers_pings() {
        let server = MockServer::start(|_| MockResponse::refusal(404));
        let (reachability, slow) = (reachability(), host_at("slow", server.address()));
        let request = async {
            sleep(timeouts::PING_AFTER + timeouts::PING + PAUSE.first / 4).await;
            Ok(())
        };
        assert!(
            reachability
                .guard(&slow, Duration::ZERO, request)
                .await
                .is_ok()
        );
        assert!((1..=3).contains(&server.seen().len()));
    }

    #[tokio::test]
    async fn a_silent_node_costs_one_wait_and_is_used_again_when_it_answers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = host_at("silent", listener.local_addr().unwrap());
        let reachability = reachability();
        let waited = reachability.guard::<()>(&silent, Duration::ZERO, std::future::pending());
        assert!(matches!(waited.await, Err(PeerError::NoPing)));
        let unsent = reachability
            .guard(&silent, Duration::ZERO, async { Ok(()) })
            .await;
        assert!(matches!(unsent, Err(PeerError::NoPing)));
        let last_resort =
            reachability.guard::<()>(&silent, PAUSE.first / 2, std::future::pending());
        assert!(matches!(last_resort.await, Err(PeerError::NoPing)));
        assert!(reachability.silent_since(&silent).unwrap() + PAUSE.first / 2 <= Instant::now());
        let returns = reachability.watch_returning_nodes();
        assert!(reachability.is_cut_off_from_all([&silent].into_iter()));
        assert!(!reachability.is_cut_off_from_all([].into_iter()));
        reachability.sent_pieces(&host("other", Role::Mirror));
        assert_eq!(reachability.unreachable(&silent), None);
        reachability.hosts.lock().pieces_at = None;
        assert!(!returns.has_changed().unwrap());
        let mut connections = Vec::new();
        while reachability.unreachable(&silent).is_some() {
            if let Ok(accepted) = timeout(PAUSE.first / 10, listener.accept()).await {
                let mut stream = accepted.unwrap().0;
                let _ = stream.write_all(b"HTTP/1.1 404 Not Found\r\n\r\n").await;
                connections.push(stream);
            }
        }
        assert!(returns.has_changed().unwrap());
        assert!(
            reachability
                .guard(&silent, Duration::ZERO, async { Ok(()) })
                .await
                .is_ok()
        );
    }

    #[tokio::test]
    async fn a_node_that_refused_is_still_asked_and_the_pinged_nodes_are_bounded() {
        let (reachability, gone) = (reachability(), host("gone", Role::Seed));
        let failure = Err(PingFailure::NoConnection);
        assert_eq!(reachability.ping(&gone).await, Some(failure));
        assert!(
            reachability
                .guard(&gone, Duration::ZERO, async { Ok(()) })
                .await
                .is_ok()
        );
        assert_eq!(reachability.unreachable(&gone), None);
        for number in 0..2 * MAX_PINGED {
            reachability.start_pings(&host(&format!("m-{number}"), Role::Mirror));
        }
        assert_eq!(reachability.hosts.lock().by_id.len(), MAX_PINGED);
    }
}
