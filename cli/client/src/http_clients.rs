//! How commands connect to a mirror or a manager. Their requests carry passwords and tokens, so
//! they follow no redirect, and use the environment's proxy only for a manager on another host.

use std::net::{IpAddr, SocketAddr};

use reqwest::{Client, ClientBuilder, Url, redirect};

/// For any listener of a node. A mirror is on this host or in its network.
pub fn for_node(url: &str) -> ClientBuilder {
    let http = without_redirects().no_proxy();
    if url.starts_with("http://") {
        // Reading the system's CA certificates would take longer than most commands.
        http.tls_certs_only([])
    } else {
        http
    }
}

pub fn for_manager(url: &str) -> ClientBuilder {
    if Url::parse(url).is_ok_and(|url| bypasses_proxy(&url)) {
        for_node(url)
    } else {
        without_redirects()
    }
}

fn without_redirects() -> ClientBuilder {
    Client::builder().redirect(redirect::Policy::none())
}

/// A proxy can read plain HTTP, so those names are resolved too: `/etc/hosts` may map them to
/// loopback.
fn bypasses_proxy(url: &Url) -> bool {
    let resolves_to_loopback = || {
        let addresses = url.socket_addrs(|| None).unwrap_or_default();
        addresses.iter().map(SocketAddr::ip).any(reaches_loopback)
    };
    let name = url.domain().unwrap_or_default().trim_end_matches('.');
    name.rsplit('.').next() == Some("localhost")
        || address_of(url).is_some_and(reaches_loopback)
        || (url.scheme() == "http" && resolves_to_loopback())
}

/// Linux connects to loopback for `0.0.0.0` and `::`, which users copy from listen addresses.
fn reaches_loopback(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || address.is_unspecified()
}

/// Whether the URL names loopback itself, whatever DNS says.
pub fn is_loopback(url: &Url) -> bool {
    url.domain() == Some("localhost") || address_of(url).is_some_and(|it| it.is_loopback())
}

fn address_of(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}
