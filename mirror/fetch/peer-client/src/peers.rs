//! Requests to other nodes' pieces listeners: availability streams, runs of pieces, look-ups in a
//! repository's records. This module parses the responses; the caller verifies their content.

mod client;
mod connection_pool;
mod head;
mod holds;
mod imports;
mod outage;
mod proofs;
mod reachability;
mod runs;
mod senders;

use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use darner_proto::file::{ContentOrigin, FILE_URL, FILE_VALIDATOR};
use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::peer::{
    Availability, BUSY_FOR, CHILD, ENDS_IN, KNOWN_HASHES, MAX_FRAME, PATH_PREFIX, PRIVATE_PREFIX,
    Priority, ResolveMode, ResolveReply, ResolveRequest, SIGN, WINDOW,
};
use darner_proto::{timeouts, wire};
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces::TraceSpan;
use darner_service_identity::{Peer, PeerCaller, PeerRole, ProcessIdentity, Protocol};
use futures_util::Stream;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message as _;

use client::PeerHttpClient;
use connection_pool::PieceConnectionPool;
pub use holds::ReplicaError;
use proofs::{PeerSessions, PrivateBlob};
pub use reachability::{Reachability, Unreachable};
pub use runs::{MAX_RUN, PieceBody};
pub use senders::SENDERS;

/// Kept-alive connections to one peer.
const IDLE_PER_PEER: usize = 8;
/// Shorter than the server's idle timeout, so that no request is sent on a connection that is being
/// closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// A reply to a look-up carries a manifest of up to 4 MiB and little else.
const MAX_REPLY: usize = (4 << 20) + (64 << 10);

/// HTTP client to other nodes. Clones share its connections.
#[derive(Debug, Clone)]
pub struct Peers {
    client: PeerHttpClient,
    connections: PieceConnectionPool,
    reachability: Reachability,
    scheme: &'static str,
    /// This node's id, for the header.
    me: HeaderValue,
    /// Whether this client is for a download into a window.
    is_window: bool,
    /// The least grace of its requests.
    grace: Duration,
    /// Set if this client is for one private blob.
    private: Option<PrivateBlob>,
    sessions: PeerSessions,
}

/// What an availability request has a peer do about piece hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedHashes {
    /// See [`KNOWN_HASHES`].
    Known,
    Computed,
    /// See [`SIGN`].
    SignedBySeed,
}

#[derive(Clone)]
struct PeerRequest {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
    /// How long the response is awaited after a ping has failed.
    grace: Duration,
}

impl PeerRequest {
    fn new(method: Method, path: String) -> Self {
        Self {
            method,
            path,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            grace: Duration::ZERO,
        }
    }

    /// A request that follows a failure of the registry, so that only a peer can help.
    fn in_outage(method: Method, path: String) -> Self {
        Self {
            grace: timeouts::LAST_SOURCE,
            ..Self::new(method, path)
        }
    }
}

