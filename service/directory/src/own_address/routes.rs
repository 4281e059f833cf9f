//! Picks one of this host's addresses by the kernel's routes, for when no connection shows which
//! one is in use.

use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE`.
const UNSTABLE_FLAGS: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// The files of these names in `/proc/net`.
#[derive(Debug, Default)]
struct KernelTables {
    route: String,
    fib_trie: String,
    ipv6_route: String,
    if_inet6: String,
}

/// The address towards the default gateway, in a family that a listener on `wildcard` serves.
/// Without a gateway it is the lowest address. IPv4 goes first in both cases.
pub fn primary(wildcard: SocketAddr) -> Option<IpAddr> {
    let read = |name| read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
    let mut tables = KernelTables {
        route: read("route"),
        fib_trie: read("fib_trie"),
        ..KernelTables::default()
    };
    if wildcard.is_ipv6() {
        (tables.ipv6_route, tables.if_inet6) = (read("ipv6_route"), read("if_inet6"));
    }
    tables.primary()
}

impl KernelTables {
    fn primary(&self) -> Option<IpAddr> {
        let gateway = self.ipv4_gateway();
        let ipv4 = self.ipv4_addresses().into_iter();
        let ipv4 = ipv4.min_by_key(|ip| ip.to_bits() ^ gateway.unwrap_or(0));
        let routed = Vec::from_iter(self.ipv6_default_interfaces());
        let ipv6 = self.ipv6_addresses();
        let ipv6 = ipv6.map(|(ip, interface)| (!routed.contains(&interface), ip));
        // A host with only IPv6 often has an IPv4 address too, on a bridge for containers.
        let candidates = [
            ipv4.map(|ip| (gateway.is_none(), IpAddr::V4(ip))),
            ipv6.min()
                .map(|(lacks_gateway, ip)| (lacks_gateway, IpAddr::V6(ip))),
        ];
        candidates.into_iter().flatten().min().map(|(_, ip)| ip)
    }

    fn ipv4_gateway(&self) -> Option<u32> {
        rows(&self.route).find_map(|row| match row[..] {
            [_, "00000000", gateway, ..] => u32::from_str_radix(gateway, 16).ok().map(u32::from_be),
            _ => None,
        })
    }

    fn ipv4_addresses(&self) -> Vec<Ipv4Addr> {
        let (mut leaf, mut own) = (None, Vec::new());
        for line in self.fib_trie.lines().map(str::trim) {
            if let Some(address) = line.strip_prefix("|-- ") {
                leaf = address.parse::<Ipv4Addr>().ok();
            } else if line == "/32 host LOCAL" {
                own.extend(leaf.filter(|ip| !ip.is_loopback() && !ip.is_link_local()));
            }
        }
        own
    }

    /// The kernel lists its route for unreachable addresses as a default route of `lo`.
    fn ipv6_default_interfaces(&self) -> impl Iterator<Item = &str> {
        rows(&self.ipv6_route).filter_map(|row| match row[..] {
            [_, "00", .., interface] if interface != "lo" => Some(interface),
            _ => None,
        })
    }

    /// The stable addresses of global scope, each with its interface.
    fn ipv6_addresses(&self) -> impl Iterator<Item = (Ipv6Addr, &str)> {
        rows(&self.if_inet6).filter_map(|row| {
            let [address, _, _, "00", flags, interface] = row[..] else {
                return None;
            };
            let ip = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?);
            (u32::from_str_radix(flags, 16).ok()? & UNSTABLE_FLAGS == 0).then_some((ip, interface))
        })
    }
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: &str = "00000000000000000000000000000000";

    #[test]
    fn an_address_with_a_gateway_goes_before_that_of_a_bridge() {
        let local = |ip| format!("  |-- {ip}\n     /32 host LOCAL\n");
        let default_route = |name| format!("{ZERO} 00 {ZERO} 00 {ZERO} 400 1 0 3 {name}\n");
        let primary = |tables: &KernelTables| tables.primary().map(|ip| ip.to_string());
        let mut tables = KernelTables {
            fib_trie: local("127.0.0.1") + &local("169.254.3.4"),
            ipv6_route: default_route("lo"),
            if_inet6: "00000000000000000000000000000001 01 80 10 80 lo\n\
                       fe800000000000000000000000000001 02 40 20 80 eth0\n"
                .to_owned(),
            ..KernelTables::default()
        };
        assert_eq!(primary(&tables), None);
        tables.if_inet6 += "fd000000000000000000000000000001 03 40 00 80 docker0\n\
                            fd000017000000000000000000000001 02 40 00 01 eth0\n\
                            fd000017000000000000000000000002 02 40 00 80 eth0\n";
        assert_eq!(primary(&tables).unwrap(), "fd00::1");
        tables.fib_trie += &local("172.17.0.1");
        assert_eq!(primary(&tables).unwrap(), "172.17.0.1");
        tables.ipv6_route += &default_route("eth0");
        assert_eq!(primary(&tables).unwrap(), "fd00:17::2");
        tables.fib_trie += &local("192.168.1.5");
        let gateway = u32::from_ne_bytes([192, 168, 1, 1]);
        tables.route = format!("Iface Destination Gateway\neth0 00000000 {gateway:08X} 0003\n");
        assert_eq!(primary(&tables).unwrap(), "192.168.1.5");
    }
}
