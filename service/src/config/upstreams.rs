//! `[[upstream]]`: the registries that content comes from, and the built-in ones.

use std::path::{Path, PathBuf};

use darner_proto::hub::{REGISTRY, SCHEME};
use darner_proto::id::Role;
use darner_proto::name::RepositoryName;
use darner_proto::pattern::RegistryPattern;
use darner_proto::rules::{MAX_CONNECTIONS, MAX_MIRRORS};
use url::Url;

use super::Sources;
use super::fault::SettingOrigin;
use super::parse;
use super::read::{Section, SettingsReader};
use super::value::{SettingItem, SettingValue};
use crate::cloud::{self, CloudRegistry, CloudVariables};
use crate::pem;
use crate::settings::{Credentials, UpstreamSettings};

/// The built-in registries: name and URL. The host of Docker Hub differs from its name.
pub const KNOWN: [(&str, &str); 9] = [
    ("docker.io", "https://registry-1.docker.io"),
    ("ghcr.io", "https://ghcr.io"),
    ("quay.io", "https://quay.io"),
    ("registry.k8s.io", "https://registry.k8s.io"),
    ("gcr.io", "https://gcr.io"),
    ("mcr.microsoft.com", "https://mcr.microsoft.com"),
    ("public.ecr.aws", "https://public.ecr.aws"),
    ("nvcr.io", "https://nvcr.io"),
    ("registry.gitlab.com", "https://registry.gitlab.com"),
];
/// The hub of models, which needs no configuration either. No container runtime pulls from it.
pub const HUB: (&str, &str) = (REGISTRY, "https://huggingface.co");
/// The URL of registries that match a pattern: `*` stands for their name.
const PATTERN_URL: &str = "https://*";
const NOT_FOR_PATTERNS: &str = "means nothing to a name with *: each of its registries is at https:// and its own \
     name, and elsewhere they could not be told apart";
const NOT_FOR_MATCH_ALL: &str = "would be sent to any host that a client names, as the entry is for every registry: use \
     credentials_file or credential_helper, which know the registry, or an entry for it";
const ONLY_FOR_PATTERNS: &str =
    "is for names with *: a registry that is named in full may be in a private network anyway";
const NAME_IN_FULL: &str =
    "needs the registry's name in full: clients choose among the registries of a name with *";
/// Enough for the parallel ranges of large blobs, beside the shares for manifests and small blobs.
const MIRROR_CONNECTIONS: u32 = 64;
/// A seed reads for all nodes.
const SEED_CONNECTIONS: u32 = 128;

/// The configured registries, then the other built-in ones.
pub(super) fn read(
    item: Option<SettingItem>,
    role: Role,
    sources: &Sources,
    reader: &SettingsReader,
) -> Vec<UpstreamSettings> {
    let mut upstreams: Vec<UpstreamSettings> = Vec::new();
    let given = item
        .map(|item| list("upstream", item, reader))
        .unwrap_or_default();
    if given.is_empty() {
        // Makes its keys known, for suggestions.
        upstream(Section::absent("upstream", reader), role, sources, reader);
    }
    for item in given {
        let origin = item.origin.clone();
        let section = reader.section("upstream", item);
        let Some(new) = section.and_then(|section| upstream(section, role, sources, reader)) else {
            continue;
        };
        refuse_credentials_for_all(&new, &origin, reader);
        check_cloud_identity(&new, &origin, reader);
        check_open_repositories(&new, &origin, reader);
        if upstreams.iter().any(|other| other.name == new.name) {
            let message = format!("{} is listed before already", new.name.as_str());
            reader.fault(&origin, "upstream.name", message);
        } else {
            upstreams.push(new);
        }
    }
    for (name, url) in KNOWN.into_iter().chain([HUB]) {
        let Ok(name) = name.parse::<RegistryPattern>() else {
            continue;
        };
        if !upstreams.iter().any(|other| other.name == name) {
            upstreams.push(UpstreamSettings::new(name, url, default_connections(role)));
        }
    }
    upstreams
}

/// The settings for registries that no entry covers.
pub fn of_unlisted(role: Role) -> UpstreamSettings {
    UpstreamSettings::new(
        RegistryPattern::all(),
        PATTERN_URL,
        default_connections(role),
    )
}

