//! The command with which another host joins this manager's cluster.

use std::net::SocketAddr;

use darner_service::config::Machine;
use darner_service::own_address;
use darner_service::settings::ManagerSettings;

/// Where other hosts reach the manager.
#[derive(Debug, Clone, Default)]
pub struct JoinAddress {
    url: String,
    is_loopback: bool,
}

impl JoinAddress {
    /// `[manager] address` if the manager's own settings have it, as behind a load balancer; else that of its listener.
    pub fn new(settings: &ManagerSettings, bound: SocketAddr) -> Self {
        if let Some(url) = settings.address.clone() {
            return Self {
                url,
                is_loopback: false,
            };
        }
        let ip = Some(bound.ip()).filter(|ip| !ip.is_unspecified());
        let port = bound.port();
        let url = match ip.or_else(own_address::primary) {
            Some(ip) => format!("https://{}", SocketAddr::new(ip, port)),
            None => format!(
                "https://{}:{port}",
                Machine::here().host_name.unwrap_or_default()
            ),
        };
        Self {
            url,
            is_loopback: bound.ip().is_loopback(),
        }
    }

    pub fn command(&self, token: &str) -> String {
        // Shells take the brackets of an IPv6 address for a pattern.
        let quote = if self.url.contains('[') { "'" } else { "" };
        format!("darner join {quote}{}{quote} {token}", self.url)
    }

    /// Why the command cannot work on another host.
    pub fn warning(&self) -> Option<&'static str> {
        self.is_loopback.then_some(
            "other hosts cannot reach this manager, which listens on loopback: restart it as darner up --listen, or set [manager] listen",
        )
    }
}
