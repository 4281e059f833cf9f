//! Throttles a node's uploads to its peers. Over loopback a seed could feed all nodes alone, which
//! no real network card can.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use darner_service::shutdown::ProcessShutdown;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;

use super::rate_limiter::DemoRateLimiter;

/// Bytes passed on at a time.
const CHUNK: usize = 64 << 10;
/// Receive buffer: limits the bytes that the node counts as sent while they are queued here.
const BUFFER: u32 = 128 << 10;
/// More connections wait; a node has a few with each of its peers.
const MAX_CONNECTIONS: usize = 256;

/// Where peers reach a node.
#[derive(Debug)]
pub(super) struct DemoThrottledLink {
    listener: TcpListener,
    address: SocketAddr,
    limiter: Arc<DemoRateLimiter>,
}

impl DemoThrottledLink {
    /// A link over which the node sends `rate` bytes a second.
    pub(super) async fn bind(rate: u64) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            limiter: Arc::new(DemoRateLimiter::new(rate)),
        })
    }

    /// What the node advertises.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Passes connections on to the node's own listener until `shutdown` drains.
    pub(super) fn serve(self, node: SocketAddr, shutdown: &ProcessShutdown) {
        let stopping = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                ended = self.accept(node, &stopping) => if let Err(error) = ended {
                    tracing::error!(%node, %error, "a node's link has ended");
                },
                () = stopping.draining() => {}
            }
        });
    }

    async fn accept(&self, node: SocketAddr, shutdown: &ProcessShutdown) -> io::Result<()> {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let permit = slots.clone().acquire_owned().await;
            let permit = permit.map_err(io::Error::other)?;
            let (peer, _) = self.listener.accept().await?;
            let (limiter, stopping) = (self.limiter.clone(), shutdown.clone());
            shutdown.spawn(async move {
                tokio::select! {
                    // Either side may hang up at any time.
                    ended = pass(peer, node, &limiter) => if let Err(error) = ended {
                        tracing::debug!(%node, %error, "a connection over a node's link broke");
                    },
                    () = stopping.draining() => {}
                }
                drop(permit);
            });
        }
    }
}

async fn pass(mut peer: TcpStream, node: SocketAddr, limiter: &DemoRateLimiter) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(BUFFER)?;
    let mut node = socket.connect(node).await?;
    node.set_nodelay(true)?;
    peer.set_nodelay(true)?;
    let (mut from_node, mut to_node) = node.split();
    let (mut from_peer, mut to_peer) = peer.split();
    let requesting = async {
        tokio::io::copy(&mut from_peer, &mut to_node).await?;
        to_node.shutdown().await
    };
    let sending = async {
        let mut chunk = vec![0; CHUNK];
        loop {
            let length = from_node.read(&mut chunk).await?;
            if length == 0 {
                return to_peer.shutdown().await;
            }
            limiter.wait(length).await;
            to_peer.write_all(&chunk[..length]).await?;
        }
    };
    tokio::try_join!(requesting, sending).map(|_| ())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn the_link_forwards_all_bytes_at_its_rate_limit() {
        let node = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let shutdown = ProcessShutdown::default();
        let link = DemoThrottledLink::bind(1_000_000).await.unwrap();
        let address = link.address();
        link.serve(node.local_addr().unwrap(), &shutdown);
        let sent: Vec<_> = (0..300_000_u32).map(|at| (at % 251) as u8).collect();
        let sending = async {
            let (mut peer, _) = node.accept().await.unwrap();
            let mut request = Vec::new();
            peer.read_to_end(&mut request).await.unwrap();
            assert_eq!(request, b"all of it");
            peer.write_all(&sent).await.unwrap();
        };
        let requesting = async {
            let mut node = TcpStream::connect(address).await.unwrap();
            node.write_all(b"all of it").await.unwrap();
            node.shutdown().await.unwrap();
            let mut received = Vec::new();
            node.read_to_end(&mut received).await.unwrap();
            received
        };
        let started = Instant::now();
        let ((), received) = tokio::join!(sending, requesting);
        assert_eq!(received, sent);
        assert!(started.elapsed() > Duration::from_millis(250));
        assert!(shutdown.finish(Duration::from_secs(5)).await);
    }
}