/// The URL of a built-in registry. For a pattern it has a `*` in place of the registry's name.
pub fn known_url(name: &RegistryPattern) -> Option<String> {
    if name.single_registry().is_none() {
        return Some(PATTERN_URL.to_owned());
    }
    if cloud::is_registry(name.as_str()) {
        return Some(format!("https://{name}"));
    }
    let mut known = KNOWN.into_iter().chain([HUB]);
    let known = known.find(|(known, _)| *known == name.as_str());
    known.map(|(_, url)| url.to_owned())
}

/// Whether an entry differs from the built-in one.
pub fn is_given(upstream: &UpstreamSettings, role: Role) -> bool {
    let name = upstream.name.clone();
    let known = known_url(&name);
    known.is_none_or(|url| *upstream != UpstreamSettings::new(name, url, default_connections(role)))
}

pub fn default_connections(role: Role) -> usize {
    let connections = match role {
        Role::Seed => SEED_CONNECTIONS,
        Role::Mirror | Role::Scheduler => MIRROR_CONNECTIONS,
    };
    connections as usize
}

/// The tables of a list such as `[[upstream]]`.
pub(super) fn list(name: &str, item: SettingItem, reader: &SettingsReader) -> Vec<SettingItem> {
    let origin = item.origin.clone();
    let message = match item.expanded() {
        Ok(SettingItem {
            value: SettingValue::List(items),
            ..
        }) => return items,
        Ok(SettingItem {
            value: SettingValue::Table(_),
            ..
        }) => format!("is a list: write [[{name}]], with two brackets, for each"),
        Ok(item) => format!("is {}, not a list of tables", item.kind()),
        Err(message) => message,
    };
    reader.fault(&origin, name, message);
    Vec::new()
}

/// `None` if it has no usable name or URL, which is noted as a fault.
fn upstream(
    mut section: Section<'_>,
    role: Role,
    sources: &Sources,
    reader: &SettingsReader,
) -> Option<UpstreamSettings> {
    let origin = section.origin.clone();
    let required = |setting: &str, given: bool| {
        if !given && origin != SettingOrigin::Default {
            reader.fault(&origin, setting, "is missing".to_owned());
        }
    };
    let (mut has_name, mut has_url, mut needs_url) = (false, false, true);
    let name: Option<RegistryPattern> = section.read("name", |item| {
        has_name = true;
        // Set before the name is parsed, because an invalid pattern needs no URL either.
        needs_url = !parse::text(item)?.contains('*');
        parse::named(item)
    });
    let is_pattern = name
        .as_ref()
        .is_some_and(|name| name.single_registry().is_none());
    let url = section.read("url", |item| {
        has_url = true;
        if is_pattern {
            Err(NOT_FOR_PATTERNS.to_owned())
        } else {
            parse::registry_url(item)
        }
    });
    let private = section.read("private", |item| {
        if is_pattern {
            parse::boolean(item)
        } else {
            Err(ONLY_FOR_PATTERNS.to_owned())
        }
    });
    let known_url = name.as_ref().and_then(known_url);
    required("upstream.name", has_name);
    required("upstream.url", has_url || known_url.is_some() || !needs_url);
    let mirrors = section.read("mirrors", |item| {
        if is_pattern {
            Err(NOT_FOR_PATTERNS.to_owned())
        } else {
            mirrors(item)
        }
    });
    let token_service = section.read("token_service", parse::registry_url);
    let ca_file = section.read("ca_file", authorities);
    let (client_cert_file, client_key_file) = client_certificate(&mut section, &origin, reader);
    let credentials = credentials(&mut section, &origin, reader);
    let credentials_file = section.read("credentials_file", existing);
    let credential_helper = section.read("credential_helper", helper);
    let cloud_identity = section.read("cloud_identity", |item| match parse::boolean(item)? {
        true if is_pattern => Err(NAME_IN_FULL.to_owned()),
        is_on => Ok(is_on.then(|| CloudVariables::of(&sources.environment))),
    });
    let open_repositories = section.read("open_repositories", |item| match &name {
        Some(_) if is_pattern => Err(NAME_IN_FULL.to_owned()),
        name => repository_patterns(item, name.as_ref().map_or("", RegistryPattern::as_str)),
    });
    let keep_private_on_node = section.read("keep_private_on_node", parse::boolean);
    let seeds_see_passwords = section.read("seeds_see_passwords", parse::boolean);
    let tag_ttl = section.read_typed("tag_ttl", parse::duration);
    let tag_stale = section.read_typed("tag_stale", parse::duration);
    let keep_removed = section.read_typed("keep_removed", parse::long_duration);
    let public_registry = section.read("public_registry", parse::boolean);
    let connections = section.read("max_connections", |item| {
        parse::count(item, 1..=MAX_CONNECTIONS)
    });
    let connect_timeout = section.read_typed("connect_timeout", parse::nonzero_duration);
    section.close();
    let connections = connections.map_or(default_connections(role), |given| given as usize);
    let defaults = UpstreamSettings::new(name?, url.or(known_url)?, connections);
    Some(UpstreamSettings {
        public_registry: public_registry.unwrap_or(defaults.public_registry),
        private,
        mirrors: mirrors.unwrap_or_default(),
        token_service,
        ca_file,
        client_cert_file,
        client_key_file,
        credentials,
        credentials_file,
        credential_helper,
        cloud_identity: cloud_identity.flatten(),
        open_repositories: open_repositories.unwrap_or_default(),
        keep_private_on_node: keep_private_on_node.unwrap_or(defaults.keep_private_on_node),
        seeds_see_passwords: seeds_see_passwords.unwrap_or(defaults.seeds_see_passwords),
        tag_ttl: tag_ttl.unwrap_or(defaults.tag_ttl),
        tag_stale: tag_stale.unwrap_or(defaults.tag_stale),
        keep_removed: keep_removed.unwrap_or(defaults.keep_removed),
        connect_timeout: connect_timeout.unwrap_or(defaults.connect_timeout),
        ..defaults
    })
}

