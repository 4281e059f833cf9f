//! `[[upstream]]`: the registries that content comes from, and the built-in ones.

use std::path::{self, PathBuf};
use std::time::Duration;

use darner_proto::hub::{REGISTRY, SCHEME};
use darner_proto::id::Role;
use darner_proto::name::{RegistryName, RepositoryName};
use darner_proto::pattern::RegistryPattern;
use darner_proto::rules::{MAX_CONNECTIONS, MAX_MIRRORS};
use darner_service::pem;
use url::Url;

use super::SettingKind::{Boolean, List, Path, Text};
use super::Sources;
use super::declare::{SettingKey, defaults, settings};
use super::parse;
use super::read::Section;
use super::value::SettingItem;
use crate::cloud::{self, CloudRegistry, CloudVariables};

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

settings! {
    /// `[[upstream]]`
    #[derive(PartialEq, Eq)]
    struct UpstreamSettings(role: Role, sources: &Sources) {
        /// Registry name as clients write it, or a wildcard such as `*.example.com`. `*` matches
        /// one label, or at the start one or more; at least two labels must follow. `*` alone
        /// matches every registry. The most specific entry applies.
        name: RegistryPattern = value(Text, parse::named).required(),
        // Valid, and without a trailing slash.
        /// `http[s]://host[:port][/prefix]`. `/v2/` is appended unless present, as in
        /// `https://harbor.example/v2/hubproxy`. Not for wildcards, which use `https://` and the
        /// registry's name. Default: required unless built in.
        url: String = value(Text, parse::registry_url)
            .refused_if(is_pattern(&name), NOT_FOR_PATTERNS)
            .or_else(|section| default_url(section, &name)),
        /// Lets a wildcard match registries in private networks. Exact names always may. Default:
        /// only ECR, Artifact Registry and ACR.
        private: Option<bool> = boolean().refused_if(!is_pattern(&name), ONLY_FOR_PATTERNS).optional(),
        /// Up to four equivalent registries, tried in order before `url`, with backoff after
        /// failures. They never receive clients' credentials or `username`, only the login for
        /// their own host from `credentials_file`, `credential_helper` or `cloud_identity`.
        mirrors: Vec<String> = value(List, mirrors).refused_if(is_pattern(&name), NOT_FOR_PATTERNS).or_empty(),
        /// URL of a token service on another host, which then receives the mirror's own
        /// credentials. Public images and clients' credentials work without it. Default: a built-in
        /// registry's own.
        token_service: Option<String> = value(Text, parse::registry_url).optional(),
        /// CA certificates that replace the system's.
        ca_file: Option<PathBuf> = value(Path, authorities).optional(),
        /// Client certificate, sent only to this registry; needs `client_key_file`.
        client_cert_file: Option<PathBuf> = value(Path, client_certificate).needs("client_key_file").optional(),
        /// Key of `client_cert_file`.
        client_key_file: Option<PathBuf> = value(Path, |item| client_key(item, client_cert_file.clone().flatten()))
            .needs("client_cert_file")
            .optional(),
        /// For reading public content; they never replace a client's own right to read.
        credentials: Option<Credentials> = group(Credentials::read),
        /// Docker `config.json` or Kubernetes `.dockerconfigjson`, which may name credential
        /// helpers. Reread on each use.
        credentials_file: Option<PathBuf> = value(Path, existing).optional(),
        /// Helper name without `docker-credential-`, such as `ecr-login`.
        credential_helper: Option<String> = value(Text, helper).optional(),
        /// Authenticates to ECR, Artifact Registry or ACR with the pod's or machine's cloud
        /// identity. Not for wildcards.
        cloud_identity: Option<CloudVariables> = value(Boolean, |item| cloud_identity(item, &name, sources)).or(false),
        /// Private repositories that every client of this node may read with this entry's
        /// credentials: `["team/app", "shared/*"]`. For `huggingface.co`: `team/model` or
        /// `datasets/team/data`. Not for wildcard registries.
        open_repositories: Vec<String> = value(List, |item| repository_patterns(item, &name))
            .refused_if(is_pattern(&name), NAME_IN_FULL)
            .or_empty(),
        /// Disables P2P sharing of private content, so every node reads it upstream.
        keep_private_on_node: bool = boolean().or(false),
        /// How long a resolved tag is cached. With `"0s"` a pull sees every completed push. Missing
        /// tags are never cached.
        tag_ttl: Duration = time(parse::duration).or("0s"),
        /// Limits how long stale tags are served in an outage, from the last pull or the last
        /// six-hourly check. Public content is served by digest as long, and at least a day.
        /// Default: no limit for held images, and a day for models.
        tag_stale: Option<Duration> = time(parse::duration).optional(),
        /// How long cached public content is served, with a `Warning` header, after the registry
        /// last had it. Not for registries that answer 404 for private content.
        keep_removed: Duration = time(parse::long_duration).or("0s"),
        /// The registry always has public images, identical for all accounts, so one anonymous tag
        /// check serves all clients. Refusal of all anonymous requests counts as an outage, and
        /// images stay public. Default: `false`; for `docker.io` `true`.
        public_registry: bool = boolean().or_else(|_| name.as_ref().map(is_public_registry)),
        /// Connections to this registry and its storage. Large layers get five eighths, and use
        /// several only if faster. Default: `64`; for a seed `128`.
        max_connections: usize = number(1..=MAX_CONNECTIONS).or_else(|_| Some(default_connections(role))),
        /// The registry is unreachable if no address accepts TCP within this time, excluding DNS
        /// and TLS.
        connect_timeout: Duration = time(parse::nonzero_duration).or("3s"),
    }

    /// A user name and password for an upstream.
    #[derive(PartialEq, Eq)]
    struct Credentials {
        /// Registry user; needs `password_file`.
        username: String = value(Text, username).needs("password_file").part(),
        /// The password; trailing whitespace is ignored. Reread on each use.
        password_file: PathBuf = value(Path, secret).needs("username").part(),
    }
}

