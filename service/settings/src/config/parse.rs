//! Parsers of single values. Their errors say what was expected.
//!
//! Messages do not repeat URLs, which may contain a password.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use darner_proto::id::{Role, parse_address};
use darner_proto::invalid::Invalid;
use darner_service::kubernetes::KubernetesAccount;
use darner_service::secret::{Secret, is_key};
use darner_service::telemetry::LogFormat;
use darner_service::text_file;
use ipnet::IpNet;
use url::Url;

use super::fault::SettingOrigin;
use super::value::{SettingItem, SettingValue};
use crate::values::{self, Reading, YEAR};

/// The limit of the wire format.
const MAX_LABELS: usize = 32;
/// Labels are sent with every registration.
const MAX_LABEL: usize = 128;

/// A shorter one would expire before it is renewed.
const MIN_LIFETIME: Duration = Duration::from_secs(10);

pub(super) fn text(item: &SettingItem) -> Result<&str, String> {
    match &item.value {
        SettingValue::Raw(text) | SettingValue::Text(text) => Ok(text),
        _ => Err(format!("is {}, not a string", item.kind())),
    }
}

pub(super) fn string(item: &SettingItem) -> Result<String, String> {
    text(item).map(str::to_owned)
}

pub(super) fn strings(item: &SettingItem) -> Result<Vec<String>, String> {
    Ok(words(item)?.into_iter().map(str::to_owned).collect())
}

pub(super) fn boolean(item: &SettingItem) -> Result<bool, String> {
    match &item.value {
        SettingValue::Boolean(value) => Ok(*value),
        SettingValue::Raw(text) => text
            .parse()
            .map_err(|_| format!("{text:?} is neither true nor false")),
        _ => Err(format!("is {}, not true or false", item.kind())),
    }
}

/// A whole number within `range`.
pub(super) fn count(item: &SettingItem, range: RangeInclusive<u32>) -> Result<u32, String> {
    let bad = |given: &dyn std::fmt::Display| {
        let (low, high) = (range.start(), range.end());
        format!("{given} is not a whole number from {low} to {high}")
    };
    let number = match &item.value {
        SettingValue::Integer(number) => *number,
        SettingValue::Raw(text) => text.parse().map_err(|_| bad(&format!("{text:?}")))?,
        _ => return Err(bad(&item.kind())),
    };
    let fits = u32::try_from(number).ok();
    fits.filter(|number| range.contains(number))
        .ok_or_else(|| bad(&number))
}

/// A whole number, also as the kubelet writes it: `"25%"`.
pub(super) fn percent(item: &SettingItem, range: RangeInclusive<u32>) -> Result<u32, String> {
    let (SettingValue::Raw(text) | SettingValue::Text(text)) = &item.value else {
        return count(item, range);
    };
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse().ok();
    let (low, high) = (range.start(), range.end());
    number
        .filter(|number| range.contains(number))
        .ok_or_else(|| format!("{text:?} is not a whole percentage from {low} to {high}"))
}

/// Bytes per second, above zero.
pub(super) fn rate(item: &SettingItem) -> Result<Reading<u64>, String> {
    nonzero(values::rate(&quantity(
        item,
        "a rate such as \"50 MB/s\"",
    )?)?)
}

/// A number of bytes, above zero.
pub(super) fn size(item: &SettingItem) -> Result<Reading<u64>, String> {
    nonzero(size_or_zero(item)?)
}

/// A number of bytes, including zero.
pub(super) fn size_or_zero(item: &SettingItem) -> Result<Reading<u64>, String> {
    values::size(&quantity(item, "a size such as \"20 GiB\"")?)
}

/// A duration, including zero.
pub(super) fn duration(item: &SettingItem) -> Result<Reading<Duration>, String> {
    let text = quantity(item, "a span of time such as \"30s\"")?;
    let reading = values::duration(&text)?;
    // Longer ones are mistakes, and might overflow when added up.
    if reading.value > YEAR {
        return Err(format!(
            "{text:?} is more than a year: it is read as {}",
            reading.shown
        ));
    }
    Ok(reading)
}

/// A duration, above zero.
pub(super) fn nonzero_duration(item: &SettingItem) -> Result<Reading<Duration>, String> {
    nonzero(duration(item)?)
}

