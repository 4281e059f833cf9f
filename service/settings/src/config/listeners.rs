//! The listeners of a process, and a check that no two of them use the same port.

use std::net::{IpAddr, SocketAddr};

use super::ProcessCommand;
use super::read::{SettingsReader, title};
use crate::Settings;

/// The listeners of a process of `command`: setting and address.
pub fn listeners(command: ProcessCommand, settings: &Settings) -> Vec<(&'static str, SocketAddr)> {
    let serves = matches!(command, ProcessCommand::Up | ProcessCommand::Mirror);
    let manages = matches!(command, ProcessCommand::Up | ProcessCommand::Manager);
    let schedules = match command {
        ProcessCommand::Up | ProcessCommand::Scheduler => true,
        ProcessCommand::Mirror => settings.gossip.enabled,
        ProcessCommand::Manager | ProcessCommand::Controller => false,
    };
    let manager = &settings.manager;
    let all = [
        (serves, "registry.listen", Some(settings.registry.listen)),
        (serves, "proxy.listen", settings.proxy.listen),
        (serves, "models.listen", settings.models.listen),
        (serves, "pods.listen", settings.pods.listen),
        (serves, "relay.listen", settings.relay.listen),
        (serves, "pieces.listen", Some(settings.pieces.listen)),
        (
            schedules,
            "scheduler.listen",
            Some(settings.scheduler.listen),
        ),
        (manages, "manager.listen", Some(manager.listen)),
        (manages, "manager.api_listen", Some(manager.api_listen)),
        (true, "admin.listen", Some(settings.admin.listen)),
    ];
    let active = all.into_iter().filter(|(applies, ..)| *applies);
    active
        .filter_map(|(_, setting, address)| Some((setting, address?)))
        .collect()
}

/// Notes a fault for each listener whose port another one uses.
pub(super) fn check(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let mut listeners = listeners(command, settings);
    listeners.retain(|(setting, _)| !reader.is_bad(setting));
    for (index, (setting, address)) in listeners.iter().enumerate() {
        let mut before = listeners[..index].iter();
        let Some((other, taken)) = before.find(|(_, taken)| overlap(*taken, *address)) else {
            continue;
        };
        // If only one of them was set, it is the one to report.
        let (wrong, wanted, other, taken) = if reader.is_given(setting) {
            (setting, address, other, taken)
        } else {
            (other, taken, setting, address)
        };
        let other = title(other);
        let message =
            format!("{wanted} is taken by {other}, {taken}: set one of them to another port");
        reader.fault_of(wrong, message);
    }
}

/// Whether two listeners would conflict. Port 0 stands for any free port.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let (left, right) = (one.ip().to_canonical(), other.ip().to_canonical());
    one.port() == other.port()
        && one.port() != 0
        && (left == right || covers(left, right) || covers(right, left))
}

/// Whether `wildcard` includes `ip`: the one of IPv6 includes IPv4 addresses.
fn covers(wildcard: IpAddr, ip: IpAddr) -> bool {
    wildcard.is_unspecified() && (wildcard.is_ipv6() || ip.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_taken_at_the_same_address_and_at_wildcards() {
        let overlap = |one: &str, other: &str| {
            let (one, other) = (one.parse().unwrap(), other.parse().unwrap());
            assert_eq!(overlap(one, other), super::overlap(other, one));
            overlap(one, other)
        };
        for other in ["127.0.0.1:1", "0.0.0.0:1", "[::]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(overlap("127.0.0.1:1", other), "{other}");
        }
        for other in ["127.0.0.1:2", "127.0.0.2:1", "[::1]:1", "0.0.0.0:2"] {
            assert!(!overlap("127.0.0.1:1", other), "{other}");
        }
        assert!(overlap("[::1]:1", "[::]:1"));
        assert!(!overlap("[::1]:1", "0.0.0.0:1"));
        assert!(!overlap("127.0.0.1:0", "127.0.0.1:0"));
    }
}