impl UpstreamSettings {
    /// A registry with nothing set but where it is and how many connections it is sent.
    pub fn new(name: RegistryPattern, url: impl Into<String>, max_connections: usize) -> Self {
        Self {
            public_registry: is_public_registry(&name),
            tag_ttl: Duration::ZERO,
            name,
            url: url.into(),
            max_connections,
            ..defaults(&[("name", "*")], |section| {
                Self::read(section, Role::Mirror, &section.reader.sources)
            })
        }
    }

    /// Whether the operator has given it a source of credentials.
    pub fn has_credentials(&self) -> bool {
        self.credentials.is_some()
            || self.credentials_file.is_some()
            || self.credential_helper.is_some()
            || self.cloud_identity.is_some()
    }

    /// The same for one of the registries that it is for.
    #[must_use]
    pub fn of(&self, registry: &RegistryName) -> Self {
        Self {
            name: registry.clone().into(),
            url: match self.name.single_registry() {
                Some(_) => self.url.clone(),
                None => self.url.replace('*', registry.as_str()),
            },
            ..self.clone()
        }
    }
}

/// The configured registries, then the other built-in ones.
pub(super) fn read(key: SettingKey<'_>, role: Role) -> Option<Vec<UpstreamSettings>> {
    let mut names = Vec::new();
    let mut upstreams = key.sections(usize::MAX, |section| {
        let new = UpstreamSettings::read(section, role, &section.reader.sources)?;
        refuse_credentials_for_all(&new, section);
        check_cloud_identity(&new, section);
        check_open_repositories(&new, section);
        if names.contains(&new.name) {
            section.fault(
                "name",
                &format!("{} is listed before already", new.name.as_str()),
            );
            return None;
        }
        names.push(new.name.clone());
        Some(new)
    })?;
    for (name, url) in KNOWN.into_iter().chain([HUB]) {
        let Ok(name) = name.parse::<RegistryPattern>() else {
            continue;
        };
        if !names.contains(&name) {
            upstreams.push(UpstreamSettings::new(name, url, default_connections(role)));
        }
    }
    Some(upstreams)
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

/// Whether the registry is known to always have public repositories.
fn is_public_registry(name: &RegistryPattern) -> bool {
    name.as_str() == "docker.io"
}

fn default_url(section: &Section<'_>, name: &Option<RegistryPattern>) -> Option<String> {
    let known = name.as_ref().and_then(known_url);
    // An invalid pattern needs no URL either.
    let has_star = |item| parse::text(item).is_ok_and(|text| text.contains('*'));
    if known.is_none() && !section.get("name").is_some_and(has_star) {
        section.require("url");
    }
    known
}

fn is_pattern(name: &Option<RegistryPattern>) -> bool {
    name.as_ref()
        .is_some_and(|name| name.single_registry().is_none())
}

fn cloud_identity(
    item: &SettingItem,
    name: &Option<RegistryPattern>,
    sources: &Sources,
) -> Result<Option<CloudVariables>, String> {
    match parse::boolean(item)? {
        true if is_pattern(name) => Err(NAME_IN_FULL.to_owned()),
        is_on => Ok(is_on.then(|| CloudVariables::of(&sources.environment))),
    }
}

/// Credentials of the operator must not go to hosts that only a client has named.
fn refuse_credentials_for_all(upstream: &UpstreamSettings, section: &Section<'_>) {
    let secrets = [
        ("token_service", upstream.token_service.is_some()),
        ("client_cert_file", upstream.client_cert_file.is_some()),
        ("username", upstream.credentials.is_some()),
    ];
    let secrets = secrets
        .iter()
        .filter(|(_, is_given)| upstream.name.matches_all() && *is_given);
    secrets.for_each(|(setting, _)| section.fault(setting, NOT_FOR_MATCH_ALL));
}

fn check_cloud_identity(upstream: &UpstreamSettings, section: &Section<'_>) {
    let is_cloud = |host: &str| CloudRegistry::of(host).is_some();
    let urls = upstream.mirrors.iter().chain([&upstream.url]);
    let mut urls = urls.filter_map(|url| Url::parse(url).ok());
    let has_cloud =
        is_cloud(upstream.name.as_str()) || urls.any(|url| url.host_str().is_some_and(is_cloud));
    if upstream.cloud_identity.is_some() && !has_cloud {
        let message = "is for private registries of ECR, Artifact Registry and ACR, but neither name, url nor \
                       mirrors has the host of one";
        section.fault("cloud_identity", message);
    }
}

fn check_open_repositories(upstream: &UpstreamSettings, section: &Section<'_>) {
    let is_wrong = |key: &&str| section.reader.is_bad(&format!("upstream.{key}"));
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
        section.fault("open_repositories", message);
    }
}

