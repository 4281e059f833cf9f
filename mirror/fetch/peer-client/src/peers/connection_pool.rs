//! A pool of connections for piece requests. Bytes go from the socket, or from TLS, straight into
//! their piece: an HTTP library would add a buffer and a task for each connection. [`super::Peers`]
//! builds the requests and interprets the responses.
//!
//! Pieces travel over HTTP/1.1, because HTTP/2 would cost several times as much per byte.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use darner_proto::id::Host;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{ConnectError, Connector, PeerCaller, PeerStream};
use futures_util::FutureExt as _;
use http::{HeaderMap, Response};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::head::{self, Head, MAX_HEAD};
use super::{IDLE_PER_PEER, POOL_IDLE_TIMEOUT, PeerError};
use crate::key::{Prover, SwarmKey};

/// The limit on idle connections to all peers together.
const MAX_IDLE: usize = 512;
/// How often idle connections are checked for being closed or expired.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// A node's connections. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct PieceConnectionPool(Arc<PiecePoolInner>);

#[derive(Debug)]
struct PiecePoolInner {
    connector: Connector,
    shutdown: ProcessShutdown,
    idle: Mutex<IdlePieceConnections>,
}

/// Idle connections by address, the most recently used last.
#[derive(Debug, Default)]
struct IdlePieceConnections {
    connections: HashMap<String, Vec<(Instant, PeerStream)>>,
    count: usize,
    /// Whether the cleanup task is running.
    watched: bool,
}

impl PieceConnectionPool {
    pub(super) fn new(connector: Connector, shutdown: ProcessShutdown) -> Self {
        Self(Arc::new(PiecePoolInner {
            connector,
            shutdown,
            idle: Mutex::default(),
        }))
    }

    /// Sends a request to `host`, and returns once the response head has arrived. With a `key`, the
    /// request proves it.
    pub(super) async fn ask(
        &self,
        host: &Host,
        (path, headers): (&str, &HeaderMap),
        key: Option<&SwarmKey>,
    ) -> Result<(Response<()>, PeerResponseBody), PeerError> {
        let request_on = |stream: &PeerStream| {
            let mut headers = Cow::Borrowed(headers);
            if let Some((key, session)) = key.zip(stream.session()) {
                key.add_proof(Prover::Child, &session, headers.to_mut());
            }
            head::request(&host.address, path, &headers)
        };
        // The peer may close a connection just as it is reused. Piece requests are idempotent, so
        // retrying is safe.
        while let Some(mut stream) = self.idle_to(&host.address) {
            check_peer(&stream, host)?;
            let request = request_on(&stream);
            if let Ok((head, buffered)) = exchange(&mut stream, &request).await {
                return self.answer(host, stream, head?, buffered);
            }
        }
        let connector = self.0.connector.clone();
        let mut stream = connector.open(&host.address).await?;
        check_peer(&stream, host)?;
        let request = request_on(&stream);
        let exchanged = exchange(&mut stream, &request).await;
        let (head, buffered) = exchanged.map_err(PeerError::Broken)?;
        self.answer(host, stream, head?, buffered)
    }

    fn answer(
        &self,
        host: &Host,
        stream: PeerStream,
        mut head: Head,
        buffered: BytesMut,
    ) -> Result<(Response<()>, PeerResponseBody), PeerError> {
        head.response.extensions_mut().insert(stream.session());
        let mut body = PeerResponseBody {
            left: head.length,
            buffered: buffered.freeze(),
            stream: Some(stream),
            pool: head
                .keep_alive
                .then(|| (self.clone(), host.address.clone())),
        };
        body.end();
        Ok((head.response, body))
    }

    fn idle_to(&self, address: &str) -> Option<PeerStream> {
        self.idle().take(address)
    }

    fn idle(&self) -> MutexGuard<'_, IdlePieceConnections> {
        self.0.idle.lock()
    }

    /// Returns a connection to the pool.
    fn keep(&self, address: String, stream: PeerStream) {
        let mut idle = self.idle();
        let kept = idle.connections.get(&address).map_or(0, Vec::len);
        if kept >= IDLE_PER_PEER || idle.count >= MAX_IDLE {
            return;
        }
        let entry = (Instant::now(), stream);
        idle.connections.entry(address).or_default().push(entry);
        idle.count += 1;
        if !std::mem::replace(&mut idle.watched, true) {
            let shutdown = &self.0.shutdown;
            shutdown.spawn(self.clone().watch(shutdown.clone()));
        }
    }

    /// Drops closed and expired connections until none is idle.
    async fn watch(self, shutdown: ProcessShutdown) {
        loop {
            tokio::select! {
                () = shutdown.draining() => return *self.idle() = IdlePieceConnections::default(),
                () = tokio::time::sleep(CLEANUP_INTERVAL) => {}
            }
            let mut idle = self.idle();
            idle.drop_unusable();
            if idle.count == 0 {
                idle.watched = false;
                return;
            }
        }
    }
}

