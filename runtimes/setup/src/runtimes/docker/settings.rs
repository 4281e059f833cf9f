//! Docker's settings for registries, from `daemon.json` and the flags of the running daemon.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::{DAEMON, FILE};
use crate::edit::{EditError, json};
use crate::host::HostRoot;
use crate::host_list::host_of;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct DockerSettings {
    /// Mirrors of Docker Hub.
    pub(super) mirrors: Vec<String>,
    /// Registries and networks for which Docker accepts plain HTTP and any certificate.
    insecure: Vec<String>,
    /// Whether images are in containerd's store; `None` for the default of the version.
    pub(super) has_containerd_store: Option<bool>,
}

impl DockerSettings {
    pub(super) fn read(text: &str) -> Result<Self, EditError> {
        let value = json::read(text)?;
        let store = value.get("features");
        let store = store.and_then(|features| features.get("containerd-snapshotter")?.as_bool());
        Ok(Self {
            mirrors: json::mirrors(&value)?,
            insecure: json::strings(&value, "insecure-registries")?,
            has_containerd_store: store,
        })
    }

    /// The settings in force on a host; `None` if `daemon.json` is invalid.
    pub(super) fn of(host: &HostRoot) -> Option<Self> {
        let text = host.text(FILE).unwrap_or_default();
        let mut settings = Self::read(&text).ok()?;
        settings.mirrors.extend(flags(host, "--registry-mirror"));
        settings.add_flags(host);
        Some(settings)
    }

    /// Adds the insecure registries from the running daemon's flags.
    pub(super) fn add_flags(&mut self, host: &HostRoot) {
        self.insecure.extend(flags(host, "--insecure-registry"));
    }

    /// Whether Docker accepts plain HTTP and any certificate from `host`, which may include a port.
    /// `None` if that depends on whether its address is in an insecure network.
    pub(super) fn is_insecure(&self, host: &str) -> Option<bool> {
        let address = host.parse().map(|with_port: SocketAddr| with_port.ip());
        let address = address.or_else(|_| host.trim_matches(['[', ']']).parse::<IpAddr>());
        let is_localhost = host.split(':').next() == Some("localhost");
        let networks = self.insecure.iter().filter_map(|entry| entry.parse().ok());
        let networks: Vec<IpNet> = networks.collect();
        if is_localhost || self.insecure.iter().any(|entry| host_of(entry) == host) {
            return Some(true);
        }
        match address {
            Ok(address) => {
                let mut networks = networks.iter();
                Some(address.is_loopback() || networks.any(|network| network.contains(&address)))
            }
            Err(_) if networks.is_empty() => Some(false),
            Err(_) => {
                let has_every_address = networks.iter().any(|network| network.prefix_len() == 0);
                has_every_address.then_some(true)
            }
        }
    }
}

/// The values of `flag` on the running daemon's command line.
pub(super) fn flags(host: &HostRoot, flag: &str) -> Vec<String> {
    let processes = host.processes(DAEMON).into_iter();
    let lines = processes.filter_map(|pid| host.text(format!("/proc/{pid}/cmdline")));
    lines.flat_map(|line| values(&line, flag)).collect()
}

fn values(command_line: &str, flag: &str) -> Vec<String> {
    let mut values = Vec::new();
    let mut arguments = command_line.split('\0');
    while let Some(argument) = arguments.next() {
        let value = match argument.strip_prefix(flag) {
            Some("") => arguments.next(),
            Some(rest) => rest.strip_prefix('='),
            None => None,
        };
        values.extend(value.map(str::to_owned));
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_in_both_forms() {
        let line = "dockerd\0--insecure-registry\0a:5000\0--insecure-registry=b\0--insecure-registry-x\0c\0";
        assert_eq!(values(line, "--insecure-registry"), ["a:5000", "b"]);
        assert!(values("dockerd\0--debug", "--registry-mirror").is_empty());
    }

    #[test]
    fn hosts_are_insecure_by_name_by_address_or_perhaps_by_network() {
        let settings = |insecure: &str| {
            let text = format!("{{\"insecure-registries\": [{insecure}]}}");
            DockerSettings::read(&text).unwrap()
        };
        for (insecure, host, wanted) in [
            ("", "127.0.0.1:7420", Some(true)),
            ("", "[::1]:7420", Some(true)),
            ("", "localhost:7420", Some(true)),
            ("", "10.0.0.1", Some(false)),
            ("", "a.example", Some(false)),
            ("\"a.example:5000\"", "a.example:5000", Some(true)),
            ("\"http://a.example:5000\"", "a.example:5000", Some(true)),
            ("\"a.example:5000\"", "a.example", Some(false)),
            ("\"10.0.0.0/8\"", "10.0.0.1:5000", Some(true)),
            ("\"10.0.0.0/8\"", "11.0.0.1:5000", Some(false)),
            ("\"10.0.0.0/8\"", "a.example", None),
            ("\"0.0.0.0/0\"", "a.example", Some(true)),
        ] {
            assert_eq!(
                settings(insecure).is_insecure(host),
                wanted,
                "{insecure} {host}"
            );
        }
    }
}
