//! Decides which addresses may be dialled (SSRF protection). A registry on the internet must not be
//! able to point us, by a redirect or by DNS, at addresses that only this machine or this network
//! can reach.
//!
//! The upstream itself may be at any address that the operator configures. Other hosts must be in
//! the same zone as the upstream, or in a more public one. If the upstream's name has both public
//! and private addresses, as is common in company networks, private hosts are allowed. Loopback is
//! allowed only if the name has never resolved to a public or private address. Link-local addresses
//! are dialled only if they are configured literally. Names are resolved and checked here, and
//! exactly those addresses are dialled, which prevents DNS rebinding. A proxy resolves names
//! itself, so with a proxy only literal addresses are checked.
//!
//! The clouds' registries and their storage have private addresses at private endpoints, each
//! independently of the other. So for such a registry the hosts of both may be private.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use darner_service_settings::cloud;
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::{Mutex, MutexGuard};
use tower::BoxError;
use url::{Host, Url};

use super::error::UpstreamFault;
use super::name_lookup::{NameLookups, may_be_service};
use super::origin::RegistryOrigin;

/// Classes of addresses, from the most public to the most restricted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Zone {
    Public,
    /// RFC 1918, RFC 2544, RFC 4193, RFC 6598, site-local addresses, and 240.0.0.0/4, which
    /// clusters and meshes use.
    Private,
    Loopback,
    /// Link-local, the clouds' metadata services, multicast, reserved.
    Special,
}

/// Metadata and identity services outside the link-local range: of AWS, EKS, Google, Azure and
/// Alibaba.
const METADATA_SERVICES: [IpAddr; 5] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

/// A redirect led to an address that this upstream may not send us to.
#[derive(Debug, thiserror::Error)]
#[error("the host has no address that this upstream may redirect to")]
pub(super) struct AddressRefused;

/// The address policy of one upstream. Clones share what it has learnt from DNS.
#[derive(Debug, Clone)]
pub(super) struct DialGuard(Arc<DialPolicy>);

#[derive(Debug)]
struct DialPolicy {
    /// The upstream's own host.
    own: Option<Host>,
    /// Whether the upstream is a cloud's registry, or several of them.
    is_cloud: bool,
    /// Proxies are the operator's choice too.
    proxies: Vec<String>,
    /// The most restricted zone that redirects may lead to; `None` until the upstream's name is
    /// resolved.
    reach: Mutex<Option<Zone>>,
    lookups: NameLookups,
    /// For registries, which the container runtime resolves on the node. `None` for other
    /// upstreams, and for those in the cluster.
    node_lookups: Option<NameLookups>,
}

impl DialGuard {
    pub(super) fn new(origin: &RegistryOrigin) -> Self {
        let own = origin.host().map(|host| host.to_owned());
        let reach = match &own {
            Some(Host::Domain(_)) if origin.is_loopback() => Some(Zone::Loopback),
            Some(Host::Domain(_)) | None => None,
            Some(Host::Ipv4(address)) => Some(zone((*address).into())),
            Some(Host::Ipv6(address)) => Some(zone((*address).into())),
        };
        // Configuring one link-local address does not allow the others.
        let reach = match reach {
            Some(Zone::Special) => Some(Zone::Private),
            reach => reach,
        };
        let is_cloud = matches!(&own, Some(Host::Domain(name)) if cloud::is_registry(name));
        let is_in_cluster = matches!(&own, Some(Host::Domain(name)) if may_be_service(name, origin.has_other_host()));
        Self::of(
            own,
            is_cloud,
            reach,
            (!is_in_cluster).then(NameLookups::of_node),
        )
    }

    /// A guard without an upstream host that allows all zones up to `reach`.
    pub(super) fn within(reach: Zone) -> Self {
        Self::of(None, false, Some(reach), Some(NameLookups::of_node()))
    }

    /// As [`DialGuard::within`], for the URLs of files. Their clients are pods, which use the
    /// cluster's DNS.
    pub(super) fn for_files(reach: Zone) -> Self {
        Self::of(None, false, Some(reach), None)
    }

    /// A guard for all registries of the clouds. Once one of them is private, other private hosts
    /// are allowed too.
    pub(super) fn of_clouds() -> Self {
        Self::of(None, true, Some(Zone::Public), Some(NameLookups::of_node()))
    }