/// A request to a peer has failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// No connection.
    #[error("the peer cannot be reached")]
    Unreachable(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the connection to the peer broke")]
    Broken(#[source] io::Error),
    /// The certificate at the peer's address belongs to another host.
    #[error("the host at the peer's address is {0}")]
    Another(HostId),
    #[error("the peer does not answer pings")]
    NoPing,
    /// No answer in time.
    #[error("the peer does not answer")]
    Silent,
    /// All its upload slots are taken, or the wanted pieces are reserved for another child.
    #[error("the peer is busy")]
    Busy {
        /// The delay before a retry, if the peer sent one.
        again: Option<Duration>,
    },
    /// It has none of the requested content.
    #[error("the peer does not hold it")]
    NotHeld,
    #[error("the peer answered {0}")]
    Status(u16),
    #[error("the peer's answer is not valid")]
    Invalid(#[from] Invalid),
}

impl Peers {
    /// A client for the node `me`, with its own connections.
    ///
    /// # Errors
    /// The id is not a valid header value.
    pub fn new(
        me: &HostId,
        identity: &ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, PeerError> {
        let connector = identity.connector(Protocol::Http1, PeerRole::NODES);
        let connections = PieceConnectionPool::new(connector.clone(), shutdown.clone());
        let me = HeaderValue::from_str(me.as_str());
        Ok(Self {
            reachability: Reachability::new(connector.clone(), shutdown.clone()),
            client: PeerHttpClient::new(connector),
            connections,
            scheme: identity.scheme(),
            me: me.map_err(|_| Invalid::new("host id", "is not a valid header value"))?,
            is_window: false,
            grace: Duration::ZERO,
            private: None,
            sessions: PeerSessions::default(),
        })
    }

    /// For a download into a window.
    pub fn for_window(self) -> Self {
        Self {
            is_window: true,
            ..self
        }
    }

    /// A client for content whose registry fails, so that only a peer can help.
    pub fn in_outage(self) -> Self {
        Self {
            grace: timeouts::LAST_SOURCE,
            ..self
        }
    }

    pub fn reachability(&self) -> &Reachability {
        &self.reachability
    }

    /// Asks a repository's owner, or any holder of its records. The reply comes with its
    /// [`SENDERS`]. The caller limits the time.
    pub async fn resolve(
        &self,
        host: &Host,
        request: &ResolveRequest,
    ) -> Result<(ResolveReply, Option<HeaderValue>), PeerError> {
        let body = wire::ResolveRequest::from(request).encode_to_vec();
        let new = match request.mode {
            ResolveMode::Held => PeerRequest::in_outage,
            _ => PeerRequest::new,
        };
        let peer_request = PeerRequest {
            body: body.into(),
            ..new(Method::POST, "/resolve".to_owned())
        };
        let mut response = self.send(host, peer_request).await?;
        let senders = response.headers_mut().remove(SENDERS);
        let bytes = read_bounded(response).await?;
        let reply = wire::ResolveReply::decode(bytes)
            .map_err(|error| Invalid::new("resolve reply", error.to_string()))?;
        Ok((reply.try_into()?, senders))
    }

    /// Asks an owner to protect its records of a name. Best effort.
    pub async fn protect(&self, host: &Host, name: &ResolveRequest) {
        let request = PeerRequest {
            body: wire::ResolveRequest::from(name).encode_to_vec().into(),
            ..PeerRequest::new(Method::POST, "/protect".to_owned())
        };
        let _ = self.send_with_timeout(host, request).await;
    }

    /// Streams which pieces of `task` the peer has. A seed that has no such task starts one, to
    /// read it from `origins`.
    pub async fn availability(
        &self,
        host: &Host,
        task: &TaskId,
        size: u64,
        origins: &[ContentOrigin],
        priority: Priority,
        hashes: WantedHashes,
    ) -> Result<impl Stream<Item = Result<Availability, PeerError>> + Send + use<>, PeerError> {
        let mut query = vec![("size", size.to_string())];
        let origins = match &self.private {
            Some(private) => {
                query.extend(private.query_for(host));
                &[]
            }
            None => origins,
        };
        for origin in origins.iter().filter_map(ContentOrigin::repository) {
            query.push(("registry", origin.registry.to_string()));
            query.push(("repository", origin.name.to_string()));
        }
        let query = url::form_urlencoded::Serializer::new(String::new())
            .extend_pairs(query)
            .finish();
        let mut peer_request =
            PeerRequest::new(Method::GET, format!("/tasks/{task}/availability?{query}"));
        locate(&mut peer_request.headers, origins)?;
        let hashes = match hashes {
            WantedHashes::Known => Some(KNOWN_HASHES),
            WantedHashes::Computed => None,
            WantedHashes::SignedBySeed => Some(SIGN),
        };
        add_flags(
            &mut peer_request.headers,
            [priority.header(), self.is_window.then_some(WINDOW), hashes],
        );
        let response = self.send_with_timeout(host, peer_request).await?;
        Ok(futures_util::stream::try_unfold(
            (response, BytesMut::new()),
            |(mut response, mut buffer)| async move {
                let frame = next_frame(&mut response, &mut buffer).await?;
                Ok(frame.map(|frame| (frame, (response, buffer))))
            },
        ))
    }

    /// The size of `task` at `host`, held or downloading, and the time until it expires there, if
    /// it does.
    pub async fn size(
        &self,
        host: &Host,
        task: &TaskId,
    ) -> Result<(u64, Option<Duration>), PeerError> {
        let path = format!("/tasks/{task}/availability?size=0");
        let mut peer_request = PeerRequest::new(Method::GET, path);
        add_flags(
            &mut peer_request.headers,
            [Priority::Background.header(), Some(KNOWN_HASHES)],
        );
        let mut response = self.send_with_timeout(host, peer_request).await?;
        let ends_in = header(&response, ENDS_IN).ok();
        let frame = next_frame(&mut response, &mut BytesMut::new()).await?;
        let size = frame.ok_or(PeerError::NotHeld)?.size;
        Ok((size, ends_in.map(Duration::from_millis)))
    }

    /// The JSON in which a node of a site lists its images of the repository that has this key.
    pub async fn held_images(&self, host: &Host, key: &TaskId) -> Result<Bytes, PeerError> {
        let request = PeerRequest::new(Method::GET, format!("/repositories/{key}/images"));
        self.read(host, request).await
    }

    /// Tells a peer that bytes it sent do not match their hash, so that it verifies its own copy.
    pub async fn report_corrupt(&self, host: &Host, task: &TaskId) {
        let peer_request = PeerRequest::new(Method::POST, format!("/tasks/{task}/doubt"));
        // Best effort: the peer is free to ignore the report anyway.
        let _ = self.send_with_timeout(host, peer_request).await;
    }

    async fn send_with_timeout(
        &self,
        host: &Host,
        peer_request: PeerRequest,
    ) -> Result<Response<Incoming>, PeerError> {
        tokio::time::timeout(timeouts::PEER_RESPONSE, self.send(host, peer_request))
            .await
            .map_err(|_| PeerError::Silent)?
    }

    /// Adds the prefix for public or private requests.
    fn path(&self, path: &str) -> String {
        let prefix = match self.private {
            Some(_) => PRIVATE_PREFIX,
            None => PATH_PREFIX,
        };
        format!("{prefix}{path}")
    }

    async fn send(
        &self,
        host: &Host,
        peer_request: PeerRequest,
    ) -> Result<Response<Incoming>, PeerError> {
        accepted(match &self.private {
            Some(private) => {
                self.exchange_with_proof(private, host, peer_request)
                    .await?
            }
            None => self.exchange(host, peer_request).await?,
        })
    }

    /// Returns the response whatever its status.
    fn exchange<'a>(
        &'a self,
        host: &'a Host,
        peer_request: PeerRequest,
    ) -> BoxFuture<'a, Result<Response<Incoming>, PeerError>> {
        Box::pin(async move {
            let path = self.path(&peer_request.path);
            let uri = format!("{}://{}{path}", self.scheme, host.address);
            let mut request = http::Request::builder()
                .method(peer_request.method)
                .uri(uri)
                .header(CHILD, self.me.clone())
                .body(peer_request.body)
                .map_err(|error| Invalid::new("peer's address", error.to_string()))?;
            request.headers_mut().extend(peer_request.headers);
            let method = request.method().clone();
            let span = TraceSpan::client(&method, operation(&path), request.headers_mut());
            span.text("darner.peer", &host.id);
            let sending = async {
                let sent = self.client.send(&host.address, request).await;
                let response = sent.map_err(|error| PeerError::Unreachable(error.into()))?;
                match response.extensions().get() {
                    Some(PeerCaller::Known(peer)) if !is_expected_peer(peer, host) => {
                        Err(PeerError::Another(peer.id.clone()))
                    }
                    _ => Ok(response),
                }
            };
            let sent = self
                .reachability
                .guard(host, peer_request.grace.max(self.grace), sending)
                .await;
            let response = sent.inspect_err(|_| span.fail("Unreachable"))?;
            span.status(response.status());
            Ok(response)
        })
    }
}

/// The name of a request between nodes in traces, from its path with or without the query.
pub fn operation(path: &str) -> &'static str {
    let path = path.split('?').next().unwrap_or(path);
    let mut known = ["availability", "resolve", "hold", "doubt", "awaited"].into_iter();
    known.find(|name| path.ends_with(name)).unwrap_or("peer")
}

