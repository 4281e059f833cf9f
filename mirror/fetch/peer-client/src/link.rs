//! The connection to one scheduler: connects, runs a session, and reconnects until it is stopped.
//!
//! If messages pile up because the scheduler is overloaded, the node opens a new session and
//! announces everything again, slowly.

use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::scheduler::{NodeMessage, SchedulerMessage};
use darner_proto::wire::scheduler_client::SchedulerClient;
use darner_proto::{timeouts, wire};
use darner_service::backoff::Pauses;
use darner_service::beat;
use darner_service::telemetry::with_causes;
use darner_service_directory::own_address::AdvertisedHost;
use darner_service_identity::Connector;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Endpoint;

use super::DuplicateIdReport;

/// The length of the queue of messages to a scheduler. If it overflows, the session is restarted.
pub(super) const OUTGOING: usize = 1024;
///  A scheduler drops a node that is silent for three times as long.
const HEARTBEAT: Duration = Duration::from_millis(1500);
/// An HTTP/2 ping is sent to a scheduler that is silent for this long.
const PROBE_INTERVAL: Duration = Duration::from_millis(2500);
/// Between attempts to open a session.
const BACKOFF: Pauses = Pauses::new(Duration::from_millis(50), Duration::from_secs(1));
/// The back-off when another machine has this node's id, and the two keep taking each other's
/// session.
const DUPLICATE_ID_BACKOFF: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(60));
/// A session that has lasted this long resets the back-off for a duplicate id.
const STABLE_SESSION: Duration = Duration::from_secs(90);
/// A scheduler's message names at most some dozens of hosts.
const MAX_MESSAGE: usize = 1 << 20;

/// What a link tells its owner.
#[derive(Debug)]
pub(super) enum SchedulerLinkEvent {
    Up(HostId, SchedulerSession),
    Received(HostId, SchedulerMessage),
    Down(HostId),
}

#[derive(Debug)]
pub(super) struct SchedulerSession {
    /// The queue of messages to the scheduler.
    pub(super) outgoing: mpsc::Sender<NodeMessage>,
    /// Cancelled when the queue overflows: the session ends, and the next one announces everything
    /// again.
    pub(super) overrun: CancellationToken,
}

/// This node, as it is presented to a scheduler.
pub(super) struct LinkLocalNode {
    pub(super) host: AdvertisedHost,
    pub(super) connector: Connector,
    pub(super) duplicate_id: DuplicateIdReport,
}

