//! A slow link to one server, which counts its bytes and can be cut.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;

#[derive(Debug)]
pub struct ThinLink {
    address: SocketAddr,
    state: Arc<LinkState>,
    _serving: JoinSet<()>,
}

#[derive(Debug)]
struct LinkState {
    server: parking_lot::Mutex<SocketAddr>,
    bytes_per_second: u64,
    /// Held while bytes are on the link, so that all connections share it.
    wire: Mutex<()>,
    carried: AtomicU64,
    cut: Notify,
}

impl ThinLink {
    pub async fn to(server: SocketAddr, bytes_per_second: u64) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let state = Arc::new(LinkState {
            server: server.into(),
            bytes_per_second,
            wire: Mutex::default(),
            carried: AtomicU64::default(),
            cut: Notify::new(),
        });
        let (mut serving, shared) = (JoinSet::new(), state.clone());
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(shared.clone().carry(client));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self {
            address,
            state,
            _serving: serving,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bytes that have reached clients.
    pub fn carried(&self) -> u64 {
        self.state.carried.load(Ordering::Relaxed)
    }

    /// Ends the open connections.
    pub fn cut(&self) {
        self.state.cut.notify_waiters();
    }

    /// For a server that has another port after a restart.
    pub fn lead_to(&self, server: SocketAddr) {
        *self.state.server.lock() = server;
    }
}

impl LinkState {
    async fn carry(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let server = *self.server.lock();
        let mut server = TcpStream::connect(server).await?;
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (client.split(), server.split());
        let down = async {
            let mut buffer = [0; 16 << 10];
            while let length @ 1.. = from_server.read(&mut buffer).await? {
                let wire = self.wire.lock().await;
                let micros = length as u64 * 1_000_000 / self.bytes_per_second;
                tokio::time::sleep(Duration::from_micros(micros)).await;
                drop(wire);
                to_client.write_all(&buffer[..length]).await?;
                self.carried.fetch_add(length as u64, Ordering::Relaxed);
            }
            Ok(())
        };
        tokio::select! {
            ended = down => ended,
            ended = tokio::io::copy(&mut from_client, &mut to_server) => ended.map(drop),
            () = self.cut.notified() => Ok(()),
        }
    }
}