/// A duration that is usually days, so that `6m` may be meant as months.
pub(super) fn long_duration(item: &SettingItem) -> Result<Reading<Duration>, String> {
    let reading = duration(item)?;
    let is_minutes = text(item).is_ok_and(|text| text.ends_with('m'))
        && (60..=12 * 60).contains(&reading.value.as_secs());
    Ok(reading.warn_if(is_minutes, "m stands for minutes: write 30d for a month"))
}

/// The lifetime of certificates.
pub(super) fn lifetime(item: &SettingItem) -> Result<Reading<Duration>, String> {
    match long_duration(item)? {
        short if short.value < MIN_LIFETIME => Err("must be at least 10s".to_owned()),
        lifetime => Ok(lifetime),
    }
}

/// The text of a number with or without a unit.
fn quantity(item: &SettingItem, expected: &str) -> Result<String, String> {
    match &item.value {
        SettingValue::Raw(text) | SettingValue::Text(text) => Ok(text.clone()),
        SettingValue::Integer(number) => Ok(number.to_string()),
        _ => Err(format!("is {}, not {expected}", item.kind())),
    }
}

fn nonzero<T: Default + PartialEq>(reading: Reading<T>) -> Result<Reading<T>, String> {
    if reading.value == T::default() {
        Err("must be more than zero".to_owned())
    } else {
        Ok(reading)
    }
}

pub(super) fn socket(item: &SettingItem) -> Result<SocketAddr, String> {
    let text = text(item)?;
    without_needless_brackets(text).parse().map_err(|_| {
        format!(
            "{text:?} is not an IP address and port such as \"127.0.0.1:7420\" or \"[::]:7421\""
        )
    })
}

pub(super) fn networks(item: &SettingItem) -> Result<Vec<IpNet>, String> {
    let network = |text: &str| {
        text.parse().map_err(|_| {
            format!("{text:?} is not a network such as \"10.244.0.0/16\" or \"fd00::/56\"")
        })
    };
    words(item)?.into_iter().map(network).collect()
}

/// Turns `[10.0.0.5]:7421` into `10.0.0.5:7421`. Kubernetes manifests that combine an address and a
/// port put brackets around both kinds, because only IPv6 needs them.
fn without_needless_brackets(text: &str) -> Cow<'_, str> {
    let parts = text.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    match parts {
        Some((host, port)) if host.parse::<Ipv4Addr>().is_ok() => format!("{host}{port}").into(),
        _ => text.into(),
    }
}

/// `["a:7421", "b:7421"]`, or the same without brackets and quotes in a variable or flag.
pub(super) fn advertised_list(item: &SettingItem) -> Result<Vec<String>, String> {
    match &item.value {
        SettingValue::List(items) => items.iter().map(advertised).collect(),
        SettingValue::Raw(text) => text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(reachable)
            .collect(),
        _ => Err(format!("is {}, not a list of host:port", item.kind())),
    }
}

/// `service` or `namespace/service` of a Kubernetes cluster, by its rules for such names (RFC 1123
/// labels).
pub(super) fn kubernetes_service(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(
        item,
        "a service such as \"darner-mirrors\" or \"darner/darner-mirrors\"",
    )
}

/// `name` or `namespace/name` of a Kubernetes DaemonSet.
pub(super) fn kubernetes_daemon_set(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(
        item,
        "a DaemonSet such as \"darner-mirror\" or \"darner/darner-mirror\"",
    )
}

pub(super) fn kubernetes_stateful_set(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(item, "a StatefulSet such as \"darner/darner-seed\"")
}

pub(super) fn kubernetes_deployment(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(item, "a Deployment such as \"darner/darner-scheduler\"")
}

pub(super) fn kubernetes_config_map(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(item, "a ConfigMap such as \"darner/darner-ca\"")
}

/// `name` or `namespace/name` of a Kubernetes Secret.
pub(super) fn kubernetes_secret(item: &SettingItem) -> Result<String, String> {
    kubernetes_name(
        item,
        "a Secret such as \"darner-tokens\" or \"darner/darner-tokens\"",
    )
}

pub(super) fn kubernetes_namespaces(item: &SettingItem) -> Result<Vec<String>, String> {
    let namespace = |word: &str| {
        if is_dns_label(word) {
            Ok(word.to_owned())
        } else {
            Err(format!("{word:?} is not a namespace such as \"darner\""))
        }
    };
    words(item)?.into_iter().map(namespace).collect()
}

