//! Asks the name servers of a Kubernetes node from the mirror's pod.
//!
//! The pod's own resolver uses the cluster's DNS, which the mirror needs to find Services. The
//! container runtime uses the node's, so it still pulls while CoreDNS is down. libc reads only one
//! `resolv.conf`, hence this small client (RFC 1035). Where it finds no address, the caller asks
//! the pod's resolver.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Where the chart mounts the node's `/etc/resolv.conf`.
const NODE_SETTINGS: &str = "/run/darner-dns/resolv.conf";
/// In a pod on the host's network, the kubelet fills this with the node's entries.
const HOSTS: &str = "/etc/hosts";
const DNS_PORT: u16 = 53;
/// As in libc.
const MAX_SERVERS: usize = 3;
const ATTEMPTS: usize = 2;
/// All attempts at all servers leave a third of `NAME_LOOKUP` for the pod's resolver.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const HEADER_BYTES: usize = 12;
const MAX_RESPONSE_BYTES: usize = 512;
const MAX_LABEL_BYTES: u8 = 63;
const A: u16 = 1;
const AAAA: u16 = 28;
const NO_ERROR: u8 = 0;
const NO_SUCH_NAME: u8 = 3;

/// A `resolv.conf`.
#[derive(Debug, PartialEq, Eq)]
struct ResolverSettings {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    /// A name with fewer dots is first looked up in the search domains.
    ndots: usize,
}

/// The addresses that the node's name servers give for `name`. `None` outside the chart's pods, and
/// for names in `/etc/hosts`.
pub(super) fn addresses(name: &str) -> Option<Vec<IpAddr>> {
    let settings = ResolverSettings::parse(&fs::read_to_string(NODE_SETTINGS).ok()?);
    let hosts = fs::read_to_string(HOSTS).unwrap_or_default();
    if name.parse::<IpAddr>().is_ok() || lists(&hosts, name) {
        return None;
    }
    settings.addresses(name)
}

/// The words of each line, without comments.
fn lines(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = text.lines().filter_map(|it| it.split(['#', ';']).next());
    lines.map(|line| line.split_whitespace().collect())
}

fn lists(hosts: &str, name: &str) -> bool {
    lines(hosts).any(|words| words.iter().any(|it| it.eq_ignore_ascii_case(name)))
}

impl ResolverSettings {
    fn parse(text: &str) -> Self {
        let (mut servers, mut search, mut ndots) = (Vec::new(), Vec::new(), 1);
        for words in lines(text) {
            match &words[..] {
                ["nameserver", address, ..] => {
                    servers.extend(address.parse().map(|it| SocketAddr::new(it, DNS_PORT)));
                }
                ["search" | "domain", domains @ ..] => {
                    search = domains.iter().map(ToString::to_string).collect();
                }
                ["options", options @ ..] => {
                    let mut values = options.iter().filter_map(|it| it.strip_prefix("ndots:"));
                    ndots = values.find_map(|it| it.parse().ok()).unwrap_or(ndots);
                }
                _ => {}
            }
        }
        servers.truncate(MAX_SERVERS);
        Self {
            servers,
            search,
            ndots,
        }
    }

    /// The full names that `name` may stand for, in the order in which they are looked up.
    fn full_names(&self, name: &str) -> Vec<String> {
        let domains = self.search.iter().filter(|_| !name.ends_with('.'));
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_short = name.matches('.').count() < self.ndots;
        names.insert(if is_short { names.len() } else { 0 }, name.to_owned());
        names
    }

    fn addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        for name in self.full_names(name) {
            let mut servers = (0..ATTEMPTS).flat_map(|_| &self.servers);
            let mut found = servers.find_map(|server| ask(*server, &name))?;
            if !found.is_empty() {
                // Connecting a UDP socket sends nothing, and fails without a route.
                found.sort_by_cached_key(|it| {
                    (socket_to((*it, DNS_PORT).into()).is_err(), it.is_ipv6())
                });
                return Some(found);
            }
        }
        None
    }
}

