//! Connections that carry requests for pieces. Bytes go from the socket, or from TLS, straight into the
//! piece that they belong to: an HTTP library would put a buffer of its own and a task for each connection
//! between. What is asked and what the answer means is left to [`super::Peers`].

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use darner_proto::id::Host;
use darner_service::identity::{Caller, ConnectError, Connector, Stream};
use darner_service::shutdown::Shutdown;
use futures_util::FutureExt as _;
use http::{HeaderMap, Response};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::head::{self, Head, MAX_HEAD};
use super::{IDLE_FOR, IDLE_PER_PEER, PeerError};

/// Connections that are kept for whoever asks next, to all peers together.
const MAX_IDLE: usize = 512;
/// Those that nobody uses are looked at this often: whether they are over, or not wanted any more.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// A node's connections. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Channels(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    connector: Connector,
    shutdown: Shutdown,
    idle: Mutex<Idle>,
}

/// Connections that nobody uses, by their address, the one that was used last at the end.
#[derive(Debug, Default)]
struct Idle {
    channels: HashMap<String, Vec<(Instant, Stream)>>,
    count: usize,
    /// Whether somebody looks at them.
    watched: bool,
}

impl Channels {
    pub(super) fn new(connector: Connector, shutdown: Shutdown) -> Self {
        Self(Arc::new(Inner {
            connector,
            shutdown,
            idle: Mutex::default(),
        }))
    }

    /// Asks `host`; the answer's body is still to come.
    pub(super) async fn ask(
        &self,
        host: &Host,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(Response<()>, Body), PeerError> {
        let request = head::request(&host.address, path, headers);
        // A connection may end just as it is used again. Then nobody has answered, and to ask for pieces
        // twice does no harm.
        while let Some(mut stream) = self.idle_to(&host.address) {
            is(&stream, host)?;
            if let Ok((head, come)) = exchange(&mut stream, &request).await {
                return self.answer(host, stream, head?, come);
            }
        }
        let connector = self.0.connector.clone();
        let mut stream = connector.open(&host.address).await?;
        is(&stream, host)?;
        let exchanged = exchange(&mut stream, &request).await;
        let (head, come) = exchanged.map_err(PeerError::Broken)?;
        self.answer(host, stream, head?, come)
    }

    fn answer(
        &self,
        host: &Host,
        stream: Stream,
        head: Head,
        come: BytesMut,
    ) -> Result<(Response<()>, Body), PeerError> {
        let mut body = Body {
            left: head.length,
            come: come.freeze(),
            stream: Some(stream),
            home: head.stays.then(|| (self.clone(), host.address.clone())),
        };
        body.end();
        Ok((head.response, body))
    }

    fn idle_to(&self, address: &str) -> Option<Stream> {
        self.idle().take(address)
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        self.0.idle.lock()
    }

    /// Keeps a connection for whoever asks there next.
    fn keep(&self, address: String, stream: Stream) {
        let mut idle = self.idle();
        let kept = idle.channels.get(&address).map_or(0, Vec::len);
        if kept >= IDLE_PER_PEER || idle.count >= MAX_IDLE {
            return;
        }
        let entry = (Instant::now(), stream);
        idle.channels.entry(address).or_default().push(entry);
        idle.count += 1;
        if !std::mem::replace(&mut idle.watched, true) {
            let shutdown = &self.0.shutdown;
            shutdown.spawn(self.clone().watch(shutdown.clone()));
        }
    }

    /// Looks at those that nobody uses for as long as there are any.
    async fn watch(self, shutdown: Shutdown) {
        loop {
            tokio::select! {
                () = shutdown.draining() => return *self.idle() = Idle::default(),
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            let mut idle = self.idle();
            idle.tidy();
            if idle.count == 0 {
                idle.watched = false;
                return;
            }
        }
    }
}

impl Idle {
    /// One to `address` that is not over yet.
    fn take(&mut self, address: &str) -> Option<Stream> {
        let channels = self.channels.get_mut(address)?;
        while let Some((since, mut stream)) = channels.pop() {
            self.count -= 1;
            if is_wanted(since) && is_quiet(&mut stream) {
                return Some(stream);
            }
        }
        self.channels.remove(address);
        None
    }

    fn tidy(&mut self) {
        for channels in self.channels.values_mut() {
            channels.retain_mut(|(since, stream)| is_wanted(*since) && is_quiet(stream));
        }
        self.channels.retain(|_, channels| !channels.is_empty());
        self.count = self.channels.values().map(Vec::len).sum();
    }
}

fn is_wanted(since: Instant) -> bool {
    since.elapsed() < IDLE_FOR
}

/// Whether nothing comes from the other side, and no end either.
fn is_quiet(stream: &mut Stream) -> bool {
    stream.read(&mut [0]).now_or_never().is_none()
}

/// An address may be another's by now.
fn is(stream: &Stream, host: &Host) -> Result<(), PeerError> {
    match stream.caller() {
        Caller::Known(peer) if peer.id != host.id => Err(PeerError::Another(peer.id)),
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

/// What an answer begins with, and what came behind it.
type Answered = (Result<Head, PeerError>, BytesMut);

/// Sends a request and reads the head of its answer. An error means that nothing was answered.
async fn exchange(stream: &mut Stream, request: &[u8]) -> io::Result<Answered> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut come = BytesMut::with_capacity(MAX_HEAD);
    loop {
        let read = stream.read_buf(&mut come).await;
        match read {
            Ok(0) if come.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if come.is_empty() => return Err(error),
            Ok(0) => return Ok((Err(cut_off()), come)),
            Err(error) => return Ok((Err(PeerError::Broken(error)), come)),
            Ok(_) => {}
        }
        match head::take(&mut come).transpose() {
            Some(taken) => return Ok((taken.map_err(PeerError::from), come)),
            None => come.reserve(1),
        }
    }
}

fn cut_off() -> PeerError {
    PeerError::Broken(io::ErrorKind::UnexpectedEof.into())
}

/// The body of an answer.
#[derive(Debug)]
pub(super) struct Body {
    /// Bytes of it that have not been taken.
    left: u64,
    /// What came with the head.
    come: Bytes,
    stream: Option<Stream>,
    /// Where the connection is kept once the body is over, if another request may follow on it.
    home: Option<(Channels, String)>,
}

impl Body {
    /// Bytes that have not been taken yet.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// Takes what there is, as far as `room` has room; 0 at the end.
    pub(super) async fn read(&mut self, room: impl BufMut) -> Result<usize, PeerError> {
        let left = usize::try_from(self.left).unwrap_or(usize::MAX);
        let mut room = room.limit(left);
        let Some(stream) = self.stream.as_mut().filter(|_| left > 0) else {
            return Ok(0);
        };
        let read = match self.come.len().min(room.remaining_mut()) {
            0 => stream.read_buf(&mut room).await,
            here => {
                room.put(self.come.split_to(here));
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

    /// Gives the connection back when the body is over, unless more came than the body.
    fn end(&mut self) {
        if self.left > 0 {
            return;
        }
        let home = self.home.take().filter(|_| !self.come.has_remaining());
        if let (Some(stream), Some((channels, address))) = (self.stream.take(), home) {
            channels.keep(address, stream);
        }
    }
}

#[cfg(test)]
mod tests;