/// Credentials of the operator must not go to hosts that only a client has named.
fn refuse_credentials_for_all(
    upstream: &UpstreamSettings,
    origin: &SettingOrigin,
    reader: &SettingsReader,
) {
    let secrets = [
        ("upstream.token_service", upstream.token_service.is_some()),
        (
            "upstream.client_cert_file",
            upstream.client_cert_file.is_some(),
        ),
        ("upstream.username", upstream.credentials.is_some()),
    ];
    let secrets = secrets
        .iter()
        .filter(|(_, is_given)| upstream.name.matches_all() && *is_given);
    secrets.for_each(|(setting, _)| reader.fault(origin, setting, NOT_FOR_MATCH_ALL.to_owned()));
}

fn check_cloud_identity(
    upstream: &UpstreamSettings,
    origin: &SettingOrigin,
    reader: &SettingsReader,
) {
    let is_cloud = |host: &str| CloudRegistry::of(host).is_some();
    let urls = upstream.mirrors.iter().chain([&upstream.url]);
    let mut urls = urls.filter_map(|url| Url::parse(url).ok());
    let has_cloud =
        is_cloud(upstream.name.as_str()) || urls.any(|url| url.host_str().is_some_and(is_cloud));
    if upstream.cloud_identity.is_some() && !has_cloud {
        let message = "is for private registries of ECR, Artifact Registry and ACR, but neither name, url nor \
                       mirrors has the host of one";
        reader.fault(origin, "upstream.cloud_identity", message.to_owned());
    }
}

fn check_open_repositories(
    upstream: &UpstreamSettings,
    origin: &SettingOrigin,
    reader: &SettingsReader,
) {
    let is_wrong = |key: &&str| reader.is_bad(&format!("upstream.{key}"));
    let sources = [
        "username",
        "password_file",
        "credentials_file",
        "credential_helper",
        "cloud_identity",
    ];
    let has_credentials = upstream.has_credentials() || sources.iter().any(is_wrong);
    if !upstream.open_repositories.is_empty() && !has_credentials {
        let message = "needs credentials to read them with: set username and password_file, credentials_file, \
                       credential_helper or cloud_identity";
        reader.fault(origin, "upstream.open_repositories", message.to_owned());
    }
}

/// Names of repositories of `registry` with `*`. One that could match nothing is refused. The hub takes its names in any
/// case, so those are returned in lower case.
fn repository_patterns(item: &SettingItem, registry: &str) -> Result<Vec<String>, String> {
    let pattern = |text: &str| {
        let pattern = match registry {
            REGISTRY => text
                .strip_prefix(SCHEME)
                .unwrap_or(text)
                .to_ascii_lowercase(),
            _ => text.to_owned(),
        };
        if let Some((_, rest)) = pattern.split_once('/').filter(|(it, _)| *it == registry) {
            return Err(format!("{text:?} begins with the registry: write {rest:?}"));
        }
        match pattern.replace('*', "a").parse::<RepositoryName>() {
            Ok(_) => Ok(pattern),
            Err(_) => Err(format!(
                "{text:?} is not a repository such as \"team/app\" or \"team/*\", without tag or revision"
            )),
        }
    };
    parse::words(item)?.into_iter().map(pattern).collect()
}