pub(super) fn taint_key(item: &SettingItem) -> Result<String, String> {
    let text = text(item)?;
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "-_./".contains(letter);
    if !text.is_empty() && text.chars().all(fits) {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a taint's key such as \"example.com/darner\", without value and effect"
        ))
    }
}

pub(super) fn kubernetes_account(item: &SettingItem) -> Result<KubernetesAccount, String> {
    let what = "a service account with its namespace, such as \"darner/darner-unpack\"";
    let text = kubernetes_name(item, what)?;
    let parts = text
        .split_once('/')
        .map(|(namespace, name)| KubernetesAccount {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        });
    parts.ok_or_else(|| format!("{text:?} is not {what}"))
}

pub(super) fn kubernetes_role(item: &SettingItem) -> Result<String, String> {
    let text = text(item)?;
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "-_.:".contains(letter);
    if text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.chars().all(fits) {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not the name of a role, such as \"darner-unpack\""
        ))
    }
}

pub(super) fn kubernetes_quantity(item: &SettingItem) -> Result<String, String> {
    let text = text(item)?;
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let is_unit = ["", "m", "k", "M", "G", "Ki", "Mi", "Gi"].contains(&&text[number.len()..]);
    if is_unit && number.parse().is_ok_and(|number: f64| number >= 0.0) {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a quantity such as \"10m\" or \"32Mi\""
        ))
    }
}

fn is_dns_label(label: &str) -> bool {
    let fits = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '-');
    let ends = [label.chars().next(), label.chars().next_back()];
    (1..=63).contains(&label.len())
        && label.chars().all(fits)
        && ends.iter().all(|end| *end != Some('-'))
}

fn kubernetes_name(item: &SettingItem, what: &str) -> Result<String, String> {
    let text = text(item)?;
    let (namespace, name) = match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    };
    if !namespace.into_iter().chain([name]).all(is_dns_label) {
        return Err(format!("{text:?} is not {what}"));
    }
    Ok(text.to_owned())
}

/// A list of names, such as registries.
pub(super) fn names<T: FromStr<Err = Invalid>>(item: &SettingItem) -> Result<Vec<T>, String> {
    let name = |text: &str| {
        let parsed = text.parse();
        parsed.map_err(|invalid: Invalid| format!("{text:?} is no name: {invalid}"))
    };
    match &item.value {
        SettingValue::List(items) => items.iter().map(|item| name(text(item)?)).collect(),
        SettingValue::Raw(given) => given
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(name)
            .collect(),
        _ => Err(format!("is {}, not a list of names", item.kind())),
    }
}

/// A loopback address and port.
pub(super) fn loopback(item: &SettingItem) -> Result<SocketAddr, String> {
    let socket = socket(item)?;
    if !socket.ip().is_loopback() {
        return Err(format!(
            "{socket} can be reached from other hosts: their clients would send requests as this host; set it to 127.0.0.1 and a port"
        ));
    }
    Ok(socket)
}

/// `host:port` at which other hosts connect.
pub(super) fn advertised(item: &SettingItem) -> Result<String, String> {
    reachable(text(item)?)
}

fn reachable(text: &str) -> Result<String, String> {
    let refused = |why: &str| format!("{text:?} {why}");
    let address = parse_address(without_needless_brackets(text).into_owned())
        .map_err(|_| refused("is not host:port, such as \"10.0.0.5:7421\""))?;
    let socket: Option<SocketAddr> = address.parse().ok();
    if socket.is_some_and(|socket| socket.ip().is_unspecified()) {
        return Err(refused(
            "is a wildcard address, which peers cannot connect to",
        ));
    }
    if address.ends_with(":0") {
        return Err(refused("has port 0, which peers cannot connect to"));
    }
    Ok(address)
}

/// A name that the wire format defines.
pub(super) fn named<T: FromStr<Err = Invalid>>(item: &SettingItem) -> Result<T, String> {
    let text = text(item)?;
    text.parse()
        .map_err(|Invalid { what, why }| format!("{text:?} as {what} {why}"))
}