    fn of(
        own: Option<Host>,
        is_cloud: bool,
        reach: Option<Zone>,
        node_lookups: Option<NameLookups>,
    ) -> Self {
        Self(Arc::new(DialPolicy {
            own,
            is_cloud,
            proxies: proxies(),
            reach: Mutex::new(reach),
            lookups: NameLookups::of_process(),
            node_lookups,
        }))
    }

    /// Refuses a URL with an address in it that must not be dialled. A name is checked when it is
    /// resolved.
    pub(super) fn check(&self, url: &Url) -> Result<(), UpstreamFault> {
        let address: IpAddr = match url.host() {
            Some(Host::Ipv4(address)) => address.into(),
            Some(Host::Ipv6(address)) => address.into(),
            _ => return Ok(()),
        };
        if self.admits(address) || url.host().map(|host| host.to_owned()) == self.0.own {
            return Ok(());
        }
        Err(UpstreamFault::Redirect(
            "to an address that it may not send us to: link-local, loopback or private",
        ))
    }

    fn admits(&self, address: IpAddr) -> bool {
        zone(address) <= self.reach().unwrap_or(Zone::Public)
    }

    fn reach(&self) -> MutexGuard<'_, Option<Zone>> {
        self.0.reach.lock()
    }

    /// The addresses of `name` that may be dialled. The error is the look-up's, or
    /// [`AddressRefused`].
    pub(super) async fn look_up(&self, name: &str, port: u16) -> Result<Vec<SocketAddr>, BoxError> {
        let is_proxy = self.0.proxies.iter().any(|proxy| proxy == name);
        let lookups = match &self.0.node_lookups {
            Some(of_node) if !may_be_service(name, is_proxy) => of_node,
            _ => &self.0.lookups,
        };
        let found = lookups.addresses(name).await?.into_iter();
        Ok(self.admitted(name, found.map(|address| (address, port).into()).collect())?)
    }

    /// As [`DialGuard::look_up`], for a tunnel.
    pub(super) async fn addresses(
        &self,
        name: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, UpstreamFault> {
        let refused = "none of its addresses is one that may be reached from here: give it a [[route]] with private = true if it is to be";
        let found = self.look_up(name, port).await;
        found.map_err(|error| {
            if error.is::<AddressRefused>() {
                UpstreamFault::NotAllowed(refused)
            } else {
                UpstreamFault::NotAllowed("its name is not found")
            }
        })
    }

    /// Which of the addresses found for `name` may be dialled.
    fn admitted(
        &self,
        name: &str,
        found: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, AddressRefused> {
        if self.0.proxies.iter().any(|proxy| proxy == name) {
            return Ok(found);
        }
        let reach = match &self.0.own {
            Some(Host::Domain(own)) if own == name => {
                // Names for inside and outside may have addresses of both kinds.
                let mut reach = self.reach();
                *reach = updated_reach(*reach, &found);
                reach.unwrap_or(Zone::Public).max(Zone::Private)
            }
            None if self.0.is_cloud && cloud::is_registry(name) => {
                let mut reach = self.reach();
                *reach = (*reach).max(updated_reach(*reach, &found));
                Zone::Private
            }
            _ if self.0.is_cloud && (cloud::is_registry(name) || cloud::is_storage(name)) => {
                self.reach().unwrap_or(Zone::Public).max(Zone::Private)
            }
            _ => self.reach().unwrap_or(Zone::Public),
        };
        let admitted: Vec<_> = found
            .into_iter()
            .filter(|address| zone(address.ip()) <= reach)
            .collect();
        if admitted.is_empty() {
            return Err(AddressRefused);
        }
        Ok(admitted)
    }
}

/// The allowed zone after the upstream's name resolved to `found`. The name's DNS server can return
/// loopback at any time, so loopback is allowed only if the name has never resolved to a public or
/// private address.
fn updated_reach(before: Option<Zone>, found: &[SocketAddr]) -> Option<Zone> {
    let zones = || found.iter().map(|address| zone(address.ip()));
    let elsewhere = zones().filter(|zone| *zone <= Zone::Private).max();
    let here = zones().find(|zone| *zone == Zone::Loopback);
    elsewhere.or(before).or(here)
}

/// The hosts of the proxies that the environment names, as the client reads it.
fn proxies() -> Vec<String> {
    let matcher = Matcher::from_env();
    let targets = ["http://registry.invalid/", "https://registry.invalid/"];
    targets
        .into_iter()
        .filter_map(|target| matcher.intercept(&http::Uri::from_static(target)))
        .filter_map(|proxy| proxy.uri().host().map(str::to_owned))
        .collect()
}

/// The class of an address.
pub(super) fn zone(address: IpAddr) -> Zone {
    match address.to_canonical() {
        IpAddr::V4(address) => zone_v4(address),
        address if METADATA_SERVICES.contains(&address) => Zone::Special,
        IpAddr::V6(address) => zone_v6(address),
    }
}

fn zone_v4(address: Ipv4Addr) -> Zone {
    let [a, b, c, _] = address.octets();
    let is_carrier_nat = a == 100 && b & 0xc0 == 64;
    let is_for_benchmarks = a == 198 && b & 0xfe == 18;
    let is_reserved = a >= 240 && !address.is_broadcast();
    if METADATA_SERVICES.contains(&IpAddr::V4(address)) {
        Zone::Special
    } else if address.is_loopback() || address.is_unspecified() {
        // Linux connects to itself at 0.0.0.0.
        Zone::Loopback
    } else if address.is_private() || is_carrier_nat || is_for_benchmarks || is_reserved {
        Zone::Private
    } else if a == 0 || a >= 224 || address.is_link_local() || (a, b, c) == (192, 0, 0) {
        Zone::Special
    } else {
        Zone::Public
    }
}

fn zone_v6(address: Ipv6Addr) -> Zone {
    if address.is_loopback() || address.is_unspecified() {
        return Zone::Loopback;
    }
    match address.segments() {
        // NAT64 (RFC 6052) and 6to4 (RFC 3056): what is behind it decides.
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            let [a, b] = high.to_be_bytes();
            let [c, d] = low.to_be_bytes();
            zone_v4(Ipv4Addr::new(a, b, c, d))
        }
        [0x64, 0xff9b, 1, ..] => zone_behind_local_nat64(address.octets()),
        // Teredo (RFC 4380) can tunnel to any address.
        [0x2001, 0, ..] => Zone::Special,
        [first, ..] if first & 0xfe00 == 0xfc00 || first & 0xffc0 == 0xfec0 => Zone::Private,
        [first, ..] if first & 0xe000 == 0x2000 => Zone::Public,
        _ => Zone::Special,
    }
}

