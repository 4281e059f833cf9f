//! A load balancer in front of several managers.

use std::net::SocketAddr;

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// A round-robin TCP load balancer. Dropping it closes its connections.
#[derive(Debug)]
pub struct Balancer {
    address: SocketAddr,
    _serving: JoinSet<()>,
}

impl Balancer {
    /// Each connection goes to the next of `backends` that accepts it.
    pub async fn start(backends: Vec<SocketAddr>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            for first in (0..backends.len()).cycle() {
                let Ok((client, _)) = listener.accept().await else {
                    continue;
                };
                let mut order = backends.clone();
                order.rotate_left(first);
                connections.spawn(forward(client, order));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self {
            address,
            _serving: serving,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

async fn forward(mut client: TcpStream, backends: Vec<SocketAddr>) {
    for backend in backends {
        if let Ok(mut server) = TcpStream::connect(backend).await {
            // Either side may close the connection.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            return;
        }
    }
}
