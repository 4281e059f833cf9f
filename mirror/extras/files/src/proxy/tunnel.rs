//! Copies bytes in both directions, and closes the connection after a time without any.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::{TcpConnection, first_to_accept};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

/// Leaves time to look up the name before the client's request for the tunnel times out.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Clients keep idle connections for later, which servers close after a few minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// While the process drains, idle connections are closed after this time.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to the first address that accepts.
pub(super) async fn dial(addresses: &[SocketAddr]) -> io::Result<TcpConnection> {
    let (_, stream) = first_to_accept(addresses, CONNECT_TIMEOUT).await?;
    // Failure only increases latency.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Copies until both sides have closed, one fails, or the connection is idle for too long.
pub(super) async fn run(upgrade: OnUpgrade, stream: TcpConnection, shutdown: ProcessShutdown) {
    let client = match upgrade.await {
        Ok(client) => TokioIo::new(client),
        Err(error) => return tracing::debug!(%error, "the client of a tunnel disconnected"),
    };
    let copied_bytes = AtomicU64::new(0);
    let (from_client, to_client) = tokio::io::split(client);
    let (from_host, to_host) = tokio::io::split(stream);
    let copying = async {
        tokio::try_join!(
            copy(from_client, to_host, &copied_bytes),
            copy(from_host, to_client, &copied_bytes)
        )
    };
    tokio::select! {
        passed = copying => {
            if let Err(error) = passed {
                tracing::debug!(%error, "a tunnel failed");
            }
        }
        () = until_idle(&copied_bytes, &shutdown) => {}
        () = shutdown.cancelled() => {}
    }
}

/// Completes when no bytes were copied for too long.
async fn until_idle(copied_bytes: &AtomicU64, shutdown: &ProcessShutdown) {
    let (mut seen, mut since) = (0, Instant::now());
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = copied_bytes.load(Ordering::Relaxed);
        if now != seen {
            (seen, since) = (now, Instant::now());
        }
        let idle_timeout = if shutdown.is_draining() {
            DRAIN_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        if since.elapsed() >= idle_timeout {
            return;
        }
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    copied_bytes: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = vec![0; 32 << 10];
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
        copied_bytes.fetch_add(read as u64, Ordering::Relaxed);
    }
}
