//! What the files in a registry's directory mean to containerd: which hosts it asks, in which
//! order, and with which certificates. This follows containerd's `remotes/docker/config/hosts.go`.
//! Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use reqwest::Url;
use serde::{Deserialize, Serialize};
use toml::{Spanned, Table, Value};

use crate::edit::EditError;
use crate::edit::hosts::{self, AddedTables, DIAL_TIMEOUT, HostFields};
use crate::mirror_entries::FIRST;
use crate::options::MirrorUpstream;

pub(crate) const HOSTS_FILE: &str = "hosts.toml";
/// The directory for all registries without a directory of their own.
pub(crate) const DEFAULT_DIRECTORY: &str = "_default";
const CAPABILITIES: [&str; 4] = ["pull", "resolve", "push", "referrers"];

/// The hosts of one directory.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct HostList {
    /// The `[host]` tables by their URLs, in order. containerd 1.x ignores a file that has no key
    /// `host`.
    tables: Option<Vec<(String, HostEntry)>>,
    /// The host that is asked last; `None` for the registry itself.
    server: Option<String>,
    last: HostEntry,
}

/// The settings for one host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct HostEntry {
    capabilities: Option<Vec<String>>,
    ca: Option<FileNames>,
    client: Option<FileNames>,
    skip_verify: Option<bool>,
    override_path: Option<bool>,
    dial_timeout: Option<String>,
    header: Option<Table>,
}

/// A file, a list of files, or a list of certificates with their keys. Relative names are those in
/// the directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum FileNames {
    One(PathBuf),
    Many(Vec<FileNames>),
}

#[derive(Deserialize)]
struct HostTables {
    server: Option<String>,
    host: Option<BTreeMap<Spanned<String>, HostEntry>>,
}

/// Why the mirror does not come before a registry's hosts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("its files were not written by darner; --adopt adds the mirror to them")]
    Foreign,
    #[error(
        "its directory has neither hosts nor certificates; remove it, or name the registry with --registry"
    )]
    Empty,
    #[error(
        "adoption (the chart's mirror.containerd.adopt) needs an [[upstream]] (the chart's upstreams) whose `mirrors` and `url` are the hosts of its hosts.toml: {0}"
    )]
    OtherHosts(String),
    #[error(
        "its hosts.toml sends the pulls of all registries to other hosts, which the mirror would go around"
    )]
    OtherHostsForAll,
    #[error("its hosts.toml sets headers or limits `capabilities`, which the mirror would ignore")]
    Restricted,
    #[error(
        "its hosts.toml has no [host] table, and with one containerd may trust other certificates than now; add a table \
         for the registry, with `ca` and `client` for its certificates"
    )]
    WithoutTables,
    #[error("{0}")]
    Unusable(String),
}

impl HostList {
    pub(crate) fn parse(text: &str) -> Result<Self, EditError> {
        let broken = |error: toml::de::Error| EditError::broken("TOML for containerd", error);
        let HostTables { server, host } = toml::from_str(text).map_err(broken)?;
        let tables = host.map(|tables| {
            let mut tables = Vec::from_iter(tables);
            tables.sort_by_key(|(url, _)| url.span().start);
            tables
                .into_iter()
                .map(|(url, entry)| (url.into_inner(), entry))
                .collect()
        });
        let list = Self {
            tables,
            server: server.filter(|server| !server.is_empty()),
            last: toml::from_str(text).map_err(broken)?,
        };
        let is_known = |name: &String| CAPABILITIES.contains(&name.to_lowercase().as_str());
        if !list
            .hosts()
            .all(|(_, entry)| entry.capabilities.iter().flatten().all(is_known))
        {
            return Err(EditError::broken(
                "TOML for containerd",
                "a capability is unknown",
            ));
        }
        Ok(list)
    }

