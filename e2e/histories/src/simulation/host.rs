//! The machine of one simulated process.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use bytes::Bytes;
use darner_e2e::data::random::SeededRandom;
use darner_service::simulation::{self, SimulatedHost, SimulatedPort, SimulatedStream};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Network;

/// The servers outside the cluster, which a process calls without a connection.
pub(crate) trait OutsideServers: Send + Sync {
    fn respond(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>>;
}

pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) started_at: Instant,
    /// The simulated time at which it has started.
    pub(super) started_after: Duration,
    pub(super) random: Mutex<SeededRandom>,
    pub(super) network: Network,
    pub(super) servers: Arc<dyn OutsideServers>,
}

impl fmt::Debug for Host {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.name)
    }
}

/// The name of the process that this thread belongs to.
pub(crate) fn host_name() -> String {
    simulation::host().map_or_else(String::new, |host| format!("{host:?}"))
}

impl SimulatedHost for Host {
    fn started_at(&self) -> Instant {
        self.started_at
    }

    fn system_time(&self) -> SystemTime {
        super::system_time(self.started_after + self.started_at.elapsed())
    }

    fn random(&self) -> u64 {
        self.random.lock().below(u32::MAX as usize) as u64
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn SimulatedPort>> {
        self.network.bind((self.address, address.port()).into())
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn SimulatedStream>>> {
        Box::pin(self.network.connect(self.address, address))
    }

    fn request(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        self.servers.respond(request)
    }
}
