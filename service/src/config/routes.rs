//! `[[route]]`: how requests for URLs are handled.

use std::path::PathBuf;

use url::Host;

use super::fault::SettingOrigin;
use super::parse;
use super::read::{Section, SettingsReader};
use super::upstreams::{authorities, list};
use super::value::{SettingItem, SettingValue};
use crate::settings::{RouteHost, RouteSettings, RouteTo};

/// Every request is compared with all of them.
const MAX_ROUTES: usize = 256;
const MAX_IGNORED: usize = 64;

pub(super) fn read(item: Option<SettingItem>, reader: &SettingsReader) -> Vec<RouteSettings> {
    let origin = item.as_ref().map(|item| item.origin.clone());
    let given = item
        .map(|item| list("route", item, reader))
        .unwrap_or_default();
    if given.is_empty() {
        // Makes its keys known, for suggestions.
        route(Section::absent("route", reader), reader);
    }
    if let (Some(origin), true) = (origin, given.len() > MAX_ROUTES) {
        reader.fault(&origin, "route", format!("are more than {MAX_ROUTES}"));
    }
    let sections = given
        .into_iter()
        .filter_map(|item| reader.section("route", item));
    sections
        .filter_map(|section| route(section, reader))
        .collect()
}

fn route(mut section: Section<'_>, reader: &SettingsReader) -> Option<RouteSettings> {
    let origin = section.origin.clone();
    let (mut has_host, mut has_to) = (false, false);
    let host = section.read("host", |item| {
        has_host = true;
        host(item)
    });
    let path = section.read("path", path);
    let to = section.read("to", |item| {
        has_to = true;
        to(item)
    });
    let ignore_query = section.read("ignore_query", names);
    let private = section.read("private", parse::boolean);
    let ca_file = section.read("ca_file", authorities);
    section.close();
    for (setting, given) in [("route.host", has_host), ("route.to", has_to)] {
        if !given && origin != SettingOrigin::Default {
            reader.fault(&origin, setting, "is missing".to_owned());
        }
    }
    let ca_file: Option<PathBuf> = ca_file;
    Some(RouteSettings {
        host: host?,
        path: path.unwrap_or_else(|| "*".to_owned()),
        to: to?,
        ignore_query: ignore_query.unwrap_or_default(),
        private: private.unwrap_or(false),
        ca_file,
    })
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