fn credentials(
    section: &mut Section<'_>,
    origin: &SettingOrigin,
    reader: &SettingsReader,
) -> Option<Credentials> {
    let mut given = (false, false);
    let username = section.read("username", |item| {
        given.0 = true;
        match parse::text(item)? {
            "" => Err("is empty".to_owned()),
            // RFC 7617: the first colon ends the user's name.
            name if name.contains(':') => Err("has a colon, which no user name may".to_owned()),
            name => Ok(name.to_owned()),
        }
    });
    let password_file = section.read("password_file", |item| {
        given.1 = true;
        secret(item)
    });
    both_or_none(
        reader,
        origin,
        [
            ("upstream.username", given.0),
            ("upstream.password_file", given.1),
        ],
    );
    Some(Credentials {
        username: username?,
        password_file: password_file?,
    })
}

/// The path of a file of certificate authorities.
pub(super) fn authorities(item: &SettingItem) -> Result<PathBuf, String> {
    let path = parse::path(item)?;
    authorities_in(&path)?;
    Ok(path)
}

/// Checks that each certificate in a file can be an authority.
pub(super) fn authorities_in(path: &Path) -> Result<(), String> {
    let certificates = pem::certificates(&read_pem(path)?);
    let authorities = certificates.and_then(|found| pem::authorities(&found));
    authorities.map_err(|error| format!("{} {error}", path.display()))?;
    Ok(())
}

fn read_pem(path: &Path) -> Result<String, String> {
    pem::read(path).map_err(|error| format!("{} {error}", path.display()))
}

/// The path of a file with a secret, which is read again when the file changes.
fn secret(item: &SettingItem) -> Result<PathBuf, String> {
    parse::secret(item)?;
    parse::path(item)
}

fn existing(item: &SettingItem) -> Result<PathBuf, String> {
    let path = parse::path(item)?;
    parse::readable(&path)?;
    Ok(path)
}

/// The end of a program's name; it must not contain a path.
fn helper(item: &SettingItem) -> Result<String, String> {
    let name = parse::text(item)?;
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || !name.bytes().all(fits) {
        return Err(
            "is not what follows docker-credential- in a program's name, such as \"ecr-login\""
                .to_owned(),
        );
    }
    Ok(name.to_owned())
}

fn mirrors(item: &SettingItem) -> Result<Vec<String>, String> {
    let urls = parse::registry_urls(item)?;
    if urls.len() > MAX_MIRRORS {
        return Err(format!("has more than {MAX_MIRRORS} mirrors"));
    }
    Ok(urls)
}

fn client_certificate(
    section: &mut Section<'_>,
    origin: &SettingOrigin,
    reader: &SettingsReader,
) -> (Option<PathBuf>, Option<PathBuf>) {
    let mut given = (false, false);
    let mut chain = None;
    let certificate = section.read("client_cert_file", |item| {
        given.0 = true;
        let path = parse::path(item)?;
        let text = read_pem(&path)?;
        pem::certificates(&text).map_err(|error| format!("{} {error}", path.display()))?;
        chain = Some(text);
        Ok(path)
    });
    let key = section.read("client_key_file", |item| {
        given.1 = true;
        let path = parse::path(item)?;
        let key = read_pem(&path)?;
        let usable = match &chain {
            Some(chain) => pem::certified_key(chain, &key).map(drop),
            None => pem::private_key(&key).map(drop),
        };
        usable.map_err(|error| format!("{} {error}", path.display()))?;
        Ok(path)
    });
    both_or_none(
        reader,
        origin,
        [
            ("upstream.client_cert_file", given.0),
            ("upstream.client_key_file", given.1),
        ],
    );
    (certificate, key)
}

/// Notes a fault when one of two settings is given without the other.
fn both_or_none(reader: &SettingsReader, origin: &SettingOrigin, settings: [(&str, bool); 2]) {
    let [(one, has_one), (other, has_other)] = settings;
    let (missing, present) = match (has_one, has_other) {
        (true, false) => (other, one),
        (false, true) => (one, other),
        _ => return,
    };
    let (_, present) = present.split_once('.').unwrap_or(("", present));
    let message = format!("is missing, though {present} is set");
    reader.fault(origin, missing, message);
}
