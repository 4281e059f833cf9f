//! The addresses under which runtimes list the mirror.
//!
//! A runtime may have a route, a proxy or a login that the mirror lacks. So the first entry sends
//! it on to the registry where the mirror would serve a held tag. Only the second entry, the
//! mirror's plain address, serves that tag, and it is listed only after the registry's own hosts.

use crate::host_list::host_of;

/// The path of the first entry.
pub(crate) const FIRST: &str = "/first";
/// The path of a first entry that existing files may have. Neither it nor the entry after it serves
/// a held tag.
pub(crate) const REDIRECT: &str = "/redirect";
/// Begins the paths for a runtime that may have a login which it shows no mirror. There the mirror
/// resolves a tag only if the login makes no difference, or if the client has logged in at the
/// mirror.
pub(crate) const DIGESTS: &str = "/digests";
/// [`FIRST`] for containers/image, which puts no path before `/v2`. It follows the registry's name,
/// because logins and the settings for signatures apply to all paths below their own.
pub(crate) const FIRST_ELEMENT: &str = "darner__first";

/// [`DIGESTS`] for containers/image.
pub(crate) const DIGESTS_ELEMENT: &str = "darner__digests";

/// Whether `url` is an entry of the mirror, with or without TLS.
pub(crate) fn is_entry_of(url: &str, mirror: &str) -> bool {
    let without_tls = |url: &str| url.replacen("https://", "http://", 1);
    let (url, mirror) = (without_tls(plain_address(url)), without_tls(mirror));
    url == mirror || url == outside_loopback(&mirror)
}

/// The same URL or `host:port` with `0.0.0.0` in place of the loopback address, as Docker's classic
/// image store needs it.
pub(crate) fn outside_loopback(mirror: &str) -> String {
    let address = host_of(mirror);
    match address.split_once(':') {
        Some(("127.0.0.1" | "localhost", port)) => {
            mirror.replacen(address, &format!("0.0.0.0:{port}"), 1)
        }
        _ => mirror.to_owned(),
    }
}

/// Whether the text of a file names the mirror at `address` (`host:port`).
pub(crate) fn is_named_in(text: &str, address: &str) -> bool {
    text.contains(address) || text.contains(&outside_loopback(address))
}

/// The mirror's plain address, if `url` is another of its entries. Otherwise `url` itself.
pub(crate) fn plain_address(url: &str) -> &str {
    let url = url.trim_end_matches('/');
    let url = url.strip_suffix("/v2").unwrap_or(url);
    [FIRST, REDIRECT, DIGESTS]
        .into_iter()
        .fold(url, |url, path| url.strip_suffix(path).unwrap_or(url))
}