    /// The meaning of a directory with these files and no usable hosts.toml.
    pub(crate) fn of_certificates(names: &[String]) -> Self {
        let file = |name: &String| FileNames::One(name.into());
        let list = |files: Vec<_>| (!files.is_empty()).then_some(FileNames::Many(files));
        let authorities = names.iter().filter(|name| name.ends_with(".crt"));
        let pairs = names.iter().filter_map(|name| {
            let key = format!("{}.key", name.strip_suffix(".cert")?);
            let key = if names.contains(&key) { &key } else { name };
            Some(FileNames::Many(vec![file(name), file(key)]))
        });
        let last = HostEntry {
            ca: list(authorities.map(file).collect()),
            client: list(pairs.collect()),
            ..HostEntry::default()
        };
        Self {
            last,
            ..Self::default()
        }
    }

    fn hosts(&self) -> impl Iterator<Item = (Option<&str>, &HostEntry)> {
        let tables = self
            .tables
            .iter()
            .flatten()
            .map(|(url, entry)| (Some(url.as_str()), entry));
        tables.chain([(self.server.as_deref(), &self.last)])
    }

    /// Each file of authorities, with the URL of the host that it is for; `None` for the registry
    /// itself.
    pub(crate) fn authorities(&self) -> Vec<(Option<&str>, &Path)> {
        let hosts = self.hosts();
        hosts
            .flat_map(|(url, entry)| {
                entry
                    .ca
                    .iter()
                    .flat_map(FileNames::all)
                    .map(move |file| (url, file))
            })
            .collect()
    }

    /// The certificates and keys that the last host uses.
    pub(crate) fn files(&self) -> Vec<&Path> {
        self.last.files()
    }

    /// Whether it has the hosts and settings of `source`, apart from its certificates.
    pub(crate) fn repeats(&self, source: &Self) -> bool {
        let has = |url| self.hosts().any(|(own, _)| own == Some(url));
        let skips = |list: &Self| list.last.skip_verify == Some(true);
        source.hosts().all(|(url, _)| url.is_none_or(has))
            && (skips(self) || !skips(source))
            && !source.has_headers()
    }

    /// Whether it names nothing but `registry` itself and its authorities.
    pub(crate) fn is_plain(&self, registry: &str) -> bool {
        let itself = root_of(own_host(registry), false);
        self.hosts().all(|(url, entry)| {
            let root = url.map(|url| entry.root(url));
            root.is_none_or(|root| root == itself)
                && entry.client.is_none()
                && entry.skip_verify != Some(true)
                && !entry.has_headers()
        })
    }

    pub(crate) fn has_tables(&self) -> bool {
        self.tables.is_some()
    }

    pub(crate) fn has_headers(&self) -> bool {
        self.hosts().any(|(_, entry)| entry.has_headers())
    }

    /// Whether a `[host]` table would change what containerd trusts. Until then it may ignore this
    /// file, and use the certificates `beside` it.
    fn depends_on_tables(&self, beside: &Self) -> bool {
        let named = self.last.files();
        let is_named = |file: &&Path| named.iter().any(|named| named.ends_with(file));
        !self.has_tables()
            && (self.last.skip_verify == Some(true) || !beside.last.files().iter().all(is_named))
    }

    /// Checks that a mirror with these `upstreams` changes nothing else if it comes first. `beside`
    /// are the certificates in the directory.
    pub(crate) fn admits_mirror(
        &self,
        registry: &str,
        beside: &Self,
        upstreams: &[MirrorUpstream],
    ) -> Result<(), Obstacle> {
        if self.depends_on_tables(beside) {
            return Err(Obstacle::WithoutTables);
        }
        let itself = root_of(own_host(registry), false);
        let mut asked = Vec::new();
        for (url, entry) in self.hosts() {
            // containerd gives the registry itself all capabilities.
            let [pulls, resolves] = ["pull", "resolve"].map(|it| url.is_none() || entry.can(it));
            if pulls != resolves || (pulls && entry.has_headers()) {
                return Err(Obstacle::Restricted);
            }
            let root = url.map_or_else(|| itself.clone(), |url| entry.root(url));
            if pulls && !asked.contains(&root) {
                asked.push(root);
            }
        }
        let upstream = upstreams.iter().find(|upstream| upstream.name == registry);
        let endpoints = upstream.iter().flat_map(|upstream| &upstream.endpoints);
        if asked.is_empty() {
            Err(Obstacle::Restricted)
        } else if asked == [itself]
            || asked
                .iter()
                .cloned()
                .eq(endpoints.map(|url| root_of(url, true)))
        {
            Ok(())
        } else if registry == DEFAULT_DIRECTORY {
            Err(Obstacle::OtherHostsForAll)
        } else {
            Err(Obstacle::OtherHosts(asked.join(", then ")))
        }
    }

