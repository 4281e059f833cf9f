//! The address that a process advertises for a listener on a wildcard address.
//!
//! A host may get its address after the process has started, and another one later. So the address
//! is the local end of the latest connection to the manager. If there is none, or it runs over
//! loopback, the process takes the local end of the connection on which it introduces itself, and
//! otherwise the host's [`primary`] address.
//!
//! The roles in the manager's own process have no such connection, and their host may be in several
//! networks or behind NAT. [`ColocatedRoles`] gives each member the address that works for it.

mod routes;

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::Host;
use tokio::sync::watch;

pub use routes::primary;

pub use crate::colocated::{CallerAddresses, ColocatedRoles};
use darner_service_identity::Connector;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// This process as it describes itself to other processes. Clones share the address.
#[derive(Debug, Clone)]
pub struct AdvertisedHost {
    configured: Arc<Host>,
    /// `None` if the configured address is advertised as it is.
    wildcard: Option<SocketAddr>,
    towards_manager: watch::Sender<Option<IpAddr>>,
    primary: watch::Sender<Option<IpAddr>>,
}

impl From<Host> for AdvertisedHost {
    fn from(host: Host) -> Self {
        let address = host.address.parse::<SocketAddr>().ok();
        let wildcard = address.filter(|it| it.ip().is_unspecified());
        Self {
            configured: Arc::new(host),
            wildcard,
            towards_manager: watch::Sender::new(None),
            primary: watch::Sender::new(wildcard.and_then(primary)),
        }
    }
}

impl AdvertisedHost {
    /// The host as the settings describe it. Its address may be a wildcard.
    pub fn configured(&self) -> &Host {
        &self.configured
    }

    /// The host with its present address. `connection` is the local end of the connection on which
    /// it is sent.
    pub fn current(&self, connection: Option<IpAddr>) -> Host {
        let mut host = Host::clone(&self.configured);
        if let Some(wildcard) = self.wildcard {
            let known = [
                *self.towards_manager.borrow(),
                connection,
                *self.primary.borrow(),
            ];
            let ip = known.into_iter().flatten().find(|ip| serves(wildcard, *ip));
            let ip = ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
            host.address = SocketAddr::new(ip, wildcard.port()).to_string();
        }
        host
    }

    /// Completes when [`Self::current`] has another address than `announced`.
    pub async fn until_moved(&self, announced: &Host, connection: Option<IpAddr>) {
        let mut towards_manager = self.towards_manager.subscribe();
        let mut primary = self.primary.subscribe();
        while self.current(connection).address == announced.address {
            // `self` owns the senders, so waiting cannot fail.
            tokio::select! {
                _ = towards_manager.changed() => {}
                _ = primary.changed() => {}
            }
        }
    }

    /// Makes the connections of `connector` decide the address.
    pub(crate) fn follow_connections(&self, connector: Connector) -> Connector {
        connector.reporting_local_ip(self.towards_manager.clone())
    }

    /// Drops an address that the host has lost, and keeps the primary one up to date while it is
    /// needed.
    pub(crate) async fn follow_interfaces(&self) -> Infallible {
        let Some(wildcard) = self.wildcard else {
            match std::future::pending::<Infallible>().await {}
        };
        loop {
            darner_service::beat::sleep_within(CHECK_INTERVAL).await;
            let towards_manager = *self.towards_manager.borrow();
            if towards_manager.is_some_and(|ip| serves(wildcard, ip) && !is_lost(ip)) {
                continue;
            }
            if let Ok(found) = tokio::task::spawn_blocking(move || primary(wildcard)).await {
                self.primary.send_replace(found);
            }
            self.towards_manager
                .send_if_modified(|ip| ip.take_if(|ip| is_lost(*ip)).is_some());
        }
    }
}

/// Whether other hosts can reach a listener on `wildcard` at `ip`. The wildcard of IPv6 includes
/// IPv4.
fn serves(wildcard: SocketAddr, ip: IpAddr) -> bool {
    !ip.is_loopback() && (ip.is_ipv4() || wildcard.is_ipv6())
}

fn is_lost(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|it| it.kind() == std::io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
pub(crate) mod tests {
    use darner_proto::id::Role;
    use futures_util::FutureExt as _;

    use super::*;

    pub(crate) fn host(id: &str, role: Role, address: &str) -> Host {
        Host {
            id: id.parse().unwrap(),
            address: address.to_owned(),
            role,
            labels: Default::default(),
            signing_key: None,
            upload_slots: 1,
        }
    }

    #[test]
    fn a_wildcard_takes_the_first_address_at_which_other_hosts_reach_it() {
        #[rustfmt::skip]
        let cases = [
            ("[::]:7", ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "10.0.0.1:7"),
            ("[::]:7", ["fd00::1", "10.0.0.2", "10.0.0.3"], "[fd00::1]:7"),
            ("0.0.0.0:7", ["fd00::1", "fd00::2", "10.0.0.3"], "10.0.0.3:7"),
            ("[::]:7", ["127.0.0.1", "10.0.0.2", "10.0.0.3"], "10.0.0.2:7"),
            ("[::]:7", ["::1", "127.0.0.1", "fd00::3"], "[fd00::3]:7"),
            ("[::]:7", ["", "", ""], "127.0.0.1:7"),
            ("10.0.0.9:7", ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "10.0.0.9:7"),
            ("node.test:7", ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "node.test:7"),
        ];
        for (configured, known, expected) in cases {
            let [towards_manager, connection, primary] = known.map(|ip| ip.parse().ok());
            let me = AdvertisedHost::from(host("a", Role::Mirror, configured));
            me.towards_manager.send_replace(towards_manager);
            me.primary.send_replace(primary);
            assert_eq!(me.current(connection).address, expected, "{known:?}");
        }
    }

    #[test]
    fn a_new_connection_to_the_manager_is_a_move_only_from_another_address() {
        let me = AdvertisedHost::from(host("a", Role::Mirror, "[::]:7"));
        me.towards_manager.send_replace("10.0.0.1".parse().ok());
        let announced = me.current(None);
        let mut moved = Box::pin(me.until_moved(&announced, None));
        for (ip, has_moved) in [("10.0.0.1", false), ("10.0.0.2", true)] {
            me.towards_manager.send_replace(ip.parse().ok());
            assert_eq!((&mut moved).now_or_never().is_some(), has_moved);
        }
    }
}
