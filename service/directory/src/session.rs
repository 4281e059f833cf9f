//! The connection to the manager. Registering with keep-alives and following the configuration run
//! independently, so that a node which cannot register still learns the schedulers.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use darner_proto::id::Host;
use darner_proto::manager::Configuration;
use darner_proto::wire::manager_client::ManagerClient;
use darner_proto::{PROTOCOL, wire};
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{PeerRole, ProcessIdentity, Protocol, is_refusal};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::holdings::ReportedHoldings;
use super::imports::ManagerImports;
use super::manager_problem::{ManagerProblem, StatusSummary};
use super::orders::Orders;
use super::pulls::{PullsReporter, ReportedPulls};
use super::stored_configuration::StoredConfiguration;
use super::{ClusterView, membership, successor};
use crate::own_address::AdvertisedHost;

/// The first pause after a failure. With [`MAX_BACKOFF`] and a jitter of up to as much again,
/// pauses are 100 ms to 5 s, which spreads the members of a restarted manager over seconds.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Pauses double up to this, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(2500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for the manager to deregister this host.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 pings, and how long one may stay unanswered.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest configuration: twice what the most schedulers and seeds with labels, the most
/// revocations and the most rules can fill.
const MAX_MESSAGE: usize = 6 << 20;
/// Limits for the keep-alive interval that the manager asks for.
const MIN_KEEP_ALIVE: Duration = Duration::from_millis(100);
const MAX_KEEP_ALIVE: Duration = Duration::from_secs(60);

/// The keep-alive interval while there are orders: people watch the progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

/// The current configuration, and where changes of it go.
#[derive(Debug)]
pub(super) struct KnownConfiguration {
    pub(super) configuration: Configuration,
    /// It was read from disk, without passwords, or was sent for an earlier address of this host.
    pub(super) is_provisional: bool,
    pub(super) published: Arc<watch::Sender<Arc<ClusterView>>>,
    pub(super) stored: Arc<StoredConfiguration>,
    pub(super) identity: ProcessIdentity,
}

#[derive(Debug)]
pub(super) struct ManagerSession {
    client: ManagerClient<Channel>,
    host: AdvertisedHost,
    channel: Channel,
    known: KnownConfiguration,
    links: ManagerLinks,
}

/// The state that [`super::Directory`] shares with the session.
#[derive(Debug, Clone, Default)]
pub(super) struct ManagerLinks {
    pub(super) orders: Orders,
    pub(super) holdings: ReportedHoldings,
    pub(super) pulls: ReportedPulls,
    /// `None` without a manager.
    pub(super) imports: Option<ManagerImports>,
    /// A problem with following the configuration.
    pub(super) following: ManagerProblem,
    /// A problem with being registered.
    pub(super) registration: ManagerProblem,
}

impl ManagerSession {
    pub(super) fn new(
        endpoint: &Endpoint,
        host: AdvertisedHost,
        known: KnownConfiguration,
        links: &mut ManagerLinks,
    ) -> Self {
        let connector = known.identity.connector(Protocol::Grpc, PeerRole::MANAGER);
        let channel = endpoint
            .clone()
            .http2_keep_alive_interval(PROBE_INTERVAL)
            .keep_alive_timeout(PROBE_INTERVAL)
            .tcp_nodelay(true)
            .connect_with_connector_lazy(host.follow_connections(connector));
        links.imports = Some(ManagerImports::new(channel.clone()));
        Self {
            client: ManagerClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            host,
            channel,
            known,
            links: links.clone(),
        }
    }

    /// Runs until the process drains, then deregisters.
    pub(super) fn run(self, shutdown: ProcessShutdown) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self {
                client,
                host: advertised,
                channel,
                mut known,
                links,
            } = self;
            let host = advertised.configured();
            let mut pulls = PullsReporter::new(&links.pulls, host, channel.clone());
            let running = async {
                tokio::join!(
                    attend(&client, &advertised, &mut known, &links),
                    advertised.follow_interfaces(),
                    links.holdings.report(channel, host),
                    pulls.report(),
                )
            };
            tokio::select! {
                () = shutdown.draining() => {}
                _ = running => {}
            }
            let has_running_pulls = pulls.flush().await;
            deregister(client, host).await;
            if has_running_pulls {
                pulls.report_last_pulls(&shutdown).await;
            }
        })
    }
}