    /// The same hosts for a file elsewhere than in `directory`.
    pub(crate) fn moved_from(mut self, directory: &Path) -> Self {
        let tables = self.tables.iter_mut().flatten().map(|(_, entry)| entry);
        for entry in tables.chain([&mut self.last]) {
            for files in entry.ca.iter_mut().chain(&mut entry.client) {
                files.move_from(directory);
            }
        }
        self
    }

    /// The same hosts without the content of headers, and without credentials in URLs, which
    /// containerd ignores.
    pub(crate) fn redacted(mut self) -> Self {
        let tables = self
            .tables
            .iter_mut()
            .flatten()
            .map(|(url, entry)| (Some(url), entry));
        for (url, entry) in tables.chain([(self.server.as_mut(), &mut self.last)]) {
            if entry.has_headers() {
                entry.header = Some(Table::from_iter([("redacted".to_owned(), "".into())]));
            }
            if let Some(url) = url.filter(|url| url.contains(['@', '?'])) {
                *url = root_of(url, true);
            }
        }
        self
    }

    /// Whether containerd asks `host` for images of `registry`.
    pub(crate) fn asks(&self, registry: &str, host: &str) -> bool {
        let mut urls = self
            .hosts()
            .map(|(url, _)| url.unwrap_or(own_host(registry)));
        urls.any(|url| host_of(url) == host)
    }

    /// The mirror's two entries around the hosts of `registry`.
    ///
    /// containerd fills in a registry's name only after all tables. So `_default` cannot have it
    /// between two entries, and gets only the first.
    pub(crate) fn mirror_tables(
        &self,
        registry: &str,
        mirror: &str,
        fields: &HostFields,
    ) -> AddedTables {
        let mut added = AddedTables::only(&format!("{mirror}{FIRST}"), fields);
        if registry == DEFAULT_DIRECTORY {
            return added;
        }
        if let Some(table) = self.server_table(registry) {
            added.root = self.root_for_pushes(registry);
            added.after = table;
        }
        added.after += &hosts::table(mirror, fields);
        added
    }

    /// The keys that leave only pushes to the root. containerd ignores the root's capabilities
    /// unless it has a `server`.
    fn root_for_pushes(&self, registry: &str) -> String {
        let mut keys = String::new();
        if self.server.is_none() {
            let has_whole_path = self.last.override_path == Some(true);
            let api = if has_whole_path { "/v2" } else { "" };
            keys += &format!("server = {}\n", Value::from(default_url(registry) + api));
            if is_unverified(registry) {
                keys += "skip_verify = true\n";
            }
        }
        keys + "capabilities = [\"push\"]\n"
    }