impl IdlePieceConnections {
    /// Takes a usable connection to `address`.
    fn take(&mut self, address: &str) -> Option<PeerStream> {
        let connections = self.connections.get_mut(address)?;
        while let Some((since, mut stream)) = connections.pop() {
            self.count -= 1;
            if is_unexpired(since) && is_open_and_idle(&mut stream) {
                return Some(stream);
            }
        }
        self.connections.remove(address);
        None
    }

    fn drop_unusable(&mut self) {
        for connections in self.connections.values_mut() {
            connections
                .retain_mut(|(since, stream)| is_unexpired(*since) && is_open_and_idle(stream));
        }
        self.connections
            .retain(|_, connections| !connections.is_empty());
        self.count = self.connections.values().map(Vec::len).sum();
    }
}

fn is_unexpired(since: Instant) -> bool {
    since.elapsed() < POOL_IDLE_TIMEOUT
}

/// Whether the peer has neither sent data nor closed the connection.
fn is_open_and_idle(stream: &mut PeerStream) -> bool {
    stream.read(&mut [0]).now_or_never().is_none()
}

/// Checks the peer's certificate, since addresses get reused.
fn check_peer(stream: &PeerStream, host: &Host) -> Result<(), PeerError> {
    match stream.caller() {
        PeerCaller::Known(peer) if peer.id != host.id => Err(PeerError::Another(peer.id)),
        _ => Ok(()),
    }
}

impl From<ConnectError> for PeerError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Another(id) => Self::Another(id),
            error => Self::Unreachable(error.into()),
        }
    }
}

/// A response head, and the bytes that were read after it.
type HeadAndRest = (Result<Head, PeerError>, BytesMut);

/// Sends a request and reads the response head. An error means that no byte of a response arrived.
async fn exchange(stream: &mut PeerStream, request: &[u8]) -> io::Result<HeadAndRest> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut buffered = BytesMut::with_capacity(MAX_HEAD);
    loop {
        let read = stream.read_buf(&mut buffered).await;
        match read {
            Ok(0) if buffered.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if buffered.is_empty() => return Err(error),
            Ok(0) => return Ok((Err(cut_off()), buffered)),
            Err(error) => return Ok((Err(PeerError::Broken(error)), buffered)),
            Ok(_) => {}
        }
        match head::take(&mut buffered).transpose() {
            Some(taken) => return Ok((taken.map_err(PeerError::from), buffered)),
            None => buffered.reserve(1),
        }
    }
}

fn cut_off() -> PeerError {
    PeerError::Broken(io::ErrorKind::UnexpectedEof.into())
}

#[derive(Debug)]
pub(super) struct PeerResponseBody {
    /// Bytes that have not been read yet.
    left: u64,
    /// Bytes that were read together with the head.
    buffered: Bytes,
    stream: Option<PeerStream>,
    /// The pool and address to return the connection to; `None` if it cannot be reused.
    pool: Option<(PieceConnectionPool, String)>,
}

impl PeerResponseBody {
    /// Bytes that have not been read yet.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// Reads the available bytes that fit into `room`; returns 0 at the end.
    pub(super) async fn read(&mut self, room: impl BufMut) -> Result<usize, PeerError> {
        let left = usize::try_from(self.left).unwrap_or(usize::MAX);
        let mut room = room.limit(left);
        let Some(stream) = self.stream.as_mut().filter(|_| left > 0) else {
            return Ok(0);
        };
        let read = match self.buffered.len().min(room.remaining_mut()) {
            0 => stream.read_bulk(&mut room).await,
            here => {
                room.put(self.buffered.split_to(here));
                Ok(here)
            }
        };
        let read = read.map_err(PeerError::Broken)?;
        if read == 0 && room.has_remaining_mut() {
            return Err(cut_off());
        }
        self.left -= read as u64;
        self.end();
        Ok(read)
    }

    /// Returns the connection to the pool at the end of the body, unless extra bytes followed.
    fn end(&mut self) {
        if self.left > 0 {
            return;
        }
        let pool = self.pool.take().filter(|_| !self.buffered.has_remaining());
        if let (Some(stream), Some((connections, address))) = (self.stream.take(), pool) {
            connections.keep(address, stream);
        }
    }
}

#[cfg(test)]
mod tests;