/// Whether requests for this path may use HTTP/2. A proof needs a session that lasts.
pub fn is_multiplexed(path: &str) -> bool {
    path.ends_with("/availability")
        || path.ends_with("/awaited")
        || (path.starts_with(PRIVATE_PREFIX) && path.ends_with("/doubt"))
}

/// Checks that the answering peer is the host we dialled, since addresses get reused. Seeds are
/// trusted more, so a seed's certificate must also say that it is one.
fn is_expected_peer(peer: &Peer, host: &Host) -> bool {
    peer.id == host.id && (host.role != Role::Seed || peer.role == Role::Seed.into())
}

/// Adds headers that count by their presence.
fn add_flags(headers: &mut HeaderMap, names: impl IntoIterator<Item = Option<&'static str>>) {
    for name in names.into_iter().flatten() {
        headers.insert(name, HeaderValue::from_static("1"));
    }
}

/// Adds a file's URL and validator. They go into headers, since the request's URL might be logged.
fn locate(headers: &mut HeaderMap, origins: &[ContentOrigin]) -> Result<(), Invalid> {
    let located = origins.iter().find_map(|supply| match supply {
        ContentOrigin::File(located) => Some(located),
        ContentOrigin::Repository(_) => None,
    });
    let Some(located) = located else {
        return Ok(());
    };
    let value = |text: &str| {
        let value = HeaderValue::from_str(text);
        value.map_err(|_| {
            Invalid::new(
                "file",
                "has a URL or validator that is not a valid header value",
            )
        })
    };
    let mut url = value(&located.url)?;
    url.set_sensitive(true);
    headers.insert(FILE_URL, url);
    if let Some(validator) = &located.validator {
        headers.insert(FILE_VALIDATOR, value(&validator.to_string())?);
    }
    Ok(())
}