/// Keeps a session with `scheduler` at `url` until `stop`.
pub(super) async fn run(
    scheduler: HostId,
    url: String,
    me: LinkLocalNode,
    events: mpsc::Sender<SchedulerLinkEvent>,
    stop: CancellationToken,
) {
    let mut pause = BACKOFF.first;
    let mut duplicate_id_pause = DUPLICATE_ID_BACKOFF.first;
    loop {
        let started_at = Instant::now();
        let session = run_session(&scheduler, &url, &me, &events);
        let ended = tokio::select! {
            () = stop.cancelled() => return,
            ended = session => ended,
        };
        match ended {
            Ok(()) => {
                tracing::info!(%scheduler, "the scheduler ended the session");
                pause = BACKOFF.first;
            }
            Err(SchedulerSessionError::Broken(status)) if status.code() == Code::Aborted => {
                if started_at.elapsed() >= STABLE_SESSION {
                    duplicate_id_pause = DUPLICATE_ID_BACKOFF.first;
                }
                tracing::warn!(%scheduler, error = %status.message(), again_in = ?duplicate_id_pause, "another machine has this node's id");
                *me.duplicate_id.lock() = Some((Instant::now(), status.message().to_owned()));
                pause = duplicate_id_pause;
                duplicate_id_pause = DUPLICATE_ID_BACKOFF.after(duplicate_id_pause);
            }
            Err(SchedulerSessionError::Broken(status)) => {
                tracing::warn!(%scheduler, error = %status.message(), "the session with the scheduler broke");
                pause = BACKOFF.first;
            }
            Err(error) => {
                tracing::debug!(%scheduler, %url, error = %with_causes(&error), "cannot open a session with the scheduler");
                pause = BACKOFF.after(pause);
            }
        }
        if events
            .send(SchedulerLinkEvent::Down(scheduler.clone()))
            .await
            .is_err()
        {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum SchedulerSessionError {
    #[error("its address is not a URL")]
    Address(#[source] tonic::transport::Error),
    #[error("it cannot be connected to")]
    Connect(#[source] tonic::transport::Error),
    #[error("it refuses the session")]
    Refused(#[source] tonic::Status),
    #[error("the session broke")]
    Broken(#[source] tonic::Status),
    #[error("its send queue is full")]
    Overrun,
    #[error("this node has another address now")]
    Moved,
}

async fn run_session(
    scheduler: &HostId,
    url: &str,
    me: &LinkLocalNode,
    events: &mpsc::Sender<SchedulerLinkEvent>,
) -> Result<(), SchedulerSessionError> {
    let (reported, local_ip) = watch::channel(None);
    let channel = Endpoint::from_shared(url.to_owned())
        .map_err(SchedulerSessionError::Address)?
        .connect_timeout(timeouts::CONNECT)
        .http2_keep_alive_interval(PROBE_INTERVAL)
        .keep_alive_timeout(timeouts::SCHEDULER_PING)
        .tcp_nodelay(true)
        .connect_with_connector(me.connector.clone().reporting_local_ip(reported))
        .await
        .map_err(SchedulerSessionError::Connect)?;
    let local_ip = *local_ip.borrow();
    let host = me.host.current(local_ip);
    let mut moved = std::pin::pin!(me.host.until_moved(&host, local_ip));
    let mut client = SchedulerClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
    let (outgoing, queue) = mpsc::channel(OUTGOING);
    // The queue is new and empty: the first message always fits.
    let _ = outgoing.try_send(NodeMessage::hello(host.clone()));
    let messages =
        ReceiverStream::new(queue).map(|message: NodeMessage| wire::NodeMessage::from(&message));
    let reply = client
        .attend(messages)
        .await
        .map_err(SchedulerSessionError::Refused)?;
    let mut incoming = reply.into_inner();
    let overrun = CancellationToken::new();
    let mut is_up = false;
    let mut heartbeat = std::pin::pin!(beat::sleep_within(HEARTBEAT));
    loop {
        let message = tokio::select! {
            message = incoming.message() => message.map_err(SchedulerSessionError::Broken)?,
            () = &mut heartbeat => {
                heartbeat.as_mut().reset(beat::within(HEARTBEAT));
                if outgoing.try_send(NodeMessage::Heartbeat).is_err() {
                    return Err(SchedulerSessionError::Overrun);
                }
                continue;
            }
            () = overrun.cancelled() => return Err(SchedulerSessionError::Overrun),
            () = &mut moved => return Err(SchedulerSessionError::Moved),
        };
        let Some(message) = message else {
            return Ok(());
        };
        let message = match SchedulerMessage::try_from(message) {
            Ok(message) => message,
            Err(invalid) => {
                tracing::debug!(%scheduler, error = %invalid, "a message that this version cannot read");
                continue;
            }
        };
        // Welcome comes first: a scheduler is up only once it has accepted the Hello.
        if matches!(message, SchedulerMessage::Welcome { .. }) && !is_up {
            is_up = true;
            let session = SchedulerSession {
                outgoing: outgoing.clone(),
                overrun: overrun.clone(),
            };
            let up = SchedulerLinkEvent::Up(scheduler.clone(), session);
            if events.send(up).await.is_err() {
                return Ok(());
            }
        }
        if events
            .send(SchedulerLinkEvent::Received(scheduler.clone(), message))
            .await
            .is_err()
        {
            return Ok(());
        }
    }
}