/// Names of repositories of `registry` with `*`. One that could match nothing is refused. The hub
/// takes its names in any case, so those are returned in lower case.
fn repository_patterns(
    item: &SettingItem,
    registry: &Option<RegistryPattern>,
) -> Result<Vec<String>, String> {
    let registry = registry.as_ref().map_or("", RegistryPattern::as_str);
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

fn username(item: &SettingItem) -> Result<String, String> {
    match parse::text(item)? {
        "" => Err("is empty".to_owned()),
        // RFC 7617: the first colon ends the user's name.
        name if name.contains(':') => Err("has a colon, which no user name may".to_owned()),
        name => Ok(name.to_owned()),
    }
}

/// The path of a file of certificate authorities.
pub(super) fn authorities(item: &SettingItem) -> Result<PathBuf, String> {
    let path = parse::path(item)?;
    authorities_in(&path)?;
    Ok(path)
}

/// Checks that each certificate in a file can be an authority.
pub(super) fn authorities_in(path: &path::Path) -> Result<(), String> {
    let certificates = pem::certificates(&read_pem(path)?);
    let authorities = certificates.and_then(|found| pem::authorities(&found));
    authorities.map_err(|error| format!("{} {error}", path.display()))?;
    Ok(())
}

fn read_pem(path: &path::Path) -> Result<String, String> {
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

fn client_certificate(item: &SettingItem) -> Result<PathBuf, String> {
    let path = parse::path(item)?;
    pem::certificates(&read_pem(&path)?).map_err(|error| format!("{} {error}", path.display()))?;
    Ok(path)
}

fn client_key(item: &SettingItem, certificate: Option<PathBuf>) -> Result<PathBuf, String> {
    let path = parse::path(item)?;
    let key = read_pem(&path)?;
    let usable = match certificate {
        Some(certificate) => pem::certified_key(&read_pem(&certificate)?, &key).map(drop),
        None => pem::private_key(&key).map(drop),
    };
    usable.map_err(|error| format!("{} {error}", path.display()))?;
    Ok(path)
}
