//! `[[route]]`: how requests for URLs are handled.

use std::path::PathBuf;

use url::Host;

use super::SettingKind::{List, Path, Text};
use super::declare::settings;
use super::parse;
use super::upstreams::authorities;
use super::value::{SettingItem, SettingValue};

/// Every request is compared with all of them.
pub(super) const MAX_ROUTES: usize = 256;
const MAX_IGNORED: usize = 64;

settings! {
    /// `[[route]]`
    #[derive(PartialEq, Eq)]
    struct RouteSettings {
        /// `files.example.com`, `*.example.com` for subdomains, an IP address, or `*`. Without
        /// `:port`, ports 80 and 443.
        host: RouteHost = value(Text, host).required(),
        /// URL path; `*` matches anything.
        path: String = value(Text, path).or("*"),
        /// `swarm` (read once per cluster), `straight` (forward without sharing) or `refuse`.
        to: RouteTo = value(Text, to).required(),
        /// Query parameters left out of the cache key; a trailing `*` matches anything. The host
        /// must still accept each client's URL. Default: signatures of well-known storage services.
        ignore_query: Vec<String> = value(List, names).or_empty(),
        /// Allows private networks and this machine.
        private: bool = boolean().or(false),
        /// CA certificates that replace the system's.
        ca_file: Option<PathBuf> = value(Path, authorities).optional(),
    }
}

/// The hosts that a route is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteHost {
    /// As it stands in a URL; with `*.` in front, or `*` alone.
    pub name: String,
    /// At this port only.
    pub port: Option<u16>,
}

/// `[[route]] to`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteTo {
    /// Read once for the whole cluster.
    Swarm,
    /// Passed on.
    Straight,
    /// Refused.
    Refuse,
}

fn host(item: &SettingItem) -> Result<RouteHost, String> {
    let text = parse::text(item)?;
    parse_host(text).ok_or_else(|| {
        format!(
            "{text:?} is not a host such as \"files.example.com\", \"*.example.com\", \"10.0.0.9:8080\" or \"*\""
        )
    })
}

fn parse_host(text: &str) -> Option<RouteHost> {
    // An IPv6 address has its colons in brackets.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let port: Option<u16> = match port {
        Some(port) => Some(port.parse().ok().filter(|port| *port != 0)?),
        None => None,
    };
    let name = match host.strip_prefix("*.") {
        _ if host == "*" => host.to_owned(),
        Some(domain) => match Host::parse(domain).ok()? {
            Host::Domain(domain) => format!("*.{domain}"),
            Host::Ipv4(_) | Host::Ipv6(_) => return None,
        },
        None => Host::parse(host).ok()?.to_string(),
    };
    // A star is only allowed at the beginning.
    let is_invalid = name
        .strip_prefix('*')
        .unwrap_or(&name)
        .contains(['*', '/', '@']);
    (!is_invalid).then_some(RouteHost { name, port })
}

fn path(item: &SettingItem) -> Result<String, String> {
    let text = parse::text(item)?;
    if !text.starts_with(['/', '*']) {
        return Err(format!(
            "{text:?} is not the path of a URL such as \"/models/*\""
        ));
    }
    Ok(text.to_owned())
}

fn to(item: &SettingItem) -> Result<RouteTo, String> {
    match parse::text(item)? {
        "swarm" => Ok(RouteTo::Swarm),
        "straight" => Ok(RouteTo::Straight),
        "refuse" => Ok(RouteTo::Refuse),
        other => Err(format!(
            "{other:?} is not \"swarm\", \"straight\" or \"refuse\""
        )),
    }
}

fn names(item: &SettingItem) -> Result<Vec<String>, String> {
    let names: Vec<String> = match &item.value {
        SettingValue::List(items) => items
            .iter()
            .map(|item| parse::text(item).map(str::to_owned))
            .collect::<Result<_, _>>()?,
        _ => {
            return Err(format!(
                "is {}, not a list of names such as [\"X-Amz-*\", \"Expires\"]",
                item.kind()
            ));
        }
    };
    if names.len() > MAX_IGNORED {
        return Err(format!("has more than {MAX_IGNORED} names"));
    }
    match names
        .iter()
        .find(|name| name.trim_end_matches('*').is_empty())
    {
        Some(name) => Err(format!("{name:?} is no name of a query parameter")),
        None => Ok(names),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_host;

    #[test]
    fn hosts() {
        for (text, name, port) in [
            ("files.example.com", "files.example.com", None),
            ("FILES.example.com:8080", "files.example.com", Some(8080)),
            ("*.example.com", "*.example.com", None),
            ("*", "*", None),
            ("*:8080", "*", Some(8080)),
            ("0x7f.1", "127.0.0.1", None),
            ("[::1]:80", "[::1]", Some(80)),
            ("[fd00::1]", "[fd00::1]", None),
            ("bücher.example", "xn--bcher-kva.example", None),
        ] {
            let host = parse_host(text).expect(text);
            assert_eq!((host.name.as_str(), host.port), (name, port), "{text}");
        }
        for text in [
            "",
            ":80",
            "a:0",
            "a:x",
            "a:99999",
            "*.10.0.0.1",
            "a*.b",
            "a/b",
            "http://a",
            "a b",
            "*.",
            "::1",
        ] {
            assert!(parse_host(text).is_none(), "{text}");
        }
    }
}
