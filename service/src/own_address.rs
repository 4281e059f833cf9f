//! The address at which other hosts reach a listener on a wildcard address. It comes from the kernel's routes, so the
//! manager need not be up.

use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::timeout;
use url::Url;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The address to advertise for a listener: its own, or for a wildcard the one from which this host reaches `manager`.
/// If that is loopback, or the manager's name does not resolve, it is the [`primary`] one.
pub async fn advertised(bound: SocketAddr, manager: Option<&str>) -> Option<SocketAddr> {
    if !bound.ip().is_unspecified() {
        return Some(bound);
    }
    let mut targets = resolve(manager?).await.unwrap_or_default();
    // The wildcard of IPv6 includes IPv4.
    targets.retain(|target| target.is_ipv4() || bound.is_ipv6());
    let source = targets.into_iter().find_map(source_for);
    let ip = source
        .filter(|ip| !ip.is_loopback())
        .or_else(primary)
        .or(source)?;
    let address = SocketAddr::new(ip, bound.port());
    tracing::info!(%address, "advertising");
    Some(address)
}

/// This host's IPv4 address that is nearest to its default gateway; without a gateway, the lowest.
pub fn primary() -> Option<IpAddr> {
    let read = |name| read_to_string(format!("/proc/net/{name}")).ok();
    primary_in(&read("route")?, &read("fib_trie")?).map(IpAddr::V4)
}

fn primary_in(routes: &str, trie: &str) -> Option<Ipv4Addr> {
    let gateway = routes.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        fields
            .nth(1)
            .filter(|destination| *destination == "00000000")?;
        u32::from_str_radix(fields.next()?, 16)
            .ok()
            .map(u32::from_be)
    });
    let (mut leaf, mut own) = (None, Vec::<Ipv4Addr>::new());
    for line in trie.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse::<Ipv4Addr>().ok();
        } else if line == "/32 host LOCAL" {
            own.extend(leaf.filter(|ip| !ip.is_loopback() && !ip.is_link_local()));
        }
    }
    own.into_iter()
        .min_by_key(|ip| ip.to_bits() ^ gateway.unwrap_or(0))
}

async fn resolve(url: &str) -> Option<Vec<SocketAddr>> {
    let url = Url::parse(url).ok()?;
    let authority = format!("{}:{}", url.host_str()?, url.port_or_known_default()?);
    let found = timeout(LOOKUP_TIMEOUT, lookup_host(authority)).await;
    Some(found.ok()?.ok()?.collect())
}

/// Connecting a UDP socket selects a route, and sends nothing.
fn source_for(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
