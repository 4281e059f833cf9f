//! The command with which another host joins this manager's cluster.

use std::net::SocketAddr;

use darner_service_directory::own_address;
use darner_service_settings::ManagerSettings;
use darner_service_settings::config::Machine;

/// Where other hosts reach the manager.
#[derive(Debug, Clone)]
pub enum JoinAddress {
    /// `[manager] address` of the manager's own settings, as behind a load balancer.
    Configured(String),
    Listener(SocketAddr),
}

impl Default for JoinAddress {
    fn default() -> Self {
        Self::Configured(String::new())
    }
}

impl JoinAddress {
    pub fn new(settings: &ManagerSettings, bound: SocketAddr) -> Self {
        let configured = settings.address.clone();
        configured.map_or(Self::Listener(bound), Self::Configured)
    }

    pub fn command(&self, token: &str) -> String {
        let url = self.url();
        // Shells take the brackets of an IPv6 address for a pattern.
        let quote = if url.contains('[') { "'" } else { "" };
        // `echo` is part of the shell, so no process list shows the token.
        format!("echo {token} | darner join {quote}{url}{quote}")
    }

    /// The host may have got its address after the manager's start, so a wildcard is resolved each
    /// time.
    fn url(&self) -> String {
        let bound = match self {
            Self::Configured(url) => return url.clone(),
            Self::Listener(bound) => *bound,
        };
        let ip = Some(bound.ip()).filter(|ip| !ip.is_unspecified());
        let port = bound.port();
        match ip.or_else(|| own_address::primary(bound)) {
            Some(ip) => format!("https://{}", SocketAddr::new(ip, port)),
            None => format!(
                "https://{}:{port}",
                Machine::here().host_name.unwrap_or_default()
            ),
        }
    }

    /// Why the command cannot work on another host.
    pub fn warning(&self) -> Option<&'static str> {
        match self {
            Self::Listener(bound) if bound.ip().is_loopback() => Some(
                "other hosts cannot reach this manager, which listens on loopback: restart it as darner up --listen, or set [manager] listen",
            ),
            Self::Listener(_) if darner_service::kubernetes::is_in_pod() => Some(
                "hosts outside the cluster usually cannot reach a pod's address: set the chart's hosts.enabled and hosts.address",
            ),
            _ => None,
        }
    }
}