fn broken(error: hyper::Error) -> PeerError {
    PeerError::Broken(io::Error::other(error))
}

/// The next bytes of a body; `None` at its end.
async fn chunk(response: &mut Response<Incoming>) -> Result<Option<Bytes>, PeerError> {
    while let Some(frame) = response.body_mut().frame().await {
        if let Ok(data) = frame.map_err(broken)?.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

fn accepted<B>(response: Response<B>) -> Result<Response<B>, PeerError> {
    match response.status() {
        StatusCode::OK => Ok(response),
        StatusCode::SERVICE_UNAVAILABLE => {
            let again = header(&response, BUSY_FOR).ok();
            Err(PeerError::Busy {
                again: again.map(Duration::from_millis),
            })
        }
        StatusCode::NOT_FOUND => Err(PeerError::NotHeld),
        status => Err(PeerError::Status(status.as_u16())),
    }
}

fn header<B>(response: &Response<B>, name: &'static str) -> Result<u64, PeerError> {
    let value = response
        .headers()
        .get(name)
        .and_then(|value| value.to_str().ok());
    let number = value.and_then(|value| value.parse().ok());
    Ok(number.ok_or_else(|| Invalid::new(name, "is missing or not a number"))?)
}

async fn read_bounded(mut response: Response<Incoming>) -> Result<Bytes, PeerError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = chunk(&mut response).await? {
        if body.len() + chunk.len() > MAX_REPLY {
            return Err(Invalid::new("reply", "is longer than 4 MiB").into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

/// Takes the next length-prefixed frame from the stream.
async fn next_frame(
    response: &mut Response<Incoming>,
    buffer: &mut BytesMut,
) -> Result<Option<Availability>, PeerError> {
    loop {
        if let Some(frame) = split_frame(buffer)? {
            return Ok(Some(frame));
        }
        let chunk = tokio::time::timeout(timeouts::AVAILABILITY_STREAM, chunk(response))
            .await
            .map_err(|_| PeerError::Silent)??;
        match chunk {
            Some(chunk) => buffer.extend_from_slice(&chunk),
            None => return Ok(None),
        }
    }
}

fn split_frame(buffer: &mut BytesMut) -> Result<Option<Availability>, Invalid> {
    let Some(prefix) = buffer.first_chunk::<4>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*prefix) as usize;
    if length > MAX_FRAME {
        return Err(Invalid::new("availability frame", "is longer than 1 MiB"));
    }
    if buffer.len() < 4 + length {
        return Ok(None);
    }
    buffer.advance(4);
    let frame = wire::Availability::decode(buffer.split_to(length))
        .map_err(|error| Invalid::new("availability frame", error.to_string()))?;
    frame.try_into().map(Some)
}

/// Encodes a frame with its length prefix.
pub fn encode_frame(frame: &Availability) -> Bytes {
    let frame = wire::Availability::from(frame);
    let length = frame.encoded_len();
    let mut bytes = BytesMut::with_capacity(4 + length);
    // The sender cuts its frames below MAX_FRAME, far under u32::MAX.
    bytes.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    bytes.extend_from_slice(&frame.encode_to_vec());
    bytes.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(size: u64, complete: bool) -> Availability {
        Availability {
            position: None,
            states: Vec::new(),
            size,
            available: vec![0..1],
            runs: Vec::new(),
            complete,
            received_bytes: 5,
            reader: Default::default(),
        }
    }

    #[test]
    fn a_seed_needs_a_seeds_certificate() {
        let host = |role| Host {
            id: "a".parse().unwrap(),
            address: "127.0.0.1:1".to_owned(),
            role,
            labels: Default::default(),
            signing_key: None,
            upload_slots: 1,
        };
        let peer = |name: &str, role: Role| Peer {
            id: name.parse().unwrap(),
            role: role.into(),
            not_before: 0,
            not_after: 1,
        };
        assert!(is_expected_peer(&peer("a", Role::Seed), &host(Role::Seed)));
        assert!(is_expected_peer(
            &peer("a", Role::Mirror),
            &host(Role::Mirror)
        ));
        assert!(!is_expected_peer(
            &peer("a", Role::Mirror),
            &host(Role::Seed)
        ));
        assert!(!is_expected_peer(&peer("b", Role::Seed), &host(Role::Seed)));
    }

    #[test]
    fn frames_are_cut_out_of_any_chunks() {
        let frames = [frame(1 << 20, false), frame(1 << 20, true)];
        let bytes = [encode_frame(&frames[0]), encode_frame(&frames[1])].concat();
        for cut in 0..bytes.len() {
            let mut buffer = BytesMut::from(&bytes[..cut]);
            let mut found = Vec::new();
            while let Some(frame) = split_frame(&mut buffer).expect("valid") {
                found.push(frame);
            }
            buffer.extend_from_slice(&bytes[cut..]);
            while let Some(frame) = split_frame(&mut buffer).expect("valid") {
                found.push(frame);
            }
            assert_eq!(found, frames, "cut at {cut}");
        }
    }

    proptest! {
        #[test]
        fn hostile_frames_are_errors_not_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = split_frame(&mut BytesMut::from(&bytes[..]));
        }
    }

    #[test]
    fn mutated_frames_have_a_bounded_size() {
        let good = [
            encode_frame(&frame(1 << 20, true)),
            encode_frame(&frame(3 << 20, false)),
        ];
        darner_mutate::each("availability-frames", &[&good[0], &good[1]], |bytes| {
            let mut buffer = BytesMut::from(bytes);
            while let Ok(Some(frame)) = split_frame(&mut buffer) {
                assert!(frame.size <= darner_proto::geometry::MAX_SIZE);
            }
        });
    }
}