/// A path. One in a config file is relative to that file.
pub(super) fn path(item: &SettingItem) -> Result<PathBuf, String> {
    let text = text(item)?;
    if text.is_empty() {
        return Err("is empty, not a path".to_owned());
    }
    if text.contains('\0') {
        return Err("is not a path: it has a NUL character".to_owned());
    }
    let path = resolve_path(text, &item.origin);
    match probable_mistake(text) {
        // A file of this name exists.
        Some(why) if !path.exists() => Err(format!("{text:?} {why}")),
        _ => Ok(path),
    }
}

fn resolve_path(text: &str, origin: &SettingOrigin) -> PathBuf {
    match origin {
        SettingOrigin::File { path: file, .. } => match file.parent() {
            Some(directory) => directory.join(text),
            None => text.into(),
        },
        _ => text.into(),
    }
}

/// Why this path is probably a mistake.
fn probable_mistake(path: &str) -> Option<&'static str> {
    if path.starts_with('~') {
        Some(
            "begins with ~, which only stands for something as ~/ and where HOME is set: write the whole path",
        )
    } else if path.contains('$') {
        Some("has a $ in it, and variables are not replaced in paths: write the path itself")
    } else if path.trim() != path || path.contains(char::is_control) {
        Some("has white space around it, or a character that does not show: remove that")
    } else {
        None
    }
}

/// Replaces `~/` at the beginning with the home directory; only paths begin like this. A directory
/// that is named `~` may hold data, so a path that exists as written is kept.
pub(super) fn expand_home(item: SettingItem, home: Option<&Path>) -> SettingItem {
    let (SettingValue::Raw(text) | SettingValue::Text(text), Some(home)) = (&item.value, home)
    else {
        return item;
    };
    let within = text.strip_prefix('~');
    let within = within.filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match within {
        Some(rest) if !resolve_path(text, &item.origin).exists() => SettingItem {
            value: SettingValue::Text(format!("{}{rest}", home.display())),
            origin: item.origin,
        },
        _ => item,
    }
}

pub(super) fn mirror_role(item: &SettingItem) -> Result<Role, String> {
    match text(item)? {
        "mirror" => Ok(Role::Mirror),
        "seed" => Ok(Role::Seed),
        other => Err(format!("{other:?} is neither \"mirror\" nor \"seed\"")),
    }
}

pub(super) fn log_filter(item: &SettingItem) -> Result<Reading<String>, String> {
    values::log_filter(text(item)?)
}

pub(super) fn log_format(item: &SettingItem) -> Result<LogFormat, String> {
    match text(item)? {
        "auto" => Ok(LogFormat::Auto),
        "human" => Ok(LogFormat::Human),
        "json" => Ok(LogFormat::Json),
        other => Err(format!("{other:?} is not \"auto\", \"human\" or \"json\"")),
    }
}

/// `{ zone = "a" }`, or `zone=a,rack=b` in a variable or flag. Labels without a value are dropped,
/// so that a variable may be set from an unknown zone.
pub(super) fn labels(item: &SettingItem) -> Result<BTreeMap<String, String>, String> {
    let mut labels: BTreeMap<_, _> = match &item.value {
        SettingValue::Table(entries) => entries
            .iter()
            .map(|(key, item)| match text(item) {
                Ok(value) => Ok((key.clone(), value.to_owned())),
                Err(why) => Err(format!("label {key:?} {why}")),
            })
            .collect::<Result<_, _>>()?,
        SettingValue::Raw(text) => text
            .split(',')
            .filter(|pair| !pair.trim().is_empty())
            .map(|pair| match pair.split_once('=') {
                Some((key, value)) => Ok((key.trim().to_owned(), value.trim().to_owned())),
                None => Err(format!("{pair:?} is not label=value")),
            })
            .collect::<Result<_, _>>()?,
        _ => {
            return Err(format!(
                "is {}, not labels such as {{ zone = \"a\" }}",
                item.kind()
            ));
        }
    };
    labels.retain(|_, value| !value.is_empty());
    if labels.len() > MAX_LABELS {
        return Err(format!("has more than {MAX_LABELS} labels"));
    }
    let wrong = labels
        .iter()
        .find(|(key, value)| key.is_empty() || key.len() > MAX_LABEL || value.len() > MAX_LABEL);
    match wrong {
        Some((key, _)) => Err(format!(
            "label {key:?} is empty, or it or its value is longer than {MAX_LABEL} bytes"
        )),
        None => Ok(labels),
    }
}