fn socket_to(remote: SocketAddr) -> io::Result<UdpSocket> {
    let socket = match remote {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.connect(remote)?;
    Ok(socket)
}

/// The addresses of both families. Empty if the name has none; `None` if the server fails.
fn ask(server: SocketAddr, name: &str) -> Option<Vec<IpAddr>> {
    let send = |kind| {
        let (socket, query) = (socket_to(server).ok()?, query(name, kind)?);
        socket.send(&query).ok()?;
        Some((socket, query))
    };
    let receive = |(socket, query): (UdpSocket, Vec<u8>)| {
        let mut response = [0; MAX_RESPONSE_BYTES];
        let length = socket.recv(&mut response).ok()?;
        addresses_in(&response[..length], &query)
    };
    let [ipv4, ipv6] = [send(A)?, send(AAAA)?];
    // Some servers ignore queries for IPv6.
    Some([receive(ipv4)?, receive(ipv6).unwrap_or_default()].concat())
}

/// A recursive query with an ID that other hosts cannot guess. `None` for an invalid name.
fn query(name: &str, kind: u16) -> Option<Vec<u8>> {
    let [high, low, ..] = RandomState::new().hash_one(name).to_le_bytes();
    let mut query = vec![high, low, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(label.len()).ok();
        query.push(length.filter(|it| (1..=MAX_LABEL_BYTES).contains(it))?);
        query.extend(label.as_bytes());
    }
    let [high, low] = kind.to_be_bytes();
    query.extend([0, high, low, 0, 1]);
    Some(query)
}

/// The server has followed any aliases, so each address among the answers counts. A truncated
/// response has some of them.
fn addresses_in(response: &[u8], query: &[u8]) -> Option<Vec<IpAddr>> {
    let (header, rest) = response.split_first_chunk::<HEADER_BYTES>()?;
    let (question, mut records) = rest.split_at_checked(query.len() - HEADER_BYTES)?;
    let is_for_query =
        header[..2] == query[..2] && question.eq_ignore_ascii_case(&query[HEADER_BYTES..]);
    if !is_for_query || ![NO_ERROR, NO_SUCH_NAME].contains(&(header[3] & 0x0f)) {
        return None;
    }
    let answers = 0..u16::from_be_bytes([header[6], header[7]]);
    let answers = answers.map_while(|_| take_record(&mut records));
    let addresses = answers.filter_map(|(kind, data)| match kind {
        A => <[u8; 4]>::try_from(data).ok().map(IpAddr::from),
        AAAA => <[u8; 16]>::try_from(data).ok().map(IpAddr::from),
        _ => None,
    });
    let addresses: Vec<_> = addresses.collect();
    let is_truncated = header[2] & 0x02 != 0;
    (!is_truncated || !addresses.is_empty()).then_some(addresses)
}

/// The type and data of the next record.
fn take_record<'a>(records: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    // Its name is a list of labels, which ends with an empty one or with a pointer of two bytes.
    while let length @ 1..=MAX_LABEL_BYTES = *records.first()? {
        records.split_off(..=usize::from(length))?;
    }
    records.split_off(..if records[0] == 0 { 1 } else { 2 })?;
    let fields = records.split_off(..10)?;
    let length = u16::from_be_bytes([fields[8], fields[9]]);
    let data = records.split_off(..usize::from(length))?;
    Some((u16::from_be_bytes([fields[0], fields[1]]), data))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER_FAILURE: u8 = 2;
    const CNAME: u8 = 5;

    /// A response with these records after an alias, with compressed names.
    fn response(query: &[u8], status: u8, records: &[(u16, &[u8])]) -> Vec<u8> {
        let mut response = query.to_vec();
        (response[2], response[3]) = (0x81, 0x80 | status);
        response[7] = u8::try_from(records.len() + 1).unwrap();
        response.extend([
            0xc0, 12, 0, CNAME, 0, 1, 0, 0, 0, 9, 0, 4, 1, b'x', 0xc0, 12,
        ]);
        for (kind, data) in records {
            let [kind, length] =
                [usize::from(*kind), data.len()].map(|it| u8::try_from(it).unwrap());
            response.extend([1, b'x', 0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 9, 0, length]);
            response.extend(*data);
        }
        response
    }

    /// A name server that knows only `registry.corp.test`, or fails for every name.
    fn server(fails: bool) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; MAX_RESPONSE_BYTES];
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                let query = &buffer[..length];
                let response = match &query[HEADER_BYTES..] {
                    _ if fails => response(query, SERVER_FAILURE, &[]),
                    b"\x08registry\x04corp\x04test\0\0\x01\0\x01" => {
                        response(query, NO_ERROR, &[(A, &[127, 0, 0, 7])])
                    }
                    b"\x08registry\x04corp\x04test\0\0\x1c\0\x01" => {
                        response(query, NO_ERROR, &[(AAAA, &Ipv6Addr::LOCALHOST.octets())])
                    }
                    _ => response(query, NO_SUCH_NAME, &[]),
                };
                socket.send_to(&response, client).unwrap();
            }
        });
        address
    }

    #[test]
    fn a_name_is_found_in_the_search_domains_at_the_server_that_works() {
        let mut settings = ResolverSettings::parse("search other.test corp.test");
        settings.servers = vec![server(true), server(false)];
        let both = vec![[127, 0, 0, 7].into(), Ipv6Addr::LOCALHOST.into()];
        for name in ["registry", "registry.corp.test", "registry.corp.test."] {
            assert_eq!(settings.addresses(name).as_ref(), Some(&both), "{name}");
        }
        for name in ["registry.", "cache.corp.test", "a..test"] {
            assert_eq!(settings.addresses(name), None, "{name}");
        }
        settings.servers.pop();
        assert_eq!(settings.addresses("registry.corp.test"), None);
    }

    #[test]
    fn the_files_are_read_as_libc_reads_them() {
        let text = "# nameserver 10.0.0.9\nnameserver 127.0.0.53 ; stub\nnameserver fd00::1\ndomain old\nsearch a b\noptions edns0 ndots:2";
        let settings = ResolverSettings::parse(text);
        let servers = Vec::from_iter(settings.servers.iter().map(ToString::to_string));
        assert_eq!(servers, ["127.0.0.53:53", "[fd00::1]:53"]);
        assert_eq!(settings.full_names("r.io"), ["r.io.a", "r.io.b", "r.io"]);
        assert_eq!(settings.full_names("x.r.io")[0], "x.r.io");
        let hosts = "10.0.0.1 node Harbor.test # cache.test";
        assert!(lists(hosts, "harbor.test") && !lists(hosts, "cache.test"));
    }

    #[test]
    fn a_response_counts_only_for_its_query_and_as_far_as_it_is_whole() {
        let asked = query("r.test", A).unwrap();
        let whole = response(&asked, NO_ERROR, &[(A, &[1; 4]), (A, &[2; 4])]);
        assert_eq!(addresses_in(&whole, &asked).unwrap().len(), 2);
        for at in [0, HEADER_BYTES + 1] {
            let mut other = whole.clone();
            other[at] ^= 1;
            assert_eq!(addresses_in(&other, &asked), None);
        }
        for length in 0..whole.len() {
            let mut cut = whole.clone();
            cut[2] |= 0x02;
            let found = addresses_in(&cut[..length], &asked);
            assert!(found.is_none_or(|it| it == [IpAddr::from([1; 4])]));
        }
    }
}