/// A site chooses the length of its prefix below 64:ff9b:1::/48 (RFC 8215), and with it the place
/// of the IPv4 address (RFC 6052, section 2.2). The shortest prefix that leaves only zeros after
/// that address is the likely one. A translator with a shorter prefix would ignore the rest, so the
/// host that it would reach must be allowed too.
fn zone_behind_local_nat64(octets: [u8; 16]) -> Zone {
    /// For prefixes of 48, 56, 64 and 96 bits.
    const PLACES: [[usize; 4]; 4] = [
        [6, 7, 9, 10],
        [7, 9, 10, 11],
        [9, 10, 11, 12],
        [12, 13, 14, 15],
    ];
    let mut zone = Zone::Public;
    for place in PLACES {
        let behind = place.map(|at| octets[at]);
        let is_likely = octets[place[3] + 1..].iter().all(|octet| *octet == 0);
        // The end of a longer prefix, and the zeros after it, look like no host.
        let is_host = (1..224).contains(&behind[0]) && behind[2..] != [0, 0];
        if is_likely || is_host {
            zone = zone.max(zone_v4(behind.into()));
        }
        if is_likely {
            break;
        }
    }
    zone
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::connect::Dialer;
    use super::*;

    fn guard(url: &str) -> DialGuard {
        DialGuard::new(&RegistryOrigin::new(&"r.example".parse().unwrap(), url).unwrap())
    }

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter()
            .map(|text| SocketAddr::new(text.parse().unwrap(), 0))
            .collect()
    }

    #[test]
    fn zones() {
        for (address, expected) in [
            ("1.1.1.1", Zone::Public),
            ("10.1.2.3", Zone::Private),
            ("172.31.0.1", Zone::Private),
            ("172.32.0.1", Zone::Public),
            ("100.64.0.1", Zone::Private),
            ("100.128.0.1", Zone::Public),
            ("127.8.8.8", Zone::Loopback),
            ("0.0.0.0", Zone::Loopback),
            ("169.254.169.254", Zone::Special),
            ("224.0.0.1", Zone::Special),
            ("255.255.255.255", Zone::Special),
            ("::1", Zone::Loopback),
            ("::ffff:127.0.0.1", Zone::Loopback),
            ("::ffff:169.254.169.254", Zone::Special),
            ("64:ff9b::a00:1", Zone::Private),
            ("64:ff9b:1::c633:6401", Zone::Public),
            ("64:ff9b:1:fffe::c633:6401", Zone::Public),
            ("64:ff9b:1:7f::c633:6401", Zone::Public),
            ("64:ff9b:1:c633:64:100::", Zone::Public),
            ("64:ff9b:1:c6:33:6401::", Zone::Public),
            ("64:ff9b:1:0:c6:3364:100:0", Zone::Public),
            // 52.127.230.1, of which 127.230.1.0 is a misreading.
            ("64:ff9b:1:347f:e6:100::", Zone::Public),
            ("64:ff9b:1::a00:1", Zone::Private),
            ("64:ff9b:1:a00:0:100::", Zone::Private),
            ("64:ff9b:1::7f00:1", Zone::Loopback),
            ("64:ff9b:1::a9fe:a9fe", Zone::Special),
            ("64:ff9b:1:a9fe:a9:fe00::", Zone::Special),
            ("64:ff9b:1:a9fe:a9:fe00:101:101", Zone::Special),
            ("64:ff9b:1:0:a9:fea9:fe01:101", Zone::Special),
            ("64:ff9b:1::a83f:8110", Zone::Special),
            ("64:ff9b:2::101:101", Zone::Special),
            ("240.240.0.1", Zone::Private),
            ("fec0::2", Zone::Private),
            ("2002:a00:1::1", Zone::Private),
            ("2002:7f00:1::", Zone::Loopback),
            ("2002:101:101::1", Zone::Public),
            ("2001:0:7f00:1::1", Zone::Special),
            ("2001:4860::8888", Zone::Public),
            ("198.18.0.1", Zone::Private),
            ("198.20.0.1", Zone::Public),
            ("fd00::1", Zone::Private),
            ("fe80::1", Zone::Special),
            ("ff02::1", Zone::Special),
            ("2606:4700::1111", Zone::Public),
        ] {
            assert_eq!(zone(address.parse().unwrap()), expected, "{address}");
        }
    }

    #[test]
    fn a_public_registry_leads_nowhere_private() {
        let guard = guard("https://r.example");
        let found = addresses(&["10.0.0.1", "127.0.0.1", "169.254.169.254"]);
        assert!(guard.admitted("cdn.example", found).is_err());
        let mixed = addresses(&["10.0.0.1", "1.1.1.1"]);
        let admitted = guard.admitted("cdn.example", mixed).unwrap();
        assert_eq!(admitted, addresses(&["1.1.1.1"]));
        for url in [
            "https://169.254.169.254/",
            "https://[::1]/",
            "https://10.0.0.1",
        ] {
            assert!(guard.check(&Url::parse(url).unwrap()).is_err(), "{url}");
        }
    }

    #[test]
    fn a_registry_found_in_the_own_network_may_stay_there() {
        let guard = guard("https://r.example");
        let own = addresses(&["10.0.0.1"]);
        assert_eq!(guard.admitted("r.example", own.clone()).unwrap(), own);
        let storage = addresses(&["10.0.0.2"]);
        assert!(guard.admitted("storage.example", storage).is_ok());
        let loopback = addresses(&["127.0.0.1"]);
        assert!(guard.admitted("storage.example", loopback).is_err());
    }

    #[test]
    fn registries_of_clouds_and_their_storage_may_be_private_but_never_local() {
        let (ecr, s3) = (
            "1.dkr.ecr.eu-west-1.amazonaws.com",
            "b.s3.eu-west-1.amazonaws.com",
        );
        for guard in [DialGuard::of_clouds(), guard(&format!("https://{ecr}"))] {
            let admits = |name, address| guard.admitted(name, addresses(&[address])).is_ok();
            assert!(admits(ecr, "1.1.1.1") && admits(s3, "10.0.0.2"));
            assert!(!admits("intranet.example", "10.0.0.3"));
            assert!(admits(ecr, "10.0.0.1") && admits("storage.example", "10.0.0.3"));
            for local in [
                "127.0.0.1",
                "::1",
                "169.254.169.254",
                "fd00:ec2::254",
                "100.100.100.200",
            ] {
                for name in [ecr, s3, "acme.eastus.data.azurecr.io", "storage.example"] {
                    assert!(!admits(name, local), "{name} at {local}");
                }
            }
        }
        assert!(
            DialGuard::of_clouds()
                .admitted(ecr, addresses(&["127.0.0.1"]))
                .is_err()
        );
        assert!(
            guard("https://r.example")
                .admitted(s3, addresses(&["10.0.0.2"]))
                .is_err()
        );
    }

    #[test]
    fn mixed_dns_records_allow_at_most_private_addresses() {
        let guard = guard("https://r.example");
        let own = addresses(&["1.1.1.1", "10.0.0.1", "127.0.0.1", "169.254.1.1"]);
        let dialled = addresses(&["1.1.1.1", "10.0.0.1"]);
        assert_eq!(guard.admitted("r.example", own).unwrap(), dialled);
        // Its storage is in the same private network.
        let storage = addresses(&["10.0.0.2"]);
        assert!(guard.admitted("storage.example", storage).is_ok());
        for inside in ["127.0.0.1", "169.254.169.254"] {
            let url = Url::parse(&format!("http://{inside}/")).unwrap();
            assert!(guard.check(&url).is_err(), "{inside}");
            let found = addresses(&[inside]);
            assert!(guard.admitted("cdn.example", found).is_err(), "{inside}");
        }
        let metadata = addresses(&["169.254.169.254"]);
        assert!(guard.admitted("r.example", metadata).is_err());
    }

    #[test]
    fn dns_rebinding_to_loopback_is_refused() {
        let here = addresses(&["127.0.0.1"]);
        let leads_here =
            |guard: &DialGuard| guard.admitted("storage.example", here.clone()).is_ok();
        let always = guard("http://r.example");
        assert!(always.admitted("r.example", here.clone()).is_ok() && leads_here(&always));
        let turned = guard("https://r.example");
        let outside = addresses(&["1.1.1.1"]);
        assert!(turned.admitted("r.example", outside).is_ok());
        assert!(turned.admitted("r.example", here.clone()).is_err() && !leads_here(&turned));
        let nowhere = guard("https://r.example");
        let link_local = addresses(&["169.254.1.1"]);
        assert!(nowhere.admitted("r.example", link_local).is_err() && !leads_here(&nowhere));
    }

    #[test]
    fn a_link_local_address_is_dialled_where_it_was_written() {
        let guard = guard("http://169.254.1.1:5000");
        let leads = |url| guard.check(&Url::parse(url).unwrap());
        assert!(leads("http://169.254.1.1:5000/v2/").is_ok());
        assert!(leads("http://10.0.0.1/").is_ok());
        assert!(leads("http://169.254.169.254/").is_err());
    }

    #[test]
    fn an_upstream_on_this_machine_may_lead_to_this_machine() {
        for url in ["http://127.0.0.1:5000", "http://localhost:5000"] {
            let guard = guard(url);
            let other = Url::parse("http://127.0.0.1:5001/x").unwrap();
            assert!(guard.check(&other).is_ok(), "{url}");
            let metadata = Url::parse("http://169.254.169.254/").unwrap();
            assert!(guard.check(&metadata).is_err(), "{url}");
        }
    }

    #[tokio::test]
    async fn a_refused_host_is_told_from_one_that_is_down() {
        let dialer = Dialer::new(guard("https://r.example"), false, Duration::from_secs(1));
        let client = dialer.client(reqwest::Client::builder()).unwrap();
        let request = client.get("http://localhost:1/".parse().unwrap());
        let error = client.execute(request.build().unwrap()).await.unwrap_err();
        assert!(matches!(
            UpstreamFault::network(error),
            UpstreamFault::Redirect(_)
        ));
    }
}