/// Stays registered and follows the configuration, and begins both again when the host's address
/// changes.
async fn attend(
    client: &ManagerClient<Channel>,
    advertised: &AdvertisedHost,
    known: &mut KnownConfiguration,
    links: &ManagerLinks,
) {
    loop {
        let host = advertised.current(None);
        tokio::select! {
            // A request opens the connection that shows the address. Its response must not count if
            // that has changed.
            biased;
            () = advertised.until_moved(&host, None) => known.is_provisional = true,
            () = stay_registered(client.clone(), &host, links) => {}
            () = known.follow(client.clone(), &host, &links.following) => {}
        }
    }
}

/// Registers and sends keep-alives; registers again when either fails.
async fn stay_registered(mut client: ManagerClient<Channel>, host: &Host, links: &ManagerLinks) {
    let problem = &links.registration;
    let mut backoff = new_backoff();
    let mut is_first = true;
    loop {
        match register(&mut client, host).await {
            Ok(interval) => {
                tracing::info!(host = %host.id, role = %host.role, "registered with the manager");
                if std::mem::take(&mut is_first) {
                    tracing::info!(address = host.address, "advertising");
                }
                problem.clear();
                if keep_alive(&mut client, host, interval, links).await {
                    backoff = self::new_backoff();
                }
            }
            Err(status) => problem.set("registering with the manager failed", &status),
        }
        sleep(next_pause(&mut backoff)).await;
    }
}

async fn register(client: &mut ManagerClient<Channel>, host: &Host) -> Result<Duration, Status> {
    let request = wire::RegisterRequest {
        protocol: PROTOCOL,
        host: Some(host.into()),
    };
    let reply = with_timeout(client.register(request)).await?.into_inner();
    Ok(clamped_interval(reply.keep_alive_ms))
}

fn clamped_interval(keep_alive_ms: u32) -> Duration {
    Duration::from_millis(keep_alive_ms.into()).clamp(MIN_KEEP_ALIVE, MAX_KEEP_ALIVE)
}

/// Sends keep-alives until one fails or the manager does not know the host any more. Returns
/// whether any succeeded.
async fn keep_alive(
    client: &mut ManagerClient<Channel>,
    host: &Host,
    mut interval: Duration,
    ManagerLinks {
        orders,
        holdings,
        imports,
        ..
    }: &ManagerLinks,
) -> bool {
    let mut any = false;
    loop {
        sleep(if orders.any() {
            interval.min(BUSY_INTERVAL)
        } else {
            interval
        })
        .await;
        let request = wire::KeepAliveRequest {
            id: host.id.to_string(),
            role: wire::Role::from(host.role).into(),
            reports: orders.reports(),
            figures: orders.figures(),
            removed: orders.last_removed(),
            shortcomings: orders.shortcomings(),
            imports: imports.as_ref().and_then(ManagerImports::taken),
        };
        let sent = holdings.sent();
        match with_timeout(client.keep_alive(request)).await {
            Ok(reply) if reply.get_ref().known => {
                any = true;
                holdings.acknowledge(reply.get_ref().holdings, sent);
                let reply = reply.into_inner();
                interval = clamped_interval(reply.keep_alive_ms);
                imports.iter().for_each(|it| it.announce(reply.imports));
                orders.set_pins(reply.pins);
                orders.set_orders(reply.orders);
                orders.remove(reply.removals);
            }
            Ok(_) => {
                tracing::info!(host = %host.id, "the manager does not know this host any more");
                return any;
            }
            Err(status) => {
                tracing::debug!(status = %StatusSummary(&status), "keep-alive failed");
                return any;
            }
        }
    }
}

