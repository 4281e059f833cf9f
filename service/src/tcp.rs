//! Opens TCP connections. A slow name server or a dead address does not use up the time of an
//! address that works.

mod connection;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

pub use connection::{TcpConnection, TcpPort};

/// With glibc, a dead name server costs five seconds for each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The head start of each address before the next, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);
const MAX_RACED_ADDRESSES: usize = 32;

/// Connects to `host`, a name or an IP address. `limit` begins after the DNS look-up.
pub async fn connect(host: &str, port: u16, limit: Duration) -> io::Result<TcpConnection> {
    let found = timeout(LOOKUP_TIMEOUT, lookup_host((host, port))).await;
    let found =
        found.map_err(|_| io::Error::other(format!("the DNS look-up of {host} timed out")))?;
    let addresses = Vec::from_iter(found?);
    let (_, stream) = first_to_accept(&addresses, limit).await?;
    Ok(stream)
}

/// Connects to the address that accepts first. All attempts start within the first third of
/// `limit`.
pub async fn first_to_accept(
    addresses: &[SocketAddr],
    limit: Duration,
) -> io::Result<(SocketAddr, TcpConnection)> {
    let addresses = &addresses[..addresses.len().min(MAX_RACED_ADDRESSES)];
    let head_start = HEAD_START.min(limit / 3 / addresses.len().max(1) as u32);
    let attempt = |(position, address): (u32, SocketAddr)| async move {
        // Even a sleep of zero waits for the timer's next tick.
        if position > 0 {
            sleep(head_start * position).await;
        }
        Ok((address, TcpConnection::open(address).await?))
    };
    let attempts = (0..).zip(addresses.iter().copied()).map(attempt);
    let mut attempts: FuturesUnordered<_> = attempts.collect();
    let race = async {
        let mut last = Err(io::ErrorKind::NotFound.into());
        while let Some(outcome) = attempts.next().await {
            last = outcome;
            if last.is_ok() {
                break;
            }
        }
        last
    };
    timeout(limit, race).await.unwrap_or_else(|_| {
        let why = format!("no address accepted a connection within {limit:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, why))
    })
}
