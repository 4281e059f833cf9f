//! TCP in memory. Bytes arrive in order and are never lost. A partition holds them back, as
//! retransmissions would.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::future::{pending, poll_fn};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::{fmt, io};

use bytes::{Buf as _, Bytes};
use darner_service::simulation::{SimulatedPort, SimulatedStream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A container runtime reaches the mirror on its own node over loopback, which no partition
/// affects.
pub(super) const CLIENTS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    ports: HashMap<SocketAddr, Arc<Inbox<Stream>>>,
    /// By sender and receiver, each in the order of sending.
    in_transit: BTreeMap<(IpAddr, IpAddr), Vec<Packet>>,
    partitioned: HashSet<IpAddr>,
    last_port: u16,
}

pub(super) struct Packet(PacketKind);

enum PacketKind {
    Connection(Arc<Inbox<Stream>>, Stream),
    /// An empty one ends the stream.
    Bytes(Arc<Inbox<Bytes>>, Bytes),
}

struct Inbox<T>(Mutex<(VecDeque<T>, Option<Waker>)>);

struct Port {
    network: Network,
    address: SocketAddr,
    connections: Arc<Inbox<Stream>>,
}

struct Stream {
    network: Network,
    local: SocketAddr,
    peer: SocketAddr,
    received: Arc<Inbox<Bytes>>,
    /// The peer's inbox; `None` after the end was sent.
    sent: Option<Arc<Inbox<Bytes>>>,
}

impl Network {
    /// Cuts a host off from all other members, or joins it again.
    pub(crate) fn set_partitioned(&self, address: IpAddr, is_partitioned: bool) {
        let partitioned = &mut self.0.lock().partitioned;
        if is_partitioned {
            partitioned.insert(address);
        } else {
            partitioned.remove(&address);
        }
    }

    pub(super) fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn SimulatedPort>> {
        let (ports, connections) = (&mut self.0.lock().ports, Inbox::new());
        if ports.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        ports.insert(address, connections.clone());
        Ok(Box::new(Port {
            network: self.clone(),
            address,
            connections,
        }))
    }

    pub(super) async fn connect(
        &self,
        from: IpAddr,
        peer: SocketAddr,
    ) -> io::Result<Box<dyn SimulatedStream>> {
        if !self.0.lock().joins(from, peer.ip()) {
            return pending().await;
        }
        let mut state = self.0.lock();
        let port = state.ports.get(&peer).cloned();
        let port = port.ok_or(io::ErrorKind::ConnectionRefused)?;
        state.last_port = state.last_port.wrapping_add(1);
        let local = SocketAddr::new(from, state.last_port);
        let inboxes = [Inbox::new(), Inbox::new()];
        let end = |local, peer, side: usize| Stream {
            network: self.clone(),
            local,
            peer,
            received: inboxes[side].clone(),
            sent: Some(inboxes[1 - side].clone()),
        };
        state.send(
            local,
            peer,
            PacketKind::Connection(port, end(peer, local, 1)),
        );
        Ok(Box::new(end(local, peer, 0)))
    }

    /// Whether a packet can arrive at a host that `runs`.
    pub(super) fn has_arrivals(&self, runs: impl Fn(IpAddr) -> bool) -> bool {
        let state = self.0.lock();
        let mut links = state.in_transit.keys();
        links.any(|(from, to)| state.joins(*from, *to) && runs(*to))
    }

    /// Those packets, by receiver.
    pub(super) fn take_arrivals(
        &self,
        runs: impl Fn(IpAddr) -> bool,
    ) -> BTreeMap<IpAddr, Vec<Packet>> {
        let (mut state, mut arrivals) = (self.0.lock(), BTreeMap::<_, Vec<_>>::new());
        for ((from, to), packets) in std::mem::take(&mut state.in_transit) {
            if state.joins(from, to) && runs(to) {
                arrivals.entry(to).or_default().extend(packets);
            } else {
                state.in_transit.insert((from, to), packets);
            }
        }
        arrivals
    }
}

impl NetworkState {
    fn joins(&self, one: IpAddr, other: IpAddr) -> bool {
        let is_local = one == other || one == CLIENTS || other == CLIENTS;
        is_local || !self.partitioned.contains(&one) && !self.partitioned.contains(&other)
    }

    fn send(&mut self, from: SocketAddr, to: SocketAddr, packet: PacketKind) {
        let link = self.in_transit.entry((from.ip(), to.ip())).or_default();
        link.push(Packet(packet));
    }
}

impl Packet {
    pub(super) fn deliver(self) {
        match self.0 {
            PacketKind::Connection(port, stream) => port.push(stream),
            PacketKind::Bytes(inbox, bytes) => inbox.push(bytes),
        }
    }
}

impl<T> Inbox<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new((VecDeque::new(), None))))
    }

    fn push(&self, item: T) {
        let (items, reader) = &mut *self.0.lock();
        items.push_back(item);
        reader.take().into_iter().for_each(Waker::wake);
    }

    /// Calls `take` once there is an item.
    fn poll<R>(
        &self,
        context: &mut Context<'_>,
        take: impl FnOnce(&mut VecDeque<T>) -> R,
    ) -> Poll<R> {
        let (items, reader) = &mut *self.0.lock();
        if items.is_empty() {
            *reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(take(items))
    }
}

impl SimulatedPort for Port {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn accept(&self) -> BoxFuture<'_, Box<dyn SimulatedStream>> {
        Box::pin(poll_fn(|context| {
            let stream = ready!(self.connections.poll(context, VecDeque::pop_front));
            Poll::Ready(Box::new(stream.expect("the inbox has an item")) as _)
        }))
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.network.0.lock().ports.remove(&self.address);
    }
}

impl Stream {
    fn send(&self, bytes: Bytes) -> io::Result<()> {
        let inbox = self.sent.clone().ok_or(io::ErrorKind::BrokenPipe)?;
        let packet = PacketKind::Bytes(inbox, bytes);
        self.network.0.lock().send(self.local, self.peer, packet);
        Ok(())
    }

    fn end(&mut self) {
        let _ = self.send(Bytes::new());
        self.sent = None;
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.end();
    }
}

impl SimulatedStream for Stream {
    fn local_address(&self) -> SocketAddr {
        self.local
    }

    fn peer_address(&self) -> SocketAddr {
        self.peer
    }

    fn poll_peek(&self, context: &mut Context<'_>) -> Poll<Option<u8>> {
        self.received
            .poll(context, |parts| parts[0].first().copied())
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.received.poll(context, |parts| {
            while let Some(part) = parts.front_mut().filter(|it| !it.is_empty()) {
                let length = part.len().min(buffer.remaining());
                buffer.put_slice(&part[..length]);
                part.advance(length);
                if !part.is_empty() {
                    break;
                }
                parts.pop_front();
            }
            Ok(())
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut bytes = Vec::new();
        slices.iter().for_each(|it| bytes.extend_from_slice(it));
        let length = bytes.len();
        if length > 0 {
            self.send(bytes.into())?;
        }
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end();
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "port {}", self.address)
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} to {}", self.local, self.peer)
    }
}