async fn deregister(mut client: ManagerClient<Channel>, host: &Host) {
    let request = wire::DeregisterRequest {
        id: host.id.to_string(),
        role: wire::Role::from(host.role).into(),
        for_good: false,
    };
    match timeout(DEREGISTER_TIMEOUT, client.deregister(request)).await {
        Ok(Ok(_)) => tracing::debug!(host = %host.id, "deregistered"),
        _ => {
            tracing::debug!(host = %host.id, "could not deregister; the manager will notice the missing keep-alives")
        }
    }
}

impl KnownConfiguration {
    /// Follows the configuration, and reconnects whenever the stream ends.
    async fn follow(
        &mut self,
        mut client: ManagerClient<Channel>,
        host: &Host,
        problem: &ManagerProblem,
    ) {
        let mut backoff = new_backoff();
        loop {
            let request = wire::WatchRequest {
                protocol: PROTOCOL,
                id: host.id.to_string(),
                known_version: self.configuration.version,
                host: Some(host.into()),
            };
            let end = match with_timeout(client.watch(request)).await {
                Ok(stream) => {
                    let mut stream = stream.into_inner();
                    self.read(&mut stream, || {
                        problem.clear();
                        backoff = self::new_backoff();
                    })
                    .await
                }
                Err(status) => status,
            };
            if is_refusal(&end) {
                self.identity.certificate_refused();
                problem.set("the manager refuses this process's certificate", &end);
            } else {
                problem.set(
                    "the manager is unreachable; the last configuration stays in use",
                    &end,
                );
            }
            sleep(next_pause(&mut backoff)).await;
        }
    }

    /// Applies configurations until the stream ends, and returns why it did.
    async fn read(
        &mut self,
        stream: &mut tonic::Streaming<wire::Configuration>,
        mut on_message: impl FnMut(),
    ) -> Status {
        loop {
            match stream.message().await {
                Ok(Some(message)) => match Configuration::try_from(message) {
                    Ok(configuration) => {
                        on_message();
                        self.offer(configuration).await;
                    }
                    Err(invalid) => return invalid.into(),
                },
                Ok(None) => return Status::unavailable("the manager ended the stream"),
                Err(status) => return status,
            }
        }
    }

    async fn offer(&mut self, new: Configuration) {
        let (held, offered) = (self.configuration.version, new.version);
        let Some(configuration) = successor(&self.configuration, new, self.is_provisional) else {
            if offered < held {
                tracing::warn!(held, offered, "an older configuration was ignored");
            }
            return;
        };
        let (schedulers, seeds) = (configuration.schedulers.len(), configuration.seeds.len());
        tracing::info!(version = offered, schedulers, seeds, "new configuration");
        self.identity.update_trust(&configuration.trust);
        let published = Arc::new(membership(&configuration, self.identity.scheme()));
        self.configuration = configuration.clone();
        self.is_provisional = false;
        self.published.send_replace(published);
        self.save(configuration).await;
    }

    /// Called after publishing: a full or slow disk must not delay a new configuration, and only
    /// costs a start without the manager.
    async fn save(&self, configuration: Configuration) {
        let stored = self.stored.clone();
        let written = tokio::task::spawn_blocking(move || stored.write(&configuration)).await;
        if let Ok(Err(error)) = written {
            let path = self.stored.path().display();
            tracing::warn!(%path, %error, "the configuration could not be stored");
        }
    }
}

pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(
            "the manager did not answer in time",
        ))
    })
}

fn new_backoff() -> ExponentialBackoff {
    ExponentialBuilder::default()
        .with_min_delay(MIN_BACKOFF)
        .with_max_delay(MAX_BACKOFF)
        .without_max_times()
        .with_jitter()
        .build()
}

fn next_pause(backoff: &mut ExponentialBackoff) -> Duration {
    // Without a number of times the sequence does not end.
    backoff.next().unwrap_or(MAX_BACKOFF)
}
