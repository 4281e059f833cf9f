//! Lets a test run several nodes in one process, each on a tokio runtime with a paused clock.
//!
//! A paused clock moves on whenever its runtime is idle, so a node must not wait for a real socket
//! or for a thread of its own. A test therefore gives each thread of a node a [`SimulatedHost`].
//! The wall clock, TCP, the requests to registries and [`crate::threads`] look for one. The binary
//! never sets one.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

thread_local! {
    static HOST: RefCell<Option<Arc<dyn SimulatedHost>>> = const { RefCell::new(None) };
}

/// What a node gets from its machine, apart from files.
pub trait SimulatedHost: Debug + Send + Sync {
    /// The start of the process, by the runtime's clock.
    fn started_at(&self) -> Instant;
    fn system_time(&self) -> SystemTime;
    /// For choices that no secret depends on, so that a test can repeat them.
    fn random(&self) -> u64;
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn SimulatedPort>>;
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn SimulatedStream>>>;
    /// Sends a request to a server outside the cluster. An error means that there is no connection.
    fn request(
        &self,
        request: http::Request<Bytes>,
    ) -> BoxFuture<'_, io::Result<http::Response<Bytes>>>;
}

/// A bound TCP port.
pub trait SimulatedPort: Debug + Send + Sync {
    fn address(&self) -> SocketAddr;
    fn accept(&self) -> BoxFuture<'_, Box<dyn SimulatedStream>>;
}

/// One end of a TCP connection.
pub trait SimulatedStream: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    fn local_address(&self) -> SocketAddr;
    fn peer_address(&self) -> SocketAddr;
    /// The next byte, which stays unread; `None` at the end.
    fn poll_peek(&self, context: &mut Context<'_>) -> Poll<Option<u8>>;
}

/// The host of this thread; `None` outside a simulation.
pub fn host() -> Option<Arc<dyn SimulatedHost>> {
    // Destructors may read the clock while their thread ends.
    HOST.try_with(|host| host.borrow().clone()).ok()?
}

pub fn set_host(host: Option<Arc<dyn SimulatedHost>>) {
    HOST.set(host);
}