    /// containerd asks `server` after all tables, so this table repeats it before the mirror's
    /// second entry. `None` if it serves no pulls, or has such a table.
    fn server_table(&self, registry: &str) -> Option<String> {
        let mut entry = self.last.clone();
        entry
            .dial_timeout
            .get_or_insert_with(|| DIAL_TIMEOUT.to_owned());
        let mut url = match &self.server {
            Some(_) if !self.last.can("resolve") => return None,
            Some(server) => server.clone(),
            None => {
                if is_unverified(registry) {
                    entry.skip_verify = Some(true);
                }
                // A list of all capabilities would need `referrers`, for which older releases
                // refuse the whole file.
                entry.capabilities = None;
                entry.override_path = None;
                default_url(registry)
            }
        };
        let tables = self.tables.as_deref().unwrap_or_default();
        let is_same = |(other, theirs): &(String, HostEntry)| {
            theirs.root(other) == entry.root(&url)
                && theirs.can("resolve")
                && theirs.has_tls_of(&entry)
        };
        if tables.iter().any(is_same) {
            return None;
        }
        // TOML allows each key once, and containerd ignores a slash at the end.
        while tables.iter().any(|(other, _)| *other == url) {
            url.push('/');
        }
        Some(entry.table(&url))
    }

    /// The text of a hosts.toml with these hosts.
    pub(crate) fn text(&self) -> String {
        self.text_with(&AddedTables::default())
    }

    pub(crate) fn text_with(&self, added: &AddedTables) -> String {
        let server = self
            .server
            .as_deref()
            .map(|url| format!("server = {}\n", Value::from(url)));
        let mut text = server.unwrap_or_default() + &self.last.text("");
        text += added.root_for(&text);
        if self.tables.as_ref().is_some_and(Vec::is_empty) {
            text += "[host]\n";
        }
        text += &added.before;
        for (url, mut entry) in self.tables.iter().flatten().cloned() {
            if !added.after.is_empty() {
                entry
                    .dial_timeout
                    .get_or_insert_with(|| DIAL_TIMEOUT.to_owned());
            }
            text += &entry.table(&url);
        }
        text + &added.after
    }
}

impl HostEntry {
    fn can(&self, capability: &str) -> bool {
        let listed = self.capabilities.as_deref().unwrap_or_default();
        listed.is_empty() || listed.iter().any(|it| it.eq_ignore_ascii_case(capability))
    }

    fn has_headers(&self) -> bool {
        self.header
            .as_ref()
            .is_some_and(|header| !header.is_empty())
    }

    fn files(&self) -> Vec<&Path> {
        self.ca
            .iter()
            .chain(&self.client)
            .flat_map(FileNames::all)
            .collect()
    }

    fn root(&self, url: &str) -> String {
        root_of(url, self.override_path == Some(true))
    }

    /// Whether it has each setting for TLS that `other` has.
    fn has_tls_of(&self, other: &Self) -> bool {
        (other.ca.is_none() || other.ca == self.ca)
            && (other.client.is_none() || other.client == self.client)
            && (other.skip_verify != Some(true) || self.skip_verify == Some(true))
    }

    fn table(&self, url: &str) -> String {
        format!(
            "[host.{}]\n{}",
            serde_json::Value::from(url),
            self.text("  ")
        )
    }

    fn text(&self, indent: &str) -> String {
        let fields = Table::try_from(self).unwrap_or_default();
        fields
            .iter()
            .map(|(key, value)| format!("{indent}{key} = {value}\n"))
            .collect()
    }
}

impl FileNames {
    fn all(&self) -> Vec<&Path> {
        match self {
            Self::One(file) => vec![file],
            Self::Many(files) => files.iter().flat_map(Self::all).collect(),
        }
    }

    fn move_from(&mut self, directory: &Path) {
        match self {
            Self::One(file) => *file = directory.join(&*file),
            Self::Many(files) => files.iter_mut().for_each(|file| file.move_from(directory)),
        }
    }
}

/// The host that containerd asks for a registry without settings.
pub(crate) fn own_host(registry: &str) -> &str {
    if registry == "docker.io" {
        "registry-1.docker.io"
    } else {
        registry
    }
}

/// The URL of [`own_host`].
pub(crate) fn default_url(registry: &str) -> String {
    let has_other_port = url_of(registry).is_some_and(|url| url.port().is_some());
    let is_plain = is_loopback(registry) && has_other_port;
    let scheme = if is_plain { "http" } else { "https" };
    format!("{scheme}://{}", own_host(registry))
}

