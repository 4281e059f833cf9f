//! Sends packets to other members: one request over HTTP/1.1 to the pieces listener of a member,
//! whose response carries packets for this one. [`super::members`] checks what they say.
//!
//! A busy member must not get more work for being slow. So it is sent one packet at a time, and a
//! late response keeps its connection: a new one would cost both sides a TLS handshake.

use std::collections::HashMap;
use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use darner_proto::gossip::{self, MAX_MEMBERS, MAX_PACKET, Member};
use darner_proto::id::HostId;
use darner_proto::wire;
use darner_service::tcp::first_to_accept;
use darner_service_identity::{Connector, PeerCaller, PeerRole, ProcessIdentity, Protocol};
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::lookup_host;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::metrics::GossipMetrics;

/// For one packet and its response, with a new connection. Also the longest wait behind earlier
/// packets.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time for a response, if the member's host still accepts TCP connections.
const LATE_RESPONSE: Duration = Duration::from_secs(5);
/// For a TCP connection alone.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// For a list of members.
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the idle timeout of the server, so that no request meets a connection that is being
/// closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// A response has one or two packets.
const MAX_REPLY: usize = 4 * MAX_PACKET;
/// The longest list: all members, each with as many labels as allowed.
const MAX_LISTING: usize = MAX_MEMBERS * 1024;

/// Clones share connections.
#[derive(Debug, Clone)]
pub(super) struct GossipClient {
    client: Client<Connector, Full<Bytes>>,
    /// One permit for each address with packets in flight.
    permits: Arc<Mutex<HashMap<String, Arc<Semaphore>>>>,
    scheme: &'static str,
    metrics: GossipMetrics,
}

#[derive(Debug)]
pub(super) struct GossipReply {
    /// The member that replied, if it is authenticated.
    pub(super) from: Option<HostId>,
    pub(super) packets: Vec<Bytes>,
}

/// Why there is no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    /// The connection is refused or times out, or another member answers there.
    #[error("no member of this name listens there")]
    Unreachable,
    #[error("it does not respond in time")]
    Timeout,
    /// The response is not valid, or the connection ended before it.
    #[error("its response is not valid")]
    Response,
    /// No connection, or the peer is not of this cluster.
    #[error("no connection to it")]
    Connect(#[source] hyper_util::client::legacy::Error),
}

impl GossipClient {
    pub(super) fn new(identity: &ProcessIdentity, metrics: GossipMetrics) -> Self {
        Self {
            client: Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_max_idle_per_host(1)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .build(identity.connector(Protocol::Http1, PeerRole::NODES)),
            permits: Arc::default(),
            scheme: identity.scheme(),
            metrics,
        }
    }

    pub(super) async fn exchange(
        &self,
        to: &Member,
        packet: Bytes,
    ) -> Result<GossipReply, ExchangeError> {
        let place = to.details.as_ref().ok_or(ExchangeError::Response)?;
        let permits = self.permits_for(&place.address);
        let permit = timeout(EXCHANGE_TIMEOUT, permits.acquire()).await;
        let _permit = permit.map_err(|_| ExchangeError::Timeout)?;
        self.metrics.sent(packet.len());
        let mut exchange = pin!(async {
            let response = self
                .send_request(Method::POST, &place.address, packet)
                .await?;
            let from = response.extensions().get().and_then(authenticated);
            if from.as_ref().is_some_and(|from| *from != to.id) {
                return Err(ExchangeError::Unreachable);
            }
            let body = read_body(response, MAX_REPLY).await?;
            let packets = split(body).ok_or(ExchangeError::Response)?;
            Ok(GossipReply { from, packets })
        });
        let mut answer = timeout(EXCHANGE_TIMEOUT, &mut exchange).await;
        if answer.is_err() {
            if !can_connect(&place.address).await {
                return Err(ExchangeError::Unreachable);
            }
            answer = timeout(LATE_RESPONSE, exchange).await;
        }
        let answer = answer.unwrap_or(Err(ExchangeError::Timeout))?;
        for packet in &answer.packets {
            self.metrics.received(packet.len());
        }
        Ok(answer)
    }

    fn permits_for(&self, address: &str) -> Arc<Semaphore> {
        let mut permits = self.permits.lock();
        permits.retain(|_, permits| Arc::strong_count(permits) > 1);
        let entry = permits.entry(address.to_owned());
        entry.or_insert_with(|| Arc::new(Semaphore::new(1))).clone()
    }

    /// The members that the member at `address` knows; itself first.
    pub(super) async fn listing(&self, address: &str) -> Result<Vec<Arc<Member>>, ExchangeError> {
        let exchange = async {
            let response = self
                .send_request(Method::GET, address, Bytes::new())
                .await?;
            let from: Option<HostId> = response.extensions().get().and_then(authenticated);
            let body = read_body(response, MAX_LISTING).await?;
            let listed = wire::GossipMembers::decode(body).ok().map(gossip::members);
            let listed = listed.and_then(Result::ok).ok_or(ExchangeError::Response)?;
            let first = listed.first().ok_or(ExchangeError::Response)?;
            if from.is_some_and(|from| from != first.id) {
                return Err(ExchangeError::Response);
            }
            Ok(listed.into_iter().map(Arc::new).collect())
        };
        let listed = timeout(LISTING_TIMEOUT, exchange).await;
        listed.unwrap_or(Err(ExchangeError::Timeout))
    }