/// `["http://a:1", "http://b:1"]`, or the same without brackets and quotes in a variable or flag.
pub(super) fn addresses(item: &SettingItem) -> Result<Vec<String>, String> {
    match &item.value {
        SettingValue::List(items) => items.iter().map(process_address).collect(),
        SettingValue::Raw(text) => text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(process_url)
            .collect(),
        _ => Err(format!("is {}, not a list of addresses", item.kind())),
    }
}

/// The URL of a manager or scheduler.
pub(super) fn process_address(item: &SettingItem) -> Result<String, String> {
    process_url(text(item)?)
}

fn process_url(text: &str) -> Result<String, String> {
    let expected = "is not a URL such as \"https://10.0.0.2:7423\"";
    let url = plain_url(text, expected)?;
    if url.path() != "/" {
        return Err("has a path: only https://host:port is meant".to_owned());
    }
    // gRPC clients need an explicit port, and the host in ASCII.
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    Ok(format!("{}://{host}:{port}", url.scheme()))
}

/// The URL of a registry, without a trailing slash.
pub(super) fn registry_url(item: &SettingItem) -> Result<String, String> {
    registry(text(item)?)
}

/// `["a", "b"]`, or the same without brackets and quotes in a variable or flag.
pub(super) fn words(item: &SettingItem) -> Result<Vec<&str>, String> {
    match &item.value {
        SettingValue::List(items) => items.iter().map(text).collect(),
        SettingValue::Raw(raw) => {
            let words = raw.split(',').map(str::trim);
            Ok(words.filter(|word| !word.is_empty()).collect())
        }
        _ => Err("is not a list".to_owned()),
    }
}

/// `["https://a", "https://b"]`, or the same without brackets and quotes in a variable or flag.
pub(super) fn registry_urls(item: &SettingItem) -> Result<Vec<String>, String> {
    match &item.value {
        SettingValue::List(items) => items.iter().map(registry_url).collect(),
        SettingValue::Raw(text) => text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(registry)
            .collect(),
        _ => Err(format!("is {}, not a list of URLs", item.kind())),
    }
}

fn registry(text: &str) -> Result<String, String> {
    let url = plain_url(text, "is not a URL such as \"https://registry.example\"")?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// `http` or `https`, a host, perhaps a port and a path, and nothing else.
fn plain_url(text: &str, expected: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("{expected}: {error}"))?;
    let web = matches!(url.scheme(), "http" | "https");
    if !web || url.host_str().is_none_or(str::is_empty) {
        return Err(expected.to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        let message = "has a user or password in it: for a registry these are set by username and password_file";
        return Err(message.to_owned());
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("has a query or fragment, which means nothing here".to_owned());
    }
    Ok(url)
}

/// The secret in a file.
pub(super) fn secret(item: &SettingItem) -> Result<Secret, String> {
    let path = path(item)?;
    Secret::read(&path).map_err(|error| format!("{} {error}", path.display()))
}

/// An encryption key in a file.
pub(super) fn seal_key(item: &SettingItem) -> Result<Secret, String> {
    let secret = secret(item)?;
    if is_key(secret.reveal()) {
        Ok(secret)
    } else {
        Err(
            "is a file that does not hold 64 hexadecimal digits, as `openssl rand -hex 32` prints"
                .to_owned(),
        )
    }
}

/// A file with keys of a relay, which is read again while the process runs.
pub(super) fn relay_keys(item: &SettingItem) -> Result<PathBuf, String> {
    let path = path(item)?;
    match crate::relay_keys::parse(&readable(&path)?) {
        Ok(_) => Ok(path),
        Err(why) => Err(format!("is a file that {why}")),
    }
}

/// The URL of a PostgreSQL database in a file, since it may contain a password.
pub(super) fn postgres_url(item: &SettingItem) -> Result<Secret, String> {
    let secret = secret(item)?;
    match crate::postgres_url::servers(secret.reveal()) {
        Ok(_) => Ok(secret),
        Err(error) => Err(format!("is a file that {error}")),
    }
}

/// The text of a file that a setting names.
pub(super) fn readable(path: &Path) -> Result<String, String> {
    text_file::read(path).map_err(|error| format!("{} {error}", path.display()))
}