/// containerd checks no certificate of a registry on loopback.
fn is_unverified(registry: &str) -> bool {
    is_loopback(registry) && !registry.ends_with(":80")
}

fn is_loopback(registry: &str) -> bool {
    let url = url_of(registry);
    let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse();
    host == "localhost" || address.is_ok_and(|it: IpAddr| it.is_loopback())
}

/// `host:port` of a registry's URL, which may have no scheme.
pub(crate) fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

/// A host's URL, whose scheme may be left out.
pub(crate) fn url_of(host: &str) -> Option<Url> {
    let scheme = if host.contains("://") { "" } else { "https://" };
    format!("{scheme}{host}").parse().ok()
}

/// The URL that repositories' names are appended to, in one spelling and without credentials.
pub(crate) fn root_of(host: &str, has_whole_path: bool) -> String {
    let Some(url) = url_of(host) else {
        return "an invalid URL".to_owned();
    };
    let path = url.path().trim_end_matches('/');
    let api = if has_whole_path || path.ends_with("/v2") {
        ""
    } else {
        "/v2"
    };
    format!("{}{path}{api}", url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHES: &str = "server = 'https://m.test'\nca = 'm.pem'\n[host.'https://z.test:443/']\nclient = [['c', '/k']]\n\
        [host.'http://a.test/v2/hub']\noverride_path = true\nskip_verify = true\n";

    fn admits(text: &str, endpoints: &[&str]) -> Result<(), Obstacle> {
        let upstream = MirrorUpstream {
            name: "docker.io".to_owned(),
            endpoints: endpoints.iter().map(ToString::to_string).collect(),
            is_same_for_all: true,
        };
        let beside = HostList::of_certificates(&["ca.crt".to_owned()]);
        HostList::parse(text)
            .unwrap()
            .admits_mirror("docker.io", &beside, &[upstream])
    }

    #[test]
    fn the_mirror_comes_first_only_if_it_asks_the_same_hosts_in_the_same_order() {
        let [z, a, m] = [
            "https://z.test/v2/",
            "http://a.test/v2/hub/",
            "https://m.test/v2/",
        ];
        let hub = "https://registry-1.docker.io/v2/";
        assert_eq!(admits(CACHES, &[z, a, m]), Ok(()));
        assert_eq!(admits("[host.'z.test']", &[z, hub]), Ok(()));
        for endpoints in [&[a, z, m][..], &[z, a], &[z, a, m, hub], &[hub], &[]] {
            assert!(
                matches!(admits(CACHES, endpoints), Err(Obstacle::OtherHosts(_))),
                "{endpoints:?}"
            );
        }
    }

    #[test]
    fn the_mirror_lifts_no_restriction_and_hides_no_certificate() {
        for (text, expected) in [
            ("[host.'registry-1.docker.io']\nskip_verify = true", Ok(())),
            ("[host.'z.test']\ncapabilities = ['push']", Ok(())),
            ("ca = 'ca.crt'", Ok(())),
            ("", Err(Obstacle::WithoutTables)),
            (
                "ca = 'ca.crt'\nskip_verify = true",
                Err(Obstacle::WithoutTables),
            ),
            (
                "[host.'z.test']\ncapabilities = ['pull']",
                Err(Obstacle::Restricted),
            ),
            (
                "[host.'registry-1.docker.io'.header]\ntenant = 'a'",
                Err(Obstacle::Restricted),
            ),
            (
                "server = 'registry-1.docker.io'\ncapabilities = ['push']\n[host]",
                Err(Obstacle::Restricted),
            ),
        ] {
            assert_eq!(admits(text, &[]), expected, "{text}");
        }
    }

    /// The tables of a registry's file with the mirror, each with its settings for TLS.
    fn tables(registry: &str, text: &str) -> Vec<String> {
        let list = HostList::parse(text).unwrap();
        let added = list.mirror_tables(registry, "m", &HostFields::default());
        let copied = HostList::parse(&list.text_with(&added)).unwrap();
        let adopted = HostList::parse(&hosts::adopt(text, "m", &added).unwrap()).unwrap();
        assert_eq!(copied, adopted);
        assert_eq!(adopted.last.files(), list.last.files());
        let tables = adopted.tables.unwrap().into_iter().map(|(url, entry)| {
            let files = entry
                .files()
                .into_iter()
                .map(|it| format!(" {}", it.display()));
            let unverified = entry.skip_verify.map_or("", |_| " unverified");
            format!("{url}{}{unverified}", String::from_iter(files))
        });
        tables.collect()
    }

    #[test]
    fn every_host_of_a_registry_comes_between_the_two_entries() {
        for (registry, text, between) in [
            ("docker.io", "", &["https://registry-1.docker.io"][..]),
            ("localhost:5000", "", &["http://localhost:5000 unverified"]),
            (
                "r.test:5000",
                "ca = 'a'\nclient = 'c'",
                &["https://r.test:5000 a c"],
            ),
            ("r.test", "[host.'r.test']\nca = 'a'", &["r.test a"]),
            (
                "r.test",
                "ca = 'a'\n[host.'https://r.test']",
                &["https://r.test", "https://r.test/ a"],
            ),
            (
                "r.test",
                "server = 'r.test'\ncapabilities = ['push']\n[host.'c.test']",
                &["c.test"],
            ),
            (
                "docker.io",
                CACHES,
                &[
                    "https://z.test:443/ c /k",
                    "http://a.test/v2/hub unverified",
                    "https://m.test m.pem",
                ],
            ),
        ] {
            let expected = [&["m/first"], between, &["m"]].concat();
            assert_eq!(tables(registry, text), expected, "{text}");
        }
        assert_eq!(tables(DEFAULT_DIRECTORY, "ca = 'a'"), ["m/first"]);
    }

    #[test]
    fn the_root_is_left_only_with_pushes_unless_it_has_capabilities_of_its_own() {
        for (registry, text, server, is_for_pulls) in [
            ("docker.io", "", Some("https://registry-1.docker.io"), false),
            ("r.test", "[host]", Some("https://r.test"), false),
            ("r.test", "server = 'c.test'", Some("c.test"), false),
            (
                "r.test",
                "override_path = true",
                Some("https://r.test/v2"),
                false,
            ),
            (
                "r.test",
                "server = 'r.test'\ncapabilities = ['pull', 'resolve']",
                Some("r.test"),
                true,
            ),
            (DEFAULT_DIRECTORY, "", None, true),
        ] {
            let list = HostList::parse(text).unwrap();
            let added = list.mirror_tables(registry, "m", &HostFields::default());
            let adopted = hosts::adopt(text, "m", &added).unwrap();
            assert_eq!(hosts::strip(&adopted).unwrap(), text);
            for written in [list.text_with(&added), adopted] {
                let found = HostList::parse(&written).unwrap();
                assert_eq!(found.server.as_deref(), server, "{written}");
                assert_eq!(found.last.can("pull"), is_for_pulls, "{written}");
                assert_eq!(found.last.can("push"), list.last.can("push"), "{written}");
            }
        }
    }

    #[test]
    fn a_copy_has_the_meaning_of_its_original() {
        let moved = HostList::parse(CACHES).unwrap().moved_from(Path::new("/d"));
        let text = moved.text();
        assert!(
            text.contains(r#"ca = "/d/m.pem""#) && text.contains(r#"[["/d/c", "/k"]]"#),
            "{text}"
        );
        assert_eq!(HostList::parse(&text), Ok(moved));
        darner_mutate::each_text("host-files", &[CACHES], |text| {
            if let Ok(list) = HostList::parse(text) {
                let verdict =
                    |list: &HostList| list.admits_mirror("m.test", &HostList::default(), &[]);
                assert_eq!(
                    verdict(&HostList::parse(&list.text()).unwrap()),
                    verdict(&list)
                );
            }
        });
    }
}