    async fn send_request(
        &self,
        method: Method,
        address: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, ExchangeError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}://{address}{}", self.scheme, gossip::PATH))
            .body(Full::new(body))
            .map_err(|_| ExchangeError::Response)?;
        let sent = self.client.request(request).await;
        let response = sent.map_err(|error| {
            if is_refused(&error) {
                ExchangeError::Unreachable
            } else {
                ExchangeError::Connect(error)
            }
        })?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(ExchangeError::Response)
        }
    }
}

/// Whether the host accepts a TCP connection. The kernel does so however busy the process is.
async fn can_connect(address: &str) -> bool {
    let connect = async {
        let addresses = Vec::from_iter(lookup_host(address).await?);
        first_to_accept(&addresses, CONNECT_TIMEOUT).await
    };
    matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
}

/// Whether the connection was refused: no process listens on the port.
fn is_refused(error: &hyper_util::client::legacy::Error) -> bool {
    let mut cause = error.source();
    while let Some(error) = cause {
        let refused = error.downcast_ref::<io::Error>();
        if refused.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = error.source();
    }
    false
}

async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Bytes, ExchangeError> {
    let body = Limited::new(response.into_body(), limit).collect().await;
    Ok(body.map_err(|_| ExchangeError::Response)?.to_bytes())
}

/// The host id of the caller, if it is authenticated.
pub(super) fn authenticated(caller: &PeerCaller) -> Option<HostId> {
    match caller {
        PeerCaller::Known(peer) => Some(peer.id.clone()),
        PeerCaller::PlainText | PeerCaller::Anonymous => None,
    }
}

/// Joins packets, each preceded by its length.
pub(super) fn framed(packets: &[Bytes]) -> Bytes {
    let mut body = BytesMut::new();
    for packet in packets {
        // No packet is longer than MAX_PACKET.
        body.put_u32(u32::try_from(packet.len()).unwrap_or(0));
        body.extend_from_slice(packet);
    }
    body.freeze()
}

fn split(mut body: Bytes) -> Option<Vec<Bytes>> {
    let mut packets = Vec::new();
    while !body.is_empty() {
        let length = usize::try_from(body.try_get_u32().ok()?).ok()?;
        if length > body.len() {
            return None;
        }
        packets.push(body.split_to(length));
    }
    Some(packets)
}

/// Members in the wire format.
pub(super) fn listed(members: &[Arc<Member>]) -> Bytes {
    let members = members
        .iter()
        .map(|member| member.as_ref().into())
        .collect();
    wire::GossipMembers { members }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use darner_proto::gossip::MemberDetails;
    use darner_proto::id::Role;
    use darner_service_identity::IdentityMetrics;
    use proptest::prelude::*;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn a_busy_member_gets_one_packet_at_a_time_and_its_late_response_counts() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let busy = Member {
            id: "busy".parse().unwrap(),
            generation: 1,
            details: Some(MemberDetails {
                address: listener.local_addr().unwrap().to_string(),
                scheduler_port: 1,
                role: Role::Mirror,
                labels: Default::default(),
            }),
        };
        let (arrived, mut requests) = mpsc::channel(3);
        let echo = axum::Router::new().fallback(async move |packet: Bytes| {
            let (release, released) = oneshot::channel();
            arrived.try_send(release).unwrap();
            let () = released.await.unwrap();
            framed(&[packet])
        });
        let mut server = tokio::task::JoinSet::new();
        server.spawn(axum::serve(listener, echo).into_future());
        let identity = ProcessIdentity::insecure(&IdentityMetrics::default());
        let client = GossipClient::new(&identity, GossipMetrics::default());
        let (first, ()) = tokio::join!(client.exchange(&busy, "first".into()), async {
            let release = requests.recv().await.unwrap();
            for _ in 0..2 {
                let further = client.exchange(&busy, "further".into()).await;
                assert!(
                    matches!(further, Err(ExchangeError::Timeout)),
                    "{further:?}"
                );
            }
            assert!(requests.is_empty());
            release.send(()).unwrap();
        });
        assert_eq!(first.unwrap().packets, ["first"]);
    }

    proptest! {
        #[test]
        fn framed_packets_round_trip(packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..5)) {
            let packets: Vec<Bytes> = packets.into_iter().map(Bytes::from).collect();
            prop_assert_eq!(split(framed(&packets)), Some(packets));
        }

        #[test]
        fn arbitrary_bytes_are_handled_safely(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let packets = split(Bytes::from(bytes.clone())).unwrap_or_default();
            let total: usize = packets.iter().map(Bytes::len).sum();
            prop_assert!(total <= bytes.len());
        }
    }
}
